//! The queue of unwritten audit lines. The lines are concatenated in one buffer, and the writer
//! task takes the whole buffer each time.

use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Notify;

/// Capacity of the queue. It holds about 30,000 typical lines.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// With `OnFailure::Reject`, the gateway admits new requests only while the queue is below this
/// size. The remaining capacity is for the lines of requests that are already in flight.
const ADMISSION_BYTES_MAX: usize = QUEUE_BYTES_MAX / 2;

#[derive(Default)]
pub(super) struct AuditQueue {
    pending_lines: Mutex<PendingLines>,
    /// Set with `OnFailure::Reject`. The lines of admitted requests are then never dropped, even if
    /// they exceed the queue's capacity. They can exceed it, because one multi-object delete can
    /// produce 1,000 lines. The queue still stays bounded, because the gateway stops admitting new
    /// requests.
    is_lossless: bool,
    writer_wakeup: Notify,
    /// Whether the last write to the audit target (file, syslog or webhook) failed.
    pub(super) last_write_failed: AtomicBool,
    pub(super) lines_written: AtomicU64,
    /// Number of lines that did not fit, arrived after `close`, or were rejected by the audit
    /// target.
    pub(super) lines_dropped: AtomicU64,
}

#[derive(Default)]
struct PendingLines {
    text: Vec<u8>,
    is_closed: bool,
}

impl AuditQueue {
    pub(super) fn new(is_lossless: bool) -> Self {
        Self {
            is_lossless,
            ..Self::default()
        }
    }

    /// Appends a newline-terminated line, or drops it if the queue is full or closed.
    ///
    /// A line is low priority if it records a request that was rejected because the log was
    /// unavailable. Such a line is dropped if it would grow the queue beyond `ADMISSION_BYTES_MAX`.
    pub(super) fn push(&self, line: &str, is_low_priority: bool) {
        let max_bytes = match (is_low_priority, self.is_lossless) {
            (true, _) => ADMISSION_BYTES_MAX,
            (false, true) => usize::MAX,
            (false, false) => QUEUE_BYTES_MAX,
        };
        let mut pending_lines = self.pending_lines.lock();
        if pending_lines.is_closed || pending_lines.text.len() + line.len() > max_bytes {
            self.lines_dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let was_empty = pending_lines.text.is_empty();
        pending_lines.text.extend_from_slice(line.as_bytes());
        drop(pending_lines);
        if was_empty {
            self.writer_wakeup.notify_one();
        }
    }

    /// Whether a new request can be admitted: the last write succeeded, and the queue is below
    /// `ADMISSION_BYTES_MAX`.
    pub(super) fn can_admit_request(&self) -> bool {
        !self.last_write_failed.load(Ordering::Relaxed)
            && self.pending_lines.lock().text.len() < ADMISSION_BYTES_MAX
    }

    /// Waits for lines, and takes all of them. Returns `None` once the queue is closed and empty.
    pub(super) async fn take_all_lines(&self) -> Option<Bytes> {
        loop {
            {
                let mut pending_lines = self.pending_lines.lock();
                if !pending_lines.text.is_empty() {
                    return Some(std::mem::take(&mut pending_lines.text).into());
                }
                if pending_lines.is_closed {
                    return None;
                }
            }
            self.writer_wakeup.notified().await;
        }
    }

    pub(super) fn close(&self) {
        self.pending_lines.lock().is_closed = true;
        self.writer_wakeup.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropped_lines_are_counted() {
        let queue = AuditQueue::default();
        let line = "x".repeat(QUEUE_BYTES_MAX / 4);
        assert!(queue.can_admit_request());
        for _ in 0..6 {
            queue.push(&line, false);
        }
        assert!(!queue.can_admit_request());
        assert_eq!(queue.lines_dropped.load(Ordering::Relaxed), 2);
        assert_eq!(queue.take_all_lines().await.unwrap().len(), QUEUE_BYTES_MAX);
        assert!(queue.can_admit_request());
        queue.push("last\n", false);
        queue.close();
        queue.push("late\n", false);
        assert_eq!(
            queue.take_all_lines().await.as_deref(),
            Some(&b"last\n"[..])
        );
        assert_eq!(queue.take_all_lines().await, None);
        assert_eq!(queue.lines_dropped.load(Ordering::Relaxed), 3);
    }

    #[test]
    fn lossless_queue_keeps_every_line_of_admitted_requests() {
        let queue = AuditQueue::new(true);
        let line = "x".repeat(QUEUE_BYTES_MAX / 4);
        for _ in 0..6 {
            queue.push(&line, false);
        }
        assert_eq!(
            (
                queue.can_admit_request(),
                queue.lines_dropped.load(Ordering::Relaxed)
            ),
            (false, 0)
        );
    }

    #[tokio::test]
    async fn low_priority_lines_leave_space_for_normal_lines() {
        let queue = AuditQueue::default();
        let line = "x".repeat(QUEUE_BYTES_MAX / 8);
        for _ in 0..6 {
            queue.push(&line, true);
        }
        assert_eq!(
            (
                queue.can_admit_request(),
                queue.lines_dropped.load(Ordering::Relaxed)
            ),
            (false, 2)
        );
        for _ in 0..4 {
            queue.push(&line, false);
        }
        assert_eq!(queue.lines_dropped.load(Ordering::Relaxed), 2);
        assert_eq!(queue.take_all_lines().await.unwrap().len(), QUEUE_BYTES_MAX);
    }
}

//! The slowest requests of the last minute or two, with what an operator needs to find them again.
//!
//! A request that is none of them costs two loads.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// So many are kept of each minute.
const KEPT_PER_MINUTE: usize = 10;
const MINUTE_MS: u64 = 60_000;
/// Longest path that is kept, bytes.
const PATH_MAX: usize = 300;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A request that took long.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct SlowRequest {
    /// When it came, milliseconds since 1970.
    pub time_ms: u64,
    /// The id that its client was told.
    pub id: String,
    /// What it did.
    pub operation: String,
    /// Bucket and key as they stand in the path.
    pub path: String,
    /// Of the answer; `None` when its client had gone before.
    pub status: Option<u16>,
    /// Until the first byte of the answer; `None` when there was none.
    pub first_byte_seconds: Option<f64>,
    /// Until its last byte.
    pub seconds: f64,
    /// Of its body, and of the answer's.
    pub received: u64,
    /// See `received`.
    pub sent: u64,
}

/// The slowest requests.
#[derive(Debug, Default)]
pub struct SlowRequestLog {
    /// What is quicker is none of them, microseconds.
    threshold_micros: AtomicU64,
    /// When this minute ends, milliseconds after [`START`].
    window_end_ms: AtomicU64,
    windows: Mutex<[Vec<SlowRequest>; 2]>,
}

impl SlowRequestLog {
    /// A request took so long.
    pub fn record(&self, duration: Duration, request: impl FnOnce() -> SlowRequest) {
        self.record_at(START.elapsed(), duration, request);
    }

    /// Those of this minute and of the one before, slowest first.
    pub fn all(&self) -> Vec<SlowRequest> {
        self.all_at(START.elapsed())
    }

    fn record_at(&self, now: Duration, duration: Duration, request: impl FnOnce() -> SlowRequest) {
        let (now, micros) = (now.as_millis() as u64, duration.as_micros() as u64);
        if micros <= self.threshold_micros.load(Ordering::Relaxed)
            && now < self.window_end_ms.load(Ordering::Relaxed)
        {
            return;
        }
        let mut request = request();
        request.path.truncate(request.path.floor_char_boundary(PATH_MAX));
        let mut windows = self.windows.lock();
        self.rotate(&mut windows, now);
        let [current, _] = &mut *windows;
        let position = current.partition_point(|other| other.seconds >= request.seconds);
        current.insert(position, request);
        current.truncate(KEPT_PER_MINUTE);
        let threshold_micros =
            current.last().filter(|_| current.len() == KEPT_PER_MINUTE).map_or(0.0, |last| last.seconds);
        self.threshold_micros.store((threshold_micros * 1e6) as u64, Ordering::Relaxed);
    }

    fn all_at(&self, now: Duration) -> Vec<SlowRequest> {
        let mut windows = self.windows.lock();
        self.rotate(&mut windows, now.as_millis() as u64);
        let mut all = windows.concat();
        all.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        all
    }

    /// Begins another minute when this one is over.
    fn rotate(&self, windows: &mut [Vec<SlowRequest>; 2], now: u64) {
        let window_end_ms = self.window_end_ms.load(Ordering::Relaxed);
        if now < window_end_ms {
            return;
        }
        let last = std::mem::take(&mut windows[0]);
        windows[1] = if now < window_end_ms + MINUTE_MS { last } else { Vec::new() };
        self.threshold_micros.store(0, Ordering::Relaxed);
        self.window_end_ms.store(now + MINUTE_MS, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_expire_after_two_windows() {
        let slowest = SlowRequestLog::default();
        let record = |at: u64, ms: u64| {
            let (at, duration) = (Duration::from_secs(at), Duration::from_millis(ms));
            let path = format!("/b/{}", "é".repeat(ms as usize));
            slowest.record_at(at, duration, || SlowRequest {
                seconds: duration.as_secs_f64(),
                path,
                ..SlowRequest::default()
            });
        };
        let reported = |at: u64| {
            let all = slowest.all_at(Duration::from_secs(at));
            all.iter().map(|request| (request.seconds * 1e3).round() as u64).collect::<Vec<_>>()
        };
        (1..=30).for_each(|ms| record(1, ms));
        record(2, 400);
        assert_eq!(reported(2), [400, 30, 29, 28, 27, 26, 25, 24, 23, 22]);
        assert!(slowest.all_at(Duration::from_secs(2))[0].path.len() <= PATH_MAX);
        record(70, 5);
        assert_eq!((reported(70).len(), reported(70)[10]), (11, 5), "a new window accepts any request");
        assert_eq!(reported(135), [5]);
        assert!(reported(300).is_empty());
    }
}

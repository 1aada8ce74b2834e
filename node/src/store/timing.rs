//! Measures the latency of disk operations, and the age of those still in progress. The age is
//! needed to detect a hung disk, which completes no operations and so records no latencies.

use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tenfour_types::metrics::{Histogram, HistogramSnapshot};

static CLOCK_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Maximum number of concurrent operations of one kind. It equals a disk's number of reader
/// threads.
const CONCURRENT_OPS_MAX: usize = 2;

/// Times one kind of operation. Up to [`CONCURRENT_OPS_MAX`] operations may run at once.
#[derive(Default)]
pub(super) struct OpTimer {
    latency_histogram: Histogram,
    /// Start times of the operations in progress, from [`now_ms`]. Each operation claims one
    /// element. An unused element holds 0, which [`now_ms`] never returns.
    start_times_ms: [AtomicU64; CONCURRENT_OPS_MAX],
}

fn now_ms() -> u64 {
    CLOCK_ORIGIN.elapsed().as_millis() as u64 + 1
}

impl OpTimer {
    pub(super) fn measure<T>(&self, operation: impl FnOnce() -> T) -> T {
        let now = now_ms();
        let try_claim = |start_time_ms: &&AtomicU64| {
            start_time_ms
                .compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
        };
        let claimed_start_time = self.start_times_ms.iter().find(try_claim);
        let started_at = Instant::now();
        let result = operation();
        self.latency_histogram.record(started_at.elapsed());
        if let Some(start_time_ms) = claimed_start_time {
            start_time_ms.store(0, Ordering::Relaxed);
        }
        result
    }

    pub(super) fn latencies(&self) -> HistogramSnapshot {
        self.latency_histogram.snapshot()
    }

    /// Returns the age of the oldest operation in progress.
    fn oldest_operation_age_ms(&self) -> u64 {
        let start_times = self
            .start_times_ms
            .iter()
            .map(|start_time_ms| start_time_ms.load(Ordering::Relaxed))
            .filter(|start_time_ms| *start_time_ms > 0);
        start_times
            .min()
            .map_or(0, |start_time_ms| now_ms().saturating_sub(start_time_ms))
    }
}

/// Timers for all operations on a disk.
#[derive(Default)]
pub(super) struct DiskTimers {
    pub(super) writes: OpTimer,
    pub(super) flushes: OpTimer,
    pub(super) reads: OpTimer,
    /// Lookups in the shard index, which is stored on the same disk.
    pub(super) index_lookups: OpTimer,
    /// Time spent waiting for zeroed space or for a new segment.
    pub(super) space_waits: OpTimer,
    pub(super) error_count: AtomicU64,
}

impl DiskTimers {
    pub(super) fn oldest_operation_age_ms(&self) -> u64 {
        let timers = [
            &self.writes,
            &self.flushes,
            &self.reads,
            &self.index_lookups,
            &self.space_waits,
        ];
        timers
            .map(OpTimer::oldest_operation_age_ms)
            .into_iter()
            .max()
            .unwrap_or(0)
    }

    /// Increments the error counter if `result` is a disk error, and returns `result` unchanged.
    /// Reading past the end of a file is not counted.
    pub(super) fn count_if_error(&self, result: io::Result<()>) -> io::Result<()> {
        if result
            .as_ref()
            .is_err_and(|error| error.kind() != io::ErrorKind::UnexpectedEof)
        {
            self.error_count.fetch_add(1, Ordering::Relaxed);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn hung_operation_is_visible_before_it_finishes() {
        let timers = DiskTimers::default();
        assert_eq!(timers.oldest_operation_age_ms(), 0);
        let oldest_age_ms = timers.flushes.measure(|| {
            std::thread::sleep(Duration::from_millis(20));
            // A second operation that finishes must not hide the one that is still in progress.
            timers.flushes.measure(|| {});
            timers.oldest_operation_age_ms()
        });
        assert!(oldest_age_ms >= 19, "{oldest_age_ms}");
        assert_eq!(
            (
                timers.oldest_operation_age_ms(),
                timers.flushes.latencies().count()
            ),
            (0, 2)
        );
        assert!(
            timers
                .count_if_error(Err(io::ErrorKind::UnexpectedEof.into()))
                .is_err()
        );
        assert!(timers.count_if_error(Err(io::Error::other("no"))).is_err());
        assert_eq!(timers.error_count.into_inner(), 1);
    }
}

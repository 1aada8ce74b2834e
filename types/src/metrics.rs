//! How long things take, counted for operators: what processes measure, tell each other, and show.
//!
//! Counting is a few additions to atomics. The bounds are not sent along with what was counted, so they never change.

use crate::{MetaGroupId, TargetId};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Up to so many microseconds takes what is counted at each place; the rest is counted behind them.
pub const BOUNDS_MICROS: [u64; 17] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000,
];
const BUCKETS: usize = BOUNDS_MICROS.len() + 1;

/// Counts how long something took, each time.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BUCKETS],
    nanos: AtomicU64,
}

impl Histogram {
    /// It took so long once more.
    pub fn record(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_MICROS.partition_point(|bound| bound * 1000 < nanos);
        if let Some(count) = self.counts.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// What was counted so far.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let load = |value: &AtomicU64| value.load(Ordering::Relaxed);
        HistogramSnapshot { counts: self.counts.each_ref().map(load), nanos: load(&self.nanos) }
    }
}

/// What a [`Histogram`] has counted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistogramSnapshot {
    /// How often, by [`BOUNDS_MICROS`].
    pub counts: [u64; BUCKETS],
    /// All of it together, nanoseconds.
    pub nanos: u64,
}

impl HistogramSnapshot {
    /// How often.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// All of it together, seconds.
    pub fn seconds(&self) -> f64 {
        self.nanos as f64 / 1e9
    }

    /// How long it took on average, seconds; `None` when it never was.
    pub fn mean(&self) -> Option<f64> {
        let count = self.count();
        (count > 0).then(|| self.seconds() / count as f64)
    }

    /// Within how many seconds such a part of all was done, 0.99 for 99 of 100: as near as the bounds tell, and never more than the last one.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let rank = self.count() as f64 * fraction;
        let (mut below, mut from) = (0.0, 0);
        for (count, bound) in self.counts.iter().zip(BOUNDS_MICROS) {
            let in_bucket = *count as f64;
            if in_bucket > 0.0 && below + in_bucket >= rank {
                let within = (rank - below) / in_bucket;
                return Some((from as f64 + (bound - from) as f64 * within) / 1e6);
            }
            (below, from) = (below + in_bucket, bound);
        }
        (self.count() > 0).then_some(from as f64 / 1e6)
    }

    /// What came since an earlier look. A process that was started again has begun anew: all of it came since.
    pub fn since(&self, before: &Self) -> Self {
        if self.count() < before.count() {
            return self.clone();
        }
        let mut counts = self.counts;
        for (count, before) in counts.iter_mut().zip(before.counts) {
            *count = count.saturating_sub(before);
        }
        Self { counts, nanos: self.nanos.saturating_sub(before.nanos) }
    }

    /// Both together.
    pub fn add(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count = count.saturating_add(more);
        }
        self.nanos = self.nanos.saturating_add(other.nanos);
    }
}

/// How long a disk takes, since its node opened it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskMetrics {
    /// Which.
    pub target: TargetId,
    /// Writes, each of all records that had arrived together.
    pub writes: HistogramSnapshot,
    /// Flushes, one after each write.
    pub flushes: HistogramSnapshot,
    /// Reads, each of all shards that were asked for together.
    pub reads: HistogramSnapshot,
    /// Records and reads that wait for it now.
    pub waiting: u64,
    /// For how long it has been at the write, flush or read that it does now, milliseconds: what hangs has ended nothing that could be counted.
    pub busy_ms: u64,
    /// Writes, flushes and reads that failed.
    pub errors: u64,
    /// Segments that are yet to be read into its index, while that is rebuilt.
    pub unread_segments: u64,
}

/// How long a metadata replica takes, since it started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaMetrics {
    /// Writes to its log, each of all entries that had arrived together, until they are flushed.
    pub flushes: HistogramSnapshot,
    /// Commands of each group that it leads, until a majority has them.
    pub commits: Vec<(MetaGroupId, HistogramSnapshot)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_are_inclusive() {
        let histogram = Histogram::default();
        for micros in [0, 100, 101, 250, 30_000_000, 30_000_001, u64::MAX / 1000] {
            histogram.record(Duration::from_micros(micros));
        }
        let times = histogram.snapshot();
        assert_eq!((times.counts[0], times.counts[1], times.counts[16], times.counts[17]), (2, 2, 1, 2));
        assert_eq!(times.count(), 7);
    }

    #[test]
    fn quantile_is_within_its_bucket() {
        let histogram = Histogram::default();
        assert_eq!((histogram.snapshot().mean(), histogram.snapshot().quantile(0.5)), (None, None));
        for _ in 0..99 {
            histogram.record(Duration::from_millis(2));
        }
        histogram.record(Duration::from_millis(400));
        let times = histogram.snapshot();
        let (p50, p999) = (times.quantile(0.5).unwrap(), times.quantile(0.999).unwrap());
        assert!(p50 > 0.001 && p50 < 0.0025 && p999 > 0.25 && p999 <= 0.5, "{p50} {p999}");
        assert!((times.mean().unwrap() - 0.00598).abs() < 1e-9);
        histogram.record(Duration::from_secs(3600));
        assert_eq!(histogram.snapshot().since(&times).quantile(0.5), Some(30.0));
    }

    #[test]
    fn since_handles_process_restart() {
        let (old, new) = (Histogram::default(), Histogram::default());
        (0..5).for_each(|_| old.record(Duration::from_secs(1)));
        new.record(Duration::from_secs(2));
        assert_eq!(new.snapshot().since(&old.snapshot()), new.snapshot());
        let mut merged = new.snapshot();
        merged.add(&old.snapshot());
        assert_eq!((merged.count(), merged.seconds()), (6, 7.0));
        assert_eq!(merged.since(&old.snapshot()), new.snapshot());
    }
}

//! Latency histograms and the metrics that processes report for operators.
//!
//! Recording a sample takes a few atomic additions. Processes report the sample count of each
//! histogram bucket without the bucket's bounds, so the bounds must never change.

use crate::{DiskId, MetaGroupId};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Inclusive upper bound of each bucket, in microseconds. One further bucket counts longer
/// durations.
pub const BUCKET_BOUNDS_MICROS: [u64; 17] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000, 30_000_000,
];
const BUCKET_COUNT: usize = BUCKET_BOUNDS_MICROS.len() + 1;

/// A lock-free latency histogram.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BUCKET_COUNT],
    total_nanos: AtomicU64,
}

impl Histogram {
    /// Records one sample.
    pub fn record(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket_index = BUCKET_BOUNDS_MICROS.partition_point(|bound| bound * 1000 < nanos);
        if let Some(count) = self.counts.get(bucket_index) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.total_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns the current counts.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let load = |value: &AtomicU64| value.load(Ordering::Relaxed);
        HistogramSnapshot {
            counts: self.counts.each_ref().map(load),
            nanos: load(&self.total_nanos),
        }
    }
}

/// A copy of a [`Histogram`]'s counts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistogramSnapshot {
    /// Number of samples per bucket of [`BUCKET_BOUNDS_MICROS`].
    pub counts: [u64; BUCKET_COUNT],
    /// Sum of all samples, in nanoseconds.
    pub nanos: u64,
}

impl HistogramSnapshot {
    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all samples, in seconds.
    pub fn total_seconds(&self) -> f64 {
        self.nanos as f64 / 1e9
    }

    /// Returns the mean in seconds, or `None` if there are no samples.
    pub fn mean_seconds(&self) -> Option<f64> {
        let count = self.count();
        (count > 0).then(|| self.total_seconds() / count as f64)
    }

    /// Estimates a quantile in seconds, by interpolating within the bucket that contains it. For
    /// p99, pass 0.99. The result is at most the highest bucket bound.
    pub fn quantile_seconds(&self, quantile: f64) -> Option<f64> {
        let target_rank = self.count() as f64 * quantile;
        let mut cumulative_count = 0.0;
        let mut lower_bound = 0;
        for (count, upper_bound) in self.counts.iter().zip(BUCKET_BOUNDS_MICROS) {
            let samples_in_bucket = *count as f64;
            if samples_in_bucket > 0.0 && cumulative_count + samples_in_bucket >= target_rank {
                let bucket_fraction = (target_rank - cumulative_count) / samples_in_bucket;
                return Some(
                    (lower_bound as f64 + (upper_bound - lower_bound) as f64 * bucket_fraction)
                        / 1e6,
                );
            }
            (cumulative_count, lower_bound) = (cumulative_count + samples_in_bucket, upper_bound);
        }
        (self.count() > 0).then_some(lower_bound as f64 / 1e6)
    }

    /// Returns the samples recorded since the `baseline` snapshot. If the sample count has
    /// decreased, assumes that the process has restarted and returns all samples.
    pub fn delta_since(&self, baseline: &Self) -> Self {
        if self.count() < baseline.count() {
            return self.clone();
        }
        let mut counts = self.counts;
        for (count, baseline_count) in counts.iter_mut().zip(baseline.counts) {
            *count = count.saturating_sub(baseline_count);
        }
        Self {
            counts,
            nanos: self.nanos.saturating_sub(baseline.nanos),
        }
    }

    /// Adds the samples of `other` to this snapshot.
    pub fn merge(&mut self, other: &Self) {
        for (count, other_count) in self.counts.iter_mut().zip(other.counts) {
            *count = count.saturating_add(other_count);
        }
        self.nanos = self.nanos.saturating_add(other.nanos);
    }
}

/// Metrics of one disk, accumulated since the node opened the disk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskMetrics {
    pub disk: DiskId,
    /// Latency of batched shard writes.
    pub writes: HistogramSnapshot,
    /// Latency of flushes. Each batched write is followed by one flush.
    pub flushes: HistogramSnapshot,
    /// Latency of batched shard reads.
    pub reads: HistogramSnapshot,
    /// Number of queued shard writes and reads.
    pub waiting: u64,
    /// Age of the oldest write, flush or read in progress, in milliseconds. It reveals a hung
    /// operation, which the histograms miss because they count only completed operations.
    pub busy_ms: u64,
    /// Number of failed writes, flushes and reads.
    pub errors: u64,
    /// Number of segment files still to be scanned during a rebuild of the disk's shard index.
    pub unread_segments: u64,
}

/// Metrics of one metadata replica, accumulated since the replica started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaMetrics {
    /// Latency of batched Raft log writes, including the flush.
    pub flushes: HistogramSnapshot,
    /// Commit latency for each metadata group that the replica leads.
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
        let snapshot = histogram.snapshot();
        assert_eq!(
            (
                snapshot.counts[0],
                snapshot.counts[1],
                snapshot.counts[16],
                snapshot.counts[17]
            ),
            (2, 2, 1, 2)
        );
        assert_eq!(snapshot.count(), 7);
    }

    #[test]
    fn quantile_is_within_its_bucket() {
        let histogram = Histogram::default();
        assert_eq!(
            (
                histogram.snapshot().mean_seconds(),
                histogram.snapshot().quantile_seconds(0.5)
            ),
            (None, None)
        );
        for _ in 0..99 {
            histogram.record(Duration::from_millis(2));
        }
        histogram.record(Duration::from_millis(400));
        let snapshot = histogram.snapshot();
        let p50 = snapshot.quantile_seconds(0.5).unwrap();
        let p999 = snapshot.quantile_seconds(0.999).unwrap();
        assert!(
            p50 > 0.001 && p50 < 0.0025 && p999 > 0.25 && p999 <= 0.5,
            "{p50} {p999}"
        );
        assert!((snapshot.mean_seconds().unwrap() - 0.00598).abs() < 1e-9);
        histogram.record(Duration::from_secs(3600));
        assert_eq!(
            histogram
                .snapshot()
                .delta_since(&snapshot)
                .quantile_seconds(0.5),
            Some(30.0)
        );
    }

    #[test]
    fn snapshot_delta_handles_process_restart() {
        let before_restart = Histogram::default();
        let after_restart = Histogram::default();
        (0..5).for_each(|_| before_restart.record(Duration::from_secs(1)));
        after_restart.record(Duration::from_secs(2));
        assert_eq!(
            after_restart
                .snapshot()
                .delta_since(&before_restart.snapshot()),
            after_restart.snapshot()
        );
        let mut merged = after_restart.snapshot();
        merged.merge(&before_restart.snapshot());
        assert_eq!((merged.count(), merged.total_seconds()), (6, 7.0));
        assert_eq!(
            merged.delta_since(&before_restart.snapshot()),
            after_restart.snapshot()
        );
    }
}

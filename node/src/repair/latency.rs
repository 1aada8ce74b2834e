//! Tracks each disk's recent latency for shard fetches. To rebuild a shard, repair needs any 10 of
//! the stripe's 13 other shards, and picks the ones on the fastest disks. This takes load off disks
//! that are busy with other repairs or with clients.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tenfour_types::DiskId;

/// A disk's latency is forgotten after this long without a new sample, so that a slow disk is
/// eventually tried again.
const SAMPLE_TTL: Duration = Duration::from_secs(10);
/// The newest sample has weight `1 / EWMA_DIVISOR` in the exponential moving average.
const EWMA_DIVISOR: u32 = 4;

#[derive(Default)]
pub(super) struct DiskLatencies(Mutex<HashMap<DiskId, (Instant, Duration)>>);

impl DiskLatencies {
    pub(super) fn record_latency(&self, disk_id: DiskId, latency: Duration, now: Instant) {
        let mut latency_by_disk = self.0.lock();
        let (sampled_at, mean_latency) = latency_by_disk.entry(disk_id).or_insert((now, latency));
        let is_recent = now.duration_since(*sampled_at) < SAMPLE_TTL;
        *mean_latency = if is_recent {
            (*mean_latency * (EWMA_DIVISOR - 1) + latency) / EWMA_DIVISOR
        } else {
            latency
        };
        *sampled_at = now;
    }

    /// Returns the disk's latency on a log2 scale, or 0 if there is no recent sample. The scale is
    /// coarse so that disks of similar speed rank equally and share the work.
    pub(super) fn latency_rank(&self, disk_id: DiskId, now: Instant) -> u32 {
        let sample = self.0.lock().get(&disk_id).copied();
        let recent_sample =
            sample.filter(|(sampled_at, _)| now.duration_since(*sampled_at) < SAMPLE_TTL);
        recent_sample.map_or(0, |(_, mean_latency)| {
            1 + (mean_latency.as_millis() as u64 + 1).ilog2()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_disks_rank_last_until_samples_expire() {
        let latencies = DiskLatencies::default();
        let started_at = Instant::now();
        let [fast_disk, slow_disk] = [1, 2].map(DiskId);
        for _ in 0..3 {
            latencies.record_latency(fast_disk, Duration::from_millis(20), started_at);
            latencies.record_latency(slow_disk, Duration::from_millis(90), started_at);
        }
        let latency_rank = |disk, elapsed| latencies.latency_rank(disk, started_at + elapsed);
        assert_eq!(
            (
                latency_rank(fast_disk, Duration::ZERO),
                latency_rank(slow_disk, Duration::ZERO)
            ),
            (5, 7)
        );
        assert_eq!(
            (
                latency_rank(slow_disk, SAMPLE_TTL),
                latency_rank(DiskId(3), Duration::ZERO)
            ),
            (0, 0)
        );
        latencies.record_latency(
            slow_disk,
            Duration::from_millis(20),
            started_at + SAMPLE_TTL,
        );
        assert_eq!(
            latency_rank(slow_disk, SAMPLE_TTL),
            latency_rank(fast_disk, Duration::ZERO)
        );
    }
}

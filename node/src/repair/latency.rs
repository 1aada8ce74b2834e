//! Tracks recent fetch latency per disk, so that repair reads from the fastest ten of the thirteen
//! candidates. This spares disks that many stripes need, or that clients keep busy.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tenfour_types::DiskId;

/// Samples expire after this long, so that a slow disk is tried again.
const SAMPLE_TTL: Duration = Duration::from_secs(10);
/// The newest sample has weight 1/N in the moving average.
const EWMA_DIVISOR: u32 = 4;

#[derive(Default)]
pub(super) struct DiskLatencies(Mutex<HashMap<DiskId, (Instant, Duration)>>);

impl DiskLatencies {
    pub(super) fn record(&self, disk: DiskId, latency: Duration, now: Instant) {
        let mut latencies = self.0.lock();
        let (sampled_at, mean) = latencies.entry(disk).or_insert((now, latency));
        let is_recent = now.duration_since(*sampled_at) < SAMPLE_TTL;
        *mean = if is_recent {
            (*mean * (EWMA_DIVISOR - 1) + latency) / EWMA_DIVISOR
        } else {
            latency
        };
        *sampled_at = now;
    }

    /// Returns the latency on a log2 scale, so that similarly fast disks share the work; 0 without
    /// a recent sample.
    pub(super) fn slowness(&self, disk: DiskId, now: Instant) -> u32 {
        let sample = self.0.lock().get(&disk).copied();
        let recent_sample =
            sample.filter(|(sampled_at, _)| now.duration_since(*sampled_at) < SAMPLE_TTL);
        recent_sample.map_or(0, |(_, mean)| 1 + (mean.as_millis() as u64 + 1).ilog2())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_disks_rank_last_until_samples_expire() {
        let (latencies, started) = (DiskLatencies::default(), Instant::now());
        let [fast_disk, slow_disk] = [1, 2].map(DiskId);
        for _ in 0..3 {
            latencies.record(fast_disk, Duration::from_millis(20), started);
            latencies.record(slow_disk, Duration::from_millis(90), started);
        }
        let slowness = |disk, elapsed| latencies.slowness(disk, started + elapsed);
        assert_eq!(
            (
                slowness(fast_disk, Duration::ZERO),
                slowness(slow_disk, Duration::ZERO)
            ),
            (5, 7)
        );
        assert_eq!(
            (
                slowness(slow_disk, SAMPLE_TTL),
                slowness(DiskId(3), Duration::ZERO)
            ),
            (0, 0)
        );
        latencies.record(slow_disk, Duration::from_millis(20), started + SAMPLE_TTL);
        assert_eq!(
            slowness(slow_disk, SAMPLE_TTL),
            slowness(fast_disk, Duration::ZERO)
        );
    }
}

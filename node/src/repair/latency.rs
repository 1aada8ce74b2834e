//! Tracks recent fetch latency per disk, so that repair reads from the fastest ten of the thirteen
//! candidates. This spares disks that many stripes need, or that clients keep busy.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tenfour_types::TargetId;

/// Samples expire after this long, so that a slow disk is tried again.
const SAMPLE_TTL: Duration = Duration::from_secs(10);
/// The newest sample has weight 1/N in the moving average.
const EWMA_DIVISOR: u32 = 4;

#[derive(Default)]
pub(super) struct TargetLatencies(Mutex<HashMap<TargetId, (Instant, Duration)>>);

impl TargetLatencies {
    pub(super) fn record(&self, target: TargetId, time: Duration, now: Instant) {
        let mut latencies = self.0.lock();
        let (sampled_at, mean) = latencies.entry(target).or_insert((now, time));
        let is_recent = now.duration_since(*sampled_at) < SAMPLE_TTL;
        *mean = if is_recent {
            (*mean * (EWMA_DIVISOR - 1) + time) / EWMA_DIVISOR
        } else {
            time
        };
        *sampled_at = now;
    }

    /// Returns the latency on a log2 scale, so that similarly fast disks share the work; 0 without
    /// a recent sample.
    pub(super) fn slowness(&self, target: TargetId, now: Instant) -> u32 {
        let known = self.0.lock().get(&target).copied();
        let recent = known.filter(|(sampled_at, _)| now.duration_since(*sampled_at) < SAMPLE_TTL);
        recent.map_or(0, |(_, mean)| 1 + (mean.as_millis() as u64 + 1).ilog2())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_targets_rank_last_until_samples_expire() {
        let (latencies, started) = (TargetLatencies::default(), Instant::now());
        let [quick, slow] = [1, 2].map(TargetId);
        for _ in 0..3 {
            latencies.record(quick, Duration::from_millis(20), started);
            latencies.record(slow, Duration::from_millis(90), started);
        }
        let slowness = |target, after| latencies.slowness(target, started + after);
        assert_eq!(
            (
                slowness(quick, Duration::ZERO),
                slowness(slow, Duration::ZERO)
            ),
            (5, 7)
        );
        assert_eq!(
            (
                slowness(slow, SAMPLE_TTL),
                slowness(TargetId(3), Duration::ZERO)
            ),
            (0, 0)
        );
        latencies.record(slow, Duration::from_millis(20), started + SAMPLE_TTL);
        assert_eq!(slowness(slow, SAMPLE_TTL), slowness(quick, Duration::ZERO));
    }
}

//! Tracks response latencies to derive the hedge delay. If a request has no response after the
//! hedge delay, it is also sent to another node.
//!
//! Samples go into a decaying histogram with four buckets per power of two. The hedge delay is 1.5
//! times the p99, clamped to a configured range. That is long enough that a busy cluster does not
//! double its own load, and short enough that a dead node causes only a brief pause.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

const BUCKET_COUNT: usize = 96;
/// Number of samples after which the counts of all histogram buckets are halved.
const SAMPLES_PER_DECAY: u32 = 1024;
/// Number of samples after which the delay is recomputed.
const SAMPLES_PER_RECOMPUTE: u32 = 32;

pub(crate) struct LatencyTracker {
    buckets: [AtomicU32; BUCKET_COUNT],
    samples_since_decay: AtomicU32,
    hedge_delay_micros: AtomicU64,
    min_delay: Duration,
    max_delay: Duration,
}

impl LatencyTracker {
    pub(crate) fn new(min_delay: Duration, max_delay: Duration) -> Self {
        Self {
            buckets: std::array::from_fn(|_| AtomicU32::new(0)),
            samples_since_decay: AtomicU32::new(0),
            hedge_delay_micros: AtomicU64::new(min_delay.as_micros() as u64),
            min_delay,
            max_delay: max_delay.max(min_delay),
        }
    }

    /// Records one response time.
    pub(crate) fn record_latency(&self, latency: Duration) {
        if let Some(bucket) = self.buckets.get(bucket_index(latency)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        let sample_count = self.samples_since_decay.fetch_add(1, Ordering::Relaxed) + 1;
        if sample_count.is_multiple_of(SAMPLES_PER_RECOMPUTE) {
            self.recompute_delay();
        }
        if sample_count >= SAMPLES_PER_DECAY {
            self.samples_since_decay.store(0, Ordering::Relaxed);
            for bucket in &self.buckets {
                bucket.store(bucket.load(Ordering::Relaxed) / 2, Ordering::Relaxed);
            }
        }
    }

    /// Returns the delay after which a request is hedged.
    pub(crate) fn hedge_delay(&self) -> Duration {
        Duration::from_micros(self.hedge_delay_micros.load(Ordering::Relaxed))
    }

    fn recompute_delay(&self) {
        let bucket_counts: Vec<u64> = self
            .buckets
            .iter()
            .map(|bucket| bucket.load(Ordering::Relaxed).into())
            .collect();
        let total_sample_count: u64 = bucket_counts.iter().sum();
        let mut remaining_tail_samples = total_sample_count / 100;
        let mut p99_bucket_index = 0;
        for (index, count) in bucket_counts.iter().enumerate().rev() {
            p99_bucket_index = index;
            if *count > remaining_tail_samples {
                break;
            }
            remaining_tail_samples -= count;
        }
        let delay =
            (bucket_upper_bound(p99_bucket_index) * 3 / 2).clamp(self.min_delay, self.max_delay);
        self.hedge_delay_micros
            .store(delay.as_micros() as u64, Ordering::Relaxed);
    }
}

/// Returns the histogram bucket for a latency. Each doubling of the latency (an octave) spans four
/// buckets. The first bucket starts at 4 µs.
fn bucket_index(latency: Duration) -> usize {
    let micros = (latency.as_micros() as u64).max(4);
    let octave = micros.ilog2();
    let quarter_in_octave = (micros >> (octave - 2)) & 3;
    ((octave - 2) as usize * 4 + quarter_in_octave as usize).min(BUCKET_COUNT - 1)
}

/// Returns a bucket's exclusive upper bound.
fn bucket_upper_bound(index: usize) -> Duration {
    let octave = index / 4;
    let quarter_in_octave = index as u64 % 4;
    Duration::from_micros((5 + quarter_in_octave) << octave)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_contain_their_samples() {
        for micros in (0..2000).chain([10_000, 1_000_000, 3_333_333]) {
            let latency = Duration::from_micros(micros);
            let index = bucket_index(latency);
            assert!(latency < bucket_upper_bound(index), "{micros}");
            assert!(
                index == 0 || latency >= bucket_upper_bound(index - 1),
                "{micros}"
            );
        }
        assert_eq!(bucket_index(Duration::from_secs(1 << 40)), BUCKET_COUNT - 1);
    }

    #[test]
    fn hedge_delay_tracks_p99_within_bounds() {
        let min_delay = Duration::from_millis(50);
        let max_delay = Duration::from_secs(1);
        let tracker = LatencyTracker::new(min_delay, max_delay);
        assert_eq!(tracker.hedge_delay(), min_delay);
        for _ in 0..320 {
            tracker.record_latency(Duration::from_millis(1));
        }
        assert_eq!(tracker.hedge_delay(), min_delay);
        for _ in 0..64 {
            tracker.record_latency(Duration::from_millis(200));
        }
        let delay = tracker.hedge_delay();
        assert!(
            delay > Duration::from_millis(300) && delay < Duration::from_millis(400),
            "{delay:?}"
        );
        for _ in 0..64 {
            tracker.record_latency(Duration::from_secs(5));
        }
        assert_eq!(tracker.hedge_delay(), max_delay);
        for _ in 0..20_000 {
            tracker.record_latency(Duration::from_millis(1));
        }
        assert_eq!(tracker.hedge_delay(), min_delay);
    }
}

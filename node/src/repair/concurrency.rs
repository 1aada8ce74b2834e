//! Adapts the number of concurrent stripe repairs, so that repair uses only the disk and network
//! capacity that clients leave idle.
//!
//! This node cannot see the load on the disks, network links and CPUs that a repair uses. It
//! therefore infers the load from repair latency. Concurrency grows while most repairs are nearly
//! as fast as the fastest one. It shrinks, down to a minimum, when most repairs take several times
//! as long.
//!
//! Stripes that can survive at most one further node loss are always repaired at the maximum
//! concurrency. If an operator has set `repair_bandwidth`, all stripes are.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Lower bounds of the initial and the maximum concurrency, for nodes with few disks.
const INITIAL_STRIPES_FLOOR: usize = 8;
const MAX_STRIPES_FLOOR: usize = 32;
/// Initial and maximum concurrency per disk.
const INITIAL_STRIPES_PER_DISK: usize = 4;
const MAX_STRIPES_PER_DISK: usize = 24;
/// Maximum total size of the shards being rebuilt at once, per disk.
///
/// Rebuilding a shard reads ten other shards, so the reads in flight total ten times this size. In
/// a small cluster, each disk then has about eight large shard reads queued. That is one full batch
/// for the disk's reader thread.
///
/// A higher limit would not be faster. It would cause more page faults on all nodes, and page
/// faults cost more than the reconstruction itself.
const IN_FLIGHT_BYTES_PER_DISK: usize = 8 << 20;
/// A repair counts as slow if its latency exceeds `fastest latency * SLOW_FACTOR + SLOW_MARGIN`.
const SLOW_FACTOR: u32 = 4;
const SLOW_MARGIN: Duration = Duration::from_millis(20);
/// Length of the time windows over which the lowest repair latency is tracked. Each repair is
/// compared with the lowest latency of the current and the previous window, called the baseline.
const BASELINE_WINDOW: Duration = Duration::from_secs(600);
/// A stripe's urgency rank is 1 plus the number of further node losses that it can survive. Stripes
/// up to rank `URGENT_RANK_MAX` get the maximum concurrency. Stripes at rank `AT_RISK_RANK` get
/// twice the current limit.
const URGENT_RANK_MAX: usize = 2;
const AT_RISK_RANK: usize = 3;

/// How a stripe's shards were repaired.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RepairMethod {
    Copied,
    Reconstructed,
}

/// A repair's latency is compared only with latencies of the same class. A class consists of the
/// repair method and the log2 of the repaired size in bytes.
type LatencyClass = (RepairMethod, u32);

pub(super) struct ConcurrencyLimit {
    min_stripes: usize,
    max_stripes: usize,
    current_stripe_limit: usize,
    max_in_flight_bytes: usize,
    is_adaptation_disabled: bool,
    /// The number of stripes repaired since the last adjustment, and how many of those repairs were
    /// slow.
    repair_and_slow_counts: (usize, usize),
    min_latencies: BTreeMap<LatencyClass, Duration>,
    previous_min_latencies: BTreeMap<LatencyClass, Duration>,
    window_started_at: Instant,
}

impl ConcurrencyLimit {
    /// If `is_adaptation_disabled` is true, the limit stays at its maximum. The caller passes true
    /// if the operator has configured a repair bandwidth.
    pub(super) fn new(disk_count: usize, is_adaptation_disabled: bool) -> Self {
        Self {
            min_stripes: disk_count.max(2),
            max_stripes: (MAX_STRIPES_PER_DISK * disk_count).max(MAX_STRIPES_FLOOR),
            current_stripe_limit: (INITIAL_STRIPES_PER_DISK * disk_count)
                .max(INITIAL_STRIPES_FLOOR),
            max_in_flight_bytes: IN_FLIGHT_BYTES_PER_DISK * disk_count.max(1),
            is_adaptation_disabled,
            repair_and_slow_counts: (0, 0),
            min_latencies: BTreeMap::new(),
            previous_min_latencies: BTreeMap::new(),
            window_started_at: Instant::now(),
        }
    }

    /// Returns whether the repair of a stripe with this urgency rank may start while
    /// `running_stripe_count` others are being repaired. `total_bytes` is the size of all shards
    /// being rebuilt, including the new stripe's.
    pub(super) fn can_start(
        &self,
        urgency_rank: usize,
        running_stripe_count: usize,
        total_bytes: usize,
    ) -> bool {
        running_stripe_count == 0
            || (running_stripe_count < self.limit_for_rank(urgency_rank)
                && total_bytes <= self.max_in_flight_bytes)
    }

    /// Returns the concurrency limit for a stripe of this rank; lower ranks are more urgent.
    fn limit_for_rank(&self, urgency_rank: usize) -> usize {
        match urgency_rank {
            _ if self.is_adaptation_disabled => self.max_stripes,
            0..=URGENT_RANK_MAX => self.max_stripes,
            AT_RISK_RANK => (2 * self.current_stripe_limit).min(self.max_stripes),
            _ => self.current_stripe_limit,
        }
    }

    /// Records a stripe's repair latency, and adjusts the limit after enough samples.
    pub(super) fn record_latency(
        &mut self,
        method: RepairMethod,
        repaired_bytes: usize,
        latency: Duration,
        now: Instant,
    ) {
        if now.duration_since(self.window_started_at) >= BASELINE_WINDOW {
            self.previous_min_latencies = std::mem::take(&mut self.min_latencies);
            self.window_started_at = now;
        }
        let latency_class = (method, repaired_bytes.next_power_of_two().ilog2());
        let window_min_latency = self.min_latencies.entry(latency_class).or_insert(latency);
        *window_min_latency = latency.min(*window_min_latency);
        let previous_min_latency = self
            .previous_min_latencies
            .get(&latency_class)
            .copied()
            .unwrap_or(Duration::MAX);
        let baseline_latency = previous_min_latency.min(*window_min_latency);
        self.repair_and_slow_counts.0 += 1;
        self.repair_and_slow_counts.1 +=
            usize::from(latency > baseline_latency * SLOW_FACTOR + SLOW_MARGIN);
        if self.repair_and_slow_counts.0 < self.current_stripe_limit {
            return;
        }
        let is_congested = 2 * self.repair_and_slow_counts.1 > self.repair_and_slow_counts.0;
        let next_limit = if is_congested {
            self.current_stripe_limit * 3 / 4
        } else {
            self.current_stripe_limit + self.current_stripe_limit.div_ceil(4)
        };
        (self.current_stripe_limit, self.repair_and_slow_counts) =
            (next_limit.clamp(self.min_stripes, self.max_stripes), (0, 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records enough samples to adjust the limit `adjustment_count` times.
    fn record_samples(
        concurrency: &mut ConcurrencyLimit,
        adjustment_count: usize,
        latency_ms: u64,
    ) {
        for _ in 0..adjustment_count {
            for _ in 0..concurrency.current_stripe_limit {
                concurrency.record_latency(
                    RepairMethod::Reconstructed,
                    1 << 20,
                    Duration::from_millis(latency_ms),
                    Instant::now(),
                );
            }
        }
    }

    #[test]
    fn concurrency_adapts_to_load_and_never_reaches_zero() {
        let mut concurrency = ConcurrencyLimit::new(12, false);
        record_samples(&mut concurrency, 1, 50);
        assert_eq!(concurrency.limit_for_rank(5), 60);
        record_samples(&mut concurrency, 12, 150);
        assert_eq!(
            concurrency.limit_for_rank(5),
            12 * MAX_STRIPES_PER_DISK,
            "the limit should reach its maximum while the disks are otherwise idle"
        );
        record_samples(&mut concurrency, 20, 400);
        assert_eq!(
            concurrency.limit_for_rank(5),
            12,
            "under client load, the limit should drop to one stripe per disk"
        );
        assert_eq!(
            [3, 2, 1, 0].map(|rank| concurrency.limit_for_rank(rank)),
            [24, 288, 288, 288]
        );
        record_samples(&mut concurrency, 1, 60);
        assert_eq!(concurrency.limit_for_rank(5), 15);
    }

    #[test]
    fn concurrency_for_large_shards_is_limited_by_bytes() {
        let concurrency = ConcurrencyLimit::new(1, true);
        let can_start = |running_stripe_count: usize, shard_bytes: usize| {
            concurrency.can_start(
                5,
                running_stripe_count,
                (running_stripe_count + 1) * shard_bytes,
            )
        };
        assert!(can_start(7, 1 << 20) && !can_start(8, 1 << 20));
        assert!(
            can_start(MAX_STRIPES_FLOOR - 1, 64 << 10) && !can_start(MAX_STRIPES_FLOOR, 64 << 10),
            "small shards are limited by count"
        );
        assert!(can_start(0, 1 << 30), "one stripe may always start");
        assert!(ConcurrencyLimit::new(12, true).can_start(5, 95, 96 << 20));
    }

    #[test]
    fn limit_is_not_reduced_by_a_few_slow_repairs_or_with_fixed_bandwidth() {
        let mut concurrency = ConcurrencyLimit::new(1, false);
        for sample_index in 0..100 {
            let latency = Duration::from_millis(if sample_index % 3 == 0 { 5000 } else { 50 });
            concurrency.record_latency(
                RepairMethod::Reconstructed,
                1 << 20,
                latency,
                Instant::now(),
            );
        }
        assert_eq!(concurrency.limit_for_rank(5), MAX_STRIPES_FLOOR);
        let mut fixed_concurrency = ConcurrencyLimit::new(1, true);
        record_samples(&mut fixed_concurrency, 1, 1);
        record_samples(&mut fixed_concurrency, 9, 900);
        assert_eq!(fixed_concurrency.limit_for_rank(5), MAX_STRIPES_FLOOR);
    }
}

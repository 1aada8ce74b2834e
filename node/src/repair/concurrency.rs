//! How many stripes are rebuilt at once: as many as disks and links have room for beside what clients ask for.
//!
//! What all the disks, links and cores on the way are doing is known to nobody here, but how long a stripe takes tells it. While most take not
//! much longer than the quickest did, more are begun at once; when most take several times as long, fewer. A few always go on. Stripes that survive few
//! further losses do not hold back, and where an operator has set a bandwidth, that is the pace.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Stripes at once when a round begins, and the most on a node with few disks.
const INITIAL_STRIPES: usize = 8;
const MAX_STRIPES_FLOOR: usize = 32;
/// The same for each disk.
const INITIAL_STRIPES_PER_DISK: usize = 4;
const MAX_STRIPES_PER_DISK: usize = 24;
/// Bytes of shards that are rebuilt at once for each disk. Ten times as many are read for them, so in a small cluster each disk has about eight
/// large shards to read, as many as its thread takes at once. With more nothing is done sooner, but all nodes take memory that they had not used before,
/// and that costs more than what is computed in it.
const BYTES_PER_DISK: usize = 8 << 20;
/// A stripe took long when it took so many times as long as the quickest one, and a bit.
const SLOW_FACTOR: u32 = 4;
const SLOW_MARGIN: Duration = Duration::from_millis(20);
/// The quickest one counts for this long, and up to twice as long.
const BASELINE_WINDOW: Duration = Duration::from_secs(600);
/// Stripes that survive at most one further loss, and two.
const URGENT_RANK: usize = 2;
const AT_RISK_RANK: usize = 3;

/// How a stripe's shards came to be there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RepairMethod {
    Copied,
    Computed,
}

/// What takes about as long.
type LatencyClass = (RepairMethod, u32);

pub(super) struct ConcurrencyLimit {
    min: usize,
    max: usize,
    current: usize,
    max_bytes: usize,
    is_fixed: bool,
    /// Stripes since the number changed last, and those of them that took long.
    samples: (usize, usize),
    baseline: BTreeMap<LatencyClass, Duration>,
    previous_baseline: BTreeMap<LatencyClass, Duration>,
    window_start: Instant,
}

impl ConcurrencyLimit {
    /// Of a node with so many disks; `is_fixed` where a bandwidth was set.
    pub(super) fn new(disks: usize, is_fixed: bool) -> Self {
        Self {
            min: disks.max(2),
            max: (MAX_STRIPES_PER_DISK * disks).max(MAX_STRIPES_FLOOR),
            current: (INITIAL_STRIPES_PER_DISK * disks).max(INITIAL_STRIPES),
            max_bytes: BYTES_PER_DISK * disks.max(1),
            is_fixed,
            samples: (0, 0),
            baseline: BTreeMap::new(),
            previous_baseline: BTreeMap::new(),
            window_start: Instant::now(),
        }
    }

    /// Whether a stripe of this rank is begun beside so many others; with it there would be shards of so many bytes.
    pub(super) fn can_start(&self, rank: usize, stripes: usize, bytes: usize) -> bool {
        stripes == 0 || (stripes < self.limit_for(rank) && bytes <= self.max_bytes)
    }

    /// Stripes at once, beside one of this rank: the lower, the fewer further losses it survives.
    fn limit_for(&self, rank: usize) -> usize {
        match rank {
            _ if self.is_fixed => self.max,
            0..=URGENT_RANK => self.max,
            AT_RISK_RANK => (2 * self.current).min(self.max),
            _ => self.current,
        }
    }

    /// A stripe with shards of so many bytes took this long.
    pub(super) fn record_latency(
        &mut self,
        method: RepairMethod,
        bytes: usize,
        time: Duration,
        now: Instant,
    ) {
        if now.duration_since(self.window_start) >= BASELINE_WINDOW {
            self.previous_baseline = std::mem::take(&mut self.baseline);
            self.window_start = now;
        }
        let kind = (method, bytes.next_power_of_two().ilog2());
        let baseline = self.baseline.entry(kind).or_insert(time);
        *baseline = time.min(*baseline);
        let before = self.previous_baseline.get(&kind).copied().unwrap_or(Duration::MAX);
        let baseline = before.min(*baseline);
        self.samples.0 += 1;
        self.samples.1 += usize::from(time > baseline * SLOW_FACTOR + SLOW_MARGIN);
        if self.samples.0 < self.current {
            return;
        }
        let is_congested = 2 * self.samples.1 > self.samples.0;
        let next = if is_congested { self.current * 3 / 4 } else { self.current + self.current.div_ceil(4) };
        (self.current, self.samples) = (next.clamp(self.min, self.max), (0, 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As many stripes as make the pace change so often.
    fn rebuild(concurrency: &mut ConcurrencyLimit, changes: usize, milliseconds: u64) {
        for _ in 0..changes {
            for _ in 0..concurrency.current {
                concurrency.record_latency(
                    RepairMethod::Computed,
                    1 << 20,
                    Duration::from_millis(milliseconds),
                    Instant::now(),
                );
            }
        }
    }

    #[test]
    fn concurrency_adapts_to_load_and_never_reaches_zero() {
        let mut concurrency = ConcurrencyLimit::new(12, false);
        rebuild(&mut concurrency, 1, 50);
        assert_eq!(concurrency.limit_for(5), 60);
        rebuild(&mut concurrency, 12, 150);
        assert_eq!(concurrency.limit_for(5), 12 * MAX_STRIPES_PER_DISK, "the disks are otherwise idle");
        rebuild(&mut concurrency, 20, 400);
        assert_eq!(concurrency.limit_for(5), 12, "under client load, one stripe per disk remains");
        assert_eq!([3, 2, 1, 0].map(|rank| concurrency.limit_for(rank)), [24, 288, 288, 288]);
        rebuild(&mut concurrency, 1, 60);
        assert_eq!(concurrency.limit_for(5), 15);
    }

    #[test]
    fn concurrency_for_large_shards_is_limited_by_bytes() {
        let concurrency = ConcurrencyLimit::new(1, true);
        let can_start =
            |stripes: usize, bytes: usize| concurrency.can_start(5, stripes, (stripes + 1) * bytes);
        assert!(can_start(7, 1 << 20) && !can_start(8, 1 << 20));
        assert!(
            can_start(MAX_STRIPES_FLOOR - 1, 64 << 10) && !can_start(MAX_STRIPES_FLOOR, 64 << 10),
            "small shards are limited by count"
        );
        assert!(can_start(0, 1 << 30), "one stripe may always start");
        assert!(ConcurrencyLimit::new(12, true).can_start(5, 95, 96 << 20));
    }

    #[test]
    fn one_slow_disk_does_not_throttle_and_fixed_rate_is_kept() {
        let mut concurrency = ConcurrencyLimit::new(1, false);
        for number in 0..100 {
            let time = Duration::from_millis(if number % 3 == 0 { 5000 } else { 50 });
            concurrency.record_latency(RepairMethod::Computed, 1 << 20, time, Instant::now());
        }
        assert_eq!(concurrency.limit_for(5), MAX_STRIPES_FLOOR);
        let mut set = ConcurrencyLimit::new(1, true);
        rebuild(&mut set, 1, 1);
        rebuild(&mut set, 9, 900);
        assert_eq!(set.limit_for(5), MAX_STRIPES_FLOOR);
    }
}

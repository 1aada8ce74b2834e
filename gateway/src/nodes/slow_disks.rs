//! Finds disks that respond, but persistently much more slowly than the others.
//!
//! Hedging alone does not hide such a disk: every request that uses it first waits for the hedge
//! delay, and its responses raise that delay. So a slow disk is avoided for a while. Then it gets
//! requests again, and the first slow response starts the next period.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tenfour_types::{DiskId, Scaled};
use tokio::time::Instant;

/// A latency is slow if it exceeds this multiple of the median disk's, plus `SLOW_MARGIN`.
const SLOW_FACTOR: u32 = 4;
/// Keeps a healthy hard disk from counting as slow beside SSDs.
const SLOW_MARGIN: Duration = Duration::from_millis(50);
/// How long a disk's average latency must stay slow before the disk is avoided.
const DETECTION_TIME: Duration = Duration::from_secs(2);
const AVOIDANCE_TIME: Duration = Duration::from_secs(20);
/// Only disks that responded within this time count towards the median.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(5);

/// Stores and fetches are judged separately, since a disk may flush slowly and read quickly.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Store,
    Fetch,
}

#[derive(Default)]
pub(super) struct SlowDisks([Mutex<Latencies>; 2]);

#[derive(Default)]
struct Latencies {
    by_disk: HashMap<DiskId, DiskLatency>,
    /// `None` while too few disks are in use to compare them.
    slow_threshold: Option<Duration>,
    avoided_until: Vec<(DiskId, Instant)>,
}

struct DiskLatency {
    /// Exponentially weighted moving average.
    average: Duration,
    last_sample_at: Instant,
    slow_since: Option<Instant>,
}

impl SlowDisks {
    pub(super) fn record(
        &self,
        direction: Direction,
        disk: DiskId,
        latency: Duration,
        now: Instant,
    ) {
        let mut latencies = self.0[direction as usize].lock();
        let slow_threshold = latencies.slow_threshold.unwrap_or(Duration::MAX);
        let entry = latencies.by_disk.entry(disk).or_insert(DiskLatency {
            average: latency,
            last_sample_at: now,
            slow_since: None,
        });
        entry.average = (entry.average * 3 + latency) / 4;
        entry.last_sample_at = now;
        if entry.average <= slow_threshold {
            entry.slow_since = None;
        } else if latency > slow_threshold
            && now - *entry.slow_since.get_or_insert(now) >= DETECTION_TIME.scaled()
        {
            latencies.avoided_until.retain(|(other, _)| *other != disk);
            latencies
                .avoided_until
                .push((disk, now + AVOIDANCE_TIME.scaled()));
        }
    }

    /// Recomputes the thresholds, and ends the periods of avoidance that are over.
    pub(super) fn refresh(&self, now: Instant) {
        for latencies in &self.0 {
            let mut latencies = latencies.lock();
            latencies.avoided_until.retain(|(_, until)| *until > now);
            let age = |entry: &DiskLatency| now - entry.last_sample_at;
            latencies
                .by_disk
                .retain(|_, entry| age(entry) < 2 * AVOIDANCE_TIME.scaled());
            let entries = latencies.by_disk.values();
            let mut averages: Vec<Duration> = entries
                .filter(|entry| age(entry) < SAMPLE_AGE_MAX.scaled())
                .map(|entry| entry.average)
                .collect();
            averages.sort_unstable();
            latencies.slow_threshold = (averages.len() >= 2)
                .then(|| averages[averages.len() / 2] * SLOW_FACTOR + SLOW_MARGIN.scaled());
        }
    }

    pub(super) fn avoided_disks(&self, direction: Direction) -> Vec<DiskId> {
        let latencies = self.0[direction as usize].lock();
        latencies
            .avoided_until
            .iter()
            .map(|(disk, _)| *disk)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets each disk that is not avoided respond every 100 ms, with the given latency in ms.
    fn run_for(disks: &SlowDisks, now: &mut Instant, tick_count: u32, latencies_ms: [u64; 4]) {
        for _ in 0..tick_count {
            *now += Duration::from_millis(100);
            for (disk, latency_ms) in (0..).map(DiskId).zip(latencies_ms) {
                if !disks.avoided_disks(Direction::Store).contains(&disk) {
                    disks.record(
                        Direction::Store,
                        disk,
                        Duration::from_millis(latency_ms),
                        *now,
                    );
                }
            }
            disks.refresh(*now);
        }
    }

    #[test]
    fn persistently_slow_disk_is_avoided_until_it_recovers() {
        let disks = SlowDisks::default();
        let mut now = Instant::now();
        run_for(&disks, &mut now, 15, [5, 5, 300, 5]);
        assert_eq!(disks.avoided_disks(Direction::Store), []);
        run_for(&disks, &mut now, 10, [5, 5, 300, 5]);
        assert_eq!(disks.avoided_disks(Direction::Store), [DiskId(2)]);
        assert_eq!(disks.avoided_disks(Direction::Fetch), []);
        // One slow response after the first period starts the second.
        run_for(&disks, &mut now, 205, [5, 5, 300, 5]);
        assert_eq!(disks.avoided_disks(Direction::Store), [DiskId(2)]);
        run_for(&disks, &mut now, 205, [5; 4]);
        assert_eq!(disks.avoided_disks(Direction::Store), []);
    }

    #[test]
    fn disks_that_slow_down_together_are_not_avoided() {
        let disks = SlowDisks::default();
        let mut now = Instant::now();
        run_for(&disks, &mut now, 30, [5; 4]);
        run_for(&disks, &mut now, 100, [400, 500, 600, 700]);
        assert_eq!(disks.avoided_disks(Direction::Store), []);
    }
}

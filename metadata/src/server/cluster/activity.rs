//! Derives recent disk latencies, stalled repairs and silent gateways from successive reports, on
//! the leader of group 0. The results are only displayed; no decision depends on them.

use super::LastHeartbeat;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::activity::{DiskLatencies, RecentActivity};
use tenfour_metadata_client::api::cluster::RepairProgress;
use tenfour_types::metrics::{DiskMetrics, HistogramSnapshot};
use tenfour_types::{DiskId, NodeId};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Latencies cover the current period of this length, and the one before it.
const LATENCY_PERIOD: Duration = Duration::from_secs(30);
/// The median of fewer operations could be due to a single stall.
const LATENCY_SAMPLES_MIN: u64 = 5;
/// By this time, the heartbeats of its lease show that a gateway is silent.
const GATEWAY_REPORT_TTL: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(in crate::server) struct ActivityMonitor {
    updated_at: Option<Instant>,
    period_started_at: Option<Instant>,
    /// Each disk's metrics at the start of the previous period, and of the current one.
    baselines: BTreeMap<DiskId, [DiskMetrics; 2]>,
    disk_latencies: BTreeMap<DiskId, DiskLatencies>,
    repairs: BTreeMap<NodeId, LastProgress>,
    gateway_reports: BTreeMap<String, Instant>,
}

/// A node's repair counters when it last made progress.
struct LastProgress {
    at: Instant,
    counters: RepairProgress,
}

impl ActivityMonitor {
    pub(in crate::server) fn update<'a>(
        &mut self,
        heartbeats: &BTreeMap<NodeId, LastHeartbeat>,
        gateway_reports: impl Iterator<Item = (&'a str, Instant)>,
        is_repair_paused: bool,
        now: Instant,
    ) {
        if self.updated_at.is_some_and(|at| now - at < UPDATE_INTERVAL) {
            return;
        }
        self.updated_at = Some(now);
        self.update_latencies(heartbeats, now);
        if is_repair_paused {
            self.repairs.clear();
        } else {
            self.update_repairs(heartbeats, now);
        }
        self.gateway_reports
            .extend(gateway_reports.map(|(name, at)| (name.to_owned(), at)));
        self.gateway_reports
            .retain(|_, at| now - *at < GATEWAY_REPORT_TTL);
    }

    fn update_latencies(&mut self, heartbeats: &BTreeMap<NodeId, LastHeartbeat>, now: Instant) {
        let starts_period = now - *self.period_started_at.get_or_insert(now) >= LATENCY_PERIOD;
        if starts_period {
            self.period_started_at = Some(now);
        }
        let mut old_baselines = std::mem::take(&mut self.baselines);
        self.disk_latencies.clear();
        let disks = heartbeats
            .values()
            .flat_map(|heartbeat| &heartbeat.disk_metrics);
        for metrics in disks {
            let baselines = match old_baselines.remove(&metrics.disk) {
                Some([_, current]) if starts_period => [current, metrics.clone()],
                Some(baselines) => baselines,
                None => [metrics.clone(), metrics.clone()],
            };
            let latencies = DiskLatencies {
                write_micros: median_micros(&metrics.writes, &baselines[0].writes),
                flush_micros: median_micros(&metrics.flushes, &baselines[0].flushes),
                read_micros: median_micros(&metrics.reads, &baselines[0].reads),
            };
            if latencies != DiskLatencies::default() {
                self.disk_latencies.insert(metrics.disk, latencies);
            }
            self.baselines.insert(metrics.disk, baselines);
        }
    }

    fn update_repairs(&mut self, heartbeats: &BTreeMap<NodeId, LastHeartbeat>, now: Instant) {
        let mut old_repairs = std::mem::take(&mut self.repairs);
        for (node, heartbeat) in heartbeats {
            let counters = heartbeat.repair;
            if counters.shards_left == 0 {
                continue;
            }
            // Each round counts the shards again and then counts down, even if it rebuilds none. So
            // only a new minimum is progress.
            let last_progress = old_repairs.remove(node).filter(|last| {
                counters.shards_rebuilt == last.counters.shards_rebuilt
                    && counters.shards_left >= last.counters.shards_left
            });
            let last_progress = last_progress.unwrap_or(LastProgress { at: now, counters });
            self.repairs.insert(*node, last_progress);
        }
    }

    pub(in crate::server) fn status(&self, now: Instant) -> RecentActivity {
        let elapsed_ms = |at: Instant| (now - at).as_millis() as u64;
        let repairs = self.repairs.iter();
        let gateway_reports = self.gateway_reports.iter();
        RecentActivity {
            disk_latencies: self.disk_latencies.clone(),
            repair_idle_ms: repairs
                .map(|(node, last)| (*node, elapsed_ms(last.at)))
                .collect(),
            gateway_silence_ms: gateway_reports
                .map(|(name, at)| (name.clone(), elapsed_ms(*at)))
                .collect(),
        }
    }
}

fn median_micros(latest: &HistogramSnapshot, baseline: &HistogramSnapshot) -> Option<u32> {
    let recent = latest.delta_since(baseline);
    let median_seconds = recent.quantile_seconds(0.5)?;
    (recent.count() >= LATENCY_SAMPLES_MIN).then_some((median_seconds * 1e6) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::metrics::Histogram;

    /// One node with one disk.
    struct Fixture {
        monitor: ActivityMonitor,
        started_at: Instant,
        flushes: Histogram,
        repair: RepairProgress,
        is_repair_paused: bool,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                monitor: ActivityMonitor::default(),
                started_at: Instant::now(),
                flushes: Histogram::default(),
                repair: RepairProgress::default(),
                is_repair_paused: false,
            }
        }

        fn update(&mut self, second: u64) -> RecentActivity {
            let now = self.started_at + Duration::from_secs(second);
            let heartbeat = LastHeartbeat {
                repair: self.repair,
                disk_metrics: vec![DiskMetrics {
                    disk: DiskId(1),
                    flushes: self.flushes.snapshot(),
                    ..DiskMetrics::default()
                }],
                ..LastHeartbeat::without_details(now)
            };
            let gateway_reports = (second == 0).then_some(("gateway", now));
            self.monitor.update(
                &[(NodeId(1), heartbeat)].into(),
                gateway_reports.into_iter(),
                self.is_repair_paused,
                now,
            );
            self.monitor.status(now)
        }

        /// Records flushes, and returns the median in milliseconds.
        fn flush(&mut self, second: u64, count: usize, latency_ms: u64) -> Option<u32> {
            (0..count).for_each(|_| self.flushes.record(Duration::from_millis(latency_ms)));
            let activity = self.update(second);
            Some(activity.disk_latencies.get(&DiskId(1))?.flush_micros? / 1000)
        }

        fn repair(&mut self, second: u64, shards_left: u64, shards_rebuilt: u64) -> Option<u64> {
            self.repair.shards_left = shards_left;
            self.repair.shards_rebuilt = shards_rebuilt;
            self.update(second).repair_idle_ms.get(&NodeId(1)).copied()
        }
    }

    #[test]
    fn latency_is_the_median_of_recent_operations() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.flush(0, 10_000, 2), None, "these may be old");
        assert_eq!(fixture.flush(1, 4, 400), None, "too few");
        assert_eq!(fixture.flush(2, 1, 400), Some(375));
        assert_eq!(fixture.flush(30, 20, 2), Some(1), "stalls are outvoted");
        assert_eq!(fixture.flush(60, 5, 400), Some(375));
        assert_eq!(fixture.flush(90, 0, 0), None, "the disk is idle");
    }

    #[test]
    fn rounds_that_rebuild_nothing_are_no_progress() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.repair(0, 0, 0), None);
        assert_eq!(fixture.repair(1, 9, 0), Some(0));
        assert_eq!(fixture.repair(2, 5, 0), Some(0));
        assert_eq!(fixture.repair(3, 9, 0), Some(1000));
        assert_eq!(fixture.repair(4, 5, 0), Some(2000));
        assert_eq!(fixture.repair(5, 9, 1), Some(0));
        fixture.is_repair_paused = true;
        assert_eq!(fixture.repair(6, 9, 1), None);
        fixture.is_repair_paused = false;
        assert_eq!(fixture.repair(99, 9, 1), Some(0));
    }

    #[test]
    fn silent_gateway_is_remembered_for_a_while() {
        let mut fixture = Fixture::new();
        fixture.update(0);
        assert_eq!(fixture.update(20).gateway_silence_ms["gateway"], 20_000);
        assert!(fixture.update(600).gateway_silence_ms.is_empty());
    }
}

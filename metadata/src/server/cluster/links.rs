//! Evaluates the link reports of gateways and nodes, on the leader of group 0.
//!
//! A failed link counts as *broken* only if its target has been running for a while. Otherwise the
//! target is simply down, or the reporter has not yet noticed that it is back.

use super::LastHeartbeat;
use crate::raft::Reachability;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::links::{
    CLOCK_OFFSET_WARNING, LinkReport, LinkStatus, REPORT_INTERVAL, Reporter,
};
use tenfour_types::{NodeId, Scaled};

/// A report is discarded after this many report intervals.
const REPORT_TTL_INTERVALS: u32 = 4;
/// How long a process must have been running before a failure to reach it counts.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Number of nodes from which on a majority can outvote a wrong clock.
const CLOCKS_FOR_MAJORITY_MIN: usize = 3;

#[derive(Default)]
pub(in crate::server) struct LinkMonitor {
    reports: BTreeMap<Reporter, (Instant, LinkReport)>,
    /// Since when each node has sent heartbeats without a gap.
    serving_since: BTreeMap<NodeId, Instant>,
    /// Since when most gateways, and another node, have been unable to reach each isolated node.
    isolated_since: BTreeMap<NodeId, Instant>,
    /// The clocks of the serving nodes at the last update, and the time of that update.
    node_clocks_ms: Vec<(i64, NodeId)>,
    updated_at: Option<Instant>,
    do_clocks_agree: bool,
}

impl LinkMonitor {
    /// Stores a report. Returns the offset of its clock, if most nodes agree on the time.
    pub(in crate::server) fn record(
        &mut self,
        reporter: Reporter,
        report: LinkReport,
        now: Instant,
    ) -> Option<i64> {
        let offset_ms = self.clock_offset_ms(report.clock_ms as i64, now);
        self.reports.insert(reporter, (now, report));
        offset_ms.filter(|_| self.do_clocks_agree)
    }

    /// Re-evaluates the reports. A node is serving if it said so within `max_silence`.
    pub(in crate::server) fn update(
        &mut self,
        heartbeats: &BTreeMap<NodeId, LastHeartbeat>,
        max_silence: Duration,
        now: Instant,
    ) {
        let report_ttl = REPORT_TTL_INTERVALS * REPORT_INTERVAL.scaled();
        self.reports
            .retain(|_, (received_at, _)| now - *received_at < report_ttl);
        self.updated_at = Some(now);
        self.node_clocks_ms.clear();
        for (node, heartbeat) in heartbeats {
            if heartbeat
                .last_serving_at
                .is_none_or(|at| now - at > max_silence)
            {
                self.serving_since.remove(node);
                continue;
            }
            self.serving_since.entry(*node).or_insert(now);
            if let Some((clock_ms @ 1.., read_at)) = heartbeat.clock_reading {
                let clock_ms = (clock_ms as i64).saturating_add((now - read_at).as_millis() as i64);
                self.node_clocks_ms.push((clock_ms, *node));
            }
        }
        self.node_clocks_ms.sort_unstable();
        let clock_count = self.node_clocks_ms.len();
        self.do_clocks_agree = clock_count >= CLOCKS_FOR_MAJORITY_MIN
            && 2 * self.wrong_node_clocks().count() < clock_count;
        let isolated_nodes = self.find_isolated_nodes();
        self.isolated_since
            .retain(|node, _| isolated_nodes.contains(node));
        for node in isolated_nodes {
            self.isolated_since.entry(node).or_insert(now);
        }
    }

    pub(in crate::server) fn isolated_since(&self) -> &BTreeMap<NodeId, Instant> {
        &self.isolated_since
    }

    /// Returns the name of each gateway that has a current report, and when that report arrived.
    pub(in crate::server) fn gateway_reports(&self) -> impl Iterator<Item = (&str, Instant)> {
        let reports = self.reports.iter();
        reports.filter_map(|(reporter, (received_at, _))| match reporter {
            Reporter::Gateway(name) => Some((name.as_str(), *received_at)),
            Reporter::Node(_) => None,
        })
    }

    /// Requires a node's confirmation, so that a fault of the only gateway marks no node down.
    fn find_isolated_nodes(&self) -> BTreeSet<NodeId> {
        let mut gateway_count = 0;
        let mut failing_gateway_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut confirmed_nodes = BTreeSet::new();
        for (reporter, (received_at, report)) in &self.reports {
            let nodes = self.running_nodes(&report.unreachable_nodes, *received_at);
            match reporter {
                Reporter::Node(_) => confirmed_nodes.extend(nodes),
                Reporter::Gateway(_) => {
                    gateway_count += 1;
                    nodes.for_each(|node| *failing_gateway_counts.entry(node).or_default() += 1);
                }
            }
        }
        confirmed_nodes.retain(|node| {
            failing_gateway_counts
                .get(node)
                .is_some_and(|count| 2 * count > gateway_count)
        });
        confirmed_nodes
    }

    fn running_nodes(
        &self,
        nodes: &BTreeSet<NodeId>,
        reported_at: Instant,
    ) -> impl Iterator<Item = NodeId> {
        nodes
            .iter()
            .copied()
            .filter(move |node| was_running(self.serving_since.get(node).copied(), reported_at))
    }

    /// Returns how far a clock that read `clock_ms` at `read_at` is ahead of the nodes' median.
    fn clock_offset_ms(&self, clock_ms: i64, read_at: Instant) -> Option<i64> {
        let (median_ms, _) = self.node_clocks_ms.get(self.node_clocks_ms.len() / 2)?;
        let updated_at = self.updated_at?;
        let elapsed_ms =
            (read_at - updated_at).as_millis() as i64 - (updated_at - read_at).as_millis() as i64;
        Some(
            clock_ms
                .saturating_sub(*median_ms)
                .saturating_sub(elapsed_ms),
        )
    }

    fn wrong_clock_offset_ms(&self, clock_ms: i64, read_at: Instant) -> Option<i64> {
        self.clock_offset_ms(clock_ms, read_at)
            .filter(|offset| Duration::from_millis(offset.unsigned_abs()) > CLOCK_OFFSET_WARNING)
    }

    fn wrong_node_clocks(&self) -> impl Iterator<Item = (Reporter, i64)> {
        self.node_clocks_ms.iter().filter_map(|(clock_ms, node)| {
            let offset_ms = self.wrong_clock_offset_ms(*clock_ms, self.updated_at?)?;
            Some((Reporter::Node(*node), offset_ms))
        })
    }

    pub(in crate::server) fn status(&self, own_id: u64, reachability: &Reachability) -> LinkStatus {
        let mut status = LinkStatus {
            broken_links: BTreeMap::new(),
            isolated_nodes: self.isolated_since.keys().copied().collect(),
            clock_offsets_ms: self.wrong_node_clocks().collect(),
            replicas: reachability.all_reports(own_id),
            notices: BTreeMap::new(),
        };
        for (reporter, (received_at, report)) in &self.reports {
            let mut report = LinkReport {
                unreachable_nodes: self
                    .running_nodes(&report.unreachable_nodes, *received_at)
                    .collect(),
                ..report.clone()
            };
            report.unreachable_replicas.retain(|id| {
                *id == own_id || was_running(reachability.responding_since(*id), *received_at)
            });
            if let Some(offset_ms) =
                self.wrong_clock_offset_ms(report.clock_ms as i64, *received_at)
            {
                status.clock_offsets_ms.insert(reporter.clone(), offset_ms);
            }
            for notice in std::mem::take(&mut report.notices) {
                status
                    .notices
                    .entry(notice)
                    .or_default()
                    .insert(reporter.clone());
            }
            if report.has_broken_links() {
                status.broken_links.insert(reporter.clone(), report);
            }
        }
        status
    }
}

fn was_running(running_since: Option<Instant>, at: Instant) -> bool {
    running_since.is_some_and(|since| at - since >= RECONNECT_GRACE_PERIOD.scaled())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_MS: u64 = 1_800_000_000_000;

    /// Three nodes that have sent heartbeats since `started_at`.
    struct Fixture {
        monitor: LinkMonitor,
        started_at: Instant,
        clock_offsets_ms: [u64; 3],
    }

    impl Fixture {
        fn new(clock_offsets_ms: [u64; 3]) -> Self {
            let mut fixture = Self {
                monitor: LinkMonitor::default(),
                started_at: Instant::now(),
                clock_offsets_ms,
            };
            fixture.update(0);
            fixture
        }

        fn update(&mut self, second: u64) -> LinkStatus {
            let now = self.started_at + Duration::from_secs(second);
            let heartbeats = (1..).zip(self.clock_offsets_ms).map(|(id, offset_ms)| {
                let heartbeat = LastHeartbeat {
                    clock_reading: Some((NOON_MS + second * 1000 + offset_ms, now)),
                    ..LastHeartbeat::without_details(now)
                };
                (NodeId(id), heartbeat)
            });
            self.monitor
                .update(&heartbeats.collect(), Duration::from_secs(1), now);
            self.monitor.status(1, &Reachability::default())
        }

        fn report(&mut self, second: u64, reporter: Reporter, unreachable: &[u32]) -> Option<i64> {
            let report = LinkReport {
                unreachable_nodes: unreachable.iter().copied().map(NodeId).collect(),
                clock_ms: NOON_MS + second * 1000,
                ..LinkReport::default()
            };
            let now = self.started_at + Duration::from_secs(second);
            self.monitor.record(reporter, report, now)
        }
    }

    fn gateway(name: &str) -> Reporter {
        Reporter::Gateway(name.to_owned())
    }

    #[test]
    fn node_is_isolated_if_most_gateways_and_another_node_cannot_reach_it() {
        let mut fixture = Fixture::new([0; 3]);
        fixture.report(5, gateway("a"), &[3]);
        assert!(
            fixture.update(5).broken_links.is_empty(),
            "3 has just started"
        );
        fixture.report(20, gateway("a"), &[3]);
        let status = fixture.update(20);
        assert!(
            status.broken_links.contains_key(&gateway("a")) && status.isolated_nodes.is_empty()
        );
        fixture.report(21, Reporter::Node(NodeId(1)), &[3]);
        assert_eq!(fixture.update(21).isolated_nodes, [NodeId(3)].into());
        fixture.report(22, gateway("b"), &[]);
        assert!(
            fixture.update(22).isolated_nodes.is_empty(),
            "half is no majority"
        );
        assert!(fixture.update(40).broken_links.is_empty(), "reports expire");
    }

    #[test]
    fn clocks_are_compared_with_the_median_of_the_nodes() {
        let mut fixture = Fixture::new([0, 7_200_000, 0]);
        assert_eq!(fixture.report(1, gateway("a"), &[]), Some(0));
        let expected_offsets = [(Reporter::Node(NodeId(2)), 7_200_000)];
        assert_eq!(fixture.update(2).clock_offsets_ms, expected_offsets.into());
        let mut fixture = Fixture::new([7_200_000, 7_200_000, 0]);
        assert_eq!(fixture.report(1, gateway("a"), &[]), Some(-7_200_000));
        let mut fixture = Fixture::new([7_200_000, 3_600_000, 0]);
        assert_eq!(fixture.report(1, gateway("a"), &[]), None);
    }
}

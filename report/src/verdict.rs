//! Rates a [`Health`] as a state, a one-sentence summary, and a list of other findings.

use crate::disks::offline_disks;
use crate::gateways::{GatewayLease, describe_silent, leases};
use crate::health::state_of;
use crate::model::Health;
use crate::rebalancing::describe_pending_nodes;
use crate::space::{SpaceUsage, object_bytes_left};
use crate::units::format_remaining;
use crate::{events, repair};
use serde_json::{Value, json};
use tenfour_placement::{ClusterMap, NodeState, Tolerance};
use tenfour_types::NodeId;
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};

/// Percentage of free object capacity below which the state is a warning.
const LOW_SPACE_PERCENT: u64 = 20;
/// Percentage of free object capacity below which the state is critical.
const CRITICAL_SPACE_PERCENT: u64 = 10;

/// Severity of a finding. The numbers are the values of the metric `tenfour_health_state`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum State {
    /// No action is needed.
    Ok = 0,
    /// Needs attention this week.
    Warning = 1,
    /// Needs attention now: data or service is lost, or could be after one more failure.
    Critical = 2,
}

impl State {
    /// Returns the machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

type Finding = (State, String);

/// The rating of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The state of the worst finding.
    pub state: State,
    /// The worst finding.
    pub sentence: String,
    /// The other findings, worst first.
    pub findings: Vec<String>,
    /// One line for each disk, node, gateway or event target that needs attention.
    pub details: Vec<String>,
}

impl Verdict {
    /// Rates a cluster.
    pub fn new(health: &Health) -> Self {
        let checks: [fn(&Health) -> Option<Finding>; 6] = [
            check_metadata,
            check_space,
            check_gateways,
            check_stripes,
            check_garbage,
            check_events,
        ];
        let mut findings: Vec<Finding> = vec![check_nodes(health)];
        findings.extend(checks.iter().filter_map(|check| check(health)));
        // The sort is stable, so the finding about nodes comes first among equally severe ones.
        findings.sort_by_key(|(state, _)| std::cmp::Reverse(*state));
        let (state, sentence) = findings.remove(0);
        let (status, map) = (&health.status, &health.status.map);
        let disks = offline_disks(status)
            .into_iter()
            .map(|disk| format!("disk out of service: {disk}"));
        let details = disks
            .chain(describe_taken_out(map))
            .chain(describe_pending_nodes(map));
        let details = details
            .chain(describe_silent(status))
            .chain(events::to_text(&health.events))
            .collect();
        Self {
            state,
            sentence,
            findings: findings.into_iter().map(|(_, text)| text).collect(),
            details,
        }
    }

    /// Returns the machine-readable form.
    pub fn as_json(&self) -> Value {
        let notes: Vec<String> = self
            .findings
            .iter()
            .chain(&self.details)
            .map(|line| capitalize(line))
            .collect();
        json!({ "state": self.state.name(), "sentence": self.sentence, "notes": notes })
    }
}

fn capitalize(line: &str) -> String {
    let mut rest = line.chars();
    rest.next().map_or_else(String::new, |first| {
        first.to_uppercase().chain(rest).collect()
    })
}

fn join_with_commas<T: ToString>(items: &[T]) -> String {
    items
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns the nodes that were taken out. Only an operator can return or remove them.
fn out_nodes(map: &ClusterMap) -> Vec<NodeId> {
    map.nodes
        .iter()
        .filter(|(_, node)| node.state == NodeState::Out)
        .map(|(id, _)| *id)
        .collect()
}

fn describe_taken_out(map: &ClusterMap) -> Vec<String> {
    let line = |NodeId(number): NodeId| {
        format!(
            "node {number} was taken out, and its shards are being rebuilt on the others: run \
             `tenfour admin node return {number}` if its disks are intact, otherwise `tenfour \
             admin node remove {number}`"
        )
    };
    out_nodes(map).into_iter().map(line).collect()
}

fn check_nodes(health: &Health) -> Finding {
    let Health {
        status,
        effective_map,
        tolerance,
        ..
    } = health;
    let map = &status.map;
    if map.groups.is_empty() {
        let text = "No placement groups exist yet: once all nodes have registered, create them with \
             `tenfour admin lay-groups`.";
        return (State::Warning, text.to_owned());
    }
    let is_member = |id: &NodeId| !matches!(state_of(map, *id), "waiting" | "empty" | "out");
    let members: Vec<NodeId> = map.nodes.keys().copied().filter(is_member).collect();
    let is_down = |id: &NodeId| {
        effective_map
            .nodes
            .get(id)
            .is_some_and(|node| node.state == NodeState::Down)
    };
    let down: Vec<NodeId> = members.iter().copied().filter(is_down).collect();
    let (out, removed) = (offline_disks(status).len(), out_nodes(map));
    let planned = map.planned_tolerance().unwrap_or_default();
    let is_all_up = down.is_empty() && out == 0 && removed.is_empty();
    let state = match tolerance {
        None => State::Critical,
        Some(Tolerance { nodes: 0, .. }) if planned.nodes > 0 => State::Critical,
        Some(Tolerance { disks: 0, .. }) if planned.disks > 0 || !is_all_up => State::Critical,
        Some(current) if !is_all_up || !current.covers(planned) => State::Warning,
        Some(_) => State::Ok,
    };
    let count = members.len();
    let subject = match (&down[..], out, &removed[..]) {
        ([], 0, []) if count == 1 => "The only node is up".to_owned(),
        ([], 0, []) => format!("All {count} nodes are up"),
        ([], 0, [one]) => format!("{count} nodes are up, and {one} is out"),
        ([], 0, several) => {
            format!(
                "{count} nodes are up, and {} are out ({})",
                several.len(),
                join_with_commas(several)
            )
        }
        ([], 1, _) => "A disk is out of service".to_owned(),
        ([], out, _) => format!("{out} disks are out of service"),
        ([one], ..) => format!("Of {count} nodes, {one} is not responding"),
        (several, ..) => {
            format!(
                "Of {count} nodes, {} are not responding ({})",
                several.len(),
                join_with_commas(several)
            )
        }
    };
    let tolerance_text = match tolerance {
        None if is_all_up => {
            "some objects cannot be read: too few of their shards are available".to_owned()
        }
        None => "some objects cannot be read until the missing nodes or disks return".to_owned(),
        Some(current) => describe_tolerance(*current, planned, is_all_up),
    };
    let repair = match (
        state,
        repair::sum(status).shards_left,
        repair::seconds_left(status),
    ) {
        (State::Ok, ..) | (_, 0, _) => String::new(),
        (_, _, Some(seconds)) => format!("; repair needs about {} more", format_remaining(seconds)),
        (_, left, None) => format!("; repair has {left} shards left"),
    };
    (state, format!("{subject}; {tolerance_text}{repair}."))
}

fn describe_tolerance(current: Tolerance, planned: Tolerance, is_all_up: bool) -> String {
    let more = if is_all_up { "" } else { " more" };
    let any = |count, unit| {
        format!(
            "any {count}{more} {unit}{}",
            if count == 1 { "" } else { "s" }
        )
    };
    match (current.nodes, current.disks) {
        (0, 0) if is_all_up && planned.disks == 0 => "no node or disk may be lost".to_owned(),
        (0, 0) => "no further node or disk may be lost".to_owned(),
        (0, disks) => format!("{} may be lost, but no node", any(disks, "disk")),
        (nodes, disks) if nodes == disks => format!("any {nodes}{more} may be lost"),
        (nodes, disks) => format!(
            "{} or {} may be lost",
            any(nodes, "node"),
            any(disks, "disk")
        ),
    }
}

fn check_metadata(health: &Health) -> Option<Finding> {
    let silent = join_with_commas(&health.metadata.unreachable);
    Some(
        match (health.metadata.tolerated_failures(), silent.is_empty()) {
            (None, _) => {
                let text =
                    "A metadata group has no majority of its replicas: start those that are down.";
                (State::Critical, text.to_owned())
            }
            _ if !health.unavailable_groups.is_empty() => {
                let groups = join_with_commas(&health.unavailable_groups);
                (
                    State::Critical,
                    format!(
                        "Metadata groups are not responding ({groups}): requests for their \
                         objects fail."
                    ),
                )
            }
            (Some(0), false) => (
                State::Critical,
                format!("No other metadata replica may be lost: {silent} is not responding."),
            ),
            (Some(0), true) if health.has_all_replicas() => (
                State::Warning,
                "No metadata replica may be lost: there are fewer than three.".to_owned(),
            ),
            (Some(0), true) => (
                State::Warning,
                "No metadata replica may be lost: one is catching up.".to_owned(),
            ),
            (Some(_), false) => (
                State::Warning,
                format!("A metadata replica is not responding: {silent}."),
            ),
            (Some(_), true) if health.has_all_replicas() => return None,
            (Some(_), true) => (
                State::Warning,
                "A metadata replica is catching up.".to_owned(),
            ),
        },
    )
}

fn check_space(Health { status, .. }: &Health) -> Option<Finding> {
    let usage = SpaceUsage::for_cluster(status);
    usage.fullest?;
    let left = object_bytes_left(status);
    let stored = usage.used_bytes / TOTAL_SHARDS as u64 * DATA_SHARDS as u64;
    let percent = (u128::from(left.total) * 100 / u128::from(left.total + stored).max(1)) as u64;
    let low_space = || format!("{percent} % of the capacity for objects is free");
    let (state, text) = match percent {
        _ if left.total == 0 => (
            State::Critical,
            "There is no space for objects, so PUTs are rejected".to_owned(),
        ),
        ..CRITICAL_SPACE_PERCENT => (State::Critical, low_space()),
        CRITICAL_SPACE_PERCENT..LOW_SPACE_PERCENT => (State::Warning, low_space()),
        _ if left.at_full_width == 0 => (
            State::Warning,
            "Some disks are full, so new objects survive fewer losses".to_owned(),
        ),
        _ => return None,
    };
    Some((
        state,
        format!("{text}: add disks or nodes, or delete objects."),
    ))
}

fn check_gateways(health: &Health) -> Option<Finding> {
    let (silent, running): (Vec<_>, Vec<_>) =
        leases(&health.status).partition(GatewayLease::is_silent);
    let (state, text) = match (silent.len(), running.len()) {
        (0, 0) => (
            State::Warning,
            "No gateway is running, so no requests are served.".to_owned(),
        ),
        (0, _) => return None,
        (_, 0) => (
            State::Critical,
            "No gateway is responding, so no requests are served.".to_owned(),
        ),
        (silent, running) => (
            State::Warning,
            format!(
                "Gateways are not responding: {silent} of {}.",
                silent + running
            ),
        ),
    };
    Some((state, text))
}

/// Reports conditions under which the reported tolerance may be too high.
fn check_stripes(health: &Health) -> Option<Finding> {
    if !health.stripes.complete {
        let text = "Not all stripes could be checked in time, so the cluster may survive fewer losses \
             than reported.";
        return Some((State::Warning, text.to_owned()));
    }
    // Repair's count includes shards that it only moves, so the count is reported only when no
    // shard is moving.
    let is_settled = health.stripes.below == 0
        && health.effective_map.groups_at_full_width() == health.effective_map.groups.len();
    let left = repair::sum(&health.status).shards_left;
    let text = format!(
        "{left} missing or damaged shards are being rebuilt; until then their objects survive \
         fewer losses."
    );
    (is_settled && left > 0).then_some((State::Warning, text))
}

fn check_garbage(health: &Health) -> Option<Finding> {
    let text = "Garbage collection is suspended: if the metadata's current state is correct, run \
         `tenfour admin collect resume`.";
    health
        .status
        .collect
        .values()
        .any(|node| node.targets_barred > 0)
        .then(|| (State::Warning, text.to_owned()))
}

fn check_events(health: &Health) -> Option<Finding> {
    let is_failing = health
        .events
        .values()
        .any(|backlog| !backlog.error.is_empty());
    is_failing.then(|| {
        (
            State::Warning,
            "An event target is not accepting events.".to_owned(),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::reconcile;
    use crate::stripes::StripeRedundancy;
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::{
        ClusterStatus, GcProgress, OfflineDisk, RepairProgress,
    };
    use tenfour_metadata_client::api::index::Backlog;
    use tenfour_metadata_client::{GroupStatus, MetadataStatus, ReplicaStatus};
    use tenfour_placement::{Node, Target, TargetState, plan};
    use tenfour_types::metrics::DiskMetrics;
    use tenfour_types::shard_service::TargetStatus;
    use tenfour_types::{LeaseId, MetaGroupId, TargetId};

    const GIB: u64 = 1 << 30;

    /// Disks of 100 GiB are assigned to the nodes round-robin, so disk 1 is the first of node 1.
    fn cluster(nodes: u32, disks: u32, used_bytes: u64) -> ClusterStatus {
        let mut status = ClusterStatus {
            leases: vec![(LeaseId(1), "gateway".to_owned())],
            ..ClusterStatus::default()
        };
        let map = Arc::make_mut(&mut status.map);
        for id in 1..=disks {
            let (node, target) = (NodeId((id - 1) % nodes + 1), TargetId(id));
            map.nodes.insert(
                node,
                Node {
                    endpoints: Vec::new(),
                    rack: "r".to_owned(),
                    state: NodeState::Up,
                },
            );
            map.targets.insert(
                target,
                Target {
                    node,
                    weight: 1,
                    state: TargetState::Up,
                },
            );
            let disk = TargetStatus {
                target,
                healthy: true,
                shards: 1,
                used_bytes,
                capacity_bytes: 100 * GIB,
                flushes: 0,
            };
            status.targets.entry(node).or_default().push(disk);
        }
        map.groups = plan(map, 4);
        status
    }

    fn with_nodes(mut status: ClusterStatus, count: u32, state: NodeState) -> ClusterStatus {
        let nodes = Arc::make_mut(&mut status.map).nodes.values_mut();
        nodes
            .take(count as usize)
            .for_each(|node| node.state = state);
        status
    }

    fn first_disk(status: &mut ClusterStatus) -> &mut TargetStatus {
        &mut status.targets.get_mut(&NodeId(1)).unwrap()[0]
    }

    fn replicas(reachable: u64) -> MetadataStatus {
        let group = GroupStatus {
            group: MetaGroupId(0),
            leader: Some(1),
            term: 1,
            voters: vec![1, 2, 3],
            learners: Vec::new(),
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let one = |replica: u64| {
            let address = ([127, 0, 0, 1], replica as u16).into();
            (
                address,
                ReplicaStatus {
                    replica,
                    groups: vec![group.clone()],
                },
            )
        };
        let silent = (reachable + 1..=3)
            .map(|replica| ([127, 0, 0, 1], replica as u16).into())
            .collect();
        MetadataStatus {
            replicas: (1..=reachable).map(one).collect(),
            unreachable: silent,
        }
    }

    fn health(status: ClusterStatus) -> Health {
        Health::new(reconcile(status), BTreeSet::new(), replicas(3))
    }

    fn rate(status: ClusterStatus) -> (State, String) {
        let verdict = Verdict::new(&health(status));
        (verdict.state, verdict.sentence)
    }

    #[test]
    fn sentence_names_missing_nodes_and_the_tolerance() {
        let down = |count| rate(with_nodes(cluster(14, 14, GIB), count, NodeState::Down));
        assert_eq!(
            down(0),
            (State::Ok, "All 14 nodes are up; any 4 may be lost.".into())
        );
        assert_eq!(
            down(1),
            (
                State::Warning,
                "Of 14 nodes, n1 is not responding; any 3 more may be lost.".into()
            )
        );
        let expected = "Of 14 nodes, 4 are not responding (n1, n2, n3, n4); no further node or disk may be \
             lost.";
        assert_eq!(down(4), (State::Critical, expected.into()));
        assert!(
            matches!(down(5), (State::Critical, text) if text.contains("some objects cannot be read"))
        );
        assert!(rate(ClusterStatus::default()).1.contains("lay-groups"));
    }

    #[test]
    fn sentence_gives_the_disk_tolerance_where_it_differs() {
        let ok = |text: &str| (State::Ok, text.to_owned());
        assert_eq!(
            rate(cluster(1, 4, GIB)),
            ok("The only node is up; any 1 disk may be lost, but no node.")
        );
        assert_eq!(
            rate(cluster(3, 3, GIB)),
            ok("All 3 nodes are up; no node or disk may be lost.")
        );
        assert_eq!(
            rate(cluster(4, 16, GIB)),
            ok("All 4 nodes are up; any 1 node or any 4 disks may be lost.")
        );
        let mut host = cluster(1, 4, GIB);
        first_disk(&mut host).healthy = false;
        assert_eq!(rate(host).0, State::Critical);
    }

    #[test]
    fn dead_disk_is_reported_after_its_rebuild_until_it_is_replaced() {
        let mut status = cluster(14, 28, GIB);
        let map = Arc::make_mut(&mut status.map);
        map.targets.get_mut(&TargetId(1)).unwrap().state = TargetState::Poisoned;
        map.groups = plan(map, 4);
        assert_eq!(
            rate(status.clone()).0,
            State::Warning,
            "a poisoned disk counts even if its node reports it as healthy"
        );
        first_disk(&mut status).healthy = false;
        let in_dir = |dir: &str| {
            let reason = OfflineDisk {
                target: TargetId(1),
                folder: dir.to_owned(),
                ..OfflineDisk::default()
            };
            health(ClusterStatus {
                disks_out: [(NodeId(1), vec![reason])].into(),
                ..status.clone()
            })
        };
        let (dead, replaced) = (in_dir("/mnt/1"), in_dir(""));
        assert_eq!(
            (Verdict::new(&dead).state, offline_disks(&dead.status).len()),
            (State::Warning, 1)
        );
        assert_eq!(
            (
                Verdict::new(&replaced).state,
                offline_disks(&replaced.status).len()
            ),
            (State::Ok, 0)
        );
    }

    #[test]
    fn hung_disk_counts_as_lost() {
        let mut status = cluster(14, 14, GIB);
        let timing = DiskMetrics {
            target: TargetId(1),
            busy_ms: 3_600_000,
            ..DiskMetrics::default()
        };
        status.figures.insert(NodeId(1), vec![timing]);
        assert_eq!(
            health(status).tolerance,
            Some(Tolerance { nodes: 3, disks: 3 })
        );
    }

    #[test]
    fn disk_filled_by_other_files_is_100_percent_used_and_stops_a_small_cluster() {
        let mut status = cluster(1, 4, GIB);
        first_disk(&mut status).capacity_bytes = GIB / 2;
        let one_full = health(status.clone());
        assert_eq!(object_bytes_left(&one_full.status).total, 0);
        assert_eq!(Verdict::new(&one_full).state, State::Critical);
        status
            .targets
            .values_mut()
            .flatten()
            .for_each(|disk| disk.capacity_bytes = GIB / 2);
        assert_eq!(
            SpaceUsage::for_node(&health(status).status, NodeId(1)).used_percent(),
            Some(100.0)
        );
    }

    #[test]
    fn every_fault_changes_the_state() {
        type Fault = fn(&mut Health);
        let faults: [(State, Fault); 8] = [
            (State::Critical, |health| {
                health.unavailable_groups.push(MetaGroupId(1));
            }),
            (State::Critical, |health| health.metadata = replicas(2)),
            (State::Critical, |health| {
                health.status.holders_silent_ms = [(LeaseId(1), 3_600_000)].into();
            }),
            (State::Warning, |health| health.status.leases.clear()),
            (State::Warning, |health| {
                health.stripes = StripeRedundancy::default();
            }),
            (State::Warning, |health| {
                health.status.repair.insert(
                    NodeId(1),
                    RepairProgress {
                        shards_left: 1,
                        ..RepairProgress::default()
                    },
                );
            }),
            (State::Warning, |health| {
                health.status.collect.insert(
                    NodeId(1),
                    GcProgress {
                        targets_barred: 1,
                        ..GcProgress::default()
                    },
                );
            }),
            (State::Warning, |health| {
                health.events.insert(
                    "hook".to_owned(),
                    Backlog {
                        error: "refused".into(),
                        ..Backlog::default()
                    },
                );
            }),
        ];
        for (number, (expected, fault)) in faults.into_iter().enumerate() {
            let mut health = health(cluster(14, 14, GIB));
            fault(&mut health);
            assert_eq!(Verdict::new(&health).state, expected, "fault {number}");
        }
        let silent = Health::new(cluster(14, 14, GIB), [NodeId(2)].into(), replicas(3));
        assert_eq!(Verdict::new(&silent).state, State::Warning);
    }

    #[test]
    fn node_that_was_taken_out_is_reported_until_an_operator_decides() {
        let verdict = Verdict::new(&health(with_nodes(cluster(14, 14, GIB), 1, NodeState::Out)));
        assert_eq!(verdict.state, State::Warning);
        assert_eq!(
            verdict.sentence,
            "13 nodes are up, and n1 is out; any 3 more may be lost."
        );
        assert!(
            verdict.details[0].contains("`tenfour admin node return 1`"),
            "{verdict:?}"
        );
    }

    #[test]
    fn verdict_includes_repair_time() {
        let mut status = with_nodes(cluster(14, 14, GIB), 1, NodeState::Down);
        let progress = RepairProgress {
            shards_left: 600,
            shards_rebuilt: 1,
            bytes_rebuilt: 1000,
            bytes_read: 0,
            bytes_per_second: 2000,
        };
        status.repair.insert(NodeId(2), progress);
        let (_, sentence) = rate(status);
        assert!(
            sentence.ends_with("any 3 more may be lost; repair needs about 5 min more."),
            "{sentence}"
        );
    }

    #[test]
    fn worst_finding_comes_first() {
        let verdict = Verdict::new(&health(cluster(14, 14, 99 * GIB)));
        assert_eq!(verdict.state, State::Critical);
        assert!(verdict.sentence.contains(" for objects"), "{verdict:?}");
        assert_eq!(
            verdict.findings,
            ["All 14 nodes are up; any 4 may be lost."]
        );
        assert_eq!(rate(cluster(14, 14, 85 * GIB)).0, State::Warning);
    }
}

//! Turns the collected [`ClusterHealth`] of a cluster into a verdict. Each health check may produce
//! a *finding*, which is a severity and a message. The worst finding gives the verdict its severity
//! and its one-sentence summary.

mod nodes;

use crate::disks::describe_offline_disks;
use crate::gateways::{GatewayLease, describe_silent_gateways, gateway_leases};
use crate::imports::ImportStatus;
use crate::model::ClusterHealth;
use crate::racks::RackTolerance;
use crate::rebalancing::describe_nodes_awaiting_admission;
use crate::space::{SpaceUsage, free_object_capacity};
use crate::{events, links, repair, replication};
use nodes::check_nodes;
use serde_json::{Value, json};
use tenfour_metadata_client::api::links::{CLOCK_OFFSET_MAX, Reporter};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::NodeId;

/// The severity is a warning if less than this percentage of the capacity for objects is free.
const LOW_SPACE_PERCENT: u64 = 20;
/// The severity is critical if less than this percentage of the capacity for objects is free.
const CRITICAL_SPACE_PERCENT: u64 = 10;

/// Severity of a finding. The numbers are the values of the metric `tenfour_health_state`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// No action is needed.
    Ok = 0,
    /// Needs attention within days.
    Warning = 1,
    /// Needs attention now: data is unreadable or requests are failing, or the next failure would
    /// have one of these effects.
    Critical = 2,
}

impl Severity {
    /// Returns the machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

type Finding = (Severity, String);

/// The outcome of all health checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The severity of the worst finding.
    pub worst_severity: Severity,
    /// The text of the worst finding.
    pub summary: String,
    /// The texts of all other findings, worst first.
    pub other_findings: Vec<String>,
    /// One line for each disk, node, gateway, notification target or replicated bucket that needs
    /// attention.
    pub details: Vec<String>,
}

impl Verdict {
    pub fn new(health: &ClusterHealth) -> Self {
        let checks: [fn(&ClusterHealth) -> Option<Finding>; _] = [
            check_metadata,
            check_metadata_space,
            check_links,
            check_clocks,
            check_jobs,
            check_notices,
            check_racks,
            check_space,
            check_gateways,
            check_stripe_redundancy,
            check_stripe_shapes,
            check_garbage_collection,
            check_events,
            check_replication,
        ];
        let mut findings: Vec<Finding> = vec![check_nodes(health)];
        findings.extend(checks.iter().filter_map(|check| check(health)));
        let import_problems = health
            .imports
            .iter()
            .filter_map(ImportStatus::describe_problem);
        findings.extend(
            import_problems
                .map(|problem| (Severity::Warning, format!("{}.", capitalize(&problem)))),
        );
        // The sort is stable, so the finding about nodes comes first among equally severe ones.
        findings.sort_by_key(|(severity, _)| std::cmp::Reverse(*severity));
        let (severity, summary) = findings.remove(0);
        let status = &health.status;
        let map = &health.status.map;
        let disk_lines = describe_offline_disks(status)
            .into_iter()
            .map(|disk_description| format!("disk out of service: {disk_description}"));
        let disk_and_node_lines = disk_lines
            .chain(describe_nodes_marked_out(map))
            .chain(describe_nodes_awaiting_admission(map));
        let details = disk_and_node_lines
            .chain(describe_silent_gateways(status))
            .chain(
                links::describe_broken_links(&status.links)
                    .into_iter()
                    .skip(1),
            )
            .chain(
                links::describe_wrong_clocks(&status.links)
                    .into_iter()
                    .skip(1),
            )
            .chain(
                crate::jobs::describe_warnings(&status.jobs)
                    .into_iter()
                    .skip(1),
            )
            .chain(links::describe_notices(&status.links, true).skip(1))
            .chain(links::describe_notices(&status.links, false))
            .chain(events::to_text(&health.event_backlogs))
            .chain(health.replication.iter().flat_map(replication::to_text))
            .collect();
        Self {
            worst_severity: severity,
            summary,
            other_findings: findings.into_iter().map(|(_, text)| text).collect(),
            details,
        }
    }

    pub fn as_json(&self) -> Value {
        let notes: Vec<String> = self
            .other_findings
            .iter()
            .chain(&self.details)
            .map(|line| capitalize(line))
            .collect();
        json!({ "state": self.worst_severity.name(), "sentence": self.summary, "notes": notes })
    }
}

fn capitalize(line: &str) -> String {
    let mut chars = line.chars();
    chars.next().map_or_else(String::new, |first_char| {
        first_char.to_uppercase().chain(chars).collect()
    })
}

fn join_with_commas<T: ToString>(items: &[T]) -> String {
    items
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns the nodes that are marked out. The shards of such a node are rebuilt on other nodes. The
/// node stays out until an operator returns it to service or removes it.
fn nodes_marked_out(map: &ClusterMap) -> Vec<NodeId> {
    map.nodes
        .iter()
        .filter(|(_, node)| node.state == NodeState::Out)
        .map(|(id, _)| *id)
        .collect()
}

fn describe_nodes_marked_out(map: &ClusterMap) -> Vec<String> {
    let describe_node = |NodeId(node_number): NodeId| {
        format!(
            "node {node_number} was taken out, and its shards are being rebuilt on the other nodes: run \
             `tenfour admin node return {node_number}` if its disks are intact, otherwise `tenfour \
             admin node remove {node_number}`"
        )
    };
    nodes_marked_out(map)
        .into_iter()
        .map(describe_node)
        .collect()
}

fn check_metadata(health: &ClusterHealth) -> Option<Finding> {
    let unreachable_replicas_text = join_with_commas(&health.metadata_status.unreachable_addresses);
    Some(
        match (
            health.metadata_status.tolerated_failures(),
            unreachable_replicas_text.is_empty(),
        ) {
            (None, _) => {
                let text =
                    "A metadata group has no majority of its replicas: start those that are down.";
                (Severity::Critical, text.to_owned())
            }
            _ if !health.unavailable_groups.is_empty() => {
                let groups_text = join_with_commas(&health.unavailable_groups);
                (
                    Severity::Critical,
                    format!(
                        "Metadata groups are not responding ({groups_text}): requests for their \
                         objects fail."
                    ),
                )
            }
            (Some(0), false) => (
                Severity::Critical,
                format!(
                    "The cluster cannot tolerate another metadata replica failure: \
                     {unreachable_replicas_text} is not responding."
                ),
            ),
            (Some(0), true) if health.are_all_replicas_up_to_date() => (
                Severity::Warning,
                "The cluster cannot tolerate a metadata replica failure: it has fewer than three \
                 replicas."
                    .to_owned(),
            ),
            (Some(0), true) => (
                Severity::Warning,
                "The cluster cannot tolerate a metadata replica failure: a replica is still \
                 catching up."
                    .to_owned(),
            ),
            (Some(_), false) => (
                Severity::Warning,
                format!("A metadata replica is not responding: {unreachable_replicas_text}."),
            ),
            (Some(_), true) if health.are_all_replicas_up_to_date() => return None,
            (Some(_), true) => (
                Severity::Warning,
                "A metadata replica is catching up.".to_owned(),
            ),
        },
    )
}

fn check_metadata_space(health: &ClusterHealth) -> Option<Finding> {
    let low_disks = links::describe_low_metadata_disks(&health.status.links);
    let (severity, problem) = match health.is_metadata_full() {
        _ if low_disks.is_empty() => return None,
        true => (
            Severity::Critical,
            "The metadata disks are full, so PUTs are rejected",
        ),
        false => (Severity::Warning, "A metadata disk is low on space"),
    };
    Some((
        severity,
        format!("{problem} ({}): free or add space.", low_disks.join(", ")),
    ))
}

/// Reports the first broken link. The others are among the verdict's details.
fn check_links(health: &ClusterHealth) -> Option<Finding> {
    let line = links::describe_broken_links(&health.status.links)
        .into_iter()
        .next()?;
    let text = format!("{}: check firewalls, routes and MTUs.", capitalize(&line));
    Some((Severity::Warning, text))
}

/// Reports the first wrong clock. The others are among the verdict's details.
fn check_clocks(health: &ClusterHealth) -> Option<Finding> {
    let links = &health.status.links;
    let line = capitalize(&links::describe_wrong_clocks(links).into_iter().next()?);
    let rejects_requests = links.clock_offsets_ms.iter().any(|(reporter, offset_ms)| {
        matches!(reporter, Reporter::Gateway(_))
            && u128::from(offset_ms.unsigned_abs()) > CLOCK_OFFSET_MAX.as_millis()
    });
    Some(if rejects_requests {
        let text = format!("{line}, and signed requests are rejected: correct the host's time.");
        (Severity::Critical, text)
    } else {
        (
            Severity::Warning,
            format!("{line}: correct the host's time."),
        )
    })
}

/// Reports the first warning about jobs. The others are among the verdict's details.
fn check_jobs(health: &ClusterHealth) -> Option<Finding> {
    let warnings = crate::jobs::describe_warnings(&health.status.jobs);
    Some((Severity::Warning, warnings.into_iter().next()?))
}

/// Reports the first warning of a process. The others are among the verdict's details.
fn check_notices(health: &ClusterHealth) -> Option<Finding> {
    let line = links::describe_notices(&health.status.links, true).next()?;
    Some((Severity::Warning, format!("{}.", capitalize(&line))))
}

fn check_racks(health: &ClusterHealth) -> Option<Finding> {
    let racks = RackTolerance::of(health).filter(RackTolerance::has_concentrated_replicas)?;
    let text = format!(
        "Most metadata replicas are in rack {:?}, so its loss would stop the cluster: move replicas \
         to other racks.",
        racks.essential_for_metadata.first()?
    );
    Some((Severity::Warning, text))
}

fn check_space(ClusterHealth { status, .. }: &ClusterHealth) -> Option<Finding> {
    let usage = SpaceUsage::for_cluster(status);
    usage.fullest_disk?;
    let free_capacity = free_object_capacity(status);
    let stored_bytes = status.map.shape().bytes_excluding_parity(usage.used_bytes);
    let free_percent = (u128::from(free_capacity.total_bytes) * 100
        / u128::from(free_capacity.total_bytes + stored_bytes).max(1))
        as u64;
    let free_percent_text = || format!("{free_percent} % of the capacity for objects is free");
    let (severity, text) = match free_percent {
        _ if free_capacity.total_bytes == 0 => (
            Severity::Critical,
            "There is no space for objects, so PUTs are rejected".to_owned(),
        ),
        ..CRITICAL_SPACE_PERCENT => (Severity::Critical, free_percent_text()),
        CRITICAL_SPACE_PERCENT..LOW_SPACE_PERCENT => (Severity::Warning, free_percent_text()),
        _ if free_capacity.full_tolerance_bytes_left == 0 => (
            Severity::Warning,
            "Some disks are full, so new objects survive fewer node or disk failures".to_owned(),
        ),
        _ => return None,
    };
    Some((
        severity,
        format!("{text}: add disks or nodes, or delete objects."),
    ))
}

fn check_gateways(health: &ClusterHealth) -> Option<Finding> {
    let (silent_leases, live_leases): (Vec<_>, Vec<_>) =
        gateway_leases(&health.status).partition(GatewayLease::is_silent);
    let (severity, text) = match (silent_leases.len(), live_leases.len()) {
        (0, 0) => (
            Severity::Warning,
            "No gateway is running, so no requests are served.".to_owned(),
        ),
        (0, _) => return None,
        (_, 0) => (
            Severity::Critical,
            "No gateway is responding, so no requests are served.".to_owned(),
        ),
        (silent_count, live_count) => (
            Severity::Warning,
            format!(
                "{silent_count} of {} gateways are not responding.",
                silent_count + live_count
            ),
        ),
    };
    Some((severity, text))
}

/// Reports conditions under which the reported fault tolerance may be too high.
fn check_stripe_redundancy(health: &ClusterHealth) -> Option<Finding> {
    if !health.stripe_redundancy.has_scanned_all_misplaced {
        let text = "Not all stripes could be checked in time, so the cluster may tolerate fewer failures \
             than reported.";
        return Some((Severity::Warning, text.to_owned()));
    }
    // Report `shards_left` only while all stripes and placement groups are healthy. Only then does
    // it count nothing but missing or damaged shards. At other times it also counts intact shards
    // that are being moved to another disk.
    let is_no_shard_moving = health.stripe_redundancy.degraded_count == 0
        && health.effective_map.healthy_group_count() == health.effective_map.groups.len();
    let shards_left = repair::total_progress(&health.status).shards_left;
    let text = format!(
        "{shards_left} missing or damaged shards are being rebuilt; until that finishes, the \
         affected objects have reduced redundancy."
    );
    (is_no_shard_moving && shards_left > 0).then_some((Severity::Warning, text))
}

/// Reports stored stripes that are wider (have more data shards) than new stripes. They may not
/// survive the intended number of node losses.
fn check_stripe_shapes(ClusterHealth { shapes, .. }: &ClusterHealth) -> Option<Finding> {
    let current_shape = shapes.current;
    let text = match shapes.wider_stripe_count {
        Some(0) => return None,
        Some(stripe_count) => format!(
            "{stripe_count} stripes have more data shards than the cluster's {current_shape} layout, so they \
             tolerate fewer node failures until they are restriped: see `tenfour admin stripes \
             --help`."
        ),
        None => format!(
            "The scan of stripe layouts has not finished. Stripes wider than {current_shape} may \
             exist, and would survive fewer node losses."
        ),
    };
    Some((Severity::Warning, text))
}

fn check_garbage_collection(health: &ClusterHealth) -> Option<Finding> {
    let text = "Garbage collection is suspended: if the metadata's current state is correct, run \
         `tenfour admin collect resume`.";
    health
        .status
        .gc
        .values()
        .any(|progress| progress.disks_suspended > 0)
        .then(|| (Severity::Warning, text.to_owned()))
}

fn check_events(health: &ClusterHealth) -> Option<Finding> {
    let is_any_target_failing = health
        .event_backlogs
        .values()
        .any(|backlog| !backlog.error.is_empty());
    is_any_target_failing.then(|| {
        (
            Severity::Warning,
            "A bucket notification target is not accepting events.".to_owned(),
        )
    })
}

fn check_replication(health: &ClusterHealth) -> Option<Finding> {
    let text = match &health.replication {
        // If a metadata group is unavailable, `check_metadata` already reports that cause.
        None if health.unavailable_groups.is_empty() => "The replication queues could not be read.",
        Some(statuses_by_bucket)
            if statuses_by_bucket
                .values()
                .any(replication::BucketReplicationStatus::needs_attention) =>
        {
            "Replication is failing or lagging; see `tenfour admin replication status`."
        }
        _ => return None,
    };
    Some((Severity::Warning, text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::reconcile_disk_health;
    use crate::stripes::StripeRedundancy;
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::{
        ClusterStatus, GcProgress, OfflineDisk, RepairProgress,
    };
    use tenfour_metadata_client::api::index::EventBacklog;
    use tenfour_metadata_client::{GroupStatus, MetadataStatus, ReplicaStatus};
    use tenfour_placement::{Disk, DiskState, Node, plan};
    use tenfour_types::metrics::DiskMetrics;
    use tenfour_types::shard_service::DiskStatus;
    use tenfour_types::{DiskId, LeaseId, MetaGroupId};

    const GIB: u64 = 1 << 30;

    /// Returns the status of a test cluster. Each disk has 100 GiB. The disks are assigned to the
    /// nodes round-robin, so disk 1 is the first disk of node 1.
    fn cluster_status_with(
        node_count: u32,
        disk_count: u32,
        used_bytes_per_disk: u64,
    ) -> ClusterStatus {
        let mut status = ClusterStatus {
            leases: vec![(LeaseId(1), "gateway".to_owned())],
            ..ClusterStatus::default()
        };
        let map = Arc::make_mut(&mut status.map);
        for id in 1..=disk_count {
            let node = NodeId((id - 1) % node_count + 1);
            let disk = DiskId(id);
            map.nodes.insert(
                node,
                Node {
                    endpoints: Vec::new(),
                    rack: "r".to_owned(),
                    state: NodeState::Up,
                },
            );
            map.disks.insert(
                disk,
                Disk {
                    node,
                    weight: 1,
                    state: DiskState::Up,
                },
            );
            let disk_status = DiskStatus {
                disk,
                healthy: true,
                shards: 1,
                used_bytes: used_bytes_per_disk,
                capacity_bytes: 100 * GIB,
                flushes: 0,
            };
            status.disks.entry(node).or_default().push(disk_status);
        }
        map.groups = plan(map, 4);
        status
    }

    fn with_nodes_in_state(
        mut status: ClusterStatus,
        node_count: u32,
        state: NodeState,
    ) -> ClusterStatus {
        let nodes = Arc::make_mut(&mut status.map).nodes.values_mut();
        nodes
            .take(node_count as usize)
            .for_each(|node| node.state = state);
        status
    }

    fn first_disk_mut(status: &mut ClusterStatus) -> &mut DiskStatus {
        &mut status.disks.get_mut(&NodeId(1)).unwrap()[0]
    }

    fn metadata_status_with(reachable_replica_count: u64) -> MetadataStatus {
        let group_status = GroupStatus {
            group: MetaGroupId(0),
            leader_id: Some(1),
            term: 1,
            voters: vec![1, 2, 3],
            learners: Vec::new(),
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let replica_status = |replica_id: u64| {
            let address = ([127, 0, 0, 1], replica_id as u16).into();
            (
                address,
                ReplicaStatus {
                    replica_id,
                    groups: vec![group_status.clone()],
                },
            )
        };
        let unreachable_addresses = (reachable_replica_count + 1..=3)
            .map(|replica_id| ([127, 0, 0, 1], replica_id as u16).into())
            .collect();
        MetadataStatus {
            replicas: (1..=reachable_replica_count).map(replica_status).collect(),
            unreachable_addresses,
        }
    }

    fn health_from_status(status: ClusterStatus) -> ClusterHealth {
        ClusterHealth::new(
            reconcile_disk_health(status),
            BTreeSet::new(),
            metadata_status_with(3),
        )
    }

    fn severity_and_summary(status: ClusterStatus) -> (Severity, String) {
        let verdict = Verdict::new(&health_from_status(status));
        (verdict.worst_severity, verdict.summary)
    }

    #[test]
    fn three_node_cluster_tolerates_a_node_loss_only_if_no_stripe_is_wider() {
        let mut status = cluster_status_with(3, 6, GIB);
        let map = Arc::make_mut(&mut status.map);
        map.target_node_tolerance = 1;
        map.groups = plan(map, 4);
        let shapes_not_counted = crate::shapes::ShapesInUse::assume_worst_case(map);
        let shapes_with_wider_stripes = crate::shapes::ShapesInUse {
            wider_stripe_count: Some(7),
            ..shapes_not_counted
        };
        let severity_and_node_tolerance = |health: ClusterHealth| {
            (
                Verdict::new(&health).worst_severity,
                health.tolerance.map(|tolerance| tolerance.node_losses),
            )
        };
        let status_with_one_node_down = with_nodes_in_state(status.clone(), 1, NodeState::Down);
        assert_eq!(
            severity_and_node_tolerance(health_from_status(status.clone())),
            (Severity::Ok, Some(1))
        );
        assert_eq!(
            severity_and_node_tolerance(health_from_status(status_with_one_node_down.clone())),
            (Severity::Critical, Some(0))
        );
        for shapes in [shapes_not_counted, shapes_with_wider_stripes] {
            assert_eq!(
                severity_and_node_tolerance(health_from_status(status.clone()).with_shapes(shapes)),
                (Severity::Warning, Some(0))
            );
            assert_eq!(
                severity_and_node_tolerance(
                    health_from_status(status_with_one_node_down.clone()).with_shapes(shapes)
                ),
                (Severity::Critical, None)
            );
        }
    }

    #[test]
    fn summary_names_missing_nodes_and_the_tolerance() {
        let verdict_with_nodes_down = |down_count| {
            severity_and_summary(with_nodes_in_state(
                cluster_status_with(14, 14, GIB),
                down_count,
                NodeState::Down,
            ))
        };
        assert_eq!(
            verdict_with_nodes_down(0),
            (
                Severity::Ok,
                "All 14 nodes are up; the cluster can tolerate losing any 4.".into()
            )
        );
        assert_eq!(
            verdict_with_nodes_down(1),
            (
                Severity::Warning,
                "Node n1 is not responding (1 of 14 nodes); the cluster can tolerate losing any 3 more."
                    .into()
            )
        );
        let expected_summary = "4 of 14 nodes are not responding (n1, n2, n3, n4); the cluster cannot tolerate \
             another node or disk failure.";
        assert_eq!(
            verdict_with_nodes_down(4),
            (Severity::Critical, expected_summary.into())
        );
        assert!(
            matches!(verdict_with_nodes_down(5), (Severity::Critical, text) if text.contains("some objects cannot be read"))
        );
        assert!(
            severity_and_summary(ClusterStatus::default())
                .1
                .contains("lay-groups")
        );
    }

    #[test]
    fn summary_gives_disk_tolerance_if_it_differs_from_node_tolerance() {
        let ok_verdict = |text: &str| (Severity::Ok, text.to_owned());
        assert_eq!(
            severity_and_summary(cluster_status_with(1, 4, GIB)),
            ok_verdict(
                "The only node is up; the cluster can tolerate losing any 1 disk, but not a whole node."
            )
        );
        assert_eq!(
            severity_and_summary(cluster_status_with(3, 3, GIB)),
            ok_verdict("All 3 nodes are up; the cluster cannot tolerate a node or disk failure.")
        );
        assert_eq!(
            severity_and_summary(cluster_status_with(4, 16, GIB)),
            ok_verdict(
                "All 4 nodes are up; the cluster can tolerate losing any 1 node or any 4 disks."
            )
        );
        let mut single_host_status = cluster_status_with(1, 4, GIB);
        first_disk_mut(&mut single_host_status).healthy = false;
        assert_eq!(
            severity_and_summary(single_host_status).0,
            Severity::Critical
        );
    }

    #[test]
    fn lost_disk_is_reported_after_its_rebuild_until_it_is_replaced() {
        let mut status = cluster_status_with(14, 28, GIB);
        let map = Arc::make_mut(&mut status.map);
        map.disks.get_mut(&DiskId(1)).unwrap().state = DiskState::Poisoned;
        map.groups = plan(map, 4);
        assert_eq!(
            severity_and_summary(status.clone()).0,
            Severity::Warning,
            "a poisoned disk should raise a warning even if its node reports it as healthy"
        );
        first_disk_mut(&mut status).healthy = false;
        let health_with_disk_dir = |dir: &str| {
            let offline_report = OfflineDisk {
                disk: DiskId(1),
                dir: dir.to_owned(),
                ..OfflineDisk::default()
            };
            health_from_status(ClusterStatus {
                offline_disks: [(NodeId(1), vec![offline_report])].into(),
                ..status.clone()
            })
        };
        let lost_disk_health = health_with_disk_dir("/mnt/1");
        let replaced_disk_health = health_with_disk_dir("");
        assert_eq!(
            (
                Verdict::new(&lost_disk_health).worst_severity,
                describe_offline_disks(&lost_disk_health.status).len()
            ),
            (Severity::Warning, 1)
        );
        assert_eq!(
            (
                Verdict::new(&replaced_disk_health).worst_severity,
                describe_offline_disks(&replaced_disk_health.status).len()
            ),
            (Severity::Ok, 0)
        );
    }

    #[test]
    fn hung_disk_counts_as_lost() {
        let mut status = cluster_status_with(14, 14, GIB);
        let disk_metrics = DiskMetrics {
            disk: DiskId(1),
            busy_ms: 3_600_000,
            ..DiskMetrics::default()
        };
        status.disk_metrics.insert(NodeId(1), vec![disk_metrics]);
        assert_eq!(
            health_from_status(status).tolerance,
            Some(Tolerance {
                node_losses: 3,
                disk_losses: 3
            })
        );
    }

    #[test]
    fn disk_filled_by_other_files_counts_as_full() {
        let mut status = cluster_status_with(1, 4, GIB);
        first_disk_mut(&mut status).capacity_bytes = GIB / 2;
        let full_disk_health = health_from_status(status.clone());
        assert_eq!(
            free_object_capacity(&full_disk_health.status).total_bytes,
            0
        );
        assert_eq!(
            Verdict::new(&full_disk_health).worst_severity,
            Severity::Critical
        );
        status
            .disks
            .values_mut()
            .flatten()
            .for_each(|disk| disk.capacity_bytes = GIB / 2);
        assert_eq!(
            SpaceUsage::for_node(&health_from_status(status).status, NodeId(1)).used_percent(),
            Some(100.0)
        );
    }

    #[test]
    fn every_fault_raises_the_severity() {
        type FaultInjector = fn(&mut ClusterHealth);
        let faults: [(Severity, FaultInjector); 8] = [
            (Severity::Critical, |health| {
                health.unavailable_groups.push(MetaGroupId(1));
            }),
            (Severity::Critical, |health| {
                health.metadata_status = metadata_status_with(2);
            }),
            (Severity::Critical, |health| {
                health.status.holder_silence_ms = [(LeaseId(1), 3_600_000)].into();
            }),
            (Severity::Warning, |health| health.status.leases.clear()),
            (Severity::Warning, |health| {
                health.stripe_redundancy = StripeRedundancy::default();
            }),
            (Severity::Warning, |health| {
                health.status.repair.insert(
                    NodeId(1),
                    RepairProgress {
                        shards_left: 1,
                        ..RepairProgress::default()
                    },
                );
            }),
            (Severity::Warning, |health| {
                health.status.gc.insert(
                    NodeId(1),
                    GcProgress {
                        disks_suspended: 1,
                        ..GcProgress::default()
                    },
                );
            }),
            (Severity::Warning, |health| {
                health.event_backlogs.insert(
                    "hook".to_owned(),
                    EventBacklog {
                        error: "refused".into(),
                        ..EventBacklog::default()
                    },
                );
            }),
        ];
        for (fault_index, (expected_severity, inject_fault)) in faults.into_iter().enumerate() {
            let mut health = health_from_status(cluster_status_with(14, 14, GIB));
            inject_fault(&mut health);
            assert_eq!(
                Verdict::new(&health).worst_severity,
                expected_severity,
                "wrong severity for fault {fault_index}"
            );
        }
        let silent_node_health = ClusterHealth::new(
            cluster_status_with(14, 14, GIB),
            [NodeId(2)].into(),
            metadata_status_with(3),
        );
        assert_eq!(
            Verdict::new(&silent_node_health).worst_severity,
            Severity::Warning
        );
    }

    #[test]
    fn node_marked_out_is_reported_with_operator_instructions() {
        let verdict = Verdict::new(&health_from_status(with_nodes_in_state(
            cluster_status_with(14, 14, GIB),
            1,
            NodeState::Out,
        )));
        assert_eq!(verdict.worst_severity, Severity::Warning);
        assert_eq!(
            verdict.summary,
            "13 nodes are up, and n1 is out; the cluster can tolerate losing any 3 more."
        );
        assert!(
            verdict.details[0].contains("`tenfour admin node return 1`"),
            "{verdict:?}"
        );
    }

    #[test]
    fn verdict_includes_repair_time() {
        let mut status = with_nodes_in_state(cluster_status_with(14, 14, GIB), 1, NodeState::Down);
        let progress = RepairProgress {
            shards_left: 600,
            shards_rebuilt: 1,
            bytes_rebuilt: 1000,
            bytes_read: 0,
            bytes_per_second: 2000,
        };
        status.repair.insert(NodeId(2), progress);
        let (_, summary) = severity_and_summary(status);
        assert!(
            summary.ends_with(
                "the cluster can tolerate losing any 3 more; repair will finish in about 5 min."
            ),
            "{summary}"
        );
    }

    #[test]
    fn worst_finding_comes_first() {
        let verdict = Verdict::new(&health_from_status(cluster_status_with(14, 14, 99 * GIB)));
        assert_eq!(verdict.worst_severity, Severity::Critical);
        assert!(verdict.summary.contains(" for objects"), "{verdict:?}");
        assert_eq!(
            verdict.other_findings,
            ["All 14 nodes are up; the cluster can tolerate losing any 4."]
        );
        assert_eq!(
            severity_and_summary(cluster_status_with(14, 14, 85 * GIB)).0,
            Severity::Warning
        );
    }
}

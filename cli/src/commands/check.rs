//! `tenfour status --check N` and `--check-disks N`: reports cluster health as one line and an exit
//! status, for monitoring systems.

use crate::commands::session::Session;
use anyhow::{Result, anyhow, bail};
use serde_json::{Value, json};
use std::time::Duration;
use tenfour_daemon::exit::CheckFailed;
use tenfour_placement::{NodeState, Tolerance};
use tenfour_report::disks::describe_offline_disks;
use tenfour_report::gateways::gateway_leases;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::repair;
use tenfour_report::space::{SpaceUsage, free_object_capacity};
use tenfour_types::{NodeId, Scaled};

/// Timeout for the whole check. Monitoring systems commonly time out remote checks after 10 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(9);

/// Timeout for a check that the CLI asks a gateway to run. It exceeds `CHECK_TIMEOUT`, so that the
/// gateway has time to report that its own check timed out.
pub const REMOTE_CHECK_TIMEOUT: Duration = Duration::from_millis(9_700);

/// Number of further failures that the cluster must tolerate.
#[derive(Clone, Copy, Debug)]
pub struct RequiredTolerance {
    /// Set by `--check`.
    pub node_failures: usize,
    /// Set by `--check-disks`.
    pub disk_failures: Option<usize>,
}

/// Fails unless the cluster accepts writes, tolerates the required node and disk failures, and
/// tolerates the loss of one metadata replica.
pub async fn run(session: &Session, required_tolerance: RequiredTolerance) -> Result<()> {
    let check_result = collect_health(session)
        .await
        .and_then(|health| evaluate_health(&health, required_tolerance));
    let (line, json_result) = format_check_result(&check_result);
    session.print(line);
    session.set_result(json_result);
    check_result.map(drop).map_err(|_| CheckFailed.into())
}

/// Formats the result of a check as an output line and as JSON. `check_result` holds a summary if
/// the check passed, and the problems if it failed.
pub fn format_check_result(check_result: &Result<String>) -> (String, Value) {
    let (label, text) = match check_result {
        Ok(summary) => ("OK", summary.clone()),
        Err(reason) => ("FAILED", format!("{reason:#}")),
    };
    (
        format!("{label}: {text}"),
        json!({ "ok": check_result.is_ok(), "summary": text }),
    )
}

async fn collect_health(session: &Session) -> Result<ClusterHealth> {
    let cluster_config = session.cluster_section()?;
    let timeout = CHECK_TIMEOUT.scaled();
    let collect_future = async {
        anyhow::Ok(
            ClusterHealth::collect(
                &session.metadata().await?,
                HealthTimeLimits::for_monitoring_check(),
            )
            .await?,
        )
    };
    tokio::time::timeout(timeout, collect_future)
        .await
        .map_err(|_| {
            let replica_addresses: Vec<String> = cluster_config
                .metadata
                .iter()
                .map(ToString::to_string)
                .collect();
            let timeout_seconds = timeout.as_secs_f32();
            anyhow!(
                "no majority of the metadata replicas responded within {timeout_seconds:.0} s ({})",
                replica_addresses.join(", ")
            )
        })?
}

/// Returns the summary line to print, or the problems as an error if the check fails.
fn evaluate_health(
    health: &ClusterHealth,
    required_tolerance: RequiredTolerance,
) -> Result<String> {
    let mut problems = Vec::new();
    let required_disk_failures = required_tolerance.disk_failures.unwrap_or(0);
    match health.tolerance {
        _ if health.effective_map.groups.is_empty() => {
            problems.push("no placement groups exist yet (`tenfour admin lay-groups`)".to_owned());
        }
        None if health
            .effective_map
            .nodes
            .values()
            .all(|node| node.state == NodeState::Up) =>
        {
            problems.push("some objects cannot be read until disks return".to_owned());
        }
        None => problems.push("some objects cannot be read until nodes return".to_owned()),
        Some(Tolerance { node_losses, .. }) if node_losses < required_tolerance.node_failures => {
            problems.push(format!(
                "the cluster can tolerate only {node_losses} more node failures, but {} are required",
                required_tolerance.node_failures
            ));
        }
        Some(Tolerance { disk_losses, .. }) if disk_losses < required_disk_failures => {
            problems.push(format!(
                "the cluster can tolerate only {disk_losses} more disk failures, but {required_disk_failures} \
                 are required"
            ));
        }
        Some(_)
            if !health.stripe_redundancy.has_scanned_all_misplaced
                && health.unavailable_groups.is_empty() =>
        {
            problems.push(
                "fault tolerance is unknown: too many misplaced shards to check in time".to_owned(),
            );
        }
        Some(_) => {}
    }
    match health.tolerated_replica_failures() {
        None if health.metadata_status.tolerated_failures().is_some() => {
            problems.push("a metadata group is not responding".to_owned());
        }
        None => problems.push("a metadata group has no majority".to_owned()),
        // No replica failure can be tolerated even though all metadata replicas are up to date. So
        // the cluster has fewer than three replicas, as on a single host. That passes the check,
        // unless `--check` requires tolerating a node failure.
        Some(0)
            if required_tolerance.node_failures == 0 && health.are_all_replicas_up_to_date() => {}
        Some(0) => {
            problems
                .push("the cluster cannot tolerate another metadata replica failure".to_owned());
        }
        Some(_) => {}
    }
    let status = &health.status;
    if SpaceUsage::for_cluster(status).fullest_disk.is_some()
        && free_object_capacity(status).total_bytes == 0
    {
        problems.push("disks are full, and PUTs are rejected".to_owned());
    }
    if health.is_metadata_full() {
        problems.push("the metadata disks are full, and PUTs are rejected".to_owned());
    }
    if gateway_leases(status).next().is_none() {
        problems.push("no gateway is running".to_owned());
    } else if gateway_leases(status).all(|lease| lease.is_silent()) {
        problems.push("no gateway is responding".to_owned());
    }
    let failures_suffix = format_failures_suffix(health);
    if !problems.is_empty() {
        bail!("{}{failures_suffix}", problems.join("; "));
    }
    let Tolerance {
        node_losses,
        disk_losses,
    } = health.tolerance.unwrap_or_default();
    let tolerated_replica_failures = health.tolerated_replica_failures().unwrap_or(0);
    let mut summary = format!(
        "can tolerate {node_losses} more node failures and {tolerated_replica_failures} metadata \
         replica failures"
    );
    if required_tolerance.disk_failures.is_some() || disk_losses != node_losses {
        summary += &format!("; can tolerate {disk_losses} more disk failures");
    }
    Ok(summary + &failures_suffix)
}

/// Lists the current failures (down nodes, offline disks, pending rebuilds) as a suffix for the
/// output line. The suffix is appended whether or not the check passes.
fn format_failures_suffix(health: &ClusterHealth) -> String {
    let status = &health.status;
    let down_nodes = health
        .effective_map
        .nodes
        .iter()
        .filter(|(_, node)| node.state == NodeState::Down);
    let (silent_node_ids, down_node_ids): (Vec<NodeId>, Vec<NodeId>) = down_nodes
        .map(|(id, _)| *id)
        .partition(|id| health.silent_node_ids.contains(id));
    let node_names =
        |node_ids: Vec<NodeId>| node_ids.iter().map(ToString::to_string).collect::<Vec<_>>();
    let labeled_names = [
        ("down", node_names(down_node_ids)),
        (
            "no heartbeat since the check started",
            node_names(silent_node_ids),
        ),
        ("disks out of service", describe_offline_disks(status)),
        (
            "broken links",
            tenfour_report::links::describe_broken_links(&status.links),
        ),
        (
            "paused jobs",
            status.jobs.settings.paused.iter().cloned().collect(),
        ),
    ];
    let mut failures_suffix = String::new();
    for (label, names) in labeled_names.iter().filter(|(_, names)| !names.is_empty()) {
        failures_suffix += &format!("; {label}: {}", names.join(", "));
    }
    let shards_to_rebuild = repair::total_progress(status).shards_left;
    if shards_to_rebuild > 0 {
        failures_suffix += &format!("; {shards_to_rebuild} shards still need to be rebuilt");
    }
    failures_suffix
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::{ClusterStatus, RepairProgress};
    use tenfour_metadata_client::{GroupStatus, MetadataStatus, ReplicaStatus};
    use tenfour_placement::{ClusterMap, Disk, DiskState, Node, plan};
    use tenfour_report::stripes::StripeRedundancy;
    use tenfour_types::shard_service::DiskStatus;
    use tenfour_types::{DiskId, LeaseId, MetaGroupId};

    /// Builds a cluster whose disks are assigned to nodes round-robin. The first `down_node_count`
    /// nodes are down.
    fn build_cluster_status(
        node_count: u32,
        disk_count: u32,
        down_node_count: u32,
    ) -> ClusterStatus {
        let mut map = ClusterMap::default();
        for disk_id in 1..=disk_count {
            let node = NodeId((disk_id - 1) % node_count + 1);
            let state = if node.0 <= down_node_count {
                NodeState::Down
            } else {
                NodeState::Up
            };
            map.nodes.insert(
                node,
                Node {
                    endpoints: Vec::new(),
                    rack: "r".to_owned(),
                    state,
                },
            );
            map.disks.insert(
                DiskId(disk_id),
                Disk {
                    node,
                    weight: 1,
                    state: DiskState::Up,
                },
            );
        }
        map.groups = plan(&map, 4);
        ClusterStatus {
            map: Arc::new(map),
            leases: vec![(LeaseId(1), "gateway".to_owned())],
            ..ClusterStatus::default()
        }
    }

    fn build_metadata_status(responding_count: u64, voter_count: u64) -> MetadataStatus {
        let group_status = GroupStatus {
            group: MetaGroupId(0),
            leader_id: Some(1),
            term: 1,
            voters: (1..=voter_count).collect(),
            learners: Vec::new(),
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let replica_status = |replica_id| {
            (
                ([127, 0, 0, 1], 1).into(),
                ReplicaStatus {
                    replica_id,
                    groups: vec![group_status.clone()],
                },
            )
        };
        MetadataStatus {
            replicas: (1..=responding_count).map(replica_status).collect(),
            unreachable_addresses: Vec::new(),
        }
    }

    fn health_with_three_replicas(status: ClusterStatus) -> ClusterHealth {
        ClusterHealth::new(status, BTreeSet::new(), build_metadata_status(3, 3))
    }

    fn run_check(
        health: &ClusterHealth,
        required_node_failures: usize,
        required_disk_failures: Option<usize>,
    ) -> Result<String, String> {
        evaluate_health(
            health,
            RequiredTolerance {
                node_failures: required_node_failures,
                disk_failures: required_disk_failures,
            },
        )
        .map_err(|error| error.to_string())
    }

    fn failure_message(health: &ClusterHealth, required_node_failures: usize) -> String {
        run_check(health, required_node_failures, None).unwrap_err()
    }

    #[test]
    fn check_fails_if_tolerance_is_below_requirement() {
        let health_with_nodes_down =
            |down_count| health_with_three_replicas(build_cluster_status(14, 14, down_count));
        assert_eq!(
            run_check(&health_with_nodes_down(0), 4, None).unwrap(),
            "can tolerate 4 more node failures and 1 metadata replica failures"
        );
        assert!(
            run_check(&health_with_nodes_down(2), 2, None)
                .unwrap()
                .ends_with("replica failures; down: n1, n2")
        );
        assert_eq!(
            failure_message(&health_with_nodes_down(2), 3),
            "the cluster can tolerate only 2 more node failures, but 3 are required; down: n1, n2"
        );
        assert!(
            failure_message(&health_with_nodes_down(5), 0)
                .starts_with("some objects cannot be read")
        );
        let mut health_with_pending_repair = health_with_nodes_down(0);
        health_with_pending_repair.status.repair.insert(
            NodeId(1),
            RepairProgress {
                shards_left: 3,
                ..RepairProgress::default()
            },
        );
        assert!(
            run_check(&health_with_pending_repair, 4, None)
                .unwrap()
                .ends_with("; 3 shards still need to be rebuilt")
        );
        assert!(
            failure_message(&health_with_three_replicas(ClusterStatus::default()), 0)
                .contains("lay-groups")
        );
    }

    #[test]
    fn single_host_passes_disk_check_but_fails_node_check() {
        let single_host_health = ClusterHealth::new(
            build_cluster_status(1, 4, 0),
            BTreeSet::new(),
            build_metadata_status(1, 1),
        );
        assert!(
            run_check(&single_host_health, 0, Some(1))
                .unwrap()
                .ends_with("; can tolerate 1 more disk failures")
        );
        assert_eq!(
            run_check(&single_host_health, 0, Some(2)).unwrap_err(),
            "the cluster can tolerate only 1 more disk failures, but 2 are required"
        );
        assert!(
            run_check(&single_host_health, 0, None).is_ok()
                && run_check(&single_host_health, 1, None).is_err()
        );
        let single_replica_health = ClusterHealth::new(
            build_cluster_status(4, 4, 0),
            BTreeSet::new(),
            build_metadata_status(1, 1),
        );
        assert_eq!(
            failure_message(&single_replica_health, 1),
            "the cluster cannot tolerate another metadata replica failure"
        );
    }

    #[test]
    fn check_counts_failures_not_yet_in_the_cluster_map() {
        let disk = DiskStatus {
            disk: DiskId(3),
            healthy: false,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 1,
            flushes: 0,
        };
        let health_with_failed_disk = health_with_three_replicas(ClusterStatus {
            disks: [(NodeId(3), vec![disk])].into(),
            ..build_cluster_status(14, 14, 0)
        });
        assert_eq!(
            failure_message(&health_with_failed_disk, 4),
            "the cluster can tolerate only 3 more node failures, but 4 are required; disks out of \
             service: t3 of n3"
        );
        let health_with_silent_nodes = ClusterHealth::new(
            build_cluster_status(14, 14, 1),
            [NodeId(2), NodeId(3)].into(),
            build_metadata_status(3, 3),
        );
        let expected = "the cluster can tolerate only 1 more node failures, but 2 are required; down: n1; no \
             heartbeat since the check started: n2, n3";
        assert_eq!(failure_message(&health_with_silent_nodes, 2), expected);
    }

    #[test]
    fn check_fails_if_disks_are_full_or_no_gateway_responds() {
        let disk_status = |disk_id| DiskStatus {
            disk: DiskId(disk_id),
            healthy: true,
            shards: 0,
            used_bytes: if disk_id == 1 { 6400 } else { 0 },
            capacity_bytes: 6400,
            flushes: 0,
        };
        let disks = [(NodeId(1), (1..=4).map(disk_status).collect())].into();
        let health_with_full_disk = health_with_three_replicas(ClusterStatus {
            disks,
            ..build_cluster_status(1, 4, 0)
        });
        assert_eq!(
            failure_message(&health_with_full_disk, 0),
            "disks are full, and PUTs are rejected"
        );
        let mut health_with_silent_gateway =
            health_with_three_replicas(build_cluster_status(14, 14, 0));

        health_with_silent_gateway
            .status
            .holder_silence_ms
            .insert(LeaseId(1), 3_600_000);
        assert_eq!(
            failure_message(&health_with_silent_gateway, 0),
            "no gateway is responding"
        );
        health_with_silent_gateway.status.leases.clear();
        assert_eq!(
            failure_message(&health_with_silent_gateway, 0),
            "no gateway is running"
        );
    }

    #[test]
    fn check_considers_misplaced_stripes_and_metadata_replicas() {
        let healthy_cluster = || health_with_three_replicas(build_cluster_status(14, 14, 0));
        let health_with_stripe_redundancy =
            |tolerated_failures, unreadable_count, has_scanned_all_misplaced| {
                let worst_tolerance = Some(Tolerance {
                    node_losses: tolerated_failures,
                    disk_losses: tolerated_failures,
                });
                healthy_cluster().with_stripe_redundancy(StripeRedundancy {
                    worst_tolerance,
                    unreadable_count,
                    has_scanned_all_misplaced,
                    ..StripeRedundancy::default()
                })
            };
        assert_eq!(
            failure_message(&health_with_stripe_redundancy(1, 0, true), 2),
            "the cluster can tolerate only 1 more node failures, but 2 are required"
        );
        assert_eq!(
            failure_message(&health_with_stripe_redundancy(1, 1, true), 0),
            "some objects cannot be read until disks return"
        );
        assert!(
            failure_message(&health_with_stripe_redundancy(3, 0, false), 2)
                .contains("too many misplaced shards")
        );
        let failure_with_responding_replicas = |responding_count| {
            failure_message(
                &ClusterHealth {
                    metadata_status: build_metadata_status(responding_count, 3),
                    ..healthy_cluster()
                },
                0,
            )
        };
        assert_eq!(
            failure_with_responding_replicas(2),
            "the cluster cannot tolerate another metadata replica failure"
        );
        assert_eq!(
            failure_with_responding_replicas(1),
            "a metadata group has no majority"
        );
        let health_with_stalled_group = ClusterHealth {
            unavailable_groups: vec![MetaGroupId(1)],
            ..healthy_cluster()
        };
        assert_eq!(
            failure_message(&health_with_stalled_group, 0),
            "a metadata group is not responding"
        );
    }
}

//! `tenfour status --check N` and `--check-disks N`: reports cluster health as one line and an exit
//! status, for monitoring systems.

use crate::commands::session::Session;
use anyhow::{Result, anyhow, bail};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_daemon::connect::unconnected;
use tenfour_daemon::exit::CheckFailed;
use tenfour_placement::NodeState;
use tenfour_report::disks::{describe_offline_disks, doubtful_disks, unverified_disks};
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::quorum::unless_outage;
use tenfour_report::units::counted;
use tenfour_report::writes::find_write_failures;
use tenfour_report::{repair, scrub};
use tenfour_types::{NodeId, Scaled};

/// Timeout for the whole check. Monitoring systems commonly time out remote checks after 10 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(9);

/// Timeout for a check that the CLI asks a gateway to run. It exceeds `CHECK_TIMEOUT`, so that the
/// gateway has time to report that its own check timed out.
pub const REMOTE_CHECK_TIMEOUT: Duration = Duration::from_millis(9_700);

/// Number of further failures that the cluster must tolerate.
#[derive(Clone, Copy, Debug)]
pub struct RequiredTolerance {
    /// Set by `--check` or `--check-nodes`.
    pub node_failures: usize,
    /// Set by `--check-nodes`.
    pub ignores_hosts: bool,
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
    // Connecting needs a majority, so an outage is diagnosed with a client of its own.
    let probe = if session.is_in_gateway() {
        session.metadata().await?
    } else {
        unconnected(&session.cluster_section()?)?
    };
    let collect = async {
        let limits = HealthTimeLimits::for_monitoring_check();
        anyhow::Ok(ClusterHealth::collect(&session.metadata().await?, limits).await?)
    };
    let timeout = CHECK_TIMEOUT.scaled();
    let result = tokio::time::timeout(timeout, unless_outage(&probe, collect)).await;
    result.map_err(|_| {
        let seconds = timeout.as_secs_f32();
        anyhow!("no response from the metadata service within {seconds:.0} s")
    })??
}

/// Returns the summary line to print, or the problems as an error if the check fails.
fn evaluate_health(health: &ClusterHealth, required: RequiredTolerance) -> Result<String> {
    let mut problems = Vec::from_iter(find_missing_tolerance(health, required));
    let write_failures = find_write_failures(health);
    problems.extend(write_failures.iter().map(ToString::to_string));
    match health.tolerated_replica_failures() {
        // No replica failure can be tolerated even though all metadata replicas are up to date. So
        // the cluster has fewer than three replicas, as on a single host. That passes the check,
        // unless `--check` requires tolerating a node failure.
        Some(0) if required.node_failures == 0 && health.are_all_replicas_up_to_date() => {}
        Some(0) | None => {
            problems
                .push("the cluster cannot tolerate another metadata replica failure".to_owned());
        }
        Some(_) => {}
    }
    let failures_suffix = format_failures_suffix(health);
    if !problems.is_empty() {
        bail!("{}{failures_suffix}", problems.join("; "));
    }
    let (machine_noun, machine_losses) = tolerated_machine_losses(health, required);
    let machine_losses = machine_losses.unwrap_or(0);
    let disk_losses = health.tolerance.unwrap_or_default().disk_losses;
    let mut summary = format!(
        "can tolerate {} and {}",
        more_failures(machine_losses, machine_noun),
        counted(
            health.tolerated_replica_failures().unwrap_or(0),
            "metadata replica failure"
        )
    );
    if required.disk_failures.is_some() || disk_losses != machine_losses {
        summary += &format!("; can tolerate {}", more_failures(disk_losses, "disk"));
    }
    summary += &failures_suffix;
    if health.is_single_host() {
        summary += "; all nodes share one host, whose loss is not tolerated";
    }
    Ok(summary)
}

fn more_failures(count: usize, noun: &str) -> String {
    counted(count, &format!("more {noun} failure"))
}

fn describe_shortfall(noun: &str, tolerated_count: usize, required_count: usize) -> String {
    let tolerated = match tolerated_count {
        0 => format!("no more {noun} failures"),
        _ => format!("only {}", more_failures(tolerated_count, noun)),
    };
    let verb = if required_count == 1 { "is" } else { "are" };
    format!("can tolerate {tolerated}, but {required_count} {verb} required")
}

/// Returns the name of the machines that the check counts, and how many may be lost.
fn tolerated_machine_losses(
    health: &ClusterHealth,
    required: RequiredTolerance,
) -> (&'static str, Option<usize>) {
    if required.ignores_hosts {
        (
            "node",
            health.tolerance.map(|tolerance| tolerance.node_losses),
        )
    } else {
        (health.machine_noun(), health.tolerated_machine_losses())
    }
}

/// Returns why the stored objects are not known to survive the required failures.
fn find_missing_tolerance(health: &ClusterHealth, required: RequiredTolerance) -> Option<String> {
    let map = &health.effective_map;
    let (machine_noun, machine_losses) = tolerated_machine_losses(health, required);
    let Some((tolerance, machine_losses)) = health.tolerance.zip(machine_losses) else {
        if map.groups.is_empty() {
            return Some("the cluster is not set up (`tenfour admin lay-groups`)".to_owned());
        }
        let are_nodes_up = map.nodes.values().all(|node| node.state == NodeState::Up);
        let missing = if are_nodes_up { "disks" } else { "nodes" };
        return Some(format!(
            "some objects cannot be read until {missing} return"
        ));
    };
    let tolerated_and_required = [
        (machine_noun, machine_losses, required.node_failures),
        (
            "disk",
            tolerance.disk_losses,
            required.disk_failures.unwrap_or(0),
        ),
    ];
    for (noun, tolerated_count, required_count) in tolerated_and_required {
        if tolerated_count < required_count {
            let shortfall = describe_shortfall(noun, tolerated_count, required_count);
            return Some(format!("the cluster {shortfall}"));
        }
    }
    if let Some(tolerated_count) = health.backups.audit.node_tolerance.map(usize::from)
        && tolerated_count < required.node_failures
        && health.backups.has_lost_shards()
    {
        let shortfall = describe_shortfall("node", tolerated_count, required.node_failures);
        return Some(format!("a metadata backup with missing shards {shortfall}"));
    }
    let doubtful_disks = doubtful_disks(&health.status);
    let doubtful_nodes = BTreeSet::from_iter(doubtful_disks.iter().map(|(node, _)| node));
    if machine_losses.saturating_sub(doubtful_nodes.len()) < required.node_failures
        || tolerance.disk_losses.saturating_sub(doubtful_disks.len())
            < required.disk_failures.unwrap_or(0)
    {
        let condition = match unverified_disks(&health.status).count() {
            0 => format!(
                "the bad shards on {} have been rebuilt",
                counted(doubtful_nodes.len(), "node")
            ),
            disk_count => format!(
                "the check of {} for lost shards has finished",
                counted(disk_count, "disk")
            ),
        };
        return Some(format!("fault tolerance is unknown until {condition}"));
    }
    let is_unknown =
        !health.stripe_redundancy.has_scanned_all_misplaced && health.unavailable_groups.is_empty();
    is_unknown.then(|| {
        "fault tolerance is unknown: too many misplaced shards to check in time".to_owned()
    })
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
            "metadata replicas not responding",
            Vec::from_iter(
                health
                    .metadata_status
                    .unreachable_addresses
                    .iter()
                    .map(ToString::to_string),
            ),
        ),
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
    let shards_to_rebuild = repair::total_progress(status)
        .shards_left
        .max(scrub::total_progress(status).pending_rebuilds);
    if shards_to_rebuild > 0 {
        failures_suffix += &format!("; {shards_to_rebuild} shards still need to be rebuilt");
    }
    failures_suffix
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_metadata_client::api::claims::UnverifiedDisk;
    use tenfour_metadata_client::api::cluster::{ClusterStatus, RepairProgress, ScrubProgress};
    use tenfour_metadata_client::{GroupStatus, MetadataStatus, ReplicaStatus};
    use tenfour_placement::{ClusterMap, Disk, DiskState, Node, Tolerance, plan};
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
                ignores_hosts: false,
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
            "can tolerate 4 more node failures and 1 metadata replica failure"
        );
        assert!(
            run_check(&health_with_nodes_down(2), 2, None)
                .unwrap()
                .ends_with("replica failure; down: n1, n2")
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
    fn check_fails_if_a_backup_has_lost_too_many_shards() {
        let mut health = health_with_three_replicas(build_cluster_status(14, 14, 0));
        health.backups.audit.degraded_count = 1;
        health.backups.audit.node_tolerance = Some(0);
        assert!(run_check(&health, 0, None).is_ok());
        assert_eq!(
            failure_message(&health, 1),
            "a metadata backup with missing shards can tolerate no more node failures, but 1 is required"
        );
    }

    #[test]
    fn check_does_not_rely_on_a_node_with_bad_shards() {
        let mut status = build_cluster_status(14, 14, 0);
        let progress = ScrubProgress {
            pending_rebuilds: 5,
            ..ScrubProgress::default()
        };
        status.scrub.insert(NodeId(2), progress);
        let health = health_with_three_replicas(status);
        assert!(run_check(&health, 3, Some(3)).is_ok());
        assert_eq!(
            failure_message(&health, 4),
            "fault tolerance is unknown until the bad shards on 1 node have been rebuilt; 5 shards still need to be rebuilt"
        );
    }

    #[test]
    fn check_does_not_rely_on_a_disk_that_is_being_verified() {
        let mut status = build_cluster_status(14, 14, 0);
        let disk = UnverifiedDisk {
            disk: DiskId(1),
            ..UnverifiedDisk::default()
        };
        status.claims.unverified_disks.insert(NodeId(1), vec![disk]);
        let health = health_with_three_replicas(status);
        assert!(run_check(&health, 3, Some(3)).is_ok());
        assert!(failure_message(&health, 4).starts_with("fault tolerance is unknown"));
        assert!(run_check(&health, 0, Some(4)).is_err());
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
                .ends_with("; can tolerate 1 more disk failure")
        );
        assert_eq!(
            run_check(&single_host_health, 0, Some(2)).unwrap_err(),
            "the cluster can tolerate only 1 more disk failure, but 2 are required"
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
        let expected = "the cluster can tolerate only 1 more node failure, but 2 are required; down: n1; no \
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
            "no gateway is responding, so no requests are served"
        );
        health_with_silent_gateway.status.leases.clear();
        assert_eq!(
            failure_message(&health_with_silent_gateway, 0),
            "no gateway is running, so no requests are served"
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
            "the cluster can tolerate only 1 more node failure, but 2 are required"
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
        assert!(
            failure_with_responding_replicas(1).starts_with("a metadata group has no majority")
        );
        let health_with_stalled_group = ClusterHealth {
            unavailable_groups: vec![MetaGroupId(1)],
            ..healthy_cluster()
        };
        assert!(
            failure_message(&health_with_stalled_group, 0)
                .starts_with("a metadata group is not responding")
        );
    }
}

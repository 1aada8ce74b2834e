//! Tests of the verdict, and of the checks that it is made of.

use super::*;
use crate::disks::reconcile_disk_health;
use crate::quorum::Outage;
use crate::space::{SpaceUsage, free_object_capacity};
use crate::stripes::StripeRedundancy;
use std::collections::BTreeSet;
use std::sync::Arc;
use tenfour_metadata_client::api::activity::DiskLatencies;
use tenfour_metadata_client::api::cluster::{
    ClusterStatus, GcProgress, OfflineDisk, RepairProgress,
};
use tenfour_metadata_client::api::index::EventBacklog;
use tenfour_metadata_client::api::jobs::Panics;
use tenfour_metadata_client::api::links::{DiskSpace, LinkReport, Reporter};
use tenfour_metadata_client::{GroupStatus, MetadataStatus, ReplicaStatus};
use tenfour_placement::{Disk, DiskState, Node, Tolerance, plan};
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
    let faults: [(Severity, FaultInjector); 11] = [
        (Severity::Warning, |health| {
            health.backups.unrestorable_count = 1;
        }),
        (Severity::Warning, |health| {
            health.backups.audit.degraded_count = 1;
        }),
        (Severity::Warning, |health| {
            let progress = health.status.scrub.entry(NodeId(1)).or_default();
            progress.pending_rebuilds = 1;
        }),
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
        Vec::from_iter(verdict.other_findings().skip(1)),
        ["All 14 nodes are up; the cluster can tolerate losing any 4."]
    );
    assert_eq!(
        severity_and_summary(cluster_status_with(14, 14, 85 * GIB)).0,
        Severity::Warning
    );
}

fn sentences_of(kind: FindingKind, status: &ClusterStatus) -> Vec<String> {
    let findings = Verdict::new(&health_from_status(status.clone())).findings;
    let findings = findings.into_iter().filter(|finding| finding.0 == kind);
    findings.map(|(_, _, text)| text).collect()
}

/// Returns a cluster of three nodes with two disks each, which has the spread rule.
fn three_node_status() -> ClusterStatus {
    let mut status = cluster_status_with(3, 6, GIB);
    let map = Arc::make_mut(&mut status.map);
    map.target_node_tolerance = 1;
    map.groups = plan(map, 4);
    status
}

fn fill_node(status: &mut ClusterStatus, node: u32) {
    for disk in status.disks.get_mut(&NodeId(node)).unwrap() {
        disk.used_bytes = disk.capacity_bytes;
    }
}

fn cut_gateway_off(status: &mut ClusterStatus, nodes: &[u32]) {
    let report = LinkReport {
        unreachable_nodes: nodes.iter().copied().map(NodeId).collect(),
        ..LinkReport::default()
    };
    status.links.broken_links = [(Reporter::Gateway("gateway".to_owned()), report)].into();
}

#[test]
fn writes_need_two_nodes_that_are_up_reachable_and_not_full() {
    let failures = |down_count, full_nodes: &[u32], unreachable_nodes: &[u32]| {
        let mut status = with_nodes_in_state(three_node_status(), down_count, NodeState::Down);
        for node in full_nodes {
            fill_node(&mut status, *node);
        }
        cut_gateway_off(&mut status, unreachable_nodes);
        find_write_failures(&health_from_status(status))
    };
    assert_eq!(failures(1, &[], &[]), []);
    assert_eq!(failures(0, &[2], &[]), []);
    assert_eq!(failures(0, &[], &[3]), []);
    assert_eq!(failures(1, &[1], &[1]), []);
    assert_eq!(failures(2, &[], &[]), [WriteFailure::TooFewDomains("node")]);
    assert_eq!(failures(0, &[2, 3], &[]), [WriteFailure::DisksFull]);
    assert_eq!(failures(1, &[2], &[]), [WriteFailure::DisksFull]);
    let cut_off = [WriteFailure::GatewayLinks("gateway".to_owned())];
    assert_eq!(failures(0, &[], &[2, 3]), cut_off);
    assert_eq!(failures(1, &[], &[3]), cut_off);
    assert_eq!(failures(0, &[2], &[3]), cut_off);
}

#[test]
fn writes_need_two_hosts_if_hosts_are_failure_domains() {
    let mut status = with_nodes_in_state(cluster_status_with(6, 6, GIB), 4, NodeState::Down);
    let map = Arc::make_mut(&mut status.map);
    map.target_node_tolerance = 1;
    map.hosts.first_nodes = [2, 4, 6].map(|id| (NodeId(id), NodeId(id - 1))).into();
    assert_eq!(find_write_failures(&health_from_status(status.clone())), []);
    Arc::make_mut(&mut status.map).hosts.are_failure_domains = true;
    assert_eq!(
        find_write_failures(&health_from_status(status)),
        [WriteFailure::TooFewDomains("host")]
    );
}

#[test]
fn two_node_cluster_accepts_writes_on_one_node() {
    let status = with_nodes_in_state(cluster_status_with(2, 4, GIB), 1, NodeState::Down);
    assert_eq!(find_write_failures(&health_from_status(status)), []);
}

#[test]
fn failing_gateways_and_metadata_fail_writes_and_are_critical() {
    fn set_gateway_clock(health: &mut ClusterHealth, offset_ms: i64) {
        let gateway = Reporter::Gateway("gateway".to_owned());
        health.status.links.clock_offsets_ms = [(gateway, offset_ms)].into();
    }
    type FaultInjector = fn(&mut ClusterHealth);
    let faults: [(Option<WriteFailure>, FaultInjector); 7] = [
        (None, |health| set_gateway_clock(health, 120_000)),
        (
            Some(WriteFailure::GatewayClock("gateway".to_owned())),
            |health| {
                set_gateway_clock(health, -7_200_000);
            },
        ),
        (Some(WriteFailure::GatewaysSilent), |health| {
            health.status.activity.gateway_silence_ms = [("gateway".to_owned(), 11_000)].into();
        }),
        (None, |health| {
            health.metadata_status = metadata_status_with(2);
        }),
        (Some(WriteFailure::NoMetadataMajority), |health| {
            health.metadata_status = metadata_status_with(1);
        }),
        (Some(WriteFailure::MetadataGroupUnavailable), |health| {
            health.unavailable_groups.push(MetaGroupId(1));
        }),
        (Some(WriteFailure::MetadataFull), |health| {
            for id in 1..=2 {
                health.status.links.replicas.entry(id).or_default().disk = DiskSpace {
                    free_bytes: 0,
                    capacity_bytes: GIB,
                };
            }
        }),
    ];
    for (expected_failure, inject_fault) in faults {
        let mut health = health_from_status(three_node_status());
        inject_fault(&mut health);
        let severity = Verdict::new(&health).severity_of(FindingKind::WritesFail);
        assert_eq!(severity == Severity::Critical, expected_failure.is_some());
        assert_eq!(
            find_write_failures(&health),
            Vec::from_iter(expected_failure)
        );
    }
}

#[test]
fn outage_names_the_replicas_that_run_and_those_that_do_not() {
    assert_eq!(Outage::from_status(&metadata_status_with(2)), None);
    let replicas =
        "replica 1 at 127.0.0.1:1 is running, but none responds at 127.0.0.1:2, 127.0.0.1:3";
    assert_eq!(
        Outage::from_status(&metadata_status_with(1)),
        Some(Outage::NoMajority(replicas.to_owned()))
    );
    let mut leaderless = metadata_status_with(3);
    for (_, replica) in &mut leaderless.replicas {
        replica.groups[0].leader_id = None;
    }
    assert!(matches!(
        Outage::from_status(&leaderless),
        Some(Outage::NoLeader(_))
    ));
}

#[test]
fn disk_is_slow_only_in_comparison_with_the_others() {
    let slow_disks = |flush_ms: &[u32]| {
        let mut status = three_node_status();
        for (id, ms) in (1..).zip(flush_ms) {
            let latencies = DiskLatencies {
                flush_micros: Some(ms * 1000),
                ..DiskLatencies::default()
            };
            status.activity.disk_latencies.insert(DiskId(id), latencies);
        }
        sentences_of(FindingKind::SlowDisk, &status)
    };
    let sentences = slow_disks(&[2, 300, 3, 2, 400, 1]);
    assert!(
        matches!(&sentences[..], [first, second] if first.contains("t2 of n2") && second.contains("t5 of n2")),
        "{sentences:?}"
    );
    assert!(
        slow_disks(&[300, 900, 250, 400, 700, 300]).is_empty(),
        "all are busy"
    );
    assert!(slow_disks(&[1, 1, 1, 1, 1, 30]).is_empty(), "fast enough");
    assert!(slow_disks(&[1, 300]).is_empty(), "too few to compare");
}

#[test]
fn stalled_or_paused_repair_is_a_warning_and_has_no_end() {
    let mut status = three_node_status();
    let progress = RepairProgress {
        shards_left: 7,
        shards_rebuilt: 1,
        bytes_rebuilt: 1000,
        bytes_read: 0,
        bytes_per_second: 1000,
    };
    status.repair.insert(NodeId(1), progress);
    let assert_state = |status: &ClusterStatus, state: &str, seconds_left: Option<u64>| {
        assert_eq!(repair::as_json(status)["state"], state);
        assert_eq!(repair::seconds_left(status), seconds_left);
        let count = |kind| sentences_of(kind, status).len();
        assert_eq!(
            count(FindingKind::RepairStalled),
            usize::from(state == "stalled")
        );
        assert_eq!(
            count(FindingKind::JobPaused),
            usize::from(state == "paused")
        );
    };
    status.activity.repair_idle_ms.insert(NodeId(1), 5_000);
    assert_state(&status, "running", Some(7));
    status.activity.repair_idle_ms.insert(NodeId(1), 90_000);
    assert_state(&status, "stalled", None);
    let node_down = with_nodes_in_state(status.clone(), 1, NodeState::Down);
    assert!(sentences_of(FindingKind::RepairStalled, &node_down).is_empty());
    status.jobs.settings.paused.insert("repair".to_owned());
    assert_state(&status, "paused", None);
}

#[test]
fn every_process_with_a_recent_panic_is_named() {
    let mut status = three_node_status();
    let summary = status.jobs.summaries.entry("scrub".to_owned()).or_default();
    for (id, seconds_since_last) in [(1, 30), (2, 7200), (3, 5)] {
        let panics = Panics {
            count: 1,
            last_message: "bug".to_owned(),
            seconds_since_last,
        };
        summary.panics.insert(Reporter::Node(NodeId(id)), panics);
    }
    let sentences = sentences_of(FindingKind::JobPanicked, &status);
    assert!(
        sentences[0].contains("on node n1, node n3, most"),
        "{sentences:?}"
    );
}

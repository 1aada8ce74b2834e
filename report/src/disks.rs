//! Reports disks that are out of service, with each disk's directory and the reason.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_metadata_client::api::claims::UnverifiedDisk;
use tenfour_metadata_client::api::cluster::{ClusterStatus, OfflineDisk};
use tenfour_placement::{DiskState, NodeState};
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, NodeId, Scaled};

/// A disk counts as out of service once a single operation on it has been running for this long.
const HANG_THRESHOLD: Duration = Duration::from_secs(30);

/// Corrects the nodes' disk reports with the cluster map and the disk metrics. In the result, a
/// disk's `healthy` flag is true only if the disk is in service.
///
/// A failed disk stays in the result even after its shards have been rebuilt elsewhere. It
/// disappears when it is replaced, or removed from its node's configuration.
pub fn reconcile_disk_health(mut status: ClusterStatus) -> ClusterStatus {
    let ClusterStatus {
        map,
        disks: disks_by_node,
        offline_disks,
        disk_metrics: metrics_by_node,
        claims,
        ..
    } = &mut status;
    // A node normally reports all of its disks or none. However, it omits a replacement disk whose
    // directory it cannot read. Add such a disk to the report as unhealthy.
    for (disk_id, map_disk) in &map.disks {
        let holds_shards = matches!(map_disk.state, DiskState::Up | DiskState::Draining);
        if let Some(reported_disks) = disks_by_node.get_mut(&map_disk.node)
            && holds_shards
            && !reported_disks.is_empty()
            && !reported_disks.iter().any(|disk| disk.disk == *disk_id)
        {
            reported_disks.push(DiskStatus {
                disk: *disk_id,
                healthy: false,
                shards: 0,
                used_bytes: 0,
                capacity_bytes: 0,
                flushes: 0,
            });
        }
    }
    for (node_id, reported_disks) in disks_by_node {
        let offline_reports = offline_disks.entry(*node_id).or_default();
        // A node reports an empty directory name for a disk that is no longer in its configuration.
        let is_decommissioned = |disk_id: DiskId| {
            let is_unconfigured = offline_reports
                .iter()
                .any(|report| report.disk == disk_id && report.dir.is_empty());
            is_unconfigured && map.is_lost(disk_id) && map.count_slots_referencing(&[disk_id]) == 0
        };
        reported_disks.retain(|disk| !is_decommissioned(disk.disk));
        offline_reports.retain(|report| reported_disks.iter().any(|disk| disk.disk == report.disk));
        for disk in reported_disks {
            // If other files fill the file system, the node's reported capacity can drop below the
            // bytes that its shards occupy.
            disk.capacity_bytes = disk.capacity_bytes.max(disk.used_bytes);
            let disk_metrics = metrics_by_node
                .get(node_id)
                .into_iter()
                .flatten()
                .find(|metrics| metrics.disk == disk.disk);
            let current_operation_duration =
                Duration::from_millis(disk_metrics.map_or(0, |disk_metrics| disk_metrics.busy_ms));
            let incomplete_disk = claims
                .unverified_disks
                .get(node_id)
                .into_iter()
                .flatten()
                .find(|unverified| unverified.disk == disk.disk && unverified.is_incomplete);
            let reason = match () {
                () if !disk.healthy => continue,
                () if map.is_lost(disk.disk) => {
                    format!(
                        "it was declared lost, but opens again: if it is intact, run `tenfour admin \
                         node return {}`; otherwise replace it",
                        node_id.0
                    )
                }
                () if current_operation_duration > HANG_THRESHOLD.scaled() => {
                    format!(
                        "a disk operation has hung for {} s",
                        current_operation_duration.as_secs()
                    )
                }
                () => {
                    if let Some(incomplete_disk) = incomplete_disk {
                        disk.healthy = false;
                        offline_reports.push(describe_refill(incomplete_disk));
                    }
                    continue;
                }
            };
            disk.healthy = false;
            offline_reports.push(OfflineDisk {
                disk: disk.disk,
                reason,
                ..OfflineDisk::default()
            });
        }
    }
    status
}

fn describe_refill(disk: &UnverifiedDisk) -> OfflineDisk {
    OfflineDisk {
        disk: disk.disk,
        dir: disk.dir.clone(),
        is_opening: true,
        reason: format!(
            "it went back in time or lost writes, and is being refilled; {} missing shards found \
             and not yet rebuilt",
            disk.missing_shard_count
        ),
    }
}

/// Returns the disks that are being checked, and are not known to have lost shards. Those that are
/// count as out of service instead.
pub fn unverified_disks(status: &ClusterStatus) -> impl Iterator<Item = (NodeId, DiskId)> {
    let disks_by_node = status.claims.unverified_disks.iter();
    disks_by_node
        .flat_map(|(node_id, disks)| disks.iter().map(|disk| (*node_id, disk)))
        .filter(|(_, disk)| !disk.is_incomplete && status.map.is_usable(disk.disk))
        .map(|(node_id, disk)| (node_id, disk.disk))
}

/// Returns the disks that count as in service, but may lack shards: the [`unverified_disks`], and
/// those of nodes with bad shards. A node reports only how many shards are bad, so each is assumed to
/// be on another disk.
pub fn doubtful_disks(status: &ClusterStatus) -> BTreeSet<(NodeId, DiskId)> {
    let mut doubtful_disks = BTreeSet::from_iter(unverified_disks(status));
    for (node_id, progress) in &status.scrub {
        let disks = status.map.disks.iter();
        let disks = disks.filter(|(id, disk)| disk.node == *node_id && status.map.is_usable(**id));
        let disks = disks.map(|(id, _)| (*node_id, *id));
        let other_disks = Vec::from_iter(disks.filter(|disk| !doubtful_disks.contains(disk)));
        let bad_shard_count = progress.pending_rebuilds as usize;
        doubtful_disks.extend(other_disks.into_iter().take(bad_shard_count));
    }
    doubtful_disks
}

/// Returns one line for each node with [`unverified_disks`].
pub fn describe_unverified_disks(status: &ClusterStatus) -> Vec<String> {
    let mut disks_by_node: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for (node_id, disk_id) in unverified_disks(status) {
        let disks = disks_by_node.entry(node_id).or_default();
        disks.push(disk_id.to_string());
    }
    let describe_node = |(node_id, disks): (NodeId, Vec<String>)| {
        format!(
            "node {node_id} has no record of a clean stop, so it is checking {} for lost shards; \
             until then the cluster may tolerate fewer failures than reported",
            disks.join(", ")
        )
    };
    disks_by_node.into_iter().map(describe_node).collect()
}

/// Returns one line for each process that was rejected as a copy of a node.
pub fn describe_cloned_nodes(status: &ClusterStatus) -> Vec<String> {
    let describe_copy = |(node_id, address): &(NodeId, String)| {
        format!(
            "a second copy of node {node_id} runs at {address}, and was rejected: stop it, or stop \
             the other copy and restart this one"
        )
    };
    let copies = status.claims.rejected_copies.iter();
    copies.map(describe_copy).collect()
}

/// Returns one line for each disk that is out of service. Skips the disks of nodes that are marked
/// `Out`, because `tenfour status` reports such a node as a whole.
pub fn describe_offline_disks(status: &ClusterStatus) -> Vec<String> {
    let describe_node_disks = |(node_id, disks): (&NodeId, &Vec<DiskStatus>)| {
        let offline_reports = status
            .offline_disks
            .get(node_id)
            .map(Vec::as_slice)
            .unwrap_or_default();
        let is_node_in_cluster = status
            .map
            .nodes
            .get(node_id)
            .is_some_and(|node| node.state != NodeState::Out);
        let unhealthy_disks = disks
            .iter()
            .filter(|disk| is_node_in_cluster && !disk.healthy);
        unhealthy_disks
            .map(|disk| describe_offline_disk(*node_id, disk.disk, offline_reports))
            .collect::<Vec<_>>()
    };
    status.disks.iter().flat_map(describe_node_disks).collect()
}

/// Describes one offline disk. Gives only the disk and node ids if `offline_reports` lacks the
/// disk, as it does for nodes that run an older release.
fn describe_offline_disk(
    node_id: NodeId,
    disk_id: DiskId,
    offline_reports: &[OfflineDisk],
) -> String {
    let Some(OfflineDisk {
        dir,
        is_opening,
        reason,
        ..
    }) = offline_reports.iter().find(|report| report.disk == disk_id)
    else {
        return format!("{disk_id} of {node_id}");
    };
    let dir_suffix = if dir.is_empty() {
        String::new()
    } else {
        format!(" in {dir}")
    };
    format!(
        "{disk_id} of {node_id}{dir_suffix} ({}{reason})",
        if *is_opening { "not ready yet: " } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::{ClusterMap, Disk, Node, plan};

    #[test]
    fn offline_disk_is_reported_with_directory_and_reason() {
        let mut map = ClusterMap::default();
        for id in 1..=14 {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(id), node);
            map.disks.insert(
                DiskId(id),
                Disk {
                    node: NodeId(id),
                    weight: 1,
                    state: DiskState::Up,
                },
            );
        }
        map.groups = plan(&map, 4);
        map.nodes
            .entry(NodeId(2))
            .and_modify(|node| node.state = NodeState::Down);
        map.disks.insert(
            DiskId(99),
            Disk {
                node: NodeId(1),
                weight: 1,
                state: DiskState::Poisoned,
            },
        );
        let disk_status = |disk_number, healthy| DiskStatus {
            disk: DiskId(disk_number),
            healthy,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 1,
            flushes: 0,
        };
        let offline_reports_for = |disk_number, is_opening, reason: &str| {
            vec![OfflineDisk {
                disk: DiskId(disk_number),
                dir: format!("/mnt/{disk_number}"),
                is_opening,
                reason: reason.to_owned(),
            }]
        };
        let status = ClusterStatus {
            map: Arc::new(map),
            disks: [
                (
                    NodeId(1),
                    vec![disk_status(1, false), disk_status(99, false)],
                ),
                (NodeId(2), vec![disk_status(2, false)]),
                (NodeId(3), vec![disk_status(3, false)]),
                (NodeId(4), vec![disk_status(4, true)]),
            ]
            .into(),
            offline_disks: [
                (
                    NodeId(1),
                    offline_reports_for(1, false, "Permission denied"),
                ),
                (NodeId(2), offline_reports_for(2, true, "opening")),
            ]
            .into(),
            ..ClusterStatus::default()
        };
        let expected_lines = [
            "t1 of n1 in /mnt/1 (Permission denied)",
            "t99 of n1",
            "t2 of n2 in /mnt/2 (not ready yet: opening)",
            "t3 of n3",
        ];
        assert_eq!(describe_offline_disks(&status), expected_lines);
    }
}

//! Derives health from the cluster map: which nodes and disks are in service, and how many more
//! failures the cluster can tolerate.
//!
//! A wider shape has more data shards.

use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_placement::{
    ClusterMap, DiskState, NodeState, PlacementGroup, node_tolerance, rebalance,
};
use tenfour_types::{DiskId, NodeId, Shape};

/// Returns a copy of the cluster map in which all unhealthy disks are marked as lost (`Poisoned`).
/// The original map marks a disk as lost only once the loss is certain.
pub fn effective_map(status: &ClusterStatus) -> ClusterMap {
    let mut map = ClusterMap::clone(&status.map);
    for disk in status.disks.values().flatten().filter(|disk| !disk.healthy) {
        if let Some(map_disk) = map.disks.get_mut(&disk.disk) {
            map_disk.state = DiskState::Poisoned;
        }
    }
    map
}

/// Returns the node's disks that may hold shards.
fn disks_with_shards(map: &ClusterMap, node_id: NodeId) -> impl Iterator<Item = DiskId> {
    let holds_shards = |state| matches!(state, DiskState::Up | DiskState::Draining);
    let disks = map
        .disks
        .iter()
        .filter(move |(_, disk)| disk.node == node_id && holds_shards(disk.state));
    disks.map(|(id, _)| *id)
}

/// Returns the *silent* nodes. A node is silent if the map says that it is up, but its last
/// heartbeat is older than `max_heartbeat_age`. Nodes that cannot hold shards are ignored. Right
/// after a metadata leader change, all nodes are silent, because the new leader has received no
/// heartbeats yet.
///
/// If `requires_disk_report` is set, a node that has not reported its disks is also silent. Do not
/// set it while the cluster is at the first feature level, because nodes do not report their disks
/// at that level.
pub fn find_silent_nodes(
    status: &ClusterStatus,
    max_heartbeat_age: Duration,
    requires_disk_report: bool,
) -> BTreeSet<NodeId> {
    let has_recent_heartbeat = |id: &NodeId| {
        status
            .node_silence_ms
            .get(id)
            .is_some_and(|heartbeat_age_ms| {
                u128::from(*heartbeat_age_ms) <= max_heartbeat_age.as_millis()
            })
    };
    let up_node_ids = status
        .map
        .nodes
        .iter()
        .filter(|(_, node)| node.state == NodeState::Up)
        .map(|(id, _)| *id);
    up_node_ids
        .filter(|id| {
            let has_reported_disks = status.disks.get(id).is_some_and(|disks| !disks.is_empty());
            disks_with_shards(&status.map, *id).next().is_some()
                && !(has_recent_heartbeat(id) && (has_reported_disks || !requires_disk_report))
        })
        .collect()
}

/// Whether some placement group has too few disks in service to read its stripes. `widest_shape` is
/// the widest shape of any stored stripe.
pub fn has_unreadable_placement_group(map: &ClusterMap, widest_shape: Shape) -> bool {
    !map.groups.is_empty() && map.current_tolerance(widest_shape).is_none()
}

/// Returns how many node failures a stripe of this shape will tolerate in the worst placement
/// group, or how many host failures if hosts are failure domains. Assumes that rebalancing has
/// finished and that all nodes are up.
pub fn planned_node_tolerance(map: &ClusterMap, shape: Shape) -> Option<usize> {
    let rebalanced_groups = rebalance(&map.groups, map);
    let group_tolerance = |group: &PlacementGroup| {
        node_tolerance(
            shape
                .shards()
                .filter_map(|shard_index| map.spread_domain_of(group.slot(shard_index).disk)),
            shape,
        )
    };
    rebalanced_groups
        .iter()
        .map(group_tolerance)
        .min()
        .flatten()
}

/// Returns a node's state as shown to operators.
pub fn node_state_label(map: &ClusterMap, node_id: NodeId) -> &'static str {
    let node_disks = || map.disks.iter().filter(|(_, disk)| disk.node == node_id);
    let are_all_disks_in_state = |state| {
        let mut disks_not_lost = node_disks()
            .filter(|(_, disk)| disk.state != DiskState::Poisoned)
            .peekable();
        disks_not_lost.peek().is_some() && disks_not_lost.all(|(_, disk)| disk.state == state)
    };
    match map.nodes.get(&node_id).map(|node| node.state) {
        Some(NodeState::Up) if are_all_disks_in_state(DiskState::Held) => "waiting",
        Some(NodeState::Up) if are_all_disks_in_state(DiskState::Draining) => {
            let disk_ids: Vec<_> = node_disks().map(|(disk_id, _)| *disk_id).collect();
            if map.count_slots_referencing(&disk_ids) == 0 {
                "empty"
            } else {
                "draining"
            }
        }
        Some(NodeState::Up) => "up",
        Some(NodeState::Down) => "DOWN",
        Some(NodeState::Out) | None => "out",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::{describe_offline_disks, reconcile_disk_health};
    use std::sync::Arc;
    use tenfour_placement::{Disk, Node};
    use tenfour_types::shard_service::DiskStatus;

    #[test]
    fn node_without_recent_heartbeat_or_disk_report_is_silent() {
        let mut map = ClusterMap::default();
        for (id, node_state) in (1..=6).zip(
            [NodeState::Up; 4]
                .into_iter()
                .chain([NodeState::Down, NodeState::Up]),
        ) {
            map.nodes.insert(
                NodeId(id),
                Node {
                    endpoints: Vec::new(),
                    rack: "r".to_owned(),
                    state: node_state,
                },
            );
            let disk_state = if id == 6 {
                DiskState::Held
            } else {
                DiskState::Up
            };
            map.disks.insert(
                DiskId(id),
                Disk {
                    node: NodeId(id),
                    weight: 1,
                    state: disk_state,
                },
            );
        }
        let disk_status = |id| DiskStatus {
            disk: DiskId(id),
            healthy: true,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 1,
            flushes: 0,
        };
        let status = ClusterStatus {
            map: Arc::new(map),
            node_silence_ms: [(NodeId(1), 400), (NodeId(2), 900), (NodeId(3), 10)].into(),
            disks: [
                (NodeId(1), vec![disk_status(1)]),
                (NodeId(2), vec![disk_status(2)]),
            ]
            .into(),
            ..ClusterStatus::default()
        };
        let silent_node_ids = |max_age_ms, requires_disk_report| {
            let node_ids = find_silent_nodes(
                &status,
                Duration::from_millis(max_age_ms),
                requires_disk_report,
            );
            node_ids
                .into_iter()
                .map(|node_id| node_id.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(silent_node_ids(500, true), [2, 3, 4]);
        assert_eq!(silent_node_ids(500, false), [2, 4]);
        assert_eq!(silent_node_ids(1000, true), [3, 4]);
        assert!(describe_offline_disks(&reconcile_disk_health(status.clone())).is_empty());
    }

    #[test]
    fn unreported_and_unhealthy_disks_are_out_of_service() {
        let mut map = ClusterMap::default();
        map.nodes.insert(
            NodeId(1),
            Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            },
        );
        let disk_states = [
            DiskState::Up,
            DiskState::Up,
            DiskState::Poisoned,
            DiskState::Up,
        ];
        for (id, state) in (1..).zip(disk_states) {
            map.disks.insert(
                DiskId(id),
                Disk {
                    node: NodeId(1),
                    weight: 1,
                    state,
                },
            );
        }
        let disk_status = |id, healthy| DiskStatus {
            disk: DiskId(id),
            healthy,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 1,
            flushes: 0,
        };
        let status = ClusterStatus {
            map: Arc::new(map),
            node_silence_ms: [(NodeId(1), 10)].into(),
            disks: [(NodeId(1), vec![disk_status(1, true), disk_status(2, false)])].into(),
            ..ClusterStatus::default()
        };
        let status = reconcile_disk_health(status);
        assert_eq!(describe_offline_disks(&status), ["t2 of n1", "t4 of n1"]);
        assert!(
            effective_map(&status).accepts_substitute_shards(DiskId(1))
                && !effective_map(&status).accepts_substitute_shards(DiskId(4))
        );
        assert!(
            find_silent_nodes(&status, Duration::from_secs(1), true).is_empty(),
            "a node that has reported its disks should not count as silent"
        );
    }
}

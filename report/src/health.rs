//! Derives health from the cluster map: which nodes and disks are in service, and how many more may
//! be lost.

use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_placement::{
    ClusterMap, NodeState, PlacementGroup, TargetState, node_tolerance, rebalance,
};
use tenfour_types::{NodeId, TargetId};

/// Returns the map with all currently unhealthy disks marked as lost. The real map marks a disk
/// only once its loss is certain.
pub fn effective_map(status: &ClusterStatus) -> ClusterMap {
    let mut map = ClusterMap::clone(&status.map);
    for disk in status
        .targets
        .values()
        .flatten()
        .filter(|disk| !disk.healthy)
    {
        if let Some(known) = map.targets.get_mut(&disk.target) {
            known.state = TargetState::Poisoned;
        }
    }
    map
}

/// Returns the node's disks that may hold shards.
fn disks_with_shards(map: &ClusterMap, node: NodeId) -> impl Iterator<Item = TargetId> {
    let holds_shards = |state| matches!(state, TargetState::Up | TargetState::Draining);
    let targets = map
        .targets
        .iter()
        .filter(move |(_, target)| target.node == node && holds_shards(target.state));
    targets.map(|(id, _)| *id)
}

/// Returns the nodes that are up in the map but have sent no heartbeat for longer than `max_age`.
/// This includes a node that has just died, and all nodes just after a metadata leader change. With
/// `requires_disk_report`, it also includes nodes that have not reported their disks, which nodes
/// of the first feature level never do.
pub fn silent_nodes(
    status: &ClusterStatus,
    within: Duration,
    reports_disks: bool,
) -> BTreeSet<NodeId> {
    let is_recent = |id: &NodeId| {
        status
            .silent_ms
            .get(id)
            .is_some_and(|silent| u128::from(*silent) <= within.as_millis())
    };
    let up = status
        .map
        .nodes
        .iter()
        .filter(|(_, node)| node.state == NodeState::Up)
        .map(|(id, _)| *id);
    up.filter(|id| {
        let has_reported = status
            .targets
            .get(id)
            .is_some_and(|reported| !reported.is_empty());
        disks_with_shards(&status.map, *id).next().is_some()
            && !(is_recent(id) && (has_reported || !reports_disks))
    })
    .collect()
}

/// Whether some placement group has fewer than ten shards in service.
pub fn is_unreadable(map: &ClusterMap) -> bool {
    !map.groups.is_empty() && map.tolerance().is_none()
}

/// Returns how many arbitrary node failures the cluster will tolerate once rebalancing has finished
/// and all nodes are up.
pub fn planned_node_tolerance(map: &ClusterMap) -> Option<usize> {
    let groups = rebalance(&map.groups, map);
    let group_tolerance = |group: &PlacementGroup| {
        node_tolerance(
            group
                .slots
                .iter()
                .filter_map(|slot| map.node_of(slot.target)),
        )
    };
    groups.iter().map(group_tolerance).min().flatten()
}

/// Returns a node's state as shown to operators.
pub fn state_of(map: &ClusterMap, id: NodeId) -> &'static str {
    let targets = || map.targets.iter().filter(|(_, target)| target.node == id);
    let all_disks_are = |state| {
        let mut alive = targets()
            .filter(|(_, target)| target.state != TargetState::Poisoned)
            .peekable();
        alive.peek().is_some() && alive.all(|(_, target)| target.state == state)
    };
    match map.nodes.get(&id).map(|node| node.state) {
        Some(NodeState::Up) if all_disks_are(TargetState::Held) => "waiting",
        Some(NodeState::Up) if all_disks_are(TargetState::Draining) => {
            let ids: Vec<_> = targets().map(|(id, _)| *id).collect();
            if map.slots_referencing(&ids) == 0 {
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
    use crate::disks::{offline_disks, reconcile};
    use std::sync::Arc;
    use tenfour_placement::{Node, Target};
    use tenfour_types::shard_service::TargetStatus;

    #[test]
    fn node_without_recent_heartbeat_or_disk_report_is_silent() {
        let mut map = ClusterMap::default();
        for (id, state) in (1..=6).zip(
            [NodeState::Up; 4]
                .into_iter()
                .chain([NodeState::Down, NodeState::Up]),
        ) {
            map.nodes.insert(
                NodeId(id),
                Node {
                    endpoints: Vec::new(),
                    rack: "r".to_owned(),
                    state,
                },
            );
            let state = if id == 6 {
                TargetState::Held
            } else {
                TargetState::Up
            };
            map.targets.insert(
                TargetId(id),
                Target {
                    node: NodeId(id),
                    weight: 1,
                    state,
                },
            );
        }
        let target = |id| TargetStatus {
            target: TargetId(id),
            healthy: true,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 1,
            flushes: 0,
        };
        let status = ClusterStatus {
            map: Arc::new(map),
            silent_ms: [(NodeId(1), 400), (NodeId(2), 900), (NodeId(3), 10)].into(),
            targets: [(NodeId(1), vec![target(1)]), (NodeId(2), vec![target(2)])].into(),
            ..ClusterStatus::default()
        };
        let silent = |ms, reports_disks| {
            let nodes = silent_nodes(&status, Duration::from_millis(ms), reports_disks);
            nodes.into_iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(silent(500, true), [2, 3, 4]);
        assert_eq!(silent(500, false), [2, 4]);
        assert_eq!(silent(1000, true), [3, 4]);
        assert!(offline_disks(&reconcile(status.clone())).is_empty());
    }

    #[test]
    fn only_unreported_disk_is_out_of_service() {
        let mut map = ClusterMap::default();
        map.nodes.insert(
            NodeId(1),
            Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            },
        );
        let states = [
            TargetState::Up,
            TargetState::Up,
            TargetState::Poisoned,
            TargetState::Up,
        ];
        for (id, state) in (1..).zip(states) {
            map.targets.insert(
                TargetId(id),
                Target {
                    node: NodeId(1),
                    weight: 1,
                    state,
                },
            );
        }
        let target = |id, healthy| TargetStatus {
            target: TargetId(id),
            healthy,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 1,
            flushes: 0,
        };
        let status = ClusterStatus {
            map: Arc::new(map),
            silent_ms: [(NodeId(1), 10)].into(),
            targets: [(NodeId(1), vec![target(1, true), target(2, false)])].into(),
            ..ClusterStatus::default()
        };
        let status = reconcile(status);
        assert_eq!(offline_disks(&status), ["t2 of n1", "t4 of n1"]);
        assert!(
            effective_map(&status).accepts_shards(TargetId(1))
                && !effective_map(&status).accepts_shards(TargetId(4))
        );
        assert!(
            silent_nodes(&status, Duration::from_secs(1), true).is_empty(),
            "the node has reported its disks"
        );
    }
}

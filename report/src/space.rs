//! Disk space usage, and how much of the free space is usable.
//!
//! Every node reports its disks' usage to the metadata service. A stripe is spread over many nodes,
//! so free space on a few large disks is unusable once the others are full.

use crate::units::ByteSize;
use serde_json::{Value, json};
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_placement::{ClusterMap, NodeState, TargetState, free_capacity_by_disk};
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{NodeId, TargetId};

/// `1 / UNUSABLE_DIVISOR` of each disk is assumed to stay empty, because a record that does not fit
/// at the end of a segment goes into the next.
const UNUSABLE_DIVISOR: u64 = 64;

/// Combined usage of a set of disks, excluding those that are out of service.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceUsage<'a> {
    /// Bytes used by shards.
    pub used_bytes: u64,
    /// Total bytes available for shards.
    pub capacity_bytes: u64,
    /// The disk with the highest fill ratio, and its node.
    pub fullest: Option<(NodeId, &'a TargetStatus)>,
}

impl<'a> SpaceUsage<'a> {
    /// Sums the usage of the disks that accept shards, excluding those that are draining, out or
    /// waiting for admission.
    pub fn for_cluster(status: &'a ClusterStatus) -> Self {
        Self::sum(status, |node, target| {
            accepts_shards(&status.map, node, target)
        })
    }

    /// Sums the usage of one node's disks.
    pub fn for_node(status: &'a ClusterStatus, node: NodeId) -> Self {
        Self::sum(status, |reported, _| reported == node)
    }

    /// Sums the nodes' latest reports.
    fn sum(status: &'a ClusterStatus, include: impl Fn(NodeId, TargetId) -> bool) -> Self {
        let reported = status.targets.iter();
        let targets =
            reported.flat_map(|(node, targets)| targets.iter().map(|target| (*node, target)));
        let mut usage = Self::default();
        for (node, target) in
            targets.filter(|(node, target)| target.healthy && include(*node, target.target))
        {
            usage.used_bytes += target.used_bytes;
            usage.capacity_bytes += target.capacity_bytes;
            if usage
                .fullest
                .is_none_or(|(_, fullest)| fill_ratio(target) > fill_ratio(fullest))
            {
                usage.fullest = Some((node, target));
            }
        }
        usage
    }

    /// Returns the percentage used, or `None` if no disk is in service.
    pub fn used_percent(&self) -> Option<f64> {
        self.fullest
            .map(|_| used_fraction(self.used_bytes, self.capacity_bytes) * 100.0)
    }
}

fn accepts_shards(map: &ClusterMap, node: NodeId, target: TargetId) -> bool {
    map.nodes
        .get(&node)
        .is_some_and(|node| node.state != NodeState::Out)
        && map
            .targets
            .get(&target)
            .is_some_and(|target| target.state == TargetState::Up)
}

/// Bytes of objects that can still be stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ObjectSpace {
    /// Bytes until PUTs are rejected.
    pub total: u64,
    /// The part of `total_bytes` that can be stored with the same node tolerance as when no disk is
    /// full.
    pub at_full_width: u64,
}

/// Estimates how many object bytes can still be stored, from each disk's free space.
pub fn object_bytes_left(status: &ClusterStatus) -> ObjectSpace {
    let node_free_bytes = |(node, targets): (&NodeId, &Vec<TargetStatus>)| {
        let writable = targets
            .iter()
            .filter(|target| target.healthy && accepts_shards(&status.map, *node, target.target));
        Some(writable.map(free_bytes).collect::<Vec<_>>()).filter(|disks| !disks.is_empty())
    };
    let space = free_capacity_by_disk(
        &status
            .targets
            .iter()
            .filter_map(node_free_bytes)
            .collect::<Vec<_>>(),
    );
    // Ten of fourteen shards are data.
    let objects = |shard_bytes: u64| shard_bytes / TOTAL_SHARDS as u64 * DATA_SHARDS as u64;
    ObjectSpace {
        total: objects(space.shard_bytes),
        at_full_width: objects(space.full_tolerance_bytes),
    }
}

/// Returns a disk's free bytes, minus the allowance for unused segment ends.
fn free_bytes(target: &TargetStatus) -> u64 {
    let unusable = target.capacity_bytes / UNUSABLE_DIVISOR;
    target
        .capacity_bytes
        .saturating_sub(target.used_bytes)
        .saturating_sub(unusable)
}

/// Returns a disk's fill ratio, from 0 to 1. A disk with zero capacity counts as full.
fn fill_ratio(target: &TargetStatus) -> f64 {
    used_fraction(target.used_bytes, target.capacity_bytes)
}

fn used_fraction(used: u64, capacity: u64) -> f64 {
    if capacity == 0 {
        1.0
    } else {
        used as f64 / capacity as f64
    }
}

/// Returns the line for `tenfour status`.
pub fn to_text(status: &ClusterStatus) -> String {
    let space = SpaceUsage::for_cluster(status);
    let (Some(percent), Some((node, target))) = (space.used_percent(), space.fullest) else {
        return "space: no disk in service has reported yet".to_owned();
    };
    let left = object_bytes_left(status);
    let objects = match (left.total, left.at_full_width) {
        (0, _) => "NO space for objects: too few nodes or disks have free space".to_owned(),
        (all, full_width) if full_width == all => {
            format!("room for about {} of objects", ByteSize(all))
        }
        (all, full_width) => {
            format!(
                "room for about {} of objects, {} of it at full width",
                ByteSize(all),
                ByteSize(full_width)
            )
        }
    };
    format!(
        "space: {percent:.1} % of {} used, {objects}; the fullest disk, {} of {node}: {:.1} %",
        ByteSize(space.capacity_bytes),
        target.target,
        fill_ratio(target) * 100.0
    )
}

/// Returns the machine-readable form.
pub fn as_json(status: &ClusterStatus) -> Value {
    let (space, left) = (SpaceUsage::for_cluster(status), object_bytes_left(status));
    json!({
        "used_bytes": space.used_bytes, "capacity_bytes": space.capacity_bytes,
        "object_bytes_left": left.total, "object_bytes_left_at_full_width": left.at_full_width,
        "fullest": space.fullest.map(|(node, target)| json!({
            "node": node.0, "target": target.target.0, "used_percent": fill_ratio(target) * 100.0,
        })),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::{Node, Target};

    #[test]
    fn ineligible_disks_add_no_capacity_and_fullest_is_named() {
        let gib = 1 << 30;
        let reported = |id, capacity_gib: u64, healthy| TargetStatus {
            target: TargetId(id),
            healthy,
            shards: 1,
            used_bytes: gib / 2,
            capacity_bytes: capacity_gib * gib,
            flushes: 0,
        };
        let node = |state| Node {
            state,
            rack: "r".to_owned(),
            endpoints: Vec::new(),
        };
        let target = |node, state| Target {
            node: NodeId(node),
            weight: 1,
            state,
        };
        let map = ClusterMap {
            nodes: [
                (1, NodeState::Up),
                (2, NodeState::Down),
                (3, NodeState::Out),
            ]
            .map(|(id, state)| (NodeId(id), node(state)))
            .into(),
            targets: [
                (1, target(1, TargetState::Up)),
                (2, target(1, TargetState::Up)),
                (3, target(2, TargetState::Up)),
                (4, target(2, TargetState::Draining)),
                (5, target(3, TargetState::Up)),
            ]
            .map(|(id, target)| (TargetId(id), target))
            .into(),
            ..ClusterMap::default()
        };
        let targets = [
            (
                NodeId(1),
                vec![reported(1, 10, true), reported(2, 100, false)],
            ),
            (
                NodeId(2),
                vec![reported(3, 4, true), reported(4, 100, true)],
            ),
            (NodeId(3), vec![reported(5, 100, true)]),
        ];
        let status = ClusterStatus {
            map: Arc::new(map),
            targets: targets.into(),
            ..ClusterStatus::default()
        };
        let text = to_text(&status);
        assert!(
            text.starts_with("space: 7.1 % of 14GiB used, room for about 9.1GiB of objects;"),
            "{text}"
        );
        assert!(text.ends_with(", t3 of n2: 12.5 %"), "{text}");
        assert_eq!(
            SpaceUsage::for_node(&status, NodeId(2)).capacity_bytes,
            104 * gib
        );
        assert!(to_text(&ClusterStatus::default()).contains("no disk"));
    }

    #[test]
    fn free_space_on_too_few_disks_is_unusable() {
        let mut map = ClusterMap::default();
        let status = |map: &ClusterMap, used: [u64; 14]| {
            let target = |(id, used_bytes): (u32, u64)| TargetStatus {
                target: TargetId(id),
                healthy: true,
                shards: 1,
                used_bytes: used_bytes << 20,
                capacity_bytes: if id <= 11 { 640 << 20 } else { 3 << 30 },
                flushes: 0,
            };
            let reported = (1..)
                .zip(used)
                .map(|reported| (NodeId(reported.0), vec![target(reported)]));
            ClusterStatus {
                map: Arc::new(map.clone()),
                targets: reported.collect(),
                ..ClusterStatus::default()
            }
        };
        for id in 1..=14 {
            let node = Node {
                state: NodeState::Up,
                rack: "r".to_owned(),
                endpoints: Vec::new(),
            };
            map.nodes.insert(NodeId(id), node);
            map.targets.insert(
                TargetId(id),
                Target {
                    node: NodeId(id),
                    weight: 1,
                    state: TargetState::Up,
                },
            );
        }
        let empty = object_bytes_left(&status(&map, [0; 14]));
        assert_eq!(
            (empty.total >> 20, empty.at_full_width),
            (6300, empty.total),
            "nearly 640 MiB for each of the ten data shards"
        );
        let full = status(&map, [635; 14]);
        assert_eq!(
            object_bytes_left(&full),
            ObjectSpace {
                total: 0,
                at_full_width: 0
            }
        );
        assert!(
            to_text(&full).contains("NO space for objects"),
            "{}",
            to_text(&full)
        );
        let five_full = std::array::from_fn(|node| if node < 5 { 635 } else { 0 });
        let text = to_text(&status(&map, five_full));
        assert!(
            text.contains("of objects, 0B of it at full width"),
            "{text}"
        );
    }
}

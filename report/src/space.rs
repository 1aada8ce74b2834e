//! Disk space usage, and how much of the free space is usable.
//!
//! Every node reports its disks' usage to the metadata service. Not all free space is usable,
//! because each stripe needs space on many nodes. Once most disks are full, the space left on a few
//! large disks cannot hold new stripes.

mod shortfall;

pub use shortfall::RepairShortfall;

use crate::units::ByteSize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_placement::{ClusterMap, DiskState, NodeState, free_capacity_by_disk};

use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, NodeId};

/// `1 / UNUSABLE_FRACTION_DIVISOR` of each disk is assumed to stay empty. Shards are stored in
/// fixed-size segment files, and the end of a segment stays unused when the next shard does not
/// fit.
const UNUSABLE_FRACTION_DIVISOR: u64 = 64;

/// Combined usage of a set of disks. Disks that are out of service are excluded.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceUsage<'a> {
    /// Bytes used by shards.
    pub used_bytes: u64,
    /// Total bytes available for shards.
    pub capacity_bytes: u64,
    /// The disk with the highest fill ratio, and its node.
    pub fullest_disk: Option<(NodeId, &'a DiskStatus)>,
}

impl<'a> SpaceUsage<'a> {
    /// Sums the usage of the disks that accept shards. Excludes disks that are draining, marked out
    /// or waiting for admission.
    pub fn for_cluster(status: &'a ClusterStatus) -> Self {
        Self::sum_included_disks(status, |node_id, disk_id| {
            accepts_shards(&status.map, node_id, disk_id)
        })
    }

    /// Sums the usage of one node's disks.
    pub fn for_node(status: &'a ClusterStatus, node_id: NodeId) -> Self {
        Self::sum_included_disks(status, |reporting_node_id, _| reporting_node_id == node_id)
    }

    /// Sums the usage of the healthy disks that `is_included` selects, as their nodes last reported
    /// it.
    fn sum_included_disks(
        status: &'a ClusterStatus,
        is_included: impl Fn(NodeId, DiskId) -> bool,
    ) -> Self {
        let disks_by_node = status.disks.iter();
        let disks =
            disks_by_node.flat_map(|(node_id, disks)| disks.iter().map(|disk| (*node_id, disk)));
        let mut usage = Self::default();
        for (node_id, disk) in
            disks.filter(|(node_id, disk)| disk.healthy && is_included(*node_id, disk.disk))
        {
            usage.used_bytes += disk.used_bytes;
            usage.capacity_bytes += disk.capacity_bytes;
            if usage
                .fullest_disk
                .is_none_or(|(_, fullest_disk)| fill_ratio(disk) > fill_ratio(fullest_disk))
            {
                usage.fullest_disk = Some((node_id, disk));
            }
        }
        usage
    }

    /// Returns the percentage used, or `None` if no disk is in service.
    pub fn used_percent(&self) -> Option<f64> {
        self.fullest_disk
            .map(|_| used_fraction(self.used_bytes, self.capacity_bytes) * 100.0)
    }
}

fn accepts_shards(map: &ClusterMap, node_id: NodeId, disk_id: DiskId) -> bool {
    map.nodes
        .get(&node_id)
        .is_some_and(|node| node.state != NodeState::Out)
        && map
            .disks
            .get(&disk_id)
            .is_some_and(|disk| disk.state == DiskState::Up)
}

/// The remaining capacity for object data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FreeObjectCapacity {
    /// Object bytes that can be stored before PUTs are rejected.
    pub total_bytes: u64,
    /// The part of `total_bytes` that can be stored at full fault tolerance. Beyond that, some
    /// disks are full, and new objects survive fewer node losses.
    pub full_tolerance_bytes_left: u64,
}

/// Estimates how many object bytes can still be stored, from each disk's free space.
pub fn free_object_capacity(status: &ClusterStatus) -> FreeObjectCapacity {
    let map = &status.map;
    let mut free_bytes_by_domain: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
    for (node_id, disks) in &status.disks {
        for disk in disks {
            if disk.healthy && accepts_shards(map, *node_id, disk.disk) {
                let domain = map.spread_domain_of_node(*node_id);
                free_bytes_by_domain
                    .entry(domain)
                    .or_default()
                    .push(usable_free_bytes(disk));
            }
        }
    }
    let shape = map.shape();
    let shard_capacity =
        free_capacity_by_disk(&Vec::from_iter(free_bytes_by_domain.into_values()), shape);
    FreeObjectCapacity {
        total_bytes: shape.bytes_excluding_parity(shard_capacity.shard_bytes),
        full_tolerance_bytes_left: shape
            .bytes_excluding_parity(shard_capacity.bytes_at_full_tolerance),
    }
}

/// Returns a disk's free bytes, minus the space that is expected to be wasted at the ends of
/// segment files.
fn usable_free_bytes(disk: &DiskStatus) -> u64 {
    let unusable_bytes = disk.capacity_bytes / UNUSABLE_FRACTION_DIVISOR;
    disk.capacity_bytes
        .saturating_sub(disk.used_bytes)
        .saturating_sub(unusable_bytes)
}

/// Returns a disk's fill ratio, from 0 to 1. A disk with zero capacity counts as full.
fn fill_ratio(disk: &DiskStatus) -> f64 {
    used_fraction(disk.used_bytes, disk.capacity_bytes)
}

fn used_fraction(used_bytes: u64, capacity_bytes: u64) -> f64 {
    if capacity_bytes == 0 {
        1.0
    } else {
        used_bytes as f64 / capacity_bytes as f64
    }
}

/// Returns the line for `tenfour status`.
pub fn to_text(status: &ClusterStatus) -> String {
    let usage = SpaceUsage::for_cluster(status);
    let (Some(used_percent), Some((node_id, fullest_disk))) =
        (usage.used_percent(), usage.fullest_disk)
    else {
        return "space: no disk in service has reported yet".to_owned();
    };
    let free_capacity = free_object_capacity(status);
    let capacity_text = match (
        free_capacity.total_bytes,
        free_capacity.full_tolerance_bytes_left,
    ) {
        (0, _) => "NO space for objects: too few nodes or disks have free space".to_owned(),
        (total_bytes, full_tolerance_bytes) if full_tolerance_bytes == total_bytes => {
            format!("room for about {} of objects", ByteSize(total_bytes))
        }
        (total_bytes, full_tolerance_bytes) => {
            format!(
                "room for about {} of objects, {} of it at full width",
                ByteSize(total_bytes),
                ByteSize(full_tolerance_bytes)
            )
        }
    };
    format!(
        "space: {used_percent:.1} % of {} used, {capacity_text}; the fullest disk, {} of {node_id}: {:.1} %",
        ByteSize(usage.capacity_bytes),
        fullest_disk.disk,
        fill_ratio(fullest_disk) * 100.0
    )
}

pub fn as_json(status: &ClusterStatus) -> Value {
    let usage = SpaceUsage::for_cluster(status);
    let free_capacity = free_object_capacity(status);
    json!({
        "used_bytes": usage.used_bytes, "capacity_bytes": usage.capacity_bytes,
        "object_bytes_left": free_capacity.total_bytes, "object_bytes_left_at_full_width": free_capacity.full_tolerance_bytes_left,
        "bytes_missing_for_repair": RepairShortfall::of(status).map_or(0, |shortfall| shortfall.missing_bytes),
        "fullest": usage.fullest_disk.map(|(node, disk)| json!({
            "node": node.0, "target": disk.disk.0, "used_percent": fill_ratio(disk) * 100.0,
        })),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::{Disk, Node};

    #[test]
    fn unhealthy_draining_and_out_disks_add_no_capacity_and_fullest_disk_is_reported() {
        let gib = 1 << 30;
        let disk_status = |id, capacity_gib: u64, healthy| DiskStatus {
            disk: DiskId(id),
            healthy,
            shards: 1,
            used_bytes: gib / 2,
            capacity_bytes: capacity_gib * gib,
            flushes: 0,
        };
        let make_node = |state| Node {
            state,
            rack: "r".to_owned(),
            endpoints: Vec::new(),
        };
        let make_disk = |node_number, state| Disk {
            node: NodeId(node_number),
            weight: 1,
            state,
        };
        let map = ClusterMap {
            nodes: [
                (1, NodeState::Up),
                (2, NodeState::Down),
                (3, NodeState::Out),
            ]
            .map(|(id, state)| (NodeId(id), make_node(state)))
            .into(),
            disks: [
                (1, make_disk(1, DiskState::Up)),
                (2, make_disk(1, DiskState::Up)),
                (3, make_disk(2, DiskState::Up)),
                (4, make_disk(2, DiskState::Draining)),
                (5, make_disk(3, DiskState::Up)),
            ]
            .map(|(id, disk)| (DiskId(id), disk))
            .into(),
            ..ClusterMap::default()
        };
        let disks = [
            (
                NodeId(1),
                vec![disk_status(1, 10, true), disk_status(2, 100, false)],
            ),
            (
                NodeId(2),
                vec![disk_status(3, 4, true), disk_status(4, 100, true)],
            ),
            (NodeId(3), vec![disk_status(5, 100, true)]),
        ];
        let status = ClusterStatus {
            map: Arc::new(map),
            disks: disks.into(),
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
        let status_with_usage = |map: &ClusterMap, used_mib_by_node: [u64; 14]| {
            let make_disk_status = |(id, used_mib): (u32, u64)| DiskStatus {
                disk: DiskId(id),
                healthy: true,
                shards: 1,
                used_bytes: used_mib << 20,
                capacity_bytes: if id <= 11 { 640 << 20 } else { 3 << 30 },
                flushes: 0,
            };
            let disks_by_node = (1..)
                .zip(used_mib_by_node)
                .map(|node_usage| (NodeId(node_usage.0), vec![make_disk_status(node_usage)]));
            ClusterStatus {
                map: Arc::new(map.clone()),
                disks: disks_by_node.collect(),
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
            map.disks.insert(
                DiskId(id),
                Disk {
                    node: NodeId(id),
                    weight: 1,
                    state: DiskState::Up,
                },
            );
        }
        let empty_cluster_capacity = free_object_capacity(&status_with_usage(&map, [0; 14]));
        assert_eq!(
            (
                empty_cluster_capacity.full_tolerance_bytes_left >> 20,
                empty_cluster_capacity.total_bytes >> 20
            ),
            (6300, 11_087),
            "nearly 640 MiB for each of ten data shards, and then 8+4 on the three large disks"
        );
        let used_mib_with_one_free_disk = std::array::from_fn(|node_index| {
            if matches!(node_index, 11 | 12) {
                3067
            } else {
                635
            }
        });
        let full_status = status_with_usage(&map, used_mib_with_one_free_disk);
        assert_eq!(
            free_object_capacity(&full_status),
            FreeObjectCapacity {
                total_bytes: 0,
                full_tolerance_bytes_left: 0
            }
        );
        assert!(
            to_text(&full_status).contains("NO space for objects"),
            "{}",
            to_text(&full_status)
        );
        let used_mib_with_five_full_disks =
            std::array::from_fn(|node_index| if node_index < 5 { 635 } else { 0 });
        let text = to_text(&status_with_usage(&map, used_mib_with_five_full_disks));
        assert!(
            text.contains("of objects, 0B of it at full width"),
            "{text}"
        );
    }
}

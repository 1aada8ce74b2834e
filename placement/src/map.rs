//! The cluster map: nodes, disks and placement groups, versioned by an epoch.
//!
//! The map is a plain value; the metadata service changes and distributes it. A decoded map may
//! reference disks or nodes that it does not contain. Such disks and nodes count as unusable, and
//! never cause a panic.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, Epoch, NodeId, PlacementGroupId, ShardIndex, StripeRow, Wire};

/// One version of the cluster's topology and shard placement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterMap {
    /// Increases with every change.
    pub epoch: Epoch,
    pub nodes: BTreeMap<NodeId, Node>,
    pub disks: BTreeMap<DiskId, Disk>,
    /// The placement groups, indexed by id.
    pub groups: Vec<PlacementGroup>,
    /// The number of node losses that new stripes should survive, or of host losses if hosts are
    /// failure domains. To achieve this, a small cluster writes shortened stripes, which have fewer
    /// than 10 data shards. The field is always 0 below feature level 4, where every stripe is 10+4.
    pub target_node_tolerance: u8,
    pub hosts: SharedHosts,
}

impl Wire for ClusterMap {
    const NAME: &'static str = "cluster map";
}

/// The nodes that share hosts. It has its default value if none do, and below feature level 6.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SharedHosts {
    /// For each node that is not the first on its host, the first one: that with the lowest id.
    pub first_nodes: BTreeMap<NodeId, NodeId>,
    /// Whether stripes are spread over hosts before nodes.
    pub are_failure_domains: bool,
}

/// One storage server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Endpoints of the node's shard service, in order of preference: `shm:/path`, `tcp:ip:port`.
    pub endpoints: Vec<String>,
    /// The node's failure domain: nodes in one rack may fail together.
    pub rack: String,
    pub state: NodeState,
}

/// Availability of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NodeState {
    /// Sending heartbeats.
    Up,
    /// Not responding. The node gets no requests, but its disks stay in their placement groups,
    /// since it is expected to return.
    Down,
    /// Taken out of the cluster. The slots on its disks move to other nodes.
    Out,
}

/// One disk of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Disk {
    pub node: NodeId,
    /// The disk's share of the data relative to other disks; at least 1. By convention, its
    /// capacity in GiB.
    pub weight: u32,
    pub state: DiskState,
}

/// Service state of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DiskState {
    /// In service.
    Up,
    /// The disk has failed: a flush returned an error, or its directory disappeared. It gets no
    /// writes unless an operator returns it to service, and its slots move elsewhere.
    Poisoned,
    /// Taken out deliberately; its slots move elsewhere.
    Out,
    /// Being emptied. The disk still serves its shards but gets no new slots, and its slots move
    /// elsewhere a few at a time.
    Draining,
    /// Newly added, and awaiting placement: the disk has no placement group slots yet.
    Held,
}

impl DiskState {
    /// Whether the disk serves its shards. This includes `Draining` and `Held` disks.
    pub fn is_in_service(self) -> bool {
        matches!(self, Self::Up | Self::Draining | Self::Held)
    }
}

/// A placement group: shard *i* of each of its stripes is stored on the disk of slot *i*.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementGroup {
    /// Indexed by shard index.
    pub slots: [Slot; TOTAL_SHARDS],
}

impl PlacementGroup {
    pub fn slot(&self, index: ShardIndex) -> &Slot {
        &self.slots[index.get()]
    }
}

/// The disk assignment for one shard index of a placement group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Slot {
    /// The disk to which shards of this index are written, and on which readers look for them
    /// first.
    pub disk: DiskId,
    /// The disks that held this slot before it moved, most recent first. Lost disks are included.
    /// These disks may still hold the slot's shards.
    ///
    /// A non-empty list means that the move is still in progress. The list is cleared once repair
    /// reports that all the slot's shards are on `disk`.
    pub sources: Vec<DiskId>,
}

impl ClusterMap {
    /// Whether a disk can serve requests: it is in service (possibly draining), and its node is up.
    pub fn is_usable(&self, disk_id: DiskId) -> bool {
        self.disks.get(&disk_id).is_some_and(|disk| {
            disk.state.is_in_service()
                && self
                    .nodes
                    .get(&disk.node)
                    .is_some_and(|node| node.state == NodeState::Up)
        })
    }

    /// Whether a disk can receive shards as a substitute for another disk. It must be usable, and
    /// neither `Draining` nor `Held`.
    pub fn accepts_substitute_shards(&self, disk_id: DiskId) -> bool {
        self.is_usable(disk_id)
            && self
                .disks
                .get(&disk_id)
                .is_some_and(|disk| disk.state == DiskState::Up)
    }

    /// Counts the placement group slots whose current or previous disks include one of `disks`.
    pub fn count_slots_referencing(&self, disks: &[DiskId]) -> usize {
        let references_any_disk = |slot: &&Slot| {
            std::iter::once(&slot.disk)
                .chain(&slot.sources)
                .any(|id| disks.contains(id))
        };
        self.groups
            .iter()
            .flat_map(|group| &group.slots)
            .filter(references_any_disk)
            .count()
    }

    /// Returns the node that a disk belongs to.
    pub fn node_of(&self, disk_id: DiskId) -> Option<NodeId> {
        self.disks.get(&disk_id).map(|disk| disk.node)
    }

    pub fn placement_group(&self, group_id: PlacementGroupId) -> Option<&PlacementGroup> {
        self.groups.get(group_id.0 as usize)
    }

    /// Returns the disks on which a shard may be found, best first. If the stripe's metadata
    /// (`row`) records a substitute disk for the shard, that disk is the only result. Otherwise the
    /// result is the slot's current disk, followed by its previous disks.
    ///
    /// Unusable disks are included, and poisoned disks come last. The result is empty for a data
    /// shard that a shortened stripe does not store.
    pub fn shard_locations(
        &self,
        row: &StripeRow,
        index: ShardIndex,
    ) -> impl Iterator<Item = DiskId> {
        let override_disk = row.override_for(index);
        let slot = if override_disk.is_none() && row.shape().stores_shard(index) {
            self.placement_group(row.group)
                .map(|group| group.slot(index))
        } else {
            None
        };
        let slot_disks = slot
            .into_iter()
            .flat_map(|slot| std::iter::once(slot.disk).chain(slot.sources.iter().copied()));
        let candidates = override_disk.into_iter().chain(slot_disks);
        let poisoned_disks = candidates.clone().filter(|disk| self.is_lost(*disk));
        candidates
            .filter(|disk| !self.is_lost(*disk))
            .chain(poisoned_disks)
    }

    /// Returns the disk that the placement group assigns to a shard, even if the shard is stored
    /// elsewhere. Returns `None` for a shard that a shortened stripe omits.
    pub fn home_disk_of(&self, row: &StripeRow, index: ShardIndex) -> Option<DiskId> {
        self.placement_group(row.group)
            .filter(|_| row.shape().stores_shard(index))
            .map(|group| group.slot(index).disk)
    }

    /// Whether a disk is poisoned, so that its shards count as lost. The disk may still be
    /// readable, and is tried as a last resort.
    pub fn is_lost(&self, disk_id: DiskId) -> bool {
        self.disks
            .get(&disk_id)
            .is_some_and(|disk| disk.state == DiskState::Poisoned)
    }

    /// Returns the disk that counts as holding a slot's shards when redundancy is computed. For a
    /// moving slot, this is the most recent previous disk. Otherwise it is the current disk.
    ///
    /// Returns `None` unless the current disk and all previous disks are usable. Reading the slot
    /// needs all of them, because new shards are only on the current disk, and older shards may be
    /// on any previous disk.
    pub fn disk_counted_for_redundancy(&self, slot: &Slot) -> Option<DiskId> {
        let mut slot_disks = std::iter::once(&slot.disk).chain(&slot.sources);
        let counted_disk = slot.sources.first().unwrap_or(&slot.disk);
        slot_disks
            .all(|disk| self.is_usable(*disk))
            .then_some(*counted_disk)
    }

    /// Returns the number of healthy placement groups: those in which all 14 disks are usable and
    /// no slot is moving.
    pub fn healthy_group_count(&self) -> usize {
        let is_healthy = |group: &&PlacementGroup| {
            group
                .slots
                .iter()
                .all(|slot| slot.sources.is_empty() && self.is_usable(slot.disk))
        };
        self.groups.iter().filter(is_healthy).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{identity_group, insert_node, sample_stripe};
    use tenfour_types::PlacementOverride;

    fn make_map() -> ClusterMap {
        let mut map = ClusterMap {
            epoch: Epoch(3),
            groups: vec![identity_group()],
            ..ClusterMap::default()
        };
        for id in 0..15 {
            let node = insert_node(&mut map, id, &format!("r{}", id % 2), [id], 1);
            node.endpoints = vec![format!("tcp:127.0.0.1:{}", 7000 + id)];
        }
        map
    }

    fn stripe_with_overrides(overrides: Vec<PlacementOverride>) -> StripeRow {
        StripeRow {
            epoch: Epoch(3),
            overrides,
            ..sample_stripe(1)
        }
    }

    #[test]
    fn shard_locations_are_ordered_by_preference() {
        let mut map = make_map();
        map.groups[0].slots[2].sources = vec![DiskId(14), DiskId(9)];
        let shard_2 = ShardIndex::new(2).unwrap();
        let location_ids = |map: &ClusterMap, stripe: &StripeRow| {
            map.shard_locations(stripe, shard_2)
                .map(|disk| disk.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            location_ids(&map, &stripe_with_overrides(Vec::new())),
            [2, 14, 9]
        );
        assert_eq!(
            location_ids(
                &map,
                &stripe_with_overrides(vec![PlacementOverride {
                    index: shard_2,
                    disk: DiskId(7)
                }])
            ),
            [7]
        );
        assert_eq!(
            location_ids(
                &map,
                &StripeRow {
                    group: PlacementGroupId(99),
                    ..stripe_with_overrides(Vec::new())
                }
            ),
            [0u32; 0]
        );
        map.disks.get_mut(&DiskId(14)).unwrap().state = DiskState::Poisoned;
        assert_eq!(
            location_ids(&map, &stripe_with_overrides(Vec::new())),
            [2, 9, 14],
            "a lost disk is tried last"
        );
        map.disks.get_mut(&DiskId(2)).unwrap().state = DiskState::Poisoned;
        map.groups[0].slots[2].sources.clear();
        assert_eq!(
            location_ids(&map, &stripe_with_overrides(Vec::new())),
            [2],
            "a lost disk must be returned while the slot is still assigned to it"
        );
    }

    #[test]
    fn moving_slot_is_readable_only_if_current_and_previous_disks_are_usable() {
        let mut map = make_map();
        let make_slot = |previous_disk_ids: &[u32]| Slot {
            disk: DiskId(2),
            sources: previous_disk_ids.iter().copied().map(DiskId).collect(),
        };
        let counted_disk_id = |map: &ClusterMap, previous_disk_ids| {
            map.disk_counted_for_redundancy(&make_slot(previous_disk_ids))
                .map(|disk| disk.0)
        };
        assert_eq!(
            (counted_disk_id(&map, &[]), counted_disk_id(&map, &[14, 9])),
            (Some(2), Some(14))
        );
        map.nodes.get_mut(&NodeId(9)).unwrap().state = NodeState::Down;
        assert_eq!(
            (
                counted_disk_id(&map, &[14]),
                counted_disk_id(&map, &[14, 9])
            ),
            (Some(14), None)
        );
        map.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Down;
        assert_eq!(
            counted_disk_id(&map, &[14]),
            None,
            "shards written since the move are only on the slot's new disk"
        );
    }

    #[test]
    fn group_is_healthy_only_with_usable_disks_and_no_moving_slots() {
        let mut map = make_map();
        assert_eq!(map.healthy_group_count(), 1);
        map.groups[0].slots[0].sources = vec![DiskId(14)];
        assert_eq!(map.healthy_group_count(), 0);
        map.groups[0].slots[0].sources.clear();
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Down;
        assert_eq!(map.healthy_group_count(), 0);
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Up;
        map.disks.get_mut(&DiskId(4)).unwrap().state = DiskState::Poisoned;
        assert_eq!(map.healthy_group_count(), 0);
        assert!(!map.is_usable(DiskId(99)), "an unknown disk is unusable");
    }

    #[test]
    fn map_round_trips_and_truncation_does_not_panic() {
        let map = make_map();
        let bytes = map.to_bytes();
        assert_eq!(ClusterMap::from_bytes(&bytes), Ok(map));
        for length in 0..bytes.len() {
            assert!(ClusterMap::from_bytes(&bytes[..length]).is_err());
        }
    }
}

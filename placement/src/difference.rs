//! Deltas between cluster maps. A delta turns an old map into a new one, and is usually tiny
//! compared with a map of thousands of disks.
//!
//! Invariant: [`MapDelta::apply`] returns exactly the new map, byte for byte, or an error.
//!
//! The epoch alone does not identify the old map, because two different maps can have the same
//! epoch after a metadata restore. A delta therefore includes a checksum of the new map. Applying
//! the delta to the wrong map causes a checksum mismatch.

use crate::hash_numbers;
use crate::map::{ClusterMap, Disk, Node, PlacementGroup, Slot};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, Epoch, NodeId, PlacementGroupId, ShardIndex, Wire};

/// The changes from an old map to a new one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapDelta {
    from_epoch: Epoch,
    to_epoch: Epoch,
    /// Added or changed nodes; `None` for removed ones.
    changed_nodes: BTreeMap<NodeId, Option<Node>>,
    /// Added or changed disks; `None` for removed disks.
    changed_disks: BTreeMap<DiskId, Option<Disk>>,
    /// Number of placement groups in the new map.
    group_count: u32,
    /// New or changed slots, ordered by placement group and shard index. A slot assigns one shard
    /// index of a placement group to a disk.
    changed_slots: Vec<ChangedSlot>,
    /// Checksum of the new map.
    new_map_checksum: u64,
}

/// The new value of one placement group slot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ChangedSlot {
    group_id: PlacementGroupId,
    shard_index: ShardIndex,
    slot: Slot,
}

/// Why a delta cannot be applied. The caller must fetch the whole map.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeltaError {
    /// The delta starts at a different epoch.
    EpochMismatch,
    /// The result does not match the new map, for example because the delta was computed from a
    /// different old map.
    ChecksumMismatch,
}

impl MapDelta {
    /// Whether a delta can turn `old_map` into `new_map`. If not, applying it fails with
    /// `ChecksumMismatch`.
    pub fn can_express(old_map: &ClusterMap, new_map: &ClusterMap) -> bool {
        old_map.target_node_tolerance == new_map.target_node_tolerance
            && old_map.hosts == new_map.hosts
    }

    /// Computes the delta from `old_map` to `new_map`.
    pub fn between(old_map: &ClusterMap, new_map: &ClusterMap) -> Self {
        let mut changed_slots: Vec<ChangedSlot> = Vec::new();
        for (group_index, new_group) in new_map.groups.iter().enumerate() {
            let old_group: Option<&PlacementGroup> = old_map.groups.get(group_index);
            if old_group == Some(new_group) {
                continue;
            }
            for shard_index in ShardIndex::all() {
                let slot: &Slot = new_group.slot(shard_index);
                if old_group.map(|group| group.slot(shard_index)) != Some(slot) {
                    changed_slots.push(ChangedSlot {
                        group_id: PlacementGroupId(group_index as u32),
                        shard_index,
                        slot: slot.clone(),
                    });
                }
            }
        }
        Self {
            from_epoch: old_map.epoch,
            to_epoch: new_map.epoch,
            changed_nodes: diff_entries(&old_map.nodes, &new_map.nodes),
            changed_disks: diff_entries(&old_map.disks, &new_map.disks),
            group_count: new_map.groups.len() as u32,
            changed_slots,
            new_map_checksum: map_checksum(new_map),
        }
    }

    /// Returns the epoch of the old map.
    pub fn from_epoch(&self) -> Epoch {
        self.from_epoch
    }

    /// Returns the epoch of the new map.
    pub fn to_epoch(&self) -> Epoch {
        self.to_epoch
    }

    /// Applies the delta to `old_map`, and returns the new map.
    pub fn apply(&self, old_map: &ClusterMap) -> Result<ClusterMap, DeltaError> {
        Self::apply_all([self], old_map)
    }

    /// Applies consecutive deltas. Only the last delta's checksum is verified, since that checksum
    /// covers the whole resulting map.
    pub fn apply_all<'a>(
        deltas: impl IntoIterator<Item = &'a Self>,
        old_map: &ClusterMap,
    ) -> Result<ClusterMap, DeltaError> {
        let mut map: ClusterMap = old_map.clone();
        let mut expected_checksum: Option<u64> = None;
        for delta in deltas {
            delta.apply_without_checksum(&mut map)?;
            expected_checksum = Some(delta.new_map_checksum);
        }
        match expected_checksum {
            Some(expected_checksum) if map_checksum(&map) != expected_checksum => {
                Err(DeltaError::ChecksumMismatch)
            }
            _ => Ok(map),
        }
    }

    fn apply_without_checksum(&self, map: &mut ClusterMap) -> Result<(), DeltaError> {
        if map.epoch != self.from_epoch {
            return Err(DeltaError::EpochMismatch);
        }
        // A valid delta lists every slot of each new group. Verify this before resizing, so that a
        // corrupt `group_count` cannot cause a large allocation.
        let group_count: usize = self.group_count as usize;
        if group_count.saturating_sub(map.groups.len()) > self.changed_slots.len() / TOTAL_SHARDS {
            return Err(DeltaError::ChecksumMismatch);
        }
        let placeholder_slot = || Slot {
            disk: DiskId(0),
            sources: Vec::new(),
        };
        map.groups.resize_with(group_count, || PlacementGroup {
            slots: std::array::from_fn(|_| placeholder_slot()),
        });
        for ChangedSlot {
            group_id,
            shard_index,
            slot,
        } in &self.changed_slots
        {
            let placement_group: Option<&mut PlacementGroup> =
                map.groups.get_mut(group_id.0 as usize);
            placement_group.ok_or(DeltaError::ChecksumMismatch)?.slots[shard_index.get()]
                .clone_from(slot);
        }
        apply_entry_changes(&mut map.nodes, &self.changed_nodes);
        apply_entry_changes(&mut map.disks, &self.changed_disks);
        map.epoch = self.to_epoch;
        Ok(())
    }
}

fn diff_entries<K: Ord + Copy, V: PartialEq + Clone>(
    old_entries: &BTreeMap<K, V>,
    new_entries: &BTreeMap<K, V>,
) -> BTreeMap<K, Option<V>> {
    let removed_entries = old_entries
        .keys()
        .filter(|key| !new_entries.contains_key(key))
        .map(|key| (*key, None));
    let changed_entries = new_entries
        .iter()
        .filter(|(key, value)| old_entries.get(key) != Some(value));
    removed_entries
        .chain(changed_entries.map(|(key, value)| (*key, Some(value.clone()))))
        .collect()
}

fn apply_entry_changes<K: Ord + Copy, V: Clone>(
    entries: &mut BTreeMap<K, V>,
    changes: &BTreeMap<K, Option<V>>,
) {
    for (key, value) in changes {
        match value {
            Some(value) => entries.insert(*key, value.clone()),
            None => entries.remove(key),
        };
    }
}

/// Checksums the encoded map.
fn map_checksum(map: &ClusterMap) -> u64 {
    let bytes: Vec<u8> = map.to_bytes();
    let (words, tail_bytes) = bytes.as_chunks::<8>();
    let last_word: [u8; 8] =
        std::array::from_fn(|index| tail_bytes.get(index).copied().unwrap_or(0));
    let words = words
        .iter()
        .chain([&last_word])
        .map(|word| u64::from_le_bytes(*word));
    words.fold(bytes.len() as u64, |hash, word| hash_numbers(&[hash, word]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::insert_node;
    use crate::{NodeState, plan};

    fn make_map(node_count: u32) -> ClusterMap {
        let mut map = ClusterMap {
            epoch: Epoch(5),
            ..ClusterMap::default()
        };
        for id in 1..=node_count {
            let node = insert_node(&mut map, id, &format!("r{}", id % 3), [id], 9);
            node.endpoints = vec![format!("tcp:10.0.0.{id}:7000")];
        }
        map.groups = plan(&map, 64);
        map
    }

    #[test]
    fn node_down_delta_is_small() {
        let old_map = make_map(40);
        let mut new_map = ClusterMap {
            epoch: Epoch(6),
            ..old_map.clone()
        };
        new_map.nodes.get_mut(&NodeId(7)).unwrap().state = NodeState::Down;
        let delta = MapDelta::between(&old_map, &new_map);
        assert_eq!(delta.apply(&old_map).as_ref(), Ok(&new_map));
        assert!(
            delta.changed_slots.is_empty()
                && delta.changed_disks.is_empty()
                && delta.changed_nodes.len() == 1
        );
        let mut later_map = ClusterMap {
            epoch: Epoch(9),
            ..new_map.clone()
        };
        later_map.groups[3].slots[2] = Slot {
            disk: DiskId(9),
            sources: vec![DiskId(1)],
        };
        let next_delta = MapDelta::between(&new_map, &later_map);
        assert_eq!(next_delta.changed_slots.len(), 1);
        assert_eq!(
            MapDelta::apply_all([&delta, &next_delta], &old_map),
            Ok(later_map)
        );
        assert_eq!(
            (next_delta.from_epoch(), next_delta.to_epoch()),
            (Epoch(6), Epoch(9))
        );
    }

    #[test]
    fn wrong_base_map_is_detected() {
        let old_map = make_map(20);
        let mut new_map = ClusterMap {
            epoch: Epoch(6),
            ..old_map.clone()
        };
        new_map.nodes.remove(&NodeId(3));
        let delta = MapDelta::between(&old_map, &new_map);
        assert_eq!(delta.apply(&new_map), Err(DeltaError::EpochMismatch));
        let mut different_old_map = old_map.clone();
        different_old_map.disks.get_mut(&DiskId(4)).unwrap().weight += 1;
        assert_eq!(
            delta.apply(&different_old_map),
            Err(DeltaError::ChecksumMismatch)
        );
        let mut different_old_map = old_map.clone();
        different_old_map.groups.truncate(10);
        assert_eq!(
            delta.apply(&different_old_map),
            Err(DeltaError::ChecksumMismatch)
        );
        let oversized_delta = MapDelta {
            group_count: u32::MAX,
            ..delta
        };
        assert_eq!(
            oversized_delta.apply(&old_map),
            Err(DeltaError::ChecksumMismatch)
        );
    }
}

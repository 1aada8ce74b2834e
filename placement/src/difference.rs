//! What changed from one cluster map to a later one: little, mostly, beside a map of thousands of disks.
//!
//! Invariant: [`MapDelta::apply`] gives exactly the later map, byte for byte, or an error. It says so itself: who has another map under
//! the same epoch, as after metadata was restored, is told by the checksum.

use crate::map::{ClusterMap, Node, PlacementGroup, Slot, Target};
use crate::mix;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{Epoch, GroupId, NodeId, ShardIndex, TargetId, Wire};

/// The step from one map to a later one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapDelta {
    from_epoch: Epoch,
    to_epoch: Epoch,
    /// Nodes that came or changed; `None` for those that went.
    nodes: BTreeMap<NodeId, Option<Node>>,
    /// The same of targets.
    targets: BTreeMap<TargetId, Option<Target>>,
    /// How many placement groups there are then.
    groups: u32,
    /// Slots that are new or changed, in order.
    slots: Vec<ChangedSlot>,
    /// Of the later map.
    checksum: u64,
}

/// A slot as it is then.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ChangedSlot {
    group: GroupId,
    index: ShardIndex,
    slot: Slot,
}

/// Why a difference does not lead on from a map: the whole map is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeltaError {
    /// It begins at another epoch.
    EpochMismatch,
    /// What comes out is not the later map: it was made from another one.
    ChecksumMismatch,
}

impl MapDelta {
    /// The step from `old` to `new`.
    pub fn between(old: &ClusterMap, new: &ClusterMap) -> Self {
        let mut slots: Vec<ChangedSlot> = Vec::new();
        for (position, row) in new.groups.iter().enumerate() {
            let before: Option<&PlacementGroup> = old.groups.get(position);
            if before == Some(row) {
                continue;
            }
            for index in ShardIndex::all() {
                let slot: &Slot = row.slot(index);
                if before.map(|row| row.slot(index)) != Some(slot) {
                    slots.push(ChangedSlot { group: GroupId(position as u32), index, slot: slot.clone() });
                }
            }
        }
        Self {
            from_epoch: old.epoch,
            to_epoch: new.epoch,
            nodes: diff_entries(&old.nodes, &new.nodes),
            targets: diff_entries(&old.targets, &new.targets),
            groups: new.groups.len() as u32,
            slots,
            checksum: checksum(new),
        }
    }

    /// The epoch of the map that it leads on from.
    pub fn from_epoch(&self) -> Epoch {
        self.from_epoch
    }

    /// The epoch that it leads to.
    pub fn to_epoch(&self) -> Epoch {
        self.to_epoch
    }

    /// The later map.
    pub fn apply(&self, old: &ClusterMap) -> Result<ClusterMap, DeltaError> {
        Self::apply_all([self], old)
    }

    /// The map behind several steps, each of which begins where the one before ends. Only the last one's result is checked: it cannot be right when
    /// one before was wrong.
    pub fn apply_all<'a>(
        steps: impl IntoIterator<Item = &'a Self>,
        old: &ClusterMap,
    ) -> Result<ClusterMap, DeltaError> {
        let (mut map, mut expected): (ClusterMap, Option<u64>) = (old.clone(), None);
        for step in steps {
            step.apply_changes(&mut map)?;
            expected = Some(step.checksum);
        }
        match expected {
            Some(expected) if checksum(&map) != expected => Err(DeltaError::ChecksumMismatch),
            _ => Ok(map),
        }
    }

    fn apply_changes(&self, map: &mut ClusterMap) -> Result<(), DeltaError> {
        if map.epoch != self.from_epoch {
            return Err(DeltaError::EpochMismatch);
        }
        // All slots of a new row are named: no number alone makes a large table.
        let groups: usize = self.groups as usize;
        if groups.saturating_sub(map.groups.len()) > self.slots.len() / TOTAL_SHARDS {
            return Err(DeltaError::ChecksumMismatch);
        }
        let vacant = || Slot { target: TargetId(0), sources: Vec::new() };
        map.groups.resize_with(groups, || PlacementGroup { slots: std::array::from_fn(|_| vacant()) });
        for ChangedSlot { group, index, slot } in &self.slots {
            let row: Option<&mut PlacementGroup> = map.groups.get_mut(group.0 as usize);
            row.ok_or(DeltaError::ChecksumMismatch)?.slots[index.get()].clone_from(slot);
        }
        apply_changes(&mut map.nodes, &self.nodes);
        apply_changes(&mut map.targets, &self.targets);
        map.epoch = self.to_epoch;
        Ok(())
    }
}

fn diff_entries<K: Ord + Copy, V: PartialEq + Clone>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> BTreeMap<K, Option<V>> {
    let removed = old.keys().filter(|key| !new.contains_key(key)).map(|key| (*key, None));
    let changed = new.iter().filter(|(key, value)| old.get(key) != Some(value));
    removed.chain(changed.map(|(key, value)| (*key, Some(value.clone())))).collect()
}

fn apply_changes<K: Ord + Copy, V: Clone>(map: &mut BTreeMap<K, V>, diff_entries: &BTreeMap<K, Option<V>>) {
    for (key, value) in diff_entries {
        match value {
            Some(value) => map.insert(*key, value.clone()),
            None => map.remove(key),
        };
    }
}

/// Of a map's bytes.
fn checksum(map: &ClusterMap) -> u64 {
    let bytes: Vec<u8> = map.to_bytes();
    let (words, rest) = bytes.as_chunks::<8>();
    let last: [u8; 8] = std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0));
    let words = words.iter().chain([&last]).map(|word| u64::from_le_bytes(*word));
    words.fold(bytes.len() as u64, |sum, word| mix(&[sum, word]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeState, TargetState, plan};

    fn cluster(nodes: u32) -> ClusterMap {
        let node = |id: u32| {
            let endpoints = vec![format!("tcp:10.0.0.{id}:7000")];
            (NodeId(id), Node { endpoints, rack: format!("r{}", id % 3), state: NodeState::Up })
        };
        let target = |id: u32| (TargetId(id), Target { node: NodeId(id), weight: 9, state: TargetState::Up });
        let (nodes, targets) = ((1..=nodes).map(node).collect(), (1..=nodes).map(target).collect());
        let mut map = ClusterMap { epoch: Epoch(5), nodes, targets, groups: Vec::new() };
        map.groups = plan(&map, 64);
        map
    }

    #[test]
    fn node_down_delta_is_small() {
        let old = cluster(40);
        let mut new = ClusterMap { epoch: Epoch(6), ..old.clone() };
        new.nodes.get_mut(&NodeId(7)).unwrap().state = NodeState::Down;
        let step = MapDelta::between(&old, &new);
        assert_eq!(step.apply(&old).as_ref(), Ok(&new));
        assert!(step.slots.is_empty() && step.targets.is_empty() && step.nodes.len() == 1);
        let mut later = ClusterMap { epoch: Epoch(9), ..new.clone() };
        later.groups[3].slots[2] = Slot { target: TargetId(9), sources: vec![TargetId(1)] };
        let next = MapDelta::between(&new, &later);
        assert_eq!(next.slots.len(), 1);
        assert_eq!(MapDelta::apply_all([&step, &next], &old), Ok(later));
        assert_eq!((next.from_epoch(), next.to_epoch()), (Epoch(6), Epoch(9)));
    }

    #[test]
    fn wrong_base_map_is_detected() {
        let old = cluster(20);
        let mut new = ClusterMap { epoch: Epoch(6), ..old.clone() };
        new.nodes.remove(&NodeId(3));
        let step = MapDelta::between(&old, &new);
        assert_eq!(step.apply(&new), Err(DeltaError::EpochMismatch));
        let mut other = old.clone();
        other.targets.get_mut(&TargetId(4)).unwrap().weight += 1;
        assert_eq!(step.apply(&other), Err(DeltaError::ChecksumMismatch));
        let mut other = old.clone();
        other.groups.truncate(10);
        assert_eq!(step.apply(&other), Err(DeltaError::ChecksumMismatch));
        let endless = MapDelta { groups: u32::MAX, ..step };
        assert_eq!(endless.apply(&old), Err(DeltaError::ChecksumMismatch));
    }
}

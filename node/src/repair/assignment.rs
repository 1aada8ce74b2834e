//! Determines from a cluster map which shards of a stripe belong on this node's disks.

use super::postponed::FailedShards;
use crate::stripe_table::{Fallback, RowScan};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_placement::{ClusterMap, NodeState, Slot};
use tenfour_types::{GroupId, ShardIndex, StripeRow, TargetId};

/// A shard that belongs on one of this node's disks, and may be missing there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct NeededShard {
    pub(super) index: ShardIndex,
    /// The shard's home: the disk that the map assigns to its slot.
    pub(super) target: TargetId,
    /// The disk on which an override places the shard.
    pub(super) override_target: Option<TargetId>,
}

/// This node's repair work under one map.
pub(super) struct Assignment<'a> {
    map: &'a ClusterMap,
    local_targets: BTreeSet<TargetId>,
    /// Slots that are moving to a local disk.
    moving: BTreeMap<(GroupId, ShardIndex), TargetId>,
    skipped: Option<&'a FailedShards>,
}

impl<'a> Assignment<'a> {
    pub(super) fn new(map: &'a ClusterMap, local_targets: impl Iterator<Item = TargetId>) -> Self {
        let local_targets: BTreeSet<TargetId> = local_targets.collect();
        let mut moving = BTreeMap::new();
        for (group, row) in (0..).map(GroupId).zip(&map.groups) {
            for (index, slot) in ShardIndex::all().zip(&row.slots) {
                if !slot.sources.is_empty() && local_targets.contains(&slot.target) {
                    moving.insert((group, index), slot.target);
                }
            }
        }
        Self {
            map,
            local_targets,
            moving,
            skipped: None,
        }
    }

    /// Excludes postponed shards and their slots.
    pub(super) fn skipping(mut self, skipped: &'a FailedShards) -> Self {
        self.moving.retain(|slot, _| !skipped.slots.contains(slot));
        self.skipped = Some(skipped);
        self
    }

    /// Returns the slots that repair must report as complete.
    pub(super) fn moving(&self) -> &BTreeMap<(GroupId, ShardIndex), TargetId> {
        &self.moving
    }

    /// Returns whether `new_map` assigns this node slots with lost shards that this assignment does
    /// not cover.
    pub(super) fn has_uncovered_losses(&self, newer: &ClusterMap) -> bool {
        let is_gone = |source: &TargetId| {
            let node = newer
                .node_of(*source)
                .and_then(|node| newer.nodes.get(&node));
            newer.is_lost(*source) || node.is_none_or(|node| node.state == NodeState::Out)
        };
        let is_lost = |(group, index): &(GroupId, ShardIndex)| {
            newer
                .row(*group)
                .is_some_and(|row| row.slot(*index).sources.iter().any(is_gone))
        };
        let is_known = |slot: &(GroupId, ShardIndex)| {
            self.moving.contains_key(slot)
                || self
                    .skipped
                    .is_some_and(|skipped| skipped.slots.contains(slot))
        };
        let newer = Assignment::new(newer, self.local_targets.iter().copied());
        newer
            .moving
            .keys()
            .any(|slot| !is_known(slot) && is_lost(slot))
    }

    /// Returns selectors for the rows that have [`Assignment::needed_shards`].
    fn selectors(&self) -> Vec<StripeSelector> {
        let slots = (0..)
            .map(GroupId)
            .zip(&self.map.groups)
            .flat_map(|(group, row)| {
                ShardIndex::all()
                    .zip(&row.slots)
                    .map(move |(index, slot)| (group, index, slot))
            });
        let is_moving = |slot: (GroupId, ShardIndex)| self.moving.contains_key(&slot);
        let selector =
            |(group, index, _): (GroupId, ShardIndex, &Slot)| match is_moving((group, index)) {
                true => StripeSelector::Group(group),
                false => StripeSelector::OverrideFrom(group, index),
            };
        slots
            .filter(|(_, _, slot)| self.local_targets.contains(&slot.target))
            .map(selector)
            .collect()
    }

    /// Scans the rows that have [`Assignment::needed_shards`]; the scan may include others.
    pub(super) fn rows(&self, metadata: &Metadata) -> RowScan {
        let fallback = if self.moving.is_empty() {
            Fallback::Overridden
        } else {
            Fallback::All
        };
        RowScan::new(metadata, self.selectors(), fallback)
    }

    /// Returns the shards of a stripe that this node must check or repair.
    pub(super) fn needed(&self, row: &StripeRow) -> Vec<NeededShard> {
        let needed = |index| {
            let target = self
                .map
                .home(row, index)
                .filter(|home| self.local_targets.contains(home))?;
            let override_target = row.override_for(index);
            let is_not_postponed = self
                .skipped
                .is_none_or(|skipped| !skipped.contains(row.id, index));
            let is_moving = self.moving.contains_key(&(row.group, index));
            let is_needed = ((override_target.is_some() && is_not_postponed) || is_moving)
                && !self.map.should_stay_misplaced(row, index);
            is_needed.then_some(NeededShard {
                index,
                target,
                override_target,
            })
        };
        ShardIndex::all().filter_map(needed).collect()
    }

    /// Returns a stripe's urgency: the lower the rank, the fewer further losses it survives.
    pub(super) fn rank(&self, row: &StripeRow) -> usize {
        self.map
            .redundancy(row)
            .survives
            .map_or(0, |further_losses| further_losses + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, PlacementGroup, Target, TargetState};
    use tenfour_types::{Digest, Epoch, LeaseId, MetaGroupId, NodeId, Override, StripeId};

    fn map() -> ClusterMap {
        let mut map = ClusterMap::default();
        for id in 0..15 {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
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
        let slot = |id: usize| Slot {
            target: TargetId(id as u32),
            sources: Vec::new(),
        };
        map.groups = vec![
            PlacementGroup {
                slots: std::array::from_fn(slot)
            };
            2
        ];
        map
    }

    fn stripe(group: u32, overrides: &[(usize, u32)]) -> StripeRow {
        let id = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter: 1,
        };
        let overrides = overrides
            .iter()
            .map(|(index, target)| Override {
                index: ShardIndex::new(*index).unwrap(),
                target: TargetId(*target),
            })
            .collect();
        let digests = [Digest([0; 16]); 14];
        StripeRow {
            id,
            group: GroupId(group),
            epoch: Epoch(1),
            data_bytes: 1,
            live_bytes: 1,
            digests,
            overrides,
        }
    }

    #[test]
    fn assignment_covers_possibly_missing_local_shards() {
        let mut map = map();
        map.groups[0].slots[3].sources = vec![TargetId(14)];
        map.groups[0].slots[4].sources = vec![TargetId(14)];
        let assignment = Assignment::new(&map, [TargetId(3), TargetId(5)].into_iter());
        let three = ShardIndex::new(3).unwrap();
        assert_eq!(
            assignment
                .moving()
                .iter()
                .map(|(slot, target)| (*slot, *target))
                .collect::<Vec<_>>(),
            [((GroupId(0), three), TargetId(3))]
        );
        let needed = |row: &StripeRow| {
            assignment
                .needed(row)
                .into_iter()
                .map(|needed| {
                    (
                        needed.index.get(),
                        needed.target.0,
                        needed.override_target.map(|target| target.0),
                    )
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(needed(&stripe(0, &[])), [(3, 3, None)]);
        assert_eq!(needed(&stripe(1, &[])), []);
        assert_eq!(
            needed(&stripe(1, &[(5, 9), (6, 3)])),
            [(5, 5, Some(9))],
            "a shard stored here whose home is elsewhere is not needed"
        );
        assert_eq!(needed(&stripe(0, &[(3, 9)])), [(3, 3, Some(9))]);
        assert_eq!(
            needed(&stripe(9, &[(3, 9)])),
            [],
            "a row that the map does not know"
        );
        let mut narrow = map.clone();
        narrow.groups[1].slots[..5]
            .iter_mut()
            .for_each(|slot| slot.target = TargetId(5));
        let spread: Vec<_> = (0..5).map(|index| (index, index as u32)).collect();
        let narrow_assignment = Assignment::new(&narrow, std::iter::once(TargetId(5)));
        assert_eq!(
            narrow_assignment.needed(&stripe(1, &spread)),
            [],
            "moving the shards home would put the stripe on fewer nodes"
        );
        let five = ShardIndex::new(5).unwrap();
        let override_target = |group, index| StripeSelector::OverrideFrom(GroupId(group), index);
        assert_eq!(
            assignment.selectors(),
            [
                StripeSelector::Group(GroupId(0)),
                override_target(0, five),
                override_target(1, three),
                override_target(1, five)
            ]
        );
    }

    #[test]
    fn failed_shards_are_skipped_but_new_overrides_are_not() {
        let mut map = map();
        map.groups[0].slots[3].sources = vec![TargetId(14)];
        let (three, mut failed) = (ShardIndex::new(3).unwrap(), FailedShards::default());
        let (lost, mut later) = (stripe(0, &[(3, 9)]), stripe(0, &[(3, 9)]));
        later.id.counter += 1;
        failed.add(&lost, three);
        let assignment = Assignment::new(&map, std::iter::once(TargetId(3))).skipping(&failed);
        assert_eq!(
            [&lost, &later].map(|row| assignment.needed(row).len()),
            [0, 1]
        );
        assert!(
            assignment.moving().is_empty(),
            "a skipped slot is not reported as complete"
        );
        let override_target = |group| StripeSelector::OverrideFrom(GroupId(group), three);
        assert_eq!(
            assignment.selectors(),
            [override_target(0), override_target(1)],
            "the slot's other copies are not scanned"
        );
        let mut newer = map.clone();
        newer.targets.get_mut(&TargetId(14)).unwrap().state = TargetState::Poisoned;
        assert!(
            !assignment.has_uncovered_losses(&newer),
            "the loss is already known"
        );
    }

    #[test]
    fn only_new_losses_interrupt_a_round() {
        let mut map = map();
        map.groups[0].slots[3].sources = vec![TargetId(14)];
        let old = map.clone();
        let assignment = Assignment::new(&old, std::iter::once(TargetId(3)));
        map.targets.get_mut(&TargetId(14)).unwrap().state = TargetState::Poisoned;
        map.groups[1].slots[4].sources = vec![TargetId(14)];
        assert!(
            !assignment.has_uncovered_losses(&map),
            "one slot is already being repaired, and the other is not local"
        );
        map.groups[1].slots[3].sources = vec![TargetId(13)];
        assert!(
            !assignment.has_uncovered_losses(&map),
            "a move is not a loss"
        );
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Out;
        assert!(assignment.has_uncovered_losses(&map));
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Up;
        map.groups[1].slots[3].sources = vec![TargetId(14)];
        assert!(assignment.has_uncovered_losses(&map));
    }

    #[test]
    fn least_redundant_stripe_ranks_first() {
        let mut map = map();
        map.nodes.get_mut(&NodeId(9)).unwrap().state = NodeState::Down;
        let assignment = Assignment::new(&map, std::iter::once(TargetId(3)));
        let (plain, narrow) = (stripe(1, &[]), stripe(1, &[(3, 4), (5, 4)]));
        assert!(assignment.rank(&narrow) < assignment.rank(&plain));
        (0..5).for_each(|node| map.nodes.get_mut(&NodeId(node)).unwrap().state = NodeState::Down);
        assert_eq!(Assignment::new(&map, std::iter::empty()).rank(&plain), 0);
    }
}

//! Determines from a cluster map which shards of a stripe belong on this node's disks. Terms:
//!
//! - After a reassignment, the slot is *moving* until repair has brought all its shards to the new
//!   disk. Until then, the slot's previous disks are its *sources*.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

use super::postponed::FailedShards;
use crate::stripe_table::{ScanFallback, StripeRowScan};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_placement::{ClusterMap, NodeState, Slot};
use tenfour_types::{DiskId, PlacementGroupId, ShardIndex, StripeRow};

/// A shard that belongs on one of this node's disks, and may be missing there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ShardToRepair {
    pub(super) index: ShardIndex,
    pub(super) home_disk: DiskId,
    /// The disk to which the shard's placement override points, if it has one.
    pub(super) override_disk: Option<DiskId>,
}

/// The repair work that one version of the cluster map assigns to this node.
pub(super) struct RepairAssignment<'a> {
    map: &'a ClusterMap,
    local_disk_ids: BTreeSet<DiskId>,
    /// The slots that are moving to a local disk, each with its destination disk.
    moving_slots: BTreeMap<(PlacementGroupId, ShardIndex), DiskId>,
    postponed_shards: Option<&'a FailedShards>,
}

impl<'a> RepairAssignment<'a> {
    pub(super) fn new(map: &'a ClusterMap, local_disk_ids: impl Iterator<Item = DiskId>) -> Self {
        let local_disk_ids: BTreeSet<DiskId> = local_disk_ids.collect();
        let mut moving_slots = BTreeMap::new();
        for (placement_group_id, placement_group) in (0..).map(PlacementGroupId).zip(&map.groups) {
            for (index, slot) in ShardIndex::all().zip(&placement_group.slots) {
                if !slot.sources.is_empty() && local_disk_ids.contains(&slot.disk) {
                    moving_slots.insert((placement_group_id, index), slot.disk);
                }
            }
        }
        Self {
            map,
            local_disk_ids,
            moving_slots,
            postponed_shards: None,
        }
    }

    /// Excludes the shards whose repair was postponed after a failure, and removes those shards'
    /// slots from `moving_slots`.
    pub(super) fn without_postponed(mut self, postponed_shards: &'a FailedShards) -> Self {
        self.moving_slots
            .retain(|slot_key, _| !postponed_shards.slots.contains(slot_key));
        self.postponed_shards = Some(postponed_shards);
        self
    }

    /// Returns the placement group slots that are moving to a local disk. Once all of a slot's
    /// shards have arrived, repair must report the move as complete to the metadata service.
    pub(super) fn moving_slots(&self) -> &BTreeMap<(PlacementGroupId, ShardIndex), DiskId> {
        &self.moving_slots
    }

    /// Returns whether `new_map` shows a disk or node loss that gives this node new repair work.
    /// That is the case if some slot meets both conditions:
    ///
    /// - The slot is moving to this node from a lost disk, or from a node that the map marks as
    ///   `Out`.
    /// - In this assignment, the slot is neither moving nor postponed.
    pub(super) fn has_new_losses(&self, new_map: &ClusterMap) -> bool {
        let is_source_lost = |source_disk_id: &DiskId| {
            let source_node = new_map
                .node_of(*source_disk_id)
                .and_then(|node_id| new_map.nodes.get(&node_id));
            new_map.is_lost(*source_disk_id)
                || source_node.is_none_or(|node| node.state == NodeState::Out)
        };
        let has_lost_source = |(placement_group_id, index): &(PlacementGroupId, ShardIndex)| {
            new_map
                .placement_group(*placement_group_id)
                .is_some_and(|placement_group| {
                    placement_group
                        .slot(*index)
                        .sources
                        .iter()
                        .any(is_source_lost)
                })
        };
        let is_already_known = |slot_key: &(PlacementGroupId, ShardIndex)| {
            self.moving_slots.contains_key(slot_key)
                || self
                    .postponed_shards
                    .is_some_and(|postponed_shards| postponed_shards.slots.contains(slot_key))
        };
        let new_assignment = RepairAssignment::new(new_map, self.local_disk_ids.iter().copied());
        new_assignment
            .moving_slots
            .keys()
            .any(|slot_key| !is_already_known(slot_key) && has_lost_source(slot_key))
    }

    /// Returns the selectors (row filters) for a scan of the stripe table. They match every row for
    /// which [`RepairAssignment::shards_to_repair`] may be non-empty.
    fn scan_selectors(&self) -> Vec<StripeSelector> {
        let slots = (0..).map(PlacementGroupId).zip(&self.map.groups).flat_map(
            |(placement_group_id, placement_group)| {
                ShardIndex::all()
                    .zip(&placement_group.slots)
                    .map(move |(index, slot)| (placement_group_id, index, slot))
            },
        );
        let is_moving =
            |slot_key: (PlacementGroupId, ShardIndex)| self.moving_slots.contains_key(&slot_key);
        let selector_for_slot = |(placement_group_id, index, _): (
            PlacementGroupId,
            ShardIndex,
            &Slot,
        )| match is_moving((placement_group_id, index)) {
            true => StripeSelector::PlacementGroup(placement_group_id),
            false => StripeSelector::OverridesOfSlot(placement_group_id, index),
        };
        slots
            .filter(|(_, _, slot)| self.local_disk_ids.contains(&slot.disk))
            .map(selector_for_slot)
            .collect()
    }

    /// Starts a scan of the stripe table. The scan returns every row for which
    /// [`RepairAssignment::shards_to_repair`] is non-empty, and may return other rows too.
    pub(super) fn start_row_scan(&self, metadata: &Metadata) -> StripeRowScan {
        let fallback = if self.moving_slots.is_empty() {
            ScanFallback::WithOverrides
        } else {
            ScanFallback::All
        };
        StripeRowScan::new(metadata, self.scan_selectors(), fallback)
    }

    /// Returns the shards of a stripe that this node must check or repair.
    pub(super) fn shards_to_repair(&self, row: &StripeRow) -> Vec<ShardToRepair> {
        let shard_to_repair = |index| {
            let home_disk = self
                .map
                .home_disk_of(row, index)
                .filter(|disk_id| self.local_disk_ids.contains(disk_id))?;
            let override_disk = row.override_for(index);
            let is_not_postponed = self
                .postponed_shards
                .is_none_or(|postponed_shards| !postponed_shards.contains(row.id, index));
            let is_moving = self.moving_slots.contains_key(&(row.group, index));
            let needs_repair = ((override_disk.is_some() && is_not_postponed) || is_moving)
                && !self.map.should_stay_misplaced(row, index);
            needs_repair.then_some(ShardToRepair {
                index,
                home_disk,
                override_disk,
            })
        };
        row.shards().filter_map(shard_to_repair).collect()
    }

    /// Returns the stripe's urgency rank; lower is more urgent. The rank is 1 plus the number of
    /// further node losses that the stripe can survive. It is 0 if the stripe is already
    /// unreadable.
    pub(super) fn urgency_rank(&self, row: &StripeRow) -> usize {
        self.map
            .redundancy(row)
            .node_tolerance
            .map_or(0, |further_losses| further_losses + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::DiskState;
    use tenfour_placement::fixtures::{add_nodes, identity_group, sample_stripe};
    use tenfour_types::{NodeId, PlacementOverride};

    fn test_cluster_map() -> ClusterMap {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 0..15);
        map.groups = vec![identity_group(); 2];
        map
    }

    fn stripe_row(placement_group_id: u32, overrides: &[(usize, u32)]) -> StripeRow {
        let overrides = overrides
            .iter()
            .map(|(index, disk_id)| PlacementOverride {
                index: ShardIndex::new(*index).unwrap(),
                disk: DiskId(*disk_id),
            })
            .collect();
        StripeRow {
            group: PlacementGroupId(placement_group_id),
            overrides,
            ..sample_stripe(1)
        }
    }

    #[test]
    fn assignment_covers_possibly_missing_local_shards() {
        let mut map = test_cluster_map();
        map.groups[0].slots[3].sources = vec![DiskId(14)];
        map.groups[0].slots[4].sources = vec![DiskId(14)];
        let assignment = RepairAssignment::new(&map, [DiskId(3), DiskId(5)].into_iter());
        let shard_3 = ShardIndex::new(3).unwrap();
        assert_eq!(
            assignment
                .moving_slots()
                .iter()
                .map(|(slot, disk)| (*slot, *disk))
                .collect::<Vec<_>>(),
            [((PlacementGroupId(0), shard_3), DiskId(3))]
        );
        let shards_to_repair = |row: &StripeRow| {
            assignment
                .shards_to_repair(row)
                .into_iter()
                .map(|shard| {
                    (
                        shard.index.get(),
                        shard.home_disk.0,
                        shard.override_disk.map(|disk| disk.0),
                    )
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(shards_to_repair(&stripe_row(0, &[])), [(3, 3, None)]);
        assert_eq!(shards_to_repair(&stripe_row(1, &[])), []);
        assert_eq!(
            shards_to_repair(&stripe_row(1, &[(5, 9), (6, 3)])),
            [(5, 5, Some(9))],
            "a shard that is stored here but belongs on another node should not be repaired here"
        );
        assert_eq!(
            shards_to_repair(&stripe_row(0, &[(3, 9)])),
            [(3, 3, Some(9))]
        );
        assert_eq!(
            shards_to_repair(&stripe_row(9, &[(3, 9)])),
            [],
            "a stripe whose placement group is not in the map should need no repair"
        );
        let mut few_disks_map = map.clone();
        few_disks_map.groups[1].slots[..5]
            .iter_mut()
            .for_each(|slot| slot.disk = DiskId(5));
        let overrides_on_distinct_nodes: Vec<_> =
            (0..5).map(|index| (index, index as u32)).collect();
        let few_disks_assignment =
            RepairAssignment::new(&few_disks_map, std::iter::once(DiskId(5)));
        assert_eq!(
            few_disks_assignment.shards_to_repair(&stripe_row(1, &overrides_on_distinct_nodes)),
            [],
            "the shards should stay, since moving them to their slots' disk would put the stripe on fewer nodes"
        );
        let shard_5 = ShardIndex::new(5).unwrap();
        let override_selector = |placement_group_id, index| {
            StripeSelector::OverridesOfSlot(PlacementGroupId(placement_group_id), index)
        };
        assert_eq!(
            assignment.scan_selectors(),
            [
                StripeSelector::PlacementGroup(PlacementGroupId(0)),
                override_selector(0, shard_5),
                override_selector(1, shard_3),
                override_selector(1, shard_5)
            ]
        );
    }

    #[test]
    fn failed_shards_are_skipped_but_new_overrides_are_not() {
        let mut map = test_cluster_map();
        map.groups[0].slots[3].sources = vec![DiskId(14)];
        let shard_3 = ShardIndex::new(3).unwrap();
        let mut failed_shards = FailedShards::default();
        let failed_stripe = stripe_row(0, &[(3, 9)]);
        let mut new_stripe = stripe_row(0, &[(3, 9)]);
        new_stripe.id.counter += 1;
        failed_shards.add(&failed_stripe, shard_3);
        let assignment = RepairAssignment::new(&map, std::iter::once(DiskId(3)))
            .without_postponed(&failed_shards);
        assert_eq!(
            [&failed_stripe, &new_stripe].map(|row| assignment.shards_to_repair(row).len()),
            [0, 1]
        );
        assert!(
            assignment.moving_slots().is_empty(),
            "a postponed slot must not be reported as complete"
        );
        let override_selector = |placement_group_id| {
            StripeSelector::OverridesOfSlot(PlacementGroupId(placement_group_id), shard_3)
        };
        assert_eq!(
            assignment.scan_selectors(),
            [override_selector(0), override_selector(1)],
            "only stripes with overrides should be scanned for a postponed slot"
        );
        let mut new_map = map.clone();
        new_map.disks.get_mut(&DiskId(14)).unwrap().state = DiskState::Poisoned;
        assert!(
            !assignment.has_new_losses(&new_map),
            "the loss is already known"
        );
    }

    #[test]
    fn only_new_losses_interrupt_repair() {
        let mut map = test_cluster_map();
        map.groups[0].slots[3].sources = vec![DiskId(14)];
        let old_map = map.clone();
        let assignment = RepairAssignment::new(&old_map, std::iter::once(DiskId(3)));
        map.disks.get_mut(&DiskId(14)).unwrap().state = DiskState::Poisoned;
        map.groups[1].slots[4].sources = vec![DiskId(14)];
        assert!(
            !assignment.has_new_losses(&map),
            "one slot is already being repaired, and the other is not local"
        );
        map.groups[1].slots[3].sources = vec![DiskId(13)];
        assert!(
            !assignment.has_new_losses(&map),
            "a move from a healthy disk should not count as a loss"
        );
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Out;
        assert!(assignment.has_new_losses(&map));
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Up;
        map.groups[1].slots[3].sources = vec![DiskId(14)];
        assert!(assignment.has_new_losses(&map));
    }

    #[test]
    fn least_redundant_stripe_ranks_first() {
        let mut map = test_cluster_map();
        map.nodes.get_mut(&NodeId(9)).unwrap().state = NodeState::Down;
        let assignment = RepairAssignment::new(&map, std::iter::once(DiskId(3)));
        let stripe_without_overrides = stripe_row(1, &[]);
        let less_redundant_stripe = stripe_row(1, &[(3, 4), (5, 4)]);
        assert!(
            assignment.urgency_rank(&less_redundant_stripe)
                < assignment.urgency_rank(&stripe_without_overrides)
        );
        (0..5).for_each(|node_id| {
            map.nodes.get_mut(&NodeId(node_id)).unwrap().state = NodeState::Down;
        });
        assert_eq!(
            RepairAssignment::new(&map, std::iter::empty()).urgency_rank(&stripe_without_overrides),
            0
        );
    }
}

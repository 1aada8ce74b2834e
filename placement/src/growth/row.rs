//! Moves the slots of one placement group to disks that have space, where the plan of
//! [`crate::rebalance`], which knows only weights, would overfill a disk.

use super::free_space::FreeSpace;
use crate::map::{ClusterMap, PlacementGroup};
use crate::moves::PlannedMove;
use crate::spread::{FailureDomains, ShardCounts};
use std::cmp::Reverse;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, PlacementGroupId, Shape, ShardIndex};

/// Returns the disk of each slot.
pub(super) fn disks_of(group: &PlacementGroup) -> [DiskId; TOTAL_SHARDS] {
    group.slots.each_ref().map(|slot| slot.disk)
}

/// Returns the disks of the other shards that the slot at `index` shares its stripes with. Only
/// stripes that are wider than `shape` use an omitted slot.
pub(super) fn other_disks(
    row: &[DiskId; TOTAL_SHARDS],
    index: ShardIndex,
    shape: Shape,
) -> Vec<DiskId> {
    let shape = if shape.stores_shard(index) {
        shape
    } else {
        Shape::FULL
    };
    let other_indexes = shape.shards().filter(|other| *other != index);
    other_indexes.map(|other| row[other.get()]).collect()
}

/// Compares the disks that could take a slot. Reused for many slots, because its counters grow with
/// the cluster.
pub(super) struct RowCounter<'a> {
    domains: &'a FailureDomains,
    counts: ShardCounts<'a>,
    counted_disk_indexes: Vec<usize>,
}

impl<'a> RowCounter<'a> {
    pub(super) fn new(domains: &'a FailureDomains) -> Self {
        Self {
            domains,
            counts: ShardCounts::new(domains),
            counted_disk_indexes: Vec::new(),
        }
    }

    /// Selects the slot, given the disks of its stripes' other shards.
    pub(super) fn select(&mut self, other_disks: &[DiskId]) {
        for disk_index in self.counted_disk_indexes.drain(..) {
            self.counts.remove_shard(disk_index);
        }
        for &disk_id in other_disks {
            if let Some(disk_index) = self.domains.disk_index_of(disk_id) {
                self.counts.add_shard(disk_index);
                self.counted_disk_indexes.push(disk_index);
            }
        }
    }

    /// Lower is wider. `None` for a disk that may not get slots.
    pub(super) fn crowding(&self, disk_id: DiskId) -> Option<impl Ord + Copy + use<>> {
        Some(self.counts.crowding(self.domains.disk_index_of(disk_id)?))
    }

    /// Whether the slot would make its row wider on another disk than on `current`.
    fn can_widen(&self, current: DiskId) -> bool {
        let disk_index = self.domains.disk_index_of(current);
        disk_index.map(|disk_index| self.counts.crowding(disk_index)) > self.counts.min_crowding()
    }

    /// Whether the row is at least as wide with the slot on `candidate` as on `current`. If
    /// `current` may not keep the slot, whether no disk would make the row wider.
    pub(super) fn keeps_width(&self, current: DiskId, candidate: DiskId) -> bool {
        let crowding_of =
            |disk_id| Some(self.counts.crowding(self.domains.disk_index_of(disk_id)?));
        let limit = crowding_of(current).or_else(|| self.counts.min_crowding());
        crowding_of(candidate).is_some_and(|crowding| Some(crowding) <= limit)
    }
}

/// Returns the moves that take a group's slots off draining disks, and that widen it as far as
/// there is space.
///
/// A slot leaves a draining disk even if its best destination is full. That disk is then blocked,
/// and gives other slots away.
pub(super) fn moves_within_space(
    map: &ClusterMap,
    group_id: PlacementGroupId,
    counter: &mut RowCounter<'_>,
    space: &FreeSpace,
) -> Vec<PlannedMove> {
    let Some(group) = map.placement_group(group_id) else {
        return Vec::new();
    };
    let shape = map.shape();
    let mut row = disks_of(group);
    let mut moves: Vec<PlannedMove> = Vec::new();
    for index in ShardIndex::all().filter(|index| group.slot(*index).sources.is_empty()) {
        let from = row[index.get()];
        counter.select(&other_disks(&row, index, shape));
        let destination = match counter.crowding(from) {
            None => {
                let disk_ids = counter.domains.disks.iter().map(|disk| disk.id);
                disk_ids.min_by_key(|id| (counter.crowding(*id), Reverse(space.free_bytes(*id))))
            }
            Some(crowding)
                if shape.stores_shard(index) && map.is_usable(from) && counter.can_widen(from) =>
            {
                let has_space = |id: &DiskId| {
                    let earlier_moves = moves.iter().filter(|earlier| earlier.to_disk == *id);
                    space.accepts_optional_slots(*id, earlier_moves.count() + 1)
                };
                space
                    .destinations()
                    .filter(|id| counter.crowding(*id).is_some_and(|other| other < crowding))
                    .filter(has_space)
                    .min_by_key(|id| counter.crowding(*id))
            }
            Some(_) => None,
        };
        if let Some(to_disk) = destination.filter(|id| map.is_usable(*id)) {
            row[index.get()] = to_disk;
            moves.push(PlannedMove {
                group_id,
                index,
                from,
                to_disk,
            });
        }
    }
    moves
}

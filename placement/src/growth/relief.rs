//! Takes slots off *blocked* disks, which are full although repair has more shards for them. These
//! are the shards of *stuck* slots, which are moving there, and overrides that cannot go home.
//!
//! A blocked disk gives away what it is estimated to have too much. In this order, it tries:
//!
//! 1. To redirect a stuck slot to a disk that keeps its row as wide.
//! 2. To move a whole slot to such a disk, which makes space for the stuck ones.
//! 3. To redirect a stuck slot although that narrows its row, if the slot's stripes are no worse off
//!    on any node than while it is stuck. The row is widened again when there is space.
//! 4. To move a whole slot to another disk of its node, where the overrides have gone anyway.

use super::free_space::{DiskUsage, FreeSpace};
use super::row::{RowCounter, disks_of, other_disks};
use crate::map::{ClusterMap, NodeState, Slot};
use crate::moves::PlannedMove;
use crate::spread::FailureDomains;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::limits::{PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::{DiskId, PlacementGroupId, ShardIndex};

/// A blocked disk gives away at least this fraction of its slots. Their shards are spread over all
/// its segments, and compacting those is expensive if they have less garbage.
const RELIEF_DIVISOR: usize = 16;
/// A slot with this many sources is not redirected again, since readers may have to try them all.
const SOURCES_MAX: usize = 8;

#[derive(Clone, Copy)]
enum Remedy {
    Redirect,
    MoveWholeSlot,
    RedirectAndNarrow,
    MoveWithinNode,
}

#[derive(Default)]
struct BlockedDisk<'a> {
    /// The slots that hold data, or are waiting for it.
    slots: Vec<(PlacementGroupId, ShardIndex, &'a Slot)>,
    /// Slots that are leaving the disk, and will free their space.
    outgoing_slot_count: usize,
}

pub(super) struct Relief<'a> {
    pub(super) map: &'a ClusterMap,
    pub(super) usage: &'a BTreeMap<DiskId, DiskUsage>,
    /// The slots that are moving back to one of their sources. Cancelling that move too could go on
    /// forever.
    pub(super) cancelled_slots: &'a mut BTreeSet<(PlacementGroupId, ShardIndex)>,
    pub(super) space: &'a mut FreeSpace,
}

impl<'a> Relief<'a> {
    /// Returns the moves to start now. Each is safe without the later ones. `may_start_move` admits
    /// the move of a whole slot to the given disk; redirecting adds no moving slot.
    pub(super) fn plan(self, mut may_start_move: impl FnMut(DiskId) -> bool) -> Vec<PlannedMove> {
        let map = self.map;
        let shape = map.shape();
        let domains = FailureDomains::for_eligible_disks(map);
        let mut counter = RowCounter::new(&domains);
        let mut changed_rows: BTreeMap<PlacementGroupId, [DiskId; TOTAL_SHARDS]> = BTreeMap::new();
        let mut moves = Vec::new();
        let disks = self.blocked_disks();
        let mut excess_slot_counts: Vec<usize> = disks
            .iter()
            .map(|(disk_id, disk)| self.excess_slot_count(*disk_id, disk))
            .collect();
        for remedy in [
            Remedy::Redirect,
            Remedy::MoveWholeSlot,
            Remedy::RedirectAndNarrow,
            Remedy::MoveWithinNode,
        ] {
            let moves_whole_slots =
                matches!(remedy, Remedy::MoveWholeSlot | Remedy::MoveWithinNode);
            for ((&disk_id, disk), excess_slot_count) in disks.iter().zip(&mut excess_slot_counts) {
                for &(group_id, index, slot) in &disk.slots {
                    let mut row = changed_rows
                        .get(&group_id)
                        .copied()
                        .unwrap_or_else(|| disks_of(&map.groups[group_id.0 as usize]));
                    if *excess_slot_count == 0
                        || row[index.get()] != disk_id
                        || slot.sources.is_empty() != moves_whole_slots
                        || slot.sources.len() >= SOURCES_MAX
                    {
                        continue;
                    }
                    let other_disks = other_disks(&row, index, shape);
                    counter.select(&other_disks);
                    let destination = match remedy {
                        Remedy::Redirect | Remedy::MoveWholeSlot => self
                            .space
                            .destinations()
                            .filter(|id| *id != disk_id && counter.keeps_width(disk_id, *id))
                            .find(|id| !moves_whole_slots || may_start_move(*id)),
                        Remedy::RedirectAndNarrow => self
                            .narrowing_destinations(
                                slot,
                                &other_disks,
                                !self.cancelled_slots.contains(&(group_id, index)),
                            )
                            .into_iter()
                            .min_by_key(|id| counter.crowding(*id)),
                        Remedy::MoveWithinNode => self
                            .space
                            .destinations()
                            .filter(|id| *id != disk_id && map.node_of(*id) == map.node_of(disk_id))
                            .min_by_key(|id| counter.crowding(*id))
                            .filter(|id| may_start_move(*id)),
                    };
                    let Some(to_disk) = destination else { continue };
                    if slot.sources.contains(&to_disk) {
                        self.cancelled_slots.insert((group_id, index));
                    }
                    row[index.get()] = to_disk;
                    changed_rows.insert(group_id, row);
                    self.space.add_incoming_slot(to_disk);
                    *excess_slot_count -= 1;
                    moves.push(PlannedMove {
                        group_id,
                        index,
                        from: disk_id,
                        to_disk,
                    });
                }
            }
        }
        moves
    }

    fn blocked_disks(&self) -> BTreeMap<DiskId, BlockedDisk<'a>> {
        let map = self.map;
        let blocked_ids: BTreeSet<DiskId> = self
            .usage
            .iter()
            .filter(|(id, usage)| usage.is_blocked && map.is_usable(**id))
            .map(|(id, _)| *id)
            .collect();
        let shape = map.shape();
        let mut disks: BTreeMap<DiskId, BlockedDisk<'a>> = BTreeMap::new();
        for (group_id, group) in (0..).map(PlacementGroupId).zip(&map.groups) {
            for (index, slot) in ShardIndex::all().zip(&group.slots) {
                if blocked_ids.contains(&slot.disk) {
                    if shape.stores_shard(index) || !slot.sources.is_empty() {
                        let disk = disks.entry(slot.disk).or_default();
                        disk.slots.push((group_id, index, slot));
                    }
                } else if map.is_usable(slot.disk) {
                    for source in slot.sources.iter().filter(|id| blocked_ids.contains(*id)) {
                        disks.entry(*source).or_default().outgoing_slot_count += 1;
                    }
                }
            }
        }
        disks
    }

    fn excess_slot_count(&self, disk_id: DiskId, disk: &BlockedDisk<'_>) -> usize {
        let used_bytes = self.usage.get(&disk_id).map_or(0, |usage| usage.used_bytes);
        let fitting_slot_count = used_bytes / self.space.mean_slot_bytes.max(1);
        let slot_count = disk.slots.len();
        let min_count = slot_count
            .div_ceil(RELIEF_DIVISOR)
            .saturating_sub(disk.outgoing_slot_count);
        min_count.max((slot_count as u64).saturating_sub(fitting_slot_count) as usize)
    }

    /// Returns the disks to which a stuck slot may go although its row becomes narrower.
    ///
    /// Lost shards are better rebuilt anywhere than not at all. Other shards may go to another disk
    /// of the node that was to get them, or stay on the node that has them.
    fn narrowing_destinations(
        &self,
        slot: &Slot,
        other_disks: &[DiskId],
        may_cancel: bool,
    ) -> Vec<DiskId> {
        let map = self.map;
        let has_lost_shards = has_lost_source(map, slot);
        let original_disk = slot.sources.last().copied();
        let allowed_nodes = [
            map.node_of(slot.disk),
            original_disk.and_then(|id| map.node_of(id)),
        ];
        // Cancelling a move needs no space, except for the shards written since it started.
        let cancellation =
            original_disk.filter(|id| may_cancel && map.accepts_substitute_shards(*id));
        let has_spread_rule = map.has_spread_rule();
        let keeps_spread_rule = |id: &DiskId| {
            let domain = map.spread_domain_of(*id);
            let neighbours = other_disks
                .iter()
                .filter(|id| map.spread_domain_of(**id) == domain);
            !has_spread_rule || neighbours.count() < PARITY_SHARDS
        };
        cancellation
            .into_iter()
            .chain(self.space.destinations())
            .filter(|id| *id != slot.disk)
            .filter(|id| has_lost_shards || allowed_nodes.contains(&map.node_of(*id)))
            .filter(keeps_spread_rule)
            .collect()
    }
}

/// Whether some of a slot's shards have to be reconstructed.
fn has_lost_source(map: &ClusterMap, slot: &Slot) -> bool {
    slot.sources.iter().any(|id| {
        map.disks.get(id).is_none_or(|disk| {
            let node = map.nodes.get(&disk.node);
            !disk.state.is_in_service() || node.is_none_or(|node| node.state == NodeState::Out)
        })
    })
}

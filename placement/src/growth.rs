//! Gradual rebalancing after changes that lose no data. Slots move a few at a time, so that repair
//! traffic never floods the cluster.
//!
//! Lost slots are reassigned immediately ([`crate::refill`]). For all other changes (new or
//! draining disks, new weights or racks), [`rebalance`] defines the goal, and [`next_moves`]
//! returns the next batch towards it. `next_moves` is called again with the current map when that
//! batch is repaired. [`replace_node`] and [`return_slots`] handle the two changes whose
//! destinations are known in advance.
//!
//! Invariants: the slots of one placement group move together, so that the group is never spread
//! less widely during the change than before or after it. A slot does not move again until it is
//! repaired, so that no data is copied twice. Nothing moves to a node that is down.

use crate::map::{ClusterMap, DiskState, NodeState, PlacementGroup, Slot};
use crate::moves::{Move, diff};
use crate::plan::{rebalance, slot_after_move};
use crate::redundancy::node_tolerance;
use crate::spread::{FailureDomains, ShardCounts};
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, NodeId};

/// Lower bound on the default limit of concurrent slot moves.
const CONCURRENT_MOVES_MIN: usize = 256;
/// By default, one in this many slots may be moving at once.
const CONCURRENT_MOVES_DIVISOR: usize = 32;
/// Divides the concurrency limit to give the budget of `extra_moves`.
const EXTRA_MOVES_DIVISOR: usize = 8;

/// The moves still needed to balance the map.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PendingMoves {
    /// Number of moves not yet started, including those in `next`.
    pub remaining: usize,
    /// The moves to start now.
    pub next: Vec<Move>,
}

impl ClusterMap {
    /// Returns the number of slots that are being moved or rebuilt.
    pub fn slots_moving(&self) -> usize {
        self.groups
            .iter()
            .flat_map(|row| &row.slots)
            .filter(|slot| !slot.sources.is_empty())
            .count()
    }

    /// Returns the default limit on concurrent slot moves.
    pub fn max_concurrent_moves(&self) -> usize {
        (self.groups.len() * TOTAL_SHARDS / CONCURRENT_MOVES_DIVISOR).max(CONCURRENT_MOVES_MIN)
    }
}

/// Returns the next moves, keeping about `max_concurrent` slots in motion. Placement groups that
/// tolerate the fewest node losses come first.
pub fn next_moves(map: &ClusterMap, max_concurrent: usize) -> PendingMoves {
    select_moves(
        map,
        max_concurrent.saturating_sub(map.slots_moving()),
        |_| true,
    )
}

/// Returns a few moves beyond the concurrency limit, because moves in progress may be stuck on full
/// disks or unreadable stripes. To bound their number, the extra moves go only to disks with fewer
/// incoming slots than half of an equal share of `max_concurrent`.
pub fn extra_moves(map: &ClusterMap, max_concurrent: usize) -> PendingMoves {
    let mut incoming_slots: BTreeMap<DiskId, usize> = BTreeMap::new();
    let moving_slots = map
        .groups
        .iter()
        .flat_map(|row| &row.slots)
        .filter(|slot| !slot.sources.is_empty());
    moving_slots.for_each(|slot| *incoming_slots.entry(slot.disk).or_default() += 1);
    let max_incoming = max_concurrent / 2 / map.disks.len().max(1);
    let has_few_incoming = |disk| {
        incoming_slots
            .get(&disk)
            .is_none_or(|slots| *slots < max_incoming)
    };
    select_moves(map, max_concurrent / EXTRA_MOVES_DIVISOR, has_few_incoming)
}

fn select_moves(
    map: &ClusterMap,
    mut budget: usize,
    accepts_shards: impl Fn(DiskId) -> bool,
) -> PendingMoves {
    let moves = diff(&map.groups, &rebalance(&map.groups, map));
    let remaining = moves.len();
    let mut moves_by_group: BTreeMap<_, Vec<Move>> = BTreeMap::new();
    for slot_move in moves {
        moves_by_group
            .entry(slot_move.group)
            .or_default()
            .push(slot_move);
    }
    let is_ready = |slot_move: &Move| {
        let is_repaired = map
            .placement_group(slot_move.group)
            .is_some_and(|row| row.slot(slot_move.index).sources.is_empty());
        // Moving off an unusable disk means reading ten shards instead of one. That is worth it for
        // a drain, but not for balance.
        let is_leaving = map
            .disks
            .get(&slot_move.from)
            .is_none_or(|disk| disk.state != DiskState::Up);
        is_repaired
            && accepts_shards(slot_move.to)
            && map.is_usable(slot_move.to)
            && (is_leaving || map.is_usable(slot_move.from))
    };
    let mut ready_groups: Vec<_> = moves_by_group
        .into_iter()
        .filter(|(_, moves)| moves.iter().all(is_ready))
        .collect();
    let shape = map.shape();
    ready_groups.sort_by_key(|(group, _)| {
        let disks = map
            .placement_group(*group)
            .into_iter()
            .flat_map(|row| shape.shards().map(|index| row.slot(index).disk));
        node_tolerance(disks.filter_map(|disk| map.node_of(disk)), shape)
    });
    let mut next_batch = Vec::new();
    for (_, moves) in ready_groups {
        if budget == 0 {
            break;
        }
        budget = budget.saturating_sub(moves.len());
        next_batch.extend(moves);
    }
    PendingMoves {
        remaining,
        next: next_batch,
    }
}

/// Returns the placement groups after node `to` replaces node `from`. The slots of `from` are
/// distributed over the disks of `to` by weight, and nothing else moves. If `to` has no suitable
/// disk, the groups are unchanged.
pub fn replace_node(map: &ClusterMap, from: NodeId, to: NodeId) -> Vec<PlacementGroup> {
    let replacements: Vec<_> = map
        .disks
        .iter()
        .filter(|(_, disk)| disk.node == to && disk.state != DiskState::Poisoned)
        .collect();
    let mut loads = vec![0u64; replacements.len()];
    let mut groups = map.groups.clone();
    for group in &mut groups {
        let mut assigned_counts = vec![0u64; replacements.len()];
        for slot in &mut group.slots {
            if map.node_of(slot.disk) != Some(from) {
                continue;
            }
            // Prefer different disks for the shards of one stripe, then balance slots by weight.
            let by_load = |&replacement: &usize| {
                let weight = u64::from(
                    replacements
                        .get(replacement)
                        .map_or(1, |(_, disk)| disk.weight.max(1)),
                );
                (
                    assigned_counts[replacement],
                    (loads[replacement] + 1).saturating_mul(1 << 20) / weight,
                    replacement,
                )
            };
            let Some(replacement) = (0..replacements.len()).min_by_key(by_load) else {
                return map.groups.clone();
            };
            (assigned_counts[replacement], loads[replacement]) =
                (assigned_counts[replacement] + 1, loads[replacement] + 1);
            *slot = slot_after_move(slot, *replacements[replacement].0, map);
        }
    }
    groups
}

/// Returns the placement groups after a node that was out comes back with its shards. Slots that
/// left the node and are not yet repaired elsewhere return to it, unless that would spread a group
/// over fewer failure domains.
pub fn return_slots(map: &ClusterMap, node: NodeId) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_eligible_disks(map);
    let is_on_node = |id: &_| {
        map.disks
            .get(id)
            .is_some_and(|disk| disk.node == node && disk.state == DiskState::Up)
    };
    let mut groups = map.groups.clone();
    if map
        .nodes
        .get(&node)
        .is_none_or(|node| node.state == NodeState::Out)
    {
        return groups;
    }
    for group in &mut groups {
        let mut counts = ShardCounts::new(&domains);
        group
            .slots
            .iter()
            .filter_map(|slot| domains.find(slot.disk))
            .for_each(|disk_index| counts.add(disk_index));
        for slot in &mut group.slots {
            let Some(original_disk) = slot.sources.iter().copied().find(is_on_node) else {
                continue;
            };
            let (Some(current_index), Some(previous_index)) =
                (domains.find(slot.disk), domains.find(original_disk))
            else {
                continue;
            };
            counts.remove(current_index);
            let should_return = counts.crowding(previous_index) <= counts.crowding(current_index);
            counts.add(if should_return {
                previous_index
            } else {
                current_index
            });
            if should_return {
                *slot = slot_after_move(slot, original_disk, map);
            }
        }
    }
    groups
}

impl Slot {
    /// Returns this slot after a move to `disk`.
    pub fn moved_to(&self, disk: DiskId, map: &ClusterMap) -> Self {
        slot_after_move(self, disk, map)
    }
}

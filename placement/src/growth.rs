//! Gradual rebalancing after planned changes to the cluster, such as adding or draining disks.
//! Slots move a few at a time, so that copying their shards never floods the cluster.
//!
//! Only the slots of lost disks are reassigned immediately ([`crate::reassign_lost_slots`]). New
//! disks, draining disks, and changes of weight or rack are handled gradually. [`rebalance`]
//! computes the final placement, and [`next_moves`] returns the next batch of moves towards it.
//! [`MovePlanner`] does so within the disks' free space. Once the repair service has copied the
//! shards of a batch, the caller plans again on the current map.
//!
//! Two kinds of change do not use `rebalance`, because their destinations are already known.
//! [`replace_node`] handles the replacement of a node. [`move_slots_back_to_node`] handles the
//! return of a node that was marked out.
//!
//! Invariants:
//!
//! - All moves of one placement group start together, so that during the change the group is never
//!   spread over fewer failure domains than before or after it.
//! - A slot does not move again until repair has copied its shards, so that no data is copied
//!   twice. The exception is a slot whose destination is full ([`relief`]).
//! - Nothing moves to a node that is down.

mod free_space;
mod relief;
mod row;

pub use free_space::DiskUsage;

use crate::map::{ClusterMap, DiskState, NodeState, PlacementGroup, Slot};
use crate::moves::{PlannedMove, moves_between};
use crate::plan::{rebalance, slot_after_move};
use crate::redundancy::node_tolerance;
use crate::spread::{FailureDomains, ShardCounts};
use free_space::{BlockedHistory, FreeSpace};
use relief::Relief;
use row::{RowCounter, moves_within_space};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, NodeId, PlacementGroupId, ShardIndex};

/// Lower bound on the default limit of concurrent slot moves.
const CONCURRENT_MOVES_MIN: usize = 256;
/// The default limit of concurrent moves is the total number of slots divided by this number.
const CONCURRENT_MOVES_DIVISOR: usize = 32;
/// While many slots are moving, a batch has about `max_concurrent_moves / EXTRA_MOVES_DIVISOR` moves.
const EXTRA_MOVES_DIVISOR: usize = 8;

/// The moves still needed to balance the map.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PendingMoves {
    /// Number of moves not yet started, including those in `next`.
    pub unstarted_count: usize,
    /// The moves to start now.
    pub next: Vec<PlannedMove>,
}

impl ClusterMap {
    /// Returns the number of slots that are being moved or rebuilt.
    pub fn moving_slot_count(&self) -> usize {
        self.groups
            .iter()
            .flat_map(|placement_group| &placement_group.slots)
            .filter(|slot| !slot.sources.is_empty())
            .count()
    }

    /// Returns the default limit on concurrent slot moves.
    pub fn default_max_concurrent_moves(&self) -> usize {
        (self.groups.len() * TOTAL_SHARDS / CONCURRENT_MOVES_DIVISOR).max(CONCURRENT_MOVES_MIN)
    }
}

/// Returns the next batch of moves, sized so that about `max_concurrent_moves` slots are moving at
/// once. Placement groups that tolerate the fewest node losses come first. Assumes that all disks
/// have space.
pub fn next_moves(map: &ClusterMap, max_concurrent_moves: usize) -> PendingMoves {
    select_moves(
        map,
        max_concurrent_moves.saturating_sub(map.moving_slot_count()),
        |_| true,
        &mut FreeSpace::default(),
    )
}

/// Plans one batch of moves after another, within the disks' space. Its memory only prevents futile
/// moves, so a new leader may start with a new planner.
#[derive(Default, Debug)]
pub struct MovePlanner {
    history: BlockedHistory,
    cancelled_slots: BTreeSet<(PlacementGroupId, ShardIndex)>,
    is_waiting_for_space: bool,
}

impl MovePlanner {
    /// Returns the moves to start now. Relieving blocked disks comes before rebalancing.
    ///
    /// While more than half of `max_concurrent_moves` is in use, only a few moves start, to disks
    /// with few incoming slots. They keep rebalancing going while other moves are stuck on
    /// unreadable stripes. Slots that are stuck on blocked disks do not count at all.
    pub fn plan(
        &mut self,
        map: &ClusterMap,
        usage: &BTreeMap<DiskId, DiskUsage>,
        max_concurrent_moves: usize,
    ) -> Vec<PlannedMove> {
        self.history.record(usage);
        self.cancelled_slots.retain(|(group_id, index)| {
            map.placement_group(*group_id)
                .is_some_and(|group| !group.slot(*index).sources.is_empty())
        });
        let mut space = FreeSpace::new(map, usage, &self.history);
        let is_blocked = |disk_id| usage.get(&disk_id).is_some_and(|disk| disk.is_blocked);
        let mut incoming_slot_counts: BTreeMap<DiskId, usize> = BTreeMap::new();
        for slot in map.groups.iter().flat_map(|group| &group.slots) {
            if !slot.sources.is_empty() && !is_blocked(slot.disk) {
                *incoming_slot_counts.entry(slot.disk).or_default() += 1;
            }
        }
        let mut moving_slot_count: usize = incoming_slot_counts.values().sum();
        let relief = Relief {
            map,
            usage,
            cancelled_slots: &mut self.cancelled_slots,
            space: &mut space,
        };
        let relief_moves = relief.plan(|disk_id| {
            let is_idle = max_concurrent_moves > 0 && !incoming_slot_counts.contains_key(&disk_id);
            let may_start = is_idle || moving_slot_count < max_concurrent_moves;
            if may_start {
                moving_slot_count += 1;
                *incoming_slot_counts.entry(disk_id).or_default() += 1;
            }
            may_start
        });
        if !relief_moves.is_empty() || max_concurrent_moves == 0 {
            return relief_moves;
        }
        let (move_budget, max_incoming_slots) = if moving_slot_count <= max_concurrent_moves / 2 {
            (max_concurrent_moves - moving_slot_count, usize::MAX)
        } else {
            (
                max_concurrent_moves / EXTRA_MOVES_DIVISOR,
                max_concurrent_moves / 2 / map.disks.len().max(1),
            )
        };
        let has_few_incoming_slots = |disk_id| {
            incoming_slot_counts
                .get(&disk_id)
                .is_none_or(|slot_count| *slot_count < max_incoming_slots)
        };
        let moves = select_moves(map, move_budget, has_few_incoming_slots, &mut space).next;
        self.is_waiting_for_space = space.has_delayed_a_move;
        moves
    }

    /// Whether the last plan left out moves that may start once disks have more space.
    pub fn is_waiting_for_space(&self) -> bool {
        self.is_waiting_for_space
    }
}

fn select_moves(
    map: &ClusterMap,
    mut move_budget: usize,
    is_allowed_destination: impl Fn(DiskId) -> bool,
    space: &mut FreeSpace,
) -> PendingMoves {
    let moves = moves_between(&map.groups, &rebalance(&map.groups, map));
    let unstarted_count = moves.len();
    let mut moves_by_group: BTreeMap<_, Vec<PlannedMove>> = BTreeMap::new();
    for slot_move in moves {
        moves_by_group
            .entry(slot_move.group_id)
            .or_default()
            .push(slot_move);
    }
    let is_ready = |slot_move: &PlannedMove| {
        let is_previous_move_complete =
            map.placement_group(slot_move.group_id)
                .is_some_and(|placement_group| {
                    placement_group.slot(slot_move.index).sources.is_empty()
                });
        // Moving a slot off an unusable disk means reconstructing each shard from up to ten others
        // instead of copying it. That cost is justified if the disk is being removed, but not just
        // to improve balance.
        let is_source_being_removed = map
            .disks
            .get(&slot_move.from)
            .is_none_or(|disk| disk.state != DiskState::Up);
        is_previous_move_complete
            && is_allowed_destination(slot_move.to_disk)
            && map.is_usable(slot_move.to_disk)
            && (is_source_being_removed || map.is_usable(slot_move.from))
    };
    let mut ready_groups: Vec<_> = moves_by_group
        .into_iter()
        .filter(|(_, moves)| moves.iter().all(is_ready))
        .collect();
    let shape = map.shape();
    ready_groups.sort_by_key(|(group_id, _)| {
        let disks = map
            .placement_group(*group_id)
            .into_iter()
            .flat_map(|placement_group| {
                shape.shards().map(|index| placement_group.slot(index).disk)
            });
        node_tolerance(disks.filter_map(|disk| map.spread_domain_of(disk)), shape)
    });
    let mut next_batch = Vec::new();
    let domains = FailureDomains::for_eligible_disks(map);
    let mut counter = RowCounter::new(&domains);
    for (group_id, mut moves) in ready_groups {
        if move_budget == 0 {
            break;
        }
        let has_data = |slot_move: &&PlannedMove| shape.stores_shard(slot_move.index);
        let has_space = moves.iter().filter(has_data).all(|slot_move| {
            let to_same_disk = |other: &&PlannedMove| other.to_disk == slot_move.to_disk;
            let slot_count = moves.iter().filter(has_data).filter(to_same_disk).count();
            space.accepts_optional_slots(slot_move.to_disk, slot_count)
        });
        if !has_space {
            space.has_delayed_a_move = true;
            moves = moves_within_space(map, group_id, &mut counter, space);
        }
        for slot_move in moves.iter().filter(has_data) {
            space.add_incoming_slot(slot_move.to_disk);
        }
        move_budget = move_budget.saturating_sub(moves.len());
        next_batch.extend(moves);
    }
    PendingMoves {
        unstarted_count,
        next: next_batch,
    }
}

/// Returns the placement groups after `new_node` replaces `old_node`. The old node's slots are
/// distributed over the new node's disks by weight, and nothing else moves. If the new node has no
/// suitable disk, the groups are unchanged.
pub fn replace_node(map: &ClusterMap, old_node: NodeId, new_node: NodeId) -> Vec<PlacementGroup> {
    let replacement_disks: Vec<_> = map
        .disks
        .iter()
        .filter(|(_, disk)| disk.node == new_node && disk.state != DiskState::Poisoned)
        .collect();
    let mut total_slots_per_disk = vec![0u64; replacement_disks.len()];
    let mut groups = map.groups.clone();
    for group in &mut groups {
        let mut group_slots_per_disk = vec![0u64; replacement_disks.len()];
        for slot in &mut group.slots {
            if map.node_of(slot.disk) != Some(old_node) {
                continue;
            }
            // Prefer different disks for the shards of one stripe, then balance slots by weight.
            let preference_key = |&replacement_index: &usize| {
                let weight = u64::from(
                    replacement_disks
                        .get(replacement_index)
                        .map_or(1, |(_, disk)| disk.weight.max(1)),
                );
                (
                    group_slots_per_disk[replacement_index],
                    (total_slots_per_disk[replacement_index] + 1).saturating_mul(1 << 20) / weight,
                    replacement_index,
                )
            };
            let Some(replacement_index) = (0..replacement_disks.len()).min_by_key(preference_key)
            else {
                return map.groups.clone();
            };
            (
                group_slots_per_disk[replacement_index],
                total_slots_per_disk[replacement_index],
            ) = (
                group_slots_per_disk[replacement_index] + 1,
                total_slots_per_disk[replacement_index] + 1,
            );
            *slot = slot_after_move(slot, *replacement_disks[replacement_index].0, map);
        }
    }
    groups
}

/// Returns the placement groups after a node that was marked out comes back with its shards. Slots
/// that were moved off the node move back. However, a slot stays on its new disk if its shards have
/// already been rebuilt there, or if moving back would spread its placement group over fewer
/// failure domains.
pub fn move_slots_back_to_node(map: &ClusterMap, node: NodeId) -> Vec<PlacementGroup> {
    let domains = FailureDomains::for_eligible_disks(map);
    let is_up_on_node = |id: &_| {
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
        let mut shard_counts = ShardCounts::new(&domains);
        group
            .slots
            .iter()
            .filter_map(|slot| domains.disk_index_of(slot.disk))
            .for_each(|disk_index| shard_counts.add_shard(disk_index));
        for slot in &mut group.slots {
            let Some(original_disk) = slot.sources.iter().copied().find(is_up_on_node) else {
                continue;
            };
            let (Some(current_disk_index), Some(original_disk_index)) = (
                domains.disk_index_of(slot.disk),
                domains.disk_index_of(original_disk),
            ) else {
                continue;
            };
            shard_counts.remove_shard(current_disk_index);
            let should_move_back = shard_counts.crowding(original_disk_index)
                <= shard_counts.crowding(current_disk_index);
            shard_counts.add_shard(if should_move_back {
                original_disk_index
            } else {
                current_disk_index
            });
            if should_move_back {
                *slot = slot_after_move(slot, original_disk, map);
            }
        }
    }
    groups
}

impl Slot {
    /// Returns this slot after a move to `disk`.
    pub fn moved_to(&self, disk: DiskId, map: &ClusterMap) -> Self {
        let slot = slot_after_move(self, disk, map);
        tenfour_types::invariant!(
            !slot.sources.contains(&disk) || disk == self.disk,
            "{disk} is both the home and a source of a slot"
        );
        slot
    }
}

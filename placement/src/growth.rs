//! Rebalancing after a change that loses nothing: a few slots at a time, so that repair traffic never floods the cluster.
//!
//! What a loss asks for happens at once ([`crate::refill`]). All else (targets came, are drained, weigh something else, or stand in
//! another rack) is what [`rebalance`] would make of the table: [`next_moves`] says which part of it comes next, and is asked again
//! when that part is whole, by the map as it is then. [`replace_node`] and [`return_slots`] are the two changes for which the places are known.
//!
//! Invariants: the slots of a row that have to move go together, so that on the way no row is narrower than before or after; a slot that is not whole
//! stays where it is until it is, so that what was copied is not copied again; nothing is moved to a node that is away.

use crate::map::{ClusterMap, NodeState, PlacementGroup, Slot, TargetState};
use crate::moves::{Move, diff};
use crate::plan::{rebalance, successor};
use crate::redundancy::node_tolerance;
use crate::spread::{Counts, Domains};
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{NodeId, TargetId};

/// Slots that may be on their way at once, at least; more in a large table.
const CONCURRENT_MOVES_MIN: usize = 256;
/// The part of all slots that may be on their way at once.
const CONCURRENT_MOVES_DIVISOR: usize = 32;
/// The part of those at once that begins though too many are not whole.
const EXTRA_MOVES_DIVISOR: usize = 8;

/// The moves that a change still asks for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PendingMoves {
    /// Slots that still have to begin to move, those of `next` among them.
    pub remaining: usize,
    /// Those that begin now.
    pub next: Vec<Move>,
}

impl ClusterMap {
    /// The number of slots that are not whole: on their way, or being rebuilt.
    pub fn slots_moving(&self) -> usize {
        self.groups.iter().flat_map(|row| &row.slots).filter(|slot| !slot.sources.is_empty()).count()
    }

    /// How many slots may be on their way at once, unless an operator says otherwise.
    pub fn max_concurrent_moves(&self) -> usize {
        (self.groups.len() * TOTAL_SHARDS / CONCURRENT_MOVES_DIVISOR).max(CONCURRENT_MOVES_MIN)
    }
}

/// The moves that come next while at most `limit_for` slots are on their way; the rows that survive the fewest losses first.
pub fn next_moves(map: &ClusterMap, max_concurrent: usize) -> PendingMoves {
    select_moves(map, max_concurrent.saturating_sub(map.slots_moving()), |_| true)
}

/// A few moves that do not wait for those on their way: some of these may never be whole, since their targets are full or their stripes
/// cannot be read. They go only to targets that less than half of an equal share of `limit_for` is on its way to, which bounds them.
pub fn extra_moves(map: &ClusterMap, max_concurrent: usize) -> PendingMoves {
    let mut arriving: BTreeMap<TargetId, usize> = BTreeMap::new();
    let moving = map.groups.iter().flat_map(|row| &row.slots).filter(|slot| !slot.sources.is_empty());
    moving.for_each(|slot| *arriving.entry(slot.target).or_default() += 1);
    let share = max_concurrent / 2 / map.targets.len().max(1);
    let is_idle = |target| arriving.get(&target).is_none_or(|slots| *slots < share);
    select_moves(map, max_concurrent / EXTRA_MOVES_DIVISOR, is_idle)
}

fn select_moves(map: &ClusterMap, mut budget: usize, accepts: impl Fn(TargetId) -> bool) -> PendingMoves {
    let moves = diff(&map.groups, &rebalance(&map.groups, map));
    let left = moves.len();
    let mut rows: BTreeMap<_, Vec<Move>> = BTreeMap::new();
    for step in moves {
        rows.entry(step.group).or_default().push(step);
    }
    let is_ready = |step: &Move| {
        let is_repaired = map.row(step.group).is_some_and(|row| row.slot(step.index).sources.is_empty());
        // Copied from ten others instead of one: for a drain, not for the balance.
        let is_leaving = map.targets.get(&step.from).is_none_or(|target| target.state != TargetState::Up);
        is_repaired && accepts(step.to) && map.is_usable(step.to) && (is_leaving || map.is_usable(step.from))
    };
    let mut ready: Vec<_> = rows.into_iter().filter(|(_, moves)| moves.iter().all(is_ready)).collect();
    ready.sort_by_key(|(group, _)| {
        let targets = map.row(*group).into_iter().flat_map(|row| &row.slots).map(|slot| slot.target);
        node_tolerance(targets.filter_map(|target| map.node_of(target)))
    });
    let mut next = Vec::new();
    for (_, moves) in ready {
        if budget == 0 {
            break;
        }
        budget = budget.saturating_sub(moves.len());
        next.extend(moves);
    }
    PendingMoves { remaining: left, next }
}

/// The rows after one node took the place of another: its targets get the other's slots, by their weights, and nothing else moves.
/// Without a target to take them, the rows stay as they are.
pub fn replace_node(map: &ClusterMap, from: NodeId, to: NodeId) -> Vec<PlacementGroup> {
    let replacements: Vec<_> = map
        .targets
        .iter()
        .filter(|(_, target)| target.node == to && target.state != TargetState::Poisoned)
        .collect();
    let mut loads = vec![0u64; replacements.len()];
    let mut rows = map.groups.clone();
    for row in &mut rows {
        let mut assigned = vec![0u64; replacements.len()];
        for slot in &mut row.slots {
            if map.node_of(slot.target) != Some(from) {
                continue;
            }
            // Shards of one stripe on different disks before all else; then slots by weight.
            let by_load = |&replacement: &usize| {
                let weight =
                    u64::from(replacements.get(replacement).map_or(1, |(_, target)| target.weight.max(1)));
                (
                    assigned[replacement],
                    (loads[replacement] + 1).saturating_mul(1 << 20) / weight,
                    replacement,
                )
            };
            let Some(replacement) = (0..replacements.len()).min_by_key(by_load) else {
                return map.groups.clone();
            };
            (assigned[replacement], loads[replacement]) = (assigned[replacement] + 1, loads[replacement] + 1);
            *slot = successor(slot, *replacements[replacement].0, map);
        }
    }
    rows
}

/// The rows after a node came back that was out and has its shards still: slots that left it and are not whole elsewhere yet return to
/// it, as far as no row gets narrower.
pub fn return_slots(map: &ClusterMap, node: NodeId) -> Vec<PlacementGroup> {
    let domains = Domains::for_eligible_targets(map);
    let is_on_node = |id: &_| {
        map.targets.get(id).is_some_and(|target| target.node == node && target.state == TargetState::Up)
    };
    let mut rows = map.groups.clone();
    if map.nodes.get(&node).is_none_or(|node| node.state == NodeState::Out) {
        return rows;
    }
    for row in &mut rows {
        let mut counts = Counts::new(&domains);
        row.slots.iter().filter_map(|slot| domains.find(slot.target)).for_each(|number| counts.add(number));
        for slot in &mut row.slots {
            let Some(original) = slot.sources.iter().copied().find(is_on_node) else { continue };
            let (Some(current), Some(previous)) = (domains.find(slot.target), domains.find(original)) else {
                continue;
            };
            counts.remove(current);
            let returns = counts.crowding(previous) <= counts.crowding(current);
            counts.add(if returns { previous } else { current });
            if returns {
                *slot = successor(slot, original, map);
            }
        }
    }
    rows
}

impl Slot {
    /// The slot after its move to another target.
    pub fn moved_to(&self, target: TargetId, map: &ClusterMap) -> Self {
        successor(self, target, map)
    }
}

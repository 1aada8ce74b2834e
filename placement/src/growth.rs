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

use crate::map::{ClusterMap, NodeState, PlacementGroup, Slot, TargetState};
use crate::moves::{Move, diff};
use crate::plan::{rebalance, successor};
use crate::redundancy::node_tolerance;
use crate::spread::{Counts, Domains};
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{NodeId, TargetId};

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
    let mut incoming_slots: BTreeMap<TargetId, usize> = BTreeMap::new();
    let moving = map
        .groups
        .iter()
        .flat_map(|row| &row.slots)
        .filter(|slot| !slot.sources.is_empty());
    moving.for_each(|slot| *incoming_slots.entry(slot.target).or_default() += 1);
    let share = max_concurrent / 2 / map.targets.len().max(1);
    let is_idle = |target| {
        incoming_slots
            .get(&target)
            .is_none_or(|slots| *slots < share)
    };
    select_moves(map, max_concurrent / EXTRA_MOVES_DIVISOR, is_idle)
}

fn select_moves(
    map: &ClusterMap,
    mut budget: usize,
    accepts: impl Fn(TargetId) -> bool,
) -> PendingMoves {
    let moves = diff(&map.groups, &rebalance(&map.groups, map));
    let remaining = moves.len();
    let mut rows: BTreeMap<_, Vec<Move>> = BTreeMap::new();
    for step in moves {
        rows.entry(step.group).or_default().push(step);
    }
    let is_ready = |step: &Move| {
        let is_repaired = map
            .row(step.group)
            .is_some_and(|row| row.slot(step.index).sources.is_empty());
        // Moving off an unusable disk means reading ten shards instead of one. That is worth it for
        // a drain, but not for balance.
        let is_leaving = map
            .targets
            .get(&step.from)
            .is_none_or(|target| target.state != TargetState::Up);
        is_repaired
            && accepts(step.to)
            && map.is_usable(step.to)
            && (is_leaving || map.is_usable(step.from))
    };
    let mut ready: Vec<_> = rows
        .into_iter()
        .filter(|(_, moves)| moves.iter().all(is_ready))
        .collect();
    ready.sort_by_key(|(group, _)| {
        let targets = map
            .row(*group)
            .into_iter()
            .flat_map(|row| &row.slots)
            .map(|slot| slot.target);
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
    PendingMoves { remaining, next }
}

/// Returns the placement groups after node `to` replaces node `from`. The slots of `from` are
/// distributed over the disks of `to` by weight, and nothing else moves. If `to` has no suitable
/// disk, the groups are unchanged.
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
            // Prefer different disks for the shards of one stripe, then balance slots by weight.
            let by_load = |&replacement: &usize| {
                let weight = u64::from(
                    replacements
                        .get(replacement)
                        .map_or(1, |(_, target)| target.weight.max(1)),
                );
                (
                    assigned[replacement],
                    (loads[replacement] + 1).saturating_mul(1 << 20) / weight,
                    replacement,
                )
            };
            let Some(replacement) = (0..replacements.len()).min_by_key(by_load) else {
                return map.groups.clone();
            };
            (assigned[replacement], loads[replacement]) =
                (assigned[replacement] + 1, loads[replacement] + 1);
            *slot = successor(slot, *replacements[replacement].0, map);
        }
    }
    rows
}

/// Returns the placement groups after a node that was out comes back with its shards. Slots that
/// left the node and are not yet repaired elsewhere return to it, unless that would spread a group
/// over fewer failure domains.
pub fn return_slots(map: &ClusterMap, node: NodeId) -> Vec<PlacementGroup> {
    let domains = Domains::for_eligible_targets(map);
    let is_on_node = |id: &_| {
        map.targets
            .get(id)
            .is_some_and(|target| target.node == node && target.state == TargetState::Up)
    };
    let mut rows = map.groups.clone();
    if map
        .nodes
        .get(&node)
        .is_none_or(|node| node.state == NodeState::Out)
    {
        return rows;
    }
    for row in &mut rows {
        let mut counts = Counts::new(&domains);
        row.slots
            .iter()
            .filter_map(|slot| domains.find(slot.target))
            .for_each(|number| counts.add(number));
        for slot in &mut row.slots {
            let Some(original) = slot.sources.iter().copied().find(is_on_node) else {
                continue;
            };
            let (Some(current), Some(previous)) =
                (domains.find(slot.target), domains.find(original))
            else {
                continue;
            };
            counts.remove(current);
            let should_return = counts.crowding(previous) <= counts.crowding(current);
            counts.add(if should_return { previous } else { current });
            if should_return {
                *slot = successor(slot, original, map);
            }
        }
    }
    rows
}

impl Slot {
    /// Returns this slot after a move to `disk`.
    pub fn moved_to(&self, target: TargetId, map: &ClusterMap) -> Self {
        successor(self, target, map)
    }
}

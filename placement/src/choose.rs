//! Choices that a gateway makes for one stripe: its placement group, and which targets replace absent ones.
//!
//! Nothing here waits or asks anybody: what is usable is what the map says, and what just failed is what the caller says.

use crate::map::{ClusterMap, NodeState, PlacementGroup, Target, TargetState};
use crate::mix;
use crate::spread::Crowding;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{GroupId, NodeId, ShardIndex, TargetId};

/// Rows looked at before one that is not whole is taken.
const ROWS_TRIED_MAX: u64 = 16;

impl ClusterMap {
    /// The row for a new stripe: uniformly one of those with all 14 targets usable; when none of a few tried is whole, the
    /// one of them with the most usable targets. `None` when there are no groups.
    pub fn choose_group(&self, seed: u64) -> Option<GroupId> {
        let group_count = self.groups.len() as u64;
        let usable =
            |row: &PlacementGroup| row.slots.iter().filter(|slot| self.is_usable(slot.target)).count();
        let mut best = None;
        for attempt in 0..ROWS_TRIED_MAX {
            let group = mix(&[seed, attempt]).checked_rem(group_count)?;
            let width = self.groups.get(group as usize).map_or(0, usable);
            if best.is_none_or(|(best_width, _)| width > best_width) {
                best = Some((width, GroupId(group as u32)));
            }
            if width == TOTAL_SHARDS {
                break;
            }
        }
        best.map(|(_, group)| group)
    }

    /// The shards that have to go elsewhere for a stripe on these targets to be spread as evenly over the nodes with room as can be: some, while slots are
    /// still on their way to nodes that came.
    pub fn overcrowded_shards(
        &self,
        targets: &[TargetId; TOTAL_SHARDS],
        has_space: impl Fn(TargetId) -> bool,
    ) -> Vec<ShardIndex> {
        let mut shards_by_node: BTreeMap<Option<NodeId>, Vec<ShardIndex>> = BTreeMap::new();
        for (index, target) in ShardIndex::all().zip(targets) {
            shards_by_node.entry(self.node_of(*target)).or_default().push(index);
        }
        if shards_by_node.len() == TOTAL_SHARDS {
            return Vec::new();
        }
        let open = self.targets.iter().filter(|(id, _)| self.accepts_shards(**id) && has_space(**id));
        let nodes = open.map(|(_, target)| target.node).collect::<BTreeSet<_>>().len().clamp(1, TOTAL_SHARDS);
        let mut fullest: Vec<Vec<ShardIndex>> = shards_by_node.into_values().collect();
        fullest.sort_by_key(|shards| Reverse(shards.len()));
        let even = |rank: usize| TOTAL_SHARDS / nodes + usize::from(rank < TOTAL_SHARDS % nodes);
        fullest
            .into_iter()
            .enumerate()
            .flat_map(|(rank, shards)| shards.into_iter().skip(even(rank)))
            .collect()
    }

    /// Who takes the shards of `absent`, one after the other, when the stripe's other shards are on `others`: for each the open target that
    /// keeps the stripe spread widest (a node that it does not use yet before one that it does, then racks, then targets), by chance
    /// among equals, in proportion to their weights and to the part of each that `room` says is free.
    ///
    /// Where there is no room, in that sense, nothing goes. `None` when no target is left. Whoever names a target in `others` that merely
    /// might have a shard has its node avoided as long as there are others.
    pub fn substitutes(
        &self,
        others: &[TargetId],
        absent: &[ShardIndex],
        space: impl Fn(TargetId) -> u64,
        seed: u64,
    ) -> Option<Vec<(ShardIndex, TargetId)>> {
        let location = |id: TargetId, target: &Target| {
            let node = self.nodes.get(&target.node).filter(|node| node.state == NodeState::Up)?;
            (target.state == TargetState::Up).then_some(Location {
                target: id,
                node: target.node,
                rack: &node.rack,
            })
        };
        let shares = self.targets.iter().filter_map(|(&id, target)| {
            let location = location(id, target)?;
            let share = u64::from(target.weight.max(1)).saturating_mul(space(id));
            (share > 0).then_some((location, share))
        });
        let shares: Vec<(Location<'_>, u64)> = shares.collect();
        let used = others.iter().filter_map(|other| location(*other, self.targets.get(other)?));
        let mut used: Vec<Location<'_>> = used.collect();
        absent
            .iter()
            .map(|&index| {
                let chosen = pick_least_crowded(&shares, &used, mix(&[seed, index.get() as u64]))?;
                used.push(chosen);
                Some((index, chosen.target))
            })
            .collect()
    }
}

/// A target, and its failure domains.
#[derive(Clone, Copy)]
struct Location<'a> {
    target: TargetId,
    node: NodeId,
    rack: &'a str,
}

impl Location<'_> {
    /// Shards of a stripe that are on the node, in the rack and on the target. They are counted here, since a stripe has few and a map many targets.
    fn crowding(&self, used: &[Location<'_>]) -> Crowding {
        let in_rack = used.iter().filter(|other| other.rack == self.rack);
        in_rack.fold((0, 0, 0), |(on_node, in_rack, on_target), other| {
            let (same_node, same_target) = (other.node == self.node, other.target == self.target);
            (on_node + u16::from(same_node), in_rack + 1, on_target + u16::from(same_target))
        })
    }
}

/// The least crowded of some targets with shares; among equals by chance, in proportion to their shares.
fn pick_least_crowded<'a>(
    shares: &[(Location<'a>, u64)],
    used: &[Location<'_>],
    salt: u64,
) -> Option<Location<'a>> {
    let mut tied: Vec<(Location<'a>, u64)> = Vec::new();
    let mut least = None;
    for &(location, share) in shares {
        let crowding = location.crowding(used);
        if least.is_some_and(|least| crowding > least) {
            continue;
        }
        if least != Some(crowding) {
            least = Some(crowding);
            tied.clear();
        }
        tied.push((location, share));
    }
    let total = tied.iter().fold(0, |total: u64, (_, share)| total.saturating_add(*share));
    let mut draw = salt.checked_rem(total)?;
    for (location, share) in tied {
        if draw < share {
            return Some(location);
        }
        draw -= share;
    }
    None
}

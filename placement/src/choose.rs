//! A gateway's placement choices for one stripe: its placement group, and substitutes for
//! unavailable disks.
//!
//! Nothing here blocks or does I/O. The map says which disks are usable, and the caller says which
//! have just failed.

use crate::map::{ClusterMap, NodeState, PlacementGroup, Target, TargetState};
use crate::mix;
use crate::spread::Crowding;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{GroupId, NodeId, ShardIndex, TargetId};

/// Number of placement groups sampled before settling for one with unusable disks.
const ROWS_TRIED_MAX: u64 = 16;

impl ClusterMap {
    /// Chooses the placement group for a new stripe, uniformly among groups whose 14 disks are all
    /// usable. If a few samples find none, returns the sample with the most usable disks. Returns
    /// `None` if there are no groups.
    pub fn choose_group(&self, seed: u64) -> Option<GroupId> {
        let group_count = self.groups.len() as u64;
        let usable = |row: &PlacementGroup| {
            row.slots
                .iter()
                .filter(|slot| self.is_usable(slot.target))
                .count()
        };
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

    /// Returns the shards that must be placed elsewhere to spread a stripe on these disks as evenly
    /// as possible over the nodes with space. Non-empty while slots are still moving to new nodes.
    pub fn overcrowded_shards(
        &self,
        targets: &[TargetId; TOTAL_SHARDS],
        has_space: impl Fn(TargetId) -> bool,
    ) -> Vec<ShardIndex> {
        let mut shards_by_node: BTreeMap<Option<NodeId>, Vec<ShardIndex>> = BTreeMap::new();
        for (index, target) in ShardIndex::all().zip(targets) {
            shards_by_node
                .entry(self.node_of(*target))
                .or_default()
                .push(index);
        }
        if shards_by_node.len() == TOTAL_SHARDS {
            return Vec::new();
        }
        let writable = self
            .targets
            .iter()
            .filter(|(id, _)| self.accepts_shards(**id) && has_space(**id));
        let nodes = writable
            .map(|(_, target)| target.node)
            .collect::<BTreeSet<_>>()
            .len()
            .clamp(1, TOTAL_SHARDS);
        let mut by_shard_count: Vec<Vec<ShardIndex>> = shards_by_node.into_values().collect();
        by_shard_count.sort_by_key(|shards| Reverse(shards.len()));
        let fair_share =
            |rank: usize| TOTAL_SHARDS / nodes + usize::from(rank < TOTAL_SHARDS % nodes);
        by_shard_count
            .into_iter()
            .enumerate()
            .flat_map(|(rank, shards)| shards.into_iter().skip(fair_share(rank)))
            .collect()
    }

    /// Chooses a substitute disk for each shard in `absent_shards`, given that the stripe's other
    /// shards are on `other_disks`. Each shard goes to the available disk that spreads the stripe
    /// most widely: by nodes first, then racks, then disks. Ties are broken at random, in
    /// proportion to weight times the free fraction reported by `free_fraction`.
    ///
    /// A disk for which `free_fraction` returns 0 is never chosen. Returns `None` if no disk is
    /// left. `other_disks` may include disks that only might hold a shard; their nodes are avoided
    /// while there are alternatives.
    pub fn substitutes(
        &self,
        others: &[TargetId],
        absent: &[ShardIndex],
        space: impl Fn(TargetId) -> u64,
        seed: u64,
    ) -> Option<Vec<(ShardIndex, TargetId)>> {
        let location = |id: TargetId, target: &Target| {
            let node = self
                .nodes
                .get(&target.node)
                .filter(|node| node.state == NodeState::Up)?;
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
        let used = others
            .iter()
            .filter_map(|other| location(*other, self.targets.get(other)?));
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

/// A disk and its failure domains.
#[derive(Clone, Copy)]
struct Location<'a> {
    target: TargetId,
    node: NodeId,
    rack: &'a str,
}

impl Location<'_> {
    /// Counts the stripe's shards on this node, rack and disk. Iterates over the shards, since a
    /// stripe has few shards and a map has many disks.
    fn crowding(&self, used: &[Location<'_>]) -> Crowding {
        let in_rack = used.iter().filter(|other| other.rack == self.rack);
        in_rack.fold((0, 0, 0), |(on_node, in_rack, on_target), other| {
            let (same_node, same_target) = (other.node == self.node, other.target == self.target);
            (
                on_node + u16::from(same_node),
                in_rack + 1,
                on_target + u16::from(same_target),
            )
        })
    }
}

/// Picks the least crowded disk. Ties are broken at random, in proportion to the shares.
fn pick_least_crowded<'a>(
    shares: &[(Location<'a>, u64)],
    used: &[Location<'_>],
    salt: u64,
) -> Option<Location<'a>> {
    let mut tied: Vec<(Location<'a>, u64)> = Vec::new();
    let mut min_crowding = None;
    for &(location, share) in shares {
        let crowding = location.crowding(used);
        if min_crowding.is_some_and(|min_crowding| crowding > min_crowding) {
            continue;
        }
        if min_crowding != Some(crowding) {
            min_crowding = Some(crowding);
            tied.clear();
        }
        tied.push((location, share));
    }
    let total = tied
        .iter()
        .fold(0, |total: u64, (_, share)| total.saturating_add(*share));
    let mut draw = salt.checked_rem(total)?;
    for (location, share) in tied {
        if draw < share {
            return Some(location);
        }
        draw -= share;
    }
    None
}

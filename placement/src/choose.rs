//! A gateway's placement choices for one stripe: its placement group, and substitutes for
//! unavailable disks.
//!
//! Nothing here blocks or does I/O. The map says which disks are usable, and the caller says which
//! have just failed.

use crate::map::{ClusterMap, Disk, DiskState, NodeState, PlacementGroup};
use crate::mix;
use crate::spread::Crowding;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, NodeId, PlacementGroupId, Shape, ShardIndex};

/// Number of placement groups sampled before settling for one with unusable disks.
const GROUP_SAMPLES_MAX: u64 = 16;

impl ClusterMap {
    /// Chooses the placement group for a new stripe, uniformly among groups whose 14 disks are all
    /// usable. If a few samples find none, returns the sample with the most usable disks. Returns
    /// `None` if there are no groups.
    pub fn choose_group(&self, seed: u64) -> Option<PlacementGroupId> {
        let group_count = self.groups.len() as u64;
        let count_usable_disks = |group: &PlacementGroup| {
            group
                .slots
                .iter()
                .filter(|slot| self.is_usable(slot.disk))
                .count()
        };
        let mut best_group = None;
        for attempt in 0..GROUP_SAMPLES_MAX {
            let group = mix(&[seed, attempt]).checked_rem(group_count)?;
            let usable_count = self
                .groups
                .get(group as usize)
                .map_or(0, count_usable_disks);
            if best_group.is_none_or(|(best_usable_count, _)| usable_count > best_usable_count) {
                best_group = Some((usable_count, PlacementGroupId(group as u32)));
            }
            if usable_count == TOTAL_SHARDS {
                break;
            }
        }
        best_group.map(|(_, group)| group)
    }

    /// Returns the shards that must be placed elsewhere to spread a stripe on these disks as evenly
    /// as possible over the nodes with space. Non-empty while slots are still moving to new nodes.
    pub fn overcrowded_shards(
        &self,
        disks: &[DiskId; TOTAL_SHARDS],
        shape: Shape,
        has_space: impl Fn(DiskId) -> bool,
    ) -> Vec<ShardIndex> {
        let mut shards_by_node: BTreeMap<Option<NodeId>, Vec<ShardIndex>> = BTreeMap::new();
        let total_shards = shape.total_shards();
        for index in shape.shards() {
            shards_by_node
                .entry(self.node_of(disks[index.get()]))
                .or_default()
                .push(index);
        }
        if shards_by_node.len() == total_shards {
            return Vec::new();
        }
        let writable_disks = self
            .disks
            .iter()
            .filter(|(id, _)| self.accepts_shards(**id) && has_space(**id));
        let node_count = writable_disks
            .map(|(_, disk)| disk.node)
            .collect::<BTreeSet<_>>()
            .len()
            .clamp(1, total_shards);
        let mut by_shard_count: Vec<Vec<ShardIndex>> = shards_by_node.into_values().collect();
        by_shard_count.sort_by_key(|shards| Reverse(shards.len()));
        let fair_share =
            |rank: usize| total_shards / node_count + usize::from(rank < total_shards % node_count);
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
        other_disks: &[DiskId],
        absent_shards: &[ShardIndex],
        free_fraction: impl Fn(DiskId) -> u64,
        seed: u64,
    ) -> Option<Vec<(ShardIndex, DiskId)>> {
        let locate_disk = |id: DiskId, disk: &Disk| {
            let node = self
                .nodes
                .get(&disk.node)
                .filter(|node| node.state == NodeState::Up)?;
            (disk.state == DiskState::Up).then_some(Location {
                disk: id,
                node: disk.node,
                rack: &node.rack,
            })
        };
        let shares = self.disks.iter().filter_map(|(&id, disk)| {
            let location = locate_disk(id, disk)?;
            let share = u64::from(disk.weight.max(1)).saturating_mul(free_fraction(id));
            (share > 0).then_some((location, share))
        });
        let shares: Vec<(Location<'_>, u64)> = shares.collect();
        let used_locations = other_disks
            .iter()
            .filter_map(|other| locate_disk(*other, self.disks.get(other)?));
        let mut used_locations: Vec<Location<'_>> = used_locations.collect();
        absent_shards
            .iter()
            .map(|&index| {
                let chosen_location =
                    pick_least_crowded(&shares, &used_locations, mix(&[seed, index.get() as u64]))?;
                used_locations.push(chosen_location);
                Some((index, chosen_location.disk))
            })
            .collect()
    }
}

/// A disk and its failure domains.
#[derive(Clone, Copy)]
struct Location<'a> {
    disk: DiskId,
    node: NodeId,
    rack: &'a str,
}

impl Location<'_> {
    /// Counts the stripe's shards on this node, rack and disk. Iterates over the shards, since a
    /// stripe has few shards and a map has many disks.
    fn crowding(&self, used_locations: &[Location<'_>]) -> Crowding {
        let in_rack = used_locations
            .iter()
            .filter(|other| other.rack == self.rack);
        in_rack.fold((0, 0, 0), |(on_node, in_rack, on_disk), other| {
            let (same_node, same_disk) = (other.node == self.node, other.disk == self.disk);
            (
                on_node + u16::from(same_node),
                in_rack + 1,
                on_disk + u16::from(same_disk),
            )
        })
    }
}

/// Picks the least crowded disk. Ties are broken at random, in proportion to the shares.
fn pick_least_crowded<'a>(
    shares: &[(Location<'a>, u64)],
    used_locations: &[Location<'_>],
    seed: u64,
) -> Option<Location<'a>> {
    let mut tied_candidates: Vec<(Location<'a>, u64)> = Vec::new();
    let mut min_crowding = None;
    for &(location, share) in shares {
        let crowding = location.crowding(used_locations);
        if min_crowding.is_some_and(|min_crowding| crowding > min_crowding) {
            continue;
        }
        if min_crowding != Some(crowding) {
            min_crowding = Some(crowding);
            tied_candidates.clear();
        }
        tied_candidates.push((location, share));
    }
    let total = tied_candidates
        .iter()
        .fold(0, |total: u64, (_, share)| total.saturating_add(*share));
    let mut draw = seed.checked_rem(total)?;
    for (location, share) in tied_candidates {
        if draw < share {
            return Some(location);
        }
        draw -= share;
    }
    None
}

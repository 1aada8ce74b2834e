//! Chooses where a gateway writes a stripe. First picks a placement group, which is an ordered list
//! of 14 disks, one per shard. Then picks substitutes for any of those disks that are unavailable.
//!
//! Nothing here blocks or does I/O. The cluster map determines which disks are usable, and the
//! caller excludes disks that have just failed.

use crate::hash_numbers;
use crate::map::{ClusterMap, Disk, DiskState, NodeState, PlacementGroup};
use crate::spread::Crowding;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, NodeId, PlacementGroupId, Shape, ShardIndex};

/// Maximum number of placement groups to sample when looking for a group whose disks are all
/// usable.
const GROUP_SAMPLES_MAX: u64 = 16;

impl ClusterMap {
    /// Chooses the placement group for a new stripe, uniformly among the groups whose 14 disks are
    /// all usable. If `GROUP_SAMPLES_MAX` random samples find no such group, returns the sampled
    /// group with the most usable disks. Returns `None` if there are no groups.
    pub fn choose_placement_group(&self, seed: u64) -> Option<PlacementGroupId> {
        let group_count = self.groups.len() as u64;
        let count_usable_disks = |group: &PlacementGroup| {
            group
                .slots
                .iter()
                .filter(|slot| self.is_usable(slot.disk))
                .count()
        };
        let mut best_sample = None;
        for attempt in 0..GROUP_SAMPLES_MAX {
            let group_index = hash_numbers(&[seed, attempt]).checked_rem(group_count)?;
            let usable_count = self
                .groups
                .get(group_index as usize)
                .map_or(0, count_usable_disks);
            if best_sample.is_none_or(|(best_usable_count, _)| usable_count > best_usable_count) {
                best_sample = Some((usable_count, PlacementGroupId(group_index as u32)));
            }
            if usable_count == TOTAL_SHARDS {
                break;
            }
        }
        best_sample.map(|(_, group_id)| group_id)
    }

    /// Returns the shards that should move elsewhere to spread a stripe as evenly as possible over
    /// the spread domains with free space. These are the shards that a domain would hold beyond its
    /// even share if the stripe were written to `disks`. There are such shards if nodes were added
    /// and the stripe's placement group has not been rebalanced yet.
    pub fn overcrowded_shards(
        &self,
        disks: &[DiskId; TOTAL_SHARDS],
        shape: Shape,
        has_space: impl Fn(DiskId) -> bool,
    ) -> Vec<ShardIndex> {
        let mut shards_by_domain: BTreeMap<Option<NodeId>, Vec<ShardIndex>> = BTreeMap::new();
        let shard_count = shape.total_shard_count();
        for index in shape.shards() {
            shards_by_domain
                .entry(self.spread_domain_of(disks[index.get()]))
                .or_default()
                .push(index);
        }
        if shards_by_domain.len() == shard_count {
            return Vec::new();
        }
        let writable_disks = self
            .disks
            .iter()
            .filter(|(id, _)| self.accepts_substitute_shards(**id) && has_space(**id));
        let domain_count = writable_disks
            .map(|(_, disk)| self.spread_domain_of_node(disk.node))
            .collect::<BTreeSet<_>>()
            .len()
            .clamp(1, shard_count);
        let mut shard_lists_longest_first: Vec<Vec<ShardIndex>> =
            shards_by_domain.into_values().collect();
        shard_lists_longest_first.sort_by_key(|shards| Reverse(shards.len()));
        let even_shard_share = |domain_rank: usize| {
            shard_count / domain_count + usize::from(domain_rank < shard_count % domain_count)
        };
        shard_lists_longest_first
            .into_iter()
            .enumerate()
            .flat_map(|(domain_rank, shards)| {
                shards.into_iter().skip(even_shard_share(domain_rank))
            })
            .collect()
    }

    /// Chooses a substitute disk for each shard in `shards_to_place`. Returns `None` if no disk is
    /// available.
    ///
    /// Each shard goes to the disk that spreads the stripe most evenly: over hosts first, then
    /// nodes, racks and disks. Ties are broken at random, in proportion to the disk's weight times
    /// its `free_fraction` (a relative measure of free space). A disk whose `free_fraction` is 0 is
    /// never chosen.
    ///
    /// `other_disks` are the disks that hold the stripe's other shards. The caller may also include
    /// disks where the outcome of a write is unknown, so that their nodes are avoided too.
    pub fn choose_substitutes(
        &self,
        other_disks: &[DiskId],
        shards_to_place: &[ShardIndex],
        free_fraction: impl Fn(DiskId) -> u64,
        seed: u64,
    ) -> Option<Vec<(ShardIndex, DiskId)>> {
        let location_if_up = |id: DiskId, disk: &Disk| {
            let node = self
                .nodes
                .get(&disk.node)
                .filter(|node| node.state == NodeState::Up)?;
            (disk.state == DiskState::Up).then_some(DiskLocation {
                disk: id,
                node: disk.node,
                spread_domain: self.spread_domain_of_node(disk.node),
                rack: &node.rack,
            })
        };
        let weighted_locations = self.disks.iter().filter_map(|(&id, disk)| {
            let location = location_if_up(id, disk)?;
            let selection_weight = u64::from(disk.weight.max(1)).saturating_mul(free_fraction(id));
            (selection_weight > 0).then_some((location, selection_weight))
        });
        let weighted_locations: Vec<(DiskLocation<'_>, u64)> = weighted_locations.collect();
        let used_locations = other_disks
            .iter()
            .filter_map(|disk_id| location_if_up(*disk_id, self.disks.get(disk_id)?));
        let mut used_locations: Vec<DiskLocation<'_>> = used_locations.collect();
        shards_to_place
            .iter()
            .map(|&index| {
                let chosen_location = pick_least_crowded(
                    &weighted_locations,
                    &used_locations,
                    hash_numbers(&[seed, index.get() as u64]),
                )?;
                used_locations.push(chosen_location);
                Some((index, chosen_location.disk))
            })
            .collect()
    }
}

/// A disk and its failure domains.
#[derive(Clone, Copy)]
struct DiskLocation<'a> {
    disk: DiskId,
    node: NodeId,
    spread_domain: NodeId,
    rack: &'a str,
}

impl DiskLocation<'_> {
    /// Counts the stripe's shards in each of this location's failure domains. A stripe has few
    /// shards, so scanning them is cheaper than keeping a counter for every disk in the map.
    fn count_colocated_shards(&self, used_locations: &[DiskLocation<'_>]) -> Crowding {
        used_locations.iter().fold(
            (0, 0, 0, 0),
            |(host_shards, node_shards, rack_shards, disk_shards), other| {
                (
                    host_shards + u16::from(other.spread_domain == self.spread_domain),
                    node_shards + u16::from(other.node == self.node),
                    rack_shards + u16::from(other.rack == self.rack),
                    disk_shards + u16::from(other.disk == self.disk),
                )
            },
        )
    }
}

/// Picks the disk whose failure domains hold the fewest of the stripe's shards. Ties are broken at
/// random, in proportion to each disk's weight in `weighted_locations`.
fn pick_least_crowded<'a>(
    weighted_locations: &[(DiskLocation<'a>, u64)],
    used_locations: &[DiskLocation<'_>],
    seed: u64,
) -> Option<DiskLocation<'a>> {
    let mut tied_candidates: Vec<(DiskLocation<'a>, u64)> = Vec::new();
    let mut min_crowding = None;
    for &(location, selection_weight) in weighted_locations {
        let crowding = location.count_colocated_shards(used_locations);
        if min_crowding.is_some_and(|min_crowding| crowding > min_crowding) {
            continue;
        }
        if min_crowding != Some(crowding) {
            min_crowding = Some(crowding);
            tied_candidates.clear();
        }
        tied_candidates.push((location, selection_weight));
    }
    let total_weight = tied_candidates
        .iter()
        .fold(0, |total: u64, (_, selection_weight)| {
            total.saturating_add(*selection_weight)
        });
    let mut random_offset = seed.checked_rem(total_weight)?;
    for (location, selection_weight) in tied_candidates {
        if random_offset < selection_weight {
            return Some(location);
        }
        random_offset -= selection_weight;
    }
    None
}

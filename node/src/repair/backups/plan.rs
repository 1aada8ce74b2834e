//! Decides which copies of a backup's chunk count, and which new ones to store.

use std::collections::{BTreeMap, BTreeSet};
use tenfour_placement::{ClusterMap, DiskState, NodeState};
use tenfour_types::{Digest, DiskId, NodeId, Shape, ShardIndex, StripeId};

/// One stripe of a backup, as the disks list it.
pub(super) struct Chunk {
    pub(super) stripe: StripeId,
    pub(super) shape: Shape,
    pub(super) copies: Vec<ShardCopy>,
}

#[derive(Clone, Copy)]
pub(super) struct ShardCopy {
    pub(super) index: ShardIndex,
    pub(super) disk: DiskId,
    pub(super) digest: Digest,
    pub(super) payload_bytes: u32,
}

impl Chunk {
    pub(super) fn backup_number(&self) -> u64 {
        self.stripe.lease.0
    }

    pub(super) fn copies_of(&self, index: ShardIndex) -> impl Iterator<Item = &ShardCopy> {
        self.copies.iter().filter(move |copy| copy.index == index)
    }

    pub(super) fn missing_shards(&self) -> impl Iterator<Item = ShardIndex> {
        let shards = self.shape.shards();
        shards.filter(|index| self.copies_of(*index).next().is_none())
    }

    /// Returns how many more shards may be lost, or `None` if the chunk is unreadable.
    pub(super) fn spare_shard_count(&self) -> Option<usize> {
        (self.shape.total_shard_count() - self.missing_shards().count())
            .checked_sub(self.shape.data_shard_count())
    }

    /// Chooses one copy of each shard that has any, such that they are widely spread over disks that
    /// stay in the cluster.
    pub(super) fn best_copies(&self, map: &ClusterMap) -> Vec<(ShardIndex, DiskId)> {
        let mut indexes: Vec<ShardIndex> = self.shape.shards().collect();
        // Shards that leave no choice come first.
        indexes.sort_by_cached_key(|index| {
            let copies = self.copies_of(*index);
            copies.filter(|copy| is_staying(map, copy.disk)).count()
        });
        let mut chosen: Vec<(ShardIndex, DiskId)> = Vec::new();
        for index in indexes {
            let disks = self.copies_of(index).map(|copy| copy.disk);
            let best_disk = disks.min_by_key(|disk| {
                let staying = chosen.iter().filter(|(_, other)| is_staying(map, *other));
                let in_domain = staying.filter(|(_, other)| {
                    map.spread_domain_of(*other) == map.spread_domain_of(*disk)
                });
                let on_node = in_domain
                    .clone()
                    .filter(|(_, other)| map.node_of(*other) == map.node_of(*disk));
                (
                    !is_staying(map, *disk),
                    in_domain.count(),
                    on_node.count(),
                    *disk,
                )
            });
            chosen.extend(best_disk.map(|disk| (index, disk)));
        }
        chosen
    }
}

/// Whether a disk is expected to keep its shards, even if its node is down now.
pub(super) fn is_staying(map: &ClusterMap, disk_id: DiskId) -> bool {
    map.disks.get(&disk_id).is_some_and(|disk| {
        let node = map.nodes.get(&disk.node);
        matches!(disk.state, DiskState::Up | DiskState::Held)
            && node.is_some_and(|node| node.state != NodeState::Out)
    })
}

pub(super) struct Planner<'a> {
    map: &'a ClusterMap,
    /// The number of spread domains (hosts or nodes) over which a chunk should be spread, at least 1.
    domain_count: usize,
    /// The number of domains with a disk that stays, but whose shards are unknown.
    unreachable_domain_count: usize,
}

impl<'a> Planner<'a> {
    pub(super) fn new(map: &'a ClusterMap, unreachable_disks: &[DiskId]) -> Self {
        let count_domains = |is_selected: &dyn Fn(DiskId, DiskState) -> bool| {
            let disks = map.disks.iter();
            disks
                .filter(|(id, disk)| is_staying(map, **id) && is_selected(**id, disk.state))
                .map(|(_, disk)| map.spread_domain_of_node(disk.node))
                .collect::<BTreeSet<NodeId>>()
                .len()
        };
        Self {
            map,
            domain_count: count_domains(&|_, state| state == DiskState::Up).max(1),
            unreachable_domain_count: count_domains(&|id, _| unreachable_disks.contains(&id)),
        }
    }

    /// Returns the shards to store and their disks: those that are missing, that are only on disks
    /// that leave, or that crowd a domain. Of a backup that is not complete, shards are only taken off
    /// disks that leave. A disk whose weight is 0 gets nothing.
    pub(super) fn new_copies(
        &self,
        chunk: &Chunk,
        is_complete: bool,
        weight_of: impl Fn(DiskId) -> u64,
    ) -> Vec<(ShardIndex, DiskId)> {
        let (kept, leaving): (Vec<_>, Vec<_>) = chunk
            .best_copies(self.map)
            .into_iter()
            .partition(|(_, disk)| is_staying(self.map, *disk));
        let mut indexes: Vec<ShardIndex> = leaving.iter().map(|(index, _)| *index).collect();
        // Like other shards, those that a node may bring back are not rebuilt.
        let shards_per_domain = chunk.shape.total_shard_count().div_ceil(self.domain_count);
        let missing_count = chunk.missing_shards().count();
        if is_complete
            && chunk.spare_shard_count().is_some()
            && missing_count > shards_per_domain * self.unreachable_domain_count
        {
            indexes.extend(chunk.missing_shards());
        }
        if !indexes.is_empty() {
            self.choose_disks(chunk, &kept, &indexes, &weight_of)
        } else if is_complete && missing_count == 0 {
            self.spread(chunk, kept, &weight_of)
        } else {
            Vec::new()
        }
    }

    fn choose_disks(
        &self,
        chunk: &Chunk,
        kept: &[(ShardIndex, DiskId)],
        indexes: &[ShardIndex],
        weight_of: &dyn Fn(DiskId) -> u64,
    ) -> Vec<(ShardIndex, DiskId)> {
        let other_disks: Vec<DiskId> = kept.iter().map(|(_, disk)| *disk).collect();
        let seed = chunk.backup_number().rotate_left(32) ^ chunk.stripe.counter;
        self.map
            .choose_substitutes(&other_disks, indexes, weight_of, seed)
            .unwrap_or_default()
    }

    /// Takes shards off the most crowded domain for as long as that evens out the spread.
    fn spread(
        &self,
        chunk: &Chunk,
        mut kept: Vec<(ShardIndex, DiskId)>,
        weight_of: &dyn Fn(DiskId) -> u64,
    ) -> Vec<(ShardIndex, DiskId)> {
        let mut new_copies = Vec::new();
        loop {
            let mut counts: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
            for (_, disk) in &kept {
                *counts.entry(self.map.spread_domain_of(*disk)).or_default() += 1;
            }
            let count_at = |disk| {
                counts
                    .get(&self.map.spread_domain_of(disk))
                    .copied()
                    .unwrap_or(0)
            };
            let lowest_count = match counts.values().min() {
                Some(count) if counts.len() >= self.domain_count => *count,
                _ => 0,
            };
            kept.sort_by_key(|(_, disk)| count_at(*disk));
            let Some((index, old_disk)) = kept
                .pop()
                .filter(|(_, disk)| count_at(*disk) > lowest_count + 1)
            else {
                return new_copies;
            };
            // A domain never gets a second copy of a shard, so the passes come to an end.
            let is_improvement = |(_, disk): &(ShardIndex, DiskId)| {
                let mut copies = chunk.copies_of(index);
                count_at(*disk) + 1 < count_at(old_disk)
                    && copies.all(|copy| {
                        self.map.spread_domain_of(copy.disk) != self.map.spread_domain_of(*disk)
                    })
            };
            let mut choice = self.choose_disks(chunk, &kept, &[index], weight_of);
            let Some(new_copy) = choice.pop().filter(is_improvement) else {
                return new_copies;
            };
            kept.push(new_copy);
            new_copies.push(new_copy);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tenfour_metadata_client::backup::{chunk_stripe_id, stripe_id_with_shape};
    use tenfour_placement::{Disk, Node, node_tolerance};

    /// Builds a map in which node *n* has the disk *n*.
    pub(in crate::repair::backups) fn map_of(node_count: u32) -> ClusterMap {
        let mut map = ClusterMap::default();
        for number in 1..=node_count {
            let node = Node {
                endpoints: Vec::new(),
                rack: "rack".to_owned(),
                state: NodeState::Up,
            };
            let disk = Disk {
                node: NodeId(number),
                weight: 1,
                state: DiskState::Up,
            };
            map.nodes.insert(NodeId(number), node);
            map.disks.insert(DiskId(number), disk);
        }
        map
    }

    /// Builds an 8+4 chunk that was spread over disks 1 to 3, of which `disks` are listed.
    pub(in crate::repair::backups) fn chunk_on(
        backup_number: u64,
        chunk_number: u64,
        disks: &[u32],
    ) -> Chunk {
        let shape = Shape::new(8).unwrap();
        let mut chunk = Chunk {
            stripe: stripe_id_with_shape(chunk_stripe_id(backup_number, chunk_number), shape),
            shape,
            copies: Vec::new(),
        };
        let locations = shape
            .shards()
            .zip([1, 2, 3].map(DiskId).into_iter().cycle());
        add_copies(
            &mut chunk,
            locations.filter(|(_, disk)| disks.contains(&disk.0)),
        );
        chunk
    }

    fn add_copies(chunk: &mut Chunk, locations: impl IntoIterator<Item = (ShardIndex, DiskId)>) {
        let copies = locations.into_iter().map(|(index, disk)| ShardCopy {
            index,
            disk,
            digest: Digest([0; 16]),
            payload_bytes: 64,
        });
        chunk.copies.extend(copies);
    }

    fn destinations(planner: &Planner<'_>, chunk: &Chunk, is_complete: bool) -> Vec<u32> {
        let new_copies = planner.new_copies(chunk, is_complete, |_| 1);
        new_copies.iter().map(|(_, disk)| disk.0).collect()
    }

    #[test]
    fn shards_leave_a_draining_disk_even_before_the_backup_is_complete() {
        let mut map = map_of(4);
        map.disks.get_mut(&DiskId(2)).unwrap().state = DiskState::Draining;
        let planner = Planner::new(&map, &[]);
        let mut chunk = chunk_on(1, 1, &[1, 2, 3]);
        assert_eq!(destinations(&planner, &chunk, false), [4; 4]);
        let new_copies = planner.new_copies(&chunk, true, |_| 1);
        add_copies(&mut chunk, new_copies);
        assert!(destinations(&planner, &chunk, true).is_empty());
    }

    #[test]
    fn missing_shards_are_rebuilt_unless_their_node_may_return() {
        let map = map_of(3);
        let chunk = chunk_on(1, 1, &[1, 3]);
        let planner = Planner::new(&map, &[]);
        assert_eq!(destinations(&planner, &chunk, true), [2; 4]);
        assert!(destinations(&planner, &chunk, false).is_empty());
        assert!(destinations(&planner, &chunk_on(1, 1, &[1]), true).is_empty());
        assert!(planner.new_copies(&chunk, true, |_| 0).is_empty());
        let waiting_planner = Planner::new(&map, &[DiskId(2)]);
        assert!(destinations(&waiting_planner, &chunk, true).is_empty());
    }

    #[test]
    fn chunk_is_spread_over_new_nodes_once() {
        for (node_count, new_copy_count, tolerance) in [(3, 0, 1), (6, 6, 2), (20, 9, 4)] {
            let map = map_of(node_count);
            let planner = Planner::new(&map, &[]);
            let mut chunk = chunk_on(1, 1, &[1, 2, 3]);
            let new_copies = planner.new_copies(&chunk, true, |_| 1);
            assert_eq!(new_copies.len(), new_copy_count);
            add_copies(&mut chunk, new_copies);
            assert!(destinations(&planner, &chunk, true).is_empty());
            let copies = chunk.best_copies(&map).into_iter();
            let nodes = copies.filter_map(|(_, disk)| map.node_of(disk));
            assert_eq!(node_tolerance(nodes, chunk.shape), Some(tolerance));
        }
    }
}

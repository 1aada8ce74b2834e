//! Decides which misplaced shards may stay where they are, and which should move.
//!
//! A shard that is not on its home disk is *misplaced*. A stripe's *tolerance* is the number of
//! node losses that it survives.
//!
//! A misplaced shard moves back to its home disk as soon as that disk has space. Until then, many
//! shards of one stripe may be concentrated on a few nodes, where they can be lost together.
//!
//! If hosts are failure domains, all nodes of a host count as one node here.

use crate::map::{ClusterMap, DiskState, NodeState};
use crate::redundancy::node_tolerance;
use std::collections::BTreeMap;
use tenfour_types::limits::{PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::{DiskId, NodeId, PlacementOverride, ShardIndex, StripeRow};

impl ClusterMap {
    /// Whether a misplaced shard should stay where it is instead of returning to its home disk. It
    /// stays while its home node is crowded with other shards of the stripe, or if all of these hold:
    ///
    /// - The stripe's tolerance would drop with all its shards on their home disks. This can happen
    ///   while slots are moving to new nodes.
    /// - That lower tolerance is also below what placement groups will reach after rebalancing.
    /// - The shard's current disk still accepts shards.
    pub fn should_stay_misplaced(&self, row: &StripeRow, index: ShardIndex) -> bool {
        let Some(current_disk) = row.override_for(index) else {
            return false;
        };
        // A node that is only down is expected to return with the shard.
        let keeps_shards =
            !self.needs_rebuild(current_disk) && self.disks[&current_disk].state == DiskState::Up;
        if keeps_shards && self.is_home_node_crowded(row, index) {
            return true;
        }
        if !self.accepts_substitute_shards(current_disk) {
            return false;
        }
        let home_nodes = row
            .shards()
            .filter_map(|index| self.spread_domain_of(self.home_disk_of(row, index)?));
        let home_tolerance = node_tolerance(home_nodes, row.shape());
        // A stripe with fewer than 10 data shards may by chance have a higher tolerance than any
        // placement group can reach. The comparison with `attainable_node_tolerance` ensures that
        // such a stripe's shards still return to their home disks.
        home_tolerance < self.redundancy(row).node_tolerance
            && home_tolerance < Some(self.attainable_node_tolerance())
    }

    /// Whether a shard's return would leave more shards on one node than the stripe can lose, and
    /// another shard could return first without doing so. If none could, waiting would never end.
    fn is_home_node_crowded(&self, row: &StripeRow, index: ShardIndex) -> bool {
        let home_node = |index| self.spread_domain_of(self.home_disk_of(row, index)?);
        let current_node = |index| match row.override_for(index) {
            Some(disk) => self.spread_domain_of(disk),
            None => home_node(index),
        };
        let has_room = |index| {
            let node = home_node(index);
            // Shards with the same home node return together, so the lower indexes count as there.
            let is_on_node = |other: &ShardIndex| {
                *other != index
                    && (current_node(*other) == node || *other < index && home_node(*other) == node)
            };
            row.shards().filter(is_on_node).count() < PARITY_SHARDS
        };
        let changes_node = |index| current_node(index) != home_node(index);
        let home_nodes = row.shards().filter_map(home_node);
        changes_node(index)
            && !has_room(index)
            && node_tolerance(home_nodes, row.shape()) > Some(0)
            && row
                .shards()
                .any(|other| changes_node(other) && has_room(other))
    }

    /// Whether the stripe's tolerance would drop if the slot at `index` completed its move now.
    ///
    /// That happens if the slot's new disk is on a node that also holds a misplaced shard. The
    /// caller should then wait until that shard is back on its home disk.
    ///
    /// Returns false if no misplaced shard can return to its home disk, because waiting would not
    /// help. For example, a shard cannot return if `accepts_shards` is false for its home disk.
    pub fn move_reduces_tolerance(
        &self,
        row: &StripeRow,
        index: ShardIndex,
        accepts_shards: impl Fn(DiskId) -> bool,
    ) -> bool {
        let can_return_home = |shard_override: &PlacementOverride| {
            self.home_disk_of(row, shard_override.index)
                .is_some_and(|home_disk| self.is_usable(home_disk) && accepts_shards(home_disk))
                && !self.should_stay_misplaced(row, shard_override.index)
        };
        if row.override_for(index).is_some() || !row.overrides.iter().any(can_return_home) {
            return false;
        }
        let tolerance_after_moves = |is_move_complete: &dyn Fn(ShardIndex) -> bool| {
            let disk_of_shard = |index| match row.override_for(index) {
                None if is_move_complete(index) => self.home_disk_of(row, index),
                Some(override_disk) => Some(override_disk),
                None => {
                    self.disk_counted_for_redundancy(self.placement_group(row.group)?.slot(index))
                }
            };
            let shard_disks = row
                .shards()
                .filter_map(disk_of_shard)
                .filter(|disk| self.is_usable(*disk));
            node_tolerance(
                shard_disks.filter_map(|disk| self.spread_domain_of(disk)),
                row.shape(),
            )
        };
        // The placement group's other moves may complete before or after this one, so take the
        // worse of the two cases.
        tolerance_after_moves(&|other_index| other_index == index)
            .min(tolerance_after_moves(&|_| true))
            < tolerance_after_moves(&|_| false)
    }

    /// Returns new disks for misplaced shards that cannot return to their home disks. The result is
    /// empty unless the moves leave the stripe with fewer missing shards, or let it survive more
    /// node losses. The same map and `has_space` always give the same result.
    pub fn plan_misplaced_shard_moves(
        &self,
        row: &StripeRow,
        has_space: impl Fn(DiskId) -> bool,
    ) -> Vec<(ShardIndex, DiskId)> {
        let redundancy_before = self.redundancy(row);
        let cannot_return_home = |shard_override: &&PlacementOverride| {
            !self
                .home_disk_of(row, shard_override.index)
                .is_some_and(|home_disk| {
                    self.accepts_substitute_shards(home_disk) && has_space(home_disk)
                })
        };
        let movable_shards: Vec<ShardIndex> = row
            .overrides
            .iter()
            .filter(cannot_return_home)
            .map(|shard_override| shard_override.index)
            .collect();
        let mut row = row.clone();
        let mut moves = BTreeMap::new();
        for _ in 0..TOTAL_SHARDS {
            let Some((index, destination)) =
                self.next_misplaced_shard_move(&row, &movable_shards, &has_space)
            else {
                break;
            };
            moves.insert(index, destination);
            row.overrides
                .iter_mut()
                .filter(|shard_override| shard_override.index == index)
                .for_each(|shard_override| shard_override.disk = destination);
        }
        let redundancy_after = self.redundancy(&row);
        let improves_redundancy = redundancy_after.missing_count < redundancy_before.missing_count
            || redundancy_after.node_tolerance > redundancy_before.node_tolerance;
        if improves_redundancy {
            moves.into_iter().collect()
        } else {
            Vec::new()
        }
    }

    /// Whether a disk is lost, so that its shards must be rebuilt elsewhere. A disk is not lost
    /// while its node is only down, and not yet marked out.
    fn needs_rebuild(&self, disk: DiskId) -> bool {
        self.disks.get(&disk).is_none_or(|disk| {
            matches!(disk.state, DiskState::Poisoned | DiskState::Out)
                || self
                    .nodes
                    .get(&disk.node)
                    .is_none_or(|node| node.state == NodeState::Out)
        })
    }

    /// Picks the next shard to move, and its destination. Shards on lost disks come first, and may
    /// go to any disk. Otherwise the shard comes from the node that holds the most shards of this
    /// stripe. That shard moves only if the destination node holds at least two shards fewer.
    fn next_misplaced_shard_move(
        &self,
        row: &StripeRow,
        movable_shards: &[ShardIndex],
        has_space: impl Fn(DiskId) -> bool,
    ) -> Option<(ShardIndex, DiskId)> {
        let disk_of_shard = |index| {
            self.shard_locations(row, index)
                .next()
                .filter(|disk| !self.needs_rebuild(*disk))
        };
        let mut shards_per_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        let shard_nodes = row
            .shards()
            .filter_map(|index| self.spread_domain_of(disk_of_shard(index)?));
        shard_nodes.for_each(|node| *shards_per_node.entry(node).or_default() += 1);
        let colocated_shard_count = |index: ShardIndex| {
            disk_of_shard(index)
                .and_then(|disk| self.spread_domain_of(disk))
                .and_then(|node| shards_per_node.get(&node))
                .copied()
        };
        let index = movable_shards.iter().copied().max_by_key(|index| {
            (
                disk_of_shard(*index).is_none(),
                colocated_shard_count(*index),
                *index,
            )
        })?;
        let other_disks: Vec<DiskId> = row
            .shards()
            .filter(|other_index| *other_index != index)
            .filter_map(disk_of_shard)
            .collect();
        let free_fraction = |disk| u64::from(has_space(disk));
        let (_, destination) = self
            .choose_substitutes(&other_disks, &[index], free_fraction, row.id.counter)?
            .first()
            .copied()?;
        let shards_on_destination = self
            .spread_domain_of(destination)
            .and_then(|node| shards_per_node.get(&node))
            .copied()
            .unwrap_or(0);
        colocated_shard_count(index)
            .is_none_or(|colocated_count| shards_on_destination + 1 < colocated_count)
            .then_some((index, destination))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{add_nodes, sample_stripe};
    use crate::map::{DiskState, NodeState};
    use crate::{plan, rebalance};
    use tenfour_types::{Digest, Epoch, LeaseId, MetaGroupId, PlacementGroupId, StripeId};

    /// Returns a stripe whose shards are placed round-robin on the given nodes.
    fn stripe_on_nodes(map: &ClusterMap, node_ids: &[u32]) -> StripeRow {
        let mut row = sample_stripe(7);
        let make_override = |index: ShardIndex| PlacementOverride {
            index,
            disk: DiskId(node_ids[index.get() % node_ids.len()]),
        };
        row.overrides = ShardIndex::all()
            .map(make_override)
            .filter(|shard_override| {
                map.home_disk_of(&row, shard_override.index) != Some(shard_override.disk)
            })
            .collect();
        row
    }

    #[test]
    fn misplaced_shards_spread_over_nodes_with_space() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=14);
        map.groups = plan(&map, 1);
        let concentrated_stripe = stripe_on_nodes(&map, &[12, 13, 14]);
        assert_eq!(map.redundancy(&concentrated_stripe).node_tolerance, Some(0));
        let move_count_and_tolerance = |map: &ClusterMap, has_space: &dyn Fn(DiskId) -> bool| {
            let mut row = concentrated_stripe.clone();
            let moves = map.plan_misplaced_shard_moves(&row, has_space);
            for (index, destination) in &moves {
                assert!(has_space(*destination));
                let mut overrides = row.overrides.iter_mut();
                overrides
                    .find(|shard_override| shard_override.index == *index)
                    .expect("only misplaced shards may move")
                    .disk = *destination;
            }
            (moves.len(), map.redundancy(&row).node_tolerance)
        };
        assert_eq!(
            move_count_and_tolerance(&map, &|disk| disk.0 > 11),
            (0, Some(0)),
            "no shard should move if no other disk has space"
        );
        assert_eq!(
            move_count_and_tolerance(&map, &|_| true),
            (0, Some(0)),
            "shards that can return home should not move elsewhere"
        );
        add_nodes(&mut map, 15..=18);
        let (move_count, tolerance) = move_count_and_tolerance(&map, &|disk| disk.0 > 11);
        assert!(
            move_count < 14 && tolerance == Some(2),
            "{move_count} {tolerance:?}"
        );
        assert_eq!(
            move_count_and_tolerance(&map, &|disk| disk.0 == 15).1,
            Some(1)
        );
    }

    #[test]
    fn lost_misplaced_shard_is_rebuilt_elsewhere_if_home_is_full() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=14);
        map.groups = plan(&map, 1);
        add_nodes(&mut map, 15..=17);
        let id = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter: 7,
        };
        let mut row = StripeRow {
            id,
            ..stripe_on_nodes(&map, &[1])
        };
        let index = ShardIndex::new(3).unwrap();
        row.overrides = vec![PlacementOverride {
            index,
            disk: DiskId(15),
        }];
        let home_disk = map.home_disk_of(&row, index).unwrap();
        let plan_moves =
            |map: &ClusterMap| map.plan_misplaced_shard_moves(&row, |disk| disk != home_disk);
        assert_eq!(plan_moves(&map), []);
        map.nodes.get_mut(&NodeId(15)).unwrap().state = NodeState::Down;
        assert_eq!(
            plan_moves(&map),
            [],
            "shards on a node that is down but not out must not move"
        );
        for disk_state in [DiskState::Poisoned, DiskState::Out] {
            map.nodes.get_mut(&NodeId(15)).unwrap().state = NodeState::Up;
            map.disks.get_mut(&DiskId(15)).unwrap().state = disk_state;
            let moves = plan_moves(&map);
            assert!(
                matches!(moves[..], [(moved_index, DiskId(16 | 17))] if moved_index == index),
                "{moves:?}"
            );
            assert_eq!(
                map.plan_misplaced_shard_moves(&row, |_| true),
                [],
                "a shard that can return home should not move elsewhere"
            );
            // The shard also moves when only one disk has space.
            assert_eq!(
                map.plan_misplaced_shard_moves(&row, |disk| disk == DiskId(16)),
                [(index, DiskId(16))]
            );
        }
    }

    #[test]
    fn shard_stays_misplaced_if_returning_home_reduces_tolerance() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=3);
        map.groups = plan(&map, 1);
        add_nodes(&mut map, 4..=14);
        let spread_stripe = stripe_on_nodes(&map, &(1..=14).collect::<Vec<_>>());
        let misplaced_index = spread_stripe.overrides[0].index;
        assert!(map.should_stay_misplaced(&spread_stripe, misplaced_index));
        map.groups = plan(&map, 1);
        let replanned_stripe = stripe_on_nodes(&map, &(1..=14).collect::<Vec<_>>());
        assert!(replanned_stripe.overrides.iter().all(|shard_override| {
            !map.should_stay_misplaced(&replanned_stripe, shard_override.index)
        }));
    }

    #[test]
    fn shard_does_not_return_to_a_node_that_holds_four_others() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=14);
        map.groups = plan(&map, 1);
        let mut row = stripe_on_nodes(&map, &[1]);
        let home_disks: Vec<DiskId> = ShardIndex::all()
            .map(|index| map.home_disk_of(&row, index).unwrap())
            .collect();
        let shard = |index| ShardIndex::new(index).unwrap();
        // Shard 0 is on another node, and shards 1 to 4 are on its home node.
        row.overrides = (0..5)
            .map(|index| PlacementOverride {
                index: shard(index),
                disk: home_disks[if index == 0 { 13 } else { 0 }],
            })
            .collect();
        assert!(map.should_stay_misplaced(&row, shard(0)));
        assert!((1..5).all(|index| !map.should_stay_misplaced(&row, shard(index))));
        let current_node = map.node_of(home_disks[13]).unwrap();
        for (state, should_stay) in [(NodeState::Down, true), (NodeState::Out, false)] {
            let mut map = map.clone();
            map.nodes.get_mut(&current_node).unwrap().state = state;
            assert_eq!(map.should_stay_misplaced(&row, shard(0)), should_stay);
        }
        row.overrides.pop();
        assert!(!map.should_stay_misplaced(&row, shard(0)));
    }

    /// Scenario: a node fails while stripes are being written, and rejoins in another rack.
    /// Rebalancing then moves one slot of each placement group.
    #[test]
    fn slot_move_waits_if_completing_it_reduces_tolerance() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=4);
        let set_rack = |map: &mut ClusterMap, node_id: u32, rack: &str| {
            rack.clone_into(&mut map.nodes.get_mut(&NodeId(node_id)).unwrap().rack);
        };
        [(1, "a"), (2, "b"), (3, "c"), (4, "a")]
            .iter()
            .for_each(|(node_id, rack)| set_rack(&mut map, *node_id, rack));
        map.groups = plan(&map, 64);
        let old_map = map.clone();
        set_rack(&mut map, 1, "b");
        map.groups = rebalance(&map.groups, &map);
        let mut reduced_tolerance_count = 0;
        for group in (0..64).map(PlacementGroupId) {
            let id = StripeId {
                meta_group: MetaGroupId(1),
                lease: LeaseId(1),
                counter: 7,
            };
            let digests = [Digest([0; 16]); 14];
            let epoch = Epoch(1);
            let stripe_at_home = StripeRow {
                id,
                group,
                epoch,
                data_bytes: 1,
                live_bytes: 1,
                digests,
                overrides: Vec::new(),
            };
            let is_on_node_1 = |index: &ShardIndex| {
                [&old_map, &map]
                    .iter()
                    .all(|map| map.home_disk_of(&stripe_at_home, *index) == Some(DiskId(1)))
            };
            let index = ShardIndex::all().find(is_on_node_1).unwrap();
            // The stripe's other shards were stored on their home disks, before the node failed.
            let other_indexes = ShardIndex::all().filter(|other_index| *other_index != index);
            let other_disks: Vec<DiskId> = other_indexes
                .filter_map(|other_index| old_map.home_disk_of(&stripe_at_home, other_index))
                .collect();
            let free_fraction = |disk| u64::from(disk != DiskId(1));
            let (_, disk) = old_map
                .choose_substitutes(&other_disks, &[index], free_fraction, 7)
                .unwrap()[0];
            let row = StripeRow {
                overrides: vec![PlacementOverride { index, disk }],
                ..stripe_at_home.clone()
            };
            for moving_index in ShardIndex::all()
                .filter(|index| !map.groups[group.0 as usize].slot(*index).sources.is_empty())
            {
                if !map.move_reduces_tolerance(&row, moving_index, |_| true) {
                    continue;
                }
                reduced_tolerance_count += 1;
                let mut map_after_move = map.clone();
                map_after_move.groups[group.0 as usize].slots[moving_index.get()]
                    .sources
                    .clear();
                assert_eq!(
                    (
                        map.redundancy(&row).node_tolerance,
                        map_after_move.redundancy(&row).node_tolerance
                    ),
                    (Some(1), Some(0))
                );
                assert!(
                    !map.move_reduces_tolerance(&stripe_at_home, moving_index, |_| true),
                    "a stripe without misplaced shards must not delay the move"
                );
                assert!(
                    !map.move_reduces_tolerance(&row, moving_index, |_| false),
                    "the move must not wait for a misplaced shard whose home disk is full"
                );
            }
        }
        assert!(
            reduced_tolerance_count > 0,
            "with only four nodes, some slot move should reduce the tolerance"
        );
    }
}

//! Decides which misplaced shards (those not on their slot's disk) may stay where they are, and
//! which should move.
//!
//! A shard returns to its slot's disk, its home, as soon as that disk has space. Until then, many
//! shards of one stripe may be concentrated on a few nodes, and be lost together.

use crate::map::{ClusterMap, NodeState, TargetState};
use crate::redundancy::node_tolerance;
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{NodeId, Override, ShardIndex, StripeRow, TargetId};

impl ClusterMap {
    /// Whether a misplaced shard should stay where it is: its current disk still accepts shards,
    /// and the stripe would tolerate fewer node losses with all shards at home. This can happen
    /// while slots are moving to new nodes.
    pub fn should_stay_misplaced(&self, row: &StripeRow, index: ShardIndex) -> bool {
        let homes = ShardIndex::all().filter_map(|index| self.node_of(self.home(row, index)?));
        row.override_for(index)
            .is_some_and(|misplaced| self.accepts_shards(misplaced))
            && node_tolerance(homes) < self.redundancy(row).survives
    }

    /// Whether marking a moving slot as repaired now would reduce the number of node losses that
    /// the stripe survives. The slot's new disk may be on a node that also holds a misplaced shard,
    /// until that shard returns home. Misplaced shards whose homes accept no shards (according to
    /// `accepts_shards`) are not waited for.
    pub fn move_reduces_tolerance(
        &self,
        row: &StripeRow,
        index: ShardIndex,
        accepts: impl Fn(TargetId) -> bool,
    ) -> bool {
        let can_return_home = |misplaced: &Override| {
            self.home(row, misplaced.index)
                .is_some_and(|home| self.is_usable(home) && accepts(home))
                && !self.should_stay_misplaced(row, misplaced.index)
        };
        if row.override_for(index).is_some() || !row.overrides.iter().any(can_return_home) {
            return false;
        }
        let survives = |is_repaired: &dyn Fn(ShardIndex) -> bool| {
            let holder = |index| match row.override_for(index) {
                None if is_repaired(index) => self.home(row, index),
                Some(misplaced) => Some(misplaced),
                None => self.guaranteed_holder(self.row(row.group)?.slot(index)),
            };
            let holders = ShardIndex::all()
                .filter_map(holder)
                .filter(|target| self.is_usable(*target));
            node_tolerance(holders.filter_map(|target| self.node_of(target)))
        };
        // The group's other slots may be marked repaired before or after this one.
        survives(&|other| other == index).min(survives(&|_| true)) < survives(&|_| false)
    }

    /// Returns the moves that leave a stripe with fewer missing shards, or able to survive more
    /// node losses. Only misplaced shards that cannot return home are moved. The result is
    /// deterministic for a given map and `has_space`.
    pub fn respread_misplaced(
        &self,
        row: &StripeRow,
        has_space: impl Fn(TargetId) -> bool,
    ) -> Vec<(ShardIndex, TargetId)> {
        let before = self.redundancy(row);
        let is_movable = |misplaced: &&Override| {
            !self
                .home(row, misplaced.index)
                .is_some_and(|home| self.accepts_shards(home) && has_space(home))
        };
        let misplaced: Vec<ShardIndex> = row
            .overrides
            .iter()
            .filter(is_movable)
            .map(|misplaced| misplaced.index)
            .collect();
        let mut row = row.clone();
        let mut moves = BTreeMap::new();
        for _ in 0..TOTAL_SHARDS {
            let Some((index, destination)) = self.next_respread_move(&row, &misplaced, &has_space)
            else {
                break;
            };
            moves.insert(index, destination);
            row.overrides
                .iter_mut()
                .filter(|misplaced| misplaced.index == index)
                .for_each(|misplaced| misplaced.target = destination);
        }
        let after = self.redundancy(&row);
        let is_better = after.missing < before.missing || after.survives > before.survives;
        if is_better {
            moves.into_iter().collect()
        } else {
            Vec::new()
        }
    }

    /// Whether a disk's shards must be rebuilt elsewhere. False while its node is only down.
    fn needs_rebuild(&self, target: TargetId) -> bool {
        self.targets.get(&target).is_none_or(|target| {
            matches!(target.state, TargetState::Poisoned | TargetState::Out)
                || self
                    .nodes
                    .get(&target.node)
                    .is_none_or(|node| node.state == NodeState::Out)
        })
    }

    /// Picks the next move. A shard on a lost disk moves first, to any disk. Otherwise a shard
    /// moves from the node with the most shards of this stripe to a node with at least two fewer.
    fn next_respread_move(
        &self,
        row: &StripeRow,
        misplaced: &[ShardIndex],
        has_space: impl Fn(TargetId) -> bool,
    ) -> Option<(ShardIndex, TargetId)> {
        let holder = |index| {
            self.holders(row, index)
                .next()
                .filter(|target| !self.needs_rebuild(*target))
        };
        let mut shards_per_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        let nodes = ShardIndex::all().filter_map(|index| self.node_of(holder(index)?));
        nodes.for_each(|node| *shards_per_node.entry(node).or_default() += 1);
        let colocated_shards = |index: ShardIndex| {
            holder(index)
                .and_then(|target| self.node_of(target))
                .and_then(|node| shards_per_node.get(&node))
                .copied()
        };
        let index = misplaced
            .iter()
            .copied()
            .max_by_key(|index| (holder(*index).is_none(), colocated_shards(*index), *index))?;
        let others: Vec<TargetId> = ShardIndex::all()
            .filter(|other| *other != index)
            .filter_map(holder)
            .collect();
        let space = |target| u64::from(has_space(target));
        let (_, destination) = self
            .substitutes(&others, &[index], space, row.id.counter)?
            .first()
            .copied()?;
        let on_destination = self
            .node_of(destination)
            .and_then(|node| shards_per_node.get(&node))
            .copied()
            .unwrap_or(0);
        colocated_shards(index)
            .is_none_or(|colocated| on_destination + 1 < colocated)
            .then_some((index, destination))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{Node, NodeState, Target, TargetState};
    use crate::{plan, rebalance};
    use tenfour_types::{Digest, Epoch, GroupId, LeaseId, MetaGroupId, StripeId};

    fn add_nodes(map: &mut ClusterMap, nodes: std::ops::RangeInclusive<u32>) {
        for id in nodes {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(id), node);
            map.targets.insert(
                TargetId(id),
                Target {
                    node: NodeId(id),
                    weight: 1,
                    state: TargetState::Up,
                },
            );
        }
    }

    /// Returns a stripe whose shards are placed round-robin on the given nodes.
    fn stripe(map: &ClusterMap, nodes: &[u32]) -> StripeRow {
        let id = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter: 7,
        };
        let (digests, group, epoch) = ([Digest([0; 16]); 14], GroupId(0), Epoch(1));
        let mut row = StripeRow {
            id,
            group,
            epoch,
            data_bytes: 1,
            live_bytes: 1,
            digests,
            overrides: Vec::new(),
        };
        let place = |index: ShardIndex| Override {
            index,
            target: TargetId(nodes[index.get() % nodes.len()]),
        };
        row.overrides = ShardIndex::all()
            .map(place)
            .filter(|misplaced| map.home(&row, misplaced.index) != Some(misplaced.target))
            .collect();
        row
    }

    #[test]
    fn misplaced_shards_spread_over_nodes_with_space() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=14);
        map.groups = plan(&map, 1);
        let narrow = stripe(&map, &[12, 13, 14]);
        assert_eq!(map.redundancy(&narrow).survives, Some(0));
        let spread = |map: &ClusterMap, has_space: &dyn Fn(TargetId) -> bool| {
            let mut row = narrow.clone();
            let moves = map.respread_misplaced(&row, has_space);
            for (index, destination) in &moves {
                assert!(has_space(*destination));
                let mut misplaced = row.overrides.iter_mut();
                misplaced
                    .find(|misplaced| misplaced.index == *index)
                    .expect("only misplaced shards may move")
                    .target = *destination;
            }
            (moves.len(), map.redundancy(&row).survives)
        };
        assert_eq!(
            spread(&map, &|target| target.0 > 11),
            (0, Some(0)),
            "no other disk has space"
        );
        assert_eq!(
            spread(&map, &|_| true),
            (0, Some(0)),
            "the shards can return home instead"
        );
        add_nodes(&mut map, 15..=18);
        let (moves, survives) = spread(&map, &|target| target.0 > 11);
        assert!(moves < 14 && survives == Some(2), "{moves} {survives:?}");
        assert_eq!(spread(&map, &|target| target.0 == 15).1, Some(1));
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
            ..stripe(&map, &[1])
        };
        let index = ShardIndex::new(3).unwrap();
        row.overrides = vec![Override {
            index,
            target: TargetId(15),
        }];
        let home = map.home(&row, index).unwrap();
        let spread = |map: &ClusterMap| map.respread_misplaced(&row, |target| target != home);
        assert_eq!(spread(&map), []);
        map.nodes.get_mut(&NodeId(15)).unwrap().state = NodeState::Down;
        assert_eq!(
            spread(&map),
            [],
            "a node that is only down is expected back"
        );
        for state in [TargetState::Poisoned, TargetState::Out] {
            map.nodes.get_mut(&NodeId(15)).unwrap().state = NodeState::Up;
            map.targets.get_mut(&TargetId(15)).unwrap().state = state;
            let moves = spread(&map);
            assert!(
                matches!(moves[..], [(moved, TargetId(16 | 17))] if moved == index),
                "{moves:?}"
            );
            assert_eq!(
                map.respread_misplaced(&row, |_| true),
                [],
                "the shard can return home instead"
            );
            // The shard also moves when only one disk has space.
            assert_eq!(
                map.respread_misplaced(&row, |target| target == TargetId(16)),
                [(index, TargetId(16))]
            );
        }
    }

    #[test]
    fn shard_stays_misplaced_if_home_reduces_tolerance() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=3);
        map.groups = plan(&map, 1);
        add_nodes(&mut map, 4..=14);
        let wide = stripe(&map, &(1..=14).collect::<Vec<_>>());
        let misplaced = wide.overrides[0].index;
        assert!(map.should_stay_misplaced(&wide, misplaced));
        map.groups = plan(&map, 1);
        let moved = stripe(&map, &(1..=14).collect::<Vec<_>>());
        assert!(
            moved
                .overrides
                .iter()
                .all(|misplaced| !map.should_stay_misplaced(&moved, misplaced.index))
        );
    }

    /// A node died while stripes were being stored, and comes back in another zone, so each
    /// placement group moves a slot.
    #[test]
    fn slot_move_is_incomplete_while_it_reduces_tolerance() {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=4);
        let zone = |map: &mut ClusterMap, node: u32, zone: &str| {
            zone.clone_into(&mut map.nodes.get_mut(&NodeId(node)).unwrap().rack);
        };
        [(1, "a"), (2, "b"), (3, "c"), (4, "a")]
            .iter()
            .for_each(|(node, name)| zone(&mut map, *node, name));
        map.groups = plan(&map, 64);
        let before = map.clone();
        zone(&mut map, 1, "b");
        map.groups = rebalance(&map.groups, &map);
        let mut narrowed = 0;
        for group in (0..64).map(GroupId) {
            let id = StripeId {
                meta_group: MetaGroupId(1),
                lease: LeaseId(1),
                counter: 7,
            };
            let (digests, epoch) = ([Digest([0; 16]); 14], Epoch(1));
            let home = StripeRow {
                id,
                group,
                epoch,
                data_bytes: 1,
                live_bytes: 1,
                digests,
                overrides: Vec::new(),
            };
            let is_on_node = |index: &ShardIndex| {
                [&before, &map]
                    .iter()
                    .all(|map| map.home(&home, *index) == Some(TargetId(1)))
            };
            let index = ShardIndex::all().find(is_on_node).unwrap();
            // The other shards were durable before the node died.
            let others = ShardIndex::all().filter(|other| *other != index);
            let others: Vec<TargetId> = others
                .filter_map(|other| before.home(&home, other))
                .collect();
            let space = |target| u64::from(target != TargetId(1));
            let (_, target) = before.substitutes(&others, &[index], space, 7).unwrap()[0];
            let row = StripeRow {
                overrides: vec![Override { index, target }],
                ..home.clone()
            };
            for moving in ShardIndex::all()
                .filter(|index| !map.groups[group.0 as usize].slot(*index).sources.is_empty())
            {
                if !map.move_reduces_tolerance(&row, moving, |_| true) {
                    continue;
                }
                narrowed += 1;
                let mut repaired = map.clone();
                repaired.groups[group.0 as usize].slots[moving.get()]
                    .sources
                    .clear();
                assert_eq!(
                    (
                        map.redundancy(&row).survives,
                        repaired.redundancy(&row).survives
                    ),
                    (Some(1), Some(0))
                );
                assert!(
                    !map.move_reduces_tolerance(&home, moving, |_| true),
                    "no shard is misplaced"
                );
                assert!(
                    !map.move_reduces_tolerance(&row, moving, |_| false),
                    "the misplaced shard's home is full"
                );
            }
        }
        assert!(
            narrowed > 0,
            "expected some reduced tolerance with only four nodes"
        );
    }
}

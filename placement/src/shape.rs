//! Chooses the shape of a cluster's new stripes from its number of nodes. A shape is k data shards
//! plus 4 parity shards; a *wider* shape has more data shards.
//!
//! If hosts are failure domains, all nodes of a host count as one node here.

use crate::map::{ClusterMap, DiskState, NodeState};
use crate::redundancy::tolerance_with_even_spread;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::{NodeId, Shape};

/// Default value of [`ClusterMap::target_node_tolerance`].
pub const NODE_TOLERANCE_DEFAULT: u8 = 1;
/// Maximum value of [`ClusterMap::target_node_tolerance`]. A higher value could make a cluster
/// write 1+4 stripes, which hold only 1 MiB each. A 5 GiB PUT would then have too many stripes to
/// commit in one metadata command.
pub const NODE_TOLERANCE_MAX: u8 = 2;
/// Number of nodes from which on every new stripe must survive the loss of a node.
pub(crate) const NODES_FOR_SPREAD_RULE: usize = 3;
/// With at least this many nodes, full 10+4 stripes survive [`NODE_TOLERANCE_MAX`] node losses.
const NODES_FOR_FULL_SHAPE: usize =
    TOTAL_SHARDS.div_ceil(PARITY_SHARDS / NODE_TOLERANCE_MAX as usize);

/// Returns the shape with the most data shards that survives `target_node_tolerance` node losses in
/// a cluster of `node_count` nodes. If the cluster has too few nodes, the target is lowered to
/// `node_count - 1`.
pub fn widest_shape(node_count: usize, target_node_tolerance: u8) -> Shape {
    let required_tolerance = usize::from(target_node_tolerance.min(NODE_TOLERANCE_MAX))
        .min(node_count.saturating_sub(1));
    if required_tolerance == 0 || node_count >= NODES_FOR_FULL_SHAPE {
        return Shape::FULL;
    }
    Shape::all()
        .rfind(|shape| tolerance_with_even_spread(node_count, *shape) >= required_tolerance)
        .unwrap_or(Shape::FULL)
}

/// Returns the widest shape that survives the loss of one of `node_count` nodes, if any does.
pub fn widest_shape_surviving_node_loss(node_count: usize) -> Option<Shape> {
    Shape::new(DATA_SHARDS.min(PARITY_SHARDS * node_count.saturating_sub(1)))
}

impl ClusterMap {
    /// Returns the widest shape of new stripes. Placement groups are laid out for this shape. A
    /// narrower stripe uses a subset of the same disks, so it survives at least as many losses.
    pub fn shape(&self) -> Shape {
        widest_shape(
            self.count_member_nodes(NODES_FOR_FULL_SHAPE),
            self.target_node_tolerance,
        )
    }

    /// Returns the range of shapes allowed for new stripes. A stripe that holds little data may
    /// have fewer data shards than [`Self::shape`].
    pub fn allowed_shapes(&self) -> RangeInclusive<Shape> {
        match self.target_node_tolerance {
            0 => Shape::FULL..=Shape::FULL,
            _ => Shape::NARROWEST..=self.shape(),
        }
    }

    /// Whether the *spread rule* applies: no node may get more than four shards of a new stripe, so
    /// that the stripe survives the loss of any one node. If hosts are failure domains, the same
    /// holds for hosts.
    ///
    /// It applies from three nodes on, however many of them are down or out. Below feature level 4
    /// it takes four nodes, because every stripe has 14 shards.
    pub fn has_spread_rule(&self) -> bool {
        let min_node_count = match self.target_node_tolerance {
            0 => TOTAL_SHARDS.div_ceil(PARITY_SHARDS),
            _ => NODES_FOR_SPREAD_RULE,
        };
        let domain_of = |node_id| self.spread_domain_of_node(node_id);
        self.count_domains_with_disks(min_node_count, domain_of, |_| true) == min_node_count
    }

    /// Returns the widest allowed shape that keeps the spread rule on `usable_node_count` spread
    /// domains.
    pub fn shape_for_usable_nodes(&self, usable_node_count: usize) -> Option<Shape> {
        let allowed_shapes = self.allowed_shapes();
        let shape = widest_shape_surviving_node_loss(usable_node_count)?.min(*allowed_shapes.end());
        allowed_shapes.contains(&shape).then_some(shape)
    }

    /// Returns the number of node losses that new stripes will survive once rebalancing has
    /// finished.
    pub fn intended_node_tolerance(&self) -> usize {
        tolerance_with_even_spread(self.count_member_nodes(TOTAL_SHARDS), self.shape())
    }

    /// Like [`Self::intended_node_tolerance`], but excludes nodes whose disks have all failed. This
    /// is the highest tolerance that the placement groups can reach until those disks are replaced.
    pub(crate) fn attainable_node_tolerance(&self) -> usize {
        let is_member = |node_id: &_| {
            self.nodes
                .get(node_id)
                .is_some_and(|node| node.state != NodeState::Out)
        };
        let working_nodes: BTreeSet<_> = self
            .disks
            .values()
            .filter(|disk| disk.state == DiskState::Up)
            .map(|disk| disk.node)
            .filter(is_member)
            .map(|node_id| self.spread_domain_of_node(node_id))
            .collect();
        tolerance_with_even_spread(working_nodes.len().min(TOTAL_SHARDS), self.shape())
    }

    /// Counts the nodes that are meant to hold shards, up to `max_count`. A node still counts if it
    /// is down or if all its disks have failed, because a temporary failure must not change the
    /// shape.
    fn count_member_nodes(&self, max_count: usize) -> usize {
        let domain_of = |node_id| self.spread_domain_of_node(node_id);
        self.count_domains_with_disks(max_count, domain_of, |state| state != NodeState::Out)
    }

    /// Counts, up to `max_count`, the domains of the nodes whose state is included and that are
    /// neither draining nor waiting for admission.
    pub(crate) fn count_domains_with_disks(
        &self,
        max_count: usize,
        domain_of: impl Fn(NodeId) -> NodeId,
        is_included: impl Fn(NodeState) -> bool,
    ) -> usize {
        let mut member_domains = BTreeSet::new();
        let mut nodes_with_poisoned_disk = BTreeSet::new();
        let mut nodes_with_inactive_disk = BTreeSet::new();
        for disk in self.disks.values() {
            if self
                .nodes
                .get(&disk.node)
                .is_none_or(|node| !is_included(node.state))
            {
                continue;
            }
            match disk.state {
                DiskState::Up => member_domains.insert(domain_of(disk.node)),
                DiskState::Poisoned => nodes_with_poisoned_disk.insert(disk.node),
                DiskState::Draining | DiskState::Held | DiskState::Out => {
                    nodes_with_inactive_disk.insert(disk.node)
                }
            };
            if member_domains.len() == max_count {
                return max_count;
            }
        }
        let failed_nodes = nodes_with_poisoned_disk.difference(&nodes_with_inactive_disk);
        member_domains.extend(failed_nodes.copied().map(domain_of));
        member_domains.len().min(max_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{add_nodes, insert_node, sample_stripe};
    use crate::{Tolerance, moves_between, plan, reassign_lost_slots, rebalance};
    use tenfour_types::{
        Digest, DiskId, PlacementGroupId, PlacementOverride, ShardIndex, StripeRow, Wire,
    };

    fn add_node(map: &mut ClusterMap, node_id: u32, disk_count: u32) {
        let rack = format!("r{}", node_id % 2);
        let disk_ids = 100 * node_id..100 * node_id + disk_count;
        insert_node(map, node_id, &rack, disk_ids, 1 + node_id % 2);
    }

    fn make_map(node_count: u32, disks_per_node: u32, target_node_tolerance: u8) -> ClusterMap {
        let mut map = ClusterMap {
            target_node_tolerance,
            ..ClusterMap::default()
        };
        (1..=node_count).for_each(|id| add_node(&mut map, id, disks_per_node));
        map.groups = plan(&map, 32);
        map
    }

    /// Asserts that the placement groups have the intended node tolerance, and that `rebalance`
    /// would move no slot.
    fn assert_tolerant_and_balanced(map: &ClusterMap) {
        let tolerance = map.planned_tolerance(map.shape()).unwrap();
        assert_eq!(
            tolerance.node_losses,
            map.intended_node_tolerance(),
            "{}",
            map.shape()
        );
        assert_eq!(moves_between(&map.groups, &rebalance(&map.groups, map)), []);
    }

    #[test]
    fn node_count_and_tolerance_determine_shape() {
        let data_shard_counts = |target_tolerance| {
            (1..=8)
                .map(|node_count| widest_shape(node_count, target_tolerance).data_shard_count())
                .collect::<Vec<_>>()
        };
        assert_eq!(data_shard_counts(0), [10; 8]);
        assert_eq!(data_shard_counts(1), [10, 4, 8, 10, 10, 10, 10, 10]);
        assert_eq!(data_shard_counts(2), [10, 4, 2, 4, 6, 8, 10, 10]);
    }

    #[test]
    fn drain_changes_the_shape_but_failures_and_held_disks_do_not() {
        let mut map = make_map(3, 1, 1);
        map.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Down;
        map.disks.get_mut(&DiskId(200)).unwrap().state = DiskState::Poisoned;
        add_node(&mut map, 4, 1);
        map.disks.get_mut(&DiskId(400)).unwrap().state = DiskState::Held;
        assert_eq!(map.shape().data_shard_count(), 8);
        map.disks.get_mut(&DiskId(300)).unwrap().state = DiskState::Draining;
        assert_eq!(map.shape().data_shard_count(), 4);
    }

    #[test]
    fn groups_keep_node_tolerance_after_upgrade_disk_loss_and_growth() {
        for (node_count, disks_per_node, target_tolerance) in [
            (2, 1, 1),
            (2, 5, 1),
            (3, 1, 1),
            (3, 2, 1),
            (3, 6, 1),
            (3, 2, 2),
            (4, 2, 2),
            (5, 3, 2),
            (6, 2, 2),
        ] {
            let map = make_map(node_count, disks_per_node, target_tolerance);
            assert_eq!(map.intended_node_tolerance(), usize::from(target_tolerance));
            assert_tolerant_and_balanced(&map);
            let disk_counts = vec![disks_per_node as usize; node_count as usize];
            let predicted_tolerance = Tolerance::for_disks_per_node(&disk_counts, map.shape());
            assert_eq!(
                map.current_tolerance(map.shape()),
                Some(predicted_tolerance),
                "{disk_counts:?}"
            );

            let mut map = make_map(node_count, disks_per_node, 0);
            map.target_node_tolerance = target_tolerance;
            assert_eq!(
                reassign_lost_slots(&map.groups, &map),
                map.groups,
                "`reassign_lost_slots` must not rearrange groups that lost no disk"
            );
            map.groups = rebalance(&map.groups, &map);
            assert_tolerant_and_balanced(&map);
            if disks_per_node > 1 {
                map.disks.get_mut(&DiskId(100)).unwrap().state = DiskState::Poisoned;
                map.groups = reassign_lost_slots(&map.groups, &map);
                let tolerance = map.planned_tolerance(map.shape()).unwrap();
                assert_eq!(
                    tolerance.node_losses,
                    usize::from(target_tolerance),
                    "{disk_counts:?}"
                );
            }
            let old_shape = map.shape();
            add_node(&mut map, 9, disks_per_node);
            map.groups = rebalance(&map.groups, &map);
            assert!(map.shape() > old_shape);
            for shape in [old_shape, map.shape()] {
                assert!(
                    map.planned_tolerance(shape).unwrap().node_losses
                        >= usize::from(target_tolerance)
                );
            }
        }
    }

    #[test]
    fn omitted_shards_have_no_disk_and_misplaced_shards_of_narrow_stripes_return_home() {
        let map = make_map(3, 1, 1);
        let digest_of_shard = |index| {
            if (1..10).contains(&index) {
                StripeRow::OMITTED_DIGEST
            } else {
                Digest([1; 16])
            }
        };
        for group in (0..32).map(PlacementGroupId) {
            let mut row = StripeRow {
                group,
                digests: std::array::from_fn(digest_of_shard),
                ..sample_stripe(1)
            };
            assert_eq!(
                ShardIndex::all()
                    .flat_map(|index| map.shard_locations(&row, index))
                    .count(),
                5
            );
            assert!(map.redundancy(&row).is_fully_redundant());
            assert!(map.stripe_tolerance(&row).unwrap().node_losses >= 1);
            for (index, disk_id) in row.shards().zip([100, 200, 300, 100, 200]) {
                row.overrides = vec![PlacementOverride {
                    index,
                    disk: DiskId(disk_id),
                }];
                assert!(!map.should_stay_misplaced(&row, index));
            }
        }
    }

    /// With 13 working nodes, each placement group puts two shards on one node. A 9+4 stripe could
    /// instead have one shard per node, and so tolerate more node losses. To do so, it needs some
    /// shards that are not on their assigned (home) disks. Those misplaced shards must still return
    /// home, or repair would never finish.
    #[test]
    fn misplaced_shards_return_home_while_a_node_has_no_working_disk() {
        let mut map = make_map(14, 1, 1);
        map.disks.get_mut(&DiskId(100)).unwrap().state = DiskState::Poisoned;
        map.groups = reassign_lost_slots(&map.groups, &map);
        let mut digests = [Digest([1; 16]); TOTAL_SHARDS];
        digests[9] = StripeRow::OMITTED_DIGEST;
        for group in (0..32).map(PlacementGroupId) {
            let mut row = StripeRow {
                group,
                digests,
                ..sample_stripe(1)
            };
            row.overrides = row
                .shards()
                .zip((2..=14).map(|node_id| DiskId(node_id * 100)))
                .map(|(index, disk)| PlacementOverride { index, disk })
                .collect();
            assert_eq!(map.redundancy(&row).node_tolerance, Some(4));
            assert!(
                row.shards()
                    .all(|index| !map.should_stay_misplaced(&row, index))
            );
        }
    }

    #[test]
    fn map_keeps_its_encoding_until_stripes_are_shortened() {
        assert_eq!(ClusterMap::default().to_bytes(), [1, 0, 0, 0, 0]);
        let mut map = make_map(3, 1, 0);
        let short_encoding = map.to_bytes();
        map.target_node_tolerance = 2;
        assert!(map.to_bytes().ends_with(&short_encoding[1..]));
        assert_eq!(ClusterMap::from_bytes(&map.to_bytes()), Ok(map));
    }

    fn map_of_nodes(node_count: u32, target_node_tolerance: u8) -> ClusterMap {
        let mut map = ClusterMap {
            target_node_tolerance,
            ..ClusterMap::default()
        };
        add_nodes(&mut map, 0..node_count);
        map
    }

    #[test]
    fn spread_rule_counts_nodes_that_are_out_but_not_those_that_drain() {
        assert!(!map_of_nodes(2, 1).has_spread_rule());
        assert!(!map_of_nodes(3, 0).has_spread_rule());
        assert!(map_of_nodes(4, 0).has_spread_rule());
        let mut map = map_of_nodes(3, 1);
        map.nodes.values_mut().next().unwrap().state = NodeState::Out;
        assert!(map.has_spread_rule());
        map.disks.values_mut().next().unwrap().state = DiskState::Draining;
        assert!(!map.has_spread_rule());
    }

    #[test]
    fn fewer_usable_nodes_get_narrower_shapes() {
        let data_shard_counts = |map: ClusterMap| {
            [0, 1, 2, 3, 4].map(|node_count| {
                map.shape_for_usable_nodes(node_count)
                    .map_or(0, Shape::data_shard_count)
            })
        };
        assert_eq!(data_shard_counts(map_of_nodes(14, 1)), [0, 0, 4, 8, 10]);
        assert_eq!(data_shard_counts(map_of_nodes(5, 2)), [0, 0, 4, 6, 6]);
        assert_eq!(data_shard_counts(map_of_nodes(14, 0)), [0, 0, 0, 0, 10]);
    }
}

//! A stripe's redundancy according to the cluster map: how many shards are missing, and how many
//! more nodes may fail.
//!
//! The map records the state of disks, not of shards, so undetected shard damage is not counted.
//! While a shard is being moved, it may be on its new disk or on a previous one. It then counts as
//! available only if all those disks are usable.

use crate::map::ClusterMap;
use std::collections::BTreeMap;

use tenfour_types::{DiskId, NodeId, Shape, ShardIndex, StripeRow};

/// Number of disk losses that a new stripe must survive when some disks are full, in a cluster that
/// is too small for the [spread rule](ClusterMap::has_spread_rule). The same minimum applies to
/// node losses. A cluster that cannot reach this number uses a lower minimum.
pub(crate) const MIN_TOLERANCE_WHEN_FULL: usize = 2;

/// The redundancy of one stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Redundancy {
    /// Number of shards that are not known to be on a usable disk.
    pub missing_count: usize,
    /// Number of shards that are not on the disk that their placement group assigns.
    pub misplaced_count: usize,
    /// Number of further node failures that the stripe survives in the worst case, or of host
    /// failures if hosts are failure domains. `None` if the stripe is already unreadable.
    pub node_tolerance: Option<usize>,
}

impl Redundancy {
    /// Whether no shard is missing or misplaced.
    pub fn is_fully_redundant(&self) -> bool {
        (self.missing_count, self.misplaced_count) == (0, 0)
    }
}

impl ClusterMap {
    pub fn redundancy(&self, row: &StripeRow) -> Redundancy {
        let shape = row.shape();
        let available_shard_disks: Vec<DiskId> = shape
            .shards()
            .filter_map(|index| self.usable_disk_of_shard(row, index))
            .collect();
        let missing_count = shape.total_shard_count() - available_shard_disks.len();
        let shard_nodes = available_shard_disks
            .into_iter()
            .filter_map(|disk| self.spread_domain_of(disk));
        Redundancy {
            missing_count,
            misplaced_count: row.overrides.len(),
            node_tolerance: node_tolerance(shard_nodes, shape),
        }
    }

    /// Returns a usable disk that holds the shard, as far as the map can tell.
    pub(crate) fn usable_disk_of_shard(
        &self,
        row: &StripeRow,
        index: ShardIndex,
    ) -> Option<DiskId> {
        match row.override_for(index) {
            Some(override_disk) => Some(override_disk).filter(|disk| self.is_usable(*disk)),
            None => self.disk_counted_for_redundancy(self.placement_group(row.group)?.slot(index)),
        }
    }
}

/// Returns how many node losses a stripe survives in the worst case, given the node of each shard.
/// `None` if too few shards are left to read the stripe.
pub fn node_tolerance(shard_nodes: impl Iterator<Item = NodeId>, shape: Shape) -> Option<usize> {
    survivable_loss_count(shard_nodes, shape)
}

/// Like `node_tolerance`, but for any kind of failure domain. Takes the failure domain of each
/// shard.
pub(crate) fn survivable_loss_count<D: Ord>(
    shard_domains: impl Iterator<Item = D>,
    shape: Shape,
) -> Option<usize> {
    let mut shards_by_domain: BTreeMap<D, usize> = BTreeMap::new();
    shard_domains.for_each(|domain| *shards_by_domain.entry(domain).or_default() += 1);
    let mut spare_shard_count = shards_by_domain
        .values()
        .sum::<usize>()
        .checked_sub(shape.data_shard_count())?;
    let mut shard_counts: Vec<usize> = shards_by_domain.into_values().collect();
    shard_counts.sort_unstable_by(|a, b| b.cmp(a));
    let survivable_losses = shard_counts.into_iter().take_while(|shard_count| {
        spare_shard_count
            .checked_sub(*shard_count)
            .inspect(|remaining_spare_count| spare_shard_count = *remaining_spare_count)
            .is_some()
    });
    Some(survivable_losses.count())
}

/// Returns how many nodes a stripe can lose in the worst case if it is spread evenly over
/// `node_count` nodes.
pub fn tolerance_with_even_spread(node_count: usize, shape: Shape) -> usize {
    let node_indexes = (0..shape.total_shard_count())
        .filter_map(|shard_index| shard_index.checked_rem(node_count));
    node_tolerance(
        node_indexes.map(|node_index| NodeId(node_index as u32)),
        shape,
    )
    .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{add_nodes, sample_stripe};
    use crate::map::{Disk, DiskState, NodeState};
    use crate::{plan, rebalance};
    use tenfour_types::PlacementOverride;

    fn make_map(node_count: u32) -> ClusterMap {
        let mut map = ClusterMap::default();
        add_nodes(&mut map, 1..=node_count);
        map.groups = plan(&map, 4);
        map
    }

    fn missing_count_and_tolerance(map: &ClusterMap) -> (usize, Option<usize>) {
        let stripe_redundancy = map.redundancy(&sample_stripe(1));
        (
            stripe_redundancy.missing_count,
            stripe_redundancy.node_tolerance,
        )
    }

    #[test]
    fn tolerance_counts_nodes_not_disks() {
        assert_eq!(missing_count_and_tolerance(&make_map(14)), (0, Some(4)));
        assert_eq!(missing_count_and_tolerance(&make_map(7)), (0, Some(2)));
        assert_eq!(
            missing_count_and_tolerance(&make_map(3)),
            (0, Some(0)),
            "with three nodes, one node holds five shards, so no node loss is survivable"
        );
        let mut map = make_map(14);
        for id in 1..=5 {
            map.nodes.get_mut(&NodeId(id)).unwrap().state = NodeState::Down;
        }
        assert_eq!(missing_count_and_tolerance(&map), (5, None));
    }

    #[test]
    fn tolerance_depends_on_usable_nodes() {
        let tolerances = |node_counts: std::ops::RangeInclusive<usize>| {
            node_counts
                .map(|node_count| tolerance_with_even_spread(node_count, Shape::FULL))
                .collect::<Vec<_>>()
        };
        assert_eq!(tolerances(0..=3), [0; 4]);
        assert_eq!(tolerances(4..=6), [1; 3]);
        assert_eq!(tolerances(7..=12), [2; 6]);
        assert_eq!(tolerances(13..=15), [3, 4, 4]);
    }

    #[test]
    fn lost_shard_is_missing_until_slot_is_repaired() {
        let mut map = make_map(14);
        map.disks.get_mut(&DiskId(5)).unwrap().state = DiskState::Poisoned;
        let replacement_disk = Disk {
            node: NodeId(5),
            weight: 1,
            state: DiskState::Up,
        };
        map.disks.insert(DiskId(15), replacement_disk);
        map.groups = rebalance(&map.groups, &map);
        assert_eq!(missing_count_and_tolerance(&map), (1, Some(3)));
        map.groups
            .iter_mut()
            .flat_map(|group| &mut group.slots)
            .for_each(|slot| slot.sources.clear());
        assert_eq!(missing_count_and_tolerance(&map), (0, Some(4)));
        assert!(map.redundancy(&sample_stripe(1)).is_fully_redundant());
    }

    #[test]
    fn misplaced_shard_is_available_but_sharing_a_node_reduces_tolerance() {
        let map = make_map(14);
        let home_disk = map
            .home_disk_of(&sample_stripe(1), ShardIndex::new(3).unwrap())
            .unwrap();
        let other_shard_disk = map
            .home_disk_of(&sample_stripe(1), ShardIndex::new(4).unwrap())
            .unwrap();
        assert_ne!(home_disk, other_shard_disk);
        let overrides = vec![PlacementOverride {
            index: ShardIndex::new(3).unwrap(),
            disk: other_shard_disk,
        }];
        let redundancy = map.redundancy(&StripeRow {
            overrides,
            ..sample_stripe(1)
        });
        assert_eq!(
            (
                redundancy.missing_count,
                redundancy.misplaced_count,
                redundancy.node_tolerance
            ),
            (0, 1, Some(3))
        );
        assert!(!redundancy.is_fully_redundant());
    }
}

//! Fault tolerance: how many hosts, nodes or disks a stripe or a whole cluster can lose.

use crate::map::{ClusterMap, PlacementGroup, Slot};
use crate::redundancy::{MIN_TOLERANCE_WHEN_FULL, survivable_loss_count};
use tenfour_types::limits::{PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::{DiskId, NodeId, PlacementOverride, Shape, StripeRow};

/// How many nodes, or how many disks, can fail in the worst case without making a stripe
/// unreadable. The two numbers are alternatives and cannot be added.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tolerance {
    /// Number of nodes that can be lost, each with all of its disks.
    pub node_losses: usize,
    /// Number of disks that can be lost. Never less than `node_losses`.
    pub disk_losses: usize,
}

impl Tolerance {
    /// The tolerance with one shard on each of 14 nodes.
    pub const MAX: Self = Self {
        node_losses: PARITY_SHARDS,
        disk_losses: PARITY_SHARDS,
    };
    /// The tolerance that the [spread rule](ClusterMap::has_spread_rule) requires.
    pub const ONE_NODE: Self = Self {
        node_losses: 1,
        disk_losses: 1,
    };
    /// With this many nodes, a stripe always meets the [minimum
    /// tolerance](Self::required_when_full), even if each node has only one disk.
    pub const NODES_FOR_ANY_MIN_TOLERANCE: usize =
        TOTAL_SHARDS.div_ceil(PARITY_SHARDS / MIN_TOLERANCE_WHEN_FULL);

    /// The tolerance of a stripe, given the location of each shard. `None` if too few shards are
    /// left to read the stripe.
    pub fn for_shards(shard_locations: &[(NodeId, DiskId)], shape: Shape) -> Option<Self> {
        let survivable_node_losses =
            survivable_loss_count(shard_locations.iter().map(|(node, _)| node), shape)?;
        Some(Self {
            node_losses: survivable_node_losses,
            disk_losses: survivable_loss_count(shard_locations.iter(), shape)?,
        })
    }

    /// Returns the tolerance of a stripe in a cluster with these disk counts per node. Assumes the
    /// spread that placement produces: evenly over nodes, and then over each node's disks.
    pub fn for_disks_per_node(disks_per_node: &[usize], shape: Shape) -> Self {
        let usable_nodes = disks_per_node
            .iter()
            .filter(|disk_count| **disk_count > 0)
            .take(TOTAL_SHARDS);
        let mut shard_and_disk_counts: Vec<(usize, usize)> =
            usable_nodes.map(|disk_count| (0, *disk_count)).collect();
        let mut place_shard = |_| {
            let indexed_nodes = shard_and_disk_counts.iter_mut().enumerate();
            let (node_index, (shard_count, disk_count)) =
                indexed_nodes.min_by_key(|(_, (shard_count, disk_count))| {
                    (*shard_count, *shard_count / *disk_count)
                })?;
            let disk_index = *shard_count % *disk_count;
            *shard_count += 1;
            Some((NodeId(node_index as u32), DiskId(disk_index as u32)))
        };
        let shard_locations: Vec<_> = (0..shape.total_shard_count())
            .filter_map(&mut place_shard)
            .collect();
        Self::for_shards(&shard_locations, shape).unwrap_or_default()
    }

    /// Returns the lower node tolerance and the lower disk tolerance of `self` and `other`.
    pub fn min_with(self, other: Self) -> Self {
        Self {
            node_losses: self.node_losses.min(other.node_losses),
            disk_losses: self.disk_losses.min(other.disk_losses),
        }
    }

    /// Whether this tolerance is at least `other`, for both nodes and disks.
    pub fn is_at_least(self, other: Self) -> bool {
        self.min_with(other) == other
    }

    /// Returns the minimum tolerance that a new stripe must have when some disks are full, in a
    /// cluster without the [spread rule](ClusterMap::has_spread_rule). `self` is the cluster's
    /// normal tolerance. A write that cannot reach the minimum is rejected.
    pub fn required_when_full(self) -> Self {
        self.min_with(Self {
            node_losses: MIN_TOLERANCE_WHEN_FULL,
            disk_losses: MIN_TOLERANCE_WHEN_FULL,
        })
    }

    /// Maximum number of shards of one stripe that a node may hold to keep this tolerance.
    pub fn max_shards_per_node(self) -> usize {
        PARITY_SHARDS
            .checked_div(self.node_losses)
            .unwrap_or(TOTAL_SHARDS)
    }

    /// Maximum number of shards of one stripe that a disk may hold to keep this tolerance.
    pub fn max_shards_per_disk(self) -> usize {
        PARITY_SHARDS
            .checked_div(self.disk_losses)
            .unwrap_or(TOTAL_SHARDS)
    }

    /// Whether a stripe can achieve this tolerance on nodes with these disk counts. All its shards
    /// must fit within `max_shards_per_node` and `max_shards_per_disk`.
    pub fn fits(self, disks_per_node: &[usize], shape: Shape) -> bool {
        let max_shards_on_node = |disk_count: &usize| {
            (disk_count * self.max_shards_per_disk()).min(self.max_shards_per_node())
        };
        disks_per_node.iter().map(max_shards_on_node).sum::<usize>() >= shape.total_shard_count()
    }
}

impl ClusterMap {
    /// The current tolerance of one stripe; `None` if it cannot be read.
    pub fn stripe_tolerance(&self, row: &StripeRow) -> Option<Tolerance> {
        self.tolerances(Self::node_of).of_stripe(row)
    }

    /// Returns the lowest current tolerance of any placement group. The result applies to stripes
    /// with at most as many data shards as `shape`, provided that every shard is on its assigned
    /// disk.
    ///
    /// Returns `None` if such stripes are unreadable in some placement group, or if there are no
    /// placement groups.
    pub fn current_tolerance(&self, shape: Shape) -> Option<Tolerance> {
        self.tolerances(Self::node_of).current(shape)
    }

    /// Returns the lowest tolerance that any placement group will have once all its disks are in
    /// service and no shards are moving between disks.
    pub fn planned_tolerance(&self, shape: Shape) -> Option<Tolerance> {
        self.tolerances(Self::node_of).planned(shape)
    }

    /// Like [`Self::stripe_tolerance`], but returns the number of hosts that can be lost.
    pub fn stripe_host_tolerance(&self, row: &StripeRow) -> Option<usize> {
        Some(
            self.tolerances(Self::host_of_disk)
                .of_stripe(row)?
                .node_losses,
        )
    }

    /// Like [`Self::current_tolerance`], but returns the number of hosts that can be lost.
    pub fn current_host_tolerance(&self, shape: Shape) -> Option<usize> {
        Some(
            self.tolerances(Self::host_of_disk)
                .current(shape)?
                .node_losses,
        )
    }

    /// Like [`Self::planned_tolerance`], but returns the number of hosts that can be lost.
    pub fn planned_host_tolerance(&self, shape: Shape) -> Option<usize> {
        Some(
            self.tolerances(Self::host_of_disk)
                .planned(shape)?
                .node_losses,
        )
    }

    /// Whether stripes of the cluster's shape now survive as many losses as intended.
    pub fn has_intended_tolerance(&self) -> bool {
        self.tolerances(Self::spread_domain_of)
            .current(self.shape())
            .is_some_and(|tolerance| tolerance.node_losses >= self.intended_node_tolerance())
    }

    fn tolerances(&self, domain_of: DomainOf) -> DomainTolerances<'_> {
        DomainTolerances {
            map: self,
            domain_of,
        }
    }
}

type DomainOf = fn(&ClusterMap, DiskId) -> Option<NodeId>;

/// Computes tolerances whose `node_losses` count the failure domains that `domain_of` returns.
struct DomainTolerances<'a> {
    map: &'a ClusterMap,
    domain_of: DomainOf,
}

impl DomainTolerances<'_> {
    fn of_stripe(&self, row: &StripeRow) -> Option<Tolerance> {
        self.group_tolerance(
            self.map.placement_group(row.group)?,
            &row.overrides,
            row.shape(),
        )
    }

    fn current(&self, shape: Shape) -> Option<Tolerance> {
        self.min_over_groups(|group| self.group_tolerance(group, &[], shape))
    }

    fn planned(&self, shape: Shape) -> Option<Tolerance> {
        self.min_over_groups(|group| {
            self.tolerance_for_disks(shape.shards().map(|index| group.slot(index).disk), shape)
        })
    }

    fn min_over_groups(
        &self,
        tolerance_of_group: impl Fn(&PlacementGroup) -> Option<Tolerance>,
    ) -> Option<Tolerance> {
        self.map
            .groups
            .iter()
            .map(tolerance_of_group)
            .reduce(|a, b| Some(a?.min_with(b?)))?
    }

    /// Returns a placement group's current tolerance. While the group moves to new disks, older
    /// stripes are on the previous disks and newer stripes are on the new ones. The result is the
    /// lower of the two tolerances.
    fn group_tolerance(
        &self,
        group: &PlacementGroup,
        overrides: &[PlacementOverride],
        shape: Shape,
    ) -> Option<Tolerance> {
        let tolerance_with_slot_disks = |disk_of_slot: &dyn Fn(&Slot) -> Option<DiskId>| {
            self.tolerance_for_disks(
                shape.shards().filter_map(|index| {
                    match overrides
                        .iter()
                        .find(|shard_override| shard_override.index == index)
                    {
                        Some(shard_override) => {
                            Some(shard_override.disk).filter(|disk| self.map.is_usable(*disk))
                        }
                        None => disk_of_slot(group.slot(index)),
                    }
                }),
                shape,
            )
        };
        let old_stripe_tolerance =
            tolerance_with_slot_disks(&|slot| self.map.disk_counted_for_redundancy(slot))?;
        if group.slots.iter().all(|slot| slot.sources.is_empty()) {
            return Some(old_stripe_tolerance);
        }
        Some(
            old_stripe_tolerance.min_with(tolerance_with_slot_disks(&|slot| {
                self.map
                    .disk_counted_for_redundancy(slot)
                    .map(|_| slot.disk)
            })?),
        )
    }

    fn tolerance_for_disks(
        &self,
        disks: impl Iterator<Item = DiskId>,
        shape: Shape,
    ) -> Option<Tolerance> {
        let shard_locations: Vec<_> = disks
            .filter_map(|disk| Some(((self.domain_of)(self.map, disk)?, disk)))
            .collect();
        Tolerance::for_shards(&shard_locations, shape)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::insert_node;
    use crate::map::DiskState;
    use crate::{plan, rebalance};

    fn make_map(disks_per_node: &[usize]) -> ClusterMap {
        let mut map = ClusterMap::default();
        for (node_id, disk_count) in (1..).zip(disks_per_node) {
            let disk_ids = (100 * node_id..).take(*disk_count);
            insert_node(&mut map, node_id, "r", disk_ids, 1);
        }
        map.groups = plan(&map, 16);
        map
    }

    #[test]
    fn layout_predicts_the_tolerance_of_planned_groups() {
        let cases: [(&[usize], usize, usize); 9] = [
            (&[1], 0, 0),
            (&[3], 0, 0),
            (&[4], 0, 1),
            (&[14], 0, 4),
            (&[1, 5], 0, 0),
            (&[2, 2, 1], 0, 1),
            (&[2; 4], 1, 2),
            (&[2; 7], 2, 4),
            (&[1; 20], 4, 4),
        ];
        for (disks_per_node, node_losses, disk_losses) in cases {
            let expected = Tolerance {
                node_losses,
                disk_losses,
            };
            assert_eq!(
                Tolerance::for_disks_per_node(disks_per_node, Shape::FULL),
                expected,
                "{disks_per_node:?}"
            );
            assert_eq!(
                make_map(disks_per_node).current_tolerance(Shape::FULL),
                Some(expected),
                "{disks_per_node:?}"
            );
            assert!(
                expected
                    .required_when_full()
                    .fits(disks_per_node, Shape::FULL),
                "{disks_per_node:?}"
            );
        }
        assert_eq!(
            (
                Tolerance::for_disks_per_node(&[], Shape::FULL),
                ClusterMap::default().current_tolerance(Shape::FULL)
            ),
            (Tolerance::default(), None)
        );
    }

    #[test]
    fn minimum_tolerance_needs_enough_nodes_and_enough_disks() {
        let one_disk_tolerance = Tolerance {
            node_losses: 0,
            disk_losses: 1,
        };
        assert!(
            one_disk_tolerance.fits(&[4], Shape::FULL)
                && one_disk_tolerance.fits(&[1, 3], Shape::FULL)
                && !one_disk_tolerance.fits(&[3], Shape::FULL)
        );
        let one_node_or_two_disks_tolerance = Tolerance {
            node_losses: 1,
            disk_losses: 2,
        };
        assert!(
            one_node_or_two_disks_tolerance.fits(&[2, 2, 2, 1], Shape::FULL)
                && !one_node_or_two_disks_tolerance.fits(&[10, 1, 1, 1], Shape::FULL)
                && !one_node_or_two_disks_tolerance.fits(&[9, 9, 9], Shape::FULL)
        );
        assert!(
            Tolerance::MAX
                .required_when_full()
                .fits(&[1; Tolerance::NODES_FOR_ANY_MIN_TOLERANCE], Shape::FULL)
        );
        assert!(!Tolerance::default().fits(&[], Shape::FULL));
    }

    #[test]
    fn drain_lowers_tolerance_of_new_stripes() {
        let mut map = make_map(&[1; 14]);
        map.disks.get_mut(&DiskId(100)).unwrap().state = DiskState::Draining;
        map.groups = rebalance(&map.groups, &map);
        assert_eq!(
            map.current_tolerance(Shape::FULL),
            Some(Tolerance {
                node_losses: 3,
                disk_losses: 3
            })
        );
    }
}

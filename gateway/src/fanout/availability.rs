//! Determines which disks are unavailable for a stripe, and how far the stripe's failure tolerance
//! may drop as a result. The tolerance is the number of node and disk losses that the stripe
//! survives.
//!
//! A stripe is spread over as many nodes as possible. From three nodes on, one limit applies to
//! unreachable, slow and full disks alike: the [spread rule](ClusterMap::has_spread_rule). If too
//! few nodes are usable for the cluster's shape, the stripe gets a narrower one ([`write_shape`]).
//! If hosts are failure domains, all nodes of a host count as one node for these limits.
//!
//! In a smaller cluster, only full disks have a limit, [`Tolerance::required_when_full`].
//!
//! While a disk is full, stripes that hold metadata backups have no limit, because the space of
//! deleted objects is freed only after the next backup.

use super::FanoutError;
use crate::nodes::{HealthView, NodeRegistry, RejectReason};
use crate::shared::GatewayState;
use std::collections::BTreeMap;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::{PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::{DiskId, MetaGroupId, NodeId, Shape, ShardIndex, StripeId};

/// Maximum number of full disks listed in an error message.
const FULL_DISKS_LISTED_MAX: usize = 8;

/// Returns the widest shape that keeps the spread rule on the nodes that are usable now. If no shape
/// does, returns the cluster's shape; its write fails unless nodes come back.
pub(crate) fn write_shape(gateway_state: &GatewayState) -> Shape {
    let map = gateway_state.metadata.map();
    let nodes = &gateway_state.nodes;
    let usable_shape = |health_view, avoids_degraded_disks| {
        UnavailableDisks::new(&map, nodes, health_view, avoids_degraded_disks).widest_usable_shape()
    };
    usable_shape(nodes.view_for_shapes(), true)
        .or_else(|| usable_shape(nodes.view_for_writing(), false))
        .unwrap_or_else(|| map.shape())
}

/// How many shards of one stripe a node and a disk may hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ShardLimits {
    per_node: usize,
    per_disk: usize,
}

impl ShardLimits {
    pub(super) const UNLIMITED: Self = Self {
        per_node: TOTAL_SHARDS,
        per_disk: TOTAL_SHARDS,
    };
    pub(super) const SPREAD_RULE: Self = Self {
        per_node: PARITY_SHARDS,
        per_disk: PARITY_SHARDS,
    };

    /// Whether `disk` may take another shard of a stripe whose other shards are on `used_disks`.
    pub(super) fn allows(self, map: &ClusterMap, used_disks: &[DiskId], disk: DiskId) -> bool {
        if used_disks.len() < self.per_disk {
            return true;
        }
        let domain = map.spread_domain_of(disk);
        let is_in_same_domain = |used: &&DiskId| map.spread_domain_of(**used) == domain;
        used_disks.iter().filter(is_in_same_domain).count() < self.per_node
            && used_disks.iter().filter(|used| **used == disk).count() < self.per_disk
    }
}

/// The disks that a write should currently avoid.
pub(super) struct UnavailableDisks<'a> {
    map: &'a ClusterMap,
    reject_reasons: BTreeMap<DiskId, RejectReason>,
    health_view: HealthView,
    /// Whether to also avoid degraded disks. A disk is degraded if it is slow, or if it rejects
    /// writes for a reason other than being full.
    avoids_degraded_disks: bool,
    /// Upper bound of [`Self::min_tolerance`].
    min_tolerance_cap: Tolerance,
    has_spread_rule: bool,
}

impl<'a> UnavailableDisks<'a> {
    pub(super) fn with_current_health(
        stripe_id: StripeId,
        map: &'a ClusterMap,
        nodes: &NodeRegistry,
        avoids_degraded_disks: bool,
    ) -> Self {
        Self::with_health_view(
            stripe_id,
            map,
            nodes,
            nodes.view_for_writing(),
            avoids_degraded_disks,
        )
    }

    pub(super) fn with_health_view(
        stripe_id: StripeId,
        map: &'a ClusterMap,
        nodes: &NodeRegistry,
        health_view: HealthView,
        avoids_degraded_disks: bool,
    ) -> Self {
        let mut disks = Self::new(map, nodes, health_view, avoids_degraded_disks);
        if stripe_id.meta_group == MetaGroupId::BACKUP_STRIPES && disks.is_any_disk_full() {
            disks.has_spread_rule = false;
            disks.min_tolerance_cap = Tolerance::default();
        }
        disks
    }

    fn new(
        map: &'a ClusterMap,
        nodes: &NodeRegistry,
        health_view: HealthView,
        avoids_degraded_disks: bool,
    ) -> Self {
        Self {
            map,
            reject_reasons: nodes.rejecting_disks(),
            health_view,
            avoids_degraded_disks,
            min_tolerance_cap: Tolerance::MAX,
            has_spread_rule: map.has_spread_rule() && !is_planted(Bug::UnboundedSubstitution),
        }
    }

    pub(super) fn has_spread_rule(&self) -> bool {
        self.has_spread_rule
    }

    /// Returns the widest shape that the available disks can take, or `None` if even the narrowest
    /// would break the spread rule.
    pub(super) fn widest_usable_shape(&self) -> Option<Shape> {
        if !self.has_spread_rule {
            return Some(self.map.shape());
        }
        let usable_nodes = self.count_disks_per_node(|disk| !self.contains(disk));
        self.map.shape_for_usable_nodes(usable_nodes.len())
    }

    /// Caps the required tolerance at `cap`. Without the cap, a node that recovers in the
    /// middle of a write could raise the requirement, and make that write fail.
    pub(super) fn with_min_tolerance_cap(mut self, cap: Tolerance) -> Self {
        self.min_tolerance_cap = self.min_tolerance_cap.min_with(cap);
        self
    }

    pub(super) fn contains(&self, disk: DiskId) -> bool {
        self.is_full(disk) || !self.is_responsive(disk)
    }

    pub(super) fn is_full(&self, disk: DiskId) -> bool {
        self.reject_reasons.get(&disk) == Some(&RejectReason::Full)
    }

    fn is_responsive(&self, disk: DiskId) -> bool {
        let Some(node) = self.map.node_of(disk).filter(|_| self.map.is_usable(disk)) else {
            return false;
        };
        if self.avoids_degraded_disks {
            self.health_view.is_ready(node, disk) && !self.is_out_of_service(disk)
        } else {
            self.health_view.is_connected_or_dormant(node)
        }
    }

    /// Returns whether this gateway knows of any full disk.
    pub(super) fn is_any_disk_full(&self) -> bool {
        self.reject_reasons
            .values()
            .any(|reason| *reason == RejectReason::Full)
    }

    fn is_out_of_service(&self, disk: DiskId) -> bool {
        self.reject_reasons.get(&disk) == Some(&RejectReason::OutOfService)
    }

    /// Returns the number of node and disk losses that the stripe must survive. Without the spread
    /// rule, this applies only while some disks are full.
    ///
    /// A slow disk on a responsive node counts as available, so it does not lower this requirement.
    /// Otherwise a brief slowdown could weaken a stripe for a long time. Repair could not restore
    /// the stripe's tolerance while the disks that are assigned to its shards are full.
    pub(super) fn min_tolerance(&self) -> Tolerance {
        if self.has_spread_rule {
            return Tolerance::ONE_NODE;
        }
        let mut disk_counts_by_node = self.count_disks_per_node(|disk| self.is_responsive(disk));
        if disk_counts_by_node.len() < Tolerance::NODES_FOR_ANY_MIN_TOLERANCE {
            let is_on_responsive_node = |disk| {
                self.map
                    .spread_domain_of(disk)
                    .is_some_and(|node| disk_counts_by_node.contains_key(&node))
            };
            disk_counts_by_node = self.count_disks_per_node(is_on_responsive_node);
        }
        Tolerance::for_disks_per_node(
            &disk_counts_by_node.into_values().collect::<Vec<_>>(),
            self.map.shape(),
        )
        .required_when_full()
        .min_with(self.min_tolerance_cap)
    }

    /// Returns how many of the stripe's shards one node and one disk may hold.
    pub(super) fn shard_limits(&self) -> ShardLimits {
        if self.has_spread_rule {
            return ShardLimits::SPREAD_RULE;
        }
        let mut limits = ShardLimits::UNLIMITED;
        if self.is_any_disk_full() {
            limits.per_disk = self.min_tolerance().max_shards_per_disk();
        }
        limits
    }

    /// Counts, per node, the disks that are in service and match `predicate`. To save time in large
    /// clusters, counting stops after `NODES_FOR_ANY_MIN_TOLERANCE` nodes. Further nodes would not
    /// change the required tolerance.
    fn count_disks_per_node(&self, predicate: impl Fn(DiskId) -> bool) -> BTreeMap<NodeId, usize> {
        let mut disk_counts_by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (disk_id, disk) in &self.map.disks {
            if self.map.accepts_substitute_shards(*disk_id)
                && !self.is_out_of_service(*disk_id)
                && predicate(*disk_id)
            {
                let domain = self.map.spread_domain_of_node(disk.node);
                *disk_counts_by_node.entry(domain).or_default() += 1;
            }
            if disk_counts_by_node.len() == Tolerance::NODES_FOR_ANY_MIN_TOLERANCE {
                break;
            }
        }
        disk_counts_by_node
    }

    /// Whether enough nodes and disks have free space for another stripe.
    pub(super) fn has_enough_space(&self) -> bool {
        if self.has_spread_rule {
            // If too few nodes respond, full disks are not the reason that the write fails.
            let responsive_nodes = || self.count_disks_per_node(|disk| self.is_responsive(disk));
            return !self.is_any_disk_full()
                || self.widest_usable_shape().is_some()
                || self
                    .map
                    .shape_for_usable_nodes(responsive_nodes().len())
                    .is_none();
        }
        let non_full_disk_counts = || {
            self.count_disks_per_node(|disk| !self.contains(disk))
                .into_values()
                .collect::<Vec<_>>()
        };
        !self.is_any_disk_full()
            || self
                .min_tolerance()
                .fits(&non_full_disk_counts(), self.map.shape())
    }

    /// Returns whether a stripe on these disks meets the minimum tolerance. A shard that has no
    /// disk yet (`None`) is assumed to get a node of its own. [`ShardLimits`] enforces the spread
    /// rule, so this checks only the limit for full disks.
    pub(super) fn meets_min_tolerance(
        &self,
        shard_disks: &[Option<DiskId>; TOTAL_SHARDS],
        shape: Shape,
    ) -> bool {
        if self.has_spread_rule || !self.is_any_disk_full() {
            return true;
        }
        let node_and_disk_of = |index: ShardIndex| {
            let disk = shard_disks[index.get()];
            let shard_number = index.get() as u32;
            let known_location = disk.and_then(|disk| Some((self.map.node_of(disk)?, disk)));
            known_location.unwrap_or((NodeId(u32::MAX - shard_number), DiskId(0)))
        };
        let shard_locations: Vec<_> = shape.shards().map(node_and_disk_of).collect();
        Tolerance::for_shards(&shard_locations, shape)
            .is_some_and(|tolerance| tolerance.is_at_least(self.min_tolerance()))
    }

    /// Builds the error that reports too many full disks. The message lists them.
    pub(super) fn disks_full_error(&self) -> FanoutError {
        let full_disks: Vec<DiskId> = self
            .map
            .disks
            .keys()
            .copied()
            .filter(|id| self.is_full(*id))
            .collect();
        let describe_disk = |disk: &DiskId| match self.map.node_of(*disk) {
            Some(node) => format!("{disk} of {node}"),
            None => disk.to_string(),
        };
        let mut disk_list = full_disks
            .iter()
            .take(FULL_DISKS_LISTED_MAX)
            .map(describe_disk)
            .collect::<Vec<_>>()
            .join(", ");
        if full_disks.len() > FULL_DISKS_LISTED_MAX {
            disk_list += &format!(" and {} more", full_disks.len() - FULL_DISKS_LISTED_MAX);
        }
        let Tolerance {
            node_losses: node_loss_count,
            disk_losses: disk_loss_count,
        } = self.min_tolerance();
        let format_count = |count, unit| {
            if count == 1 {
                format!("a {unit}")
            } else {
                format!("{count} {unit}s")
            }
        };
        let domain_noun = self.map.spread_domain_noun();
        let risk_prefix = "a new object would not survive the loss of";
        let reason = match (node_loss_count, disk_loss_count) {
            (_, 0) => "there is no space for a new object".to_owned(),
            (0, _) => format!("{risk_prefix} {}", format_count(disk_loss_count, "disk")),
            _ if node_loss_count == disk_loss_count => {
                format!(
                    "{risk_prefix} {}",
                    format_count(node_loss_count, domain_noun)
                )
            }
            _ => format!(
                "{risk_prefix} {}, or of {}",
                format_count(node_loss_count, domain_noun),
                format_count(disk_loss_count, "disk")
            ),
        };
        FanoutError::Full(format!(
            "too many disks are full, so {reason}; full disks: {disk_list}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::fixtures::{add_nodes, insert_node};

    #[test]
    fn spread_rule_and_shape_count_hosts_if_they_are_failure_domains() {
        let mut map = ClusterMap {
            target_node_tolerance: 1,
            ..ClusterMap::default()
        };
        add_nodes(&mut map, 0..6);
        map.hosts.first_nodes = [1, 3, 5].map(|id| (NodeId(id), NodeId(id - 1))).into();
        let data_shard_counts = |map: &ClusterMap| {
            [6, 5, 4, 2].map(|connected_node_count| {
                let disks = UnavailableDisks {
                    map,
                    reject_reasons: BTreeMap::new(),
                    health_view: HealthView::all_connected(connected_node_count),
                    avoids_degraded_disks: false,
                    min_tolerance_cap: Tolerance::MAX,
                    has_spread_rule: map.has_spread_rule(),
                };
                disks
                    .widest_usable_shape()
                    .map_or(0, Shape::data_shard_count)
            })
        };
        let allows_fifth_shard_on_host = |map: &ClusterMap| {
            ShardLimits::SPREAD_RULE.allows(map, &[0, 0, 1, 1].map(DiskId), DiskId(1))
        };
        assert_eq!(data_shard_counts(&map), [10, 10, 10, 4]);
        assert!(allows_fifth_shard_on_host(&map));
        map.hosts.are_failure_domains = true;
        assert_eq!(data_shard_counts(&map), [8, 8, 4, 0]);
        assert!(!allows_fifth_shard_on_host(&map));
    }

    #[test]
    fn reconnected_node_does_not_raise_tolerance_required_of_running_write() {
        let mut map = ClusterMap::default();
        for id in 0..7 {
            insert_node(&mut map, id, "r", 3 * id..3 * id + 3, 1);
        }
        let unavailable_disks_for = |connected_node_count: u32| UnavailableDisks {
            map: &map,
            reject_reasons: [(DiskId(0), RejectReason::Full)].into(),
            health_view: HealthView::all_connected(connected_node_count),
            avoids_degraded_disks: connected_node_count < 7,
            min_tolerance_cap: Tolerance::MAX,
            has_spread_rule: false,
        };
        // Place the shards on nodes 0 to 5, using two non-full disks per node.
        let shard_disks: Vec<_> = (0..14)
            .map(|shard_index| Some(DiskId(3 * (shard_index % 6) + 1 + shard_index / 6 % 2)))
            .collect();
        let shard_disks = shard_disks.try_into().unwrap();
        let unavailable_at_write_start = unavailable_disks_for(6);
        assert!(
            unavailable_at_write_start.meets_min_tolerance(&shard_disks, Shape::FULL)
                && unavailable_at_write_start.has_enough_space()
        );
        assert!(
            !unavailable_disks_for(7).meets_min_tolerance(&shard_disks, Shape::FULL),
            "a new stripe must be spread over all seven nodes"
        );
        assert!(
            unavailable_disks_for(7)
                .with_min_tolerance_cap(unavailable_at_write_start.min_tolerance())
                .meets_min_tolerance(&shard_disks, Shape::FULL)
        );
    }
}

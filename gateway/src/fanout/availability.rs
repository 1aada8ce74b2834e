//! Determines which disks are unavailable for a stripe, and how far the stripe's failure tolerance
//! may drop as a result. The tolerance is the number of node and disk losses that the stripe
//! survives.
//!
//! A stripe is spread over as many nodes as possible. If nodes are down, slow or failing, the
//! stripe is written to fewer nodes. Full disks may also reduce the tolerance, but not below
//! [`Tolerance::required_when_full`]. A write that would fall below that minimum is rejected,
//! because a few node or disk losses could destroy the data.
//!
//! Stripes that hold metadata backups have no minimum, because a backup with low tolerance is
//! better than none.

use super::FanoutError;
use crate::nodes::{HealthView, NodeRegistry, RejectReason};
use std::collections::BTreeMap;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, MetaGroupId, NodeId, Shape, ShardIndex, StripeId};

/// Maximum number of full disks listed in an error message.
const FULL_DISKS_LISTED_MAX: usize = 8;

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
        let min_tolerance_cap = if stripe_id.meta_group == MetaGroupId::BACKUP_STRIPES {
            Tolerance::default()
        } else {
            Tolerance::MAX
        };
        Self {
            map,
            reject_reasons: nodes.rejecting_disks(),
            health_view,
            avoids_degraded_disks,
            min_tolerance_cap,
        }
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

    /// Returns the number of node and disk losses that the stripe must survive when some disks are
    /// full.
    ///
    /// A slow disk on a responsive node counts as available, so it does not lower this requirement.
    /// Otherwise a brief slowdown could weaken a stripe for a long time. Repair could not restore
    /// the stripe's tolerance while the disks that are assigned to its shards are full.
    pub(super) fn min_tolerance(&self) -> Tolerance {
        let mut disk_counts_by_node = self.count_disks_per_node(|disk| self.is_responsive(disk));
        if disk_counts_by_node.len() < Tolerance::NODES_FOR_ANY_MIN_TOLERANCE {
            let is_on_responsive_node = |disk| {
                self.map
                    .node_of(disk)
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

    /// Returns how many of the stripe's shards may be placed on one disk.
    pub(super) fn max_shards_per_disk(&self) -> usize {
        if self.is_any_disk_full() {
            self.min_tolerance().max_shards_per_disk()
        } else {
            TOTAL_SHARDS
        }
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
                *disk_counts_by_node.entry(disk.node).or_default() += 1;
            }
            if disk_counts_by_node.len() == Tolerance::NODES_FOR_ANY_MIN_TOLERANCE {
                break;
            }
        }
        disk_counts_by_node
    }

    /// Whether enough nodes and disks have free space for another stripe.
    pub(super) fn has_enough_space(&self) -> bool {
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
    /// disk yet (`None`) is assumed to get a node of its own.
    pub(super) fn meets_min_tolerance(
        &self,
        shard_disks: &[Option<DiskId>; TOTAL_SHARDS],
        shape: Shape,
    ) -> bool {
        if !self.is_any_disk_full() {
            return true;
        }
        let node_and_disk_of = |index: ShardIndex| {
            let (disk, shard_number) = (shard_disks[index.get()], index.get() as u32);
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
        let risk_prefix = "a new object would not survive the loss of";
        let reason = match (node_loss_count, disk_loss_count) {
            (_, 0) => "there is no space for a new object".to_owned(),
            (0, _) => format!("{risk_prefix} {}", format_count(disk_loss_count, "disk")),
            _ if node_loss_count == disk_loss_count => {
                format!("{risk_prefix} {}", format_count(node_loss_count, "node"))
            }
            _ => format!(
                "{risk_prefix} {}, or of {}",
                format_count(node_loss_count, "node"),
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
    use tenfour_placement::{Disk, DiskState, Node, NodeState};

    #[test]
    fn reconnected_node_does_not_raise_tolerance_required_of_running_write() {
        let mut map = ClusterMap::default();
        for id in 0..7 {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(id), node);
            for disk_number in 0..3 {
                let disk = Disk {
                    node: NodeId(id),
                    weight: 1,
                    state: DiskState::Up,
                };
                map.disks.insert(DiskId(3 * id + disk_number), disk);
            }
        }
        let unavailable_disks_for = |connected_node_count: u32| UnavailableDisks {
            map: &map,
            reject_reasons: [(DiskId(0), RejectReason::Full)].into(),
            health_view: HealthView::all_connected(connected_node_count),
            avoids_degraded_disks: connected_node_count < 7,
            min_tolerance_cap: Tolerance::MAX,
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

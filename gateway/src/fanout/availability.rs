//! Determines which disks are unavailable for a stripe, and how far the stripe's failure tolerance
//! may drop as a result.
//!
//! A stripe is spread over as many nodes as possible. If nodes are down, slow or failing, it is
//! written to fewer. Full disks may also reduce its tolerance, but not below [`Tolerance::floor`]:
//! a write that the next node or disk loss would destroy is rejected rather than acknowledged.
//! Metadata backups are exempt, because a backup with low tolerance is better than none.

use super::FanoutError;
use crate::nodes::{HealthView, Nodes, RejectReason};
use std::collections::BTreeMap;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{MetaGroupId, NodeId, StripeId, TargetId};

/// Maximum number of full disks listed in an error message.
const LISTED_DISKS_MAX: usize = 8;

/// The disks that a write should currently avoid.
pub(super) struct UnavailableTargets<'a> {
    map: &'a ClusterMap,
    reject_reasons: BTreeMap<TargetId, RejectReason>,
    health: HealthView,
    /// Whether to also avoid disks that are slow, or that reject writes for a reason other than
    /// being full.
    strict: bool,
    /// Upper bound of [`Self::min_tolerance`].
    min_tolerance_cap: Tolerance,
}

impl<'a> UnavailableTargets<'a> {
    pub(super) fn current(
        stripe: StripeId,
        map: &'a ClusterMap,
        nodes: &Nodes,
        strict: bool,
    ) -> Self {
        Self::with_view(stripe, map, nodes, nodes.view(), strict)
    }

    pub(super) fn with_view(
        stripe: StripeId,
        map: &'a ClusterMap,
        nodes: &Nodes,
        view: HealthView,
        strict: bool,
    ) -> Self {
        let min_tolerance_cap = if stripe.meta_group == MetaGroupId::BACKUPS {
            Tolerance::default()
        } else {
            Tolerance::MAX
        };
        Self {
            map,
            reject_reasons: nodes.rejecting_targets(),
            health: view,
            strict,
            min_tolerance_cap,
        }
    }

    /// Caps the required tolerance, so that a write that started while a node was briefly silent is
    /// not rejected when the node returns.
    pub(super) fn cap_tolerance(mut self, min_tolerance: Tolerance) -> Self {
        self.min_tolerance_cap = self.min_tolerance_cap.lowest(min_tolerance);
        self
    }

    pub(super) fn contains(&self, target: TargetId) -> bool {
        self.is_full(target) || !self.is_responsive(target)
    }

    pub(super) fn is_full(&self, target: TargetId) -> bool {
        self.reject_reasons.get(&target) == Some(&RejectReason::Full)
    }

    fn is_responsive(&self, target: TargetId) -> bool {
        let Some(node) = self
            .map
            .node_of(target)
            .filter(|_| self.map.is_usable(target))
        else {
            return false;
        };
        if self.strict {
            self.health.is_ready(node, target) && !self.is_out(target)
        } else {
            self.health.is_connected(node)
        }
    }

    /// Returns whether this gateway knows of any full disk.
    pub(super) fn any_full(&self) -> bool {
        self.reject_reasons
            .values()
            .any(|reason| *reason == RejectReason::Full)
    }

    fn is_out(&self, target: TargetId) -> bool {
        self.reject_reasons.get(&target) == Some(&RejectReason::Out)
    }

    /// Returns the node and disk losses that the stripe must survive when disks are full. A slow
    /// disk on a responsive node does not lower this requirement: a shard whose home disk is full
    /// cannot be moved home later, so the stripe's tolerance would stay low.
    pub(super) fn min_tolerance(&self) -> Tolerance {
        let mut disks = self.disks_per_node(|target| self.is_responsive(target));
        if disks.len() < Tolerance::NODES_FOR_ANY_FLOOR {
            let is_on_responsive_node = |target| {
                self.map
                    .node_of(target)
                    .is_some_and(|node| disks.contains_key(&node))
            };
            disks = self.disks_per_node(is_on_responsive_node);
        }
        Tolerance::for_layout(&disks.into_values().collect::<Vec<_>>())
            .floor()
            .lowest(self.min_tolerance_cap)
    }

    /// Returns the maximum number of the stripe's shards on one disk.
    pub(super) fn shards_per_disk(&self) -> usize {
        if self.any_full() {
            self.min_tolerance().shards_per_disk()
        } else {
            TOTAL_SHARDS
        }
    }

    /// Counts, per node, the disks that are in service and match `predicate`. Stops at
    /// `NODES_FOR_ANY_FLOOR` nodes, since more make no difference and a cluster may have a
    /// thousand.
    fn disks_per_node(&self, predicate: impl Fn(TargetId) -> bool) -> BTreeMap<NodeId, usize> {
        let mut disks: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (id, target) in &self.map.targets {
            if self.map.accepts_shards(*id) && !self.is_out(*id) && predicate(*id) {
                *disks.entry(target.node).or_default() += 1;
            }
            if disks.len() == Tolerance::NODES_FOR_ANY_FLOOR {
                break;
            }
        }
        disks
    }

    /// Whether enough nodes and disks have free space for another stripe.
    pub(super) fn has_enough_space(&self) -> bool {
        let disks_with_space = || {
            self.disks_per_node(|target| !self.contains(target))
                .into_values()
                .collect::<Vec<_>>()
        };
        !self.any_full() || self.min_tolerance().fits(&disks_with_space())
    }

    /// Returns whether a stripe on these disks meets the minimum tolerance. Each shard without a
    /// disk yet is assumed to get a node of its own.
    pub(super) fn meets_min_tolerance(&self, targets: &[Option<TargetId>; TOTAL_SHARDS]) -> bool {
        if !self.any_full() {
            return true;
        }
        let location = |(target, number): (&Option<TargetId>, u32)| {
            let known = target.and_then(|target| Some((self.map.node_of(target)?, target)));
            known.unwrap_or((NodeId(u32::MAX - number), TargetId(0)))
        };
        let shards: Vec<_> = targets.iter().zip(0..).map(location).collect();
        Tolerance::for_shards(&shards)
            .is_some_and(|tolerance| tolerance.covers(self.min_tolerance()))
    }

    /// Builds the error for too many full disks, which lists those disks.
    pub(super) fn full_error(&self) -> FanoutError {
        let full: Vec<TargetId> = self
            .map
            .targets
            .keys()
            .copied()
            .filter(|id| self.is_full(*id))
            .collect();
        let name = |target: &TargetId| match self.map.node_of(*target) {
            Some(node) => format!("{target} of {node}"),
            None => target.to_string(),
        };
        let mut names = full
            .iter()
            .take(LISTED_DISKS_MAX)
            .map(name)
            .collect::<Vec<_>>()
            .join(", ");
        if full.len() > LISTED_DISKS_MAX {
            names += &format!(" and {} more", full.len() - LISTED_DISKS_MAX);
        }
        let Tolerance { nodes, disks } = self.min_tolerance();
        let count = |count, unit| {
            if count == 1 {
                format!("a {unit}")
            } else {
                format!("{count} {unit}s")
            }
        };
        let at_risk = "another object would not survive the loss of";
        let reason = match (nodes, disks) {
            (_, 0) => "there is no space for another object".to_owned(),
            (0, _) => format!("{at_risk} {}", count(disks, "disk")),
            _ if nodes == disks => format!("{at_risk} {}", count(nodes, "node")),
            _ => format!(
                "{at_risk} {}, or of {}",
                count(nodes, "node"),
                count(disks, "disk")
            ),
        };
        FanoutError::Full(format!("these disks are full, and {reason}: {names}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, NodeState, Target, TargetState};

    #[test]
    fn returning_node_does_not_reject_write_in_progress() {
        let mut map = ClusterMap::default();
        for id in 0..7 {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(id), node);
            for disk in 0..3 {
                let target = Target {
                    node: NodeId(id),
                    weight: 1,
                    state: TargetState::Up,
                };
                map.targets.insert(TargetId(3 * id + disk), target);
            }
        }
        let with_nodes = |nodes: u32| UnavailableTargets {
            map: &map,
            reject_reasons: [(TargetId(0), RejectReason::Full)].into(),
            health: HealthView::all_connected(nodes),
            strict: nodes < 7,
            min_tolerance_cap: Tolerance::MAX,
        };
        // Place the shards on nodes 0 to 5, using two non-full disks per node.
        let targets: Vec<_> = (0..14)
            .map(|shard| Some(TargetId(3 * (shard % 6) + 1 + shard / 6 % 2)))
            .collect();
        let targets = targets.try_into().unwrap();
        let started = with_nodes(6);
        assert!(started.meets_min_tolerance(&targets) && started.has_enough_space());
        assert!(
            !with_nodes(7).meets_min_tolerance(&targets),
            "a new stripe must be spread over all seven nodes"
        );
        assert!(
            with_nodes(7)
                .cap_tolerance(started.min_tolerance())
                .meets_min_tolerance(&targets)
        );
    }
}

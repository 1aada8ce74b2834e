//! Which targets a stripe cannot have now, and how far that may narrow it.
//!
//! A stripe goes to as many nodes as there are. Nodes that are away, late or failing leave it fewer, and it is written all the same. Disks that are full
//! leave it fewer too, but no fewer than it takes to survive what [`Tolerance::floor`] says: objects that the next lost node or disk would take with it are
//! refused, not acknowledged. A backup of the metadata is taken wherever there is room: a narrow one is better than none.

use super::FanoutError;
use crate::nodes::{Nodes, View, Why};
use std::collections::BTreeMap;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{MetaGroupId, NodeId, StripeId, TargetId};

/// Full disks that are named in one message.
const NAMED_MAX: usize = 8;

/// The targets that are not worth asking now.
pub(super) struct Absent<'a> {
    map: &'a ClusterMap,
    refusing: BTreeMap<TargetId, Why>,
    view: View,
    /// Those that are late or refuse for another reason than that they are full count as well.
    strict: bool,
    /// Upper bound of [`Self::least`].
    least_max: Tolerance,
}

impl<'a> Absent<'a> {
    pub(super) fn now(stripe: StripeId, map: &'a ClusterMap, nodes: &Nodes, strict: bool) -> Self {
        Self::among(stripe, map, nodes, nodes.view(), strict)
    }

    pub(super) fn among(
        stripe: StripeId,
        map: &'a ClusterMap,
        nodes: &Nodes,
        view: View,
        strict: bool,
    ) -> Self {
        let least_max =
            if stripe.meta_group == MetaGroupId::BACKUPS { Tolerance::default() } else { Tolerance::MAX };
        Self { map, refusing: nodes.refusing(), view, strict, least_max }
    }

    /// Asks for no more than this. A node that is silent for a moment is no reason to refuse, once it is back, what was begun without it.
    pub(super) fn at_most(mut self, least: Tolerance) -> Self {
        self.least_max = self.least_max.lowest(least);
        self
    }

    pub(super) fn is(&self, target: TargetId) -> bool {
        self.is_full(target) || !self.answers(target)
    }

    pub(super) fn is_full(&self, target: TargetId) -> bool {
        self.refusing.get(&target) == Some(&Why::Full)
    }

    fn answers(&self, target: TargetId) -> bool {
        let Some(node) = self.map.node_of(target).filter(|_| self.map.is_usable(target)) else {
            return false;
        };
        if self.strict {
            self.view.is_ready(node, target) && !self.is_out(target)
        } else {
            self.view.is_connected(node)
        }
    }

    /// Whether some disk is full, as far as this gateway knows.
    pub(super) fn knows_full(&self) -> bool {
        self.refusing.values().any(|why| *why == Why::Full)
    }

    fn is_out(&self, target: TargetId) -> bool {
        self.refusing.get(&target) == Some(&Why::Out)
    }

    /// The losses that the stripe has to survive if disks are full. A slow disk on a responsive node does not lower this: shards whose
    /// own disk is full cannot move back, so the stripe would stay narrow.
    pub(super) fn least(&self) -> Tolerance {
        let mut disks = self.disks_per_node(|target| self.answers(target));
        if disks.len() < Tolerance::NODES_FOR_ANY_FLOOR {
            let responds = |target| self.map.node_of(target).is_some_and(|node| disks.contains_key(&node));
            disks = self.disks_per_node(responds);
        }
        Tolerance::of_layout(&disks.into_values().collect::<Vec<_>>()).floor().lowest(self.least_max)
    }

    /// The most shards of the stripe that one disk may take.
    pub(super) fn shards_per_disk(&self) -> usize {
        if self.knows_full() { self.least().shards_per_disk() } else { TOTAL_SHARDS }
    }

    /// Counts matching disks that are in service. Stops early, since further nodes make no difference and a cluster may have a thousand.
    fn disks_per_node(&self, counts: impl Fn(TargetId) -> bool) -> BTreeMap<NodeId, usize> {
        let mut disks: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (id, target) in &self.map.targets {
            if self.map.is_open(*id) && !self.is_out(*id) && counts(*id) {
                *disks.entry(target.node).or_default() += 1;
            }
            if disks.len() == Tolerance::NODES_FOR_ANY_FLOOR {
                break;
            }
        }
        disks
    }

    /// Whether enough nodes and disks have free space for another stripe.
    pub(super) fn leaves_enough(&self) -> bool {
        let with_space = || self.disks_per_node(|target| !self.is(target)).into_values().collect::<Vec<_>>();
        !self.knows_full() || self.least().fits(&with_space())
    }

    /// Whether a stripe may be where these targets are; what is not decided yet is taken to be on a node of its own.
    pub(super) fn allows(&self, targets: &[Option<TargetId>; TOTAL_SHARDS]) -> bool {
        if !self.knows_full() {
            return true;
        }
        let location = |(target, number): (&Option<TargetId>, u32)| {
            let known = target.and_then(|target| Some((self.map.node_of(target)?, target)));
            known.unwrap_or((NodeId(u32::MAX - number), TargetId(0)))
        };
        let shards: Vec<_> = targets.iter().zip(0..).map(location).collect();
        Tolerance::of(&shards).is_some_and(|tolerance| tolerance.covers(self.least()))
    }

    /// Says that too many disks are full, which ones, and what to do.
    pub(super) fn full(&self) -> FanoutError {
        let full: Vec<TargetId> = self.map.targets.keys().copied().filter(|id| self.is_full(*id)).collect();
        let name = |target: &TargetId| match self.map.node_of(*target) {
            Some(node) => format!("{target} of {node}"),
            None => target.to_string(),
        };
        let mut names = full.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
        if full.len() > NAMED_MAX {
            names += &format!(" and {} more", full.len() - NAMED_MAX);
        }
        let Tolerance { nodes, disks } = self.least();
        let count = |count, unit| if count == 1 { format!("a {unit}") } else { format!("{count} {unit}s") };
        let at_risk = "another object would not survive the loss of";
        let why = match (nodes, disks) {
            (_, 0) => "there is no room for another object".to_owned(),
            (0, _) => format!("{at_risk} {}", count(disks, "disk")),
            _ if nodes == disks => format!("{at_risk} {}", count(nodes, "node")),
            _ => format!("{at_risk} {}, or of {}", count(nodes, "node"), count(disks, "disk")),
        };
        FanoutError::Full(format!("these disks are full, and {why}: {names}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, NodeState, Target, TargetState};

    #[test]
    fn a_stripe_that_was_begun_without_a_silent_node_is_not_refused_when_that_is_back() {
        let mut map = ClusterMap::default();
        for id in 0..7 {
            let node = Node { endpoints: Vec::new(), rack: "r".to_owned(), state: NodeState::Up };
            map.nodes.insert(NodeId(id), node);
            for disk in 0..3 {
                let target = Target { node: NodeId(id), weight: 1, state: TargetState::Up };
                map.targets.insert(TargetId(3 * id + disk), target);
            }
        }
        let with = |nodes: u32| Absent {
            map: &map,
            refusing: [(TargetId(0), Why::Full)].into(),
            view: View::of_connected(nodes),
            strict: nodes < 7,
            least_max: Tolerance::MAX,
        };
        // Nodes 0 to 5, and two of their disks that have room.
        let targets: Vec<_> =
            (0..14).map(|shard| Some(TargetId(3 * (shard % 6) + 1 + shard / 6 % 2))).collect();
        let targets = targets.try_into().unwrap();
        let begun = with(6);
        assert!(begun.allows(&targets) && begun.leaves_enough());
        assert!(!with(7).allows(&targets), "a new one would be spread over all seven");
        assert!(with(7).at_most(begun.least()).allows(&targets));
    }
}

//! Rejects requests that were made with an outdated cluster map.
//!
//! This does not protect data: shards are found by name and digest, and the metadata groups correct
//! commits made with an old map. It only saves work, since repair would have to move a shard stored
//! on a slot's former disk. Few requests are therefore rejected, and most epochs (a node went down
//! or returned, a slot completed, other nodes' slots moved) reject none:
//!
//! - A *store* is rejected if its disk lost a slot or stopped taking shards since the sender's
//!   epoch.
//! - A *fetch* of an existing shard is never rejected.
//! - A *fetch* of an absent shard gets an error that distinguishes a missing shard from a moved
//!   slot.
//! - A request for an unknown (replaced) disk is rejected if the sender's map is older than ours.
//!
//! Invariant: a sender whose map is as new as this node's is never rejected as stale, so one map
//! refresh and retry suffices.
//!
//! A disk serves no requests if it or its node is marked out. A poisoned disk accepts no writes;
//! shards that can still be read from it are verified like any other, and may be the last copy.

use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use tenfour_placement::{ClusterMap, NodeState, TargetState, diff};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{Epoch, NodeId, TargetId};

/// Checks requests against the newest map that this node knows.
pub(crate) struct EpochCheck {
    node: NodeId,
    latest: RwLock<LatestMap>,
}

#[derive(Default)]
struct LatestMap {
    map: Arc<ClusterMap>,
    /// The epoch in which each disk last lost a slot, or stopped accepting new shards.
    slot_lost_at: HashMap<TargetId, Epoch>,
}

impl EpochCheck {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            latest: RwLock::default(),
        }
    }

    /// Checks whether a sender at this epoch may store a record on the disk.
    pub(super) fn admit(&self, target: TargetId, sender_epoch: Epoch) -> Result<(), ShardError> {
        let latest = self.latest.read();
        match latest.is_stale_sender(target, sender_epoch) {
            true => Err(ShardError::StaleEpoch),
            false if latest.is_out(self.node, target) || latest.map.is_lost(target) => {
                Err(ShardError::TargetOut)
            }
            false => Ok(()),
        }
    }

    /// Returns whether the disk may serve reads.
    pub(super) fn serves(&self, target: TargetId) -> bool {
        !self.latest.read().is_out(self.node, target)
    }

    /// Replaces `error` with `StaleEpoch` if the sender's outdated map may have caused it.
    pub(super) fn explain(
        &self,
        error: ShardError,
        target: TargetId,
        sender_epoch: Epoch,
    ) -> ShardError {
        let latest = self.latest.read();
        let is_stale = match error {
            ShardError::UnknownTarget => sender_epoch < latest.map.epoch,
            ShardError::NotFound => latest.is_stale_sender(target, sender_epoch),
            _ => false,
        };
        if is_stale {
            ShardError::StaleEpoch
        } else {
            error
        }
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.latest.read().map.epoch
    }

    /// Applies a newer map; older ones are ignored.
    pub(crate) fn set_map(&self, map: &Arc<ClusterMap>) {
        if map.epoch <= self.epoch() {
            return;
        }
        let mut latest = self.latest.write();
        if map.epoch <= latest.map.epoch {
            return;
        }
        for target in self.targets_losing_slots(&latest.map, map) {
            latest.slot_lost_at.insert(target, map.epoch);
        }
        latest.map = Arc::clone(map);
    }

    /// Returns the local disks that lost a slot, or stopped accepting new shards, between two maps.
    /// After a restart there is no old map, so the sources of moving slots are used.
    fn targets_losing_slots(&self, old: &ClusterMap, new: &ClusterMap) -> Vec<TargetId> {
        let is_local = |target: &TargetId| new.node_of(*target) == Some(self.node);
        let mut targets_losing_slots: Vec<TargetId> = match old.epoch {
            Epoch(0) => {
                let slots = new.groups.iter().flat_map(|row| &row.slots);
                slots.flat_map(|slot| &slot.sources).copied().collect()
            }
            _ => diff(&old.groups, &new.groups)
                .into_iter()
                .map(|slot_move| slot_move.from)
                .collect(),
        };
        let accepts_new = |map: &ClusterMap, id| {
            map.targets
                .get(id)
                .is_some_and(|target| target.state == TargetState::Up)
        };
        targets_losing_slots.extend(
            new.targets
                .keys()
                .filter(|id| accepts_new(old, id) && !accepts_new(new, id)),
        );
        targets_losing_slots.retain(is_local);
        targets_losing_slots
    }
}

impl LatestMap {
    fn is_stale_sender(&self, target: TargetId, sender_epoch: Epoch) -> bool {
        self.slot_lost_at
            .get(&target)
            .is_some_and(|slot_lost_at| sender_epoch < *slot_lost_at)
    }

    fn is_out(&self, node: NodeId, target: TargetId) -> bool {
        self.map
            .targets
            .get(&target)
            .is_some_and(|target| target.state == TargetState::Out)
            || self
                .map
                .nodes
                .get(&node)
                .is_some_and(|node| node.state == NodeState::Out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, Target, plan, rebalance};

    const LOCAL_TARGET: TargetId = TargetId(1);

    /// Builds a cluster in which each node has one disk with the same id.
    fn cluster(nodes: u32) -> ClusterMap {
        let mut map = ClusterMap {
            epoch: Epoch(5),
            ..ClusterMap::default()
        };
        (1..=nodes).for_each(|id| join(&mut map, id));
        map.groups = plan(&map, 16);
        map
    }

    fn join(map: &mut ClusterMap, id: u32) {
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

    fn advance_epoch(
        epoch_check: &EpochCheck,
        map: &mut ClusterMap,
        change: impl FnOnce(&mut ClusterMap),
    ) {
        change(map);
        map.epoch.0 += 1;
        epoch_check.set_map(&Arc::new(map.clone()));
    }

    #[test]
    fn only_a_moved_slot_makes_older_sender_stale() {
        let (epoch_check, mut map) = (EpochCheck::new(NodeId(1)), cluster(14));
        epoch_check.set_map(&Arc::new(map.clone()));
        assert_eq!(
            epoch_check.admit(LOCAL_TARGET, Epoch(1)),
            Ok(()),
            "no slot is known to have moved"
        );
        advance_epoch(&epoch_check, &mut map, |map| {
            map.nodes.get_mut(&NodeId(7)).unwrap().state = NodeState::Down;
        });
        advance_epoch(&epoch_check, &mut map, |map| {
            map.targets.get_mut(&TargetId(7)).unwrap().state = TargetState::Poisoned;
        });
        assert_eq!(
            epoch_check.admit(LOCAL_TARGET, Epoch(5)),
            Ok(()),
            "failures of other nodes and disks do not make a sender stale"
        );
        // Doubling the cluster takes slots from every node; a single new node might take only the
        // poisoned disk's slots.
        advance_epoch(&epoch_check, &mut map, |map| {
            (15..=28).for_each(|id| join(map, id));
            map.groups = rebalance(&map.groups, map);
        });
        assert_eq!(map.epoch, Epoch(8));
        assert_eq!(
            epoch_check.admit(LOCAL_TARGET, Epoch(7)),
            Err(ShardError::StaleEpoch)
        );
        assert_eq!(epoch_check.admit(LOCAL_TARGET, Epoch(8)), Ok(()));
        let explained = |sender_epoch| {
            epoch_check.explain(ShardError::NotFound, LOCAL_TARGET, Epoch(sender_epoch))
        };
        assert_eq!(
            (explained(7), explained(8)),
            (ShardError::StaleEpoch, ShardError::NotFound)
        );
        let explained = |sender_epoch| {
            epoch_check.explain(ShardError::UnknownTarget, TargetId(99), Epoch(sender_epoch))
        };
        assert_eq!(
            (explained(7), explained(8)),
            (ShardError::StaleEpoch, ShardError::UnknownTarget)
        );
        assert_eq!(
            epoch_check.explain(ShardError::Damaged, LOCAL_TARGET, Epoch(1)),
            ShardError::Damaged
        );
        epoch_check.set_map(&Arc::new(cluster(3)));
        assert_eq!(epoch_check.epoch(), Epoch(8), "an older map is ignored");
        // After a restart, moving slots are found in the map.
        let restarted = EpochCheck::new(NodeId(1));
        restarted.set_map(&Arc::new(map));
        assert_eq!(
            restarted.admit(LOCAL_TARGET, Epoch(7)),
            Err(ShardError::StaleEpoch)
        );
    }

    #[test]
    fn out_target_serves_no_requests() {
        let (epoch_check, mut map) = (EpochCheck::new(NodeId(1)), cluster(14));
        epoch_check.set_map(&Arc::new(map.clone()));
        assert!(epoch_check.serves(LOCAL_TARGET));
        advance_epoch(&epoch_check, &mut map, |map| {
            map.targets.get_mut(&LOCAL_TARGET).unwrap().state = TargetState::Out;
        });
        assert_eq!(
            (
                epoch_check.admit(LOCAL_TARGET, Epoch(5)),
                epoch_check.serves(LOCAL_TARGET)
            ),
            (Err(ShardError::StaleEpoch), false)
        );
        assert_eq!(
            epoch_check.admit(LOCAL_TARGET, Epoch(6)),
            Err(ShardError::TargetOut)
        );
        advance_epoch(&epoch_check, &mut map, |map| {
            map.targets.get_mut(&LOCAL_TARGET).unwrap().state = TargetState::Up;
            map.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Out;
        });
        assert!(
            !epoch_check.serves(LOCAL_TARGET),
            "a target is out if its node is"
        );
    }
}

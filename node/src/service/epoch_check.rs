//! Rejects requests that were made with an outdated cluster map.
//!
//! The check is not needed to protect data. Shards are looked up by id and digest. If a stripe was
//! written with an old map, the metadata service records the disks that were actually used.
//!
//! The check only saves work. Without it, a shard could be stored on its slot's former disk, and
//! repair would have to move it.
//!
//! Most map changes therefore cause no rejections. Examples are a node that goes down or comes
//! back, a slot that finishes moving, and slots that move between other nodes. The rules are:
//!
//! - A *store* is rejected if the destination disk has lost a slot, or stopped accepting shards,
//!   since the sender's epoch.
//! - A *fetch* of an existing shard is never rejected.
//! - A *fetch* of an absent shard fails with `StaleEpoch` if a store would be rejected, and with
//!   `NotFound` otherwise.
//! - A request for an unknown disk, such as a replaced one, fails with `StaleEpoch` if the sender's
//!   map is older than this node's.
//!
//! Invariant: a sender whose map is as new as this node's is never rejected as stale. A rejected
//! sender therefore needs to refresh its map and retry only once.
//!
//! A disk serves no requests if the disk or its node is marked out. A poisoned disk is one that had
//! a fatal error. It accepts no writes. It still serves reads, because it may hold the last copy of
//! a shard, and checksums catch corruption.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use tenfour_placement::{ClusterMap, DiskState, NodeState, moves_between};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Epoch, NodeId};

/// Checks requests against the newest map that this node knows.
pub(crate) struct EpochCheck {
    node_id: NodeId,
    latest_map: RwLock<LatestMap>,
}

#[derive(Default)]
struct LatestMap {
    map: Arc<ClusterMap>,
    /// For each local disk, the latest epoch in which the disk lost a slot or stopped accepting new
    /// shards.
    slot_loss_epochs: HashMap<DiskId, Epoch>,
}

impl EpochCheck {
    pub(super) fn new(node_id: NodeId) -> Self {
        Self {
            node_id,
            latest_map: RwLock::default(),
        }
    }

    /// Checks whether a sender whose map is at `sender_epoch` may store a shard on the disk.
    pub(super) fn check_store(
        &self,
        disk_id: DiskId,
        sender_epoch: Epoch,
    ) -> Result<(), ShardError> {
        let latest_map = self.latest_map.read();
        match latest_map.is_stale_sender(disk_id, sender_epoch) {
            true => Err(ShardError::StaleEpoch),
            false
                if latest_map.is_marked_out(self.node_id, disk_id)
                    || latest_map.map.is_lost(disk_id) =>
            {
                Err(ShardError::DiskOutOfService)
            }
            false => Ok(()),
        }
    }

    /// Returns whether the disk may serve reads.
    pub(super) fn can_serve_reads(&self, disk_id: DiskId) -> bool {
        !self.latest_map.read().is_marked_out(self.node_id, disk_id)
    }

    /// Replaces `error` with `StaleEpoch` if the sender's outdated map may have caused it.
    pub(super) fn to_stale_epoch_if_outdated(
        &self,
        error: ShardError,
        disk_id: DiskId,
        sender_epoch: Epoch,
    ) -> ShardError {
        let latest_map = self.latest_map.read();
        let is_stale = match error {
            ShardError::UnknownDisk => sender_epoch < latest_map.map.epoch,
            ShardError::NotFound => latest_map.is_stale_sender(disk_id, sender_epoch),
            _ => false,
        };
        if is_stale {
            ShardError::StaleEpoch
        } else {
            error
        }
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.latest_map.read().map.epoch
    }

    /// Replaces the known map if `map` is newer.
    pub(crate) fn set_map_if_newer(&self, map: &Arc<ClusterMap>) {
        if map.epoch <= self.epoch() {
            return;
        }
        let mut latest_map = self.latest_map.write();
        if map.epoch <= latest_map.map.epoch {
            return;
        }
        for disk_id in self.disks_losing_slots(&latest_map.map, map) {
            latest_map.slot_loss_epochs.insert(disk_id, map.epoch);
        }
        latest_map.map = Arc::clone(map);
    }

    /// Returns the local disks that lost a slot or stopped accepting new shards between the two
    /// maps.
    ///
    /// After a restart, `old_map` is empty. The result is then every local disk that is the source
    /// of an unfinished slot move.
    fn disks_losing_slots(&self, old_map: &ClusterMap, new_map: &ClusterMap) -> Vec<DiskId> {
        let is_local = |disk_id: &DiskId| new_map.node_of(*disk_id) == Some(self.node_id);
        let mut disk_ids: Vec<DiskId> = match old_map.epoch {
            Epoch(0) => {
                let slots = new_map
                    .groups
                    .iter()
                    .flat_map(|placement_group| &placement_group.slots);
                slots.flat_map(|slot| &slot.sources).copied().collect()
            }
            _ => moves_between(&old_map.groups, &new_map.groups)
                .into_iter()
                .map(|slot_move| slot_move.from)
                .collect(),
        };
        let accepts_new_shards = |map: &ClusterMap, disk_id| {
            map.disks
                .get(disk_id)
                .is_some_and(|disk| disk.state == DiskState::Up)
        };
        disk_ids.extend(new_map.disks.keys().filter(|disk_id| {
            accepts_new_shards(old_map, disk_id) && !accepts_new_shards(new_map, disk_id)
        }));
        disk_ids.retain(is_local);
        disk_ids
    }
}

impl LatestMap {
    fn is_stale_sender(&self, disk_id: DiskId, sender_epoch: Epoch) -> bool {
        self.slot_loss_epochs
            .get(&disk_id)
            .is_some_and(|loss_epoch| sender_epoch < *loss_epoch)
    }

    fn is_marked_out(&self, node_id: NodeId, disk_id: DiskId) -> bool {
        self.map
            .disks
            .get(&disk_id)
            .is_some_and(|disk| disk.state == DiskState::Out)
            || self
                .map
                .nodes
                .get(&node_id)
                .is_some_and(|node| node.state == NodeState::Out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::fixtures::add_nodes;
    use tenfour_placement::{plan, rebalance};

    const LOCAL_DISK: DiskId = DiskId(1);

    /// Builds a cluster map with one disk per node. Each disk has the same id as its node.
    fn build_map(node_count: u32) -> ClusterMap {
        let mut map = ClusterMap {
            epoch: Epoch(5),
            ..ClusterMap::default()
        };
        add_nodes(&mut map, 1..=node_count);
        map.groups = plan(&map, 16);
        map
    }

    fn advance_epoch(
        epoch_check: &EpochCheck,
        map: &mut ClusterMap,
        modify_map: impl FnOnce(&mut ClusterMap),
    ) {
        modify_map(map);
        map.epoch.0 += 1;
        epoch_check.set_map_if_newer(&Arc::new(map.clone()));
    }

    #[test]
    fn only_a_moved_slot_makes_older_sender_stale() {
        let epoch_check = EpochCheck::new(NodeId(1));
        let mut map = build_map(14);
        epoch_check.set_map_if_newer(&Arc::new(map.clone()));
        assert_eq!(
            epoch_check.check_store(LOCAL_DISK, Epoch(1)),
            Ok(()),
            "an old sender should be accepted while no slot has moved"
        );
        advance_epoch(&epoch_check, &mut map, |map| {
            map.nodes.get_mut(&NodeId(7)).unwrap().state = NodeState::Down;
        });
        advance_epoch(&epoch_check, &mut map, |map| {
            map.disks.get_mut(&DiskId(7)).unwrap().state = DiskState::Poisoned;
        });
        assert_eq!(
            epoch_check.check_store(LOCAL_DISK, Epoch(5)),
            Ok(()),
            "failures of other nodes and disks do not make a sender stale"
        );
        // Double the number of nodes, so that slots move off every existing node. A single new node
        // might take over only the poisoned disk's slots.
        advance_epoch(&epoch_check, &mut map, |map| {
            add_nodes(map, 15..=28);
            map.groups = rebalance(&map.groups, map);
        });
        assert_eq!(map.epoch, Epoch(8));
        assert_eq!(
            epoch_check.check_store(LOCAL_DISK, Epoch(7)),
            Err(ShardError::StaleEpoch)
        );
        assert_eq!(epoch_check.check_store(LOCAL_DISK, Epoch(8)), Ok(()));
        let error_at_epoch = |sender_epoch| {
            epoch_check.to_stale_epoch_if_outdated(
                ShardError::NotFound,
                LOCAL_DISK,
                Epoch(sender_epoch),
            )
        };
        assert_eq!(
            (error_at_epoch(7), error_at_epoch(8)),
            (ShardError::StaleEpoch, ShardError::NotFound)
        );
        let error_at_epoch = |sender_epoch| {
            epoch_check.to_stale_epoch_if_outdated(
                ShardError::UnknownDisk,
                DiskId(99),
                Epoch(sender_epoch),
            )
        };
        assert_eq!(
            (error_at_epoch(7), error_at_epoch(8)),
            (ShardError::StaleEpoch, ShardError::UnknownDisk)
        );
        assert_eq!(
            epoch_check.to_stale_epoch_if_outdated(ShardError::Damaged, LOCAL_DISK, Epoch(1)),
            ShardError::Damaged
        );
        epoch_check.set_map_if_newer(&Arc::new(build_map(3)));
        assert_eq!(epoch_check.epoch(), Epoch(8), "an older map is ignored");
        // After a restart, the check finds the moved slots in the map itself.
        let restarted_check = EpochCheck::new(NodeId(1));
        restarted_check.set_map_if_newer(&Arc::new(map));
        assert_eq!(
            restarted_check.check_store(LOCAL_DISK, Epoch(7)),
            Err(ShardError::StaleEpoch)
        );
    }

    #[test]
    fn disk_marked_out_serves_no_requests() {
        let epoch_check = EpochCheck::new(NodeId(1));
        let mut map = build_map(14);
        epoch_check.set_map_if_newer(&Arc::new(map.clone()));
        assert!(epoch_check.can_serve_reads(LOCAL_DISK));
        advance_epoch(&epoch_check, &mut map, |map| {
            map.disks.get_mut(&LOCAL_DISK).unwrap().state = DiskState::Out;
        });
        assert_eq!(
            (
                epoch_check.check_store(LOCAL_DISK, Epoch(5)),
                epoch_check.can_serve_reads(LOCAL_DISK)
            ),
            (Err(ShardError::StaleEpoch), false)
        );
        assert_eq!(
            epoch_check.check_store(LOCAL_DISK, Epoch(6)),
            Err(ShardError::DiskOutOfService)
        );
        advance_epoch(&epoch_check, &mut map, |map| {
            map.disks.get_mut(&LOCAL_DISK).unwrap().state = DiskState::Up;
            map.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Out;
        });
        assert!(
            !epoch_check.can_serve_reads(LOCAL_DISK),
            "a disk should serve no reads while its node is marked out"
        );
    }
}

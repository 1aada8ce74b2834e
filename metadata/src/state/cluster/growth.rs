//! Grows and shrinks the cluster: admits, drains, replaces and removes storage nodes, and moves
//! slots between disks a few at a time.
//!
//! A slot assigns one shard position of a placement group to a disk. The cluster map lists all
//! nodes, disks and slots. A new node's disks are *held* (unused) until the node is admitted.
//!
//! Invariants:
//!
//! - A disk gets slots only after it has been admitted.
//! - A draining disk keeps serving its shards.
//! - A node stays in the cluster map while any slot is assigned to its disks or moving off them.
//! - The ids of a removed node and its disks are never reused, because an in-flight metadata commit
//!   may still reference them.

use super::ClusterTxn;
use super::map::{load, publish_map};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{
    ClusterRejection, ClusterReply, ClusterSuccess, RebalanceRate,
};
use tenfour_metadata_client::api::index::{Fence, SlotMove};
use tenfour_placement::{ClusterMap, DiskState, NodeState, replace_node};
use tenfour_types::level::SPACE_RECOVERY_LEVEL;
use tenfour_types::{DiskId, Epoch, NodeId, invariant};

/// Admits the nodes in a single change of the map, which makes their disks eligible for slots. If
/// one of the nodes is draining, its drain is cancelled.
pub(super) fn admit_nodes(
    txn: &mut ClusterTxn<'_>,
    node_ids: &[NodeId],
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    for &node_id in node_ids {
        let Some(node_info) = map.nodes.get(&node_id) else {
            return Ok(Err(ClusterRejection::NoSuchNode));
        };
        if node_info.state == NodeState::Out {
            return Ok(Err(ClusterRejection::NodeIsOut(node_id)));
        }
        change_disk_states(
            &mut map,
            node_id,
            &[DiskState::Held, DiskState::Draining],
            DiskState::Up,
        );
    }
    allow_commits_to_nodes(txn, &old_map, node_ids)?;
    publish_map(txn, &old_map, map)
}

/// Lets the metadata groups accept commits that reference shards on these nodes. This undoes
/// [`prepare_node_removal`], in case a removal was started but not finished.
pub(super) fn allow_commits_to_nodes(
    txn: &mut ClusterTxn<'_>,
    map: &ClusterMap,
    node_ids: &[NodeId],
) -> Result<(), TableError> {
    let node_disks = map
        .disks
        .iter()
        .filter(|(_, disk)| node_ids.contains(&disk.node));
    let disk_ids: Vec<DiskId> = node_disks.map(|(disk_id, _)| *disk_id).collect();
    if disk_ids.is_empty() {
        Ok(())
    } else {
        txn.append_fence(&Fence::DisksOpened(disk_ids))
    }
}

/// Starts draining a node: it keeps serving its shards, gets no new slots, and loses its slots a
/// few at a time.
pub(super) fn drain_node(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    if !map.nodes.contains_key(&node_id) {
        return Ok(Err(ClusterRejection::NoSuchNode));
    }
    change_disk_states(
        &mut map,
        node_id,
        &[DiskState::Held, DiskState::Up],
        DiskState::Draining,
    );
    if !has_eligible_disk(&map) {
        return Ok(Err(ClusterRejection::LastNode));
    }
    publish_map(txn, &old_map, map)
}

/// Admits `new_node_id`, drains `old_node_id`, and moves the old node's slots to the new one. The
/// new node must not have been admitted before.
pub(super) fn start_node_replacement(
    txn: &mut ClusterTxn<'_>,
    old_node_id: NodeId,
    new_node_id: NodeId,
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    if !map.nodes.contains_key(&old_node_id) || !map.nodes.contains_key(&new_node_id) {
        return Ok(Err(ClusterRejection::NoSuchNode));
    }
    let mut new_disks = map
        .disks
        .values()
        .filter(|disk| disk.node == new_node_id)
        .peekable();
    if old_node_id == new_node_id
        || new_disks.peek().is_none()
        || new_disks.any(|disk| disk.state != DiskState::Held)
    {
        return Ok(Err(ClusterRejection::NotAwaitingAdmission(new_node_id)));
    }
    change_disk_states(&mut map, new_node_id, &[DiskState::Held], DiskState::Up);
    change_disk_states(
        &mut map,
        old_node_id,
        &[DiskState::Up, DiskState::Held],
        DiskState::Draining,
    );
    map.groups = replace_node(&map, old_node_id, new_node_id);
    publish_map(txn, &old_map, map)
}

/// Prepares a node's removal, by making all metadata groups reject commits that reference shards on
/// the node. The groups are informed with a fence, which is a change that each of them commits in
/// order. This command is rejected if any slot still references the node's disks.
pub(super) fn prepare_node_removal(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
) -> Result<ClusterReply, TableError> {
    let map = load(txn.table)?;
    Ok(match disks_of_removable_node(&map, node_id) {
        Ok(disk_ids) => {
            txn.append_fence(&Fence::DisksClosed(disk_ids))?;
            Ok(ClusterSuccess::Done)
        }
        Err(rejection) => Err(rejection),
    })
}

/// Permanently removes a node from the map. Rejected if any slot still references its disks.
pub(super) fn remove(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    let disk_ids = match disks_of_removable_node(&map, node_id) {
        Ok(disk_ids) => disk_ids,
        Err(rejection) => return Ok(Err(rejection)),
    };
    map.nodes.remove(&node_id);
    map.disks.retain(|id, _| !disk_ids.contains(id));
    rows::put(txn.table, Space::State, keys::removed_node(node_id), &())?;
    for disk_id in &disk_ids {
        rows::put(txn.table, Space::State, keys::removed_disk(*disk_id), &())?;
    }
    txn.append_fence(&Fence::DisksClosed(disk_ids))?;
    publish_map(txn, &old_map, map)
}

/// Returns the node's disks if the node may be removed. It must be draining or marked out, and no
/// slot may reference its disks.
fn disks_of_removable_node(
    map: &ClusterMap,
    node: NodeId,
) -> Result<Vec<DiskId>, ClusterRejection> {
    let node_info = map.nodes.get(&node).ok_or(ClusterRejection::NoSuchNode)?;
    let node_disks = || map.disks.iter().filter(|(_, disk)| disk.node == node);
    if node_info.state != NodeState::Out
        && node_disks().any(|(_, disk)| disk.state == DiskState::Up)
    {
        return Err(ClusterRejection::NotDrained(node));
    }
    let disk_ids: Vec<DiskId> = node_disks().map(|(id, _)| *id).collect();
    match map.count_slots_referencing(&disk_ids) {
        0 => Ok(disk_ids),
        slot_count => Err(ClusterRejection::NodeStillNeeded {
            node,
            slots: slot_count as u32,
        }),
    }
}

/// Whether the node or any of the disks has been removed. Removed ids are never reused.
pub fn was_any_id_removed(
    table: &dyn Table,
    node_id: NodeId,
    disks: &[(DiskId, u32)],
) -> Result<bool, TableError> {
    let mut is_removed = table
        .get(Space::State, &keys::removed_node(node_id))?
        .is_some();
    for (disk_id, _) in disks {
        is_removed |= table
            .get(Space::State, &keys::removed_disk(*disk_id))?
            .is_some();
    }
    Ok(is_removed)
}

/// Returns the ids of all removed nodes and disks, sorted.
pub fn removed_ids(table: &dyn Table) -> Result<(Vec<NodeId>, Vec<DiskId>), TableError> {
    let node_ids = ids_with_tag(table, tag::REMOVED_NODE)?
        .into_iter()
        .map(NodeId);
    let disk_ids = ids_with_tag(table, tag::REMOVED_DISK)?
        .into_iter()
        .map(DiskId);
    Ok((node_ids.collect(), disk_ids.collect()))
}

/// Returns the ids encoded in the row keys that start with the byte `tag`.
fn ids_with_tag(table: &dyn Table, tag: u8) -> Result<Vec<u32>, TableError> {
    let mut ids = Vec::new();
    rows::scan_prefix(table, Space::State, &[tag], &[tag], &mut |key, _| {
        let id = key
            .get(1..)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u32::from_be_bytes);
        ids.push(
            id.ok_or_else(|| TableError::Corrupt("invalid key of a removed node or disk".into()))?,
        );
        Ok(ScanControl::Continue)
    })?;
    Ok(ids)
}

/// Applies one batch of slot moves, which the balancer planned on the map of `planned_epoch`.
/// Rejected if the map has changed since. From [`SPACE_RECOVERY_LEVEL`] on, a move may redirect a
/// slot that is still moving.
pub(super) fn move_slots(
    txn: &mut ClusterTxn<'_>,
    planned_epoch: Epoch,
    moves: &[SlotMove],
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    if old_map.epoch != planned_epoch {
        return Ok(Err(ClusterRejection::StaleMap));
    }
    let may_redirect = txn.cluster_feature_level >= SPACE_RECOVERY_LEVEL;
    let mut map = old_map.clone();
    for slot_move in moves {
        let is_destination_up = old_map
            .disks
            .get(&slot_move.destination_disk)
            .is_some_and(|disk| disk.state == DiskState::Up);
        let slot = map
            .groups
            .get_mut(slot_move.placement_group.0 as usize)
            .and_then(|placement_group| placement_group.slots.get_mut(slot_move.shard_index.get()));
        if let Some(slot) = slot.filter(|slot| {
            is_destination_up
                && slot.disk == slot_move.source_disk
                && (may_redirect || slot.sources.is_empty())
        }) {
            let moved_slot = slot.moved_to(slot_move.destination_disk, &old_map);
            invariant!(
                slot.sources.iter().chain([&slot.disk]).all(|disk| {
                    *disk == moved_slot.disk
                        || moved_slot.sources.contains(disk)
                        || !old_map.disks.contains_key(disk)
                }),
                "{slot:?} became {moved_slot:?}, which omits a disk that may hold its shards"
            );
            *slot = moved_slot;
        }
    }
    publish_map(txn, &old_map, map)
}

pub(super) fn set_rebalance_rate(
    txn: &mut ClusterTxn<'_>,
    rate: &RebalanceRate,
) -> Result<ClusterReply, TableError> {
    rows::put_singleton(txn.table, tag::REBALANCE_RATE, rate)?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Returns the rebalance rate last set by an operator, or the default.
pub fn load_rebalance_rate(table: &dyn Table) -> Result<RebalanceRate, TableError> {
    Ok(rows::get_singleton(table, tag::REBALANCE_RATE)?.unwrap_or_default())
}

fn change_disk_states(
    map: &mut ClusterMap,
    node_id: NodeId,
    from_states: &[DiskState],
    to_state: DiskState,
) {
    let disks = map
        .disks
        .values_mut()
        .filter(|disk| disk.node == node_id && from_states.contains(&disk.state));
    disks.for_each(|disk| disk.state = to_state);
}

/// Whether any disk is eligible for slots.
fn has_eligible_disk(map: &ClusterMap) -> bool {
    let is_not_out = |node_id: &NodeId| {
        map.nodes
            .get(node_id)
            .is_some_and(|node| node.state != NodeState::Out)
    };
    map.disks
        .values()
        .any(|disk| disk.state == DiskState::Up && is_not_out(&disk.node))
}

//! The cluster map, which lists the storage nodes, their disks and the placement groups. A
//! placement group has one slot for each shard position. The slot names the disk that stores that
//! shard.
//!
//! Every change to the map creates a new epoch. The new epoch and the moved slots are announced
//! with fences, which are changes that every other metadata group commits in order.
//!
//! A disk's slots move immediately if the disk is poisoned (failed), or if its node is marked out.
//! A node that is only down keeps its slots. Slots move gradually when nodes are added or drained,
//! or when weights, hosts or racks change (`metadata/src/state/cluster/growth.rs`).
//!
//! After a slot has moved, a repair writes its shards to the new disk. The slot counts as repaired
//! only if that repair used a map that included the move.
//!
//! At feature level 1, slots never move gradually. Each change makes all its moves in a single
//! epoch, because replicas of older releases do so, and all replicas must compute the same map.

use super::{ClusterTxn, cluster_level, hosts};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, ClusterSuccess};
use tenfour_metadata_client::api::index::{Fence, SLOT_MOVES_PER_FENCE_MAX, SlotMove};
use tenfour_placement::{
    ClusterMap, NODE_TOLERANCE_DEFAULT, NODE_TOLERANCE_MAX, PlacementGroup, default_group_count,
    group_count_max, moves_between, plan, reassign_lost_slots, rebalance,
};
use tenfour_types::level::SHORTENED_STRIPES_LEVEL;
use tenfour_types::{DiskId, Epoch, Level, PlacementGroupId, ShardIndex};

pub(super) fn load(table: &dyn Table) -> Result<ClusterMap, TableError> {
    Ok(rows::get_singleton(table, tag::CLUSTER_MAP)?.unwrap_or_default())
}

/// Whether all metadata replicas support moving slots gradually, over several epochs.
pub(super) fn supports_gradual_moves(txn: &ClusterTxn<'_>) -> Result<bool, TableError> {
    Ok(cluster_level(txn.table)? > Level::FIRST)
}

/// Returns the placement groups with the slots of lost disks reassigned. At feature level 1,
/// returns fully rebalanced groups if `needs_rebalance` is set, and the unchanged groups otherwise.
pub(super) fn replan_placement_groups(
    txn: &ClusterTxn<'_>,
    map: &ClusterMap,
    needs_rebalance: bool,
) -> Result<Vec<PlacementGroup>, TableError> {
    Ok(match supports_gradual_moves(txn)? {
        true => reassign_lost_slots(&map.groups, map),
        false if needs_rebalance => rebalance(&map.groups, map),
        false => map.groups.clone(),
    })
}

/// Marks `slots` as repaired: `disk_id` now holds all of their shards. `repair_epoch` is the epoch
/// of the map that the repair used. Skips slots that moved after that epoch, or that are no longer
/// assigned to `disk_id`.
pub(super) fn mark_slots_repaired(
    txn: &mut ClusterTxn<'_>,
    disk_id: DiskId,
    repair_epoch: Epoch,
    slots: &[(PlacementGroupId, ShardIndex)],
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    for &(placement_group_id, shard_index) in slots {
        let slot = map
            .groups
            .get_mut(placement_group_id.0 as usize)
            .and_then(|placement_group| placement_group.slots.get_mut(shard_index.get()));
        let Some(slot) = slot.filter(|slot| slot.disk == disk_id) else {
            continue;
        };
        let move_epoch_key = keys::slot_move_epoch(placement_group_id, shard_index);
        let move_epoch: Option<Epoch> = rows::get(txn.table, Space::State, &move_epoch_key)?;
        if move_epoch.is_none_or(|move_epoch| move_epoch <= repair_epoch) {
            slot.sources.clear();
            txn.table.remove(Space::State, &move_epoch_key);
        }
    }
    publish_map(txn, &old_map, map)
}

pub(super) fn create_placement_groups(
    txn: &mut ClusterTxn<'_>,
    requested_count: Option<u32>,
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    if !old_map.groups.is_empty() {
        return Ok(Err(ClusterRejection::PlacementGroupsExist));
    }
    // The count is limited because every gateway and node holds the whole map.
    let max_group_count = group_count_max(cluster_level(txn.table)?);
    if requested_count.is_some_and(|count| !(1..=max_group_count).contains(&(count as usize))) {
        return Ok(Err(ClusterRejection::InvalidGroupCount));
    }
    let mut map = old_map.clone();
    let group_count = requested_count.map_or_else(
        || default_group_count(map.disks.len()),
        |count| count as usize,
    );
    map.target_node_tolerance = effective_node_tolerance(txn.cluster_feature_level, &map);
    map.groups = plan(&map, group_count);
    if map.groups.is_empty() {
        return Ok(Err(ClusterRejection::NoDisks));
    }
    publish_map(txn, &old_map, map)
}

/// Returns the number of node losses that stripes must survive. This is normally the map's value.
/// If that is unset (0), the default applies, provided that the feature level allows shortened
/// stripes. A shortened stripe has fewer shards than the usual 10+4.
fn effective_node_tolerance(feature_level: Level, map: &ClusterMap) -> u8 {
    match map.target_node_tolerance {
        0 if feature_level >= SHORTENED_STRIPES_LEVEL => NODE_TOLERANCE_DEFAULT,
        node_tolerance => node_tolerance,
    }
}

/// Called after the feature level is raised. Enables shortened stripes in an existing cluster, if
/// the new level allows them.
pub(super) fn on_feature_level_raised(
    txn: &mut ClusterTxn<'_>,
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    if !map.groups.is_empty() {
        map.target_node_tolerance = effective_node_tolerance(txn.cluster_feature_level, &map);
    }
    publish_map(txn, &old_map, map)
}

/// Sets the number of node losses that stripes must survive. This number determines how many shards
/// new stripes have. The balancer later rearranges the placement groups to match.
pub(super) fn set_node_tolerance(
    txn: &mut ClusterTxn<'_>,
    node_tolerance: u8,
) -> Result<ClusterReply, TableError> {
    if txn.cluster_feature_level < SHORTENED_STRIPES_LEVEL
        || !(1..=NODE_TOLERANCE_MAX).contains(&node_tolerance)
    {
        return Ok(Err(ClusterRejection::InvalidNodeTolerance));
    }
    let old_map = load(txn.table)?;
    let map = ClusterMap {
        target_node_tolerance: node_tolerance,
        ..old_map.clone()
    };
    publish_map(txn, &old_map, map)
}

/// Stores `new_map` under a new epoch, unless nothing changed, and notifies the other metadata
/// groups of the moved slots.
pub(super) fn publish_map(
    txn: &mut ClusterTxn<'_>,
    old_map: &ClusterMap,
    mut new_map: ClusterMap,
) -> Result<ClusterReply, TableError> {
    hosts::update_map(txn, old_map, &mut new_map)?;
    if new_map == *old_map {
        return Ok(Ok(ClusterSuccess::Epoch(old_map.epoch)));
    }
    let epoch = Epoch(old_map.epoch.0 + 1);
    new_map.epoch = epoch;
    let slot_moves: Vec<SlotMove> = moves_between(&old_map.groups, &new_map.groups)
        .into_iter()
        .map(|slot_move| SlotMove {
            placement_group: slot_move.group_id,
            shard_index: slot_move.index,
            source_disk: slot_move.from,
            destination_disk: slot_move.to_disk,
        })
        .collect();
    for slot_move in &slot_moves {
        let key = keys::slot_move_epoch(slot_move.placement_group, slot_move.shard_index);
        rows::put(txn.table, Space::State, key, &epoch)?;
    }
    for moves in slot_moves.chunks(SLOT_MOVES_PER_FENCE_MAX) {
        txn.append_fence(&Fence::Moves {
            epoch,
            moves: moves.to_vec(),
        })?;
    }
    txn.append_fence(&Fence::Epoch(epoch))?;
    rows::put_singleton(txn.table, tag::CLUSTER_MAP, &new_map)?;
    Ok(Ok(ClusterSuccess::Epoch(epoch)))
}

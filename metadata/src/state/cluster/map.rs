//! The cluster map. Every change creates a new epoch. The new epoch and the moved slots are
//! announced by fences (ordered changes that every other metadata group commits).
//!
//! Slots move immediately when their disk is lost (poisoned, or its node marked out). Moves caused
//! by adding or draining nodes, or by changes of weights and racks, happen in steps
//! (`metadata/src/state/cluster/growth.rs`). A node that is only down keeps its slots. A moved slot
//! counts as repaired only when repair reports completion for the epoch of the move or a later
//! epoch.
//!
//! At the first feature level, every change moves all slots at once. Replicas of older releases do
//! that, and all replicas must compute the same map.

use super::{ClusterTxn, cluster_level};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, ClusterSuccess};
use tenfour_metadata_client::api::index::{Fence, MOVES_MAX, SlotMove};
use tenfour_placement::{
    ClusterMap, NODE_LOSSES_DEFAULT, NODE_LOSSES_MAX, PlacementGroup, default_group_count, diff,
    group_count_max, plan, rebalance, refill,
};
use tenfour_types::level::SHORTENED_STRIPES;
use tenfour_types::{DiskId, Epoch, Level, PlacementGroupId, ShardIndex};

pub(super) fn load(table: &dyn Table) -> Result<ClusterMap, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::MAP))?.unwrap_or_default())
}

/// Whether all replicas support moving slots in steps.
pub(super) fn supports_gradual_moves(txn: &ClusterTxn<'_>) -> Result<bool, TableError> {
    Ok(cluster_level(txn.table)? > Level::FIRST)
}

/// Returns the placement groups with the slots of lost disks reassigned. At the first feature
/// level, it instead rebalances all slots if `needs_rebalance` is set, and changes nothing if it is
/// not.
pub(super) fn plan_groups(
    txn: &ClusterTxn<'_>,
    map: &ClusterMap,
    needs_rebalance: bool,
) -> Result<Vec<PlacementGroup>, TableError> {
    Ok(match supports_gradual_moves(txn)? {
        true => refill(&map.groups, map),
        false if needs_rebalance => rebalance(&map.groups, map),
        false => map.groups.clone(),
    })
}

/// Records that repair found all shards of these slots on `disk`, the slots' assigned disk.
pub(super) fn mark_slots_repaired(
    cluster: &mut ClusterTxn<'_>,
    disk: DiskId,
    epoch: Epoch,
    slots: &[(PlacementGroupId, ShardIndex)],
) -> Result<ClusterReply, TableError> {
    let old_map = load(cluster.table)?;
    let mut map = old_map.clone();
    for &(group, index) in slots {
        let slot = map
            .groups
            .get_mut(group.0 as usize)
            .and_then(|placement_group| placement_group.slots.get_mut(index.get()));
        let Some(slot) = slot.filter(|slot| slot.disk == disk) else {
            continue;
        };
        let key = keys::slot_moved(group, index);
        let moved_epoch: Option<Epoch> = rows::get(cluster.table, Space::State, &key)?;
        if moved_epoch.is_none_or(|moved_epoch| moved_epoch <= epoch) {
            slot.sources.clear();
            cluster.table.remove(Space::State, &key);
        }
    }
    publish(cluster, &old_map, map)
}

pub(super) fn build_groups(
    cluster: &mut ClusterTxn<'_>,
    requested_count: Option<u32>,
) -> Result<ClusterReply, TableError> {
    let old_map = load(cluster.table)?;
    if !old_map.groups.is_empty() {
        return Ok(Err(ClusterRejection::PlacementGroupsExist));
    }
    // The count is limited because every gateway and node holds the whole map.
    let max_groups = group_count_max(cluster_level(cluster.table)?);
    if requested_count.is_some_and(|count| !(1..=max_groups).contains(&(count as usize))) {
        return Ok(Err(ClusterRejection::InvalidGroupCount));
    }
    let mut map = old_map.clone();
    let group_count = requested_count.map_or_else(
        || default_group_count(map.disks.len()),
        |count| count as usize,
    );
    map.node_losses = node_losses_at(cluster.level, &map);
    map.groups = plan(&map, group_count);
    if map.groups.is_empty() {
        return Ok(Err(ClusterRejection::NoDisks));
    }
    publish(cluster, &old_map, map)
}

/// Returns the map's `node_losses` for a feature level: the default, once stripes may be shortened.
fn node_losses_at(level: Level, map: &ClusterMap) -> u8 {
    match map.node_losses {
        0 if level >= SHORTENED_STRIPES => NODE_LOSSES_DEFAULT,
        node_losses => node_losses,
    }
}

/// Lets an existing cluster shorten its stripes, if its new feature level allows that.
pub(super) fn apply_level(cluster: &mut ClusterTxn<'_>) -> Result<ClusterReply, TableError> {
    let old_map = load(cluster.table)?;
    let mut map = old_map.clone();
    if !map.groups.is_empty() {
        map.node_losses = node_losses_at(cluster.level, &map);
    }
    publish(cluster, &old_map, map)
}

/// Changes the shape of new stripes. The balancer then rearranges the placement groups for it.
pub(super) fn set_node_losses(
    cluster: &mut ClusterTxn<'_>,
    node_losses: u8,
) -> Result<ClusterReply, TableError> {
    if cluster.level < SHORTENED_STRIPES || !(1..=NODE_LOSSES_MAX).contains(&node_losses) {
        return Ok(Err(ClusterRejection::InvalidNodeLosses));
    }
    let old_map = load(cluster.table)?;
    let map = ClusterMap {
        node_losses,
        ..old_map.clone()
    };
    publish(cluster, &old_map, map)
}

/// Stores `new_map` under a new epoch, unless nothing changed, and notifies the other metadata
/// groups of the moved slots.
pub(super) fn publish(
    txn: &mut ClusterTxn<'_>,
    old_map: &ClusterMap,
    mut new_map: ClusterMap,
) -> Result<ClusterReply, TableError> {
    if new_map == *old_map {
        return Ok(Ok(ClusterSuccess::Epoch(old_map.epoch)));
    }
    let epoch = Epoch(old_map.epoch.0 + 1);
    new_map.epoch = epoch;
    let slot_moves: Vec<SlotMove> = diff(&old_map.groups, &new_map.groups)
        .into_iter()
        .map(|slot_move| SlotMove {
            group: slot_move.group,
            index: slot_move.index,
            from: slot_move.from,
            to: slot_move.to,
        })
        .collect();
    for slot_move in &slot_moves {
        let key = keys::slot_moved(slot_move.group, slot_move.index);
        rows::put(txn.table, Space::State, key, &epoch)?;
    }
    for moves in slot_moves.chunks(MOVES_MAX) {
        txn.append_fence(&Fence::Moves {
            epoch,
            moves: moves.to_vec(),
        })?;
    }
    txn.append_fence(&Fence::Epoch(epoch))?;
    rows::put(txn.table, Space::State, keys::state(tag::MAP), &new_map)?;
    Ok(Ok(ClusterSuccess::Epoch(epoch)))
}

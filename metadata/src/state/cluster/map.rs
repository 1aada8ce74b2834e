//! The cluster map: every change is a new epoch, and a fence of it with the slots that it moves.
//!
//! Slots move at once when what held them is lost: a target was poisoned or a node taken out. All that growth, a drain, weights and racks
//! ask for comes in steps (`metadata/src/state/cluster/growth.rs`). A node that is merely down keeps its slots. A slot that moved is not
//! whole until repair says so, of the map in which it moved or of a later one. At the first level every change moves all at once, as the
//! replicas of that level do: all have to make the same map.

use super::{ClusterTxn, cluster_level};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{ClusterDone, ClusterRejection, ClusterReply};
use tenfour_metadata_client::api::index::{Fence, MOVES_MAX, SlotMove};
use tenfour_placement::{
    ClusterMap, PlacementGroup, default_group_count, diff, group_count_max, plan, rebalance, refill,
};
use tenfour_types::{Epoch, GroupId, Level, ShardIndex, TargetId};

pub(super) fn load(table: &dyn Table) -> Result<ClusterMap, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::MAP))?.unwrap_or_default())
}

/// Whether all replicas know that slots move in steps.
pub(super) fn supports_gradual_moves(cluster: &ClusterTxn<'_>) -> Result<bool, TableError> {
    Ok(cluster_level(cluster.table)? > Level::FIRST)
}

/// What a change moves at once: what was lost, and at the first level all that it `moves`.
pub(super) fn plan_groups(
    cluster: &ClusterTxn<'_>,
    map: &ClusterMap,
    needs_rebalance: bool,
) -> Result<Vec<PlacementGroup>, TableError> {
    Ok(match supports_gradual_moves(cluster)? {
        true => refill(&map.groups, map),
        false if needs_rebalance => rebalance(&map.groups, map),
        false => map.groups.clone(),
    })
}

/// Repair has found all shards of these slots where they belong.
pub(super) fn mark_slots_repaired(
    cluster: &mut ClusterTxn<'_>,
    target: TargetId,
    epoch: Epoch,
    slots: &[(GroupId, ShardIndex)],
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    let mut map = old.clone();
    for &(group, index) in slots {
        let slot = map.groups.get_mut(group.0 as usize).and_then(|row| row.slots.get_mut(index.get()));
        let Some(slot) = slot.filter(|slot| slot.target == target) else { continue };
        let key = keys::slot_moved(group, index);
        let moved: Option<Epoch> = rows::get(cluster.table, Space::State, &key)?;
        if moved.is_none_or(|moved| moved <= epoch) {
            slot.sources.clear();
            cluster.table.remove(Space::State, &key);
        }
    }
    publish(cluster, &old, map)
}

pub(super) fn build_groups(
    cluster: &mut ClusterTxn<'_>,
    count: Option<u32>,
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    if !old.groups.is_empty() {
        return Ok(Err(ClusterRejection::GroupsExist));
    }
    // Every gateway and node holds the map.
    let max_groups = group_count_max(cluster_level(cluster.table)?);
    if count.is_some_and(|count| !(1..=max_groups).contains(&(count as usize))) {
        return Ok(Err(ClusterRejection::GroupCount));
    }
    let mut map = old.clone();
    let count = count.map_or_else(|| default_group_count(map.targets.len()), |count| count as usize);
    map.groups = plan(&map, count);
    if map.groups.is_empty() {
        return Ok(Err(ClusterRejection::NoTargets));
    }
    publish(cluster, &old, map)
}

/// Makes it the map, under a new epoch, unless nothing changed; tells the index groups which slots moved.
pub(super) fn publish(
    cluster: &mut ClusterTxn<'_>,
    old: &ClusterMap,
    mut new: ClusterMap,
) -> Result<ClusterReply, TableError> {
    if new == *old {
        return Ok(Ok(ClusterDone::Epoch(old.epoch)));
    }
    let epoch = Epoch(old.epoch.0 + 1);
    new.epoch = epoch;
    let moved: Vec<SlotMove> = diff(&old.groups, &new.groups)
        .into_iter()
        .map(|moved| SlotMove { group: moved.group, index: moved.index, from: moved.from, to: moved.to })
        .collect();
    for slot in &moved {
        let key = keys::slot_moved(slot.group, slot.index);
        rows::put(cluster.table, Space::State, key, &epoch)?;
    }
    for moves in moved.chunks(MOVES_MAX) {
        cluster.fence(&Fence::Moves { epoch, moves: moves.to_vec() })?;
    }
    cluster.fence(&Fence::Epoch(epoch))?;
    rows::put(cluster.table, Space::State, keys::state(tag::MAP), &new)?;
    Ok(Ok(ClusterDone::Epoch(epoch)))
}

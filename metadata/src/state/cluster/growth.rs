//! Cluster growth and shrinking: admits, drains, replaces and removes nodes, and moves slots a few
//! at a time.
//!
//! Invariants: a disk gets slots only after it has been admitted. A draining disk keeps serving its
//! shards. A node leaves the map only when no slot references its disks, as home or as source. The
//! ids of a removed node and its disks are never reused, because an in-flight commit may still
//! reference them.

use super::ClusterTxn;
use super::map::{load, publish};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Scan, Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{
    ClusterDone, ClusterRejection, ClusterReply, RebalanceRate,
};
use tenfour_metadata_client::api::index::{Fence, SlotMove};
use tenfour_placement::{ClusterMap, NodeState, TargetState, replace_node};
use tenfour_types::{Epoch, NodeId, TargetId};

/// Admits the nodes in a single epoch, making their disks eligible for slots. Also cancels a drain.
pub(super) fn admit(
    cluster: &mut ClusterTxn<'_>,
    nodes: &[NodeId],
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    let mut map = old.clone();
    for &node in nodes {
        let Some(node_info) = map.nodes.get(&node) else {
            return Ok(Err(ClusterRejection::NoSuchNode));
        };
        if node_info.state == NodeState::Out {
            return Ok(Err(ClusterRejection::NodeIsOut(node)));
        }
        transition_targets(
            &mut map,
            node,
            &[TargetState::Held, TargetState::Draining],
            TargetState::Up,
        );
    }
    reopen(cluster, &old, nodes)?;
    publish(cluster, &old, map)
}

/// Makes the metadata groups accept commits with shards on these nodes again, in case an unfinished
/// removal closed their disks.
pub(super) fn reopen(
    cluster: &mut ClusterTxn<'_>,
    map: &ClusterMap,
    nodes: &[NodeId],
) -> Result<(), TableError> {
    let node_targets = map
        .targets
        .iter()
        .filter(|(_, target)| nodes.contains(&target.node));
    let targets: Vec<TargetId> = node_targets.map(|(id, _)| *id).collect();
    if targets.is_empty() {
        Ok(())
    } else {
        cluster.append_fence(&Fence::TargetsOpened(targets))
    }
}

/// Starts draining a node: it keeps serving its shards, gets no new slots, and loses its slots a
/// few at a time.
pub(super) fn drain(
    cluster: &mut ClusterTxn<'_>,
    node: NodeId,
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    let mut map = old.clone();
    if !map.nodes.contains_key(&node) {
        return Ok(Err(ClusterRejection::NoSuchNode));
    }
    transition_targets(
        &mut map,
        node,
        &[TargetState::Held, TargetState::Up],
        TargetState::Draining,
    );
    if !has_eligible_target(&map) {
        return Ok(Err(ClusterRejection::LastNode));
    }
    publish(cluster, &old, map)
}

/// Moves the slots of `old_node` to `new_node`, which must not have been admitted yet. This admits
/// `new_node` and drains `old_node`.
pub(super) fn replace(
    cluster: &mut ClusterTxn<'_>,
    from: NodeId,
    to: NodeId,
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    let mut map = old.clone();
    if !map.nodes.contains_key(&from) || !map.nodes.contains_key(&to) {
        return Ok(Err(ClusterRejection::NoSuchNode));
    }
    let mut new_targets = map
        .targets
        .values()
        .filter(|target| target.node == to)
        .peekable();
    if from == to
        || new_targets.peek().is_none()
        || new_targets.any(|target| target.state != TargetState::Held)
    {
        return Ok(Err(ClusterRejection::NotWaiting(to)));
    }
    transition_targets(&mut map, to, &[TargetState::Held], TargetState::Up);
    transition_targets(
        &mut map,
        from,
        &[TargetState::Up, TargetState::Held],
        TargetState::Draining,
    );
    map.groups = replace_node(&map, from, to);
    publish(cluster, &old, map)
}

/// Appends a fence after which commits with shards on this node are rejected. The node must be
/// empty.
pub(super) fn close(
    cluster: &mut ClusterTxn<'_>,
    node: NodeId,
) -> Result<ClusterReply, TableError> {
    let map = load(cluster.table)?;
    Ok(match targets_if_empty(&map, node) {
        Ok(targets) => {
            cluster.append_fence(&Fence::TargetsClosed(targets))?;
            Ok(ClusterDone::Done)
        }
        Err(error) => Err(error),
    })
}

/// Removes an empty node from the map permanently.
pub(super) fn remove(
    cluster: &mut ClusterTxn<'_>,
    node: NodeId,
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    let mut map = old.clone();
    let targets = match targets_if_empty(&map, node) {
        Ok(targets) => targets,
        Err(error) => return Ok(Err(error)),
    };
    map.nodes.remove(&node);
    map.targets.retain(|id, _| !targets.contains(id));
    rows::put(cluster.table, Space::State, keys::removed_node(node), &())?;
    for target in &targets {
        rows::put(
            cluster.table,
            Space::State,
            keys::removed_target(*target),
            &(),
        )?;
    }
    cluster.append_fence(&Fence::TargetsClosed(targets))?;
    publish(cluster, &old, map)
}

/// Returns the node's disks, provided that the node is out or drained and no slot references them.
fn targets_if_empty(map: &ClusterMap, node: NodeId) -> Result<Vec<TargetId>, ClusterRejection> {
    let node_info = map.nodes.get(&node).ok_or(ClusterRejection::NoSuchNode)?;
    let node_targets = || map.targets.iter().filter(|(_, target)| target.node == node);
    if node_info.state != NodeState::Out
        && node_targets().any(|(_, target)| target.state == TargetState::Up)
    {
        return Err(ClusterRejection::NotDrained(node));
    }
    let targets: Vec<TargetId> = node_targets().map(|(id, _)| *id).collect();
    match map.slots_referencing(&targets) {
        0 => Ok(targets),
        slots => Err(ClusterRejection::NodeStillNeeded {
            node,
            slots: slots as u32,
        }),
    }
}

/// Whether the node or any of the disks has been removed. Removed ids are never reused.
pub fn was_removed(
    table: &dyn Table,
    node: NodeId,
    targets: &[(TargetId, u32)],
) -> Result<bool, TableError> {
    let mut removed = table
        .get(Space::State, &keys::removed_node(node))?
        .is_some();
    for (target, _) in targets {
        removed |= table
            .get(Space::State, &keys::removed_target(*target))?
            .is_some();
    }
    Ok(removed)
}

/// Returns the ids of all removed nodes and disks, sorted.
pub fn removed_ids(table: &dyn Table) -> Result<(Vec<NodeId>, Vec<TargetId>), TableError> {
    let nodes = ids_with_tag(table, tag::REMOVED_NODE)?
        .into_iter()
        .map(NodeId);
    let targets = ids_with_tag(table, tag::REMOVED_TARGET)?
        .into_iter()
        .map(TargetId);
    Ok((nodes.collect(), targets.collect()))
}

/// Returns the ids encoded in the keys with this tag.
fn ids_with_tag(table: &dyn Table, tag: u8) -> Result<Vec<u32>, TableError> {
    let mut numbers = Vec::new();
    rows::scan_prefix(table, Space::State, &[tag], &[tag], &mut |key, _| {
        let number = key
            .get(1..)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u32::from_be_bytes);
        numbers.push(
            number.ok_or_else(|| {
                TableError::Corrupt("invalid key of a removed node or disk".into())
            })?,
        );
        Ok(Scan::Continue)
    })?;
    Ok(numbers)
}

/// Applies one balancer step, planned against the map at `epoch`. Rejected if the map has changed
/// since.
pub(super) fn move_slots(
    cluster: &mut ClusterTxn<'_>,
    epoch: Epoch,
    moves: &[SlotMove],
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    if old.epoch != epoch {
        return Ok(Err(ClusterRejection::StaleMap));
    }
    let mut map = old.clone();
    for slot_move in moves {
        let is_up = old
            .targets
            .get(&slot_move.to)
            .is_some_and(|target| target.state == TargetState::Up);
        let slot = map
            .groups
            .get_mut(slot_move.group.0 as usize)
            .and_then(|row| row.slots.get_mut(slot_move.index.get()));
        if let Some(slot) =
            slot.filter(|slot| is_up && slot.target == slot_move.from && slot.sources.is_empty())
        {
            *slot = slot.moved_to(slot_move.to, &old);
        }
    }
    publish(cluster, &old, map)
}

pub(super) fn set_rebalance_rate(
    cluster: &mut ClusterTxn<'_>,
    rate: &RebalanceRate,
) -> Result<ClusterReply, TableError> {
    rows::put(
        cluster.table,
        Space::State,
        keys::state(tag::REBALANCE_RATE),
        rate,
    )?;
    Ok(Ok(ClusterDone::Done))
}

/// Returns the rebalance rate last set by an operator, or the default.
pub fn rebalance_rate(table: &dyn Table) -> Result<RebalanceRate, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::REBALANCE_RATE))?.unwrap_or_default())
}

fn transition_targets(map: &mut ClusterMap, node: NodeId, from: &[TargetState], to: TargetState) {
    let targets = map
        .targets
        .values_mut()
        .filter(|target| target.node == node && from.contains(&target.state));
    targets.for_each(|target| target.state = to);
}

/// Whether any disk is eligible for slots.
fn has_eligible_target(map: &ClusterMap) -> bool {
    let is_in = |node: &NodeId| {
        map.nodes
            .get(node)
            .is_some_and(|node| node.state != NodeState::Out)
    };
    map.targets
        .values()
        .any(|target| target.state == TargetState::Up && is_in(&target.node))
}

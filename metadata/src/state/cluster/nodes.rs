//! Registers storage nodes and their disks in the cluster map, and changes their states.

use super::hosts::HostRegistry;
use super::map::{load, publish_map, replan_placement_groups, supports_gradual_moves};
use super::{ClusterTxn, growth, replaced};
use crate::table::TableError;
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, HostIdentity};
use tenfour_placement::{Disk, DiskState, Node, NodeState, move_slots_back_to_node};
use tenfour_types::{DiskId, NodeId};

/// Registers a node and its disks.
///
/// A node that is marked out stays out until an operator brings it back. A poisoned (failed) disk
/// stays poisoned until then too, but the node's other disks are still registered.
///
/// Once the cluster has placement groups, a new disk starts as `DiskState::Held`. It is assigned no
/// shards until it is admitted. A disk that replaces a lost disk does not wait for admission.
pub(super) fn register_node(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
    endpoints: &[String],
    rack: &str,
    disk_ids_and_weights: &[(DiskId, u32)],
) -> Result<ClusterReply, TableError> {
    if growth::was_any_id_removed(txn.table, node_id, disk_ids_and_weights)? {
        return Ok(Err(ClusterRejection::IdWasRemoved));
    }
    let old_map = load(txn.table)?;
    let admits_new_disks_immediately = old_map.groups.is_empty() || !supports_gradual_moves(txn)?;
    let mut map = old_map.clone();
    let node = map.nodes.entry(node_id).or_insert_with(|| Node {
        endpoints: Vec::new(),
        rack: rack.to_owned(),
        state: NodeState::Up,
    });
    let mut needs_rebalance = node.rack != rack;
    let mut new_disk_ids = Vec::new();
    node.endpoints = endpoints.to_vec();
    rack.clone_into(&mut node.rack);
    if node.state == NodeState::Down {
        node.state = NodeState::Up;
    }
    for &(disk_id, weight) in disk_ids_and_weights {
        let disk = map.disks.entry(disk_id).or_insert_with(|| {
            new_disk_ids.push(disk_id);
            let state = if admits_new_disks_immediately {
                DiskState::Up
            } else {
                DiskState::Held
            };
            Disk {
                node: node_id,
                weight,
                state,
            }
        });
        if disk.node != node_id {
            return Ok(Err(ClusterRejection::UnknownOrForeignDisk(disk_id)));
        }
        if disk.state != DiskState::Poisoned {
            disk.weight = weight.max(1);
        }
    }
    needs_rebalance |= !new_disk_ids.is_empty();
    for (lost_disk_id, replacement_disk_id) in
        replaced::find_replacements(txn.table, &new_disk_ids)?
    {
        // If the lost disk was draining or awaiting admission, its replacement inherits that state.
        // Otherwise the replacement is admitted immediately.
        let replacement_state = match map.disks.get(&lost_disk_id).map(|disk| disk.state) {
            Some(state @ (DiskState::Draining | DiskState::Held)) => state,
            _ => DiskState::Up,
        };
        for (disk_id, new_state) in [
            (replacement_disk_id, replacement_state),
            (lost_disk_id, DiskState::Poisoned),
        ] {
            if let Some(disk) = map.disks.get_mut(&disk_id) {
                disk.state = new_state;
            }
        }
    }
    map.groups = replan_placement_groups(txn, &map, needs_rebalance)?;
    publish_map(txn, &old_map, map)
}

pub(super) fn set_node_host(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
    host: &HostIdentity,
) -> Result<ClusterReply, TableError> {
    change_hosts(txn, |registry| registry.record(node_id, host))
}

pub(super) fn spread_over_hosts(txn: &mut ClusterTxn<'_>) -> Result<ClusterReply, TableError> {
    change_hosts(txn, |registry| registry.are_failure_domains = true)
}

fn change_hosts(
    txn: &mut ClusterTxn<'_>,
    change: impl FnOnce(&mut HostRegistry),
) -> Result<ClusterReply, TableError> {
    let mut registry = HostRegistry::load(txn.table)?;
    change(&mut registry);
    registry.save(txn)?;
    let map = load(txn.table)?;
    publish_map(txn, &map, map.clone())
}

pub(super) fn set_node_state(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
    state: NodeState,
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    let Some(node) = map.nodes.get_mut(&node_id) else {
        return Ok(Err(ClusterRejection::NoSuchNode));
    };
    let previous_state = std::mem::replace(&mut node.state, state);
    let is_back_in_service = previous_state == NodeState::Out && state != NodeState::Out;
    map.groups = if is_back_in_service && supports_gradual_moves(txn)? {
        growth::allow_commits_to_nodes(txn, &old_map, &[node_id])?;
        move_slots_back_to_node(&map, node_id)
    } else {
        replan_placement_groups(
            txn,
            &map,
            previous_state != state && (is_back_in_service || state == NodeState::Out),
        )?
    };
    publish_map(txn, &old_map, map)
}

pub(super) fn poison_disk(
    txn: &mut ClusterTxn<'_>,
    disk_id: DiskId,
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    let Some(disk) = map.disks.get_mut(&disk_id) else {
        return Ok(Err(ClusterRejection::UnknownOrForeignDisk(disk_id)));
    };
    disk.state = DiskState::Poisoned;
    map.groups = replan_placement_groups(txn, &map, true)?;
    publish_map(txn, &old_map, map)
}

/// Returns poisoned disks to service. Slots that are still moving off them move back.
pub(super) fn return_disks(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
    disk_ids: &[DiskId],
) -> Result<ClusterReply, TableError> {
    let old_map = load(txn.table)?;
    let mut map = old_map.clone();
    // Like a replacement disk, a returned one follows a node that is draining or not yet admitted.
    let state = old_map
        .disks
        .values()
        .filter(|disk| disk.node == node_id)
        .map(|disk| disk.state)
        .find(|state| matches!(state, DiskState::Draining | DiskState::Held))
        .unwrap_or(DiskState::Up);
    for disk_id in disk_ids {
        let Some(disk) = map
            .disks
            .get_mut(disk_id)
            .filter(|disk| disk.node == node_id)
        else {
            return Ok(Err(ClusterRejection::UnknownOrForeignDisk(*disk_id)));
        };
        if disk.state == DiskState::Poisoned {
            disk.state = state;
        }
    }
    if state == DiskState::Up {
        growth::allow_commits_to_nodes(txn, &old_map, &[node_id])?;
    }
    map.groups = move_slots_back_to_node(&map, node_id);
    // Slots stay on a lost disk while no other disk can take them.
    map.groups = replan_placement_groups(txn, &map, true)?;
    publish_map(txn, &old_map, map)
}

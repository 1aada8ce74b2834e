//! Registration and state changes of nodes and their disks.

use super::map::{load, plan_groups, publish, supports_gradual_moves};
use super::{ClusterTxn, growth, replaced};
use crate::table::TableError;
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply};
use tenfour_placement::{Disk, DiskState, Node, NodeState, return_slots};
use tenfour_types::{DiskId, NodeId};

/// Registers a node and its disks. A node that is out stays out until an operator brings it back. A
/// poisoned disk stays poisoned permanently, but does not block the node's other disks. Once the
/// cluster has placement groups, new disks wait for admission, unless they replace lost disks.
pub(super) fn register(
    cluster: &mut ClusterTxn<'_>,
    id: NodeId,
    endpoints: &[String],
    rack: &str,
    disks: &[(DiskId, u32)],
) -> Result<ClusterReply, TableError> {
    if growth::was_removed(cluster.table, id, disks)? {
        return Ok(Err(ClusterRejection::WasRemoved));
    }
    let old_map = load(cluster.table)?;
    let is_admitted = old_map.groups.is_empty() || !supports_gradual_moves(cluster)?;
    let mut map = old_map.clone();
    let node = map.nodes.entry(id).or_insert_with(|| Node {
        endpoints: Vec::new(),
        rack: rack.to_owned(),
        state: NodeState::Up,
    });
    let mut needs_rebalance = node.rack != rack;
    let mut new_disks = Vec::new();
    node.endpoints = endpoints.to_vec();
    rack.clone_into(&mut node.rack);
    if node.state == NodeState::Down {
        node.state = NodeState::Up;
    }
    for &(disk_id, weight) in disks {
        let disk = map.disks.entry(disk_id).or_insert_with(|| {
            new_disks.push(disk_id);
            let state = if is_admitted {
                DiskState::Up
            } else {
                DiskState::Held
            };
            Disk {
                node: id,
                weight,
                state,
            }
        });
        if disk.node != id {
            return Ok(Err(ClusterRejection::DiskRejected(disk_id)));
        }
        if disk.state != DiskState::Poisoned {
            disk.weight = weight.max(1);
        }
    }
    needs_rebalance |= !new_disks.is_empty();
    for (lost_disk, replacement) in replaced::find_replacements(cluster.table, &new_disks)? {
        // The replacement inherits a draining or held state from the lost disk; otherwise it is
        // admitted.
        let state = match map.disks.get(&lost_disk).map(|disk| disk.state) {
            Some(state @ (DiskState::Draining | DiskState::Held)) => state,
            _ => DiskState::Up,
        };
        for (id, state) in [(replacement, state), (lost_disk, DiskState::Poisoned)] {
            if let Some(disk) = map.disks.get_mut(&id) {
                disk.state = state;
            }
        }
    }
    map.groups = plan_groups(cluster, &map, needs_rebalance)?;
    publish(cluster, &old_map, map)
}

pub(super) fn set_node_state(
    cluster: &mut ClusterTxn<'_>,
    id: NodeId,
    state: NodeState,
) -> Result<ClusterReply, TableError> {
    let old_map = load(cluster.table)?;
    let mut map = old_map.clone();
    let Some(node) = map.nodes.get_mut(&id) else {
        return Ok(Err(ClusterRejection::NoSuchNode));
    };
    let previous_state = std::mem::replace(&mut node.state, state);
    let is_returning = previous_state == NodeState::Out && state != NodeState::Out;
    map.groups = if is_returning && supports_gradual_moves(cluster)? {
        growth::reopen(cluster, &old_map, &[id])?;
        return_slots(&map, id)
    } else {
        plan_groups(
            cluster,
            &map,
            previous_state != state && (is_returning || state == NodeState::Out),
        )?
    };
    publish(cluster, &old_map, map)
}

pub(super) fn poison(cluster: &mut ClusterTxn<'_>, id: DiskId) -> Result<ClusterReply, TableError> {
    let old_map = load(cluster.table)?;
    let mut map = old_map.clone();
    let Some(disk) = map.disks.get_mut(&id) else {
        return Ok(Err(ClusterRejection::DiskRejected(id)));
    };
    disk.state = DiskState::Poisoned;
    map.groups = plan_groups(cluster, &map, true)?;
    publish(cluster, &old_map, map)
}

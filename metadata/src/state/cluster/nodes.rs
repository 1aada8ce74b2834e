//! Registration and state changes of nodes and their disks.

use super::map::{load, plan_groups, publish, supports_gradual_moves};
use super::{ClusterTxn, growth, replaced};
use crate::table::TableError;
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply};
use tenfour_placement::{Node, NodeState, Target, TargetState, return_slots};
use tenfour_types::{NodeId, TargetId};

/// Registers a node and its disks. A node that is out stays out until an operator brings it back. A
/// poisoned disk stays poisoned permanently, but does not block the node's other disks. Once the
/// cluster has placement groups, new disks wait for admission, unless they replace lost disks.
pub(super) fn register(
    cluster: &mut ClusterTxn<'_>,
    id: NodeId,
    endpoints: &[String],
    rack: &str,
    targets: &[(TargetId, u32)],
) -> Result<ClusterReply, TableError> {
    if growth::was_removed(cluster.table, id, targets)? {
        return Ok(Err(ClusterRejection::WasRemoved));
    }
    let old = load(cluster.table)?;
    let is_admitted = old.groups.is_empty() || !supports_gradual_moves(cluster)?;
    let mut map = old.clone();
    let node = map.nodes.entry(id).or_insert_with(|| Node {
        endpoints: Vec::new(),
        rack: rack.to_owned(),
        state: NodeState::Up,
    });
    let mut needs_rebalance = node.rack != rack;
    let mut new_targets = Vec::new();
    node.endpoints = endpoints.to_vec();
    rack.clone_into(&mut node.rack);
    if node.state == NodeState::Down {
        node.state = NodeState::Up;
    }
    for &(target, weight) in targets {
        let entry = map.targets.entry(target).or_insert_with(|| {
            new_targets.push(target);
            let state = if is_admitted {
                TargetState::Up
            } else {
                TargetState::Held
            };
            Target {
                node: id,
                weight,
                state,
            }
        });
        if entry.node != id {
            return Ok(Err(ClusterRejection::TargetRejected(target)));
        }
        if entry.state != TargetState::Poisoned {
            entry.weight = weight.max(1);
        }
    }
    needs_rebalance |= !new_targets.is_empty();
    for (lost, replacement) in replaced::find_replacements(cluster.table, &new_targets)? {
        // The replacement inherits a draining or held state from the lost disk; otherwise it is
        // admitted.
        let state = match map.targets.get(&lost).map(|target| target.state) {
            Some(state @ (TargetState::Draining | TargetState::Held)) => state,
            _ => TargetState::Up,
        };
        for (id, state) in [(replacement, state), (lost, TargetState::Poisoned)] {
            if let Some(target) = map.targets.get_mut(&id) {
                target.state = state;
            }
        }
    }
    map.groups = plan_groups(cluster, &map, needs_rebalance)?;
    publish(cluster, &old, map)
}

pub(super) fn set_node_state(
    cluster: &mut ClusterTxn<'_>,
    id: NodeId,
    state: NodeState,
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    let mut map = old.clone();
    let Some(node) = map.nodes.get_mut(&id) else {
        return Ok(Err(ClusterRejection::NoSuchNode));
    };
    let previous = std::mem::replace(&mut node.state, state);
    let is_returning = previous == NodeState::Out && state != NodeState::Out;
    map.groups = if is_returning && supports_gradual_moves(cluster)? {
        growth::reopen(cluster, &old, &[id])?;
        return_slots(&map, id)
    } else {
        plan_groups(
            cluster,
            &map,
            previous != state && (is_returning || state == NodeState::Out),
        )?
    };
    publish(cluster, &old, map)
}

pub(super) fn poison(
    cluster: &mut ClusterTxn<'_>,
    id: TargetId,
) -> Result<ClusterReply, TableError> {
    let old = load(cluster.table)?;
    let mut map = old.clone();
    let Some(target) = map.targets.get_mut(&id) else {
        return Ok(Err(ClusterRejection::TargetRejected(id)));
    };
    target.state = TargetState::Poisoned;
    map.groups = plan_groups(cluster, &map, true)?;
    publish(cluster, &old, map)
}

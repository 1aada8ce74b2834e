//! Operator actions on nodes, shared by `tenfour admin node` and the console.
//!
//! Each action changes the map and returns a description of what follows; the cluster does the
//! rest. An action that would lose redundancy, space or objects is rejected with the reason, unless
//! the operator passes an explicit override.

use crate::ReportError;
use crate::health::{is_unreadable, planned_node_tolerance};
use crate::stripes::{misplaced_on, stored_bytes};
use crate::units::ByteSize;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, NodeState, TargetState, free_capacity, next_moves};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{NodeId, TargetId};
use thiserror::Error;

/// Maximum percentage of the remaining capacity that an action may fill.
const FILL_PERCENT_MAX: u64 = 90;

/// The flag that an operator must pass to confirm a risky action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Override {
    /// Accepts reduced redundancy or space, or the loss of a dead node's copies.
    Force,
    /// Accepts the loss of objects.
    AcceptLoss,
}

impl Override {
    /// Returns the name of the corresponding field in the gateway's API.
    pub fn field(self) -> &'static str {
        match self {
            Self::Force => "force",
            Self::AcceptLoss => "accept_loss",
        }
    }

    /// Returns the hint appended to command-line error messages.
    fn advice(self) -> &'static str {
        match self {
            Self::Force => ", or pass --force",
            Self::AcceptLoss => "; pass --accept-loss to proceed anyway",
        }
    }
}

/// Why a node action was not performed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum NodeActionError {
    /// The action is risky and needs confirmation.
    #[error("{reason}{}", flag.advice())]
    NeedsOverride {
        /// The risk, and what to do instead.
        reason: String,
        /// The flag that confirms it.
        flag: Override,
    },
    /// The action is not possible yet.
    #[error("{reason}: {retry_hint}, or pass --wait")]
    NotYet {
        reason: String,
        retry_hint: &'static str,
    },
    /// The action is not possible in the cluster's current state.
    #[error("{0}")]
    Impossible(String),
    /// The metadata service rejected the command.
    #[error("rejected: {0}")]
    Rejected(#[from] ClusterRejection),
    /// A request to the cluster failed.
    #[error(transparent)]
    Unknown(#[from] ReportError),
}

impl From<MetadataError> for NodeActionError {
    fn from(error: MetadataError) -> Self {
        Self::Unknown(error.into())
    }
}

async fn commit_cluster_command(
    metadata: &Metadata,
    command: ClusterCommand,
) -> Result<(), NodeActionError> {
    metadata.cluster(command).await??;
    Ok(())
}

/// Admits waiting nodes, or cancels their drain.
pub async fn add(metadata: &Metadata, nodes: Vec<NodeId>) -> Result<String, NodeActionError> {
    let node_list = describe_nodes(&nodes);
    commit_cluster_command(metadata, ClusterCommand::AdmitNodes { nodes }).await?;
    let map = metadata.refresh_map().await?;
    Ok(format!(
        "{node_list} admitted: {} of {} slots will move; `tenfour status` shows the progress",
        pending_slots(&map),
        slots(&map)
    ))
}

/// Starts draining a node, which keeps serving its shards until they have moved.
pub async fn drain(
    metadata: &Metadata,
    node: NodeId,
    force: bool,
) -> Result<String, NodeActionError> {
    let number = node.0;
    let needs_override = |reason: String| NodeActionError::NeedsOverride {
        reason,
        flag: Override::Force,
    };
    let map = metadata.refresh_map().await?;
    node_state(&map, node)?;
    let mut drained_map = (*map).clone();
    let targets = drained_map
        .targets
        .values_mut()
        .filter(|target| target.node == node);
    targets.for_each(|target| target.state = TargetState::Draining);
    let (current_tolerance, drained_tolerance) = (
        planned_node_tolerance(&map),
        planned_node_tolerance(&drained_map),
    );
    if drained_tolerance < current_tolerance && !force {
        return Err(needs_override(format!(
            "without node {number}, some objects would survive the loss of {} nodes instead of \
             {}: add a node first",
            drained_tolerance.map_or("no more".to_owned(), |tolerance| tolerance.to_string()),
            current_tolerance.unwrap_or(0)
        )));
    }
    let (stored, capacity_bytes) = (stored_bytes(metadata).await?, capacity(&drained_map));
    if stored > capacity_bytes / 100 * FILL_PERCENT_MAX && !force {
        return Err(needs_override(format!(
            "the other nodes have a capacity of {}, but {} are stored: add a node first",
            ByteSize(capacity_bytes),
            ByteSize(stored)
        )));
    }
    commit_cluster_command(metadata, ClusterCommand::DrainNode { node }).await?;
    let slot_count = map.slots_referencing(&targets_of(&map, node)) as u64;
    Ok(format!(
        "draining node {number}: {slot_count} of {} slots will move, about {}; it keeps serving \
         until they are complete on other nodes",
        slots(&map),
        ByteSize(stored / (slots(&map) as u64).max(1) * slot_count)
    ))
}

/// Replaces `old_node` with `new_node`, which must be waiting for admission.
pub async fn replace(
    metadata: &Metadata,
    old: NodeId,
    new: NodeId,
) -> Result<String, NodeActionError> {
    let map = metadata.refresh_map().await?;
    node_state(&map, old)?;
    if node_state(&map, new)? != NodeState::Up {
        return Err(NodeActionError::Impossible(format!(
            "node {} is not responding: start it first",
            new.0
        )));
    }
    let slot_count = map.slots_referencing(&targets_of(&map, old)) as u64;
    let bytes = stored_bytes(metadata).await? / (slots(&map) as u64).max(1) * slot_count;
    let new_targets = map.targets.values().filter(|target| target.node == new);
    let capacity_bytes = new_targets
        .map(|target| u64::from(target.weight) << 30)
        .sum::<u64>();
    if bytes > capacity_bytes / 100 * FILL_PERCENT_MAX {
        return Err(NodeActionError::Impossible(format!(
            "node {} has a capacity of {}, but node {} holds {}",
            new.0,
            ByteSize(capacity_bytes),
            old.0,
            ByteSize(bytes)
        )));
    }
    commit_cluster_command(metadata, ClusterCommand::ReplaceNode { from: old, to: new }).await?;
    Ok(format!(
        "node {} is replacing node {}: {slot_count} slots, about {}",
        new.0,
        old.0,
        ByteSize(bytes)
    ))
}

/// Returns a node to service. It must have been marked out, and its disks must be intact.
pub async fn return_to_service(
    metadata: &Metadata,
    node: NodeId,
) -> Result<String, NodeActionError> {
    commit_cluster_command(
        metadata,
        ClusterCommand::SetNodeState {
            node,
            state: NodeState::Up,
        },
    )
    .await?;
    Ok(format!("node {} is returned to service: start it", node.0))
}

/// Declares a node and its disks lost, so that its shards are rebuilt elsewhere.
pub async fn declare_lost(
    metadata: &Metadata,
    node: NodeId,
    accept_loss: bool,
) -> Result<String, NodeActionError> {
    let number = node.0;
    let map = metadata.refresh_map().await?;
    if node_state(&map, node)? == NodeState::Up {
        return Err(NodeActionError::Impossible(format!(
            "node {number} is up: drain it instead (`tenfour admin node drain {number}`); --force \
             is only for a node that is lost with its disks"
        )));
    }
    if is_unreadable(&map) && !accept_loss {
        let reason = format!(
            "without node {number}, some objects have fewer than ten shards and would be lost \
             permanently. Start the other nodes that are down first"
        );
        return Err(NodeActionError::NeedsOverride {
            reason,
            flag: Override::AcceptLoss,
        });
    }
    // Mark the node out first, or the slots of one disk could move to another disk of the same
    // node.
    commit_cluster_command(
        metadata,
        ClusterCommand::SetNodeState {
            node,
            state: NodeState::Out,
        },
    )
    .await?;
    for target in targets_of(&map, node) {
        commit_cluster_command(metadata, ClusterCommand::PoisonTarget { target }).await?;
    }
    Ok(format!(
        "node {number} is declared lost: its shards are being rebuilt on the other nodes"
    ))
}

/// Closes a node that no placement group uses, so that no new object can have a shard on it.
/// Returns its disks.
pub async fn close(metadata: &Metadata, node: NodeId) -> Result<Vec<TargetId>, NodeActionError> {
    let number = node.0;
    let map = metadata.refresh_map().await?;
    let state = node_state(&map, node)?;
    let targets = targets_of(&map, node);
    let slots = map.slots_referencing(&targets);
    if slots > 0 {
        let needed = format!("node {number} is still used by {slots} placement group slots");
        return Err(if is_leaving(&map, node) {
            NodeActionError::NotYet {
                reason: format!("{needed}: they are being moved"),
                retry_hint: "try again later",
            }
        } else if state == NodeState::Up {
            NodeActionError::Impossible(format!(
                "{needed}: drain it first with `tenfour admin node drain {number}`"
            ))
        } else {
            NodeActionError::Impossible(format!(
                "{needed}: start it and drain it or, if its disks are lost, run `tenfour admin \
                 node remove {number} --force`"
            ))
        });
    }
    commit_cluster_command(metadata, ClusterCommand::CloseNode { node }).await?;
    Ok(targets)
}

/// Fails if these disks hold misplaced shards, for example as substitutes for a node that is
/// briefly down.
pub async fn ensure_no_misplaced_shards(
    metadata: &Metadata,
    node: NodeId,
    targets: &[TargetId],
) -> Result<(), NodeActionError> {
    match misplaced_on(metadata, targets).await? {
        0 => Ok(()),
        count => {
            let reason = format!(
                "node {} still holds {count} misplaced shards, which are being moved to their \
                 home disks",
                node.0
            );
            Err(NodeActionError::NotYet {
                reason,
                retry_hint: "try again in a moment",
            })
        }
    }
}

/// Permanently removes a closed node that holds no needed data.
pub async fn remove_closed(metadata: &Metadata, node: NodeId) -> Result<String, NodeActionError> {
    commit_cluster_command(metadata, ClusterCommand::RemoveNode { node }).await?;
    Ok(format!(
        "node {} is removed: it holds no data that is still needed",
        node.0
    ))
}

/// Closes and removes a node, if that is possible without waiting.
pub async fn remove(metadata: &Metadata, node: NodeId) -> Result<String, NodeActionError> {
    let targets = close(metadata, node).await?;
    ensure_no_misplaced_shards(metadata, node, &targets).await?;
    remove_closed(metadata, node).await
}

/// Whether a node's slots are moving elsewhere. False while it is only down, since it is expected
/// back.
pub fn is_leaving(map: &ClusterMap, node: NodeId) -> bool {
    map.nodes
        .get(&node)
        .is_none_or(|node| node.state == NodeState::Out)
        || map
            .targets
            .values()
            .all(|target| target.node != node || target.state != TargetState::Up)
}

/// Returns a node's state, or an error if the node is unknown.
pub fn node_state(map: &ClusterMap, node: NodeId) -> Result<NodeState, NodeActionError> {
    let state = map.nodes.get(&node).map(|node| node.state);
    state.ok_or_else(|| {
        NodeActionError::Impossible(format!(
            "the cluster has no node {}; `tenfour status` lists them",
            node.0
        ))
    })
}

pub fn targets_of(map: &ClusterMap, node: NodeId) -> Vec<TargetId> {
    map.targets
        .iter()
        .filter(|(_, target)| target.node == node)
        .map(|(id, _)| *id)
        .collect()
}

/// Returns the number of slots that have not started moving yet.
pub fn pending_slots(map: &ClusterMap) -> usize {
    next_moves(map, 0).remaining
}

/// Formats node numbers as `node 3` or `nodes 3, 4`.
pub fn describe_nodes(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!(
        "{} {}",
        if nodes.len() == 1 { "node" } else { "nodes" },
        numbers.join(", ")
    )
}

fn slots(map: &ClusterMap) -> usize {
    map.groups.len() * TOTAL_SHARDS
}

/// Returns the usable capacity of the disks that accept shards, taking their weights as GiB.
fn capacity(map: &ClusterMap) -> u64 {
    let mut nodes: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (_, target) in map
        .targets
        .iter()
        .filter(|(id, _)| map.accepts_shards(**id))
    {
        *nodes.entry(target.node).or_default() += u64::from(target.weight) << 30;
    }
    free_capacity(&nodes.into_values().collect::<Vec<_>>()).shard_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, Target};

    #[test]
    fn down_node_is_not_leaving() {
        let leaving = |state, target| {
            let node = Node {
                endpoints: Vec::new(),
                rack: "rack-1".to_owned(),
                state,
            };
            let target = Target {
                node: NodeId(1),
                weight: 1,
                state: target,
            };
            let map = ClusterMap {
                nodes: [(NodeId(1), node)].into(),
                targets: [(TargetId(1), target)].into(),
                ..ClusterMap::default()
            };
            is_leaving(&map, NodeId(1))
        };
        assert!(
            !leaving(NodeState::Up, TargetState::Up) && !leaving(NodeState::Down, TargetState::Up)
        );
        assert!(
            leaving(NodeState::Out, TargetState::Up)
                && leaving(NodeState::Down, TargetState::Draining)
        );
    }

    #[test]
    fn risky_action_names_its_override_flag() {
        let needs_override = |flag| {
            NodeActionError::NeedsOverride {
                reason: "add a node first".to_owned(),
                flag,
            }
            .to_string()
        };
        assert_eq!(
            needs_override(Override::Force),
            "add a node first, or pass --force"
        );
        assert_eq!(
            needs_override(Override::AcceptLoss),
            "add a node first; pass --accept-loss to proceed anyway"
        );
    }
}

//! What operators order of nodes: `tenfour admin node` and the gateway's console give the same orders.
//!
//! Each changes the map once and says what follows from it; the cluster does the rest by itself. What would lose redundancy, space or objects is
//! refused with the reason, and done only when it is asked for by name.

use crate::ReportError;
use crate::health::{is_unreadable, survives_when_settled};
use crate::stripes::{away_on, stored_bytes};
use crate::units::ByteSize;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRefusal};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, NodeState, TargetState, next_moves, room};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{NodeId, TargetId};
use thiserror::Error;

/// What may be filled of the space that is left, percent.
const FILL_MAX: u64 = 90;

/// By what name an order is given that costs something.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Override {
    /// Redundancy or space, or the copies of a node that is gone.
    Force,
    /// Objects.
    AcceptLoss,
}

impl Override {
    /// The field that says so to the gateway.
    pub fn field(self) -> &'static str {
        match self {
            Self::Force => "force",
            Self::AcceptLoss => "accept_loss",
        }
    }

    /// What the command's user is told.
    fn advice(self) -> &'static str {
        match self {
            Self::Force => ", or say --force",
            Self::AcceptLoss => "; --accept-loss goes on all the same",
        }
    }
}

/// Why an order was not followed. Nothing happened.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum OrderError {
    /// It costs something.
    #[error("{why}{}", by.advice())]
    Costly {
        /// What, and what to do instead.
        why: String,
        /// By what it is done all the same.
        by: Override,
    },
    /// It can be done later.
    #[error("{why}: {when}, or say --wait")]
    NotYet {
        /// What is in the way.
        why: String,
        /// When to try again.
        when: &'static str,
    },
    /// It cannot be done.
    #[error("{0}")]
    Impossible(String),
    /// The metadata service refuses.
    #[error("refused: {0}")]
    Refused(#[from] ClusterRefusal),
    /// The cluster cannot be asked.
    #[error(transparent)]
    Unknown(#[from] ReportError),
}

impl From<MetadataError> for OrderError {
    fn from(error: MetadataError) -> Self {
        Self::Unknown(error.into())
    }
}

async fn change(metadata: &Metadata, command: ClusterCommand) -> Result<(), OrderError> {
    metadata.cluster(command).await??;
    Ok(())
}

/// Lets nodes in that wait, or ends their drain.
pub async fn add(metadata: &Metadata, nodes: Vec<NodeId>) -> Result<String, OrderError> {
    let listed = listed(&nodes);
    change(metadata, ClusterCommand::AdmitNodes { nodes }).await?;
    let map = metadata.refresh_map().await?;
    Ok(format!(
        "{listed} let in: {} of {} slots move; `tenfour status` shows how far it is",
        to_move(&map),
        slots(&map)
    ))
}

/// Empties a node, which serves what it holds until that is elsewhere.
pub async fn drain(metadata: &Metadata, node: NodeId, force: bool) -> Result<String, OrderError> {
    let number = node.0;
    let costly = |why: String| OrderError::Costly { why, by: Override::Force };
    let map = metadata.refresh_map().await?;
    known(&map, node)?;
    let mut without = (*map).clone();
    let its = without.targets.values_mut().filter(|target| target.node == node);
    its.for_each(|target| target.state = TargetState::Draining);
    let (now, then) = (survives_when_settled(&map), survives_when_settled(&without));
    if then < now && !force {
        return Err(costly(format!(
            "without node {number} some objects survive the loss of {} nodes, not of {}: add a node first",
            then.map_or("no more".to_owned(), |more| more.to_string()),
            now.unwrap_or(0)
        )));
    }
    let (stored, room) = (stored_bytes(metadata).await?, capacity(&without));
    if stored > room / 100 * FILL_MAX && !force {
        return Err(costly(format!(
            "the other nodes have room for {}, and {} are stored: add a node first",
            ByteSize(room),
            ByteSize(stored)
        )));
    }
    change(metadata, ClusterCommand::DrainNode { node }).await?;
    let share = map.slots_named(&targets_of(&map, node)) as u64;
    Ok(format!(
        "node {number} is being emptied: {share} of {} slots move, about {}; it serves until they are whole elsewhere",
        slots(&map),
        ByteSize(stored / (slots(&map) as u64).max(1) * share)
    ))
}

/// Puts a node that waits in the place of another.
pub async fn replace(metadata: &Metadata, old: NodeId, new: NodeId) -> Result<String, OrderError> {
    let map = metadata.refresh_map().await?;
    known(&map, old)?;
    if known(&map, new)? != NodeState::Up {
        return Err(OrderError::Impossible(format!("node {} does not answer: start it first", new.0)));
    }
    let share = map.slots_named(&targets_of(&map, old)) as u64;
    let bytes = stored_bytes(metadata).await? / (slots(&map) as u64).max(1) * share;
    let heirs = map.targets.values().filter(|target| target.node == new);
    let room = heirs.map(|target| u64::from(target.weight) << 30).sum::<u64>();
    if bytes > room / 100 * FILL_MAX {
        return Err(OrderError::Impossible(format!(
            "node {} has room for {}, and node {} holds {}",
            new.0,
            ByteSize(room),
            old.0,
            ByteSize(bytes)
        )));
    }
    change(metadata, ClusterCommand::ReplaceNode { from: old, to: new }).await?;
    Ok(format!("node {} takes the place of node {}: {share} slots, about {}", new.0, old.0, ByteSize(bytes)))
}

/// Lets a node that was taken out, and whose disks are sound, serve again.
pub async fn return_to_service(metadata: &Metadata, node: NodeId) -> Result<String, OrderError> {
    change(metadata, ClusterCommand::SetNodeState { node, state: NodeState::Up }).await?;
    Ok(format!("node {} may serve again: start it", node.0))
}

/// Has rebuilt elsewhere what a node held that is gone with its disks.
pub async fn give_up(metadata: &Metadata, node: NodeId, accept_loss: bool) -> Result<String, OrderError> {
    let number = node.0;
    let map = metadata.refresh_map().await?;
    if known(&map, node)? == NodeState::Up {
        return Err(OrderError::Impossible(format!(
            "node {number} answers: drain it (`tenfour admin node drain {number}`); --force is for a node that is gone with its disks"
        )));
    }
    if is_unreadable(&map) && !accept_loss {
        let why = format!(
            "without node {number} fewer than ten shards of some objects are left: they would be lost for good. \
             Start the other nodes that are down first"
        );
        return Err(OrderError::Costly { why, by: Override::AcceptLoss });
    }
    // Out first: else the slots of one disk could go to another of the same node.
    change(metadata, ClusterCommand::SetNodeState { node, state: NodeState::Out }).await?;
    for target in targets_of(&map, node) {
        change(metadata, ClusterCommand::PoisonTarget { target }).await?;
    }
    Ok(format!("node {number} is given up: its shards are rebuilt on the others"))
}

/// Closes a node that no placement group needs, so that no new object can have a shard there; its targets.
pub async fn close(metadata: &Metadata, node: NodeId) -> Result<Vec<TargetId>, OrderError> {
    let number = node.0;
    let map = metadata.refresh_map().await?;
    let state = known(&map, node)?;
    let targets = targets_of(&map, node);
    let slots = map.slots_named(&targets);
    if slots > 0 {
        let needed = format!("node {number} is still needed by {slots} slots of placement groups");
        return Err(if is_leaving(&map, node) {
            OrderError::NotYet { why: format!("{needed}: they are on their way"), when: "try again later" }
        } else if state == NodeState::Up {
            OrderError::Impossible(format!(
                "{needed}: empty it first with `tenfour admin node drain {number}`"
            ))
        } else {
            OrderError::Impossible(format!(
                "{needed}: start it and drain it, or, when its disks are gone, give it up with `tenfour admin node remove {number} --force`"
            ))
        });
    }
    change(metadata, ClusterCommand::CloseNode { node }).await?;
    Ok(targets)
}

/// Whether none of these targets holds a shard for another one, whose node may be away for a moment; an error that says how many do.
pub async fn none_misplaced(
    metadata: &Metadata,
    node: NodeId,
    targets: &[TargetId],
) -> Result<(), OrderError> {
    match away_on(metadata, targets).await? {
        0 => Ok(()),
        away => {
            let why = format!(
                "node {} still holds {away} shards that belong elsewhere and are on their way there",
                node.0
            );
            Err(OrderError::NotYet { why, when: "try again in a moment" })
        }
    }
}

/// Takes a node out for ever that was closed, and of which nothing is needed.
pub async fn take_out(metadata: &Metadata, node: NodeId) -> Result<String, OrderError> {
    change(metadata, ClusterCommand::RemoveNode { node }).await?;
    Ok(format!("node {} is removed: nothing needs it any more", node.0))
}

/// All of that, if it can be done at once.
pub async fn remove(metadata: &Metadata, node: NodeId) -> Result<String, OrderError> {
    let targets = close(metadata, node).await?;
    none_misplaced(metadata, node, &targets).await?;
    take_out(metadata, node).await
}

/// Whether the slots of a node move elsewhere. They do not while it is merely down: it is expected back.
pub fn is_leaving(map: &ClusterMap, node: NodeId) -> bool {
    map.nodes.get(&node).is_none_or(|node| node.state == NodeState::Out)
        || map.targets.values().all(|target| target.node != node || target.state != TargetState::Up)
}

/// The state of a node; an error when there is none.
pub fn known(map: &ClusterMap, node: NodeId) -> Result<NodeState, OrderError> {
    let known = map.nodes.get(&node).map(|node| node.state);
    known.ok_or_else(|| {
        OrderError::Impossible(format!("the cluster has no node {}; `tenfour status` lists them", node.0))
    })
}

/// The targets of a node.
pub fn targets_of(map: &ClusterMap, node: NodeId) -> Vec<TargetId> {
    map.targets.iter().filter(|(_, target)| target.node == node).map(|(id, _)| *id).collect()
}

/// Slots that have yet to begin to move.
pub fn to_move(map: &ClusterMap) -> usize {
    next_moves(map, 0).left
}

/// `node 3`, or `nodes 3, 4`.
pub fn listed(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}

fn slots(map: &ClusterMap) -> usize {
    map.groups.len() * TOTAL_SHARDS
}

/// What the targets that may have slots can hold, spread over their nodes; their weights are GiB.
fn capacity(map: &ClusterMap) -> u64 {
    let mut nodes: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (_, target) in map.targets.iter().filter(|(id, _)| map.is_open(**id)) {
        *nodes.entry(target.node).or_default() += u64::from(target.weight) << 30;
    }
    room(&nodes.into_values().collect::<Vec<_>>()).shard_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, Target};

    #[test]
    fn a_node_that_is_merely_down_is_not_leaving() {
        let leaves = |state, target| {
            let node = Node { endpoints: Vec::new(), rack: "rack-1".to_owned(), state };
            let target = Target { node: NodeId(1), weight: 1, state: target };
            let map = ClusterMap {
                nodes: [(NodeId(1), node)].into(),
                targets: [(TargetId(1), target)].into(),
                ..ClusterMap::default()
            };
            is_leaving(&map, NodeId(1))
        };
        assert!(!leaves(NodeState::Up, TargetState::Up) && !leaves(NodeState::Down, TargetState::Up));
        assert!(leaves(NodeState::Out, TargetState::Up) && leaves(NodeState::Down, TargetState::Draining));
    }

    #[test]
    fn what_costs_something_says_by_what_it_is_done_all_the_same() {
        let costly = |by| OrderError::Costly { why: "add a node first".to_owned(), by }.to_string();
        assert_eq!(costly(Override::Force), "add a node first, or say --force");
        assert_eq!(costly(Override::AcceptLoss), "add a node first; --accept-loss goes on all the same");
    }
}

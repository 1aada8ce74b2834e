//! Operator actions on storage nodes, shared by `tenfour admin node` and the web console.
//!
//! Each action changes the cluster map and returns a message that says what will happen next. The
//! cluster then moves the data in the background.
//!
//! An action is rejected if it would reduce redundancy, overfill nodes or lose objects. The
//! operator can force such an action with an [`OverrideFlag`].

use crate::ReportError;
use crate::backups::{KeptBackups, fetch_catalog_or_empty};
use crate::health::planned_node_tolerance;
use crate::model::{ClusterHealth, HealthTimeLimits};
use crate::shapes::ShapesInUse;
use crate::stripes::{count_misplaced_shards, fetch_stored_bytes};
use crate::units::ByteSize;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, DiskState, NodeState, free_capacity, next_moves};
use tenfour_types::level::DURABLE_BACKUPS_LEVEL;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, NodeId, Scaled};
use thiserror::Error;
use tokio::time::{Instant, sleep};

/// An action is rejected if the nodes that receive the moved data would end up fuller than this
/// percentage of their capacity.
const FILL_PERCENT_MAX: u64 = 90;
/// How long a removal waits for the audit of the metadata backups, which trails the last move of a
/// slot by a few seconds.
const BACKUP_AUDIT_TIMEOUT: Duration = Duration::from_secs(20);
const BACKUP_AUDIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The flag that an operator must pass to confirm a risky action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OverrideFlag {
    /// Accepts reduced redundancy, overfull nodes, or the loss of a dead node's shards.
    Force,
    /// Accepts the loss of objects.
    AcceptLoss,
}

impl OverrideFlag {
    /// Returns the name of the corresponding field in the gateway's API.
    pub fn api_field_name(self) -> &'static str {
        match self {
            Self::Force => "force",
            Self::AcceptLoss => "accept_loss",
        }
    }

    /// Returns the hint appended to command-line error messages.
    fn cli_hint(self) -> &'static str {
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
    #[error("{reason}{}", flag.cli_hint())]
    NeedsOverride {
        /// The risk, and what to do instead.
        reason: String,
        /// The flag that confirms the action.
        flag: OverrideFlag,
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
    #[error("the metadata service rejected the command: {0}")]
    Rejected(#[from] ClusterRejection),
    /// A request to the cluster failed.
    #[error(transparent)]
    RequestFailed(#[from] ReportError),
}

impl From<MetadataError> for NodeActionError {
    fn from(error: MetadataError) -> Self {
        Self::RequestFailed(error.into())
    }
}

async fn commit_cluster_command(
    metadata: &Metadata,
    command: ClusterCommand,
) -> Result<(), NodeActionError> {
    metadata.cluster_command(command).await??;
    Ok(())
}

/// Admits nodes that are waiting to join, or cancels the drain of nodes that are draining.
pub async fn admit_nodes(
    metadata: &Metadata,
    node_ids: Vec<NodeId>,
) -> Result<String, NodeActionError> {
    let node_list = describe_nodes(&node_ids);
    commit_cluster_command(metadata, ClusterCommand::AdmitNodes { nodes: node_ids }).await?;
    let map = metadata.refresh_map().await?;
    Ok(format!(
        "{node_list} let in: {} of {} placement group slots will move; `tenfour status` shows the \
         progress",
        pending_slot_move_count(&map),
        total_slot_count(&map)
    ))
}

/// Starts draining a node, which keeps serving its shards until they have moved.
pub async fn drain_node(
    metadata: &Metadata,
    node: NodeId,
    force: bool,
) -> Result<String, NodeActionError> {
    let node_number = node.0;
    let needs_force_error = |reason: String| NodeActionError::NeedsOverride {
        reason,
        flag: OverrideFlag::Force,
    };
    let map = metadata.refresh_map().await?;
    require_node_state(&map, node)?;
    let mut map_after_drain = (*map).clone();
    let node_disks = map_after_drain
        .disks
        .values_mut()
        .filter(|disk| disk.node == node);
    node_disks.for_each(|disk| disk.state = DiskState::Draining);
    // Check the fault tolerance for the widest shape in use, that is, for the stored stripes with
    // the most data shards. New stripes may get fewer data shards after the drain, but stored
    // stripes keep their shape until they are rewritten.
    let widest_shape = ShapesInUse::fetch(metadata, &map).await.widest;
    let current_tolerance = planned_node_tolerance(&map, widest_shape);
    let tolerance_after_drain = planned_node_tolerance(&map_after_drain, widest_shape);
    if tolerance_after_drain < current_tolerance && !force {
        return Err(needs_force_error(format!(
            "without node {node_number}, some objects would survive the loss of {} {}s instead of \
             {}: add a node first",
            tolerance_after_drain.map_or("no".to_owned(), |tolerance| tolerance.to_string()),
            map.spread_domain_noun(),
            current_tolerance.unwrap_or(0)
        )));
    }
    let stored_bytes = fetch_stored_bytes(metadata).await?;
    let capacity_bytes = usable_capacity_bytes(&map_after_drain);
    if stored_bytes > capacity_bytes / 100 * FILL_PERCENT_MAX && !force {
        return Err(needs_force_error(format!(
            "the other nodes would be too full: their capacity is {}, and the cluster stores {}; add a node first",
            ByteSize(capacity_bytes),
            ByteSize(stored_bytes)
        )));
    }
    commit_cluster_command(metadata, ClusterCommand::DrainNode { node }).await?;
    let slot_count = map.count_slots_referencing(&node_disk_ids(&map, node)) as u64;
    Ok(format!(
        "draining node {node_number}: {slot_count} of {} placement group slots (about {}) will \
         move; the node keeps serving its shards until they have been copied to other nodes",
        total_slot_count(&map),
        ByteSize(stored_bytes / (total_slot_count(&map) as u64).max(1) * slot_count)
    ))
}

/// Replaces `old_node_id` with `new_node_id`, which must be waiting for admission.
pub async fn replace_node(
    metadata: &Metadata,
    old_node_id: NodeId,
    new_node_id: NodeId,
) -> Result<String, NodeActionError> {
    let map = metadata.refresh_map().await?;
    require_node_state(&map, old_node_id)?;
    if require_node_state(&map, new_node_id)? != NodeState::Up {
        return Err(NodeActionError::Impossible(format!(
            "node {} is not responding: start it first",
            new_node_id.0
        )));
    }
    let slot_count = map.count_slots_referencing(&node_disk_ids(&map, old_node_id)) as u64;
    let bytes_to_move =
        fetch_stored_bytes(metadata).await? / (total_slot_count(&map) as u64).max(1) * slot_count;
    let new_node_disks = map.disks.values().filter(|disk| disk.node == new_node_id);
    let capacity_bytes = new_node_disks
        .map(|disk| u64::from(disk.weight) << 30)
        .sum::<u64>();
    if bytes_to_move > capacity_bytes / 100 * FILL_PERCENT_MAX {
        return Err(NodeActionError::Impossible(format!(
            "node {} is too small: it has a capacity of {}, and node {} holds {}",
            new_node_id.0,
            ByteSize(capacity_bytes),
            old_node_id.0,
            ByteSize(bytes_to_move)
        )));
    }
    commit_cluster_command(
        metadata,
        ClusterCommand::ReplaceNode {
            old_node: old_node_id,
            new_node: new_node_id,
        },
    )
    .await?;
    Ok(format!(
        "node {} is replacing node {}: {slot_count} placement group slots (about {}) will move",
        new_node_id.0,
        old_node_id.0,
        ByteSize(bytes_to_move)
    ))
}

/// Puts a node that was marked out back into service, and also its lost disks that it has opened
/// again. The disks must be intact.
pub async fn return_to_service(
    metadata: &Metadata,
    node: NodeId,
) -> Result<String, NodeActionError> {
    let node_number = node.0;
    let status = metadata.cluster_query(queries::Status).await?;
    let is_up = require_node_state(&status.map, node)? == NodeState::Up;
    let mut lost_disks = node_disk_ids(&status.map, node);
    lost_disks.retain(|disk| status.map.is_lost(*disk));
    if !is_up {
        let state = NodeState::Up;
        commit_cluster_command(metadata, ClusterCommand::SetNodeState { node, state }).await?;
        let disk_hint = if lost_disks.is_empty() {
            ""
        } else {
            ", and then run this command again to return its lost disks"
        };
        return Ok(format!(
            "node {node_number} has been returned to service: start it if it is not running{disk_hint}"
        ));
    }
    let reported_disks = status
        .disks
        .get(&node)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let (open_disks, closed_disks): (Vec<_>, Vec<_>) = reported_disks
        .iter()
        .filter(|report| lost_disks.contains(&report.disk))
        .partition(|report| report.healthy);
    let list = |reports: &[&DiskStatus]| {
        let names: Vec<String> = reports
            .iter()
            .map(|report| report.disk.to_string())
            .collect();
        names.join(", ")
    };
    let mut lines = Vec::new();
    if !open_disks.is_empty() {
        let disks = open_disks.iter().map(|report| report.disk).collect();
        commit_cluster_command(metadata, ClusterCommand::ReturnDisks { node, disks }).await?;
        lines.push(format!(
            "returned to service on node {node_number}: {}; run `tenfour admin scrub` to verify \
             the shards",
            list(&open_disks)
        ));
    }
    if !closed_disks.is_empty() {
        lines.push(format!(
            "still out of service on node {node_number}: {}; repair and mount the file system, \
             restart the node, and run this command again",
            list(&closed_disks)
        ));
    }
    if lines.is_empty() {
        lines.push(format!("node {node_number} is already in service"));
    }
    Ok(lines.join("\n"))
}

/// Declares a node and its disks lost, so that its shards are rebuilt elsewhere.
pub async fn declare_lost(
    metadata: &Metadata,
    node: NodeId,
    accept_loss: bool,
) -> Result<String, NodeActionError> {
    let node_number = node.0;
    let map = metadata.refresh_map().await?;
    if require_node_state(&map, node)? == NodeState::Up {
        return Err(NodeActionError::Impossible(format!(
            "node {node_number} is up: drain it instead (`tenfour admin node drain {node_number}`); --force \
             is only for a node that is lost with its disks"
        )));
    }
    if !accept_loss && let Some(reason) = describe_possible_loss(metadata, node).await? {
        return Err(NodeActionError::NeedsOverride {
            reason,
            flag: OverrideFlag::AcceptLoss,
        });
    }
    if !accept_loss && may_hold_unrestorable_backups(metadata, &node_disk_ids(&map, node)).await? {
        return Err(NodeActionError::NeedsOverride {
            reason: format!(
                "without node {node_number}, some metadata backups cannot be restored. Start this \
                 node or the other nodes that are down first"
            ),
            flag: OverrideFlag::AcceptLoss,
        });
    }
    // Mark the node out before marking its disks lost. Otherwise the slots of the first lost disk
    // could be reassigned to another disk of the same node.
    commit_cluster_command(
        metadata,
        ClusterCommand::SetNodeState {
            node,
            state: NodeState::Out,
        },
    )
    .await?;
    for disk in node_disk_ids(&map, node) {
        commit_cluster_command(metadata, ClusterCommand::PoisonDisk { disk }).await?;
    }
    Ok(format!(
        "node {node_number} has been declared lost: its shards are being rebuilt on the other nodes"
    ))
}

async fn may_hold_unrestorable_backups(
    metadata: &Metadata,
    disk_ids: &[DiskId],
) -> Result<bool, MetadataError> {
    let backups = KeptBackups::fetch(metadata).await?;
    let removable_disks = &backups.audit.removable_disks;
    Ok(backups.unrestorable_count > 0 && !disk_ids.iter().all(|id| removable_disks.contains(id)))
}

/// Returns why objects may be lost for good without `node`, which is not up. Checks the stripes
/// themselves, because those with misplaced shards can depend on any node.
async fn describe_possible_loss(
    metadata: &Metadata,
    NodeId(node_number): NodeId,
) -> Result<Option<String>, ReportError> {
    let limits = HealthTimeLimits {
        full_scan_timeout: Duration::ZERO,
        ..HealthTimeLimits::for_exact_counts()
    };
    let health = ClusterHealth::collect(metadata, limits).await?;
    Ok(if health.effective_map.groups.is_empty() {
        None
    } else if health.tolerance.is_none() {
        Some(format!(
            "without node {node_number}, some objects have too few shards and would be lost \
             permanently. Start this node or the other nodes that are down first"
        ))
    } else {
        (!health.stripe_redundancy.has_scanned_all_misplaced).then(|| {
            format!(
                "not all stripes could be checked, so objects may be lost permanently without \
                 node {node_number}. Try again when `tenfour status` counts all stripes"
            )
        })
    })
}

/// Stops a node from accepting new shards, in preparation for its removal. Fails if a placement
/// group still uses the node. Returns the node's disks.
pub async fn close_to_writes(
    metadata: &Metadata,
    node: NodeId,
) -> Result<Vec<DiskId>, NodeActionError> {
    let node_number = node.0;
    let map = metadata.refresh_map().await?;
    let node_state = require_node_state(&map, node)?;
    let disk_ids = node_disk_ids(&map, node);
    let slot_count = map.count_slots_referencing(&disk_ids);
    if slot_count > 0 {
        let still_used_text =
            format!("node {node_number} still holds {slot_count} placement group slots");
        return Err(if is_leaving(&map, node) {
            NodeActionError::NotYet {
                reason: format!("{still_used_text}: these slots are being moved to other nodes"),
                retry_hint: "try again later",
            }
        } else if node_state == NodeState::Up {
            NodeActionError::Impossible(format!(
                "{still_used_text}: drain it first with `tenfour admin node drain {node_number}`"
            ))
        } else {
            NodeActionError::Impossible(format!(
                "{still_used_text}. Start the node and drain it. If its disks are lost, run `tenfour admin \
                 node remove {node_number} --force`"
            ))
        });
    }
    commit_cluster_command(metadata, ClusterCommand::CloseNodeToWrites { node }).await?;
    Ok(disk_ids)
}

/// Fails if any of `disk_ids` holds misplaced shards, or shards that a metadata backup needs. A shard
/// is misplaced if it was written to a substitute disk while its assigned disk was unreachable.
pub async fn ensure_no_needed_shards(
    metadata: &Metadata,
    node_id: NodeId,
    disk_ids: &[DiskId],
) -> Result<(), NodeActionError> {
    match count_misplaced_shards(metadata, disk_ids).await? {
        0 => ensure_no_backup_shards(metadata, node_id, disk_ids).await,
        shard_count => {
            let reason = format!(
                "node {} still holds {shard_count} misplaced shards, which are being moved to their \
                 assigned disks",
                node_id.0
            );
            Err(NodeActionError::NotYet {
                reason,
                retry_hint: "try again in a moment",
            })
        }
    }
}

async fn ensure_no_backup_shards(
    metadata: &Metadata,
    node_id: NodeId,
    disk_ids: &[DiskId],
) -> Result<(), NodeActionError> {
    if metadata.refresh_level().await?.level < DURABLE_BACKUPS_LEVEL {
        return Ok(());
    }
    let catalog = metadata.cluster_query(queries::Backups).await?;
    if catalog.last_started_number == 0 {
        return Ok(());
    }
    let deadline = Instant::now() + BACKUP_AUDIT_TIMEOUT.scaled();
    while Instant::now() < deadline {
        let audit = metadata.cluster_query(queries::BackupSeries).await?.audit;
        if audit.last_started_number >= catalog.highest_number()
            && disk_ids.iter().all(|id| audit.removable_disks.contains(id))
        {
            return Ok(());
        }
        sleep(BACKUP_AUDIT_POLL_INTERVAL).await;
    }
    let node_number = node_id.0;
    let map = metadata.refresh_map().await?;
    let advice = if !is_leaving(&map, node_id) {
        format!("drain it with `tenfour admin node drain {node_number}`")
    } else if require_node_state(&map, node_id)? == NodeState::Up {
        "repair copies their shards to other nodes, unless it is paused or the disks are full"
            .to_owned()
    } else {
        "start the node, or pass --force if its disks are lost".to_owned()
    };
    Err(NodeActionError::NotYet {
        reason: format!("metadata backups may still depend on node {node_number} ({advice})"),
        retry_hint: "try again later",
    })
}

/// Permanently removes a node. Call [`close_to_writes`] first. The node must hold no data that is
/// still needed.
pub async fn remove_closed_node(
    metadata: &Metadata,
    node: NodeId,
) -> Result<String, NodeActionError> {
    let may_lose_backups = metadata.level() < DURABLE_BACKUPS_LEVEL
        && fetch_catalog_or_empty(metadata).await.newest().is_some();
    commit_cluster_command(metadata, ClusterCommand::RemoveNode { node }).await?;
    let outcome = if may_lose_backups {
        "it held no object data that is still needed, but the existing metadata backups lose its \
         shards, because they are moved only once the upgrade is complete"
    } else {
        "it held no data that is still needed"
    };
    Ok(format!("node {} has been removed; {outcome}", node.0))
}

/// Closes a node to writes, then removes it. Fails instead of waiting if data is still moving off
/// the node.
pub async fn close_and_remove(
    metadata: &Metadata,
    node_id: NodeId,
) -> Result<String, NodeActionError> {
    let disk_ids = close_to_writes(metadata, node_id).await?;
    ensure_no_needed_shards(metadata, node_id, &disk_ids).await?;
    remove_closed_node(metadata, node_id).await
}

/// Whether a node's placement group slots are being reassigned to other nodes. False for a node
/// that is merely down, since it is expected to return.
pub fn is_leaving(map: &ClusterMap, node_id: NodeId) -> bool {
    map.nodes
        .get(&node_id)
        .is_none_or(|node| node.state == NodeState::Out)
        || map
            .disks
            .values()
            .all(|disk| disk.node != node_id || disk.state != DiskState::Up)
}

/// Returns a node's state, or an error if the node is unknown.
pub fn require_node_state(map: &ClusterMap, node_id: NodeId) -> Result<NodeState, NodeActionError> {
    let state = map.nodes.get(&node_id).map(|node| node.state);
    state.ok_or_else(|| {
        NodeActionError::Impossible(format!(
            "the cluster has no node {}; `tenfour status` lists the nodes",
            node_id.0
        ))
    })
}

pub fn node_disk_ids(map: &ClusterMap, node_id: NodeId) -> Vec<DiskId> {
    map.disks
        .iter()
        .filter(|(_, disk)| disk.node == node_id)
        .map(|(id, _)| *id)
        .collect()
}

/// Returns the number of placement group slots that are queued to move to another disk, but have
/// not started moving.
pub fn pending_slot_move_count(map: &ClusterMap) -> usize {
    next_moves(map, 0).unstarted_count
}

/// Formats node numbers as `node 3` or `nodes 3, 4`.
pub fn describe_nodes(node_ids: &[NodeId]) -> String {
    let node_numbers: Vec<String> = node_ids
        .iter()
        .map(|node_id| node_id.0.to_string())
        .collect();
    format!(
        "{} {}",
        if node_ids.len() == 1 { "node" } else { "nodes" },
        node_numbers.join(", ")
    )
}

fn total_slot_count(map: &ClusterMap) -> usize {
    map.groups.len() * TOTAL_SHARDS
}

/// Returns the usable capacity, in bytes, of the disks that accept shards. It is computed from the
/// disks' weights, which are their sizes in GiB.
fn usable_capacity_bytes(map: &ClusterMap) -> u64 {
    let mut bytes_per_node: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (_, disk) in map
        .disks
        .iter()
        .filter(|(id, _)| map.accepts_substitute_shards(**id))
    {
        let domain = map.spread_domain_of_node(disk.node);
        *bytes_per_node.entry(domain).or_default() += u64::from(disk.weight) << 30;
    }
    free_capacity(
        &bytes_per_node.into_values().collect::<Vec<_>>(),
        map.shape(),
    )
    .shard_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Disk, Node};

    #[test]
    fn down_node_is_not_leaving() {
        let is_leaving_with_states = |node_state, disk_state| {
            let node = Node {
                endpoints: Vec::new(),
                rack: "rack-1".to_owned(),
                state: node_state,
            };
            let disk = Disk {
                node: NodeId(1),
                weight: 1,
                state: disk_state,
            };
            let map = ClusterMap {
                nodes: [(NodeId(1), node)].into(),
                disks: [(DiskId(1), disk)].into(),
                ..ClusterMap::default()
            };
            is_leaving(&map, NodeId(1))
        };
        assert!(
            !is_leaving_with_states(NodeState::Up, DiskState::Up)
                && !is_leaving_with_states(NodeState::Down, DiskState::Up)
        );
        assert!(
            is_leaving_with_states(NodeState::Out, DiskState::Up)
                && is_leaving_with_states(NodeState::Down, DiskState::Draining)
        );
    }

    #[test]
    fn risky_action_names_its_override_flag() {
        let error_text = |flag| {
            NodeActionError::NeedsOverride {
                reason: "add a node first".to_owned(),
                flag,
            }
            .to_string()
        };
        assert_eq!(
            error_text(OverrideFlag::Force),
            "add a node first, or pass --force"
        );
        assert_eq!(
            error_text(OverrideFlag::AcceptLoss),
            "add a node first; pass --accept-loss to proceed anyway"
        );
    }
}

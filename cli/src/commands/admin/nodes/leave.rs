//! Removes a drained node from the cluster. A node is drained once its shards have moved to other
//! nodes. If `tenfour up` manages the cluster, also stops the node's process.

use super::{POLL_INTERVAL, wait_until_node_empty};
use crate::commands::session::{Session, noteln, outln};
use anyhow::Result;
use tenfour_daemon::local::layout::{node_dir, remove_node};
use tenfour_metadata_client::Metadata;
use tenfour_report::node_actions::{self, NodeActionError, is_leaving, node_disk_ids};
use tenfour_types::{DiskId, NodeId};
use tokio::time::sleep;

/// Removes a node that no longer holds any shard that the cluster needs. If `should_wait` is set
/// and the node is being drained, first waits for the drain to finish.
pub(super) async fn remove_drained_node(
    metadata: &Metadata,
    session: &Session,
    node_id: NodeId,
    should_wait: bool,
) -> Result<()> {
    let node_number = node_id.0;
    let map = metadata.refresh_map().await?;
    if !map.nodes.contains_key(&node_id)
        && let Some(dir) = session.local_cluster_dir()
        && remove_node(dir, node_number)?
    {
        outln!(
            session,
            "node {node_number} had already left the cluster; its process has been stopped"
        );
        return Ok(());
    }
    if should_wait
        && is_leaving(&map, node_id)
        && map.count_slots_referencing(&node_disk_ids(&map, node_id)) > 0
    {
        wait_until_node_empty(session, metadata, node_id).await?;
    }
    let disk_ids = node_actions::close_to_writes(metadata, node_id).await?;
    wait_for_no_needed_shards(session, metadata, node_id, &disk_ids, should_wait).await?;
    session.print(node_actions::remove_closed_node(metadata, node_id).await?);
    if let Some(dir) = session.local_cluster_dir() {
        remove_node(dir, node_number)?;
        outln!(
            session,
            "the node's process has been stopped; its directory {} can be deleted",
            node_dir(dir, node_number).display()
        );
    }
    Ok(())
}

/// Checks that the node's disks hold no misplaced shards, and none that a backup needs. If any
/// remain, waits for them to move when `should_wait` is set. Otherwise fails.
async fn wait_for_no_needed_shards(
    session: &Session,
    metadata: &Metadata,
    node_id: NodeId,
    disk_ids: &[DiskId],
    should_wait: bool,
) -> Result<()> {
    let mut last_reported_reason = String::new();
    loop {
        match node_actions::ensure_no_needed_shards(metadata, node_id, disk_ids).await {
            Err(NodeActionError::NotYet { reason, .. }) if should_wait => {
                if reason != last_reported_reason {
                    noteln!(session, "{reason}");
                    last_reported_reason = reason;
                }
            }
            outcome => return Ok(outcome?),
        }
        sleep(POLL_INTERVAL).await;
    }
}

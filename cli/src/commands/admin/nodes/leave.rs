//! How a node leaves the cluster once nothing needs it, and the plan of `tenfour up` with it.

use super::{POLL, emptied};
use anyhow::Result;
use tenfour_daemon::connect::ClusterArguments;
use tenfour_daemon::local::layout::{node_folder, remove_node};
use tenfour_metadata_client::Metadata;
use tenfour_report::orders::{self, OrderError, is_leaving, targets_of};
use tenfour_types::{NodeId, TargetId};
use tokio::time::sleep;

/// Takes out a node that nothing needs; one that is on its way out is waited for, if that is wanted.
pub(super) async fn remove(
    metadata: &Metadata,
    which: &ClusterArguments,
    node: NodeId,
    wait: bool,
) -> Result<()> {
    let number = node.0;
    let map = metadata.refresh_map().await?;
    if !map.nodes.contains_key(&node) && which.config.is_none() && remove_node(&which.data, number)? {
        println!("node {number} was not in the cluster any more; its process is stopped");
        return Ok(());
    }
    if wait && is_leaving(&map, node) && map.slots_named(&targets_of(&map, node)) > 0 {
        emptied(metadata, node).await?;
    }
    let targets = orders::close(metadata, node).await?;
    none_misplaced(metadata, node, &targets, wait).await?;
    println!("{}", orders::take_out(metadata, node).await?);
    if which.config.is_none() {
        remove_node(&which.data, number)?;
        println!("its process is stopped; {} can be deleted", node_folder(&which.data, number).display());
    }
    Ok(())
}

/// Waits, if that is wanted, until none of the node's targets holds a shard for another one.
async fn none_misplaced(metadata: &Metadata, node: NodeId, targets: &[TargetId], wait: bool) -> Result<()> {
    let mut told = String::new();
    loop {
        match orders::none_misplaced(metadata, node, targets).await {
            Err(OrderError::NotYet { why, .. }) if wait => {
                if why != told {
                    eprintln!("{why}");
                    told = why;
                }
            }
            outcome => return Ok(outcome?),
        }
        sleep(POLL).await;
    }
}

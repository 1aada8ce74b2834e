//! When a shard arrives damaged, asks its node to verify the shard on disk. A node does not verify
//! the blocks that it sends, so without this request it would neither learn of the damage nor
//! repair it.
//!
//! To bound the work, suspect shards are queued and reported in batches, with a pause after each
//! batch. A batch makes one request per node, and lists each shard once. If the queue is full,
//! further shards are skipped. A later read or scrub finds them again.

use super::NodeRegistry;
use futures::future::join_all;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tenfour_types::shard_service::{FromNode, ShardRef, ToNode};
use tenfour_types::{NodeId, Scaled};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Capacity of the queue of suspect shards, equal to the maximum number of shards in one request.
pub(super) const SUSPECT_SHARDS_MAX: usize = 256;
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a node's response. The response is used only for logging. A node that takes
/// longer still finishes the check and records its findings.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A shard that arrived damaged, and the node that sent it.
pub(super) type SuspectShard = (NodeId, ShardRef);

/// Sends verification requests for the queued shards, in batches.
pub(super) async fn recheck_suspect_shards(
    nodes: NodeRegistry,
    mut suspect_receiver: mpsc::Receiver<SuspectShard>,
) {
    let mut suspect_shards = Vec::with_capacity(SUSPECT_SHARDS_MAX);
    while suspect_receiver
        .recv_many(&mut suspect_shards, SUSPECT_SHARDS_MAX)
        .await
        > 0
    {
        let mut shards_by_node: HashMap<NodeId, HashSet<ShardRef>> = HashMap::new();
        for (node, shard) in suspect_shards.drain(..) {
            shards_by_node.entry(node).or_default().insert(shard);
        }
        join_all(
            shards_by_node
                .into_iter()
                .map(|(node, shards)| request_verification(&nodes, node, shards)),
        )
        .await;
        sleep(BATCH_INTERVAL.scaled()).await;
    }
}

async fn request_verification(nodes: &NodeRegistry, node_id: NodeId, shards: HashSet<ShardRef>) {
    let Some(link) = nodes.link_or_wake(node_id) else {
        return;
    };
    let response_future = link.call(|request_id| ToNode::Verify {
        request_id,
        shards: shards.into_iter().collect(),
    });
    let Ok(Ok(FromNode::Verified { results, .. })) =
        timeout(RESPONSE_TIMEOUT.scaled(), response_future).await
    else {
        return;
    };
    let intact_count = results.iter().filter(|result| result.is_ok()).count();
    if intact_count > 0 {
        tracing::warn!(
            node = %node_id,
            shards = intact_count,
            "shards arrived damaged but are intact on the node's disk; check the network, and the \
             memory of both the node's host and this gateway's host"
        );
    }
}

//! Asks nodes to verify their copies of shards that arrived damaged. Nodes send blocks unverified,
//! and repair only what they know to be damaged.
//!
//! The work is bounded: one deduplicated request per node at a time, with a pause after each batch.
//! Reports that do not fit are dropped; a later read or scrub finds those shards again.

use super::Nodes;
use futures::future::join_all;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tenfour_types::shard_service::{FromNode, ShardRef, ToNode};
use tenfour_types::{NodeId, Scaled};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Capacity of the queue, equal to the maximum number of shards in one request.
pub(super) const SUSPECTS_MAX: usize = 256;
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The response is only logged. A node that takes longer than this still finishes the check and
/// records its findings.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A shard that arrived damaged, and the node that sent it.
pub(super) type Suspect = (NodeId, ShardRef);

/// Sends verification requests for queued suspects, in batches.
pub(super) async fn run(nodes: Nodes, mut suspects: mpsc::Receiver<Suspect>) {
    let mut batch = Vec::with_capacity(SUSPECTS_MAX);
    while suspects.recv_many(&mut batch, SUSPECTS_MAX).await > 0 {
        let mut by_node: HashMap<NodeId, HashSet<ShardRef>> = HashMap::new();
        for (node, shard) in batch.drain(..) {
            by_node.entry(node).or_default().insert(shard);
        }
        join_all(
            by_node
                .into_iter()
                .map(|(node, shards)| request_verification(&nodes, node, shards)),
        )
        .await;
        sleep(BATCH_INTERVAL.scaled()).await;
    }
}

async fn request_verification(nodes: &Nodes, node: NodeId, shards: HashSet<ShardRef>) {
    let Some(link) = nodes.link(node) else { return };
    let response = link.call(|request| ToNode::Verify {
        request,
        shards: shards.into_iter().collect(),
    });
    let Ok(Ok(FromNode::Verified { results, .. })) =
        timeout(RESPONSE_TIMEOUT.scaled(), response).await
    else {
        return;
    };
    let intact_count = results.iter().filter(|result| result.is_ok()).count();
    if intact_count > 0 {
        tracing::warn!(
            %node,
            shards = intact_count,
            "shards arrived damaged but are intact on disk; check memory and the network"
        );
    }
}

//! Asks nodes to read shards from disk and verify them. Used by operators and demonstrations;
//! repairs nothing.

use crate::gateway::Gateway;
use crate::nodes::Nodes;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_types::Scaled;
use tenfour_types::shard_service::{FromNode, ShardRef, ToNode};
use tenfour_types::{NodeId, ShardIndex, StripeRow};
use tokio::time::timeout;

/// Shards per request; a node accepts at most 256.
const SHARDS_PER_REQUEST: usize = 200;
/// Generous, because each shard of a request may be 1 MiB on a busy disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

impl Gateway {
    /// Returns, for each row, how many of its shards are intact on disk.
    pub async fn count_intact_shards(&self, rows: &[StripeRow]) -> Vec<usize> {
        let map = self.metadata().map();
        let mut by_node: BTreeMap<NodeId, Vec<(usize, ShardRef)>> = BTreeMap::new();
        for (position, row) in rows.iter().enumerate() {
            for index in row.shards() {
                for disk in map.holders(row, index) {
                    let shard = ShardRef {
                        stripe: row.id,
                        index,
                        disk,
                        digest: row.digests[index.get()],
                    };
                    if let Some(node) = map.node_of(disk) {
                        by_node.entry(node).or_default().push((position, shard));
                    }
                }
            }
        }
        let requests = by_node
            .iter()
            .map(|(node, shards)| intact_shards(&self.shared.nodes, *node, shards));
        let mut intact_flags = vec![[false; 14]; rows.len()];
        for (position, index) in join_all(requests).await.into_iter().flatten() {
            if let Some(flags) = intact_flags.get_mut(position) {
                flags[index.get()] = true;
            }
        }
        intact_flags
            .iter()
            .map(|flags| flags.iter().filter(|is_intact| **is_intact).count())
            .collect()
    }
}

/// Returns the shards that the node confirms to be intact.
async fn intact_shards(
    nodes: &Nodes,
    node: NodeId,
    shards: &[(usize, ShardRef)],
) -> Vec<(usize, ShardIndex)> {
    let mut confirmed_shards = Vec::new();
    for shards in shards.chunks(SHARDS_PER_REQUEST) {
        let Some(link) = nodes.link(node) else {
            return confirmed_shards;
        };
        let shard_refs: Vec<ShardRef> = shards.iter().map(|(_, shard)| *shard).collect();
        let response = link.call(|request| ToNode::Verify {
            request,
            shards: shard_refs,
        });
        if let Ok(Ok(FromNode::Verified { results, .. })) =
            timeout(RESPONSE_TIMEOUT.scaled(), response).await
        {
            let intact_results = shards
                .iter()
                .zip(results)
                .filter(|(_, result)| result.is_ok());
            confirmed_shards
                .extend(intact_results.map(|((position, shard), _)| (*position, shard.index)));
        }
    }
    confirmed_shards
}

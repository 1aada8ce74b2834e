//! Asks storage nodes to read shards from disk and verify them. Used by operator commands and
//! demos. Damaged shards are not repaired.

mod backups;

use crate::gateway::Gateway;
use crate::nodes::NodeRegistry;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_types::Scaled;
use tenfour_types::shard_service::{FromNode, ShardRef, ToNode};
use tenfour_types::{NodeId, ShardIndex, StripeRow};
use tokio::time::timeout;

/// Number of shards per request. A node accepts at most 256.
const SHARDS_PER_REQUEST: usize = 200;
/// This timeout is long because the node may have to read 1 MiB from a busy disk for each shard in
/// a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

impl Gateway {
    /// Returns, for each stripe, how many of its shards are intact on disk.
    pub async fn count_intact_shards(&self, stripe_rows: &[StripeRow]) -> Vec<usize> {
        let map = self.metadata().map();
        let mut shards_by_node: BTreeMap<NodeId, Vec<(usize, ShardRef)>> = BTreeMap::new();
        for (stripe_position, stripe_row) in stripe_rows.iter().enumerate() {
            for shard_index in stripe_row.shards() {
                for disk in map.shard_locations(stripe_row, shard_index) {
                    let shard = stripe_row.shard_ref(shard_index, disk);
                    if let Some(node) = map.node_of(disk) {
                        shards_by_node
                            .entry(node)
                            .or_default()
                            .push((stripe_position, shard));
                    }
                }
            }
        }
        let verify_futures = shards_by_node
            .iter()
            .map(|(node, shards)| verify_shards_on_node(&self.state.nodes, *node, shards));
        let mut intact_flags_by_stripe = vec![[false; 14]; stripe_rows.len()];
        for (stripe_position, shard_index) in join_all(verify_futures).await.into_iter().flatten() {
            if let Some(flags) = intact_flags_by_stripe.get_mut(stripe_position) {
                flags[shard_index.get()] = true;
            }
        }
        intact_flags_by_stripe
            .iter()
            .map(|flags| flags.iter().filter(|is_intact| **is_intact).count())
            .collect()
    }
}

/// Returns the shards that the node confirms to be intact. In both `shards` and the result, the
/// `usize` is the position of the shard's stripe in the caller's list.
async fn verify_shards_on_node(
    nodes: &NodeRegistry,
    node: NodeId,
    shards: &[(usize, ShardRef)],
) -> Vec<(usize, ShardIndex)> {
    let mut intact_shards = Vec::new();
    for shard_batch in shards.chunks(SHARDS_PER_REQUEST) {
        let Some(link) = nodes.wait_for_link(node).await else {
            return intact_shards;
        };
        let shard_refs: Vec<ShardRef> = shard_batch.iter().map(|(_, shard)| *shard).collect();
        let response_future = link.call(|request_id| ToNode::Verify {
            request_id,
            shards: shard_refs,
        });
        if let Ok(Ok(FromNode::Verified { results, .. })) =
            timeout(RESPONSE_TIMEOUT.scaled(), response_future).await
        {
            let intact_results = shard_batch
                .iter()
                .zip(results)
                .filter(|(_, result)| result.is_ok());
            intact_shards.extend(
                intact_results.map(|((stripe_position, shard), _)| (*stripe_position, shard.index)),
            );
        }
    }
    intact_shards
}

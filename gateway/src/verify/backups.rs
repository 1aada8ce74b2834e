//! Verifies the shards of metadata backups. They have no stripe rows, so the disks are listed.

use super::{RESPONSE_TIMEOUT, verify_shards_on_node};
use crate::gateway::Gateway;
use crate::nodes::NodeRegistry;
use futures::StreamExt as _;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::backup::{chunk_shape, chunk_stripe_id};
use tenfour_types::limits::DIGEST_BYTES;
use tenfour_types::shard_service::{COPIES_PER_PAGE_MAX, FromNode, ShardKey, ShardRef, ToNode};
use tenfour_types::{Digest, DiskId, NodeId, Scaled, Shape, ShardIndex, StripeId};
use tokio::time::timeout;

const CONCURRENT_DISKS_MAX: usize = 32;

impl Gateway {
    /// Returns, for each of these backups, the highest number of missing or damaged shards in any of
    /// its stripes. Omits a backup of which no disk lists a shard.
    pub async fn count_missing_backup_shards(
        &self,
        backup_numbers: &BTreeSet<u64>,
    ) -> BTreeMap<u64, usize> {
        let map = self.metadata().map();
        let usable_disks = map.disks.iter().filter(|(id, _)| map.is_usable(**id));
        let verifications: Vec<_> = usable_disks
            .map(|(id, disk)| verify_disk(&self.state.nodes, disk.node, *id, backup_numbers))
            .collect();
        let mut results = futures::stream::iter(verifications).buffered(CONCURRENT_DISKS_MAX);
        let mut intact_masks: BTreeMap<StripeId, u16> = BTreeMap::new();
        while let Some(shards) = results.next().await {
            for (shard, is_intact) in shards {
                *intact_masks.entry(shard.stripe).or_default() |=
                    u16::from(is_intact) << shard.index.get();
            }
        }
        let mut missing_counts = BTreeMap::new();
        for (stripe, intact_mask) in intact_masks {
            let total_count = chunk_shape(stripe).map_or(0, Shape::total_shard_count);
            let missing_count = total_count.saturating_sub(intact_mask.count_ones() as usize);
            let highest_count = missing_counts.entry(stripe.lease.0).or_default();
            *highest_count = missing_count.max(*highest_count);
        }
        missing_counts
    }
}

/// Returns the disk's shards of these backups, each with whether it is intact.
async fn verify_disk(
    nodes: &NodeRegistry,
    node: NodeId,
    disk: DiskId,
    backup_numbers: &BTreeSet<u64>,
) -> Vec<(ShardRef, bool)> {
    let mut keys = list_backup_shards(nodes, node, disk).await;
    keys.retain(|key| backup_numbers.contains(&key.stripe.lease.0));
    let to_shard = |key: ShardKey| ShardRef {
        stripe: key.stripe,
        index: key.index,
        disk,
        digest: key.digest,
    };
    let shards: Vec<_> = keys.into_iter().map(to_shard).enumerate().collect();
    let intact_shards = verify_shards_on_node(nodes, node, &shards).await;
    let intact_positions: BTreeSet<usize> = intact_shards
        .into_iter()
        .map(|(position, _)| position)
        .collect();
    shards
        .into_iter()
        .map(|(position, shard)| (shard, intact_positions.contains(&position)))
        .collect()
}

/// Stops at the first error, so the remaining shards count as missing.
async fn list_backup_shards(nodes: &NodeRegistry, node: NodeId, disk: DiskId) -> Vec<ShardKey> {
    let mut keys = Vec::new();
    // The shards of backups sort after all others.
    let mut after = ShardIndex::new(0).map(|index| ShardKey {
        stripe: chunk_stripe_id(0, 0),
        index,
        digest: Digest([0; DIGEST_BYTES]),
    });
    while after.is_some()
        && let Some(link) = nodes.wait_for_link(node).await
    {
        let response = link.call(move |request_id| ToNode::ListCopies {
            request_id,
            disk,
            after,
            limit: COPIES_PER_PAGE_MAX,
        });
        let Ok(Ok(FromNode::Copies {
            result: Ok(page), ..
        })) = timeout(RESPONSE_TIMEOUT.scaled(), response).await
        else {
            break;
        };
        keys.extend(page.entries.into_iter().map(|(key, _)| key));
        after = page.next;
    }
    keys
}

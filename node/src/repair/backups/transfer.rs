//! Lists, reads and stores the shards of backups on any node.
//!
//! Invariant: a shard is stored only if it was verified against its digest, or computed from shards
//! whose data decrypts.

use super::audit::Inventory;
use super::plan::{Chunk, ShardCopy};
use crate::config::NodeConfig;
use crate::offline_recovery::decode_stripe_data;
use crate::peer::{
    FetchError, NodeConnection, Peer, RESPONSE_TIMEOUT, VerifyMode, open_client_domain,
};
use crate::repair::peers::PeerConnections;
use futures::StreamExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_erasure::{best_codec, block_sums, crc64, reconstruct_shortened};
use tenfour_metadata_client::api::BackupSeries;
use tenfour_metadata_client::backup::{Backup, chunk_stripe_id, decrypt_chunk};
use tenfour_metadata_client::jobs::Job;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{Buffer, ClusterKey, Connection, Domain, OpenError, Received, Remote};
use tenfour_types::limits::{DIGEST_BYTES, TOTAL_SHARDS};
use tenfour_types::record::{
    RECORD_BYTES_MAX, ShardHeader, payload_offset_bytes, record_bytes, shard_digest,
};
use tenfour_types::shard_service::{
    COPIES_PER_PAGE_MAX, FromNode, Hello, ShardError, ShardKey, ShardRef, ToNode,
};
use tenfour_types::{ClusterId, Digest, DiskId, NodeId, Scaled, ShardIndex, StripeId, Wire};
use tokio::time::timeout;

/// One shard is transferred at a time.
const POOL_BYTES: usize = 4 * RECORD_BYTES_MAX;
const CONCURRENT_LISTINGS_MAX: usize = 32;

type Payloads = [Option<Vec<u8>>; TOTAL_SHARDS];

#[derive(Debug, thiserror::Error)]
pub(super) enum ChunkError {
    #[error("too few of the chunk's shards could be read: {0}")]
    Unreadable(FetchError),
    #[error("the chunk's shards do not yield valid data")]
    Corrupt,
}

pub(super) struct ShardTransfers {
    cluster: ClusterId,
    cluster_key: ClusterKey,
    job: Job,
    domain: Domain,
    peers: PeerConnections,
    /// Connections for storing, each with its staging slot. They take staging memory of the other
    /// node, so they last only for one pass.
    writers: BTreeMap<NodeId, (Connection, Remote)>,
}

impl ShardTransfers {
    pub(super) fn open(config: &NodeConfig, job: Job) -> Result<Self, OpenError> {
        let domain = open_client_domain(config, "backups", POOL_BYTES)?;
        Ok(Self {
            cluster: config.cluster,
            cluster_key: config.cluster_key.clone(),
            job,
            peers: PeerConnections::new(config, domain.clone()),
            domain,
            writers: BTreeMap::new(),
        })
    }

    pub(super) async fn list_shards(&self, map: &ClusterMap, series: &BackupSeries) -> Inventory {
        let usable_disks = map.disks.keys().filter(|disk| map.is_usable(**disk));
        let listings: Vec<_> = usable_disks
            .map(|disk| self.list_disk(map, *disk))
            .collect();
        let mut listings = futures::stream::iter(listings).buffered(CONCURRENT_LISTINGS_MAX);
        let mut inventory = Inventory::default();
        while let Some(listing) = listings.next().await {
            let Ok((disk, entries)) = listing else {
                continue;
            };
            inventory.listed_disks.insert(disk);
            let mut numbers: BTreeSet<u64> =
                entries.iter().map(|(key, _)| key.stripe.lease.0).collect();
            numbers.retain(|number| !series.is_obsolete(*number));
            for (key, payload_bytes) in entries {
                if numbers.contains(&key.stripe.lease.0) {
                    let copy = ShardCopy {
                        index: key.index,
                        disk,
                        digest: key.digest,
                        payload_bytes,
                    };
                    inventory.add(key.stripe, copy);
                }
            }
        }
        inventory
    }

    /// Returns the key and payload length of each shard of a backup. They sort after all others.
    async fn list_disk(
        &self,
        map: &ClusterMap,
        disk: DiskId,
    ) -> Result<(DiskId, Vec<(ShardKey, u32)>), FetchError> {
        let peer = self.peer(map, disk).await?;
        let mut entries = Vec::new();
        let mut after = ShardIndex::new(0).map(|index| ShardKey {
            stripe: chunk_stripe_id(0, 0),
            index,
            digest: Digest([0; DIGEST_BYTES]),
        });
        while after.is_some() {
            let request = move |request_id| ToNode::ListCopies {
                request_id,
                disk,
                after,
                limit: COPIES_PER_PAGE_MAX,
            };
            let FromNode::Copies { result, .. } = peer.request(RESPONSE_TIMEOUT, request).await?
            else {
                return Err(FetchError::WrongShard);
            };
            let page = result?;
            entries.extend(page.entries);
            after = page.next;
        }
        Ok((disk, entries))
    }

    pub(super) async fn read_catalogue(
        &self,
        map: &ClusterMap,
        chunk: &Chunk,
    ) -> Result<Backup, ChunkError> {
        let inputs = self.read_inputs(map, chunk).await?;
        Backup::from_bytes(&self.decrypt(chunk, &inputs)?).map_err(|_| ChunkError::Corrupt)
    }

    /// Returns the payloads of the shards at `indexes`. Reconstructs them unless all can be copied.
    pub(super) async fn read_shards(
        &self,
        map: &ClusterMap,
        chunk: &Chunk,
        indexes: &[ShardIndex],
    ) -> Result<Vec<Vec<u8>>, ChunkError> {
        let mut payloads = Vec::new();
        for index in indexes {
            match self.read_shard(map, chunk, *index).await {
                Ok(payload) => payloads.push(payload),
                Err(_) => return self.reconstruct(map, chunk, indexes).await,
            }
        }
        Ok(payloads)
    }

    async fn reconstruct(
        &self,
        map: &ClusterMap,
        chunk: &Chunk,
        indexes: &[ShardIndex],
    ) -> Result<Vec<Vec<u8>>, ChunkError> {
        let inputs = self.read_inputs(map, chunk).await?;
        self.decrypt(chunk, &inputs)?;
        let shard_bytes = inputs.iter().flatten().next().map_or(0, Vec::len);
        let present = inputs.each_ref().map(Option::as_deref);
        let payload_of = |index: &ShardIndex| match present[index.get()] {
            Some(payload) => Ok(payload.to_vec()),
            None => {
                let mut payload = vec![0; shard_bytes];
                let mut outputs = [(index.get(), payload.as_mut_slice())];
                reconstruct_shortened(&*best_codec(), chunk.shape, &present, &mut outputs)
                    .map_err(|_| ChunkError::Corrupt)?;
                Ok(payload)
            }
        };
        indexes.iter().map(payload_of).collect()
    }

    fn decrypt(&self, chunk: &Chunk, inputs: &Payloads) -> Result<Vec<u8>, ChunkError> {
        let data = decode_stripe_data(inputs, chunk.shape).ok_or(ChunkError::Corrupt)?;
        decrypt_chunk(&self.cluster_key, self.cluster, chunk.stripe, &data)
            .map_err(|_| ChunkError::Corrupt)
    }

    /// Reads as many shards as the chunk has data shards.
    async fn read_inputs(&self, map: &ClusterMap, chunk: &Chunk) -> Result<Payloads, ChunkError> {
        let mut inputs = Payloads::default();
        let mut last_error = FetchError::Rejected(ShardError::NotFound);
        for index in chunk.shape.shards() {
            match self.read_shard(map, chunk, index).await {
                Ok(payload) => inputs[index.get()] = Some(payload),
                Err(error) => last_error = error,
            }
            if inputs.iter().flatten().count() == chunk.shape.data_shard_count() {
                return Ok(inputs);
            }
        }
        Err(ChunkError::Unreadable(last_error))
    }

    async fn read_shard(
        &self,
        map: &ClusterMap,
        chunk: &Chunk,
        index: ShardIndex,
    ) -> Result<Vec<u8>, FetchError> {
        let mut result = Err(FetchError::Rejected(ShardError::NotFound));
        for copy in &chunk.copies {
            if copy.index == index && result.is_err() {
                result = self.read_copy(map, chunk.stripe, copy).await;
            }
        }
        result
    }

    /// The other node verifies the copy, and so learns of any damage.
    async fn read_copy(
        &self,
        map: &ClusterMap,
        stripe: StripeId,
        copy: &ShardCopy,
    ) -> Result<Vec<u8>, FetchError> {
        let shard = ShardRef {
            stripe,
            index: copy.index,
            disk: copy.disk,
            digest: copy.digest,
        };
        let bytes = copy.payload_bytes as usize;
        self.job.throttle(bytes).await;
        let peer = self.peer(map, copy.disk).await?;
        let buffer = self.lease(bytes).await?;
        let (buffer, checksums) = peer
            .fetch_shard(shard, buffer, 0..bytes, None, VerifyMode::EachShard)
            .await?;
        let payload = checksums.and(buffer.get(..bytes));
        payload.map(<[u8]>::to_vec).ok_or(FetchError::WrongShard)
    }

    async fn peer(&self, map: &ClusterMap, disk: DiskId) -> Result<Arc<Peer>, FetchError> {
        let node = map.node_of(disk).ok_or(ShardError::UnknownDisk)?;
        let peer = self.peers.get_or_connect(node, map).await;
        peer.ok_or(FetchError::ConnectionLost)
    }

    async fn lease(&self, bytes: usize) -> Result<Buffer, FetchError> {
        let result = timeout(RESPONSE_TIMEOUT.scaled(), self.domain.pool().lease(bytes)).await;
        let buffer = result.ok().and_then(Result::ok);
        buffer.ok_or(FetchError::MemoryTimeout)
    }

    /// Stores a shard durably on `disk`.
    pub(super) async fn store(
        &mut self,
        map: &ClusterMap,
        (stripe, index): (StripeId, ShardIndex),
        disk: DiskId,
        payload: &[u8],
    ) -> Result<(), FetchError> {
        let block_crcs = block_sums(payload);
        let payload_bytes = payload.len() as u32;
        let header = ShardHeader {
            stripe,
            index,
            payload_bytes,
            epoch: map.epoch,
            disk,
            digest: shard_digest(stripe, index, payload_bytes, &block_crcs),
        };
        let payload_offset = payload_offset_bytes(payload.len());
        let end = payload_offset + payload.len();
        let mut buffer = self.lease(record_bytes(payload.len())).await?;
        if !header.write(&block_crcs, crc64, &mut buffer[..payload_offset]) {
            return Err(FetchError::WrongShard);
        }
        buffer[payload_offset..end].copy_from_slice(payload);
        let record = buffer.freeze().slice(0..end);
        let record = record.ok_or(FetchError::WrongShard)?;

        let node = map.node_of(disk).ok_or(ShardError::UnknownDisk)?;
        let writer = match self.writers.remove(&node) {
            Some(writer) => Some(writer),
            None => self.connect_writer(map, node).await,
        };
        let (connection, slot) = writer.ok_or(FetchError::ConnectionLost)?;
        let destination = slot.subrange(0, end as u32);
        let destination = destination.ok_or(FetchError::WrongShard)?;
        let write = connection.post_write(record, destination, Some(0));
        let is_posted = matches!(timeout(RESPONSE_TIMEOUT.scaled(), write).await, Ok(Ok(_)));
        if is_posted
            && let Some(FromNode::Stored {
                result, next_grant, ..
            }) = next_message(&connection).await
        {
            self.writers.insert(node, (connection, next_grant));
            return Ok(result?);
        }
        connection.close().await;
        Err(FetchError::ConnectionLost)
    }

    async fn connect_writer(&self, map: &ClusterMap, node: NodeId) -> Option<(Connection, Remote)> {
        let hello = Hello {
            cluster: self.cluster,
            node,
            will_store: true,
        };
        let endpoints = &map.nodes.get(&node)?.endpoints;
        let node = NodeConnection::open_any(&self.domain, endpoints, 0, &hello)
            .await
            .ok()?;
        Some((node.connection, *node.staging_slots.first()?))
    }

    /// Also ends the delay before a failed connection is retried.
    pub(super) async fn close_readers(&self) {
        self.peers.close_all().await;
    }

    pub(super) async fn close_writers(&mut self) {
        for (connection, _) in std::mem::take(&mut self.writers).into_values() {
            connection.close().await;
        }
    }
}

async fn next_message(connection: &Connection) -> Option<FromNode> {
    match timeout(RESPONSE_TIMEOUT.scaled(), connection.recv()).await {
        Ok(Ok(Received::Message(message))) => FromNode::from_bytes(&message).ok(),
        _ => None,
    }
}

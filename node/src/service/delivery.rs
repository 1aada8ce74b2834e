//! Serves direct reads (`tenfour_types::direct`). In a *delivery*, a gateway asks this node to
//! write a chunk (a byte range of one shard) straight into a client's memory.
//!
//! Invariant: a client receives exactly the requested bytes. Before they are sent, the checksum
//! blocks that hold them are verified against the shard digest in the request.

use super::SharedNodeState;
use crate::store::{FetchRange, FetchedBlocks, ReadOptions, ShardKey, fetch_buffer_bytes};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Once};
use std::time::Duration;
use tenfour_erasure::geometry::align_to_crc_blocks;
use tenfour_erasure::{crc64, crc64_of_blocks};
use tenfour_rdma::{
    Buffer, Connection, DcTarget, ForeignPair, Frozen, Pool, Provider, Remote, RemoteAddress,
};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::direct::{
    ChunkDelivery, DC_WRITE_START_TIMEOUT, DC_WRITE_TIMEOUT, DcMemory, DeliveryError, Destination,
    DigestKind,
};
use tenfour_types::flow::Flow;
use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_BYTES_MAX};
use tenfour_types::native::crc64_digest;
use tenfour_types::shard_service::{FromNode, ShardError};
use tenfour_types::{Scaled, Wire};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum number of deliveries in progress for one gateway. Further deliveries are rejected.
const DELIVERIES_MAX: usize = 1024;
/// How long a delivery waits for a buffer or a permit. After this long, the gateway has already
/// fallen back to sending the chunk itself.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// The digest of the delivered chunk, or why the delivery failed.
type DeliveryResult = Result<[u8; 32], DeliveryError>;

/// A chunk that has been read and verified.
struct VerifiedChunk {
    data: Frozen,
    chunk_digest: [u8; 32],
}

impl VerifiedChunk {
    /// Copies the chunk to `buffer`, which then replaces `self.data`. The lengths must be equal.
    fn move_to_buffer(&mut self, mut buffer: Buffer) {
        buffer.copy_from_slice(&self.data);
        self.data = buffer.freeze();
    }
}

/// The deliveries that one gateway has requested. Each runs in a task of its own.
pub(super) struct GatewayDeliveries {
    node_state: Arc<SharedNodeState>,
    gateway_connection: Connection,
    delivery_permits: Arc<Semaphore>,
    /// Deliveries that have read their chunk and are waiting for the gateway's `StartWrite`. Used
    /// only with the RDMA dynamically connected (DC) transport.
    ///
    /// The key is the id of the `Deliver` request. The channel carries the id of the `StartWrite`
    /// request.
    deliveries_awaiting_start_write: Mutex<HashMap<u32, oneshot::Sender<u32>>>,
}

impl GatewayDeliveries {
    pub(super) fn new(
        node_state: Arc<SharedNodeState>,
        gateway_connection: Connection,
    ) -> Arc<Self> {
        Arc::new(Self {
            node_state,
            gateway_connection,
            delivery_permits: Arc::new(Semaphore::new(DELIVERIES_MAX)),
            deliveries_awaiting_start_write: Mutex::default(),
        })
    }

    pub(super) async fn spawn_delivery(
        self: &Arc<Self>,
        request_id: u32,
        flow: Flow,
        delivery: ChunkDelivery,
    ) {
        let Ok(permit) = self.delivery_permits.clone().try_acquire_owned() else {
            return self
                .respond_to_gateway(request_id, Err(ShardError::Overloaded.into()))
                .await;
        };
        let gateway_deliveries = self.clone();
        tokio::spawn(async move {
            match delivery.destination {
                Destination::Connection {
                    session: session_id,
                    connection_id,
                    remote: client_memory,
                } => {
                    let write_future = gateway_deliveries.write_over_connection(
                        flow,
                        &delivery,
                        session_id,
                        connection_id,
                        client_memory,
                    );
                    gateway_deliveries
                        .respond_to_gateway(request_id, write_future.await)
                        .await;
                }
                Destination::DcTarget(dc_destination) => {
                    Box::pin(gateway_deliveries.write_to_dc_target(
                        request_id,
                        flow,
                        &delivery,
                        dc_destination,
                    ))
                    .await;
                }
            }
            drop(permit);
        });
    }

    /// Tells the waiting delivery identified by `deliver_request_id` to write its chunk. Responds
    /// with `Expired` if it is no longer waiting.
    pub(super) async fn start_write(&self, request_id: u32, deliver_request_id: u32) {
        let start_write_sender = self
            .deliveries_awaiting_start_write
            .lock()
            .remove(&deliver_request_id);
        if start_write_sender.is_none_or(|sender| sender.send(request_id).is_err()) {
            self.respond_to_gateway(request_id, Err(DeliveryError::Expired))
                .await;
        }
    }

    async fn respond_to_gateway(&self, request_id: u32, result: DeliveryResult) {
        let message = FromNode::Delivered { request_id, result }.to_bytes();
        // Ignore errors: the `PeerSession` that serves this gateway handles connection failures.
        let _ = self.gateway_connection.post_send(message.into()).await;
    }

    async fn write_over_connection(
        &self,
        flow: Flow,
        delivery: &ChunkDelivery,
        session_id: u64,
        connection_id: u64,
        client_memory: Remote,
    ) -> DeliveryResult {
        let clients = self.node_state.direct_read_clients.get();
        let clients = clients.ok_or(DeliveryError::NotConnected)?;
        let client = clients.wait_for_client(session_id, connection_id).await;
        let (client, pool) = client
            .zip(clients.node_only_pool())
            .ok_or(DeliveryError::NotConnected)?;
        let _permit = acquire_with_timeout(client.chunk_permits.acquire()).await?;
        let connection = &client.connection;
        if !connection.is_connected() {
            return Err(DeliveryError::NotConnected);
        }
        let chunk = match connection.provider() {
            Provider::Shm => {
                self.read_chunk(flow, delivery, pool, Some(connection.pool()))
                    .await?
            }
            Provider::Tcp | Provider::Verbs => {
                self.read_chunk(flow, delivery, connection.pool(), None)
                    .await?
            }
        };
        let write_result = connection.write(chunk.data, client_memory, None).await;
        write_result.map_err(|_| DeliveryError::WriteFailed)?;
        Ok(chunk.chunk_digest)
    }

    /// Delivers a chunk over the DC transport, in two steps:
    ///
    /// 1. Reads the chunk, and tells the gateway that it is ready.
    /// 2. Writes the chunk to the client, if the gateway sends `StartWrite` within
    ///    `DC_WRITE_START_TIMEOUT`.
    ///
    /// Once that timeout has passed, the gateway can be sure that no write will start, even if this
    /// node is unresponsive.
    async fn write_to_dc_target(
        &self,
        request_id: u32,
        flow: Flow,
        delivery: &ChunkDelivery,
        dc_destination: DcMemory,
    ) {
        let (queue_pair, chunk) = match self.prepare_dc_write(flow, delivery, dc_destination).await
        {
            Ok(prepared) => prepared,
            Err(error) => return self.respond_to_gateway(request_id, Err(error)).await,
        };
        let (start_write_sender, start_write_receiver) = oneshot::channel();
        let start_write_deadline = Instant::now() + DC_WRITE_START_TIMEOUT.scaled();
        self.deliveries_awaiting_start_write
            .lock()
            .insert(request_id, start_write_sender);
        self.respond_to_gateway(request_id, Ok(chunk.chunk_digest))
            .await;
        let start_write_result = timeout_at(start_write_deadline, start_write_receiver).await;
        self.deliveries_awaiting_start_write
            .lock()
            .remove(&request_id);
        let Ok(Ok(start_write_request_id)) = start_write_result else {
            return;
        };
        // Check the deadline again: after a process pause, `timeout_at` can return `Ok` even though
        // the deadline has passed.
        if Instant::now() >= start_write_deadline {
            return self
                .respond_to_gateway(start_write_request_id, Err(DeliveryError::Expired))
                .await;
        }
        let destination = RemoteAddress {
            address: dc_destination.address,
            key: dc_destination.remote_key,
        };
        let write_future = async {
            let mut completion = queue_pair.post_write(chunk.data, destination, None).await?;
            completion.wait().await
        };
        let result = match timeout(DC_WRITE_TIMEOUT.scaled(), write_future).await {
            Ok(Ok(())) => Ok(chunk.chunk_digest),
            Ok(Err(_)) | Err(_) => {
                queue_pair.close();
                Err(DeliveryError::WriteFailed)
            }
        };
        self.respond_to_gateway(start_write_request_id, result)
            .await;
    }

    async fn prepare_dc_write(
        &self,
        flow: Flow,
        delivery: &ChunkDelivery,
        dc_destination: DcMemory,
    ) -> Result<(ForeignPair, VerifiedChunk), DeliveryError> {
        let clients = self.node_state.direct_read_clients.get();
        let domain = clients
            .and_then(|clients| clients.dc_domain.as_ref())
            .ok_or(DeliveryError::NotConnected)?;
        let dc_target = DcTarget {
            number: dc_destination.target_number,
            key: dc_destination.access_key,
            gid: dc_destination.gid,
            lid: dc_destination.lid,
        };
        let queue_pair = domain.connect_dc_target(&dc_target).await.map_err(|error| {
            // Log the first failure as a warning. It is the operator's only hint if the node's
            // device does not support the DC transport.
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    %error,
                    "failed to connect to a client over the RDMA dynamically connected (DC) transport; the gateway will send the data instead"
                );
            });
            tracing::debug!(%error, "failed to connect to a client's DC target");
            DeliveryError::NotConnected
        })?;
        Ok((
            queue_pair,
            self.read_chunk(flow, delivery, domain.pool(), None).await?,
        ))
    }

    /// Reads the checksum blocks that cover the chunk into a buffer from `read_pool`, and verifies
    /// them.
    ///
    /// `client_pool` is memory shared with the client. If it is given, only the requested bytes are
    /// copied into it, because the client must not see the other bytes of those blocks.
    async fn read_chunk(
        &self,
        flow: Flow,
        delivery: &ChunkDelivery,
        read_pool: &Pool,
        client_pool: Option<&Pool>,
    ) -> Result<VerifiedChunk, ShardError> {
        let ChunkDelivery {
            shard, digest_kind, ..
        } = *delivery;
        let start = delivery.offset as usize;
        let shard_bytes = delivery.shard_bytes as usize;
        let chunk_range = start..start + delivery.bytes as usize;
        if chunk_range.is_empty() || chunk_range.end > shard_bytes || shard_bytes > SHARD_BYTES_MAX
        {
            return Err(ShardError::Malformed);
        }
        let store = self.node_state.disk(shard.disk);
        let store = store.ok_or_else(|| self.node_state.unopened_disk_error(shard.disk))?;
        if !self.node_state.epoch_check.can_serve_reads(shard.disk) {
            return Err(ShardError::DiskOutOfService);
        }
        let block_range = align_to_crc_blocks(chunk_range.clone(), shard_bytes);
        let read_buffer =
            acquire_with_timeout(read_pool.lease(fetch_buffer_bytes(block_range.len()))).await?;
        let fetch_range = FetchRange {
            key: ShardKey::from(&shard),
            offset: block_range.start as u32,
            bytes: block_range.len() as u32,
        };
        let options = ReadOptions {
            skip_verification: is_planted(Bug::DirectReadUnverified),
            is_background: false,
            flow,
        };
        let (chunk_sender, chunk_receiver) = oneshot::channel();
        let client_pool_clone = client_pool.cloned();
        // This callback hashes and copies on the disk's reader thread, where the data is still in
        // the CPU cache. That also spreads the load: each disk has its own reader thread, but all
        // connections share one network thread.
        let on_done = move |result: Result<FetchedBlocks<Buffer>, (Buffer, ShardError)>| {
            let result = result.map_err(|(_, error)| error).and_then(|blocks| {
                let mut chunk =
                    extract_chunk(blocks, chunk_range, digest_kind).ok_or(ShardError::DiskIo)?;
                // Allocate the client's buffer only after the disk read. Successive chunks then
                // reuse the same few pages of the client's pool, which are more likely to be in the
                // CPU's cache.
                let buffer = client_pool_clone.and_then(|pool| pool.try_lease(chunk.data.len()));
                let is_in_client_pool = buffer.is_some();
                if let Some(buffer) = buffer {
                    chunk.move_to_buffer(buffer);
                }
                Ok((chunk, is_in_client_pool))
            });
            drop(chunk_sender.send(result));
        };
        store.fetch_with_options(options, fetch_range, read_buffer, Box::new(on_done));
        let (mut chunk, is_in_client_pool) = chunk_receiver
            .await
            .unwrap_or(Err(ShardError::DiskOutOfService))?;
        if !is_in_client_pool && let Some(client_pool) = client_pool {
            // The client's pool was full or fragmented. The reader thread must not block, so wait
            // for a buffer here instead.
            let buffer = acquire_with_timeout(client_pool.lease(chunk.data.len())).await?;
            chunk.move_to_buffer(buffer);
        }
        Ok(chunk)
    }
}

async fn acquire_with_timeout<T, E>(
    acquire_future: impl Future<Output = Result<T, E>>,
) -> Result<T, ShardError> {
    let result = timeout(MEMORY_TIMEOUT.scaled(), acquire_future).await;
    result
        .ok()
        .and_then(Result::ok)
        .ok_or(ShardError::Overloaded)
}

/// Extracts the chunk from the fetched checksum blocks, and computes its digest. `chunk_range` is
/// relative to the start of the shard's payload.
fn extract_chunk(
    blocks: FetchedBlocks<Buffer>,
    chunk_range: Range<usize>,
    digest_kind: DigestKind,
) -> Option<VerifiedChunk> {
    let start = blocks.buffer_range.start + chunk_range.start % CRC_BLOCK_BYTES;
    let data = blocks
        .buffer
        .freeze()
        .slice(start..start + chunk_range.len())?;
    let chunk_digest = match digest_kind {
        DigestKind::Blake3 => *blake3::hash(&data).as_bytes(),
        DigestKind::Crc64 if data.len() == blocks.buffer_range.len() => {
            let block_indexes =
                chunk_range.start / CRC_BLOCK_BYTES..chunk_range.end.div_ceil(CRC_BLOCK_BYTES);
            let block_crcs = blocks.checksums.block_sums.get(block_indexes)?;
            crc64_digest(crc64_of_blocks(block_crcs, data.len())?)
        }
        DigestKind::Crc64 => crc64_digest(crc64(&data)),
    };
    Some(VerifiedChunk { data, chunk_digest })
}

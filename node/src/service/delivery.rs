//! Serves direct reads (`tenfour_types::direct`). In a *delivery*, a gateway asks this node to
//! write a chunk (a byte range of one shard) straight into a client's memory.
//!
//! Invariant: a client receives exactly the requested bytes, and only after the blocks that hold
//! them have been verified against the digest in the request.

use super::SharedNodeState;
use crate::store::{FetchRange, FetchedBlocks, ReadOptions, ShardKey, fetch_buffer_bytes};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Once};
use std::time::Duration;
use tenfour_erasure::geometry::whole_blocks;
use tenfour_erasure::{crc64, crc64_of_blocks};
use tenfour_rdma::{
    Buffer, Connection, DynamicTarget, ForeignPair, Frozen, Pool, Provider, Remote, RemoteAddress,
};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::direct::{
    DC_WRITE_START_TIMEOUT, DC_WRITE_TIMEOUT, DcMemory, Delivery, DeliveryError, Destination,
    DigestKind,
};
use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_BYTES_MAX};
use tenfour_types::native::crc64_digest;
use tenfour_types::shard_service::{FromNode, ShardError};
use tenfour_types::{Scaled, Wire};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum number of deliveries in progress for one gateway. Further deliveries are rejected.
const DELIVERIES_MAX: usize = 1024;
/// How long a delivery waits for memory. Waiting longer is pointless, because by then the gateway
/// has sent the chunk to the client itself.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// The digest of the delivered chunk, or why the delivery failed.
type DeliveryResult = Result<[u8; 32], DeliveryError>;

/// A chunk that has been read and verified.
struct VerifiedChunk {
    data: Frozen,
    digest: [u8; 32],
}

impl VerifiedChunk {
    /// Moves the chunk into `buffer`, which must have the chunk's length.
    fn move_into(&mut self, mut buffer: Buffer) {
        buffer.copy_from_slice(&self.data);
        self.data = buffer.freeze();
    }
}

/// The deliveries that one gateway has requested. Each runs in a task of its own.
pub(super) struct Deliveries {
    node_state: Arc<SharedNodeState>,
    gateway_connection: Connection,
    permits: Arc<Semaphore>,
    /// Deliveries over the dynamically connected (DC) transport whose chunks have been read and
    /// that await the gateway's `StartWrite`. The key is the id of the `Deliver` request; the
    /// channel receives the id of the `StartWrite` request.
    deliveries_awaiting_start_write: Mutex<HashMap<u32, oneshot::Sender<u32>>>,
}

impl Deliveries {
    pub(super) fn new(node_state: Arc<SharedNodeState>, gateway: Connection) -> Arc<Self> {
        Arc::new(Self {
            node_state,
            gateway_connection: gateway,
            permits: Arc::new(Semaphore::new(DELIVERIES_MAX)),
            deliveries_awaiting_start_write: Mutex::default(),
        })
    }

    pub(super) async fn start(self: &Arc<Self>, request: u32, delivery: Delivery) {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            return self
                .respond(request, Err(ShardError::Overloaded.into()))
                .await;
        };
        let deliveries = self.clone();
        tokio::spawn(async move {
            match delivery.destination {
                Destination::Connection {
                    session,
                    connection,
                    remote,
                } => {
                    let write = deliveries.write_to_client(&delivery, session, connection, remote);
                    deliveries.respond(request, write.await).await;
                }
                Destination::DcTarget(memory) => {
                    Box::pin(deliveries.write_to_dc_target(request, &delivery, memory)).await;
                }
            }
            drop(permit);
        });
    }

    /// Handles `StartWrite`: tells the delivery that was requested with the id `prepared_request`
    /// to write its chunk. Responds with `Expired` if that delivery is no longer waiting.
    pub(super) async fn start_write(&self, request: u32, prepared_request: u32) {
        let sender = self
            .deliveries_awaiting_start_write
            .lock()
            .remove(&prepared_request);
        if sender.is_none_or(|sender| sender.send(request).is_err()) {
            self.respond(request, Err(DeliveryError::Expired)).await;
        }
    }

    async fn respond(&self, request: u32, result: DeliveryResult) {
        let message = FromNode::Delivered { request, result }.to_bytes();
        // Ignore errors: the `Session` that serves this gateway handles connection failures.
        let _ = self.gateway_connection.post_send(message.into()).await;
    }

    async fn write_to_client(
        &self,
        delivery: &Delivery,
        session: u64,
        connection_id: u64,
        destination: Remote,
    ) -> DeliveryResult {
        let clients = self.node_state.clients.get();
        let clients = clients.ok_or(DeliveryError::NotConnected)?;
        let client = clients.find(session, connection_id).await;
        let (client, pool) = client
            .zip(clients.shared_pool())
            .ok_or(DeliveryError::NotConnected)?;
        let _permit = acquire_with_timeout(client.chunk_permits.acquire()).await?;
        let connection = &client.connection;
        if !connection.is_connected() {
            return Err(DeliveryError::NotConnected);
        }
        let chunk = match connection.provider() {
            Provider::Shm => {
                self.read_chunk(delivery, pool, Some(connection.pool()))
                    .await?
            }
            Provider::Tcp | Provider::Verbs => {
                self.read_chunk(delivery, connection.pool(), None).await?
            }
        };
        let write_result = connection.write(chunk.data, destination, None).await;
        write_result.map_err(|_| DeliveryError::WriteFailed)?;
        Ok(chunk.digest)
    }

    /// Reads the chunk, reports it as ready, and writes it to the client if the gateway sends
    /// `StartWrite` within `DC_WRITE_START_TIMEOUT`. After that timeout, the gateway can be sure
    /// that this node will not start the write, even if the node is unresponsive.
    async fn write_to_dc_target(&self, request: u32, delivery: &Delivery, memory: DcMemory) {
        let (queue_pair, chunk) = match self.prepare_dc_write(delivery, memory).await {
            Ok(prepared) => prepared,
            Err(error) => return self.respond(request, Err(error)).await,
        };
        let (sender, receiver) = oneshot::channel();
        let lease_end = Instant::now() + DC_WRITE_START_TIMEOUT.scaled();
        self.deliveries_awaiting_start_write
            .lock()
            .insert(request, sender);
        self.respond(request, Ok(chunk.digest)).await;
        let start_write_result = timeout_at(lease_end, receiver).await;
        self.deliveries_awaiting_start_write.lock().remove(&request);
        let Ok(Ok(write_request)) = start_write_result else {
            return;
        };
        // Check the deadline again: after a process pause, `timeout_at` can return `Ok` even though
        // the deadline has passed.
        if Instant::now() >= lease_end {
            return self
                .respond(write_request, Err(DeliveryError::Expired))
                .await;
        }
        let destination = RemoteAddress {
            address: memory.address,
            key: memory.remote_key,
        };
        let write = async {
            let mut completion = queue_pair.post_write(chunk.data, destination, None).await?;
            completion.wait().await
        };
        let result = match timeout(DC_WRITE_TIMEOUT.scaled(), write).await {
            Ok(Ok(())) => Ok(chunk.digest),
            Ok(Err(_)) | Err(_) => {
                queue_pair.close();
                Err(DeliveryError::WriteFailed)
            }
        };
        self.respond(write_request, result).await;
    }

    async fn prepare_dc_write(
        &self,
        delivery: &Delivery,
        memory: DcMemory,
    ) -> Result<(ForeignPair, VerifiedChunk), DeliveryError> {
        let clients = self.node_state.clients.get();
        let domain = clients
            .and_then(|clients| clients.dc_domain.as_ref())
            .ok_or(DeliveryError::NotConnected)?;
        let target = DynamicTarget {
            number: memory.target_number,
            key: memory.access_key,
            gid: memory.gid,
            lid: memory.lid,
        };
        let queue_pair = domain.connect_dc_target(&target).await.map_err(|error| {
            // Warn once: this is the only sign that the node's device lacks DC transport.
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
            self.read_chunk(delivery, domain.pool(), None).await?,
        ))
    }

    /// Reads the checksum blocks that cover the chunk into `pool`, and verifies them. A
    /// shared-memory client maps `private_pool`. For such a client, copies only the chunk into that
    /// pool, because the blocks may hold bytes that the client must not see.
    async fn read_chunk(
        &self,
        delivery: &Delivery,
        pool: &Pool,
        private_pool: Option<&Pool>,
    ) -> Result<VerifiedChunk, ShardError> {
        let Delivery {
            shard, digest_kind, ..
        } = *delivery;
        let (start, shard_bytes) = (delivery.offset as usize, delivery.shard_bytes as usize);
        let range = start..start + delivery.bytes as usize;
        if range.is_empty() || range.end > shard_bytes || shard_bytes > SHARD_BYTES_MAX {
            return Err(ShardError::Malformed);
        }
        let store = self.node_state.disk(shard.disk);
        let store = store.ok_or_else(|| self.node_state.unavailable_error(shard.disk))?;
        if !self.node_state.epoch_check.can_serve_reads(shard.disk) {
            return Err(ShardError::DiskOutOfService);
        }
        let block_range = whole_blocks(range.clone(), shard_bytes);
        let memory =
            acquire_with_timeout(pool.lease(fetch_buffer_bytes(block_range.len()))).await?;
        let fetch_range = FetchRange {
            key: ShardKey::from(&shard),
            offset: block_range.start as u32,
            bytes: block_range.len() as u32,
        };
        let options = ReadOptions {
            skip_verification: is_planted(Bug::DirectReadUnverified),
            is_background: false,
        };
        let (sender, receiver) = oneshot::channel();
        let copy_pool = private_pool.cloned();
        // Hash and copy on the disk's reader thread. The bytes are still in that CPU's cache, and
        // each disk has its own reader thread, whereas all connections share one thread.
        let on_done = move |result: Result<FetchedBlocks<Buffer>, (Buffer, ShardError)>| {
            let result = result.map_err(|(_, error)| error).and_then(|blocks| {
                let mut chunk =
                    extract_chunk(blocks, range, digest_kind).ok_or(ShardError::DiskIo)?;
                // Allocate the client's buffer only after the disk read. Successive chunks then
                // reuse the same few pages of the client's pool, which are more likely to be in the
                // CPU's cache.
                let buffer = copy_pool.and_then(|pool| pool.try_lease(chunk.data.len()));
                let is_copied = buffer.is_some();
                if let Some(buffer) = buffer {
                    chunk.move_into(buffer);
                }
                Ok((chunk, is_copied))
            });
            drop(sender.send(result));
        };
        store.fetch_with(options, fetch_range, memory, Box::new(on_done));
        let (mut chunk, is_copied) = receiver
            .await
            .unwrap_or(Err(ShardError::DiskOutOfService))?;
        if !is_copied && let Some(private_pool) = private_pool {
            // The client's pool was full or fragmented. The reader thread must not block, so wait
            // for a buffer here instead.
            let buffer = acquire_with_timeout(private_pool.lease(chunk.data.len())).await?;
            chunk.move_into(buffer);
        }
        Ok(chunk)
    }
}

async fn acquire_with_timeout<T, E>(
    acquisition: impl Future<Output = Result<T, E>>,
) -> Result<T, ShardError> {
    let result = timeout(MEMORY_TIMEOUT.scaled(), acquisition).await;
    result
        .ok()
        .and_then(Result::ok)
        .ok_or(ShardError::Overloaded)
}

/// Extracts the bytes at `range` of the shard's payload from the blocks that cover them, and
/// computes their digest.
fn extract_chunk(
    blocks: FetchedBlocks<Buffer>,
    range: Range<usize>,
    digest_kind: DigestKind,
) -> Option<VerifiedChunk> {
    let start = blocks.range.start + range.start % CRC_BLOCK_BYTES;
    let data = blocks.memory.freeze().slice(start..start + range.len())?;
    let digest = match digest_kind {
        DigestKind::Blake3 => *blake3::hash(&data).as_bytes(),
        DigestKind::Crc64 if data.len() == blocks.range.len() => {
            let block_indexes = range.start / CRC_BLOCK_BYTES..range.end.div_ceil(CRC_BLOCK_BYTES);
            let block_sums = blocks.table.block_sums.get(block_indexes)?;
            crc64_digest(crc64_of_blocks(block_sums, data.len())?)
        }
        DigestKind::Crc64 => crc64_digest(crc64(&data)),
    };
    Some(VerifiedChunk { data, digest })
}

//! Serves one peer connection to the shard service.
//!
//! The session starts by granting the peer write access to its staging slots. A staging slot is a
//! buffer of registered memory. The peer writes one shard record (header and payload) into it at a
//! time.
//!
//! A single task owns all of the session's state. It handles peer messages and storage responses in
//! sequence, and never waits for a disk. When possible, the disks' reader threads send fetched
//! shards to the peer directly.
//!
//! Each staging slot goes through this cycle, without any data being copied:
//!
//! 1. The node grants the peer write access.
//! 2. The peer writes a record.
//! 3. The node seals the slot, which revokes the peer's access, and verifies the record.
//! 4. The disk's thread stores the record.
//! 5. The node acknowledges the write. The same message grants the slot again.
//!
//! Invariant: a successful `Stored` response is sent only after the disk's group commit has
//! produced a [`Durable`] token.

mod compute;
mod fetch_many;
mod loans;

use super::SharedNodeState;
use super::copies::{PENDING_PAGES_MAX, spawn_list_page};
use super::delivery::GatewayDeliveries;
use super::responses::{FetchReply, FetchRequest, PendingResponse, StorageResponse};
use super::staging::SlotReservation;
use crate::store::DiskStore;
use crate::store::{
    Durable, FetchRange, FetchedBlocks, ReadOptions, ShardKey, StoreOutcome, VerifiedRecord,
    fetch_buffer_bytes,
};
use bytes::Bytes;
use futures::FutureExt as _;
use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tenfour_rdma::{
    Buffer, Connection, GRANT_TTL_UNLIMITED, Grant, LeaseError, Pool, Provider, Received, Remote,
    Unsealed,
};
use tenfour_types::Wire;
use tenfour_types::flow::Flow;
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::BLOCK_TABLE_OFFSET;
use tenfour_types::shard_service::{FromNode, ShardError, ShardRef, TOPOLOGY_CHUNK_BYTES, ToNode};
use tokio::sync::{mpsc, watch};

/// Maximum number of fetches per peer that are waiting for memory or disk. Further ones are
/// rejected.
const FETCHES_MAX: usize = 256;
/// Maximum number of concurrent verify requests per peer. Further ones are rejected.
const VERIFY_REQUESTS_MAX: usize = 4;
/// Maximum number of shards per verify request, as set by the protocol.
const VERIFY_SHARDS_MAX: usize = 256;

/// Maximum size of a fetch result that a disk's reader thread sends itself over `tcp`. Larger
/// results are sent by the session's task. A send over `tcp` copies and encrypts the data, so a
/// large one would delay the reader thread's other reads.
const READER_THREAD_TCP_BYTES_MAX: u32 = 64 << 10;

/// Records from this size on are verified in tasks of their own, so that one connection can use
/// several cores.
const PARALLEL_VERIFY_BYTES_MIN: u32 = 256 << 10;

struct PendingVerifyRequest {
    results: Vec<Result<(), ShardError>>,
    remaining_count: usize,
}

type BufferLeaseFuture = Pin<Box<dyn Future<Output = Result<Buffer, LeaseError>> + Send>>;

pub(super) struct PeerSession {
    node_state: Arc<SharedNodeState>,
    connection: Connection,
    pool: Pool,
    slot_reservation: SlotReservation,
    /// The indexes of the slots that the peer has returned, which loans use again.
    unused_slot_indexes: Vec<u16>,
    pending_loan: Option<loans::PendingLoan>,
    /// Set once the peer has shown that it understands loans.
    recalls: Option<watch::Receiver<u64>>,
    staging_slot_grants: Vec<Option<Grant<Unsealed>>>,
    response_tx: mpsc::UnboundedSender<StorageResponse>,
    response_rx: mpsc::UnboundedReceiver<StorageResponse>,
    /// Fetches that are waiting for a buffer, in arrival order. `pending_buffer_lease` is the
    /// allocation in progress for the first of them.
    waiting_fetches: VecDeque<FetchRequest>,
    pending_buffer_lease: Option<BufferLeaseFuture>,
    /// Number of fetches that have a buffer and are not finished. Shared with the reader threads,
    /// which complete most fetches themselves.
    fetches_in_flight: Arc<AtomicUsize>,
    list_requests_in_flight: usize,
    pending_verify_requests: HashMap<u32, PendingVerifyRequest>,
    direct_read_deliveries: Arc<GatewayDeliveries>,
    /// Whether the peer is another node that reads for repair. Such reads have lower priority than
    /// client reads.
    is_background_peer: bool,
}

/// Errors that end a session.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("protocol violation by the peer: {0}")]
    Protocol(&'static str),
    #[error("connection failed: {0}")]
    Connection(#[from] tenfour_rdma::ConnectionError),
    #[error("fabric operation failed: {0}")]
    Operation(#[from] tenfour_rdma::OperationError),
    #[error("failed to grant the peer RDMA access to a staging buffer for shard writes: {0}")]
    Grant(#[from] tenfour_rdma::GrantError),
    #[error("a storage thread died while handling a request from this peer")]
    JobDropped,
}

impl PeerSession {
    pub(super) fn new(
        node_state: Arc<SharedNodeState>,
        connection: Connection,
        slot_reservation: SlotReservation,
        is_background_peer: bool,
    ) -> Self {
        // The channel is unbounded, but cannot grow without limit. Each response belongs to a
        // staging slot, a fetch, a list request or a shard being verified, and the number of each
        // of those is limited.
        let (response_tx, response_rx) = mpsc::unbounded_channel();
        Self {
            direct_read_deliveries: GatewayDeliveries::new(node_state.clone(), connection.clone()),
            node_state,
            pool: connection.pool().clone(),
            connection,
            slot_reservation,
            unused_slot_indexes: Vec::new(),
            pending_loan: None,
            recalls: None,
            staging_slot_grants: Vec::new(),
            response_tx,
            response_rx,
            waiting_fetches: VecDeque::new(),
            pending_buffer_lease: None,
            fetches_in_flight: Arc::default(),
            list_requests_in_flight: 0,
            pending_verify_requests: HashMap::new(),
            is_background_peer,
        }
    }

    /// Serves the peer until it disconnects or violates the protocol, or the node stops.
    /// `slot_buffers` are the memory for the peer's staging slots.
    pub(super) async fn run(
        mut self,
        slot_buffers: Vec<Buffer>,
        mut stop_receiver: watch::Receiver<bool>,
    ) {
        let result = match self.grant_slots(slot_buffers).await {
            Ok(()) => self.handle_events(&mut stop_receiver).await,
            Err(error) => Err(error),
        };
        match result {
            Err(error @ SessionError::Protocol(_)) => {
                tracing::warn!(
                    connection = self.connection.id(),
                    reason = %error,
                    "closing a peer's connection after a protocol violation"
                );
            }
            Err(error) => {
                tracing::debug!(
                    connection = self.connection.id(),
                    reason = %error,
                    "a peer's connection to the shard service closed"
                );
            }
            Ok(()) => {}
        }
        self.connection.close().await;
    }

    async fn handle_events(
        &mut self,
        stop_receiver: &mut watch::Receiver<bool>,
    ) -> Result<(), SessionError> {
        let connection = self.connection.clone();
        loop {
            tokio::select! {
                Some(response) = self.response_rx.recv() => {
                    self.on_storage_response(response).await?;
                    while let Ok(response) = self.response_rx.try_recv() {
                        self.on_storage_response(response).await?;
                    }
                }
                received = connection.recv() => match received? {
                    Received::Immediate { value, bytes } => self.on_record_written(value, bytes).await?,
                    Received::Message(message) => self.on_message(&message).await?,
                },
                memory = wait_for_buffer_lease(&mut self.pending_buffer_lease) => self.on_buffer_leased(memory).await?,
                () = loans::wait_for_next_attempt(self.pending_loan) => self.try_to_lend().await?,
                share_bytes = loans::wait_for_recall(&mut self.recalls) => self.send_message(&FromNode::RecallSlots { share_bytes }).await?,
                () = wait_for_stop(stop_receiver) => return Ok(()),
            }
        }
    }

    /// Grants the peer write access to its staging slots, and sends it their addresses.
    async fn grant_slots(&mut self, slot_buffers: Vec<Buffer>) -> Result<(), SessionError> {
        for buffer in slot_buffers {
            let grant = self.grant_slot(buffer)?;
            self.staging_slot_grants.push(Some(grant));
        }
        let slot_addresses = self
            .staging_slot_grants
            .iter()
            .flatten()
            .map(Grant::remote)
            .collect();
        self.send_message(&FromNode::Slots {
            slots: slot_addresses,
            epoch: self.node_state.epoch_check.epoch(),
        })
        .await
    }

    fn grant_slot(&self, mut buffer: Buffer) -> Result<Grant<Unsealed>, SessionError> {
        // Clear the record header. Otherwise a peer could signal a write without sending data, and
        // the slot's previous record would be stored again.
        if let Some(header) = buffer.get_mut(..BLOCK_TABLE_OFFSET) {
            header.fill(0);
        }
        let slot_bytes = buffer.len();
        let result = self
            .connection
            .grant_write(buffer, 0..slot_bytes, GRANT_TTL_UNLIMITED);
        Ok(result.map_err(|rejection| rejection.error)?)
    }

    /// Handles a shard record that the peer has written into a staging slot. Revokes the peer's
    /// write access, verifies the record and passes it to the disk.
    ///
    /// The peer sends the slot's index and its flow as the immediate value of its RDMA WRITE.
    async fn on_record_written(
        &mut self,
        immediate_value: u32,
        written_bytes: u32,
    ) -> Result<(), SessionError> {
        let (flow, slot_index) = Flow::split_slot(immediate_value);
        let grant = self
            .staging_slot_grants
            .get_mut(usize::from(slot_index))
            .and_then(Option::take);
        let grant = grant.ok_or(SessionError::Protocol(
            "write to a staging slot that was not granted",
        ))?;
        let node_state = Arc::clone(&self.node_state);
        let pending_response = self.new_pending_response();
        let store = async move {
            let slot_buffer = grant.seal().await.into_buffer();
            let respond = move |outcome| {
                pending_response.send(StorageResponse::Stored {
                    staging_slot_index: slot_index,
                    outcome,
                });
            };
            match verify_for_disk(&node_state, slot_buffer, written_bytes as usize) {
                Ok((store, record)) => store.store_record_for_flow(flow, record, Box::new(respond)),
                Err((buffer, error)) => respond(StoreOutcome {
                    buffer,
                    result: Err(error),
                }),
            }
        };
        if written_bytes >= PARALLEL_VERIFY_BYTES_MIN {
            tokio::spawn(store);
        } else {
            store.await;
        }
        Ok(())
    }

    async fn on_storage_response(&mut self, response: StorageResponse) -> Result<(), SessionError> {
        match response {
            StorageResponse::Stored {
                staging_slot_index: slot_index,
                outcome: StoreOutcome { buffer, result },
            } => self.on_stored(slot_index, buffer, result).await,
            StorageResponse::Fetched { request, result } => self.on_fetched(request, result).await,
            StorageResponse::FetchedMany {
                request_id,
                peer_memory,
                batch_buffer,
                results,
            } => {
                self.on_fetched_many(request_id, peer_memory, batch_buffer, results)
                    .await
            }
            StorageResponse::Reconstructed {
                request_id,
                peer_memory,
                result,
            } => self.on_reconstructed(request_id, peer_memory, result).await,
            StorageResponse::Verified {
                request_id,
                index_in_request,
                result,
            } => self.on_verified(request_id, index_in_request, result).await,
            StorageResponse::ListedCopies { request_id, result } => {
                self.list_requests_in_flight = self.list_requests_in_flight.saturating_sub(1);
                self.send_message(&FromNode::Copies { request_id, result })
                    .await
            }
            StorageResponse::JobDropped => Err(SessionError::JobDropped),
        }
    }

    fn new_pending_response(&self) -> PendingResponse {
        PendingResponse::new(&self.response_tx)
    }

    /// Responds to a shard write, and grants the peer the staging slot again in the same message.
    async fn on_stored(
        &mut self,
        slot_index: u16,
        slot_buffer: Buffer,
        result: Result<Durable, ShardError>,
    ) -> Result<(), SessionError> {
        let grant = self.grant_slot(slot_buffer)?;
        let next_grant = grant.remote();
        if let Some(entry) = self.staging_slot_grants.get_mut(usize::from(slot_index)) {
            *entry = Some(grant);
        }
        self.send_message(&FromNode::Stored {
            slot_index,
            result: result.map(|_durable: Durable| ()),
            next_grant,
        })
        .await
    }

    async fn on_message(&mut self, message: &[u8]) -> Result<(), SessionError> {
        let (flow, message) = Flow::split_message(message);
        let request =
            ToNode::from_bytes(message).map_err(|_| SessionError::Protocol("malformed message"))?;
        let epoch = match request {
            ToNode::FetchAtEpoch { epoch, .. } | ToNode::FetchUnverified { epoch, .. } => {
                Some(epoch)
            }
            _ => None,
        };
        let skip_verification = matches!(request, ToNode::FetchUnverified { .. });
        match request {
            ToNode::Fetch {
                request_id,
                shard,
                offset,
                bytes,
                destination,
            }
            | ToNode::FetchAtEpoch {
                request_id,
                shard,
                offset,
                bytes,
                destination,
                ..
            }
            | ToNode::FetchUnverified {
                request_id,
                shard,
                offset,
                bytes,
                destination,
                ..
            } => {
                self.start_or_queue_fetch(FetchRequest {
                    request_id,
                    shard,
                    offset,
                    bytes,
                    peer_memory: destination,
                    epoch,
                    skip_verification,
                    flow,
                })
                .await
            }
            ToNode::Reconstruct {
                request_id,
                stripe_row,
                index: shard_index,
                destination: peer_memory,
            } => {
                self.reconstruct_for_peer(request_id, *stripe_row, shard_index, peer_memory)
                    .await
            }
            ToNode::FetchMany {
                request_id,
                ranges,
                destination: peer_memory,
            } => {
                self.start_fetch_many(request_id, flow, &ranges, peer_memory)
                    .await
            }
            ToNode::DirectReadSupport { request_id } => {
                let clients = self.node_state.direct_read_clients.get();
                let direct_read_support = clients
                    .map(|clients| clients.advertised_support.clone())
                    .unwrap_or_default();
                self.send_message(&FromNode::DirectReadSupport {
                    request_id,
                    support: direct_read_support,
                })
                .await
            }
            ToNode::Deliver {
                request_id,
                delivery,
            } => {
                self.direct_read_deliveries
                    .spawn_delivery(request_id, flow, delivery)
                    .await;
                Ok(())
            }
            ToNode::Echo {
                request_id,
                padding,
            } => {
                self.send_message(&FromNode::Echo {
                    request_id,
                    padding,
                })
                .await
            }
            ToNode::StartWrite {
                request_id,
                deliver_request_id,
            } => {
                self.direct_read_deliveries
                    .start_write(request_id, deliver_request_id)
                    .await;
                Ok(())
            }
            ToNode::Verify { request_id, shards } => {
                self.start_verify_request(request_id, &shards).await
            }
            ToNode::BorrowSlots { count, slot_bytes } => self.on_borrow(count, slot_bytes).await,
            ToNode::ReturnSlots { slot_indexes } => self.on_return(slot_indexes).await,
            ToNode::Status { request_id } => {
                let disk_statuses = self.node_state.disk_statuses();
                self.send_message(&FromNode::Status {
                    request_id,
                    disks: disk_statuses,
                })
                .await
            }
            ToNode::Topology { request_id, offset } => {
                let topology_bytes = self
                    .node_state
                    .topology()
                    .map(|topology| topology.to_bytes())
                    .unwrap_or_default();
                let chunk = topology_bytes
                    .into_iter()
                    .skip(offset as usize)
                    .take(TOPOLOGY_CHUNK_BYTES)
                    .collect();
                self.send_message(&FromNode::Topology { request_id, chunk })
                    .await
            }
            ToNode::ListCopies {
                request_id,
                disk,
                after: after_key,
                limit,
            } => {
                let error = match self.node_state.disk(disk) {
                    Some(store) if self.list_requests_in_flight < PENDING_PAGES_MAX => {
                        self.list_requests_in_flight += 1;
                        spawn_list_page(
                            store,
                            after_key,
                            limit,
                            request_id,
                            self.new_pending_response(),
                        );
                        return Ok(());
                    }
                    Some(_) => ShardError::Overloaded,
                    None => self.node_state.unopened_disk_error(disk),
                };
                self.send_message(&FromNode::Copies {
                    request_id,
                    result: Err(error),
                })
                .await
            }
        }
    }

    async fn start_or_queue_fetch(&mut self, fetch: FetchRequest) -> Result<(), SessionError> {
        let rejection_error =
            if fetch.peer_memory.bytes != fetch.bytes || fetch.bytes as usize > SHARD_BYTES_MAX {
                Some(ShardError::Malformed)
            } else if let Err(error) = self.node_state.disk_for_reading(&fetch.shard) {
                Some(error)
            } else if self.fetches_in_flight.load(Ordering::Relaxed) + self.waiting_fetches.len()
                >= FETCHES_MAX
            {
                Some(ShardError::Overloaded)
            } else {
                None
            };
        if let Some(error) = rejection_error {
            return self.reject_fetch(&fetch, error).await;
        }
        let buffer = if self.waiting_fetches.is_empty() {
            self.pool.try_lease(required_buffer_bytes(&fetch))
        } else {
            None
        };
        match buffer {
            Some(buffer) => self.start_read(fetch, buffer),
            None => {
                self.waiting_fetches.push_back(fetch);
                self.lease_buffer_for_next_fetch();
            }
        }
        Ok(())
    }

    /// Starts allocating a buffer for the first waiting fetch, unless an allocation is already
    /// pending.
    fn lease_buffer_for_next_fetch(&mut self) {
        if let (None, Some(first_fetch)) =
            (&self.pending_buffer_lease, self.waiting_fetches.front())
        {
            let pool = self.pool.clone();
            let buffer_bytes = required_buffer_bytes(first_fetch);
            self.pending_buffer_lease =
                Some(Box::pin(async move { pool.lease(buffer_bytes).await }));
        }
    }

    async fn on_buffer_leased(
        &mut self,
        lease_result: Result<Buffer, LeaseError>,
    ) -> Result<(), SessionError> {
        self.pending_buffer_lease = None;
        let Some(fetch) = self.waiting_fetches.pop_front() else {
            return Ok(());
        };
        self.lease_buffer_for_next_fetch();
        match lease_result {
            Ok(buffer) => {
                self.start_read(fetch, buffer);
                Ok(())
            }
            Err(_) => self.reject_fetch(&fetch, ShardError::Overloaded).await,
        }
    }

    fn start_read(&mut self, request: FetchRequest, buffer: Buffer) {
        let Some(store) = self.node_state.disk(request.shard.disk) else {
            return;
        };
        let pending_response = self.new_pending_response();
        let range = FetchRange {
            key: ShardKey::from(&request.shard),
            offset: request.offset,
            bytes: request.bytes,
        };
        self.fetches_in_flight.fetch_add(1, Ordering::Relaxed);
        let connection = self.connection.clone();
        let fetches_in_flight = self.fetches_in_flight.clone();
        let can_reader_thread_post =
            connection.provider() != Provider::Tcp || request.bytes <= READER_THREAD_TCP_BYTES_MAX;
        let on_done = move |result: Result<FetchedBlocks<Buffer>, (Buffer, ShardError)>| {
            let result = result
                .map_err(|(_, error)| error)
                .and_then(|fetched_blocks| {
                    FetchReply::new(request.request_id, request.peer_memory, fetched_blocks)
                });
            // Send the reply from the reader thread, which avoids waking the session's task. If the
            // send queue is full or the connection has failed, pass the result to the session's
            // task instead.
            if can_reader_thread_post
                && let Ok(reply) = &result
                && let Some(Ok(_)) = reply.clone().post(&connection).now_or_never()
            {
                fetches_in_flight.fetch_sub(1, Ordering::Relaxed);
                return pending_response.disarm();
            }
            pending_response.send(StorageResponse::Fetched { request, result });
        };
        let options = ReadOptions {
            skip_verification: request.skip_verification,
            is_background: self.is_background_peer,
            flow: request.flow,
        };
        store.fetch_with_options(options, range, buffer, Box::new(on_done));
    }

    async fn on_fetched(
        &mut self,
        fetch: FetchRequest,
        result: Result<FetchReply, ShardError>,
    ) -> Result<(), SessionError> {
        self.fetches_in_flight.fetch_sub(1, Ordering::Relaxed);
        match result {
            Ok(reply) => self.post_fetch_reply(reply).await,
            Err(error) => self.reject_fetch(&fetch, error).await,
        }
    }

    /// Writes the fetched bytes into the peer's memory, then sends `Fetched`.
    async fn send_shard(
        &mut self,
        request_id: u32,
        peer_memory: Remote,
        fetched_blocks: FetchedBlocks<Buffer>,
    ) -> Result<(), SessionError> {
        match FetchReply::new(request_id, peer_memory, fetched_blocks) {
            Ok(reply) => self.post_fetch_reply(reply).await,
            Err(error) => {
                let result = Err(error);
                self.send_message(&FromNode::Fetched { request_id, result })
                    .await
            }
        }
    }

    async fn post_fetch_reply(&mut self, reply: FetchReply) -> Result<(), SessionError> {
        reply.post(&self.connection).await?;
        Ok(())
    }

    async fn reject_fetch(
        &mut self,
        fetch: &FetchRequest,
        error: ShardError,
    ) -> Result<(), SessionError> {
        let check_for_stale_epoch = |epoch| {
            self.node_state
                .epoch_check
                .to_stale_epoch_if_outdated(error, fetch.shard.disk, epoch)
        };
        let result = Err(fetch.epoch.map_or(error, check_for_stale_epoch));
        self.send_message(&FromNode::Fetched {
            request_id: fetch.request_id,
            result,
        })
        .await
    }

    async fn start_verify_request(
        &mut self,
        request_id: u32,
        shards: &[ShardRef],
    ) -> Result<(), SessionError> {
        if shards.len() > VERIFY_SHARDS_MAX
            || self.pending_verify_requests.contains_key(&request_id)
        {
            return Err(SessionError::Protocol(
                "a verify request lists too many shards or reuses a request id",
            ));
        }
        if shards.is_empty() || self.pending_verify_requests.len() >= VERIFY_REQUESTS_MAX {
            let results = vec![Err(ShardError::Overloaded); shards.len()];
            return self
                .send_message(&FromNode::Verified {
                    request_id,
                    results,
                })
                .await;
        }
        let results = vec![Err(ShardError::UnknownDisk); shards.len()];
        self.pending_verify_requests.insert(
            request_id,
            PendingVerifyRequest {
                results,
                remaining_count: shards.len(),
            },
        );
        for (index_in_request, shard) in shards.iter().enumerate() {
            let pending_response = self.new_pending_response();
            let ShardRef {
                stripe,
                index,
                disk: target_id,
                ..
            } = *shard;
            let on_done = move |result| {
                if let Err(error @ (ShardError::Damaged | ShardError::DiskIo)) = result {
                    tracing::warn!(
                        %target_id,
                        %stripe,
                        %index,
                        %error,
                        "found a bad shard; queued for repair"
                    );
                }
                pending_response.send(StorageResponse::Verified {
                    request_id,
                    index_in_request,
                    result,
                });
            };
            match self.node_state.disk(shard.disk) {
                Some(store) => store.verify(ShardKey::from(shard), Box::new(on_done)),
                None => on_done(Err(self.node_state.unopened_disk_error(shard.disk))),
            }
        }
        Ok(())
    }

    async fn on_verified(
        &mut self,
        request_id: u32,
        index_in_request: usize,
        result: Result<(), ShardError>,
    ) -> Result<(), SessionError> {
        let Some(pending_verify) = self.pending_verify_requests.get_mut(&request_id) else {
            return Ok(());
        };
        if let Some(entry) = pending_verify.results.get_mut(index_in_request) {
            *entry = result;
        }
        pending_verify.remaining_count -= 1;
        if pending_verify.remaining_count > 0 {
            return Ok(());
        }
        let results = self
            .pending_verify_requests
            .remove(&request_id)
            .map(|pending_verify| pending_verify.results)
            .unwrap_or_default();
        self.send_message(&FromNode::Verified {
            request_id,
            results,
        })
        .await
    }

    async fn send_message(&mut self, message: &FromNode) -> Result<(), SessionError> {
        // Do not wait for the send to complete. If it fails, the connection closes, which ends the
        // session.
        self.connection
            .post_send(Bytes::from(message.to_bytes()))
            .await?;
        Ok(())
    }
}

/// Verifies a received record, and returns it with the disk that must store it.
#[allow(clippy::type_complexity)]
fn verify_for_disk(
    node_state: &SharedNodeState,
    slot_buffer: Buffer,
    written_bytes: usize,
) -> Result<(Arc<DiskStore<Buffer>>, VerifiedRecord<Buffer>), (Buffer, ShardError)> {
    let record = VerifiedRecord::verify(slot_buffer, written_bytes)?;
    let disk_id = record.header().disk;
    let sender_epoch = record.header().epoch;
    let epoch_check = &node_state.epoch_check;
    let result = match node_state.disk(disk_id) {
        Some(store) => epoch_check
            .check_store(disk_id, sender_epoch)
            .map(|()| store),
        None => Err(epoch_check.to_stale_epoch_if_outdated(
            node_state.unopened_disk_error(disk_id),
            disk_id,
            sender_epoch,
        )),
    };
    match result {
        Ok(store) => Ok((store, record)),
        Err(error) => Err((record.into_memory(), error)),
    }
}

fn required_buffer_bytes(fetch: &FetchRequest) -> usize {
    fetch_buffer_bytes(fetch.bytes as usize)
}

async fn wait_for_buffer_lease(
    pending_lease: &mut Option<BufferLeaseFuture>,
) -> Result<Buffer, LeaseError> {
    match pending_lease {
        Some(lease_future) => lease_future.await,
        None => std::future::pending().await,
    }
}

pub(super) async fn wait_for_stop(stop_receiver: &mut watch::Receiver<bool>) {
    // An error means that the node was dropped, which also counts as a stop.
    drop(stop_receiver.wait_for(|stopped| *stopped).await);
}

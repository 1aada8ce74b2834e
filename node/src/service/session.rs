//! One peer connection, from granting its slots until it closes.
//!
//! A single task owns all state. It handles peer messages and storage responses in sequence, and
//! never waits for a disk. Each slot cycles: granted → written by the peer → sealed (the peer can
//! no longer change it) → verified → passed in place to the disk's thread → acknowledged together
//! with its next grant. No data is copied.
//!
//! Invariant: a successful `Stored` is sent only with the [`Durable`] from the disk's group commit.

mod compute;

use super::NodeState;
use super::copies::{PAGES_MAX, list_page};
use super::responses::{Fetch, PendingResponse, StorageResponse};
use super::staging::SlotReservation;
use crate::store::{
    Durable, FetchRange, Fetched, ReadOptions, ShardKey, StoreOutcome, Verified, fetch_buffer_bytes,
};
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use tenfour_rdma::{
    Buffer, Completion, Connection, Grant, LeaseError, Open, Pool, Received, Remote,
    WHILE_CONNECTED,
};
use tenfour_types::Wire;
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::{RECORD_BYTES_MAX, TABLE_OFFSET};
use tenfour_types::shard_service::{FromNode, ShardError, ShardRef, TOPOLOGY_CHUNK_BYTES, ToNode};
use tokio::sync::{mpsc, watch};

/// Maximum number of fetches per peer that are waiting for memory or disk. Further ones are
/// rejected.
const FETCHES_MAX: usize = 256;
/// Maximum number of concurrent verify requests per peer. Further ones are rejected.
const VERIFIES_MAX: usize = 4;
/// Maximum number of shards per verify request, as set by the protocol.
const VERIFY_SHARDS_MAX: usize = 256;
/// Maximum number of send completions that are kept without being awaited. The peer's next message
/// confirms those sends more cheaply than waiting would.
const DEFERRED_COMPLETIONS_MAX: usize = 16;
/// Largest fetch whose completion may be deferred, since that also holds its buffer.
const DEFERRED_BYTES_MAX: usize = 64 << 10;

struct PendingVerify {
    results: Vec<Result<(), ShardError>>,
    remaining: usize,
}

type LeaseFuture = Pin<Box<dyn Future<Output = Result<Buffer, LeaseError>> + Send>>;

pub(super) struct Session {
    node_state: Arc<NodeState>,
    connection: Connection,
    pool: Pool,
    _reserved: SlotReservation,
    slots: Vec<Option<Grant<Open>>>,
    response_tx: mpsc::UnboundedSender<StorageResponse>,
    response_rx: mpsc::UnboundedReceiver<StorageResponse>,
    /// Fetches waiting for memory, in order. `pending_lease` is for the first one.
    waiting_fetches: VecDeque<Fetch>,
    lease: Option<LeaseFuture>,
    fetches_in_flight: usize,
    listings_in_flight: usize,
    pending_verifies: HashMap<u32, PendingVerify>,
    deferred_completions: VecDeque<Completion<()>>,
    /// The peer is a repairing node, whose reads have lower priority than clients'.
    is_background: bool,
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
    #[error("memory grant failed: {0}")]
    Grant(#[from] tenfour_rdma::GrantError),
    #[error("a storage thread died while handling a request from this peer")]
    JobDropped,
}

impl Session {
    /// `is_background` is set if the peer is a repairing node.
    pub(super) fn new(
        node_state: Arc<NodeState>,
        connection: Connection,
        reservation: SlotReservation,
        is_background: bool,
    ) -> Self {
        // The channel is unbounded, but each entry belongs to a slot, a fetch or a verified shard,
        // all of which are limited.
        let (response_tx, response_rx) = mpsc::unbounded_channel();
        Self {
            node_state,
            pool: connection.pool().clone(),
            connection,
            _reserved: reservation,
            slots: Vec::new(),
            response_tx,
            response_rx,
            waiting_fetches: VecDeque::new(),
            lease: None,
            fetches_in_flight: 0,
            listings_in_flight: 0,
            pending_verifies: HashMap::new(),
            deferred_completions: VecDeque::new(),
            is_background,
        }
    }

    /// Serves the peer until it disconnects or violates the protocol, or the node stops.
    /// `slot_buffers` back the peer's slots.
    pub(super) async fn run(mut self, memory: Vec<Buffer>, mut stopped: watch::Receiver<bool>) {
        let result = match self.grant_slots(memory).await {
            Ok(()) => self.serve(&mut stopped).await,
            Err(error) => Err(error),
        };
        match result {
            Err(error @ SessionError::Protocol(_)) => {
                tracing::warn!(
                    connection = self.connection.id(),
                    end = %error,
                    "closing a connection"
                );
            }
            Err(error) => {
                tracing::debug!(
                    connection = self.connection.id(),
                    end = %error,
                    "connection closed"
                );
            }
            Ok(()) => {}
        }
        self.connection.close().await;
    }

    async fn serve(&mut self, stopped: &mut watch::Receiver<bool>) -> Result<(), SessionError> {
        let connection = self.connection.clone();
        loop {
            tokio::select! {
                Some(response) = self.response_rx.recv() => {
                    self.on_response(response).await?;
                    while let Ok(response) = self.response_rx.try_recv() {
                        self.on_response(response).await?;
                    }
                }
                received = connection.recv() => match received? {
                    Received::Immediate { value, bytes } => self.on_record(value, bytes).await?,
                    Received::Message(message) => self.on_message(&message).await?,
                },
                memory = next_lease(&mut self.lease) => self.on_leased(memory).await?,
                () = wait_for_stop(stopped) => return Ok(()),
            }
        }
    }

    /// Grants the peer its slots and sends it their addresses.
    async fn grant_slots(&mut self, memory: Vec<Buffer>) -> Result<(), SessionError> {
        for buffer in memory {
            let grant = self.grant(buffer)?;
            self.slots.push(Some(grant));
        }
        let slots = self.slots.iter().flatten().map(Grant::remote).collect();
        self.send(&FromNode::Slots {
            slots,
            epoch: self.node_state.epoch_check.epoch(),
        })
        .await
    }

    fn grant(&self, mut buffer: Buffer) -> Result<Grant<Open>, SessionError> {
        // Clear the header, so that a stale record is not mistaken for one that the peer claims to
        // have written.
        if let Some(head) = buffer.get_mut(..TABLE_OFFSET) {
            head.fill(0);
        }
        let granted = self
            .connection
            .grant_write(buffer, 0..RECORD_BYTES_MAX, WHILE_CONNECTED);
        Ok(granted.map_err(|rejected| rejected.error)?)
    }

    /// Handles a record written to a slot: revokes the grant, verifies the record and passes it to
    /// the disk.
    async fn on_record(&mut self, value: u32, bytes: u32) -> Result<(), SessionError> {
        let slot = u16::try_from(value).map_err(|_| SessionError::Protocol("no such slot"))?;
        let grant = self.slots.get_mut(usize::from(slot)).and_then(Option::take);
        let grant = grant.ok_or(SessionError::Protocol(
            "write to a slot that was not granted",
        ))?;
        let memory = grant.seal().await.into_buffer();
        let record = match Verified::verify(memory, bytes as usize) {
            Ok(record) => record,
            Err((memory, error)) => return self.on_stored(slot, memory, Err(error)).await,
        };
        let (id, sender) = (record.header().target, record.header().epoch);
        let Some(target) = self.node_state.target(id) else {
            let error = self.node_state.epoch_check.explain(
                self.node_state.unavailable_error(id),
                id,
                sender,
            );
            return self.on_stored(slot, record.into_memory(), Err(error)).await;
        };
        if let Err(error) = self.node_state.epoch_check.admit(id, sender) {
            return self.on_stored(slot, record.into_memory(), Err(error)).await;
        }
        let pending = self.pending();
        target.store(
            record,
            Box::new(move |outcome| pending.send(StorageResponse::Stored { slot, outcome })),
        );
        Ok(())
    }

    async fn on_response(&mut self, response: StorageResponse) -> Result<(), SessionError> {
        match response {
            StorageResponse::Stored {
                slot,
                outcome: StoreOutcome { memory, result },
            } => self.on_stored(slot, memory, result).await,
            StorageResponse::Fetched { fetch, result } => self.on_fetched(fetch, result).await,
            StorageResponse::Computed {
                request,
                into,
                result,
            } => self.on_computed(request, into, result).await,
            StorageResponse::Verified {
                request,
                position,
                result,
            } => self.on_verified(request, position, result).await,
            StorageResponse::Copies { request, result } => {
                self.listings_in_flight = self.listings_in_flight.saturating_sub(1);
                self.send(&FromNode::Copies { request, result }).await
            }
            StorageResponse::JobDropped => Err(SessionError::JobDropped),
        }
    }

    fn pending(&self) -> PendingResponse {
        PendingResponse::new(&self.response_tx)
    }

    /// Responds to a store, and includes the slot's next grant.
    async fn on_stored(
        &mut self,
        slot: u16,
        memory: Buffer,
        result: Result<Durable, ShardError>,
    ) -> Result<(), SessionError> {
        let grant = self.grant(memory)?;
        let next = grant.remote();
        if let Some(entry) = self.slots.get_mut(usize::from(slot)) {
            *entry = Some(grant);
        }
        self.send(&FromNode::Stored {
            slot,
            result: result.map(|_durable: Durable| ()),
            next,
        })
        .await
    }

    async fn on_message(&mut self, message: &[u8]) -> Result<(), SessionError> {
        match ToNode::from_bytes(message)
            .map_err(|_| SessionError::Protocol("malformed message"))?
        {
            ToNode::Fetch {
                request,
                shard,
                offset,
                bytes,
                into,
            } => {
                let (epoch, unverified) = (None, false);
                self.fetch(Fetch {
                    request,
                    shard,
                    offset,
                    bytes,
                    into,
                    epoch,
                    unverified,
                })
                .await
            }
            ToNode::FetchAtEpoch {
                epoch,
                request,
                shard,
                offset,
                bytes,
                into,
            } => {
                let (epoch, unverified) = (Some(epoch), false);
                self.fetch(Fetch {
                    request,
                    shard,
                    offset,
                    bytes,
                    into,
                    epoch,
                    unverified,
                })
                .await
            }
            ToNode::FetchUnverified {
                epoch,
                request,
                shard,
                offset,
                bytes,
                into,
            } => {
                let (epoch, unverified) = (Some(epoch), true);
                self.fetch(Fetch {
                    request,
                    shard,
                    offset,
                    bytes,
                    into,
                    epoch,
                    unverified,
                })
                .await
            }
            ToNode::Reconstruct {
                request,
                row,
                index,
                into,
            } => self.compute(request, *row, index, into).await,
            ToNode::Verify { request, shards } => self.verify(request, &shards).await,
            ToNode::Status { request } => {
                let targets = self.node_state.statuses();
                self.send(&FromNode::Status { request, targets }).await
            }
            ToNode::Topology { request, offset } => {
                let encoded = self
                    .node_state
                    .topology()
                    .map(|topology| topology.to_bytes())
                    .unwrap_or_default();
                let chunk = encoded
                    .into_iter()
                    .skip(offset as usize)
                    .take(TOPOLOGY_CHUNK_BYTES)
                    .collect();
                self.send(&FromNode::Topology { request, chunk }).await
            }
            ToNode::ListCopies {
                request,
                target,
                after,
                limit,
            } => {
                let error = match self.node_state.target(target) {
                    Some(target) if self.listings_in_flight < PAGES_MAX => {
                        self.listings_in_flight += 1;
                        list_page(target, after, limit, request, self.pending());
                        return Ok(());
                    }
                    Some(_) => ShardError::Overloaded,
                    None => self.node_state.unavailable_error(target),
                };
                self.send(&FromNode::Copies {
                    request,
                    result: Err(error),
                })
                .await
            }
        }
    }

    async fn fetch(&mut self, fetch: Fetch) -> Result<(), SessionError> {
        let rejection = if fetch.into.bytes != fetch.bytes || fetch.bytes as usize > SHARD_BYTES_MAX
        {
            Some(ShardError::Malformed)
        } else if self.node_state.target(fetch.shard.target).is_none() {
            Some(self.node_state.unavailable_error(fetch.shard.target))
        } else if !self.node_state.epoch_check.serves(fetch.shard.target)
            || self.node_state.backups_only && !fetch.shard.stripe.is_backup()
        {
            Some(ShardError::TargetOut)
        } else if self.fetches_in_flight + self.waiting_fetches.len() >= FETCHES_MAX {
            Some(ShardError::Overloaded)
        } else {
            None
        };
        if let Some(error) = rejection {
            return self.reject(&fetch, error).await;
        }
        let memory = if self.waiting_fetches.is_empty() {
            self.pool.try_lease(buffer_bytes(&fetch))
        } else {
            None
        };
        match memory {
            Some(memory) => self.read(fetch, memory),
            None => {
                self.waiting_fetches.push_back(fetch);
                self.wait_for_memory();
            }
        }
        Ok(())
    }

    /// Requests memory for the first waiting fetch.
    fn wait_for_memory(&mut self) {
        if let (None, Some(first)) = (&self.lease, self.waiting_fetches.front()) {
            self.deferred_completions.clear();
            let (pool, bytes) = (self.pool.clone(), buffer_bytes(first));
            self.lease = Some(Box::pin(async move { pool.lease(bytes).await }));
        }
    }

    async fn on_leased(&mut self, memory: Result<Buffer, LeaseError>) -> Result<(), SessionError> {
        self.lease = None;
        let Some(fetch) = self.waiting_fetches.pop_front() else {
            return Ok(());
        };
        self.wait_for_memory();
        match memory {
            Ok(memory) => {
                self.read(fetch, memory);
                Ok(())
            }
            Err(_) => self.reject(&fetch, ShardError::Overloaded).await,
        }
    }

    fn read(&mut self, fetch: Fetch, memory: Buffer) {
        let Some(target) = self.node_state.target(fetch.shard.target) else {
            return;
        };
        let pending = self.pending();
        let range = FetchRange {
            key: ShardKey::from(&fetch.shard),
            offset: fetch.offset,
            bytes: fetch.bytes,
        };
        self.fetches_in_flight += 1;
        let on_done = move |result: Result<Fetched<Buffer>, (Buffer, ShardError)>| {
            let result = result.map_err(|(_, error)| error);
            pending.send(StorageResponse::Fetched { fetch, result });
        };
        let options = ReadOptions {
            unverified: fetch.unverified,
            background: self.is_background,
        };
        target.fetch_with(options, range, memory, Box::new(on_done));
    }

    async fn on_fetched(
        &mut self,
        fetch: Fetch,
        result: Result<Fetched<Buffer>, ShardError>,
    ) -> Result<(), SessionError> {
        self.fetches_in_flight = self.fetches_in_flight.saturating_sub(1);
        match result {
            Ok(fetched) => self.send_shard(fetch.request, fetch.into, fetched).await,
            Err(error) => self.reject(&fetch, error).await,
        }
    }

    /// WRITEs the fetched bytes to the peer, then sends `Fetched`.
    async fn send_shard(
        &mut self,
        request: u32,
        into: Remote,
        fetched: Fetched<Buffer>,
    ) -> Result<(), SessionError> {
        let Fetched {
            memory,
            range,
            table,
        } = fetched;
        let bytes = range.len();
        let Some(source) = memory.freeze().slice(range) else {
            return self
                .send(&FromNode::Fetched {
                    request,
                    result: Err(ShardError::Disk),
                })
                .await;
        };
        let message = Bytes::from(
            FromNode::Fetched {
                request,
                result: Ok(table),
            }
            .to_bytes(),
        );
        let completion = self
            .connection
            .post_write_then_send(source, into, message)
            .await?;
        if bytes <= DEFERRED_BYTES_MAX {
            self.defer(completion);
        }
        Ok(())
    }

    async fn reject(&mut self, fetch: &Fetch, error: ShardError) -> Result<(), SessionError> {
        let explained = |epoch| {
            self.node_state
                .epoch_check
                .explain(error, fetch.shard.target, epoch)
        };
        let result = Err(fetch.epoch.map_or(error, explained));
        self.send(&FromNode::Fetched {
            request: fetch.request,
            result,
        })
        .await
    }

    async fn verify(&mut self, request: u32, shards: &[ShardRef]) -> Result<(), SessionError> {
        if shards.len() > VERIFY_SHARDS_MAX || self.pending_verifies.contains_key(&request) {
            return Err(SessionError::Protocol(
                "verify request is too long or has a duplicate id",
            ));
        }
        if shards.is_empty() || self.pending_verifies.len() >= VERIFIES_MAX {
            let results = vec![Err(ShardError::Overloaded); shards.len()];
            return self.send(&FromNode::Verified { request, results }).await;
        }
        let results = vec![Err(ShardError::UnknownTarget); shards.len()];
        self.pending_verifies.insert(
            request,
            PendingVerify {
                results,
                remaining: shards.len(),
            },
        );
        for (position, shard) in shards.iter().enumerate() {
            let pending = self.pending();
            let ShardRef {
                stripe,
                index,
                target: target_id,
                ..
            } = *shard;
            let on_done = move |result| {
                if let Err(error @ (ShardError::Damaged | ShardError::Disk)) = result {
                    tracing::warn!(
                        %target_id,
                        %stripe,
                        %index,
                        %error,
                        "found a bad shard; queued for repair"
                    );
                }
                pending.send(StorageResponse::Verified {
                    request,
                    position,
                    result,
                });
            };
            match self.node_state.target(shard.target) {
                Some(target) => target.verify(ShardKey::from(shard), Box::new(on_done)),
                None => on_done(Err(self.node_state.unavailable_error(shard.target))),
            }
        }
        Ok(())
    }

    async fn on_verified(
        &mut self,
        request: u32,
        position: usize,
        result: Result<(), ShardError>,
    ) -> Result<(), SessionError> {
        let Some(verifying) = self.pending_verifies.get_mut(&request) else {
            return Ok(());
        };
        if let Some(entry) = verifying.results.get_mut(position) {
            *entry = result;
        }
        verifying.remaining -= 1;
        if verifying.remaining > 0 {
            return Ok(());
        }
        let results = self
            .pending_verifies
            .remove(&request)
            .map(|verifying| verifying.results)
            .unwrap_or_default();
        self.send(&FromNode::Verified { request, results }).await
    }

    async fn send(&mut self, message: &FromNode) -> Result<(), SessionError> {
        let completion = self
            .connection
            .post_send(Bytes::from(message.to_bytes()))
            .await?;
        self.defer(completion);
        Ok(())
    }

    fn defer(&mut self, completion: Completion<()>) {
        self.deferred_completions.push_back(completion);
        if self.deferred_completions.len() > DEFERRED_COMPLETIONS_MAX {
            self.deferred_completions.pop_front();
        }
    }
}

fn buffer_bytes(fetch: &Fetch) -> usize {
    fetch_buffer_bytes(fetch.bytes as usize)
}

async fn next_lease(lease: &mut Option<LeaseFuture>) -> Result<Buffer, LeaseError> {
    match lease {
        Some(lease) => lease.await,
        None => std::future::pending().await,
    }
}

pub(super) async fn wait_for_stop(stopped: &mut watch::Receiver<bool>) {
    // An error means that the node was dropped, which also counts as a stop.
    drop(stopped.wait_for(|stopped| *stopped).await);
}

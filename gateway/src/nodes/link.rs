//! A `Link` is a live connection to a storage node. It tracks requests in flight and passes their
//! responses to the callers.
//!
//! A *store* writes a shard to the node, and a *fetch* reads part of one. A *delivery* makes the
//! node write a chunk directly into a client's memory. The caller labels each of these requests
//! with a number (its *tag*), which is returned with the response.
//!
//! A fetch holds a *grant*, which lets the node write to a buffer on the gateway. The fetch stays
//! in the request table until its response arrives, even if the caller has given up. Removing it
//! earlier would revoke the grant, and a late write by the node would then break the whole
//! connection.

mod deliveries;

pub(crate) use deliveries::DeliveryResponse;

use super::Inbox;
use super::outstanding::{Lateness, OutstandingRequests, RequestKind};
use bytes::Bytes;
use deliveries::PendingDelivery;
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tenfour_rdma::{
    Buffer, Completion, Connection, Frozen, GRANT_TTL_UNLIMITED, Grant, OperationError, Provider,
    Remote,
};
use tenfour_types::direct::{DeliveryError, DirectReadSupport};
use tenfour_types::flow::Flow;
use tenfour_types::level::VERIFY_AT_READER_LEVEL;
use tenfour_types::shard_service::{
    BlockRange, FromNode, ShardChecksums, ShardError, ShardRef, ToNode,
};
use tenfour_types::{DiskId, Epoch, Level, NodeId, Wire};
use tokio::sync::{oneshot, watch};

/// Maximum number of outstanding requests per node, excluding stores and deliveries. Further ones
/// fail with `Busy`.
const REQUESTS_MAX: usize = 128;

/// Why a request to a node failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NodeError {
    #[error("lost the connection to the node")]
    Disconnected,
    #[error("too many outstanding requests to the node")]
    Busy,
    #[error("the node returned an error: {0}")]
    Rejected(#[from] ShardError),
    #[error("the node failed to write object data directly to the client: {0}")]
    NotDelivered(DeliveryError),
}

/// Proof that a node acknowledged a shard as durable. Constructed only from that acknowledgement.
#[derive(Debug)]
pub(crate) struct StoreAck(());

pub(crate) struct StoreResponse {
    pub(crate) tag: usize,
    pub(crate) result: Result<StoreAck, NodeError>,
}

/// The response to a fetch. On success, it holds the memory that the node wrote to, and the block
/// checksums with which to verify that memory.
pub(crate) struct FetchResponse {
    pub(crate) tag: usize,
    pub(crate) result: Result<(Grant, ShardChecksums), NodeError>,
}

/// The response to [`Link::send_fetch_many`]. `result` holds the memory that the node wrote to, and
/// the outcome for each range. It is `None` if the connection failed or the response had the wrong
/// type.
pub(crate) struct FetchManyResponse {
    pub(crate) tag: usize,
    pub(crate) result: Option<(Grant, Vec<Result<ShardChecksums, ShardError>>)>,
}

pub(crate) struct Link {
    node_id: NodeId,
    connection: Connection,
    request_table: Mutex<RequestTable>,
    direct_read_support: watch::Sender<Option<Arc<DirectReadSupport>>>,
    is_support_query_sent: AtomicBool,
}

struct RequestTable {
    stores_by_slot: HashMap<u16, PendingStore>,
    requests_by_id: HashMap<u32, PendingRequest>,
    deliveries_by_id: HashMap<u32, PendingDelivery>,
    last_request_id: u32,
    outstanding_requests: OutstandingRequests,
    /// Time of the last request other than a liveness probe.
    last_used_at: Instant,
    is_probe_outstanding: bool,
    is_closed: bool,
}

struct PendingStore {
    disk: DiskId,
    inbox: Arc<Inbox<StoreResponse>>,
    tag: usize,
    sent_at: Instant,
    /// The completion handle of the RDMA write. It is held but never awaited. The node's response
    /// also proves that the write has completed, and waiting only for the response is cheaper.
    _completion: Option<Completion<()>>,
}

struct PendingRequest {
    kind: RequestKind,
    sent_at: Instant,
    recipient: ResponseRecipient,
    _completion: Option<Completion<()>>,
}

pub(crate) enum ResponseRecipient {
    /// A fetch, with its destination memory.
    Fetch {
        grant: Grant,
        inbox: Arc<Inbox<FetchResponse>>,
        tag: usize,
    },
    /// A fetch of many ranges, with its destination memory.
    FetchMany {
        grant: Grant,
        inbox: Arc<Inbox<FetchManyResponse>>,
        tag: usize,
    },
    /// Any other request. Its caller awaits the response on this channel.
    Call(oneshot::Sender<FromNode>),
    /// Like `Call`, but the request does not count as a use of the connection.
    Echo(oneshot::Sender<FromNode>),
    /// A liveness probe.
    Probe,
    /// A query that asks which transports and endpoints the node offers to clients. The response is
    /// stored in the link's `direct_read_support`.
    DirectReadSupport,
}

/// The latency of a response, by kind of request.
pub(super) enum ResponseLatency {
    Store(DiskId, Duration),
    /// The disk is `None` for a fetch from several disks.
    Fetch(Option<DiskId>, Duration),
    Delivery(Duration),
    Other,
}

impl Link {
    /// `slot_count` is the number of staging slots (buffers for incoming shards) that the node
    /// offers on this connection.
    pub(super) fn new(node_id: NodeId, connection: Connection, slot_count: usize) -> Self {
        let request_table = RequestTable {
            stores_by_slot: HashMap::new(),
            requests_by_id: HashMap::new(),
            deliveries_by_id: HashMap::new(),
            last_request_id: 0,
            outstanding_requests: OutstandingRequests::new(slot_count),
            last_used_at: Instant::now(),
            is_probe_outstanding: false,
            is_closed: false,
        };
        Self {
            node_id,
            connection,
            request_table: Mutex::new(request_table),
            direct_read_support: watch::Sender::default(),
            is_support_query_sent: AtomicBool::new(false),
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node_id
    }

    pub(crate) fn provider(&self) -> Provider {
        self.connection.provider()
    }

    /// Whether no requests are outstanding.
    pub(super) fn is_idle(&self) -> bool {
        let request_table = self.request_table.lock();
        request_table.stores_by_slot.is_empty()
            && request_table.requests_by_id.is_empty()
            && request_table.deliveries_by_id.is_empty()
    }

    /// Whether the link is idle and has not been used for `min_idle_time`.
    pub(super) fn is_unused_for(&self, min_idle_time: Duration) -> bool {
        self.is_idle() && self.request_table.lock().last_used_at.elapsed() >= min_idle_time
    }

    pub(super) fn id(&self) -> u64 {
        self.connection.id()
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Reports whether the node or any of its disks is late. Late means that a request has been
    /// outstanding for longer than `threshold`. Stores count only if `include_stores` is set.
    pub(super) fn lateness(&self, threshold: Duration, include_stores: bool) -> Lateness {
        self.request_table.lock().outstanding_requests.lateness(
            threshold,
            include_stores,
            Instant::now(),
        )
    }

    /// Whether nothing has been received for `threshold` despite outstanding requests.
    pub(super) fn is_silent(&self, threshold: Duration) -> bool {
        self.request_table
            .lock()
            .outstanding_requests
            .is_silent(threshold, Instant::now())
    }

    /// Writes a record (a shard with its header) for `disk` into a staging slot. `inbox` later
    /// receives the node's response, labelled with `tag`.
    pub(super) fn send_store(
        &self,
        flow: Flow,
        disk: DiskId,
        (slot_number, slot_address): (u16, Remote),
        record: Frozen,
        inbox: &Arc<Inbox<StoreResponse>>,
        tag: usize,
    ) -> Result<(), NodeError> {
        let now = Instant::now();
        {
            let mut request_table = self.request_table.lock();
            request_table.check_not_closed()?;
            request_table
                .outstanding_requests
                .record_request(RequestKind::Store(disk), now);
            request_table.last_used_at = now;
            let store = PendingStore {
                disk,
                inbox: inbox.clone(),
                tag,
                sent_at: now,
                _completion: None,
            };
            request_table.stores_by_slot.insert(slot_number, store);
        }
        // `None` means that the connection's send queue is full, which happens only if the node has
        // stopped receiving.
        let post_result = self
            .connection
            .post_write(record, slot_address, Some(flow.label_slot(slot_number)))
            .now_or_never();
        let error = match post_result {
            Some(Ok(completion)) => {
                if let Some(store) = self
                    .request_table
                    .lock()
                    .stores_by_slot
                    .get_mut(&slot_number)
                {
                    store._completion = Some(completion);
                }
                return Ok(());
            }
            Some(Err(_)) => NodeError::Disconnected,
            None => NodeError::Busy,
        };
        // If the pending store is no longer in the table, the connection has just failed and the
        // error is already in the inbox. In that case return `Ok`, so that the error is not
        // reported twice.
        let mut request_table = self.request_table.lock();
        request_table
            .outstanding_requests
            .remove_request(RequestKind::Store(disk));
        if request_table.stores_by_slot.remove(&slot_number).is_some() {
            Err(error)
        } else {
            Ok(())
        }
    }

    /// Asks the node to write a range of a shard's payload to the start of `buffer`. The caller
    /// must verify the data, because the node may send it unverified.
    ///
    /// `epoch` is the version of the cluster map that was used to locate the shard. The cluster's
    /// `feature_level` selects the message format.
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn send_fetch(
        &self,
        flow: Flow,
        shard_ref: ShardRef,
        (epoch, feature_level): (Epoch, Level),
        range: Range<usize>,
        buffer: Buffer,
        inbox: &Arc<Inbox<FetchResponse>>,
        tag: usize,
    ) -> Result<(), NodeError> {
        let offset = range.start as u32;
        let bytes = range.len() as u32;
        let grant = self.grant_write(buffer, range.len())?;
        let destination = grant.remote();
        let recipient = ResponseRecipient::Fetch {
            grant,
            inbox: inbox.clone(),
            tag,
        };
        self.send_request_for_flow(
            flow,
            RequestKind::Fetch(shard_ref.disk),
            recipient,
            |request_id| {
                if feature_level >= VERIFY_AT_READER_LEVEL {
                    ToNode::FetchUnverified {
                        epoch,
                        request_id,
                        shard: shard_ref,
                        offset,
                        bytes,
                        destination,
                    }
                } else if feature_level > Level::FIRST {
                    ToNode::FetchAtEpoch {
                        epoch,
                        request_id,
                        shard: shard_ref,
                        offset,
                        bytes,
                        destination,
                    }
                } else {
                    ToNode::Fetch {
                        request_id,
                        shard: shard_ref,
                        offset,
                        bytes,
                        destination,
                    }
                }
            },
        )
    }

    /// Asks the node to write the ranges consecutively into `buffer`. Their total size must equal
    /// the buffer's length. The caller must verify the data.
    pub(crate) fn send_fetch_many(
        &self,
        flow: Flow,
        ranges: Vec<BlockRange>,
        buffer: Buffer,
        inbox: &Arc<Inbox<FetchManyResponse>>,
        tag: usize,
    ) -> Result<(), NodeError> {
        let bytes = buffer.len();
        let grant = self.grant_write(buffer, bytes)?;
        let destination = grant.remote();
        let inbox = inbox.clone();
        let recipient = ResponseRecipient::FetchMany { grant, inbox, tag };
        self.send_request_for_flow(flow, RequestKind::Node, recipient, |request_id| {
            ToNode::FetchMany {
                request_id,
                ranges,
                destination,
            }
        })
    }

    /// Grants the node write access to the first `bytes` bytes of `buffer`. The grant has no
    /// deadline, because a disk may hang for any length of time. The node writes the data once the
    /// disk recovers.
    fn grant_write(&self, buffer: Buffer, bytes: usize) -> Result<Grant, NodeError> {
        let grant = self
            .connection
            .grant_write(buffer, 0..bytes, GRANT_TTL_UNLIMITED);
        grant.map_err(|error| {
            if error.is_retryable() {
                NodeError::Busy
            } else {
                NodeError::Disconnected
            }
        })
    }

    /// Sends a message that is not tracked as a request. Returns false if it could not be posted.
    pub(super) fn try_send(&self, message: &ToNode) -> bool {
        let post = self.connection.post_send(Bytes::from(message.to_bytes()));
        post.now_or_never().is_some_and(|result| result.is_ok())
    }

    /// Sends a request and waits for the response.
    pub(crate) async fn call(
        &self,
        make_message: impl FnOnce(u32) -> ToNode,
    ) -> Result<FromNode, NodeError> {
        let (sender, receiver) = oneshot::channel();
        self.send_request(
            RequestKind::Node,
            ResponseRecipient::Call(sender),
            make_message,
        )?;
        receiver.await.map_err(|_| NodeError::Disconnected)
    }

    /// Exchanges a large message with the node, and returns whether it succeeded.
    pub(super) async fn echo(&self) -> bool {
        let (sender, receiver) = oneshot::channel();
        let recipient = ResponseRecipient::Echo(sender);
        let result = self.send_request(RequestKind::Node, recipient, ToNode::link_probe);
        result.is_ok() && receiver.await.is_ok()
    }

    /// Sends a liveness probe, unless one is outstanding.
    pub(super) fn send_probe(&self) {
        if std::mem::replace(&mut self.request_table.lock().is_probe_outstanding, true) {
            return;
        }
        let result = self.send_request(RequestKind::Node, ResponseRecipient::Probe, |request_id| {
            ToNode::Status { request_id }
        });
        if result.is_err() {
            // The probe was not sent, so no response will clear the flag.
            self.request_table.lock().is_probe_outstanding = false;
        }
    }

    fn send_request(
        &self,
        kind: RequestKind,
        recipient: ResponseRecipient,
        make_message: impl FnOnce(u32) -> ToNode,
    ) -> Result<(), NodeError> {
        self.send_request_for_flow(Flow::default(), kind, recipient, make_message)
    }

    fn send_request_for_flow(
        &self,
        flow: Flow,
        kind: RequestKind,
        recipient: ResponseRecipient,
        make_message: impl FnOnce(u32) -> ToNode,
    ) -> Result<(), NodeError> {
        let request_id = {
            let now = Instant::now();
            let mut request_table = self.request_table.lock();
            if request_table.requests_by_id.len() >= REQUESTS_MAX {
                return Err(NodeError::Busy);
            }
            request_table.check_not_closed()?;
            request_table.outstanding_requests.record_request(kind, now);
            if !matches!(
                recipient,
                ResponseRecipient::Probe | ResponseRecipient::Echo(_)
            ) {
                request_table.last_used_at = now;
            }
            request_table.last_request_id = request_table.last_request_id.wrapping_add(1);
            let request_id = request_table.last_request_id;
            request_table.requests_by_id.insert(
                request_id,
                PendingRequest {
                    kind,
                    sent_at: now,
                    recipient,
                    _completion: None,
                },
            );
            request_id
        };
        let message = Bytes::from(flow.label_message(make_message(request_id).to_bytes()));
        let error = match self.connection.post_send(message).now_or_never() {
            Some(Ok(completion)) => {
                if let Some(pending_request) = self
                    .request_table
                    .lock()
                    .requests_by_id
                    .get_mut(&request_id)
                {
                    pending_request._completion = Some(completion);
                }
                return Ok(());
            }
            Some(Err(OperationError::MessageTooLong)) | None => NodeError::Busy,
            Some(Err(_)) => NodeError::Disconnected,
        };
        let mut request_table = self.request_table.lock();
        request_table.outstanding_requests.remove_request(kind);
        if request_table.requests_by_id.remove(&request_id).is_some() {
            Err(error)
        } else {
            Ok(())
        }
    }

    /// Passes the result of a store to its inbox. The store is identified by the staging slot that
    /// it wrote to.
    pub(super) fn complete_store(
        &self,
        slot_number: u16,
        result: Result<(), ShardError>,
    ) -> ResponseLatency {
        let store = {
            let mut request_table = self.request_table.lock();
            let store = request_table.stores_by_slot.remove(&slot_number);
            if let Some(store) = &store {
                request_table
                    .outstanding_requests
                    .record_response(RequestKind::Store(store.disk), Instant::now());
            }
            store
        };
        let Some(store) = store else {
            return ResponseLatency::Other;
        };
        let result = result.map(|()| StoreAck(())).map_err(NodeError::Rejected);
        let is_urgent = result.is_err();
        store.inbox.deliver(
            StoreResponse {
                tag: store.tag,
                result,
            },
            is_urgent,
        );
        ResponseLatency::Store(store.disk, store.sent_at.elapsed())
    }

    /// Passes a response to the recipient of its request.
    pub(super) fn complete_request(&self, request_id: u32, message: FromNode) -> ResponseLatency {
        let pending_request = {
            let mut request_table = self.request_table.lock();
            request_table.is_probe_outstanding = false;
            let pending_request = request_table.requests_by_id.remove(&request_id);
            if let Some(pending_request) = &pending_request {
                request_table
                    .outstanding_requests
                    .record_response(pending_request.kind, Instant::now());
            }
            pending_request
        };
        let Some(PendingRequest {
            kind,
            sent_at,
            recipient,
            ..
        }) = pending_request
        else {
            return ResponseLatency::Other;
        };
        let fetched_disk = match kind {
            RequestKind::Fetch(disk) => Some(disk),
            _ => None,
        };
        match (recipient, message) {
            (ResponseRecipient::Fetch { grant, inbox, tag }, FromNode::Fetched { result, .. }) => {
                let result = result
                    .map(|checksums| (grant, checksums))
                    .map_err(NodeError::Rejected);
                let is_urgent = result.is_err();
                inbox.deliver(FetchResponse { tag, result }, is_urgent);
                return ResponseLatency::Fetch(fetched_disk, sent_at.elapsed());
            }
            (ResponseRecipient::Fetch { inbox, tag, .. }, _) => {
                inbox.deliver(
                    FetchResponse {
                        tag,
                        result: Err(NodeError::Rejected(ShardError::Malformed)),
                    },
                    true,
                );
            }
            (ResponseRecipient::FetchMany { grant, inbox, tag }, message) => {
                let result = match message {
                    FromNode::FetchedMany { results, .. } => Some((grant, results)),
                    _ => None,
                };
                inbox.deliver(FetchManyResponse { tag, result }, false);
                // Report this as a fetch latency. Batched and single fetches share the disks'
                // queues, so the same latency estimate decides when to hedge either kind.
                return ResponseLatency::Fetch(fetched_disk, sent_at.elapsed());
            }
            // The caller may have stopped waiting.
            (ResponseRecipient::Call(sender) | ResponseRecipient::Echo(sender), message) => {
                drop(sender.send(message));
            }
            (ResponseRecipient::DirectReadSupport, FromNode::DirectReadSupport { support, .. }) => {
                self.record_direct_read_support(support);
            }
            (ResponseRecipient::Probe | ResponseRecipient::DirectReadSupport, _) => {}
        }
        ResponseLatency::Other
    }

    /// Releases a fetch and its memory before the node has responded. This is a deliberate bug,
    /// which tests enable to check that they detect it.
    pub(crate) fn release_fetch_early(&self, inbox: &Arc<Inbox<FetchResponse>>, tag: usize) {
        let is_matching_fetch =
            |pending_request: &mut PendingRequest| match &pending_request.recipient {
                ResponseRecipient::Fetch {
                    inbox: pending_inbox,
                    tag: pending_tag,
                    ..
                } => Arc::ptr_eq(pending_inbox, inbox) && *pending_tag == tag,
                _ => false,
            };
        let mut request_table = self.request_table.lock();
        let removed_requests: Vec<_> = request_table
            .requests_by_id
            .extract_if(|_, pending| is_matching_fetch(pending))
            .collect();
        removed_requests.iter().for_each(|(_, pending)| {
            request_table
                .outstanding_requests
                .remove_request(pending.kind);
        });
        drop(request_table);
        drop(removed_requests);
    }

    /// Marks the connection as closed, and fails all outstanding requests.
    pub(super) fn fail_all_requests(&self) {
        let (stores, requests, deliveries) = {
            let mut request_table = self.request_table.lock();
            request_table.is_closed = true;
            (
                std::mem::take(&mut request_table.stores_by_slot),
                std::mem::take(&mut request_table.requests_by_id),
                std::mem::take(&mut request_table.deliveries_by_id),
            )
        };
        for delivery in deliveries.into_values() {
            delivery.complete(Err(NodeError::Disconnected));
        }
        for store in stores.into_values() {
            store.inbox.deliver(
                StoreResponse {
                    tag: store.tag,
                    result: Err(NodeError::Disconnected),
                },
                true,
            );
        }
        for pending_request in requests.into_values() {
            match pending_request.recipient {
                ResponseRecipient::Fetch { inbox, tag, .. } => {
                    let result = Err(NodeError::Disconnected);
                    inbox.deliver(FetchResponse { tag, result }, true);
                }
                ResponseRecipient::FetchMany { inbox, tag, .. } => {
                    inbox.deliver(FetchManyResponse { tag, result: None }, false);
                }
                ResponseRecipient::Call(_)
                | ResponseRecipient::Echo(_)
                | ResponseRecipient::Probe
                | ResponseRecipient::DirectReadSupport => {}
            }
        }
    }
}

impl RequestTable {
    fn check_not_closed(&self) -> Result<(), NodeError> {
        if self.is_closed {
            Err(NodeError::Disconnected)
        } else {
            Ok(())
        }
    }
}

//! A `Link` is one RDMA queue pair to a third-party client. It tracks the outstanding operations
//! and their completions.
//!
//! Every operation is signaled, so it generates a completion that carries its work request id.
//! Threads may therefore post in any order. The first failure closes the queue pair and flushes all
//! outstanding operations, as the device itself does.
//!
//! Invariant: an operation's memory is released only when the operation completes, or after the
//! queue pair has been destroyed or reset.

use super::super::ffi::{Access, MemoryRegion, ProtectionDomain};
use super::super::host::{local_key, register_in_background};
use super::super::queue_pair::{LocalBuffer, WorkRequest, WorkRequestKind};
use super::port::Gid;
use super::queue_pair::{OUTSTANDING_RECEIVES_MAX, OUTSTANDING_SENDS_MAX};
use super::transport::Transport;
use super::{ForeignDomainState, ForeignPair};
use crate::engine::grants::ADDRESS_BASE;
use crate::foreign::{ForeignError, QueuePairAddress, ReceivedImmediate, RemoteAddress};
use crate::memory::{AdoptedMemory, Pool};
use crate::verbs::sys::{ibv_wc, ibv_wc_opcode as opcode, ibv_wc_status as status};
use crate::{Buffer, Frozen, OperationError};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::mem::zeroed;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot};

/// The bit that is set in the work request id of a receive.
const RECEIVE_ID_FLAG: u64 = 1 << 63;
/// Maximum number of completions fetched per poll.
const POLL_BATCH_SIZE: usize = 8;
/// A software device (such as Soft-RoCE) executes a request on the thread that posts it, so
/// requests larger than this are posted through `spawn_blocking`.
const BLOCKING_POST_THRESHOLD_BYTES: usize = 64 << 10;

/// The memory that an operation holds until it completes: a writable `Buffer` for a READ, or an
/// immutable view (`Frozen`) for a WRITE.
pub(super) enum OperationMemory {
    Buffer(Buffer),
    Frozen(Frozen),
}

/// The channel for an operation's result. A READ returns its buffer, and a WRITE returns `()`.
pub(super) enum ResultSender {
    Buffer(oneshot::Sender<Result<Buffer, OperationError>>),
    WithoutBuffer(oneshot::Sender<Result<(), OperationError>>),
}

impl ResultSender {
    fn send_error(self, error: OperationError) {
        match self {
            Self::Buffer(sender) => drop(sender.send(Err(error))),
            Self::WithoutBuffer(sender) => drop(sender.send(Err(error))),
        }
    }
}

struct LinkState {
    /// Outstanding operations by work request id.
    pending_operations: HashMap<u64, (OperationMemory, ResultSender)>,
    next_request_id: u64,
    /// Number of posted receives. This number plus the length of `received_immediates` is at most
    /// `OUTSTANDING_RECEIVES_MAX`.
    posted_receive_count: u32,
    received_immediates: VecDeque<ReceivedImmediate>,
    is_connected: bool,
    error: Option<OperationError>,
}

pub(super) struct Link {
    link_id: usize,
    state: Mutex<LinkState>,
    send_queue_permits: Semaphore,
    immediate_notify: Notify,
    local_gid: Gid,
    psn: u32,
    /// Must be dropped before `protection_domain`.
    transport: Transport,
    protection_domain: Arc<ProtectionDomain>,
    domain_state: Arc<ForeignDomainState>,
}

impl Link {
    pub(super) fn new(
        link_id: usize,
        domain_state: Arc<ForeignDomainState>,
        transport: Transport,
        protection_domain: Arc<ProtectionDomain>,
        local_gid: Gid,
    ) -> Self {
        let state = LinkState {
            pending_operations: HashMap::new(),
            next_request_id: 0,
            posted_receive_count: 0,
            received_immediates: VecDeque::new(),
            is_connected: transport.starts_connected(),
            error: None,
        };
        Self {
            link_id,
            state: Mutex::new(state),
            send_queue_permits: Semaphore::new(OUTSTANDING_SENDS_MAX as usize),
            immediate_notify: Notify::new(),
            local_gid,
            psn: rand::random_range(1..1 << 24),
            transport,
            protection_domain,
            domain_state,
        }
    }

    pub(super) fn local_address(&self) -> QueuePairAddress {
        let port = &self.domain_state.port;
        let qp_number = self.transport.number();
        let gid = self.local_gid.bytes;
        let psn = self.psn;
        QueuePairAddress {
            number: qp_number,
            gid,
            psn,
            port: port.number,
            lid: port.lid,
        }
    }

    pub(super) fn pool(&self) -> &Pool {
        &self.domain_state.pool
    }

    pub(super) fn operation_timeout(&self) -> Duration {
        self.domain_state.operation_timeout
    }

    pub(super) fn is_broken(&self) -> bool {
        self.state.lock().error.is_some()
    }

    pub(super) fn connect(&self, peer: &QueuePairAddress) -> Result<(), ForeignError> {
        {
            let mut state = self.state.lock();
            if state.error.is_some() || std::mem::replace(&mut state.is_connected, true) {
                return Err(ForeignError::State);
            }
        }
        self.transport
            .connect(&self.domain_state.port, self.local_gid, self.psn, peer)
            .map_err(|error| {
                self.close_with_error(None, OperationError::Flushed);
                ForeignError::Peer(error)
            })
    }

    /// Registers exactly this range of the memory pool, so that the queue pair's peer can access
    /// it.
    pub(super) fn register(
        &self,
        pool_offset: usize,
        bytes: usize,
        access: Access,
    ) -> io::Result<MemoryRegion> {
        let start_ptr = self
            .domain_state
            .pool
            .mapping()
            .base_address()
            .as_ptr()
            .wrapping_add(pool_offset);
        // SAFETY: the range belongs to a buffer, so it is inside the pool's mapping. The caller
        // keeps this link alive for as long as the region, and the link keeps the pool alive.
        unsafe {
            MemoryRegion::register(
                &self.protection_domain,
                start_ptr,
                bytes,
                ADDRESS_BASE + pool_offset as u64,
                access,
            )
        }
    }

    async fn register_shared(&self, memory: Option<&Arc<AdoptedMemory>>) -> bool {
        let Some(memory) = memory.filter(|memory| memory.is_shared()) else {
            return false;
        };
        register_in_background(memory, &self.domain_state.protection_domain, Access::Local).await
    }

    /// Posts one operation: a READ if `memory` is a `Buffer`, or a WRITE if it is a `Frozen`.
    pub(super) async fn post(
        self: &Arc<Self>,
        memory: OperationMemory,
        result_sender: ResultSender,
        bytes: usize,
        remote_address: RemoteAddress,
        immediate: Option<u32>,
    ) -> Result<(), OperationError> {
        let pool = &self.domain_state.pool;
        let (pool_offset, adopted_memory, is_valid_range) = match &memory {
            OperationMemory::Buffer(buffer) => (
                buffer.pool_offset(),
                buffer.adopted_memory(),
                pool.owns_buffer(buffer) && bytes <= buffer.len(),
            ),
            OperationMemory::Frozen(frozen) => (
                frozen.pool_offset(),
                frozen.adopted_memory(),
                pool.owns_frozen(frozen) && bytes <= frozen.len(),
            ),
        };
        let local_key = match adopted_memory {
            None => Some(self.domain_state.pool_region.local_key()),
            Some(memory) => local_key(memory, &self.domain_state.protection_domain),
        };
        // The memory pool is registered only in the shared protection domain. A queue pair with its
        // own protection domain (`PeerAccess::WriteOnly`) therefore cannot post READs or WRITEs.
        let uses_shared_protection_domain = Arc::ptr_eq(
            &self.protection_domain,
            &self.domain_state.protection_domain,
        );
        let length = u32::try_from(bytes)
            .ok()
            .filter(|_| is_valid_range && uses_shared_protection_domain);
        let length = length.ok_or(OperationError::LocalProtection)?;
        let local_buffer = LocalBuffer {
            address: ADDRESS_BASE + pool_offset as u64,
            bytes: length,
            key: local_key.ok_or(OperationError::LocalProtection)?,
        };
        let address = remote_address.address;
        let key = remote_address.key;
        let work_request_kind = match &memory {
            OperationMemory::Buffer(_) => WorkRequestKind::Read {
                local: local_buffer,
                address,
                key,
            },
            OperationMemory::Frozen(_) => WorkRequestKind::Write {
                local: local_buffer,
                address,
                key,
                immediate,
            },
        };
        self.send_queue_permits
            .acquire()
            .await
            .map_err(|_| OperationError::Flushed)?
            .forget();
        let request_id = self.add_pending_operation(memory, result_sender)?;
        let request = WorkRequest {
            id: request_id,
            signalled: true,
            kind: work_request_kind,
        };
        if self.domain_state.is_software && request.bytes() > BLOCKING_POST_THRESHOLD_BYTES {
            let is_write = matches!(request.kind, WorkRequestKind::Write { .. });
            let mut close_on_cancel_guard = CloseOnCancelGuard(is_write.then_some(&**self));
            let link = self.clone();
            let post_result =
                tokio::task::spawn_blocking(move || link.post_to_device(request)).await;
            close_on_cancel_guard.0 = None;
            return post_result.unwrap_or(Err(OperationError::Flushed));
        }
        self.post_to_device(request)
    }

    fn add_pending_operation(
        &self,
        memory: OperationMemory,
        result_sender: ResultSender,
    ) -> Result<u64, OperationError> {
        let mut state = self.state.lock();
        if state.error.is_some() || !state.is_connected {
            return Err(OperationError::Flushed);
        }
        let request_id = state.next_request_id;
        state.next_request_id = (request_id + 1) & !RECEIVE_ID_FLAG;
        state
            .pending_operations
            .insert(request_id, (memory, result_sender));
        Ok(request_id)
    }

    fn post_to_device(&self, request: WorkRequest) -> Result<(), OperationError> {
        let request_id = request.id;
        self.transport.post(request).map_err(|error| {
            tracing::debug!(%error, "failed to post an RDMA READ or WRITE");
            self.close_with_error(Some(request_id), OperationError::RetryExceeded);
            OperationError::RetryExceeded
        })
    }

    pub(super) fn post_receive(&self) -> Result<(), OperationError> {
        let mut state = self.state.lock();
        if state.error.is_some() {
            return Err(OperationError::Flushed);
        }
        if state.posted_receive_count + state.received_immediates.len() as u32
            >= OUTSTANDING_RECEIVES_MAX
        {
            return Err(OperationError::ReceiverNotReady);
        }
        self.transport
            .post_receive(RECEIVE_ID_FLAG)
            .map_err(|_| OperationError::LocalProtection)?;
        state.posted_receive_count += 1;
        Ok(())
    }

    pub(super) async fn next_immediate(&self) -> Result<ReceivedImmediate, OperationError> {
        loop {
            let notified = self.immediate_notify.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            {
                let mut state = self.state.lock();
                if let Some(immediate) = state.received_immediates.pop_front() {
                    return Ok(immediate);
                }
                if let Some(error) = state.error {
                    return Err(error);
                }
            }
            notified.await;
        }
    }

    /// Handles an event from the completion queue: rearms the queue, then processes all queued
    /// completions.
    pub(super) fn on_completion_event(&self) {
        if let Err(error) = self.transport.completion_queue().arm() {
            tracing::error!(%error, "failed to arm an RDMA completion queue");
        }
        // Drain the queue after arming it, because completions that arrived earlier raise no event.
        loop {
            // SAFETY: plain structures of numbers, for the library to fill in.
            let mut completions: [ibv_wc; POLL_BATCH_SIZE] = unsafe { zeroed() };
            let completion_count = self.transport.completion_queue().poll(&mut completions);
            completions
                .iter()
                .take(completion_count)
                .for_each(|completion| self.handle_completion(completion));
            if completion_count < POLL_BATCH_SIZE {
                return;
            }
        }
    }

    fn handle_completion(&self, completion: &ibv_wc) {
        let is_receive = completion.wr_id & RECEIVE_ID_FLAG != 0;
        if completion.status != status::IBV_WC_SUCCESS {
            return self.close_with_error(
                (!is_receive).then_some(completion.wr_id),
                error_for_status(completion.status),
            );
        }
        if is_receive {
            return self.handle_receive_completion(completion);
        }
        let pending_operation = self
            .state
            .lock()
            .pending_operations
            .remove(&completion.wr_id);
        let Some((memory, result_sender)) = pending_operation else {
            return;
        };
        self.send_queue_permits.add_permits(1);
        match (memory, result_sender) {
            (OperationMemory::Buffer(buffer), ResultSender::Buffer(sender)) => {
                drop(sender.send(Ok(buffer)));
            }
            (memory, ResultSender::WithoutBuffer(sender)) => {
                drop(memory);
                let _ = sender.send(Ok(()));
            }
            (OperationMemory::Frozen(_), ResultSender::Buffer(_)) => {}
        }
    }

    fn handle_receive_completion(&self, completion: &ibv_wc) {
        if completion.opcode != opcode::IBV_WC_RECV_RDMA_WITH_IMM {
            return self.close_with_error(None, OperationError::RemoteOperation);
        }
        // SAFETY: `imm_data` is the active union member for `IBV_WC_RECV_RDMA_WITH_IMM`.
        let value = u32::from_be(unsafe { completion.imm_data_invalidated_rkey_union.imm_data });
        {
            let mut state = self.state.lock();
            state.posted_receive_count = state.posted_receive_count.saturating_sub(1);
            state.received_immediates.push_back(ReceivedImmediate {
                value,
                bytes: completion.byte_len,
            });
        }
        self.immediate_notify.notify_waiters();
    }

    /// Closes the queue pair and fails all outstanding operations. Idempotent. After this returns,
    /// the device transfers no data for this queue pair.
    ///
    /// The operation with the id `failed_request_id` fails with `error`, and the others fail with
    /// `Flushed`. If `failed_request_id` is `None`, all fail with `error`.
    pub(super) fn close_with_error(&self, failed_request_id: Option<u64>, error: OperationError) {
        let (pending_operations, is_idle) = {
            let mut state = self.state.lock();
            let is_idle = state.error.is_none() && state.pending_operations.is_empty();
            state.error.get_or_insert(error);
            (std::mem::take(&mut state.pending_operations), is_idle)
        };
        self.send_queue_permits.close();
        self.immediate_notify.notify_waiters();
        let is_device_access_stopped = self.transport.stop(is_idle);
        for (request_id, (memory, result_sender)) in pending_operations {
            if !is_device_access_stopped {
                std::mem::forget(memory);
            }
            let is_failed_operation =
                failed_request_id.is_none_or(|failed_request_id| failed_request_id == request_id);
            result_sender.send_error(if is_failed_operation {
                error
            } else {
                OperationError::Flushed
            });
        }
    }
}

impl ForeignPair {
    /// Whether `source` can be sent in place. Registers shared memory on a blocking thread.
    pub async fn prepare_to_send(&self, source: &Frozen) -> bool {
        self.link().register_shared(source.adopted_memory()).await
    }

    /// Like [`ForeignPair::prepare_to_send`], for the destination of a READ.
    pub async fn prepare_to_receive(&self, buffer: &Buffer) -> bool {
        self.link().register_shared(buffer.adopted_memory()).await
    }
}

/// Closes the queue pair if a `Link::post` future is dropped while a blocking thread is still
/// posting its WRITE. Otherwise that WRITE could reach the peer at any later time.
struct CloseOnCancelGuard<'a>(Option<&'a Link>);

impl Drop for CloseOnCancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(link) = self.0 {
            link.close_with_error(None, OperationError::Flushed);
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.close_with_error(None, OperationError::Flushed);
        self.domain_state.remove_link(self.link_id);
    }
}

fn error_for_status(completion_status: status::Type) -> OperationError {
    match completion_status {
        status::IBV_WC_WR_FLUSH_ERR => OperationError::Flushed,
        status::IBV_WC_REM_ACCESS_ERR => OperationError::RemoteAccess,
        status::IBV_WC_RETRY_EXC_ERR => OperationError::RetryExceeded,
        status::IBV_WC_RNR_RETRY_EXC_ERR => OperationError::ReceiverNotReady,
        status::IBV_WC_LOC_LEN_ERR
        | status::IBV_WC_LOC_QP_OP_ERR
        | status::IBV_WC_LOC_PROT_ERR
        | status::IBV_WC_LOC_ACCESS_ERR => OperationError::LocalProtection,
        _ => OperationError::RemoteOperation,
    }
}

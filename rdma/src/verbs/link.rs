//! One end of a verbs connection: queued operations, posted work requests and their completions.
//!
//! Each operation becomes one or more work requests, which wait in `data_queue` until the device's
//! send queue has space. A SEND, or a WRITE with immediate data, consumes one of the peer's posted
//! receives. Such a request therefore also waits for a flow-control *credit*, which is permission
//! to consume one receive.
//!
//! There is no dedicated posting thread. Whichever thread unblocks an operation posts it
//! (`posting.rs`). See `inbound.rs` for receives and `lifecycle.rs` for teardown.
//!
//! Operations can be posted together as a chain. Only the last work request of a chain is
//! signalled, that is, generates a completion. That completion implies that the earlier requests
//! have completed too, since a queue pair completes requests in order.
//!
//! Invariant: a work request leaves `posted_requests` only on completion or when the queue pair is
//! destroyed, never because a caller stopped waiting.

mod closing;
mod inbound;
mod lifecycle;
mod posting;
mod state;
mod window;

pub(super) use inbound::DATA_RECEIVE_COUNT;

use super::binding::WindowBinding;
use super::cm::CmEndpoint;
use super::completion::{CompletionHandler, CqReservation};
use super::device::{Device, MessageSlots};
use super::ffi::MemoryWindow;
use super::message::{Bye, FRAGMENT_BYTES_MAX};
use super::queue_pair::{DeviceQueuePair, LocalBuffer};
use crate::OperationError;
use crate::engine::grants::ADDRESS_BASE;
use crate::engine::send_queue::{CompletionSender, Operation};
use crate::engine::{QueuePair, ShutdownSignal};
use crate::memory::AdoptedMemory;
use crate::verbs::sys::{ibv_wc, ibv_wc_status as status};
use bytes::Bytes;
use parking_lot::Mutex;
use state::{
    ByeState, ControlRequest, DataRequest, Phase, PostedRequestKind, QueuedRequest, State,
};
use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use std::time::Instant;
use tokio::sync::Notify;

/// Marks a work request id as that of a receive. The layout of an id is:
///
/// - Bits 0 to 30: for a receive, the index of its message buffer. For any other request, the low
///   bits of the request's number.
/// - Bit 31: this flag.
/// - Bits 32 to 63: the connection number.
const RECEIVE_FLAG: u32 = 1 << 31;

/// One end of a connection over an RDMA device. `device_qp` is the queue pair on the device. The
/// `QueuePair` holds the software state that all transports have in common.
pub(crate) struct VerbsLink {
    pub(crate) pair: QueuePair,
    pub(crate) shutdown: ShutdownSignal,
    pub(super) number: u32,
    state: Mutex<State>,
    /// Wakes the connection's background task, which handles timers and teardown (`lifecycle.rs`).
    pub(super) task_notify: Notify,
    /// When the connection's task next wakes up without being notified.
    pub(super) next_wakeup_at: Mutex<Instant>,
    weak_self: Weak<Self>,
    pub(super) device_qp: DeviceQueuePair,
    pub(super) message_slots: MessageSlots,
    pub(super) cq_reservation: CqReservation,
    /// Unbound memory windows, in the order in which they were freed. A window is reused when this
    /// end grants the peer access to another memory range.
    free_windows: Mutex<VecDeque<MemoryWindow>>,
    /// The connection's endpoint in the RDMA connection manager. Must be dropped after `device_qp`,
    /// which depends on it.
    pub(super) cm_endpoint: CmEndpoint,
    pub(super) device: Arc<Device>,
}

impl VerbsLink {
    /// Creates the link for a new queue pair. Nothing may have been posted to `device_qp` yet.
    pub(super) fn new(
        queue_pair: QueuePair,
        device: &Arc<Device>,
        cm_endpoint: CmEndpoint,
        cq_reservation: CqReservation,
        device_qp: DeviceQueuePair,
        message_slots: MessageSlots,
        initial_credits: u32,
    ) -> Arc<Self> {
        let connection_number = device.completion_handlers.allocate_connection_number();
        let link = Arc::new_cyclic(|weak_self| Self {
            pair: queue_pair,
            shutdown: ShutdownSignal::default(),
            number: connection_number,
            state: Mutex::new(State::new(initial_credits)),
            task_notify: Notify::new(),
            next_wakeup_at: Mutex::new(Instant::now()),
            weak_self: weak_self.clone(),
            device_qp,
            message_slots,
            cq_reservation,
            free_windows: Mutex::default(),
            cm_endpoint,
            device: device.clone(),
        });
        device
            .completion_handlers
            .insert(connection_number, link.downgrade());
        link
    }

    pub(crate) fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.cm_endpoint.liveness_fd()
    }

    /// Adds one send credit for each of the `receive_count` receives that the peer has newly
    /// posted.
    pub(super) fn add_credits(&self, receive_count: u16) {
        self.state.lock().send_credits += u32::from(receive_count);
    }

    pub(super) fn downgrade(&self) -> Weak<Self> {
        self.weak_self.clone()
    }

    /// Queues a chain of operations in order, and posts as many as the device's send queue has
    /// space for. Returns the last operation's sequence number.
    pub(crate) fn post(
        &self,
        chain: impl Iterator<Item = (Operation, CompletionSender)>,
    ) -> Result<u64, OperationError> {
        let mut last_sequence_number = 0;
        {
            let mut state = self.state.lock();
            let mut send_queue = self.pair.send_queue.lock();
            for (operation, completion_sender) in chain {
                let is_signalled = !matches!(completion_sender, CompletionSender::Unsignaled);
                let work_requests = self.build_work_requests(&operation);
                last_sequence_number = send_queue.push(operation, completion_sender)?;
                let request_count = work_requests.len();
                let queued_requests =
                    work_requests
                        .into_iter()
                        .enumerate()
                        .map(|(i, data_request)| QueuedRequest {
                            operation_sequence: last_sequence_number,
                            signalled: is_signalled && i + 1 == request_count,
                            data: data_request,
                        });
                state.data_queue.extend(queued_requests);
            }
        }
        self.post_queued();
        Ok(last_sequence_number)
    }

    /// Builds the work requests of an operation. The requests refer to memory that the operation
    /// owns.
    fn build_work_requests(&self, operation: &Operation) -> Vec<DataRequest> {
        let to_local_buffer =
            |offset: usize, bytes: usize, adopted_memory: Option<&Arc<AdoptedMemory>>| {
                LocalBuffer {
                    address: ADDRESS_BASE + offset as u64,
                    bytes: bytes as u32,
                    key: match adopted_memory {
                        None => self.device.region.local_key(),
                        // `register_adopted_memory` must have been called before posting. If it was
                        // not, the key is 0 and the device rejects the request.
                        Some(adopted_memory) => self
                            .device
                            .adopted_memory_local_key(adopted_memory)
                            .unwrap_or(0),
                    },
                }
            };
        match operation {
            Operation::Write {
                source,
                destination,
                immediate,
            } => {
                let source_buffer =
                    to_local_buffer(source.pool_offset(), source.len(), source.adopted_memory());
                if let Some(counters) = source.adopted_memory().and_then(|memory| memory.counters())
                {
                    counters.record_zero_copy_transfer(source.len());
                }
                vec![DataRequest::Write {
                    local: source_buffer,
                    remote: *destination,
                    immediate: *immediate,
                }]
            }
            Operation::Read { buffer, source } => {
                let destination_buffer = to_local_buffer(
                    buffer.pool_offset(),
                    source.bytes as usize,
                    buffer.adopted_memory(),
                );
                vec![DataRequest::Read {
                    local: destination_buffer,
                    remote: *source,
                }]
            }
            Operation::Send { message } if message.is_empty() => {
                vec![DataRequest::SendFragment {
                    bytes: Bytes::new(),
                    is_last: true,
                }]
            }
            Operation::Send { message } => (0..message.len())
                .step_by(FRAGMENT_BYTES_MAX)
                .map(|start| {
                    let end = message.len().min(start + FRAGMENT_BYTES_MAX);
                    DataRequest::SendFragment {
                        bytes: message.slice(start..end),
                        is_last: end == message.len(),
                    }
                })
                .collect(),
        }
    }

    /// Registers externally owned memory with the device, for an operation that is about to be
    /// posted.
    pub(crate) fn register_adopted_memory(
        &self,
        adopted_memory: &Arc<AdoptedMemory>,
    ) -> Result<(), OperationError> {
        self.device
            .get_or_register_adopted_memory(adopted_memory)
            .map(drop)
            .map_err(|_| OperationError::LocalProtection)
    }

    /// Like `register_adopted_memory`, on a blocking thread. Returns whether it succeeded.
    pub(crate) async fn register_in_background(&self, memory: &Arc<AdoptedMemory>) -> bool {
        let access = self.device.access_for(memory);
        super::host::register_in_background(memory, &self.device.protection_domain, access).await
    }

    pub(super) fn queue_window_bind(&self, binding: Arc<WindowBinding>) {
        self.state
            .lock()
            .control_queue
            .push_back(ControlRequest::BindWindow(binding));
        self.post_queued();
    }

    /// Cancels a memory window binding that has not been posted yet. Returns whether the binding
    /// was still queued.
    pub(super) fn cancel_window_bind(&self, binding: &Arc<WindowBinding>) -> bool {
        let mut state = self.state.lock();
        let is_this_binding = |request: &ControlRequest| matches!(request, ControlRequest::BindWindow(other) if Arc::ptr_eq(other, binding));
        let position = state.control_queue.iter().position(is_this_binding);
        position.is_some_and(|index| state.control_queue.remove(index).is_some())
    }

    pub(super) fn queue_credit_return(&self) {
        {
            let mut state = self.state.lock();
            if std::mem::replace(&mut state.is_credit_return_queued, true) {
                return;
            }
            state.control_queue.push_back(ControlRequest::ReturnCredits);
        }
        self.post_queued();
    }

    /// Posts a zero-length WRITE to check that the peer's device still responds. Does nothing while
    /// work requests are outstanding, since their completions would also reveal a dead peer.
    pub(super) fn probe(&self) {
        {
            let mut state = self.state.lock();
            if !state.posted_requests.is_empty() {
                return;
            }
            state.control_queue.push_back(ControlRequest::Probe);
        }
        self.post_queued();
    }

    /// Discards the work requests that have not been posted yet. If `bye` is given, queues that
    /// message as the last one of the connection. Keeps `failed_operations` alive until teardown,
    /// because the device may still access their memory.
    pub(super) fn start_closing(&self, failed_operations: Vec<Operation>, bye: Option<Bye>) {
        let mut state = self.state.lock();
        state.data_queue.clear();
        let State {
            control_queue,
            windows_to_deallocate,
            ..
        } = &mut *state;
        for request in control_queue.drain(..) {
            match request {
                ControlRequest::BindWindow(binding) => binding.mark_completed(),
                ControlRequest::InvalidateWindow(window) => windows_to_deallocate.push(window),
                ControlRequest::ReturnCredits | ControlRequest::Probe | ControlRequest::Bye(_) => {}
            }
        }
        state.failed_operations = failed_operations;
        state.phase = state.phase.later_of(Phase::Closing);
        if let Some(bye) = bye {
            state.control_queue.push_back(ControlRequest::Bye(bye));
            state.bye_state = ByeState::Pending;
        }
    }

    fn on_send_completion(&self, request_number: u32, completion_status: status::Type) {
        let is_error = completion_status != status::IBV_WC_SUCCESS;
        let mut last_completed_sequence = 0;
        let mut has_operation_failed = false;
        let mut invalidated_windows = Vec::new();
        {
            let mut state = self.state.lock();
            let completed_index = (request_number
                .wrapping_sub(state.oldest_posted_request_number as u32)
                & !RECEIVE_FLAG) as usize;
            if completed_index >= state.posted_requests.len() {
                return;
            }
            for i in 0..=completed_index {
                let Some(posted_request) = state.posted_requests.pop_front() else {
                    break;
                };
                state.oldest_posted_request_number += 1;
                let has_request_failed = is_error && i == completed_index;
                let is_failed_data_request =
                    has_request_failed && matches!(posted_request.kind, PostedRequestKind::Data);
                has_operation_failed |= is_failed_data_request;
                last_completed_sequence = last_completed_sequence.max(if is_failed_data_request {
                    posted_request.operation_sequence - 1
                } else {
                    posted_request.completes_through_sequence
                });
                invalidated_windows
                    .extend(state.release_request_resources(posted_request, !has_request_failed));
            }
        }
        invalidated_windows
            .into_iter()
            .for_each(|window| window.finish(self));
        // A SEND that was split into fragments is complete only when its last fragment has
        // completed. `last_completed_sequence` therefore excludes a partly sent message.
        self.pair
            .send_queue
            .complete_through_including_reads(last_completed_sequence);
        if is_error {
            self.on_send_failed(completion_status, has_operation_failed);
        } else {
            self.post_queued();
        }
    }
}

impl CompletionHandler for VerbsLink {
    fn complete(&self, completion: &ibv_wc) {
        let id_low_bits = completion.wr_id as u32;
        if id_low_bits & RECEIVE_FLAG != 0 {
            self.on_receive_completion((id_low_bits & !RECEIVE_FLAG) as usize, completion);
        } else {
            self.on_send_completion(id_low_bits, completion.status);
        }
    }
}

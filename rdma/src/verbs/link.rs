//! One end of a verbs connection: queued operations, posted work requests and their completions.
//!
//! Operations wait in `outbox` for space in the device's send queue and, if they consume one of the
//! peer's receives, for a credit. Any thread that finds these available posts them (`posting.rs`).
//! See `inbound.rs` for receives and `lifecycle.rs` for teardown.
//!
//! Only the last work request of a chain is signalled. Its completion covers the earlier ones,
//! since a queue pair completes in order.
//!
//! Invariant: a work request leaves `posted` only on completion or when the queue pair is
//! destroyed, never because a caller stopped waiting.

mod closing;
mod inbound;
mod lifecycle;
mod posting;
mod state;
mod window;

pub(super) use inbound::DATA_RECEIVES;

use super::binding::WindowBinding;
use super::cm::CmEndpoint;
use super::completion::{CompletionHandler, CqReservation};
use super::device::{Device, MessageSlots};
use super::ffi::MemoryWindow;
use super::message::{Bye, FRAGMENT_BYTES};
use super::queue_pair::{DeviceQueuePair, LocalBuffer};
use crate::OperationError;
use crate::engine::grants::ADDRESS_BASE;
use crate::engine::send_queue::{Completer, Operation};
use crate::engine::{QueuePair, ShutdownSignal};
use crate::memory::AdoptedMemory;
use bytes::Bytes;
use parking_lot::Mutex;
use rdma_sys::{ibv_wc, ibv_wc_status as status};
use state::{ByeState, ControlRequest, DataRequest, Phase, PostedKind, QueuedRequest, State};
use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use std::time::Instant;
use tokio::sync::Notify;

/// Marks a receive in the low half of a work request id. The other bits of that half hold a
/// receive's slot, or the low bits of a send's number.
const RECEIVE_FLAG: u32 = 1 << 31;

/// One end of a connection over a device.
pub(crate) struct VerbsLink {
    pub(crate) pair: QueuePair,
    pub(crate) shutdown: ShutdownSignal,
    pub(super) number: u32,
    state: Mutex<State>,
    /// Wakes the connection's task.
    pub(super) task_notify: Notify,
    /// When the connection's task next wakes up without being notified.
    pub(super) next_wakeup: Mutex<Instant>,
    weak_self: Weak<Self>,
    pub(super) queue_pair: DeviceQueuePair,
    pub(super) message_slots: MessageSlots,
    pub(super) cq_reservation: CqReservation,
    /// Free memory windows for future grants, least recently closed first.
    free_windows: Mutex<VecDeque<MemoryWindow>>,
    /// Dropped after the queue pair, which needs its connection manager id.
    pub(super) cm: CmEndpoint,
    pub(super) device: Arc<Device>,
}

impl VerbsLink {
    /// Wraps a newly created queue pair, to which nothing has been posted yet.
    pub(super) fn new(
        pair: QueuePair,
        device: &Arc<Device>,
        cm: CmEndpoint,
        cq_reservation: CqReservation,
        queue_pair: DeviceQueuePair,
        slots: MessageSlots,
        credits: u32,
    ) -> Arc<Self> {
        let number = device.links.allocate_number();
        let link = Arc::new_cyclic(|this| Self {
            pair,
            shutdown: ShutdownSignal::default(),
            number,
            state: Mutex::new(State::new(credits)),
            task_notify: Notify::new(),
            next_wakeup: Mutex::new(Instant::now()),
            weak_self: this.clone(),
            queue_pair,
            message_slots: slots,
            cq_reservation,
            free_windows: Mutex::default(),
            cm,
            device: device.clone(),
        });
        device.links.insert(number, link.weak());
        link
    }

    pub(crate) fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.cm.liveness_fd()
    }

    /// Records that the peer has posted `receives` more receives.
    pub(super) fn add_credits(&self, receives: u16) {
        self.state.lock().credits += u32::from(receives);
    }

    pub(super) fn weak(&self) -> Weak<Self> {
        self.weak_self.clone()
    }

    /// Queues a chain of operations in order, and posts as many as the send queue has space for.
    pub(crate) fn post(
        &self,
        chain: impl Iterator<Item = (Operation, Completer)>,
    ) -> Result<u64, OperationError> {
        let mut last_sequence = 0;
        {
            let mut state = self.state.lock();
            let mut sends = self.pair.send_queue.lock();
            for (operation, completer) in chain {
                let signalled = !matches!(completer, Completer::Unsignaled);
                let work_requests = self.build_work_requests(&operation);
                last_sequence = sends.push(operation, completer)?;
                let count = work_requests.len();
                let outgoing =
                    work_requests
                        .into_iter()
                        .enumerate()
                        .map(|(i, data)| QueuedRequest {
                            sequence: last_sequence,
                            signalled: signalled && i + 1 == count,
                            data,
                        });
                state.outbox.extend(outgoing);
            }
        }
        self.post_queued();
        Ok(last_sequence)
    }

    /// Builds the work requests of an operation. They refer to memory that the operation owns.
    fn build_work_requests(&self, operation: &Operation) -> Vec<DataRequest> {
        let local_buffer =
            |offset: usize, bytes: usize, host: Option<&Arc<AdoptedMemory>>| LocalBuffer {
                address: ADDRESS_BASE + offset as u64,
                bytes: bytes as u32,
                key: match host {
                    None => self.device.region.local_key(),
                    // `register_host_memory` registers the memory before posting; otherwise the device
                    // rejects the request.
                    Some(host) => self.device.host_key(host).unwrap_or(0),
                },
            };
        match operation {
            Operation::Write {
                source,
                destination: to,
                immediate,
            } => {
                let source_buffer =
                    local_buffer(source.pool_offset(), source.len(), source.adopted_memory());
                if let Some(host) = source.adopted_memory() {
                    host.counters().record_transfer(source.len());
                }
                vec![DataRequest::Write {
                    local: source_buffer,
                    remote: *to,
                    immediate: *immediate,
                }]
            }
            Operation::Read {
                buffer: into,
                source: from,
            } => {
                let destination_buffer = local_buffer(
                    into.pool_offset(),
                    from.bytes as usize,
                    into.adopted_memory(),
                );
                vec![DataRequest::Read {
                    local: destination_buffer,
                    remote: *from,
                }]
            }
            Operation::Send { message } if message.is_empty() => {
                vec![DataRequest::Fragment {
                    bytes: Bytes::new(),
                    is_last: true,
                }]
            }
            Operation::Send { message } => (0..message.len())
                .step_by(FRAGMENT_BYTES)
                .map(|start| {
                    let end = message.len().min(start + FRAGMENT_BYTES);
                    DataRequest::Fragment {
                        bytes: message.slice(start..end),
                        is_last: end == message.len(),
                    }
                })
                .collect(),
        }
    }

    /// Registers caller-owned memory with the device, for an operation that is about to be posted.
    pub(crate) fn register_host_memory(
        &self,
        host: &Arc<AdoptedMemory>,
    ) -> Result<(), OperationError> {
        self.device
            .host_registration(host)
            .map(drop)
            .map_err(|_| OperationError::LocalProtection)
    }

    pub(super) fn post_binding(&self, binding: Arc<WindowBinding>) {
        self.state
            .lock()
            .control_queue
            .push_back(ControlRequest::Bind(binding));
        self.post_queued();
    }

    /// Cancels a binding that has not been posted yet. Returns whether it was still queued.
    pub(super) fn cancel_binding(&self, binding: &Arc<WindowBinding>) -> bool {
        let mut state = self.state.lock();
        let is_match = |control: &ControlRequest| matches!(control, ControlRequest::Bind(other) if Arc::ptr_eq(other, binding));
        let position = state.control_queue.iter().position(is_match);
        position.is_some_and(|index| state.control_queue.remove(index).is_some())
    }

    pub(super) fn queue_credits(&self) {
        {
            let mut state = self.state.lock();
            if std::mem::replace(&mut state.credits_queued, true) {
                return;
            }
            state.control_queue.push_back(ControlRequest::Credits);
        }
        self.post_queued();
    }

    /// Checks that the peer's device still responds, with a zero-length WRITE. Skipped while work
    /// requests are outstanding, as those would reveal a failure too.
    pub(super) fn probe(&self) {
        {
            let mut state = self.state.lock();
            if !state.posted.is_empty() {
                return;
            }
            state.control_queue.push_back(ControlRequest::Probe);
        }
        self.post_queued();
    }

    /// Drops the queued work requests, and queues `bye` as the final message after those already
    /// posted.
    pub(super) fn start_closing(&self, failed_operations: Vec<Operation>, bye: Option<Bye>) {
        let mut state = self.state.lock();
        state.outbox.clear();
        let State {
            control_queue: control,
            unclosed_windows: closing,
            ..
        } = &mut *state;
        for control in control.drain(..) {
            match control {
                ControlRequest::Bind(binding) => binding.mark_completed(),
                ControlRequest::Unbind(window) => closing.push(window),
                ControlRequest::Credits | ControlRequest::Probe | ControlRequest::Bye(_) => {}
            }
        }
        state.failed_operations = failed_operations;
        state.phase = state.phase.max_of(Phase::Closing);
        if let Some(bye) = bye {
            state.control_queue.push_back(ControlRequest::Bye(bye));
            state.bye_state = ByeState::Pending;
        }
    }

    fn on_send_completion(&self, number: u32, completion_status: status::Type) {
        let is_error = completion_status != status::IBV_WC_SUCCESS;
        let (mut completed_through, mut operation_failed, mut closed_windows) =
            (0, false, Vec::new());
        {
            let mut state = self.state.lock();
            let index = (number.wrapping_sub(state.oldest_number as u32) & !RECEIVE_FLAG) as usize;
            if index >= state.posted.len() {
                return;
            }
            for i in 0..=index {
                let Some(entry) = state.posted.pop_front() else {
                    break;
                };
                state.oldest_number += 1;
                let has_failed = is_error && i == index;
                let is_failed_operation = has_failed && matches!(entry.kind, PostedKind::Data);
                operation_failed |= is_failed_operation;
                completed_through = completed_through.max(if is_failed_operation {
                    entry.sequence - 1
                } else {
                    entry.completes_through
                });
                closed_windows.extend(state.retire(entry, !has_failed));
            }
        }
        closed_windows
            .into_iter()
            .for_each(|window| window.finish(self));
        // A fragmented operation is complete only when its last fragment is.
        self.pair
            .send_queue
            .complete_placed_through(completed_through);
        if is_error {
            self.on_send_failed(completion_status, operation_failed);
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

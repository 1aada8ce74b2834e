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
use super::cm::Cm;
use super::completion::{CqReservation, HandleCompletion};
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
use state::{ByeState, Control, Data, Outgoing, Phase, PostedKind, State};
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
    pub(super) work: Notify,
    /// When the connection's task next wakes up without being notified.
    pub(super) next_wakeup: Mutex<Instant>,
    this: Weak<Self>,
    pub(super) queue_pair: DeviceQueuePair,
    pub(super) slots: MessageSlots,
    pub(super) cq_reservation: CqReservation,
    /// Free memory windows for future grants, least recently closed first.
    windows: Mutex<VecDeque<MemoryWindow>>,
    /// Dropped after the queue pair, which needs its connection manager id.
    pub(super) cm: Cm,
    pub(super) device: Arc<Device>,
}

impl VerbsLink {
    /// Wraps a newly created queue pair, to which nothing has been posted yet.
    pub(super) fn new(
        pair: QueuePair,
        device: &Arc<Device>,
        cm: Cm,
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
            work: Notify::new(),
            next_wakeup: Mutex::new(Instant::now()),
            this: this.clone(),
            queue_pair,
            slots,
            cq_reservation,
            windows: Mutex::default(),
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
        self.this.clone()
    }

    /// Queues a chain of operations in order, and posts as many as the send queue has space for.
    pub(crate) fn post(
        &self,
        chain: impl Iterator<Item = (Operation, Completer)>,
    ) -> Result<u64, OperationError> {
        let mut posted = 0;
        {
            let mut state = self.state.lock();
            let mut sends = self.pair.sends.lock();
            for (operation, completer) in chain {
                let signalled = !matches!(completer, Completer::ByNext);
                let work_requests = self.work_requests(&operation);
                posted = sends.push(operation, completer)?;
                let count = work_requests.len();
                let outgoing = work_requests
                    .into_iter()
                    .enumerate()
                    .map(|(i, data)| Outgoing {
                        sequence: posted,
                        signalled: signalled && i + 1 == count,
                        data,
                    });
                state.outbox.extend(outgoing);
            }
        }
        self.pump();
        Ok(posted)
    }

    /// Builds the work requests of an operation. They refer to memory that the operation owns.
    fn work_requests(&self, operation: &Operation) -> Vec<Data> {
        let local = |offset: usize, bytes: usize, host: Option<&Arc<AdoptedMemory>>| LocalBuffer {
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
                to,
                immediate,
            } => {
                let local = local(source.pool_offset(), source.len(), source.host());
                if let Some(host) = source.host() {
                    host.counters().record_transfer(source.len());
                }
                vec![Data::Write {
                    local,
                    to: *to,
                    immediate: *immediate,
                }]
            }
            Operation::Read { into, from } => {
                let local = local(into.pool_offset(), from.bytes as usize, into.host());
                vec![Data::Read { local, from: *from }]
            }
            Operation::Send { message } if message.is_empty() => {
                vec![Data::Fragment {
                    bytes: Bytes::new(),
                    last: true,
                }]
            }
            Operation::Send { message } => (0..message.len())
                .step_by(FRAGMENT_BYTES)
                .map(|start| {
                    let end = message.len().min(start + FRAGMENT_BYTES);
                    Data::Fragment {
                        bytes: message.slice(start..end),
                        last: end == message.len(),
                    }
                })
                .collect(),
        }
    }

    /// Registers caller-owned memory with the device, for an operation that is about to be posted.
    pub(crate) fn prepare(&self, host: &Arc<AdoptedMemory>) -> Result<(), OperationError> {
        self.device
            .host_registration(host)
            .map(drop)
            .map_err(|_| OperationError::LocalProtection)
    }

    pub(super) fn post_binding(&self, binding: Arc<WindowBinding>) {
        self.state.lock().control.push_back(Control::Bind(binding));
        self.pump();
    }

    /// Cancels a binding that has not been posted yet. Returns whether it was still queued.
    pub(super) fn cancel_binding(&self, binding: &Arc<WindowBinding>) -> bool {
        let mut state = self.state.lock();
        let is_match = |control: &Control| matches!(control, Control::Bind(other) if Arc::ptr_eq(other, binding));
        let found = state.control.iter().position(is_match);
        found.is_some_and(|index| state.control.remove(index).is_some())
    }

    pub(super) fn queue_credits(&self) {
        {
            let mut state = self.state.lock();
            if std::mem::replace(&mut state.credits_queued, true) {
                return;
            }
            state.control.push_back(Control::Credits);
        }
        self.pump();
    }

    /// Checks that the peer's device still responds, with a zero-length WRITE. Skipped while work
    /// requests are outstanding, as those would reveal a failure too.
    pub(super) fn probe(&self) {
        {
            let mut state = self.state.lock();
            if !state.posted.is_empty() {
                return;
            }
            state.control.push_back(Control::Probe);
        }
        self.pump();
    }

    /// Drops the queued work requests, and queues `bye` as the final message after those already
    /// posted.
    pub(super) fn begin_closing(&self, failed_operations: Vec<Operation>, bye: Option<Bye>) {
        let mut state = self.state.lock();
        state.outbox.clear();
        let State {
            control, closing, ..
        } = &mut *state;
        for control in control.drain(..) {
            match control {
                Control::Bind(binding) => binding.mark_completed(),
                Control::Unbind(window) => closing.push(window),
                Control::Credits | Control::Probe | Control::Bye(_) => {}
            }
        }
        state.failed_operations = failed_operations;
        state.phase = state.phase.max_of(Phase::Closing);
        if let Some(bye) = bye {
            state.control.push_back(Control::Bye(bye));
            state.bye = ByeState::Pending;
        }
    }

    fn on_send_completion(&self, number: u32, outcome: status::Type) {
        let failed = outcome != status::IBV_WC_SUCCESS;
        let (mut completed_through, mut failing, mut closed) = (0, false, Vec::new());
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
                let has_failed = failed && i == index;
                let is_failing = has_failed && matches!(entry.kind, PostedKind::Data);
                failing |= is_failing;
                completed_through = completed_through.max(if is_failing {
                    entry.sequence - 1
                } else {
                    entry.completes_through
                });
                closed.extend(state.retire(entry, !has_failed));
            }
        }
        closed.into_iter().for_each(|closing| closing.finish(self));
        // A fragmented operation is complete only when its last fragment is.
        self.pair.sends.complete_placed_through(completed_through);
        if failed {
            self.operation_failed(outcome, failing);
        } else {
            self.pump();
        }
    }
}

impl HandleCompletion for VerbsLink {
    fn complete(&self, completion: &ibv_wc) {
        let low = completion.wr_id as u32;
        if low & RECEIVE_FLAG != 0 {
            self.on_receive_completion((low & !RECEIVE_FLAG) as usize, completion);
        } else {
            self.on_send_completion(low, completion.status);
        }
    }
}

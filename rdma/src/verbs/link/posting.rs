//! Posts a connection's queued work requests to the RDMA device, in order and from one thread at a
//! time. A chain is the list of requests that one `ibv_post_send` call posts.
//!
//! Posting stops when the send queue is full or the flow-control credits run out. Each credit
//! allows this end to consume one receive that the peer has posted.
//!
//! On a software RDMA device, such as Soft-RoCE, the thread that posts a request also copies its
//! data. Large chains are therefore posted through `spawn_blocking`.
//!
//! Invariant: a work request is added to `posted_requests` before it is passed to the device.

use super::state::{
    ControlRequest, DataRequest, Phase, PostedRequest, PostedRequestKind, QueuedRequest, State,
};
use super::{RECEIVE_FLAG, VerbsLink};
use crate::verbs::message::{HEADER_BYTES, Header, Kind};
use crate::verbs::queue_pair::{
    CONTROL_REQUESTS_MAX, DATA_REQUESTS_MAX, INLINE_SEND_BYTES_MAX, LocalBuffer, WorkRequest,
    WorkRequestKind,
};
use crate::{ConnectionError, OperationError};
use std::time::Instant;

/// Maximum number of work requests per `ibv_post_send` call.
const CHAIN_LENGTH_MAX: usize = 16;
/// No further data is posted while this much is outstanding. The device executes binds and
/// invalidations in queue order, so this bounds their wait: 84 µs at 400 Gbit/s.
pub(super) const POSTED_BYTES_MAX: usize = 4 << 20;
/// On a software device, chains with more data than this are posted through `spawn_blocking`.
const BLOCKING_POST_THRESHOLD_BYTES: usize = 64 << 10;

impl VerbsLink {
    /// Posts as many queued work requests as possible, unless another thread is already posting.
    pub(super) fn post_queued(&self) {
        {
            let mut state = self.state.lock();
            if std::mem::replace(&mut state.is_posting, true) {
                return;
            }
        }
        loop {
            let mut chain = Vec::new();
            {
                let mut state = self.state.lock();
                self.build_chain(&mut state, &mut chain);
                if chain.is_empty() {
                    state.is_posting = false;
                    if state.phase != Phase::Open {
                        self.task_notify.notify_one();
                    }
                    return;
                }
            }
            let chain_bytes: usize = chain.iter().map(WorkRequest::bytes).sum();
            if self.device.is_software
                && chain_bytes > BLOCKING_POST_THRESHOLD_BYTES
                && let (Ok(runtime), Some(link)) = (
                    tokio::runtime::Handle::try_current(),
                    self.downgrade().upgrade(),
                )
            {
                runtime.spawn_blocking(move || {
                    link.post_chain(&chain);
                    link.state.lock().is_posting = false;
                    link.post_queued();
                });
                return;
            }
            self.post_chain(&chain);
        }
    }

    fn post_chain(&self, chain: &[WorkRequest]) {
        let Err(posted_count) = self.device_qp.post_requests(chain) else {
            return;
        };
        {
            // No other thread is posting, so the unposted requests are at the tail of
            // `posted_requests`.
            let mut state = self.state.lock();
            for _ in posted_count..chain.len() {
                if let Some(posted_request) = state.posted_requests.pop_back() {
                    // The request was not executed. If it was a memory window invalidation, this
                    // call adds the window to `windows_to_deallocate`, and connection teardown
                    // deallocates it.
                    drop(state.release_request_resources(posted_request, false));
                }
            }
        }
        self.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
    }

    /// Moves queued requests into `posted_requests` and `chain`, as long as the device's send queue
    /// has space.
    fn build_chain(&self, state: &mut State, chain: &mut Vec<WorkRequest>) {
        while chain.len() < CHAIN_LENGTH_MAX
            && state.phase != Phase::Closed
            && state.posted_requests.len() - state.posted_data_request_count < CONTROL_REQUESTS_MAX
            && let Some(control_request) = state.control_queue.pop_front()
        {
            let (posted_request_kind, work_request_kind) = match control_request {
                ControlRequest::BindWindow(binding) => (
                    PostedRequestKind::BindWindow(binding.clone()),
                    WorkRequestKind::BindWindow(binding),
                ),
                ControlRequest::InvalidateWindow(window) => {
                    let work_request_kind = WorkRequestKind::Invalidate { key: window.key };
                    (
                        PostedRequestKind::InvalidateWindow(window),
                        work_request_kind,
                    )
                }
                ControlRequest::ReturnCredits => {
                    state.is_credit_return_queued = false;
                    match self.take_owed_credits(state) {
                        0 => {
                            // Either an earlier SEND already returned the credits, or the
                            // application's receive queue is now full. In the latter case, the
                            // connection's background task retries once that queue has space.
                            self.task_notify.notify_one();
                            continue;
                        }
                        returned_credits => (
                            PostedRequestKind::ReturnCredits,
                            prepare_inline_send(
                                Header {
                                    kind: Kind::Credits,
                                    returned_credits,
                                },
                                &[],
                            ),
                        ),
                    }
                }
                ControlRequest::Probe => {
                    let empty_local_buffer = LocalBuffer {
                        address: 0,
                        bytes: 0,
                        key: 0,
                    };
                    (
                        PostedRequestKind::Probe,
                        WorkRequestKind::Write {
                            local: empty_local_buffer,
                            address: 0,
                            key: 0,
                            immediate: None,
                        },
                    )
                }
                ControlRequest::Bye(bye) => (
                    PostedRequestKind::Bye,
                    prepare_inline_send(
                        Header {
                            kind: Kind::Bye(bye),
                            returned_credits: 0,
                        },
                        &[],
                    ),
                ),
            };
            let posted_request = PostedRequest {
                completes_through_sequence: 0,
                operation_sequence: 0,
                send_slot: None,
                signalled: true,
                bytes: 0,
                kind: posted_request_kind,
            };
            self.record_and_append_request(state, chain, posted_request, work_request_kind);
        }
        state.credit_wait_started_at = state
            .credit_wait_started_at
            .filter(|_| state.send_credits == 0);
        // Control requests go first, so that a memory window is bound before the peer receives a
        // message that refers to it.
        while chain.len() < CHAIN_LENGTH_MAX
            && state.control_queue.is_empty()
            && state.phase == Phase::Open
            && state.posted_data_request_count < DATA_REQUESTS_MAX
// An unsignalled request frees its bytes only through a later, signalled one.
&& (state.posted_bytes < POSTED_BYTES_MAX || state.posted_requests.back().is_some_and(|last| !last.signalled))
            && let Some(queued_request) = state.data_queue.pop_front()
        {
            if let Err(queued_request) = self.try_push_data_request(state, chain, queued_request) {
                state.data_queue.push_front(queued_request);
                return;
            }
        }
    }

    fn try_push_data_request(
        &self,
        state: &mut State,
        chain: &mut Vec<WorkRequest>,
        queued_request: QueuedRequest,
    ) -> Result<(), QueuedRequest> {
        let needs_credit = match &queued_request.data {
            DataRequest::Write { immediate, .. } => immediate.is_some(),
            DataRequest::Read { .. } => false,
            DataRequest::SendFragment { .. } => true,
        };
        if needs_credit && state.send_credits == 0 {
            if state.credit_wait_started_at.is_none() {
                state.credit_wait_started_at = Some(Instant::now());
                self.task_notify.notify_one();
            }
            return Err(queued_request);
        }
        let (send_slot, work_request_kind) = match &queued_request.data {
            DataRequest::Write {
                local,
                remote,
                immediate,
            } => (
                None,
                WorkRequestKind::Write {
                    local: *local,
                    address: remote.address,
                    key: remote.key as u32,
                    immediate: *immediate,
                },
            ),
            DataRequest::Read { local, remote } => (
                None,
                WorkRequestKind::Read {
                    local: *local,
                    address: remote.address,
                    key: remote.key as u32,
                },
            ),
            DataRequest::SendFragment { bytes, is_last } => {
                let is_inline = HEADER_BYTES + bytes.len() <= INLINE_SEND_BYTES_MAX;
                let send_slot = if is_inline {
                    None
                } else {
                    state.free_send_slots.pop()
                };
                if send_slot.is_none() && !is_inline {
                    return Err(queued_request);
                }
                let header = Header {
                    kind: Kind::Fragment { is_last: *is_last },
                    returned_credits: self.take_owed_credits(state),
                };
                (
                    send_slot,
                    send_slot.map_or_else(
                        || prepare_inline_send(header, bytes),
                        |slot| self.prepare_send_from_slot(slot, header, bytes),
                    ),
                )
            }
        };
        state.send_credits -= u32::from(needs_credit);
        let operation_sequence = queued_request.operation_sequence;
        let is_last_of_operation = match &queued_request.data {
            DataRequest::SendFragment { is_last, .. } => *is_last,
            DataRequest::Write { .. } | DataRequest::Read { .. } => true,
        };
        let completes_through_sequence = if is_last_of_operation {
            operation_sequence
        } else {
            operation_sequence - 1
        };
        let posted_request = PostedRequest {
            completes_through_sequence,
            operation_sequence,
            send_slot,
            signalled: queued_request.signalled,
            bytes: match &queued_request.data {
                DataRequest::Write { local, .. } | DataRequest::Read { local, .. } => {
                    local.bytes as usize
                }
                DataRequest::SendFragment { .. } => 0,
            },
            kind: PostedRequestKind::Data,
        };
        self.record_and_append_request(state, chain, posted_request, work_request_kind);
        Ok(())
    }

    fn record_and_append_request(
        &self,
        state: &mut State,
        chain: &mut Vec<WorkRequest>,
        posted_request: PostedRequest,
        work_request_kind: WorkRequestKind,
    ) {
        let request_number =
            state.oldest_posted_request_number + state.posted_requests.len() as u64;
        state.posted_data_request_count +=
            usize::from(matches!(posted_request.kind, PostedRequestKind::Data));
        state.posted_bytes += posted_request.bytes;
        let signalled = posted_request.signalled;
        state.posted_requests.push_back(posted_request);
        let work_request_id =
            u64::from(self.number) << 32 | u64::from(request_number as u32 & !RECEIVE_FLAG);
        chain.push(WorkRequest {
            id: work_request_id,
            signalled,
            kind: work_request_kind,
        });
    }

    /// Takes the credits owed to the peer, which the caller puts in the header of an outgoing SEND.
    /// Returns 0 while the application's receive queue is full, so that the peer stops sending.
    fn take_owed_credits(&self, state: &mut State) -> u16 {
        if !self.pair.receive_queue.has_space() {
            return 0;
        }
        std::mem::take(&mut state.owed_credits) as u16
    }

    fn prepare_send_from_slot(
        &self,
        send_slot: usize,
        header: Header,
        payload: &[u8],
    ) -> WorkRequestKind {
        // SAFETY: the send slot (a registered message buffer) was taken from the free list, and
        // this request owns it until completion.
        let written_bytes = unsafe {
            self.message_slots
                .fill(send_slot, [&header.encode(), payload])
        };
        let local_buffer = LocalBuffer {
            address: self.message_slots.address(send_slot),
            bytes: written_bytes as u32,
            key: self.message_slots.local_key(),
        };
        WorkRequestKind::Send {
            local: local_buffer,
        }
    }
}

fn prepare_inline_send(header: Header, payload: &[u8]) -> WorkRequestKind {
    let mut bytes = [0; INLINE_SEND_BYTES_MAX];
    let length = HEADER_BYTES + payload.len();
    bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
    if let Some(payload_buffer) = bytes.get_mut(HEADER_BYTES..length) {
        payload_buffer.copy_from_slice(payload);
    }
    WorkRequestKind::SendInline { bytes, length }
}

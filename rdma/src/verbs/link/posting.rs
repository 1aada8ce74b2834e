//! Posts queued work requests to the device, in order and from one thread at a time, as far as send
//! queue space and credits allow.
//!
//! On a software device the post itself copies the data, so large posts run on a blocking thread.
//!
//! Invariant: a work request is added to `posted` before it is posted.

use super::state::{
    ControlRequest, DataRequest, Phase, PostedKind, PostedRequest, QueuedRequest, State,
};
use super::{RECEIVE_FLAG, VerbsLink};
use crate::verbs::message::{HEADER_BYTES, Header, Kind};
use crate::verbs::queue_pair::{
    CONTROL_REQUESTS_MAX, DATA_REQUESTS_MAX, INLINE_BYTES, LocalBuffer, WorkKind, WorkRequest,
};
use crate::{ConnectionError, OperationError};
use std::time::Instant;

/// Maximum number of work requests per post.
const CHAIN_MAX: usize = 16;
/// On a software device, posts larger than this run on a blocking thread.
const BLOCKING_POST_BYTES: usize = 64 << 10;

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
                self.take_chain(&mut state, &mut chain);
                if chain.is_empty() {
                    state.is_posting = false;
                    if state.phase != Phase::Open {
                        self.task_notify.notify_one();
                    }
                    return;
                }
            }
            let bytes: usize = chain.iter().map(WorkRequest::bytes).sum();
            if self.device.is_software
                && bytes > BLOCKING_POST_BYTES
                && let (Ok(runtime), Some(link)) =
                    (tokio::runtime::Handle::try_current(), self.weak().upgrade())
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
        let Err(posted_count) = self.queue_pair.post(chain) else {
            return;
        };
        {
            // No other thread is posting, so the unposted requests are at the tail of `posted`.
            let mut state = self.state.lock();
            for _ in posted_count..chain.len() {
                if let Some(entry) = state.posted.pop_back() {
                    // The request was not executed, so a window that it would have closed is kept
                    // until teardown.
                    drop(state.retire(entry, false));
                }
            }
        }
        self.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
    }

    /// Moves as many queued requests as the device has space for into `posted` and `chain`.
    fn take_chain(&self, state: &mut State, chain: &mut Vec<WorkRequest>) {
        while chain.len() < CHAIN_MAX
            && state.phase != Phase::Closed
            && state.posted.len() - state.posted_data_count < CONTROL_REQUESTS_MAX
            && let Some(control) = state.control_queue.pop_front()
        {
            let (kind, work) = match control {
                ControlRequest::Bind(binding) => {
                    (PostedKind::Bind(binding.clone()), WorkKind::Bind(binding))
                }
                ControlRequest::Unbind(window) => {
                    let work = WorkKind::Invalidate { key: window.key };
                    (PostedKind::Unbind(window), work)
                }
                ControlRequest::Credits => {
                    state.credits_queued = false;
                    match self.take_owed_credits(state) {
                        0 => {
                            // The receive queue may have filled since the credits became due. The
                            // connection's task returns them when it has space.
                            self.task_notify.notify_one();
                            continue;
                        }
                        credits => (
                            PostedKind::Credits,
                            inline_send(
                                Header {
                                    kind: Kind::Credits,
                                    credits,
                                },
                                &[],
                            ),
                        ),
                    }
                }
                ControlRequest::Probe => {
                    let local = LocalBuffer {
                        address: 0,
                        bytes: 0,
                        key: 0,
                    };
                    (
                        PostedKind::Probe,
                        WorkKind::Write {
                            local,
                            address: 0,
                            key: 0,
                            immediate: None,
                        },
                    )
                }
                ControlRequest::Bye(bye) => (
                    PostedKind::Bye,
                    inline_send(
                        Header {
                            kind: Kind::Bye(bye),
                            credits: 0,
                        },
                        &[],
                    ),
                ),
            };
            let entry = PostedRequest {
                completes_through: 0,
                sequence: 0,
                slot: None,
                signalled: true,
                kind,
            };
            self.push_request(state, chain, entry, work);
        }
        state.blocked_since = state.blocked_since.filter(|_| state.credits == 0);
        // Control requests go first: a message must not arrive before the window that it refers to
        // is open.
        while chain.len() < CHAIN_MAX
            && state.control_queue.is_empty()
            && state.phase == Phase::Open
            && state.posted_data_count < DATA_REQUESTS_MAX
            && let Some(outgoing) = state.outbox.pop_front()
        {
            if let Err(outgoing) = self.take_data(state, chain, outgoing) {
                state.outbox.push_front(outgoing);
                return;
            }
        }
    }

    fn take_data(
        &self,
        state: &mut State,
        chain: &mut Vec<WorkRequest>,
        outgoing: QueuedRequest,
    ) -> Result<(), QueuedRequest> {
        let needs_credit = match &outgoing.data {
            DataRequest::Write { immediate, .. } => immediate.is_some(),
            DataRequest::Read { .. } => false,
            DataRequest::Fragment { .. } => true,
        };
        if needs_credit && state.credits == 0 {
            if state.blocked_since.is_none() {
                state.blocked_since = Some(Instant::now());
                self.task_notify.notify_one();
            }
            return Err(outgoing);
        }
        let (slot, work) = match &outgoing.data {
            DataRequest::Write {
                local,
                remote: to,
                immediate,
            } => (
                None,
                WorkKind::Write {
                    local: *local,
                    address: to.address,
                    key: to.key as u32,
                    immediate: *immediate,
                },
            ),
            DataRequest::Read {
                local,
                remote: from,
            } => (
                None,
                WorkKind::Read {
                    local: *local,
                    address: from.address,
                    key: from.key as u32,
                },
            ),
            DataRequest::Fragment {
                bytes,
                is_last: last,
            } => {
                let is_inline = HEADER_BYTES + bytes.len() <= INLINE_BYTES;
                let slot = if is_inline {
                    None
                } else {
                    state.free_send_slots.pop()
                };
                if slot.is_none() && !is_inline {
                    return Err(outgoing);
                }
                let header = Header {
                    kind: Kind::Fragment { last: *last },
                    credits: self.take_owed_credits(state),
                };
                (
                    slot,
                    slot.map_or_else(
                        || inline_send(header, bytes),
                        |slot| self.stage_send(slot, header, bytes),
                    ),
                )
            }
        };
        state.credits -= u32::from(needs_credit);
        let sequence = outgoing.sequence;
        let is_last = match &outgoing.data {
            DataRequest::Fragment { is_last: last, .. } => *last,
            DataRequest::Write { .. } | DataRequest::Read { .. } => true,
        };
        let completes_through = if is_last { sequence } else { sequence - 1 };
        let entry = PostedRequest {
            completes_through,
            sequence,
            slot,
            signalled: outgoing.signalled,
            kind: PostedKind::Data,
        };
        self.push_request(state, chain, entry, work);
        Ok(())
    }

    fn push_request(
        &self,
        state: &mut State,
        chain: &mut Vec<WorkRequest>,
        entry: PostedRequest,
        work: WorkKind,
    ) {
        let number = state.oldest_number + state.posted.len() as u64;
        state.posted_data_count += usize::from(matches!(entry.kind, PostedKind::Data));
        let signalled = entry.signalled;
        state.posted.push_back(entry);
        let id = u64::from(self.number) << 32 | u64::from(number as u32 & !RECEIVE_FLAG);
        chain.push(WorkRequest {
            id,
            signalled,
            work,
        });
    }

    /// Takes the credits to piggyback on an outgoing SEND. Returns 0 while the receive queue is
    /// full.
    fn take_owed_credits(&self, state: &mut State) -> u16 {
        if !self.pair.receive_queue.has_space() {
            return 0;
        }
        std::mem::take(&mut state.owed_credits) as u16
    }

    fn stage_send(&self, slot: usize, header: Header, payload: &[u8]) -> WorkKind {
        // SAFETY: the slot was free, and this request owns it until completion.
        let bytes = unsafe { self.message_slots.fill(slot, [&header.encode(), payload]) };
        let local = LocalBuffer {
            address: self.message_slots.address(slot),
            bytes: bytes as u32,
            key: self.message_slots.local_key(),
        };
        WorkKind::Send { local }
    }
}

fn inline_send(header: Header, payload: &[u8]) -> WorkKind {
    let mut bytes = [0; INLINE_BYTES];
    let length = HEADER_BYTES + payload.len();
    bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
    if let Some(rest) = bytes.get_mut(HEADER_BYTES..length) {
        rest.copy_from_slice(payload);
    }
    WorkKind::SendInline { bytes, length }
}

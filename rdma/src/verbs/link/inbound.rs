//! Handling of incoming operations and failed completions.
//!
//! A receive is copied out and reposted immediately, but its credit is returned only while the
//! connection's user keeps up. A peer can therefore fill the receive queue and use up its credits,
//! and must then wait.
//!
//! The device reports a denied access to the responder only by flushing its receives. So if a queue
//! pair is in the error state although no local operation failed, a request from the peer caused
//! it.

use super::state::{Phase, State};
use super::{RECEIVE_FLAG, VerbsLink};
use crate::engine::receive_queue::Received;
use crate::verbs::device::RECEIVE_SLOTS;
use crate::verbs::message::{Bye, Header, Kind, SLOT_BYTES};
use crate::verbs::queue_pair::LocalBuffer;
use crate::{ConnectionError, OperationError};
use bytes::Bytes;
use rdma_sys::{ibv_wc, ibv_wc_opcode as opcode, ibv_wc_status as status};
use std::io;

/// Number of receives available to messages and immediates, and so the peer's initial credits.
pub(in crate::verbs) const DATA_RECEIVES: u32 = 64;
/// Credits are returned after at most this many receives have been consumed. The receives beyond
/// `DATA_RECEIVES` cover what a peer may send without credits: `DATA_RECEIVES / CREDIT_BATCH`
/// credit messages, and its `Bye`.
const CREDIT_BATCH: u32 = 16;
const _: () = assert!(DATA_RECEIVES / CREDIT_BATCH + 1 < RECEIVE_SLOTS as u32 - DATA_RECEIVES);

enum Arrival {
    /// A fragment that is not the last.
    Fragment,
    Complete(Received),
    Bye(Bye),
    CreditsOnly,
}

/// Counts a receive that the peer consumed; returns `None` if the peer had no credit for it. Since
/// receives are reposted immediately, only this check bounds how much a peer can make us buffer.
fn use_credit(state: &mut State) -> Option<()> {
    state.owed_credits += 1;
    (state.owed_credits <= DATA_RECEIVES).then_some(())
}

impl VerbsLink {
    /// Posts all receives. Called before the connection is established.
    pub(in crate::verbs) fn post_receives(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        for slot in 0..RECEIVE_SLOTS {
            self.post_receive(&mut state, slot)?;
        }
        Ok(())
    }

    fn post_receive(&self, state: &mut State, slot: usize) -> io::Result<()> {
        let id = u64::from(self.number) << 32 | u64::from(RECEIVE_FLAG | slot as u32);
        let local = LocalBuffer {
            address: self.message_slots.address(slot),
            bytes: SLOT_BYTES as u32,
            key: self.message_slots.local_key(),
        };
        self.queue_pair.post_receive(id, local)?;
        state.posted_receives += 1;
        Ok(())
    }

    /// Handles the completion of a receive.
    pub(super) fn on_receive_completion(&self, slot: usize, completion: &ibv_wc) {
        if completion.status != status::IBV_WC_SUCCESS {
            self.state.lock().posted_receives -= 1;
            return self.on_receive_failed(completion.status);
        }
        let (arrival, credits) = {
            let mut state = self.state.lock();
            state.posted_receives -= 1;
            let parsed = self.parse_receive(&mut state, slot, completion);
            if state.phase != Phase::Closed
                && let Err(error) = self.post_receive(&mut state, slot)
            {
                tracing::warn!(%error, "failed to post a receive to the RDMA device");
            }
            match parsed {
                Some(parsed) => parsed,
                None => {
                    drop(state);
                    return self.reject(OperationError::RemoteOperation);
                }
            }
        };
        let is_data = !matches!(arrival, Arrival::CreditsOnly);
        match arrival {
            Arrival::Complete(received) if self.pair.error().is_none() => {
                self.pair.receive_queue.push(received);
            }
            Arrival::Bye(bye) => self.on_peer_bye(bye),
            Arrival::Complete(_) | Arrival::Fragment | Arrival::CreditsOnly => {}
        }
        if is_data {
            self.return_credits();
        }
        if credits > 0 {
            self.post_queued();
        }
    }

    /// Parses a receive slot into its content and piggybacked credits. Returns `None` on a protocol
    /// violation.
    fn parse_receive(
        &self,
        state: &mut State,
        slot: usize,
        completion: &ibv_wc,
    ) -> Option<(Arrival, u32)> {
        if completion.opcode == opcode::IBV_WC_RECV_RDMA_WITH_IMM {
            // SAFETY: a completion with immediate data has this member set.
            let value =
                u32::from_be(unsafe { completion.imm_data_invalidated_rkey_union.imm_data });
            use_credit(state)?;
            let bytes = completion.byte_len;
            return Some((Arrival::Complete(Received::Immediate { value, bytes }), 0));
        }
        // SAFETY: the receive has completed, and is reposted only after this function returns.
        let bytes = unsafe {
            self.message_slots
                .received(slot, completion.byte_len as usize)
        };
        let (header, payload) = Header::decode(bytes)?;
        let credits = u32::from(header.credits);
        state.credits += credits;
        if state.credits > u32::from(u16::MAX) {
            return None;
        }
        let arrival = match header.kind {
            Kind::Credits => Arrival::CreditsOnly,
            Kind::Bye(bye) => Arrival::Bye(bye),
            Kind::Fragment { last } => {
                use_credit(state)?;
                if state.partial_message.len() + payload.len() > self.pair.message_bytes_max() {
                    return None;
                }
                if last && state.partial_message.is_empty() {
                    Arrival::Complete(Received::Message(Bytes::copy_from_slice(payload)))
                } else {
                    state.partial_message.extend_from_slice(payload);
                    match last {
                        true => Arrival::Complete(Received::Message(
                            std::mem::take(&mut state.partial_message).into(),
                        )),
                        false => Arrival::Fragment,
                    }
                }
            }
        };
        Some((arrival, credits))
    }

    /// Returns credits to the peer once there are enough to justify a SEND, provided that the
    /// receive queue has space.
    pub(super) fn return_credits(&self) {
        if self.state.lock().owed_credits < CREDIT_BATCH {
            return;
        }
        if self.pair.receive_queue.has_space() {
            self.queue_credits();
        } else {
            // The connection's task returns them when the receive queue has space.
            self.task_notify.notify_one();
        }
    }

    /// Returns whether credits are due but waiting for space in the receive queue.
    pub(super) fn owes_credits(&self) -> bool {
        let state = self.state.lock();
        state.owed_credits >= CREDIT_BATCH && !state.credits_queued
    }

    fn on_peer_bye(&self, bye: Bye) {
        match bye {
            Bye::Closed => self.fail(ConnectionError::PeerClosed, OperationError::Flushed),
            Bye::SenderError(error) => {
                self.fail(ConnectionError::Rejected(error), OperationError::Flushed);
            }
            Bye::ReceiverError(error) => self.fail(ConnectionError::Operation(error), error),
        }
    }

    /// Fails the connection after a violation by the peer.
    fn reject(&self, error: OperationError) {
        self.fail(ConnectionError::Rejected(error), OperationError::Flushed);
    }

    fn on_receive_failed(&self, completion_status: status::Type) {
        match completion_status {
            status::IBV_WC_WR_FLUSH_ERR | status::IBV_WC_REM_ACCESS_ERR => self.on_flushed(),
            _ => self.reject(OperationError::RemoteOperation),
        }
        self.task_notify.notify_one();
    }

    /// Handles a failed send. `is_operation` is true if it belonged to an operation, which is then
    /// the oldest outstanding one.
    pub(super) fn on_send_failed(&self, completion_status: status::Type, is_operation: bool) {
        let error = match completion_status {
            status::IBV_WC_WR_FLUSH_ERR => {
                self.on_flushed();
                self.task_notify.notify_one();
                return;
            }
            status::IBV_WC_REM_ACCESS_ERR => OperationError::RemoteAccess,
            status::IBV_WC_RETRY_EXC_ERR => OperationError::RetryExceeded,
            status::IBV_WC_RNR_RETRY_EXC_ERR => OperationError::ReceiverNotReady,
            status::IBV_WC_LOC_LEN_ERR
            | status::IBV_WC_LOC_QP_OP_ERR
            | status::IBV_WC_LOC_PROT_ERR
            | status::IBV_WC_LOC_ACCESS_ERR
            | status::IBV_WC_MW_BIND_ERR => OperationError::LocalProtection,
            _ => OperationError::RemoteOperation,
        };
        let reason = match error {
            OperationError::RetryExceeded => ConnectionError::PeerGone,
            error => ConnectionError::Operation(error),
        };
        self.fail(
            reason,
            if is_operation {
                error
            } else {
                OperationError::Flushed
            },
        );
        self.task_notify.notify_one();
    }

    /// Handles a flush: the queue pair is in the error state. If no local operation failed, the
    /// device rejected a request from the peer.
    fn on_flushed(&self) {
        self.reject(OperationError::RemoteAccess);
    }
}

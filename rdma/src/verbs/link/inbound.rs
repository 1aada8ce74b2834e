//! Handles incoming operations and failed completions.
//!
//! Each posted receive has its own message buffer, called a slot. Received data is copied out of
//! the slot, and the receive is reposted immediately.
//!
//! The peer spends one flow-control credit for each receive that it consumes. Messages wait in
//! `receive_queue` until the application reads them. This end returns credits only while that queue
//! has space. If the application falls behind, the peer runs out of credits and must wait.
//!
//! When the local device denies the peer access to memory, it flushes the posted receives.
//! So if receives are flushed although no local operation has failed, the peer caused the error,
//! unless the device has reported a fault of its own (`events.rs`).

use super::state::{Phase, State};
use super::{RECEIVE_FLAG, VerbsLink};
use crate::engine::receive_queue::Received;
use crate::verbs::device::RECEIVE_SLOT_COUNT;
use crate::verbs::message::{Bye, Header, Kind, SLOT_BYTES};
use crate::verbs::queue_pair::LocalBuffer;
use crate::verbs::sys::{ibv_wc, ibv_wc_opcode as opcode, ibv_wc_status as status};
use crate::{ConnectionError, OperationError};
use bytes::Bytes;
use std::io;

/// Number of posted receives that the peer may use for message fragments and immediate data. This
/// is also the peer's initial number of credits.
pub(in crate::verbs) const DATA_RECEIVE_COUNT: u32 = 64;
/// Credits are returned to the peer once it has consumed this many receives.
///
/// Two kinds of message need no credit: a credit return, and the connection's final message
/// (`Bye`). Both use spare receives, which are posted in addition to `DATA_RECEIVE_COUNT`. Up to
/// `DATA_RECEIVE_COUNT / CREDIT_RETURN_THRESHOLD` credit returns can be in flight.
const CREDIT_RETURN_THRESHOLD: u32 = 16;
const _: () = assert!(
    DATA_RECEIVE_COUNT / CREDIT_RETURN_THRESHOLD + 1
        < RECEIVE_SLOT_COUNT as u32 - DATA_RECEIVE_COUNT
);

enum ParsedReceive {
    NonFinalFragment,
    Complete(Received),
    Bye(Bye),
    CreditsOnly,
}

/// Charges the peer one credit for a receive that it consumed. Returns `None` if the peer had no
/// credit left. Receives are reposted immediately, so only this check limits how much data this end
/// buffers for the peer.
fn charge_peer_credit(state: &mut State) -> Option<()> {
    state.owed_credits += 1;
    (state.owed_credits <= DATA_RECEIVE_COUNT).then_some(())
}

impl VerbsLink {
    /// Must be called before the connection is established.
    pub(in crate::verbs) fn post_all_receives(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        for slot_index in 0..RECEIVE_SLOT_COUNT {
            self.post_receive(&mut state, slot_index)?;
        }
        Ok(())
    }

    fn post_receive(&self, state: &mut State, slot_index: usize) -> io::Result<()> {
        let request_id = u64::from(self.number) << 32 | u64::from(RECEIVE_FLAG | slot_index as u32);
        let local_buffer = LocalBuffer {
            address: self.message_slots.address(slot_index),
            bytes: SLOT_BYTES as u32,
            key: self.message_slots.local_key(),
        };
        self.device_qp.post_receive(request_id, local_buffer)?;
        state.posted_receive_count += 1;
        Ok(())
    }

    pub(super) fn on_receive_completion(&self, slot_index: usize, completion: &ibv_wc) {
        if completion.status != status::IBV_WC_SUCCESS {
            self.state.lock().posted_receive_count -= 1;
            return self.on_receive_failed(completion.status);
        }
        let (parsed_receive, received_credits) = {
            let mut state = self.state.lock();
            state.posted_receive_count -= 1;
            let parse_result = self.parse_receive(&mut state, slot_index, completion);
            if state.phase != Phase::Closed
                && let Err(error) = self.post_receive(&mut state, slot_index)
            {
                tracing::warn!(%error, "failed to post a receive to the RDMA device");
            }
            match parse_result {
                Some(parsed) => parsed,
                None => {
                    drop(state);
                    return self.reject_peer(OperationError::RemoteOperation);
                }
            }
        };
        let may_owe_credits = !matches!(parsed_receive, ParsedReceive::CreditsOnly);
        match parsed_receive {
            ParsedReceive::Complete(received) if self.pair.error().is_none() => {
                self.pair.receive_queue.push(received);
            }
            ParsedReceive::Bye(bye) => self.on_peer_bye(bye),
            ParsedReceive::Complete(_)
            | ParsedReceive::NonFinalFragment
            | ParsedReceive::CreditsOnly => {}
        }
        if may_owe_credits {
            self.return_credits_if_due();
        }
        if received_credits > 0 {
            self.post_queued();
        }
    }

    /// Parses a completed receive. Returns its content and the number of credits piggybacked on it.
    /// Returns `None` on a protocol violation.
    fn parse_receive(
        &self,
        state: &mut State,
        slot_index: usize,
        completion: &ibv_wc,
    ) -> Option<(ParsedReceive, u32)> {
        if completion.opcode == opcode::IBV_WC_RECV_RDMA_WITH_IMM {
            // SAFETY: a completion with immediate data has this member set.
            let value =
                u32::from_be(unsafe { completion.imm_data_invalidated_rkey_union.imm_data });
            charge_peer_credit(state)?;
            let bytes = completion.byte_len;
            return Some((
                ParsedReceive::Complete(Received::Immediate { value, bytes }),
                0,
            ));
        }
        // SAFETY: the receive has completed, and is reposted only after this function returns.
        let bytes = unsafe {
            self.message_slots
                .received_data(slot_index, completion.byte_len as usize)
        };
        let (header, payload) = Header::decode(bytes)?;
        let received_credits = u32::from(header.returned_credits);
        state.send_credits += received_credits;
        if state.send_credits > u32::from(u16::MAX) {
            return None;
        }
        let parsed_receive = match header.kind {
            Kind::Credits => ParsedReceive::CreditsOnly,
            Kind::Bye(bye) => ParsedReceive::Bye(bye),
            Kind::Fragment { is_last } => {
                charge_peer_credit(state)?;
                if state.partial_incoming_message.len() + payload.len()
                    > self.pair.message_bytes_max()
                {
                    return None;
                }
                if is_last && state.partial_incoming_message.is_empty() {
                    ParsedReceive::Complete(Received::Message(Bytes::copy_from_slice(payload)))
                } else {
                    state.partial_incoming_message.extend_from_slice(payload);
                    match is_last {
                        true => ParsedReceive::Complete(Received::Message(
                            std::mem::take(&mut state.partial_incoming_message).into(),
                        )),
                        false => ParsedReceive::NonFinalFragment,
                    }
                }
            }
        };
        Some((parsed_receive, received_credits))
    }

    /// Returns credits to the peer if at least `CREDIT_RETURN_THRESHOLD` are owed and the receive
    /// queue has space.
    pub(super) fn return_credits_if_due(&self) {
        if self.state.lock().owed_credits < CREDIT_RETURN_THRESHOLD {
            return;
        }
        if self.pair.receive_queue.has_space() {
            self.queue_credit_return();
        } else {
            // The connection's task returns the credits once the receive queue has space.
            self.task_notify.notify_one();
        }
    }

    /// Returns whether enough credits are owed to justify a credit return, but none is queued yet.
    /// This happens while the receive queue is full.
    pub(super) fn is_credit_return_overdue(&self) -> bool {
        let state = self.state.lock();
        state.owed_credits >= CREDIT_RETURN_THRESHOLD && !state.is_credit_return_queued
    }

    fn on_peer_bye(&self, bye: Bye) {
        match bye {
            Bye::Closed => self.fail(ConnectionError::PeerClosed, OperationError::Flushed),
            Bye::SenderOperationFailed(error) => {
                self.fail(ConnectionError::Rejected(error), OperationError::Flushed);
            }
            Bye::RecipientOperationRejected(error) => {
                self.fail(ConnectionError::Operation(error), error);
            }
        }
    }

    /// Fails the connection because the peer violated the protocol or its access rights.
    fn reject_peer(&self, error: OperationError) {
        self.fail(ConnectionError::Rejected(error), OperationError::Flushed);
    }

    fn on_receive_failed(&self, completion_status: status::Type) {
        match completion_status {
            status::IBV_WC_WR_FLUSH_ERR | status::IBV_WC_REM_ACCESS_ERR => self.on_flushed(),
            _ => self.reject_peer(OperationError::RemoteOperation),
        }
        self.task_notify.notify_one();
    }

    /// Handles a failed work request on the send queue.
    ///
    /// `has_operation_failed` is true if the request belongs to an operation of the application.
    /// That operation is always the oldest outstanding one. The flag is false for a control
    /// request, such as a memory window bind or a credit return.
    pub(super) fn on_send_failed(
        &self,
        completion_status: status::Type,
        has_operation_failed: bool,
    ) {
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
            if has_operation_failed {
                error
            } else {
                OperationError::Flushed
            },
        );
        self.task_notify.notify_one();
    }

    /// Handles a flushed work request, which shows that the queue pair is in the error state. Does
    /// nothing if the connection has already failed. Otherwise the device must have rejected a
    /// request from the peer, so the connection fails with `RemoteAccess`.
    fn on_flushed(&self) {
        self.reject_peer(OperationError::RemoteAccess);
    }
}

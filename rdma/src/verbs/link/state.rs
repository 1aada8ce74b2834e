//! The mutable state of an RDMA connection (a link), which one lock protects.
//!
//! An operation is a READ, WRITE or message that the application submits. It is carried out by one
//! or more data work requests. Control work requests manage the connection itself, for example by
//! returning flow-control credits.
//!
//! Invariant: `posted_requests` is in posting order, and its entries have consecutive request
//! numbers.

use super::closing::ClosingWindow;
use crate::Remote;
use crate::engine::send_queue::Operation;
use crate::verbs::binding::WindowBinding;
use crate::verbs::device::{RECEIVE_SLOT_COUNT, SEND_SLOT_COUNT};
use crate::verbs::message::Bye;
use crate::verbs::queue_pair::LocalBuffer;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Debug)]
pub(super) enum Phase {
    Open,
    /// Only the `Bye` (the connection's final message) may still be posted.
    Closing,
    /// Nothing may be posted.
    Closed,
}

pub(super) struct State {
    pub(super) phase: Phase,
    pub(super) data_queue: VecDeque<QueuedRequest>,
    pub(super) control_queue: VecDeque<ControlRequest>,
    pub(super) posted_requests: VecDeque<PostedRequest>,
    /// The request number of the first entry of `posted_requests`.
    pub(super) oldest_posted_request_number: u64,
    pub(super) posted_data_request_count: usize,
    /// Total length of the READs and WRITEs in `posted_requests`.
    pub(super) posted_bytes: usize,
    /// Whether a thread is posting. That thread also posts any requests queued meanwhile.
    pub(super) is_posting: bool,
    pub(super) free_send_slots: Vec<usize>,
    /// Flow-control credits. Each credit allows this end to consume one of the receives that the
    /// peer has posted.
    pub(super) send_credits: u32,
    /// Credits still to be returned to the peer, one for each local receive that the peer has
    /// consumed.
    pub(super) owed_credits: u32,
    pub(super) is_credit_return_queued: bool,
    /// When the oldest queued operation started to wait for a credit. Set only while nothing else
    /// blocks that operation.
    pub(super) credit_wait_started_at: Option<Instant>,
    /// Number of receives posted to the device.
    pub(super) posted_receive_count: usize,
    pub(super) partial_incoming_message: Vec<u8>,
    pub(super) bye_state: ByeState,
    /// Failed operations. The device may still access their memory, so they are held until the
    /// queue pair is destroyed.
    pub(super) failed_operations: Vec<Operation>,
    /// Memory windows that the device did not invalidate before the connection ended. Teardown
    /// deallocates them instead.
    pub(super) windows_to_deallocate: Vec<ClosingWindow>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ByeState {
    None,
    Pending,
    Sent,
}

/// A work request that has not been posted to the device yet.
pub(super) struct QueuedRequest {
    pub(super) operation_sequence: u64,
    /// Whether the device must report this request's completion. Of the requests that the
    /// application submits together, only the last is signalled.
    pub(super) signalled: bool,
    pub(super) data: DataRequest,
}

pub(super) enum DataRequest {
    Write {
        local: LocalBuffer,
        remote: Remote,
        immediate: Option<u32>,
    },
    Read {
        local: LocalBuffer,
        remote: Remote,
    },
    SendFragment {
        bytes: Bytes,
        is_last: bool,
    },
}

pub(super) enum ControlRequest {
    BindWindow(Arc<WindowBinding>),
    InvalidateWindow(ClosingWindow),
    ReturnCredits,
    Probe,
    Bye(Bye),
}

/// A work request that is outstanding on the device.
pub(super) struct PostedRequest {
    /// Once this request completes, so have all operations up to this sequence number.
    pub(super) completes_through_sequence: u64,
    pub(super) operation_sequence: u64,
    pub(super) send_slot: Option<usize>,
    /// Whether the device reports this request's completion. That completion implies that all
    /// earlier requests have completed too.
    pub(super) signalled: bool,
    /// Length of a READ or WRITE; 0 for other requests.
    pub(super) bytes: usize,
    pub(super) kind: PostedRequestKind,
}

pub(super) enum PostedRequestKind {
    Data,
    BindWindow(Arc<WindowBinding>),
    InvalidateWindow(ClosingWindow),
    ReturnCredits,
    Probe,
    Bye,
}

impl State {
    pub(super) fn new(initial_credits: u32) -> Self {
        Self {
            phase: Phase::Open,
            data_queue: VecDeque::new(),
            control_queue: VecDeque::new(),
            posted_requests: VecDeque::new(),
            oldest_posted_request_number: 0,
            posted_data_request_count: 0,
            posted_bytes: 0,
            is_posting: false,
            free_send_slots: (RECEIVE_SLOT_COUNT..RECEIVE_SLOT_COUNT + SEND_SLOT_COUNT).collect(),
            send_credits: initial_credits,
            owed_credits: 0,
            is_credit_return_queued: false,
            credit_wait_started_at: None,
            posted_receive_count: 0,
            partial_incoming_message: Vec::new(),
            bye_state: ByeState::None,
            failed_operations: Vec::new(),
            windows_to_deallocate: Vec::new(),
        }
    }

    /// Returns whether the device has no outstanding work requests or receives, and no thread is
    /// posting.
    pub(super) fn is_drained(&self) -> bool {
        self.posted_requests.is_empty() && self.posted_receive_count == 0 && !self.is_posting
    }

    /// Returns whether the device will still report the completion of any data request. Requests
    /// posted after the last signalled one are ignored, because they produce no completion.
    pub(super) fn expects_operation_completion(&self) -> bool {
        let mut requests_up_to_last_signalled = self
            .posted_requests
            .iter()
            .rev()
            .skip_while(|posted_request| !posted_request.signalled);
        requests_up_to_last_signalled
            .any(|posted_request| matches!(posted_request.kind, PostedRequestKind::Data))
    }
}

impl State {
    /// Releases the resources of a work request that has completed or could not be posted. If the
    /// request invalidated a memory window, returns that window. The caller must then call
    /// `ClosingWindow::finish` on it, without holding the state lock.
    pub(super) fn release_request_resources(
        &mut self,
        posted_request: PostedRequest,
        was_executed: bool,
    ) -> Option<ClosingWindow> {
        self.free_send_slots.extend(posted_request.send_slot);
        self.posted_bytes -= posted_request.bytes;
        match posted_request.kind {
            PostedRequestKind::Data => self.posted_data_request_count -= 1,
            PostedRequestKind::BindWindow(binding) => binding.mark_completed(),
            PostedRequestKind::InvalidateWindow(window) if was_executed => return Some(window),
            PostedRequestKind::InvalidateWindow(window) => self.windows_to_deallocate.push(window),
            PostedRequestKind::ReturnCredits | PostedRequestKind::Probe => {}
            PostedRequestKind::Bye => self.bye_state = ByeState::Sent,
        }
        None
    }

    /// Takes all memory windows that are still waiting to be invalidated. Call this after the
    /// connection has ended, when the device executes no more invalidations.
    pub(super) fn take_windows_to_deallocate(&mut self) -> Vec<ClosingWindow> {
        let queued_windows = std::mem::take(&mut self.control_queue)
            .into_iter()
            .filter_map(|request| match request {
                ControlRequest::InvalidateWindow(window) => Some(window),
                // The bind request was never posted. Mark it as completed, to unblock any thread
                // that waits for it.
                ControlRequest::BindWindow(binding) => {
                    binding.mark_completed();
                    None
                }
                ControlRequest::ReturnCredits | ControlRequest::Probe | ControlRequest::Bye(_) => {
                    None
                }
            });
        std::mem::take(&mut self.windows_to_deallocate)
            .into_iter()
            .chain(queued_windows)
            .collect()
    }
}

impl Phase {
    pub(super) fn later_of(self, other: Self) -> Self {
        if self < other { other } else { self }
    }
}

//! The state of a connection: what waits to be posted, what the device has, credits, and the phase. Kept under one lock.
//!
//! Invariant: `posted` is in the order of posting; `oldest` numbers its first entry.

use super::closing::ClosingWindow;
use crate::Remote;
use crate::engine::send_queue::Operation;
use crate::verbs::binding::WindowBinding;
use crate::verbs::device::{RECEIVE_SLOTS, SEND_SLOTS};
use crate::verbs::message::Bye;
use crate::verbs::queue_pair::LocalBuffer;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

/// Where a connection stands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Debug)]
pub(super) enum Phase {
    Open,
    /// Only the last word may still be posted.
    Closing,
    /// Nothing is posted any more.
    Closed,
}

pub(super) struct State {
    pub(super) phase: Phase,
    pub(super) outbox: VecDeque<Outgoing>,
    pub(super) control: VecDeque<Control>,
    pub(super) posted: VecDeque<Posted>,
    /// The number of the oldest entry of `posted`.
    pub(super) oldest: u64,
    pub(super) posted_data: usize,
    /// A thread is posting; it takes what is added meanwhile.
    pub(super) posting: bool,
    pub(super) free_slots: Vec<usize>,
    /// Receives of the peer that may be consumed.
    pub(super) credits: u32,
    /// Receives of ours that were consumed and that the peer has not been told of.
    pub(super) owed: u32,
    pub(super) credits_queued: bool,
    /// Since when the oldest operation has waited for nothing but a credit.
    pub(super) blocked_since: Option<Instant>,
    /// Receives that the device has.
    pub(super) receives: usize,
    pub(super) assembling: Vec<u8>,
    pub(super) bye: ByeState,
    /// What failed operations hold until the queue pair is gone.
    pub(super) held: Vec<Operation>,
    /// Windows that the device has not closed before the connection ended.
    pub(super) closing: Vec<ClosingWindow>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ByeState {
    None,
    Pending,
    Sent,
}

/// A work request that waits, with the operation that it belongs to.
pub(super) struct Outgoing {
    pub(super) sequence: u64,
    /// The last of its chain.
    pub(super) signalled: bool,
    pub(super) data: Data,
}

pub(super) enum Data {
    Write { local: LocalBuffer, to: Remote, immediate: Option<u32> },
    Read { local: LocalBuffer, from: Remote },
    Fragment { bytes: Bytes, last: bool },
}

pub(super) enum Control {
    Bind(Arc<WindowBinding>),
    Unbind(ClosingWindow),
    Credits,
    Probe,
    Bye(Bye),
}

/// A work request that the device has.
pub(super) struct Posted {
    /// Operations up to this one are complete when it is.
    pub(super) through: u64,
    pub(super) sequence: u64,
    pub(super) slot: Option<usize>,
    /// The device tells when it has completed, and with it all before.
    pub(super) signalled: bool,
    pub(super) kind: PostedKind,
}

pub(super) enum PostedKind {
    Data,
    Bind(Arc<WindowBinding>),
    Unbind(ClosingWindow),
    Credits,
    Probe,
    Bye,
}

impl State {
    pub(super) fn new(credits: u32) -> Self {
        Self {
            phase: Phase::Open,
            outbox: VecDeque::new(),
            control: VecDeque::new(),
            posted: VecDeque::new(),
            oldest: 0,
            posted_data: 0,
            posting: false,
            free_slots: (RECEIVE_SLOTS..RECEIVE_SLOTS + SEND_SLOTS).collect(),
            credits,
            owed: 0,
            credits_queued: false,
            blocked_since: None,
            receives: 0,
            assembling: Vec::new(),
            bye: ByeState::None,
            held: Vec::new(),
            closing: Vec::new(),
        }
    }

    /// Nothing of ours is with the device.
    pub(super) fn is_drained(&self) -> bool {
        self.posted.is_empty() && self.receives == 0 && !self.posting
    }

    /// Whether the device will tell what became of an operation. Of those behind the last signalled request it tells nothing.
    pub(super) fn awaits_operation(&self) -> bool {
        let mut reported = self.posted.iter().rev().skip_while(|entry| !entry.signalled);
        reported.any(|entry| matches!(entry.kind, PostedKind::Data))
    }
}

impl State {
    /// Gives back what a work request held that the device has no longer. A window that it has closed is the caller's to finish, without the
    /// lock.
    pub(super) fn retire(&mut self, entry: Posted, is_executed: bool) -> Option<ClosingWindow> {
        self.free_slots.extend(entry.slot);
        match entry.kind {
            PostedKind::Data => self.posted_data -= 1,
            PostedKind::Bind(binding) => binding.mark_completed(),
            PostedKind::Unbind(closing) if is_executed => return Some(closing),
            PostedKind::Unbind(closing) => self.closing.push(closing),
            PostedKind::Credits | PostedKind::Probe => {}
            PostedKind::Bye => self.bye = ByeState::Sent,
        }
        None
    }

    /// Windows that nobody will close any more.
    pub(super) fn take_unclosed_windows(&mut self) -> Vec<ClosingWindow> {
        let waiting = std::mem::take(&mut self.control).into_iter().filter_map(|control| match control {
            Control::Unbind(closing) => Some(closing),
            // The device never had it: nobody is to wait for it.
            Control::Bind(binding) => {
                binding.mark_completed();
                None
            }
            Control::Credits | Control::Probe | Control::Bye(_) => None,
        });
        std::mem::take(&mut self.closing).into_iter().chain(waiting).collect()
    }
}

impl Phase {
    pub(super) fn max_of(self, other: Self) -> Self {
        if self < other { other } else { self }
    }
}

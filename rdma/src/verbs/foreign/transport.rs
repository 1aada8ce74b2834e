//! What moves the bytes of a link: a queue pair of its own that is connected once, or one that is lent to it and reaches a target by itself.

use super::super::ffi::CompletionQueue;
use super::super::queue_pair::WorkRequest;
use super::initiator_pool::InitiatorLease;
use super::port::{Gid, Port};
use super::queue_pair::ManualQueuePair;
use crate::foreign::PairAddress;
use std::io;

pub(super) enum Transport {
    /// Before its queue.
    Rc(ManualQueuePair, CompletionQueue),
    Dc(InitiatorLease),
}

impl Transport {
    pub(super) fn number(&self) -> u32 {
        match self {
            Self::Rc(pair, _) => pair.number(),
            Self::Dc(lease) => lease.initiator.queue_pair.number(),
        }
    }

    pub(super) fn queue(&self) -> &CompletionQueue {
        match self {
            Self::Rc(_, queue) => queue,
            Self::Dc(lease) => &lease.initiator.queue,
        }
    }

    /// Whether it needs no other end to be connected to.
    pub(super) fn is_connected(&self) -> bool {
        matches!(self, Self::Dc(_))
    }

    /// May wait for the network to say where the other end is.
    pub(super) fn connect(&self, port: &Port, gid: Gid, psn: u32, peer: &PairAddress) -> io::Result<()> {
        match self {
            Self::Rc(pair, _) => pair.connect(port, gid, psn, peer),
            Self::Dc(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Posts one request. What it names stays the pending operation's until its completion.
    pub(super) fn post(&self, request: WorkRequest) -> io::Result<()> {
        match self {
            Self::Rc(pair, _) => pair.post(request),
            Self::Dc(lease) => lease.post(&request),
        }
    }

    /// Posts a receive for immediate data, without memory.
    pub(super) fn post_receive(&self, id: u64) -> io::Result<()> {
        match self {
            Self::Rc(pair, _) => pair.post_receive(id),
            Self::Dc(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Ends it. When it returns true, nothing is moved for this link any more, in either direction. `is_idle`: nothing was outstanding, and nothing
    /// has failed.
    pub(super) fn end(&self, is_idle: bool) -> bool {
        match self {
            Self::Rc(pair, _) => pair.destroy(),
            Self::Dc(lease) if is_idle => {
                lease.initiator.queue_pair.set_idle();
                true
            }
            Self::Dc(lease) => lease.initiator.queue_pair.reset(),
        }
    }
}

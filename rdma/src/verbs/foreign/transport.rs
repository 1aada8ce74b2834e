//! A link's transport: its own RC queue pair, which is connected once, or a leased DC initiator,
//! which reaches its target on demand.

use super::super::ffi::CompletionQueue;
use super::super::queue_pair::WorkRequest;
use super::initiator_pool::InitiatorLease;
use super::port::{Gid, Port};
use super::queue_pair::ManualQueuePair;
use crate::foreign::QueuePairAddress;
use std::io;

pub(super) enum Transport {
    /// The queue pair comes first, since it must be dropped before its queue.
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

    /// Returns whether the transport is usable without `connect`.
    pub(super) fn is_connected(&self) -> bool {
        matches!(self, Self::Dc(_))
    }

    /// May block on address resolution.
    pub(super) fn connect(
        &self,
        port: &Port,
        gid: Gid,
        psn: u32,
        peer: &QueuePairAddress,
    ) -> io::Result<()> {
        match self {
            Self::Rc(pair, _) => pair.connect(port, gid, psn, peer),
            Self::Dc(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Posts one request. The pending operation owns its memory until it completes.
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

    /// Stops the transport. If this returns true, no more data moves for the link in either
    /// direction. `is_idle` means that nothing was outstanding and nothing has failed.
    pub(super) fn stop(&self, is_idle: bool) -> bool {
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

//! The two kinds of queue pair that can reach a third-party client. A reliable connected (RC) queue
//! pair belongs to one connection (`Link`), and is connected once. A dynamically connected (DC)
//! queue pair, called an initiator, is leased from a pool for one transfer. It connects to the
//! remote endpoint on demand.

use super::super::ffi::CompletionQueue;
use super::super::queue_pair::WorkRequest;
use super::initiator_pool::InitiatorLease;
use super::port::{Gid, Port};
use super::queue_pair::ManualQueuePair;
use crate::foreign::QueuePairAddress;
use std::io;

pub(super) enum Transport {
    /// The queue pair comes first, since it must be dropped before its completion queue.
    Rc(ManualQueuePair, CompletionQueue),
    Dc(InitiatorLease),
}

impl Transport {
    pub(super) fn number(&self) -> u32 {
        match self {
            Self::Rc(queue_pair, _) => queue_pair.number(),
            Self::Dc(lease) => lease.initiator.queue_pair.number(),
        }
    }

    pub(super) fn completion_queue(&self) -> &CompletionQueue {
        match self {
            Self::Rc(_, completion_queue) => completion_queue,
            Self::Dc(lease) => &lease.initiator.completion_queue,
        }
    }

    /// Returns whether the transport is usable without `connect`.
    pub(super) fn starts_connected(&self) -> bool {
        matches!(self, Self::Dc(_))
    }

    /// Connects an RC queue pair to `peer`; fails for a DC initiator. May block on address
    /// resolution.
    pub(super) fn connect(
        &self,
        port: &Port,
        local_gid: Gid,
        initial_psn: u32,
        peer: &QueuePairAddress,
    ) -> io::Result<()> {
        match self {
            Self::Rc(queue_pair, _) => queue_pair.connect(port, local_gid, initial_psn, peer),
            Self::Dc(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Posts one request. The caller must keep the request's memory alive until it completes.
    pub(super) fn post(&self, request: WorkRequest) -> io::Result<()> {
        match self {
            Self::Rc(queue_pair, _) => queue_pair.post(request),
            Self::Dc(lease) => lease.post(&request),
        }
    }

    /// Posts a receive without a buffer, to accept immediate data.
    pub(super) fn post_receive(&self, request_id: u64) -> io::Result<()> {
        match self {
            Self::Rc(queue_pair, _) => queue_pair.post_receive(request_id),
            Self::Dc(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Destroys an RC queue pair, or ends a DC initiator's transfer. Returns true if the device is
    /// guaranteed to move no more data for this connection in either direction.
    ///
    /// `is_idle` means that no operation is outstanding and none has failed. An idle DC initiator
    /// needs no reset.
    pub(super) fn stop(&self, is_idle: bool) -> bool {
        match self {
            Self::Rc(queue_pair, _) => queue_pair.destroy(),
            Self::Dc(lease) if is_idle => {
                lease.initiator.queue_pair.set_idle();
                true
            }
            Self::Dc(lease) => lease.initiator.queue_pair.reset_or_destroy(),
        }
    }
}

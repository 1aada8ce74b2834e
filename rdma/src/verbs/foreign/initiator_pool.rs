//! The DC initiators of a domain: made when they are wanted, up to a bound, and lent to one transfer at a time. A device that has work for a second
//! target waits until the first has acknowledged all of its own, so that transfers which shared one would wait for each other.
//!
//! Invariant: an initiator returns when nobody takes completions for the transfer any more, so that none is taken for another's.

use super::super::ffi::{CompletionQueue, ProtectionDomain};
use super::super::queue_pair::WorkRequest;
use super::address::Destination;
use super::initiator::InitiatorQueuePair;
use super::port::Port;
use crate::foreign::ForeignError;
use parking_lot::Mutex;
use rdma_sys::ibv_wc;
use std::io;
use std::mem::zeroed;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Transfers at once; more wait for a place. A user of a gateway has half of them at most.
const TRANSFERS_MAX: usize = 512;
/// Completions taken at a time.
const BATCH: usize = 8;

/// See the module.
pub(super) struct InitiatorPool {
    free: Mutex<Vec<Arc<Initiator>>>,
    pub(super) permits: Arc<Semaphore>,
}

/// The queue pair before its queue, and both before their domain.
pub(super) struct Initiator {
    pub(super) queue_pair: InitiatorQueuePair,
    pub(super) queue: CompletionQueue,
    pub(super) _domain: Arc<ProtectionDomain>,
    /// What the channel tells of the queue.
    pub(super) number: usize,
}

/// An initiator as one transfer has it.
pub(super) struct InitiatorLease {
    pub(super) initiator: Arc<Initiator>,
    to: Destination,
    pool: Arc<InitiatorPool>,
    _permit: OwnedSemaphorePermit,
}

impl Default for InitiatorPool {
    fn default() -> Self {
        Self { free: Mutex::default(), permits: Arc::new(Semaphore::new(TRANSFERS_MAX)) }
    }
}

impl InitiatorPool {
    /// One that is free, or is made now, for a transfer that has this place.
    pub(super) fn lease(
        self: &Arc<Self>,
        create: impl FnOnce() -> Result<Initiator, ForeignError>,
        port: &Port,
        to: Destination,
        permit: OwnedSemaphorePermit,
    ) -> Result<InitiatorLease, ForeignError> {
        let free = self.free.lock().pop();
        let initiator = match free {
            Some(initiator) => initiator,
            None => Arc::new(create()?),
        };
        initiator.activate(port).map_err(ForeignError::Device)?;
        Ok(InitiatorLease { initiator, to, pool: self.clone(), _permit: permit })
    }
}

impl Initiator {
    fn activate(&self, port: &Port) -> io::Result<()> {
        // SAFETY: plain structures of numbers, for the library to fill in.
        let mut stale: [ibv_wc; BATCH] = unsafe { zeroed() };
        while self.queue.poll(&mut stale) > 0 {}
        // After what the last transfer has left: that would ring before anybody listens, and the queue rings once.
        self.queue.arm()?;
        self.queue_pair.activate(port)
    }
}

impl InitiatorLease {
    /// Posts one READ or WRITE.
    pub(super) fn post(&self, request: &WorkRequest) -> io::Result<()> {
        self.initiator.queue_pair.post(request, &self.to)
    }
}

impl Drop for InitiatorLease {
    fn drop(&mut self) {
        if self.initiator.queue_pair.is_usable() {
            self.pool.free.lock().push(self.initiator.clone());
        }
    }
}

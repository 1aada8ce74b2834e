//! A pool of dynamically connected (DC) initiators. An initiator is an RDMA queue pair that can
//! reach any remote DC endpoint (a DC target). Each `ForeignDomain`, which serves third-party
//! clients, has one pool. Initiators are created on demand, up to a limit.
//!
//! Each initiator is leased to one transfer at a time. Transfers that shared an initiator would
//! block each other, because an initiator switches to another DC target only after the previous
//! target has acknowledged all requests.
//!
//! Invariant: an initiator returns to the pool only after its transfer has stopped polling for
//! completions, so no completion is attributed to the wrong transfer.

use super::super::ffi::{CompletionQueue, ProtectionDomain};
use super::super::queue_pair::WorkRequest;
use super::address::DcDestination;
use super::initiator::InitiatorQueuePair;
use super::port::Port;
use crate::foreign::ForeignError;
use crate::verbs::sys::ibv_wc;
use parking_lot::Mutex;
use std::io;
use std::mem::zeroed;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent transfers; further transfers wait. The gateway separately limits
/// each S3 user to half this many transfers.
const TRANSFERS_MAX: usize = 512;
/// Maximum number of completions fetched per poll.
const POLL_BATCH_SIZE: usize = 8;

pub(super) struct InitiatorPool {
    free_initiators: Mutex<Vec<Arc<Initiator>>>,
    pub(super) transfer_permits: Arc<Semaphore>,
}

/// A DC queue pair with its own completion queue. Field order matters: the queue pair must be
/// dropped before its completion queue, and both before their protection domain.
pub(super) struct Initiator {
    pub(super) queue_pair: InitiatorQueuePair,
    pub(super) completion_queue: CompletionQueue,
    pub(super) _protection_domain: Arc<ProtectionDomain>,
    /// Id of the `Link` of each transfer that leases this initiator. The completion channel also
    /// tags the events of this initiator's completion queue with this id.
    pub(super) number: usize,
}

/// An initiator leased to one transfer.
pub(super) struct InitiatorLease {
    pub(super) initiator: Arc<Initiator>,
    destination: DcDestination,
    pool: Arc<InitiatorPool>,
    _permit: OwnedSemaphorePermit,
}

impl Default for InitiatorPool {
    fn default() -> Self {
        Self {
            free_initiators: Mutex::default(),
            transfer_permits: Arc::new(Semaphore::new(TRANSFERS_MAX)),
        }
    }
}

impl InitiatorPool {
    /// Leases a free initiator, or creates one, for the transfer that holds `permit`.
    pub(super) fn lease(
        self: &Arc<Self>,
        create_initiator: impl FnOnce() -> Result<Initiator, ForeignError>,
        port: &Port,
        destination: DcDestination,
        permit: OwnedSemaphorePermit,
    ) -> Result<InitiatorLease, ForeignError> {
        let free_initiator = self.free_initiators.lock().pop();
        let initiator = match free_initiator {
            Some(initiator) => initiator,
            None => Arc::new(create_initiator()?),
        };
        initiator.activate(port).map_err(ForeignError::Device)?;
        Ok(InitiatorLease {
            initiator,
            destination,
            pool: self.clone(),
            _permit: permit,
        })
    }
}

impl Initiator {
    fn activate(&self, port: &Port) -> io::Result<()> {
        // SAFETY: plain structures of numbers, for the library to fill in.
        let mut stale_completions: [ibv_wc; POLL_BATCH_SIZE] = unsafe { zeroed() };
        while self.completion_queue.poll(&mut stale_completions) > 0 {}
        // Arm the queue only after draining it, because arming requests just one event. Otherwise a
        // leftover completion from the previous transfer could use up that event before the new
        // transfer listens for it.
        self.completion_queue.arm()?;
        self.queue_pair.activate(port)
    }
}

impl InitiatorLease {
    /// Posts one READ or WRITE.
    pub(super) fn post(&self, request: &WorkRequest) -> io::Result<()> {
        self.initiator.queue_pair.post(request, &self.destination)
    }
}

impl Drop for InitiatorLease {
    fn drop(&mut self) {
        if self.initiator.queue_pair.is_usable() {
            self.pool
                .free_initiators
                .lock()
                .push(self.initiator.clone());
        }
    }
}

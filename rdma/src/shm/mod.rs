//! The `shm` provider: connects processes on one host through shared memory that each end exports
//! read-only.
//!
//! Each end exports one **control block** ([`control`]) per connection, with a ring of its posted
//! descriptors and counters of the peer's operations that it has executed. It also exports its
//! **pool**, which all its connections share. The peer maps both read-only from sealed memfds, so
//! neither end can modify or truncate memory that the other relies on. A Unix socket passes the
//! file descriptors after both ends have authenticated with the cluster key, and closes when the
//! peer dies for any reason.
//!
//! - WRITE: the responder checks the grant and copies from the initiator's pool. This takes one
//!   copy, and an initiator whose grant was revoked can never touch the destination, however late
//!   it runs.
//! - READ: the responder checks the grant and pins the immutable bytes. The initiator copies them
//!   from the responder's pool and reports that it is done, which unpins them. This takes one copy;
//!   the pin also ends if the initiator dies.
//! - SEND: the message travels in the ring.
//!
//! Limits: a peer can *read* the rest of the pool. Peers of one pool must trust each other with its
//! contents, so an external client gets its own domain. A hostile peer can also make the eventfd
//! that it shares with us block.
//!
//! Peer memory is never read twice: a descriptor is copied out, then validated, then used. A
//! malicious peer harms only itself.
//!
//! An eventfd is signalled only if the other end has announced that it is sleeping, and at most
//! once per sleep. A completion signals the eventfd only if the completion is awaited.
//!
//! Invariant: memory that the peer may be copying from is not reused until the operation completes,
//! the peer reports that it has stopped, or the peer is dead.
#![allow(unsafe_code)] // `control` and `peer` map and copy from a peer's memory.

mod control;
pub(crate) mod descriptor;
mod eventfd;
mod initiator;
mod peer;
mod reactor;
mod setup;
mod tests;

use crate::engine::send_queue::Operation;
use crate::engine::{QueuePair, ShutdownSignal};
use crate::{ConnectionError, OperationError};
use control::{ControlWord, OwnControl, PeerControl};
use eventfd::{Doorbell, WakeEvent};
use initiator::RingProducer;
use parking_lot::Mutex;
use peer::PeerMapping;
pub(crate) use setup::{ExportedFds, accept, bind, connect, read_request, write_reject};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::net::UnixStream;
use tokio::sync::Notify;

/// One end of a connection over shared memory.
pub(crate) struct ShmLink {
    pub(crate) queue_pair: QueuePair,
    pub(crate) shutdown: ShutdownSignal,
    own_control: OwnControl,
    peer_control: PeerControl,
    peer_pool: PeerMapping,
    /// Wakes us.
    wake_event: WakeEvent,
    /// Wakes the peer.
    doorbell: Doorbell,
    /// Used only to detect the peer's hangup.
    socket: UnixStream,
    ring: Mutex<RingProducer>,
    /// Number of our operations whose completions we have processed.
    reaped_count: AtomicU64,
    /// Memory of failed operations that the peer may still be copying from.
    quarantine: Mutex<Vec<Operation>>,
    failure_notify: Notify,
}

impl ShmLink {
    fn start(
        queue_pair: QueuePair,
        own_control: OwnControl,
        wake_event: WakeEvent,
        peer: setup::PeerResources,
        socket: UnixStream,
    ) -> Arc<Self> {
        let setup::PeerResources {
            control,
            pool,
            doorbell,
        } = peer;
        let link = Arc::new(Self {
            queue_pair,
            shutdown: ShutdownSignal::default(),
            own_control,
            peer_control: control,
            peer_pool: pool,
            wake_event,
            doorbell,
            socket,
            ring: Mutex::default(),
            reaped_count: AtomicU64::new(0),
            quarantine: Mutex::default(),
            failure_notify: Notify::new(),
        });
        tokio::spawn(reactor::run(link.clone()));
        link
    }

    pub(crate) fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Enters the error state. The buffers of outstanding WRITEs are quarantined until the reactor
    /// knows that the peer has stopped.
    pub(crate) fn fail(&self, reason: ConnectionError, oldest_operation_error: OperationError) {
        let Some(mut quarantined_operations) = self.queue_pair.fail(reason, oldest_operation_error)
        else {
            return;
        };
        quarantined_operations.retain(|operation| matches!(operation, Operation::Write { .. }));
        self.quarantine.lock().extend(quarantined_operations);
        self.own_control
            .store(ControlWord::Closed, control::CLOSING);
        self.doorbell.ring_always();
        self.failure_notify.notify_one();
    }
}

impl Drop for ShmLink {
    /// The reactor normally empties the quarantine. If the runtime shut down first, a live peer may
    /// still be copying, so the buffers are leaked.
    fn drop(&mut self) {
        let quarantined_operations = std::mem::take(self.quarantine.get_mut());
        if !quarantined_operations.is_empty()
            && self.peer_control.load(ControlWord::Closed) != control::STOPPED
        {
            tracing::warn!(
                operations = quarantined_operations.len(),
                "leaking quarantined memory: the peer may still be accessing it"
            );
            std::mem::forget(quarantined_operations);
        }
    }
}

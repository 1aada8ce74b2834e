//! The `shm` transport, which connects processes on one host through shared memory. Each end can
//! write only its own memory, and maps the peer's memory read-only.
//!
//! Each end shares one **control block** ([`control`]) per connection. The block holds a ring of
//! descriptors for the operations that this end has posted. It also counts the peer's operations
//! that this end has executed. Each end also shares its memory **pool**, which is the same for all
//! its connections. At each end, a task called the **reactor** serves the connection.
//!
//! The control block and the pool are sealed memfds, so neither end can modify or truncate memory
//! that the other relies on. The file descriptors are passed over a Unix socket, after both ends
//! have authenticated with the cluster key. The socket closes when the peer dies for any reason.
//!
//! The *initiator* posts an operation, and the *responder* executes it. A WRITE or READ copies its
//! data only once.
//!
//! - WRITE: the responder checks the grant and copies from the initiator's pool. Because the
//!   responder does the copy, even a stalled initiator cannot touch the destination after its grant
//!   is revoked.
//! - READ: the responder checks the grant and pins the requested bytes, which are immutable. The
//!   initiator copies them from the responder's pool. The responder unpins them when the initiator
//!   reports that it is done, or dies.
//! - SEND: the message travels in the ring.
//!
//! Limitations: a peer can *read* the whole pool, not only granted ranges. All peers of one pool
//! must therefore be trusted with its contents. For this reason, each external client gets its own
//! `Domain`, with a separate pool. A hostile peer can also make this end block in a write to the
//! peer's eventfd.
//!
//! Peer memory is never read twice. A descriptor is first copied out, and the copy is validated and
//! used. A peer that changes its memory meanwhile harms only itself.
//!
//! Each end wakes the other through an eventfd. It does so only if the other end has announced that
//! it is sleeping, and at most once per sleep. A completion causes a wake-up only if the initiator
//! has asked for one.
//!
//! Invariant: memory that the peer may be copying from is not reused until the operation completes,
//! the peer reports that it has stopped, or the peer is dead.
#![allow(unsafe_code)] // `control` and `peer` map and copy from a peer's memory.

mod control;
pub(crate) mod descriptor;
mod eventfd;
mod exports;
mod initiator;
mod peer;
mod reactor;
mod setup;
mod tests;

use crate::engine::send_queue::Operation;
use crate::engine::{QueuePair, ShutdownSignal};
use crate::setup::Role;
use crate::{ConnectionError, OperationError};
use control::{ControlWord, LocalControlBlock, PeerControlBlock};
use eventfd::{Doorbell, WakeEvent};
use initiator::RingProducer;
use parking_lot::Mutex;
use peer::PeerMapping;
pub(crate) use setup::{SetupFds, accept, bind_socket, connect, receive_request, send_rejection};
use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::net::UnixStream;
use tokio::sync::Notify;

/// One end of a connection over shared memory.
pub(crate) struct ShmLink {
    pub(crate) queue_pair: QueuePair,
    pub(crate) shutdown: ShutdownSignal,
    own_control: LocalControlBlock,
    peer_control: PeerControlBlock,
    peer_pool: PeerMapping,
    /// Wakes this end's reactor.
    wake_event: WakeEvent,
    /// Wakes the peer's reactor.
    doorbell: Doorbell,
    /// The Unix socket to the peer. It carries the memfds of exports (immutable buffers outside the
    /// pool), and closes when the peer exits.
    socket: UnixStream,
    /// The token and memfd of each received export that has not been mapped yet. The token is a
    /// random id that the sender chose. This field is `None` at the end that accepted the
    /// connection, because that end discards exports.
    received_exports: Mutex<Option<VecDeque<(u64, OwnedFd)>>>,
    ring_producer: Mutex<RingProducer>,
    /// Number of this end's operations whose completions have been processed (reaped).
    reaped_count: AtomicU64,
    /// Failed WRITEs, kept because the peer may still be copying from their buffers.
    quarantined_operations: Mutex<Vec<Operation>>,
    failure_notify: Notify,
}

impl ShmLink {
    fn start(
        queue_pair: QueuePair,
        mut own_control: LocalControlBlock,
        wake_event: WakeEvent,
        peer_resources: setup::PeerResources,
        socket: UnixStream,
        role: Role,
    ) -> Arc<Self> {
        own_control.close_file();
        let setup::PeerResources {
            control,
            pool,
            doorbell,
        } = peer_resources;
        let link = Arc::new(Self {
            queue_pair,
            shutdown: ShutdownSignal::default(),
            own_control,
            peer_control: control,
            peer_pool: pool,
            wake_event,
            doorbell,
            socket,
            received_exports: Mutex::new(matches!(role, Role::Initiator).then(VecDeque::new)),
            ring_producer: Mutex::default(),
            reaped_count: AtomicU64::new(0),
            quarantined_operations: Mutex::default(),
            failure_notify: Notify::new(),
        });
        tokio::spawn(reactor::run_reactor(link.clone()));
        link
    }

    pub(crate) fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Puts the connection in the error state. The buffers of outstanding WRITEs move to
    /// `quarantined_operations`. They are not reused until the reactor knows that the peer has
    /// stopped copying from them.
    pub(crate) fn fail(&self, reason: ConnectionError, oldest_operation_error: OperationError) {
        let Some(mut failed_operations) = self
            .queue_pair
            .enter_error_state(reason, oldest_operation_error)
        else {
            return;
        };
        failed_operations.retain(|operation| matches!(operation, Operation::Write { .. }));
        self.quarantined_operations.lock().extend(failed_operations);
        self.own_control
            .store(ControlWord::CloseState, control::CLOSING);
        self.doorbell.ring_unconditionally();
        self.failure_notify.notify_one();
    }
}

impl Drop for ShmLink {
    /// Leaks any quarantined buffers that a live peer may still be copying from. This happens only
    /// if the runtime shut down before the reactor could free them.
    fn drop(&mut self) {
        let quarantined_operations = std::mem::take(self.quarantined_operations.get_mut());
        if !quarantined_operations.is_empty()
            && self.peer_control.load(ControlWord::CloseState) != control::PEER_ACCESS_STOPPED
        {
            tracing::warn!(
                operations = quarantined_operations.len(),
                "leaking the buffers of a closed shm connection: the peer may still be reading them"
            );
            std::mem::forget(quarantined_operations);
        }
    }
}

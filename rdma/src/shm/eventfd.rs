//! The eventfds with which the two ends of a shared-memory connection wake each other's reactor
//! (the task that serves the connection).

use super::control::{ControlWord, PeerControlBlock};
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering, fence};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Wakes the reactor of this end.
pub(super) struct WakeEvent {
    event_fd: AsyncFd<OwnedFd>,
}

impl WakeEvent {
    pub(super) fn new() -> io::Result<Self> {
        let event_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self {
            // SAFETY: the `AsyncFd` now owns the eventfd, and nothing else closes or replaces it.
            event_fd: unsafe { AsyncFd::register_with_interest(event_fd, Interest::READABLE)? },
        })
    }

    /// Waits for a wake-up, which may be spurious.
    ///
    /// The eventfd's counter is never read, which saves a system call per wake-up. That is safe,
    /// because edge-triggered epoll reports every write, and the counter would take over 500 years
    /// to overflow.
    pub(super) async fn wait(&self) {
        if let Ok(mut ready_guard) = self.event_fd.readable().await {
            ready_guard.clear_ready();
        }
    }

    /// Returns the file descriptor, to pass to the peer.
    pub(super) fn file(&self) -> BorrowedFd<'_> {
        self.event_fd.as_fd()
    }
}

/// Wakes the peer's reactor. To *ring* the doorbell is to write to the peer's eventfd.
pub(super) struct Doorbell {
    event_fd: OwnedFd,
    /// The peer's sleep counter (`ControlWord::SleepCounter`) when this end last woke the peer.
    sleep_counter_when_rung: AtomicU64,
}

impl Doorbell {
    pub(super) fn new(event_fd: OwnedFd) -> Self {
        Self {
            event_fd,
            sleep_counter_when_rung: AtomicU64::new(0),
        }
    }

    /// Wakes the peer if it is asleep, at most once per sleep. The peer's sleep counter is odd
    /// while it sleeps.
    ///
    /// No wake-up is lost. This end publishes new work, executes a memory fence, and then loads the
    /// peer's sleep counter. The peer stores its sleep counter, executes a memory fence, and then
    /// checks for work again. At least one of the two ends therefore sees the other's store.
    pub(super) fn ring_if_asleep(&self, peer_control: &PeerControlBlock) {
        fence(Ordering::SeqCst);
        let sleep_counter = peer_control.load(ControlWord::SleepCounter);
        if sleep_counter & 1 == 1
            && self
                .sleep_counter_when_rung
                .swap(sleep_counter, Ordering::Relaxed)
                != sleep_counter
        {
            self.ring_unconditionally();
        }
    }

    pub(super) fn ring_unconditionally(&self) {
        // Ignore errors: a full or invalid eventfd harms only the peer.
        let _ = rustix::io::write(&self.event_fd, &1u64.to_ne_bytes());
    }
}

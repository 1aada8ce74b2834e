//! The lifecycle of a connection: its task waits for events that neither an operation nor a completion reports, and tears it down in
//! order.
//!
//! The order: the last message and what was posted before it, for a moment; the disconnect, which moves the queue pair to its error
//! state; the flush of all that the device still has; the windows of grants; the queue pair; then what operations held, and the
//! id. A flush that does not end is cut short by destroying the queue pair, after which the device touches nothing either.
//!
//! Invariant: memory of operations is let go only after the queue pair is gone.

use super::VerbsLink;
use super::state::{ByeState, Phase, PostedKind};
use crate::verbs::cm::Event;
use crate::verbs::message::Bye;
use crate::{ConnectionError, OperationError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use tokio::time::{sleep_until, timeout};

/// The last word, and what was posted before it, get so long to leave.
const BYE_TIMEOUT: Duration = Duration::from_secs(2);
/// The flush gets so long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the drain is looked at when nothing tells of it.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl VerbsLink {
    /// Starts the connection's task; it ends with the connection.
    pub(in crate::verbs) fn start(self: &Arc<Self>) {
        tokio::spawn(run(self.clone()));
    }

    /// Enters the error state, once. The peer is told, unless it is why; the task does the rest.
    pub(crate) fn fail(&self, reason: ConnectionError, oldest: OperationError) {
        let Some(held) = self.pair.fail(reason, oldest) else { return };
        let bye = match reason {
            ConnectionError::Closed => Some(Bye::Closed),
            ConnectionError::Operation(error @ OperationError::ReceiverNotReady) => {
                Some(Bye::SenderError(error))
            }
            ConnectionError::Rejected(error @ OperationError::RemoteOperation) => {
                Some(Bye::ReceiverError(error))
            }
            // The queue pair is in its error state, or the peer does not listen.
            ConnectionError::PeerClosed
            | ConnectionError::PeerGone
            | ConnectionError::Operation(_)
            | ConnectionError::Rejected(_) => None,
        };
        self.begin_closing(held, bye);
        self.pump();
        self.work.notify_one();
    }

    /// A grant was made that expires after so long.
    pub(crate) fn schedule_expiry(&self, expires: Duration) {
        let is_sooner = Instant::now().checked_add(expires).is_some_and(|at| at < *self.next_wakeup.lock());
        if is_sooner {
            self.work.notify_one();
        }
    }

    /// Connection management says that the peer is gone; completions may know better, and come first.
    fn on_disconnected(&self) {
        self.cq_reservation.queue.poll_all();
        if self.pair.error().is_some() {
            return;
        }
        if self.queue_pair.is_in_error() {
            self.fail(ConnectionError::Rejected(OperationError::RemoteAccess), OperationError::Flushed);
        } else {
            self.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
        }
    }

    /// When the oldest operation has waited long enough for a credit.
    fn not_ready_deadline(&self) -> Option<Instant> {
        let tunables = &self.pair.tunables;
        let timeout = tunables.receiver_not_ready_timer * (tunables.receiver_not_ready_retries + 1);
        self.state.lock().blocked_since.map(|since| since + timeout)
    }

    /// Fails the connection if it has waited long enough; an operation before it that is still with the device comes first.
    fn check_not_ready(&self) {
        if self.not_ready_deadline().is_none_or(|deadline| Instant::now() < deadline) {
            return;
        }
        let mut state = self.state.lock();
        if state.awaits_operation() {
            state.blocked_since = Some(Instant::now());
            return;
        }
        drop(state);
        let error = OperationError::ReceiverNotReady;
        self.fail(ConnectionError::Operation(error), error);
    }

    /// The device lets go of everything.
    fn destroy(&self) {
        self.queue_pair.fail();
        self.pair.grants.drop_guards();
        let closing = self.state.lock().take_unclosed_windows();
        drop(closing);
        self.queue_pair.destroy();
        self.device.links.remove(self.number);
        // What it had not flushed is not executed any more.
        let (held, posted) = {
            let mut state = self.state.lock();
            (std::mem::take(&mut state.held), std::mem::take(&mut state.posted))
        };
        for entry in &posted {
            if let PostedKind::Bind(binding) = &entry.kind {
                binding.mark_completed();
            }
        }
        drop((held, posted));
    }
}

async fn run(link: Arc<VerbsLink>) {
    let probe_every = link.pair.tunables.operation_timeout;
    let mut probe_at = Instant::now() + probe_every;
    while link.pair.error().is_none() {
        // Who only listens would never learn that the peer's machine is gone: nobody is left to disconnect.
        if Instant::now() >= probe_at {
            link.probe();
            probe_at = Instant::now() + probe_every;
        }
        // Whatever is granted from here on makes this look again, if it expires before the alarm that is set below.
        *link.next_wakeup.lock() = probe_at;
        let expiry = link.pair.grants.expire_guards();
        link.check_not_ready();
        if link.owes_credits() && link.pair.receives.has_space() {
            link.queue_credits();
        }
        let alarm = [expiry, link.not_ready_deadline()].into_iter().flatten().fold(probe_at, Instant::min);
        *link.next_wakeup.lock() = alarm;
        tokio::select! {
            event = link.cm.next_event() => match event {
                Ok(Event::Disconnected) => link.on_disconnected(),
                Ok(Event::DeviceRemoved) | Err(_) => {
                    link.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
                }
                Ok(_) => {}
            },
            () = link.work.notified() => {}
            () = sleep_until(alarm.into()) => {}
            () = link.pair.receives.space(), if link.owes_credits() => {}
        }
    }
    tear_down(&link).await;
}

async fn tear_down(link: &Arc<VerbsLink>) {
    // Elapsed: the peer does not take it in; it learns from the disconnect.
    let _ =
        timeout(BYE_TIMEOUT.scaled(), poll_until(link, || link.state.lock().bye != ByeState::Pending)).await;
    link.state.lock().phase = Phase::Closed;
    let _ = timeout(DRAIN_TIMEOUT.scaled(), poll_until(link, || !link.state.lock().posting)).await;
    link.cm.disconnect();
    link.queue_pair.fail();
    if timeout(DRAIN_TIMEOUT.scaled(), poll_until(link, || link.state.lock().is_drained())).await.is_err() {
        tracing::debug!(connection = link.pair.id, "timed out flushing a queue pair");
    }
    link.destroy();
    link.shutdown.set();
}

/// Until it holds. Looks for completions itself, so that nobody else has to.
async fn poll_until(link: &VerbsLink, condition: impl Fn() -> bool) {
    loop {
        link.cq_reservation.queue.poll_all();
        if condition() {
            return;
        }
        // Elapsed: looks again.
        let _ = timeout(POLL_INTERVAL, link.work.notified()).await;
    }
}

impl Drop for VerbsLink {
    fn drop(&mut self) {
        // The runtime ended before the connection's task, or the connection never stood.
        self.pair.fail(ConnectionError::Closed, OperationError::Flushed).into_iter().for_each(|held| {
            self.state.lock().held.extend(held);
        });
        self.destroy();
        self.shutdown.set();
    }
}

#[cfg(test)]
mod tests;

//! The lifecycle of a connection: its task waits for events that neither operations nor completions
//! report, and performs the teardown.
//!
//! Teardown order: wait briefly for the `Bye` and the requests posted before it; disconnect, which
//! moves the queue pair to the error state; wait for the device to flush outstanding requests;
//! release the grants' windows; destroy the queue pair; release the operations' memory and the
//! connection manager id. If the flush times out, the queue pair is destroyed anyway, which also
//! stops all device access.
//!
//! Invariant: the memory of operations is released only after the queue pair is destroyed.

use super::VerbsLink;
use super::state::{ByeState, Phase, PostedKind};
use crate::verbs::cm::Event;
use crate::verbs::message::Bye;
use crate::{ConnectionError, OperationError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use tokio::time::{sleep_until, timeout};

/// Timeout for sending the `Bye` and the requests posted before it.
const BYE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for flushing the queue pair.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the drain is polled if no notification arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl VerbsLink {
    /// Spawns the connection's task, which runs until the connection is torn down.
    pub(in crate::verbs) fn start(self: &Arc<Self>) {
        tokio::spawn(run_connection_task(self.clone()));
    }

    /// Enters the error state; later calls do nothing. Notifies the peer if possible, and leaves
    /// the teardown to the connection's task.
    pub(crate) fn fail(&self, reason: ConnectionError, oldest_operation_error: OperationError) {
        let Some(failed_operations) = self.pair.fail(reason, oldest_operation_error) else {
            return;
        };
        let bye = match reason {
            ConnectionError::Closed => Some(Bye::Closed),
            ConnectionError::Operation(error @ OperationError::ReceiverNotReady) => {
                Some(Bye::SenderError(error))
            }
            ConnectionError::Rejected(error @ OperationError::RemoteOperation) => {
                Some(Bye::ReceiverError(error))
            }
            // The queue pair is in the error state, or the peer is no longer listening.
            ConnectionError::PeerClosed
            | ConnectionError::PeerGone
            | ConnectionError::Operation(_)
            | ConnectionError::Rejected(_) => None,
        };
        self.start_closing(failed_operations, bye);
        self.post_queued();
        self.task_notify.notify_one();
    }

    /// Wakes the connection's task if a new grant expires before the task's next wakeup.
    pub(crate) fn schedule_expiry(&self, expires_in: Duration) {
        let is_sooner = Instant::now()
            .checked_add(expires_in)
            .is_some_and(|expiry| expiry < *self.next_wakeup.lock());
        if is_sooner {
            self.task_notify.notify_one();
        }
    }

    /// Handles a disconnect event from the connection manager. Polls completions first, since they
    /// may give a more precise reason.
    fn on_disconnected(&self) {
        self.cq_reservation.queue.poll_all();
        if self.pair.error().is_some() {
            return;
        }
        if self.queue_pair.is_in_error() {
            self.fail(
                ConnectionError::Rejected(OperationError::RemoteAccess),
                OperationError::Flushed,
            );
        } else {
            self.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
        }
    }

    /// Returns the deadline for the oldest operation to get a credit.
    fn credit_deadline(&self) -> Option<Instant> {
        let tunables = &self.pair.tunables;
        let timeout = tunables.receiver_not_ready_timer * (tunables.receiver_not_ready_retries + 1);
        self.state.lock().blocked_since.map(|since| since + timeout)
    }

    /// Fails the connection if the wait for a credit has timed out. The wait restarts while an
    /// earlier operation is still outstanding on the device.
    fn check_credit_timeout(&self) {
        if self
            .credit_deadline()
            .is_none_or(|deadline| Instant::now() < deadline)
        {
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

    /// Releases all device resources.
    fn destroy(&self) {
        self.queue_pair.fail();
        self.pair.grants.revoke_all_on_device();
        let unclosed_windows = self.state.lock().take_unclosed_windows();
        drop(unclosed_windows);
        self.queue_pair.destroy();
        self.device.links.remove(self.number);
        // Work requests that were not flushed can no longer execute.
        let (failed_operations, posted) = {
            let mut state = self.state.lock();
            (
                std::mem::take(&mut state.failed_operations),
                std::mem::take(&mut state.posted),
            )
        };
        for entry in &posted {
            if let PostedKind::Bind(binding) = &entry.kind {
                binding.mark_completed();
            }
        }
        drop((failed_operations, posted));
    }
}

async fn run_connection_task(link: Arc<VerbsLink>) {
    let probe_interval = link.pair.tunables.operation_timeout;
    let mut probe_at = Instant::now() + probe_interval;
    while link.pair.error().is_none() {
        // Without probes, an end that only receives would never notice that the peer's host died,
        // since no disconnect is sent.
        if Instant::now() >= probe_at {
            link.probe();
            probe_at = Instant::now() + probe_interval;
        }
        // From here on, a new grant that expires before the wakeup time set below triggers another
        // iteration.
        *link.next_wakeup.lock() = probe_at;
        let expiry = link.pair.grants.revoke_expired_on_device();
        link.check_credit_timeout();
        if link.owes_credits() && link.pair.receive_queue.has_space() {
            link.queue_credits();
        }
        let wakeup_at = [expiry, link.credit_deadline()]
            .into_iter()
            .flatten()
            .fold(probe_at, Instant::min);
        *link.next_wakeup.lock() = wakeup_at;
        tokio::select! {
            event = link.cm.next_event() => match event {
                Ok(Event::Disconnected) => link.on_disconnected(),
                Ok(Event::DeviceRemoved) | Err(_) => {
                    link.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
                }
                Ok(_) => {}
            },
            () = link.task_notify.notified() => {}
            () = sleep_until(wakeup_at.into()) => {}
            () = link.pair.receive_queue.wait_for_space_or_close(), if link.owes_credits() => {}
        }
    }
    tear_down(&link).await;
}

async fn tear_down(link: &Arc<VerbsLink>) {
    // On timeout, the peer is not receiving; it will see the disconnect instead.
    let _ = timeout(
        BYE_TIMEOUT.scaled(),
        poll_until(link, || link.state.lock().bye_state != ByeState::Pending),
    )
    .await;
    link.state.lock().phase = Phase::Closed;
    let _ = timeout(
        DRAIN_TIMEOUT.scaled(),
        poll_until(link, || !link.state.lock().is_posting),
    )
    .await;
    link.cm.disconnect();
    link.queue_pair.fail();
    if timeout(
        DRAIN_TIMEOUT.scaled(),
        poll_until(link, || link.state.lock().is_drained()),
    )
    .await
    .is_err()
    {
        tracing::debug!(connection = link.pair.id, "timed out flushing a queue pair");
    }
    link.destroy();
    link.shutdown.set();
}

/// Waits until `condition` holds. Polls the completion queue itself, so that it depends on no other
/// task.
async fn poll_until(link: &VerbsLink, condition: impl Fn() -> bool) {
    loop {
        link.cq_reservation.queue.poll_all();
        if condition() {
            return;
        }
        // On timeout, poll again.
        let _ = timeout(POLL_INTERVAL, link.task_notify.notified()).await;
    }
}

impl Drop for VerbsLink {
    fn drop(&mut self) {
        // Needed if the runtime shut down before the connection's task finished, or the connection
        // was never established.
        self.pair
            .fail(ConnectionError::Closed, OperationError::Flushed)
            .into_iter()
            .for_each(|failed_operations| {
                self.state
                    .lock()
                    .failed_operations
                    .extend(failed_operations);
            });
        self.destroy();
        self.shutdown.set();
    }
}

#[cfg(test)]
mod tests;

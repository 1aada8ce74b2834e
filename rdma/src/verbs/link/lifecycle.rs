//! The lifecycle of a connection. Each connection has a task that handles timers and connection
//! manager events, and performs the teardown.
//!
//! Teardown order:
//!
//! 1. Wait briefly for the `Bye` (the final message) and all earlier requests to complete.
//! 2. Disconnect, which moves the queue pair to the error state.
//! 3. Wait for the device to flush outstanding requests.
//! 4. Release the memory windows of all grants. A grant is a peer's permission to access a memory
//!    range.
//! 5. Destroy the queue pair.
//! 6. Release the operations' memory and the connection manager id.
//!
//! If the flush times out, the queue pair is destroyed anyway, which also stops all device access.
//!
//! Invariant: the memory of operations is released only after the queue pair is destroyed.

use super::VerbsLink;
use super::state::{ByeState, Phase, PostedRequestKind};
use crate::verbs::cm::CmEvent;
use crate::verbs::message::Bye;
use crate::{ConnectionError, OperationError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use tokio::time::{sleep_until, timeout};

/// Timeout for sending the `Bye` and the requests posted before it.
const BYE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long teardown waits for the device to flush the queue pair's outstanding requests.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// During teardown, the completion queue is polled at this interval if no notification arrives.
const TEARDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl VerbsLink {
    /// Spawns the connection's task, which runs until the connection is torn down.
    pub(in crate::verbs) fn start(self: &Arc<Self>) {
        tokio::spawn(run_connection_task(self.clone()));
    }

    /// Puts the connection in the error state, unless it already is in that state. Notifies the
    /// peer if possible, and leaves the teardown to the connection's task.
    pub(crate) fn fail(&self, reason: ConnectionError, oldest_operation_error: OperationError) {
        let reason = match reason {
            // A fault of the local device has the same symptoms.
            ConnectionError::PeerGone
            | ConnectionError::Operation(OperationError::RetryExceeded)
            | ConnectionError::Rejected(OperationError::RemoteAccess)
                if self.pair.error().is_none() && self.has_device_fault() =>
            {
                ConnectionError::LocalDevice
            }
            reason => reason,
        };
        let Some(failed_operations) = self.pair.enter_error_state(reason, oldest_operation_error)
        else {
            return;
        };
        let bye = match reason {
            ConnectionError::Closed => Some(Bye::Closed),
            ConnectionError::Operation(error @ OperationError::ReceiverNotReady) => {
                Some(Bye::SenderOperationFailed(error))
            }
            ConnectionError::Rejected(error @ OperationError::RemoteOperation) => {
                Some(Bye::RecipientOperationRejected(error))
            }
            // No `Bye` can be delivered: the device queue pair is in the error state, or the peer
            // is no longer receiving.
            ConnectionError::PeerClosed
            | ConnectionError::PeerGone
            | ConnectionError::LocalDevice
            | ConnectionError::Operation(_)
            | ConnectionError::Rejected(_) => None,
        };
        self.start_closing(failed_operations, bye);
        self.post_queued();
        self.task_notify.notify_one();
    }

    fn has_device_fault(&self) -> bool {
        let port = self.cm_endpoint.id.port();
        self.device_qp
            .number()
            .is_some_and(|number| self.device.events.has_fault(port, number))
    }

    /// Wakes the connection's task if a new grant expires before the task's next wakeup, so that
    /// the task revokes the grant on time.
    pub(crate) fn schedule_grant_expiry(&self, expires_in: Duration) {
        let expires_before_wakeup = Instant::now()
            .checked_add(expires_in)
            .is_some_and(|expiry| expiry < *self.next_wakeup_at.lock());
        if expires_before_wakeup {
            self.task_notify.notify_one();
        }
    }

    /// Handles a disconnect event from the connection manager. Polls completions first, since they
    /// may reveal a more precise reason for the disconnect.
    fn on_disconnected(&self) {
        self.cq_reservation.shared_queue.poll_all();
        if self.pair.error().is_some() {
            return;
        }
        if self.device_qp.is_in_error_state() {
            self.fail(
                ConnectionError::Rejected(OperationError::RemoteAccess),
                OperationError::Flushed,
            );
        } else {
            self.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
        }
    }

    /// If the oldest queued operation is waiting for a flow-control credit from the peer, returns
    /// the time at which that wait times out.
    fn credit_wait_deadline(&self) -> Option<Instant> {
        let tunables = &self.pair.tunables;
        let timeout = tunables.receiver_not_ready_timer * (tunables.receiver_not_ready_retries + 1);
        self.state
            .lock()
            .credit_wait_started_at
            .map(|wait_started_at| wait_started_at + timeout)
    }

    /// Fails the connection if the wait for a credit has timed out. If an earlier operation is
    /// still outstanding on the device, restarts the timer instead.
    fn check_credit_timeout(&self) {
        if self
            .credit_wait_deadline()
            .is_none_or(|deadline| Instant::now() < deadline)
        {
            return;
        }
        let mut state = self.state.lock();
        if state.expects_operation_completion() {
            state.credit_wait_started_at = Some(Instant::now());
            return;
        }
        drop(state);
        let error = OperationError::ReceiverNotReady;
        self.fail(ConnectionError::Operation(error), error);
    }

    fn release_device_resources(&self) {
        self.device_qp.move_to_error_state();
        self.pair.grants.invalidate_all_device_keys();
        let windows_to_deallocate = self.state.lock().take_windows_to_deallocate();
        drop(windows_to_deallocate);
        self.device_qp.destroy();
        self.device.completion_handlers.remove(self.number);
        // The queue pair is destroyed, so even work requests that were not flushed can no longer
        // execute.
        let (failed_operations, posted_requests) = {
            let mut state = self.state.lock();
            (
                std::mem::take(&mut state.failed_operations),
                std::mem::take(&mut state.posted_requests),
            )
        };
        for posted_request in &posted_requests {
            if let PostedRequestKind::BindWindow(binding) = &posted_request.kind {
                binding.mark_completed();
            }
        }
        drop((failed_operations, posted_requests));
    }
}

async fn run_connection_task(link: Arc<VerbsLink>) {
    let probe_interval = link.pair.tunables.operation_timeout;
    let mut next_probe_at = Instant::now() + probe_interval;
    while link.pair.error().is_none() {
        // A host that dies sends no disconnect, so an end that only receives would never notice the
        // loss. Probe the peer periodically with an empty WRITE.
        if Instant::now() >= next_probe_at {
            link.probe();
            next_probe_at = Instant::now() + probe_interval;
        }
        // Publish a provisional wakeup time before scanning the grants. If a grant is created
        // during the scan and expires before the provisional time, `schedule_grant_expiry` wakes
        // this task again.
        *link.next_wakeup_at.lock() = next_probe_at;
        let next_grant_expiry = link.pair.grants.invalidate_expired_device_keys();
        link.check_credit_timeout();
        if link.is_credit_return_overdue() && link.pair.receive_queue.has_space() {
            link.queue_credit_return();
        }
        let wakeup_at = [next_grant_expiry, link.credit_wait_deadline()]
            .into_iter()
            .flatten()
            .fold(next_probe_at, Instant::min);
        *link.next_wakeup_at.lock() = wakeup_at;
        tokio::select! {
            event = link.cm_endpoint.next_event() => match event {
                Ok(CmEvent::Disconnected) => link.on_disconnected(),
                Ok(CmEvent::DeviceRemoved) => {
                    link.fail(ConnectionError::LocalDevice, OperationError::RetryExceeded);
                }
                Err(_) => {
                    link.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
                }
                Ok(_) => {}
            },
            () = link.task_notify.notified() => {}
            () = sleep_until(wakeup_at.into()) => {}
            () = link.pair.receive_queue.wait_for_space_or_close(), if link.is_credit_return_overdue() => {}
        }
    }
    tear_down(&link).await;
}

async fn tear_down(link: &Arc<VerbsLink>) {
    // Wait for the `Bye` to be sent. A timeout means that the peer is not receiving, so it will see
    // only the disconnect.
    let _ = timeout(
        BYE_TIMEOUT.scaled(),
        poll_until(link, || link.state.lock().bye_state != ByeState::Pending),
    )
    .await;
    link.state.lock().phase = Phase::Closed;
    let _ = timeout(
        FLUSH_TIMEOUT.scaled(),
        poll_until(link, || !link.state.lock().is_posting),
    )
    .await;
    link.cm_endpoint.disconnect();
    link.device_qp.move_to_error_state();
    if timeout(
        FLUSH_TIMEOUT.scaled(),
        poll_until(link, || link.state.lock().is_drained()),
    )
    .await
    .is_err()
    {
        tracing::debug!(
            connection = link.pair.id,
            "timed out waiting for the RDMA device to flush a queue pair; destroying it anyway"
        );
    }
    link.release_device_resources();
    link.shutdown.set();
}

/// Waits until `condition` holds. Polls the completion queue directly, so that progress does not
/// depend on any other task.
async fn poll_until(link: &VerbsLink, condition: impl Fn() -> bool) {
    loop {
        link.cq_reservation.shared_queue.poll_all();
        if condition() {
            return;
        }
        // On timeout, poll again.
        let _ = timeout(TEARDOWN_POLL_INTERVAL, link.task_notify.notified()).await;
    }
}

impl Drop for VerbsLink {
    fn drop(&mut self) {
        // The connection's task may not have done the teardown: the runtime may have shut down
        // first, or the connection may never have been established.
        self.pair
            .enter_error_state(ConnectionError::Closed, OperationError::Flushed)
            .into_iter()
            .for_each(|failed_operations| {
                self.state
                    .lock()
                    .failed_operations
                    .extend(failed_operations);
            });
        self.release_device_resources();
        self.shutdown.set();
    }
}

#[cfg(test)]
mod tests;

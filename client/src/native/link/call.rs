//! The caller's side of one request, which sends the request and its data, and receives the
//! response.
//!
//! Invariant: dropping a request that was never sent removes it from the link's pending requests,
//! and releases its grants.

use super::{Link, Reply, RequestEvent, RequestGrants, SlotGuard, WAITING_READS_MAX};
use crate::native::error::{AttemptFailure, Error};
use std::sync::Arc;
use std::time::Duration;
use tenfour_rdma::{Buffer, Frozen, Grant, OperationError, Remote};
use tenfour_types::Scaled;
use tenfour_types::native::request::RequestOptions;
use tenfour_types::native::{Capabilities, Request, Target, TargetedRequest, ToGateway, suffixes};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The caller's handle to a request. Dropping it after the request was sent discards the response,
/// but does not cancel the request.
pub(in crate::native) struct Call {
    pub(super) link: Arc<Link>,
    pub(in crate::native) request_id: u32,
    pub(super) event_rx: mpsc::UnboundedReceiver<RequestEvent>,
    pub(super) is_sent: bool,
}

impl Call {
    /// Builds the oldest form of message that expresses the request, with the SSE-C key if the
    /// operation takes one. The bucket keeps its suffix only for a gateway without targets.
    pub(in crate::native) fn build_message(
        &self,
        mut request: Request,
        flags: u64,
        wait_ms: u32,
        allows_direct_read: bool,
    ) -> ToGateway {
        let request_id = self.request_id;
        let link_key = self.link.customer_key.clone();
        let options = RequestOptions {
            customer_key: link_key.filter(|_| request.takes_customer_key()),
            flags,
            wait_ms,
        };
        let target = match self.link.capabilities.contains(Capabilities::TARGETS) {
            true => suffixes::take_target(&mut request.bucket),
            false => Target::Object,
        };
        if target != Target::Object {
            ToGateway::Targeted(TargetedRequest {
                request_id,
                request,
                target,
                options,
                allows_direct_read,
            })
        } else if flags != 0 || wait_ms != 0 {
            ToGateway::RequestWithOptions {
                request_id,
                request,
                options,
            }
        } else if let Some(key) = options.customer_key {
            ToGateway::RequestWithKey {
                request_id,
                request,
                key,
            }
        } else if allows_direct_read {
            ToGateway::DirectRequest {
                request_id,
                request,
            }
        } else {
            ToGateway::Request {
                request_id,
                request,
            }
        }
    }

    /// Like `build_message`, with the flags that apply to the request. The fast ETag only makes a
    /// request cheaper, so it is dropped for a gateway that lacks it.
    pub(in crate::native) fn build_message_with_flags(
        &self,
        request: Request,
        flags: u64,
    ) -> ToGateway {
        let mut flags = flags & RequestOptions::flags_for(&request.operation);
        if !self.link.capabilities.contains(Capabilities::FAST_ETAG) {
            flags &= !RequestOptions::FAST_ETAG;
        }
        self.build_message(request, flags, 0, false)
    }

    /// Sends the request.
    pub(in crate::native) async fn send(&mut self, request: Request) -> Result<(), AttemptFailure> {
        self.send_waiting(request, 0).await
    }

    /// Sends a read that waits for the object to grow, unless too many are waiting already.
    pub(in crate::native) async fn send_waiting(
        &mut self,
        request: Request,
        wait_ms: u32,
    ) -> Result<(), AttemptFailure> {
        let may_wait = wait_ms > 0 && self.try_mark_as_waiting();
        let wait_ms = if may_wait { wait_ms } else { 0 };
        self.send_message(&self.build_message(request, 0, wait_ms, false))
            .await
    }

    fn try_mark_as_waiting(&self) -> bool {
        let requests = &mut self.link.core.lock_state().pending_requests;
        let waiting_reads = requests.values().filter(|request| request.is_waiting_read);
        let may_wait = waiting_reads.count() < WAITING_READS_MAX;
        if let Some(request) = requests.get_mut(&self.request_id) {
            request.is_waiting_read = may_wait;
        }
        may_wait
    }

    /// Like `send`, but takes a message that the caller has already built from the request.
    pub(in crate::native) async fn send_message(
        &mut self,
        message: &ToGateway,
    ) -> Result<(), AttemptFailure> {
        self.link
            .sign_and_send(message)
            .await
            .map_err(|error| self.to_send_failure(error))?;
        self.is_sent = true;
        Ok(())
    }

    /// Sends the request and the object's data to a slot, in one RDMA WRITE.
    pub(in crate::native) async fn send_in_slot(
        &mut self,
        staging_buffer: Buffer,
        slot_guard: SlotGuard<'_>,
        message_bytes: &[u8],
        object_data: &[u8],
    ) -> Result<(), AttemptFailure> {
        let result = self
            .link
            .write_slot(staging_buffer, slot_guard, message_bytes, object_data)
            .await;
        result.map_err(|error| self.to_send_failure(error))?;
        self.is_sent = true;
        Ok(())
    }

    /// Takes back the grants of a request that was not sent.
    pub(in crate::native) async fn reclaim_grants(mut self) -> RequestGrants {
        let pending_request = self
            .link
            .core
            .lock_state()
            .pending_requests
            .remove(&self.request_id);
        match pending_request {
            Some(pending_request) => pending_request.grants,
            // The link's receive task has already removed the pending request, and will return its
            // grants in an event.
            None => loop {
                match self.event_rx.recv().await {
                    Some(RequestEvent::Reply(reply)) => break reply.grants,
                    Some(RequestEvent::Broken(grants)) => break grants,
                    Some(_) => {}
                    None => break RequestGrants::default(),
                }
            },
        }
    }

    /// Takes the write grant out of a pending request. Call this only once the gateway no longer
    /// uses the grant, because it has assigned the read to storage nodes (a direct read).
    pub(in crate::native) fn take_write_grant(&self) -> Option<Grant> {
        let mut state = self.link.core.lock_state();
        state
            .pending_requests
            .get_mut(&self.request_id)?
            .grants
            .write_grant
            .take()
    }

    /// Sends an additional message for a request that was already sent. Examples are the items of a
    /// batch, and the grants for a direct read.
    pub(in crate::native) async fn send_followup(
        &self,
        message: &ToGateway,
    ) -> Result<(), OperationError> {
        self.link.sign_and_send(message).await
    }

    /// Writes one chunk of a `PutMode::Push` PUT into the gateway's memory, and notifies the
    /// gateway.
    pub(in crate::native) async fn write_chunk(
        &self,
        chunk_data: Frozen,
        remote_region: Remote,
        chunk_number: u32,
    ) -> Result<(), OperationError> {
        self.link
            .write_then_send(
                chunk_data,
                remote_region,
                &ToGateway::Written {
                    request_id: self.request_id,
                    chunk_number,
                },
            )
            .await
    }

    /// Waits for the request's next event. On a timeout, closes the connection, because that is the
    /// only reliable way to stop the gateway from using the request's grants.
    pub(in crate::native) async fn next_event(
        &mut self,
        response_timeout: Duration,
    ) -> RequestEvent {
        match timeout(response_timeout.scaled(), self.event_rx.recv()).await {
            Ok(Some(event)) => event,
            Ok(None) => RequestEvent::Broken(RequestGrants::default()),
            Err(_) => {
                self.link.core.connection.close().await;
                self.event_rx
                    .recv()
                    .await
                    .unwrap_or(RequestEvent::Broken(RequestGrants::default()))
            }
        }
    }

    /// Waits for the final response. If the connection dies first, returns the request's grants as
    /// the error.
    pub(in crate::native) async fn wait_for_reply(
        &mut self,
        response_timeout: Duration,
    ) -> Result<Reply, RequestGrants> {
        loop {
            match self.next_event(response_timeout).await {
                RequestEvent::Reply(reply) => return Ok(*reply),
                RequestEvent::Broken(grants) => return Err(grants),
                // This request expects no intermediate events; ignore them, and keep waiting for
                // the response.
                _ => {}
            }
        }
    }

    fn to_send_failure(&self, error: OperationError) -> AttemptFailure {
        match error {
            OperationError::MessageTooLong => AttemptFailure::not_applied(Error::Buffer(
                "the request's bucket name, key and headers exceed the maximum message size",
            )),
            OperationError::LocalProtection => {
                AttemptFailure::not_applied(Error::Buffer("the buffer belongs to another client"))
            }
            _ => AttemptFailure::connection_broken(false),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_sent {
            let pending_request = self
                .link
                .core
                .lock_state()
                .pending_requests
                .remove(&self.request_id);
            // Dropping the grants deregisters memory, which is slow, so do it outside the lock.
            drop(pending_request);
        }
    }
}

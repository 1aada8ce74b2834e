//! Receives the data of a read. The data comes either from the gateway, or straight from the
//! storage nodes (a direct read).
//!
//! A grant gives a peer revocable RDMA write access to client memory. Every read starts by granting
//! the whole destination range to the gateway. If the gateway chooses a direct read, it leaves that
//! grant unused, and assigns chunks of the range to nodes. The client then grants each chunk to its
//! node (module `chunks`), over a separate connection to that node (module `node_links`).
//!
//! Invariant: when a read returns, even after a timeout, all its grants are revoked. If the read's
//! future is dropped, the nodes' grants are revoked immediately, and the gateway's grants are
//! revoked once the gateway has responded. The memory is released only after all grants are
//! revoked.

mod chunks;

use super::error::{AttemptFailure, Error, unexpected_response};
use super::link::{Call, Link, Reply, RequestEvent, RequestGrants, UnsentRequest};
use super::node_links::NodeLinks;
use super::results::Served;
use chunks::ChunkedBuffer;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tenfour_rdma::{Buffer, Grant};
use tenfour_types::direct::{Chunk, ChunkGrant};
use tenfour_types::native::{Request, Response, ToGateway};

/// The response to a read. The data is already in the caller's buffer, and must still be checked
/// with `verifier`.
pub(super) struct ReadResponse {
    pub(super) response: Response,
    pub(super) served: Served,
    pub(super) verifier: ReadVerifier,
}

/// The final check of a read's data.
///
/// After a direct read, this holds the total length of the chunks. Each chunk has already been
/// verified, so only that length is checked. After any other read, this holds `None`, and the data
/// is checked against the response's digest.
pub(super) struct ReadVerifier(Option<usize>);

impl ReadVerifier {
    /// Verifies the received `data`. `expected_digest` is the digest from the gateway's response.
    pub(super) async fn verify(
        self,
        link: &Link,
        data: &[u8],
        expected_digest: [u8; 32],
    ) -> Result<(), AttemptFailure> {
        match self.0 {
            Some(verified_bytes) if verified_bytes == data.len() => Ok(()),
            Some(_) => Err(unexpected_response()),
            None if link.digest_kind.digest(data).await == expected_digest => Ok(()),
            None => Err(AttemptFailure::not_applied(Error::Corrupt)),
        }
    }
}

/// Sends a read request, and waits for the response. `grant` gives the gateway write access to
/// `destination_range` of the destination buffer. Returns the result together with that buffer,
/// unless the buffer could not be reclaimed.
pub(super) async fn read(
    link: &Arc<Link>,
    request: Request,
    (grant, destination_range): (Grant, Range<usize>),
    response_timeout: Duration,
) -> (Option<Buffer>, Result<ReadResponse, AttemptFailure>) {
    let grants = RequestGrants {
        write_grant: Some(grant),
        ..RequestGrants::default()
    };
    let mut call = match link.register_call(grants).await {
        Ok(call) => call,
        Err(UnsentRequest { failure, grants }) => {
            return (grants.revoke_into_buffer().await, Err(failure));
        }
    };
    let node_links = link.core.node_links.as_ref();
    let node_links = node_links
        .filter(|node_links| node_links.should_request_direct_read(destination_range.len()));
    let message = call.build_message(request, 0, 0, node_links.is_some());
    if let Err(failure) = call.send_message(&message).await {
        let buffer = call.reclaim_grants().await.revoke_into_buffer().await;
        return (buffer, Err(failure));
    }
    let Some(node_links) = node_links else {
        let reply = call.wait_for_reply(response_timeout).await;
        return finish_read(link, reply, None).await;
    };
    let direct_read = DirectReadAttempt {
        call,
        link: link.clone(),
        node_links: node_links.clone(),
        destination_range,
        response_timeout,
        chunked_buffer: None,
        is_gateway_awaiting_grants: false,
        failure: None,
    };
    let mut cancel_guard = CancelOnDrop(Some(Box::new(direct_read)));
    let reply = match &mut cancel_guard.0 {
        Some(direct_read) => Box::pin(direct_read.receive_until_reply()).await,
        None => Err(RequestGrants::default()),
    };
    let (chunked_buffer, failure) = cancel_guard
        .0
        .take()
        .map_or((None, None), |read| (read.chunked_buffer, read.failure));
    let (buffer, result) = finish_read(link, reply, chunked_buffer).await;
    (buffer, failure.map_or(result, Err))
}

/// Revokes a finished read's grants, and returns its buffer and result.
async fn finish_read(
    link: &Link,
    reply: Result<Reply, RequestGrants>,
    chunked_buffer: Option<ChunkedBuffer>,
) -> (Option<Buffer>, Result<ReadResponse, AttemptFailure>) {
    let verified_bytes = chunked_buffer
        .as_ref()
        .map(|buffer| buffer.verified_prefix_len().unwrap_or(0));
    let (grants, result) = match reply {
        Ok(reply) => {
            let transport_info = link.served(reply.node_transport);
            let result = reply.result.map(|response| ReadResponse {
                response,
                served: transport_info,
                verifier: ReadVerifier(verified_bytes),
            });
            (reply.grants, result.map_err(AttemptFailure::from))
        }
        Err(grants) => (grants, Err(AttemptFailure::connection_broken(false))),
    };
    let buffer = match chunked_buffer {
        Some(chunked_buffer) => chunked_buffer.into_buffer().await,
        None => grants.revoke_into_buffer().await,
    };
    match buffer {
        Some(buffer) => (Some(buffer), result),
        None => (None, Err(AttemptFailure::connection_broken(false))),
    }
}

/// A read in progress, for which the client has requested a direct read. The gateway may still send
/// the data itself.
struct DirectReadAttempt {
    call: Call,
    link: Arc<Link>,
    node_links: Arc<NodeLinks>,
    destination_range: Range<usize>,
    response_timeout: Duration,
    /// The destination, split into chunks. `None` until the gateway first assigns chunks to nodes.
    chunked_buffer: Option<ChunkedBuffer>,
    /// Whether the gateway has assigned chunks to nodes (an `Assign` message), and is still waiting
    /// for the client to reply with their grants.
    is_gateway_awaiting_grants: bool,
    /// The first failure. Once it is set, the read grants and verifies nothing more, and only waits
    /// for the gateway's final response.
    failure: Option<AttemptFailure>,
}

impl DirectReadAttempt {
    /// Handles the gateway's messages until its final response. If the connection dies first,
    /// returns the request's grants as the error.
    async fn receive_until_reply(&mut self) -> Result<Reply, RequestGrants> {
        loop {
            if self.is_gateway_awaiting_grants {
                // The read has failed, so the last `Assign` was left without a reply. Reply with an
                // empty list of grants, which cancels the read.
                self.send_grants(Vec::new()).await;
            }
            let result = match self.call.next_event(self.response_timeout).await {
                RequestEvent::Reply(reply) => return Ok(*reply),
                RequestEvent::Broken(grants) => return Err(grants),
                RequestEvent::ChunksAssigned(chunks) => self.grant_assigned_chunks(chunks).await,
                RequestEvent::ChunksDelivered(offset, digests) => {
                    self.verify_delivered_chunks(offset, digests).await
                }
                _ => Ok(()),
            };
            self.failure = self.failure.take().or(result.err());
        }
    }

    async fn grant_assigned_chunks(&mut self, chunks: Vec<Chunk>) -> Result<(), AttemptFailure> {
        self.is_gateway_awaiting_grants = true;
        if self.failure.is_some() {
            return Ok(());
        }
        if let Some(grant) = self.call.take_write_grant() {
            let destination_buffer = grant.seal().await.into_buffer();
            self.chunked_buffer = Some(ChunkedBuffer::new(
                destination_buffer,
                self.destination_range.clone(),
            ));
        }
        // If there is no buffer, the request has already ended. The next event reports why.
        let Some(chunked_buffer) = &mut self.chunked_buffer else {
            return Ok(());
        };
        let node_ids = chunks.iter().filter_map(|chunk| chunk.node).collect();
        self.node_links.connect(node_ids).await;
        let mut chunk_grants = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            chunk_grants.push(
                chunked_buffer
                    .grant_chunk(chunk, &self.link, &self.node_links)
                    .await?,
            );
        }
        self.send_grants(chunk_grants).await;
        Ok(())
    }

    async fn verify_delivered_chunks(
        &mut self,
        offset: u64,
        expected_digests: Vec<[u8; 32]>,
    ) -> Result<(), AttemptFailure> {
        if self.failure.is_some() {
            return Ok(());
        }
        let chunked_buffer = self
            .chunked_buffer
            .as_mut()
            .ok_or_else(unexpected_response)?;
        chunked_buffer
            .revoke_and_verify(offset, expected_digests, &self.link, &self.node_links)
            .await
    }

    async fn send_grants(&mut self, chunk_grants: Vec<ChunkGrant>) {
        let request_id = self.call.request_id;
        // Ignore a send error: the next event reports the broken connection.
        let _ = self
            .call
            .send_followup(&ToGateway::Grants {
                request_id,
                grants: chunk_grants,
            })
            .await;
        self.is_gateway_awaiting_grants = false;
    }
}

/// Cancels a read whose future is dropped before the gateway's final response.
struct CancelOnDrop(Option<Box<DirectReadAttempt>>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Some(mut direct_read) = self.0.take() else {
            return;
        };
        if let Some(chunked_buffer) = &mut direct_read.chunked_buffer {
            chunked_buffer.revoke_node_grants();
        }
        direct_read.failure = Some(AttemptFailure::connection_broken(false));
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { drop(direct_read.receive_until_reply().await) });
        }
    }
}

//! Sends the data of a GET in the native RDMA protocol. The data either passes through the gateway,
//! or the storage nodes write it straight to the client (a *direct read*).
//!
//! A direct read proceeds stripe by stripe. A *chunk* is the part of the requested data that one
//! node holds. For each stripe:
//!
//! 1. The gateway tells the client which node will send each chunk (`Assign`).
//! 2. The client gives each node write access to the memory for its chunks (a *grant*).
//! 3. The gateway tells the nodes to write their chunks, and itself sends any that do not arrive.
//! 4. The gateway sends the chunks' digests (`Delivered`).
//!
//! Invariant: the client has a chunk's data before it receives the `Delivered` message for that
//! chunk. Either the chunk's RDMA WRITE has completed, or it was posted ahead of the message on the
//! same connection.

use crate::context::{FinalWrite, RequestState, SessionContext};
use crate::digest::Digester;
use crate::direct::{DirectSession, byte_range, for_each_stripe, undelivered_chunk_ranges};
use crate::follow_up::FollowUp;
use crate::writer::{ClientMemoryWriter, connection_lost_error};
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tenfour_erasure::crc64_combine;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::{BodyStream, DirectStripe, ReadError};
use tenfour_ops::transport::TransportSet;
use tenfour_rdma::Remote;
use tenfour_types::Scaled;
use tenfour_types::direct::{Chunk, ChunkGrant, Destination, DigestKind, NODE_ENDPOINTS_MAX};
use tenfour_types::native::{ToClient, extract_crc64};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

impl SessionContext {
    /// Sends `body`, which is `range_bytes` long, to the client. Returns the data's digest and the
    /// last RDMA WRITE. That WRITE has not been posted yet; the caller must post it together with
    /// the response.
    ///
    /// A direct read sends the client one digest per chunk instead. In that case the returned
    /// digest is all zeros, and there is no WRITE.
    pub(crate) async fn send_body(
        &self,
        body: &mut dyn BodyStream,
        destination: Option<Remote>,
        range_bytes: u64,
        digester: Digester,
        state: &mut RequestState,
    ) -> Result<([u8; 32], FinalWrite), Rejection> {
        if self
            .try_direct_read(body, range_bytes, &digester, state)
            .await?
        {
            return Ok(([0; 32], None));
        }
        let mut writer = ClientMemoryWriter::new(self, destination, range_bytes, digester);
        while writer.remaining_bytes() > 0 {
            writer.push(&next_body_bytes(body).await?).await?;
        }
        Ok(writer.into_digest_and_write())
    }

    /// Sends the body with a direct read. Returns false, and leaves the body untouched, if the
    /// request or the data does not allow a direct read.
    async fn try_direct_read(
        &self,
        body: &mut dyn BodyStream,
        range_bytes: u64,
        digester: &Digester,
        state: &mut RequestState,
    ) -> Result<bool, Rejection> {
        let (Some(direct_session), Some(follow_ups)) =
            (&self.direct_session, &mut state.follow_ups)
        else {
            return Ok(false);
        };
        if !body.start_direct_read(direct_session.route).await {
            return Ok(false);
        }
        let direct_read = DirectRead {
            session_context: self,
            session: direct_session,
            request_id: state.id,
            grant_receiver: Mutex::new(follow_ups),
            digest_kind: match digester {
                Digester::Blake3(_) => DigestKind::Blake3,
                Digester::Crc64(_) | Digester::StoredCrc64(_) => DigestKind::Crc64,
            },
            range_bytes,
            range_crc: AtomicU64::new(0),
            has_any_node_delivered: AtomicBool::new(false),
        };
        let transfer = |stripe| direct_read.transfer_stripe(stripe);
        Box::pin(for_each_stripe(
            body,
            &direct_session.window_permits,
            transfer,
        ))
        .await?;
        if direct_read.has_any_node_delivered.load(Ordering::Relaxed) {
            state.transports = TransportSet::direct_read();
        }
        match digester {
            Digester::StoredCrc64(crc) if *crc != direct_read.range_crc.load(Ordering::Relaxed) => {
                let message = "the object's data does not match its stored checksum";
                Err(ReadError::ShardsUnavailable(message.to_owned()).into())
            }
            _ => Ok(true),
        }
    }
}

/// One request's direct read.
struct DirectRead<'a> {
    session_context: &'a SessionContext,
    session: &'a DirectSession,
    request_id: u32,
    /// Receives the client's grants. The lock is held from sending an `Assign` message until its
    /// grants arrive. Only one `Assign` is therefore outstanding at a time, and grants need not say
    /// which one they respond to.
    grant_receiver: Mutex<&'a mut mpsc::Receiver<FollowUp>>,
    digest_kind: DigestKind,
    range_bytes: u64,
    /// The CRC of the whole range, accumulated by `add_to_range_crc`. Valid only once all chunks
    /// are delivered, and only if their digests are CRCs.
    range_crc: AtomicU64,
    has_any_node_delivered: AtomicBool,
}

impl DirectRead<'_> {
    async fn transfer_stripe(&self, stripe: Box<dyn DirectStripe>) -> Result<(), Rejection> {
        let chunks = stripe.chunks();
        self.announce_nodes(&*stripe).await?;
        let mut grants = self.request_grants(chunks.to_vec()).await?;
        let to_destination = |grant: &ChunkGrant| match *grant {
            ChunkGrant::Gateway(_) => None,
            ChunkGrant::Node {
                connection_id,
                remote,
            } => Some(Destination::Connection {
                session: self.session.offer.ticket.session,
                connection_id,
                remote,
            }),
        };
        let destinations: Vec<_> = grants.iter().map(to_destination).collect();
        let mut digests = stripe.deliver(&destinations, self.digest_kind).await;
        if digests.iter().any(Option::is_some) {
            self.has_any_node_delivered.store(true, Ordering::Relaxed);
        }

        let failed_chunk_indexes: Vec<usize> = (0..chunks.len())
            .filter(|index| destinations[*index].is_some() && digests[*index].is_none())
            .collect();
        if !failed_chunk_indexes.is_empty() {
            let failed_chunks = failed_chunk_indexes.iter().map(|index| Chunk {
                node: None,
                ..chunks[*index]
            });
            let new_grants = self.request_grants(failed_chunks.collect()).await?;
            for (index, grant) in failed_chunk_indexes.into_iter().zip(new_grants) {
                grants[index] = grant;
            }
        }
        for undelivered_indexes in undelivered_chunk_ranges(&digests) {
            let mut chunk_stream =
                stripe.read_through_gateway(byte_range(&chunks[undelivered_indexes.clone()]));
            let mut unsent_data = Bytes::new();
            for index in undelivered_indexes {
                let ChunkGrant::Gateway(destination) = grants[index] else {
                    return Err(mismatched_grants_error());
                };
                let write_future = self.write_chunk_from_gateway(
                    &mut *chunk_stream,
                    &mut unsent_data,
                    destination,
                );
                digests[index] = Some(write_future.await?);
            }
        }

        let digests: Vec<[u8; 32]> = digests.into_iter().flatten().collect();
        self.add_to_range_crc(chunks, &digests);
        self.send(&ToClient::Delivered {
            request_id: self.request_id,
            offset: byte_range(chunks).start,
            digests,
        })
        .await
    }

    /// Sends the client the endpoints of the nodes that hold the stripe's chunks. Skips endpoints
    /// that were already sent in this session.
    async fn announce_nodes(&self, stripe: &dyn DirectStripe) -> Result<(), Rejection> {
        let mut announced_nodes = self.session.announced_nodes.lock().await;
        for (index, chunk) in stripe.chunks().iter().enumerate() {
            if let Some((node, connection_details)) =
                chunk.node.zip(stripe.node_connection_details(index))
                && announced_nodes.get(&node) != Some(connection_details)
            {
                let endpoints = self.session.route.usable_endpoints(connection_details);
                let endpoints = endpoints.take(NODE_ENDPOINTS_MAX).cloned().collect();
                self.send(&ToClient::NodeEndpoints { node, endpoints })
                    .await?;
                announced_nodes.insert(node, connection_details.clone());
            }
        }
        Ok(())
    }

    /// Tells the client whether a node or the gateway will send each chunk, and waits for one write
    /// grant per chunk.
    async fn request_grants(&self, chunks: Vec<Chunk>) -> Result<Vec<ChunkGrant>, Rejection> {
        let chunk_lengths: Vec<u32> = chunks.iter().map(|chunk| chunk.bytes).collect();
        let mut grant_receiver = self.grant_receiver.lock().await;
        let request_id = self.request_id;
        self.send(&ToClient::Assign { request_id, chunks }).await?;
        let idle_timeout = self.session_context.server.idle_timeout.scaled();
        let Ok(Some(FollowUp::DirectReadGrants(grants))) =
            timeout(idle_timeout, grant_receiver.recv()).await
        else {
            // Close the queue, so that late grants are not mistaken for the response to the next
            // `Assign`.
            grant_receiver.close();
            let message = "The direct read timed out waiting for the client to grant write access to its buffer.";
            return Err(Rejection::new("RequestTimeout", message));
        };
        if grants.is_empty() {
            let message = "The client cancelled the direct read.";
            return Err(Rejection::new("RequestCancelled", message).with_status(499));
        }
        let granted_lengths = grants.iter().map(|grant| match grant {
            ChunkGrant::Gateway(remote) | ChunkGrant::Node { remote, .. } => remote.bytes,
        });
        if !granted_lengths.eq(chunk_lengths) {
            return Err(mismatched_grants_error());
        }
        Ok(grants)
    }

    /// Writes one chunk to `destination` and returns its digest. Takes the data from `unsent_data`
    /// first, and then from `chunk_stream`. Any data beyond the chunk is left in `unsent_data`.
    async fn write_chunk_from_gateway(
        &self,
        chunk_stream: &mut dyn BodyStream,
        unsent_data: &mut Bytes,
        destination: Remote,
    ) -> Result<[u8; 32], Rejection> {
        let digester = match self.digest_kind {
            DigestKind::Blake3 => Digester::Blake3(Box::default()),
            DigestKind::Crc64 => Digester::Crc64(0),
        };
        let chunk_bytes = u64::from(destination.bytes);
        let mut writer = ClientMemoryWriter::new(
            self.session_context,
            Some(destination),
            chunk_bytes,
            digester,
        );
        while writer.remaining_bytes() > 0 {
            if unsent_data.is_empty() {
                *unsent_data = next_body_bytes(chunk_stream).await?;
            }
            let data =
                unsent_data.split_to(unsent_data.len().min(writer.remaining_bytes() as usize));
            writer.push(&data).await?;
        }
        let (digest, final_write) = writer.into_digest_and_write();
        if let Some((data, destination, _permit)) = final_write {
            let write_future =
                self.session_context
                    .sender
                    .connection
                    .write(data, destination, None);
            write_future.await.map_err(connection_lost_error)?;
        }
        Ok(digest)
    }

    /// Adds the chunks' CRCs to `range_crc`. A CRC is linear: each chunk contributes its own CRC,
    /// shifted past the bytes that follow it. Stripes can therefore be added in any order.
    fn add_to_range_crc(&self, chunks: &[Chunk], chunk_digests: &[[u8; 32]]) {
        for (chunk, crc) in chunks
            .iter()
            .zip(chunk_digests.iter().map_while(extract_crc64))
        {
            let following_bytes = self.range_bytes - chunk.offset - u64::from(chunk.bytes);
            self.range_crc
                .fetch_xor(crc64_combine(crc, 0, following_bytes), Ordering::Relaxed);
        }
    }

    async fn send(&self, message: &ToClient) -> Result<(), Rejection> {
        let send_result = self.session_context.sender.send(message).await;
        send_result.map_err(connection_lost_error)
    }
}

fn mismatched_grants_error() -> Rejection {
    let message =
        "The memory regions that the client granted do not match the chunks of the direct read.";
    Rejection::new("InvalidRequest", message)
}

async fn next_body_bytes(body: &mut dyn BodyStream) -> Result<Bytes, ReadError> {
    let data = body.next().await;
    data.unwrap_or_else(|| {
        Err(ReadError::ShardsUnavailable(
            "the object's data ended before its expected size was reached".to_owned(),
        ))
    })
}

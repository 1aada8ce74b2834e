//! Manages the caller's buffer during a direct read, in which storage nodes write straight to the
//! client. The buffer is divided into chunks. Each chunk has one grant, which is a revocable
//! permission to write to the chunk over RDMA. A grant is given either to one node or to the
//! gateway.
//!
//! Invariant: a chunk is verified, granted again or returned to the caller only after its grant has
//! been revoked.

use crate::native::error::{AttemptFailure, Error, unexpected_response};
use crate::native::link::{GRANT_TTL, Link};
use crate::native::node_links::NodeLinks;
use std::collections::BTreeMap;
use std::ops::Range;
use tenfour_rdma::{Buffer, BufferParts, Grant};
use tenfour_types::NodeId;
use tenfour_types::direct::{Chunk, ChunkGrant};

struct GrantedChunk {
    grant: Grant,
    /// `None` if the chunk is granted to the gateway.
    node_id: Option<NodeId>,
}

pub(super) struct ChunkedBuffer {
    buffer_parts: BufferParts,
    /// The range of the buffer that receives the data.
    destination_range: Range<usize>,
    /// The chunks that are currently granted, keyed by their offset within `destination_range`.
    granted_chunks: BTreeMap<u64, GrantedChunk>,
    verified_bytes: usize,
    verified_end_offset: u64,
}

impl ChunkedBuffer {
    pub(super) fn new(buffer: Buffer, destination_range: Range<usize>) -> Self {
        Self {
            buffer_parts: BufferParts::new(buffer),
            destination_range,
            granted_chunks: BTreeMap::new(),
            verified_bytes: 0,
            verified_end_offset: 0,
        }
    }

    /// Grants a chunk to its assigned node, after revoking any earlier grant of the chunk. Falls
    /// back to granting it to the gateway if no node is assigned, the node is not connected, or
    /// granting to the node fails.
    pub(super) async fn grant_chunk(
        &mut self,
        chunk: Chunk,
        gateway_link: &Link,
        node_links: &NodeLinks,
    ) -> Result<ChunkGrant, AttemptFailure> {
        let mut chunk_buffer = match self.granted_chunks.remove(&chunk.offset) {
            Some(granted_chunk) => granted_chunk.grant.seal().await.into_buffer(),
            None => self
                .take_buffer_for_chunk(chunk)
                .ok_or_else(unexpected_response)?,
        };
        let full_range = 0..chunk_buffer.len();
        if let Some(node_link) = chunk.node.and_then(|node| node_links.get(node)) {
            let connection = &node_link.connection;
            match connection.grant_write(chunk_buffer, full_range.clone(), GRANT_TTL) {
                Ok(grant) => {
                    let connection_id = node_link.connection_id;
                    let remote_buffer = grant.remote();
                    let node_id = chunk.node;
                    self.granted_chunks
                        .insert(chunk.offset, GrantedChunk { grant, node_id });
                    return Ok(ChunkGrant::Node {
                        connection_id,
                        remote: remote_buffer,
                    });
                }
                Err(grant_failure) => chunk_buffer = grant_failure.buffer,
            }
        }
        let grant = gateway_link
            .core
            .connection
            .grant_write(chunk_buffer, full_range, GRANT_TTL);
        let grant = grant.map_err(|grant_failure| grant_failure.error)?;
        let remote_buffer = grant.remote();
        self.granted_chunks.insert(
            chunk.offset,
            GrantedChunk {
                grant,
                node_id: None,
            },
        );
        Ok(ChunkGrant::Gateway(remote_buffer))
    }

    fn take_buffer_for_chunk(&mut self, chunk: Chunk) -> Option<Buffer> {
        let offset = usize::try_from(chunk.offset).ok()?;
        let start = self.destination_range.start.checked_add(offset)?;
        let end = start.checked_add(chunk.bytes as usize)?;
        (end <= self.destination_range.end).then(|| self.buffer_parts.take(start..end))?
    }

    /// Revokes the grants of consecutive chunks, starting at `offset`, and verifies each chunk's
    /// data. `expected_digests` holds the expected digest of each chunk.
    pub(super) async fn revoke_and_verify(
        &mut self,
        mut offset: u64,
        expected_digests: Vec<[u8; 32]>,
        gateway_link: &Link,
        node_links: &NodeLinks,
    ) -> Result<(), AttemptFailure> {
        for expected_digest in expected_digests {
            let granted_chunk = self.granted_chunks.remove(&offset);
            let GrantedChunk { grant, node_id } = granted_chunk.ok_or_else(unexpected_response)?;
            let data = grant.seal().await;
            if gateway_link.digest_kind.digest(&data).await != expected_digest {
                // Avoid this node for a while, so that on a retry the gateway sends this node's
                // chunks itself.
                node_id
                    .into_iter()
                    .for_each(|node| node_links.disconnect_and_back_off(node));
                return Err(AttemptFailure::not_applied(Error::Corrupt));
            }
            offset += data.len() as u64;
            self.verified_bytes += data.len();
            self.verified_end_offset = self.verified_end_offset.max(offset);
        }
        Ok(())
    }

    /// Returns the length of the verified data, or `None` unless that data is contiguous from
    /// offset 0.
    pub(super) fn verified_prefix_len(&self) -> Option<usize> {
        (self.verified_bytes as u64 == self.verified_end_offset).then_some(self.verified_bytes)
    }

    /// Drops the nodes' grants, which starts revoking them. The gateway's grants stay valid.
    /// Revoking one while the gateway is writing through it would fail every call on the gateway
    /// connection.
    pub(super) fn revoke_node_grants(&mut self) {
        self.granted_chunks
            .retain(|_, chunk| chunk.node_id.is_none());
    }

    /// Revokes all grants, waits until nothing can write to the buffer any more, and returns it.
    pub(super) async fn into_buffer(self) -> Option<Buffer> {
        for chunk in self.granted_chunks.into_values() {
            drop(chunk.grant.seal().await);
        }
        self.buffer_parts.join()
    }
}

//! A body that the client writes in chunks. The gateway gives the client write access to one buffer
//! per chunk (a *grant*), and revokes (*seals*) the grant before it uses the data.

use super::GRANT_TTL;
use super::chunks::ChunkBuffers;
use crate::context::SessionContext;
use crate::follow_up::FollowUp;
use crate::memory::MemoryPermit;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use tenfour_ops::pace::SlowClientGuard;
use tenfour_ops::transfer::SourceError;
use tenfour_rdma::{Buffer, Remote};
use tenfour_types::Scaled;
use tenfour_types::native::{GRANTED_CHUNKS_MAX, ToClient};
use tokio::sync::mpsc;

pub(super) struct PushTransfer<'a> {
    request_id: u32,
    pub(super) follow_ups: &'a mut mpsc::Receiver<FollowUp>,
    /// Oldest first.
    granted_chunks: VecDeque<GrantedChunk>,
    next_chunk_number: u32,
    ungranted_bytes: u64,
}

struct GrantedChunk {
    number: u32,
    remote: Remote,
    state: ChunkState,
    /// Owns the grant, and seals it once polled.
    seal_future: BoxFuture<'static, Buffer>,
    permit: MemoryPermit,
}

#[derive(PartialEq, Eq)]
enum ChunkState {
    Granted,
    /// `WriteHere` has been sent.
    Announced,
    /// The client has reported its WRITE.
    Written,
}

impl<'a> PushTransfer<'a> {
    pub(super) fn new(
        request_id: u32,
        follow_ups: &'a mut mpsc::Receiver<FollowUp>,
        body_size: u64,
    ) -> Self {
        Self {
            request_id,
            follow_ups,
            granted_chunks: VecDeque::new(),
            next_chunk_number: 0,
            ungranted_bytes: body_size,
        }
    }

    /// Grants the client as many chunks as there are buffers, up to `GRANTED_CHUNKS_MAX`.
    async fn grant_chunks(
        &mut self,
        session: &SessionContext,
        buffers: &mut ChunkBuffers,
    ) -> Result<(), SourceError> {
        loop {
            if let Some(chunk) = self.granted_chunks.back_mut()
                && chunk.state == ChunkState::Granted
            {
                let message = ToClient::WriteHere {
                    request_id: self.request_id,
                    chunk_number: chunk.number,
                    remote: chunk.remote,
                };
                let send_result = session.sender.send(&message).await;
                send_result.map_err(|_| SourceError::Truncated)?;
                chunk.state = ChunkState::Announced;
            }
            if self.granted_chunks.len() == GRANTED_CHUNKS_MAX || self.ungranted_bytes == 0 {
                return Ok(());
            }
            let is_idle = self.granted_chunks.is_empty();
            let lease_result = buffers
                .next_buffer(&session.allocator, self.ungranted_bytes, is_idle)
                .await;
            let Some((mut buffer, permit)) = lease_result.map_err(|_| SourceError::NoMemory)?
            else {
                return Ok(());
            };
            // Zero the buffer, so that its previous contents cannot leak. Otherwise a client could
            // skip the RDMA WRITE, declare the digest of a guess, and learn whether the guess was
            // right.
            buffer.fill(0);
            let chunk_len = buffer.len();
            let connection = &session.sender.connection;
            let grant = connection.grant_write(buffer, 0..chunk_len, GRANT_TTL.scaled());
            let grant = grant.map_err(|_| SourceError::Truncated)?;
            self.granted_chunks.push_back(GrantedChunk {
                number: self.next_chunk_number,
                remote: grant.remote(),
                state: ChunkState::Granted,
                seal_future: Box::pin(async move { grant.seal().await.into_buffer() }),
                permit,
            });
            self.next_chunk_number += 1;
            self.ungranted_bytes -= chunk_len as u64;
        }
    }

    /// Waits until the client has written the next chunk and can no longer change it. Cancel safe.
    pub(super) async fn next_chunk(
        &mut self,
        session: &SessionContext,
        buffers: &mut ChunkBuffers,
        slow_client_guard: &mut SlowClientGuard,
    ) -> Result<(Buffer, MemoryPermit), SourceError> {
        self.grant_chunks(session, buffers).await?;
        let chunk = self.granted_chunks.front_mut();
        let chunk = chunk.ok_or(SourceError::Truncated)?;
        if chunk.state != ChunkState::Written {
            let follow_up = slow_client_guard
                .wait_for_data(self.follow_ups.recv())
                .await
                .ok_or(SourceError::TimedOut)?;
            let Some(FollowUp::ChunkWritten(chunk_number)) = follow_up else {
                return Err(SourceError::Truncated);
            };
            chunk.state = ChunkState::Written;
            if chunk_number != chunk.number {
                return Err(SourceError::Malformed(
                    "the client reported a written chunk out of order".to_owned(),
                ));
            }
        }
        let buffer = chunk.seal_future.as_mut().await;
        let sealed_chunk = self.granted_chunks.pop_front();
        Ok((buffer, sealed_chunk.and_then(|chunk| chunk.permit)))
    }

    /// Waits until the client has written the chunks that it knows of.
    pub(super) async fn drain(&mut self) {
        self.granted_chunks
            .retain(|chunk| chunk.state == ChunkState::Announced);
        while !self.granted_chunks.is_empty() {
            match self.follow_ups.recv().await {
                Some(FollowUp::ChunkWritten(_)) => drop(self.granted_chunks.pop_front()),
                Some(_) => {}
                None => return,
            }
        }
    }
}

//! A body that the gateway fetches from ranges of the client's memory, with RDMA READs.
//!
//! Over shared memory, the request's own task copies a range straight from the client's pool. The
//! client checks its grant only for READs, so the gateway READs the range's first byte before the
//! copy, and its last byte after it. Both succeed only if the grant covers the whole range, and has
//! lasted through the copy.

use super::chunks::{ChunkBuffers, PendingReads};
use crate::context::SessionContext;
use crate::memory::MemoryPermit;
use std::collections::VecDeque;
use tenfour_ops::pace::SlowClientGuard;
use tenfour_ops::transfer::SourceError;
use tenfour_rdma::{Buffer, Connection, OperationError, Provider, Remote};
use tenfour_types::native::GRANTED_CHUNKS_MAX;

pub(super) struct PullTransfer {
    /// What has not been requested yet. No range is empty.
    remote_ranges: VecDeque<Remote>,
    /// Whether a READ of the first range's start has been posted.
    is_range_start_checked: bool,
    pending_reads: PendingReads<OperationError>,
}

impl PullTransfer {
    pub(super) fn new(remote_ranges: Vec<Remote>) -> Self {
        let nonempty_ranges = remote_ranges.into_iter().filter(|range| range.bytes > 0);
        Self {
            remote_ranges: nonempty_ranges.collect(),
            is_range_start_checked: false,
            pending_reads: PendingReads::new(),
        }
    }

    /// Whether the next bytes need no READ.
    pub(super) fn can_copy_from_client_pool(&self, connection: &Connection) -> bool {
        let next_range = self.remote_ranges.front();
        connection.provider() == Provider::Shm
            && !connection.is_encrypted()
            && self.pending_reads.count() == 0
            && next_range.is_some_and(|range| range.bytes > 1)
    }

    /// Returns the number of bytes copied. Requires `can_copy_from_client_pool`.
    pub(super) async fn copy_from_client_pool(
        &mut self,
        connection: &Connection,
        output: &mut [u8],
    ) -> Option<usize> {
        let range = self.remote_ranges.front_mut()?;
        if !self.is_range_start_checked {
            // Nobody waits for this READ. If it fails, so does the later READ of the last byte.
            let buffer = connection.pool().adopt_bytes(Box::new([0]));
            let first_byte = range.subrange(0, 1)?;
            connection.post_read(buffer, first_byte).await.ok()?;
            self.is_range_start_checked = true;
        }
        let copy_len = output.len().min(range.bytes as usize - 1);
        let remaining = range.subrange(copy_len as u32, range.bytes - copy_len as u32)?;
        // The copies never wait, so let the request's earlier stripes and other requests run.
        tokio::task::yield_now().await;
        connection
            .copy_unchecked(*range, output.get_mut(..copy_len)?)
            .then(|| {
                *range = remaining;
                copy_len
            })
    }

    /// Posts READs into all offered buffers, or into up to `GRANTED_CHUNKS_MAX` others.
    async fn post_reads(
        &mut self,
        session: &SessionContext,
        buffers: &mut ChunkBuffers,
    ) -> Result<(), SourceError> {
        let connection = &session.sender.connection;
        // Reading ahead would keep the next range from being copied without a READ.
        let pending_reads_max = match connection.provider() {
            Provider::Shm => 1,
            _ => GRANTED_CHUNKS_MAX,
        };
        while (self.pending_reads.count() < pending_reads_max || buffers.has_offered_buffer())
            && let Some(range) = self.remote_ranges.front_mut()
        {
            let is_idle = self.pending_reads.count() == 0;
            let lease_result = buffers
                .next_buffer(&session.allocator, range.bytes.into(), is_idle)
                .await;
            let Some((buffer, permit)) = lease_result.map_err(|_| SourceError::NoMemory)? else {
                return Ok(());
            };
            let chunk_len = buffer.len() as u32;
            let source = range.subrange(0, chunk_len).ok_or(SourceError::Truncated)?;
            if chunk_len == range.bytes {
                self.remote_ranges.pop_front();
                self.is_range_start_checked = false;
            } else {
                let remaining = range.subrange(chunk_len, range.bytes - chunk_len);
                *range = remaining.ok_or(SourceError::Truncated)?;
            }
            let connection = connection.clone();
            let read_future = async move { connection.read(buffer, source).await };
            self.pending_reads.start(Box::pin(read_future), permit);
        }
        Ok(())
    }

    /// Cancel safe.
    pub(super) async fn next_chunk(
        &mut self,
        session: &SessionContext,
        buffers: &mut ChunkBuffers,
        slow_client_guard: &mut SlowClientGuard,
    ) -> Result<(Buffer, MemoryPermit), SourceError> {
        self.post_reads(session, buffers).await?;
        let read_result = slow_client_guard
            .wait_for_data(self.pending_reads.next())
            .await
            .ok_or(SourceError::TimedOut)?;
        read_result
            .and_then(Result::ok)
            .ok_or(SourceError::Truncated)
    }

    pub(super) async fn drain(&mut self) {
        self.pending_reads.drain().await;
    }
}

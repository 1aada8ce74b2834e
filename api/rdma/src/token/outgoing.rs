//! Writes the data of an HTTP GET into a client's memory with RDMA WRITEs. Data in the stripe pool or
//! the cache is sent in place, and other data is copied once. Success is reported only after the
//! device has completed the last WRITE.
//!
//! Invariant: no WRITE arrives after the transfer has succeeded, failed or been cancelled, so the
//! client may then reuse its memory.

use super::super::memory::{ClientAllocator, MemoryPermit};
use super::TransferError;
use crate::writer::{IN_FLIGHT_BYTES_MAX, OutgoingChunk, in_place_view};
use bytes::Bytes;
use std::collections::VecDeque;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::{BodyStream, ReadError};
use tenfour_rdma::{ForeignCompletion, ForeignPair, Frozen, OperationError, RemoteAddress};
use tenfour_types::native::CHUNK_BYTES;
use thiserror::Error;

/// Why an object was not completely delivered to a client's memory.
#[derive(Debug, Error)]
pub enum WriteToClientError {
    /// Reading the object failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The RDMA transfer failed.
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

impl From<WriteToClientError> for Rejection {
    fn from(error: WriteToClientError) -> Self {
        match error {
            WriteToClientError::Read(error) => error.into(),
            WriteToClientError::Transfer(error) => error.into(),
        }
    }
}

/// Writes `body`, which must be exactly `body_len` bytes long, into the client's memory. The last
/// WRITE carries `immediate_data`, if given.
pub(super) async fn write_to_client(
    body: &mut dyn BodyStream,
    body_len: u64,
    (queue_pair, destination): (&ForeignPair, RemoteAddress),
    allocator: &ClientAllocator,
    immediate_data: Option<u32>,
) -> Result<(), WriteToClientError> {
    if body_len == 0 {
        return Ok(());
    }
    let mut writer = ClientBufferWriter {
        queue_pair,
        destination,
        allocator,
        body_len,
        pushed_bytes: 0,
        current_chunk: None,
        pending_writes: VecDeque::new(),
        immediate_data,
    };
    let write_result = writer.write_body(body).await;
    if write_result.is_err() {
        while !matches!(writer.wait_for_oldest_write().await, Ok(false)) {}
    }
    write_result
}

struct ClientBufferWriter<'a> {
    queue_pair: &'a ForeignPair,
    destination: RemoteAddress,
    allocator: &'a ClientAllocator,
    body_len: u64,
    /// Bytes taken from the body so far, including those in the current chunk.
    pushed_bytes: u64,
    current_chunk: Option<OutgoingChunk>,
    /// Posted WRITEs and their lengths, oldest first.
    pending_writes: VecDeque<(ForeignCompletion<()>, usize, MemoryPermit)>,
    immediate_data: Option<u32>,
}

impl ClientBufferWriter<'_> {
    async fn write_body(&mut self, body: &mut dyn BodyStream) -> Result<(), WriteToClientError> {
        while let Some(data) = body.next().await {
            self.push(&data?).await?;
        }
        if self.pushed_bytes != self.body_len {
            let message = "the object has fewer bytes than expected".to_owned();
            return Err(ReadError::ShardsUnavailable(message).into());
        }
        while self.wait_for_oldest_write().await? {}
        Ok(())
    }

    async fn push(&mut self, data: &Bytes) -> Result<(), WriteToClientError> {
        if data.len() as u64 > self.body_len - self.pushed_bytes {
            let message = "the object has more bytes than expected".to_owned();
            return Err(ReadError::ShardsUnavailable(message).into());
        }
        let source = match in_place_view(data) {
            Some(source) if self.queue_pair.prepare_to_send(&source).await => source,
            _ => return Ok(self.push_copy(data).await?),
        };
        if let Some(chunk) = self.current_chunk.take() {
            self.post_write(chunk.finish()).await?;
        }
        while self.in_flight_bytes() >= IN_FLIGHT_BYTES_MAX {
            self.wait_for_oldest_write().await?;
        }
        let offset = self.pushed_bytes;
        self.pushed_bytes += data.len() as u64;
        Ok(self.post_write((source, offset, None)).await?)
    }

    async fn push_copy(&mut self, mut data: &[u8]) -> Result<(), TransferError> {
        while !data.is_empty() {
            let mut chunk = match self.current_chunk.take() {
                Some(chunk) => chunk,
                None => self.allocate_chunk().await?,
            };
            let (fitting_data, rest) = chunk.fill(data);
            self.pushed_bytes += fitting_data.len() as u64;
            data = rest;
            if chunk.is_full() {
                self.post_write(chunk.finish()).await?;
            } else {
                self.current_chunk = Some(chunk);
            }
        }
        Ok(())
    }

    fn in_flight_bytes(&self) -> usize {
        self.pending_writes.iter().map(|(_, bytes, _)| bytes).sum()
    }

    /// Allocates a buffer for the next chunk. If no buffer is free, waits for this transfer's own
    /// WRITEs to complete. To avoid deadlock, waits for other requests' memory only when this
    /// transfer has no WRITE in flight.
    async fn allocate_chunk(&mut self) -> Result<OutgoingChunk, TransferError> {
        let chunk_len = usize::try_from(self.body_len - self.pushed_bytes)
            .unwrap_or(usize::MAX)
            .min(CHUNK_BYTES);
        loop {
            if self.in_flight_bytes() < IN_FLIGHT_BYTES_MAX
                && let Some((buffer, permit)) = self.allocator.try_lease(chunk_len)
            {
                return Ok(OutgoingChunk::new(buffer, permit, self.pushed_bytes));
            }
            if !self.wait_for_oldest_write().await? {
                let lease_result = self.allocator.lease(chunk_len).await;
                let (buffer, permit) = lease_result.map_err(|_| {
                    TransferError::ResourcesExhausted("no registered memory is available")
                })?;
                return Ok(OutgoingChunk::new(buffer, permit, self.pushed_bytes));
            }
        }
    }

    async fn post_write(
        &mut self,
        (source, offset, permit): (Frozen, u64, MemoryPermit),
    ) -> Result<(), TransferError> {
        let bytes = source.len();
        let destination = self
            .destination
            .offset_by(offset)
            .ok_or_else(|| transfer_failed_error(OperationError::LocalProtection))?;
        let immediate_data = self
            .immediate_data
            .filter(|_| self.pushed_bytes == self.body_len);
        let post_result = self
            .queue_pair
            .post_write(source, destination, immediate_data)
            .await;
        self.pending_writes
            .push_back((post_result.map_err(transfer_failed_error)?, bytes, permit));
        Ok(())
    }

    /// Waits for the oldest WRITE; returns false if there is none.
    async fn wait_for_oldest_write(&mut self) -> Result<bool, TransferError> {
        let Some((completion, ..)) = self.pending_writes.front_mut() else {
            return Ok(false);
        };
        let result = completion.wait().await;
        self.pending_writes.pop_front();
        result.map(|()| true).map_err(transfer_failed_error)
    }
}

impl Drop for ClientBufferWriter<'_> {
    /// If the request was cancelled, closes the queue pair to stop the outstanding WRITEs.
    ///
    /// A WRITE that was still being posted is not in `pending_writes`. It needs no handling here,
    /// because dropping its `post_write` future has already closed the queue pair.
    fn drop(&mut self) {
        if !self.pending_writes.is_empty() {
            self.queue_pair.close();
        }
    }
}

fn transfer_failed_error(error: OperationError) -> TransferError {
    TransferError::Failed(error.to_string())
}

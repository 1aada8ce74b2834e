//! Writes a GET's data into a client's memory: copied once into registered memory, and written in
//! order.
//!
//! Success is reported only after the device has completed the last WRITE.
//!
//! Invariant: once the transfer has ended, however it ended, no more WRITEs arrive, so the client
//! may reuse its memory.

use super::super::memory::{ClientAllocator, Permit};
use super::TransferError;
use std::collections::VecDeque;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::{ReadError, Sink};
use tenfour_rdma::{Buffer, ForeignCompletion, ForeignPair, OperationError, RemoteAddress};
use tenfour_types::native::{CHUNK_BYTES, CHUNKS_OPEN_MAX};
use thiserror::Error;

/// Why an object was not completely delivered to a client's memory.
#[derive(Debug, Error)]
pub enum DeliverError {
    /// Reading the object failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The RDMA transfer failed.
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

impl From<DeliverError> for Rejection {
    fn from(error: DeliverError) -> Self {
        match error {
            DeliverError::Read(error) => error.into(),
            DeliverError::Transfer(rejection) => rejection.into(),
        }
    }
}

/// Writes the output of `sink`, which must be exactly `bytes` long. The last WRITE carries
/// `immediate`, if given.
pub(super) async fn deliver(
    sink: &mut dyn Sink,
    bytes: u64,
    (pair, to): (&ForeignPair, RemoteAddress),
    allocator: &ClientAllocator,
    immediate: Option<u32>,
) -> Result<(), DeliverError> {
    if bytes == 0 {
        return Ok(());
    }
    let mut writer = Writer {
        pair,
        to,
        allocator,
        bytes,
        copied: 0,
        chunk: None,
        posted: VecDeque::new(),
        immediate,
    };
    let written = writer.write(sink).await;
    if written.is_err() {
        while !matches!(writer.wait_oldest().await, Ok(false)) {}
    }
    written
}

struct Writer<'a> {
    pair: &'a ForeignPair,
    to: RemoteAddress,
    allocator: &'a ClientAllocator,
    bytes: u64,
    /// Bytes copied into chunks, including the current one.
    copied: u64,
    chunk: Option<Chunk>,
    /// Posted WRITEs, oldest first.
    posted: VecDeque<(ForeignCompletion<()>, Permit)>,
    immediate: Option<u32>,
}

struct Chunk {
    buffer: Buffer,
    permit: Permit,
    filled: usize,
    offset: u64,
}

impl Writer<'_> {
    async fn write(&mut self, sink: &mut dyn Sink) -> Result<(), DeliverError> {
        while let Some(data) = sink.next().await {
            self.push(&data?).await?;
        }
        if self.copied != self.bytes {
            let text = "the object has fewer bytes than expected".to_owned();
            return Err(ReadError::Unavailable(text).into());
        }
        while self.wait_oldest().await? {}
        Ok(())
    }

    async fn push(&mut self, mut data: &[u8]) -> Result<(), DeliverError> {
        while !data.is_empty() {
            let mut chunk = match self.chunk.take() {
                Some(chunk) => chunk,
                None if self.copied == self.bytes => {
                    let text = "the object has more bytes than expected".to_owned();
                    return Err(ReadError::Unavailable(text).into());
                }
                None => self.next_chunk().await?,
            };
            let space = chunk.buffer.get_mut(chunk.filled..).unwrap_or_default();
            let (head, rest) = data.split_at(data.len().min(space.len()));
            if let Some(space) = space.get_mut(..head.len()) {
                space.copy_from_slice(head);
            }
            chunk.filled += head.len();
            self.copied += head.len() as u64;
            data = rest;
            if chunk.filled < chunk.buffer.len() {
                self.chunk = Some(chunk);
            } else {
                self.post(chunk).await?;
            }
        }
        Ok(())
    }

    /// Leases the next chunk. Waits for other clients to free memory only if none of this
    /// transfer's own WRITEs is in flight.
    async fn next_chunk(&mut self) -> Result<Chunk, TransferError> {
        let bytes = usize::try_from(self.bytes - self.copied)
            .unwrap_or(usize::MAX)
            .min(CHUNK_BYTES);
        let offset = self.copied;
        loop {
            if self.posted.len() < CHUNKS_OPEN_MAX
                && let Some((buffer, permit)) = self.allocator.try_lease(bytes)
            {
                return Ok(Chunk {
                    buffer,
                    permit,
                    filled: 0,
                    offset,
                });
            }
            if !self.wait_oldest().await? {
                let leased = self.allocator.lease(bytes).await;
                let (buffer, permit) = leased
                    .map_err(|_| TransferError::Exhausted("no registered memory is available"))?;
                return Ok(Chunk {
                    buffer,
                    permit,
                    filled: 0,
                    offset,
                });
            }
        }
    }

    async fn post(&mut self, chunk: Chunk) -> Result<(), TransferError> {
        let to = self
            .to
            .after(chunk.offset)
            .ok_or_else(|| transfer_failed(OperationError::LocalProtection))?;
        let immediate = self.immediate.filter(|_| self.copied == self.bytes);
        let posted = self
            .pair
            .post_write(chunk.buffer.freeze(), to, immediate)
            .await;
        self.posted
            .push_back((posted.map_err(transfer_failed)?, chunk.permit));
        Ok(())
    }

    /// Waits for the oldest WRITE; returns false if there is none.
    async fn wait_oldest(&mut self) -> Result<bool, TransferError> {
        let Some((posted, _)) = self.posted.front_mut() else {
            return Ok(false);
        };
        let result = posted.done().await;
        self.posted.pop_front();
        result.map(|()| true).map_err(transfer_failed)
    }
}

impl Drop for Writer<'_> {
    /// If the request was cancelled, closes the queue pair to stop the outstanding WRITEs. A WRITE
    /// that was cancelled while being posted has already closed it.
    fn drop(&mut self) {
        if !self.posted.is_empty() {
            self.pair.close();
        }
    }
}

fn transfer_failed(error: OperationError) -> TransferError {
    TransferError::Failed(error.to_string())
}

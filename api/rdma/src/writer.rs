//! Writes object data from the gateway into a client's memory, for the native RDMA protocol.

use crate::context::{FinalWrite, SessionContext};
use crate::digest::Digester;
use crate::memory::MemoryPermit;
use std::collections::VecDeque;
use tenfour_ops::OpError;
use tenfour_ops::rejection::{Rejection, slow_down};
use tenfour_ops::transfer::ReadError;
use tenfour_rdma::{Buffer, Completion, OperationError, Remote};
use tenfour_types::native::{CHUNK_BYTES, GRANTED_CHUNKS_MAX};

/// Writes a GET's data into the client's memory, in chunks. Each chunk is hashed as it is copied
/// into a buffer of registered memory, and is then sent with one RDMA WRITE.
pub(crate) struct ClientMemoryWriter<'a> {
    session: &'a SessionContext,
    destination: Option<Remote>,
    total_bytes: u64,
    /// Bytes copied into chunks, including the current one.
    copied_bytes: u64,
    current_chunk: Option<OutgoingChunk>,
    /// Posted WRITEs, oldest first.
    pending_writes: VecDeque<(Completion<()>, MemoryPermit)>,
    pub(crate) digester: Digester,
}

/// Registered memory that collects the data of one RDMA WRITE.
pub(crate) struct OutgoingChunk {
    pub(crate) buffer: Buffer,
    pub(crate) permit: MemoryPermit,
    pub(crate) filled_bytes: usize,
    pub(crate) destination_offset: u64,
}

impl OutgoingChunk {
    pub(crate) fn new(buffer: Buffer, permit: MemoryPermit, destination_offset: u64) -> Self {
        Self {
            buffer,
            permit,
            filled_bytes: 0,
            destination_offset,
        }
    }

    /// Appends as much of `data` as fits. Returns that part, and the rest.
    pub(crate) fn fill<'a>(&mut self, data: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let free_space = self.buffer.get_mut(self.filled_bytes..).unwrap_or_default();
        let (fitting_data, rest) = data.split_at(data.len().min(free_space.len()));
        if let Some(space) = free_space.get_mut(..fitting_data.len()) {
            space.copy_from_slice(fitting_data);
        }
        self.filled_bytes += fitting_data.len();
        (fitting_data, rest)
    }
}

impl<'a> ClientMemoryWriter<'a> {
    pub(crate) fn new(
        session: &'a SessionContext,
        destination: Option<Remote>,
        total_bytes: u64,
        digester: Digester,
    ) -> Self {
        Self {
            session,
            destination,
            total_bytes,
            copied_bytes: 0,
            current_chunk: None,
            pending_writes: VecDeque::new(),
            digester,
        }
    }

    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.total_bytes - self.copied_bytes
    }

    pub(crate) async fn push(&mut self, mut data: &[u8]) -> Result<(), Rejection> {
        while !data.is_empty() {
            if self.remaining_bytes() == 0 {
                return Err(ReadError::ShardsUnavailable(
                    "the object has more bytes than expected".to_owned(),
                )
                .into());
            }
            let mut chunk = match self.current_chunk.take() {
                Some(chunk) if chunk.filled_bytes < chunk.buffer.len() => chunk,
                previous_chunk => {
                    if let Some(previous_chunk) = previous_chunk {
                        self.post_chunk(previous_chunk).await?;
                    }
                    self.allocate_chunk().await?
                }
            };
            let (fitting_data, rest) = chunk.fill(data);
            self.digester.update(fitting_data);
            self.copied_bytes += fitting_data.len() as u64;
            self.current_chunk = Some(chunk);
            data = rest;
        }
        Ok(())
    }

    /// Allocates a buffer for the next chunk. If no buffer is free, waits for one of this GET's
    /// WRITEs to complete and release its buffer. Only a GET with no WRITE in flight waits for
    /// other requests to free memory.
    async fn allocate_chunk(&mut self) -> Result<OutgoingChunk, Rejection> {
        let chunk_len = usize::try_from(self.remaining_bytes())
            .unwrap_or(usize::MAX)
            .min(CHUNK_BYTES);
        loop {
            if self.pending_writes.len() < GRANTED_CHUNKS_MAX
                && let Some((buffer, permit)) = self.session.allocator.try_lease(chunk_len)
            {
                return Ok(OutgoingChunk::new(buffer, permit, self.copied_bytes));
            }
            let Some((completion, permit)) = self.pending_writes.pop_front() else {
                let (buffer, permit) = self
                    .session
                    .allocator
                    .lease(chunk_len)
                    .await
                    .map_err(|_| slow_down())?;
                return Ok(OutgoingChunk::new(buffer, permit, self.copied_bytes));
            };
            completion.await.map_err(connection_lost_error)?;
            drop(permit);
        }
    }

    async fn post_chunk(&mut self, chunk: OutgoingChunk) -> Result<(), Rejection> {
        let Some(destination) = self.chunk_destination(&chunk) else {
            return Err(connection_lost_error(OperationError::LocalProtection));
        };
        let post_result = self
            .session
            .sender
            .connection
            .post_write(chunk.buffer.freeze(), destination, None)
            .await;
        self.pending_writes
            .push_back((post_result.map_err(connection_lost_error)?, chunk.permit));
        Ok(())
    }

    fn chunk_destination(&self, chunk: &OutgoingChunk) -> Option<Remote> {
        self.destination?.subrange(
            u32::try_from(chunk.destination_offset).ok()?,
            u32::try_from(chunk.buffer.len()).ok()?,
        )
    }

    /// Posts the last chunk, and waits until the data is in the client's memory.
    pub(crate) async fn flush(mut self) -> Result<(), Rejection> {
        if let Some(chunk) = self.current_chunk.take() {
            self.post_chunk(chunk).await?;
        }
        // WRITEs complete in order, so it is enough to wait for the last one.
        match self.pending_writes.back_mut() {
            Some((completion, _)) => completion.await.map_err(connection_lost_error),
            None => Ok(()),
        }
    }

    /// Returns the digest of all data, and the WRITE for the last chunk. That WRITE has not been
    /// posted yet. The caller must post it together with the response.
    pub(crate) fn into_digest_and_write(mut self) -> ([u8; 32], FinalWrite) {
        let last_chunk = self.current_chunk.take();
        let destination = last_chunk
            .as_ref()
            .and_then(|chunk| self.chunk_destination(chunk));
        let final_write = last_chunk
            .zip(destination)
            .map(|(chunk, destination)| (chunk.buffer.freeze(), destination, chunk.permit));
        (self.digester.finish(), final_write)
    }
}

/// Builds the error for a failed connection. It is used only for the audit log and metrics, because
/// the client cannot receive it.
pub(crate) fn connection_lost_error(error: OperationError) -> Rejection {
    OpError::Metadata(format!("lost the connection to the client: {error}")).into()
}

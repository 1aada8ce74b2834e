//! Writes object data from the gateway into a client's memory, for the native RDMA protocol.

use crate::context::{FinalWrite, SessionContext};
use crate::digest::Digester;
use crate::memory::MemoryPermit;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use tenfour_ops::OpError;
use tenfour_ops::rejection::{Rejection, slow_down};
use tenfour_ops::transfer::ReadError;
use tenfour_rdma::{Buffer, Completion, Frozen, OperationError, Remote};
use tenfour_types::native::{CHUNK_BYTES, GRANTED_CHUNKS_MAX};

/// A GET posts no further WRITE while this much is in flight.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = GRANTED_CHUNKS_MAX * CHUNK_BYTES;
/// Shorter data is copied, because gathering it into one WRITE is cheaper than a WRITE of its own.
const IN_PLACE_BYTES_MIN: usize = 64 << 10;

/// Returns a view of `data` that a connection may be able to send in place.
pub(crate) fn in_place_view(data: &Bytes) -> Option<Frozen> {
    (data.len() >= IN_PLACE_BYTES_MIN).then(|| Frozen::from_shared(data))?
}

impl SessionContext {
    pub(crate) fn record_copy(&self, bytes: usize) {
        let copied_bytes = &self.server.request_counters.rdma_copied_bytes;
        copied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Hashes a GET's data, and writes it into the client's memory. Data in the stripe pool or the cache
/// is sent in place. Other data is first copied into chunks of the client's pool.
pub(crate) struct ClientMemoryWriter<'a> {
    session: &'a SessionContext,
    destination: Option<Remote>,
    total_bytes: u64,
    pushed_bytes: u64,
    current_chunk: Option<OutgoingChunk>,
    /// The WRITE that ends the data. It is held back, so that it can be posted with the response.
    final_write: FinalWrite,
    /// Posted WRITEs and their lengths, oldest first.
    pending_writes: VecDeque<(Completion<()>, usize, MemoryPermit)>,
    pub(crate) digester: Digester,
}

/// Registered memory that collects the data of one RDMA WRITE.
pub(crate) struct OutgoingChunk {
    buffer: Buffer,
    permit: MemoryPermit,
    filled_bytes: usize,
    destination_offset: u64,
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

    pub(crate) fn is_full(&self) -> bool {
        self.filled_bytes == self.buffer.len()
    }

    /// Returns the filled part, its offset in the destination, and its permit.
    pub(crate) fn finish(mut self) -> (Frozen, u64, MemoryPermit) {
        self.buffer.truncate(self.filled_bytes);
        (self.buffer.freeze(), self.destination_offset, self.permit)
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
            pushed_bytes: 0,
            current_chunk: None,
            final_write: None,
            pending_writes: VecDeque::new(),
            digester,
        }
    }

    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.total_bytes - self.pushed_bytes
    }

    /// Sends `data` in place if possible, and otherwise copies it.
    pub(crate) async fn push(&mut self, data: &Bytes) -> Result<(), Rejection> {
        let connection = &self.session.sender.connection;
        let source = match in_place_view(data) {
            Some(source) if connection.prepare_to_send(&source).await => source,
            _ => return self.push_copy(data).await,
        };
        self.check_fits(data)?;
        let offset = self.pushed_bytes;
        self.record_pushed(data);
        if let Some(chunk) = self.current_chunk.take() {
            self.write(chunk.finish()).await?;
        }
        while self.in_flight_bytes() >= IN_FLIGHT_BYTES_MAX {
            self.wait_for_oldest_write().await?;
        }
        self.write((source, offset, None)).await
    }

    pub(crate) async fn push_copy(&mut self, mut data: &[u8]) -> Result<(), Rejection> {
        self.check_fits(data)?;
        self.session.record_copy(data.len());
        while !data.is_empty() {
            let mut chunk = match self.current_chunk.take() {
                Some(chunk) => chunk,
                None => self.allocate_chunk().await?,
            };
            let (fitting_data, rest) = chunk.fill(data);
            self.record_pushed(fitting_data);
            data = rest;
            if chunk.is_full() {
                self.write(chunk.finish()).await?;
            } else {
                self.current_chunk = Some(chunk);
            }
        }
        Ok(())
    }

    fn check_fits(&self, data: &[u8]) -> Result<(), ReadError> {
        if data.len() as u64 > self.remaining_bytes() {
            let message = "the object has more bytes than expected".to_owned();
            return Err(ReadError::ShardsUnavailable(message));
        }
        Ok(())
    }

    fn record_pushed(&mut self, data: &[u8]) {
        self.digester.update(data);
        self.pushed_bytes += data.len() as u64;
    }

    fn in_flight_bytes(&self) -> usize {
        self.pending_writes.iter().map(|(_, bytes, _)| bytes).sum()
    }

    /// Returns false if no WRITE is in flight.
    async fn wait_for_oldest_write(&mut self) -> Result<bool, Rejection> {
        let Some((completion, _, _permit)) = self.pending_writes.pop_front() else {
            return Ok(false);
        };
        completion.await.map_err(connection_lost_error)?;
        Ok(true)
    }

    /// Allocates a buffer for the next chunk. If no buffer is free, waits for one of this GET's
    /// WRITEs to complete and release its buffer. Only a GET with no WRITE in flight waits for
    /// other requests to free memory.
    async fn allocate_chunk(&mut self) -> Result<OutgoingChunk, Rejection> {
        let chunk_len = self.remaining_bytes().min(CHUNK_BYTES as u64) as usize;
        let allocator = &self.session.allocator;
        loop {
            if self.in_flight_bytes() < IN_FLIGHT_BYTES_MAX
                && let Some((buffer, permit)) = allocator.try_lease(chunk_len)
            {
                return Ok(OutgoingChunk::new(buffer, permit, self.pushed_bytes));
            }
            if !self.wait_for_oldest_write().await? {
                let (buffer, permit) = allocator.lease(chunk_len).await.map_err(|_| slow_down())?;
                return Ok(OutgoingChunk::new(buffer, permit, self.pushed_bytes));
            }
        }
    }

    /// Posts a WRITE to `offset` in the destination, or holds it back if it is the final one.
    async fn write(
        &mut self,
        (source, offset, permit): (Frozen, u64, MemoryPermit),
    ) -> Result<(), Rejection> {
        let bytes = source.len();
        let destination = self
            .destination
            .zip(u32::try_from(offset).ok())
            .and_then(|(destination, offset)| destination.subrange(offset, bytes as u32))
            .ok_or_else(|| connection_lost_error(OperationError::LocalProtection))?;
        if offset + bytes as u64 == self.total_bytes {
            self.final_write = Some((source, destination, permit));
            return Ok(());
        }
        let connection = &self.session.sender.connection;
        let post_result = connection.post_write(source, destination, None).await;
        self.pending_writes
            .push_back((post_result.map_err(connection_lost_error)?, bytes, permit));
        Ok(())
    }

    /// Posts the final WRITE, and waits until the data is in the client's memory. All data must have
    /// been pushed.
    pub(crate) async fn flush(mut self) -> Result<(), Rejection> {
        let Some((source, destination, _permit)) = self.final_write.take() else {
            return Ok(());
        };
        // WRITEs complete in order, so it is enough to wait for the last one.
        let connection = &self.session.sender.connection;
        let write_result = connection.write(source, destination, None).await;
        write_result.map_err(connection_lost_error)
    }

    /// Returns the digest of all data, and the final WRITE. That WRITE has not been posted yet. The
    /// caller must post it together with the response.
    pub(crate) fn into_digest_and_write(self) -> ([u8; 32], FinalWrite) {
        (self.digester.finish(), self.final_write)
    }
}

/// Builds the error for a failed connection. It is used only for the audit log and metrics, because
/// the client cannot receive it.
pub(crate) fn connection_lost_error(error: OperationError) -> Rejection {
    OpError::Metadata(format!("lost the connection to the client: {error}")).into()
}

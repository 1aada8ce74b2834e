//! The memory into which the chunks of a PUT's body are received. That is the stripe itself, as long
//! as the PUT pipeline offers its buffers. Otherwise it is a buffer from the client's pool, from which
//! the data is then copied.

use crate::memory::{ClientAllocator, MemoryExhausted, MemoryPermit};
use futures::FutureExt as _;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use tenfour_rdma::{Buffer, BufferParts};
use tenfour_types::native::CHUNK_BYTES;

/// The buffers of one body, before their transfer starts and after it has ended.
#[derive(Default)]
pub(crate) struct ChunkBuffers {
    /// Offered buffers whose transfer has not started.
    offered_buffers: VecDeque<Buffer>,
    /// Offset of the first byte of the body that has no buffer yet.
    assigned_bytes: u64,
    /// Set by an offer. No pool buffer is then used until all requested data has been read.
    is_read_ahead_paused: bool,
    current_chunk: Option<ReceivedChunk>,
}

/// A chunk that the client can no longer modify.
struct ReceivedChunk {
    buffer: Buffer,
    unread_range: Range<usize>,
    _permit: MemoryPermit,
}

impl ChunkBuffers {
    /// Accepts `buffer` for the bytes from `offset` on, unless they already have a buffer.
    pub(crate) fn offer(&mut self, offset: u64, buffer: Buffer) -> bool {
        self.is_read_ahead_paused = true;
        if offset != self.assigned_bytes {
            return false;
        }
        self.assigned_bytes += buffer.len() as u64;
        self.offered_buffers.push_back(buffer);
        true
    }

    pub(crate) fn has_offered_buffer(&self) -> bool {
        !self.offered_buffers.is_empty()
    }

    /// Returns the buffer for the next chunk, which has at most `bytes_max` bytes. Waits for memory
    /// only if `is_idle`, which means that no chunk is in flight. Cancel safe.
    pub(crate) async fn next_buffer(
        &mut self,
        allocator: &ClientAllocator,
        bytes_max: u64,
        is_idle: bool,
    ) -> Result<Option<(Buffer, MemoryPermit)>, MemoryExhausted> {
        let chunk_len = bytes_max.min(CHUNK_BYTES as u64) as usize;
        if let Some(buffer) = self.offered_buffers.pop_front() {
            let buffer_len = buffer.len();
            let mut parts = BufferParts::new(buffer);
            if let Some(rest) = parts.take(chunk_len.min(buffer_len)..buffer_len) {
                self.offered_buffers.push_front(rest);
            }
            let chunk = parts.take(0..chunk_len.min(buffer_len));
            return Ok(chunk.map(|chunk| (chunk, None)));
        }
        self.is_read_ahead_paused &= !is_idle;
        if self.is_read_ahead_paused {
            return Ok(None);
        }
        let lease = match allocator.try_lease(chunk_len) {
            Some(lease) => lease,
            None if is_idle => allocator.lease(chunk_len).await?,
            None => return Ok(None),
        };
        self.assigned_bytes += chunk_len as u64;
        Ok(Some(lease))
    }

    pub(crate) fn has_chunk(&self) -> bool {
        self.current_chunk.is_some()
    }

    /// Makes a filled buffer the current chunk. The client must be unable to change it.
    pub(crate) fn set_chunk(&mut self, (buffer, permit): (Buffer, MemoryPermit)) {
        self.current_chunk = Some(ReceivedChunk {
            unread_range: 0..buffer.len(),
            buffer,
            _permit: permit,
        });
    }

    /// Takes the current chunk, which must be a part of an offered buffer.
    pub(crate) fn take_chunk(&mut self) -> Option<Buffer> {
        self.current_chunk.take().map(|chunk| chunk.buffer)
    }

    /// Like `copy_unread`, but copies from the current chunk, and releases it after its last byte.
    pub(crate) fn copy_from_chunk(&mut self, output: &mut [u8]) -> usize {
        let Some(chunk) = &mut self.current_chunk else {
            return 0;
        };
        let copied_bytes = copy_unread(&chunk.buffer, &mut chunk.unread_range, output);
        if chunk.unread_range.is_empty() {
            self.current_chunk = None;
        }
        copied_bytes
    }
}

/// Copies as much of the unread part of `input` as fits into `output`, and advances `unread_range`
/// past it. Returns the number of bytes copied.
pub(super) fn copy_unread(
    input: &[u8],
    unread_range: &mut Range<usize>,
    output: &mut [u8],
) -> usize {
    let copy_len = unread_range.len().min(output.len());
    let source = input
        .get(unread_range.start..unread_range.start + copy_len)
        .unwrap_or_default();
    if let Some(output) = output.get_mut(..source.len()) {
        output.copy_from_slice(source);
    }
    unread_range.start += source.len();
    source.len()
}

type PendingRead<E> = MaybeDone<BoxFuture<'static, Result<Buffer, E>>>;

/// RDMA READs in flight, oldest first. A READ stays here until it completes, so every wait is cancel
/// safe.
pub(crate) struct PendingReads<E>(VecDeque<(PendingRead<E>, MemoryPermit)>);

impl<E> PendingReads<E> {
    pub(crate) fn new() -> Self {
        Self(VecDeque::new())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Adds a future that posts a READ and waits for it. Polls it once, which posts the READ unless
    /// the send queue is full.
    pub(crate) fn start(
        &mut self,
        read_future: BoxFuture<'static, Result<Buffer, E>>,
        permit: MemoryPermit,
    ) {
        let mut read = maybe_done(read_future);
        (&mut read).now_or_never();
        self.0.push_back((read, permit));
    }

    /// Waits for the oldest READ. Returns `None` if there is none.
    pub(crate) async fn next(&mut self) -> Option<Result<(Buffer, MemoryPermit), E>> {
        (&mut self.0.front_mut()?.0).await;
        let (mut read, permit) = self.0.pop_front()?;
        let result = Pin::new(&mut read).take_output()?;
        Some(result.map(|buffer| (buffer, permit)))
    }

    pub(crate) async fn drain(&mut self) {
        while self.next().await.is_some() {}
    }
}

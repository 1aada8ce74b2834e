//! Receives the body of a PUT or UploadPart in one of three modes:
//!
//! - Inline: the body arrived with the request, or with the request's `PutMany` batch.
//! - Push: the client writes the body in chunks with RDMA WRITEs.
//! - Pull: the gateway fetches the body from the client's memory with RDMA READs.
//!
//! In every mode, the data ends up in gateway memory that the client can no longer change:
//!
//! - For a WRITE, the gateway gives the client access to a buffer (a *grant*). It revokes (*seals*)
//!   the grant before using the data.
//! - A READ makes a private copy.
//!
//! The data is then copied once into the PUT pipeline's buffer, and hashed there. A pull over shared
//! memory skips the private copy, and fills that buffer straight from the client's pool.
//!
//! Invariant: `finish` succeeds only if all of these hold:
//!
//! - Exactly the declared number of bytes arrived.
//! - Their digest matches the one in the authenticated request, or in its last message.
//! - Every other digest and checksum from the client is correct.

use crate::context::{RequestState, SessionContext};
use crate::follow_up::FollowUp;
use crate::memory::{ClientAllocator, MemoryPermit};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tenfour_ops::checksum::{MultiChecksumHasher, name};
use tenfour_ops::pace::SlowClientGuard;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::{BodySummary, ComputedDigests, ObjectSource, SourceError, WriteError};
use tenfour_rdma::{Buffer, Completion, Grant, Provider, Remote, Unsealed};
use tenfour_types::limits::PUT_BYTES_MAX;
use tenfour_types::native::{
    CHUNK_BYTES, Content, GRANTED_CHUNKS_MAX, PULL_RANGES_MAX, ToClient, TransferMode,
    crc64_digest, is_crc64_digest,
};
use tenfour_types::{Checksum, ChecksumKind, Scaled};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Length of the window over which the client's transfer rate is checked. Only time spent waiting
/// for the client counts.
const RATE_CHECK_WINDOW: Duration = Duration::from_secs(10);
/// How long to wait for a rejected PUT's transfers to finish. Aborting the transfers would break
/// the client's connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Lifetime of the client's write access to a chunk buffer. It is longer than any idle timeout, so
/// a silent client times out before its grant expires.
pub(super) const GRANT_TTL: Duration = Duration::from_secs(600);

/// The digests and checksum that the client declared.
pub(super) struct ExpectedDigests {
    body_digest: [u8; 32],
    md5: Option<[u8; 16]>,
    checksum: Option<Checksum>,
    checksum_kind: ChecksumKind,
}

impl ExpectedDigests {
    /// `default_kind` is the checksum algorithm to store if the client gives no checksum.
    pub(super) fn from_content(
        content: &Content,
        default_kind: ChecksumKind,
    ) -> Result<Self, Rejection> {
        let checksum = content.checksum.clone();
        if let Some(declared_checksum) = &checksum
            && (declared_checksum.value.len() != declared_checksum.kind.bytes()
                || declared_checksum.parts.is_some())
        {
            let message = format!(
                "Value for x-amz-checksum-{} header is invalid.",
                name(declared_checksum.kind)
            );
            return Err(Rejection::new("InvalidRequest", message));
        }
        let checksum_kind = checksum
            .as_ref()
            .map_or(default_kind, |declared_checksum| declared_checksum.kind);
        Ok(Self {
            body_digest: content.digest,
            md5: content.md5,
            checksum,
            checksum_kind,
        })
    }
}

/// The body of one PUT.
pub(super) struct IncomingBody<'a> {
    session: &'a SessionContext,
    size: u64,
    bytes_read: u64,
    transfer: Transfer<'a>,
    slow_client_guard: SlowClientGuard,
    checksum_hashers: Option<MultiChecksumHasher>,
    /// `None` if the client's `body_digest` is a CRC-64 rather than a BLAKE3 hash. The PUT pipeline
    /// supplies that CRC, so no hasher is needed here.
    blake3_hasher: Option<blake3::Hasher>,
    wants_fast_etag: bool,
    is_digest_last: bool,
    expected_digests: ExpectedDigests,
}

enum Transfer<'a> {
    /// The buffer that holds the body, and the unread range in it. For a single request, this is
    /// the buffer in which the request arrived. For a `PutMany` item, it is that item's part of the
    /// batch's buffer.
    Inline(&'a [u8], Range<usize>),
    Push(PushTransfer<'a>),
    /// Has a queue for follow-ups only if the digest comes last.
    Pull(PullTransfer, Option<&'a mut mpsc::Receiver<FollowUp>>),
}

struct PushTransfer<'a> {
    request_id: u32,
    follow_ups: &'a mut mpsc::Receiver<FollowUp>,
    /// The index, grant and memory permit of each chunk that the client has not yet reported as
    /// written, oldest first.
    open_grants: VecDeque<(u32, Grant<Unsealed>, MemoryPermit)>,
    next_chunk_index: u32,
    granted_bytes: u64,
    current_chunk: Option<ReceivedChunk>,
}

struct PullTransfer {
    remote_ranges: VecDeque<Remote>,
    pending_reads: VecDeque<(Completion<Buffer>, usize, MemoryPermit)>,
    current_chunk: Option<ReceivedChunk>,
}

/// A chunk that the client can no longer modify.
pub(super) struct ReceivedChunk {
    pub(super) buffer: Buffer,
    pub(super) permit: MemoryPermit,
    pub(super) unread_range: Range<usize>,
}

impl<'a> IncomingBody<'a> {
    /// Prepares to receive a body. No buffer is granted and no READ is posted until the first call
    /// to `read`.
    pub(super) fn open(
        session: &'a SessionContext,
        content: Content,
        expected_digests: ExpectedDigests,
        state: &'a mut RequestState,
    ) -> Result<Self, Rejection> {
        let size = content.size;
        if size > PUT_BYTES_MAX {
            return Err(WriteError::TooLarge.into());
        }
        let wants_fast_etag = state.wants_fast_etag;
        let is_digest_last = state.is_digest_last;
        let transfer = match content.mode {
            TransferMode::Inline => {
                let (buffer, range): (&[u8], _) = match (&state.item_body, &state.slot) {
                    (Some(body), _) => (body, 0..body.len()),
                    (None, Some(slot)) => (&slot.buffer, slot.content_range.clone()),
                    (None, None) => return Err(SourceError::Truncated.into()),
                };
                if range.len() as u64 != size {
                    return Err(SourceError::Truncated.into());
                }
                Transfer::Inline(buffer, range)
            }
            TransferMode::Push => {
                let follow_ups = state.follow_ups.as_mut().ok_or(SourceError::Truncated)?;
                let open_grants = VecDeque::new();
                Transfer::Push(PushTransfer {
                    request_id: state.id,
                    follow_ups,
                    open_grants,
                    next_chunk_index: 0,
                    granted_bytes: 0,
                    current_chunk: None,
                })
            }
            TransferMode::Pull(remote_ranges) => {
                let offered_bytes: u64 = remote_ranges
                    .iter()
                    .map(|range| u64::from(range.bytes))
                    .sum();
                if remote_ranges.len() > PULL_RANGES_MAX || offered_bytes != size {
                    return Err(SourceError::Truncated.into());
                }
                let nonempty_ranges = remote_ranges
                    .into_iter()
                    .filter(|range| range.bytes > 0)
                    .collect();
                Transfer::Pull(
                    PullTransfer {
                        remote_ranges: nonempty_ranges,
                        pending_reads: VecDeque::new(),
                        current_chunk: None,
                    },
                    state.follow_ups.as_mut(),
                )
            }
        };
        let uses_crc64 = session.accepts_crc64 && is_crc64_digest(&expected_digests.body_digest);
        Ok(Self {
            session,
            size,
            bytes_read: 0,
            transfer,
            slow_client_guard: SlowClientGuard::new(
                session.server.idle_timeout.scaled(),
                RATE_CHECK_WINDOW.scaled(),
            ),
            checksum_hashers: Some(MultiChecksumHasher::new([expected_digests.checksum_kind])),
            blake3_hasher: (!uses_crc64).then(blake3::Hasher::new),
            wants_fast_etag,
            is_digest_last,
            expected_digests,
        })
    }

    /// Waits for the digest that follows the body.
    async fn receive_digest(&mut self) -> Result<[u8; 32], SourceError> {
        let follow_ups = match &mut self.transfer {
            Transfer::Push(PushTransfer { follow_ups, .. })
            | Transfer::Pull(_, Some(follow_ups)) => follow_ups,
            Transfer::Inline(..) | Transfer::Pull(_, None) => return Err(SourceError::Truncated),
        };
        match self
            .slow_client_guard
            .wait_for_data(follow_ups.recv())
            .await
        {
            Some(Some(FollowUp::Digest(digest))) => Ok(digest),
            Some(_) => Err(SourceError::Truncated),
            None => Err(SourceError::TimedOut),
        }
    }

    /// Waits briefly for a rejected PUT's outstanding WRITEs and READs to finish. Call this before
    /// sending the rejection.
    ///
    /// After a rejection, both sides revoke access to their memory. The gateway does so when it
    /// drops the body, and the client does so when it receives the rejection. Revoking access
    /// during a transfer would break the connection, and fail all other requests on it.
    pub(super) async fn drain_transfers(&mut self) {
        let drain_future = async {
            match &mut self.transfer {
                Transfer::Inline(..) => {}
                Transfer::Push(push) => push.drain().await,
                Transfer::Pull(pull, _) => pull.drain().await,
            }
        };
        if timeout(DRAIN_TIMEOUT.scaled(), drain_future).await.is_err() {
            tracing::debug!("timed out draining the transfers of a rejected PUT");
        }
    }
}

impl PushTransfer<'_> {
    /// Grants the client as many chunk buffers as memory allows, up to `GRANTED_CHUNKS_MAX`. Waits
    /// for memory only if the client holds no grant.
    async fn grant_chunks(
        &mut self,
        session: &SessionContext,
        body_size: u64,
    ) -> Result<(), SourceError> {
        while self.open_grants.len() < GRANTED_CHUNKS_MAX && self.granted_bytes < body_size {
            let chunk_len = usize::try_from(body_size - self.granted_bytes)
                .unwrap_or(usize::MAX)
                .min(CHUNK_BYTES);
            let Some((mut buffer, permit)) =
                allocate_chunk_buffer(&session.allocator, chunk_len, self.open_grants.is_empty())
                    .await?
            else {
                return Ok(());
            };
            // Zero the buffer, so that its previous contents cannot leak. Otherwise a client could
            // skip the RDMA WRITE, declare the digest of a guess, and learn whether the guess was
            // right.
            buffer.fill(0);
            let to_truncated_error = |_| SourceError::Truncated;
            let grant =
                session
                    .sender
                    .connection
                    .grant_write(buffer, 0..chunk_len, GRANT_TTL.scaled());
            let grant = grant.map_err(|_| SourceError::Truncated)?;
            let request_id = self.request_id;
            let chunk_number = self.next_chunk_index;
            let remote = grant.remote();
            self.open_grants.push_back((chunk_number, grant, permit));
            self.next_chunk_index += 1;
            self.granted_bytes += chunk_len as u64;
            session
                .sender
                .send(&ToClient::WriteHere {
                    request_id,
                    chunk_number,
                    remote,
                })
                .await
                .map_err(to_truncated_error)?;
        }
        Ok(())
    }

    async fn next_received_chunk(
        &mut self,
        session: &SessionContext,
        body_size: u64,
        slow_client_guard: &mut SlowClientGuard,
    ) -> Result<ReceivedChunk, SourceError> {
        self.grant_chunks(session, body_size).await?;
        let follow_up = slow_client_guard
            .wait_for_data(self.follow_ups.recv())
            .await
            .ok_or(SourceError::TimedOut)?;
        let Some(FollowUp::ChunkWritten(chunk_index)) = follow_up else {
            return Err(SourceError::Truncated);
        };
        let oldest_grant = self
            .open_grants
            .pop_front()
            .filter(|(granted_index, ..)| *granted_index == chunk_index);
        let Some((_, grant, permit)) = oldest_grant else {
            return Err(SourceError::Malformed(
                "the client reported a written chunk out of order".to_owned(),
            ));
        };
        let sealed_grant = grant.seal().await;
        let unread_range = 0..sealed_grant.len();
        Ok(ReceivedChunk {
            buffer: sealed_grant.into_buffer(),
            permit,
            unread_range,
        })
    }

    async fn drain(&mut self) {
        while !self.open_grants.is_empty() {
            match self.follow_ups.recv().await {
                Some(FollowUp::ChunkWritten(_)) => drop(self.open_grants.pop_front()),
                Some(_) => {}
                None => return,
            }
        }
    }
}

impl PullTransfer {
    async fn read(
        &mut self,
        session: &SessionContext,
        slow_client_guard: &mut SlowClientGuard,
        output: &mut [u8],
    ) -> Result<usize, SourceError> {
        if self.current_chunk.is_none() {
            if let Some(copied_bytes) = self.copy_from_client_pool(session, output).await {
                return Ok(copied_bytes);
            }
            self.current_chunk = Some(self.next_received_chunk(session, slow_client_guard).await?);
        }
        Ok(copy_from_chunk(&mut self.current_chunk, output))
    }

    /// Returns `None` if the next bytes need a READ. The last byte of a range always does: that
    /// READ succeeds only if the client's grant has lasted through all the copies before it.
    async fn copy_from_client_pool(
        &mut self,
        session: &SessionContext,
        output: &mut [u8],
    ) -> Option<usize> {
        let connection = &session.sender.connection;
        if connection.provider() != Provider::Shm || !self.pending_reads.is_empty() {
            return None;
        }
        let range = self.remote_ranges.front_mut()?;
        let copy_len = output.len().min(range.bytes as usize - 1);
        if copy_len == 0 {
            return None;
        }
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

    /// Posts as many READs as memory allows, up to `GRANTED_CHUNKS_MAX`. Waits for memory only if
    /// no READ is in flight.
    async fn post_reads(&mut self, session: &SessionContext) -> Result<(), SourceError> {
        // Reading ahead would keep the next range from being copied without a READ.
        let pending_reads_max = match session.sender.connection.provider() {
            Provider::Shm => 1,
            _ => GRANTED_CHUNKS_MAX,
        };
        while self.pending_reads.len() < pending_reads_max
            && let Some(range) = self.remote_ranges.front_mut()
        {
            let chunk_len = (range.bytes as usize).min(CHUNK_BYTES);
            let Some((buffer, permit)) =
                allocate_chunk_buffer(&session.allocator, chunk_len, self.pending_reads.is_empty())
                    .await?
            else {
                return Ok(());
            };
            let chunk_len_u32 = chunk_len as u32;
            let remote_source = range
                .subrange(0, chunk_len_u32)
                .ok_or(SourceError::Truncated)?;
            match range
                .subrange(chunk_len_u32, range.bytes - chunk_len_u32)
                .filter(|remaining| remaining.bytes > 0)
            {
                Some(remaining) => *range = remaining,
                None => drop(self.remote_ranges.pop_front()),
            }
            let post_result = session
                .sender
                .connection
                .post_read(buffer, remote_source)
                .await;
            self.pending_reads.push_back((
                post_result.map_err(|_| SourceError::Truncated)?,
                chunk_len,
                permit,
            ));
        }
        Ok(())
    }

    async fn next_received_chunk(
        &mut self,
        session: &SessionContext,
        slow_client_guard: &mut SlowClientGuard,
    ) -> Result<ReceivedChunk, SourceError> {
        self.post_reads(session).await?;
        let (pending_read, ..) = self
            .pending_reads
            .front_mut()
            .ok_or(SourceError::Truncated)?;
        // Leave the READ in `pending_reads` until it completes, because this future may be
        // cancelled meanwhile.
        let read_result = slow_client_guard
            .wait_for_data(pending_read)
            .await
            .ok_or(SourceError::TimedOut)?;
        let (_, chunk_len, permit) = self
            .pending_reads
            .pop_front()
            .ok_or(SourceError::Truncated)?;
        let buffer = read_result.map_err(|_| SourceError::Truncated)?;
        Ok(ReceivedChunk {
            buffer,
            permit,
            unread_range: 0..chunk_len,
        })
    }

    async fn drain(&mut self) {
        while let Some((pending_read, ..)) = self.pending_reads.pop_front() {
            let _ = pending_read.await;
        }
    }
}

async fn allocate_chunk_buffer(
    allocator: &ClientAllocator,
    chunk_len: usize,
    should_wait: bool,
) -> Result<Option<(Buffer, MemoryPermit)>, SourceError> {
    match allocator.try_lease(chunk_len) {
        None if should_wait => allocator
            .lease(chunk_len)
            .await
            .map(Some)
            .map_err(|_| SourceError::NoMemory),
        allocation => Ok(allocation),
    }
}

/// Copies as much of the unread part of `input` as fits into `output`, and advances `unread_range`
/// past it. Returns the number of bytes copied.
fn copy_unread(input: &[u8], unread_range: &mut Range<usize>, output: &mut [u8]) -> usize {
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

/// Like `copy_unread`, but copies from a chunk, and releases the chunk after its last byte.
pub(super) fn copy_from_chunk(
    current_chunk: &mut Option<ReceivedChunk>,
    output: &mut [u8],
) -> usize {
    let Some(chunk) = current_chunk else { return 0 };
    let copied_bytes = copy_unread(&chunk.buffer, &mut chunk.unread_range, output);
    if chunk.unread_range.is_empty()
        && let Some(ReceivedChunk { buffer, permit, .. }) = current_chunk.take()
    {
        drop((buffer, permit));
    }
    copied_bytes
}

#[async_trait::async_trait]
impl ObjectSource for IncomingBody<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&mut self, output: &mut [u8]) -> Result<usize, SourceError> {
        if self.bytes_read == self.size || output.is_empty() {
            return Ok(0);
        }
        let copied_bytes = match &mut self.transfer {
            Transfer::Inline(buffer, unread_range) => copy_unread(buffer, unread_range, output),
            Transfer::Push(push) => {
                if push.current_chunk.is_none() {
                    push.current_chunk = Some(
                        push.next_received_chunk(
                            self.session,
                            self.size,
                            &mut self.slow_client_guard,
                        )
                        .await?,
                    );
                }
                copy_from_chunk(&mut push.current_chunk, output)
            }
            Transfer::Pull(pull, _) => {
                pull.read(self.session, &mut self.slow_client_guard, output)
                    .await?
            }
        };
        let data = output.get(..copied_bytes).unwrap_or_default();
        self.slow_client_guard.record_received(data.len());
        self.bytes_read += data.len() as u64;
        if let Some(hasher) = &mut self.blake3_hasher {
            hasher.update(data);
        }
        if let Some(hashers) = &mut self.checksum_hashers {
            hashers.update(data);
        }
        Ok(data.len())
    }

    fn wants_fast_etag(&self) -> bool {
        self.wants_fast_etag
    }

    fn wants_md5(&self) -> bool {
        self.expected_digests.md5.is_some()
    }

    fn wants_crc64(&self) -> bool {
        self.blake3_hasher.is_none()
            || self
                .checksum_hashers
                .as_ref()
                .is_some_and(MultiChecksumHasher::needs_crc64)
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        let hashers = self.checksum_hashers.take().ok_or_else(|| {
            SourceError::Malformed("internal error: the request body was finalized twice".into())
        })?;
        if self.bytes_read != self.size {
            return Err(SourceError::Truncated);
        }
        if self.is_digest_last {
            self.expected_digests.body_digest = self.receive_digest().await?;
        }
        let actual_digest = match &self.blake3_hasher {
            Some(hasher) => Some(hasher.finalize()),
            None => digests
                .crc64
                .map(crc64_digest)
                .map(blake3::Hash::from_bytes),
        };
        // `blake3::Hash` compares in constant time.
        if actual_digest != Some(blake3::Hash::from_bytes(self.expected_digests.body_digest)) {
            return Err(SourceError::SignatureMismatch);
        }
        let checksums = hashers.finish(&digests);
        if self.expected_digests.md5.is_some() && self.expected_digests.md5 != digests.md5 {
            return Err(SourceError::Md5Mismatch);
        }
        match &self.expected_digests.checksum {
            Some(declared_checksum) if !checksums.contains(declared_checksum) => {
                Err(SourceError::ChecksumMismatch(name(declared_checksum.kind)))
            }
            _ => Ok(BodySummary {
                etag: digests.etag,
                checksums,
            }),
        }
    }
}

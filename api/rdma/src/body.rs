//! Receives the body of a PUT or UploadPart in one of three modes:
//!
//! - Inline: the body arrived with the request, or with the request's `PutMany` batch.
//! - Push: the client writes the body in chunks with RDMA WRITEs.
//! - Pull: the gateway fetches the body from the client's memory with RDMA READs.
//!
//! In every mode, the data is hashed only in gateway memory that the client can no longer change.
//! For a large, unencrypted object, that is the stripe itself ([`chunks`]).
//!
//! Invariant: `finish` succeeds only if all of these hold:
//!
//! - Exactly the declared number of bytes arrived.
//! - Their digest matches the one in the authenticated request, or in its last message.
//! - Every other digest and checksum from the client is correct.

pub(crate) mod chunks;
mod pull;
mod push;

use crate::context::{RequestState, SessionContext};
use crate::follow_up::FollowUp;
use chunks::{ChunkBuffers, copy_unread};
use pull::PullTransfer;
use push::PushTransfer;
use std::ops::Range;
use std::time::Duration;
use tenfour_ops::checksum::{MultiChecksumHasher, name};
use tenfour_ops::pace::SlowClientGuard;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::{BodySummary, ComputedDigests, ObjectSource, SourceError, WriteError};
use tenfour_rdma::{Buffer, Provider};
use tenfour_types::limits::PUT_BYTES_MAX;
use tenfour_types::native::{
    Content, PULL_RANGES_MAX, TransferMode, crc64_digest, is_crc64_digest,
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
    buffers: ChunkBuffers,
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

impl<'a> IncomingBody<'a> {
    /// Prepares to receive a body. No buffer is granted and no READ is posted until the PUT
    /// pipeline waits for data.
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
                Transfer::Push(PushTransfer::new(state.id, follow_ups, size))
            }
            TransferMode::Pull(remote_ranges) => {
                let offered_bytes: u64 = remote_ranges
                    .iter()
                    .map(|range| u64::from(range.bytes))
                    .sum();
                if remote_ranges.len() > PULL_RANGES_MAX || offered_bytes != size {
                    return Err(SourceError::Truncated.into());
                }
                Transfer::Pull(PullTransfer::new(remote_ranges), state.follow_ups.as_mut())
            }
        };
        let uses_crc64 = session.accepts_crc64 && is_crc64_digest(&expected_digests.body_digest);
        Ok(Self {
            session,
            size,
            bytes_read: 0,
            transfer,
            buffers: ChunkBuffers::default(),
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

    /// Ensures that there is a current chunk, unless the next bytes can be copied without one. Cancel
    /// safe.
    async fn receive_chunk(&mut self) -> Result<(), SourceError> {
        if self.bytes_read == self.size || self.buffers.has_chunk() {
            return Ok(());
        }
        let session = self.session;
        let guard = &mut self.slow_client_guard;
        let chunk = match &mut self.transfer {
            Transfer::Inline(..) => return Ok(()),
            Transfer::Push(push) => push.next_chunk(session, &mut self.buffers, guard).await?,
            Transfer::Pull(pull, _) => {
                if pull.can_copy_from_client_pool(&session.sender.connection) {
                    return Ok(());
                }
                pull.next_chunk(session, &mut self.buffers, guard).await?
            }
        };
        self.buffers.set_chunk(chunk);
        Ok(())
    }

    fn record_received(&mut self, data: &[u8]) {
        self.slow_client_guard.record_received(data.len());
        self.bytes_read += data.len() as u64;
        if let Some(hasher) = &mut self.blake3_hasher {
            hasher.update(data);
        }
        if let Some(hashers) = &mut self.checksum_hashers {
            hashers.update(data);
        }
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

#[async_trait::async_trait]
impl ObjectSource for IncomingBody<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    async fn wait_for_data(&mut self) -> Result<(), SourceError> {
        self.receive_chunk().await
    }

    async fn read(&mut self, output: &mut [u8]) -> Result<usize, SourceError> {
        if self.bytes_read == self.size || output.is_empty() {
            return Ok(0);
        }
        self.receive_chunk().await?;
        let copied_bytes = match &mut self.transfer {
            Transfer::Inline(buffer, unread_range) => copy_unread(buffer, unread_range, output),
            Transfer::Pull(pull, _) if !self.buffers.has_chunk() => pull
                .copy_from_client_pool(&self.session.sender.connection, output)
                .await
                .ok_or(SourceError::Truncated)?,
            Transfer::Push(_) | Transfer::Pull(..) => self.buffers.copy_from_chunk(output),
        };
        self.session.record_copy(copied_bytes);
        self.record_received(output.get(..copied_bytes).unwrap_or_default());
        Ok(copied_bytes)
    }

    fn receives_in_place(&self) -> bool {
        match self.transfer {
            Transfer::Inline(..) => false,
            Transfer::Push(_) => true,
            // One task executes all READs of an `shm` connection, whereas requests copy in parallel.
            Transfer::Pull(..) => self.session.sender.connection.provider() != Provider::Shm,
        }
    }

    async fn offer_buffer(&mut self, offset: u64, buffer: Buffer) -> bool {
        let connection = &self.session.sender.connection;
        self.receives_in_place()
            && connection.prepare_to_receive(&buffer).await
            && self.buffers.offer(offset, buffer)
    }

    async fn receive_in_place(&mut self) -> Result<Buffer, SourceError> {
        self.receive_chunk().await?;
        let chunk = self.buffers.take_chunk().ok_or(SourceError::Truncated)?;
        self.record_received(&chunk);
        Ok(chunk)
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

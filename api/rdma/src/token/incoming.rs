//! Receives the body of an HTTP PUT or UploadPart over RDMA, in one of two ways:
//!
//! - Pull: the gateway fetches the body from the client's memory with RDMA READs.
//! - Staged: the client has written the body into a gateway buffer (the staging buffer), and can no
//!   longer access it.
//!
//! Invariant: `finish` succeeds only if exactly the declared number of bytes arrived, and every
//! digest and checksum from the client is correct.

use super::super::body::{ReceivedChunk, copy_from_chunk};
use super::super::memory::MemoryPermit;
use super::TransferError;
use super::sessions::ConnectionGuard;
use std::collections::VecDeque;
use tenfour_ops::checksum::{MultiChecksumHasher, name};
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::{BodySummary, ComputedDigests, ObjectSource, SourceError, WriteError};
use tenfour_ops::transient::{TransientChecksum, TransientVerifier};
use tenfour_rdma::{Buffer, ForeignCompletion, RemoteAddress};
use tenfour_types::native::{CHUNK_BYTES, GRANTED_CHUNKS_MAX};
use tenfour_types::{Checksum, ChecksumKind};

/// The checksums to verify and to compute for a body.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExpectedChecksums {
    /// The client's MD5, if any.
    pub md5: Option<[u8; 16]>,
    /// The client's checksum, if any.
    pub checksum: Option<Checksum>,
    /// The client's checksum, if it uses an algorithm that is verified but not stored.
    pub transient_checksum: Option<TransientChecksum>,
    /// Additional checksum algorithms to compute and store with the object.
    pub stored_checksum_kinds: Vec<ChecksumKind>,
}

/// The body of an HTTP request whose data arrives over RDMA. The request's RDMA token header says
/// where the data is.
pub struct RdmaBodySource {
    size: u64,
    bytes_read: u64,
    transfer: BodyTransfer,
    expected_checksums: ExpectedChecksums,
    hashers: Option<MultiChecksumHasher>,
    transient_verifier: Option<TransientVerifier>,
    transfer_error: Option<TransferError>,
}

enum BodyTransfer {
    Pull(PullTransfer),
    Staged(Option<ReceivedChunk>),
}

/// Reads a client's memory with a bounded number of concurrent READs.
pub(super) struct PullTransfer {
    connection: ConnectionGuard,
    client_buffer: RemoteAddress,
    unrequested_bytes: u64,
    requested_bytes: u64,
    pending_reads: VecDeque<(ForeignCompletion<Buffer>, usize, MemoryPermit)>,
    current_chunk: Option<ReceivedChunk>,
}

impl PullTransfer {
    pub(super) fn new(
        connection: ConnectionGuard,
        client_buffer: RemoteAddress,
        body_len: u64,
    ) -> Self {
        Self {
            connection,
            client_buffer,
            unrequested_bytes: body_len,
            requested_bytes: 0,
            pending_reads: VecDeque::new(),
            current_chunk: None,
        }
    }

    /// Posts as many READs as memory allows, up to `GRANTED_CHUNKS_MAX`. Waits for memory only if
    /// no READ is in flight.
    async fn post_reads(&mut self) -> Result<(), TransferError> {
        while self.pending_reads.len() < GRANTED_CHUNKS_MAX && self.unrequested_bytes > 0 {
            let chunk_len = usize::try_from(self.unrequested_bytes)
                .unwrap_or(usize::MAX)
                .min(CHUNK_BYTES);
            let allocator = self.connection.allocator();
            let (buffer, permit) = match allocator.try_lease(chunk_len) {
                Some(lease) => lease,
                None if !self.pending_reads.is_empty() => return Ok(()),
                None => {
                    let lease_result = allocator.lease(chunk_len).await;
                    lease_result.map_err(|_| {
                        TransferError::ResourcesExhausted("no registered memory is available")
                    })?
                }
            };
            let source_address = self.client_buffer.offset_by(self.requested_bytes);
            let source_address = source_address.ok_or_else(|| {
                TransferError::Failed(
                    "the client's buffer extends past the end of its address space".to_owned(),
                )
            })?;
            let post_result = self
                .connection
                .queue_pair()
                .post_read(buffer, chunk_len, source_address)
                .await;
            let pending_read =
                post_result.map_err(|error| TransferError::Failed(error.to_string()))?;
            self.pending_reads
                .push_back((pending_read, chunk_len, permit));
            self.requested_bytes += chunk_len as u64;
            self.unrequested_bytes -= chunk_len as u64;
        }
        Ok(())
    }

    async fn next_received_chunk(&mut self) -> Result<Option<ReceivedChunk>, TransferError> {
        self.post_reads().await?;
        let Some((pending_read, ..)) = self.pending_reads.front_mut() else {
            return Ok(None);
        };
        // Leave the READ in `pending_reads` until it completes, because this future may be
        // cancelled meanwhile.
        let read_result = pending_read.wait().await;
        let Some((_, chunk_len, permit)) = self.pending_reads.pop_front() else {
            return Ok(None);
        };
        let buffer = read_result.map_err(|error| TransferError::Failed(error.to_string()))?;
        Ok(Some(ReceivedChunk {
            buffer,
            permit,
            unread_range: 0..chunk_len,
        }))
    }
}

impl RdmaBodySource {
    pub(super) fn from_pull(
        pull: PullTransfer,
        size: u64,
        expected_checksums: ExpectedChecksums,
    ) -> Self {
        Self::new(BodyTransfer::Pull(pull), size, expected_checksums)
    }

    /// Reads from a staging buffer that the client can no longer access.
    pub(super) fn from_staging_buffer(
        buffer: Buffer,
        permit: MemoryPermit,
        size: u64,
        expected_checksums: ExpectedChecksums,
    ) -> Self {
        let unread_range = 0..buffer.len();
        Self::new(
            BodyTransfer::Staged(Some(ReceivedChunk {
                buffer,
                permit,
                unread_range,
            })),
            size,
            expected_checksums,
        )
    }

    fn new(transfer: BodyTransfer, size: u64, expected_checksums: ExpectedChecksums) -> Self {
        let mut checksum_kinds = expected_checksums.stored_checksum_kinds.clone();
        checksum_kinds.extend(
            expected_checksums
                .checksum
                .as_ref()
                .map(|declared_checksum| declared_checksum.kind),
        );
        checksum_kinds.sort_unstable();
        checksum_kinds.dedup();
        let transient_verifier = expected_checksums
            .transient_checksum
            .clone()
            .map(TransientVerifier::new);
        Self {
            size,
            bytes_read: 0,
            transfer,
            expected_checksums,
            hashers: Some(MultiChecksumHasher::new(checksum_kinds)),
            transient_verifier,
            transfer_error: None,
        }
    }

    /// Waits for the outstanding READs of a failed PUT. Call this before sending the error, because
    /// the client revokes access to its memory when it receives the error. A READ that arrives
    /// after that would break the connection, and fail all its other transfers.
    pub async fn drain_transfers(&mut self) {
        let BodyTransfer::Pull(pull) = &mut self.transfer else {
            return;
        };
        while let Some((mut pending_read, ..)) = pull.pending_reads.pop_front() {
            let _ = pending_read.wait().await;
        }
    }

    /// Converts the error of a failed PUT to an S3 error. If an RDMA transfer caused the failure,
    /// returns the transfer's error instead of `error`.
    pub fn take_rejection(&mut self, error: WriteError) -> Rejection {
        match self.transfer_error.take() {
            Some(transfer_error) => transfer_error.into(),
            None => error.into(),
        }
    }
}

#[async_trait::async_trait]
impl ObjectSource for RdmaBodySource {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&mut self, output: &mut [u8]) -> Result<usize, SourceError> {
        if self.bytes_read == self.size || output.is_empty() {
            return Ok(0);
        }
        let current_chunk = match &mut self.transfer {
            BodyTransfer::Staged(chunk) => chunk,
            BodyTransfer::Pull(pull) => {
                if pull.current_chunk.is_none() {
                    match pull.next_received_chunk().await {
                        Ok(chunk) => pull.current_chunk = chunk,
                        Err(transfer_error) => {
                            self.transfer_error = Some(transfer_error);
                            return Err(SourceError::Truncated);
                        }
                    }
                }
                &mut pull.current_chunk
            }
        };
        let copied_bytes = copy_from_chunk(current_chunk, output);
        let data = output.get(..copied_bytes).unwrap_or_default();
        if data.is_empty() {
            return Err(SourceError::Truncated);
        }
        self.bytes_read += data.len() as u64;
        if let Some(hashers) = &mut self.hashers {
            hashers.update(data);
        }
        if let Some(verifier) = &mut self.transient_verifier {
            verifier.update(data);
        }
        Ok(data.len())
    }

    fn wants_md5(&self) -> bool {
        self.expected_checksums.md5.is_some()
    }

    fn wants_crc64(&self) -> bool {
        self.hashers
            .as_ref()
            .is_some_and(MultiChecksumHasher::needs_crc64)
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        let hashers = self.hashers.take().ok_or_else(|| {
            SourceError::Malformed("internal error: the request body was finalized twice".into())
        })?;
        if self.bytes_read != self.size {
            return Err(SourceError::Truncated);
        }
        let checksums = hashers.finish(&digests);
        if self.expected_checksums.md5.is_some() && self.expected_checksums.md5 != digests.md5 {
            return Err(SourceError::Md5Mismatch);
        }
        if let Some(verifier) = self.transient_verifier.take() {
            verifier.finish(|_| {
                Err(SourceError::Malformed(
                    "trailers are not supported over RDMA".into(),
                ))
            })?;
        }
        match &self.expected_checksums.checksum {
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

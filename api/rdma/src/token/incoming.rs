//! Receives the body of an HTTP PUT or UploadPart over RDMA, in one of two ways:
//!
//! - Pull: the gateway fetches the body from the client's memory with RDMA READs. For a large,
//!   unencrypted object, they land in the stripe.
//! - Staged: the client has written the body into a gateway buffer (the staging buffer), and can no
//!   longer access it.
//!
//! Invariant: `finish` succeeds only if exactly the declared number of bytes arrived, and every
//! digest and checksum from the client is correct.

use super::super::body::chunks::{ChunkBuffers, PendingReads};
use super::super::memory::MemoryPermit;
use super::TransferError;
use super::sessions::ConnectionGuard;
use tenfour_ops::checksum::{MultiChecksumHasher, name};
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::{BodySummary, ComputedDigests, ObjectSource, SourceError, WriteError};
use tenfour_ops::transient::{TransientChecksum, TransientVerifier};
use tenfour_rdma::{Buffer, OperationError, RemoteAddress};
use tenfour_types::native::GRANTED_CHUNKS_MAX;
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
    /// `None` for a staged body, which is one chunk in `buffers`.
    pull: Option<PullTransfer>,
    buffers: ChunkBuffers,
    expected_checksums: ExpectedChecksums,
    hashers: Option<MultiChecksumHasher>,
    transient_verifier: Option<TransientVerifier>,
    transfer_error: Option<TransferError>,
}

/// Reads a client's memory with a bounded number of concurrent READs.
pub(super) struct PullTransfer {
    connection: ConnectionGuard,
    client_buffer: RemoteAddress,
    unrequested_bytes: u64,
    requested_bytes: u64,
    pending_reads: PendingReads<OperationError>,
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
            pending_reads: PendingReads::new(),
        }
    }

    /// Posts READs into all offered buffers, or into up to `GRANTED_CHUNKS_MAX` others.
    async fn post_reads(&mut self, buffers: &mut ChunkBuffers) -> Result<(), TransferError> {
        while (self.pending_reads.count() < GRANTED_CHUNKS_MAX || buffers.has_offered_buffer())
            && self.unrequested_bytes > 0
        {
            let is_idle = self.pending_reads.count() == 0;
            let lease = buffers
                .next_buffer(self.connection.allocator(), self.unrequested_bytes, is_idle)
                .await
                .map_err(|_| {
                    TransferError::ResourcesExhausted("no registered memory is available")
                })?;
            let Some((buffer, permit)) = lease else {
                return Ok(());
            };
            let source_address = self.client_buffer.offset_by(self.requested_bytes);
            let source_address = source_address.ok_or_else(|| {
                TransferError::Failed(
                    "the client's buffer extends past the end of its address space".to_owned(),
                )
            })?;
            let chunk_len = buffer.len();
            let queue_pair = self.connection.queue_pair().clone();
            let read_future = async move {
                let post_future = queue_pair.post_read(buffer, chunk_len, source_address);
                post_future.await?.wait().await
            };
            self.pending_reads.start(Box::pin(read_future), permit);
            self.requested_bytes += chunk_len as u64;
            self.unrequested_bytes -= chunk_len as u64;
        }
        Ok(())
    }

    /// Makes the next chunk, if any, the current chunk of `buffers`. Cancel safe.
    async fn receive_chunk(&mut self, buffers: &mut ChunkBuffers) -> Result<(), TransferError> {
        self.post_reads(buffers).await?;
        if let Some(result) = self.pending_reads.next().await {
            buffers.set_chunk(result.map_err(|error| TransferError::Failed(error.to_string()))?);
        }
        Ok(())
    }
}

impl RdmaBodySource {
    pub(super) fn from_pull(
        pull: PullTransfer,
        size: u64,
        expected_checksums: ExpectedChecksums,
    ) -> Self {
        Self::new(Some(pull), size, expected_checksums)
    }

    /// Reads from a staging buffer that the client can no longer access.
    pub(super) fn from_staging_buffer(
        buffer: Buffer,
        permit: MemoryPermit,
        size: u64,
        expected_checksums: ExpectedChecksums,
    ) -> Self {
        let mut source = Self::new(None, size, expected_checksums);
        source.buffers.set_chunk((buffer, permit));
        source
    }

    fn new(pull: Option<PullTransfer>, size: u64, expected_checksums: ExpectedChecksums) -> Self {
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
            pull,
            buffers: ChunkBuffers::default(),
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
        if let Some(pull) = &mut self.pull {
            pull.pending_reads.drain().await;
        }
    }

    /// Ensures that there is a current chunk, unless the body has ended. Cancel safe.
    async fn receive_chunk(&mut self) -> Result<(), SourceError> {
        if let Some(pull) = &mut self.pull
            && !self.buffers.has_chunk()
            && let Err(transfer_error) = pull.receive_chunk(&mut self.buffers).await
        {
            self.transfer_error = Some(transfer_error);
            return Err(SourceError::Truncated);
        }
        Ok(())
    }

    fn record_received(&mut self, data: &[u8]) {
        self.bytes_read += data.len() as u64;
        if let Some(hashers) = &mut self.hashers {
            hashers.update(data);
        }
        if let Some(verifier) = &mut self.transient_verifier {
            verifier.update(data);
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

    async fn wait_for_data(&mut self) -> Result<(), SourceError> {
        self.receive_chunk().await
    }

    async fn read(&mut self, output: &mut [u8]) -> Result<usize, SourceError> {
        if self.bytes_read == self.size || output.is_empty() {
            return Ok(0);
        }
        self.receive_chunk().await?;
        let copied_bytes = self.buffers.copy_from_chunk(output);
        let data = output.get(..copied_bytes).unwrap_or_default();
        if data.is_empty() {
            return Err(SourceError::Truncated);
        }
        self.record_received(data);
        Ok(data.len())
    }

    fn receives_in_place(&self) -> bool {
        self.pull.is_some()
    }

    async fn offer_buffer(&mut self, offset: u64, buffer: Buffer) -> bool {
        let Some(pull) = &self.pull else {
            return false;
        };
        let queue_pair = pull.connection.queue_pair();
        queue_pair.prepare_to_receive(&buffer).await && self.buffers.offer(offset, buffer)
    }

    async fn receive_in_place(&mut self) -> Result<Buffer, SourceError> {
        self.receive_chunk().await?;
        let chunk = self.buffers.take_chunk().ok_or(SourceError::Truncated)?;
        self.record_received(&chunk);
        Ok(chunk)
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

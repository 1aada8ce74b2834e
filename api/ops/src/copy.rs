//! Server-side copies. The gateway's GET pipeline reads an object or range, and its PUT pipeline
//! writes it, one erasure-coded stripe at a time.
//!
//! A copy cannot share the source's stripes. The object index is partitioned into metadata groups,
//! and each stripe belongs to one group. The destination object may be in a different group.
//!
//! The data is verified when it is read, and hashed again when it is written. The destination's
//! ETag and checksums are therefore always recomputed.
//!
//! Each pipeline has its own bounded memory. A copy is the only request that holds memory in one
//! pipeline while it waits for memory in the other. Two measures prevent a deadlock:
//!
//! - The number of concurrent copies is limited to what fits in the pipelines' memory.
//! - The source's first stripe is moved to the heap before the PUT pipeline allocates memory. That
//!   frees the stripe's GET buffers.

use crate::checksum::MultiChecksumHasher;
use crate::condition_keys;
use crate::conditions::{PreconditionOutcome, ReadConditions};
use crate::encryption::{ReadScope, WriteEncryption, unlock_for_read};
use crate::reading::open;
use crate::requester::AccessRequest;
use crate::transfer::{
    BodyStream, BodySummary, ComputedDigests, ObjectSource, PutResult, ReadError, ReadRange,
    SourceError, WriteDestination, WriteError,
};
use crate::{Backend, OpError};
use bytes::Bytes;
use std::time::Duration;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::index::EventKind;
use tenfour_types::Scaled;
use tenfour_types::limits::{PUT_BYTES_MAX, STRIPE_DATA_BYTES_MAX};
use tenfour_types::{Attributes, ChecksumKind, Manifest, ObjectKey, VersionId, VersionRef};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// Maximum number of concurrent copies.
const CONCURRENT_COPIES_MAX: usize = 4;
/// Pipeline memory needed per copy: one stripe being read and two being written, plus a margin.
const COPY_MEMORY_BYTES: usize = 48 << 20;
/// Maximum time that a copy waits for a permit from `CopyLimiter`.
const COPY_PERMIT_TIMEOUT: Duration = Duration::from_secs(15);

/// The source of a copy.
#[derive(Clone)]
pub struct CopySourceSpec {
    /// Identifies the requester and the source bucket. Used to authorize reading the source.
    pub read_access_request: AccessRequest,
    pub key: ObjectKey,
    /// `None` for the current version.
    pub version: Option<VersionRef>,
    pub range: ReadRange,
    /// Preconditions on the source.
    pub conditions: ReadConditions,
    /// The source's SSE-C key.
    pub customer_key: Option<CustomerKey>,
}

impl CopySourceSpec {
    /// Returns the source's current tags. If the source cannot be read, returns an empty list; the
    /// copy itself will then report the error.
    pub async fn fetch_tags(&self, backend: &dyn Backend) -> Vec<(String, String)> {
        let open_result = open(
            backend,
            &self.read_access_request,
            &self.key,
            self.version,
            ReadRange::Head,
        )
        .await;
        open_result
            .map(|source_object| source_object.attributes.tags)
            .unwrap_or_default()
    }
}

/// Returns the access request for a copy that inherits `tags` from its source. Such a copy ignores
/// the `x-amz-tagging` header, so the tag condition keys are derived from `tags` instead.
pub fn with_source_tags(
    access_request: &AccessRequest,
    tags: &[(String, String)],
) -> AccessRequest {
    access_request.with_replaced_condition_keys(
        &["s3:requestobjecttag"],
        condition_keys::from_object_tags(tags.iter().cloned()),
    )
}

/// The destination of a copy, and the checksums to store with it.
pub struct CopyTarget {
    /// An object or a part.
    pub destination: WriteDestination,
    pub checksum_kinds: Vec<ChecksumKind>,
}

/// Limits the number of concurrent copies.
pub struct CopyLimiter {
    permits: Semaphore,
    permit_timeout: Duration,
}

impl CopyLimiter {
    /// Allows as many copies as fit in `memory_bytes` of pipeline memory.
    pub fn new(memory_bytes: usize) -> Self {
        let concurrency = (memory_bytes / COPY_MEMORY_BYTES).clamp(1, CONCURRENT_COPIES_MAX);
        Self {
            permits: Semaphore::new(concurrency),
            permit_timeout: COPY_PERMIT_TIMEOUT.scaled(),
        }
    }

    async fn acquire_permit(&self) -> Result<SemaphorePermit<'_>, OpError> {
        let acquire_result = timeout(self.permit_timeout, self.permits.acquire()).await;
        acquire_result
            .ok()
            .and_then(Result::ok)
            .ok_or(OpError::Write(WriteError::Overloaded))
    }

    /// Waits for a permit, and then copies the object. `make_target` receives the source's metadata
    /// and returns the [`CopyTarget`].
    ///
    /// Returns the result of the write, and the source's version id if it has one.
    pub async fn copy_with_permit<F>(
        &self,
        backend: &dyn Backend,
        copy_source: &CopySourceSpec,
        write_access_request: &AccessRequest,
        encryption: &WriteEncryption,
        make_target: F,
    ) -> Result<(PutResult, Option<VersionId>), OpError>
    where
        F: FnOnce(&Manifest, &Attributes) -> Result<CopyTarget, OpError> + Send,
    {
        write_access_request.authorize_with_refresh(backend).await?;
        let _permit = self.acquire_permit().await?;
        run_copy(
            backend,
            copy_source,
            write_access_request,
            encryption,
            make_target,
        )
        .await
    }
}

async fn run_copy<F>(
    backend: &dyn Backend,
    copy_source: &CopySourceSpec,
    write_access_request: &AccessRequest,
    encryption: &WriteEncryption,
    make_target: F,
) -> Result<(PutResult, Option<VersionId>), OpError>
where
    F: FnOnce(&Manifest, &Attributes) -> Result<CopyTarget, OpError> + Send,
{
    let open_result = open(
        backend,
        &copy_source.read_access_request,
        &copy_source.key,
        copy_source.version,
        copy_source.range,
    )
    .await;
    let mut source_object = open_result.map_err(|error| match error {
        ReadError::DeleteMarker { has_version_id: true, .. } => {
            let message =
                "The source of a copy request may not specifically refer to a delete marker by \
                 version id.";
            OpError::InvalidRequest(message.to_owned())
        }
        error => error.into(),
    })?;
    unlock_for_read(
        backend,
        &copy_source.read_access_request,
        &mut source_object,
        copy_source.customer_key.as_ref(),
        ReadScope::Data,
    )
    .await?;
    if copy_source.conditions.evaluate(&source_object.manifest) != PreconditionOutcome::Satisfied {
        return Err(OpError::PreconditionFailed);
    }
    let (start, end) = source_object.range;
    if end - start > PUT_BYTES_MAX {
        let message = format!(
            "The specified copy source is larger than the maximum allowable size for a copy \
             source: {PUT_BYTES_MAX}"
        );
        return Err(OpError::InvalidRequest(message));
    }
    let target = make_target(&source_object.manifest, &source_object.attributes)?;
    let mut relay_source = RelaySource::new(source_object.body, end - start, target.checksum_kinds);
    relay_source.prefetch_to_heap(STRIPE_DATA_BYTES_MAX).await?;
    let copy_access_request = write_access_request.with_event_kind(EventKind::Copy);
    match encryption
        .store(
            backend,
            &copy_access_request,
            target.destination,
            &mut relay_source,
        )
        .await
    {
        Ok(mut put_result) => {
            put_result.transports.extend(source_object.transports);
            Ok((put_result, source_object.version_id))
        }
        Err(error) => Err(relay_source.root_cause(error)),
    }
}

/// Adapts the GET pipeline's output (a `BodyStream`) into the PUT pipeline's input (an
/// `ObjectSource`).
pub struct RelaySource {
    stream: Box<dyn BodyStream>,
    buffered_data: Bytes,
    total_bytes: u64,
    bytes_read: u64,
    hashers: Option<MultiChecksumHasher>,
    read_error: Option<ReadError>,
}

impl RelaySource {
    /// Reads `total_bytes` bytes from `stream`, and computes a checksum for each of
    /// `checksum_kinds`.
    pub fn new(
        stream: Box<dyn BodyStream>,
        total_bytes: u64,
        checksum_kinds: Vec<ChecksumKind>,
    ) -> Self {
        Self {
            stream,
            buffered_data: Bytes::new(),
            total_bytes,
            bytes_read: 0,
            hashers: Some(MultiChecksumHasher::new(checksum_kinds)),
            read_error: None,
        }
    }

    /// Returns the cause of a failed copy: the read error if reading the source failed, and
    /// otherwise the write error.
    pub fn root_cause(self, write_error: WriteError) -> OpError {
        self.read_error.map_or(write_error.into(), OpError::Read)
    }

    /// Reads at least `prefetch_bytes` bytes into a heap buffer, or all the data if it is shorter.
    /// The GET pipeline can then free its own buffers for that data.
    async fn prefetch_to_heap(&mut self, prefetch_bytes: usize) -> Result<(), ReadError> {
        let prefetch_bytes = usize::try_from(self.total_bytes)
            .unwrap_or(usize::MAX)
            .min(prefetch_bytes);
        let mut prefetched_data = Vec::with_capacity(prefetch_bytes);
        while prefetched_data.len() < prefetch_bytes {
            let Some(chunk) = self.stream.next().await else {
                break;
            };
            prefetched_data.extend_from_slice(&chunk?);
        }
        self.buffered_data = prefetched_data.into();
        Ok(())
    }
}

#[async_trait::async_trait]
impl ObjectSource for RelaySource {
    fn size(&self) -> u64 {
        self.total_bytes
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        while self.buffered_data.is_empty() {
            match self.stream.next().await {
                Some(Ok(chunk)) => self.buffered_data = chunk,
                Some(Err(error)) => {
                    self.read_error = Some(error);
                    return Err(SourceError::Truncated);
                }
                None if self.bytes_read == self.total_bytes => return Ok(0),
                None => return Err(SourceError::Truncated),
            }
        }
        let chunk = self
            .buffered_data
            .split_to(self.buffered_data.len().min(buffer.len()));
        let (filled_buffer, _) = buffer.split_at_mut(chunk.len());
        filled_buffer.copy_from_slice(&chunk);
        if let Some(hashers) = &mut self.hashers {
            hashers.update(filled_buffer);
        }
        self.bytes_read += filled_buffer.len() as u64;
        Ok(filled_buffer.len())
    }

    fn wants_crc64(&self) -> bool {
        self.hashers
            .as_ref()
            .is_some_and(MultiChecksumHasher::needs_crc64)
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        if self.bytes_read != self.total_bytes {
            return Err(SourceError::Truncated);
        }
        let hashers = self.hashers.take().ok_or_else(|| {
            SourceError::Malformed("internal error: the copy source was finalized twice".into())
        })?;
        Ok(BodySummary {
            etag: digests.etag,
            checksums: hashers.finish(&digests),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct MockBodyStream(Vec<Result<&'static str, ReadError>>);

    #[async_trait::async_trait]
    impl BodyStream for MockBodyStream {
        async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
            (!self.0.is_empty()).then(|| {
                self.0
                    .remove(0)
                    .map(|text| Bytes::from_static(text.as_bytes()))
            })
        }
    }

    async fn read_to_end(relay_source: &mut RelaySource) -> Result<Vec<u8>, SourceError> {
        let mut data = Vec::new();
        let mut buffer = [0; 3];
        loop {
            match relay_source.read(&mut buffer).await? {
                0 => {
                    let etag = tenfour_types::ETag {
                        md5: [0; 16],
                        parts: None,
                    };
                    return relay_source
                        .finish(ComputedDigests {
                            etag,
                            md5: None,
                            crc64: Some(tenfour_erasure::crc64(&data)),
                        })
                        .await
                        .map(|_| data);
                }
                len => data.extend_from_slice(&buffer[..len]),
            }
        }
    }

    #[tokio::test]
    async fn bytes_are_relayed_in_order() {
        let mut relay_source = RelaySource::new(
            Box::new(MockBodyStream(vec![Ok("hello "), Ok(""), Ok("world")])),
            11,
            Vec::new(),
        );
        assert_eq!(
            read_to_end(&mut relay_source).await.unwrap(),
            b"hello world"
        );
    }

    #[tokio::test]
    async fn prefetched_bytes_come_first() {
        for prefetch_bytes in [0, 1, 8, 100] {
            let mut relay_source = RelaySource::new(
                Box::new(MockBodyStream(vec![Ok("hello "), Ok("wo"), Ok("rld")])),
                11,
                Vec::new(),
            );
            relay_source.prefetch_to_heap(prefetch_bytes).await.unwrap();
            assert!(relay_source.buffered_data.len() >= prefetch_bytes.min(11));
            assert_eq!(
                read_to_end(&mut relay_source).await.unwrap(),
                b"hello world"
            );
        }
        let mut relay_source = RelaySource::new(
            Box::new(MockBodyStream(vec![Err(ReadError::Overloaded)])),
            11,
            Vec::new(),
        );
        assert!(matches!(
            relay_source.prefetch_to_heap(9).await,
            Err(ReadError::Overloaded)
        ));
    }

    #[tokio::test]
    async fn queued_copy_times_out_while_limit_is_reached() {
        let limiter = CopyLimiter {
            permit_timeout: Duration::from_millis(50),
            ..CopyLimiter::new(COPY_MEMORY_BYTES)
        };
        let permit = limiter.acquire_permit().await.unwrap();
        assert!(matches!(
            limiter.acquire_permit().await,
            Err(OpError::Write(WriteError::Overloaded))
        ));
        drop(permit);
        assert!(limiter.acquire_permit().await.is_ok());
        assert_eq!(
            CopyLimiter::new(usize::MAX).permits.available_permits(),
            CONCURRENT_COPIES_MAX
        );
        assert_eq!(CopyLimiter::new(0).permits.available_permits(), 1);
    }

    #[tokio::test]
    async fn failed_or_short_read_fails_the_copy() {
        let mut relay_source = RelaySource::new(
            Box::new(MockBodyStream(vec![
                Ok("hello"),
                Err(ReadError::ShardsUnavailable("x".into())),
            ])),
            11,
            Vec::new(),
        );
        assert!(read_to_end(&mut relay_source).await.is_err());
        assert!(matches!(
            relay_source.read_error,
            Some(ReadError::ShardsUnavailable(_))
        ));
        let mut relay_source =
            RelaySource::new(Box::new(MockBodyStream(vec![Ok("hello")])), 11, Vec::new());
        assert_eq!(
            read_to_end(&mut relay_source).await,
            Err(SourceError::Truncated)
        );
    }
}

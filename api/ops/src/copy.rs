//! Server-side copies. The gateway's GET pipeline reads an object or range, and its PUT pipeline
//! writes it, one erasure-coded stripe at a time.
//!
//! A copy cannot share the source's stripes. The object index is partitioned into metadata groups,
//! and each stripe belongs to one group. The destination object may be in a different group.
//!
//! The data is verified when it is read, and hashed again when it is written. The destination's
//! ETag and checksums are therefore always recomputed.
//!
//! Both pipelines draw on one memory pool, so a copy must not wait for its source while it holds a
//! stripe. It therefore *stages* each stripe's data on the heap before the stripe is allocated.
//! Staging memory is divided among users, and held for one stripe at a time. A copy thus holds
//! nothing for its whole duration, and takes turns with other requests as a GET and a PUT do.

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
use crate::user_shares::{UserShare, UserShares};
use crate::{Backend, OpError};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tenfour_kms::CustomerKey;
use tenfour_metadata_client::api::index::EventKind;
use tenfour_types::limits::{PUT_BYTES_MAX, SHARD_BYTES_MAX, STRIPE_DATA_BYTES_MAX};
use tenfour_types::{Attributes, ChecksumKind, Manifest, ObjectKey, VersionId, VersionRef};
use tokio::time::timeout;

/// With this much, the part that a user must leave to others holds a whole stripe.
const STAGING_BYTES_MIN: usize = 8 * STRIPE_DATA_BYTES_MAX;
/// Generous, because a copy may wait behind hundreds of its user's own, and behind their ceiling.
const STAGING_TIMEOUT: Duration = Duration::from_mins(5);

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

/// A user's name, and whether its copies are small. Small copies do not queue behind large ones.
type StagingQueue = (String, bool);

/// Runs a front end's copies. Clones share the staging memory.
#[derive(Clone)]
pub struct Copier {
    staging_memory: Arc<UserShares<StagingQueue>>,
}

/// One copy's access to the staging memory.
struct Staging {
    memory: Arc<UserShares<StagingQueue>>,
    queue: StagingQueue,
    reservation: Option<UserShare<StagingQueue>>,
}

impl Copier {
    /// Scales the staging memory with the pipelines' `pool_bytes`.
    pub fn new(pool_bytes: usize) -> Self {
        Self {
            staging_memory: UserShares::with_reserve((pool_bytes / 2).max(STAGING_BYTES_MIN)),
        }
    }

    fn staging_for(&self, user: String, copy_bytes: u64) -> Staging {
        Staging {
            memory: self.staging_memory.clone(),
            queue: (user, copy_bytes <= SHARD_BYTES_MAX as u64),
            reservation: None,
        }
    }

    /// Copies an object. `make_target` receives the source's metadata and returns the
    /// [`CopyTarget`].
    ///
    /// Returns the result of the write, and the source's version id if it has one.
    pub async fn copy<F>(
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
        if copy_source.conditions.evaluate(&source_object.manifest)
            != PreconditionOutcome::Satisfied
        {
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
        let mut relay_source =
            RelaySource::new(source_object.body, end - start, target.checksum_kinds);
        let user = write_access_request
            .requester()
            .share_name(&backend.config());
        relay_source.staging = Some(self.staging_for(user, end - start));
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
}

/// Adapts the GET pipeline's output (a `BodyStream`) into the PUT pipeline's input (an
/// `ObjectSource`).
pub struct RelaySource {
    stream: Box<dyn BodyStream>,
    /// Read before `buffered_data`.
    staged_data: Bytes,
    /// The rest of the stream's latest chunk.
    buffered_data: Bytes,
    /// Without it, data is relayed as it arrives.
    staging: Option<Staging>,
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
            staged_data: Bytes::new(),
            buffered_data: Bytes::new(),
            staging: None,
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

    /// Ensures that the next `bytes` bytes are on the heap, or all the data if it is shorter.
    async fn stage(&mut self, bytes: usize) -> Result<(), ReadError> {
        let bytes = (self.total_bytes - self.bytes_read).min(bytes as u64) as usize;
        let Some(staging) = &mut self.staging else {
            return Ok(());
        };
        if self.staged_data.len() >= bytes {
            return Ok(());
        }
        // Something is left only after a stripe was cut short.
        let mut data = std::mem::take(&mut self.staged_data).to_vec();
        staging.reservation = None;
        let acquire_future = staging.memory.acquire_many(staging.queue.clone(), bytes);
        let acquire_result = timeout(STAGING_TIMEOUT, acquire_future).await;
        staging.reservation = Some(acquire_result.map_err(|_| ReadError::Overloaded)?);
        data.reserve_exact(bytes - data.len());
        while data.len() < bytes {
            if self.buffered_data.is_empty() {
                let Some(chunk) = self.stream.next().await else {
                    break;
                };
                self.buffered_data = chunk?;
            }
            data.extend_from_slice(&take_prefix(&mut self.buffered_data, bytes - data.len()));
        }
        self.staged_data = data.into();
        Ok(())
    }
}

/// Unlike `Bytes::split_to`, leaves no reference to the allocation once `data` is used up.
fn take_prefix(data: &mut Bytes, len_max: usize) -> Bytes {
    if data.len() <= len_max {
        std::mem::take(data)
    } else {
        data.split_to(len_max)
    }
}

#[async_trait::async_trait]
impl ObjectSource for RelaySource {
    fn size(&self) -> u64 {
        self.total_bytes
    }

    async fn prefetch(&mut self, bytes: usize) -> Result<(), SourceError> {
        self.stage(bytes).await.map_err(|error| {
            self.read_error = Some(error);
            SourceError::Truncated
        })
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        while self.staged_data.is_empty() && self.buffered_data.is_empty() {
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
        let chunk = if self.staged_data.is_empty() {
            take_prefix(&mut self.buffered_data, buffer.len())
        } else {
            take_prefix(&mut self.staged_data, buffer.len())
        };
        if self.staged_data.is_empty()
            && let Some(staging) = &mut self.staging
        {
            staging.reservation = None;
        }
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

    fn staged_source(
        copier: &Copier,
        user: &str,
        size: usize,
        chunks: Vec<Result<&'static str, ReadError>>,
    ) -> RelaySource {
        RelaySource {
            staging: Some(copier.staging_for(user.to_owned(), size as u64)),
            ..RelaySource::new(Box::new(MockBodyStream(chunks)), size as u64, Vec::new())
        }
    }

    #[tokio::test]
    async fn staged_bytes_keep_their_order_and_release_their_memory() {
        let copier = Copier::new(0);
        for prefetch_bytes in [1, 4, 8, 100] {
            let chunks = vec![Ok("hello "), Ok("wo"), Ok("rld")];
            let mut relay_source = staged_source(&copier, "ann", 11, chunks);
            let mut data = Vec::new();
            while data.len() < 11 {
                relay_source.prefetch(prefetch_bytes).await.unwrap();
                let staged_bytes = prefetch_bytes.min(11 - data.len());
                assert_eq!(relay_source.staged_data.len(), staged_bytes);
                let mut buffer = [0; 3];
                let len = relay_source.read(&mut buffer).await.unwrap();
                data.extend_from_slice(&buffer[..len]);
            }
            assert_eq!(data, b"hello world");
            assert_eq!(copier.staging_memory.free_units(), STAGING_BYTES_MIN);
        }
        let mut relay_source = staged_source(&copier, "ann", 11, vec![Err(ReadError::NoSuchKey)]);
        let error = relay_source.prefetch(9).await.unwrap_err();
        assert!(matches!(
            relay_source.root_cause(error.into()),
            OpError::Read(ReadError::NoSuchKey)
        ));
    }

    #[tokio::test]
    async fn stalled_large_copies_delay_neither_small_ones_nor_other_users() {
        let copier = Copier::new(0);
        let start_copy = |user, size| {
            let mut relay_source = staged_source(&copier, user, size, vec![Ok("x")]);
            Box::pin(async move {
                relay_source.prefetch(STRIPE_DATA_BYTES_MAX).await.unwrap();
                relay_source
            })
        };
        let mut large_copies = Vec::from_iter((0..20).map(|_| start_copy("ann", 1 << 30)));
        let stalled_copies: Vec<_> = large_copies
            .iter_mut()
            .filter_map(futures::FutureExt::now_or_never)
            .collect();
        assert_eq!(stalled_copies.len(), 7);
        for (user, size) in [("ann", 5), ("bob", 5), ("bob", 1 << 30)] {
            assert!(futures::poll!(start_copy(user, size)).is_ready());
        }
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

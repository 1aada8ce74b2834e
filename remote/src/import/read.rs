//! Serves reads while a bucket is being imported from another S3 store (the source), for versions
//! that exist only at the source.
//!
//! A small object is copied first and then read locally, which takes one GET at the source. A
//! larger object is streamed from the source to the client, and copied separately in the
//! background. The client therefore gets the first byte without waiting for the copy.

use super::copy::SourceObject;
use super::history::SourceVersion;
use super::{Import, ImportError};
use crate::client::{Method, ObjectHead, RemoteError, Response};
use bytes::Bytes;
use md5::{Digest as _, Md5};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_ops::checksum::ChecksumHasher;
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::transfer::{
    AccessError, BodyStream, IMPORT_SOURCE_COMMAND_ID, OpenObject, ReadError, ReadRange,
};
use tenfour_ops::transport::TransportSet;
use tenfour_ops::{GroupSelector, OpError};
use tenfour_types::{
    Attributes, Body, ChecksumKind, ETag, EncryptionKind, Manifest, ObjectKey, VersionRef,
    Versioning,
};

const SMALL_OBJECT_BYTES_MAX: u64 = 1 << 20;
/// How long a read waits for a small object's copy before it streams the object from the source.
const SMALL_OBJECT_COPY_TIMEOUT: Duration = Duration::from_secs(2);

impl Import {
    /// Serves a read that found nothing locally. The caller must already have authorized the read.
    ///
    /// Returns `None` if the source has nothing to add to the local bucket, for example because the
    /// object has just been copied. The caller must then repeat the local lookup.
    pub async fn read_from_source(
        &self,
        key: &ObjectKey,
        version: Option<VersionRef>,
        range: ReadRange,
    ) -> Result<Option<OpenObject>, ReadError> {
        let key_state = self
            .query_key_import_state(key)
            .await
            .map_err(to_read_error)?;
        if key_state.has_tombstone || (key_state.has_versions && version.is_none()) {
            return Ok(None);
        }
        let mut history = self
            .fetch_source_history(key)
            .await
            .map_err(to_read_error)?;
        let is_requested =
            |candidate: &SourceVersion| version.is_none_or(|version| version.matches(candidate.id));
        let Some(requested_version_index) = history.versions.iter().position(is_requested) else {
            return Ok(None);
        };
        history.versions.truncate(requested_version_index + 1);
        let source_version = history.versions[requested_version_index];
        if source_version.is_delete_marker {
            let SourceVersion {
                id, modified_ms, ..
            } = source_version;
            return Err(ReadError::DeleteMarker {
                id,
                modified_ms,
                has_version_id: version.is_some(),
                is_replica: false,
            });
        }
        let was_rejected = self.was_rejected(key, source_version.id);
        if range == ReadRange::Head {
            // Copy nothing. Otherwise, a client that sends a HEAD for every key would trigger
            // copies that bypass the background job's rate limit.
        } else if history.total_bytes() > SMALL_OBJECT_BYTES_MAX && !was_rejected {
            self.spawn_early_pull(history, key_state);
        } else {
            match self
                .pull_on_demand(history, key_state, SMALL_OBJECT_COPY_TIMEOUT)
                .await
            {
                Ok(()) => return Ok(None),
                Err(error) if was_rejected || self.was_rejected(key, source_version.id) => {
                    return Err(to_read_error(error));
                }
                Err(_) => {}
            }
        }
        self.stream_from_source(key, source_version, range)
            .await
            .map(Some)
    }

    async fn stream_from_source(
        &self,
        key: &ObjectKey,
        source_version: SourceVersion,
        requested_range: ReadRange,
    ) -> Result<OpenObject, ReadError> {
        let size = source_version.size;
        let part_count = source_version.etag.and_then(|etag| etag.parts);
        let (start, end) = requested_range
            .to_byte_range(size)
            .ok_or(ReadError::InvalidRange { size })?;
        let client = self.source_client().await.map_err(to_read_error)?;
        let source_object = SourceObject {
            import: self,
            client: &client,
            key,
            version: source_version,
        };
        let (request, expected_range) = match requested_range {
            ReadRange::Head => (
                source_object.conditional_request(Method::HEAD),
                Some((0, size)),
            ),
            ReadRange::Part(part_number)
                if !(1..=part_count.unwrap_or(1)).contains(&part_number) =>
            {
                return Err(ReadError::NoSuchPart);
            }
            ReadRange::Part(part_number) if part_count > Some(1) => (
                source_object
                    .conditional_request(Method::GET)
                    .query("partNumber", &part_number.to_string()),
                None,
            ),
            _ if (start, end) == (0, size) => (
                source_object.conditional_request(Method::GET),
                Some((0, size)),
            ),
            _ => (
                source_object
                    .conditional_request(Method::GET)
                    .header("range", &format!("bytes={start}-{}", end - 1)),
                Some((start, end)),
            ),
        };
        let response = request.send().await.map_err(to_read_error)?;
        let returned_range = match response.header("content-range") {
            Some(text) => parse_content_range(text),
            None => expected_range.map(|_| (0, size)),
        };
        let returned_range = returned_range
            .filter(|range| {
                range.1 <= size && expected_range.is_none_or(|expected| expected == *range)
            })
            .ok_or_else(|| {
                to_read_error(RemoteError::InvalidResponse(
                    "the returned byte range differs from the requested range".to_owned(),
                ))
            })?;
        let mut head = ObjectHead::parse(&response).map_err(to_read_error)?;
        // Fetch the tags, because access policies may depend on them.
        let tags_result = if requested_range == ReadRange::Head {
            source_object.fetch_tags_after_head(&mut head).await
        } else {
            source_object.fetch_tags_if_any(&mut head).await
        };
        tags_result.map_err(to_read_error)?;
        let is_whole_body = returned_range == (0, size) && requested_range != ReadRange::Head;
        let digest_check = is_whole_body
            .then(|| DigestCheck::for_object(&head, self.settings.has_opaque_etags))
            .flatten();
        // Report the SSE-KMS key that the copy will get, so that the key's restrictions apply now.
        let encryption =
            WriteEncryption::for_copy_from_remote(&*self.backend, &self.bucket.name, false)
                .await
                .map_err(to_read_error)?;
        head.attributes.encryption = encryption
            .encryption_params()
            .filter(|params| params.kind == EncryptionKind::Kms)
            .map(|params| params.clone().into());
        let manifest = Manifest {
            version: IMPORT_SOURCE_COMMAND_ID,
            size,
            etag: source_version.etag.unwrap_or(ETag {
                md5: [0; 16],
                parts: None,
            }),
            modified_ms: source_version.modified_ms,
            // Report checksums only when returning the whole object. The checksums in a partial
            // response may cover just one part.
            checksums: if returned_range == (0, size) {
                head.checksums
            } else {
                Vec::new()
            },
            headers: head.headers,
            body: Body::Omitted,
        };
        let returned_range = if requested_range == ReadRange::Head {
            (0, 0)
        } else {
            returned_range
        };
        let is_local_bucket_versioned = self
            .backend
            .config()
            .bucket_settings(self.bucket.id)
            .versioning
            != Versioning::Off;
        Ok(OpenObject {
            manifest: Arc::new(manifest),
            attributes: Attributes {
                id: source_version.id,
                ..head.attributes
            },
            version_id: is_local_bucket_versioned.then_some(source_version.id),
            part_count,
            range: returned_range,
            transports: TransportSet::default(),
            body: Box::new(SourceBody {
                response,
                remaining_bytes: returned_range.1 - returned_range.0,
                digest_check,
            }),
        })
    }

    /// Serves a metadata query that found nothing locally. The caller must already have authorized
    /// the query.
    ///
    /// The only query served is `ObjectParts`, for an object that was streamed from the source.
    /// Such an object has the placeholder `IMPORT_SOURCE_COMMAND_ID` in its manifest (its metadata
    /// record). This function copies the object, and then repeats the query. Any other query
    /// returns `ObjectParts(None)`.
    pub async fn import_and_query_parts(
        &self,
        mut query: IndexQuery,
    ) -> Result<IndexResponse, OpError> {
        let IndexQuery::ObjectParts {
            key,
            version_command_id: command_id @ IMPORT_SOURCE_COMMAND_ID,
            version_id,
            ..
        } = &mut query
        else {
            return Ok(IndexResponse::ObjectParts(None));
        };
        let key = key.clone();
        self.import_version(&key, Some(version_id.to_ref()))
            .await
            .map_err(AccessError::from)?;
        if let Some(local_version) = self.find_local_version(&key, version_id.to_ref()).await? {
            (*command_id, *version_id) =
                (local_version.manifest.version, local_version.attributes.id);
        }
        self.query_metadata_group(GroupSelector::ForKey(&key), query)
            .await
    }
}

fn to_read_error(error: impl Into<ImportError>) -> ReadError {
    AccessError::from(error.into()).into()
}

/// Parses `bytes FIRST-LAST/SIZE` into a half-open range.
fn parse_content_range(text: &str) -> Option<(u64, u64)> {
    let (first, last) = text
        .strip_prefix("bytes ")?
        .split_once('/')?
        .0
        .split_once('-')?;
    let start = first.parse().ok()?;
    let end = last.parse::<u64>().ok()?.checked_add(1)?;
    (start < end).then_some((start, end))
}

/// A hasher, and the digest that it must end with.
enum DigestCheck {
    Checksum(Box<ChecksumHasher>, Vec<u8>),
    Md5(Md5, [u8; 16]),
}

impl DigestCheck {
    /// Returns `None` if the object has no digest that is known to cover its whole body.
    fn for_object(head: &ObjectHead, has_opaque_etags: bool) -> Option<Self> {
        let plain_etag = head.etag.filter(|etag| etag.parts.is_none());
        let checksum = head.checksums.iter().find(|checksum| {
            checksum.parts.is_none()
                && (plain_etag.is_some() || checksum.kind == ChecksumKind::Crc64Nvme)
        });
        match checksum {
            Some(checksum) => Some(Self::Checksum(
                Box::new(ChecksumHasher::new(checksum.kind)),
                checksum.value.clone(),
            )),
            None if head.is_encrypted || has_opaque_etags => None,
            None => plain_etag.map(|etag| Self::Md5(Md5::new(), etag.md5)),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Checksum(hasher, _) => hasher.update(bytes),
            Self::Md5(hasher, _) => hasher.update(bytes),
        }
    }

    fn matches(self) -> bool {
        match self {
            Self::Checksum(hasher, expected) => hasher.finish().value == expected,
            Self::Md5(hasher, expected) => hasher.finalize()[..] == expected,
        }
    }
}

/// The body of the source's response. Reading fails if the body has the wrong length. If it has the
/// wrong digest, reading fails in place of the last chunk, so no client receives all of it.
struct SourceBody {
    response: Response,
    remaining_bytes: u64,
    digest_check: Option<DigestCheck>,
}

#[async_trait::async_trait]
impl BodyStream for SourceBody {
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        if self.remaining_bytes == 0 {
            return None;
        }
        let error = match self.response.next_chunk().await {
            Ok(Some(chunk)) if chunk.len() as u64 <= self.remaining_bytes => {
                self.remaining_bytes -= chunk.len() as u64;
                if let Some(digest_check) = &mut self.digest_check {
                    digest_check.update(&chunk);
                }
                let final_check = self.digest_check.take_if(|_| self.remaining_bytes == 0);
                if final_check.is_none_or(DigestCheck::matches) {
                    return Some(Ok(chunk));
                }
                RemoteError::InvalidResponse("the body does not match its digest".to_owned())
            }
            Ok(_) => RemoteError::InvalidResponse(
                "the body length differs from the expected length".to_owned(),
            ),
            Err(error) => error,
        };
        self.remaining_bytes = 0;
        Some(Err(to_read_error(error)))
    }
}

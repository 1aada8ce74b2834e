//! Copies one object version from an import's source (a bucket in another S3 store), and verifies
//! the data before committing it.
//!
//! A multipart object is copied part by part, so that it keeps its part boundaries and its ETag can
//! be recomputed. A crash leaves a multipart upload behind, which `Import::abort_uploads` removes.
//!
//! If the source has neither a checksum nor an MD5 for the object, the object is read a second
//! time. Both reads must have the same checksum.
//!
//! `TransferLimiter` limits the transfer rate and memory use of the copies.

use super::history::SourceVersion;
use super::pace::TransferLimiter;
use super::{CleanupAuthorizer, Import, ImportError, Role};
use crate::client::{Method, ObjectHead, RemoteClient, RemoteError, Request, Response};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use std::ops::Range;
use tenfour_kms::EncryptionRequest;
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_ops::checksum::{self, ChecksumHasher, MultiChecksumHasher};
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::identity::VersionIdentity;
use tenfour_ops::transfer::{
    AuthorizedBucket, BodySummary, ComputedDigests, ObjectSource, PutResult, SourceError,
    WriteDestination, WriteError,
};
use tenfour_ops::{OpError, attributes, now_ms};
use tenfour_types::limits::{HEADERS_BYTES_MAX, PARTS_MAX, PUT_BYTES_MAX};
use tenfour_types::xml::{element_contents, element_text};
use tenfour_types::{
    Attributes, Body, Checksum, ChecksumKind, ETag, Headers, Manifest, ObjectKey, PartRef, UploadId,
};

/// Number of parts of one object that are copied at once.
const CONCURRENT_PARTS: usize = 4;
/// Internal header that marks a multipart upload as created by the import's background job, rather
/// than on behalf of a client request. It is not stored with the completed object.
pub(super) const JOB_HEADER: &str = "x-tenfour-job";

/// Size of the ranges in which a large object is read, if its own parts cannot be guessed.
const RANGE_BYTES: u64 = 256 << 20;

/// How a multipart copy reads its parts from the source.
#[derive(Clone, Copy)]
enum PartSource<'a> {
    /// The object's parts, by their numbers. Holds the number of parts.
    Numbers(u32),
    /// The byte range of each of the object's parts. The last may be empty.
    OriginalRanges(&'a [Range<u64>]),
    /// The byte ranges of parts that may differ from those of the object.
    OwnRanges(&'a [Range<u64>]),
}

/// One version of an object at the source, with the client needed to read or copy it.
pub(super) struct SourceObject<'a> {
    pub(super) import: &'a Import,
    pub(super) client: &'a RemoteClient,
    pub(super) key: &'a ObjectKey,
    pub(super) version: SourceVersion,
}

impl SourceObject<'_> {
    fn version_id_parameter(&self) -> Option<String> {
        self.import
            .settings
            .is_versioned
            .then(|| self.version.id.to_string())
    }

    /// Builds a GET or HEAD request that fails if the object has changed since it was listed.
    pub(super) fn conditional_request(&self, method: Method) -> Request<'_> {
        let request = self
            .client
            .request(method, &self.import.settings.bucket, self.key.as_str())
            .optional_query("versionId", self.version_id_parameter().as_deref())
            .header("x-amz-checksum-mode", "ENABLED");
        match self.version.etag {
            Some(etag) => request.header("if-match", &format!("\"{etag}\"")),
            None => request,
        }
    }

    /// Fetches the version's metadata and tags.
    pub(super) async fn fetch_head_and_tags(&self) -> Result<ObjectHead, RemoteError> {
        let response = self.conditional_request(Method::HEAD).send().await?;
        let mut head = ObjectHead::parse(&response)?;
        self.fetch_tags_after_head(&mut head).await?;
        Ok(head)
    }

    /// Fetches the object's tags into `head`, which came from a HEAD response. The tags are
    /// requested even if that response had no `x-amz-tagging-count`, because some stores send that
    /// header only for a GET.
    pub(super) async fn fetch_tags_after_head(
        &self,
        head: &mut ObjectHead,
    ) -> Result<(), RemoteError> {
        let had_tag_count = std::mem::replace(&mut head.has_tags, true);
        let result = self.fetch_tags_if_any(head).await;
        head.has_tags = !head.attributes.tags.is_empty();
        match result {
            // The source does not support tags.
            Err(error) if !had_tag_count && error.status() == Some(400) => Ok(()),
            result => result,
        }
    }

    /// Fetches the object's tags into `head.attributes`, if `head.has_tags` is set.
    pub(super) async fn fetch_tags_if_any(&self, head: &mut ObjectHead) -> Result<(), RemoteError> {
        if head.has_tags {
            let bucket = &self.import.settings.bucket;
            let version_id = self.version_id_parameter();
            head.attributes.tags = self
                .client
                .get_tags(bucket, self.key.as_str(), version_id.as_deref())
                .await?;
        }
        Ok(())
    }

    /// Copies the version into the local bucket. Succeeds without storing it if it has already been
    /// imported, or if its key has a tombstone. A tombstone marks a key that was deleted locally.
    pub(super) async fn copy_to_local(&self, limiter: &TransferLimiter) -> Result<(), ImportError> {
        let result = match self.version.etag.and_then(|etag| etag.parts) {
            _ if self.version.is_delete_marker => {
                self.version_identity()
                    .insert_delete_marker(&*self.import.backend, self.import, self.key)
                    .await?;
                Ok(())
            }
            Some(part_count) if self.can_read_parts(part_count).await? => {
                match self
                    .copy_parts(PartSource::Numbers(part_count), limiter)
                    .await
                {
                    // MinIO cannot serve an empty part by number, nor every part if the original
                    // upload skipped some part numbers. Fall back to byte ranges.
                    Err(ImportError::Source(error)) if error.status() == Some(416) => {
                        match self.fetch_part_ranges(part_count).await {
                            Ok(ranges) => {
                                self.copy_parts(PartSource::OriginalRanges(&ranges), limiter)
                                    .await
                            }
                            Err(error) if error.is_transient() => Err(error.into()),
                            Err(_) => self.copy_without_part_reads(limiter).await,
                        }
                    }
                    result => result,
                }
            }
            _ => self.copy_without_part_reads(limiter).await,
        };
        match result {
            Err(ImportError::Local(
                OpError::PreconditionFailed | OpError::Write(WriteError::PreconditionFailed),
            )) => Ok(()),
            result => result,
        }
    }

    /// Whether the source can return the object's parts individually. A multipart ETag does not
    /// guarantee that. Some stores ignore `partNumber`. Others keep the multipart ETag after
    /// CopyObject, although the new object has no parts.
    async fn can_read_parts(&self, part_count: u32) -> Result<bool, RemoteError> {
        if part_count == 1 || part_count > PARTS_MAX {
            // An object that was appended to counts as one part, of any size.
            return Ok(part_count == 1 && self.version.size <= PUT_BYTES_MAX);
        }
        let request = self
            .conditional_request(Method::HEAD)
            .query("partNumber", "1");
        match request.send().await {
            Ok(response) => Ok(content_length(&response)? < self.version.size),
            Err(error) if matches!(error.status(), Some(400 | 405 | 416 | 501)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn copy_without_part_reads(&self, limiter: &TransferLimiter) -> Result<(), ImportError> {
        if self.version.size <= PUT_BYTES_MAX {
            return self.copy_with_single_put(limiter).await;
        }
        let part_count = self.version.etag.and_then(|etag| etag.parts);
        let ranges = split_into_ranges(self.version.size, part_count);
        self.copy_parts(PartSource::OwnRanges(&ranges), limiter)
            .await
    }

    /// Calls GetObjectAttributes, and returns the byte range of each part.
    async fn fetch_part_ranges(&self, part_count: u32) -> Result<Vec<Range<u64>>, RemoteError> {
        let request = self
            .conditional_request(Method::GET)
            .query("attributes", "")
            .header("x-amz-object-attributes", "ObjectParts")
            .header("x-amz-max-parts", &PARTS_MAX.to_string());
        let (_, xml) = request.fetch_text().await?;
        let mut part_end = 0_u64;
        let ranges: Option<Vec<_>> = element_contents(&xml, "Part")
            .map(|part| {
                let part_start = part_end;
                let part_bytes = element_text(part, "Size")?.parse::<u64>().ok()?;
                part_end = part_start.checked_add(part_bytes)?;
                Some(part_start..part_end)
            })
            .collect();
        ranges
            .filter(|ranges| ranges.len() == part_count as usize)
            .ok_or_else(|| {
                RemoteError::InvalidResponse(
                    "the list of the object's parts is incomplete".to_owned(),
                )
            })
    }

    fn version_identity(&self) -> VersionIdentity {
        let SourceVersion {
            id,
            etag,
            modified_ms,
            replaced_ms,
            ..
        } = self.version;
        VersionIdentity {
            id,
            modified_ms,
            replaced_ms,
            etag,
            checksums: None,
        }
    }

    /// Returns the headers to store with the local object, and the encryption to apply to its data.
    /// The headers include the object's attributes, such as tags and retention. They also include
    /// the object's version id and timestamps at the source.
    async fn prepare_headers_and_encryption(
        &self,
        head: &ObjectHead,
    ) -> Result<(Headers, WriteEncryption), ImportError> {
        let mut headers = validated_headers(head)?;
        let backend = &*self.import.backend;
        let bucket_name = &self.import.bucket.name;
        let encryption = match &head.kms_encryption {
            // Use the key of the same name, so that a restriction of that key still applies.
            Some(original) if self.import.role == Role::Failback => {
                let request = EncryptionRequest::SseKms {
                    key_id: Some(original.key_id.clone()),
                    encryption_context: original.context.clone(),
                    is_bucket_key_enabled: false,
                };
                WriteEncryption::with_new_data_key(backend, bucket_name, Some(request)).await?
            }
            _ => {
                WriteEncryption::for_copy_from_remote(backend, bucket_name, head.is_encrypted)
                    .await?
            }
        };
        encryption.add_to_headers(&mut headers);
        self.version_identity().add_to_headers(&mut headers);
        Ok((headers, encryption))
    }

    fn expected_digests(&self, head: &ObjectHead) -> ExpectedDigests {
        ExpectedDigests {
            etag: self.version.etag,
            is_etag_md5: !head.is_encrypted && !self.import.settings.has_opaque_etags,
            checksums: head.checksums.clone(),
        }
    }

    async fn copy_with_single_put(&self, limiter: &TransferLimiter) -> Result<(), ImportError> {
        let _permit = limiter.reserve_memory(self.version.size).await;
        let response = self.conditional_request(Method::GET).send().await?;
        let mut head = ObjectHead::parse(&response)?;
        self.fetch_tags_if_any(&mut head).await?;
        let (headers, encryption) = self.prepare_headers_and_encryption(&head).await?;
        let expected_digests = self.expected_digests(&head);
        let mut download = Download::new(
            Some(response),
            self.version.size,
            expected_digests.checksum_kinds(),
            limiter,
        );
        download.pending_verification = Some((self, expected_digests));
        let destination = WriteDestination::Object {
            key: self.key.clone(),
            headers,
            precondition: Precondition::None,
        };
        self.store_download(&encryption, destination, &mut download)
            .await?;
        Ok(())
    }

    async fn store_download(
        &self,
        encryption: &WriteEncryption,
        destination: WriteDestination,
        download: &mut Download<'_>,
    ) -> Result<PutResult, ImportError> {
        let result = encryption
            .store(&*self.import.backend, self.import, destination, download)
            .await;
        result.map_err(|error| {
            download
                .failure_cause
                .take()
                .unwrap_or_else(|| OpError::from(error).into())
        })
    }

    /// Copies the object as a multipart upload.
    async fn copy_parts(
        &self,
        part_source: PartSource<'_>,
        limiter: &TransferLimiter,
    ) -> Result<(), ImportError> {
        let (part_count, ranges) = match part_source {
            PartSource::Numbers(part_count) => (part_count, &[][..]),
            PartSource::OriginalRanges(ranges) | PartSource::OwnRanges(ranges) => {
                (ranges.len() as u32, ranges)
            }
        };
        let head = self.fetch_head_and_tags().await?;
        let (headers, encryption) = self.prepare_headers_and_encryption(&head).await?;
        let mut upload_headers = headers.clone();
        if self.import.role == Role::BackgroundJob {
            upload_headers
                .0
                .push((JOB_HEADER.to_owned(), "1".to_owned()));
        }
        let upload_id = Mutex::new(None);
        let build_create_command = |bucket: &AuthorizedBucket, command_id| {
            *upload_id.lock() = Some(UploadId(command_id));
            IndexCommand::CreateUpload {
                bucket: bucket.id,
                key: self.key.clone(),
                headers: upload_headers.clone(),
                checksum: None,
                created_ms: now_ms(),
            }
        };
        self.import
            .backend
            .commit(self.import, self.key, &build_create_command)
            .await?;
        let upload_id = upload_id
            .into_inner()
            .ok_or_else(|| OpError::unexpected_response("CreateUpload"))?;
        let mut expected_digests = self.expected_digests(&head);
        if matches!(part_source, PartSource::OwnRanges(_)) {
            // The ETag and most checksums can depend on the part boundaries, which these ranges may
            // not match. CRC-64/NVME always covers the whole object, so compare only that.
            expected_digests.is_etag_md5 = false;
            expected_digests
                .checksums
                .retain(|checksum| checksum.kind == ChecksumKind::Crc64Nvme);
        }
        let result = async {
            let parts: Vec<_> = futures::stream::iter(1..=part_count)
                .map(|part_number| {
                    self.copy_part(
                        (upload_id, part_number, part_count),
                        ranges.get(part_number as usize - 1),
                        &encryption,
                        expected_digests.checksum_kinds(),
                        limiter,
                    )
                })
                .buffered(CONCURRENT_PARTS)
                .try_collect()
                .await?;
            let object_summary = self
                .verify_parts(&parts, &expected_digests, limiter)
                .await?;
            self.complete_upload(upload_id, &parts, object_summary, headers, &encryption)
                .await
        }
        .await;
        if result.is_err()
            && let Err(error) = self.import.abort_upload(self.key, upload_id).await
        {
            tracing::debug!(%error, "failed to abort a multipart upload of an import; will retry when the import ends");
        }
        result
    }

    async fn copy_part(
        &self,
        (upload_id, part_number, part_count): (UploadId, u32, u32),
        range: Option<&Range<u64>>,
        encryption: &WriteEncryption,
        checksum_kinds: Vec<ChecksumKind>,
        limiter: &TransferLimiter,
    ) -> Result<(PartRef, BodySummary), ImportError> {
        let _permit = limiter
            .reserve_memory(self.version.size / u64::from(part_count))
            .await;
        let request = self.conditional_request(Method::GET);
        let response = match range {
            // A `Range` header cannot ask for no bytes.
            Some(range) if range.is_empty() => None,
            Some(Range { start, end }) => {
                let request = request.header("range", &format!("bytes={start}-{}", end - 1));
                Some(request.send().await?)
            }
            None => {
                let request = request.query("partNumber", &part_number.to_string());
                Some(request.send().await?)
            }
        };
        let part_bytes = response.as_ref().map_or(Ok(0), content_length)?;
        let destination = WriteDestination::Part {
            key: self.key.clone(),
            upload_id,
            part_number,
        };
        let mut download = Download::new(response, part_bytes, checksum_kinds, limiter);
        let put_result = self
            .store_download(encryption, destination, &mut download)
            .await?;
        Ok((
            PartRef {
                number: part_number,
                version: put_result.command_id,
                bytes: part_bytes,
            },
            put_result.summary,
        ))
    }

    /// Verifies the whole object's computed ETag and checksums against the source's. If the source
    /// has no comparable value, reads the object a second time and compares the checksums of the
    /// two reads. Returns the ETag and the checksums to store.
    async fn verify_object(
        &self,
        computed_summary: BodySummary,
        expected_digests: &ExpectedDigests,
        limiter: &TransferLimiter,
    ) -> Result<BodySummary, ImportError> {
        let etag = computed_summary.etag;
        let (checksums, is_verified) =
            expected_digests.check_computed_digests(etag, computed_summary.checksums)?;
        if !is_verified {
            let checksum = checksums.first().ok_or_else(|| {
                ImportError::Rejected(
                    "cannot verify the imported object: no checksum was computed for it".to_owned(),
                )
            })?;
            let response = self.conditional_request(Method::GET).send().await?;
            verify_second_read(response, checksum, limiter).await?;
        }
        Ok(BodySummary { etag, checksums })
    }

    async fn verify_parts(
        &self,
        parts: &[(PartRef, BodySummary)],
        expected_digests: &ExpectedDigests,
        limiter: &TransferLimiter,
    ) -> Result<BodySummary, ImportError> {
        if parts.iter().map(|(part, _)| part.bytes).sum::<u64>() != self.version.size {
            return Err(ImportError::Rejected(
                "the object's part sizes at the source do not add up to its total size".to_owned(),
            ));
        }
        let etag = checksum::multipart_etag(parts.iter().map(|(_, summary)| summary.etag));
        // Not every store says whether a checksum is composite or covers the full object, so
        // compute both forms.
        let mut computed_checksums = Vec::new();
        for kind in expected_digests.checksum_kinds() {
            let part_checksums: Vec<_> = parts
                .iter()
                .map(|(part, summary)| {
                    (
                        part.bytes,
                        summary
                            .checksums
                            .iter()
                            .find(|checksum| checksum.kind == kind),
                    )
                })
                .collect();
            if checksum::is_combinable(kind) {
                computed_checksums.extend(checksum::combine_part_checksums(
                    kind,
                    true,
                    &part_checksums,
                ));
            } else if let [(_, only_checksum)] = part_checksums[..] {
                // An object that one append has created has one part, and the SHA of its data.
                computed_checksums.extend(only_checksum.cloned());
            }
            computed_checksums.extend(checksum::combine_part_checksums(
                kind,
                false,
                &part_checksums,
            ));
        }
        let computed_summary = BodySummary {
            etag,
            checksums: computed_checksums,
        };
        self.verify_object(computed_summary, expected_digests, limiter)
            .await
    }

    async fn complete_upload(
        &self,
        upload: UploadId,
        parts: &[(PartRef, BodySummary)],
        object_summary: BodySummary,
        headers: Headers,
        encryption: &WriteEncryption,
    ) -> Result<(), ImportError> {
        let BodySummary { etag, checksums } = object_summary;
        let (headers, attributes): (Headers, Attributes) = attributes::split_attributes(headers);
        let build_command = |bucket: &AuthorizedBucket, command_id| {
            let body = Body::Parts {
                upload,
                parts: parts.iter().map(|(part, _)| *part).collect(),
            };
            let SourceVersion {
                size, modified_ms, ..
            } = self.version;
            let manifest = Manifest {
                version: command_id,
                size,
                etag,
                modified_ms,
                checksums: checksums.clone(),
                headers: headers.clone(),
                body,
            };
            self.version_identity().build_insert_command(
                bucket,
                self.key.clone(),
                manifest,
                attributes.clone(),
                Vec::new(),
            )
        };
        self.import
            .backend
            .commit(
                &encryption.wrap_authorizer(self.import),
                self.key,
                &build_command,
            )
            .await?;
        Ok(())
    }
}

impl Import {
    pub(super) async fn abort_upload(
        &self,
        key: &ObjectKey,
        upload: UploadId,
    ) -> Result<(), OpError> {
        let build_abort_command = |bucket: &AuthorizedBucket, _| IndexCommand::AbortUpload {
            bucket: bucket.id,
            key: key.clone(),
            upload,
        };
        match self
            .backend
            .commit(&CleanupAuthorizer(&self.bucket), key, &build_abort_command)
            .await
        {
            Ok(_) | Err(OpError::NoSuchUpload) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Returns the object's metadata and attributes as headers. Fails if this cluster cannot store
/// them.
pub(super) fn validated_headers(head: &ObjectHead) -> Result<Headers, ImportError> {
    let headers = attributes::join_attributes(head.headers.clone(), &head.attributes);
    if headers.bytes() > HEADERS_BYTES_MAX {
        return Err(ImportError::Rejected(format!(
            "the object's metadata and tags exceed {HEADERS_BYTES_MAX} bytes"
        )));
    }
    attributes::parse_attributes(&headers)
        .map_err(|error| ImportError::Rejected(error.message().to_owned()))?;
    Ok(headers)
}

/// Returns the byte ranges in which to read a large object. If its `part_count` parts can have
/// been a whole number of MiB each, as most tools make them, uses those. The ETag can then be
/// recomputed, which saves a second read.
fn split_into_ranges(size: u64, part_count: Option<u32>) -> Vec<Range<u64>> {
    let guess_part_bytes = |count: u32| {
        let bytes = size.div_ceil(count.into()).next_multiple_of(1 << 20);
        (bytes <= PUT_BYTES_MAX && size.div_ceil(bytes) == u64::from(count)).then_some(bytes)
    };
    let range_bytes = part_count
        .filter(|count| (1..=PARTS_MAX).contains(count))
        .and_then(guess_part_bytes)
        .unwrap_or_else(|| size.div_ceil(PARTS_MAX.into()).max(RANGE_BYTES));
    (0..size)
        .step_by(range_bytes as usize)
        .map(|start| start..size.min(start + range_bytes))
        .collect()
}

fn content_length(response: &Response) -> Result<u64, RemoteError> {
    let length = response
        .header("content-length")
        .and_then(|length| length.parse().ok());
    length.ok_or_else(|| {
        RemoteError::InvalidResponse("the Content-Length header is missing or invalid".to_owned())
    })
}

/// Reads the body of a second GET of the object. Fails unless its checksum equals `first_checksum`.
async fn verify_second_read(
    mut response: Response,
    first_checksum: &Checksum,
    limiter: &TransferLimiter,
) -> Result<(), ImportError> {
    let mut hasher = ChecksumHasher::new(first_checksum.kind);
    while let Some(chunk) = response.next_chunk().await? {
        hasher.update(&chunk);
        limiter.throttle(chunk.len()).await;
    }
    if hasher.finish().value != first_checksum.value {
        return Err(ImportError::Rejected(
            "two reads of the object from the source returned different data".to_owned(),
        ));
    }
    Ok(())
}

/// The ETag and checksums that the source reports for an object.
struct ExpectedDigests {
    etag: Option<ETag>,
    /// Whether the ETag is derived from the data's MD5, so that a mismatch means corruption.
    is_etag_md5: bool,
    checksums: Vec<Checksum>,
}

impl ExpectedDigests {
    /// Returns the checksum algorithms to compute: those that the source reports, or CRC-64/NVME
    /// (the default for a PUT) if it reports none.
    fn checksum_kinds(&self) -> Vec<ChecksumKind> {
        match self.checksums.is_empty() {
            true => vec![ChecksumKind::Crc64Nvme],
            false => self
                .checksums
                .iter()
                .map(|checksum| checksum.kind)
                .collect(),
        }
    }

    /// Compares the computed ETag and checksums with the source's, and fails on a mismatch. Returns
    /// `(checksums to store, is_verified)`. `is_verified` is false if the source has no comparable
    /// ETag or checksum.
    fn check_computed_digests(
        &self,
        computed_etag: ETag,
        mut computed_checksums: Vec<Checksum>,
    ) -> Result<(Vec<Checksum>, bool), ImportError> {
        let mismatch_error = |digest_name: &str| {
            ImportError::Rejected(format!(
                "the downloaded data does not match its {digest_name} at the source"
            ))
        };
        // The source's multipart ETag and composite checksums are comparable only if the object was
        // copied with the same parts.
        let has_same_part_count = self
            .etag
            .is_some_and(|expected| expected.parts == computed_etag.parts);
        let mut matching_checksums = Vec::new();
        for expected in &self.checksums {
            match computed_checksums.iter().find(|candidate| {
                (candidate.kind, &candidate.value) == (expected.kind, &expected.value)
            }) {
                Some(checksum) => matching_checksums.push(checksum.clone()),
                None if expected.parts.is_some() && expected.parts != computed_etag.parts => {}
                None => return Err(mismatch_error(checksum::name(expected.kind))),
            }
        }
        if !matching_checksums.is_empty() {
            return Ok((matching_checksums, true));
        }
        computed_checksums.truncate(1);
        match self.etag == Some(computed_etag) {
            true => Ok((computed_checksums, true)),
            false if self.is_etag_md5 && has_same_part_count => Err(ImportError::Rejected(
                "the downloaded data does not match its ETag at the source. If that ETag is no MD5, \
                 as after an append, import with --opaque-etags".to_owned())),
            false => Ok((computed_checksums, false)),
        }
    }
}

/// Feeds the body of a GET response from the source into a local PUT.
struct Download<'a> {
    /// `None` for an empty part.
    response: Option<Response>,
    size: u64,
    unread_chunk: Bytes,
    hashers: Option<MultiChecksumHasher>,
    limiter: &'a TransferLimiter,
    /// The source object, and the digests to verify once the whole body has been read. `None` when
    /// downloading a part, because parts are verified together after all have been copied.
    pending_verification: Option<(&'a SourceObject<'a>, ExpectedDigests)>,
    /// The actual cause of a failed download. It is kept here because the PUT sees only
    /// `SourceError::Truncated`.
    failure_cause: Option<ImportError>,
}

impl<'a> Download<'a> {
    fn new(
        response: Option<Response>,
        size: u64,
        checksum_kinds: Vec<ChecksumKind>,
        limiter: &'a TransferLimiter,
    ) -> Self {
        Self {
            response,
            size,
            unread_chunk: Bytes::new(),
            hashers: Some(MultiChecksumHasher::new(checksum_kinds)),
            limiter,
            pending_verification: None,
            failure_cause: None,
        }
    }

    fn record_failure(&mut self, error: impl Into<ImportError>) -> SourceError {
        self.failure_cause = Some(error.into());
        SourceError::Truncated
    }

    /// Receives the next chunk if the current one has been consumed. At the end of the body,
    /// `unread_chunk` stays empty.
    async fn fill_chunk(&mut self) -> Result<(), SourceError> {
        while self.unread_chunk.is_empty()
            && let Some(response) = &mut self.response
        {
            match response.next_chunk().await {
                Ok(Some(chunk)) => self.unread_chunk = chunk,
                Ok(None) => break,
                Err(error) => return Err(self.record_failure(error)),
            }
            self.limiter
                .throttle_and_count(self.unread_chunk.len())
                .await;
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl ObjectSource for Download<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        self.fill_chunk().await?;
        if self.unread_chunk.is_empty() {
            return Err(self.record_failure(RemoteError::InvalidResponse(
                "the object is shorter than its size in the source's listing".to_owned(),
            )));
        }
        let bytes = self
            .unread_chunk
            .split_to(self.unread_chunk.len().min(buffer.len()));
        buffer[..bytes.len()].copy_from_slice(&bytes);
        if let Some(hashers) = &mut self.hashers {
            hashers.update(&bytes);
        }
        Ok(bytes.len())
    }

    fn wants_md5(&self) -> bool {
        true
    }

    fn wants_crc64(&self) -> bool {
        self.hashers
            .as_ref()
            .is_some_and(MultiChecksumHasher::needs_crc64)
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        // Check that the body ends here. Reading to the end also returns the connection to the
        // pool.
        self.fill_chunk().await?;
        if !self.unread_chunk.is_empty() {
            return Err(self.record_failure(RemoteError::InvalidResponse(
                "the object is longer than its size in the source's listing".to_owned(),
            )));
        }
        let etag = digests
            .md5
            .map_or(digests.etag, |md5| ETag { md5, parts: None });
        let checksums = self
            .hashers
            .take()
            .map(|hashers| hashers.finish(&digests))
            .unwrap_or_default();
        let computed_summary = BodySummary { etag, checksums };
        let Some((source_object, expected_digests)) = self.pending_verification.take() else {
            return Ok(computed_summary);
        };
        let result = source_object
            .verify_object(computed_summary, &expected_digests, self.limiter)
            .await;
        result.map_err(|error| self.record_failure(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Endpoint;
    use std::io::{BufRead as _, BufReader, Write as _};

    /// Returns the response of a mock server that sends `body`.
    async fn mock_response(body: &'static str) -> Response {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(&stream).lines();
            while !lines.next().unwrap().unwrap().is_empty() {}
            let response_head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}", body.len());
            let response = format!("{response_head}\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).unwrap();
        });
        let endpoint = Endpoint::new(&url, "us-east-1", "key").unwrap();
        let client = RemoteClient::new(endpoint, "secret").unwrap();
        let request = client.request(Method::GET, "bucket", "key");
        request.send().await.unwrap()
    }

    #[tokio::test]
    async fn second_read_must_match_the_first() {
        let mut hasher = ChecksumHasher::new(ChecksumKind::Crc64Nvme);
        hasher.update(b"first");
        let checksum = hasher.finish();
        let limiter = TransferLimiter::new(None);
        let intact_result =
            verify_second_read(mock_response("first").await, &checksum, &limiter).await;
        assert!(intact_result.is_ok(), "{intact_result:?}");
        let corrupt_result =
            verify_second_read(mock_response("fjrst").await, &checksum, &limiter).await;
        assert!(matches!(corrupt_result, Err(ImportError::Rejected(_))));
    }

    #[test]
    fn data_is_verified_against_source_checksums_or_etag() {
        let make_etag = |byte, part_count| ETag {
            md5: [byte; 16],
            parts: part_count,
        };
        let make_crc32 = |byte| Checksum {
            kind: ChecksumKind::Crc32,
            value: vec![byte; 4],
            parts: None,
        };
        let verified = Some(true);
        let unverified = Some(false);
        for (source_etag, is_etag_md5, checksums, expected_outcome) in [
            (make_etag(1, None), true, vec![], verified),
            (make_etag(2, None), true, vec![], None),
            (make_etag(2, None), false, vec![], unverified),
            (make_etag(2, Some(3)), true, vec![], unverified),
            (make_etag(2, None), true, vec![make_crc32(1)], verified),
            (make_etag(1, None), true, vec![make_crc32(2)], None),
        ] {
            let expected_digests = ExpectedDigests {
                etag: Some(source_etag),
                is_etag_md5,
                checksums,
            };
            let outcome = expected_digests
                .check_computed_digests(make_etag(1, None), vec![make_crc32(1)])
                .ok()
                .map(|(_, is_verified)| is_verified);
            assert_eq!(outcome, expected_outcome, "{source_etag} {is_etag_md5}");
        }
    }

    #[test]
    fn large_objects_are_split_at_their_likely_part_boundaries() {
        let ranges = split_into_ranges((6 << 30) + 5, Some(385));
        assert_eq!((ranges.len(), &ranges[0]), (385, &(0..16 << 20)));
        assert_eq!(ranges[384], 6 << 30..(6 << 30) + 5);
        for part_count in [None, Some(1), Some(9999)] {
            assert_eq!(split_into_ranges(6 << 30, part_count).len(), 24);
        }
        assert_eq!(split_into_ranges(5 << 40, None).len(), 10_000);
    }
}

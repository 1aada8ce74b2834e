//! Multipart uploads: create, list parts, complete and abort. The PUT pipeline stores the parts.

use crate::checksum::{combine_part_checksums, multipart_etag, name};
use crate::encryption::request_headers::KMS_KEY_ID_HEADER;
use crate::encryption::{WriteEncryption, response_headers};
use crate::identity::VersionIdentity;
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{Authorize, AuthorizedBucket, WriteError};
use crate::{Backend, GroupSelector, OpError, attributes, condition_keys, now_ms, reading};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_metadata_client::api::index::{EventKind, IndexSuccess};
use tenfour_metadata_client::api::{
    IndexCommand, Part, Precondition, UploadPartsPage, UploadView, queries,
};
use tenfour_types::level::OBJECT_VERSIONING_LEVEL;
use tenfour_types::limits::{OBJECT_BYTES_MAX, PART_BYTES_MIN, PARTS_MAX};
use tenfour_types::{
    Body, Checksum, ChecksumKind, CommandId, ETag, Encryption, Headers, LeaseId, Manifest,
    ObjectKey, PartRef, UploadId, VersionId,
};

/// The checksum setting for a multipart upload whose client specifies none: a full-object
/// CRC-64/NVME. The tuple is `(algorithm, is_full_object)`.
pub const DEFAULT_CHECKSUM_SETTING: (ChecksumKind, bool) = (ChecksumKind::Crc64Nvme, true);
/// Number of parts fetched per query.
const PARTS_PAGE_SIZE: u32 = 1000;

/// Creates a multipart upload.
#[inline(never)]
pub fn create<'a>(
    backend: &'a dyn Backend,
    access_request: &'a AccessRequest,
    key: &'a ObjectKey,
    mut headers: Headers,
    write_encryption: &'a WriteEncryption,
    checksum_setting: Option<(ChecksumKind, bool)>,
) -> BoxFuture<'a, Result<UploadId, OpError>> {
    Box::pin(async move {
        write_encryption.add_to_headers(&mut headers);
        attributes::check_feature_level(&headers, backend.feature_level())
            .map_err(|error| OpError::InsufficientFeatureLevel(error.to_string()))?;
        let last_command_id = Mutex::new(None);
        let created_ms = now_ms();
        // Record the initiator even if the bucket has ACLs disabled, because the initiator may list the
        // parts and abort the upload. The initiator is stored in the owner attribute of the future
        // object. If ACLs are disabled, that attribute is dropped when the upload completes.
        let initiator_id = access_request
            .writer(&backend.config())
            .filter(|_| backend.feature_level() >= OBJECT_VERSIONING_LEVEL);
        let build_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
            *last_command_id.lock() = Some(command_id);
            let mut headers = headers.clone();
            // The object is owned by the upload's initiator, regardless of who completes it.
            let non_owner_initiator_id = initiator_id
                .as_deref()
                .filter(|initiator_id| *initiator_id != bucket.owner);
            attributes::set_owner_if_absent(
                &mut headers,
                bucket.writer_id.as_deref().or(non_owner_initiator_id),
            );
            IndexCommand::CreateUpload {
                bucket: bucket.id,
                key: key.clone(),
                headers,
                checksum: checksum_setting,
                created_ms,
            }
        };
        let authorizer = write_encryption.wrap_authorizer(access_request);
        let result = backend.commit(&authorizer, key, &build_command).await;
        result.map_err(|error| {
            if authorizer.has_encryption_changed() {
                WriteError::EncryptionChanged.into()
            } else {
                error
            }
        })?;
        let command_id = last_command_id.lock().take();
        command_id
            .map(UploadId)
            .ok_or_else(|| OpError::unexpected_response("CreateUpload"))
    })
}

/// Returns one page of an upload's parts.
pub async fn list_parts(
    backend: &dyn Backend,
    authorizer: &dyn Authorize,
    key: &ObjectKey,
    upload: UploadId,
    part_number_marker: u32,
    limit: u32,
) -> Result<UploadPartsPage, OpError> {
    let build_query = |bucket: &AuthorizedBucket| queries::Parts {
        bucket: bucket.id,
        key: key.clone(),
        upload,
        after_part_number: part_number_marker,
        limit,
    };
    let page = crate::query(backend, authorizer, GroupSelector::ForKey(key), build_query).await?;
    page.ok_or(OpError::NoSuchUpload)
}

/// Adds the upload's initiator and encryption settings to `access_request`, unless the request is
/// already allowed without them.
///
/// A policy that requires encryption also applies to part uploads. But only CreateMultipartUpload
/// carries the encryption headers, so for a part they are taken from the stored upload.
pub async fn with_upload_context(
    backend: &dyn Backend,
    access_request: AccessRequest,
    key: &str,
    upload_id_text: &str,
) -> AccessRequest {
    if access_request.is_allowed(&backend.config()) {
        return access_request;
    }
    let (Ok(key), Ok(upload_id)) = (ObjectKey::new(key), upload_id_text.parse()) else {
        return access_request;
    };
    let list_result = list_parts(
        backend,
        &LookupAuthorizer(&access_request),
        &key,
        upload_id,
        0,
        1,
    )
    .await;
    let upload_headers = list_result
        .map(|page| page.upload.headers)
        .unwrap_or_default();
    let encryption_headers = response_headers::for_object(
        attributes::parse_encryption_header(&upload_headers).as_ref(),
        None,
    );
    let get_header = |name: &str| match attributes::kms_key_name(&upload_headers) {
        Some(key_name) if name == KMS_KEY_ID_HEADER => Some(key_name),
        _ => encryption_headers
            .iter()
            .find(|(header_name, _)| *header_name == name)
            .map(|(_, value)| value.as_str()),
    };
    access_request
        .with_condition_keys(condition_keys::from_headers(get_header))
        .with_upload_initiator(initiator_id_from_headers(&upload_headers))
}

/// Returns the canonical id of the initiator recorded in an upload's headers. `None` means the
/// bucket's owner.
pub fn initiator_id_from_headers(headers: &Headers) -> Option<String> {
    attributes::split_attributes(headers.clone())
        .1
        .owner()
        .map(str::to_owned)
}

/// Returns the checksum algorithm that a part must use. All parts use the upload's algorithm, so
/// that the object's checksum can be derived from theirs. Fails if `requested_kind` differs from
/// the algorithm chosen when the upload was created.
pub fn part_checksum_kind(
    upload: &UploadView,
    requested_kind: Option<ChecksumKind>,
) -> Result<ChecksumKind, OpError> {
    match (upload.checksum, requested_kind) {
        (Some((upload_kind, _)), Some(requested_kind)) if requested_kind != upload_kind => {
            let upload_kind_name = name(upload_kind);
            let requested_kind_name = name(requested_kind);
            Err(OpError::InvalidRequest(format!(
                "Checksum Type mismatch occurred, expected checksum Type: {upload_kind_name}, actual checksum \
                 Type: {requested_kind_name}"
            )))
        }
        (upload_checksum, _) => Ok(upload_checksum.unwrap_or(DEFAULT_CHECKSUM_SETTING).0),
    }
}

/// Aborts an upload, and frees its parts.
pub async fn abort(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    upload: UploadId,
) -> Result<(), OpError> {
    let build_command = |bucket: &AuthorizedBucket, _: CommandId| IndexCommand::AbortUpload {
        bucket: bucket.id,
        key: key.clone(),
        upload,
    };
    backend
        .commit(access_request, key, &build_command)
        .await
        .map(drop)
}

/// A part as listed in CompleteMultipartUpload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedPart {
    /// Part number, from 1 to 10,000.
    pub number: u32,
    /// `None` if the client's ETag is malformed, and so matches no part.
    pub etag: Option<ETag>,
    /// The checksums that the client supplied, if any.
    pub checksums: Vec<Checksum>,
}

/// The parameters of CompleteMultipartUpload.
#[derive(Debug, Clone, Default)]
pub struct CompleteUploadRequest {
    /// The parts, in ascending order.
    pub parts: Vec<ListedPart>,
    /// Condition on the existing object.
    pub precondition: Precondition,
    /// Checksum of the whole object.
    pub expected_checksum: Option<Checksum>,
    /// Whether the checksum is full-object rather than composite.
    pub is_full_object_checksum: Option<bool>,
    /// Size of the whole object, in bytes.
    pub expected_size: Option<u64>,
}

/// The result of a completed upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompletedUpload {
    pub etag: ETag,
    /// `None` if the upload had already been completed.
    pub checksum: Option<Checksum>,
    /// Set if the bucket is versioned.
    pub version_id: Option<VersionId>,
    pub encryption: Option<Box<Encryption>>,
}

/// Completes an upload. This operation is idempotent. If the upload's encryption key cannot be
/// used, the call fails and leaves the upload unchanged.
#[inline(never)]
pub fn complete<'a>(
    backend: &'a dyn Backend,
    access_request: &'a AccessRequest,
    key: &'a ObjectKey,
    upload_id: UploadId,
    completion: &'a CompleteUploadRequest,
) -> BoxFuture<'a, Result<CompletedUpload, OpError>> {
    Box::pin(async move {
        check_part_count_and_order(&completion.parts)?;
        let access_request = reading::with_precondition_permission(
            backend,
            access_request,
            key,
            &completion.precondition,
        )
        .await?;
        let access_request = &access_request.with_event_kind(EventKind::Complete);
        let manifest = match fetch_all_parts(backend, access_request, key, upload_id).await {
            Ok((upload, stored_parts)) => {
                let manifest = build_manifest(&upload, &stored_parts, completion)?;
                backend
                    .check_quota_for_completion(access_request, key)
                    .await?;
                manifest
            }
            // An earlier request may have completed the upload. Send the command anyway. If the upload
            // was completed, the metadata service returns the original result.
            Err(OpError::NoSuchUpload) => placeholder_manifest(upload_id, completion),
            Err(error) => return Err(error),
        };
        let (headers, attributes) = attributes::split_attributes(manifest.headers.clone());
        let write_encryption = WriteEncryption::for_completion(
            backend,
            access_request,
            attributes.encryption.as_deref(),
        )
        .await?;
        let copied_version_identity = VersionIdentity::from_headers(&headers);
        // Set by `build_command`, so that it reflects the bucket settings that the last commit attempt
        // used.
        let is_bucket_versioned = AtomicBool::new(false);
        let build_command = |bucket: &AuthorizedBucket, completion_command_id: CommandId| {
            is_bucket_versioned.store(bucket.is_versioned(), Ordering::Relaxed);
            let manifest = Manifest {
                version: completion_command_id,
                headers: headers.clone(),
                ..manifest.clone()
            };
            if let Some(copied_version_identity) = &copied_version_identity {
                return copied_version_identity.build_insert_command(
                    bucket,
                    key.clone(),
                    manifest,
                    attributes.clone(),
                    Vec::new(),
                );
            }
            let new_version =
                bucket.new_version_params(key, attributes.clone(), manifest.modified_ms);
            let bucket = bucket.id;
            let key = key.clone();
            let precondition = completion.precondition.clone();
            match new_version {
                None => IndexCommand::CompleteUpload {
                    bucket,
                    key,
                    upload: upload_id,
                    precondition,
                    manifest,
                },
                Some(new_version) => IndexCommand::CompleteVersionedUpload {
                    bucket,
                    key,
                    upload: upload_id,
                    precondition,
                    manifest,
                    new_version,
                },
            }
        };
        let authorizer = write_encryption.wrap_authorizer(access_request);
        let commit_result = backend.commit(&authorizer, key, &build_command).await;
        let commit_success = commit_result.map_err(|error| {
            if authorizer.has_encryption_changed() {
                WriteError::EncryptionChanged.into()
            } else {
                error
            }
        })?;
        let (etag, committed_version_id) = match commit_success {
            IndexSuccess::Completed { etag, .. } => (etag, None),
            IndexSuccess::CompletedVersion {
                etag, version_id, ..
            } => (etag, Some(version_id)),
            _ => return Err(OpError::unexpected_response("CompleteUpload")),
        };
        let version_id = committed_version_id.filter(|_| is_bucket_versioned.into_inner());
        let checksum = manifest.checksums.into_iter().next();
        let encryption = attributes.encryption;
        Ok(CompletedUpload {
            etag,
            checksum,
            version_id,
            encryption,
        })
    })
}

fn check_part_count_and_order(parts: &[ListedPart]) -> Result<(), OpError> {
    if parts.is_empty() || parts.len() > PARTS_MAX as usize {
        return Err(OpError::InvalidRequest(
            "You must specify at least one part, and at most 10,000.".into(),
        ));
    }
    let is_ascending = parts
        .windows(2)
        .all(|pair| matches!(pair, [a, b] if a.number < b.number));
    if is_ascending {
        Ok(())
    } else {
        Err(OpError::InvalidPartOrder)
    }
}

async fn fetch_all_parts(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    upload_id: UploadId,
) -> Result<(UploadView, BTreeMap<u32, Part>), OpError> {
    let mut parts_by_number = BTreeMap::new();
    loop {
        let part_number_marker = parts_by_number
            .last_key_value()
            .map_or(0, |(&number, _)| number);
        let page = list_parts(
            backend,
            access_request,
            key,
            upload_id,
            part_number_marker,
            PARTS_PAGE_SIZE,
        )
        .await?;
        let has_more = page.has_more && !page.parts.is_empty();
        parts_by_number.extend(page.parts.into_iter().map(|part| (part.number, part)));
        if !has_more {
            return Ok((page.upload, parts_by_number));
        }
    }
}

/// Validates the client's part list, size and checksum, and builds the object's manifest.
fn build_manifest(
    upload: &UploadView,
    stored_parts: &BTreeMap<u32, Part>,
    completion: &CompleteUploadRequest,
) -> Result<Manifest, OpError> {
    let mut parts = Vec::with_capacity(completion.parts.len());
    for listed_part in &completion.parts {
        let part = stored_parts
            .get(&listed_part.number)
            .filter(|part| part_matches(listed_part, part));
        parts.push(part.ok_or(OpError::InvalidPart(listed_part.number))?);
    }
    if let Some(undersized_part) = parts
        .iter()
        .rev()
        .skip(1)
        .find(|part| part.size < PART_BYTES_MIN)
    {
        return Err(OpError::PartTooSmall(undersized_part.number));
    }
    let size = parts
        .iter()
        .fold(0_u64, |sum, part| sum.saturating_add(part.size));
    if size > OBJECT_BYTES_MAX {
        return Err(OpError::ObjectTooLarge);
    }
    if completion
        .expected_size
        .is_some_and(|declared_size| declared_size != size)
    {
        return Err(OpError::InvalidRequest(
            "The provided 'x-amz-mp-object-size' header does not match the parts.".into(),
        ));
    }
    let checksum = derive_object_checksum(upload, &parts, completion)?;
    let to_part_ref = |part: &&Part| PartRef {
        number: part.number,
        version: part.command_id,
        bytes: part.size,
    };
    Ok(Manifest {
        version: PLACEHOLDER_COMMAND_ID,
        size,
        etag: multipart_etag(parts.iter().map(|part| part.etag)),
        modified_ms: now_ms(),
        checksums: checksum.into_iter().collect(),
        headers: upload.headers.clone(),
        body: Body::Parts {
            upload: upload.upload,
            parts: parts.iter().map(to_part_ref).collect(),
        },
    })
}

const PLACEHOLDER_COMMAND_ID: CommandId = CommandId {
    lease: LeaseId(0),
    sequence: 0,
};

fn part_matches(listed_part: &ListedPart, stored_part: &Part) -> bool {
    let checksum_matches = |declared_checksum: &Checksum| match stored_part
        .checksums
        .iter()
        .find(|checksum| checksum.kind == declared_checksum.kind)
    {
        Some(checksum) => checksum == declared_checksum,
        None => false,
    };
    listed_part.etag == Some(stored_part.etag) && listed_part.checksums.iter().all(checksum_matches)
}

/// Derives the object's checksum from its parts, and verifies it against the checksum that the
/// client declared.
fn derive_object_checksum(
    upload: &UploadView,
    parts: &[&Part],
    completion: &CompleteUploadRequest,
) -> Result<Option<Checksum>, OpError> {
    let (kind, is_full_object_checksum) = upload.checksum.unwrap_or(DEFAULT_CHECKSUM_SETTING);
    if completion
        .is_full_object_checksum
        .is_some_and(|declared_full_object| declared_full_object != is_full_object_checksum)
    {
        let message = "The x-amz-checksum-type of CompleteMultipartUpload does not match that of \
             CreateMultipartUpload.";
        return Err(OpError::InvalidRequest(message.into()));
    }
    let find_checksum = |part: &&Part| {
        part.checksums
            .iter()
            .find(|checksum| checksum.kind == kind)
            .cloned()
    };
    let part_checksums: Vec<(u64, Option<Checksum>)> = parts
        .iter()
        .map(|part| (part.size, find_checksum(part)))
        .collect();
    let part_checksums: Vec<(u64, Option<&Checksum>)> = part_checksums
        .iter()
        .map(|(size, checksum)| (*size, checksum.as_ref()))
        .collect();
    let object_checksum = combine_part_checksums(kind, is_full_object_checksum, &part_checksums);
    match (&completion.expected_checksum, &object_checksum) {
        (None, _) => Ok(object_checksum),
        (Some(declared_checksum), Some(object_checksum))
            if declared_checksum.kind == object_checksum.kind
                && declared_checksum.value == object_checksum.value =>
        {
            Ok(Some(object_checksum.clone()))
        }
        (Some(declared_checksum), _) => {
            Err(OpError::ChecksumMismatch(name(declared_checksum.kind)))
        }
    }
}

/// Builds a placeholder manifest for completing an upload that was not found. If the upload is
/// already complete, the command then returns the original result. The metadata service never
/// stores this manifest.
fn placeholder_manifest(upload: UploadId, completion: &CompleteUploadRequest) -> Manifest {
    let parts = completion.parts.iter();
    Manifest {
        version: PLACEHOLDER_COMMAND_ID,
        size: 0,
        etag: multipart_etag(parts.clone().filter_map(|part| part.etag)),
        modified_ms: now_ms(),
        checksums: Vec::new(),
        headers: Headers::default(),
        body: Body::Parts {
            upload,
            parts: parts
                .map(|part| PartRef {
                    number: part.number,
                    version: PLACEHOLDER_COMMAND_ID,
                    bytes: 0,
                })
                .collect(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::ChecksumHasher;

    const UPLOAD_ID: UploadId = UploadId(CommandId {
        lease: LeaseId(1),
        sequence: 7,
    });

    fn make_part(number: u32, content: &[u8], claimed_size: u64) -> Part {
        let compute_checksum = |kind| {
            let mut hasher = ChecksumHasher::new(kind);
            hasher.update(content);
            hasher.finish()
        };
        let checksums = [ChecksumKind::Crc64Nvme, ChecksumKind::Sha1]
            .map(compute_checksum)
            .to_vec();
        let etag = ETag {
            md5: <md5::Md5 as md5::Digest>::digest(content).into(),
            parts: None,
        };
        let command_id = CommandId {
            lease: LeaseId(1),
            sequence: u64::from(number),
        };
        Part {
            number,
            command_id,
            size: claimed_size,
            etag,
            checksums,
            modified_ms: 0,
            extents: Vec::new(),
        }
    }

    fn upload_view_with(checksum_setting: Option<(ChecksumKind, bool)>) -> UploadView {
        UploadView {
            key: "k".into(),
            upload: UPLOAD_ID,
            created_ms: 0,
            checksum: checksum_setting,
            headers: Headers::default(),
        }
    }

    fn to_listed_part(part: &Part) -> ListedPart {
        ListedPart {
            number: part.number,
            etag: Some(part.etag),
            checksums: Vec::new(),
        }
    }

    fn validate_and_build(
        parts: &[Part],
        completion: &CompleteUploadRequest,
        checksum_setting: Option<(ChecksumKind, bool)>,
    ) -> Result<Manifest, String> {
        let stored_parts = parts
            .iter()
            .map(|part| (part.number, part.clone()))
            .collect();
        check_part_count_and_order(&completion.parts)
            .and_then(|()| {
                build_manifest(
                    &upload_view_with(checksum_setting),
                    &stored_parts,
                    completion,
                )
            })
            .map_err(|error| error.to_string())
    }

    #[test]
    fn manifest_combines_size_etag_and_checksum_of_parts() {
        let parts = [make_part(1, b"a", PART_BYTES_MIN), make_part(3, b"b", 5)];
        let completion = CompleteUploadRequest {
            parts: parts.iter().map(to_listed_part).collect(),
            ..CompleteUploadRequest::default()
        };
        let manifest = validate_and_build(&parts, &completion, None).unwrap();
        assert_eq!(
            (manifest.size, manifest.etag.parts),
            (PART_BYTES_MIN + 5, Some(2))
        );
        assert_eq!(manifest.checksums.len(), 1);
        assert_eq!(manifest.checksums[0].parts, None);
        let composite_manifest =
            validate_and_build(&parts, &completion, Some((ChecksumKind::Sha1, false))).unwrap();
        assert_eq!(composite_manifest.checksums[0].parts, Some(2));
    }

    #[test]
    fn invalid_part_lists_are_rejected() {
        let parts = [
            make_part(1, b"a", PART_BYTES_MIN - 1),
            make_part(2, b"b", 5),
        ];
        let listed_parts: Vec<ListedPart> = parts.iter().map(to_listed_part).collect();
        let completion_with = |parts: Vec<ListedPart>| CompleteUploadRequest {
            parts,
            ..CompleteUploadRequest::default()
        };
        assert_eq!(
            validate_and_build(&parts, &completion_with(listed_parts.clone()), None).unwrap_err(),
            "part 1 is too small"
        );
        assert!(
            validate_and_build(
                &parts,
                &completion_with(vec![listed_parts[0].clone()]),
                None
            )
            .is_ok()
        );
        assert_eq!(
            validate_and_build(
                &parts,
                &completion_with(vec![listed_parts[1].clone(), listed_parts[0].clone()]),
                None
            )
            .unwrap_err(),
            OpError::InvalidPartOrder.to_string()
        );
        assert_eq!(
            validate_and_build(
                &parts,
                &completion_with(vec![listed_parts[0].clone(), listed_parts[0].clone()]),
                None
            )
            .unwrap_err(),
            OpError::InvalidPartOrder.to_string()
        );
        let wrong_etag_part = ListedPart {
            etag: Some(parts[0].etag),
            ..listed_parts[1].clone()
        };
        assert_eq!(
            validate_and_build(&parts, &completion_with(vec![wrong_etag_part]), None).unwrap_err(),
            OpError::InvalidPart(2).to_string()
        );
        let missing_part = ListedPart {
            number: 9,
            ..listed_parts[0].clone()
        };
        assert_eq!(
            validate_and_build(&parts, &completion_with(vec![missing_part]), None).unwrap_err(),
            OpError::InvalidPart(9).to_string()
        );
        let wrong_checksum_part = ListedPart {
            checksums: parts[1].checksums.clone(),
            ..listed_parts[0].clone()
        };
        assert_eq!(
            validate_and_build(&parts, &completion_with(vec![wrong_checksum_part]), None)
                .unwrap_err(),
            OpError::InvalidPart(1).to_string()
        );
        assert!(validate_and_build(&parts, &completion_with(Vec::new()), None).is_err());
    }

    #[test]
    fn declared_size_and_checksum_are_verified() {
        let parts = [make_part(1, b"a", PART_BYTES_MIN), make_part(2, b"b", 5)];
        let base_completion = CompleteUploadRequest {
            parts: parts.iter().map(to_listed_part).collect(),
            ..CompleteUploadRequest::default()
        };
        let object_checksum = validate_and_build(&parts, &base_completion, None)
            .unwrap()
            .checksums
            .remove(0);
        let valid_completion = CompleteUploadRequest {
            expected_checksum: Some(object_checksum.clone()),
            expected_size: Some(PART_BYTES_MIN + 5),
            ..base_completion.clone()
        };
        assert!(validate_and_build(&parts, &valid_completion, None).is_ok());
        let wrong_checksum = Checksum {
            value: vec![0; 8],
            ..object_checksum
        };
        assert!(
            validate_and_build(
                &parts,
                &CompleteUploadRequest {
                    expected_checksum: Some(wrong_checksum),
                    ..base_completion.clone()
                },
                None
            )
            .is_err()
        );
        assert!(
            validate_and_build(
                &parts,
                &CompleteUploadRequest {
                    expected_size: Some(1),
                    ..base_completion.clone()
                },
                None
            )
            .is_err()
        );
        assert!(
            validate_and_build(
                &parts,
                &CompleteUploadRequest {
                    is_full_object_checksum: Some(false),
                    ..base_completion
                },
                None
            )
            .is_err()
        );
    }
}

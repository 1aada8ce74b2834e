//! Handlers for PutObject, DeleteObject, DeleteObjects and CopyObject.

use super::encryption::to_header_map;
use super::listings::none_if_empty;
use super::operations::{
    DEFAULT_CHECKSUM_KIND, Operations, extract_access_request, extract_requester, header,
};
use super::retention::require_checksum;
use super::translate::{self, ChecksumFields, etag_to_dto, timestamp_to_dto};
use crate::body::expected::{ExpectedDigests, reject_transient_checksums};
use crate::errors::{self, HandlerResult, Rejection};
use crate::query::percent_encode;
use crate::request::auth::parse_bucket_name;
use crate::request::headers::{extract_stored_headers, joined_header_values, requested_acl};
use crate::request::normalize::canonical_headers;
use crate::response::headers;
use crate::response::xml::echo_if_valid_xml;
use hyper::HeaderMap;
use s3s::dto::{
    CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopySource, DeleteObjectInput,
    DeleteObjectOutput, DeleteObjectsInput, DeleteObjectsOutput, DeletedObject, MetadataDirective,
    ObjectIdentifier, PutObjectInput, PutObjectOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_access::acl_request::RequestedAcl;
use tenfour_metadata_client::api::Precondition;
use tenfour_metadata_client::api::index::DeleteConditions;
use tenfour_metadata_client::api::index::replication::ReplicationStatus;
use tenfour_ops::append::AppendRequest;
use tenfour_ops::copy::{CopySourceSpec, CopyTarget, with_source_tags};
use tenfour_ops::delete::{self, DeleteOutcome, DeleteRequest};
use tenfour_ops::encryption::request_headers::SOURCE_SSE_C_HEADERS;
use tenfour_ops::encryption::{WriteEncryption, bucket_default};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{AccessError, Authorize as _, ReadRange, WriteDestination};
use tenfour_ops::{OpError, actions, attributes, condition_keys, reading, retention};
use tenfour_types::append::{OFFSET_HEADER, WRITER_HEADER};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{Attributes, Manifest};

impl Operations {
    pub(super) async fn on_put_object(
        &self,
        request: S3Request<PutObjectInput>,
    ) -> HandlerResult<PutObjectOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let _permit = self.acquire_anonymous_upload_permit(&access_request)?;
        let mut object_headers = extract_stored_headers(canonical_headers(&request))?;
        if attributes::requests_object_lock(&object_headers) {
            require_checksum(&request.headers)?;
        }
        retention::validate_lock_headers(&*self.backend, &access_request, &object_headers).await?;
        self.add_acl_to_stored_headers(
            &access_request,
            canonical_headers(&request),
            &mut object_headers,
        )
        .await?;
        let requested_encryption =
            self.parse_requested_encryption(&request.extensions, canonical_headers(&request))?;
        let key = translate::parse_key(&request.input.key)?;
        let append_request = parse_append_request(canonical_headers(&request))?;
        let write_encryption = if let Some(append_request) = append_request {
            if requested_acl(canonical_headers(&request))? != RequestedAcl::Unspecified {
                attributes::mark_acl_as_explicit(&mut object_headers);
            }
            WriteEncryption::for_append(
                &*self.backend,
                &access_request,
                &key,
                append_request,
                requested_encryption,
            )
            .await
        } else {
            WriteEncryption::new(&*self.backend, &access_request, requested_encryption).await
        }?;
        write_encryption.add_to_headers(&mut object_headers);
        if let Some(replica_identity) = self
            .checked_replica_identity(&request.extensions, &access_request, &request.input.key)
            .await?
        {
            replica_identity.add_to_headers(&mut object_headers);
        }
        let precondition = translate::parse_write_precondition(
            request.input.if_match.as_ref(),
            request.input.if_none_match.as_ref(),
        )?;
        let write_access_request = reading::with_precondition_permission(
            &*self.backend,
            &access_request,
            &key,
            &precondition,
        )
        .await?;
        let destination = match append_request {
            Some(request) => WriteDestination::Append {
                key: key.clone(),
                headers: object_headers,
                precondition,
                request,
            },
            None => WriteDestination::Object {
                key: key.clone(),
                headers: object_headers,
                precondition,
            },
        };
        let default_checksum_kinds = if has_checksum_header(&request.headers) {
            &[][..]
        } else {
            &[DEFAULT_CHECKSUM_KIND]
        };
        let (put_result, mut response_headers) = self
            .store_body(
                &request,
                &write_access_request,
                (destination, &write_encryption),
                default_checksum_kinds,
            )
            .await?;
        response_headers.extend(to_header_map(write_encryption.response_headers()));
        if append_request.is_some() {
            // Lifecycle rules go by the whole object's size and tags.
            response_headers.extend(
                self.look_up_expiration_headers(&write_access_request, &key)
                    .await,
            );
        } else {
            self.add_expiration_header_for_put(
                &mut response_headers,
                &write_access_request,
                &request,
                put_result.modified_ms,
            );
        }
        let checksum_fields = ChecksumFields::new(&put_result.summary.checksums);
        let output = PutObjectOutput {
            e_tag: Some(etag_to_dto(put_result.summary.etag)),
            checksum_crc32: checksum_fields.crc32,
            checksum_crc32c: checksum_fields.crc32c,
            checksum_crc64nvme: checksum_fields.crc64nvme,
            checksum_sha1: checksum_fields.sha1,
            checksum_sha256: checksum_fields.sha256,
            checksum_type: checksum_fields
                .checksum_type
                .filter(|_| append_request.is_none()),
            version_id: put_result.version_id.map(|id| id.to_string()),
            size: append_request.map(|_| put_result.size.cast_signed()),
            ..PutObjectOutput::default()
        };
        Ok(S3Response::with_headers(output, response_headers))
    }

    pub(super) async fn on_delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> HandlerResult<DeleteObjectOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        if let Some(replica_identity) = self
            .checked_replica_identity(&request.extensions, &access_request, &input.key)
            .await?
        {
            let key = translate::parse_key(&input.key)?;
            let commit_result = replica_identity
                .commit_delete_marker(&*self.backend, &access_request, &key)
                .await;
            return Ok(S3Response::new(DeleteObjectOutput {
                delete_marker: Some(true),
                version_id: Some(commit_result?),
                ..DeleteObjectOutput::default()
            }));
        }
        let delete_request = DeleteRequest {
            key: translate::parse_key(&input.key)?,
            version: translate::parse_version_id(input.version_id.as_deref())?,
            conditions: DeleteConditions {
                precondition: translate::parse_write_precondition(input.if_match.as_ref(), None)?,
                modified_s: input
                    .if_match_last_modified_time
                    .map(translate::time_condition_to_seconds),
                size: input.if_match_size.map(translate::size_condition_to_bytes),
                ..DeleteConditions::default()
            },
            bypass_governance: input.bypass_governance_retention == Some(true),
        };
        let delete_outcome =
            delete::delete_one(&*self.backend, &access_request, &delete_request).await?;
        Ok(S3Response::new(DeleteObjectOutput {
            delete_marker: delete_outcome.is_delete_marker.then_some(true),
            version_id: delete_outcome
                .version_id
                .map(|id| id.to_string())
                .or(input.version_id),
            ..DeleteObjectOutput::default()
        }))
    }

    pub(super) async fn on_delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> HandlerResult<DeleteObjectsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let object_identifiers = request.input.delete.objects;
        let is_quiet = request.input.delete.quiet == Some(true);
        if object_identifiers.is_empty() || object_identifiers.len() > LIST_KEYS_MAX {
            let message = "The XML you provided was not well-formed: a DeleteObjects request must list 1 to 1,000 objects.";
            return Err(errors::rejection(S3ErrorCode::MalformedXML, message));
        }
        let bypass_governance = request.input.bypass_governance_retention == Some(true);
        let mut deleted_objects = Vec::new();
        let mut failures = Vec::new();
        let mut pending_deletions = Vec::new();
        for identifier in object_identifiers {
            match parse_delete_request(&identifier, bypass_governance) {
                Ok(_)
                    if access_request.requester().is_anonymous()
                        && !self
                            .is_delete_allowed_by_cached_config(&access_request, &identifier) =>
                {
                    failures.push(to_delete_error(&identifier, AccessError::Denied.into()));
                }
                Ok(delete_request) => pending_deletions.push((delete_request, identifier)),
                Err(rejection) => failures.push(to_delete_error(&identifier, rejection)),
            }
        }
        if access_request.requester().is_anonymous() && pending_deletions.is_empty() {
            return Err(AccessError::Denied.into());
        }
        let delete_requests = pending_deletions
            .iter()
            .map(|(delete_request, _)| delete_request.clone())
            .collect();
        let delete_results =
            delete::delete_many(&*self.backend, &access_request, delete_requests).await;
        for ((_, identifier), delete_result) in pending_deletions.into_iter().zip(delete_results) {
            match delete_result {
                Ok(_) if is_quiet => {}
                Ok(outcome) => deleted_objects.push(to_deleted_object(identifier, outcome)),
                Err(error) => failures.push(to_delete_error(&identifier, error.into())),
            }
        }

        Ok(S3Response::new(DeleteObjectsOutput {
            deleted: none_if_empty(deleted_objects),
            errors: none_if_empty(failures),
            request_charged: None,
        }))
    }

    pub(super) async fn on_copy_object(
        &self,
        request: S3Request<CopyObjectInput>,
    ) -> HandlerResult<CopyObjectOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        reject_transient_checksums(&request.headers)?;
        let input = &request.input;
        let key = translate::parse_key(&input.key)?;
        let source_conditions = translate::parse_read_conditions(
            input.copy_source_if_match.as_ref(),
            input.copy_source_if_none_match.as_ref(),
            input.copy_source_if_modified_since.clone(),
            input.copy_source_if_unmodified_since.clone(),
        );
        let source_customer_key = self.parse_customer_key(&request, SOURCE_SSE_C_HEADERS)?;
        let copy_source = CopySourceSpec {
            conditions: source_conditions,
            customer_key: source_customer_key,
            ..parse_copy_source(&request, &input.copy_source)?
        };
        let requested_encryption =
            self.parse_requested_encryption(&request.extensions, canonical_headers(&request))?;
        let replaces_metadata = match input
            .metadata_directive
            .as_ref()
            .map(MetadataDirective::as_str)
        {
            None | Some(MetadataDirective::COPY) => false,
            Some(MetadataDirective::REPLACE) => true,
            Some(_) => {
                return Err(errors::invalid_argument("Unknown metadata directive."));
            }
        };
        let replaces_tags = match header(&request, "x-amz-tagging-directive") {
            None | Some("COPY") => false,
            Some("REPLACE") => true,
            Some(_) => {
                return Err(errors::invalid_argument("Unknown tagging directive."));
            }
        };
        let has_changes = replaces_metadata
            || replaces_tags
            || input.storage_class.is_some()
            || copy_source.version.is_some();
        let has_changes =
            has_changes || requested_encryption.is_some() || input.checksum_algorithm.is_some();
        let is_self_copy = copy_source.key == key
            && copy_source.read_access_request.bucket() == access_request.bucket();
        // As in S3, reject a copy of an object onto itself that changes nothing, unless the bucket
        // has default encryption.
        if !has_changes
            && is_self_copy
            && self
                .get_setting(&access_request, bucket_default::DOCUMENT_NAME)
                .await?
                .is_none()
        {
            let message = "This copy request is illegal because it is trying to copy an object to itself \
                 without changing the object's metadata, storage class, website redirect location \
                 or encryption attributes.";
            return Err(errors::invalid_request(message));
        }
        let precondition = translate::precondition_from_headers(&request.headers)?;
        let source_tags = if replaces_tags {
            None
        } else {
            Some(copy_source.fetch_tags(&*self.backend).await)
        };
        let write_access_request = source_tags.as_ref().map_or_else(
            || access_request.clone(),
            |tags| with_source_tags(&access_request, tags),
        );
        write_access_request
            .authorize_with_refresh(&*self.backend)
            .await?;
        let write_access_request = reading::with_precondition_permission(
            &*self.backend,
            &write_access_request,
            &key,
            &precondition,
        )
        .await?;
        let mut object_headers = extract_stored_headers(canonical_headers(&request))?;
        retention::validate_lock_headers(&*self.backend, &write_access_request, &object_headers)
            .await?;
        self.add_acl_to_stored_headers(
            &write_access_request,
            canonical_headers(&request),
            &mut object_headers,
        )
        .await?;
        let write_encryption =
            WriteEncryption::new(&*self.backend, &write_access_request, requested_encryption)
                .await?;
        write_encryption.add_to_headers(&mut object_headers);
        let (new_headers, new_attributes) = attributes::split_attributes(object_headers);
        let requested_checksum =
            translate::parse_upload_checksum(input.checksum_algorithm.as_ref(), None)?;
        let build_copy_target = |source_manifest: &Manifest, source_attributes: &Attributes| {
            let source_checksum_kind = source_manifest
                .checksums
                .first()
                .map(|checksum| checksum.kind);
            let checksum_kind = requested_checksum
                .map(|(kind, _)| kind)
                .or(source_checksum_kind)
                .unwrap_or(DEFAULT_CHECKSUM_KIND);
            let headers = if replaces_metadata {
                new_headers
            } else {
                let mut source_headers = source_manifest.headers.clone();
                ReplicationStatus::remove_from(&mut source_headers);
                source_headers
            };
            // Authorize again, with the tags of the version that is actually being copied. The
            // source may have been overwritten or retagged since `fetch_tags` ran.
            let write_access_request = if replaces_tags {
                write_access_request.clone()
            } else {
                with_source_tags(&write_access_request, &source_attributes.tags)
            };
            write_access_request.check(&self.backend.config())?;
            let copies_source_tags = !replaces_tags && !source_attributes.tags.is_empty();
            if copies_source_tags
                && !self.may_copy_tags(&copy_source, source_attributes, &write_access_request)
            {
                return Err(OpError::Access(AccessError::Denied));
            }
            // A copy inherits the source's tags, but no other attribute: Object Lock settings and
            // the storage class are never copied.
            let tags = if replaces_tags {
                new_attributes.tags.clone()
            } else {
                source_attributes.tags.clone()
            };
            let headers = attributes::join_attributes(
                headers,
                &Attributes {
                    tags,
                    ..new_attributes
                },
            );
            let destination = WriteDestination::Object {
                key: key.clone(),
                headers,
                precondition,
            };
            Ok(CopyTarget {
                destination,
                checksum_kinds: vec![checksum_kind],
            })
        };
        let (put_result, source_version_id) = self
            .copier
            .copy(
                &*self.backend,
                &copy_source,
                &write_access_request,
                &write_encryption,
                build_copy_target,
            )
            .await?;
        let checksum_fields = ChecksumFields::new(&put_result.summary.checksums);
        let copy_object_result = CopyObjectResult {
            e_tag: Some(etag_to_dto(put_result.summary.etag)),
            last_modified: Some(timestamp_to_dto(put_result.modified_ms)),
            checksum_crc32: checksum_fields.crc32,
            checksum_crc32c: checksum_fields.crc32c,
            checksum_crc64nvme: checksum_fields.crc64nvme,
            checksum_sha1: checksum_fields.sha1,
            checksum_sha256: checksum_fields.sha256,
            checksum_type: checksum_fields.checksum_type,
        };
        let output = CopyObjectOutput {
            copy_object_result: Some(copy_object_result),
            copy_source_version_id: source_version_id.map(|id| id.to_string()),
            version_id: put_result.version_id.map(|id| id.to_string()),
            ..CopyObjectOutput::default()
        };
        let mut response_headers = headers::transport_headers(put_result.transports);
        response_headers.extend(to_header_map(write_encryption.response_headers()));
        response_headers.extend(
            self.look_up_expiration_headers(&write_access_request, &key)
                .await,
        );
        Ok(S3Response::with_headers(output, response_headers))
    }

    /// Returns whether the cached policies allow a deletion. [`delete::delete_many`] may query the
    /// metadata service for each denied key. Anonymous requests must therefore pass this check
    /// first, so that they cannot overload that service.
    fn is_delete_allowed_by_cached_config(
        &self,
        access_request: &AccessRequest,
        identifier: &ObjectIdentifier,
    ) -> bool {
        let actions = actions::for_operation("DeleteObject", identifier.version_id.is_some())
            .unwrap_or_default();
        let delete_access_request = access_request
            .for_actions(actions, Some(&identifier.key))
            .with_condition_keys(condition_keys::from_version_id(
                identifier.version_id.as_deref(),
            ));
        delete_access_request.check(&self.backend.config()).is_ok()
    }

    /// Returns whether the requester may both read the source's tags and write tags to the
    /// destination.
    fn may_copy_tags(
        &self,
        copy_source: &CopySourceSpec,
        source_attributes: &Attributes,
        write_access_request: &AccessRequest,
    ) -> bool {
        let config = self.backend.config();
        let read_actions =
            actions::for_operation("GetObjectTagging", copy_source.version.is_some())
                .unwrap_or_default();
        let source_access_request = copy_source
            .read_access_request
            .with_object_attributes(Some(source_attributes.clone()));
        // The tags are written to the new object. The write check therefore ignores the attributes
        // of any existing object that the copy overwrites.
        read_actions
            .iter()
            .all(|action| source_access_request.also_allows(&config, action))
            && write_access_request
                .with_object_attributes(None)
                .also_allows(&config, "s3:PutObjectTagging")
    }
}

/// Parses the source of a copy. The result covers the whole object and has no conditions. The
/// caller may set a range and conditions afterwards.
pub(super) fn parse_copy_source<T>(
    request: &S3Request<T>,
    copy_source_dto: &CopySource,
) -> Result<CopySourceSpec, Rejection> {
    let CopySource::Bucket {
        bucket,
        key,
        version_id,
    } = copy_source_dto
    else {
        return Err(errors::not_implemented(
            "An access point as the source of a copy",
        ));
    };
    let expected_owner = header(request, "x-amz-source-expected-bucket-owner");
    let actions = actions::for_operation("GetObject", version_id.is_some()).unwrap_or_default();
    let access_request = extract_requester(&request.extensions)?
        .access_request(parse_bucket_name(bucket)?, expected_owner);
    let access_request = access_request.with_separate_audit_entry(version_id.as_deref());
    Ok(CopySourceSpec {
        read_access_request: access_request
            .for_actions(actions, Some(key))
            .with_condition_keys(condition_keys::from_version_id(version_id.as_deref())),
        key: translate::parse_key(key)?,
        version: translate::parse_version_id(version_id.as_deref())?,
        range: ReadRange::All,
        conditions: tenfour_ops::conditions::ReadConditions::default(),
        customer_key: None,
    })
}

/// Returns whether the request's headers select a checksum algorithm.
pub(super) fn has_checksum_header(headers: &HeaderMap) -> bool {
    ExpectedDigests::from_headers(headers).is_ok_and(|digests| digests.kind().is_some())
}

fn parse_append_request(headers: &HeaderMap) -> Result<Option<AppendRequest>, Rejection> {
    let offset = joined_header_values(headers, OFFSET_HEADER);
    let writer = joined_header_values(headers, WRITER_HEADER);
    let checksum_kind = match offset {
        Some(_) => ExpectedDigests::from_headers(headers)?.kind(),
        None => None,
    };
    AppendRequest::parse(offset.as_deref(), writer.as_deref(), checksum_kind)
}

fn parse_delete_request(
    identifier: &ObjectIdentifier,
    bypass_governance: bool,
) -> Result<DeleteRequest, Rejection> {
    let expected_etag = identifier
        .e_tag
        .as_ref()
        .map(|etag| tenfour_ops::conditions::parse_etag(etag.value()));
    Ok(DeleteRequest {
        key: translate::parse_key(&identifier.key)?,
        version: translate::parse_version_id(identifier.version_id.as_deref())?,
        conditions: DeleteConditions {
            precondition: expected_etag.map_or(Precondition::None, |expected_etag| {
                Precondition::Match(expected_etag.into_iter().collect())
            }),
            modified_s: identifier
                .last_modified_time
                .clone()
                .map(translate::time_condition_to_seconds),
            size: identifier.size.map(translate::size_condition_to_bytes),
            ..DeleteConditions::default()
        },
        bypass_governance,
    })
}

/// Builds the response entry for a deleted object.
fn to_deleted_object(
    identifier: ObjectIdentifier,
    DeleteOutcome {
        version_id,
        is_delete_marker,
    }: DeleteOutcome,
) -> DeletedObject {
    DeletedObject {
        key: echo_if_valid_xml(&identifier.key),
        version_id: identifier.version_id,
        delete_marker: is_delete_marker.then_some(true),
        delete_marker_version_id: version_id
            .filter(|_| is_delete_marker)
            .map(|id| id.to_string()),
    }
}

fn to_delete_error(identifier: &ObjectIdentifier, error: Rejection) -> s3s::dto::Error {
    let key = identifier.key.as_str();
    let xml_safe_key = echo_if_valid_xml(key);
    let message = error.message();
    let message_with_key = || format!("{message} (key, URL-encoded: {})", percent_encode(key));
    s3s::dto::Error {
        message: Some(if xml_safe_key.is_some() {
            message.to_owned()
        } else {
            message_with_key()
        }),
        key: xml_safe_key,
        code: Some(error.code().to_owned()),
        version_id: identifier.version_id.clone(),
    }
}

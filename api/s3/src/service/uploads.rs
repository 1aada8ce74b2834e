//! Handlers for multipart uploads.

use super::encryption::to_header_map;
use super::objects::parse_copy_source;
use super::operations::{Operations, extract_access_request, request_url};
use super::translate::{
    self, ChecksumFields, algorithm_to_dto, checksum_type_to_dto, etag_to_dto,
    parse_upload_checksum, timestamp_to_dto,
};
use crate::body::expected::{ExpectedDigests, reject_transient_checksums};
use crate::errors::{self, HandlerResult, Rejection, to_s3_error};
use crate::request::headers::extract_stored_headers;
use crate::request::normalize::canonical_headers;
use crate::response::headers;
use crate::response::xml::EarlyResponse;
use crate::response::xml::echo_if_valid_xml;
use s3s::dto::{
    AbortMultipartUploadInput, AbortMultipartUploadOutput, CompleteMultipartUploadInput,
    CompleteMultipartUploadOutput, CompletedPart, CopyPartResult, CreateMultipartUploadInput,
    CreateMultipartUploadOutput, ServerSideEncryption, UploadPartCopyInput, UploadPartCopyOutput,
    UploadPartInput, UploadPartOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use std::time::Duration;
use tenfour_metadata_client::api::UploadView;
use tenfour_ops::conditions::parse_etag;
use tenfour_ops::copy::{CopySourceSpec, CopyTarget};
use tenfour_ops::encryption::request_headers::{
    BUCKET_KEY_HEADER, KMS_KEY_ID_HEADER, SOURCE_SSE_C_HEADERS, SSE_METHOD_HEADER,
};
use tenfour_ops::encryption::{WriteEncryption, may_reveal_checksums, response_headers};
use tenfour_ops::requester::{AccessRequest, LookupAuthorizer};
use tenfour_ops::transfer::{ReadRange, WriteDestination};
use tenfour_ops::upload::{self, CompleteUploadRequest, CompletedUpload, ListedPart};
use tenfour_ops::{OpError, now_ms, retention};
use tenfour_types::{Attributes, Manifest, ObjectKey, Scaled, UploadId, VersionRef};

/// If CompleteMultipartUpload takes longer than this, the gateway sends a 200 status early and
/// keeps the response body open until the operation finishes. A later error is reported in the
/// body, as AWS S3 does.
const COMPLETION_EARLY_RESPONSE_DELAY: Duration = Duration::from_secs(5);

impl Operations {
    pub(super) async fn on_create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> HandlerResult<CreateMultipartUploadOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let mut object_headers = extract_stored_headers(canonical_headers(&request))?;
        reject_transient_checksums(&request.headers)?;
        retention::validate_lock_headers(&*self.backend, &access, &object_headers).await?;
        self.add_acl_to_stored_headers(&access, canonical_headers(&request), &mut object_headers)
            .await?;
        let requested_encryption =
            self.parse_requested_encryption(&request.extensions, canonical_headers(&request))?;
        let encryption =
            WriteEncryption::new(&*self.backend, &access, requested_encryption).await?;
        if let Some(replica_identity) = self
            .checked_replica_identity(&request.extensions, &access, &request.input.key)
            .await?
        {
            replica_identity.add_to_headers(&mut object_headers);
        }
        let input = request.input;
        let key = translate::parse_key(&input.key)?;
        let checksum_options = parse_upload_checksum(
            input.checksum_algorithm.as_ref(),
            input.checksum_type.as_ref(),
        )?;
        let upload_id = upload::create(
            &*self.backend,
            &access,
            &key,
            object_headers,
            &encryption,
            checksum_options,
        )
        .await?;
        let (abort_date, abort_rule_id) =
            self.upload_abort_schedule(&access, &key, now_ms()).unzip();
        let output = CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: echo_if_valid_xml(&input.key),
            upload_id: Some(upload_id.to_string()),
            checksum_algorithm: checksum_options.map(|(kind, _)| algorithm_to_dto(kind)),
            checksum_type: checksum_options
                .map(|(_, is_full_object_checksum)| checksum_type_to_dto(is_full_object_checksum)),
            abort_date,
            abort_rule_id: abort_rule_id.flatten(),
            ..CreateMultipartUploadOutput::default()
        };
        Ok(S3Response::with_headers(
            output,
            to_header_map(encryption.response_headers()),
        ))
    }

    pub(super) async fn on_upload_part(
        &self,
        request: S3Request<UploadPartInput>,
    ) -> HandlerResult<UploadPartOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let key = translate::parse_key(&request.input.key)?;
        let upload_id = translate::parse_upload_id(&request.input.upload_id)?;
        let part_number = translate::parse_part_number(request.input.part_number)?;
        let upload_view = self.find_upload(&access, &key, upload_id).await?;
        let requested_checksum_kind = ExpectedDigests::from_headers(&request.headers)?.kind();
        let checksum_kind = upload::part_checksum_kind(&upload_view, requested_checksum_kind)?;
        let customer_key = self.parse_object_customer_key(&request)?;
        let encryption =
            WriteEncryption::for_part(&*self.backend, &access, &upload_view.headers, customer_key)
                .await?;
        let destination = WriteDestination::Part {
            key,
            upload_id,
            part_number,
        };
        let (put_result, mut headers) = self
            .store_body(
                &request,
                &access,
                (destination, &encryption),
                &[checksum_kind],
            )
            .await?;
        headers.extend(to_header_map(encryption.response_headers()));
        let checksums = ChecksumFields::new(&put_result.summary.checksums);
        let output = UploadPartOutput {
            e_tag: Some(etag_to_dto(put_result.summary.etag)),
            checksum_crc32: checksums.crc32,
            checksum_crc32c: checksums.crc32c,
            checksum_crc64nvme: checksums.crc64nvme,
            checksum_sha1: checksums.sha1,
            checksum_sha256: checksums.sha256,
            ..UploadPartOutput::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    async fn find_upload(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
        upload_id: UploadId,
    ) -> Result<UploadView, Rejection> {
        let parts_page =
            upload::list_parts(&*self.backend, access_request, key, upload_id, 0, 1).await?;
        Ok(parts_page.upload)
    }

    pub(super) async fn on_upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> HandlerResult<UploadPartCopyOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        reject_transient_checksums(&request.headers)?;
        let input = &request.input;
        let key = translate::parse_key(&input.key)?;
        let upload_id = translate::parse_upload_id(&input.upload_id)?;
        let part_number = translate::parse_part_number(input.part_number)?;
        let source_byte_range = input
            .copy_source_range
            .as_deref()
            .map(translate::parse_copy_range)
            .transpose()?;
        let source_conditions = translate::parse_read_conditions(
            input.copy_source_if_match.as_ref(),
            input.copy_source_if_none_match.as_ref(),
            input.copy_source_if_modified_since.clone(),
            input.copy_source_if_unmodified_since.clone(),
        );
        let source_read_range = source_byte_range.map_or(ReadRange::All, |(start, end)| {
            ReadRange::From(start, Some(end))
        });
        let source_customer_key = self.parse_customer_key(&request, SOURCE_SSE_C_HEADERS)?;
        let copy_source = CopySourceSpec {
            conditions: source_conditions,
            range: source_read_range,
            customer_key: source_customer_key,
            ..parse_copy_source(&request, &input.copy_source)?
        };
        let upload_view = self.find_upload(&access, &key, upload_id).await?;
        let checksum_kind = upload::part_checksum_kind(&upload_view, None)?;
        let destination_customer_key = self.parse_object_customer_key(&request)?;
        let encryption = WriteEncryption::for_part(
            &*self.backend,
            &access,
            &upload_view.headers,
            destination_customer_key,
        )
        .await?;
        let build_copy_target = |source_manifest: &Manifest, _: &Attributes| {
            if source_byte_range.is_some_and(|(_, end)| end > source_manifest.size) {
                let message = format!(
                    "Range specified is not valid for source object of size: {}",
                    source_manifest.size
                );
                return Err(OpError::InvalidRequest(message));
            }
            Ok(CopyTarget {
                destination: WriteDestination::Part {
                    key,
                    upload_id,
                    part_number,
                },
                checksum_kinds: vec![checksum_kind],
            })
        };
        let (put_result, source_version_id) = self
            .copier
            .copy(
                &*self.backend,
                &copy_source,
                &access,
                &encryption,
                build_copy_target,
            )
            .await?;
        let checksums = ChecksumFields::new(&put_result.summary.checksums);
        let copy_part_result = CopyPartResult {
            e_tag: Some(etag_to_dto(put_result.summary.etag)),
            last_modified: Some(timestamp_to_dto(put_result.modified_ms)),
            checksum_crc32: checksums.crc32,
            checksum_crc32c: checksums.crc32c,
            checksum_crc64nvme: checksums.crc64nvme,
            checksum_sha1: checksums.sha1,
            checksum_sha256: checksums.sha256,
        };
        let output = UploadPartCopyOutput {
            copy_part_result: Some(copy_part_result),
            copy_source_version_id: source_version_id.map(|id| id.to_string()),
            ..UploadPartCopyOutput::default()
        };
        let mut headers = headers::transport_headers(put_result.transports);
        headers.extend(to_header_map(encryption.response_headers()));
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn on_complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> HandlerResult<CompleteMultipartUploadOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let object_url = request_url(&request);
        let input = request.input;
        let key = translate::parse_key(&input.key)?;
        let upload_id = translate::parse_upload_id(&input.upload_id)?;
        let completion_request = parse_completion_request(&input)?;
        let operations = self.clone();
        let mut completion_future = Box::pin(async move {
            let mut completed_upload = upload::complete(
                &*operations.backend,
                &access,
                &key,
                upload_id,
                &completion_request,
            )
            .await?;
            if completed_upload.checksum.is_none() {
                operations
                    .fill_encryption_and_checksum(&access, &key, &mut completed_upload)
                    .await;
            }
            let expiration_headers = operations.look_up_expiration_headers(&access, &key).await;
            let expiration_value = expiration_headers
                .values()
                .next()
                .and_then(|value| value.to_str().ok())
                .map(str::to_owned);
            let output = completed_upload_to_dto(input.bucket, &input.key, &completed_upload);
            Ok::<_, Rejection>(CompleteMultipartUploadOutput {
                location: Some(object_url),
                expiration: expiration_value,
                ..output
            })
        });
        match tokio::time::timeout(
            COMPLETION_EARLY_RESPONSE_DELAY.scaled(),
            &mut completion_future,
        )
        .await
        {
            Ok(output) => output.map(S3Response::new),
            Err(_) => {
                let output = CompleteMultipartUploadOutput {
                    future: Some(Box::pin(async move {
                        completion_future.await.map_err(to_s3_error)
                    })),
                    ..Default::default()
                };
                let mut response = S3Response::new(output);
                response.extensions.insert(EarlyResponse);
                Ok(response)
            }
        }
    }

    /// Fills in the encryption and checksum of `completed_upload` from the new object's metadata.
    /// Does nothing if the object has since been replaced.
    ///
    /// A retried CompleteMultipartUpload needs this. The first attempt deleted the upload record,
    /// which held the encryption settings and the checksum.
    async fn fill_encryption_and_checksum(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
        completed_upload: &mut CompletedUpload,
    ) {
        let version = completed_upload.version_id.map(VersionRef::Id);
        let lookup_result = self
            .backend
            .get(
                &LookupAuthorizer(access_request),
                key,
                version,
                ReadRange::Head,
            )
            .await;
        if let Some(object) = lookup_result
            .ok()
            .filter(|object| object.manifest.etag == completed_upload.etag)
        {
            completed_upload.encryption = object.attributes.encryption;
            if may_reveal_checksums(
                &*self.backend,
                access_request,
                completed_upload.encryption.as_deref(),
            ) {
                completed_upload.checksum = object.manifest.checksums.first().cloned();
            }
        }
    }

    pub(super) async fn on_abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> HandlerResult<AbortMultipartUploadOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let key = translate::parse_key(&request.input.key)?;
        let upload_id = translate::parse_upload_id(&request.input.upload_id)?;
        if let Some(expected_initiated_s) = request
            .input
            .if_match_initiated_time
            .map(translate::time_condition_to_seconds)
            && self.find_upload(&access, &key, upload_id).await?.created_ms / 1000
                != expected_initiated_s
        {
            return Err(OpError::PreconditionFailed.into());
        }
        upload::abort(&*self.backend, &access, &key, upload_id).await?;
        Ok(S3Response::new(AbortMultipartUploadOutput::default()))
    }
}

fn parse_completion_request(
    input: &CompleteMultipartUploadInput,
) -> Result<CompleteUploadRequest, Rejection> {
    let listed_parts = input
        .multipart_upload
        .as_ref()
        .and_then(|upload| upload.parts.as_ref());
    let parts = listed_parts
        .into_iter()
        .flatten()
        .map(parse_part)
        .collect::<Result<_, Rejection>>()?;
    let object_checksums = ChecksumFields {
        crc32: input.checksum_crc32.clone(),
        crc32c: input.checksum_crc32c.clone(),
        crc64nvme: input.checksum_crc64nvme.clone(),
        sha1: input.checksum_sha1.clone(),
        sha256: input.checksum_sha256.clone(),
        checksum_type: None,
    };
    let is_full_object_checksum = input
        .checksum_type
        .as_ref()
        .map(|checksum_type| checksum_type.as_str() == s3s::dto::ChecksumType::FULL_OBJECT);
    let expected_size = input.mpu_object_size.map(u64::try_from).transpose();
    Ok(CompleteUploadRequest {
        parts,
        precondition: translate::parse_write_precondition(
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
        )?,
        expected_checksum: object_checksums.parse()?.into_iter().next(),
        is_full_object_checksum,
        expected_size: expected_size
            .map_err(|_| errors::invalid_argument("x-amz-mp-object-size must not be negative."))?,
    })
}

fn parse_part(part: &CompletedPart) -> Result<ListedPart, Rejection> {
    let checksums = ChecksumFields {
        crc32: part.checksum_crc32.clone(),
        crc32c: part.checksum_crc32c.clone(),
        crc64nvme: part.checksum_crc64nvme.clone(),
        sha1: part.checksum_sha1.clone(),
        sha256: part.checksum_sha256.clone(),
        checksum_type: None,
    };
    let part_number = part.part_number.ok_or_else(|| {
        errors::rejection(
            S3ErrorCode::MalformedXML,
            "Each part must have a PartNumber.",
        )
    })?;
    Ok(ListedPart {
        number: translate::parse_part_number(part_number)?,
        etag: part.e_tag.as_ref().and_then(|tag| parse_etag(tag.value())),
        checksums: checksums.parse()?,
    })
}

fn completed_upload_to_dto(
    bucket: String,
    key: &str,
    completed_upload: &CompletedUpload,
) -> CompleteMultipartUploadOutput {
    let checksums = ChecksumFields::new(completed_upload.checksum.as_slice());
    let encryption_headers =
        response_headers::for_object(completed_upload.encryption.as_deref(), None);
    let encryption_header = |name: &str| {
        encryption_headers
            .iter()
            .find(|(header_name, _)| *header_name == name)
            .map(|(_, value)| value.clone())
    };
    CompleteMultipartUploadOutput {
        bucket: Some(bucket),
        key: echo_if_valid_xml(key),
        e_tag: Some(etag_to_dto(completed_upload.etag)),
        checksum_crc32: checksums.crc32,
        checksum_crc32c: checksums.crc32c,
        checksum_crc64nvme: checksums.crc64nvme,
        checksum_sha1: checksums.sha1,
        checksum_sha256: checksums.sha256,
        checksum_type: checksums.checksum_type,
        version_id: completed_upload.version_id.map(|id| id.to_string()),
        server_side_encryption: encryption_header(SSE_METHOD_HEADER)
            .map(ServerSideEncryption::from),
        ssekms_key_id: encryption_header(KMS_KEY_ID_HEADER),
        bucket_key_enabled: encryption_header(BUCKET_KEY_HEADER).map(|_| true),
        ..CompleteMultipartUploadOutput::default()
    }
}

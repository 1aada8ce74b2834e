//! Multipart uploads.

use super::encryption::answered;
use super::objects::origin;
use super::operations::{Operations, wants};
use super::translate::{self, ChecksumFields, algorithm, announced, checksum_type, etag, timestamp};
use crate::body::expected::{Expected, refuse_transient};
use crate::errors::{self, s3};
use crate::request::headers::kept;
use crate::request::normalize::as_sent;
use crate::response::headers;
use crate::response::xml::BegunEarly;
use crate::response::xml::repeated;
use s3s::dto::{
    AbortMultipartUploadInput, AbortMultipartUploadOutput, CompleteMultipartUploadInput,
    CompleteMultipartUploadOutput, CompletedPart, CopyPartResult, CreateMultipartUploadInput,
    CreateMultipartUploadOutput, ServerSideEncryption, UploadPartCopyInput, UploadPartCopyOutput,
    UploadPartInput, UploadPartOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use std::time::Duration;
use tenfour_metadata_client::api::UploadView;
use tenfour_ops::conditions::parse_etag;
use tenfour_ops::copy::{Origin, Target};
use tenfour_ops::encryption::asked::{BUCKET_KEY, KEY_ID, METHOD, OF_SOURCE};
use tenfour_ops::encryption::{Encrypting, tells_checksums, told};
use tenfour_ops::requester::{Visitor, Wants};
use tenfour_ops::transfer::{Destination, Wanted};
use tenfour_ops::upload::{self, Completed, Completion, Named};
use tenfour_ops::{OpError, now_ms, retention};
use tenfour_types::{Attributes, Manifest, ObjectKey, Scaled, UploadId, VersionRef};

/// A completion that takes longer than this is answered at once with a body that is kept alive until it is done; its error,
/// if any, then stands in that body, as S3 has it.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

impl Operations {
    pub(super) async fn on_create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let mut headers = kept(as_sent(&request)).map_err(s3)?;
        refuse_transient(&request.headers).map_err(s3)?;
        retention::admit(&*self.backend, &wants, &headers).await.map_err(s3)?;
        self.give_acl(&wants, as_sent(&request), &mut headers).await?;
        let asked = self.asked_encryption(&request.extensions, as_sent(&request))?;
        let encrypting = Encrypting::new(&*self.backend, &wants, asked).await.map_err(s3)?;
        let input = request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let checksum =
            announced(input.checksum_algorithm.as_ref(), input.checksum_type.as_ref()).map_err(s3)?;
        let created = upload::create(&*self.backend, &wants, &key, headers, &encrypting, checksum).await;
        let id = created.map_err(s3)?;
        let (abort_date, abort_rule_id) = self.abort_of(&wants, &key, now_ms()).unzip();
        let output = CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: repeated(&input.key),
            upload_id: Some(id.to_string()),
            checksum_algorithm: checksum.map(|(kind, _)| algorithm(kind)),
            checksum_type: checksum.map(|(_, full_object)| checksum_type(full_object)),
            abort_date,
            abort_rule_id: abort_rule_id.flatten(),
            ..CreateMultipartUploadOutput::default()
        };
        Ok(S3Response::with_headers(output, answered(encrypting.told())))
    }

    pub(super) async fn on_upload_part(
        &self,
        request: S3Request<UploadPartInput>,
    ) -> S3Result<S3Response<UploadPartOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let key = translate::key(&request.input.key).map_err(s3)?;
        let upload = translate::upload(&request.input.upload_id).map_err(s3)?;
        let number = translate::part_number(request.input.part_number).map_err(s3)?;
        let view = self.upload(&wants, &key, upload).await?;
        let chosen = Expected::of(&request.headers).map_err(s3)?.kind();
        let kind = upload::kept_kind(&view, chosen).map_err(s3)?;
        let customer = self.key_to_read(&request)?;
        let encrypting =
            Encrypting::part(&*self.backend, &wants, &view.headers, customer).await.map_err(s3)?;
        let to = Destination::Part { key, upload, number };
        let (stored, mut headers) = self.store(&request, &wants, (to, &encrypting), &[kind]).await?;
        headers.extend(answered(encrypting.told()));
        let sums = ChecksumFields::new(&stored.summary.checksums);
        let output = UploadPartOutput {
            e_tag: Some(etag(stored.summary.etag)),
            checksum_crc32: sums.crc32,
            checksum_crc32c: sums.crc32c,
            checksum_crc64nvme: sums.crc64nvme,
            checksum_sha1: sums.sha1,
            checksum_sha256: sums.sha256,
            ..UploadPartOutput::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    async fn upload(&self, wants: &Wants, key: &ObjectKey, upload: UploadId) -> S3Result<UploadView> {
        let view = upload::parts(&*self.backend, wants, key, upload, 0, 1).await.map_err(s3)?;
        Ok(view.upload)
    }

    pub(super) async fn on_upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> S3Result<S3Response<UploadPartCopyOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        refuse_transient(&request.headers).map_err(s3)?;
        let input = &request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let upload = translate::upload(&input.upload_id).map_err(s3)?;
        let number = translate::part_number(input.part_number).map_err(s3)?;
        let range = input.copy_source_range.as_deref().map(translate::copy_range).transpose().map_err(s3)?;
        let conditions = translate::conditions(
            input.copy_source_if_match.as_ref(),
            input.copy_source_if_none_match.as_ref(),
            input.copy_source_if_modified_since.clone(),
            input.copy_source_if_unmodified_since.clone(),
        );
        let wanted = range.map_or(Wanted::All, |(first, end)| Wanted::From(first, Some(end)));
        let customer = self.customer_key(&request, OF_SOURCE)?;
        let origin = Origin { conditions, wanted, customer, ..origin(&request, &input.copy_source)? };
        let view = self.upload(&wants, &key, upload).await?;
        let kind = upload::kept_kind(&view, None).map_err(s3)?;
        let customer = self.key_to_read(&request)?;
        let encrypting =
            Encrypting::part(&*self.backend, &wants, &view.headers, customer).await.map_err(s3)?;
        let target = |manifest: &Manifest, _: &Attributes| {
            if range.is_some_and(|(_, end)| end > manifest.size) {
                let text =
                    format!("Range specified is not valid for source object of size: {}", manifest.size);
                return Err(OpError::Invalid(text));
            }
            Ok(Target { destination: Destination::Part { key, upload, number }, kept: vec![kind] })
        };
        let copied = self.copies.run(&*self.backend, &origin, &wants, &encrypting, target).await;
        let (stored, source) = copied.map_err(s3)?;
        let sums = ChecksumFields::new(&stored.summary.checksums);
        let result = CopyPartResult {
            e_tag: Some(etag(stored.summary.etag)),
            last_modified: Some(timestamp(stored.modified_ms)),
            checksum_crc32: sums.crc32,
            checksum_crc32c: sums.crc32c,
            checksum_crc64nvme: sums.crc64nvme,
            checksum_sha1: sums.sha1,
            checksum_sha256: sums.sha256,
        };
        let output = UploadPartCopyOutput {
            copy_part_result: Some(result),
            copy_source_version_id: source.map(|id| id.to_string()),
            ..UploadPartCopyOutput::default()
        };
        let mut headers = headers::transport(stored.transports);
        headers.extend(answered(encrypting.told()));
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn on_complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let location = self.url(&request);
        let input = request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let id = translate::upload(&input.upload_id).map_err(s3)?;
        let completion = completion(&input)?;
        let this = self.clone();
        let mut completing = Box::pin(async move {
            let mut done =
                upload::complete(&*this.backend, &wants, &key, id, &completion).await.map_err(s3)?;
            if done.checksum.is_none() {
                this.recall(&wants, &key, &mut done).await;
            }
            let expiration = this.expiration_of(&wants, &key).await;
            let expiration =
                expiration.values().next().and_then(|value| value.to_str().ok()).map(str::to_owned);
            let output = answer(input.bucket, &input.key, &done);
            Ok(CompleteMultipartUploadOutput { location: Some(location), expiration, ..output })
        });
        match tokio::time::timeout(ANSWER_WITHIN.scaled(), &mut completing).await {
            Ok(done) => done.map(S3Response::new),
            Err(_) => {
                let output = CompleteMultipartUploadOutput { future: Some(completing), ..Default::default() };
                let mut response = S3Response::new(output);
                response.extensions.insert(BegunEarly);
                Ok(response)
            }
        }
    }

    /// Fills in the result of a repeated completion from the object, since the upload is gone.
    async fn recall(&self, wants: &Wants, key: &ObjectKey, done: &mut Completed) {
        let version = done.version_id.map(VersionRef::Id);
        let found = self.backend.get(&Visitor(wants), key, version, Wanted::Head).await;
        if let Some(found) = found.ok().filter(|found| found.manifest.etag == done.etag) {
            done.encryption = found.attributes.encryption;
            if tells_checksums(&*self.backend, wants, done.encryption.as_deref()) {
                done.checksum = found.manifest.checksums.first().cloned();
            }
        }
    }

    pub(super) async fn on_abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let key = translate::key(&request.input.key).map_err(s3)?;
        let upload = translate::upload(&request.input.upload_id).map_err(s3)?;
        if let Some(initiated) = request.input.if_match_initiated_time.map(translate::modified)
            && self.upload(&wants, &key, upload).await?.created_ms / 1000 != initiated
        {
            return Err(s3(OpError::PreconditionFailed));
        }
        upload::abort(&*self.backend, &wants, &key, upload).await.map_err(s3)?;
        Ok(S3Response::new(AbortMultipartUploadOutput::default()))
    }
}

fn completion(input: &CompleteMultipartUploadInput) -> S3Result<Completion> {
    let listed = input.multipart_upload.as_ref().and_then(|upload| upload.parts.as_ref());
    let parts = listed.into_iter().flatten().map(named).collect::<S3Result<_>>()?;
    let whole = ChecksumFields {
        crc32: input.checksum_crc32.clone(),
        crc32c: input.checksum_crc32c.clone(),
        crc64nvme: input.checksum_crc64nvme.clone(),
        sha1: input.checksum_sha1.clone(),
        sha256: input.checksum_sha256.clone(),
        of: None,
    };
    let full_object =
        input.checksum_type.as_ref().map(|of| of.as_str() == s3s::dto::ChecksumType::FULL_OBJECT);
    let size = input.mpu_object_size.map(u64::try_from).transpose();
    Ok(Completion {
        parts,
        precondition: translate::precondition(input.if_match.as_ref(), input.if_none_match.as_ref())
            .map_err(s3)?,
        checksum: whole.read().map_err(s3)?.into_iter().next(),
        full_object,
        size: size.map_err(|_| {
            s3(errors::refusal(S3ErrorCode::InvalidArgument, "x-amz-mp-object-size is negative."))
        })?,
    })
}

fn named(part: &CompletedPart) -> S3Result<Named> {
    let sums = ChecksumFields {
        crc32: part.checksum_crc32.clone(),
        crc32c: part.checksum_crc32c.clone(),
        crc64nvme: part.checksum_crc64nvme.clone(),
        sha1: part.checksum_sha1.clone(),
        sha256: part.checksum_sha256.clone(),
        of: None,
    };
    let number = part
        .part_number
        .ok_or_else(|| s3(errors::refusal(S3ErrorCode::MalformedXML, "A part has no number.")))?;
    Ok(Named {
        number: translate::part_number(number).map_err(s3)?,
        etag: part.e_tag.as_ref().and_then(|tag| parse_etag(tag.value())),
        checksums: sums.read().map_err(s3)?,
    })
}

fn answer(bucket: String, key: &str, done: &Completed) -> CompleteMultipartUploadOutput {
    let sums = ChecksumFields::new(done.checksum.as_slice());
    let told = told::of_object(done.encryption.as_deref(), None);
    let told = |name: &str| told.iter().find(|(known, _)| *known == name).map(|(_, value)| value.clone());
    CompleteMultipartUploadOutput {
        bucket: Some(bucket),
        key: repeated(key),
        e_tag: Some(etag(done.etag)),
        checksum_crc32: sums.crc32,
        checksum_crc32c: sums.crc32c,
        checksum_crc64nvme: sums.crc64nvme,
        checksum_sha1: sums.sha1,
        checksum_sha256: sums.sha256,
        checksum_type: sums.of,
        version_id: done.version_id.map(|id| id.to_string()),
        server_side_encryption: told(METHOD).map(ServerSideEncryption::from),
        ssekms_key_id: told(KEY_ID),
        bucket_key_enabled: told(BUCKET_KEY).map(|_| true),
        ..CompleteMultipartUploadOutput::default()
    }
}

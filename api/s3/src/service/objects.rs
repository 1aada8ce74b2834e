//! Objects: put, delete, copy.

use super::encryption::answered;
use super::operations::{DEFAULT_KIND, Operations, header, requester, wants};
use super::retention::must_have_checksum;
use super::translate::{self, ChecksumFields, etag, timestamp};
use crate::body::expected::{Expected, refuse_transient};
use crate::errors::{self, Refusal, s3};
use crate::query::percent_encode;
use crate::request::auth::bucket_name;
use crate::request::headers::kept;
use crate::request::normalize::as_sent;
use crate::response::headers;
use crate::response::xml::repeated;
use hyper::HeaderMap;
use s3s::dto::{
    CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopySource, DeleteObjectInput, DeleteObjectOutput,
    DeleteObjectsInput, DeleteObjectsOutput, DeletedObject, MetadataDirective, ObjectIdentifier,
    PutObjectInput, PutObjectOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_metadata_client::api::Precondition;
use tenfour_metadata_client::api::index::Conditions;
use tenfour_ops::copy::{Origin, Target, with_source_tags};
use tenfour_ops::delete::{self, Deleted, Deletion};
use tenfour_ops::encryption::asked::OF_SOURCE;
use tenfour_ops::encryption::{Encrypting, by_default};
use tenfour_ops::requester::Wants;
use tenfour_ops::transfer::{AccessError, Authorise as _, Destination, Wanted};
use tenfour_ops::{OpError, actions, attributes, facts, reading, retention};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{Attributes, Manifest};

impl Operations {
    pub(super) async fn on_put_object(
        &self,
        request: S3Request<PutObjectInput>,
    ) -> S3Result<S3Response<PutObjectOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let _turn = self.turn(&wants)?;
        let mut headers = kept(as_sent(&request)).map_err(s3)?;
        if attributes::ask_for_lock(&headers) {
            must_have_checksum(&request.headers).map_err(s3)?;
        }
        retention::admit(&*self.backend, &wants, &headers).await.map_err(s3)?;
        self.give_acl(&wants, as_sent(&request), &mut headers).await?;
        let asked = self.asked_encryption(&request.extensions, as_sent(&request))?;
        let encrypting = Encrypting::new(&*self.backend, &wants, asked).await.map_err(s3)?;
        encrypting.mark(&mut headers);
        let (key, precondition) =
            (translate::key(&request.input.key).map_err(s3)?, precondition(&request.input)?);
        let wants = reading::conditional(&*self.backend, &wants, &key, &precondition).await.map_err(s3)?;
        let to = Destination::Object { key, headers, precondition };
        let kinds = if chose_checksum(&request.headers) { &[][..] } else { &[DEFAULT_KIND] };
        let (stored, mut headers) = self.store(&request, &wants, (to, &encrypting), kinds).await?;
        headers.extend(answered(encrypting.told()));
        self.tell_expiration_of_new(&mut headers, &wants, &request, stored.modified_ms);
        let sums = ChecksumFields::new(&stored.summary.checksums);
        let output = PutObjectOutput {
            e_tag: Some(etag(stored.summary.etag)),
            checksum_crc32: sums.crc32,
            checksum_crc32c: sums.crc32c,
            checksum_crc64nvme: sums.crc64nvme,
            checksum_sha1: sums.sha1,
            checksum_sha256: sums.sha256,
            checksum_type: sums.of,
            version_id: stored.version_id.map(|id| id.to_string()),
            ..PutObjectOutput::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn on_delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> S3Result<S3Response<DeleteObjectOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let input = request.input;
        let deletion = Deletion {
            key: translate::key(&input.key).map_err(s3)?,
            version: translate::version(input.version_id.as_deref()).map_err(s3)?,
            conditions: Conditions {
                object: translate::precondition(input.if_match.as_ref(), None).map_err(s3)?,
                modified_s: input.if_match_last_modified_time.map(translate::modified),
                size: input.if_match_size.map(translate::size),
                ..Conditions::default()
            },
            bypass_governance: input.bypass_governance_retention == Some(true),
        };
        let deleted = delete::one(&*self.backend, &wants, &deletion).await.map_err(s3)?;
        Ok(S3Response::new(DeleteObjectOutput {
            delete_marker: deleted.is_marker.then_some(true),
            version_id: deleted.version_id.map(|id| id.to_string()).or(input.version_id),
            ..DeleteObjectOutput::default()
        }))
    }

    pub(super) async fn on_delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> S3Result<S3Response<DeleteObjectsOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let names = request.input.delete.objects;
        let quiet = request.input.delete.quiet == Some(true);
        if names.is_empty() || names.len() > LIST_KEYS_MAX {
            let text = "The XML you provided was not well-formed: name 1 to 1,000 objects.";
            return Err(s3(errors::refusal(S3ErrorCode::MalformedXML, text)));
        }
        let bypass = request.input.bypass_governance_retention == Some(true);
        let (mut deleted, mut failed, mut deletions) = (Vec::new(), Vec::new(), Vec::new());
        for name in names {
            match deletion(&name, bypass) {
                Ok(_) if wants.who().is_anonymous() && !self.may_delete(&wants, &name) => {
                    failed.push(failure(&name, AccessError::Denied.into()));
                }
                Ok(deletion) => deletions.push((deletion, name)),
                Err(refusal) => failed.push(failure(&name, refusal)),
            }
        }
        if wants.who().is_anonymous() && deletions.is_empty() {
            return Err(s3(AccessError::Denied));
        }
        let asked = deletions.iter().map(|(deletion, _)| deletion.clone()).collect();
        let outcomes = delete::many(&*self.backend, &wants, asked).await;
        for ((_, name), outcome) in deletions.into_iter().zip(outcomes) {
            match outcome {
                Ok(_) if quiet => {}
                Ok(outcome) => deleted.push(told(name, outcome)),
                Err(error) => failed.push(failure(&name, error.into())),
            }
        }
        let some = |list: Vec<DeletedObject>| (!list.is_empty()).then_some(list);
        let errors = (!failed.is_empty()).then_some(failed);
        Ok(S3Response::new(DeleteObjectsOutput { deleted: some(deleted), errors, request_charged: None }))
    }

    pub(super) async fn on_copy_object(
        &self,
        request: S3Request<CopyObjectInput>,
    ) -> S3Result<S3Response<CopyObjectOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        refuse_transient(&request.headers).map_err(s3)?;
        let input = &request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let conditions = translate::conditions(
            input.copy_source_if_match.as_ref(),
            input.copy_source_if_none_match.as_ref(),
            input.copy_source_if_modified_since.clone(),
            input.copy_source_if_unmodified_since.clone(),
        );
        let customer = self.customer_key(&request, OF_SOURCE)?;
        let origin = Origin { conditions, customer, ..origin(&request, &input.copy_source)? };
        let asked = self.asked_encryption(&request.extensions, as_sent(&request))?;
        let replaces = match input.metadata_directive.as_ref().map(MetadataDirective::as_str) {
            None | Some(MetadataDirective::COPY) => false,
            Some(MetadataDirective::REPLACE) => true,
            Some(_) => {
                return Err(s3(errors::refusal(S3ErrorCode::InvalidArgument, "Unknown metadata directive.")));
            }
        };
        let replaces_tags = match header(&request, "x-amz-tagging-directive") {
            None | Some("COPY") => false,
            Some("REPLACE") => true,
            Some(_) => {
                return Err(s3(errors::refusal(S3ErrorCode::InvalidArgument, "Unknown tagging directive.")));
            }
        };
        let changes = replaces || replaces_tags || input.storage_class.is_some() || origin.version.is_some();
        let changes = changes || asked.is_some() || input.checksum_algorithm.is_some();
        let is_in_place = origin.key == key && origin.wants.bucket() == wants.bucket();
        // As in S3, the bucket's default encryption counts as if the request had asked for it.
        if !changes && is_in_place && self.setting(&wants, by_default::DOCUMENT).await?.is_none() {
            let text = "This copy request is illegal because it is trying to copy an object to itself without changing \
                        the object's metadata, storage class, website redirect location or encryption attributes.";
            return Err(s3(errors::refusal(S3ErrorCode::InvalidRequest, text)));
        }
        let precondition = translate::precondition_of(&request.headers).map_err(s3)?;
        let source_tags = if replaces_tags { None } else { Some(origin.tags(&*self.backend).await) };
        let wants = source_tags.as_ref().map_or_else(|| wants.clone(), |tags| with_source_tags(&wants, tags));
        wants.bucket_now(&*self.backend).await.map_err(s3)?;
        let wants = reading::conditional(&*self.backend, &wants, &key, &precondition).await.map_err(s3)?;
        let mut sent = kept(as_sent(&request)).map_err(s3)?;
        retention::admit(&*self.backend, &wants, &sent).await.map_err(s3)?;
        self.give_acl(&wants, as_sent(&request), &mut sent).await?;
        let encrypting = Encrypting::new(&*self.backend, &wants, asked).await.map_err(s3)?;
        encrypting.mark(&mut sent);
        let (given, of_copy) = attributes::split(sent);
        let announced = translate::announced(input.checksum_algorithm.as_ref(), None).map_err(s3)?;
        let target = |manifest: &Manifest, beside: &Attributes| {
            let known = manifest.checksums.first().map(|checksum| checksum.kind);
            let kind = announced.map(|(kind, _)| kind).or(known).unwrap_or(DEFAULT_KIND);
            let headers = if replaces { given } else { manifest.headers.clone() };
            // The source may have changed since its tags were read.
            let wants = if replaces_tags { wants.clone() } else { with_source_tags(&wants, &beside.tags) };
            wants.check(&self.backend.config())?;
            let is_tagged = !replaces_tags && !beside.tags.is_empty();
            if is_tagged && !self.may_copy_tags(&origin, beside, &wants) {
                return Err(OpError::Access(AccessError::Denied));
            }
            // Locks and the storage class are never copied.
            let tags = if replaces_tags { of_copy.tags.clone() } else { beside.tags.clone() };
            let headers = attributes::join(headers, &Attributes { tags, ..of_copy });
            let destination = Destination::Object { key: key.clone(), headers, precondition };
            Ok(Target { destination, kept: vec![kind] })
        };
        let copied = self.copies.run(&*self.backend, &origin, &wants, &encrypting, target).await;
        let (stored, source) = copied.map_err(s3)?;
        let sums = ChecksumFields::new(&stored.summary.checksums);
        let result = CopyObjectResult {
            e_tag: Some(etag(stored.summary.etag)),
            last_modified: Some(timestamp(stored.modified_ms)),
            checksum_crc32: sums.crc32,
            checksum_crc32c: sums.crc32c,
            checksum_crc64nvme: sums.crc64nvme,
            checksum_sha1: sums.sha1,
            checksum_sha256: sums.sha256,
            checksum_type: sums.of,
        };
        let output = CopyObjectOutput {
            copy_object_result: Some(result),
            copy_source_version_id: source.map(|id| id.to_string()),
            version_id: stored.version_id.map(|id| id.to_string()),
            ..CopyObjectOutput::default()
        };
        let mut headers = headers::transport(stored.transports);
        headers.extend(answered(encrypting.told()));
        headers.extend(self.expiration_of(&wants, &key).await);
        Ok(S3Response::with_headers(output, headers))
    }

    /// Whether the cached policies allow a deletion. Unsigned requests are screened so, since each denial in
    /// [`delete::many`] may query the metadata service.
    fn may_delete(&self, wants: &Wants, name: &ObjectIdentifier) -> bool {
        let actions = actions::of("DeleteObject", name.version_id.is_some()).unwrap_or_default();
        let wants =
            wants.asking(actions, Some(&name.key)).knowing(facts::of_version(name.version_id.as_deref()));
        wants.check(&self.backend.config()).is_ok()
    }

    /// Who copies tags reads them there and writes them here.
    fn may_copy_tags(&self, origin: &Origin, beside: &Attributes, wants: &Wants) -> bool {
        let config = self.backend.config();
        let read = actions::of("GetObjectTagging", origin.version.is_some()).unwrap_or_default();
        let source = origin.wants.seeing(Some(beside.clone()));
        // These are the new object's, whatever is there now.
        read.iter().all(|action| source.may(&config, action))
            && wants.seeing(None).may(&config, "s3:PutObjectTagging")
    }
}

/// What a copy reads: all of it, unconditionally.
pub(super) fn origin<T>(request: &S3Request<T>, source: &CopySource) -> S3Result<Origin> {
    let CopySource::Bucket { bucket, key, version_id } = source else {
        return Err(s3(errors::not_implemented("An access point as the source of a copy")));
    };
    let owner = header(request, "x-amz-source-expected-bucket-owner");
    let actions = actions::of("GetObject", version_id.is_some()).unwrap_or_default();
    let wants = requester(request)?.wants(bucket_name(bucket).map_err(s3)?, owner);
    let wants = wants.logged_separately(version_id.as_deref());
    Ok(Origin {
        wants: wants.asking(actions, Some(key)).knowing(facts::of_version(version_id.as_deref())),
        key: translate::key(key).map_err(s3)?,
        version: translate::version(version_id.as_deref()).map_err(s3)?,
        wanted: Wanted::All,
        conditions: tenfour_ops::conditions::Conditions::default(),
        customer: None,
    })
}

fn precondition(input: &PutObjectInput) -> S3Result<Precondition> {
    translate::precondition(input.if_match.as_ref(), input.if_none_match.as_ref()).map_err(s3)
}

/// Whether a request's headers name a checksum of its own choice.
pub(super) fn chose_checksum(headers: &HeaderMap) -> bool {
    Expected::of(headers).is_ok_and(|expected| expected.kind().is_some())
}

fn deletion(name: &ObjectIdentifier, bypass_governance: bool) -> Result<Deletion, Refusal> {
    let tag = name.e_tag.as_ref().map(|tag| tenfour_ops::conditions::parse_etag(tag.value()));
    Ok(Deletion {
        key: translate::key(&name.key)?,
        version: translate::version(name.version_id.as_deref())?,
        conditions: Conditions {
            object: tag.map_or(Precondition::None, |tag| Precondition::Match(tag.into_iter().collect())),
            modified_s: name.last_modified_time.clone().map(translate::modified),
            size: name.size.map(translate::size),
            ..Conditions::default()
        },
        bypass_governance,
    })
}

/// What was deleted, as an answer names it.
fn told(name: ObjectIdentifier, Deleted { version_id, is_marker }: Deleted) -> DeletedObject {
    DeletedObject {
        key: repeated(&name.key),
        version_id: name.version_id,
        delete_marker: is_marker.then_some(true),
        delete_marker_version_id: version_id.filter(|_| is_marker).map(|id| id.to_string()),
    }
}

fn failure(name: &ObjectIdentifier, refusal: Refusal) -> s3s::dto::Error {
    let key = name.key.as_str();
    let (repeated, message) = (repeated(key), refusal.message());
    let named = || format!("{message} (key, URL-encoded: {})", percent_encode(key));
    s3s::dto::Error {
        message: Some(if repeated.is_some() { message.to_owned() } else { named() }),
        key: repeated,
        code: Some(refusal.code().to_owned()),
        version_id: name.version_id.clone(),
    }
}

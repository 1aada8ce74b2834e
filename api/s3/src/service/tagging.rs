//! Handlers for object and bucket tagging.

use super::operations::{Operations, extract_access_request};
use super::settings::{parse_document, serialize_document};
use super::translate;
use crate::errors::{self, HandlerResult, Rejection};
use s3s::dto::{
    DeleteBucketTaggingInput, DeleteBucketTaggingOutput, DeleteObjectTaggingInput,
    DeleteObjectTaggingOutput, GetBucketTaggingInput, GetBucketTaggingOutput,
    GetObjectTaggingInput, GetObjectTaggingOutput, PutBucketTaggingInput, PutBucketTaggingOutput,
    PutObjectTaggingInput, PutObjectTaggingOutput, Tag, Tagging,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_ops::attributes::{BUCKET_TAGS_MAX, OBJECT_TAGS_MAX, check_tags};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::{amend, buckets, condition_keys};

/// Name of the bucket setting that holds the bucket's tags.
pub(super) const TAGGING_SETTING: &str = "tagging";

impl Operations {
    pub(super) async fn on_get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> HandlerResult<GetObjectTaggingOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let input = &request.input;
        let object = self
            .head_version(&access_request, &input.key, input.version_id.as_deref())
            .await?;
        let to_tag_dto = |(name, value)| Tag {
            key: Some(name),
            value: Some(value),
        };
        Ok(S3Response::new(GetObjectTaggingOutput {
            tag_set: object.attributes.tags.into_iter().map(to_tag_dto).collect(),
            version_id: object.version_id.map(|id| id.to_string()),
        }))
    }

    pub(super) async fn on_put_object_tagging(
        &self,
        request: S3Request<PutObjectTaggingInput>,
    ) -> HandlerResult<PutObjectTaggingOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let tags = parse_tags(input.tagging, OBJECT_TAGS_MAX)?;
        let access_request =
            access.with_condition_keys(condition_keys::from_object_tags(tags.iter().cloned()));
        let version_id = self
            .set_object_tags(
                &access_request,
                &input.key,
                input.version_id.as_deref(),
                tags,
            )
            .await?;
        Ok(S3Response::new(PutObjectTaggingOutput { version_id }))
    }

    pub(super) async fn on_delete_object_tagging(
        &self,
        request: S3Request<DeleteObjectTaggingInput>,
    ) -> HandlerResult<DeleteObjectTaggingOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let version_id = self
            .set_object_tags(
                &access_request,
                &input.key,
                input.version_id.as_deref(),
                Vec::new(),
            )
            .await?;
        Ok(S3Response::new(DeleteObjectTaggingOutput { version_id }))
    }

    async fn set_object_tags(
        &self,
        access_request: &AccessRequest,
        key: &str,
        raw_version_id: Option<&str>,
        tags: Vec<(String, String)>,
    ) -> Result<Option<String>, Rejection> {
        let key = translate::parse_key(key)?;
        let version = translate::parse_version_id(raw_version_id)?;
        let result = amend::change_attributes(
            &*self.backend,
            access_request,
            &key,
            version,
            AttributeChange::Tags(tags),
        )
        .await;
        Ok(result?.map(|id| id.to_string()))
    }

    pub(super) async fn on_get_bucket_tagging(
        &self,
        request: S3Request<GetBucketTaggingInput>,
    ) -> HandlerResult<GetBucketTaggingOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let tags_xml = settings.documents.get(TAGGING_SETTING).ok_or_else(|| {
            errors::rejection(S3ErrorCode::NoSuchTagSet, "The TagSet does not exist")
        })?;
        let Tagging { tag_set } = parse_document(tags_xml)?;
        Ok(S3Response::new(GetBucketTaggingOutput { tag_set }))
    }

    pub(super) async fn on_put_bucket_tagging(
        &self,
        request: S3Request<PutBucketTaggingInput>,
    ) -> HandlerResult<PutBucketTaggingOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let tags_xml = serialize_bucket_tags(request.input.tagging)?;
        self.set_setting(&access_request, TAGGING_SETTING, tags_xml)
            .await?;
        Ok(S3Response::new(PutBucketTaggingOutput::default()))
    }

    pub(super) async fn on_delete_bucket_tagging(
        &self,
        request: S3Request<DeleteBucketTaggingInput>,
    ) -> HandlerResult<DeleteBucketTaggingOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.set_setting(&access_request, TAGGING_SETTING, None)
            .await?;
        Ok(S3Response::new(DeleteBucketTaggingOutput::default()))
    }
}

/// Validates a tag set, and converts it to key-value pairs.
pub(super) fn parse_tags(
    tagging: Tagging,
    max_tag_count: usize,
) -> Result<Vec<(String, String)>, Rejection> {
    let to_pair = |tag: Tag| Some((tag.key?, tag.value?));
    let tags: Option<Vec<_>> = tagging.tag_set.into_iter().map(to_pair).collect();
    let tags = tags.ok_or_else(|| {
        errors::rejection(
            S3ErrorCode::MalformedXML,
            "The XML you provided was not well-formed: each tag must have <Key> and <Value>.",
        )
    })?;
    check_tags(&tags, max_tag_count)?;
    Ok(tags)
}

/// Validates a bucket's tags and serializes them as XML. Returns `None` for an empty tag set.
pub(super) fn serialize_bucket_tags(tagging: Tagging) -> Result<Option<String>, Rejection> {
    let has_tags = !parse_tags(tagging.clone(), BUCKET_TAGS_MAX)?.is_empty();
    has_tags.then(|| serialize_document(&tagging)).transpose()
}

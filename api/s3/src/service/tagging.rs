//! Handlers for object and bucket tagging.

use super::operations::{Operations, extract_access_request};
use super::settings::{parse_document, serialize_document};
use super::translate;
use crate::errors::{self, Rejection, to_s3_error};
use s3s::dto::{
    DeleteBucketTaggingInput, DeleteBucketTaggingOutput, DeleteObjectTaggingInput,
    DeleteObjectTaggingOutput, GetBucketTaggingInput, GetBucketTaggingOutput,
    GetObjectTaggingInput, GetObjectTaggingOutput, PutBucketTaggingInput, PutBucketTaggingOutput,
    PutObjectTaggingInput, PutObjectTaggingOutput, Tag, Tagging,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_ops::attributes::{BUCKET_TAGS_MAX, OBJECT_TAGS_MAX, check_tags};
use tenfour_ops::reading::open;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::ReadRange;
use tenfour_ops::{amend, buckets, condition_keys};

/// Name of the bucket setting that holds the bucket's tags.
pub(super) const TAGGING_SETTING: &str = "tagging";

impl Operations {
    pub(super) async fn on_get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> S3Result<S3Response<GetObjectTaggingOutput>> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let key = translate::parse_key(&request.input.key).map_err(to_s3_error)?;
        let version = translate::parse_version_id(request.input.version_id.as_deref())
            .map_err(to_s3_error)?;
        let object = open(
            &*self.backend,
            &access_request,
            &key,
            version,
            ReadRange::Head,
        )
        .await
        .map_err(to_s3_error)?;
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
    ) -> S3Result<S3Response<PutObjectTaggingOutput>> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let tags = parse_tags(input.tagging, OBJECT_TAGS_MAX).map_err(to_s3_error)?;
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
    ) -> S3Result<S3Response<DeleteObjectTaggingOutput>> {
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
    ) -> S3Result<Option<String>> {
        let key = translate::parse_key(key).map_err(to_s3_error)?;
        let version = translate::parse_version_id(raw_version_id).map_err(to_s3_error)?;
        let result = amend::change_attributes(
            &*self.backend,
            access_request,
            &key,
            version,
            AttributeChange::Tags(tags),
        )
        .await;
        Ok(result.map_err(to_s3_error)?.map(|id| id.to_string()))
    }

    pub(super) async fn on_get_bucket_tagging(
        &self,
        request: S3Request<GetBucketTaggingInput>,
    ) -> S3Result<S3Response<GetBucketTaggingOutput>> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request)
            .await
            .map_err(to_s3_error)?;
        let tags_xml = settings.documents.get(TAGGING_SETTING).ok_or_else(|| {
            to_s3_error(errors::rejection(
                S3ErrorCode::NoSuchTagSet,
                "The TagSet does not exist",
            ))
        })?;
        let Tagging { tag_set } = parse_document(tags_xml).map_err(to_s3_error)?;
        Ok(S3Response::new(GetBucketTaggingOutput { tag_set }))
    }

    pub(super) async fn on_put_bucket_tagging(
        &self,
        request: S3Request<PutBucketTaggingInput>,
    ) -> S3Result<S3Response<PutBucketTaggingOutput>> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let tags_xml = serialize_bucket_tags(request.input.tagging).map_err(to_s3_error)?;
        self.store_bucket_tags(&access_request, tags_xml).await?;
        Ok(S3Response::new(PutBucketTaggingOutput::default()))
    }

    pub(super) async fn on_delete_bucket_tagging(
        &self,
        request: S3Request<DeleteBucketTaggingInput>,
    ) -> S3Result<S3Response<DeleteBucketTaggingOutput>> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.store_bucket_tags(&access_request, None).await?;
        Ok(S3Response::new(DeleteBucketTaggingOutput::default()))
    }

    async fn store_bucket_tags(
        &self,
        access_request: &AccessRequest,
        tags_xml: Option<String>,
    ) -> S3Result<()> {
        let change = BucketChange::Document {
            name: TAGGING_SETTING.to_owned(),
            text: tags_xml,
        };
        buckets::change_settings(&*self.backend, access_request, change)
            .await
            .map_err(to_s3_error)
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

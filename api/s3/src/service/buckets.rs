//! Handlers for listing, creating, looking up and deleting buckets.

use super::encryption::to_header_map;
use super::operations::{Operations, extract_access_request, extract_requester, header, owner_dto};
use super::ownership::parse_ownership_header;
use super::settings::parse_document;
use super::tagging::{TAGGING_SETTING, parse_tags, serialize_bucket_tags};
use super::translate::timestamp_to_dto;
use crate::errors::{self, HandlerResult, Rejection};
use crate::request::auth::parse_bucket_name;
use crate::request::headers::{reject_unsupported, requested_acl};
use crate::request::host::check_bucket_name_against_host;
use crate::request::normalize::document::BucketTags;
use crate::request::path_prefix::PathPrefix;
use hyper::HeaderMap;
use s3s::dto::{
    Bucket, BucketLocationConstraint, CreateBucketInput, CreateBucketOutput, DeleteBucketInput,
    DeleteBucketOutput, GetBucketLocationInput, GetBucketLocationOutput, HeadBucketInput,
    HeadBucketOutput, ListBucketsInput, ListBucketsOutput, Tagging,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_metadata_client::api::cluster::{BucketSettings, ObjectLock};
use tenfour_metadata_client::api::{BucketState, ClusterRejection};
use tenfour_ops::attributes::BUCKET_TAGS_MAX;
use tenfour_ops::condition_keys::{self, ConditionKeyValue};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::{OpError, acls, buckets};
use tenfour_types::Versioning;

/// The region that S3 reports as an empty `LocationConstraint`.
const DEFAULT_REGION: &str = "us-east-1";

/// Returns the settings requested for a new bucket. Object Lock requires versioning, so requesting
/// Object Lock enables both.
fn initial_settings(request: &S3Request<CreateBucketInput>) -> Result<BucketSettings, Rejection> {
    let mut settings = BucketSettings::default();
    if request.input.object_lock_enabled_for_bucket == Some(true) {
        settings.versioning = Versioning::Enabled;
        settings.object_lock = Some(ObjectLock::default());
    }
    if let Some(BucketTags(tagging_xml)) = request.extensions.get() {
        let tags_document = serialize_bucket_tags(parse_requested_tags(tagging_xml)?)?;
        settings
            .documents
            .extend(tags_document.map(|tags| (TAGGING_SETTING.to_owned(), tags)));
    }
    Ok(settings)
}

fn bucket_arn_headers(bucket: &str) -> HeaderMap {
    to_header_map(vec![("x-amz-bucket-arn", format!("arn:aws:s3:::{bucket}"))])
}

fn parse_requested_tags(tagging_xml: &str) -> Result<Tagging, Rejection> {
    parse_document(tagging_xml).map_err(|_| {
        let message = "The Tags element of the CreateBucketConfiguration is malformed.";
        errors::rejection(S3ErrorCode::MalformedXML, message)
    })
}

/// Returns the IAM condition keys (tags and location constraint) that come from the body of a
/// `CreateBucket` request.
fn create_bucket_condition_keys(
    request: &S3Request<CreateBucketInput>,
) -> Result<Vec<ConditionKeyValue>, Rejection> {
    let mut body_condition_keys = match request.extensions.get() {
        Some(BucketTags(tagging_xml)) => condition_keys::from_bucket_tags(
            parse_tags(parse_requested_tags(tagging_xml)?, BUCKET_TAGS_MAX)?.into_iter(),
        ),
        None => Vec::new(),
    };
    let configuration = request.input.create_bucket_configuration.as_ref();
    let location_constraint =
        configuration.and_then(|configuration| configuration.location_constraint.as_ref());
    body_condition_keys.extend(location_constraint.map(|location_constraint| {
        (
            "s3:LocationConstraint".to_owned(),
            location_constraint.as_str().to_owned(),
        )
    }));
    Ok(body_condition_keys)
}

impl Operations {
    pub(super) async fn on_list_buckets(
        &self,
        request: S3Request<ListBucketsInput>,
    ) -> HandlerResult<ListBucketsOutput> {
        let (user, all_buckets) =
            buckets::list(&*self.backend, &extract_requester(&request.extensions)?).await?;
        let input = request.input;
        let prefix = input.prefix.clone().unwrap_or_default();
        let start_after = input.continuation_token.unwrap_or_default();
        let max_buckets = input
            .max_buckets
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(usize::MAX)
            .max(1);
        let filters_by_other_region = input
            .bucket_region
            .is_some_and(|region| *region != *self.region);
        let mut buckets_in_page: Vec<_> = all_buckets
            .into_iter()
            .filter(|bucket| {
                !filters_by_other_region
                    && bucket.name.as_str().starts_with(&prefix)
                    && bucket.name.as_str() > start_after.as_str()
            })
            .collect();
        let is_truncated = buckets_in_page.len() > max_buckets;
        buckets_in_page.truncate(max_buckets);
        let continuation_token = if is_truncated {
            buckets_in_page.last().map(|bucket| bucket.name.to_string())
        } else {
            None
        };
        let to_dto = |bucket: tenfour_metadata_client::api::Bucket| Bucket {
            name: Some(bucket.name.to_string()),
            creation_date: Some(timestamp_to_dto(bucket.created_ms)),
            bucket_region: Some(self.region.to_string()),
        };
        Ok(S3Response::new(ListBucketsOutput {
            owner: Some(owner_dto(&user.access_key, &user.display_name)),
            buckets: Some(buckets_in_page.into_iter().map(to_dto).collect()),
            continuation_token,
            prefix: input.prefix,
        }))
    }

    pub(super) async fn on_create_bucket(
        &self,
        request: S3Request<CreateBucketInput>,
    ) -> HandlerResult<CreateBucketOutput> {
        reject_unsupported(&request.headers)?;
        let configuration = request.input.create_bucket_configuration.as_ref();
        if configuration.is_some_and(|configuration| {
            configuration.location.is_some() || configuration.bucket.is_some()
        }) {
            return Err(errors::not_implemented(
                "A directory bucket (<Location> or <Bucket>)",
            ));
        }
        let location_constraint =
            configuration.and_then(|configuration| configuration.location_constraint.as_ref());
        if let Some(constraint) = location_constraint
            .map(BucketLocationConstraint::as_str)
            .filter(|text| !text.is_empty())
        {
            self.check_location_constraint(constraint)?;
        }
        let bucket_name = parse_bucket_name(&request.input.bucket)?;
        check_bucket_name_against_host(
            &bucket_name,
            &request.headers,
            self.virtual_host_domain.as_deref(),
        )?;
        if let Some(path_prefix) = request.extensions.get::<PathPrefix>() {
            path_prefix.check_bucket_name(bucket_name.as_str())?;
        }
        let location = Some(format!("/{bucket_name}"));
        let mut settings = initial_settings(&request)?;
        let is_object_lock_off = settings.object_lock.is_none();
        let bucket_creator = extract_requester(&request.extensions)?
            .with_condition_keys(create_bucket_condition_keys(&request)?);
        let acl_request = requested_acl(&request.headers)?;
        let ownership = parse_ownership_header(header(&request, "x-amz-object-ownership"))?;
        acls::authorize_and_init_bucket(
            &*self.backend,
            &bucket_creator,
            &bucket_name,
            ownership,
            &acl_request,
            &mut settings,
        )
        .await?;
        if settings.documents.contains_key(TAGGING_SETTING) {
            let config = self.backend.refresh_config().await?;
            bucket_creator.authorize_account_action(
                &config,
                "s3:TagResource",
                &format!("arn:aws:s3:::{bucket_name}"),
            )?;
        }
        match buckets::create(
            &*self.backend,
            &bucket_creator,
            bucket_name.clone(),
            settings,
        )
        .await
        {
            Ok(_) => {}
            // As in S3, creating a bucket that the requester already owns succeeds in us-east-1. It
            // still fails if Object Lock was requested, because success would wrongly suggest that
            // Object Lock is now enabled.
            Err(OpError::Cluster(ClusterRejection::BucketOwnedByYou))
                if is_object_lock_off && &*self.region == DEFAULT_REGION =>
            {
                let access_request = bucket_creator
                    .access_request(bucket_name.clone(), None)
                    .for_actions(&["s3:CreateBucket"], None);
                self.check_not_being_deleted(&access_request).await?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(S3Response::with_headers(
            CreateBucketOutput { location },
            bucket_arn_headers(bucket_name.as_str()),
        ))
    }

    /// Fails if the bucket is being deleted.
    async fn check_not_being_deleted(
        &self,
        access_request: &AccessRequest,
    ) -> Result<(), Rejection> {
        match buckets::authorized_bucket(&*self.backend, access_request)
            .await?
            .state
        {
            BucketState::Open => Ok(()),
            BucketState::Closing => Err(OpError::BucketClosing.into()),
        }
    }

    fn check_location_constraint(&self, location_constraint: &str) -> Result<(), Rejection> {
        if self.accepts_any_region || location_constraint == &*self.region {
            return Ok(());
        }
        let message = format!(
            "The {location_constraint} location constraint is incompatible for the region this request was \
             sent to. The gateway's region is {}.",
            self.region
        );
        Err(errors::rejection(
            S3ErrorCode::IllegalLocationConstraintException,
            message,
        ))
    }

    pub(super) async fn on_head_bucket(
        &self,
        request: S3Request<HeadBucketInput>,
    ) -> HandlerResult<HeadBucketOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        buckets::authorized_bucket(&*self.backend, &access_request).await?;
        let output = HeadBucketOutput {
            access_point_alias: Some(false),
            ..Default::default()
        };
        Ok(S3Response::with_headers(
            output,
            bucket_arn_headers(&request.input.bucket),
        ))
    }

    pub(super) async fn on_delete_bucket(
        &self,
        request: S3Request<DeleteBucketInput>,
    ) -> HandlerResult<DeleteBucketOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        buckets::delete_bucket(&*self.backend, &access_request).await?;
        Ok(S3Response::new(DeleteBucketOutput::default()))
    }

    pub(super) async fn on_get_bucket_location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> HandlerResult<GetBucketLocationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        buckets::authorized_bucket(&*self.backend, &access_request).await?;
        let location_constraint = (&*self.region != DEFAULT_REGION)
            .then(|| BucketLocationConstraint::from(self.region.to_string()));
        Ok(S3Response::new(GetBucketLocationOutput {
            location_constraint,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_bucket_tags_are_a_client_error() {
        let parse = |tags: &str| {
            parse_requested_tags(&format!("<Tagging><TagSet>{tags}</TagSet></Tagging>"))
        };
        let tagging = parse("<Tag><Key>a</Key><Value>b</Value></Tag>").unwrap();
        assert_eq!(tagging.tag_set.len(), 1);
        for tags in [
            "<Tag><Key>a</Key><Key>b</Key></Tag>",
            "<Tag><Key>a</Value></Tag>",
        ] {
            assert_eq!(parse(tags).unwrap_err().code(), "MalformedXML", "{tags}");
        }
    }
}

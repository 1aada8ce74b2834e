//! Handlers for a bucket's lifecycle configuration, and the expiration headers of responses.

use super::lifecycle_rules;
use super::operations::{Operations, extract_access_request};
use super::rdma_body::{BodyTransport, requested_body_transport};
use super::translate::timestamp_to_dto;
use crate::body::payload::RawBody;
use crate::errors::{self, HandlerResult};
use crate::query::percent_encode;
use crate::request::headers::extract_stored_headers;
use crate::request::normalize::canonical_headers;
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use s3s::dto::{
    DeleteBucketLifecycleInput, DeleteBucketLifecycleOutput, GetBucketLifecycleConfigurationInput,
    GetBucketLifecycleConfigurationOutput, PutBucketLifecycleConfigurationInput,
    PutBucketLifecycleConfigurationOutput, PutObjectInput, Timestamp,
    TransitionDefaultMinimumObjectSize,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use std::sync::Arc;
use tenfour_ops::dates::http_date;
use tenfour_ops::lifecycle::{DOCUMENT_NAME, Expiry, LifecycleConfig, LifecycleObject};
use tenfour_ops::requester::{AccessRequest, LookupAuthorizer};
use tenfour_ops::transfer::ReadRange;
use tenfour_ops::{attributes, buckets};
use tenfour_types::{ObjectKey, VersionRef};

const EXPIRATION_HEADER: &str = "x-amz-expiration";

/// The value reported for `TransitionDefaultMinimumObjectSize` if the client did not set one. The
/// setting is only stored and reported, because transitions are not supported.
const DEFAULT_TRANSITION_MINIMUM_SIZE: &str =
    TransitionDefaultMinimumObjectSize::ALL_STORAGE_CLASSES_128K;
const VALID_TRANSITION_MINIMUM_SIZES: [&str; 2] = [
    DEFAULT_TRANSITION_MINIMUM_SIZE,
    TransitionDefaultMinimumObjectSize::VARIES_BY_STORAGE_CLASS,
];

impl Operations {
    pub(super) async fn on_get_bucket_lifecycle_configuration(
        &self,
        request: S3Request<GetBucketLifecycleConfigurationInput>,
    ) -> HandlerResult<GetBucketLifecycleConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let lifecycle_config = settings
            .documents
            .get(DOCUMENT_NAME)
            .and_then(|text| LifecycleConfig::from_json(text));
        let Some(lifecycle_config) = lifecycle_config else {
            let message = "The lifecycle configuration does not exist";
            return Err(errors::rejection(
                S3ErrorCode::NoSuchLifecycleConfiguration,
                message,
            ));
        };
        let transition_minimum_size = lifecycle_config
            .transition_minimum
            .clone()
            .unwrap_or_else(|| DEFAULT_TRANSITION_MINIMUM_SIZE.to_owned());
        Ok(S3Response::new(GetBucketLifecycleConfigurationOutput {
            rules: Some(lifecycle_rules::rules_to_dto(&lifecycle_config)),
            transition_default_minimum_object_size: Some(transition_minimum_size.into()),
        }))
    }

    pub(super) async fn on_put_bucket_lifecycle_configuration(
        &self,
        request: S3Request<PutBucketLifecycleConfigurationInput>,
    ) -> HandlerResult<PutBucketLifecycleConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let Some(configuration) = request.input.lifecycle_configuration else {
            let message = "The request body must contain a LifecycleConfiguration.";
            return Err(errors::rejection(
                S3ErrorCode::MissingRequestBodyError,
                message,
            ));
        };
        let transition_minimum_size = request.input.transition_default_minimum_object_size;
        let transition_minimum_size = transition_minimum_size
            .as_ref()
            .map_or(
                DEFAULT_TRANSITION_MINIMUM_SIZE,
                TransitionDefaultMinimumObjectSize::as_str,
            )
            .to_owned();
        if !VALID_TRANSITION_MINIMUM_SIZES.contains(&transition_minimum_size.as_str()) {
            let message = format!(
                "Invalid TransitionDefaultMinimumObjectSize found: {transition_minimum_size}"
            );
            return Err(errors::invalid_request(message));
        }
        let rules = lifecycle_rules::parse_rules(configuration)?;
        let lifecycle_config = LifecycleConfig {
            rules,
            transition_minimum: Some(transition_minimum_size.clone()),
        };
        self.set_setting(
            &access_request,
            DOCUMENT_NAME,
            Some(lifecycle_config.to_json()),
        )
        .await?;
        Ok(S3Response::new(PutBucketLifecycleConfigurationOutput {
            transition_default_minimum_object_size: Some(transition_minimum_size.into()),
        }))
    }

    pub(super) async fn on_delete_bucket_lifecycle(
        &self,
        request: S3Request<DeleteBucketLifecycleInput>,
    ) -> HandlerResult<DeleteBucketLifecycleOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.remove_setting(&access_request, DOCUMENT_NAME).await?;
        Ok(S3Response::new(DeleteBucketLifecycleOutput {}))
    }

    /// Returns the lifecycle rules of the request's bucket, if it has any.
    fn bucket_lifecycle_config(
        &self,
        access_request: &AccessRequest,
    ) -> Option<Arc<LifecycleConfig>> {
        let config = self.backend.config();
        if config.settings.is_empty() {
            return None;
        }
        let bucket_id = config.buckets.get(access_request.bucket())?.id;
        self.lifecycle_cache
            .get_or_parse(bucket_id, config.settings.get(&bucket_id)?)
    }

    /// Adds `x-amz-expiration` if a lifecycle rule will expire the object. The header is omitted if
    /// the request names a version.
    pub(super) fn add_expiration_header(
        &self,
        headers: &mut HeaderMap,
        access_request: &AccessRequest,
        requested_version: Option<VersionRef>,
        lifecycle_object: &LifecycleObject<'_>,
    ) {
        let lifecycle_config = if requested_version.is_none() {
            self.bucket_lifecycle_config(access_request)
        } else {
            None
        };
        let expiry = lifecycle_config.as_ref().and_then(|lifecycle| {
            lifecycle.current_version_expiry(lifecycle_object, self.backend.lifecycle_day())
        });
        if let Some(value) = expiry.and_then(expiration_header_value) {
            headers.insert(EXPIRATION_HEADER, value);
        }
    }

    /// Adds `x-amz-expiration` to the response of a PUT.
    pub(super) fn add_expiration_header_for_put(
        &self,
        headers: &mut HeaderMap,
        access_request: &AccessRequest,
        request: &S3Request<PutObjectInput>,
        modified_ms: u64,
    ) {
        if self.bucket_lifecycle_config(access_request).is_none() {
            return;
        }
        let body_size = request
            .extensions
            .get::<RawBody>()
            .map_or(0, |raw_body| raw_body.payload_info().size);
        let object_size = match requested_body_transport(&request.headers) {
            Ok(BodyTransport::Rdma(client_memory)) if body_size == 0 => client_memory.bytes,
            _ => body_size,
        };
        let attributes = extract_stored_headers(canonical_headers(request))
            .map(|stored| attributes::split_attributes(stored).1)
            .unwrap_or_default();
        let lifecycle_object =
            LifecycleObject::new(&request.input.key, object_size, &attributes, modified_ms);
        self.add_expiration_header(headers, access_request, None, &lifecycle_object);
    }

    /// Returns the `x-amz-expiration` header, if any, for the object just stored under `key`. Looks
    /// the object up only if the bucket has lifecycle rules.
    pub(super) async fn look_up_expiration_headers(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
    ) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if self.bucket_lifecycle_config(access_request).is_some()
            && let Ok(open_object) = self
                .backend
                .get(
                    &LookupAuthorizer(access_request),
                    key,
                    None,
                    ReadRange::Head,
                )
                .await
        {
            let lifecycle_object = LifecycleObject::new(
                key.as_str(),
                open_object.manifest.size,
                &open_object.attributes,
                open_object.manifest.modified_ms,
            );
            self.add_expiration_header(&mut headers, access_request, None, &lifecycle_object);
        }
        headers
    }

    /// Returns the time at which a lifecycle rule will abort an incomplete upload. Also returns the
    /// rule's id, if the id is a valid header value.
    pub(super) fn upload_abort_schedule(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
        created_ms: u64,
    ) -> Option<(Timestamp, Option<String>)> {
        let lifecycle_config = self.bucket_lifecycle_config(access_request)?;
        let expiry = lifecycle_config.upload_expiry(
            key.as_str(),
            created_ms,
            self.backend.lifecycle_day(),
        )?;
        let rule_id = HeaderValue::from_bytes(expiry.rule_id.as_bytes())
            .is_ok()
            .then(|| expiry.rule_id.to_owned());
        Some((timestamp_to_dto(expiry.expires_at_ms), rule_id))
    }
}

/// Formats the `x-amz-expiration` value, with the rule id percent-encoded as in S3.
fn expiration_header_value(expiry: Expiry<'_>) -> Option<HeaderValue> {
    let date = http_date(expiry.expires_at_ms);
    let rule_id = percent_encode(expiry.rule_id);
    HeaderValue::from_str(&format!("expiry-date=\"{date}\", rule-id=\"{rule_id}\"")).ok()
}

//! Configures the S3 library (s3s): its limits, and its hooks for authentication and authorization.

use crate::request::auth::AccessCheck;
use crate::request::credentials::SecretKeyProvider;
use crate::request::host::VirtualHostDomain;
use crate::request::normalize::document;
use crate::request::signature::CLOCK_SKEW_MAX_SECONDS;
use crate::service::Operations;
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, Uri};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::route::S3Route;
use s3s::service::S3ServiceBuilder;
use s3s::{Body, S3Request, S3Response, S3Result};
use std::sync::Arc;
use tenfour_ops::key_usage::KeyUsageRecorder;

/// Returns the request limits for s3s.
pub fn s3s_limits() -> Arc<S3Config> {
    let mut limits = S3Config::default();
    limits.xml_max_body_size = usize::try_from(document::XML_BYTES_MAX).unwrap_or(usize::MAX);
    limits.presigned_url_max_skew_time_secs = CLOCK_SKEW_MAX_SECONDS;
    Arc::new(limits)
}

/// Creates an s3s service builder that serves `operations`. If `domain` is set, its subdomains are
/// treated as virtual-hosted buckets.
pub fn service_builder(
    key_usage_recorder: &KeyUsageRecorder,
    operations: &Operations,
    limits: &Arc<S3Config>,
    domain: Option<&String>,
) -> S3ServiceBuilder {
    let mut builder = S3ServiceBuilder::new(operations.clone());
    builder.set_config(Arc::new(StaticConfigProvider::new(limits.clone())));
    builder.set_auth(SecretKeyProvider::new(key_usage_recorder.backend().clone()));
    builder.set_access(AccessCheck::new(
        key_usage_recorder.backend().clone(),
        key_usage_recorder.clone(),
    ));
    if let Some(domain) = domain {
        builder.set_host(VirtualHostDomain(domain.clone()));
    }
    builder
}

/// A route that returns 200 for every request with a valid signature, and does nothing else.
pub struct VerifyOnlyRoute;

#[async_trait::async_trait]
impl S3Route for VerifyOnlyRoute {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, _: S3Request<Body>) -> S3Result<S3Response<Body>> {
        Ok(S3Response::new(Body::empty()))
    }
}

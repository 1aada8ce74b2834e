//! State shared by the S3 handlers, and helpers that extract the requester, the `AccessRequest` and
//! the body from a request.

use crate::body::expected::ExpectedDigests;
use crate::body::payload::{BodySource, RawBody};
use crate::errors::{self, Rejection};
use crate::request::auth::parse_bucket_name;
use crate::request::path_prefix::client_path;
use crate::request::signature::RequestRules;
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::http::Extensions;
use s3s::dto::Owner;
use s3s::{S3ErrorCode, S3Request};
use std::sync::Arc;
use tenfour_api_rdma::token::TokenService;
use tenfour_metadata_client::api::Bucket;
use tenfour_ops::Backend;
use tenfour_ops::copy::Copier;
use tenfour_ops::lifecycle::LifecycleRulesCache;
use tenfour_ops::rejection::slow_down;
use tenfour_ops::requester::{AccessRequest, RequestContext, Requester};
use tenfour_ops::transfer::{SourceError, WriteError};
use tenfour_types::ChecksumKind;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The checksum algorithm that is used for an object if the client specifies none.
pub(super) const DEFAULT_CHECKSUM_KIND: ChecksumKind = ChecksumKind::Crc64Nvme;

/// Maximum number of concurrent anonymous uploads. Anonymous uploads have their own limit, because
/// a public bucket lets anyone start them.
const ANONYMOUS_UPLOADS_MAX: usize = 32;

/// The S3 operation handlers. Clones share the memory for copies and the limit on anonymous uploads.
#[derive(Clone)]
pub struct Operations {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) region: Arc<str>,
    pub(super) accepts_any_region: bool,
    pub(super) virtual_host_domain: Option<Arc<str>>,
    pub(super) copier: Copier,
    pub(super) rdma_token_service: Arc<TokenService>,
    pub(super) lifecycle_cache: Arc<LifecycleRulesCache>,
    anonymous_upload_permits: Arc<Semaphore>,
}

impl Operations {
    pub fn new(
        backend: Arc<dyn Backend>,
        rules: &RequestRules,
        rdma_token_service: Arc<TokenService>,
    ) -> Self {
        let copier = Copier::new(backend.free_memory_bytes());
        let region = rules.region.as_str().into();
        let virtual_host_domain = rules.domain.as_deref().map(Arc::from);
        let anonymous_upload_permits = Arc::new(Semaphore::new(ANONYMOUS_UPLOADS_MAX));
        Self {
            backend,
            region,
            accepts_any_region: rules.accepts_any_region,
            virtual_host_domain,
            copier,
            rdma_token_service,
            lifecycle_cache: Arc::default(),
            anonymous_upload_permits,
        }
    }

    /// Takes a permit for an anonymous upload, or fails with `SlowDown` if none is free. Signed
    /// uploads need no permit.
    pub(super) fn acquire_anonymous_upload_permit(
        &self,
        access_request: &AccessRequest,
    ) -> Result<Option<SemaphorePermit<'_>>, Rejection> {
        if !access_request.requester().is_anonymous() {
            return Ok(None);
        }
        self.anonymous_upload_permits
            .try_acquire()
            .map(Some)
            .map_err(|_| slow_down())
    }

    pub(super) fn bucket_owner_dto(&self, bucket: &Bucket) -> Owner {
        self.user_dto(&bucket.owner)
    }

    /// Returns the `Owner` element for the user with this canonical id.
    pub(super) fn user_dto(&self, user_id: &str) -> Owner {
        owner_dto(
            user_id,
            self.backend
                .config()
                .users
                .get(user_id)
                .map_or("", |user| user.display_name.as_str()),
        )
    }
}

/// Reconstructs the URL that the client used, without its query.
pub(super) fn request_url<T>(request: &S3Request<T>) -> String {
    let is_tls = request
        .extensions
        .get::<RequestContext>()
        .is_some_and(|context| context.is_tls);
    let scheme = if is_tls { "https" } else { "http" };
    format!(
        "{scheme}://{}{}",
        header(request, "host").unwrap_or_default(),
        client_path(request.extensions.get(), request.uri.path())
    )
}

/// Returns the requester, which the authorization hook (`AccessCheck`) stored in the request's
/// extensions.
pub(super) fn extract_requester(extensions: &Extensions) -> Result<Requester, Rejection> {
    let requester = extensions.get::<Requester>().cloned();
    requester.ok_or_else(|| errors::rejection(S3ErrorCode::AccessDenied, "Access Denied"))
}

/// Returns the value of a request header, or `None` if it is absent or not printable ASCII.
pub(super) fn header<'a, T>(request: &'a S3Request<T>, name: &str) -> Option<&'a str> {
    request
        .headers
        .get(name)
        .and_then(|value| value.to_str().ok())
}

/// Returns the `AccessRequest` that `AccessCheck` authorized before the body was read. If there is
/// none for `bucket`, returns a new one that has not been authorized yet.
pub(super) fn extract_access_request<T>(
    request: &S3Request<T>,
    bucket: &str,
) -> Result<AccessRequest, Rejection> {
    access_request_from(&request.extensions, &request.headers, bucket)
}

// Not generic, so that it is compiled once for all operations.
fn access_request_from(
    extensions: &Extensions,
    headers: &HeaderMap,
    bucket: &str,
) -> Result<AccessRequest, Rejection> {
    if let Some(access_request) = extensions
        .get::<AccessRequest>()
        .filter(|access_request| access_request.bucket().as_str() == bucket)
    {
        return Ok(access_request.clone());
    }
    let bucket = parse_bucket_name(bucket)?;
    let expected_owner = headers.get("x-amz-expected-bucket-owner");
    let expected_owner = expected_owner.and_then(|value| value.to_str().ok());
    Ok(extract_requester(extensions)?.access_request(bucket, expected_owner))
}

/// Opens the request body for reading. The returned flag says whether the body has signed
/// `aws-chunked` chunks. The returned `BodySource` computes the checksums in
/// `default_checksum_kinds`, in addition to any that the client chose.
pub(super) fn open_body<T>(
    request: &S3Request<T>,
    default_checksum_kinds: &[ChecksumKind],
) -> Result<(BodySource<Incoming>, bool), Rejection> {
    let raw_body = request.extensions.get::<RawBody>();
    let expected_digests = ExpectedDigests::from_headers(&request.headers)?;
    let requester = extract_requester(&request.extensions)?;
    let amz_date = header(request, "x-amz-date").unwrap_or_default();
    let opened_body = raw_body.and_then(|raw_body| {
        let body_source = raw_body.open(
            expected_digests,
            requester.secret_key(),
            amz_date,
            default_checksum_kinds,
        )?;
        Some((body_source, raw_body.has_signed_chunks()))
    });
    // `RawBody` is missing only if `guard::admit_request` did not recognise the URL path as an
    // object path.
    opened_body.ok_or_else(|| {
        errors::rejection(S3ErrorCode::InvalidURI, "Couldn't parse the specified URI.")
    })
}

/// Converts a write error to an S3 error. `SourceError::SignatureMismatch` means a bad chunk
/// signature if the body has signed chunks, and otherwise a wrong payload hash.
pub(super) fn map_write_error(error: WriteError, has_signed_chunks: bool) -> Rejection {
    if has_signed_chunks && matches!(error, WriteError::Source(SourceError::SignatureMismatch)) {
        let message =
            "The signature of a chunk or of the trailers does not match the calculated signature.";
        return errors::rejection(S3ErrorCode::SignatureDoesNotMatch, message);
    }
    Rejection::from(error)
}

/// Builds the `Owner` element of a response.
pub(super) fn owner_dto(user_id: &str, display_name: &str) -> Owner {
    Owner {
        id: Some(user_id.to_owned()),
        display_name: Some(
            tenfour_access::directory::escape_unprintable(display_name).into_owned(),
        ),
    }
}

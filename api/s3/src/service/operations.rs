//! What every operation stands on: the backend, who sent a request and for which bucket, and the bytes that it brings.

use crate::body::expected::ExpectedDigests;
use crate::body::payload::{BodySource, RawBody};
use crate::errors::{self, s3};
use crate::request::auth::bucket_name;
use crate::request::signature::RequestRules;
use hyper::body::Incoming;
use s3s::dto::Owner;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Result};
use std::sync::Arc;
use tenfour_api_rdma::token::TokenService;
use tenfour_metadata_client::api::Bucket;
use tenfour_ops::Backend;
use tenfour_ops::copy::CopyLimiter;
use tenfour_ops::lifecycle::RulesCache;
use tenfour_ops::rejection::slow_down;
use tenfour_ops::requester::{AccessRequest, Requester};
use tenfour_ops::transfer::{SourceError, WriteError};
use tenfour_types::ChecksumKind;
use tokio::sync::{Semaphore, SemaphorePermit};

/// What an object keeps when its creator names no checksum.
pub(super) const DEFAULT_CHECKSUM: ChecksumKind = ChecksumKind::Crc64Nvme;

/// Objects that are received at once from clients who signed nothing, where policies let them: they may be anybody.
const ANONYMOUS_UPLOADS_MAX: usize = 32;

/// The operations, over a backend. Copies take turns, also those of its clones.
#[derive(Clone)]
pub struct Operations {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) region: Arc<str>,
    pub(super) domain: Option<Arc<str>>,
    pub(super) is_tls: bool,
    pub(super) copies: Arc<CopyLimiter>,
    pub(super) tokens: Arc<TokenService>,
    pub(super) lifecycle: Arc<RulesCache>,
    anonymous_uploads: Arc<Semaphore>,
}

impl Operations {
    /// Over a backend.
    pub fn new(backend: Arc<dyn Backend>, rules: &RequestRules, tokens: Arc<TokenService>) -> Self {
        let copies = Arc::new(CopyLimiter::new(backend.memory_bytes()));
        let (region, is_tls) = (rules.region.as_str().into(), rules.is_tls);
        let domain = rules.domain.as_deref().map(Arc::from);
        let anonymous_uploads = Arc::new(Semaphore::new(ANONYMOUS_UPLOADS_MAX));
        Self { backend, region, domain, is_tls, copies, tokens, lifecycle: Arc::default(), anonymous_uploads }
    }

    /// The turn of somebody who sends an object; only who signed nothing may have to wait for one.
    pub(super) fn upload_permit(&self, access: &AccessRequest) -> S3Result<Option<SemaphorePermit<'_>>> {
        if !access.requester().is_anonymous() {
            return Ok(None);
        }
        self.anonymous_uploads.try_acquire().map(Some).map_err(|_| s3(slow_down()))
    }

    /// The owner of a bucket, as answers name it.
    pub(super) fn owner_of(&self, bucket: &Bucket) -> Owner {
        self.user(&bucket.owner)
    }

    /// The user with this canonical id, as responses name it.
    pub(super) fn user(&self, id: &str) -> Owner {
        owner(id, self.backend.config().users.get(id).map_or("", |user| user.display_name.as_str()))
    }

    /// The URL of a request, without its query, as its sender wrote it. A proxy in front may speak TLS where this server does not.
    pub(super) fn url<T>(&self, request: &S3Request<T>) -> String {
        let forwarded =
            header(request, "x-forwarded-proto").filter(|scheme| ["http", "https"].contains(scheme));
        let scheme = forwarded.unwrap_or(if self.is_tls { "https" } else { "http" });
        format!("{scheme}://{}{}", header(request, "host").unwrap_or_default(), request.uri.path())
    }
}

/// Who sent a request: the check before its body left it there.
pub(super) fn requester<T>(request: &S3Request<T>) -> S3Result<Requester> {
    let requester = request.extensions.get::<Requester>().cloned();
    requester.ok_or_else(|| s3(errors::rejection(S3ErrorCode::AccessDenied, "Access Denied")))
}

/// A header of a request, when it is text.
pub(super) fn header<'a, T>(request: &'a S3Request<T>, name: &str) -> Option<&'a str> {
    request.headers.get(name).and_then(|value| value.to_str().ok())
}

/// Who sent a request, for which bucket, and what for: as it was decided before its body was read.
pub(super) fn access_request<T>(request: &S3Request<T>, bucket: &str) -> S3Result<AccessRequest> {
    if let Some(access) =
        request.extensions.get::<AccessRequest>().filter(|access| access.bucket().as_str() == bucket)
    {
        return Ok(access.clone());
    }
    let bucket = bucket_name(bucket).map_err(s3)?;
    Ok(requester(request)?.access_request(bucket, header(request, "x-amz-expected-bucket-owner")))
}

/// The bytes that a request brings. `kept` are the kinds of checksums that are wanted when the client chose none.
pub(super) fn open_body<T>(
    request: &S3Request<T>,
    default_kinds: &[ChecksumKind],
) -> S3Result<(BodySource<Incoming>, bool)> {
    let body = request.extensions.get::<RawBody>();
    let expected = ExpectedDigests::from_headers(&request.headers).map_err(s3)?;
    let requester = requester(request)?;
    let date = header(request, "x-amz-date").unwrap_or_default();
    let opened = body.and_then(|body| {
        let source = body.open(expected, requester.secret_key(), date, default_kinds)?;
        Some((source, body.has_signed_chunks()))
    });
    // A path that our guard did not take for an object's.
    opened.ok_or_else(|| s3(errors::rejection(S3ErrorCode::InvalidURI, "Couldn't parse the specified URI.")))
}

/// A write's error; the signature of a chunk is not that of the payload.
pub(super) fn write_error(error: WriteError, has_signed_chunks: bool) -> S3Error {
    if has_signed_chunks && matches!(error, WriteError::Source(SourceError::SignatureMismatch)) {
        let text = "The signature of a chunk or of the trailers does not match the calculated signature.";
        return s3(errors::rejection(S3ErrorCode::SignatureDoesNotMatch, text));
    }
    s3(error)
}

/// A user, as answers name it.
pub(super) fn owner(id: &str, display_name: &str) -> Owner {
    Owner {
        id: Some(id.to_owned()),
        display_name: Some(tenfour_access::directory::printable(display_name).into_owned()),
    }
}

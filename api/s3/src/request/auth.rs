//! The authorization check that runs before an operation's body is read.

pub mod conditions;

use super::headers::{joined_values, reject_unsupported};
use super::subresource::reject_unknown_subresource;
use super::{host, normalize};
use crate::errors::{self, to_s3_error};
use crate::query::Query;
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3ErrorCode, S3Result};
use std::sync::Arc;
use tenfour_access::Session;
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_ops::requester::{AccessRequest, LookupAccess, Requester};
use tenfour_ops::users::ConfigRefresher;
use tenfour_ops::{Backend, OpError, actions, condition_keys, reading, upload};
use tenfour_types::{BucketName, ObjectKey, VersionRef};

/// Authorizes a request as far as possible before its body is read, and rejects unsupported
/// features. Stores the [`Requester`] and the [`AccessRequest`] in the request's extensions.
pub struct AccessCheck {
    backend: Arc<dyn Backend>,
    refresher: ConfigRefresher,
    key_usage: KeyUsageRecorder,
}

/// A request's operation, and the object within its bucket.
struct AccessTarget<'a> {
    operation: &'a str,
    key: Option<ObjectKey>,
    version: Option<VersionRef>,
}

impl AccessCheck {
    pub fn new(backend: Arc<dyn Backend>, key_usage: KeyUsageRecorder) -> Self {
        Self {
            refresher: ConfigRefresher::new(backend.clone()),
            backend,
            key_usage,
        }
    }

    /// Authorizes against the cached configuration. If access is denied, refreshes the
    /// configuration and tries again.
    async fn authorize_with_refresh(
        &self,
        access: AccessRequest,
        target: &AccessTarget<'_>,
    ) -> Result<AccessRequest, OpError> {
        if !access.requester().is_anonymous() {
            return self.authorize(access, target).await;
        }
        match self.authorize(access.clone(), target).await {
            Ok(access) => Ok(access),
            // Anonymous clients can cause any number of denials, so they share one coalesced
            // refresh.
            Err(_) => {
                self.refresher.refresh().await?;
                self.authorize(access, target).await
            }
        }
    }

    async fn authorize(
        &self,
        access: AccessRequest,
        target: &AccessTarget<'_>,
    ) -> Result<AccessRequest, OpError> {
        LookupAccess(&access).resolve_bucket(&*self.backend).await?;
        if actions::is_authorized_after_body(target.operation) {
            return Ok(access);
        }
        reading::authorize_early(&*self.backend, access, target.key.as_ref(), target.version).await
    }
}

#[async_trait::async_trait]
impl S3Access for AccessCheck {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let requester = resolve_requester(context);
        self.key_usage.record(&requester, "s3");
        // Use the headers as the client sent them, because normalization hides some stored headers
        // from the library.
        let original_headers = normalize::cloned_original_headers(context.extensions_mut());
        let operation = context.s3_op().name();
        reject_unsupported(context.headers()).map_err(to_s3_error)?;
        host::check_list_buckets(operation, context.headers(), context.uri())
            .map_err(to_s3_error)?;
        reject_unknown_subresource(operation, context.uri().query()).map_err(to_s3_error)?;
        let Some(bucket) = context.s3_path().get_bucket_name() else {
            return Ok(());
        };
        if operation == "CreateBucket" {
            return Ok(());
        }
        let bucket = parse_bucket_name(bucket).map_err(to_s3_error)?;
        let headers = original_headers
            .as_ref()
            .unwrap_or_else(|| context.headers());
        let header = |name: &str| joined_values(headers, name);
        let access =
            requester.access_request(bucket, header("x-amz-expected-bucket-owner").as_deref());
        let query = Query::parse(context.uri().query());
        let parameter = |name| {
            query
                .as_ref()
                .and_then(|query| query.get(name))
                .map(str::to_owned)
        };
        let version = parameter("versionId");
        let key = context.s3_path().get_object_key();
        let access = match actions::for_operation(operation, version.is_some()) {
            Some(actions) if *actions == [actions::PUT_OBJECT] => {
                let access =
                    access.for_actions(&[actions, &actions::for_put_headers(header)].concat(), key);
                access.with_condition_keys(condition_keys::from_operation(operation))
            }
            Some(actions) => access.for_actions(actions, key),
            None => access,
        };
        let access = match (key, parameter("uploadId")) {
            (Some(key), Some(upload_id)) if actions::is_upload_operation(operation) => {
                upload::with_upload_context(&*self.backend, access, key, &upload_id).await
            }
            _ => access,
        };
        let key = key.and_then(|key| ObjectKey::new(key).ok());
        let version = version.and_then(|version| version.parse().ok());
        let access = self
            .authorize_with_refresh(
                access,
                &AccessTarget {
                    operation,
                    key,
                    version,
                },
            )
            .await
            .map_err(to_s3_error)?;
        context.extensions_mut().insert(access);
        Ok(())
    }
}

/// Returns the requester, from the signature that the library verified either now or before the
/// request was rewritten.
fn resolve_requester(context: &mut S3AccessContext<'_>) -> Requester {
    let signer = context.credentials().map(|credentials| {
        Requester::new(&credentials.access_key, credentials.secret_key.expose())
    });
    let extensions = context.extensions_mut();
    let requester = signer
        .or_else(|| extensions.get().cloned())
        .unwrap_or_else(Requester::anonymous);
    let requester = requester
        .with_request_context(extensions.get())
        .with_session(extensions.get::<Arc<Session>>());
    extensions.insert(requester.clone());
    requester
}

/// Validates a bucket name.
pub fn parse_bucket_name(name: &str) -> Result<BucketName, errors::Rejection> {
    BucketName::new(name)
        .map_err(|error| errors::rejection(S3ErrorCode::InvalidBucketName, error.to_string()))
}

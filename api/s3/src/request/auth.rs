//! The authorization check that runs before an operation's body is read.

pub mod conditions;

use super::active::ConnectionUser;
use super::headers::{joined_header_values, reject_unsupported};
use super::subresource::reject_unknown_subresource;
use super::{host, normalize, unsupported};
use crate::errors::{self, to_s3_error};
use crate::query::Query;
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3ErrorCode, S3Result};
use std::sync::Arc;
use tenfour_access::Session;
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_ops::replication::replica::ReplicaIdentity;
use tenfour_ops::requester::{AccessRequest, LookupAuthorizer, Requester};
use tenfour_ops::users::ConfigRefresher;
use tenfour_ops::{Backend, OpError, actions, condition_keys, reading, upload};
use tenfour_types::{BucketName, ObjectKey, VersionRef};

/// Authorizes a request before its body is read, and rejects unsupported features. If authorization
/// depends on the body, the operation's handler completes it later.
///
/// Stores the [`Requester`] and the [`AccessRequest`] in the request's extensions.
pub struct AccessCheck {
    backend: Arc<dyn Backend>,
    config_refresher: ConfigRefresher,
    key_usage_recorder: KeyUsageRecorder,
}

/// A request's operation, and the object and version that it addresses.
struct RequestedOperation<'a> {
    operation_name: &'a str,
    key: Option<ObjectKey>,
    version: Option<VersionRef>,
}

impl AccessCheck {
    pub fn new(backend: Arc<dyn Backend>, key_usage_recorder: KeyUsageRecorder) -> Self {
        Self {
            config_refresher: ConfigRefresher::new(backend.clone()),
            backend,
            key_usage_recorder,
        }
    }

    /// Authorizes against the gateway's cached configuration. If access is denied, refreshes the
    /// configuration and tries again.
    async fn authorize_with_refresh(
        &self,
        access_request: AccessRequest,
        requested_operation: &RequestedOperation<'_>,
    ) -> Result<AccessRequest, OpError> {
        if !access_request.requester().is_anonymous() {
            return self.authorize(access_request, requested_operation).await;
        }
        match self
            .authorize(access_request.clone(), requested_operation)
            .await
        {
            Ok(access_request) => Ok(access_request),
            // After a denial, `authorize` refreshes the configuration only for signed requests.
            // Anonymous clients can cause any number of denials, so their refreshes go through the
            // rate-limited `config_refresher` instead.
            Err(_) => {
                self.config_refresher.refresh().await?;
                self.authorize(access_request, requested_operation).await
            }
        }
    }

    async fn authorize(
        &self,
        access_request: AccessRequest,
        requested_operation: &RequestedOperation<'_>,
    ) -> Result<AccessRequest, OpError> {
        LookupAuthorizer(&access_request)
            .resolve_bucket(&*self.backend)
            .await?;
        if actions::is_authorized_after_body(requested_operation.operation_name) {
            return Ok(access_request);
        }
        reading::authorize_before_body(
            &*self.backend,
            access_request,
            requested_operation.key.as_ref(),
            requested_operation.version,
        )
        .await
    }
}

#[async_trait::async_trait]
impl S3Access for AccessCheck {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let requester = resolve_requester(context);
        self.key_usage_recorder.record_use(&requester, "s3");
        // Count the connection first, because the request keeps it while it waits for a ceiling.
        if let Some(connection_user) = context.extensions_mut().get::<Arc<ConnectionUser>>() {
            connection_user
                .admit(&requester, &self.backend.config())
                .map_err(to_s3_error)?;
        }
        tenfour_ops::admit(&*self.backend, &requester, 1)
            .await
            .map_err(to_s3_error)?;
        // Authorize with the headers that the client sent. `context` lacks some of the headers to
        // be stored with the object, because the request was normalized for the S3 library (`s3s`).
        let original_headers = normalize::cloned_canonical_headers(context.extensions_mut());
        let operation_name = context.s3_op().name();
        reject_unsupported(context.headers()).map_err(to_s3_error)?;
        unsupported::check_append_headers(operation_name, context.method(), context.headers())
            .map_err(to_s3_error)?;
        host::reject_misparsed_list_objects(operation_name, context.headers(), context.uri())
            .map_err(to_s3_error)?;
        reject_unknown_subresource(operation_name, context.uri().query()).map_err(to_s3_error)?;
        let Some(bucket_name) = context.s3_path().get_bucket_name() else {
            return Ok(());
        };
        if operation_name == "CreateBucket" {
            return Ok(());
        }
        let bucket = parse_bucket_name(bucket_name).map_err(to_s3_error)?;
        let headers = original_headers
            .as_ref()
            .unwrap_or_else(|| context.headers());
        let get_header = |name: &str| joined_header_values(headers, name);
        let access_request =
            requester.access_request(bucket, get_header("x-amz-expected-bucket-owner").as_deref());
        let query = Query::parse(context.uri().query());
        let get_parameter = |name| {
            query
                .as_ref()
                .and_then(|query| query.get(name))
                .map(str::to_owned)
        };
        let version_id_text = get_parameter("versionId");
        let key = context.s3_path().get_object_key();
        let access_request = match actions::for_operation(operation_name, version_id_text.is_some())
        {
            Some(actions) if *actions == [actions::PUT_OBJECT] => {
                let access_request = access_request.for_actions(
                    &[actions, &actions::for_put_headers(get_header)].concat(),
                    key,
                );
                access_request.with_condition_keys(condition_keys::from_operation(operation_name))
            }
            Some(actions) => access_request.for_actions(actions, key),
            None => access_request,
        };
        let access_request = match (key, get_parameter("uploadId")) {
            (Some(key), Some(upload_id)) if actions::acts_on_existing_upload(operation_name) => {
                upload::with_upload_context(&*self.backend, access_request, key, &upload_id).await
            }
            _ => access_request,
        };
        let replica_identity = ReplicaIdentity::parse(get_header).map_err(to_s3_error)?;
        let access_request = match replica_identity {
            None => access_request,
            Some(_) => access_request.with_required_action(
                ReplicaIdentity::required_action(
                    operation_name,
                    version_id_text.is_some(),
                    |name| get_header(name).is_some(),
                )
                .map_err(to_s3_error)?,
            ),
        };
        let key = key.and_then(|key| ObjectKey::new(key).ok());
        let version_id = version_id_text.and_then(|version| version.parse().ok());
        let access_request = self
            .authorize_with_refresh(
                access_request,
                &RequestedOperation {
                    operation_name,
                    key,
                    version: version_id,
                },
            )
            .await
            .map_err(to_s3_error)?;
        context.extensions_mut().insert(access_request);
        if let Some(replica_identity) = replica_identity {
            context.extensions_mut().insert(replica_identity);
        }
        Ok(())
    }
}

/// Returns the requester, and stores it in the request's extensions.
///
/// The requester normally comes from the signature that s3s verified. Some requests are verified
/// earlier and then rewritten, so they reach s3s without a signature. Their requester is already in
/// the extensions.
fn resolve_requester(context: &mut S3AccessContext<'_>) -> Requester {
    let signed_requester = context.credentials().map(|credentials| {
        Requester::new(&credentials.access_key, credentials.secret_key.expose())
    });
    let extensions = context.extensions_mut();
    let requester = signed_requester
        .or_else(|| extensions.get().cloned())
        .unwrap_or_else(Requester::anonymous);
    let requester = requester
        .with_request_context(extensions.get())
        .with_session(extensions.get::<Arc<Session>>());
    extensions.insert(requester.clone());
    requester
}

pub fn parse_bucket_name(name: &str) -> Result<BucketName, errors::Rejection> {
    BucketName::new(name)
        .map_err(|error| errors::rejection(S3ErrorCode::InvalidBucketName, error.to_string()))
}

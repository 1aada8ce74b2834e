//! The APIs that share the S3 endpoint: IAM and STS (which use the AWS query protocol), the
//! cluster's admin API, and the web console.
//!
//! Start with [`AdminConfig`], which adds these APIs to a [`tenfour_s3::Server`]. The top-level
//! modules parse each request and verify its signature. The `iam`, `sts` and `admin` modules
//! implement the operations, and [`console`] serves the console's pages.

mod admin;
mod call;
mod caller;
mod cluster_probe;
pub mod commands;
pub mod console;
mod form;
mod iam;
mod response;
mod routes;
mod service;
mod signature;
mod sts;

pub use admin::{Deployment, MetricsHistory};
pub use routes::AdminConfig;
pub use sts::oidc::{IdentityProviderConfig, IssuerError};

use admin::{AdminState, Discovery};
use call::Call;
use cluster_probe::ClusterProber;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, header};
use response::{ApiError, Xml};
use s3s::HttpResponse;
use service::AwsService;
use std::sync::Arc;
use sts::oidc::Issuers;
use tenfour_access::Session;
use tenfour_ops::Backend;
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_ops::requester::{RequestContext, Requester};
use tenfour_ops::user_shares::UserShares;
use tenfour_s3::HttpConfig;
use tenfour_s3::body::memory::MemoryBudget;
use tenfour_s3::errors::Rejection;
use tenfour_s3::query::Query;
use tenfour_s3::request::credentials::SecretKeyProvider;
use tenfour_s3::request::signature::RequestRules;
use tenfour_s3::request::{host, session};

/// Total memory for the request bodies of all concurrent API calls.
const MEMORY_BUDGET_BYTES: u64 = 16 << 20;

/// Handles IAM, STS and admin API calls.
struct ApiHandler {
    backend: Arc<dyn Backend>,
    secret_key_provider: SecretKeyProvider,
    key_usage_recorder: KeyUsageRecorder,
    memory_budget: MemoryBudget,
    oidc_issuers: Issuers,
    /// Held during each change to users, groups, roles and policies, so that changes run one at a
    /// time. Users take turns.
    change_lock: Arc<UserShares>,
    admin_state: AdminState,
    discovery: Discovery,
    cluster_prober: ClusterProber,
}

impl ApiHandler {
    pub fn new(
        key_usage_recorder: KeyUsageRecorder,
        http_config: &HttpConfig,
        oidc_issuers: Issuers,
        admin_config: &AdminConfig,
    ) -> Self {
        let backend = key_usage_recorder.backend().clone();
        let secret_key_provider = SecretKeyProvider::new(backend.clone());
        let memory_budget = MemoryBudget::new(MEMORY_BUDGET_BYTES);
        Self {
            backend,
            secret_key_provider,
            key_usage_recorder,
            memory_budget,
            oidc_issuers,
            change_lock: UserShares::with_reserve(1),
            cluster_prober: ClusterProber::default(),
            discovery: Discovery::new(admin_config.client_endpoints.clone()),
            admin_state: AdminState::new(
                &http_config.audit,
                admin_config.metrics_history.clone(),
                admin_config.deployment.clone(),
                admin_config.command_registry.clone(),
            ),
        }
    }

    pub fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    /// Whether a request is an IAM, STS or admin API call rather than an S3 request.
    ///
    /// An S3 request cannot be mistaken for an API call:
    ///
    /// - S3 does not use URL-encoded form posts.
    /// - S3's `GET /` (ListBuckets) has no `Action` parameter.
    /// - A path-style S3 request cannot start with `/-/admin/`, because `-` is not a valid bucket
    ///   name.
    /// - A virtual-hosted request is never treated as an admin API call, because its path is an
    ///   object key.
    pub fn is_api_call(parts: &Parts, rules: &RequestRules) -> bool {
        if parts.uri.path().starts_with(admin::ADMIN_PATH_PREFIX) {
            return !host::is_virtual_hosted(&parts.headers, rules);
        }
        let content_type = parts
            .headers
            .get(header::CONTENT_TYPE)
            .and_then(|content_type| content_type.to_str().ok());
        let is_form = || {
            content_type.is_some_and(|content_type| {
                let content_type = content_type.split(';').next().unwrap_or_default().trim();
                content_type.eq_ignore_ascii_case("application/x-www-form-urlencoded")
            })
        };
        let has_query_parameter =
            |name| Query::parse(parts.uri.query()).is_some_and(|query| query.has(name));
        // The path `/` alone does not identify an API call, because an S3 POST to a virtual-hosted
        // bucket has that path too. But the query of such a POST names a subresource, such as
        // `delete`. The query of a form-encoded API call contains only `X-Amz-` signature
        // parameters.
        let has_only_signature_parameters = || {
            let query = Query::parse(parts.uri.query());
            query.is_some_and(|query| query.pairs().all(|(name, _)| name.starts_with("X-Amz-")))
        };
        parts.uri.path() == "/"
            && (parts.method == Method::POST
                && (has_query_parameter("Action") || is_form() && has_only_signature_parameters())
                || parts.method == Method::GET
                    && has_query_parameter("Action")
                    && has_query_parameter("Version"))
    }

    pub async fn handle(
        &self,
        mut parts: Parts,
        body: Incoming,
    ) -> Result<HttpResponse, Rejection> {
        let request_context = parts
            .extensions
            .get()
            .cloned()
            .unwrap_or_else(|| RequestContext::new(None, ""));
        if parts.uri.path().starts_with(admin::ADMIN_PATH_PREFIX) {
            return Ok(admin::handle_admin_request(self, &mut parts, body, request_context).await);
        }
        let request_id = request_context.request_id.clone();
        let mut service = AwsService::Iam;
        let mut operation_name = String::new();
        let handle_call = async {
            let payload = form::read_form(&parts, body, &self.memory_budget).await?;
            service = call::detect_service(&payload.parameters)?;
            let call = self
                .authenticate_call(&mut parts, payload, service.name(), request_context)
                .await?;
            operation_name.clone_from(&call.operation_name);
            match service {
                AwsService::Iam => iam::handle(self, &call).await,
                AwsService::Sts => sts::handle(self, &call).await,
            }
        };
        let call_result: Result<Xml, ApiError> = handle_call.await;
        Ok(match call_result {
            Ok(result) => {
                response::success_response(service, &operation_name, &result, &request_id)
            }
            Err(error) => response::error_response(service, &error, &request_id),
        })
    }

    /// Authenticates the request, and builds the `Call`.
    async fn authenticate_call(
        &self,
        parts: &mut Parts,
        payload: form::CallPayload,
        service_name: &'static str,
        request_context: RequestContext,
    ) -> Result<Call, ApiError> {
        session::attach_session(parts, &*self.backend)
            .map_err(signature::convert_session_token_error)?;
        let session: Option<Arc<Session>> = parts.extensions.get().cloned();
        let signing_credentials = signature::verify_signature(
            parts,
            &payload.body_bytes,
            service_name,
            &self.secret_key_provider,
        )
        .await?;
        let requester = signing_credentials.map(|credentials| {
            let requester = Requester::new(&credentials.access_key, &credentials.secret_key);
            requester
                .with_request_context(Some(&request_context))
                .with_session(session.as_ref())
        });
        let identity = match &requester {
            Some(requester) => {
                let identity = self.resolve_identity(requester).await?;
                self.key_usage_recorder.record_use(requester, service_name);
                Some(identity)
            }
            None => None,
        };
        let operation_name = payload
            .parameters
            .get("Action")
            .unwrap_or_default()
            .to_owned();
        let condition_keys = call::global_condition_keys(parts, &request_context);
        Ok(Call {
            operation_name,
            parameters: payload.parameters,
            requester,
            identity,
            session,
            request_context,
            condition_keys,
        })
    }

    /// Looks up the requester's identity in the cached cluster configuration. If the lookup fails,
    /// refreshes the configuration and tries once more.
    async fn resolve_identity(
        &self,
        requester: &Requester,
    ) -> Result<Arc<tenfour_access::Identity>, ApiError> {
        match requester.identity(&self.backend.config()) {
            Ok(identity) => Ok(identity),
            Err(_) => {
                let config = self.backend.refresh_config().await?;
                requester
                    .identity(&config)
                    .map_err(|_| signature::unknown_key_error())
            }
        }
    }
}

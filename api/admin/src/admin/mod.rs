//! `/-/admin/v1/…`: the JSON API for cluster status and operator actions.
//!
//! Requests are signed with SigV4, for the service name `tenfour`. Only IAM policies grant access.
//! Owning a bucket does not.

mod cluster;
mod command;
mod discovery;
mod history;
mod node_actions;
mod permissions;
mod process;
mod route;
mod services;

pub use discovery::Discovery;
pub use history::MetricsHistory;
pub use services::Deployment;

use crate::call::Call;
use crate::commands::{self, CallerPermissions, CommandRegistry, InvalidCommand};
use crate::response::ApiError;
use crate::{ApiHandler, caller, form, iam, signature};
use cluster::OverviewCache;
use command::CommandLimiter;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use route::Route;
use s3s::{Body, HttpResponse};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tenfour_access::{Identity, PrincipalKind};
use tenfour_metadata_client::api::Config;
use tenfour_ops::audit::AuditLog;
use tenfour_ops::explain::{ExplainQuery, explain};
use tenfour_ops::requester::{RequestContext, Verdict, iam_directory};
use tenfour_report::quorum::unless_outage;

/// Path prefix shared by all API versions.
pub const ADMIN_PATH_PREFIX: &str = "/-/admin/";
/// Service name in request signatures.
const SIGNING_SERVICE: &str = "tenfour";
/// The cluster's resource ARN in policies.
const CLUSTER_ARN: &str = "arn:aws:tenfour:::cluster";

/// Permission to view the cluster's status.
const GET_CLUSTER_ACTION: &str = "tenfour:GetCluster";
/// Permission to drain, add, replace and remove nodes.
const UPDATE_CLUSTER_ACTION: &str = "tenfour:UpdateCluster";
/// Permission to read the audit log.
const GET_AUDIT_LOG_ACTION: &str = "tenfour:GetAuditLog";

/// State of the admin API that is shared between requests.
pub struct AdminState {
    overview_cache: OverviewCache,
    audit_log: AuditLog,
    metrics_history: MetricsHistory,
    deployment: Deployment,
    started_at: Instant,
    command_registry: Option<Arc<dyn CommandRegistry>>,
    command_limiter: CommandLimiter,
}

impl AdminState {
    /// Creates the state. Call this at gateway startup, because the reported uptime counts from
    /// this call.
    pub fn new(
        audit_log: &AuditLog,
        metrics_history: MetricsHistory,
        deployment: Deployment,
        command_registry: Option<Arc<dyn CommandRegistry>>,
    ) -> Self {
        Self {
            overview_cache: OverviewCache::default(),
            audit_log: audit_log.clone(),
            metrics_history,
            deployment,
            started_at: Instant::now(),
            command_registry,
            command_limiter: CommandLimiter::default(),
        }
    }
}

/// An error response of the admin API.
struct AdminError {
    error: ApiError,
    /// Set if the request failed a safety check that the caller may override. Names the field that
    /// the caller must set in the request body to override it.
    override_field: Option<&'static str>,
}

impl<E: Into<ApiError>> From<E> for AdminError {
    fn from(error: E) -> Self {
        Self {
            error: error.into(),
            override_field: None,
        }
    }
}

/// Authenticates and handles an admin request.
pub async fn handle_admin_request(
    api: &ApiHandler,
    parts: &mut Parts,
    body: Incoming,
    request_context: RequestContext,
) -> HttpResponse {
    let handle_request = async {
        let payload = form::read_json(parts, body, &api.memory_budget).await?;
        let body_bytes = payload.body_bytes.clone();
        let call = api
            .authenticate_call(parts, payload, SIGNING_SERVICE, request_context)
            .await?;
        call.require_signer()?;
        if let Some(command_name) = parts.uri.path().strip_prefix(commands::PATH_PREFIX) {
            return Ok(run_command(api, &call, parts, command_name, &body_bytes).await?);
        }
        let route = Route::from_request(&parts.method, parts.uri.path())?;
        let json = authorize_and_dispatch(api, &call, route, &body_bytes).await?;
        Ok(json_response(StatusCode::OK, &json))
    };
    match handle_request.await {
        Ok(response) => response,
        Err(AdminError {
            error,
            override_field,
        }) => {
            let (code, status, message) = error.code_status_and_message();
            let mut json = json!({ "code": code, "message": message });
            if let Some(field) = override_field {
                json["overridden_by"] = json!(field);
            }
            json_response(
                StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST),
                &json,
            )
        }
    }
}

fn json_response(status: StatusCode, json: &Value) -> HttpResponse {
    let mut response = HttpResponse::new(Body::from(json.to_string()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Checks that the caller may perform `action`. If `action` is `None`, checks only that the
/// caller's identity still exists. Uses the latest configuration, so that a revoked permission
/// takes effect immediately.
async fn authorize(
    api: &ApiHandler,
    call: &Call,
    action: Option<&str>,
) -> Result<(Arc<Config>, Arc<Identity>), ApiError> {
    let config = refresh_config(api, call).await?;
    let (requester, _) = call.require_signer()?;
    let identity = requester
        .identity(&config)
        .map_err(|_| signature::unknown_key_error())?;
    if let Some(action) = action {
        let condition_keys =
            caller::condition_keys(call, &iam_directory(&config), &identity.principal);
        caller::authorize_and_record(call, &identity, action, CLUSTER_ARN, &condition_keys)?;
    }
    Ok((config, identity))
}

/// Returns the latest configuration. During an outage of the metadata service, the error says which
/// replicas run, if the cached configuration allows the caller to see the cluster's status.
async fn refresh_config(api: &ApiHandler, call: &Call) -> Result<Arc<Config>, ApiError> {
    let refresh = api.backend.refresh_config();
    let Some(handles) = api.backend.admin_handles() else {
        return Ok(refresh.await?);
    };
    let outage = match unless_outage(handles.metadata, refresh).await {
        Ok(config) => return Ok(config?),
        Err(outage) => outage,
    };
    let (_, identity) = call.require_signer()?;
    let config = api.backend.config();
    let condition_keys = caller::condition_keys(call, &iam_directory(&config), &identity.principal);
    let decision = caller::evaluate_identity_policies(
        identity,
        GET_CLUSTER_ACTION,
        CLUSTER_ARN,
        &condition_keys,
    );
    let message = if decision.is_allowed {
        outage.to_string()
    } else {
        "The metadata service is unavailable.".to_owned()
    };
    Err(ApiError::new("ServiceUnavailable", 503, message))
}

async fn run_command(
    api: &ApiHandler,
    call: &Call,
    parts: &Parts,
    command_name: &str,
    body: &[u8],
) -> Result<HttpResponse, ApiError> {
    if parts.method != Method::POST {
        return Err(ApiError::new(
            "MethodNotAllowed",
            405,
            "Admin commands must be sent with POST.",
        ));
    }
    let command_registry = api
        .admin_state
        .command_registry
        .as_ref()
        .ok_or(InvalidCommand::Unknown)?;
    let command = command_registry.prepare(command_name, &parse_body(body)?)?;
    if !command.audited_arguments.is_empty() {
        let arguments = json!(command.audited_arguments).to_string();
        call.request_context
            .audit_trail()
            .record_admin_arguments(arguments);
    }
    let (config, identity) = authorize(api, call, Some(command.action)).await?;
    let condition_keys = caller::condition_keys(call, &iam_directory(&config), &identity.principal);
    if !command.additional_actions.is_empty() && !iam::may_use_iam(call) {
        let message = "Temporary credentials of a user or federated session cannot manage users. Use an access key or a role.";
        return Err(ApiError::new("AccessDenied", 403, message));
    }
    for action in command.additional_actions {
        caller::authorize_and_record(call, &identity, action, "*", &condition_keys)?;
    }
    let (requester, _) = call.require_signer()?;
    let caller_permissions = CallerPermissions {
        // Temporary credentials of the root user do not count as root, so that they cannot be used
        // to obtain permanent credentials.
        is_root: identity.principal.kind == PrincipalKind::Root && call.session.is_none(),
        may_read_audit_log: caller::evaluate_identity_policies(
            &identity,
            GET_AUDIT_LOG_ACTION,
            CLUSTER_ARN,
            &condition_keys,
        )
        .is_allowed,
        requester: Some(
            requester
                .clone()
                .with_request_context(Some(&call.request_context)),
        ),
    };
    let events = api.admin_state.command_limiter.start(
        command,
        requester.account_name(&config),
        caller_permissions,
        &call.request_context,
    )?;
    let accept_header = parts
        .headers
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok());
    if accept_header.is_some_and(|types| types.contains(commands::EVENT_STREAM_MEDIA_TYPE)) {
        Ok(command::event_stream_response(events))
    } else {
        command::respond_with_final_result(events).await
    }
}

async fn authorize_and_dispatch(
    api: &ApiHandler,
    call: &Call,
    route: Route,
    body: &[u8],
) -> Result<Value, AdminError> {
    let (config, identity) = authorize(api, call, route.required_action()).await?;
    let admin_handles = || api.backend.admin_handles().ok_or_else(no_cluster_error);
    Ok(match route {
        Route::WhoAmI => describe_caller(call, &identity, &config),
        Route::ClusterOverview => {
            api.admin_state
                .overview_cache
                .overview_json(admin_handles()?.metadata, &config)
                .await?
        }
        Route::BucketUsage => {
            cluster::bucket_usage_page(admin_handles()?.metadata, &config, &call.parameters).await?
        }
        Route::NodeAction(node_id, node_action) => {
            let outcome_description = node_actions::run_node_action(
                admin_handles()?.metadata,
                node_id,
                node_action,
                &parse_body(body)?,
            )
            .await?;
            api.admin_state.overview_cache.invalidate().await;
            json!({ "told": outcome_description })
        }
        Route::OpenApi => {
            let command_paths = api
                .admin_state
                .command_registry
                .as_ref()
                .map(|command_registry| command_registry.openapi_paths());
            commands::openapi_document(command_paths.unwrap_or_default())
        }
        Route::TrafficMetrics => process::traffic_metrics(api, &admin_handles()?),
        Route::Audit => process::recent_requests(&api.admin_state.audit_log, &call.parameters)?,
        Route::ExplainAccess => explain_access(&config, parse_body(body)?)?,
        Route::AllowedActions => permissions::allowed_actions(api, call, &identity, &config)?,
        Route::UsableBuckets => permissions::usable_buckets(api, call, &identity, &config).await?,
        Route::History => api
            .admin_state
            .metrics_history
            .chart_points_json(&call.parameters)?,
        Route::ReplicasAndBackups => {
            services::replicas_and_backups(admin_handles()?.metadata).await?
        }
        Route::Endpoints => {
            let host_id = call.parameters.get("host").unwrap_or_default();
            json!({ "endpoints": api.discovery.endpoints(&admin_handles()?, host_id).await })
        }
        Route::Deployment => json!(api.admin_state.deployment),
    })
}

/// Returns the error for a gateway whose storage backend is not a real cluster, such as a mock in
/// tests.
fn no_cluster_error() -> ApiError {
    ApiError::new(
        "ServiceUnavailable",
        503,
        "This gateway is not connected to a cluster.",
    )
}

/// Parses a JSON body. An empty body is treated as `{}`.
fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body)
        .map_err(|error| invalid_request(format!("Invalid request body: {error}.")))
}

fn invalid_request(message: impl Into<String>) -> ApiError {
    ApiError::new("InvalidRequest", 400, message.into())
}

/// Parses the `limit` query parameter, which must be in `1..=max_limit`.
fn parse_limit(
    parameters: &super::call::Parameters,
    default_limit: usize,
    max_limit: usize,
) -> Result<usize, ApiError> {
    let Some(text) = parameters.get("limit") else {
        return Ok(default_limit);
    };
    let limit = text
        .parse()
        .ok()
        .filter(|number| (1..=max_limit).contains(number));
    limit.ok_or_else(|| {
        invalid_request(format!(
            "Invalid query parameter limit={text}: must be a number from 1 to {max_limit}."
        ))
    })
}

fn describe_caller(call: &Call, identity: &Identity, config: &Arc<Config>) -> Value {
    let principal = &identity.principal;
    let condition_keys = caller::condition_keys(call, &iam_directory(config), principal);
    let actions = [
        GET_CLUSTER_ACTION,
        UPDATE_CLUSTER_ACTION,
        GET_AUDIT_LOG_ACTION,
    ];
    let allowed_actions = actions.into_iter().filter(|action| {
        caller::evaluate_identity_policies(identity, action, CLUSTER_ARN, &condition_keys)
            .is_allowed
    });
    let arn_resource = principal.arn.rsplit(':').next().unwrap_or_default();
    json!({
        "user": principal.user_name.as_deref().unwrap_or(arn_resource),
        "arn": principal.arn,
        "root": principal.kind == PrincipalKind::Root,
        "temporary": call.session.is_some(),
        "may": allowed_actions.collect::<Vec<_>>(),
    })
}

/// Request body of the `explain` endpoint, which reports whether a user may perform an action, and
/// why.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExplainRequest {
    user: String,
    action: String,
    resource: String,
    #[serde(default)]
    context: BTreeMap<String, String>,
}

fn explain_access(config: &Config, request: ExplainRequest) -> Result<Value, ApiError> {
    let ExplainRequest {
        user: user_or_access_key,
        action,
        resource: resource_arn,
        context,
    } = request;
    let query = ExplainQuery {
        user_or_access_key,
        action,
        resource_arn,
        condition_keys: context.into_iter().collect(),
    };
    let verdict = explain(config, &query).map_err(|error| invalid_request(error.to_string()))?;
    let Verdict {
        principal_arn,
        action,
        resource_arn,
        decision,
    } = verdict;
    Ok(json!({
        "allowed": decision.is_allowed, "reason": decision.reason, "principal": principal_arn, "action": action, "resource": resource_arn,
    }))
}

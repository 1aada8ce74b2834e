//! `/-/admin/v1/…`: the cluster as its operators see it, and what they order, as JSON.
//!
//! Requests are signed as those of IAM are, for the service `tenfour`. Policies alone say who may: owning buckets gives nobody a right here.

mod cluster;
mod node_actions;
mod process;
mod route;

use crate::call::Call;
use crate::response::ApiError;
use crate::{Api, caller, form, signature};
use cluster::OverviewCache;
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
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
use tenfour_ops::requester::{RequestContext, Verdict, directory};

/// What the paths of all versions begin with.
pub const PREFIX: &str = "/-/admin/";
/// What signatures are for.
const SERVICE: &str = "tenfour";
/// What policies call the cluster.
const CLUSTER_ARN: &str = "arn:aws:tenfour:::cluster";

/// Lets somebody see how the cluster fares.
const GET_CLUSTER: &str = "tenfour:GetCluster";
/// Lets somebody drain, add, replace and remove nodes.
const UPDATE_CLUSTER: &str = "tenfour:UpdateCluster";
/// Lets somebody see who did what.
const GET_AUDIT_LOG: &str = "tenfour:GetAuditLog";

/// What is kept between requests.
pub struct Admin {
    overviews: OverviewCache,
    audit: AuditLog,
    started: Instant,
}

impl Admin {
    /// Of a gateway that starts now, with this log.
    pub fn new(audit: &AuditLog) -> Self {
        Self { overviews: OverviewCache::default(), audit: audit.clone(), started: Instant::now() }
    }
}

/// Why a request was refused or failed.
struct AdminError {
    error: ApiError,
    /// The field by which it is done all the same.
    override_field: Option<&'static str>,
}

impl<E: Into<ApiError>> From<E> for AdminError {
    fn from(error: E) -> Self {
        Self { error: error.into(), override_field: None }
    }
}

/// Answers a request.
pub async fn handle(api: &Api, parts: &mut Parts, body: Incoming, arrival: RequestContext) -> HttpResponse {
    let responded = async {
        let form = form::read_json(parts, body, &api.memory).await?;
        let sent = form.bytes.clone();
        let call = api.call(parts, form, SERVICE, arrival).await?;
        call.signer()?;
        let route = Route::from_request(&parts.method, parts.uri.path())?;
        dispatch(api, &call, route, &sent).await
    };
    match responded.await {
        Ok(json) => response(StatusCode::OK, &json),
        Err(AdminError { error, override_field }) => {
            let (code, status, message) = error.parts();
            let mut json = json!({ "code": code, "message": message });
            if let Some(field) = override_field {
                json["overridden_by"] = json!(field);
            }
            response(StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST), &json)
        }
    }
}

fn response(status: StatusCode, json: &Value) -> HttpResponse {
    let mut response = HttpResponse::new(Body::from(json.to_string()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn dispatch(api: &Api, call: &Call, route: Route, body: &[u8]) -> Result<Value, AdminError> {
    // What a policy allowed a moment ago counts no more.
    let config = api.backend.refresh_config().await?;
    let (requester, _) = call.signer()?;
    let identity = requester.identity(&config).map_err(|_| signature::unknown_key())?;
    if let Some(action) = route.action() {
        let context = caller::context(call, &directory(&config), &identity.principal);
        caller::authorise(call, &identity, action, CLUSTER_ARN, &context)?;
    }
    let handles = || api.backend.admin_handles().ok_or_else(no_cluster);
    Ok(match route {
        Route::WhoAmI => who_am_i(call, &identity, &config),
        Route::Cluster => Value::clone(&*api.admin.overviews.newest(handles()?.metadata, &config).await?),
        Route::Usage => cluster::usage(handles()?.metadata, &config, &call.parameters).await?,
        Route::NodeAction(node, node_action) => {
            let outcome =
                node_actions::run(handles()?.metadata, node, node_action, &parse_body(body)?).await?;
            api.admin.overviews.invalidate().await;
            json!({ "told": outcome })
        }
        Route::Traffic => process::traffic(api, &handles()?),
        Route::Audit => process::recent(&api.admin.audit, &call.parameters)?,
        Route::Explain => explain_access(&config, parse_body(body)?)?,
    })
}

/// The front is over a model.
fn no_cluster() -> ApiError {
    ApiError::new("ServiceUnavailable", 503, "This gateway is not connected to a cluster.")
}

/// What a body says; nothing at all is an empty object.
fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let body = if body.is_empty() { b"{}" } else { body };
    serde_json::from_slice(body).map_err(|error| invalid(format!("Invalid request body: {error}.")))
}

fn invalid(text: impl Into<String>) -> ApiError {
    ApiError::new("InvalidRequest", 400, text.into())
}

/// A number of the query, which is from 1 to `most`.
fn limit(parameters: &super::call::Parameters, default: usize, max: usize) -> Result<usize, ApiError> {
    let Some(text) = parameters.get("limit") else { return Ok(default) };
    let number = text.parse().ok().filter(|number| (1..=max).contains(number));
    number.ok_or_else(|| invalid(format!("Invalid limit={text}: must be a number from 1 to {max}.")))
}

fn who_am_i(call: &Call, identity: &Identity, config: &Arc<Config>) -> Value {
    let principal = &identity.principal;
    let context = caller::context(call, &directory(config), principal);
    let actions = [GET_CLUSTER, UPDATE_CLUSTER, GET_AUDIT_LOG];
    let allowed_actions = actions
        .into_iter()
        .filter(|action| caller::evaluate_identity(identity, action, CLUSTER_ARN, &context).is_allowed);
    let last = principal.arn.rsplit(':').next().unwrap_or_default();
    json!({
        "user": principal.name.as_deref().unwrap_or(last),
        "arn": principal.arn,
        "root": principal.kind == PrincipalKind::Root,
        "temporary": call.session.is_some(),
        "may": allowed_actions.collect::<Vec<_>>(),
    })
}

/// What `explain` is asked.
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
    let ExplainRequest { user, action, resource, context } = request;
    let query = ExplainQuery { user, action, resource, context: context.into_iter().collect() };
    let verdict = explain(config, &query).map_err(|error| invalid(error.to_string()))?;
    let Verdict { principal, action, resource, decision } = verdict;
    Ok(json!({
        "allowed": decision.is_allowed, "reason": decision.reason, "principal": principal, "action": action, "resource": resource,
    }))
}

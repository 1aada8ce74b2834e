//! Health and readiness endpoints for monitors and load balancers, under our paths and MinIO's.

use crate::query::Query;
use crate::request::host;
use crate::request::signature::{self, RequestRules};
use crate::routes::ClusterProbe;
use hyper::{Method, Request, StatusCode, Uri};
use s3s::{Body, HttpResponse};

/// Unauthenticated liveness check.
pub const HEALTH_PATH: &str = "/-/health";
/// Readiness check for load balancers. Returns 503 with the reason while requests cannot be served.
pub const READY_PATH: &str = "/-/ready";
const MINIO_PATH_PREFIX: &str = "/minio/health/";

/// What a health check asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Probe {
    /// Is the process alive?
    Liveness,
    /// Can this gateway serve requests?
    Readiness,
    /// Is this gateway ready, and does the cluster meet the condition?
    Cluster(ClusterProbe),
}

impl Probe {
    pub fn from_uri(uri: &Uri) -> Option<Self> {
        let needs_writes = match uri.path() {
            HEALTH_PATH => return Some(Self::Liveness),
            READY_PATH => return Some(Self::Readiness),
            path => match path.strip_prefix(MINIO_PATH_PREFIX)? {
                "live" => return Some(Self::Liveness),
                "ready" => return Some(Self::Readiness),
                "cluster" => true,
                "cluster/read" => false,
                _ => return None,
            },
        };
        let query = Query::parse(uri.query()).unwrap_or_default();
        Some(Self::Cluster(ClusterProbe {
            needs_writes,
            is_for_maintenance: query.get("maintenance") == Some("true"),
        }))
    }

    /// Returns `None` if the request is not a health check. The same paths can address objects: in
    /// a virtual-hosted bucket, and in a bucket named `minio`. A signed request reaches those.
    pub fn from_request<B>(request: &Request<B>, rules: &RequestRules) -> Option<Self> {
        let probe = Self::from_uri(request.uri())?;
        let is_virtual_hosted = host::is_virtual_hosted(request.headers(), rules);
        let is_signed = signature::is_signed(request.headers(), request.uri());
        let addresses_object = if request.uri().path().starts_with(MINIO_PATH_PREFIX) {
            is_virtual_hosted || is_signed
        } else {
            is_virtual_hosted && is_signed
        };
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        (is_read && !addresses_object).then_some(probe)
    }

    /// Builds the response for a check that passed, or that failed for the given reason.
    pub fn response(self, result: Result<(), String>) -> HttpResponse {
        let Err(reason) = result else {
            return ok_response();
        };
        let mut response = not_ready_response(&reason);
        if matches!(self, Self::Cluster(probe) if probe.is_for_maintenance) {
            *response.status_mut() = StatusCode::PRECONDITION_FAILED;
        }
        response
    }
}

pub fn ok_response() -> HttpResponse {
    HttpResponse::new(Body::from("ok\n".to_owned()))
}

/// Builds a 503 response, which S3 clients retry.
pub fn not_ready_response(reason: &str) -> HttpResponse {
    let mut response = HttpResponse::new(Body::from(format!("not ready: {reason}\n")));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

//! Health and readiness endpoints for monitors and load balancers.

use hyper::StatusCode;
use s3s::{Body, HttpResponse};

/// Unauthenticated liveness check.
pub const HEALTH_PATH: &str = "/-/health";
/// Readiness check for load balancers. Returns 503 with the reason while requests cannot be served.
pub const READY_PATH: &str = "/-/ready";

pub fn ok_response() -> HttpResponse {
    HttpResponse::new(Body::from("ok\n".to_owned()))
}

/// Builds a 503 response, which S3 clients retry.
pub fn not_ready_response(reason: &str) -> HttpResponse {
    let mut response = HttpResponse::new(Body::from(format!("not ready: {reason}\n")));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

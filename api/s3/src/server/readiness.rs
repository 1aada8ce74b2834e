//! What monitors and load balancers ask, and what they are told.

use hyper::StatusCode;
use s3s::{Body, HttpResponse};

/// Where anybody may ask whether this process answers.
pub const HEALTH_PATH: &str = "/-/health";
/// Where a load balancer asks whether to send requests: 503, with the reason, while they could not be served.
pub const READY_PATH: &str = "/-/ready";

/// All is well.
pub fn ready() -> HttpResponse {
    HttpResponse::new(Body::from("ok\n".to_owned()))
}

/// Clients of S3 try again after this status.
pub fn not_ready(reason: &str) -> HttpResponse {
    let mut response = HttpResponse::new(Body::from(format!("not ready: {reason}\n")));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

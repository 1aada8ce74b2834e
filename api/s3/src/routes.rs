//! Routes that share the S3 listener: the admin APIs (including IAM and STS) and the web console.
//! `tenfour-admin` implements them.

use crate::HttpConfig;
use crate::errors::Rejection;
use crate::request::signature::RequestRules;
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use s3s::HttpResponse;
use tenfour_ops::key_usage::KeyUsageRecorder;

/// Creates the non-S3 routes for one listening socket.
pub trait RouteProvider: Sync {
    /// Creates the routes of the IAM, STS and admin APIs. They share `key_usage_recorder` with the
    /// S3 API, so that each use of an access key is recorded once.
    fn admin_api_routes(
        &self,
        key_usage_recorder: KeyUsageRecorder,
        http_config: &HttpConfig,
    ) -> Box<dyn AdminApiRoutes>;
    /// Returns the console's routes, or `None` if this is not the console listener.
    fn console_routes(&self, http_config: &HttpConfig) -> Option<Box<dyn ConsoleRoutes>>;
}

/// A health check of the whole cluster, which passes only if every object can be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterProbe {
    /// Whether objects must be storable too.
    pub needs_writes: bool,
    /// Whether the same must hold without any one host.
    pub is_for_maintenance: bool,
}

/// The IAM, STS and admin APIs. They authenticate requests themselves, and bypass S3's request
/// validation.
#[async_trait::async_trait]
pub trait AdminApiRoutes: Send + Sync {
    /// Whether the request is for these routes.
    fn matches(&self, parts: &Parts, rules: &RequestRules) -> bool;
    /// Handles a request for which [`AdminApiRoutes::matches`] returned true.
    async fn handle(&self, parts: Parts, body: Incoming) -> Result<HttpResponse, Rejection>;
    /// Returns why the check fails, in words that anonymous clients may see.
    async fn probe_cluster(&self, probe: ClusterProbe) -> Result<(), String>;
}

/// The web console's pages, which are served without authentication or auditing.
#[async_trait::async_trait]
pub trait ConsoleRoutes: Send + Sync {
    /// Serves a console page, or returns `None` to pass the request on to [`AdminApiRoutes`] or S3.
    /// `is_tls` says whether the client connected over TLS, either directly or to a trusted proxy.
    async fn handle(&self, parts: &Parts, is_tls: bool) -> Option<HttpResponse>;
    /// Adds sandbox headers to a response from S3 or [`AdminApiRoutes`], so that stored objects
    /// cannot run scripts in the console's origin.
    fn add_sandbox_headers(&self, headers: &mut HeaderMap);
}

//! Adds the IAM, STS and admin APIs and the console to an S3 listener.

use crate::commands::CommandRegistry;
use crate::console::{self, ConsoleConfig, ConsoleHandler};
use crate::sts::oidc::{IdentityProviderConfig, Issuers};
use crate::{ApiHandler, Deployment, MetricsHistory};
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use s3s::HttpResponse;
use std::sync::Arc;
use tenfour_metadata_client::api::endpoints::GatewayEndpoints;
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_s3::HttpConfig;
use tenfour_s3::errors::Rejection;
use tenfour_s3::request::signature::RequestRules;
use tenfour_s3::routes::{AdminApiRoutes, ClusterProbe, ConsoleRoutes, RouteProvider};

/// Configures the routes that a listener serves in addition to S3.
#[derive(Debug, Clone, Default)]
pub struct AdminConfig {
    /// Whether identity providers' host names may resolve to loopback or link-local addresses. Off
    /// by default.
    pub allow_local_identity_providers: bool,
    /// Connection settings for identity providers that need a private CA or a bearer token. Empty
    /// by default.
    pub identity_providers: Vec<IdentityProviderConfig>,
    pub deployment: Deployment,
    /// Where this gateway serves the native protocol.
    pub client_endpoints: Option<GatewayEndpoints>,
    /// The metrics history for the console's charts. It stays empty unless a task runs
    /// [`MetricsHistory::run_sampler`].
    pub metrics_history: MetricsHistory,
    /// The console's settings. Set only on the console's listener.
    pub console: Option<ConsoleConfig>,
    /// The operator commands that the admin API can run. `None` by default.
    pub command_registry: Option<Arc<dyn CommandRegistry>>,
}

impl AdminConfig {
    fn build_oidc_issuers(&self) -> Issuers {
        Issuers::new(
            self.allow_local_identity_providers,
            &self.identity_providers,
        )
    }
}

impl RouteProvider for AdminConfig {
    fn admin_api_routes(
        &self,
        key_usage_recorder: KeyUsageRecorder,
        http_config: &HttpConfig,
    ) -> Box<dyn AdminApiRoutes> {
        Box::new(ApiHandler::new(
            key_usage_recorder,
            http_config,
            self.build_oidc_issuers(),
            self,
        ))
    }

    fn console_routes(&self, http_config: &HttpConfig) -> Option<Box<dyn ConsoleRoutes>> {
        Some(Box::new(ConsoleHandler::new(
            self.console.as_ref()?,
            http_config,
            self.build_oidc_issuers(),
        )))
    }
}

#[async_trait::async_trait]
impl AdminApiRoutes for ApiHandler {
    fn matches(&self, parts: &Parts, rules: &RequestRules) -> bool {
        Self::is_api_call(parts, rules)
    }

    async fn handle(&self, parts: Parts, body: Incoming) -> Result<HttpResponse, Rejection> {
        self.handle(parts, body).await
    }

    async fn probe_cluster(&self, probe: ClusterProbe) -> Result<(), String> {
        let handles = self.backend.admin_handles();
        let handles = handles.ok_or("this server is not part of a cluster")?;
        let result = self.cluster_prober.check(handles, probe).await;
        result.map_err(|reason| reason.to_string())
    }
}

#[async_trait::async_trait]
impl ConsoleRoutes for ConsoleHandler {
    async fn handle(&self, parts: &Parts, is_tls: bool) -> Option<HttpResponse> {
        self.serve_page(parts, is_tls).await
    }

    fn add_sandbox_headers(&self, headers: &mut HeaderMap) {
        console::add_sandbox_headers(headers);
    }
}

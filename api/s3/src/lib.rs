//! Serves S3 over HTTP. This crate validates requests, and converts between the types of the S3
//! library (`s3s`) and ours. Only this crate and `tenfour-admin` use the library's types.
//!
//! A request passes through these steps:
//!
//! 1. [`Server`] accepts the connection and enforces limits.
//! 2. [`request`] rejects or normalizes requests that s3s would misinterpret.
//! 3. s3s verifies the signature and routes the request to `service`.
//! 4. `service` performs the operation with [`tenfour_ops`].
//!
//! Object data bypasses s3s. [`body`] reads it from the socket directly into the PUT pipeline's
//! buffers.

pub mod body;
mod cors;
pub mod errors;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod query;
pub mod request;
pub mod response;
pub mod routes;
mod server;
mod service;

pub use request::host::{DomainError, validate_domain};
pub use request::signature::SigV2;
pub use server::connection::Server;
pub use server::listen_socket::{ListenSocket, ServerStartError};
pub use server::proxies::{InvalidPathPrefixError, InvalidProxyError, TrustedProxies};
pub use server::readiness::{HEALTH_PATH, READY_PATH};
pub use server::tls::{TlsError, TlsFiles};

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_ops::audit::AuditLog;
use tenfour_ops::audit::buckets::DELIVERY_INTERVAL;
use tenfour_ops::counters::{GatewayCounters, RequestCounters};
use tenfour_ops::trace::Tracer;

/// Default maximum number of concurrent connections.
pub const DEFAULT_MAX_CONNECTIONS: usize = 1024;

/// Configuration of the S3 HTTP server.
#[derive(Debug, Clone)]
pub struct HttpConfig {
    /// Listen address; 127.0.0.1:9000 by default.
    pub listen: SocketAddr,
    /// The gateway's region; `us-east-1` by default.
    pub region: String,
    /// Whether signatures and new buckets may name other regions than the gateway's; off by default.
    pub accepts_any_region: bool,
    /// Base domain for virtual-hosted requests. Requests to hosts outside this domain are parsed as
    /// path-style. If this is unset, all requests are path-style.
    ///
    /// A path-style request is rejected if its host name begins with a bucket's name, because the
    /// client probably intended a virtual-hosted request.
    pub domain: Option<String>,
    /// The kinds of request that may use SigV2; by default, only presigned URLs and browser
    /// forms.
    pub sigv2: SigV2,
    /// Maximum number of concurrent connections; 1,024 by default. At the limit, idle connections
    /// are closed to admit new ones.
    pub max_connections: usize,
    /// Time allowed for in-flight requests to finish at shutdown; 20 s by default. The server keeps
    /// serving new requests for most of that time.
    pub shutdown_timeout: Duration,
    /// TLS certificate and key. Without them, plain HTTP is served.
    pub tls: Option<TlsFiles>,
    /// Load balancers that are trusted to report client addresses; none by default.
    pub trusted_proxies: TrustedProxies,
    /// Settings for S3 over RDMA, in which a client describes its memory with a token in an HTTP
    /// header. Disabled by default.
    pub rdma_tokens: TokenConfig,
    /// The audit log; disabled by default.
    pub audit: AuditLog,
    /// Request metrics. By default, the server has its own counters.
    pub request_counters: Arc<RequestCounters>,
    /// Traces a sample of requests; disabled by default.
    pub tracer: Tracer,
    /// Interval at which buffered S3 server access logs are written to their destination buckets; 5
    /// minutes by default.
    pub bucket_log_interval: Duration,
}

impl HttpConfig {
    /// Makes the server count its requests and RDMA token transfers in the gateway's `counters`.
    pub fn with_counters(mut self, counters: &GatewayCounters) -> Self {
        self.request_counters = counters.requests.clone();
        self.rdma_tokens.counters = counters.rdma_tokens.clone();
        self
    }
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 9000)),
            region: "us-east-1".to_owned(),
            accepts_any_region: false,
            domain: None,
            sigv2: SigV2::default(),
            max_connections: DEFAULT_MAX_CONNECTIONS,
            shutdown_timeout: Duration::from_secs(20),
            tls: None,
            trusted_proxies: TrustedProxies::default(),
            rdma_tokens: TokenConfig::default(),
            audit: AuditLog::default(),
            request_counters: Arc::default(),
            tracer: Tracer::default(),
            bucket_log_interval: DELIVERY_INTERVAL,
        }
    }
}

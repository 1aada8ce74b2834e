//! The HTTP and HTTPS client for webhooks, audit and trace export, key services and identity
//! providers.
//!
//! The client honours `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. Loopback, link-local and cloud
//! instance metadata addresses always bypass the proxy, because through a proxy they would refer to
//! the proxy's machine.
//!
//! The client never follows redirects. Callers set their own request timeouts.

mod address;
mod connector;
#[cfg(test)]
mod tests;

pub use address::{is_host_relative, port_or_default, unbracketed_host};

use crate::tls_client::{self, TlsClientError};
use bytes::Bytes;
use connector::{ProxyAwareConnector, root_cause};
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper::header::PROXY_AUTHORIZATION;
use hyper::{Request, Response, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{self, Client};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use std::error::Error as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

static ENV_PROXY_MATCHER: LazyLock<Arc<Matcher>> =
    LazyLock::new(|| Arc::new(build_proxy_matcher(|name| std::env::var(name).ok())));

/// Settings of an [`HttpClient`].
#[derive(Clone, Default)]
pub struct HttpClientOptions<'a> {
    /// A PEM file of CA certificates to trust instead of the system's root certificates.
    pub ca_file: Option<&'a Path>,
    /// If set, the client connects only to these addresses, and does not resolve the URL's host.
    ///
    /// With a proxy, the client requests a tunnel to the IP address instead of the host name.
    /// Otherwise the proxy could resolve the name to an address that the caller has not checked.
    pub pinned_addresses: Option<Vec<SocketAddr>>,
    /// Total timeout for connecting, divided evenly among the host's addresses.
    pub connect_timeout: Option<Duration>,
}

/// A client for requests whose bodies are in memory.
pub type HttpClient = PooledClient<Full<Bytes>>;

/// A pool of HTTP/1.1 connections, for request bodies of type `B`.
pub struct PooledClient<B> {
    connector: ProxyAwareConnector,
    pool: Client<HttpsConnector<ProxyAwareConnector>, B>,
}

impl<B> PooledClient<B>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    /// Creates a client. Blocks while reading the CA certificates. Connections are opened on
    /// demand.
    pub fn new(options: HttpClientOptions<'_>) -> Result<Self, TlsClientError> {
        Self::with_proxy_matcher(options, ENV_PROXY_MATCHER.clone())
    }

    fn with_proxy_matcher(
        options: HttpClientOptions<'_>,
        proxy_matcher: Arc<Matcher>,
    ) -> Result<Self, TlsClientError> {
        let HttpClientOptions {
            ca_file,
            pinned_addresses,
            connect_timeout,
        } = options;
        let connector = ProxyAwareConnector {
            proxy_matcher,
            pinned_addresses: pinned_addresses.map(Arc::from),
            connect_timeout,
        };
        let https_connector =
            HttpsConnector::from((connector.clone(), tls_client::build_config(ca_file)?));
        Ok(Self {
            connector,
            pool: Client::builder(TokioExecutor::new()).build(https_connector),
        })
    }

    /// Sends a request with an absolute URL.
    pub async fn send(&self, mut request: Request<B>) -> Result<Response<Incoming>, RequestError> {
        // Send proxy credentials only on requests that are not tunnelled. Inside a tunnel, the
        // header would reveal the proxy's password to the destination server.
        if !self.connector.needs_tunnel(request.uri())
            && let Some(proxy) = self.connector.proxy_for(request.uri())
            && let Some(credentials) = proxy.basic_auth()
        {
            request
                .headers_mut()
                .insert(PROXY_AUTHORIZATION, credentials.clone());
        }
        self.pool.request(request).await.map_err(RequestError)
    }
}

/// Whether the proxy environment variables route requests for `uri` through a proxy.
pub fn is_proxied(uri: &Uri) -> bool {
    connector::proxy_for(&ENV_PROXY_MATCHER, uri).is_some()
}

/// Builds the proxy matcher from environment variables. Unlike `Matcher::from_env`, ignores
/// `ALL_PROXY`, which usually names a SOCKS proxy.
fn build_proxy_matcher(read_env: impl Fn(&str) -> Option<String>) -> Matcher {
    let env_value = |name: &str| {
        let value = read_env(name).filter(|value| !value.is_empty());
        value
            .or_else(|| read_env(&name.to_lowercase()))
            .unwrap_or_default()
    };
    let no_proxy = env_value("NO_PROXY");
    // `Matcher` applies a `NO_PROXY` entry of `*` only to host names. It must cover IP addresses
    // too, so handle it here.
    if no_proxy
        .split(',')
        .any(|no_proxy_entry| no_proxy_entry.trim() == "*")
    {
        return Matcher::builder().build();
    }
    Matcher::builder()
        .https(env_value("HTTPS_PROXY"))
        .http(env_value("HTTP_PROXY"))
        .no(no_proxy)
        .build()
}

/// The error for a request that got no response. Displays the innermost cause.
#[derive(Debug, thiserror::Error)]
#[error("{}", root_cause(.0))]
pub struct RequestError(legacy::Error);

impl RequestError {
    /// Returns the error message, prefixed with the stage at which the request failed, such as
    /// connecting.
    pub fn message_with_stage(&self) -> String {
        if self.0.source().is_some() {
            format!("{}: {self}", self.0)
        } else {
            self.to_string()
        }
    }
}

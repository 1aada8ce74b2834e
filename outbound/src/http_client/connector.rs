//! Opens the TCP stream for a URL. The stream goes directly to the server, to a proxy that forwards
//! requests, or through a proxy's `CONNECT` tunnel. TLS is layered on top of this stream, so the
//! server's certificate is verified end to end even through a proxy.

use super::address::{is_host_relative, is_host_relative_url};
use hyper::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower_service::Service;

type BoxError = Box<dyn Error + Send + Sync>;

/// A failure to connect through a proxy.
///
/// This error deliberately has no `source`. `RequestError` displays only the innermost error in the
/// chain, so a `source` would hide the proxy's URL.
#[derive(Debug, thiserror::Error)]
enum ProxyError {
    #[error("proxy {0} is not supported: its URL must start with http://")]
    UnsupportedScheme(Uri),
    #[error("cannot connect through proxy {proxy}: {}", root_cause(&**error))]
    ConnectFailed { proxy: Uri, error: BoxError },
}

pub(super) fn root_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

pub(super) fn proxy_for(proxy_matcher: &Matcher, uri: &Uri) -> Option<Intercept> {
    proxy_matcher
        .intercept(uri)
        .filter(|_| !is_host_relative_url(uri))
}

#[derive(Clone)]
pub(super) struct ProxyAwareConnector {
    pub(super) proxy_matcher: Arc<Matcher>,
    /// If set, the only addresses to connect to. The URL's host is then not resolved.
    pub(super) pinned_addresses: Option<Arc<[SocketAddr]>>,
    pub(super) connect_timeout: Option<Duration>,
}

impl ProxyAwareConnector {
    pub(super) fn proxy_for(&self, uri: &Uri) -> Option<Intercept> {
        let pinned_addresses = self.pinned_addresses.as_deref().unwrap_or_default();
        proxy_for(&self.proxy_matcher, uri).filter(|_| {
            !pinned_addresses
                .iter()
                .any(|address| is_host_relative(address.ip()))
        })
    }

    /// Whether a proxied request needs a `CONNECT` tunnel. A tunnel is needed for HTTPS, and
    /// whenever `pinned_addresses` is set. The proxy forwards all other requests, because proxies
    /// usually allow tunnels only to port 443.
    pub(super) fn needs_tunnel(&self, uri: &Uri) -> bool {
        self.pinned_addresses.is_some() || uri.scheme_str() == Some("https")
    }

    pub(super) async fn connect(
        &self,
        uri: Uri,
        proxy: Option<&Intercept>,
    ) -> Result<ProxyAwareStream, BoxError> {
        let Some(pinned_addresses) = &self.pinned_addresses else {
            return self.open_stream(uri, proxy).await;
        };
        let mut last_error = BoxError::from("the host name did not resolve to any address");
        for address in pinned_addresses.iter() {
            let per_address_timeout = self
                .connect_timeout
                .map_or(Duration::MAX, |connect_timeout| {
                    connect_timeout / pinned_addresses.len() as u32
                });
            let address_uri: Uri = format!("http://{address}").parse()?;
            match timeout(per_address_timeout, self.open_stream(address_uri, proxy)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last_error = error,
                Err(elapsed) => last_error = io::Error::from(elapsed).into(),
            }
        }
        Err(last_error)
    }

    async fn open_stream(
        &self,
        destination: Uri,
        proxy: Option<&Intercept>,
    ) -> Result<ProxyAwareStream, BoxError> {
        let mut tcp_connector = HttpConnector::new();
        tcp_connector.enforce_http(false);
        tcp_connector.set_connect_timeout(self.connect_timeout);
        let Some(proxy) = proxy else {
            return Ok(ProxyAwareStream {
                io: tcp_connector.call(destination).await?,
                is_to_forwarding_proxy: false,
            });
        };
        if proxy.uri().scheme_str() != Some("http") {
            return Err(ProxyError::UnsupportedScheme(proxy.uri().clone()).into());
        }
        let is_to_forwarding_proxy = !self.needs_tunnel(&destination);
        let connect_result = if is_to_forwarding_proxy {
            tcp_connector
                .call(proxy.uri().clone())
                .await
                .map_err(BoxError::from)
        } else {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp_connector);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            tunnel.call(destination).await.map_err(BoxError::from)
        };
        let io = connect_result.map_err(|error| ProxyError::ConnectFailed {
            proxy: proxy.uri().clone(),
            error,
        })?;
        Ok(ProxyAwareStream {
            io,
            is_to_forwarding_proxy,
        })
    }
}

impl Service<Uri> for ProxyAwareConnector {
    type Response = ProxyAwareStream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<ProxyAwareStream, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        let proxy = self.proxy_for(&uri);
        Box::pin(async move { connector.connect(uri, proxy.as_ref()).await })
    }
}

/// A TCP stream that tells hyper whether its peer is a forwarding proxy. Requests to such a proxy
/// must carry absolute URLs.
pub(super) struct ProxyAwareStream {
    io: TokioIo<TcpStream>,
    is_to_forwarding_proxy: bool,
}

impl Connection for ProxyAwareStream {
    fn connected(&self) -> Connected {
        self.io.connected().proxy(self.is_to_forwarding_proxy)
    }
}

impl Read for ProxyAwareStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl Write for ProxyAwareStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

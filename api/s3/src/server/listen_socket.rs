//! The S3 server's listening socket. It is bound early in startup, so that a gateway with a port
//! conflict or a bad certificate fails before it registers with the cluster.
//!
//! Until the gateway is ready, the liveness check succeeds, and all other requests get a 503 that
//! says why the gateway is not ready.

use super::readiness::{Probe, not_ready_response, ok_response};
use super::tls::{ReloadingTlsAcceptor, TlsError, handshake_if_tls};
use crate::HttpConfig;
use crate::request::host::DomainError;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use thiserror::Error;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Maximum lifetime of a connection accepted before the gateway is ready. Such a connection serves
/// one request.
const NOT_READY_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent connections before the gateway is ready. Further connections wait.
const NOT_READY_CONNECTIONS_MAX: usize = 64;
/// Delay after a failed accept, for example because of too many open files.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why the server failed to start.
#[derive(Debug, Error)]
pub enum ServerStartError {
    #[error(
        "failed to listen for S3 clients on {address}: {source}{}",
        bind_error_hint(source)
    )]
    Bind {
        address: SocketAddr,
        source: io::Error,
    },
    /// The domain for virtual-hosted buckets is invalid.
    #[error(transparent)]
    Domain(#[from] DomainError),
    /// The TLS certificate or key is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

fn bind_error_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            ". Another process is using the port: stop it, or choose another address"
        }
        io::ErrorKind::PermissionDenied => {
            ". Binding a port below 1024 requires privileges: choose a higher port"
        }
        io::ErrorKind::AddrNotAvailable => ". The address is not assigned to this machine",
        _ => "",
    }
}

/// The S3 listening socket and its TLS configuration.
pub struct ListenSocket {
    pub listener: TcpListener,
    address: SocketAddr,
    /// `None` if TLS is not configured.
    pub tls: Option<Arc<ReloadingTlsAcceptor>>,
}

impl ListenSocket {
    /// Loads the TLS files, and binds the configured address.
    pub async fn bind(config: &HttpConfig) -> Result<Self, ServerStartError> {
        let tls = config
            .tls
            .clone()
            .map(ReloadingTlsAcceptor::open)
            .transpose()?
            .map(Arc::new);
        let bind_error = |source| ServerStartError::Bind {
            address: config.listen,
            source,
        };
        let listener = tenfour_rdma::listen_on_tcp(config.listen).map_err(bind_error)?;
        let address = listener.local_addr().map_err(bind_error)?;
        Ok(Self {
            listener,
            address,
            tls,
        })
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves requests while the gateway is starting, until this future is dropped. The liveness
    /// check succeeds. Every other request gets a 503 with `reason` in its body.
    pub async fn serve_not_ready(&self, reason: &'static str) {
        let mut tasks = JoinSet::new();
        loop {
            while tasks.try_join_next().is_some() {}
            if tasks.len() >= NOT_READY_CONNECTIONS_MAX {
                tasks.join_next().await;
            }
            let Ok((stream, _)) = self.listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            tasks.spawn(timeout(
                NOT_READY_CONNECTION_TIMEOUT.scaled(),
                respond_not_ready(stream, self.tls.clone(), reason),
            ));
        }
    }
}

async fn respond_not_ready(
    stream: TcpStream,
    tls: Option<Arc<ReloadingTlsAcceptor>>,
    reason: &str,
) {
    let Ok(stream) = handshake_if_tls(stream, tls).await else {
        return;
    };
    let service = service_fn(async |request: Request<Incoming>| {
        Ok::<_, Infallible>(match Probe::from_uri(request.uri()) {
            Some(Probe::Liveness) => ok_response(),
            _ => not_ready_response(reason),
        })
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // Ignore errors: they only mean that the client has disconnected.
    drop(connection.await);
}

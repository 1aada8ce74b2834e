//! The listening socket of the S3 server. It is opened before anything else, so that a gateway whose port is in use, or whose certificate is wrong,
//! disturbs nobody.
//!
//! Until requests can be served, health checks succeed, and every other request is answered with 503 and the reason.

use super::readiness::{HEALTH_PATH, not_ready, ready};
use super::tls::{Tls, TlsError, maybe_tls};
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

/// A client that comes before the gateway is ready gets one answer, and has this long to take it.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(10);
/// So many of them are answered at once; others wait.
const NOT_READY_CONNECTIONS_MAX: usize = 64;
/// Pause after the listener failed (too many open files, for one).
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why serving could not begin, or ended.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The address cannot be listened on.
    #[error("failed to listen for S3 clients on {address}: {source}{}", advice(source))]
    Bind {
        /// The address.
        address: SocketAddr,
        /// Why.
        source: io::Error,
    },
    /// The domain for bucket names in `Host` is not valid.
    #[error(transparent)]
    Domain(#[from] DomainError),
    /// There is no TLS with these files.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => ". Another process is using the port: stop it, or choose another address",
        io::ErrorKind::PermissionDenied => {
            ". Binding a port below 1024 requires privileges: choose a higher port"
        }
        io::ErrorKind::AddrNotAvailable => ". The address is not assigned to this machine",
        _ => "",
    }
}

/// The socket that listens for S3 clients, and its TLS.
pub struct ListenSocket {
    /// The socket.
    pub listener: TcpListener,
    address: SocketAddr,
    /// TLS, if it is configured.
    pub tls: Option<Arc<Tls>>,
}

impl ListenSocket {
    /// Listens on the configured address.
    pub async fn bind(config: &HttpConfig) -> Result<Self, ServeError> {
        let tls = config.tls.clone().map(Tls::open).transpose()?.map(Arc::new);
        let bind_error = |source| ServeError::Bind { address: config.listen, source };
        let listener = TcpListener::bind(config.listen).await.map_err(bind_error)?;
        let address = listener.local_addr().map_err(bind_error)?;
        Ok(Self { listener, address, tls })
    }

    /// The address that it listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Tells every client that nothing is served yet, and why, until this future is dropped.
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
                NOT_READY_TIMEOUT.scaled(),
                respond_not_ready(stream, self.tls.clone(), reason),
            ));
        }
    }
}

async fn respond_not_ready(stream: TcpStream, tls: Option<Arc<Tls>>, reason: &str) {
    let Ok(stream) = maybe_tls(stream, tls).await else { return };
    let service = service_fn(async |request: Request<Incoming>| {
        Ok::<_, Infallible>(match request.uri().path() {
            HEALTH_PATH => ready(),
            _ => not_ready(reason),
        })
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // Who hung up has what he wanted.
    drop(connection.await);
}

//! Accepts connections for the fabric, the transport layer between the cluster's processes.
//!
//! Each connection authenticates with the cluster key in its own task, so that a slow or silent
//! peer does not delay others. If too many connections are still authenticating, the oldest of them
//! is closed.
//!
//! `accept` returns only authenticated connections. Each comes with its *private data*, the
//! application data from its connection request.

use crate::config::{HANDSHAKE_TIMEOUT, PENDING_CONNECTIONS_MAX, PRIVATE_DATA_BYTES_MAX};
use crate::connection::Connection;
use crate::domain::Domain;
use crate::handshake::unauthenticated_peers::UnauthenticatedPeers;
use crate::handshake::{Session, accept_session};
use crate::link::Link;
use crate::local::LocalEnd;
use crate::setup::{SetupKind, SetupMessage};
use crate::verbs;
use crate::{
    AcceptError, ClusterKey, ConnectError, Endpoint, HandshakeError, ListenEndpoint, ListenError,
    Provider, shm, tcp,
};
use parking_lot::Mutex;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::{LogLimiter, Scaled};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Delay after a failed `accept(2)`, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

impl Domain {
    pub async fn listen(&self, listen_endpoint: &Endpoint) -> Result<Listener, ListenError> {
        Listener::bind(self.clone(), listen_endpoint).await
    }

    /// Listens on all of `endpoints`. On failure, returns the first error and its endpoint. In two
    /// cases, a failed endpoint is only logged and skipped:
    ///
    /// - The endpoint is optional.
    /// - This host does not have the endpoint's IP address, but another endpoint of the same
    ///   provider (transport) works. This happens if a network port is down.
    pub async fn listen_all(
        &self,
        endpoints: &[ListenEndpoint],
    ) -> Result<Vec<Listener>, (Endpoint, ListenError)> {
        let mut listeners = Vec::<Listener>::new();
        let mut unavailable_endpoints = Vec::new();
        for ListenEndpoint { endpoint, required } in endpoints {
            match self.listen(endpoint).await {
                Ok(listener) => listeners.push(listener),
                Err(error) if !required => {
                    if endpoint.provider() == Provider::Verbs {
                        let cause = match &error {
                            ListenError::Io { source, .. } => source.to_string(),
                            error => error.to_string(),
                        };
                        crate::notices::explain_unused_device(format_args!(
                            "a listen address is not one of the device's, or cannot be used ({cause})"
                        ));
                    }
                    tracing::info!(%endpoint, %error, "failed to listen on an optional fabric endpoint; continuing with the \
                         other endpoints");
                }
                Err(error) if error.is_address_unavailable() => {
                    unavailable_endpoints.push((endpoint.clone(), error));
                }
                Err(error) => return Err((endpoint.clone(), error)),
            }
        }
        for (endpoint, error) in unavailable_endpoints {
            if !listeners
                .iter()
                .any(|listener| listener.bound_endpoint.provider() == endpoint.provider())
            {
                return Err((endpoint, error));
            }
            tracing::warn!(
                %endpoint,
                "skipping a fabric endpoint until the next restart: this host does not have \
                 its IP address"
            );
        }
        Ok(listeners)
    }
}

/// A fabric listener, which stops listening when dropped.
pub struct Listener {
    bound_endpoint: Endpoint,
    incoming_rx: mpsc::Receiver<IncomingConnection>,
    accept_task: JoinHandle<()>,
}

impl Listener {
    async fn bind(domain: Domain, listen_endpoint: &Endpoint) -> Result<Self, ListenError> {
        let to_listen_error = |source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => ListenError::InUse {
                endpoint: listen_endpoint.to_string(),
            },
            _ => ListenError::Io {
                endpoint: listen_endpoint.to_string(),
                source,
            },
        };
        if !domain.supports(listen_endpoint.provider()) {
            return Err(ListenError::WrongProvider {
                endpoint: listen_endpoint.provider(),
            });
        }
        let mut socket = None;
        let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for endpoint in listen_endpoint
            .resolve_for_listen()
            .await
            .map_err(to_listen_error)?
        {
            match ListenSocket::bind(&domain, &endpoint).await {
                Ok(bound_socket) => {
                    socket = Some(bound_socket);
                    break;
                }
                Err(error) => last_error = error,
            }
        }
        let socket = socket.ok_or_else(|| to_listen_error(last_error))?;
        let bound_endpoint = listen_endpoint.endpoint_to_advertise(match &socket {
            ListenSocket::Tcp(listener) => {
                Endpoint::Tcp(listener.local_addr().map_err(to_listen_error)?)
            }
            ListenSocket::Shm(..) => listen_endpoint.clone(),
            ListenSocket::Verbs(listener) => Endpoint::Verbs(listener.local_address()),
        });
        let (incoming_tx, incoming_rx) = mpsc::channel(PENDING_CONNECTIONS_MAX);
        let accept_task = tokio::spawn(accept_loop(domain, socket, incoming_tx));
        Ok(Self {
            bound_endpoint,
            incoming_rx,
            accept_task,
        })
    }

    /// Waits for the next authenticated peer, which the caller must accept or reject.
    pub async fn accept(&mut self) -> Result<IncomingConnection, AcceptError> {
        self.incoming_rx.recv().await.ok_or(AcceptError::Stopped)
    }

    /// Returns the bound endpoint, including the assigned port.
    pub fn local_endpoint(&self) -> Endpoint {
        self.bound_endpoint.clone()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Listener({})", self.bound_endpoint)
    }
}

enum ListenSocket {
    Shm(UnixListener, PathBuf),
    Tcp(TcpListener),
    Verbs(verbs::VerbsListener),
}

impl ListenSocket {
    async fn bind(
        #[allow(unused_variables)] domain: &Domain,
        listen_endpoint: &Endpoint,
    ) -> io::Result<Self> {
        match listen_endpoint {
            Endpoint::Shm(path) => Ok(Self::Shm(shm::bind_socket(path)?, path.clone())),
            Endpoint::Tcp(address) => Ok(Self::Tcp(crate::tcp::listen_on_tcp(*address)?)),
            Endpoint::Verbs(address) => Ok(Self::Verbs(verbs::VerbsListener::bind(
                domain.devices()?.clone(),
                *address,
                PENDING_CONNECTIONS_MAX,
            )?)),
            // The caller has already resolved host names.
            Endpoint::TcpHost(_) | Endpoint::VerbsHost(_) => {
                Err(io::ErrorKind::InvalidInput.into())
            }
        }
    }
}

impl Drop for ListenSocket {
    fn drop(&mut self) {
        if let Self::Shm(_, path) = self {
            // Best effort: the next listener replaces a stale socket file.
            let _ = std::fs::remove_file(path);
        }
    }
}

enum UnauthenticatedStream {
    Shm(UnixStream),
    Tcp(TcpStream),
    Verbs(verbs::ConnectRequest),
}

impl UnauthenticatedStream {
    fn provider(&self) -> Provider {
        match self {
            Self::Shm(_) => Provider::Shm,
            Self::Tcp(_) => Provider::Tcp,
            Self::Verbs(_) => Provider::Verbs,
        }
    }
}

impl UnauthenticatedStream {
    /// Waits for the peer's first byte. Returns true if the peer disconnects without sending any
    /// data, as TCP health checks do. Always false for other transports.
    async fn is_port_probe(&self) -> bool {
        match self {
            Self::Tcp(stream) => !matches!(stream.peek(&mut [0]).await, Ok(1..)),
            _ => false,
        }
    }
}

async fn accept_loop(
    domain: Domain,
    mut socket: ListenSocket,
    incoming_tx: mpsc::Sender<IncomingConnection>,
) {
    let unauthenticated_peers = UnauthenticatedPeers::new(PENDING_CONNECTIONS_MAX);
    let log_limiter = Arc::<Mutex<LogLimiter>>::default();
    loop {
        let accept_result = match &mut socket {
            ListenSocket::Shm(listener, _) => listener
                .accept()
                .await
                .map(|(stream, _)| UnauthenticatedStream::Shm(stream)),
            ListenSocket::Tcp(listener) => listener
                .accept()
                .await
                .map(|(stream, _)| UnauthenticatedStream::Tcp(stream)),
            ListenSocket::Verbs(listener) => {
                listener.accept().await.map(UnauthenticatedStream::Verbs)
            }
        };
        let stream = match accept_result {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a fabric connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let domain = domain.clone();
        let incoming_tx = incoming_tx.clone();
        let unauthenticated_peer = unauthenticated_peers.admit();
        let log_limiter = Arc::clone(&log_limiter);
        tokio::spawn(async move {
            let handshake_future = timeout(HANDSHAKE_TIMEOUT.scaled(), async {
                if stream.is_port_probe().await {
                    Ok(None)
                } else {
                    authenticate_and_read_request(domain, stream)
                        .await
                        .map(Some)
                }
            });
            let authentication_future = unauthenticated_peer.unless_evicted(async {
                match handshake_future.await {
                    Ok(Ok(Some(incoming_connection))) => {
                        drop(incoming_tx.send(incoming_connection).await);
                        None
                    }
                    Ok(Ok(None)) => {
                        tracing::debug!("peer disconnected without sending data (port probe)");
                        None
                    }
                    Ok(Err(error)) => Some(error.to_string()),
                    Err(_) => Some("authentication timed out".to_owned()),
                }
            });
            let eviction_reason = || {
                Some("closed before it authenticated, because too many other connections are authenticating".to_owned())
            };
            if let Some(reason) = authentication_future.await.unwrap_or_else(eviction_reason)
                && let Some(suppressed_count) = log_limiter
                    .lock()
                    .record_occurrence(&reason, Instant::now())
            {
                tracing::warn!(
                    reason,
                    suppressed = suppressed_count,
                    "rejected a fabric connection"
                );
            }
        });
    }
}

async fn authenticate_and_read_request(
    domain: Domain,
    stream: UnauthenticatedStream,
) -> Result<IncomingConnection, ConnectError> {
    let cluster_key = domain.local_end().config.cluster_key.clone();
    let provider = stream.provider();
    let (session, request, stream) = match stream {
        UnauthenticatedStream::Tcp(stream) => {
            let (session, setup_request, pending_connection) =
                tcp::authenticate_and_read_request(domain.local_end(), stream, &cluster_key)
                    .await?;
            (
                session,
                setup_request,
                AuthenticatedStream::Tcp(pending_connection),
            )
        }
        UnauthenticatedStream::Shm(mut stream) => {
            let session = accept_session(&mut stream, &cluster_key, b"fabric").await?;
            let (setup_request, setup_fds) = shm::receive_request(&stream, &session.key).await?;
            (
                session,
                setup_request,
                AuthenticatedStream::Shm(stream, setup_fds),
            )
        }
        UnauthenticatedStream::Verbs(connect_request) => {
            let (session, setup_request, pending_connection) = verbs::accept_and_authenticate(
                domain.local_end(),
                domain.devices()?,
                connect_request,
                &cluster_key,
            )
            .await?;
            (
                session,
                setup_request,
                AuthenticatedStream::Verbs(pending_connection),
            )
        }
    };
    if session.peer_hello != b"fabric" {
        return Err(HandshakeError::Protocol.into());
    }
    if request.kind != SetupKind::Request || request.provider != provider {
        return Err(ConnectError::Setup(
            "the peer's first setup message is not a connection request for this transport",
        ));
    }
    Ok(IncomingConnection {
        domain,
        session,
        setup_request: request,
        stream,
    })
}

enum AuthenticatedStream {
    Shm(UnixStream, shm::SetupFds),
    Tcp(tcp::PendingConnection),
    Verbs(verbs::PendingConnection),
}

impl AuthenticatedStream {
    async fn reject(
        self,
        local_end: &LocalEnd,
        session_key: &ClusterKey,
    ) -> Result<(), ConnectError> {
        let build_rejection =
            |provider| local_end.build_setup_message(SetupKind::Reject, provider, Vec::new());
        match self {
            Self::Tcp(pending_connection) => {
                pending_connection
                    .reject(&build_rejection(Provider::Tcp), session_key)
                    .await
            }
            Self::Shm(stream, _) => {
                shm::send_rejection(&stream, &build_rejection(Provider::Shm), session_key).await
            }
            Self::Verbs(mut pending_connection) => {
                verbs::write_setup_response(
                    &mut pending_connection,
                    &build_rejection(Provider::Verbs),
                    session_key,
                )
                .await
            }
        }
    }
}

/// An authenticated peer that is waiting to be accepted or rejected. Dropping this value closes the
/// connection.
pub struct IncomingConnection {
    domain: Domain,
    session: Session,
    setup_request: SetupMessage,
    stream: AuthenticatedStream,
}

impl IncomingConnection {
    pub fn provider(&self) -> Provider {
        self.setup_request.provider
    }

    /// Returns the application data that the peer sent with its connection request.
    pub fn private_data(&self) -> &[u8] {
        &self.setup_request.private_data
    }

    /// Accepts the connection, and sends the peer `private_data` (at most 56 bytes).
    pub async fn accept(self, private_data: Vec<u8>) -> Result<Connection, ConnectError> {
        let domain = self.domain.clone();
        self.accept_in_domain(&domain, private_data).await
    }

    /// Accepts the connection into `domain` instead of the listener's domain, so that the peer can
    /// reach only the memory pool of `domain`.
    ///
    /// An `shm` peer maps its domain's whole pool, so isolating such peers from each other requires
    /// separate domains.
    ///
    /// For `verbs`, `domain` must be the listener's domain. The connection cannot leave the RDMA
    /// protection domain in which its request arrived.
    pub async fn accept_in_domain(
        self,
        domain: &Domain,
        private_data: Vec<u8>,
    ) -> Result<Connection, ConnectError> {
        if private_data.len() > PRIVATE_DATA_BYTES_MAX {
            return Err(ConnectError::PrivateDataTooLong);
        }
        if !domain.supports(self.provider()) {
            return Err(ConnectError::WrongProvider {
                endpoint: self.provider(),
            });
        }
        let Self {
            session,
            setup_request,
            stream,
            ..
        } = self;
        let accept_future = timeout(HANDSHAKE_TIMEOUT.scaled(), async move {
            let local_end = domain.local_end();
            let connection_reservation = match domain.reserve_connection() {
                Ok(reservation) => reservation,
                Err(error) => {
                    stream.reject(local_end, &session.key).await?;
                    return Err(error);
                }
            };
            let link = match stream {
                AuthenticatedStream::Tcp(pending_connection) => Link::Tcp(
                    pending_connection
                        .accept(local_end, session, setup_request, private_data)
                        .await?,
                ),
                AuthenticatedStream::Shm(stream, setup_fds) => Link::Shm(
                    shm::accept(
                        local_end,
                        stream,
                        setup_fds,
                        session,
                        setup_request,
                        private_data,
                    )
                    .await?,
                ),
                AuthenticatedStream::Verbs(pending_connection) => Link::Verbs(
                    verbs::accept_setup_request(
                        local_end,
                        pending_connection,
                        session,
                        setup_request,
                        private_data,
                    )
                    .await?,
                ),
            };
            Ok(Connection::new(connection_reservation.register_link(link)))
        });
        accept_future.await.map_err(|_| ConnectError::Timeout)?
    }

    pub async fn reject(self) {
        let reject_future = self
            .stream
            .reject(self.domain.local_end(), &self.session.key);
        let reject_with_timeout = timeout(HANDSHAKE_TIMEOUT.scaled(), reject_future);
        if let Ok(Err(error)) = reject_with_timeout.await {
            tracing::debug!(%error, "failed to tell the peer that its fabric connection was rejected");
        }
    }
}

impl fmt::Debug for IncomingConnection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "Incoming({} bytes of private data)",
            self.setup_request.private_data.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn empty_connection_is_port_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for payload in [&b""[..], b"x"] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            let (server, _) = listener.accept().await.unwrap();
            client.write_all(payload).await.unwrap();
            drop(client);
            assert_eq!(
                UnauthenticatedStream::Tcp(server).is_port_probe().await,
                payload.is_empty()
            );
        }
    }

    #[tokio::test]
    async fn unavailable_address_is_skipped_if_another_one_works() {
        let config =
            crate::DomainConfig::new(Provider::Tcp, "test", ClusterKey::generate(), 1 << 20);
        let domain = Domain::open(config).unwrap();
        // 192.0.2.1 is reserved for documentation (RFC 5737).
        let [first_endpoint, unavailable_endpoint, second_endpoint] =
            ["127.0.0.2", "192.0.2.1", "127.0.0.3"].map(|address| {
                ListenEndpoint::from(format!("tcp:{address}:0").parse::<Endpoint>().unwrap())
            });
        let listeners = domain
            .listen_all(&[
                first_endpoint.clone(),
                unavailable_endpoint.clone(),
                second_endpoint,
            ])
            .await
            .unwrap();
        let bound_addresses: Vec<_> = listeners
            .iter()
            .map(|listener| listener.bound_endpoint.ip().unwrap().to_string())
            .collect();
        assert_eq!(bound_addresses, ["127.0.0.2", "127.0.0.3"]);
        assert!(domain.listen_all(&[unavailable_endpoint]).await.is_err());
        let occupied_endpoint = ListenEndpoint::from(listeners[0].local_endpoint());
        assert!(matches!(
            domain
                .listen_all(&[first_endpoint, occupied_endpoint])
                .await,
            Err((_, ListenError::InUse { .. }))
        ));
    }
}

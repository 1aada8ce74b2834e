//! The S3 server's accept loop, connection handling and shutdown.
//!
//! Connections use HTTP/1.1 with keep-alive. At the connection limit, a new connection waits until
//! an idle one is closed to make room (evicted); see [`super::connection_limiter`]. At shutdown,
//! requests in progress get a bounded time to finish.
//!
//! If a response was sent before the request body was read, the connection stays open briefly
//! (lingers). Closing it at once would send a TCP reset, and the client could miss the response.

use super::connection_limiter::{ConnectionLimiter, ConnectionPermit, ResponseBody};
use super::handler::RequestHandler;
use super::header_case;
use super::listen_socket::{ACCEPT_RETRY_DELAY, ListenSocket, ServerStartError};
use super::request_log::Peer;
use super::socket::{Socket, SocketControl, linger, tls_session};
use super::tls::handshake_if_tls;
use crate::HttpConfig;
use crate::routes::RouteProvider;
use futures::future::BoxFuture;
use hyper::body::{Body as _, Incoming};
use hyper::header::EXPECT;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::HttpError;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tenfour_api_rdma::token::TokenService;
use tenfour_ops::Backend;
use tenfour_ops::pace::ShortageSignal;
use tenfour_types::Scaled;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::{debug, warn};

/// Timeout for reading a request's headers. Also the idle timeout of a connection.
///
/// It exceeds the idle timeouts of common load balancers, of which Google's is the longest with
/// 600 s. A balancer would otherwise send a request just as the connection closes. Waiting
/// connections do no harm, because they are evicted at the connection limit.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(620);
/// Headers that show that a request has passed through a proxy.
const PROXY_HEADERS: [&str; 3] = ["x-forwarded-for", "forwarded", "via"];
/// Maximum size of the socket read buffer, which also limits the size of a request's headers.
const READ_BUFFER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of request headers. It admits the largest allowed user metadata, even if that is
/// spread over many headers with three-letter names. A higher limit would be wasteful, because
/// hyper reserves space for this many headers on every parse.
const HEADERS_MAX: usize = 512;
/// The server signals a connection shortage once a new connection has waited this long at the
/// connection limit. During a shortage, clients that have stopped reading their responses are
/// disconnected.
const SHORTAGE_THRESHOLD: Duration = Duration::from_secs(2);
/// Used instead of `SHORTAGE_THRESHOLD` if a shortage was also signalled for the previous new
/// connection. Connections often arrive in bursts, and each would otherwise wait for the full
/// threshold.
const REPEAT_SHORTAGE_THRESHOLD: Duration = Duration::from_millis(200);

/// The S3 HTTP server.
pub struct Server {
    socket: ListenSocket,
    handler: Arc<RequestHandler>,
    connection_shortage: ShortageSignal,
    config: HttpConfig,
}

/// A set of connections that are stopped together. The server has one for connections accepted
/// before shutdown, and one for those accepted during shutdown.
struct ConnectionSet {
    tasks: JoinSet<()>,
    /// Whether a connection may serve more than one request.
    keep_alive: bool,
    stop_sender: watch::Sender<bool>,
}

impl ConnectionSet {
    fn new(keep_alive: bool) -> Self {
        Self {
            tasks: JoinSet::new(),
            keep_alive,
            stop_sender: watch::Sender::new(false),
        }
    }

    /// Closes idle connections, and waits for requests in progress to finish.
    async fn drain(&mut self) {
        self.stop_sender.send_replace(true);
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Server {
    /// Binds the listening socket. No requests are served until [`Server::run`].
    pub async fn bind(
        backend: Arc<dyn Backend>,
        config: HttpConfig,
        route_provider: &dyn RouteProvider,
    ) -> Result<Self, ServerStartError> {
        Self::with_socket(
            ListenSocket::bind(&config).await?,
            backend,
            config,
            route_provider,
        )
    }

    /// Creates a server on a socket that is already listening.
    pub fn with_socket(
        socket: ListenSocket,
        backend: Arc<dyn Backend>,
        config: HttpConfig,
        route_provider: &dyn RouteProvider,
    ) -> Result<Self, ServerStartError> {
        let handler = Arc::new(RequestHandler::new(backend, &config, route_provider)?);
        Ok(Self {
            socket,
            handler,
            connection_shortage: ShortageSignal::default(),
            config,
        })
    }

    /// Returns the service that transfers object data by RDMA, for requests that carry an RDMA
    /// token header. The handle stays valid while the server runs.
    pub fn rdma_token_service(&self) -> Arc<TokenService> {
        self.handler.rdma_token_service().clone()
    }

    /// Returns the signal that is active while a new connection has waited too long at the
    /// connection limit.
    pub fn connection_shortage(&self) -> ShortageSignal {
        self.connection_shortage.clone()
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.socket.local_addr()
    }

    /// Serves until `shutdown_signal` resolves, and then lets requests in progress finish.
    /// Meanwhile the server keeps accepting connections, for up to three quarters of the shutdown
    /// timeout. Each of these late connections may send one request.
    pub fn run(
        self,
        shutdown_signal: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        self.run_boxed(Box::pin(shutdown_signal))
    }

    /// This function is not generic, so that the server's code is compiled once in this crate
    /// instead of in each caller.
    #[inline(never)]
    fn run_boxed(self, shutdown_signal: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.serve_and_deliver_logs(shutdown_signal))
    }

    async fn serve_and_deliver_logs(self, shutdown_signal: BoxFuture<'static, ()>) {
        let (server_stopped_tx, server_stopped_rx) = oneshot::channel::<()>();
        let handler = self.handler.clone();
        let log_delivery = handler.deliver_bucket_logs(self.config.bucket_log_interval, async {
            drop(server_stopped_rx.await);
        });
        tokio::join!(
            log_delivery,
            self.serve_until_shutdown(shutdown_signal, server_stopped_tx)
        );
    }

    async fn serve_until_shutdown(
        self,
        shutdown_signal: impl Future<Output = ()> + Send,
        _server_stopped_tx: oneshot::Sender<()>,
    ) {
        let limiter = ConnectionLimiter::new(self.config.max_connections);
        let mut regular_connections = ConnectionSet::new(true);
        let mut late_connections = ConnectionSet::new(false);
        self.accept_until(&limiter, &mut regular_connections, shutdown_signal)
            .await;
        let shutdown_timeout = self.config.shutdown_timeout.scaled();
        let deadline = Instant::now() + shutdown_timeout;
        let drain_regular =
            timeout_at(deadline - shutdown_timeout / 4, regular_connections.drain());
        self.accept_until(&limiter, &mut late_connections, async {
            drop(drain_regular.await);
        })
        .await;
        drop(self.socket);
        let drain_all =
            async { tokio::join!(regular_connections.drain(), late_connections.drain()) };
        if timeout_at(deadline, drain_all).await.is_err() {
            warn!("the S3 server's shutdown timed out; aborting the requests still in progress");
        }
    }

    /// Accepts and serves connections until `stop_signal` resolves.
    async fn accept_until(
        &self,
        limiter: &Arc<ConnectionLimiter>,
        connection_set: &mut ConnectionSet,
        stop_signal: impl Future<Output = ()> + Send,
    ) {
        let Self {
            socket: ListenSocket { listener, tls, .. },
            handler,
            connection_shortage,
            ..
        } = self;
        let mut shortage_threshold = SHORTAGE_THRESHOLD.scaled();
        let mut stop_signal = pin!(stop_signal);
        let mut certificate_watcher = pin!(async {
            match tls {
                Some(tls) => tls.watch_files().await,
                None => std::future::pending().await,
            }
        });
        let mut revocation_checks = pin!(
            limiter
                .active_requests
                .abort_revoked_requests(handler.backend())
        );
        loop {
            let accept_future = async {
                let (stream, peer_address) = listener.accept().await?;
                let _ = stream.set_nodelay(true);
                let started_at = Instant::now();
                let permit = connection_shortage
                    .track_wait(shortage_threshold, limiter.acquire())
                    .await;
                let had_shortage = started_at.elapsed() >= shortage_threshold;
                shortage_threshold = if had_shortage {
                    REPEAT_SHORTAGE_THRESHOLD
                } else {
                    SHORTAGE_THRESHOLD
                }
                .scaled();
                Ok::<_, io::Error>((stream, peer_address, permit))
            };
            tokio::select! {
                () = &mut stop_signal => return,
                () = &mut certificate_watcher => unreachable!("the TLS file watcher never returns"),
                () = &mut revocation_checks => unreachable!("the revocation checks never end"),
                accept_result = accept_future => match accept_result {
                    Ok((stream, peer, permit)) => {
                        let tls = tls.clone();
                        let connection_shortage = connection_shortage.clone();
                        let keep_alive = connection_set.keep_alive;
                        let handler = handler.clone();
                        let mut stop_receiver = connection_set.stop_sender.subscribe();
                        connection_set.tasks.spawn(async move {
                            let handshake = tokio::select! {
                                // Prefer serving a request that has already arrived over stopping.
                                biased;
                                handshake = handshake_if_tls(stream, tls) => handshake,
                                _ = stop_receiver.wait_for(|&stop| stop) => return,
                                () = permit.wait_for_eviction() => return,
                            };
                            match handshake {
                                Ok(stream) => {
                                    let peer = Arc::new(Peer::new(peer, tls_session(&stream)));
                                    let socket = Socket::new(stream, connection_shortage);
                                    run_connection(socket, peer, permit, handler, keep_alive, stop_receiver).await;
                                }
                                Err(error) => debug!(%peer, %error, "failed to establish an S3 connection"),
                            }
                        });
                    }
                    Err(error) => {
                        warn!(%error, "failed to accept an S3 connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
            while connection_set.tasks.try_join_next().is_some() {}
        }
    }
}

async fn run_connection(
    socket: Socket,
    peer: Arc<Peer>,
    permit: Arc<ConnectionPermit>,
    handler: Arc<RequestHandler>,
    keep_alive: bool,
    mut stop_receiver: watch::Receiver<bool>,
) {
    let permit_for_service = permit.clone();
    let peer_for_service = peer.clone();
    let peer_address = peer.address;
    let response_extensions = header_case::header_case_extensions().await;
    let socket_control = socket.control();
    let control_for_service = socket.control();
    let service = service_fn(move |mut request: Request<Incoming>| {
        prepare_socket(&control_for_service, &request);
        request
            .extensions_mut()
            .insert(permit_for_service.user.clone());
        let handler = handler.clone();
        let progress = permit_for_service.new_body_progress();
        let active_request = permit_for_service.start_request();
        let peer = peer_for_service.clone();
        Box::pin(async move {
            let (mut response, tracker) = handler.handle(request, &peer, progress).await?;
            *response.extensions_mut() = response_extensions.clone();
            Ok::<_, HttpError>(response.map(|body| active_request.wrap_body(body, tracker)))
        })
    });
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(keep_alive)
        .header_read_timeout(HEADER_READ_TIMEOUT.scaled())
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(socket), service);
    let mut was_evicted = false;
    let result = tokio::select! {
        // Poll the connection first, so that a request that has already arrived is served.
        biased;
        result = poll_fn(|context| match connection.poll_without_shutdown(context) {
            // hyper reports the end as soon as the last response is in its buffer.
            Poll::Ready(Ok(())) if socket_control.is_write_blocked() => Poll::Pending,
            poll => poll,
        }) => Some(result),
        _ = stop_receiver.wait_for(|&stop| stop) => None,
        () = permit.wait_for_eviction() => {
            was_evicted = true;
            None
        }
        () = permit.user.wait_for_revocation() => return,
    };
    let was_interrupted = result.is_none();
    // Do not wait for the rest of a request's headers, which may never come.
    let has_nothing_to_finish =
        || was_evicted && permit.is_idle() && !socket_control.is_write_blocked();
    let result = match result {
        Some(result) => result,
        None => tokio::select! {
            biased;
            result = finish_gracefully(&mut connection) => result,
            () = poll_fn(|_| if has_nothing_to_finish() { Poll::Ready(()) } else { Poll::Pending }) => return,
            () = permit.user.wait_for_revocation() => return,
        },
    };
    if let Err(error) = result {
        debug!(peer = %peer_address, %error, "S3 connection failed");
        return;
    }
    let mut linger_future = pin!(linger(connection.into_parts().io.into_inner()));
    if !was_interrupted {
        tokio::select! {
            () = &mut linger_future => return,
            () = permit.wait_for_eviction() => {}
        }
    }
    // Release the permit now, so that a waiting connection need not wait until this one has
    // finished lingering.
    drop(permit);
    linger_future.await;
}

/// Adapts the socket to what the request's client needs in order to read the response correctly.
fn prepare_socket(control: &SocketControl, request: &Request<Incoming>) {
    let headers = request.headers();
    if request.version() == Version::HTTP_10 {
        // In HTTP/1.0, which nginx uses by default, closing the connection is the normal end of a
        // response of unknown length. Only a reset shows that the response was cut off.
        control.reset_unless_shut_down();
    } else if headers
        .get(EXPECT)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
        && (request.body().is_end_stream()
            || PROXY_HEADERS.iter().any(|name| headers.contains_key(*name)))
    {
        // If botocore gets a final response without a `100 Continue`, it misreads the next response
        // on that connection. A rejected upload closes the connection, but a proxy keeps its own
        // connection to the client open.
        control.ensure_continue(request.body().size_hint().exact().unwrap_or(u64::MAX));
    }
}

/// Finishes the request in progress, and sends its whole response.
///
/// This awaits `connection` instead of calling `poll_without_shutdown`, which would drop the
/// unwritten part of the last response.
async fn finish_gracefully<S>(
    connection: &mut http1::Connection<TokioIo<Socket>, S>,
) -> hyper::Result<()>
where
    S: Service<Request<Incoming>, Response = Response<ResponseBody>, Error = HttpError>,
{
    Pin::new(&mut *connection).graceful_shutdown();
    connection.await
}

#[cfg(test)]
mod tests {
    use super::super::socket::Stream;
    use super::*;
    use bytes::Bytes;
    use std::cell::Cell;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn closing_connection_delivers_full_last_response() {
        // The body must be larger than the socket buffers.
        const BODY_BYTES: usize = 32 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let socket = Socket::new(
            Stream::Left(listener.accept().await.unwrap().0),
            ShortageSignal::default(),
        );
        let limiter = ConnectionLimiter::new(1);
        let permit = limiter.acquire().await;
        let active_request = Cell::new(Some(permit.start_request()));
        let service = service_fn(|_: Request<Incoming>| {
            let body = s3s::Body::from(Bytes::from(vec![7; BODY_BYTES]));
            let response_body = active_request.take().unwrap().wrap_body(body, None);
            std::future::ready(Ok::<_, HttpError>(Response::new(response_body)))
        });
        let mut connection = http1::Builder::new().serve_connection(TokioIo::new(socket), service);
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        tokio::select! {
            result = &mut connection => panic!("{result:?}"),
            () = permit.wait_for_eviction() => {}
            _ = limiter.acquire() => panic!("acquired a second permit despite a limit of one"),
        }
        let reader_task = tokio::spawn(async move {
            let mut response = Vec::new();
            client.read_to_end(&mut response).await.unwrap();
            response
        });
        finish_gracefully(&mut connection).await.unwrap();
        drop(connection);
        let response = reader_task.await.unwrap();
        assert!(
            response.ends_with(&[7; BODY_BYTES]),
            "received only {} bytes",
            response.len()
        );
    }
}

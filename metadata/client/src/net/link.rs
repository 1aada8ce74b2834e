//! The client side of a pipelined connection to one metadata replica. A [`Link`] opens the
//! connection on demand, and reopens it after it breaks.
//!
//! Many requests can be in flight. Responses arrive in any order and are matched by id. Each caller
//! enforces its own timeout, and abandons its request when the timeout expires.
//!
//! If several requests are abandoned while nothing is received, the connection is closed. Otherwise
//! a peer that died without closing its socket would block later requests.

use crate::net::{
    ATTEMPT_TIMEOUT, ConnectionKeys, Frame, FrameKind, FrameReader, Hello, Outbox, Role,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tenfour_rdma::{ClusterKey, EncryptionOffer, configure_socket, connect_stream, handshake};
use tenfour_types::level::LINK_PROBES_LEVEL;
use tenfour_types::limits::PROBE_PADDING_BYTES;
use tenfour_types::{HostPort, Level, LogLimiter, Scaled, WireEncryption};
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Timeout for connecting and the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// Minimum delay after a failed connection attempt.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Upper bound of the exponential backoff after a [`LinkError::WrongPeer`]. Only an operator can
/// fix that error, so frequent retries are pointless.
const WRONG_PEER_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The connection is closed once this many requests in a row have been abandoned and nothing has
/// been received for [`SILENCE_TIMEOUT`].
const ABANDONED_REQUESTS_MAX: u64 = 4;
/// How long nothing must have been received before a connection can be closed as unresponsive. See
/// [`ABANDONED_REQUESTS_MAX`].
const SILENCE_TIMEOUT: Duration = Duration::from_millis(800);
/// Maximum number of requests in flight per connection. Further requests fail with
/// [`LinkError::TooLargeOrTooManyInFlight`].
const PENDING_REQUESTS_MAX: usize = 16 << 10;

/// Why a request got no response.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LinkError {
    /// The request was not sent, because no connection could be opened.
    #[error("failed to connect to {0}: {1}")]
    Unreachable(HostPort, String),
    /// The request was not sent, because the peer is not the expected one.
    #[error("{0} rejected the connection or is not the expected peer: {1}")]
    WrongPeer(HostPort, String),
    /// The request was not sent, because it is too large or too many requests are in flight.
    #[error(
        "the metadata request was not sent: it is too large, or too many requests are in flight"
    )]
    TooLargeOrTooManyInFlight,
    /// The request may have been sent. The connection broke, or the request timed out, before the
    /// response arrived.
    #[error(
        "the request timed out or the connection was lost before the metadata replica responded"
    )]
    ConnectionLost,
}

/// Rate-limits the logging of link errors. The limiter is process-wide, since each new connection
/// would otherwise log the same error again.
static LOG_LIMITER: LazyLock<Mutex<LogLimiter>> = LazyLock::new(Mutex::default);

impl LinkError {
    /// Logs the error. Identical errors are logged at most once a minute.
    pub fn log_rate_limited(&self, now: Instant) {
        if let Some(suppressed_count) = LOG_LIMITER.lock().record_occurrence(&self.to_string(), now)
        {
            tracing::warn!(
                error = %self,
                suppressed = suppressed_count,
                "failed to communicate with a replica of the metadata service"
            );
        }
    }
}

/// The identity that this process presents on every connection.
#[derive(Clone)]
pub struct LocalIdentity {
    pub cluster_key: ClusterKey,
    pub hello: Hello,
    pub encryption_setting: WireEncryption,
}

impl LocalIdentity {
    /// Creates an identity with the process-wide wire encryption setting.
    pub fn new(cluster_key: ClusterKey, hello: Hello) -> Self {
        Self {
            cluster_key,
            hello,
            encryption_setting: WireEncryption::of_process(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpectedPeer {
    /// Any replica of the cluster.
    AnyReplica,
    /// Only the replica with this id. `incarnation` identifies the replica's local database, and
    /// changes if the database is lost and recreated.
    Replica { id: u64, incarnation: u128 },
}

/// A client for one replica address. It connects on demand, and reconnects after a failure.
pub struct Link {
    address: HostPort,
    identity: LocalIdentity,
    expected_peer: ExpectedPeer,
    cached_connection: Mutex<Option<Arc<Connection>>>,
    /// The lock is held while connecting, so that only one caller connects at a time.
    connect_failures: tokio::sync::Mutex<ConnectFailures>,
    is_suspect: AtomicBool,
    /// Set while a probe of the suspect replica is in flight.
    is_probing: AtomicBool,
}

/// Failed connection attempts since the last success.
#[derive(Default)]
struct ConnectFailures {
    last_failure: Option<(Instant, LinkError)>,
    /// Number of consecutive attempts that reached the wrong peer.
    wrong_peer_count: u32,
}

impl ConnectFailures {
    /// Returns the last error if the backoff period after it has not ended yet.
    fn cached_error_during_backoff(&self, now: Instant) -> Option<LinkError> {
        let (failed_at, error) = self.last_failure.as_ref()?;
        (now.saturating_duration_since(*failed_at) < self.backoff_duration()).then(|| error.clone())
    }

    fn backoff_duration(&self) -> Duration {
        let backoff =
            RECONNECT_DELAY.saturating_mul(1 << self.wrong_peer_count.saturating_sub(1).min(16));
        backoff.min(WRONG_PEER_BACKOFF_MAX).scaled()
    }

    /// Records a failed connection attempt. Logs a wrong-peer error only if it repeats, because the
    /// caller may already report the first one and then give up.
    fn record_failure(&mut self, error: LinkError, now: Instant) {
        self.wrong_peer_count = if matches!(error, LinkError::WrongPeer(..)) {
            self.wrong_peer_count + 1
        } else {
            0
        };
        if self.wrong_peer_count > 1 {
            error.log_rate_limited(now);
        }
        self.last_failure = Some((now, error));
    }
}

impl Link {
    pub fn new(
        address: impl Into<HostPort>,
        identity: LocalIdentity,
        expected_peer: ExpectedPeer,
    ) -> Self {
        Self {
            address: address.into(),
            identity,
            expected_peer,
            cached_connection: Mutex::new(None),
            connect_failures: tokio::sync::Mutex::default(),
            is_suspect: AtomicBool::new(false),
            is_probing: AtomicBool::new(false),
        }
    }

    pub fn address(&self) -> &HostPort {
        &self.address
    }

    /// Records that a request got no response.
    pub fn mark_suspect(&self) {
        self.is_suspect.store(true, Ordering::Relaxed);
    }

    /// Whether the replica has not responded to a probe since `mark_suspect`. If so, starts the next
    /// probe in the background, so that no request has to wait for a replica that is cut off.
    pub fn check_suspect(self: &Arc<Self>) -> bool {
        let is_suspect = self.is_suspect.load(Ordering::Relaxed);
        if is_suspect && !self.is_probing.swap(true, Ordering::Relaxed) {
            let link = Arc::clone(self);
            tokio::spawn(async move {
                if link.probe().await.is_ok() {
                    link.is_suspect.store(false, Ordering::Relaxed);
                } else {
                    tokio::time::sleep(RECONNECT_DELAY.scaled()).await;
                }
                link.is_probing.store(false, Ordering::Relaxed);
            });
        }
        is_suspect
    }

    async fn probe(&self) -> Result<Frame, LinkError> {
        let connection = self.get_or_connect().await?;
        let timeout = ATTEMPT_TIMEOUT.scaled();
        if connection.max_feature_level.min(Level::process_max()) < LINK_PROBES_LEVEL {
            return connection
                .request_with_timeout(timeout, FrameKind::Status, 0, |_| Ok(()))
                .await;
        }
        connection.probe(timeout, PROBE_PADDING_BYTES).await
    }

    /// Returns the open connection, if there is one.
    pub fn current_connection(&self) -> Option<Arc<Connection>> {
        self.cached_connection
            .lock()
            .as_ref()
            .filter(|connection| connection.is_open())
            .cloned()
    }

    /// Returns the open connection, connecting first if needed. One caller connects while the
    /// others wait. After a failure, calls return the same error until the backoff period ends.
    pub async fn get_or_connect(&self) -> Result<Arc<Connection>, LinkError> {
        if let Some(connection) = self.current_connection() {
            return Ok(connection);
        }
        let mut failures = self.connect_failures.lock().await;
        if let Some(connection) = self.current_connection() {
            return Ok(connection);
        }
        if let Some(error) = failures.cached_error_during_backoff(Instant::now()) {
            return Err(error);
        }
        match self.open_dedicated_connection().await {
            Ok(connection) => {
                *failures = ConnectFailures::default();
                *self.cached_connection.lock() = Some(Arc::clone(&connection));
                Ok(connection)
            }
            Err(error) => {
                failures.record_failure(error.clone(), Instant::now());
                Err(error)
            }
        }
    }

    /// Opens a new connection that is not shared with other callers, so their abandoned requests
    /// cannot cause it to be closed. The connection closes when it is dropped.
    #[inline(never)]
    pub fn open_dedicated_connection(&self) -> BoxFuture<'_, Result<Arc<Connection>, LinkError>> {
        Box::pin(async move {
            tokio::time::timeout(CONNECT_TIMEOUT.scaled(), self.connect_and_handshake())
                .await
                .unwrap_or_else(|_| {
                    Err(LinkError::Unreachable(
                        self.address.clone(),
                        "timed out".to_owned(),
                    ))
                })
        })
    }

    async fn connect_and_handshake(&self) -> Result<Arc<Connection>, LinkError> {
        let unreachable_error =
            |error: io::Error| LinkError::Unreachable(self.address.clone(), error.to_string());
        let wrong_peer_error = |reason: String| LinkError::WrongPeer(self.address.clone(), reason);
        let mut stream = connect_stream(&self.address, CONNECT_TIMEOUT.scaled())
            .await
            .map_err(unreachable_error)?;
        configure_socket(&stream).map_err(unreachable_error)?;
        let LocalIdentity {
            cluster_key,
            hello,
            encryption_setting,
        } = &self.identity;
        let local_hello = hello.with_encryption_offer(
            EncryptionOffer::for_stream(&stream, *encryption_setting).map_err(unreachable_error)?,
        );
        let handshake_result =
            handshake::initiate_session(&mut stream, cluster_key, &local_hello.to_bytes()).await;
        let session = handshake_result.map_err(|error| match error.is_retryable() {
            true => LinkError::Unreachable(self.address.clone(), error.to_string()),
            false => wrong_peer_error(error.to_string()),
        })?;
        let peer_hello = local_hello
            .decode_and_check_peer(session.peer_hello())
            .map_err(|error| wrong_peer_error(error.to_string()))?;
        let keys = ConnectionKeys::negotiate(session, &mut stream, &local_hello, &peer_hello).await;
        let keys = keys.map_err(|error| match error.is_retryable() {
            true => LinkError::Unreachable(self.address.clone(), error.to_string()),
            false => wrong_peer_error(error.to_string()),
        })?;
        let Role::Replica { id, incarnation } = peer_hello.role else {
            return Err(wrong_peer_error(
                "the peer is not a replica of the metadata service".to_owned(),
            ));
        };
        match self.expected_peer {
            ExpectedPeer::Replica {
                id: expected_id, ..
            } if expected_id != id => Err(wrong_peer_error(format!(
                "found replica {id} at the address of replica {expected_id}"
            ))),
            ExpectedPeer::Replica {
                incarnation: expected_incarnation,
                ..
            } if expected_incarnation != incarnation => Err(wrong_peer_error(format!(
                "metadata replica {id} lost its data and restarted empty; it must not rejoin \
                 under its old id"
            ))),
            _ => Ok(Connection::start(
                stream,
                keys,
                id,
                incarnation,
                peer_hello.max_feature_level,
            )),
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(connection) = self.cached_connection.get_mut().take() {
            connection.close();
        }
    }
}

type ResponseSender = oneshot::Sender<Frame>;

pub struct Connection {
    pub replica_id: u64,
    pub incarnation: u128,
    /// The highest cluster feature level that the replica supports.
    pub max_feature_level: Level,
    outbox: Arc<Outbox>,
    tracker: Arc<RequestTracker>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

struct RequestTracker {
    /// Requests that await a response, by id. `None` once the connection is closed.
    response_senders: Mutex<Option<HashMap<u64, ResponseSender>>>,
    next_request_id: AtomicU64,
    opened_at: Instant,
    /// Time of the last received frame, in milliseconds since `opened_at`.
    last_received_ms: AtomicU64,
    /// Number of requests abandoned since the last received frame.
    abandoned_request_count: AtomicU64,
}

impl Connection {
    fn start(
        stream: TcpStream,
        keys: ConnectionKeys,
        replica_id: u64,
        incarnation: u128,
        max_feature_level: Level,
    ) -> Arc<Self> {
        let (outbox, frame_reader) = keys.split_stream(stream);
        let frame_reader = frame_reader.for_responses();
        let outbox = Arc::new(outbox);
        let tracker = Arc::new(RequestTracker {
            response_senders: Mutex::new(Some(HashMap::new())),
            next_request_id: AtomicU64::new(1),
            opened_at: Instant::now(),
            last_received_ms: AtomicU64::new(0),
            abandoned_request_count: AtomicU64::new(0),
        });
        let writer_task = tokio::spawn({
            let outbox = Arc::clone(&outbox);
            let tracker = Arc::clone(&tracker);
            async move {
                outbox.run_writer().await;
                tracker.close_and_fail_requests();
            }
        });
        let reader_task = tokio::spawn({
            let outbox = Arc::clone(&outbox);
            let tracker = Arc::clone(&tracker);
            async move {
                tracker.read_responses(frame_reader).await;
                tracker.close_and_fail_requests();
                outbox.close();
            }
        });
        Arc::new(Self {
            replica_id,
            incarnation,
            max_feature_level,
            outbox,
            tracker,
            tasks: Mutex::new(vec![writer_task, reader_task]),
        })
    }

    pub fn is_open(&self) -> bool {
        self.tracker.response_senders.lock().is_some()
    }

    /// Closes the connection and fails all pending requests.
    pub fn close(&self) {
        self.tracker.close_and_fail_requests();
        self.outbox.close();
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }

    /// Sends a request without waiting for the response. Dropping the returned handle abandons the
    /// request.
    pub fn request(
        &self,
        kind: FrameKind,
        group_id: u16,
        write_body: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> Result<PendingRequest, LinkError> {
        if self.tracker.is_peer_unresponsive() {
            self.close();
            return Err(LinkError::ConnectionLost);
        }
        let request_id = self.tracker.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (response_sender, response_receiver) = oneshot::channel();
        match self.tracker.response_senders.lock().as_mut() {
            Some(response_senders) if response_senders.len() < PENDING_REQUESTS_MAX => {
                response_senders.insert(request_id, response_sender)
            }
            Some(_) => return Err(LinkError::TooLargeOrTooManyInFlight),
            None => return Err(LinkError::ConnectionLost),
        };
        let request = PendingRequest {
            request_id,
            response_receiver,
            tracker: Arc::clone(&self.tracker),
        };
        if !self
            .outbox
            .enqueue(|out| Frame::write_with(out, request_id, kind, group_id, write_body))
        {
            // The outbox may close just before the connection is marked closed. Report that as a
            // lost connection, not as an oversized request.
            return Err(if self.outbox.is_closed() {
                LinkError::ConnectionLost
            } else {
                LinkError::TooLargeOrTooManyInFlight
            });
        }
        self.outbox.schedule_flush();
        Ok(request)
    }

    /// Sends a [`FrameKind::Probe`].
    pub async fn probe(&self, timeout: Duration, padding_bytes: usize) -> Result<Frame, LinkError> {
        self.request_with_timeout(timeout, FrameKind::Probe, 0, |out| {
            out.resize(out.len() + padding_bytes, 0);
            Ok(())
        })
        .await
    }

    /// Calls [`Connection::request`] and waits up to `timeout` for the response.
    pub async fn request_with_timeout(
        &self,
        timeout: Duration,
        kind: FrameKind,
        group_id: u16,
        write_body: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> Result<Frame, LinkError> {
        let request = self.request(kind, group_id, write_body)?;
        tokio::time::timeout(timeout, request.wait_for_response())
            .await
            .unwrap_or(Err(LinkError::ConnectionLost))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}

/// A request in flight.
pub struct PendingRequest {
    request_id: u64,
    response_receiver: oneshot::Receiver<Frame>,
    tracker: Arc<RequestTracker>,
}

impl PendingRequest {
    pub async fn wait_for_response(mut self) -> Result<Frame, LinkError> {
        (&mut self.response_receiver)
            .await
            .map_err(|_| LinkError::ConnectionLost)
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        if let Some(response_senders) = self.tracker.response_senders.lock().as_mut()
            && response_senders.remove(&self.request_id).is_some()
        {
            self.tracker
                .abandoned_request_count
                .fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl RequestTracker {
    async fn read_responses(&self, mut frame_reader: FrameReader) {
        while let Ok(Some(frame)) = frame_reader.next().await {
            self.last_received_ms.store(
                self.opened_at.elapsed().as_millis() as u64,
                Ordering::Relaxed,
            );
            self.abandoned_request_count.store(0, Ordering::Relaxed);
            let response_sender = match self.response_senders.lock().as_mut() {
                Some(response_senders) => response_senders.remove(&frame.request_id),
                None => return,
            };
            if let Some(sender) = response_sender {
                let _ = sender.send(frame);
            }
        }
    }

    fn is_peer_unresponsive(&self) -> bool {
        let last_received_since_open =
            Duration::from_millis(self.last_received_ms.load(Ordering::Relaxed));
        self.abandoned_request_count.load(Ordering::Relaxed) >= ABANDONED_REQUESTS_MAX
            && self.opened_at.elapsed() > last_received_since_open + SILENCE_TIMEOUT.scaled()
    }

    fn close_and_fail_requests(&self) {
        drop(self.response_senders.lock().take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;
    use tenfour_types::ClusterId;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn wrong_key_causes_increasing_backoff() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let attempt_count = Arc::<AtomicUsize>::default();
        let server_attempt_count = Arc::clone(&attempt_count);
        tokio::spawn(async move {
            let hello = Hello::new(
                ClusterId([3; 16]),
                Role::Replica {
                    id: 1,
                    incarnation: 1,
                },
            );
            while let Ok((mut stream, _)) = listener.accept().await {
                server_attempt_count.fetch_add(1, Ordering::Relaxed);
                let key = ClusterKey::from_bytes([7; 32]);
                let _ = handshake::accept(&mut stream, &key, &hello.to_bytes()).await;
            }
        });
        let hello = Hello::new(ClusterId([3; 16]), Role::Client);
        let identity = LocalIdentity::new(ClusterKey::from_bytes([8; 32]), hello);
        let link = Link::new(address, identity, ExpectedPeer::AnyReplica);
        let deadline = Instant::now() + Duration::from_secs(2);
        while Instant::now() < deadline {
            assert!(matches!(
                link.get_or_connect().await,
                Err(LinkError::WrongPeer(..))
            ));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // With exponential backoff, the earliest possible attempts are at 0, 100, 300, 700 and
        // 1,500 ms.
        assert!(
            (1..=5).contains(&attempt_count.load(Ordering::Relaxed)),
            "{attempt_count:?}"
        );
    }

    #[test]
    fn backoff_is_short_for_unreachable_peer_and_bounded_for_wrong_peer() {
        let mut failures = ConnectFailures::default();
        let now = Instant::now();
        let address = HostPort::from(std::net::SocketAddr::from(([127, 0, 0, 1], 1)));
        let mut backoffs_ms_for = |make_error: fn(HostPort) -> LinkError| {
            std::array::from_fn::<_, 9, _>(|_| {
                failures.record_failure(make_error(address.clone()), now);
                failures.backoff_duration().as_millis()
            })
        };
        let wrong_peer_error = |address| LinkError::WrongPeer(address, String::new());
        assert_eq!(
            backoffs_ms_for(wrong_peer_error),
            [100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000]
        );
        assert_eq!(
            backoffs_ms_for(|peer_address| LinkError::Unreachable(peer_address, String::new())),
            [100; 9]
        );
    }
}

//! The asking side: one pipelined connection to one replica, made when it is needed and again after it broke.
//!
//! Many requests are under way at once; answers come in any order and are matched by id. An answer that never comes is the
//! caller's business (its deadline); a connection on which several requests were given up while nothing was heard is given up
//! itself, so that a peer that vanished without a word does not hold what comes after.

use crate::net::{Frame, FrameReader, Hello, Keys, Kind, Outbox, Role};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tenfour_rdma::{ClusterKey, EncryptionOffer, connect_stream, handshake, prepare_stream};
use tenfour_types::{HostPort, Level, LogLimiter, Scaled, WireEncryption};
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Connecting and proving the key take at most this long.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// After a connection attempt failed, the next one waits at least this long.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Who is not who it should be stays so until an operator has mended it: each further attempt waits twice as long, up to this.
const WRONG_PEER_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// So many requests in a row given up without an answer, and nothing heard for [`SILENCE_TIMEOUT`]: the connection is given up.
const UNANSWERED_MAX: u64 = 4;
/// See [`UNANSWERED_MAX`].
const SILENCE_TIMEOUT: Duration = Duration::from_millis(800);
/// Most requests under way on one connection; more are refused as busy.
const PENDING_MAX: usize = 16 << 10;

/// Why a request got no answer.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LinkError {
    /// Not sent: no connection.
    #[error("failed to connect to {0}: {1}")]
    Unreachable(HostPort, String),
    /// Not sent: the other side is not who it should be.
    #[error("{0} rejected the connection or is not the expected peer: {1}")]
    WrongPeer(HostPort, String),
    /// Not sent: too large or too many.
    #[error("the request is too large, or too many requests are in flight")]
    NotSent,
    /// Sent, perhaps: the connection broke before the answer.
    #[error("connection lost")]
    ConnectionLost,
}

/// Of the whole process: connections come and go, and each would say it again.
static LOG_LIMITER: LazyLock<Mutex<LogLimiter>> = LazyLock::new(Mutex::default);

impl LinkError {
    /// Puts it into the log, where it was not told within the last minute.
    pub fn log(&self, now: Instant) {
        if let Some(suppressed) = LOG_LIMITER.lock().admit(&self.to_string(), now) {
            tracing::warn!(error = %self, left_out = suppressed, "failed to communicate with a replica of the metadata service");
        }
    }
}

/// Whom this process is on every connection.
#[derive(Clone)]
pub struct Identity {
    pub key: ClusterKey,
    pub hello: Hello,
    pub encryption: WireEncryption,
}

impl Identity {
    /// That encrypts as the process does.
    pub fn new(key: ClusterKey, hello: Hello) -> Self {
        Self { key, hello, encryption: WireEncryption::of_process() }
    }
}

/// Whom to find at the other end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpectedPeer {
    /// Any replica of the cluster.
    AnyReplica,
    /// This replica, in this life of its store.
    Replica { id: u64, incarnation: u128 },
}

/// A connection to an address, made on demand.
pub struct Link {
    address: HostPort,
    identity: Identity,
    expected_peer: ExpectedPeer,
    current: Mutex<Option<Arc<Connection>>>,
    /// Held while connecting.
    connecting: tokio::sync::Mutex<ConnectFailures>,
}

/// What is remembered of failed attempts until one succeeds.
#[derive(Default)]
struct ConnectFailures {
    last: Option<(Instant, LinkError)>,
    /// How often in a row somebody else answered.
    wrong_peers: u32,
}

impl ConnectFailures {
    /// The last failure, while it is too early for another attempt.
    fn recent(&self, now: Instant) -> Option<LinkError> {
        let (when, error) = self.last.as_ref()?;
        (now.saturating_duration_since(*when) < self.backoff()).then(|| error.clone())
    }

    fn backoff(&self) -> Duration {
        let doubled = RECONNECT_DELAY.saturating_mul(1 << self.wrong_peers.saturating_sub(1).min(16));
        doubled.min(WRONG_PEER_BACKOFF_MAX).scaled()
    }

    /// Says so from the second wrong peer on: the first is told to whoever asked, who may ask no more.
    fn add(&mut self, error: LinkError, now: Instant) {
        self.wrong_peers = if matches!(error, LinkError::WrongPeer(..)) { self.wrong_peers + 1 } else { 0 };
        if self.wrong_peers > 1 {
            error.log(now);
        }
        self.last = Some((now, error));
    }
}

impl Link {
    pub fn new(address: impl Into<HostPort>, identity: Identity, expected_peer: ExpectedPeer) -> Self {
        Self {
            address: address.into(),
            identity,
            expected_peer,
            current: Mutex::new(None),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    pub fn address(&self) -> &HostPort {
        &self.address
    }

    /// The live connection, if there is one.
    pub fn connected(&self) -> Option<Arc<Connection>> {
        self.current.lock().as_ref().filter(|connection| connection.is_open()).cloned()
    }

    /// The live connection, made now if there is none. One caller connects while others wait; a failure is remembered for a moment.
    pub async fn connection(&self) -> Result<Arc<Connection>, LinkError> {
        if let Some(connection) = self.connected() {
            return Ok(connection);
        }
        let mut failures = self.connecting.lock().await;
        if let Some(connection) = self.connected() {
            return Ok(connection);
        }
        if let Some(error) = failures.recent(Instant::now()) {
            return Err(error);
        }
        match self.dedicated_connection().await {
            Ok(connection) => {
                *failures = ConnectFailures::default();
                *self.current.lock() = Some(Arc::clone(&connection));
                Ok(connection)
            }
            Err(error) => {
                failures.add(error.clone(), Instant::now());
                Err(error)
            }
        }
    }

    /// A connection for the caller alone, who has to keep it: what others give up on theirs does not end it.
    pub async fn dedicated_connection(&self) -> Result<Arc<Connection>, LinkError> {
        tokio::time::timeout(CONNECT_TIMEOUT.scaled(), self.connect())
            .await
            .unwrap_or_else(|_| Err(LinkError::Unreachable(self.address.clone(), "timed out".to_owned())))
    }

    async fn connect(&self) -> Result<Arc<Connection>, LinkError> {
        let unreachable = |error: io::Error| LinkError::Unreachable(self.address.clone(), error.to_string());
        let wrong_peer = |text: String| LinkError::WrongPeer(self.address.clone(), text);
        let mut stream =
            connect_stream(&self.address, CONNECT_TIMEOUT.scaled()).await.map_err(unreachable)?;
        prepare_stream(&stream).map_err(unreachable)?;
        let Identity { key, hello, encryption } = &self.identity;
        let ours =
            hello.with_encryption(EncryptionOffer::for_stream(&stream, *encryption).map_err(unreachable)?);
        let handshake_result = handshake::initiate_session(&mut stream, key, &ours.to_bytes()).await;
        let session = handshake_result.map_err(|error| match error.is_retryable() {
            true => LinkError::Unreachable(self.address.clone(), error.to_string()),
            false => wrong_peer(error.to_string()),
        })?;
        let theirs = ours.check(session.peer_hello()).map_err(|error| wrong_peer(error.to_string()))?;
        let keys = Keys::negotiate(session, &mut stream, &ours, &theirs).await;
        let keys = keys.map_err(|error| match error.is_retryable() {
            true => LinkError::Unreachable(self.address.clone(), error.to_string()),
            false => wrong_peer(error.to_string()),
        })?;
        let Role::Replica { id, incarnation } = theirs.role else {
            return Err(wrong_peer("the peer is not a replica of the metadata service".to_owned()));
        };
        match self.expected_peer {
            ExpectedPeer::Replica { id: expected, .. } if expected != id => {
                Err(wrong_peer(format!("found replica {id} at the address of replica {expected}")))
            }
            ExpectedPeer::Replica { incarnation: expected, .. } if expected != incarnation => {
                Err(wrong_peer(format!(
                    "replica {id} lost its store and created a new one; it must not rejoin under its old id"
                )))
            }
            _ => Ok(Connection::start(stream, keys, (id, incarnation), theirs.max_level)),
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(connection) = self.current.get_mut().take() {
            connection.close();
        }
    }
}

type ResponseSender = oneshot::Sender<Frame>;

/// One live connection.
pub struct Connection {
    pub replica: u64,
    pub incarnation: u128,
    /// The newest level that the replica speaks.
    pub max_level: Level,
    outbox: Arc<Outbox>,
    shared: Arc<Shared>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

struct Shared {
    /// `None` once the connection is over.
    pending: Mutex<Option<HashMap<u64, ResponseSender>>>,
    next_id: AtomicU64,
    started: Instant,
    /// When something was last heard, milliseconds since `started`.
    last_received_ms: AtomicU64,
    /// Requests given up since.
    unanswered: AtomicU64,
}

impl Connection {
    fn start(
        stream: TcpStream,
        keys: Keys,
        (replica, incarnation): (u64, u128),
        max_level: Level,
    ) -> Arc<Self> {
        let (outbox, frames) = keys.split(stream);
        let frames = frames.for_responses();
        let outbox = Arc::new(outbox);
        let shared = Arc::new(Shared {
            pending: Mutex::new(Some(HashMap::new())),
            next_id: AtomicU64::new(1),
            started: Instant::now(),
            last_received_ms: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
        });
        let writer = tokio::spawn({
            let (outbox, shared) = (Arc::clone(&outbox), Arc::clone(&shared));
            async move {
                outbox.run().await;
                shared.shut_down();
            }
        });
        let reader = tokio::spawn({
            let (outbox, shared) = (Arc::clone(&outbox), Arc::clone(&shared));
            async move {
                shared.read(frames).await;
                shared.shut_down();
                outbox.close();
            }
        });
        Arc::new(Self {
            replica,
            incarnation,
            max_level,
            outbox,
            shared,
            tasks: Mutex::new(vec![writer, reader]),
        })
    }

    pub fn is_open(&self) -> bool {
        self.shared.pending.lock().is_some()
    }

    /// Ends the connection; everything that waits for an answer learns that it broke.
    pub fn close(&self) {
        self.shared.shut_down();
        self.outbox.close();
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }

    /// Sends a request. The future resolves to its answer; dropping it forgets the request.
    pub fn request(
        &self,
        kind: Kind,
        group: u16,
        encode: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> Result<PendingRequest, LinkError> {
        if self.shared.is_silent() {
            self.close();
            return Err(LinkError::ConnectionLost);
        }
        let id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
        let (response, receiver) = oneshot::channel();
        match self.shared.pending.lock().as_mut() {
            Some(pending) if pending.len() < PENDING_MAX => pending.insert(id, response),
            Some(_) => return Err(LinkError::NotSent),
            None => return Err(LinkError::ConnectionLost),
        };
        let request = PendingRequest { id, receiver, shared: Arc::clone(&self.shared) };
        if !self.outbox.enqueue(|out| Frame::write_with(out, id, kind, group, encode)) {
            // The outbox may have been closed a moment before the connection counts as over.
            return Err(if self.outbox.is_closed() { LinkError::ConnectionLost } else { LinkError::NotSent });
        }
        self.outbox.schedule_flush();
        Ok(request)
    }

    /// [`Connection::request`] and its answer, within a bound.
    pub async fn request_with_timeout(
        &self,
        timeout: Duration,
        kind: Kind,
        group: u16,
        encode: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> Result<Frame, LinkError> {
        let request = self.request(kind, group, encode)?;
        tokio::time::timeout(timeout, request.response()).await.unwrap_or(Err(LinkError::ConnectionLost))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}

/// A request under way.
pub struct PendingRequest {
    id: u64,
    receiver: oneshot::Receiver<Frame>,
    shared: Arc<Shared>,
}

impl PendingRequest {
    /// Waits for the answer.
    pub async fn response(mut self) -> Result<Frame, LinkError> {
        (&mut self.receiver).await.map_err(|_| LinkError::ConnectionLost)
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        if let Some(pending) = self.shared.pending.lock().as_mut()
            && pending.remove(&self.id).is_some()
        {
            self.shared.unanswered.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Shared {
    async fn read(&self, mut frames: FrameReader) {
        while let Ok(Some(frame)) = frames.next().await {
            self.last_received_ms.store(self.started.elapsed().as_millis() as u64, Ordering::Relaxed);
            self.unanswered.store(0, Ordering::Relaxed);
            let waiting = match self.pending.lock().as_mut() {
                Some(pending) => pending.remove(&frame.id),
                None => return,
            };
            if let Some(response) = waiting {
                let _ = response.send(frame);
            }
        }
    }

    fn is_silent(&self) -> bool {
        let last_received = Duration::from_millis(self.last_received_ms.load(Ordering::Relaxed));
        self.unanswered.load(Ordering::Relaxed) >= UNANSWERED_MAX
            && self.started.elapsed() > last_received + SILENCE_TIMEOUT.scaled()
    }

    fn shut_down(&self) {
        drop(self.pending.lock().take());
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
        let (address, attempts) = (listener.local_addr().unwrap(), Arc::<AtomicUsize>::default());
        let count = Arc::clone(&attempts);
        tokio::spawn(async move {
            let hello = Hello::new(ClusterId([3; 16]), Role::Replica { id: 1, incarnation: 1 });
            while let Ok((mut stream, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::Relaxed);
                let key = ClusterKey::from_bytes([7; 32]);
                let _ = handshake::accept(&mut stream, &key, &hello.to_bytes()).await;
            }
        });
        let hello = Hello::new(ClusterId([3; 16]), Role::Client);
        let identity = Identity::new(ClusterKey::from_bytes([8; 32]), hello);
        let link = Link::new(address, identity, ExpectedPeer::AnyReplica);
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            assert!(matches!(link.connection().await, Err(LinkError::WrongPeer(..))));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // At 0, 100, 300, 700 and 1,500 ms, or later.
        assert!((1..=5).contains(&attempts.load(Ordering::Relaxed)), "{attempts:?}");
    }

    #[test]
    fn backoff_is_short_for_unreachable_peer_and_bounded_for_wrong_peer() {
        let (mut failures, now) = (ConnectFailures::default(), Instant::now());
        let address = HostPort::from(std::net::SocketAddr::from(([127, 0, 0, 1], 1)));
        let mut pauses = |error: fn(HostPort) -> LinkError| {
            std::array::from_fn::<_, 9, _>(|_| {
                failures.add(error(address.clone()), now);
                failures.backoff().as_millis()
            })
        };
        let wrong_peer = |at| LinkError::WrongPeer(at, String::new());
        assert_eq!(pauses(wrong_peer), [100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000]);
        assert_eq!(pauses(|at| LinkError::Unreachable(at, String::new())), [100; 9]);
    }
}

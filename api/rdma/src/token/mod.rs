//! S3 over RDMA, steered by HTTP headers: connections to queue pairs of clients that know nothing of tenfour, and the bytes that go over
//! them. What is said in HTTP is in `tenfour_s3`; what is said in a header is in `tenfour_types::rdma_token`.
//!
//! Three shapes. A *connection* (`/.s3rdma-rc/connect`) stands for many transfers: each names the client's memory, which is read or
//! written from here; the client can reach nothing of ours. A *target* (cuObject's) is the same without a connection: the descriptor says all that a
//! device of the right kind has to know. A *transfer* (`/.hipobj-rc/…`) is agreed on one at a time; for a PUT the client writes
//! into memory that is opened to its queue pair alone, exactly as long as the object, and closed before a byte is looked at.
//!
//! The device is opened, and memory registered, when the first client connects. Both are apart from those of the cluster and of the native
//! protocol.
//!
//! Invariant: bytes are hashed and stored only from memory that the client cannot change; what a request cannot be served with is refused,
//! never replaced by no bytes.

mod incoming;
mod memory;
mod negotiated;
mod outgoing;
mod sessions;
mod transfers;

pub use incoming::{ExpectedChecksums, TokenSource};
pub use memory::TokenMemory;
pub use negotiated::NegotiatedTransfer;
pub use outgoing::DeliverError;

use crate::memory::{ClientAllocator, user_share_units};
use crate::users::{ConnectedUsers, UserConnection};
use incoming::Pull;
use memory::Route;
use parking_lot::Mutex;
use sessions::{Connection, ConnectionGuard, Sessions};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_ops::counters::TokenCounters;
use tenfour_ops::rejection::{Rejection, slow_down};
use tenfour_ops::transfer::Sink;
use tenfour_rdma::{
    Admits, DynamicTarget, ForeignConfig, ForeignDomain, ForeignError, PairAddress, Pool, Provider, Tunables,
};
use tenfour_types::Scaled;
use tenfour_types::native::Retry;
use tenfour_types::rdma_token::control::{Connect, Connected};
use tenfour_types::rdma_token::headers::REPLY;
use tenfour_types::rdma_token::{Psn, QueuePairToken, SessionId};
use thiserror::Error;

/// A device that could not be opened is tried again after so long.
const REOPEN_INTERVAL: Duration = Duration::from_secs(10);
/// One that is open is asked so often whether it is still there.
const DEVICE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// What cuObject's targets admit by, unless its `rdma_dc_key` says otherwise.
const DC_KEY: u64 = 0xffee_ddcc;

/// How transfers that HTTP headers steer are served.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// Registered memory for all clients together, bytes. 0, the default: none is served, and every descriptor declined.
    pub memory_bytes: usize,
    /// The address that clients reach the RDMA device by; without one, the first device and its first address that serve.
    pub address: Option<IpAddr>,
    /// The key of dynamically connected targets, which no descriptor tells; by default that of cuObject.
    pub dc_key: u64,
    /// A connection that moves nothing for so long ends; 5 minutes by default.
    pub idle_timeout: Duration,
    /// A transfer that is agreed on runs within so long, or ends; 10 s by default.
    pub ready_timeout: Duration,
    /// A client that is to write has written within so long; 30 s by default.
    pub write_timeout: Duration,
    /// Connections and transfers at once; 1,024 by default, and 256 of one user.
    pub sessions_max: usize,
    /// Times of the device.
    pub tunables: Tunables,
    /// What was done.
    pub counters: Arc<TokenCounters>,
}

impl Default for TokenConfig {
    fn default() -> Self {
        Self {
            memory_bytes: 0,
            address: None,
            dc_key: DC_KEY,
            idle_timeout: Duration::from_secs(300),
            ready_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(30),
            sessions_max: 1024,
            tunables: Tunables::default(),
            counters: Arc::default(),
        }
    }
}

/// Why bytes do not go by RDMA. Nothing was stored.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TransferError {
    /// The descriptor is not valid, or names what is not there.
    #[error("{0}")]
    Invalid(String),
    /// It is one that cannot be served here.
    #[error("{0}")]
    NotSupported(String),
    /// The device says that the bytes were not moved.
    #[error("The RDMA transfer failed: {0}. Nothing was stored.")]
    Failed(String),
    /// No registered memory, or too many connections.
    #[error("{0}")]
    Exhausted(&'static str),
    /// More than one transfer of this kind can take.
    #[error(
        "A transfer of this kind is limited to {max_bytes} bytes. Send the object in parts, or raise rdma_token_memory."
    )]
    TooLarge {
        /// Bytes.
        max_bytes: u64,
    },
    /// The transfer was not agreed on, has run, or was given up.
    #[error("No such prepared transfer. It may have already run, or expired.")]
    NoSuchTransfer,
    /// It is not as agreed.
    #[error("The cookie does not match the prepared transfer, which has been cancelled.")]
    WrongCookie,
}

impl From<TransferError> for Rejection {
    fn from(error: TransferError) -> Self {
        let text = error.to_string();
        match error {
            TransferError::Invalid(_) => Rejection::new("InvalidRDMAToken", text).with_status(400),
            TransferError::NotSupported(_) => {
                Rejection::new("RDMANotSupported", text).with_status(501).header(REPLY, "501")
            }
            TransferError::Failed(_) => {
                Rejection::new("RDMATransferFailed", text).with_status(500).with_retry(Retry::Later)
            }
            TransferError::Exhausted(_) => slow_down(),
            TransferError::TooLarge { .. } => Rejection::new("EntityTooLarge", text).with_status(413),
            TransferError::NoSuchTransfer => Rejection::new("NoSuchRDMASession", text).with_status(404),
            TransferError::WrongCookie => Rejection::new("AccessDenied", text),
        }
    }
}

impl From<ForeignError> for TransferError {
    fn from(error: ForeignError) -> Self {
        match error {
            ForeignError::Peer(_) => Self::Invalid(error.to_string()),
            ForeignError::NotSupported(reason) => Self::NotSupported(reason),
            ForeignError::Device(_) => {
                tracing::warn!(%error, "failed to connect to a client's queue pair");
                Self::Exhausted("the RDMA device cannot create more queue pairs")
            }
            ForeignError::State | ForeignError::OtherDomain => Self::Failed(error.to_string()),
        }
    }
}

/// Serves descriptors. One for a gateway.
pub struct TokenService {
    config: TokenConfig,
    device: tokio::sync::Mutex<Device>,
    sessions: Arc<Sessions>,
    /// The pool, once there is one.
    pool: Mutex<Option<Pool>>,
}

enum Device {
    Closed,
    Failed(Instant, String),
    /// Since when it was not looked at.
    OpenDevice(Arc<OpenDevice>, Instant),
}

/// The device, and what users have of it.
struct OpenDevice {
    domain: ForeignDomain,
    users: ConnectedUsers,
}

impl TokenService {
    /// Opens nothing yet.
    pub fn new(config: TokenConfig) -> Self {
        let sessions = Sessions::new(config.sessions_max, config.idle_timeout.scaled());
        Self { config, device: tokio::sync::Mutex::new(Device::Closed), sessions, pool: Mutex::default() }
    }

    /// What was done.
    pub fn counters(&self) -> &TokenCounters {
        &self.config.counters
    }

    /// Connections and transfers that exist.
    pub fn session_count(&self) -> usize {
        self.sessions.count()
    }

    /// Registered memory that clients hold, bytes.
    pub fn used_bytes(&self) -> usize {
        self.pool.lock().as_ref().map_or(0, |pool| pool.capacity_bytes() - pool.free_bytes())
    }

    /// Why none is served, if that is so whatever the descriptor.
    pub fn unavailable_reason(&self) -> Option<String> {
        if self.config.memory_bytes == 0 {
            let text = "RDMA transfers are disabled on this gateway (see rdma_listen and rdma_token_memory): send the body over HTTP.";
            return Some(text.to_owned());
        }
        let reason = Provider::Verbs.available().err()?;
        Some(format!("This gateway cannot transfer bodies over RDMA, {reason}: send the body over HTTP."))
    }

    /// The device, opened now if it is not yet.
    async fn open_device(&self) -> Result<Arc<OpenDevice>, TransferError> {
        if let Some(reason) = self.unavailable_reason() {
            return Err(TransferError::NotSupported(reason));
        }
        let mut device = self.device.lock().await;
        // A card that recovers takes its device away, and brings another.
        if let Device::OpenDevice(open, checked_at) = &mut *device
            && checked_at.elapsed() >= DEVICE_CHECK_INTERVAL
        {
            *checked_at = Instant::now();
            if open.domain.is_gone() {
                tracing::warn!("the RDMA device for header-controlled transfers was removed");
                *device = Device::Closed;
            }
        }
        match &*device {
            Device::OpenDevice(open, _) => return Ok(open.clone()),
            Device::Failed(at, reason) if at.elapsed() < REOPEN_INTERVAL => {
                return Err(TransferError::NotSupported(reason.clone()));
            }
            Device::Failed(..) | Device::Closed => {}
        }
        let config = ForeignConfig {
            name: "tokens".to_owned(),
            pool_bytes: self.config.memory_bytes,
            address: self.config.address,
            tunables: self.config.tunables.clone(),
        };
        // Registering memory takes its time.
        let opening = tokio::task::spawn_blocking(|| ForeignDomain::open(config));
        let opened = opening.await.map_err(|error| error.to_string());
        match opened.and_then(|opened| opened.map_err(|error| error.to_string())) {
            Ok(domain) => {
                *self.pool.lock() = Some(domain.pool().clone());
                let users = ConnectedUsers::new(user_share_units(domain.pool()));
                let open = Arc::new(OpenDevice { domain, users });
                *device = Device::OpenDevice(open.clone(), Instant::now());
                Ok(open)
            }
            Err(error) => {
                tracing::warn!(error, "failed to open an RDMA device for header-controlled transfers");
                let reason = format!(
                    "This gateway cannot transfer bodies over RDMA: {error}. Send the body over HTTP."
                );
                *device = Device::Failed(Instant::now(), reason.clone());
                Err(TransferError::NotSupported(reason))
            }
        }
    }

    /// Connects a client's queue pair, for many transfers of this user.
    pub async fn connect(&self, owner: &str, request: &Connect) -> Result<Connected, TransferError> {
        let open = self.open_device().await?;
        let (user_connection, permit) = (open.join(owner)?, self.sessions.acquire_permit()?);
        let pair = open.domain.queue_pair(Admits::None, Some(&request.queue_pair.gid))?;
        pair.connect(peer(&request.queue_pair, request.queue_pair.number, request.psn)?).await?;
        let (local, allocator) = (pair.local(), open.allocator(&user_connection));
        let session =
            self.sessions.add_connection(Connection::new(owner, pair, allocator, user_connection, permit));
        Ok(Connected { session, queue_pair: pair_token(&local), psn: Psn::new(local.psn) })
    }

    /// Ends a connection of this user, if there is one.
    pub fn disconnect(&self, owner: &str, session: SessionId) {
        self.sessions.disconnect(owner, session);
    }

    async fn connection_for(
        &self,
        owner: &str,
        memory: &TokenMemory,
    ) -> Result<ConnectionGuard, TransferError> {
        let (number, gid, lid) = match memory.route {
            Route::Connection(session) => {
                return self.sessions.borrow_connection(owner, session).ok_or_else(|| match self.unavailable_reason() {
                    Some(reason) => TransferError::NotSupported(reason),
                    None => TransferError::Invalid(
                        "The descriptor's connection does not exist, has ended, or belongs to another user: connect with POST /.s3rdma-rc/connect."
                            .to_owned(),
                    ),
                });
            }
            Route::Target { number, gid, lid } => (number, gid, lid),
        };
        if owner.is_empty() {
            let text = "RDMA transfers require a signed request: send the body over HTTP.";
            return Err(TransferError::NotSupported(text.to_owned()));
        }
        let open = self.open_device().await?;
        let (user_connection, permit) = (open.join(owner)?, self.sessions.acquire_permit()?);
        let target = DynamicTarget { number, key: self.config.dc_key, gid, lid };
        let pair = open.domain.reach(&target).await.map_err(|error| match error {
            // The client may be in a network that this device is not in.
            ForeignError::NotSupported(_) | ForeignError::Peer(_) => TransferError::NotSupported(format!(
                "This gateway's RDMA device cannot reach the descriptor's DC target: {error}. Connect with POST /.s3rdma-rc/connect, or send the body over HTTP."
            )),
            other => other.into(),
        })?;
        let allocator = open.allocator(&user_connection);
        Ok(ConnectionGuard::single_use(Connection::new(owner, pair, allocator, user_connection, permit)))
    }

    /// The bytes in a client's memory, to be stored. Nothing is read before the first is asked for.
    pub async fn pull(
        &self,
        owner: &str,
        memory: &TokenMemory,
        checks: ExpectedChecksums,
    ) -> Result<TokenSource, TransferError> {
        let pull = Pull::new(self.connection_for(owner, memory).await?, memory.remote, memory.bytes);
        Ok(TokenSource::pull(pull, memory.bytes, checks))
    }

    /// Writes `bytes` of an object into a client's memory. Where that is not supported, nothing has been taken from `sink`.
    pub async fn deliver(
        &self,
        owner: &str,
        memory: &TokenMemory,
        sink: &mut dyn Sink,
        bytes: u64,
    ) -> Result<(), DeliverError> {
        let connection = self.connection_for(owner, memory).await?;
        if bytes > memory.bytes {
            let text =
                format!("The range has {bytes} bytes, but the descriptor's buffer has {}.", memory.bytes);
            return Err(TransferError::Invalid(text).into());
        }
        outgoing::deliver(sink, bytes, (connection.pair(), memory.remote), connection.allocator(), None).await
    }
}

impl OpenDevice {
    fn join(&self, owner: &str) -> Result<UserConnection, TransferError> {
        self.users.join(owner).ok_or(TransferError::Exhausted("too many connections for this user"))
    }

    fn allocator(&self, user_connection: &UserConnection) -> ClientAllocator {
        ClientAllocator::new(self.domain.pool().clone(), Some(user_connection.memory.clone()))
    }
}

/// A client's queue pair as this end has to know it.
fn peer(token: &QueuePairToken, number: u32, psn: Psn) -> Result<PairAddress, TransferError> {
    if !(1..1 << 24).contains(&number) {
        return Err(TransferError::Invalid(
            "The descriptor's queue pair number must be a non-zero 24-bit value.".to_owned(),
        ));
    }
    Ok(PairAddress { number, gid: token.gid, psn: psn.get(), port: token.port, lid: token.lid })
}

/// This end as a client has to know it.
fn pair_token(local: &PairAddress) -> QueuePairToken {
    QueuePairToken::new(local.number, local.gid, local.port, local.lid)
}

//! S3 over RDMA controlled by HTTP headers: connects to the queue pairs of third-party clients, and
//! transfers bodies over them. The HTTP side is in the S3 crate (`api/s3`); the header formats are
//! in `tenfour_types::rdma_token`.
//!
//! There are three modes. A *connection* (`/.s3rdma-rc/connect`) carries many transfers; each names
//! client memory, which the gateway reads or writes, and the client can access no gateway memory. A
//! *target* (cuObject) works the same way without a connection: its descriptor has everything that
//! a suitable device needs. A *transfer* (`/.hipobj-rc/…`) is negotiated individually; for a PUT,
//! the client writes into a buffer that is exposed only to its queue pair, is exactly as long as
//! the object, and is revoked before any data is used.
//!
//! The device is opened, and memory registered, when the first client connects. Both are separate
//! from those of the cluster and of the native protocol.
//!
//! Invariants: data is hashed and stored only from memory that the client cannot change. A transfer
//! that cannot be served is rejected, never treated as an empty body.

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
use tenfour_ops::transfer::BodyStream;
use tenfour_rdma::{
    DynamicTarget, ForeignConfig, ForeignDomain, ForeignError, PeerAccess, Pool, Provider,
    QueuePairAddress, Tunables,
};
use tenfour_types::Scaled;
use tenfour_types::native::Retry;
use tenfour_types::rdma_token::control::{Connect, Connected};
use tenfour_types::rdma_token::headers::REPLY;
use tenfour_types::rdma_token::{Psn, QueuePairToken, SessionId};
use thiserror::Error;

/// Delay before retrying to open a device.
const REOPEN_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks that an open device still exists.
const DEVICE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// cuObject's default DC access key (its `rdma_dc_key` option).
const DC_KEY: u64 = 0xffee_ddcc;

/// Configuration of header-controlled RDMA transfers.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// Total registered memory for clients, in bytes. The default, 0, disables the feature, and all
    /// descriptors are declined.
    pub memory_bytes: usize,
    /// The address at which clients reach the RDMA device; by default, the first usable device and
    /// address.
    pub address: Option<IpAddr>,
    /// The access key of DC targets, which descriptors do not include; cuObject's by default.
    pub dc_key: u64,
    /// Idle connections are closed after this long; 5 minutes by default.
    pub idle_timeout: Duration,
    /// A prepared transfer expires unless it starts within this time; 10 s by default.
    pub ready_timeout: Duration,
    /// Maximum wait for a client's WRITE; 30 s by default.
    pub write_timeout: Duration,
    /// Maximum number of connections and transfers; 1,024 by default. One user may have 256.
    pub sessions_max: usize,
    /// Timeouts and other settings of the device.
    pub tunables: Tunables,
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

/// Why an RDMA transfer failed. Nothing was stored.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TransferError {
    /// The descriptor is invalid, or refers to something that does not exist.
    #[error("{0}")]
    Invalid(String),
    /// This gateway cannot serve the descriptor.
    #[error("{0}")]
    NotSupported(String),
    /// The device reported that the transfer failed.
    #[error("The RDMA transfer failed: {0}. Nothing was stored.")]
    Failed(String),
    /// No registered memory, or too many connections.
    #[error("{0}")]
    Exhausted(&'static str),
    /// The body exceeds the size limit of this kind of transfer.
    #[error(
        "A transfer of this kind is limited to {max_bytes} bytes. Send the object in parts, or \
         raise rdma_token_memory."
    )]
    TooLarge { max_bytes: u64 },
    /// The transfer was never prepared, has already run, or was cancelled.
    #[error("No such prepared transfer. It may have already run, or expired.")]
    NoSuchTransfer,
    /// The cookie does not match the prepared transfer.
    #[error("The cookie does not match the prepared transfer, which has been cancelled.")]
    WrongCookie,
}

impl From<TransferError> for Rejection {
    fn from(error: TransferError) -> Self {
        let message = error.to_string();
        match error {
            TransferError::Invalid(_) => {
                Rejection::new("InvalidRDMAToken", message).with_status(400)
            }
            TransferError::NotSupported(_) => Rejection::new("RDMANotSupported", message)
                .with_status(501)
                .with_header(REPLY, "501"),
            TransferError::Failed(_) => Rejection::new("RDMATransferFailed", message)
                .with_status(500)
                .with_retry(Retry::Later),
            TransferError::Exhausted(_) => slow_down(),
            TransferError::TooLarge { .. } => {
                Rejection::new("EntityTooLarge", message).with_status(413)
            }
            TransferError::NoSuchTransfer => {
                Rejection::new("NoSuchRDMASession", message).with_status(404)
            }
            TransferError::WrongCookie => Rejection::new("AccessDenied", message),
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
            ForeignError::InvalidState | ForeignError::OtherDomain => {
                Self::Failed(error.to_string())
            }
        }
    }
}

/// Serves RDMA descriptors; one per gateway.
pub struct TokenService {
    config: TokenConfig,
    device_state: tokio::sync::Mutex<DeviceState>,
    sessions: Arc<Sessions>,
    /// Set once the device has been opened.
    pool: Mutex<Option<Pool>>,
}

enum DeviceState {
    Closed,
    Failed(Instant, String),
    /// The open device, and when its presence was last checked.
    Open(Arc<OpenDevice>, Instant),
}

/// An open device, and its per-user limits.
struct OpenDevice {
    domain: ForeignDomain,
    users: ConnectedUsers,
}

impl TokenService {
    /// Creates the service without opening the device.
    pub fn new(config: TokenConfig) -> Self {
        let sessions = Sessions::new(config.sessions_max, config.idle_timeout.scaled());
        Self {
            config,
            device_state: tokio::sync::Mutex::new(DeviceState::Closed),
            sessions,
            pool: Mutex::default(),
        }
    }

    pub fn counters(&self) -> &TokenCounters {
        &self.config.counters
    }

    /// Returns the number of connections and prepared transfers.
    pub fn session_count(&self) -> usize {
        self.sessions.count()
    }

    /// Returns the bytes of registered memory that clients hold.
    pub fn used_bytes(&self) -> usize {
        self.pool
            .lock()
            .as_ref()
            .map_or(0, |pool| pool.capacity_bytes() - pool.free_bytes())
    }

    /// Returns the reason if this gateway can serve no descriptors at all.
    pub fn unavailable_reason(&self) -> Option<String> {
        if self.config.memory_bytes == 0 {
            let message = "RDMA transfers are disabled on this gateway (see rdma_listen and \
                 rdma_token_memory): send the body over HTTP.";
            return Some(message.to_owned());
        }
        let reason = Provider::Verbs.check_available().err()?;
        Some(format!(
            "This gateway cannot transfer bodies over RDMA, {reason}: send the body over HTTP."
        ))
    }

    /// Returns the device, opening it if necessary.
    async fn open_device(&self) -> Result<Arc<OpenDevice>, TransferError> {
        if let Some(reason) = self.unavailable_reason() {
            return Err(TransferError::NotSupported(reason));
        }
        let mut device_state = self.device_state.lock().await;
        // When a NIC recovers from a fault, its device is removed and a new one appears.
        if let DeviceState::Open(open_device, checked_at) = &mut *device_state
            && checked_at.elapsed() >= DEVICE_CHECK_INTERVAL
        {
            *checked_at = Instant::now();
            if open_device.domain.is_device_removed() {
                tracing::warn!("the RDMA device for header-controlled transfers was removed");
                *device_state = DeviceState::Closed;
            }
        }
        match &*device_state {
            DeviceState::Open(open_device, _) => return Ok(open_device.clone()),
            DeviceState::Failed(failed_at, reason) if failed_at.elapsed() < REOPEN_INTERVAL => {
                return Err(TransferError::NotSupported(reason.clone()));
            }
            DeviceState::Failed(..) | DeviceState::Closed => {}
        }
        let config = ForeignConfig {
            name: "tokens".to_owned(),
            pool_bytes: self.config.memory_bytes,
            address: self.config.address,
            tunables: self.config.tunables.clone(),
        };
        // Registering memory is slow.
        let open_task = tokio::task::spawn_blocking(|| ForeignDomain::open(config));
        let open_result = open_task.await.map_err(|error| error.to_string());
        match open_result.and_then(|open_result| open_result.map_err(|error| error.to_string())) {
            Ok(domain) => {
                *self.pool.lock() = Some(domain.pool().clone());
                let users = ConnectedUsers::new(user_share_units(domain.pool()));
                let open_device = Arc::new(OpenDevice { domain, users });
                *device_state = DeviceState::Open(open_device.clone(), Instant::now());
                Ok(open_device)
            }
            Err(error) => {
                tracing::warn!(
                    error,
                    "failed to open an RDMA device for header-controlled transfers"
                );
                let reason = format!(
                    "This gateway cannot transfer bodies over RDMA: {error}. Send the body over \
                     HTTP."
                );
                *device_state = DeviceState::Failed(Instant::now(), reason.clone());
                Err(TransferError::NotSupported(reason))
            }
        }
    }

    /// Connects to a client's queue pair, for any number of this user's transfers.
    pub async fn connect(
        &self,
        owner: &str,
        request: &Connect,
    ) -> Result<Connected, TransferError> {
        let open_device = self.open_device().await?;
        let (user_connection, permit) = (
            open_device.register_connection(owner)?,
            self.sessions.acquire_permit()?,
        );
        let queue_pair = open_device
            .domain
            .create_queue_pair(PeerAccess::None, Some(&request.queue_pair.gid))?;
        queue_pair
            .connect(peer_address(
                &request.queue_pair,
                request.queue_pair.number,
                request.psn,
            )?)
            .await?;
        let (local_address, allocator) = (
            queue_pair.local_address(),
            open_device.allocator(&user_connection),
        );
        let session = self.sessions.add_connection(Connection::new(
            owner,
            queue_pair,
            allocator,
            user_connection,
            permit,
        ));
        Ok(Connected {
            session,
            queue_pair: queue_pair_token(&local_address),
            psn: Psn::new(local_address.psn),
        })
    }

    /// Closes a connection, if it exists and belongs to this user.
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
                return self
                    .sessions
                    .borrow_connection(owner, session)
                    .ok_or_else(|| match self.unavailable_reason() {
                        Some(reason) => TransferError::NotSupported(reason),
                        None => TransferError::Invalid(
                            "The descriptor's connection does not exist, has ended, or belongs to \
                         another user: connect with POST /.s3rdma-rc/connect."
                                .to_owned(),
                        ),
                    });
            }
            Route::DcTarget { number, gid, lid } => (number, gid, lid),
        };
        if owner.is_empty() {
            let message = "RDMA transfers require a signed request: send the body over HTTP.";
            return Err(TransferError::NotSupported(message.to_owned()));
        }
        let open_device = self.open_device().await?;
        let (user_connection, permit) = (
            open_device.register_connection(owner)?,
            self.sessions.acquire_permit()?,
        );
        let target = DynamicTarget {
            number,
            key: self.config.dc_key,
            gid,
            lid,
        };
        let queue_pair = open_device.domain.connect_dc_target(&target).await.map_err(|error| match error {
            // The client may be on a network that this device cannot reach.
            ForeignError::NotSupported(_) | ForeignError::Peer(_) => TransferError::NotSupported(format!(
                "This gateway's RDMA device cannot reach the descriptor's DC target: {error}. \
                 Connect with POST /.s3rdma-rc/connect, or send the body over HTTP."
            )),
            other => other.into(),
        })?;
        let allocator = open_device.allocator(&user_connection);
        Ok(ConnectionGuard::single_use(Connection::new(
            owner,
            queue_pair,
            allocator,
            user_connection,
            permit,
        )))
    }

    /// Returns a source that reads a body from the client's memory. Nothing is read until it is
    /// first polled.
    pub async fn pull(
        &self,
        owner: &str,
        memory: &TokenMemory,
        expected: ExpectedChecksums,
    ) -> Result<TokenSource, TransferError> {
        let pull = Pull::new(
            self.connection_for(owner, memory).await?,
            memory.remote,
            memory.bytes,
        );
        Ok(TokenSource::pull(pull, memory.bytes, expected))
    }

    /// Writes `bytes` of an object into the client's memory. If the descriptor is not supported,
    /// nothing is consumed from the object's stream.
    pub async fn deliver(
        &self,
        owner: &str,
        memory: &TokenMemory,
        body: &mut dyn BodyStream,
        bytes: u64,
    ) -> Result<(), DeliverError> {
        let connection = self.connection_for(owner, memory).await?;
        if bytes > memory.bytes {
            let message = format!(
                "The range has {bytes} bytes, but the descriptor's buffer has {}.",
                memory.bytes
            );
            return Err(TransferError::Invalid(message).into());
        }
        outgoing::deliver(
            body,
            bytes,
            (connection.queue_pair(), memory.remote),
            connection.allocator(),
            None,
        )
        .await
    }
}

impl OpenDevice {
    fn register_connection(&self, owner: &str) -> Result<UserConnection, TransferError> {
        self.users
            .register_connection(owner)
            .ok_or(TransferError::Exhausted(
                "too many connections for this user",
            ))
    }

    fn allocator(&self, user_connection: &UserConnection) -> ClientAllocator {
        ClientAllocator::new(
            self.domain.pool().clone(),
            Some(user_connection.memory_permits.clone()),
        )
    }
}

/// Converts a client's token to the address of its queue pair.
fn peer_address(
    token: &QueuePairToken,
    queue_pair_number: u32,
    psn: Psn,
) -> Result<QueuePairAddress, TransferError> {
    if !(1..1 << 24).contains(&queue_pair_number) {
        return Err(TransferError::Invalid(
            "The descriptor's queue pair number must be a non-zero 24-bit value.".to_owned(),
        ));
    }
    Ok(QueuePairAddress {
        number: queue_pair_number,
        gid: token.gid,
        psn: psn.get(),
        port: token.port,
        lid: token.lid,
    })
}

/// Builds the token that describes the local queue pair to a client.
fn queue_pair_token(local_address: &QueuePairAddress) -> QueuePairToken {
    QueuePairToken::new(
        local_address.number,
        local_address.gid,
        local_address.port,
        local_address.lid,
    )
}

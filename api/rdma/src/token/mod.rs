//! S3 requests over HTTP whose bodies are transferred over RDMA. This module connects to the queue
//! pairs of third-party clients, and transfers request and response bodies over them.
//!
//! A request header describes the client's memory with an RDMA *token*, also called a *descriptor*.
//! The header formats are in `tenfour_types::rdma_token`. The HTTP side is in the S3 crate
//! (`api/s3`).
//!
//! There are three modes:
//!
//! - A *connection* (`/.s3rdma-rc/connect`) carries many transfers. Each request names client
//!   memory, which the gateway reads or writes. The client cannot access any gateway memory.
//! - A *dynamically connected (DC) target* (NVIDIA cuObject) works the same way, but needs no
//!   connection. The descriptor has all the addressing that a DC-capable device needs.
//! - A *negotiated transfer* (`/.hipobj-rc/…`) serves a single request. The client first *prepares*
//!   it, and then reports that it is *ready*. For a PUT, the client writes into a gateway buffer
//!   that is exactly as long as the object. Only that client's queue pair can access the buffer,
//!   and its access is revoked before any data is used.
//!
//! The RDMA device is opened, and memory is registered, when the first client connects. Neither the
//! device handle nor the memory is shared with the cluster's internal traffic or with the native
//! RDMA protocol.
//!
//! Invariants:
//!
//! - Data is hashed and stored only from memory that the client cannot change.
//! - A transfer that cannot be served is rejected, never treated as an empty body.

mod direct;
mod incoming;
mod memory;
mod negotiated;
mod outgoing;
mod sessions;
mod transfers;

pub use incoming::{ExpectedChecksums, RdmaBodySource};
pub use memory::DescriptorMemory;
pub use negotiated::NegotiatedTransfer;
pub use outgoing::WriteToClientError;

use crate::memory::{ClientAllocator, user_share_units};
use crate::users::{ConnectedUsers, UserConnection};
use direct::{PortWindows, read_to_dc_target};
use incoming::PullTransfer;
use memory::MemoryRoute;
use parking_lot::Mutex;
use sessions::{Connection, ConnectionGuard, RdmaSessions};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_ops::counters::RdmaTokenCounters;
use tenfour_ops::direct::ClientRoute;
use tenfour_ops::rejection::{Rejection, slow_down_with_reason};
use tenfour_ops::transfer::BodyStream;
use tenfour_rdma::{
    DcTarget, ForeignConfig, ForeignError, ForeignPorts, PeerAccess, Pool, Provider,
    QueuePairAddress, Tunables,
};
use tenfour_types::Scaled;
use tenfour_types::direct::DcMemory;
use tenfour_types::native::Retry;
use tenfour_types::rdma_token::control::{Connect, ConnectResponse};
use tenfour_types::rdma_token::headers::REPLY;
use tenfour_types::rdma_token::{Psn, QueuePairToken, SessionId};
use thiserror::Error;

/// Maximum number of one user's connections and prepared transfers.
const CONNECTIONS_PER_USER_MAX: usize = 256;
/// Delay between a failure to open the RDMA device and the next attempt.
const REOPEN_INTERVAL: Duration = Duration::from_secs(10);
/// cuObject's default DC access key (its `rdma_dc_key` option).
const DEFAULT_DC_KEY: u64 = 0xffee_ddcc;

/// Configuration of the RDMA transfers that HTTP requests describe with a token.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// Total registered memory for clients, in bytes. The default is 0, which disables these
    /// transfers.
    pub memory_bytes: usize,
    /// Restricts transfers to the RDMA port that has this address. By default, all ports are used.
    pub address: Option<IpAddr>,
    /// The addresses of the ports that win where several could serve a client.
    pub preferred_addresses: Vec<IpAddr>,
    /// The key that the gateway needs to access clients' DC targets. It must be configured, because
    /// descriptors do not include it. Defaults to cuObject's default key.
    pub dc_key: u64,
    /// Idle connections are closed after this long; 5 minutes by default.
    pub idle_timeout: Duration,
    /// How long a prepared transfer waits for the client to report that it is ready; 10 s by
    /// default.
    pub ready_timeout: Duration,
    /// How long to wait for a client's RDMA WRITE; 30 s by default.
    pub write_timeout: Duration,
    /// Maximum number of connections and prepared transfers; 1,024 by default. One user may have at
    /// most 256.
    pub max_sessions: usize,
    /// Timeouts and other settings of the device.
    pub tunables: Tunables,
    pub counters: Arc<RdmaTokenCounters>,
}

impl Default for TokenConfig {
    fn default() -> Self {
        Self {
            memory_bytes: 0,
            address: None,
            preferred_addresses: Vec::new(),
            dc_key: DEFAULT_DC_KEY,
            idle_timeout: Duration::from_secs(300),
            ready_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(30),
            max_sessions: 1024,
            tunables: Tunables::default(),
            counters: Arc::default(),
        }
    }
}

/// Why an RDMA transfer failed. Nothing was stored.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TransferError {
    /// The descriptor is malformed, its connection does not exist, or its buffer is too small.
    #[error("{0}")]
    InvalidDescriptor(String),
    /// This gateway cannot serve the descriptor.
    #[error("{0}")]
    NotSupported(String),
    /// The device reported that the transfer failed.
    #[error("The RDMA transfer failed: {0}. Nothing was stored.")]
    Failed(String),
    /// The gateway is out of registered memory or connections.
    #[error("{0}")]
    ResourcesExhausted(&'static str),
    /// The body exceeds the size limit of this kind of transfer.
    #[error(
        "A negotiated RDMA transfer is limited to {max_bytes} bytes. Send the object in parts, or \
         raise rdma_token_memory."
    )]
    TooLarge { max_bytes: u64 },
    /// The transfer was never prepared, has already run, or was cancelled.
    #[error(
        "The prepared RDMA transfer was not found: it may have already run or expired. Prepare a \
         new one."
    )]
    NoSuchTransfer,
    /// The cookie (a value that the client chose when it prepared the transfer) does not match.
    #[error(
        "The request's cookie does not match the prepared RDMA transfer's cookie, so the transfer \
         was cancelled."
    )]
    WrongCookie,
}

impl From<TransferError> for Rejection {
    fn from(error: TransferError) -> Self {
        let message = error.to_string();
        match error {
            TransferError::InvalidDescriptor(_) => {
                Rejection::new("InvalidRDMAToken", message).with_status(400)
            }
            TransferError::NotSupported(_) => Rejection::new("RDMANotSupported", message)
                .with_status(501)
                .with_header(REPLY, "501"),
            TransferError::Failed(_) => Rejection::new("RDMATransferFailed", message)
                .with_status(500)
                .with_retry(Retry::Later),
            TransferError::ResourcesExhausted(reason) => slow_down_with_reason(reason),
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
            ForeignError::Peer(_) => Self::InvalidDescriptor(error.to_string()),
            ForeignError::NotSupported(reason) => Self::NotSupported(reason),
            ForeignError::Device(_) => {
                tracing::warn!(%error, "failed to connect to a client's RDMA queue pair");
                Self::ResourcesExhausted("the RDMA device cannot create more queue pairs")
            }
            ForeignError::State | ForeignError::OtherDomain => Self::Failed(error.to_string()),
        }
    }
}

/// Runs the RDMA transfers that HTTP requests describe. Each gateway has one.
pub struct TokenService {
    config: TokenConfig,
    device_state: tokio::sync::Mutex<DeviceState>,
    sessions: Arc<RdmaSessions>,
    /// The device's memory pool. Set once the device has been opened.
    pool: Mutex<Option<Pool>>,
    port_windows: PortWindows,
}

enum DeviceState {
    Closed,
    Failed(Instant, String),
    Open(Arc<OpenDevice>),
}

/// The host's RDMA ports, and the per-user limits that they share.
struct OpenDevice {
    ports: ForeignPorts,
    users: ConnectedUsers,
}

impl TokenService {
    /// Creates the service without opening the device.
    pub fn new(config: TokenConfig) -> Self {
        let sessions = RdmaSessions::new(config.max_sessions, config.idle_timeout.scaled());
        Self {
            config,
            device_state: tokio::sync::Mutex::new(DeviceState::Closed),
            sessions,
            pool: Mutex::default(),
            port_windows: PortWindows::default(),
        }
    }

    pub fn counters(&self) -> &RdmaTokenCounters {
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

    /// Returns why this gateway cannot serve RDMA transfers at all, or `None` if it can.
    pub fn unavailable_reason(&self) -> Option<String> {
        if self.config.memory_bytes == 0 {
            let message = "RDMA transfers are disabled on this gateway (see rdma_listen and \
                 rdma_token_memory): send the body over HTTP.";
            return Some(message.to_owned());
        }
        let reason = Provider::Verbs.check_available().err()?;
        Some(format!(
            "This gateway cannot transfer bodies over RDMA: {reason}. Send the body over HTTP."
        ))
    }

    /// Returns the device, opening it if necessary.
    async fn get_or_open_device(&self) -> Result<Arc<OpenDevice>, TransferError> {
        if let Some(reason) = self.unavailable_reason() {
            return Err(TransferError::NotSupported(reason));
        }
        let mut device_state = self.device_state.lock().await;
        match &*device_state {
            DeviceState::Open(open_device) => return Ok(open_device.clone()),
            DeviceState::Failed(failed_at, reason) if failed_at.elapsed() < REOPEN_INTERVAL => {
                return Err(TransferError::NotSupported(reason.clone()));
            }
            DeviceState::Failed(..) | DeviceState::Closed => {}
        }
        let domain_config = ForeignConfig {
            name: "tokens".to_owned(),
            pool_bytes: self.config.memory_bytes,
            address: self.config.address,
            tunables: self.config.tunables.clone(),
        };
        let preferred_addresses = self.config.preferred_addresses.clone();
        // Registering memory is slow, so keep it off the async runtime.
        let open_task =
            tokio::task::spawn_blocking(|| ForeignPorts::open(domain_config, preferred_addresses));
        let open_result = open_task.await.map_err(|error| error.to_string());
        match open_result.and_then(|open_result| open_result.map_err(|error| error.to_string())) {
            Ok(ports) => {
                *self.pool.lock() = Some(ports.pool().clone());
                let users =
                    ConnectedUsers::new(user_share_units(ports.pool()), CONNECTIONS_PER_USER_MAX);
                let open_device = Arc::new(OpenDevice { ports, users });
                *device_state = DeviceState::Open(open_device.clone());
                Ok(open_device)
            }
            Err(error) => {
                tracing::warn!(
                    error,
                    "failed to open an RDMA device to transfer the bodies of HTTP requests (RDMA \
                     tokens)"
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

    /// Connects to a client's queue pair. The connection serves any number of transfers, but only
    /// for requests signed with the access key `owner`.
    pub async fn connect(
        &self,
        owner: &str,
        request: &Connect,
    ) -> Result<ConnectResponse, TransferError> {
        let open_device = self.get_or_open_device().await?;
        let user_connection = open_device.register_connection(owner)?;
        let session_permit = self.sessions.acquire_permit()?;
        let queue_pair = open_device
            .ports
            .create_queue_pair(
                PeerAccess::None,
                &request.queue_pair.gid,
                request.queue_pair.lid,
            )
            .await?;
        queue_pair
            .connect(to_peer_address(
                &request.queue_pair,
                request.queue_pair.number,
                request.psn,
            )?)
            .await?;
        let local_address = queue_pair.local_address();
        let allocator = open_device.new_allocator(&user_connection);
        let session_id = self.sessions.add_connection(Connection::new(
            owner,
            queue_pair,
            allocator,
            user_connection,
            session_permit,
        ));
        Ok(ConnectResponse {
            session: session_id,
            queue_pair: queue_pair_token(&local_address),
            psn: Psn::new(local_address.psn),
        })
    }

    /// Closes a connection, if it exists and belongs to this user.
    pub fn disconnect(&self, owner: &str, session_id: SessionId) {
        self.sessions.disconnect(owner, session_id);
    }

    async fn get_or_open_connection(
        &self,
        owner: &str,
        client_memory: &DescriptorMemory,
    ) -> Result<ConnectionGuard, TransferError> {
        let (dc_target_number, gid, lid) = match client_memory.route {
            MemoryRoute::Connection(session_id) => {
                return self
                    .sessions
                    .borrow_connection(owner, session_id)
                    .ok_or_else(|| match self.unavailable_reason() {
                        Some(reason) => TransferError::NotSupported(reason),
                        None => TransferError::InvalidDescriptor(
                            "The descriptor's connection does not exist, has ended, or belongs to \
                         another user: connect with POST /.s3rdma-rc/connect."
                                .to_owned(),
                        ),
                    });
            }
            MemoryRoute::DcTarget {
                target_number,
                gid,
                lid,
            } => (target_number, gid, lid),
        };
        if owner.is_empty() {
            let message = "RDMA transfers require a signed request: send the body over HTTP.";
            return Err(TransferError::NotSupported(message.to_owned()));
        }
        let open_device = self.get_or_open_device().await?;
        let user_connection = open_device.register_connection(owner)?;
        let session_permit = self.sessions.acquire_permit()?;
        let dc_target = DcTarget {
            number: dc_target_number,
            key: self.config.dc_key,
            gid,
            lid,
        };
        let queue_pair = open_device.ports.connect_dc_target(&dc_target).await.map_err(|error| match error {
            // The client may be on a network that this device cannot reach.
            ForeignError::NotSupported(_) | ForeignError::Peer(_) => TransferError::NotSupported(format!(
                "This gateway's RDMA device cannot reach the dynamically connected (DC) target in \
                 the request's RDMA descriptor: {error}. Connect with POST /.s3rdma-rc/connect, \
                 or send the body over HTTP."
            )),
            other => other.into(),
        })?;
        let allocator = open_device.new_allocator(&user_connection);
        Ok(ConnectionGuard::single_use(Connection::new(
            owner,
            queue_pair,
            allocator,
            user_connection,
            session_permit,
        )))
    }

    /// Returns a source that reads a body from the client's memory. No RDMA READ is posted until
    /// the source is first read.
    pub async fn open_body_from_client_memory(
        &self,
        owner: &str,
        client_memory: &DescriptorMemory,
        expected_checksums: ExpectedChecksums,
    ) -> Result<RdmaBodySource, TransferError> {
        let pull = PullTransfer::new(
            self.get_or_open_connection(owner, client_memory).await?,
            client_memory.remote_address,
            client_memory.bytes,
        );
        Ok(RdmaBodySource::from_pull(
            pull,
            client_memory.bytes,
            expected_checksums,
        ))
    }

    /// Writes `body`, which is `body_len` bytes long, into the client's memory. If this gateway
    /// cannot serve the descriptor, nothing is consumed from `body`, so the caller can still send
    /// it over HTTP.
    ///
    /// For a DC target, the storage nodes write to the client directly if possible, with at most
    /// `window_bytes` in flight.
    pub async fn write_to_client(
        &self,
        owner: &str,
        client_memory: &DescriptorMemory,
        body: &mut dyn BodyStream,
        body_len: u64,
        window_bytes: u32,
    ) -> Result<(), WriteToClientError> {
        let connection = self.get_or_open_connection(owner, client_memory).await?;
        if body_len > client_memory.bytes {
            let message = format!(
                "The requested range has {body_len} bytes, but the buffer in the request's RDMA \
                 descriptor holds only {}.",
                client_memory.bytes
            );
            return Err(TransferError::InvalidDescriptor(message).into());
        }
        if let MemoryRoute::DcTarget {
            target_number,
            gid,
            lid,
        } = client_memory.route
            && client_memory.remote_address.offset_by(body_len).is_some()
            && body.start_direct_read(ClientRoute::DcTarget).await
        {
            let dc_memory = DcMemory {
                target_number,
                access_key: self.config.dc_key,
                gid,
                lid,
                address: client_memory.remote_address.address,
                remote_key: client_memory.remote_address.key,
            };
            let queue_pair = connection.queue_pair();
            let allocator = connection.allocator();
            let write_range = |mut range_stream: Box<dyn BodyStream>, offset, range_len| async move {
                let destination = client_memory
                    .remote_address
                    .offset_by(offset)
                    .unwrap_or(client_memory.remote_address);
                let queue_pair_and_destination = (queue_pair, destination);
                outgoing::write_to_client(
                    &mut *range_stream,
                    range_len,
                    queue_pair_and_destination,
                    allocator,
                    None,
                )
                .await
            };
            let window_permits = self.port_windows.get_or_create(&dc_memory, window_bytes);
            return Box::pin(read_to_dc_target(
                body,
                dc_memory,
                &window_permits,
                write_range,
            ))
            .await;
        }
        outgoing::write_to_client(
            body,
            body_len,
            (connection.queue_pair(), client_memory.remote_address),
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
            .ok_or(TransferError::ResourcesExhausted(
                "this user has too many RDMA connections and prepared transfers",
            ))
    }

    fn new_allocator(&self, user_connection: &UserConnection) -> ClientAllocator {
        ClientAllocator::new(
            self.ports.pool().clone(),
            Some(user_connection.memory_permits.clone()),
        )
    }
}

/// Converts a client's token to the address of its queue pair.
fn to_peer_address(
    token: &QueuePairToken,
    queue_pair_number: u32,
    psn: Psn,
) -> Result<QueuePairAddress, TransferError> {
    if !(1..1 << 24).contains(&queue_pair_number) {
        return Err(TransferError::InvalidDescriptor(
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_down_names_the_exhausted_resource() {
        let rejection = Rejection::from(TransferError::ResourcesExhausted("no queue pairs"));
        assert_eq!(rejection.code(), "SlowDown");
        assert!(rejection.message().contains("no queue pairs"));
    }
}

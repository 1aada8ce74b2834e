//! Errors of the fabric, the cluster's RDMA messaging layer. Each kind of call has its own error
//! type, with an `is_retryable` method.
//!
//! A domain is a registered memory pool and the connections that use it. A provider is a transport
//! (`shm`, `tcp` or `verbs`). A grant permits a peer to access a range of local memory.

use crate::wire::PlainTextRejected;
use crate::{Buffer, HandshakeError, Provider, Unavailable};
use std::io;
use thiserror::Error;

/// Why an operation failed. Modelled on `ibv_wc_status`.
///
/// `LocalProtection` and `MessageTooLong` leave the connection usable if they are detected before
/// the operation is posted. Any other error puts the connection in its error state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OperationError {
    /// The peer has not granted this access. Either the key, range, access right or connection is
    /// wrong, or the grant has been revoked or has expired.
    #[error("remote access error: the peer has not granted this access")]
    RemoteAccess,
    /// The local memory belongs to another domain or cannot be used on this connection, or the
    /// destination is too short. This is usually detected before the operation is posted.
    ///
    /// With `verbs`, the device can also report this error after the operation was posted. The
    /// operation may then have been partly executed, and the connection is in its error state.
    #[error("local protection error: the buffer is too short or belongs to another fabric domain")]
    LocalProtection,
    /// An earlier operation failed, or the connection was closed. This operation may or may not
    /// have been executed.
    #[error("operation flushed: the connection has failed or was closed")]
    Flushed,
    /// The peer's receive queue stayed full.
    #[error("receiver not ready: the peer's receive queue is full")]
    ReceiverNotReady,
    /// The peer died, or did not execute the operation in time.
    #[error("retries exceeded: the peer is unreachable or timed out")]
    RetryExceeded,
    /// The message is longer than [`crate::MESSAGE_BYTES_MAX`]. Nothing was posted.
    #[error("the message exceeds the maximum size of a fabric SEND (16 KiB)")]
    MessageTooLong,
    /// One end violated the fabric protocol. Either the peer rejected this end's request as
    /// malformed, or the peer sent something invalid.
    #[error("remote operation error: the fabric protocol was violated")]
    RemoteOperation,
}

impl OperationError {
    /// Whether the same operation can succeed over a fresh connection.
    pub fn is_retryable(self) -> bool {
        matches!(
            self,
            Self::Flushed | Self::ReceiverNotReady | Self::RetryExceeded
        )
    }

    /// Returns the number that represents this error on the wire. The number is never zero.
    pub(crate) fn code(self) -> u32 {
        match self {
            Self::RemoteAccess => 10,
            Self::LocalProtection => 4,
            Self::Flushed => 5,
            Self::ReceiverNotReady => 13,
            Self::RetryExceeded => 12,
            Self::MessageTooLong => 1,
            Self::RemoteOperation => 11,
        }
    }

    pub(crate) fn from_wire_code(code: u32) -> Self {
        match code {
            10 => Self::RemoteAccess,
            4 => Self::LocalProtection,
            5 => Self::Flushed,
            13 => Self::ReceiverNotReady,
            12 => Self::RetryExceeded,
            1 => Self::MessageTooLong,
            _ => Self::RemoteOperation,
        }
    }
}

/// Why a connection is in its error state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ConnectionError {
    /// This end closed the connection.
    #[error("connection closed locally")]
    Closed,
    /// The peer closed the connection cleanly.
    #[error("connection closed by the peer")]
    PeerClosed,
    /// The peer's process died or the network to it broke.
    #[error("connection to the peer was lost")]
    PeerGone,
    /// This host's RDMA device failed or was removed, or its port is down.
    #[error("the local RDMA device failed, or its port is down")]
    LocalDevice,
    /// One of this end's operations failed.
    #[error("operation failed: {0}")]
    Operation(OperationError),
    /// This end rejected one of the peer's operations.
    #[error("rejected an operation from the peer: {0}")]
    Rejected(OperationError),
}

impl ConnectionError {
    /// Whether reconnecting can help. True unless this end closed the connection.
    pub fn is_retryable(self) -> bool {
        self != Self::Closed
    }
}

/// Why memory could not be granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum GrantError {
    /// The range is not inside the buffer, or is longer than 4 GiB. Also returned for a write grant
    /// on read-only GPU memory.
    #[error("cannot grant the peer access to a range that is outside the buffer")]
    OutOfRange,
    /// The buffer belongs to another domain's pool.
    #[error("the buffer belongs to another fabric domain")]
    OtherDomain,
    /// The connection has reached its limit on the number of grants.
    #[error("too many memory access grants on this fabric connection")]
    TooMany,
    /// The connection is in its error state.
    #[error("the connection has failed or was closed")]
    Disconnected,
    /// The device could not allocate a memory window or registration.
    #[error("the RDMA device has no resources left for granting memory access")]
    NoResources,
    /// The peer cannot access this memory in place, for one of these reasons:
    ///
    /// - An `shm` peer can read only memory from the domain's pool.
    /// - GPU memory needs a `verbs` connection.
    /// - Encrypted `shm` and `verbs` connections do not support read grants.
    ///
    /// Copy the data into a pool buffer, or send it in a message.
    #[error("the peer cannot access this memory directly over this connection")]
    NotShared,
}

impl GrantError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::TooMany | Self::NoResources)
    }
}

/// The error of a failed write grant. It hands the buffer back to the caller.
#[derive(Debug, Error)]
#[error("{error}")]
pub struct WriteGrantError {
    pub error: GrantError,
    /// The buffer, unchanged.
    pub buffer: Buffer,
}

impl WriteGrantError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        self.error.is_retryable()
    }
}

/// Why a domain could not be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// No provider was configured.
    #[error("no fabric provider (verbs, shm or tcp) is configured")]
    NoProvider,
    /// The pool could not be allocated.
    #[error("failed to allocate a fabric memory pool of {bytes} bytes: {source}")]
    Memory { bytes: usize, source: io::Error },
    /// The RDMA device could not register the pool.
    #[error(
        "failed to register {bytes} bytes with the RDMA device: {source} (check the locked memory \
         limit with ulimit -l)"
    )]
    Device { bytes: usize, source: io::Error },
    /// The machine lacks the device or the libraries that the provider needs.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

impl OpenError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        false
    }
}

/// Why listening failed.
#[derive(Debug, Error)]
pub enum ListenError {
    /// The domain does not support the endpoint's provider.
    #[error("cannot listen over {endpoint}: this transport is not enabled in this process")]
    WrongProvider {
        /// The provider that the requested endpoint needs.
        endpoint: Provider,
    },
    /// Another process is listening on the endpoint.
    #[error("cannot listen on {endpoint}: it is in use by a running process")]
    InUse { endpoint: String },
    /// A system call failed.
    #[error("failed to listen on {endpoint}: {source}")]
    Io { endpoint: String, source: io::Error },
}

impl ListenError {
    /// Whether listening failed because the address is not currently assigned to this host.
    pub(crate) fn is_address_unavailable(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::InUse { .. })
    }
}

/// Why connecting failed.
#[derive(Debug, Error)]
pub enum ConnectError {
    /// The domain does not support the endpoint's provider.
    #[error("cannot connect over {endpoint}: this transport is not enabled in this process")]
    WrongProvider {
        /// The provider that the requested endpoint needs.
        endpoint: Provider,
    },
    /// The private data is longer than [`crate::PRIVATE_DATA_BYTES_MAX`].
    #[error("the connection request's private data exceeds 56 bytes")]
    PrivateDataTooLong,
    /// Nothing is listening on the endpoint, or the network failed.
    #[error("failed to reach the peer: {0}")]
    Io(#[from] io::Error),
    /// Authentication failed, or the peer uses another protocol.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The peer rejected the connection.
    #[error("the peer rejected the connection")]
    Rejected,
    /// The connection timeout expired.
    #[error("connection timed out")]
    Timeout,
    /// The connection could not be set up, for one of these reasons:
    ///
    /// - The peer's shared memory lacks the required memfd seals.
    /// - A setup message is malformed.
    /// - The two ends cannot agree on encryption.
    #[error("connection setup with the peer failed: {0}")]
    Setup(&'static str),
    /// The domain has reached its limit on the number of connections.
    #[error("this process has reached its limit of fabric connections")]
    TooMany,
}

impl From<PlainTextRejected> for ConnectError {
    fn from(_: PlainTextRejected) -> Self {
        Self::Setup(PlainTextRejected::MESSAGE)
    }
}

impl ConnectError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Io(_) | Self::Rejected | Self::Timeout | Self::TooMany => true,
            Self::Handshake(error) => error.is_retryable(),
            Self::WrongProvider { .. } | Self::PrivateDataTooLong | Self::Setup(_) => false,
        }
    }
}

/// Why a listener stopped accepting connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AcceptError {
    /// The listening task ended because its runtime shut down.
    #[error("the fabric listener has stopped")]
    Stopped,
}

impl AcceptError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(self) -> bool {
        false
    }
}

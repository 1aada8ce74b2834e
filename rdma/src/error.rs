//! What can go wrong, one enum for each thing one can ask of the fabric. Each says whether asking again can help.

use crate::wire::PlainTextRejected;
use crate::{Buffer, HandshakeError, Provider, Unavailable};
use std::io;
use thiserror::Error;

/// Why an operation failed; named after `ibv_wc_status`. Whichever it is, the connection is in its error state afterwards,
/// unless the text says that nothing was posted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OperationError {
    /// The peer granted no such access: wrong key, range, right or connection, revoked, sealed or expired.
    #[error("remote access error: the peer has not granted this access")]
    RemoteAccess,
    /// The memory is not of this connection's domain, or shorter than the operation. Nothing was posted.
    #[error("local protection error: the buffer is too short or belongs to another domain")]
    LocalProtection,
    /// An earlier operation failed or the connection was closed: it is not known whether this one was executed.
    #[error("operation flushed: the connection has failed or was closed")]
    Flushed,
    /// The peer's receive queue stayed full.
    #[error("receiver not ready: the peer's receive queue is full")]
    ReceiverNotReady,
    /// The peer died, or did not execute the operation in time.
    #[error("retries exceeded: the peer is unreachable or timed out")]
    RetryExceeded,
    /// Longer than [`crate::MESSAGE_BYTES_MAX`]. Nothing was posted.
    #[error("message exceeds the maximum SEND size")]
    MessageTooLong,
    /// The peer calls the request malformed, or broke the protocol itself.
    #[error("protocol violation")]
    RemoteOperation,
}

impl OperationError {
    /// Whether the same operation can succeed over a fresh connection.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::Flushed | Self::ReceiverNotReady | Self::RetryExceeded)
    }

    /// On the wire; never zero.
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

    pub(crate) fn from_code(code: u32) -> Self {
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
    /// This end closed it.
    #[error("connection closed locally")]
    Closed,
    /// The peer closed it in order.
    #[error("connection closed by the peer")]
    PeerClosed,
    /// The peer's process died or the network to it broke.
    #[error("connection to the peer was lost")]
    PeerGone,
    /// One of this end's operations failed.
    #[error("operation failed: {0}")]
    Operation(OperationError),
    /// One of the peer's operations was refused here.
    #[error("rejected an operation from the peer: {0}")]
    Rejected(OperationError),
}

impl ConnectionError {
    /// Whether connecting again can help: always, but not to what closed it in order on this end.
    pub fn is_retryable(self) -> bool {
        self != Self::Closed
    }
}

/// Why memory could not be granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum GrantError {
    /// The range is not inside the buffer, or longer than 4 GiB.
    #[error("the range is outside the buffer")]
    OutOfRange,
    /// The buffer belongs to another domain's pool.
    #[error("the buffer belongs to another domain")]
    OtherDomain,
    /// The connection has as many grants as it may have.
    #[error("too many grants on this connection")]
    TooMany,
    /// The connection is in its error state.
    #[error("the connection has failed or was closed")]
    Disconnected,
    /// The device gave no window or registration.
    #[error("the RDMA device is out of resources for grants")]
    NoResources,
    /// Memory that is not the pool's cannot be read by a peer over shared memory: copy it into a buffer of the pool, or send it.
    #[error("a shared-memory peer can only read pool memory")]
    NotShared,
}

impl GrantError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::TooMany | Self::NoResources)
    }
}

/// Memory that could not be granted for writing, given back to whoever wanted to grant it.
#[derive(Debug, Error)]
#[error("{error}")]
pub struct NotGranted {
    /// Why.
    pub error: GrantError,
    /// The memory, as it was.
    pub buffer: Buffer,
}

impl NotGranted {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        self.error.is_retryable()
    }
}

/// Why a domain could not be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// No provider was named.
    #[error("a domain needs at least one provider")]
    NoProvider,
    /// The pool could not be made.
    #[error("failed to allocate a pool of {bytes} bytes: {source}")]
    Memory {
        /// What was asked for.
        bytes: usize,
        /// What the system said.
        source: io::Error,
    },
    /// The device does not take the pool.
    #[error(
        "failed to register {bytes} bytes with the RDMA device: {source} (check the locked memory limit with ulimit -l)"
    )]
    Device {
        /// What was asked for.
        bytes: usize,
        /// What the system said.
        source: io::Error,
    },
    /// The build lacks the provider, or the machine its device.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

impl OpenError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        false
    }
}

/// Why a domain does not listen.
#[derive(Debug, Error)]
pub enum ListenError {
    /// The endpoint is of a provider that the domain does not carry.
    #[error("cannot listen on a {endpoint} endpoint: that provider is not enabled")]
    WrongProvider {
        /// The endpoint's provider.
        endpoint: Provider,
    },
    /// Someone listens there.
    #[error("{endpoint} is in use by a running process")]
    InUse {
        /// Where.
        endpoint: String,
    },
    /// The system refused.
    #[error("failed to listen on {endpoint}: {source}")]
    Io {
        /// Where.
        endpoint: String,
        /// What the system said.
        source: io::Error,
    },
}

impl ListenError {
    /// Whether it is no address of this host now.
    pub(crate) fn is_address_unavailable(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::InUse { .. })
    }
}

/// Why there is no connection.
#[derive(Debug, Error)]
pub enum ConnectError {
    /// The endpoint is of a provider that the domain does not carry.
    #[error("cannot connect to a {endpoint} endpoint: that provider is not enabled")]
    WrongProvider {
        /// The endpoint's provider.
        endpoint: Provider,
    },
    /// Longer than [`crate::PRIVATE_DATA_BYTES_MAX`].
    #[error("private data exceeds 56 bytes")]
    PrivateDataTooLong,
    /// Nobody listens there, or the network is broken.
    #[error("failed to reach the peer: {0}")]
    Io(#[from] io::Error),
    /// The cluster key was not proved, or the peer speaks something else.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The peer said no.
    #[error("the peer rejected the connection")]
    Rejected,
    /// The deadline passed.
    #[error("connection timed out")]
    Timeout,
    /// The peer's set-up is not acceptable: memory that is not sealed, or malformed words.
    #[error("invalid connection setup from the peer: {0}")]
    Setup(&'static str),
    /// The domain has as many connections as it may have.
    #[error("too many connections")]
    TooMany,
}

impl From<PlainTextRejected> for ConnectError {
    fn from(_: PlainTextRejected) -> Self {
        Self::Setup(PlainTextRejected::TEXT)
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

/// Why a listener accepts no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AcceptError {
    /// The task that listens has ended, because its runtime did.
    #[error("the listener has stopped")]
    Ended,
}

impl AcceptError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(self) -> bool {
        false
    }
}

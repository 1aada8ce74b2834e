//! Errors that end an inbound connection.

use std::io;
use tenfour_metadata_client::net::{HelloError, KeysError};
use tenfour_rdma::HandshakeError;

#[derive(Debug, thiserror::Error)]
pub(in crate::server) enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("evicted before the handshake: too many unauthenticated connections")]
    Evicted,
    #[error("handshake timed out")]
    HandshakeTimeout,
    #[error("too many connections")]
    TooManyConnections,
    #[error("a join token permits only join requests")]
    NotAJoinRequest,
    #[error("join request timed out")]
    JoinTimeout,
}

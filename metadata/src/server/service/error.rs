//! Errors that end an inbound connection.

use std::io;
use tenfour_metadata_client::net::{EncryptionSetupError, HelloError};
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
    EncryptionSetup(#[from] EncryptionSetupError),
    #[error(
        "closed a connection before its handshake finished: too many unauthenticated connections"
    )]
    Evicted,
    #[error("the peer did not complete the handshake in time")]
    HandshakeTimeout,
    #[error("too many connections to this metadata replica")]
    TooManyConnections,
    #[error("the peer authenticated with a join token, which permits only join requests")]
    NotAJoinRequest,
    #[error("join request timed out")]
    JoinTimeout,
}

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
    #[error("no handshake yet, and too many came")]
    Evicted,
    #[error("no handshake in time")]
    HandshakeTimeout,
    #[error("too many connections")]
    TooManyConnections,
    #[error("a token is only good to join")]
    NotAJoinRequest,
    #[error("a machine with a token took too long")]
    JoinTimeout,
}

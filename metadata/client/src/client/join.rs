//! The client side of joining a cluster. A new machine has a join token, but no cluster key yet. It
//! uses the token to fetch its configuration from a metadata replica.

use crate::net::{ConnectionKeys, Frame, FrameKind, JoinToken};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tenfour_rdma::{HandshakeError, configure_socket, connect_stream, handshake};
use tenfour_types::{HostPort, Scaled};
use thiserror::Error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the whole join request, including the time that the replica needs to verify the token
/// with the other replicas.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Error of a join request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum JoinError {
    #[error("failed to reach a metadata replica at {0}: {1}")]
    Unreachable(HostPort, String),
    /// The replica could not prove that it knows the token.
    #[error(
        "the replica at {0} does not recognise this join token: the token is for another cluster or is \
         incomplete, or the replica's version does not support tokens"
    )]
    UnknownToken(HostPort),
    /// The token is no longer valid, or not valid for this request.
    #[error("the cluster rejected the join request: {0}")]
    Rejected(String),
}

/// The response to a join request. It does not implement `Debug`, because the payload may contain
/// keys.
pub struct JoinResponse {
    /// The new machine's configuration. The process that hosts the replica supplies it, and this
    /// crate does not interpret it.
    pub payload: Vec<u8>,
    /// The local address from which this machine reached the replica.
    pub local_address: IpAddr,
}

/// Sends a join request to a replica. The two sides first authenticate each other with the join
/// token, and the connection is encrypted.
pub async fn request_join(
    address: &HostPort,
    token: &JoinToken,
    request: &[u8],
) -> Result<JoinResponse, JoinError> {
    let timeout_error = || {
        JoinError::Unreachable(
            address.clone(),
            "timed out waiting for a response".to_owned(),
        )
    };
    let timed_request = tokio::time::timeout(
        RESPONSE_TIMEOUT.scaled(),
        send_join_request(address, token, request),
    );
    timed_request.await.unwrap_or_else(|_| Err(timeout_error()))
}

async fn send_join_request(
    address: &HostPort,
    token: &JoinToken,
    request: &[u8],
) -> Result<JoinResponse, JoinError> {
    let unreachable_error = |reason: String| JoinError::Unreachable(address.clone(), reason);
    let io_to_join_error = |error: io::Error| unreachable_error(error.to_string());
    let connect_future = tokio::time::timeout(
        CONNECT_TIMEOUT.scaled(),
        connect_stream(address, CONNECT_TIMEOUT.scaled()),
    );
    let mut stream = connect_future
        .await
        .map_err(|_| unreachable_error("timed out connecting".to_owned()))?
        .map_err(io_to_join_error)?;
    configure_socket(&stream).map_err(io_to_join_error)?;
    let local_address = stream.local_addr().map_err(io_to_join_error)?.ip();
    let handshake_result =
        handshake::initiate_session(&mut stream, &token.handshake_key(), &token.encode_hello())
            .await;
    let session = handshake_result.map_err(|error| match error {
        HandshakeError::WrongKey => JoinError::UnknownToken(address.clone()),
        error => unreachable_error(error.to_string()),
    })?;
    let connection_keys = ConnectionKeys::force_encryption(session, &mut stream)
        .await
        .map_err(|error| unreachable_error(error.to_string()))?;
    let (outbox, mut frame_reader) = connection_keys.split_stream(stream);
    let write_body = |out: &mut Vec<u8>| {
        out.extend_from_slice(request);
        Ok(())
    };
    outbox.enqueue(|out| Frame::write_with(out, 1, FrameKind::Join, 0, write_body));
    outbox.schedule_flush();
    let response = tokio::select! {
        () = outbox.run_writer() => None,
        response = frame_reader.next() => response.map_err(io_to_join_error)?,
    };
    let response = response.ok_or_else(|| {
        unreachable_error(
            "the metadata replica closed the connection during the join request".to_owned(),
        )
    })?;
    match response.kind {
        FrameKind::Success => {
            let payload = response.decode().ok_or_else(|| {
                unreachable_error(
                    "failed to decode the metadata replica's response to the join request"
                        .to_owned(),
                )
            })?;
            Ok(JoinResponse {
                payload,
                local_address,
            })
        }
        _ => Err(JoinError::Rejected(response.decode().unwrap_or_default())),
    }
}

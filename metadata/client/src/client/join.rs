//! How a machine that has a token, and not yet the cluster key, asks for what it needs to join.

use crate::net::{Frame, JoinToken, Keys, Kind};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tenfour_rdma::{HandshakeError, connect_stream, handshake, prepare_stream};
use tenfour_types::{HostPort, Scaled};
use thiserror::Error;

/// A replica that takes connections takes one within this.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Altogether; the replica asks the others whether the token still counts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a machine was given nothing.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum JoinError {
    /// Nobody answers there.
    #[error("no metadata replica answers at {0}: {1}")]
    Unreachable(HostPort, String),
    /// The replica could not prove the token.
    #[error(
        "the replica at {0} does not know this token: it is of another cluster, not whole, or the replica runs a version without tokens"
    )]
    Unknown(HostPort),
    /// The token counts no more, or not for this.
    #[error("the cluster refuses: {0}")]
    Refused(String),
}

/// What a machine was given. It may hold keys, so there is no `Debug`.
pub struct Welcome {
    /// As the replica's process put it together.
    pub given: Vec<u8>,
    /// The address by which this machine reached the replica.
    pub own_address: IpAddr,
}

/// Proves a token to the replica at an address, and has it prove the same; the answer to the request comes encrypted.
pub async fn ask_to_join(at: &HostPort, token: &JoinToken, request: &[u8]) -> Result<Welcome, JoinError> {
    let late = || JoinError::Unreachable(at.clone(), "no answer in time".to_owned());
    let asked = tokio::time::timeout(ANSWER_TIMEOUT.scaled(), ask(at, token, request));
    asked.await.unwrap_or_else(|_| Err(late()))
}

async fn ask(at: &HostPort, token: &JoinToken, request: &[u8]) -> Result<Welcome, JoinError> {
    let broken = |why: String| JoinError::Unreachable(at.clone(), why);
    let failed = |error: io::Error| broken(error.to_string());
    let connected =
        tokio::time::timeout(CONNECT_TIMEOUT.scaled(), connect_stream(at, CONNECT_TIMEOUT.scaled()));
    let mut stream =
        connected.await.map_err(|_| broken("no connection in time".to_owned()))?.map_err(failed)?;
    prepare_stream(&stream).map_err(failed)?;
    let own_address = stream.local_addr().map_err(failed)?.ip();
    let proved = handshake::initiate_session(&mut stream, &token.key(), &token.hello()).await;
    let session = proved.map_err(|error| match error {
        HandshakeError::WrongKey => JoinError::Unknown(at.clone()),
        other => broken(other.to_string()),
    })?;
    let keys = Keys::always(session, &mut stream).await.map_err(|error| broken(error.to_string()))?;
    let (outbox, mut frames) = keys.split(stream);
    let fill = |out: &mut Vec<u8>| {
        out.extend_from_slice(request);
        Ok(())
    };
    outbox.put(|out| Frame::write_with(out, 1, Kind::Join, 0, fill));
    outbox.send_soon();
    let answer = tokio::select! {
        () = outbox.run() => None,
        answer = frames.next() => answer.map_err(failed)?,
    };
    let answer = answer.ok_or_else(|| broken("it hung up".to_owned()))?;
    match answer.kind {
        Kind::Done => {
            let given = answer.decode().ok_or_else(|| broken("its answer is not readable".to_owned()))?;
            Ok(Welcome { given, own_address })
        }
        _ => Err(JoinError::Refused(answer.decode().unwrap_or_default())),
    }
}

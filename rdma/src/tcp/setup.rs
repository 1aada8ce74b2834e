//! Connection setup over TCP: authentication with the cluster key, the setup messages, and
//! encryption negotiation.

use super::{TcpLink, configure_socket};
use crate::config::PRIVATE_DATA_BYTES_MAX;
use crate::handshake::{Session, accept_session};
use crate::local::LocalEnd;
use crate::setup::{Role, SETUP_BYTES, SetupKind, SetupMessage};
use crate::wire::stream::StreamCiphers;
use crate::wire::{ConnectionEncryption, EncryptionOffer};
use crate::{ClusterKey, ConnectError, Provider};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(crate) async fn connect(
    local_end: &LocalEnd,
    address: SocketAddr,
    private_data: Vec<u8>,
) -> Result<Arc<TcpLink>, ConnectError> {
    let mut stream = TcpStream::connect(address).await?;
    configure_socket(&stream)?;
    let session = local_end.authenticate_as_initiator(&mut stream).await?;
    let local_encryption_offer = EncryptionOffer::for_stream(&stream, local_end.config.encryption)?;
    let request = SetupMessage {
        encryption: local_encryption_offer,
        ..local_end.build_setup_message(SetupKind::Request, Provider::Tcp, private_data)
    };
    let request_bytes = request
        .encode(&session.key, Role::Initiator)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    stream.write_all(&request_bytes).await?;
    let response = read_setup_message(&mut stream, &session.key, Role::Acceptor).await?;
    let is_encrypted = response.check_response(local_encryption_offer)?;
    let ciphers = if is_encrypted {
        Some(session.into_stream_ciphers(&mut stream).await?)
    } else {
        None
    };
    Ok(start_link(
        local_end,
        stream,
        response.private_data,
        local_encryption_offer,
        ciphers,
    ))
}

/// An authenticated peer that is waiting to be accepted or rejected.
pub(crate) struct PendingConnection {
    stream: TcpStream,
    local_encryption_offer: EncryptionOffer,
    is_encrypted: bool,
}

/// Authenticates a peer and reads its connection request. Rejects the peer if this end requires
/// encryption and the peer offers only plaintext.
pub(crate) async fn authenticate_and_read_request(
    local_end: &LocalEnd,
    mut stream: TcpStream,
    cluster_key: &ClusterKey,
) -> Result<(Session, SetupMessage, PendingConnection), ConnectError> {
    configure_socket(&stream)?;
    let session = accept_session(&mut stream, cluster_key, b"fabric").await?;
    let request = read_setup_message(&mut stream, &session.key, Role::Initiator).await?;
    let local_encryption_offer = EncryptionOffer::for_stream(&stream, local_end.config.encryption)?;
    match local_encryption_offer.negotiate(request.encryption) {
        Ok(is_encrypted) => Ok((
            session,
            request,
            PendingConnection {
                stream,
                local_encryption_offer,
                is_encrypted,
            },
        )),
        Err(error) => {
            write_setup_response(
                &mut stream,
                &local_end.build_encryption_required_message(Provider::Tcp),
                &session.key,
            )
            .await?;
            Err(error.into())
        }
    }
}

impl PendingConnection {
    pub(crate) async fn accept(
        mut self,
        local_end: &LocalEnd,
        session: Session,
        request: SetupMessage,
        private_data: Vec<u8>,
    ) -> Result<Arc<TcpLink>, ConnectError> {
        debug_assert!(private_data.len() <= PRIVATE_DATA_BYTES_MAX);
        let response =
            local_end.build_accept_message(Provider::Tcp, self.is_encrypted, private_data);
        write_setup_response(&mut self.stream, &response, &session.key).await?;
        let ciphers = if self.is_encrypted {
            Some(session.into_stream_ciphers(&mut self.stream).await?)
        } else {
            None
        };
        Ok(start_link(
            local_end,
            self.stream,
            request.private_data,
            self.local_encryption_offer,
            ciphers,
        ))
    }

    pub(crate) async fn reject(
        mut self,
        rejection: &SetupMessage,
        session_key: &ClusterKey,
    ) -> Result<(), ConnectError> {
        write_setup_response(&mut self.stream, rejection, session_key).await
    }
}

fn start_link(
    local_end: &LocalEnd,
    stream: TcpStream,
    peer_private_data: Vec<u8>,
    local_encryption_offer: EncryptionOffer,
    ciphers: Option<StreamCiphers>,
) -> Arc<TcpLink> {
    let channel_binding = ciphers.as_ref().map(|ciphers| ciphers.channel_binding);
    let encryption_state = ConnectionEncryption {
        channel_binding,
        prefers_encryption: local_encryption_offer >= EncryptionOffer::Preferred,
        payload_cipher: None,
    };
    TcpLink::start(
        local_end.new_connected_queue_pair(peer_private_data, encryption_state),
        stream,
        ciphers,
    )
}

/// Sends the accepting end's setup message: an accept or a reject.
async fn write_setup_response(
    stream: &mut TcpStream,
    response: &SetupMessage,
    session_key: &ClusterKey,
) -> Result<(), ConnectError> {
    let bytes = response
        .encode(session_key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    Ok(stream.write_all(&bytes).await?)
}

async fn read_setup_message(
    stream: &mut TcpStream,
    session_key: &ClusterKey,
    sender_role: Role,
) -> Result<SetupMessage, ConnectError> {
    let mut bytes = [0; SETUP_BYTES];
    stream.read_exact(&mut bytes).await?;
    SetupMessage::decode(&bytes, session_key, sender_role)
        .ok_or(ConnectError::Setup("malformed setup message"))
}

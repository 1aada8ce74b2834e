//! Negotiates a connection's encryption after the handshake. Each end sends a hello message during
//! the handshake. The hello includes an encryption offer, which says whether that end supports or
//! prefers encryption. Both ends derive the same decision from the two offers.

use crate::net::{FrameReader, Hello, Outbox};
use tenfour_rdma::handshake::Session;
use tenfour_rdma::{HandshakeError, Opener, PlainTextRejected, Sealer};
use tokio::net::TcpStream;

/// A connection's session keys, one for sending and one for receiving. `None` if the connection is
/// not encrypted.
pub struct ConnectionKeys(Option<(Sealer, Opener)>);

/// Why the encryption of a connection cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionSetupError {
    /// One end requires encryption, and the other does not offer it.
    #[error(transparent)]
    OfferMismatch(#[from] PlainTextRejected),
    /// The key exchange failed.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
}

impl EncryptionSetupError {
    /// Whether another attempt can succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Handshake(error) if error.is_retryable())
    }
}

impl ConnectionKeys {
    /// Decides from the two hellos whether to encrypt the connection, and derives the keys if so.
    /// Fails if one end requires encryption and the other does not support it.
    pub async fn negotiate(
        session: Session,
        stream: &mut TcpStream,
        local_hello: &Hello,
        peer_hello: &Hello,
    ) -> Result<Self, EncryptionSetupError> {
        match local_hello
            .encryption_offer
            .negotiate(peer_hello.encryption_offer)?
        {
            true => Self::force_encryption(session, stream).await,
            false => Ok(Self(None)),
        }
    }

    /// Derives keys to encrypt the connection, even if this process is configured not to encrypt.
    pub async fn force_encryption(
        session: Session,
        stream: &mut TcpStream,
    ) -> Result<Self, EncryptionSetupError> {
        Ok(Self(Some(session.encrypt(stream).await?)))
    }

    /// Splits the stream into its sending and receiving sides.
    pub fn split_stream(self, stream: TcpStream) -> (Outbox, FrameReader) {
        let (read_half, write_half) = stream.into_split();
        let (sealer, opener) = self.0.unzip();
        (
            Outbox::new(write_half, sealer),
            FrameReader::new(read_half, opener),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{Frame, FrameKind, Role};
    use std::sync::Arc;
    use tenfour_rdma::{ClusterKey, EncryptionOffer, handshake};
    use tenfour_types::ClusterId;
    use tenfour_types::WireEncryption::{self, Always, Auto, Never};
    use tokio::net::TcpListener;

    type ConnectionEnd = Result<(Outbox, FrameReader), EncryptionSetupError>;

    /// Sets up both ends of a connection, as the client and the listener do. Also returns whether
    /// the connection is encrypted.
    async fn connect_pair(
        initiator_setting: WireEncryption,
        acceptor_setting: WireEncryption,
    ) -> (ConnectionEnd, ConnectionEnd, bool) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client_stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let server_stream = listener.accept().await.unwrap().0;
        let key = ClusterKey::generate();
        let hello = Hello::new(ClusterId([1; 16]), Role::Client);
        let hellos = [
            (&client_stream, initiator_setting),
            (&server_stream, acceptor_setting),
        ]
        .map(|(stream, encryption_setting)| {
            hello.with_encryption_offer(
                EncryptionOffer::for_stream(stream, encryption_setting).unwrap(),
            )
        });
        let encoded_hellos = hellos.each_ref().map(Hello::to_bytes);
        let mut client_stream = client_stream;
        let mut server_stream = server_stream;
        let (client_session, server_session) = tokio::join!(
            handshake::initiate_session(&mut client_stream, &key, &encoded_hellos[0]),
            handshake::accept_session(&mut server_stream, &key, &encoded_hellos[1]),
        );
        let negotiate = async |session: Session, stream: &mut TcpStream, local_hello: &Hello| {
            let peer_hello = local_hello
                .decode_and_check_peer(session.peer_hello())
                .unwrap();
            ConnectionKeys::negotiate(session, stream, local_hello, &peer_hello).await
        };
        let (client_keys, server_keys) = tokio::join!(
            negotiate(client_session.unwrap(), &mut client_stream, &hellos[0]),
            negotiate(server_session.unwrap(), &mut server_stream, &hellos[1]),
        );
        let is_encrypted = client_keys.as_ref().is_ok_and(|keys| keys.0.is_some());
        (
            client_keys.map(|keys| keys.split_stream(client_stream)),
            server_keys.map(|keys| keys.split_stream(server_stream)),
            is_encrypted,
        )
    }

    #[tokio::test]
    async fn frames_arrive_with_any_negotiated_encryption() {
        for (initiator_setting, acceptor_setting, expects_encryption) in [
            (Always, Auto, true),
            (Auto, Always, true),
            (Auto, Auto, false),
            (Never, Auto, false),
        ] {
            let (client, server, is_encrypted) =
                connect_pair(initiator_setting, acceptor_setting).await;
            assert_eq!(
                is_encrypted, expects_encryption,
                "{initiator_setting}, {acceptor_setting}"
            );
            let (client_outbox, mut client_reader) = client.unwrap();
            let (server_outbox, mut server_reader) = server.unwrap();
            let outboxes = [client_outbox, server_outbox].map(Arc::new);
            for outbox in &outboxes {
                let writer_outbox = Arc::clone(outbox);
                tokio::spawn(async move { writer_outbox.run_writer().await });
                // Fill the socket buffer, so that encrypted records are split across writes.
                for request_id in 0..20u64 {
                    let body = vec![request_id as u8; 1 + request_id as usize * 50_000];
                    assert!(outbox.enqueue(|out| Frame::write(
                        out,
                        request_id,
                        FrameKind::Success,
                        3,
                        &body
                    )));
                    if request_id % 3 == 0 {
                        outbox.try_flush();
                    } else {
                        outbox.schedule_flush();
                    }
                }
            }
            for frame_reader in [&mut server_reader, &mut client_reader] {
                for request_id in 0..20u64 {
                    let frame = frame_reader
                        .next()
                        .await
                        .unwrap()
                        .expect("the connection closed before all frames arrived");
                    let body: Vec<u8> = frame.decode().expect("failed to decode the frame's body");
                    assert!(
                        frame.request_id == request_id
                            && body == vec![request_id as u8; 1 + request_id as usize * 50_000]
                    );
                }
            }
            outboxes.iter().for_each(|outbox| outbox.close());
        }
    }

    #[tokio::test]
    async fn both_ends_report_encryption_mismatch() {
        for (initiator_setting, acceptor_setting) in [(Always, Never), (Never, Always)] {
            let (client, server, _) = connect_pair(initiator_setting, acceptor_setting).await;
            for error in [client.err(), server.err()] {
                assert!(
                    error.is_some_and(|error| error
                        .to_string()
                        .contains("supports only plain text"))
                );
            }
        }
    }
}

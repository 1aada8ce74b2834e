//! Mutual authentication with the cluster key, before the first request on a stream. The key is
//! never sent.
//!
//! ```text
//! initiator → acceptor   magic, nonce, hello
//! acceptor  → initiator  magic, nonce, hello, MAC("acceptor", transcript)
//! initiator → acceptor   MAC("initiator", transcript)
//! ```
//!
//! A hello is a short payload chosen by the caller. Hellos are authenticated but not secret. Anyone
//! who can reach the port sees the acceptor's hello.
//!
//! The transcript consists of both nonces and both hellos. Each MAC, also called a *proof*, is a
//! BLAKE3 hash of the transcript and the sender's role, keyed with the cluster key. Fresh nonces
//! prevent replay, and the role prevents reflection.
//!
//! The two ends can then encrypt the rest of the stream ([`Session::encrypt`]). They use TLS 1.3 if
//! both have set `SUPPORTS_TLS_FLAG` in their nonces. Otherwise they use the legacy key exchange,
//! in which the nonces serve as X25519 public keys. The handshake does not decide whether to
//! encrypt. Callers negotiate that in their own authenticated messages.
//!
//! The handshake has no timeout of its own, so the caller must set one. This crate's own
//! connections use 5 s.

pub(crate) mod key;
pub(crate) mod unauthenticated_peers;

use crate::wire::legacy::{EphemeralKeyPair, PUBLIC_KEY_BYTES};
use crate::wire::payload::PayloadCipher;
use crate::wire::stream::{KeyExchangeResult, Opener, Sealer, StreamCiphers};
use crate::wire::tls::TlsSession;
use crate::wire::{ConnectionEncryption, EncryptionOffer};
use aws_lc_rs::error::Unspecified;
use key::ClusterKey;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_types::Scaled;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// Maximum size of a hello, in bytes.
pub const HELLO_BYTES_MAX: usize = 256;

const MAGIC: [u8; 8] = *b"10-4 v1\n";
const NONCE_BYTES: usize = PUBLIC_KEY_BYTES;
const FIRST_MESSAGE_HEADER_BYTES: usize = MAGIC.len() + NONCE_BYTES + 2;
/// Flag in the last byte of a nonce, set if the sender supports TLS.
///
/// The flag is compatible with the two tenfour releases that predate it:
///
/// - The release at commit be64bb09 uses an X25519 public key as its nonce, so it never sets this
///   bit. It also ignores the bit in a peer's nonce (RFC 7748, section 5).
/// - The release at commit d270f17 uses a random nonce, so it may set the bit by chance. That is
///   harmless, since that release never encrypts.
const SUPPORTS_TLS_FLAG: u8 = 0x80;
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const KEY_DERIVATION_CONTEXT: &str = "tenfour handshake v1";

static USES_LEGACY_ENCRYPTION: AtomicBool = AtomicBool::new(false);

/// Selects the legacy (pre-TLS) encryption format for all later handshakes of this process.
/// `tenfour bench fabric` uses this to compare that format with TLS. Both ends must have the same
/// setting.
pub fn use_legacy_records(is_legacy: bool) {
    USES_LEGACY_ENCRYPTION.store(is_legacy, Ordering::Relaxed);
}

/// Why the handshake failed.
#[derive(Debug, Error)]
pub enum HandshakeError {
    /// Reading from or writing to the stream failed. This also happens when the peer rejects this
    /// end's MAC and disconnects.
    #[error(
        "connection lost during the handshake ({0}): the peer stopped, the network failed, or the \
         peer has another cluster key or id"
    )]
    Io(#[from] io::Error),
    /// The peer uses another protocol or version.
    #[error("handshake failed: the peer uses another protocol or protocol version")]
    Protocol,
    /// The peer has a different cluster key.
    #[error("the peer does not have this cluster's key")]
    WrongKey,
    /// The hello to send is longer than [`HELLO_BYTES_MAX`].
    #[error("the handshake's hello message exceeds 256 bytes")]
    HelloTooLong,
}

impl HandshakeError {
    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Io(_))
    }
}

/// Runs the handshake as the connecting side, and returns the acceptor's hello.
pub async fn initiate<S>(
    stream: &mut S,
    key: &ClusterKey,
    hello: &[u8],
) -> Result<Vec<u8>, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    Ok(initiate_session(stream, key, hello).await?.peer_hello)
}

/// Runs the handshake as the accepting side, and returns the initiator's hello.
pub async fn accept<S>(
    stream: &mut S,
    key: &ClusterKey,
    hello: &[u8],
) -> Result<Vec<u8>, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    Ok(accept_session(stream, key, hello).await?.peer_hello)
}

/// The result of a handshake: the peer's hello, and a session key unique to this connection.
pub struct Session {
    pub(crate) peer_hello: Vec<u8>,
    pub(crate) key: ClusterKey,
    ephemeral_key: EphemeralKeyPair,
    peer_nonce: [u8; NONCE_BYTES],
    is_initiator: bool,
}

impl Session {
    /// Returns the peer's authenticated hello.
    pub fn peer_hello(&self) -> &[u8] {
        &self.peer_hello
    }

    /// Exchanges keys over `stream`, and returns the cipher for sending (`Sealer`) and the cipher
    /// for receiving (`Opener`). Both ends must have agreed to encrypt everything that follows.
    /// They must call this at the same point of the stream.
    pub async fn encrypt<S>(self, stream: &mut S) -> Result<(Sealer, Opener), HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let StreamCiphers { sealer, opener, .. } = self.into_stream_ciphers(stream).await?;
        Ok((sealer, opener))
    }

    pub(crate) async fn into_stream_ciphers<S>(
        self,
        stream: &mut S,
    ) -> Result<StreamCiphers, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let is_initiator = self.is_initiator;
        self.exchange_keys(stream)
            .await?
            .into_stream_ciphers(is_initiator)
            .map_err(|_| HandshakeError::Protocol)
    }

    /// Returns the encryption state of a shared-memory (`shm`) or RDMA (`verbs`) connection.
    /// `local_offer` is this end's encryption preference. If `should_encrypt` is set, exchanges
    /// keys over `stream` and derives the cipher for the connection's payloads.
    pub(crate) async fn into_encryption_state<S>(
        self,
        stream: &mut S,
        local_offer: EncryptionOffer,
        should_encrypt: bool,
    ) -> Result<ConnectionEncryption, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let prefers_encryption = local_offer >= EncryptionOffer::Preferred;
        if !should_encrypt {
            return Ok(ConnectionEncryption {
                prefers_encryption,
                ..ConnectionEncryption::default()
            });
        }
        let is_initiator = self.is_initiator;
        let exchange_result = self.exchange_keys(stream).await?;
        let payload_cipher = PayloadCipher::derive(exchange_result.secret(), is_initiator)
            .map_err(|_| HandshakeError::Protocol)?;
        let channel_binding = exchange_result
            .secret()
            .derive_bytes("binding")
            .map_err(|_| HandshakeError::Protocol)?;
        Ok(ConnectionEncryption {
            channel_binding: Some(channel_binding),
            prefers_encryption,
            payload_cipher: Some(payload_cipher),
        })
    }

    /// Runs a TLS handshake if the peer's nonce has `SUPPORTS_TLS_FLAG`, and the legacy key
    /// exchange otherwise. The nonce is authenticated, so an attacker cannot clear the flag. A TLS
    /// failure never falls back to the legacy exchange.
    async fn exchange_keys<S>(self, stream: &mut S) -> Result<KeyExchangeResult, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        if self.peer_nonce[NONCE_BYTES - 1] & SUPPORTS_TLS_FLAG == 0 {
            let secret = self
                .ephemeral_key
                .derive_shared_secret(&self.peer_nonce, self.key.expose_secret());
            return Ok(KeyExchangeResult::Legacy(Box::new(
                secret.map_err(|_| HandshakeError::Protocol)?,
            )));
        }
        // Box the future, since rustls's state would otherwise add kilobytes to every caller's
        // future.
        let tls_handshake = Box::pin(TlsSession::establish(
            stream,
            self.key.expose_secret(),
            self.is_initiator,
        ));
        let tls_session = timeout(TLS_HANDSHAKE_TIMEOUT.scaled(), tls_handshake)
            .await
            .map_err(io::Error::from)??;
        Ok(KeyExchangeResult::Tls(Box::new(
            tls_session.ok_or(HandshakeError::WrongKey)?,
        )))
    }
}

/// Like [`initiate`], but returns a session that can encrypt the rest of the stream.
pub async fn initiate_session<S>(
    stream: &mut S,
    key: &ClusterKey,
    hello: &[u8],
) -> Result<Session, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (local_message, ephemeral_key) = build_first_message(hello)?;
    stream.write_all(&local_message).await?;
    let (peer_message, peer_hello) = read_first_message(stream).await?;
    let secrets = HandshakeSecrets::new(key, &local_message, &peer_message);
    let mut peer_proof = [0; 32];
    stream.read_exact(&mut peer_proof).await?;
    if blake3::Hash::from_bytes(peer_proof) != secrets.mac_for_label("acceptor") {
        return Err(HandshakeError::WrongKey);
    }
    stream
        .write_all(secrets.mac_for_label("initiator").as_bytes())
        .await?;
    let peer_nonce = extract_nonce(&peer_message)?;
    Ok(Session {
        peer_hello,
        key: secrets.session_key(),
        ephemeral_key,
        peer_nonce,
        is_initiator: true,
    })
}

/// Like [`accept`], but returns a session that can encrypt the rest of the stream.
pub async fn accept_session<S>(
    stream: &mut S,
    key: &ClusterKey,
    hello: &[u8],
) -> Result<Session, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    accept_session_with_key_selector(stream, |_| key.clone(), hello).await
}

/// Like [`accept_session`], but `select_key` chooses the key based on the peer's hello.
pub async fn accept_session_with_key_selector<S>(
    stream: &mut S,
    select_key: impl FnOnce(&[u8]) -> ClusterKey,
    hello: &[u8],
) -> Result<Session, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut local_message, ephemeral_key) = build_first_message(hello)?;
    let (peer_message, peer_hello) = read_first_message(stream).await?;
    let secrets = HandshakeSecrets::new(&select_key(&peer_hello), &peer_message, &local_message);
    local_message.extend_from_slice(secrets.mac_for_label("acceptor").as_bytes());
    stream.write_all(&local_message).await?;
    let mut peer_proof = [0; 32];
    stream.read_exact(&mut peer_proof).await?;
    if blake3::Hash::from_bytes(peer_proof) != secrets.mac_for_label("initiator") {
        return Err(HandshakeError::WrongKey);
    }
    let peer_nonce = extract_nonce(&peer_message)?;
    Ok(Session {
        peer_hello,
        key: secrets.session_key(),
        ephemeral_key,
        peer_nonce,
        is_initiator: false,
    })
}

fn extract_nonce(first_message: &[u8]) -> Result<[u8; NONCE_BYTES], HandshakeError> {
    let nonce = first_message
        .get(MAGIC.len()..)
        .and_then(|rest| rest.first_chunk());
    nonce.copied().ok_or(HandshakeError::Protocol)
}

fn build_first_message(hello: &[u8]) -> Result<(Vec<u8>, EphemeralKeyPair), HandshakeError> {
    if hello.len() > HELLO_BYTES_MAX {
        return Err(HandshakeError::HelloTooLong);
    }
    let mut first_message = Vec::with_capacity(FIRST_MESSAGE_HEADER_BYTES + hello.len() + 32);
    first_message.extend_from_slice(&MAGIC);
    let rng_error =
        |_: Unspecified| io::Error::other("failed to get random bytes from the operating system");
    let ephemeral_key = EphemeralKeyPair::generate().map_err(rng_error)?;
    first_message.extend_from_slice(&ephemeral_key.public_key);
    if !USES_LEGACY_ENCRYPTION.load(Ordering::Relaxed) {
        first_message[MAGIC.len() + NONCE_BYTES - 1] |= SUPPORTS_TLS_FLAG;
    }
    first_message.extend_from_slice(&(hello.len() as u16).to_le_bytes());
    first_message.extend_from_slice(hello);
    Ok((first_message, ephemeral_key))
}

/// Reads the peer's first message. Returns all its bytes, and the hello within it.
pub(crate) async fn read_first_message<S: AsyncRead + Unpin>(
    stream: &mut S,
) -> Result<(Vec<u8>, Vec<u8>), HandshakeError> {
    let mut header = [0; FIRST_MESSAGE_HEADER_BYTES];
    stream.read_exact(&mut header).await?;
    if !header.starts_with(&MAGIC) {
        return Err(HandshakeError::Protocol);
    }
    let [.., len_low, len_high] = header;
    let hello_len = usize::from(u16::from_le_bytes([len_low, len_high]));
    if hello_len > HELLO_BYTES_MAX {
        return Err(HandshakeError::Protocol);
    }
    let mut hello = vec![0; hello_len];
    stream.read_exact(&mut hello).await?;
    Ok(([&header[..], &hello].concat(), hello))
}

struct HandshakeSecrets {
    cluster_key: ClusterKey,
    transcript_hash: blake3::Hash,
}

impl HandshakeSecrets {
    fn new(cluster_key: &ClusterKey, initiator_message: &[u8], acceptor_message: &[u8]) -> Self {
        // Each message contains its own length, so the concatenation is unambiguous.
        let transcript_hash = blake3::Hasher::new_derive_key(KEY_DERIVATION_CONTEXT)
            .update(initiator_message)
            .update(acceptor_message)
            .finalize();
        Self {
            cluster_key: cluster_key.clone(),
            transcript_hash,
        }
    }

    fn mac_for_label(&self, label: &str) -> blake3::Hash {
        blake3::Hasher::new_keyed(self.cluster_key.expose_secret())
            .update(self.transcript_hash.as_bytes())
            .update(label.as_bytes())
            .finalize()
    }

    fn session_key(&self) -> ClusterKey {
        ClusterKey::from_bytes(*self.mac_for_label("session").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::assert_documented;
    use tokio::io::{DuplexStream, duplex};

    /// The test vectors use the well-known `PUBLIC_HANDSHAKE_KEY`. External clients use it instead
    /// of the cluster key when they connect to a gateway.
    #[test]
    fn handshake_matches_documented_vectors() {
        let first_message_with_nonce = |nonce_byte: u8| {
            let (mut first_message, _) = build_first_message(b"fabric").unwrap();
            first_message[MAGIC.len()..MAGIC.len() + NONCE_BYTES].fill(nonce_byte);
            first_message
        };
        let initiator_message = first_message_with_nonce(1);
        let acceptor_message = first_message_with_nonce(2);
        let key = ClusterKey::from_bytes(tenfour_types::native::PUBLIC_HANDSHAKE_KEY);
        let secrets = HandshakeSecrets::new(&key, &initiator_message, &acceptor_message);
        assert_documented(&[
            ("initiator's opening", &initiator_message),
            ("acceptor's opening", &acceptor_message),
            ("transcript", secrets.transcript_hash.as_bytes()),
            ("acceptor", secrets.mac_for_label("acceptor").as_bytes()),
            ("initiator", secrets.mac_for_label("initiator").as_bytes()),
            ("session", secrets.session_key().expose_secret()),
        ]);
    }

    #[tokio::test]
    async fn both_ends_get_hello_and_same_session_key() {
        let key = ClusterKey::generate();
        let (mut initiator_stream, mut acceptor_stream) = duplex(4096);
        let (initiator_session, acceptor_session) = tokio::join!(
            initiate_session(&mut initiator_stream, &key, b"from the left"),
            accept_session(&mut acceptor_stream, &key, &[9; HELLO_BYTES_MAX]),
        );
        let initiator_session = initiator_session.unwrap();
        let acceptor_session = acceptor_session.unwrap();
        assert_eq!(initiator_session.peer_hello, [9; HELLO_BYTES_MAX]);
        assert_eq!(acceptor_session.peer_hello, b"from the left");
        assert_eq!(
            initiator_session.key.expose_secret(),
            acceptor_session.key.expose_secret()
        );
        assert_ne!(initiator_session.key.expose_secret(), key.expose_secret());
        let (initiator_ciphers, acceptor_ciphers) = tokio::try_join!(
            initiator_session.into_stream_ciphers(&mut initiator_stream),
            acceptor_session.into_stream_ciphers(&mut acceptor_stream)
        )
        .unwrap();
        assert_eq!(
            initiator_ciphers.channel_binding,
            acceptor_ciphers.channel_binding
        );
        let mut sealer = initiator_ciphers.sealer;
        let mut opener = acceptor_ciphers.opener;
        let mut record = Vec::new();
        sealer.seal([&b"only for the right"[..]], usize::MAX, &mut record);
        assert!(
            record.starts_with(&[23, 3, 3]),
            "expected a TLS application data record"
        );
        let mut plaintext = [0; 18];
        let read_result = opener.read(&mut plaintext, |buffer| {
            buffer[..record.len()].copy_from_slice(&record);
            Ok(record.len())
        });
        assert_eq!(
            (read_result.unwrap(), &plaintext),
            (18, b"only for the right")
        );
    }

    /// Runs the handshake like the pre-TLS release at commit be64bb09, which neither sets nor reads
    /// the TLS flag.
    async fn run_legacy_handshake(
        stream: &mut DuplexStream,
        key: &ClusterKey,
        is_initiator: bool,
    ) -> StreamCiphers {
        let ephemeral_key = EphemeralKeyPair::generate().unwrap();
        let local_message = [&MAGIC[..], &ephemeral_key.public_key, &[0, 0]].concat();
        stream.write_all(&local_message).await.unwrap();
        let peer_message = read_first_message(stream).await.unwrap().0;
        let (secrets, role) = match is_initiator {
            true => (
                HandshakeSecrets::new(key, &local_message, &peer_message),
                "initiator",
            ),
            false => (
                HandshakeSecrets::new(key, &peer_message, &local_message),
                "acceptor",
            ),
        };
        stream
            .write_all(secrets.mac_for_label(role).as_bytes())
            .await
            .unwrap();
        stream.read_exact(&mut [0; 32]).await.unwrap();
        let secret = ephemeral_key
            .derive_shared_secret(
                &extract_nonce(&peer_message).unwrap(),
                secrets.session_key().expose_secret(),
            )
            .unwrap();
        KeyExchangeResult::Legacy(Box::new(secret))
            .into_stream_ciphers(is_initiator)
            .unwrap()
    }

    #[tokio::test]
    async fn peer_without_tls_gets_legacy_encryption_in_either_role() {
        let key = ClusterKey::generate();
        for is_initiator in [true, false] {
            let (mut current_release_stream, mut legacy_stream) = duplex(4096);
            let current_release_handshake = async {
                let session = match is_initiator {
                    true => initiate_session(&mut current_release_stream, &key, b"").await,
                    false => accept_session(&mut current_release_stream, &key, b"").await,
                };
                session
                    .unwrap()
                    .into_stream_ciphers(&mut current_release_stream)
                    .await
                    .unwrap()
            };
            let (current_release_ciphers, legacy_ciphers) = tokio::join!(
                current_release_handshake,
                run_legacy_handshake(&mut legacy_stream, &key, !is_initiator)
            );
            assert_eq!(
                current_release_ciphers.channel_binding,
                legacy_ciphers.channel_binding
            );
            for (mut sealer, mut opener) in [
                (current_release_ciphers.sealer, legacy_ciphers.opener),
                (legacy_ciphers.sealer, current_release_ciphers.opener),
            ] {
                let mut record = Vec::new();
                let mut plaintext = [0; 4];
                sealer.seal([&b"10-4"[..]], usize::MAX, &mut record);
                assert!(record.starts_with(&4u32.to_le_bytes()));
                opener
                    .read(&mut plaintext, |buffer| {
                        io::Read::read(&mut &record[..], buffer)
                    })
                    .unwrap();
                assert_eq!(&plaintext, b"10-4");
            }
        }
    }

    #[tokio::test]
    async fn clearing_the_tls_flag_in_transit_fails_the_handshake() {
        let key = ClusterKey::generate();
        for flags_to_clear in [
            [SUPPORTS_TLS_FLAG, 0],
            [0, SUPPORTS_TLS_FLAG],
            [SUPPORTS_TLS_FLAG; 2],
        ] {
            let (mut initiator_stream, mut relay_to_initiator) = duplex(4096);
            let (mut relay_to_acceptor, mut acceptor_stream) = duplex(4096);
            let relay = async move {
                let mut initiator_bytes = [0; FIRST_MESSAGE_HEADER_BYTES];
                let mut acceptor_bytes = [0; FIRST_MESSAGE_HEADER_BYTES + 32];
                relay_to_initiator
                    .read_exact(&mut initiator_bytes)
                    .await
                    .unwrap();
                initiator_bytes[FIRST_MESSAGE_HEADER_BYTES - 3] &= !flags_to_clear[0];
                relay_to_acceptor.write_all(&initiator_bytes).await.unwrap();
                relay_to_acceptor
                    .read_exact(&mut acceptor_bytes)
                    .await
                    .unwrap();
                acceptor_bytes[FIRST_MESSAGE_HEADER_BYTES - 3] &= !flags_to_clear[1];
                relay_to_initiator.write_all(&acceptor_bytes).await.unwrap();
            };
            let results = tokio::join!(
                initiate(&mut initiator_stream, &key, b""),
                accept(&mut acceptor_stream, &key, b""),
                relay
            );
            assert!(
                matches!(results, (Err(HandshakeError::WrongKey), Err(_), ())),
                "the handshake must fail when a relay clears the flags {flags_to_clear:?}"
            );
        }
    }

    /// External clients connect to a gateway with a well-known key, so a man in the middle can
    /// complete a handshake with each end. However, each connection has its own channel binding, a
    /// value derived from that connection's keys. The client's login includes its channel binding,
    /// so the gateway detects the mismatch and rejects the login.
    #[tokio::test]
    async fn man_in_the_middle_with_the_key_causes_different_channel_bindings() {
        let key = &ClusterKey::from_bytes(tenfour_types::native::PUBLIC_HANDSHAKE_KEY);
        let (client_stream, relay_to_client) = duplex(4096);
        let (relay_to_gateway, gateway_stream) = duplex(4096);
        let establish_binding = |mut stream: DuplexStream, is_initiator| async move {
            let session = match is_initiator {
                true => initiate_session(&mut stream, key, b"").await,
                false => accept_session(&mut stream, key, b"").await,
            };
            session
                .unwrap()
                .into_stream_ciphers(&mut stream)
                .await
                .unwrap()
                .channel_binding
        };
        let (client_binding, _, _, gateway_binding) = tokio::join!(
            establish_binding(client_stream, true),
            establish_binding(relay_to_client, false),
            establish_binding(relay_to_gateway, true),
            establish_binding(gateway_stream, false)
        );
        assert_ne!(client_binding, gateway_binding);
    }

    #[tokio::test]
    async fn wrong_key_fails_on_both_ends() {
        let (mut initiator_stream, mut acceptor_stream) = duplex(4096);
        let initiator_future = async {
            let result = initiate(&mut initiator_stream, &ClusterKey::generate(), b"").await;
            drop(initiator_stream);
            result
        };
        let acceptor_key = ClusterKey::generate();
        let (initiator_result, acceptor_result) = tokio::join!(
            initiator_future,
            accept(&mut acceptor_stream, &acceptor_key, b"")
        );
        assert!(matches!(initiator_result, Err(HandshakeError::WrongKey)));
        assert!(acceptor_result.is_err());
    }

    #[tokio::test]
    async fn bogus_proof_is_rejected_and_proofs_depend_on_role_and_transcript() {
        let key = ClusterKey::generate();
        let (mut initiator_stream, mut attacker_stream) = duplex(4096);
        let attack = async {
            // Reflect the initiator's first message back to it, with a bogus proof.
            let mut first_message = [0; FIRST_MESSAGE_HEADER_BYTES];
            attacker_stream
                .read_exact(&mut first_message)
                .await
                .unwrap();
            attacker_stream.write_all(&first_message).await.unwrap();
            attacker_stream.write_all(&[0; 32]).await.unwrap();
        };
        let (result, ()) = tokio::join!(initiate(&mut initiator_stream, &key, b""), attack);
        assert!(matches!(result, Err(HandshakeError::WrongKey)));
        let secrets = HandshakeSecrets::new(&key, b"a", b"b");
        assert_ne!(
            secrets.mac_for_label("initiator"),
            secrets.mac_for_label("acceptor")
        );
        assert_ne!(
            secrets.mac_for_label("initiator"),
            HandshakeSecrets::new(&key, b"a", b"c").mac_for_label("initiator")
        );
    }

    #[tokio::test]
    async fn wrong_protocol_and_oversized_hello_are_rejected() {
        let key = ClusterKey::generate();
        let (mut initiator_stream, mut acceptor_stream) = duplex(4096);
        initiator_stream
            .write_all(b"GET / HTTP/1.1\r\nHost: example.org\r\nUser-Agent: none\r\n")
            .await
            .unwrap();
        assert!(matches!(
            accept(&mut acceptor_stream, &key, b"").await,
            Err(HandshakeError::Protocol)
        ));
        let oversized_hello = [0; HELLO_BYTES_MAX + 1];
        assert!(matches!(
            initiate(&mut initiator_stream, &key, &oversized_hello).await,
            Err(HandshakeError::HelloTooLong)
        ));
        let (mut first_message, _) = build_first_message(b"").unwrap();
        first_message.truncate(FIRST_MESSAGE_HEADER_BYTES - 2);
        first_message.extend_from_slice(&u16::MAX.to_le_bytes());
        let (mut initiator_stream, mut acceptor_stream) = duplex(4096);
        initiator_stream.write_all(&first_message).await.unwrap();
        assert!(matches!(
            accept(&mut acceptor_stream, &key, b"").await,
            Err(HandshakeError::Protocol)
        ));
    }
}

//! TLS 1.3 between two ends that have already proved to each other that they know the cluster key.
//! That earlier handshake also gave them a shared *session key*.
//!
//! The connection's initiator is the TLS client. The acceptor presents an ephemeral raw public key
//! (RFC 7250), which does not prove the acceptor's identity. Instead, each end authenticates itself
//! with a *confirmation*, sent as its first application data. The confirmation is a MAC, keyed with
//! the session key, over keying material that is exported from the TLS session.
//!
//! A man in the middle lacks the session key, so it cannot compute a confirmation. It cannot
//! forward one either, because it has a different TLS session with each end.

use super::keys::SharedSecret;
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};
use aws_lc_rs::signature::Ed25519KeyPair;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384;
use rustls::crypto::aws_lc_rs::{default_provider, sign::any_eddsa_type};
use rustls::crypto::{CryptoProvider, GetRandomFailed, SecureRandom, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, ServerConfig,
    ServerConnection, SignatureScheme,
};
use std::io::{self, BufRead, IoSlice, Read, Write};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use zeroize::Zeroizing;

const EXPORTER_LABEL: &[u8] = b"EXPORTER-tenfour-v1";
const TLS_RECORD_HEADER_BYTES: usize = 5;
/// Maximum plaintext length of a TLS record.
const PLAINTEXT_BYTES_MAX: usize = 16 << 10;
/// Size of one read from the stream. It fits eight full TLS records, each with 22 bytes of
/// overhead. rustls itself would read only 4 KiB per system call.
const RECEIVE_BUFFER_BYTES: usize = 8 * (PLAINTEXT_BYTES_MAX + 22);

/// A TLS session whose peer has been authenticated by its confirmation.
pub(crate) struct TlsSession {
    connection: Connection,
    /// The secret exported from the TLS session. It is used to derive the keys that encrypt
    /// one-sided RDMA WRITEs. It also yields the channel binding, a value that ties client logins
    /// to this connection.
    pub(crate) secret: SharedSecret,
}

impl TlsSession {
    /// Runs the TLS handshake, and exchanges confirmations. Returns `None` if the peer's
    /// confirmation is wrong.
    ///
    /// Reads nothing past the peer's confirmation, so the caller can go on using the stream, with
    /// or without TLS.
    pub(crate) async fn establish<S>(
        stream: &mut S,
        session_key: &[u8; 32],
        is_initiator: bool,
    ) -> io::Result<Option<Self>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut connection = if is_initiator {
            new_client_connection()
        } else {
            new_server_connection()
        }
        .map_err(io::Error::other)?;
        connection.set_buffer_limit(None);
        while connection.is_handshaking() {
            send_pending_records(&mut connection, stream).await?;
            receive_record(&mut connection, stream).await?;
        }
        let keying_material = connection.export_keying_material(
            Zeroizing::new([0; 32]),
            EXPORTER_LABEL,
            Some(session_key),
        );
        let secret = SharedSecret(Prk::new_less_safe(
            HKDF_SHA256,
            &*keying_material.map_err(io::Error::other)?,
        ));
        let compute_confirmation = |for_initiator| {
            let label = if for_initiator {
                "initiator confirms"
            } else {
                "acceptor confirms"
            };
            secret
                .derive_bytes(label)
                .map(|value| blake3::keyed_hash(session_key, &value))
                .map_err(io::Error::other)
        };
        connection
            .writer()
            .write_all(compute_confirmation(is_initiator)?.as_bytes())?;
        send_pending_records(&mut connection, stream).await?;
        receive_record(&mut connection, stream).await?;
        let mut peer_confirmation = [0; 32];
        let has_full_confirmation = connection
            .reader()
            .read_exact(&mut peer_confirmation)
            .is_ok();
        // `blake3::Hash` compares in constant time.
        let is_confirmed = has_full_confirmation
            && compute_confirmation(!is_initiator)? == blake3::Hash::from_bytes(peer_confirmation);
        Ok(is_confirmed.then_some(Self { connection, secret }))
    }

    /// Splits the session into an encryptor for outgoing data and a decryptor for incoming data.
    /// They share the TLS connection through a mutex. Each holds the lock for one record at a time.
    pub(crate) fn split(self) -> (TlsSealer, TlsOpener) {
        let connection = Arc::new(Mutex::new(self.connection));
        let buffer = vec![0; RECEIVE_BUFFER_BYTES].into_boxed_slice();
        (
            TlsSealer(connection.clone()),
            TlsOpener {
                connection,
                buffer,
                unprocessed_range: 0..0,
            },
        )
    }
}

async fn send_pending_records(
    connection: &mut Connection,
    stream: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut records = Vec::new();
    drain_pending_records_into(connection, &mut records);
    stream.write_all(&records).await
}

fn drain_pending_records_into(connection: &mut Connection, out: &mut Vec<u8>) {
    // Writing to a vector cannot fail.
    while connection.wants_write() && connection.write_tls(out).is_ok() {}
}

async fn receive_record(
    connection: &mut Connection,
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<()> {
    let mut record = vec![0; TLS_RECORD_HEADER_BYTES];
    stream.read_exact(&mut record).await?;
    record.resize(
        TLS_RECORD_HEADER_BYTES + usize::from(u16::from_be_bytes([record[3], record[4]])),
        0,
    );
    stream
        .read_exact(&mut record[TLS_RECORD_HEADER_BYTES..])
        .await?;
    let mut unprocessed_bytes = &record[..];
    while !unprocessed_bytes.is_empty() {
        unprocessed_bytes =
            &unprocessed_bytes[feed_records_to_rustls(connection, unprocessed_bytes)?..];
    }
    Ok(())
}

/// Passes `records` to rustls, and returns the number of bytes that rustls accepted.
fn feed_records_to_rustls(connection: &mut Connection, mut records: &[u8]) -> io::Result<usize> {
    let accepted_len = connection.read_tls(&mut records)?;
    connection
        .process_new_packets()
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    // Accepting no bytes means that the peer has sent a close_notify alert.
    if accepted_len == 0 {
        Err(io::ErrorKind::UnexpectedEof.into())
    } else {
        Ok(accepted_len)
    }
}

pub(crate) struct TlsSealer(Arc<Mutex<Connection>>);

impl TlsSealer {
    /// See [`super::stream::Sealer::seal`]. Also appends to `out` any TLS key update messages that
    /// rustls has queued.
    pub(crate) fn seal<'a>(
        &mut self,
        parts: impl IntoIterator<Item = &'a [u8]>,
        input_limit_bytes: usize,
        out: &mut Vec<u8>,
    ) -> usize {
        let mut parts = parts.into_iter();
        let mut part = &[][..];
        let mut consumed_bytes = 0;
        let mut record_slices = Vec::new();
        while consumed_bytes < input_limit_bytes {
            record_slices.clear();
            let mut remaining_capacity = PLAINTEXT_BYTES_MAX;
            while remaining_capacity > 0 {
                if part.is_empty() {
                    let Some(next_part) = parts.next() else { break };
                    part = next_part;
                }
                let (head, tail) = part.split_at(part.len().min(remaining_capacity));
                record_slices.push(IoSlice::new(head));
                (part, remaining_capacity) = (tail, remaining_capacity - head.len());
            }
            if remaining_capacity == PLAINTEXT_BYTES_MAX {
                break;
            }
            let mut connection = self.0.lock();
            // This write fails only after a fatal TLS error, which `TlsOpener` has already
            // reported. The data is then discarded, as on a broken socket, and only the TLS alert
            // for that error is appended to `out`.
            let _ = connection.writer().write_vectored(&record_slices);
            drain_pending_records_into(&mut connection, out);
            consumed_bytes += PLAINTEXT_BYTES_MAX - remaining_capacity;
        }
        consumed_bytes
    }
}

pub(crate) struct TlsOpener {
    connection: Arc<Mutex<Connection>>,
    buffer: Box<[u8]>,
    /// The part of `buffer` that rustls has not seen yet.
    unprocessed_range: Range<usize>,
}

impl TlsOpener {
    /// See [`super::stream::Opener::read_with`].
    pub(crate) fn read_with(
        &mut self,
        mut read_ciphertext: impl FnMut(&mut [u8]) -> io::Result<usize>,
        consume_plaintext: impl FnOnce(&[u8]) -> usize,
    ) -> io::Result<usize> {
        loop {
            let mut connection = self.connection.lock();
            loop {
                let mut reader = connection.reader();
                match reader.fill_buf() {
                    Ok(plaintext) => {
                        let consumed_len = consume_plaintext(plaintext);
                        reader.consume(consumed_len);
                        return Ok(consumed_len);
                    }
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                    Err(_) if self.unprocessed_range.is_empty() => break,
                    Err(_) => {
                        self.unprocessed_range.start += feed_records_to_rustls(
                            &mut connection,
                            &self.buffer[self.unprocessed_range.clone()],
                        )?;
                    }
                }
            }
            drop(connection);
            self.unprocessed_range = 0..read_ciphertext(&mut self.buffer)?;
            // Accept end of stream without a close_notify alert. The higher-level protocols frame
            // their messages, so they detect truncation themselves.
            if self.unprocessed_range.is_empty() {
                return Ok(0);
            }
        }
    }
}

fn crypto_provider() -> Arc<CryptoProvider> {
    let cipher_suites = vec![TLS13_AES_256_GCM_SHA384];
    Arc::new(CryptoProvider {
        cipher_suites,
        secure_random: &KernelRandom,
        ..default_provider()
    })
}

fn new_client_connection() -> Result<Connection, rustls::Error> {
    let provider = crypto_provider();
    let verifier = Arc::new(AnyRawKeyVerifier(
        provider.signature_verification_algorithms,
    ));
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    // The server name is not checked, so pass a dummy IP address. Unlike a host name, it causes no
    // SNI extension to be sent.
    Ok(ClientConnection::new(Arc::new(config), Ipv4Addr::UNSPECIFIED.into())?.into())
}

fn new_server_connection() -> Result<Connection, rustls::Error> {
    let certified_key = generate_ephemeral_key()
        .ok_or_else(|| rustls::Error::General("failed to generate an ephemeral TLS key".into()))?;
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::new(
            certified_key,
        ))));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(ServerConnection::new(Arc::new(config))?.into())
}

/// Generates an Ed25519 key. Its signatures have a fixed length, so the handshake messages have the
/// same size in every run. The deterministic cluster simulator, which tests use, relies on that.
fn generate_ephemeral_key() -> Option<CertifiedKey> {
    let mut seed = Zeroizing::new([0; 32]);
    getrandom::fill(&mut *seed).ok()?;
    let pkcs8 = Ed25519KeyPair::from_seed_unchecked(&*seed)
        .ok()?
        .to_pkcs8v1()
        .ok()?;
    let signing_key = any_eddsa_type(&pkcs8.as_ref().into()).ok()?;
    let public_key = CertificateDer::from(signing_key.public_key()?.to_vec());
    Some(CertifiedKey::new(vec![public_key], signing_key))
}

/// A random number source that uses `getrandom(2)`, so that the deterministic simulator can control
/// it. rustls uses these numbers to shuffle the order of TLS extensions.
#[derive(Debug)]
struct KernelRandom;

impl SecureRandom for KernelRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        getrandom::fill(bytes).map_err(|_| GetRandomFailed)
    }
}

/// Accepts any public key, provided that the handshake signature matches it. The peer is
/// authenticated later, by its confirmation.
#[derive(Debug)]
struct AnyRawKeyVerifier(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyRawKeyVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature_with_raw_key(
            message,
            &key.as_ref().into(),
            signature,
            &self.0,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rustls::{NamedGroup, ProtocolVersion};
    use tokio::io::duplex;

    fn establish_both_ends(
        initiator_key_byte: u8,
        acceptor_key_byte: u8,
    ) -> (Option<TlsSession>, Option<TlsSession>) {
        let (mut initiator_stream, mut acceptor_stream) = duplex(1 << 16);
        let session_keys = ([initiator_key_byte; 32], [acceptor_key_byte; 32]);
        let handshakes = async {
            tokio::try_join!(
                TlsSession::establish(&mut initiator_stream, &session_keys.0, true),
                TlsSession::establish(&mut acceptor_stream, &session_keys.1, false)
            )
        };
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(handshakes)
            .unwrap()
    }

    fn connect_and_split_ends() -> [(TlsSealer, TlsOpener); 2] {
        let (initiator, acceptor) = establish_both_ends(1, 1);
        [initiator, acceptor].map(|end| end.unwrap().split())
    }

    /// Decrypts `records`, which arrive in reads of at most `max_read_bytes` bytes.
    fn decrypt_records(
        opener: &mut TlsOpener,
        mut records: &[u8],
        max_read_bytes: usize,
    ) -> io::Result<Vec<u8>> {
        let mut all_plaintext = Vec::new();
        loop {
            let read_ciphertext =
                |buf: &mut [u8]| Read::take(&mut records, max_read_bytes as u64).read(buf);
            if opener.read_with(read_ciphertext, |plaintext| {
                Write::write(&mut all_plaintext, plaintext).unwrap()
            })? == 0
            {
                return Ok(all_plaintext);
            }
        }
    }

    #[test]
    fn negotiates_tls_1_3_with_post_quantum_key_exchange() {
        let (Some(initiator), Some(acceptor)) = establish_both_ends(1, 1) else {
            panic!("both ends should accept the peer's confirmation")
        };
        assert_eq!(
            initiator.connection.protocol_version(),
            Some(ProtocolVersion::TLSv1_3)
        );
        let key_exchange_group = initiator
            .connection
            .negotiated_key_exchange_group()
            .unwrap();
        assert_eq!(key_exchange_group.name(), NamedGroup::X25519MLKEM768);
        assert_eq!(
            initiator.secret.derive_bytes("binding"),
            acceptor.secret.derive_bytes("binding")
        );
    }

    #[test]
    fn both_ends_reject_a_different_session_key() {
        assert!(matches!(establish_both_ends(1, 2), (None, None)));
    }

    /// A man in the middle completes a TLS handshake with each end, and forwards each end's
    /// confirmation to the other.
    #[tokio::test]
    async fn confirmations_cannot_be_relayed_between_two_sessions() {
        let (mut initiator_stream, relay_to_initiator) = duplex(1 << 16);
        let (relay_to_acceptor, mut acceptor_stream) = duplex(1 << 16);
        let relay = async {
            let mut relay_sessions = [
                (
                    new_server_connection().unwrap(),
                    relay_to_initiator,
                    [0; 32],
                ),
                (new_client_connection().unwrap(), relay_to_acceptor, [0; 32]),
            ];
            for (connection, stream, confirmation) in &mut relay_sessions {
                while connection.reader().read_exact(confirmation).is_err() {
                    send_pending_records(connection, stream).await.unwrap();
                    receive_record(connection, stream).await.unwrap();
                }
            }
            let swapped_confirmations = [relay_sessions[1].2, relay_sessions[0].2];
            for ((connection, stream, _), confirmation) in
                relay_sessions.iter_mut().zip(swapped_confirmations)
            {
                connection.writer().write_all(&confirmation).unwrap();
                send_pending_records(connection, stream).await.unwrap();
            }
        };
        let results = tokio::join!(
            TlsSession::establish(&mut initiator_stream, &[1; 32], true),
            TlsSession::establish(&mut acceptor_stream, &[1; 32], false),
            relay
        );
        assert!(matches!(results, (Ok(None), Ok(None), ())));
    }

    #[test]
    fn data_flows_both_ways_across_key_updates() {
        let mut ends = connect_and_split_ends();
        for round in 0..6 {
            if round % 3 == 0 {
                ends[0].0.0.lock().refresh_traffic_keys().unwrap();
            }
            let mut records = Vec::new();
            ends[0]
                .0
                .seal([&[round; 20_000][..]], usize::MAX, &mut records);
            assert_eq!(
                decrypt_records(&mut ends[1].1, &records, usize::MAX).unwrap(),
                [round; 20_000]
            );
            ends.swap(0, 1);
        }
    }

    #[test]
    fn sealing_after_a_fatal_error_sends_only_the_alert() {
        let [
            (mut client_sealer, mut client_opener),
            (mut server_sealer, mut server_opener),
        ] = connect_and_split_ends();
        let mut request = Vec::new();
        let mut response = Vec::new();
        client_sealer.seal([&b"request"[..]], usize::MAX, &mut request);
        assert!(decrypt_records(&mut server_opener, &request.repeat(2), usize::MAX).is_err());
        assert_eq!(
            server_sealer.seal([&b"response"[..]], usize::MAX, &mut response),
            8
        );
        assert_eq!(
            decrypt_records(&mut client_opener, &response, usize::MAX)
                .unwrap_err()
                .kind(),
            io::ErrorKind::InvalidData
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_split_of_writes_and_reads_round_trips(
            lengths in prop::collection::vec(0usize..60_000, 1..6), limit in 1usize..100_000, max_read_bytes in 1usize..200_000,
        ) {
            let parts: Vec<Vec<u8>> = lengths.iter().map(|bytes| vec![*bytes as u8; *bytes]).collect();
            let [(mut sealer, _), (_, mut opener)] = connect_and_split_ends();
            let plaintext = parts.concat();
            let mut records = Vec::new();
            let consumed = sealer.seal(parts.iter().map(Vec::as_slice), limit, &mut records);
            prop_assert!(consumed >= limit.min(plaintext.len()) && consumed < limit + PLAINTEXT_BYTES_MAX);
            prop_assert_eq!(sealer.seal([&plaintext[consumed..]], usize::MAX, &mut records), plaintext.len() - consumed);
            prop_assert_eq!(decrypt_records(&mut opener, &records, max_read_bytes).unwrap(), plaintext);
        }

        #[test]
        fn a_modified_record_is_rejected(offset in TLS_RECORD_HEADER_BYTES..1022, bit in 0u8..8) {
            let [(mut sealer, _), (_, mut opener)] = connect_and_split_ends();
            let mut records = Vec::new();
            sealer.seal([&[3; 1000][..]], usize::MAX, &mut records);
            records[offset] ^= 1 << bit;
            prop_assert_eq!(decrypt_records(&mut opener, &records, usize::MAX).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}

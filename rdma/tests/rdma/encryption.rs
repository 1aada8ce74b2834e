//! Tests of connection encryption: what a man in the middle can read on TCP, and how a connection
//! reacts to tampering.

use crate::common::{
    self, LONG_GRANT_TTL, POOL_BYTES, frozen_buffer, pseudorandom_bytes, with_step_timeout,
};
use crate::recorder::RecordingProxy;
use bytes::Bytes;
use std::net::SocketAddr;
use std::time::Duration;
use tenfour_rdma::{
    ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig, Endpoint,
    GrantError, Listener, Provider, Received,
};
use tenfour_types::WireEncryption::{self, Always, Auto, Never};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Length of the preamble, which is everything that the client sends before its first TLS record:
///
/// - its first handshake message (48 bytes);
/// - its proof that it knows the cluster key (32 bytes);
/// - its connection setup message (128 bytes).
const PREAMBLE_BYTES: usize = 48 + 32 + 128;
/// Offset within the preamble of the client's `EncryptionOffer`, a one-byte field of the setup
/// message.
const ENCRYPTION_OFFER_OFFSET: usize = 48 + 32 + 59;

fn open_tcp_domain(cluster_key: &ClusterKey, encryption: WireEncryption) -> Domain {
    let mut config =
        DomainConfig::new(Provider::Tcp, "encryption", cluster_key.clone(), POOL_BYTES);
    config.encryption = encryption;
    Domain::open(config).unwrap()
}

/// A client domain and a listening server domain.
struct DomainPair {
    client_domain: Domain,
    server_domain: Domain,
    listener: Listener,
}

impl DomainPair {
    async fn new(client_encryption: WireEncryption, server_encryption: WireEncryption) -> Self {
        let cluster_key = ClusterKey::generate();
        let client_domain = open_tcp_domain(&cluster_key, client_encryption);
        let server_domain = open_tcp_domain(&cluster_key, server_encryption);
        let listener = server_domain
            .listen(&"tcp:127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        Self {
            client_domain,
            server_domain,
            listener,
        }
    }

    fn server_address(&self) -> SocketAddr {
        let Endpoint::Tcp(address) = self.listener.local_endpoint() else {
            panic!("expected a TCP listener")
        };
        address
    }

    /// Connects to `address`, which is the server or a proxy for it. Returns the client's end and
    /// the server's end.
    async fn connect(
        &mut self,
        address: SocketAddr,
    ) -> Result<(Connection, Connection), ConnectError> {
        let client_domain = self.client_domain.clone();
        let endpoint = Endpoint::Tcp(address);
        let connect_task = tokio::spawn(async move {
            client_domain
                .connect(&endpoint, ConnectOptions::default())
                .await
        });
        tokio::select! {
            // A rejected client never reaches `accept`.
            incoming = self.listener.accept() => {
                let server = incoming.unwrap().accept(Vec::new()).await;
                Ok((connect_task.await.unwrap()?, server?))
            }
            () = async { while !connect_task.is_finished() { tokio::time::sleep(POLL_INTERVAL).await } } => {
                connect_task.await.unwrap().map(|_| panic!("connected without being accepted"))
            }
        }
    }
}

/// Transfers `payload` once by WRITE and once by READ. Then sends its first 10,000 bytes as a
/// message in each direction.
async fn exercise_all_operations(
    domains: &DomainPair,
    client_end: &Connection,
    server_end: &Connection,
    payload: &[u8],
) {
    let buffer = domains
        .server_domain
        .pool()
        .lease(payload.len())
        .await
        .unwrap();
    let grant = server_end
        .grant_write(buffer, 0..payload.len(), LONG_GRANT_TTL)
        .unwrap();
    client_end
        .write(
            frozen_buffer(&domains.client_domain, payload),
            grant.remote(),
            Some(1),
        )
        .await
        .unwrap();
    assert!(matches!(
        server_end.recv().await,
        Ok(Received::Immediate { value: 1, .. })
    ));
    assert_eq!(&grant.seal().await[..], payload);
    let grant = client_end
        .grant_read(
            frozen_buffer(&domains.client_domain, payload),
            0..payload.len(),
            LONG_GRANT_TTL,
        )
        .unwrap();
    let read_buffer = domains
        .server_domain
        .pool()
        .lease(payload.len())
        .await
        .unwrap();
    assert_eq!(
        &server_end.read(read_buffer, grant.remote()).await.unwrap()[..],
        payload
    );
    for (sender, receiver) in [(client_end, server_end), (server_end, client_end)] {
        sender
            .send(Bytes::copy_from_slice(&payload[..10_000]))
            .await
            .unwrap();
        assert_eq!(
            receiver.recv().await,
            Ok(Received::Message(Bytes::copy_from_slice(
                &payload[..10_000]
            )))
        );
    }
}

#[tokio::test]
async fn encrypted_traffic_leaks_no_plaintext() {
    let payload = pseudorandom_bytes(77, 300_000);
    // A connection is encrypted if one end prefers or requires encryption and the other supports
    // it. To its peer, an end set to `Never` looks like an old release that cannot encrypt.
    for (client_encryption, server_encryption, is_encrypted) in [
        (Always, Auto, true),
        (Auto, Always, true),
        (Always, Always, true),
        (Auto, Auto, false),
        (Never, Auto, false),
        (Auto, Never, false),
    ] {
        let mut domains = DomainPair::new(client_encryption, server_encryption).await;
        let proxy = RecordingProxy::start(domains.server_address()).await;
        let (client_end, server_end) = with_step_timeout(domains.connect(proxy.address))
            .await
            .unwrap();
        with_step_timeout(exercise_all_operations(
            &domains,
            &client_end,
            &server_end,
            &payload,
        ))
        .await;
        assert_eq!(client_end.channel_binding(), server_end.channel_binding());
        assert_eq!(client_end.channel_binding().is_some(), is_encrypted);
        let leaked_chunk_count = proxy.count_leaked_chunks(&payload);
        assert_eq!(
            leaked_chunk_count,
            if is_encrypted { 0 } else { payload.len() / 8 },
            "{client_encryption} to {server_encryption}"
        );
    }
}

#[tokio::test]
async fn always_mode_rejects_plaintext_peers_with_reason() {
    for (client_encryption, server_encryption) in [(Always, Never), (Never, Always)] {
        let mut domains = DomainPair::new(client_encryption, server_encryption).await;
        let address = domains.server_address();
        let error = with_step_timeout(domains.connect(address))
            .await
            .unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains("supports only plain text") && !error.is_retryable(),
            "{message}"
        );
    }
}

/// How the proxy tampers with the client's TLS records.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Attack {
    None,
    Modify,
    Replay,
    Drop,
    Reorder,
    /// Clears the encryption offer in the setup message, and leaves the records unchanged.
    Downgrade,
}

/// Starts a proxy that applies `attack` to the client's third record after the TLS handshake, and
/// forwards everything else unchanged. `Attack::Downgrade` changes the preamble instead. Returns
/// the proxy's address.
async fn start_tampering_proxy(server_address: SocketAddr, attack: Attack) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy_address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (client_stream, _) = listener.accept().await.unwrap();
        let server_stream = TcpStream::connect(server_address).await.unwrap();
        let (mut client_reader, mut client_writer) = client_stream.into_split();
        let (mut server_reader, mut server_writer) = server_stream.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut server_reader, &mut client_writer).await });
        let mut preamble = [0; PREAMBLE_BYTES];
        // Forward the preamble in two steps, because the client waits for a response after its
        // first handshake message (48 bytes).
        for range in [0..48, 48..PREAMBLE_BYTES] {
            client_reader
                .read_exact(&mut preamble[range.clone()])
                .await
                .unwrap();
            if attack == Attack::Downgrade && range.start > 0 {
                assert_eq!(
                    std::mem::take(&mut preamble[ENCRYPTION_OFFER_OFFSET]),
                    3,
                    "the client should require encryption"
                );
            }
            server_writer.write_all(&preamble[range]).await.unwrap();
        }
        let mut delayed_record = Vec::new();
        // The first four records set up the TLS session, and are numbered -4 to -1 here. They are
        // ClientHello, ChangeCipherSpec, Finished, and a MAC that authenticates the client.
        for record_number in -4.. {
            let mut record = vec![0; 5];
            if client_reader.read_exact(&mut record).await.is_err() {
                return;
            }
            let payload_len = usize::from(u16::from_be_bytes([record[3], record[4]]));
            record.resize(5 + payload_len, 0);
            client_reader.read_exact(&mut record[5..]).await.unwrap();
            let forwarded_bytes = match (record_number, attack) {
                (2, Attack::Modify) => {
                    record[5 + payload_len / 2] ^= 1;
                    record
                }
                (2, Attack::Replay) => record.repeat(2),
                (2, Attack::Drop) => Vec::new(),
                (2, Attack::Reorder) => {
                    delayed_record = record;
                    Vec::new()
                }
                _ => [record, std::mem::take(&mut delayed_record)].concat(),
            };
            if server_writer.write_all(&forwarded_bytes).await.is_err() {
                return;
            }
        }
    });
    proxy_address
}

#[tokio::test]
async fn tampered_record_closes_connection_and_never_reaches_granted_memory() {
    let payload = pseudorandom_bytes(78, 100_000);
    for attack in [
        Attack::None,
        Attack::Modify,
        Attack::Replay,
        Attack::Drop,
        Attack::Reorder,
    ] {
        let mut domains = DomainPair::new(Always, Auto).await;
        let proxy_address = start_tampering_proxy(domains.server_address(), attack).await;
        let (client_end, server_end) = with_step_timeout(domains.connect(proxy_address))
            .await
            .unwrap();
        let mut buffer = domains
            .server_domain
            .pool()
            .lease(payload.len())
            .await
            .unwrap();
        buffer.fill(0);
        let grant = server_end
            .grant_write(buffer, 0..payload.len(), LONG_GRANT_TTL)
            .unwrap();
        let write_result = with_step_timeout(client_end.write(
            frozen_buffer(&domains.client_domain, &payload),
            grant.remote(),
            Some(1),
        ))
        .await;
        assert_eq!(
            write_result.is_ok(),
            attack == Attack::None,
            "{attack:?}: {write_result:?}"
        );
        if attack != Attack::None {
            with_step_timeout(server_end.closed()).await;
            assert!(
                server_end.recv().await.is_err(),
                "{attack:?}: an incomplete write must not deliver its immediate data"
            );
        }
        let sealed_grant = grant.seal().await;
        let matching_prefix_len = sealed_grant
            .iter()
            .zip(&payload)
            .take_while(|(written_byte, sent_byte)| written_byte == sent_byte)
            .count();
        assert!(
            sealed_grant[matching_prefix_len..]
                .iter()
                .all(|byte| *byte == 0),
            "{attack:?}: only a prefix of the sent data may reach the granted memory"
        );
    }
}

#[tokio::test]
async fn downgrade_to_plaintext_by_a_proxy_fails_the_handshake() {
    let mut domains = DomainPair::new(Always, Auto).await;
    let proxy_address = start_tampering_proxy(domains.server_address(), Attack::Downgrade).await;
    let proxy_endpoint = Endpoint::Tcp(proxy_address);
    let connect_future = domains
        .client_domain
        .connect(&proxy_endpoint, ConnectOptions::default());
    let error = tokio::select! {
        result = with_step_timeout(connect_future) => result.unwrap_err(),
        incoming = domains.listener.accept() => panic!("{incoming:?} was accepted despite the downgrade"),
    };
    assert!(!matches!(error, ConnectError::Rejected), "{error}");
}

/// Over shared memory and RDMA verbs, a WRITE leaves ciphertext in the memory that the receiver has
/// granted. The receiver decrypts that data when it *seals* the grant. Sealing also revokes the
/// sender's write access.
async fn sealing_a_grant_decrypts_its_payload(provider: Provider) {
    let cluster_key = ClusterKey::generate();
    let dir = tempfile::tempdir().unwrap();
    let open_domain = |encryption| {
        let mut config = DomainConfig::new(provider, "payloads", cluster_key.clone(), POOL_BYTES);
        (config.encryption, config.allows_payload_encryption) = (encryption, true);
        Domain::open(config).unwrap()
    };
    let client_domain = open_domain(Always);
    let server_domain = open_domain(Auto);
    let mut listener = server_domain
        .listen(&common::endpoint(provider, &dir))
        .await
        .unwrap();
    let endpoint = listener.local_endpoint();
    let accept_future = async { listener.accept().await.unwrap().accept(Vec::new()).await };
    let (client_end, server_end) = tokio::join!(
        client_domain.connect(&endpoint, ConnectOptions::default()),
        accept_future
    );
    let client_end = client_end.unwrap();
    let server_end = server_end.unwrap();
    assert!(
        client_end.channel_binding().is_some()
            && client_end.channel_binding() == server_end.channel_binding()
    );

    let payload = pseudorandom_bytes(79, 3 << 20);
    let mut buffer = server_domain
        .pool()
        .lease(payload.len() + 100)
        .await
        .unwrap();
    buffer.fill(7);
    let grant = server_end
        .grant_write(buffer, 100..payload.len() + 100, LONG_GRANT_TTL)
        .unwrap();
    let (first_part, second_part) = payload.split_at(1 << 20);
    let remote_range_for = |offset: usize, bytes: &[u8]| {
        grant
            .remote()
            .subrange(offset as u32, bytes.len() as u32)
            .unwrap()
    };
    client_end
        .write(
            frozen_buffer(&client_domain, first_part),
            remote_range_for(0, first_part),
            None,
        )
        .await
        .unwrap();
    let post_result = client_end
        .post_write_then_send(
            frozen_buffer(&client_domain, second_part),
            remote_range_for(first_part.len(), second_part),
            "all".into(),
        )
        .await;
    assert_eq!(server_end.recv().await, Ok(Received::Message("all".into())));
    post_result.unwrap().await.unwrap();
    let sealed_grant = grant.seal().await;
    assert!(sealed_grant[..] == payload);
    assert!(sealed_grant.into_buffer()[..100] == [7; 100]);

    let client_grant = client_end
        .grant_write(
            client_domain.pool().lease(10).await.unwrap(),
            0..10,
            LONG_GRANT_TTL,
        )
        .unwrap();
    server_end
        .write(
            frozen_buffer(&server_domain, b"slot"),
            client_grant.remote(),
            Some(5),
        )
        .await
        .unwrap();
    assert_eq!(
        client_end.recv().await,
        Ok(Received::Immediate { value: 5, bytes: 4 })
    );
    assert_eq!(client_grant.seal().await[..4], *b"slot");
    let longest_message = Bytes::from(pseudorandom_bytes(80, tenfour_rdma::MESSAGE_BYTES_MAX));
    client_end.send(longest_message.clone()).await.unwrap();
    assert_eq!(
        server_end.recv().await,
        Ok(Received::Message(longest_message))
    );

    // Encryption overwrites the source buffer, so a buffer that has clones cannot be sent in place.
    // Read grants are rejected, because they would expose plain text.
    let shared_buffer = frozen_buffer(&client_domain, b"shared");
    assert!(
        !client_end.can_send_in_place(&shared_buffer.clone())
            && client_end.can_send_in_place(&frozen_buffer(&client_domain, b"alone"))
    );
    assert!(matches!(
        client_end.grant_read(shared_buffer, 0..6, LONG_GRANT_TTL),
        Err(GrantError::NotShared)
    ));
}

#[tokio::test]
async fn payloads_are_encrypted_over_shared_memory() {
    with_step_timeout(sealing_a_grant_decrypts_its_payload(Provider::Shm)).await;
}

#[tokio::test]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn payloads_are_encrypted_over_verbs() {
    with_step_timeout(sealing_a_grant_decrypts_its_payload(Provider::Verbs)).await;
}

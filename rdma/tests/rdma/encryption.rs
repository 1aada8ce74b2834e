//! What somebody between two ends of the fabric over TCP reads, and what becomes of a connection when he changes it.

use crate::common::{self, LONG, POOL_BYTES, frozen, pattern, soon};
use crate::recorder::Recorder;
use bytes::Bytes;
use std::net::SocketAddr;
use std::time::Duration;
use tenfour_rdma::{
    ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig, Endpoint, GrantError,
    Listener, Provider, Received,
};
use tenfour_types::WireEncryption::{self, Always, Auto, Never};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const SHORTLY: Duration = Duration::from_millis(5);
/// What the initiator says before its first record: an opening with the hello `fabric`, a proof and a set-up.
const BEFORE_RECORDS: usize = 48 + 32 + 128;
/// Where its set-up says what it offers.
const OFFER_AT: usize = 48 + 32 + 59;

fn open(key: &ClusterKey, encryption: WireEncryption) -> Domain {
    let mut config = DomainConfig::new(Provider::Tcp, "encryption", key.clone(), POOL_BYTES);
    config.encryption = encryption;
    Domain::open(config).unwrap()
}

/// Two domains, one of which listens.
struct Ends {
    client: Domain,
    server: Domain,
    listener: Listener,
}

impl Ends {
    async fn new(client: WireEncryption, server: WireEncryption) -> Self {
        let key = ClusterKey::generate();
        let (client, server) = (open(&key, client), open(&key, server));
        let listener = server.listen(&"tcp:127.0.0.1:0".parse().unwrap()).await.unwrap();
        Self { client, server, listener }
    }

    fn address(&self) -> SocketAddr {
        let Endpoint::Tcp(address) = self.listener.local_endpoint() else { panic!("not over TCP") };
        address
    }

    /// The client's end and the server's, over somebody who listens there.
    async fn connect(&mut self, over: SocketAddr) -> Result<(Connection, Connection), ConnectError> {
        let (client, over) = (self.client.clone(), Endpoint::Tcp(over));
        let connecting = tokio::spawn(async move { client.connect(&over, ConnectOptions::default()).await });
        tokio::select! {
            // Who is refused never comes to be accepted.
            incoming = self.listener.accept() => {
                let server = incoming.unwrap().accept(Vec::new()).await;
                Ok((connecting.await.unwrap()?, server?))
            }
            () = async { while !connecting.is_finished() { tokio::time::sleep(SHORTLY).await } } => {
                connecting.await.unwrap().map(|_| panic!("nobody accepted it"))
            }
        }
    }
}

/// Moves the text both ways, by every operation.
async fn move_about(ends: &Ends, client: &Connection, server: &Connection, text: &[u8]) {
    let buffer = ends.server.pool().lease(text.len()).await.unwrap();
    let grant = server.grant_write(buffer, 0..text.len(), LONG).unwrap();
    client.write(frozen(&ends.client, text), grant.remote(), Some(1)).await.unwrap();
    assert!(matches!(server.recv().await, Ok(Received::Immediate { value: 1, .. })));
    assert_eq!(&grant.seal().await[..], text);
    let grant = client.grant_read(frozen(&ends.client, text), 0..text.len(), LONG).unwrap();
    let into = ends.server.pool().lease(text.len()).await.unwrap();
    assert_eq!(&server.read(into, grant.remote()).await.unwrap()[..], text);
    for (from, to) in [(client, server), (server, client)] {
        from.send(Bytes::copy_from_slice(&text[..10_000])).await.unwrap();
        assert_eq!(to.recv().await, Ok(Received::Message(Bytes::copy_from_slice(&text[..10_000]))));
    }
}

#[tokio::test]
async fn a_recorder_reads_no_piece_of_what_is_encrypted() {
    let text = pattern(77, 300_000);
    // One end that wants it is enough; and `never`, on the wire, is a version that knows nothing of encryption.
    for (client, server, is_encrypted) in [
        (Always, Auto, true),
        (Auto, Always, true),
        (Always, Always, true),
        (Auto, Auto, false),
        (Never, Auto, false),
        (Auto, Never, false),
    ] {
        let mut ends = Ends::new(client, server).await;
        let recorder = Recorder::before(ends.address()).await;
        let (near, far) = soon(ends.connect(recorder.at)).await.unwrap();
        soon(move_about(&ends, &near, &far, &text)).await;
        assert_eq!(near.channel_binding(), far.channel_binding());
        assert_eq!(near.channel_binding().is_some(), is_encrypted);
        let read = recorder.pieces_of(&text);
        assert_eq!(read, if is_encrypted { 0 } else { text.len() / 8 }, "{client} to {server}");
    }
}

#[tokio::test]
async fn who_always_encrypts_speaks_with_nobody_in_plain_text_and_says_why() {
    for (client, server) in [(Always, Never), (Never, Always)] {
        let mut ends = Ends::new(client, server).await;
        let at = ends.address();
        let refused = soon(ends.connect(at)).await.unwrap_err();
        let told = refused.to_string();
        assert!(told.contains("speaks plain text only") && !refused.is_retryable(), "{told}");
    }
}

/// What is done to the records of the client.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Attack {
    Nothing,
    Change,
    Repeat,
    LeaveOut,
    Exchange,
    /// None of the records: the offer to encrypt is taken out before.
    TalkDown,
}

/// Passes everything on but what the client says, of which it does something to the third record.
async fn attacker(to: SocketAddr, attack: Attack) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (near, _) = listener.accept().await.unwrap();
        let far = TcpStream::connect(to).await.unwrap();
        let ((mut near_in, mut near_out), (mut far_in, mut far_out)) = (near.into_split(), far.into_split());
        tokio::spawn(async move { tokio::io::copy(&mut far_in, &mut near_out).await });
        let mut begin = [0; BEFORE_RECORDS];
        // Piece by piece: the client waits for answers in between.
        for piece in [0..48, 48..BEFORE_RECORDS] {
            near_in.read_exact(&mut begin[piece.clone()]).await.unwrap();
            if attack == Attack::TalkDown && piece.start > 0 {
                assert_eq!(std::mem::take(&mut begin[OFFER_AT]), 3, "it demands to encrypt");
            }
            far_out.write_all(&begin[piece]).await.unwrap();
        }
        let mut held = Vec::new();
        // The first four records are ClientHello, ChangeCipherSpec, Finished and the confirmation.
        for number in -4.. {
            let mut record = vec![0; 5];
            if near_in.read_exact(&mut record).await.is_err() {
                return;
            }
            let bytes = usize::from(u16::from_be_bytes([record[3], record[4]]));
            record.resize(5 + bytes, 0);
            near_in.read_exact(&mut record[5..]).await.unwrap();
            let said = match (number, attack) {
                (2, Attack::Change) => {
                    record[5 + bytes / 2] ^= 1;
                    record
                }
                (2, Attack::Repeat) => record.repeat(2),
                (2, Attack::LeaveOut) => Vec::new(),
                (2, Attack::Exchange) => {
                    held = record;
                    Vec::new()
                }
                _ => [record, std::mem::take(&mut held)].concat(),
            };
            if far_out.write_all(&said).await.is_err() {
                return;
            }
        }
    });
    at
}

#[tokio::test]
async fn a_record_that_is_not_the_next_one_ends_the_connection_and_lands_nowhere() {
    let text = pattern(78, 100_000);
    for attack in [Attack::Nothing, Attack::Change, Attack::Repeat, Attack::LeaveOut, Attack::Exchange] {
        let mut ends = Ends::new(Always, Auto).await;
        let at = attacker(ends.address(), attack).await;
        let (client, server) = soon(ends.connect(at)).await.unwrap();
        let mut buffer = ends.server.pool().lease(text.len()).await.unwrap();
        buffer.fill(0);
        let grant = server.grant_write(buffer, 0..text.len(), LONG).unwrap();
        let written = soon(client.write(frozen(&ends.client, &text), grant.remote(), Some(1))).await;
        assert_eq!(written.is_ok(), attack == Attack::Nothing, "{attack:?}: {written:?}");
        if attack != Attack::Nothing {
            soon(server.closed()).await;
            assert!(server.recv().await.is_err(), "{attack:?}: nobody is told of bytes that did not come");
        }
        let sealed = grant.seal().await;
        let landed = sealed.iter().zip(&text).take_while(|(landed, sent)| landed == sent).count();
        assert!(sealed[landed..].iter().all(|byte| *byte == 0), "{attack:?}: only what was sent, in order");
    }
}

#[tokio::test]
async fn nobody_without_the_key_talks_two_ends_down() {
    let mut ends = Ends::new(Always, Auto).await;
    let at = attacker(ends.address(), Attack::TalkDown).await;
    let at = Endpoint::Tcp(at);
    let connecting = ends.client.connect(&at, ConnectOptions::default());
    let refused = tokio::select! {
        connected = soon(connecting) => connected.unwrap_err(),
        incoming = ends.listener.accept() => panic!("{incoming:?} was believed"),
    };
    assert!(!matches!(refused, ConnectError::Rejected), "{refused}");
}

/// Where a peer reaches into memory, its user decrypts what was written there.
async fn payloads_are_decrypted_by_who_seals_them(provider: Provider) {
    let (key, folder) = (ClusterKey::generate(), tempfile::tempdir().unwrap());
    let open = |encryption| {
        let mut config = DomainConfig::new(provider, "payloads", key.clone(), POOL_BYTES);
        (config.encryption, config.encrypts_payloads) = (encryption, true);
        Domain::open(config).unwrap()
    };
    let (client, server) = (open(Always), open(Auto));
    let mut listener = server.listen(&common::endpoint(provider, &folder)).await.unwrap();
    let at = listener.local_endpoint();
    let accepting = async { listener.accept().await.unwrap().accept(Vec::new()).await };
    let (near, far) = tokio::join!(client.connect(&at, ConnectOptions::default()), accepting);
    let (near, far) = (near.unwrap(), far.unwrap());
    assert!(near.channel_binding().is_some() && near.channel_binding() == far.channel_binding());

    let text = pattern(79, 3 << 20);
    let mut buffer = server.pool().lease(text.len() + 100).await.unwrap();
    buffer.fill(7);
    let grant = far.grant_write(buffer, 100..text.len() + 100, LONG).unwrap();
    let (first, rest) = text.split_at(1 << 20);
    let place = |begin: usize, bytes: &[u8]| grant.remote().sub(begin as u32, bytes.len() as u32).unwrap();
    near.write(frozen(&client, first), place(0, first), None).await.unwrap();
    let written =
        near.post_write_then_send(frozen(&client, rest), place(first.len(), rest), "all".into()).await;
    assert_eq!(far.recv().await, Ok(Received::Message("all".into())));
    written.unwrap().await.unwrap();
    let sealed = grant.seal().await;
    assert!(sealed[..] == text);
    assert!(sealed.into_buffer()[..100] == [7; 100]);

    let slot = near.grant_write(client.pool().lease(10).await.unwrap(), 0..10, LONG).unwrap();
    far.write(frozen(&server, b"slot"), slot.remote(), Some(5)).await.unwrap();
    assert_eq!(near.recv().await, Ok(Received::Immediate { value: 5, bytes: 4 }));
    assert_eq!(slot.seal().await[..4], *b"slot");
    let longest = Bytes::from(pattern(80, tenfour_rdma::MESSAGE_BYTES_MAX));
    near.send(longest.clone()).await.unwrap();
    assert_eq!(far.recv().await, Ok(Received::Message(longest)));

    // What others still hold is not encrypted under them, and nobody reads plain text.
    let shared = frozen(&client, b"shared");
    assert!(!near.can_send(&shared.clone()) && near.can_send(&frozen(&client, b"alone")));
    assert!(matches!(near.grant_read(shared, 0..6, LONG), Err(GrantError::NotShared)));
}

#[tokio::test]
async fn payloads_over_shared_memory() {
    soon(payloads_are_decrypted_by_who_seals_them(Provider::Shm)).await;
}

#[cfg(feature = "verbs")]
#[tokio::test]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn payloads_over_a_device() {
    soon(payloads_are_decrypted_by_who_seals_them(Provider::Verbs)).await;
}

//! Tests of a TCP connection with a malicious peer that sends arbitrary bytes after a valid setup.
//! The connection may fail, but the honest end must not panic, hang or leak memory. The peer must
//! not be able to write to memory without a grant (permission from the honest end).
#![cfg(test)]

use super::frame::{Frame, HEADER_BYTES};
use super::*;
use crate::config::Tunables;
use crate::domain::OpenLink;
use crate::engine::grants::grant_write;
use crate::link::Link;
use crate::memory::Pool;
use crate::{
    ClusterKey, Connection, ConnectionError, Domain, DomainConfig, Grant, Provider, Received,
    Remote, Unsealed,
};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(5);

struct MaliciousPeerFixture {
    honest_link: Arc<TcpLink>,
    honest_connection: Connection,
    stream: TcpStream,
}

impl MaliciousPeerFixture {
    async fn new(pool: &Pool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (honest_stream, _) = listener.accept().await.unwrap();
        let queue_pair = QueuePair::new(1, pool.clone(), Tunables::default());
        let honest_link = TcpLink::start(queue_pair, honest_stream, None);
        let config = DomainConfig::new(
            Provider::Tcp,
            "malicious-peer",
            ClusterKey::generate(),
            4096,
        );
        let honest_connection = Connection::new(OpenLink::new(
            Link::Tcp(honest_link.clone()),
            Domain::open(config).unwrap(),
        ));
        Self {
            honest_link,
            honest_connection,
            stream,
        }
    }

    /// Grants the peer write access to a page filled with `fill_byte`.
    fn grant_page(&self, pool: &Pool, fill_byte: u8, ttl: Duration) -> Grant<Unsealed> {
        let mut page = pool.try_lease(4096).unwrap();
        page.fill(fill_byte);
        let allocate_key = crate::engine::grants::random_key_source;
        grant_write(
            &self.honest_link.queue_pair.grants,
            page,
            0..4096,
            ttl,
            allocate_key,
        )
        .unwrap()
    }

    async fn send_frames(&mut self, frames: &[Frame]) {
        for frame in frames {
            self.stream.write_all(&frame.encode()).await.unwrap();
        }
    }

    async fn receive_frame(&mut self) -> Frame {
        let mut header = [0; HEADER_BYTES];
        timeout(TIMEOUT, self.stream.read_exact(&mut header))
            .await
            .unwrap()
            .unwrap();
        Frame::decode(&header).unwrap()
    }
}

fn frame_or_garbage() -> impl Strategy<Value = Vec<u8>> {
    let encoded_frame = (1u8..8, any::<u8>(), 0u32..70_000, 0u64..4, any::<u64>()).prop_map(
        |(kind_code, flags, bytes, sequence, key)| {
            let frame = match kind_code {
                1 => Frame::Write {
                    sequence,
                    key,
                    address: key,
                    bytes,
                    immediate: (flags & 1 == 1).then_some(9),
                },
                2 => Frame::Read {
                    sequence,
                    key,
                    address: key,
                    bytes,
                },
                3 => Frame::Send { sequence, bytes },
                4 => Frame::Ack { sequence },
                5 => Frame::ReadData { sequence, bytes },
                6 => Frame::Reject {
                    sequence,
                    code: u32::from(flags),
                },
                _ => Frame::Bye,
            };
            frame.encode().to_vec()
        },
    );
    prop_oneof![3 => encoded_frame, 1 => prop::collection::vec(any::<u8>(), 0..100)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn malicious_peer_cannot_corrupt_or_leak_memory(chunks in prop::collection::vec(frame_or_garbage(), 0..6), read_count in 0u32..4) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let pool = Pool::create("test", 1 << 16).unwrap();
            let mut peer = MaliciousPeerFixture::new(&pool).await;
            let grant = peer.grant_page(&pool, 0xee, TIMEOUT);
            let mut completions = Vec::new();
            for _ in 0..read_count {
                let source = Remote { address: 0, bytes: 64, key: 0 };
                let completion = peer.honest_connection.post_read(pool.try_lease(64).unwrap(), source).await;
                completions.extend(completion);
            }
            for chunk in chunks {
                // The write fails if the honest end has already closed the connection.
                let _ = peer.stream.write_all(&chunk).await;
            }
            drop(peer.stream);
            timeout(TIMEOUT, async {
                peer.honest_connection.closed().await;
                for completion in completions {
                    let _ = completion.await;
                }
                peer.honest_link.shutdown.wait().await;
            }).await.unwrap();
            let sealed_buffer = grant.seal().await;
            assert!(sealed_buffer.iter().all(|byte| *byte == 0xee), "memory must not be written without the grant's key");
            drop(sealed_buffer);
            assert_eq!(pool.free_bytes(), pool.capacity_bytes());
        });
    }
}

#[tokio::test]
async fn out_of_sequence_or_oversized_frame_is_rejected() {
    let pool = Pool::create("test", 1 << 16).unwrap();
    let reject_frame = |sequence| Frame::Reject {
        sequence,
        code: OperationError::RemoteOperation.code(),
    };
    let mut peer = MaliciousPeerFixture::new(&pool).await;
    peer.send_frames(&[Frame::Send {
        sequence: 2,
        bytes: 0,
    }])
    .await;
    assert_eq!(peer.receive_frame().await, reject_frame(1));
    let mut peer = MaliciousPeerFixture::new(&pool).await;
    peer.send_frames(&[
        Frame::Send {
            sequence: 1,
            bytes: 0,
        },
        Frame::Send {
            sequence: 1,
            bytes: 0,
        },
    ])
    .await;
    assert_eq!(
        timeout(TIMEOUT, peer.honest_connection.recv())
            .await
            .unwrap(),
        Ok(Received::Message(Default::default()))
    );
    assert_eq!(peer.receive_frame().await, reject_frame(2));
    let mut peer = MaliciousPeerFixture::new(&pool).await;
    peer.send_frames(&[Frame::Send {
        sequence: 1,
        bytes: u32::MAX,
    }])
    .await;
    let too_long_rejection = Frame::Reject {
        sequence: 1,
        code: OperationError::MessageTooLong.code(),
    };
    assert_eq!(peer.receive_frame().await, too_long_rejection);
    let mut peer = MaliciousPeerFixture::new(&pool).await;
    peer.send_frames(&[Frame::Ack { sequence: 1 }]).await;
    assert_eq!(peer.receive_frame().await, Frame::Bye);
    assert_eq!(
        peer.honest_connection.error(),
        Some(ConnectionError::Operation(OperationError::RemoteOperation))
    );
}

/// Sealing a grant (`seal`) revokes it and returns its buffer. If that happens halfway through a
/// WRITE, the rest of the data is never written, and `seal` does not wait for the peer.
#[tokio::test]
async fn revoking_grant_aborts_slow_write() {
    let pool = Pool::create("test", 1 << 16).unwrap();
    let mut peer = MaliciousPeerFixture::new(&pool).await;
    let grant = peer.grant_page(&pool, 0, Duration::from_secs(60));
    let Remote {
        key,
        address,
        bytes,
    } = grant.remote();
    peer.send_frames(&[Frame::Write {
        sequence: 1,
        key,
        address,
        bytes,
        immediate: Some(1),
    }])
    .await;
    peer.stream.write_all(&[7; 2048]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(30)).await;
    let sealed_buffer = timeout(TIMEOUT, grant.seal()).await.unwrap();
    assert_eq!(
        (&sealed_buffer[..2048], &sealed_buffer[2048..]),
        (&[7; 2048][..], &[0; 2048][..])
    );
    peer.stream.write_all(&[7; 2048]).await.unwrap();
    let reject_frame = Frame::Reject {
        sequence: 1,
        code: OperationError::RemoteAccess.code(),
    };
    assert_eq!(peer.receive_frame().await, reject_frame);
    assert!(
        peer.honest_connection.recv().await.is_err(),
        "an aborted WRITE must not deliver its immediate data"
    );
    assert_eq!(&sealed_buffer[2048..], &[0; 2048]);
}

/// A grant that expires during a slow WRITE accepts no more bytes.
#[tokio::test]
async fn grant_expiry_aborts_slow_write() {
    let pool = Pool::create("test", 1 << 16).unwrap();
    let mut peer = MaliciousPeerFixture::new(&pool).await;
    let grant = peer.grant_page(&pool, 0, Duration::from_millis(50));
    let Remote {
        key,
        address,
        bytes,
    } = grant.remote();
    peer.send_frames(&[Frame::Write {
        sequence: 1,
        key,
        address,
        bytes,
        immediate: None,
    }])
    .await;
    peer.stream.write_all(&[7; 100]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    peer.stream.write_all(&[7; 3996]).await.unwrap();
    assert_eq!(
        peer.receive_frame().await,
        Frame::Reject {
            sequence: 1,
            code: OperationError::RemoteAccess.code()
        }
    );
    let sealed_buffer = grant.seal().await;
    assert_eq!(
        (&sealed_buffer[..100], &sealed_buffer[100..]),
        (&[7; 100][..], &[0; 3996][..])
    );
}

/// A peer sends requests, but never reads the responses. This end's queue of outgoing frames must
/// stay bounded, and the connection must still shut down.
#[tokio::test]
async fn peer_that_never_reads_is_disconnected() {
    let pool = Pool::create("test", 1 << 20).unwrap();
    let mut peer = MaliciousPeerFixture::new(&pool).await;
    let granted_memory = pool.try_lease(1 << 20).unwrap().freeze();
    let grants = &peer.honest_link.queue_pair.grants;
    let grant = crate::engine::grants::grant_read(
        grants,
        &granted_memory,
        0..1 << 20,
        Duration::from_secs(60),
        crate::engine::grants::random_key_source,
    )
    .unwrap();
    let Remote {
        key,
        address,
        bytes,
    } = grant.remote();
    for sequence in 1..5000 {
        let request = Frame::Read {
            sequence,
            key,
            address,
            bytes,
        }
        .encode();
        if timeout(Duration::from_secs(1), peer.stream.write_all(&request))
            .await
            .is_err()
        {
            break;
        }
        if !peer.honest_connection.is_connected() {
            break;
        }
        tokio::task::yield_now().await;
    }
    timeout(TIMEOUT, peer.honest_connection.closed())
        .await
        .unwrap();
    drop((grant, granted_memory));
    timeout(TIMEOUT, peer.honest_link.shutdown.wait())
        .await
        .unwrap();
    assert_eq!(pool.free_bytes(), pool.capacity_bytes());
}

//! Tests of a shared-memory connection with a malicious peer. The peer writes arbitrary, changing
//! data to the memory that it shares, including its control block and its ring of operations. The
//! connection may fail, but the honest end must not panic, hang or leak memory. The peer must not
//! be able to write to memory without a grant (permission from the honest end).
#![cfg(test)]

use super::control::{
    CONTROL_BLOCK_BYTES, ControlWord, LocalControlBlock, PEER_ACCESS_STOPPED, RING_BYTES,
};
use super::descriptor::Descriptor;
use super::peer::PeerMapping;
use super::*;
use crate::config::Tunables;
use crate::domain::OpenLink;
use crate::engine::grants::{grant_read, grant_write};
use crate::link::Link;
use crate::memory::{Pool, SealedMapping};
use crate::{ClusterKey, Connection, Domain, DomainConfig, Provider, Remote};
use proptest::prelude::*;
use rustix::event::{EventfdFlags, eventfd};
use std::time::Duration;

const CONTROL_WORDS: [ControlWord; 7] = [
    ControlWord::ProducedBytes,
    ControlWord::Completed,
    ControlWord::Status,
    ControlWord::FinishedReadCount,
    ControlWord::SleepCounter,
    ControlWord::AwaitedSequenceNumber,
    ControlWord::CloseState,
];

/// Both ends of a connection under test. The test acts as the malicious peer through
/// `control_block` and `socket`. The other two fields belong to the honest end.
struct MaliciousPeerFixture {
    honest_link: Arc<ShmLink>,
    honest_connection: Connection,
    control_block: LocalControlBlock,
    socket: UnixStream,
}

impl MaliciousPeerFixture {
    fn new(pool: &Pool) -> Self {
        let control_block = LocalControlBlock::create().unwrap();
        let peer_pool = SealedMapping::create("malicious-peer", 1 << 16).unwrap();
        let peer_resources = setup::PeerResources {
            control: PeerControlBlock::map(control_block.file()).unwrap(),
            pool: PeerMapping::map(peer_pool.file(), 1 << 16).unwrap(),
            doorbell: Doorbell::new(eventfd(0, EventfdFlags::NONBLOCK).unwrap()),
        };
        let (honest_socket, socket) = UnixStream::pair().unwrap();
        let queue_pair = QueuePair::new(1, pool.clone(), Tunables::default());
        let honest_link = ShmLink::start(
            queue_pair,
            LocalControlBlock::create().unwrap(),
            WakeEvent::new().unwrap(),
            peer_resources,
            honest_socket,
            Role::Acceptor,
        );
        let config = DomainConfig::new(
            Provider::Shm,
            "malicious-peer",
            ClusterKey::generate(),
            4096,
        );
        let honest_connection = Connection::new(OpenLink::new(
            Link::Shm(honest_link.clone()),
            Domain::open(config).unwrap(),
        ));
        Self {
            honest_link,
            honest_connection,
            control_block,
            socket,
        }
    }

    fn wake_honest_end(&self) {
        rustix::io::write(self.honest_link.wake_event.file(), &1u64.to_ne_bytes()).unwrap();
    }
}

fn descriptor_or_garbage() -> impl Strategy<Value = Vec<u8>> {
    let well_formed_descriptor = (
        any::<u64>(),
        any::<u64>(),
        any::<u32>(),
        any::<u64>(),
        0u8..3,
    )
        .prop_map(|(key, address, bytes, offset, kind_choice)| {
            let descriptor = match kind_choice {
                0 => Descriptor::Write {
                    key,
                    address,
                    bytes,
                    offset,
                    immediate: Some(1),
                },
                1 => Descriptor::Read {
                    key,
                    address,
                    bytes,
                },
                _ => Descriptor::Send { bytes },
            };
            descriptor.encode().to_vec()
        });
    prop_oneof![
        well_formed_descriptor,
        prop::collection::vec(any::<u8>(), 0..200)
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn malicious_peer_cannot_corrupt_or_leak_memory(
        control_values in prop::array::uniform7(prop_oneof![Just(0), 0..200u64, any::<u64>()]),
        ring_contents in descriptor_or_garbage(),
        read_count in 0u32..4,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let pool = Pool::create("test", 1 << 16).unwrap();
            let peer = MaliciousPeerFixture::new(&pool);
            let mut granted_buffer = pool.try_lease(4096).unwrap();
            granted_buffer.fill(0xee);
            let grant = grant_write(&peer.honest_link.queue_pair.grants, granted_buffer, 0..4096, Duration::from_secs(9), crate::engine::grants::random_key_source).unwrap();
            let mut completions = Vec::new();
            for _ in 0..read_count {
                let buffer = pool.try_lease(64).unwrap();
                let source = Remote { address: control_values[0], bytes: 64, key: 0 };
                completions.push(peer.honest_connection.post_read(buffer, source).await.unwrap());
            }
            peer.control_block.write_ring(0, &ring_contents);
            for (word, value) in CONTROL_WORDS.into_iter().zip(control_values) {
                peer.control_block.store(word, value);
            }
            peer.wake_honest_end();
            tokio::time::sleep(Duration::from_millis(1)).await;
            // Whatever the peer wrote, a hangup ends the connection and frees all memory.
            drop(peer.socket);
            tokio::time::timeout(Duration::from_secs(5), async {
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

async fn connection_error_after_tampering(
    tamper: impl FnOnce(&MaliciousPeerFixture),
) -> ConnectionError {
    let pool = Pool::create("test", 4096).unwrap();
    let peer = MaliciousPeerFixture::new(&pool);
    tamper(&peer);
    peer.wake_honest_end();
    tokio::time::timeout(Duration::from_secs(5), peer.honest_connection.closed())
        .await
        .unwrap();
    let error = peer.honest_connection.error().unwrap();
    peer.control_block
        .store(ControlWord::CloseState, PEER_ACCESS_STOPPED);
    peer.wake_honest_end();
    tokio::time::timeout(Duration::from_secs(5), peer.honest_link.shutdown.wait())
        .await
        .unwrap();
    error
}

#[tokio::test]
async fn each_protocol_violation_yields_the_expected_error() {
    let protocol_error = ConnectionError::Rejected(OperationError::RemoteOperation);
    assert_eq!(
        connection_error_after_tampering(|peer| peer
            .control_block
            .store(ControlWord::ProducedBytes, RING_BYTES + 1))
        .await,
        protocol_error
    );
    assert_eq!(
        connection_error_after_tampering(|peer| peer
            .control_block
            .store(ControlWord::ProducedBytes, 39))
        .await,
        protocol_error
    );
    assert_eq!(
        connection_error_after_tampering(|peer| peer
            .control_block
            .store(ControlWord::ProducedBytes, 40))
        .await,
        protocol_error
    );
    let error_after_send = |bytes, produced_bytes| {
        connection_error_after_tampering(move |peer| {
            peer.control_block
                .write_ring(0, &Descriptor::Send { bytes }.encode());
            peer.control_block
                .store(ControlWord::ProducedBytes, produced_bytes);
        })
    };
    assert_eq!(error_after_send(64, 48).await, protocol_error);
    assert_eq!(
        error_after_send(17_000, 60_000).await,
        ConnectionError::Rejected(OperationError::MessageTooLong)
    );
    assert_eq!(
        connection_error_after_tampering(|peer| peer
            .control_block
            .store(ControlWord::Completed, 1))
        .await,
        ConnectionError::Operation(OperationError::RemoteOperation)
    );
    assert_eq!(
        connection_error_after_tampering(|peer| peer.control_block.store(ControlWord::Status, 10))
            .await,
        ConnectionError::Operation(OperationError::RemoteAccess)
    );
    assert_eq!(
        connection_error_after_tampering(|peer| peer
            .control_block
            .store(ControlWord::CloseState, 1))
        .await,
        ConnectionError::PeerClosed
    );
    assert_eq!(CONTROL_BLOCK_BYTES, 4096 + RING_BYTES as usize);
}

/// A WRITE is rejected if its source range lies outside the peer's memory pool, even if the peer
/// has a valid grant for the destination.
#[tokio::test]
async fn write_from_beyond_peer_pool_is_rejected() {
    let pool = Pool::create("test", 8192).unwrap();
    for (source_offset, is_valid) in [
        (0, true),
        ((1 << 16) - 64, true),
        ((1 << 16) - 63, false),
        (u64::MAX, false),
    ] {
        let peer = MaliciousPeerFixture::new(&pool);
        let grants = &peer.honest_link.queue_pair.grants;
        let grant = grant_write(
            grants,
            pool.try_lease(64).unwrap(),
            0..64,
            Duration::from_secs(9),
            crate::engine::grants::random_key_source,
        )
        .unwrap();
        let Remote {
            key,
            address,
            bytes,
        } = grant.remote();
        let descriptor = Descriptor::Write {
            key,
            address,
            bytes,
            offset: source_offset,
            immediate: Some(3),
        };
        peer.control_block.write_ring(0, &descriptor.encode());
        peer.control_block
            .store(ControlWord::ProducedBytes, descriptor.ring_bytes());
        peer.wake_honest_end();
        let recv_result =
            tokio::time::timeout(Duration::from_secs(5), peer.honest_connection.recv())
                .await
                .unwrap();
        assert_eq!(recv_result.is_ok(), is_valid, "offset {source_offset}");
    }
}

/// The buffer of a failed WRITE is not freed until the peer reports that it has stopped copying.
#[tokio::test]
async fn failed_write_buffer_is_held_until_peer_stops() {
    let pool = Pool::create("test", 4096).unwrap();
    let peer = MaliciousPeerFixture::new(&pool);
    let invalid_destination = Remote {
        address: 0,
        bytes: 4096,
        key: 0,
    };
    let write_source = pool.try_lease(4096).unwrap().freeze();
    let completion = peer
        .honest_connection
        .post_write(write_source, invalid_destination, None)
        .await
        .unwrap();
    peer.honest_link
        .fail(ConnectionError::Closed, OperationError::Flushed);
    assert_eq!(completion.await, Err(OperationError::Flushed));
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(pool.free_bytes(), 0);
    assert_eq!(
        peer.honest_link.own_control.load(ControlWord::CloseState),
        PEER_ACCESS_STOPPED
    );
    peer.control_block
        .store(ControlWord::CloseState, PEER_ACCESS_STOPPED);
    peer.wake_honest_end();
    tokio::time::timeout(Duration::from_secs(5), peer.honest_link.shutdown.wait())
        .await
        .unwrap();
    assert_eq!(pool.free_bytes(), 4096);
}

/// A decrease in the peer's counters must not count as pending work. The connection stays open, and
/// the task that serves it (the reactor) goes to sleep.
#[tokio::test]
async fn decreasing_counters_do_not_cause_busy_loop() {
    let pool = Pool::create("test", 8192).unwrap();
    let peer = MaliciousPeerFixture::new(&pool);
    let read_source = Remote {
        address: crate::engine::grants::ADDRESS_BASE,
        bytes: 64,
        key: 0,
    };
    let read_completion = peer
        .honest_connection
        .post_read(pool.try_lease(64).unwrap(), read_source)
        .await
        .unwrap();
    let granted_memory = pool.try_lease(64).unwrap().freeze();
    let grant = grant_read(
        &peer.honest_link.queue_pair.grants,
        &granted_memory,
        0..64,
        Duration::from_secs(9),
        crate::engine::grants::random_key_source,
    )
    .unwrap();
    let Remote {
        key,
        address,
        bytes,
    } = grant.remote();
    let descriptor = Descriptor::Read {
        key,
        address,
        bytes,
    };
    peer.control_block.write_ring(0, &descriptor.encode());
    peer.control_block
        .write_ring(descriptor.ring_bytes(), &descriptor.encode());
    peer.control_block.store(ControlWord::Completed, 1);
    peer.control_block
        .store(ControlWord::ProducedBytes, descriptor.ring_bytes());
    peer.wake_honest_end();
    assert!(read_completion.await.is_ok());
    peer.control_block.store(ControlWord::FinishedReadCount, 1);
    peer.control_block
        .store(ControlWord::ProducedBytes, 2 * descriptor.ring_bytes());
    peer.wake_honest_end();
    while peer.honest_link.own_control.load(ControlWord::Completed) < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    peer.control_block.store(ControlWord::Completed, 0);
    peer.control_block.store(ControlWord::FinishedReadCount, 0);
    peer.wake_honest_end();
    // On a single thread, a busy-looping reactor would keep the timer from firing.
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(peer.honest_connection.is_connected());
    assert_eq!(
        peer.honest_link.own_control.load(ControlWord::SleepCounter) & 1,
        1
    );
}

//! Conformance tests for operations that every provider (shared memory, TCP, RDMA verbs) must
//! reject. They also check the state of both ends of the connection after a rejection.
//!
//! A *grant* lets the peer read or write one range of a buffer. The peer identifies the grant by an
//! address and a remote *key*. *Sealing* a write grant revokes it and returns the written bytes.

use crate::common::{
    LONG_GRANT_TTL, TestFabric, endpoint, frozen_buffer, open, pseudorandom_bytes,
    scale_by_slowdown, scaled_repeat_count, tunables, wait_until,
};
use bytes::Bytes;
use std::time::Duration;
use tenfour_rdma::{
    ClusterKey, ConnectError, ConnectOptions, Connection, ConnectionError, GrantError,
    HandshakeError, ListenError, OperationError, Provider, Received, Remote,
};

on_every_provider!(
    wrong_key_range_or_access_is_rejected,
    invalid_access_to_granted_heap_memory_is_rejected,
    revoked_sealed_and_expired_grants_are_rejected,
    key_is_invalid_on_another_connection,
    random_keys_are_rejected,
    operations_posted_after_a_failed_one_are_flushed,
    memory_of_a_dropped_grant_is_never_written_after_its_reuse,
    locally_rejected_operations_keep_the_connection_open,
    send_to_stalled_receiver_fails_with_receiver_not_ready,
    close_flushes_and_notifies_peer,
    dropping_the_last_clone_closes_the_connection,
    peer_with_wrong_cluster_key_is_rejected,
    connections_can_be_rejected_or_time_out,
    idle_unauthenticated_peers_do_not_delay_new_connections,
    connections_do_not_leak_pool_memory,
);

const GRANTED_RANGE: std::ops::Range<usize> = 4096..8192;

/// Both ends of one connection.
struct ConnectedPair {
    client_end: Connection,
    server_end: Connection,
}

impl ConnectedPair {
    async fn new(fabric: &mut TestFabric) -> Self {
        let (client_end, server_end) = fabric.connect().await;
        Self {
            client_end,
            server_end,
        }
    }

    /// Asserts that a remote access error has left both ends permanently in the error state.
    async fn assert_failed_with_remote_access_error(&self, fabric: &TestFabric) {
        self.client_end.closed().await;
        self.server_end.closed().await;
        assert!(!self.client_end.is_connected() && !self.server_end.is_connected());
        assert_eq!(
            self.client_end.error(),
            Some(ConnectionError::Operation(OperationError::RemoteAccess))
        );
        assert_eq!(
            self.server_end.error(),
            Some(ConnectionError::Rejected(OperationError::RemoteAccess))
        );
        for end in [&self.client_end, &self.server_end] {
            assert_eq!(
                end.send(Bytes::from_static(b"later")).await,
                Err(OperationError::Flushed)
            );
            assert!(end.recv().await.is_err());
        }
        let grant_result = self.server_end.grant_write(
            fabric.server_domain.pool().try_lease(1).unwrap(),
            0..1,
            LONG_GRANT_TTL,
        );
        assert_eq!(
            grant_result.err().map(|rejection| rejection.error),
            Some(GrantError::Disconnected)
        );
    }
}

async fn wrong_key_range_or_access_is_rejected(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    type RangeMutation = (&'static str, fn(Remote) -> Remote);
    let mutations: [RangeMutation; 8] = [
        ("another key", |remote| Remote {
            key: remote.key ^ 1,
            ..remote
        }),
        ("a zero key", |remote| Remote { key: 0, ..remote }),
        ("one byte before", |remote| Remote {
            address: remote.address - 1,
            bytes: 1,
            ..remote
        }),
        ("a range across the grant's start", |remote| Remote {
            address: remote.address - 1,
            ..remote
        }),
        ("one byte after", |remote| Remote {
            address: remote.address + u64::from(remote.bytes),
            bytes: 1,
            ..remote
        }),
        ("a range across the grant's end", |remote| Remote {
            address: remote.address + 1,
            ..remote
        }),
        ("an address far outside the grant", |remote| Remote {
            address: u64::MAX,
            bytes: 2,
            ..remote
        }),
        ("a grant for the opposite access", |remote| remote),
    ];
    for (label, mutate) in mutations {
        // A WRITE to the invalid range must fail and leave the memory unchanged.
        let pair = ConnectedPair::new(&mut fabric).await;
        let mut buffer = fabric.server_domain.pool().lease(3 * 4096).await.unwrap();
        buffer.fill(0xee);
        let read_only_buffer = buffer.freeze();
        let read_grant = pair
            .server_end
            .grant_read(read_only_buffer.clone(), GRANTED_RANGE, LONG_GRANT_TTL)
            .unwrap();
        let mut buffer = fabric.server_domain.pool().lease(3 * 4096).await.unwrap();
        buffer.fill(0xee);
        let write_grant = pair
            .server_end
            .grant_write(buffer, GRANTED_RANGE, LONG_GRANT_TTL)
            .unwrap();
        let remote_range = if label == "a grant for the opposite access" {
            read_grant.remote()
        } else {
            mutate(write_grant.remote())
        };
        let source = frozen_buffer(&fabric.client, &vec![1; remote_range.bytes as usize]);
        let result = pair.client_end.write(source, remote_range, Some(1)).await;
        assert_eq!(
            result,
            Err(OperationError::RemoteAccess),
            "WRITE with {label}"
        );
        pair.assert_failed_with_remote_access_error(&fabric).await;
        assert_eq!(
            pair.server_end.recv().await.err(),
            pair.server_end.error(),
            "a rejected WRITE should deliver no immediate data"
        );
        let untouched_buffer = write_grant.seal().await.into_buffer();
        assert!(
            untouched_buffer
                .iter()
                .chain(&read_only_buffer[..])
                .all(|byte| *byte == 0xee),
            "WRITE with {label}"
        );

        // A READ of the invalid range must fail too.
        let pair = ConnectedPair::new(&mut fabric).await;
        let read_grant = pair
            .server_end
            .grant_read(read_only_buffer.clone(), GRANTED_RANGE, LONG_GRANT_TTL)
            .unwrap();
        let write_grant = pair
            .server_end
            .grant_write(untouched_buffer, GRANTED_RANGE, LONG_GRANT_TTL)
            .unwrap();
        let remote_range = if label == "a grant for the opposite access" {
            write_grant.remote()
        } else {
            mutate(read_grant.remote())
        };
        let read_buffer = fabric.client.pool().lease(3 * 4096).await.unwrap();
        let result = pair.client_end.read(read_buffer, remote_range).await;
        assert_eq!(
            result.err(),
            Some(OperationError::RemoteAccess),
            "READ with {label}"
        );
        pair.assert_failed_with_remote_access_error(&fabric).await;
    }
    for pool in [
        fabric.server_domain.pool().clone(),
        fabric.client.pool().clone(),
    ] {
        wait_until("all memory returns to the pool", || {
            pool.free_bytes() == pool.capacity_bytes()
        })
        .await;
    }
}

async fn invalid_access_to_granted_heap_memory_is_rejected(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let pool = fabric.server_domain.pool().clone();
    type Mutation = (&'static str, fn(Remote) -> Remote);
    let mutations: [Mutation; 4] = [
        ("another key", |remote| Remote {
            key: remote.key ^ 1,
            ..remote
        }),
        ("one byte before", |remote| Remote {
            address: remote.address - 1,
            bytes: 1,
            ..remote
        }),
        ("one byte after", |remote| Remote {
            address: remote.address + u64::from(remote.bytes),
            bytes: 1,
            ..remote
        }),
        ("an address in the pool", |remote| Remote {
            address: 1 << 32,
            bytes: 1,
            ..remote
        }),
    ];
    for (label, mutate) in mutations {
        let pair = ConnectedPair::new(&mut fabric).await;
        let buffer = pool.adopt_bytes(vec![0xee; 3 * 4096].into_boxed_slice());
        let grant = pair
            .server_end
            .grant_write(buffer, GRANTED_RANGE, LONG_GRANT_TTL)
            .unwrap();
        let remote_range = mutate(grant.remote());
        let source = frozen_buffer(&fabric.client, &vec![1; remote_range.bytes as usize]);
        let result = pair.client_end.write(source, remote_range, None).await;
        assert_eq!(
            result,
            Err(OperationError::RemoteAccess),
            "WRITE with {label}"
        );
        pair.assert_failed_with_remote_access_error(&fabric).await;
        assert!(
            grant
                .seal()
                .await
                .into_buffer()
                .iter()
                .all(|byte| *byte == 0xee),
            "WRITE with {label}"
        );
    }
    // Reading from a write grant must also fail, and so must writing to a sealed grant.
    let pair = ConnectedPair::new(&mut fabric).await;
    let buffer = pool.adopt_bytes(vec![0xee; 4096].into_boxed_slice());
    let grant = pair
        .server_end
        .grant_write(buffer, 0..4096, LONG_GRANT_TTL)
        .unwrap();
    let read_buffer = fabric.client.pool().lease(4096).await.unwrap();
    let result = pair.client_end.read(read_buffer, grant.remote()).await;
    assert_eq!(
        result.err(),
        Some(OperationError::RemoteAccess),
        "READ of a write grant"
    );
    pair.assert_failed_with_remote_access_error(&fabric).await;
    let buffer = grant.seal().await.into_buffer();
    let pair = ConnectedPair::new(&mut fabric).await;
    let grant = pair
        .server_end
        .grant_write(buffer, 0..4096, LONG_GRANT_TTL)
        .unwrap();
    let remote_range = grant.remote();
    let buffer = grant.seal().await.into_buffer();
    let result = pair
        .client_end
        .write(frozen_buffer(&fabric.client, &[1]), remote_range, None)
        .await;
    assert_eq!(
        result,
        Err(OperationError::RemoteAccess),
        "WRITE to a sealed grant"
    );
    pair.assert_failed_with_remote_access_error(&fabric).await;
    assert!(buffer.iter().all(|byte| *byte == 0xee));
}

async fn revoked_sealed_and_expired_grants_are_rejected(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    for invalidation_cause in ["dropped", "sealed", "expired"] {
        let pair = ConnectedPair::new(&mut fabric).await;
        let ttl = if invalidation_cause == "expired" {
            Duration::from_millis(1)
        } else {
            LONG_GRANT_TTL
        };
        let buffer = fabric.server_domain.pool().lease(3 * 4096).await.unwrap();
        let grant = pair
            .server_end
            .grant_write(buffer, GRANTED_RANGE, ttl)
            .unwrap();
        let remote_range = grant.remote();
        let mut expired_grant = None;
        match invalidation_cause {
            "dropped" => drop(grant),
            "sealed" => drop(grant.seal().await),
            _ => {
                tokio::time::sleep(scale_by_slowdown(Duration::from_millis(20))).await;
                expired_grant = Some(grant);
            }
        }
        let result = pair
            .client_end
            .write(frozen_buffer(&fabric.client, &[1; 10]), remote_range, None)
            .await;
        assert_eq!(
            result,
            Err(OperationError::RemoteAccess),
            "WRITE to a grant that was {invalidation_cause}"
        );
        pair.assert_failed_with_remote_access_error(&fabric).await;
        drop(expired_grant);

        let pair = ConnectedPair::new(&mut fabric).await;
        let source = frozen_buffer(&fabric.server_domain, &[1; 3 * 4096]);
        let grant = pair
            .server_end
            .grant_read(source, GRANTED_RANGE, ttl)
            .unwrap();
        let remote_range = grant.remote();
        let mut expired_grant = None;
        match invalidation_cause {
            "dropped" => drop(grant),
            "sealed" => grant.revoke(),
            _ => {
                tokio::time::sleep(scale_by_slowdown(Duration::from_millis(20))).await;
                expired_grant = Some(grant);
            }
        }
        let read_buffer = fabric.client.pool().lease(4096).await.unwrap();
        let result = pair.client_end.read(read_buffer, remote_range).await;
        assert_eq!(
            result.err(),
            Some(OperationError::RemoteAccess),
            "READ of a grant that was {invalidation_cause}"
        );
        pair.assert_failed_with_remote_access_error(&fabric).await;
        drop(expired_grant);
    }
}

async fn key_is_invalid_on_another_connection(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let granting_pair = ConnectedPair::new(&mut fabric).await;
    let other_pair = ConnectedPair::new(&mut fabric).await;
    let buffer = fabric.server_domain.pool().lease(4096).await.unwrap();
    let grant = granting_pair
        .server_end
        .grant_write(buffer, 0..4096, LONG_GRANT_TTL)
        .unwrap();
    let result = other_pair
        .client_end
        .write(
            frozen_buffer(&fabric.client, &[1; 4096]),
            grant.remote(),
            None,
        )
        .await;
    assert_eq!(result, Err(OperationError::RemoteAccess));
    other_pair
        .assert_failed_with_remote_access_error(&fabric)
        .await;
    // The connection that owns the grant is unaffected.
    granting_pair
        .client_end
        .write(
            frozen_buffer(&fabric.client, &[7; 4096]),
            grant.remote(),
            None,
        )
        .await
        .unwrap();
    assert_eq!(&grant.seal().await[..], &[7; 4096]);
}

async fn random_keys_are_rejected(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let source = frozen_buffer(&fabric.client, &[1; 64]);
    let mut accepted_key_count = 0;
    // On verbs, generate 32-bit keys, because RDMA devices check only 32 bits. Also make fewer
    // attempts, because each needs a new connection and verbs connections are slow to set up.
    let (attempt_count, key_mask) = if provider == Provider::Verbs {
        (500, u64::from(u32::MAX))
    } else {
        (10_000, u64::MAX)
    };
    for _ in 0..attempt_count {
        let (client, server) = fabric.connect().await;
        let buffer = fabric.server_domain.pool().lease(4096).await.unwrap();
        let grant = server.grant_write(buffer, 0..4096, LONG_GRANT_TTL).unwrap();
        let remote_range = Remote {
            address: grant.remote().address,
            bytes: 64,
            key: rand::random::<u64>() & key_mask,
        };
        accepted_key_count += u32::from(
            client.write(source.clone(), remote_range, None).await
                != Err(OperationError::RemoteAccess),
        );
    }
    assert_eq!(accepted_key_count, 0);
}

async fn operations_posted_after_a_failed_one_are_flushed(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let pair = ConnectedPair::new(&mut fabric).await;
    let buffer = fabric.server_domain.pool().lease(4096).await.unwrap();
    let grant = pair
        .server_end
        .grant_write(buffer, 0..4096, LONG_GRANT_TTL)
        .unwrap();
    let source = frozen_buffer(&fabric.client, &[3; 4096]);
    let mut completions = Vec::new();
    for i in 0..40u32 {
        let mut remote_range = grant.remote();
        remote_range.key ^= u64::from(i == 20);
        match pair
            .client_end
            .post_write(source.clone(), remote_range, None)
            .await
        {
            Ok(completion) => completions.push(completion),
            Err(error) => assert!(i > 20 && error == OperationError::Flushed),
        }
    }
    for (i, completion) in completions.into_iter().enumerate() {
        let expected = match i {
            0..20 => Ok(()),
            20 => Err(OperationError::RemoteAccess),
            _ => Err(OperationError::Flushed),
        };
        assert_eq!(completion.await, expected, "operation {i}");
    }
    pair.assert_failed_with_remote_access_error(&fabric).await;
    // `post_write_then_send` has one completion for both operations. If the WRITE fails, that
    // completion reports the WRITE's error.
    let pair = ConnectedPair::new(&mut fabric).await;
    let invalid_remote_range = Remote {
        key: 1,
        ..grant.remote()
    };
    let message = Bytes::from_static(b"never");
    let write_then_send_completion = pair
        .client_end
        .post_write_then_send(source.clone(), invalid_remote_range, message)
        .await
        .unwrap();
    assert_eq!(
        write_then_send_completion.await,
        Err(OperationError::RemoteAccess)
    );
    pair.assert_failed_with_remote_access_error(&fabric).await;
    drop(pair);
    let mut source = source;
    for _ in 0..1000 {
        match source.try_unfreeze() {
            Ok(_) => return,
            Err(shared_buffer) => source = shared_buffer,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("a failed operation never released its source buffer");
}

/// Drops or seals a grant at varying moments during a burst of WRITEs, then allocates the grant's
/// memory to a new buffer. No late WRITE may change that buffer.
async fn memory_of_a_dropped_grant_is_never_written_after_its_reuse(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let source = frozen_buffer(&fabric.client, &[0xbb; 256 << 10]);
    let reused_buffer_contents = vec![0xaa; 15 << 20];
    for round in 0..u64::from(scaled_repeat_count(60)) {
        let (client, server) = fabric.connect().await;
        let buffer = fabric.server_domain.pool().lease(256 << 10).await.unwrap();
        let grant = server
            .grant_write(buffer, 0..256 << 10, LONG_GRANT_TTL)
            .unwrap();
        let remote_range = grant.remote();
        let mut completions = Vec::new();
        for _ in 0..8 {
            completions.push(client.post_write(source.clone(), remote_range, None).await);
        }
        let write_burst = tokio::spawn(async move {
            for completion in completions.into_iter().flatten() {
                // Writes are rejected or flushed once the grant is dropped.
                let _ = completion.await;
            }
        });
        tokio::time::sleep(Duration::from_micros(round * 17 % 700)).await;
        if round % 2 == 0 {
            drop(grant);
        } else {
            let sealed_grant = grant.seal().await;
            let bytes_when_sealed = sealed_grant.to_vec();
            tokio::time::sleep(Duration::from_micros(200)).await;
            assert!(
                sealed_grant[..] == bytes_when_sealed[..],
                "sealed bytes changed"
            );
        }
        let mut reused_buffer = fabric.server_domain.pool().lease(15 << 20).await.unwrap();
        reused_buffer.copy_from_slice(&reused_buffer_contents);
        write_burst.await.unwrap();
        assert!(
            reused_buffer[..] == reused_buffer_contents[..],
            "a late WRITE changed reused memory in round {round}"
        );
    }
}

async fn locally_rejected_operations_keep_the_connection_open(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let oversized_message = Bytes::from(vec![0; tenfour_rdma::MESSAGE_BYTES_MAX + 1]);
    assert_eq!(
        client.send(oversized_message).await,
        Err(OperationError::MessageTooLong)
    );
    let grant = server
        .grant_write(
            fabric.server_domain.pool().try_lease(100).unwrap(),
            0..100,
            LONG_GRANT_TTL,
        )
        .unwrap();
    let oversized_source = frozen_buffer(&fabric.client, &[0; 101]);
    assert_eq!(
        client.write(oversized_source, grant.remote(), None).await,
        Err(OperationError::LocalProtection)
    );
    let source_from_server_pool = frozen_buffer(&fabric.server_domain, &[0; 10]);
    assert_eq!(
        client
            .write(source_from_server_pool.clone(), grant.remote(), None)
            .await,
        Err(OperationError::LocalProtection)
    );
    let short_buffer = fabric.client.pool().try_lease(99).unwrap();
    assert_eq!(
        client.read(short_buffer, grant.remote()).await.err(),
        Some(OperationError::LocalProtection)
    );
    let buffer_from_client_pool = fabric.client.pool().try_lease(10).unwrap();
    let grant_failure = server
        .grant_write(buffer_from_client_pool, 0..10, LONG_GRANT_TTL)
        .err()
        .unwrap();
    assert_eq!(grant_failure.error, GrantError::OtherDomain);
    assert!(
        client
            .grant_write(grant_failure.buffer, 0..10, LONG_GRANT_TTL)
            .is_ok(),
        "the rejected buffer should be usable again"
    );
    assert_eq!(
        client
            .grant_read(source_from_server_pool, 0..10, LONG_GRANT_TTL)
            .err(),
        Some(GrantError::OtherDomain)
    );
    client.send(Bytes::from_static(b"alive")).await.unwrap();
    assert!(client.is_connected() && server.is_connected());
}

async fn send_to_stalled_receiver_fails_with_receiver_not_ready(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let source = frozen_buffer(&fabric.client, &[5; 100]);
    let mut sent_count = 0u32;
    for uses_write_then_send in [true, false] {
        let (client, server) = fabric.connect().await;
        let grant = server
            .grant_write(
                fabric.server_domain.pool().lease(100).await.unwrap(),
                0..100,
                LONG_GRANT_TTL,
            )
            .unwrap();
        let send = async |message: Bytes| match uses_write_then_send {
            true => {
                client
                    .post_write_then_send(source.clone(), grant.remote(), message)
                    .await?
                    .await
            }
            false => client.send(message).await,
        };
        sent_count = 0;
        let error = loop {
            match send(sent_count.to_le_bytes().to_vec().into()).await {
                Ok(()) => sent_count += 1,
                Err(error) => break error,
            }
            assert!(sent_count < 10_000, "the receive queue should be bounded");
        };
        assert_eq!(error, OperationError::ReceiverNotReady);
        // Either end may time out first, and then reports the error to the other. The server's end
        // closes in both cases.
        server.closed().await;
        assert_eq!(
            server.error(),
            Some(ConnectionError::Rejected(OperationError::ReceiverNotReady))
        );
        // Messages that arrived before the failure can still be received.
        for i in 0..sent_count {
            assert_eq!(
                server.recv().await,
                Ok(Received::Message(i.to_le_bytes().to_vec().into()))
            );
        }
        assert!(server.recv().await.is_err());
    }

    // A receiver that is slow, but not stalled, causes no error.
    let (client, server) = fabric.connect().await;
    let slow_receive = async {
        tokio::time::sleep(scale_by_slowdown(Duration::from_millis(25))).await;
        for i in 0..sent_count + 50 {
            assert_eq!(
                server.recv().await,
                Ok(Received::Message(i.to_le_bytes().to_vec().into()))
            );
        }
    };
    let send_all = async {
        for i in 0..sent_count + 50 {
            client.send(i.to_le_bytes().to_vec().into()).await.unwrap();
        }
    };
    tokio::join!(slow_receive, send_all);
}

async fn close_flushes_and_notifies_peer(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    client
        .send(Bytes::from_static(b"last words"))
        .await
        .unwrap();
    let recv_task = tokio::spawn({
        let client = client.clone();
        async move { client.recv().await }
    });
    tokio::time::sleep(Duration::from_millis(5)).await;
    client.close().await;
    assert_eq!(recv_task.await.unwrap(), Err(ConnectionError::Closed));
    assert_eq!(client.error(), Some(ConnectionError::Closed));
    server.closed().await;
    assert_eq!(
        server.recv().await,
        Ok(Received::Message(Bytes::from_static(b"last words")))
    );
    assert_eq!(server.recv().await, Err(ConnectionError::PeerClosed));
    assert_eq!(
        server.send(Bytes::new()).await,
        Err(OperationError::Flushed)
    );
    server.close().await;
}

async fn dropping_the_last_clone_closes_the_connection(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let client_clone = client.clone();
    drop(client);
    client_clone
        .send(Bytes::from_static(b"still here"))
        .await
        .unwrap();
    drop(client_clone);
    server.closed().await;
    assert_eq!(server.error(), Some(ConnectionError::PeerClosed));
}

async fn peer_with_wrong_cluster_key_is_rejected(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let other_cluster_domain = open(
        provider,
        &ClusterKey::generate(),
        "other-cluster",
        tunables(),
    );
    let server_endpoint = fabric.listener.local_endpoint();
    for _ in 0..3 {
        let error = other_cluster_domain
            .connect(&server_endpoint, ConnectOptions::default())
            .await
            .unwrap_err();
        assert!(
            matches!(error, ConnectError::Handshake(HandshakeError::WrongKey)),
            "{error}"
        );
        assert!(!error.is_retryable());
    }
    // Peers with the wrong cluster key never reach `accept`, so the listener's next connection
    // comes from the legitimate client.
    let (client, _server) = fabric.connect().await;
    client.send(Bytes::from_static(b"ours")).await.unwrap();
}

async fn connections_can_be_rejected_or_time_out(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let server_endpoint = fabric.listener.local_endpoint();
    let options = ConnectOptions {
        private_data: vec![1; 56],
        ..Default::default()
    };
    let reject_future = async {
        let connect_request = fabric.listener.accept().await.unwrap();
        assert_eq!(connect_request.private_data(), [1; 56]);
        connect_request.reject().await;
    };
    let (connect_result, ()) = tokio::join!(
        fabric.client.connect(&server_endpoint, options),
        reject_future
    );
    assert!(matches!(connect_result, Err(ConnectError::Rejected)));

    let options = ConnectOptions {
        private_data: vec![1; 57],
        ..Default::default()
    };
    let connect_result = fabric.client.connect(&server_endpoint, options).await;
    assert!(matches!(
        connect_result,
        Err(ConnectError::PrivateDataTooLong)
    ));

    // Nobody calls `accept`, so the connection attempt times out.
    let options = ConnectOptions {
        timeout: Duration::from_millis(50),
        ..Default::default()
    };
    let connect_result = fabric.client.connect(&server_endpoint, options).await;
    assert!(matches!(connect_result, Err(ConnectError::Timeout)));
    // The timed-out request may still be in the accept queue; discard it.
    if let Ok(stale_request) = tokio::time::timeout(
        scale_by_slowdown(Duration::from_secs(1)),
        fabric.listener.accept(),
    )
    .await
    {
        drop(stale_request.unwrap().accept(Vec::new()).await);
    }

    let other_provider = match provider {
        Provider::Shm => Provider::Tcp,
        Provider::Tcp | Provider::Verbs => Provider::Shm,
    };
    let other_endpoint = endpoint(other_provider, &fabric.dir);
    let connect_result = fabric
        .client
        .connect(&other_endpoint, ConnectOptions::default())
        .await;
    assert!(matches!(
        connect_result,
        Err(ConnectError::WrongProvider { .. })
    ));
    assert!(matches!(
        fabric.server_domain.listen(&other_endpoint).await,
        Err(ListenError::WrongProvider { .. })
    ));

    // An endpoint is in use while its listener exists, and free after the listener is dropped.
    let second_listen_result = fabric.server_domain.listen(&server_endpoint).await;
    assert!(
        matches!(second_listen_result, Err(ListenError::InUse { .. })),
        "{second_listen_result:?}"
    );
    let TestFabric {
        listener,
        server_domain,
        client: client_domain,
        dir: _dir,
        ..
    } = fabric;
    drop(listener);
    let mut new_listener = None;
    for _ in 0..500 {
        match server_domain.listen(&server_endpoint).await {
            Ok(listener) => {
                new_listener = Some(listener);
                break;
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    drop(new_listener.expect("the endpoint should be free again"));
    let mut connect_result = client_domain
        .connect(&server_endpoint, ConnectOptions::default())
        .await;
    for _ in 0..100 {
        if matches!(connect_result, Err(ConnectError::Io(_))) {
            break;
        }
        connect_result = client_domain
            .connect(&server_endpoint, ConnectOptions::default())
            .await;
    }
    assert!(
        matches!(connect_result, Err(ConnectError::Io(_))),
        "{connect_result:?}"
    );
}

async fn idle_unauthenticated_peers_do_not_delay_new_connections(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let server_endpoint = fabric.listener.local_endpoint();
    let mut idle_peers: Vec<Box<dyn std::any::Any>> = Vec::new();
    for _ in 0..20 {
        match &server_endpoint {
            tenfour_rdma::Endpoint::Shm(path) => {
                idle_peers.push(Box::new(
                    std::os::unix::net::UnixStream::connect(path).unwrap(),
                ));
            }
            tenfour_rdma::Endpoint::Tcp(address) => {
                idle_peers.push(Box::new(std::net::TcpStream::connect(address).unwrap()));
            }
            // The RDMA connection manager offers no way to open a connection and send nothing, so
            // use peers with the wrong cluster key instead.
            _ => {
                let other_cluster_domain = open(
                    provider,
                    &ClusterKey::generate(),
                    "other-cluster",
                    tunables(),
                );
                let server_endpoint = server_endpoint.clone();
                let connect_future = async move {
                    other_cluster_domain
                        .connect(&server_endpoint, ConnectOptions::default())
                        .await
                };
                idle_peers.push(Box::new(tokio::spawn(connect_future)));
            }
        }
    }
    let (client, _server) =
        tokio::time::timeout(scale_by_slowdown(Duration::from_secs(2)), fabric.connect())
            .await
            .unwrap();
    client
        .send(Bytes::from_static(b"not kept waiting"))
        .await
        .unwrap();
    drop(idle_peers);
}

/// Checks pool memory only. `processes.rs` checks for leaked file descriptors and mappings.
async fn connections_do_not_leak_pool_memory(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let data = pseudorandom_bytes(5, 10_000);
    for i in 0..scaled_repeat_count(200) {
        let (client, server) = fabric.connect().await;
        let buffer = fabric.server_domain.pool().lease(10_000).await.unwrap();
        let grant = server
            .grant_write(buffer, 0..10_000, LONG_GRANT_TTL)
            .unwrap();
        let completion = client
            .post_write(frozen_buffer(&fabric.client, &data), grant.remote(), None)
            .await
            .unwrap();
        match i % 4 {
            0 => completion.await.unwrap(),
            1 => drop(client),
            2 => drop(server),
            _ => drop(grant),
        }
    }
    for pool in [
        fabric.server_domain.pool().clone(),
        fabric.client.pool().clone(),
    ] {
        wait_until("all memory returns to the pool", || {
            pool.free_bytes() == pool.capacity_bytes()
        })
        .await;
    }
}

//! Conformance tests for successful operations, which every provider (shared memory, TCP, RDMA
//! verbs) must pass.
//!
//! A *grant* lets the peer read or write one range of a buffer. *Sealing* a write grant revokes it
//! and returns the written bytes. *Caller memory* is allocated by the application, outside the
//! buffer pool. The pool can *adopt* such memory, which lets connections use it in place.
//!
//! Providers are listed in `on_every_provider!`. Rejected operations are tested in
//! `conformance_rejections.rs`.

use crate::common::{
    self, LONG_GRANT_TTL, TestFabric, frozen_buffer, pseudorandom_bytes, scaled_repeat_count,
    slowdown_factor, with_step_timeout,
};
use bytes::Bytes;
use tenfour_rdma::{
    Connection, Grant, GrantError, OperationError, Provider, Received, Remote, Unsealed,
};

on_every_provider!(
    connecting_exchanges_private_data,
    write_lands_exactly_in_granted_range,
    a_read_fetches_exactly_what_was_granted,
    immediate_arrives_after_written_data,
    messages_arrive_whole_and_in_order,
    written_data_arrives_before_next_message,
    sixty_four_operations_are_outstanding_in_both_directions,
    posts_beyond_send_queue_depth_stay_in_order,
    one_mebibyte_is_written_and_read_back,
    empty_operations_need_no_grant,
    many_connections_share_a_domain,
    one_frozen_buffer_fans_out_to_fourteen_connections,
    dropping_a_completion_does_not_cancel_the_operation,
    memory_is_freed_after_completion_handle_is_dropped,
    pool_pressure_reclaims_completed_operations,
    sealed_grant_returns_its_buffer,
    caller_memory_is_accessed_in_place,
    caller_memory_works_as_write_source_and_read_destination,
    caller_memory_is_held_until_grants_end,
);

async fn grant_zeroed_buffer(
    connection: &Connection,
    domain: &tenfour_rdma::Domain,
    length_bytes: usize,
) -> Grant<Unsealed> {
    let mut buffer = domain.pool().lease(length_bytes).await.unwrap();
    buffer.fill(0);
    connection
        .grant_write(buffer, 0..length_bytes, LONG_GRANT_TTL)
        .unwrap()
}

async fn connecting_exchanges_private_data(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    assert_eq!(client.peer_private_data(), b"from the server");
    assert_eq!(server.peer_private_data(), b"from the client");
    assert_eq!((client.provider(), server.provider()), (provider, provider));
    assert_ne!(client.id(), server.id());
    assert!(client.is_connected() && server.is_connected());
}

async fn write_lands_exactly_in_granted_range(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let mut buffer = fabric.server_domain.pool().lease(8192).await.unwrap();
    buffer.fill(0xee);
    let grant = server
        .grant_write(buffer, 1000..3000, LONG_GRANT_TTL)
        .unwrap();
    assert_eq!(grant.remote().bytes, 2000);
    let data = pseudorandom_bytes(1, 2000);
    client
        .write(frozen_buffer(&fabric.client, &data), grant.remote(), None)
        .await
        .unwrap();
    let subrange = grant.remote().subrange(500, 10).unwrap();
    client
        .write(frozen_buffer(&fabric.client, &[5; 10]), subrange, None)
        .await
        .unwrap();
    let sealed_grant = grant.seal().await;
    assert_eq!(&sealed_grant[..500], &data[..500]);
    assert_eq!(&sealed_grant[500..510], &[5; 10]);
    assert_eq!(&sealed_grant[510..], &data[510..]);
    let buffer = sealed_grant.into_buffer();
    assert!(
        buffer[..1000]
            .iter()
            .chain(&buffer[3000..])
            .all(|byte| *byte == 0xee)
    );
}

async fn a_read_fetches_exactly_what_was_granted(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let data = pseudorandom_bytes(2, 10_000);
    let grant = server
        .grant_read(
            frozen_buffer(&fabric.server_domain, &data),
            100..9000,
            LONG_GRANT_TTL,
        )
        .unwrap();
    let mut read_buffer = fabric.client.pool().lease(9000).await.unwrap();
    read_buffer.fill(0xee);
    let read_data = client.read(read_buffer, grant.remote()).await.unwrap();
    assert_eq!(&read_data[..8900], &data[100..9000]);
    assert_eq!(&read_data[8900..], &[0xee; 100]);
    let subrange = grant.remote().subrange(17, 3).unwrap();
    let read_data = client.read(read_data, subrange).await.unwrap();
    assert_eq!(&read_data[..3], &data[117..120]);
    // The memory returns to the pool once the grant is revoked and no READ can access it.
    grant.revoke();
    let pool = fabric.server_domain.pool().clone();
    common::wait_until("the granted memory returns to the pool", || {
        pool.free_bytes() == pool.capacity_bytes()
    })
    .await;
}

async fn immediate_arrives_after_written_data(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    for round in 0..scaled_repeat_count(200) {
        let grant = grant_zeroed_buffer(&server, &fabric.server_domain, 6000).await;
        let data = pseudorandom_bytes(u64::from(round), 6000);
        let completion = client
            .post_write(
                frozen_buffer(&fabric.client, &data),
                grant.remote(),
                Some(round),
            )
            .await
            .unwrap();
        assert_eq!(
            server.recv().await,
            Ok(Received::Immediate {
                value: round,
                bytes: 6000
            })
        );
        assert_eq!(&grant.seal().await[..], &data[..]);
        completion.await.unwrap();
    }
}

async fn messages_arrive_whole_and_in_order(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let message_lengths: Vec<usize> = (0..scaled_repeat_count(300) as usize)
        .map(|i| (i * 7919) % 16_385)
        .chain([16_384, 0, 1])
        .collect();
    let send_all = async {
        for (i, length) in message_lengths.iter().enumerate() {
            // Await only every 50th completion, to keep many sends in flight.
            let completion = client
                .post_send(pseudorandom_bytes(i as u64, *length).into())
                .await
                .unwrap();
            if i % 50 == 0 {
                completion.await.unwrap();
            }
        }
    };
    let receive_all = async {
        for (i, length) in message_lengths.iter().enumerate() {
            let Ok(Received::Message(message)) = server.recv().await else {
                panic!("failed to receive message {i}")
            };
            assert_eq!(
                message,
                pseudorandom_bytes(i as u64, *length),
                "message {i}"
            );
        }
    };
    tokio::join!(send_all, receive_all);
}

async fn written_data_arrives_before_next_message(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    for round in 0..u64::from(scaled_repeat_count(100)) {
        let grant = grant_zeroed_buffer(&server, &fabric.server_domain, 100_000).await;
        let data = pseudorandom_bytes(round, 100_000);
        let source = frozen_buffer(&fabric.client, &data);
        let completion = client
            .post_write_then_send(source, grant.remote(), Bytes::from_static(b"placed"))
            .await
            .unwrap();
        assert_eq!(
            server.recv().await,
            Ok(Received::Message(Bytes::from_static(b"placed")))
        );
        assert_eq!(&grant.seal().await[..], &data[..]);
        completion.await.unwrap();
    }
}

/// Both ends have WRITEs (with immediate data) and READs in flight at the same time.
async fn sixty_four_operations_are_outstanding_in_both_directions(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let run_one_direction = |local_end: Connection,
                             local_domain: tenfour_rdma::Domain,
                             remote_end: Connection,
                             remote_domain: tenfour_rdma::Domain| async move {
        let mut write_completions = Vec::new();
        let mut read_completions = Vec::new();
        let mut grant_pairs = Vec::new();
        for i in 0..32u64 {
            let write_grant = grant_zeroed_buffer(&remote_end, &remote_domain, 5000).await;
            let source = frozen_buffer(&local_domain, &pseudorandom_bytes(i, 5000));
            write_completions.push(
                local_end
                    .post_write(source, write_grant.remote(), Some(i as u32))
                    .await
                    .unwrap(),
            );
            let read_grant = remote_end
                .grant_read(
                    frozen_buffer(&remote_domain, &pseudorandom_bytes(i + 100, 3000)),
                    0..3000,
                    LONG_GRANT_TTL,
                )
                .unwrap();
            let read_buffer = local_domain.pool().lease(3000).await.unwrap();
            read_completions.push(
                local_end
                    .post_read(read_buffer, read_grant.remote())
                    .await
                    .unwrap(),
            );
            grant_pairs.push((write_grant, read_grant));
        }
        for (i, read_completion) in read_completions.into_iter().enumerate() {
            assert_eq!(
                &read_completion.await.unwrap()[..],
                pseudorandom_bytes(i as u64 + 100, 3000)
            );
        }
        for (i, write_completion) in write_completions.into_iter().enumerate() {
            write_completion.await.unwrap();
            assert_eq!(
                remote_end.recv().await,
                Ok(Received::Immediate {
                    value: i as u32,
                    bytes: 5000
                })
            );
        }
        for (i, (write_grant, _)) in grant_pairs.into_iter().enumerate() {
            assert_eq!(
                &write_grant.seal().await[..],
                pseudorandom_bytes(i as u64, 5000)
            );
        }
    };
    tokio::join!(
        run_one_direction(
            client.clone(),
            fabric.client.clone(),
            server.clone(),
            fabric.server_domain.clone()
        ),
        run_one_direction(
            server,
            fabric.server_domain.clone(),
            client,
            fabric.client.clone()
        ),
    );
}

async fn posts_beyond_send_queue_depth_stay_in_order(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let grant = grant_zeroed_buffer(&server, &fabric.server_domain, 64).await;
    let source = frozen_buffer(&fabric.client, &[1; 64]);
    let send_all = async {
        let mut last_completion = None;
        for value in 0..scaled_repeat_count(5000) {
            last_completion = Some(
                client
                    .post_write(source.clone(), grant.remote(), Some(value))
                    .await
                    .unwrap(),
            );
        }
        last_completion.unwrap().await.unwrap();
    };
    let receive_all = async {
        for value in 0..scaled_repeat_count(5000) {
            assert_eq!(
                server.recv().await,
                Ok(Received::Immediate { value, bytes: 64 })
            );
        }
    };
    tokio::join!(send_all, receive_all);
}

async fn one_mebibyte_is_written_and_read_back(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let data = pseudorandom_bytes(9, 1 << 20);
    let source = frozen_buffer(&fabric.client, &data);
    for _ in 0..scaled_repeat_count(20) {
        let grant = grant_zeroed_buffer(&server, &fabric.server_domain, 1 << 20).await;
        client
            .write(source.clone(), grant.remote(), None)
            .await
            .unwrap();
        let written_buffer = grant.seal().await.into_buffer().freeze();
        assert!(written_buffer[..] == data[..]);
        let read_grant = server
            .grant_read(written_buffer, 0..1 << 20, LONG_GRANT_TTL)
            .unwrap();
        let read_buffer = fabric.client.pool().lease(1 << 20).await.unwrap();
        let read_data = client.read(read_buffer, read_grant.remote()).await.unwrap();
        assert!(read_data[..] == data[..]);
    }
}

async fn empty_operations_need_no_grant(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let empty_remote_range = Remote {
        address: 0,
        bytes: 0,
        key: 0,
    };
    let empty_buffer = frozen_buffer(&fabric.client, &[]);
    client
        .write(empty_buffer, empty_remote_range, Some(77))
        .await
        .unwrap();
    assert_eq!(
        server.recv().await,
        Ok(Received::Immediate {
            value: 77,
            bytes: 0
        })
    );
    client.send(Bytes::new()).await.unwrap();
    assert_eq!(server.recv().await, Ok(Received::Message(Bytes::new())));
}

async fn many_connections_share_a_domain(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let mut connection_pairs = Vec::new();
    for _ in 0..40 {
        connection_pairs.push(fabric.connect().await);
    }
    let transfers = connection_pairs
        .iter()
        .enumerate()
        .map(|(i, (client, server))| {
            let fabric = &fabric;
            async move {
                for round in 0..u64::from(scaled_repeat_count(20)) {
                    let grant = grant_zeroed_buffer(server, &fabric.server_domain, 4096).await;
                    let data = pseudorandom_bytes(i as u64 * 1000 + round, 4096);
                    client
                        .write(
                            frozen_buffer(&fabric.client, &data),
                            grant.remote(),
                            Some(i as u32),
                        )
                        .await
                        .unwrap();
                    assert_eq!(
                        server.recv().await,
                        Ok(Received::Immediate {
                            value: i as u32,
                            bytes: 4096
                        })
                    );
                    assert_eq!(&grant.seal().await[..], &data[..]);
                }
            }
        });
    let transfer_futures: Vec<_> = transfers.collect();
    for transfer in transfer_futures {
        transfer.await;
    }
    drop(connection_pairs);
    let pool = fabric.server_domain.pool().clone();
    common::wait_until("all memory returns to the pool", || {
        pool.free_bytes() == pool.capacity_bytes()
    })
    .await;
}

async fn one_frozen_buffer_fans_out_to_fourteen_connections(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let mut connection_pairs = Vec::new();
    for _ in 0..14 {
        connection_pairs.push(fabric.connect().await);
    }
    let data = pseudorandom_bytes(3, 14 * 4096);
    let stripe = frozen_buffer(&fabric.client, &data);
    let mut grants = Vec::new();
    let mut completions = Vec::new();
    for (i, (client, server)) in connection_pairs.iter().enumerate() {
        let grant = grant_zeroed_buffer(server, &fabric.server_domain, 4096).await;
        let shard = stripe.slice(i * 4096..(i + 1) * 4096).unwrap();
        completions.push(
            client
                .post_write(shard, grant.remote(), Some(i as u32))
                .await
                .unwrap(),
        );
        grants.push(grant);
    }
    for ((i, grant), write_completion) in grants.into_iter().enumerate().zip(completions) {
        write_completion.await.unwrap();
        assert_eq!(&grant.seal().await[..], &data[i * 4096..(i + 1) * 4096]);
    }
    assert!(
        stripe.try_unfreeze().is_ok(),
        "every operation should have released its slice"
    );
}

async fn dropping_a_completion_does_not_cancel_the_operation(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let data = pseudorandom_bytes(4, 1 << 20);
    for round in 0..scaled_repeat_count(20) {
        let grant = grant_zeroed_buffer(&server, &fabric.server_domain, 1 << 20).await;
        let completion = client
            .post_write(
                frozen_buffer(&fabric.client, &data),
                grant.remote(),
                Some(round),
            )
            .await
            .unwrap();
        drop(completion);
        // Allocate and overwrite free pool memory. This corrupts the transfer if the WRITE released
        // its source buffer too early.
        if let Some(mut free_buffer) = fabric.client.pool().try_lease(1 << 20) {
            free_buffer.fill(0xdd);
        }
        assert_eq!(
            server.recv().await,
            Ok(Received::Immediate {
                value: round,
                bytes: 1 << 20
            })
        );
        assert!(grant.seal().await[..] == data[..]);

        let read_grant = server
            .grant_read(
                frozen_buffer(&fabric.server_domain, &data),
                0..1 << 20,
                LONG_GRANT_TTL,
            )
            .unwrap();
        let read_buffer = fabric.client.pool().lease(1 << 20).await.unwrap();
        drop(
            client
                .post_read(read_buffer, read_grant.remote())
                .await
                .unwrap(),
        );
        client
            .send(Bytes::from_static(b"after the read"))
            .await
            .unwrap();
        server.recv().await.unwrap();
    }
    let pool = fabric.client.pool().clone();
    common::wait_until("the memory returns to the pool", || {
        pool.free_bytes() == pool.capacity_bytes()
    })
    .await;
    assert!(client.is_connected());
}

async fn memory_is_freed_after_completion_handle_is_dropped(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let grant = grant_zeroed_buffer(&server, &fabric.server_domain, 4096).await;
    let retained_completion = client
        .post_write(
            frozen_buffer(&fabric.client, &[1; 4096]),
            grant.remote(),
            None,
        )
        .await
        .unwrap();
    let dropped_completion = client
        .post_write(
            frozen_buffer(&fabric.client, &[2; 4096]),
            grant.remote(),
            None,
        )
        .await
        .unwrap();
    drop(dropped_completion);
    let pool = fabric.client.pool().clone();
    common::wait_until("the memory returns to the pool", || {
        pool.free_bytes() == pool.capacity_bytes()
    })
    .await;
    assert_eq!(with_step_timeout(retained_completion).await, Ok(()));
    assert_eq!(&grant.seal().await[..], &[2; 4096]);
}

async fn sealed_grant_returns_its_buffer(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let mut grant = grant_zeroed_buffer(&server, &fabric.server_domain, 4096).await;
    for round in 0..scaled_repeat_count(50) as u8 {
        client
            .write(
                frozen_buffer(&fabric.client, &[round; 4096]),
                grant.remote(),
                None,
            )
            .await
            .unwrap();
        let stale_remote_range = grant.remote();
        let mut buffer = grant.seal().await.into_buffer();
        assert_eq!(&buffer[..], &[round; 4096]);
        buffer[0] = 0xff;
        grant = server.grant_write(buffer, 0..4096, LONG_GRANT_TTL).unwrap();
        assert_ne!(
            stale_remote_range.key,
            grant.remote().key,
            "keys must not be reused"
        );
    }
    let stale_remote_range = grant.remote();
    drop(grant.seal().await);
    let result = client
        .write(
            frozen_buffer(&fabric.client, &[0; 1]),
            stale_remote_range,
            None,
        )
        .await;
    assert_eq!(result, Err(OperationError::RemoteAccess));
}

/// Writes 20 times as much data as the pool holds, or less on slow machines. The test neither
/// awaits completions nor receives messages, so the pool itself must reclaim the buffers of
/// finished writes.
async fn pool_pressure_reclaims_completed_operations(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let grant = grant_zeroed_buffer(&server, &fabric.server_domain, 1 << 20).await;
    let started_at = std::time::Instant::now();
    let round_count = scaled_repeat_count(320);
    for round in 1..=round_count {
        let mut buffer = fabric.client.pool().lease(1 << 20).await.unwrap();
        buffer.fill(round as u8);
        drop(
            client
                .post_write(buffer.freeze(), grant.remote(), None)
                .await
                .unwrap(),
        );
    }
    let elapsed_seconds = started_at.elapsed().as_secs();
    assert!(
        elapsed_seconds < 5 * u64::from(slowdown_factor()),
        "the writes took too long: {elapsed_seconds} s"
    );
    client.send(Bytes::from_static(b"done")).await.unwrap();
    assert!(
        grant
            .seal()
            .await
            .iter()
            .all(|byte| *byte == round_count as u8)
    );
}

/// Deliberately not a multiple of the page size.
const UNALIGNED_BYTES: usize = 100_003;

async fn caller_memory_is_accessed_in_place(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let pool = fabric.server_domain.pool().clone();
    let initial_free_bytes = fabric.server_domain.pool().free_bytes();
    let mut buffer = pool.adopt_bytes(vec![0xee; UNALIGNED_BYTES].into_boxed_slice());
    let original_address = buffer.as_ptr();
    for round in 0..3 {
        let grant = server
            .grant_write(buffer, 1000..UNALIGNED_BYTES - 1000, LONG_GRANT_TTL)
            .unwrap();
        let data = pseudorandom_bytes(round, UNALIGNED_BYTES - 2000);
        client
            .write(frozen_buffer(&fabric.client, &data), grant.remote(), None)
            .await
            .unwrap();
        buffer = grant.seal().await.into_buffer();
        assert!(
            buffer.as_ptr() == original_address && buffer[1000..UNALIGNED_BYTES - 1000] == data[..]
        );
        assert!(
            buffer[..1000]
                .iter()
                .chain(&buffer[UNALIGNED_BYTES - 1000..])
                .all(|byte| *byte == 0xee)
        );
    }
    assert_eq!(
        pool.free_bytes(),
        initial_free_bytes,
        "no pool memory should be used"
    );
    let data = pseudorandom_bytes(2, UNALIGNED_BYTES - 2000);
    let source = buffer.freeze();
    assert_eq!(server.can_send_in_place(&source), provider != Provider::Shm);
    match server.grant_read(source.clone(), 1000..UNALIGNED_BYTES - 1000, LONG_GRANT_TTL) {
        Ok(grant) => {
            let read_buffer = fabric.client.pool().lease(data.len()).await.unwrap();
            assert_eq!(
                &client.read(read_buffer, grant.remote()).await.unwrap()[..],
                &data[..]
            );
        }
        Err(error) => assert_eq!((error, provider), (GrantError::NotShared, Provider::Shm)),
    }
    let adopted_memory_stats = pool.adopted_memory_stats();
    let expected_zero_copy_transfers = if provider == Provider::Verbs { 4 } else { 0 };
    assert_eq!(
        (
            adopted_memory_stats.adopted_bytes,
            adopted_memory_stats.device_transfers
        ),
        (UNALIGNED_BYTES as u64, expected_zero_copy_transfers)
    );
    drop(source);
    common::wait_until("the caller's memory is released", || {
        pool.adopted_memory_stats().adopted_bytes == 0
    })
    .await;
}

async fn caller_memory_works_as_write_source_and_read_destination(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let (client, server) = fabric.connect().await;
    let data = pseudorandom_bytes(5, UNALIGNED_BYTES);
    let pool = fabric.client.pool().clone();
    let source = pool.adopt_bytes(data.clone().into_boxed_slice()).freeze();
    let source_slice = source.slice(1..UNALIGNED_BYTES - 1).unwrap();
    let grant = grant_zeroed_buffer(&server, &fabric.server_domain, UNALIGNED_BYTES).await;
    let write_result = client.write(source_slice, grant.remote(), None).await;
    if provider == Provider::Shm {
        assert_eq!(
            write_result,
            Err(OperationError::LocalProtection),
            "the shared-memory provider should reject a WRITE from caller-owned memory"
        );
    } else {
        write_result.unwrap();
        assert_eq!(
            &grant.seal().await[..UNALIGNED_BYTES - 2],
            &data[1..UNALIGNED_BYTES - 1]
        );
    }
    let grant = server
        .grant_read(
            frozen_buffer(&fabric.server_domain, &data),
            0..UNALIGNED_BYTES,
            LONG_GRANT_TTL,
        )
        .unwrap();
    let read_buffer = pool.adopt_bytes(vec![0; UNALIGNED_BYTES + 5].into_boxed_slice());
    let original_address = read_buffer.as_ptr();
    let read_buffer = client.read(read_buffer, grant.remote()).await.unwrap();
    assert!(
        read_buffer.as_ptr() == original_address
            && read_buffer[..UNALIGNED_BYTES] == data[..]
            && read_buffer[UNALIGNED_BYTES..] == [0; 5]
    );
    drop((source, read_buffer));
    common::wait_until("the caller's memory is released", || {
        pool.adopted_memory_stats().adopted_bytes == 0
    })
    .await;
}

async fn caller_memory_is_held_until_grants_end(provider: Provider) {
    let mut fabric = TestFabric::new(provider).await;
    let pool = fabric.server_domain.pool().clone();
    let holds_adopted_bytes =
        |byte_count: usize| pool.adopted_memory_stats().adopted_bytes == byte_count as u64;
    for round in 0..scaled_repeat_count(40) {
        let (client, server) = fabric.connect().await;
        let buffer = pool.adopt_bytes(vec![0; UNALIGNED_BYTES].into_boxed_slice());
        let grant = server
            .grant_write(buffer, 0..UNALIGNED_BYTES, LONG_GRANT_TTL)
            .unwrap();
        assert!(holds_adopted_bytes(UNALIGNED_BYTES));
        let source = frozen_buffer(&fabric.client, &pseudorandom_bytes(7, UNALIGNED_BYTES));
        let completion = client
            .post_write(source, grant.remote(), None)
            .await
            .unwrap();
        if round % 2 == 0 {
            completion.await.unwrap();
            assert!(holds_adopted_bytes(UNALIGNED_BYTES));
        }
        // Whether the WRITE completed or was interrupted, the memory is released once nothing can
        // access it.
        drop(grant);
        common::wait_until("the caller's memory is released", || holds_adopted_bytes(0)).await;
    }
    // If `grant_write` fails, the error hands the buffer back immediately.
    let (_client, server) = fabric.connect().await;
    let buffer = pool.adopt_bytes(vec![4; 10].into_boxed_slice());
    let grant_failure = server
        .grant_write(buffer, 5..11, LONG_GRANT_TTL)
        .unwrap_err();
    assert_eq!(
        (grant_failure.error, &grant_failure.buffer[..]),
        (GrantError::OutOfRange, &[4; 10][..])
    );
}

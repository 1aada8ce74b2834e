//! Tests of `ForeignDomain`, which serves third-party RDMA clients. Its queue pairs are connected
//! without the RDMA connection manager. The tests cover transfers, rejected accesses and resource
//! cleanup.
// `drop` has no effect on these tests' values when the `verbs` feature is off.
#![allow(clippy::drop_non_drop)]

use crate::common::{pseudorandom_bytes, slowdown_factor, wait_until, with_step_timeout};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tenfour_rdma::{
    ForeignConfig, ForeignDomain, ForeignError, ForeignPair, Frozen, OpenError, OperationError,
    PeerAccess, Provider, RemoteAddress, Tunables,
};

const POOL_BYTES: usize = 8 << 20;

fn open_foreign_domain(name: &str) -> ForeignDomain {
    slowdown_factor();
    let tunables = Tunables {
        operation_timeout: Duration::from_secs(2),
        ..Tunables::default()
    };
    let config = ForeignConfig {
        name: name.to_owned(),
        pool_bytes: POOL_BYTES,
        address: None,
        tunables,
    };
    ForeignDomain::open(config).unwrap()
}

#[test]
fn opening_a_domain_without_an_rdma_device_fails() {
    let Err(reason) = Provider::Verbs.check_available() else {
        return;
    };
    let tunables = Tunables::default();
    let config = ForeignConfig {
        name: "none".to_owned(),
        pool_bytes: 4096,
        address: None,
        tunables,
    };
    match ForeignDomain::open(config) {
        Err(OpenError::Unavailable(error)) => assert_eq!(error, reason),
        other => panic!("{other:?}"),
    }
}

/// Creates a queue pair in each domain, connects the two, and returns them.
async fn connect_queue_pairs(
    local_domain: &ForeignDomain,
    local_access: PeerAccess,
    peer_domain: &ForeignDomain,
    peer_access: PeerAccess,
) -> (ForeignPair, ForeignPair) {
    let local_queue_pair = local_domain.create_queue_pair(local_access, None).unwrap();
    let peer_queue_pair = peer_domain
        .create_queue_pair(peer_access, Some(&local_queue_pair.local_address().gid))
        .unwrap();
    let (local_result, peer_result) = tokio::join!(
        local_queue_pair.connect(peer_queue_pair.local_address()),
        peer_queue_pair.connect(local_queue_pair.local_address())
    );
    local_result.unwrap();
    peer_result.unwrap();
    (local_queue_pair, peer_queue_pair)
}

fn frozen_buffer(domain: &ForeignDomain, bytes: &[u8]) -> Frozen {
    let mut buffer = domain.pool().try_lease(bytes.len()).unwrap();
    buffer.copy_from_slice(bytes);
    buffer.freeze()
}

async fn read_and_wait(
    queue_pair: &ForeignPair,
    domain: &ForeignDomain,
    read_len: usize,
    remote_address: RemoteAddress,
) -> Result<Vec<u8>, OperationError> {
    let read_buffer = domain.pool().try_lease(read_len).unwrap();
    let buffer = queue_pair
        .post_read(read_buffer, read_len, remote_address)
        .await?
        .wait()
        .await?;
    Ok(buffer[..read_len].to_vec())
}

async fn write_and_wait(
    queue_pair: &ForeignPair,
    source_buffer: Frozen,
    remote_address: RemoteAddress,
    immediate: Option<u32>,
) -> Result<(), OperationError> {
    queue_pair
        .post_write(source_buffer, remote_address, immediate)
        .await?
        .wait()
        .await
}

async fn wait_until_all_buffers_are_released(domains: [&ForeignDomain; 2]) {
    wait_until("all memory returns to the pools", || {
        domains
            .iter()
            .all(|domain| domain.pool().free_bytes() == POOL_BYTES)
    })
    .await;
}

mod verbs {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn device_is_found_by_address() {
        let open_with_address = |address: &str| {
            let tunables = Tunables::default();
            let address = Some(address.parse().unwrap());
            ForeignDomain::open(ForeignConfig {
                name: "at".to_owned(),
                pool_bytes: 4096,
                address,
                tunables,
            })
        };
        let queue_pair = open_with_address("10.77.0.3")
            .unwrap()
            .create_queue_pair(PeerAccess::None, None)
            .unwrap();
        assert_eq!(
            queue_pair.local_address().gid[10..],
            [0xff, 0xff, 10, 77, 0, 3],
            "the source GID should match the address"
        );
        let error = open_with_address("192.0.2.1").unwrap_err().to_string();
        assert!(
            error.contains("no active RDMA device has the address 192.0.2.1"),
            "{error}"
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn reads_writes_and_immediates_work() {
        with_step_timeout(async {
            let server_domain = open_foreign_domain("server");
            let client_domain = open_foreign_domain("client");
            let (server_qp, client_qp) = connect_queue_pairs(
                &server_domain,
                PeerAccess::None,
                &client_domain,
                PeerAccess::ReadWrite,
            )
            .await;
            for transfer_bytes in [1, 4096, 300_000] {
                let data = pseudorandom_bytes(transfer_bytes as u64, transfer_bytes);
                let exposed_memory = client_qp
                    .expose_for_read(frozen_buffer(&client_domain, &data))
                    .unwrap();
                assert!(
                    read_and_wait(
                        &server_qp,
                        &server_domain,
                        transfer_bytes,
                        exposed_memory.remote_address()
                    )
                    .await
                    .unwrap()
                        == data,
                    "{transfer_bytes}"
                );
                drop(exposed_memory);
                let exposed_memory = client_qp
                    .expose_for_write(client_domain.pool().try_lease(transfer_bytes).unwrap())
                    .unwrap();
                write_and_wait(
                    &server_qp,
                    frozen_buffer(&server_domain, &data),
                    exposed_memory.remote_address(),
                    None,
                )
                .await
                .unwrap();
                assert!(
                    exposed_memory.revoke().unwrap()[..] == data,
                    "{transfer_bytes}"
                );
            }
            // Reverse the direction: the client writes into the server's memory, and signals
            // completion with immediate data.
            let (write_only_server_qp, client_qp) = connect_queue_pairs(
                &server_domain,
                PeerAccess::WriteOnly,
                &client_domain,
                PeerAccess::ReadWrite,
            )
            .await;
            let exposed_memory = write_only_server_qp
                .expose_for_write(server_domain.pool().try_lease(5000).unwrap())
                .unwrap();
            write_only_server_qp.post_receive().unwrap();
            let data = pseudorandom_bytes(7, 5000);
            write_and_wait(
                &client_qp,
                frozen_buffer(&client_domain, &data),
                exposed_memory.remote_address(),
                Some(0xdead_beef),
            )
            .await
            .unwrap();
            let received_immediate = write_only_server_qp.next_immediate().await.unwrap();
            assert_eq!(
                (received_immediate.value, received_immediate.bytes),
                (0xdead_beef, 5000)
            );
            let remote_address = exposed_memory.remote_address();
            assert!(exposed_memory.revoke().unwrap()[..] == data);
            // After `revoke`, the client can no longer write to the memory, although the connection
            // is still up.
            assert!(!write_only_server_qp.is_broken());
            let late_write_result = write_and_wait(
                &client_qp,
                frozen_buffer(&client_domain, &data),
                remote_address,
                None,
            )
            .await;
            assert_eq!(late_write_result, Err(OperationError::RemoteAccess));
            drop((server_qp, write_only_server_qp, client_qp));
            wait_until_all_buffers_are_released([&server_domain, &client_domain]).await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn unexposed_memory_is_inaccessible() {
        with_step_timeout(async {
            let server_domain = open_foreign_domain("server");
            let client_domain = open_foreign_domain("client");
            let data = pseudorandom_bytes(3, 4096);
            for case_index in 0..50 {
                let (write_only_server_qp, client_qp) = connect_queue_pairs(
                    &server_domain,
                    PeerAccess::WriteOnly,
                    &client_domain,
                    PeerAccess::ReadWrite,
                )
                .await;
                let (other_server_qp, _other_client_pair) = connect_queue_pairs(
                    &server_domain,
                    PeerAccess::WriteOnly,
                    &client_domain,
                    PeerAccess::ReadWrite,
                )
                .await;
                let exposed_memory = write_only_server_qp
                    .expose_for_write(server_domain.pool().try_lease(4096).unwrap())
                    .unwrap();
                let other_exposed_memory = other_server_qp
                    .expose_for_write(server_domain.pool().try_lease(4096).unwrap())
                    .unwrap();
                let RemoteAddress { address, key } = exposed_memory.remote_address();
                let invalid_remote_address = match case_index {
                    0 => RemoteAddress {
                        address: address + 1,
                        key,
                    },
                    1 => RemoteAddress {
                        address: address - 1,
                        key,
                    },
                    2 => other_exposed_memory.remote_address(),
                    _ => RemoteAddress {
                        address,
                        key: rand::random::<u32>(),
                    },
                };
                if invalid_remote_address == exposed_memory.remote_address() {
                    continue;
                }
                let result = write_and_wait(
                    &client_qp,
                    frozen_buffer(&client_domain, &data),
                    invalid_remote_address,
                    None,
                )
                .await;
                assert_eq!(
                    result,
                    Err(OperationError::RemoteAccess),
                    "{case_index}: {invalid_remote_address:?}"
                );
                assert!(
                    exposed_memory
                        .revoke()
                        .unwrap()
                        .iter()
                        .all(|byte| *byte == 0)
                        || case_index > 2,
                    "{case_index}"
                );
                assert!(other_exposed_memory.revoke().is_some());
            }
            // Write access does not imply read access, and `PeerAccess::None` allows neither.
            let (write_only_server_qp, client_qp) = connect_queue_pairs(
                &server_domain,
                PeerAccess::WriteOnly,
                &client_domain,
                PeerAccess::ReadWrite,
            )
            .await;
            let exposed_memory = write_only_server_qp
                .expose_for_write(server_domain.pool().try_lease(4096).unwrap())
                .unwrap();
            let result = read_and_wait(
                &client_qp,
                &client_domain,
                4096,
                exposed_memory.remote_address(),
            )
            .await;
            // A write-only queue pair may reject the READ before checking the key, in which case
            // the error is `RemoteOperation`.
            let is_rejected = matches!(
                result,
                Err(OperationError::RemoteOperation | OperationError::RemoteAccess)
            );
            assert!(is_rejected, "{result:?}");
            drop(exposed_memory);
            let (server_qp, client_qp) = connect_queue_pairs(
                &server_domain,
                PeerAccess::None,
                &client_domain,
                PeerAccess::ReadWrite,
            )
            .await;
            let exposed_memory = server_qp
                .expose_for_write(server_domain.pool().try_lease(4096).unwrap())
                .unwrap();
            assert!(
                write_and_wait(
                    &client_qp,
                    frozen_buffer(&client_domain, &data),
                    exposed_memory.remote_address(),
                    None
                )
                .await
                .is_err()
            );
            drop(exposed_memory);
            wait_until_all_buffers_are_released([&server_domain, &client_domain]).await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn buffers_are_held_until_their_operation_completes_or_fails() {
        with_step_timeout(async {
            let server_domain = open_foreign_domain("server");
            let client_domain = open_foreign_domain("client");
            let (server_qp, client_qp) = connect_queue_pairs(
                &server_domain,
                PeerAccess::None,
                &client_domain,
                PeerAccess::ReadWrite,
            )
            .await;
            let exposed_memory = client_qp
                .expose_for_read(frozen_buffer(
                    &client_domain,
                    &pseudorandom_bytes(1, 1 << 20),
                ))
                .unwrap();
            // Drop the completion without waiting for it.
            let read_buffer = server_domain.pool().try_lease(1 << 20).unwrap();
            drop(
                server_qp
                    .post_read(read_buffer, 1 << 20, exposed_memory.remote_address())
                    .await
                    .unwrap(),
            );
            wait_until("the READ completes and releases its buffer", || {
                server_domain.pool().free_bytes() == POOL_BYTES
            })
            .await;
            assert!(!server_qp.is_broken());
            // The client closes its queue pair without notifying the server.
            let remote_address = exposed_memory.remote_address();
            drop(exposed_memory);
            client_qp.close();
            let read_result = read_and_wait(&server_qp, &server_domain, 4096, remote_address).await;
            assert!(
                matches!(
                    read_result,
                    Err(OperationError::RetryExceeded | OperationError::Flushed)
                ),
                "{read_result:?}"
            );
            assert!(server_qp.is_broken());
            assert_eq!(
                read_and_wait(&server_qp, &server_domain, 1, remote_address).await,
                Err(OperationError::Flushed)
            );
            assert!(server_qp.next_immediate().await.is_err() && server_qp.post_receive().is_err());
            // Each of the invalid calls below is rejected locally, before anything is posted.
            let (server_qp, client_qp) = connect_queue_pairs(
                &server_domain,
                PeerAccess::None,
                &client_domain,
                PeerAccess::ReadWrite,
            )
            .await;
            assert!(matches!(
                server_qp.connect(client_qp.local_address()).await,
                Err(ForeignError::State)
            ));
            let buffer_from_client_pool = client_domain.pool().try_lease(10).unwrap();
            assert!(matches!(
                server_qp.expose_for_write(buffer_from_client_pool),
                Err(ForeignError::OtherDomain)
            ));
            let adopted_buffer = server_domain.pool().adopt_bytes(Box::from([0_u8; 10]));
            assert!(matches!(
                server_qp.expose_for_write(adopted_buffer),
                Err(ForeignError::OtherDomain)
            ));
            let short_buffer = server_domain.pool().try_lease(10).unwrap();
            let result = server_qp
                .post_read(short_buffer, 11, remote_address)
                .await
                .map(drop);
            assert_eq!(result, Err(OperationError::LocalProtection));
            let unconnected_qp = server_domain
                .create_queue_pair(PeerAccess::None, None)
                .unwrap();
            assert_eq!(
                read_and_wait(&unconnected_qp, &server_domain, 1, remote_address).await,
                Err(OperationError::Flushed)
            );
            drop((server_qp, client_qp, unconnected_qp));
            wait_until_all_buffers_are_released([&server_domain, &client_domain]).await;
        })
        .await;
    }

    /// On a software RDMA device such as Soft-RoCE, large writes are posted from a separate thread.
    /// The caller can therefore cancel one while it is still being posted.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn cancelling_a_write_during_posting_closes_the_queue_pair() {
        with_step_timeout(async {
            let server_domain = open_foreign_domain("server");
            let client_domain = open_foreign_domain("client");
            let (server_qp, client_qp) = connect_queue_pairs(
                &server_domain,
                PeerAccess::None,
                &client_domain,
                PeerAccess::ReadWrite,
            )
            .await;
            let exposed_memory = client_qp
                .expose_for_write(client_domain.pool().try_lease(1 << 20).unwrap())
                .unwrap();
            let source = frozen_buffer(&server_domain, &pseudorandom_bytes(1, 1 << 20));
            let mut post_future =
                Box::pin(server_qp.post_write(source, exposed_memory.remote_address(), None));
            let is_post_in_progress =
                poll_fn(|context| Poll::Ready(post_future.as_mut().poll(context).is_pending()))
                    .await;
            assert!(is_post_in_progress && !server_qp.is_broken());
            drop(post_future);
            assert!(server_qp.is_broken());
            drop((exposed_memory, server_qp, client_qp));
            wait_until_all_buffers_are_released([&server_domain, &client_domain]).await;
        })
        .await;
    }
}

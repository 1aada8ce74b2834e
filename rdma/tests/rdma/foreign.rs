//! Tests of manually connected queue pairs: transfers, rejected accesses and resource cleanup.
// Without the verbs feature, the values dropped here hold no resources.
#![allow(clippy::drop_non_drop)]

use crate::common::{eventually, pattern, slowness, soon};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tenfour_rdma::{
    Admits, ForeignConfig, ForeignDomain, ForeignError, ForeignPair, Frozen, OpenError,
    OperationError, Provider, RemoteAddress, Tunables,
};

const POOL_BYTES: usize = 8 << 20;

fn open(name: &str) -> ForeignDomain {
    slowness();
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
fn missing_device_is_reported() {
    let Err(reason) = Provider::Verbs.available() else {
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

/// Connects two queue pairs, and returns both ends.
async fn connect(
    (ours, our_access): (&ForeignDomain, Admits),
    (peer, their_access): (&ForeignDomain, Admits),
) -> (ForeignPair, ForeignPair) {
    let a = ours.queue_pair(our_access, None).unwrap();
    let b = peer.queue_pair(their_access, Some(&a.local().gid)).unwrap();
    let (to_b, to_a) = tokio::join!(a.connect(b.local()), b.connect(a.local()));
    to_b.unwrap();
    to_a.unwrap();
    (a, b)
}

fn frozen(domain: &ForeignDomain, bytes: &[u8]) -> Frozen {
    let mut buffer = domain.pool().try_lease(bytes.len()).unwrap();
    buffer.copy_from_slice(bytes);
    buffer.freeze()
}

async fn read(
    pair: &ForeignPair,
    domain: &ForeignDomain,
    bytes: usize,
    from: RemoteAddress,
) -> Result<Vec<u8>, OperationError> {
    let into = domain.pool().try_lease(bytes).unwrap();
    let buffer = pair.post_read(into, bytes, from).await?.done().await?;
    Ok(buffer[..bytes].to_vec())
}

async fn write(
    pair: &ForeignPair,
    bytes: Frozen,
    to: RemoteAddress,
    immediate: Option<u32>,
) -> Result<(), OperationError> {
    pair.post_write(bytes, to, immediate).await?.done().await
}

async fn assert_no_memory_held(domains: [&ForeignDomain; 2]) {
    eventually("all memory is back", || {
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
        let at = |address: &str| {
            let tunables = Tunables::default();
            let address = Some(address.parse().unwrap());
            ForeignDomain::open(ForeignConfig {
                name: "at".to_owned(),
                pool_bytes: 4096,
                address,
                tunables,
            })
        };
        let pair = at("10.77.0.3")
            .unwrap()
            .queue_pair(Admits::None, None)
            .unwrap();
        assert_eq!(
            pair.local().gid[10..],
            [0xff, 0xff, 10, 77, 0, 3],
            "the source GID should match the address"
        );
        let error = at("192.0.2.1").unwrap_err().to_string();
        assert!(
            error.contains("no active RDMA device has the address 192.0.2.1"),
            "{error}"
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn reads_writes_and_immediates_work() {
        soon(async {
            let (server, client) = (open("server"), open("client"));
            let (ours, peer) = connect((&server, Admits::None), (&client, Admits::ReadWrite)).await;
            for size in [1, 4096, 300_000] {
                let bytes = pattern(size as u64, size);
                let exposed = peer.expose_to_read(frozen(&client, &bytes)).unwrap();
                assert!(
                    read(&ours, &server, size, exposed.place()).await.unwrap() == bytes,
                    "{size}"
                );
                drop(exposed);
                let exposed = peer
                    .expose_to_write(client.pool().try_lease(size).unwrap())
                    .unwrap();
                write(&ours, frozen(&server, &bytes), exposed.place(), None)
                    .await
                    .unwrap();
                assert!(exposed.end().unwrap()[..] == bytes, "{size}");
            }
            // The peer writes, and signals completion with immediate data.
            let (write_only, peer) =
                connect((&server, Admits::WriteOnly), (&client, Admits::ReadWrite)).await;
            let exposed = write_only
                .expose_to_write(server.pool().try_lease(5000).unwrap())
                .unwrap();
            write_only.post_receive().unwrap();
            let bytes = pattern(7, 5000);
            write(
                &peer,
                frozen(&client, &bytes),
                exposed.place(),
                Some(0xdead_beef),
            )
            .await
            .unwrap();
            let arrival = write_only.arrival().await.unwrap();
            assert_eq!((arrival.value, arrival.bytes), (0xdead_beef, 5000));
            let remote_address = exposed.place();
            assert!(exposed.end().unwrap()[..] == bytes);
            // The memory is no longer accessible, although the connection is still up.
            assert!(!write_only.is_broken());
            let late = write(&peer, frozen(&client, &bytes), remote_address, None).await;
            assert_eq!(late, Err(OperationError::RemoteAccess));
            drop((ours, write_only, peer));
            assert_no_memory_held([&server, &client]).await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn unexposed_memory_is_inaccessible() {
        soon(async {
            let (server, client) = (open("server"), open("client"));
            let bytes = pattern(3, 4096);
            for case in 0..50 {
                let (write_only, peer) =
                    connect((&server, Admits::WriteOnly), (&client, Admits::ReadWrite)).await;
                let (other, _others) =
                    connect((&server, Admits::WriteOnly), (&client, Admits::ReadWrite)).await;
                let exposed = write_only
                    .expose_to_write(server.pool().try_lease(4096).unwrap())
                    .unwrap();
                let other_exposed = other
                    .expose_to_write(server.pool().try_lease(4096).unwrap())
                    .unwrap();
                let RemoteAddress { address, key } = exposed.place();
                let to = match case {
                    0 => RemoteAddress {
                        address: address + 1,
                        key,
                    },
                    1 => RemoteAddress {
                        address: address - 1,
                        key,
                    },
                    2 => other_exposed.place(),
                    _ => RemoteAddress {
                        address,
                        key: rand::random::<u32>(),
                    },
                };
                if to == exposed.place() {
                    continue;
                }
                let rejected = write(&peer, frozen(&client, &bytes), to, None).await;
                assert_eq!(
                    rejected,
                    Err(OperationError::RemoteAccess),
                    "{case}: {to:?}"
                );
                assert!(
                    exposed.end().unwrap().iter().all(|byte| *byte == 0) || case > 2,
                    "{case}"
                );
                assert!(other_exposed.end().is_some());
            }
            // Write access does not imply read access, and `Admits::None` allows neither.
            let (write_only, peer) =
                connect((&server, Admits::WriteOnly), (&client, Admits::ReadWrite)).await;
            let exposed = write_only
                .expose_to_write(server.pool().try_lease(4096).unwrap())
                .unwrap();
            let rejected = read(&peer, &client, 4096, exposed.place()).await;
            // The queue pair rejects the READ before checking the key.
            let is_rejected = matches!(
                rejected,
                Err(OperationError::RemoteOperation | OperationError::RemoteAccess)
            );
            assert!(is_rejected, "{rejected:?}");
            drop(exposed);
            let (ours, peer) = connect((&server, Admits::None), (&client, Admits::ReadWrite)).await;
            let exposed = ours
                .expose_to_write(server.pool().try_lease(4096).unwrap())
                .unwrap();
            assert!(
                write(&peer, frozen(&client, &bytes), exposed.place(), None)
                    .await
                    .is_err()
            );
            drop(exposed);
            assert_no_memory_held([&server, &client]).await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn memory_is_held_until_completion_or_failure() {
        soon(async {
            let (server, client) = (open("server"), open("client"));
            let (ours, peer) = connect((&server, Admits::None), (&client, Admits::ReadWrite)).await;
            let exposed = peer
                .expose_to_read(frozen(&client, &pattern(1, 1 << 20)))
                .unwrap();
            // Drop the completion without waiting for it.
            let into = server.pool().try_lease(1 << 20).unwrap();
            drop(
                ours.post_read(into, 1 << 20, exposed.place())
                    .await
                    .unwrap(),
            );
            eventually("the READ is done", || {
                server.pool().free_bytes() == POOL_BYTES
            })
            .await;
            assert!(!ours.is_broken());
            // The peer closes its queue pair without notice.
            let remote_address = exposed.place();
            drop(exposed);
            peer.close();
            let lost = read(&ours, &server, 4096, remote_address).await;
            assert!(
                matches!(
                    lost,
                    Err(OperationError::RetryExceeded | OperationError::Flushed)
                ),
                "{lost:?}"
            );
            assert!(ours.is_broken());
            assert_eq!(
                read(&ours, &server, 1, remote_address).await,
                Err(OperationError::Flushed)
            );
            assert!(ours.arrival().await.is_err() && ours.post_receive().is_err());
            // Operations that are rejected before they are posted.
            let (ours, peer) = connect((&server, Admits::None), (&client, Admits::ReadWrite)).await;
            assert!(matches!(
                ours.connect(peer.local()).await,
                Err(ForeignError::State)
            ));
            let foreign = client.pool().try_lease(10).unwrap();
            assert!(matches!(
                ours.expose_to_write(foreign),
                Err(ForeignError::OtherDomain)
            ));
            let short = server.pool().try_lease(10).unwrap();
            let rejected = ours.post_read(short, 11, remote_address).await.map(drop);
            assert_eq!(rejected, Err(OperationError::LocalProtection));
            let unconnected = server.queue_pair(Admits::None, None).unwrap();
            assert_eq!(
                read(&unconnected, &server, 1, remote_address).await,
                Err(OperationError::Flushed)
            );
            drop((ours, peer, unconnected));
            assert_no_memory_held([&server, &client]).await;
        })
        .await;
    }

    /// On a software device, large writes are posted from a separate thread.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn write_cancelled_while_posting_never_lands() {
        soon(async {
            let (server, client) = (open("server"), open("client"));
            let (ours, peer) = connect((&server, Admits::None), (&client, Admits::ReadWrite)).await;
            let exposed = peer
                .expose_to_write(client.pool().try_lease(1 << 20).unwrap())
                .unwrap();
            let bytes = frozen(&server, &pattern(1, 1 << 20));
            let mut posting = Box::pin(ours.post_write(bytes, exposed.place(), None));
            let is_started =
                poll_fn(|context| Poll::Ready(posting.as_mut().poll(context).is_pending())).await;
            assert!(is_started && !ours.is_broken());
            drop(posting);
            assert!(ours.is_broken());
            drop((exposed, ours, peer));
            assert_no_memory_held([&server, &client]).await;
        })
        .await;
    }
}

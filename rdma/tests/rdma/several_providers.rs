//! Tests of a `Domain` that enables several transport providers (shared memory, TCP, RDMA verbs).
//! All of a domain's connections share one buffer pool, whichever provider they use.

use crate::common::{
    self, LONG_GRANT_TTL, POOL_BYTES, endpoint, frozen_buffer, pseudorandom_bytes, tunables,
    with_step_timeout,
};
use tenfour_rdma::{
    AdvertisedEndpoint, ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig,
    Endpoint, ListenEndpoint, ListenError, Listener, OpenError, Provider,
};
use tenfour_types::TimeScale;

const SHM_AND_TCP: [Provider; 2] = [Provider::Shm, Provider::Tcp];

fn open_domain(providers: &[Provider], cluster_key: &ClusterKey) -> Domain {
    let mut config = DomainConfig::with_providers(
        providers.to_vec(),
        "several",
        cluster_key.clone(),
        POOL_BYTES,
    );
    config.tunables = tunables();
    Domain::open(config).unwrap()
}

/// Returns the client's end and the server's end of a new connection.
async fn connect_domains(
    client_domain: &Domain,
    server_domain: &Domain,
    provider: Provider,
) -> (Connection, Connection) {
    let dir = tempfile::tempdir().unwrap();
    let mut listener = server_domain
        .listen(&endpoint(provider, &dir))
        .await
        .unwrap();
    let server_endpoint = listener.local_endpoint();
    let accept_future = async {
        let connect_request = listener.accept().await.unwrap();
        assert_eq!(connect_request.provider(), provider);
        connect_request.accept(Vec::new()).await.unwrap()
    };
    let (client_end, server_end) = tokio::join!(
        client_domain.connect(&server_endpoint, ConnectOptions::default()),
        accept_future
    );
    (client_end.unwrap(), server_end)
}

#[tokio::test]
async fn one_pool_serves_connections_of_every_provider() {
    assert_providers_share_one_pool(&SHM_AND_TCP).await;
}

mod verbs {
    use super::*;

    #[tokio::test]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn one_pool_serves_verbs_connections_too() {
        assert_providers_share_one_pool(&[Provider::Shm, Provider::Tcp, Provider::Verbs]).await;
    }
}

/// Writes the same source buffer over a connection of each provider. All destination buffers come
/// from the server's single pool.
async fn assert_providers_share_one_pool(providers: &[Provider]) {
    with_step_timeout(async {
        let cluster_key = ClusterKey::generate();
        let client_domain = open_domain(providers, &cluster_key);
        let server_domain = open_domain(providers, &cluster_key);
        let initial_free_bytes = (
            client_domain.pool().free_bytes(),
            server_domain.pool().free_bytes(),
        );
        let data = pseudorandom_bytes(7, 100_000);
        let source_buffer = frozen_buffer(&client_domain, &data);
        let mut connection_pairs = Vec::new();
        for provider in providers.iter().copied() {
            let (client_end, server_end) =
                connect_domains(&client_domain, &server_domain, provider).await;
            assert_eq!(
                (client_end.provider(), server_end.provider()),
                (provider, provider)
            );
            let grant = server_end.grant_write(
                server_domain.pool().lease(data.len()).await.unwrap(),
                0..data.len(),
                LONG_GRANT_TTL,
            );
            let grant = grant.unwrap();
            client_end
                .write(source_buffer.clone(), grant.remote(), Some(3))
                .await
                .unwrap();
            server_end.recv().await.unwrap();
            assert_eq!(&grant.seal().await[..], &data[..]);
            connection_pairs.push((client_end, server_end));
        }
        // A grant lets the peer access a buffer. It is valid only on the connection that issued it,
        // even if another connection uses the same pool.
        let [(_, shm_server_end), (tcp_client_end, _), ..] = &connection_pairs[..] else {
            panic!("expected at least two connections")
        };
        let grant = shm_server_end
            .grant_write(
                server_domain.pool().lease(4096).await.unwrap(),
                0..4096,
                LONG_GRANT_TTL,
            )
            .unwrap();
        assert!(
            tcp_client_end
                .write(frozen_buffer(&client_domain, &[1; 8]), grant.remote(), None)
                .await
                .is_err()
        );
        drop((source_buffer, grant, connection_pairs));
        common::wait_until("all memory returns to the pools", || {
            (
                client_domain.pool().free_bytes(),
                server_domain.pool().free_bytes(),
            ) == initial_free_bytes
        })
        .await;
    })
    .await;
}

/// A single-provider domain can connect to a multi-provider domain, but cannot use a provider that
/// it has not enabled itself.
#[tokio::test]
async fn disabled_provider_is_rejected() {
    with_step_timeout(async {
        let cluster_key = ClusterKey::generate();
        let multi_provider_domain = open_domain(&SHM_AND_TCP, &cluster_key);
        let tcp_only_domain = open_domain(&[Provider::Tcp], &cluster_key);
        assert!(
            multi_provider_domain.supports(Provider::Shm)
                && !tcp_only_domain.supports(Provider::Shm)
        );
        assert_eq!(multi_provider_domain.providers(), SHM_AND_TCP);
        connect_domains(&tcp_only_domain, &multi_provider_domain, Provider::Tcp).await;
        let dir = tempfile::tempdir().unwrap();
        let shm_endpoint = endpoint(Provider::Shm, &dir);
        let _listener = multi_provider_domain.listen(&shm_endpoint).await.unwrap();
        let result = tcp_only_domain
            .connect(&shm_endpoint, ConnectOptions::default())
            .await;
        assert!(matches!(
            result,
            Err(ConnectError::WrongProvider {
                endpoint: Provider::Shm
            })
        ));
        let result = tcp_only_domain.listen(&shm_endpoint).await;
        assert!(matches!(
            result,
            Err(ListenError::WrongProvider {
                endpoint: Provider::Shm
            })
        ));
        let empty_config =
            DomainConfig::with_providers(Vec::new(), "none", cluster_key, POOL_BYTES);
        assert!(matches!(
            Domain::open(empty_config),
            Err(OpenError::NoProvider)
        ));
    })
    .await;
}

/// If a server has several endpoints for one provider, different clients try a different endpoint
/// first. Each client keeps the other endpoints as fallbacks.
#[tokio::test]
async fn clients_spread_over_provider_endpoints() {
    with_step_timeout(async {
        let cluster_key = ClusterKey::generate();
        let client_domain = open_domain(&SHM_AND_TCP, &cluster_key);
        let server_domain = open_domain(&SHM_AND_TCP, &cluster_key);
        let dir = tempfile::tempdir().unwrap();
        let shm_endpoint = |name: &str| Endpoint::Shm(dir.path().join(name));
        let tcp_endpoint = |address: &str| format!("tcp:{address}:0").parse::<Endpoint>().unwrap();
        let listen_endpoints = [
            shm_endpoint("a"),
            shm_endpoint("b"),
            tcp_endpoint("127.0.0.2"),
            tcp_endpoint("127.0.0.3"),
        ]
        .map(ListenEndpoint::from);
        let mut listeners = server_domain.listen_all(&listen_endpoints).await.unwrap();
        let bound_endpoints: Vec<Endpoint> =
            listeners.iter().map(Listener::local_endpoint).collect();
        let advertised_endpoints: Vec<String> = bound_endpoints
            .iter()
            .map(|endpoint| AdvertisedEndpoint::local(endpoint.clone()).to_string())
            .collect();
        let [shm_a, shm_b, tcp_a, tcp_b] = [0, 1, 2, 3].map(|index| bound_endpoints[index].clone());
        assert_eq!(
            client_domain.candidate_endpoints(&advertised_endpoints, 8),
            [&shm_a, &shm_b, &tcp_a, &tcp_b].map(Clone::clone)
        );
        assert_eq!(
            client_domain.candidate_endpoints(&advertised_endpoints, 9),
            [&shm_b, &shm_a, &tcp_b, &tcp_a].map(Clone::clone)
        );
        let tcp_only_domain = open_domain(&[Provider::Tcp], &cluster_key);
        assert_eq!(
            tcp_only_domain.candidate_endpoints(&advertised_endpoints, 1),
            [&tcp_b, &tcp_a].map(Clone::clone)
        );
        for index in [3, 1] {
            let mut listener = listeners.remove(index);
            let accept_future = async { listener.accept().await.unwrap().accept(Vec::new()).await };
            let (client_end, server_end) = tokio::join!(
                client_domain.connect(&bound_endpoints[index], ConnectOptions::default()),
                accept_future
            );
            let client_end = client_end.unwrap();
            let server_end = server_end.unwrap();
            drop(listener);
            assert!(
                client_domain
                    .connect(&bound_endpoints[index], ConnectOptions::default())
                    .await
                    .is_err(),
                "the listener should be gone"
            );
            // The established connection outlives its listener.
            client_end.send(b"hello".as_slice().into()).await.unwrap();
            server_end.recv().await.unwrap();
        }
    })
    .await;
}

/// This test scales all timeouts in the process, so it must not share a process with tests that
/// wait for a timeout. nextest runs each test in its own process.
#[tokio::test]
async fn many_idle_unauthenticated_peers_do_not_block_a_valid_client() {
    common::slowdown_factor();
    // Lengthen all timeouts, so that the idle peers are not disconnected during the test.
    TimeScale::try_from(1000.0).unwrap().set_for_process();
    with_step_timeout(async {
        let cluster_key = ClusterKey::generate();
        let client_domain = open_domain(&SHM_AND_TCP, &cluster_key);
        let server_domain = open_domain(&SHM_AND_TCP, &cluster_key);
        let mut listener = server_domain
            .listen(&"tcp:127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let server_endpoint = listener.local_endpoint();
        let Endpoint::Tcp(address) = server_endpoint else {
            panic!("expected a TCP endpoint, got {server_endpoint}")
        };
        let mut idle_peers = Vec::new();
        for _ in 0..300 {
            idle_peers.push(tokio::net::TcpStream::connect(address).await.unwrap());
        }
        let accept_future = async { listener.accept().await.unwrap().accept(Vec::new()).await };
        let (client_end, server_end) = tokio::join!(
            client_domain.connect(&server_endpoint, ConnectOptions::default()),
            accept_future
        );
        assert!(client_end.is_ok() && server_end.is_ok());
    })
    .await;
}

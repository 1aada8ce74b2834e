//! Tests of a domain with several providers, whose connections share one pool.

use crate::common::{self, LONG_TTL, POOL_BYTES, endpoint, frozen, pattern, soon, tunables};
use tenfour_rdma::{
    AdvertisedEndpoint, ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig,
    Endpoint, ListenEndpoint, ListenError, Listener, OpenError, Provider,
};
use tenfour_types::TimeScale;

const SHM_AND_TCP: [Provider; 2] = [Provider::Shm, Provider::Tcp];

fn open_domain(providers: &[Provider], key: &ClusterKey) -> Domain {
    let mut config =
        DomainConfig::with_providers(providers.to_vec(), "several", key.clone(), POOL_BYTES);
    config.tunables = tunables();
    Domain::open(config).unwrap()
}

/// Returns the client's end and the server's end of a new connection.
async fn connect(client: &Domain, server: &Domain, provider: Provider) -> (Connection, Connection) {
    let dir = tempfile::tempdir().unwrap();
    let mut listener = server.listen(&endpoint(provider, &dir)).await.unwrap();
    let at = listener.local_endpoint();
    let accepted = async {
        let incoming = listener.accept().await.unwrap();
        assert_eq!(incoming.provider(), provider);
        incoming.accept(Vec::new()).await.unwrap()
    };
    let (client, server) = tokio::join!(client.connect(&at, ConnectOptions::default()), accepted);
    (client.unwrap(), server)
}

#[tokio::test]
async fn one_pool_serves_connections_of_every_provider() {
    one_pool_serves(&SHM_AND_TCP).await;
}

#[cfg(feature = "verbs")]
mod verbs {
    use super::*;

    #[tokio::test]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn one_pool_serves_a_device_too() {
        one_pool_serves(&[Provider::Shm, Provider::Tcp, Provider::Verbs]).await;
    }
}

/// Writes the same frozen buffer over every provider, into memory from one pool.
async fn one_pool_serves(providers: &[Provider]) {
    soon(async {
        let key = ClusterKey::generate();
        let (client, server) = (open_domain(providers, &key), open_domain(providers, &key));
        let free = (client.pool().free_bytes(), server.pool().free_bytes());
        let data = pattern(7, 100_000);
        let source = frozen(&client, &data);
        let mut connections = Vec::new();
        for provider in providers.iter().copied() {
            let (client_end, server_end) = connect(&client, &server, provider).await;
            assert_eq!(
                (client_end.provider(), server_end.provider()),
                (provider, provider)
            );
            let grant = server_end.grant_write(
                server.pool().lease(data.len()).await.unwrap(),
                0..data.len(),
                LONG_TTL,
            );
            let grant = grant.unwrap();
            client_end
                .write(source.clone(), grant.remote(), Some(3))
                .await
                .unwrap();
            server_end.recv().await.unwrap();
            assert_eq!(&grant.seal().await[..], &data[..]);
            connections.push((client_end, server_end));
        }
        // A grant is invalid on another connection, although both share the pool.
        let [(_, shm), (tcp, _), ..] = &connections[..] else {
            panic!("two connections")
        };
        let grant = shm
            .grant_write(server.pool().lease(4096).await.unwrap(), 0..4096, LONG_TTL)
            .unwrap();
        assert!(
            tcp.write(frozen(&client, &[1; 8]), grant.remote(), None)
                .await
                .is_err()
        );
        drop((source, grant, connections));
        common::eventually("all memory is back", || {
            (client.pool().free_bytes(), server.pool().free_bytes()) == free
        })
        .await;
    })
    .await;
}

/// A single-provider domain can connect to a multi-provider one, but cannot use a provider that it
/// has not enabled.
#[tokio::test]
async fn disabled_provider_is_rejected() {
    soon(async {
        let key = ClusterKey::generate();
        let (multi_provider, tcp_only) = (
            open_domain(&SHM_AND_TCP, &key),
            open_domain(&[Provider::Tcp], &key),
        );
        assert!(multi_provider.supports(Provider::Shm) && !tcp_only.supports(Provider::Shm));
        assert_eq!(multi_provider.providers(), SHM_AND_TCP);
        connect(&tcp_only, &multi_provider, Provider::Tcp).await;
        let dir = tempfile::tempdir().unwrap();
        let at = endpoint(Provider::Shm, &dir);
        let _listener = multi_provider.listen(&at).await.unwrap();
        let rejected = tcp_only.connect(&at, ConnectOptions::default()).await;
        assert!(matches!(
            rejected,
            Err(ConnectError::WrongProvider {
                endpoint: Provider::Shm
            })
        ));
        let rejected = tcp_only.listen(&at).await;
        assert!(matches!(
            rejected,
            Err(ListenError::WrongProvider {
                endpoint: Provider::Shm
            })
        ));
        let none = DomainConfig::with_providers(Vec::new(), "none", key, POOL_BYTES);
        assert!(matches!(Domain::open(none), Err(OpenError::NoProvider)));
    })
    .await;
}

/// Different peers try a provider's endpoints in different orders, and have the others as
/// fallbacks.
#[tokio::test]
async fn peers_rotate_over_endpoints_of_one_provider() {
    soon(async {
        let key = ClusterKey::generate();
        let (client, server) = (
            open_domain(&SHM_AND_TCP, &key),
            open_domain(&SHM_AND_TCP, &key),
        );
        let dir = tempfile::tempdir().unwrap();
        let socket = |name: &str| Endpoint::Shm(dir.path().join(name));
        let tcp = |address: &str| format!("tcp:{address}:0").parse::<Endpoint>().unwrap();
        let endpoints = [socket("a"), socket("b"), tcp("127.0.0.2"), tcp("127.0.0.3")]
            .map(ListenEndpoint::from);
        let mut listeners = server.listen_all(&endpoints).await.unwrap();
        let at: Vec<Endpoint> = listeners.iter().map(Listener::local_endpoint).collect();
        let advertised: Vec<String> = at
            .iter()
            .map(|at| AdvertisedEndpoint::local(at.clone()).to_string())
            .collect();
        let [a, b, c, d] = [0, 1, 2, 3].map(|index| at[index].clone());
        assert_eq!(
            client.candidate_endpoints(&advertised, 8),
            [&a, &b, &c, &d].map(Clone::clone)
        );
        assert_eq!(
            client.candidate_endpoints(&advertised, 9),
            [&b, &a, &d, &c].map(Clone::clone)
        );
        let tcp_only = open_domain(&[Provider::Tcp], &key);
        assert_eq!(
            tcp_only.candidate_endpoints(&advertised, 1),
            [&d, &c].map(Clone::clone)
        );
        for index in [3, 1] {
            let mut listener = listeners.remove(index);
            let accepted = async { listener.accept().await.unwrap().accept(Vec::new()).await };
            let (client_end, server_end) = tokio::join!(
                client.connect(&at[index], ConnectOptions::default()),
                accepted
            );
            let (client_end, server_end) = (client_end.unwrap(), server_end.unwrap());
            drop(listener);
            assert!(
                client
                    .connect(&at[index], ConnectOptions::default())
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

/// Lives in this binary because it changes the process's time scale, and no other test here waits
/// for a timeout.
#[tokio::test]
async fn idle_unauthenticated_peers_cannot_lock_out_others() {
    common::slowness();
    // Keeps the idle peers from being disconnected by a timeout.
    TimeScale::try_from(1000.0).unwrap().set_for_process();
    soon(async {
        let key = ClusterKey::generate();
        let (client, server) = (
            open_domain(&SHM_AND_TCP, &key),
            open_domain(&SHM_AND_TCP, &key),
        );
        let mut listener = server
            .listen(&"tcp:127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let at = listener.local_endpoint();
        let Endpoint::Tcp(address) = at else {
            panic!("{at}")
        };
        let mut silent = Vec::new();
        for _ in 0..300 {
            silent.push(tokio::net::TcpStream::connect(address).await.unwrap());
        }
        let accepted = async { listener.accept().await.unwrap().accept(Vec::new()).await };
        let (client_end, server_end) =
            tokio::join!(client.connect(&at, ConnectOptions::default()), accepted);
        assert!(client_end.is_ok() && server_end.is_ok());
    })
    .await;
}

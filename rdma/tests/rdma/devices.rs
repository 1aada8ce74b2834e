//! Tests of connections over RDMA verbs: how many file descriptors they use, how they use multiple
//! devices, and what happens when a listener's device is removed.

mod verbs {
    use crate::common::{
        LONG_GRANT_TTL, TestFabric, frozen_buffer, open, pseudorandom_bytes, tunables,
        with_step_timeout,
    };
    use std::process::Command;
    use std::time::Duration;
    use tenfour_rdma::{ClusterKey, ConnectOptions, Endpoint, ListenEndpoint, Provider};

    /// Counts the process's RDMA event file descriptors. There is one per completion channel, plus
    /// one for the open device's asynchronous events.
    fn count_rdma_event_fds() -> usize {
        let fd_entries = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let fd_targets = fd_entries.filter_map(|fd_entry| std::fs::read_link(fd_entry.path()).ok());
        fd_targets
            .filter(|fd_target| fd_target.to_string_lossy().contains("infinibandevent"))
            .count()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn completion_channels_are_created_on_demand() {
        with_step_timeout(async {
            let domain_keeping_device_open = open(
                Provider::Verbs,
                &ClusterKey::generate(),
                "first",
                tunables(),
            );
            let initial_fd_count = count_rdma_event_fds();
            let mut fabric = TestFabric::new(Provider::Verbs).await;
            assert_eq!(
                count_rdma_event_fds(),
                initial_fd_count,
                "no completion channel should be created before the first connection"
            );
            let connection_ends = fabric.connect().await;
            assert_eq!(
                count_rdma_event_fds(),
                initial_fd_count + 2,
                "each end of the connection should have one completion channel"
            );
            drop((domain_keeping_device_open, connection_ends));
        })
        .await;
    }

    fn run_shell(command: &str) {
        assert!(
            Command::new("sh")
                .args(["-ec", command])
                .status()
                .unwrap()
                .success(),
            "the command failed: {command}"
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn port_that_goes_down_is_reported() {
        run_shell("ip link add rxe-net97 type dummy; ip addr add 10.97.0.1/24 dev rxe-net97");
        run_shell("ip link set rxe-net97 up; rdma link add rxe97 type rxe netdev rxe-net97");
        let domain = open(
            Provider::Verbs,
            &ClusterKey::generate(),
            "server",
            tunables(),
        );
        let listener = domain
            .listen(&"verbs:10.97.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let is_reported = || {
            let notices = tenfour_rdma::current_notices();
            notices.iter().any(|notice| {
                notice.is_warning
                    && notice
                        .text
                        .starts_with("port 1 of the RDMA device rxe97 went down")
            })
        };
        assert!(!is_reported());
        run_shell("ip link set rxe-net97 down");
        with_step_timeout(async {
            while !is_reported() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
        drop((listener, domain));
        // The deletion blocks until this process exits.
        run_shell("ip link del rxe-net97 &");
    }

    /// The server's domain registers its single buffer pool with both devices. Clients spread their
    /// connections over the devices, and avoid a device whose port is down.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn two_devices_serve_one_domain() {
        run_shell(
            "ip link add rxe-net98 type dummy; ip link set rxe-net98 mtu 4500; ip addr add \
             10.98.0.1/24 dev rxe-net98",
        );
        run_shell("ip link set rxe-net98 up; rdma link add rxe98 type rxe netdev rxe-net98");
        let cluster_key = ClusterKey::generate();
        let [server_domain, client_domain] =
            ["server", "client"].map(|name| open(Provider::Verbs, &cluster_key, name, tunables()));
        let listen_addresses = ["verbs:10.77.0.1:0", "verbs:10.98.0.1:0"];
        let listen_endpoints = listen_addresses
            .map(|address| ListenEndpoint::from(address.parse::<Endpoint>().unwrap()));
        let mut listeners = server_domain.listen_all(&listen_endpoints).await.unwrap();
        let source = frozen_buffer(&client_domain, &pseudorandom_bytes(1, 100_000));
        for listener in &mut listeners {
            let endpoint = listener.local_endpoint();
            let accept_future = async {
                listener
                    .accept()
                    .await
                    .unwrap()
                    .accept(Vec::new())
                    .await
                    .unwrap()
            };
            let (client_end, server_end) = with_step_timeout(async {
                tokio::join!(
                    client_domain.connect(&endpoint, ConnectOptions::default()),
                    accept_future
                )
            })
            .await;
            let buffer = server_end.pool().lease(source.len()).await.unwrap();
            let grant = server_end
                .grant_write(buffer, 0..source.len(), LONG_GRANT_TTL)
                .unwrap();
            with_step_timeout(
                client_end
                    .unwrap()
                    .write(source.clone(), grant.remote(), None),
            )
            .await
            .unwrap();
            assert_eq!(&grant.seal().await[..], &source[..]);
        }
        let endpoints: Vec<String> = listeners
            .iter()
            .map(|listener| listener.local_endpoint().to_string())
            .collect();
        let preferred_endpoint_for = |rotation_index| {
            client_domain.candidate_endpoints(&endpoints, rotation_index)[0].to_string()
        };
        assert_eq!(
            [preferred_endpoint_for(0), preferred_endpoint_for(1)],
            [endpoints[0].clone(), endpoints[1].clone()]
        );
        run_shell("ip link set rxe-net98 down");
        // Port states are cached for a second, so wait for the change to be noticed.
        with_step_timeout(async {
            while preferred_endpoint_for(1) != endpoints[0] {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
        assert_eq!(preferred_endpoint_for(0), endpoints[0]);
        // Delete the interface in the background, because the deletion blocks until this process
        // exits.
        run_shell("ip link del rxe-net98 &");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn listener_recovers_after_its_device_is_removed_and_added_again() {
        const ADD_DEVICE_COMMAND: &str = "rdma link add rxe99 type rxe netdev rxe-net99";
        run_shell(
            "ip link add rxe-net99 type dummy; ip link set rxe-net99 mtu 4500; ip addr add \
             10.99.0.1/24 dev rxe-net99",
        );
        run_shell("ip link set rxe-net99 up");
        run_shell(ADD_DEVICE_COMMAND);
        let cluster_key = ClusterKey::generate();
        let server_domain = open(Provider::Verbs, &cluster_key, "server", tunables());
        let mut listener = server_domain
            .listen(&"verbs:10.99.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let endpoint = listener.local_endpoint();
        // `rdma link del` blocks until every process has closed the device.
        let removal_task = tokio::task::spawn_blocking(|| run_shell("rdma link del rxe99"));
        with_step_timeout(removal_task).await.unwrap();
        run_shell(ADD_DEVICE_COMMAND);
        let client_domain = open(Provider::Verbs, &cluster_key, "client", tunables());
        let accept_future = async {
            listener
                .accept()
                .await
                .unwrap()
                .accept(Vec::new())
                .await
                .unwrap()
        };
        let connect_future = async {
            loop {
                match client_domain
                    .connect(&endpoint, ConnectOptions::default())
                    .await
                {
                    Ok(connection) => return connection,
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
        };
        let (client_end, server_end) =
            with_step_timeout(async { tokio::join!(connect_future, accept_future) }).await;
        with_step_timeout(client_end.send(b"hello".as_slice().into()))
            .await
            .unwrap();
        with_step_timeout(server_end.recv()).await.unwrap();
        // Delete the interface in the background, because the deletion blocks until this process
        // exits.
        run_shell("ip link del rxe-net99 &");
    }
}

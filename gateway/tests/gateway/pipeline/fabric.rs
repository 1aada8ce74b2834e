//! Tests the selection of the transport between a gateway and each storage node (the `fabric`
//! setting). By default, a gateway uses the best available transport, and reports which one it
//! used. If a transport is configured explicitly, the gateway never falls back to another.

use crate::support::harness::{AllowAll, Cluster, assert_reads_back, pseudo_random_bytes, put};
use std::time::{Duration, Instant};
use tenfour_gateway::{Gateway, StartError};
use tenfour_ops::transfer::ReadRange;
use tenfour_rdma::{Fabric, Provider};
use tenfour_types::ObjectKey;

const BODY_BYTES: usize = 3 << 20;

/// PUTs and GETs an object. Returns the names of the transports that carried its shards during the
/// PUT, and during the GET.
async fn transports_used_by_put_and_get(gateway: &Gateway, key: &str) -> (String, String) {
    let body = pseudo_random_bytes(7, BODY_BYTES);
    let put_result = put(gateway, key, body.clone()).await.unwrap();
    let object = gateway
        .get(&AllowAll, &ObjectKey::new(key).unwrap(), ReadRange::All)
        .await
        .unwrap();
    let read_transports = object.transports.to_string();
    drop(object);
    assert_reads_back(gateway, key, &body).await;
    (put_result.transports.to_string(), read_transports)
}

async fn start_gateway_with_fabric(
    cluster: &Cluster,
    fabric: Fabric,
) -> Result<Gateway, StartError> {
    let mut config = cluster.gateway_config();
    config.fabric = fabric;
    config.fabric_upgrade_interval = Duration::from_millis(200);
    Gateway::start(config).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_uses_best_available_transport() {
    let cluster = Cluster::start_with_shm_and_tcp(14, |node_id, mut endpoints| {
        let socket_path = endpoints[0].split_once(":/").unwrap().1.to_owned();
        match node_id {
            // Node 0 claims that its shared-memory socket is on another host. The gateway must not
            // connect to that socket, although the same path exists on this host.
            0 => endpoints[0] = format!("shm@0123456789abcdef:/{socket_path}"),
            // Node 1 advertises node 2's socket. The gateway connects to that socket, finds the
            // wrong node id, and falls back to TCP.
            1 => endpoints[0] = endpoints[0].replace("node-1.sock", "node-2.sock"),
            _ => {}
        }
        endpoints
    })
    .await;
    let auto_gateway = start_gateway_with_fabric(&cluster, Fabric::Auto)
        .await
        .unwrap();
    assert_eq!(auto_gateway.responsive_node_count(), 14);
    let (write_transports, _) = transports_used_by_put_and_get(&auto_gateway, "auto").await;
    assert_eq!(write_transports, "shm,tcp");
    let counters = auto_gateway.counters();
    let stored_shard_count = |provider| {
        counters
            .node_traffic
            .get(provider)
            .stored_shards
            .load(std::sync::atomic::Ordering::Relaxed)
    };
    assert_eq!(
        (
            stored_shard_count(Provider::Shm),
            stored_shard_count(Provider::Tcp)
        ),
        (12, 2)
    );
    let counter_values = counters.snapshot();
    assert!(
        counter_values.contains(&("tcp_stored_shards".to_owned(), 2)),
        "{counter_values:?}"
    );

    let tcp_gateway = start_gateway_with_fabric(&cluster, Fabric::Only(Provider::Tcp))
        .await
        .unwrap();
    assert_eq!(
        transports_used_by_put_and_get(&tcp_gateway, "tcp").await,
        ("tcp".to_owned(), "tcp".to_owned())
    );
    // Nodes 0 and 1 are unreachable over shared memory. A gateway configured for that transport
    // treats them as down instead of falling back to TCP.
    let shm_gateway = start_gateway_with_fabric(&cluster, Fabric::Only(Provider::Shm))
        .await
        .unwrap();
    assert_eq!(shm_gateway.responsive_node_count(), 12);
    for gateway in [auto_gateway, tcp_gateway, shm_gateway] {
        gateway.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_switches_back_to_better_transport_when_it_recovers() {
    let cluster = Cluster::start_with_shm_and_tcp(14, |_, endpoints| endpoints).await;
    let hidden_socket_path = cluster.socket_path(5).with_extension("hidden");
    std::fs::rename(cluster.socket_path(5), &hidden_socket_path).unwrap();
    let gateway = start_gateway_with_fabric(&cluster, Fabric::Auto)
        .await
        .unwrap();
    assert_eq!(gateway.responsive_node_count(), 14);
    assert_eq!(
        transports_used_by_put_and_get(&gateway, "fallen-back")
            .await
            .0,
        "shm,tcp"
    );

    std::fs::rename(&hidden_socket_path, cluster.socket_path(5)).unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut attempt_count = 0;
    // Keep sending requests: none may fail while the gateway replaces the connection.
    while transports_used_by_put_and_get(&gateway, &format!("meanwhile-{attempt_count}")).await
        != ("shm".to_owned(), "shm".to_owned())
    {
        assert!(
            Instant::now() < deadline,
            "the gateway still uses TCP for node 5, 20 s after its shm socket was restored"
        );
        attempt_count += 1;
    }
    assert_eq!(gateway.responsive_node_count(), 14);
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_configured_transport_is_an_error() {
    let cluster = Cluster::start(1, 1).await;
    let error = start_gateway_with_fabric(&cluster, Fabric::Only(Provider::Tcp))
        .await
        .err()
        .unwrap();
    assert!(
        matches!(
            error,
            StartError::TransportNotOffered {
                requested_transport: Provider::Tcp,
                ..
            }
        ),
        "{error}"
    );
    assert!(
        error.to_string().contains("the nodes offer: shm"),
        "{error}"
    );
    if Provider::Verbs.check_available().is_err() {
        let error = start_gateway_with_fabric(&cluster, Fabric::Only(Provider::Verbs))
            .await
            .err()
            .unwrap();
        assert!(error.to_string().starts_with("fabric = verbs: "), "{error}");
    }
}

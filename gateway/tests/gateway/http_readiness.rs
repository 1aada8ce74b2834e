//! Tests the health and readiness probes against a real gateway, nodes and metadata replicas, all
//! running in this process.

use crate::support::client::send_on_new_connection;
use crate::support::front::bind_http;
use crate::support::harness::Cluster;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, StatusCode};
use std::net::SocketAddr;
use std::time::Duration;
use tenfour_s3::{HEALTH_PATH, HttpConfig, ListenSocket, READY_PATH};
use tokio::time::{Instant, sleep};

/// Time limit for the readiness probe to report a change. It allows for slow machines.
const READINESS_TIMEOUT: Duration = Duration::from_secs(60);

fn loopback_config() -> HttpConfig {
    HttpConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        ..HttpConfig::default()
    }
}

async fn send_probe(address: SocketAddr, path: &str) -> (StatusCode, String) {
    let request = Request::get(path)
        .header("host", "x")
        .body(Full::new(Bytes::new()))
        .unwrap();
    let response = send_on_new_connection(address, request).await;
    (response.status, response.text())
}

/// Polls the readiness probe until it fails with a message that contains `not_ready_reason`. If
/// `not_ready_reason` is `None`, polls until the probe succeeds. The health probe must succeed
/// throughout.
async fn wait_for_readiness(address: SocketAddr, not_ready_reason: Option<&str>) {
    let started_at = Instant::now();
    loop {
        assert_eq!(
            send_probe(address, HEALTH_PATH).await,
            (StatusCode::OK, "ok\n".to_owned())
        );
        assert_eq!(
            send_probe(address, "/minio/health/live").await.0,
            StatusCode::OK
        );
        let (status, text) = send_probe(address, READY_PATH).await;
        match not_ready_reason {
            None if status == StatusCode::OK => return,
            Some(not_ready_reason)
                if status == StatusCode::SERVICE_UNAVAILABLE && text.contains(not_ready_reason) =>
            {
                return;
            }
            _ => assert!(
                started_at.elapsed() < READINESS_TIMEOUT,
                "got {status} {text}, expected {not_ready_reason:?}"
            ),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Polls MinIO's readiness, write and read probes until all return `expected_status`.
async fn wait_for_minio_probes(address: SocketAddr, expected_status: StatusCode) {
    let started_at = Instant::now();
    for name in ["ready", "cluster", "cluster/read"] {
        loop {
            let (status, text) = send_probe(address, &format!("/minio/health/{name}")).await;
            if status == expected_status {
                break;
            }
            assert!(
                started_at.elapsed() < READINESS_TIMEOUT,
                "{name}: {status} {text}"
            );
            sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_probe_reports_why_gateway_cannot_serve() {
    let mut cluster = Cluster::start(3, 1).await;
    let gateway = cluster.start_gateway().await;
    let http_server = bind_http(gateway.clone(), loopback_config()).await.unwrap();
    let address = http_server.local_addr();
    let server_task = tokio::spawn(http_server.run(std::future::pending()));
    wait_for_readiness(address, None).await;
    let heartbeat_task = cluster.spawn_heartbeat_task();
    wait_for_minio_probes(address, StatusCode::OK).await;
    // The only metadata replica cannot be spared.
    assert_eq!(
        send_probe(address, "/minio/health/cluster?maintenance=true")
            .await
            .0,
        StatusCode::PRECONDITION_FAILED
    );
    heartbeat_task.abort();
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    wait_for_readiness(address, Some("only 1 of 3 nodes are reachable")).await;
    wait_for_minio_probes(address, StatusCode::SERVICE_UNAVAILABLE).await;
    // With three nodes, a stripe has 8 data and 4 parity shards, 4 on each node. Any two nodes
    // therefore hold the 8 shards that a read needs.
    cluster.start_node(1).await;
    wait_for_readiness(address, None).await;
    cluster.stop_metadata().await;
    wait_for_readiness(address, Some("metadata")).await;
    gateway.start_draining();
    wait_for_readiness(address, Some("shutting down")).await;
    server_task.abort();
}

#[tokio::test]
async fn requests_during_startup_get_service_unavailable() {
    let socket = ListenSocket::bind(&loopback_config()).await.unwrap();
    let address = socket.local_addr();
    let probes_future = async {
        wait_for_readiness(address, Some("the gateway is starting")).await;
        assert_eq!(
            send_probe(address, "/photos/k").await.0,
            StatusCode::SERVICE_UNAVAILABLE,
            "S3 requests during startup must get a retryable status"
        );
    };
    tokio::select! {
        () = socket.serve_not_ready("the gateway is starting") => {}
        () = probes_future => {}
    }
}

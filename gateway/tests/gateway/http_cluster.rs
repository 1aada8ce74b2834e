//! Tests the HTTP front end against a real gateway, nodes and metadata replicas, all running in
//! this process.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::bind_http;
use crate::support::front::spawn_http_server;
use crate::support::harness::{Cluster, assert_reads_back, pseudo_random_bytes, put, round_trip};
use hyper::StatusCode;
use std::net::SocketAddr;
use std::time::Duration;
use tenfour_s3::HttpConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");

async fn send_ok(request: TestRequest, address: SocketAddr) -> TestResponse {
    let response = request.send(address).await;
    assert!(
        response.status.is_success(),
        "{} {}",
        response.status,
        response.text()
    );
    response
}

/// Runs the tests in `s3_clients.py`. They are slow, so they run only if the environment variable
/// `S3_CLIENTS` is set. Its value selects the tests.
async fn run_python_clients_if_enabled(address: SocketAddr) {
    let Ok(test_filter) = std::env::var("S3_CLIENTS") else {
        return;
    };
    let script_path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/s3_clients.py");
    let endpoint_url = format!("http://{address}");
    let exit_status = tokio::process::Command::new("python3")
        .args([
            script_path,
            &endpoint_url,
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
            "--only",
            &test_filter,
        ])
        .status()
        .await
        .unwrap();
    assert!(exit_status.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_survive_the_loss_of_four_nodes_over_http() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let config = HttpConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        ..HttpConfig::default()
    };
    let http_server = bind_http(gateway.clone(), config).await.unwrap();
    let address = http_server.local_addr();
    let (stop_tx, stop_rx) = oneshot::channel::<()>();
    let server_task = tokio::spawn(http_server.run(async move {
        let _ = stop_rx.await;
    }));
    send_ok(
        TestRequest::new("PUT", "/photos", ROOT_CREDENTIALS),
        address,
    )
    .await;
    let large_body = pseudo_random_bytes(1, 11_000_000);
    for path in ["/photos/large", "/photos/empty", "/photos/small"] {
        let object_body = if path.ends_with("large") {
            large_body.clone()
        } else {
            large_body[..usize::from(path.ends_with("small"))].to_vec()
        };
        let request = TestRequest::new("PUT", path, ROOT_CREDENTIALS)
            .header("content-length", &object_body.len().to_string())
            .body(object_body);
        send_ok(request, address).await;
    }
    run_python_clients_if_enabled(address).await;
    let listing_xml = send_ok(
        TestRequest::new("GET", "/photos?list-type=2", ROOT_CREDENTIALS),
        address,
    )
    .await
    .text();
    assert!(
        listing_xml.contains("<KeyCount>3</KeyCount>") && listing_xml.contains("<Key>large</Key>"),
        "{listing_xml}"
    );
    for node_id in [0, 3, 7, 13] {
        cluster.stop_node(node_id).await;
    }
    let get_response = send_ok(
        TestRequest::new("GET", "/photos/large", ROOT_CREDENTIALS),
        address,
    )
    .await;
    assert!(
        get_response.body.unwrap() == large_body,
        "the object should read back unchanged with four nodes stopped"
    );
    let range_request = TestRequest::new("GET", "/photos/large", ROOT_CREDENTIALS)
        .header("range", "bytes=10485750-10485770");
    let range_response = send_ok(range_request, address).await;
    assert_eq!(range_response.status, StatusCode::PARTIAL_CONTENT);
    assert_eq!(
        range_response.body.unwrap(),
        large_body[10_485_750..10_485_771]
    );
    let copy_request = TestRequest::new("PUT", "/photos/copy", ROOT_CREDENTIALS)
        .header("x-amz-copy-source", "/photos/large");
    send_ok(copy_request, address).await;
    assert!(
        send_ok(
            TestRequest::new("GET", "/photos/copy", ROOT_CREDENTIALS),
            address
        )
        .await
        .body
        .unwrap()
            == large_body
    );
    for path in [
        "/photos/large",
        "/photos/empty",
        "/photos/small",
        "/photos/copy",
        "/photos",
    ] {
        send_ok(TestRequest::new("DELETE", path, ROOT_CREDENTIALS), address).await;
    }
    let error_response = TestRequest::new("GET", "/photos/large", ROOT_CREDENTIALS)
        .send(address)
        .await;
    assert_eq!(
        (error_response.status, error_response.code().as_str()),
        (StatusCode::NOT_FOUND, "NoSuchBucket")
    );
    let _ = stop_tx.send(());
    server_task.await.unwrap();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_downloads_release_memory_and_complete() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    // The memory pool holds only two full stripes, plus the few buffers that the gateway reserves
    // at startup.
    config.pool_bytes = 36 << 20;
    config.memory_timeout = Duration::from_secs(60);
    let gateway = cluster.start_gateway_with(config).await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    // The body is larger than the kernel's socket buffers, so a paused client blocks the gateway's
    // writes.
    let body = pseudo_random_bytes(1, 40 << 20);
    put(&gateway, "object", body.clone()).await.unwrap();
    let mut paused_downloads = Vec::new();
    for _ in 0..5 {
        let request = TestRequest::new("GET", "/bucket/object", ROOT_CREDENTIALS)
            .unsigned_header("connection", "close");
        let mut connection = TcpStream::connect(address).await.unwrap();
        connection
            .write_all(request.request_head_text(address).as_bytes())
            .await
            .unwrap();
        let mut response_bytes = vec![0; 12];
        connection.read_exact(&mut response_bytes).await.unwrap();
        assert_eq!(response_bytes, b"HTTP/1.1 200");
        paused_downloads.push((connection, response_bytes));
    }
    round_trip(&gateway, "other", 2, 12 << 20).await;
    for (mut connection, mut response_bytes) in paused_downloads {
        connection.read_to_end(&mut response_bytes).await.unwrap();
        assert!(response_bytes.ends_with(&body));
    }
    server_task.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_uploads_release_memory_and_complete() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    // The memory pool holds only two full stripes, plus the few buffers that the gateway reserves
    // at startup. The gateway lets a client stall for much longer than other requests wait for
    // memory (`memory_timeout`). Those requests therefore fail unless the stalled uploads release
    // their memory.
    config.pool_bytes = 36 << 20;
    config.memory_timeout = Duration::from_secs(6);
    let gateway = cluster.start_gateway_with(config).await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    let body = pseudo_random_bytes(1, 11 << 20);
    for bytes_sent_before_stall in [0, 1 << 20] {
        let mut stalled_uploads = Vec::new();
        for key in ["first", "second"] {
            let request = TestRequest::new("PUT", &format!("/bucket/{key}"), ROOT_CREDENTIALS);
            let request = request
                .header("content-length", &body.len().to_string())
                .unsigned_header("connection", "close");
            let mut connection = TcpStream::connect(address).await.unwrap();
            connection
                .write_all(request.request_head_text(address).as_bytes())
                .await
                .unwrap();
            connection
                .write_all(&body[..bytes_sent_before_stall])
                .await
                .unwrap();
            stalled_uploads.push((key, connection));
        }
        // Let the stalled uploads take all the memory that they can.
        tokio::time::sleep(Duration::from_secs(1)).await;
        round_trip(&gateway, "other", 2, 12 << 20).await;
        for (key, mut connection) in stalled_uploads {
            connection
                .write_all(&body[bytes_sent_before_stall..])
                .await
                .unwrap();
            let mut response_bytes = Vec::new();
            connection.read_to_end(&mut response_bytes).await.unwrap();
            assert!(
                response_bytes.starts_with(b"HTTP/1.1 200"),
                "{}",
                String::from_utf8_lossy(&response_bytes)
            );
            assert_reads_back(&gateway, key, &body).await;
        }
    }
    server_task.abort();
}

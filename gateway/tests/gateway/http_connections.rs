//! Tests the connection handling of the HTTP front end: binding, the connection limit, and
//! shutdown.

use crate::support::client::{TestRequest, send_on_new_connection};
use crate::support::model::Model;
use crate::support::{ALICE, ModelServer};
use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_admin::AdminConfig;
use tenfour_s3::{DEFAULT_MAX_CONNECTIONS, HEALTH_PATH, HttpConfig, Server};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Starts a server with a connection limit, then occupies one connection with an unfinished upload.
/// To complete the upload, send `extra_bytes` more bytes of the body and then call `finish_upload`.
async fn start_server_with_pending_upload(
    max_connections: usize,
    extra_bytes: usize,
) -> (ModelServer, TcpStream) {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    let server = ModelServer::start_with_model(
        model,
        HttpConfig {
            max_connections,
            ..HttpConfig::default()
        },
    )
    .await;
    TestRequest::new("PUT", "/photos", ALICE)
        .send(server.address)
        .await;
    let request = TestRequest::new("PUT", "/photos/slow", ALICE)
        .header("content-length", &(10 + extra_bytes).to_string());
    let mut upload_connection = TcpStream::connect(server.address).await.unwrap();
    upload_connection
        .write_all(format!("{}hello", request.request_head_text(server.address)).as_bytes())
        .await
        .unwrap();
    (server, upload_connection)
}

async fn finish_upload(upload_connection: &mut TcpStream) {
    upload_connection.write_all(b"world").await.unwrap();
    assert_receives_200(upload_connection).await;
}

async fn assert_receives_200(connection: &mut TcpStream) {
    let mut status_line = [0; 15];
    timeout(
        Duration::from_secs(20),
        connection.read_exact(&mut status_line),
    )
    .await
    .expect("the request should be served")
    .unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 200 OK");
}

#[tokio::test]
async fn port_in_use_gives_clear_error() {
    let server = ModelServer::start().await;
    let config = HttpConfig {
        listen: server.address,
        ..HttpConfig::default()
    };
    let error = Server::bind(Arc::new(Model::default()), config, &AdminConfig::default())
        .await
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.contains("Another process is using the port"),
        "{error}"
    );
    server.stop().await;
}

#[tokio::test]
async fn shutdown_drains_requests_before_closing_the_port() {
    let (server, mut upload_connection) =
        start_server_with_pending_upload(DEFAULT_MAX_CONNECTIONS, 0).await;
    let model = server.model.clone();
    let address = server.address;
    let mut idle_connection = TcpStream::connect(address).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    let stop_task = tokio::spawn(server.stop());
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(idle_connection.read(&mut [0; 15]).await.unwrap_or(0), 0);
    let health_request = Request::get(HEALTH_PATH)
        .header("host", "x")
        .body(Full::new(Bytes::new()))
        .unwrap();
    let response = send_on_new_connection(address, health_request).await;
    assert_eq!(
        (response.text().as_str(), &response.headers["connection"]),
        ("ok\n", &"close".parse().unwrap())
    );
    finish_upload(&mut upload_connection).await;
    let started_at = Instant::now();
    stop_task.await.unwrap();
    assert!(started_at.elapsed() < Duration::from_secs(10));
    assert_eq!(model.object_and_upload_counts(), (1, 0));
    assert!(
        TcpStream::connect(address).await.is_err(),
        "the port must be closed after the shutdown"
    );
}

#[tokio::test]
async fn idle_connections_are_evicted_for_new_clients() {
    let (server, mut upload_connection) = start_server_with_pending_upload(3, 8).await;
    let mut idle_connections = Vec::new();
    for _ in 0..8 {
        upload_connection.write_all(b",").await.unwrap();
        let mut connection = TcpStream::connect(server.address).await.unwrap();
        let health_request = format!("GET {HEALTH_PATH} HTTP/1.1\r\nhost: x\r\n\r\n");
        connection
            .write_all(health_request.as_bytes())
            .await
            .unwrap();
        assert_receives_200(&mut connection).await;
        idle_connections.push(connection);
    }
    // The server has closed the oldest idle connection, but not the one with the pending upload.
    idle_connections[0]
        .read_to_end(&mut Vec::new())
        .await
        .unwrap();
    finish_upload(&mut upload_connection).await;
    drop((idle_connections, upload_connection));
    server.stop().await;
}

#[tokio::test]
async fn burst_of_clients_is_served_through_the_last_free_connection() {
    let (server, upload_connection) = start_server_with_pending_upload(2, 0).await;
    let health_request = || {
        Request::get(HEALTH_PATH)
            .header("host", "x")
            .body(Full::new(Bytes::new()))
            .unwrap()
    };
    let responses_future = futures::future::join_all(
        (0..50).map(|_| send_on_new_connection(server.address, health_request())),
    );
    for response in timeout(Duration::from_secs(60), responses_future)
        .await
        .expect("the requests should be served")
    {
        assert_eq!(response.text(), "ok\n");
    }
    drop(upload_connection);
    server.stop().await;
}

#[tokio::test]
async fn server_signals_shortage_while_a_client_waits_at_the_connection_limit() {
    let (server, upload_connection) = start_server_with_pending_upload(1, 0).await;
    let waiting_connection = TcpStream::connect(server.address).await.unwrap();
    let shortage_future = async {
        while !server.connection_shortage_signal.is_active() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(12), shortage_future)
        .await
        .expect("the server should signal a connection shortage while a client waits");
    drop((upload_connection, waiting_connection));
    server.stop().await;
}

#[tokio::test]
async fn stalled_form_uploads_do_not_block_other_clients() {
    let config = HttpConfig {
        max_connections: 8,
        ..HttpConfig::default()
    };
    let server = ModelServer::start_with_model(Model::default(), config).await;
    let request_head = "POST /abc HTTP/1.1\r\nhost: x\r\ncontent-type: multipart/form-data; boundary=x\r\n\
                content-length: 900\r\n\r\n";
    let mut stalled_connections: Vec<TcpStream> = Vec::new();
    for _ in 0..16 {
        let mut connection = TcpStream::connect(server.address).await.unwrap();
        connection.write_all(request_head.as_bytes()).await.unwrap();
        if let Some(previous_connection) = stalled_connections.last_mut() {
            let mut status_line = [0; 12];
            previous_connection
                .read_exact(&mut status_line)
                .await
                .unwrap();
            assert_eq!(
                &status_line, b"HTTP/1.1 503",
                "the stalled form upload must be evicted"
            );
        }
        stalled_connections.push(connection);
    }
    let health_request = Request::get(HEALTH_PATH)
        .header("host", "x")
        .body(Full::new(Bytes::new()))
        .unwrap();
    assert_eq!(
        send_on_new_connection(server.address, health_request)
            .await
            .text(),
        "ok\n"
    );
    drop(stalled_connections);
    server.stop().await;
}

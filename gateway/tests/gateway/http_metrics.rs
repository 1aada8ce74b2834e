//! Tests the HTTP front end's request metrics and trace sampling.

use crate::support::client::TestRequest;
use crate::support::model::Model;
use crate::support::{ALICE, BOB, ModelServer};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::counters::{RequestCounters, RequestMetrics};
use tenfour_ops::trace::{Tracer, TracingConfig};
use tenfour_s3::HttpConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

const TRACE_EXPORT_TIMEOUT: Duration = Duration::from_secs(20);

async fn start_server(config: HttpConfig) -> ModelServer {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(BOB.0, BOB.1, false);
    ModelServer::start_with_model(model, config).await
}

async fn send_and_get_status(request: TestRequest, address: SocketAddr) -> u16 {
    request.send(address).await.status.as_u16()
}

fn put_request(path: &str, body: &str) -> TestRequest {
    let body = body.to_owned();
    TestRequest::new("PUT", path, ALICE)
        .header("content-length", &body.len().to_string())
        .body(body)
}

/// Returns the number of requests with this operation and status class, such as `2xx`.
fn request_count(metrics: &RequestMetrics, operation: &str, status_class: &str) -> u64 {
    let matching_histograms = metrics.requests.iter().filter(|histogram| {
        (&*histogram.operation, &*histogram.status) == (operation, status_class)
    });
    matching_histograms
        .map(|histogram| histogram.times.count())
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_is_counted_once_by_operation_and_status() {
    let request_counters = Arc::<RequestCounters>::default();
    request_counters.set_max_tracked_buckets(10);
    let model_server = start_server(HttpConfig {
        request_counters: request_counters.clone(),
        ..HttpConfig::default()
    })
    .await;
    let address = model_server.address;
    assert_eq!(
        send_and_get_status(put_request("/photos", ""), address).await,
        200
    );
    assert_eq!(
        send_and_get_status(put_request("/photos/a%20b", "hello"), address).await,
        200
    );
    assert_eq!(
        send_and_get_status(TestRequest::new("GET", "/photos/a%20b", ALICE), address).await,
        200
    );
    assert_eq!(
        send_and_get_status(TestRequest::new("GET", "/photos/a%20b", BOB), address).await,
        403
    );
    assert_eq!(
        send_and_get_status(TestRequest::new("GET", "/photos/none", ALICE), address).await,
        404
    );
    assert_eq!(
        send_and_get_status(TestRequest::new("HEAD", "/photos/none", ALICE), address).await,
        404
    );
    assert_eq!(
        send_and_get_status(
            TestRequest::new("GET", "/photos?list-type=2", ALICE),
            address
        )
        .await,
        200
    );
    assert_eq!(
        send_and_get_status(TestRequest::new("GET", "/nobodys/key", ALICE), address).await,
        404
    );
    assert_eq!(
        send_and_get_status(TestRequest::new("GET", "/", ALICE), address).await,
        200
    );
    assert_eq!(
        send_and_get_status(TestRequest::new("GET", "/-/health", ALICE), address).await,
        200
    );
    model_server.stop().await;
    let metrics = request_counters.metrics();
    for (operation, status_class, expected_count) in [
        ("CreateBucket", "2xx", 1),
        ("PutObject", "2xx", 1),
        ("GetObject", "2xx", 1),
        ("GetObject", "4xx", 3),
        ("HeadObject", "4xx", 1),
        ("ListObjects", "2xx", 1),
        ("ListBuckets", "2xx", 1),
    ] {
        assert_eq!(
            request_count(&metrics, operation, status_class),
            expected_count,
            "{operation} {status_class}: {:?}",
            metrics.requests
        );
    }
    assert_eq!(
        metrics
            .requests
            .iter()
            .map(|latency| latency.times.count())
            .sum::<u64>(),
        9,
        "health checks should not be counted as requests"
    );
    let metrics_by_operation = metrics.by_operation();
    assert_eq!(
        (
            metrics_by_operation["PutObject"].received,
            metrics_by_operation["PutObject"].errors
        ),
        (5, 0)
    );
    assert!(
        metrics_by_operation["GetObject"].sent >= 5
            && metrics_by_operation["GetObject"].errors == 3
    );
    assert_eq!(
        (
            metrics.errors["AccessDenied"],
            metrics.errors["NoSuchKey"],
            metrics.errors["NoSuchBucket"]
        ),
        (1, 2, 1)
    );
    assert_eq!(
        metrics.buckets.keys().collect::<Vec<_>>(),
        ["photos"],
        "only existing buckets should have per-bucket metrics"
    );
    assert!(
        metrics
            .slowest
            .iter()
            .any(|slow_request| slow_request.path == "/photos/a%20b" && slow_request.id.len() == 16)
    );
}

/// Starts a mock OpenTelemetry collector. Returns its URL, and a channel that receives the raw text
/// of each HTTP request.
async fn start_mock_collector() -> (String, mpsc::UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (export_sender, export_receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request_text = String::new();
            loop {
                let mut chunk = [0; 4096];
                let read_bytes = stream.read(&mut chunk).await.unwrap();
                request_text.push_str(&String::from_utf8_lossy(&chunk[..read_bytes]));
                let Some((head, body)) = request_text.split_once("\r\n\r\n") else {
                    continue;
                };
                let head = head.to_ascii_lowercase();
                let content_length = head
                    .split_once("content-length: ")
                    .unwrap()
                    .1
                    .lines()
                    .next()
                    .unwrap();
                if read_bytes == 0 || body.len() >= content_length.parse().unwrap() {
                    break;
                }
            }
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}")
                .await
                .unwrap();
            let _ = export_sender.send(request_text);
        }
    });
    (url, export_receiver)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_requests_with_sampled_traceparent_are_traced() {
    let (collector_url, mut export_receiver) = start_mock_collector().await;
    let tracer = Tracer::open(TracingConfig {
        endpoint: collector_url,
        sample_rate: 0.0,
        gateway_name: "gateway-1".into(),
    })
    .unwrap();
    let model_server = start_server(HttpConfig {
        tracer: tracer.clone(),
        ..HttpConfig::default()
    })
    .await;
    let trace_id = "4bf92f3577b34da6a3ce929d0e0e4736";
    assert_eq!(
        send_and_get_status(put_request("/untraced", ""), model_server.address).await,
        200
    );
    let traced_request = put_request("/photos", "")
        .unsigned_header("traceparent", &format!("00-{trace_id}-00f067aa0ba902b7-01"));
    assert_eq!(
        send_and_get_status(traced_request, model_server.address).await,
        200
    );
    let export_request = timeout(TRACE_EXPORT_TIMEOUT, export_receiver.recv())
        .await
        .unwrap()
        .unwrap();
    assert!(
        export_request.starts_with("POST /v1/traces HTTP/1.1"),
        "{export_request}"
    );
    for expected_fragment in [
        trace_id,
        "\"parentSpanId\":\"00f067aa0ba902b7\"",
        "\"name\":\"CreateBucket\"",
        "/photos",
        "gateway-1",
    ] {
        assert!(
            export_request.contains(expected_fragment),
            "{expected_fragment}: {export_request}"
        );
    }
    assert!(!export_request.contains("untraced"));
    model_server.stop().await;
    assert_eq!(tracer.metrics()[1], ("trace_spans_dropped".to_owned(), 0));
}

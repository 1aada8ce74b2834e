//! What is counted of requests, and which of them are traced.

use crate::support::client::Call;
use crate::support::model::Model;
use crate::support::{ALICE, BOB, World};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::counters::{RequestFigures, Requests};
use tenfour_ops::trace::{Tracer, TracingConfig};
use tenfour_s3::HttpConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(20);

async fn world(config: HttpConfig) -> World {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(BOB.0, BOB.1, false);
    World::over(model, config).await
}

async fn status(call: Call, address: SocketAddr) -> u16 {
    call.send(address).await.status.as_u16()
}

fn put(path: &str, body: &str) -> Call {
    let body = body.to_owned();
    Call::new("PUT", path, ALICE).header("content-length", &body.len().to_string()).body(body)
}

/// How many requests did that and ended so.
fn ended(figures: &RequestFigures, operation: &str, status: &str) -> u64 {
    let all =
        figures.requests.iter().filter(|ended| (&*ended.operation, &*ended.status) == (operation, status));
    all.map(|ended| ended.times.count()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_is_counted_once_by_what_it_does_and_how_it_ends() {
    let requests = Arc::<Requests>::default();
    requests.count_buckets(10);
    let world = world(HttpConfig { requests: requests.clone(), ..HttpConfig::default() }).await;
    let at = world.address;
    assert_eq!(status(put("/photos", ""), at).await, 200);
    assert_eq!(status(put("/photos/a%20b", "hello"), at).await, 200);
    assert_eq!(status(Call::new("GET", "/photos/a%20b", ALICE), at).await, 200);
    assert_eq!(status(Call::new("GET", "/photos/a%20b", BOB), at).await, 403);
    assert_eq!(status(Call::new("GET", "/photos/none", ALICE), at).await, 404);
    assert_eq!(status(Call::new("HEAD", "/photos/none", ALICE), at).await, 404);
    assert_eq!(status(Call::new("GET", "/photos?list-type=2", ALICE), at).await, 200);
    assert_eq!(status(Call::new("GET", "/nobodys/key", ALICE), at).await, 404);
    assert_eq!(status(Call::new("GET", "/", ALICE), at).await, 200);
    assert_eq!(status(Call::new("GET", "/-/health", ALICE), at).await, 200);
    world.stop().await;
    let figures = requests.figures();
    for (operation, status, count) in [
        ("CreateBucket", "2xx", 1),
        ("PutObject", "2xx", 1),
        ("GetObject", "2xx", 1),
        ("GetObject", "4xx", 3),
        ("HeadObject", "4xx", 1),
        ("ListObjects", "2xx", 1),
        ("ListBuckets", "2xx", 1),
    ] {
        assert_eq!(ended(&figures, operation, status), count, "{operation} {status}: {:?}", figures.requests);
    }
    assert_eq!(
        figures.requests.iter().map(|ended| ended.times.count()).sum::<u64>(),
        9,
        "monitors are not counted"
    );
    let all = figures.by_operation();
    assert_eq!((all["PutObject"].received, all["PutObject"].errors), (5, 0));
    assert!(all["GetObject"].sent >= 5 && all["GetObject"].errors == 3);
    assert_eq!(
        (figures.errors["AccessDenied"], figures.errors["NoSuchKey"], figures.errors["NoSuchBucket"]),
        (1, 2, 1)
    );
    assert_eq!(figures.buckets.keys().collect::<Vec<_>>(), ["photos"], "only buckets that are there");
    assert!(figures.slowest.iter().any(|slow| slow.path == "/photos/a%20b" && slow.id.len() == 16));
}

/// Takes what is posted there, one body at a time.
async fn collector() -> (String, mpsc::UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, (taken, bodies)) =
        (format!("http://{}", listener.local_addr().unwrap()), mpsc::unbounded_channel());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut text = String::new();
            loop {
                let mut piece = [0; 4096];
                let bytes = stream.read(&mut piece).await.unwrap();
                text.push_str(&String::from_utf8_lossy(&piece[..bytes]));
                let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
                let head = head.to_ascii_lowercase();
                let length = head.split_once("content-length: ").unwrap().1.lines().next().unwrap();
                if bytes == 0 || body.len() >= length.parse().unwrap() {
                    break;
                }
            }
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}")
                .await
                .unwrap();
            let _ = taken.send(text);
        }
    });
    (url, bodies)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_whose_client_traces_it_goes_on_in_that_trace_and_others_have_none() {
    let (endpoint, mut bodies) = collector().await;
    let tracer = Tracer::open(TracingConfig { endpoint, sample: 0.0, gateway: "gateway-1".into() }).unwrap();
    let world = world(HttpConfig { tracer: tracer.clone(), ..HttpConfig::default() }).await;
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    assert_eq!(status(put("/untraced", ""), world.address).await, 200);
    let traced = put("/photos", "").unsigned("traceparent", &format!("00-{trace}-00f067aa0ba902b7-01"));
    assert_eq!(status(traced, world.address).await, 200);
    let told = timeout(PATIENCE, bodies.recv()).await.unwrap().unwrap();
    assert!(told.starts_with("POST /v1/traces HTTP/1.1"), "{told}");
    for expected in
        [trace, "\"parentSpanId\":\"00f067aa0ba902b7\"", "\"name\":\"CreateBucket\"", "/photos", "gateway-1"]
    {
        assert!(told.contains(expected), "{expected}: {told}");
    }
    assert!(!told.contains("untraced"));
    world.stop().await;
    assert_eq!(tracer.counted()[1], ("trace_spans_dropped".to_owned(), 0));
}

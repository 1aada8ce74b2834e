//! What load balancers are told, over a real gateway, nodes and metadata replicas, all in this process.

use crate::support::client::send;
use crate::support::front::open_http;
use crate::support::harness::Cluster;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, StatusCode};
use std::net::SocketAddr;
use std::time::Duration;
use tenfour_s3::{Entrance, HEALTH_PATH, HttpConfig, READY_PATH};
use tokio::time::{Instant, sleep};

/// However slow the machine is.
const PATIENCE: Duration = Duration::from_secs(60);

fn loopback() -> HttpConfig {
    HttpConfig { listen: "127.0.0.1:0".parse().unwrap(), ..HttpConfig::default() }
}

async fn ask(address: SocketAddr, path: &str) -> (StatusCode, String) {
    let request = Request::get(path).header("host", "x").body(Full::new(Bytes::new())).unwrap();
    let answer = send(address, request).await;
    (answer.status, answer.text())
}

/// Waits until it is not ready for this reason, or ready for none; the process lives all the time.
async fn readiness_becomes(address: SocketAddr, reason: Option<&str>) {
    let begun = Instant::now();
    loop {
        assert_eq!(ask(address, HEALTH_PATH).await, (StatusCode::OK, "ok\n".to_owned()));
        let (status, text) = ask(address, READY_PATH).await;
        match reason {
            None if status == StatusCode::OK => return,
            Some(reason) if status == StatusCode::SERVICE_UNAVAILABLE && text.contains(reason) => return,
            _ => assert!(begun.elapsed() < PATIENCE, "{status} {text}, and not {reason:?}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_is_ready_while_it_can_serve_and_says_why_when_it_cannot() {
    let mut cluster = Cluster::start(2, 1).await;
    let gateway = cluster.gateway().await;
    let server = open_http(gateway.clone(), loopback()).await.unwrap();
    let address = server.local_addr();
    let serving = tokio::spawn(server.run(std::future::pending()));
    readiness_becomes(address, None).await;
    cluster.stop_node(1).await;
    readiness_becomes(address, Some("only 1 of 2 nodes can be reached")).await;
    cluster.start_node(1).await;
    readiness_becomes(address, None).await;
    cluster.stop_metadata().await;
    readiness_becomes(address, Some("metadata")).await;
    gateway.turn_away();
    readiness_becomes(address, Some("about to end")).await;
    serving.abort();
}

#[tokio::test]
async fn who_comes_before_there_is_a_gateway_is_told_to_wait() {
    let entrance = Entrance::open(&loopback()).await.unwrap();
    let address = entrance.local_addr();
    let asked = async {
        readiness_becomes(address, Some("it starts")).await;
        assert_eq!(
            ask(address, "/photos/k").await.0,
            StatusCode::SERVICE_UNAVAILABLE,
            "a client tries again"
        );
    };
    tokio::select! {
        () = entrance.put_off("it starts") => {}
        () = asked => {}
    }
}

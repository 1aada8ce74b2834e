//! Tests storage nodes that are reachable over two network links. The gateway uses both links, and
//! either one takes over when the other fails.

use crate::support::harness::{Cluster, round_trip};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_gateway::Gateway;
use tenfour_rdma::{Endpoint, Fabric, Provider};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const NODE_COUNT: u32 = 14;
const BODY_BYTES: usize = 3 << 20;
const RELAY_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkState {
    Up,
    /// Connections are closed, and new ones fail.
    Cut,
    /// Traffic is dropped, but connections stay open.
    Silent,
}

/// A network link from the gateway to all nodes, simulated by one proxy per node.
struct NetworkLink {
    ip_address: &'static str,
    state_tx: watch::Sender<LinkState>,
    connection_count: Arc<AtomicUsize>,
}

impl NetworkLink {
    fn new(ip_address: &'static str) -> Self {
        Self {
            ip_address,
            state_tx: watch::Sender::new(LinkState::Up),
            connection_count: Arc::default(),
        }
    }

    /// Starts a proxy to `node_address` on this link, and returns the proxy's endpoint.
    fn start_proxy_to(&self, node_address: SocketAddr) -> String {
        let listener = std::net::TcpListener::bind((self.ip_address, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let endpoint = Endpoint::Tcp(listener.local_addr().unwrap()).to_string();
        let listener = TcpListener::from_std(listener).unwrap();
        let state_rx = self.state_tx.subscribe();
        let connection_count = self.connection_count.clone();
        tokio::spawn(async move {
            while let Ok((gateway_stream, _)) = listener.accept().await {
                if *state_rx.borrow() != LinkState::Cut {
                    tokio::spawn(relay_connection(
                        gateway_stream,
                        node_address,
                        state_rx.clone(),
                        connection_count.clone(),
                    ));
                }
            }
        });
        endpoint
    }

    fn connection_count(&self) -> usize {
        self.connection_count.load(Ordering::Relaxed)
    }
}

async fn relay_connection(
    mut gateway_stream: TcpStream,
    node_address: SocketAddr,
    mut state_rx: watch::Receiver<LinkState>,
    connection_count: Arc<AtomicUsize>,
) {
    let Ok(mut node_stream) = TcpStream::connect(node_address).await else {
        return;
    };
    for stream in [&gateway_stream, &node_stream] {
        let _ = stream.set_nodelay(true);
    }
    connection_count.fetch_add(1, Ordering::Relaxed);
    tokio::select! {
        biased;
        _ = state_rx.wait_for(|state_rx| *state_rx != LinkState::Up) => {}
        _ = copy_bidirectional_with_sizes(&mut gateway_stream, &mut node_stream, RELAY_BYTES, RELAY_BYTES) => {}
    }
    // Keep both ends open for as long as the link is silent.
    let _ = state_rx.wait_for(|state| *state != LinkState::Silent).await;
    connection_count.fetch_sub(1, Ordering::Relaxed);
}

async fn eventually(description: &str, condition: impl Fn() -> bool) {
    let poll_loop = async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(90), poll_loop)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for: {description}"));
}

/// Stores and reads back objects in a loop. Panics if any request fails.
async fn run_round_trips_forever(
    gateway: &Gateway,
    client_id: u64,
    completed_round_trips: &AtomicUsize,
) {
    for iteration in 0_u64.. {
        round_trip(
            gateway,
            &format!("object-{client_id}-{}", iteration % 4),
            client_id << 32 | iteration,
            BODY_BYTES,
        )
        .await;
        completed_round_trips.fetch_add(1, Ordering::Relaxed);
    }
}

async fn assert_failover(failed_link_state: LinkState) {
    let links = [NetworkLink::new("127.0.0.2"), NetworkLink::new("127.0.0.3")];
    let cluster = Cluster::start_with_shm_and_tcp(NODE_COUNT, |_, endpoints| {
        let Ok(Endpoint::Tcp(node_address)) = endpoints[1].parse() else {
            panic!("expected the node's second endpoint to be TCP: {endpoints:?}")
        };
        links
            .iter()
            .map(|link| link.start_proxy_to(node_address))
            .collect()
    })
    .await;
    let mut config = cluster.gateway_config();
    config.fabric = Fabric::Only(Provider::Tcp);
    config.fabric_upgrade_interval = Duration::from_millis(300);
    config.node_down_timeout = Duration::from_secs(2);
    // Set a long transport timeout, so that only the gateway's own failure detection can notice the
    // silent link.
    config.tunables.operation_timeout = Duration::from_secs(600);
    let gateway = cluster.start_gateway_with(config).await;
    let connection_counts = || links.each_ref().map(NetworkLink::connection_count);
    assert_eq!(connection_counts(), [7, 7]);

    let completed_round_trips = AtomicUsize::new(0);
    let fail_and_restore_link = async {
        let wait_for_more_round_trips = async |additional_count: usize| {
            let completed_before = completed_round_trips.load(Ordering::Relaxed);
            eventually("requests are served", || {
                completed_round_trips.load(Ordering::Relaxed) >= completed_before + additional_count
            })
            .await;
        };
        wait_for_more_round_trips(2).await;
        links[0].state_tx.send_replace(failed_link_state);
        eventually("the other link carries all connections", || {
            connection_counts()[1] >= 14
        })
        .await;
        wait_for_more_round_trips(4).await;
        links[0].state_tx.send_replace(LinkState::Up);
        eventually("both links are used again", || {
            connection_counts() == [7, 7]
        })
        .await;
        wait_for_more_round_trips(2).await;
    };
    tokio::select! {
        () = fail_and_restore_link => {}
        () = run_round_trips_forever(&gateway, 1, &completed_round_trips) => {}
        () = run_round_trips_forever(&gateway, 2, &completed_round_trips) => {}
    }
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_when_one_of_two_links_is_cut() {
    assert_failover(LinkState::Cut).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_when_one_of_two_links_goes_silent() {
    assert_failover(LinkState::Silent).await;
}

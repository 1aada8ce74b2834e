//! Tests reads from storage nodes that stay connected, but report overload or never respond. Those
//! nodes are mocks, which count the shard fetch requests that they receive.

use crate::support::harness::{Cluster, assert_reads_back, cluster_key, pseudo_random_bytes, put};
use bytes::Bytes;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_rdma::{Connection, Domain, DomainConfig, Endpoint, Provider, Received, Remote};
use tenfour_types::shard_service::{FromNode, ShardError, ToNode};
use tenfour_types::{Epoch, Scaled as _, Wire as _};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

/// How a mock node handles a request for a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchBehaviour {
    /// Rejects the fetch as overloaded.
    Busy,
    /// Never responds, but stays connected.
    Silent,
}

/// A mock that listens on a stopped node's socket.
struct MockNode {
    accept_task: JoinHandle<()>,
    socket: PathBuf,
    fetch_count: Arc<AtomicUsize>,
}

impl MockNode {
    async fn start(cluster: &Cluster, node_id: u32, behaviour: FetchBehaviour) -> Self {
        let domain = Domain::open(DomainConfig::new(
            Provider::Shm,
            "stand-in",
            cluster_key(),
            1 << 20,
        ))
        .unwrap();
        let socket_path = cluster.socket_path(node_id);
        // The previous listener may not have removed its socket yet.
        let _ = std::fs::remove_file(&socket_path);
        let mut listener = domain
            .listen(&Endpoint::Shm(socket_path.clone()))
            .await
            .unwrap();
        let fetch_count = Arc::<AtomicUsize>::default();
        let task_fetch_count = Arc::clone(&fetch_count);
        let accept_task = tokio::spawn(async move {
            let _domain = domain;
            let mut connection_tasks = JoinSet::new();
            while let Ok(incoming) = listener.accept().await {
                let handshake_data = incoming.private_data().to_vec();
                if let Ok(connection) = incoming.accept(handshake_data).await {
                    connection_tasks.spawn(serve_mock_connection(
                        connection,
                        behaviour,
                        Arc::clone(&task_fetch_count),
                    ));
                }
            }
        });
        Self {
            accept_task,
            socket: socket_path,
            fetch_count,
        }
    }

    fn fetch_count(&self) -> usize {
        self.fetch_count.load(Ordering::Relaxed)
    }

    async fn stop(self) {
        self.accept_task.abort();
        let _ = self.accept_task.await;
        // The listener may already have removed the socket.
        let _ = std::fs::remove_file(self.socket);
    }
}

async fn send_message(connection: &Connection, message: FromNode) {
    let _ = connection.send(Bytes::from(message.to_bytes())).await;
}

async fn serve_mock_connection(
    connection: Connection,
    behaviour: FetchBehaviour,
    fetch_count: Arc<AtomicUsize>,
) {
    let dummy_staging_slots = vec![
        Remote {
            address: 0,
            bytes: 1,
            key: 1
        };
        2
    ];
    send_message(
        &connection,
        FromNode::Slots {
            slots: dummy_staging_slots,
            epoch: Epoch(1),
        },
    )
    .await;
    while let Ok(received) = connection.recv().await {
        let Received::Message(message) = received else {
            continue;
        };
        match ToNode::from_bytes(&message).unwrap() {
            ToNode::Status { request_id } => {
                send_message(
                    &connection,
                    FromNode::Status {
                        request_id,
                        disks: Vec::new(),
                    },
                )
                .await;
            }
            ToNode::Fetch { request_id, .. }
            | ToNode::FetchAtEpoch { request_id, .. }
            | ToNode::FetchUnverified { request_id, .. } => {
                fetch_count.fetch_add(1, Ordering::Relaxed);
                if behaviour == FetchBehaviour::Busy {
                    let result = Err(ShardError::Overloaded);
                    send_message(&connection, FromNode::Fetched { request_id, result }).await;
                }
            }
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_nodes_are_retried_with_backoff_while_waiting_for_late_shards() {
    let backoff_interval = Duration::from_millis(320).scaled();
    let mut cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    // Use a long timeout, so that even on a slow machine the read does not time out while it waits
    // for the silent nodes.
    config.read_timeout = Duration::from_secs(300);
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(1, 10 << 20);
    put(&gateway, "object", body.clone()).await.unwrap();
    let mut busy_nodes = Vec::new();
    let mut silent_nodes = Vec::new();
    for node_id in 0..8 {
        cluster.stop_node(node_id).await;
        let (behaviour, mock_nodes) = if node_id < 4 {
            (FetchBehaviour::Busy, &mut busy_nodes)
        } else {
            (FetchBehaviour::Silent, &mut silent_nodes)
        };
        mock_nodes.push(MockNode::start(&cluster, node_id, behaviour).await);
    }
    while gateway.responsive_node_count() < 14 {
        sleep(Duration::from_millis(20)).await;
    }
    let started_at = Instant::now();
    let read_task = tokio::spawn(async move { assert_reads_back(&gateway, "object", &body).await });
    // The read needs ten shards, but only six nodes return theirs. It therefore has to keep
    // retrying the busy nodes.
    while busy_nodes.iter().any(|node| node.fetch_count() < 6) {
        assert!(
            !read_task.is_finished() && started_at.elapsed() < Duration::from_secs(120),
            "the busy nodes were not retried"
        );
        sleep(Duration::from_millis(10)).await;
    }
    let max_fetch_count = busy_nodes.iter().map(MockNode::fetch_count).max().unwrap();
    let elapsed_backoff_intervals = started_at.elapsed().as_millis() / backoff_interval.as_millis();
    assert!(
        max_fetch_count as u128 <= elapsed_backoff_intervals + 5,
        "a busy node was retried too often: {max_fetch_count} fetches in {elapsed_backoff_intervals} backoff intervals"
    );
    // Replace the busy mocks with the real nodes. The silent mocks stay, and never respond.
    for (node_id, mock_node) in (0..).zip(busy_nodes) {
        mock_node.stop().await;
        cluster.start_node(node_id).await;
    }
    read_task.await.unwrap();
}

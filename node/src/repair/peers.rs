//! Connections to the nodes from which repair fetches shards. They are opened on demand, and stay
//! open for at least one repair round.

use crate::config::NodeConfig;
use crate::peer::{Peer, connect_to_node};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Domain;
use tenfour_types::shard_service::Hello;
use tenfour_types::{NodeId, Scaled};
use tokio::time::Instant;

/// Minimum interval between connection attempts to a node.
const RECONNECT_DELAY: Duration = Duration::from_secs(10);

pub(super) struct PeerConnections {
    domain: Domain,
    hello: Hello,
    /// Each node's connection, with the time of the last connection attempt. A failed connection is
    /// retried within a round, because a round may take hours. Attempts are at least
    /// [`RECONNECT_DELAY`] apart.
    connections_by_node: tokio::sync::Mutex<HashMap<NodeId, (Instant, PeerCell)>>,
}

type PeerCell = Arc<tokio::sync::OnceCell<Option<Arc<Peer>>>>;

impl PeerConnections {
    pub(super) fn new(config: &NodeConfig, domain: Domain) -> Self {
        let hello = Hello {
            cluster: config.cluster,
            node: config.node,
            will_store: false,
        };
        Self {
            domain,
            hello,
            connections_by_node: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a live connection to `node_id`, connecting if necessary.
    pub(super) async fn get_or_connect(
        &self,
        node_id: NodeId,
        map: &ClusterMap,
    ) -> Option<Arc<Peer>> {
        let (peer_cell, failed_peer_cell) = {
            let mut connections_by_node = self.connections_by_node.lock().await;
            let (last_attempt_at, peer_cell) = connections_by_node
                .entry(node_id)
                .or_insert_with(|| (Instant::now(), PeerCell::default()));
            let has_failed = peer_cell
                .get()
                .is_some_and(|peer| !peer.as_ref().is_some_and(|peer| peer.is_alive()));
            let should_reconnect =
                has_failed && last_attempt_at.elapsed() >= RECONNECT_DELAY.scaled();
            let failed_peer_cell = should_reconnect.then(|| {
                *last_attempt_at = Instant::now();
                std::mem::take(peer_cell)
            });
            (Arc::clone(peer_cell), failed_peer_cell)
        };
        if let Some(Some(peer)) = failed_peer_cell
            .as_ref()
            .and_then(|peer_cell| peer_cell.get())
        {
            peer.close().await;
        }
        peer_cell
            .get_or_init(|| self.connect(node_id, map))
            .await
            .as_ref()
            .filter(|peer| peer.is_alive())
            .cloned()
    }

    async fn connect(&self, node: NodeId, map: &ClusterMap) -> Option<Arc<Peer>> {
        let result = connect_to_node(&self.domain, &self.hello, node, map).await;
        result
            .inspect_err(|reason| {
                tracing::info!(%node, reason, "failed to connect to another node for shard repair");
            })
            .ok()
            .map(Arc::new)
    }

    pub(super) async fn close_all(&self) {
        for (_, (_, peer_cell)) in self.connections_by_node.lock().await.drain() {
            if let Some(Some(peer)) = peer_cell.get() {
                peer.close().await;
            }
        }
    }
}

//! Probes this node's links to other nodes with large messages, and reports the broken ones. Repair
//! needs these links, and they confirm what gateways report.
//!
//! A node probes a few of the nodes that follow it in id order, so the cost does not grow with the
//! cluster. That window moves on regularly, and a node that failed is probed until it responds.

use crate::config::NodeConfig;
use crate::peer::{Peer, connect_to_node, open_client_domain};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::links::{LinkReport, REPORT_INTERVAL, Reporter};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_rdma::{Domain, Provider};
use tenfour_types::level::LINK_PROBES_LEVEL;
use tenfour_types::shard_service::{Hello, ToNode};
use tenfour_types::{NodeId, Scaled};
use tokio::time::{sleep, timeout};

const WINDOW_NODE_COUNT: usize = 2;
const ROUNDS_PER_WINDOW: usize = 30;
/// Maximum number of failed nodes that are probed in addition to the window.
const FAILED_NODES_MAX: usize = 32;
/// Timeout of a probe, including the connection attempt.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Added to it with RDMA, whose paths may have to fail before the probe reaches the node over TCP.
const RDMA_FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);
/// A node is reported after this many failed probes in a row.
const FAILURES_MAX: u32 = 2;
/// Probes use no registered memory, so the pool is as small as possible.
const POOL_BYTES: usize = 2 << 20;

pub(crate) async fn probe_when_supported(config: NodeConfig, metadata: Metadata) {
    loop {
        sleep(REPORT_INTERVAL.scaled()).await;
        if metadata.level() >= LINK_PROBES_LEVEL {
            break;
        }
    }
    match open_client_domain(&config, "probe", POOL_BYTES) {
        Ok(domain) => probe_forever(&config, &metadata, &domain).await,
        Err(error) => {
            tracing::error!(%error, "failed to start probing links to other nodes");
        }
    }
}

#[derive(Default)]
struct ProbedNode {
    connection: Option<Peer>,
    failure_count: u32,
}

async fn probe_forever(config: &NodeConfig, metadata: &Metadata, domain: &Domain) {
    let hello = Hello {
        cluster: config.cluster,
        node: config.node,
        will_store: false,
    };
    let mut probed_nodes: BTreeMap<NodeId, ProbedNode> = BTreeMap::new();
    let mut had_news = false;
    let mut probe_timeout = PROBE_TIMEOUT;
    if domain.supports(Provider::Verbs) {
        probe_timeout += RDMA_FALLBACK_TIMEOUT;
    }
    for round in 0.. {
        let map = metadata.map();
        let window = window_of(&map, config.node, round / ROUNDS_PER_WINDOW);
        let mut failed_count = 0;
        let is_finished = |id: &NodeId, probed: &mut ProbedNode| {
            failed_count += usize::from(probed.failure_count > 0);
            let is_failing = probed.failure_count > 0 && failed_count <= FAILED_NODES_MAX;
            !(window.contains(id) || is_failing && is_member(&map, *id))
        };
        let finished_nodes: Vec<_> = probed_nodes.extract_if(.., is_finished).collect();
        for peer in finished_nodes
            .into_iter()
            .filter_map(|(_, probed)| probed.connection)
        {
            peer.close().await;
        }
        for id in window {
            probed_nodes.entry(id).or_default();
        }
        let mut probes = Vec::new();
        for (id, probed) in &mut probed_nodes {
            probes.push(async {
                let probe = probe(&mut probed.connection, domain, &hello, *id, &map);
                let has_succeeded = timeout(probe_timeout.scaled(), probe)
                    .await
                    .unwrap_or(false);
                probed.failure_count = if has_succeeded {
                    0
                } else {
                    probed.failure_count + 1
                };
            });
        }
        join_all(probes).await;
        let nodes = probed_nodes.iter();
        let failed_nodes = nodes.filter(|(_, probed)| probed.failure_count >= FAILURES_MAX);
        let report = LinkReport {
            unreachable_nodes: failed_nodes.map(|(id, _)| *id).collect(),
            unreachable_replicas: metadata.unreachable_replicas(),
            clock_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
            notices: tenfour_rdma::current_notices(),
        };
        // A node with nothing to report sends nothing, except once to withdraw its last report.
        let has_news = report.has_broken_links() || !report.notices.is_empty();
        if (std::mem::replace(&mut had_news, has_news) || has_news)
            && let Err(error) = metadata
                .report_links(Reporter::Node(config.node), report)
                .await
        {
            tracing::debug!(%error, "failed to report the node's links");
        }
        sleep(REPORT_INTERVAL.scaled()).await;
    }
}

fn is_member(map: &ClusterMap, id: NodeId) -> bool {
    map.nodes
        .get(&id)
        .is_some_and(|node| node.state != NodeState::Out)
}

/// Returns the nodes that `own_id` probes. With equal window numbers, every node is probed equally.
fn window_of(map: &ClusterMap, own_id: NodeId, window_number: usize) -> BTreeSet<NodeId> {
    let ids_in_ring_order = map.nodes.range(own_id..).chain(map.nodes.range(..own_id));
    let other_ids: Vec<NodeId> = ids_in_ring_order
        .map(|(id, _)| *id)
        .filter(|id| *id != own_id && is_member(map, *id))
        .collect();
    let start = window_number * WINDOW_NODE_COUNT;
    (start..start + WINDOW_NODE_COUNT)
        .filter_map(|position| Some(other_ids[position.checked_rem(other_ids.len())?]))
        .collect()
}

/// Returns whether the node responded. Keeps the connection in `connection` only if it did.
async fn probe(
    connection: &mut Option<Peer>,
    domain: &Domain,
    own_hello: &Hello,
    node: NodeId,
    map: &ClusterMap,
) -> bool {
    let peer = match connection.take().filter(Peer::is_alive) {
        Some(peer) => peer,
        None => match connect_to_node(domain, own_hello, node, map).await {
            Ok(peer) => peer,
            Err(_) => return false,
        },
    };
    let has_succeeded = peer
        .request(PROBE_TIMEOUT, ToNode::link_probe)
        .await
        .is_ok();
    *connection = has_succeeded.then_some(peer);
    has_succeeded
}

//! Finds all nodes and metadata replicas of a cluster that has no metadata, starting from any of
//! its nodes.

use super::nodes::{NodeAddress, open_domain_for};
use crate::peer::{Peer, RESPONSE_TIMEOUT};
use crate::store::TOPOLOGY_BYTES_MAX;
use futures::future::join_all;
use std::collections::BTreeSet;
use tenfour_rdma::{AdvertisedEndpoint, ClusterKey, Domain, OpenError};
use tenfour_types::shard_service::{FromNode, Hello, TOPOLOGY_CHUNK_BYTES, ToNode, Topology};
use tenfour_types::{ClusterId, NodeId, Wire};

/// The result of [`discover`].
#[derive(Debug, Default)]
pub struct DiscoveredCluster {
    /// The seeds, followed by the nodes that were learned from them. Includes those that did not
    /// respond.
    pub nodes: Vec<NodeAddress>,
    /// The newest topology that any node reported.
    pub topology: Option<Topology>,
}

/// Queries the seeds for their topology, then the nodes that the newest one names, and so on until
/// no new address is found. A seed that was down for a long time is therefore enough, if it knows
/// one node that still exists.
pub async fn discover(
    cluster: ClusterId,
    key: &ClusterKey,
    seeds: Vec<NodeAddress>,
) -> Result<DiscoveredCluster, OpenError> {
    let (mut discovered, mut responsive_nodes, mut pending) =
        (DiscoveredCluster::default(), BTreeSet::new(), seeds);
    while pending.iter().any(|address| !address.endpoints.is_empty()) {
        let domain = open_domain_for(key, &pending)?;
        let responses = join_all(
            pending
                .iter()
                .map(|address| query_topology(&domain, cluster, address)),
        )
        .await;
        for (node, topology) in responses.into_iter().flatten() {
            responsive_nodes.insert(node);
            discovered.topology = discovered
                .topology
                .take()
                .into_iter()
                .chain(topology)
                .max_by_key(|candidate| candidate.changed_ms);
        }
        discovered.nodes.append(&mut pending);
        let was_tried = |address: &NodeAddress| {
            let mut endpoints = address.endpoints.iter();
            endpoints.all(|endpoint| {
                discovered
                    .nodes
                    .iter()
                    .any(|tried_node| tried_node.endpoints.contains(endpoint))
            })
        };
        let listed_nodes = discovered
            .topology
            .iter()
            .flat_map(|topology| &topology.nodes);
        let new_addresses = listed_nodes
            .filter(|(id, _)| !responsive_nodes.contains(*id))
            .map(|(id, advertised)| parse_node_address(*id, advertised));
        pending = new_addresses
            .filter(|address| !was_tried(address))
            .collect();
    }
    discovered.nodes.append(&mut pending);
    Ok(discovered)
}

fn parse_node_address(id: NodeId, advertised: &[String]) -> NodeAddress {
    let endpoints = advertised
        .iter()
        .filter_map(|text| text.parse::<AdvertisedEndpoint>().ok());
    NodeAddress::new(
        format!("node {}", id.0),
        endpoints.map(|advertised| advertised.endpoint),
    )
}

/// Returns the id of the node that responds at `address`, and its topology if it has one.
async fn query_topology(
    domain: &Domain,
    cluster: ClusterId,
    address: &NodeAddress,
) -> Option<(NodeId, Option<Topology>)> {
    let hello = Hello::to_any_node(cluster);
    for endpoint in address
        .endpoints
        .iter()
        .filter(|endpoint| domain.supports(endpoint.provider()))
    {
        // Unreachable nodes are reported when their disks are listed.
        let Ok(peer) = Peer::connect(domain, endpoint, &hello).await else {
            continue;
        };
        let topology = fetch_topology(&peer).await;
        peer.close().await;
        return Some((peer.node(), topology));
    }
    None
}

async fn fetch_topology(peer: &Peer) -> Option<Topology> {
    let mut encoded = Vec::new();
    while encoded.len() < TOPOLOGY_BYTES_MAX {
        let offset = encoded.len() as u32;
        let response = peer
            .request(RESPONSE_TIMEOUT, |request| ToNode::Topology {
                request,
                offset,
            })
            .await;
        let Ok(FromNode::Topology { chunk, .. }) = response else {
            return None;
        };
        encoded.extend_from_slice(&chunk);
        if chunk.len() < TOPOLOGY_CHUNK_BYTES {
            break;
        }
    }
    Topology::from_bytes(&encoded).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DiskConfig, Node, NodeConfig, STAGING_BYTES_MIN};
    use std::path::Path;
    use std::sync::Arc;
    use tenfour_rdma::Fabric;
    use tenfour_types::DiskId;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    fn key() -> ClusterKey {
        ClusterKey::from_bytes([3; 32])
    }

    async fn start_node(id: u32, dir: &Path) -> Node {
        let disk = DiskConfig {
            id: DiskId(id),
            dir: dir.to_owned(),
            capacity_bytes: 64 << 20,
            may_create: true,
        };
        let config = NodeConfig {
            fabric: Fabric::Auto
                .listen_endpoints(&["tcp:127.0.0.1:0".to_owned()])
                .unwrap(),
            disks: vec![disk],
            staging_bytes: STAGING_BYTES_MIN,
            segment_bytes: 8 << 20,
            ..NodeConfig::new(CLUSTER, key(), NodeId(id))
        };
        Node::start(config).await.unwrap()
    }

    #[tokio::test]
    async fn stale_seed_leads_to_the_newest_topology() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let mut nodes = Vec::new();
        for (id, dir) in (1..).zip(&dirs) {
            nodes.push(start_node(id, dir.path()).await);
        }
        let topology = |changed_ms, node_count: usize, replica_count: u64| Topology {
            changed_ms,
            nodes: (1..)
                .map(NodeId)
                .zip(
                    nodes
                        .iter()
                        .map(|node| vec![node.endpoints()[0].to_string()]),
                )
                .take(node_count)
                .collect(),
            replicas: (1..=replica_count)
                .map(|id| (id, format!("meta-{id}.example:9101").parse().unwrap()))
                .collect(),
        };
        let (stale_topology, newest_topology) = (topology(10, 2, 3), topology(20, 3, 1500));
        assert!(newest_topology.to_bytes().len() > 2 * TOPOLOGY_CHUNK_BYTES);
        nodes[0].state.set_topology(Arc::new(stale_topology));
        nodes[1]
            .disk(DiskId(2))
            .unwrap()
            .store_topology(Arc::new(newest_topology.clone()))
            .unwrap();

        let seed = NodeAddress::new("seed".to_owned(), nodes[0].endpoints().to_vec());
        let discovered = discover(CLUSTER, &key(), vec![seed]).await.unwrap();
        let names: Vec<&str> = discovered
            .nodes
            .iter()
            .map(|address| address.name.as_str())
            .collect();
        assert_eq!(names, ["seed", "node 2", "node 3"]);
        assert_eq!(discovered.topology, Some(newest_topology));
        for node in nodes {
            node.shutdown().await;
        }
    }
}

//! Discovers a cluster's storage nodes and metadata replicas while the metadata service is down,
//! starting from the address of any storage node.
//!
//! Each node stores a *topology*, which lists the addresses of all nodes and metadata replicas. The
//! nodes from which the search starts are called *seeds*.

use super::nodes::{NodeAddress, connect_to_address, open_domain_for_nodes};
use crate::peer::{Peer, RESPONSE_TIMEOUT};
use crate::store::TOPOLOGY_BYTES_MAX;
use futures::future::join_all;
use std::collections::BTreeSet;
use tenfour_rdma::{AdvertisedEndpoint, ClusterKey, Domain, OpenError};
use tenfour_types::shard_service::{FromNode, Hello, TOPOLOGY_CHUNK_BYTES, ToNode, Topology};
use tenfour_types::{ClusterId, NodeId, Wire};

/// The result of [`discover_cluster`].
#[derive(Debug, Default)]
pub struct DiscoveredCluster {
    /// The seeds, followed by the nodes that were discovered through them. Includes nodes that did
    /// not respond.
    pub nodes: Vec<NodeAddress>,
    /// The newest topology that any node reported.
    pub topology: Option<Topology>,
}

/// Requests the stored topology from each seed. Then requests it from the nodes listed in the
/// newest topology, and repeats until no new address is found.
///
/// A single seed is enough, even if its topology is stale. That topology only has to list one node
/// that still exists.
pub async fn discover_cluster(
    cluster: ClusterId,
    cluster_key: &ClusterKey,
    seed_addresses: Vec<NodeAddress>,
) -> Result<DiscoveredCluster, OpenError> {
    let mut discovered_cluster = DiscoveredCluster::default();
    let mut responsive_node_ids = BTreeSet::new();
    let mut pending_addresses = seed_addresses;
    while pending_addresses
        .iter()
        .any(|address| !address.endpoints.is_empty())
    {
        let domain = open_domain_for_nodes(cluster_key, &pending_addresses)?;
        let responses = join_all(
            pending_addresses
                .iter()
                .map(|address| query_topology(&domain, cluster, address)),
        )
        .await;
        for (node_id, topology) in responses.into_iter().flatten() {
            responsive_node_ids.insert(node_id);
            discovered_cluster.topology = discovered_cluster
                .topology
                .take()
                .into_iter()
                .chain(topology)
                .max_by_key(|topology| topology.first_seen_ms);
        }
        discovered_cluster.nodes.append(&mut pending_addresses);
        let was_tried = |address: &NodeAddress| {
            let mut endpoints = address.endpoints.iter();
            endpoints.all(|endpoint| {
                discovered_cluster
                    .nodes
                    .iter()
                    .any(|tried_node| tried_node.endpoints.contains(endpoint))
            })
        };
        let listed_nodes = discovered_cluster
            .topology
            .iter()
            .flat_map(|topology| &topology.nodes);
        let new_addresses = listed_nodes
            .filter(|(node_id, _)| !responsive_node_ids.contains(*node_id))
            .map(|(node_id, endpoints)| parse_node_address(*node_id, endpoints));
        pending_addresses = new_addresses
            .filter(|address| !was_tried(address))
            .collect();
    }
    discovered_cluster.nodes.append(&mut pending_addresses);
    Ok(discovered_cluster)
}

fn parse_node_address(node_id: NodeId, advertised_endpoints: &[String]) -> NodeAddress {
    let endpoints = advertised_endpoints
        .iter()
        .filter_map(|text| text.parse::<AdvertisedEndpoint>().ok());
    NodeAddress::new(
        format!("node {}", node_id.0),
        endpoints.map(|advertised_endpoint| advertised_endpoint.endpoint),
    )
}

/// Returns the id of the node that responds at `address`, and its topology if it has one.
async fn query_topology(
    domain: &Domain,
    cluster: ClusterId,
    address: &NodeAddress,
) -> Option<(NodeId, Option<Topology>)> {
    let hello = Hello::to_any_node(cluster);
    // Ignore the error: `RecoveryDisks::from_nodes` reports unreachable nodes later.
    let (_, peer) = connect_to_address(domain, &hello, address).await.ok()?;
    let topology = fetch_topology(&peer).await;
    peer.close().await;
    Some((peer.node_id(), topology))
}

async fn fetch_topology(peer: &Peer) -> Option<Topology> {
    let mut topology_bytes = Vec::new();
    while topology_bytes.len() < TOPOLOGY_BYTES_MAX {
        let offset = topology_bytes.len() as u32;
        let response = peer
            .request(RESPONSE_TIMEOUT, |request_id| ToNode::Topology {
                request_id,
                offset,
            })
            .await;
        let Ok(FromNode::Topology { chunk, .. }) = response else {
            return None;
        };
        topology_bytes.extend_from_slice(&chunk);
        if chunk.len() < TOPOLOGY_CHUNK_BYTES {
            break;
        }
    }
    Topology::from_bytes(&topology_bytes).ok()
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

    fn cluster_key() -> ClusterKey {
        ClusterKey::from_bytes([3; 32])
    }

    async fn start_node(node_id: u32, dir: &Path) -> Node {
        let disk_config = DiskConfig {
            id: DiskId(node_id),
            dir: dir.to_owned(),
            capacity_bytes: 64 << 20,
            may_create: true,
        };
        let config = NodeConfig {
            fabric: Fabric::Auto
                .listen_endpoints(&["tcp:127.0.0.1:0".to_owned()])
                .unwrap(),
            disks: vec![disk_config],
            staging_bytes: STAGING_BYTES_MIN,
            segment_bytes: 8 << 20,
            ..NodeConfig::new(CLUSTER, cluster_key(), NodeId(node_id))
        };
        Node::start(config).await.unwrap()
    }

    #[tokio::test]
    async fn stale_seed_leads_to_the_newest_topology() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let mut nodes = Vec::new();
        for (node_id, dir) in (1..).zip(&dirs) {
            nodes.push(start_node(node_id, dir.path()).await);
        }
        let make_topology = |first_seen_ms, node_count: usize, replica_count: u64| Topology {
            first_seen_ms,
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
                .map(|replica_id| {
                    (
                        replica_id,
                        format!("meta-{replica_id}.example:9101").parse().unwrap(),
                    )
                })
                .collect(),
        };
        let stale_topology = make_topology(10, 2, 3);
        let newest_topology = make_topology(20, 3, 1500);
        assert!(newest_topology.to_bytes().len() > 2 * TOPOLOGY_CHUNK_BYTES);
        nodes[0].state.set_topology(Arc::new(stale_topology));
        nodes[1]
            .disk(DiskId(2))
            .unwrap()
            .save_topology(Arc::new(newest_topology.clone()))
            .unwrap();

        let seed = NodeAddress::new("seed".to_owned(), nodes[0].endpoints().to_vec());
        let discovered = discover_cluster(CLUSTER, &cluster_key(), vec![seed])
            .await
            .unwrap();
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

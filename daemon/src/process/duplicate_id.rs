//! Detects a node `id` that belongs to another machine, because the configuration file was copied
//! from there.
//!
//! The cluster would otherwise mistake this machine for the other one, find its disks missing, and
//! mark them lost.

use crate::config::{DiskSection, NodeFile};
use anyhow::{Result, bail};
use futures::future::join_all;
use std::net::{IpAddr, TcpListener};
use tenfour_node::store::read_superblock_in;
use tenfour_placement::{ClusterMap, DiskState};
use tenfour_rdma::{AdvertisedEndpoint, Endpoint, ListenEndpoint};
use tenfour_types::{DiskId, NodeId};

/// Rejects creating new disks if the cluster knows this node at other addresses and none of its
/// disks is present. A node that is only waiting for its disks is allowed to start.
pub async fn reject_duplicate_id(
    file: &NodeFile,
    map: &ClusterMap,
    listen: &[ListenEndpoint],
) -> Result<()> {
    let (id, cluster) = (NodeId(file.id), file.cluster.cluster_id()?);
    let Some(registered_node) = map.nodes.get(&id) else {
        return Ok(());
    };
    let registered_endpoints = registered_node
        .endpoints
        .iter()
        .filter_map(|text| Some(text.parse::<AdvertisedEndpoint>().ok()?.endpoint));
    let registered_ips = resolve_ips(registered_endpoints).await;
    let local_ips = resolve_ips(
        listen
            .iter()
            .map(|listen_endpoint| listen_endpoint.endpoint.clone()),
    )
    .await;
    if registered_ips.is_empty()
        || local_ips.is_empty()
        || local_ips
            .iter()
            .any(|address| registered_ips.contains(address))
    {
        return Ok(());
    }
    // `tenfour up` may be restarted with other addresses of the same machine.
    let is_same_machine = registered_ips
        .iter()
        .any(|address| TcpListener::bind((*address, 0)).is_ok());
    let is_new_disk = |section: &DiskSection| {
        section.replace_lost && !is_same_machine || !map.disks.contains_key(&DiskId(section.id))
    };
    let is_known_disk = |section: &DiskSection| match read_superblock_in(&section.folder) {
        Ok(Some(superblock)) => {
            superblock.cluster == cluster && map.node_of(superblock.disk_id) == Some(id)
        }
        result => result.is_err(),
    };
    let has_disks = map
        .disks
        .values()
        .any(|disk| disk.node == id && disk.state != DiskState::Poisoned);
    if has_disks && file.targets.iter().any(is_new_disk) && !file.targets.iter().any(is_known_disk)
    {
        bail!(
            "id = {} is already in use: the cluster knows this node at {}, and none of its disks \
             is on this machine. If the file was copied from that machine, give this node its own \
             `id`. If it is the same node at a new address, mount its disks; if they are all \
             lost, it also needs a new `id`, and their shards are rebuilt once the old node is \
             taken out",
            id.0,
            registered_ips
                .iter()
                .map(IpAddr::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        );
    }
    Ok(())
}

/// Resolves endpoints to IP addresses. Skips socket paths, which do not identify a machine, and
/// names that no longer resolve.
async fn resolve_ips(endpoints: impl Iterator<Item = Endpoint>) -> Vec<IpAddr> {
    let resolved_endpoints =
        join_all(endpoints.map(async |endpoint| endpoint.resolved().await.unwrap_or_default()))
            .await;
    resolved_endpoints
        .iter()
        .flatten()
        .filter_map(Endpoint::ip)
        .collect()
}

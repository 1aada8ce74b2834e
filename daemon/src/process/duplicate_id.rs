//! Detects a node `id` that belongs to another machine, because the configuration file was copied
//! from there.
//!
//! The cluster would otherwise mistake this machine for the other one, find its disks missing, and
//! mark them lost.

use crate::config::{NodeFile, TargetSection};
use anyhow::{Result, bail};
use futures::future::join_all;
use std::net::{IpAddr, TcpListener};
use tenfour_node::store::superblock_of;
use tenfour_placement::{ClusterMap, TargetState};
use tenfour_rdma::{AdvertisedEndpoint, Endpoint, ListenEndpoint};
use tenfour_types::{NodeId, TargetId};

/// Rejects creating new disks if the cluster knows this node at other addresses and none of its
/// disks is present. A node that is only waiting for its disks is allowed to start.
pub async fn reject_duplicate_id(
    file: &NodeFile,
    map: &ClusterMap,
    listen: &[ListenEndpoint],
) -> Result<()> {
    let (id, cluster) = (NodeId(file.id), file.cluster.cluster_id()?);
    let Some(known) = map.nodes.get(&id) else {
        return Ok(());
    };
    let known = known
        .endpoints
        .iter()
        .filter_map(|text| Some(text.parse::<AdvertisedEndpoint>().ok()?.endpoint));
    let known = resolve_ips(known).await;
    let local = resolve_ips(
        listen
            .iter()
            .map(|listen_endpoint| listen_endpoint.endpoint.clone()),
    )
    .await;
    if known.is_empty() || local.is_empty() || local.iter().any(|address| known.contains(address)) {
        return Ok(());
    }
    // `tenfour up` may be restarted with other addresses of the same machine.
    let is_local = known
        .iter()
        .any(|address| TcpListener::bind((*address, 0)).is_ok());
    let is_new = |section: &TargetSection| {
        section.replace_lost && !is_local || !map.targets.contains_key(&TargetId(section.id))
    };
    let is_known = |section: &TargetSection| match superblock_of(&section.folder) {
        Ok(Some(superblock)) => {
            superblock.cluster == cluster && map.node_of(superblock.target) == Some(id)
        }
        superblock => superblock.is_err(),
    };
    let has_disks = map
        .targets
        .values()
        .any(|target| target.node == id && target.state != TargetState::Poisoned);
    if has_disks && file.targets.iter().any(is_new) && !file.targets.iter().any(is_known) {
        bail!(
            "id = {} is already in use: the cluster knows this node at {}, and none of its disks \
             is on this machine. If the file was copied from that machine, give this node its own \
             `id`. If it is the same node at a new address, mount its disks; if they are all \
             lost, it also needs a new `id`, and their shards are rebuilt once the old node is \
             taken out",
            id.0,
            known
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
    let resolved =
        join_all(endpoints.map(async |endpoint| endpoint.resolved().await.unwrap_or_default()))
            .await;
    resolved.iter().flatten().filter_map(Endpoint::ip).collect()
}

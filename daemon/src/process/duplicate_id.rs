//! Detects that a node's `id` belongs to another machine, typically because the configuration file
//! was copied from there.
//!
//! Without this check, the cluster would mistake this machine for the other one. The other
//! machine's disks would then seem to be missing, and would be marked lost.

use super::disks::configured_disk_ids;
use crate::config::{DiskSection, NodeFile};
use anyhow::{Result, bail};
use futures::future::join_all;
use std::net::{IpAddr, TcpListener};
use tenfour_node::store::read_superblock_from_dir;
use tenfour_placement::{ClusterMap, DiskState};
use tenfour_rdma::{AdvertisedEndpoint, Endpoint, ListenEndpoint};
use tenfour_types::{ClusterId, NodeId};

/// Fails if all of these hold:
///
/// - this node's id is registered with other IP addresses;
/// - none of the disks registered under that id is present on this machine;
/// - the node would create new disks.
///
/// A node that is only waiting for its disks to be mounted is allowed to start.
pub async fn reject_duplicate_id(
    node_config: &NodeFile,
    map: &ClusterMap,
    listen_endpoints: &[ListenEndpoint],
) -> Result<()> {
    let node_id = NodeId(node_config.id);
    let cluster_id = node_config.cluster.cluster_id()?;
    let Some(registered_node) = map.nodes.get(&node_id) else {
        return Ok(());
    };
    let registered_endpoints = registered_node
        .endpoints
        .iter()
        .filter_map(|text| Some(text.parse::<AdvertisedEndpoint>().ok()?.endpoint));
    let registered_ips = resolve_ips(registered_endpoints).await;
    let local_ips = resolve_ips(
        listen_endpoints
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
    // `tenfour up` may be restarted with other addresses of the same machine. If a registered
    // address can be bound here, the node was registered from this machine.
    let is_same_machine = registered_ips
        .iter()
        .any(|address| TcpListener::bind((*address, 0)).is_ok());
    let would_create_disk = (!is_same_machine
        && node_config.disks.iter().any(|section| section.replace_lost))
        || has_unregistered_disk(&node_config.disks, cluster_id, node_id, map)?;
    let holds_registered_or_unreadable_disk =
        |section: &DiskSection| match read_superblock_from_dir(&section.dir) {
            Ok(Some(superblock)) => {
                superblock.cluster_id == cluster_id
                    && map.node_of(superblock.disk_id) == Some(node_id)
            }
            result => result.is_err(),
        };
    let has_registered_disks = map
        .disks
        .values()
        .any(|disk| disk.node == node_id && disk.state != DiskState::Poisoned);
    if has_registered_disks
        && would_create_disk
        && !node_config
            .disks
            .iter()
            .any(holds_registered_or_unreadable_disk)
    {
        bail!(
            "node id = {} is already in use: the cluster knows this node at {}, and none of its disks \
             is on this machine. If the configuration file was copied from that machine, give this node its own \
             `id`. If it is the same node at a new address, mount its disks. If its disks are all \
             lost, give it a new `id`; their shards are rebuilt once the old node is \
             marked out",
            node_id.0,
            registered_ips
                .iter()
                .map(IpAddr::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        );
    }
    Ok(())
}

/// Whether any section would get a disk id that the cluster does not know yet.
fn has_unregistered_disk(
    sections: &[DiskSection],
    cluster_id: ClusterId,
    node_id: NodeId,
    map: &ClusterMap,
) -> Result<bool> {
    let ids = configured_disk_ids(sections, cluster_id, node_id, map)?;
    Ok(ids.iter().any(|id| !map.disks.contains_key(id)))
}

/// Resolves endpoints to IP addresses. Skips socket paths, which do not identify a machine, and
/// names that no longer resolve.
async fn resolve_ips(endpoints: impl Iterator<Item = Endpoint>) -> Vec<IpAddr> {
    let resolved_endpoints =
        join_all(endpoints.map(async |endpoint| endpoint.resolve().await.unwrap_or_default()))
            .await;
    resolved_endpoints
        .iter()
        .flatten()
        .filter_map(Endpoint::ip)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::Disk;
    use tenfour_types::DiskId;

    #[test]
    fn unmounted_disk_with_automatic_id_is_not_a_new_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut map = ClusterMap::default();
        let disk = Disk {
            node: NodeId(7),
            weight: 1,
            state: DiskState::Up,
        };
        map.disks.extend([(DiskId(7001), disk)]);
        let section_with_id = |id: &u32| -> DiskSection {
            let missing_dir = dir.path().join("missing");
            toml::from_str(&format!("id = {id}\nfolder = '{}'", missing_dir.display())).unwrap()
        };
        let has_new_disk = |ids: &[u32]| {
            let sections: Vec<_> = ids.iter().map(section_with_id).collect();
            has_unregistered_disk(&sections, ClusterId([1; 16]), NodeId(7), &map).unwrap()
        };
        assert!(!has_new_disk(&[0]));
        assert!(!has_new_disk(&[7001]));
        assert!(has_new_disk(&[0, 0]));
        assert!(has_new_disk(&[31]));
    }
}

//! Registers a running node's endpoints and disks with the cluster.
//!
//! A new disk is registered only once it is open. Otherwise, a restart could find a registered disk
//! with an empty directory, and would consider that disk lost.
//!
//! A node does not register while none of its disks is open, because registering marks the node as
//! up.

use super::disks::ConfiguredDisk;
use super::host;
use super::waiting::retry_until_response;
use crate::config::NodeFile;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_node::Node;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{AdvertisedEndpoint, Endpoint, reachable_addresses};
use tenfour_types::level::HOST_NAMES_LEVEL;
use tenfour_types::{DiskId, Epoch, Level, NodeId};
use tokio::task::JoinSet;

/// The node's most recent registration.
#[derive(Default)]
pub(super) struct NodeRegistration {
    disk_ids: BTreeSet<DiskId>,
    map_epoch: Option<Epoch>,
    /// Keeps the node's host recorded, from the first registration until this value is dropped.
    host_reporter: JoinSet<()>,
}

impl NodeRegistration {
    /// Whether `map` is recent enough to include this registration.
    pub(super) fn is_included_in(&self, map: &ClusterMap) -> bool {
        self.map_epoch.is_some_and(|epoch| map.epoch >= epoch)
    }

    /// Registers the node if it has not registered yet, or if it has opened a new disk since it
    /// last registered. Does nothing while none of its disks is open.
    pub(super) async fn register_if_needed(
        &mut self,
        metadata: &Metadata,
        node_file: &NodeFile,
        disks: &[ConfiguredDisk<'_>],
        node: &Node,
    ) -> Result<()> {
        let map = metadata.map();
        let is_known_or_open = |disk: &&ConfiguredDisk<'_>| {
            map.disks.contains_key(&disk.id) || node.disk(disk.id).is_some()
        };
        let disks_to_register: Vec<&ConfiguredDisk<'_>> =
            disks.iter().filter(is_known_or_open).collect();
        let is_up_to_date = self.map_epoch.is_some()
            && disks_to_register
                .iter()
                .all(|disk| self.disk_ids.contains(&disk.id));
        if is_up_to_date || node.is_waiting_for_first_disk() {
            return Ok(());
        }
        let node_id = NodeId(node_file.id);
        let host = host::identify(node_file.physical_host.as_deref());
        if !map.nodes.contains_key(&node_id) {
            // Otherwise slots could be planned as if the new node had a host of its own.
            retry_until_response(|| host::report(metadata, node_id, &host))
                .await
                .context("failed to register the node's host")?;
        }
        let command = ClusterCommand::RegisterNode {
            node: node_id,
            endpoints: advertised_endpoints(node.endpoints(), metadata.level()).await?,
            rack: node_file.rack.clone(),
            disks: disks_to_register
                .iter()
                .map(|disk| (disk.id, disk.placement_weight()))
                .collect(),
        };
        let response = retry_until_response(|| metadata.cluster_command(command.clone())).await;
        match response.context("failed to register the node")? {
            Ok(ClusterSuccess::Epoch(epoch)) => self.map_epoch = Some(epoch),
            Ok(other) => bail!(
                "unexpected response from the metadata service when registering the node: {other:?}"
            ),
            Err(error) => bail!("the cluster rejected this node's registration: {error}"),
        }
        self.disk_ids = disks_to_register.iter().map(|disk| disk.id).collect();
        if self.host_reporter.is_empty() {
            self.host_reporter
                .spawn(host::keep_reported(metadata.clone(), node_id, host));
        }
        Ok(())
    }
}

/// Returns the endpoints to advertise to other machines. Host names are kept, so that peers can
/// find the node after its address changes. If the cluster's feature level is below
/// `HOST_NAMES_LEVEL`, peers understand only IP addresses, so the names are resolved.
async fn advertised_endpoints(endpoints: &[Endpoint], feature_level: Level) -> Result<Vec<String>> {
    let mut endpoint_texts = Vec::new();
    for endpoint in endpoints {
        let supported_endpoints = if feature_level < HOST_NAMES_LEVEL {
            resolve_to_ip_endpoints(endpoint).await?
        } else {
            vec![endpoint.clone()]
        };
        endpoint_texts.extend(
            supported_endpoints
                .into_iter()
                .map(|endpoint| AdvertisedEndpoint::local(endpoint).to_string()),
        );
    }
    Ok(endpoint_texts)
}

/// Resolves an endpoint to the addresses at which other machines can reach it. Fails if the
/// endpoint's host name resolves only to a loopback address on this machine.
async fn resolve_to_ip_endpoints(endpoint: &Endpoint) -> Result<Vec<Endpoint>> {
    let resolved_endpoints = endpoint.resolve().await?;
    let (Endpoint::TcpHost(name) | Endpoint::VerbsHost(name)) = endpoint else {
        return Ok(resolved_endpoints);
    };
    let reachable_ips = reachable_addresses(
        name.name(),
        resolved_endpoints.iter().filter_map(Endpoint::ip).collect(),
    )?;
    Ok(resolved_endpoints
        .into_iter()
        .filter(|candidate| candidate.ip().is_some_and(|ip| reachable_ips.contains(&ip)))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn host_names_are_advertised_only_if_feature_level_supports_them() {
        let endpoints =
            ["shm:/run/tenfour/node.sock", "tcp:localhost:9201"].map(|text| text.parse().unwrap());
        let advertise_at_level =
            async |level| advertised_endpoints(&endpoints, level).await.unwrap();
        assert_eq!(
            advertise_at_level(HOST_NAMES_LEVEL).await[1],
            "tcp:localhost:9201"
        );
        let ip_endpoints = advertise_at_level(Level(HOST_NAMES_LEVEL.0 - 1)).await;
        assert!(
            ip_endpoints[0].ends_with(":/run/tenfour/node.sock")
                && ip_endpoints.contains(&"tcp:127.0.0.1:9201".to_owned())
        );
    }
}

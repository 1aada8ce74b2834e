//! Registers a running node's endpoints and disks with the cluster.
//!
//! A new disk is registered only once it is open: otherwise its empty directory would be mistaken
//! for a lost disk. A node does not register while none of its disks is open, because registering
//! marks the node as up.

use super::targets::ConfiguredTarget;
use super::waiting::retry_until_response;
use crate::config::NodeFile;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::ClusterDone;
use tenfour_node::Node;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{AdvertisedEndpoint, Endpoint, reachable_addresses};
use tenfour_types::level::HOST_NAMES_LEVEL;
use tenfour_types::{Epoch, Level, NodeId, TargetId};

/// The node's most recent registration.
#[derive(Default)]
pub(super) struct Registration {
    targets: BTreeSet<TargetId>,
    epoch: Option<Epoch>,
}

impl Registration {
    /// Whether `map` is recent enough to include this registration.
    pub(super) fn is_current_in(&self, map: &ClusterMap) -> bool {
        self.epoch.is_some_and(|epoch| map.epoch >= epoch)
    }

    /// Registers the node if it is not registered yet, or has opened a new disk.
    pub(super) async fn register_if_needed(
        &mut self,
        metadata: &Metadata,
        file: &NodeFile,
        targets: &[ConfiguredTarget<'_>],
        node: &Node,
    ) -> Result<()> {
        let map = metadata.map();
        let exists = |target: &&ConfiguredTarget<'_>| {
            map.targets.contains_key(&target.id) || node.target(target.id).is_some()
        };
        let existing: Vec<&ConfiguredTarget<'_>> = targets.iter().filter(exists).collect();
        let is_up_to_date = self.epoch.is_some()
            && existing
                .iter()
                .all(|target| self.targets.contains(&target.id));
        if is_up_to_date || node.is_opening() {
            return Ok(());
        }
        let command = ClusterCommand::RegisterNode {
            node: NodeId(file.id),
            endpoints: advertised(node.endpoints(), metadata.level()).await?,
            rack: file.rack.clone(),
            targets: existing
                .iter()
                .map(|target| (target.id, target.weight()))
                .collect(),
        };
        let response = retry_until_response(|| metadata.cluster(command.clone())).await;
        match response.context("failed to register the node")? {
            Ok(ClusterDone::Epoch(epoch)) => self.epoch = Some(epoch),
            Ok(other) => bail!("unexpected response {other:?} to the node's registration"),
            Err(error) => bail!("the cluster rejected this node: {error}"),
        }
        self.targets = existing.iter().map(|target| target.id).collect();
        Ok(())
    }
}

/// Returns the endpoints to advertise. Host names are kept, so that peers find the node after its
/// address changes. Older cluster feature levels support only IP addresses.
async fn advertised(endpoints: &[Endpoint], level: Level) -> Result<Vec<String>> {
    let mut advertised = Vec::new();
    for endpoint in endpoints {
        let supported = if level < HOST_NAMES_LEVEL {
            numeric_endpoints(endpoint).await?
        } else {
            vec![endpoint.clone()]
        };
        advertised.extend(
            supported
                .into_iter()
                .map(|endpoint| AdvertisedEndpoint::local(endpoint).to_string()),
        );
    }
    Ok(advertised)
}

/// Resolves an endpoint to the addresses at which other machines can reach it. Fails if this
/// machine resolves its own name only to a loopback address.
async fn numeric_endpoints(endpoint: &Endpoint) -> Result<Vec<Endpoint>> {
    let resolved = endpoint.resolved().await?;
    let (Endpoint::TcpHost(name) | Endpoint::VerbsHost(name)) = endpoint else {
        return Ok(resolved);
    };
    let reachable = reachable_addresses(
        name.name(),
        resolved.iter().filter_map(Endpoint::ip).collect(),
    )?;
    Ok(resolved
        .into_iter()
        .filter(|candidate| candidate.ip().is_some_and(|ip| reachable.contains(&ip)))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn host_names_are_advertised_only_at_supporting_levels() {
        let endpoints =
            ["shm:/run/tenfour/node.sock", "tcp:localhost:9201"].map(|text| text.parse().unwrap());
        let advertised_at = async |level| advertised(&endpoints, level).await.unwrap();
        assert_eq!(
            advertised_at(HOST_NAMES_LEVEL).await[1],
            "tcp:localhost:9201"
        );
        let numeric = advertised_at(Level(HOST_NAMES_LEVEL.0 - 1)).await;
        assert!(
            numeric[0].ends_with(":/run/tenfour/node.sock")
                && numeric.contains(&"tcp:127.0.0.1:9201".to_owned())
        );
    }
}

//! What the cluster knows of a running node: where it listens, and which targets it has.
//!
//! A new target that is not open is left out: once it were known, its folder would be taken for a lost one. It is told of when it is. A node none of
//! whose disks is open yet keeps quiet, since who registers is called up.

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
use tenfour_rdma::{Advertised, Endpoint, reachable_addresses};
use tenfour_types::level::HOST_NAMES;
use tenfour_types::{Epoch, Level, NodeId, TargetId};

/// What was told last.
#[derive(Default)]
pub(super) struct Registration {
    targets: BTreeSet<TargetId>,
    epoch: Option<Epoch>,
}

impl Registration {
    /// Whether a map is one in which the node is registered as it is.
    pub(super) fn is_current_in(&self, map: &ClusterMap) -> bool {
        self.epoch.is_some_and(|epoch| map.epoch >= epoch)
    }

    /// Tells the cluster of the node when it does not know all of it.
    pub(super) async fn renew(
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
        let is_known =
            self.epoch.is_some() && existing.iter().all(|target| self.targets.contains(&target.id));
        if is_known || node.is_opening() {
            return Ok(());
        }
        let command = ClusterCommand::RegisterNode {
            node: NodeId(file.id),
            endpoints: advertised(node.endpoints(), metadata.level()).await?,
            rack: file.rack.clone(),
            targets: existing.iter().map(|target| (target.id, target.weight())).collect(),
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

/// How others are told of the node's endpoints: a host's name as it is, so that they find the node where it has moved. Processes of earlier levels
/// know numbers only.
async fn advertised(endpoints: &[Endpoint], level: Level) -> Result<Vec<String>> {
    let mut advertised = Vec::new();
    for endpoint in endpoints {
        let known =
            if level < HOST_NAMES { numeric_endpoints(endpoint).await? } else { vec![endpoint.clone()] };
        advertised.extend(known.into_iter().map(|endpoint| Advertised::local(endpoint).to_string()));
    }
    Ok(advertised)
}

/// The addresses at which other machines reach an endpoint; an error where this one knows its own name for a loopback address alone.
async fn numeric_endpoints(endpoint: &Endpoint) -> Result<Vec<Endpoint>> {
    let resolved = endpoint.resolved().await?;
    let (Endpoint::TcpHost(name) | Endpoint::VerbsHost(name)) = endpoint else { return Ok(resolved) };
    let reachable = reachable_addresses(name.name(), resolved.iter().filter_map(Endpoint::ip).collect())?;
    Ok(resolved.into_iter().filter(|place| place.ip().is_some_and(|ip| reachable.contains(&ip))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn host_names_are_advertised_only_at_supporting_levels() {
        let endpoints =
            ["shm:/run/tenfour/node.sock", "tcp:localhost:9201"].map(|text| text.parse().unwrap());
        let advertised_at = async |level| advertised(&endpoints, level).await.unwrap();
        assert_eq!(advertised_at(HOST_NAMES).await[1], "tcp:localhost:9201");
        let numbers = advertised_at(Level(HOST_NAMES.0 - 1)).await;
        assert!(
            numbers[0].ends_with(":/run/tenfour/node.sock")
                && numbers.contains(&"tcp:127.0.0.1:9201".to_owned())
        );
    }
}

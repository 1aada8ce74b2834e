//! `tenfour admin lay-groups`: creates the placement groups of a new cluster.
//!
//! The placement groups use only the nodes that have registered so far. Nodes that register later
//! hold no data until an operator admits them.
//!
//! A cluster may have a shared `cluster.toml`, which is one configuration file that describes all
//! hosts. In that case, the command first waits for every node in the file to register.

use crate::commands::session::{Session, noteln, outln};
use anyhow::{Result, bail};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tenfour_daemon::config::{SharedConfig, read_table};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::ClusterRejection;
use tenfour_placement::{ClusterMap, recommended_group_count};
use tenfour_report::sizing;
use tenfour_report::units::counted;
use tenfour_types::{NodeId, Scaled};
use tokio::time::{Instant, sleep};

/// Maximum time to wait for the cluster to bootstrap and for its nodes to register.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Creates `requested_count` placement groups. The default is the recommended number for the
/// registered disks.
pub async fn run(session: &Session, requested_count: Option<u32>) -> Result<()> {
    let configured_nodes = session
        .config_path()
        .map(read_configured_nodes)
        .transpose()?
        .unwrap_or_default();
    let max_wait = REGISTRATION_TIMEOUT.scaled();
    let deadline = Instant::now() + max_wait;
    let metadata = session
        .metadata_waiting_for_bootstrap((!configured_nodes.is_empty()).then_some(max_wait))
        .await?;
    let mut last_reported_hosts = Vec::new();
    loop {
        let map = metadata.refresh_map().await?;
        let unregistered_hosts = find_unregistered_hosts(&configured_nodes, &map);
        if !map.groups.is_empty() || unregistered_hosts.is_empty() {
            break;
        }
        if Instant::now() > deadline {
            bail!(
                "cannot create the placement groups, because these nodes have not registered: {}; start them or remove them from the \
                 configuration file, and run this again",
                unregistered_hosts.join(", ")
            );
        }
        if unregistered_hosts != last_reported_hosts {
            noteln!(
                session,
                "waiting for {} of {} nodes to register: {}",
                unregistered_hosts.len(),
                configured_nodes.len(),
                unregistered_hosts.join(", ")
            );
            last_reported_hosts = unregistered_hosts;
        }
        sleep(POLL_INTERVAL.scaled()).await;
    }
    let group_count_to_create = match requested_count {
        Some(group_count) => group_count,
        None => {
            let feature_level = metadata.refresh_level().await?.level;
            recommended_group_count(metadata.map().disks.len(), feature_level) as u32
        }
    };
    let create_result = metadata
        .cluster_command(ClusterCommand::BuildPlacementGroups {
            count: Some(group_count_to_create),
        })
        .await?;
    let map = metadata.refresh_map().await?;
    let group_count = map.groups.len();
    let disk_count = map.disks.len();
    let node_count = map.nodes.len();
    match create_result {
        Ok(_) => {
            outln!(
                session,
                "{} over {} on {}",
                counted(group_count, "placement group"),
                counted(disk_count, "disk"),
                counted(node_count, "node")
            );
        }
        // With a shared `cluster.toml`, deployment jobs may rerun this command, so it succeeds if
        // the placement groups already exist. Without such a file it fails in that case, as
        // existing scripts expect.
        Err(ClusterRejection::PlacementGroupsExist) if !configured_nodes.is_empty() => {
            outln!(session, "placement groups already exist: {group_count}");
        }
        Err(error) => bail!("failed to create the placement groups: {error}"),
    }
    session.set_result(json!({ "groups": group_count, "disks": disk_count, "nodes": node_count }));
    // The placement groups exist by now. The status is needed only for warnings, so a failed query
    // must not fail the command.
    let status = metadata.status().await.ok();
    let min_metadata_voter_count = status.and_then(|status| {
        status
            .group_statuses()
            .map(|group| group.voters.len())
            .min()
    });
    let feature_level = metadata
        .refresh_level()
        .await
        .map_or_else(|_| metadata.level(), |status| status.level);
    sizing::fault_tolerance_warnings(
        map.planned_tolerance(map.shape()).unwrap_or_default(),
        min_metadata_voter_count,
        feature_level,
    )
    .iter()
    .chain(&sizing::shared_hosts_warning(&map))
    .for_each(|warning| session.send_notice(warning.as_str()));
    Ok(())
}

/// Returns the nodes listed in a shared `cluster.toml`, with their host names. Returns an empty map
/// if `path` configures only a single process.
fn read_configured_nodes(path: &Path) -> Result<BTreeMap<NodeId, String>> {
    let table = read_table(path)?;
    if !SharedConfig::is_shared_file(&table) {
        return Ok(BTreeMap::new());
    }
    Ok(SharedConfig::from_table(table)?
        .node_ids_and_names()
        .map(|(node_id, host)| (NodeId(node_id), host.to_owned()))
        .collect())
}

fn find_unregistered_hosts(
    configured_nodes: &BTreeMap<NodeId, String>,
    map: &ClusterMap,
) -> Vec<String> {
    let unregistered_nodes = configured_nodes
        .iter()
        .filter(|(node_id, _)| !map.nodes.contains_key(node_id));
    unregistered_nodes.map(|(_, host)| host.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, NodeState};

    #[test]
    fn configured_hosts_are_reported_until_they_register() {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("cluster.toml");
        let config_text = "[cluster]\nid = \"00\"\n\
                    [[host]]\nname = \"meta\"\nid = 1\nmeta = true\n\
                    [[host]]\nname = \"store-{1...3}\"\nid = 4\nnode = true\n\
                    [[host]]\nname = \"other\"\nid = 9\nnode = { id = 70 }\n";
        std::fs::write(&config_path, config_text).unwrap();
        let configured_nodes = read_configured_nodes(&config_path).unwrap();
        let mut map = ClusterMap::default();
        assert_eq!(
            find_unregistered_hosts(&configured_nodes, &map),
            ["store-1", "store-2", "store-3", "other"]
        );
        for id in [5, 70, 80] {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(id), node);
        }
        assert_eq!(
            find_unregistered_hosts(&configured_nodes, &map),
            ["store-1", "store-3"]
        );
        std::fs::write(&config_path, "id = 1\n[cluster]\nid = \"00\"\n").unwrap();
        assert!(
            super::read_configured_nodes(&config_path)
                .unwrap()
                .is_empty(),
            "a single-process configuration lists no nodes"
        );
    }
}

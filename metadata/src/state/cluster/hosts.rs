//! Records the hosts that nodes report, and derives from them which nodes share one.
//!
//! Nodes share a host if they have the same `physical_host` option or, without it, the same boot id.
//! A reboot changes the boot id, and the nodes report that one by one. So that the map does not
//! change meanwhile, the first one's new boot id is assumed for the others too. If that node has
//! instead moved to another machine, the others find their records wrong, and report again.

use super::ClusterTxn;
use crate::state::keys::tag;
use crate::state::rows;
use crate::table::{Table, TableError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::cluster::HostIdentity;
use tenfour_placement::{ClusterMap, NodeState, SharedHosts};
use tenfour_types::NodeId;
use tenfour_types::level::HOSTS_LEVEL;

/// Empty below feature level 6.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HostRegistry {
    nodes: BTreeMap<NodeId, HostRecord>,
    /// Unlike the map's field of this name, this is also set while no nodes share a host.
    pub(super) are_failure_domains: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct HostRecord {
    reported: HostIdentity,
    /// The newest boot id that a node of this host has reported.
    assumed_boot_id: Option<String>,
}

/// Equal for the nodes of one host.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum HostKey<'a> {
    Name(&'a str),
    BootId(&'a str),
}

impl HostRegistry {
    pub fn load(table: &dyn Table) -> Result<Self, TableError> {
        Ok(rows::get_singleton(table, tag::HOSTS)?.unwrap_or_default())
    }

    pub(super) fn save(&self, txn: &mut ClusterTxn<'_>) -> Result<(), TableError> {
        rows::put_singleton(txn.table, tag::HOSTS, self)
    }

    /// Whether the node need not report `host` again.
    pub fn is_recorded(&self, node_id: NodeId, host: &HostIdentity) -> bool {
        self.nodes.get(&node_id).is_some_and(|record| {
            record.reported == *host && record.assumed_boot_id == host.boot_id
        })
    }

    pub fn into_reports(self) -> BTreeMap<NodeId, HostIdentity> {
        let records = self.nodes.into_iter();
        records.map(|(id, record)| (id, record.reported)).collect()
    }

    pub(super) fn record(&mut self, node_id: NodeId, host: &HostIdentity) {
        if host.boot_id.is_some() {
            let is_new_boot = self
                .nodes
                .values()
                .all(|record| record.reported.boot_id != host.boot_id);
            let ended_boot_id = self
                .nodes
                .get(&node_id)
                .filter(|_| is_new_boot)
                .and_then(|record| record.assumed_boot_id.clone());
            for record in self.nodes.values_mut() {
                let has_rebooted =
                    ended_boot_id.is_some() && record.assumed_boot_id == ended_boot_id;
                if has_rebooted || record.reported.boot_id == host.boot_id {
                    record.assumed_boot_id.clone_from(&host.boot_id);
                }
            }
        }
        let record = HostRecord {
            reported: host.clone(),
            assumed_boot_id: host.boot_id.clone(),
        };
        self.nodes.insert(node_id, record);
    }

    /// Returns the value of [`SharedHosts::first_nodes`] for the nodes of `map`.
    fn first_nodes(&self, map: &ClusterMap) -> BTreeMap<NodeId, NodeId> {
        let records = || {
            self.nodes
                .iter()
                .filter(|(id, _)| map.nodes.contains_key(id))
        };
        // A node without the option belongs to the host of a node on its kernel that has it.
        let names_by_boot_id: BTreeMap<&str, &str> = records()
            .filter(|(_, record)| record.reported.is_configured)
            .filter_map(|(_, record)| {
                Some((
                    record.assumed_boot_id.as_deref()?,
                    record.reported.name.as_str(),
                ))
            })
            .collect();
        let mut first_node_by_host = BTreeMap::new();
        let mut first_nodes = BTreeMap::new();
        for (node_id, record) in records() {
            let key = match record.assumed_boot_id.as_deref() {
                _ if record.reported.is_configured => HostKey::Name(&record.reported.name),
                Some(boot_id) => names_by_boot_id
                    .get(boot_id)
                    .map_or(HostKey::BootId(boot_id), |name| HostKey::Name(name)),
                None => continue,
            };
            let first_node = *first_node_by_host.entry(key).or_insert(*node_id);
            if first_node != *node_id {
                first_nodes.insert(*node_id, first_node);
            }
        }
        first_nodes
    }
}

/// Sets the hosts of a map that is about to replace `old_map`, and forgets those of removed nodes.
pub(super) fn update_map(
    txn: &mut ClusterTxn<'_>,
    old_map: &ClusterMap,
    map: &mut ClusterMap,
) -> Result<(), TableError> {
    if txn.cluster_feature_level < HOSTS_LEVEL {
        return Ok(());
    }
    let old_registry = HostRegistry::load(txn.table)?;
    let mut registry = old_registry.clone();
    registry
        .nodes
        .retain(|id, _| map.nodes.contains_key(id) || !old_map.nodes.contains_key(id));
    // After an upgrade, wait for all nodes. Those that have not reported would count as hosts of
    // their own, and data would move for a layout that does not exist.
    let are_all_known = map
        .nodes
        .iter()
        .all(|(id, node)| node.state == NodeState::Out || registry.nodes.contains_key(id));
    if are_all_known || map.has_shared_hosts() {
        map.hosts = SharedHosts {
            first_nodes: registry.first_nodes(map),
            are_failure_domains: false,
        };
        let moves_no_data = map.groups.is_empty() || !map.has_shared_hosts();
        registry.are_failure_domains =
            map.has_enough_hosts() && (registry.are_failure_domains || moves_no_data);
        map.hosts.are_failure_domains = registry.are_failure_domains && map.has_shared_hosts();
    }
    if registry == old_registry {
        return Ok(());
    }
    registry.save(txn)
}

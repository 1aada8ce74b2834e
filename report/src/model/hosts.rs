//! What the loss of a host would do. It takes all nodes and metadata replicas that run on it.

use super::ClusterHealth;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::cluster::HostIdentity;
use tenfour_metadata_client::api::links::{LinkStatus, Reporter};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::{NodeId, Shape};

/// Returns how many hosts the placement groups can lose, also as seen from each gateway that has
/// broken links but can still read. `None` unless nodes share hosts.
pub(super) fn group_tolerance(links: &LinkStatus, map: &ClusterMap, shape: Shape) -> Option<usize> {
    if !map.has_shared_hosts() {
        return None;
    }
    let unreachable_sets: BTreeSet<&BTreeSet<NodeId>> = links
        .broken_links
        .iter()
        .filter(|(reporter, _)| matches!(reporter, Reporter::Gateway(_)))
        .map(|(_, report)| &report.unreachable_nodes)
        .collect();
    let tolerance_without = |unreachable_nodes: &BTreeSet<NodeId>| {
        let mut map = map.clone();
        for (id, node) in &mut map.nodes {
            if unreachable_nodes.contains(id) {
                node.state = NodeState::Down;
            }
        }
        map.current_host_tolerance(shape)
    };
    let gateway_tolerances = unreachable_sets.into_iter().filter_map(tolerance_without);
    gateway_tolerances
        .chain(map.current_host_tolerance(shape))
        .min()
}

impl ClusterHealth {
    /// Whether there are several nodes, and all are on one host.
    pub fn is_single_host(&self) -> bool {
        self.status.map.has_shared_hosts() && self.status.map.host_count() == 1
    }

    /// How many more hosts may be lost; `None` if some objects cannot be read. Like the tolerance of
    /// nodes, it does not require a majority of the metadata replicas to be left, except that it is
    /// 0 if the majority depends on replicas that share a host.
    pub fn tolerated_host_losses(&self) -> Option<usize> {
        let limits = [
            self.group_host_tolerance,
            self.stripe_redundancy.worst_host_tolerance,
            (!self.hosts_essential_for_metadata().is_empty()).then_some(0),
        ];
        Some(
            limits
                .into_iter()
                .flatten()
                .fold(self.tolerance?.node_losses, usize::min),
        )
    }

    /// Whether [`Self::tolerated_machine_losses`] counts hosts, and these are not simply the nodes.
    pub fn counts_hosts(&self) -> bool {
        let is_any_host_shared =
            self.status.map.has_shared_hosts() || !self.hosts_essential_for_metadata().is_empty();
        is_any_host_shared && self.status.map.host_count() > 1
    }

    /// Returns what messages call the machines of [`Self::tolerated_machine_losses`].
    pub fn machine_noun(&self) -> &'static str {
        if self.counts_hosts() { "host" } else { "node" }
    }

    /// Counts the nodes that have not reported their hosts. None do below feature level 6.
    fn unknown_host_count(&self) -> usize {
        let nodes = self.status.map.nodes.iter();
        nodes
            .filter(|(id, node)| {
                node.state != NodeState::Out && !self.status.hosts.nodes.contains_key(id)
            })
            .count()
    }

    /// Returns the hosts that run several voters of a metadata group, which has no majority without
    /// them.
    fn hosts_essential_for_metadata(&self) -> BTreeSet<&str> {
        let mut essential_hosts = BTreeSet::new();
        // Until the nodes' hosts are known, a cluster on a single host cannot be told from others.
        if self.unknown_host_count() > 0 && !self.status.map.has_shared_hosts() {
            return essential_hosts;
        }
        let replicas = &self.metadata_status.replicas;
        let is_running = |id: &&u64| {
            replicas
                .iter()
                .any(|(_, replica)| replica.replica_id == **id)
        };
        for group in self.metadata_status.group_statuses() {
            let running_voters = || group.voters.iter().filter(is_running);
            let hosts: Vec<&HostIdentity> = running_voters()
                .filter_map(|id| self.status.hosts.replicas.get(id))
                .collect();
            for host in &hosts {
                let on_host = || hosts.iter().filter(|other| other.is_same_host(host));
                let lost_count = on_host().count();
                if lost_count > 1 && running_voters().count() - lost_count <= group.voters.len() / 2
                {
                    essential_hosts.extend(on_host().map(|other| other.name.as_str()).min());
                }
            }
        }
        essential_hosts
    }

    /// Says why a cluster on several hosts cannot lose one, unless the reason is an outage.
    pub(crate) fn describe_host_dependence(&self) -> Option<String> {
        let map = &self.status.map;
        if let Some(host) = self.hosts_essential_for_metadata().first() {
            return Some(format!(
                "without the replicas on the host of {host:?}, the metadata would have no majority"
            ));
        }
        if map.planned_host_tolerance(self.shapes.widest) != Some(0) {
            return None;
        }
        let reason = match (map.has_enough_hosts(), map.hosts.are_failure_domains) {
            (false, _) => "nodes that share hosts must be on at least three",
            (true, false) => {
                "objects will be spread over the hosts once all nodes are up and the smaller hosts \
                 have enough space"
            }
            (true, true) => "older objects have not been spread over the hosts yet",
        };
        Some(reason.to_owned())
    }

    /// Returns the line for `tenfour status`, or `None` if there is at most one node.
    pub fn hosts_text(&self) -> Option<String> {
        let map = &self.status.map;
        if map.nodes.len() < 2 {
            return None;
        }
        let host_count = map.host_count();
        let unknown_count = self.unknown_host_count();
        if unknown_count > 0 && !map.has_shared_hosts() {
            return Some(format!(
                "hosts: not known, so each node counts as one; {unknown_count} nodes have yet to report \
                 theirs, which they do from level 6 on"
            ));
        }
        if self.is_single_host() {
            return Some(
                "hosts: 1; all nodes share it, so no object would survive its loss".to_owned(),
            );
        }
        Some(match self.tolerated_host_losses() {
            Some(loss_count @ 1..) => format!("hosts: {host_count}; any {loss_count} may be lost"),
            _ => {
                let reason = self
                    .describe_host_dependence()
                    .filter(|_| self.counts_hosts());
                let reason = reason.map_or_else(String::new, |reason| format!(": {reason}"));
                format!("hosts: {host_count}; none may be lost{reason}")
            }
        })
    }

    pub fn hosts_json(&self) -> Value {
        let map = &self.status.map;
        let mut nodes_by_host: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for (node_id, first_node) in &map.hosts.first_nodes {
            let nodes = nodes_by_host
                .entry(*first_node)
                .or_insert_with(|| vec![first_node.0]);
            nodes.push(node_id.0);
        }
        let host_json = |(first_node, nodes): (NodeId, Vec<u32>)| {
            let name = self
                .status
                .hosts
                .nodes
                .get(&first_node)
                .map(|host| &host.name);
            json!({ "name": name, "nodes": nodes })
        };
        json!({
            "count": map.host_count(),
            "known": self.unknown_host_count() == 0,
            "may_be_lost": self.tolerated_host_losses(),
            "spread_over_hosts": map.hosts.are_failure_domains || !map.has_shared_hosts(),
            "needed_for_metadata": self.hosts_essential_for_metadata(),
            "shared": nodes_by_host.into_iter().map(host_json).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stripes::StripeRedundancy;
    use crate::verdict::{Severity, Verdict};
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::ClusterStatus;
    use tenfour_metadata_client::api::links::LinkReport;
    use tenfour_metadata_client::{GroupStatus, MetadataStatus, ReplicaStatus};
    use tenfour_placement::fixtures::add_nodes;
    use tenfour_placement::plan;
    use tenfour_types::{LeaseId, MetaGroupId};

    fn host(number: u32) -> HostIdentity {
        HostIdentity {
            name: format!("host-{number}"),
            is_configured: false,
            boot_id: Some(number.to_string()),
        }
    }

    /// Nodes and three replicas are assigned to the hosts round-robin.
    fn cluster(node_count: u32, host_count: u32) -> ClusterStatus {
        let mut status = ClusterStatus {
            leases: vec![(LeaseId(1), "gateway".to_owned())],
            ..ClusterStatus::default()
        };
        let map = Arc::make_mut(&mut status.map);
        map.target_node_tolerance = 1;
        add_nodes(map, 0..node_count);
        map.hosts.first_nodes = (host_count..node_count)
            .map(|id| (NodeId(id), NodeId(id % host_count)))
            .collect();
        map.hosts.are_failure_domains = map.has_shared_hosts() && map.has_enough_hosts();
        map.groups = plan(map, 8);
        status.hosts.nodes = (0..node_count)
            .map(|id| (NodeId(id), host(id % host_count)))
            .collect();
        status.hosts.replicas = (0..3)
            .map(|id| (u64::from(id), host(id % host_count)))
            .collect();
        status
    }

    fn health(status: ClusterStatus) -> ClusterHealth {
        let group_status = GroupStatus {
            group: MetaGroupId(0),
            leader_id: Some(0),
            term: 1,
            voters: vec![0, 1, 2],
            learners: Vec::new(),
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let replica = |replica_id: u64| {
            let groups = vec![group_status.clone()];
            let address = ([127, 0, 0, 1], replica_id as u16).into();
            (address, ReplicaStatus { replica_id, groups })
        };
        let metadata_status = MetadataStatus {
            replicas: (0..3).map(replica).collect(),
            unreachable_addresses: Vec::new(),
        };
        ClusterHealth::new(status, BTreeSet::new(), metadata_status)
    }

    /// Returns the severity, and how many machines and hosts may be lost.
    fn rating(health: &ClusterHealth) -> (Severity, usize, usize) {
        (
            Verdict::new(health).worst_severity,
            health.tolerated_machine_losses().unwrap(),
            health.tolerated_host_losses().unwrap(),
        )
    }

    #[test]
    fn machines_are_hosts_unless_there_is_only_one() {
        for (node_count, host_count, expected) in [
            (14, 1, (Severity::Ok, 4, 0)),
            (14, 2, (Severity::Warning, 0, 0)),
            (14, 3, (Severity::Ok, 1, 1)),
            (14, 7, (Severity::Ok, 2, 2)),
            (14, 14, (Severity::Ok, 4, 4)),
        ] {
            let health = health(cluster(node_count, host_count));
            assert_eq!(rating(&health), expected, "{host_count} hosts");
            assert_eq!(health.hosts_json()["count"], host_count);
            assert_eq!(health.hosts_json()["may_be_lost"], expected.2);
        }
        let summary = Verdict::new(&health(cluster(6, 3))).summary;
        assert!(summary.contains("any 1 host,"), "{summary}");
    }

    #[test]
    fn outages_and_misplaced_shards_use_up_the_host_tolerance() {
        let mut with_node_down = cluster(12, 3);
        let node = Arc::make_mut(&mut with_node_down.map)
            .nodes
            .get_mut(&NodeId(0));
        node.unwrap().state = NodeState::Down;
        let mut with_broken_link = cluster(12, 3);
        let report = LinkReport {
            unreachable_nodes: [NodeId(0)].into(),
            ..LinkReport::default()
        };
        let reporter = Reporter::Gateway("gateway".to_owned());
        with_broken_link.links.broken_links.insert(reporter, report);
        let with_misplaced_shard =
            health(cluster(12, 3)).with_stripe_redundancy(StripeRedundancy {
                worst_host_tolerance: Some(0),
                ..StripeRedundancy::default()
            });
        for health in [
            health(with_node_down),
            health(with_broken_link),
            with_misplaced_shard,
        ] {
            assert!(health.tolerance.unwrap().node_losses >= 3);
            assert_eq!(rating(&health), (Severity::Critical, 0, 0));
        }
    }

    #[test]
    fn replicas_that_share_a_host_count_once_the_hosts_of_nodes_are_known() {
        let mut status = cluster(14, 14);
        status.hosts.replicas.insert(2, host(0));
        let health_with_hosts = health(status.clone());
        assert_eq!(rating(&health_with_hosts), (Severity::Warning, 0, 0));
        assert_eq!(
            health_with_hosts.hosts_json()["needed_for_metadata"],
            json!(["host-0"])
        );
        status.hosts.nodes.clear();
        let health_without_hosts = health(status);
        assert_eq!(rating(&health_without_hosts), (Severity::Ok, 4, 4));
        assert_eq!(health_without_hosts.hosts_json()["known"], false);
    }
}

//! Whether a cluster serves reads and writes, and whether it still would without any one host. The
//! reasons name no addresses, because gateways show them to anonymous health checks.

use crate::disks::doubtful_disks;
use crate::model::ClusterHealth;
use crate::writes::{WriteFailure, find_write_failures};
use std::collections::BTreeSet;
use thiserror::Error;

#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Unavailable {
    #[error("a metadata group is not responding")]
    Metadata,
    #[error("too few nodes or disks are in service to read every object")]
    Objects,
    #[error(transparent)]
    Writes(WriteFailure),
    #[error("without one more host, some objects could not be read")]
    ObjectsWithoutHost,
    #[error("without one more host, a metadata group could lose its majority")]
    MetadataWithoutHost,
    #[error("without one more host, too few would be left to store objects")]
    WritesWithoutHost,
    #[error("fault tolerance is unknown until disks and shards have been checked or repaired")]
    ToleranceUnknown,
}

/// Checks that every object can be read.
pub fn check_readable(health: &ClusterHealth) -> Result<(), Unavailable> {
    if !health.unavailable_groups.is_empty() {
        return Err(Unavailable::Metadata);
    }
    health.tolerance.map(drop).ok_or(Unavailable::Objects)
}

/// Checks that a running gateway can store objects.
pub fn check_writable(health: &ClusterHealth, gateway_name: &str) -> Result<(), Unavailable> {
    let affects_gateway = |failure: &WriteFailure| match failure {
        WriteFailure::GatewayClock(name) | WriteFailure::GatewayLinks(name) => name == gateway_name,
        WriteFailure::NoGateway | WriteFailure::GatewaysSilent => false,
        _ => true,
    };
    let failure = find_write_failures(health)
        .into_iter()
        .find(affects_gateway);
    failure.map_or(Ok(()), |failure| Err(Unavailable::Writes(failure)))
}

/// Checks that every object could be read without any one host.
pub fn check_readable_without_host(health: &ClusterHealth) -> Result<(), Unavailable> {
    if health.tolerated_replica_failures().unwrap_or(0) == 0 {
        return Err(Unavailable::MetadataWithoutHost);
    }
    let host_losses = health.tolerated_host_losses().unwrap_or(0);
    if host_losses == 0 {
        return Err(Unavailable::ObjectsWithoutHost);
    }
    let doubtful_nodes = doubtful_disks(&health.status)
        .into_iter()
        .map(|(node, _)| node);
    if host_losses <= BTreeSet::from_iter(doubtful_nodes).len()
        || !health.stripe_redundancy.has_scanned_all_misplaced
    {
        return Err(Unavailable::ToleranceUnknown);
    }
    Ok(())
}

/// Checks that enough nodes would be left for new stripes without any one host.
pub fn check_writable_without_host(health: &ClusterHealth) -> Result<(), Unavailable> {
    let map = &health.status.map;
    let domains: BTreeSet<_> = map
        .disks
        .iter()
        .filter(|(id, _)| health.effective_map.accepts_substitute_shards(**id))
        .map(|(_, disk)| map.spread_domain_of_node(disk.node))
        .collect();
    let remaining_count = domains.len().saturating_sub(1);
    if remaining_count == 0
        || (map.has_spread_rule() && map.shape_for_usable_nodes(remaining_count).is_none())
    {
        return Err(Unavailable::WritesWithoutHost);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::ClusterStatus;
    use tenfour_metadata_client::{GroupStatus, MetadataStatus, ReplicaStatus};
    use tenfour_placement::fixtures::add_nodes;
    use tenfour_placement::plan;
    use tenfour_types::{MetaGroupId, NodeId};

    /// Nodes are assigned to the hosts round-robin. The first `silent_count` nodes are down.
    fn cluster(
        node_count: u32,
        host_count: u32,
        silent_count: u32,
        running_replica_count: u64,
    ) -> ClusterHealth {
        let mut status = ClusterStatus::default();
        let map = Arc::make_mut(&mut status.map);
        map.target_node_tolerance = 1;
        add_nodes(map, 0..node_count);
        map.hosts.first_nodes = (host_count..node_count)
            .map(|id| (NodeId(id), NodeId(id % host_count)))
            .collect();
        map.hosts.are_failure_domains = map.has_shared_hosts() && map.has_enough_hosts();
        map.groups = plan(map, 8);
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
            replicas: (0..running_replica_count).map(replica).collect(),
            unreachable_addresses: Vec::new(),
        };
        let silent_nodes = (0..silent_count).map(NodeId).collect();
        ClusterHealth::new(status, silent_nodes, metadata_status)
    }

    #[test]
    fn reads_and_writes_follow_the_nodes_in_service() {
        assert_eq!(check_readable(&cluster(14, 14, 4, 3)), Ok(()));
        assert_eq!(check_writable(&cluster(14, 14, 4, 3), "gateway"), Ok(()));
        assert_eq!(
            check_readable(&cluster(14, 14, 5, 3)),
            Err(Unavailable::Objects)
        );
        assert_eq!(
            check_writable(&cluster(3, 3, 2, 3), "gateway"),
            Err(Unavailable::Writes(WriteFailure::TooFewDomains("node")))
        );
    }

    #[test]
    fn host_may_stop_only_if_objects_metadata_and_writes_survive() {
        for health in [
            cluster(14, 14, 3, 3),
            cluster(3, 3, 0, 3),
            cluster(6, 3, 0, 3),
        ] {
            assert_eq!(check_readable_without_host(&health), Ok(()));
            assert_eq!(check_writable_without_host(&health), Ok(()));
        }
        for health in [
            cluster(14, 14, 4, 3),
            cluster(3, 3, 1, 3),
            cluster(14, 1, 0, 3),
        ] {
            assert_eq!(
                check_readable_without_host(&health),
                Err(Unavailable::ObjectsWithoutHost)
            );
        }
        assert_eq!(
            check_readable_without_host(&cluster(14, 14, 0, 2)),
            Err(Unavailable::MetadataWithoutHost)
        );
        assert_eq!(
            check_writable_without_host(&cluster(3, 3, 1, 3)),
            Err(Unavailable::WritesWithoutHost)
        );
        let mut unscanned = cluster(14, 14, 0, 3);
        unscanned.stripe_redundancy.has_scanned_all_misplaced = false;
        assert_eq!(
            check_readable_without_host(&unscanned),
            Err(Unavailable::ToleranceUnknown)
        );
    }
}

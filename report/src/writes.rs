//! The reasons for which PUTs fail whatever their bucket and user. The verdict and `status --check`
//! both report them. The rules for nodes and disks follow those by which a gateway places a stripe.

use crate::gateways::{GatewayLease, gateway_leases};
use crate::model::ClusterHealth;
use crate::space::{SpaceUsage, free_object_capacity};
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::links::{CLOCK_OFFSET_MAX, Reporter};
use tenfour_types::{NodeId, Scaled};
use thiserror::Error;

/// A gateway that has missed five link reports is down, or cut off from the metadata service.
const GATEWAY_REPORT_AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum WriteFailure {
    #[error("no placement groups exist yet, so PUTs fail")]
    NoPlacementGroups,
    #[error("too few {0}s are in service to spread a new object over, so PUTs fail")]
    TooFewDomains(&'static str),
    #[error("disks are full, and PUTs are rejected")]
    DisksFull,
    #[error("a metadata group has no majority, so PUTs fail")]
    NoMetadataMajority,
    #[error("a metadata group is not responding, so PUTs fail")]
    MetadataGroupUnavailable,
    #[error("the metadata disks are full, and PUTs are rejected")]
    MetadataFull,
    #[error("no gateway is running, so no requests are served")]
    NoGateway,
    #[error("no gateway is responding, so no requests are served")]
    GatewaysSilent,
    #[error("gateway {0:?} rejects signed requests, because its clock is wrong")]
    GatewayClock(String),
    #[error("gateway {0:?} reaches too few nodes with free space, so its PUTs fail")]
    GatewayLinks(String),
}

impl WriteFailure {
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoPlacementGroups => "run `tenfour admin lay-groups`",
            Self::TooFewDomains(_) => "bring nodes or disks back",
            Self::DisksFull => "free or add space for objects",
            Self::NoMetadataMajority => "start the replicas that are down",
            Self::MetadataGroupUnavailable => "check the replicas' logs and links",
            Self::MetadataFull => "free or add space",
            Self::NoGateway => "start one",
            Self::GatewaysSilent => "check that they run, and reach the metadata replicas",
            Self::GatewayClock(_) => "correct the host's time",
            Self::GatewayLinks(_) => "check firewalls, routes and MTUs",
        }
    }
}

/// Returns why PUTs fail in the whole cluster, or through a gateway that is running. A gateway
/// that is down counts only if all are.
pub fn find_write_failures(health: &ClusterHealth) -> Vec<WriteFailure> {
    let status = &health.status;
    let storage_failure = find_storage_failure(health, &BTreeSet::new());
    let can_store = storage_failure.is_none();
    let mut failures = Vec::from_iter(storage_failure);
    if !has_majorities(health) {
        failures.push(WriteFailure::NoMetadataMajority);
    } else if !health.unavailable_groups.is_empty() {
        failures.push(WriteFailure::MetadataGroupUnavailable);
    }
    if health.is_metadata_full() {
        failures.push(WriteFailure::MetadataFull);
    }
    let running_gateways: BTreeSet<&str> = gateway_leases(status)
        .filter(|lease| is_running(status, lease))
        .map(|lease| lease.gateway_name)
        .collect();
    if gateway_leases(status).next().is_none() {
        failures.push(WriteFailure::NoGateway);
    } else if running_gateways.is_empty() {
        failures.push(WriteFailure::GatewaysSilent);
    }
    for name in running_gateways {
        let reporter = Reporter::Gateway(name.to_owned());
        if let Some(offset_ms) = status.links.clock_offsets_ms.get(&reporter)
            && Duration::from_millis(offset_ms.unsigned_abs()) > CLOCK_OFFSET_MAX
        {
            failures.push(WriteFailure::GatewayClock(name.to_owned()));
        }
        if can_store
            && let Some(report) = status.links.broken_links.get(&reporter)
            && find_storage_failure(health, &report.unreachable_nodes).is_some()
        {
            failures.push(WriteFailure::GatewayLinks(name.to_owned()));
        }
    }
    failures
}

fn has_majorities(health: &ClusterHealth) -> bool {
    let replicas = &health.metadata_status;
    replicas
        .group_statuses()
        .all(|group| crate::quorum::has_majority(replicas, group))
}

fn is_running(status: &ClusterStatus, lease: &GatewayLease<'_>) -> bool {
    let report_age_ms = status.activity.gateway_silence_ms.get(lease.gateway_name);
    let is_recent = |ms: &u64| Duration::from_millis(*ms) <= GATEWAY_REPORT_AGE_MAX.scaled();
    !lease.is_silent() && report_age_ms.is_none_or(is_recent)
}

/// Returns why a gateway that cannot reach `unreachable_nodes` cannot store a stripe.
fn find_storage_failure(
    health: &ClusterHealth,
    unreachable_nodes: &BTreeSet<NodeId>,
) -> Option<WriteFailure> {
    let status = &health.status;
    let map = &status.map;
    if map.groups.is_empty() {
        return Some(WriteFailure::NoPlacementGroups);
    }
    let usable_nodes: BTreeSet<NodeId> = map
        .disks
        .iter()
        .filter(|(id, _)| health.effective_map.accepts_substitute_shards(**id))
        .map(|(_, disk)| disk.node)
        .filter(|node| !unreachable_nodes.contains(node))
        .collect();
    let has_spread_rule = map.has_spread_rule();
    let domains = usable_nodes.iter().map(|id| map.spread_domain_of_node(*id));
    let domain_count = BTreeSet::from_iter(domains).len();
    if domain_count == 0 || (has_spread_rule && map.shape_for_usable_nodes(domain_count).is_none())
    {
        return Some(WriteFailure::TooFewDomains(map.spread_domain_noun()));
    }
    // The free space of a node that is down is of no use. The spread rule holds without that node,
    // as if it were full. In a smaller cluster, stripes are spread over the nodes that are left.
    let mut reachable = ClusterStatus {
        map: map.clone(),
        disks: status.disks.clone(),
        ..ClusterStatus::default()
    };
    let nodes = reachable.disks.iter_mut();
    for (_, disks) in nodes.filter(|(node, _)| !usable_nodes.contains(node)) {
        for disk in disks {
            disk.used_bytes = disk.capacity_bytes;
            disk.healthy &= has_spread_rule;
        }
    }
    let have_disks_reported = SpaceUsage::for_cluster(&reachable).fullest_disk.is_some();
    (have_disks_reported && free_object_capacity(&reachable).total_bytes == 0)
        .then_some(WriteFailure::DisksFull)
}

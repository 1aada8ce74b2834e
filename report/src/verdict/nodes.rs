//! The finding that every verdict has: which nodes and disks are in service, and how many more
//! hosts, nodes or disks may be lost.

use super::{Finding, Severity, join_with_commas, nodes_marked_out};
use crate::disks::describe_offline_disks;
use crate::health::node_state_label;
use crate::model::ClusterHealth;
use crate::repair;
use crate::units::format_remaining;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::links::Reporter;
use tenfour_placement::{NodeState, Tolerance};
use tenfour_types::NodeId;

pub(super) fn check_nodes(health: &ClusterHealth) -> Finding {
    let ClusterHealth {
        status,
        effective_map,
        tolerance,
        ..
    } = health;
    let map = &status.map;
    if map.groups.is_empty() {
        let text = "No placement groups exist yet: once all nodes have registered, create them with \
             `tenfour admin lay-groups`.";
        return (Severity::Warning, text.to_owned());
    }
    let is_active_node =
        |id: &NodeId| !matches!(node_state_label(map, *id), "waiting" | "empty" | "out");
    let active_node_ids: Vec<NodeId> = map.nodes.keys().copied().filter(is_active_node).collect();
    let is_down = |id: &NodeId| {
        effective_map
            .nodes
            .get(id)
            .is_some_and(|node| node.state == NodeState::Down)
    };
    let down_node_ids: Vec<NodeId> = active_node_ids.iter().copied().filter(is_down).collect();
    let offline_disk_count = describe_offline_disks(status).len();
    let out_node_ids = nodes_marked_out(map);
    let planned_tolerance = map
        .planned_tolerance(health.shapes.widest)
        .unwrap_or_default();
    let are_all_in_service =
        down_node_ids.is_empty() && offline_disk_count == 0 && out_node_ids.is_empty();
    let has_broken_gateway_link = status.links.broken_links.iter().any(|(reporter, report)| {
        matches!(reporter, Reporter::Gateway(_)) && !report.unreachable_nodes.is_empty()
    });
    let severity = match tolerance {
        None => Severity::Critical,
        Some(Tolerance { node_losses: 0, .. }) if planned_tolerance.node_losses > 0 => {
            Severity::Critical
        }
        Some(Tolerance { disk_losses: 0, .. })
            if planned_tolerance.disk_losses > 0 || !are_all_in_service =>
        {
            Severity::Critical
        }
        Some(current_tolerance)
            if !are_all_in_service || !current_tolerance.is_at_least(planned_tolerance) =>
        {
            Severity::Warning
        }
        Some(_) => Severity::Ok,
    };
    let severity = severity.max(rate_host_tolerance(health));
    let active_node_count = active_node_ids.len();
    let availability_text = match (&down_node_ids[..], offline_disk_count, &out_node_ids[..]) {
        ([], 0, []) if has_broken_gateway_link => {
            let nodes = status
                .links
                .broken_links
                .values()
                .flat_map(|report| &report.unreachable_nodes);
            let nodes = Vec::from_iter(BTreeSet::from_iter(nodes));
            format!("Links to {} are broken", join_with_commas(&nodes))
        }
        ([], 0, []) if active_node_count == 1 => "The only node is up".to_owned(),
        ([], 0, []) => format!("All {active_node_count} nodes are up"),
        ([], 0, [node_id]) => format!("{active_node_count} nodes are up, and {node_id} is out"),
        ([], 0, node_ids) => {
            format!(
                "{active_node_count} nodes are up, and {} are out ({})",
                node_ids.len(),
                join_with_commas(node_ids)
            )
        }
        ([], 1, _) => "A disk is out of service".to_owned(),
        ([], disk_count, _) => format!("{disk_count} disks are out of service"),
        ([node_id], ..) if status.links.isolated_nodes.contains(node_id) => {
            format!("Node {node_id} is running but unreachable (1 of {active_node_count} nodes)")
        }
        ([node_id], ..) => {
            format!("Node {node_id} is not responding (1 of {active_node_count} nodes)")
        }
        (node_ids, ..) => {
            format!(
                "{} of {active_node_count} nodes are not responding ({})",
                node_ids.len(),
                join_with_commas(node_ids)
            )
        }
    };
    let tolerance_text = match tolerance {
        None if are_all_in_service => {
            "some objects cannot be read: too few of their shards are available".to_owned()
        }
        None => "some objects cannot be read until the missing nodes or disks return".to_owned(),
        Some(current_tolerance) if current_tolerance.node_losses > 0 && health.counts_hosts() => {
            describe_host_tolerance(health, *current_tolerance, are_all_in_service)
        }
        Some(current_tolerance) => {
            describe_tolerance(*current_tolerance, planned_tolerance, are_all_in_service)
        }
    };
    let repair_text = match (
        severity,
        repair::total_progress(status).shards_left,
        repair::seconds_left(status),
    ) {
        (Severity::Ok, ..) | (_, 0, _) => String::new(),
        (_, _, Some(seconds)) => format!(
            "; repair will finish in about {}",
            format_remaining(seconds)
        ),
        (_, shards_left, None) => format!("; repair has {shards_left} shards left"),
    };
    (
        severity,
        format!("{availability_text}; {tolerance_text}{repair_text}."),
    )
}

fn rate_host_tolerance(health: &ClusterHealth) -> Severity {
    if !health.counts_hosts() {
        return Severity::Ok;
    }
    let planned_losses = health
        .status
        .map
        .planned_host_tolerance(health.shapes.widest);
    match health.tolerated_host_losses() {
        Some(0) if health.describe_host_dependence().is_some() => Severity::Warning,
        None | Some(0) => Severity::Critical,
        current_losses if current_losses < planned_losses => Severity::Warning,
        Some(_) => Severity::Ok,
    }
}

fn describe_host_tolerance(
    health: &ClusterHealth,
    tolerance: Tolerance,
    are_all_in_service: bool,
) -> String {
    let nodes = format_any_count(tolerance.node_losses, "node", are_all_in_service);
    let disks = format_any_count(tolerance.disk_losses, "disk", are_all_in_service);
    if let Some(host_count @ 1..) = health.tolerated_host_losses() {
        let hosts = format_any_count(host_count, "host", are_all_in_service);
        return format!("the cluster can tolerate losing {hosts}, {nodes} or {disks}");
    }
    let reason = health.describe_host_dependence();
    let reason = reason.map_or_else(String::new, |reason| format!(": {reason}"));
    format!("the cluster cannot tolerate the loss of a host, only of {nodes} or {disks}{reason}")
}

fn format_any_count(count: usize, component_name: &str, are_all_in_service: bool) -> String {
    let more_suffix = if are_all_in_service { "" } else { " more" };
    let plural_suffix = if count == 1 { "" } else { "s" };
    format!("any {count}{more_suffix} {component_name}{plural_suffix}")
}

fn describe_tolerance(
    current_tolerance: Tolerance,
    planned_tolerance: Tolerance,
    are_all_in_service: bool,
) -> String {
    let more_suffix = if are_all_in_service { "" } else { " more" };
    match (current_tolerance.node_losses, current_tolerance.disk_losses) {
        (0, 0) if are_all_in_service && planned_tolerance.disk_losses == 0 => {
            "the cluster cannot tolerate a node or disk failure".to_owned()
        }
        (0, 0) => "the cluster cannot tolerate another node or disk failure".to_owned(),
        (0, disk_count) => format!(
            "the cluster can tolerate losing {}, but not a whole node",
            format_any_count(disk_count, "disk", are_all_in_service)
        ),
        (node_count, disk_count) if node_count == disk_count => {
            format!("the cluster can tolerate losing any {node_count}{more_suffix}")
        }
        (node_count, disk_count) => format!(
            "the cluster can tolerate losing {} or {}",
            format_any_count(node_count, "node", are_all_in_service),
            format_any_count(disk_count, "disk", are_all_in_service)
        ),
    }
}

//! Reports partial failures: broken links between running processes, wrong clocks, and metadata
//! disks that fill up.

use crate::units::{ByteSize, format_elapsed};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::links::{LinkStatus, Reporter};
use tenfour_placement::{ClusterMap, NodeState, Tolerance};
use tenfour_types::Shape;

/// Returns each broken link as the names of the process that cannot connect, and of its peer.
pub fn broken_links(links: &LinkStatus) -> Vec<(String, String)> {
    let replica_name = |id: &u64| format!("metadata replica {id}");
    let mut pairs = Vec::new();
    for (reporter, report) in &links.broken_links {
        let nodes = report.unreachable_nodes.iter();
        let peers = nodes
            .map(|node| format!("node {node}"))
            .chain(report.unreachable_replicas.iter().map(replica_name));
        pairs.extend(peers.map(|peer| (reporter.to_string(), peer)));
    }
    // A replica that no other replica reaches is down, as far as the others can tell.
    let is_running = |id: &&u64| {
        links
            .replicas
            .iter()
            .any(|(other_id, report)| other_id == *id || !report.unreachable_replicas.contains(id))
    };
    for (id, report) in &links.replicas {
        let peers = report.unreachable_replicas.iter().filter(is_running);
        pairs.extend(peers.map(|peer| (replica_name(id), replica_name(peer))));
    }
    pairs
}

/// Returns one line for each process that others cannot reach.
pub fn describe_broken_links(links: &LinkStatus) -> Vec<String> {
    let mut sources_by_target: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (source, target) in broken_links(links) {
        sources_by_target.entry(target).or_default().push(source);
    }
    let describe = |(target, sources): (String, Vec<String>)| {
        format!(
            "{target} is running, but cannot be reached from {}",
            list_processes(sources)
        )
    };
    sources_by_target.into_iter().map(describe).collect()
}

pub(crate) fn list_processes(mut names: Vec<String>) -> String {
    const LISTED_MAX: usize = 6;
    if names.len() > LISTED_MAX {
        let unlisted_count = names.split_off(LISTED_MAX).len();
        names.push(format!("{unlisted_count} more"));
    }
    names.join(", ")
}

/// Returns one line for each of the processes' warnings, or for each of their other notices.
pub fn describe_notices(links: &LinkStatus, are_warnings: bool) -> impl Iterator<Item = String> {
    let notices = links
        .notices
        .iter()
        .filter(move |(notice, _)| notice.is_warning == are_warnings);
    notices.map(|(notice, reporters)| {
        format!(
            "on {}, {}",
            list_processes(reporters.iter().map(Reporter::to_string).collect()),
            notice.text
        )
    })
}

pub fn notices_json(links: &LinkStatus) -> Value {
    let notices = links.notices.iter();
    notices
        .map(|(notice, reporters)| {
            let processes: Vec<_> = reporters.iter().map(Reporter::to_string).collect();
            json!({ "text": notice.text, "warning": notice.is_warning, "processes": processes })
        })
        .collect()
}

/// Returns one line for each process whose clock is wrong.
pub fn describe_wrong_clocks(links: &LinkStatus) -> Vec<String> {
    let describe = |(reporter, offset_ms): (&Reporter, &i64)| {
        format!(
            "the clock of {reporter} is {} {} the cluster's",
            format_elapsed(offset_ms.unsigned_abs() / 1000),
            if *offset_ms > 0 { "ahead of" } else { "behind" }
        )
    };
    links.clock_offsets_ms.iter().map(describe).collect()
}

/// Returns a description of each metadata replica that is low on space.
pub fn describe_low_metadata_disks(links: &LinkStatus) -> Vec<String> {
    let replicas = links.replicas.iter();
    replicas
        .filter(|(_, report)| report.disk.is_low())
        .map(|(id, report)| {
            let free = ByteSize(report.disk.free_bytes);
            format!(
                "replica {id} has {free} of {} free",
                ByteSize(report.disk.capacity_bytes)
            )
        })
        .collect()
}

/// Returns the lowest tolerance that a gateway with broken links has. A gateway that already cannot
/// read is left out, because it is not ready and gets no requests.
pub(crate) fn tolerance_through_gateways(
    links: &LinkStatus,
    map: &ClusterMap,
    shape: Shape,
) -> Option<Tolerance> {
    let reports = links.broken_links.iter();
    let mut unreachable_sets: Vec<_> = reports
        .filter(|(reporter, _)| matches!(reporter, Reporter::Gateway(_)))
        .map(|(_, report)| &report.unreachable_nodes)
        .filter(|nodes| !nodes.is_empty())
        .collect();
    unreachable_sets.sort_unstable();
    unreachable_sets.dedup();
    let tolerances = unreachable_sets
        .into_iter()
        .filter_map(|unreachable_nodes| {
            let mut map = map.clone();
            for (_, node) in map
                .nodes
                .iter_mut()
                .filter(|(id, _)| unreachable_nodes.contains(id))
            {
                node.state = NodeState::Down;
            }
            map.current_tolerance(shape)
        });
    tolerances.reduce(Tolerance::min_with)
}

pub fn broken_links_json(links: &LinkStatus) -> Value {
    let pairs = broken_links(links).into_iter();
    pairs
        .map(|(from, to)| json!({ "from": from, "to": to }))
        .collect()
}

pub fn wrong_clocks_json(links: &LinkStatus) -> Value {
    let offsets = links.clock_offsets_ms.iter();
    offsets
        .map(|(reporter, offset_ms)| json!({ "process": reporter.to_string(), "offset_ms": offset_ms }))
        .collect()
}

pub fn metadata_disks_json(links: &LinkStatus) -> Value {
    let replicas = links.replicas.iter();
    replicas
        .map(|(id, report)| {
            json!({ "replica": id, "free_bytes": report.disk.free_bytes, "capacity_bytes": report.disk.capacity_bytes })
        })
        .collect()
}

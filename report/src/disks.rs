//! Reports disks that are out of service, with their location and the reason.

use std::time::Duration;
use tenfour_metadata_client::api::cluster::{ClusterStatus, OfflineDisk};
use tenfour_placement::{NodeState, TargetState};
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{NodeId, Scaled, TargetId};

/// A disk that has spent this long on one operation counts as out of service.
const HUNG_AFTER: Duration = Duration::from_secs(30);

/// Reconciles what nodes report about their disks with the map, so that each disk's `healthy` flag
/// alone says whether it is in service.
///
/// A failed disk stays in the report until it is replaced or removed from its node's configuration,
/// even after its shards were rebuilt.
pub fn reconcile(mut status: ClusterStatus) -> ClusterStatus {
    let ClusterStatus {
        map,
        targets,
        disks_out: offline_disks,
        figures: metrics,
        ..
    } = &mut status;
    // A node reports all of its disks or none, with one exception: it omits a replacement disk
    // whose directory is unreadable.
    for (id, target) in &map.targets {
        let holds_shards = matches!(target.state, TargetState::Up | TargetState::Draining);
        if let Some(reported) = targets.get_mut(&target.node)
            && holds_shards
            && !reported.is_empty()
            && !reported.iter().any(|disk| disk.target == *id)
        {
            reported.push(TargetStatus {
                target: *id,
                healthy: false,
                shards: 0,
                used_bytes: 0,
                capacity_bytes: 0,
                flushes: 0,
            });
        }
    }
    for (node, reported) in targets {
        let reasons = offline_disks.entry(*node).or_default();
        // Nodes give no directory for a disk that is no longer in their configuration.
        let is_retired = |id: TargetId| {
            let is_unconfigured = reasons
                .iter()
                .any(|disk| disk.target == id && disk.folder.is_empty());
            is_unconfigured && map.is_lost(id) && map.slots_referencing(&[id]) == 0
        };
        reported.retain(|disk| !is_retired(disk.target));
        reasons.retain(|reason| reported.iter().any(|disk| disk.target == reason.target));
        for disk in reported {
            // If other files fill the file system, the node's reported capacity can drop below the
            // bytes that its shards occupy.
            disk.capacity_bytes = disk.capacity_bytes.max(disk.used_bytes);
            let timing = metrics
                .get(node)
                .into_iter()
                .flatten()
                .find(|timing| timing.target == disk.target);
            let busy = Duration::from_millis(timing.map_or(0, |timing| timing.busy_ms));
            let cause = match () {
                () if !disk.healthy => continue,
                () if map.is_lost(disk.target) => {
                    "it was declared lost and must be replaced".to_owned()
                }
                () if busy > HUNG_AFTER.scaled() => {
                    format!("an operation has hung for {} s", busy.as_secs())
                }
                () => continue,
            };
            disk.healthy = false;
            reasons.push(OfflineDisk {
                target: disk.target,
                why: cause,
                ..OfflineDisk::default()
            });
        }
    }
    status
}

/// One line for each disk that is out of service. Disks of nodes that were taken out are reported
/// with their node instead.
pub fn offline_disks(status: &ClusterStatus) -> Vec<String> {
    let describe_node_disks = |(node, targets): (&NodeId, &Vec<TargetStatus>)| {
        let reported = status
            .disks_out
            .get(node)
            .map(Vec::as_slice)
            .unwrap_or_default();
        let is_member = status
            .map
            .nodes
            .get(node)
            .is_some_and(|node| node.state != NodeState::Out);
        let out = targets.iter().filter(|target| is_member && !target.healthy);
        out.map(|target| describe(*node, target.target, reported))
            .collect::<Vec<_>>()
    };
    status
        .targets
        .iter()
        .flat_map(describe_node_disks)
        .collect()
}

/// Describes one offline disk. Nodes of earlier versions report no reason.
fn describe(node: NodeId, target: TargetId, reported: &[OfflineDisk]) -> String {
    let Some(OfflineDisk {
        folder: dir,
        is_late: is_opening,
        why: reason,
        ..
    }) = reported.iter().find(|disk| disk.target == target)
    else {
        return format!("{target} of {node}");
    };
    let location = if dir.is_empty() {
        String::new()
    } else {
        format!(" in {dir}")
    };
    format!(
        "{target} of {node}{location} ({}{reason})",
        if *is_opening { "late: " } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::{ClusterMap, Node, Target, plan};

    #[test]
    fn offline_disk_is_reported_with_directory_and_reason() {
        let mut map = ClusterMap::default();
        for id in 1..=14 {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(id), node);
            map.targets.insert(
                TargetId(id),
                Target {
                    node: NodeId(id),
                    weight: 1,
                    state: TargetState::Up,
                },
            );
        }
        map.groups = plan(&map, 4);
        map.nodes
            .entry(NodeId(2))
            .and_modify(|node| node.state = NodeState::Down);
        map.targets.insert(
            TargetId(99),
            Target {
                node: NodeId(1),
                weight: 1,
                state: TargetState::Poisoned,
            },
        );
        let target = |id, healthy| TargetStatus {
            target: TargetId(id),
            healthy,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 1,
            flushes: 0,
        };
        let out = |id, is_opening, reason: &str| {
            vec![OfflineDisk {
                target: TargetId(id),
                folder: format!("/mnt/{id}"),
                is_late: is_opening,
                why: reason.to_owned(),
            }]
        };
        let status = ClusterStatus {
            map: Arc::new(map),
            targets: [
                (NodeId(1), vec![target(1, false), target(99, false)]),
                (NodeId(2), vec![target(2, false)]),
                (NodeId(3), vec![target(3, false)]),
                (NodeId(4), vec![target(4, true)]),
            ]
            .into(),
            disks_out: [
                (NodeId(1), out(1, false, "Permission denied")),
                (NodeId(2), out(2, true, "opening")),
            ]
            .into(),
            ..ClusterStatus::default()
        };
        let reported = [
            "t1 of n1 in /mnt/1 (Permission denied)",
            "t99 of n1",
            "t2 of n2 in /mnt/2 (late: opening)",
            "t3 of n3",
        ];
        assert_eq!(offline_disks(&status), reported);
    }
}

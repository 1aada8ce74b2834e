//! Reports the progress of shard repair.

use crate::jobs::is_paused;
use crate::links::list_processes;
use crate::units::{counted, format_elapsed};
use serde_json::{Value, json};
use std::time::Duration;
use tenfour_metadata_client::api::cluster::{ClusterStatus, RepairProgress};
use tenfour_metadata_client::jobs::JobKind;
use tenfour_placement::NodeState;
use tenfour_types::{NodeId, Scaled};

/// A node's repair is stalled if it has shards left, and has completed none for this long.
const STALL_THRESHOLD: Duration = Duration::from_mins(1);

/// What repair is doing in the cluster as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RepairState {
    Idle,
    /// The disks of a down node stay assigned to their placement groups, so their shards are not
    /// rebuilt until the node is marked out.
    WaitingForNodes,
    Running,
    /// At least one node makes no progress.
    Stalled,
    Paused,
}

impl RepairState {
    fn of(status: &ClusterStatus) -> Self {
        if is_paused(&status.jobs, JobKind::Repair) {
            Self::Paused
        } else if stalled_nodes(status).next().is_some() {
            Self::Stalled
        } else if total_progress(status).shards_left > 0 {
            Self::Running
        } else if down_nodes(status).next().is_some() {
            Self::WaitingForNodes
        } else {
            Self::Idle
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::WaitingForNodes => "waiting",
            Self::Running => "running",
            Self::Stalled => "stalled",
            Self::Paused => "paused",
        }
    }
}

fn down_nodes(status: &ClusterStatus) -> impl Iterator<Item = NodeId> {
    let nodes = status.map.nodes.iter();
    nodes.filter_map(|(id, node)| (node.state == NodeState::Down).then_some(*id))
}

/// Returns the nodes that are up and make no progress, each with the time since it last did.
fn stalled_nodes(status: &ClusterStatus) -> impl Iterator<Item = (NodeId, Duration)> {
    let nodes = status.activity.repair_idle_ms.iter();
    nodes
        .map(|(id, idle_ms)| (*id, Duration::from_millis(*idle_ms)))
        .filter(|(id, idle)| {
            let node = status.map.nodes.get(id);
            *idle > STALL_THRESHOLD.scaled() && node.is_some_and(|node| node.state == NodeState::Up)
        })
}

/// Returns the warning about nodes that make no progress. A paused job has its own warning.
pub(crate) fn describe_stall(status: &ClusterStatus) -> Option<String> {
    if RepairState::of(status) != RepairState::Stalled {
        return None;
    }
    let idle = stalled_nodes(status).map(|(_, idle)| idle).min()?;
    let shards_left: u64 = stalled_nodes(status)
        .filter_map(|(id, _)| Some(status.repair.get(&id)?.shards_left))
        .sum();
    Some(format!(
        "repair has made no progress on {} for {}, with {} left: check for full \
         disks, nodes that are down and a low `tenfour job limit`, and see the nodes' logs",
        list_processes(
            stalled_nodes(status)
                .map(|(id, _)| id.to_string())
                .collect()
        ),
        format_elapsed(idle.as_secs()),
        counted(shards_left, "shard")
    ))
}

/// Sums the repair progress of all nodes.
pub fn total_progress(status: &ClusterStatus) -> RepairProgress {
    let mut total = RepairProgress::default();
    for progress in status.repair.values() {
        total.shards_left += progress.shards_left;
        total.shards_rebuilt += progress.shards_rebuilt;
        total.bytes_rebuilt += progress.bytes_rebuilt;
        total.bytes_read += progress.bytes_read;
        total.bytes_per_second += progress.bytes_per_second;
    }
    total
}

/// Estimates the remaining repair time, which is the time that the slowest node needs at its
/// current rate.
///
/// Returns `None` if repair is paused or stalled, or if shards are left but no node is rebuilding.
/// Also returns `None` until the first shard has been rebuilt, because the average shard size is
/// unknown before that.
pub fn seconds_left(status: &ClusterStatus) -> Option<u64> {
    if matches!(
        RepairState::of(status),
        RepairState::Paused | RepairState::Stalled
    ) {
        return None;
    }
    let total = total_progress(status);
    if total.shards_left == 0 {
        return Some(0);
    }
    let average_shard_bytes = total.bytes_rebuilt.checked_div(total.shards_rebuilt)?;
    let active_nodes = status
        .repair
        .values()
        .filter(|progress| progress.shards_left > 0 && progress.bytes_per_second > 0);
    let average_bytes_per_second = total
        .bytes_per_second
        .checked_div(active_nodes.count() as u64)?;
    let node_seconds_left = |progress: &RepairProgress| {
        // A node that is between repair passes reports no rate. Assume the average rate for it.
        let bytes_per_second = if progress.bytes_per_second > 0 {
            progress.bytes_per_second
        } else {
            average_bytes_per_second
        };
        progress
            .shards_left
            .saturating_mul(average_shard_bytes)
            .checked_div(bytes_per_second)
    };
    status
        .repair
        .values()
        .filter(|progress| progress.shards_left > 0)
        .filter_map(node_seconds_left)
        .max()
}

/// Returns the line for `tenfour status`.
pub fn to_text(status: &ClusterStatus) -> String {
    let total = total_progress(status);
    let repairing_node_count = status
        .repair
        .values()
        .filter(|progress| progress.shards_left > 0)
        .count();
    let to_mib = |bytes: u64| bytes as f64 / (1 << 20) as f64;
    let work_left = format!(
        "{} left on {}",
        counted(total.shards_left, "shard"),
        counted(repairing_node_count, "node")
    );
    let activity_text = match RepairState::of(status) {
        RepairState::Paused => "paused, so the shards left are not counted".to_owned(),
        RepairState::Idle => "nothing to do".to_owned(),
        RepairState::WaitingForNodes => format!(
            "waiting for {} to return or be marked out",
            Vec::from_iter(down_nodes(status).map(|id| id.to_string())).join(", ")
        ),
        RepairState::Stalled => format!(
            "{work_left}, NO progress on {} of them",
            stalled_nodes(status).count()
        ),
        RepairState::Running => format!(
            "{work_left}, {:.1} MiB/s now",
            to_mib(total.bytes_per_second)
        ),
    };
    format!(
        "repair: {activity_text}; rebuilt since the nodes started: {} shards, {:.1} MiB",
        total.shards_rebuilt,
        to_mib(total.bytes_rebuilt)
    )
}

pub fn as_json(status: &ClusterStatus) -> Value {
    let total = total_progress(status);
    json!({
        "state": RepairState::of(status).name(), "seconds_left": seconds_left(status),
        "shards_left": total.shards_left, "shards_rebuilt": total.shards_rebuilt, "bytes_rebuilt": total.bytes_rebuilt,
        "bytes_read": total.bytes_read, "bytes_per_second": total.bytes_per_second,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_placement::Node;

    #[test]
    fn idle_repair_names_the_nodes_that_are_down() {
        let mut status = ClusterStatus::default();
        assert!(to_text(&status).starts_with("repair: nothing to do;"));
        for (id, state) in (1..).zip([NodeState::Up, NodeState::Down, NodeState::Out]) {
            let node = Node {
                endpoints: Vec::new(),
                rack: String::new(),
                state,
            };
            Arc::make_mut(&mut status.map)
                .nodes
                .insert(NodeId(id), node);
        }
        assert!(to_text(&status).starts_with("repair: waiting for n2 to "));
    }

    #[test]
    fn slowest_node_determines_remaining_time() {
        let progress = |shards_left, bytes_per_second| RepairProgress {
            shards_left,
            shards_rebuilt: 10,
            bytes_rebuilt: 10_000,
            bytes_read: 0,
            bytes_per_second,
        };
        let seconds_left_for = |progress_by_node: &[RepairProgress]| {
            let repair_by_node = (1..)
                .map(NodeId)
                .zip(progress_by_node.iter().copied())
                .collect();
            seconds_left(&ClusterStatus {
                repair: repair_by_node,
                ..ClusterStatus::default()
            })
        };
        assert_eq!(seconds_left_for(&[]), Some(0));
        assert_eq!(
            seconds_left_for(&[progress(100, 1000), progress(100, 500), progress(0, 0)]),
            Some(200)
        );
        assert_eq!(
            seconds_left_for(&[progress(100, 1000), progress(300, 0)]),
            Some(300),
            "an idle node is assumed to have the average rate"
        );
        assert_eq!(
            seconds_left_for(&[progress(100, 0)]),
            None,
            "no node is rebuilding"
        );
        let progress_before_first_shard = RepairProgress {
            shards_rebuilt: 0,
            bytes_rebuilt: 0,
            ..progress(100, 1000)
        };
        assert_eq!(seconds_left_for(&[progress_before_first_shard]), None);
    }
}

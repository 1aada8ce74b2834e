//! The cluster's feature level, which is the version of the commands and protocols that its
//! processes may use. The leader of group 0 (the cluster configuration group) raises it once all
//! processes support a newer level.
//!
//! To learn the supported levels, the leader queries the metadata replicas, and reads the
//! heartbeats of the storage nodes. A node that is down blocks the raise, since it may return with
//! its old release. A node that is marked out (permanently failed) does not.
//!
//! Other clients, typically gateways, send their highest supported level when they connect. The
//! leader sees all gateways, because each gateway connects to every replica in turn.
//!
//! Once the level is raised, an older process that connects gets a version error instead of
//! responses that it might not understand.

use crate::raft_types::Replica;
use crate::server::ReplicaCore;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{ClusterCommand, LevelStatus};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::{Level, NodeId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The level is raised automatically once no older process has been seen for this long. Every
/// gateway connects to the leader at least once within this period.
const AUTO_RAISE_DELAY: Duration = Duration::from_secs(60);

/// The feature levels that other processes support, as known to this replica.
#[derive(Default)]
pub(super) struct FeatureLevels {
    /// The cluster's level, as applied on this replica.
    cluster_level: AtomicU16,
    node_levels: Mutex<BTreeMap<NodeId, Level>>,
    /// Number of open connections from older clients, which support only a lower feature level than
    /// this process does.
    older_client_count: AtomicUsize,
    /// Descriptions of the processes that prevent raising the level. `None` until this replica has
    /// become the leader and checked all processes.
    blocker_descriptions: Mutex<Option<Vec<String>>>,
}

impl FeatureLevels {
    pub(super) fn status(&self, cluster_level: Level) -> LevelStatus {
        let max_supported = Level::process_max();
        let not_checked_yet_message = || {
            vec![
                "the metadata leader has not finished checking versions: try again shortly"
                    .to_owned(),
            ]
        };
        let blocker_descriptions = if cluster_level >= max_supported {
            Vec::new()
        } else {
            self.blocker_descriptions
                .lock()
                .clone()
                .unwrap_or_else(not_checked_yet_message)
        };
        LevelStatus {
            level: cluster_level,
            max_supported,
            lagging_processes: blocker_descriptions,
        }
    }

    pub(super) fn advance_cluster_level(&self, level: Level) {
        self.cluster_level.fetch_max(level.0, Ordering::Relaxed);
    }

    /// Returns an error message if a process whose highest supported level is `max_level` is too
    /// old for the cluster.
    pub(super) fn error_if_too_old(&self, max_level: Level) -> Option<String> {
        let cluster_level = Level(self.cluster_level.load(Ordering::Relaxed));
        (max_level < cluster_level).then(|| {
            format!(
                "this process supports only feature level {max_level}, but the cluster is at level \
                 {cluster_level}: run a newer version of tenfour"
            )
        })
    }

    pub(super) fn set_node_level(&self, node: NodeId, level: Level) {
        self.node_levels.lock().insert(node, level);
    }
}

/// Counts a connection in `older_client_count` until dropped, if the client runs an older release.
pub(super) struct OlderClientGuard(Option<Arc<ReplicaCore>>);

impl OlderClientGuard {
    pub(super) fn new(core: &Arc<ReplicaCore>, client_max_level: Level) -> Self {
        let guarded_core = (client_max_level < Level::process_max()).then(|| Arc::clone(core));
        if let Some(core) = &guarded_core {
            core.cluster_state
                .feature_levels
                .older_client_count
                .fetch_add(1, Ordering::Relaxed);
        }
        Self(guarded_core)
    }
}

impl Drop for OlderClientGuard {
    fn drop(&mut self) {
        if let Some(core) = &self.0 {
            core.cluster_state
                .feature_levels
                .older_client_count
                .fetch_sub(1, Ordering::Relaxed);
        }
    }
}

pub(super) async fn monitor_feature_levels(core: Arc<ReplicaCore>) {
    let mut last_blocked_at = Instant::now();
    let mut ticker = tokio::time::interval(POLL_INTERVAL.scaled());
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let Ok(view) = core.cluster_state.local_view() else {
            continue;
        };
        core.cluster_state
            .feature_levels
            .advance_cluster_level(view.overview.feature_level);
        if !core.is_leader(0) {
            last_blocked_at = Instant::now();
            core.cluster_state.feature_levels.node_levels.lock().clear();
            *core
                .cluster_state
                .feature_levels
                .blocker_descriptions
                .lock() = None;
            continue;
        }
        if view.overview.cluster_id.is_none() || view.overview.feature_level >= Level::process_max()
        {
            continue;
        }
        let membership = core.cluster_group().membership();
        let levels_by_replica = fetch_replica_levels(&core, membership.nodes()).await;
        let older_client_count = core
            .cluster_state
            .feature_levels
            .older_client_count
            .load(Ordering::Relaxed);
        let blockers = describe_upgrade_blockers(
            &view.map,
            &core.cluster_state.feature_levels.node_levels.lock(),
            &levels_by_replica,
            older_client_count,
        );
        if !blockers.is_empty() {
            last_blocked_at = Instant::now();
        }
        *core
            .cluster_state
            .feature_levels
            .blocker_descriptions
            .lock() = Some(blockers);
        if last_blocked_at.elapsed() >= AUTO_RAISE_DELAY.scaled() {
            raise_level(&core).await;
        }
    }
}

async fn raise_level(core: &ReplicaCore) {
    let level = Level::process_max();
    let command = ClusterCommand::RaiseLevel { level };
    if core.try_commit(command).await {
        tracing::info!(%level, "raised the cluster feature level: all processes support the new level");
    }
}

/// Returns each replica's highest supported feature level, or `None` for those that do not respond.
async fn fetch_replica_levels(
    core: &ReplicaCore,
    members: impl Iterator<Item = (&u64, &Replica)>,
) -> BTreeMap<u64, Option<Level>> {
    let mut levels_by_replica = BTreeMap::from([(core.id, Some(Level::process_max()))]);
    for (id, replica) in members.filter(|(id, _)| **id != core.id) {
        let max_level = match core.peer_links.control_link(*id, replica) {
            Ok(link) => link
                .get_or_connect()
                .await
                .ok()
                .map(|connection| connection.max_feature_level),
            Err(_) => None,
        };
        levels_by_replica.insert(*id, max_level);
    }
    levels_by_replica
}

/// Returns the highest feature level that all replicas of a new cluster support, or `None` if one
/// of them does not respond.
pub(super) async fn fetch_highest_common_level(
    core: &ReplicaCore,
    members: &BTreeMap<u64, Replica>,
) -> Option<Level> {
    let levels_by_replica = fetch_replica_levels(core, members.iter()).await;
    let all_levels: Option<Vec<Level>> = levels_by_replica.into_values().collect();
    all_levels.and_then(|levels| levels.into_iter().min())
}

/// Describes the processes that prevent raising the cluster to the newest level.
fn describe_upgrade_blockers(
    map: &ClusterMap,
    node_levels: &BTreeMap<NodeId, Level>,
    levels_by_replica: &BTreeMap<u64, Option<Level>>,
    older_client_count: usize,
) -> Vec<String> {
    let max_supported = Level::process_max();
    let describe_blocker = |process_name: String, max_level: Option<Level>| match max_level {
        Some(level) if level >= max_supported => None,
        Some(level) => Some(format!(
            "{process_name} supports only feature level {level}"
        )),
        None => Some(format!("{process_name} has not reported its feature level")),
    };
    let replica_blockers = levels_by_replica
        .iter()
        .filter_map(|(replica_id, max_level)| {
            describe_blocker(format!("metadata replica {replica_id}"), *max_level)
        });
    let member_nodes = map
        .nodes
        .iter()
        .filter(|(_, node)| node.state != NodeState::Out);
    let node_blockers = member_nodes.filter_map(|(node_id, _)| {
        describe_blocker(
            format!("node {}", node_id.0),
            node_levels.get(node_id).copied(),
        )
    });
    let client_blocker = (older_client_count > 0).then(|| {
        format!(
            "{older_client_count} connections from gateways or commands running an older version"
        )
    });
    replica_blockers
        .chain(node_blockers)
        .chain(client_blocker)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::Node;

    #[test]
    fn upgrade_is_blocked_by_old_processes_except_out_nodes() {
        let make_node = |state| Node {
            endpoints: Vec::new(),
            rack: "r".to_owned(),
            state,
        };
        let node_states = [NodeState::Up, NodeState::Down, NodeState::Out];
        let nodes = (1..).map(NodeId).zip(node_states.map(make_node)).collect();
        let map = ClusterMap {
            nodes,
            ..ClusterMap::default()
        };
        let old_level = Level::FIRST;
        let new_level = Level::NEWEST;
        let levels_by_replica =
            BTreeMap::from([(1, Some(new_level)), (2, Some(old_level)), (4, None)]);
        let node_levels = BTreeMap::from([(NodeId(1), old_level)]);
        let blockers = describe_upgrade_blockers(&map, &node_levels, &levels_by_replica, 2);
        assert_eq!(blockers.len(), 5, "{blockers:?}");
        assert_eq!(
            blockers[0],
            "metadata replica 2 supports only feature level 1"
        );
        assert_eq!(blockers[3], "node 2 has not reported its feature level");
        let node_levels = BTreeMap::from([(NodeId(1), new_level), (NodeId(2), new_level)]);
        assert!(
            describe_upgrade_blockers(
                &map,
                &node_levels,
                &BTreeMap::from([(1, Some(new_level))]),
                0
            )
            .is_empty()
        );
    }
}

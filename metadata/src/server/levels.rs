//! The cluster's level: the leader of group 0 raises it when everybody speaks a newer one.
//!
//! Everybody: the replicas, which it asks; the nodes in the map that are not out, by their heartbeats; and whoever else is connected
//! to this replica, gateways above all, which come to every replica in turn. A node that is down is waited for: it may come back as it was.
//! Who comes later with an older version is told so, instead of an answer that it might not understand.

use crate::raft_types::Replica;
use crate::server::Core;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{ClusterCommand, ClusterEnvelope, LevelStatus};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::{Level, NodeId, Scaled};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Nobody older has been connected for so long before the level is raised unasked: every gateway comes by in less.
const QUIET_FOR: Duration = Duration::from_secs(60);

/// Who speaks what, as far as this replica has heard.
#[derive(Default)]
pub(super) struct Levels {
    /// The cluster's, as far as this replica has applied it.
    cluster: AtomicU16,
    nodes: Mutex<BTreeMap<NodeId, Level>>,
    /// Connections of clients that speak less than this process.
    older_clients: AtomicUsize,
    /// Who keeps the cluster from the newest level, once this replica has looked as the leader.
    behind: Mutex<Option<Vec<String>>>,
}

impl Levels {
    pub(super) fn status(&self, level: Level) -> LevelStatus {
        let newest = Level::of_process();
        let looks =
            || vec!["who leads the metadata has only begun to look: ask again in a moment".to_owned()];
        let behind =
            if level >= newest { Vec::new() } else { self.behind.lock().clone().unwrap_or_else(looks) };
        LevelStatus { level, newest, behind }
    }

    pub(super) fn applied(&self, level: Level) {
        self.cluster.fetch_max(level.0, Ordering::Relaxed);
    }

    /// What is said to somebody who does not speak the cluster's level.
    pub(super) fn refusal(&self, speaks: Level) -> Option<String> {
        let cluster = Level(self.cluster.load(Ordering::Relaxed));
        (speaks < cluster).then(|| {
            format!("this process speaks level {speaks}, and the cluster is at level {cluster}: start a newer version of tenfour")
        })
    }

    pub(super) fn node_speaks(&self, node: NodeId, level: Level) {
        self.nodes.lock().insert(node, level);
    }
}

/// A client's connection while it stands.
pub(super) struct Connected(Option<Arc<Core>>);

impl Connected {
    pub(super) fn new(core: &Arc<Core>, speaks: Level) -> Self {
        let older = (speaks < Level::of_process()).then(|| Arc::clone(core));
        if let Some(core) = &older {
            core.cluster.levels.older_clients.fetch_add(1, Ordering::Relaxed);
        }
        Self(older)
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        if let Some(core) = &self.0 {
            core.cluster.levels.older_clients.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

pub(super) async fn run(core: Arc<Core>) {
    let mut quiet_since = Instant::now();
    let mut ticks = tokio::time::interval(LOOK_EVERY.scaled());
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Ok(view) = core.cluster.local() else { continue };
        core.cluster.levels.applied(view.overview.level);
        if !core.leads(0) {
            quiet_since = Instant::now();
            core.cluster.levels.nodes.lock().clear();
            *core.cluster.levels.behind.lock() = None;
            continue;
        }
        if view.overview.cluster.is_none() || view.overview.level >= Level::of_process() {
            continue;
        }
        let membership = core.cluster_group().raft.metrics().borrow().membership_config.membership().clone();
        let replicas = replicas_speak(&core, membership.nodes()).await;
        let older_clients = core.cluster.levels.older_clients.load(Ordering::Relaxed);
        let behind = behind(&view.map, &core.cluster.levels.nodes.lock(), &replicas, older_clients);
        if !behind.is_empty() {
            quiet_since = Instant::now();
        }
        *core.cluster.levels.behind.lock() = Some(behind);
        if quiet_since.elapsed() >= QUIET_FOR.scaled() {
            raise(&core).await;
        }
    }
}

async fn raise(core: &Core) {
    let level = Level::of_process();
    let command = ClusterCommand::RaiseLevel { level };
    let Ok(envelope) = postcard::to_stdvec(&ClusterEnvelope { id: None, command }) else { return };
    if core.cluster_group().commit_here(Bytes::from(envelope)).await.is_ok() {
        tracing::info!(%level, "all processes speak a newer level: the cluster is raised to it");
    }
}

/// What these replicas speak; nothing of those that do not answer.
async fn replicas_speak(
    core: &Core,
    members: impl Iterator<Item = (&u64, &Replica)>,
) -> BTreeMap<u64, Option<Level>> {
    let mut replicas = BTreeMap::from([(core.id, Some(Level::of_process()))]);
    for (id, replica) in members.filter(|(id, _)| **id != core.id) {
        let speaks = match core.links.link(*id, replica) {
            Ok(link) => link.pipe().await.ok().map(|pipe| pipe.speaks),
            Err(_) => None,
        };
        replicas.insert(*id, speaks);
    }
    replicas
}

/// The lowest level of a new cluster's replicas; `None` if one of them does not respond.
pub(super) async fn lowest_of(core: &Core, plan: &BTreeMap<u64, Replica>) -> Option<Level> {
    let speak = replicas_speak(core, plan.iter()).await;
    let all: Option<Vec<Level>> = speak.into_values().collect();
    all.and_then(|levels| levels.into_iter().min())
}

/// Who keeps the cluster from the newest level, in words.
fn behind(
    map: &ClusterMap,
    nodes: &BTreeMap<NodeId, Level>,
    replicas: &BTreeMap<u64, Option<Level>>,
    older_clients: usize,
) -> Vec<String> {
    let newest = Level::of_process();
    let told = |who: String, speaks: Option<Level>| match speaks {
        Some(level) if level >= newest => None,
        Some(level) => Some(format!("{who} speaks level {level}")),
        None => Some(format!("{who} has not been heard")),
    };
    let replicas = replicas.iter().filter_map(|(id, speaks)| told(format!("metadata replica {id}"), *speaks));
    let here = map.nodes.iter().filter(|(_, node)| node.state != NodeState::Out);
    let nodes = here.filter_map(|(id, _)| told(format!("node {}", id.0), nodes.get(id).copied()));
    let clients = (older_clients > 0)
        .then(|| format!("{older_clients} connections of gateways or commands of an older version"));
    replicas.chain(nodes).chain(clients).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::Node;

    #[test]
    fn everybody_is_waited_for_but_who_was_taken_out() {
        let node = |state| Node { endpoints: Vec::new(), rack: "r".to_owned(), state };
        let states = [NodeState::Up, NodeState::Down, NodeState::Out];
        let nodes = (1..).map(NodeId).zip(states.map(node)).collect();
        let map = ClusterMap { nodes, ..ClusterMap::default() };
        let (old, new) = (Level::FIRST, Level::NEWEST);
        let replicas = BTreeMap::from([(1, Some(new)), (2, Some(old)), (4, None)]);
        let heard = BTreeMap::from([(NodeId(1), old)]);
        let told = behind(&map, &heard, &replicas, 2);
        assert_eq!(told.len(), 5, "{told:?}");
        assert_eq!(told[0], "metadata replica 2 speaks level 1");
        assert_eq!(told[3], "node 2 has not been heard");
        let heard = BTreeMap::from([(NodeId(1), new), (NodeId(2), new)]);
        assert!(behind(&map, &heard, &BTreeMap::from([(1, Some(new))]), 0).is_empty());
    }
}

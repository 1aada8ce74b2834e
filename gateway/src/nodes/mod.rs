//! The storage nodes as this gateway sees them: one connection each, kept up in the background, its staging credits, and who is
//! absent, late or full right now.
//!
//! What the map says and what is seen here are different things: a node that the map calls up is still absent for this gateway
//! while there is no connection. Nothing here decides where a shard belongs.

mod credits;
mod dormancy;
mod fill;
mod inbox;
mod link;
mod outstanding;
mod path;
mod peer;
mod recheck;
mod rejections;
mod wait_queue;

pub(crate) use credits::Credit;
pub(crate) use fill::DiskFill;
pub(crate) use inbox::Inbox;
pub(crate) use link::{FetchResponse, Link, NodeError, StoreResponse, Stored};
pub(crate) use rejections::RejectReason;

use crate::latency::LatencyTracker;
use arc_swap::ArcSwap;
use credits::Credits;
use dormancy::ALWAYS_CONNECTED_MAX;
use parking_lot::{Mutex, RwLock};
use peer::Peer;
use rejections::RecentRejections;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::Metadata;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Domain;
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::shard_service::{ShardError, ShardRef};
use tenfour_types::{ClusterId, Epoch, NodeId, Scaled, ShardIndex, StripeRow, TargetId};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;

/// How often the map is looked at for nodes that came or went, and late nodes are asked how they are.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// In a large cluster requests share what was seen of its nodes, for so long: each would lock a thousand connections otherwise.
const VIEW_CACHE_TTL: Duration = Duration::from_millis(5);
/// Who reads waits so long for nodes that rest to be connected, and then does without those that are not.
const WAKE_TIMEOUT: Duration = Duration::from_millis(250);
const WAKE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A connection stands after so long, with its slots, or is given up.
const CONNECT_DEADLINE: Duration = Duration::from_secs(3);

pub(crate) struct NodesConfig {
    pub(crate) cluster: ClusterId,
    pub(crate) down_after: Duration,
    /// How often a node that is reached by less than its best endpoint is tried at the better ones.
    pub(crate) upgrade_interval: Duration,
    pub(crate) stores: LatencyTracker,
    pub(crate) fetches: LatencyTracker,
}

/// Who answers, at one moment.
#[derive(Clone, Default)]
pub(crate) struct HealthView(Arc<HealthSnapshot>);

/// All in order of their ids.
#[derive(Default)]
struct HealthSnapshot {
    connected: Vec<NodeId>,
    /// Those of which nothing at all was heard for longer than a hedge takes.
    late: Vec<NodeId>,
    /// Targets of which nothing was heard for so long, whatever their nodes say.
    late_targets: Vec<TargetId>,
    /// Nodes that are late or have such targets.
    slow_nodes: usize,
}

impl HealthView {
    /// Whether a target of a node is worth asking first. When more nodes are slow than a stripe can lose, and more than a third, it is not
    /// they who are.
    pub(crate) fn is_ready(&self, node: NodeId, target: TargetId) -> bool {
        let snapshot: &HealthSnapshot = &self.0;
        let is_late = snapshot.late.binary_search(&node).is_ok()
            || snapshot.late_targets.binary_search(&target).is_ok();
        let slow_max = PARITY_SHARDS.max(snapshot.connected.len() / 3);
        self.is_connected(node) && (!is_late || snapshot.slow_nodes > slow_max)
    }

    /// So many nodes, by their numbers from 0 on.
    #[cfg(test)]
    pub(crate) fn all_connected(nodes: u32) -> Self {
        Self(Arc::new(HealthSnapshot {
            connected: (0..nodes).map(NodeId).collect(),
            ..HealthSnapshot::default()
        }))
    }

    /// Whether it may answer, after a while.
    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.0.connected.binary_search(&node).is_ok()
    }
}

/// The registry. A clone is the same one.
#[derive(Clone)]
pub(crate) struct Nodes {
    shared: Arc<Shared>,
}

pub(crate) struct Shared {
    config: NodesConfig,
    /// Of several links to a node, other gateways begin with others.
    link_offset: usize,
    domain: Domain,
    credits: Arc<Credits>,
    peers: RwLock<HashMap<NodeId, Arc<Peer>>>,
    /// Of these, how many rest.
    dormant: Arc<AtomicUsize>,
    /// What was seen last for who writes, and for who reads.
    cached_views: [Mutex<Option<(Instant, HealthView)>>; 2],
    rejections: RecentRejections,
    fill: ArcSwap<DiskFill>,
    disk_full: Notify,
    suspects: mpsc::Sender<recheck::Suspect>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Shared {
    fn new(config: NodesConfig, domain: Domain, suspects: mpsc::Sender<recheck::Suspect>) -> Self {
        Self {
            config,
            link_offset: usize::from(rand::random::<u16>()),
            domain,
            credits: Arc::new(Credits::default()),
            peers: RwLock::default(),
            dormant: Arc::default(),
            cached_views: Default::default(),
            rejections: RecentRejections::default(),
            fill: ArcSwap::default(),
            disk_full: Notify::new(),
            suspects,
            tasks: Mutex::default(),
        }
    }
}

impl Nodes {
    pub(crate) fn start(config: NodesConfig, domain: Domain, metadata: Metadata) -> Self {
        let (suspects, suspects_receiver) = mpsc::channel(recheck::SUSPECTS_MAX);
        let shared = Arc::new(Shared::new(config, domain, suspects));
        let nodes = Self { shared };
        nodes.apply_map(&metadata.map());
        let tasks = [
            tokio::spawn(monitor(nodes.clone(), metadata.clone())),
            tokio::spawn(fill::watch(nodes.clone(), metadata)),
            tokio::spawn(recheck::run(nodes.clone(), suspects_receiver)),
        ];
        nodes.shared.tasks.lock().extend(tasks);
        nodes
    }

    /// Waits until every node that the map calls up is connected, but not for ever.
    pub(crate) async fn wait_for_connections(&self, max_wait: Duration) {
        let deadline = Instant::now() + max_wait;
        while self.ready_count() < self.shared.peers.read().values().filter(|peer| peer.is_expected()).count()
            && Instant::now() < deadline
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn ready_count(&self) -> usize {
        let down_after: Duration = self.shared.config.down_after;
        let is_responsive = |peer: &&Arc<Peer>| match peer.link() {
            Some(link) => !link.late(down_after, true).node,
            None => peer.dormancy().is_dormant() && !peer.dormancy().is_late(down_after),
        };
        self.shared.peers.read().values().filter(is_responsive).count()
    }

    /// Has the nodes connected that a stripe's shards are read from, if some rest, and waits for them, but not for long.
    pub(crate) async fn wake_holders(&self, map: &ClusterMap, row: &StripeRow) {
        let dormant = self.start_waking(map, row);
        let until = Instant::now() + WAKE_TIMEOUT.scaled();
        while dormant.iter().any(|peer| peer.dormancy().is_dormant()) && Instant::now() < until {
            tokio::time::sleep(WAKE_POLL_INTERVAL).await;
        }
    }

    /// The same without a wait: whether none of them rests.
    pub(crate) fn are_holders_awake(&self, map: &ClusterMap, row: &StripeRow) -> bool {
        self.start_waking(map, row).is_empty()
    }

    fn start_waking(&self, map: &ClusterMap, row: &StripeRow) -> Vec<Arc<Peer>> {
        if self.shared.dormant.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }
        let holders = ShardIndex::all().filter_map(|index| map.holders(row, index).next());
        let dormant: Vec<Arc<Peer>> = {
            let peers = self.shared.peers.read();
            let found = holders.filter_map(|target| peers.get(&map.node_of(target)?));
            found.filter(|peer| peer.dormancy().is_dormant()).cloned().collect()
        };
        dormant.iter().for_each(|peer| peer.dormancy().wake());
        dormant
    }

    /// The connection to a node, if there is one. A node that rests is connected for whoever asks again.
    pub(crate) fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        let peers = self.shared.peers.read();
        let peer: &Arc<Peer> = peers.get(&node)?;
        let link: Option<Arc<Link>> = peer.link();
        if link.is_none() {
            peer.dormancy().wake();
        }
        link
    }

    /// Who may be written to now. Who owes an answer and was silent for longer than two hedge delays is late.
    pub(crate) fn view(&self) -> HealthView {
        let late_after: Duration = 2 * self.store_hedge_delay().max(self.fetch_hedge_delay());
        self.cached_view(0, || self.compute_view(late_after, true))
    }

    /// The same in the middle of a fan-out, when those that are well have answered: half a delay of silence tells.
    pub(crate) fn view_while_writing(&self) -> HealthView {
        self.compute_view(self.store_hedge_delay() / 2, true)
    }

    /// Who may be read from now.
    pub(crate) fn view_for_reading(&self) -> HealthView {
        self.cached_view(1, || self.compute_view(2 * self.fetch_hedge_delay(), false))
    }

    fn cached_view(&self, slot: usize, compute: impl FnOnce() -> HealthView) -> HealthView {
        if self.shared.peers.read().len() <= ALWAYS_CONNECTED_MAX {
            return compute();
        }
        // Who comes meanwhile waits for what this one sees.
        let mut snapshot = self.shared.cached_views[slot].lock();
        match &*snapshot {
            Some((since, view)) if since.elapsed() < VIEW_CACHE_TTL => view.clone(),
            _ => snapshot.insert((Instant::now(), compute())).1.clone(),
        }
    }

    /// A node that is taken for down is late in any case, until it answers.
    fn compute_view(&self, late_after: Duration, stores: bool) -> HealthView {
        let late_after = late_after.min(self.shared.config.down_after);
        let mut view = HealthSnapshot::default();
        for (node, peer) in self.shared.peers.read().iter() {
            let Some(link) = peer.link() else {
                if peer.dormancy().is_dormant() {
                    let is_late: bool = peer.dormancy().is_late(late_after);
                    view.connected.push(*node);
                    view.late.extend(is_late.then_some(*node));
                    view.slow_nodes += usize::from(is_late);
                }
                continue;
            };
            let late = link.late(late_after, stores);
            view.connected.push(*node);
            view.slow_nodes += usize::from(late.node || !late.targets.is_empty());
            view.late.extend(late.node.then_some(*node));
            view.late_targets.extend(late.targets);
        }
        view.connected.sort_unstable();
        view.late.sort_unstable();
        view.late_targets.sort_unstable();
        HealthView(Arc::new(view))
    }

    pub(crate) fn credits(&self) -> &Arc<Credits> {
        &self.shared.credits
    }

    /// After so long a store is overdue.
    pub(crate) fn store_hedge_delay(&self) -> Duration {
        self.shared.config.stores.hedge_delay()
    }

    /// After so long a fetch is overdue.
    pub(crate) fn fetch_hedge_delay(&self) -> Duration {
        self.shared.config.fetches.hedge_delay()
    }

    /// The target refused a shard.
    pub(crate) fn record_rejection(&self, target: TargetId, error: ShardError) {
        self.shared.rejections.record(target, error);
        if error == ShardError::TargetFull {
            self.shared.disk_full.notify_one();
        }
    }

    /// A shard came damaged: its node, which need not know, is to verify its copy.
    pub(crate) fn recheck(&self, node: NodeId, shard: ShardRef) {
        // An error: enough others wait.
        let _ = self.shared.suspects.try_send((node, shard));
    }

    /// The targets that refused a shard a moment ago, and why.
    pub(crate) fn rejecting_targets(&self) -> BTreeMap<TargetId, RejectReason> {
        self.shared.rejections.current()
    }

    /// How full the targets are.
    pub(crate) fn fill(&self) -> Arc<DiskFill> {
        self.shared.fill.load_full()
    }

    /// Ends all connections.
    pub(crate) async fn stop(&self) {
        for task in std::mem::take(&mut *self.shared.tasks.lock()) {
            task.abort();
        }
        let peers: Vec<_> = self.shared.peers.write().drain().map(|(_, peer)| peer).collect();
        for peer in peers {
            if let Some(link) = peer.abandon(&self.shared.credits) {
                link.connection().close().await;
            }
        }
    }

    /// Begins connections to nodes that came, ends those to nodes that went.
    fn apply_map(&self, map: &ClusterMap) {
        let mut peers = self.shared.peers.write();
        let may_go_dormant: bool = map.nodes.len() > ALWAYS_CONNECTED_MAX;
        for (id, node) in &map.nodes {
            match peers.get(id) {
                Some(peer) => peer.update(node),
                None => {
                    peers.insert(*id, Peer::start(*id, node, &self.shared, may_go_dormant));
                }
            }
        }
        peers.retain(|id, peer| {
            let is_in_map = map.nodes.contains_key(id);
            if !is_in_map {
                peer.abandon(&self.shared.credits);
            }
            is_in_map
        });
    }
}

/// Follows the map, and asks nodes that are late how they are: who answers is ready again, but for the targets that do not.
async fn monitor(nodes: Nodes, metadata: Metadata) {
    let mut known: Option<Epoch> = None;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let map = metadata.map();
        if known != Some(map.epoch) {
            known = Some(map.epoch);
            nodes.apply_map(&map);
        }
        for link in nodes.view().0.late.iter().filter_map(|node| nodes.link(*node)) {
            link.probe();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_nodes_are_avoided_unless_too_many_are_late() {
        let avoids = |nodes: u32, late: u32| {
            let snapshot = HealthSnapshot {
                connected: (0..nodes).map(NodeId).collect(),
                late: (0..late).map(NodeId).collect(),
                slow_nodes: late as usize,
                ..HealthSnapshot::default()
            };
            let view = HealthView(Arc::new(snapshot));
            !view.is_ready(NodeId(0), TargetId(0))
        };
        assert!(avoids(14, 4) && !avoids(14, 5));
        assert!(avoids(60, 20) && !avoids(60, 21));
    }
}

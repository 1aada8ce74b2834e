//! This gateway's view of the storage nodes. Maintains one connection (`Link`) per node in the
//! background, and tracks which nodes are disconnected, late or full. Shard placement is not
//! decided here.
//!
//! Terms:
//!
//! - A *store* is a shard write, and a *fetch* is a shard read.
//! - A node or disk is *late* if its responses are overdue.
//! - A *credit* is the right to write to a staging slot.
//! - A *dormant* node is connected only on demand. Unused nodes are dormant in a large cluster.
//!
//! This view is independent of the cluster map. The gateway treats a node as unavailable if it is
//! neither connected nor dormant, even if the map shows it as up.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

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
pub(crate) mod reserve;
mod slots;
mod slow_disks;
mod wait_queue;

pub(crate) use credits::Credit;
pub(crate) use fill::DiskFillLevels;
pub(crate) use inbox::Inbox;
pub(crate) use link::{
    DeliveryResponse, FetchManyResponse, FetchResponse, Link, NodeError, StoreAck, StoreResponse,
};
pub(crate) use rejections::RejectReason;

use crate::latency::LatencyTracker;
use arc_swap::ArcSwap;
use credits::CreditPool;
use dormancy::ALWAYS_CONNECTED_NODES_MAX;
use parking_lot::{Mutex, RwLock};
use peer::Peer;
use rejections::RecentRejections;
use slow_disks::{Direction, SlowDisks};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::Metadata;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Domain;
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::shard_service::{ShardError, ShardRef};
use tenfour_types::{ClusterId, DiskId, Epoch, NodeId, Scaled, ShardIndex, StripeRow};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;

/// Interval between checks of the cluster map for added or removed nodes. Late nodes are probed at
/// the same interval.
const MONITOR_INTERVAL: Duration = Duration::from_millis(200);
/// How long requests share a cached health view in a large cluster. Without the cache, each request
/// would lock every connection, of which there may be a thousand.
const VIEW_CACHE_TTL: Duration = Duration::from_millis(5);
/// How long a node must have been unresponsive before stripes get narrower to avoid it.
const NARROWING_DELAY: Duration = Duration::from_secs(1);
/// How long a read waits for dormant nodes to connect before it proceeds without them.
const WAKE_TIMEOUT: Duration = Duration::from_millis(250);
const WAKE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Time limit for establishing a connection, and for receiving the node's staging slots.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct NodesConfig {
    pub(crate) cluster_id: ClusterId,
    pub(crate) node_down_timeout: Duration,
    /// How often the gateway retries a node's preferred endpoints while it is connected over a
    /// fallback endpoint.
    pub(crate) endpoint_upgrade_interval: Duration,
    pub(crate) store_latency: LatencyTracker,
    pub(crate) fetch_latency: LatencyTracker,
    pub(crate) delivery_latency: LatencyTracker,
}

/// A snapshot of which nodes and disks are responsive.
#[derive(Clone, Default)]
pub(crate) struct HealthView(Arc<HealthSnapshot>);

/// All lists are sorted by id.
#[derive(Default)]
struct HealthSnapshot {
    connected_or_dormant_nodes: Vec<NodeId>,
    /// Nodes whose responses are overdue.
    late_nodes: Vec<NodeId>,
    /// Disks that are persistently slow or whose responses are overdue, even if their nodes respond
    /// to other requests.
    late_disks: Vec<DiskId>,
    /// Number of nodes that are late or have late disks.
    slow_node_count: usize,
}

impl HealthView {
    /// Whether the disk's node is connected or dormant, and neither the node nor the disk is late.
    ///
    /// Lateness is ignored if too many nodes are slow, because the cause is then probably this
    /// gateway or the network. Too many means more than `PARITY_SHARDS`, and also more than a third
    /// of the connected nodes.
    pub(crate) fn is_ready(&self, node: NodeId, disk: DiskId) -> bool {
        let snapshot: &HealthSnapshot = &self.0;
        let is_late = snapshot.late_nodes.binary_search(&node).is_ok()
            || snapshot.late_disks.binary_search(&disk).is_ok();
        let max_slow_node_count = PARITY_SHARDS.max(snapshot.connected_or_dormant_nodes.len() / 3);
        self.is_connected_or_dormant(node)
            && (!is_late || snapshot.slow_node_count > max_slow_node_count)
    }

    /// Returns a view in which nodes `0..node_count` are connected.
    #[cfg(test)]
    pub(crate) fn all_connected(node_count: u32) -> Self {
        Self(Arc::new(HealthSnapshot {
            connected_or_dormant_nodes: (0..node_count).map(NodeId).collect(),
            ..HealthSnapshot::default()
        }))
    }

    /// Whether the node is connected or dormant, even if it is late.
    pub(crate) fn is_connected_or_dormant(&self, node: NodeId) -> bool {
        self.0
            .connected_or_dormant_nodes
            .binary_search(&node)
            .is_ok()
    }
}

/// The registry of node connections. Clones share state.
#[derive(Clone)]
pub(crate) struct NodeRegistry {
    state: Arc<NodesState>,
}

pub(crate) struct NodesState {
    config: NodesConfig,
    /// Random offset into a node's list of endpoints for one transport. It makes different gateways
    /// prefer different NICs of the node.
    endpoint_offset: usize,
    domain: Domain,
    credit_pool: Arc<CreditPool>,
    peers: RwLock<HashMap<NodeId, Arc<Peer>>>,
    /// Number of dormant or waking nodes.
    dormant_node_count: Arc<AtomicUsize>,
    /// The cached health views for writes (index 0), reads (1) and shapes (2), each with the time
    /// at which it was computed.
    cached_views: [Mutex<Option<(Instant, HealthView)>>; 3],
    is_probing_links: AtomicBool,
    slow_disks: SlowDisks,
    rejections: RecentRejections,
    disk_fill_levels: ArcSwap<DiskFillLevels>,
    disk_full_notify: Notify,
    recheck_sender: mpsc::Sender<recheck::SuspectShard>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl NodesState {
    fn new(
        config: NodesConfig,
        domain: Domain,
        recheck_sender: mpsc::Sender<recheck::SuspectShard>,
    ) -> Self {
        Self {
            config,
            endpoint_offset: usize::from(rand::random::<u16>()),
            domain,
            credit_pool: Arc::new(CreditPool::default()),
            peers: RwLock::default(),
            dormant_node_count: Arc::default(),
            cached_views: Default::default(),
            is_probing_links: AtomicBool::new(false),
            slow_disks: SlowDisks::default(),
            rejections: RecentRejections::default(),
            disk_fill_levels: ArcSwap::default(),
            disk_full_notify: Notify::new(),
            recheck_sender,
            tasks: Mutex::default(),
        }
    }
}

impl NodeRegistry {
    pub(crate) fn start(config: NodesConfig, domain: Domain, metadata: Metadata) -> Self {
        let (recheck_sender, recheck_receiver) = mpsc::channel(recheck::SUSPECT_SHARDS_MAX);
        let registry_state = Arc::new(NodesState::new(config, domain, recheck_sender));
        let registry = Self {
            state: registry_state,
        };
        registry.apply_map(&metadata.map());
        let tasks = [
            tokio::spawn(monitor_nodes(registry.clone(), metadata.clone())),
            tokio::spawn(fill::refresh_fill_levels_periodically(
                registry.clone(),
                metadata,
            )),
            tokio::spawn(recheck::recheck_suspect_shards(
                registry.clone(),
                recheck_receiver,
            )),
        ];
        registry.state.tasks.lock().extend(tasks);
        registry
    }

    /// Waits until the number of responsive nodes reaches the number that the cluster map shows as
    /// up. Gives up after `max_wait`.
    pub(crate) async fn wait_for_connections(&self, max_wait: Duration) {
        let deadline = Instant::now() + max_wait;
        while self.responsive_node_count()
            < self
                .state
                .peers
                .read()
                .values()
                .filter(|peer| peer.is_up_in_map())
                .count()
            && Instant::now() < deadline
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn responsive_node_count(&self) -> usize {
        let down_timeout: Duration = self.state.config.node_down_timeout;
        let is_responsive = |peer: &&Arc<Peer>| match peer.link() {
            Some(link) => !link.lateness(down_timeout, true).is_node_late,
            None => {
                peer.dormancy().is_dormant_or_waking()
                    && !peer.dormancy().is_slow_to_connect(down_timeout)
            }
        };
        self.state
            .peers
            .read()
            .values()
            .filter(is_responsive)
            .count()
    }

    /// Starts connecting to the dormant nodes that hold a stripe's shards, and waits up to
    /// `WAKE_TIMEOUT` for the connections.
    pub(crate) async fn wake_stripe_nodes(&self, map: &ClusterMap, stripe_row: &StripeRow) {
        let dormant_peers = self.start_waking(map, stripe_row);
        let deadline = Instant::now() + WAKE_TIMEOUT.scaled();
        while dormant_peers
            .iter()
            .any(|peer| peer.dormancy().is_dormant_or_waking())
            && Instant::now() < deadline
        {
            tokio::time::sleep(WAKE_POLL_INTERVAL).await;
        }
    }

    /// Like `wake_stripe_nodes`, but does not wait. Returns `true` if none of the stripe's nodes
    /// needed waking.
    pub(crate) fn try_wake_stripe_nodes(&self, map: &ClusterMap, stripe_row: &StripeRow) -> bool {
        self.start_waking(map, stripe_row).is_empty()
    }

    fn start_waking(&self, map: &ClusterMap, stripe_row: &StripeRow) -> Vec<Arc<Peer>> {
        if self.state.dormant_node_count.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }
        let shard_disks =
            ShardIndex::all().filter_map(|index| map.shard_locations(stripe_row, index).next());
        let dormant_peers: Vec<Arc<Peer>> = {
            let peers = self.state.peers.read();
            let shard_peers = shard_disks.filter_map(|disk| peers.get(&map.node_of(disk)?));
            shard_peers
                .filter(|peer| peer.dormancy().is_dormant_or_waking())
                .cloned()
                .collect()
        };
        dormant_peers.iter().for_each(|peer| peer.dormancy().wake());
        dormant_peers
    }

    /// Returns the connection to a node, if any. A dormant node is woken, so that a later call may
    /// succeed.
    pub(crate) fn link_or_wake(&self, node: NodeId) -> Option<Arc<Link>> {
        let peers = self.state.peers.read();
        let peer: &Arc<Peer> = peers.get(&node)?;
        let link: Option<Arc<Link>> = peer.link();
        if link.is_none() {
            peer.dormancy().wake();
        }
        link
    }

    /// Like `link_or_wake`, but if the node is dormant, waits for the connection attempt to finish.
    pub(crate) async fn wait_for_link(&self, node: NodeId) -> Option<Arc<Link>> {
        let peer: Arc<Peer> = Arc::clone(self.state.peers.read().get(&node)?);
        // Allow time for three steps: timing out on an unresponsive endpoint, connecting to the
        // next endpoint, and receiving the node's staging slots.
        let deadline = Instant::now() + 3 * CONNECT_TIMEOUT.scaled();
        while peer.dormancy().is_dormant_or_waking() && Instant::now() < deadline {
            peer.dormancy().wake();
            tokio::time::sleep(WAKE_POLL_INTERVAL).await;
        }
        peer.link()
    }

    /// Returns the health view for writes. A node counts as late if it has a request outstanding
    /// and has been silent for twice the hedge delay. The hedge delay is the time after which an
    /// unanswered request is also sent to another node.
    pub(crate) fn view_for_writing(&self) -> HealthView {
        let late_threshold: Duration = 2 * self.store_hedge_delay().max(self.fetch_hedge_delay());
        self.get_or_compute_view(0, || self.compute_view(late_threshold, true))
    }

    /// Returns the health view for choosing a substitute disk when a shard write fails or is
    /// overdue. By that time, healthy nodes have acknowledged their shards of the stripe. A node
    /// therefore counts as late after only half the hedge delay.
    pub(crate) fn view_for_substitutes(&self) -> HealthView {
        self.compute_view(self.store_hedge_delay() / 2, true)
    }

    /// Returns the health view for choosing a stripe's shape. A brief delay does not count, because
    /// a narrow stripe has to be rewritten later.
    pub(crate) fn view_for_shapes(&self) -> HealthView {
        let late_threshold = NARROWING_DELAY.scaled().max(2 * self.store_hedge_delay());
        self.get_or_compute_view(2, || self.compute_view(late_threshold, true))
    }

    /// Starts probing each connection with large messages. The nodes must support feature level 5.
    pub(crate) fn start_probing_links(&self) {
        self.state.is_probing_links.store(true, Ordering::Relaxed);
    }

    /// Returns the nodes to which connecting fails, or whose connection has stalled.
    pub(crate) fn unreachable_nodes(&self) -> BTreeSet<NodeId> {
        let is_unreachable = |peer: &Peer| {
            !peer.dormancy().is_dormant_or_waking() && (peer.is_stalled() || peer.link().is_none())
        };
        let peers = self.state.peers.read();
        let unreachable_peers = peers.iter().filter(|(_, peer)| is_unreachable(peer));
        unreachable_peers.map(|(node, _)| *node).collect()
    }

    /// Returns the health view for reads.
    pub(crate) fn view_for_reading(&self) -> HealthView {
        self.get_or_compute_view(1, || self.compute_view(2 * self.fetch_hedge_delay(), false))
    }

    fn get_or_compute_view(
        &self,
        cache_index: usize,
        compute_view: impl FnOnce() -> HealthView,
    ) -> HealthView {
        if self.state.peers.read().len() <= ALWAYS_CONNECTED_NODES_MAX {
            return compute_view();
        }
        // Hold the lock while computing, so that concurrent callers share the result.
        let mut cached_view = self.state.cached_views[cache_index].lock();
        match &*cached_view {
            Some((computed_at, view)) if computed_at.elapsed() < VIEW_CACHE_TTL => view.clone(),
            _ => cached_view
                .insert((Instant::now(), compute_view()))
                .1
                .clone(),
        }
    }

    /// Computes a health view in which a node or disk counts as late once it has not responded for
    /// `late_threshold`. The threshold is capped at `node_down_timeout`, so that a node that is
    /// considered down always counts as late.
    fn compute_view(&self, late_threshold: Duration, include_stores: bool) -> HealthView {
        let late_threshold = late_threshold.min(self.state.config.node_down_timeout);
        let mut snapshot = HealthSnapshot::default();
        for (node, peer) in self.state.peers.read().iter() {
            let Some(link) = peer.link() else {
                if peer.dormancy().is_dormant_or_waking() {
                    let is_late: bool = peer.dormancy().is_slow_to_connect(late_threshold);
                    snapshot.connected_or_dormant_nodes.push(*node);
                    snapshot.late_nodes.extend(is_late.then_some(*node));
                    snapshot.slow_node_count += usize::from(is_late);
                }
                continue;
            };
            // A read may still need a stalled node, but a write would only wait for it.
            if include_stores && peer.is_stalled() {
                continue;
            }
            let lateness = link.lateness(late_threshold, include_stores);
            snapshot.connected_or_dormant_nodes.push(*node);
            snapshot.slow_node_count +=
                usize::from(lateness.is_node_late || !lateness.late_disks.is_empty());
            snapshot
                .late_nodes
                .extend(lateness.is_node_late.then_some(*node));
            snapshot.late_disks.extend(lateness.late_disks);
        }
        let direction = if include_stores {
            Direction::Store
        } else {
            Direction::Fetch
        };
        let slow_disks = self.state.slow_disks.avoided_disks(direction);
        snapshot.late_disks.extend(slow_disks);
        snapshot.connected_or_dormant_nodes.sort_unstable();
        snapshot.late_nodes.sort_unstable();
        snapshot.late_disks.sort_unstable();
        HealthView(Arc::new(snapshot))
    }

    pub(crate) fn credit_pool(&self) -> &Arc<CreditPool> {
        &self.state.credit_pool
    }

    /// Time after which a store is overdue.
    pub(crate) fn store_hedge_delay(&self) -> Duration {
        self.state.config.store_latency.hedge_delay()
    }

    /// Time after which a fetch is overdue.
    pub(crate) fn fetch_hedge_delay(&self) -> Duration {
        self.state.config.fetch_latency.hedge_delay()
    }

    /// Time without progress after which a delivery is overdue. A delivery is a node's write
    /// directly into a client's memory.
    pub(crate) fn delivery_hedge_delay(&self) -> Duration {
        self.state.config.delivery_latency.hedge_delay()
    }

    pub(crate) fn record_rejection(&self, disk: DiskId, error: ShardError) {
        self.state
            .rejections
            .record_if_persistent(disk, error, reserve::current_access());
        if error == ShardError::DiskFull {
            self.state.disk_full_notify.notify_one();
        }
    }

    /// Asks a node to verify a stored shard that reached this gateway damaged, since the node may
    /// be unaware of the damage.
    pub(crate) fn request_recheck(&self, node: NodeId, shard: ShardRef) {
        // Drop the request if the recheck queue is full.
        let _ = self.state.recheck_sender.try_send((node, shard));
    }

    /// Returns the disks that recently rejected a shard that had at least this task's access to the
    /// reserve, with the reasons.
    pub(crate) fn rejecting_disks(&self) -> BTreeMap<DiskId, RejectReason> {
        self.state
            .rejections
            .recent_rejections(reserve::current_access())
    }

    pub(crate) fn disk_fill_levels(&self) -> Arc<DiskFillLevels> {
        self.state.disk_fill_levels.load_full()
    }

    /// Stops the background tasks and closes all connections.
    pub(crate) async fn stop(&self) {
        for task in std::mem::take(&mut *self.state.tasks.lock()) {
            task.abort();
        }
        let peers: Vec<_> = self
            .state
            .peers
            .write()
            .drain()
            .map(|(_, peer)| peer)
            .collect();
        for peer in peers {
            if let Some(link) = peer.shut_down(&self.state.credit_pool) {
                link.connection().close().await;
            }
        }
    }

    /// Starts a `Peer` for each node that is new in the map, and shuts down the peers of removed
    /// nodes.
    fn apply_map(&self, map: &ClusterMap) {
        let mut peers = self.state.peers.write();
        let allows_dormancy: bool = map.nodes.len() > ALWAYS_CONNECTED_NODES_MAX;
        for (node_id, node) in &map.nodes {
            match peers.get(node_id) {
                Some(peer) => peer.update_map_entry(node),
                None => {
                    peers.insert(
                        *node_id,
                        Peer::start(*node_id, node, &self.state, allows_dormancy),
                    );
                }
            }
        }
        peers.retain(|node_id, peer| {
            let is_in_map = map.nodes.contains_key(node_id);
            if !is_in_map {
                peer.shut_down(&self.state.credit_pool);
            }
            is_in_map
        });
    }
}

/// Applies changes to the cluster map, and probes late nodes. A node that responds to a probe is no
/// longer late, but its unresponsive disks still are.
async fn monitor_nodes(registry: NodeRegistry, metadata: Metadata) {
    let mut applied_epoch: Option<Epoch> = None;
    let mut poll_timer = tokio::time::interval(MONITOR_INTERVAL);
    poll_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        poll_timer.tick().await;
        registry
            .state
            .slow_disks
            .refresh(tokio::time::Instant::now());
        let map = metadata.map();
        if applied_epoch != Some(map.epoch) {
            applied_epoch = Some(map.epoch);
            registry.apply_map(&map);
        }
        for link in registry
            .view_for_writing()
            .0
            .late_nodes
            .iter()
            .filter_map(|node| registry.link_or_wake(*node))
        {
            link.send_probe();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_nodes_are_avoided_unless_too_many_are_late() {
        let avoids_late_node = |node_count: u32, late_node_count: u32| {
            let snapshot = HealthSnapshot {
                connected_or_dormant_nodes: (0..node_count).map(NodeId).collect(),
                late_nodes: (0..late_node_count).map(NodeId).collect(),
                slow_node_count: late_node_count as usize,
                ..HealthSnapshot::default()
            };
            let view = HealthView(Arc::new(snapshot));
            !view.is_ready(NodeId(0), DiskId(0))
        };
        assert!(avoids_late_node(14, 4) && !avoids_late_node(14, 5));
        assert!(avoids_late_node(60, 20) && !avoids_late_node(60, 21));
    }
}

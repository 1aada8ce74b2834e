//! A `Peer` keeps one storage node connected for as long as the node is in the cluster map. It
//! connects, dispatches responses and reconnects.
//!
//! In a large cluster, an unused node is *dormant*, which means that it stays disconnected until a
//! request needs it ([`Dormancy`]).

use super::dormancy::{ALWAYS_CONNECTED_NODES_MAX, Dormancy, IDLE_TIMEOUT};
use super::link::{Link, ResponseLatency};
use super::path::{EndpointSelector, NodeConnection};
use super::slow_disks::Direction;
use super::{NodesState, credits::CreditPool};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_placement::{Node, NodeState};
use tenfour_rdma::{Domain, Endpoint, Received};
use tenfour_types::Scaled;
use tenfour_types::backoff::{Backoff, jitter};
use tenfour_types::limits::STAGING_SLOTS_PER_PEER;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::shard_service::{FromNode, Hello};
use tenfour_types::{NodeId, Wire};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// In a large cluster, a starting gateway spreads its connection attempts over this period. A node
/// that a request needs is connected immediately.
const INITIAL_CONNECT_SPREAD: Duration = Duration::from_secs(10);
/// Interval at which a dormant peer's task checks that the gateway still exists.
const DORMANT_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// Initial and maximum delay of the exponential reconnect backoff.
const RECONNECT_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(640));
/// Poll interval and timeout for draining a replaced connection, that is, for waiting until its
/// outstanding requests finish.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks that a connection still responds. It is also the time that a node has to
/// respond to a probe.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum interval between attempts to get more staging slots, as a multiple of
/// `PeerContext::upgrade_interval`.
const SLOT_REQUEST_BACKOFF_MAX: u64 = 16;

/// Interval between probes of a connection with a large message. It grows by this much for every
/// `NODES_PER_ECHO_INTERVAL` nodes, so that a gateway's probes have a constant cost.
const ECHO_INTERVAL: Duration = Duration::from_secs(2);
const NODES_PER_ECHO_INTERVAL: usize = 64;
/// A connection is stalled once a probe has got no response, and nothing else has arrived, in this
/// many consecutive checks. One check is not enough, because the gateway may have been paused.
const SILENT_CHECKS_MAX: u32 = 3;

pub(super) struct Peer {
    node_id: NodeId,
    map_entry: Mutex<Node>,
    link: Mutex<Option<Arc<Link>>>,
    /// Set when a connection stalls, and cleared only by a successful probe. A new connection alone
    /// proves little, because its handshake also works on a path that drops large packets.
    is_stalled: AtomicBool,
    dormancy: Arc<Dormancy>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Peer {
    /// Starts the task that keeps the node connected. If `starts_dormant` is set, the node is
    /// connected on first use or after a random delay, whichever comes first.
    pub(super) fn start(
        node_id: NodeId,
        map_entry: &Node,
        nodes_state: &Arc<NodesState>,
        starts_dormant: bool,
    ) -> Arc<Self> {
        let peer = Arc::new(Self {
            node_id,
            map_entry: Mutex::new(map_entry.clone()),
            link: Mutex::new(None),
            is_stalled: AtomicBool::new(false),
            dormancy: Arc::new(Dormancy::new(&nodes_state.dormant_node_count)),
            task: Mutex::new(None),
        });
        if starts_dormant {
            peer.try_make_dormant(&nodes_state.credit_pool);
        }
        let task = tokio::spawn(keep_connected(peer.clone(), Arc::downgrade(nodes_state)));
        *peer.task.lock() = Some(task);
        peer
    }

    pub(super) fn link(&self) -> Option<Arc<Link>> {
        self.link.lock().clone()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    pub(super) fn dormancy(&self) -> &Dormancy {
        &self.dormancy
    }

    /// Makes the peer dormant. Returns `false`, and leaves it awake, if a request is waiting for
    /// the node's staging slots.
    fn try_make_dormant(&self, credit_pool: &CreditPool) -> bool {
        self.dormancy.mark_dormant();
        let is_dormant: bool = credit_pool.set_dormant(self.node_id, &self.dormancy);
        if !is_dormant {
            self.dormancy.mark_awake();
        }
        is_dormant
    }

    fn endpoints(&self) -> Vec<String> {
        self.map_entry.lock().endpoints.clone()
    }

    pub(super) fn is_up_in_map(&self) -> bool {
        self.map_entry.lock().state == NodeState::Up
    }

    pub(super) fn update_map_entry(&self, new_entry: &Node) {
        let mut current_entry = self.map_entry.lock();
        if *current_entry != *new_entry {
            current_entry.clone_from(new_entry);
        }
    }

    /// Stops the peer and fails its requests. Returns its connection, if any, for the caller to
    /// close.
    pub(super) fn shut_down(&self, credit_pool: &Arc<CreditPool>) -> Option<Arc<Link>> {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
        if self.dormancy.mark_awake() {
            credit_pool.handle_wake_failure(self.node_id);
        }
        let link = self.link.lock().take()?;
        credit_pool.handle_connection_closed(&link);
        link.fail_all_requests();
        Some(link)
    }
}

/// A copy of the parts of `NodesState` that a peer's task needs. Between connections, the task
/// holds only a weak reference to `NodesState`, so the task ends once the gateway has been dropped.
struct PeerContext {
    domain: Domain,
    credit_pool: Arc<CreditPool>,
    hello: Hello,
    endpoint_offset: usize,
    upgrade_interval: Duration,
    node_down_timeout: Duration,
}

impl PeerContext {
    fn new(peer: &Peer, nodes_state: &Weak<NodesState>) -> Option<Self> {
        let nodes_state = nodes_state.upgrade()?;
        Some(Self {
            domain: nodes_state.domain.clone(),
            credit_pool: nodes_state.credit_pool.clone(),
            hello: Hello {
                cluster: nodes_state.config.cluster_id,
                node: peer.node_id,
                will_store: true,
            },
            endpoint_offset: nodes_state.endpoint_offset + peer.node_id.0 as usize,
            upgrade_interval: nodes_state.config.endpoint_upgrade_interval,
            node_down_timeout: nodes_state.config.node_down_timeout,
        })
    }
}

async fn keep_connected(peer: Arc<Peer>, nodes_state: Weak<NodesState>) {
    let mut backoff = Backoff::new(RECONNECT_BACKOFF_RANGE.0, RECONNECT_BACKOFF_RANGE.1);
    let Some(context) = PeerContext::new(&peer, &nodes_state) else {
        return;
    };
    let mut selector = EndpointSelector::new(
        peer.node_id,
        context.endpoint_offset,
        context.upgrade_interval,
    );
    drop(context);
    // Even a dormant node is connected once, after a random delay. This reveals whether it is
    // reachable before a request needs it.
    let _ = timeout(
        jitter(INITIAL_CONNECT_SPREAD, rand::random()).scaled(),
        peer.dormancy.wait_until_woken(),
    )
    .await;
    peer.dormancy.wake();
    loop {
        while timeout(DORMANT_POLL_INTERVAL, peer.dormancy.wait_until_woken())
            .await
            .is_err()
            && nodes_state.strong_count() > 0
        {}
        let Some(context) = PeerContext::new(&peer, &nodes_state) else {
            return;
        };
        match selector
            .connect(&peer.endpoints(), &context.domain, &context.hello)
            .await
        {
            Ok(node_connection) => {
                backoff.reset();
                let mut next_connection = Some(node_connection);
                while let Some(node_connection) = next_connection {
                    next_connection = serve_connection(
                        &peer,
                        &context,
                        &nodes_state,
                        &mut selector,
                        node_connection,
                    )
                    .await;
                }
            }
            Err(error) => {
                tracing::debug!(
                    node = %peer.node_id,
                    reason = error.to_string(),
                    "failed to connect to the node"
                );
                if peer.dormancy.mark_awake() {
                    context.credit_pool.handle_wake_failure(peer.node_id);
                }
            }
        }
        drop(context);
        if !peer.dormancy.is_dormant_or_waking() {
            sleep(backoff.next_delay(rand::random())).await;
        }
    }
}

/// Serves a connection until it breaks, stays unused for too long, or is replaced. Returns the
/// replacement connection, if any.
async fn serve_connection(
    peer: &Peer,
    context: &PeerContext,
    nodes_state: &Weak<NodesState>,
    selector: &mut EndpointSelector,
    node_connection: NodeConnection,
) -> Option<NodeConnection> {
    let endpoint = node_connection.endpoint().clone();
    let connected_at = node_connection.connected_at();
    let slot_count = node_connection.staging_slots.len();
    let link = Arc::new(Link::new(
        peer.node_id,
        node_connection.connection,
        slot_count,
    ));
    *peer.link.lock() = Some(link.clone());
    context
        .credit_pool
        .handle_connection_opened(link.clone(), &node_connection.staging_slots);
    peer.dormancy.mark_awake();
    let mut receive_loop = Box::pin(receive_messages(
        link.clone(),
        context.credit_pool.clone(),
        nodes_state.clone(),
    ));
    let close_reason = tokio::select! {
        reason = &mut receive_loop => reason,
        reason = probe_with_large_messages(peer, context, nodes_state, &link) => reason,
        replacement = wait_for_better_connection(peer, context, selector, &link, (&endpoint, slot_count)) => {
            // Requests in flight complete on the old connection, and new ones use the new
            // connection.
            tokio::spawn(drain_and_close(link, receive_loop, context.node_down_timeout));
            return Some(replacement);
        }
        () = make_dormant_when_unused(peer, context, nodes_state, &link) => {
            peer.link.lock().take();
            tokio::spawn(drain_and_close(link, receive_loop, context.node_down_timeout));
            return None;
        }
    };
    peer.link.lock().take();
    context.credit_pool.handle_connection_closed(&link);
    // A fault of the RDMA network breaks the connections to all nodes at once. Count the node as
    // waking, so that requests wait for its fallback instead of finding no nodes.
    let error = link.connection().error();
    if selector.suspect_path(&endpoint, error, &peer.endpoints(), &context.domain)
        && peer.try_make_dormant(&context.credit_pool)
    {
        peer.dormancy.wake();
    }
    link.fail_all_requests();
    tracing::info!(node = %peer.node_id, reason = close_reason, "connection to the node closed");
    selector.record_disconnect(
        &endpoint,
        connected_at,
        &close_reason,
        &peer.endpoints(),
        &context.domain,
    );
    link.connection().close().await;
    None
}

/// Waits until a better connection has been opened, and returns it. A connection is better if it:
///
/// - uses a preferred endpoint,
/// - uses another network path after this connection has stopped responding, or
/// - has more staging slots.
///
/// A node grants slots only when a connection is opened, and other gateways may have held most of
/// its slots at that time. Reconnecting may therefore yield more slots. Because that is not
/// guaranteed, these attempts back off.
async fn wait_for_better_connection(
    peer: &Peer,
    context: &PeerContext,
    selector: &mut EndpointSelector,
    link: &Link,
    (current_endpoint, slot_count): (&Endpoint, usize),
) -> NodeConnection {
    let mut poll_count = 0_u64;
    let mut next_poll_at = Instant::now() + context.upgrade_interval;
    // Keep this future across iterations. It needs two consecutive checks to detect an unresponsive
    // node, so recreating it at every poll would lose its progress.
    let mut unresponsive_future =
        Box::pin(wait_until_unresponsive(link, context.node_down_timeout));
    loop {
        let advertised_endpoints = peer.endpoints();
        let has_alternatives = !selector
            .same_provider_alternatives(current_endpoint, &advertised_endpoints, &context.domain)
            .is_empty();
        tokio::select! {
            () = sleep_until(next_poll_at) => {}
            () = &mut unresponsive_future, if has_alternatives => {
                unresponsive_future.set(wait_until_unresponsive(link, context.node_down_timeout));
                if let Some(replacement) = selector.try_fail_over(current_endpoint, &advertised_endpoints, &context.domain, &context.hello).await {
                    return replacement;
                }
                continue;
            }
        }
        poll_count += 1;
        next_poll_at = Instant::now() + context.upgrade_interval;
        let advertised_endpoints = peer.endpoints();
        if selector.can_upgrade(current_endpoint, &advertised_endpoints, &context.domain)
            && let Some(replacement) = selector
                .try_upgrade(
                    current_endpoint,
                    &advertised_endpoints,
                    &context.domain,
                    &context.hello,
                )
                .await
        {
            return replacement;
        }
        if slot_count < usize::from(STAGING_SLOTS_PER_PEER)
            && context.credit_pool.slot_count(peer.node_id) == slot_count
            && should_request_slots(poll_count)
            && let Some(replacement) = EndpointSelector::connect_with_more_slots(
                current_endpoint,
                slot_count,
                &context.domain,
                &context.hello,
            )
            .await
        {
            return replacement;
        }
    }
}

/// Keeps `Peer::is_stalled` up to date. Returns only when the gateway has been dropped.
async fn probe_with_large_messages(
    peer: &Peer,
    context: &PeerContext,
    nodes_state: &Weak<NodesState>,
    link: &Link,
) -> String {
    let check_interval = context.node_down_timeout / SILENT_CHECKS_MAX;
    loop {
        let Some((is_probing, node_count)) = nodes_state.upgrade().map(|state| {
            let is_probing = state.is_probing_links.load(Ordering::Relaxed);
            (is_probing, state.peers.read().len())
        }) else {
            return "the gateway is shutting down".to_owned();
        };
        if is_probing {
            // Loans need the same feature level as probes.
            let kept_count = kept_slot_count(node_count);
            context
                .credit_pool
                .update_slots(link, |slots, _| slots.enable_loans(kept_count));
            let mut echo = std::pin::pin!(link.echo());
            let mut silent_check_count = 0;
            let has_succeeded = loop {
                match timeout(check_interval, &mut echo).await {
                    Ok(has_succeeded) => break has_succeeded,
                    Err(_) if link.is_silent(check_interval / 2) => silent_check_count += 1,
                    Err(_) => silent_check_count = 0,
                }
                if silent_check_count == SILENT_CHECKS_MAX {
                    peer.is_stalled.store(true, Ordering::Relaxed);
                }
            };
            peer.is_stalled.fetch_and(!has_succeeded, Ordering::Relaxed);
        }
        let interval_count = node_count.div_ceil(NODES_PER_ECHO_INTERVAL).max(1);
        sleep(ECHO_INTERVAL.scaled() * interval_count as u32).await;
    }
}

/// Resolves once the link has been unused for `IDLE_TIMEOUT`, and makes the peer dormant. Never
/// resolves in a cluster that is small enough to keep all nodes connected.
async fn make_dormant_when_unused(
    peer: &Peer,
    context: &PeerContext,
    nodes_state: &Weak<NodesState>,
    link: &Link,
) {
    loop {
        sleep(IDLE_TIMEOUT / 10).await;
        let node_count: usize = nodes_state
            .upgrade()
            .map_or(0, |nodes_state| nodes_state.peers.read().len());
        if node_count > ALWAYS_CONNECTED_NODES_MAX
            && link.is_unused_for(IDLE_TIMEOUT)
            && peer.try_make_dormant(&context.credit_pool)
        {
            return;
        }
    }
}

/// Returns how many slots a connection keeps when it borrows the others: those that a stripe needs
/// on one node, and one for a substitute.
fn kept_slot_count(node_count: usize) -> usize {
    TOTAL_SHARDS.div_ceil(node_count.max(1)) + 1
}

/// Whether to request more staging slots at the poll numbered `poll_number`, counting from 1. The
/// gap between requests doubles until it reaches `SLOT_REQUEST_BACKOFF_MAX` polls.
fn should_request_slots(poll_number: u64) -> bool {
    poll_number.is_power_of_two() || poll_number.is_multiple_of(SLOT_REQUEST_BACKOFF_MAX)
}

/// Returns once the node has been silent for `node_down_timeout` and has not responded to a probe.
async fn wait_until_unresponsive(link: &Link, node_down_timeout: Duration) {
    loop {
        sleep(LIVENESS_POLL_INTERVAL.scaled()).await;
        if link.is_silent(node_down_timeout) {
            // Probe first, so that a hung disk is not mistaken for a dead connection.
            link.send_probe();
            sleep(LIVENESS_POLL_INTERVAL.scaled()).await;
            if link.is_silent(node_down_timeout) {
                return;
            }
        }
    }
}

/// Waits for the outstanding requests of a replaced or unused connection, and closes the
/// connection. Stops waiting if the node stops responding, or after `DRAIN_TIMEOUT`.
async fn drain_and_close(
    link: Arc<Link>,
    receive_loop: impl Future<Output = String>,
    node_down_timeout: Duration,
) {
    let drain_future = async {
        // A writer may have acquired a credit just before the connection was replaced. Give it time
        // to use that credit.
        sleep(DRAIN_POLL_INTERVAL).await;
        while !link.is_idle() && !link.is_silent(node_down_timeout) {
            link.send_probe();
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = receive_loop => {}
        () = drain_future => {}
        () = sleep(DRAIN_TIMEOUT.scaled()) => {}
    }
    link.fail_all_requests();
    link.connection().close().await;
}

/// Dispatches the node's messages until the connection ends or the node violates the protocol.
/// Returns the reason.
async fn receive_messages(
    link: Arc<Link>,
    credit_pool: Arc<CreditPool>,
    nodes_state: Weak<NodesState>,
) -> String {
    loop {
        let message = match link.connection().recv().await {
            Ok(Received::Message(message)) => message,
            Ok(Received::Immediate { .. }) => {
                return "protocol error: unexpected immediate data from the node".to_owned();
            }
            Err(error) => return error.to_string(),
        };
        let latency = match FromNode::from_bytes(&message) {
            Ok(FromNode::Stored {
                slot_index,
                result,
                next_grant: next_slot_address,
            }) => {
                let latency = link.complete_store(slot_index, result);
                credit_pool.release_slot(&link, slot_index, next_slot_address);
                latency
            }
            Ok(
                message @ (FromNode::Fetched { request_id, .. }
                | FromNode::FetchedMany { request_id, .. }
                | FromNode::Verified { request_id, .. }
                | FromNode::Status { request_id, .. }
                | FromNode::Copies { request_id, .. }
                | FromNode::DirectReadSupport { request_id, .. }
                | FromNode::Echo { request_id, .. }
                | FromNode::Topology { request_id, .. }),
            ) => link.complete_request(request_id, message),
            Ok(FromNode::Delivered { request_id, result }) => {
                link.complete_delivery(request_id, result)
            }
            Ok(FromNode::SlotsLent { slots: lent_slots }) => {
                credit_pool.update_slots(&link, |slots, _| slots.on_lent(lent_slots));
                ResponseLatency::Other
            }
            Ok(FromNode::RecallSlots { share_bytes }) => {
                credit_pool.update_slots(&link, |slots, has_waiters| {
                    slots.on_recall(share_bytes, has_waiters);
                });
                ResponseLatency::Other
            }
            Ok(FromNode::Slots { .. }) => {
                return "protocol error: the node sent its list of staging slots twice".to_owned();
            }
            Err(error) => return error.to_string(),
        };
        let Some(nodes_state) = nodes_state.upgrade() else {
            return "the gateway is shutting down".to_owned();
        };
        match latency {
            ResponseLatency::Store(disk, elapsed) => {
                nodes_state
                    .slow_disks
                    .record(Direction::Store, disk, elapsed, Instant::now());
                nodes_state.config.store_latency.record_latency(elapsed);
            }
            ResponseLatency::Fetch(disk, elapsed) => {
                if let Some(disk) = disk {
                    nodes_state
                        .slow_disks
                        .record(Direction::Fetch, disk, elapsed, Instant::now());
                }
                nodes_state.config.fetch_latency.record_latency(elapsed);
            }
            ResponseLatency::Delivery(elapsed) => {
                nodes_state.config.delivery_latency.record_latency(elapsed);
            }
            ResponseLatency::Other => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::LatencyTracker;
    use crate::nodes::NodesConfig;
    use bytes::Bytes;
    use std::sync::atomic::Ordering;
    use tenfour_rdma::{ClusterKey, DomainConfig, Provider, Remote};
    use tenfour_types::{ClusterId, Epoch};
    use tokio::sync::mpsc;

    fn domain(name: &str, key: &ClusterKey) -> Domain {
        Domain::open(DomainConfig::new(Provider::Tcp, name, key.clone(), 1 << 20)).unwrap()
    }

    /// Starts a mock node that grants two staging slots on each connection.
    async fn start_mock_node(key: &ClusterKey) -> Node {
        let domain = domain("node", key);
        let mut listener = domain
            .listen(&"tcp:127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let endpoints = vec![listener.local_endpoint().to_string()];
        tokio::spawn(async move {
            let _domain = domain;
            let mut connections = Vec::new();
            while let Ok(incoming) = listener.accept().await {
                let hello = incoming.private_data().to_vec();
                let connection = incoming.accept(hello).await.unwrap();
                let slots = vec![
                    Remote {
                        address: 0,
                        bytes: 1,
                        key: 1
                    };
                    2
                ];
                let message = FromNode::Slots {
                    slots,
                    epoch: Epoch(1),
                }
                .to_bytes();
                drop(connection.post_send(Bytes::from(message)).await.unwrap());
                connections.push(connection);
            }
        });
        Node {
            endpoints,
            rack: String::new(),
            state: NodeState::Up,
        }
    }

    /// Starts a TCP listener that closes every connection at once.
    async fn start_non_node_listener() -> Node {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoints = vec![format!("tcp:{}", listener.local_addr().unwrap())];
        tokio::spawn(async move { while listener.accept().await.map(drop).is_ok() {} });
        Node {
            endpoints,
            rack: String::new(),
            state: NodeState::Up,
        }
    }

    #[tokio::test]
    async fn dormant_node_connects_on_demand() {
        let key = ClusterKey::generate();
        let new_tracker = || LatencyTracker::new(Duration::from_millis(75), Duration::from_secs(1));
        let config = NodesConfig {
            cluster_id: ClusterId([1; 16]),
            endpoint_upgrade_interval: Duration::from_secs(3600),
            node_down_timeout: Duration::from_secs(3),
            store_latency: new_tracker(),
            fetch_latency: new_tracker(),
            delivery_latency: new_tracker(),
        };
        let nodes_state = Arc::new(NodesState::new(
            config,
            domain("gateway", &key),
            mpsc::channel(1).0,
        ));
        let dormant_node_count = || nodes_state.dormant_node_count.load(Ordering::Relaxed);
        let reachable_peer =
            Peer::start(NodeId(1), &start_mock_node(&key).await, &nodes_state, true);
        let unreachable_peer = Peer::start(
            NodeId(2),
            &start_non_node_listener().await,
            &nodes_state,
            true,
        );
        assert_eq!(
            (
                dormant_node_count(),
                reachable_peer.link().is_none(),
                unreachable_peer.link().is_none()
            ),
            (2, true, true)
        );

        let credits = nodes_state
            .credit_pool
            .acquire_all(&[NodeId(1), NodeId(1)], 0)
            .await;
        assert_eq!(
            (
                credits.map(|slots| slots.len()),
                reachable_peer.link().is_some()
            ),
            (Ok(2), true)
        );
        assert!(
            nodes_state
                .credit_pool
                .acquire_all(&[NodeId(2)], 0)
                .await
                .is_err(),
            "an unreachable node must grant no slots"
        );
        assert!(unreachable_peer.link().is_none());
        while dormant_node_count() > 0 {
            sleep(Duration::from_millis(1)).await;
        }

        assert!(reachable_peer.try_make_dormant(&nodes_state.credit_pool));
        reachable_peer.shut_down(&nodes_state.credit_pool).unwrap();
        assert!(
            nodes_state
                .credit_pool
                .acquire_all(&[NodeId(1)], 0)
                .await
                .is_err(),
            "a peer that was shut down must grant no slots"
        );
    }

    #[test]
    fn slot_requests_back_off_but_never_stop() {
        let polls_with_request: Vec<u64> = (1..=64)
            .filter(|poll_count| should_request_slots(*poll_count))
            .collect();
        assert_eq!(polls_with_request, [1, 2, 4, 8, 16, 32, 48, 64]);
    }
}

//! The client's connections to storage nodes. They are used for direct reads, in which the nodes
//! write chunks of an object straight to the client. The connections belong to one gateway session.
//!
//! The client connects to a node the first time the gateway assigns a chunk to that node. If
//! connecting fails, the gateway reads that node's chunks and relays them to the client. The client
//! retries the connection with exponential backoff. It does the same after an RDMA connection has
//! broken, which may connect again and still carry no data.

use std::collections::HashMap;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tenfour_rdma::{ConnectOptions, Connection, Domain, Endpoint, PathHealth};
use tenfour_types::direct::{DirectReadOffer, NodeAdmission};
use tenfour_types::{NodeId, Scaled as _, Wire as _};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Timeout for connecting to one endpoint of a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a read waits for a connection attempt. After that, the read lets the gateway relay the
/// node's chunks. A read does not wait at all if the previous attempt failed.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(1);
/// Initial and maximum delay before another attempt to connect to a node.
const INITIAL_AND_MAX_BACKOFF: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(64));

/// A connection to a node, and the id that the node assigned to that connection.
#[derive(Clone)]
pub(super) struct NodeLink {
    pub(super) connection: Connection,
    pub(super) connection_id: u64,
    endpoint: Endpoint,
}

/// A gateway session's connections to all storage nodes.
pub(super) struct NodeLinks {
    domain: Domain,
    direct_read_offer: DirectReadOffer,
    path_health: PathHealth,
    state: Mutex<NodeLinksState>,
}

#[derive(Default)]
struct NodeLinksState {
    nodes: HashMap<NodeId, NodeState>,
    /// Until this time, reads do not ask the gateway for a direct read. This avoids delays for a
    /// client that cannot reach any node. Set when a node fails while no other node is connected.
    direct_reads_suspended_until: Option<Instant>,
}

#[derive(Default)]
struct NodeState {
    endpoints: Vec<String>,
    link: Option<NodeLink>,
    /// The start time of the last connection attempt, and a channel that closes when the attempt
    /// ends.
    connect_attempt: Option<(Instant, watch::Receiver<()>)>,
    /// Set after a failure. Holds the current backoff delay, and the time at which the next attempt
    /// is allowed.
    backoff_and_retry_time: Option<(Duration, Instant)>,
}

impl NodeState {
    fn live_link(&self) -> Option<&NodeLink> {
        self.link
            .as_ref()
            .filter(|link| link.connection.is_connected())
    }

    fn running_attempt(&self) -> Option<&(Instant, watch::Receiver<()>)> {
        self.connect_attempt
            .as_ref()
            .filter(|(_, done_rx)| done_rx.has_changed().is_ok())
    }
}

impl NodeLinks {
    pub(super) fn new(domain: Domain, direct_read_offer: DirectReadOffer) -> Arc<Self> {
        Arc::new(Self {
            domain,
            direct_read_offer,
            path_health: PathHealth::default(),
            state: Mutex::default(),
        })
    }

    fn lock_state(&self) -> MutexGuard<'_, NodeLinksState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a read into a buffer of this size should ask the gateway for a direct read.
    pub(super) fn should_request_direct_read(&self, buffer_bytes: usize) -> bool {
        buffer_bytes as u64 >= self.direct_read_offer.min_bytes
            && self
                .lock_state()
                .direct_reads_suspended_until
                .is_none_or(|resume_at| resume_at <= Instant::now())
    }

    pub(super) fn set_endpoints(&self, node_id: NodeId, endpoints: Vec<String>) {
        let mut state = self.lock_state();
        let node = state.nodes.entry(node_id).or_default();
        node.endpoints = endpoints;
        node.backoff_and_retry_time = None;
    }

    pub(super) fn get(&self, node_id: NodeId) -> Option<NodeLink> {
        self.lock_state().nodes.get(&node_id)?.live_link().cloned()
    }

    /// Starts connecting to each given node that is not connected and not in backoff, and waits up
    /// to `CONNECT_WAIT_MAX` for those attempts.
    pub(super) async fn connect(self: &Arc<Self>, node_ids: Vec<NodeId>) {
        let connect_attempts: Vec<_> = node_ids
            .into_iter()
            .filter_map(|node_id| self.start_connecting(node_id))
            .collect();
        for (started_at, mut done_rx) in connect_attempts {
            let _ = timeout_at(started_at + CONNECT_WAIT_MAX.scaled(), done_rx.changed()).await;
        }
    }

    /// Starts a connection attempt, unless the node is connected, is in backoff, or already has a
    /// running attempt.
    ///
    /// Returns the running attempt, if any, for reads to wait on. If the previous attempt failed,
    /// returns `None` instead, so that reads do not wait for a node that is probably down.
    fn start_connecting(
        self: &Arc<Self>,
        node_id: NodeId,
    ) -> Option<(Instant, watch::Receiver<()>)> {
        let mut state = self.lock_state();
        let node = state.nodes.get_mut(&node_id)?;
        if let Some(link) = node.link.take_if(|link| !link.connection.is_connected()) {
            self.path_health
                .record_disconnect(&link.endpoint, link.connection.error());
            self.path_health.confirm_suspects(&[link.endpoint]);
        }
        let now = Instant::now();
        if node.live_link().is_some()
            || node
                .backoff_and_retry_time
                .is_some_and(|(_, retry_at)| now < retry_at)
        {
            return None;
        }
        if node.running_attempt().is_none() {
            let (done_tx, done_rx) = watch::channel(());
            node.connect_attempt = Some((now, done_rx));
            let node_links = self.clone();
            let endpoints = node.endpoints.clone();
            tokio::spawn(async move {
                match node_links.connect_to_node(node_id, &endpoints).await {
                    Some(link) => node_links.record_link(node_id, link),
                    None => node_links.disconnect_and_back_off(node_id),
                }
                drop(done_tx);
            });
        }
        node.connect_attempt
            .clone()
            .filter(|_| node.backoff_and_retry_time.is_none())
    }

    async fn connect_to_node(&self, node_id: NodeId, endpoints: &[String]) -> Option<NodeLink> {
        let ticket = self.direct_read_offer.ticket;
        // Use the session id to choose which endpoint to try first. The id is random, so clients
        // spread evenly over a node's equivalent endpoints.
        let start_index = usize::from(ticket.session as u16) + node_id.0 as usize;
        for endpoint in self.domain.candidate_endpoints(endpoints, start_index) {
            if self.path_health.is_suspended(&endpoint) {
                continue;
            }
            let options = ConnectOptions {
                private_data: ticket.to_bytes(),
                timeout: CONNECT_TIMEOUT,
            };
            match self.domain.connect(&endpoint, options).await {
                Ok(connection) => {
                    if let Ok(admission) = NodeAdmission::from_bytes(connection.peer_private_data())
                        && admission.node == node_id
                    {
                        let connection_id = admission.connection_id;
                        return Some(NodeLink {
                            connection,
                            connection_id,
                            endpoint,
                        });
                    }
                }
                Err(error) => tracing::debug!(
                    node = %node_id,
                    %endpoint,
                    %error,
                    "failed to connect to a node; reads from this node will go through the gateway"
                ),
            }
        }
        None
    }

    fn record_link(&self, node_id: NodeId, link: NodeLink) {
        let mut state = self.lock_state();
        if let Some(node) = state.nodes.get_mut(&node_id) {
            node.link = Some(link);
            node.backoff_and_retry_time = None;
            state.direct_reads_suspended_until = None;
        }
    }

    /// Drops the connection to a node, and delays the next attempt with exponential backoff.
    pub(super) fn disconnect_and_back_off(&self, node_id: NodeId) {
        let mut state = self.lock_state();
        let Some(node) = state.nodes.get_mut(&node_id) else {
            return;
        };
        let delay = node
            .backoff_and_retry_time
            .map_or(INITIAL_AND_MAX_BACKOFF.0, |(delay, _)| {
                (2 * delay).min(INITIAL_AND_MAX_BACKOFF.1)
            });
        let retry_at = Instant::now() + delay.scaled();
        node.link = None;
        node.backoff_and_retry_time = Some((delay, retry_at));
        if state.nodes.values().all(|node| node.live_link().is_none()) {
            state.direct_reads_suspended_until = Some(retry_at);
        }
    }

    /// Closes all connections, at the end of the session.
    pub(super) fn close_all(&self) {
        self.lock_state().nodes.clear();
    }

    /// Returns the file descriptors by which the nodes detect that this process has exited; see
    /// [`crate::native::Client::lifelines`].
    pub(super) fn lifelines(&self) -> Vec<RawFd> {
        let Ok(state) = self.state.try_lock() else {
            return Vec::new();
        };
        let links = state.nodes.values().filter_map(|node| node.link.as_ref());
        links
            .map(|link| link.connection.liveness_fd().as_raw_fd())
            .collect()
    }
}

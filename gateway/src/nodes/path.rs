//! Chooses which of a storage node's endpoints to use. The gateway takes the first reachable one in
//! the node's order of preference.
//!
//! A *provider* is a transport, such as verbs or TCP. If a node has several endpoints of the same
//! provider, they are on different network paths, such as different NICs. Connections are spread
//! over those paths, and fail over between them.
//!
//! An unreachable address must not delay the connection to a node that is reachable at another
//! address:
//!
//! - The first attempt at an endpoint has a short timeout if there are alternatives.
//! - A failed endpoint is tried last for a while, so a dead NIC does not delay every reconnection.
//! - After a node restarts, the endpoint that worked before is tried ahead of those that failed.
//!
//! An RDMA connection must exchange large messages before it carries requests. An RDMA path that
//! has failed is retried only in the background, with backoff ([`PathHealth`]).
//!
//! Each change of endpoint is logged once, with the reasons why the preferred endpoints failed. A
//! node is identified by the handshake and its `Hello` message, never by its address.

use super::CONNECT_TIMEOUT;
use bytes::Bytes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_rdma::{
    ConnectError, ConnectOptions, Connection, ConnectionError, Domain, Endpoint, PathFault,
    PathHealth, Provider, Received, Remote,
};
use tenfour_types::shard_service::{FromNode, Hello, ToNode};
use tenfour_types::{NodeId, Scaled, Wire};
use tokio::time::timeout;

/// A connection that breaks sooner than this counts as a failure of its endpoint.
const MIN_HEALTHY_LIFETIME: Duration = Duration::from_secs(2);
/// Timeout of the first attempt at an endpoint, if the same provider has another endpoint to try.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Short timeout for an endpoint that failed recently. It applies if the last connection used
/// another endpoint of the same provider. The node is more likely to become reachable at that other
/// endpoint.
const FAILED_ENDPOINT_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of failed endpoints remembered per node.
const FAILED_ENDPOINTS_MAX: usize = 16;

/// Why no endpoint of a node works.
#[derive(Debug, thiserror::Error)]
pub(super) enum NodeConnectError {
    #[error("none of the node's endpoints ({}) is usable from this gateway", .0.join(", "))]
    NoUsableEndpoint(Vec<String>),
    /// The last endpoint that was tried, and its error.
    #[error("{0}: {1}")]
    Failed(Endpoint, AttemptError),
}

/// Why one endpoint does not work.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Path(#[from] PathFault),
    #[error("connection attempt timed out")]
    Timeout,
    #[error(
        "the process at this address is not the expected node, or belongs to a different cluster"
    )]
    WrongNode,
    #[error("the node granted this gateway no buffers (staging slots) for shard writes")]
    NoSlots,
    #[error(
        "protocol error: the node's first message does not list its buffers for shard writes \
         (staging slots)"
    )]
    UnexpectedMessage,
    #[error(
        "the node accepted the connection, but did not send its list of buffers for shard writes \
         (staging slots)"
    )]
    SlotListNotReceived,
}

/// An established connection, and the staging slots (buffers for incoming shards) that the node
/// granted.
pub(super) struct NodeConnection {
    pub(super) connection: Connection,
    pub(super) staging_slots: Vec<Remote>,
    endpoint: Endpoint,
    connected_at: Instant,
}

/// Chooses among one node's endpoints, based on their connection history.
pub(super) struct EndpointSelector {
    node_id: NodeId,
    /// Offset that selects which of several endpoints of the same provider is preferred.
    endpoint_offset: usize,
    failure_retention: Duration,
    path_health: Arc<PathHealth>,
    /// Endpoints that failed, with the time and reason.
    failed_endpoints: Vec<(Endpoint, Instant, String)>,
    /// The endpoint of the most recent established connection that broke.
    last_broken_endpoint: Option<BrokenEndpoint>,
    /// The endpoint in use when the last "connected" message was logged.
    logged_endpoint: Option<Endpoint>,
    /// Whether the node's rejection of this gateway has been logged.
    has_logged_rejection: bool,
}

/// An endpoint whose connection broke.
struct BrokenEndpoint {
    endpoint: Endpoint,
    broken_at: Instant,
    /// Whether a reconnection attempt has failed since the connection broke.
    has_reconnect_failed: bool,
}

impl EndpointSelector {
    pub(super) fn new(
        node_id: NodeId,
        endpoint_offset: usize,
        failure_retention: Duration,
    ) -> Self {
        Self {
            node_id,
            endpoint_offset,
            failure_retention,
            path_health: Arc::new(PathHealth::new(Provider::Verbs, failure_retention)),
            failed_endpoints: Vec::new(),
            last_broken_endpoint: None,
            logged_endpoint: None,
            has_logged_rejection: false,
        }
    }

    /// Connects to the node over the best available endpoint.
    pub(super) async fn connect(
        &mut self,
        advertised_endpoints: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Result<NodeConnection, NodeConnectError> {
        let usable_endpoints =
            domain.candidate_endpoints(advertised_endpoints, self.endpoint_offset);
        self.failed_endpoints
            .retain(|(endpoint, ..)| usable_endpoints.contains(endpoint));
        let path_health = Arc::clone(&self.path_health);
        let mut ordered_endpoints: Vec<Endpoint> = self
            .order_by_preference(&usable_endpoints)
            .into_iter()
            .cloned()
            .collect();
        ordered_endpoints.sort_by_cached_key(|endpoint| path_health.has_failed(endpoint));
        let mut last_error = NodeConnectError::NoUsableEndpoint(advertised_endpoints.to_vec());
        for (index, endpoint) in path_health.attempts(&ordered_endpoints) {
            let attempt_timeout = self
                .attempt_timeout_for(&endpoint, ordered_endpoints.get(index + 1))
                .scaled();
            let result = timeout(attempt_timeout, self.try_connect(&endpoint, domain, hello)).await;
            let error = match result {
                Ok(Ok(connection)) => {
                    path_health.record_success(&endpoint, &usable_endpoints);
                    self.log_endpoint_if_changed(&endpoint, &usable_endpoints);
                    return Ok(connection);
                }
                // The node is up. It may still hold the staging slots of a broken connection.
                Ok(Err(error @ AttemptError::Connect(ConnectError::Rejected))) => {
                    path_health.confirm_suspects(&usable_endpoints);
                    error
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    path_health.record_connect_error(&endpoint, &ConnectError::Timeout);
                    AttemptError::Timeout
                }
            };
            self.record_failure(&endpoint, error.to_string());
            last_error = NodeConnectError::Failed(endpoint, error);
        }
        path_health.record_outage(&usable_endpoints);
        Err(last_error)
    }

    /// Orders the endpoints for connection attempts. Endpoints that failed recently come last.
    ///
    /// An endpoint whose established connection broke is a special case. It comes after the other
    /// endpoints of its provider, but before the endpoints of less preferred providers. If a
    /// reconnection to it fails too, it is ordered with the failed endpoints. Among those, it is
    /// the first of its provider.
    fn order_by_preference<'a>(&self, usable_endpoints: &'a [Endpoint]) -> Vec<&'a Endpoint> {
        let broken_endpoint = self.recently_broken_endpoint();
        let is_broken = |endpoint: &Endpoint| {
            broken_endpoint.is_some_and(|broken| broken.endpoint == *endpoint)
        };
        let has_reconnect_failed =
            broken_endpoint.is_some_and(|broken| broken.has_reconnect_failed);
        let has_failed = |endpoint: &&Endpoint| {
            self.has_failed_recently(endpoint) && (has_reconnect_failed || !is_broken(endpoint))
        };
        let (mut failed_endpoints, mut endpoints_to_try): (Vec<&Endpoint>, Vec<&Endpoint>) =
            usable_endpoints.iter().partition(has_failed);
        for provider_endpoints in endpoints_to_try.chunk_by_mut(|a, b| a.provider() == b.provider())
        {
            provider_endpoints.sort_by_key(|endpoint| is_broken(endpoint));
        }
        for provider_endpoints in failed_endpoints.chunk_by_mut(|a, b| a.provider() == b.provider())
        {
            provider_endpoints.sort_by_key(|endpoint| !is_broken(endpoint));
        }
        endpoints_to_try.extend(failed_endpoints);
        endpoints_to_try
    }

    /// Returns the timeout for `endpoint`, given that `next_endpoint` is tried after it.
    fn attempt_timeout_for(
        &self,
        endpoint: &Endpoint,
        next_endpoint: Option<&Endpoint>,
    ) -> Duration {
        let is_alternative =
            |other: &Endpoint| other != endpoint && other.provider() == endpoint.provider();
        let alternative_worked_recently = self
            .recently_broken_endpoint()
            .is_some_and(|broken_endpoint| is_alternative(&broken_endpoint.endpoint));
        match self.has_failed_recently(endpoint) {
            true if alternative_worked_recently => FAILED_ENDPOINT_TIMEOUT,
            false if next_endpoint.is_some_and(is_alternative) => FIRST_ATTEMPT_TIMEOUT,
            // Allow one timeout for connecting, and one for receiving the list of staging slots.
            _ => CONNECT_TIMEOUT * 2,
        }
    }

    fn recently_broken_endpoint(&self) -> Option<&BrokenEndpoint> {
        self.last_broken_endpoint
            .as_ref()
            .filter(|broken_endpoint| broken_endpoint.broken_at.elapsed() < self.failure_retention)
    }

    /// Tries to connect over an endpoint that ranks higher than `current_endpoint`.
    pub(super) async fn try_upgrade(
        &mut self,
        current_endpoint: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        let usable_endpoints =
            domain.candidate_endpoints(advertised_endpoints, self.endpoint_offset);
        let current_index = usable_endpoints
            .iter()
            .position(|endpoint| endpoint == current_endpoint)
            .unwrap_or(usable_endpoints.len());
        let connection = self
            .connect_to_first_reachable(usable_endpoints.get(..current_index)?, domain, hello)
            .await?;
        self.log_endpoint_if_changed(&connection.endpoint, &usable_endpoints);
        Some(connection)
    }

    /// Tries to connect over another endpoint of the same provider, after `current_endpoint` has
    /// stopped responding.
    pub(super) async fn try_fail_over(
        &mut self,
        current_endpoint: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        let alternatives =
            self.same_provider_alternatives(current_endpoint, advertised_endpoints, domain);
        let connection = self
            .connect_to_first_reachable(&alternatives, domain, hello)
            .await?;
        self.record_failure(
            current_endpoint,
            "the connection stopped responding".to_owned(),
        );
        self.path_health
            .record_disconnect(current_endpoint, Some(ConnectionError::PeerGone));
        self.path_health
            .confirm_suspects(std::slice::from_ref(current_endpoint));
        self.log_endpoint_if_changed(
            &connection.endpoint,
            &domain.candidate_endpoints(advertised_endpoints, self.endpoint_offset),
        );
        Some(connection)
    }

    async fn connect_to_first_reachable(
        &mut self,
        endpoints: &[Endpoint],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        for endpoint in endpoints {
            if self.path_health.is_suspended(endpoint) {
                continue;
            }
            let result = self.try_connect(endpoint, domain, hello).await;
            self.path_health.confirm_suspects(endpoints);
            match result {
                Ok(connection) => {
                    self.path_health.record_success(endpoint, endpoints);
                    self.failed_endpoints
                        .retain(|(failed_endpoint, ..)| failed_endpoint != endpoint);
                    return Some(connection);
                }
                Err(error) => self.record_failure(endpoint, error.to_string()),
            }
        }
        None
    }

    pub(super) fn same_provider_alternatives(
        &self,
        current_endpoint: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
    ) -> Vec<Endpoint> {
        let mut usable_endpoints =
            domain.candidate_endpoints(advertised_endpoints, self.endpoint_offset);
        usable_endpoints.retain(|endpoint| {
            endpoint.provider() == current_endpoint.provider() && endpoint != current_endpoint
        });
        usable_endpoints
    }

    /// Opens a second connection to `current_endpoint`. Returns the connection only if the node
    /// grants more than `current_slot_count` staging slots on it.
    pub(super) async fn connect_with_more_slots(
        current_endpoint: &Endpoint,
        current_slot_count: usize,
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        let connection = domain
            .connect(current_endpoint, connect_options(hello))
            .await
            .ok()?;
        let new_connection = finish_handshake(connection, current_endpoint, hello)
            .await
            .ok()?;
        if new_connection.staging_slots.len() > current_slot_count {
            return Some(new_connection);
        }
        new_connection.connection.close().await;
        None
    }

    /// Connects to one endpoint, verifies the node's identity, receives the list of staging slots,
    /// and proves the path.
    async fn try_connect(
        &mut self,
        endpoint: &Endpoint,
        domain: &Domain,
        hello: &Hello,
    ) -> Result<NodeConnection, AttemptError> {
        let connect_result = domain.connect(endpoint, connect_options(hello)).await;
        match &connect_result {
            Ok(_) => self.has_logged_rejection = false,
            Err(ConnectError::Rejected)
                if !std::mem::replace(&mut self.has_logged_rejection, true) =>
            {
                tracing::warn!(
                    node = %self.node_id,
                    %endpoint,
                    "the node rejected this gateway's connection; see the node's log for the reason"
                );
            }
            Err(error) => self.path_health.record_connect_error(endpoint, error),
        }
        let node_connection = finish_handshake(connect_result?, endpoint, hello).await?;
        let connection = &node_connection.connection;
        self.path_health
            .prove(endpoint, connection, echo(connection))
            .await?;
        Ok(node_connection)
    }

    /// Whether any usable endpoint ranks higher than `current_endpoint`.
    pub(super) fn can_upgrade(
        &self,
        current_endpoint: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
    ) -> bool {
        domain
            .candidate_endpoints(advertised_endpoints, self.endpoint_offset)
            .first()
            .is_some_and(|best_endpoint| best_endpoint != current_endpoint)
    }

    /// Suspects the path of an RDMA connection that broke with `error`. Returns whether it did, and
    /// the node has another endpoint to fall back to.
    pub(super) fn suspect_path(
        &self,
        endpoint: &Endpoint,
        error: Option<ConnectionError>,
        advertised_endpoints: &[String],
        domain: &Domain,
    ) -> bool {
        self.path_health.record_disconnect(endpoint, error)
            && domain
                .candidate_endpoints(advertised_endpoints, self.endpoint_offset)
                .iter()
                .any(|other| other != endpoint)
    }

    /// Records a broken connection. The next connection uses another endpoint of the same provider
    /// if possible, because retrying a dead endpoint may cost a full timeout.
    pub(super) fn record_disconnect(
        &mut self,
        endpoint: &Endpoint,
        connected_at: Instant,
        reason: &str,
        advertised_endpoints: &[String],
        domain: &Domain,
    ) {
        if connected_at.elapsed() < MIN_HEALTHY_LIFETIME.scaled() {
            self.record_failure(
                endpoint,
                format!(
                    "the connection to the node was lost right after it was established: {reason}"
                ),
            );
        } else if !self
            .same_provider_alternatives(endpoint, advertised_endpoints, domain)
            .is_empty()
        {
            self.mark_broken(endpoint, format!("disconnected: {reason}"));
        }
    }

    /// Records that the connection over `endpoint` broke, which moves it behind the other endpoints
    /// of its provider.
    fn mark_broken(&mut self, endpoint: &Endpoint, reason: String) {
        self.record_failure(endpoint, reason);
        self.last_broken_endpoint = Some(BrokenEndpoint {
            endpoint: endpoint.clone(),
            broken_at: Instant::now(),
            has_reconnect_failed: false,
        });
    }

    fn has_failed_recently(&self, endpoint: &Endpoint) -> bool {
        self.failed_endpoints
            .iter()
            .any(|(failed_endpoint, failed_at, _)| {
                failed_endpoint == endpoint && failed_at.elapsed() < self.failure_retention
            })
    }

    fn record_failure(&mut self, endpoint: &Endpoint, reason: String) {
        self.failed_endpoints
            .retain(|(failed_endpoint, ..)| failed_endpoint != endpoint);
        if let Some(broken_endpoint) = self
            .last_broken_endpoint
            .as_mut()
            .filter(|broken_endpoint| broken_endpoint.endpoint == *endpoint)
        {
            broken_endpoint.has_reconnect_failed = true;
        }
        if self.failed_endpoints.len() < FAILED_ENDPOINTS_MAX {
            self.failed_endpoints
                .push((endpoint.clone(), Instant::now(), reason));
        }
    }

    fn log_endpoint_if_changed(&mut self, endpoint: &Endpoint, usable_endpoints: &[Endpoint]) {
        if self.logged_endpoint.replace(endpoint.clone()).as_ref() == Some(endpoint) {
            return;
        }
        let preferred_endpoints = usable_endpoints
            .iter()
            .take_while(|candidate| *candidate != endpoint);
        let failure_reasons: Vec<String> = preferred_endpoints
            .filter_map(|endpoint| {
                self.failed_endpoints
                    .iter()
                    .find(|(failed_endpoint, ..)| failed_endpoint == endpoint)
            })
            .map(|(endpoint, _, reason)| format!("{endpoint}: {reason}"))
            .collect();
        if failure_reasons.is_empty() {
            tracing::info!(node = %self.node_id, %endpoint, "connected to the node");
        } else {
            tracing::warn!(
                node = %self.node_id,
                %endpoint,
                failed_endpoints = failure_reasons.join("; "),
                "connected over a fallback endpoint"
            );
        }
    }
}

fn connect_options(hello: &Hello) -> ConnectOptions {
    ConnectOptions {
        private_data: hello.to_bytes(),
        timeout: CONNECT_TIMEOUT,
    }
}

/// Checks that the peer is the expected node, and waits for its list of staging slots.
async fn finish_handshake(
    connection: Connection,
    endpoint: &Endpoint,
    hello: &Hello,
) -> Result<NodeConnection, AttemptError> {
    if connection.peer_private_data() != hello.to_bytes() {
        return Err(AttemptError::WrongNode);
    }
    match timeout(CONNECT_TIMEOUT.scaled(), connection.recv()).await {
        Ok(Ok(Received::Message(message))) => match FromNode::from_bytes(&message) {
            // Nodes that run an older release accept connections even when they have no free
            // staging memory.
            Ok(FromNode::Slots { slots, .. }) if slots.is_empty() => Err(AttemptError::NoSlots),
            Ok(FromNode::Slots { slots, .. }) => Ok(NodeConnection {
                connection,
                staging_slots: slots,
                endpoint: endpoint.clone(),
                connected_at: Instant::now(),
            }),
            _ => Err(AttemptError::UnexpectedMessage),
        },
        _ => Err(AttemptError::SlotListNotReceived),
    }
}

/// Exchanges a large message with the node, over a connection that is not in use yet.
async fn echo(connection: &Connection) -> bool {
    let request = Bytes::from(ToNode::link_probe(0).to_bytes());
    connection.post_send(request).await.is_ok()
        && matches!(connection.recv().await, Ok(Received::Message(message))
            if matches!(FromNode::from_bytes(&message), Ok(FromNode::Echo { .. })))
}

impl NodeConnection {
    pub(super) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub(super) fn connected_at(&self) -> Instant {
        self.connected_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use tenfour_rdma::{ClusterKey, DomainConfig};
    use tenfour_types::{ClusterId, Epoch};

    const HELLO: Hello = Hello {
        cluster: ClusterId([1; 16]),
        node: NodeId(1),
        will_store: true,
    };

    /// A path to a mock node.
    #[derive(Default)]
    struct MockPath {
        drops_large_messages: AtomicBool,
        connection_count: AtomicUsize,
    }

    async fn listen(domain: &Domain, endpoint: &str, path: Arc<MockPath>) -> Endpoint {
        let mut listener = domain.listen(&endpoint.parse().unwrap()).await.unwrap();
        let endpoint = listener.local_endpoint();
        tokio::spawn(async move {
            while let Ok(incoming) = listener.accept().await {
                path.connection_count.fetch_add(1, Ordering::Relaxed);
                let connection = incoming.accept(HELLO.to_bytes()).await.unwrap();
                tokio::spawn(serve(connection, path.clone()));
            }
        });
        endpoint
    }

    async fn serve(connection: Connection, path: Arc<MockPath>) {
        let slot = Remote {
            address: 0,
            bytes: 1,
            key: 1,
        };
        let mut response = FromNode::Slots {
            slots: vec![slot],
            epoch: Epoch(1),
        };
        while connection.send(response.to_bytes().into()).await.is_ok()
            && let Ok(Received::Message(message)) = connection.recv().await
            && let Ok(ToNode::Echo {
                request_id,
                padding,
            }) = ToNode::from_bytes(&message)
        {
            assert!(padding.len() > 9000, "the proof must exceed a jumbo frame");
            if path.drops_large_messages.load(Ordering::Relaxed) {
                // Break the connection, as a device does that runs out of retries.
                let source = connection.pool().try_lease(1).unwrap().freeze();
                connection.write(source, slot, None).await.unwrap_err();
            }
            response = FromNode::Echo {
                request_id,
                padding,
            };
        }
    }

    /// `shm` takes the place of `verbs`.
    #[tokio::test]
    async fn requests_stay_on_tcp_until_a_failed_path_is_proven() {
        let key = ClusterKey::generate();
        let [node_domain, domain] = ["node", "gateway"].map(|name| {
            let providers = vec![Provider::Shm, Provider::Tcp];
            let config = DomainConfig::with_providers(providers, name, key.clone(), 1 << 20);
            Domain::open(config).unwrap()
        });
        let directory = tempfile::tempdir().unwrap();
        let socket = format!("shm:{}/node", directory.path().display());
        let path = Arc::new(MockPath::default());
        let rdma = listen(&node_domain, &socket, path.clone()).await;
        let tcp = listen(&node_domain, "tcp:127.0.0.1:0", Arc::default()).await;
        let endpoints = [rdma.to_string(), tcp.to_string()];
        let new_selector = |suspension| EndpointSelector {
            path_health: Arc::new(PathHealth::new(Provider::Shm, suspension)),
            ..EndpointSelector::new(HELLO.node, 0, Duration::ZERO)
        };
        let connect = async |selector: &mut EndpointSelector| {
            let result = selector.connect(&endpoints, &domain, &HELLO).await;
            result.unwrap().endpoint
        };
        let upgrade = async |selector: &mut EndpointSelector| {
            let result = selector.try_upgrade(&tcp, &endpoints, &domain, &HELLO);
            result.await.map(|connection| connection.endpoint)
        };
        let take_connection_count = || path.connection_count.swap(0, Ordering::Relaxed);

        // A path that breaks is left alone while it is suspended, although it would connect.
        let mut selector = new_selector(Duration::from_secs(3600));
        assert_eq!(connect(&mut selector).await, rdma);
        let error = Some(ConnectionError::PeerGone);
        assert!(selector.suspect_path(&rdma, error, &endpoints, &domain));
        assert_eq!(connect(&mut selector).await, tcp);
        assert_eq!(upgrade(&mut selector).await, None);
        assert_eq!(take_connection_count(), 1);

        // After the suspension, only the background retries it, and only a proof brings it back.
        path.drops_large_messages.store(true, Ordering::Relaxed);
        let mut selector = new_selector(Duration::ZERO);
        assert_eq!(connect(&mut selector).await, tcp);
        assert_eq!(connect(&mut selector).await, tcp);
        assert_eq!(upgrade(&mut selector).await, None);
        assert_eq!(take_connection_count(), 2);
        let is_reported = || {
            let mut notices = tenfour_rdma::current_notices().into_iter();
            notices.any(|notice| notice.is_warning && notice.text.contains(&socket))
        };
        assert!(is_reported());
        path.drops_large_messages.store(false, Ordering::Relaxed);
        assert_eq!(upgrade(&mut selector).await, Some(rdma.clone()));
        assert!(!is_reported());
    }

    #[test]
    fn reconnect_does_not_wait_on_unreachable_address() {
        let usable_endpoints: [Endpoint; 3] =
            ["tcp:10.0.1.7:1", "tcp:10.0.2.7:1", "shm:/a"].map(|text| text.parse().unwrap());
        let [unreachable_endpoint, reachable_endpoint, shm_endpoint] = &usable_endpoints;
        let mut selector = EndpointSelector::new(NodeId(1), 0, Duration::from_secs(3600));
        let full_timeout = CONNECT_TIMEOUT * 2;
        let connection_plan =
            |selector: &EndpointSelector| {
                let ordered_endpoints = selector.order_by_preference(&usable_endpoints);
                let next_endpoints = ordered_endpoints
                    .iter()
                    .copied()
                    .skip(1)
                    .map(Some)
                    .chain([None]);
                let timeouts = ordered_endpoints.iter().zip(next_endpoints).map(
                    |(endpoint, next_endpoint)| {
                        selector.attempt_timeout_for(endpoint, next_endpoint)
                    },
                );
                (timeouts.collect::<Vec<_>>(), ordered_endpoints)
            };
        assert_eq!(
            connection_plan(&selector),
            (
                vec![FIRST_ATTEMPT_TIMEOUT, full_timeout, full_timeout],
                vec![unreachable_endpoint, reachable_endpoint, shm_endpoint]
            )
        );
        selector.mark_broken(reachable_endpoint, "disconnected".to_owned());
        assert_eq!(
            connection_plan(&selector),
            (
                vec![FIRST_ATTEMPT_TIMEOUT, full_timeout, full_timeout],
                vec![unreachable_endpoint, reachable_endpoint, shm_endpoint]
            )
        );
        selector.record_failure(unreachable_endpoint, "no response".to_owned());
        assert_eq!(
            connection_plan(&selector),
            (
                vec![full_timeout, full_timeout, FAILED_ENDPOINT_TIMEOUT],
                vec![reachable_endpoint, shm_endpoint, unreachable_endpoint]
            )
        );
        selector.record_failure(reachable_endpoint, "refused".to_owned());
        selector.record_failure(shm_endpoint, "refused".to_owned());
        assert_eq!(
            connection_plan(&selector),
            (
                vec![full_timeout, FAILED_ENDPOINT_TIMEOUT, full_timeout],
                vec![reachable_endpoint, unreachable_endpoint, shm_endpoint]
            )
        );
    }
}

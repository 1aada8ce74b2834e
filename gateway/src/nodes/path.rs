//! Chooses which of a node's endpoints to use: the first reachable one in the node's order of
//! preference. Endpoints of one provider use different links; connections to the nodes are spread
//! over them, and fail over between them.
//!
//! An endpoint that failed is tried last for a while, so that a dead NIC costs one timeout rather
//! than one per reconnection. Afterwards it is retried. Each change of endpoint is logged once,
//! with the reasons why better ones failed. The node's identity is proved by the handshake and its
//! hello, never by the address.
//!
//! An unreachable address must not delay a node that is reachable at another. So endpoints that
//! have alternatives get a short first timeout, and after a node restarts, the link that worked
//! before is tried ahead of those that failed.

use super::CONNECT_TIMEOUT;
use std::time::{Duration, Instant};
use tenfour_rdma::{ConnectError, ConnectOptions, Connection, Domain, Endpoint, Received, Remote};
use tenfour_types::shard_service::{FromNode, Hello};
use tenfour_types::{NodeId, Scaled, Wire};
use tokio::time::timeout;

/// A connection that breaks sooner than this counts as a failure of its endpoint.
const MIN_HEALTHY_LIFETIME: Duration = Duration::from_secs(2);
/// Timeout of the first attempt at an endpoint whose provider has another link.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for an endpoint that failed before, while the node is expected back on the link that
/// worked.
const RETRY_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of failed endpoints remembered per node.
const FAILED_ENDPOINTS_MAX: usize = 16;

/// Why no endpoint of a node works.
#[derive(Debug, thiserror::Error)]
pub(super) enum PathError {
    #[error("none of the node's endpoints ({}) is usable from this gateway", .0.join(", "))]
    NoUsableEndpoint(Vec<String>),
    /// The last endpoint that was tried.
    #[error("{0}: {1}")]
    Failed(Endpoint, AttemptError),
}

/// Why one endpoint does not work.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("connection attempt timed out")]
    Timeout,
    #[error("the peer is a different node, or belongs to a different cluster")]
    WrongNode,
    #[error("the node granted no staging slots")]
    NoSlots,
    #[error("the node's first message is not a slot grant")]
    UnexpectedMessage,
    #[error("the node did not send its slot grant")]
    NoSlotGrant,
}

/// An established connection and the slots that the node granted.
pub(super) struct NodeConnection {
    pub(super) connection: Connection,
    pub(super) slots: Vec<Remote>,
    endpoint: Endpoint,
    connected_at: Instant,
}

/// Connection history of one node's endpoints.
pub(super) struct EndpointSelector {
    node: NodeId,
    /// Selects the preferred one of several equivalent links.
    link_offset: usize,
    avoid_duration: Duration,
    /// Endpoints that failed, with the reason.
    failed_endpoints: Vec<(Endpoint, Instant, String)>,
    /// The last endpoint that worked until its connection broke.
    last_broken: Option<BrokenEndpoint>,
    /// The endpoint that was last logged.
    logged_endpoint: Option<Endpoint>,
    /// Whether the node's rejection of this gateway has been logged.
    has_logged_rejection: bool,
}

/// An endpoint whose connection broke.
struct BrokenEndpoint {
    endpoint: Endpoint,
    broken_at: Instant,
    /// Whether a reconnection attempt has failed since the connection broke.
    has_failed: bool,
}

impl EndpointSelector {
    pub(super) fn new(node: NodeId, link_offset: usize, avoid_duration: Duration) -> Self {
        Self {
            node,
            link_offset,
            avoid_duration,
            failed_endpoints: Vec::new(),
            last_broken: None,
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
    ) -> Result<NodeConnection, PathError> {
        let usable_endpoints = domain.candidate_endpoints(advertised_endpoints, self.link_offset);
        self.failed_endpoints
            .retain(|(endpoint, ..)| usable_endpoints.contains(endpoint));
        let ordered_endpoints = self.order_by_preference(&usable_endpoints);
        let mut last_error = PathError::NoUsableEndpoint(advertised_endpoints.to_vec());
        for (index, endpoint) in ordered_endpoints.iter().copied().enumerate() {
            let attempt_timeout = self
                .connect_timeout(endpoint, ordered_endpoints.get(index + 1).copied())
                .scaled();
            let result = timeout(attempt_timeout, self.try_connect(endpoint, domain, hello)).await;
            match result.unwrap_or(Err(AttemptError::Timeout)) {
                Ok(connection) => {
                    self.log_endpoint(&connection.endpoint, &usable_endpoints);
                    return Ok(connection);
                }
                Err(reason) => {
                    self.record_failure(endpoint, reason.to_string());
                    last_error = PathError::Failed(endpoint.clone(), reason);
                }
            }
        }
        Err(last_error)
    }

    /// Orders the endpoints for connection attempts. Failed endpoints come last. An endpoint whose
    /// connection broke comes after its provider's other links, but before other providers.
    fn order_by_preference<'a>(&self, usable_endpoints: &'a [Endpoint]) -> Vec<&'a Endpoint> {
        let broken_endpoint = self.recently_broken();
        let is_broken =
            |link: &Endpoint| broken_endpoint.is_some_and(|broken| broken.endpoint == *link);
        let was_retried = broken_endpoint.is_some_and(|broken| broken.has_failed);
        let has_failed =
            |link: &&Endpoint| self.has_failed_recently(link) && (was_retried || !is_broken(link));
        let (mut failed_endpoints, mut preferred_endpoints): (Vec<&Endpoint>, Vec<&Endpoint>) =
            usable_endpoints.iter().partition(has_failed);
        for links in preferred_endpoints.chunk_by_mut(|a, b| a.provider() == b.provider()) {
            links.sort_by_key(|link| is_broken(link));
        }
        for links in failed_endpoints.chunk_by_mut(|a, b| a.provider() == b.provider()) {
            links.sort_by_key(|link| !is_broken(link));
        }
        preferred_endpoints.extend(failed_endpoints);
        preferred_endpoints
    }

    /// Returns the timeout for `endpoint`, given that `next_endpoint` is tried after it.
    fn connect_timeout(&self, endpoint: &Endpoint, next_endpoint: Option<&Endpoint>) -> Duration {
        let is_alternative =
            |other: &Endpoint| other != endpoint && other.provider() == endpoint.provider();
        let is_expected_elsewhere = self
            .recently_broken()
            .is_some_and(|link| is_alternative(&link.endpoint));
        match self.has_failed_recently(endpoint) {
            true if is_expected_elsewhere => RETRY_ATTEMPT_TIMEOUT,
            false if next_endpoint.is_some_and(is_alternative) => FIRST_ATTEMPT_TIMEOUT,
            // One timeout for connecting, and one for the slot grant.
            _ => CONNECT_TIMEOUT * 2,
        }
    }

    fn recently_broken(&self) -> Option<&BrokenEndpoint> {
        self.last_broken
            .as_ref()
            .filter(|broken| broken.broken_at.elapsed() < self.avoid_duration)
    }

    /// Tries to connect over an endpoint that is preferred to `current`.
    pub(super) async fn try_upgrade(
        &mut self,
        current: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        let usable_endpoints = domain.candidate_endpoints(advertised_endpoints, self.link_offset);
        let current_index = usable_endpoints
            .iter()
            .position(|endpoint| endpoint == current)
            .unwrap_or(usable_endpoints.len());
        let connection = self
            .connect_first(usable_endpoints.get(..current_index)?, domain, hello)
            .await?;
        self.log_endpoint(&connection.endpoint, &usable_endpoints);
        Some(connection)
    }

    /// Tries to connect over another link, after `current` has stopped responding.
    pub(super) async fn fail_over(
        &mut self,
        current: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        let alternatives = self.alternatives(current, advertised_endpoints, domain);
        let connection = self.connect_first(&alternatives, domain, hello).await?;
        self.record_failure(current, "the connection stopped responding".to_owned());
        self.log_endpoint(
            &connection.endpoint,
            &domain.candidate_endpoints(advertised_endpoints, self.link_offset),
        );
        Some(connection)
    }

    async fn connect_first(
        &mut self,
        endpoints: &[Endpoint],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        for endpoint in endpoints {
            match self.try_connect(endpoint, domain, hello).await {
                Ok(connection) => {
                    self.failed_endpoints
                        .retain(|(failed_endpoint, ..)| failed_endpoint != endpoint);
                    return Some(connection);
                }
                Err(reason) => self.record_failure(endpoint, reason.to_string()),
            }
        }
        None
    }

    /// Returns the other endpoints of the same provider.
    pub(super) fn alternatives(
        &self,
        current: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
    ) -> Vec<Endpoint> {
        let mut usable_endpoints =
            domain.candidate_endpoints(advertised_endpoints, self.link_offset);
        usable_endpoints
            .retain(|endpoint| endpoint.provider() == current.provider() && endpoint != current);
        usable_endpoints
    }

    /// Opens another connection to `current`, and returns it if the node grants it more than
    /// `slot_count` slots.
    pub(super) async fn connect_with_more_slots(
        current: &Endpoint,
        slot_count: usize,
        domain: &Domain,
        hello: &Hello,
    ) -> Option<NodeConnection> {
        let connection = domain.connect(current, connect_options(hello)).await.ok()?;
        let new_connection = finish_handshake(connection, current, hello).await.ok()?;
        if new_connection.slots.len() > slot_count {
            return Some(new_connection);
        }
        new_connection.connection.close().await;
        None
    }

    /// Connects to one endpoint, verifies the node's identity and receives its slots.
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
                    node = %self.node,
                    %endpoint,
                    "the node rejected this gateway's connection; see the node's log for the reason"
                );
            }
            Err(_) => {}
        }
        finish_handshake(connect_result?, endpoint, hello).await
    }

    /// Whether any endpoint is preferred to `current`.
    pub(super) fn can_upgrade(
        &self,
        current: &Endpoint,
        advertised_endpoints: &[String],
        domain: &Domain,
    ) -> bool {
        domain
            .candidate_endpoints(advertised_endpoints, self.link_offset)
            .first()
            .is_some_and(|best| best != current)
    }

    /// Records a broken connection. The next connection uses another link if possible, since
    /// detecting a dead link may take a full timeout.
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
                format!("disconnected right after connecting: {reason}"),
            );
        } else if !self
            .alternatives(endpoint, advertised_endpoints, domain)
            .is_empty()
        {
            self.deprioritize(endpoint, format!("disconnected: {reason}"));
        }
    }

    /// Moves `endpoint` behind the other links of its provider.
    fn deprioritize(&mut self, endpoint: &Endpoint, reason: String) {
        self.record_failure(endpoint, reason);
        self.last_broken = Some(BrokenEndpoint {
            endpoint: endpoint.clone(),
            broken_at: Instant::now(),
            has_failed: false,
        });
    }

    fn has_failed_recently(&self, endpoint: &Endpoint) -> bool {
        self.failed_endpoints
            .iter()
            .any(|(failed_endpoint, failed_at, _)| {
                failed_endpoint == endpoint && failed_at.elapsed() < self.avoid_duration
            })
    }

    fn record_failure(&mut self, endpoint: &Endpoint, reason: String) {
        self.failed_endpoints
            .retain(|(failed_endpoint, ..)| failed_endpoint != endpoint);
        if let Some(broken) = self
            .last_broken
            .as_mut()
            .filter(|broken| broken.endpoint == *endpoint)
        {
            broken.has_failed = true;
        }
        if self.failed_endpoints.len() < FAILED_ENDPOINTS_MAX {
            self.failed_endpoints
                .push((endpoint.clone(), Instant::now(), reason));
        }
    }

    /// Logs the endpoint in use if it has changed.
    fn log_endpoint(&mut self, endpoint: &Endpoint, usable_endpoints: &[Endpoint]) {
        if self.logged_endpoint.replace(endpoint.clone()).as_ref() == Some(endpoint) {
            return;
        }
        let preferred_endpoints = usable_endpoints
            .iter()
            .take_while(|better| *better != endpoint);
        let reasons: Vec<String> = preferred_endpoints
            .filter_map(|endpoint| {
                self.failed_endpoints
                    .iter()
                    .find(|(failed_endpoint, ..)| failed_endpoint == endpoint)
            })
            .map(|(endpoint, _, reason)| format!("{endpoint}: {reason}"))
            .collect();
        if reasons.is_empty() {
            tracing::info!(node = %self.node, %endpoint, "connected");
        } else {
            tracing::warn!(
                node = %self.node,
                %endpoint,
                instead_of = reasons.join("; "),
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

/// Checks that the peer is the expected node, and waits for its slot grant.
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
            // Older nodes accept connections even when they have no staging memory free.
            Ok(FromNode::Slots { slots, .. }) if slots.is_empty() => Err(AttemptError::NoSlots),
            Ok(FromNode::Slots { slots, .. }) => Ok(NodeConnection {
                connection,
                slots,
                endpoint: endpoint.clone(),
                connected_at: Instant::now(),
            }),
            _ => Err(AttemptError::UnexpectedMessage),
        },
        _ => Err(AttemptError::NoSlotGrant),
    }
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

    #[test]
    fn reconnect_does_not_wait_on_unreachable_address() {
        let usable_endpoints: [Endpoint; 3] =
            ["tcp:10.0.1.7:1", "tcp:10.0.2.7:1", "shm:/a"].map(|text| text.parse().unwrap());
        let [unreachable_endpoint, reachable_endpoint, shm_endpoint] = &usable_endpoints;
        let mut selector = EndpointSelector::new(NodeId(1), 0, Duration::from_secs(3600));
        let full_timeout = CONNECT_TIMEOUT * 2;
        let connection_plan = |selector: &EndpointSelector| {
            let order = selector.order_by_preference(&usable_endpoints);
            let next_endpoints = order.iter().copied().skip(1).map(Some).chain([None]);
            let timeouts = order
                .iter()
                .zip(next_endpoints)
                .map(|(link, next)| selector.connect_timeout(link, next));
            (timeouts.collect::<Vec<_>>(), order)
        };
        assert_eq!(
            connection_plan(&selector),
            (
                vec![FIRST_ATTEMPT_TIMEOUT, full_timeout, full_timeout],
                vec![unreachable_endpoint, reachable_endpoint, shm_endpoint]
            )
        );
        selector.deprioritize(reachable_endpoint, "disconnected".to_owned());
        assert_eq!(
            connection_plan(&selector),
            (
                vec![FIRST_ATTEMPT_TIMEOUT, full_timeout, full_timeout],
                vec![unreachable_endpoint, reachable_endpoint, shm_endpoint]
            )
        );
        selector.record_failure(unreachable_endpoint, "no answer".to_owned());
        assert_eq!(
            connection_plan(&selector),
            (
                vec![full_timeout, full_timeout, RETRY_ATTEMPT_TIMEOUT],
                vec![reachable_endpoint, shm_endpoint, unreachable_endpoint]
            )
        );
        selector.record_failure(reachable_endpoint, "refused".to_owned());
        selector.record_failure(shm_endpoint, "refused".to_owned());
        assert_eq!(
            connection_plan(&selector),
            (
                vec![full_timeout, RETRY_ATTEMPT_TIMEOUT, full_timeout],
                vec![reachable_endpoint, unreachable_endpoint, shm_endpoint]
            )
        );
    }
}

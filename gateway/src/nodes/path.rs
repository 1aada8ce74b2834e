//! Which of a node's endpoints this gateway uses: the first, in the node's order of preference, that a connection can be had to. Several of one
//! provider lead over different links: the connections to all nodes are spread over them, and each takes another one when its own fails.
//!
//! One that failed comes last for a while, so that a network card that is gone costs its deadline once and not at every
//! reconnection; after that while it is tried again, and comes back. What is used, and why nothing better is, is logged once for each
//! change. That the right node answers is proved by the handshake and by its hello, never by the address.
//!
//! An address that cannot be reached from here must not keep a node waiting that can be reached by another one. So what has alternatives gets
//! little time at first, and after a node's restart the link that worked before is tried ahead of what failed.

use super::CONNECT_DEADLINE;
use std::time::{Duration, Instant};
use tenfour_rdma::{ConnectError, ConnectOptions, Connection, Domain, Endpoint, Received, Remote};
use tenfour_types::shard_service::{FromNode, Hello};
use tenfour_types::{NodeId, Scaled, Wire};
use tokio::time::timeout;

/// A connection that breaks sooner than this says nothing good of its endpoint.
const MIN_HEALTHY_LIFETIME: Duration = Duration::from_secs(2);
/// So long an endpoint has at first where there is another link of its provider.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for one that failed, while a node is expected back by the link that worked.
const RETRY_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// Endpoints of one node that are remembered as failing.
const AVOIDED_MAX: usize = 16;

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
    NoGreeting,
}

/// A node that answers.
pub(super) struct Connected {
    pub(super) connection: Connection,
    pub(super) slots: Vec<Remote>,
    endpoint: Endpoint,
    since: Instant,
}

/// What is known of the ways to one node.
pub(super) struct Paths {
    node: NodeId,
    /// Which of several links is the first choice.
    link_offset: usize,
    avoid_for: Duration,
    /// Endpoints that failed, with the reason.
    avoided: Vec<(Endpoint, Instant, String)>,
    /// The last that worked until its connection broke.
    broken: Option<BrokenEndpoint>,
    /// What was logged last.
    logged_endpoint: Option<Endpoint>,
    /// That the node refuses this gateway was logged.
    logged_rejection: bool,
}

/// An endpoint whose connection broke.
struct BrokenEndpoint {
    endpoint: Endpoint,
    since: Instant,
    /// It was tried again, in vain.
    has_failed: bool,
}

impl Paths {
    pub(super) fn new(node: NodeId, link_offset: usize, avoid_for: Duration) -> Self {
        Self {
            node,
            link_offset,
            avoid_for,
            avoided: Vec::new(),
            broken: None,
            logged_endpoint: None,
            logged_rejection: false,
        }
    }

    /// A connection to the node by the best way there is now.
    pub(super) async fn connect(
        &mut self,
        advertised: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Result<Connected, PathError> {
        let usable = domain.candidate_endpoints(advertised, self.link_offset);
        self.avoided.retain(|(endpoint, ..)| usable.contains(endpoint));
        let order = self.by_preference(&usable);
        let mut cause = PathError::NoUsableEndpoint(advertised.to_vec());
        for (number, endpoint) in order.iter().copied().enumerate() {
            let limit = self.connect_timeout(endpoint, order.get(number + 1).copied()).scaled();
            let attempted = timeout(limit, self.attempt(endpoint, domain, hello)).await;
            match attempted.unwrap_or(Err(AttemptError::Timeout)) {
                Ok(connected) => {
                    self.log_endpoint(&connected.endpoint, &usable);
                    return Ok(connected);
                }
                Err(reason) => {
                    self.avoid(endpoint, reason.to_string());
                    cause = PathError::Failed(endpoint.clone(), reason);
                }
            }
        }
        Err(cause)
    }

    /// Endpoints in the order in which they are tried. What failed comes last; what worked until it broke comes behind the other links of its
    /// provider, but before other providers.
    fn by_preference<'a>(&self, usable: &'a [Endpoint]) -> Vec<&'a Endpoint> {
        let broken = self.recently_broken();
        let is_broken = |link: &Endpoint| broken.is_some_and(|broken| broken.endpoint == *link);
        let was_retried = broken.is_some_and(|broken| broken.has_failed);
        let has_failed = |link: &&Endpoint| self.is_avoided(link) && (was_retried || !is_broken(link));
        let (mut last, mut first): (Vec<&Endpoint>, Vec<&Endpoint>) = usable.iter().partition(has_failed);
        for links in first.chunk_by_mut(|a, b| a.provider() == b.provider()) {
            links.sort_by_key(|link| is_broken(link));
        }
        for links in last.chunk_by_mut(|a, b| a.provider() == b.provider()) {
            links.sort_by_key(|link| !is_broken(link));
        }
        first.extend(last);
        first
    }

    /// How long an endpoint is waited for that is tried before `next`.
    fn connect_timeout(&self, endpoint: &Endpoint, next: Option<&Endpoint>) -> Duration {
        let is_alternative = |other: &Endpoint| other != endpoint && other.provider() == endpoint.provider();
        let is_expected_elsewhere = self.recently_broken().is_some_and(|link| is_alternative(&link.endpoint));
        match self.is_avoided(endpoint) {
            true if is_expected_elsewhere => RETRY_ATTEMPT_TIMEOUT,
            false if next.is_some_and(is_alternative) => FIRST_ATTEMPT_TIMEOUT,
            // To connect and to be greeted have a deadline each.
            _ => CONNECT_DEADLINE * 2,
        }
    }

    fn recently_broken(&self) -> Option<&BrokenEndpoint> {
        self.broken.as_ref().filter(|broken| broken.since.elapsed() < self.avoid_for)
    }

    /// A better connection than this one, if there may be one and it can be had.
    pub(super) async fn try_upgrade(
        &mut self,
        current: &Endpoint,
        advertised: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<Connected> {
        let usable = domain.candidate_endpoints(advertised, self.link_offset);
        let better = usable.iter().position(|endpoint| endpoint == current).unwrap_or(usable.len());
        let connected = self.connect_first(usable.get(..better)?, domain, hello).await?;
        self.log_endpoint(&connected.endpoint, &usable);
        Some(connected)
    }

    /// A connection over another link than this one, over which nothing comes any more.
    pub(super) async fn fail_over(
        &mut self,
        current: &Endpoint,
        advertised: &[String],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<Connected> {
        let others = self.alternatives(current, advertised, domain);
        let connected = self.connect_first(&others, domain, hello).await?;
        self.avoid(current, "the connection stopped responding".to_owned());
        self.log_endpoint(&connected.endpoint, &domain.candidate_endpoints(advertised, self.link_offset));
        Some(connected)
    }

    async fn connect_first(
        &mut self,
        endpoints: &[Endpoint],
        domain: &Domain,
        hello: &Hello,
    ) -> Option<Connected> {
        for endpoint in endpoints {
            match self.attempt(endpoint, domain, hello).await {
                Ok(connected) => {
                    self.avoided.retain(|(avoided, ..)| avoided != endpoint);
                    return Some(connected);
                }
                Err(reason) => self.avoid(endpoint, reason.to_string()),
            }
        }
        None
    }

    /// The other links that are as good as this one.
    pub(super) fn alternatives(
        &self,
        current: &Endpoint,
        advertised: &[String],
        domain: &Domain,
    ) -> Vec<Endpoint> {
        let mut usable = domain.candidate_endpoints(advertised, self.link_offset);
        usable.retain(|endpoint| endpoint.provider() == current.provider() && endpoint != current);
        usable
    }

    /// Another connection of the same kind, if the node grants it more slots than this one has.
    pub(super) async fn with_more_slots(
        current: &Endpoint,
        slots: usize,
        domain: &Domain,
        hello: &Hello,
    ) -> Option<Connected> {
        let connection = domain.connect(current, options(hello)).await.ok()?;
        let other = finish_handshake(connection, current, hello).await.ok()?;
        if other.slots.len() > slots {
            return Some(other);
        }
        other.connection.close().await;
        None
    }

    /// A connection at which the node itself answers, and the slots it grants.
    async fn attempt(
        &mut self,
        endpoint: &Endpoint,
        domain: &Domain,
        hello: &Hello,
    ) -> Result<Connected, AttemptError> {
        let connected = domain.connect(endpoint, options(hello)).await;
        match &connected {
            Ok(_) => self.logged_rejection = false,
            Err(ConnectError::Rejected) if !std::mem::replace(&mut self.logged_rejection, true) => {
                tracing::warn!(node = %self.node, %endpoint, "the node rejected this gateway's connection; see the node's log for the reason");
            }
            Err(_) => {}
        }
        finish_handshake(connected?, endpoint, hello).await
    }

    /// Whether there is a better way than this one that might be tried.
    pub(super) fn can_upgrade(&self, current: &Endpoint, advertised: &[String], domain: &Domain) -> bool {
        domain.candidate_endpoints(advertised, self.link_offset).first().is_some_and(|best| best != current)
    }

    /// A connection broke. The next one is made over another link if there is one: what has become of this one, only a deadline may tell.
    pub(super) fn record_disconnect(
        &mut self,
        endpoint: &Endpoint,
        since: Instant,
        reason: &str,
        advertised: &[String],
        domain: &Domain,
    ) {
        if since.elapsed() < MIN_HEALTHY_LIFETIME.scaled() {
            self.avoid(endpoint, format!("disconnected right after connecting: {reason}"));
        } else if !self.alternatives(endpoint, advertised, domain).is_empty() {
            self.deprioritize(endpoint, format!("disconnected: {reason}"));
        }
    }

    /// Tries the other links first, and this one after them.
    fn deprioritize(&mut self, endpoint: &Endpoint, reason: String) {
        self.avoid(endpoint, reason);
        self.broken =
            Some(BrokenEndpoint { endpoint: endpoint.clone(), since: Instant::now(), has_failed: false });
    }

    fn is_avoided(&self, endpoint: &Endpoint) -> bool {
        self.avoided.iter().any(|(avoided, since, _)| avoided == endpoint && since.elapsed() < self.avoid_for)
    }

    fn avoid(&mut self, endpoint: &Endpoint, reason: String) {
        self.avoided.retain(|(avoided, ..)| avoided != endpoint);
        if let Some(broken) = self.broken.as_mut().filter(|broken| broken.endpoint == *endpoint) {
            broken.has_failed = true;
        }
        if self.avoided.len() < AVOIDED_MAX {
            self.avoided.push((endpoint.clone(), Instant::now(), reason));
        }
    }

    /// Says what carries the node's shards from now on, if that is news.
    fn log_endpoint(&mut self, endpoint: &Endpoint, usable: &[Endpoint]) {
        if self.logged_endpoint.replace(endpoint.clone()).as_ref() == Some(endpoint) {
            return;
        }
        let better = usable.iter().take_while(|better| *better != endpoint);
        let reasons: Vec<String> = better
            .filter_map(|better| self.avoided.iter().find(|(avoided, ..)| avoided == better))
            .map(|(endpoint, _, reason)| format!("{endpoint}: {reason}"))
            .collect();
        if reasons.is_empty() {
            tracing::info!(node = %self.node, %endpoint, "connected");
        } else {
            tracing::warn!(node = %self.node, %endpoint, instead_of = reasons.join("; "), "connected over a fallback endpoint");
        }
    }
}

fn options(hello: &Hello) -> ConnectOptions {
    ConnectOptions { private_data: hello.to_bytes(), deadline: CONNECT_DEADLINE }
}

/// The connection with the slots that the node grants it, if it is the right one.
async fn finish_handshake(
    connection: Connection,
    endpoint: &Endpoint,
    hello: &Hello,
) -> Result<Connected, AttemptError> {
    if connection.peer_private_data() != hello.to_bytes() {
        return Err(AttemptError::WrongNode);
    }
    match timeout(CONNECT_DEADLINE.scaled(), connection.recv()).await {
        Ok(Ok(Received::Message(message))) => match FromNode::from_bytes(&message) {
            // Nodes of earlier versions let in whom they have no memory for at the moment.
            Ok(FromNode::Slots { slots, .. }) if slots.is_empty() => Err(AttemptError::NoSlots),
            Ok(FromNode::Slots { slots, .. }) => {
                Ok(Connected { connection, slots, endpoint: endpoint.clone(), since: Instant::now() })
            }
            _ => Err(AttemptError::UnexpectedMessage),
        },
        _ => Err(AttemptError::NoGreeting),
    }
}

impl Connected {
    pub(super) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub(super) fn since(&self) -> Instant {
        self.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnect_does_not_wait_on_unreachable_address() {
        let usable: [Endpoint; 3] =
            ["tcp:10.0.1.7:1", "tcp:10.0.2.7:1", "shm:/a"].map(|text| text.parse().unwrap());
        let [unreachable, works, other] = &usable;
        let mut paths = Paths::new(NodeId(1), 0, Duration::from_secs(3600));
        let all = CONNECT_DEADLINE * 2;
        let tried = |paths: &Paths| {
            let order = paths.by_preference(&usable);
            let next = order.iter().copied().skip(1).map(Some).chain([None]);
            let timeout = order.iter().zip(next).map(|(link, next)| paths.connect_timeout(link, next));
            (timeout.collect::<Vec<_>>(), order)
        };
        assert_eq!(tried(&paths), (vec![FIRST_ATTEMPT_TIMEOUT, all, all], vec![unreachable, works, other]));
        paths.deprioritize(works, "broke".to_owned());
        assert_eq!(tried(&paths), (vec![FIRST_ATTEMPT_TIMEOUT, all, all], vec![unreachable, works, other]));
        paths.avoid(unreachable, "no answer".to_owned());
        assert_eq!(tried(&paths), (vec![all, all, RETRY_ATTEMPT_TIMEOUT], vec![works, other, unreachable]));
        paths.avoid(works, "refused".to_owned());
        paths.avoid(other, "refused".to_owned());
        assert_eq!(tried(&paths), (vec![all, RETRY_ATTEMPT_TIMEOUT, all], vec![works, unreachable, other]));
    }
}

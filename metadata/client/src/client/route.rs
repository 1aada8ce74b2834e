//! Finds the leader of each metadata Raft group, and routes requests to it.
//!
//! The replica that last responded for a group is tried first. A follower redirects to the leader.
//! A replica that is silent for [`attempt_timeout`] is skipped. Every retry of a command sends the
//! same bytes, so that the service can recognize duplicates and apply the command only once.
//!
//! A replica that failed to respond is *suspect*, and gets no requests until it responds to a probe.
//! If the leader is suspect, a follower that still hears from it relays the requests.
//!
//! A *link* is a connection to one replica that reconnects on demand. A *position* is an index into
//! the router's list of links.

use crate::client::{MetadataClientOptions, MetadataError};
use crate::net::{
    Connection, ExpectedPeer, Frame, FrameKind, Hello, Link, LinkError, LocalIdentity, Role,
    attempt_timeout, postcard_encoder,
};
use parking_lot::RwLock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tenfour_types::backoff::Backoff;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::level::LINK_PROBES_LEVEL;
use tenfour_types::{HostPort, Level, MetaGroupId, Scaled};

/// Minimum and maximum delay between passes over the replicas while there is no leader. The delay
/// doubles after each pass. Jitter keeps all clients from retrying at the same moment.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(100));
/// Default limit on the number of learned addresses. A learned address was reported by a replica
/// rather than configured.
const LEARNED_ADDRESSES_MAX: usize = 16;
/// The limit on learned addresses while all of them have an open connection. It is higher than
/// `LEARNED_ADDRESSES_MAX`, because a connected replica may lead a group and should not be evicted.
const CONNECTED_ADDRESSES_MAX: usize = 128;
/// Leaders are cached only for groups whose id is below this number.
const CACHED_LEADERS_MAX: usize = 128;
const NOT_RELAYED: usize = usize::MAX;

type RequestEncoder<'a> = dyn Fn(&mut Vec<u8>) -> std::io::Result<()> + Sync + 'a;

pub(super) struct Router {
    identity: LocalIdentity,
    timeout: Duration,
    links: RwLock<Vec<Arc<Link>>>,
    configured_address_count: usize,
    /// Current limit on learned addresses.
    learned_addresses_max: AtomicUsize,
    /// Where the search for an address to evict starts. This index counts only the learned
    /// addresses, and points roughly at the oldest one.
    eviction_cursor: AtomicUsize,
    /// For each group id, the index in `links` of the group's likely leader.
    leader_positions: Vec<AtomicUsize>,
    /// For each group id, the index in `links` of a suspect leader, if the replica at
    /// `leader_positions` relayed the last request to it. Otherwise `NOT_RELAYED`.
    relayed_leader_positions: Vec<AtomicUsize>,
}

/// The result of sending a request to one replica.
enum AttemptOutcome {
    Response(Frame),
    /// The request had no effect, because the replica is unreachable, overloaded or not the leader.
    /// Holds the likely leader's position in `links`, if known, and the reason for the failure.
    TryAnotherReplica(Option<usize>, String),
    /// The request was not sent, because the replica is suspect.
    Skipped(String),
    /// The request may have been applied.
    OutcomeUnknown,
    /// The peer has a different cluster id or cluster key.
    WrongPeer(String),
}

impl Router {
    pub(super) fn new(options: &MetadataClientOptions) -> Self {
        let hello = Hello::new(options.cluster, Role::Client);
        let identity = LocalIdentity::new(options.cluster_key.clone(), hello);
        let links = options.replica_addresses.iter().map(|address| {
            Arc::new(Link::new(
                address.clone(),
                identity.clone(),
                ExpectedPeer::AnyReplica,
            ))
        });
        let links: Vec<_> = links.collect();
        Self {
            identity,
            timeout: options.timeout.scaled(),
            configured_address_count: links.len(),
            links: RwLock::new(links),
            learned_addresses_max: AtomicUsize::new(LEARNED_ADDRESSES_MAX),
            eviction_cursor: AtomicUsize::new(0),
            leader_positions: (0..CACHED_LEADERS_MAX)
                .map(|_| AtomicUsize::new(0))
                .collect(),
            relayed_leader_positions: (0..CACHED_LEADERS_MAX)
                .map(|_| AtomicUsize::new(NOT_RELAYED))
                .collect(),
        }
    }

    /// Retransmits a command until it is applied or rejected, or the timeout expires.
    pub(super) async fn send_command<T: DeserializeOwned>(
        &self,
        kind: FrameKind,
        group: MetaGroupId,
        request: &(impl Serialize + Sync),
    ) -> Result<T, MetadataError> {
        self.send_to_leader(
            kind,
            group,
            request,
            self.timeout,
            MetadataError::OutcomeUnknown,
        )
        .await
    }

    /// Retries a read until it succeeds or is rejected, or the timeout expires.
    pub(super) async fn send_query<T: DeserializeOwned>(
        &self,
        kind: FrameKind,
        group: MetaGroupId,
        request: &(impl Serialize + Sync),
    ) -> Result<T, MetadataError> {
        let timeout_error = MetadataError::Unavailable(
            "timed out waiting for a response from a metadata replica".to_owned(),
        );
        self.send_to_leader(kind, group, request, self.timeout, timeout_error)
            .await
    }

    /// Sends a request to the group's leader, retrying until `timeout`. On timeout, returns
    /// `timeout_error` if a replica may have received the request, and `Unavailable` otherwise.
    ///
    /// Passing [`MetadataError::OutcomeUnknown`] as `timeout_error` marks the request as a command.
    /// Once a command may have been received, any later error is also reported as an unknown
    /// outcome.
    pub(super) async fn send_to_leader<T: DeserializeOwned>(
        &self,
        kind: FrameKind,
        group: MetaGroupId,
        request: &(impl Serialize + Sync),
        timeout: Duration,
        timeout_error: MetadataError,
    ) -> Result<T, MetadataError> {
        let is_command = timeout_error == MetadataError::OutcomeUnknown;
        let request = postcard_encoder(request);
        let response = self
            .retry_until_response(kind, group, &request, timeout, timeout_error)
            .await?;
        // A command that got a reply was applied. If the reply cannot be decoded, report an unknown
        // outcome, not a failure.
        match response.decode_extensible() {
            Some(response) => Ok(response),
            None if is_command => Err(MetadataError::OutcomeUnknown),
            None => Err(super::invalid_response_error()),
        }
    }

    async fn retry_until_response(
        &self,
        kind: FrameKind,
        group: MetaGroupId,
        request: &RequestEncoder<'_>,
        timeout: Duration,
        timeout_error: MetadataError,
    ) -> Result<Frame, MetadataError> {
        let deadline = Instant::now() + timeout;
        let mut may_have_been_received = false;
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        let mut failure_reason = String::new();
        let is_command = timeout_error == MetadataError::OutcomeUnknown;
        let mut position = self.leader_position(group);
        let mut attempt_count = 0;
        if is_planted(Bug::FollowerRead) && !is_command {
            position = rand::random_range(0..self.replica_count());
        }
        let first_position = position;
        // Replicas that have failed in the current pass over all replicas. Redirects to them are
        // ignored.
        let mut failed_positions = Vec::new();
        let mut wrong_peer_count = 0;
        let cached_relayed_leader = self.relayed_leader_positions.get(usize::from(group.0));
        let mut relayed_leader = cached_relayed_leader
            .map(|position| position.load(Ordering::Relaxed))
            .filter(|position| *position != NOT_RELAYED && self.link_at(*position).check_suspect());
        // Set after a redirect, which is followed even to a suspect replica.
        let mut is_redirected = false;
        loop {
            let remaining_time = deadline.saturating_duration_since(Instant::now());
            if remaining_time.is_zero() {
                return Err(if may_have_been_received {
                    timeout_error
                } else {
                    MetadataError::Unavailable(failure_reason)
                });
            }
            let link = self.link_at(position);
            let outcome = if !std::mem::take(&mut is_redirected) && self.should_skip(&link) {
                let reason = format!(
                    "the metadata replica at {} is not responding",
                    link.address()
                );
                Ok(AttemptOutcome::Skipped(reason))
            } else {
                let should_relay = relayed_leader.is_some();
                self.send_to_replica(&link, kind, group, request, remaining_time, should_relay)
                    .await
            };
            match outcome {
                Ok(AttemptOutcome::Response(frame)) => {
                    self.set_leader_position(group, position);
                    let new_position = relayed_leader.unwrap_or(NOT_RELAYED);
                    if let Some(cached_position) = cached_relayed_leader
                        && cached_position.load(Ordering::Relaxed) != new_position
                    {
                        cached_position.store(new_position, Ordering::Relaxed);
                    }
                    return Ok(frame);
                }
                // Even if this attempt was rejected, an earlier attempt whose response was lost may
                // have been applied.
                Err(error) => {
                    return Err(if may_have_been_received && is_command {
                        timeout_error
                    } else {
                        error
                    });
                }
                Ok(AttemptOutcome::TryAnotherReplica(Some(leader_position), _))
                    if relayed_leader.is_none()
                        && link
                            .current_connection()
                            .is_some_and(|connection| can_relay(&connection, kind))
                        && self.link_at(leader_position).check_suspect() =>
                {
                    relayed_leader = Some(leader_position);
                    continue;
                }
                Ok(AttemptOutcome::Skipped(reason)) => {
                    if failure_reason.is_empty() {
                        failure_reason = reason;
                    }
                }
                Ok(AttemptOutcome::TryAnotherReplica(leader_hint, reason)) => {
                    failed_positions.push(position);
                    failure_reason = reason;
                    if let Some(leader_position) = leader_hint
                        .filter(|hinted_position| !failed_positions.contains(hinted_position))
                    {
                        position = leader_position;
                        is_redirected = true;
                        continue;
                    }
                }
                Ok(AttemptOutcome::OutcomeUnknown) => {
                    failed_positions.push(position);
                    may_have_been_received = true;
                }
                Ok(AttemptOutcome::WrongPeer(reason)) => {
                    failed_positions.push(position);
                    wrong_peer_count += 1;
                    failure_reason = reason;
                }
            }
            attempt_count += 1;
            let replica_count = self.replica_count();
            position = (first_position + attempt_count) % replica_count;
            if attempt_count % replica_count == 0 {
                if wrong_peer_count >= replica_count && !may_have_been_received {
                    return Err(MetadataError::ClusterMismatch(failure_reason));
                }
                wrong_peer_count = 0;
                failed_positions.clear();
                tokio::time::sleep(backoff.next_delay(rand::random()).min(remaining_time)).await;
            }
        }
    }

    /// Whether the replica is suspect, and another one is not.
    fn should_skip(&self, link: &Arc<Link>) -> bool {
        link.check_suspect() && !self.links().iter().all(Link::check_suspect)
    }

    /// Sends the request to one replica. `Err` means that the request must not be retried.
    async fn send_to_replica(
        &self,
        link: &Link,
        kind: FrameKind,
        group: MetaGroupId,
        request: &RequestEncoder<'_>,
        remaining_time: Duration,
        should_relay: bool,
    ) -> Result<AttemptOutcome, MetadataError> {
        let attempt_timeout = remaining_time.min(attempt_timeout(kind));
        let connection = match tokio::time::timeout(attempt_timeout, link.get_or_connect()).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error @ LinkError::WrongPeer(..))) => {
                return Ok(AttemptOutcome::WrongPeer(error.to_string()));
            }
            Ok(Err(error)) => {
                link.mark_suspect();
                return Ok(AttemptOutcome::TryAnotherReplica(None, error.to_string()));
            }
            Err(_) => {
                link.mark_suspect();
                return Ok(AttemptOutcome::TryAnotherReplica(
                    None,
                    "timed out connecting to a metadata replica".to_owned(),
                ));
            }
        };
        let is_relayed = should_relay && can_relay(&connection, kind);
        let frame_kind = if is_relayed { FrameKind::Relay } else { kind };
        let encode_request = |out: &mut Vec<u8>| {
            out.extend(is_relayed.then_some(kind as u8));
            request(out)
        };
        let frame = match connection
            .request_with_timeout(attempt_timeout, frame_kind, group.0, encode_request)
            .await
        {
            Ok(frame) => frame,
            Err(LinkError::TooLargeOrTooManyInFlight) => {
                return Err(MetadataError::Rejected(
                    LinkError::TooLargeOrTooManyInFlight.to_string(),
                ));
            }
            Err(LinkError::ConnectionLost) => {
                link.mark_suspect();
                return Ok(AttemptOutcome::OutcomeUnknown);
            }
            Err(error) => return Ok(AttemptOutcome::TryAnotherReplica(None, error.to_string())),
        };
        Ok(match frame.kind {
            FrameKind::Success => AttemptOutcome::Response(frame),
            FrameKind::NotLeader => {
                let leader_id_and_address: Option<(u64, String)> = frame.decode().flatten();
                let leader_position = leader_id_and_address.and_then(|(replica_id, address)| {
                    self.find_or_add_replica(replica_id, &address)
                });
                AttemptOutcome::TryAnotherReplica(
                    leader_position,
                    "the metadata group has no leader".to_owned(),
                )
            }
            FrameKind::OutcomeUnknown => AttemptOutcome::OutcomeUnknown,
            FrameKind::Busy => AttemptOutcome::TryAnotherReplica(
                None,
                "too many requests are queued on the metadata replica".to_owned(),
            ),
            _ => return Err(MetadataError::Rejected(frame.decode().unwrap_or_default())),
        })
    }

    /// Returns the position in `links` of the connected replica with this id. If there is none,
    /// adds `address` and returns its position.
    fn find_or_add_replica(&self, replica_id: u64, address: &str) -> Option<usize> {
        let links = self.links.read();
        let position_by_id = links.iter().position(|link| {
            link.current_connection()
                .is_some_and(|connection| connection.replica_id == replica_id)
        });
        if position_by_id.is_some() {
            return position_by_id;
        }
        drop(links);
        Some(self.add_address(&address.parse().ok()?))
    }

    /// Raises the limit on learned addresses to at least twice `replica_count`.
    pub(super) fn raise_learned_address_limit(&self, replica_count: usize) {
        self.learned_addresses_max
            .fetch_max(2 * replica_count, Ordering::Relaxed);
    }

    /// Remembers an address, and returns its position in `links`. If the limit on learned addresses
    /// is reached, evicts the oldest one that is not connected. If all are connected, evicts the
    /// oldest one.
    pub(super) fn add_address(&self, address: &HostPort) -> usize {
        let find_position =
            |links: &[Arc<Link>]| links.iter().position(|link| link.address() == address);
        let position = find_position(&self.links.read());
        if let Some(position) = position {
            return position;
        }
        let mut links = self.links.write();
        if let Some(position) = find_position(&links) {
            return position;
        }
        let new_link = Arc::new(self.new_link_to(address));
        let learned_links = links
            .get_mut(self.configured_address_count..)
            .unwrap_or_default();
        let learned_count = learned_links.len();
        let is_disconnected = |link: &Arc<Link>| link.current_connection().is_none();
        let has_space = learned_count < self.learned_addresses_max.load(Ordering::Relaxed);
        if has_space
            || (learned_count < CONNECTED_ADDRESSES_MAX
                && !learned_links.iter().any(is_disconnected))
        {
            links.push(new_link);
            return links.len() - 1;
        }
        let oldest_learned_index = self.eviction_cursor.load(Ordering::Relaxed) % learned_count;
        let mut learned_indexes_by_age = (oldest_learned_index
            ..oldest_learned_index + learned_count)
            .map(|learned_index| learned_index % learned_count);
        let evicted_learned_index = learned_indexes_by_age
            .find(|learned_index| {
                learned_links
                    .get(*learned_index)
                    .is_some_and(is_disconnected)
            })
            .unwrap_or(oldest_learned_index);
        if let Some(link) = learned_links.get_mut(evicted_learned_index) {
            *link = new_link;
        }
        self.eviction_cursor.store(
            (evicted_learned_index + 1) % learned_count,
            Ordering::Relaxed,
        );
        self.configured_address_count + evicted_learned_index
    }

    /// Creates a separate link to the replica at `address`, without adding it to `links`.
    pub(super) fn new_link_to(&self, address: &HostPort) -> Link {
        Link::new(
            address.clone(),
            self.identity.clone(),
            ExpectedPeer::AnyReplica,
        )
    }

    pub(super) fn links(&self) -> Vec<Arc<Link>> {
        self.links.read().clone()
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    fn replica_count(&self) -> usize {
        self.links.read().len().max(1)
    }

    fn link_at(&self, position: usize) -> Arc<Link> {
        let links = self.links.read();
        match links.get(position % links.len().max(1)) {
            Some(link) => Arc::clone(link),
            // No addresses are known. Return a link to port 0, so that connecting always fails.
            None => Arc::new(Link::new(
                ([127, 0, 0, 1], 0),
                self.identity.clone(),
                ExpectedPeer::AnyReplica,
            )),
        }
    }

    pub(super) fn leader_position(&self, group: MetaGroupId) -> usize {
        self.leader_positions
            .get(usize::from(group.0))
            .map_or(0, |cached_position| cached_position.load(Ordering::Relaxed))
    }

    fn set_leader_position(&self, group: MetaGroupId, position: usize) {
        let position = position % self.replica_count();
        if let Some(cached_position) = self.leader_positions.get(usize::from(group.0))
            && cached_position.load(Ordering::Relaxed) != position
        {
            cached_position.store(position, Ordering::Relaxed);
        }
    }
}

/// Whether the connected replica can relay this kind of request. The leader sees the relay's feature
/// level in place of this process's, so the two must be equal.
fn can_relay(connection: &Connection, kind: FrameKind) -> bool {
    kind.can_be_relayed()
        && connection.max_feature_level >= LINK_PROBES_LEVEL
        && connection.max_feature_level == Level::process_max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{FrameReader, Outbox};
    use std::net::SocketAddr;
    use tenfour_rdma::{ClusterKey, handshake};
    use tenfour_types::ClusterId;
    use tokio::net::TcpListener;

    const CLUSTER: ClusterId = ClusterId([3; 16]);

    /// Starts a mock replica that responds to every request with a frame of kind `response_kind`
    /// and the body "no". If `response_kind` is `None`, it disconnects instead.
    async fn spawn_mock_replica(replica_id: u64, response_kind: Option<FrameKind>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let hello = Hello::new(
                    CLUSTER,
                    Role::Replica {
                        id: replica_id,
                        incarnation: 1,
                    },
                );
                let key = ClusterKey::from_bytes([7; 32]);
                handshake::accept(&mut stream, &key, &hello.to_bytes())
                    .await
                    .unwrap();
                let (read_half, write_half) = stream.into_split();
                let mut frame_reader = FrameReader::new(read_half, None);
                let outbox = Outbox::new(write_half, None);
                while let Ok(Some(frame)) = frame_reader.next().await {
                    let Some(kind) = response_kind else { break };
                    outbox.enqueue(|out| {
                        Frame::write(out, frame.request_id, kind, frame.group_id, &"no")
                    });
                    outbox.try_flush();
                }
            }
        });
        address
    }

    /// Starts a mock replica that accepts connections but never responds.
    async fn spawn_silent_replica() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut open_streams = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let hello = Hello::new(
                    CLUSTER,
                    Role::Replica {
                        id: 9,
                        incarnation: 1,
                    },
                );
                let key = ClusterKey::from_bytes([7; 32]);
                handshake::accept(&mut stream, &key, &hello.to_bytes())
                    .await
                    .unwrap();
                open_streams.push(stream);
            }
        });
        address
    }

    #[tokio::test]
    async fn heartbeat_fails_over_from_unresponsive_leader() {
        let replica_addresses = vec![
            spawn_silent_replica().await,
            spawn_mock_replica(2, Some(FrameKind::Success)).await,
        ];
        let router = Router::new(&MetadataClientOptions::new(
            CLUSTER,
            ClusterKey::from_bytes([7; 32]),
            replica_addresses,
        ));
        let timeout_error = MetadataError::Unavailable("late".to_owned());
        let timeout = crate::client::HEARTBEAT_TIMEOUT;
        let response = router
            .send_to_leader::<String>(
                FrameKind::Heartbeat,
                MetaGroupId(0),
                &1,
                timeout,
                timeout_error,
            )
            .await;
        assert_eq!(response, Ok("no".to_owned()));
        assert_eq!(
            router.leader_position(MetaGroupId(0)),
            1,
            "the next request should go to the new leader first"
        );
    }

    async fn send_and_expect_error(
        response_kinds: [Option<FrameKind>; 2],
        timeout_error: MetadataError,
    ) -> MetadataError {
        let replica_addresses = vec![
            spawn_mock_replica(1, response_kinds[0]).await,
            spawn_mock_replica(2, response_kinds[1]).await,
        ];
        let router = Router::new(&MetadataClientOptions::new(
            CLUSTER,
            ClusterKey::from_bytes([7; 32]),
            replica_addresses,
        ));
        let timeout = Duration::from_secs(5);
        router
            .send_to_leader::<bool>(
                FrameKind::Commit,
                MetaGroupId(1),
                &1,
                timeout,
                timeout_error,
            )
            .await
            .unwrap_err()
    }

    #[tokio::test]
    async fn possibly_delivered_command_stays_outcome_unknown() {
        let outcome_unknown = || MetadataError::OutcomeUnknown;
        let rejected_error = MetadataError::Rejected("no".to_owned());
        assert_eq!(
            send_and_expect_error([None, Some(FrameKind::Rejected)], outcome_unknown()).await,
            outcome_unknown()
        );
        assert_eq!(
            send_and_expect_error([Some(FrameKind::Rejected), None], outcome_unknown()).await,
            rejected_error
        );
        // The reply cannot be decoded as a `bool`, but it shows that the command was applied. The
        // outcome is therefore unknown, not a failure.
        assert_eq!(
            send_and_expect_error(
                [Some(FrameKind::NotLeader), Some(FrameKind::Success)],
                outcome_unknown()
            )
            .await,
            outcome_unknown()
        );
        // A read never has an unknown outcome.
        let timeout_error = MetadataError::Unavailable("late".to_owned());
        assert_eq!(
            send_and_expect_error([None, Some(FrameKind::Rejected)], timeout_error).await,
            rejected_error
        );
    }

    #[tokio::test]
    async fn address_eviction_keeps_newest_and_connected_replicas() {
        let configured_address = spawn_mock_replica(1, Some(FrameKind::Success)).await;
        let options = MetadataClientOptions::new(
            CLUSTER,
            ClusterKey::from_bytes([7; 32]),
            vec![configured_address],
        );
        let router = Router::new(&options);
        let connected_address =
            HostPort::from(spawn_mock_replica(2, Some(FrameKind::Success)).await);
        let connection = router
            .link_at(router.add_address(&connected_address))
            .get_or_connect()
            .await
            .unwrap();
        for port in 1..=3 * LEARNED_ADDRESSES_MAX as u16 {
            let address = HostPort::from(([127, 0, 0, 1], port));
            assert_eq!(
                *router.link_at(router.add_address(&address)).address(),
                address
            );
            assert_eq!(
                router
                    .link_at(router.add_address(&connected_address))
                    .current_connection()
                    .unwrap()
                    .replica_id,
                connection.replica_id
            );
        }
        let links = router.links();
        assert_eq!(
            (links.len(), links[0].address()),
            (1 + LEARNED_ADDRESSES_MAX, &configured_address.into())
        );
    }
}

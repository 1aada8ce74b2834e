//! Implements openraft's network traits over the metadata service's TCP transport. All Raft groups
//! share the connections to each peer process. A *link* is a connection that is reopened on demand.
//!
//! Each replica has an *incarnation*, an id that changes when its database is recreated. A peer is
//! accepted as a member only if its incarnation matches the one in the Raft membership.
//!
//! A peer's address in this process's configuration takes precedence over the one in the Raft
//! membership. This lets a replica change its address.
//!
//! In openraft, a *vote* is a term and a replica id. It identifies a leader or a candidate.

mod append;
mod catch_up;
mod heartbeats;
mod pre_vote;
mod reachability;
mod transfers;
mod vote_guard;

pub(super) use heartbeats::has_majority;
pub(crate) use heartbeats::{GroupHeartbeat, GroupLiveness, run_combined_heartbeats};
pub(super) use pre_vote::wins_pre_vote;
pub(crate) use reachability::Reachability;
pub(super) use vote_guard::poll_peer_logs;

use crate::raft::CatchUpTracker;
use crate::raft_types::{LogId, Replica, SnapshotMeta, Supervisor, TypeConfig, Vote};
use crate::store::{GroupArchive, LogStore};
use append::{AppendSizeLimit, InFlightAppend};
use heartbeats::LivenessRegistry;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, Snapshot};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::{
    Connection, ExpectedPeer, Frame, FrameKind, Link, LinkError, LocalIdentity, postcard_encoder,
};
use tenfour_types::{HostPort, Scaled};
use thiserror::Error;
use tokio::sync::Notify;
use transfers::OutgoingTransfers;
use vote_guard::VoteGuard;

/// Delay before retrying an unreachable peer.
const RETRY_DELAY: Duration = Duration::from_millis(150);

/// Maps a replica's id and address to its incarnation and connections.
type PeerMap = BTreeMap<(u64, HostPort), (u128, Arc<PeerConnections>)>;

/// The connections to one replica, shared by all groups.
struct PeerConnections {
    control_link: Arc<Link>,
    /// A separate connection for large batches of entries, so that they do not delay heartbeats.
    bulk_link: Link,
    /// A separate connection for the requests that this replica relays for clients.
    relay_link: Arc<Link>,
    append_size_limit: AppendSizeLimit,
}

impl PeerConnections {
    fn new(address: HostPort, identity: &LocalIdentity, expected_peer: ExpectedPeer) -> Arc<Self> {
        let new_link = || Link::new(address.clone(), identity.clone(), expected_peer);
        Arc::new(Self {
            control_link: Arc::new(new_link()),
            bulk_link: new_link(),
            relay_link: Arc::new(new_link()),
            append_size_limit: AppendSizeLimit::default(),
        })
    }
}

/// The connections to the other replicas.
pub(crate) struct PeerLinks {
    identity: LocalIdentity,
    configured_addresses: BTreeMap<u64, HostPort>,
    peers: Mutex<PeerMap>,
    transfers: Arc<OutgoingTransfers>,
    liveness_registry: LivenessRegistry,
    pub(crate) reachability: Arc<Reachability>,
}

impl PeerLinks {
    pub(crate) fn new(
        identity: LocalIdentity,
        configured_addresses: BTreeMap<u64, HostPort>,
    ) -> Self {
        let peers = Mutex::default();
        let transfers = Arc::default();
        let liveness_registry = LivenessRegistry::default();
        Self {
            identity,
            configured_addresses,
            peers,
            transfers,
            liveness_registry,
            reachability: Arc::default(),
        }
    }

    /// Returns the control link to a member. It carries everything except large batches of entries.
    pub(crate) fn control_link(
        &self,
        replica_id: u64,
        replica: &Replica,
    ) -> Result<Arc<Link>, InvalidAddress> {
        Ok(Arc::clone(
            &self.connections_to(replica_id, replica)?.control_link,
        ))
    }

    pub(crate) fn relay_link(
        &self,
        replica_id: u64,
        replica: &Replica,
    ) -> Result<Arc<Link>, InvalidAddress> {
        Ok(Arc::clone(
            &self.connections_to(replica_id, replica)?.relay_link,
        ))
    }

    fn connections_to(
        &self,
        replica_id: u64,
        replica: &Replica,
    ) -> Result<Arc<PeerConnections>, InvalidAddress> {
        // The memberships of different groups may temporarily disagree on a replica's address.
        // Prefer the configured address, so that one connection serves all groups.
        let address: HostPort = match self.configured_addresses.get(&replica_id) {
            Some(address) => address.clone(),
            None => replica
                .address
                .parse()
                .map_err(|_| InvalidAddress(replica.address.clone()))?,
        };
        let incarnation = replica.incarnation;
        let mut peers = self.peers.lock();
        if let Some((cached_incarnation, peer)) = peers.get(&(replica_id, address.clone()))
            && *cached_incarnation == incarnation
        {
            return Ok(Arc::clone(peer));
        }
        let expected_peer = ExpectedPeer::Replica {
            id: replica_id,
            incarnation,
        };
        let peer = PeerConnections::new(address.clone(), &self.identity, expected_peer);
        peers.insert((replica_id, address), (incarnation, Arc::clone(&peer)));
        Ok(peer)
    }

    /// Closes all connections.
    pub(crate) fn close(&self) {
        self.transfers.close();
        self.peers.lock().clear();
    }
}

/// Creates openraft's network clients for one group.
pub(crate) struct NetworkFactory(Arc<GroupNetwork>);

/// State shared by all of one Raft group's network clients. There is one client per peer.
pub(super) struct GroupNetwork {
    pub(super) group_id: u16,
    pub(super) links: Arc<PeerLinks>,
    /// Until this time, this leader sends no entries or heartbeats, so that the others elect a
    /// better connected one. openraft 0.9 cannot transfer leadership.
    yield_until: Mutex<Option<Instant>>,
    /// Notified when a peer with a shorter log rejects this replica's vote request only because it
    /// voted for itself. This replica then campaigns again.
    pub(super) election_blocked: Arc<Notify>,
    /// Tracks the replicas that were sent a snapshot.
    pub(super) catch_up_tracker: CatchUpTracker,
    pub(super) supervisor: Supervisor,
    pub(super) vote_guard: VoteGuard,
    persisted_vote: Arc<Mutex<Option<Vote>>>,
    /// The Raft log. It and `archive` supply the entries for lagging replicas.
    log: LogStore,
    archive: GroupArchive,
}

impl GroupNetwork {
    pub(super) fn yield_leadership_until(&self, deadline: Option<Instant>) {
        *self.yield_until.lock() = deadline;
    }

    pub(super) fn is_yielding(&self) -> bool {
        self.yield_until
            .lock()
            .is_some_and(|deadline| Instant::now() < deadline)
    }
}

impl NetworkFactory {
    pub(super) fn new(
        group_id: u16,
        links: Arc<PeerLinks>,
        log: LogStore,
        archive: GroupArchive,
    ) -> Self {
        let election_blocked = Arc::default();
        let catch_up_tracker = CatchUpTracker::default();
        let persisted_vote = log.shared_vote();
        let supervisor = Supervisor::default();
        let vote_guard = VoteGuard::default();
        Self(Arc::new(GroupNetwork {
            group_id,
            links,
            yield_until: Mutex::default(),
            election_blocked,
            catch_up_tracker,
            supervisor,
            vote_guard,
            persisted_vote,
            log,
            archive,
        }))
    }

    pub(super) fn group_network(&self) -> Arc<GroupNetwork> {
        Arc::clone(&self.0)
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, peer_id: u64, replica: &Replica) -> PeerClient {
        PeerClient::new(
            peer_id,
            self.0.links.connections_to(peer_id, replica),
            self.group_network(),
        )
    }
}

/// A message without entries is not sent if the peer has acknowledged commands within this time.
const COMMIT_NOTICE_WINDOW: Duration = Duration::from_millis(20);

/// The network client for one peer of one group.
pub(crate) struct PeerClient {
    peer_id: u64,
    connections: Result<Arc<PeerConnections>, InvalidAddress>,
    network: Arc<GroupNetwork>,
    in_flight_append: Option<InFlightAppend>,
    /// The last entry that the peer acknowledged.
    last_acknowledged_log_id: Option<LogId>,
    /// Set if the last request carried commands, and the peer has acknowledged them.
    commands_acknowledged_at: Option<Instant>,
}

/// The first message of a snapshot transfer.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotBegin {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

/// A member's address is not `HOST:PORT`.
#[derive(Debug, Clone, Error)]
#[error("invalid replica address {0:?}: expected HOST:PORT")]
pub(crate) struct InvalidAddress(String);

#[derive(Debug, Error)]
enum CallError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Address(InvalidAddress),
    #[error("the peer replica rejected the request: {0}")]
    Rejected(String),
    #[error("failed to decode the peer replica's response")]
    Malformed,
    #[error("this replica is no longer the leader: it has voted for another leader")]
    Deposed,
    #[error("this replica is handing its leadership over to a better connected one")]
    Yielding,
}

impl PeerClient {
    fn new(
        peer_id: u64,
        connections: Result<Arc<PeerConnections>, InvalidAddress>,
        network: Arc<GroupNetwork>,
    ) -> Self {
        Self {
            peer_id,
            connections,
            network,
            in_flight_append: None,
            commands_acknowledged_at: None,
            last_acknowledged_log_id: None,
        }
    }

    fn connections(&self) -> Result<&Arc<PeerConnections>, CallError> {
        self.connections
            .as_ref()
            .map_err(|error| CallError::Address(error.clone()))
    }

    fn control_link(&self) -> Result<&Link, CallError> {
        Ok(&self.connections()?.control_link)
    }

    /// Tracks which entries the peer has acknowledged, and logs a warning if `response` shows that
    /// the peer has lost any of them. No repair is needed here, because openraft resends the
    /// entries itself.
    fn warn_if_peer_lost_entries(
        &mut self,
        prev_log_id: Option<LogId>,
        last_log_id: Option<LogId>,
        response: &AppendEntriesResponse<u64>,
    ) {
        match response {
            AppendEntriesResponse::Success => {
                self.last_acknowledged_log_id = self.last_acknowledged_log_id.max(last_log_id);
            }
            AppendEntriesResponse::PartialSuccess(matched_log_id) => {
                self.last_acknowledged_log_id = self.last_acknowledged_log_id.max(*matched_log_id);
            }
            AppendEntriesResponse::Conflict if prev_log_id <= self.last_acknowledged_log_id => {
                tracing::warn!(
                    group = self.network.group_id,
                    replica = self.peer_id,
                    acknowledged = self
                        .last_acknowledged_log_id
                        .take()
                        .map(|entry| entry.index),
                    "a metadata replica has lost log entries that it acknowledged; replicating them \
                 again. Was its directory restored from a snapshot?"
                );
            }
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => {}
        }
    }

    /// Fails if this replica has been deposed. openraft would otherwise keep sending entries from a
    /// log that the new leader may have overwritten.
    fn ensure_not_deposed(&self, leader_vote: Vote) -> Result<(), CallError> {
        let is_deposed = self
            .network
            .persisted_vote
            .lock()
            .is_some_and(|persisted_vote| persisted_vote > leader_vote);
        if is_deposed {
            Err(CallError::Deposed)
        } else {
            Ok(())
        }
    }

    async fn call_peer<A: serde::de::DeserializeOwned>(
        &self,
        timeout: Duration,
        kind: FrameKind,
        write_body: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> Result<A, CallError> {
        let link = self.control_link()?;
        // openraft cancels this call after `timeout`. While a peer is down, that happens several
        // times a second, so `TimeoutLogger` rate-limits its log messages.
        let _timeout_logger = TimeoutLogger::new(link.address(), timeout);
        self.call_on_connection(&*link.get_or_connect().await?, timeout, kind, write_body)
            .await
    }

    async fn call_on_connection<A: serde::de::DeserializeOwned>(
        &self,
        connection: &Connection,
        timeout: Duration,
        kind: FrameKind,
        write_body: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> Result<A, CallError> {
        decode_response(
            &connection
                .request_with_timeout(timeout, kind, self.network.group_id, write_body)
                .await?,
        )
    }
}

fn decode_response<A: serde::de::DeserializeOwned>(frame: &Frame) -> Result<A, CallError> {
    match frame.kind {
        FrameKind::Success => frame.decode().ok_or(CallError::Malformed),
        _ => Err(CallError::Rejected(rejection_reason(frame))),
    }
}

/// A guard that logs a timeout if it is dropped after 90% of a call's timeout has passed. openraft
/// cancels a call by dropping its future, so such a late drop means that the call timed out.
struct TimeoutLogger {
    address: HostPort,
    timed_out_after: Instant,
}

impl TimeoutLogger {
    fn new(address: &HostPort, timeout: Duration) -> Self {
        Self {
            address: address.clone(),
            timed_out_after: Instant::now() + timeout.mul_f64(0.9),
        }
    }
}

impl Drop for TimeoutLogger {
    fn drop(&mut self) {
        let now = Instant::now();
        if now >= self.timed_out_after {
            LinkError::Unreachable(
                self.address.clone(),
                "timed out waiting for a response".to_owned(),
            )
            .log_rate_limited(now);
        }
    }
}

fn rejection_reason(response: &Frame) -> String {
    response
        .decode()
        .unwrap_or_else(|| format!("{:?}", response.kind))
}

/// Whether a vote request was rejected only because of a candidate with an older log. This is the
/// case if both of these hold:
///
/// - The peer's log is older than the requester's.
/// - The peer has voted for a candidate that has not won, typically itself, and that vote outranks
///   the requester's. openraft ranks votes by term, then by replica id.
fn is_blocked_by_stale_candidate(request: &VoteRequest<u64>, response: &VoteResponse<u64>) -> bool {
    !response.vote_granted
        && !response.vote.committed
        && response.vote > request.vote
        && response.last_log_id < request.last_log_id
}

type RpcError = RPCError<u64, Replica, RaftError<u64>>;

fn to_rpc_error(error: CallError) -> RpcError {
    if let CallError::Link(error @ (LinkError::Unreachable(..) | LinkError::WrongPeer(..))) = &error
    {
        error.log_rate_limited(Instant::now());
    }
    match &error {
        CallError::Link(LinkError::ConnectionLost) => RPCError::Network(NetworkError::new(&error)),
        _ => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

impl RaftNetwork<TypeConfig> for PeerClient {
    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        self.ensure_not_deposed(request.vote)
            .map_err(to_rpc_error)?;
        if self.network.is_yielding() {
            return Err(to_rpc_error(CallError::Yielding));
        }
        let prev_log_id = request.prev_log_id;
        // After each commit, openraft announces the commit index in a message without entries. Leave
        // that to the next entries, or to the next combined heartbeat.
        let has_just_acknowledged = self
            .commands_acknowledged_at
            .take()
            .is_some_and(|at| at.elapsed() < COMMIT_NOTICE_WINDOW);
        if has_just_acknowledged
            && request.entries.is_empty()
            && prev_log_id == self.last_acknowledged_log_id
        {
            return Ok(AppendEntriesResponse::Success);
        }
        // Followers of group 0 must apply changes at once, since they serve watchers.
        let can_defer_commit_notice = self.network.group_id != 0
            && !request.entries.is_empty()
            && request
                .entries
                .iter()
                .all(|entry| matches!(entry.payload, openraft::EntryPayload::Normal(_)));
        request.leader_commit = self.network.log.limit_to_durable(request.leader_commit);
        let timeout = option.hard_ttl();
        let last_log_id = request
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(prev_log_id);
        let response = if request.entries.is_empty() {
            self.call_peer(timeout, FrameKind::Append, postcard_encoder(&request))
                .await
        } else {
            self.send_entries(request, timeout).await
        };
        let response = response.map_err(to_rpc_error)?;
        self.warn_if_peer_lost_entries(prev_log_id, last_log_id, &response);
        if can_defer_commit_notice && response == AppendEntriesResponse::Success {
            self.commands_acknowledged_at = Some(Instant::now());
        }
        Ok(response)
    }

    async fn install_snapshot(
        &mut self,
        _: openraft::raft::InstallSnapshotRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<
        openraft::raft::InstallSnapshotResponse<u64>,
        RPCError<u64, Replica, RaftError<u64, openraft::error::InstallSnapshotError>>,
    > {
        let error = CallError::Rejected(
            "snapshots are streamed; openraft's chunked transfer is not supported".to_owned(),
        );
        Err(RPCError::Unreachable(Unreachable::new(&error)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        if let Some(rejection) = self
            .network
            .vote_guard
            .reject_if_outdated(&request, request.vote)
        {
            return Ok(rejection);
        }
        let response = self
            .call_peer(
                option.hard_ttl(),
                FrameKind::Vote,
                postcard_encoder(&request),
            )
            .await
            .map_err(to_rpc_error)?;
        if is_blocked_by_stale_candidate(&request, &response) {
            self.network.election_blocked.notify_one();
        }
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let mut unfinished_copy = None;
        let result = tokio::select! {
            closed = cancel => Err(closed.into()),
            result = self.catch_up_peer(vote, snapshot, &mut unfinished_copy) => result,
        };
        if result.is_err() {
            let GroupNetwork {
                group_id,
                links,
                catch_up_tracker,
                ..
            } = &*self.network;
            catch_up_tracker.mark_interrupted(self.peer_id, Instant::now());
            if let Some(table_copy) = unfinished_copy.filter(|copy| !copy.is_fully_sent) {
                links
                    .transfers
                    .keep_interrupted(*group_id, self.peer_id, table_copy);
            }
        }
        result.map(SnapshotResponse::new)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_DELAY.scaled()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::SnapshotStream;
    use crate::store::{LogDatabase, Writer};
    use bytes::Bytes;
    use openraft::CommittedLeaderId;
    use std::path::Path;
    use tenfour_metadata_client::client::{GroupStatus, ReplicaStatus};
    use tenfour_metadata_client::net::{FrameReader, Hello, Role};
    use tenfour_rdma::{ClusterKey, handshake};
    use tenfour_types::{ClusterId, MetaGroupId};
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tokio::sync::watch;
    use tokio::time::timeout;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn test_identity() -> LocalIdentity {
        let hello = Hello::new(
            ClusterId([1; 16]),
            Role::Replica {
                id: 2,
                incarnation: 2,
            },
        );
        LocalIdentity::new(ClusterKey::from_bytes([7; 32]), hello)
    }

    /// Returns the network of group 1, with an empty log.
    fn test_network(dir: &Path) -> Arc<GroupNetwork> {
        let database = Arc::new(LogDatabase::open(&dir.join("log")).unwrap());
        let loaded_log = database
            .recover_logs()
            .unwrap()
            .remove(&1)
            .unwrap_or_default();
        let writer = Writer::start(Arc::clone(&database)).unwrap();
        let log = LogStore::new(1, database, writer, loaded_log);
        let archive = log.open_archive(1 << 30);
        NetworkFactory::new(
            1,
            Arc::new(PeerLinks::new(test_identity(), BTreeMap::new())),
            log,
            archive,
        )
        .group_network()
    }

    fn replica_status(applied_index: u64) -> ReplicaStatus {
        let group_status = GroupStatus {
            group: MetaGroupId(1),
            leader_id: Some(1),
            term: 1,
            voters: vec![1, 2],
            learners: Vec::new(),
            last_log_index: applied_index,
            applied_index,
            purged_index: 0,
        };
        ReplicaStatus {
            replica_id: 2,
            groups: vec![group_status],
        }
    }

    /// The part of a snapshot that `mock_snapshot_receiver` has received.
    #[derive(Default)]
    struct ReceivedSnapshot {
        begin_count: usize,
        bytes: Vec<u8>,
        has_disconnected: bool,
        is_installed: bool,
    }

    /// A mock replica that receives a 30-byte snapshot in three chunks. On the first arrival of the
    /// third chunk, it discards the chunk and drops the connection.
    async fn mock_snapshot_receiver(listener: TcpListener, received: Arc<Mutex<ReceivedSnapshot>>) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let identity = test_identity();
            let received = Arc::clone(&received);
            tokio::spawn(async move {
                handshake::accept(
                    &mut stream,
                    &identity.cluster_key,
                    &identity.hello.to_bytes(),
                )
                .await
                .unwrap();
                let (read_half, mut write_half) = stream.into_split();
                let mut frame_reader = FrameReader::new(read_half, None);
                while let Ok(Some(Frame {
                    request_id,
                    kind,
                    group_id,
                    body,
                })) = frame_reader.next().await
                {
                    let mut out = Vec::new();
                    let response_kind = FrameKind::Success;
                    {
                        let mut received = received.lock();
                        match kind {
                            FrameKind::Status => {
                                let applied_index = if received.is_installed { 9 } else { 0 };
                                Frame::write(
                                    &mut out,
                                    request_id,
                                    response_kind,
                                    group_id,
                                    &replica_status(applied_index),
                                )
                                .unwrap();
                            }
                            FrameKind::SnapshotBegin => {
                                received.begin_count += 1;
                                Frame::write(&mut out, request_id, response_kind, group_id, &7u64)
                                    .unwrap();
                            }
                            FrameKind::SnapshotChunk => {
                                if received.bytes.len() == 20 && !received.has_disconnected {
                                    received.has_disconnected = true;
                                    return;
                                }
                                received.bytes.extend_from_slice(&body[8..]);
                                Frame::write(&mut out, request_id, response_kind, group_id, &())
                                    .unwrap();
                            }
                            FrameKind::SnapshotResume => {
                                let session_and_offset = (8u64, received.bytes.len() as u64);
                                Frame::write(
                                    &mut out,
                                    request_id,
                                    response_kind,
                                    group_id,
                                    &session_and_offset,
                                )
                                .unwrap();
                            }
                            FrameKind::SnapshotEnd => {
                                received.is_installed = true;
                                Frame::write(
                                    &mut out,
                                    request_id,
                                    response_kind,
                                    group_id,
                                    &Vote::new(1, 1),
                                )
                                .unwrap();
                            }
                            _ => {
                                let success = AppendEntriesResponse::<u64>::Success;
                                Frame::write(
                                    &mut out,
                                    request_id,
                                    response_kind,
                                    group_id,
                                    &success,
                                )
                                .unwrap();
                            }
                        }
                    }
                    write_half.write_all(&out).await.unwrap();
                }
            });
        }
    }

    #[tokio::test]
    async fn interrupted_snapshot_resumes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = PeerConnections::new(
            listener.local_addr().unwrap().into(),
            &test_identity(),
            ExpectedPeer::AnyReplica,
        );
        let received = Arc::<Mutex<ReceivedSnapshot>>::default();
        let replica_task = tokio::spawn(mock_snapshot_receiver(listener, Arc::clone(&received)));
        let dir = tempfile::tempdir().unwrap();
        let mut client = PeerClient::new(2, Ok(peer), test_network(dir.path()));
        let mut try_send_snapshot = async |first_byte: u8| {
            let (chunk_sender, chunk_receiver) = tokio::sync::mpsc::channel(3);
            for chunk_number in 0..3 {
                chunk_sender
                    .send(Ok(Bytes::from(vec![first_byte + chunk_number; 10])))
                    .await
                    .unwrap();
            }
            let last_log_id = Some(LogId::new(CommittedLeaderId::new(1, 1), 9));
            let meta = SnapshotMeta {
                last_log_id,
                ..SnapshotMeta::default()
            };
            let snapshot = Snapshot {
                meta,
                snapshot: Box::new(SnapshotStream::from_chunks(chunk_receiver)),
            };
            let option = RPCOption::new(TIMEOUT);
            client
                .full_snapshot(Vote::new(1, 1), snapshot, std::future::pending(), option)
                .await
                .is_ok()
        };
        assert!(
            !try_send_snapshot(1).await,
            "the interrupted transfer must fail"
        );
        assert!(try_send_snapshot(100).await);
        let received = received.lock();
        assert_eq!(
            (received.begin_count, &received.bytes),
            (1, &[[1; 10], [2; 10], [3; 10]].concat())
        );
        replica_task.abort();
    }

    /// A mock replica that ignores heartbeats, and finishes installing a snapshot only after it has
    /// accepted three connections.
    async fn mock_unresponsive_installer(listener: TcpListener, identity: LocalIdentity) {
        let connection_count = Arc::new(watch::Sender::new(0));
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let identity = identity.clone();
            let connection_count = Arc::clone(&connection_count);
            tokio::spawn(async move {
                let hello = identity.hello.to_bytes();
                handshake::accept(&mut stream, &identity.cluster_key, &hello)
                    .await
                    .unwrap();
                connection_count.send_modify(|count| *count += 1);
                let (read_half, mut write_half) = stream.into_split();
                let mut frame_reader = FrameReader::new(read_half, None);
                while let Ok(Some(Frame {
                    request_id,
                    kind,
                    group_id,
                    ..
                })) = frame_reader.next().await
                {
                    let mut out = Vec::new();
                    match kind {
                        FrameKind::Status => {
                            Frame::write(
                                &mut out,
                                request_id,
                                FrameKind::Success,
                                group_id,
                                &replica_status(0),
                            )
                            .unwrap();
                        }
                        FrameKind::SnapshotBegin => {
                            Frame::write(&mut out, request_id, FrameKind::Success, group_id, &7u64)
                                .unwrap();
                        }
                        FrameKind::SnapshotEnd => {
                            connection_count
                                .subscribe()
                                .wait_for(|count| *count >= 3)
                                .await
                                .unwrap();
                            Frame::write(
                                &mut out,
                                request_id,
                                FrameKind::Success,
                                group_id,
                                &Vote::new(1, 1),
                            )
                            .unwrap();
                        }
                        _ => {}
                    }
                    write_half.write_all(&out).await.unwrap();
                }
            });
        }
    }

    #[tokio::test]
    async fn snapshot_survives_heartbeat_timeouts() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let replica_task = tokio::spawn(mock_unresponsive_installer(listener, test_identity()));
        let peer = PeerConnections::new(address.into(), &test_identity(), ExpectedPeer::AnyReplica);
        let dir = tempfile::tempdir().unwrap();
        let network = test_network(dir.path());
        let new_client = || PeerClient::new(2, Ok(Arc::clone(&peer)), Arc::clone(&network));
        peer.control_link.get_or_connect().await.unwrap();
        let heartbeat_loop = async {
            loop {
                let vote = Vote::new(1, 1);
                let entries = Vec::new();
                let heartbeat = AppendEntriesRequest {
                    vote,
                    prev_log_id: None,
                    entries,
                    leader_commit: None,
                };
                let option = RPCOption::new(Duration::from_millis(100));
                new_client()
                    .append_entries(heartbeat, option)
                    .await
                    .unwrap_err();
            }
        };
        let stream = SnapshotStream::create_incoming_file(&dir.path().join("snapshot")).unwrap();
        let snapshot = Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::new(stream),
        };
        let sending_client = new_client();
        let mut unfinished_copy = None;
        let transfer_future =
            sending_client.catch_up_peer(Vote::new(1, 1), snapshot, &mut unfinished_copy);
        tokio::select! {
            () = heartbeat_loop => {}
            transfer_result = timeout(TIMEOUT, transfer_future) => assert_eq!(transfer_result.unwrap().unwrap(), Vote::new(1, 1)),
        }
        replica_task.abort();
    }

    #[test]
    fn groups_with_different_peer_addresses_keep_their_connections() {
        let links = PeerLinks::new(test_identity(), BTreeMap::new());
        let link_to_port = |port: u16| {
            let replica = Replica {
                address: format!("127.0.0.1:{port}"),
                incarnation: 1,
            };
            links.control_link(3, &replica).unwrap()
        };
        let first_link = link_to_port(1);
        let second_link = link_to_port(2);
        assert!(!Arc::ptr_eq(&first_link, &second_link));
        assert!(
            Arc::ptr_eq(&first_link, &link_to_port(1))
                && Arc::ptr_eq(&second_link, &link_to_port(2))
        );
    }

    #[tokio::test]
    async fn deposed_leader_stops_sending() {
        let dir = tempfile::tempdir().unwrap();
        let network = test_network(dir.path());
        *network.persisted_vote.lock() = Some(Vote::new(2, 3));
        let mut client = PeerClient::new(2, Err(InvalidAddress("nowhere".to_owned())), network);
        let mut is_send_attempted = async |vote| {
            let request = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            let error = client
                .append_entries(request, RPCOption::new(TIMEOUT))
                .await
                .unwrap_err();
            !error.to_string().contains("another leader")
        };
        assert!(!is_send_attempted(Vote::new_committed(1, 1)).await);
        assert!(is_send_attempted(Vote::new_committed(2, 3)).await);
    }
}

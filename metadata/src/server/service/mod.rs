//! The metadata replica's listener and its connections: authentication, peer roles and request
//! dispatch.
//!
//! Commands and reads for the object metadata groups (1..n) are queued directly on their group,
//! without spawning a task. The group's own task executes them and enqueues the responses. Most
//! other requests each run in their own task, so that they do not block the connection.

mod error;
pub(super) mod export;
mod growth;
pub(super) mod joining;
mod members;
pub(super) mod peers;
mod quota;
mod relay;
mod request;

use crate::raft::{CommandReply, GroupHeartbeat, ReadQuery, ReadReplyTo, ReplyTo, RequestError};
use crate::raft_types::Vote;
use crate::server::cluster::{HeartbeatSender, LastHeartbeat};
use crate::server::levels::OlderClientGuard;
use crate::server::{ReplicaCore, greeting, locations};
use error::ConnectionError;
use parking_lot::Mutex;
use request::InboundRequest;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::{Heartbeat, HeartbeatResponse};
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterEnvelope, ClusterQuery, ClusterRejection, ClusterReply, IndexQuery,
};
use tenfour_metadata_client::client::status::{GroupStatus, ReplicaStatus};
use tenfour_metadata_client::net::{
    ConnectionKeys, Frame, FrameKind, FrameReader, Hello, JoinToken, METRICS_REQUEST_BODY, Outbox,
    Role,
};
use tenfour_placement::NodeState;
use tenfour_rdma::{
    EncryptionOffer, UnauthenticatedPeer, UnauthenticatedPeers, configure_socket, handshake,
};
use tenfour_types::metrics::ReplicaMetrics;
use tenfour_types::{ConfigVersion, Epoch, Level, LogLimiter, NodeId, Scaled};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Maximum number of authenticated connections. Every process of the cluster has one connection to
/// each replica.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of unauthenticated connections. At the limit, a new connection evicts the oldest.
const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 256;
/// Time allowed for a new connection to authenticate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of request tasks per connection. Further requests fail as busy.
const TASKS_PER_CONNECTION_MAX: usize = 1024;
/// Maximum number of `SizeChange` queries that are held per connection. Further ones fail as busy.
const HELD_QUERIES_MAX: usize = 8192;
/// Long-poll timeout: a watch request gets a response after this long even if nothing has changed.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command waits for its fence to complete. A fence is a change to group 0 (the cluster
/// configuration group). It is complete once every other metadata group has committed it too.
const FENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a failed `accept`, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

pub(super) async fn accept_connections(core: Arc<ReplicaCore>, listener: TcpListener) {
    let connection_permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let unauthenticated_peers = UnauthenticatedPeers::new(UNAUTHENTICATED_CONNECTIONS_MAX);
    let mut connection_tasks = JoinSet::new();
    let log_limiter = Arc::<Mutex<LogLimiter>>::default();
    loop {
        while connection_tasks.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, peer_address)) => {
                let core = Arc::clone(&core);
                let connection_permits = Arc::clone(&connection_permits);
                let unauthenticated_peer = unauthenticated_peers.admit();
                let log_limiter = Arc::clone(&log_limiter);
                connection_tasks.spawn(async move {
                    if let Err(error) =
                        serve_connection(&core, stream, unauthenticated_peer, &connection_permits)
                            .await
                        && let Some(suppressed_count) = log_limiter.lock().record_occurrence(
                            &format!("{}: {error}", peer_address.ip()),
                            Instant::now(),
                        )
                    {
                        tracing::info!(
                            from = %peer_address,
                            reason = error.to_string(),
                            suppressed = suppressed_count,
                            "closed a connection to this metadata replica after an error"
                        );
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn serve_connection(
    core: &Arc<ReplicaCore>,
    mut stream: TcpStream,
    unauthenticated_peer: UnauthenticatedPeer,
    connection_permits: &Semaphore,
) -> Result<(), ConnectionError> {
    configure_socket(&stream)?;
    let peer_ip = stream.peer_addr()?.ip().to_canonical();
    let encryption_setting = core.link_identity.encryption_setting;
    let local_hello = core
        .hello
        .with_encryption_offer(EncryptionOffer::for_stream(&stream, encryption_setting)?);
    let encoded_hello = local_hello.to_bytes();
    let cluster_key = &core.link_identity.cluster_key;
    let key_for_hello = |hello_bytes: &[u8]| match JoinToken::id_from_hello(hello_bytes) {
        Some(token_id) => JoinToken::new(cluster_key, token_id).handshake_key(),
        None => cluster_key.clone(),
    };
    let handshake_future =
        handshake::accept_session_with_key_selector(&mut stream, key_for_hello, &encoded_hello);
    let handshake_result = unauthenticated_peer
        .unless_evicted(tokio::time::timeout(
            HANDSHAKE_TIMEOUT.scaled(),
            handshake_future,
        ))
        .await;
    let authentication_result = handshake_result
        .ok_or(ConnectionError::Evicted)?
        .map_err(|_| ConnectionError::HandshakeTimeout)?;
    drop(unauthenticated_peer);
    let _permit = connection_permits
        .try_acquire()
        .map_err(|_| ConnectionError::TooManyConnections)?;
    let session = authentication_result?;
    if let Some(token_id) = JoinToken::id_from_hello(session.peer_hello()) {
        return joining::serve_join_request(core, stream, session, token_id).await;
    }
    let peer_hello = local_hello.decode_and_check_peer(session.peer_hello())?;
    let connection_keys =
        ConnectionKeys::negotiate(session, &mut stream, &local_hello, &peer_hello).await?;
    let role = connection_role(core, &peer_hello);
    let (outbox, frame_reader) = connection_keys.split_stream(stream);
    let outbox = Arc::new(outbox);
    let mut tasks = JoinSet::new();
    let writer_outbox = Arc::clone(&outbox);
    tasks.spawn(async move { writer_outbox.run_writer().await });
    let peer_max_feature_level = peer_hello.max_feature_level;
    let _client_guard =
        matches!(role, Role::Client).then(|| OlderClientGuard::new(core, peer_max_feature_level));
    let mut connection = InboundConnection {
        core: Arc::clone(core),
        role,
        peer_ip,
        peer_max_feature_level,
        outbox: Arc::clone(&outbox),
        tasks,
        held_queries: JoinSet::new(),
    };
    let result = connection.serve_requests(frame_reader).await;
    outbox.close();
    result
}

/// Returns the connection's role. A replica that lost its data but kept its id is treated as a
/// client, not as a Raft peer. As a client, it can still query the membership and learn that its
/// data was lost.
fn connection_role(core: &ReplicaCore, peer_hello: &Hello) -> Role {
    match peer_hello.role {
        Role::Replica { id, incarnation }
            if core
                .member(id)
                .is_some_and(|member| member.incarnation != incarnation) =>
        {
            tracing::warn!(
                id,
                "a metadata replica lost its data and restarted with its old id; treating it as a \
                 client instead of a Raft peer"
            );
            Role::Client
        }
        role => role,
    }
}

struct InboundConnection {
    core: Arc<ReplicaCore>,
    role: Role,
    peer_ip: IpAddr,
    peer_max_feature_level: Level,
    outbox: Arc<Outbox>,
    tasks: JoinSet<()>,
    held_queries: JoinSet<()>,
}

impl InboundConnection {
    async fn serve_requests(
        &mut self,
        mut frame_reader: FrameReader,
    ) -> Result<(), ConnectionError> {
        loop {
            self.outbox.wait_for_capacity().await;
            match frame_reader.next().await {
                Ok(Some(frame)) => self.dispatch_request(frame),
                Ok(None) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn dispatch_request(&mut self, frame: Frame) {
        let Frame {
            request_id,
            kind,
            group_id,
            ..
        } = frame;
        if let Some(reason) = self
            .core
            .cluster_state
            .feature_levels
            .error_if_too_old(self.peer_max_feature_level)
        {
            return self.reject(request_id, group_id, &reason);
        }
        if let (FrameKind::GroupHeartbeats, Role::Replica { id: peer_id, .. }) = (kind, self.role) {
            return self.handle_group_heartbeats(peer_id, &frame);
        }
        let is_from_peer = matches!(self.role, Role::Replica { .. });
        let Some(raft_group) = self.core.hosted_group(group_id) else {
            let error =
                locations::handle_unhosted_group_request(&self.core, kind, group_id, is_from_peer);
            self.outbox
                .enqueue(|out| error.write_frame(out, request_id, group_id));
            return self.outbox.schedule_flush();
        };
        match kind {
            FrameKind::Commit if group_id > 0 => {
                raft_group.enqueue_command(
                    frame.body,
                    ReplyTo::Connection {
                        outbox: Arc::clone(&self.outbox),
                        request_id,
                    },
                );
            }
            FrameKind::Query if group_id > 0 => match frame.decode::<IndexQuery>() {
                Some(IndexQuery::SizeChange { bucket, key, size })
                    if self.core.is_leader(group_id) && raft_group.has_quorum() =>
                {
                    while self.held_queries.try_join_next().is_some() {}
                    let request = InboundRequest::new(&self.core, &self.outbox, frame);
                    if self.held_queries.len() >= HELD_QUERIES_MAX {
                        return request.respond_with_error(&RequestError::Busy);
                    }
                    let state_machine = raft_group.state_machine.clone();
                    self.held_queries
                        .spawn(growth::respond_when_changed(request, state_machine, bucket, key, size));
                }
                Some(query) => self.submit_read(&frame, ReadQuery::Index(query)),
                None => self.reject(request_id, group_id, "the metadata replica failed to decode the query"),
            },
            FrameKind::ClusterQuery if group_id == 0 => match frame.decode::<ClusterQuery>() {
                Some(query) => self.submit_read(&frame, ReadQuery::Cluster(query)),
                None => self.reject(request_id, group_id, "the metadata replica failed to decode the query"),
            },
            // Respond without spawning a task, because the leader waits for this confirmation
            // before each batch of linearizable reads.
            FrameKind::ConfirmLeader if is_from_peer => match frame.decode::<Vote>() {
                _ if raft_group.is_being_removed() => {
                    self.reject(request_id, group_id, "this replica is leaving the metadata group");
                }
                Some(leader_vote) => {
                    let is_following = raft_group.follows_leader(leader_vote);
                    self.outbox
                        .enqueue(|out| Frame::write(out, request_id, FrameKind::Success, group_id, &is_following));
                    self.outbox.try_flush();
                }
                None => self.reject(request_id, group_id, "failed to decode the vote in the leadership confirmation request"),
            },
            FrameKind::Append
            | FrameKind::Vote
            | FrameKind::PreVote
            | FrameKind::SnapshotBegin
            | FrameKind::SnapshotChunk
            | FrameKind::SnapshotResume
            | FrameKind::SnapshotEnd
                if is_from_peer =>
            {
                self.spawn_handler(frame, |request| async move { peers::serve_peer_request(&request).await });
            }
            FrameKind::Initialise if is_from_peer => {
                self.spawn_handler(
                    frame,
                    |request| async move { peers::handle_initialize_request(&request).await },
                );
            }
            FrameKind::Probe => {
                let reachability = &self.core.peer_links.reachability;
                let report = (reachability.own_report(), reachability.hosts().remove(&self.core.id));
                self.outbox.enqueue(|out| Frame::write(out, request_id, FrameKind::Success, group_id, &report));
                self.outbox.schedule_flush();
            }
            FrameKind::Relay => match frame.relayed_request() {
                Some(request) if self.core.is_leader(group_id) => self.dispatch_request(request),
                Some(request) => self.spawn_handler(request, relay::relay_to_leader),
                None => self.reject(request_id, group_id, "this kind of request cannot be relayed"),
            },
            FrameKind::Identify => {
                self.spawn_handler(frame, |request| async move {
                    request.respond(&greeting::local_greeting(&request.core));
                });
            }
            FrameKind::ClusterCommand if group_id == 0 => {
                self.spawn_handler(frame, |request| async move {
                    handle_cluster_command(&request).await;
                });
            }
            FrameKind::Heartbeat if group_id == 0 => match frame.decode_extensible::<Heartbeat>() {
                Some(heartbeat) => self.handle_node_heartbeat(request_id, heartbeat),
                None => self.reject(request_id, group_id, "failed to decode the storage node's heartbeat"),
            },
            FrameKind::Watch if group_id == 0 => {
                self.spawn_handler(frame, |request| async move { handle_watch(&request).await });
            }
            FrameKind::Status => self.spawn_handler(frame, |request| async move { handle_status(&request) }),
            FrameKind::Digest => self.spawn_handler(
                frame,
                |request| async move { handle_digest(&request).await },
            ),
            FrameKind::Export => self.spawn_handler(frame, export::serve_export_request),
            FrameKind::Members => self.spawn_handler(frame, |request| async move {
                members::handle_members_request(&request).await;
            }),
            FrameKind::ConfirmMembers => {
                self.spawn_handler(frame, |request| async move {
                    members::handle_confirm_members_request(&request).await;
                });
            }
            _ => self.reject(request_id, group_id, "the metadata replica does not support this kind of request from this peer or for this group"),
        }
    }

    fn submit_read(&self, frame: &Frame, query: ReadQuery) {
        if let Some(group) = self.core.hosted_group(frame.group_id) {
            let reply_to = ReadReplyTo {
                outbox: Arc::clone(&self.outbox),
                request_id: frame.request_id,
                max_feature_level: self.peer_max_feature_level,
            };
            group.enqueue_read(query, reply_to);
        }
    }

    /// Responds to a peer's batched Raft heartbeats. A peer that gets no response considers this
    /// replica failed. The heartbeats are therefore handled without spawning a task, so that
    /// `TASKS_PER_CONNECTION_MAX` cannot cause a rejection.
    fn handle_group_heartbeats(&self, peer_id: u64, frame: &Frame) {
        match frame.decode::<Vec<GroupHeartbeat>>() {
            Some(heartbeats) => {
                let fallback_groups = self.core.peer_links.on_heartbeats(peer_id, &heartbeats);
                self.outbox.enqueue(|out| {
                    Frame::write(
                        out,
                        frame.request_id,
                        FrameKind::Success,
                        frame.group_id,
                        &fallback_groups,
                    )
                });
                self.outbox.schedule_flush();
            }
            None => self.reject(
                frame.request_id,
                frame.group_id,
                "failed to decode the batched Raft heartbeats",
            ),
        }
    }

    fn reject(&self, request_id: u64, group_id: u16, reason: &str) {
        self.outbox.enqueue(|out| {
            RequestError::Rejected(reason.to_owned()).write_frame(out, request_id, group_id)
        });
        self.outbox.schedule_flush();
    }

    fn spawn_handler<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        frame: Frame,
        handler: impl FnOnce(InboundRequest) -> F,
    ) {
        while self.tasks.try_join_next().is_some() {}
        let request = InboundRequest::new(&self.core, &self.outbox, frame);
        if self.tasks.len() > TASKS_PER_CONNECTION_MAX {
            return request.respond_with_error(&RequestError::Busy);
        }
        self.tasks.spawn(handler(request));
    }

    fn handle_node_heartbeat(&self, request_id: u64, heartbeat: Heartbeat) {
        let is_leader = self.core.is_leader(0);
        let sender = if is_leader {
            self.core
                .cluster_state
                .identify_sender(&heartbeat, self.peer_ip)
        } else {
            HeartbeatSender::Other
        };
        if sender != HeartbeatSender::Other {
            let Heartbeat {
                node,
                poisoned_disks,
                repair,
                gc: gc_progress,
                scrub,
                is_opening,
                disks: disk_statuses,
                offline_disks,
                clock_ms,
                disk_metrics,
                ..
            } = heartbeat;
            let now = Instant::now();
            let mut heartbeats = self.core.cluster_state.node_heartbeats.lock();
            let last_serving_at = if is_opening {
                heartbeats
                    .get(&node)
                    .and_then(|last_heartbeat| last_heartbeat.last_serving_at)
            } else {
                Some(now)
            };
            let clock_reading = Some((clock_ms, now));
            let last_heartbeat = LastHeartbeat {
                received_at: now,
                last_serving_at,
                poisoned_disks,
                repair,
                gc: gc_progress,
                scrub,
                disk_statuses,
                offline_disks,
                disk_metrics,
                clock_reading,
            };
            heartbeats.insert(node, last_heartbeat);
            drop(heartbeats);
            self.core
                .cluster_state
                .feature_levels
                .set_node_level(node, self.peer_max_feature_level);
        }
        if is_leader && self.core.cluster_group().has_quorum() {
            let versions = *self.core.cluster_state.subscribe_versions().borrow();
            let response = HeartbeatResponse {
                epoch: versions.map_epoch,
                latest_scrub_request: versions.last_scrub_request_number,
                is_claim_stale: sender == HeartbeatSender::Other,
                had_rival: sender == HeartbeatSender::Holder { had_rival: true },
            };
            self.outbox
                .enqueue(|out| Frame::write(out, request_id, FrameKind::Success, 0, &response));
        } else {
            // Only a leader with a quorum may acknowledge the heartbeat. Without a quorum, this
            // replica may have been replaced by a leader that it does not know. Return an error, so
            // that the storage node finds the new leader before that leader marks the node down.
            let error =
                RequestError::NotLeader(self.core.leader_id_and_address(0).filter(|_| !is_leader));
            self.outbox
                .enqueue(|out| error.write_frame(out, request_id, 0));
        }
        self.outbox.schedule_flush();
    }
}

/// Commits a group 0 command. If the other metadata groups must commit it too (as a fence),
/// responds only after they all have.
async fn handle_cluster_command(request: &InboundRequest) {
    let command = request
        .frame
        .decode::<ClusterEnvelope>()
        .map(|envelope| envelope.command);
    if command
        .as_ref()
        .is_some_and(|command| quota::would_exceed_config_size_limit(&request.core, command))
    {
        let is_bucket_change = matches!(command, Some(ClusterCommand::ChangeBucket { .. }));
        let rejection = if is_bucket_change {
            ClusterRejection::ConfigTooLarge
        } else {
            ClusterRejection::TooManyBuckets
        };
        return request.respond(&ClusterReply::Err(rejection));
    }
    let node_to_mark_up = match command {
        Some(
            ClusterCommand::RegisterNode { node, .. }
            | ClusterCommand::SetNodeState {
                node,
                state: NodeState::Up,
            },
        ) => Some(node),
        _ => None,
    };
    // Reset the node's heartbeat timer before the commit, so that the failure detector cannot mark
    // the node down right after the commit. Reset the timer again afterwards, since the commit may
    // be slow.
    reset_heartbeat_timer(&request.core, node_to_mark_up);
    match request
        .core
        .cluster_group()
        .commit_and_wait(request.frame.body.clone())
        .await
    {
        Ok(CommandReply::Cluster(reply, fence_number)) => {
            reset_heartbeat_timer(&request.core, node_to_mark_up);
            let mut versions_receiver = request.core.cluster_state.subscribe_versions();
            let fence_completion = versions_receiver.wait_for(|versions| {
                fence_number == 0 || versions.last_completed_fence_number >= fence_number
            });
            match tokio::time::timeout(FENCE_TIMEOUT.scaled(), fence_completion).await {
                Ok(Ok(_)) => request.respond(&reply),
                _ => request.respond_with_error(&RequestError::OutcomeUnknown),
            }
        }
        Ok(CommandReply::Index(_)) => {
            request.reject("the command is not valid for metadata group 0 (cluster configuration)");
        }
        Err(error) => request.respond_with_error(&error),
    }
}

/// Restarts the heartbeat timer of `node`, so that the node is not marked down because of its
/// earlier silence. Called when a node registers, and when an operator marks it as up.
fn reset_heartbeat_timer(core: &ReplicaCore, node: Option<NodeId>) {
    if let Some(node) = node
        && core.is_leader(0)
    {
        let now = Instant::now();
        let mut heartbeats = core.cluster_state.node_heartbeats.lock();
        let last_heartbeat = heartbeats
            .entry(node)
            .or_insert_with(|| LastHeartbeat::without_details(now));
        (last_heartbeat.received_at, last_heartbeat.last_serving_at) = (now, Some(now));
    }
}

/// Responds when the cluster map or the configuration is newer than the client's, or after
/// `WATCH_TIMEOUT`. The response is only a hint, since this replica may lag behind the leader.
async fn handle_watch(request: &InboundRequest) {
    let Some((known_epoch, known_config_version)) =
        request.frame.decode::<(Epoch, ConfigVersion)>()
    else {
        return request.reject("failed to decode the watch request");
    };
    let mut versions_receiver = request.core.cluster_state.subscribe_versions();
    let next_change = versions_receiver.wait_for(|versions| {
        versions.map_epoch > known_epoch || versions.config_version > known_config_version
    });
    let _ = tokio::time::timeout(WATCH_TIMEOUT.scaled(), next_change).await;
    let current_versions = *request.core.cluster_state.subscribe_versions().borrow();
    request.respond(&(current_versions.map_epoch, current_versions.config_version));
}

/// Responds with this replica's last applied log index for the group, and a digest of the group's
/// tables. Also works on followers.
async fn handle_digest(request: &InboundRequest) {
    let Some(state_machine) = request
        .core
        .hosted_group(request.frame.group_id)
        .map(|group| group.state_machine.clone())
    else {
        return request.reject("this replica does not host the requested metadata group");
    };
    match tokio::task::spawn_blocking(move || state_machine.applied_index_and_digest()).await {
        Ok(Ok(digest)) => request.respond(&digest),
        Ok(Err(error)) => request.reject(error.to_string()),
        Err(_) => {
            request
                .reject("the metadata replica panicked while computing the digest of its tables");
        }
    }
}

/// Responds to a status request. The request's body selects the response:
///
/// - Empty: the Raft status of each group.
/// - `METRICS_REQUEST_BODY`: the replica's latency metrics.
/// - Anything else: the Raft status, and how long each group's full memtables have waited for a
///   flush.
fn handle_status(request: &InboundRequest) {
    let status = replica_status(&request.core);
    if request.frame.body.is_empty() {
        return request.respond(&status);
    }
    if request.frame.decode::<u8>() == Some(METRICS_REQUEST_BODY) {
        return request.respond(&(status.replica_id, replica_metrics(&request.core)));
    }
    let now = Instant::now();
    let groups = &request.core.groups;
    let flush_stall_durations = groups.iter().map(|group| {
        (
            group.id,
            group.state_machine.tables().flush_stall_duration(now),
        )
    });
    request.respond(&(status, flush_stall_durations.collect::<Vec<_>>()));
}

fn replica_metrics(core: &ReplicaCore) -> ReplicaMetrics {
    ReplicaMetrics {
        flushes: core.cluster_group().log_flush_latency(),
        commits: core
            .groups
            .iter()
            .map(|group| (group.id, group.commit_latency()))
            .collect(),
    }
}

fn replica_status(core: &ReplicaCore) -> ReplicaStatus {
    let group_statuses = core.groups.iter().map(|group| {
        let leader_id = group.leader_id();
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        GroupStatus {
            group: group.id,
            leader_id,
            term: metrics.current_term,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: metrics.last_applied.map_or(0, |id| id.index),
            purged_index: metrics.purged.map_or(0, |id| id.index),
        }
    });
    ReplicaStatus {
        replica_id: core.id,
        groups: group_statuses.collect(),
    }
}

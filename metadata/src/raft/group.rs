//! One Raft group in this process: its openraft core task, its command and read queues, and its
//! checkpoints. A checkpoint flushes the state machine's tables to disk, so that the log can be
//! purged.
//!
//! A command is proposed immediately if no entry is in flight. Commands that arrive meanwhile share
//! the next log entry. Likewise, waiting reads share the next leadership check. The queues are
//! bounded, and a request that finds its queue full is rejected immediately. Replies are written
//! directly to the requesting connection.

use crate::raft::catching_up::{CAUGHT_UP_LAG_ENTRIES, LogRetention};
use crate::raft::election::{self, current_leader_id, has_rejoined};
use crate::raft::network::{GroupLiveness, GroupNetwork, NetworkFactory, poll_peer_logs};
use crate::raft::proposer::Proposer;
use crate::raft::reader::ReadServer;
use crate::raft::reply::respond_and_flush;
use crate::raft::timing::RaftTiming;
use crate::raft::{
    ClusterQueryHandler, CommandOutcome, PeerLinks, ReadQuery, ReadReplyTo, ReplyTo, RequestError,
    StateMachine,
};
use crate::raft_types::{ENVELOPE_BYTES_MAX, LogId, Raft, Replica, TypeConfig, Vote};
use crate::store::{GroupArchive, LogStore, REJOIN_HELP};
use bytes::Bytes;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::{Config, ConfigError, Membership, ServerState, SnapshotPolicy};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_types::bugs::{Bug, RAFT_PANIC_FILE, is_planted};
use tenfour_types::metrics::{Histogram, HistogramSnapshot};
use tenfour_types::{MetaGroupId, Scaled};
use tokio::sync::{Mutex, mpsc, oneshot};

/// Capacity of the command queue, and of the read queue. Further requests are rejected as busy.
const QUEUE_CAPACITY: usize = 4096;
/// A checkpoint is taken, and the log purged, after this many applied entries.
const CHECKPOINT_INTERVAL_ENTRIES: u64 = 20_000;
/// A checkpoint is taken, and the log purged, after this many appended log bytes.
const CHECKPOINT_INTERVAL_BYTES: u64 = 64 << 20;
const ENTRIES_PER_MESSAGE_MAX: u64 = 512;

/// Why a group cannot start, or cannot handle a peer's request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupError {
    #[error(transparent)]
    Config(#[from] Box<ConfigError>),
    #[error(transparent)]
    Start(Box<Fatal<u64>>),
    #[error(transparent)]
    Raft(Box<RaftError<u64>>),
    #[error(
        "the leader's log lacks entries that this replica has applied, up to index {applied}: a \
         majority has lost acknowledged writes, probably because a replica was restored from a \
         snapshot. This replica's directory may hold the only copy. To restore the cluster from that copy, stop \
         all replicas and run `tenfour admin restore-metadata --from-replica` on it; to accept \
         the loss, move the directory aside and {REJOIN_HELP}"
    )]
    Diverged { applied: u64 },
}

pub(crate) struct GroupConfig {
    pub(crate) group: MetaGroupId,
    pub(crate) local_replica_id: u64,
    pub(crate) timing: RaftTiming,
    pub(crate) log_retained_entries: u64,
    /// Size limit of the log archive, which keeps purged Raft log entries for lagging replicas. All
    /// groups in this process share the limit.
    pub(crate) log_archive_bytes: u64,
    pub(crate) log: LogStore,
    pub(crate) state_machine: StateMachine,
    pub(crate) peer_links: Arc<PeerLinks>,
    pub(crate) cluster_query_handler: ClusterQueryHandler,
}

pub(crate) struct RaftGroup {
    pub(crate) id: MetaGroupId,
    pub(crate) raft: Raft,
    pub(crate) state_machine: StateMachine,
    log: LogStore,
    log_retained_entries: u64,
    archive: GroupArchive,
    network: Arc<GroupNetwork>,
    liveness: Arc<GroupLiveness>,
    command_queue: mpsc::Sender<(Bytes, ReplyTo)>,
    read_queue: mpsc::Sender<(ReadQuery, ReadReplyTo)>,
    commit_latency: Arc<Histogram>,
    tasks: Vec<BackgroundTask>,
    /// If no majority has acknowledged this leader for this long, another replica may have been
    /// elected.
    quorum_timeout: Duration,
    last_checkpoint: Mutex<LastCheckpoint>,
    /// Set when the group is about to be removed from this process. While it is set, the group
    /// rejects all messages from peers.
    is_being_removed: AtomicBool,
}

impl RaftGroup {
    pub(crate) async fn start(config: GroupConfig) -> Result<Self, GroupError> {
        let GroupConfig {
            group,
            local_replica_id: replica_id,
            timing,
            log_retained_entries,
            log_archive_bytes,
            log,
            state_machine,
            peer_links,
            cluster_query_handler,
        } = config;
        let log = log.with_parallel_flush(replica_id);
        let archive = log.open_archive(log_archive_bytes);
        let state_machine = state_machine.with_archive(archive.clone());
        let network_factory =
            NetworkFactory::new(group.0, peer_links, log.clone(), archive.clone());
        let network = network_factory.group_network();
        let left_at_index = log.left_at_index();
        let raft_config = build_raft_config(group, timing)?;
        let start_future = Box::pin(Raft::new(
            replica_id,
            Arc::new(raft_config),
            network_factory,
            log.clone(),
            state_machine.clone(),
        ));
        let raft = network
            .supervisor
            .clone()
            .supervise(start_future)
            .await
            .map_err(|error| GroupError::Start(error.into()))?;
        let liveness = GroupLiveness::new_registered(
            raft.clone(),
            Arc::clone(&network),
            state_machine.subscribe_applied_index(),
            timing,
        );
        let (command_sender, command_receiver) = mpsc::channel(QUEUE_CAPACITY);
        let (read_sender, read_receiver) = mpsc::channel(QUEUE_CAPACITY);
        let commit_latency = Arc::<Histogram>::default();
        let proposer = Proposer {
            group,
            raft: raft.clone(),
            commit_latency: Arc::clone(&commit_latency),
            reachability: Arc::clone(&network.links.reachability),
        };
        let read_server = ReadServer {
            group,
            raft: raft.clone(),
            liveness: Arc::clone(&liveness),
            state_machine: state_machine.clone(),
            cluster_query_handler,
        };
        let tasks = vec![
            BackgroundTask::spawn(proposer.run(command_receiver)),
            BackgroundTask::spawn(read_server.run(read_receiver)),
            BackgroundTask::spawn(poll_peer_logs(
                raft.clone(),
                Arc::clone(&network),
                replica_id,
                timing,
            )),
            BackgroundTask::spawn(election::run_elections(
                raft.clone(),
                timing,
                Arc::clone(&network),
                Arc::clone(&liveness),
                left_at_index,
            )),
        ];
        let quorum_timeout = 2 * timing.election_timeout_max.scaled();
        Ok(Self {
            id: group,
            raft,
            state_machine,
            log,
            log_retained_entries,
            archive,
            network,
            liveness,
            command_queue: command_sender,
            read_queue: read_sender,
            commit_latency,
            tasks,
            quorum_timeout,
            last_checkpoint: Mutex::default(),
            is_being_removed: AtomicBool::new(false),
        })
    }

    /// Queues an encoded command without waiting. The outcome is sent to `reply_to`.
    pub(crate) fn enqueue_command(&self, encoded_command: Bytes, reply_to: ReplyTo) {
        let rejection = if encoded_command.len() > ENVELOPE_BYTES_MAX {
            Some((
                reply_to,
                RequestError::Rejected(format!(
                    "a metadata command of {} bytes exceeds the maximum size of a Raft log entry",
                    encoded_command.len()
                )),
            ))
        } else {
            self.command_queue
                .try_send((encoded_command, reply_to))
                .err()
                .map(|error| (error.into_inner().1, RequestError::Busy))
        };
        if let Some((reply_to, error)) = rejection {
            respond_and_flush(self.id.0, reply_to, Err(error));
        }
    }

    /// Like [`Self::enqueue_command`], but waits for the outcome and returns it.
    pub(crate) async fn commit_and_wait(&self, encoded_command: Bytes) -> CommandOutcome {
        let (sender, outcome_receiver) = oneshot::channel();
        self.enqueue_command(encoded_command, ReplyTo::Local(sender));
        outcome_receiver
            .await
            .unwrap_or(Err(RequestError::OutcomeUnknown))
    }

    /// Queues a linearizable read without waiting. The response is sent to `reply_to`.
    pub(crate) fn enqueue_read(&self, query: ReadQuery, reply_to: ReadReplyTo) {
        if let Err(error) = self.read_queue.try_send((query, reply_to)) {
            let ReadReplyTo {
                outbox, request_id, ..
            } = error.into_inner().1;
            outbox.enqueue(|out| RequestError::Busy.write_frame(out, request_id, self.id.0));
            outbox.schedule_flush();
        }
    }

    /// Returns the newest membership in this replica's log, which may not be committed yet.
    pub(crate) fn membership(&self) -> Membership<u64, Replica> {
        let metrics = self.raft.metrics();
        metrics.borrow().membership_config.membership().clone()
    }

    /// Returns the id of the leader, as far as this replica knows.
    pub(crate) fn leader_id(&self) -> Option<u64> {
        current_leader_id(&self.raft.server_metrics().borrow())
    }

    /// Returns the member with this id, from this replica's view of the membership.
    pub(crate) fn member(&self, replica_id: u64) -> Option<Replica> {
        self.raft
            .metrics()
            .borrow()
            .membership_config
            .membership()
            .get_node(&replica_id)
            .cloned()
    }

    /// Whether this replica is the leader and a majority has acknowledged it recently. The leader
    /// role alone is not enough, because openraft does not depose a partitioned leader.
    pub(crate) fn has_quorum(&self) -> bool {
        self.liveness
            .has_quorum(self.quorum_timeout)
            .unwrap_or_else(|| {
                let ms_since_quorum_ack = self.raft.metrics().borrow().millis_since_quorum_ack;
                ms_since_quorum_ack
                    .is_some_and(|ms| Duration::from_millis(ms) <= self.quorum_timeout)
            })
    }

    /// Handles a candidate's request for this replica's vote.
    pub(crate) async fn handle_vote_request(
        &self,
        request: VoteRequest<u64>,
    ) -> Result<VoteResponse<u64>, GroupError> {
        if let Some(rejection) = self.liveness.deny_vote_during_leader_lease() {
            return Ok(rejection);
        }
        // A request with the default (lowest) vote is not a real candidacy. The peer only wants to
        // learn this replica's last log id. Bypass `vote_guard`, because a rejection by the guard
        // would not carry the actual last log id.
        if request.vote != Vote::default()
            && let Some(rejection) = self
                .network
                .vote_guard
                .reject_if_outdated(&request, self.stored_vote())
        {
            return Ok(rejection);
        }
        self.raft
            .vote(request)
            .await
            .map_err(|error| GroupError::Raft(error.into()))
    }

    /// Handles a leader's entries or heartbeat.
    pub(crate) async fn handle_append_entries(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<u64>, GroupError> {
        if let Some(applied_log_id) = self.detect_applied_log_conflict(&request) {
            let error = GroupError::Diverged {
                applied: applied_log_id.index,
            };
            self.network.supervisor.record_failure(error.to_string());
            return Err(error);
        }
        self.network
            .vote_guard
            .record_leader_commit(request.leader_commit);
        let result = self.raft.append_entries(request).await;
        let response = result.map_err(|error| GroupError::Raft(error.into()))?;
        if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
            self.liveness.record_append();
        }
        Ok(response)
    }

    /// Returns whether this replica would vote for a candidate whose log ends at `last_log_id`.
    pub(crate) fn grants_pre_vote(&self, last_log_id: Option<LogId>) -> bool {
        let is_leader = self.raft.server_metrics().borrow().state == ServerState::Leader;
        let has_working_leader = if is_leader {
            self.has_quorum() && !self.network.is_yielding()
        } else {
            self.liveness.has_live_leader()
        };
        !has_working_leader && last_log_id >= self.raft.data_metrics().borrow().last_log
    }

    /// Returns the leader, if it is another replica and this one has just heard from it.
    pub(crate) fn live_leader(&self) -> Option<(u64, Replica)> {
        let leader_id = self
            .leader_id()
            .filter(|_| self.liveness.has_live_leader())?;
        Some((leader_id, self.member(leader_id)?))
    }

    /// If the current leader's log conflicts with the entries that this replica has applied,
    /// returns the id of the last applied entry.
    ///
    /// The logs conflict if the request refers to an entry at or below the last applied index, and
    /// that entry's term is later than the last applied entry's. Raft makes this impossible unless
    /// voters have lost acknowledged entries. Without this check, openraft would follow such a
    /// leader, and the replicas' tables would diverge.
    fn detect_applied_log_conflict(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<LogId> {
        let applied_log_id = self.raft.data_metrics().borrow().last_applied?;
        let mut log_ids = request
            .prev_log_id
            .into_iter()
            .chain(request.entries.iter().map(|entry| entry.log_id));
        let has_conflict =
            log_ids.any(|id| id.index <= applied_log_id.index && id > applied_log_id);
        (has_conflict && request.vote >= self.stored_vote()).then_some(applied_log_id)
    }

    fn stored_vote(&self) -> Vote {
        self.log.shared_vote().lock().unwrap_or_default()
    }

    /// Whether this replica may vote. After rejoining a group, it must first recover the log
    /// entries that it had acknowledged before it left.
    pub(crate) fn may_vote(&self) -> bool {
        self.log
            .left_at_index()
            .is_none_or(|left_at_index| has_rejoined(&self.raft, left_at_index))
    }

    pub(crate) fn is_being_removed(&self) -> bool {
        self.is_being_removed.load(Ordering::Acquire)
    }

    /// Stops or resumes accepting messages from peers.
    pub(crate) fn set_being_removed(&self, is_being_removed: bool) {
        self.is_being_removed
            .store(is_being_removed, Ordering::Release);
    }

    /// Whether this replica follows the leader identified by `leader_vote`. In openraft, a vote
    /// consists of a term and a replica id.
    pub(crate) fn follows_leader(&self, leader_vote: Vote) -> bool {
        self.liveness.follows_leader(leader_vote)
    }

    #[cfg(test)]
    pub(crate) fn liveness(&self) -> &GroupLiveness {
        &self.liveness
    }

    /// Returns the commit latencies recorded while this replica was the leader.
    pub(crate) fn commit_latency(&self) -> HistogramSnapshot {
        self.commit_latency.snapshot()
    }

    /// Returns the latency of Raft log writes, including the flush, over all groups in this
    /// process.
    pub(crate) fn log_flush_latency(&self) -> HistogramSnapshot {
        self.log.flush_latency()
    }

    /// Returns the free space on the replica's disk, or `u64::MAX` if it is unknown.
    pub(crate) fn free_disk_bytes(&self) -> u64 {
        self.log.free_disk_bytes()
    }

    /// Returns the error that has stopped the group in this process, if any.
    pub(crate) fn fatal_error(&self) -> Option<String> {
        // A paused group is expected to stop.
        if self.is_being_removed() {
            return None;
        }
        let failure = self.liveness.failure_reason();
        // Tasks exit only when the group stops, or on a panic.
        let has_task_exited = || {
            self.tasks.iter().any(BackgroundTask::is_finished)
                && !is_planted(Bug::DeadRaftCoreIgnored)
        };
        let task_exit_error =
            || has_task_exited().then(|| "a background task exited unexpectedly".to_owned());
        failure
            .or_else(task_exit_error)
            .map(|error| format!("Raft group {}: {error}", self.id.0))
    }

    /// Fault injection: makes openraft's core panic.
    pub(crate) fn inject_panic(&self) {
        self.raft.external_request(|_| panic!("{RAFT_PANIC_FILE}"));
    }

    /// Checkpoints the tables if the log has grown enough since the last checkpoint. Then purges
    /// the log below the checkpoint. Entries after `split_retention_index` are kept, because a
    /// split of this group still needs them.
    pub(crate) async fn maybe_checkpoint_and_purge(&self, split_retention_index: Option<u64>) {
        let mut last_checkpoint = self.last_checkpoint.lock().await;
        let (applied_index, checkpoint_index) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (
                metrics.last_applied.map_or(0, |id| id.index),
                metrics.snapshot.map_or(0, |id| id.index),
            )
        };
        let appended_bytes = self.log.appended_bytes();
        let is_due = applied_index
            .saturating_sub(checkpoint_index.max(last_checkpoint.applied_index))
            >= CHECKPOINT_INTERVAL_ENTRIES
            || (appended_bytes - last_checkpoint.appended_bytes >= CHECKPOINT_INTERVAL_BYTES
                && applied_index > checkpoint_index);
        if is_due && self.raft.trigger().snapshot().await.is_ok() {
            (
                last_checkpoint.applied_index,
                last_checkpoint.appended_bytes,
            ) = (applied_index, appended_bytes);
            last_checkpoint
                .retention
                .add_size_sample(applied_index, appended_bytes);
        }
        self.purge_log(appended_bytes, &mut last_checkpoint, split_retention_index)
            .await;
    }

    /// Purges the log below the last checkpoint, except for:
    /// - the last `log_retained_entries` entries before the checkpoint;
    /// - entries after `split_retention_index`;
    /// - entries that lagging replicas need to catch up.
    async fn purge_log(
        &self,
        appended_bytes: u64,
        last_checkpoint: &mut LastCheckpoint,
        split_retention_index: Option<u64>,
    ) {
        let (already_purged_index, purge_up_to_index, unarchived_matched_index) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            let index_or_zero = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let empty_progress = BTreeMap::new();
            let replication_progress = metrics.replication.as_ref().unwrap_or(&empty_progress);
            let last_index = metrics.last_log_index.unwrap_or(0);
            let oldest_retained_index = last_checkpoint
                .retention
                .oldest_retained_index(appended_bytes, self.log.free_disk_bytes());
            let min_matched_index = self.network.catch_up_tracker.update_retention_index(
                replication_progress,
                last_index,
                oldest_retained_index,
                Instant::now(),
            );
            self.archive.pin_from(min_matched_index);
            // If the archive holds the entries that the lagging replicas need, do not also retain
            // them in the log. The log is stored in a sled database, whose file never shrinks.
            //
            // The archive must also contain a replica's last matched entry, because that entry's id
            // is sent as `prev_log_id`.
            let unarchived_matched_index = min_matched_index
                .filter(|matched_index| !self.archive.has_entries_from(*matched_index));
            (
                index_or_zero(metrics.purged),
                index_or_zero(metrics.snapshot).saturating_sub(self.log_retained_entries),
                unarchived_matched_index,
            )
        };
        let purge_up_to_index = purge_up_to_index
            .min(unarchived_matched_index.unwrap_or(u64::MAX))
            .min(split_retention_index.unwrap_or(u64::MAX));
        if purge_up_to_index > already_purged_index {
            let _ = self.raft.trigger().purge_log(purge_up_to_index).await;
        }
    }

    /// Requests a checkpoint, which makes the tables durable and lets the log below it be purged.
    pub(crate) async fn request_checkpoint(&self) {
        let _ = self.raft.trigger().snapshot().await;
    }

    pub(crate) async fn stop(&self) {
        self.tasks.iter().for_each(BackgroundTask::abort);
        let _ = self.raft.shutdown().await;
    }
}

/// The log position of the last checkpoint, and the log size samples that limit retention.
#[derive(Default)]
struct LastCheckpoint {
    applied_index: u64,
    appended_bytes: u64,
    retention: LogRetention,
}

fn build_raft_config(group: MetaGroupId, timing: RaftTiming) -> Result<Config, Box<ConfigError>> {
    let to_millis = |duration: Duration| duration.as_millis() as u64;
    Config {
        cluster_name: format!("group {}", group.0),
        heartbeat_interval: to_millis(timing.heartbeat_interval.scaled()),
        election_timeout_min: to_millis(timing.election_timeout_min.scaled()),
        election_timeout_max: to_millis(timing.election_timeout_max.scaled()),
        install_snapshot_timeout: 10_000,
        // `election::run_elections` starts them, after a pre-vote.
        enable_elect: false,
        max_payload_entries: ENTRIES_PER_MESSAGE_MAX,
        replication_lag_threshold: CAUGHT_UP_LAG_ENTRIES,
        snapshot_policy: SnapshotPolicy::Never,
        // Disable openraft's automatic purging. Only `RaftGroup::purge_log` purges the log.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    }
    .validate()
    .map_err(Box::new)
}

//! Proposes commands to Raft in batches. Commands that arrive while the previous log entry is in
//! flight share the next entry. Once many wait, their entry is proposed without waiting for the
//! previous one.
//!
//! This module checks that each command decodes, and rejects new objects while the replicas' disks
//! are full. It does not otherwise interpret commands.

use crate::raft::election::current_leader_id;
use crate::raft::network::{Reachability, has_majority};
use crate::raft::reply::{deliver_outcome, respond_and_flush, respond_to_all_with_error};
use crate::raft::{CommandReply, ReplyTo, RequestError};
use crate::raft_types::{BatchBuilder, Raft, Replica, Replies};
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::ServerState;
use openraft::metrics::RaftServerMetrics;
use std::sync::Arc;
use std::time::Instant;
use tenfour_metadata_client::api::{ClusterEnvelope, Envelope, IndexCommand};
use tenfour_types::MetaGroupId;
use tenfour_types::metrics::Histogram;
use tokio::sync::mpsc;

/// Maximum number of commands per entry.
const COMMANDS_PER_ENTRY_MAX: usize = 512;
/// Number of waiting commands that justifies another entry in flight. Every entry costs each replica
/// a flush and about twenty context switches, whatever its size.
const COMMANDS_PER_OVERLAPPING_ENTRY_MIN: usize = 32;
const ENTRIES_IN_FLIGHT_MAX: usize = 4;

pub(super) struct Proposer {
    pub(super) group: MetaGroupId,
    pub(super) raft: Raft,
    /// Time from proposing an entry until it is committed and applied.
    pub(super) commit_latency: Arc<Histogram>,
    pub(super) reachability: Arc<Reachability>,
}

impl Proposer {
    /// Runs until the group stops.
    pub(super) async fn run(self, mut command_receiver: mpsc::Receiver<(Bytes, ReplyTo)>) {
        let mut pending_commands = Vec::new();
        // Futures are first polled in the order of their insertion, so entries keep their order.
        let mut entries_in_flight = FuturesUnordered::new();
        loop {
            let commands_needed = match entries_in_flight.len() {
                0 => 1,
                1..ENTRIES_IN_FLIGHT_MAX => COMMANDS_PER_OVERLAPPING_ENTRY_MIN,
                _ => usize::MAX,
            };
            while pending_commands.len() < COMMANDS_PER_ENTRY_MAX
                && let Ok(command) = command_receiver.try_recv()
            {
                pending_commands.push(command);
            }
            if pending_commands.len() < commands_needed {
                let free_count = COMMANDS_PER_ENTRY_MAX.saturating_sub(pending_commands.len());
                tokio::select! {
                    biased;
                    Some(()) = entries_in_flight.next() => {}
                    count = command_receiver.recv_many(&mut pending_commands, free_count), if free_count > 0 => {
                        if count == 0 && entries_in_flight.next().await.is_none() {
                            return;
                        }
                    }
                }
                continue;
            }
            let mut batch_builder = BatchBuilder::new();
            let mut reply_targets = Vec::with_capacity(pending_commands.len());
            let mut commands_for_next_entry = Vec::new();
            let is_out_of_space = self.is_out_of_space();
            for (encoded_command, reply_to) in pending_commands.drain(..) {
                if !commands_for_next_entry.is_empty() {
                    commands_for_next_entry.push((encoded_command, reply_to));
                } else if let Err(reason) = self.admit(&encoded_command, is_out_of_space) {
                    let error = RequestError::Rejected(reason.to_owned());
                    respond_and_flush(self.group.0, reply_to, Err(error));
                } else if batch_builder.try_push(&encoded_command) {
                    reply_targets.push(reply_to);
                } else {
                    commands_for_next_entry.push((encoded_command, reply_to));
                }
            }
            pending_commands = commands_for_next_entry;
            if !reply_targets.is_empty() {
                entries_in_flight.push(self.propose_and_respond(batch_builder, reply_targets));
            }
        }
    }

    /// Whether too few voters have disk space to commit new objects. One full disk does not stop
    /// writes, since it costs the group at most that replica.
    fn is_out_of_space(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        let full_replicas = self.reachability.full_replicas(metrics.id);
        let membership = metrics.membership_config.membership();
        !full_replicas.is_empty()
            && metrics.state == ServerState::Leader
            && !has_majority(membership, |id| !full_replicas.contains(id))
    }

    /// Returns why the command must not be proposed, if so. One that does not decode would make
    /// every replica fail when applying it.
    fn admit(&self, encoded_command: &[u8], is_out_of_space: bool) -> Result<(), &'static str> {
        const UNDECODABLE: &str = "the metadata replica failed to decode the command";
        if self.group.0 == 0 {
            return match postcard::take_from_bytes::<ClusterEnvelope>(encoded_command) {
                Ok((_, [])) => Ok(()),
                _ => Err(UNDECODABLE),
            };
        }
        match postcard::take_from_bytes::<Envelope<IndexCommand>>(encoded_command) {
            Ok((envelope, [])) if is_out_of_space && adds_rows(&envelope.command) => Err(
                "the disks of the metadata replicas are full: free space on them, or delete objects",
            ),
            Ok((_, [])) => Ok(()),
            _ => Err(UNDECODABLE),
        }
    }

    async fn propose_and_respond(&self, batch_builder: BatchBuilder, reply_targets: Vec<ReplyTo>) {
        let mut outboxes_to_flush = Vec::new();
        let mut metrics_receiver = self.raft.server_metrics();
        let (vote, redirect_error) = {
            let current_metrics = metrics_receiver.borrow();
            (current_metrics.vote, not_leader_error(&current_metrics))
        };
        if let Some(redirect_error) = redirect_error {
            respond_to_all_with_error(
                self.group.0,
                reply_targets,
                &redirect_error,
                &mut outboxes_to_flush,
            );
            for outbox in outboxes_to_flush {
                outbox.schedule_flush();
            }
            return;
        }
        let started_at = Instant::now();
        let write_result = tokio::select! {
            biased;
            write_result = self.raft.client_write(batch_builder.build()) => write_result.ok(),
            // After a leader change, openraft may never respond. For example, a snapshot may
            // replace the entry, or this replica may leave the group. So also stop waiting if
            // leadership changes.
            _ = metrics_receiver.wait_for(|current_metrics| current_metrics.vote != vote || current_metrics.state != ServerState::Leader) => None,
        };
        if write_result.is_some() {
            self.commit_latency.record(started_at.elapsed());
        }
        match write_result.map(|write_response| write_response.data) {
            Some(Replies::Index(replies)) => {
                for (reply_to, reply) in reply_targets.into_iter().zip(replies) {
                    deliver_outcome(
                        self.group.0,
                        reply_to,
                        Ok(CommandReply::Index(reply)),
                        &mut outboxes_to_flush,
                    );
                }
            }
            Some(Replies::Cluster(replies)) => {
                for (reply_to, (reply, fence_number)) in reply_targets.into_iter().zip(replies) {
                    deliver_outcome(
                        self.group.0,
                        reply_to,
                        Ok(CommandReply::Cluster(reply, fence_number)),
                        &mut outboxes_to_flush,
                    );
                }
            }
            // The outcome is unknown even if openraft reports another leader. An entry that was
            // truncated from this replica's log may survive in another replica's log, and be
            // committed later.
            Some(Replies::None) | None => respond_to_all_with_error(
                self.group.0,
                reply_targets,
                &RequestError::OutcomeUnknown,
                &mut outboxes_to_flush,
            ),
        }
        for outbox in outboxes_to_flush {
            outbox.try_flush();
        }
    }
}

/// Whether a command stores new objects, parts or stripes.
fn adds_rows(command: &IndexCommand) -> bool {
    matches!(
        command,
        IndexCommand::PutObject { .. }
            | IndexCommand::PutVersion { .. }
            | IndexCommand::CreateUpload { .. }
            | IndexCommand::PutPart { .. }
            | IndexCommand::InsertCopiedVersion { .. }
            | IndexCommand::Repack { .. }
            | IndexCommand::Restripe { .. }
            | IndexCommand::Encrypt { .. }
            | IndexCommand::Append { .. }
            | IndexCommand::StrictAppend { .. }
    )
}

/// Returns a `NotLeader` error if this replica is not the leader. Call this only before proposing,
/// because that error tells the client that the command had no effect.
fn not_leader_error(metrics: &RaftServerMetrics<u64, Replica>) -> Option<RequestError> {
    let leader_id = current_leader_id(metrics);
    if leader_id == Some(metrics.id) {
        return None;
    }
    let membership = metrics.membership_config.membership();
    let address_of = |id: u64| {
        membership
            .get_node(&id)
            .map(|replica| replica.address.clone())
            .unwrap_or_default()
    };
    Some(RequestError::NotLeader(
        leader_id.map(|id| (id, address_of(id))),
    ))
}

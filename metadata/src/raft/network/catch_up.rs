//! Brings a lagging replica up to date when the entries that it needs have been purged from the
//! Raft log.
//!
//! openraft calls this a snapshot transfer. Afterwards it assumes that the replica's log matches up
//! to the snapshot's last entry. This module tries three methods in order:
//!
//! 1. Send the missing entries as ordinary appends. This works only if the log archive, which keeps
//!    purged entries, still has all of them.
//! 2. Resume an interrupted table copy, then send the later entries from the archive. A table copy
//!    is the transfer of all rows of the state machine's tables.
//! 3. Start a new table copy.
//!
//! The log position that the replica reports is not trusted. After method 1 or 2, the replica must
//! pass Raft's consistency check for the snapshot's last entry. That is sufficient, because two
//! logs that share an entry are identical up to that entry.
//!
//! After each message, the sender pauses for as long as the message took, up to `PAUSE_MAX`. A
//! transfer therefore normally uses at most half the capacity of the network, the disks and the
//! receiving replica.

use super::append::transfer_timeout;
use super::transfers::OutgoingTableCopy;
use super::{CallError, PeerClient, SnapshotBegin, postcard_encoder};
use crate::raft_types::{Entry, LogId, TypeConfig, Vote};
use crate::store::{ArchiveReader, LogStore, estimate_entry_bytes};
use openraft::error::{Fatal, StreamingError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{AnyError, RaftLogReader, Snapshot, StorageIOError};
use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::ReplicaStatus;
use tenfour_metadata_client::net::{Connection, FrameKind, Link, RESUMABLE_SNAPSHOTS_LEVEL};
use tenfour_types::{Level, Scaled};
use thiserror::Error;
use tokio::sync::SemaphorePermit;
use tokio::time::{sleep, timeout};

/// Timeout of a request that carries no data.
const CONTROL_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between heartbeats to a replica that is catching up.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for installing a snapshot of any size. It can be long, because a failed peer is detected
/// earlier, when its connection closes.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum throttling pause after a message.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Target size of the entries in one message. The message's last entry may make it exceed this
/// size.
const MESSAGE_TARGET_BYTES: usize = 2 << 20;
/// Maximum number of messages to send before waiting for the replica to apply their entries. This
/// bounds the replica's memory use, since openraft keeps unapplied entries in memory.
const UNAPPLIED_MESSAGES_MAX: usize = 8;
/// The transfer fails if the replica applies nothing for this long.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why catching up a replica failed.
#[derive(Debug, Error)]
enum TransferError {
    /// A request to the peer failed. The transfer can be retried.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The tables or the log are unreadable, which is fatal for this replica.
    #[error("failed to read the tables or log for a lagging replica: {0}")]
    Read(#[from] io::Error),
    /// The peer follows a newer leader.
    #[error("this replica is no longer the leader: its peer follows a newer leader (vote {0})")]
    Deposed(Vote),
}

impl PeerClient {
    /// Brings the peer up to the snapshot's last entry. Returns the vote (term and replica id) of
    /// the leader that the peer follows.
    ///
    /// If the transfer fails or is cancelled during a table copy, that copy is left in
    /// `unfinished_copy` so that it can be resumed.
    pub(super) async fn catch_up_peer(
        &self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        unfinished_copy: &mut Option<OutgoingTableCopy>,
    ) -> Result<Vote, StreamingError<TypeConfig, Fatal<u64>>> {
        match self
            .send_missing_log_or_tables(vote, snapshot, unfinished_copy)
            .await
        {
            Ok(()) => Ok(vote),
            Err(TransferError::Deposed(newer_vote)) => Ok(newer_vote),
            Err(TransferError::Call(error)) => {
                Err(StreamingError::Unreachable(Unreachable::new(&error)))
            }
            Err(TransferError::Read(error)) => {
                let error: StorageIOError<u64> =
                    StorageIOError::read_snapshot(None, AnyError::new(&error));
                Err(StreamingError::StorageError(error.into()))
            }
        }
    }

    async fn send_missing_log_or_tables(
        &self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        unfinished_copy: &mut Option<OutgoingTableCopy>,
    ) -> Result<(), TransferError> {
        let link = self.control_link()?;
        // Connect first, so that no transfer permit is held for an unreachable peer.
        link.get_or_connect().await.map_err(CallError::from)?;
        let _permit = self.acquire_transfer_permit(link, vote).await?;
        // Use a dedicated connection. While a replica installs a snapshot, it does not respond to
        // that group's heartbeats. The heartbeat timeouts would repeatedly close the shared
        // connection, which would abort the transfer.
        let connection = &*link
            .open_dedicated_connection()
            .await
            .map_err(CallError::from)?;
        let last_log_id = snapshot.meta.last_log_id;
        if self
            .try_send_missing_entries(connection, vote, last_log_id)
            .await?
        {
            return Ok(());
        }
        *unfinished_copy = self.network.links.transfers.take_interrupted(
            self.network.group_id,
            self.peer_id,
            vote,
        );
        if let Some(table_copy) = unfinished_copy
            && self.try_resume_table_copy(connection, table_copy).await?
        {
            let snapshot_index = table_copy.meta.last_log_id.map_or(0, |id| id.index);
            self.finish_table_copy(connection, table_copy).await?;
            *unfinished_copy = None;
            // The peer's status may not show the installed snapshot yet. Wait until it does.
            // Otherwise `try_send_missing_entries` could start from the peer's old applied index,
            // fail, and trigger another table copy.
            self.wait_until_applied(connection, vote, snapshot_index)
                .await?;
            if self
                .try_send_missing_entries(connection, vote, last_log_id)
                .await?
            {
                return Ok(());
            }
        }
        *unfinished_copy = None;
        let table_copy =
            unfinished_copy.insert(self.start_table_copy(connection, vote, snapshot).await?);
        self.finish_table_copy(connection, table_copy).await?;
        *unfinished_copy = None;
        Ok(())
    }

    /// Waits for a permit, which limits the number of concurrent transfers. Sends heartbeats while
    /// waiting, so that the peer does not start an election. openraft itself sends none during a
    /// transfer.
    async fn acquire_transfer_permit(
        &self,
        link: &Link,
        vote: Vote,
    ) -> Result<SemaphorePermit<'_>, TransferError> {
        let mut permit_future = pin!(self.network.links.transfers.concurrency_permits.acquire());
        loop {
            match timeout(HEARTBEAT_INTERVAL.scaled(), &mut permit_future).await {
                Ok(permit) => return Ok(permit.map_err(io::Error::other)?),
                Err(_) => {
                    let connection = link.get_or_connect().await.map_err(CallError::from)?;
                    self.send_committed_entries(&connection, vote, None, Vec::new())
                        .await?;
                }
            }
        }
    }

    /// Sends the entries that the peer lacks, up to `last_log_id`. Returns `false` if some are
    /// unavailable or the peer's log does not match.
    async fn try_send_missing_entries(
        &self,
        connection: &Connection,
        vote: Vote,
        last_log_id: Option<LogId>,
    ) -> Result<bool, TransferError> {
        // Start from the peer's applied index. Applied entries are committed and so match this
        // replica's log, but the peer's later entries may not.
        let (Some(last_log_id), Some(peer_applied_index)) = (
            last_log_id,
            self.fetch_peer_applied_index(connection).await?,
        ) else {
            return Ok(false);
        };
        if peer_applied_index < last_log_id.index {
            let mut entry_reader = CatchUpEntryReader::new(self);
            let started_at = Instant::now();
            let Some(mut prev_log_id) = entry_reader
                .read(peer_applied_index, peer_applied_index + 1)
                .await?
                .pop()
                .map(|entry| entry.log_id)
            else {
                return Ok(false);
            };
            let mut message_count = 0;
            while prev_log_id.index < last_log_id.index {
                let message_started_at = Instant::now();
                let entries = entry_reader
                    .read(prev_log_id.index + 1, last_log_id.index + 1)
                    .await?;
                let Some(batch_last_log_id) = entries.last().map(|entry| entry.log_id) else {
                    return Ok(false);
                };
                if !self
                    .send_committed_entries(connection, vote, Some(prev_log_id), entries)
                    .await?
                {
                    return Ok(false);
                }
                prev_log_id = batch_last_log_id;
                message_count += 1;
                if message_count % UNAPPLIED_MESSAGES_MAX == 0 {
                    self.wait_until_applied(connection, vote, prev_log_id.index)
                        .await?;
                }
                throttle(message_started_at).await;
            }
            let entry_count = last_log_id.index - peer_applied_index;
            let elapsed = started_at.elapsed();
            tracing::info!(
                group = self.network.group_id,
                peer = self.peer_id,
                entries = entry_count,
                ?elapsed,
                "a lagging metadata replica has caught up by replaying the Raft log"
            );
        }
        self.send_committed_entries(connection, vote, Some(last_log_id), Vec::new())
            .await
    }

    /// Returns the peer's applied index, or `None` if its tables are empty.
    async fn fetch_peer_applied_index(
        &self,
        connection: &Connection,
    ) -> Result<Option<u64>, CallError> {
        let status_request = self.call_on_connection::<ReplicaStatus>(
            connection,
            CONTROL_REQUEST_TIMEOUT.scaled(),
            FrameKind::Status,
            |_| Ok(()),
        );
        let group_statuses = status_request.await?.groups;
        let applied_index = group_statuses
            .iter()
            .find(|group_status| group_status.group.0 == self.network.group_id)
            .map(|group_status| group_status.applied_index);
        Ok(applied_index.filter(|index| *index > 0))
    }

    async fn wait_until_applied(
        &self,
        connection: &Connection,
        vote: Vote,
        required_index: u64,
    ) -> Result<(), TransferError> {
        let mut last_applied_index_and_time = (0, Instant::now());
        loop {
            let applied_index = self
                .fetch_peer_applied_index(connection)
                .await?
                .unwrap_or(0);
            if applied_index >= required_index {
                return Ok(());
            }
            if applied_index > last_applied_index_and_time.0 {
                last_applied_index_and_time = (applied_index, Instant::now());
            } else if last_applied_index_and_time.1.elapsed() > APPLY_TIMEOUT.scaled() {
                return Err(CallError::Rejected(
                    "the lagging replica has stopped applying the log entries sent to it"
                        .to_owned(),
                )
                .into());
            }
            sleep(POLL_INTERVAL).await;
            self.send_committed_entries(connection, vote, None, Vec::new())
                .await?;
        }
    }

    /// Sends committed entries for the peer to append after `prev_log_id`, and returns whether the
    /// peer's log matched. With no `prev_log_id` and no entries, this is a heartbeat.
    async fn send_committed_entries(
        &self,
        connection: &Connection,
        vote: Vote,
        prev_log_id: Option<LogId>,
        entries: Vec<Entry>,
    ) -> Result<bool, TransferError> {
        self.ensure_not_deposed(vote)?;
        let leader_commit = entries.last().map(|entry| entry.log_id).or(prev_log_id);
        let timeout = transfer_timeout(entries.iter().map(estimate_entry_bytes).sum());
        let request = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id,
            entries,
            leader_commit,
        };
        match self
            .call_on_connection(
                connection,
                timeout,
                FrameKind::Append,
                postcard_encoder(&request),
            )
            .await?
        {
            AppendEntriesResponse::Success => Ok(true),
            AppendEntriesResponse::PartialSuccess(_) | AppendEntriesResponse::Conflict => Ok(false),
            AppendEntriesResponse::HigherVote(newer_vote) => {
                Err(TransferError::Deposed(newer_vote))
            }
        }
    }

    /// Asks the peer to prepare for receiving a new table copy. The peer responds with a session
    /// id. Sends no rows yet.
    async fn start_table_copy(
        &self,
        connection: &Connection,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
    ) -> Result<OutgoingTableCopy, TransferError> {
        let Snapshot { meta, snapshot } = snapshot;
        let request = SnapshotBegin {
            vote,
            meta: meta.clone(),
        };
        let session_id = self
            .call_on_connection(
                connection,
                CONTROL_REQUEST_TIMEOUT.scaled(),
                FrameKind::SnapshotBegin,
                postcard_encoder(&request),
            )
            .await?;
        let table_copy = OutgoingTableCopy {
            vote,
            meta,
            stream: *snapshot,
            session_id,
            acknowledged_bytes: 0,
            pending_chunk: None,
            is_fully_sent: false,
        };
        Ok(table_copy)
    }

    /// Tries to resume an interrupted table copy. Returns `false` if it cannot be resumed.
    async fn try_resume_table_copy(
        &self,
        connection: &Connection,
        table_copy: &mut OutgoingTableCopy,
    ) -> Result<bool, TransferError> {
        if connection.max_feature_level.min(Level::process_max()) < RESUMABLE_SNAPSHOTS_LEVEL {
            return Ok(false);
        }
        let response_future = self.call_on_connection(
            connection,
            CONTROL_REQUEST_TIMEOUT.scaled(),
            FrameKind::SnapshotResume,
            postcard_encoder(&table_copy.session_id),
        );
        match response_future.await {
            Ok((session_id, received_bytes)) => {
                table_copy.session_id = session_id;
                Ok(table_copy.try_resume_at(received_bytes))
            }
            Err(CallError::Rejected(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends the remaining chunks of a table copy, and waits until the peer has installed it.
    async fn finish_table_copy(
        &self,
        connection: &Connection,
        table_copy: &mut OutgoingTableCopy,
    ) -> Result<(), TransferError> {
        self.network.catch_up_tracker.start_tracking(
            self.peer_id,
            table_copy.meta.last_log_id.map_or(0, |id| id.index),
        );
        let mut last_heartbeat_at = Instant::now();
        loop {
            if table_copy.pending_chunk.is_none() {
                table_copy.pending_chunk = table_copy.stream.next_chunk().await?;
            }
            let Some(chunk) = table_copy.pending_chunk.clone() else {
                break;
            };
            // openraft sends no heartbeats during a transfer. Send them here, or the peer of an
            // idle group would start an election.
            if last_heartbeat_at.elapsed() > HEARTBEAT_INTERVAL.scaled() {
                self.send_committed_entries(connection, table_copy.vote, None, Vec::new())
                    .await?;
                last_heartbeat_at = Instant::now();
            }
            let encode_chunk = |out: &mut Vec<u8>| {
                out.extend_from_slice(&table_copy.session_id.to_le_bytes());
                out.extend_from_slice(&chunk);
                Ok(())
            };
            let message_started_at = Instant::now();
            let () = self
                .call_on_connection(
                    connection,
                    transfer_timeout(chunk.len()),
                    FrameKind::SnapshotChunk,
                    encode_chunk,
                )
                .await?;
            table_copy.acknowledged_bytes += chunk.len() as u64;
            table_copy.pending_chunk = None;
            throttle(message_started_at).await;
        }
        table_copy.is_fully_sent = true;
        let install_request = self.call_on_connection(
            connection,
            INSTALL_TIMEOUT.scaled(),
            FrameKind::SnapshotEnd,
            postcard_encoder(&table_copy.session_id),
        );
        let peer_vote: Vote = install_request.await?;
        if peer_vote > table_copy.vote {
            Err(TransferError::Deposed(peer_vote))
        } else {
            Ok(())
        }
    }
}

/// Throttles the transfer by sleeping as long as the last message took, up to `PAUSE_MAX`.
async fn throttle(message_started_at: Instant) {
    sleep(message_started_at.elapsed().min(PAUSE_MAX)).await;
}

/// Reads Raft log entries from the log archive, or from the log itself if the archive lacks them.
struct CatchUpEntryReader {
    archive_reader: Option<ArchiveReader>,
    log: LogStore,
}

impl CatchUpEntryReader {
    fn new(client: &PeerClient) -> Self {
        Self {
            archive_reader: Some(client.network.archive.reader()),
            log: client.network.log.reader(),
        }
    }

    /// Reads as many entries of `start_index..end_index` as fit in a message. Returns an empty list
    /// if the first entry is unavailable.
    async fn read(
        &mut self,
        start_index: u64,
        end_index: u64,
    ) -> Result<Vec<Entry>, TransferError> {
        if let Some(mut archive_reader) = self.archive_reader.take() {
            let read_task = tokio::task::spawn_blocking(move || {
                (
                    archive_reader.read(start_index, end_index, MESSAGE_TARGET_BYTES),
                    archive_reader,
                )
            });
            let (entries, archive_reader) = read_task.await.map_err(io::Error::other)?;
            self.archive_reader = Some(archive_reader);
            if !entries.is_empty() {
                return Ok(entries);
            }
        }
        let entries = self
            .log
            .limited_get_log_entries(start_index, end_index)
            .await;
        Ok(entries.map_err(io::Error::other)?)
    }
}

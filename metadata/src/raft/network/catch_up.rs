//! Brings a replica up to date that lacks more than Raft's log holds.
//!
//! openraft calls that sending a snapshot, and takes it from then on that the replica's log matches up to the snapshot's last entry. There are three ways:
//! - from the log archive, when the replica was away for no longer than that reaches back. It gets the same messages as any follower;
//! - by the rest of a copy of the tables that broke off, and then from the archive what was applied since;
//! - by a new copy of the tables.
//!
//! So none of this is decided by what the replica says of itself: after the first two it has to pass Raft's own check, that its log has the snapshot's
//! last entry. Two logs that share an entry are the same up to it.
//!
//! Between two steps there is a pause as long as the step took, so at most half of what the link, the disks and the other replica give goes into this.

use super::append::transfer_timeout;
use super::transfers::TableCopy;
use super::{CallError, Client, SnapshotBegin, encode};
use crate::raft_types::{Entry, LogId, TypeConfig, Vote};
use crate::store::{ArchiveReader, LogStore, entry_bytes};
use openraft::error::{Fatal, StreamingError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{AnyError, RaftLogReader, Snapshot, StorageIOError};
use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::ReplicaStatus;
use tenfour_metadata_client::net::{Connection, Kind, Link, RESUMABLE_SNAPSHOTS};
use tenfour_types::{Level, Scaled};
use thiserror::Error;
use tokio::sync::SemaphorePermit;
use tokio::time::{sleep, timeout};

/// Timeout of a request that carries no data.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Who is brought up to date hears of the leader so often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A complete snapshot is installed within this, however large: a peer that is lost meanwhile ends the connection.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// The pause after a step is no longer than this.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Entries of one message, bytes; the last one may exceed it.
const MESSAGE_BYTES: usize = 2 << 20;
/// After so many messages the replica applies what it has: openraft holds in memory what waits for that.
const UNAPPLIED_MESSAGES_MAX: usize = 8;
/// A replica that applies nothing for so long is given up.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a replica was not brought up to date.
#[derive(Debug, Error)]
enum TransferError {
    /// It can be tried again.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The tables or the log cannot be read: this replica cannot go on.
    #[error("read failed: {0}")]
    Read(#[from] io::Error),
    /// The peer follows a newer leader.
    #[error("deposed by a newer leader with vote {0}")]
    Deposed(Vote),
}

impl Client {
    /// Returns the vote that the peer follows. What is left of a copy of the tables, when it fails or is dropped, is in `copy`.
    pub(super) async fn catch_up_peer(
        &self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        copy: &mut Option<TableCopy>,
    ) -> Result<Vote, StreamingError<TypeConfig, Fatal<u64>>> {
        match self.transfer(vote, snapshot, copy).await {
            Ok(()) => Ok(vote),
            Err(TransferError::Deposed(newer)) => Ok(newer),
            Err(TransferError::Call(error)) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
            Err(TransferError::Read(error)) => {
                let error: StorageIOError<u64> = StorageIOError::read_snapshot(None, AnyError::new(&error));
                Err(StreamingError::StorageError(error.into()))
            }
        }
    }

    async fn transfer(
        &self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        copy: &mut Option<TableCopy>,
    ) -> Result<(), TransferError> {
        let link = self.link()?;
        // Whoever cannot be reached takes nobody's turn.
        link.connection().await.map_err(CallError::from)?;
        let _permit = self.acquire_permit(link, vote).await?;
        // A replica that installs a snapshot answers no heartbeats of that group, and the common connection is given up for it, again and again.
        let connection = &*link.dedicated_connection().await.map_err(CallError::from)?;
        let last = snapshot.meta.last_log_id;
        if self.send_log(connection, vote, last).await? {
            return Ok(());
        }
        *copy = self.shared.links.transfers.take(self.shared.group, self.peer, vote);
        if let Some(started) = copy
            && self.resume(connection, started).await?
        {
            let index = started.meta.last_log_id.map_or(0, |id| id.index);
            self.send_tables(connection, started).await?;
            *copy = None;
            // Its status may lag a little behind its answer, and another copy would take as long again.
            self.wait_until_applied(connection, vote, index).await?;
            if self.send_log(connection, vote, last).await? {
                return Ok(());
            }
        }
        *copy = None;
        let started = copy.insert(self.begin_copy(connection, vote, snapshot).await?);
        self.send_tables(connection, started).await?;
        *copy = None;
        Ok(())
    }

    /// Waits until few enough others are brought up to date. openraft sends the peer no heartbeats meanwhile: it would stand for election.
    async fn acquire_permit(&self, link: &Link, vote: Vote) -> Result<SemaphorePermit<'_>, TransferError> {
        let mut acquire = pin!(self.shared.links.transfers.permits.acquire());
        loop {
            match timeout(HEARTBEAT_INTERVAL.scaled(), &mut acquire).await {
                Ok(permit) => return Ok(permit.map_err(io::Error::other)?),
                Err(_) => {
                    let connection = link.connection().await.map_err(CallError::from)?;
                    self.append(&connection, vote, None, Vec::new()).await?;
                }
            }
        }
    }

    /// Sends what the peer lacks of the log, up to `last`; false when not all of that is here.
    async fn send_log(
        &self,
        connection: &Connection,
        vote: Vote,
        last: Option<LogId>,
    ) -> Result<bool, TransferError> {
        // What a replica has applied is committed, so it is the same here; what follows that in its log need not be.
        let (Some(last), Some(applied)) = (last, self.applied(connection).await?) else { return Ok(false) };
        if applied < last.index {
            let (mut source, started) = (LogSource::new(self), Instant::now());
            let Some(mut prev) = source.read(applied, applied + 1).await?.pop().map(|entry| entry.log_id)
            else {
                return Ok(false);
            };
            let mut messages = 0;
            while prev.index < last.index {
                let step = Instant::now();
                let entries = source.read(prev.index + 1, last.index + 1).await?;
                let Some(end) = entries.last().map(|entry| entry.log_id) else { return Ok(false) };
                if !self.append(connection, vote, Some(prev), entries).await? {
                    return Ok(false);
                }
                prev = end;
                messages += 1;
                if messages % UNAPPLIED_MESSAGES_MAX == 0 {
                    self.wait_until_applied(connection, vote, prev.index).await?;
                }
                pause(step).await;
            }
            let (entries, took) = (last.index - applied, started.elapsed());
            tracing::info!(
                group = self.shared.group,
                peer = self.peer,
                entries,
                ?took,
                "a lagging replica caught up from the log"
            );
        }
        self.append(connection, vote, Some(last), Vec::new()).await
    }

    /// Up to which entry the peer's tables are; `None` for new ones.
    async fn applied(&self, connection: &Connection) -> Result<Option<u64>, CallError> {
        let status =
            self.call_on::<ReplicaStatus>(connection, STEP_TIMEOUT.scaled(), Kind::Status, |_| Ok(()));
        let groups = status.await?.groups;
        let applied =
            groups.iter().find(|view| view.group.0 == self.shared.group).map(|view| view.applied_index);
        Ok(applied.filter(|index| *index > 0))
    }

    async fn wait_until_applied(
        &self,
        connection: &Connection,
        vote: Vote,
        index: u64,
    ) -> Result<(), TransferError> {
        let mut seen = (0, Instant::now());
        loop {
            let applied = self.applied(connection).await?.unwrap_or(0);
            if applied >= index {
                return Ok(());
            }
            if applied > seen.0 {
                seen = (applied, Instant::now());
            } else if seen.1.elapsed() > APPLY_TIMEOUT.scaled() {
                return Err(CallError::Rejected(
                    "the replica is not applying the entries sent to it".to_owned(),
                )
                .into());
            }
            sleep(POLL_INTERVAL).await;
            self.append(connection, vote, None, Vec::new()).await?;
        }
    }

    /// Has the peer append committed entries behind the one `before`, if its log has that; whether it has. Without both it is a heartbeat.
    async fn append(
        &self,
        connection: &Connection,
        vote: Vote,
        prev: Option<LogId>,
        entries: Vec<Entry>,
    ) -> Result<bool, TransferError> {
        self.ensure_leader(vote)?;
        let leader_commit = entries.last().map(|entry| entry.log_id).or(prev);
        let wait = transfer_timeout(entries.iter().map(entry_bytes).sum());
        let rpc = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: prev, entries, leader_commit };
        match self.call_on(connection, wait, Kind::Append, encode(&rpc)).await? {
            AppendEntriesResponse::Success => Ok(true),
            AppendEntriesResponse::PartialSuccess(_) | AppendEntriesResponse::Conflict => Ok(false),
            AppendEntriesResponse::HigherVote(newer) => Err(TransferError::Deposed(newer)),
        }
    }

    /// Begins a copy of the tables.
    async fn begin_copy(
        &self,
        connection: &Connection,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
    ) -> Result<TableCopy, TransferError> {
        let Snapshot { meta, snapshot } = snapshot;
        let request = SnapshotBegin { vote, meta: meta.clone() };
        let session =
            self.call_on(connection, STEP_TIMEOUT.scaled(), Kind::SnapshotBegin, encode(&request)).await?;
        let copy = TableCopy {
            vote,
            meta,
            stream: *snapshot,
            session,
            acknowledged: 0,
            pending: None,
            is_fully_sent: false,
        };
        Ok(copy)
    }

    /// Whether a copy that broke off goes on.
    async fn resume(&self, connection: &Connection, copy: &mut TableCopy) -> Result<bool, TransferError> {
        if connection.max_level.min(Level::process_max()) < RESUMABLE_SNAPSHOTS {
            return Ok(false);
        }
        let response =
            self.call_on(connection, STEP_TIMEOUT.scaled(), Kind::SnapshotResume, encode(&copy.session));
        match response.await {
            Ok((session, received)) => {
                copy.session = session;
                Ok(copy.resume(received))
            }
            Err(CallError::Rejected(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends the rest of a copy, and has it installed.
    async fn send_tables(&self, connection: &Connection, copy: &mut TableCopy) -> Result<(), TransferError> {
        self.shared.catching_up.begin(self.peer, copy.meta.last_log_id.map_or(0, |id| id.index));
        let mut last_heartbeat = Instant::now();
        loop {
            if copy.pending.is_none() {
                copy.pending = copy.stream.next_chunk().await?;
            }
            let Some(chunk) = copy.pending.clone() else { break };
            // openraft sends no heartbeats meanwhile: in a group that has nothing else to say, the peer would stand for election.
            if last_heartbeat.elapsed() > HEARTBEAT_INTERVAL.scaled() {
                self.append(connection, copy.vote, None, Vec::new()).await?;
                last_heartbeat = Instant::now();
            }
            let with_session = |out: &mut Vec<u8>| {
                out.extend_from_slice(&copy.session.to_le_bytes());
                out.extend_from_slice(&chunk);
                Ok(())
            };
            let step = Instant::now();
            let () = self
                .call_on(connection, transfer_timeout(chunk.len()), Kind::SnapshotChunk, with_session)
                .await?;
            copy.acknowledged += chunk.len() as u64;
            copy.pending = None;
            pause(step).await;
        }
        copy.is_fully_sent = true;
        let installed =
            self.call_on(connection, INSTALL_TIMEOUT.scaled(), Kind::SnapshotEnd, encode(&copy.session));
        let follows: Vote = installed.await?;
        if follows > copy.vote { Err(TransferError::Deposed(follows)) } else { Ok(()) }
    }
}

/// Leaves as much time to others as a step took.
async fn pause(step: Instant) {
    sleep(step.elapsed().min(PAUSE_MAX)).await;
}

/// Entries of the log, from the archive, or from the log itself where that has them.
struct LogSource {
    archive: Option<ArchiveReader>,
    log: LogStore,
}

impl LogSource {
    fn new(client: &Client) -> Self {
        Self { archive: Some(client.shared.archive.reader()), log: client.shared.log.reader() }
    }

    /// The entries from `from` on and below `to`: as many as a message holds, or none where the first is not there.
    async fn read(&mut self, from: u64, to: u64) -> Result<Vec<Entry>, TransferError> {
        if let Some(mut archive) = self.archive.take() {
            let reading =
                tokio::task::spawn_blocking(move || (archive.read(from, to, MESSAGE_BYTES), archive));
            let (entries, archive) = reading.await.map_err(io::Error::other)?;
            self.archive = Some(archive);
            if !entries.is_empty() {
                return Ok(entries);
            }
        }
        let entries = self.log.limited_get_log_entries(from, to).await;
        Ok(entries.map_err(io::Error::other)?)
    }
}

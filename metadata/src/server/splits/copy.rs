//! Splitting a metadata group (the parent) creates a child group from a copy of the parent's
//! tables. This module maintains that copy. The copy starts as a snapshot of the parent. The
//! parent's Raft log entries are then applied to it, up to the split entry: the entry that divides
//! the keys between the two groups.
//!
//! Invariant: the copy equals the parent's tables as of some log entry. This holds even after a
//! crash, since the id of the last applied entry is stored with the rows.
//!
//! All functions here block.

use super::FREE_BYTES_MIN;
use super::factory::{GroupFactory, remove_dir_if_exists};
use crate::raft::{GroupTables, StateMachine, last_applied_log_id, tables_dir};
use crate::raft_types::{LogId, SnapshotStream};
use crate::state::{convert_to_child_tables, load_group_id, split_log_index};
use crate::store::{LogDatabase, StoreError};
use crate::table::{Overlay, TableError};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_types::{MetaGroupId, Scaled};
use thiserror::Error;

/// Number of log entries that are read and applied to the copy at a time.
const REPLAY_BATCH_ENTRIES: u64 = 64;
/// Maximum duration of one call to [`SplitCopy::replay`]. The limit lets the caller check for
/// cancellation and low disk space even while the copy is far behind.
const REPLAY_TIME_SLICE: Duration = Duration::from_secs(1);
/// Number of applied log entries after which the copy is made durable (checkpointed). Reaching
/// `CHECKPOINT_BYTES` also triggers a checkpoint. Checkpoints allow the parent's log to be purged
/// while the split is in progress.
const CHECKPOINT_ENTRIES: u64 = 20_000;
const CHECKPOINT_BYTES: u64 = 64 << 20;
/// Rate limit for copying the snapshot, which leaves disk bandwidth to clients.
const COPY_BYTES_PER_SECOND_MAX: u64 = 128 << 20;
/// After reading this many bytes, the copying thread pauses for at least as long as it has worked
/// since its last pause. This leaves half of the CPU time to clients.
const BYTES_BETWEEN_PAUSES: u64 = 1 << 20;

/// Failure to create a copy or to apply log entries to it.
#[derive(Debug, Error)]
pub(super) enum CopyError {
    #[error(transparent)]
    Table(#[from] TableError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The copy cannot be brought to the split entry. This replica must make a new copy, or fetch
    /// the child group from another replica.
    #[error(
        "cannot update the table copy for a metadata group split: the Raft log entries \
         up to the split are missing"
    )]
    LogGap,
    #[error("the thread that copies the metadata group for a split panicked")]
    Panicked,
}

/// Replay progress of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplayProgress {
    /// The copy has every entry that the parent has applied.
    CaughtUp,
    /// Entries remain to be replayed. Some may not have been written to the local log yet.
    Behind,
    /// The copy has every entry up to the split entry.
    ReachedSplitEntry,
}

pub(super) struct SplitCopy {
    pub(super) parent_id: MetaGroupId,
    pub(super) child_id: MetaGroupId,
    tables: GroupTables,
    /// Log index of the last parent entry applied to the copy.
    applied_index: u64,
    /// Log index of the last applied entry whose changes are known to survive a power loss.
    durable_index: u64,
    /// Size of the entries applied since the last checkpoint.
    bytes_since_checkpoint: u64,
}

impl SplitCopy {
    /// Reopens a copy left in the data directory, if there is a usable one.
    pub(super) fn reopen(
        factory: &GroupFactory,
        parent_id: MetaGroupId,
        child_id: MetaGroupId,
    ) -> Result<Option<Self>, CopyError> {
        if !tables_dir(&factory.dir, child_id.0).exists() {
            return Ok(None);
        }
        let open_result = GroupTables::open(child_id.0, &factory.database, &factory.dir);
        let load_result = open_result.and_then(|tables| {
            if let Some(reason) = tables.repairable_damage() {
                return Err(TableError::Damaged(reason));
            }
            let owner_and_last_applied =
                tables.read(|table| Ok((load_group_id(table)?, last_applied_log_id(table)?)))?;
            Ok((tables, owner_and_last_applied))
        });
        let (tables, (owner_group_id, last_applied)) = match load_result {
            Err(TableError::Damaged(reason) | TableError::Corrupt(reason)) => {
                tracing::warn!(child = %child_id, reason, "the copy made for a metadata group split is damaged; discarding it");
                return Ok(None);
            }
            load_result => load_result?,
        };
        let is_expected_group = owner_group_id == parent_id || owner_group_id == child_id;
        let build_copy = |last_applied: LogId| Self {
            parent_id,
            child_id,
            tables,
            applied_index: last_applied.index,
            durable_index: 0,
            bytes_since_checkpoint: 0,
        };
        Ok(last_applied.filter(|_| is_expected_group).map(build_copy))
    }

    /// Creates the copy from a snapshot of the parent's tables. Setting `stop_flag` cancels the
    /// copying, which then fails.
    pub(super) fn create(
        factory: &GroupFactory,
        parent_state_machine: &StateMachine,
        (parent_id, child_id): (MetaGroupId, MetaGroupId),
        stop_flag: Arc<AtomicBool>,
    ) -> Result<Self, CopyError> {
        remove_dir_if_exists(&tables_dir(&factory.dir, child_id.0))?;
        // Check the free disk space before writing anything, since a failed copy is retried
        // indefinitely.
        let required_bytes =
            dir_size_bytes(&tables_dir(&factory.dir, parent_id.0)) + FREE_BYTES_MIN;
        if factory.database.free_disk_bytes().map_err(TableError::Io)? < required_bytes {
            return Err(TableError::Io(disk_full_error()).into());
        }
        let tables = GroupTables::open(child_id.0, &factory.database, &factory.dir)?;
        let (frozen_table, applied_index) = parent_state_machine.freeze()?;
        let snapshot_reader = SnapshotStream::from_frozen_table(frozen_table)
            .into_reader()
            .map_err(TableError::Io)?;
        let database = Arc::clone(&factory.database);
        tables.install(&mut ThrottledReader {
            snapshot_reader,
            stop_flag,
            database,
            last_pause_ended_at: Instant::now(),
            bytes_since_pause: 0,
        })?;
        Ok(Self {
            parent_id,
            child_id,
            tables,
            applied_index,
            durable_index: applied_index,
            bytes_since_checkpoint: 0,
        })
    }

    /// Applies the parent's log entries that the copy does not have yet. `last_purged_index` must
    /// return the last index purged from the parent's log.
    pub(super) fn replay(
        &mut self,
        parent_state_machine: &StateMachine,
        database: &LogDatabase,
        last_purged_index: impl Fn() -> u64,
    ) -> Result<ReplayProgress, CopyError> {
        let started_at = Instant::now();
        loop {
            let (replay_until_index, has_parent_applied_split) =
                parent_state_machine.read(|table, applied_index| {
                    let split_index = split_log_index(table, self.child_id)?;
                    Ok((split_index.unwrap_or(applied_index), split_index.is_some()))
                })?;
            // Fail if the copy is already past the split entry, because it may then lack rows that
            // belong to the child. This happens if the copy was made after the parent applied that
            // entry. A stale local view of group 0 (the cluster configuration) can cause such a
            // late copy.
            if has_parent_applied_split && self.applied_index > replay_until_index {
                return Err(CopyError::LogGap);
            }
            if self.applied_index >= replay_until_index {
                return Ok(if has_parent_applied_split {
                    ReplayProgress::ReachedSplitEntry
                } else {
                    ReplayProgress::CaughtUp
                });
            }
            if started_at.elapsed() > REPLAY_TIME_SLICE.scaled() {
                return Ok(ReplayProgress::Behind);
            }
            let next_index = self.applied_index + 1;
            let end_index = (replay_until_index + 1).min(next_index + REPLAY_BATCH_ENTRIES);
            let entries = database.read_entries(self.parent_id.0, next_index, end_index)?;
            // Check for a purge only after reading. If the parent installed a snapshot during the
            // read, the entries just read may be uncommitted leftovers of the log that the snapshot
            // replaced.
            if next_index <= last_purged_index() {
                return Err(CopyError::LogGap);
            }
            let (Some((first_entry, _)), Some((last_entry, _))) = (entries.first(), entries.last())
            else {
                return Ok(ReplayProgress::Behind);
            };
            if first_entry.log_id.index != next_index {
                return Ok(ReplayProgress::Behind);
            }
            let last_index = last_entry.log_id.index;
            self.bytes_since_checkpoint += entries
                .iter()
                .map(|(_, entry_bytes)| *entry_bytes as u64)
                .sum::<u64>();
            self.tables
                .apply_entries(entries.into_iter().map(|(entry, _)| entry).collect())?;
            self.applied_index = last_index;
        }
    }

    /// Makes the copy's current state durable.
    pub(super) fn checkpoint(&mut self) -> Result<(), CopyError> {
        self.tables.checkpoint()?;
        (self.durable_index, self.bytes_since_checkpoint) = (self.applied_index, 0);
        Ok(())
    }

    /// Returns the log index of the copy's last checkpoint. The parent's log may be purged up to
    /// it.
    pub(super) fn durable_index(&self) -> u64 {
        self.durable_index
    }

    /// Returns whether enough entries or bytes have been applied since the last checkpoint to need
    /// another.
    pub(super) fn is_checkpoint_due(&self) -> bool {
        let entries_since_checkpoint = self.applied_index.saturating_sub(self.durable_index);
        entries_since_checkpoint >= CHECKPOINT_ENTRIES
            || self.bytes_since_checkpoint >= CHECKPOINT_BYTES
    }

    /// Turns the copy into the child group's tables.
    pub(super) fn into_child_tables(self) -> Result<GroupTables, CopyError> {
        let changes = self.tables.read(|table| {
            let mut overlay = Overlay::new(table);
            convert_to_child_tables(&mut overlay, self.child_id)?;
            Ok(overlay.into_changes())
        })?;
        self.tables.commit(changes)?;
        self.tables.checkpoint()?;
        Ok(self.tables)
    }
}

fn disk_full_error() -> io::Error {
    io::Error::other(
        "not enough free disk space on this replica to copy the metadata group for a split",
    )
}

/// Returns the total size of the files under `dir`, ignoring those deleted during the scan.
fn dir_size_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => dir_size_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// A rate-limited snapshot reader that fails on cancellation or when the disk fills up.
struct ThrottledReader {
    snapshot_reader: Box<dyn Read + Send>,
    stop_flag: Arc<AtomicBool>,
    database: Arc<LogDatabase>,
    last_pause_ended_at: Instant,
    bytes_since_pause: u64,
}

impl Read for ThrottledReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.stop_flag.load(Ordering::Relaxed) {
            return Err(io::Error::other(
                "copying the metadata group for a split was cancelled",
            ));
        }
        if self.database.free_disk_bytes()? < FREE_BYTES_MIN {
            return Err(disk_full_error());
        }
        let bytes_read = self.snapshot_reader.read(out)?;
        self.bytes_since_pause += bytes_read as u64;
        if self.bytes_since_pause >= BYTES_BETWEEN_PAUSES {
            let busy_time = self.last_pause_ended_at.elapsed();
            let min_duration_at_rate_limit = Duration::from_secs_f64(
                self.bytes_since_pause as f64 / COPY_BYTES_PER_SECOND_MAX as f64,
            );
            std::thread::sleep(busy_time.max(min_duration_at_rate_limit.saturating_sub(busy_time)));
            (self.last_pause_ended_at, self.bytes_since_pause) = (Instant::now(), 0);
        }
        Ok(bytes_read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::Entry;
    use openraft::{CommittedLeaderId, EntryPayload};

    #[test]
    fn byte_threshold_triggers_a_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let database = Arc::new(LogDatabase::open(&dir.path().join("log")).unwrap());
        let [parent_id, child_id] = [1, 2].map(MetaGroupId);
        let open_tables =
            |group_id: MetaGroupId| GroupTables::open(group_id.0, &database, dir.path()).unwrap();
        let state_machine =
            StateMachine::open(parent_id, open_tables(parent_id), dir.path()).unwrap();
        // One byte short of the checkpoint threshold.
        let bytes_since_checkpoint = CHECKPOINT_BYTES - 1;
        let mut copy = SplitCopy {
            parent_id,
            child_id,
            tables: open_tables(child_id),
            applied_index: 0,
            durable_index: 0,
            bytes_since_checkpoint,
        };
        assert!(!copy.is_checkpoint_due());
        for (log_index, is_checkpoint_due) in [(1, true), (2, false)] {
            let log_id = LogId::new(CommittedLeaderId::new(1, 1), log_index);
            let entry = Entry {
                log_id,
                payload: EntryPayload::Blank,
            };
            database
                .put_entry(
                    parent_id.0,
                    log_index,
                    &postcard::to_stdvec(&entry).unwrap(),
                )
                .unwrap();
            state_machine.tables().apply_entries(vec![entry]).unwrap();
            assert_eq!(
                copy.replay(&state_machine, &database, || 0).unwrap(),
                ReplayProgress::CaughtUp
            );
            assert_eq!(
                copy.is_checkpoint_due(),
                is_checkpoint_due,
                "entry {log_index}"
            );
            copy.checkpoint().unwrap();
            assert_eq!(copy.durable_index(), log_index);
        }
    }
}

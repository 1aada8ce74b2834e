//! The copy of a group's tables that becomes a new group's: a snapshot first, and then the entries of the group's log, up to the one that divides them.
//!
//! Invariant: the copy is the group's table as it was behind some entry, also after a crash, since it notes the last entry with its rows. Everything here blocks.

use super::FREE_BYTES_MIN;
use super::factory::{GroupFactory, remove_dir};
use crate::raft::{StateMachine, Tables, applied, tables_dir};
use crate::raft_types::{LogId, SnapshotStream};
use crate::state::{group_of_tables, split_at, split_off};
use crate::store::{Database, StoreError};
use crate::table::{Overlay, TableError};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_types::{MetaGroupId, Scaled};
use thiserror::Error;

/// Entries that are read, and applied, together.
const BATCH_ENTRIES: u64 = 64;
/// A copy that is far behind takes entries for so long, and then it is looked whether it is still wanted, and has room.
const REPLAY_TIME_SLICE: Duration = Duration::from_secs(1);
/// A copy that follows is made durable after so many entries, or bytes of them, so that the group's log is let go of meanwhile.
const CHECKPOINT_ENTRIES: u64 = 20_000;
const CHECKPOINT_BYTES: u64 = 64 << 20;
/// So much of a snapshot is copied in a second: clients have the rest of the disk.
const BYTES_PER_SECOND: u64 = 128 << 20;
/// After so much of it the copy rests for as long as it has worked: clients have the other half of the processor.
const BYTES_BETWEEN_PAUSES: u64 = 1 << 20;

/// Why there is no copy now.
#[derive(Debug, Error)]
pub(super) enum CopyError {
    #[error(transparent)]
    Table(#[from] TableError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// It leads no further: another copy, or another replica, has to help.
    #[error("the copy cannot be replayed to the group's split point")]
    Gap,
    #[error("the copy thread panicked")]
    Panicked,
}

/// How far a copy is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    /// It has all that the group has applied.
    CaughtUp,
    /// More is on its way to the disk.
    Behind,
    /// It has everything up to the entry that divides the keys.
    SplitReached,
}

/// The copy.
pub(super) struct GroupCopy {
    pub(super) parent: MetaGroupId,
    pub(super) child: MetaGroupId,
    tables: Tables,
    /// The last entry that it has.
    applied: u64,
    /// The last one that it is known to have after a power cut, too.
    durable: u64,
    /// Of the entries that it has taken since.
    bytes: u64,
}

impl GroupCopy {
    /// What is left of one in the replica's folder.
    pub(super) fn resume(
        factory: &GroupFactory,
        parent: MetaGroupId,
        child: MetaGroupId,
    ) -> Result<Option<Self>, CopyError> {
        if !tables_dir(&factory.dir, child.0).exists() {
            return Ok(None);
        }
        let opened = Tables::open(child.0, &factory.database, &factory.dir);
        let found = opened.and_then(|tables| {
            if let Some(reason) = tables.damage() {
                return Err(TableError::Damaged(reason));
            }
            let found = tables.read(|table| Ok((group_of_tables(table)?, applied(table)?)))?;
            Ok((tables, found))
        });
        let (tables, (group, last)) = match found {
            Err(TableError::Damaged(reason) | TableError::Corrupt(reason)) => {
                tracing::warn!(%child, why = reason, "the copy of a metadata group is damaged");
                return Ok(None);
            }
            found => found?,
        };
        let is_expected_group = group == parent || group == child;
        let copy = |last: LogId| Self { parent, child, tables, applied: last.index, durable: 0, bytes: 0 };
        Ok(last.filter(|_| is_expected_group).map(copy))
    }

    /// Copies a group as it is now. It ends early, with an error, when `stop` is set.
    pub(super) fn create(
        factory: &GroupFactory,
        machine: &StateMachine,
        (parent, child): (MetaGroupId, MetaGroupId),
        stop: Arc<AtomicBool>,
    ) -> Result<Self, CopyError> {
        remove_dir(&tables_dir(&factory.dir, child.0))?;
        // Told before anything is written: it is tried again and again.
        let needed = dir_size(&tables_dir(&factory.dir, parent.0)) + FREE_BYTES_MIN;
        if factory.database.free_disk_bytes().map_err(TableError::Io)? < needed {
            return Err(TableError::Io(disk_full_error()).into());
        }
        let tables = Tables::open(child.0, &factory.database, &factory.dir)?;
        let (frozen, applied) = machine.freeze()?;
        let snapshot = SnapshotStream::outgoing(frozen).into_reader().map_err(TableError::Io)?;
        let database = Arc::clone(&factory.database);
        tables.install(&mut ThrottledReader {
            snapshot,
            stop,
            database,
            busy_since: Instant::now(),
            bytes: 0,
        })?;
        Ok(Self { parent, child, tables, applied, durable: applied, bytes: 0 })
    }

    /// Takes what the group has applied since. `purged` tells the last entry that the group's log has let go of.
    pub(super) fn replay(
        &mut self,
        machine: &StateMachine,
        database: &Database,
        purged: impl Fn() -> u64,
    ) -> Result<Progress, CopyError> {
        let started = Instant::now();
        loop {
            let (upto, is_divided) = machine.read(|table, applied| {
                let split = split_at(table, self.child)?;
                Ok((split.unwrap_or(applied), split.is_some()))
            })?;
            // Made by a replica that had yet to hear of the division from group 0: rows may be gone that are the new group's.
            if is_divided && self.applied > upto {
                return Err(CopyError::Gap);
            }
            if self.applied >= upto {
                return Ok(if is_divided { Progress::SplitReached } else { Progress::CaughtUp });
            }
            if started.elapsed() > REPLAY_TIME_SLICE.scaled() {
                return Ok(Progress::Behind);
            }
            let next = self.applied + 1;
            let end = (upto + 1).min(next + BATCH_ENTRIES);
            let entries = database.read_entries(self.parent.0, next, end)?;
            // Asked last: where a snapshot has come meanwhile, what was read may be entries that were never committed.
            if next <= purged() {
                return Err(CopyError::Gap);
            }
            let (Some((first, _)), Some((last, _))) = (entries.first(), entries.last()) else {
                return Ok(Progress::Behind);
            };
            if first.log_id.index != next {
                return Ok(Progress::Behind);
            }
            let last = last.log_id.index;
            self.bytes += entries.iter().map(|(_, bytes)| *bytes as u64).sum::<u64>();
            self.tables.apply(entries.into_iter().map(|(entry, _)| entry).collect())?;
            self.applied = last;
        }
    }

    /// Makes it durable as it is.
    pub(super) fn checkpoint(&mut self) -> Result<(), CopyError> {
        self.tables.checkpoint()?;
        (self.durable, self.bytes) = (self.applied, 0);
        Ok(())
    }

    /// The entry up to which it needs the group's log no more.
    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    /// Whether it has taken so much since it was made durable that it is to be again.
    pub(super) fn is_checkpoint_due(&self) -> bool {
        let entries = self.applied.saturating_sub(self.durable);
        entries >= CHECKPOINT_ENTRIES || self.bytes >= CHECKPOINT_BYTES
    }

    /// The tables of the new group.
    pub(super) fn split_off(self) -> Result<Tables, CopyError> {
        let changes = self.tables.read(|table| {
            let mut overlay = Overlay::new(table);
            split_off(&mut overlay, self.child)?;
            Ok(overlay.into_changes())
        })?;
        self.tables.commit(changes)?;
        self.tables.checkpoint()?;
        Ok(self.tables)
    }
}

fn disk_full_error() -> io::Error {
    io::Error::other("not enough free disk space on the replica for a copy of the group")
}

/// What the files in a folder take, but for those that go meanwhile.
fn dir_size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => dir_size(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    });
    bytes.sum()
}

/// A snapshot that is read slowly, and not at all when it is to stop or the disk fills up.
struct ThrottledReader {
    snapshot: Box<dyn Read + Send>,
    stop: Arc<AtomicBool>,
    database: Arc<Database>,
    /// Since it has rested, and what was read since then.
    busy_since: Instant,
    bytes: u64,
}

impl Read for ThrottledReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(io::Error::other("the copy was cancelled"));
        }
        if self.database.free_disk_bytes()? < FREE_BYTES_MIN {
            return Err(disk_full_error());
        }
        let read = self.snapshot.read(out)?;
        self.bytes += read as u64;
        if self.bytes >= BYTES_BETWEEN_PAUSES {
            let worked = self.busy_since.elapsed();
            let due = Duration::from_secs_f64(self.bytes as f64 / BYTES_PER_SECOND as f64);
            std::thread::sleep(worked.max(due.saturating_sub(worked)));
            (self.busy_since, self.bytes) = (Instant::now(), 0);
        }
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::Entry;
    use openraft::{CommittedLeaderId, EntryPayload};

    #[test]
    fn few_large_entries_trigger_a_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let database = Arc::new(Database::open(&dir.path().join("log")).unwrap());
        let [parent, child] = [1, 2].map(MetaGroupId);
        let open = |group: MetaGroupId| Tables::open(group.0, &database, dir.path()).unwrap();
        let machine = StateMachine::open(parent, open(parent), dir.path()).unwrap();
        // It has taken nearly as much as it may.
        let bytes = CHECKPOINT_BYTES - 1;
        let mut copy = GroupCopy { parent, child, tables: open(child), applied: 0, durable: 0, bytes };
        assert!(!copy.is_checkpoint_due());
        for (index, is_checkpoint_due) in [(1, true), (2, false)] {
            let log_id = LogId::new(CommittedLeaderId::new(1, 1), index);
            let entry = Entry { log_id, payload: EntryPayload::Blank };
            database.put_entry(parent.0, index, &postcard::to_stdvec(&entry).unwrap()).unwrap();
            machine.tables().apply(vec![entry]).unwrap();
            assert_eq!(copy.replay(&machine, &database, || 0).unwrap(), Progress::CaughtUp);
            assert_eq!(copy.is_checkpoint_due(), is_checkpoint_due, "entry {index}");
            copy.checkpoint().unwrap();
            assert_eq!(copy.durable(), index);
        }
    }
}

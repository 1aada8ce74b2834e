//! The store of an index group: one fjall database, a keyspace per space.
//!
//! Commits go to fjall's journal without a flush, one batch each, so after a crash the tables are as they were after some commit
//! not older than the last checkpoint; the Raft log replays the rest. A checkpoint syncs the journal, and so does fjall before it writes out a
//! memtable: where a keyspace's tables are newer than the end of the journal, that is damaged, and rows of the other keyspaces are missing.
//!
//! The database lives in a generation's folder, `gen-<n>`, named by the file `CURRENT`. A snapshot is installed into the next
//! generation, synced, and then `CURRENT` is replaced by a rename: a crash leaves the old state or the new one, wholly.
//! Readers of the old generation finish; its folder is removed when the last of them is gone, or at the next start.
//!
//! Beside a generation's folder there may be `gen-<n>.damaged` and `gen-<n>.doubted` ([`DamageTracker`]), and `changed/`, which says what entries of the
//! Raft log have changed ([`ChangeLog`]).

use super::change_log::{ChangeLog, ChangedKeys};
use super::damage::{DamageTracker, failed, is_damage};
use super::flushes::FlushWatch;
use super::generations::{self, Remover};
use super::snapshot::{self, SnapshotSummary};
use super::tombstones::{CompactionThresholds, TombstoneCompactor};
use super::{Changes, Scan, Space, Store, Table, TableError, Visit};
use arc_swap::{ArcSwap, ArcSwapOption};
use fjall::config::{BlockSizePolicy, CompressionPolicy, FilterPolicy};
use fjall::{
    AbstractTree, CompressionType, Database, Guard, Keyspace, KeyspaceCreateOptions, PersistMode, Readable,
    Snapshot,
};
use parking_lot::Mutex;
use std::io::Read;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::integrity::{check_tables, journal};

const CHANGE_LOG_DIR: &str = "changed";
/// Block cache of one group, bytes.
const CACHE_BYTES: u64 = 32 << 20;
/// A memtable is written out when it has grown to this, bytes.
const MEMTABLE_BYTES: u64 = 8 << 20;
/// All journals of one group, bytes (fjall's least).
const JOURNALS_BYTES: u64 = 64 << 20;
/// Threads that write out and compact, of one group.
///
/// fjall 3 asks them to rotate a memtable by a queue of 1,000 messages, and again with every commit for as long as it is too large. A worker that rotates
/// one puts a message into the same queue, and waits while it is full: for ever, when no other worker takes one out. That needs no more than a
/// compaction, or a flush of another keyspace, that lasts for 1,000 commits. More workers make it rarer and do not rule it out, since all of them can be
/// rotating; and from two on, one of them spins while another compacts. So whoever commits rotates ([`Generation::rotate_full`]), and there is one message
/// for each memtable of which no more than four wait: the queue is never full, and one worker is enough.
const WORKERS: usize = 1;

/// The tables of one index group on disk.
pub struct FjallStore {
    dir: PathBuf,
    current: ArcSwap<Generation>,
    /// Held while the tables are changed: by a commit, or for as long as a snapshot is installed.
    write_lock: Mutex<()>,
    flushes: Mutex<FlushWatch>,
    tombstones: Mutex<TombstoneCompactor>,
    changed: ChangeLog,
}

impl FjallStore {
    /// Opens the store in a folder, or begins an empty one there.
    pub fn open(dir: &Path) -> Result<Self, TableError> {
        tenfour_metadata_client::dir::create(dir)?;
        let number = match generations::current(dir)? {
            Some(number) => number,
            None => {
                generations::remove_all_except(dir, None)?;
                drop(Generation::open(dir, 1)?);
                generations::set_current(dir, 1)?;
                1
            }
        };
        generations::remove_all_except(dir, Some(number))?;
        let current = Generation::open(dir, number)?;
        current.verify_if_suspect()?;
        Ok(Self {
            dir: dir.to_owned(),
            current: ArcSwap::from_pointee(current),
            write_lock: Mutex::default(),
            flushes: Mutex::default(),
            tombstones: Mutex::default(),
            changed: ChangeLog::new(dir.join(CHANGE_LOG_DIR)),
        })
    }

    /// Commits what these entries of the Raft log change, so that it can be told later.
    pub(crate) fn commit_entries(
        &self,
        entries: &RangeInclusive<u64>,
        changes: Changes,
    ) -> Result<(), TableError> {
        self.changed.record(entries, &changes);
        self.commit(changes)
    }

    /// Which rows the entries after `since` have changed, up to `until`; `None` when this replica does not know it of all of them.
    pub(crate) fn changed(&self, since: u64, until: u64) -> Result<Option<ChangedKeys>, TableError> {
        Ok(self.changed.since(since, until)?)
    }

    /// Nobody will ask which rows were changed up to this entry.
    pub(crate) fn trim_change_log(&self, upto: u64) -> Result<(), TableError> {
        Ok(self.changed.trim(upto)?)
    }

    /// Puts the tables of a snapshot in the place of those in a folder, which need not be readable. What was there stays until they are whole.
    pub fn replace(dir: &Path, snapshot: &mut dyn Read) -> Result<SnapshotSummary, TableError> {
        tenfour_metadata_client::dir::create(dir)?;
        let old = generations::all(dir)?.into_iter().max().unwrap_or(0);
        let new = Generation::open(dir, old + 1)?;
        let filled = new.load_snapshot(snapshot).and_then(|summary| {
            generations::set_current(dir, new.number)?;
            Ok(summary)
        });
        new.is_obsolete.store(filled.is_err(), Ordering::Release);
        if filled.is_ok() {
            generations::remove_all_except(dir, Some(new.number))?;
        }
        filled
    }

    /// What is wrong with the tables, once something that cannot be read was met.
    pub fn damage(&self) -> Option<String> {
        self.current.load().damage.reason().map(str::to_owned)
    }

    /// For how long full memtables have waited to be written out, as far as it was looked at: looked at from time to time, this is about zero unless
    /// that has stopped.
    pub fn flush_wait(&self, now: Instant) -> Duration {
        let (generation, mut watch) = (self.current.load(), self.flushes.lock());
        let waits = Space::ALL.map(|space| {
            let tree = &generation.keyspace(space).tree;
            let written = (tree.sealed_memtable_count() > 0).then(|| tree.get_highest_persisted_seqno());
            watch.observe(space, written, now)
        });
        waits.into_iter().max().unwrap_or_default()
    }

    /// Gives back a part of what removed rows take on the disk, where it is worth it; whether there may be more to do. Blocks.
    pub(crate) fn compact_deleted(&self, thresholds: &CompactionThresholds) -> Result<bool, TableError> {
        let (generation, mut removed, mut has_merged) =
            (self.current.load_full(), self.tombstones.lock(), false);
        for space in Space::ALL {
            let merged = removed.compact(&generation.database, space, generation.keyspace(space), thresholds);
            has_merged |= merged.map_err(|error| generation.damage.merge_failed(error))?;
        }
        if !has_merged && removed.take_old_files() {
            // fjall removes them when it begins a memtable. In a group that is idle it would not: see `rotate_full`.
            let _write_guard = self.write_lock.lock();
            let persisted = generation.database.persist(PersistMode::SyncAll);
            let started = persisted.and_then(|()| generation.keyspace(Space::Raft).rotate_memtable());
            started.map_err(|error| generation.damage.write_failed(error))?;
        }
        Ok(has_merged)
    }

    /// Whether somebody still reads a view of it.
    pub(crate) fn has_readers(&self) -> bool {
        // One is the store's, one is this look.
        Arc::strong_count(&self.current.load_full()) > 2
    }

    /// What its memtables hold.
    #[cfg(test)]
    pub(super) fn unwritten_bytes(&self) -> u64 {
        self.current.load().database.write_buffer_size()
    }

    fn view(&self) -> View {
        let generation = self.current.load_full();
        // In this order: of a commit that ends in between, the newest state has everything.
        let newest = generation.database.snapshot();
        let before = generation.pre_commit.load_full();
        View { snapshot: before.map_or(newest, Arc::unwrap_or_clone), generation }
    }
}

impl Store for FjallStore {
    fn read<R>(&self, read: impl FnOnce(&dyn Table) -> Result<R, TableError>) -> Result<R, TableError> {
        read(&self.view())
    }

    fn commit(&self, changes: Changes) -> Result<(), TableError> {
        let _write_guard = self.write_lock.lock();
        let generation = self.current.load();
        let mut batch = fjall::OwnedWriteBatch::with_capacity(generation.database.clone(), changes.len());
        for (space, key, value) in changes.iter() {
            let keyspace = generation.keyspace(space);
            match value {
                Some(value) => batch.insert(keyspace, key, value),
                None => batch.remove(keyspace, key),
            }
        }
        generation.pre_commit.store(Some(Arc::new(generation.database.snapshot())));
        let committed = batch.commit();
        generation.pre_commit.store(None);
        let written = committed.and_then(|()| generation.rotate_full());
        written.map_err(|error| generation.damage.write_failed(error))
    }

    fn checkpoint(&self) -> Result<(), TableError> {
        let generation = self.current.load();
        let persisted = generation.database.persist(PersistMode::SyncAll);
        persisted.map_err(|error| generation.damage.write_failed(error))
    }

    fn freeze(&self) -> Result<Box<dyn Table + Send>, TableError> {
        // With what is just committed, or installed.
        let _write_guard = self.write_lock.lock();
        Ok(Box::new(self.view()))
    }

    fn install(&self, snapshot: &mut dyn Read) -> Result<SnapshotSummary, TableError> {
        let _write_guard = self.write_lock.lock();
        let old = self.current.load_full();
        let number = old.number + 1;
        // What an attempt has left that failed. Earlier ones may still be read, and go with their last reader.
        generations::remove(&self.dir, number)?;
        let new = Generation::open(&self.dir, number)?;
        let filled = new.load_snapshot(snapshot).and_then(|summary| {
            generations::set_current(&self.dir, number)?;
            Ok(summary)
        });
        match &filled {
            Ok(_) => {
                self.current.store(Arc::new(new));
                old.is_obsolete.store(true, Ordering::Release);
            }
            Err(_) => new.is_obsolete.store(true, Ordering::Release),
        }
        filled
    }
}

/// One database. When it is doomed, its folder goes with its last user.
struct Generation {
    number: u64,
    is_obsolete: AtomicBool,
    damage: Arc<DamageTracker>,
    /// While a commit is under way, what was there before it, which is read until it ends: when fjall writes out or merges a table meanwhile, it makes visible
    /// what it has of the commit by then.
    pre_commit: ArcSwapOption<Snapshot>,
    keyspaces: Vec<Keyspace>,
    database: Database,
    // The last field: dropped when the database is closed.
    remover: Remover,
}

impl Generation {
    /// What is left of damaged tables may make fjall panic.
    fn open(dir: &Path, number: u64) -> Result<Self, TableError> {
        catch_unwind(AssertUnwindSafe(|| Self::open_checked(dir, number)))
            .unwrap_or_else(|_| Err(TableError::Damaged("panicked while opening them".to_owned())))
    }

    fn open_checked(dir: &Path, number: u64) -> Result<Self, TableError> {
        let opening_failed = |error: fjall::Error| match is_damage(&error) {
            true => TableError::Damaged(error.to_string()),
            false => failed(error),
        };
        let path = generations::path_of(dir, number);
        let mut missing_from = None;
        if path.try_exists()? {
            // fjall removes the tables that a damaged list leaves out.
            check_tables(&path).map_err(|error| opening_failed(error.into()))?;
            missing_from = journal::missing_from(&path)?;
        }
        let database = match open_database(&path) {
            Err(fjall::Error::JournalRecovery(_)) => {
                let torn_bytes = journal::truncate_torn_tail(&path)?;
                tracing::warn!(path = %path.display(), torn_bytes, "truncated a torn journal tail; the Raft log will replay it");
                open_database(&path)
            }
            opened => opened,
        }
        .map_err(opening_failed)?;
        let open = |space: Space| database.keyspace(space.name(), options).map_err(opening_failed);
        let keyspaces = Space::ALL.into_iter().map(open).collect::<Result<Vec<_>, _>>()?;
        tenfour_metadata_client::dir::sync_keyspaces(&path)?;
        let damage = Arc::new(DamageTracker::for_generation(&path));
        let newest =
            keyspaces.iter().filter_map(|keyspace| keyspace.tree.get_highest_persisted_seqno()).max();
        if missing_from.is_some_and(|from| newest >= Some(from)) {
            damage.found("the journal ends before data that was flushed from it, so rows are missing");
        }
        let remover = Remover { path, damage: Arc::clone(&damage), remove: AtomicBool::new(false) };
        let (is_obsolete, before) = (AtomicBool::new(false), ArcSwapOption::empty());
        Ok(Self { number, is_obsolete, damage, pre_commit: before, keyspaces, database, remover })
    }

    /// Reads everything where something unknown had stopped fjall: if that was a damaged table, it is known from then on.
    fn verify_if_suspect(&self) -> Result<(), TableError> {
        if !self.damage.is_suspect() {
            return Ok(());
        }
        tracing::warn!(path = %self.remover.path.display(), "an earlier write to the tables failed; verifying them in full before use");
        for space in Space::ALL {
            let mut rows = self.keyspace(space).iter();
            loop {
                match self.damage.guard_read(|| rows.next().map(Guard::into_inner).transpose()) {
                    Ok(Some(_)) => {}
                    Ok(None) | Err(TableError::Damaged(_)) => break,
                    Err(error) => return Err(error),
                }
            }
        }
        self.damage.clear_suspect();
        Ok(())
    }

    /// Has memtables written out that are full. See [`WORKERS`]. The journal is on the disk before them: after a power cut the tables may lack what
    /// was committed last, but never know more than the journal.
    fn rotate_full(&self) -> fjall::Result<()> {
        let is_full = |keyspace: &&Keyspace| keyspace.tree.active_memtable().size() > MEMTABLE_BYTES;
        let mut full = self.keyspaces.iter().filter(is_full).peekable();
        if full.peek().is_some() {
            self.database.persist(PersistMode::SyncAll)?;
        }
        full.try_for_each(|keyspace| keyspace.rotate_memtable().map(drop))
    }

    fn keyspace(&self, space: Space) -> &Keyspace {
        &self.keyspaces[space as usize]
    }

    /// Takes a snapshot into an empty generation, durably.
    fn load_snapshot(&self, snapshot: &mut dyn Read) -> Result<SnapshotSummary, TableError> {
        let begin = |space| self.keyspace(space).start_ingestion().map_err(failed);
        let mut open = Some((Space::Raft, begin(Space::Raft)?));
        let summary = snapshot::read_snapshot(snapshot, &mut |space, key, value| {
            if let Some((_, finished)) = open.take_if(|(at, _)| *at != space) {
                finished.finish().map_err(failed)?;
            }
            if open.is_none() {
                open = Some((space, begin(space)?));
            }
            open.as_mut().map_or(Ok(()), |(_, rows)| rows.write(key, value).map_err(failed))
        })?;
        if let Some((_, finished)) = open.take() {
            finished.finish().map_err(failed)?;
        }
        self.database.persist(PersistMode::SyncAll).map_err(failed)?;
        Ok(summary)
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        self.remover.remove.store(self.is_obsolete.load(Ordering::Acquire), Ordering::Release);
    }
}

fn open_database(path: &Path) -> fjall::Result<Database> {
    Database::builder(path)
        .cache_size(CACHE_BYTES)
        .manual_journal_persist(true)
        .max_journaling_size(JOURNALS_BYTES)
        .worker_threads(WORKERS)
        .open()
}

fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .manual_journal_persist(true)
        .max_memtable_size(MEMTABLE_BYTES)
        .data_block_size_policy(BlockSizePolicy::all(4 << 10))
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        .filter_policy(FilterPolicy::all(fjall::config::FilterPolicyEntry::Bloom(
            fjall::config::BloomConstructionPolicy::BitsPerKey(10.0),
        )))
}

/// A consistent view; keeps its generation alive.
struct View {
    snapshot: Snapshot,
    generation: Arc<Generation>,
}

impl Table for View {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        let keyspace = self.generation.keyspace(space);
        let found = self.generation.damage.guard_read(|| self.snapshot.get(keyspace, key))?;
        Ok(found.map(|value| value.to_vec()))
    }

    fn scan(&self, space: Space, start: &[u8], visit: &mut Visit<'_>) -> Result<(), TableError> {
        let mut rows = self.snapshot.range(self.generation.keyspace(space), start..);
        let mut next =
            || self.generation.damage.guard_read(|| rows.next().map(Guard::into_inner).transpose());
        while let Some((key, value)) = next()? {
            if visit(&key, &value)? == Scan::Stop {
                break;
            }
        }
        Ok(())
    }
}

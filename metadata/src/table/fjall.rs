//! The on-disk store of a metadata group that holds object metadata (every group except group 0).
//! It is one fjall LSM database, with a keyspace for each `Space`.
//!
//! Each commit is written as one batch to fjall's journal (its write-ahead log), without a sync. A
//! *checkpoint* syncs the journal. After a crash, the tables hold all commits up to the last
//! checkpoint, and possibly later ones. Lost commits are replayed from the Raft log.
//!
//! The journal is also synced before a memtable is flushed. Flushed data is therefore never newer
//! than the end of an intact journal. If newer flushed data is found at startup, the journal has
//! lost commits. Keyspaces are flushed separately, so the others may lack the rows of those
//! commits. The store then reports damage.
//!
//! Each installed Raft snapshot creates a new database, called a *generation*, in the directory
//! `gen-<n>`. The file `CURRENT` holds the current `n`. An install writes and syncs the next
//! generation, and then replaces `CURRENT` by a rename. A crash therefore leaves either the old
//! state or the new one. The old directory is removed when its last reader has finished, or at the
//! next start.
//!
//! The store's directory may also hold the marker files `gen-<n>.damaged` and `gen-<n>.doubted`
//! (see [`DamageTracker`]). The subdirectory `changed/` records the keys changed by each Raft log
//! entry (see [`ChangeLog`]).

use super::change_log::{ChangeLog, ChangedKeys};
use super::damage::{DamageTracker, is_damage, store_error};
use super::flushes::FlushStallMonitor;
use super::generations::{self, DirRemover};
use super::snapshot::{self, SnapshotSummary};
use super::tombstones::{CompactionThresholds, TombstoneCompactor};
use super::{Changes, RowVisitor, ScanControl, Space, Store, Table, TableError};
use arc_swap::{ArcSwap, ArcSwapOption};
use fjall::config::{BlockSizePolicy, CompressionPolicy, FilterPolicy};
use fjall::{
    AbstractTree, CompressionType, Database, Guard, Keyspace, KeyspaceCreateOptions, PersistMode,
    Readable, Snapshot,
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
/// Block cache size per group.
const CACHE_BYTES: u64 = 32 << 20;
/// Size at which a memtable is flushed.
const MEMTABLE_BYTES: u64 = 8 << 20;
/// Maximum total journal size per group. fjall accepts no lower limit.
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// Number of flush and compaction threads (workers) per group.
///
/// Left to itself, fjall 3 can deadlock with any number of workers. The workers share a queue that
/// holds 1,000 messages. While a memtable is over its size limit, every commit queues a request to
/// *rotate* it (seal it and start a new one). The queue fills if 1,000 commits happen while the
/// worker is busy with one compaction or flush. After rotating a memtable, a worker sends a flush
/// request to the same queue, and blocks if the queue is full. If no other worker drains the queue,
/// fjall deadlocks.
///
/// More workers only make the deadlock rarer, since all of them can be rotating at once. They also
/// waste CPU, because one worker busy-waits while another compacts.
///
/// To avoid the deadlock, the committing thread rotates memtables itself
/// ([`Generation::rotate_full_memtables`]). Each rotation sends one message, and at most four
/// memtables wait for a flush. The queue thus never fills, and one worker is enough.
const WORKER_THREADS: usize = 1;

/// The on-disk tables of one metadata group.
pub struct FjallStore {
    dir: PathBuf,
    current_generation: ArcSwap<Generation>,
    /// Held during a commit, and while a snapshot is installed.
    write_lock: Mutex<()>,
    flush_stall_monitor: Mutex<FlushStallMonitor>,
    tombstone_compactor: Mutex<TombstoneCompactor>,
    change_log: ChangeLog,
}

impl FjallStore {
    /// Opens the store in `dir`, or creates an empty one.
    pub fn open(dir: &Path) -> Result<Self, TableError> {
        tenfour_metadata_client::dir::create_durably(dir)?;
        let generation_number = match generations::read_current(dir)? {
            Some(generation_number) => generation_number,
            None => {
                generations::remove_all_except(dir, None)?;
                drop(Generation::open(dir, 1)?);
                generations::set_current(dir, 1)?;
                1
            }
        };
        generations::remove_all_except(dir, Some(generation_number))?;
        let generation = Generation::open(dir, generation_number)?;
        generation.verify_if_suspect()?;
        Ok(Self {
            dir: dir.to_owned(),
            current_generation: ArcSwap::from_pointee(generation),
            write_lock: Mutex::default(),
            flush_stall_monitor: Mutex::default(),
            tombstone_compactor: Mutex::default(),
            change_log: ChangeLog::new(dir.join(CHANGE_LOG_DIR)),
        })
    }

    /// Commits `changes`, which were made by the Raft log entries `log_indexes`. First records the
    /// changed keys in the change log.
    pub(crate) fn commit_entries(
        &self,
        log_indexes: &RangeInclusive<u64>,
        changes: Changes,
    ) -> Result<(), TableError> {
        self.change_log.record_changes(log_indexes, &changes);
        self.commit(changes)
    }

    /// Returns the keys changed by the Raft log entries in `(base_index, last_index]`. Returns
    /// `None` if the change log does not cover all those entries.
    pub(crate) fn changed_keys(
        &self,
        base_index: u64,
        last_index: u64,
    ) -> Result<Option<ChangedKeys>, TableError> {
        Ok(self.change_log.changed_since(base_index, last_index)?)
    }

    /// Discards the change log up to log index `last_index`.
    pub(crate) fn trim_change_log(&self, last_index: u64) -> Result<(), TableError> {
        Ok(self.change_log.trim_up_to(last_index)?)
    }

    /// Replaces the tables in `dir`, which may be unreadable, with a snapshot. The old tables stay
    /// until the new ones are complete.
    pub fn replace_from_snapshot(
        dir: &Path,
        snapshot_reader: &mut dyn Read,
    ) -> Result<SnapshotSummary, TableError> {
        tenfour_metadata_client::dir::create_durably(dir)?;
        let newest_generation_number = generations::list(dir)?.into_iter().max().unwrap_or(0);
        let new_generation = Generation::open(dir, newest_generation_number + 1)?;
        let summary = new_generation.load_and_make_current(dir, snapshot_reader)?;
        generations::remove_all_except(dir, Some(new_generation.number))?;
        Ok(summary)
    }

    /// Returns a description of the damage, if any has been detected.
    pub fn damage_reason(&self) -> Option<String> {
        self.current_generation
            .load()
            .damage_tracker
            .damage_reason()
            .map(str::to_owned)
    }

    /// Returns how long full memtables have been waiting without any flush completing. The result
    /// is about zero unless flushing has stalled. Call this regularly, because a wait is timed from
    /// the first call that observes it.
    pub fn flush_stall_duration(&self, now: Instant) -> Duration {
        let generation = self.current_generation.load();
        let mut monitor = self.flush_stall_monitor.lock();
        let stall_durations = Space::ALL.map(|space| {
            let tree = &generation.keyspace(space).tree;
            let flushed_seqno =
                (tree.sealed_memtable_count() > 0).then(|| tree.get_highest_persisted_seqno());
            monitor.update_stall_duration(space, flushed_seqno, now)
        });
        stall_durations.into_iter().max().unwrap_or_default()
    }

    /// Reclaims some of the disk space of deleted rows, if `thresholds` are exceeded. Returns
    /// whether there may be more to reclaim. Blocks during the compaction.
    pub(crate) fn compact_tombstones(
        &self,
        thresholds: &CompactionThresholds,
    ) -> Result<bool, TableError> {
        let generation = self.current_generation.load_full();
        let mut compactor = self.tombstone_compactor.lock();
        let mut has_compacted = false;
        for space in Space::ALL {
            let compaction_result = compactor.compact_step_if_needed(
                &generation.database,
                space,
                generation.keyspace(space),
                thresholds,
            );
            has_compacted |= compaction_result
                .map_err(|error| generation.damage_tracker.on_compaction_error(error))?;
        }
        if !has_compacted && compactor.take_has_obsolete_files() {
            // fjall deletes obsolete files only when a memtable is rotated. An idle group never
            // rotates one (see `rotate_full_memtables`), so force a rotation.
            let _write_guard = self.write_lock.lock();
            let persist_result = generation.database.persist(PersistMode::SyncAll);
            let rotate_result =
                persist_result.and_then(|()| generation.keyspace(Space::Raft).rotate_memtable());
            rotate_result.map_err(|error| generation.damage_tracker.on_write_error(error))?;
        }
        Ok(has_compacted)
    }

    /// Whether any reader still holds a view of the current generation.
    pub(crate) fn has_readers(&self) -> bool {
        // The store holds one reference, and this call holds another.
        Arc::strong_count(&self.current_generation.load_full()) > 2
    }

    /// Returns the total size of the memtables.
    #[cfg(test)]
    pub(super) fn memtable_bytes(&self) -> u64 {
        self.current_generation.load().database.write_buffer_size()
    }

    fn consistent_view(&self) -> ConsistentView {
        let generation = self.current_generation.load_full();
        // The order of the next two lines keeps a partial commit from being visible. If a commit is
        // in progress at the second line, the view uses `pre_commit_snapshot`, which hides the
        // whole commit. If a commit ends between the two lines, the view uses `newest_snapshot`,
        // which has all of that commit's changes.
        let newest_snapshot = generation.database.snapshot();
        let pre_commit_snapshot = generation.pre_commit_snapshot.load_full();
        ConsistentView {
            snapshot: pre_commit_snapshot.map_or(newest_snapshot, Arc::unwrap_or_clone),
            generation,
        }
    }
}

impl Store for FjallStore {
    fn read<R>(
        &self,
        read_fn: impl FnOnce(&dyn Table) -> Result<R, TableError>,
    ) -> Result<R, TableError> {
        read_fn(&self.consistent_view())
    }

    fn commit(&self, changes: Changes) -> Result<(), TableError> {
        let _write_guard = self.write_lock.lock();
        let generation = self.current_generation.load();
        let mut batch =
            fjall::OwnedWriteBatch::with_capacity(generation.database.clone(), changes.len());
        for (space, key, value) in changes.iter() {
            let keyspace = generation.keyspace(space);
            match value {
                Some(value) => batch.insert(keyspace, key, value),
                None => batch.remove(keyspace, key),
            }
        }
        generation
            .pre_commit_snapshot
            .store(Some(Arc::new(generation.database.snapshot())));
        let commit_result = batch.commit();
        generation.pre_commit_snapshot.store(None);
        let result = commit_result.and_then(|()| generation.rotate_full_memtables());
        result.map_err(|error| generation.damage_tracker.on_write_error(error))
    }

    fn checkpoint(&self) -> Result<(), TableError> {
        let generation = self.current_generation.load();
        let persist_result = generation.database.persist(PersistMode::SyncAll);
        persist_result.map_err(|error| generation.damage_tracker.on_write_error(error))
    }

    fn freeze(&self) -> Result<Box<dyn Table + Send>, TableError> {
        // Wait for a commit or install in progress, so that the view includes it.
        let _write_guard = self.write_lock.lock();
        Ok(Box::new(self.consistent_view()))
    }

    fn install(&self, snapshot_reader: &mut dyn Read) -> Result<SnapshotSummary, TableError> {
        let _write_guard = self.write_lock.lock();
        let old_generation = self.current_generation.load_full();
        let generation_number = old_generation.number + 1;
        // An earlier install may have failed after it pointed `CURRENT` at the next generation.
        // Point it back first: `CURRENT` must never name a generation that is being removed or
        // loaded.
        if generations::read_current(&self.dir).ok().flatten() != Some(old_generation.number) {
            generations::set_current(&self.dir, old_generation.number)?;
        }
        // Remove any files that a failed earlier install left under the new generation number.
        // Older generations may still have readers, and are removed once those finish.
        generations::remove(&self.dir, generation_number)?;
        let new_generation = Generation::open(&self.dir, generation_number)?;
        let summary = new_generation.load_and_make_current(&self.dir, snapshot_reader)?;
        self.current_generation.store(Arc::new(new_generation));
        old_generation.is_obsolete.store(true, Ordering::Release);
        Ok(summary)
    }
}

/// One fjall database, in the directory `gen-<number>`. If `is_obsolete` is set, the directory is
/// removed when the last reference is dropped.
struct Generation {
    number: u64,
    is_obsolete: AtomicBool,
    damage_tracker: Arc<DamageTracker>,
    /// While a commit is in progress, a fjall snapshot from just before it. Readers use this
    /// snapshot until the commit ends, because a concurrent flush or compaction could otherwise
    /// expose part of the commit.
    pre_commit_snapshot: ArcSwapOption<Snapshot>,
    keyspaces: Vec<Keyspace>,
    database: Database,
    // Must be the last field, so that the directory is removed only after the database is closed.
    dir_remover: DirRemover,
}

impl Generation {
    /// Opens or creates the generation. Damaged tables can make fjall panic, so a panic is reported
    /// as damage.
    fn open(store_dir: &Path, generation_number: u64) -> Result<Self, TableError> {
        catch_unwind(AssertUnwindSafe(|| {
            Self::open_and_verify(store_dir, generation_number)
        }))
        .unwrap_or_else(|_| {
            Err(TableError::Damaged(
                "fjall panicked while opening the database".to_owned(),
            ))
        })
    }

    /// Loads a Raft snapshot, and points `CURRENT` at this generation. If loading fails, the
    /// generation is removed on drop. If updating `CURRENT` fails, the generation stays on disk,
    /// because `CURRENT` may already name it.
    fn load_and_make_current(
        &self,
        store_dir: &Path,
        snapshot_reader: &mut dyn Read,
    ) -> Result<SnapshotSummary, TableError> {
        let summary = self
            .load_snapshot(snapshot_reader)
            .inspect_err(|_| self.is_obsolete.store(true, Ordering::Release))?;
        generations::set_current(store_dir, self.number)?;
        Ok(summary)
    }

    fn open_and_verify(store_dir: &Path, generation_number: u64) -> Result<Self, TableError> {
        let to_table_error = |error: fjall::Error| match is_damage(&error) {
            true => TableError::Damaged(error.to_string()),
            false => store_error(error),
        };
        let generation_dir = generations::generation_path(store_dir, generation_number);
        let mut first_missing_seqno = None;
        if generation_dir.try_exists()? {
            // Check the LSM tree's table files (SSTables) before opening the database. If fjall's
            // list of these files is damaged, opening deletes every file that the list omits.
            check_tables(&generation_dir).map_err(|error| to_table_error(error.into()))?;
            first_missing_seqno = journal::first_missing_sequence_number(&generation_dir)?;
        }
        let database = match open_database(&generation_dir) {
            Err(fjall::Error::JournalRecovery(_)) => {
                let torn_bytes = journal::truncate_torn_tail(&generation_dir)?;
                tracing::warn!(
                    path = %generation_dir.display(),
                    torn_bytes,
                    "truncated an incomplete write at the end of the metadata journal; its changes will be replayed from the Raft log"
                );
                open_database(&generation_dir)
            }
            result => result,
        }
        .map_err(to_table_error)?;
        let open_keyspace = |space: Space| {
            database
                .keyspace(space.name(), keyspace_options)
                .map_err(to_table_error)
        };
        let keyspaces = Space::ALL
            .into_iter()
            .map(open_keyspace)
            .collect::<Result<Vec<_>, _>>()?;
        tenfour_metadata_client::dir::sync_keyspaces(&generation_dir)?;
        let damage_tracker = Arc::new(DamageTracker::for_generation(&generation_dir));
        let highest_flushed_seqno = keyspaces
            .iter()
            .filter_map(|keyspace| keyspace.tree.get_highest_persisted_seqno())
            .max();
        if first_missing_seqno
            .is_some_and(|missing_seqno| highest_flushed_seqno >= Some(missing_seqno))
        {
            damage_tracker.record_damage(
                "the journal is older than the flushed table files, so rows are missing",
            );
        }
        let dir_remover = DirRemover {
            path: generation_dir,
            damage_tracker: Arc::clone(&damage_tracker),
            should_remove: AtomicBool::new(false),
        };
        let is_obsolete = AtomicBool::new(false);
        let pre_commit_snapshot = ArcSwapOption::empty();
        Ok(Self {
            number: generation_number,
            is_obsolete,
            damage_tracker,
            pre_commit_snapshot,
            keyspaces,
            database,
            dir_remover,
        })
    }

    /// Reads all rows if fjall stopped earlier for an unknown reason, so that any damage is
    /// detected and recorded.
    fn verify_if_suspect(&self) -> Result<(), TableError> {
        if !self.damage_tracker.is_suspect() {
            return Ok(());
        }
        tracing::warn!(
            path = %self.dir_remover.path.display(),
            "an earlier write to the metadata tables failed; verifying them in full before use"
        );
        for space in Space::ALL {
            let mut rows = self.keyspace(space).iter();
            loop {
                match self
                    .damage_tracker
                    .read_and_detect_damage(|| rows.next().map(Guard::into_inner).transpose())
                {
                    Ok(Some(_)) => {}
                    Ok(None) | Err(TableError::Damaged(_)) => break,
                    Err(error) => return Err(error),
                }
            }
        }
        self.damage_tracker.clear_suspect();
        Ok(())
    }

    /// Starts flushing the full memtables. [`WORKER_THREADS`] explains why this is not left to
    /// fjall.
    ///
    /// Syncs the journal first, so that flushed data is never ahead of the journal after a power
    /// cut.
    fn rotate_full_memtables(&self) -> fjall::Result<()> {
        let is_full =
            |keyspace: &&Keyspace| keyspace.tree.active_memtable().size() > MEMTABLE_BYTES;
        let mut full_keyspaces = self.keyspaces.iter().filter(is_full).peekable();
        if full_keyspaces.peek().is_some() {
            self.database.persist(PersistMode::SyncAll)?;
        }
        full_keyspaces.try_for_each(|keyspace| keyspace.rotate_memtable().map(drop))
    }

    fn keyspace(&self, space: Space) -> &Keyspace {
        &self.keyspaces[space as usize]
    }

    /// Durably loads a Raft snapshot into an empty generation.
    fn load_snapshot(&self, snapshot_reader: &mut dyn Read) -> Result<SnapshotSummary, TableError> {
        let start_ingestion = |space| self.keyspace(space).start_ingestion().map_err(store_error);
        let mut ingestion = Some((Space::Raft, start_ingestion(Space::Raft)?));
        let summary = snapshot::read_snapshot(snapshot_reader, &mut |space, key, value| {
            if let Some((_, previous_ingestion)) =
                ingestion.take_if(|(current_space, _)| *current_space != space)
            {
                previous_ingestion.finish().map_err(store_error)?;
            }
            if ingestion.is_none() {
                ingestion = Some((space, start_ingestion(space)?));
            }
            ingestion.as_mut().map_or(Ok(()), |(_, current_ingestion)| {
                current_ingestion.write(key, value).map_err(store_error)
            })
        })?;
        if let Some((_, last_ingestion)) = ingestion.take() {
            last_ingestion.finish().map_err(store_error)?;
        }
        self.database
            .persist(PersistMode::SyncAll)
            .map_err(store_error)?;
        Ok(summary)
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        self.dir_remover
            .should_remove
            .store(self.is_obsolete.load(Ordering::Acquire), Ordering::Release);
    }
}

fn open_database(path: &Path) -> fjall::Result<Database> {
    Database::builder(path)
        .cache_size(CACHE_BYTES)
        .manual_journal_persist(true)
        .max_journaling_size(JOURNAL_BYTES_MAX)
        .worker_threads(WORKER_THREADS)
        .open()
}

fn keyspace_options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .manual_journal_persist(true)
        .max_memtable_size(MEMTABLE_BYTES)
        .data_block_size_policy(BlockSizePolicy::all(4 << 10))
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        .filter_policy(FilterPolicy::all(fjall::config::FilterPolicyEntry::Bloom(
            fjall::config::BloomConstructionPolicy::BitsPerKey(10.0),
        )))
}

/// A consistent view of the tables. It keeps its generation's directory from being removed.
struct ConsistentView {
    snapshot: Snapshot,
    generation: Arc<Generation>,
}

impl Table for ConsistentView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        let keyspace = self.generation.keyspace(space);
        let stored_value = self
            .generation
            .damage_tracker
            .read_and_detect_damage(|| self.snapshot.get(keyspace, key))?;
        Ok(stored_value.map(|value| value.to_vec()))
    }

    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError> {
        let mut rows = self
            .snapshot
            .range(self.generation.keyspace(space), start..);
        let mut next_row = || {
            self.generation
                .damage_tracker
                .read_and_detect_damage(|| rows.next().map(Guard::into_inner).transpose())
        };
        while let Some((key, value)) = next_row()? {
            if visit(&key, &value)? == ScanControl::Stop {
                break;
            }
        }
        Ok(())
    }
}

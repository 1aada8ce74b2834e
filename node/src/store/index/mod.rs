//! A disk's shard index. Each row maps a shard key to the location of the shard's record in the
//! disk's log.
//!
//! The log consists of segment files, and is the source of truth. If the index is lost, it is
//! rebuilt from the segments.
//!
//! New rows are kept in memory, so a group commit needs no index write. Once enough rows have
//! accumulated, they are frozen and written to fjall, an embedded LSM key-value store. Such a batch
//! of rows is a *checkpoint*. It also records the log position that the rows cover, and startup
//! replays the log from there.
//!
//! A checkpoint also holds a summary of each segment. It writes only the rows and summaries that
//! changed since the previous checkpoint. See `format` for the meaning of the fields in this
//! layout:
//!
//! ```text
//! keyspace "rows"   stripe [16] index [1] digest [16]  ->  version u8 = 1 | segment u32 | offset u32 | payload bytes u32 | sequence u64
//!                   "checkpoint"  ->  the same as in "meta"; a mismatch means that one keyspace lost data
//! keyspace "meta"   "checkpoint"  ->  version u8 | target generation u64 | order u64 | offset u32 | next sequence u64 |
//!                                     1 u8: mirrored in "rows" | version 2: order below which all headers are summarised u64 |
//!                                     version 3: that order, or 0, and the gap: orders u64 .. u64, end offset in the last u32
//!                   "scrub"  ->  the scrubber's progress (`node/src/scrub/state.rs`)
//!                   "segment" number u32 (big-endian)  ->  version u8 | version 1: order u64, version 2: header [64] |
//!                                            live records u64 | live bytes u64 |
//!                                            then, u64 each, the segment generations that its tombstones refer to
//! ```
//!
//! During a rebuild the index is incomplete, so a missing row does not prove that the shard is
//! absent (see [`Index::was_complete_since`]).
//!
//! Invariant: a row is added only after its record is durable.

mod copies;
mod files;
mod format;

pub use copies::{CopyPage, StoredCopy};
#[cfg(any(test, feature = "fuzzing"))]
pub(super) use format::CheckpointMarker;
pub use format::IndexRow;
pub(super) use format::{CheckpointMeta, LiveStats, LogPosition, SegmentSummary, UnindexedRange};

use crate::store::errors::is_out_of_descriptors;
use crate::store::record::ShardKey;
use files::IndexFiles;
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Notify;

/// Number of new rows that triggers a checkpoint.
pub(super) const ROWS_BEFORE_CHECKPOINT: usize = 16 << 10;
/// Maximum number of new rows in memory. Beyond this, appends wait.
pub(super) const ROWS_IN_MEMORY_MAX: usize = 4 * ROWS_BEFORE_CHECKPOINT;
/// Maximum number of shards that can be marked as damaged. Marking a shard ensures that its
/// repaired copy is written, instead of being skipped as a duplicate of the damaged record.
const DAMAGED_SHARDS_MAX: usize = 64 << 10;

/// A discarded index is renamed to a `.damaged-N` directory, and then removed. This is the maximum
/// number of such directories that may be left over because their removal failed.
const DISCARDED_INDEX_DIRS_MAX: u32 = 8;

/// The message that is logged when an index must be rebuilt.
pub(super) const REBUILD_MESSAGE: &str = "the disk's shard index is damaged or missing; rebuilding it from the disk's segment files, with no loss of \
     data";

pub(super) type RowChanges = HashMap<ShardKey, Option<IndexRow>>;

#[derive(Default)]
struct InMemoryState {
    recent_rows: RowChanges,
    frozen_rows: Option<Arc<RowChanges>>,
    /// Number of checkpoints written.
    checkpoint_count: u64,
    /// The log position of the last checkpoint that is known to be on disk.
    checkpointed_position: Option<LogPosition>,
}

/// The contents of a checkpoint that is waiting to be written to fjall. Its rows no longer change.
pub(super) struct FrozenRows {
    pub(super) rows: Arc<RowChanges>,
    pub(super) position: LogPosition,
    pub(super) meta: CheckpointMeta,
}

pub(super) struct Index {
    dir: PathBuf,
    /// `None` while the files are being reopened or rebuilt.
    files: RwLock<Option<IndexFiles>>,
    /// Set if the files are corrupt. They are then no longer read.
    is_broken: AtomicBool,
    /// See [`Index::rebuild_generation`].
    rebuild_generation: AtomicU64,
    format_id: u64,
    in_memory: RwLock<InMemoryState>,
    /// Shards whose copy on this disk is damaged or missing. The value is true if the shard needs
    /// repair, and false if no stripe row references it.
    damaged_shards: Mutex<HashMap<ShardKey, bool>>,
    pub(super) damage_marked: Notify,
    /// Held while the file of [`Index::findings`] is replaced.
    pub(super) findings_file_lock: Mutex<()>,
    pub(super) backup_audit_request_count: AtomicU64,
}

/// Why an existing index cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum RebuildReason {
    #[error("the shard index belongs to another disk or has lost rows")]
    Mismatch,
    #[error(transparent)]
    Damaged(fjall::Error),
}

impl Index {
    /// Opens the index, or creates an empty one if none exists.
    ///
    /// An outer `Err` is transient, and means that file descriptors ran out.
    ///
    /// An inner `Err` means that the index must be rebuilt, because it is corrupt or belongs to
    /// another disk. The caller starts the rebuild, because it may first find that the disk itself
    /// is failing.
    pub(super) fn open(
        dir: &Path,
        format_id: u64,
    ) -> Result<Result<Self, RebuildReason>, fjall::Error> {
        let result = Self::open_unchecked(dir, format_id)
            .and_then(|index| Ok((index.is_usable_for_disk()?, index)));
        match result {
            Ok((true, index)) => Ok(Ok(index)),
            Ok((false, _)) => Ok(Err(RebuildReason::Mismatch)),
            Err(error) if is_out_of_descriptors(&error) => Err(error),
            Err(error) => Ok(Err(RebuildReason::Damaged(error))),
        }
    }

    /// Creates an empty index, discarding any existing one.
    pub(super) fn create(dir: &Path, format_id: u64) -> Result<Self, fjall::Error> {
        discard_index_dir(dir)?;
        Self::open_unchecked(dir, format_id)
    }

    /// Replaces this index with an empty one.
    pub(super) fn recreate(self) -> Result<Self, fjall::Error> {
        self.close();
        Self::create(&self.dir, self.format_id)
    }

    fn open_unchecked(dir: &Path, format_id: u64) -> Result<Self, fjall::Error> {
        let files = IndexFiles::open(dir)?;
        let checkpoint_marker = files.load_checkpoint_marker()?;
        let checkpointed_position =
            checkpoint_marker.map(|checkpoint_marker| checkpoint_marker.position);
        let is_incomplete =
            checkpoint_marker.is_some_and(|checkpoint_marker| checkpoint_marker.gap.is_some());
        let in_memory = RwLock::new(InMemoryState {
            checkpointed_position,
            ..InMemoryState::default()
        });
        let files = RwLock::new(Some(files));
        let is_broken = AtomicBool::new(false);
        let damaged_shards = Mutex::default();
        let rebuild_generation = AtomicU64::new(u64::from(is_incomplete));
        Ok(Self {
            dir: dir.to_owned(),
            files,
            is_broken,
            rebuild_generation,
            format_id,
            in_memory,
            damaged_shards,
            damage_marked: Notify::new(),
            findings_file_lock: Mutex::default(),
            backup_audit_request_count: AtomicU64::default(),
        })
    }

    /// Returns the open files. Fails if they are corrupt, or are being reopened or rebuilt. The
    /// failure is reported as `EMFILE`, because callers treat that error as transient.
    fn files(&self) -> Result<MappedRwLockReadGuard<'_, IndexFiles>, fjall::Error> {
        let closed_error = || fjall::Error::from(io::Error::from_raw_os_error(libc::EMFILE));
        if self.is_broken() {
            return Err(closed_error());
        }
        RwLockReadGuard::try_map(self.files.read(), Option::as_ref).map_err(|_| closed_error())
    }

    /// Reopens the files, reads every row, and checks that the last written checkpoint is still
    /// present. The checks are needed because fjall does not report errors from its background
    /// threads.
    ///
    /// Call this after any fjall error, because fjall then accepts no further writes. On failure
    /// the files stay closed, and the call can be retried.
    pub(super) fn reopen_and_verify(&self) -> Result<(), fjall::Error> {
        self.close();
        let files = IndexFiles::open(&self.dir)?;
        files.check_readable()?;
        if files
            .load_checkpoint_marker()?
            .map(|marker| marker.position)
            < self.in_memory.read().checkpointed_position
        {
            return Err(fjall::Error::Unrecoverable);
        }
        *self.files.write() = Some(files);
        Ok(())
    }

    /// Reads every row, to detect corruption.
    pub(super) fn check_readable(&self) -> Result<(), fjall::Error> {
        self.files()?.check_readable()
    }

    /// Closes the files, leaving only the in-memory rows available.
    pub(super) fn close(&self) {
        // Drop the files outside the lock, since dropping waits for fjall's threads.
        let old_files = self.files.write().take();
        drop(old_files);
    }

    /// Removes the files if they are marked as corrupt. Otherwise the next startup might use them
    /// without noticing the corruption.
    pub(super) fn discard_if_broken(&self) -> io::Result<()> {
        let old_files = self.files.write().take_if(|_| self.is_broken());
        match old_files.map(drop) {
            Some(()) => discard_index_dir(&self.dir),
            None => Ok(()),
        }
    }

    /// Marks the files as corrupt, so that they are no longer read. Returns false if they were
    /// marked already.
    pub(super) fn mark_broken(&self) -> bool {
        !self.is_broken.swap(true, Ordering::AcqRel)
    }

    /// Returns whether the files are corrupt and not yet rebuilt.
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Acquire)
    }

    /// Returns a counter that is odd while the index is incomplete. The counter increases whenever
    /// a rebuild starts or restarts, and when the index is complete again.
    pub(super) fn rebuild_generation(&self) -> u64 {
        self.rebuild_generation.load(Ordering::Acquire)
    }

    /// Returns whether the index is incomplete. It counts as incomplete until the rebuild's last
    /// checkpoint is durable.
    pub(super) fn is_incomplete(&self) -> bool {
        !self.rebuild_generation().is_multiple_of(2)
    }

    /// Returns whether the index has been complete without interruption since the caller read
    /// `rebuild_generation` from [`Index::rebuild_generation`]. Only then does a missing row prove
    /// that the shard is not on the disk.
    pub(super) fn was_complete_since(&self, rebuild_generation: u64) -> bool {
        rebuild_generation.is_multiple_of(2) && self.rebuild_generation() == rebuild_generation
    }

    /// Marks the index as incomplete. Called when a rebuild starts or restarts. The index stays
    /// incomplete until a checkpoint covers the whole log, with no unindexed range (gap).
    pub(super) fn mark_incomplete(&self) {
        self.rebuild_generation
            .fetch_add(1 + u64::from(self.is_incomplete()), Ordering::AcqRel);
    }

    /// Takes over the files and rows of `rebuilt_index`. Shards marked as damaged in either index
    /// stay marked.
    pub(super) fn replace_with(&self, rebuilt_index: Self) {
        let mut in_memory = self.in_memory.write();
        let checkpoint_count = in_memory.checkpoint_count + 1;
        *in_memory = InMemoryState {
            checkpoint_count,
            ..rebuilt_index.in_memory.into_inner()
        };
        *self.files.write() = rebuilt_index.files.into_inner();
        self.damaged_shards
            .lock()
            .extend(rebuilt_index.damaged_shards.into_inner());
        self.damage_marked.notify_one();
        self.is_broken.store(false, Ordering::Release);
    }

    fn is_usable_for_disk(&self) -> Result<bool, fjall::Error> {
        let files = self.files()?;
        let is_same_disk = files
            .load_checkpoint_marker()?
            .is_none_or(|marker| marker.format_id == self.format_id);
        Ok(is_same_disk && files.has_all_checkpointed_rows()?)
    }

    /// Returns the location of the shard's record, if it is indexed.
    pub(super) fn get(&self, key: &ShardKey) -> Result<Option<IndexRow>, fjall::Error> {
        {
            let in_memory = self.in_memory.read();
            if let Some(row) = in_memory.recent_rows.get(key) {
                return Ok(*row);
            }
            if let Some(row) = in_memory
                .frozen_rows
                .as_ref()
                .and_then(|rows| rows.get(key))
            {
                return Ok(*row);
            }
        }
        Ok(self
            .files()?
            .get_encoded_row(key)?
            .and_then(|value| IndexRow::from_bytes(&value)))
    }

    /// Returns the number of checkpoints written since the index was opened.
    pub(super) fn checkpoint_count(&self) -> u64 {
        self.in_memory.read().checkpoint_count
    }

    /// Returns up to `limit` checkpointed rows with keys greater than `after_key`, in key order.
    pub(super) fn checkpointed_rows(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<Vec<(ShardKey, Vec<u8>)>, fjall::Error> {
        self.files()?.encoded_rows_after(after_key, limit)
    }

    /// Visits the rows that are not checkpointed yet, frozen ones first.
    pub(super) fn for_each_in_memory_row(
        &self,
        visit_row: &mut dyn FnMut(&ShardKey, &Option<IndexRow>),
    ) {
        let in_memory = self.in_memory.read();
        let frozen_rows = in_memory.frozen_rows.iter().flat_map(|rows| rows.iter());
        frozen_rows
            .chain(&in_memory.recent_rows)
            .for_each(|(key, row)| visit_row(key, row));
    }

    /// Inserts or replaces the given rows in memory. A `None` removes the shard's row.
    pub(super) fn apply_row_changes(
        &self,
        row_changes: impl IntoIterator<Item = (ShardKey, Option<IndexRow>)>,
    ) {
        self.in_memory.write().recent_rows.extend(row_changes);
    }

    /// Returns the number of new in-memory rows, excluding frozen ones.
    pub(super) fn recent_row_count(&self) -> usize {
        self.in_memory.read().recent_rows.len()
    }

    /// Freezes the new rows for a checkpoint at `position`. Returns `None` while earlier frozen
    /// rows are still being written.
    pub(super) fn freeze_recent_rows(
        &self,
        position: LogPosition,
        make_meta: impl FnOnce() -> CheckpointMeta,
    ) -> Option<FrozenRows> {
        let mut in_memory = self.in_memory.write();
        if in_memory.frozen_rows.is_some() {
            return None;
        }
        let rows = Arc::new(std::mem::take(&mut in_memory.recent_rows));
        in_memory.frozen_rows = Some(Arc::clone(&rows));
        Some(FrozenRows {
            rows,
            position,
            meta: make_meta(),
        })
    }

    /// Writes frozen rows durably. After an error, the rows stay in memory and the files must be
    /// reopened.
    pub(super) fn write_checkpoint(&self, frozen_rows: &FrozenRows) -> Result<(), fjall::Error> {
        self.files()?
            .write_checkpoint(self.format_id, frozen_rows)?;
        let mut in_memory = self.in_memory.write();
        in_memory.frozen_rows = None;
        in_memory.checkpoint_count += 1;
        in_memory.checkpointed_position = Some(frozen_rows.position);
        drop(in_memory);
        if frozen_rows.meta.gap.is_none() && self.is_incomplete() {
            self.rebuild_generation.fetch_add(1, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Loads a named value. Saved values are lost when the index is rebuilt.
    pub(super) fn load_value(&self, name: &str) -> Result<Option<Vec<u8>>, fjall::Error> {
        self.files()?.load_value(name)
    }

    /// Saves a named value without flushing, so the previous value may reappear after a power loss.
    pub(super) fn save_value(&self, name: &str, value: &[u8]) -> Result<(), fjall::Error> {
        self.files()?.save_value(name, value)
    }

    pub(super) fn load_checkpoint_marker(
        &self,
    ) -> Result<Option<format::CheckpointMarker>, fjall::Error> {
        self.files()?.load_checkpoint_marker()
    }

    /// Returns the disk space used by the rows.
    pub(super) fn rows_disk_bytes(&self) -> u64 {
        self.files().map_or(0, |files| files.rows_disk_bytes())
    }

    /// Returns the latest checkpointed summary of each segment.
    pub(super) fn segment_summaries(&self) -> Result<BTreeMap<u32, SegmentSummary>, fjall::Error> {
        self.files()?.segment_summaries()
    }

    /// Marks a shard as damaged or missing on this disk, so that its next write is not skipped as a
    /// duplicate.
    pub(super) fn mark_damaged(&self, key: ShardKey) {
        let mut damaged_shards = self.damaged_shards.lock();
        if damaged_shards.len() < DAMAGED_SHARDS_MAX || damaged_shards.contains_key(&key) {
            damaged_shards.insert(key, true);
            self.damage_marked.notify_one();
        }
    }

    /// Records that no stripe references the shard, so it needs no repair.
    ///
    /// `is_record_present` says whether the shard's damaged record is still on the disk. If so, the
    /// shard stays marked as damaged, so that a later write replaces that record.
    pub(super) fn mark_unreferenced(&self, key: &ShardKey, is_record_present: bool) {
        let mut damaged_shards = self.damaged_shards.lock();
        match damaged_shards.get_mut(key) {
            Some(is_referenced) if is_record_present => *is_referenced = false,
            _ => drop(damaged_shards.remove(key)),
        }
    }

    /// Returns the shards that need repair. These are the shards marked as damaged or missing,
    /// except those that no stripe references.
    pub(super) fn damaged_keys(&self) -> Vec<ShardKey> {
        self.damaged_shards
            .lock()
            .iter()
            .filter(|(_, is_referenced)| **is_referenced)
            .map(|(key, _)| *key)
            .collect()
    }

    /// Returns the marks that must outlive the process: those that need repair, and those that keep
    /// a backup's damaged copies out of listings.
    pub(super) fn findings(&self) -> BTreeSet<ShardKey> {
        self.damaged_shards
            .lock()
            .iter()
            .filter(|(key, is_referenced)| **is_referenced || key.stripe.is_backup())
            .map(|(key, _)| *key)
            .collect()
    }

    /// Returns whether the shard was found damaged, and has not been stored again.
    pub(super) fn is_marked_damaged(&self, key: &ShardKey) -> bool {
        self.damaged_shards.lock().contains_key(key)
    }

    /// Clears the shard's damage mark, and returns whether the shard may be damaged.
    ///
    /// Once `DAMAGED_SHARDS_MAX` shards are marked, further damage goes unrecorded. While that
    /// limit is reached, this therefore returns true even for an unmarked shard.
    pub(super) fn take_damage_mark(&self, key: &ShardKey) -> bool {
        let mut damaged_shards = self.damaged_shards.lock();
        let is_below_mark_limit = damaged_shards.len() < DAMAGED_SHARDS_MAX;
        damaged_shards.remove(key).is_some() || !is_below_mark_limit
    }
}

/// Removes an index directory. The directory is renamed first, so that a thread that still uses the
/// old index cannot write into the new one. Files that cannot be removed stay in the renamed
/// directory, and the next call tries again to remove them.
fn discard_index_dir(dir: &Path) -> io::Result<()> {
    let discard_paths = (1..=DISCARDED_INDEX_DIRS_MAX).map(|number| {
        let mut discard_name = dir.as_os_str().to_owned();
        discard_name.push(format!(".damaged-{number}"));
        PathBuf::from(discard_name)
    });
    let mut unused_path = None;
    for discard_path in discard_paths {
        match remove_dir_if_exists(&discard_path) {
            Ok(()) => unused_path = unused_path.or(Some(discard_path)),
            Err(error) => {
                tracing::warn!(
                    directory = %discard_path.display(),
                    %error,
                    "failed to remove a disk's damaged shard index"
                );
            }
        }
    }
    if !dir.try_exists()? {
        return Ok(());
    }
    let discard_path = unused_path
        .ok_or_else(|| io::Error::other("cannot discard the disk's shard index: too many earlier `.damaged-N` index directories could not be removed"))?;
    fs::rename(dir, &discard_path)?;
    if let Err(error) = remove_dir_if_exists(&discard_path) {
        tracing::info!(
            directory = %discard_path.display(),
            %error,
            "failed to remove a disk's damaged shard index; will retry"
        );
    }
    Ok(())
}

fn remove_dir_if_exists(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_rebuild_changes_rebuild_generation() {
        let dir = tempfile::tempdir().unwrap();
        let index = Index::open(&dir.path().join("index"), 1).unwrap().unwrap();
        let complete_generation = index.rebuild_generation();
        assert!(index.was_complete_since(complete_generation));
        index.mark_incomplete();
        let first_rebuild_generation = index.rebuild_generation();
        index.mark_incomplete();
        assert!(index.is_incomplete() && index.rebuild_generation() != first_rebuild_generation);
        index
            .write_checkpoint(
                &index
                    .freeze_recent_rows(LogPosition::default(), CheckpointMeta::default)
                    .unwrap(),
            )
            .unwrap();
        assert!(!index.is_incomplete() && !index.was_complete_since(complete_generation));
    }
}

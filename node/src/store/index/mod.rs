//! Where each copy lies. Nothing here is promised: the segments are the truth, and this is rebuilt from them whenever it is gone.
//!
//! New rows live in memory. When there are many, they are frozen and written to fjall in one batch with the position in the
//! segments up to which all rows are in it; at start the segments are replayed from that position. So a group commit costs no write
//! here.
//!
//! A checkpoint writes only what has changed since the one before, rows as well as notes about segments: fjall keeps the newest of each, and merges
//! its files as they grow.
//!
//! ```text
//! keyspace "rows"   stripe [16] index [1] digest [16]  ->  version u8 = 1 | segment u32 | offset u32 | payload bytes u32 | sequence u64
//!                   "checkpoint"  ->  the same as in "meta": else one of them has lost something
//! keyspace "meta"   "checkpoint"  ->  version u8 | target's life u64 | order u64 | offset u32 | next sequence u64 |
//!                                     1 u8: it stands in "rows" too | of version 2: the order below which the notes have all lives u64 |
//!                                     of version 3: that, or 0, and what the index lacks: orders u64 .. u64, and an offset in the last u32
//!                   "scrub"  ->  what the scrubber keeps of its cycle (`node/src/scrub/state.rs`)
//!                   "segment" number u32 (big-endian)  ->  version u8 | of version 1: order u64, of version 2: header [64] |
//!                                            live records u64 | live bytes u64 |
//!                                            then, u64 each, the lives of the segments that its tombstones refer to
//! ```
//!
//! An index that is rebuilt lacks rows meanwhile: that it has none says nothing then ([`Index::was_complete_since`]).
//!
//! Invariant: a row is added only after what it points to is durable.

mod copies;
mod files;
mod format;

pub use copies::{Page, StoredCopy};
#[cfg(any(test, feature = "fuzzing"))]
pub(super) use format::Checkpoint;
pub use format::IndexRow;
pub(super) use format::{CheckpointMeta, Gap, LiveStats, Position, SegmentSummary};

use crate::store::errors::is_out_of_descriptors;
use crate::store::record::ShardKey;
use files::IndexFiles;
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// New rows in memory before they are written to fjall.
pub(super) const ROWS_BEFORE_CHECKPOINT: usize = 16 << 10;
/// New rows in memory at most: beyond, appending waits.
pub(super) const ROWS_IN_MEMORY_MAX: usize = 4 * ROWS_BEFORE_CHECKPOINT;
/// Shards remembered as damaged, so that a repaired copy is not taken for one that is already there.
const DAMAGED_MAX: usize = 64 << 10;

/// Indexes that are damaged so that not even their files can be removed.
const DAMAGED_INDEXES_MAX: u32 = 8;

/// Said of an index that is damaged, with the reason.
pub(super) const REBUILD_MESSAGE: &str =
    "the index is damaged or missing; rebuilding it from the shards on the disk, with no loss of data";

pub(super) type Rows = HashMap<ShardKey, Option<IndexRow>>;

#[derive(Default)]
struct Layers {
    recent: Rows,
    frozen: Option<Arc<Rows>>,
    /// How often frozen rows were written.
    checkpoints: u64,
    /// Up to where rows are written for certain.
    written: Option<Position>,
}

/// Rows that wait to be written, with what belongs to them.
pub(super) struct FrozenRows {
    pub(super) rows: Arc<Rows>,
    pub(super) position: Position,
    pub(super) meta: CheckpointMeta,
}

pub(super) struct Index {
    dir: PathBuf,
    /// None while they are opened again, or rebuilt.
    files: RwLock<Option<IndexFiles>>,
    /// They are damaged, and not read any more.
    is_broken: AtomicBool,
    /// See [`Index::generation`].
    generation: AtomicU64,
    target_generation: u64,
    layers: RwLock<Layers>,
    /// And whether a stripe may name the shard.
    damaged: Mutex<HashMap<ShardKey, bool>>,
}

/// Why an existing index cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum RebuildReason {
    #[error("it belongs to another disk, or has lost rows")]
    Mismatch,
    #[error(transparent)]
    Damaged(fjall::Error),
}

impl Index {
    /// Opens the index, which may be gone and is then empty; else why it has to be rebuilt: it is damaged, or not this target's. That is left
    /// to the caller, who may find out that it is the disk.
    pub(super) fn open(
        dir: &Path,
        target_generation: u64,
    ) -> Result<Result<Self, RebuildReason>, fjall::Error> {
        let opened = Self::open_once(dir, target_generation).and_then(|index| Ok((index.is_ours()?, index)));
        match opened {
            Ok((true, index)) => Ok(Ok(index)),
            Ok((false, _)) => Ok(Err(RebuildReason::Mismatch)),
            Err(error) if is_out_of_descriptors(&error) => Err(error),
            Err(error) => Ok(Err(RebuildReason::Damaged(error))),
        }
    }

    /// Begins a new index.
    pub(super) fn create(dir: &Path, target_generation: u64) -> Result<Self, fjall::Error> {
        discard(dir)?;
        Self::open_once(dir, target_generation)
    }

    /// Another one in its place, with nothing in it.
    pub(super) fn recreate(self) -> Result<Self, fjall::Error> {
        self.close();
        Self::create(&self.dir, self.target_generation)
    }

    fn open_once(dir: &Path, target_generation: u64) -> Result<Self, fjall::Error> {
        let files = IndexFiles::open(dir)?;
        let checkpoint = files.checkpoint()?;
        let written = checkpoint.map(|checkpoint| checkpoint.position);
        let is_partial = checkpoint.is_some_and(|checkpoint| checkpoint.gap.is_some());
        let layers = RwLock::new(Layers { written, ..Layers::default() });
        let (files, is_broken, damaged) =
            (RwLock::new(Some(files)), AtomicBool::new(false), Mutex::default());
        let generation = AtomicU64::new(u64::from(is_partial));
        Ok(Self { dir: dir.to_owned(), files, is_broken, generation, target_generation, layers, damaged })
    }

    /// While they are opened again or rebuilt, the error is that of files that cannot be opened now: whoever asks may come back.
    fn files(&self) -> Result<MappedRwLockReadGuard<'_, IndexFiles>, fjall::Error> {
        let closed = || fjall::Error::from(io::Error::from_raw_os_error(libc::EMFILE));
        if self.is_broken() {
            return Err(closed());
        }
        RwLockReadGuard::try_map(self.files.read(), Option::as_ref).map_err(|_| closed())
    }

    /// Opens the files again, and reads them: after an error fjall writes nothing more, and does not say what its own threads have met. What was
    /// written before has to be there. After an error they are closed, and this can be called again.
    pub(super) fn reopen(&self) -> Result<(), fjall::Error> {
        self.close();
        let files = IndexFiles::open(&self.dir)?;
        files.read_all()?;
        if files.checkpoint()?.map(|checkpoint| checkpoint.position) < self.layers.read().written {
            return Err(fjall::Error::Unrecoverable);
        }
        *self.files.write() = Some(files);
        Ok(())
    }

    /// Reads everything in the files, so that damage shows.
    pub(super) fn read_all(&self) -> Result<(), fjall::Error> {
        self.files()?.read_all()
    }

    /// Closes the files: only what is in memory is known now.
    pub(super) fn close(&self) {
        // Not under the lock: that waits for fjall's threads.
        let old = self.files.write().take();
        drop(old);
    }

    /// Leaves no damaged files for the next start, which might not notice.
    pub(super) fn discard_if_broken(&self) -> io::Result<()> {
        let old = self.files.write().take_if(|_| self.is_broken());
        match old.map(drop) {
            Some(()) => discard(&self.dir),
            None => Ok(()),
        }
    }

    /// They are damaged: nothing is read from them any more. Whether that is news.
    pub(super) fn mark_broken(&self) -> bool {
        !self.is_broken.swap(true, Ordering::AcqRel)
    }

    /// Whether they are damaged and not rebuilt yet.
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Acquire)
    }

    /// Rises whenever it begins to lack rows, also when it lacked others before, and when it has all again: odd while it lacks some.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Whether it lacks rows, or would after a crash.
    pub(super) fn is_partial(&self) -> bool {
        !self.generation().is_multiple_of(2)
    }

    /// Whether it has lacked no row since this was its generation. Only then does it say something that a row was not there.
    pub(super) fn was_complete_since(&self, generation: u64) -> bool {
        generation.is_multiple_of(2) && self.generation() == generation
    }

    /// From now on it lacks rows, until a checkpoint says that it has all.
    pub(super) fn begin_gap(&self) {
        self.generation.fetch_add(1 + u64::from(self.is_partial()), Ordering::AcqRel);
    }

    /// Goes on with the files and rows of another one, which was begun beside it. What is known of damaged copies stays known.
    pub(super) fn replace_with(&self, rebuilt: Self) {
        let mut layers = self.layers.write();
        let checkpoints = layers.checkpoints + 1;
        *layers = Layers { checkpoints, ..rebuilt.layers.into_inner() };
        *self.files.write() = rebuilt.files.into_inner();
        self.damaged.lock().extend(rebuilt.damaged.into_inner());
        self.is_broken.store(false, Ordering::Release);
    }

    fn is_ours(&self) -> Result<bool, fjall::Error> {
        let files = self.files()?;
        let is_ours = files
            .checkpoint()?
            .is_none_or(|checkpoint| checkpoint.target_generation == self.target_generation);
        Ok(is_ours && files.is_complete()?)
    }

    /// Where the copy lies, as far as the index knows.
    pub(super) fn get(&self, key: &ShardKey) -> Result<Option<IndexRow>, fjall::Error> {
        {
            let layers = self.layers.read();
            if let Some(row) = layers.recent.get(key) {
                return Ok(*row);
            }
            if let Some(row) = layers.frozen.as_ref().and_then(|rows| rows.get(key)) {
                return Ok(*row);
            }
        }
        Ok(self.files()?.row(key)?.and_then(|value| IndexRow::from_bytes(&value)))
    }

    /// Checkpoints that were written since it was opened.
    pub(super) fn checkpoints(&self) -> u64 {
        self.layers.read().checkpoints
    }

    /// At most so many rows that were written, after a name, in the order of names.
    pub(super) fn written_rows(
        &self,
        after: Option<ShardKey>,
        limit: usize,
    ) -> Result<Vec<(ShardKey, Vec<u8>)>, fjall::Error> {
        self.files()?.rows_after(after, limit)
    }

    /// Shows the rows that are not written, older ones first.
    pub(super) fn for_each_unwritten_row(&self, visit: &mut dyn FnMut(&ShardKey, &Option<IndexRow>)) {
        let layers = self.layers.read();
        let frozen = layers.frozen.iter().flat_map(|rows| rows.iter());
        frozen.chain(&layers.recent).for_each(|(key, row)| visit(key, row));
    }

    /// Notes where copies lie now, or that they are gone.
    pub(super) fn apply(&self, rows: impl IntoIterator<Item = (ShardKey, Option<IndexRow>)>) {
        self.layers.write().recent.extend(rows);
    }

    /// New rows in memory, frozen ones not counted.
    pub(super) fn recent_rows(&self) -> usize {
        self.layers.read().recent.len()
    }

    /// Freezes the new rows; `None` while others are still being written.
    pub(super) fn freeze(
        &self,
        position: Position,
        make_meta: impl FnOnce() -> CheckpointMeta,
    ) -> Option<FrozenRows> {
        let mut layers = self.layers.write();
        if layers.frozen.is_some() {
            return None;
        }
        let rows = Arc::new(std::mem::take(&mut layers.recent));
        layers.frozen = Some(Arc::clone(&rows));
        Some(FrozenRows { rows, position, meta: make_meta() })
    }

    /// Writes frozen rows and makes them durable. After an error the rows stay in memory, and the files have to be opened again.
    pub(super) fn write(&self, frozen: &FrozenRows) -> Result<(), fjall::Error> {
        self.files()?.write(self.target_generation, frozen)?;
        let mut layers = self.layers.write();
        layers.frozen = None;
        layers.checkpoints += 1;
        layers.written = Some(frozen.position);
        drop(layers);
        if frozen.meta.gap.is_none() && self.is_partial() {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
        Ok(())
    }

    /// What was kept under a name; a lost index has lost it too.
    pub(super) fn load_value(&self, name: &str) -> Result<Option<Vec<u8>>, fjall::Error> {
        self.files()?.load_value(name)
    }

    /// Keeps a value under a name. Not flushed: a power cut may bring the one before it back.
    pub(super) fn save_value(&self, name: &str, value: &[u8]) -> Result<(), fjall::Error> {
        self.files()?.save_value(name, value)
    }

    /// The last checkpoint.
    pub(super) fn checkpoint(&self) -> Result<Option<format::Checkpoint>, fjall::Error> {
        self.files()?.checkpoint()
    }

    /// What its rows take on the disk, bytes.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.files().map_or(0, |files| files.disk_bytes())
    }

    /// What was noted of each segment when it had changed last.
    pub(super) fn segment_summaries(&self) -> Result<BTreeMap<u32, SegmentSummary>, fjall::Error> {
        self.files()?.segment_summaries()
    }

    /// Remembers that the copy on the disk is damaged, or gone: a store of the same shard must not be taken for a repetition.
    pub(super) fn mark_damaged(&self, key: ShardKey) {
        let mut damaged = self.damaged.lock();
        if damaged.len() < DAMAGED_MAX || damaged.contains_key(&key) {
            damaged.insert(key, true);
        }
    }

    /// No stripe names the shard: it need not be stored again. A damaged copy stays known as one as long as it is there.
    pub(super) fn mark_unreferenced(&self, key: &ShardKey, is_present: bool) {
        let mut damaged = self.damaged.lock();
        match damaged.get_mut(key) {
            Some(is_referenced) if is_present => *is_referenced = false,
            _ => drop(damaged.remove(key)),
        }
    }

    /// The shards whose copies were found damaged or gone, not stored again since, and not set aside.
    pub(super) fn damaged(&self) -> Vec<ShardKey> {
        self.damaged.lock().iter().filter(|(_, is_referenced)| **is_referenced).map(|(key, _)| *key).collect()
    }

    /// Whether the copy was found damaged, and not stored again since.
    pub(super) fn is_marked_damaged(&self, key: &ShardKey) -> bool {
        self.damaged.lock().contains_key(key)
    }

    /// Whether the copy may be damaged, forgetting it: it was found to be, or so many were that not all are remembered.
    pub(super) fn take_damaged(&self, key: &ShardKey) -> bool {
        let mut damaged = self.damaged.lock();
        let are_all_known = damaged.len() < DAMAGED_MAX;
        damaged.remove(key).is_some() || !are_all_known
    }
}

/// Removes an index. First it gets another name: somebody may still be reading it, and must not write into the next one. What cannot be
/// removed now stays under that name, and is tried again the next time.
fn discard(dir: &Path) -> io::Result<()> {
    let names = (1..=DAMAGED_INDEXES_MAX).map(|number| {
        let mut name = dir.as_os_str().to_owned();
        name.push(format!(".damaged-{number}"));
        PathBuf::from(name)
    });
    let mut free = None;
    for aside in names {
        match remove(&aside) {
            Ok(()) => free = free.or(Some(aside)),
            Err(error) => {
                tracing::warn!(folder = %aside.display(), %error, "failed to remove a damaged index");
            }
        }
    }
    if !dir.try_exists()? {
        return Ok(());
    }
    let aside = free.ok_or_else(|| io::Error::other("too many damaged indexes could not be removed"))?;
    fs::rename(dir, &aside)?;
    if let Err(error) = remove(&aside) {
        tracing::info!(folder = %aside.display(), %error, "failed to remove a damaged index; will retry");
    }
    Ok(())
}

/// Removes a folder, which need not be there.
fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_gap_changes_index_generation() {
        let dir = tempfile::tempdir().unwrap();
        let index = Index::open(&dir.path().join("index"), 1).unwrap().unwrap();
        let whole = index.generation();
        assert!(index.was_complete_since(whole));
        index.begin_gap();
        let first = index.generation();
        index.begin_gap();
        assert!(index.is_partial() && index.generation() != first);
        index.write(&index.freeze(Position::default(), CheckpointMeta::default).unwrap()).unwrap();
        assert!(!index.is_partial() && !index.was_complete_since(whole));
    }
}

//! What the threads of one target share, and its one way to fail: poison.
//!
//! Invariant: once poisoned, a target acknowledges nothing, writes nothing and calls no copy whole until it is opened again.

use super::errors::{OpenError, is_out_of_descriptors};
use super::index::{Index, IndexRow, REBUILD_MESSAGE};
use super::progress::Progress;
use super::record::ShardKey;
use super::space::Space;
use super::superblock::{OpenSuperblock, SUPERBLOCK};
use super::timing::DiskTimers;
use crate::disk::{Disk, FileIdentity};
use std::fmt::Display;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use tenfour_types::TargetId;
use tenfour_types::shard_service::ShardError;

/// Called once, from a storage thread, when a target is poisoned.
pub type OnPoison = Arc<dyn Fn(TargetId) + Send + Sync>;

pub(super) struct Shared<D: Disk> {
    pub(super) disk: D,
    pub(super) superblock_file: OpenSuperblock<D::File>,
    pub(super) index: Index,
    pub(super) space: Space<D::File>,
    pub(super) health: Arc<Health>,
    /// How far the index is rebuilt, while it is.
    pub(super) rebuild_progress: Progress,
}

/// Whether the target is in service, and its counters.
pub(super) struct Health {
    pub(super) target: TargetId,
    dir: PathBuf,
    pub(super) flushes: AtomicU64,
    pub(super) timing: DiskTimers,
    /// Set by the first failure, and never unset: who finds the target out of service finds out why.
    reason: OnceLock<String>,
    on_poison: OnPoison,
    /// Stores and fetches that were asked for since it was opened.
    pub(super) requests: AtomicU64,
}

impl Health {
    pub(super) fn new(target: TargetId, dir: PathBuf, on_poison: OnPoison) -> Self {
        let (flushes, requests) = (AtomicU64::new(0), AtomicU64::new(0));
        let (timing, reason) = (DiskTimers::default(), OnceLock::new());
        Self { target, dir, flushes, timing, reason, on_poison, requests }
    }

    pub(super) fn is_poisoned(&self) -> bool {
        self.reason.get().is_some()
    }

    pub(super) fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Takes the target out of service for good.
    pub(super) fn poison(&self, what: &str, reason: &dyn Display) {
        if self.reason.set(format!("{what}: {reason}")).is_ok() {
            let dir = self.dir.display();
            tracing::error!(target_id = %self.target, folder = %dir, what, why = %reason, "taking the disk out of service");
            (self.on_poison)(self.target);
        }
    }
}

/// The target's directory is no longer the one that was opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum SuperblockError {
    #[error("the superblock file was replaced: expected {was:?}, found {now:?}")]
    Replaced { now: FileIdentity, was: FileIdentity },
    #[error("the superblock is missing: {0}")]
    Missing(io::Error),
}

impl<D: Disk> Shared<D> {
    /// Whether the folder is still the one that was opened, by its superblock's inode and link count.
    pub(super) fn check_dir(&self) -> Result<(), SuperblockError> {
        match self.disk.identity(SUPERBLOCK) {
            Ok(identity) if identity == self.superblock_file.identity && identity.links == 1 => Ok(()),
            Ok(identity) => {
                Err(SuperblockError::Replaced { now: identity, was: self.superblock_file.identity })
            }
            Err(error) => Err(SuperblockError::Missing(error)),
        }
    }

    /// Looks for how many segment files the disk has room.
    pub(super) fn update_file_capacity(&self) -> io::Result<()> {
        let free = self.disk.free_bytes()?;
        let segment_bytes = u64::from(self.space.segment_bytes);
        let index_bytes = self.index.disk_bytes();
        // Nothing is known of one that is closed.
        let is_incomplete = index_bytes == 0 || self.index.is_broken() || self.index.is_partial();
        let mut state = self.space.lock();
        if !is_incomplete {
            state.full_index_bytes = Some(index_bytes);
        }
        // Segments in its place would leave no room for its rows, without which nothing can be deleted.
        let expected = state.full_index_bytes;
        let expected = expected.unwrap_or_else(|| index_bytes + state.unindexed_rows_bytes(segment_bytes));
        // The index grows with what is stored, and needs as much again while it merges its files.
        let mut reserved = segment_bytes + index_bytes.max(expected);
        for head in [&state.active, &state.next].into_iter().flatten() {
            reserved += u64::from(head.limit).saturating_sub(self.disk.length(&head.file)?);
        }
        state.files_left = free.saturating_sub(reserved) / segment_bytes.max(1);
        Ok(())
    }

    /// Notes how many segments can begin a life, by the room on the disk too.
    pub(super) fn update_free_segments(&self) -> io::Result<()> {
        self.update_file_capacity()?;
        self.space.lock().update_free(&self.space);
        Ok(())
    }

    /// Whether something may be written to the index: it would not get over an error.
    pub(super) fn has_space_for_index(&self) -> bool {
        let needed = u64::from(self.space.segment_bytes) / 4;
        self.disk.free_bytes().is_ok_and(|free| free >= needed)
    }

    /// What an index that cannot be read means: whoever asked may come back, when it can be read again or is rebuilt.
    pub(super) fn index_failed(&self, error: &fjall::Error) -> ShardError {
        if is_out_of_descriptors(error) {
            tracing::debug!(target_id = %self.health.target, %error, "the index is temporarily unreadable");
        } else if self.health.is_poisoned() {
            return ShardError::TargetOut;
        } else {
            self.mark_index_broken(error);
        }
        ShardError::Overloaded
    }

    /// The index is damaged: it is left alone from now on, and maintenance begins another one.
    pub(super) fn mark_index_broken(&self, error: &fjall::Error) {
        if self.index.mark_broken() {
            let dir = self.disk.index_dir();
            tracing::error!(target_id = %self.health.target, folder = %dir.display(), %error, "{REBUILD_MESSAGE}");
            self.space.work.notify_one();
            self.space.ready.notify_all();
        }
    }

    /// Where the copy lies; `NotFound` also for a row whose segment has begun another life. While the index lacks rows nobody knows that there is
    /// none: whoever asked may come back.
    pub(super) fn locate(&self, key: &ShardKey) -> Result<IndexRow, ShardError> {
        let generation = self.index.generation();
        match self.locate_indexed(key) {
            Err(ShardError::NotFound) if !self.index.was_complete_since(generation) => {
                Err(ShardError::Overloaded)
            }
            located => located,
        }
    }

    /// The same for who does not mind that there may be another copy, which the index does not list yet.
    pub(super) fn locate_indexed(&self, key: &ShardKey) -> Result<IndexRow, ShardError> {
        let row = self.health.timing.lookups.run(|| self.index.get(key));
        let row = row.map_err(|error| self.index_failed(&error))?.ok_or(ShardError::NotFound)?;
        match self.space.lock().segments.get(&row.segment) {
            Some(segment) if row.sequence < segment.header.min_sequence => Err(ShardError::NotFound),
            Some(_) => Ok(row),
            None => Err(ShardError::Damaged),
        }
    }

    /// The same; `None` when it is nowhere. An error when the index cannot be asked now.
    pub(super) fn find(&self, key: &ShardKey) -> Result<Option<IndexRow>, ShardError> {
        match self.locate(key) {
            Ok(row) => Ok(Some(row)),
            Err(ShardError::NotFound | ShardError::Damaged) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the segment still lives this life: nothing that it held then was written over.
    pub(super) fn is_current_generation(&self, segment: u32, generation: u64) -> bool {
        self.space
            .lock()
            .segments
            .get(&segment)
            .is_some_and(|segment| segment.header.generation == generation)
    }

    /// The segment's file and its life.
    pub(super) fn open_segment(&self, number: u32) -> io::Result<(Arc<D::File>, u64)> {
        let generation = self.space.lock().segments.get(&number).map(|segment| segment.header.generation);
        let generation = generation.ok_or(io::ErrorKind::NotFound)?;
        if let Some(file) = self.space.file(number) {
            return Ok((file, generation));
        }
        let file = Arc::new(self.disk.open(&super::segment::file_name(number))?);
        self.space.lock().cache_file(number, Arc::clone(&file));
        Ok((file, generation))
    }
}

/// Says in each line of the log which disk it is about, and where that is.
pub(super) fn target_span(target: TargetId, dir: &Path) -> tracing::Span {
    tracing::error_span!("disk", %target, folder = %dir.display())
}

/// Starts a named thread; when it panics, `fallen` is told of what.
pub(super) fn spawn(
    name: &str,
    health: &Health,
    run: impl FnOnce() + Send + 'static,
    on_panic: impl FnOnce(&str) + Send + 'static,
) -> Result<std::thread::JoinHandle<()>, OpenError> {
    let (target, span) = (health.target, target_span(health.target, &health.dir));
    let run = move || {
        let _span = span.entered();
        // What the thread shares is behind locks that are free again, and the target is taken out of service.
        if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
            let literal = panic.downcast_ref::<&str>().copied();
            on_panic(
                literal.or_else(|| panic.downcast_ref().map(String::as_str)).unwrap_or("no panic message"),
            );
        }
    };
    Ok(std::thread::Builder::new().name(format!("{name}-{target}")).spawn(run)?)
}

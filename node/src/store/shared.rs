//! State shared by a disk's threads. Any disk failure *poisons* the disk, which takes it out of
//! service.
//!
//! Invariant: until it is reopened, a poisoned disk acknowledges nothing, writes nothing and
//! reports no stored shard as intact.

use super::errors::{OpenError, is_out_of_descriptors};
use super::index::{Index, IndexRow, REBUILD_MESSAGE};
use super::progress::ScanProgress;
use super::record::ShardKey;
use super::space::SpaceAccounting;
use super::superblock::{OpenSuperblock, SUPERBLOCK_FILE_NAME};
use super::timing::DiskTimers;
use crate::disk::{Disk, FileIdentity};
use std::fmt::Display;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use tenfour_types::DiskId;
use tenfour_types::shard_service::ShardError;

/// Called once, from a storage thread, when a disk is poisoned.
pub type PoisonCallback = Arc<dyn Fn(DiskId) + Send + Sync>;

pub(super) struct SharedDiskState<D: Disk> {
    pub(super) disk: D,
    pub(super) superblock_file: OpenSuperblock<D::File>,
    pub(super) index: Index,
    pub(super) space: SpaceAccounting<D::File>,
    pub(super) health: Arc<DiskHealth>,
    /// Progress of the current index rebuild.
    pub(super) rebuild_progress: ScanProgress,
}

/// Whether the disk is in service, plus its request counters and I/O timers.
pub(super) struct DiskHealth {
    pub(super) disk_id: DiskId,
    dir: PathBuf,
    pub(super) flush_count: AtomicU64,
    pub(super) timers: DiskTimers,
    /// Set by the first failure and never cleared, so a poisoned disk always has a reason.
    poison_reason: OnceLock<String>,
    on_poison: PoisonCallback,
    /// Number of shard write and read requests since the disk was opened.
    pub(super) request_count: AtomicU64,
}

impl DiskHealth {
    pub(super) fn new(disk_id: DiskId, dir: PathBuf, on_poison: PoisonCallback) -> Self {
        let flush_count = AtomicU64::new(0);
        let request_count = AtomicU64::new(0);
        let timers = DiskTimers::default();
        let poison_reason = OnceLock::new();
        Self {
            disk_id,
            dir,
            flush_count,
            timers,
            poison_reason,
            on_poison,
            request_count,
        }
    }

    pub(super) fn is_poisoned(&self) -> bool {
        self.poison_reason.get().is_some()
    }

    pub(super) fn poison_reason(&self) -> Option<&str> {
        self.poison_reason.get().map(String::as_str)
    }

    /// Takes the disk out of service until it is reopened. `operation` describes what failed.
    pub(super) fn poison(&self, operation: &str, reason: &dyn Display) {
        if self
            .poison_reason
            .set(format!("{operation}: {reason}"))
            .is_ok()
        {
            let dir = self.dir.display();
            tracing::error!(
                target_id = %self.disk_id,
                directory = %dir,
                operation,
                %reason,
                "taking the disk out of service"
            );
            (self.on_poison)(self.disk_id);
        }
    }
}

/// The disk's directory was removed, unmounted or replaced after the disk was opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum DirectoryChangedError {
    #[error(
        "the disk's superblock file was replaced while the disk was open: expected {expected:?}, found {actual:?}"
    )]
    Replaced {
        actual: FileIdentity,
        expected: FileIdentity,
    },
    #[error("the disk's superblock file is missing: {0}")]
    Missing(io::Error),
}

impl<D: Disk> SharedDiskState<D> {
    /// Checks that the directory is still the one that was opened, using the superblock's inode and
    /// link count.
    pub(super) fn check_dir_unchanged(&self) -> Result<(), DirectoryChangedError> {
        match self.disk.identity(SUPERBLOCK_FILE_NAME) {
            Ok(identity)
                if identity == self.superblock_file.file_identity && identity.link_count == 1 =>
            {
                Ok(())
            }
            Ok(identity) => Err(DirectoryChangedError::Replaced {
                actual: identity,
                expected: self.superblock_file.file_identity,
            }),
            Err(error) => Err(DirectoryChangedError::Missing(error)),
        }
    }

    /// Recomputes how many more segment files fit on the disk.
    pub(super) fn update_creatable_segment_count(&self) -> io::Result<()> {
        let free_bytes = self.disk.free_bytes()?;
        let segment_bytes = u64::from(self.space.segment_bytes);
        let index_bytes = self.index.rows_disk_bytes();
        // While the index is closed or being rebuilt, it takes less disk space than it will once
        // complete.
        let is_index_incomplete =
            index_bytes == 0 || self.index.is_broken() || self.index.is_incomplete();
        let mut state = self.space.lock();
        if !is_index_incomplete {
            state.complete_index_bytes = Some(index_bytes);
        }
        // Reserve space for the complete index. Otherwise new segments could take the space that a
        // rebuild needs. The disk would then be stuck, because no shard can be deleted until the
        // rebuild ends.
        let last_complete_index_bytes = state.complete_index_bytes;
        let expected_index_bytes = last_complete_index_bytes
            .unwrap_or_else(|| index_bytes + state.estimate_missing_index_bytes(segment_bytes));
        // Reserve the index's size once more. The index grows with the data, and temporarily needs
        // twice its size while it merges its files.
        let mut reserved_bytes = segment_bytes + index_bytes.max(expected_index_bytes);
        for write_head in [&state.active_head, &state.next_head].into_iter().flatten() {
            reserved_bytes += u64::from(write_head.limit_offset)
                .saturating_sub(self.disk.length(&write_head.file)?);
        }
        state.creatable_segment_count =
            free_bytes.saturating_sub(reserved_bytes) / segment_bytes.max(1);
        Ok(())
    }

    /// Recomputes how many more segment files fit on the disk, then raises the free segment count
    /// accordingly. That count includes both recyclable segments and those that can still be
    /// created.
    pub(super) fn update_free_segment_count(&self) -> io::Result<()> {
        self.update_creatable_segment_count()?;
        self.space.lock().raise_free_segment_count(&self.space);
        Ok(())
    }

    /// Returns whether there is space for an index write. Call this before writing, because the
    /// index's storage engine, fjall, does not recover from a failed write.
    pub(super) fn has_space_for_index(&self) -> bool {
        let needed_bytes = u64::from(self.space.segment_bytes) / 4;
        self.disk
            .free_bytes()
            .is_ok_and(|free_bytes| free_bytes >= needed_bytes)
    }

    /// Converts an index read error to a `ShardError`, and triggers a rebuild if the index is
    /// damaged. The returned error is retryable unless the disk is poisoned.
    pub(super) fn handle_index_error(&self, error: &fjall::Error) -> ShardError {
        if is_out_of_descriptors(error) {
            tracing::debug!(
                target_id = %self.health.disk_id,
                %error,
                "the disk's shard index is temporarily unreadable"
            );
        } else if self.health.is_poisoned() {
            return ShardError::DiskOutOfService;
        } else {
            self.mark_index_broken(error);
        }
        ShardError::Overloaded
    }

    /// Marks the index as broken, which stops reads from it. The maintenance thread then replaces
    /// the index.
    pub(super) fn mark_index_broken(&self, error: &fjall::Error) {
        if self.index.mark_broken() {
            let dir = self.disk.index_dir();
            tracing::error!(
                target_id = %self.health.disk_id,
                directory = %dir.display(),
                %error,
                "{REBUILD_MESSAGE}"
            );
            self.space.maintenance_wakeup.notify_one();
            self.space.space_ready.notify_all();
        }
    }

    /// Returns the shard's location on this disk.
    ///
    /// Returns `NotFound` if the index has no row for the shard, or if the row's segment has since
    /// been recycled. While the index is being rebuilt, a missing row does not prove that the shard
    /// is absent. The error is then `Overloaded`, which is retryable.
    pub(super) fn locate(&self, key: &ShardKey) -> Result<IndexRow, ShardError> {
        let rebuild_generation = self.index.rebuild_generation();
        match self.locate_ignoring_rebuild(key) {
            Err(ShardError::NotFound) if !self.index.was_complete_since(rebuild_generation) => {
                Err(ShardError::Overloaded)
            }
            result => result,
        }
    }

    /// Like `locate`, but trusts the index even while it is being rebuilt. `NotFound` then does not
    /// prove that the shard is absent.
    pub(super) fn locate_ignoring_rebuild(&self, key: &ShardKey) -> Result<IndexRow, ShardError> {
        let lookup_result = self
            .health
            .timers
            .index_lookups
            .measure(|| self.index.get(key));
        let lookup_result = lookup_result
            .map_err(|error| self.handle_index_error(&error))?
            .ok_or(ShardError::NotFound)?;
        match self
            .space
            .lock()
            .segments
            .get(&lookup_result.segment_number)
        {
            Some(segment) if lookup_result.sequence < segment.header.min_sequence => {
                Err(ShardError::NotFound)
            }
            Some(_) => Ok(lookup_result),
            None => Err(ShardError::Damaged),
        }
    }

    /// Like `locate`, but returns `None` if the shard or its segment does not exist. Fails if the
    /// index is unavailable.
    pub(super) fn locate_if_present(&self, key: &ShardKey) -> Result<Option<IndexRow>, ShardError> {
        match self.locate(key) {
            Ok(row) => Ok(Some(row)),
            Err(ShardError::NotFound | ShardError::Damaged) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the segment still has this `generation_id`, which means that its records
    /// have not been overwritten. The id changes when the file is recycled.
    pub(super) fn is_current_generation(&self, segment_number: u32, generation_id: u64) -> bool {
        self.space
            .lock()
            .segments
            .get(&segment_number)
            .is_some_and(|segment| segment.header.generation_id == generation_id)
    }

    /// Returns the segment's file and its current generation id.
    pub(super) fn open_segment(&self, segment_number: u32) -> io::Result<(Arc<D::File>, u64)> {
        let generation_id = self
            .space
            .lock()
            .segments
            .get(&segment_number)
            .map(|segment| segment.header.generation_id);
        let generation_id = generation_id.ok_or(io::ErrorKind::NotFound)?;
        if let Some(file) = self.space.cached_file(segment_number) {
            return Ok((file, generation_id));
        }
        let file = Arc::new(
            self.disk
                .open(&super::segment::segment_file_name(segment_number))?,
        );
        self.space
            .lock()
            .cache_file(segment_number, Arc::clone(&file));
        Ok((file, generation_id))
    }
}

/// Returns a span that adds the disk's id and directory to each log line.
pub(super) fn disk_span(disk_id: DiskId, dir: &Path) -> tracing::Span {
    tracing::error_span!("disk", %disk_id, directory = %dir.display())
}

/// Spawns a named storage thread. If it panics, `on_panic` receives the panic message.
pub(super) fn spawn_storage_thread(
    name: &str,
    health: &DiskHealth,
    thread_main: impl FnOnce() + Send + 'static,
    on_panic: impl FnOnce(&str) + Send + 'static,
) -> Result<std::thread::JoinHandle<()>, OpenError> {
    let disk_id = health.disk_id;
    let span = disk_span(health.disk_id, &health.dir);
    let guarded_main = move || {
        let _span = span.entered();
        // `AssertUnwindSafe` is justified. Unwinding releases the locks on the shared state, and
        // the disk is then taken out of service.
        if let Err(panic_payload) = catch_unwind(AssertUnwindSafe(thread_main)) {
            let static_message = panic_payload.downcast_ref::<&str>().copied();
            on_panic(
                static_message
                    .or_else(|| panic_payload.downcast_ref().map(String::as_str))
                    .unwrap_or("no panic message"),
            );
        }
    };
    Ok(std::thread::Builder::new()
        .name(format!("{name}-{disk_id}"))
        .spawn(guarded_main)?)
}

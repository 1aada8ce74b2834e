//! Replaces a disk's damaged shard index with an empty one, which is then refilled from the disk's
//! log. The disk stays in service.
//!
//! The *gap* is the range of the log that the new index does not cover yet. Appends are paused
//! while the index is replaced, so that the gap has an exact end. A crash leaves either an index
//! with no checkpoint, or a checkpoint that records the gap.
//!
//! Invariant: while the new index is incomplete, a shard that is missing from it is never reported
//! as absent.

use super::DiskStore;
use super::errors::{OpenError, is_out_of_descriptors};
use super::index::Index;
use super::progress::ScanProgress;
use super::shared::SharedDiskState;
use super::space::SpaceAccounting;
use crate::disk::Disk;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// Maximum number of rebuilds within [`REBUILD_WINDOW`]. Exceeding it indicates a failing disk.
const REBUILDS_MAX: usize = 8;
const REBUILD_WINDOW: Duration = Duration::from_secs(24 * 3600);
/// Retry delay when disk space or file descriptors have run out.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Limits how often a damaged index is replaced.
#[derive(Default)]
pub(super) struct RebuildLimiter {
    start_times: Vec<Instant>,
    retry_at: Option<Instant>,
}

impl RebuildLimiter {
    pub(super) fn can_start(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|retry_at| now >= retry_at)
    }

    /// Tries to start a rebuild. A failure that can be retried also returns `Ok`. An error means
    /// that the disk must be taken out of service.
    pub(super) fn try_start_rebuild<D: Disk>(
        &mut self,
        shared: &SharedDiskState<D>,
    ) -> Result<(), OpenError> {
        let now = Instant::now();
        self.start_times
            .retain(|started_at| now.saturating_duration_since(*started_at) < REBUILD_WINDOW);
        if self.start_times.len() >= REBUILDS_MAX {
            return Err(
                io::Error::other("the shard index was found damaged too many times within a day; the disk is probably failing").into(),
            );
        }
        self.start_times.push(now);
        let target_id = shared.health.disk_id;
        match start_rebuild(shared) {
            Ok(()) => {
                tracing::info!(
                    %target_id,
                    "rebuilding the shard index in the background; the disk stays in service"
                );
                Ok(())
            }
            Err(error) if is_resource_exhausted(&error) => {
                tracing::warn!(%target_id, %error, "failed to start rebuilding the disk's shard index; will retry");
                self.start_times.pop();
                self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
                Ok(())
            }
            Err(OpenError::Index(error)) => {
                tracing::warn!(%target_id, %error, "failed to start rebuilding the disk's shard index: the newly created index \
                     is damaged too");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

fn is_resource_exhausted(error: &OpenError) -> bool {
    let io_error = match error {
        OpenError::Io(error) | OpenError::Index(fjall::Error::Io(error)) => Some(error),
        OpenError::Index(fjall::Error::Storage(error)) => {
            std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>())
        }
        _ => None,
    };
    let is_disk_full = io_error.is_some_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded
        )
    });
    is_disk_full || is_out_of_descriptors(error)
}

/// Creates an empty index. `compact/backfill.rs` then fills it by scanning the segments while the
/// disk serves requests.
fn start_rebuild<D: Disk>(shared: &SharedDiskState<D>) -> Result<(), OpenError> {
    shared.index.close();
    let new_index = Index::create(
        &shared.disk.index_dir(),
        shared.superblock_file.superblock.format_id,
    )?;
    let mut state = shared.space.lock();
    state.mark_all_unindexed();
    shared.index.mark_incomplete();
    shared.index.replace_with(new_index);
    shared.space.compactor_wakeup.notify_all();
    Ok(())
}

impl<M> DiskStore<M> {
    /// Returns the progress of an index rebuild, if one is running. During a rebuild the disk still
    /// stores and reads shards. Reading a shard that is not indexed yet returns a retryable error.
    /// Shards cannot be deleted or listed until the rebuild ends.
    pub fn rebuild_progress(&self) -> Option<&ScanProgress> {
        self.shared_state.rebuild_progress()
    }

    /// Returns whether the disk accepts requests. Requests are briefly rejected while a damaged
    /// index is being replaced.
    pub fn is_accepting_requests(&self) -> bool {
        self.shared_state.is_accepting_requests()
    }

    /// Returns false if the disk has been taken out of service, or is rebuilding its index.
    pub fn is_fully_functional(&self) -> bool {
        !self.is_poisoned() && self.rebuild_progress().is_none()
    }
}

impl<F> SpaceAccounting<F> {
    /// Marks an append as in progress and returns true, unless the index is being replaced. The
    /// index is then not replaced until [`Self::end_append`] is called.
    pub(super) fn try_start_append(&self) -> bool {
        let mut state = self.lock();
        state.is_appending = !state.is_replacing_index;
        state.is_appending
    }

    pub(super) fn end_append(&self) {
        self.lock().is_appending = false;
    }
}

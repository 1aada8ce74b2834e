//! A damaged index is given up while its target runs, and another one begun, which lacks everything that the segments hold.
//!
//! Nothing is appended at that moment, so that it is certain up to where it lacks the log. What a crash leaves behind is an index without a checkpoint, or one
//! that says what it lacks. Invariant: who looks for a copy in the new index knows that it may lack it.

use super::Target;
use super::errors::{OpenError, is_out_of_descriptors};
use super::index::Index;
use super::progress::Progress;
use super::shared::Shared;
use super::space::Space;
use crate::disk::Disk;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// An index that is damaged so often within [`WINDOW`] is not what is wrong: it is the disk.
const REBUILDS_MAX: usize = 8;
const WINDOW: Duration = Duration::from_secs(24 * 3600);
/// Where there is no room for it, or no file can be opened, it is tried again after this.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// When a damaged index makes way for another one.
#[derive(Default)]
pub(super) struct RebuildLimiter {
    started: Vec<Instant>,
    not_before: Option<Instant>,
}

impl RebuildLimiter {
    pub(super) fn can_start(&self, now: Instant) -> bool {
        self.not_before.is_none_or(|then| now >= then)
    }

    /// Begins another index; an error when the disk is to be given up.
    pub(super) fn run<D: Disk>(&mut self, shared: &Shared<D>) -> Result<(), OpenError> {
        let now = Instant::now();
        self.started.retain(|started| now.saturating_duration_since(*started) < WINDOW);
        if self.started.len() >= REBUILDS_MAX {
            return Err(io::Error::other("the index was damaged too many times within a day").into());
        }
        self.started.push(now);
        let target_id = shared.health.target;
        match start_rebuild(shared) {
            Ok(()) => {
                tracing::info!(%target_id, "rebuilding the index in the background; the disk stays in service");
                Ok(())
            }
            Err(error) if is_transient(&error) => {
                tracing::warn!(%target_id, %error, "failed to start the index rebuild; will retry");
                self.started.pop();
                self.not_before = Some(Instant::now() + RETRY_INTERVAL);
                Ok(())
            }
            // The new one was damaged too.
            Err(OpenError::Index(error)) => {
                tracing::warn!(%target_id, %error, "the newly created index is damaged too");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

fn is_transient(error: &OpenError) -> bool {
    let io_error = match error {
        OpenError::Disk(error) | OpenError::Index(fjall::Error::Io(error)) => Some(error),
        OpenError::Index(fjall::Error::Storage(error)) => {
            std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>())
        }
        _ => None,
    };
    let is_full = io_error
        .is_some_and(|error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
    is_full || is_out_of_descriptors(error)
}

/// Begins an index that lacks everything: the segments are read into it while the target is served (`compact/backfill.rs`).
fn start_rebuild<D: Disk>(shared: &Shared<D>) -> Result<(), OpenError> {
    shared.index.close();
    let fresh = Index::create(&shared.disk.index_dir(), shared.superblock_file.superblock.generation)?;
    let mut state = shared.space.lock();
    state.mark_all_unindexed();
    shared.index.begin_gap();
    shared.index.replace_with(fresh);
    shared.space.idle.notify_all();
    Ok(())
}

impl<M> Target<M> {
    /// How far its index is rebuilt, while it is. Until then the target stores shards and has them read, but does not know all that it holds: who
    /// asks for what it does not know is asked to come back, nothing is deleted, and none of its copies is listed.
    pub fn rebuild_progress(&self) -> Option<&Progress> {
        self.view.rebuild_progress()
    }

    /// Whether it can be asked for anything: not for the moment in which a damaged index makes way for another one.
    pub fn is_available(&self) -> bool {
        self.view.is_available()
    }

    /// Whether it does all that it is there for.
    pub fn is_in_service(&self) -> bool {
        !self.is_poisoned() && self.rebuild_progress().is_none()
    }
}

impl<F> Space<F> {
    /// Whether records may be appended from now on, until [`Space::end_append`].
    pub(super) fn begin_append(&self) -> bool {
        let mut state = self.lock();
        state.is_appending = !state.is_rebuilding;
        state.is_appending
    }

    /// Nothing is appended now.
    pub(super) fn end_append(&self) {
        self.lock().is_appending = false;
    }
}

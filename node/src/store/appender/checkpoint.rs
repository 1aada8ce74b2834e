//! Schedules checkpoints of the shard index.
//!
//! The index keeps recent changes as rows in memory. To start a checkpoint, the appender thread
//! freezes these rows. The maintenance thread then writes them to disk. If too many rows
//! accumulate, appends wait for that write.

use super::Appender;
use crate::disk::Disk;
use crate::store::index::{ROWS_BEFORE_CHECKPOINT, ROWS_IN_MEMORY_MAX};
use crate::store::record::RecordMemory;
use crate::store::space::SpaceState;
use std::time::{Duration, Instant};
use tenfour_types::invariant;

/// A checkpoint is due once the log has advanced by this many segments since the last checkpoint.
const SEGMENTS_BETWEEN_CHECKPOINTS_MAX: u64 = 16;
/// While the appender waits for a checkpoint, it tries to start a new one at this interval. A new
/// one may be needed because the checkpoint in progress may not cover enough of the log.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the appender waits for a checkpoint in progress when the disk is being closed. A
/// timeout is harmless, because the next startup just replays more of the log.
const FINAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    pub(super) fn checkpoint_if_due(&self) {
        let recent_row_count = self.shared.index.recent_row_count();
        let segments_since_checkpoint = {
            let state = self.shared.space.lock();
            state
                .log_end_position()
                .order
                .saturating_sub(state.checkpointed_order)
        };
        if recent_row_count < ROWS_BEFORE_CHECKPOINT
            && segments_since_checkpoint < SEGMENTS_BETWEEN_CHECKPOINTS_MAX
        {
            return;
        }
        self.start_checkpoint();
        if recent_row_count >= ROWS_IN_MEMORY_MAX {
            self.checkpoint_until_below_row_limit();
        }
    }

    /// Freezes the index's in-memory rows, so that the maintenance thread can write them. Does
    /// nothing while an earlier checkpoint is being written.
    ///
    /// Only the appender may call this, and only between group commits. At that point, every record
    /// in the log is also in the index.
    ///
    /// No checkpoint is taken after a failed write. The next startup must find and erase that
    /// write's torn records, and a checkpoint would make it skip them.
    pub(super) fn start_checkpoint(&self) {
        self.try_start_checkpoint();
    }

    /// Like `start_checkpoint`, but returns whether rows were frozen.
    fn try_start_checkpoint(&self) -> bool {
        if self.shared.health.is_poisoned() {
            return false;
        }
        let mut state = self.shared.space.lock();
        if state.pending_checkpoint.is_some() {
            return false;
        }
        invariant!(
            state.next_sequence <= self.next_sequence,
            "the appender must not reuse sequence numbers that a checkpoint covers"
        );
        let log_end_position = state.log_end_position();
        state.pending_checkpoint = self
            .shared
            .index
            .freeze_recent_rows(log_end_position, || state.take_checkpoint_meta());
        self.shared.space.maintenance_wakeup.notify_one();
        state.pending_checkpoint.is_some()
    }

    /// Starts a checkpoint that covers the whole log. If an earlier checkpoint is being written,
    /// waits for it first.
    pub(super) fn start_final_checkpoint(&self) {
        let started_at = Instant::now();
        while !self.try_start_checkpoint() && started_at.elapsed() < FINAL_CHECKPOINT_TIMEOUT {
            let mut state = self.shared.space.lock();
            if !self.can_checkpoint(&state) {
                return;
            }
            self.shared
                .space
                .space_ready
                .wait_for(&mut state, CHECKPOINT_POLL_INTERVAL);
        }
    }

    fn can_checkpoint(&self, state: &SpaceState<D::File>) -> bool {
        let is_in_service = !self.shared.health.is_poisoned() && !self.shared.index.is_broken();
        !state.is_stopping && !state.is_checkpoint_blocked && is_in_service
    }

    /// Waits until a durable checkpoint covers all segments before the one being written. Emptied
    /// segments can then be reused, so this also clears the disk-full flags. That makes the
    /// maintenance thread search for a free segment again.
    pub(super) fn checkpoint_and_wait(&self) {
        let active_segment_order = self.shared.space.lock().log_end_position().order;
        self.checkpoint_until(|state| state.checkpointed_order >= active_segment_order);
        self.shared.space.lock().clear_full_flags();
    }

    fn checkpoint_until_below_row_limit(&self) {
        self.checkpoint_until(|_| self.shared.index.recent_row_count() < ROWS_IN_MEMORY_MAX);
    }

    fn checkpoint_until(&self, is_done: impl Fn(&SpaceState<D::File>) -> bool) {
        loop {
            self.start_checkpoint();
            let mut state = self.shared.space.lock();
            if is_done(&state) || !self.can_checkpoint(&state) {
                return;
            }
            self.shared
                .space
                .space_ready
                .wait_for(&mut state, CHECKPOINT_POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{AlignedBuffer, FaultyDisk};
    use crate::store::open::{RecoveredState, recover_disk};
    use crate::store::progress::ScanProgress;
    use crate::store::queue::JobQueue;
    use crate::store::shared::{DiskHealth, SharedDiskState};
    use crate::store::superblock::{Superblock, create};
    use std::sync::Arc;
    use tenfour_types::{ClusterId, DiskId, NodeId};

    #[test]
    fn no_checkpoint_is_taken_after_failed_write() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let cluster_id = ClusterId([9; 16]);
        let disk_id = DiskId(7);
        let node_id = NodeId(3);
        let superblock = Superblock {
            cluster_id,
            disk_id,
            node_id,
            format_id: 5,
            segment_bytes: 1 << 20,
        };
        let superblock_file = create(&disk, superblock).unwrap();
        let recovery_result = recover_disk(
            &disk,
            &superblock,
            16 << 20,
            &ScanProgress::default(),
            usize::MAX,
        );
        let RecoveredState {
            index,
            space,
            torn_record_offsets,
        } = recovery_result.unwrap();
        let health = Arc::new(DiskHealth::new(
            disk_id,
            dir.path().to_owned(),
            Arc::new(|_| {}),
        ));
        let shared = Arc::new(SharedDiskState {
            disk,
            superblock_file,
            index,
            space,
            health,
            rebuild_progress: ScanProgress::default(),
        });
        let queue = Arc::new(JobQueue::new(1));
        let appender =
            Appender::<_, AlignedBuffer>::new(Arc::clone(&shared), queue, torn_record_offsets)
                .unwrap();
        shared.health.poison("writing records", &"no");
        appender.start_checkpoint();
        assert!(shared.space.lock().pending_checkpoint.is_none());
    }
}

//! When the new rows of the index are frozen, for maintenance to write, and when appending waits for that.

use super::Appender;
use crate::disk::Disk;
use crate::store::index::{ROWS_BEFORE_CHECKPOINT, ROWS_IN_MEMORY_MAX};
use crate::store::record::RecordMemory;
use crate::store::space::State;
use std::time::{Duration, Instant};

/// The log is checkpointed at least every so many segments.
const SEGMENTS_BEFORE_CHECKPOINT: u64 = 16;
/// While the appender waits for a checkpoint it asks for one again every so often: the one under way may be older.
const CHECKPOINT_POLL: Duration = Duration::from_millis(50);
/// A target that closes waits so long for a checkpoint under way. Without a last one, the next start only reads more.
const FINAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    pub(super) fn checkpoint_if_due(&self) {
        let rows = self.shared.index.recent_rows();
        let segments_behind = {
            let state = self.shared.space.lock();
            state.position().order.saturating_sub(state.checkpointed_order)
        };
        if rows < ROWS_BEFORE_CHECKPOINT && segments_behind < SEGMENTS_BEFORE_CHECKPOINT {
            return;
        }
        self.checkpoint();
        if rows >= ROWS_IN_MEMORY_MAX {
            self.wait_for_checkpoint();
        }
    }

    /// Freezes the new rows and leaves them to maintenance; nothing while an earlier checkpoint is still being written. Only the
    /// appender may do this, and only between groups: everything before the position is then in the index. Not so after a write that failed: what
    /// is left of its records has to be found, and erased, by the next start.
    pub(super) fn checkpoint(&self) {
        self.try_checkpoint();
    }

    /// The same; whether rows were frozen.
    fn try_checkpoint(&self) -> bool {
        if self.shared.health.is_poisoned() {
            return false;
        }
        let mut state = self.shared.space.lock();
        if state.checkpoint.is_some() {
            return false;
        }
        let position = state.position();
        state.checkpoint = self.shared.index.freeze(position, || state.checkpoint_meta());
        self.shared.space.work.notify_one();
        state.checkpoint.is_some()
    }

    /// Leaves one of the whole log, also where an earlier one is still being written.
    pub(super) fn final_checkpoint(&self) {
        let started = Instant::now();
        while !self.try_checkpoint() && started.elapsed() < FINAL_CHECKPOINT_TIMEOUT {
            let mut state = self.shared.space.lock();
            if !self.can_checkpoint(&state) {
                return;
            }
            self.shared.space.ready.wait_for(&mut state, CHECKPOINT_POLL);
        }
    }

    fn can_checkpoint(&self, state: &State<D::File>) -> bool {
        let is_in_service = !self.shared.health.is_poisoned() && !self.shared.index.is_broken();
        !state.stopping && !state.is_checkpoint_blocked && is_in_service
    }

    /// Waits until the log up to here is in the index for good, then lets maintenance look for space again.
    pub(super) fn checkpoint_now(&self) {
        let order = self.shared.space.lock().position().order;
        self.wait_until(|state| state.checkpointed_order >= order);
        self.shared.space.lock().clear_full();
    }

    fn wait_for_checkpoint(&self) {
        self.wait_until(|_| self.shared.index.recent_rows() < ROWS_IN_MEMORY_MAX);
    }

    fn wait_until(&self, done: impl Fn(&State<D::File>) -> bool) {
        loop {
            self.checkpoint();
            let mut state = self.shared.space.lock();
            if done(&state) || !self.can_checkpoint(&state) {
                return;
            }
            self.shared.space.ready.wait_for(&mut state, CHECKPOINT_POLL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{AlignedBuffer, FaultyDisk};
    use crate::store::open::{Recovered, recover};
    use crate::store::progress::Progress;
    use crate::store::queue::Queue;
    use crate::store::shared::{Health, Shared};
    use crate::store::superblock::{Superblock, create};
    use std::sync::Arc;
    use tenfour_types::{ClusterId, NodeId, TargetId};

    #[test]
    fn checkpoint_never_passes_failed_write() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let (cluster, target, node) = (ClusterId([9; 16]), TargetId(7), NodeId(3));
        let superblock = Superblock { cluster, target, node, generation: 5, segment_bytes: 1 << 20 };
        let held = create(&disk, superblock).unwrap();
        let recovered = recover(&disk, &superblock, 16 << 20, &Progress::default(), usize::MAX);
        let Recovered { index, space, torn } = recovered.unwrap();
        let health = Arc::new(Health::new(target, dir.path().to_owned(), Arc::new(|_| {})));
        let shared = Arc::new(Shared {
            disk,
            superblock_file: held,
            index,
            space,
            health,
            rebuild_progress: Progress::default(),
        });
        let queue = Arc::new(Queue::new(1));
        let appender = Appender::<_, AlignedBuffer>::new(Arc::clone(&shared), queue, torn).unwrap();
        shared.health.poison("writing records", &"no");
        appender.checkpoint();
        assert!(shared.space.lock().checkpoint.is_none());
    }
}

//! Compacts the keyspaces of a fjall LSM database, to reclaim the disk space of deleted rows.
//!
//! fjall records a deletion as a small tombstone. It merges the tombstone with its row only when an
//! LSM level grows too large. Splitting a metadata group deletes half of the group's rows, but the
//! tombstones take too little space to trigger a compaction. The files would never shrink, and
//! every listing would have to skip the deleted rows and their tombstones.
//!
//! This module therefore forces compaction in small steps. It runs fjall's own leveled strategy
//! with small level sizes.

use super::Space;
use fjall::compaction::Leveled;
use fjall::{AbstractTree, Database, Keyspace};
use std::sync::Arc;

/// A keyspace is compacted only if tombstones make up at least `1 / TOMBSTONE_RATIO_DIVISOR` of its
/// rows.
const TOMBSTONE_RATIO_DIVISOR: u64 = 8;
/// Maximum number of SSTables of one level that fjall merges at once.
const MERGE_SSTABLES_MAX: u64 = 50;
/// Ratio of each LSM level's target size to that of the level above it. The ratio is far below 1,
/// so that every level exceeds its target size and all data moves down to the bottom level.
const LEVEL_RATIO: f32 = 0.01;

/// Limits that decide when a keyspace is compacted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionThresholds {
    /// Number of tombstones that triggers a compaction. Tombstones that earlier compactions could
    /// not remove are not counted.
    pub(super) min_tombstones: u64,
    /// Maximum size of every LSM level except the bottom one. Also the target size of an SSTable.
    ///
    /// One merge processes up to [`MERGE_SSTABLES_MAX`] times this size, so a small value keeps
    /// merges short. During a long merge, flushed SSTables would pile up in level 0. Commits stall
    /// once that level has 20 SSTables.
    pub(super) level_bytes_max: u64,
    /// Current free disk space. A merge deletes its input only after it has written its output, so
    /// compaction is skipped if the output might not fit.
    pub(super) free_disk_bytes: u64,
}

impl CompactionThresholds {
    /// Returns the default thresholds for a disk with `free_disk_bytes` free.
    pub(crate) fn with_free_space(free_disk_bytes: u64) -> Self {
        Self {
            min_tombstones: 1_000_000,
            level_bytes_max: 8 << 20,
            free_disk_bytes,
        }
    }
}

#[derive(Default)]
pub(super) struct TombstoneCompactor {
    /// For each keyspace, the number of tombstones left when compaction last failed or made no
    /// progress.
    unremovable_tombstone_counts: [u64; Space::COUNT],
    /// Whether a merge has left obsolete files.
    has_obsolete_files: bool,
}

impl TombstoneCompactor {
    /// Returns whether any merge has left obsolete files since the last call, and resets the flag.
    /// The files can be deleted once no reader's snapshot uses them.
    pub(super) fn take_has_obsolete_files(&mut self) -> bool {
        std::mem::take(&mut self.has_obsolete_files)
    }

    /// Compacts part of a keyspace if it has many tombstones, and blocks until that is done.
    /// Returns whether anything was merged. If so, another call may merge more.
    pub(super) fn compact_step_if_needed(
        &mut self,
        database: &Database,
        space: Space,
        keyspace: &Keyspace,
        thresholds: &CompactionThresholds,
    ) -> fjall::Result<bool> {
        let tree = &keyspace.tree;
        let tombstone_count = keyspace.tree.tombstone_count();
        let Some(unremovable_count) = self.unremovable_tombstone_counts.get_mut(space as usize)
        else {
            return Ok(false);
        };
        *unremovable_count = tombstone_count.min(*unremovable_count);
        if tombstone_count < *unremovable_count + thresholds.min_tombstones
            || tombstone_count * TOMBSTONE_RATIO_DIVISOR < keyspace.approximate_len() as u64
        {
            return Ok(false);
        }
        if thresholds.free_disk_bytes
            < tree
                .disk_space()
                .min(MERGE_SSTABLES_MAX * thresholds.level_bytes_max)
        {
            return Ok(false);
        }
        let strategy = Leveled::default()
            .with_l0_threshold(1)
            .with_table_target_size(thresholds.level_bytes_max)
            .with_level_ratio_policy(vec![LEVEL_RATIO]);
        // Keep the row versions that readers' snapshots can still see.
        let gc_seqno = database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        let lsm_version_before = tree.current_version().id();
        let was_fjall_compacting = database.active_compactions() > 0;
        let result = tree.compact(Arc::new(strategy), gc_seqno);
        let has_merged = result.is_ok() && tree.current_version().id() != lsm_version_before;
        // Count the remaining tombstones as unremovable in two cases:
        // - The merge failed. A retry would fail again, and leave partial output until the next
        //   restart.
        // - Nothing was merged, although fjall was idle.
        //
        // If fjall was running its own compaction, it may have locked the SSTables, so a retry may
        // succeed.
        let overlapped_fjall_compaction = was_fjall_compacting || database.active_compactions() > 0;
        if result.is_err() || (!has_merged && !overlapped_fjall_compaction) {
            *unremovable_count = tombstone_count;
        }
        self.has_obsolete_files |= has_merged;
        result?;
        Ok(has_merged)
    }
}

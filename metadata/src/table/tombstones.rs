//! Compacts keyspaces to reclaim the disk space of deleted rows.
//!
//! fjall records a deletion as a small tombstone, and merges the tombstone with its row only when
//! an LSM level grows too large. Tombstones are so small that even deleting half of a large table
//! triggers no compaction. A metadata group split deletes that much. The table would never shrink,
//! and every listing would have to skip the deleted rows and their tombstones. This module forces
//! compaction incrementally, using fjall's own leveled strategy with small levels.

use super::Space;
use fjall::compaction::Leveled;
use fjall::{AbstractTree, Database, Keyspace};
use std::sync::Arc;

/// A keyspace is compacted only if tombstones make up at least `1 / TOMBSTONE_RATIO_DIVISOR` of its
/// rows.
const TOMBSTONE_RATIO_DIVISOR: u64 = 8;
/// Maximum number of a level's tables that fjall merges at once.
const MERGE_TABLES_MAX: u64 = 50;
/// Size ratio between LSM levels. The ratio is so small that all data moves down to the last level.
const LEVEL_RATIO: f32 = 0.01;

/// Limits that decide when a keyspace is compacted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionThresholds {
    /// Number of tombstones that triggers a compaction. Tombstones that earlier compactions could
    /// not remove are not counted.
    pub(super) min_tombstones: u64,
    /// Maximum size of each LSM level above the last. One merge processes up to
    /// [`MERGE_TABLES_MAX`] times this size, so a small value keeps merges short. During a long
    /// merge, flushed tables would pile up in the first level, and commits stall once that level
    /// has 20 tables.
    pub(super) level_bytes_max: u64,
    /// Free disk space. A merge temporarily needs space for both its input and its output.
    pub(super) free_bytes: u64,
}

impl CompactionThresholds {
    /// Returns the default thresholds for a disk with `free_bytes` free.
    pub(crate) fn with_free_space(free_bytes: u64) -> Self {
        Self {
            min_tombstones: 1_000_000,
            level_bytes_max: 8 << 20,
            free_bytes,
        }
    }
}

/// The state of tombstone compaction.
#[derive(Default)]
pub(super) struct TombstoneCompactor {
    /// For each keyspace, the tombstones left when compaction last made no progress.
    unremovable_tombstones: [u64; Space::COUNT],
    /// Whether a merge has left obsolete files.
    has_obsolete_files: bool,
}

impl TombstoneCompactor {
    /// Returns whether merges since the last call have left obsolete files, and resets the flag.
    /// The files can be deleted once the open views are dropped.
    pub(super) fn take_has_obsolete_files(&mut self) -> bool {
        std::mem::take(&mut self.has_obsolete_files)
    }

    /// Compacts part of a keyspace, if it has many tombstones. Returns whether anything was merged,
    /// in which case there may be more to do. Blocks during the merge.
    pub(super) fn compact(
        &mut self,
        database: &Database,
        space: Space,
        keyspace: &Keyspace,
        thresholds: &CompactionThresholds,
    ) -> fjall::Result<bool> {
        let (tree, tombstone_count) = (&keyspace.tree, keyspace.tree.tombstone_count());
        let Some(unremovable_tombstones) = self.unremovable_tombstones.get_mut(space as usize)
        else {
            return Ok(false);
        };
        *unremovable_tombstones = tombstone_count.min(*unremovable_tombstones);
        if tombstone_count < *unremovable_tombstones + thresholds.min_tombstones
            || tombstone_count * TOMBSTONE_RATIO_DIVISOR < keyspace.approximate_len() as u64
        {
            return Ok(false);
        }
        if thresholds.free_bytes
            < tree
                .disk_space()
                .min(MERGE_TABLES_MAX * thresholds.level_bytes_max)
        {
            return Ok(false);
        }
        let strategy = Leveled::default()
            .with_l0_threshold(1)
            .with_table_target_size(thresholds.level_bytes_max)
            .with_level_ratio_policy(vec![LEVEL_RATIO]);
        // Keep the rows that open views can still see.
        let gc_seqno = database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        let (old_version_id, was_busy) = (
            tree.current_version().id(),
            database.active_compactions() > 0,
        );
        let result = tree.compact(Arc::new(strategy), gc_seqno);
        let has_merged = result.is_ok() && tree.current_version().id() != old_version_id;
        // Give up on the remaining tombstones after an error, or if there was no progress. A retry
        // after an error would fail again, and leave its partial output on disk until the next
        // start. A lack of progress does not count while fjall's own compactions run, because they
        // lock the tables that they merge.
        let is_busy = was_busy || database.active_compactions() > 0;
        if result.is_err() || (!has_merged && !is_busy) {
            *unremovable_tombstones = tombstone_count;
        }
        self.has_obsolete_files |= has_merged;
        result?;
        Ok(has_merged)
    }
}

//! Rows that were removed, and still take their place on the disk.
//!
//! fjall notes a removal as a small row of its own, above the one that is gone, and merges the two when a level has grown too large. Where half of a large
//! table is removed, as after a split, the notes of it are too small for that: the table would never shrink, and every listing would pass over both. So it
//! is had to merge them, by its own strategy with small levels, a part of the table at a time.

use super::Space;
use fjall::compaction::Leveled;
use fjall::{AbstractTree, Database, Keyspace};
use std::sync::Arc;

/// Where removals are fewer than one in so many of a keyspace's rows, nothing is merged for them.
const TOMBSTONE_RATIO_DIVISOR: u64 = 8;
/// fjall merges no more tables of a level at once.
const MERGE_TABLES_MAX: u64 = 50;
/// Of the levels below the first: all that is there goes on to the last one.
const LEVEL_RATIO: f32 = 0.01;

/// When a keyspace is merged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionThresholds {
    /// With so many removals, or so many more than could not be merged before.
    pub(super) tombstones: u64,
    /// Levels above the last one get no larger than this, bytes. No more than [`MERGE_TABLES_MAX`] times as much is merged at once: meanwhile what is written
    /// out stays in the first level, and commits wait when that has 20 tables.
    pub(super) level_bytes: u64,
    /// What the disk has room for, bytes: what is merged stays beside the result for a while.
    pub(super) free_bytes: u64,
}

impl CompactionThresholds {
    /// In a replica whose disk has so much room.
    pub(crate) fn with_free_space(free_bytes: u64) -> Self {
        Self { tombstones: 1_000_000, level_bytes: 8 << 20, free_bytes }
    }
}

/// What was merged so far.
#[derive(Default)]
pub(super) struct TombstoneCompactor {
    /// For each keyspace the removals that were left when nothing more could be merged.
    remaining: [u64; Space::COUNT],
    /// There are files of which everything was merged.
    has_old_files: bool,
}

impl TombstoneCompactor {
    /// Whether there were files, since this was asked last, that nobody needs once the views are gone that are open now.
    pub(super) fn take_old_files(&mut self) -> bool {
        std::mem::take(&mut self.has_old_files)
    }

    /// Merges a part of a keyspace from which much was removed; whether there may be more to do. Blocks.
    pub(super) fn compact(
        &mut self,
        database: &Database,
        space: Space,
        keyspace: &Keyspace,
        thresholds: &CompactionThresholds,
    ) -> fjall::Result<bool> {
        let (tree, tombstones) = (&keyspace.tree, keyspace.tree.tombstone_count());
        let Some(remaining) = self.remaining.get_mut(space as usize) else { return Ok(false) };
        *remaining = tombstones.min(*remaining);
        if tombstones < *remaining + thresholds.tombstones
            || tombstones * TOMBSTONE_RATIO_DIVISOR < keyspace.approximate_len() as u64
        {
            return Ok(false);
        }
        if thresholds.free_bytes < tree.disk_space().min(MERGE_TABLES_MAX * thresholds.level_bytes) {
            return Ok(false);
        }
        let strategy = Leveled::default()
            .with_l0_threshold(1)
            .with_table_target_size(thresholds.level_bytes)
            .with_level_ratio_policy(vec![LEVEL_RATIO]);
        // Views that are open still see what was removed since.
        let gc_seqno = database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        let (before, was_busy) = (tree.current_version().id(), database.active_compactions() > 0);
        let merged = tree.compact(Arc::new(strategy), gc_seqno);
        let has_merged = merged.is_ok() && tree.current_version().id() != before;
        // What fjall merges itself just now is left alone: that says nothing of later. After an error it would fail again, and what was written until then stays
        // on the disk until the next start.
        let is_busy = was_busy || database.active_compactions() > 0;
        if merged.is_err() || (!has_merged && !is_busy) {
            *remaining = tombstones;
        }
        self.has_old_files |= has_merged;
        merged?;
        Ok(has_merged)
    }
}

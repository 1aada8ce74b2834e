//! Adds records to the shard index during a background index rebuild. This is called *backfill*.
//!
//! The rebuild scans the unindexed segments of the disk's log, and produces batches of records.
//! Only the appender thread may change the index, so the appender applies these batches between its
//! group commits.
//!
//! The *gap* is the range of the log that is not indexed yet. Invariant: a batch is applied only if
//! the gap has not changed since the batch was scanned.
//!
//! Comparing the gap's bounds is not enough. If the index is damaged during the scan, the rebuild
//! restarts, and the new gap may have the same bounds. The appender therefore also compares
//! `Index::rebuild_generation`, a counter that changes with every rebuild.

use super::Appender;
use crate::disk::Disk;
use crate::store::index::{IndexRow, UnindexedRange};
use crate::store::record::{RecordMemory, Tombstone};
use crate::store::redo::RedoChanges;
use crate::store::scan::ScannedRecord;
use crate::store::shared::SharedDiskState;
use crate::store::space::SpaceState;
use tenfour_types::shard_service::ShardError;

/// Records scanned from one segment, in log order.
pub(in crate::store) struct BackfillBatch {
    /// The index's gap when the records were scanned.
    pub(in crate::store) gap: UnindexedRange,
    /// `Index::rebuild_generation` when the records were scanned.
    pub(in crate::store) index_generation: u64,
    /// The gap that remains once the records are applied.
    pub(in crate::store) remaining_gap: Option<UnindexedRange>,
    pub(in crate::store) segment_number: u32,
    pub(in crate::store) records: Vec<ScannedRecord>,
}

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    /// Adds the batch to the index, and returns tombstones for the scanned records that are
    /// obsolete.
    ///
    /// A scanned record is obsolete if its shard was written again before the record was indexed.
    /// Without a tombstone, deleting the new copy and then rebuilding the index would resurrect the
    /// old copy.
    pub(super) fn apply_backfill(
        &self,
        batch: BackfillBatch,
    ) -> Result<Vec<Tombstone>, ShardError> {
        let BackfillBatch {
            gap,
            index_generation: rebuild_generation,
            remaining_gap,
            segment_number,
            records: scanned_records,
        } = batch;
        let SharedDiskState { index, space, .. } = &*self.shared;
        if space.lock().gap != Some(gap) || index.rebuild_generation() != rebuild_generation {
            return Err(ShardError::Overloaded);
        }
        let mut tombstones = Vec::new();
        for record in &scanned_records {
            // Compute the index changes before taking the lock, since their lookups may block on
            // index I/O.
            let index_changes = RedoChanges::new(index, segment_number, record)
                .map_err(|error| self.shared.handle_index_error(&error))?;
            let mut state = space.lock();
            if let Some((key, newest_row)) = index_changes.already_indexed_row
                && newest_row.sequence > record.sequence
                && was_written_after_gap(&state, &gap, &newest_row)
            {
                let segment_generation_id = state
                    .segments
                    .get(&segment_number)
                    .map_or(0, |segment| segment.header.generation_id);
                tombstones.push(Tombstone {
                    key,
                    segment_generation_id,
                    sequence: record.sequence,
                });
            }
            index_changes.apply(index, &mut state, segment_number);
        }
        space.lock().gap = remaining_gap;
        Ok(tombstones)
    }

    /// Starts a checkpoint if the rebuild has no unindexed records left. That checkpoint marks the
    /// index as complete.
    pub(super) fn checkpoint_if_backfilled(&self) {
        if self.shared.index.is_incomplete() && self.shared.space.lock().gap.is_none() {
            self.start_checkpoint();
        }
    }
}

/// Returns whether the record that `row` points to was written after the end of the gap. A
/// segment's `order` is its position in the log.
fn was_written_after_gap<F>(state: &SpaceState<F>, gap: &UnindexedRange, row: &IndexRow) -> bool {
    let segment_order = state
        .segments
        .get(&row.segment_number)
        .map_or(0, |segment| segment.header.order);
    (segment_order, row.offset) >= (gap.last_order, gap.end_offset)
}

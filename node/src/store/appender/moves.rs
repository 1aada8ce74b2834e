//! Moves records within a disk's log for compaction, so that their old segment can be reused.
//!
//! Invariant: a record's old copy is tombstoned only after the new copy is durable and indexed. A
//! crash in between leaves both copies. Recovery then keeps the one with the higher sequence
//! number.

use super::Appender;
use super::commit::{IndexUpdate, UnwrittenBatch, write_durably};
use crate::disk::{AlignedBuffer, Disk};
use crate::store::index::IndexRow;
use crate::store::record::{RecordMemory, Tombstone, VerifiedRecord};
use crate::store::space::AllocationPurpose;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use tenfour_types::invariant;
use tenfour_types::record::RecordStamp;
use tenfour_types::shard_service::ShardError;

/// A verified record that is to be moved, and the index row of its current location.
pub(in crate::store) struct RecordToMove {
    pub(in crate::store) row: IndexRow,
    pub(in crate::store) record: VerifiedRecord<AlignedBuffer>,
}

/// Records and tombstones to append to the log again. The records are written first.
#[derive(Default)]
pub(in crate::store) struct MoveBatch {
    /// A segment that must stop being the active one, so that records can be moved out of it.
    pub(in crate::store) segment_to_seal: Option<u32>,
    /// The records' total size must fit in one segment.
    pub(in crate::store) records: Vec<RecordToMove>,
    /// Two kinds of tombstones: new ones for the old copies of records that earlier batches moved,
    /// and existing ones in the old segment that are still needed.
    pub(in crate::store) tombstones: Vec<Tombstone>,
}

impl MoveBatch {
    pub(in crate::store) fn is_empty(&self) -> bool {
        self.segment_to_seal.is_none() && self.records.is_empty() && self.tombstones.is_empty()
    }
}

/// Sends the result of a move back to the compactor. A successful result holds the tombstones for
/// the moved records' old copies. The compactor submits those tombstones with a later batch.
pub(in crate::store) type MoveResultSender = SyncSender<Result<Vec<Tombstone>, ShardError>>;

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    pub(super) fn apply_move_batch(
        &mut self,
        move_batch: MoveBatch,
    ) -> Result<Vec<Tombstone>, ShardError> {
        // Do not compact during an index rebuild. The rebuild could scan an old copy after that
        // copy's tombstone was applied, and would then resurrect the copy.
        if self.shared.index.is_incomplete() {
            return Err(ShardError::Overloaded);
        }
        if let Some(segment_number) = move_batch.segment_to_seal
            && !self.shared.space.seal_segment(segment_number)
        {
            return Err(ShardError::DiskFull);
        }
        let old_copy_tombstones = self.move_records(move_batch.records)?;
        for tombstones in move_batch
            .tombstones
            .chunks(self.shared.space.tombstone_batch_size())
        {
            self.write_tombstones(tombstones, &[], AllocationPurpose::MovedTombstone)?;
        }
        Ok(old_copy_tombstones)
    }

    fn move_records(
        &mut self,
        requested_moves: Vec<RecordToMove>,
    ) -> Result<Vec<Tombstone>, ShardError> {
        let mut records_to_move = Vec::with_capacity(requested_moves.len());
        for record_to_move in requested_moves {
            // Skip records that were deleted or stored again since they were read.
            if self
                .shared
                .locate_if_present(&record_to_move.record.key())?
                == Some(record_to_move.row)
            {
                records_to_move.push(record_to_move);
            }
        }
        let total_bytes = records_to_move
            .iter()
            .map(|record_to_move| record_to_move.record.bytes().len() as u32)
            .sum();
        if records_to_move.is_empty() {
            return Ok(Vec::new());
        }
        let (batch, allocation) = self.allocate_log_space(
            UnwrittenBatch::new(),
            total_bytes,
            AllocationPurpose::MovedShard,
        );
        let (segment_number, mut offset, first_stamp) = allocation?;
        let position = batch.position.ok_or(ShardError::DiskOutOfService)?;
        let mut index_updates = Vec::with_capacity(records_to_move.len());
        for (sequence_number, record_to_move) in
            (first_stamp.sequence_number..).zip(&mut records_to_move)
        {
            let key = record_to_move.record.key();
            let record_bytes = record_to_move.record.bytes().len() as u32;
            if !record_to_move.record.write_stamp(RecordStamp {
                sequence_number,
                record_bytes,
                offset,
                ..first_stamp
            }) {
                return Err(ShardError::Malformed);
            }
            invariant!(
                segment_number != record_to_move.row.segment_number,
                "compaction must move a record out of its segment"
            );
            let row = IndexRow {
                segment_number,
                offset,
                sequence: sequence_number,
                ..record_to_move.row
            };
            index_updates.push(IndexUpdate {
                key,
                row,
                replaced_row: Some(record_to_move.row),
            });
            offset += record_bytes;
        }
        invariant!(
            offset - position.offset == total_bytes,
            "moved records must fill exactly the log space that was allocated for them"
        );
        self.next_sequence = first_stamp.sequence_number + index_updates.len() as u64;
        let record_buffers: Vec<&[u8]> = records_to_move
            .iter()
            .map(|record_to_move| record_to_move.record.bytes())
            .collect();
        write_durably(
            &mut self.engine,
            &self.shared,
            &position,
            &record_buffers,
            "moving records",
        )?;
        let old_rows: Vec<_> = records_to_move
            .iter()
            .map(|record_to_move| (record_to_move.record.key(), record_to_move.row))
            .collect();
        let old_copy_tombstones = self.build_tombstones(&old_rows);
        self.update_index(&index_updates);
        self.shared
            .space
            .compaction_moved_bytes
            .fetch_add(u64::from(total_bytes), Ordering::Relaxed);
        Ok(old_copy_tombstones)
    }
}

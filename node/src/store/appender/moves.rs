//! Relocates records within a disk, so that their old segment can be reused.
//!
//! Depending on the step, a crash leaves duplicate records, of which the higher sequence wins, or
//! old copies without a tombstone. Invariant: an old copy is tombstoned only after the new one is
//! durable and indexed.

use super::Appender;
use super::commit::{Batch, IndexUpdate, write_durably};
use crate::disk::{AlignedBuffer, Disk};
use crate::store::index::IndexRow;
use crate::store::record::{RecordMemory, Tombstone, VerifiedRecord};
use crate::store::space::AllocationPurpose;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use tenfour_types::record::Stamp;
use tenfour_types::shard_service::ShardError;

/// A verified record and its current location.
pub(in crate::store) struct MovedRecord {
    pub(in crate::store) row: IndexRow,
    pub(in crate::store) record: VerifiedRecord<AlignedBuffer>,
}

/// Records and tombstones to append again, in that order.
#[derive(Default)]
pub(in crate::store) struct MoveBatch {
    /// Their total size must fit in a segment.
    pub(in crate::store) records: Vec<MovedRecord>,
    /// Tombstones for copies whose replacements are durable, and tombstones that are being
    /// relocated.
    pub(in crate::store) tombstones: Vec<Tombstone>,
}

/// Delivers tombstones for the old copies of the moved records, to be written with a later batch.
pub(in crate::store) type MoveResultSender = SyncSender<Result<Vec<Tombstone>, ShardError>>;

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    pub(super) fn relocate(&mut self, moves: MoveBatch) -> Result<Vec<Tombstone>, ShardError> {
        // Backfill must not scan a copy after its tombstone was applied.
        if self.shared.index.is_partial() {
            return Err(ShardError::Overloaded);
        }
        let old_copies = self.move_records(moves.records)?;
        for entries in moves
            .tombstones
            .chunks(self.shared.space.tombstone_batch_size())
        {
            self.write_tombstones(entries, &[], AllocationPurpose::MovedTombstone)?;
        }
        Ok(old_copies)
    }

    fn move_records(&mut self, candidates: Vec<MovedRecord>) -> Result<Vec<Tombstone>, ShardError> {
        let mut records = Vec::with_capacity(candidates.len());
        for candidate in candidates {
            // Skip records that were deleted or stored again since they were read.
            if self.shared.find_copy(&candidate.record.key())? == Some(candidate.row) {
                records.push(candidate);
            }
        }
        let bytes = records
            .iter()
            .map(|candidate| candidate.record.bytes().len() as u32)
            .sum();
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let (batch, allocation) = self.allocate(Batch::new(), bytes, AllocationPurpose::Move);
        let (segment, mut offset, first_stamp) = allocation?;
        let position = batch.position.ok_or(ShardError::DiskOut)?;
        let mut updates = Vec::with_capacity(records.len());
        for (sequence, candidate) in (first_stamp.sequence..).zip(&mut records) {
            let (key, record_bytes) = (
                candidate.record.key(),
                candidate.record.bytes().len() as u32,
            );
            if !candidate.record.stamp(Stamp {
                sequence,
                record_bytes,
                offset,
                ..first_stamp
            }) {
                return Err(ShardError::Malformed);
            }
            let row = IndexRow {
                segment,
                offset,
                sequence,
                ..candidate.row
            };
            updates.push(IndexUpdate {
                key,
                row,
                replaced_row: Some(candidate.row),
            });
            offset += record_bytes;
        }
        self.next_sequence = first_stamp.sequence + updates.len() as u64;
        let parts: Vec<&[u8]> = records
            .iter()
            .map(|candidate| candidate.record.bytes())
            .collect();
        write_durably(
            &mut self.engine,
            &self.shared,
            &position,
            &parts,
            "moving records",
        )?;
        let old_rows: Vec<_> = records
            .iter()
            .map(|candidate| (candidate.record.key(), candidate.row))
            .collect();
        let old_copies = self.build_tombstones(&old_rows);
        self.update_index(&updates);
        self.shared
            .space
            .moved_bytes
            .fetch_add(u64::from(bytes), Ordering::Relaxed);
        Ok(old_copies)
    }
}

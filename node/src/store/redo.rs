//! Applies records from a disk's log to its shard index.
//!
//! A shard may be written more than once, and each of its records is a *copy*. A later copy
//! supersedes an earlier one. A tombstone removes only the copy that it identifies.
//!
//! Records are applied in write order. Invariant: reapplying a record is harmless as long as all
//! later records are reapplied too. Replay may therefore start anywhere before the first record
//! that the index lacks.

use super::index::{Index, IndexRow};
use super::record::ShardKey;
use super::scan::{RecordContent, ScannedRecord};
use super::space::SpaceState;
use std::collections::BTreeMap;

/// The index changes for one record.
#[derive(Default)]
pub(super) struct RedoChanges {
    /// The row to add for the record's shard. `None` if the index already has this copy or a later
    /// one.
    pub(super) added_row: Option<(ShardKey, IndexRow)>,
    /// The row of the older copy that the record supersedes.
    superseded_row: Option<IndexRow>,
    /// The shard's existing index row, if it points to this record or a later copy.
    pub(super) already_indexed_row: Option<(ShardKey, IndexRow)>,
    /// The rows of the copies that the record's tombstones delete.
    tombstoned_rows: BTreeMap<ShardKey, IndexRow>,
    /// For each tombstone in the record, the generation id of the segment that holds the deleted
    /// copy.
    tombstoned_generation_ids: Vec<u64>,
}

impl RedoChanges {
    pub(super) fn new(
        index: &Index,
        segment_number: u32,
        record: &ScannedRecord,
    ) -> Result<Self, fjall::Error> {
        let mut changes = Self::default();
        match &record.content {
            RecordContent::Shard(shard_header) => {
                let key = ShardKey::from(shard_header);
                let payload_bytes = shard_header.payload_bytes;
                let row = IndexRow {
                    segment_number,
                    offset: record.offset,
                    payload_bytes,
                    sequence: record.sequence,
                };
                match index.get(&key)? {
                    Some(indexed_row) if indexed_row.sequence >= row.sequence => {
                        changes.already_indexed_row = Some((key, indexed_row));
                    }
                    older_row => {
                        (changes.added_row, changes.superseded_row) = (Some((key, row)), older_row);
                    }
                }
            }
            RecordContent::Tombstones(tombstones) => {
                for tombstone in tombstones {
                    let row = index
                        .get(&tombstone.key)?
                        .filter(|row| row.sequence == tombstone.sequence);
                    changes
                        .tombstoned_rows
                        .extend(row.map(|row| (tombstone.key, row)));
                }
                changes.tombstoned_generation_ids.extend(
                    tombstones
                        .iter()
                        .map(|tombstone| tombstone.segment_generation_id),
                );
            }
            RecordContent::Torn(_) => {}
        }
        Ok(changes)
    }

    /// Applies the changes to the index, and to the segments' counts of live records and bytes.
    pub(super) fn apply<F>(self, index: &Index, state: &mut SpaceState<F>, segment_number: u32) {
        let Self {
            added_row,
            superseded_row,
            tombstoned_rows,
            tombstoned_generation_ids,
            ..
        } = self;
        superseded_row
            .iter()
            .chain(tombstoned_rows.values())
            .for_each(|row| state.update_live_stats(row, false));
        added_row
            .iter()
            .for_each(|(_, row)| state.update_live_stats(row, true));
        if !tombstoned_generation_ids.is_empty() {
            state.add_tombstone_refs(segment_number, tombstoned_generation_ids.into_iter());
        }
        let removals = tombstoned_rows.into_keys().map(|key| (key, None));
        index.apply_row_changes(removals.chain(added_row.map(|(key, row)| (key, Some(row)))));
    }
}

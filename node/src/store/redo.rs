//! Applies log records to the index: a later copy of a shard supersedes an earlier one, and a
//! tombstone removes the copy that it identifies.
//!
//! Records are applied in write order. Invariant: reapplying a record is harmless as long as all
//! later records are reapplied too, so replay may start anywhere before the first unindexed record.

use super::index::{Index, IndexRow};
use super::record::ShardKey;
use super::scan::{Entry, ScannedRecord};
use super::space::State;
use std::collections::BTreeMap;

/// The index changes for one record.
#[derive(Default)]
pub(super) struct RedoChanges {
    /// The record's copy, unless the index has a later one.
    pub(super) added_row: Option<(ShardKey, IndexRow)>,
    /// The older copy that it supersedes.
    replaced_row: Option<IndexRow>,
    /// The indexed copy, if it is this one or a later one.
    pub(super) newest_row: Option<(ShardKey, IndexRow)>,
    /// The copies that the record's tombstones delete.
    tombstoned_rows: BTreeMap<ShardKey, IndexRow>,
    /// The segment generations that its tombstones refer to.
    tombstoned_generations: Vec<u64>,
}

impl RedoChanges {
    pub(super) fn new(
        index: &Index,
        segment: u32,
        record: &ScannedRecord,
    ) -> Result<Self, fjall::Error> {
        let mut redo = Self::default();
        match &record.entry {
            Entry::Shard(shard) => {
                let (key, payload_bytes) = (ShardKey::from(shard), shard.payload_bytes);
                let row = IndexRow {
                    segment,
                    offset: record.offset,
                    payload_bytes,
                    sequence: record.sequence,
                };
                match index.get(&key)? {
                    Some(indexed_row) if indexed_row.sequence >= row.sequence => {
                        redo.newest_row = Some((key, indexed_row));
                    }
                    older_row => {
                        (redo.added_row, redo.replaced_row) = (Some((key, row)), older_row);
                    }
                }
            }
            Entry::Tombstones(entries) => {
                for entry in entries {
                    let row = index
                        .get(&entry.key)?
                        .filter(|row| row.sequence == entry.sequence);
                    redo.tombstoned_rows.extend(row.map(|row| (entry.key, row)));
                }
                redo.tombstoned_generations
                    .extend(entries.iter().map(|entry| entry.generation));
            }
            Entry::Torn(_) => {}
        }
        Ok(redo)
    }

    /// Applies the changes to the index and the segments' live counts.
    pub(super) fn apply<F>(self, index: &Index, state: &mut State<F>, segment: u32) {
        let Self {
            added_row: added,
            replaced_row: replaced,
            tombstoned_rows: tombstoned,
            tombstoned_generations,
            ..
        } = self;
        replaced
            .iter()
            .chain(tombstoned.values())
            .for_each(|row| state.update_live_stats(row, false));
        added
            .iter()
            .for_each(|(_, row)| state.update_live_stats(row, true));
        if !tombstoned_generations.is_empty() {
            state.add_tombstone_refs(segment, tombstoned_generations.into_iter());
        }
        let removals = tombstoned.into_keys().map(|key| (key, None));
        index.apply(removals.chain(added.map(|(key, row)| (key, Some(row)))));
    }
}

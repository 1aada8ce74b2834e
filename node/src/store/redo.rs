//! What a record of the log means to the index: a later copy of a shard takes the place of an earlier one, and a tombstone removes the copy that it names.
//!
//! Records are read in the order in which they were written. Invariant: to read one again changes nothing, as long as all that follow it are read again
//! too; so whoever reads may begin anywhere before the first that the index lacks.

use super::index::{Index, IndexRow};
use super::record::ShardKey;
use super::scan::{Entry, ScannedRecord};
use super::space::State;
use std::collections::BTreeMap;

/// What changes by a record.
#[derive(Default)]
pub(super) struct Redo {
    /// The copy that it is, if the index has no later one.
    pub(super) added: Option<(ShardKey, IndexRow)>,
    /// The copy that this one takes the place of.
    replaced: Option<IndexRow>,
    /// The later copy that the index has, or this very one.
    pub(super) newest: Option<(ShardKey, IndexRow)>,
    /// Copies that it buries.
    tombstoned: BTreeMap<ShardKey, IndexRow>,
    /// The lives of segments that its tombstones refer to.
    tombstoned_generations: Vec<u64>,
}

impl Redo {
    pub(super) fn new(index: &Index, segment: u32, found: &ScannedRecord) -> Result<Self, fjall::Error> {
        let mut redo = Self::default();
        match &found.entry {
            Entry::Shard(shard) => {
                let (key, payload_bytes) = (ShardKey::from(shard), shard.payload_bytes);
                let row = IndexRow { segment, offset: found.offset, payload_bytes, sequence: found.sequence };
                match index.get(&key)? {
                    Some(newest) if newest.sequence >= row.sequence => redo.newest = Some((key, newest)),
                    older => (redo.added, redo.replaced) = (Some((key, row)), older),
                }
            }
            Entry::Tombstones(entries) => {
                for entry in entries {
                    let row = index.get(&entry.key)?.filter(|row| row.sequence == entry.sequence);
                    redo.tombstoned.extend(row.map(|row| (entry.key, row)));
                }
                redo.tombstoned_generations.extend(entries.iter().map(|entry| entry.generation));
            }
            Entry::Torn(_) => {}
        }
        Ok(redo)
    }

    /// Notes it in the index, and in the counts that belong to it.
    pub(super) fn apply<F>(self, index: &Index, state: &mut State<F>, segment: u32) {
        let Self { added, replaced, tombstoned, tombstoned_generations, .. } = self;
        replaced.iter().chain(tombstoned.values()).for_each(|row| state.account(row, false));
        added.iter().for_each(|(_, row)| state.account(row, true));
        if !tombstoned_generations.is_empty() {
            state.add_tombstone_refs(segment, tombstoned_generations.into_iter());
        }
        let removed = tombstoned.into_keys().map(|key| (key, None));
        index.apply(removed.chain(added.map(|(key, row)| (key, Some(row)))));
    }
}

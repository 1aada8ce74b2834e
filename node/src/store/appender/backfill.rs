//! What was read of segments that the index lacks comes into it, between the groups: the appender alone changes the index.
//!
//! Invariant: the gap becomes smaller only by what was read for this very gap. An index that was damaged meanwhile lacks everything again, and that may be
//! the same gap by its numbers: so the index's generation is compared too.

use super::Appender;
use crate::disk::Disk;
use crate::store::index::{Gap, IndexRow};
use crate::store::record::{RecordMemory, Tombstone};
use crate::store::redo::Redo;
use crate::store::scan::ScannedRecord;
use crate::store::shared::Shared;
use crate::store::space::State;
use tenfour_types::shard_service::ShardError;

/// Records of one segment, in their order.
pub(in crate::store) struct BackfillBatch {
    /// What the index lacked when they were read.
    pub(in crate::store) gap: Gap,
    /// And its generation then.
    pub(in crate::store) generation: u64,
    /// What it lacks when it has them.
    pub(in crate::store) remaining_gap: Option<Gap>,
    /// The number of the segment.
    pub(in crate::store) segment: u32,
    pub(in crate::store) found: Vec<ScannedRecord>,
}

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    /// Notes what was read. Returns the copies of shards that were stored once more since, when nobody knew of them: they are to be buried, or a later
    /// rebuild would list them when the others are gone.
    pub(super) fn apply_backfill(&self, batch: BackfillBatch) -> Result<Vec<Tombstone>, ShardError> {
        let BackfillBatch { gap, generation, remaining_gap, segment, found } = batch;
        let Shared { index, space, .. } = &*self.shared;
        if space.lock().gap != Some(gap) || index.generation() != generation {
            return Err(ShardError::Overloaded);
        }
        let mut superseded = Vec::new();
        for found in &found {
            // Not under the lock: it may wait for the index's own files.
            let redo = Redo::new(index, segment, found).map_err(|error| self.shared.index_failed(&error))?;
            let mut state = space.lock();
            if let Some((key, newest)) = redo.newest
                && newest.sequence > found.sequence
                && was_written_since(&state, &gap, &newest)
            {
                let segment_generation =
                    state.segments.get(&segment).map_or(0, |segment| segment.header.generation);
                superseded.push(Tombstone { key, generation: segment_generation, sequence: found.sequence });
            }
            redo.apply(index, &mut state, segment);
        }
        space.lock().gap = remaining_gap;
        Ok(superseded)
    }

    /// Has the index say that it lacks nothing, as soon as that is so.
    pub(super) fn checkpoint_if_backfilled(&self) {
        if self.shared.index.is_partial() && self.shared.space.lock().gap.is_none() {
            self.checkpoint();
        }
    }
}

/// Whether a copy was written after the index began to lack others.
fn was_written_since<F>(state: &State<F>, gap: &Gap, copy: &IndexRow) -> bool {
    let order = state.segments.get(&copy.segment).map_or(0, |segment| segment.header.order);
    (order, copy.offset) >= (gap.to, gap.end)
}

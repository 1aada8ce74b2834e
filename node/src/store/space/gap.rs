//! Tracks the *gap*, which is the part of a disk's log that an online rebuild of the shard index
//! has not scanned yet. A segment's `order` is its position in the log.
//!
//! Invariant: a segment in the gap is not recycled until a checkpoint records that it is indexed.
//! An unscanned segment's live records are not counted, so the segment looks empty even if it is
//! not.

use super::{Segment, SpaceState};
use crate::store::index::UnindexedRange;
use crate::store::segment::SegmentHeader;
use tenfour_types::limits::SHARD_BYTES_MIN;
use tenfour_types::record::record_bytes;

/// Disk space per index row.
const INDEX_ROW_BYTES: u64 = 64;

impl<F> SpaceState<F> {
    /// Returns whether the segment with this `order` is unindexed, or would be after a crash.
    pub(in crate::store) fn is_unindexed(&self, order: u64) -> bool {
        [self.gap, self.checkpointed_gap]
            .iter()
            .flatten()
            .any(|gap| gap.contains(order))
    }

    /// Returns an upper bound on the disk space that the gap's index rows will need. Assumes that
    /// all records have the minimum size.
    pub(in crate::store) fn estimate_missing_index_bytes(&self, segment_bytes: u64) -> u64 {
        let unindexed_count = self
            .segments
            .values()
            .filter(|segment| self.is_unindexed(segment.header.order))
            .count();
        unindexed_count as u64
            * (segment_bytes / record_bytes(SHARD_BYTES_MIN) as u64)
            * INDEX_ROW_BYTES
    }

    /// Resets the accounting for a new, empty index: everything written so far becomes the gap.
    pub(in crate::store) fn mark_all_unindexed(&mut self) {
        self.gap = match &self.active_head {
            Some(_) => {
                let log_end = self.log_end_position();
                Some(UnindexedRange {
                    first_order: 0,
                    last_order: log_end.order,
                    end_offset: log_end.offset,
                })
            }
            None => {
                let headers = self.segments.values().map(|segment| segment.header);
                let newest_order = headers
                    .filter(|header| !self.is_active_or_next(header.number))
                    .map(|header| header.order)
                    .max();
                newest_order.map(|last_order| UnindexedRange {
                    first_order: 0,
                    last_order,
                    end_offset: u32::MAX,
                })
            }
        };
        self.segments
            .values_mut()
            .for_each(|segment| *segment = Segment::new(segment.header));
        self.live_records_and_bytes = (0, 0);
        self.segments_by_live_bytes = self.segments.keys().map(|number| (0, *number)).collect();
        self.dead_segments = self.segments.keys().copied().collect();
        self.dirty_segments = self.segments.keys().copied().collect();
        (self.pending_checkpoint, self.is_checkpoint_blocked) = (None, false);
        (self.checkpointed_order, self.checkpointed_gap) = (0, None);
    }

    /// Returns the gap and the headers of its segments, in write order.
    pub(in crate::store) fn unindexed_segments(
        &self,
    ) -> Option<(UnindexedRange, Vec<SegmentHeader>)> {
        let gap = self.gap?;
        let headers = self.segments.values().map(|segment| segment.header);
        let mut unindexed_headers: Vec<SegmentHeader> = headers
            .filter(|header| gap.contains(header.order))
            .collect();
        unindexed_headers.sort_unstable_by_key(|header| header.order);
        Some((gap, unindexed_headers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::index::IndexRow;
    use crate::store::segment::FIRST_RECORD_OFFSET;
    use crate::store::space::WriteHead;
    use std::collections::BTreeMap;
    use std::sync::Arc;

    #[test]
    fn unindexed_segment_is_never_recycled() {
        let mut state = SpaceState::<()>::new(BTreeMap::new(), 0);
        for segment_number in 0..6 {
            let order = u64::from(segment_number) + 1;
            let min_sequence = 0;
            let format_id = 0;
            let segment_bytes = 8 << 20;
            state.start_generation(SegmentHeader {
                generation_id: order,
                order,
                min_sequence,
                format_id,
                segment_bytes,
                number: segment_number,
            });
        }
        let end_offset = FIRST_RECORD_OFFSET + 4096;
        let limit_offset = 8 << 20;
        // Segment 4 is active. Segment 5 is preallocated and unused.
        state.active_head = Some(WriteHead {
            segment_number: 4,
            file: Arc::new(()),
            end_offset,
            ready_end_offset: limit_offset,
            limit_offset,
        });
        state.checkpointed_order = 5;
        assert_eq!(state.recyclable_segments(), [0, 1, 2, 3, 5]);
        let live_row = IndexRow {
            segment_number: 1,
            offset: FIRST_RECORD_OFFSET,
            payload_bytes: 64,
            sequence: 1,
        };
        state.update_live_stats(&live_row, true);
        state.mark_all_unindexed();
        assert_eq!(
            (state.live_records_and_bytes, state.recyclable_segments()),
            ((0, 0), vec![5])
        );
        assert_eq!(
            state.segments_by_live_bytes,
            (0..6).map(|number| (0, number)).collect()
        );
        let (gap, unindexed_headers) = state.unindexed_segments().unwrap();
        assert_eq!(
            (gap, unindexed_headers.len()),
            (
                UnindexedRange {
                    first_order: 0,
                    last_order: 5,
                    end_offset
                },
                5
            )
        );
        // Recycling depends on the gap saved in the checkpoint, not just on the part that is still
        // to be scanned.
        state.checkpointed_order = 5;
        state.checkpointed_gap = gap.remaining_after(1);
        state.gap = gap.remaining_after(4);
        assert_eq!(state.recyclable_segments(), [0, 5]);
        state.gap = None;
        state.checkpointed_gap = None;
        assert_eq!(state.recyclable_segments(), [0, 1, 2, 3, 5]);
    }
}

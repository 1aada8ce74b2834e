//! Counts free segments, and sizes the reserve of *spare* segments that only tombstones and
//! compaction may use.
//!
//! Invariant: even when shards and tombstones have used all the space allowed to them, a whole
//! segment remains for compaction to move records into.

use super::{AllocationPurpose, Space, State};

/// Sizes the reserve on small disks: one spare segment for every 8 segments. The smaller of this
/// size and the size from `SEGMENTS_PER_SPARE` applies.
const SPARE_THRESHOLD_SEGMENTS: u64 = 8;
/// Sizes the reserve on larger disks: two spare segments, plus one for every 512 segments. That is
/// enough to hold the tombstones for a tenth of the disk's shards, even if all shards have the
/// minimum size.
const SEGMENTS_PER_SPARE: u64 = 512;

impl<F> Space<F> {
    /// Returns the number of segments reserved for tombstones and compaction. A disk with fewer
    /// than 8 segments reserves none.
    pub(in crate::store) fn spare_segment_count(&self) -> u64 {
        let max_segments = self.segments_max();
        (max_segments / SPARE_THRESHOLD_SEGMENTS).min(2 + max_segments / SEGMENTS_PER_SPARE)
    }

    /// Returns the total space for shards, used or free. This is less than the configured capacity
    /// if the file system is short of space.
    pub(in crate::store) fn shard_capacity_bytes(&self) -> u64 {
        let state = self.lock();
        let existing_segments = (state.segments.len() - state.truncated_segments.len()) as u64;
        let creatable_segments = self
            .segments_max()
            .saturating_sub(existing_segments)
            .min(state.creatable_file_count);
        (existing_segments + creatable_segments).saturating_sub(self.spare_segment_count())
            * u64::from(self.segment_bytes)
    }

    /// Returns how many free segments an allocation with this purpose must leave. With two or more
    /// spares, tombstones leave the last spare to compaction. Otherwise tombstone records, which
    /// take a whole block each, could fill that spare, and no space could be reclaimed.
    pub(in crate::store) fn segments_to_leave_free(&self, purpose: AllocationPurpose) -> u64 {
        match purpose {
            AllocationPurpose::Shard => self.spare_segment_count(),
            AllocationPurpose::Tombstone => u64::from(self.spare_segment_count() > 1),
            AllocationPurpose::MovedShard | AllocationPurpose::MovedTombstone => 0,
        }
    }
}

impl<F> State<F> {
    /// Returns the number of segments that can still be started: recyclable ones, and new files
    /// that fit on the disk.
    pub(in crate::store) fn count_free_segments(&self, space: &Space<F>) -> u64 {
        self.count_free_segments_with(space, &self.recyclable_segments())
    }

    /// Like `count_free_segments`, but takes the list of recyclable segments instead of computing it.
    pub(in crate::store) fn count_free_segments_with(
        &self,
        space: &Space<F>,
        recyclable_segments: &[u32],
    ) -> u64 {
        let is_released = |number: &&u32| self.truncated_segments.contains(number);
        let released_count = recyclable_segments.iter().filter(is_released).count() as u64;
        let creatable_segments = space
            .segments_max()
            .saturating_sub(self.segments.len() as u64);
        recyclable_segments.len() as u64 - released_count
            + (creatable_segments + released_count).min(self.creatable_file_count)
    }

    /// Raises `free_segment_count` if more segments have become free. Only taking a segment lowers
    /// the count. Writes to the active segment therefore continue while the index temporarily uses
    /// extra disk space. Counting is slow with many segments, so it is skipped once all spares are
    /// free.
    pub(in crate::store) fn update_free_count(&mut self, space: &Space<F>) {
        if self.free_segment_count < space.spare_segment_count() {
            self.free_segment_count = self.free_segment_count.max(self.count_free_segments(space));
        }
    }
}

//! Counts free segments, and sizes the reserve of *spare* segments that only tombstones and
//! compaction may use.
//!
//! Invariant: shards and tombstones always leave one whole segment free, so that compaction has
//! somewhere to move records.

use super::{AllocationPurpose, SpaceAccounting, SpaceState};

/// A small disk reserves one spare segment for every this many segments, but never more than the
/// rule for large disks (`LARGE_DISK_SPARE_DIVISOR`) gives.
const SMALL_DISK_SPARE_DIVISOR: u64 = 8;
/// A large disk reserves two spare segments, plus one for every this many segments. This reserve
/// can hold the tombstones for a tenth of the disk's shards, even if all shards have the minimum
/// size.
const LARGE_DISK_SPARE_DIVISOR: u64 = 512;

impl<F> SpaceAccounting<F> {
    /// Returns the number of segments reserved for tombstones and compaction. A disk with fewer
    /// than 8 segments reserves none.
    pub(in crate::store) fn spare_segment_count(&self) -> u64 {
        let max_segments = self.segments_max();
        (max_segments / SMALL_DISK_SPARE_DIVISOR).min(2 + max_segments / LARGE_DISK_SPARE_DIVISOR)
    }

    /// Returns the total space for shards, used or free. This is less than the configured capacity
    /// if the file system is short of space.
    pub(in crate::store) fn shard_capacity_bytes(&self) -> u64 {
        let state = self.lock();
        let existing_segment_count = (state.segments.len() - state.truncated_segments.len()) as u64;
        let creatable_segment_count = self
            .segments_max()
            .saturating_sub(existing_segment_count)
            .min(state.creatable_segment_count);
        (existing_segment_count + creatable_segment_count)
            .saturating_sub(self.spare_segment_count())
            * u64::from(self.segment_bytes)
    }

    /// Returns how many segments must remain free after an allocation with this purpose.
    ///
    /// If there are at least two spare segments, tombstones must leave one of them to compaction.
    /// Each tombstone record takes a whole block, so tombstones could otherwise fill all spare
    /// segments. Compaction could then reclaim no space.
    pub(in crate::store) fn segments_to_leave_free(&self, purpose: AllocationPurpose) -> u64 {
        match purpose {
            AllocationPurpose::Shard => self.spare_segment_count(),
            AllocationPurpose::Tombstone => u64::from(self.spare_segment_count() > 1),
            AllocationPurpose::MovedShard | AllocationPurpose::MovedTombstone => 0,
        }
    }
}

impl<F> SpaceState<F> {
    /// Returns the number of free segments. These are the recyclable segments, plus the new files
    /// that fit on the disk.
    pub(in crate::store) fn count_free_segments(&self, space: &SpaceAccounting<F>) -> u64 {
        self.count_free_given_recyclable(space, &self.recyclable_segments())
    }

    /// Like `count_free_segments`, but takes the list of recyclable segments instead of computing
    /// it.
    pub(in crate::store) fn count_free_given_recyclable(
        &self,
        space: &SpaceAccounting<F>,
        recyclable_segments: &[u32],
    ) -> u64 {
        let is_truncated = |number: &&u32| self.truncated_segments.contains(number);
        let truncated_count = recyclable_segments.iter().filter(is_truncated).count() as u64;
        let new_segments_max = space
            .segments_max()
            .saturating_sub(self.segments.len() as u64);
        recyclable_segments.len() as u64 - truncated_count
            + (new_segments_max + truncated_count).min(self.creatable_segment_count)
    }

    /// Raises `free_segment_count` if more segments have become free.
    ///
    /// This never lowers the count, so that writes to the active segment continue while the index
    /// temporarily uses extra disk space. Counting is slow with many segments, so it is skipped if
    /// the count already covers all spare segments.
    pub(in crate::store) fn raise_free_segment_count(&mut self, space: &SpaceAccounting<F>) {
        if self.free_segment_count < space.spare_segment_count() {
            self.free_segment_count = self.free_segment_count.max(self.count_free_segments(space));
        }
    }
}

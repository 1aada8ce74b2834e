//! Counts free segments, and sizes the two sets of them that clients cannot fill. Only tombstones and
//! compaction may use the *spare* segments. The *reserve* is for the gateways' jobs that write
//! before they free space ([`ReserveAccess`]).
//!
//! Invariant: shards and tombstones always leave one whole segment free, so that compaction has
//! somewhere to move records.

use super::state::AppendLocation;
use super::{AllocationPurpose, SpaceAccounting, SpaceState};
use tenfour_types::flow::ReserveAccess;
use tenfour_types::record::RECORD_BYTES_MAX;

/// A small disk reserves one spare segment for every this many segments, but never more than the
/// rule for large disks (`LARGE_DISK_SPARE_DIVISOR`) gives.
const SMALL_DISK_SPARE_DIVISOR: u64 = 8;
/// A large disk reserves two spare segments, plus one for every this many segments. This reserve
/// can hold the tombstones for a tenth of the disk's shards, even if all shards have the minimum
/// size.
const LARGE_DISK_SPARE_DIVISOR: u64 = 512;
/// The reserve is four segments, plus one for every `LARGE_DISK_RESERVE_DIVISOR`, but at most one
/// for every `SMALL_DISK_RESERVE_DIVISOR`. It bounds what can be rewritten per round of garbage
/// collection.
const LARGE_DISK_RESERVE_DIVISOR: u64 = 128;
const SMALL_DISK_RESERVE_DIVISOR: u64 = 16;

impl<F> SpaceAccounting<F> {
    /// Returns the number of segments reserved for tombstones and compaction. A disk with fewer
    /// than 8 segments reserves none.
    fn spare_segment_count(&self) -> u64 {
        let max_segments = self.segments_max();
        (max_segments / SMALL_DISK_SPARE_DIVISOR).min(2 + max_segments / LARGE_DISK_SPARE_DIVISOR)
    }

    /// Returns the total space for clients' shards, used or free. This is less than the configured
    /// capacity if the file system is short of space.
    ///
    /// A disk that rejects shards has no capacity beyond its live records. The rest is garbage, or
    /// lies at the ends of segments.
    pub(in crate::store) fn shard_capacity_bytes(&self) -> u64 {
        let state = self.lock();
        if state.rejects_client_shards(self) {
            return state.live_records_and_bytes.1;
        }
        let reserved_count = state.segments_to_leave_free(self, AllocationPurpose::CLIENT_SHARD);
        let segment_count = state.attainable_segment_count(self);
        segment_count.saturating_sub(reserved_count) * u64::from(self.segment_bytes)
    }
}

impl<F> SpaceState<F> {
    /// Whether a client's shard of the maximum size would be rejected.
    pub(super) fn rejects_client_shards(&self, space: &SpaceAccounting<F>) -> bool {
        let purpose = AllocationPurpose::CLIENT_SHARD;
        let reserved_count = self.segments_to_leave_free(space, purpose);
        let location = self.append_location(RECORD_BYTES_MAX as u32, purpose, reserved_count);
        matches!(location, AppendLocation::Full)
    }

    /// Returns the number of segments that exist, or that fit on the disk.
    fn attainable_segment_count(&self, space: &SpaceAccounting<F>) -> u64 {
        let existing_count = (self.segments.len() - self.truncated_segments.len()) as u64;
        let missing_count = space.segments_max().saturating_sub(existing_count);
        existing_count + missing_count.min(self.creatable_segment_count)
    }

    fn reserve_segment_count(&self, space: &SpaceAccounting<F>) -> u64 {
        let count = self.attainable_segment_count(space);
        (count / SMALL_DISK_RESERVE_DIVISOR).min(4 + count / LARGE_DISK_RESERVE_DIVISOR)
    }

    /// Returns how many segments must remain free after an allocation with this purpose.
    ///
    /// If there are at least two spare segments, tombstones must leave one of them to compaction.
    /// Each tombstone record takes a whole block, so tombstones could otherwise fill all spare
    /// segments. Compaction could then reclaim no space.
    ///
    /// Writes that free space may also borrow some spares of a large disk. They then find space even
    /// if other files or an older release have taken the reserve.
    pub(in crate::store) fn segments_to_leave_free(
        &self,
        space: &SpaceAccounting<F>,
        purpose: AllocationPurpose,
    ) -> u64 {
        let spare_count = space.spare_segment_count();
        match purpose {
            AllocationPurpose::Shard(ReserveAccess::None) => {
                spare_count + self.reserve_segment_count(space)
            }
            AllocationPurpose::Shard(ReserveAccess::Half) => {
                spare_count + self.reserve_segment_count(space).div_ceil(2)
            }
            AllocationPurpose::Shard(ReserveAccess::All) => {
                spare_count - spare_count.saturating_sub(2) / 2
            }
            AllocationPurpose::Tombstone => u64::from(spare_count > 1),
            AllocationPurpose::MovedShard | AllocationPurpose::MovedTombstone => 0,
        }
    }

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
    /// the count already covers the spare segments and the reserve.
    pub(in crate::store) fn raise_free_segment_count(&mut self, space: &SpaceAccounting<F>) {
        if self.free_segment_count
            < self.segments_to_leave_free(space, AllocationPurpose::CLIENT_SHARD)
        {
            self.free_segment_count = self.free_segment_count.max(self.count_free_segments(space));
        }
    }
}

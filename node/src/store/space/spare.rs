//! Free segments, and the reserve for tombstones and compaction.
//!
//! Invariant: after shards and then tombstones have used all they may, a whole segment remains for
//! compaction to move records into.

use super::{Purpose, Space, State};

/// A disk with this many segments reserves one spare; with twice as many, two.
const SPARE_THRESHOLD_SEGMENTS: u64 = 8;
/// One more spare is reserved per this many segments. Those spares can hold the tombstones for a
/// tenth of the shards, even if all shards have the smallest size.
const SEGMENTS_PER_SPARE: u64 = 512;

impl<F> Space<F> {
    /// Returns the number of segments reserved for tombstones and compaction. Small disks reserve
    /// none.
    pub(in crate::store) fn spare_segments(&self) -> u64 {
        let segments = self.segments_max();
        (segments / SPARE_THRESHOLD_SEGMENTS).min(2 + segments / SEGMENTS_PER_SPARE)
    }

    /// Returns the total space for shards, including what they already use. It is less than the
    /// capacity if the disk is short of space.
    pub(in crate::store) fn bytes_for_shards(&self) -> u64 {
        let state = self.lock();
        let segments = state.segments.len() as u64;
        let files = self
            .segments_max()
            .saturating_sub(segments)
            .min(state.files_left);
        (segments + files).saturating_sub(self.spare_segments()) * u64::from(self.segment_bytes)
    }

    /// Returns how many other segments must be free for an allocation. With two or more spares,
    /// tombstones leave the last one to compaction; otherwise they could fill it, at a block each,
    /// and no space could be reclaimed.
    pub(in crate::store) fn reserved_segments(&self, purpose: Purpose) -> u64 {
        match purpose {
            Purpose::Shard => self.spare_segments(),
            Purpose::Tombstone => u64::from(self.spare_segments() > 1),
            Purpose::Move | Purpose::MovedTombstone => 0,
        }
    }
}

impl<F> State<F> {
    /// Returns the number of segments available for a new generation: recyclable ones, and new
    /// files that fit on the disk.
    pub(in crate::store) fn free_segments(&self, space: &Space<F>) -> u64 {
        self.free_segments_given(space, &self.recyclable())
    }

    /// Like `free_segments`, with the recyclable segments already known.
    pub(in crate::store) fn free_segments_given(
        &self,
        space: &Space<F>,
        recyclable: &[u32],
    ) -> u64 {
        let files = space
            .segments_max()
            .saturating_sub(self.segments.len() as u64);
        recyclable.len() as u64 + files.min(self.files_left)
    }

    /// Raises `free_segment_count` if more segments have become free. The count drops only when a
    /// segment is taken, so the index's temporary use of space does not affect the active segment.
    /// Counting is slow with many segments, and is skipped once all spares are free.
    pub(in crate::store) fn update_free(&mut self, space: &Space<F>) {
        if self.free < space.spare_segments() {
            self.free = self.free.max(self.free_segments(space));
        }
    }
}

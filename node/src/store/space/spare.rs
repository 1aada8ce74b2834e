//! Segments that are free, and who may take the last ones.
//!
//! Invariant: when shards, and then tombstones, have taken all that they may, a whole segment is left to move records into, so that space
//! can be made.

use super::{Purpose, Space, State};

/// A target of so many segments keeps one of them from shards, one of twice as many two.
const SPARE_THRESHOLD_SEGMENTS: u64 = 8;
/// And one more of so many: the tombstones of a tenth of its shards, the smallest ones, take less.
const SEGMENTS_PER_SPARE: u64 = 512;

impl<F> Space<F> {
    /// Segments that shards may not take, so that there is room for tombstones and to move records into; none on a small target, which
    /// would miss it.
    pub(in crate::store) fn spare_segments(&self) -> u64 {
        let segments = self.segments_max();
        (segments / SPARE_THRESHOLD_SEGMENTS).min(2 + segments / SEGMENTS_PER_SPARE)
    }

    /// Bytes that shards may take in all, with those that they take now: less than the capacity where the disk has no room for it.
    pub(in crate::store) fn bytes_for_shards(&self) -> u64 {
        let state = self.lock();
        let segments = state.segments.len() as u64;
        let files = self.segments_max().saturating_sub(segments).min(state.files_left);
        (segments + files).saturating_sub(self.spare_segments()) * u64::from(self.segment_bytes)
    }

    /// How many segments have to be free beside the one that a record goes to. Tombstones leave the last one to what is moved, where
    /// there are two: else they would fill it, each of them a block, and nothing could be moved any more to make space.
    pub(in crate::store) fn reserved_segments(&self, purpose: Purpose) -> u64 {
        match purpose {
            Purpose::Shard => self.spare_segments(),
            Purpose::Tombstone => u64::from(self.spare_segments() > 1),
            Purpose::Move | Purpose::MovedTombstone => 0,
        }
    }
}

impl<F> State<F> {
    /// Segments that can begin a life now: those that are done with, and files that are not there yet and have room.
    pub(in crate::store) fn free_segments(&self, space: &Space<F>) -> u64 {
        self.free_segments_given(space, &self.recyclable())
    }

    /// The same for who has looked already which can be recycled.
    pub(in crate::store) fn free_segments_given(&self, space: &Space<F>, recyclable: &[u32]) -> u64 {
        let files = space.segments_max().saturating_sub(self.segments.len() as u64);
        recyclable.len() as u64 + files.min(self.files_left)
    }

    /// Notes it when more are free than were. Fewer are when one is taken; that the index needs room for a moment takes nothing from a
    /// segment that is in use. Nobody asks for more than the spare ones, and to count takes long where there are many.
    pub(in crate::store) fn update_free(&mut self, space: &Space<F>) {
        if self.free < space.spare_segments() {
            self.free = self.free.max(self.free_segments(space));
        }
    }
}

//! Divides a buffer into disjoint parts, so that a different peer can be granted access to each
//! part.

use super::buffer::Buffer;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// A buffer from which ranges (parts) can be taken as separate buffers. Each part keeps the whole
/// buffer's memory alive.
///
/// Granting a peer access to a part does not count as a transfer in [`super::AdoptedMemoryStats`].
/// Parts are granted in place of an earlier grant of the whole buffer, and that grant has already
/// been counted.
pub struct BufferParts {
    /// Keeps the memory alive. Its bytes are never accessed through this field, because the parts
    /// own them.
    whole_buffer: Arc<Buffer>,
    /// Maps the start offset of each part that has been taken to its end offset.
    taken_ranges: BTreeMap<usize, usize>,
}

impl BufferParts {
    pub fn new(whole_buffer: Buffer) -> Self {
        Self {
            whole_buffer: Arc::new(whole_buffer),
            taken_ranges: BTreeMap::new(),
        }
    }

    /// Returns the part at `range`, or `None` if the range is empty, out of bounds, or overlaps a
    /// part that was taken before.
    pub fn take(&mut self, range: Range<usize>) -> Option<Buffer> {
        let preceding_part = self.taken_ranges.range(..range.end).next_back();
        if range.is_empty() || preceding_part.is_some_and(|(_, end)| *end > range.start) {
            return None;
        }
        let part = Buffer::from_part(self.whole_buffer.clone(), range.clone())?;
        self.taken_ranges.insert(range.start, range.end);
        Some(part)
    }

    /// Returns the whole buffer, or `None` if a part is still in use. In that case, the memory is
    /// released when the last part is dropped.
    pub fn join(self) -> Option<Buffer> {
        Arc::into_inner(self.whole_buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Pool;

    #[test]
    fn parts_are_disjoint_and_write_through_to_the_whole_buffer() {
        let pool = Pool::create("parts", 4096).unwrap();
        let mut parts = BufferParts::new(pool.try_lease(10).unwrap());
        parts.take(4..8).unwrap().fill(2);
        for rejected_range in [3..5, 7..9, 0..10, 5..6, 8..8, 8..11] {
            assert!(parts.take(rejected_range).is_none());
        }
        parts.take(0..4).unwrap().fill(1);
        parts.take(8..10).unwrap().fill(3);
        assert_eq!(*parts.join().unwrap(), [1, 1, 1, 1, 2, 2, 2, 2, 3, 3]);
    }

    #[test]
    fn memory_is_released_only_with_the_last_part() {
        let pool = Pool::create("parts", 4096).unwrap();
        let mut parts = BufferParts::new(pool.try_lease(10).unwrap());
        let part = parts.take(0..1).unwrap();
        assert!(parts.join().is_none());
        assert!(pool.free_bytes() < pool.capacity_bytes());
        drop(part);
        assert_eq!(pool.free_bytes(), pool.capacity_bytes());
    }
}

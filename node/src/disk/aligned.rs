//! A block-aligned heap buffer, for the node's own small reads and for writing zeroes to files.
//! Shard data uses RDMA-registered memory instead.

use super::BLOCK_BYTES;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

/// Zeroed memory, aligned for `O_DIRECT`.
pub struct AlignedBuffer {
    start: NonNull<u8>,
    layout: Layout,
}

impl AlignedBuffer {
    /// Allocates a zeroed buffer. Its length is `bytes` rounded up to a multiple of `BLOCK_BYTES`,
    /// and at least one block.
    ///
    /// # Panics
    /// If `bytes` exceeds the address space.
    pub fn zeroed(bytes: usize) -> Self {
        let bytes = bytes.max(1).next_multiple_of(BLOCK_BYTES);
        #[allow(clippy::expect_used)]
        let layout =
            Layout::from_size_align(bytes, BLOCK_BYTES).expect("the length fits the address space");
        // SAFETY: the layout's size is at least one block, never zero.
        let start = unsafe { alloc_zeroed(layout) };
        let Some(start) = NonNull::new(start) else {
            handle_alloc_error(layout)
        };
        Self { start, layout }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: `start` points to this buffer's own zero-initialised allocation of
        // `layout.size()` bytes, and the slice borrows `self`.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.layout.size()) }
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for `deref`, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.layout.size()) }
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        // SAFETY: allocated in `zeroed` with this layout, and freed only once.
        unsafe { dealloc(self.start.as_ptr(), self.layout) };
    }
}

// SAFETY: this value owns the allocation exclusively, with no thread affinity and no interior
// mutability.
unsafe impl Send for AlignedBuffer {}
// SAFETY: as above: shared access only reads.
unsafe impl Sync for AlignedBuffer {}

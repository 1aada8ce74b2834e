//! Anonymous memory for benchmark data. It is backed by huge pages if they are available, so that
//! TLB misses do not distort the measurements.

use std::io;
use std::ops::{Deref, DerefMut};
use std::ptr;

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A private anonymous mapping.
#[derive(Debug)]
pub(crate) struct HugePageBuffer {
    mapping: *mut u8,
    mapping_bytes: usize,
    /// Offset of the first 2 MiB boundary in the mapping. The usable bytes start there.
    start_offset: usize,
    usable_bytes: usize,
}

impl HugePageBuffer {
    /// Maps `usable_bytes` of zeroed memory, aligned to 2 MiB.
    pub(crate) fn new(usable_bytes: usize) -> io::Result<Self> {
        let mapping_bytes = usable_bytes.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES;
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the operating system chooses the address, so the new mapping replaces no existing
        // one.
        let mapping = unsafe {
            mmap_anonymous(
                ptr::null_mut(),
                mapping_bytes,
                protection,
                MapFlags::PRIVATE,
            )
        }?;
        // SAFETY: the range is exactly the mapping. An error is ignored, because huge pages affect
        // only performance.
        let _ = unsafe { madvise(mapping, mapping_bytes, Advice::LinuxHugepage) };
        let mapping = mapping.cast::<u8>();
        Ok(Self {
            mapping,
            mapping_bytes,
            start_offset: mapping.align_offset(HUGE_PAGE_BYTES),
            usable_bytes,
        })
    }
}

impl Deref for HugePageBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the slice lies within the mapping, which lives as long as `self` and is
        // initialised with zeros.
        unsafe {
            std::slice::from_raw_parts(self.mapping.add(self.start_offset), self.usable_bytes)
        }
    }
}

impl DerefMut for HugePageBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: the slice is valid for the same reasons as in `deref`, and `self` is borrowed
        // exclusively.
        unsafe {
            std::slice::from_raw_parts_mut(self.mapping.add(self.start_offset), self.usable_bytes)
        }
    }
}

impl Drop for HugePageBuffer {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and no borrow of it outlives `self`.
        let _ = unsafe { munmap(self.mapping.cast(), self.mapping_bytes) };
    }
}

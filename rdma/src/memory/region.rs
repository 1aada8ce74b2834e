//! Buffers in *adopted* memory: externally owned memory that the connections of an RDMA `Domain`
//! use in place ([`super::host`]).
#![allow(unsafe_code)] // `buffer` and `frozen` are unsafe: only callers can rule out aliasing.

use super::buffer::{Buffer, Frozen, Keepalive};
use super::counters::AdoptedMemoryStats;
use super::host::{AdoptedMemory, HostMemory};
use super::pool::Pool;
use std::fmt;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;

/// Externally owned memory ([`HostMemory`]) that a domain can use in place; see [`Pool::adopt`].
/// Clones share the memory.
#[derive(Clone)]
pub struct HostRegion {
    memory: Arc<AdoptedMemory>,
    keepalive: Option<Keepalive>,
}

impl Pool {
    /// Makes externally owned memory usable by the connections that share this pool. The memory is
    /// registered with the RDMA device on first use.
    pub fn adopt(&self, memory: impl HostMemory) -> HostRegion {
        HostRegion {
            memory: AdoptedMemory::new(self.page_pool().clone(), memory),
            keepalive: None,
        }
    }

    /// Wraps a heap allocation in a buffer. When the buffer's last owner is dropped, the allocation
    /// is freed instead of being added to the pool.
    pub fn adopt_bytes(&self, bytes: Box<[u8]>) -> Buffer {
        let len = bytes.len();
        let region = self.adopt(RawBox::new(bytes));
        // `from_adopted_memory` requires exclusive access to the bytes. That holds here, because
        // the box owned them exclusively and this is the region's only buffer.
        Buffer::from_adopted_memory(region.memory, 0, len, true, None)
    }

    /// Returns the counters for externally owned memory.
    pub fn adopted_memory_stats(&self) -> AdoptedMemoryStats {
        self.page_pool().adopted_memory_counters.snapshot()
    }
}

impl HostRegion {
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns whether writable buffers can be created from the region.
    pub fn is_writable(&self) -> bool {
        self.memory.is_writable()
    }

    /// Returns the region's start address.
    pub fn start(&self) -> NonNull<u8> {
        self.memory.start()
    }

    /// Returns a new handle to the same memory that also owns `keepalive`. That value is dropped
    /// once the new handle and the buffers created from it are gone.
    pub fn with_keepalive(&self, keepalive: impl Send + Sync + 'static) -> Self {
        Self {
            memory: self.memory.clone(),
            keepalive: Some(Arc::new(keepalive)),
        }
    }

    /// Returns whether the memory is still used by a clone, a buffer or an operation, or is granted
    /// to a peer.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.memory) > 1
    }

    /// Returns a writable buffer for `range`, or `None` if the range is out of bounds or the memory
    /// is read-only.
    ///
    /// # Safety
    ///
    /// Nothing else may access these bytes until the buffer, and everything made from it, is
    /// dropped.
    ///
    /// If application code outside the caller's control breaks this rule, the bytes have
    /// unspecified values. This crate's memory management never depends on those values.
    pub unsafe fn buffer(&self, range: Range<usize>) -> Option<Buffer> {
        let bytes = self
            .len_if_in_bounds(&range)
            .filter(|_| self.memory.is_writable())?;
        Some(Buffer::from_adopted_memory(
            self.memory.clone(),
            range.start,
            bytes,
            true,
            self.keepalive.clone(),
        ))
    }

    /// Returns a read-only view of `range`, or `None` if it is out of bounds.
    ///
    /// # Safety
    ///
    /// As for [`HostRegion::buffer`]: nothing may write to these bytes until the view and all its
    /// clones are dropped.
    pub unsafe fn frozen(&self, range: Range<usize>) -> Option<Frozen> {
        let bytes = self.len_if_in_bounds(&range)?;
        Some(
            Buffer::from_adopted_memory(
                self.memory.clone(),
                range.start,
                bytes,
                false,
                self.keepalive.clone(),
            )
            .freeze(),
        )
    }

    fn len_if_in_bounds(&self, range: &Range<usize>) -> Option<usize> {
        range
            .end
            .checked_sub(range.start)
            .filter(|_| range.end <= self.memory.bytes())
    }
}

impl fmt::Debug for HostRegion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "HostRegion({} bytes)", self.memory.bytes())
    }
}

/// Owns the allocation of a `Box` through a raw pointer, and frees it on drop.
pub(super) struct RawBox(NonNull<[u8]>);

impl RawBox {
    pub(super) fn new(bytes: Box<[u8]>) -> Self {
        Self(NonNull::from(Box::leak(bytes)))
    }
}

// SAFETY: a `RawBox` owns its bytes, as the box did.
unsafe impl Send for RawBox {}
// SAFETY: as above; a shared reference exposes only the address.
unsafe impl Sync for RawBox {}

// SAFETY: the bytes come from a box, so they are initialised and writable, and they stay allocated
// until the `RawBox` is dropped.
unsafe impl HostMemory for RawBox {
    fn start(&self) -> NonNull<u8> {
        self.0.cast()
    }

    fn bytes(&self) -> usize {
        self.0.len()
    }

    fn is_writable(&self) -> bool {
        true
    }
}

impl Drop for RawBox {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `Box::leak`, and is freed only here.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// Host memory that sets a flag when it is dropped.
    struct DropTrackedMemory {
        allocation: RawBox,
        is_writable: bool,
        is_dropped: Arc<AtomicBool>,
    }

    // SAFETY: as for `RawBox`.
    unsafe impl HostMemory for DropTrackedMemory {
        fn start(&self) -> NonNull<u8> {
            self.allocation.start()
        }

        fn bytes(&self) -> usize {
            self.allocation.bytes()
        }

        fn is_writable(&self) -> bool {
            self.is_writable
        }
    }

    impl Drop for DropTrackedMemory {
        fn drop(&mut self) {
            self.is_dropped.store(true, Ordering::Release);
        }
    }

    fn drop_tracked_memory(is_writable: bool) -> (DropTrackedMemory, Arc<AtomicBool>) {
        let is_dropped = Arc::new(AtomicBool::new(false));
        let allocation = RawBox(NonNull::from(Box::leak(vec![3u8; 100].into_boxed_slice())));
        (
            DropTrackedMemory {
                allocation,
                is_writable,
                is_dropped: is_dropped.clone(),
            },
            is_dropped,
        )
    }

    #[test]
    fn owner_is_dropped_with_last_buffer() {
        let pool = Pool::create("test", 4096).unwrap();
        let (memory, is_dropped) = drop_tracked_memory(true);
        let region = pool.adopt(memory);
        // SAFETY: nothing else accesses the memory.
        let mut buffer = unsafe { region.buffer(10..30) }.unwrap();
        assert!(region.is_in_use() && pool.adopted_memory_stats().adopted_bytes == 100);
        drop(region);
        buffer.fill(7);
        let frozen = buffer.freeze();
        let slice = frozen.slice(5..20).unwrap();
        drop(frozen);
        assert_eq!(&slice[..], &[7; 15]);
        assert!(!is_dropped.load(Ordering::Acquire));
        let buffer = slice.try_unfreeze().unwrap();
        assert_eq!(buffer.len(), 20);
        drop(buffer);
        assert!(
            is_dropped.load(Ordering::Acquire) && pool.adopted_memory_stats().adopted_bytes == 0
        );
        assert_eq!(pool.free_bytes(), pool.capacity_bytes());
    }

    #[test]
    fn keepalive_is_dropped_with_last_buffer_of_its_handle() {
        let pool = Pool::create("test", 4096).unwrap();
        let region = pool.adopt(drop_tracked_memory(true).0);
        let keepalive = Arc::new(());
        let region_with_keepalive = region.with_keepalive(keepalive.clone());
        // SAFETY: nothing else accesses the memory.
        let (buffer, other_buffer) = unsafe {
            (
                region_with_keepalive.buffer(0..10).unwrap(),
                region.buffer(10..20).unwrap(),
            )
        };
        drop(region_with_keepalive);
        let slice = buffer.freeze().slice(2..4).unwrap();
        assert_eq!(Arc::strong_count(&keepalive), 2);
        drop(slice);
        assert_eq!(
            Arc::strong_count(&keepalive),
            1,
            "a buffer from another handle must not hold the keepalive"
        );
        drop(other_buffer);
    }

    #[test]
    fn read_only_memory_cannot_be_written() {
        let pool = Pool::create("test", 4096).unwrap();
        let (memory, _) = drop_tracked_memory(false);
        let region = pool.adopt(memory);
        // SAFETY: nothing else accesses the memory.
        unsafe {
            assert!(region.buffer(0..1).is_none());
            assert!(
                region.frozen(90..101).is_none()
                    && region
                        .frozen(std::ops::Range { start: 9, end: 8 })
                        .is_none()
            );
            let frozen = region.frozen(0..100).unwrap();
            assert_eq!(&frozen[..], &[3; 100]);
            assert!(frozen.try_unfreeze().is_err());
        }
    }

    #[test]
    fn boxed_bytes_become_adopted_buffer() {
        let pool = Pool::create("test", 4096).unwrap();
        let other_pool = Pool::create("other", 4096).unwrap();
        let buffer = pool.adopt_bytes(Box::from(*b"hello"));
        assert_eq!(&buffer[..], b"hello");
        assert!(pool.owns_buffer(&buffer) && !other_pool.owns_buffer(&buffer));
        assert!(pool.adopt_bytes(Box::default()).is_empty());
    }
}

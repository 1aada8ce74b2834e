//! Externally owned memory that a domain's connections use directly, such as the buffers of a
//! training job.
//!
//! The domain *adopts* such memory: it uses the memory in place, and never copies it into the pool.
//! A [`HostRegion`](super::HostRegion) hands out the same [`Buffer`](super::Buffer)s and
//! [`Frozen`](super::Frozen)s as the pool does. They can be granted and posted like pool memory,
//! with one exception:
//!
//! | | `shm` | `tcp` | `verbs` |
//! |---|---|---|---|
//! | granted for writing, target of a READ | yes | yes | yes |
//! | granted for reading, source of a WRITE | no: a peer maps the pool and nothing else | yes | yes |
//!
//! Adopted memory is registered with an RDMA device once, on first use, in the pool's protection
//! domain and without remote access rights. As with the pool, a peer can access the memory only
//! through a grant, which covers an exact range, one access right and one connection.
//!
//! Invariant: the memory's owner (a [`HostMemory`] value) is dropped only after the last buffer,
//! operation, grant, memory window and registration that uses the memory. A dropped future or a
//! caller's timeout therefore never frees memory during a transfer.
#![allow(unsafe_code)] // This module describes memory by pointer and length.

use super::counters::AdoptedMemoryCounters;
use super::pages::PagePool;
#[cfg(feature = "verbs")]
use parking_lot::Mutex;
use std::any::Any;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::Arc;
#[cfg(feature = "verbs")]
use std::time::Instant;

/// Base address of adopted memory in the address space that peers see. It lies beyond any pool, and
/// is not a real address. All adopted regions share this base, because the rkey of a grant
/// identifies the region.
const ADOPTED_MEMORY_BASE: usize = 1 << 45;
/// The address that peers see equals the real address modulo this size. RDMA devices require both
/// addresses to have the same offset within a page, and the page may be a huge page.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The owner of a range of memory outside the pool. A domain may use that memory until the owner is
/// dropped.
///
/// Dropping the owner releases the memory. The drop must not block, because it may run on any
/// thread, while a transfer completes.
///
/// # Safety
///
/// - `bytes` bytes from `start` must be mapped and initialised until the owner is dropped, and
///   writable if `is_writable` returns true. All three methods must always return the same values.
pub unsafe trait HostMemory: Send + Sync + 'static {
    /// Returns the address of the first byte.
    fn start(&self) -> NonNull<u8>;
    fn bytes(&self) -> usize;
    /// Returns whether the memory is writable.
    fn is_writable(&self) -> bool;
}

/// The RDMA device registrations of one `AdoptedMemory`.
#[cfg(feature = "verbs")]
#[derive(Default)]
pub(crate) struct DeviceRegistrations {
    /// One type-erased registration per entry. Dropping an entry deregisters the memory.
    pub(crate) entries: Vec<Arc<dyn Any + Send + Sync>>,
    /// When a registration last failed.
    pub(crate) last_failure_at: Option<Instant>,
}

/// The DMA-BUF through which RDMA devices access device memory, such as a GPU's.
#[cfg_attr(not(feature = "verbs"), allow(dead_code))]
pub(crate) struct DmaBuf {
    pub(crate) file: OwnedFd,
    /// Offset of the first byte in the file.
    pub(crate) offset: u64,
}

/// Externally owned memory, shared by all its buffers and grants.
pub(crate) struct AdoptedMemory {
    /// Declared first, because registrations must be dropped before the memory.
    #[cfg(feature = "verbs")]
    pub(crate) registrations: Mutex<DeviceRegistrations>,
    /// The domain's pool.
    pub(super) pool: Arc<PagePool>,
    /// Address of the first byte. For GPU or other device memory, this is an address on that
    /// device, and is never dereferenced.
    start: NonNull<u8>,
    bytes: usize,
    is_writable: bool,
    /// Set for device memory.
    dma_buf: Option<DmaBuf>,
    /// Declared last, because dropping the owner frees the memory.
    _owner: Box<dyn Any + Send + Sync>,
}

// SAFETY: `start` points into the memory of `_owner`, which is `Send` and `Sync`. Access to each
// byte is controlled by the buffer that covers it.
unsafe impl Send for AdoptedMemory {}
// SAFETY: as above.
unsafe impl Sync for AdoptedMemory {}

impl AdoptedMemory {
    pub(super) fn new(pool: Arc<PagePool>, memory: impl HostMemory) -> Arc<Self> {
        let memory_range = (memory.start(), memory.bytes(), memory.is_writable());
        Self::from_parts(pool, memory_range, None, Box::new(memory))
    }

    /// Adopts GPU or other device memory. It cannot back a buffer, and can only be granted to
    /// peers.
    pub(super) fn for_device_memory(
        pool: Arc<PagePool>,
        (address, bytes, is_writable): (u64, usize, bool),
        dma_buf: DmaBuf,
        owner: Box<dyn Any + Send + Sync>,
    ) -> Arc<Self> {
        let start = NonNull::new(std::ptr::without_provenance_mut(address as usize));
        let memory_range = (start.unwrap_or(NonNull::dangling()), bytes, is_writable);
        Self::from_parts(pool, memory_range, Some(dma_buf), owner)
    }

    fn from_parts(
        pool: Arc<PagePool>,
        (start, bytes, is_writable): (NonNull<u8>, usize, bool),
        dma_buf: Option<DmaBuf>,
        owner: Box<dyn Any + Send + Sync>,
    ) -> Arc<Self> {
        pool.adopted_memory_counters.record_adopted(bytes);
        Arc::new(Self {
            #[cfg(feature = "verbs")]
            registrations: Mutex::default(),
            pool,
            start,
            bytes,
            is_writable,
            dma_buf,
            _owner: owner,
        })
    }

    pub(crate) fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// Returns the memory's offset in the address space that peers see.
    pub(crate) fn offset(&self) -> usize {
        ADOPTED_MEMORY_BASE + self.start.as_ptr() as usize % HUGE_PAGE_BYTES
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_writable(&self) -> bool {
        self.is_writable
    }

    /// Returns the DMA-BUF, for device memory.
    #[cfg_attr(not(feature = "verbs"), allow(dead_code))]
    pub(crate) fn dma_buf(&self) -> Option<&DmaBuf> {
        self.dma_buf.as_ref()
    }

    pub(crate) fn counters(&self) -> &AdoptedMemoryCounters {
        &self.pool.adopted_memory_counters
    }
}

impl Drop for AdoptedMemory {
    fn drop(&mut self) {
        self.pool
            .adopted_memory_counters
            .record_released(self.bytes);
    }
}

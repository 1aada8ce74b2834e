//! Lets the connections of an RDMA `Domain` use externally owned memory, such as the buffers of a
//! training job.
//!
//! The domain *adopts* such memory. That is, it uses the memory in place, and never copies it into
//! its own registered memory pool. A [`HostRegion`](super::HostRegion) hands out the same
//! [`Buffer`](super::Buffer) and [`Frozen`](super::Frozen) types as the pool does.
//!
//! A peer can access the memory only through a *grant*, which gives one connection one kind of
//! access to an exact byte range. Adopted memory can be used wherever pool memory can, except on
//! the shared-memory (`shm`) transport. An `shm` peer maps only the pool, so it can neither read
//! adopted memory nor receive a WRITE from it.
//!
//! Adopted memory is registered with an RDMA device once, on first use. The registration is in the
//! pool's protection domain, and has no remote access rights.
//!
//! Invariant: the memory's owner (a [`HostMemory`] value) outlives every buffer, operation, grant,
//! memory window and registration that uses the memory. A dropped future or a caller's timeout
//! therefore never frees memory during a transfer.
#![allow(unsafe_code)] // This module describes memory by pointer and length.

use super::counters::AdoptedMemoryCounters;
use super::mapping::SealedMapping;
use super::pages::PagePool;
use super::release::release;
use parking_lot::Mutex;
use std::any::Any;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Instant;

/// Base offset of adopted memory in the address space that peers see. It is not a real address, and
/// lies beyond the end of any pool. All adopted regions can share this base, because a grant's
/// remote key (rkey) identifies its region.
const ADOPTED_MEMORY_BASE: usize = 1 << 45;
/// RDMA devices require the address that peers see to have the same offset within a page as the
/// real address. The page may be a huge page, so the two addresses are kept equal modulo this size.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The owner of a range of memory outside the pool. A domain may use that memory until the owner is
/// dropped.
///
/// Dropping the owner releases the memory. The drop must not block, because it may run on whichever
/// thread completes the last transfer.
///
/// # Safety
///
/// - The `bytes()` bytes at `start()` must be mapped and initialised until the owner is dropped.
/// - They must be writable if `is_writable` returns true.
/// - Each of the three methods must return the same value on every call.
pub unsafe trait HostMemory: Send + Sync + 'static {
    /// Returns the address of the first byte.
    fn start(&self) -> NonNull<u8>;
    fn bytes(&self) -> usize;
    fn is_writable(&self) -> bool;
}

/// The RDMA device registrations of one `AdoptedMemory`.
#[derive(Default)]
pub(crate) struct DeviceRegistrations {
    /// The registrations, with their type erased. Dropping an entry deregisters the memory.
    pub(crate) entries: Vec<Arc<dyn Any + Send + Sync>>,
    /// When a registration last failed.
    pub(crate) last_failure_at: Option<Instant>,
}

/// The DMA-BUF through which RDMA devices access device memory, such as a GPU's.
pub(crate) struct DmaBuf {
    pub(crate) file: OwnedFd,
    /// Offset of the memory's first byte in the DMA-BUF.
    pub(crate) offset: u64,
}

/// Externally owned memory, shared by all its buffers and grants.
pub(crate) struct AdoptedMemory {
    /// Declared first, because registrations must be dropped before the memory.
    pub(crate) registrations: Mutex<DeviceRegistrations>,
    /// Held while a device registers the memory, which can take seconds. Transfers on other devices
    /// need only `registrations`, and continue meanwhile.
    pub(crate) registration_lock: Mutex<()>,
    /// The domain's pool, or `None` if all domains share the memory ([`super::shared`]).
    pub(super) pool: Option<Arc<PagePool>>,
    /// Address of the first byte. For GPU or other device memory, this is an address on that
    /// device, and is never dereferenced.
    start: NonNull<u8>,
    bytes: usize,
    is_writable: bool,
    /// Set only for GPU or other device memory.
    dma_buf: Option<DmaBuf>,
    /// Declared last, because dropping the owner frees the memory.
    owner: Box<dyn Any + Send + Sync>,
}

// SAFETY: `start` points into the memory of `owner`, which is `Send` and `Sync`. Access to each
// byte is controlled by the buffer that covers it.
unsafe impl Send for AdoptedMemory {}
// SAFETY: as above.
unsafe impl Sync for AdoptedMemory {}

impl AdoptedMemory {
    pub(super) fn new(pool: Arc<PagePool>, memory: impl HostMemory) -> Arc<Self> {
        let memory_range = (memory.start(), memory.bytes(), memory.is_writable());
        Self::from_parts(Some(pool), memory_range, None, Box::new(memory))
    }

    pub(super) fn for_all_domains(memory: impl HostMemory) -> Arc<Self> {
        let memory_range = (memory.start(), memory.bytes(), memory.is_writable());
        Self::from_parts(None, memory_range, None, Box::new(memory))
    }

    /// Adopts GPU or other device memory. Such memory can be granted to peers, but cannot back a
    /// `Buffer`.
    pub(super) fn for_device_memory(
        pool: Arc<PagePool>,
        address: u64,
        bytes: usize,
        is_writable: bool,
        dma_buf: DmaBuf,
        owner: Box<dyn Any + Send + Sync>,
    ) -> Arc<Self> {
        let start = NonNull::new(std::ptr::without_provenance_mut(address as usize));
        let memory_range = (start.unwrap_or(NonNull::dangling()), bytes, is_writable);
        Self::from_parts(Some(pool), memory_range, Some(dma_buf), owner)
    }

    fn from_parts(
        pool: Option<Arc<PagePool>>,
        (start, bytes, is_writable): (NonNull<u8>, usize, bool),
        dma_buf: Option<DmaBuf>,
        owner: Box<dyn Any + Send + Sync>,
    ) -> Arc<Self> {
        if let Some(pool) = &pool {
            pool.adopted_memory_counters.record_adopted(bytes);
        }
        Arc::new(Self {
            registrations: Mutex::default(),
            registration_lock: Mutex::default(),
            pool,
            start,
            bytes,
            is_writable,
            dma_buf,
            owner,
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

    /// Returns the DMA-BUF, or `None` if this is host memory.
    pub(crate) fn dma_buf(&self) -> Option<&DmaBuf> {
        self.dma_buf.as_ref()
    }

    /// Whether all domains of the process may use the memory.
    pub(crate) fn is_shared(&self) -> bool {
        self.pool.is_none()
    }

    /// Returns the counters of the domain that adopted the memory, or `None` for shared memory.
    pub(crate) fn counters(&self) -> Option<&AdoptedMemoryCounters> {
        Some(&self.pool.as_ref()?.adopted_memory_counters)
    }
}

impl Drop for AdoptedMemory {
    fn drop(&mut self) {
        if let Some(counters) = self.counters() {
            counters.record_released(self.bytes);
        }
        // A caller's memory is released at once, because the caller may be waiting to reuse it.
        if self.owner.is::<ExportMapping>() {
            let registrations = std::mem::take(self.registrations.get_mut());
            let owner = std::mem::replace(&mut self.owner, Box::new(()));
            release((registrations, owner), self.bytes);
        }
    }
}

/// The owner of an export's memory.
pub(super) struct ExportMapping(pub(super) Arc<SealedMapping>);

// SAFETY: the mapping is initialised, and stays mapped until its last reference is dropped.
unsafe impl HostMemory for ExportMapping {
    fn start(&self) -> NonNull<u8> {
        self.0.base_address()
    }

    fn bytes(&self) -> usize {
        self.0.bytes()
    }

    fn is_writable(&self) -> bool {
        false
    }
}

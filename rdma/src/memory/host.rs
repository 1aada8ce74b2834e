//! Memory that somebody else owns, for the connections of a domain to work in: the buffers of a training job.
//!
//! Nothing of it is in the pool, and nothing is copied there. A [`HostRegion`](super::HostRegion) gives out the same
//! [`Buffer`](super::Buffer)s and [`Frozen`](super::Frozen)s as the pool does; they can be granted and posted like any other, over the providers that can reach them:
//!
//! | | `shm` | `tcp` | `verbs` |
//! |---|---|---|---|
//! | granted for writing, target of a READ | yes | yes | yes |
//! | granted for reading, source of a WRITE | no: a peer maps the pool and nothing else | yes | yes |
//!
//! A device gets to know it when it first needs it, once, in the protection domain of the pool and without a right for anybody else;
//! a peer gets at it by grants alone, as at the pool: exact range, one right, one connection.
//!
//! Invariant: the owner is dropped after the last buffer, operation, grant, window and registration that was made of its memory. So
//! a future that is dropped, or a caller that gives up, frees nothing under a transfer.
#![allow(unsafe_code)] // Memory is described by a pointer and a length here.

#[cfg(feature = "verbs")]
use super::counters::AtomicHostCounters;
use super::pages::PagePool;
#[cfg(feature = "verbs")]
use parking_lot::Mutex;
use std::any::Any;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::Arc;
#[cfg(feature = "verbs")]
use std::time::Instant;

/// Where it lies in the address space that peers see: behind every pool, and no real address. A peer tells one from another by the
/// key of its grant.
const OFFSET: usize = 1 << 45;
/// Devices want an address of theirs and the real one to lie alike in a page, huge ones included.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The owner of memory that a domain may work in for as long as the owner lives.
///
/// Dropping it gives the memory back. That happens on any thread, in the middle of a transfer's end: it must not wait for anything.
///
/// # Safety
///
/// - `bytes` bytes from `start` are mapped and initialised, and stay so until the owner is dropped; they can be written to if
///   `is_writable` says so. All three answers never change.
pub unsafe trait HostMemory: Send + Sync + 'static {
    /// The first byte.
    fn start(&self) -> NonNull<u8>;
    /// How many.
    fn bytes(&self) -> usize;
    /// Whether they can be written to.
    fn is_writable(&self) -> bool;
}

/// What devices have said to some memory.
#[cfg(feature = "verbs")]
#[derive(Default)]
pub(crate) struct Registrations {
    /// Each as its provider made it, who alone knows the type. It ends when it is dropped.
    pub(crate) entries: Vec<Arc<dyn Any + Send + Sync>>,
    /// When a device last refused it.
    pub(crate) last_failure: Option<Instant>,
}

/// Where RDMA devices find memory that is not the processor's.
#[cfg_attr(not(feature = "verbs"), allow(dead_code))]
pub(crate) struct DmaBuf {
    pub(crate) file: OwnedFd,
    /// Of the first byte.
    pub(crate) offset: u64,
}

/// Memory that somebody else owns, as all buffers and grants made of it hold it.
pub(crate) struct AdoptedMemory {
    /// Before the memory.
    #[cfg(feature = "verbs")]
    pub(crate) registered: Mutex<Registrations>,
    /// Its domain's.
    pub(super) pool: Arc<PagePool>,
    /// Of memory of a device: an address of the device's, which nobody here follows.
    start: NonNull<u8>,
    bytes: usize,
    is_writable: bool,
    /// Of memory of a device.
    dma_buf: Option<DmaBuf>,
    /// Goes last.
    _memory: Box<dyn Any + Send + Sync>,
}

// SAFETY: the pointer is the owner's, which is `Send` and `Sync`; who may touch which byte is decided by the owners of its parts.
unsafe impl Send for AdoptedMemory {}
// SAFETY: as above.
unsafe impl Sync for AdoptedMemory {}

impl AdoptedMemory {
    pub(super) fn new(pool: Arc<PagePool>, memory: impl HostMemory) -> Arc<Self> {
        let range = (memory.start(), memory.bytes(), memory.is_writable());
        Self::from_parts(pool, range, None, Box::new(memory))
    }

    /// The same of memory of a device, for grants alone.
    pub(super) fn on_device(
        pool: Arc<PagePool>,
        (address, bytes, is_writable): (u64, usize, bool),
        dma_buf: DmaBuf,
        owner: Box<dyn Any + Send + Sync>,
    ) -> Arc<Self> {
        let start = NonNull::new(std::ptr::without_provenance_mut(address as usize));
        let range = (start.unwrap_or(NonNull::dangling()), bytes, is_writable);
        Self::from_parts(pool, range, Some(dma_buf), owner)
    }

    fn from_parts(
        pool: Arc<PagePool>,
        (start, bytes, is_writable): (NonNull<u8>, usize, bool),
        dma_buf: Option<DmaBuf>,
        memory: Box<dyn Any + Send + Sync>,
    ) -> Arc<Self> {
        pool.host.record_adopted(bytes);
        Arc::new(Self {
            #[cfg(feature = "verbs")]
            registered: Mutex::default(),
            pool,
            start,
            bytes,
            is_writable,
            dma_buf,
            _memory: memory,
        })
    }

    pub(crate) fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// Where it begins, as a pool's parts begin somewhere in their pool.
    pub(crate) fn offset(&self) -> usize {
        OFFSET + self.start.as_ptr() as usize % HUGE_PAGE_BYTES
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_writable(&self) -> bool {
        self.is_writable
    }

    /// Where devices find it, if it is not the processor's.
    #[cfg_attr(not(feature = "verbs"), allow(dead_code))]
    pub(crate) fn dma_buf(&self) -> Option<&DmaBuf> {
        self.dma_buf.as_ref()
    }

    #[cfg(feature = "verbs")]
    pub(crate) fn counts(&self) -> &AtomicHostCounters {
        &self.pool.host
    }
}

impl Drop for AdoptedMemory {
    fn drop(&mut self) {
        self.pool.host.record_released(self.bytes);
    }
}

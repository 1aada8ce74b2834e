//! Buffers in a registered memory pool or in *adopted* memory. Adopted memory is owned by the
//! application (externally owned), and transfers use it in place.
//!
//! A `Buffer` is writable and has one owner. A `Frozen` is a read-only view of a buffer, and can be
//! shared.
#![allow(unsafe_code)] // Only this module creates slices over registered memory.

use super::host::AdoptedMemory;
use super::pages::{LeasedPages, PagePool};
use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;

/// An exclusively owned, writable buffer. It is either pool memory or a part of externally owned
/// memory ([`super::HostRegion`]). Pool memory is page-aligned, and returns to the pool on drop.
///
/// A new pool buffer has unspecified contents: zeroes, or an earlier owner's data.
pub struct Buffer {
    backing: Backing,
    size_bytes: usize,
}

/// An opaque guard that a caller attaches to memory. It is dropped once no buffer, operation or
/// peer can access that memory.
pub(crate) type Keepalive = Arc<dyn Send + Sync>;

/// The owner of a buffer's memory.
enum Backing {
    Pool(LeasedPages),
    /// Externally owned memory. If `is_writable` is false, code outside this module must see the
    /// buffer only as a `Frozen`.
    Adopted {
        memory: Arc<AdoptedMemory>,
        start: usize,
        is_writable: bool,
        _keepalive: Option<Keepalive>,
    },
    /// A range of a buffer that was divided by [`super::BufferParts`].
    Part {
        whole_buffer: Arc<Buffer>,
        start: usize,
    },
}

impl Buffer {
    /// Creates a buffer that owns `pages`.
    pub(super) fn from_pool(pages: LeasedPages, size_bytes: usize) -> Self {
        Self {
            backing: Backing::Pool(pages),
            size_bytes,
        }
    }

    /// Creates a buffer over a range of adopted memory. The caller must ensure that the range is in
    /// bounds and not accessed elsewhere. If `is_writable` is false, the caller must freeze the
    /// buffer immediately.
    pub(super) fn from_adopted_memory(
        memory: Arc<AdoptedMemory>,
        start_offset: usize,
        size_bytes: usize,
        is_writable: bool,
        keepalive: Option<Keepalive>,
    ) -> Self {
        Self {
            backing: Backing::Adopted {
                memory,
                start: start_offset,
                is_writable,
                _keepalive: keepalive,
            },
            size_bytes,
        }
    }

    /// Creates a buffer for `range` of `whole_buffer`, or returns `None` if the range is out of
    /// bounds. The caller must ensure that nothing else accesses these bytes while the new buffer
    /// exists.
    pub(super) fn from_part(whole_buffer: Arc<Buffer>, range: Range<usize>) -> Option<Self> {
        (range.end <= whole_buffer.size_bytes).then(|| Self {
            backing: Backing::Part {
                whole_buffer,
                start: range.start,
            },
            size_bytes: range.len(),
        })
    }

    /// Makes the buffer immutable, so that it can be shared.
    pub fn freeze(self) -> Frozen {
        let range = 0..self.size_bytes;
        Frozen {
            buffer: Arc::new(self),
            range,
        }
    }

    /// Shortens the buffer without releasing pages. Has no effect if `bytes` exceeds the buffer's
    /// length.
    pub fn truncate(&mut self, bytes: usize) {
        self.size_bytes = self.size_bytes.min(bytes);
    }

    /// Returns the buffer's offset in the pool. For externally owned memory, returns a synthetic
    /// offset that lies beyond any pool.
    pub(crate) fn pool_offset(&self) -> usize {
        match &self.backing {
            Backing::Pool(pages) => pages.offset(),
            Backing::Adopted { memory, start, .. } => memory.offset() + start,
            Backing::Part {
                whole_buffer,
                start,
            } => whole_buffer.pool_offset() + start,
        }
    }

    /// Returns the externally owned memory that backs this buffer, or `None` for a pool buffer.
    pub(crate) fn adopted_memory(&self) -> Option<&Arc<AdoptedMemory>> {
        match &self.backing {
            Backing::Pool(_) => None,
            Backing::Adopted { memory, .. } => Some(memory),
            Backing::Part { whole_buffer, .. } => whole_buffer.adopted_memory(),
        }
    }

    /// Returns whether the buffer is in externally owned memory ([`super::HostRegion`]) rather than
    /// in the pool.
    pub fn is_externally_owned(&self) -> bool {
        self.adopted_memory().is_some()
    }

    /// Returns whether the buffer is one part of a larger buffer, divided by
    /// [`super::BufferParts`].
    pub(crate) fn is_part(&self) -> bool {
        matches!(self.backing, Backing::Part { .. })
    }

    /// Returns the pool that this buffer came from. For externally owned memory, returns the pool
    /// that adopted the memory. Returns `None` for memory that all domains share.
    pub(super) fn pool(&self) -> Option<&Arc<PagePool>> {
        match &self.backing {
            Backing::Pool(pages) => Some(pages.pool()),
            Backing::Adopted { memory, .. } => memory.pool.as_ref(),
            Backing::Part { whole_buffer, .. } => whole_buffer.pool(),
        }
    }

    /// Returns a second buffer over the same memory. This is unsound, and exists only to inject
    /// bugs in tests. The pages return to the pool when `self` is dropped, even if the duplicate
    /// still exists.
    #[cfg(feature = "planted-bugs")]
    pub(crate) fn duplicate_unsound(&self) -> Option<Self> {
        let Backing::Pool(pages) = &self.backing else {
            return None;
        };
        Some(Self::from_pool(pages.duplicate_unsound(), self.size_bytes))
    }

    /// Like `duplicate_unsound`, for a part of a divided buffer.
    #[cfg(feature = "planted-bugs")]
    pub(crate) fn duplicate_part_unsound(&self) -> Option<Self> {
        let Backing::Part {
            whole_buffer,
            start,
        } = &self.backing
        else {
            return None;
        };
        Self::from_part(
            Arc::new(whole_buffer.duplicate_unsound()?),
            *start..start + self.size_bytes,
        )
    }

    fn base_ptr(&self) -> *mut u8 {
        match &self.backing {
            // SAFETY: the allocator hands out only pages that lie inside the pool's mapping.
            Backing::Pool(pages) => unsafe {
                pages
                    .pool()
                    .mapping
                    .base_address()
                    .as_ptr()
                    .add(pages.offset())
            },
            // SAFETY: the constructor's caller guarantees that the buffer lies inside the adopted
            // memory.
            Backing::Adopted { memory, start, .. } => unsafe {
                memory.start().as_ptr().add(*start)
            },
            Backing::Part {
                whole_buffer,
                start,
            } => {
                // SAFETY: the range lies inside the whole buffer.
                unsafe { whole_buffer.base_ptr().add(*start) }
            }
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the memory is initialised. A pool is a memfd, which starts zeroed. The owner of
        // adopted memory guarantees that it is initialised.
        //
        // The memory stays mapped while `self.backing` lives, and belongs only to this buffer.
        // Nothing can modify it while the slice exists, because `&self` excludes `&mut self`, and
        // shared-memory peers map the pool read-only.
        unsafe { std::slice::from_raw_parts(self.base_ptr(), self.size_bytes) }
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: the slice is valid for the same reasons as in `deref`, and `&mut self` makes it
        // the only reference in this process. A peer that reads concurrently through its read-only
        // mapping may see partial updates, and must tolerate them. Read-only memory never leaves
        // this module as a `Buffer` (see `try_unfreeze`).
        unsafe { std::slice::from_raw_parts_mut(self.base_ptr(), self.size_bytes) }
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "Buffer({} bytes at {:#x})",
            self.size_bytes,
            self.pool_offset()
        )
    }
}

/// A shared, immutable view of a buffer.
#[derive(Clone)]
pub struct Frozen {
    buffer: Arc<Buffer>,
    range: Range<usize>,
}

impl Frozen {
    /// Returns a view of `range` that shares the memory, or `None` if it is out of bounds.
    pub fn slice(&self, range: Range<usize>) -> Option<Frozen> {
        let start = self.range.start.checked_add(range.start)?;
        let end = self.range.start.checked_add(range.end)?;
        (start <= end && end <= self.range.end).then(|| Self {
            buffer: self.buffer.clone(),
            range: start..end,
        })
    }

    /// Makes the buffer writable again. Returns the whole original buffer, even if `self` is a
    /// slice of it. Fails if the buffer is still shared with a clone, an operation or a peer. Also
    /// fails for read-only adopted memory.
    pub fn try_unfreeze(self) -> Result<Buffer, Frozen> {
        if matches!(
            self.buffer.backing,
            Backing::Adopted {
                is_writable: false,
                ..
            }
        ) {
            return Err(self);
        }
        let range = self.range;
        Arc::try_unwrap(self.buffer).map_err(|buffer| Frozen { buffer, range })
    }

    /// Returns whether [`Frozen::try_unfreeze`] would succeed and return exactly these bytes.
    pub(crate) fn is_exclusively_owned(&self) -> bool {
        !matches!(
            self.buffer.backing,
            Backing::Adopted {
                is_writable: false,
                ..
            }
        ) && Arc::strong_count(&self.buffer) == 1
            && self.range == (0..self.buffer.size_bytes)
    }

    /// Returns the view's offset in the pool. For externally owned memory, returns a synthetic
    /// offset that lies beyond any pool.
    pub(crate) fn pool_offset(&self) -> usize {
        self.buffer.pool_offset() + self.range.start
    }

    /// Returns the externally owned memory that backs this view, or `None` for pool memory.
    pub(crate) fn adopted_memory(&self) -> Option<&Arc<AdoptedMemory>> {
        self.buffer.adopted_memory()
    }

    /// Returns whether the view is in externally owned memory ([`super::HostRegion`]) rather than
    /// in the pool.
    pub fn is_externally_owned(&self) -> bool {
        self.buffer.is_externally_owned()
    }

    pub(super) fn pool(&self) -> Option<&Arc<PagePool>> {
        self.buffer.pool()
    }
}

impl Deref for Frozen {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.buffer.get(self.range.clone()).unwrap_or_default()
    }
}

impl AsRef<[u8]> for Frozen {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Frozen {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "Frozen({} bytes at {:#x})",
            self.len(),
            self.pool_offset()
        )
    }
}

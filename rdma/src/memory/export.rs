//! An *export* is a block of immutable memory, outside the registered memory pool, that peers can
//! read directly. Peers on the shared-memory (`shm`) transport map it. Other peers are granted
//! access to it, and use RDMA READs.
//!
//! Invariant: each export has its own memfd, which is filled once and never reused. A peer that
//! keeps its mapping therefore never sees any other data.
#![allow(unsafe_code)] // Creates slices over the mapping.

use super::host::ExportMapping;
use super::{Frozen, PAGE_BYTES, Pool, SealedMapping};
use parking_lot::Mutex;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use tenfour_types::bugs::{Bug, is_planted};

/// An export that is being filled. It starts zeroed, and its size is a multiple of the page size.
pub struct ExportBuffer(Arc<SealedMapping>);

/// A filled export. Clones share the memory.
#[derive(Clone)]
pub struct Export {
    /// Dropped before `data`, whose last reference unmaps the memory in the background.
    mapping: Arc<SealedMapping>,
    data: Frozen,
}

impl ExportBuffer {
    /// Allocates at least `bytes` bytes.
    pub fn new(bytes: usize) -> io::Result<Self> {
        let bytes = bytes.max(1).next_multiple_of(PAGE_BYTES);
        let create_mapping =
            || SealedMapping::create_with_transparent_huge_pages("tenfour-export", bytes);
        if is_planted(Bug::LoadedCopyReused) {
            static LAST_MAPPING: Mutex<Option<Arc<SealedMapping>>> = Mutex::new(None);
            let previous_mapping = LAST_MAPPING.lock().take();
            let mapping = match previous_mapping.filter(|mapping| mapping.bytes() >= bytes) {
                Some(mapping) => mapping,
                None => Arc::new(create_mapping()?),
            };
            *LAST_MAPPING.lock() = Some(mapping.clone());
            return Ok(Self(mapping));
        }
        Ok(Self(Arc::new(create_mapping()?)))
    }

    /// Makes the memory immutable. The domain that owns `pool` can then grant its peers read access
    /// to the memory.
    pub fn freeze(self, pool: &Pool) -> Export {
        let host_region = pool.adopt(ExportMapping(self.0.clone()));
        // SAFETY: the only writer was `self`, which this method consumes.
        let Some(data) = (unsafe { host_region.frozen(0..host_region.bytes()) }) else {
            unreachable!("the range of a whole region is always in bounds")
        };
        Export {
            mapping: self.0,
            data,
        }
    }
}

impl Deref for ExportBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the mapping is initialised, lives as long as `self`, and has no other user yet.
        unsafe { std::slice::from_raw_parts(self.0.base_address().as_ptr(), self.0.bytes()) }
    }
}

impl DerefMut for ExportBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`; `&mut self` makes this the only reference.
        unsafe { std::slice::from_raw_parts_mut(self.0.base_address().as_ptr(), self.0.bytes()) }
    }
}

impl Export {
    /// Returns the whole export, including the padding up to the page boundary.
    pub fn data(&self) -> &Frozen {
        &self.data
    }

    pub(crate) fn file(&self) -> BorrowedFd<'_> {
        self.mapping.file()
    }
}

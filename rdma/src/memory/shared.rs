//! Memory that the connections of every domain in this process can use in place. A gateway shares
//! its stripe pool and its cached pages, so that clients' connections need no copy of them.
//!
//! To a connection, shared memory is adopted memory ([`super::host`]): it is registered with the
//! connection's protection domain on first use, without remote access rights, and `shm` peers do not
//! map it. A peer reaches it only through a grant.
//!
//! Shared ranges are found by address, so data can pass through code that knows only [`Bytes`].
#![allow(unsafe_code)] // Describes memory by pointer and length.

use super::buffer::{Buffer, Frozen, Keepalive};
use super::host::{AdoptedMemory, HostMemory};
use super::pool::Pool;
use super::region::RawBox;
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::Arc;

static SHARED_MEMORY_BY_ADDRESS: RwLock<BTreeMap<usize, Arc<AdoptedMemory>>> =
    RwLock::new(BTreeMap::new());

/// Keeps a range of memory shared. Buffers over the range stay valid after this is dropped.
pub struct SharedMemory(Arc<AdoptedMemory>);

impl SharedMemory {
    fn new(owner: impl HostMemory) -> Self {
        let memory = AdoptedMemory::for_all_domains(owner);
        SHARED_MEMORY_BY_ADDRESS
            .write()
            .insert(memory.start().addr().get(), memory.clone());
        Self(memory)
    }

    /// Makes `buffer` usable by every domain. `keepalive` is dropped once no operation or peer can
    /// access the buffer. Returns `None` if the buffer is not in this memory.
    pub fn lend(&self, buffer: Buffer, keepalive: impl Send + Sync + 'static) -> Option<Buffer> {
        let start = offset_in(&self.0, &buffer)?;
        let bytes = buffer.len();
        // Access stays exclusive, because `buffer` is never used again except to be dropped.
        let owners: Keepalive = Arc::new((buffer, keepalive));
        let memory = self.0.clone();
        let lent_buffer = Buffer::from_adopted_memory(memory, start, bytes, true, Some(owners));
        Some(lent_buffer)
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        let address = self.0.start().addr().get();
        SHARED_MEMORY_BY_ADDRESS.write().remove(&address);
    }
}

/// Returns the offset of `data` in `memory`, if all of it lies there.
fn offset_in(memory: &AdoptedMemory, data: &[u8]) -> Option<usize> {
    let start = data
        .as_ptr()
        .addr()
        .checked_sub(memory.start().addr().get())?;
    (start + data.len() <= memory.bytes()).then_some(start)
}

impl Pool {
    /// Shares this pool's memory with all domains of the process. Call it once per pool.
    pub fn share(&self) -> SharedMemory {
        SharedMemory::new(PoolMemory(self.clone()))
    }
}

struct PoolMemory(Pool);

// SAFETY: a pool's mapping is initialised and writable, and lives as long as any clone of the pool.
unsafe impl HostMemory for PoolMemory {
    fn start(&self) -> NonNull<u8> {
        self.0.mapping().base_address()
    }

    fn bytes(&self) -> usize {
        self.0.capacity_bytes()
    }

    fn is_writable(&self) -> bool {
        true
    }
}

/// A heap allocation that is shared with all domains. It stays registered until it is dropped, so
/// sharing pays off only for memory that is sent repeatedly.
pub struct SharedBox(SharedMemory);

impl SharedBox {
    pub fn new(bytes: Box<[u8]>) -> Self {
        Self(SharedMemory::new(RawBox::new(bytes)))
    }
}

impl Deref for SharedBox {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let memory = &self.0.0;
        // SAFETY: `memory` owns the allocation, and only `deref_mut` writes to it.
        unsafe { std::slice::from_raw_parts(memory.start().as_ptr(), memory.bytes()) }
    }
}

impl DerefMut for SharedBox {
    fn deref_mut(&mut self) -> &mut [u8] {
        let memory = &self.0.0;
        // SAFETY: `memory` owns the allocation. Any other access goes through a `Bytes` that points
        // into it, which can exist only while it keeps `self` from being borrowed mutably.
        unsafe { std::slice::from_raw_parts_mut(memory.start().as_ptr(), memory.bytes()) }
    }
}

impl Frozen {
    /// Returns a view of `data` that every domain can send, or `None` if `data` is not in shared
    /// memory.
    pub fn from_shared(data: &Bytes) -> Option<Self> {
        let memory = {
            let memory_by_address = SHARED_MEMORY_BY_ADDRESS.read();
            let mut candidates = memory_by_address.range(..=data.as_ptr().addr());
            candidates.next_back()?.1.clone()
        };
        let start = offset_in(&memory, data)?;
        // The bytes cannot change while a clone of `data` exists.
        let owner: Keepalive = Arc::new(data.clone());
        Some(Buffer::from_adopted_memory(memory, start, data.len(), false, Some(owner)).freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lent_buffer_belongs_to_every_pool_and_keeps_its_pages() {
        let [pool, other_pool] = ["lender", "other"].map(|name| Pool::create(name, 8192).unwrap());
        let shared_memory = pool.share();
        let foreign_buffer = other_pool.try_lease(10).unwrap();
        assert!(shared_memory.lend(foreign_buffer, ()).is_none());

        let buffer = pool.try_lease(10).unwrap();
        let address_range = buffer.as_ptr_range();
        assert!(!other_pool.owns_buffer(&buffer));
        let keepalive = Arc::new(());
        let lent_buffer = shared_memory.lend(buffer, keepalive.clone()).unwrap();
        assert!(other_pool.owns_buffer(&lent_buffer));
        assert_eq!(lent_buffer.as_ptr_range(), address_range);
        assert_eq!(pool.free_bytes(), 4096);
        drop(lent_buffer);
        assert_eq!(pool.free_bytes(), 8192);
        assert_eq!(Arc::strong_count(&keepalive), 1);
    }

    #[test]
    fn only_shared_bytes_have_a_view_and_it_is_read_only() {
        let pool = Pool::create("lender", 4096).unwrap();
        let data = Bytes::from_owner(pool.try_lease(100).unwrap().freeze()).slice(10..30);
        assert!(Frozen::from_shared(&data).is_none());
        let shared_memory = pool.share();
        assert!(Frozen::from_shared(&Bytes::from(vec![0; 20])).is_none());
        let view = Frozen::from_shared(&data).unwrap();
        assert_eq!(view.as_ptr_range(), data.as_ptr_range());
        drop(shared_memory);
        assert!(Frozen::from_shared(&data).is_none());
        drop(data);
        assert_eq!(pool.free_bytes(), 0);
        drop(view.try_unfreeze().unwrap_err());
        assert_eq!(pool.free_bytes(), 4096);
    }
}

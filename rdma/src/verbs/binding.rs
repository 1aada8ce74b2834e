//! The resources of an RDMA work request that binds a memory window. A window gives a peer access
//! to part of a registered memory region, under a remote key (rkey). The window and region must
//! live until the device has executed or flushed the request.

use super::ffi::{MemoryRegion, MemoryWindow};
use crate::engine::grants::AccessRight;
use crate::verbs::sys::{ibv_access_flags, ibv_mr, ibv_mw};
use parking_lot::Mutex;
use std::ptr::null_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A memory window that is bound, or being bound.
pub(super) struct WindowBinding {
    pub(super) key: u32,
    pub(super) address: u64,
    pub(super) bytes: u32,
    access: AccessRight,
    /// `None` once the window is deallocated or taken for reuse.
    window: Mutex<Option<MemoryWindow>>,
    region: RegionPointer,
    /// Set once the device has executed the bind, or has flushed it after a queue pair error.
    is_completed: AtomicBool,
}

struct RegionPointer(*mut ibv_mr);

// SAFETY: the pointer is only passed to libibverbs, which is thread-safe.
unsafe impl Send for RegionPointer {}
// SAFETY: as above.
unsafe impl Sync for RegionPointer {}

impl WindowBinding {
    pub(super) fn new(
        window: MemoryWindow,
        region: &MemoryRegion,
        (address, bytes): (u64, u32),
        access: AccessRight,
    ) -> Arc<Self> {
        Arc::new(Self {
            key: next_rkey(window.key()),
            address,
            bytes,
            access,
            window: Mutex::new(Some(window)),
            region: RegionPointer(region.as_ptr()),
            is_completed: AtomicBool::new(false),
        })
    }

    /// Deallocates the window. Blocks until the peer's in-flight accesses through the window have
    /// finished.
    pub(super) fn deallocate(&self) {
        drop(self.window.lock().take());
    }

    /// Takes the window out of this binding, so that it can be bound again. Call only after the
    /// device has invalidated the window's rkey.
    pub(super) fn take_for_reuse(&self) -> Option<MemoryWindow> {
        let window = self.window.lock().take()?;
        window.set_remote_key(self.key);
        Some(window)
    }

    pub(super) fn window_pointer(&self) -> *mut ibv_mw {
        self.window
            .lock()
            .as_ref()
            .map_or(null_mut(), MemoryWindow::as_ptr)
    }

    pub(super) fn region_pointer(&self) -> *mut ibv_mr {
        self.region.0
    }

    pub(super) fn access_flags(&self) -> u32 {
        match self.access {
            AccessRight::Read => ibv_access_flags::IBV_ACCESS_REMOTE_READ.0,
            AccessRight::Write => ibv_access_flags::IBV_ACCESS_REMOTE_WRITE.0,
        }
    }

    pub(super) fn mark_completed(&self) {
        self.is_completed.store(true, Ordering::Release);
    }

    pub(super) fn is_completed(&self) -> bool {
        self.is_completed.load(Ordering::Acquire)
    }
}

/// Increments the rkey's low eight bits, as `ibv_inc_rkey` in libibverbs does. The application must
/// choose a new value for those bits each time it binds the window. They wrap around, so an rkey
/// repeats every 256 binds.
fn next_rkey(rkey: u32) -> u32 {
    (rkey & !0xff) | (rkey.wrapping_add(1) & 0xff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_key_repeats_only_after_256_binds() {
        let rkeys: Vec<u32> = std::iter::successors(Some(0x1234_56fe), |key| Some(next_rkey(*key)))
            .take(257)
            .collect();
        assert_eq!(rkeys[1..3], [0x1234_56ff, 0x1234_5600]);
        assert!(!rkeys[1..256].contains(&rkeys[0]) && rkeys[256] == rkeys[0]);
    }
}

//! Device memory, such as a GPU's, that a domain's peers can read and write. Only an RDMA device
//! can access it, through a DMA-BUF, the kernel's mechanism for sharing memory between drivers.
//!
//! The CPU never touches its bytes, so it has no buffers, only grants
//! ([`crate::Connection::grant_device_read`]).
//!
//! Invariant: as in [`super::host`], the owner is dropped after the last grant and registration.

use super::buffer::Keepalive;
use super::host::{AdoptedMemory, DmaBuf};
use super::pool::Pool;
use std::any::Any;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A range of device memory, as described by its driver.
pub struct DeviceMemory {
    /// Device address of the first byte. Its offset within a page is the same in the DMA-BUF.
    pub address: u64,
    pub bytes: usize,
    /// Whether peers may write to it.
    pub is_writable: bool,
    pub dma_buf_fd: OwnedFd,
    /// Offset of the first byte in the DMA-BUF.
    pub offset: u64,
    /// Dropped once no device can access the memory.
    pub owner: Box<dyn Any + Send + Sync>,
}

/// Device memory adopted by a domain. Clones share it.
#[derive(Clone)]
pub struct DeviceRegion {
    memory: Arc<AdoptedMemory>,
    keepalive: Option<Keepalive>,
}

impl Pool {
    /// Makes device memory usable by this domain's connections. It is registered lazily.
    pub fn adopt_device(&self, memory: DeviceMemory) -> DeviceRegion {
        let DeviceMemory {
            address,
            bytes,
            is_writable,
            dma_buf_fd,
            offset,
            owner,
        } = memory;
        let dma_buf = DmaBuf {
            file: dma_buf_fd,
            offset,
        };
        let adopted_memory = AdoptedMemory::on_device(
            self.shared().clone(),
            (address, bytes, is_writable),
            dma_buf,
            owner,
        );
        DeviceRegion {
            memory: adopted_memory,
            keepalive: None,
        }
    }

    pub(crate) fn owns_region(&self, region: &DeviceRegion) -> bool {
        Arc::ptr_eq(self.shared(), &region.memory.pool)
    }
}

impl DeviceRegion {
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Whether peers may write to it.
    pub fn is_writable(&self) -> bool {
        self.memory.is_writable()
    }

    /// Returns a handle to the same memory that holds `keepalive` until the handle and its grants
    /// are dropped, regardless of other handles' grants.
    pub fn with_keepalive(&self, keepalive: impl Send + Sync + 'static) -> Self {
        Self {
            memory: self.memory.clone(),
            keepalive: Some(Arc::new(keepalive)),
        }
    }

    pub(crate) fn keepalive(&self) -> Option<Keepalive> {
        self.keepalive.clone()
    }

    pub(crate) fn adopted_memory(&self) -> &Arc<AdoptedMemory> {
        &self.memory
    }
}

impl fmt::Debug for DeviceRegion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "DeviceRegion({} bytes)", self.bytes())
    }
}

//! Memory on a GPU or similar device that the peers of an RDMA `Domain` can read and write.
//! Transfers require an RDMA NIC. The NIC accesses the memory through a DMA-BUF, the kernel's
//! mechanism for sharing memory between drivers.
//!
//! Device memory cannot back a `Buffer`, because the CPU never accesses it. It can only be used in
//! a *grant*, which permits a peer to access it ([`crate::Connection::grant_device_read`]).
//!
//! Invariant: `DeviceMemory::owner` keeps the memory allocated until all grants and NIC
//! registrations of that memory are gone. Host memory ([`super::host`]) has the same invariant.

use super::buffer::Keepalive;
use super::host::{AdoptedMemory, DmaBuf};
use super::pool::Pool;
use std::any::Any;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A range of device memory, as described by its driver.
pub struct DeviceMemory {
    /// Address of the first byte in the address space of the device (such as a GPU). `address` and
    /// `offset` must be equal modulo the page size.
    pub address: u64,
    pub bytes: usize,
    /// Whether peers may write to the memory.
    pub is_writable: bool,
    pub dma_buf_fd: OwnedFd,
    /// Offset of the first byte in the DMA-BUF.
    pub offset: u64,
    /// Keeps the memory allocated. Dropped once no RDMA NIC can access the memory.
    pub owner: Box<dyn Any + Send + Sync>,
}

/// Device memory that a domain can grant to its peers (see [`Pool::adopt_device_memory`]). Clones
/// share the memory.
#[derive(Clone)]
pub struct DeviceRegion {
    memory: Arc<AdoptedMemory>,
    keepalive: Option<Keepalive>,
}

impl Pool {
    /// Makes device memory usable by the connections that share this pool. The memory is registered
    /// with the RDMA NIC on first use.
    pub fn adopt_device_memory(&self, memory: DeviceMemory) -> DeviceRegion {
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
        let adopted_memory = AdoptedMemory::for_device_memory(
            self.page_pool().clone(),
            address,
            bytes,
            is_writable,
            dma_buf,
            owner,
        );
        DeviceRegion {
            memory: adopted_memory,
            keepalive: None,
        }
    }

    pub(crate) fn owns_device_region(&self, region: &DeviceRegion) -> bool {
        (region.memory.pool.as_ref()).is_some_and(|pool| Arc::ptr_eq(self.page_pool(), pool))
    }
}

impl DeviceRegion {
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Whether peers may write to the region.
    pub fn is_writable(&self) -> bool {
        self.memory.is_writable()
    }

    /// Returns a new handle to the same memory that also owns `keepalive`. That value is dropped
    /// once the new handle, its clones and their grants are gone. Grants made through other handles
    /// do not keep it alive.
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

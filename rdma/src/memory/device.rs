//! Memory of another device than the processor, such as a GPU's, for the peers of a domain to read and write. Only an RDMA device reaches it, by a
//! DMA-BUF: what the kernel hands from one driver to the other.
//!
//! Nothing here looks at its bytes: there are no buffers of it, only grants ([`crate::Connection::grant_device_read`]).
//!
//! Invariant: as of [`super::host`], the owner is dropped after the last grant and registration.

use super::buffer::Keepalive;
use super::host::{AdoptedMemory, DmaBuf};
use super::pool::Pool;
use std::any::Any;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Where memory of a device lies, as its driver says.
pub struct DeviceMemory {
    /// The first byte, as the device addresses it. Its place in a page is the same in the DMA-BUF.
    pub address: u64,
    /// How many.
    pub bytes: usize,
    /// Whether peers may write to it.
    pub is_writable: bool,
    /// The DMA-BUF.
    pub file: OwnedFd,
    /// Where the first byte is in it.
    pub offset: u64,
    /// Dropped when no device can reach the memory any more.
    pub owner: Box<dyn Any + Send + Sync>,
}

/// Memory of a device that a domain knows. Clones share it.
#[derive(Clone)]
pub struct DeviceRegion {
    host: Arc<AdoptedMemory>,
    keepalive: Option<Keepalive>,
}

impl Pool {
    /// Makes memory of a device usable for the connections of this pool's domain. Costs nothing yet.
    pub fn adopt_device(&self, memory: DeviceMemory) -> DeviceRegion {
        let DeviceMemory { address, bytes, is_writable, file, offset, owner } = memory;
        let dma_buf = DmaBuf { file, offset };
        let host =
            AdoptedMemory::on_device(self.shared().clone(), (address, bytes, is_writable), dma_buf, owner);
        DeviceRegion { host, keepalive: None }
    }

    pub(crate) fn owns_region(&self, region: &DeviceRegion) -> bool {
        Arc::ptr_eq(self.shared(), &region.host.pool)
    }
}

impl DeviceRegion {
    /// How many bytes.
    pub fn bytes(&self) -> usize {
        self.host.bytes()
    }

    /// Whether peers may write to it.
    pub fn is_writable(&self) -> bool {
        self.host.is_writable()
    }

    /// The same memory, whose grants hold something: it is dropped when this and they are gone, whoever is granted other parts.
    pub fn with_keepalive(&self, keepalive: impl Send + Sync + 'static) -> Self {
        Self { host: self.host.clone(), keepalive: Some(Arc::new(keepalive)) }
    }

    pub(crate) fn keepalive(&self) -> Option<Keepalive> {
        self.keepalive.clone()
    }

    pub(crate) fn host(&self) -> &Arc<AdoptedMemory> {
        &self.host
    }
}

impl fmt::Debug for DeviceRegion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "DeviceRegion({} bytes)", self.bytes())
    }
}

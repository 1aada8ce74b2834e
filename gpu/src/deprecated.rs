//! Deprecated names from release 0.1.0. Programs that use them must keep compiling.

use crate::{
    CudaRegion, DeviceError, DeviceInfo, DeviceMemory, DmaBuf, DmaBufExportError, Gpu,
    KernelModule, StripeCost,
};

/// Former name of [`StripeCost`].
#[deprecated(note = "renamed to `StripeCost`")]
pub type Cost = StripeCost;

/// Former name of [`DeviceInfo`].
#[deprecated(note = "renamed to `DeviceInfo`")]
pub type FoundDevice = DeviceInfo;

/// Former name of [`KernelModule`].
#[deprecated(note = "renamed to `KernelModule`")]
pub type Module = KernelModule;

/// Former name of [`DmaBufExportError`].
#[deprecated(note = "renamed to `DmaBufExportError`")]
pub type NotShared = DmaBufExportError;

impl CudaRegion {
    /// Former name of [`Self::export_dma_buf`].
    #[deprecated(note = "renamed to `export_dma_buf`")]
    pub fn share(&self) -> Result<DmaBuf, DmaBufExportError> {
        self.export_dma_buf()
    }

    /// Former name of [`Self::flush_rdma_writes`].
    #[deprecated(note = "renamed to `flush_rdma_writes`")]
    pub fn order_writes(&self) -> Result<(), DeviceError> {
        self.flush_rdma_writes()
    }
}

impl Gpu {
    /// Former name of [`Self::allocate_device_memory`].
    #[deprecated(note = "renamed to `allocate_device_memory`")]
    pub fn device_memory(&self, bytes: usize) -> Result<DeviceMemory, DeviceError> {
        self.allocate_device_memory(bytes)
    }
}

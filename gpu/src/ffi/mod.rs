//! Safe wrappers for the CUDA driver. The `on_host` module runs the GPU kernels on the CPU, so that
//! tests need no driver.
//!
//! `unsafe` is allowed here because the driver is a C library that takes raw host and device
//! addresses. The library is loaded at run time.
//!
//! Invariant: memory passed to the driver is freed only after the driver has finished with it. If
//! it is unknown whether the driver has finished, the memory is leaked.
#![allow(unsafe_code)]

mod context;
mod cuda;
mod memory;
mod module;
#[cfg(test)]
pub(crate) mod on_host;
pub(crate) mod probe;
mod region;
mod worker;

pub(crate) use cuda::CudaDevice;
pub use memory::DeviceMemory;
pub(crate) use memory::{PinnedMemory, register};
pub use module::KernelModule;
pub use probe::DeviceInfo;
pub use region::{CudaDevices, CudaMemory, CudaRegion, DmaBuf, DmaBufExportError, PointerError};

use cudarc::driver::result::DriverError;

use crate::device::DeviceError;

/// Attaches the name of a driver call to its error.
trait DriverResultExt<T> {
    fn with_call_name(self, call_name: &'static str) -> Result<T, DeviceError>;
}

impl<T> DriverResultExt<T> for Result<T, DriverError> {
    fn with_call_name(self, call_name: &'static str) -> Result<T, DeviceError> {
        self.map_err(|error| DeviceError::Driver {
            call: call_name,
            reason: error.to_string(),
        })
    }
}

//! Detects the CUDA driver, its version and its devices, without creating a CUDA context.
//!
//! Invariant: the functions that query the driver may be called only after [`driver_is_present`]
//! has returned `true`. The CUDA bindings panic if they cannot load the driver's library or one of
//! its symbols, so callers must also catch panics.

use cudarc::driver::{result, sys};

use super::DriverResultExt;
use crate::device::DeviceError;

/// One CUDA device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceInfo {
    /// Index of the device in the driver's order.
    pub ordinal: i32,
    /// Name reported by the driver.
    pub name: String,
    /// Compute capability as `(major, minor)`: `(9, 0)` is sm_90.
    pub compute_capability: (i32, i32),
    /// Total device memory in bytes.
    pub memory_bytes: usize,
}

/// Whether the driver's library can be loaded.
pub(crate) fn driver_is_present() -> bool {
    // SAFETY: this loads libcuda if it is installed. The library's initialisers are safe to run at
    // any time.
    unsafe { sys::is_culib_present() }
}

/// Whether NVRTC, CUDA's run-time compiler, can be loaded.
pub(crate) fn compiler_is_present() -> bool {
    // SAFETY: this loads libnvrtc if it is installed. The library's initialisers are safe to run at
    // any time.
    unsafe { cudarc::nvrtc::sys::is_culib_present() }
}

/// Returns the CUDA version that the driver supports, as `(major, minor)`.
pub(crate) fn driver_version() -> Result<(i32, i32), DeviceError> {
    result::init().with_call_name("cuInit")?;
    let mut encoded_version = 0;
    // SAFETY: the driver is loaded and initialised, and the pointer refers to a live integer.
    unsafe { sys::cuDriverGetVersion(&raw mut encoded_version) }
        .result()
        .with_call_name("cuDriverGetVersion")?;
    Ok((encoded_version / 1000, encoded_version % 1000 / 10))
}

/// Lists the driver's devices.
pub(crate) fn devices() -> Result<Vec<DeviceInfo>, DeviceError> {
    let device_count = result::device::get_count().with_call_name("cuDeviceGetCount")?;
    (0..device_count).map(device_info).collect()
}

/// Describes the device with this ordinal.
pub(super) fn device_info(device_ordinal: i32) -> Result<DeviceInfo, DeviceError> {
    query_device(device_ordinal).with_call_name("cuDeviceGetAttribute")
}

fn query_device(device_ordinal: i32) -> Result<DeviceInfo, result::DriverError> {
    use sys::CUdevice_attribute::{
        CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR as MAJOR,
        CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR as MINOR,
    };
    let device_handle = result::device::get(device_ordinal)?;
    // SAFETY: the driver has just returned the handle.
    let (major, minor, memory_bytes) = unsafe {
        (
            result::device::get_attribute(device_handle, MAJOR)?,
            result::device::get_attribute(device_handle, MINOR)?,
            result::device::total_mem(device_handle)?,
        )
    };
    Ok(DeviceInfo {
        ordinal: device_ordinal,
        name: result::device::get_name(device_handle)?,
        compute_capability: (major, minor),
        memory_bytes,
    })
}

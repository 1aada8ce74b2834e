//! A GPU's primary CUDA context, which the whole process shares, and the kernels loaded into it.
//!
//! The kernels are bundled as PTX, NVIDIA's portable assembly language, for compute capability 8.0
//! (sm_80) and later. If the driver rejects the PTX, the CUDA source is compiled at run time
//! instead. That requires NVRTC, NVIDIA's run-time compiler.
//!
//! Invariant: a context outlives everything that was created in it.

use std::ffi::CString;
use std::ptr;
use std::sync::Arc;

use cudarc::driver::{result, sys};
use cudarc::nvrtc::{CompileOptions, compile_ptx_with_opts};

use super::DriverResultExt;
use crate::device::DeviceError;

/// A GPU and its primary CUDA context.
#[derive(Debug)]
pub(crate) struct CudaContext {
    pub(super) device: sys::CUdevice,
    context_handle: sys::CUcontext,
}

// SAFETY: driver handles may be used from any thread.
unsafe impl Send for CudaContext {}
// SAFETY: driver handles may be used from several threads at once; the driver synchronises
// internally.
unsafe impl Sync for CudaContext {}

impl CudaContext {
    /// Retains the primary context of the device with this ordinal. The caller must have checked
    /// that the CUDA driver is installed.
    pub(crate) fn open(device_ordinal: i32) -> Result<Arc<Self>, DeviceError> {
        result::init().with_call_name("cuInit")?;
        let device_handle = result::device::get(device_ordinal).with_call_name("cuDeviceGet")?;
        // SAFETY: the driver has just returned the device.
        let context_handle = unsafe { result::primary_ctx::retain(device_handle) }
            .with_call_name("cuDevicePrimaryCtxRetain")?;
        Ok(Arc::new(Self {
            device: device_handle,
            context_handle,
        }))
    }

    /// Makes the context current on the calling thread, and does not restore the previous one. Call
    /// this only on threads that this crate created. On other threads, use `enter_scoped`.
    pub(crate) fn make_current(&self) -> Result<(), DeviceError> {
        // SAFETY: the context is retained for the lifetime of `self`.
        unsafe { result::ctx::set_current(self.context_handle) }.with_call_name("cuCtxSetCurrent")
    }

    /// Makes the context current until the guard is dropped. Use this on the application's threads.
    pub(super) fn enter_scoped(&self) -> Result<ContextGuard, DeviceError> {
        let previous_context = result::ctx::get_current().with_call_name("cuCtxGetCurrent")?;
        self.make_current()?;
        Ok(ContextGuard(previous_context.unwrap_or(ptr::null_mut())))
    }

    pub(super) fn device_attribute(
        &self,
        attribute: sys::CUdevice_attribute,
    ) -> Result<i32, DeviceError> {
        // SAFETY: the device handle came from the driver.
        unsafe { result::device::get_attribute(self.device, attribute) }
            .with_call_name("cuDeviceGetAttribute")
    }

    /// Whether memory that was allocated in `memory_context` can be used in this context. Memory
    /// from a CUDA memory pool has a null context, and is always accepted.
    pub(super) fn matches(&self, memory_context: sys::CUcontext) -> bool {
        memory_context.is_null() || memory_context == self.context_handle
    }
}

impl Drop for CudaContext {
    fn drop(&mut self) {
        // SAFETY: the context was retained exactly once, in `open`.
        let _ = unsafe { result::primary_ctx::release(self.device) };
    }
}

/// Restores the thread's previous context on drop.
pub(super) struct ContextGuard(sys::CUcontext);

impl Drop for ContextGuard {
    fn drop(&mut self) {
        // SAFETY: this is the thread's previous context, or null.
        let _ = unsafe { result::ctx::set_current(self.0) };
    }
}

/// CUDA source, and the PTX that `tools/cuda-kernels` compiled from it.
pub(super) struct KernelSource {
    pub(super) text: &'static str,
    pub(super) ptx: &'static str,
}

/// Kernels loaded into a context.
#[derive(Debug)]
pub(super) struct LoadedModule {
    pub(super) context: Arc<CudaContext>,
    module_handle: sys::CUmodule,
}

// SAFETY: driver handles may be used from any thread.
unsafe impl Send for LoadedModule {}
// SAFETY: driver handles may be used from several threads at once; the driver synchronises
// internally.
unsafe impl Sync for LoadedModule {}

impl LoadedModule {
    /// Loads the kernels. `context` must be current on the calling thread.
    pub(super) fn new(
        context: &Arc<CudaContext>,
        source: &KernelSource,
    ) -> Result<Self, DeviceError> {
        Ok(Self {
            module_handle: load_module(context.device, source)?,
            context: context.clone(),
        })
    }

    pub(super) fn find_function(&self, name: &str) -> Result<sys::CUfunction, DeviceError> {
        // SAFETY: the module is loaded.
        unsafe { result::module::get_function(self.module_handle, c_string(name)) }
            .with_call_name("cuModuleGetFunction")
    }
}

impl Drop for LoadedModule {
    fn drop(&mut self) {
        // Driver errors during cleanup are ignored.
        let Ok(_context_guard) = self.context.enter_scoped() else {
            return;
        };
        // SAFETY: the module was loaded in `new`. No handle from `find_function` outlives the
        // module, because every holder of such a handle also holds the module.
        let _ = unsafe { result::module::unload(self.module_handle) };
    }
}

fn c_string(text: &str) -> CString {
    CString::new(text).unwrap_or_default()
}

fn load_module(
    device_handle: sys::CUdevice,
    source: &KernelSource,
) -> Result<sys::CUmodule, DeviceError> {
    let load_ptx = |ptx: &str| {
        let ptx_string = c_string(ptx);
        // SAFETY: the PTX is NUL-terminated, and the driver no longer needs it after the call
        // returns.
        unsafe { result::module::load_data(ptx_string.as_ptr().cast()) }
            .with_call_name("cuModuleLoadData")
    };
    let ptx_error = match load_ptx(source.ptx) {
        Err(ptx_error) if super::probe::compiler_is_present() => ptx_error,
        result => return result,
    };
    tracing::info!(
        error = %ptx_error,
        "the CUDA driver rejected the bundled PTX; compiling the GPU kernels from source"
    );
    let device_info = super::probe::device_info(device_handle)?;
    let (major, minor) = device_info.compute_capability;
    let compile_options = CompileOptions {
        options: vec![format!("--gpu-architecture=compute_{major}{minor}")],
        ..CompileOptions::default()
    };
    let compiled_ptx = compile_ptx_with_opts(source.text, compile_options).map_err(|error| {
        DeviceError::Driver {
            call: "nvrtcCompileProgram",
            reason: error.to_string(),
        }
    })?;
    load_ptx(&compiled_ptx.to_src())
}

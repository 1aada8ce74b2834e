//! A device's primary context, which all that a process does on the device shares, and kernels that are loaded into it.
//!
//! The PTX that is shipped serves every device from sm_80 on; a driver that does not know its version gets what the run-time
//! compiler makes of the source, where there is one.
//!
//! Invariant: a context lives as long as anything that was made in it.

use std::ffi::CString;
use std::ptr;
use std::sync::Arc;

use cudarc::driver::{result, sys};
use cudarc::nvrtc::{CompileOptions, compile_ptx_with_opts};

use super::DriverResultExt;
use crate::device::DeviceError;

/// A device, and its primary context.
#[derive(Debug)]
pub(crate) struct Context {
    pub(super) device: sys::CUdevice,
    context: sys::CUcontext,
}

// SAFETY: handles of the driver, which may be used from every thread.
unsafe impl Send for Context {}
// SAFETY: as above; the driver locks what it shares.
unsafe impl Sync for Context {}

impl Context {
    /// That of this device. The driver is there.
    pub(crate) fn open(ordinal: i32) -> Result<Arc<Self>, DeviceError> {
        result::init().in_call("cuInit")?;
        let device = result::device::get(ordinal).in_call("cuDeviceGet")?;
        // SAFETY: the driver has just given the device.
        let context = unsafe { result::primary_ctx::retain(device) }.in_call("cuDevicePrimaryCtxRetain")?;
        Ok(Arc::new(Self { device, context }))
    }

    /// Makes it that of the calling thread, which is one of ours.
    pub(crate) fn make_current(&self) -> Result<(), DeviceError> {
        // SAFETY: the context is retained as long as `self` is.
        unsafe { result::ctx::set_current(self.context) }.in_call("cuCtxSetCurrent")
    }

    /// The same for a thread of somebody else, until the value is dropped.
    pub(super) fn enter_scoped(&self) -> Result<ContextGuard, DeviceError> {
        let before = result::ctx::get_current().in_call("cuCtxGetCurrent")?;
        self.make_current()?;
        Ok(ContextGuard(before.unwrap_or(ptr::null_mut())))
    }

    pub(super) fn attribute(&self, attribute: sys::CUdevice_attribute) -> Result<i32, DeviceError> {
        // SAFETY: the driver has given the device.
        unsafe { result::device::get_attribute(self.device, attribute) }.in_call("cuDeviceGetAttribute")
    }

    /// Whether a pointer's context is this one; memory of a pool has none.
    pub(super) fn matches(&self, context: sys::CUcontext) -> bool {
        context.is_null() || context == self.context
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: retained once, in `open`.
        let _ = unsafe { result::primary_ctx::release(self.device) };
    }
}

/// Gives a thread the context back that it had.
pub(super) struct ContextGuard(sys::CUcontext);

impl Drop for ContextGuard {
    fn drop(&mut self) {
        // SAFETY: the thread's own context, or none.
        let _ = unsafe { result::ctx::set_current(self.0) };
    }
}

/// What kernels are written in, and what `tools/cuda-kernels` made of it.
pub(super) struct KernelSource {
    pub(super) text: &'static str,
    pub(super) ptx: &'static str,
}

/// Kernels in a context.
#[derive(Debug)]
pub(super) struct LoadedModule {
    pub(super) context: Arc<Context>,
    module: sys::CUmodule,
}

// SAFETY: a handle of the driver, which may be used from every thread.
unsafe impl Send for LoadedModule {}
// SAFETY: as above; the driver locks what it shares.
unsafe impl Sync for LoadedModule {}

impl LoadedModule {
    /// Into the context of the calling thread, which is this one.
    pub(super) fn new(context: &Arc<Context>, source: &KernelSource) -> Result<Self, DeviceError> {
        Ok(Self { module: load(context.device, source)?, context: context.clone() })
    }

    pub(super) fn function(&self, name: &str) -> Result<sys::CUfunction, DeviceError> {
        // SAFETY: the module is loaded.
        unsafe { result::module::get_function(self.module, c_string(name)) }.in_call("cuModuleGetFunction")
    }
}

impl Drop for LoadedModule {
    fn drop(&mut self) {
        // What a driver says about the end of what was given up changes nothing any more.
        let Ok(_entered) = self.context.enter_scoped() else { return };
        // SAFETY: loaded in `new`, and whoever has the functions has this.
        let _ = unsafe { result::module::unload(self.module) };
    }
}

fn c_string(text: &str) -> CString {
    CString::new(text).unwrap_or_default()
}

fn load(device: sys::CUdevice, source: &KernelSource) -> Result<sys::CUmodule, DeviceError> {
    let image = |ptx: &str| {
        let image = c_string(ptx);
        // SAFETY: PTX, ended by a zero, which the driver has compiled when the call returns.
        unsafe { result::module::load_data(image.as_ptr().cast()) }.in_call("cuModuleLoadData")
    };
    let err = match image(source.ptx) {
        Err(err) if super::probe::compiler_is_present() => err,
        loaded => return loaded,
    };
    tracing::info!(refused = %err, "the driver rejected the bundled PTX; compiling the kernels from source");
    let found = super::probe::device(device)?;
    let (major, minor) = found.compute_capability;
    let options = CompileOptions {
        options: vec![format!("--gpu-architecture=compute_{major}{minor}")],
        ..CompileOptions::default()
    };
    let compiled = compile_ptx_with_opts(source.text, options)
        .map_err(|error| DeviceError::Driver { call: "nvrtcCompileProgram", reason: error.to_string() })?;
    image(&compiled.to_src())
}

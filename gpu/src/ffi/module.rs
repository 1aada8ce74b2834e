//! The kernels of the code on a device, and streams that copy and launch.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;
use std::time::Instant;

use cudarc::driver::{result, sys};

use super::DriverResultExt;
use super::context::{Context, KernelSource, LoadedModule};
use crate::device::DeviceError;
use crate::work::{Kernel, Launch, Stripe, THREADS, Work, launches};

const CODE: KernelSource =
    KernelSource { text: include_str!("../kernel/code.cu"), ptx: include_str!("../kernel/code.ptx") };

/// The kernels on one device, in its primary context.
#[derive(Debug)]
pub struct Module {
    loaded: LoadedModule,
    functions: [sys::CUfunction; Kernel::ALL.len()],
    name: String,
}

// SAFETY: handles of the driver, which may be used from every thread.
unsafe impl Send for Module {}
// SAFETY: as above; the driver locks what it shares.
unsafe impl Sync for Module {}

impl Module {
    /// On that device. The driver is there.
    pub(crate) fn open(ordinal: i32) -> Result<Arc<Self>, DeviceError> {
        let context = Context::open(ordinal)?;
        let name = result::device::get_name(context.device).in_call("cuDeviceGetName")?;
        context.make_current()?;
        let loaded = LoadedModule::new(&context, &CODE)?;
        let mut functions = [ptr::null_mut(); _];
        for (kernel, function) in Kernel::ALL.into_iter().zip(&mut functions) {
            *function = loaded.function(kernel.name())?;
        }
        Ok(Arc::new(Self { loaded, functions, name }))
    }

    /// The device's name.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Where its kernels are.
    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.loaded.context
    }

    /// Makes the context that of the calling thread.
    pub(crate) fn make_current(&self) -> Result<(), DeviceError> {
        self.context().make_current()
    }
}

/// A stream, and the event at its end.
#[derive(Debug)]
pub(crate) struct Stream {
    context: Arc<Context>,
    stream: sys::CUstream,
    end: sys::CUevent,
}

// SAFETY: handles of the driver, which may be used from every thread.
unsafe impl Send for Stream {}

impl Stream {
    /// In the context of the calling thread, which is this one.
    pub(crate) fn new(context: &Arc<Context>) -> Result<Self, DeviceError> {
        let stream =
            result::stream::create(result::stream::StreamKind::NonBlocking).in_call("cuStreamCreate")?;
        let mut created = Self { context: context.clone(), stream, end: ptr::null_mut() };
        created.end =
            result::event::create(sys::CUevent_flags::CU_EVENT_DISABLE_TIMING).in_call("cuEventCreate")?;
        Ok(created)
    }

    /// # Safety
    /// `bytes` at `from` are host memory of this process that the driver may read until the stream is past this, and `bytes` at
    /// `to` are of the device's memory, and nobody else uses them meanwhile.
    pub(crate) unsafe fn copy_in(&self, to: u64, from: *const u8, bytes: usize) -> Result<(), DeviceError> {
        // SAFETY: as the caller promises.
        unsafe { sys::cuMemcpyHtoDAsync_v2(to, from.cast(), bytes, self.stream) }
            .result()
            .in_call("cuMemcpyHtoDAsync")
    }

    /// # Safety
    /// As [`Stream::copy_in`], the other way: the driver may write to `to` until the stream is past this.
    pub(crate) unsafe fn copy_out(&self, to: *mut u8, from: u64, bytes: usize) -> Result<(), DeviceError> {
        // SAFETY: as the caller promises.
        unsafe { sys::cuMemcpyDtoHAsync_v2(to.cast(), from, bytes, self.stream) }
            .result()
            .in_call("cuMemcpyDtoHAsync")
    }

    /// # Safety
    /// Both ranges are of the device's memory, and do not overlap.
    pub(crate) unsafe fn copy_within(&self, to: u64, from: u64, bytes: usize) -> Result<(), DeviceError> {
        // SAFETY: as the caller promises.
        unsafe { result::memcpy_dtod_async(to, from, bytes, self.stream) }.in_call("cuMemcpyDtoDAsync")
    }

    /// Launches equal work on stripes, with the kernels of this stream's context.
    ///
    /// # Safety
    /// Every stripe lies in the device's memory, in 14 places of its length, and nobody else uses them until the stream is past this.
    pub(crate) unsafe fn launch(
        &self,
        module: &Module,
        work: &Work,
        stripes: &[Stripe],
    ) -> Result<(), DeviceError> {
        let plan = work.plan();
        let function = module.functions[work.kernel as usize];
        for Launch { blocks, stripes, batch } in launches(stripes) {
            let batch = (&raw const *batch).cast_mut().cast::<c_void>();
            let mut arguments = [batch, plan.as_ptr().cast_mut().cast::<c_void>()];
            let parameters = if plan.is_empty() { &mut arguments[..1] } else { &mut arguments[..] };
            // SAFETY: the parameters are those of the kernel; the rest is the caller's promise.
            unsafe { self.run(function, (blocks, stripes), parameters)? };
        }
        Ok(())
    }

    /// Launches a kernel on a grid of blocks.
    ///
    /// # Safety
    /// The function is of this stream's context and takes these parameters, which are read before the call returns. What they name is of the
    /// device's memory, and nobody else uses it until the stream is past this.
    pub(super) unsafe fn run(
        &self,
        function: sys::CUfunction,
        (columns, rows): (u32, u32),
        parameters: &mut [*mut c_void],
    ) -> Result<(), DeviceError> {
        let (grid, block) = ((columns, rows, 1), (THREADS, 1, 1));
        // SAFETY: as the caller promises.
        unsafe { result::launch_kernel(function, grid, block, 0, self.stream, parameters) }
            .in_call("cuLaunchKernel")
    }

    /// Marks the end of what was begun.
    pub(crate) fn record_event(&self) -> Result<(), DeviceError> {
        // SAFETY: both are alive as long as `self`.
        unsafe { result::event::record(self.end, self.stream) }.in_call("cuEventRecord")
    }

    /// Whether all that was begun before the mark is done.
    pub(crate) fn is_done(&self) -> Result<bool, DeviceError> {
        // SAFETY: the event is alive as long as `self`.
        match unsafe { result::event::query(self.end) } {
            Err(error) if error.0 == sys::CUresult::CUDA_ERROR_NOT_READY => Ok(false),
            other => other.map(|()| true).in_call("cuEventQuery"),
        }
    }

    /// Waits for it, so long at most.
    pub(crate) fn finish(&self, timeout: std::time::Duration) -> Result<(), DeviceError> {
        self.record_event()?;
        let since = Instant::now();
        while !self.is_done()? {
            if since.elapsed() > timeout {
                return Err(DeviceError::Hung(timeout));
            }
            std::hint::spin_loop();
        }
        Ok(())
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let Ok(_entered) = self.context.enter_scoped() else { return };
        // SAFETY: made in `new`; the driver keeps a stream until what is in it is done.
        unsafe {
            if !self.end.is_null() {
                let _ = result::event::destroy(self.end);
            }
            let _ = result::stream::destroy(self.stream);
        }
    }
}

//! Loads the erasure coding kernels onto a GPU (the *device*), and wraps the CUDA streams that run
//! kernels and memory copies.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;
use std::time::Instant;

use cudarc::driver::{result, sys};

use super::DriverResultExt;
use super::context::{CudaContext, KernelSource, LoadedModule};
use crate::device::DeviceError;
use crate::work::{
    Kernel, KernelLaunch, Stripe, StripeOperation, THREADS_PER_BLOCK, split_into_launches,
};

const ERASURE_KERNEL_SOURCE: KernelSource = KernelSource {
    text: include_str!("../kernel/code.cu"),
    ptx: include_str!("../kernel/code.ptx"),
};

/// The erasure coding kernels, loaded into a device's primary CUDA context.
#[derive(Debug)]
pub struct KernelModule {
    loaded_module: LoadedModule,
    kernel_functions: [sys::CUfunction; Kernel::ALL.len()],
    device_name: String,
}

// SAFETY: driver handles may be used from any thread.
unsafe impl Send for KernelModule {}
// SAFETY: driver handles may be used from several threads at once; the driver synchronises
// internally.
unsafe impl Sync for KernelModule {}

impl KernelModule {
    /// Loads the kernels on the device with this ordinal. The caller must have checked that the
    /// CUDA driver is installed.
    pub(crate) fn open(device_ordinal: i32) -> Result<Arc<Self>, DeviceError> {
        let context = CudaContext::open(device_ordinal)?;
        let device_name =
            result::device::get_name(context.device).with_call_name("cuDeviceGetName")?;
        context.make_current()?;
        let loaded_module = LoadedModule::new(&context, &ERASURE_KERNEL_SOURCE)?;
        let mut kernel_functions = [ptr::null_mut(); _];
        for (kernel, function) in Kernel::ALL.into_iter().zip(&mut kernel_functions) {
            *function = loaded_module.find_function(kernel.name())?;
        }
        Ok(Arc::new(Self {
            loaded_module,
            kernel_functions,
            device_name,
        }))
    }

    /// The device's name.
    pub(crate) fn name(&self) -> &str {
        &self.device_name
    }

    /// Returns the context that the kernels are loaded in.
    pub(crate) fn context(&self) -> &Arc<CudaContext> {
        &self.loaded_module.context
    }

    /// Makes the kernels' CUDA context current on the calling thread.
    pub(crate) fn make_context_current(&self) -> Result<(), DeviceError> {
        self.context().make_current()
    }
}

/// A CUDA stream, with an event that signals when all queued memory copies and kernels have
/// completed.
#[derive(Debug)]
pub(crate) struct Stream {
    context: Arc<CudaContext>,
    handle: sys::CUstream,
    completion_event: sys::CUevent,
}

// SAFETY: driver handles may be used from any thread.
unsafe impl Send for Stream {}

impl Stream {
    /// Creates a stream. `context` must be current on the calling thread.
    pub(crate) fn new(context: &Arc<CudaContext>) -> Result<Self, DeviceError> {
        let handle = result::stream::create(result::stream::StreamKind::NonBlocking)
            .with_call_name("cuStreamCreate")?;
        let mut new_stream = Self {
            context: context.clone(),
            handle,
            completion_event: ptr::null_mut(),
        };
        new_stream.completion_event =
            result::event::create(sys::CUevent_flags::CU_EVENT_DISABLE_TIMING)
                .with_call_name("cuEventCreate")?;
        Ok(new_stream)
    }

    /// # Safety
    /// `source_ptr` must point to `byte_count` bytes of host memory that stay readable until the
    /// copy completes. `destination_address` must point to `byte_count` bytes of device memory that
    /// nothing else uses meanwhile.
    pub(crate) unsafe fn copy_to_device(
        &self,
        destination_address: u64,
        source_ptr: *const u8,
        byte_count: usize,
    ) -> Result<(), DeviceError> {
        // SAFETY: guaranteed by the caller.
        unsafe {
            sys::cuMemcpyHtoDAsync_v2(
                destination_address,
                source_ptr.cast(),
                byte_count,
                self.handle,
            )
        }
        .result()
        .with_call_name("cuMemcpyHtoDAsync")
    }

    /// # Safety
    /// `destination_ptr` must point to `byte_count` bytes of host memory that stay writable until
    /// the copy completes. `source_address` must point to `byte_count` bytes of device memory.
    /// Nothing else may use either range meanwhile.
    pub(crate) unsafe fn copy_to_host(
        &self,
        destination_ptr: *mut u8,
        source_address: u64,
        byte_count: usize,
    ) -> Result<(), DeviceError> {
        // SAFETY: guaranteed by the caller.
        unsafe {
            sys::cuMemcpyDtoHAsync_v2(
                destination_ptr.cast(),
                source_address,
                byte_count,
                self.handle,
            )
        }
        .result()
        .with_call_name("cuMemcpyDtoHAsync")
    }

    /// # Safety
    /// Both ranges must be device memory, and must not overlap.
    pub(crate) unsafe fn copy_within_device(
        &self,
        destination_address: u64,
        source_address: u64,
        byte_count: usize,
    ) -> Result<(), DeviceError> {
        // SAFETY: guaranteed by the caller.
        unsafe {
            result::memcpy_dtod_async(destination_address, source_address, byte_count, self.handle)
        }
        .with_call_name("cuMemcpyDtoDAsync")
    }

    /// Launches the kernel for `operation` on all of `stripes`, without waiting. `module` must
    /// belong to this stream's context.
    ///
    /// # Safety
    /// All 14 shards of every stripe must be in device memory, and nothing else may use them until
    /// the kernel completes.
    pub(crate) unsafe fn launch(
        &self,
        module: &KernelModule,
        operation: &StripeOperation,
        stripes: &[Stripe],
    ) -> Result<(), DeviceError> {
        let coefficient_words = operation.coefficient_words();
        let kernel_function = module.kernel_functions[operation.kernel as usize];
        for KernelLaunch {
            block_count,
            stripes,
            stripes_parameter,
        } in split_into_launches(stripes)
        {
            let batch_parameter = (&raw const *stripes_parameter).cast_mut().cast::<c_void>();
            let mut all_parameters = [
                batch_parameter,
                coefficient_words.as_ptr().cast_mut().cast::<c_void>(),
            ];
            let parameters = if coefficient_words.is_empty() {
                &mut all_parameters[..1]
            } else {
                &mut all_parameters[..]
            };
            // SAFETY: the parameters match the kernel's signature, and the caller guarantees that
            // the stripes are valid device memory.
            unsafe { self.launch_function(kernel_function, block_count, stripes, parameters)? };
        }
        Ok(())
    }

    /// Launches a kernel on a grid of CUDA thread blocks.
    ///
    /// # Safety
    /// `kernel_function` must belong to this stream's context, and `parameters` must match its
    /// signature. The driver reads the parameters before the call returns. Pointers among them must
    /// point to device memory that nothing else uses until the kernel completes.
    pub(super) unsafe fn launch_function(
        &self,
        kernel_function: sys::CUfunction,
        grid_width: u32,
        grid_height: u32,
        parameters: &mut [*mut c_void],
    ) -> Result<(), DeviceError> {
        let grid_dim = (grid_width, grid_height, 1);
        let block_dim = (THREADS_PER_BLOCK, 1, 1);
        // SAFETY: guaranteed by the caller.
        unsafe {
            result::launch_kernel(
                kernel_function,
                grid_dim,
                block_dim,
                0,
                self.handle,
                parameters,
            )
        }
        .with_call_name("cuLaunchKernel")
    }

    /// Queues `completion_event` on the stream. The event fires when everything launched so far has
    /// completed.
    pub(crate) fn record_completion_event(&self) -> Result<(), DeviceError> {
        // SAFETY: the event and the stream live as long as `self`.
        unsafe { result::event::record(self.completion_event, self.handle) }
            .with_call_name("cuEventRecord")
    }

    /// Whether everything that was launched before the last `record_completion_event` has
    /// completed.
    pub(crate) fn is_done(&self) -> Result<bool, DeviceError> {
        // SAFETY: the event is alive as long as `self`.
        match unsafe { result::event::query(self.completion_event) } {
            Err(error) if error.0 == sys::CUresult::CUDA_ERROR_NOT_READY => Ok(false),
            result => result.map(|()| true).with_call_name("cuEventQuery"),
        }
    }

    /// Busy-waits until everything launched so far has completed, for at most `timeout`.
    pub(crate) fn finish(&self, timeout: std::time::Duration) -> Result<(), DeviceError> {
        self.record_completion_event()?;
        let started_at = Instant::now();
        while !self.is_done()? {
            if started_at.elapsed() > timeout {
                return Err(DeviceError::Hung(timeout));
            }
            std::hint::spin_loop();
        }
        Ok(())
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let Ok(_context_guard) = self.context.enter_scoped() else {
            return;
        };
        // SAFETY: both handles were created in `new`. If the stream is still busy, the driver
        // defers destroying it.
        unsafe {
            if !self.completion_event.is_null() {
                let _ = result::event::destroy(self.completion_event);
            }
            let _ = result::stream::destroy(self.handle);
        }
    }
}

//! Three kinds of memory that the CUDA driver manages:
//!
//! - pinned host memory that the driver allocates;
//! - existing host memory that is registered with the driver;
//! - device (GPU) memory.
//!
//! Invariant: each allocation is freed once, after its last use. Memory that a hung device may
//! still use is leaked instead.

use std::any::Any;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::slice;
use std::sync::Arc;

use cudarc::driver::{result, sys};
use tenfour_types::Scaled;
use tenfour_types::limits::{SHARD_ALIGN_BYTES, TOTAL_SHARDS};

use super::context::CudaContext;
use super::module::Stream;
use super::{DriverResultExt, KernelModule};
use crate::device::{DeviceError, catch_driver_panic};
use crate::engine::BATCH_TIMEOUT;
use crate::host_memory::RegisteredRanges;
use crate::work::{Stripe, StripeOperation};

/// Page-locked host memory that the driver allocates, and that the device can access by DMA.
pub(crate) struct PinnedMemory {
    context: Arc<CudaContext>,
    start: NonNull<u8>,
    size_bytes: usize,
}

// SAFETY: this is plain memory, and only the owner of the value can access it.
unsafe impl Send for PinnedMemory {}
// SAFETY: a shared reference allows only reads.
unsafe impl Sync for PinnedMemory {}

impl PinnedMemory {
    /// Allocates zeroed memory.
    pub(crate) fn new(context: &Arc<CudaContext>, size_bytes: usize) -> Result<Self, DeviceError> {
        let _context_guard = context.enter_scoped()?;
        // SAFETY: a context is current. `CU_MEMHOSTALLOC_PORTABLE` makes the memory usable from all
        // contexts.
        let start = unsafe { result::malloc_host(size_bytes, sys::CU_MEMHOSTALLOC_PORTABLE) }
            .with_call_name("cuMemHostAlloc")?;
        let allocation_error = DeviceError::Driver {
            call: "cuMemHostAlloc",
            reason: "out of memory".to_owned(),
        };
        let start = NonNull::new(start.cast::<u8>()).ok_or(allocation_error)?;
        // SAFETY: the allocation is `size_bytes` long, and exclusively ours.
        unsafe { start.write_bytes(0, size_bytes) };
        Ok(Self {
            context: context.clone(),
            start,
            size_bytes,
        })
    }
}

impl Deref for PinnedMemory {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the whole allocation is initialised, and lives as long as `self`. The device
        // writes to the memory only while a running batch of GPU jobs owns this value.
        unsafe { slice::from_raw_parts(self.start.as_ptr(), self.size_bytes) }
    }
}

impl DerefMut for PinnedMemory {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: the slice is valid for the same reasons as in `deref`, and `self` is borrowed
        // exclusively.
        unsafe { slice::from_raw_parts_mut(self.start.as_ptr(), self.size_bytes) }
    }
}

impl Drop for PinnedMemory {
    fn drop(&mut self) {
        let Ok(_context_guard) = self.context.enter_scoped() else {
            return;
        };
        // SAFETY: allocated in `new`.
        let _ = unsafe { result::free_host(self.start.as_ptr().cast()) };
    }
}

impl fmt::Debug for PinnedMemory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "PinnedMemory({} bytes)", self.size_bytes)
    }
}

/// A range of host memory that is registered with the driver, and is unregistered on drop.
/// `_mapping_owner` keeps the range mapped until then.
struct HostRegistration {
    module: Arc<KernelModule>,
    start_address: usize,
    _mapping_owner: Box<dyn Any + Send + Sync>,
}

impl Drop for HostRegistration {
    fn drop(&mut self) {
        let _ = self.module.make_context_current();
        // SAFETY: the memory was registered at that address. It is still mapped, because the owner
        // is dropped only afterwards.
        let _ = unsafe { sys::cuMemHostUnregister(self.start_address as *mut _) };
    }
}

/// Registers (pins) a range of this process's memory, so that the device can read it directly. The
/// range stays pinned for as long as it is in `registered_ranges`. The driver rejects a range that
/// is not mapped.
///
/// `mapping_owner` must keep the range mapped while it is registered. If the range were remapped,
/// the device would keep reading the old pinned pages, and its output would be wrong.
pub(crate) fn register(
    module: &Arc<KernelModule>,
    registered_ranges: &RegisteredRanges,
    mapping_owner: Box<dyn Any + Send + Sync>,
    start_address: usize,
    size_bytes: usize,
) -> Result<(), DeviceError> {
    module.make_context_current()?;
    // SAFETY: the call either pins pages of this process or fails. It does not access their
    // contents.
    unsafe {
        sys::cuMemHostRegister_v2(
            start_address as *mut _,
            size_bytes,
            sys::CU_MEMHOSTREGISTER_PORTABLE,
        )
    }
    .result()
    .with_call_name("cuMemHostRegister")?;
    registered_ranges.add(
        start_address,
        size_bytes,
        HostRegistration {
            module: module.clone(),
            start_address,
            _mapping_owner: mapping_owner,
        },
    );
    Ok(())
}

/// Device memory that holds consecutive stripes. Each stripe is stored as 14 consecutive shards,
/// data shards first.
#[derive(Debug)]
pub struct DeviceMemory {
    stream: Stream,
    module: Arc<KernelModule>,
    start_address: u64,
    size_bytes: usize,
    free_on_drop: bool,
}

impl DeviceMemory {
    /// Allocates device memory.
    pub(crate) fn new(module: &Arc<KernelModule>, size_bytes: usize) -> Result<Self, DeviceError> {
        module.make_context_current()?;
        let stream = Stream::new(module.context())?;
        // SAFETY: a context is current.
        let start_address =
            unsafe { result::malloc_sync(size_bytes) }.with_call_name("cuMemAlloc")?;
        Ok(Self {
            stream,
            module: module.clone(),
            start_address,
            size_bytes,
            free_on_drop: true,
        })
    }

    /// Wraps device memory that was allocated elsewhere, such as a network card's receive buffer.
    ///
    /// # Safety
    /// `start_address` must be a multiple of 16, and point to `size_bytes` bytes of device memory
    /// that outlive the returned value. Nothing else may use that memory while a method runs.
    pub unsafe fn adopt(
        module: &Arc<KernelModule>,
        start_address: u64,
        size_bytes: usize,
    ) -> Result<Self, DeviceError> {
        catch_driver_panic(|| {
            module.make_context_current()?;
            Ok(Self {
                stream: Stream::new(module.context())?,
                module: module.clone(),
                start_address,
                size_bytes,
                free_on_drop: false,
            })
        })
    }

    /// Returns the device address of the first byte.
    #[must_use]
    pub fn address(&self) -> u64 {
        self.start_address
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.size_bytes
    }

    /// Copies host bytes to the start of the device memory, and waits for the copy.
    pub fn write(&mut self, source: &[u8]) -> Result<(), DeviceError> {
        self.check_capacity_and_make_current(source.len())?;
        // SAFETY: both ranges are valid for the length of the copy, and stay valid until `finish`
        // returns. `finish` succeeds only after the copy has completed. After a failure, the driver
        // may still read the caller's memory, which is harmless.
        unsafe {
            self.stream
                .copy_to_device(self.start_address, source.as_ptr(), source.len())?;
        };
        self.finish()
    }

    /// Copies the first `byte_count` bytes of this memory to the host.
    pub fn read(&mut self, byte_count: usize) -> Result<Vec<u8>, DeviceError> {
        self.check_capacity_and_make_current(byte_count)?;
        let mut host_buffer = PinnedMemory::new(self.module.context(), byte_count)?;
        // SAFETY: both ranges are valid for `byte_count` bytes. If waiting for the copy fails,
        // `host_buffer` is leaked.
        unsafe {
            self.stream
                .copy_to_host(host_buffer.as_mut_ptr(), self.start_address, byte_count)?;
        };
        match self.finish() {
            Ok(()) => Ok(host_buffer.to_vec()),
            Err(error) => {
                std::mem::forget(host_buffer);
                Err(error)
            }
        }
    }

    /// Computes the parity of the first `stripe_count` stripes. Blocks the calling thread until the
    /// kernel finishes or times out.
    pub fn encode(&mut self, stripe_count: usize, shard_bytes: usize) -> Result<(), DeviceError> {
        self.launch(stripe_count, shard_bytes, &StripeOperation::encode())?;
        self.finish()
    }

    /// Reconstructs the shards listed in `requested_indices`, in each of the first `stripe_count`
    /// stripes. `is_shard_present` says which shards are available.
    ///
    /// Returns `false` without doing anything if fewer than ten shards are present, or if
    /// `requested_indices` is not a list of one to four missing shards.
    pub fn rebuild(
        &mut self,
        stripe_count: usize,
        shard_bytes: usize,
        is_shard_present: [bool; TOTAL_SHARDS],
        requested_indices: &[usize],
    ) -> Result<bool, DeviceError> {
        let is_missing_shard = |shard_index: &usize| {
            is_shard_present
                .get(*shard_index)
                .is_some_and(|is_present| !is_present)
        };
        let has_enough_shards = is_shard_present
            .iter()
            .filter(|is_present| **is_present)
            .count()
            >= TOTAL_SHARDS - 4;
        let Some(operation) = (has_enough_shards && requested_indices.iter().all(is_missing_shard))
            .then(|| StripeOperation::rebuild(is_shard_present, requested_indices))
            .flatten()
        else {
            return Ok(false);
        };
        self.launch(stripe_count, shard_bytes, &operation)?;
        self.finish()?;
        Ok(true)
    }

    /// Starts `operation` on the first `stripe_count` stripes, without waiting.
    pub(crate) fn launch(
        &mut self,
        stripe_count: usize,
        shard_bytes: usize,
        operation: &StripeOperation,
    ) -> Result<(), DeviceError> {
        let needed_bytes = stripe_count
            .checked_mul(shard_bytes)
            .and_then(|bytes| bytes.checked_mul(TOTAL_SHARDS));
        if shard_bytes == 0
            || needed_bytes.is_none_or(|needed| needed > self.size_bytes)
            || !shard_bytes.is_multiple_of(SHARD_ALIGN_BYTES)
        {
            return Err(DeviceError::Memory {
                // Report at least 1, because `stripes: 0` denotes a failed memory copy.
                stripes: stripe_count.max(1),
                shard_bytes,
                bytes: self.size_bytes,
            });
        }
        self.module.make_context_current()?;
        let stripe_bytes = (shard_bytes * TOTAL_SHARDS) as u64;
        let stripes: Vec<Stripe> = (0..stripe_count as u64)
            .map(|stripe_index| {
                Stripe::in_index_order(
                    self.start_address + stripe_index * stripe_bytes,
                    shard_bytes,
                )
            })
            .collect();
        // SAFETY: the stripes are within this memory, and the caller keeps the memory borrowed
        // until the operation has completed.
        unsafe { self.stream.launch(&self.module, operation, &stripes) }
    }

    /// Starts copying the first `byte_count` bytes to the range that follows them, without waiting.
    /// Used to measure peak memory bandwidth.
    pub(crate) fn launch_copy(&mut self, byte_count: usize) -> Result<(), DeviceError> {
        self.check_capacity_and_make_current(byte_count.saturating_mul(2))?;
        // SAFETY: both ranges are within this memory.
        unsafe {
            self.stream.copy_within_device(
                self.start_address + byte_count as u64,
                self.start_address,
                byte_count,
            )
        }
    }

    /// Waits until all launched kernels and copies have completed, for at most `BATCH_TIMEOUT`.
    pub(crate) fn finish(&mut self) -> Result<(), DeviceError> {
        let result = self.stream.finish(BATCH_TIMEOUT.scaled());
        // Leak the memory after a failure. If the device is still using it, freeing it would block.
        self.free_on_drop &= result.is_ok();
        result
    }

    fn check_capacity_and_make_current(&self, needed_bytes: usize) -> Result<(), DeviceError> {
        if needed_bytes > self.size_bytes {
            return Err(DeviceError::Memory {
                stripes: 0,
                shard_bytes: needed_bytes,
                bytes: self.size_bytes,
            });
        }
        self.module.make_context_current()
    }
}

impl Drop for DeviceMemory {
    fn drop(&mut self) {
        if self.free_on_drop {
            let _ = self.module.make_context_current();
            // SAFETY: the memory was allocated in `new`. Before freeing it, the driver waits for
            // any kernel or copy that still uses it.
            let _ = unsafe { result::free_sync(self.start_address) };
        }
    }
}

//! Access to CUDA device (GPU) memory that the application has allocated, such as a training job's
//! tensors. A *region* ([`CudaRegion`]) is a validated range of such memory.
//!
//! Addresses are validated with the driver. A range is rejected if it is not on a device, was
//! freed, or extends past its allocation. This module never accesses device memory from the CPU.
//!
//! Invariant: a region keeps its memory's owner ([`CudaMemory`]) alive, and never accesses anything
//! outside that memory. Memory that a hung device may still write to is never released.

use std::fmt;
use std::ops::Range;
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::ptr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cudarc::driver::result;
use cudarc::driver::sys::{
    self, CUdevice_attribute as DeviceAttribute, CUpointer_attribute as PointerAttribute,
};
use parking_lot::Mutex;
use tenfour_types::Scaled;

use super::DriverResultExt;
use super::memory::DeviceMemory;
use super::probe::driver_is_present;
use super::worker::DeviceWorker;
use crate::device::{DeviceError, call_with_timeout, catch_driver_panic};
use crate::digest::{SUBTREE_BYTES, device_subtree_count, finish_digest};
use crate::selector::STARTUP_TIMEOUT;

/// Polling interval while waiting for an application's CUDA stream, which may have seconds of work
/// queued.
const STREAM_POLL_INTERVAL: Duration = Duration::from_micros(50);
/// Required alignment of memory that is hashed on the GPU. The BLAKE3 kernels load vectors of this
/// size.
const HASH_ALIGN_BYTES: u64 = 16;

/// Owns memory on a CUDA device, and keeps it allocated.
///
/// Dropping the owner releases the memory. The owner may be dropped on any thread when a transfer
/// completes, so its `Drop` must not block.
///
/// # Safety
///
/// - If the range given by `address()` and `bytes()` is device memory, it must stay allocated until
///   the owner is dropped.
/// - `filled_by` must return `None`, or the handle of a stream that exists when the region is
///   created.
/// - The methods must always return the same values.
pub unsafe trait CudaMemory: Send + Sync + 'static {
    /// Returns the device address of the first byte.
    fn address(&self) -> u64;

    /// Returns the size in bytes.
    fn bytes(&self) -> usize;

    /// Whether the memory may be written to.
    fn is_writable(&self) -> bool;

    /// Returns the handle of a CUDA stream (`CUstream`) whose pending work still reads or writes
    /// the memory. [`CudaDevices::region`] waits for that work. The handle value 1 denotes CUDA's
    /// legacy default stream, and 2 denotes the per-thread default stream.
    fn filled_by(&self) -> Option<u64> {
        None
    }
}

/// Why a pointer was rejected as device memory.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PointerError {
    /// The driver does not know the address.
    #[error(
        "{0:#x} is not CUDA device memory: it is host memory, was freed, or was never allocated"
    )]
    Unknown(u64),
    /// The address is pinned or registered host memory.
    #[error("the memory at {0:#x} is host memory: pass it as a host buffer")]
    Host(u64),
    /// The range extends beyond its allocation.
    #[error(
        "the range of {bytes} bytes at {address:#x} is too long: only {room} bytes of GPU memory \
         are allocated at that address"
    )]
    TooLong {
        /// Start address of the range.
        address: u64,
        /// Number of bytes requested.
        bytes: usize,
        /// Number of bytes that are allocated from `address` onwards.
        room: u64,
    },
    /// A write was requested, but the memory is read-only.
    #[error("the GPU memory at {0:#x} is read-only")]
    ReadOnly(u64),
    /// The CUDA driver is missing, or a driver call failed.
    #[error(transparent)]
    Driver(#[from] DeviceError),
}

/// Why device memory cannot be exported as a DMA-BUF ([`CudaRegion::export_dma_buf`]).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DmaBufExportError(String);

impl From<DeviceError> for DmaBufExportError {
    fn from(error: DeviceError) -> Self {
        Self(error.to_string())
    }
}

/// Creates [`CudaRegion`]s. All regions on one device share a worker, which holds a CUDA context,
/// streams and staging buffers. This type caches the workers. A device's context is released once
/// this value and all of the device's regions have been dropped.
#[derive(Default)]
pub struct CudaDevices {
    workers_by_ordinal: Mutex<Vec<(i32, Arc<DeviceWorker>)>>,
}

impl CudaDevices {
    /// Validates `memory` with the driver, and returns it as a region. If [`CudaMemory::filled_by`]
    /// returns a stream, also waits for the work that is pending on that stream.
    pub fn region(&self, memory: impl CudaMemory) -> Result<CudaRegion, PointerError> {
        let address = memory.address();
        let size_bytes = memory.bytes();
        let pointer_info = call_with_timeout(STARTUP_TIMEOUT.scaled(), move || {
            // Cache a successful check, because searching for the driver's library is slow.
            static DRIVER_LOADED: OnceLock<()> = OnceLock::new();
            if DRIVER_LOADED.get().is_none() {
                if !driver_is_present() {
                    return Err(DeviceError::Missing(
                        "libcuda.so was not found by the dynamic loader".to_owned(),
                    ));
                }
                DRIVER_LOADED.get_or_init(|| ());
            }
            result::init().with_call_name("cuInit")?;
            Ok(validate_device_range(address, size_bytes))
        })??;
        let worker = self.get_or_create_worker(pointer_info.owning_device_ordinal)?;
        let region = CudaRegion {
            worker,
            pointer_info,
            memory: Arc::new(memory),
        };
        catch_driver_panic(|| region.wait_for_application_stream())?;
        Ok(region)
    }

    fn get_or_create_worker(&self, device_ordinal: i32) -> Result<Arc<DeviceWorker>, DeviceError> {
        let mut workers_by_ordinal = self.workers_by_ordinal.lock();
        if let Some((_, worker)) = workers_by_ordinal
            .iter()
            .find(|(cached_ordinal, _)| *cached_ordinal == device_ordinal)
        {
            return Ok(worker.clone());
        }
        let worker = Arc::new(call_with_timeout(STARTUP_TIMEOUT.scaled(), move || {
            DeviceWorker::new(device_ordinal)
        })?);
        workers_by_ordinal.push((device_ordinal, worker.clone()));
        Ok(worker)
    }
}

/// Device memory that is exported as a Linux DMA-BUF, so that the drivers of other devices can
/// access it.
#[derive(Debug)]
pub struct DmaBuf {
    /// The DMA-BUF file descriptor.
    pub file: OwnedFd,
    /// Offset of the region within the DMA-BUF.
    pub offset: u64,
}

/// A range of device memory that is owned by the application.
pub struct CudaRegion {
    worker: Arc<DeviceWorker>,
    pointer_info: PointerInfo,
    memory: Arc<dyn CudaMemory>,
}

impl CudaRegion {
    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns the device address of the first byte.
    #[must_use]
    pub fn address(&self) -> u64 {
        self.memory.address()
    }

    /// Whether the region may be written to.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.memory.is_writable()
    }

    /// Fills a host buffer with the region's bytes, starting at `offset`.
    pub fn read(&self, offset: usize, destination: &mut [u8]) -> Result<(), PointerError> {
        let source_address =
            self.checked_range_address(offset..offset.saturating_add(destination.len()))?;
        // SAFETY: the range is within the region, whose owner keeps it allocated.
        Ok(catch_driver_panic(|| unsafe {
            self.worker.read(source_address, destination)
        })?)
    }

    /// Copies `source` into the region at `offset`.
    pub fn write(&self, offset: usize, source: &[u8]) -> Result<(), PointerError> {
        if !self.is_writable() {
            return Err(PointerError::ReadOnly(self.address()));
        }
        let destination_address =
            self.checked_range_address(offset..offset.saturating_add(source.len()))?;
        // SAFETY: the range is within the region, whose owner keeps it allocated.
        let result =
            catch_driver_panic(|| unsafe { self.worker.write(destination_address, source) });
        if matches!(result, Err(DeviceError::Hung(_))) {
            // The copy may still happen, so leak the memory to prevent its reuse.
            std::mem::forget(self.memory.clone());
        }
        Ok(result?)
    }

    /// Exports the memory as a DMA-BUF, so that another device, such as a network card, can access
    /// it directly. Fails if the driver cannot export the memory. Also fails if
    /// [`CudaRegion::blake3`] could not hash it, for example because it is not aligned to 16 bytes.
    pub fn export_dma_buf(&self) -> Result<DmaBuf, DmaBufExportError> {
        let export_error = |reason: &str| Err(DmaBufExportError(reason.to_owned()));
        if self.pointer_info.is_managed {
            return export_error(
                "CUDA managed memory cannot be exported as a DMA-BUF, because it can migrate between device and \
                 host",
            );
        }
        if !self
            .worker
            .context
            .matches(self.pointer_info.context_handle as sys::CUcontext)
        {
            return export_error(
                "the GPU memory does not belong to the device's primary CUDA context",
            );
        }
        if !self.address().is_multiple_of(HASH_ALIGN_BYTES) {
            return export_error("the GPU memory is not aligned to 16 bytes");
        }
        let dma_buf_attribute = DeviceAttribute::CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED;
        if catch_driver_panic(|| self.worker.context.device_attribute(dma_buf_attribute))? == 0 {
            return export_error(
                "the CUDA driver does not support DMA-BUF, which requires Linux 5.12 and NVIDIA's open \
                 kernel modules",
            );
        }
        self.flush_rdma_writes()?;
        Ok(catch_driver_panic(|| {
            self.worker.ensure_blake3_kernels_loaded()?;
            export_dma_buf(&self.worker, self.address(), self.bytes())
        })?)
    }

    /// Makes data that another device, such as a network card, has written by GPUDirect RDMA
    /// visible to this GPU. Does nothing if the GPU already guarantees that visibility.
    pub fn flush_rdma_writes(&self) -> Result<(), DeviceError> {
        use sys::CUGPUDirectRDMAWritesOrdering::CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER as ORDERED_FOR_OWNER;
        catch_driver_panic(|| {
            let context = &self.worker.context;
            let write_ordering = context.device_attribute(
                DeviceAttribute::CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING,
            )?;
            if write_ordering >= ORDERED_FOR_OWNER as i32 {
                return Ok(());
            }
            let _context_guard = context.enter_scoped()?;
            let flush_target =
                sys::CUflushGPUDirectRDMAWritesTarget::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX;
            let flush_scope =
                sys::CUflushGPUDirectRDMAWritesScope::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER;
            // SAFETY: a context is current.
            unsafe { sys::cuFlushGPUDirectRDMAWrites(flush_target, flush_scope) }
                .result()
                .with_call_name("cuFlushGPUDirectRDMAWrites")
        })
    }

    /// Computes the BLAKE3 hash of a byte range of the region, on the device. The range's device
    /// address must be a multiple of 16.
    pub fn blake3(&self, range: Range<usize>) -> Result<[u8; 32], PointerError> {
        let source_address = self.checked_range_address(range.clone())?;
        let subtree_count_on_device = device_subtree_count(range.len());
        // SAFETY: the range is within the region, whose owner keeps it allocated.
        let chaining_values = catch_driver_panic(|| unsafe {
            self.worker
                .hash_subtrees(source_address, subtree_count_on_device)
        })?;
        let mut last_subtree = vec![0; range.len() - subtree_count_on_device * SUBTREE_BYTES];
        self.read(
            range.start + subtree_count_on_device * SUBTREE_BYTES,
            &mut last_subtree,
        )?;
        Ok(finish_digest(chaining_values, &last_subtree))
    }

    /// Checks that `range` is within the region, and returns the device address of its first byte.
    fn checked_range_address(&self, range: Range<usize>) -> Result<u64, PointerError> {
        let address = self.address();
        let region_bytes = self.bytes() as u64;
        if range.start > range.end || range.end > self.bytes() {
            return Err(PointerError::TooLong {
                address,
                bytes: range.end,
                room: region_bytes,
            });
        }
        Ok(address + range.start as u64)
    }

    fn wait_for_application_stream(&self) -> Result<(), DeviceError> {
        let Some(stream_handle) = self.memory.filled_by() else {
            return Ok(());
        };
        let _context_guard = self.worker.context.enter_scoped()?;
        let started_at = Instant::now();
        loop {
            // SAFETY: the contract of `CudaMemory` guarantees that the stream handle is valid.
            match unsafe { sys::cuStreamQuery(stream_handle as sys::CUstream) } {
                sys::CUresult::CUDA_ERROR_NOT_READY
                    if started_at.elapsed() > STARTUP_TIMEOUT.scaled() =>
                {
                    return Err(DeviceError::Hung(started_at.elapsed()));
                }
                sys::CUresult::CUDA_ERROR_NOT_READY => std::thread::sleep(STREAM_POLL_INTERVAL),
                status => return status.result().with_call_name("cuStreamQuery"),
            }
        }
    }
}

impl DeviceMemory {
    /// Turns the memory into a region like an application's, which can be exported to a network card.
    pub fn into_region(self) -> Result<CudaRegion, PointerError> {
        struct Owner(Mutex<DeviceMemory>);
        // SAFETY: the owner keeps the memory allocated, and never changes it.
        unsafe impl CudaMemory for Owner {
            fn address(&self) -> u64 {
                self.0.lock().address()
            }

            fn bytes(&self) -> usize {
                self.0.lock().bytes()
            }

            fn is_writable(&self) -> bool {
                true
            }
        }
        CudaDevices::default().region(Owner(Mutex::new(self)))
    }
}

impl fmt::Debug for CudaRegion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "CudaRegion({} bytes at {:#x})",
            self.bytes(),
            self.address()
        )
    }
}

/// The attributes that the driver reports for a device address.
#[derive(Clone, Copy)]
struct PointerInfo {
    owning_device_ordinal: i32,
    is_managed: bool,
    /// Handle of the context that owns the memory, or zero for memory from a CUDA memory pool.
    context_handle: usize,
    /// End address (exclusive) of the allocation or mapping that contains the queried address.
    mapping_end_address: u64,
}

/// Looks up an address range with the driver. Fails unless the whole range lies in the memory of a
/// single device.
fn validate_device_range(address: u64, size_bytes: usize) -> Result<PointerInfo, PointerError> {
    let end_address = address
        .checked_add(size_bytes as u64)
        .ok_or(PointerError::Unknown(address))?;
    let first_mapping = query_pointer(address)?;
    let mut mapped_end_address = first_mapping.mapping_end_address;
    // A range may span several mappings, provided that they are contiguous and on the same device.
    while mapped_end_address < end_address {
        match query_pointer(mapped_end_address) {
            Ok(next_mapping)
                if next_mapping.owning_device_ordinal == first_mapping.owning_device_ordinal
                    && next_mapping.mapping_end_address > mapped_end_address =>
            {
                mapped_end_address = next_mapping.mapping_end_address;
            }
            _ => {
                return Err(PointerError::TooLong {
                    address,
                    bytes: size_bytes,
                    room: mapped_end_address - address,
                });
            }
        }
    }
    Ok(first_mapping)
}

fn query_pointer(address: u64) -> Result<PointerInfo, PointerError> {
    let mut memory_type = 0_u32;
    let mut is_managed = 0_u32;
    let mut device_ordinal = -1_i32;
    let mut context_handle = ptr::null_mut::<u8>();
    let mut mapping_start_address = 0_u64;
    let mut mapping_bytes = 0_usize;
    let attributes = [
        (
            PointerAttribute::CU_POINTER_ATTRIBUTE_MEMORY_TYPE,
            (&raw mut memory_type).cast(),
        ),
        (
            PointerAttribute::CU_POINTER_ATTRIBUTE_IS_MANAGED,
            (&raw mut is_managed).cast(),
        ),
        (
            PointerAttribute::CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL,
            (&raw mut device_ordinal).cast(),
        ),
        (
            PointerAttribute::CU_POINTER_ATTRIBUTE_CONTEXT,
            (&raw mut context_handle).cast(),
        ),
        (
            PointerAttribute::CU_POINTER_ATTRIBUTE_RANGE_START_ADDR,
            (&raw mut mapping_start_address).cast(),
        ),
        (
            PointerAttribute::CU_POINTER_ATTRIBUTE_RANGE_SIZE,
            (&raw mut mapping_bytes).cast(),
        ),
    ];
    let mut attribute_names = attributes.map(|(name, _)| name);
    let mut value_pointers = attributes.map(|(_, value_pointer)| value_pointer);
    // SAFETY: each entry of `value_pointers` points to a variable of its attribute's size. The
    // driver accepts any value for `address`.
    let status = unsafe {
        sys::cuPointerGetAttributes(
            attributes.len() as u32,
            attribute_names.as_mut_ptr(),
            value_pointers.as_mut_ptr(),
            address,
        )
    };
    let mapping_end_address = mapping_start_address.saturating_add(mapping_bytes as u64);
    let is_device_memory =
        memory_type == sys::CUmemorytype::CU_MEMORYTYPE_DEVICE as u32 || is_managed != 0;
    match status.result() {
        Ok(()) if is_device_memory && device_ordinal >= 0 && mapping_end_address > address => {
            Ok(PointerInfo {
                owning_device_ordinal: device_ordinal,
                is_managed: is_managed != 0,
                context_handle: context_handle as usize,
                mapping_end_address,
            })
        }
        Ok(()) if memory_type == sys::CUmemorytype::CU_MEMORYTYPE_HOST as u32 => {
            Err(PointerError::Host(address))
        }
        Err(error) if error.0 != sys::CUresult::CUDA_ERROR_INVALID_VALUE => {
            Err(DeviceError::Driver {
                call: "cuPointerGetAttributes",
                reason: error.to_string(),
            }
            .into())
        }
        _ => Err(PointerError::Unknown(address)),
    }
}

/// Exports a range as a DMA-BUF. The range is extended to page boundaries, as the driver requires.
fn export_dma_buf(
    worker: &DeviceWorker,
    address: u64,
    size_bytes: usize,
) -> Result<DmaBuf, DeviceError> {
    let page_size = rustix::param::page_size() as u64;
    let aligned_start = address - address % page_size;
    let aligned_length = (address + size_bytes as u64).next_multiple_of(page_size) - aligned_start;
    let mut fd = -1_i32;
    let handle_type = sys::CUmemRangeHandleType::CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD;
    let _context_guard = worker.context.enter_scoped()?;
    // SAFETY: a context is current, and `fd` can hold a descriptor.
    unsafe {
        sys::cuMemGetHandleForAddressRange(
            (&raw mut fd).cast(),
            aligned_start,
            aligned_length as usize,
            handle_type,
            0,
        )
        .result()
        .with_call_name("cuMemGetHandleForAddressRange")?;
        // The driver has just created the descriptor, so nothing else owns it.
        Ok(DmaBuf {
            file: OwnedFd::from_raw_fd(fd),
            offset: address - aligned_start,
        })
    }
}

#[cfg(test)]
mod tests;

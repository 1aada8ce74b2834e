//! Memory of CUDA devices that somebody else has allocated, such as the tensors of a training job.
//!
//! The driver knows what an address is: what is no memory of a device, was freed, or is shorter than was said, is refused. Nothing here reads
//! or writes such memory by the processor.
//!
//! Invariant: an owner is dropped after the last region that was made of it, and a region does nothing outside of its memory. What a device that
//! hangs may still write to is never given back.

use std::fmt;
use std::ops::Range;
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::ptr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cudarc::driver::result;
use cudarc::driver::sys::{self, CUdevice_attribute as Attribute, CUpointer_attribute as Pointer};
use parking_lot::Mutex;
use tenfour_types::Scaled;

use super::DriverResultExt;
use super::probe::driver_is_present;
use super::worker::Worker;
use crate::device::{DeviceError, call_with_timeout, catch_driver_panic};
use crate::digest::{SUBTREE_BYTES, digest, subtree_count};
use crate::selector::STARTUP_TIMEOUT;

/// How often a stream is looked at that is waited for: it may have seconds of the program's own work.
const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// The kernels read so many bytes at once.
const VECTOR_BYTES: u64 = 16;

/// The owner of memory on a CUDA device, for as long as it lives.
///
/// Dropping it gives the memory back. That happens on any thread, in the middle of a transfer's end: it must not wait for anything.
///
/// # Safety
///
/// - If `bytes` bytes from `address` are of a device's memory, they stay allocated until the owner is dropped.
/// - `filled_by` is the handle of a stream that exists when the memory is taken, or nothing.
/// - The answers never change.
pub unsafe trait CudaMemory: Send + Sync + 'static {
    /// The first byte, as the device addresses it.
    fn address(&self) -> u64;

    /// How many.
    fn bytes(&self) -> usize;

    /// Whether they may be written to.
    fn is_writable(&self) -> bool;

    /// A stream (`CUstream`) with work that still reads or fills the memory: it is waited for before anything else is done with it. 1 and 2 are
    /// the default streams.
    fn filled_by(&self) -> Option<u64> {
        None
    }
}

/// Why memory was not taken for that of a device.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PointerError {
    /// The driver does not know the address.
    #[error("{0:#x} is not CUDA device memory: it is host memory, was freed, or was never allocated")]
    Unknown(u64),
    /// Memory of the host, which devices can reach.
    #[error("the memory at {0:#x} is host memory: pass it as a host buffer")]
    Host(u64),
    /// The allocation ends before.
    #[error("{bytes} bytes were specified at {address:#x}, but only {room} are allocated")]
    TooLong {
        /// The first byte.
        address: u64,
        /// How many were named.
        bytes: usize,
        /// How many there are.
        room: u64,
    },
    /// It is to be written to, and may only be read.
    #[error("the memory at {0:#x} is read-only")]
    ReadOnly(u64),
    /// There is no driver, or it failed.
    #[error(transparent)]
    Driver(#[from] DeviceError),
}

/// Why other drivers cannot reach memory of a device here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotShared(String);

impl From<DeviceError> for NotShared {
    fn from(error: DeviceError) -> Self {
        Self(error.to_string())
    }
}

/// The devices that memory was found on. Each is let go with the last of its regions and this.
#[derive(Default)]
pub struct CudaDevices {
    workers: Mutex<Vec<(i32, Arc<Worker>)>>,
}

impl CudaDevices {
    /// Takes memory of a device, as the driver knows it, and waits for the stream that fills it.
    pub fn region(&self, memory: impl CudaMemory) -> Result<CudaRegion, PointerError> {
        let (address, bytes) = (memory.address(), memory.bytes());
        let info = call_with_timeout(STARTUP_TIMEOUT.scaled(), move || {
            // To look for it takes the loader a while, each time.
            static DRIVER_LOADED: OnceLock<()> = OnceLock::new();
            if DRIVER_LOADED.get().is_none() {
                if !driver_is_present() {
                    return Err(DeviceError::Missing(
                        "libcuda.so was not found by the dynamic loader".to_owned(),
                    ));
                }
                DRIVER_LOADED.get_or_init(|| ());
            }
            result::init().in_call("cuInit")?;
            Ok(locate_range(address, bytes))
        })??;
        let worker = self.worker(info.ordinal)?;
        let region = CudaRegion { worker, info, memory: Arc::new(memory) };
        catch_driver_panic(|| region.wait_until_filled())?;
        Ok(region)
    }

    fn worker(&self, ordinal: i32) -> Result<Arc<Worker>, DeviceError> {
        let mut workers = self.workers.lock();
        if let Some((_, worker)) = workers.iter().find(|(info, _)| *info == ordinal) {
            return Ok(worker.clone());
        }
        let worker = Arc::new(call_with_timeout(STARTUP_TIMEOUT.scaled(), move || Worker::new(ordinal))?);
        workers.push((ordinal, worker.clone()));
        Ok(worker)
    }
}

/// Memory as other drivers can reach it.
#[derive(Debug)]
pub struct DmaBuf {
    /// What the kernel hands from one driver to the other.
    pub file: OwnedFd,
    /// Where the region begins in it.
    pub offset: u64,
}

/// Memory of a device that somebody else owns.
pub struct CudaRegion {
    worker: Arc<Worker>,
    info: PointerInfo,
    memory: Arc<dyn CudaMemory>,
}

impl CudaRegion {
    /// How many bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// The first byte, as the device addresses it.
    #[must_use]
    pub fn address(&self) -> u64 {
        self.memory.address()
    }

    /// Whether it may be written to.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.memory.is_writable()
    }

    /// Copies the bytes from `offset` on to the host.
    pub fn read(&self, offset: usize, into: &mut [u8]) -> Result<(), PointerError> {
        let from = self.range_address(offset..offset.saturating_add(into.len()))?;
        // SAFETY: the part lies in the region, whose owner keeps it allocated.
        Ok(catch_driver_panic(|| unsafe { self.worker.read(from, into) })?)
    }

    /// Copies bytes of the host to the place at `offset`.
    pub fn write(&self, offset: usize, from: &[u8]) -> Result<(), PointerError> {
        if !self.is_writable() {
            return Err(PointerError::ReadOnly(self.address()));
        }
        let to = self.range_address(offset..offset.saturating_add(from.len()))?;
        // SAFETY: as above.
        let written = catch_driver_panic(|| unsafe { self.worker.write(to, from) });
        if matches!(written, Err(DeviceError::Hung(_))) {
            // The copy may come later, and must not meet what somebody else has there by then.
            std::mem::forget(self.memory.clone());
        }
        Ok(written?)
    }

    /// Shows the memory to other drivers, such as a network card's, where it can also be digested in its place.
    pub fn share(&self) -> Result<DmaBuf, NotShared> {
        let not_shared = |reason: &str| Err(NotShared(reason.to_owned()));
        if self.info.is_managed {
            return not_shared("managed memory can migrate between device and host");
        }
        if !self.worker.context.matches(self.info.context as sys::CUcontext) {
            return not_shared("the memory does not belong to the device's primary context");
        }
        if !self.address().is_multiple_of(VECTOR_BYTES) {
            return not_shared("the memory is not aligned to 16 bytes");
        }
        let is_supported = Attribute::CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED;
        if catch_driver_panic(|| self.worker.context.attribute(is_supported))? == 0 {
            return not_shared(
                "the driver does not support DMA-BUF, which requires Linux 5.12 and NVIDIA's open kernel modules",
            );
        }
        self.order_writes()?;
        Ok(catch_driver_panic(|| {
            self.worker.can_digest()?;
            dma_buf(&self.worker, self.address(), self.bytes())
        })?)
    }

    /// Has the device see what another one has written to the memory.
    pub fn order_writes(&self) -> Result<(), DeviceError> {
        use sys::CUGPUDirectRDMAWritesOrdering::CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER as OWNER;
        catch_driver_panic(|| {
            let context = &self.worker.context;
            let ordering =
                context.attribute(Attribute::CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING)?;
            if ordering >= OWNER as i32 {
                return Ok(());
            }
            let _entered = context.enter_scoped()?;
            let target =
                sys::CUflushGPUDirectRDMAWritesTarget::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX;
            let scope = sys::CUflushGPUDirectRDMAWritesScope::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER;
            // SAFETY: a context is current.
            unsafe { sys::cuFlushGPUDirectRDMAWrites(target, scope) }
                .result()
                .in_call("cuFlushGPUDirectRDMAWrites")
        })
    }

    /// BLAKE3 of a part that begins on a multiple of 16, computed where it lies.
    pub fn blake3(&self, range: Range<usize>) -> Result<[u8; 32], PointerError> {
        let from = self.range_address(range.clone())?;
        let whole = subtree_count(range.len());
        // SAFETY: the part lies in the region, whose owner keeps it allocated.
        let values = catch_driver_panic(|| unsafe { self.worker.chaining_values(from, whole) })?;
        let mut last = vec![0; range.len() - whole * SUBTREE_BYTES];
        self.read(range.start + whole * SUBTREE_BYTES, &mut last)?;
        Ok(digest(values, &last))
    }

    /// The address of a part, which must be inside.
    fn range_address(&self, range: Range<usize>) -> Result<u64, PointerError> {
        let (address, space) = (self.address(), self.bytes() as u64);
        if range.start > range.end || range.end > self.bytes() {
            return Err(PointerError::TooLong { address, bytes: range.end, room: space });
        }
        Ok(address + range.start as u64)
    }

    fn wait_until_filled(&self) -> Result<(), DeviceError> {
        let Some(stream) = self.memory.filled_by() else { return Ok(()) };
        let _entered = self.worker.context.enter_scoped()?;
        let since = Instant::now();
        loop {
            // SAFETY: the owner vouches for the handle.
            match unsafe { sys::cuStreamQuery(stream as sys::CUstream) } {
                sys::CUresult::CUDA_ERROR_NOT_READY if since.elapsed() > STARTUP_TIMEOUT.scaled() => {
                    return Err(DeviceError::Hung(since.elapsed()));
                }
                sys::CUresult::CUDA_ERROR_NOT_READY => std::thread::sleep(POLL_INTERVAL),
                response => return response.result().in_call("cuStreamQuery"),
            }
        }
    }
}

impl fmt::Debug for CudaRegion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "CudaRegion({} bytes at {:#x})", self.bytes(), self.address())
    }
}

/// What the driver says of an address.
#[derive(Clone, Copy)]
struct PointerInfo {
    ordinal: i32,
    is_managed: bool,
    /// A handle, or zero: memory of a pool has none.
    context: usize,
    /// Where its allocation, or the mapped piece of it, ends.
    end: u64,
}

/// What lies at an address; all of it must be of one device.
fn locate_range(address: u64, bytes: usize) -> Result<PointerInfo, PointerError> {
    let end = address.checked_add(bytes as u64).ok_or(PointerError::Unknown(address))?;
    let first = query_pointer(address)?;
    let mut reached = first.end;
    // What is mapped piece by piece is one allocation to its user.
    while reached < end {
        match query_pointer(reached) {
            Ok(next) if next.ordinal == first.ordinal && next.end > reached => reached = next.end,
            _ => return Err(PointerError::TooLong { address, bytes, room: reached - address }),
        }
    }
    Ok(first)
}

fn query_pointer(address: u64) -> Result<PointerInfo, PointerError> {
    let (mut kind, mut is_managed, mut ordinal) = (0_u32, 0_u32, -1_i32);
    let (mut context, mut start, mut size) = (ptr::null_mut::<u8>(), 0_u64, 0_usize);
    let attributes = [
        (Pointer::CU_POINTER_ATTRIBUTE_MEMORY_TYPE, (&raw mut kind).cast()),
        (Pointer::CU_POINTER_ATTRIBUTE_IS_MANAGED, (&raw mut is_managed).cast()),
        (Pointer::CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL, (&raw mut ordinal).cast()),
        (Pointer::CU_POINTER_ATTRIBUTE_CONTEXT, (&raw mut context).cast()),
        (Pointer::CU_POINTER_ATTRIBUTE_RANGE_START_ADDR, (&raw mut start).cast()),
        (Pointer::CU_POINTER_ATTRIBUTE_RANGE_SIZE, (&raw mut size).cast()),
    ];
    let (mut names, mut outputs) = (attributes.map(|(name, _)| name), attributes.map(|(_, place)| place));
    // SAFETY: each place is as large as its attribute, and the driver takes any address.
    let response = unsafe {
        sys::cuPointerGetAttributes(
            attributes.len() as u32,
            names.as_mut_ptr(),
            outputs.as_mut_ptr(),
            address,
        )
    };
    let end = start.saturating_add(size as u64);
    let is_device = kind == sys::CUmemorytype::CU_MEMORYTYPE_DEVICE as u32 || is_managed != 0;
    match response.result() {
        Ok(()) if is_device && ordinal >= 0 && end > address => {
            Ok(PointerInfo { ordinal, is_managed: is_managed != 0, context: context as usize, end })
        }
        Ok(()) if kind == sys::CUmemorytype::CU_MEMORYTYPE_HOST as u32 => Err(PointerError::Host(address)),
        Err(error) if error.0 != sys::CUresult::CUDA_ERROR_INVALID_VALUE => {
            Err(DeviceError::Driver { call: "cuPointerGetAttributes", reason: error.to_string() }.into())
        }
        _ => Err(PointerError::Unknown(address)),
    }
}

/// The driver hands out whole pages.
fn dma_buf(worker: &Worker, address: u64, bytes: usize) -> Result<DmaBuf, DeviceError> {
    let page = rustix::param::page_size() as u64;
    let start = address - address % page;
    let length = (address + bytes as u64).next_multiple_of(page) - start;
    let mut file = -1_i32;
    let kind = sys::CUmemRangeHandleType::CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD;
    let _entered = worker.context.enter_scoped()?;
    // SAFETY: a context is current, and there is a place for a descriptor.
    unsafe {
        sys::cuMemGetHandleForAddressRange((&raw mut file).cast(), start, length as usize, kind, 0)
            .result()
            .in_call("cuMemGetHandleForAddressRange")?;
        // A new descriptor, which is ours.
        Ok(DmaBuf { file: OwnedFd::from_raw_fd(file), offset: address - start })
    }
}

#[cfg(test)]
mod tests;

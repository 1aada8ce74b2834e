//! Copies data between GPU (device) memory and host memory, and computes BLAKE3 hashes of device
//! memory. Each concurrent caller gets a *lane*, which is a CUDA stream with its own host and
//! device buffers.
//!
//! BLAKE3 hashes its input as a binary tree. The leaves are 1 KiB *chunks*, and the hash of each
//! node is called its *chaining value*. The device hashes subtrees that cover `SUBTREE_BYTES` of
//! input each, and the caller combines their chaining values.
//!
//! Invariant: a caller's slice is never passed to the driver, so a hung device cannot write to the
//! caller's host memory. All data goes through the lane's staging buffer instead.

use std::ffi::c_void;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use cudarc::driver::{result, sys};
use parking_lot::Mutex;
use tenfour_types::Scaled;

use super::DriverResultExt;
use super::context::{CudaContext, KernelSource, LoadedModule};
use super::memory::PinnedMemory;
use super::module::Stream;
use crate::device::DeviceError;
use crate::digest::{SUBTREE_BYTES, SUBTREE_LEVELS};
use crate::work::THREADS_PER_BLOCK;

const BLAKE3_KERNEL_SOURCE: KernelSource = KernelSource {
    text: include_str!("../kernel/digest.cu"),
    ptx: include_str!("../kernel/digest.ptx"),
};

/// Size of a lane's staging buffer in host memory. Larger copies are split into steps of this size.
const STAGING_BYTES: usize = 4 << 20;
/// Number of subtrees that are hashed before their chaining values are copied to the host.
const SUBTREES_PER_BATCH: usize = 256;
const CHUNKS_PER_BATCH: usize = SUBTREES_PER_BATCH << SUBTREE_LEVELS;
/// Size of a BLAKE3 chaining value (the hash of a tree node).
const CHAINING_VALUE_BYTES: usize = 32;
/// How long to wait for a lane's copies and kernels. The timeout is long because the device may run
/// the application's own kernels first.
const LANE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to busy-wait for a lane. After this time, the waiting thread sleeps for the same
/// duration between polls.
const SPIN_DURATION: Duration = Duration::from_micros(50);

/// Kernel parameters for hashing one level of the BLAKE3 tree. The layout must match the struct in
/// `kernel/digest.cu` exactly.
#[repr(C)]
struct TreeLevelParameters {
    input_address: u64,
    output_address: u64,
    first_chunk_index: u64,
    node_count: u64,
}

/// The kernels of `kernel/digest.cu`.
struct Blake3Kernels {
    chunk_kernel: sys::CUfunction,
    parent_kernel: sys::CUfunction,
    _module: LoadedModule,
}

// SAFETY: driver handles may be used from any thread.
unsafe impl Send for Blake3Kernels {}
// SAFETY: driver handles may be used from several threads at once; the driver synchronises
// internally.
unsafe impl Sync for Blake3Kernels {}

/// Device memory for chaining values.
struct ChainingValueBuffer {
    start_address: u64,
    context: Arc<CudaContext>,
}

impl ChainingValueBuffer {
    /// `context` must be current on the calling thread.
    fn new(context: &Arc<CudaContext>) -> Result<Self, DeviceError> {
        // The buffer has two parts. The first holds the chaining values of the chunks. The second
        // is half as large, and holds the chaining values of their parents. Each higher tree level
        // reads one part and writes the other.
        let buffer_bytes = (CHUNKS_PER_BATCH + CHUNKS_PER_BATCH / 2) * CHAINING_VALUE_BYTES;
        // SAFETY: a context is current.
        let start_address =
            unsafe { result::malloc_sync(buffer_bytes) }.with_call_name("cuMemAlloc")?;
        Ok(Self {
            start_address,
            context: context.clone(),
        })
    }
}

impl Drop for ChainingValueBuffer {
    fn drop(&mut self) {
        let Ok(_context_guard) = self.context.enter_scoped() else {
            return;
        };
        // SAFETY: the memory was allocated in `new`, and the lane's stream has finished using it.
        let _ = unsafe { result::free_sync(self.start_address) };
    }
}

/// A stream and its buffers, used by one caller at a time.
struct Lane {
    stream: Stream,
    staging_buffer: PinnedMemory,
    chaining_value_buffer: Option<ChainingValueBuffer>,
}

impl Lane {
    /// Waits for all launched work.
    fn wait_for_completion(&self) -> Result<(), DeviceError> {
        self.stream.record_completion_event()?;
        let started_at = Instant::now();
        while !self.stream.is_done()? {
            match started_at.elapsed() {
                elapsed if elapsed > LANE_TIMEOUT.scaled() => {
                    return Err(DeviceError::Hung(elapsed));
                }
                elapsed if elapsed > SPIN_DURATION => thread::sleep(SPIN_DURATION),
                _ => std::hint::spin_loop(),
            }
        }
        Ok(())
    }
}

/// The CUDA context, lanes and BLAKE3 kernels of one device.
pub(super) struct DeviceWorker {
    pub(super) context: Arc<CudaContext>,
    idle_lanes: Mutex<Vec<Lane>>,
    blake3_kernels: OnceLock<Result<Blake3Kernels, DeviceError>>,
}

impl DeviceWorker {
    pub(super) fn new(device_ordinal: i32) -> Result<Self, DeviceError> {
        let context = CudaContext::open(device_ordinal)?;
        Ok(Self {
            context,
            idle_lanes: Mutex::default(),
            blake3_kernels: OnceLock::new(),
        })
    }

    /// Copies device memory to the host.
    ///
    /// # Safety
    /// `source_address` must point to `destination.len()` bytes of device memory.
    pub(super) unsafe fn read(
        &self,
        source_address: u64,
        destination: &mut [u8],
    ) -> Result<(), DeviceError> {
        self.with_lane(|lane| {
            for (step_index, step_data) in destination.chunks_mut(STAGING_BYTES).enumerate() {
                let step_address = source_address + (step_index * STAGING_BYTES) as u64;
                // SAFETY: the staging buffer is at least as large as `step_data`, and lives until
                // the copy completes.
                unsafe {
                    lane.stream.copy_to_host(
                        lane.staging_buffer.as_mut_ptr(),
                        step_address,
                        step_data.len(),
                    )?;
                };
                lane.wait_for_completion()?;
                step_data.copy_from_slice(&lane.staging_buffer[..step_data.len()]);
            }
            Ok(())
        })
    }

    /// Copies host memory to the device.
    ///
    /// # Safety
    /// `destination_address` must point to `source.len()` bytes of device memory.
    pub(super) unsafe fn write(
        &self,
        destination_address: u64,
        source: &[u8],
    ) -> Result<(), DeviceError> {
        self.with_lane(|lane| {
            for (step_index, step_data) in source.chunks(STAGING_BYTES).enumerate() {
                let step_address = destination_address + (step_index * STAGING_BYTES) as u64;
                lane.staging_buffer[..step_data.len()].copy_from_slice(step_data);
                // SAFETY: the staging buffer holds the bytes to copy, and lives until the copy
                // completes.
                unsafe {
                    lane.stream.copy_to_device(
                        step_address,
                        lane.staging_buffer.as_ptr(),
                        step_data.len(),
                    )?;
                };
                lane.wait_for_completion()?;
            }
            Ok(())
        })
    }

    /// Loads the BLAKE3 kernels if necessary, and fails if they cannot be loaded.
    pub(super) fn ensure_blake3_kernels_loaded(&self) -> Result<(), DeviceError> {
        self.get_or_load_kernels().map(drop)
    }

    /// Returns the chaining values of `subtree_count` whole subtrees. `input_address` must be a
    /// multiple of 16.
    ///
    /// # Safety
    /// `input_address` must point to `subtree_count * SUBTREE_BYTES` bytes of device memory.
    pub(super) unsafe fn hash_subtrees(
        &self,
        input_address: u64,
        subtree_count: usize,
    ) -> Result<Vec<[u8; 32]>, DeviceError> {
        if subtree_count == 0 {
            return Ok(Vec::new());
        }
        let kernels = self.get_or_load_kernels()?;
        self.with_lane(|lane| {
            let chaining_value_buffer_address = match &mut lane.chaining_value_buffer {
                Some(buffer) => buffer.start_address,
                unallocated_buffer => {
                    unallocated_buffer
                        .insert(ChainingValueBuffer::new(&self.context)?)
                        .start_address
                }
            };
            let mut chaining_values = Vec::with_capacity(subtree_count);
            for first_subtree_index in (0..subtree_count).step_by(SUBTREES_PER_BATCH) {
                let batch_subtree_count =
                    SUBTREES_PER_BATCH.min(subtree_count - first_subtree_index);
                // SAFETY: the caller guarantees that the input is valid, and the lane owns the
                // chaining value buffer.
                let subtree_roots_address = unsafe {
                    launch_subtree_hashing(
                        lane,
                        kernels,
                        input_address,
                        chaining_value_buffer_address,
                        first_subtree_index,
                        batch_subtree_count,
                    )?
                };
                let subtree_roots_bytes = batch_subtree_count * CHAINING_VALUE_BYTES;
                // SAFETY: the lane owns both buffers, and they are large enough.
                unsafe {
                    lane.stream.copy_to_host(
                        lane.staging_buffer.as_mut_ptr(),
                        subtree_roots_address,
                        subtree_roots_bytes,
                    )?;
                };
                lane.wait_for_completion()?;
                chaining_values.extend(
                    lane.staging_buffer[..subtree_roots_bytes]
                        .as_chunks::<CHAINING_VALUE_BYTES>()
                        .0,
                );
            }
            Ok(chaining_values)
        })
    }

    fn get_or_load_kernels(&self) -> Result<&Blake3Kernels, DeviceError> {
        let load_kernels = || {
            let _context_guard = self.context.enter_scoped()?;
            let module = LoadedModule::new(&self.context, &BLAKE3_KERNEL_SOURCE)?;
            let chunk_kernel = module.find_function("chunks")?;
            let parent_kernel = module.find_function("parents")?;
            Ok(Blake3Kernels {
                chunk_kernel,
                parent_kernel,
                _module: module,
            })
        };
        self.blake3_kernels
            .get_or_init(load_kernels)
            .as_ref()
            .map_err(Clone::clone)
    }

    /// Runs `use_lane` with an idle lane, or with a new lane if none is idle.
    ///
    /// The lane is leaked if the device may still use its buffers. That is the case if `use_lane`
    /// times out, or if it fails and its queued work does not complete.
    fn with_lane<T>(
        &self,
        use_lane: impl FnOnce(&mut Lane) -> Result<T, DeviceError>,
    ) -> Result<T, DeviceError> {
        let _context_guard = self.context.enter_scoped()?;
        let idle_lane = self.idle_lanes.lock().pop();
        let mut lane = match idle_lane {
            Some(lane) => lane,
            None => Lane {
                stream: Stream::new(&self.context)?,
                staging_buffer: PinnedMemory::new(&self.context, STAGING_BYTES)?,
                chaining_value_buffer: None,
            },
        };
        let result = use_lane(&mut lane);
        if result.is_ok()
            || (!matches!(result, Err(DeviceError::Hung(_))) && lane.wait_for_completion().is_ok())
        {
            self.idle_lanes.lock().push(lane);
        } else {
            std::mem::forget(lane);
        }
        result
    }
}

/// Launches the kernels that hash `subtree_count` subtrees, starting at index
/// `first_subtree_index`. Returns the device address at which the subtrees' chaining values will be
/// stored.
///
/// # Safety
/// The input at `input_address` must contain those subtrees, and `chaining_value_buffer_address`
/// must be the start of a [`ChainingValueBuffer`].
unsafe fn launch_subtree_hashing(
    lane: &Lane,
    kernels: &Blake3Kernels,
    input_address: u64,
    chaining_value_buffer_address: u64,
    first_subtree_index: usize,
    subtree_count: usize,
) -> Result<u64, DeviceError> {
    let mut node_count = (subtree_count << SUBTREE_LEVELS) as u64;
    let mut current_level_address = chaining_value_buffer_address;
    let mut next_level_address =
        chaining_value_buffer_address + (CHUNKS_PER_BATCH * CHAINING_VALUE_BYTES) as u64;
    let chunk_level = TreeLevelParameters {
        input_address: input_address + (first_subtree_index * SUBTREE_BYTES) as u64,
        output_address: current_level_address,
        first_chunk_index: (first_subtree_index << SUBTREE_LEVELS) as u64,
        node_count,
    };
    // SAFETY: guaranteed by the caller.
    unsafe { launch_tree_level(lane, kernels.chunk_kernel, chunk_level)? };
    for _ in 0..SUBTREE_LEVELS {
        node_count /= 2;
        // SAFETY: each level reads one part of the chaining value buffer and writes the other, and
        // both parts are large enough.
        unsafe {
            launch_tree_level(
                lane,
                kernels.parent_kernel,
                TreeLevelParameters {
                    input_address: current_level_address,
                    output_address: next_level_address,
                    first_chunk_index: 0,
                    node_count,
                },
            )?;
        };
        (current_level_address, next_level_address) = (next_level_address, current_level_address);
    }
    Ok(current_level_address)
}

/// Launches the kernel that hashes one tree level, without waiting.
///
/// # Safety
/// The addresses in `level` must point to device memory, and `kernel_function` must be one of the
/// two BLAKE3 kernels.
unsafe fn launch_tree_level(
    lane: &Lane,
    kernel_function: sys::CUfunction,
    mut level: TreeLevelParameters,
) -> Result<(), DeviceError> {
    let block_count = level.node_count.div_ceil(u64::from(THREADS_PER_BLOCK)) as u32;
    let mut parameters = [(&raw mut level).cast::<c_void>()];
    // SAFETY: the caller guarantees that the addresses are valid. Both kernels take a
    // `TreeLevelParameters`.
    unsafe {
        lane.stream
            .launch_function(kernel_function, block_count, 1, &mut parameters)
    }
}

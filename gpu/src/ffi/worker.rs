//! Copies between device and host memory, and hashes device memory. Each concurrent caller gets a
//! lane: a stream with its own host and device buffers.
//!
//! Invariant: a caller's slice is never passed to the driver, so a hung device cannot write to the
//! caller's host memory.

use std::ffi::c_void;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use cudarc::driver::{result, sys};
use parking_lot::Mutex;
use tenfour_types::Scaled;

use super::DriverResultExt;
use super::context::{Context, KernelSource, LoadedModule};
use super::memory::PinnedMemory;
use super::module::Stream;
use crate::device::DeviceError;
use crate::digest::{LEVELS, SUBTREE_BYTES};
use crate::work::THREADS;

const DIGEST_KERNELS: KernelSource = KernelSource {
    text: include_str!("../kernel/digest.cu"),
    ptx: include_str!("../kernel/digest.ptx"),
};

/// Size of the staging buffer, and so of each copy.
const STAGING_BYTES: usize = 4 << 20;
/// Number of subtrees hashed per batch.
const SUBTREES_PER_BATCH: usize = 256;
const CHUNKS_PER_BATCH: usize = SUBTREES_PER_BATCH << LEVELS;
/// Size of a chaining value.
const CHAINING_VALUE_BYTES: usize = 32;
/// Generous, because the application's own work on the device may run first.
const LANE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to spin for completion, and the sleep interval after that.
const SPIN_DURATION: Duration = Duration::from_micros(50);

/// One level of the hash tree. The layout must match the struct in `kernel/digest.cu` exactly.
#[repr(C)]
struct TreeLevel {
    input_address: u64,
    output_address: u64,
    first_chunk: u64,
    count: u64,
}

/// The kernels of `kernel/digest.cu`.
struct Kernels {
    chunk_kernel: sys::CUfunction,
    parent_kernel: sys::CUfunction,
    _module: LoadedModule,
}

// SAFETY: driver handles may be used from any thread.
unsafe impl Send for Kernels {}
// SAFETY: as above.
unsafe impl Sync for Kernels {}

/// Device memory for chaining values.
struct ChainingValueBuffer {
    start: u64,
    context: Arc<Context>,
}

impl ChainingValueBuffer {
    /// `context` must be current on the calling thread.
    fn new(context: &Arc<Context>) -> Result<Self, DeviceError> {
        // Space for the chunks' values, followed by their parents'. Higher levels alternate between
        // the two.
        let bytes = (CHUNKS_PER_BATCH + CHUNKS_PER_BATCH / 2) * CHAINING_VALUE_BYTES;
        // SAFETY: a context is current.
        let start = unsafe { result::malloc_sync(bytes) }.with_call_name("cuMemAlloc")?;
        Ok(Self {
            start,
            context: context.clone(),
        })
    }
}

impl Drop for ChainingValueBuffer {
    fn drop(&mut self) {
        let Ok(_context_guard) = self.context.enter_scoped() else {
            return;
        };
        // SAFETY: allocated in `new`; the stream has finished using it.
        let _ = unsafe { result::free_sync(self.start) };
    }
}

/// A stream and its buffers, used by one caller at a time.
struct Lane {
    stream: Stream,
    staging: PinnedMemory,
    value_buffer: Option<ChainingValueBuffer>,
}

impl Lane {
    /// Waits for all launched work.
    fn finish(&self) -> Result<(), DeviceError> {
        self.stream.record_event()?;
        let started = Instant::now();
        while !self.stream.is_done()? {
            match started.elapsed() {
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

/// The context, lanes and hash kernels of one device.
pub(super) struct Worker {
    pub(super) context: Arc<Context>,
    lanes: Mutex<Vec<Lane>>,
    kernels: OnceLock<Result<Kernels, DeviceError>>,
}

impl Worker {
    pub(super) fn new(ordinal: i32) -> Result<Self, DeviceError> {
        let context = Context::open(ordinal)?;
        Ok(Self {
            context,
            lanes: Mutex::default(),
            kernels: OnceLock::new(),
        })
    }

    /// Copies device memory to the host.
    ///
    /// # Safety
    /// `from` must point to `into.len()` bytes of device memory.
    pub(super) unsafe fn read(&self, from: u64, into: &mut [u8]) -> Result<(), DeviceError> {
        self.with_lane(|lane| {
            for (chunk_index, chunk) in into.chunks_mut(STAGING_BYTES).enumerate() {
                let from = from + (chunk_index * STAGING_BYTES) as u64;
                // SAFETY: the staging buffer fits the largest chunk, and lives until the copy
                // completes.
                unsafe {
                    lane.stream
                        .copy_out(lane.staging.as_mut_ptr(), from, chunk.len())?;
                };
                lane.finish()?;
                chunk.copy_from_slice(&lane.staging[..chunk.len()]);
            }
            Ok(())
        })
    }

    /// Copies host memory to the device.
    ///
    /// # Safety
    /// `to` must point to `from.len()` bytes of device memory.
    pub(super) unsafe fn write(&self, to: u64, from: &[u8]) -> Result<(), DeviceError> {
        self.with_lane(|lane| {
            for (chunk_index, chunk) in from.chunks(STAGING_BYTES).enumerate() {
                let to = to + (chunk_index * STAGING_BYTES) as u64;
                lane.staging[..chunk.len()].copy_from_slice(chunk);
                // SAFETY: as above.
                unsafe {
                    lane.stream
                        .copy_in(to, lane.staging.as_ptr(), chunk.len())?;
                };
                lane.finish()?;
            }
            Ok(())
        })
    }

    /// Fails if the hash kernels cannot be loaded.
    pub(super) fn check_hash_kernels(&self) -> Result<(), DeviceError> {
        self.kernels().map(drop)
    }

    /// Returns the chaining values of `subtrees` whole subtrees at `from`, which must be a multiple
    /// of 16.
    ///
    /// # Safety
    /// `from` must point to that many subtrees of device memory.
    pub(super) unsafe fn chaining_values(
        &self,
        from: u64,
        subtrees: usize,
    ) -> Result<Vec<[u8; 32]>, DeviceError> {
        if subtrees == 0 {
            return Ok(Vec::new());
        }
        let kernels = self.kernels()?;
        self.with_lane(|lane| {
            let scratch = match &mut lane.value_buffer {
                Some(values) => values.start,
                empty_slot => {
                    empty_slot
                        .insert(ChainingValueBuffer::new(&self.context)?)
                        .start
                }
            };
            let mut results = Vec::with_capacity(subtrees);
            for first_subtree in (0..subtrees).step_by(SUBTREES_PER_BATCH) {
                let count = SUBTREES_PER_BATCH.min(subtrees - first_subtree);
                // SAFETY: the caller guarantees the input; the lane owns the rest.
                let values_address =
                    unsafe { launch_levels(lane, kernels, from, scratch, (first_subtree, count))? };
                let bytes = count * CHAINING_VALUE_BYTES;
                // SAFETY: the lane owns both buffers, and they are large enough.
                unsafe {
                    lane.stream
                        .copy_out(lane.staging.as_mut_ptr(), values_address, bytes)?;
                };
                lane.finish()?;
                results.extend(lane.staging[..bytes].as_chunks::<CHAINING_VALUE_BYTES>().0);
            }
            Ok(results)
        })
    }

    fn kernels(&self) -> Result<&Kernels, DeviceError> {
        let load = || {
            let _context_guard = self.context.enter_scoped()?;
            let module = LoadedModule::new(&self.context, &DIGEST_KERNELS)?;
            let (chunk_kernel, parent_kernel) =
                (module.function("chunks")?, module.function("parents")?);
            Ok(Kernels {
                chunk_kernel,
                parent_kernel,
                _module: module,
            })
        };
        self.kernels
            .get_or_init(load)
            .as_ref()
            .map_err(Clone::clone)
    }

    /// Runs `work` with a lane. A lane whose work does not complete is leaked.
    fn with_lane<T>(
        &self,
        work: impl FnOnce(&mut Lane) -> Result<T, DeviceError>,
    ) -> Result<T, DeviceError> {
        let _context_guard = self.context.enter_scoped()?;
        let idle_lane = self.lanes.lock().pop();
        let mut lane = match idle_lane {
            Some(lane) => lane,
            None => Lane {
                stream: Stream::new(&self.context)?,
                staging: PinnedMemory::new(&self.context, STAGING_BYTES)?,
                value_buffer: None,
            },
        };
        let result = work(&mut lane);
        if result.is_ok() || (!matches!(result, Err(DeviceError::Hung(_))) && lane.finish().is_ok())
        {
            self.lanes.lock().push(lane);
        } else {
            std::mem::forget(lane);
        }
        result
    }
}

/// Launches the hashing of `subtrees` subtrees, starting at index `first_subtree`, and returns the
/// address of their chaining values.
///
/// # Safety
/// The input at `from` must contain those subtrees, and `scratch` must be a
/// [`ChainingValueBuffer`].
unsafe fn launch_levels(
    lane: &Lane,
    kernels: &Kernels,
    from: u64,
    scratch: u64,
    (first_subtree, subtrees): (usize, usize),
) -> Result<u64, DeviceError> {
    let mut count = (subtrees << LEVELS) as u64;
    let (mut current_buffer, mut next_buffer) = (
        scratch,
        scratch + (CHUNKS_PER_BATCH * CHAINING_VALUE_BYTES) as u64,
    );
    let chunk_level = TreeLevel {
        input_address: from + (first_subtree * SUBTREE_BYTES) as u64,
        output_address: current_buffer,
        first_chunk: (first_subtree << LEVELS) as u64,
        count,
    };
    // SAFETY: guaranteed by the caller.
    unsafe { launch_level(lane, kernels.chunk_kernel, chunk_level)? };
    for _ in 0..LEVELS {
        count /= 2;
        // SAFETY: each level reads one part of the scratch buffer and writes the other, and both
        // fit.
        unsafe {
            launch_level(
                lane,
                kernels.parent_kernel,
                TreeLevel {
                    input_address: current_buffer,
                    output_address: next_buffer,
                    first_chunk: 0,
                    count,
                },
            )?;
        };
        (current_buffer, next_buffer) = (next_buffer, current_buffer);
    }
    Ok(current_buffer)
}

/// # Safety
/// The level must point to device memory, and `function` must be one of [`Kernels`].
unsafe fn launch_level(
    lane: &Lane,
    function: sys::CUfunction,
    mut level: TreeLevel,
) -> Result<(), DeviceError> {
    let blocks = level.count.div_ceil(u64::from(THREADS)) as u32;
    let mut parameters = [(&raw mut level).cast::<c_void>()];
    // SAFETY: guaranteed by the caller; both kernels take a `TreeLevel`.
    unsafe {
        lane.stream
            .launch_function(function, (blocks, 1), &mut parameters)
    }
}

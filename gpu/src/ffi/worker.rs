//! What copies between a device's memory and the host's, and digests what lies in the device's: a stream with some memory of its own on both
//! sides, for each caller at a time.
//!
//! Invariant: no slice of a caller is given to the driver, so that a device that hangs can write to nothing that is anybody else's.

use std::ffi::c_void;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use cudarc::driver::{result, sys};
use parking_lot::Mutex;
use tenfour_types::Scaled;

use super::DriverResultExt;
use super::context::{Context, KernelSource, LoadedModule};
use super::memory::Pinned;
use super::module::Stream;
use crate::device::DeviceError;
use crate::digest::{LEVELS, SUBTREE_BYTES};
use crate::work::THREADS;

const DIGEST: KernelSource =
    KernelSource { text: include_str!("../kernel/digest.cu"), ptx: include_str!("../kernel/digest.ptx") };

/// What is copied at once, bytes.
const STAGED_BYTES: usize = 4 << 20;
/// Pieces whose values are computed at once.
const SUBTREES_PER_BATCH: usize = 256;
const CHUNKS_PER_BATCH: usize = SUBTREES_PER_BATCH << LEVELS;
/// Of a chaining value.
const VALUE_BYTES: usize = 32;
/// What the program itself does on the device may come first.
const TIMEOUT: Duration = Duration::from_secs(60);
/// So long the end is looked for without a pause, and so long are the pauses.
const SPIN: Duration = Duration::from_micros(50);

/// One level of a digest's tree: the structure of `kernel/digest.cu`, word for word.
#[repr(C)]
struct TreeLevel {
    from: u64,
    to: u64,
    first: u64,
    count: u64,
}

/// The kernels of `kernel/digest.cu`.
struct Kernels {
    chunks: sys::CUfunction,
    parents: sys::CUfunction,
    _loaded: LoadedModule,
}

// SAFETY: handles of the driver, which may be used from every thread.
unsafe impl Send for Kernels {}
// SAFETY: as above.
unsafe impl Sync for Kernels {}

/// Memory of the device for chaining values.
struct ChainingValueBuffer {
    start: u64,
    context: Arc<Context>,
}

impl ChainingValueBuffer {
    /// In the context of the calling thread, which is this one.
    fn new(context: &Arc<Context>) -> Result<Self, DeviceError> {
        // Those of the chunks, and behind them those of the first parents; the next levels take turns.
        let bytes = (CHUNKS_PER_BATCH + CHUNKS_PER_BATCH / 2) * VALUE_BYTES;
        // SAFETY: a context is current.
        let start = unsafe { result::malloc_sync(bytes) }.in_call("cuMemAlloc")?;
        Ok(Self { start, context: context.clone() })
    }
}

impl Drop for ChainingValueBuffer {
    fn drop(&mut self) {
        let Ok(_entered) = self.context.enter_scoped() else { return };
        // SAFETY: allocated in `new`; the stream that used it is past that.
        let _ = unsafe { result::free_sync(self.start) };
    }
}

/// What one caller at a time works with.
struct Lane {
    stream: Stream,
    staged: Pinned,
    values: Option<ChainingValueBuffer>,
}

impl Lane {
    /// Waits for what was begun.
    fn finish(&self) -> Result<(), DeviceError> {
        self.stream.record_event()?;
        let since = Instant::now();
        while !self.stream.is_done()? {
            match since.elapsed() {
                waited if waited > TIMEOUT.scaled() => return Err(DeviceError::Hung(waited)),
                waited if waited > SPIN => thread::sleep(SPIN),
                _ => std::hint::spin_loop(),
            }
        }
        Ok(())
    }
}

/// All that works on one device.
pub(super) struct Worker {
    pub(super) context: Arc<Context>,
    lanes: Mutex<Vec<Lane>>,
    kernels: OnceLock<Result<Kernels, DeviceError>>,
}

impl Worker {
    pub(super) fn new(ordinal: i32) -> Result<Self, DeviceError> {
        let context = Context::open(ordinal)?;
        Ok(Self { context, lanes: Mutex::default(), kernels: OnceLock::new() })
    }

    /// Copies memory of the device out.
    ///
    /// # Safety
    /// So many bytes are there.
    pub(super) unsafe fn read(&self, from: u64, into: &mut [u8]) -> Result<(), DeviceError> {
        self.with_lane(|lane| {
            for (number, chunk) in into.chunks_mut(STAGED_BYTES).enumerate() {
                let from = from + (number * STAGED_BYTES) as u64;
                // SAFETY: the lane's memory is as long as the longest piece, and lives until the stream is past this.
                unsafe { lane.stream.copy_out(lane.staged.as_mut_ptr(), from, chunk.len())? };
                lane.finish()?;
                chunk.copy_from_slice(&lane.staged[..chunk.len()]);
            }
            Ok(())
        })
    }

    /// Copies into memory of the device.
    ///
    /// # Safety
    /// So many bytes are there.
    pub(super) unsafe fn write(&self, to: u64, from: &[u8]) -> Result<(), DeviceError> {
        self.with_lane(|lane| {
            for (number, chunk) in from.chunks(STAGED_BYTES).enumerate() {
                let to = to + (number * STAGED_BYTES) as u64;
                lane.staged[..chunk.len()].copy_from_slice(chunk);
                // SAFETY: as above.
                unsafe { lane.stream.copy_in(to, lane.staged.as_ptr(), chunk.len())? };
                lane.finish()?;
            }
            Ok(())
        })
    }

    /// Whether it can digest.
    pub(super) fn can_digest(&self) -> Result<(), DeviceError> {
        self.kernels().map(drop)
    }

    /// The chaining values of so many whole pieces of memory of the device, which begins on a multiple of 16.
    ///
    /// # Safety
    /// They are there.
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
            let scratch = match &mut lane.values {
                Some(values) => values.start,
                none => none.insert(ChainingValueBuffer::new(&self.context)?).start,
            };
            let mut found = Vec::with_capacity(subtrees);
            for first in (0..subtrees).step_by(SUBTREES_PER_BATCH) {
                let count = SUBTREES_PER_BATCH.min(subtrees - first);
                // SAFETY: as the caller promises; the rest is the lane's.
                let values = unsafe { launch_levels(lane, kernels, from, scratch, (first, count))? };
                let bytes = count * VALUE_BYTES;
                // SAFETY: both are the lane's, and longer.
                unsafe { lane.stream.copy_out(lane.staged.as_mut_ptr(), values, bytes)? };
                lane.finish()?;
                found.extend(lane.staged[..bytes].as_chunks::<VALUE_BYTES>().0);
            }
            Ok(found)
        })
    }

    fn kernels(&self) -> Result<&Kernels, DeviceError> {
        let load = || {
            let _entered = self.context.enter_scoped()?;
            let loaded = LoadedModule::new(&self.context, &DIGEST)?;
            let (chunks, parents) = (loaded.function("chunks")?, loaded.function("parents")?);
            Ok(Kernels { chunks, parents, _loaded: loaded })
        };
        self.kernels.get_or_init(load).as_ref().map_err(Clone::clone)
    }

    /// Works with a lane. One that the device does not finish is neither used again nor freed.
    fn with_lane<T>(&self, work: impl FnOnce(&mut Lane) -> Result<T, DeviceError>) -> Result<T, DeviceError> {
        let _entered = self.context.enter_scoped()?;
        let free = self.lanes.lock().pop();
        let mut lane = match free {
            Some(lane) => lane,
            None => Lane {
                stream: Stream::new(&self.context)?,
                staged: Pinned::new(&self.context, STAGED_BYTES)?,
                values: None,
            },
        };
        let done = work(&mut lane);
        if done.is_ok() || (!matches!(done, Err(DeviceError::Hung(_))) && lane.finish().is_ok()) {
            self.lanes.lock().push(lane);
        } else {
            std::mem::forget(lane);
        }
        done
    }
}

/// Begins to compute the values of some pieces, and says where they will lie.
///
/// # Safety
/// The pieces lie at `from`, and `scratch` is of [`ChainingValueBuffer`].
unsafe fn launch_levels(
    lane: &Lane,
    kernels: &Kernels,
    from: u64,
    scratch: u64,
    (first, subtrees): (usize, usize),
) -> Result<u64, DeviceError> {
    let mut count = (subtrees << LEVELS) as u64;
    let (mut done, mut next) = (scratch, scratch + (CHUNKS_PER_BATCH * VALUE_BYTES) as u64);
    let chunks = TreeLevel {
        from: from + (first * SUBTREE_BYTES) as u64,
        to: done,
        first: (first << LEVELS) as u64,
        count,
    };
    // SAFETY: as the caller promises.
    unsafe { run(lane, kernels.chunks, chunks)? };
    for _ in 0..LEVELS {
        count /= 2;
        // SAFETY: each level lies behind the one that it is computed from, or before it, with room for both.
        unsafe { run(lane, kernels.parents, TreeLevel { from: done, to: next, first: 0, count })? };
        (done, next) = (next, done);
    }
    Ok(done)
}

/// # Safety
/// The level's memory is of the device, and `function` one of [`Kernels`].
unsafe fn run(lane: &Lane, function: sys::CUfunction, mut level: TreeLevel) -> Result<(), DeviceError> {
    let blocks = level.count.div_ceil(u64::from(THREADS)) as u32;
    let mut parameters = [(&raw mut level).cast::<c_void>()];
    // SAFETY: as the caller promises; a level is the parameter of both kernels.
    unsafe { lane.stream.run(function, (blocks, 1), &mut parameters) }
}

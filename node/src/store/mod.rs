//! A target: one disk's shards, as a log of segments with an index that can be lost.
//!
//! Five threads own the work of a target: `appender` (group commit), `reader` (two: what is long does not delay what is short), `maintenance`
//! (zeroes ahead, checkpoints), `compact` (makes space). [`Target`] is the handle that hands them jobs and never waits. It knows nothing of
//! connections. Formats: `docs/ON_DISK.md`.
//!
//! Invariant: a store is answered with success only by a [`Durable`], which only a finished group commit makes.

mod appender;
mod async_target;
mod compact;
mod errors;
mod fields;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod generation_journal;
mod index;
mod inventory;
mod maintenance;
mod metadata_incarnation;
mod offline;
mod open;
mod progress;
mod queue;
mod reader;
mod rebuild;
pub mod record;
mod redo;
mod replay;
mod scan;
mod segment;
mod shared;
mod small_file;
mod space;
mod superblock;
mod timing;
mod topology;
mod view;

pub use appender::commit::{DeleteCallback, Durable, StoreCallback, StoreOutcome};
pub use errors::OpenError;
pub use index::{Page, StoredCopy};
pub use metadata_incarnation::MetadataIncarnation;
pub use offline::OfflineTarget;
pub use progress::Progress;
pub use reader::{FetchCallback, FetchRange, Fetched, VerifyCallback, fetch_buffer_bytes};
pub use record::{RecordMemory, ShardKey, Verified};
pub use segment::{FIRST_RECORD, SegmentHeader, file_name};
pub use shared::OnPoison;
pub use superblock::{SUPERBLOCK, Superblock, superblock_of};
pub(crate) use topology::TOPOLOGY_BYTES_MAX;
pub use topology::topology_of;

use crate::disk::{BLOCK_BYTES, Disk, IoMode};
use appender::{AppendJob, Appender};
use compact::Compactor;
use maintenance::Maintenance;
use parking_lot::Mutex;
use queue::{PushError, Queue};
use reader::{Job, Lanes, ReadFailures, Reader};
use shared::{Health, Shared, spawn};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use tenfour_types::level::CHECKPOINTED_HEADERS;
use tenfour_types::metrics::DiskMetrics;
use tenfour_types::shard_service::{ShardError, TargetStatus, Topology};
use tenfour_types::{ClusterId, Level, NodeId, TargetId};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use view::TargetView;

/// Jobs that may wait for a target's appender, and for its reader.
const QUEUE_JOBS_MAX: usize = 4096;
/// Most bytes of a segment: the number of its records must stay below the gap that a restart leaves in the sequences.
const SEGMENT_BYTES_MAX: u32 = 1 << 30;

/// Who a target is and how large it may grow.
#[derive(Clone, Copy, Debug)]
pub struct TargetSettings {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node it belongs to.
    pub node: NodeId,
    /// Its id.
    pub target: TargetId,
    /// What its segments may take together, bytes; at least two segments.
    pub capacity_bytes: u64,
    /// Length of a segment of a new target, bytes; an old one keeps its own.
    pub segment_bytes: u32,
}

/// How a shard is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadOptions {
    /// Whoever asks verifies the blocks by the table that comes with them. They are verified here only where the copy is known to be damaged: whoever
    /// finds that it is tells so with [`Target::verify`].
    pub unverified: bool,
    /// It waits for what clients ask for, as far as there is time for both.
    pub background: bool,
}

/// An open target. Dropping it is an orderly close.
pub struct Target<M> {
    append: Arc<Queue<AppendJob<M>>>,
    read: Arc<Lanes<M>>,
    view: Arc<dyn TargetView>,
    threads: Mutex<Threads>,
    settings: TargetSettings,
    /// Held shared by who relies on a copy that he found, alone by who buries copies.
    lock_for_tombstoning: RwLock<()>,
    /// The content of its `topology` file.
    topology: Mutex<Option<Arc<Topology>>>,
}

#[derive(Default)]
struct Threads {
    appender: Option<JoinHandle<()>>,
    readers: Vec<JoinHandle<()>>,
    maintenance: Option<JoinHandle<()>>,
    compactor: Option<JoinHandle<()>>,
}

impl<M: RecordMemory> Target<M> {
    /// Makes an empty folder a target. The caller vouches that the id was never in use: an empty folder is no known target.
    pub fn create<D: Disk>(
        disk: D,
        settings: TargetSettings,
        on_poison: OnPoison,
    ) -> Result<Self, OpenError> {
        check(&settings)?;
        let superblock = Superblock {
            cluster: settings.cluster,
            target: settings.target,
            node: settings.node,
            generation: rand::random(),
            segment_bytes: settings.segment_bytes,
        };
        let superblock_file = superblock::create(&disk, superblock)?;
        Self::start(disk, superblock_file, settings, on_poison, &Progress::default(), usize::MAX)
    }

    /// Opens a target that was there before, and reads all segments that its index does not have.
    pub fn open<D: Disk>(disk: D, settings: TargetSettings, on_poison: OnPoison) -> Result<Self, OpenError> {
        Self::open_with_progress(disk, settings, on_poison, &Progress::default(), usize::MAX)
    }

    /// The same, and tells how far it is. Where more than so many segments are to be read, that is left for later, and the target is served
    /// meanwhile ([`Target::rebuild_progress`]).
    pub fn open_with_progress<D: Disk>(
        disk: D,
        settings: TargetSettings,
        on_poison: OnPoison,
        progress: &Progress,
        segments_max: usize,
    ) -> Result<Self, OpenError> {
        check(&settings)?;
        let superblock_file = superblock::open(&disk, (settings.cluster, settings.node, settings.target))?;
        Self::start(disk, superblock_file, settings, on_poison, progress, segments_max)
    }

    fn start<D: Disk>(
        disk: D,
        superblock_file: superblock::OpenSuperblock<D::File>,
        settings: TargetSettings,
        on_poison: OnPoison,
        progress: &Progress,
        segments_max: usize,
    ) -> Result<Self, OpenError> {
        let open::Recovered { index, space, torn } = open::recover(
            &disk,
            &superblock_file.superblock,
            settings.capacity_bytes,
            progress,
            segments_max,
        )?;
        let topology = Mutex::new(topology::read(&disk).map(Arc::new));
        let health = Arc::new(Health::new(settings.target, disk.dir(), on_poison));
        let shared = Arc::new(Shared {
            disk,
            superblock_file,
            index,
            space,
            health,
            rebuild_progress: Progress::default(),
        });
        shared.update_free_segments()?;
        let append = Arc::new(Queue::new(QUEUE_JOBS_MAX));
        let read = Arc::new(Lanes::new(QUEUE_JOBS_MAX));
        let view: Arc<dyn TargetView> = Arc::new(Arc::clone(&shared));
        let threads = Mutex::default();
        let target = Self {
            append: Arc::clone(&append),
            read: Arc::clone(&read),
            view,
            threads,
            settings,
            lock_for_tombstoning: RwLock::new(()),
            topology,
        };
        let maintenance = Maintenance::new(Arc::clone(&shared))?;
        let compactor = Compactor::new(Arc::clone(&shared), Arc::clone(&append))?;
        let appender = Appender::new(Arc::clone(&shared), append, torn)?;
        let reader = |queue: &Arc<Queue<Job<M>>>| {
            let (shared, queue, unreadable) =
                (Arc::clone(&shared), Arc::clone(queue), ReadFailures::default());
            let engine = shared.disk.engine()?;
            io::Result::Ok(Reader { engine, shared, queue, target: settings.target, unreadable })
        };
        let readers = [("read", reader(&read.long)?), ("read-short", reader(&read.short)?)];
        let health = target.view.health();
        let mut threads = target.threads.lock();
        let on_panic = |name| target.panic_handler(name);
        threads.maintenance = Some(spawn("zero", health, move || maintenance.run(), on_panic("zero"))?);
        threads.appender = Some(spawn("append", health, move || appender.run(), on_panic("append"))?);
        for (name, reader) in readers {
            threads.readers.push(spawn(name, health, move || reader.run(), on_panic(name))?);
        }
        threads.compactor = Some(spawn("compact", health, move || compactor.run(), on_panic("compact"))?);
        drop(threads);
        Ok(target)
    }

    /// What is done when a storage thread panics: nothing that was handed in, or is from now on, waits for a thread that is gone.
    fn panic_handler(&self, thread: &'static str) -> impl FnOnce(&str) + Send + 'static {
        let (view, append, read) = (Arc::clone(&self.view), Arc::clone(&self.append), Arc::clone(&self.read));
        move |reason| {
            view.health().poison("a storage thread panicked", &format_args!("{thread}: {reason}"));
            view.stop();
            append.close();
            read.close();
            append.drain().into_iter().for_each(|job| job.reject(ShardError::TargetOut));
            read.drain().for_each(|job| job.reject(ShardError::TargetOut));
        }
    }

    /// Which target this is.
    pub fn id(&self) -> TargetId {
        self.settings.target
    }

    /// Appends a record with the next group commit. The same shard again, if it is durable already, is answered without a copy.
    pub fn store(&self, record: Verified<M>, callback: StoreCallback<M>) {
        self.view.health().requests.fetch_add(1, Ordering::Relaxed);
        let rejection = self.check_target(record.header().target);
        if let Some(error) = rejection {
            return callback(StoreOutcome { memory: record.into_memory(), result: Err(error) });
        }
        let (job, error) = match self.append.push(AppendJob::Store(record, callback)) {
            Ok(()) => return,
            Err(PushError::Full(job)) => (job, ShardError::Overloaded),
            Err(PushError::Closed(job)) => (job, ShardError::TargetOut),
        };
        job.reject(error);
    }

    /// Buries copies: durable when answered, and gone from the index. Copies that are not there count as buried.
    pub fn delete(&self, keys: Vec<ShardKey>, callback: DeleteCallback) {
        let (job, error) = match self.append.push(AppendJob::Delete(keys, callback)) {
            Ok(()) => return,
            Err(PushError::Full(job)) => (job, ShardError::Overloaded),
            Err(PushError::Closed(job)) => (job, ShardError::TargetOut),
        };
        job.reject(error);
    }

    /// Reads and verifies blocks of a shard into `memory`, which has at least [`fetch_buffer_bytes`] of them.
    pub fn fetch(&self, range: FetchRange, memory: M, callback: FetchCallback<M>) {
        self.fetch_with(ReadOptions::default(), range, memory, callback);
    }

    /// As [`Target::fetch`], in another way.
    pub fn fetch_with(&self, options: ReadOptions, range: FetchRange, memory: M, callback: FetchCallback<M>) {
        self.view.health().requests.fetch_add(1, Ordering::Relaxed);
        let ReadOptions { unverified, background } = options;
        self.read(Job::Fetch { request: range, unverified, memory, callback }, background);
    }

    /// Reads and verifies a whole record, patiently.
    pub fn verify(&self, key: ShardKey, callback: VerifyCallback) {
        self.read(Job::Verify(key, callback), true);
    }

    fn read(&self, job: Job<M>, background: bool) {
        let (job, error) = match self.read.push(job, background) {
            Ok(()) => return,
            Err(PushError::Full(job)) => (job, ShardError::Overloaded),
            Err(PushError::Closed(job)) => (job, ShardError::TargetOut),
        };
        job.reject(error);
    }

    fn check_target(&self, requested: TargetId) -> Option<ShardError> {
        if requested != self.settings.target {
            return Some(ShardError::UnknownTarget);
        }
        self.is_poisoned().then_some(ShardError::TargetOut)
    }
}

impl<M> Target<M> {
    /// Whether it was taken out of service.
    pub fn is_poisoned(&self) -> bool {
        self.view.health().is_poisoned()
    }

    /// Why it was taken out of service.
    pub fn poison_reason(&self) -> Option<&str> {
        self.view.health().reason()
    }

    /// How its disk does transfers.
    pub fn disk_kind(&self) -> IoMode {
        self.view.kind()
    }

    /// Shards that have to be rebuilt: their copies were found damaged, unreadable or gone, and they have not been stored again since.
    pub fn damaged(&self) -> Vec<ShardKey> {
        self.view.damaged()
    }

    /// While this is held nothing is buried. Repair finds a copy good under it: who buries looks at the map again once he has the
    /// place to himself, and so sees a map that is not older than the one by which repair called the copy needed.
    pub async fn pin(&self) -> RwLockReadGuard<'_, ()> {
        self.lock_for_tombstoning.read().await
    }

    /// Held by who buries copies, from before he asks metadata for the last time until they are buried.
    pub async fn lock_for_tombstoning(&self) -> RwLockWriteGuard<'_, ()> {
        self.lock_for_tombstoning.write().await
    }

    /// What it knows of its metadata service; `None` when it never met one. An error also when what was noted is damaged. Reads the disk.
    pub fn metadata_incarnation(&self) -> io::Result<Option<MetadataIncarnation>> {
        self.view.metadata_incarnation()
    }

    /// Notes what it knows of its metadata service, durably. Writes to the disk.
    pub fn save_incarnation(&self, metadata: &MetadataIncarnation) -> io::Result<()> {
        self.view.save_incarnation(metadata)
    }

    /// The cluster topology that is stored on this disk.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.topology.lock().clone()
    }

    /// Stores the cluster topology durably. Blocks.
    pub(crate) fn store_topology(&self, topology: Arc<Topology>) -> io::Result<()> {
        self.view.write_topology(&topology)?;
        *self.topology.lock() = Some(topology);
        Ok(())
    }

    /// The copies that it holds, in the order of their stripes: about `most` of those after a name. Reads the disk: not for a thread
    /// that must not wait.
    pub fn copies(&self, after: Option<ShardKey>, limit: usize) -> Result<Page, ShardError> {
        if self.is_poisoned() {
            return Err(ShardError::TargetOut);
        }
        self.view.copies(after, limit.max(1))
    }

    /// Bytes of buried copies whose space has not become free yet, as far as segments that are done with tell, and when they were last looked
    /// at: every half second, or after a segment was emptied.
    pub fn dead_bytes(&self) -> u64 {
        self.view.dead_bytes()
    }

    /// Bytes that were moved to make space, since it was opened.
    pub fn moved_bytes(&self) -> u64 {
        self.view.compaction_counters().1.load(Ordering::Relaxed)
    }

    /// How many bytes a second are moved to make space at most, while the target is not nearly full; 0 for as many as can be.
    pub fn set_compaction_rate(&self, bytes_per_second: u64) {
        self.view.compaction_counters().0.store(bytes_per_second, Ordering::Relaxed);
    }

    /// The level that the cluster is at: from [`CHECKPOINTED_HEADERS`] on, checkpoints say more than earlier versions can read.
    pub fn set_level(&self, level: Level) {
        if level >= CHECKPOINTED_HEADERS {
            self.view.enable_header_checkpoints();
        }
    }

    /// Its state for `status`.
    pub fn status(&self) -> TargetStatus {
        let (shards, used_bytes) = self.view.totals();
        let health = self.view.health();
        TargetStatus {
            target: self.settings.target,
            healthy: self.is_in_service(),
            shards,
            used_bytes,
            capacity_bytes: self.view.bytes_for_shards(),
            flushes: health.flushes.load(Ordering::Relaxed),
        }
    }

    /// How long its disk takes.
    pub fn metrics(&self) -> DiskMetrics {
        let timing = &self.view.health().timing;
        DiskMetrics {
            target: self.settings.target,
            writes: timing.writes.times(),
            flushes: timing.flushes.times(),
            reads: timing.reads.times(),
            waiting: (self.append.len() + self.read.len()) as u64,
            busy_ms: timing.busy_ms(),
            errors: timing.errors.load(Ordering::Relaxed),
            unread_segments: self.rebuild_progress().map_or(0, Progress::remaining),
        }
    }

    /// Answers what was handed in, takes no more, leaves a checkpoint, and ends the threads.
    pub fn close(&self) {
        let Threads { appender, readers, maintenance, compactor } = std::mem::take(&mut *self.threads.lock());
        self.append.close();
        self.read.close();
        for thread in appender.into_iter().chain(readers) {
            join(thread);
        }
        self.view.stop();
        for thread in [maintenance, compactor].into_iter().flatten() {
            join(thread);
        }
    }
}

impl<M> Drop for Target<M> {
    fn drop(&mut self) {
        self.close();
    }
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a storage thread panicked");
    }
}

fn check(settings: &TargetSettings) -> Result<(), OpenError> {
    let TargetSettings { segment_bytes, capacity_bytes, .. } = *settings;
    if !(segment_bytes as usize).is_multiple_of(BLOCK_BYTES) {
        return Err(OpenError::Settings("the segment size must be a multiple of 4096 bytes"));
    }
    if segment_bytes <= FIRST_RECORD || segment_bytes > SEGMENT_BYTES_MAX {
        return Err(OpenError::Settings("the segment size must be more than 8 KiB and at most 1 GiB"));
    }
    if capacity_bytes < 2 * u64::from(segment_bytes) {
        return Err(OpenError::Settings("the capacity must be at least two segments"));
    }
    Ok(())
}

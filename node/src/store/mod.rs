//! A disk's shard store. It consists of a log of segment files, and an index that can be rebuilt
//! from the log. A *copy* is a shard as stored on one disk, in one log record.
//!
//! Each disk has five threads:
//!
//! - The appender thread (`appender`) writes records in group commits.
//! - Two reader threads (`reader`) serve large and small reads separately, so that large reads do
//!   not delay small ones.
//! - The maintenance thread (`maintenance`) zeroes segments before they are used, and writes index
//!   checkpoints.
//! - The compactor thread (`compact`) reclaims space.
//!
//! [`DiskStore`] submits jobs to these threads without waiting. The store knows nothing about
//! connections. The formats are described in `docs/ON_DISK.md`.
//!
//! Invariant: a shard write reports success by returning a [`Durable`]. Only a completed group
//! commit can create that value.

mod appender;
mod async_disk;
mod compact;
mod errors;
mod fair_queue;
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
mod release;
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
pub use index::{CopyPage, StoredCopy};
pub use metadata_incarnation::MetadataIncarnation;
pub use offline::OfflineDiskStore;
pub use progress::ScanProgress;
pub use reader::{FetchCallback, FetchRange, FetchedBlocks, VerifyCallback, fetch_buffer_bytes};
pub use record::{RecordMemory, ShardKey, VerifiedRecord};
pub use segment::{FIRST_RECORD_OFFSET, SegmentHeader, segment_file_name};
pub use shared::PoisonCallback;
pub use superblock::{SUPERBLOCK_FILE_NAME, Superblock, read_superblock_from_dir};
pub(crate) use topology::TOPOLOGY_BYTES_MAX;
pub use topology::read_topology_from_dir;

use crate::disk::{BLOCK_BYTES, Disk, IoMode};
use appender::{AppendJob, Appender};
use compact::Compactor;
use fair_queue::JobCost;
use maintenance::MaintenanceWorker;
use parking_lot::Mutex;
use queue::{JobQueue, PushError};
use reader::{ReadFailures, ReadJob, ReadLanes, Reader};
use shared::{DiskHealth, SharedDiskState, spawn_storage_thread};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use tenfour_metadata_client::api::claims::DiskProgress;
use tenfour_types::flow::Flow;
use tenfour_types::level::CHECKPOINTED_HEADERS_LEVEL;
use tenfour_types::metrics::DiskMetrics;
use tenfour_types::shard_service::{DiskStatus, ShardError, Topology};
use tenfour_types::{ClusterId, DiskId, Level, NodeId};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use view::ErasedDiskState;

/// Maximum number of jobs of each priority in each of a disk's job queues. The appender and each
/// reader have their own queue.
const QUEUE_JOBS_MAX: usize = 4096;
/// Maximum segment size. A segment must hold fewer than `RESTART_SEQUENCE_SKIP` records. A restart
/// advances the record sequence number by that amount, to get past every number used in the last
/// segment.
const SEGMENT_BYTES_MAX: u32 = 1 << 30;

/// A disk's identity and size limits.
#[derive(Clone, Copy, Debug)]
pub struct DiskSettings {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub disk_id: DiskId,
    /// Maximum total size of the segments. Must be at least twice `segment_bytes`.
    pub capacity_bytes: u64,
    /// Segment size for a new disk. An existing disk keeps the size that it was created with.
    pub segment_bytes: u32,
}

/// Options for reading a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadOptions {
    /// If set, the caller must verify the blocks against the returned checksum table. On a mismatch
    /// it must call [`DiskStore::verify`], which marks the copy as damaged.
    ///
    /// This option is ignored for a copy that is already known to be damaged.
    pub skip_verification: bool,
    /// Gives this read a lower priority than client reads, without starving it.
    pub is_background: bool,
    pub flow: Flow,
}

/// The shard store of one open disk. Dropping it closes the disk cleanly.
pub struct DiskStore<M> {
    append_queue: Arc<JobQueue<AppendJob<M>>>,
    read_lanes: Arc<ReadLanes<M>>,
    shared_state: Arc<dyn ErasedDiskState>,
    threads: Mutex<StorageThreads>,
    settings: DiskSettings,
    /// Synchronises repair with garbage collection. Repair holds a read lock to keep copies from
    /// being deleted. Garbage collection holds the write lock while it tombstones copies.
    tombstone_lock: RwLock<()>,
    /// Cached contents of the disk's `topology` file.
    topology: Mutex<Option<Arc<Topology>>>,
    progress_at_open: DiskProgress,
    /// Those of [`Self::damaged_keys`] whose stripes have too few shards left to rebuild them.
    unrecoverable_keys: Mutex<BTreeSet<ShardKey>>,
}

#[derive(Default)]
struct StorageThreads {
    appender: Option<JoinHandle<()>>,
    readers: Vec<JoinHandle<()>>,
    maintenance: Option<JoinHandle<()>>,
    compactor: Option<JoinHandle<()>>,
}

impl<M: RecordMemory> DiskStore<M> {
    /// Initialises an empty directory as a new disk. The disk id must never have been used before.
    /// Otherwise the cluster would mistake the empty directory for the known disk.
    pub fn create<D: Disk>(
        disk: D,
        settings: DiskSettings,
        on_poison: PoisonCallback,
    ) -> Result<Self, OpenError> {
        check_settings(&settings)?;
        let superblock = Superblock {
            cluster_id: settings.cluster,
            disk_id: settings.disk_id,
            node_id: settings.node,
            format_id: rand::random(),
            segment_bytes: settings.segment_bytes,
        };
        let superblock_file = superblock::create(&disk, superblock)?;
        Self::recover_and_start_threads(
            disk,
            superblock_file,
            settings,
            on_poison,
            &ScanProgress::default(),
            usize::MAX,
        )
    }

    /// Opens an existing disk. Returns only after scanning every segment that the shard index does
    /// not cover.
    pub fn open<D: Disk>(
        disk: D,
        settings: DiskSettings,
        on_poison: PoisonCallback,
    ) -> Result<Self, OpenError> {
        Self::open_with_progress(
            disk,
            settings,
            on_poison,
            &ScanProgress::default(),
            usize::MAX,
        )
    }

    /// Like `open`, but reports progress. If more than `foreground_segments_max` segments need
    /// scanning, returns without waiting for the scan. The segments are then scanned in the
    /// background while the disk serves requests (see [`Self::rebuild_progress`]).
    pub fn open_with_progress<D: Disk>(
        disk: D,
        settings: DiskSettings,
        on_poison: PoisonCallback,
        progress: &ScanProgress,
        foreground_segments_max: usize,
    ) -> Result<Self, OpenError> {
        check_settings(&settings)?;
        let superblock_file =
            superblock::open(&disk, (settings.cluster, settings.node, settings.disk_id))?;
        Self::recover_and_start_threads(
            disk,
            superblock_file,
            settings,
            on_poison,
            progress,
            foreground_segments_max,
        )
    }

    fn recover_and_start_threads<D: Disk>(
        disk: D,
        superblock_file: superblock::OpenSuperblock<D::File>,
        settings: DiskSettings,
        on_poison: PoisonCallback,
        progress: &ScanProgress,
        foreground_segments_max: usize,
    ) -> Result<Self, OpenError> {
        let open::RecoveredState {
            index,
            space,
            torn_record_offsets,
        } = open::recover_disk(
            &disk,
            &superblock_file.superblock,
            settings.capacity_bytes,
            progress,
            foreground_segments_max,
        )?;
        let topology = Mutex::new(topology::read(&disk).map(Arc::new));
        let health = Arc::new(DiskHealth::new(settings.disk_id, disk.dir(), on_poison));
        let shared = Arc::new(SharedDiskState {
            disk,
            superblock_file,
            index,
            space,
            health,
            rebuild_progress: ScanProgress::default(),
        });
        shared.update_free_segment_count()?;
        let append_queue = Arc::new(JobQueue::new(QUEUE_JOBS_MAX));
        let read_lanes = Arc::new(ReadLanes::new(QUEUE_JOBS_MAX));
        let shared_state: Arc<dyn ErasedDiskState> = Arc::new(Arc::clone(&shared));
        let threads = Mutex::default();
        let progress_at_open = {
            let (shard_count, shard_bytes) = shared.space.live_records_and_bytes();
            DiskProgress {
                sequence: shared.space.lock().next_sequence - open::RESTART_SEQUENCE_SKIP,
                shard_count,
                shard_bytes,
            }
        };
        let store = Self {
            append_queue: Arc::clone(&append_queue),
            read_lanes: Arc::clone(&read_lanes),
            shared_state,
            threads,
            settings,
            tombstone_lock: RwLock::new(()),
            topology,
            progress_at_open,
            unrecoverable_keys: Mutex::default(),
        };
        let maintenance_worker = MaintenanceWorker::new(Arc::clone(&shared))?;
        let compactor = Compactor::new(Arc::clone(&shared), Arc::clone(&append_queue))?;
        let appender = Appender::new(Arc::clone(&shared), append_queue, torn_record_offsets)?;
        let new_reader = |queue: &Arc<JobQueue<ReadJob<M>>>| {
            let shared = Arc::clone(&shared);
            let queue = Arc::clone(queue);
            let read_failures = ReadFailures::default();
            let engine = shared.disk.new_engine()?;
            io::Result::Ok(Reader {
                engine,
                shared,
                queue,
                disk_id: settings.disk_id,
                read_failures,
            })
        };
        let readers = [
            ("read", new_reader(&read_lanes.long_lane)?),
            ("read-short", new_reader(&read_lanes.short_lane)?),
        ];
        let health = store.shared_state.health();
        let mut threads = store.threads.lock();
        let panic_handler_for = |thread_name| store.panic_handler(thread_name);
        threads.maintenance = Some(spawn_storage_thread(
            "zero",
            health,
            move || maintenance_worker.run(),
            panic_handler_for("zero"),
        )?);
        threads.appender = Some(spawn_storage_thread(
            "append",
            health,
            move || appender.run(),
            panic_handler_for("append"),
        )?);
        for (thread_name, reader) in readers {
            threads.readers.push(spawn_storage_thread(
                thread_name,
                health,
                move || reader.run(),
                panic_handler_for(thread_name),
            )?);
        }
        threads.compactor = Some(spawn_storage_thread(
            "compact",
            health,
            move || compactor.run(),
            panic_handler_for("compact"),
        )?);
        drop(threads);
        Ok(store)
    }

    /// Returns the handler for a storage thread's panic. The handler rejects all queued and future
    /// jobs, so that no caller waits for the dead thread.
    fn panic_handler(&self, thread_name: &'static str) -> impl FnOnce(&str) + Send + 'static {
        let shared_state = Arc::clone(&self.shared_state);
        let append_queue = Arc::clone(&self.append_queue);
        let read_lanes = Arc::clone(&self.read_lanes);
        move |reason| {
            shared_state.health().poison(
                "a storage thread panicked",
                &format_args!("{thread_name}: {reason}"),
            );
            shared_state.signal_threads_to_stop();
            append_queue.close();
            read_lanes.close();
            append_queue
                .drain()
                .into_iter()
                .for_each(|job| job.reject(ShardError::DiskOutOfService));
            read_lanes
                .drain()
                .for_each(|job| job.reject(ShardError::DiskOutOfService));
        }
    }

    pub fn id(&self) -> DiskId {
        self.settings.disk_id
    }

    /// Appends a record in the next group commit. A shard that is already durable is acknowledged
    /// without being written again.
    pub fn store_record(&self, record: VerifiedRecord<M>, callback: StoreCallback<M>) {
        self.store_record_for_flow(Flow::default(), record, callback);
    }

    /// Like [`Self::store_record`], taking turns with other flows. Some flows may use the
    /// disk's reserve.
    pub fn store_record_for_flow(
        &self,
        flow: Flow,
        record: VerifiedRecord<M>,
        callback: StoreCallback<M>,
    ) {
        self.shared_state
            .health()
            .request_count
            .fetch_add(1, Ordering::Relaxed);
        let rejection_error = self.write_rejection_error(record.header().disk);
        if let Some(error) = rejection_error {
            return callback(StoreOutcome {
                buffer: record.into_memory(),
                result: Err(error),
            });
        }
        let cost = JobCost {
            flow,
            bytes: record.header().payload_bytes,
        };
        let job = AppendJob::Store(record, flow.reserve_access(), callback);
        let (job, error) = match self.append_queue.push_with_cost(job, Some(cost)) {
            Ok(()) => return,
            Err(PushError::Full(job)) => (job, ShardError::Overloaded),
            Err(PushError::Closed(job)) => (job, ShardError::DiskOutOfService),
        };
        job.reject(error);
    }

    /// Deletes shard copies by writing tombstones. On success, the tombstones are durable and the
    /// index rows are removed. Missing copies count as deleted.
    pub fn delete(&self, keys: Vec<ShardKey>, callback: DeleteCallback) {
        let (job, error) = match self.append_queue.push(AppendJob::Delete(keys, callback)) {
            Ok(()) => return,
            Err(PushError::Full(job)) => (job, ShardError::Overloaded),
            Err(PushError::Closed(job)) => (job, ShardError::DiskOutOfService),
        };
        job.reject(error);
    }

    /// Reads and verifies blocks of a shard into `buffer`, which must be at least
    /// [`fetch_buffer_bytes`] long.
    pub fn fetch(&self, range: FetchRange, buffer: M, callback: FetchCallback<M>) {
        self.fetch_with_options(ReadOptions::default(), range, buffer, callback);
    }

    /// Like [`Self::fetch`], with options.
    pub fn fetch_with_options(
        &self,
        options: ReadOptions,
        range: FetchRange,
        buffer: M,
        callback: FetchCallback<M>,
    ) {
        self.shared_state
            .health()
            .request_count
            .fetch_add(1, Ordering::Relaxed);
        let ReadOptions {
            skip_verification,
            is_background,
            flow,
        } = options;
        self.submit_read(
            ReadJob::Fetch {
                request: range,
                skip_verification,
                buffer,
                callback,
            },
            is_background,
            flow,
        );
    }

    /// Queues several fetches at once, at foreground priority. The blocks are not verified; the
    /// caller must do that.
    pub fn fetch_many_unverified(
        &self,
        flow: Flow,
        fetches: Vec<(FetchRange, M, FetchCallback<M>)>,
    ) {
        let request_count = &self.shared_state.health().request_count;
        request_count.fetch_add(fetches.len() as u64, Ordering::Relaxed);
        let to_job = |(range, buffer, callback)| ReadJob::Fetch {
            request: range,
            skip_verification: true,
            buffer,
            callback,
        };
        let jobs = fetches.into_iter().map(to_job).collect();
        self.read_lanes
            .push_all(jobs, flow)
            .into_iter()
            .for_each(Self::reject_read);
    }

    /// Reads and verifies a whole record, at background priority.
    pub fn verify(&self, key: ShardKey, callback: VerifyCallback) {
        self.submit_read(ReadJob::Verify(key, callback), true, Flow::default());
    }

    fn submit_read(&self, job: ReadJob<M>, is_background: bool, flow: Flow) {
        if let Err(error) = self.read_lanes.push(job, is_background, flow) {
            Self::reject_read(error);
        }
    }

    fn reject_read(error: PushError<ReadJob<M>>) {
        match error {
            PushError::Full(job) => job.reject(ShardError::Overloaded),
            PushError::Closed(job) => job.reject(ShardError::DiskOutOfService),
        }
    }

    fn write_rejection_error(&self, requested_disk_id: DiskId) -> Option<ShardError> {
        if requested_disk_id != self.settings.disk_id {
            return Some(ShardError::UnknownDisk);
        }
        self.is_poisoned().then_some(ShardError::DiskOutOfService)
    }
}

impl<M> DiskStore<M> {
    /// Returns whether the disk was taken out of service.
    pub fn is_poisoned(&self) -> bool {
        self.shared_state.health().is_poisoned()
    }

    /// Returns why the disk was taken out of service.
    pub fn poison_reason(&self) -> Option<&str> {
        self.shared_state.health().poison_reason()
    }

    pub fn io_mode(&self) -> IoMode {
        self.shared_state.io_mode()
    }

    /// Returns the keys of the shards that need repair. These are the shards whose copies were
    /// found damaged, unreadable or missing, and have not been rewritten since.
    pub fn damaged_keys(&self) -> Vec<ShardKey> {
        self.shared_state.damaged_keys()
    }

    /// Prevents all copies on this disk from being tombstoned while the guard is held. Repair holds
    /// the guard while it confirms that a copy exists.
    ///
    /// Garbage collection waits for these guards in `lock_for_tombstoning`, and only then fetches
    /// the cluster map again. The map that garbage collection uses is therefore at least as new as
    /// the one that repair used.
    pub async fn block_tombstoning(&self) -> RwLockReadGuard<'_, ()> {
        self.tombstone_lock.read().await
    }

    /// Acquires the exclusive tombstoning lock. Waits until all guards from `block_tombstoning` are
    /// dropped.
    ///
    /// The caller must take the lock before it asks the metadata service for the last time whether
    /// the shards are unreferenced. The caller must hold the lock until the tombstones are written.
    pub async fn lock_for_tombstoning(&self) -> RwLockWriteGuard<'_, ()> {
        self.tombstone_lock.write().await
    }

    /// Reads the metadata incarnation: the metadata service's identity and applied log indexes, as
    /// this node last saw them. Returns `None` if the disk has no such file, and an error if the
    /// file is damaged.
    pub fn metadata_incarnation(&self) -> io::Result<Option<MetadataIncarnation>> {
        self.shared_state.metadata_incarnation()
    }

    /// Durably stores the metadata incarnation. Blocks on disk I/O.
    pub fn save_metadata_incarnation(&self, incarnation: &MetadataIncarnation) -> io::Result<()> {
        self.shared_state.save_metadata_incarnation(incarnation)
    }

    /// Returns the cluster topology that is stored on this disk. It lists the addresses of all
    /// nodes and metadata replicas.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.topology.lock().clone()
    }

    /// Stores the cluster topology durably. Blocks on disk I/O.
    pub(crate) fn save_topology(&self, topology: Arc<Topology>) -> io::Result<()> {
        self.shared_state.save_topology(&topology)?;
        *self.topology.lock() = Some(topology);
        Ok(())
    }

    /// Returns a page of at most `limit` copies with keys greater than `after_key`, in stripe
    /// order. Blocks on disk reads.
    pub fn list_copies(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, ShardError> {
        if self.is_poisoned() {
            return Err(ShardError::DiskOutOfService);
        }
        self.shared_state.list_copies(after_key, limit.max(1))
    }

    /// Returns the bytes that tombstoned copies still occupy in segments that are no longer being
    /// written. Updated every half second, and after a segment is compacted.
    pub fn dead_bytes(&self) -> u64 {
        self.shared_state.dead_bytes()
    }

    /// Returns the bytes moved by compaction since the disk was opened.
    pub fn compaction_moved_bytes(&self) -> u64 {
        self.shared_state
            .compaction_rate_and_moved_bytes()
            .1
            .load(Ordering::Relaxed)
    }

    /// Sets the compaction rate limit; 0 means unlimited. A nearly full disk ignores the limit.
    pub fn set_compaction_rate(&self, bytes_per_second: u64) {
        self.shared_state
            .compaction_rate_and_moved_bytes()
            .0
            .store(bytes_per_second, Ordering::Relaxed);
    }

    /// Sets the cluster feature level. At [`CHECKPOINTED_HEADERS_LEVEL`] and above, checkpoints use
    /// a format that older releases cannot read.
    pub fn set_feature_level(&self, feature_level: Level) {
        if feature_level >= CHECKPOINTED_HEADERS_LEVEL {
            self.shared_state.include_headers_in_checkpoints();
        }
    }

    /// Returns the disk's health and usage.
    pub fn status(&self) -> DiskStatus {
        let (shard_count, used_bytes) = self.shared_state.live_records_and_bytes();
        let health = self.shared_state.health();
        DiskStatus {
            disk: self.settings.disk_id,
            healthy: self.is_fully_functional(),
            shards: shard_count,
            used_bytes,
            capacity_bytes: self.shared_state.shard_capacity_bytes(),
            flushes: health.flush_count.load(Ordering::Relaxed),
        }
    }

    /// Returns the disk's latency, queue and error metrics.
    pub fn metrics(&self) -> DiskMetrics {
        let timers = &self.shared_state.health().timers;
        DiskMetrics {
            disk: self.settings.disk_id,
            writes: timers.writes.latencies(),
            flushes: timers.flushes.latencies(),
            reads: timers.reads.latencies(),
            waiting: (self.append_queue.len() + self.read_lanes.len()) as u64,
            busy_ms: timers.oldest_operation_age_ms(),
            errors: timers.error_count.load(Ordering::Relaxed),
            unread_segments: self
                .rebuild_progress()
                .map_or(0, ScanProgress::remaining_segment_count),
        }
    }

    /// Completes the queued jobs, rejects new ones, writes a checkpoint and joins the threads.
    pub fn close(&self) {
        let StorageThreads {
            appender,
            readers,
            maintenance,
            compactor,
        } = std::mem::take(&mut *self.threads.lock());
        self.append_queue.close();
        self.read_lanes.close();
        for thread in appender.into_iter().chain(readers) {
            join_thread(thread);
        }
        self.shared_state.signal_threads_to_stop();
        for thread in [maintenance, compactor].into_iter().flatten() {
            join_thread(thread);
        }
    }
}

impl<M> Drop for DiskStore<M> {
    fn drop(&mut self) {
        self.close();
    }
}

fn join_thread(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a storage thread panicked");
    }
}

fn check_settings(settings: &DiskSettings) -> Result<(), OpenError> {
    let DiskSettings {
        segment_bytes,
        capacity_bytes,
        ..
    } = *settings;
    if !(segment_bytes as usize).is_multiple_of(BLOCK_BYTES) {
        return Err(OpenError::InvalidSettings(
            "the segment size must be a multiple of 4096 bytes",
        ));
    }
    if segment_bytes <= FIRST_RECORD_OFFSET || segment_bytes > SEGMENT_BYTES_MAX {
        return Err(OpenError::InvalidSettings(
            "the segment size must be more than 8 KiB and at most 1 GiB",
        ));
    }
    if capacity_bytes < 2 * u64::from(segment_bytes) {
        return Err(OpenError::InvalidSettings(
            "the disk's capacity must be at least twice the segment size",
        ));
    }
    Ok(())
}

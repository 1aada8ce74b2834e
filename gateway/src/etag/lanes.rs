//! Threads that compute the MD5 of many streams at once, in SIMD lanes. A stream is the data of one
//! object or part.
//!
//! Terms:
//!
//! - A run is a list of data chunks that are submitted together, such as the data of one stripe. A
//!   stream's runs are numbered from 0.
//! - A batch is the set of streams that a thread hashes together, one per lane.
//!
//! Hashing 16 streams takes hardly longer than hashing one, so larger batches cost less CPU. A
//! run's hash is not needed until its stripe has been written to the storage nodes. Hashing is
//! therefore deferred, to build larger batches.
//!
//! Hashing starts when a caller awaits a run, when enough runs are queued to fill all lanes, or
//! when every open stream has a queued run. The last rule means that a lone stream is hashed
//! without delay. A thread forms a new batch after it has hashed [`BATCH_BYTES_PER_STREAM`] of each
//! stream.
//!
//! The queue of runs needs no size limit. Its chunks live in the bounded pool of RDMA-registered
//! memory, and each request holds only a few stripes.
//!
//! Invariants: a stream's runs are hashed exactly once, in order of their numbers. A chunk is held
//! until its bytes are hashed.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Instant;
use tenfour_erasure::{Md5, Md5Lanes, crc64, crc64_combine};
use tenfour_ops::counters::GatewayCounters;
use tokio::sync::oneshot;

/// Bytes that a thread hashes per stream before it forms a new batch, which may include newly
/// queued streams.
const BATCH_BYTES_PER_STREAM: usize = 64 << 10;
const MD5_BLOCK_BYTES: usize = 64;
/// One hashing thread is started per this many CPUs. With all its SIMD lanes in use, a thread can
/// hash data as fast as several CPUs can write it as stripes.
const CPUS_PER_THREAD: usize = 4;
const THREADS_MAX: usize = 8;

/// The pool of hashing threads. Dropping the pool stops the threads.
pub(crate) struct Md5Threads<P> {
    pool_state: Arc<PoolState<P>>,
    threads: Vec<JoinHandle<()>>,
}

struct PoolState<P> {
    md5_kernel: Md5Lanes,
    counters: Arc<GatewayCounters>,
    table: Mutex<StreamTable<P>>,
    /// Signalled when a batch may be ready to hash.
    work_available: Condvar,
}

struct StreamTable<P> {
    streams: HashMap<u64, StreamState<P>>,
    /// Streams that are ready to be hashed. A stream is ready if its next run is queued and no
    /// thread is hashing it.
    ///
    /// Each entry is `(not_awaited, stream_id)`. `false` sorts first, so streams with a waiting
    /// caller come first.
    ready_streams: BTreeSet<(bool, u64)>,
    /// Number of streams that are being hashed.
    active_stream_count: usize,
    next_stream_id: u64,
    is_stopped: bool,
}

/// A stream's running checksums.
struct RunningChecksums {
    md5: Md5,
    /// The CRC-64/NVME, if requested.
    crc64: Option<u64>,
}

struct StreamState<P> {
    /// `None` while a thread is hashing the stream.
    checksums: Option<RunningChecksums>,
    /// Queued runs, by number.
    runs: BTreeMap<usize, ChunkRun<P>>,
    /// Number of runs hashed so far, which is also the number of the next run to hash.
    hashed_run_count: usize,
    /// Runs numbered below this value have a caller waiting for them.
    awaited_run_count: usize,
}

struct ChunkRun<P> {
    chunks: VecDeque<P>,
    /// Bytes of the first chunk that are already hashed.
    first_chunk_offset: usize,
    completion_sender: oneshot::Sender<()>,
}

/// A stream that a thread has taken for hashing.
struct ActiveStream<P> {
    stream_id: u64,
    checksums: RunningChecksums,
    run: ChunkRun<P>,
}

impl<P: AsRef<[u8]> + Send + 'static> Md5Threads<P> {
    pub(crate) fn start(counters: Arc<GatewayCounters>) -> std::io::Result<Self> {
        let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
        Self::with_kernel(
            Md5Lanes::best(),
            cpu_count.div_ceil(CPUS_PER_THREAD).min(THREADS_MAX),
            counters,
        )
    }

    fn with_kernel(
        md5_kernel: Md5Lanes,
        thread_count: usize,
        counters: Arc<GatewayCounters>,
    ) -> std::io::Result<Self> {
        let table = StreamTable {
            streams: HashMap::new(),
            ready_streams: BTreeSet::new(),
            active_stream_count: 0,
            next_stream_id: 0,
            is_stopped: false,
        };
        let pool_state = Arc::new(PoolState {
            md5_kernel,
            counters,
            table: Mutex::new(table),
            work_available: Condvar::new(),
        });
        let mut pool = Self {
            pool_state: pool_state.clone(),
            threads: Vec::with_capacity(thread_count),
        };
        for thread_number in 1..=thread_count {
            let pool_state = pool_state.clone();
            let builder = std::thread::Builder::new().name(format!("md5-{thread_number}"));
            pool.threads
                .push(builder.spawn(move || pool_state.run_worker())?);
        }
        Ok(pool)
    }

    /// Opens an empty stream. If `with_crc64` is set, the stream's CRC-64/NVME is computed too. The
    /// CRC costs almost nothing when the stream is the only one in its batch.
    pub(crate) fn open_stream(&self, with_crc64: bool) -> Md5Stream<P> {
        let mut table = self.pool_state.table.lock();
        let id = table.next_stream_id;
        table.next_stream_id += 1;
        let checksums = RunningChecksums {
            md5: Md5::new(),
            crc64: with_crc64.then_some(0),
        };
        let state = StreamState {
            checksums: Some(checksums),
            runs: BTreeMap::new(),
            hashed_run_count: 0,
            awaited_run_count: 0,
        };
        table.streams.insert(id, state);
        Md5Stream {
            pool_state: self.pool_state.clone(),
            id,
        }
    }
}

impl<P> Drop for Md5Threads<P> {
    fn drop(&mut self) {
        self.pool_state.table.lock().is_stopped = true;
        self.pool_state.work_available.notify_all();
        for thread in self.threads.drain(..) {
            // Ignore the error: the panic hook has already reported a thread's panic.
            let _ = thread.join();
        }
    }
}

/// The MD5 computation of one object or part. Dropping it discards the runs that are still queued.
pub(crate) struct Md5Stream<P> {
    pool_state: Arc<PoolState<P>>,
    id: u64,
}

impl<P> Md5Stream<P> {
    pub(crate) fn submitter(&self) -> RunSubmitter<P> {
        RunSubmitter {
            pool_state: self.pool_state.clone(),
            stream_id: self.id,
        }
    }

    /// Returns the MD5 of the stream's data, and its CRC-64/NVME if requested. Returns `None` if a
    /// run has not been hashed yet.
    pub(crate) fn finish(self) -> Option<([u8; 16], Option<u64>)> {
        let state = self.pool_state.table.lock().remove_stream(self.id)?;
        let RunningChecksums { md5, crc64 } = state.checksums.filter(|_| state.runs.is_empty())?;
        Some((md5.finish(), crc64))
    }
}

impl<P> Drop for Md5Stream<P> {
    fn drop(&mut self) {
        let mut table = self.pool_state.table.lock();
        let removed_state = table.remove_stream(self.id);
        // Hashing of the other streams may have been deferred until this one queued a run. Without
        // this stream, a batch may now be due.
        self.pool_state.wake_thread_if_needed(&table);
        drop(table);
        drop(removed_state);
    }
}

/// Submits runs to a stream.
pub(crate) struct RunSubmitter<P> {
    pool_state: Arc<PoolState<P>>,
    stream_id: u64,
}

impl<P> Clone for RunSubmitter<P> {
    fn clone(&self) -> Self {
        Self {
            pool_state: self.pool_state.clone(),
            stream_id: self.stream_id,
        }
    }
}

impl<P> RunSubmitter<P> {
    /// Returns the number of open streams in the whole pool, including this one.
    pub(crate) fn open_stream_count(&self) -> usize {
        self.pool_state.table.lock().streams.len().max(1)
    }

    /// Queues a run. `run_number` counts from 0. Each run must be submitted exactly once, but the
    /// order does not matter.
    pub(crate) fn submit(
        &self,
        run_number: usize,
        chunks: impl IntoIterator<Item = P>,
    ) -> PendingHash<P> {
        let (completion_sender, completion_receiver) = oneshot::channel();
        let mut table = self.pool_state.table.lock();
        if let Some(state) = table.streams.get_mut(&self.stream_id) {
            state.runs.insert(
                run_number,
                ChunkRun {
                    chunks: chunks.into_iter().collect(),
                    first_chunk_offset: 0,
                    completion_sender,
                },
            );
            table.update_ready_entry(self.stream_id);
        }
        self.pool_state.wake_thread_if_needed(&table);
        PendingHash {
            pool_state: self.pool_state.clone(),
            stream_id: self.stream_id,
            run_number,
            completion_receiver,
        }
    }
}

/// Handle to a submitted run.
pub(crate) struct PendingHash<P> {
    pool_state: Arc<PoolState<P>>,
    stream_id: u64,
    run_number: usize,
    completion_receiver: oneshot::Receiver<()>,
}

impl<P> PendingHash<P> {
    /// Waits until this run and all earlier ones are hashed. Returns false if the run was discarded
    /// without being hashed.
    pub(crate) async fn wait(mut self) -> bool {
        match self.completion_receiver.try_recv() {
            Ok(()) => return true,
            Err(oneshot::error::TryRecvError::Closed) => return false,
            Err(oneshot::error::TryRecvError::Empty) => {}
        }
        {
            let mut table = self.pool_state.table.lock();
            table.mark_awaited(self.stream_id, self.run_number + 1);
            self.pool_state.wake_thread_if_needed(&table);
        }
        self.completion_receiver.await.is_ok()
    }
}

impl<P> StreamTable<P> {
    /// Updates the stream's entry in [`StreamTable::ready_streams`].
    fn update_ready_entry(&mut self, stream_id: u64) {
        let Some(state) = self.streams.get(&stream_id) else {
            return;
        };
        self.ready_streams.remove(&(true, stream_id));
        self.ready_streams.remove(&(false, stream_id));
        if state.checksums.is_some() && state.runs.contains_key(&state.hashed_run_count) {
            self.ready_streams
                .insert((state.awaited_run_count <= state.hashed_run_count, stream_id));
        }
    }

    fn mark_awaited(&mut self, stream_id: u64, awaited_run_count: usize) {
        if let Some(state) = self.streams.get_mut(&stream_id) {
            state.awaited_run_count = state.awaited_run_count.max(awaited_run_count);
            self.update_ready_entry(stream_id);
        }
    }

    fn remove_stream(&mut self, stream_id: u64) -> Option<StreamState<P>> {
        self.ready_streams.remove(&(true, stream_id));
        self.ready_streams.remove(&(false, stream_id));
        self.streams.remove(&stream_id)
    }

    fn is_batch_due(&self, lane_count: usize) -> bool {
        let Some((not_awaited, _)) = self.ready_streams.first() else {
            return false;
        };
        !not_awaited
            || self.ready_streams.len() >= lane_count
            || self.ready_streams.len() + self.active_stream_count == self.streams.len()
    }

    /// Takes up to `lane_count` ready streams, awaited ones first.
    fn take_ready_streams(&mut self, lane_count: usize) -> Vec<ActiveStream<P>> {
        let mut active_streams = Vec::with_capacity(lane_count);
        while active_streams.len() < lane_count
            && let Some((_, stream_id)) = self.ready_streams.pop_first()
        {
            let Some(state) = self.streams.get_mut(&stream_id) else {
                continue;
            };
            if let Some(run) = state.runs.remove(&state.hashed_run_count)
                && let Some(checksums) = state.checksums.take()
            {
                active_streams.push(ActiveStream {
                    stream_id,
                    checksums,
                    run,
                });
            }
        }
        self.active_stream_count += active_streams.len();
        active_streams
    }

    /// Puts streams back into the table after hashing. Returns the completion senders of the runs
    /// that finished.
    fn put_back_streams(
        &mut self,
        active_streams: Vec<ActiveStream<P>>,
    ) -> Vec<oneshot::Sender<()>> {
        let mut completion_senders = Vec::new();
        self.active_stream_count -= active_streams.len();
        for ActiveStream {
            stream_id,
            checksums,
            run,
        } in active_streams
        {
            // The stream may have been dropped in the meantime.
            let Some(state) = self.streams.get_mut(&stream_id) else {
                continue;
            };
            state.checksums = Some(checksums);
            if run.chunks.is_empty() {
                state.hashed_run_count += 1;
                completion_senders.push(run.completion_sender);
            } else {
                state.runs.insert(state.hashed_run_count, run);
            }
            self.update_ready_entry(stream_id);
        }
        completion_senders
    }
}

impl<P> PoolState<P> {
    fn wake_thread_if_needed(&self, table: &StreamTable<P>) {
        if table.is_batch_due(self.md5_kernel.lanes()) {
            self.work_available.notify_one();
        }
    }
}

impl<P: AsRef<[u8]>> PoolState<P> {
    fn run_worker(&self) {
        let mut table = self.table.lock();
        while !table.is_stopped {
            if !table.is_batch_due(self.md5_kernel.lanes()) {
                self.work_available.wait(&mut table);
                continue;
            }
            let mut active_streams = table.take_ready_streams(self.md5_kernel.lanes());
            // Wake another thread if the remaining streams form a second batch.
            self.wake_thread_if_needed(&table);
            MutexGuard::unlocked(&mut table, || self.hash_batch(&mut active_streams));
            let completion_senders = table.put_back_streams(active_streams);
            if !completion_senders.is_empty() {
                // Unlock the table before notifying, because the woken tasks lock it immediately.
                MutexGuard::unlocked(&mut table, || {
                    for completion_sender in completion_senders {
                        // The waiter may have been dropped.
                        let _ = completion_sender.send(());
                    }
                });
            }
        }
    }

    /// Hashes about [`BATCH_BYTES_PER_STREAM`] of each stream in the batch. Stops early if any
    /// stream's run ends.
    fn hash_batch(&self, active_streams: &mut [ActiveStream<P>]) {
        let started_at = Instant::now();
        let mut total_bytes = 0;
        let mut bytes_per_stream = 0;
        while bytes_per_stream < BATCH_BYTES_PER_STREAM
            && active_streams
                .iter()
                .all(|stream| !stream.run.chunks.is_empty())
        {
            let (step_bytes, step_total_bytes) =
                self.hash_step(active_streams, BATCH_BYTES_PER_STREAM - bytes_per_stream);
            (total_bytes, bytes_per_stream) = (
                total_bytes + step_total_bytes,
                bytes_per_stream + step_bytes,
            );
        }
        let elapsed_ns = started_at.elapsed().as_nanos() as u64;
        self.counters.hash.record_execution(elapsed_ns, elapsed_ns);
        self.counters
            .hash_bytes
            .fetch_add(total_bytes as u64, Ordering::Relaxed);
        self.counters
            .hash_step_bytes
            .fetch_add(bytes_per_stream as u64, Ordering::Relaxed);
    }

    /// Advances all streams by the same number of 64-byte MD5 blocks, as many as their current
    /// chunks allow. A chunk with less than a block left is hashed to its end.
    ///
    /// Returns the step size per stream and the total hashed over all streams, both in bytes.
    fn hash_step(
        &self,
        active_streams: &mut [ActiveStream<P>],
        max_bytes: usize,
    ) -> (usize, usize) {
        let block_counts = active_streams
            .iter()
            .map(|stream| stream.run.first_chunk_remainder().len() / MD5_BLOCK_BYTES)
            .filter(|block_count| *block_count > 0);
        let step_bytes = block_counts
            .min()
            .unwrap_or(0)
            .min(max_bytes.div_ceil(MD5_BLOCK_BYTES))
            .max(1)
            * MD5_BLOCK_BYTES;
        if let [
            ActiveStream {
                checksums:
                    RunningChecksums {
                        md5,
                        crc64: Some(crc64),
                    },
                run,
                ..
            },
        ] = active_streams
        {
            *crc64 = md5.update_with_crc(run.peek(step_bytes), *crc64);
        } else {
            let mut lane_inputs: Vec<(&mut Md5, &[u8])> = active_streams
                .iter_mut()
                .map(|stream| (&mut stream.checksums.md5, stream.run.peek(step_bytes)))
                .collect();
            self.md5_kernel.update(&mut lane_inputs);
            for ActiveStream { checksums, run, .. } in active_streams.iter_mut() {
                let bytes = run.peek(step_bytes);
                checksums.crc64 = checksums.crc64.map(|previous_crc| {
                    crc64_combine(previous_crc, crc64(bytes), bytes.len() as u64)
                });
            }
        }
        let total_bytes = active_streams
            .iter_mut()
            .map(|stream| stream.run.advance(step_bytes))
            .sum();
        (step_bytes, total_bytes)
    }
}

impl<P: AsRef<[u8]>> ChunkRun<P> {
    /// Returns the unhashed part of the first chunk.
    fn first_chunk_remainder(&self) -> &[u8] {
        self.chunks
            .front()
            .and_then(|chunk| chunk.as_ref().get(self.first_chunk_offset..))
            .unwrap_or_default()
    }

    /// Returns up to `max_bytes` unhashed bytes of the first chunk.
    fn peek(&self, max_bytes: usize) -> &[u8] {
        let rest = self.first_chunk_remainder();
        rest.get(..max_bytes).unwrap_or(rest)
    }

    /// Marks up to `max_bytes` of the first chunk as hashed, and returns how many bytes that was.
    fn advance(&mut self, max_bytes: usize) -> usize {
        let remaining_bytes = self.first_chunk_remainder().len();
        if max_bytes < remaining_bytes {
            self.first_chunk_offset += max_bytes;
            return max_bytes;
        }
        self.chunks.pop_front();
        self.first_chunk_offset = 0;
        remaining_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn test_data(length: usize, seed: usize) -> Vec<u8> {
        (0..length)
            .map(|offset| (offset.wrapping_add(seed).wrapping_mul(2_654_435_761) >> 11) as u8)
            .collect()
    }

    fn expected_checksums(bytes: &[u8]) -> ([u8; 16], Option<u64>) {
        use ::md5::Digest as _;
        (::md5::Md5::digest(bytes).into(), Some(crc64(bytes)))
    }

    fn start_threads(lane_count: usize, thread_count: usize) -> Md5Threads<Vec<u8>> {
        let kernel = Md5Lanes::all()
            .into_iter()
            .find(|kernel| kernel.lanes() == lane_count)
            .unwrap();
        Md5Threads::with_kernel(kernel, thread_count, Arc::default()).unwrap()
    }

    fn hashed_bytes(threads: &Md5Threads<Vec<u8>>) -> u64 {
        threads
            .pool_state
            .counters
            .hash_bytes
            .load(Ordering::Relaxed)
    }

    async fn wait_until_hashed(threads: &Md5Threads<Vec<u8>>, expected_bytes: usize) {
        for _ in 0..2000 {
            if hashed_bytes(threads) == expected_bytes as u64 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!(
            "{} bytes were hashed, expected {expected_bytes}",
            hashed_bytes(threads)
        );
    }

    #[tokio::test]
    async fn single_stream_is_hashed_immediately() {
        let threads = start_threads(4, 1);
        let stream = threads.open_stream(true);
        let object_data = test_data(300_007, 1);
        let pending_hash = stream.submitter().submit(0, [object_data.clone()]);
        wait_until_hashed(&threads, object_data.len()).await;
        assert!(pending_hash.wait().await);
        assert_eq!(stream.finish(), Some(expected_checksums(&object_data)));
        assert_eq!(
            threads.open_stream(true).finish(),
            Some(expected_checksums(b""))
        );
    }

    #[tokio::test]
    async fn runs_are_deferred_until_awaited_then_batched() {
        let threads = start_threads(4, 1);
        let streams: Vec<_> = (0..4).map(|_| threads.open_stream(true)).collect();
        let objects: Vec<_> = (0..3).map(|seed| test_data(1 << 20, seed)).collect();
        let pending_hashes: Vec<_> = streams
            .iter()
            .zip(&objects)
            .map(|(stream, object)| stream.submitter().submit(0, [object.clone()]))
            .collect();
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(
            hashed_bytes(&threads),
            0,
            "hashing should wait for the fourth stream"
        );
        let mut pending_hashes = pending_hashes.into_iter();
        assert!(pending_hashes.next().unwrap().wait().await);
        wait_until_hashed(&threads, 3 << 20).await;
        let step_bytes = threads
            .pool_state
            .counters
            .hash_step_bytes
            .load(Ordering::Relaxed);
        assert_eq!(
            step_bytes,
            1 << 20,
            "the three streams should be hashed in one batch"
        );
        for pending_hash in pending_hashes {
            assert!(pending_hash.wait().await);
        }
        for (stream, object) in streams.into_iter().zip(&objects) {
            assert_eq!(stream.finish(), Some(expected_checksums(object)));
        }
    }

    #[tokio::test]
    async fn hashing_starts_when_lanes_fill_or_idle_streams_are_dropped() {
        let threads = start_threads(4, 1);
        let mut streams: Vec<_> = (0..6).map(|_| threads.open_stream(true)).collect();
        let object_data = test_data(200_000, 3);
        let _pending_hashes: Vec<_> = streams
            .iter()
            .take(4)
            .map(|stream| stream.submitter().submit(0, [object_data.clone()]))
            .collect();
        wait_until_hashed(&threads, 4 * object_data.len()).await;
        let fifth_hash = streams[4].submitter().submit(0, [object_data.clone()]);
        tokio::time::sleep(Duration::from_millis(30)).await;
        assert_eq!(hashed_bytes(&threads), 4 * object_data.len() as u64);
        drop(streams.pop());
        streams.drain(..4);
        wait_until_hashed(&threads, 5 * object_data.len()).await;
        assert!(fifth_hash.wait().await);
    }

    #[tokio::test]
    async fn dropped_stream_releases_buffers() {
        let threads = start_threads(4, 1);
        let other_stream = threads.open_stream(true);
        let stream = threads.open_stream(true);
        let pending_hash = stream.submitter().submit(0, [test_data(1000, 1)]);
        let submitter = stream.submitter();
        assert!(
            stream.finish().is_none(),
            "a stream with unhashed runs must have no digest"
        );
        assert!(!pending_hash.wait().await);
        assert!(!submitter.submit(1, [test_data(10, 1)]).wait().await);
        assert!(threads.pool_state.table.lock().ready_streams.is_empty());
        drop(other_stream);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_streams_accept_runs_in_any_order() {
        for kernel_index in 0..Md5Lanes::all().len() {
            for thread_count in [1, 3] {
                let kernel = Md5Lanes::all().swap_remove(kernel_index);
                let threads = Arc::new(
                    Md5Threads::with_kernel(kernel, thread_count, Arc::default()).unwrap(),
                );
                let tasks: Vec<_> = (0..40_usize)
                    .map(|seed| {
                        let threads = threads.clone();
                        tokio::spawn(async move {
                            let run_lengths: Vec<usize> = (0..seed % 5)
                                .map(|run_number| seed * 977 * (run_number + 1) % 150_000)
                                .collect();
                            let object_data = test_data(run_lengths.iter().sum(), seed);
                            let stream = threads.open_stream(true);
                            let mut offset = 0;
                            let mut runs: Vec<(usize, Vec<Vec<u8>>)> = Vec::new();
                            for (run_number, length) in run_lengths.iter().enumerate() {
                                let run_data = &object_data[offset..offset + length];
                                offset += length;
                                let (first_chunk, second_chunk) = run_data
                                    .split_at(length / 3 / MD5_BLOCK_BYTES * MD5_BLOCK_BYTES);
                                runs.push((
                                    run_number,
                                    vec![first_chunk.to_vec(), second_chunk.to_vec()],
                                ));
                            }
                            if seed % 2 == 1 {
                                runs.reverse();
                            }
                            let mut pending_hashes = Vec::new();
                            for (run_number, chunks) in runs {
                                pending_hashes.push(stream.submitter().submit(run_number, chunks));
                                tokio::task::yield_now().await;
                            }
                            for pending_hash in pending_hashes {
                                assert!(pending_hash.wait().await);
                            }
                            assert_eq!(
                                stream.finish(),
                                Some(expected_checksums(&object_data)),
                                "{seed}"
                            );
                        })
                    })
                    .collect();
                for task in tasks {
                    task.await.unwrap();
                }
            }
        }
    }
}

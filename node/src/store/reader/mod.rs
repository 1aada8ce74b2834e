//! A disk's reader thread. It serves two kinds of request. A fetch returns a byte range of a shard.
//! A verification checks a whole shard without returning data. Fetches are read concurrently, in
//! batches.
//!
//! A record's first disk block is its header block, which holds:
//!
//! - a stamp, with the segment's generation id and the record's sequence number;
//! - the shard header, which identifies the shard;
//! - one CRC per CRC block, which is `CRC_BLOCK_BYTES` of payload.
//!
//! A fetch reads the header block and the requested CRC blocks. It always verifies the header
//! block. It also verifies the data, unless the caller does that itself.
//!
//! An unreadable copy is treated like a corrupt one: repair rewrites it elsewhere on the disk.
//! Several unreadable copies poison the disk, which takes it out of service ([`ReadFailures`]).
//!
//! A poisoned disk still serves fetches, because it may hold the last good copy and checksums catch
//! corruption. Verifications always fail on a poisoned disk. Otherwise a caller might trust this
//! copy and delete another.

mod lanes;
mod unreadable;

pub(super) use lanes::ReadLanes;
pub(super) use unreadable::ReadFailures;

use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, IoEngine, Read};
use crate::store::errors::is_out_of_descriptors;
use crate::store::index::IndexRow;
use crate::store::queue::JobQueue;
use crate::store::record::{RecordMemory, ShardKey};
use crate::store::shared::SharedDiskState;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_erasure::{crc64, verify_blocks};
use tenfour_types::DiskId;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::record::{
    RECORD_BYTES_MAX, RecordStamp, ShardHeader, payload_offset_bytes, record_bytes,
};
use tenfour_types::shard_service::{ShardChecksums, ShardError};

/// Maximum number of jobs read concurrently.
const BATCH_JOBS_MAX: usize = 32;
/// Maximum batch size for long reads while the separate queue for short reads is busy (see
/// `lanes.rs`). It keeps short reads from waiting behind many long ones in the device's own queue.
const CONTENDED_BATCH_JOBS_MAX: usize = 2;
/// How long `CONTENDED_BATCH_JOBS_MAX` applies after the most recent short read.
const CONTENTION_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of queued verifications.
const PENDING_VERIFICATIONS_MAX: usize = 4096;
/// Number of failed reads after which a shard copy counts as unreadable.
const READ_ATTEMPTS_MAX: usize = 3;

/// Returns the buffer size needed for a fetch of length `fetch_bytes`. The buffer holds the
/// record's header block, followed by the requested range widened to multiples of `BLOCK_BYTES`.
pub const fn fetch_buffer_bytes(fetch_bytes: usize) -> usize {
    fetch_bytes.next_multiple_of(BLOCK_BYTES) + 2 * BLOCK_BYTES
}

/// The CRC blocks that a fetch returns. They have been verified unless the fetch set
/// `skip_verification`.
pub struct FetchedBlocks<M> {
    /// The caller's buffer.
    pub buffer: M,
    /// Position of the requested bytes in `buffer`.
    pub buffer_range: Range<usize>,
    /// The shard's length and the checksums of its blocks.
    pub checksums: ShardChecksums,
}

/// Receives the outcome of a fetch. The callback runs once, on a storage thread. It must only pass
/// the outcome on, so that it does not hold up that thread.
pub type FetchCallback<M> = Box<dyn FnOnce(Result<FetchedBlocks<M>, (M, ShardError)>) + Send>;
/// Like [`FetchCallback`], for the verification of a whole copy.
pub type VerifyCallback = Box<dyn FnOnce(Result<(), ShardError>) + Send>;

#[derive(Clone, Copy, Debug)]
pub struct FetchRange {
    pub key: ShardKey,
    /// Offset within the payload. Must be a multiple of `CRC_BLOCK_BYTES`.
    pub offset: u32,
    /// Length of the range, which must end at a multiple of `CRC_BLOCK_BYTES` or at the end of the
    /// payload.
    pub bytes: u32,
}

pub(super) enum ReadJob<M> {
    Fetch {
        request: FetchRange,
        /// If set, the reader does not verify the data's CRCs, because the caller does.
        skip_verification: bool,
        buffer: M,
        callback: FetchCallback<M>,
    },
    Verify(ShardKey, VerifyCallback),
}

impl<M> ReadJob<M> {
    pub(super) fn reject(self, error: ShardError) {
        match self {
            Self::Fetch {
                buffer, callback, ..
            } => callback(Err((buffer, error))),
            Self::Verify(_, callback) => callback(Err(error)),
        }
    }
}

pub(super) struct Reader<D: Disk, M> {
    pub(super) shared: Arc<SharedDiskState<D>>,
    pub(super) engine: D::IoEngine,
    pub(super) queue: Arc<JobQueue<ReadJob<M>>>,
    pub(super) disk_id: DiskId,
    pub(super) read_failures: ReadFailures,
}

/// A fetch in progress.
struct PendingFetch<F, M> {
    plan: ReadPlan<F>,
    skip_verification: bool,
    buffer: M,
    callback: FetchCallback<M>,
    read_result: io::Result<()>,
}

impl<D: Disk, M: RecordMemory> Reader<D, M> {
    pub(super) fn run(mut self) {
        let mut jobs = Vec::new();
        let mut pending_verifications = VecDeque::new();
        let mut verify_buffer = None;
        loop {
            let batch_limit = self.batch_limit();
            if !pending_verifications.is_empty() {
                self.queue.try_take_batch(&mut jobs, batch_limit);
            } else if !self.queue.take_batch(&mut jobs, batch_limit) {
                return;
            }
            let mut fetches = Vec::new();
            for job in jobs.drain(..) {
                match job {
                    ReadJob::Fetch {
                        request,
                        skip_verification,
                        buffer,
                        callback,
                    } => match self.plan_fetch(request, &buffer) {
                        Ok(plan) => {
                            fetches.push(PendingFetch {
                                plan,
                                skip_verification,
                                buffer,
                                callback,
                                read_result: Ok(()),
                            });
                        }
                        Err(error) => callback(Err((buffer, error))),
                    },
                    ReadJob::Verify(_, callback)
                        if pending_verifications.len() >= PENDING_VERIFICATIONS_MAX =>
                    {
                        callback(Err(ShardError::Overloaded));
                    }
                    ReadJob::Verify(key, callback) => {
                        pending_verifications.push_back((key, callback));
                    }
                }
            }
            self.read_batch(&mut fetches);
            for fetch in fetches {
                self.finish_fetch(fetch);
            }
            // Verifications come from scrub and repair. Run only one per batch, so that a fetch
            // waits for at most one verification.
            if let Some((key, callback)) = pending_verifications.pop_front() {
                let verify_buffer =
                    verify_buffer.get_or_insert_with(|| AlignedBuffer::zeroed(RECORD_BYTES_MAX));
                callback(self.verify_shard(&key, verify_buffer));
            }
        }
    }

    fn batch_limit(&self) -> usize {
        if self.queue.is_sibling_busy(CONTENTION_WINDOW) {
            CONTENDED_BATCH_JOBS_MAX
        } else {
            BATCH_JOBS_MAX
        }
    }

    /// Locates the copy and plans the reads.
    fn plan_fetch(&self, request: FetchRange, buffer: &M) -> Result<ReadPlan<D::File>, ShardError> {
        let index_row = self.shared.locate(&request.key)?;
        let (file, segment_generation_id) = self.open_segment(index_row.segment_number)?;
        let plan = ReadPlan::new(request, index_row, file, segment_generation_id)
            .ok_or(ShardError::Malformed)?;
        if plan.required_buffer_bytes() > buffer.len() {
            return Err(ShardError::Malformed);
        }
        Ok(plan)
    }

    fn open_segment(&self, segment_number: u32) -> Result<(Arc<D::File>, u64), ShardError> {
        self.shared
            .open_segment(segment_number)
            .map_err(|error| match error.kind() {
                ErrorKind::NotFound => ShardError::Damaged,
                _ if is_out_of_descriptors(&error) => ShardError::Overloaded,
                _ => ShardError::DiskIo,
            })
    }

    fn read_batch(&mut self, fetches: &mut [PendingFetch<D::File, M>]) {
        let mut reads = Vec::with_capacity(2 * fetches.len());
        for fetch in fetches.iter_mut() {
            let offset = u64::from(fetch.plan.index_row.offset);
            let (first_read_buffer, rest) = fetch
                .buffer
                .split_at_mut_checked(fetch.plan.first_read_bytes)
                .unwrap_or_default();
            reads.push(Read {
                file: &*fetch.plan.file,
                offset,
                buffer: first_read_buffer,
                result: Ok(()),
            });
            if let Some((offset, range)) = &fetch.plan.second_read {
                let second_read_buffer = rest.get_mut(..range.len()).unwrap_or_default();
                reads.push(Read {
                    file: &*fetch.plan.file,
                    offset: *offset,
                    buffer: second_read_buffer,
                    result: Ok(()),
                });
            }
        }
        if reads.is_empty() {
            return;
        }
        let io_timers = &self.shared.health.timers;
        io_timers.reads.measure(|| self.engine.read(&mut reads));
        let mut results = reads
            .into_iter()
            .map(|read| io_timers.count_if_error(read.result))
            .collect::<Vec<_>>()
            .into_iter();
        for fetch in fetches {
            let read_count = if fetch.plan.second_read.is_some() {
                2
            } else {
                1
            };
            fetch.read_result = results
                .by_ref()
                .take(read_count)
                .fold(Ok(()), io::Result::and);
        }
    }

    fn finish_fetch(&mut self, mut fetch: PendingFetch<D::File, M>) {
        let result = match self.verify_fetch(&fetch) {
            Ok(checksums) => Ok(checksums),
            // The index still points to the record that was read, so the error was not caused by a
            // concurrent move or delete. Only then may the copy be marked as damaged.
            Err(error)
                if self.shared.locate(&fetch.plan.request.key) == Ok(fetch.plan.index_row) =>
            {
                if matches!(error, ShardError::Damaged | ShardError::DiskIo) {
                    tracing::warn!(
                        target_id = %self.disk_id,
                        key = ?fetch.plan.request.key,
                        row = ?fetch.plan.index_row,
                        %error,
                        "found a bad shard (damaged or unreadable); marking it for repair"
                    );
                    self.shared.index.mark_damaged(fetch.plan.request.key);
                }
                Err(error)
            }
            Err(_) => self
                .plan_fetch(fetch.plan.request, &fetch.buffer)
                .and_then(|plan| {
                    fetch.plan = plan;
                    self.read_batch(std::slice::from_mut(&mut fetch));
                    self.verify_fetch(&fetch)
                }),
        };
        (fetch.callback)(match result {
            Ok(checksums) => Ok(FetchedBlocks {
                buffer: fetch.buffer,
                buffer_range: fetch.plan.buffer_range,
                checksums,
            }),
            Err(error) => Err((fetch.buffer, error)),
        });
    }

    /// Verifies the data read for a fetch, and returns the shard's checksums.
    fn verify_fetch(&self, fetch: &PendingFetch<D::File, M>) -> Result<ShardChecksums, ShardError> {
        let PendingFetch { plan, buffer, .. } = fetch;
        map_read_error(&fetch.read_result)?;
        let checksums = plan.check_header(buffer, self.disk_id)?;
        if !fetch.skip_verification || self.shared.index.is_marked_damaged(&plan.request.key) {
            plan.check_blocks(buffer, &checksums)?;
        } else if !self
            .shared
            .is_current_generation(plan.index_row.segment_number, plan.segment_generation_id)
        {
            // The segment file was recycled during the read, so the data after the header may
            // belong to other records.
            return Err(ShardError::Damaged);
        }
        Ok(checksums)
    }

    /// Reads and verifies a whole record. Retries once if compaction or a rewrite moved the record
    /// during the read.
    fn verify_shard(
        &mut self,
        key: &ShardKey,
        verify_buffer: &mut AlignedBuffer,
    ) -> Result<(), ShardError> {
        let lookup_before_read = self.shared.locate(key);
        match self.verify_at_current_location(key, verify_buffer) {
            Err(_) if self.shared.locate(key) != lookup_before_read => {
                self.verify_at_current_location(key, verify_buffer)
            }
            result => result,
        }
    }

    /// Verifies the record that the index currently lists for the shard, retrying after I/O errors.
    /// Marks the shard as damaged if the record is bad, and clears that mark if it is intact.
    fn verify_at_current_location(
        &mut self,
        key: &ShardKey,
        verify_buffer: &mut AlignedBuffer,
    ) -> Result<(), ShardError> {
        if self.shared.health.is_poisoned() {
            return Err(ShardError::DiskOutOfService);
        }
        let lookup_result = self.shared.locate(key);
        let mut result = self.read_and_verify_record(key, lookup_result, verify_buffer);
        for _ in 1..READ_ATTEMPTS_MAX {
            if result == Err(ShardError::DiskIo) {
                result = self.read_and_verify_record(key, lookup_result, verify_buffer);
            }
        }
        match result {
            // Clear the damage mark: any earlier failure was a transient I/O fault, or has been
            // repaired.
            Ok(()) => {
                self.shared.index.take_damage_mark(key);
            }
            Err(error @ (ShardError::Damaged | ShardError::DiskIo))
                if self.shared.locate(key) == lookup_result =>
            {
                self.shared.index.mark_damaged(*key);
                if let (Ok(index_row), ShardError::DiskIo) = (lookup_result, error)
                    && self
                        .read_failures
                        .record_failure(&index_row, Instant::now())
                {
                    self.shared
                        .health
                        .poison("reading shards", &"too many shards are unreadable");
                }
            }
            Err(_) => {}
        }
        result
    }

    fn read_and_verify_record(
        &mut self,
        key: &ShardKey,
        lookup_result: Result<IndexRow, ShardError>,
        verify_buffer: &mut AlignedBuffer,
    ) -> Result<(), ShardError> {
        let index_row = lookup_result?;
        let (file, segment_generation_id) = self.open_segment(index_row.segment_number)?;
        let request = FetchRange {
            key: *key,
            offset: 0,
            bytes: index_row.payload_bytes,
        };
        let plan = ReadPlan::new(request, index_row, file, segment_generation_id)
            .ok_or(ShardError::Damaged)?;
        let record_buffer = verify_buffer
            .get_mut(..plan.first_read_bytes)
            .ok_or(ShardError::Damaged)?;
        let io_timers = &self.shared.health.timers;
        let engine = &mut self.engine;
        let result = io_timers.reads.measure(|| {
            crate::disk::read_one_range(
                engine,
                &plan.file,
                u64::from(index_row.offset),
                record_buffer,
            )
        });
        map_read_error(&io_timers.count_if_error(result))?;
        plan.verified_bytes(verify_buffer, self.disk_id).map(drop)
    }
}

/// The disk reads for one fetch, and their positions in its buffer.
pub(super) struct ReadPlan<F> {
    request: FetchRange,
    index_row: IndexRow,
    file: Arc<F>,
    segment_generation_id: u64,
    /// Position of the requested payload bytes in the buffer.
    buffer_range: Range<usize>,
    /// A fetch needs up to two disk reads. The first covers the header block, and the second covers
    /// the requested data. This is the second read's file offset and buffer range. `None` if the
    /// data is so close to the header that the first read covers both.
    second_read: Option<(u64, Range<usize>)>,
    first_read_bytes: usize,
}

impl<F> ReadPlan<F> {
    /// Returns `None` if the range cannot be verified: it is empty, out of bounds or not aligned to
    /// `CRC_BLOCK_BYTES`.
    pub(super) fn new(
        request: FetchRange,
        index_row: IndexRow,
        file: Arc<F>,
        segment_generation_id: u64,
    ) -> Option<Self> {
        let offset_in_payload = request.offset as usize;
        let fetch_bytes = request.bytes as usize;
        let payload_bytes = index_row.payload_bytes as usize;
        let range_end = offset_in_payload.checked_add(fetch_bytes)?;
        let is_crc_block_aligned = offset_in_payload.is_multiple_of(CRC_BLOCK_BYTES)
            && (range_end.is_multiple_of(CRC_BLOCK_BYTES) || range_end == payload_bytes);
        if fetch_bytes == 0 || range_end > payload_bytes || !is_crc_block_aligned {
            return None;
        }
        let offset_in_record = payload_offset_bytes(payload_bytes) + offset_in_payload;
        let aligned_end = (offset_in_record + fetch_bytes)
            .next_multiple_of(BLOCK_BYTES)
            .min(record_bytes(payload_bytes));
        let aligned_start = offset_in_record / BLOCK_BYTES * BLOCK_BYTES;
        if aligned_start <= BLOCK_BYTES {
            let buffer_range = offset_in_record..offset_in_record + fetch_bytes;
            let second_read = None;
            let first_read_bytes = aligned_end;
            return Some(Self {
                request,
                index_row,
                file,
                segment_generation_id,
                buffer_range,
                second_read,
                first_read_bytes,
            });
        }
        let buffer_offset = BLOCK_BYTES + offset_in_record - aligned_start;
        let second_read = Some((
            u64::from(index_row.offset) + aligned_start as u64,
            BLOCK_BYTES..BLOCK_BYTES + aligned_end - aligned_start,
        ));
        Some(Self {
            request,
            index_row,
            file,
            segment_generation_id,
            buffer_range: buffer_offset..buffer_offset + fetch_bytes,
            second_read,
            first_read_bytes: BLOCK_BYTES,
        })
    }

    fn required_buffer_bytes(&self) -> usize {
        self.second_read
            .as_ref()
            .map_or(self.first_read_bytes, |(_, range)| range.end)
    }

    /// Verifies what the planned reads put into `buffer`, and returns the requested bytes.
    pub(super) fn verified_bytes<'a>(
        &self,
        buffer: &'a [u8],
        disk_id: DiskId,
    ) -> Result<&'a [u8], ShardError> {
        self.check_blocks(buffer, &self.check_header(buffer, disk_id)?)?;
        buffer
            .get(self.buffer_range.clone())
            .ok_or(ShardError::Damaged)
    }

    /// Checks that the record's stamp, shard header and CRC table all belong to the expected copy,
    /// and returns the CRCs.
    fn check_header(&self, buffer: &[u8], disk_id: DiskId) -> Result<ShardChecksums, ShardError> {
        let damaged_error = ShardError::Damaged;
        let stamp = RecordStamp::read(buffer, crc64).map_err(|_| damaged_error)?;
        let header = ShardHeader::read(buffer, crc64).map_err(|_| damaged_error)?;
        let is_expected = stamp.segment_generation == self.segment_generation_id
            && stamp.sequence_number == self.index_row.sequence
            && ShardKey::from(&header) == self.request.key
            && header.payload_bytes == self.index_row.payload_bytes
            && header.disk == disk_id;
        if !is_expected {
            return Err(damaged_error);
        }
        let block_sums = header.read_block_crcs(buffer).map_err(|_| damaged_error)?;
        Ok(ShardChecksums {
            payload_bytes: header.payload_bytes,
            block_sums,
        })
    }

    /// Verifies the CRCs of the blocks that were read.
    fn check_blocks(&self, buffer: &[u8], checksums: &ShardChecksums) -> Result<(), ShardError> {
        let data = buffer
            .get(self.buffer_range.clone())
            .ok_or(ShardError::Damaged)?;
        let first_block_index = self.request.offset as usize / CRC_BLOCK_BYTES;
        let is_intact = verify_blocks(data, first_block_index, &checksums.block_sums).is_ok();
        if is_intact || is_planted(Bug::DigestIgnored) {
            Ok(())
        } else {
            Err(ShardError::Damaged)
        }
    }
}

fn map_read_error(result: &io::Result<()>) -> Result<(), ShardError> {
    match result {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(ShardError::Damaged),
        Err(error) => {
            tracing::warn!(%error, "failed to read a shard from the disk");
            Err(ShardError::DiskIo)
        }
    }
}

//! The appender thread, which is the only writer of a disk's log. It takes all queued jobs,
//! allocates log space for them, and writes them in one group commit.
//!
//! The log consists of segment files. Each shard is stored as one record. The shard index has a row
//! for each shard, which holds the location of its record.
//!
//! The next batch accumulates while the current one is flushed, so batches grow with the load. The
//! appender never delays a record to wait for more.
//!
//! Invariants:
//!
//! - Sequence numbers increase with log position.
//! - A batch never spans two segments.
//! - A segment is flushed before anything is written to the next one.

mod backfill;
mod checkpoint;
pub(super) mod commit;
mod moves;

pub(super) use backfill::BackfillBatch;
pub(super) use moves::{MoveBatch, RecordToMove};

use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, IoEngine};
use crate::store::index::{IndexRow, ROWS_IN_MEMORY_MAX};
use crate::store::queue::JobQueue;
use crate::store::record::{
    RecordMemory, ShardKey, TOMBSTONES_PER_RECORD_MAX, Tombstone, VerifiedRecord, encode_tombstones,
};
use crate::store::segment::FIRST_RECORD_OFFSET;
use crate::store::shared::SharedDiskState;
use crate::store::space::{AllocationOutcome, AllocationPurpose};
use commit::{
    BatchPosition, DeleteCallback, Durable, IndexUpdate, StoreCallback, StoreOutcome,
    UnwrittenBatch, durable_if_empty, write_durably,
};
use moves::MoveResultSender;
use std::sync::Arc;
use tenfour_erasure::crc64;
use tenfour_types::flow::ReserveAccess;
use tenfour_types::record::RecordStamp;
use tenfour_types::shard_service::ShardError;

/// Maximum number of jobs per group commit.
const BATCH_JOBS_MAX: usize = 256;
/// A batch is committed as soon as it reaches this size.
pub(super) const BATCH_BYTES_MAX: usize = 16 << 20;
/// The result of `Appender::allocate_log_space`.
///
/// The first element is the batch to continue with. It is a new batch if the old one had to be
/// committed.
///
/// The second element holds the segment number and offset of the allocated space, and the stamp for
/// the record that goes there. A stamp is a prefix that identifies the record's position in the
/// log.
type AllocationResult<F, M> = (
    UnwrittenBatch<F, M>,
    Result<(u32, u32, RecordStamp), ShardError>,
);

pub(super) enum AppendJob<M> {
    Store(VerifiedRecord<M>, ReserveAccess, StoreCallback<M>),
    Delete(Vec<ShardKey>, DeleteCallback),
    /// Live records and tombstones that the compactor is moving out of an old segment.
    Move(MoveBatch, MoveResultSender),
    /// Records that the compactor thread has scanned from unindexed segments, to be added to the
    /// index during an index rebuild. If there is no batch, the appender only takes a checkpoint if
    /// one is due.
    Backfill(Option<BackfillBatch>, MoveResultSender),
}

impl<M: RecordMemory> AppendJob<M> {
    pub(super) fn reject(self, error: ShardError) {
        match self {
            Self::Store(record, _, callback) => {
                callback(StoreOutcome {
                    buffer: record.into_memory(),
                    result: Err(error),
                });
            }
            Self::Delete(_, callback) => callback(Err(error)),
            // The compactor may no longer be waiting for the result.
            Self::Move(_, result_sender) | Self::Backfill(_, result_sender) => {
                drop(result_sender.send(Err(error)));
            }
        }
    }
}

pub(super) struct Appender<D: Disk, M> {
    pub(super) shared: Arc<SharedDiskState<D>>,
    pub(super) engine: D::IoEngine,
    job_queue: Arc<JobQueue<AppendJob<M>>>,
    pub(super) next_sequence: u64,
    /// Offsets of the torn (partly written) records that recovery found in the log's last segment.
    torn_record_offsets: Vec<u32>,
}

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    pub(super) fn new(
        shared: Arc<SharedDiskState<D>>,
        job_queue: Arc<JobQueue<AppendJob<M>>>,
        torn_record_offsets: Vec<u32>,
    ) -> std::io::Result<Self> {
        let engine = shared.disk.new_engine()?;
        let next_sequence = shared.space.lock().next_sequence;
        Ok(Self {
            shared,
            engine,
            job_queue,
            next_sequence,
            torn_record_offsets,
        })
    }

    /// Commits batches until the queue is closed. Then starts a final checkpoint, which the
    /// maintenance thread writes.
    pub(super) fn run(mut self) {
        let mut jobs = Vec::new();
        if let Err(error) = self.erase_torn_records() {
            self.shared.health.poison("erasing torn records", &error);
        }
        self.shared.space.end_append();
        while self.job_queue.take_batch(&mut jobs, BATCH_JOBS_MAX) {
            if self.shared.index.is_broken() || !self.shared.space.try_start_append() {
                jobs.drain(..)
                    .for_each(|job| job.reject(ShardError::Overloaded));
                continue;
            }
            self.process_jobs(&mut jobs);
            self.checkpoint_if_due();
            self.shared.space.end_append();
        }
        if !self.shared.index.is_broken() {
            self.start_final_checkpoint();
        }
    }

    fn process_jobs(&mut self, jobs: &mut Vec<AppendJob<M>>) {
        let mut batch = UnwrittenBatch::new();
        // Apply backfill jobs first. Their records are older than any shard written in this batch,
        // and the index must receive older records before newer ones.
        jobs.sort_by_key(|job| !matches!(job, AppendJob::Backfill(..)));
        for job in jobs.drain(..) {
            match job {
                AppendJob::Backfill(backfill_batch, result_sender) => {
                    let result = backfill_batch.map_or(Ok(Vec::new()), |backfill_batch| {
                        self.apply_backfill(backfill_batch)
                    });
                    drop(result_sender.send(result));
                    self.checkpoint_if_backfilled();
                }
                AppendJob::Store(record, reserve_access, callback) => {
                    batch = self.add_record_to_batch(batch, record, reserve_access, callback);
                    if batch.total_bytes() >= BATCH_BYTES_MAX {
                        self.commit_batch(batch);
                        batch = UnwrittenBatch::new();
                    }
                }
                AppendJob::Delete(keys, callback) => {
                    // Commit the batch before deleting. The delete must find earlier writes in the
                    // index, and later writes must not be taken for duplicates of the deleted
                    // shards.
                    self.commit_batch(batch);
                    batch = UnwrittenBatch::new();
                    callback(self.delete_shards(&keys));
                }
                AppendJob::Move(move_batch, result_sender) => {
                    self.commit_batch(batch);
                    batch = UnwrittenBatch::new();
                    let is_last_move_batch = move_batch.records.is_empty();
                    drop(result_sender.send(self.apply_move_batch(move_batch)));
                    if is_last_move_batch {
                        // An emptied segment can be reused only after a checkpoint.
                        self.start_checkpoint();
                    }
                }
            }
        }
        self.commit_batch(batch);
    }

    /// Adds a record to the batch. Returns the batch, or a new one if the old one had to be
    /// committed.
    ///
    /// If the shard is already stored and not marked as damaged, the record is a duplicate. A
    /// duplicate is acknowledged with the batch, but not written.
    fn add_record_to_batch(
        &mut self,
        mut batch: UnwrittenBatch<D::File, M>,
        mut record: VerifiedRecord<M>,
        reserve_access: ReserveAccess,
        callback: StoreCallback<M>,
    ) -> UnwrittenBatch<D::File, M> {
        let key = record.key();
        if batch.contains(&key) {
            batch.add_duplicate(record.into_memory(), callback);
            return batch;
        }
        let lookup_result = self.shared.locate_ignoring_rebuild(&key);
        if let Err(error @ (ShardError::DiskOutOfService | ShardError::Overloaded)) = lookup_result
        {
            callback(StoreOutcome {
                buffer: record.into_memory(),
                result: Err(error),
            });
            return batch;
        }
        let is_marked_damaged = self.shared.index.take_damage_mark(&key);
        if lookup_result.is_ok() && !is_marked_damaged {
            batch.add_duplicate(record.into_memory(), callback);
            return batch;
        }
        let replaced_row = lookup_result.ok();
        let record_bytes = record.header().record_bytes() as u32;
        let (batch, allocation) = self.allocate_log_space(
            batch,
            record_bytes,
            AllocationPurpose::Shard(reserve_access),
        );
        let (segment_number, offset, stamp) = match allocation {
            Ok(allocation) => allocation,
            Err(error) => {
                if is_marked_damaged {
                    self.shared.index.mark_damaged(key);
                }
                callback(StoreOutcome {
                    buffer: record.into_memory(),
                    result: Err(error),
                });
                return batch;
            }
        };
        let mut batch = batch;
        let row = IndexRow {
            segment_number,
            offset,
            payload_bytes: record.header().payload_bytes,
            sequence: stamp.sequence_number,
        };
        if record.write_stamp(stamp) {
            batch.add_record(record, row, replaced_row, callback);
        } else {
            callback(StoreOutcome {
                buffer: record.into_memory(),
                result: Err(ShardError::Malformed),
            });
        }
        batch
    }

    /// Allocates `requested_bytes` of the log, directly after the batch's records. If there is not
    /// enough space there, commits the batch first and continues with a new one.
    pub(super) fn allocate_log_space(
        &mut self,
        mut batch: UnwrittenBatch<D::File, M>,
        requested_bytes: u32,
        purpose: AllocationPurpose,
    ) -> AllocationResult<D::File, M> {
        if requested_bytes > self.shared.space.segment_bytes - FIRST_RECORD_OFFSET {
            return (batch, Err(ShardError::DiskFull));
        }
        loop {
            if self.shared.health.is_poisoned() {
                return (batch, Err(ShardError::DiskOutOfService));
            }
            // Fail instead of waiting for the broken index to be rebuilt. The rebuild cannot start
            // until this append has ended.
            if self.shared.index.is_broken() {
                return (batch, Err(ShardError::Overloaded));
            }
            // Report the disk as full if no further record can be indexed. That is the case when
            // the index has reached its limit of in-memory rows, and there is no disk space for a
            // checkpoint that would write them out.
            if self.shared.index.recent_row_count() >= ROWS_IN_MEMORY_MAX
                && self.shared.space.lock().is_checkpoint_blocked
            {
                return (batch, Err(ShardError::DiskFull));
            }
            match self.shared.space.allocate(requested_bytes, purpose) {
                AllocationOutcome::Allocated {
                    segment_number,
                    generation_id,
                    offset,
                    file,
                } => {
                    if batch.position.is_none() {
                        batch.position = Some(BatchPosition { file, offset });
                    }
                    let sequence_number = self.next_sequence;
                    let record_bytes = requested_bytes;
                    let stamp = RecordStamp {
                        segment_generation: generation_id,
                        sequence_number,
                        record_bytes,
                        offset,
                    };
                    self.next_sequence += 1;
                    return (batch, Ok((segment_number, offset, stamp)));
                }
                AllocationOutcome::Full if self.shared.space.lock().awaits_checkpoint() => {
                    self.commit_batch(batch);
                    batch = UnwrittenBatch::new();
                    self.checkpoint_and_wait();
                }
                AllocationOutcome::Full => return (batch, Err(ShardError::DiskFull)),
                AllocationOutcome::NextSegment => {
                    self.commit_batch(batch);
                    batch = UnwrittenBatch::new();
                    self.shared.space.roll_segment();
                }
                AllocationOutcome::Pending => {
                    self.commit_batch(batch);
                    batch = UnwrittenBatch::new();
                    let SharedDiskState { health, space, .. } = &*self.shared;
                    health
                        .timers
                        .space_waits
                        .measure(|| space.wait_for_space(requested_bytes, purpose));
                }
            }
        }
    }

    /// Writes and flushes the batch, checks the disk's directory, updates the index and
    /// acknowledges the writes.
    ///
    /// A crash before the flush may leave torn records, which recovery skips. A crash after the
    /// flush leaves complete but unacknowledged records, which may not be in the index yet.
    fn commit_batch(&mut self, batch: UnwrittenBatch<D::File, M>) {
        if batch.is_empty() {
            return;
        }
        if self.shared.health.is_poisoned() {
            return batch.fail(ShardError::DiskOutOfService).send_errors();
        }
        let shared = Arc::clone(&self.shared);
        let result = batch
            .write(&mut self.engine, &shared)
            .and_then(|written_batch| written_batch.flush(&mut self.engine, &shared))
            .and_then(|flushed_batch| flushed_batch.confirm_directory_exists(&shared));
        match result {
            Ok(confirmed_batch) => {
                self.update_index(&confirmed_batch.index_updates);
                confirmed_batch.acknowledge();
            }
            Err(failed_batch) => failed_batch.send_errors(),
        }
    }

    pub(super) fn update_index(&self, index_updates: &[IndexUpdate]) {
        let SharedDiskState { index, space, .. } = &*self.shared;
        let mut state = space.lock();
        for IndexUpdate {
            row, replaced_row, ..
        } in index_updates
        {
            if let Some(replaced_row) = replaced_row {
                state.update_live_stats(replaced_row, false);
            }
            state.update_live_stats(row, true);
        }
        state.next_sequence = self.next_sequence;
        index.apply_row_changes(
            index_updates
                .iter()
                .map(|update| (update.key, Some(update.row))),
        );
    }

    /// Deletes shards from this disk: first writes durable tombstones, then removes the index rows.
    fn delete_shards(&mut self, keys: &[ShardKey]) -> Result<Durable, ShardError> {
        if self.shared.health.is_poisoned() {
            return Err(ShardError::DiskOutOfService);
        }
        // During an index rebuild, a delete would miss records that are not indexed yet. Their
        // shards would reappear later.
        if self.shared.index.is_incomplete() {
            return Err(ShardError::Overloaded);
        }
        let mut deleted_rows = Vec::new();
        for key in keys {
            match self.shared.locate(key) {
                Ok(row) => deleted_rows.push((*key, row)),
                // The disk has no usable record of the shard. If the shard still has an index row,
                // that row points into a removed or reused segment. Remove the row.
                Err(ShardError::NotFound | ShardError::Damaged) => {
                    self.shared.index.apply_row_changes([(*key, None)]);
                }
                Err(error) => return Err(error),
            }
        }
        deleted_rows.sort_unstable_by_key(|(_, row)| row.sequence);
        deleted_rows.dedup_by_key(|(key, _)| *key);
        let tombstones = self.build_tombstones(&deleted_rows);
        let mut durability_proof = durable_if_empty(&tombstones);
        let tombstones_per_batch = self.shared.space.tombstone_batch_size();
        for (batch_tombstones, batch_rows) in tombstones
            .chunks(tombstones_per_batch)
            .zip(deleted_rows.chunks(tombstones_per_batch))
        {
            durability_proof = Some(self.write_tombstones(
                batch_tombstones,
                batch_rows,
                AllocationPurpose::Tombstone,
            )?);
        }
        for key in keys {
            self.shared.index.take_damage_mark(key);
        }
        durability_proof.ok_or(ShardError::DiskOutOfService)
    }

    /// Zeroes the headers of the torn records that recovery found.
    ///
    /// This must run before anything is appended, so that the torn records' segment stays the last
    /// one in the log. If the node crashes while erasing, recovery then finds the records again.
    ///
    /// Writing tombstones for torn records instead would be unsafe. In a later index rebuild, a
    /// torn record would supersede an earlier, intact copy of the same shard. The tombstone would
    /// then delete the shard.
    fn erase_torn_records(&mut self) -> std::io::Result<()> {
        let torn_record_offsets = std::mem::take(&mut self.torn_record_offsets);
        let file = self
            .shared
            .space
            .lock()
            .active_head
            .as_ref()
            .map(|head| Arc::clone(&head.file));
        let Some(file) = file.filter(|_| !torn_record_offsets.is_empty()) else {
            return Ok(());
        };
        let zeroes = AlignedBuffer::zeroed(BLOCK_BYTES);
        for offset in torn_record_offsets {
            self.engine.write(&file, offset.into(), &[&zeroes])?;
        }
        self.engine.flush(&file)
    }

    pub(super) fn build_tombstones(&self, deleted_rows: &[(ShardKey, IndexRow)]) -> Vec<Tombstone> {
        let state = self.shared.space.lock();
        let generation_id_of = |row: &IndexRow| {
            state
                .segments
                .get(&row.segment_number)
                .map_or(0, |segment| segment.header.generation_id)
        };
        deleted_rows
            .iter()
            .map(|(key, row)| Tombstone {
                key: *key,
                segment_generation_id: generation_id_of(row),
                sequence: row.sequence,
            })
            .collect()
    }

    pub(super) fn write_tombstones(
        &mut self,
        tombstones: &[Tombstone],
        deleted_rows: &[(ShardKey, IndexRow)],
        purpose: AllocationPurpose,
    ) -> Result<Durable, ShardError> {
        let mut tombstone_records: Vec<AlignedBuffer> = tombstones
            .chunks(TOMBSTONES_PER_RECORD_MAX)
            .map(encode_tombstones)
            .collect();
        let total_bytes = (tombstone_records.len() * BLOCK_BYTES) as u32;
        let (batch, allocation) =
            self.allocate_log_space(UnwrittenBatch::new(), total_bytes, purpose);
        let (segment_number, _, first_stamp) = allocation?;
        let position = batch.position.ok_or(ShardError::DiskOutOfService)?;
        let offsets = (first_stamp.offset..).step_by(BLOCK_BYTES);
        for ((sequence_number, offset), record) in (first_stamp.sequence_number..)
            .zip(offsets)
            .zip(&mut tombstone_records)
        {
            let record_bytes = BLOCK_BYTES as u32;
            if !(RecordStamp {
                sequence_number,
                record_bytes,
                offset,
                ..first_stamp
            })
            .write(crc64, record)
            {
                return Err(ShardError::DiskOutOfService);
            }
        }
        self.next_sequence = first_stamp.sequence_number + tombstone_records.len() as u64;
        let record_buffers: Vec<&[u8]> = tombstone_records.iter().map(|record| &**record).collect();
        let durability_proof = write_durably(
            &mut self.engine,
            &self.shared,
            &position,
            &record_buffers,
            "writing tombstones",
        )?;
        let SharedDiskState { index, space, .. } = &*self.shared;
        let mut state = space.lock();
        state.add_tombstone_refs(
            segment_number,
            tombstones
                .iter()
                .map(|tombstone| tombstone.segment_generation_id),
        );
        for (_, row) in deleted_rows {
            state.update_live_stats(row, false);
        }
        state.next_sequence = self.next_sequence;
        index.apply_row_changes(deleted_rows.iter().map(|(key, _)| (*key, None)));
        space.maintenance_wakeup.notify_one();
        Ok(durability_proof)
    }
}

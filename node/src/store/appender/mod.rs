//! The thread that appends: it takes everything that has arrived, places it, and commits it as a group.
//!
//! While one group is flushed the next one gathers, so a flush serves as many records as the load brings, and a lone record waits
//! for nobody. Invariant: sequences rise in the order of places; a group never spans two segments, and the old segment is flushed
//! before anything is written to the new one.

mod backfill;
mod checkpoint;
pub(super) mod commit;
mod moves;

pub(super) use backfill::BackfillBatch;
pub(super) use moves::{MoveBatch, MovedRecord};

use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, Engine};
use crate::store::index::{IndexRow, ROWS_IN_MEMORY_MAX};
use crate::store::queue::Queue;
use crate::store::record::{RecordMemory, ShardKey, TOMBSTONES_MAX, Tombstone, Verified, write_tombstones};
use crate::store::segment::FIRST_RECORD;
use crate::store::shared::Shared;
use crate::store::space::{Allocation, Purpose};
use commit::{
    Batch, BatchPosition, DeleteCallback, Durable, IndexUpdate, StoreCallback, StoreOutcome,
    durable_if_empty, write_durably,
};
use moves::MoveResultSender;
use std::sync::Arc;
use tenfour_erasure::crc64;
use tenfour_types::record::Stamp;
use tenfour_types::shard_service::ShardError;

/// Jobs of one group commit.
const BATCH_JOBS_MAX: usize = 256;
/// Bytes of one group commit.
pub(super) const BATCH_BYTES_MAX: usize = 16 << 20;
/// The group, possibly a new one, and the place: segment, offset, stamp.
type Placed<F, M> = (Batch<F, M>, Result<(u32, u32, Stamp), ShardError>);

pub(super) enum AppendJob<M> {
    Store(Verified<M>, StoreCallback<M>),
    Delete(Vec<ShardKey>, DeleteCallback),
    /// From the target's own compactor.
    Move(MoveBatch, MoveResultSender),
    /// From there too: what was read of segments that the index lacks. Without anything it is only looked whether a checkpoint is due.
    Backfill(Option<BackfillBatch>, MoveResultSender),
}

impl<M: RecordMemory> AppendJob<M> {
    pub(super) fn reject(self, error: ShardError) {
        match self {
            Self::Store(record, callback) => {
                callback(StoreOutcome { memory: record.into_memory(), result: Err(error) });
            }
            Self::Delete(_, callback) => callback(Err(error)),
            // Nobody waits who has gone.
            Self::Move(_, callback) | Self::Backfill(_, callback) => drop(callback.send(Err(error))),
        }
    }
}

pub(super) struct Appender<D: Disk, M> {
    pub(super) shared: Arc<Shared<D>>,
    pub(super) engine: D::Engine,
    queue: Arc<Queue<AppendJob<M>>>,
    pub(super) next_sequence: u64,
    /// Where recovery found what is left of records, in the segment that is appended to.
    torn: Vec<u32>,
}

impl<D: Disk, M: RecordMemory> Appender<D, M> {
    pub(super) fn new(
        shared: Arc<Shared<D>>,
        queue: Arc<Queue<AppendJob<M>>>,
        torn: Vec<u32>,
    ) -> std::io::Result<Self> {
        let (engine, next_sequence) = (shared.disk.engine()?, shared.space.lock().next_sequence);
        Ok(Self { shared, engine, queue, next_sequence, torn })
    }

    /// Commits group after group until the queue is closed, then leaves a checkpoint for maintenance to write.
    pub(super) fn run(mut self) {
        let mut jobs = Vec::new();
        if let Err(error) = self.erase_torn() {
            self.shared.health.poison("erasing torn records", &error);
        }
        self.shared.space.end_append();
        while self.queue.take(&mut jobs, BATCH_JOBS_MAX) {
            if self.shared.index.is_broken() || !self.shared.space.begin_append() {
                jobs.drain(..).for_each(|job| job.reject(ShardError::Overloaded));
                continue;
            }
            self.append(&mut jobs);
            self.checkpoint_if_due();
            self.shared.space.end_append();
        }
        if !self.shared.index.is_broken() {
            self.final_checkpoint();
        }
    }

    fn append(&mut self, jobs: &mut Vec<AppendJob<M>>) {
        let mut batch = Batch::new();
        // Backfill first, while no group is begun: what is stored now is a later copy of it.
        jobs.sort_by_key(|job| !matches!(job, AppendJob::Backfill(..)));
        for job in jobs.drain(..) {
            match job {
                AppendJob::Backfill(backfill, callback) => {
                    let superseded =
                        backfill.map_or(Ok(Vec::new()), |backfill| self.apply_backfill(backfill));
                    drop(callback.send(superseded));
                    self.checkpoint_if_backfilled();
                }
                AppendJob::Store(record, callback) => {
                    batch = self.store(batch, record, callback);
                    if batch.bytes() >= BATCH_BYTES_MAX {
                        self.commit(batch);
                        batch = Batch::new();
                    }
                }
                AppendJob::Delete(keys, callback) => {
                    // A commit of its own: a store before it must be in the index, one after it must not find what it removes.
                    self.commit(batch);
                    batch = Batch::new();
                    callback(self.delete(&keys));
                }
                AppendJob::Move(moves, callback) => {
                    self.commit(batch);
                    batch = Batch::new();
                    let is_last = moves.records.is_empty();
                    drop(callback.send(self.relocate(moves)));
                    if is_last {
                        // A segment that was emptied can be used again once the index says so for good.
                        self.checkpoint();
                    }
                }
            }
        }
        self.commit(batch);
    }

    /// Adds a record to the group, or to the list of those that are there already.
    fn store(
        &mut self,
        mut batch: Batch<D::File, M>,
        mut record: Verified<M>,
        callback: StoreCallback<M>,
    ) -> Batch<D::File, M> {
        let key = record.key();
        if batch.contains(&key) {
            batch.add_duplicate(record.into_memory(), callback);
            return batch;
        }
        let located = self.shared.locate_indexed(&key);
        if let Err(error @ (ShardError::TargetOut | ShardError::Overloaded)) = located {
            callback(StoreOutcome { memory: record.into_memory(), result: Err(error) });
            return batch;
        }
        let is_marked = self.shared.index.take_damaged(&key);
        if located.is_ok() && !is_marked {
            batch.add_duplicate(record.into_memory(), callback);
            return batch;
        }
        let replaces = located.ok();
        let length = record.header().record_bytes() as u32;
        let (batch, placed) = self.allocate(batch, length, Purpose::Shard);
        let (segment, offset, stamp) = match placed {
            Ok(placed) => placed,
            Err(error) => {
                if is_marked {
                    self.shared.index.mark_damaged(key);
                }
                callback(StoreOutcome { memory: record.into_memory(), result: Err(error) });
                return batch;
            }
        };
        let mut batch = batch;
        let row = IndexRow {
            segment,
            offset,
            payload_bytes: record.header().payload_bytes,
            sequence: stamp.sequence,
        };
        if record.stamp(stamp) {
            batch.add(record, row, replaces, callback);
        } else {
            callback(StoreOutcome { memory: record.into_memory(), result: Err(ShardError::Malformed) });
        }
        batch
    }

    /// A place for `length` bytes after those of the group; where there is none, the group is committed first.
    pub(super) fn allocate(
        &mut self,
        mut batch: Batch<D::File, M>,
        length: u32,
        purpose: Purpose,
    ) -> Placed<D::File, M> {
        if length > self.shared.space.segment_bytes - FIRST_RECORD {
            return (batch, Err(ShardError::TargetFull));
        }
        loop {
            if self.shared.health.is_poisoned() {
                return (batch, Err(ShardError::TargetOut));
            }
            // It waits for this to end before it is rebuilt.
            if self.shared.index.is_broken() {
                return (batch, Err(ShardError::Overloaded));
            }
            // What is appended now could not be noted.
            if self.shared.index.recent_rows() >= ROWS_IN_MEMORY_MAX
                && self.shared.space.lock().is_checkpoint_blocked
            {
                return (batch, Err(ShardError::TargetFull));
            }
            match self.shared.space.allocate(length, purpose) {
                Allocation::At { number, generation, offset, file } => {
                    if batch.position.is_none() {
                        batch.position = Some(BatchPosition { file, offset });
                    }
                    let (sequence, record_bytes) = (self.next_sequence, length);
                    let stamp = Stamp { segment: generation, sequence, record_bytes, offset };
                    self.next_sequence += 1;
                    return (batch, Ok((number, offset, stamp)));
                }
                Allocation::Full if self.shared.space.lock().awaits_checkpoint() => {
                    self.commit(batch);
                    batch = Batch::new();
                    self.checkpoint_now();
                }
                Allocation::Full => return (batch, Err(ShardError::TargetFull)),
                Allocation::NextSegment => {
                    self.commit(batch);
                    batch = Batch::new();
                    self.shared.space.roll_segment();
                }
                Allocation::NotYet => {
                    self.commit(batch);
                    batch = Batch::new();
                    let Shared { health, space, .. } = &*self.shared;
                    health.timing.waits.run(|| space.wait(length, purpose));
                }
            }
        }
    }

    /// Write, flush, look at the folder, note, answer. What a crash leaves behind, step by step: nothing or torn records, which the
    /// scan passes over; whole records that nobody was told of; records that are in the segment and not yet in the index.
    fn commit(&mut self, batch: Batch<D::File, M>) {
        if batch.is_empty() {
            return;
        }
        if self.shared.health.is_poisoned() {
            return batch.fail(ShardError::TargetOut).complete();
        }
        let shared = Arc::clone(&self.shared);
        let committed = batch
            .write(&mut self.engine, &shared)
            .and_then(|written| written.flush(&mut self.engine, &shared))
            .and_then(|flushed| flushed.confirm(&shared));
        match committed {
            Ok(confirmed) => {
                self.update_index(&confirmed.rows);
                confirmed.complete();
            }
            Err(failed) => failed.complete(),
        }
    }

    pub(super) fn update_index(&self, rows: &[IndexUpdate]) {
        let Shared { index, space, .. } = &*self.shared;
        let mut state = space.lock();
        for IndexUpdate { row, replaces, .. } in rows {
            if let Some(old) = replaces {
                state.account(old, false);
            }
            state.account(row, true);
        }
        state.next_sequence = self.next_sequence;
        index.apply(rows.iter().map(|update| (update.key, Some(update.row))));
    }

    /// Buries copies: durable tombstones first, then the index forgets them.
    fn delete(&mut self, keys: &[ShardKey]) -> Result<Durable, ShardError> {
        if self.shared.health.is_poisoned() {
            return Err(ShardError::TargetOut);
        }
        // A copy that is not listed yet would come back.
        if self.shared.index.is_partial() {
            return Err(ShardError::Overloaded);
        }
        let mut tombstoned = Vec::new();
        for key in keys {
            match self.shared.locate(key) {
                Ok(row) => tombstoned.push((*key, row)),
                // What is still listed lies in a segment that is gone, or has begun another life.
                Err(ShardError::NotFound | ShardError::Damaged) => self.shared.index.apply([(*key, None)]),
                Err(error) => return Err(error),
            }
        }
        tombstoned.sort_unstable_by_key(|(_, row)| row.sequence);
        tombstoned.dedup_by_key(|(key, _)| *key);
        let tombstones = self.tombstones(&tombstoned);
        let mut proof = durable_if_empty(&tombstones);
        let batch_size = self.shared.space.tombstone_batch_size();
        for (entries, rows) in tombstones.chunks(batch_size).zip(tombstoned.chunks(batch_size)) {
            proof = Some(self.write_tombstones(entries, rows, Purpose::Tombstone)?);
        }
        for key in keys {
            self.shared.index.take_damaged(key);
        }
        proof.ok_or(ShardError::TargetOut)
    }

    /// Writes zeroes over the heads of what recovery found torn, before anything is appended. A tombstone would not do: a later rebuild would
    /// take the head for a newer copy of a shard whose good one it replaces, and then bury that. A crash before it is durable finds the
    /// segment still the last one, and the torn records again.
    fn erase_torn(&mut self) -> std::io::Result<()> {
        let torn = std::mem::take(&mut self.torn);
        let file = self.shared.space.lock().active.as_ref().map(|head| Arc::clone(&head.file));
        let Some(file) = file.filter(|_| !torn.is_empty()) else { return Ok(()) };
        let zeroes = AlignedBuffer::zeroed(BLOCK_BYTES);
        for offset in torn {
            self.engine.write(&file, offset.into(), &[&zeroes])?;
        }
        self.engine.flush(&file)
    }

    pub(super) fn tombstones(&self, tombstoned: &[(ShardKey, IndexRow)]) -> Vec<Tombstone> {
        let state = self.shared.space.lock();
        let generation =
            |row: &IndexRow| state.segments.get(&row.segment).map_or(0, |segment| segment.header.generation);
        tombstoned
            .iter()
            .map(|(key, row)| Tombstone { key: *key, generation: generation(row), sequence: row.sequence })
            .collect()
    }

    pub(super) fn write_tombstones(
        &mut self,
        entries: &[Tombstone],
        rows: &[(ShardKey, IndexRow)],
        purpose: Purpose,
    ) -> Result<Durable, ShardError> {
        let mut records: Vec<AlignedBuffer> = entries.chunks(TOMBSTONES_MAX).map(write_tombstones).collect();
        let bytes = (records.len() * BLOCK_BYTES) as u32;
        let (batch, placed) = self.allocate(Batch::new(), bytes, purpose);
        let (segment, _, first) = placed?;
        let position = batch.position.ok_or(ShardError::TargetOut)?;
        let offsets = (first.offset..).step_by(BLOCK_BYTES);
        for ((sequence, offset), record) in (first.sequence..).zip(offsets).zip(&mut records) {
            let record_bytes = BLOCK_BYTES as u32;
            if !(Stamp { sequence, record_bytes, offset, ..first }).write(crc64, record) {
                return Err(ShardError::TargetOut);
            }
        }
        self.next_sequence = first.sequence + records.len() as u64;
        let parts: Vec<&[u8]> = records.iter().map(|record| &**record).collect();
        let durable = write_durably(&mut self.engine, &self.shared, &position, &parts, "writing tombstones")?;
        let Shared { index, space, .. } = &*self.shared;
        let mut state = space.lock();
        state.add_tombstone_refs(segment, entries.iter().map(|entry| entry.generation));
        for (_, row) in rows {
            state.account(row, false);
        }
        state.next_sequence = self.next_sequence;
        index.apply(rows.iter().map(|(key, _)| (*key, None)));
        space.work.notify_one();
        Ok(durable)
    }
}

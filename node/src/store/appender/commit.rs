//! Group commit: records that arrived together are written contiguously, flushed once, and only
//! then acknowledged.
//!
//! A batch of records has a different type after each step:
//!
//! - An [`UnwrittenBatch`] is in memory.
//! - A [`WrittenBatch`] has been written.
//! - A [`FlushedBatch`] has been through `fdatasync`.
//! - A [`ConfirmedBatch`] has also passed a check that the disk's directory still exists.
//!
//! A successful response requires a [`Durable`] token, which is available only after
//! [`FlushedBatch::confirm_directory_exists`]. Code that acknowledges too early therefore does not
//! compile.

use crate::disk::{Disk, IoEngine};
use crate::store::index::IndexRow;
use crate::store::record::{RecordMemory, ShardKey, Tombstone, VerifiedRecord};
use crate::store::shared::SharedDiskState;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::invariant;
use tenfour_types::shard_service::ShardError;

/// Proof of durability: `fdatasync` returned after the write, and the disk's directory still
/// existed afterwards.
#[derive(Debug)]
pub struct Durable(());

/// The result of writing one shard. The buffer is returned even on failure.
pub struct StoreOutcome<M> {
    /// The record's buffer.
    pub buffer: M,
    /// If this is an error, the record was not stored.
    pub result: Result<Durable, ShardError>,
}

/// Receives the outcome of a shard write. The callback runs once, on a storage thread. It must not
/// block, and should only forward the outcome.
pub type StoreCallback<M> = Box<dyn FnOnce(StoreOutcome<M>) + Send>;
/// Receives the outcome of a deletion, under the same rules as [`StoreCallback`].
pub type DeleteCallback = Box<dyn FnOnce(Result<Durable, ShardError>) + Send>;

/// Records that will be written and flushed together.
pub(in crate::store) struct UnwrittenBatch<F, M> {
    pub(in crate::store) position: Option<BatchPosition<F>>,
    pending_writes: Vec<PendingWrite<M>>,
    pending_keys: HashSet<ShardKey>,
    /// Writes of shards that are already on the disk or in `pending_writes`. They are acknowledged
    /// with the batch, but not written again.
    duplicate_writes: Vec<(M, StoreCallback<M>)>,
    total_bytes: usize,
}

pub(in crate::store) struct BatchPosition<F> {
    pub(in crate::store) file: Arc<F>,
    pub(in crate::store) offset: u32,
}

struct PendingWrite<M> {
    record: VerifiedRecord<M>,
    index_update: IndexUpdate,
    callback: StoreCallback<M>,
}

/// The index change to apply once a record is durable.
#[derive(Clone, Copy)]
pub(in crate::store) struct IndexUpdate {
    pub(in crate::store) key: ShardKey,
    pub(in crate::store) row: IndexRow,
    /// The index row that `row` replaces, if the shard already had a record on this disk.
    pub(in crate::store) replaced_row: Option<IndexRow>,
}

impl<F, M: RecordMemory> UnwrittenBatch<F, M> {
    pub(in crate::store) fn new() -> Self {
        Self {
            position: None,
            pending_writes: Vec::new(),
            pending_keys: HashSet::new(),
            duplicate_writes: Vec::new(),
            total_bytes: 0,
        }
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.pending_writes.is_empty() && self.duplicate_writes.is_empty()
    }

    pub(in crate::store) fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    pub(in crate::store) fn contains(&self, key: &ShardKey) -> bool {
        self.pending_keys.contains(key)
    }

    pub(in crate::store) fn add_duplicate(&mut self, buffer: M, callback: StoreCallback<M>) {
        self.duplicate_writes.push((buffer, callback));
    }

    pub(in crate::store) fn add_record(
        &mut self,
        record: VerifiedRecord<M>,
        row: IndexRow,
        replaced_row: Option<IndexRow>,
        callback: StoreCallback<M>,
    ) {
        let index_update = IndexUpdate {
            key: record.key(),
            row,
            replaced_row,
        };
        invariant!(
            self.position
                .as_ref()
                .is_some_and(
                    |position| position.offset as usize + self.total_bytes == row.offset as usize
                ),
            "a record must be indexed at the offset at which its batch writes it"
        );
        invariant!(
            self.pending_writes
                .last()
                .is_none_or(|previous| previous.index_update.row.sequence < row.sequence),
            "sequence numbers must increase with log position"
        );
        self.total_bytes += record.bytes().len();
        let is_new_key = self.pending_keys.insert(index_update.key);
        invariant!(
            is_new_key,
            "a batch must hold at most one record of a shard"
        );
        self.pending_writes.push(PendingWrite {
            record,
            index_update,
            callback,
        });
    }

    /// Writes all records contiguously, straight from their buffers.
    pub(in crate::store) fn write<D: Disk<File = F>>(
        self,
        engine: &mut D::IoEngine,
        shared: &SharedDiskState<D>,
    ) -> Result<WrittenBatch<F, M>, FailedBatch<M>> {
        let Some(position) = &self.position else {
            invariant!(
                self.pending_writes.is_empty(),
                "only a batch of duplicates may be acknowledged without a write"
            );
            return Ok(WrittenBatch(self));
        };
        let record_buffers: Vec<&[u8]> = self
            .pending_writes
            .iter()
            .map(|pending_write| pending_write.record.bytes())
            .collect();
        let io_timers = &shared.health.timers;
        let write_result = io_timers
            .writes
            .measure(|| engine.write(&position.file, u64::from(position.offset), &record_buffers));
        match io_timers.count_if_error(write_result) {
            Ok(()) => Ok(WrittenBatch(self)),
            // Even ENOSPC is fatal here. It should not occur, because the segment's space was
            // already allocated.
            Err(error) => {
                shared.health.poison("writing records", &error);
                Err(self.fail(ShardError::DiskOutOfService))
            }
        }
    }

    pub(in crate::store) fn fail(self, error: ShardError) -> FailedBatch<M> {
        let record_callbacks = self
            .pending_writes
            .into_iter()
            .map(|pending_write| (pending_write.record.into_memory(), pending_write.callback));
        FailedBatch {
            callbacks: record_callbacks.chain(self.duplicate_writes).collect(),
            error,
        }
    }
}

/// A batch that is written but not flushed, so a power loss can still drop it.
pub(in crate::store) struct WrittenBatch<F, M>(UnwrittenBatch<F, M>);

impl<F, M: RecordMemory> WrittenBatch<F, M> {
    /// Calls `fdatasync` once for the whole batch. A failed flush is never retried. Instead, the
    /// disk is poisoned, that is, taken out of service.
    pub(in crate::store) fn flush<D: Disk<File = F>>(
        self,
        engine: &mut D::IoEngine,
        shared: &SharedDiskState<D>,
    ) -> Result<FlushedBatch<F, M>, FailedBatch<M>> {
        if let Some(position) = &self.0.position
            && !is_planted(Bug::AckBeforeFsync)
            && let Err(error) = flush_with_metrics(engine, position.file.as_ref(), shared)
        {
            shared.health.poison("flushing records", &error);
            return Err(self.0.fail(ShardError::DiskOutOfService));
        }
        Ok(FlushedBatch(self.0))
    }
}

/// A batch that is durable, provided that the disk's directory is still in place.
pub(in crate::store) struct FlushedBatch<F, M>(UnwrittenBatch<F, M>);

impl<F, M: RecordMemory> FlushedBatch<F, M> {
    /// Checks that the disk's directory is still in place, so that a restart will find the records.
    pub(in crate::store) fn confirm_directory_exists<D: Disk<File = F>>(
        self,
        shared: &SharedDiskState<D>,
    ) -> Result<ConfirmedBatch<M>, FailedBatch<M>> {
        if let Err(reason) = shared.check_dir_unchanged() {
            shared
                .health
                .poison("checking the disk's directory", &reason);
        }
        if shared.health.is_poisoned() {
            return Err(self.0.fail(ShardError::DiskOutOfService));
        }
        let index_updates = self
            .0
            .pending_writes
            .iter()
            .map(|pending_write| pending_write.index_update)
            .collect();
        let record_callbacks = self
            .0
            .pending_writes
            .into_iter()
            .map(|pending_write| (pending_write.record.into_memory(), pending_write.callback));
        Ok(ConfirmedBatch {
            index_updates,
            callbacks: record_callbacks.chain(self.0.duplicate_writes).collect(),
        })
    }
}

/// A durable batch, to be added to the index and then acknowledged.
pub(in crate::store) struct ConfirmedBatch<M> {
    pub(in crate::store) index_updates: Vec<IndexUpdate>,
    callbacks: Vec<(M, StoreCallback<M>)>,
}

impl<M> ConfirmedBatch<M> {
    pub(in crate::store) fn acknowledge(self) {
        for (buffer, callback) in self.callbacks {
            callback(StoreOutcome {
                buffer,
                result: Ok(Durable(())),
            });
        }
    }
}

/// A batch that could not be made durable. Each of its callbacks receives the error.
pub(in crate::store) struct FailedBatch<M> {
    callbacks: Vec<(M, StoreCallback<M>)>,
    error: ShardError,
}

impl<M> FailedBatch<M> {
    pub(in crate::store) fn send_errors(self) {
        for (buffer, callback) in self.callbacks {
            callback(StoreOutcome {
                buffer,
                result: Err(self.error),
            });
        }
    }
}

/// Writes and flushes records that the store generates itself: tombstones, and shards moved by
/// compaction. A failure poisons the disk, and the reported reason then includes
/// `operation_description`.
pub(in crate::store) fn write_durably<D: Disk>(
    engine: &mut D::IoEngine,
    shared: &SharedDiskState<D>,
    position: &BatchPosition<D::File>,
    record_buffers: &[&[u8]],
    operation_description: &str,
) -> Result<Durable, ShardError> {
    let io_timers = &shared.health.timers;
    let write_result = io_timers
        .writes
        .measure(|| engine.write(&position.file, u64::from(position.offset), record_buffers));
    if let Err(error) = io_timers
        .count_if_error(write_result)
        .and_then(|()| flush_with_metrics(engine, position.file.as_ref(), shared))
    {
        shared.health.poison(operation_description, &error);
    }
    if let Err(reason) = shared.check_dir_unchanged() {
        shared
            .health
            .poison("checking the disk's directory", &reason);
    }
    if shared.health.is_poisoned() {
        Err(ShardError::DiskOutOfService)
    } else {
        Ok(Durable(()))
    }
}

/// Returns a `Durable` for an empty deletion, which has nothing to write.
pub(in crate::store) fn durable_if_empty(tombstones: &[Tombstone]) -> Option<Durable> {
    tombstones.is_empty().then_some(Durable(()))
}

fn flush_with_metrics<D: Disk>(
    engine: &mut D::IoEngine,
    file: &D::File,
    shared: &SharedDiskState<D>,
) -> std::io::Result<()> {
    let io_timers = &shared.health.timers;
    io_timers.count_if_error(io_timers.flushes.measure(|| engine.flush(file)))?;
    shared.health.flush_count.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

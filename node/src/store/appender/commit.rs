//! A group commit: all records that arrived together, written side by side, flushed once, answered after that.
//!
//! The steps are types: [`Batch`] is in memory, [`Written`] is on the disk but can still be lost, [`Flushed`] cannot. Only
//! [`Flushed::confirm`] makes a [`Durable`], and only with a `Durable` can a store be answered with success, so an early
//! acknowledgement does not compile.

use crate::disk::{Disk, Engine};
use crate::store::index::IndexRow;
use crate::store::record::{RecordMemory, ShardKey, Tombstone, Verified};
use crate::store::shared::Shared;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::shard_service::ShardError;

/// Proof that what it was handed out for is durable: `fdatasync` returned after the write, and the folder was still there then.
#[derive(Debug)]
pub struct Durable(());

/// What became of a store: the memory comes back in any case.
pub struct StoreOutcome<M> {
    /// The memory of the record.
    pub memory: M,
    /// Durable, or why not; a refused record left nothing behind.
    pub result: Result<Durable, ShardError>,
}

/// Called once, on a storage thread: it must only pass the outcome on.
pub type StoreCallback<M> = Box<dyn FnOnce(StoreOutcome<M>) + Send>;
/// As [`StoreCallback`], for deletions.
pub type DeleteCallback = Box<dyn FnOnce(Result<Durable, ShardError>) + Send>;

/// Records that will be written and flushed together.
pub(in crate::store) struct Batch<F, M> {
    pub(in crate::store) position: Option<BatchPosition<F>>,
    records: Vec<Record<M>>,
    keys: HashSet<ShardKey>,
    /// Shards that are durable already, or in `records`.
    duplicates: Vec<(M, StoreCallback<M>)>,
    bytes: usize,
}

pub(in crate::store) struct BatchPosition<F> {
    pub(in crate::store) file: Arc<F>,
    pub(in crate::store) offset: u32,
}

struct Record<M> {
    verified: Verified<M>,
    update: IndexUpdate,
    callback: StoreCallback<M>,
}

/// What the index is told of a record once it is durable.
#[derive(Clone, Copy)]
pub(in crate::store) struct IndexUpdate {
    pub(in crate::store) key: ShardKey,
    pub(in crate::store) row: IndexRow,
    /// The damaged copy that it takes the place of.
    pub(in crate::store) replaces: Option<IndexRow>,
}

impl<F, M: RecordMemory> Batch<F, M> {
    pub(in crate::store) fn new() -> Self {
        Self { position: None, records: Vec::new(), keys: HashSet::new(), duplicates: Vec::new(), bytes: 0 }
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.duplicates.is_empty()
    }

    pub(in crate::store) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::store) fn contains(&self, key: &ShardKey) -> bool {
        self.keys.contains(key)
    }

    pub(in crate::store) fn add_duplicate(&mut self, memory: M, callback: StoreCallback<M>) {
        self.duplicates.push((memory, callback));
    }

    pub(in crate::store) fn add(
        &mut self,
        verified: Verified<M>,
        row: IndexRow,
        replaces: Option<IndexRow>,
        callback: StoreCallback<M>,
    ) {
        let update = IndexUpdate { key: verified.key(), row, replaces };
        self.bytes += verified.bytes().len();
        self.keys.insert(update.key);
        self.records.push(Record { verified, update, callback });
    }

    /// Writes all records as they lie, one after the other.
    pub(in crate::store) fn write<D: Disk<File = F>>(
        self,
        engine: &mut D::Engine,
        shared: &Shared<D>,
    ) -> Result<Written<F, M>, FailedBatch<M>> {
        let Some(position) = &self.position else { return Ok(Written(self)) };
        let parts: Vec<&[u8]> = self.records.iter().map(|record| record.verified.bytes()).collect();
        let timing = &shared.health.timing;
        let written = timing.writes.run(|| engine.write(&position.file, u64::from(position.offset), &parts));
        match timing.count_errors(written) {
            Ok(()) => Ok(Written(self)),
            // No space is an error like any other here: the space was written before.
            Err(error) => {
                shared.health.poison("writing records", &error);
                Err(self.fail(ShardError::TargetOut))
            }
        }
    }

    pub(in crate::store) fn fail(self, error: ShardError) -> FailedBatch<M> {
        let records = self.records.into_iter().map(|record| (record.verified.into_memory(), record.callback));
        FailedBatch { callbacks: records.chain(self.duplicates).collect(), error }
    }
}

/// On the disk, but a power cut can still take it.
pub(in crate::store) struct Written<F, M>(Batch<F, M>);

impl<F, M: RecordMemory> Written<F, M> {
    /// The one `fdatasync` of the group. When it fails the target is poisoned: it is never tried again.
    pub(in crate::store) fn flush<D: Disk<File = F>>(
        self,
        engine: &mut D::Engine,
        shared: &Shared<D>,
    ) -> Result<Flushed<F, M>, FailedBatch<M>> {
        if let Some(position) = &self.0.position
            && !is_planted(Bug::AckBeforeFsync)
            && let Err(error) = flush_counted(engine, position.file.as_ref(), shared)
        {
            shared.health.poison("flushing records", &error);
            return Err(self.0.fail(ShardError::TargetOut));
        }
        Ok(Flushed(self.0))
    }
}

/// On the disk for good, if the folder is still the target's.
pub(in crate::store) struct Flushed<F, M>(Batch<F, M>);

impl<F, M: RecordMemory> Flushed<F, M> {
    /// Looks at the folder; only then are the records known to be where a restart will find them.
    pub(in crate::store) fn confirm<D: Disk<File = F>>(
        self,
        shared: &Shared<D>,
    ) -> Result<Confirmed<M>, FailedBatch<M>> {
        if let Err(reason) = shared.check_dir() {
            shared.health.poison("checking the disk's directory", &reason);
        }
        if shared.health.is_poisoned() {
            return Err(self.0.fail(ShardError::TargetOut));
        }
        let rows = self.0.records.iter().map(|record| record.update).collect();
        let records =
            self.0.records.into_iter().map(|record| (record.verified.into_memory(), record.callback));
        Ok(Confirmed { rows, callbacks: records.chain(self.0.duplicates).collect() })
    }
}

/// Durable; to be noted in the index, then answered.
pub(in crate::store) struct Confirmed<M> {
    pub(in crate::store) rows: Vec<IndexUpdate>,
    callbacks: Vec<(M, StoreCallback<M>)>,
}

impl<M> Confirmed<M> {
    pub(in crate::store) fn complete(self) {
        for (memory, callback) in self.callbacks {
            callback(StoreOutcome { memory, result: Ok(Durable(())) });
        }
    }
}

/// Not durable; every one of the group is told.
pub(in crate::store) struct FailedBatch<M> {
    callbacks: Vec<(M, StoreCallback<M>)>,
    error: ShardError,
}

impl<M> FailedBatch<M> {
    pub(in crate::store) fn complete(self) {
        for (memory, callback) in self.callbacks {
            callback(StoreOutcome { memory, result: Err(self.error) });
        }
    }
}

/// Writes records that come from the target itself, one after the other, and makes them durable; `what` is said when that fails.
pub(in crate::store) fn write_durably<D: Disk>(
    engine: &mut D::Engine,
    shared: &Shared<D>,
    position: &BatchPosition<D::File>,
    records: &[&[u8]],
    what: &str,
) -> Result<Durable, ShardError> {
    let timing = &shared.health.timing;
    let written = timing.writes.run(|| engine.write(&position.file, u64::from(position.offset), records));
    if let Err(error) =
        timing.count_errors(written).and_then(|()| flush_counted(engine, position.file.as_ref(), shared))
    {
        shared.health.poison(what, &error);
    }
    if let Err(reason) = shared.check_dir() {
        shared.health.poison("checking the disk's directory", &reason);
    }
    if shared.health.is_poisoned() { Err(ShardError::TargetOut) } else { Ok(Durable(())) }
}

/// A deletion of nothing: nothing has to become durable.
pub(in crate::store) fn durable_if_empty(tombstones: &[Tombstone]) -> Option<Durable> {
    tombstones.is_empty().then_some(Durable(()))
}

fn flush_counted<D: Disk>(engine: &mut D::Engine, file: &D::File, shared: &Shared<D>) -> std::io::Result<()> {
    let timing = &shared.health.timing;
    timing.count_errors(timing.flushes.run(|| engine.flush(file)))?;
    shared.health.flushes.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

//! The index's files: a fjall database, any part of which may be corrupt.
//!
//! fjall detects most corruption by checksum when it reads the data, possibly long after opening,
//! and then returns an error or panics. It does not report when a damaged journal has lost the last
//! rows of only one keyspace. So each checkpoint is written to both keyspaces, and is valid only if
//! the two agree. Invariant: nothing here panics, whatever the files contain.

use super::FrozenRows;
use super::format::{Checkpoint, SegmentSummary, is_mirrored};
use crate::store::record::ShardKey;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use tenfour_metadata_client::dir::sync_keyspaces;
use tenfour_metadata_client::integrity::{check_tables, journal::truncate_torn_tail};

const CACHE_BYTES: u64 = 16 << 20;
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
const MEMTABLE_BYTES_MAX: u64 = 8 << 20;
const OPEN_FILES_MAX: usize = 64;
/// Number of fjall workers. A single one can deadlock, since it both fills and drains the work
/// queue.
const WORKERS: usize = 2;

const CHECKPOINT: &str = "checkpoint";
/// Key prefix for segment summaries, followed by the segment number.
const SEGMENT: &str = "segment";

/// The open database. Dropping it waits for fjall's threads.
pub(super) struct IndexFiles(Option<OpenDatabase>);

struct OpenDatabase {
    database: Database,
    rows: Keyspace,
    meta: Keyspace,
}

impl OpenDatabase {
    /// Returns the number of live records at the last checkpoint.
    fn live_records(&self) -> Result<u64, fjall::Error> {
        let mut records = 0;
        for entry in self.meta.prefix(SEGMENT) {
            records += SegmentSummary::from_bytes(0, &entry.value()?)
                .map_or(0, |summary| summary.live.records);
        }
        Ok(records)
    }
}

/// Runs a fjall operation, converting a panic into an error.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, fjall::Error>) -> Result<T, fjall::Error> {
    let result = catch_unwind(AssertUnwindSafe(work));
    result.unwrap_or_else(|_| Err(io::Error::other("panicked while accessing the index").into()))
}

impl Drop for IndexFiles {
    fn drop(&mut self) {
        // A corrupt database may panic again on drop.
        let open = self.0.take();
        let _ = catch_panic(|| {
            drop(open);
            Ok(())
        });
    }
}

impl IndexFiles {
    pub(super) fn open(dir: &Path) -> Result<Self, fjall::Error> {
        catch_panic(|| {
            if dir.try_exists()? {
                check_tables(dir)?;
                truncate_torn_tail(dir)?;
            }
            let database = Database::builder(dir)
                .cache_size(CACHE_BYTES)
                .worker_threads(WORKERS)
                .max_cached_files(Some(OPEN_FILES_MAX))
                .max_journaling_size(JOURNAL_BYTES_MAX)
                .open()?;
            let options = || KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE_BYTES_MAX);
            let (rows, meta) = (
                database.keyspace("rows", options)?,
                database.keyspace("meta", options)?,
            );
            sync_keyspaces(dir)?;
            Ok(Self(Some(OpenDatabase {
                database,
                rows,
                meta,
            })))
        })
    }

    fn with_database<T>(
        &self,
        operation: impl FnOnce(&OpenDatabase) -> Result<T, fjall::Error>,
    ) -> Result<T, fjall::Error> {
        catch_panic(|| operation(self.0.as_ref().ok_or(fjall::Error::Unrecoverable)?))
    }

    pub(super) fn checkpoint(&self) -> Result<Option<Checkpoint>, fjall::Error> {
        Ok(self
            .load_value(CHECKPOINT)?
            .and_then(|value| Checkpoint::from_bytes(&value)))
    }

    /// Returns whether the rows match the last checkpoint. For a checkpoint from an earlier
    /// version, this only detects the loss of all rows.
    pub(super) fn is_complete(&self) -> Result<bool, fjall::Error> {
        let checkpoint = self.load_value(CHECKPOINT)?;
        self.with_database(|open| match checkpoint {
            None => Ok(open.rows.is_empty()?),
            // Written by a later version.
            Some(checkpoint) if Checkpoint::from_bytes(&checkpoint).is_none() => Ok(false),
            Some(checkpoint) if is_mirrored(&checkpoint) => Ok(open
                .rows
                .get(CHECKPOINT)?
                .is_some_and(|mark| *mark == *checkpoint)),
            Some(_) => Ok(!open.rows.is_empty()? || open.live_records()? == 0),
        })
    }

    pub(super) fn row(&self, key: &ShardKey) -> Result<Option<Vec<u8>>, fjall::Error> {
        self.with_database(|open| Ok(open.rows.get(key.to_bytes())?.map(|value| value.to_vec())))
    }

    /// Returns up to `limit` encoded rows with keys greater than `after`.
    pub(super) fn rows_after(
        &self,
        after: Option<ShardKey>,
        limit: usize,
    ) -> Result<Vec<(ShardKey, Vec<u8>)>, fjall::Error> {
        let mut start = after.map_or_else(Vec::new, |key| key.to_bytes().to_vec());
        if after.is_some() {
            start.push(0);
        }
        self.with_database(|open| {
            let mut rows = Vec::new();
            for row in open.rows.range(start..) {
                let (key, value) = row.into_inner()?;
                // Skip the checkpoint row.
                if let Some(key) = ShardKey::from_bytes(&key) {
                    rows.push((key, value.to_vec()));
                }
                if rows.len() >= limit {
                    break;
                }
            }
            Ok(rows)
        })
    }

    /// Reads every row, to detect corruption.
    pub(super) fn read_all(&self) -> Result<(), fjall::Error> {
        self.with_database(|open| {
            [&open.rows, &open.meta]
                .into_iter()
                .flat_map(Keyspace::iter)
                .try_for_each(|row| row.into_inner().map(drop))
        })
    }

    pub(super) fn write(
        &self,
        target_generation: u64,
        frozen: &FrozenRows,
    ) -> Result<(), fjall::Error> {
        self.with_database(|open| {
            let mut batch = open
                .database
                .batch()
                .durability(Some(PersistMode::SyncData));
            for (key, row) in frozen.rows.iter() {
                match row {
                    Some(row) => batch.insert(&open.rows, key.to_bytes(), row.to_bytes()),
                    None => batch.remove(&open.rows, key.to_bytes()),
                }
            }
            for summary in &frozen.meta.segments {
                batch.insert(&open.meta, segment_key(summary.segment), summary.to_bytes());
            }
            let (position, generations_below, gap) = (
                frozen.position,
                frozen.meta.generations_below,
                frozen.meta.gap,
            );
            let checkpoint = Checkpoint {
                target_generation,
                position,
                generations_below,
                gap,
            }
            .to_bytes();
            batch.insert(&open.rows, CHECKPOINT, checkpoint.clone());
            batch.insert(&open.meta, CHECKPOINT, checkpoint);
            batch.commit()
        })
    }

    pub(super) fn load_value(&self, name: &str) -> Result<Option<Vec<u8>>, fjall::Error> {
        self.with_database(|open| Ok(open.meta.get(name)?.map(|value| value.to_vec())))
    }

    pub(super) fn save_value(&self, name: &str, value: &[u8]) -> Result<(), fjall::Error> {
        self.with_database(|open| open.meta.insert(name, value))
    }

    /// Returns the latest checkpointed summary of each segment.
    pub(super) fn segment_summaries(&self) -> Result<BTreeMap<u32, SegmentSummary>, fjall::Error> {
        self.with_database(|open| {
            let mut segment_summaries = BTreeMap::new();
            for entry in open.meta.prefix(SEGMENT) {
                let (key, value) = entry.into_inner()?;
                let number = key
                    .strip_prefix(SEGMENT.as_bytes())
                    .and_then(|number| number.try_into().ok());
                let summary = number
                    .map(u32::from_be_bytes)
                    .and_then(|number| SegmentSummary::from_bytes(number, &value));
                segment_summaries.extend(summary.map(|summary| (summary.segment, summary)));
            }
            Ok(segment_summaries)
        })
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |open| open.rows.disk_space())
    }
}

fn segment_key(number: u32) -> Vec<u8> {
    [SEGMENT.as_bytes(), &number.to_be_bytes()].concat()
}

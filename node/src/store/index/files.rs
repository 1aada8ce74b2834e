//! Reads and writes the shard index's files. The files are a database of fjall, an embedded LSM
//! key-value store. Any part of them may be corrupt.
//!
//! fjall detects most corruption by checksum when it reads the data, possibly long after opening.
//! It then returns an error or panics.
//!
//! One kind of corruption is silent: if fjall's write-ahead journal is damaged, one keyspace can
//! lose its last rows. The database has two keyspaces, `rows` and `meta`. To detect the loss, each
//! checkpoint (a batch of index rows) ends by writing a *checkpoint marker* to both keyspaces. The
//! marker holds the checkpoint's log position. A checkpoint is valid only if the two copies of its
//! marker agree.
//!
//! Invariant: nothing here panics, whatever the files contain.

use super::FrozenRows;
use super::format::{CheckpointMarker, SegmentSummary, is_marker_mirrored};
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
/// Number of fjall worker threads. A single worker can deadlock, because workers both add to
/// fjall's work queue and drain it.
const WORKER_THREAD_COUNT: usize = 2;

const CHECKPOINT_MARKER_KEY: &str = "checkpoint";
/// The key of a segment's summary is this prefix, followed by the segment number.
const SEGMENT_KEY_PREFIX: &str = "segment";

/// The open database. Dropping it waits for fjall's threads.
pub(super) struct IndexFiles(Option<OpenDatabase>);

struct OpenDatabase {
    database: Database,
    rows_keyspace: Keyspace,
    meta_keyspace: Keyspace,
}

impl OpenDatabase {
    /// Returns the number of live shard records on the disk at the last checkpoint, according to
    /// the segment summaries.
    fn count_live_records(&self) -> Result<u64, fjall::Error> {
        let mut record_count = 0;
        for entry in self.meta_keyspace.prefix(SEGMENT_KEY_PREFIX) {
            record_count += SegmentSummary::from_bytes(0, &entry.value()?)
                .map_or(0, |summary| summary.live_stats.record_count);
        }
        Ok(record_count)
    }
}

/// Runs a fjall operation, converting a panic into an error.
fn catch_panic<T>(operation: impl FnOnce() -> Result<T, fjall::Error>) -> Result<T, fjall::Error> {
    let result = catch_unwind(AssertUnwindSafe(operation));
    result.unwrap_or_else(|_| {
        Err(io::Error::other("fjall panicked while accessing the shard index").into())
    })
}

impl Drop for IndexFiles {
    fn drop(&mut self) {
        // A corrupt database may panic again on drop.
        let db = self.0.take();
        let _ = catch_panic(|| {
            drop(db);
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
                .worker_threads(WORKER_THREAD_COUNT)
                .max_cached_files(Some(OPEN_FILES_MAX))
                .max_journaling_size(JOURNAL_BYTES_MAX)
                .open()?;
            let keyspace_options =
                || KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE_BYTES_MAX);
            let rows_keyspace = database.keyspace("rows", keyspace_options)?;
            let meta_keyspace = database.keyspace("meta", keyspace_options)?;
            sync_keyspaces(dir)?;
            Ok(Self(Some(OpenDatabase {
                database,
                rows_keyspace,
                meta_keyspace,
            })))
        })
    }

    fn with_database<T>(
        &self,
        operation: impl FnOnce(&OpenDatabase) -> Result<T, fjall::Error>,
    ) -> Result<T, fjall::Error> {
        catch_panic(|| operation(self.0.as_ref().ok_or(fjall::Error::Unrecoverable)?))
    }

    pub(super) fn load_checkpoint_marker(&self) -> Result<Option<CheckpointMarker>, fjall::Error> {
        Ok(self
            .load_value(CHECKPOINT_MARKER_KEY)?
            .and_then(|value| CheckpointMarker::from_bytes(&value)))
    }

    /// Returns whether the `rows` keyspace still has all rows of the last checkpoint.
    ///
    /// Older releases did not copy the checkpoint marker into `rows`. For their checkpoints, the
    /// only loss that can be detected is a completely empty `rows` keyspace.
    pub(super) fn has_all_checkpointed_rows(&self) -> Result<bool, fjall::Error> {
        let marker_bytes = self.load_value(CHECKPOINT_MARKER_KEY)?;
        self.with_database(|db| match marker_bytes {
            None => Ok(db.rows_keyspace.is_empty()?),
            // An undecodable checkpoint was written by a newer release.
            Some(marker_bytes) if CheckpointMarker::from_bytes(&marker_bytes).is_none() => {
                Ok(false)
            }
            Some(marker_bytes) if is_marker_mirrored(&marker_bytes) => Ok(db
                .rows_keyspace
                .get(CHECKPOINT_MARKER_KEY)?
                .is_some_and(|mirrored_marker| *mirrored_marker == *marker_bytes)),
            Some(_) => Ok(!db.rows_keyspace.is_empty()? || db.count_live_records()? == 0),
        })
    }

    pub(super) fn get_encoded_row(&self, key: &ShardKey) -> Result<Option<Vec<u8>>, fjall::Error> {
        self.with_database(|db| {
            Ok(db
                .rows_keyspace
                .get(key.to_bytes())?
                .map(|value| value.to_vec()))
        })
    }

    /// Returns up to `limit` encoded rows with keys greater than `after_key`.
    pub(super) fn encoded_rows_after(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<Vec<(ShardKey, Vec<u8>)>, fjall::Error> {
        let mut start_key = after_key.map_or_else(Vec::new, |key| key.to_bytes().to_vec());
        if after_key.is_some() {
            start_key.push(0);
        }
        self.with_database(|db| {
            let mut rows = Vec::new();
            for entry in db.rows_keyspace.range(start_key..) {
                let (key, value) = entry.into_inner()?;
                // Skip the checkpoint marker, the only entry whose key is not a `ShardKey`.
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
    pub(super) fn check_readable(&self) -> Result<(), fjall::Error> {
        self.with_database(|db| {
            [&db.rows_keyspace, &db.meta_keyspace]
                .into_iter()
                .flat_map(Keyspace::iter)
                .try_for_each(|entry| entry.into_inner().map(drop))
        })
    }

    pub(super) fn write_checkpoint(
        &self,
        format_id: u64,
        frozen_rows: &FrozenRows,
    ) -> Result<(), fjall::Error> {
        self.with_database(|db| {
            let mut batch = db.database.batch().durability(Some(PersistMode::SyncData));
            for (key, row) in frozen_rows.rows.iter() {
                match row {
                    Some(row) => batch.insert(&db.rows_keyspace, key.to_bytes(), row.to_bytes()),
                    None => batch.remove(&db.rows_keyspace, key.to_bytes()),
                }
            }
            for summary in &frozen_rows.meta.segment_summaries {
                batch.insert(
                    &db.meta_keyspace,
                    segment_key(summary.segment_number),
                    summary.to_bytes(),
                );
            }
            let position = frozen_rows.position;
            let checkpointed_generation_limit = frozen_rows.meta.checkpointed_generation_limit;
            let gap = frozen_rows.meta.gap;
            let checkpoint_marker = CheckpointMarker {
                format_id,
                position,
                checkpointed_generation_limit,
                gap,
            }
            .to_bytes();
            batch.insert(
                &db.rows_keyspace,
                CHECKPOINT_MARKER_KEY,
                checkpoint_marker.clone(),
            );
            batch.insert(&db.meta_keyspace, CHECKPOINT_MARKER_KEY, checkpoint_marker);
            batch.commit()
        })
    }

    pub(super) fn load_value(&self, name: &str) -> Result<Option<Vec<u8>>, fjall::Error> {
        self.with_database(|db| Ok(db.meta_keyspace.get(name)?.map(|value| value.to_vec())))
    }

    pub(super) fn save_value(&self, name: &str, value: &[u8]) -> Result<(), fjall::Error> {
        self.with_database(|db| db.meta_keyspace.insert(name, value))
    }

    /// Returns the latest checkpointed summary of each segment.
    pub(super) fn segment_summaries(&self) -> Result<BTreeMap<u32, SegmentSummary>, fjall::Error> {
        self.with_database(|db| {
            let mut segment_summaries = BTreeMap::new();
            for entry in db.meta_keyspace.prefix(SEGMENT_KEY_PREFIX) {
                let (key, value) = entry.into_inner()?;
                let number_bytes = key
                    .strip_prefix(SEGMENT_KEY_PREFIX.as_bytes())
                    .and_then(|number_bytes| number_bytes.try_into().ok());
                let summary = number_bytes
                    .map(u32::from_be_bytes)
                    .and_then(|segment_number| SegmentSummary::from_bytes(segment_number, &value));
                segment_summaries.extend(summary.map(|summary| (summary.segment_number, summary)));
            }
            Ok(segment_summaries)
        })
    }

    pub(super) fn rows_disk_bytes(&self) -> u64 {
        self.0
            .as_ref()
            .map_or(0, |db| db.rows_keyspace.disk_space())
    }
}

fn segment_key(segment_number: u32) -> Vec<u8> {
    [SEGMENT_KEY_PREFIX.as_bytes(), &segment_number.to_be_bytes()].concat()
}

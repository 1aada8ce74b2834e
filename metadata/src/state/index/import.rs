//! Commands and queries for importing a bucket from another S3 store. They add and clear
//! [tombstones](super::tombstones), report the import state of keys, and record progress. A
//! tombstone keeps the import from bringing back a key that a client has deleted.

use super::tombstones::{self, ImportTombstone};
use super::versions::{self, BucketAndKey};
use super::{ObjectGroupTxn, check_bucket_and_key, malformed, reject};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{
    ImportProgress, ImportState, IndexReply, IndexSuccess, KeyImportState,
};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, ObjectKey, VersionRef};

/// Maximum number of tombstones that one command removes.
const TOMBSTONES_REMOVED_PER_COMMAND_MAX: usize = 4096;

pub(super) fn add_tombstone(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    is_deferred: bool,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    if !is_deferred {
        tombstones::put(txn.table, bucket_and_key, ImportTombstone::Active)?;
    } else if tombstones::get(txn.table, bucket_and_key)?.is_none() {
        tombstones::put(txn.table, bucket_and_key, ImportTombstone::Deferred)?;
    }
    Ok(Ok(IndexSuccess::Done))
}

/// Removes the bucket's import progress and one batch of its tombstones. In the reply, `existed` is
/// true if any tombstones were removed.
pub(super) fn clear_import(
    table: &mut dyn TableMut,
    bucket_id: BucketId,
) -> Result<IndexReply, TableError> {
    if !keys::is_valid_bucket_id(bucket_id) {
        return Ok(Err(malformed("invalid bucket id")));
    }
    table.remove(Space::State, &progress_key(bucket_id));
    let row_keys = rows::first_keys(
        table,
        Space::Objects,
        &keys::import_tombstone(bucket_id, ""),
        TOMBSTONES_REMOVED_PER_COMMAND_MAX,
    )?;
    for row_key in &row_keys {
        table.remove(Space::Objects, row_key);
    }
    Ok(Ok(IndexSuccess::Deleted {
        existed: !row_keys.is_empty(),
    }))
}

pub(super) fn query_import_state(
    table: &dyn Table,
    bucket_id: BucketId,
    object_keys: &[ObjectKey],
    prefixes: &[String],
) -> Result<ImportState, TableError> {
    let mut state = ImportState::default();
    for key in object_keys.iter().take(LIST_KEYS_MAX) {
        let find_version_id = |version_ref| {
            versions::find_version(table, (bucket_id, key), version_ref)
                .map(|found_version| found_version.map(|version| version.row.attributes.id))
        };
        let newest_version_id = find_version_id(None)?;
        let tombstone = tombstones::get(table, (bucket_id, key))?;
        state.keys.push(KeyImportState {
            has_tombstone: tombstone == Some(ImportTombstone::Active),
            has_changed_attributes: tombstone == Some(ImportTombstone::AttributesChanged),
            has_versions: newest_version_id.is_some(),
            null_version: match newest_version_id {
                Some(id) if !id.is_null() => find_version_id(Some(VersionRef::Null))?,
                _ => newest_version_id,
            },
        });
    }
    for prefix in prefixes.iter().take(LIST_KEYS_MAX) {
        let has_rows = |row_prefix: Vec<u8>| {
            rows::first_keys(table, Space::Objects, &row_prefix, 1)
                .map(|row_keys| !row_keys.is_empty())
        };
        state.has_deletions.push(
            has_rows(keys::import_tombstone(bucket_id, prefix))?
                || has_rows(keys::noncurrent_of_prefix(bucket_id, prefix))?,
        );
    }
    Ok(state)
}

pub(super) fn load_progress(
    table: &dyn Table,
    bucket_id: BucketId,
) -> Result<Option<Box<ImportProgress>>, TableError> {
    rows::get(table, Space::State, &progress_key(bucket_id))
}

pub(super) fn record_progress(
    table: &mut dyn TableMut,
    bucket_id: BucketId,
    progress: &ImportProgress,
) -> Result<IndexReply, TableError> {
    // Ignore stale progress. A gateway that no longer runs the import may still report progress
    // after another gateway has finished the same pass over the source bucket.
    let progress_sort_key =
        |progress: &ImportProgress| (progress.pass_number, progress.copy_scan.is_done);
    if load_progress(table, bucket_id)?.is_none_or(|recorded_progress| {
        progress_sort_key(&recorded_progress) <= progress_sort_key(progress)
    }) {
        rows::put(table, Space::State, progress_key(bucket_id), progress)?;
    }
    Ok(Ok(IndexSuccess::Done))
}

fn progress_key(bucket_id: BucketId) -> Vec<u8> {
    keys::state_with_number(tag::IMPORT_PROGRESS, bucket_id.0)
}

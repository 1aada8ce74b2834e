//! Tombstones and progress of imports.
//!
//! While a bucket is imported, a key without versions here is looked up at the source. A tombstone
//! ends that for one key, so that the key stays deleted. Tombstones are in the objects table, so
//! they follow their keys in a split.
//!
//! A tombstone's row holds whether it is active. A deletion that may be rejected is preceded by an
//! inactive one, which the deletion activates in its own commit.

use super::versions::{self, ObjectPath};
use super::{IndexTxn, check_bucket_and_key, malformed, reject};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{
    ImportProgress, ImportState, ImportedKey, IndexCommand, IndexDone, IndexReply,
};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, ObjectKey, VersionRef, Versioning};

/// Maximum number of tombstones that one command removes.
const CLEARED_TOMBSTONES_MAX: usize = 4096;

pub(super) fn add_tombstone(
    txn: &mut IndexTxn<'_>,
    object: ObjectPath<'_>,
    is_deferred: bool,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, object)?);
    let is_active = !is_deferred || has_tombstone(txn.table, object)?;
    rows::put(
        txn.table,
        Space::Objects,
        keys::import_tombstone(object.0, object.1.as_str()),
        &is_active,
    )?;
    Ok(Ok(IndexDone::Done))
}

/// Activates the key's deferred tombstone, if `command` has deleted a version permanently.
pub(super) fn activate_tombstone(
    table: &mut dyn TableMut,
    command: &IndexCommand,
    reply: &IndexReply,
) -> Result<(), TableError> {
    let (bucket, key) = match (command, reply) {
        (
            IndexCommand::DeleteObject { bucket, key, .. },
            Ok(IndexDone::Deleted { existed: true }),
        ) => (bucket, key),
        (
            IndexCommand::DeleteVersion {
                bucket,
                key,
                version,
                marker,
                ..
            },
            Ok(IndexDone::VersionDeleted { id: Some(_), .. }),
        ) if version.is_some() || marker.versioning == Versioning::Off => (bucket, key),
        _ => return Ok(()),
    };
    let row_key = keys::import_tombstone(*bucket, key.as_str());
    let is_active: Option<bool> = rows::get(table, Space::Objects, &row_key)?;
    if is_active == Some(false) {
        rows::put(table, Space::Objects, row_key, &true)?;
    }
    Ok(())
}

pub(super) fn has_tombstone(
    table: &dyn Table,
    (bucket, key): ObjectPath<'_>,
) -> Result<bool, TableError> {
    let row_key = keys::import_tombstone(bucket, key.as_str());
    let is_active: Option<bool> = rows::get(table, Space::Objects, &row_key)?;
    Ok(is_active == Some(true))
}

/// Removes the progress, and a batch of tombstones.
pub(super) fn clear(table: &mut dyn TableMut, bucket: BucketId) -> Result<IndexReply, TableError> {
    if !keys::is_valid_bucket_id(bucket) {
        return Ok(Err(malformed("invalid bucket id")));
    }
    table.remove(Space::State, &progress_key(bucket));
    let row_keys = first_row_keys(
        table,
        &keys::import_tombstone(bucket, ""),
        CLEARED_TOMBSTONES_MAX,
    )?;
    for row_key in &row_keys {
        table.remove(Space::Objects, row_key);
    }
    Ok(Ok(IndexDone::Deleted {
        existed: !row_keys.is_empty(),
    }))
}

pub(super) fn query_state(
    table: &dyn Table,
    bucket: BucketId,
    object_keys: &[ObjectKey],
    prefixes: &[String],
) -> Result<ImportState, TableError> {
    let mut state = ImportState::default();
    for key in object_keys.iter().take(LIST_KEYS_MAX) {
        let find_id = |version| {
            versions::find(table, (bucket, key), version)
                .map(|found_version| found_version.map(|version| version.row.attributes.id))
        };
        let newest_id = find_id(None)?;
        state.keys.push(ImportedKey {
            has_tombstone: has_tombstone(table, (bucket, key))?,
            has_versions: newest_id.is_some(),
            null_version: match newest_id {
                Some(id) if !id.is_null() => find_id(Some(VersionRef::Null))?,
                _ => newest_id,
            },
        });
    }
    for prefix in prefixes.iter().take(LIST_KEYS_MAX) {
        let has_rows = |row_prefix: Vec<u8>| {
            first_row_keys(table, &row_prefix, 1).map(|row_keys| !row_keys.is_empty())
        };
        state.has_deletions.push(
            has_rows(keys::import_tombstone(bucket, prefix))?
                || has_rows(keys::noncurrent_of_prefix(bucket, prefix))?,
        );
    }
    Ok(state)
}

pub(super) fn load_progress(
    table: &dyn Table,
    bucket: BucketId,
) -> Result<Option<Box<ImportProgress>>, TableError> {
    rows::get(table, Space::State, &progress_key(bucket))
}

pub(super) fn record_progress(
    table: &mut dyn TableMut,
    bucket: BucketId,
    progress: &ImportProgress,
) -> Result<IndexReply, TableError> {
    // A gateway that has lost the job may still send a checkpoint after another has finished it.
    let position = |progress: &ImportProgress| (progress.pass, progress.copied.is_done);
    if load_progress(table, bucket)?
        .is_none_or(|recorded| position(&recorded) <= position(progress))
    {
        rows::put(table, Space::State, progress_key(bucket), progress)?;
    }
    Ok(Ok(IndexDone::Done))
}

fn progress_key(bucket: BucketId) -> Vec<u8> {
    keys::state_number(tag::IMPORT, bucket.0)
}

fn first_row_keys(
    table: &dyn Table,
    prefix: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, TableError> {
    let mut row_keys = Vec::new();
    rows::scan_prefix(table, Space::Objects, prefix, prefix, &mut |row_key, _| {
        row_keys.push(row_key.to_vec());
        Ok(if row_keys.len() < limit {
            ScanControl::Continue
        } else {
            ScanControl::Stop
        })
    })?;
    Ok(row_keys)
}

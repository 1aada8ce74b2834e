//! Tombstones, which protect clients' changes from an import.
//!
//! While a bucket is imported, a key without versions here is looked up at the source. A tombstone
//! ends that for one key, so that the key stays deleted. Tombstones are in the objects table, so
//! they follow their keys in a split.
//!
//! A change that may be rejected is preceded by a deferred tombstone, which the change updates in
//! its own commit. Keys without a tombstone are never given one here, so buckets without an import
//! get no rows.

use crate::state::{keys, rows};
use crate::table::{Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{AttributeChange, IndexCommand, IndexDone, IndexReply};
use tenfour_types::{BucketId, ObjectKey, Versioning};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Tombstone {
    /// Has no effect yet.
    Deferred,
    /// The source's versions of the key no longer count.
    Active,
    /// The source's tags and locks no longer count for versions that are already here.
    AttributesChanged,
}

pub(super) fn get(
    table: &dyn Table,
    (bucket, key): (BucketId, &ObjectKey),
) -> Result<Option<Tombstone>, TableError> {
    rows::get(
        table,
        Space::Objects,
        &keys::import_tombstone(bucket, key.as_str()),
    )
}

pub(super) fn put(
    table: &mut dyn TableMut,
    (bucket, key): (BucketId, &ObjectKey),
    tombstone: Tombstone,
) -> Result<(), TableError> {
    let row_key = keys::import_tombstone(bucket, key.as_str());
    rows::put(table, Space::Objects, row_key, &tombstone)?;
    Ok(())
}

pub(super) fn is_active(
    table: &dyn Table,
    object: (BucketId, &ObjectKey),
) -> Result<bool, TableError> {
    Ok(get(table, object)? == Some(Tombstone::Active))
}

pub(super) fn has_client_changes(
    table: &dyn Table,
    object: (BucketId, &ObjectKey),
) -> Result<bool, TableError> {
    Ok(get(table, object)?.is_some_and(|tombstone| tombstone != Tombstone::Deferred))
}

/// Updates the key's deferred tombstone, if `command` has deleted a version permanently, or changed
/// the tags or locks of an imported version.
pub(super) fn record_change(
    table: &mut dyn TableMut,
    command: &IndexCommand,
    reply: &IndexReply,
) -> Result<(), TableError> {
    let (object, new_tombstone) = match (command, reply) {
        (
            IndexCommand::DeleteObject { bucket, key, .. },
            Ok(IndexDone::Deleted { existed: true }),
        ) => ((*bucket, key), Tombstone::Active),
        (
            IndexCommand::DeleteVersion {
                bucket,
                key,
                version,
                marker,
                ..
            },
            Ok(IndexDone::VersionDeleted { id: Some(_), .. }),
        ) if version.is_some() || marker.versioning == Versioning::Off => {
            ((*bucket, key), Tombstone::Active)
        }
        (
            IndexCommand::ChangeAttributes {
                bucket,
                key,
                change:
                    AttributeChange::Tags(_)
                    | AttributeChange::Retention { .. }
                    | AttributeChange::LegalHold(_),
                ..
            },
            Ok(IndexDone::Version(id)),
        ) if id.foreign.is_some() => ((*bucket, key), Tombstone::AttributesChanged),
        _ => return Ok(()),
    };
    if get(table, object)?.is_some_and(|tombstone| tombstone != Tombstone::Active) {
        put(table, object, new_tombstone)?;
    }
    Ok(())
}

//! Import tombstones, which keep a running import from undoing changes that clients have made. An
//! import copies a bucket from another S3 store (the source store).
//!
//! While a bucket is being imported, a key that has no versions in this cluster is looked up in the
//! source store. An active tombstone disables that lookup for one key, so that a deleted key stays
//! deleted. Tombstones are stored in the objects table, so they move with their keys when a
//! metadata group is split.
//!
//! A client's command never creates a tombstone, so buckets without an import have none. During an
//! import, the gateway first adds a placeholder, called a deferred tombstone. It then sends the
//! client's command. If that command succeeds, the same commit updates the tombstone.

use crate::state::{keys, rows};
use crate::table::{Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{
    AttributeChange, IndexCommand, IndexReply, IndexSuccess,
};
use tenfour_types::{BucketId, ObjectKey, Versioning};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum ImportTombstone {
    /// A placeholder with no effect. It becomes one of the other variants when a client
    /// successfully changes the key.
    Deferred,
    /// A client has deleted the key or one of its versions. The source store's versions of the key
    /// are ignored.
    Active,
    /// A client has changed the tags or Object Lock settings of an imported version. The source
    /// store's tags and Object Lock settings are no longer applied to the key's imported versions.
    AttributesChanged,
}

pub(super) fn get(
    table: &dyn Table,
    (bucket, key): (BucketId, &ObjectKey),
) -> Result<Option<ImportTombstone>, TableError> {
    rows::get(
        table,
        Space::Objects,
        &keys::import_tombstone(bucket, key.as_str()),
    )
}

pub(super) fn put(
    table: &mut dyn TableMut,
    (bucket, key): (BucketId, &ObjectKey),
    tombstone: ImportTombstone,
) -> Result<(), TableError> {
    let row_key = keys::import_tombstone(bucket, key.as_str());
    rows::put(table, Space::Objects, row_key, &tombstone)?;
    Ok(())
}

pub(super) fn is_active(
    table: &dyn Table,
    bucket_and_key: (BucketId, &ObjectKey),
) -> Result<bool, TableError> {
    Ok(get(table, bucket_and_key)? == Some(ImportTombstone::Active))
}

pub(super) fn has_client_changes(
    table: &dyn Table,
    bucket_and_key: (BucketId, &ObjectKey),
) -> Result<bool, TableError> {
    Ok(get(table, bucket_and_key)?.is_some_and(|tombstone| tombstone != ImportTombstone::Deferred))
}

/// Updates the key's tombstone if `command` has permanently deleted a version, or has changed the
/// tags or Object Lock settings of an imported version. Does nothing if the key has no tombstone,
/// or if its tombstone is already active.
pub(super) fn update_after_command(
    table: &mut dyn TableMut,
    command: &IndexCommand,
    reply: &IndexReply,
) -> Result<(), TableError> {
    let (bucket_and_key, new_tombstone) = match (command, reply) {
        (
            IndexCommand::DeleteObject { bucket, key, .. },
            Ok(IndexSuccess::Deleted { existed: true }),
        ) => ((*bucket, key), ImportTombstone::Active),
        (
            IndexCommand::DeleteVersion {
                bucket,
                key,
                version,
                marker_params,
                ..
            },
            Ok(IndexSuccess::VersionDeleted {
                version_id: Some(_),
                ..
            }),
        ) if version.is_some() || marker_params.versioning == Versioning::Off => {
            ((*bucket, key), ImportTombstone::Active)
        }
        (
            IndexCommand::ChangeAttributes {
                bucket,
                key,
                change,
                ..
            }
            | IndexCommand::ChangeReplicatedAttributes {
                bucket,
                key,
                change,
                ..
            },
            Ok(IndexSuccess::Version(version_id)),
        ) if version_id.foreign_id.is_some()
            && !matches!(
                change,
                AttributeChange::Grants(_) | AttributeChange::Imported { .. }
            ) =>
        {
            ((*bucket, key), ImportTombstone::AttributesChanged)
        }
        _ => return Ok(()),
    };
    if get(table, bucket_and_key)?.is_some_and(|tombstone| tombstone != ImportTombstone::Active) {
        put(table, bucket_and_key, new_tombstone)?;
    }
    Ok(())
}

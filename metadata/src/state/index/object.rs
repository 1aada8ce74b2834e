//! Atomic PUT and DELETE of objects, with preconditions. An object is stored as a manifest, which
//! lists where its data is. A manifest's `version` is the id of the command that stored it, not an
//! S3 version id.

use super::insertion::VersionInsertion;
use super::release::queue_data_release;
use super::{
    ObjectGroupTxn, check_bucket_and_key, conditions, malformed, reject, stripes, usage, versions,
};
use crate::state::keys;
use crate::state::rows::{
    self, LeaseRow, ManifestHead, ReleaseItem, ReplacedVersionRow, VersionRow,
};
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::index::{
    IndexRejection, IndexReply, IndexSuccess, Precondition, Usage,
};
use tenfour_types::{Attributes, Body, BucketId, CommandId, Manifest, ObjectKey, StripeRow};

/// Stores `manifest` as the object. `insertion` is `None` for an unversioned write.
#[allow(clippy::too_many_arguments)] // The command's fields, plus the transaction.
pub(super) fn put(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key: (BucketId, &ObjectKey),
    precondition: &Precondition,
    manifest: &Manifest,
    stripes: &[StripeRow],
    insertion: Option<VersionInsertion<'_>>,
) -> Result<IndexReply, TableError> {
    let Body::Extents(extents) = &manifest.body else {
        return Ok(Err(malformed(
            "the manifest of a PUT must list stripe extents",
        )));
    };
    if manifest.version != command_id {
        return Ok(Err(malformed(
            "the manifest's version is not the id of the command that stores it",
        )));
    }
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let current_object = CurrentObject::load(txn.table, bucket_and_key)?;
    reject!(current_object.check_precondition(precondition));
    let validated_stripes = reject!(stripes::validate_stripes(
        txn,
        command_id,
        lease_row,
        manifest.size,
        extents,
        stripes
    )?);

    // In both branches below, write the new stripe rows before freeing any old data, because
    // freeing may modify the same rows.
    let Some(insertion) = insertion else {
        reject!(current_object.check_replaceable(txn)?);
        reject!(usage::check_quota(
            txn.table,
            bucket_and_key.0,
            current_object.usage(),
            Usage::of_object(manifest.size)
        )?);
        validated_stripes.write(txn.table)?;
        current_object.replace_or_delete(txn, command_id, bucket_and_key, Some(manifest))?;
        return Ok(Ok(IndexSuccess::Done));
    };
    let checked_insertion = reject!(insertion.check(txn, bucket_and_key)?);
    reject!(usage::check_quota(
        txn.table,
        bucket_and_key.0,
        checked_insertion.replaced_usage(),
        Usage::of_object(manifest.size)
    )?);
    validated_stripes.write(txn.table)?;
    Ok(Ok(IndexSuccess::Version(checked_insertion.apply(
        txn,
        command_id,
        bucket_and_key,
        manifest,
    )?)))
}

/// Removes the object, if there is one.
pub(super) fn delete(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: (BucketId, &ObjectKey),
    precondition: &Precondition,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let current_object = CurrentObject::load(txn.table, bucket_and_key)?;
    reject!(current_object.check_precondition(precondition));
    reject!(current_object.check_replaceable(txn)?);
    let existed = current_object.manifest_head_and_encoded_row.is_some();
    if existed {
        current_object.replace_or_delete(txn, command_id, bucket_and_key, None)?;
    }
    Ok(Ok(IndexSuccess::Deleted { existed }))
}

/// The current version of an object key, if any, as it is before a command is applied.
pub(super) struct CurrentObject {
    row_key: Vec<u8>,
    attributes: Attributes,
    manifest_head_and_encoded_row: Option<(ManifestHead, Vec<u8>)>,
}

impl CurrentObject {
    pub(super) fn load(
        table: &dyn Table,
        (bucket_id, key): (BucketId, &ObjectKey),
    ) -> Result<Self, TableError> {
        let row_key = keys::object(bucket_id, key.as_str());
        let Some(encoded_row) = table.get(Space::Objects, &row_key)? else {
            return Ok(Self {
                row_key,
                attributes: Attributes::default(),
                manifest_head_and_encoded_row: None,
            });
        };
        let (attributes, manifest_head) = VersionRow::decode_head(&encoded_row)?;
        Ok(Self {
            row_key,
            attributes,
            manifest_head_and_encoded_row: Some((manifest_head, encoded_row)),
        })
    }

    pub(super) fn check_precondition(
        &self,
        precondition: &Precondition,
    ) -> Result<(), IndexRejection> {
        conditions::check_precondition(
            self.manifest_head_and_encoded_row
                .as_ref()
                .map(|(manifest_head, _)| manifest_head),
            precondition,
        )
    }

    pub(super) fn usage(&self) -> Usage {
        self.manifest_head_and_encoded_row
            .as_ref()
            .map_or(Usage::default(), |(manifest_head, _)| {
                Usage::of_object(manifest_head.size)
            })
    }

    /// Checks that an unversioned write or delete may destroy the current version. It is rejected
    /// if that version has a non-null version id, or is protected by Object Lock.
    pub(super) fn check_replaceable(
        &self,
        txn: &ObjectGroupTxn<'_>,
    ) -> Result<Result<(), IndexRejection>, TableError> {
        if !self.attributes.id.is_null() {
            return Ok(Err(malformed(
                "the command is for unversioned objects, but the bucket keeps versions of this key",
            )));
        }
        versions::check_object_lock(txn, &self.attributes, false)
    }

    /// Replaces the object with `new_manifest`, or deletes the object if that is `None`. The old
    /// version moves to `Space::ReplacedVersions`, and is freed once no reader needs it.
    pub(super) fn replace_or_delete(
        self,
        txn: &mut ObjectGroupTxn<'_>,
        command_id: CommandId,
        (bucket, key): (BucketId, &ObjectKey),
        new_manifest: Option<&Manifest>,
    ) -> Result<(), TableError> {
        let usage_after =
            new_manifest.map_or(Usage::default(), |manifest| Usage::of_object(manifest.size));
        usage::record_change(
            txn.table,
            bucket,
            usage::UsageRow::Version(&self.row_key),
            self.usage(),
            usage_after,
        )?;
        match new_manifest {
            Some(manifest) => rows::put(txn.table, Space::Objects, self.row_key, manifest)?,
            None => txn.table.remove(Space::Objects, &self.row_key),
        }
        let Some((manifest_head, old_encoded_row)) = self.manifest_head_and_encoded_row else {
            return Ok(());
        };
        let replaced_row = ReplacedVersionRow {
            replaced_at_index: txn.log_index,
            bucket,
            key: key.as_str().to_owned(),
            manifest: VersionRow::decode(&old_encoded_row)?.manifest,
        };
        rows::put(
            txn.table,
            Space::ReplacedVersions,
            keys::encode_command_id(manifest_head.version),
            &replaced_row,
        )?;
        queue_data_release(
            txn,
            bucket,
            command_id,
            0,
            ReleaseItem::Version(manifest_head.version),
        )
    }
}

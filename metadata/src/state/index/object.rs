//! Atomic PUT and DELETE of objects, with preconditions.

use super::release::queue_release;
use super::{
    IndexTxn, check_bucket_and_key, conditions, malformed, reject, stripes, usage, versions,
};
use crate::state::keys;
use crate::state::rows::{self, LeaseRow, ManifestHead, ReleaseItem, ReplacedRow, VersionRow};
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::index::{
    IndexDone, IndexRejection, IndexReply, NewVersion, Precondition, Usage,
};
use tenfour_types::{Attributes, Body, BucketId, CommandId, Manifest, ObjectKey, StripeRow};

/// Stores `manifest` as the object. `new_version` holds the versioning details, if any.
#[allow(clippy::too_many_arguments)] // The command's fields, plus the transaction.
pub(super) fn put(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    lease: &LeaseRow,
    object: (BucketId, &ObjectKey),
    precondition: &Precondition,
    manifest: &Manifest,
    stripes: &[StripeRow],
    new_version: Option<&NewVersion>,
) -> Result<IndexReply, TableError> {
    let Body::Extents(extents) = &manifest.body else {
        return Ok(Err(malformed(
            "the body of a PUT must be extents, not parts",
        )));
    };
    if manifest.version != id {
        return Ok(Err(malformed("the version is not the command id")));
    }
    reject!(check_bucket_and_key(group, object)?);
    let current = CurrentObject::load(group.table, object)?;
    reject!(current.check_precondition(precondition));
    let validated_stripes = reject!(stripes::check(
        group,
        id,
        lease,
        manifest.size,
        extents,
        stripes
    )?);

    // Write the stripe rows before releasing anything, because a release may modify the same rows.
    let Some(new_version) = new_version else {
        reject!(current.check_replaceable(group)?);
        reject!(usage::check_quota(
            group.table,
            object.0,
            current.usage(),
            Usage::object(manifest.size)
        )?);
        validated_stripes.write(group.table)?;
        current.replace(group, id, object, Some(manifest))?;
        return Ok(Ok(IndexDone::Done));
    };
    let prior_versions = reject!(versions::prior_versions(
        group,
        object,
        new_version.versioning
    )?);
    reject!(usage::check_quota(
        group.table,
        object.0,
        prior_versions.replaced_usage(),
        Usage::object(manifest.size)
    )?);
    validated_stripes.write(group.table)?;
    Ok(Ok(IndexDone::Version(versions::add_object(
        group,
        id,
        object,
        prior_versions,
        new_version,
        manifest,
    )?)))
}

/// Removes the object, if there is one.
pub(super) fn delete(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    object: (BucketId, &ObjectKey),
    precondition: &Precondition,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(group, object)?);
    let current = CurrentObject::load(group.table, object)?;
    reject!(current.check_precondition(precondition));
    reject!(current.check_replaceable(group)?);
    let existed = current.row.is_some();
    if existed {
        current.replace(group, id, object, None)?;
    }
    Ok(Ok(IndexDone::Deleted { existed }))
}

/// The object's state before a command.
pub(super) struct CurrentObject {
    row_key: Vec<u8>,
    attributes: Attributes,
    row: Option<(ManifestHead, Vec<u8>)>,
}

impl CurrentObject {
    pub(super) fn load(
        table: &dyn Table,
        (bucket, key): (BucketId, &ObjectKey),
    ) -> Result<Self, TableError> {
        let row_key = keys::object(bucket, key.as_str());
        let Some(row) = table.get(Space::Objects, &row_key)? else {
            return Ok(Self {
                row_key,
                attributes: Attributes::default(),
                row: None,
            });
        };
        let (attributes, head) = VersionRow::decode_head(&row)?;
        Ok(Self {
            row_key,
            attributes,
            row: Some((head, row)),
        })
    }

    pub(super) fn check_precondition(
        &self,
        precondition: &Precondition,
    ) -> Result<(), IndexRejection> {
        conditions::check_precondition(self.row.as_ref().map(|(head, _)| head), precondition)
    }

    pub(super) fn usage(&self) -> Usage {
        self.row
            .as_ref()
            .map_or(Usage::default(), |(head, _)| Usage::object(head.size))
    }

    /// Rejects an unversioned command that would destroy a non-null or locked version.
    pub(super) fn check_replaceable(
        &self,
        group: &IndexTxn<'_>,
    ) -> Result<Result<(), IndexRejection>, TableError> {
        if !self.attributes.id.is_null() {
            return Ok(Err(malformed("the bucket keeps versions of this key")));
        }
        versions::check_lock(group, &self.attributes, false)
    }

    /// Replaces the object with `new_manifest`, or deletes it. The old version moves to
    /// `Space::Past`, and is released once no reader needs it.
    pub(super) fn replace(
        self,
        group: &mut IndexTxn<'_>,
        id: CommandId,
        (bucket, key): (BucketId, &ObjectKey),
        new_manifest: Option<&Manifest>,
    ) -> Result<(), TableError> {
        let usage_after =
            new_manifest.map_or(Usage::default(), |manifest| Usage::object(manifest.size));
        usage::record_change(
            group.table,
            bucket,
            usage::UsageRow::Version(&self.row_key),
            self.usage(),
            usage_after,
        )?;
        match new_manifest {
            Some(manifest) => rows::put(group.table, Space::Objects, self.row_key, manifest)?,
            None => group.table.remove(Space::Objects, &self.row_key),
        }
        let Some((head, old_row)) = self.row else {
            return Ok(());
        };
        let replaced_row = ReplacedRow {
            replaced_at_index: group.log_index,
            bucket,
            key: key.as_str().to_owned(),
            manifest: VersionRow::decode(&old_row)?.manifest,
        };
        rows::put(
            group.table,
            Space::Past,
            keys::command(head.version),
            &replaced_row,
        )?;
        queue_release(group, id, 0, ReleaseItem::Version(head.version))
    }
}

//! Inserts a committed object version into its key's history. A client's write becomes the newest
//! version. A version copied from another store is inserted in version id order.

use super::versions::{self, BucketAndKey, FoundVersion, PriorVersions};
use super::{ObjectGroupTxn, reject, tombstones};
use crate::state::rows::VersionRow;
use crate::table::TableError;
use tenfour_metadata_client::api::index::{IndexRejection, NewVersion, Usage};
use tenfour_types::{Attributes, CommandId, Manifest, VersionId};

#[derive(Clone, Copy)]
pub(super) enum Insertion<'a> {
    /// A client's write, which gets a new version id.
    Newest(&'a NewVersion),
    /// A version copied from another store, which keeps the version id in these attributes.
    Placed(&'a Attributes),
}

/// An insertion that has passed validation, with the existing versions that it affects.
#[allow(clippy::large_enum_variant)] // It lives on the stack for one command.
pub(super) enum CheckedInsertion<'a> {
    Newest(&'a NewVersion, PriorVersions),
    /// A version copied from another store, and the null version that it replaces, if any.
    Placed(&'a Attributes, Option<FoundVersion>),
}

impl<'a> Insertion<'a> {
    pub(super) fn check(
        self,
        txn: &ObjectGroupTxn<'_>,
        object: BucketAndKey<'_>,
    ) -> Result<Result<CheckedInsertion<'a>, IndexRejection>, TableError> {
        Ok(Ok(match self {
            Self::Newest(new_version) => {
                let prior_versions = reject!(versions::find_prior_versions(
                    txn,
                    object,
                    new_version.versioning
                )?);
                CheckedInsertion::Newest(new_version, prior_versions)
            }
            Self::Placed(attributes) => {
                let id = attributes.id;
                if id.foreign.is_some() && tombstones::is_active(txn.table, object)? {
                    return Ok(Err(IndexRejection::PreconditionFailed));
                }
                let existing_version = versions::find(txn.table, object, Some(id.to_ref()))?;
                if let Some(FoundVersion { row, .. }) = &existing_version {
                    if !id.is_null() || row.attributes.id >= id {
                        return Ok(Err(IndexRejection::PreconditionFailed));
                    }
                    reject!(versions::check_object_lock(txn, &row.attributes, false)?);
                }
                CheckedInsertion::Placed(attributes, existing_version)
            }
        }))
    }
}

impl CheckedInsertion<'_> {
    /// Returns the storage usage of the object version that this insertion replaces, or zero if it
    /// replaces none.
    pub(super) fn replaced_usage(&self) -> Usage {
        match self {
            Self::Newest(_, prior_versions) => prior_versions.replaced_usage(),
            Self::Placed(_, replaced_version) => replaced_version
                .as_ref()
                .map_or(Usage::default(), |version| version.row.usage()),
        }
    }

    pub(super) fn apply(
        self,
        txn: &mut ObjectGroupTxn<'_>,
        command_id: CommandId,
        object: BucketAndKey<'_>,
        manifest: &Manifest,
    ) -> Result<VersionId, TableError> {
        match self {
            Self::Newest(new_version, prior_versions) => versions::add_object(
                txn,
                command_id,
                object,
                prior_versions,
                new_version,
                manifest,
            ),
            Self::Placed(attributes, replaced_version) => {
                if let Some(replaced_version) = replaced_version {
                    versions::delete_permanently(txn, command_id, object, replaced_version)?;
                }
                let row = VersionRow {
                    attributes: attributes.clone(),
                    manifest: manifest.clone(),
                };
                insert_in_id_order(txn, object, row)?;
                Ok(attributes.id)
            }
        }
    }
}

fn insert_in_id_order(
    txn: &mut ObjectGroupTxn<'_>,
    object: BucketAndKey<'_>,
    mut row: VersionRow,
) -> Result<(), TableError> {
    match versions::find(txn.table, object, None)? {
        Some(newest) if newest.row.attributes.id > row.attributes.id => {
            // If the sender does not know when the copied version became noncurrent, assume the
            // latest possible time, so that lifecycle rules do not expire it early.
            if row.attributes.replaced_ms == 0 {
                row.attributes.replaced_ms = newest.row.manifest.modified_ms;
            }
            versions::insert(txn, object, &row, false)
        }
        newest => {
            if let Some(newest) = newest {
                versions::make_noncurrent(txn, object, newest, row.manifest.modified_ms)?;
            }
            row.attributes.replaced_ms = 0;
            versions::insert(txn, object, &row, !row.attributes.is_marker)
        }
    }
}

//! Inserts a committed object version into its key's history. A client's write becomes the newest
//! version. A version copied from another S3 store is inserted in version id order.

use super::versions::{self, BucketAndKey, FoundVersion, PriorVersions};
use super::{ObjectGroupTxn, reject, replication_hooks, tombstones};
use crate::state::rows::VersionRow;
use crate::table::TableError;
use tenfour_metadata_client::api::index::{IndexRejection, NewVersion, Usage};
use tenfour_types::{Attributes, CommandId, Manifest, VersionId};

#[derive(Clone, Copy)]
pub(super) enum VersionInsertion<'a> {
    /// A client's write, which gets a new version id.
    Newest(&'a NewVersion),
    /// A version copied from another store. It keeps its original version id, which is in the
    /// attributes.
    Copied(&'a Attributes),
}

/// An insertion that has passed validation, with the existing versions that it affects.
#[allow(clippy::large_enum_variant)] // It lives on the stack for one command.
pub(super) enum CheckedInsertion<'a> {
    Newest(&'a NewVersion, PriorVersions),
    /// A version copied from another store, and the existing null version that it replaces, if any.
    Copied(&'a Attributes, Option<FoundVersion>),
}

impl<'a> VersionInsertion<'a> {
    pub(super) fn check(
        self,
        txn: &ObjectGroupTxn<'_>,
        bucket_and_key: BucketAndKey<'_>,
    ) -> Result<Result<CheckedInsertion<'a>, IndexRejection>, TableError> {
        Ok(Ok(match self {
            Self::Newest(new_version) => {
                let prior_versions = reject!(versions::find_prior_versions(
                    txn,
                    bucket_and_key,
                    new_version.versioning
                )?);
                CheckedInsertion::Newest(new_version, prior_versions)
            }
            Self::Copied(attributes) => {
                let version_id = attributes.id;
                if version_id.foreign_id.is_some()
                    && tombstones::is_active(txn.table, bucket_and_key)?
                {
                    return Ok(Err(IndexRejection::PreconditionFailed));
                }
                let existing_version =
                    versions::find_version(txn.table, bucket_and_key, Some(version_id.to_ref()))?;
                if let Some(FoundVersion { row, .. }) = &existing_version {
                    if !version_id.is_null() || row.attributes.id >= version_id {
                        return Ok(Err(IndexRejection::PreconditionFailed));
                    }
                    reject!(versions::check_object_lock(txn, &row.attributes, false)?);
                }
                CheckedInsertion::Copied(attributes, existing_version)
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
            Self::Copied(_, replaced_version) => replaced_version
                .as_ref()
                .map_or(Usage::default(), |version| version.row.usage()),
        }
    }

    pub(super) fn apply(
        self,
        txn: &mut ObjectGroupTxn<'_>,
        command_id: CommandId,
        bucket_and_key: BucketAndKey<'_>,
        manifest: &Manifest,
    ) -> Result<VersionId, TableError> {
        match self {
            Self::Newest(new_version, prior_versions) => versions::add_object(
                txn,
                command_id,
                bucket_and_key,
                prior_versions,
                new_version,
                manifest,
            ),
            Self::Copied(attributes, replaced_version) => {
                if let Some(replaced_version) = replaced_version {
                    versions::delete_permanently(
                        txn,
                        command_id,
                        bucket_and_key,
                        replaced_version,
                    )?;
                }
                let row = VersionRow {
                    attributes: attributes.clone(),
                    manifest: manifest.clone(),
                };
                insert_in_id_order(txn, bucket_and_key, row)?;
                Ok(attributes.id)
            }
        }
    }
}

fn insert_in_id_order(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    mut row: VersionRow,
) -> Result<(), TableError> {
    match versions::find_version(txn.table, bucket_and_key, None)? {
        Some(newest_version) if newest_version.row.attributes.id > row.attributes.id => {
            // If the command does not say when the copied version became noncurrent, use the newest
            // version's modification time. That is the latest possible time, so lifecycle rules
            // cannot expire the copied version early.
            if row.attributes.replaced_ms == 0 {
                row.attributes.replaced_ms = newest_version.row.manifest.modified_ms;
            }
            versions::insert_version_row(txn, bucket_and_key, &row, false)
        }
        newest_version => {
            if let Some(newest_version) = newest_version {
                // A replica's date is chosen by its sender, so it must not age the version below
                // it. From level 5 on, a replica's `replaced_ms` is the time of its arrival.
                let mut replaced_ms = row.manifest.modified_ms;
                if replication_hooks::is_replica(&row.manifest) {
                    replaced_ms = replaced_ms.max(row.attributes.replaced_ms);
                }
                versions::make_noncurrent(txn, bucket_and_key, newest_version, replaced_ms)?;
            }
            row.attributes.replaced_ms = 0;
            versions::insert_version_row(txn, bucket_and_key, &row, !row.attributes.is_marker)
        }
    }
}

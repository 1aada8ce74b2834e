//! Object versioning.
//!
//! The current version is stored under the same row key as in an unversioned bucket, so that the
//! cost of GET, PUT and LIST does not depend on the number of versions. Noncurrent versions and
//! delete markers are stored in a separate range of row keys, newest first for each object key.
//!
//! Invariant: if an object key has versions but no current object, its newest version is a delete
//! marker. An object key has at most one null version.
//!
//! The row key of a noncurrent version is normally derived from its version id. That is impossible
//! for the null version. It is also impossible for an imported version, which keeps the id that
//! another S3 store gave it (a *foreign* id). While such a version is noncurrent, a separate
//! *pointer row* locates it.

use super::conditions::check_precondition;
use super::dates::load_cluster_time_ms;
use super::events;
use super::release::queue_data_release;
use super::replication_hooks;
use super::tombstones;
use super::usage::{self, UsageRow};
use super::{ObjectGroupTxn, check_bucket_and_key, reject};
use crate::state::keys;
use crate::state::rows::{self, ManifestHead, ReleaseItem, ReplacedVersionRow, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::replication::ReplicationStatus;
use tenfour_metadata_client::api::index::{
    AttributeChange, DeleteConditions, EventKind, EventNotification, IndexRejection, IndexReply,
    IndexSuccess, NewVersion, Usage,
};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{
    Attributes, BucketId, CommandId, Manifest, ObjectKey, VersionId, VersionRef, Versioning,
    invariant,
};

pub(super) type BucketAndKey<'a> = (BucketId, &'a ObjectKey);

impl VersionRow {
    pub(super) fn usage(&self) -> Usage {
        Usage::of_object(self.manifest.size)
    }

    pub(super) fn row_key(&self, (bucket, key): BucketAndKey<'_>, is_current: bool) -> Vec<u8> {
        if is_current {
            keys::object(bucket, key.as_str())
        } else {
            keys::noncurrent_version(bucket, key.as_str(), self.attributes.id)
        }
    }
}

pub(super) struct FoundVersion {
    pub(super) row: VersionRow,
    pub(super) is_current: bool,
}

/// Finds a version of a key. If `version_ref` is `None`, finds the newest, which may be a delete
/// marker.
pub(super) fn find_version(
    table: &dyn Table,
    bucket_and_key: BucketAndKey<'_>,
    version_ref: Option<VersionRef>,
) -> Result<Option<FoundVersion>, TableError> {
    let bucket = bucket_and_key.0;
    let key = bucket_and_key.1.as_str();
    let current_row = VersionRow::get(table, &keys::object(bucket, key))?;
    let is_requested = |id| version_ref.is_none_or(|version_ref| version_ref.matches(id));
    if let Some(row) = current_row.filter(|row| is_requested(row.attributes.id)) {
        return Ok(Some(FoundVersion {
            row,
            is_current: true,
        }));
    }
    let load_noncurrent = |id: Option<VersionId>| {
        id.map_or(Ok(None), |id| {
            VersionRow::get(table, &keys::noncurrent_version(bucket, key, id))
        })
    };
    let follow_pointer =
        |pointer_key: Vec<u8>| load_noncurrent(rows::get(table, Space::Objects, &pointer_key)?);
    let mut noncurrent_row = match version_ref {
        None => load_noncurrent(newest_noncurrent_id(table, bucket_and_key)?)?,
        Some(VersionRef::Null) => follow_pointer(keys::null_version_pointer(bucket, key))?,
        Some(VersionRef::Id(id)) => load_noncurrent(Some(id))?,
        Some(VersionRef::Foreign(_)) => None,
    };
    if noncurrent_row.is_none()
        && let Some(foreign_id) = version_ref.and_then(VersionRef::to_foreign_id)
    {
        noncurrent_row = follow_pointer(keys::imported_version_pointer(bucket, key, foreign_id))?;
    }
    Ok(noncurrent_row.map(|row| FoundVersion {
        row,
        is_current: false,
    }))
}

fn newest_noncurrent_id(
    table: &dyn Table,
    (bucket, key): BucketAndKey<'_>,
) -> Result<Option<VersionId>, TableError> {
    let prefix = keys::noncurrent_of_key(bucket, key.as_str());
    let mut newest_id = None;
    rows::scan_prefix(table, Space::Objects, &prefix, &prefix, &mut |_, value| {
        newest_id = Some(VersionRow::decode_head(value)?.0.id);
        Ok(ScanControl::Stop)
    })?;
    Ok(newest_id)
}

/// The existing versions of an object key that a new version will replace or make noncurrent.
pub(super) struct PriorVersions {
    newest_version: Option<FoundVersion>,
    /// The key's null version. Set only if the new version will replace it, and it is not
    /// `newest_version`.
    null_version: Option<FoundVersion>,
    replaced_usage: Usage,
}

impl PriorVersions {
    /// Returns the storage usage of the null version that the new version replaces, or zero if it
    /// replaces none.
    pub(super) fn replaced_usage(&self) -> Usage {
        self.replaced_usage
    }
}

/// Looks up the existing versions that a new version replaces or makes noncurrent. Rejects the new
/// version if it would replace a version that Object Lock protects.
pub(super) fn find_prior_versions(
    txn: &ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    versioning: Versioning,
) -> Result<Result<PriorVersions, IndexRejection>, TableError> {
    let newest_version = find_version(txn.table, bucket_and_key, None)?;
    if versioning == Versioning::Enabled {
        return Ok(Ok(PriorVersions {
            newest_version,
            null_version: None,
            replaced_usage: Usage::default(),
        }));
    }
    let is_newest_null_or_absent = newest_version
        .as_ref()
        .is_none_or(|found_version| found_version.row.attributes.id.is_null());
    let null_version = if is_newest_null_or_absent {
        None
    } else {
        find_version(txn.table, bucket_and_key, Some(VersionRef::Null))?
    };
    let replaced_version = if is_newest_null_or_absent {
        newest_version.as_ref()
    } else {
        null_version.as_ref()
    };
    if let Some(found_version) = replaced_version {
        reject!(check_object_lock(
            txn,
            &found_version.row.attributes,
            false
        )?);
    }
    let replaced_usage =
        replaced_version.map_or(Usage::default(), |found_version| found_version.row.usage());
    Ok(Ok(PriorVersions {
        newest_version,
        null_version,
        replaced_usage,
    }))
}

/// Adds the object that `manifest` describes as the key's current version. Queues the event
/// notification of `new_version`, if it has one.
pub(super) fn add_object(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: BucketAndKey<'_>,
    prior_versions: PriorVersions,
    new_version: &NewVersion,
    manifest: &Manifest,
) -> Result<VersionId, TableError> {
    let row = VersionRow {
        attributes: new_version.attributes.clone(),
        manifest: manifest.clone(),
    };
    let version_id = add_version(
        txn,
        command_id,
        bucket_and_key,
        prior_versions,
        new_version,
        row,
        false,
    )?;
    if let Some(notification) = &new_version.notification {
        let attributes = Attributes {
            id: version_id,
            ..Attributes::default()
        };
        events::enqueue_event(
            txn,
            notification.clone(),
            bucket_and_key,
            &attributes,
            manifest,
        )?;
    }
    Ok(version_id)
}

/// Makes an object or delete marker the newest version of its key. If versioning is not enabled,
/// the new version replaces the key's null version. The version that was newest until now becomes
/// noncurrent, unless it is the one replaced.
fn add_version(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: BucketAndKey<'_>,
    prior_versions: PriorVersions,
    new_version: &NewVersion,
    row: VersionRow,
    is_delete_marker: bool,
) -> Result<VersionId, TableError> {
    let is_versioning_enabled = new_version.versioning == Versioning::Enabled;
    let newest_id = prior_versions
        .newest_version
        .as_ref()
        .map(|newest| newest.row.attributes.id);
    let min_sequence = newest_id
        .filter(|id| id.foreign_id.is_none())
        .map_or(0, |id| id.sequence.saturating_add(1));
    let nonce = if is_versioning_enabled {
        new_version.nonce.max(1)
    } else {
        0
    };
    let sequence = min_sequence
        .max(txn.log_index)
        .max(new_version.attributes.id.sequence);
    let version_id = VersionId::new(sequence, nonce);
    invariant!(
        version_id.is_null() != is_versioning_enabled,
        "a new version must be the null version exactly if versioning is not enabled"
    );

    if let Some(null_version) = prior_versions.null_version {
        remove_version_row(txn, command_id, bucket_and_key, null_version)?;
    }
    match prior_versions.newest_version {
        Some(newest) if !is_versioning_enabled && newest.row.attributes.id.is_null() => {
            remove_version_row(txn, command_id, bucket_and_key, newest)?;
        }
        Some(newest) => make_noncurrent(txn, bucket_and_key, newest, row.manifest.modified_ms)?,
        None => {}
    }
    let attributes = Attributes {
        id: version_id,
        is_marker: is_delete_marker,
        replaced_ms: 0,
        ..row.attributes
    };
    insert_version_row(
        txn,
        bucket_and_key,
        &VersionRow { attributes, ..row },
        !is_delete_marker,
    )?;
    Ok(version_id)
}

/// Makes the newest version noncurrent, because a newer one is being added. `replaced_ms` is stored
/// as the time at which it became noncurrent.
pub(super) fn make_noncurrent(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    FoundVersion {
        mut row,
        is_current,
    }: FoundVersion,
    replaced_ms: u64,
) -> Result<(), TableError> {
    if is_current {
        let [old_row_key, new_row_key] =
            [true, false].map(|is_current| row.row_key(bucket_and_key, is_current));
        usage::record_move(
            txn.table,
            bucket_and_key.0,
            [&old_row_key, &new_row_key],
            row.manifest.size,
        )?;
        txn.table.remove(Space::Objects, &old_row_key);
    }
    row.attributes.replaced_ms = replaced_ms;
    put_noncurrent(txn, bucket_and_key, &row)
}

/// Stores a new version's row, and counts its usage.
pub(super) fn insert_version_row(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    row: &VersionRow,
    is_current: bool,
) -> Result<(), TableError> {
    invariant!(
        !(is_current && row.attributes.is_marker),
        "a delete marker must not be stored as the current object"
    );
    replication_hooks::on_version_added(txn, bucket_and_key, row)?;
    let row_key = row.row_key(bucket_and_key, is_current);
    usage::record_change(
        txn.table,
        bucket_and_key.0,
        UsageRow::Version(&row_key),
        Usage::default(),
        row.usage(),
    )?;
    if is_current {
        row.put(txn.table, row_key)?;
    } else if !(row.attributes.is_marker && is_planted(Bug::DeleteMarkerLost)) {
        put_noncurrent(txn, bucket_and_key, row)?;
    }
    Ok(())
}

/// Deletes the version `version_ref` permanently. If `version_ref` is `None`, deletes the current
/// object, which in a versioned bucket means adding a delete marker.
#[allow(clippy::too_many_arguments)] // The command's fields, plus the transaction.
pub(super) fn delete(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: BucketAndKey<'_>,
    version_ref: Option<VersionRef>,
    conditions: &DeleteConditions,
    version_params: &NewVersion,
    deleted_ms: u64,
    bypass_governance: bool,
    marker_replication_status: Option<ReplicationStatus>,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    // Without a version id, the request refers to the current object.
    let found_version = find_version(txn.table, bucket_and_key, version_ref)?
        .filter(|found_version| version_ref.is_some() || found_version.is_current);
    reject!(check_delete_conditions(
        txn,
        bucket_and_key,
        conditions,
        found_version.as_ref()
    )?);

    let is_permanent = version_ref.is_some() || version_params.versioning == Versioning::Off;
    let version_id_and_is_marker = if is_permanent {
        let Some(found_version) = found_version else {
            return Ok(Ok(IndexSuccess::VersionDeleted {
                version_id: None,
                is_delete_marker: false,
            }));
        };
        reject!(check_object_lock(
            txn,
            &found_version.row.attributes,
            bypass_governance
        )?);
        let attributes = &found_version.row.attributes;
        let deleted_id_and_is_marker = (attributes.id, attributes.is_marker);
        if let Some(notification) = &version_params.notification {
            events::enqueue_event(
                txn,
                notification.clone(),
                bucket_and_key,
                attributes,
                &found_version.row.manifest,
            )?;
        }
        delete_permanently(txn, command_id, bucket_and_key, found_version)?;
        deleted_id_and_is_marker
    } else {
        let prior_versions = reject!(find_prior_versions(
            txn,
            bucket_and_key,
            version_params.versioning
        )?);
        let mut manifest = Manifest::delete_marker(command_id, deleted_ms);
        if let Some(status) = marker_replication_status {
            status.write_to(&mut manifest.headers);
        }
        let row = VersionRow {
            attributes: Attributes::default(),
            manifest: manifest.clone(),
        };
        let version_id = add_version(
            txn,
            command_id,
            bucket_and_key,
            prior_versions,
            version_params,
            row,
            true,
        )?;
        if let Some(notification) = &version_params.notification {
            let kind = match notification.kind {
                EventKind::Expired => EventKind::ExpiredMarkerCreated,
                _ => EventKind::MarkerCreated,
            };
            let attributes = Attributes {
                id: version_id,
                is_marker: true,
                ..Attributes::default()
            };
            events::enqueue_event(
                txn,
                EventNotification {
                    kind,
                    ..notification.clone()
                },
                bucket_and_key,
                &attributes,
                &manifest,
            )?;
        }
        (version_id, true)
    };
    Ok(Ok(IndexSuccess::VersionDeleted {
        version_id: Some(version_id_and_is_marker.0),
        is_delete_marker: version_id_and_is_marker.1,
    }))
}

/// Changes a version's tags, ACL grants, legal hold or retention.
pub(super) fn change_attributes(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    version_ref: Option<VersionRef>,
    change: &AttributeChange,
    notification: Option<&EventNotification>,
    replicates_only_this_change: bool,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let not_found_error = if version_ref.is_some() {
        IndexRejection::NoSuchVersion
    } else {
        IndexRejection::NoSuchKey
    };
    let Some(FoundVersion {
        mut row,
        is_current,
    }) = find_version(txn.table, bucket_and_key, version_ref)?
    else {
        return Ok(Err(not_found_error));
    };
    if row.attributes.is_marker {
        return Ok(Err(if version_ref.is_some() {
            IndexRejection::IsDeleteMarker
        } else {
            not_found_error
        }));
    }
    match change {
        AttributeChange::Tags(tags) => row.attributes.tags.clone_from(tags),
        AttributeChange::Grants(grants) => {
            let owner = row.attributes.owner().map(str::to_owned);
            row.attributes.set_access(owner, grants.clone());
        }
        AttributeChange::LegalHold(is_legal_hold_on) => {
            (row.attributes.legal_hold, row.attributes.hold_was_set) = (*is_legal_hold_on, true);
        }
        AttributeChange::Retention {
            retention,
            bypass_governance,
        } => {
            if !row.attributes.can_change_retention(
                *retention,
                load_cluster_time_ms(txn.table)?,
                *bypass_governance,
            ) {
                return Ok(Err(IndexRejection::Locked));
            }
            row.attributes.retention = *retention;
        }
        AttributeChange::Imported {
            tags,
            retention,
            legal_hold,
        } => {
            let attributes = &mut row.attributes;
            if attributes.id.foreign_id.is_none()
                || tombstones::has_client_changes(txn.table, bucket_and_key)?
            {
                return Ok(Err(IndexRejection::PreconditionFailed));
            }
            // Bypass governance mode: the store that this version was imported from has already
            // authorized any shortening of the retention.
            if !attributes.can_change_retention(*retention, load_cluster_time_ms(txn.table)?, true)
            {
                return Ok(Err(IndexRejection::Locked));
            }
            attributes.tags.clone_from(tags);
            (attributes.retention, attributes.legal_hold) = (*retention, *legal_hold);
            attributes.hold_was_set |= *legal_hold;
        }
    }
    // ACL changes are not replicated, because ACLs name users of this cluster.
    if !matches!(change, AttributeChange::Grants(_)) {
        let only_change = replicates_only_this_change.then_some(change);
        replication_hooks::on_attributes_changed(txn, bucket_and_key, &mut row, only_change)?;
    }
    let version_id = row.attributes.id;
    row.put(txn.table, row.row_key(bucket_and_key, is_current))?;
    if let Some(notification) = notification {
        events::enqueue_event(
            txn,
            notification.clone(),
            bucket_and_key,
            &row.attributes,
            &row.manifest,
        )?;
    }
    Ok(Ok(IndexSuccess::Version(version_id)))
}

fn check_delete_conditions(
    txn: &ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    conditions: &DeleteConditions,
    found_version: Option<&FoundVersion>,
) -> Result<Result<(), IndexRejection>, TableError> {
    let manifest_head =
        found_version.map(|found_version| ManifestHead::from_manifest(&found_version.row.manifest));
    reject!(check_precondition(
        manifest_head.as_ref(),
        &conditions.precondition
    ));
    let field_matches = |expected_value: Option<u64>, get_field: fn(&Manifest) -> u64| {
        // As in S3, these conditions are satisfied if the object does not exist.
        expected_value.is_none_or(|expected| {
            found_version
                .is_none_or(|found_version| get_field(&found_version.row.manifest) == expected)
        })
    };
    let tags_match = |tags: &Vec<_>| {
        found_version.is_none_or(|found_version| found_version.row.attributes.tags == *tags)
    };
    // As in S3, lifecycle rules do not delete a version until it has been replicated. A lifecycle
    // deletion is recognized by `is_noncurrent` or `has_no_other_version`, which no other caller
    // sets.
    let awaits_replication = (conditions.is_noncurrent || conditions.is_only_version)
        && found_version.is_some_and(|found_version| {
            replication_hooks::is_awaiting_replication(&found_version.row.manifest)
        });
    let conditions_hold = !awaits_replication
        && field_matches(conditions.size, |manifest| manifest.size)
        && conditions.tags.as_ref().is_none_or(tags_match)
        && field_matches(conditions.modified_s, |manifest| {
            manifest.modified_ms / 1000
        })
        && (!conditions.is_only_version || has_no_other_version(txn.table, bucket_and_key)?)
        && (!conditions.is_noncurrent || is_noncurrent(txn.table, bucket_and_key, found_version)?);
    Ok(if conditions_hold {
        Ok(())
    } else {
        Err(IndexRejection::PreconditionFailed)
    })
}

fn has_no_other_version(
    table: &dyn Table,
    (bucket, key): BucketAndKey<'_>,
) -> Result<bool, TableError> {
    let prefix = keys::noncurrent_of_key(bucket, key.as_str());
    let mut version_count = 0;
    version_count += u32::from(
        table
            .get(Space::Objects, &keys::object(bucket, key.as_str()))?
            .is_some(),
    );
    rows::scan_prefix(table, Space::Objects, &prefix, &prefix, &mut |_, _| {
        version_count += 1;
        Ok(if version_count > 1 {
            ScanControl::Stop
        } else {
            ScanControl::Continue
        })
    })?;
    Ok(version_count <= 1)
}

fn is_noncurrent(
    table: &dyn Table,
    bucket_and_key: BucketAndKey<'_>,
    found_version: Option<&FoundVersion>,
) -> Result<bool, TableError> {
    let version_id_of = |found_version: &FoundVersion| found_version.row.attributes.id;
    let newest_version = find_version(table, bucket_and_key, None)?;
    Ok(found_version.is_some_and(|found_version| {
        newest_version.is_some_and(|newest| version_id_of(&newest) != version_id_of(found_version))
    }))
}

/// Rejects the removal of a version that Object Lock protects, by retention or by a legal hold.
pub(super) fn check_object_lock(
    txn: &ObjectGroupTxn<'_>,
    attributes: &Attributes,
    bypass_governance: bool,
) -> Result<Result<(), IndexRejection>, TableError> {
    if (attributes.retention.is_none() && !attributes.legal_hold) || is_planted(Bug::NoObjectLock) {
        return Ok(Ok(()));
    }
    let can_delete = attributes.is_deletable(load_cluster_time_ms(txn.table)?, bypass_governance);
    Ok(if can_delete {
        Ok(())
    } else {
        Err(IndexRejection::Locked)
    })
}

/// Removes a version permanently. The newest remaining version becomes current, unless it is a
/// delete marker.
pub(super) fn delete_permanently(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: BucketAndKey<'_>,
    found_version: FoundVersion,
) -> Result<(), TableError> {
    let newest_id =
        find_version(txn.table, bucket_and_key, None)?.map(|newest| newest.row.attributes.id);
    let is_newest = newest_id == Some(found_version.row.attributes.id);
    remove_version_row(txn, command_id, bucket_and_key, found_version)?;
    let Some(FoundVersion { row, .. }) =
        find_version(txn.table, bucket_and_key, None)?.filter(|_| is_newest)
    else {
        return Ok(());
    };
    let row = VersionRow {
        attributes: Attributes {
            replaced_ms: 0,
            ..row.attributes
        },
        ..row
    };
    if row.attributes.is_marker {
        return put_noncurrent(txn, bucket_and_key, &row);
    }
    let [old_row_key, new_row_key] =
        [false, true].map(|is_current| row.row_key(bucket_and_key, is_current));
    usage::record_move(
        txn.table,
        bucket_and_key.0,
        [&old_row_key, &new_row_key],
        row.manifest.size,
    )?;
    remove_noncurrent(txn, bucket_and_key, row.attributes.id);
    row.put(txn.table, new_row_key)
}

/// Removes a version and queues its data to be freed, without making another version current.
fn remove_version_row(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: BucketAndKey<'_>,
    FoundVersion { row, is_current }: FoundVersion,
) -> Result<(), TableError> {
    let row_key = row.row_key(bucket_and_key, is_current);
    usage::record_change(
        txn.table,
        bucket_and_key.0,
        UsageRow::Version(&row_key),
        row.usage(),
        Usage::default(),
    )?;
    if is_current {
        txn.table.remove(
            Space::Objects,
            &keys::object(bucket_and_key.0, bucket_and_key.1.as_str()),
        );
    } else {
        remove_noncurrent(txn, bucket_and_key, row.attributes.id);
    }
    let bucket_and_str_key = (bucket_and_key.0, bucket_and_key.1.as_str());
    replication_hooks::on_version_removed(
        txn,
        bucket_and_str_key,
        row.attributes.id,
        &row.manifest,
    )?;
    queue_version_release(txn, command_id, bucket_and_key, row)
}

/// Returns the row key of the pointer row that locates a noncurrent version. Only null and imported
/// versions have one.
fn pointer_key((bucket, key): BucketAndKey<'_>, id: VersionId) -> Option<Vec<u8>> {
    match id.to_ref() {
        VersionRef::Null => Some(keys::null_version_pointer(bucket, key.as_str())),
        VersionRef::Foreign(foreign_id) => Some(keys::imported_version_pointer(
            bucket,
            key.as_str(),
            foreign_id,
        )),
        VersionRef::Id(_) => None,
    }
}

fn put_noncurrent(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    row: &VersionRow,
) -> Result<(), TableError> {
    let id = row.attributes.id;
    if let Some(pointer_key) = pointer_key(bucket_and_key, id) {
        rows::put(txn.table, Space::Objects, pointer_key, &id)?;
    }
    row.put(txn.table, row.row_key(bucket_and_key, false))
}

fn remove_noncurrent(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: BucketAndKey<'_>,
    id: VersionId,
) {
    if let Some(pointer_key) = pointer_key(bucket_and_key, id) {
        txn.table.remove(Space::Objects, &pointer_key);
    }
    txn.table.remove(
        Space::Objects,
        &keys::noncurrent_version(bucket_and_key.0, bucket_and_key.1.as_str(), id),
    );
}

/// Adds a removed version to the release queue, which frees its data once no reader needs it.
///
/// Call this at most once per command, because a second call would overwrite the first call's queue
/// entry. No command removes more than one version.
pub(super) fn queue_version_release(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    (bucket, key): BucketAndKey<'_>,
    VersionRow {
        attributes,
        manifest,
    }: VersionRow,
) -> Result<(), TableError> {
    if attributes.is_marker {
        return Ok(());
    }
    let manifest_version = manifest.version;
    let replaced_row = ReplacedVersionRow {
        replaced_at_index: txn.log_index,
        bucket,
        key: key.as_str().to_owned(),
        manifest,
    };
    rows::put(
        txn.table,
        Space::ReplacedVersions,
        keys::encode_command_id(manifest_version),
        &replaced_row,
    )?;
    queue_data_release(
        txn,
        bucket,
        command_id,
        0,
        ReleaseItem::Version(manifest_version),
    )
}

//! Metadata group splits: half of the parent group's keys move to a new child group. Keys move in
//! units of key slots, which are hash partitions of the object keys. Both groups start with all
//! rows that the parent had at the time of the split.
//!
//! The split takes effect at [`Fence::Split`](tenfour_metadata_client::api::index::Fence::Split),
//! an entry in the parent's Raft log. Every replica makes a copy of the parent's tables, and
//! applies the parent's log to the copy up to that entry. [`convert_to_child_tables`] then turns
//! the copy into the child's tables. Afterwards each group trims (removes) the rows of the other
//! group's keys.
//!
//! A stripe may hold objects of both groups. Both groups then have a row for that stripe. The
//! stripe keeps its id, which names the parent group. A shard is garbage only when neither group
//! needs it, so storage nodes ask the parent and all its descendants before they delete one.

use super::release::queue_data_release;
use super::slots::{self, KeySlotMap, LeavingKeys};
use super::usage::leaving;
use super::{ObjectGroupTxn, cache_index, chunks, malformed, replication_hooks, stripes};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, GroupHead, ReleaseItem, ReplacedVersionRow, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{IndexReply, IndexSuccess, STRIPES_MAX};
use tenfour_types::limits::KEY_SLOTS;
use tenfour_types::{Body, ConfigVersion, MetaGroupId};

/// Trimming frees an object's extents (its byte ranges in stripes) immediately if there are at most
/// this many. Larger objects are queued and freed gradually, like overwritten or deleted versions.
const INLINE_RELEASE_EXTENTS_MAX: usize = 4;

/// Progress of removing the rows whose keys belong to another group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum TrimProgress {
    /// Object version rows are trimmed up to this row key. Trimming of multipart uploads has not
    /// started.
    Versions(Vec<u8>),
    /// All versions are trimmed. Uploads are trimmed up to this row key.
    Uploads(Vec<u8>),
}

/// Records which keys will leave the parent, and starts counting their storage usage per bucket.
pub(super) fn start(
    txn: &mut ObjectGroupTxn<'_>,
    parent_id: MetaGroupId,
    child_id: MetaGroupId,
    leaving_key_slots: &[u16],
) -> Result<(), TableError> {
    if parent_id != txn.head.group_id {
        return Ok(());
    }
    let leaving_keys = LeavingKeys {
        child_id,
        key_slots: leaving_key_slots.to_vec(),
    };
    rows::put_singleton(txn.table, tag::LEAVING_KEYS, &leaving_keys)?;
    leaving::start_backfill(txn.table)
}

/// Discards the pending split and its usage counts.
pub(super) fn cancel_pending_split(
    txn: &mut ObjectGroupTxn<'_>,
    parent_id: MetaGroupId,
) -> Result<(), TableError> {
    if parent_id != txn.head.group_id {
        return Ok(());
    }
    txn.table
        .remove(Space::State, &keys::state(tag::LEAVING_KEYS));
    leaving::clear_leaving_usage(txn.table)
}

/// Applies the new assignment of key slots to groups. Commands for keys that this group no longer
/// owns are rejected from now on.
pub(super) fn apply_split(
    txn: &mut ObjectGroupTxn<'_>,
    child_id: MetaGroupId,
    slot_owners: &[MetaGroupId],
    split_version: ConfigVersion,
    always_divides_quota_shares: bool,
) -> Result<(), TableError> {
    let own_group_id = txn.head.group_id;
    let old_slot_map = KeySlotMap::load(txn.table, own_group_id)?;
    let new_slot_map = KeySlotMap::new(own_group_id, slot_owners);
    let was_owned = |slot| {
        old_slot_map
            .as_ref()
            .is_none_or(|slot_map| slot_map.owns_slot(slot))
    };
    let changed_slots: Vec<u16> = (0..KEY_SLOTS)
        .filter(|slot| was_owned(*slot) != new_slot_map.owns_slot(*slot))
        .collect();
    new_slot_map.save(txn.table);
    rows::put_singleton(txn.table, tag::LAST_SPLIT_VERSION, &split_version)?;
    txn.head.config_version = txn.head.config_version.max(split_version);
    if changed_slots.is_empty() {
        return Ok(());
    }
    let is_leaving_usage_known = LeavingKeys::load(txn.table)?.is_some_and(|leaving_keys| {
        leaving_keys.child_id == child_id && leaving_keys.key_slots == changed_slots
    }) && super::usage::is_usage_backfill_complete(txn.table)?
        && leaving::is_backfill_complete(txn.table)?;
    if is_leaving_usage_known {
        leaving::split_usage(txn.table)?;
    } else {
        leaving::restart_usage_backfill(txn.table)?;
        if always_divides_quota_shares {
            // All usage counts are zero now, so the parent and the child each get half of the
            // parent's share of every bucket quota.
            leaving::split_usage(txn.table)?;
        }
    }
    txn.table
        .remove(Space::State, &keys::state(tag::LEAVING_KEYS));
    rows::put_singleton(
        txn.table,
        tag::TRIM_PROGRESS,
        &TrimProgress::Versions(Vec::new()),
    )?;
    rows::put(
        txn.table,
        Space::State,
        keys::split_at(child_id),
        &txn.log_index,
    )
}

/// Turns a copy of the parent's tables, as of the split, into the child's tables. Idempotent. Every
/// replica does this locally, with the same result.
pub fn convert_to_child_tables(
    table: &mut dyn TableMut,
    child_id: MetaGroupId,
) -> Result<(), TableError> {
    let head = GroupHead::load(table)?;
    if head.group_id == child_id {
        return Ok(());
    }
    let mut ancestor_group_ids = slots::load_ancestor_group_ids(table)?;
    ancestor_group_ids.push(head.group_id);
    rows::put_singleton(table, tag::ANCESTOR_GROUPS, &ancestor_group_ids)?;
    GroupHead {
        group_id: child_id,
        ..head
    }
    .save(table)?;
    leaving::adopt_child_usage(table)?;
    // Drop the child's copy of the pending event notifications, because the parent delivers them.
    super::events::clear_pending_events(table)
}

/// Returns the log index at which `child_id` was split from this group, or `None` if there was no
/// such split.
pub fn split_log_index(
    table: &dyn Table,
    child_id: MetaGroupId,
) -> Result<Option<u64>, TableError> {
    rows::get(table, Space::State, &keys::split_at(child_id))
}

/// Whether these tables may hold rows of stripes created in the group `origin_group_id`.
pub fn may_hold_stripes_of(
    table: &dyn Table,
    origin_group_id: MetaGroupId,
) -> Result<bool, TableError> {
    slots::may_hold_stripes_of(table, GroupHead::load(table)?.group_id, origin_group_id)
}

/// Returns the group that these tables belong to.
pub fn load_group_id(table: &dyn Table) -> Result<MetaGroupId, TableError> {
    Ok(GroupHead::load(table)?.group_id)
}

/// Whether the usage of the keys that will leave for `child_id` has been fully counted.
pub fn is_leaving_usage_counted(
    table: &dyn Table,
    child_id: MetaGroupId,
) -> Result<bool, TableError> {
    let is_for_child =
        LeavingKeys::load(table)?.is_some_and(|leaving_keys| leaving_keys.child_id == child_id);
    Ok(is_for_child && leaving::is_backfill_complete(table)?)
}

/// Whether the group has applied the split at config version `split_version` and removed all rows
/// that it no longer owns.
pub fn is_trimmed(table: &dyn Table, split_version: ConfigVersion) -> Result<bool, TableError> {
    Ok(slots::last_split_version(table)? >= split_version
        && table
            .get(Space::State, &keys::state(tag::TRIM_PROGRESS))?
            .is_none())
}

/// Removes the next batch of rows whose keys belong to another group. The rows are no longer
/// needed, because reads of these keys now go to their new group.
pub(super) fn trim_next_batch(
    txn: &mut ObjectGroupTxn<'_>,
    limit: u32,
) -> Result<IndexReply, TableError> {
    let limit = (limit as usize).clamp(1, STRIPES_MAX);
    let progress: Option<TrimProgress> = rows::get_singleton(txn.table, tag::TRIM_PROGRESS)?;
    let owned_key_slots = slots::ownership_filter(txn.table)?;
    let (Some(progress), Some(owned_key_slots)) = (progress, owned_key_slots) else {
        return Ok(Ok(IndexSuccess::Done));
    };
    let next_progress = match progress {
        TrimProgress::Versions(start_after) => {
            trim_versions(txn, &owned_key_slots, &start_after, limit)?
        }
        TrimProgress::Uploads(start_after) => {
            trim_uploads(txn, &owned_key_slots, &start_after, limit)?
        }
    };
    match next_progress {
        Some(next_progress) => rows::put_singleton(txn.table, tag::TRIM_PROGRESS, &next_progress)?,
        None => {
            txn.table
                .remove(Space::State, &keys::state(tag::TRIM_PROGRESS));
            leaving::clear_leaving_usage(txn.table)?;
        }
    }
    Ok(Ok(IndexSuccess::Done))
}

type KeyValuePair = (Vec<u8>, Vec<u8>);

/// Scans up to `limit` rows after `start_after`. Returns the rows that the group no longer owns
/// and, if more rows remain, the last key scanned.
fn scan_unowned_rows(
    table: &dyn Table,
    space: Space,
    (prefix, start_after): (&[u8], &[u8]),
    limit: usize,
    is_owned: impl Fn(&[u8]) -> bool,
) -> Result<(Vec<KeyValuePair>, Option<Vec<u8>>), TableError> {
    let start_key = if start_after.is_empty() {
        prefix.to_vec()
    } else {
        [start_after, &[0]].concat()
    };
    let mut unowned_rows = Vec::new();
    let mut last_key = None;
    let mut scanned_count = 0;
    let mut has_more = false;
    rows::scan_prefix(table, space, prefix, &start_key, &mut |key, value| {
        has_more = scanned_count == limit;
        if has_more {
            return Ok(ScanControl::Stop);
        }
        (scanned_count, last_key) = (scanned_count + 1, Some(key.to_vec()));
        if !is_owned(key) {
            unowned_rows.push((key.to_vec(), value.to_vec()));
        }
        Ok(ScanControl::Continue)
    })?;
    Ok((unowned_rows, last_key.filter(|_| has_more)))
}

fn trim_versions(
    txn: &mut ObjectGroupTxn<'_>,
    owned_key_slots: &KeySlotMap,
    start_after: &[u8],
    limit: usize,
) -> Result<Option<TrimProgress>, TableError> {
    let (unowned_rows, last_key) = scan_unowned_rows(
        txn.table,
        Space::Objects,
        (&[], start_after),
        limit,
        |key| owned_key_slots.owns_object_row(key),
    )?;
    for (row_key, value) in unowned_rows {
        txn.table.remove(Space::Objects, &row_key);
        // Rows that are not versions have no data to free. They are pointers to a key's null
        // version, or tombstones of a bucket import.
        let Some((bucket, key)) = keys::parse_version(&row_key) else {
            continue;
        };
        let VersionRow {
            attributes,
            manifest,
        } = VersionRow::decode(&value)?;
        replication_hooks::on_version_removed(txn, (bucket, &key), attributes.id, &manifest)?;
        if bucket.is_cache() {
            cache_index::remove(txn.table, bucket, manifest.modified_ms, &key);
        }
        if attributes.is_marker {
            continue;
        }
        if let Body::Extents(extents) = &manifest.body
            && extents.len() <= INLINE_RELEASE_EXTENTS_MAX
        {
            for extent in extents {
                stripes::release_extent(txn.table, extent)?;
            }
            chunks::free_state(txn.table, &manifest)?;
            continue;
        }
        let manifest_version = manifest.version;
        let replaced_row = ReplacedVersionRow {
            replaced_at_index: txn.log_index,
            bucket,
            key,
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
            manifest_version,
            0,
            ReleaseItem::Version(manifest_version),
        )?;
    }
    Ok(Some(last_key.map_or(
        TrimProgress::Uploads(Vec::new()),
        TrimProgress::Versions,
    )))
}

fn trim_uploads(
    txn: &mut ObjectGroupTxn<'_>,
    owned_key_slots: &KeySlotMap,
    start_after: &[u8],
    limit: usize,
) -> Result<Option<TrimProgress>, TableError> {
    let prefix_and_start_after = (&[upload_tag::OPEN][..], start_after);
    let (unowned_rows, last_key) = scan_unowned_rows(
        txn.table,
        Space::Uploads,
        prefix_and_start_after,
        limit,
        |key| owned_key_slots.owns_upload_row(key),
    )?;
    for (row_key, _) in unowned_rows {
        txn.table.remove(Space::Uploads, &row_key);
        if let Some((_, upload_id)) = keys::parse_upload(&row_key)
            && let Some(bucket) = keys::bucket_of_upload(&row_key)
        {
            queue_data_release(txn, bucket, upload_id.0, 0, ReleaseItem::Upload(upload_id))?;
        }
    }
    Ok(last_key.map(TrimProgress::Uploads))
}

/// Rejects an assignment of key slots to groups that does not have exactly `KEY_SLOTS` entries.
pub(super) fn check_key_slot_count(
    slot_owners: &[MetaGroupId],
) -> Result<(), tenfour_metadata_client::api::index::IndexRejection> {
    if slot_owners.len() == usize::from(KEY_SLOTS) {
        Ok(())
    } else {
        Err(malformed(
            "the assignment of key slots to metadata groups has the wrong length",
        ))
    }
}

//! Group splits: half of a group's keys move to a new group, and both groups start with all rows
//! that the parent had at that point.
//!
//! The split takes effect at the fence
//! [`Fence::Split`](tenfour_metadata_client::api::index::Fence::Split), an entry in the parent's
//! log. Every replica keeps a copy of the parent's tables that applies the same entries up to that
//! fence, and [`split_off`] turns the copy into the child's tables. Afterwards each group removes
//! the rows of the other group's keys.
//!
//! **Stripes** may hold objects of both groups. Both then have a row for the stripe, under its
//! original id, which names the parent. A shard is garbage only when neither group needs it, so
//! stripe state queries go to the parent and all its descendants.

use super::release::queue_release;
use super::slots::{self, LeavingKeys, SlotMap};
use super::usage::leaving;
use super::{IndexTxn, malformed, stripes};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, GroupHead, ReleaseItem, ReplacedRow, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{IndexDone, IndexReply, STRIPES_MAX};
use tenfour_types::limits::KEY_SLOTS;
use tenfour_types::{Body, ConfigVersion, MetaGroupId};

/// Objects with at most this many extents are freed immediately. Larger ones go through the release
/// queue, like replaced versions.
const INLINE_RELEASE_EXTENTS_MAX: usize = 4;

/// Progress of removing the rows whose keys belong to another group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum TrimProgress {
    /// Versions are trimmed up to this row key; uploads are not started.
    Versions(Vec<u8>),
    /// All versions are trimmed, and uploads up to this row key.
    Uploads(Vec<u8>),
}

/// Records which keys will leave the parent, and starts counting their usage per bucket.
pub(super) fn start(
    group: &mut IndexTxn<'_>,
    parent: MetaGroupId,
    child: MetaGroupId,
    slots: &[u16],
) -> Result<(), TableError> {
    if parent != group.head.group {
        return Ok(());
    }
    let leaving_keys = LeavingKeys {
        child,
        slots: slots.to_vec(),
    };
    rows::put(
        group.table,
        Space::State,
        keys::state(tag::LEAVING_KEYS),
        &leaving_keys,
    )?;
    leaving::start(group.table)
}

/// Discards the pending split and its usage counts.
pub(super) fn cancel(group: &mut IndexTxn<'_>, parent: MetaGroupId) -> Result<(), TableError> {
    if parent != group.head.group {
        return Ok(());
    }
    group
        .table
        .remove(Space::State, &keys::state(tag::LEAVING_KEYS));
    leaving::clear(group.table)
}

/// Applies the new slot assignment. Commands for keys that this group no longer owns are rejected
/// from now on.
pub(super) fn apply_split(
    group: &mut IndexTxn<'_>,
    child: MetaGroupId,
    assignment: &[MetaGroupId],
    split_version: ConfigVersion,
) -> Result<(), TableError> {
    let this_group = group.head.group;
    let (old_slots, new_slots) = (
        SlotMap::load(group.table, this_group)?,
        SlotMap::new(this_group, assignment),
    );
    let was_owned = |slot| {
        old_slots
            .as_ref()
            .is_none_or(|old_slots| old_slots.owns(slot))
    };
    let changed_slots: Vec<u16> = (0..KEY_SLOTS)
        .filter(|slot| was_owned(*slot) != new_slots.owns(*slot))
        .collect();
    new_slots.save(group.table);
    rows::put(
        group.table,
        Space::State,
        keys::state(tag::GROUPING_VERSION),
        &split_version,
    )?;
    group.head.config = group.head.config.max(split_version);
    if changed_slots.is_empty() {
        return Ok(());
    }
    let matches_announced_split = LeavingKeys::load(group.table)?.is_some_and(|leaving_keys| {
        leaving_keys.child == child && leaving_keys.slots == changed_slots
    }) && super::usage::is_usage_counted(group.table)?
        && leaving::is_counted(group.table)?;
    if matches_announced_split {
        leaving::split_usage(group.table)?;
    } else {
        leaving::recount(group.table)?;
    }
    group
        .table
        .remove(Space::State, &keys::state(tag::LEAVING_KEYS));
    rows::put(
        group.table,
        Space::State,
        keys::state(tag::TRIM),
        &TrimProgress::Versions(Vec::new()),
    )?;
    rows::put(
        group.table,
        Space::State,
        keys::split_at(child),
        &group.log_index,
    )
}

/// Turns a copy of the parent's tables, as of the split, into the child's tables. Idempotent. Every
/// replica does this locally, with the same result.
pub fn split_off(table: &mut dyn TableMut, child: MetaGroupId) -> Result<(), TableError> {
    let head = GroupHead::load(table)?;
    if head.group == child {
        return Ok(());
    }
    let mut ancestors = slots::ancestors(table)?;
    ancestors.push(head.group);
    rows::put(table, Space::State, keys::state(tag::ANCESTORS), &ancestors)?;
    GroupHead {
        group: child,
        ..head
    }
    .save(table)?;
    leaving::adopt_child_usage(table)?;
    // The parent delivers the pending events.
    super::events::clear(table)
}

/// Returns the log index at which `child` was split from this group, if it was.
pub fn split_log_index(table: &dyn Table, child: MetaGroupId) -> Result<Option<u64>, TableError> {
    rows::get(table, Space::State, &keys::split_at(child))
}

/// Whether stripes created in `origin` may have rows in these tables.
pub fn may_hold_stripes_of(table: &dyn Table, origin: MetaGroupId) -> Result<bool, TableError> {
    slots::may_hold_stripes_of(table, GroupHead::load(table)?.group, origin)
}

/// Returns the group that these tables belong to.
pub fn group_of_tables(table: &dyn Table) -> Result<MetaGroupId, TableError> {
    Ok(GroupHead::load(table)?.group)
}

/// Whether the usage of the keys leaving for `child` is fully counted.
pub fn is_leaving_counted(table: &dyn Table, child: MetaGroupId) -> Result<bool, TableError> {
    let is_for_child =
        LeavingKeys::load(table)?.is_some_and(|leaving_keys| leaving_keys.child == child);
    Ok(is_for_child && leaving::is_counted(table)?)
}

/// Whether the group has applied the split at config version `split_version` and removed all rows
/// that it no longer owns.
pub fn is_trimmed(table: &dyn Table, split_version: ConfigVersion) -> Result<bool, TableError> {
    Ok(slots::grouping_version(table)? >= split_version
        && table.get(Space::State, &keys::state(tag::TRIM))?.is_none())
}

/// Removes the next batch of rows whose keys belong to another group. Reads of these keys now go to
/// that group.
pub(super) fn trim(group: &mut IndexTxn<'_>, limit: u32) -> Result<IndexReply, TableError> {
    let limit = (limit as usize).clamp(1, STRIPES_MAX);
    let progress: Option<TrimProgress> =
        rows::get(group.table, Space::State, &keys::state(tag::TRIM))?;
    let owned_slots = slots::ownership_filter(group.table)?;
    let (Some(progress), Some(owned_slots)) = (progress, owned_slots) else {
        return Ok(Ok(IndexDone::Done));
    };
    let next_progress = match progress {
        TrimProgress::Versions(up_to) => trim_versions(group, &owned_slots, &up_to, limit)?,
        TrimProgress::Uploads(up_to) => trim_uploads(group, &owned_slots, &up_to, limit)?,
    };
    match next_progress {
        Some(next_progress) => rows::put(
            group.table,
            Space::State,
            keys::state(tag::TRIM),
            &next_progress,
        )?,
        None => {
            group.table.remove(Space::State, &keys::state(tag::TRIM));
            leaving::clear(group.table)?;
        }
    }
    Ok(Ok(IndexDone::Done))
}

type Row = (Vec<u8>, Vec<u8>);

/// Scans up to `limit` rows after `up_to`. Returns those that the group no longer owns, and the
/// last key scanned if more rows remain.
fn scan_unowned_rows(
    table: &dyn Table,
    space: Space,
    (prefix, up_to): (&[u8], &[u8]),
    limit: usize,
    is_owned: impl Fn(&[u8]) -> bool,
) -> Result<(Vec<Row>, Option<Vec<u8>>), TableError> {
    let start = if up_to.is_empty() {
        prefix.to_vec()
    } else {
        [up_to, &[0]].concat()
    };
    let (mut unowned_rows, mut last_key, mut count, mut has_more) = (Vec::new(), None, 0, false);
    rows::scan_prefix(table, space, prefix, &start, &mut |key, value| {
        has_more = count == limit;
        if has_more {
            return Ok(ScanControl::Stop);
        }
        (count, last_key) = (count + 1, Some(key.to_vec()));
        if !is_owned(key) {
            unowned_rows.push((key.to_vec(), value.to_vec()));
        }
        Ok(ScanControl::Continue)
    })?;
    Ok((unowned_rows, last_key.filter(|_| has_more)))
}

fn trim_versions(
    group: &mut IndexTxn<'_>,
    owned_slots: &SlotMap,
    up_to: &[u8],
    limit: usize,
) -> Result<Option<TrimProgress>, TableError> {
    let (unowned_rows, last_key) =
        scan_unowned_rows(group.table, Space::Objects, (&[], up_to), limit, |key| {
            owned_slots.owns_row(key)
        })?;
    for (row_key, value) in unowned_rows {
        group.table.remove(Space::Objects, &row_key);
        // Skip the rows that only point to a key's null version.
        let Some((bucket, key)) = keys::parse_version(&row_key) else {
            continue;
        };
        let VersionRow {
            attributes,
            manifest,
        } = VersionRow::decode(&value)?;
        if attributes.is_marker {
            continue;
        }
        if let Body::Extents(extents) = &manifest.body
            && extents.len() <= INLINE_RELEASE_EXTENTS_MAX
        {
            for extent in extents {
                stripes::release_extent(group.table, extent)?;
            }
            continue;
        }
        let version = manifest.version;
        let replaced_row = ReplacedRow {
            replaced_at_index: group.log_index,
            bucket,
            key,
            manifest,
        };
        rows::put(
            group.table,
            Space::Past,
            keys::command(version),
            &replaced_row,
        )?;
        queue_release(group, version, 0, ReleaseItem::Version(version))?;
    }
    Ok(Some(last_key.map_or(
        TrimProgress::Uploads(Vec::new()),
        TrimProgress::Versions,
    )))
}

fn trim_uploads(
    group: &mut IndexTxn<'_>,
    owned_slots: &SlotMap,
    up_to: &[u8],
    limit: usize,
) -> Result<Option<TrimProgress>, TableError> {
    let prefix_and_cursor = (&[upload_tag::OPEN][..], up_to);
    let (unowned_rows, last_key) = scan_unowned_rows(
        group.table,
        Space::Uploads,
        prefix_and_cursor,
        limit,
        |key| owned_slots.owns_upload(key),
    )?;
    for (row_key, _) in unowned_rows {
        group.table.remove(Space::Uploads, &row_key);
        if let Some((_, upload)) = keys::parse_upload(&row_key) {
            queue_release(group, upload.0, 0, ReleaseItem::Upload(upload))?;
        }
    }
    Ok(last_key.map(TrimProgress::Uploads))
}

/// Rejects a slot assignment of the wrong length.
pub(super) fn check_slots(
    slots: &[MetaGroupId],
) -> Result<(), tenfour_metadata_client::api::index::IndexRejection> {
    if slots.len() == usize::from(KEY_SLOTS) {
        Ok(())
    } else {
        Err(malformed("the fence has the wrong number of key slots"))
    }
}

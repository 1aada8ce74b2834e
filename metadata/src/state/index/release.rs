//! Deferred release. Data replaced at a log index stays readable until all gateways have finished
//! the reads they started before that index. Then its parts and stripe bytes are freed.
//!
//! The work per command is bounded, and later commands continue it. Each command that queues an
//! item also frees slightly more than one item's worth of rows, so the queue cannot grow without
//! bound between watermarks.

use super::{IndexTxn, stripes};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, GroupHead, ReleaseItem, ReleaseQueueRow, ReplacedRow};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::PendingRelease;
use tenfour_types::{Body, CommandId, Extent, LeaseId, UploadId};

/// Rows freed per fence or watermark. May be exceeded by one large part.
const ROWS_PER_WATERMARK: usize = 256;
/// Rows freed by each command that queues a release.
const ROWS_PER_COMMAND: usize = 4;

/// Queues an item for release. `ordinal` distinguishes several items of one command.
pub(super) fn queue_release(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    ordinal: u8,
    item: ReleaseItem,
) -> Result<(), TableError> {
    let key = keys::released(group.log_index, id, ordinal);
    rows::put(
        group.table,
        Space::Released,
        key,
        &ReleaseQueueRow {
            item,
            freed_count: 0,
        },
    )?;
    free_releasable(group, ROWS_PER_COMMAND)
}

/// Recomputes the release floor (the log index up to which replaced data may be freed) after a
/// watermark or the end of a lease, and frees a batch of rows.
pub(super) fn advance_floor(group: &mut IndexTxn<'_>) -> Result<(), TableError> {
    let leases = rows::leases(group.table)?;
    let live_leases = leases
        .values()
        .filter(|lease| lease.ended_by_fence.is_none());
    // With no live lease there are no readers, so everything so far can be freed.
    let floor = live_leases
        .map(|lease| lease.watermark.reads_below)
        .min()
        .unwrap_or(group.log_index);
    if floor > group.head.release_floor {
        group.head.release_floor = floor;
        group.head.save(group.table)?;
    }
    free_releasable(group, ROWS_PER_WATERMARK)
}

fn free_releasable(group: &mut IndexTxn<'_>, mut budget: usize) -> Result<(), TableError> {
    let initial_freed_below = group.head.freed_below;
    if group.head.release_floor < initial_freed_below {
        return Ok(());
    }
    while budget > 0 {
        let Some((key, log_index, row)) = next_releasable(group)? else {
            break;
        };
        group.head.freed_below = log_index;
        match free_item(group, row, &mut budget)? {
            None => group.table.remove(Space::Released, &key),
            Some(remainder) => {
                rows::put(group.table, Space::Released, key, &remainder)?;
                break;
            }
        }
    }
    if group.head.freed_below != initial_freed_below {
        group.head.save(group.table)?;
    }
    Ok(())
}

/// Returns the oldest queued item, if it is at or below the floor.
fn next_releasable(
    group: &IndexTxn<'_>,
) -> Result<Option<(Vec<u8>, u64, ReleaseQueueRow)>, TableError> {
    let mut next_item = None;
    let start = group.head.freed_below.to_be_bytes();
    group
        .table
        .scan(Space::Released, &start, &mut |key, value| {
            let log_index = keys::released_index(key)
                .ok_or_else(|| TableError::Corrupt("invalid key of a released row".into()))?;
            if log_index <= group.head.release_floor {
                next_item = Some((key.to_vec(), log_index, rows::decode(value)?));
            }
            Ok(ScanControl::Stop)
        })?;
    Ok(next_item)
}

/// Returns the oldest item that is still queued for release.
pub(super) fn oldest_pending(table: &dyn Table) -> Result<Option<PendingRelease>, TableError> {
    let (head, mut oldest_index) = (GroupHead::load(table)?, None);
    table.scan(
        Space::Released,
        &head.freed_below.to_be_bytes(),
        &mut |key, _| {
            oldest_index = keys::released_index(key);
            Ok(ScanControl::Stop)
        },
    )?;
    Ok(oldest_index.map(|index| PendingRelease {
        replaced_at_index: index,
        is_releasable: index <= head.release_floor,
    }))
}

/// Frees as much of the item as the budget allows, and returns the remainder, if any.
fn free_item(
    group: &mut IndexTxn<'_>,
    row: ReleaseQueueRow,
    budget: &mut usize,
) -> Result<Option<ReleaseQueueRow>, TableError> {
    let ReleaseQueueRow {
        item,
        freed_count: items_freed,
    } = row;
    let progress = match &item {
        ReleaseItem::Version(version) => free_version(group, *version, items_freed, budget)?,
        ReleaseItem::Extents(extents) => free_extents(group, extents, items_freed, budget)?,
        ReleaseItem::Parts { upload, numbers } => {
            free_parts(group, *upload, numbers, items_freed, budget)?
        }
        ReleaseItem::Upload(upload) => free_upload(group, *upload, budget)?,
        ReleaseItem::Lease(lease) => free_lease(group, *lease, budget)?,
        ReleaseItem::Moves(epoch) => free_rows(
            group,
            Space::State,
            &keys::moves(*epoch, None, None),
            budget,
        )?,
    };
    Ok(progress.map(|items_freed| ReleaseQueueRow {
        item,
        freed_count: items_freed,
    }))
}

fn free_version(
    group: &mut IndexTxn<'_>,
    version: CommandId,
    items_freed: u32,
    budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let key = keys::command(version);
    let Some(ReplacedRow {
        bucket,
        key: object_key,
        manifest,
        ..
    }) = rows::get(group.table, Space::Past, &key)?
    else {
        return Ok(None);
    };
    let progress = match &manifest.body {
        Body::Extents(extents) => free_extents(group, extents, items_freed, budget)?,
        Body::Parts { upload, parts } => {
            let numbers: Vec<u32> = parts.iter().map(|part| part.number).collect();
            let progress = free_parts(group, *upload, &numbers, items_freed, budget)?;
            if progress.is_none() {
                let completed_key =
                    keys::upload(upload_tag::COMPLETED, bucket, &object_key, *upload);
                group.table.remove(Space::Uploads, &completed_key);
            }
            progress
        }
    };
    if progress.is_none() {
        group.table.remove(Space::Past, &key);
        *budget = budget.saturating_sub(1);
    }
    Ok(progress)
}

fn free_extents(
    group: &mut IndexTxn<'_>,
    extents: &[Extent],
    items_freed: u32,
    budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    for (position, extent) in extents.iter().enumerate().skip(items_freed as usize) {
        if *budget == 0 {
            return Ok(Some(position as u32));
        }
        stripes::release_extent(group.table, extent)?;
        *budget -= 1;
    }
    Ok(None)
}

fn free_parts(
    group: &mut IndexTxn<'_>,
    upload: UploadId,
    numbers: &[u32],
    items_freed: u32,
    budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    for (position, &number) in numbers.iter().enumerate().skip(items_freed as usize) {
        if *budget == 0 {
            return Ok(Some(position as u32));
        }
        free_part(group, &keys::part(upload, number), budget)?;
    }
    Ok(None)
}

fn free_upload(
    group: &mut IndexTxn<'_>,
    upload: UploadId,
    budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let part_keys = first_keys(group, Space::Parts, &keys::command(upload.0), *budget)?;
    for key in part_keys {
        if *budget == 0 {
            return Ok(Some(0));
        }
        free_part(group, &key, budget)?;
    }
    Ok(if *budget == 0 { Some(0) } else { None })
}

/// Frees a part in one step: it has at most a few hundred extents.
fn free_part(group: &mut IndexTxn<'_>, key: &[u8], budget: &mut usize) -> Result<(), TableError> {
    let part: Option<tenfour_metadata_client::api::index::Part> =
        rows::get(group.table, Space::Parts, key)?;
    for extent in part.iter().flat_map(|part| &part.extents) {
        stripes::release_extent(group.table, extent)?;
    }
    *budget = budget.saturating_sub(1 + part.map_or(0, |part| part.extents.len()));
    group.table.remove(Space::Parts, key);
    Ok(())
}

fn free_lease(
    group: &mut IndexTxn<'_>,
    lease: LeaseId,
    budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let progress = free_rows(group, Space::Replies, &lease.0.to_be_bytes(), budget)?;
    if progress.is_none() {
        group
            .table
            .remove(Space::State, &keys::state_number(tag::LEASE, lease.0));
    }
    Ok(progress)
}

/// Removes the rows whose keys begin with `prefix`.
fn free_rows(
    group: &mut IndexTxn<'_>,
    space: Space,
    prefix: &[u8],
    budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let keys = first_keys(group, space, prefix, *budget)?;
    for key in &keys {
        group.table.remove(space, key);
    }
    *budget -= keys.len();
    Ok(if *budget == 0 { Some(0) } else { None })
}

fn first_keys(
    group: &IndexTxn<'_>,
    space: Space,
    prefix: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, TableError> {
    let mut row_keys = Vec::new();
    rows::scan_prefix(group.table, space, prefix, prefix, &mut |key, _| {
        if row_keys.len() == limit {
            return Ok(ScanControl::Stop);
        }
        row_keys.push(key.to_vec());
        Ok(ScanControl::Continue)
    })?;
    Ok(row_keys)
}

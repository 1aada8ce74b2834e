//! Deferred release. Data replaced at a log index stays readable until all gateways have finished
//! the reads they started before that index. Then its parts and stripe bytes are freed.
//!
//! The work per command is bounded, and later commands continue it. Each command that queues an
//! item also frees slightly more than one item's worth of rows, so the queue cannot grow without
//! bound between watermarks.

use super::{IndexTxn, stripes};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, GroupHead, Released, ReleasedRow, ReplacedRow};
use crate::table::{Scan, Space, Table, TableError};
use tenfour_metadata_client::api::index::PendingRelease;
use tenfour_types::{Body, CommandId, Extent, LeaseId, UploadId};

/// Rows freed per fence or watermark. May be exceeded by one large part.
const ROWS_PER_ROUND: usize = 256;
/// Rows freed by each command that queues a release.
const ROWS_PER_COMMAND: usize = 4;

/// Queues an item for release. `ordinal` distinguishes several items of one command.
pub(super) fn release(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    ordinal: u8,
    item: Released,
) -> Result<(), TableError> {
    let key = keys::released(group.at_index, id, ordinal);
    rows::put(
        group.table,
        Space::Released,
        key,
        &ReleasedRow {
            item,
            freed_count: 0,
        },
    )?;
    drain(group, ROWS_PER_COMMAND)
}

/// Recomputes the release floor (the log index up to which replaced data may be freed) after a
/// watermark or the end of a lease, and frees a batch of rows.
pub(super) fn advance(group: &mut IndexTxn<'_>) -> Result<(), TableError> {
    let leases = rows::leases(group.table)?;
    let live = leases
        .values()
        .filter(|lease| lease.ended_by_fence.is_none());
    // With no live lease there are no readers, so everything so far can be freed.
    let floor = live
        .map(|lease| lease.watermark.reads_below)
        .min()
        .unwrap_or(group.at_index);
    if floor > group.head.floor {
        group.head.floor = floor;
        group.head.save(group.table)?;
    }
    drain(group, ROWS_PER_ROUND)
}

fn drain(group: &mut IndexTxn<'_>, mut budget: usize) -> Result<(), TableError> {
    let initial_released_from = group.head.released_from;
    if group.head.floor < initial_released_from {
        return Ok(());
    }
    while budget > 0 {
        let Some((key, index, row)) = next_releasable(group)? else {
            break;
        };
        group.head.released_from = index;
        match free(group, row, &mut budget)? {
            None => group.table.remove(Space::Released, &key),
            Some(remainder) => {
                rows::put(group.table, Space::Released, key, &remainder)?;
                break;
            }
        }
    }
    if group.head.released_from != initial_released_from {
        group.head.save(group.table)?;
    }
    Ok(())
}

/// Returns the oldest queued item, if it is at or below the floor.
fn next_releasable(
    group: &IndexTxn<'_>,
) -> Result<Option<(Vec<u8>, u64, ReleasedRow)>, TableError> {
    let mut next_item = None;
    let start = group.head.released_from.to_be_bytes();
    group
        .table
        .scan(Space::Released, &start, &mut |key, value| {
            let index = keys::released_index(key)
                .ok_or_else(|| TableError::Corrupt("invalid key of a released row".into()))?;
            if index <= group.head.floor {
                next_item = Some((key.to_vec(), index, rows::decode(value)?));
            }
            Ok(Scan::Stop)
        })?;
    Ok(next_item)
}

/// Returns the oldest item that is still queued for release.
pub(super) fn oldest_pending(table: &dyn Table) -> Result<Option<PendingRelease>, TableError> {
    let (head, mut since) = (GroupHead::load(table)?, None);
    table.scan(
        Space::Released,
        &head.released_from.to_be_bytes(),
        &mut |key, _| {
            since = keys::released_index(key);
            Ok(Scan::Stop)
        },
    )?;
    Ok(since.map(|since| PendingRelease {
        replaced_at_index: since,
        is_releasable: since <= head.floor,
    }))
}

/// Frees as much of the item as the budget allows, and returns the remainder, if any.
fn free(
    group: &mut IndexTxn<'_>,
    row: ReleasedRow,
    budget: &mut usize,
) -> Result<Option<ReleasedRow>, TableError> {
    let ReleasedRow {
        item,
        freed_count: done,
    } = row;
    let progress = match &item {
        Released::Version(version) => free_version(group, *version, done, budget)?,
        Released::Extents(extents) => free_extents(group, extents, done, budget)?,
        Released::Parts { upload, numbers } => free_parts(group, *upload, numbers, done, budget)?,
        Released::Upload(upload) => free_upload(group, *upload, budget)?,
        Released::Lease(lease) => free_lease(group, *lease, budget)?,
        Released::Moves(epoch) => free_rows(
            group,
            Space::State,
            &keys::moves(*epoch, None, None),
            budget,
        )?,
    };
    Ok(progress.map(|done| ReleasedRow {
        item,
        freed_count: done,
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
                let completed = keys::upload(upload_tag::COMPLETED, bucket, &object_key, *upload);
                group.table.remove(Space::Uploads, &completed);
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
    let parts = first_keys(group, Space::Parts, &keys::command(upload.0), *budget)?;
    for key in parts {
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
    let mut keys_found = Vec::new();
    rows::scan_prefix(group.table, space, prefix, prefix, &mut |key, _| {
        if keys_found.len() == limit {
            return Ok(Scan::Stop);
        }
        keys_found.push(key.to_vec());
        Ok(Scan::Continue)
    })?;
    Ok(keys_found)
}

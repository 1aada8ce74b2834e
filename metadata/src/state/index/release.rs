//! Deferred release of overwritten and deleted (*replaced*) data. Data that was replaced at some
//! log index stays readable until all gateways have finished the reads that they started before
//! that index. Until then it waits as an *item* in the release queue. Its part rows and its space
//! in stripes are then freed.
//!
//! Each gateway reports the progress of its reads in watermark commands.
//!
//! Each command frees a bounded number of rows, and later commands continue the work. A command
//! that queues an item also frees a few rows of older items. It may free slightly more rows than a
//! typical item has, so the queue cannot grow without bound between watermark commands.

use super::cache_release::{CacheReleaseHead, record_freed_stripes};
use super::release_queue::ReleaseQueue;
use super::{ObjectGroupTxn, chunks, dates, pins, stripes};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, GroupHead, ReleaseItem, ReleaseQueueRow, ReplacedVersionRow};
use crate::table::{Space, Table, TableError};
use std::ops::RangeInclusive;
use tenfour_metadata_client::api::index::PendingRelease;
use tenfour_types::{Body, BucketId, CommandId, Extent, LeaseId, UploadId};

/// Maximum number of rows freed by each watermark command or fence. A fence is a change propagated
/// from the cluster configuration group. The limit may be exceeded, because a part of a multipart
/// upload is always freed as a whole.
const ROWS_FREED_PER_WATERMARK: usize = 256;
/// Maximum number of rows freed each time a command queues an item for release.
const ROWS_FREED_PER_QUEUED_ITEM: usize = 4;
/// The same for cache buckets, whose objects typically have several stripes.
const ROWS_FREED_PER_CACHED_ITEM: usize = 16;

/// Queues an item for release, and frees a few rows of items that are already releasable.
/// `item_number` distinguishes several items that one command queues.
pub(super) fn queue_release(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    item_number: u8,
    item: ReleaseItem,
) -> Result<(), TableError> {
    ReleaseQueue::Ordinary.push(txn, command_id, item_number, item)?;
    free_ordinary_items(txn, ROWS_FREED_PER_QUEUED_ITEM)
}

/// Like [`queue_release`], for data of `bucket`.
pub(super) fn queue_data_release(
    txn: &mut ObjectGroupTxn<'_>,
    bucket: BucketId,
    command_id: CommandId,
    item_number: u8,
    item: ReleaseItem,
) -> Result<(), TableError> {
    if !bucket.is_cache() {
        return queue_release(txn, command_id, item_number, item);
    }
    ReleaseQueue::Cache.push(txn, command_id, item_number, item)?;
    free_cached_items(txn, ROWS_FREED_PER_CACHED_ITEM)
}

/// Recomputes the release floors, and frees a batch of rows. A release floor is the log index up
/// to which replaced data may be freed. Called after every fence and watermark command.
pub(super) fn advance_release_floor(txn: &mut ObjectGroupTxn<'_>) -> Result<(), TableError> {
    let lease_rows = rows::load_lease_rows(txn.table)?;
    let log_index = txn.log_index;
    // With no live lease, no gateway is reading, so everything queued so far can be freed.
    let reads_below = |ignored_lease: Option<LeaseId>| {
        lease_rows
            .iter()
            .filter(|(id, row)| row.ended_by_fence.is_none() && Some(**id) != ignored_lease)
            .map(|(_, row)| row.watermark.reads_below)
            .min()
            .unwrap_or(log_index)
    };
    let release_floor = reads_below(None);
    if release_floor > txn.head.release_floor {
        txn.head.release_floor = release_floor;
        txn.head.save(txn.table)?;
    }
    if CacheReleaseHead::load(txn.table)?.is_some() {
        let now_ms = dates::load_cluster_time_ms(txn.table)?;
        CacheReleaseHead::update(txn.table, |head| {
            head.advance_floor(reads_below(head.backup_lease), now_ms, log_index);
        })?;
        free_cached_items(txn, ROWS_FREED_PER_WATERMARK)?;
    }
    free_ordinary_items(txn, ROWS_FREED_PER_WATERMARK)
}

fn free_ordinary_items(txn: &mut ObjectGroupTxn<'_>, row_budget: usize) -> Result<(), TableError> {
    let releasable = txn.head.freed_below_index..=txn.head.release_floor;
    if let Some(log_index) = free_items(txn, ReleaseQueue::Ordinary, &releasable, row_budget)? {
        txn.head.freed_below_index = log_index;
        txn.head.save(txn.table)?;
    }
    Ok(())
}

pub(super) fn free_cached_items(
    txn: &mut ObjectGroupTxn<'_>,
    row_budget: usize,
) -> Result<(), TableError> {
    let head = CacheReleaseHead::load(txn.table)?.unwrap_or_default();
    let releasable = head.freed_below_index..=head.release_floor;
    let reached_index = record_freed_stripes(txn.table, |table| {
        let mut recording_txn = ObjectGroupTxn {
            table,
            head: txn.head.clone(),
            log_index: txn.log_index,
        };
        free_items(
            &mut recording_txn,
            ReleaseQueue::Cache,
            &releasable,
            row_budget,
        )
    })?;
    if let Some(log_index) = reached_index {
        CacheReleaseHead::update(txn.table, |head| head.freed_below_index = log_index)?;
    }
    Ok(())
}

/// Frees items that were queued at the log indexes `releasable`. Returns the index that it has
/// reached, if that is past the start.
fn free_items(
    txn: &mut ObjectGroupTxn<'_>,
    queue: ReleaseQueue,
    releasable: &RangeInclusive<u64>,
    mut row_budget: usize,
) -> Result<Option<u64>, TableError> {
    let mut reached_index = *releasable.start();
    while row_budget > 0
        && !releasable.is_empty()
        && let Some(item) = queue.oldest(txn.table, reached_index)?
        && releasable.contains(&item.log_index)
    {
        reached_index = item.log_index;
        match free_item(txn, rows::decode(&item.encoded_row)?, &mut row_budget)? {
            None => txn.table.remove(queue.space(), &item.row_key),
            Some(partly_freed_item) => {
                rows::put(txn.table, queue.space(), item.row_key, &partly_freed_item)?;
                break;
            }
        }
    }
    Ok((reached_index > *releasable.start()).then_some(reached_index))
}

/// Returns the log index of a queue's oldest item, and whether it can be freed yet. Of the two
/// queues, prefers an item that can be freed, and then the later one: a lease that blocks the
/// earlier item also blocks the later.
pub(super) fn oldest_pending_release(
    table: &dyn Table,
) -> Result<Option<PendingRelease>, TableError> {
    let head = GroupHead::load(table)?;
    let mut queues = vec![(ReleaseQueue::Ordinary, head.freed_below_index)];
    queues.extend(
        CacheReleaseHead::load(table)?.map(|head| (ReleaseQueue::Cache, head.freed_below_index)),
    );
    let mut releases = Vec::new();
    for (queue, freed_below_index) in queues {
        if let Some(item) = queue.oldest(table, freed_below_index)? {
            releases.push(PendingRelease {
                replaced_at_index: item.log_index,
                is_releasable: item.log_index <= queue.floor(table, &head)?,
            });
        }
    }
    Ok(releases
        .into_iter()
        .max_by_key(|release| (release.is_releasable, release.replaced_at_index)))
}

/// Frees as much of the item as `row_budget` allows. Returns the queue row with its updated
/// progress, or `None` if the item is completely freed.
fn free_item(
    txn: &mut ObjectGroupTxn<'_>,
    row: ReleaseQueueRow,
    row_budget: &mut usize,
) -> Result<Option<ReleaseQueueRow>, TableError> {
    let ReleaseQueueRow { item, freed_count } = row;
    let resume_position = match &item {
        ReleaseItem::Version(manifest_version) => {
            free_version(txn, *manifest_version, freed_count, row_budget)?
        }
        ReleaseItem::Extents(extents) => free_extents(txn, extents, freed_count, row_budget)?,
        ReleaseItem::Parts {
            upload_id,
            part_numbers,
        } => free_parts(txn, *upload_id, part_numbers, freed_count, row_budget)?,
        ReleaseItem::Upload(upload_id) => free_upload_parts(txn, *upload_id, row_budget)?,
        ReleaseItem::Lease(lease_id) => free_lease_and_replies(txn, *lease_id, row_budget)?,
        ReleaseItem::PlacementSlotMoves(epoch) => free_rows_with_prefix(
            txn,
            Space::State,
            &keys::placement_slot_moves(*epoch, None, None),
            row_budget,
        )?,
        ReleaseItem::StalePins { next_row_key } => {
            let resume_row_key = pins::remove_stale_pins(txn, next_row_key, row_budget)?;
            return Ok(resume_row_key.map(|next_row_key| ReleaseQueueRow {
                item: ReleaseItem::StalePins { next_row_key },
                freed_count,
            }));
        }
    };
    Ok(resume_position.map(|freed_count| ReleaseQueueRow { item, freed_count }))
}

pub(super) fn free_version(
    txn: &mut ObjectGroupTxn<'_>,
    manifest_version: CommandId,
    freed_count: u32,
    row_budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let row_key = keys::encode_command_id(manifest_version);
    let Some(ReplacedVersionRow {
        replaced_at_index,
        bucket,
        key: object_key,
        manifest,
    }) = rows::get(txn.table, Space::ReplacedVersions, &row_key)?
    else {
        return Ok(None);
    };
    // An open object handle pinned the version after it was queued. Drop the version from the queue
    // without freeing it. It is queued again when its last pin is removed.
    if replaced_at_index > ReleaseQueue::of(bucket).floor(txn.table, &txn.head)? {
        *row_budget = row_budget.saturating_sub(1);
        return Ok(None);
    }
    let resume_position = match &manifest.body {
        Body::Omitted => return Err(super::omitted_body()),
        Body::Chunks => (!chunks::free(txn.table, &manifest, row_budget)?).then_some(0),
        Body::Extents(extents) => {
            chunks::free_state(txn.table, &manifest)?;
            free_extents(txn, extents, freed_count, row_budget)?
        }
        Body::Parts { upload, parts } => {
            let part_numbers: Vec<u32> = parts.iter().map(|part| part.number).collect();
            let resume_position = free_parts(txn, *upload, &part_numbers, freed_count, row_budget)?;
            if resume_position.is_none() {
                let completed_upload_key =
                    keys::upload(upload_tag::COMPLETED, bucket, &object_key, *upload);
                txn.table.remove(Space::Uploads, &completed_upload_key);
            }
            resume_position
        }
    };
    if resume_position.is_none() {
        txn.table.remove(Space::ReplacedVersions, &row_key);
        *row_budget = row_budget.saturating_sub(1);
    }
    Ok(resume_position)
}

fn free_extents(
    txn: &mut ObjectGroupTxn<'_>,
    extents: &[Extent],
    freed_count: u32,
    row_budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    for (position, extent) in extents.iter().enumerate().skip(freed_count as usize) {
        if *row_budget == 0 {
            return Ok(Some(position as u32));
        }
        stripes::release_extent(txn.table, extent)?;
        *row_budget -= 1;
    }
    Ok(None)
}

fn free_parts(
    txn: &mut ObjectGroupTxn<'_>,
    upload_id: UploadId,
    part_numbers: &[u32],
    freed_count: u32,
    row_budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    for (position, &part_number) in part_numbers.iter().enumerate().skip(freed_count as usize) {
        if *row_budget == 0 {
            return Ok(Some(position as u32));
        }
        free_part(txn, &keys::part(upload_id, part_number), row_budget)?;
    }
    Ok(None)
}

fn free_upload_parts(
    txn: &mut ObjectGroupTxn<'_>,
    upload_id: UploadId,
    row_budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let part_keys = rows::first_keys(
        txn.table,
        Space::Parts,
        &keys::encode_command_id(upload_id.0),
        *row_budget,
    )?;
    for key in part_keys {
        if *row_budget == 0 {
            return Ok(Some(0));
        }
        free_part(txn, &key, row_budget)?;
    }
    Ok(if *row_budget == 0 { Some(0) } else { None })
}

/// Frees a whole part even if that exceeds `row_budget`, since a part has at most a few hundred
/// extents.
fn free_part(
    txn: &mut ObjectGroupTxn<'_>,
    part_row_key: &[u8],
    row_budget: &mut usize,
) -> Result<(), TableError> {
    let part: Option<tenfour_metadata_client::api::index::Part> =
        rows::get(txn.table, Space::Parts, part_row_key)?;
    for extent in part.iter().flat_map(|part| &part.extents) {
        stripes::release_extent(txn.table, extent)?;
    }
    *row_budget = row_budget.saturating_sub(1 + part.map_or(0, |part| part.extents.len()));
    txn.table.remove(Space::Parts, part_row_key);
    Ok(())
}

fn free_lease_and_replies(
    txn: &mut ObjectGroupTxn<'_>,
    lease_id: LeaseId,
    row_budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let resume_position =
        free_rows_with_prefix(txn, Space::Replies, &lease_id.0.to_be_bytes(), row_budget)?;
    if resume_position.is_none() {
        txn.table.remove(
            Space::State,
            &keys::state_with_number(tag::LEASE, lease_id.0),
        );
    }
    Ok(resume_position)
}

/// Removes up to `row_budget` rows whose keys begin with `prefix`. Returns `None` if none remain.
/// Otherwise returns the resume position, which is always 0, because the removed rows are gone from
/// the next scan.
fn free_rows_with_prefix(
    txn: &mut ObjectGroupTxn<'_>,
    space: Space,
    prefix: &[u8],
    row_budget: &mut usize,
) -> Result<Option<u32>, TableError> {
    let row_keys = rows::first_keys(txn.table, space, prefix, *row_budget)?;
    for key in &row_keys {
        txn.table.remove(space, key);
    }
    *row_budget -= row_keys.len();
    Ok(if *row_budget == 0 { Some(0) } else { None })
}

//! Applies fences (ordered changes from the cluster configuration group, group 0) and watermarks
//! (progress reports from gateways). Both are monotonic.

use super::release::{advance_floor, queue_release};
use super::{IndexTxn, lease_row, malformed, reject, slots, split, usage, versions};
use crate::state::keys::{self, tag};
use crate::state::rows::{self, BucketFence, LeaseRow, ReleaseItem};
use crate::table::{ScanControl, Space, TableError};
use tenfour_metadata_client::api::index::{
    Fence, IndexDone, IndexRejection, IndexReply, SlotMove, Watermark,
};
use tenfour_types::{CommandId, ConfigVersion, Epoch, LeaseId};

/// Maximum number of replies pruned per watermark; the next watermark continues.
const REPLIES_PRUNED_MAX: usize = 8192;
/// Number of ended leases whose replies are kept. A gateway that stalls for longer can no longer
/// learn the outcome of its commands.
const ENDED_LEASES_MAX: usize = 64;
/// Number of epochs whose slot moves are kept for late commits.
const MOVE_EPOCHS_MAX: usize = 256;

/// Applies a fence. Fences must arrive in order and without gaps; duplicates are ignored.
pub(super) fn apply(
    group: &mut IndexTxn<'_>,
    fence_number: u64,
    fence: &Fence,
) -> Result<IndexReply, TableError> {
    if fence_number <= group.head.last_fence {
        return Ok(Ok(IndexDone::Done));
    }
    if fence_number != group.head.last_fence + 1 {
        return Ok(Err(malformed("fence is out of order")));
    }
    if let Fence::Slots(slots) | Fence::Split { slots, .. } = fence {
        reject!(split::check_slots(slots));
    }
    group.head.last_fence = fence_number;
    match fence {
        Fence::Config(version) => group.head.config = group.head.config.max(*version),
        Fence::Epoch(epoch) => group.head.epoch = group.head.epoch.max(*epoch),
        Fence::Moves { epoch, moves } => record_moves(group, fence_number, *epoch, moves)?,
        // This fence carries only the initial assignment from bootstrap. Later assignments arrive
        // with splits.
        Fence::Slots(assignment) if slots::grouping_version(group.table)? == ConfigVersion(0) => {
            slots::SlotMap::new(group.head.group, assignment).save(group.table);
        }
        Fence::Slots(_) => {}
        Fence::SplitStarted {
            parent,
            child,
            slots,
        } => split::start(group, *parent, *child, slots)?,
        Fence::SplitCancelled { parent } => split::cancel(group, *parent)?,
        Fence::Split {
            parent: _,
            child,
            slots,
            config_version: since,
        } => split::apply_split(group, *child, slots, *since)?,
        Fence::LeaseGranted(lease) => {
            // The new lease has read nothing yet, and can only read this state or a later one.
            let watermark = Watermark {
                reads_below: group.log_index,
                ..Watermark::default()
            };
            let row = LeaseRow {
                ended_by_fence: None,
                watermark,
                pruned_below: 0,
            };
            rows::put(group.table, Space::State, keys::lease(*lease), &row)?;
        }
        Fence::LeaseEnded(lease) => end_lease(group, fence_number, *lease)?,
        Fence::BucketClosed(bucket) => {
            rows::put(
                group.table,
                Space::State,
                keys::bucket_fence(*bucket),
                &BucketFence::Closed,
            )?;
        }
        Fence::BucketReopened(bucket) => group
            .table
            .remove(Space::State, &keys::bucket_fence(*bucket)),
        Fence::BucketRemoved(bucket) => {
            rows::put(
                group.table,
                Space::State,
                keys::bucket_fence(*bucket),
                &BucketFence::Removed,
            )?;
            usage::set_share(group, *bucket, 0, &[])?;
        }
        Fence::QuotaShares {
            bucket,
            revision,
            shares,
        } => usage::set_share(group, *bucket, *revision, shares)?,
        Fence::DisksClosed(disks) => {
            for disk in disks {
                rows::put(group.table, Space::State, keys::closed_disk(*disk), &())?;
            }
        }
        Fence::DisksOpened(disks) => {
            disks.iter().for_each(|disk| {
                group.table.remove(Space::State, &keys::closed_disk(*disk));
            });
        }
        Fence::Time(now_ms) => {
            let current_ms = versions::cluster_time(group.table)?;
            rows::put(
                group.table,
                Space::State,
                keys::state(tag::TIME),
                &current_ms.max(*now_ms),
            )?;
        }
    }
    group.head.save(group.table)?;
    advance_floor(group)?;
    Ok(Ok(IndexDone::Done))
}

/// Advances a lease's watermark.
pub(super) fn advance_watermark(
    group: &mut IndexTxn<'_>,
    lease: LeaseId,
    new_watermark: Watermark,
) -> Result<IndexReply, TableError> {
    let Some(mut row) = lease_row(group.table, lease)?.filter(|row| row.ended_by_fence.is_none())
    else {
        return Ok(Err(IndexRejection::LeaseEnded));
    };
    let old_watermark = row.watermark;
    row.watermark = Watermark {
        commands_below: old_watermark
            .commands_below
            .max(new_watermark.commands_below),
        stripes_below: old_watermark.stripes_below.max(new_watermark.stripes_below),
        // No read can be ahead of the current log index.
        reads_below: old_watermark
            .reads_below
            .max(new_watermark.reads_below.min(group.log_index)),
    };
    let did_prune = prune_replies(group, lease, &mut row)?;
    if did_prune || row.watermark != old_watermark {
        rows::put(group.table, Space::State, keys::lease(lease), &row)?;
    }
    advance_floor(group)?;
    Ok(Ok(IndexDone::Done))
}

/// Removes replies below the watermark and records the progress in `row`. Returns whether `row`
/// changed.
fn prune_replies(
    group: &mut IndexTxn<'_>,
    lease: LeaseId,
    row: &mut LeaseRow,
) -> Result<bool, TableError> {
    let end_sequence = row.watermark.commands_below;
    let start_sequence = row.pruned_below;
    if start_sequence >= end_sequence {
        return Ok(false);
    }
    let reply_key = |sequence| keys::command(CommandId { lease, sequence });
    let (end, mut pruned_keys) = (reply_key(end_sequence), Vec::new());
    group
        .table
        .scan(Space::Replies, &reply_key(start_sequence), &mut |key, _| {
            if key >= end.as_slice() || pruned_keys.len() == REPLIES_PRUNED_MAX {
                return Ok(ScanControl::Stop);
            }
            pruned_keys.push(key.to_vec());
            Ok(ScanControl::Continue)
        })?;
    let last_pruned = pruned_keys
        .last()
        .filter(|_| pruned_keys.len() == REPLIES_PRUNED_MAX)
        .and_then(|key| keys::parse_command(key));
    row.pruned_below = last_pruned.map_or(end_sequence, |id| id.sequence + 1);
    for key in pruned_keys {
        group.table.remove(Space::Replies, &key);
    }
    Ok(true)
}

/// Ends a lease: its commits are rejected from now on, and its reads no longer keep replaced data
/// from being released. Its replies are kept for a while, so that retries of earlier commands still
/// get their original outcome.
fn end_lease(
    group: &mut IndexTxn<'_>,
    fence_number: u64,
    lease: LeaseId,
) -> Result<(), TableError> {
    let mut leases = rows::leases(group.table)?;
    let Some(row) = leases
        .get_mut(&lease)
        .filter(|row| row.ended_by_fence.is_none())
    else {
        return Ok(());
    };
    row.ended_by_fence = Some(fence_number);
    rows::put(group.table, Space::State, keys::lease(lease), row)?;
    let mut ended_leases: Vec<(u64, LeaseId)> = leases
        .iter()
        .filter_map(|(&lease, row)| Some((row.ended_by_fence?, lease)))
        .collect();
    ended_leases.sort_unstable();
    // Queue only the lease that has just exceeded the limit; older ones were queued by earlier
    // calls.
    if ended_leases.len() > ENDED_LEASES_MAX {
        let expired_index = ended_leases.len() - ENDED_LEASES_MAX - 1;
        for &(_, lease) in ended_leases
            .get(expired_index..=expired_index)
            .unwrap_or_default()
        {
            let id = CommandId {
                lease: LeaseId(0),
                sequence: fence_number,
            };
            queue_release(group, id, 0, ReleaseItem::Lease(lease))?;
        }
    }
    Ok(())
}

fn record_moves(
    group: &mut IndexTxn<'_>,
    fence_number: u64,
    epoch: Epoch,
    moves: &[SlotMove],
) -> Result<(), TableError> {
    for slot_move in moves {
        let key = keys::moves(epoch, Some(slot_move.group), Some(slot_move.index));
        rows::put(
            group.table,
            Space::State,
            key,
            &(slot_move.from, slot_move.to),
        )?;
    }
    group.head.last_move_epoch = group.head.last_move_epoch.max(epoch);
    let key = keys::state(tag::MOVE_EPOCHS);
    let mut epochs: Vec<Epoch> = rows::get(group.table, Space::State, &key)?.unwrap_or_default();
    if epochs.last() == Some(&epoch) {
        return Ok(());
    }
    epochs.push(epoch);
    if epochs.len() > MOVE_EPOCHS_MAX {
        let oldest_epoch = epochs.remove(0);
        group.head.moves_kept_after = oldest_epoch;
        let id = CommandId {
            lease: LeaseId(0),
            sequence: fence_number,
        };
        queue_release(group, id, 0, ReleaseItem::Moves(oldest_epoch))?;
    }
    rows::put(group.table, Space::State, key, &epochs)
}

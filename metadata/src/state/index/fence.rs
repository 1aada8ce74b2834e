//! Applies fences (ordered changes from the cluster configuration group, group 0) and watermarks
//! (progress reports from gateways). Both are monotonic.

use super::release::{advance, release};
use super::{IndexTxn, lease_row, malformed, reject, slots, split, usage, versions};
use crate::state::keys::{self, tag};
use crate::state::rows::{self, BucketFence, LeaseRow, Released};
use crate::table::{Scan, Space, TableError};
use tenfour_metadata_client::api::index::{
    Fence, IndexDone, IndexRejection, IndexReply, SlotMove, Watermark,
};
use tenfour_types::{CommandId, ConfigVersion, Epoch, LeaseId};

/// Maximum number of replies pruned per watermark; the next watermark continues.
const REPLIES_PER_ROUND: usize = 8192;
/// Number of ended leases whose replies are kept. A gateway that stalls for longer can no longer
/// learn the outcome of its commands.
const ENDED_LEASES_MAX: usize = 64;
/// Number of epochs whose slot moves are kept for late commits.
const MOVE_EPOCHS_MAX: usize = 256;

/// Applies a fence. Fences must arrive in order and without gaps; duplicates are ignored.
pub(super) fn apply(
    group: &mut IndexTxn<'_>,
    number: u64,
    fence: &Fence,
) -> Result<IndexReply, TableError> {
    if number <= group.head.fence {
        return Ok(Ok(IndexDone::Done));
    }
    if number != group.head.fence + 1 {
        return Ok(Err(malformed("fence is out of order")));
    }
    if let Fence::Slots(slots) | Fence::Split { slots, .. } = fence {
        reject!(split::check_slots(slots));
    }
    group.head.fence = number;
    match fence {
        Fence::Config(version) => group.head.config = group.head.config.max(*version),
        Fence::Epoch(epoch) => group.head.epoch = group.head.epoch.max(*epoch),
        Fence::Moves { epoch, moves } => record_moves(group, number, *epoch, moves)?,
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
        } => split::begin(group, *parent, *child, slots)?,
        Fence::SplitCancelled { parent } => split::cancel(group, *parent)?,
        Fence::Split {
            parent: _,
            child,
            slots,
            since,
        } => split::apply_split(group, *child, slots, *since)?,
        Fence::LeaseGranted(lease) => {
            // The new lease has read nothing yet, and can only read this state or a later one.
            let watermark = Watermark {
                reads_below: group.at_index,
                ..Watermark::default()
            };
            let row = LeaseRow {
                ended_by_fence: None,
                watermark,
                pruned_below: 0,
            };
            rows::put(group.table, Space::State, keys::lease(*lease), &row)?;
        }
        Fence::LeaseEnded(lease) => end_lease(group, number, *lease)?,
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
        Fence::TargetsClosed(targets) => {
            for target in targets {
                rows::put(group.table, Space::State, keys::closed_target(*target), &())?;
            }
        }
        Fence::TargetsOpened(targets) => {
            targets.iter().for_each(|target| {
                group
                    .table
                    .remove(Space::State, &keys::closed_target(*target));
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
    advance(group)?;
    Ok(Ok(IndexDone::Done))
}

/// Advances a lease's watermark.
pub(super) fn watermark(
    group: &mut IndexTxn<'_>,
    lease: LeaseId,
    reported: Watermark,
) -> Result<IndexReply, TableError> {
    let Some(mut row) = lease_row(group.table, lease)?.filter(|row| row.ended_by_fence.is_none())
    else {
        return Ok(Err(IndexRejection::LeaseEnded));
    };
    let previous = row.watermark;
    row.watermark = Watermark {
        commands_below: previous.commands_below.max(reported.commands_below),
        stripes_below: previous.stripes_below.max(reported.stripes_below),
        // No read can be ahead of the current log index.
        reads_below: previous
            .reads_below
            .max(reported.reads_below.min(group.at_index)),
    };
    let did_prune = prune_replies(group, lease, &mut row)?;
    if did_prune || row.watermark != previous {
        rows::put(group.table, Space::State, keys::lease(lease), &row)?;
    }
    advance(group)?;
    Ok(Ok(IndexDone::Done))
}

/// Removes replies below the watermark and records the progress in `row`. Returns whether `row`
/// changed.
fn prune_replies(
    group: &mut IndexTxn<'_>,
    lease: LeaseId,
    row: &mut LeaseRow,
) -> Result<bool, TableError> {
    let below = row.watermark.commands_below;
    let from = row.pruned_below;
    if from >= below {
        return Ok(false);
    }
    let reply_key = |sequence| keys::command(CommandId { lease, sequence });
    let (end, mut pruned) = (reply_key(below), Vec::new());
    group
        .table
        .scan(Space::Replies, &reply_key(from), &mut |key, _| {
            if key >= end.as_slice() || pruned.len() == REPLIES_PER_ROUND {
                return Ok(Scan::Stop);
            }
            pruned.push(key.to_vec());
            Ok(Scan::Continue)
        })?;
    let last = pruned
        .last()
        .filter(|_| pruned.len() == REPLIES_PER_ROUND)
        .and_then(|key| keys::parse_command(key));
    row.pruned_below = last.map_or(below, |id| id.sequence + 1);
    for key in pruned {
        group.table.remove(Space::Replies, &key);
    }
    Ok(true)
}

/// Ends a lease: its commits are rejected from now on, and its reads no longer keep replaced data
/// from being released. Its replies are kept for a while, so that retries of earlier commands still
/// get their original outcome.
fn end_lease(group: &mut IndexTxn<'_>, number: u64, lease: LeaseId) -> Result<(), TableError> {
    let mut leases = rows::leases(group.table)?;
    let Some(row) = leases
        .get_mut(&lease)
        .filter(|row| row.ended_by_fence.is_none())
    else {
        return Ok(());
    };
    row.ended_by_fence = Some(number);
    rows::put(group.table, Space::State, keys::lease(lease), row)?;
    let mut ended: Vec<(u64, LeaseId)> = leases
        .iter()
        .filter_map(|(&lease, row)| Some((row.ended_by_fence?, lease)))
        .collect();
    ended.sort_unstable();
    // Queue only the lease that has just exceeded the limit; older ones were queued by earlier
    // calls.
    if ended.len() > ENDED_LEASES_MAX {
        let oldest = ended.len() - ENDED_LEASES_MAX - 1;
        for &(_, lease) in ended.get(oldest..=oldest).unwrap_or_default() {
            let id = CommandId {
                lease: LeaseId(0),
                sequence: number,
            };
            release(group, id, 0, Released::Lease(lease))?;
        }
    }
    Ok(())
}

fn record_moves(
    group: &mut IndexTxn<'_>,
    number: u64,
    epoch: Epoch,
    moves: &[SlotMove],
) -> Result<(), TableError> {
    for slot in moves {
        let key = keys::moves(epoch, Some(slot.group), Some(slot.index));
        rows::put(group.table, Space::State, key, &(slot.from, slot.to))?;
    }
    group.head.moves_until = group.head.moves_until.max(epoch);
    let key = keys::state(tag::MOVE_EPOCHS);
    let mut epochs: Vec<Epoch> = rows::get(group.table, Space::State, &key)?.unwrap_or_default();
    if epochs.last() == Some(&epoch) {
        return Ok(());
    }
    epochs.push(epoch);
    if epochs.len() > MOVE_EPOCHS_MAX {
        let oldest = epochs.remove(0);
        group.head.moves_since = oldest;
        let id = CommandId {
            lease: LeaseId(0),
            sequence: number,
        };
        release(group, id, 0, Released::Moves(oldest))?;
    }
    rows::put(group.table, Space::State, key, &epochs)
}

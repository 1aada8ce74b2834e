//! Applies fences and watermarks to a metadata group that stores objects. Neither ever moves the
//! group's state backwards.

use super::cache_release::CacheReleaseHead;
use super::release::{advance_release_floor, queue_release};
use super::{
    ObjectGroupTxn, cache, cache_index, dates, load_lease_row, malformed, pins, reject, slots,
    split, usage,
};
use crate::state::keys::{self, tag};
use crate::state::rows::{self, BucketClosedState, LeaseRow, ReleaseItem};
use crate::table::{ScanControl, Space, TableError};
use tenfour_metadata_client::api::index::{
    Fence, IndexRejection, IndexReply, IndexSuccess, SlotMove, Watermark,
};
use tenfour_types::{CommandId, ConfigVersion, Epoch, LeaseId, invariant};

/// Maximum number of recorded replies that one watermark command deletes. Later watermark commands
/// delete the rest. Replies are recorded so that a retried command gets the same outcome.
const REPLIES_PRUNED_PER_COMMAND_MAX: usize = 8192;
/// Number of most recently ended leases whose recorded replies are kept. A stalled gateway whose
/// lease ended earlier can no longer learn the outcome of its commands.
const RETAINED_ENDED_LEASES_MAX: usize = 64;
/// Number of cluster map epochs whose slot moves are kept. A slot move assigns one shard position
/// of a placement group to another disk. The moves are needed to accept commits whose shards were
/// written under an older map.
const RETAINED_MOVE_EPOCHS_MAX: usize = 256;

/// Applies a fence. Fences must arrive in order and without gaps; duplicates are ignored.
pub(super) fn apply(
    txn: &mut ObjectGroupTxn<'_>,
    fence_number: u64,
    fence: &Fence,
) -> Result<IndexReply, TableError> {
    if fence_number <= txn.head.last_fence_number {
        return Ok(Ok(IndexSuccess::Done));
    }
    if fence_number != txn.head.last_fence_number + 1 {
        return Ok(Err(malformed(
            "the fence is out of order: an earlier fence is missing",
        )));
    }
    if let Fence::KeySlotOwners(slots)
    | Fence::Split {
        key_slot_owners: slots,
        ..
    }
    | Fence::SplitWithShares {
        key_slot_owners: slots,
        ..
    } = fence
    {
        reject!(split::check_key_slot_count(slots));
    }
    let old_head = txn.head.clone();
    txn.head.last_fence_number = fence_number;
    match fence {
        Fence::Config(config_version) => {
            txn.head.config_version = txn.head.config_version.max(*config_version);
        }
        Fence::Epoch(epoch) => txn.head.epoch = txn.head.epoch.max(*epoch),
        Fence::Moves { epoch, moves } => record_slot_moves(txn, fence_number, *epoch, moves)?,
        // `Fence::KeySlotOwners` carries only the initial assignment of key slots (hash partitions
        // of the object keys) to metadata groups. Later assignments arrive with splits.
        Fence::KeySlotOwners(key_slot_owners)
            if slots::last_split_version(txn.table)? == ConfigVersion(0) =>
        {
            slots::KeySlotMap::new(txn.head.group_id, key_slot_owners).save(txn.table);
        }
        Fence::KeySlotOwners(_) => {}
        Fence::SplitStarted {
            parent,
            child,
            moving_key_slots,
        } => split::start(txn, *parent, *child, moving_key_slots)?,
        Fence::SplitCancelled { parent } => split::cancel_pending_split(txn, *parent)?,
        Fence::Split {
            parent: _,
            child,
            key_slot_owners,
            config_version,
        }
        | Fence::SplitWithShares {
            parent: _,
            child,
            key_slot_owners,
            config_version,
        } => {
            let always_divides_quota_shares = matches!(fence, Fence::SplitWithShares { .. });
            split::apply_split(
                txn,
                *child,
                key_slot_owners,
                *config_version,
                always_divides_quota_shares,
            )?;
        }
        Fence::LeaseGranted(lease_id) => {
            // The holder of a new lease has read nothing yet, so it can never need data that was
            // overwritten or deleted before this log index.
            let watermark = Watermark {
                reads_below: txn.log_index,
                ..Watermark::default()
            };
            let lease_row = LeaseRow {
                ended_by_fence: None,
                watermark,
                replies_pruned_below: 0,
            };
            rows::put(txn.table, Space::State, keys::lease(*lease_id), &lease_row)?;
        }
        Fence::LeaseEnded(lease_id) => end_lease(txn, fence_number, *lease_id)?,
        Fence::BucketClosed(bucket_id) => {
            rows::put(
                txn.table,
                Space::State,
                keys::closed_bucket(*bucket_id),
                &BucketClosedState::Closed,
            )?;
        }
        Fence::BucketReopened(bucket_id) => {
            txn.table
                .remove(Space::State, &keys::closed_bucket(*bucket_id));
        }
        Fence::BucketRemoved(bucket_id) => {
            rows::put(
                txn.table,
                Space::State,
                keys::closed_bucket(*bucket_id),
                &BucketClosedState::Removed,
            )?;
            usage::set_quota_share(txn, *bucket_id, 0, &[])?;
            if bucket_id.is_cache() {
                txn.table
                    .remove(Space::State, &cache_index::bucket_key(*bucket_id));
            }
        }
        Fence::CacheLimits {
            bucket,
            expire_after_s,
            quota,
        } => cache::set_limits(txn.table, *bucket, *expire_after_s, *quota)?,
        Fence::BackupLease(lease_id) => {
            CacheReleaseHead::update(txn.table, |head| head.backup_lease = Some(*lease_id))?;
        }
        Fence::QuotaShares {
            bucket,
            revision,
            shares,
        } => usage::set_quota_share(txn, *bucket, *revision, shares)?,
        Fence::DisksClosed(disk_ids) => {
            for disk_id in disk_ids {
                rows::put(txn.table, Space::State, keys::closed_disk(*disk_id), &())?;
            }
        }
        Fence::DisksOpened(disk_ids) => {
            disk_ids.iter().for_each(|disk_id| {
                txn.table.remove(Space::State, &keys::closed_disk(*disk_id));
            });
        }
        Fence::Time(now_ms) => {
            let stored_time_ms = dates::load_cluster_time_ms(txn.table)?;
            rows::put_singleton(
                txn.table,
                tag::OBJECT_GROUP_TIME,
                &stored_time_ms.max(*now_ms),
            )?;
        }
    }
    if matches!(
        fence,
        Fence::LeaseEnded(_) | Fence::Split { .. } | Fence::SplitWithShares { .. }
    ) && pins::any_pins_exist(txn.table)?
    {
        let release_command_id = CommandId {
            lease: LeaseId(0),
            sequence: fence_number,
        };
        let first_pin_key = keys::state(tag::PIN);
        queue_release(
            txn,
            release_command_id,
            1,
            ReleaseItem::StalePins {
                next_row_key: first_pin_key,
            },
        )?;
    }
    invariant!(
        txn.head.epoch >= old_head.epoch && txn.head.config_version >= old_head.config_version,
        "a fence must not lower the group's epoch or config version"
    );
    txn.head.save(txn.table)?;
    advance_release_floor(txn)?;
    Ok(Ok(IndexSuccess::Done))
}

/// Advances a lease's watermark.
pub(super) fn advance_watermark(
    txn: &mut ObjectGroupTxn<'_>,
    lease_id: LeaseId,
    new_watermark: Watermark,
) -> Result<IndexReply, TableError> {
    let Some(mut lease_row) =
        load_lease_row(txn.table, lease_id)?.filter(|row| row.ended_by_fence.is_none())
    else {
        return Ok(Err(IndexRejection::LeaseEnded));
    };
    let old_watermark = lease_row.watermark;
    lease_row.watermark = Watermark {
        commands_below: old_watermark
            .commands_below
            .max(new_watermark.commands_below),
        stripes_below: old_watermark.stripes_below.max(new_watermark.stripes_below),
        // Cap the reported log index, because no read can have seen an entry after the current one.
        reads_below: old_watermark
            .reads_below
            .max(new_watermark.reads_below.min(txn.log_index)),
    };
    let did_prune = prune_replies(txn, lease_id, &mut lease_row)?;
    if did_prune || lease_row.watermark != old_watermark {
        rows::put(txn.table, Space::State, keys::lease(lease_id), &lease_row)?;
    }
    advance_release_floor(txn)?;
    Ok(Ok(IndexSuccess::Done))
}

/// Deletes the lease's recorded replies with sequence numbers below the watermark, and stores the
/// progress in `lease_row`. Returns whether `lease_row` changed.
fn prune_replies(
    txn: &mut ObjectGroupTxn<'_>,
    lease_id: LeaseId,
    lease_row: &mut LeaseRow,
) -> Result<bool, TableError> {
    let end_sequence = lease_row.watermark.commands_below;
    let start_sequence = lease_row.replies_pruned_below;
    if start_sequence >= end_sequence {
        return Ok(false);
    }
    let reply_key = |sequence| {
        keys::encode_command_id(CommandId {
            lease: lease_id,
            sequence,
        })
    };
    let end_key = reply_key(end_sequence);
    let mut pruned_keys = Vec::new();
    txn.table
        .scan(Space::Replies, &reply_key(start_sequence), &mut |key, _| {
            if key >= end_key.as_slice() || pruned_keys.len() == REPLIES_PRUNED_PER_COMMAND_MAX {
                return Ok(ScanControl::Stop);
            }
            pruned_keys.push(key.to_vec());
            Ok(ScanControl::Continue)
        })?;
    let last_pruned_command_id = pruned_keys
        .last()
        .filter(|_| pruned_keys.len() == REPLIES_PRUNED_PER_COMMAND_MAX)
        .and_then(|key| keys::parse_command_id(key));
    lease_row.replies_pruned_below =
        last_pruned_command_id.map_or(end_sequence, |id| id.sequence + 1);
    invariant!(
        (start_sequence + 1..=end_sequence).contains(&lease_row.replies_pruned_below),
        "pruning must make progress, and keep the replies that the gateway may still need"
    );
    for key in pruned_keys {
        txn.table.remove(Space::Replies, &key);
    }
    Ok(true)
}

/// Ends a lease. Commits under this lease are rejected from now on. The holder's reads no longer
/// delay the garbage collection of overwritten or deleted data.
///
/// The lease's recorded replies are kept until `RETAINED_ENDED_LEASES_MAX` more leases have ended,
/// so that retries of earlier commands still get their original outcome.
fn end_lease(
    txn: &mut ObjectGroupTxn<'_>,
    fence_number: u64,
    lease_id: LeaseId,
) -> Result<(), TableError> {
    let mut lease_rows = rows::load_lease_rows(txn.table)?;
    let Some(row) = lease_rows
        .get_mut(&lease_id)
        .filter(|row| row.ended_by_fence.is_none())
    else {
        return Ok(());
    };
    row.ended_by_fence = Some(fence_number);
    rows::put(txn.table, Space::State, keys::lease(lease_id), row)?;
    let mut ended_leases: Vec<(u64, LeaseId)> = lease_rows
        .iter()
        .filter_map(|(&lease_id, row)| Some((row.ended_by_fence?, lease_id)))
        .collect();
    ended_leases.sort_unstable();
    // Only the newest `RETAINED_ENDED_LEASES_MAX` ended leases are kept. Queue the one that has
    // just dropped out of that set for deletion. Earlier calls have queued the older ones.
    if ended_leases.len() > RETAINED_ENDED_LEASES_MAX {
        let evicted_position = ended_leases.len() - RETAINED_ENDED_LEASES_MAX - 1;
        for &(_, evicted_lease_id) in ended_leases
            .get(evicted_position..=evicted_position)
            .unwrap_or_default()
        {
            let release_command_id = CommandId {
                lease: LeaseId(0),
                sequence: fence_number,
            };
            queue_release(
                txn,
                release_command_id,
                0,
                ReleaseItem::Lease(evicted_lease_id),
            )?;
        }
    }
    Ok(())
}

fn record_slot_moves(
    txn: &mut ObjectGroupTxn<'_>,
    fence_number: u64,
    epoch: Epoch,
    moves: &[SlotMove],
) -> Result<(), TableError> {
    for slot_move in moves {
        let key = keys::placement_slot_moves(
            epoch,
            Some(slot_move.placement_group),
            Some(slot_move.shard_index),
        );
        rows::put(
            txn.table,
            Space::State,
            key,
            &(slot_move.source_disk, slot_move.destination_disk),
        )?;
    }
    txn.head.last_move_epoch = txn.head.last_move_epoch.max(epoch);
    let move_epochs_key = keys::state(tag::MOVE_EPOCHS);
    let mut move_epochs: Vec<Epoch> =
        rows::get(txn.table, Space::State, &move_epochs_key)?.unwrap_or_default();
    if move_epochs.last() == Some(&epoch) {
        return Ok(());
    }
    move_epochs.push(epoch);
    if move_epochs.len() > RETAINED_MOVE_EPOCHS_MAX {
        let oldest_epoch = move_epochs.remove(0);
        txn.head.oldest_accepted_epoch = oldest_epoch;
        let release_command_id = CommandId {
            lease: LeaseId(0),
            sequence: fence_number,
        };
        queue_release(
            txn,
            release_command_id,
            0,
            ReleaseItem::PlacementSlotMoves(oldest_epoch),
        )?;
    }
    rows::put(txn.table, Space::State, move_epochs_key, &move_epochs)
}

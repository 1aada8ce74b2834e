//! Pins keep overwritten or deleted (*replaced*) object versions readable for open object handles.
//!
//! A replaced version waits in the release queue until it can be freed. The *release floor* is the
//! log index up to which no reader needs replaced data. Without a pin, a version is freed once the
//! floor reaches the log index at which it was replaced.
//!
//! The first pin sets the version's `replaced_at_index` to [`PINNED_LOG_INDEX`], so the release
//! queue skips the version. When the last pin is removed, the version is queued again as if it had
//! just been replaced.
//!
//! A pin's id is the id of the command that added it. The pin lasts at most as long as the lease
//! (session) of the gateway that sent that command.

use super::release_queue::ReleaseQueue;
use super::{ObjectGroupTxn, check_bucket_and_key, load_lease_row, slots};
use crate::state::keys::{self, tag};
use crate::state::rows::{self, ReleaseItem, ReplacedVersionRow};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::{IndexRejection, IndexReply, IndexSuccess};
use tenfour_types::{BucketId, CommandId, ObjectKey};

/// The `replaced_at_index` of a pinned version. It is above any release floor, so the version is
/// never freed.
const PINNED_LOG_INDEX: u64 = u64::MAX;

pub(super) fn pin_version(
    txn: &mut ObjectGroupTxn<'_>,
    pin_id: CommandId,
    bucket_id: BucketId,
    key: &ObjectKey,
    manifest_version: CommandId,
) -> Result<IndexReply, TableError> {
    if let Err(rejection) = check_bucket_and_key(txn, (bucket_id, key))? {
        return Ok(Err(rejection));
    }
    let release_floor = ReleaseQueue::of(bucket_id).floor(txn.table, &txn.head)?;
    let is_readable = |row: &ReplacedVersionRow| {
        row.replaced_at_index > release_floor && row.bucket == bucket_id && row.key == key.as_str()
    };
    let Some(row) = load_replaced_row(txn.table, manifest_version)?.filter(is_readable) else {
        return Ok(Err(IndexRejection::NoSuchVersion));
    };
    if row.replaced_at_index != PINNED_LOG_INDEX {
        set_replaced_at_index(txn, manifest_version, row, PINNED_LOG_INDEX)?;
    }
    rows::put(
        txn.table,
        Space::State,
        keys::pin(manifest_version, pin_id),
        &(),
    )?;
    Ok(Ok(IndexSuccess::Done))
}

/// Removes a pin, if it exists. This also works after the bucket was deleted.
pub(super) fn unpin_version(
    txn: &mut ObjectGroupTxn<'_>,
    pin_id: CommandId,
    bucket_and_key: (BucketId, &ObjectKey),
    manifest_version: CommandId,
) -> Result<IndexReply, TableError> {
    if check_bucket_and_key(txn, bucket_and_key)? == Err(IndexRejection::KeyMoved) {
        return Ok(Err(IndexRejection::KeyMoved));
    }
    remove_pin(txn, manifest_version, pin_id)?;
    Ok(Ok(IndexSuccess::Done))
}

pub(super) fn any_pins_exist(table: &dyn Table) -> Result<bool, TableError> {
    has_row_with_prefix(table, &keys::state(tag::PIN))
}

/// Removes stale pins. A pin is stale if its lease has ended, or if a split has moved its object
/// key to another metadata group.
///
/// Examines up to `row_budget` pins, beginning at the row key `start_key`, and deducts them from
/// the budget. Returns the row key at which to continue, or `None` if all pins have been examined.
pub(super) fn remove_stale_pins(
    txn: &mut ObjectGroupTxn<'_>,
    start_key: &[u8],
    row_budget: &mut usize,
) -> Result<Option<Vec<u8>>, TableError> {
    let prefix = keys::state(tag::PIN);
    let mut pins = Vec::new();
    let mut next_key = None;
    rows::scan_prefix(
        txn.table,
        Space::State,
        &prefix,
        start_key,
        &mut |key, _| {
            if *row_budget == 0 {
                next_key = Some(key.to_vec());
                return Ok(ScanControl::Stop);
            }
            *row_budget -= 1;
            pins.extend(keys::parse_pin(key));
            Ok(ScanControl::Continue)
        },
    )?;
    let owned_key_slots = slots::KeySlotMap::load(txn.table, txn.head.group_id)?;
    for (manifest_version, pin_id) in pins {
        let lease_row = load_lease_row(txn.table, pin_id.lease)?;
        let is_lease_live = lease_row.is_some_and(|row| row.ended_by_fence.is_none());
        let is_key_owned = load_replaced_row(txn.table, manifest_version)?.is_some_and(|row| {
            owned_key_slots
                .as_ref()
                .is_none_or(|key_slot_map| key_slot_map.owns_key(row.bucket, &row.key))
        });
        if !is_lease_live || !is_key_owned {
            remove_pin(txn, manifest_version, pin_id)?;
        }
    }
    Ok(next_key)
}

/// Removes all pins of cached versions.
pub(super) fn remove_cache_pins(txn: &mut ObjectGroupTxn<'_>) -> Result<(), TableError> {
    let pin_keys = rows::first_keys(txn.table, Space::State, &[tag::PIN], usize::MAX)?;
    for (manifest_version, pin_id) in pin_keys.iter().filter_map(|key| keys::parse_pin(key)) {
        if load_replaced_row(txn.table, manifest_version)?.is_some_and(|row| row.bucket.is_cache())
        {
            remove_pin(txn, manifest_version, pin_id)?;
        }
    }
    Ok(())
}

fn remove_pin(
    txn: &mut ObjectGroupTxn<'_>,
    manifest_version: CommandId,
    pin_id: CommandId,
) -> Result<(), TableError> {
    txn.table
        .remove(Space::State, &keys::pin(manifest_version, pin_id));
    if has_row_with_prefix(txn.table, &keys::pins_prefix(manifest_version))? {
        return Ok(());
    }
    let row = load_replaced_row(txn.table, manifest_version)?;
    let Some(row) = row.filter(|row| row.replaced_at_index == PINNED_LOG_INDEX) else {
        return Ok(());
    };
    let log_index = txn.log_index;
    let queue = ReleaseQueue::of(row.bucket);
    set_replaced_at_index(txn, manifest_version, row, log_index)?;
    // Write the queue row directly. `queue_release` would also free queued items, and the caller
    // may already be in the middle of freeing one.
    queue.push(
        txn,
        manifest_version,
        0,
        ReleaseItem::Version(manifest_version),
    )
}

fn load_replaced_row(
    table: &dyn Table,
    manifest_version: CommandId,
) -> Result<Option<ReplacedVersionRow>, TableError> {
    rows::get(
        table,
        Space::ReplacedVersions,
        &keys::encode_command_id(manifest_version),
    )
}

fn set_replaced_at_index(
    txn: &mut ObjectGroupTxn<'_>,
    manifest_version: CommandId,
    mut row: ReplacedVersionRow,
    log_index: u64,
) -> Result<(), TableError> {
    row.replaced_at_index = log_index;
    let key = keys::encode_command_id(manifest_version);
    rows::put(txn.table, Space::ReplacedVersions, key, &row)
}

fn has_row_with_prefix(table: &dyn Table, prefix: &[u8]) -> Result<bool, TableError> {
    Ok(!rows::first_keys(table, Space::State, prefix, 1)?.is_empty())
}

//! The stripe table. Objects reference stripes through extents. An extent is a byte range of a
//! stripe that holds object data. A stripe's row is created by the first commit that references the
//! stripe, and is removed with the last reference.
//!
//! Invariant: a row's `live_bytes` is the total length of all extents that reference it. These
//! extents belong to objects, to parts, and to overwritten or deleted versions that are not yet
//! freed. No row has zero live bytes. The `live_bytes` value in a gateway's command is ignored.
//!
//! **Late commits.** A gateway may write shards under a cluster map that is out of date by the time
//! it commits them. Meanwhile, a slot (shard position) of the stripe's placement group may have
//! moved to another disk. Repair may even have finished that move without copying the new shard.
//! The stripe's row therefore gets a *placement override*, which records the disk that the shard
//! was written to.
//!
//! Group 0, which holds the cluster configuration, sends the slot moves of each map epoch to this
//! metadata group. Only the last `RETAINED_MOVE_EPOCHS_MAX` epochs with moves are kept. A commit is
//! rejected if its map is older than those epochs.
//!
//! A commit is also rejected if one of its shards is on a disk that has since been emptied and
//! closed to new shards. Such a disk may leave the cluster at any moment.

use super::{ObjectGroupTxn, malformed, reject, secondary_index, shapes, slots};
use crate::state::keys;
use crate::state::rows::{self, GroupHead, LeaseRow};
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::IndexRejection;
use tenfour_types::bugs::{Bug, is_planted};

use tenfour_types::{
    CommandId, DiskId, Epoch, Extent, PlacementGroupId, PlacementOverride, ShardIndex, StripeId,
    StripeRow,
};

/// Validated stripe rows, to be written once the rest of the command has passed its checks.
pub(super) struct ValidatedStripes(Vec<ValidatedRow>);

struct ValidatedRow {
    row: StripeRow,
    is_already_stored: bool,
}

impl ValidatedStripes {
    pub(super) fn write(&self, table: &mut dyn TableMut) -> Result<(), TableError> {
        for ValidatedRow {
            row,
            is_already_stored,
        } in &self.0
        {
            secondary_index::update_stripe_index(
                table,
                is_already_stored.then_some(row),
                Some(row),
            )?;
            if !is_already_stored {
                shapes::adjust_shape_count(table, row, 1)?;
            }
            rows::put(table, Space::Stripes, row.id.to_bytes().to_vec(), row)?;
        }
        Ok(())
    }
}

/// Validates a commit's stripes and extents. The extents must add up to `object_or_part_bytes`.
pub(super) fn validate_stripes(
    txn: &ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    object_or_part_bytes: u64,
    extents: &[Extent],
    stripes: &[StripeRow],
) -> Result<Result<ValidatedStripes, IndexRejection>, TableError> {
    let mut referenced_stripes: BTreeMap<StripeId, (&StripeRow, u64)> = BTreeMap::new();
    for row in stripes {
        if !slots::may_hold_stripes_of(txn.table, txn.head.group_id, row.id.meta_group)?
            || row.id.lease != command_id.lease
            || !row.is_well_formed()
        {
            return Ok(Err(malformed(
                "a stripe belongs to another metadata group or gateway lease, or has an invalid size",
            )));
        }
        if referenced_stripes.insert(row.id, (row, 0)).is_some() {
            return Ok(Err(malformed("the command lists a stripe twice")));
        }
    }
    let mut total_extent_bytes = 0u64;
    for extent in extents {
        let Some((row, referenced_bytes)) = referenced_stripes.get_mut(&extent.stripe) else {
            return Ok(Err(malformed(
                "an extent refers to a stripe that is not in the command",
            )));
        };
        let extent_end = u64::from(extent.offset) + u64::from(extent.bytes);
        if extent.bytes == 0 || extent_end > u64::from(row.data_bytes) {
            return Ok(Err(malformed(
                "an extent is empty or extends beyond its stripe",
            )));
        }
        *referenced_bytes += u64::from(extent.bytes);
        total_extent_bytes = total_extent_bytes.saturating_add(u64::from(extent.bytes));
    }
    if total_extent_bytes != object_or_part_bytes {
        return Ok(Err(malformed(
            "the extent lengths do not add up to the size of the object or part",
        )));
    }
    let mut validated_rows = Vec::with_capacity(referenced_stripes.len());
    for (row, referenced_bytes) in referenced_stripes.into_values() {
        validated_rows.push(reject!(validate_stripe(
            txn,
            lease_row,
            row,
            referenced_bytes
        )?));
    }
    Ok(Ok(ValidatedStripes(validated_rows)))
}

/// Validates one stripe, and returns the row to store. `referenced_bytes` is the total length of
/// the command's extents in this stripe.
fn validate_stripe(
    txn: &ObjectGroupTxn<'_>,
    lease_row: &LeaseRow,
    submitted_row: &StripeRow,
    referenced_bytes: u64,
) -> Result<Result<ValidatedRow, IndexRejection>, TableError> {
    let existing_row: Option<StripeRow> =
        rows::get(txn.table, Space::Stripes, &submitted_row.id.to_bytes())?;
    let total_live_bytes = existing_row
        .as_ref()
        .map_or(0, |row| u64::from(row.live_bytes))
        .saturating_add(referenced_bytes);
    let Ok(live_bytes) = u32::try_from(total_live_bytes) else {
        return Ok(Err(malformed(
            "the count of referenced bytes in a stripe would overflow",
        )));
    };
    if live_bytes == 0 {
        return Ok(Err(malformed(
            "the command lists a stripe that none of its extents references",
        )));
    }
    if let Some(existing_row) = existing_row {
        let matches_stored_row = existing_row.digests == submitted_row.digests
            && existing_row.data_bytes == submitted_row.data_bytes
            && existing_row.group == submitted_row.group;
        return Ok(if matches_stored_row {
            Ok(ValidatedRow {
                row: StripeRow {
                    live_bytes,
                    ..existing_row
                },
                is_already_stored: true,
            })
        } else {
            Err(malformed(
                "a stripe in the command differs from its stored row",
            ))
        });
    }
    if submitted_row.id.counter < lease_row.watermark.stripes_below {
        return Ok(Err(malformed(
            "the command references a stripe that its gateway has already abandoned",
        )));
    }
    if submitted_row.epoch < txn.head.oldest_accepted_epoch {
        return Ok(Err(IndexRejection::StaleEpoch {
            oldest: txn.head.oldest_accepted_epoch,
        }));
    }
    let mut row = StripeRow {
        live_bytes,
        ..submitted_row.clone()
    };
    if row.epoch < txn.head.last_move_epoch && !is_planted(Bug::NoEpochCheck) {
        let moved_slots = slots_moved_since(txn.table, &txn.head, row.group, row.epoch)?;
        row.overrides.extend(
            moved_slots
                .into_iter()
                .filter(|(shard_index, _)| submitted_row.shape().stores_shard(*shard_index))
                .filter(|(shard_index, _)| submitted_row.override_for(*shard_index).is_none())
                .map(|(index, disk)| PlacementOverride { index, disk }),
        );
        row.overrides
            .sort_by_key(|shard_override| shard_override.index);
    }
    for shard_override in &row.overrides {
        if txn
            .table
            .get(Space::State, &keys::closed_disk(shard_override.disk))?
            .is_some()
        {
            return Ok(Err(IndexRejection::StaleEpoch {
                oldest: txn.head.epoch,
            }));
        }
    }
    Ok(Ok(ValidatedRow {
        row,
        is_already_stored: false,
    }))
}

/// Returns the placement group's slots that have moved since `epoch`. Each slot is mapped to the
/// disk that it was assigned to at `epoch`.
pub(super) fn slots_moved_since(
    table: &dyn Table,
    head: &GroupHead,
    placement_group_id: PlacementGroupId,
    epoch: Epoch,
) -> Result<BTreeMap<ShardIndex, DiskId>, TableError> {
    let mut moved_slots: BTreeMap<ShardIndex, (DiskId, DiskId)> = BTreeMap::new();
    let mut scan_epoch = Epoch(epoch.0 + 1);
    while scan_epoch <= head.last_move_epoch {
        // Seek once per epoch. The seek lands on the placement group's moves in `scan_epoch`, if
        // there are any. The first key past those moves tells which epoch to scan next.
        let mut next_epoch = None;
        table.scan(
            Space::State,
            &keys::placement_slot_moves(scan_epoch, Some(placement_group_id), None),
            &mut |key, value| {
                let Some((move_epoch, moved_placement_group_id, shard_index)) =
                    keys::parse_placement_slot_move(key)
                else {
                    return Ok(ScanControl::Stop);
                };
                if move_epoch != scan_epoch || moved_placement_group_id != placement_group_id {
                    next_epoch = Some(move_epoch);
                    return Ok(ScanControl::Stop);
                }
                let (from_disk, to_disk): (DiskId, DiskId) = rows::decode(value)?;
                moved_slots
                    .entry(shard_index)
                    .or_insert((from_disk, to_disk))
                    .1 = to_disk;
                Ok(ScanControl::Continue)
            },
        )?;
        scan_epoch = match next_epoch {
            Some(epoch) => epoch.max(Epoch(scan_epoch.0 + 1)),
            None => break,
        };
    }
    Ok(moved_slots
        .into_iter()
        .filter(|(_, (from_disk, to_disk))| from_disk != to_disk)
        .map(|(shard_index, (from_disk, _))| (shard_index, from_disk))
        .collect())
}

/// Subtracts an extent's length from its stripe's live bytes, and removes the row when they reach
/// zero.
///
/// A missing stripe row is ignored, because it is only an accounting mismatch. Returning an error
/// would permanently stop every replica at the same log entry.
pub(super) fn release_extent(table: &mut dyn TableMut, extent: &Extent) -> Result<(), TableError> {
    let stripe_row_key = extent.stripe.to_bytes();
    let Some(mut row): Option<StripeRow> = rows::get(table, Space::Stripes, &stripe_row_key)?
    else {
        return Ok(());
    };
    row.live_bytes = row.live_bytes.saturating_sub(extent.bytes);
    if is_planted(Bug::LiveBytesSubtractedTwice) {
        row.live_bytes = row.live_bytes.saturating_sub(extent.bytes);
    }
    if row.live_bytes == 0 {
        secondary_index::update_stripe_index(table, Some(&row), None)?;
        shapes::adjust_shape_count(table, &row, -1)?;
        table.remove(Space::Stripes, &stripe_row_key);
        return Ok(());
    }
    rows::put(table, Space::Stripes, stripe_row_key.to_vec(), &row)
}

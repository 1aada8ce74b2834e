//! The stripe table. A row is created by the first commit that references the stripe, and removed
//! with the last reference.
//!
//! Invariant: a row's `live_bytes` is the total length of all extents that reference it, from
//! objects, parts and replaced versions not yet released. No row has zero live bytes. (The sender's
//! value of `live_bytes` is ignored.)
//!
//! **Late commits.** A commit's shards may have been written using a map older than the last map
//! change (fence) that this group has applied. If a slot of the placement group has moved since,
//! repair may already have marked the slot repaired, and the shard would be missing from its new
//! home. Such a shard therefore gets an override that points to its disk in the older map. Fences
//! carry each epoch's moves, and the last `MOVE_EPOCHS_MAX` epochs with moves are kept; older
//! commits are rejected. A commit is also rejected if it has a shard on a disk that has since been
//! emptied and closed, because that disk may leave the cluster at any moment.

use super::{IndexTxn, malformed, reject, secondary_index, shapes, slots};
use crate::state::keys;
use crate::state::rows::{self, GroupHead, LeaseRow};
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::IndexRejection;
use tenfour_types::bugs::{Bug, is_planted};

use tenfour_types::{
    CommandId, DiskId, Epoch, Extent, Override, PlacementGroupId, ShardIndex, StripeId, StripeRow,
};

/// Validated stripe rows, to be written once the rest of the command has passed its checks.
pub(super) struct ValidatedStripes(Vec<ValidatedRow>);

struct ValidatedRow {
    row: StripeRow,
    exists: bool,
}

impl ValidatedStripes {
    pub(super) fn write(&self, table: &mut dyn TableMut) -> Result<(), TableError> {
        for ValidatedRow { row, exists } in &self.0 {
            secondary_index::update(table, exists.then_some(row), Some(row))?;
            if !exists {
                shapes::record(table, row, 1)?;
            }
            rows::put(table, Space::Stripes, row.id.to_bytes().to_vec(), row)?;
        }
        Ok(())
    }
}

/// Validates a commit's stripes and extents. The extents must add up to `size`.
pub(super) fn check(
    group: &IndexTxn<'_>,
    id: CommandId,
    lease: &LeaseRow,
    size: u64,
    extents: &[Extent],
    stripes: &[StripeRow],
) -> Result<Result<ValidatedStripes, IndexRejection>, TableError> {
    let mut referenced_stripes: BTreeMap<StripeId, (&StripeRow, u64)> = BTreeMap::new();
    for row in stripes {
        if !slots::may_hold_stripes_of(group.table, group.head.group, row.id.meta_group)?
            || row.id.lease != id.lease
            || !row.is_well_formed()
        {
            return Ok(Err(malformed(
                "a stripe belongs to another group or lease, or is empty",
            )));
        }
        if referenced_stripes.insert(row.id, (row, 0)).is_some() {
            return Ok(Err(malformed("duplicate stripe")));
        }
    }
    let mut extent_bytes = 0u64;
    for extent in extents {
        let Some((row, referenced_bytes)) = referenced_stripes.get_mut(&extent.stripe) else {
            return Ok(Err(malformed(
                "an extent refers to a stripe that is not in the command",
            )));
        };
        let end = u64::from(extent.offset) + u64::from(extent.bytes);
        if extent.bytes == 0 || end > u64::from(row.data_bytes) {
            return Ok(Err(malformed(
                "an extent is empty or extends beyond its stripe",
            )));
        }
        *referenced_bytes += u64::from(extent.bytes);
        extent_bytes = extent_bytes.saturating_add(u64::from(extent.bytes));
    }
    if extent_bytes != size {
        return Ok(Err(malformed(
            "the extents do not add up to the object size",
        )));
    }
    let mut validated_rows = Vec::with_capacity(referenced_stripes.len());
    for (row, referenced_bytes) in referenced_stripes.into_values() {
        validated_rows.push(reject!(validate_stripe(
            group,
            lease,
            row,
            referenced_bytes
        )?));
    }
    Ok(Ok(ValidatedStripes(validated_rows)))
}

/// Validates one stripe, and returns the row to store.
fn validate_stripe(
    group: &IndexTxn<'_>,
    lease: &LeaseRow,
    submitted_row: &StripeRow,
    referenced_bytes: u64,
) -> Result<Result<ValidatedRow, IndexRejection>, TableError> {
    let existing_row: Option<StripeRow> =
        rows::get(group.table, Space::Stripes, &submitted_row.id.to_bytes())?;
    let total_live_bytes = existing_row
        .as_ref()
        .map_or(0, |row| u64::from(row.live_bytes))
        .saturating_add(referenced_bytes);
    let Ok(live_bytes) = u32::try_from(total_live_bytes) else {
        return Ok(Err(malformed("a stripe's live byte count overflows")));
    };
    if live_bytes == 0 {
        return Ok(Err(malformed("a stripe is not referenced by any extent")));
    }
    if let Some(existing_row) = existing_row {
        let is_same = existing_row.digests == submitted_row.digests
            && existing_row.data_bytes == submitted_row.data_bytes
            && existing_row.group == submitted_row.group;
        return Ok(if is_same {
            Ok(ValidatedRow {
                row: StripeRow {
                    live_bytes,
                    ..existing_row
                },
                exists: true,
            })
        } else {
            Err(malformed("a stripe differs from its existing row"))
        });
    }
    if submitted_row.id.counter < lease.watermark.stripes_below {
        return Ok(Err(malformed("a stripe was already abandoned")));
    }
    if submitted_row.epoch < group.head.moves_kept_after {
        return Ok(Err(IndexRejection::StaleEpoch {
            oldest: group.head.moves_kept_after,
        }));
    }
    let mut row = StripeRow {
        live_bytes,
        ..submitted_row.clone()
    };
    if row.epoch < group.head.last_move_epoch && !is_planted(Bug::NoEpochCheck) {
        let moved_slots = slots_moved_since(group.table, &group.head, row.group, row.epoch)?;
        row.overrides.extend(
            moved_slots
                .into_iter()
                .filter(|(index, _)| submitted_row.shape().stores(*index))
                .filter(|(index, _)| submitted_row.override_for(*index).is_none())
                .map(|(index, disk)| Override { index, disk }),
        );
        row.overrides.sort_by_key(|entry| entry.index);
    }
    for entry in &row.overrides {
        if group
            .table
            .get(Space::State, &keys::closed_disk(entry.disk))?
            .is_some()
        {
            return Ok(Err(IndexRejection::StaleEpoch {
                oldest: group.head.epoch,
            }));
        }
    }
    Ok(Ok(ValidatedRow { row, exists: false }))
}

/// Returns the placement group's slots whose disk has changed since `epoch`, each with its disk at
/// `epoch`.
pub(super) fn slots_moved_since(
    table: &dyn Table,
    head: &GroupHead,
    group: PlacementGroupId,
    epoch: Epoch,
) -> Result<BTreeMap<ShardIndex, DiskId>, TableError> {
    let mut moved_slots: BTreeMap<ShardIndex, (DiskId, DiskId)> = BTreeMap::new();
    let mut scan_epoch = Epoch(epoch.0 + 1);
    while scan_epoch <= head.last_move_epoch {
        // One seek per epoch: it finds the group's moves in that epoch, or else the next epoch that
        // has moves.
        let mut next_epoch = None;
        table.scan(
            Space::State,
            &keys::moves(scan_epoch, Some(group), None),
            &mut |key, value| {
                let Some((epoch, move_group, index)) = keys::parse_move(key) else {
                    return Ok(ScanControl::Stop);
                };
                if epoch != scan_epoch || move_group != group {
                    next_epoch = Some(epoch);
                    return Ok(ScanControl::Stop);
                }
                let (from, to): (DiskId, DiskId) = rows::decode(value)?;
                moved_slots.entry(index).or_insert((from, to)).1 = to;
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
        .filter(|(_, (from, to))| from != to)
        .map(|(index, (from, _))| (index, from))
        .collect())
}

/// Subtracts an extent from its stripe's live bytes, and removes the row when they reach zero.
///
/// A missing row is not an error here, because an error would permanently stop every replica at the
/// same entry over an accounting mismatch.
pub(super) fn release_extent(table: &mut dyn TableMut, extent: &Extent) -> Result<(), TableError> {
    let key = extent.stripe.to_bytes();
    let Some(mut row): Option<StripeRow> = rows::get(table, Space::Stripes, &key)? else {
        return Ok(());
    };
    row.live_bytes = row.live_bytes.saturating_sub(extent.bytes);
    if is_planted(Bug::SubtractTwice) {
        row.live_bytes = row.live_bytes.saturating_sub(extent.bytes);
    }
    if row.live_bytes == 0 {
        secondary_index::update(table, Some(&row), None)?;
        shapes::record(table, &row, -1)?;
        table.remove(Space::Stripes, &key);
        return Ok(());
    }
    rows::put(table, Space::Stripes, key.to_vec(), &row)
}

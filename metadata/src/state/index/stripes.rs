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

use super::{IndexTxn, malformed, reject, secondary_index, slots};
use crate::state::keys;
use crate::state::rows::{self, GroupHead, LeaseRow};
use crate::table::{Scan, Space, Table, TableError, TableMut};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::IndexRejection;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tenfour_types::{
    CommandId, Epoch, Extent, GroupId, Override, ShardIndex, StripeId, StripeRow, TargetId,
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
    let mut referenced: BTreeMap<StripeId, (&StripeRow, u64)> = BTreeMap::new();
    for row in stripes {
        let data_bytes = 1..=STRIPE_DATA_BYTES_MAX as u32;
        if !slots::may_hold_stripes_of(group.table, group.head.group, row.id.meta_group)?
            || row.id.lease != id.lease
            || !data_bytes.contains(&row.data_bytes)
        {
            return Ok(Err(malformed(
                "a stripe belongs to another group or lease, or is empty",
            )));
        }
        if referenced.insert(row.id, (row, 0)).is_some() {
            return Ok(Err(malformed("duplicate stripe")));
        }
    }
    let mut total = 0u64;
    for extent in extents {
        let Some((row, live)) = referenced.get_mut(&extent.stripe) else {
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
        *live += u64::from(extent.bytes);
        total = total.saturating_add(u64::from(extent.bytes));
    }
    if total != size {
        return Ok(Err(malformed(
            "the extents do not add up to the object size",
        )));
    }
    let mut admitted = Vec::with_capacity(referenced.len());
    for (row, live) in referenced.into_values() {
        admitted.push(reject!(admit(group, lease, row, live)?));
    }
    Ok(Ok(ValidatedStripes(admitted)))
}

/// Validates one stripe, and returns the row to store.
fn admit(
    group: &IndexTxn<'_>,
    lease: &LeaseRow,
    submitted: &StripeRow,
    live: u64,
) -> Result<Result<ValidatedRow, IndexRejection>, TableError> {
    let existing: Option<StripeRow> =
        rows::get(group.table, Space::Stripes, &submitted.id.to_bytes())?;
    let live = existing
        .as_ref()
        .map_or(0, |row| u64::from(row.live_bytes))
        .saturating_add(live);
    let Ok(live_bytes) = u32::try_from(live) else {
        return Ok(Err(malformed("a stripe's live byte count overflows")));
    };
    if live_bytes == 0 {
        return Ok(Err(malformed("a stripe is not referenced by any extent")));
    }
    if let Some(existing) = existing {
        let is_same = existing.digests == submitted.digests
            && existing.data_bytes == submitted.data_bytes
            && existing.group == submitted.group;
        return Ok(if is_same {
            Ok(ValidatedRow {
                row: StripeRow {
                    live_bytes,
                    ..existing
                },
                exists: true,
            })
        } else {
            Err(malformed("a stripe differs from its existing row"))
        });
    }
    if submitted.id.counter < lease.watermark.stripes_below {
        return Ok(Err(malformed("a stripe was already abandoned")));
    }
    if submitted.epoch < group.head.moves_since {
        return Ok(Err(IndexRejection::StaleEpoch {
            oldest: group.head.moves_since,
        }));
    }
    let mut row = StripeRow {
        live_bytes,
        ..submitted.clone()
    };
    if row.epoch < group.head.moves_until && !is_planted(Bug::NoEpochCheck) {
        let moved = moved_since(group.table, &group.head, row.group, row.epoch)?;
        row.overrides.extend(
            moved
                .into_iter()
                .filter(|(index, _)| submitted.override_for(*index).is_none())
                .map(|(index, target)| Override { index, target }),
        );
        row.overrides.sort_by_key(|entry| entry.index);
    }
    for entry in &row.overrides {
        if group
            .table
            .get(Space::State, &keys::closed_target(entry.target))?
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
pub(super) fn moved_since(
    table: &dyn Table,
    head: &GroupHead,
    group: GroupId,
    epoch: Epoch,
) -> Result<BTreeMap<ShardIndex, TargetId>, TableError> {
    let mut moved: BTreeMap<ShardIndex, (TargetId, TargetId)> = BTreeMap::new();
    let mut scan_epoch = Epoch(epoch.0 + 1);
    while scan_epoch <= head.moves_until {
        // One seek per epoch: it finds the group's moves in that epoch, or else the next epoch that
        // has moves.
        let mut next_epoch = None;
        table.scan(
            Space::State,
            &keys::moves(scan_epoch, Some(group), None),
            &mut |key, value| {
                let Some((epoch, move_group, index)) = keys::parse_move(key) else {
                    return Ok(Scan::Stop);
                };
                if epoch != scan_epoch || move_group != group {
                    next_epoch = Some(epoch);
                    return Ok(Scan::Stop);
                }
                let (from, to): (TargetId, TargetId) = rows::decode(value)?;
                moved.entry(index).or_insert((from, to)).1 = to;
                Ok(Scan::Continue)
            },
        )?;
        scan_epoch = match next_epoch {
            Some(epoch) => epoch.max(Epoch(scan_epoch.0 + 1)),
            None => break,
        };
    }
    Ok(moved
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
    if is_planted(Bug::CreditTwice) {
        row.live_bytes = row.live_bytes.saturating_sub(extent.bytes);
    }
    if row.live_bytes == 0 {
        secondary_index::update(table, Some(&row), None)?;
        table.remove(Space::Stripes, &key);
        return Ok(());
    }
    rows::put(table, Space::Stripes, key.to_vec(), &row)
}

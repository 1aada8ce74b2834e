//! Overrides, which record shards that are not on their home disk. Finds the stripes that have
//! overrides, and clears the overrides once repair has moved the shards home.
//!
//! Invariant: a stripe has a marker row if and only if it has overrides, so these few stripes can
//! be found without a full scan. (Rows written by an older release have no marker until they next
//! change.)
//!
//! An override is cleared by compare-and-swap: only if it is the override that repair saw, and only
//! if the shard's home is still the disk where repair stored the shard. The second condition holds
//! if the shard's slot has not moved since the map epoch in the command. A slot that has moved
//! since then has a new home, whose repair started after this group committed the move, and will
//! therefore find the row.

use super::{IndexTxn, malformed, secondary_index, stripes};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::{
    DisplacedShard, IndexDone, IndexRejection, IndexReply, STRIPES_MAX,
};
use tenfour_types::{DiskId, Epoch, StripeId, StripeRow};

/// Clears the overrides of shards that are now on their home disk.
pub(super) fn clear(
    group: &mut IndexTxn<'_>,
    epoch: Epoch,
    shards: &[DisplacedShard],
) -> Result<IndexReply, TableError> {
    if epoch > group.head.epoch {
        return Ok(Err(malformed(
            "the map epoch is newer than this group's last fence",
        )));
    }
    if epoch < group.head.moves_kept_after {
        return Ok(Err(IndexRejection::StaleEpoch {
            oldest: group.head.moves_kept_after,
        }));
    }
    for DisplacedShard {
        stripe,
        index,
        disk,
    } in shards
    {
        let key = stripe.to_bytes();
        let Some(mut row): Option<StripeRow> = rows::get(group.table, Space::Stripes, &key)? else {
            continue;
        };
        let has_moved = || {
            stripes::slots_moved_since(group.table, &group.head, row.group, epoch)
                .map(|moved_slots| moved_slots.contains_key(index))
        };
        if row.override_for(*index) != Some(*disk) || has_moved()? {
            continue;
        }
        let old_row = row.clone();
        row.overrides.retain(|entry| entry.index != *index);
        secondary_index::update(group.table, Some(&old_row), Some(&row))?;
        rows::put(group.table, Space::Stripes, key.to_vec(), &row)?;
    }
    Ok(Ok(IndexDone::Done))
}

/// Points overrides at new disks, for shards that moved but are still not on their home disk. Skips
/// closed disks, and overrides that have changed or been cleared in the meantime.
pub(super) fn relocate(
    group: &mut IndexTxn<'_>,
    shards: &[(DisplacedShard, DiskId)],
) -> Result<IndexReply, TableError> {
    for (
        DisplacedShard {
            stripe,
            index,
            disk,
        },
        new_disk,
    ) in shards
    {
        let key = stripe.to_bytes();
        let Some(mut row): Option<StripeRow> = rows::get(group.table, Space::Stripes, &key)? else {
            continue;
        };
        let is_closed = group
            .table
            .get(Space::State, &keys::closed_disk(*new_disk))?
            .is_some();
        let old_row = row.clone();
        let entry = row
            .overrides
            .iter_mut()
            .find(|entry| entry.index == *index && entry.disk == *disk);
        let Some(entry) = entry.filter(|_| !is_closed) else {
            continue;
        };
        entry.disk = *new_disk;
        secondary_index::update(group.table, Some(&old_row), Some(&row))?;
        rows::put(group.table, Space::Stripes, key.to_vec(), &row)?;
    }
    Ok(Ok(IndexDone::Done))
}

/// Returns a page of the stripe rows that have overrides.
pub(super) fn list(
    table: &dyn Table,
    after: Option<StripeId>,
    limit: u32,
) -> Result<Vec<StripeRow>, TableError> {
    let mut start = after.map_or_else(|| keys::state(tag::OVERRIDDEN), keys::overridden);
    if after.is_some() {
        start.push(0);
    }
    let limit = (limit as usize).min(STRIPES_MAX);
    let mut stripe_ids = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        &[tag::OVERRIDDEN],
        &start,
        &mut |key, _| {
            if stripe_ids.len() == limit {
                return Ok(ScanControl::Stop);
            }
            stripe_ids.push(keys::parse_overridden(key).ok_or_else(|| {
                TableError::Corrupt("invalid key in the index of stripes with overrides".into())
            })?);
            Ok(ScanControl::Continue)
        },
    )?;
    stripe_ids
        .into_iter()
        .map(|stripe| rows::get(table, Space::Stripes, &stripe.to_bytes()))
        .filter_map(Result::transpose)
        .collect()
}

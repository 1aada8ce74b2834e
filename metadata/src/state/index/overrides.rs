//! Shard location overrides. This module lists the stripes that have overrides, and clears an
//! override once repair has moved the shard home.
//!
//! Invariant: a stripe has an index entry (`keys::stripe_with_overrides`) if and only if it has
//! overrides. These few stripes can therefore be found without a full scan. As an exception, a
//! stripe row written by an older release gets its entry only when the row next changes.
//!
//! An override is cleared only under two conditions. First, it must still be the one that repair
//! saw. Second, the shard's slot must not have been reassigned since the cluster map epoch that
//! repair used. The shard's home is then still the disk on which repair stored it.
//!
//! If the slot has been reassigned, the override stays, and a later repair moves the shard to its
//! new home. That repair starts only after this metadata group has committed the reassignment, so
//! it will still find the override.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

use super::{ObjectGroupTxn, malformed, secondary_index, stripes};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::{
    DisplacedShard, IndexRejection, IndexReply, IndexSuccess, STRIPES_MAX,
};
use tenfour_types::{DiskId, Epoch, StripeId, StripeRow};

/// Clears the overrides of shards that are now on their home disk. `repair_epoch` is the cluster
/// map epoch that repair used.
pub(super) fn clear_overrides(
    txn: &mut ObjectGroupTxn<'_>,
    repair_epoch: Epoch,
    shards: &[DisplacedShard],
) -> Result<IndexReply, TableError> {
    if repair_epoch > txn.head.epoch {
        return Ok(Err(malformed(
            "the command's cluster map epoch is newer than the last one that this metadata group applied",
        )));
    }
    if repair_epoch < txn.head.oldest_accepted_epoch {
        return Ok(Err(IndexRejection::StaleEpoch {
            oldest: txn.head.oldest_accepted_epoch,
        }));
    }
    for DisplacedShard {
        stripe,
        shard_index,
        disk,
    } in shards
    {
        let stripe_row_key = stripe.to_bytes();
        let Some(mut row): Option<StripeRow> =
            rows::get(txn.table, Space::Stripes, &stripe_row_key)?
        else {
            continue;
        };
        let was_slot_reassigned = || {
            stripes::slots_moved_since(txn.table, &txn.head, row.group, repair_epoch)
                .map(|moved_slots| moved_slots.contains_key(shard_index))
        };
        if row.override_for(*shard_index) != Some(*disk) || was_slot_reassigned()? {
            continue;
        }
        let old_row = row.clone();
        row.overrides
            .retain(|shard_override| shard_override.index != *shard_index);
        secondary_index::update_stripe_index(txn.table, Some(&old_row), Some(&row))?;
        rows::put(txn.table, Space::Stripes, stripe_row_key.to_vec(), &row)?;
    }
    Ok(Ok(IndexSuccess::Done))
}

/// Updates the overrides of shards that repair has moved from one non-home disk to another. Skips
/// an override if the new disk is closed to new shards, or if the override has changed or been
/// cleared in the meantime.
pub(super) fn relocate_overrides(
    txn: &mut ObjectGroupTxn<'_>,
    shards: &[(DisplacedShard, DiskId)],
) -> Result<IndexReply, TableError> {
    for (
        DisplacedShard {
            stripe,
            shard_index,
            disk,
        },
        new_disk_id,
    ) in shards
    {
        let stripe_row_key = stripe.to_bytes();
        let Some(mut row): Option<StripeRow> =
            rows::get(txn.table, Space::Stripes, &stripe_row_key)?
        else {
            continue;
        };
        let is_new_disk_closed = txn
            .table
            .get(Space::State, &keys::closed_disk(*new_disk_id))?
            .is_some();
        let old_row = row.clone();
        let matching_override = row.overrides.iter_mut().find(|shard_override| {
            shard_override.index == *shard_index && shard_override.disk == *disk
        });
        let Some(matching_override) = matching_override.filter(|_| !is_new_disk_closed) else {
            continue;
        };
        matching_override.disk = *new_disk_id;
        secondary_index::update_stripe_index(txn.table, Some(&old_row), Some(&row))?;
        rows::put(txn.table, Space::Stripes, stripe_row_key.to_vec(), &row)?;
    }
    Ok(Ok(IndexSuccess::Done))
}

/// Returns a page of the stripe rows that have overrides.
pub(super) fn list_stripes_with_overrides(
    table: &dyn Table,
    start_after: Option<StripeId>,
    limit: u32,
) -> Result<Vec<StripeRow>, TableError> {
    let mut start_key = start_after.map_or_else(
        || keys::state(tag::STRIPE_WITH_OVERRIDES),
        keys::stripe_with_overrides,
    );
    if start_after.is_some() {
        start_key.push(0);
    }
    let limit = (limit as usize).min(STRIPES_MAX);
    let mut stripe_ids = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        &[tag::STRIPE_WITH_OVERRIDES],
        &start_key,
        &mut |key, _| {
            if stripe_ids.len() == limit {
                return Ok(ScanControl::Stop);
            }
            stripe_ids.push(keys::parse_stripe_with_overrides(key).ok_or_else(|| {
                TableError::Corrupt("invalid key in the index of stripes with overrides".into())
            })?);
            Ok(ScanControl::Continue)
        },
    )?;
    stripe_ids
        .into_iter()
        .map(|stripe_id| rows::get(table, Space::Stripes, &stripe_id.to_bytes()))
        .filter_map(Result::transpose)
        .collect()
}

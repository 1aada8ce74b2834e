//! Reports the state of stripes, so that storage nodes can tell whether their shards are still
//! needed.
//!
//! A stripe id has three parts: a metadata group, a lease, and a per-lease `counter`. The lease
//! identifies the session of the gateway that wrote the stripe. That gateway periodically publishes
//! a *watermark*, and promises to commit no more stripes whose `counter` is below it.
//!
//! Invariant: [`StripeState::Garbage`] is final. A stripe is reported as garbage only if it has no
//! row and can never be committed. That is the case if its lease has ended, or if its `counter` is
//! below the watermark (see `stripes::validate_stripes`). A stripe is never reported as garbage if
//! its id names an unrelated metadata group, or a lease newer than any that this group knows.
//!
//! After a metadata group is split, each resulting group reports only on its own object keys. A
//! stripe is then garbage only if its original group and all of that group's descendants report it
//! as garbage.

use super::slots;
use crate::state::rows::{self, GroupHead, LeaseRow};
use crate::table::{Space, Table, TableError};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{STRIPE_STATES_MAX, StripeState};
use tenfour_types::{LeaseId, StripeId, StripeRow};

/// Returns the state of each stripe, in request order.
pub(super) fn stripe_states(
    table: &dyn Table,
    stripe_ids: &[StripeId],
) -> Result<Vec<StripeState>, TableError> {
    if stripe_ids.is_empty() {
        return Ok(Vec::new());
    }
    let head = GroupHead::load(table)?;
    let lease_rows = rows::load_lease_rows(table)?;
    let ancestor_group_ids = slots::load_ancestor_group_ids(table)?;
    let stripe_state = |stripe_id: &StripeId| {
        if stripe_id.meta_group != head.group_id
            && !ancestor_group_ids.contains(&stripe_id.meta_group)
        {
            return Ok(StripeState::Unknown);
        }
        let row: Option<StripeRow> = rows::get(table, Space::Stripes, &stripe_id.to_bytes())?;
        Ok(match row {
            Some(StripeRow {
                group: placement_group,
                overrides,
                ..
            }) => StripeState::Referenced {
                placement_group,
                overrides,
            },
            None => state_without_row(&lease_rows, *stripe_id),
        })
    };
    stripe_ids
        .iter()
        .take(STRIPE_STATES_MAX)
        .map(stripe_state)
        .collect()
}

/// Returns the state of a stripe that has no row.
pub(super) fn state_without_row(
    lease_rows: &BTreeMap<LeaseId, LeaseRow>,
    stripe_id: StripeId,
) -> StripeState {
    match lease_rows.get(&stripe_id.lease) {
        Some(lease_row)
            if lease_row.ended_by_fence.is_some()
                || stripe_id.counter < lease_row.watermark.stripes_below =>
        {
            StripeState::Garbage
        }
        Some(_) => StripeState::Undecided,
        // Lease ids only increase. An unknown lease id that is lower than the newest known id
        // therefore belongs to a lease that has ended and been pruned.
        None if lease_rows
            .last_key_value()
            .is_some_and(|(newest_lease_id, _)| stripe_id.lease < *newest_lease_id) =>
        {
            StripeState::Garbage
        }
        None => StripeState::Unknown,
    }
}

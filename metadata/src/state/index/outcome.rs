//! Reports the state of stripes, so that nodes can tell whether their shards are still needed.
//!
//! Invariant: [`StripeState::Garbage`] is final. It is reported only for a stripe that has no row
//! and can never be committed: either its lease has ended, or its number is below the lease's
//! watermark (`stripes::check`). A stripe that is unknown to this group is never reported as
//! garbage. If the stripe's original group was split, the result covers only this group's keys: the
//! stripe is garbage only when the original group and all its descendants report it as garbage.

use super::slots;
use crate::state::rows::{self, GroupHead, LeaseRow};
use crate::table::{Space, Table, TableError};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{STRIPE_STATES_MAX, StripeState};
use tenfour_types::{LeaseId, StripeId, StripeRow};

/// Returns the state of each stripe, in request order.
pub(super) fn stripe_states(
    table: &dyn Table,
    stripes: &[StripeId],
) -> Result<Vec<StripeState>, TableError> {
    if stripes.is_empty() {
        return Ok(Vec::new());
    }
    let (head, leases, ancestors) = (
        GroupHead::load(table)?,
        rows::leases(table)?,
        slots::ancestors(table)?,
    );
    let stripe_state = |stripe: &StripeId| {
        if stripe.meta_group != head.group && !ancestors.contains(&stripe.meta_group) {
            return Ok(StripeState::Unknown);
        }
        let row: Option<StripeRow> = rows::get(table, Space::Stripes, &stripe.to_bytes())?;
        Ok(match row {
            Some(StripeRow {
                group, overrides, ..
            }) => StripeState::Referenced { group, overrides },
            None => state_without_row(&leases, *stripe),
        })
    };
    stripes
        .iter()
        .take(STRIPE_STATES_MAX)
        .map(stripe_state)
        .collect()
}

/// Returns the state of a stripe that has no row.
pub(super) fn state_without_row(
    leases: &BTreeMap<LeaseId, LeaseRow>,
    stripe: StripeId,
) -> StripeState {
    match leases.get(&stripe.lease) {
        Some(lease)
            if lease.ended_by_fence.is_some() || stripe.counter < lease.watermark.stripes_below =>
        {
            StripeState::Garbage
        }
        Some(_) => StripeState::Undecided,
        // Lease ids increase, so an unknown lease below the newest one ended long ago and was
        // pruned.
        None if leases
            .last_key_value()
            .is_some_and(|(newest_lease, _)| stripe.lease < *newest_lease) =>
        {
            StripeState::Garbage
        }
        None => StripeState::Unknown,
    }
}

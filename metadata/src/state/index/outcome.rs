//! What became of a stripe, for those who hold its shards and want to know whether anybody needs them.
//!
//! Invariant: [`StripeState::Garbage`] is for ever. It is said only of a stripe without a row that no commit can bring back: its lease has
//! ended, so that every commit under it is refused, or its number is below the lease's watermark, so that a commit which names it
//! again is (`stripes::check`). What this group knows nothing of is never called gone. Of a stripe that is named by a group which was split, it holds for this group's
//! keys alone: only when all groups of the family say so is the stripe gone.

use super::slots;
use crate::state::rows::{self, GroupHead, LeaseRow};
use crate::table::{Space, Table, TableError};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{STRIPE_STATES_MAX, StripeState};
use tenfour_types::{LeaseId, StripeId, StripeRow};

/// The fates of stripes, in their order.
pub(super) fn stripe_states(table: &dyn Table, stripes: &[StripeId]) -> Result<Vec<StripeState>, TableError> {
    if stripes.is_empty() {
        return Ok(Vec::new());
    }
    let (head, leases, ancestors) = (GroupHead::load(table)?, rows::leases(table)?, slots::ancestors(table)?);
    let outcome = |stripe: &StripeId| {
        if stripe.meta_group != head.group && !ancestors.contains(&stripe.meta_group) {
            return Ok(StripeState::Unknown);
        }
        let row: Option<StripeRow> = rows::get(table, Space::Stripes, &stripe.to_bytes())?;
        Ok(match row {
            Some(StripeRow { group, overrides, .. }) => StripeState::Referenced { group, overrides },
            None => state_without_row(&leases, *stripe),
        })
    };
    stripes.iter().take(STRIPE_STATES_MAX).map(outcome).collect()
}

/// What became of a stripe without a row.
pub(super) fn state_without_row(leases: &BTreeMap<LeaseId, LeaseRow>, stripe: StripeId) -> StripeState {
    match leases.get(&stripe.lease) {
        Some(lease) if lease.ended.is_some() || stripe.counter < lease.watermark.stripes_below => {
            StripeState::Garbage
        }
        Some(_) => StripeState::Undecided,
        // Leases are numbered in their order: one that ended so long ago that it was forgotten has later ones.
        None if leases.last_key_value().is_some_and(|(newest, _)| stripe.lease < *newest) => {
            StripeState::Garbage
        }
        None => StripeState::Unknown,
    }
}

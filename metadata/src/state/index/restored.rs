//! Helpers for reconciling a restored metadata group with the shards on the disks.
//!
//! Shards that moved after the backup are not where the restored cluster map expects them, so their
//! locations must be corrected. A shard may also belong to a stripe that has no row. Such a stripe
//! was either written after the backup or freed before it, and the two cases must be told apart.

use super::outcome::state_without_row;
use super::secondary_index;
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::StripeState;
use tenfour_types::{PlacementOverride, StripeId, StripeRow};

/// Replaces a stripe's overrides, which record the shards that are not on their assigned disks.
pub fn replace_overrides(
    table: &mut dyn TableMut,
    row: &StripeRow,
    overrides: Vec<PlacementOverride>,
) -> Result<(), TableError> {
    let new_row = StripeRow {
        overrides,
        ..row.clone()
    };
    secondary_index::update_stripe_index(table, Some(row), Some(&new_row))?;
    rows::put(table, Space::Stripes, row.id.to_bytes().to_vec(), &new_row)
}

/// Whether a stripe without a row was abandoned or freed before the backup. If so, it is garbage,
/// and not data that was written after the backup.
pub fn was_garbage_before_backup(
    table: &dyn Table,
    stripe_id: StripeId,
) -> Result<bool, TableError> {
    Ok(state_without_row(&rows::load_lease_rows(table)?, stripe_id) == StripeState::Garbage)
}

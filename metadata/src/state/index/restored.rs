//! Adjusts a restored metadata group, so that its rows point to where the shards actually are.
//!
//! Shards that moved between the backup and the loss of the metadata are not where the restored map
//! expects them. Also, shards on disk may belong to a stripe that has no row, for two reasons that
//! must be told apart: the stripe was written after the backup, or it was released before the
//! backup.

use super::outcome::state_without_row;
use super::secondary_index;
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::StripeState;
use tenfour_types::{Override, StripeId, StripeRow};

/// Replaces a stripe's overrides, which record the shards that are not on their assigned disks.
pub fn replace_overrides(
    table: &mut dyn TableMut,
    row: &StripeRow,
    overrides: Vec<Override>,
) -> Result<(), TableError> {
    let new_row = StripeRow {
        overrides,
        ..row.clone()
    };
    secondary_index::update(table, Some(row), Some(&new_row))?;
    rows::put(table, Space::Stripes, row.id.to_bytes().to_vec(), &new_row)
}

/// Whether a stripe without a row was abandoned or released before the backup, and so is garbage
/// rather than newer data.
pub fn is_garbage(table: &dyn Table, stripe: StripeId) -> Result<bool, TableError> {
    Ok(state_without_row(&rows::leases(table)?, stripe) == StripeState::Garbage)
}

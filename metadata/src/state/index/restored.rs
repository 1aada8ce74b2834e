//! An index group after its state was restored: its rows are made to say where the disks really hold their shards.
//!
//! Shards that were moved between the backup and the loss are where the restored map does not look for them. What was written since has no
//! row, and is told apart from what the table had let go when it was backed up.

use super::outcome::state_without_row;
use super::secondary_index;
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::StripeState;
use tenfour_types::{Override, StripeId, StripeRow};

/// Says where a stripe's shards are that are not at home.
pub fn relocate(
    table: &mut dyn TableMut,
    row: &StripeRow,
    overrides: Vec<Override>,
) -> Result<(), TableError> {
    let relocated = StripeRow { overrides, ..row.clone() };
    secondary_index::update(table, Some(row), Some(&relocated))?;
    rows::put(table, Space::Stripes, row.id.to_bytes().to_vec(), &relocated)
}

/// Whether a stripe without a row was given up or let go before the state was backed up, so that it is garbage and not news.
pub fn was_decided(table: &dyn Table, stripe: StripeId) -> Result<bool, TableError> {
    Ok(state_without_row(&rows::leases(table)?, stripe) == StripeState::Garbage)
}

//! How far lifecycle is with the rows of the group: kept here, so that another gateway goes on where one has ended.

use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{IndexDone, IndexReply, LifecycleRound};

/// The last round, as far as it is known to be.
pub(super) fn round(table: &dyn Table) -> Result<LifecycleRound, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::LIFECYCLE))?.unwrap_or_default())
}

/// Notes a round that is later, or further.
pub(super) fn record_progress(
    table: &mut dyn TableMut,
    new: &LifecycleRound,
) -> Result<IndexReply, TableError> {
    if *new > round(table)? {
        rows::put(table, Space::State, keys::state(tag::LIFECYCLE), new)?;
    }
    Ok(Ok(IndexDone::Done))
}

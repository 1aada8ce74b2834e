//! Progress of the group's lifecycle scan, stored here so that another gateway can resume it.

use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{IndexDone, IndexReply, LifecycleRound};

/// Returns the last recorded progress of the latest lifecycle scan.
pub(super) fn load_progress(table: &dyn Table) -> Result<LifecycleRound, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::LIFECYCLE))?.unwrap_or_default())
}

/// Records the progress if it is ahead of the stored progress.
pub(super) fn record_progress(
    table: &mut dyn TableMut,
    progress: &LifecycleRound,
) -> Result<IndexReply, TableError> {
    if *progress > load_progress(table)? {
        rows::put(table, Space::State, keys::state(tag::LIFECYCLE), progress)?;
    }
    Ok(Ok(IndexDone::Done))
}

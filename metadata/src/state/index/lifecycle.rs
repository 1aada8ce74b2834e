//! Progress of the scan that applies S3 lifecycle rules to a metadata group's objects. A gateway
//! runs the scan. The progress is stored in the group, so that another gateway can resume it.

use crate::state::keys::tag;
use crate::state::rows;
use crate::table::{Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{IndexReply, IndexSuccess, LifecycleScanProgress};

/// Returns the last recorded progress of the latest lifecycle scan.
pub(super) fn load_progress(table: &dyn Table) -> Result<LifecycleScanProgress, TableError> {
    Ok(rows::get_singleton(table, tag::LIFECYCLE_PROGRESS)?.unwrap_or_default())
}

/// Stores `progress`, unless the stored progress is already at least as far.
pub(super) fn record_progress(
    table: &mut dyn TableMut,
    progress: &LifecycleScanProgress,
) -> Result<IndexReply, TableError> {
    if *progress > load_progress(table)? {
        rows::put_singleton(table, tag::LIFECYCLE_PROGRESS, progress)?;
    }
    Ok(Ok(IndexSuccess::Done))
}

//! The operators' settings for background jobs and maintenance.

use super::ClusterTxn;
use crate::state::keys::tag;
use crate::state::rows;
use crate::table::{Table, TableError};
use tenfour_metadata_client::api::ClusterReply;
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_metadata_client::api::jobs::{JobChange, JobSettings};

pub(super) fn change(
    txn: &mut ClusterTxn<'_>,
    change: &JobChange,
) -> Result<ClusterReply, TableError> {
    let mut settings = load_job_settings(txn.table)?;
    settings.apply(change.clone());
    rows::put_singleton(txn.table, tag::JOB_SETTINGS, &settings)?;
    Ok(Ok(ClusterSuccess::Done))
}

pub fn load_job_settings(table: &dyn Table) -> Result<JobSettings, TableError> {
    Ok(rows::get_singleton(table, tag::JOB_SETTINGS)?.unwrap_or_default())
}

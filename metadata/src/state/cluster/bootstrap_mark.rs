//! The state mark ([`StateMark`]) is a random id that changes whenever the metadata is reset or
//! restored. Storage nodes use it to detect these events.
//!
//! Invariant: the mark is replaced only by compare-and-swap. Of several concurrent requests, one
//! wins, and all of them receive the winner's mark.

use super::ClusterTxn;
use crate::state::keys::tag;
use crate::state::rows;
use crate::table::{Table, TableError};
use tenfour_metadata_client::api::cluster::{ClusterReply, ClusterSuccess, StateMark};

pub(super) fn load_mark(table: &dyn Table) -> Result<Option<StateMark>, TableError> {
    rows::get_singleton(table, tag::STATE_MARK)
}

/// Stores `new_mark` if there is no mark yet, or if the current mark's id is `expected_mark_id`.
/// Returns the mark that is in effect afterwards.
pub(super) fn compare_and_swap_mark(
    txn: &mut ClusterTxn<'_>,
    expected_mark_id: Option<u128>,
    new_mark: StateMark,
) -> Result<ClusterReply, TableError> {
    let current_mark = load_mark(txn.table)?;
    if let Some(existing_mark) = current_mark.filter(|mark| Some(mark.id) != expected_mark_id) {
        return Ok(Ok(ClusterSuccess::StateMark(existing_mark)));
    }
    rows::put_singleton(txn.table, tag::STATE_MARK, &new_mark)?;
    Ok(Ok(ClusterSuccess::StateMark(new_mark)))
}

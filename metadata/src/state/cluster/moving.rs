//! Moves of a metadata group between replicas. Only one group moves at a time, and never one that
//! is being split.

use super::locations::{locations, save};
use super::{ClusterTxn, splitting};
use crate::table::TableError;
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, GroupMove, Location};
use tenfour_types::MetaGroupId;

pub(super) fn start(
    cluster: &mut ClusterTxn<'_>,
    group: MetaGroupId,
    from: u64,
    to: u64,
) -> Result<ClusterReply, TableError> {
    let mut locations = locations(cluster.table)?.unwrap_or_default();
    if let Some(current_move) = &locations.current_move {
        return Ok(Err(ClusterRejection::MoveInProgress(current_move.group)));
    }
    // The child of a split starts on its parent's replicas.
    if let Some(split) = splitting::splits(cluster.table)?.current
        && [split.parent, split.child].contains(&group)
    {
        return Ok(Err(ClusterRejection::SplitInProgress(split.parent)));
    }
    let can_move =
        |location: &Location| location.replicas.contains(&from) && !location.replicas.contains(&to);
    let exists = (1..=splitting::group_count(cluster.table)?).contains(&group.0);
    if !exists || from == to || !locations.groups.get(&group).is_none_or(can_move) {
        return Ok(Err(ClusterRejection::CannotMove(group)));
    }
    locations.current_move = Some(GroupMove {
        group,
        from,
        to,
        is_cancelled: false,
    });
    save(cluster, &locations)
}

/// Cancels the move in progress.
pub(super) fn cancel(cluster: &mut ClusterTxn<'_>) -> Result<ClusterReply, TableError> {
    let mut locations = locations(cluster.table)?.unwrap_or_default();
    let Some(current_move) = &mut locations.current_move else {
        return Ok(Err(ClusterRejection::NoMoveToCancel));
    };
    current_move.is_cancelled = true;
    save(cluster, &locations)
}

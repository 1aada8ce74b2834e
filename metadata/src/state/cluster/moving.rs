//! Tracks the move of a metadata group from one replica to another. Only one group moves at a time,
//! and a group cannot move while it is being split.

use super::locations::{locations, save};
use super::{ClusterTxn, splitting};
use crate::table::TableError;
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, GroupMove, Location};
use tenfour_types::MetaGroupId;

pub(super) fn start(
    txn: &mut ClusterTxn<'_>,
    group: MetaGroupId,
    source_replica: u64,
    destination_replica: u64,
) -> Result<ClusterReply, TableError> {
    let mut locations = locations(txn.table)?.unwrap_or_default();
    if let Some(current_move) = &locations.current_move {
        return Ok(Err(ClusterRejection::MoveInProgress(current_move.group)));
    }
    // A group cannot move during a split, because the child starts on its parent's replicas.
    if let Some(split) = splitting::splits(txn.table)?.current
        && [split.parent, split.child].contains(&group)
    {
        return Ok(Err(ClusterRejection::SplitInProgress(split.parent)));
    }
    let can_move = |location: &Location| {
        location.replicas.contains(&source_replica)
            && !location.replicas.contains(&destination_replica)
    };
    let group_exists = (1..=splitting::object_group_count(txn.table)?).contains(&group.0);
    if !group_exists
        || source_replica == destination_replica
        || !locations.groups.get(&group).is_none_or(can_move)
    {
        return Ok(Err(ClusterRejection::CannotMove(group)));
    }
    locations.current_move = Some(GroupMove {
        group,
        from: source_replica,
        to: destination_replica,
        is_cancelled: false,
    });
    save(txn, &locations)
}

/// Marks the move in progress as cancelled. The move ends the next time that the group's voters are
/// recorded in its location.
pub(super) fn cancel_move(txn: &mut ClusterTxn<'_>) -> Result<ClusterReply, TableError> {
    let mut locations = locations(txn.table)?.unwrap_or_default();
    let Some(current_move) = &mut locations.current_move else {
        return Ok(Err(ClusterRejection::NoMoveToCancel));
    };
    current_move.is_cancelled = true;
    save(txn, &locations)
}

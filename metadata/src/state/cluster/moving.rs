//! Tracks the move of a metadata group from one replica to another. Only one group moves at a time,
//! and a group cannot move while it is being split.

use super::locations::{load_locations, save_locations};
use super::{ClusterTxn, splitting};
use crate::table::TableError;
use tenfour_metadata_client::api::cluster::{
    ClusterRejection, ClusterReply, GroupLocation, GroupMove,
};
use tenfour_types::MetaGroupId;

pub(super) fn start_move(
    txn: &mut ClusterTxn<'_>,
    group: MetaGroupId,
    source_replica_id: u64,
    destination_replica_id: u64,
) -> Result<ClusterReply, TableError> {
    let mut locations = load_locations(txn.table)?.unwrap_or_default();
    if let Some(current_move) = &locations.current_move {
        return Ok(Err(ClusterRejection::MoveInProgress(current_move.group)));
    }
    // A group cannot move during a split, because the new group must start on the same replicas as
    // the group being split.
    if let Some(split) = splitting::load_split_status(txn.table)?.current_split
        && [split.parent, split.child].contains(&group)
    {
        return Ok(Err(ClusterRejection::SplitInProgress(split.parent)));
    }
    let can_move = |location: &GroupLocation| {
        location.voter_ids.contains(&source_replica_id)
            && !location.voter_ids.contains(&destination_replica_id)
    };
    let group_exists = (1..=splitting::object_group_count(txn.table)?).contains(&group.0);
    if !group_exists
        || source_replica_id == destination_replica_id
        || !locations.groups.get(&group).is_none_or(can_move)
    {
        return Ok(Err(ClusterRejection::CannotMove(group)));
    }
    locations.current_move = Some(GroupMove {
        group,
        source_replica: source_replica_id,
        destination_replica: destination_replica_id,
        is_cancelled: false,
    });
    save_locations(txn, &locations)
}

/// Marks the move in progress as cancelled. The move ends the next time that the group's voters are
/// reported (see `record_location`).
pub(super) fn cancel_move(txn: &mut ClusterTxn<'_>) -> Result<ClusterReply, TableError> {
    let mut locations = load_locations(txn.table)?.unwrap_or_default();
    let Some(current_move) = &mut locations.current_move else {
        return Ok(Err(ClusterRejection::NoMoveToCancel));
    };
    current_move.is_cancelled = true;
    save_locations(txn, &locations)
}

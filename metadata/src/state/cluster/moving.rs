//! The index group that moves from one replica to another: one at a time, and none that is just split.

use super::locations::{locations, save};
use super::{Cluster, splitting};
use crate::table::TableError;
use tenfour_metadata_client::api::cluster::{ClusterRefusal, ClusterReply, GroupMove, Location};
use tenfour_types::MetaGroupId;

/// Begins to move a group.
pub(super) fn begin(
    cluster: &mut Cluster<'_>,
    group: MetaGroupId,
    from: u64,
    to: u64,
) -> Result<ClusterReply, TableError> {
    let mut locations = locations(cluster.table)?.unwrap_or_default();
    if let Some(current) = &locations.current {
        return Ok(Err(ClusterRefusal::MoveUnderWay(current.group)));
    }
    // The new group begins with the replicas of the one that is split.
    if let Some(split) = splitting::splits(cluster.table)?.current
        && [split.parent, split.child].contains(&group)
    {
        return Ok(Err(ClusterRefusal::SplitUnderWay(split.parent)));
    }
    let can_move = |at: &Location| at.replicas.contains(&from) && !at.replicas.contains(&to);
    let is_there = (1..=splitting::groups(cluster.table)?).contains(&group.0);
    if !is_there || from == to || !locations.groups.get(&group).is_none_or(can_move) {
        return Ok(Err(ClusterRefusal::CannotMove(group)));
    }
    locations.current = Some(GroupMove { group, from, to, is_given_up: false });
    save(cluster, &locations)
}

/// Gives up the move that is under way.
pub(super) fn cancel(cluster: &mut Cluster<'_>) -> Result<ClusterReply, TableError> {
    let mut locations = locations(cluster.table)?.unwrap_or_default();
    let Some(current) = &mut locations.current else { return Ok(Err(ClusterRefusal::NothingMoves)) };
    current.is_given_up = true;
    save(cluster, &locations)
}

//! Tracks which replicas host each metadata group.
//!
//! A group's own Raft log is authoritative for its voters. The cluster configuration group (group
//! 0) keeps a copy of that voter list, called the group's *location*. Clients use the location to
//! find the group.
//!
//! A group can be moved from one replica to another. Until the first such move, no locations are
//! stored, and every replica hosts every group.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::{
    ClusterReply, ClusterSuccess, GroupLocation, GroupLocations, GroupMove,
};
use tenfour_types::MetaGroupId;

/// Returns the locations of metadata groups 1..n. `None` means that every replica hosts every
/// group.
pub fn load_locations(table: &dyn Table) -> Result<Option<GroupLocations>, TableError> {
    rows::get_singleton(table, tag::GROUP_LOCATIONS)
}

pub(super) fn save_locations(
    txn: &mut ClusterTxn<'_>,
    locations: &GroupLocations,
) -> Result<ClusterReply, TableError> {
    rows::put_singleton(txn.table, tag::GROUP_LOCATIONS, locations)?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Records a group's voters. `membership_index` is the log index of the Raft membership entry that
/// lists them. Does nothing if a later membership is already recorded.
pub(super) fn record_location(
    txn: &mut ClusterTxn<'_>,
    group_id: MetaGroupId,
    voter_ids: &BTreeSet<u64>,
    membership_index: u64,
) -> Result<ClusterReply, TableError> {
    let Some(mut locations) = load_locations(txn.table)? else {
        return Ok(Ok(ClusterSuccess::Done));
    };
    if locations
        .groups
        .get(&group_id)
        .is_some_and(|existing_location| existing_location.membership_index > membership_index)
    {
        return Ok(Ok(ClusterSuccess::Done));
    }
    // End the current move only if it was cancelled, or if the reported voters show that the group
    // has moved. A membership that was read before the move started must not end the move.
    let should_end_move = |group_move: &mut GroupMove| {
        let has_moved = !voter_ids.contains(&group_move.source_replica)
            || voter_ids.contains(&group_move.destination_replica);
        group_move.group == group_id && (group_move.is_cancelled || has_moved)
    };
    locations.current_move.take_if(should_end_move);
    locations.groups.insert(
        group_id,
        GroupLocation {
            voter_ids: voter_ids.clone(),
            membership_index,
        },
    );
    save_locations(txn, &locations)
}

/// Enables or disables the automatic moves that spread metadata groups across replicas.
pub(super) fn set_auto_spread(
    txn: &mut ClusterTxn<'_>,
    is_enabled: bool,
) -> Result<ClusterReply, TableError> {
    let locations = load_locations(txn.table)?.unwrap_or_default();
    save_locations(
        txn,
        &GroupLocations {
            is_auto_spread_enabled: is_enabled,
            ..locations
        },
    )
}

pub(super) fn is_group_moving(
    table: &dyn Table,
    group_id: MetaGroupId,
) -> Result<bool, TableError> {
    let current_move = load_locations(table)?.and_then(|locations| locations.current_move);
    Ok(current_move.is_some_and(|group_move| group_move.group == group_id))
}

/// Records that the child group of a split is hosted by the same replicas as its parent.
pub(super) fn inherit_parent_location(
    txn: &mut ClusterTxn<'_>,
    parent_id: MetaGroupId,
    child_id: MetaGroupId,
) -> Result<(), TableError> {
    if let Some(mut locations) = load_locations(txn.table)?
        && let Some(location) = locations.groups.get(&parent_id).cloned()
    {
        locations.groups.insert(child_id, location);
        rows::put_singleton(txn.table, tag::GROUP_LOCATIONS, &locations)?;
    }
    Ok(())
}

/// Clears the locations: after a restore, every replica hosts every group again.
pub(super) fn clear_locations(txn: &mut ClusterTxn<'_>) {
    txn.table
        .remove(Space::State, &keys::state(tag::GROUP_LOCATIONS));
}

//! Tracks which replicas host each metadata group.
//!
//! A group's own log is authoritative for its voters; this is a copy used to locate the group.
//! Until the first move there is no row, and every replica hosts every group.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::{
    ClusterReply, ClusterSuccess, GroupMove, Location, Locations,
};
use tenfour_types::MetaGroupId;

/// Returns the locations of metadata groups 1..n. `None` means that every replica hosts every
/// group.
pub fn locations(table: &dyn Table) -> Result<Option<Locations>, TableError> {
    rows::get(table, Space::State, &keys::state(tag::LOCATIONS))
}

pub(super) fn save(
    cluster: &mut ClusterTxn<'_>,
    locations: &Locations,
) -> Result<ClusterReply, TableError> {
    rows::put(
        cluster.table,
        Space::State,
        keys::state(tag::LOCATIONS),
        locations,
    )?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Records a group's voters. Of two reports, the one from the later position in the group's log
/// wins.
pub(super) fn record_location(
    cluster: &mut ClusterTxn<'_>,
    group: MetaGroupId,
    replicas: &BTreeSet<u64>,
    log_position: u64,
) -> Result<ClusterReply, TableError> {
    let Some(mut locations) = locations(cluster.table)? else {
        return Ok(Ok(ClusterSuccess::Done));
    };
    if locations
        .groups
        .get(&group)
        .is_some_and(|existing| existing.membership_index > log_position)
    {
        return Ok(Ok(ClusterSuccess::Done));
    }
    // A membership read before the move started must not finish the move.
    let is_finished = |group_move: &mut GroupMove| {
        let is_done = !replicas.contains(&group_move.from) || replicas.contains(&group_move.to);
        group_move.group == group && (group_move.is_cancelled || is_done)
    };
    locations.current_move.take_if(is_finished);
    locations.groups.insert(
        group,
        Location {
            replicas: replicas.clone(),
            membership_index: log_position,
        },
    );
    save(cluster, &locations)
}

/// Enables or disables automatic group moves.
pub(super) fn set_auto_balance(
    cluster: &mut ClusterTxn<'_>,
    enabled: bool,
) -> Result<ClusterReply, TableError> {
    let locations = locations(cluster.table)?.unwrap_or_default();
    save(
        cluster,
        &Locations {
            is_auto_spread_enabled: enabled,
            ..locations
        },
    )
}

pub(super) fn is_moving(table: &dyn Table, group: MetaGroupId) -> Result<bool, TableError> {
    let current_move = locations(table)?.and_then(|locations| locations.current_move);
    Ok(current_move.is_some_and(|group_move| group_move.group == group))
}

/// Gives the child of a split the location of its parent.
pub(super) fn inherit_parent_location(
    cluster: &mut ClusterTxn<'_>,
    parent: MetaGroupId,
    child: MetaGroupId,
) -> Result<(), TableError> {
    if let Some(mut locations) = locations(cluster.table)?
        && let Some(location) = locations.groups.get(&parent).cloned()
    {
        locations.groups.insert(child, location);
        rows::put(
            cluster.table,
            Space::State,
            keys::state(tag::LOCATIONS),
            &locations,
        )?;
    }
    Ok(())
}

/// Clears the locations: after a restore, every replica hosts every group again.
pub(super) fn reset(cluster: &mut ClusterTxn<'_>) {
    cluster
        .table
        .remove(Space::State, &keys::state(tag::LOCATIONS));
}

//! Tracks which replicas host each metadata Raft group. Tracking starts when a group is first
//! moved. Until then, every group runs on every replica.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::MetaGroupId;

/// The replicas that host one metadata group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupLocation {
    /// Replica ids of the group's voters.
    pub voter_ids: BTreeSet<u64>,
    /// Index of the membership entry in the group's Raft log that these voters were taken from.
    pub membership_index: u64,
}

/// A move of a metadata group from one replica to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupMove {
    pub group: MetaGroupId,
    pub source_replica: u64,
    pub destination_replica: u64,
    /// Whether the move was cancelled. If so, the destination replica is removed from the group,
    /// unless it has already become a voter.
    pub is_cancelled: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupLocations {
    /// Each group's location, as reported by the group itself. A group has no entry until it has
    /// reported its location.
    pub groups: BTreeMap<MetaGroupId, GroupLocation>,
    /// The move in progress; at most one at a time.
    pub current_move: Option<GroupMove>,
    /// Whether groups move automatically to replicas that host fewer groups.
    pub is_auto_spread_enabled: bool,
}

impl GroupLocations {
    /// Returns whether the replica hosts the group. Also returns true if the group's location is
    /// unknown.
    pub fn may_host(&self, group_id: MetaGroupId, replica_id: u64) -> bool {
        self.groups
            .get(&group_id)
            .is_none_or(|location| location.voter_ids.contains(&replica_id))
    }

    /// Whether the group is known to be hosted only by other replicas, and is not moving to
    /// `replica_id`.
    pub fn is_hosted_elsewhere(&self, group_id: MetaGroupId, replica_id: u64) -> bool {
        let is_incoming = |group_move: &GroupMove| {
            group_move.group == group_id && group_move.destination_replica == replica_id
        };
        !self.may_host(group_id, replica_id) && !self.current_move.as_ref().is_some_and(is_incoming)
    }
}

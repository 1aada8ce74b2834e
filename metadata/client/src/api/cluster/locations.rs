//! Which replicas have each index group, once groups need not be on all of them.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::MetaGroupId;

/// The replicas of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Location {
    /// Those that vote in it.
    pub replicas: BTreeSet<u64>,
    /// The index of the entry of the group's log that made them its voters.
    pub since: u64,
}

/// A group that moves from one replica to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupMove {
    /// The group.
    pub group: MetaGroupId,
    /// The replica that leaves it.
    pub from: u64,
    /// The replica that takes its place.
    pub to: u64,
    /// It is not to move any more: where the new replica does not vote yet, it goes.
    pub is_cancelled: bool,
}

/// Where the index groups are.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Locations {
    /// As the groups themselves have said; one that is missing has yet to.
    pub groups: BTreeMap<MetaGroupId, Location>,
    /// The move that is under way; there is one at a time.
    pub current: Option<GroupMove>,
    /// Groups move by themselves to replicas that have fewer.
    pub is_spread: bool,
}

impl Locations {
    /// Whether a replica is one of a group's, as far as that is known.
    pub fn may_host(&self, group: MetaGroupId, replica: u64) -> bool {
        self.groups.get(&group).is_none_or(|location| location.replicas.contains(&replica))
    }

    /// Whether a group is known to be on other replicas than this one, and does not come to it.
    pub fn is_elsewhere(&self, group: MetaGroupId, replica: u64) -> bool {
        let is_incoming = |current: &GroupMove| current.group == group && current.to == replica;
        !self.may_host(group, replica) && !self.current.as_ref().is_some_and(is_incoming)
    }
}

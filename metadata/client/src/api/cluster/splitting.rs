//! How the index is divided into groups, and how one of these is split.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::{ConfigVersion, MetaGroupId};

/// Most index groups.
pub const INDEX_GROUPS_MAX: u16 = 64;

/// A group with more objects is split by itself, unless the cluster is told otherwise.
pub const OBJECTS_MAX_DEFAULT: u64 = 20_000_000;

/// What became of the index groups since the cluster was founded.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Grouping {
    /// The version of buckets and users since which the groups are these; 0 when none was ever split.
    pub since: ConfigVersion,
    /// Of each group that came by a split: out of which one.
    pub parents: BTreeMap<MetaGroupId, MetaGroupId>,
}

impl Grouping {
    /// The groups that may have a row of a stripe which names this one: itself, and all that came out of it.
    pub fn with_descendants(&self, group: MetaGroupId) -> Vec<MetaGroupId> {
        let mut groups = vec![group];
        // A group has a higher number than the one that it came out of.
        for (child, parent) in &self.parents {
            if groups.contains(parent) {
                groups.push(*child);
            }
        }
        groups
    }
}

/// How far a split is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SplitPhase {
    /// The replicas copy the group, which serves all of its keys.
    Copying,
    /// The new group has half of the keys, and is being founded.
    Bootstrapping,
    /// Both serve, and each removes the rows of the other's keys.
    Trimming,
}

/// A split that is under way.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Split {
    /// The group that is split.
    pub parent: MetaGroupId,
    /// The one that comes out of it.
    pub child: MetaGroupId,
    /// How far it is.
    pub phase: SplitPhase,
    /// The replicas whose copies follow the group.
    pub copied: BTreeSet<u64>,
}

/// Which group is split, and when one is.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Splits {
    /// The split that is under way; there is one at a time.
    pub current: Option<Split>,
    /// A group with more objects is split by itself; `None`: none is.
    pub objects_max: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_include_all_groups_split_from_a_group() {
        let parents =
            [(3, 1), (4, 2), (5, 3), (6, 1)].map(|(child, parent)| (MetaGroupId(child), MetaGroupId(parent)));
        let grouping = Grouping { since: ConfigVersion(9), parents: parents.into() };
        let with_descendants = |group| {
            grouping.with_descendants(MetaGroupId(group)).into_iter().map(|group| group.0).collect::<Vec<_>>()
        };
        assert_eq!(
            [with_descendants(1), with_descendants(2), with_descendants(3), with_descendants(5)],
            [vec![1, 3, 5, 6], vec![2, 4], vec![3, 5], vec![5]]
        );
    }
}

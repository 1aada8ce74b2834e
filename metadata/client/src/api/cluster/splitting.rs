//! The history and state of metadata group splits. The metadata is partitioned among several Raft
//! groups. Group 0 holds the cluster configuration, and the other groups hold the object keys. A
//! split moves half of a parent group's keys to a new child group.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::{ConfigVersion, MetaGroupId};

/// Maximum number of metadata groups, not counting group 0.
pub const METADATA_GROUPS_MAX: u16 = 64;

/// Default object count above which a group is split automatically.
pub const SPLIT_THRESHOLD_OBJECTS_DEFAULT: u64 = 20_000_000;

/// The history of splits since the cluster was bootstrapped.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SplitHistory {
    /// The config version of the last split; 0 if there was none.
    pub last_split_version: ConfigVersion,
    /// The parent of each group that was created by a split.
    pub parents: BTreeMap<MetaGroupId, MetaGroupId>,
}

impl SplitHistory {
    /// Returns `group_id` and all groups split from it, directly or indirectly. A row that was
    /// first committed to `group_id` may now be in any of them.
    pub fn with_descendants(&self, group_id: MetaGroupId) -> Vec<MetaGroupId> {
        let mut group_ids = vec![group_id];
        // One pass suffices, because a child has a higher group id than its parent.
        for (child, parent) in &self.parents {
            if group_ids.contains(parent) {
                group_ids.push(*child);
            }
        }
        group_ids
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SplitPhase {
    /// The replicas are copying the parent group, which still serves all its keys.
    Copying,
    /// The child group now owns half of the parent's keys, and its Raft group is being started.
    Bootstrapping,
    /// Both groups serve requests. Each group deletes its rows for the keys that the other one
    /// owns.
    Trimming,
}

/// A split in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Split {
    pub parent: MetaGroupId,
    pub child: MetaGroupId,
    pub phase: SplitPhase,
    /// The replicas that have an up-to-date copy of the parent group.
    pub replicas_with_copy: BTreeSet<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SplitStatus {
    /// The split in progress; at most one at a time.
    pub current_split: Option<Split>,
    /// Object count above which a group is split automatically; `None` if automatic splitting is
    /// disabled.
    pub objects_max: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_include_all_groups_split_from_a_group() {
        let parents = [(3, 1), (4, 2), (5, 3), (6, 1)]
            .map(|(child, parent)| (MetaGroupId(child), MetaGroupId(parent)));
        let split_history = SplitHistory {
            last_split_version: ConfigVersion(9),
            parents: parents.into(),
        };
        let with_descendants = |group| {
            split_history
                .with_descendants(MetaGroupId(group))
                .into_iter()
                .map(|group| group.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            [
                with_descendants(1),
                with_descendants(2),
                with_descendants(3),
                with_descendants(5)
            ],
            [vec![1, 3, 5, 6], vec![2, 4], vec![3, 5], vec![5]]
        );
    }
}

//! Status of the metadata service, for operators.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::{HostPort, MetaGroupId};

/// A voter that lags by more entries than this must catch up before it counts towards fault
/// tolerance.
const LAG_ENTRIES_MAX: u64 = 5_000;

/// A group as one replica sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupStatus {
    pub group: MetaGroupId,
    /// The leader that the replica follows.
    pub leader: Option<u64>,
    /// The replica's current term.
    pub term: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// The index of the last entry of the replica's log.
    pub last_log_index: u64,
    /// The index of the last entry that the replica applied.
    pub applied_index: u64,
    /// The replica's log has been purged up to this index.
    pub purged_index: u64,
}

/// All groups as one replica sees them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaStatus {
    pub replica: u64,
    /// Ordered by group id.
    pub groups: Vec<GroupStatus>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MetadataStatus {
    /// The replicas that responded, with their addresses, ordered by id.
    pub replicas: Vec<(HostPort, ReplicaStatus)>,
    /// Addresses of members, or possible members, that did not respond.
    pub unreachable: Vec<HostPort>,
}

impl MetadataStatus {
    /// Returns the leader's view of the group, or else that of the most advanced replica.
    pub fn group(&self, group: MetaGroupId) -> Option<&GroupStatus> {
        self.best_view(group).map(|(_, view)| view)
    }

    /// Returns the group's leader, if it responded. A deposed leader that has not noticed does not
    /// count.
    pub fn leader(&self, group: MetaGroupId) -> Option<u64> {
        self.best_view(group)
            .filter(|(replica, view)| view.leader == Some(*replica))
            .map(|(replica, _)| replica)
    }

    /// Returns the view of each group, as chosen by [`MetadataStatus::group`].
    pub fn groups(&self) -> impl Iterator<Item = &GroupStatus> {
        let views = self
            .replicas
            .iter()
            .flat_map(|(_, replica)| &replica.groups);
        let groups: BTreeSet<MetaGroupId> = views.map(|view| view.group).collect();
        groups.into_iter().filter_map(|group| self.group(group))
    }

    /// For each group that has a leader: the index that the leader has applied, and the voters.
    pub(super) fn progress_targets(&self) -> BTreeMap<MetaGroupId, (u64, Vec<u64>)> {
        let with_leader = self
            .groups()
            .filter(|view| self.leader(view.group).is_some());
        with_leader
            .map(|view| (view.group, (view.applied_index, view.voters.clone())))
            .collect()
    }

    fn best_view(&self, group: MetaGroupId) -> Option<(u64, &GroupStatus)> {
        let views = self.replicas.iter().flat_map(|(_, replica)| {
            replica
                .groups
                .iter()
                .filter(move |view| view.group == group)
                .map(|view| (replica.replica, view))
        });
        views.max_by_key(|(replica, view)| {
            (view.leader == Some(*replica), view.term, view.applied_index)
        })
    }

    /// Returns how many more replicas can fail before some group loses its majority, or `None` if
    /// one already has.
    pub fn tolerated_failures(&self) -> Option<usize> {
        self.groups()
            .map(|view| self.voters(view).0.checked_sub(view.voters.len() / 2 + 1))
            .min()?
    }

    /// Returns how many of a group's voters are up to date, and how many respond but lag.
    ///
    /// A voter lags if it lacks any entry that the leader had applied;
    /// [`Metadata::status`](crate::Metadata::status) has already given it a second to catch up.
    pub fn voters(&self, leader: &GroupStatus) -> (usize, usize) {
        // Without a leader, replicas do not learn the commit index, so small differences are
        // meaningless.
        let required = if self.leader(leader.group).is_some() {
            leader.applied_index
        } else {
            0
        };
        // A replica with several addresses appears several times; use the first.
        let applied = |voter: &u64| {
            let (_, replica) = self
                .replicas
                .iter()
                .find(|(_, replica)| replica.replica == *voter)?;
            let view = replica
                .groups
                .iter()
                .find(|view| view.group == leader.group)?;
            // A replica that knows no voters has lost its store.
            (!view.voters.is_empty()).then_some(view.applied_index)
        };
        // A replica behind the leader's purged index needs a full snapshot.
        let is_caught_up = |applied: &u64| {
            applied + LAG_ENTRIES_MAX >= leader.last_log_index
                && *applied >= leader.purged_index.max(required)
        };
        let (caught_up, lagging): (Vec<u64>, Vec<u64>) = leader
            .voters
            .iter()
            .filter_map(applied)
            .partition(is_caught_up);
        (caught_up.len(), lagging.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_voter_does_not_count_towards_quorum() {
        let view = |applied_index| GroupStatus {
            group: MetaGroupId(1),
            leader: Some(1),
            term: 1,
            voters: vec![1, 2, 3],
            learners: Vec::new(),
            last_log_index: applied_index,
            applied_index,
            purged_index: 0,
        };
        let replicas = |applied: [u64; 3]| {
            let replica = |(applied, replica)| {
                (
                    ([127, 0, 0, 1], 1).into(),
                    ReplicaStatus {
                        replica,
                        groups: vec![view(applied)],
                    },
                )
            };
            // The first has two addresses.
            let replicas = [(applied[0], 1)]
                .into_iter()
                .chain(applied.into_iter().zip(1..));
            MetadataStatus {
                replicas: replicas.map(replica).collect(),
                unreachable: Vec::new(),
            }
        };
        let caught_up = replicas([90_000, 90_002, 90_000]);
        assert_eq!(
            (
                caught_up.voters(&view(90_000)),
                caught_up.tolerated_failures()
            ),
            ((3, 0), Some(1))
        );
        let lagging = replicas([90_000, 90_000, 89_999]);
        assert_eq!(
            (lagging.voters(&view(90_000)), lagging.tolerated_failures()),
            ((2, 1), Some(0))
        );
        let purged = GroupStatus {
            purged_index: 89_500,
            ..view(90_000)
        };
        let mut leaderless = replicas([90_000, 89_000, 89_999]);
        leaderless
            .replicas
            .iter_mut()
            .for_each(|(_, replica)| replica.groups[0].leader = None);
        assert_eq!(leaderless.voters(&view(90_000)), (3, 0));
        assert_eq!(leaderless.voters(&purged), (2, 1), "one needs a snapshot");
        let mut lost = replicas([9, 9, 9]);
        let (_, third) = lost.replicas.last_mut().unwrap();
        third.groups = vec![GroupStatus {
            term: 0,
            voters: Vec::new(),
            ..view(0)
        }];
        assert_eq!(
            (lost.voters(&view(9)), lost.tolerated_failures()),
            ((2, 0), Some(0)),
            "a replica with a new store does not count"
        );
    }
}

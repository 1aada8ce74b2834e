//! Status of the metadata service, for operators.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::{HostPort, MetaGroupId};

/// A voter that lags by more than this many log entries does not count towards fault tolerance.
const LAG_ENTRIES_MAX: u64 = 5_000;

/// The status of one Raft group, as reported by one replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupStatus {
    pub group: MetaGroupId,
    /// The leader, as far as this replica knows.
    pub leader_id: Option<u64>,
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

/// The status of all Raft groups, as reported by one replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaStatus {
    pub replica_id: u64,
    /// Ordered by group id.
    pub groups: Vec<GroupStatus>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MetadataStatus {
    /// The replicas that responded, with their addresses, ordered by id.
    pub replicas: Vec<(HostPort, ReplicaStatus)>,
    /// Addresses that did not respond. An address is omitted if it is known not to belong to a
    /// current member.
    pub unreachable_addresses: Vec<HostPort>,
}

impl MetadataStatus {
    /// Returns the group's status as reported by its leader. If no leader responded, uses the
    /// replica with the highest term and applied index.
    pub fn group_status(&self, group: MetaGroupId) -> Option<&GroupStatus> {
        self.most_authoritative_status(group)
            .map(|(_, group_status)| group_status)
    }

    /// Returns the replica id of the group's leader, if the leader responded. A deposed leader that
    /// still reports itself as leader does not count.
    pub fn leader_id(&self, group: MetaGroupId) -> Option<u64> {
        self.most_authoritative_status(group)
            .filter(|(replica_id, group_status)| group_status.leader_id == Some(*replica_id))
            .map(|(replica_id, _)| replica_id)
    }

    /// Returns the status of each group, as chosen by [`MetadataStatus::group_status`].
    pub fn group_statuses(&self) -> impl Iterator<Item = &GroupStatus> {
        let group_statuses = self
            .replicas
            .iter()
            .flat_map(|(_, replica)| &replica.groups);
        let groups: BTreeSet<MetaGroupId> = group_statuses
            .map(|group_status| group_status.group)
            .collect();
        groups
            .into_iter()
            .filter_map(|group| self.group_status(group))
    }

    /// For each group that has a leader, returns the leader's applied index and the voter ids.
    pub(super) fn applied_index_and_voters_by_group(
        &self,
    ) -> BTreeMap<MetaGroupId, (u64, Vec<u64>)> {
        let groups_with_leader = self
            .group_statuses()
            .filter(|group_status| self.leader_id(group_status.group).is_some());
        groups_with_leader
            .map(|group_status| {
                (
                    group_status.group,
                    (group_status.applied_index, group_status.voters.clone()),
                )
            })
            .collect()
    }

    fn most_authoritative_status(&self, group: MetaGroupId) -> Option<(u64, &GroupStatus)> {
        let group_statuses = self.replicas.iter().flat_map(|(_, replica)| {
            replica
                .groups
                .iter()
                .filter(move |group_status| group_status.group == group)
                .map(|group_status| (replica.replica_id, group_status))
        });
        // Consider only replicas that know of a leader. An isolated candidate may have a higher
        // term than the leader, but it has not deposed the leader.
        let newest_leader_term = group_statuses
            .clone()
            .filter_map(|(_, group_status)| group_status.leader_id.map(|_| group_status.term))
            .max();
        group_statuses.max_by_key(|(replica_id, group_status)| {
            (
                group_status.leader_id == Some(*replica_id)
                    && Some(group_status.term) == newest_leader_term,
                group_status.term,
                group_status.applied_index,
            )
        })
    }

    /// Returns how many more replicas can fail before some group loses its majority, or `None` if a
    /// group has already lost its majority.
    pub fn tolerated_failures(&self) -> Option<usize> {
        self.group_statuses()
            .map(|group_status| {
                self.count_current_and_lagging_voters(group_status)
                    .0
                    .checked_sub(group_status.voters.len() / 2 + 1)
            })
            .min()?
    }

    /// Returns the number of the group's voters that are caught up, and the number that respond but
    /// lag.
    ///
    /// A voter lags if it:
    /// - has not applied every entry that the leader had applied,
    /// - is more than `LAG_ENTRIES_MAX` entries behind the leader's log, or
    /// - needs a snapshot.
    ///
    /// [`Metadata::status`](crate::Metadata::status) has already given each voter a second to catch
    /// up.
    pub fn count_current_and_lagging_voters(&self, leader_status: &GroupStatus) -> (usize, usize) {
        // Without a leader, replicas do not learn the commit index, so small differences between
        // their applied indexes do not indicate lag.
        let required_applied_index = if self.leader_id(leader_status.group).is_some() {
            leader_status.applied_index
        } else {
            0
        };
        // A replica with several addresses is listed once per address. Use its first entry.
        let applied_index_of = |voter_id: &u64| {
            let (_, replica) = self
                .replicas
                .iter()
                .find(|(_, replica)| replica.replica_id == *voter_id)?;
            let group_status = replica
                .groups
                .iter()
                .find(|group_status| group_status.group == leader_status.group)?;
            // An empty voter list means that the replica has lost its database.
            (!group_status.voters.is_empty()).then_some(group_status.applied_index)
        };
        // A replica behind the leader's purged index needs a full snapshot.
        let is_caught_up = |applied_index: &u64| {
            applied_index + LAG_ENTRIES_MAX >= leader_status.last_log_index
                && *applied_index >= leader_status.purged_index.max(required_applied_index)
        };
        let (caught_up_indexes, lagging_indexes): (Vec<u64>, Vec<u64>) = leader_status
            .voters
            .iter()
            .filter_map(applied_index_of)
            .partition(is_caught_up);
        (caught_up_indexes.len(), lagging_indexes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_deposed_by_a_newer_leader_but_not_by_a_candidate() {
        let replica_entry = |replica_id: u64, leader_id: Option<u64>, term: u64| {
            let groups = vec![GroupStatus {
                group: MetaGroupId(1),
                leader_id,
                term,
                voters: vec![1, 2, 3],
                learners: Vec::new(),
                last_log_index: 9,
                applied_index: 9,
                purged_index: 0,
            }];
            (
                ([127, 0, 0, 1], 1).into(),
                ReplicaStatus { replica_id, groups },
            )
        };
        for (leader_in_term_2, expected_leader) in [(Some(3), None), (None, Some(1))] {
            let status = MetadataStatus {
                replicas: vec![
                    replica_entry(1, Some(1), 1),
                    replica_entry(2, leader_in_term_2, 2),
                ],
                unreachable_addresses: Vec::new(),
            };
            assert_eq!(status.leader_id(MetaGroupId(1)), expected_leader);
        }
    }

    #[test]
    fn lagging_voter_does_not_count_towards_quorum() {
        let group_status = |applied_index| GroupStatus {
            group: MetaGroupId(1),
            leader_id: Some(1),
            term: 1,
            voters: vec![1, 2, 3],
            learners: Vec::new(),
            last_log_index: applied_index,
            applied_index,
            purged_index: 0,
        };
        let status_with_applied_indexes = |applied_indexes: [u64; 3]| {
            let make_replica_entry = |(applied_index, replica_id)| {
                (
                    ([127, 0, 0, 1], 1).into(),
                    ReplicaStatus {
                        replica_id,
                        groups: vec![group_status(applied_index)],
                    },
                )
            };
            // The first replica has two addresses.
            let applied_indexes_and_ids = [(applied_indexes[0], 1)]
                .into_iter()
                .chain(applied_indexes.into_iter().zip(1..));
            MetadataStatus {
                replicas: applied_indexes_and_ids.map(make_replica_entry).collect(),
                unreachable_addresses: Vec::new(),
            }
        };
        let caught_up_status = status_with_applied_indexes([90_000, 90_002, 90_000]);
        assert_eq!(
            (
                caught_up_status.count_current_and_lagging_voters(&group_status(90_000)),
                caught_up_status.tolerated_failures()
            ),
            ((3, 0), Some(1))
        );
        let lagging_status = status_with_applied_indexes([90_000, 90_000, 89_999]);
        assert_eq!(
            (
                lagging_status.count_current_and_lagging_voters(&group_status(90_000)),
                lagging_status.tolerated_failures()
            ),
            ((2, 1), Some(0))
        );
        let leader_status_after_purge = GroupStatus {
            purged_index: 89_500,
            ..group_status(90_000)
        };
        let mut leaderless_status = status_with_applied_indexes([90_000, 89_000, 89_999]);
        leaderless_status
            .replicas
            .iter_mut()
            .for_each(|(_, replica)| replica.groups[0].leader_id = None);
        assert_eq!(
            leaderless_status.count_current_and_lagging_voters(&group_status(90_000)),
            (3, 0)
        );
        assert_eq!(
            leaderless_status.count_current_and_lagging_voters(&leader_status_after_purge),
            (2, 1),
            "a replica that needs a snapshot should count as lagging"
        );
        let mut lost_database_status = status_with_applied_indexes([9, 9, 9]);
        let (_, third_replica) = lost_database_status.replicas.last_mut().unwrap();
        third_replica.groups = vec![GroupStatus {
            term: 0,
            voters: Vec::new(),
            ..group_status(0)
        }];
        assert_eq!(
            (
                lost_database_status.count_current_and_lagging_voters(&group_status(9)),
                lost_database_status.tolerated_failures()
            ),
            ((2, 0), Some(0)),
            "a replica that lost its database should not count as a voter"
        );
    }
}

//! Pure planning functions for moving metadata Raft groups between replicas.

use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::cluster::{GroupLocation, GroupMove};
use tenfour_metadata_client::net::ConfirmedMembers;
use tenfour_types::MetaGroupId;

/// The next step of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MoveStep {
    /// Add the destination replica as a learner, then make it a voter in place of the source.
    AddReplica,
    /// Remove the destination replica, which is still a learner.
    RollBack,
    /// End the move, and record the group's current voters as the replicas that host it.
    Finish,
}

/// Derives the next step of a move from the group's current membership, without any memory of
/// earlier steps.
pub(super) fn next_step(members: &ConfirmedMembers, group_move: &GroupMove) -> MoveStep {
    let GroupMove {
        source_replica,
        destination_replica,
        is_cancelled,
        ..
    } = group_move;
    let can_continue =
        members.voters.contains(source_replica) && !members.voters.contains(destination_replica);
    match (can_continue, members.learners.contains(destination_replica)) {
        (true, _) if !is_cancelled => MoveStep::AddReplica,
        // The move was cancelled, or the source replica has left the group for another reason.
        (_, true) => MoveStep::RollBack,
        _ => MoveStep::Finish,
    }
}

/// Returns the next move as (group, source replica, destination replica). Both replicas are in
/// `eligible_replica_ids`. A move is planned only if the source hosts at least two more groups than
/// the destination. Among the groups that can move, picks the one with the highest id.
pub(super) fn next_move(
    group_locations: &BTreeMap<MetaGroupId, GroupLocation>,
    eligible_replica_ids: &BTreeSet<u64>,
) -> Option<(MetaGroupId, u64, u64)> {
    let hosted_group_count = |replica_id: u64| {
        group_locations
            .values()
            .filter(|location| location.voter_ids.contains(&replica_id))
            .count()
    };
    let mut replicas_by_load: Vec<(usize, u64)> = eligible_replica_ids
        .iter()
        .map(|replica_id| (hosted_group_count(*replica_id), *replica_id))
        .collect();
    replicas_by_load.sort_unstable();
    for (destination_load, destination_id) in &replicas_by_load {
        for (source_load, source_id) in replicas_by_load
            .iter()
            .rev()
            .take_while(|(source_load, _)| *source_load > destination_load + 1)
        {
            let may_move = |location: &GroupLocation| {
                location.voter_ids.contains(source_id)
                    && !location.voter_ids.contains(destination_id)
            };
            if let Some((group_id, _)) = group_locations
                .iter()
                .rev()
                .find(|(_, location)| may_move(location))
            {
                tracing::debug!(
                    group = %group_id,
                    source_load,
                    destination_load,
                    "planned the move of a metadata group"
                );
                return Some((*group_id, *source_id, *destination_id));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{apply_cluster_command, load_locations};
    use crate::table::MemoryTable;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_types::ClusterId;

    /// A request that the leader of the cluster configuration group (group 0) sends to drive a
    /// move. The request may take effect long after its sender has lost the leadership.
    enum DelayedRequest {
        AddLearner(GroupMove),
        ChangeVoters {
            membership_index: u64,
            added_id: Option<u64>,
            removed_id: u64,
        },
        Finish(ConfirmedMembers),
    }

    struct MoveSimulation {
        cluster_table: MemoryTable,
        members: ConfirmedMembers,
    }

    impl MoveSimulation {
        fn new() -> Self {
            let mut simulation = Self {
                cluster_table: MemoryTable::default(),
                members: make_members(&[1, 2, 3], &[]),
            };
            simulation.apply_command(&ClusterCommand::Bootstrap {
                cluster: ClusterId([1; 16]),
                metadata_group_count: 1,
                root_user: None,
            });
            simulation
        }

        fn apply_command(&mut self, command: &ClusterCommand) {
            let _reply = apply_cluster_command(&mut self.cluster_table, None, command)
                .unwrap()
                .reply;
        }

        fn current_move(&self) -> Option<GroupMove> {
            load_locations(&self.cluster_table).unwrap()?.current_move
        }

        /// Returns the request that a leader with an up-to-date view would send.
        fn next_request(&self) -> Option<DelayedRequest> {
            let group_move = self.current_move()?;
            let members = self.members.clone();
            let GroupMove {
                source_replica,
                destination_replica,
                ..
            } = group_move;
            Some(match next_step(&members, &group_move) {
                MoveStep::AddReplica if !members.learners.contains(&destination_replica) => {
                    DelayedRequest::AddLearner(group_move)
                }
                MoveStep::AddReplica => DelayedRequest::ChangeVoters {
                    membership_index: members.membership_index,
                    added_id: Some(destination_replica),
                    removed_id: source_replica,
                },
                MoveStep::RollBack => DelayedRequest::ChangeVoters {
                    membership_index: members.membership_index,
                    added_id: None,
                    removed_id: destination_replica,
                },
                MoveStep::Finish => DelayedRequest::Finish(members),
            })
        }

        fn apply_request(&mut self, request: DelayedRequest) {
            match request {
                DelayedRequest::AddLearner(GroupMove {
                    destination_replica,
                    ..
                }) if !self.members.contains(destination_replica) => {
                    self.members.learners.insert(destination_replica);
                    self.members.membership_index += 1;
                }
                DelayedRequest::ChangeVoters {
                    membership_index,
                    added_id,
                    removed_id,
                } if membership_index == self.members.membership_index => {
                    self.members.voters.remove(&removed_id);
                    self.members.voters.extend(added_id);
                    self.members
                        .learners
                        .retain(|learner| *learner != removed_id && Some(*learner) != added_id);
                    self.members.membership_index += 1;
                }
                DelayedRequest::Finish(ConfirmedMembers {
                    membership_index,
                    voters,
                    ..
                }) => {
                    self.apply_command(&ClusterCommand::GroupLocated {
                        group: MetaGroupId(1),
                        voters,
                        membership_index,
                    });
                }
                _ => {}
            }
            assert_eq!(self.members.voters.len(), 3, "{:?}", self.members);
        }
    }

    #[test]
    fn voter_count_is_preserved_across_leader_changes_during_move() {
        for seed in 0..500 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut simulation = MoveSimulation::new();
            let mut delayed_requests = Vec::new();
            for _ in 0..200 {
                match rng.random_range(0..10) {
                    0 => {
                        let [source_replica, destination_replica] =
                            [(); 2].map(|()| rng.random_range(1..=5));
                        simulation.apply_command(&ClusterCommand::MoveGroup {
                            group: MetaGroupId(1),
                            source_replica,
                            destination_replica,
                        });
                    }
                    1 if rng.random_ratio(1, 4) => {
                        simulation.apply_command(&ClusterCommand::CancelGroupMove);
                    }
                    1..=5 => delayed_requests.extend(simulation.next_request()),
                    _ if delayed_requests.is_empty() => {}
                    _ => {
                        let request = delayed_requests
                            .swap_remove(rng.random_range(0..delayed_requests.len()));
                        simulation.apply_request(request);
                    }
                }
            }
            // Once requests are no longer delayed, the move must complete.
            for _ in 0..10 {
                simulation
                    .next_request()
                    .into_iter()
                    .for_each(|request| simulation.apply_request(request));
            }
            assert_eq!(simulation.current_move(), None, "seed {seed}");
            let recorded_locations = load_locations(&simulation.cluster_table)
                .unwrap()
                .unwrap_or_default();
            let recorded_voter_ids = recorded_locations
                .groups
                .get(&MetaGroupId(1))
                .map(|location| &location.voter_ids);
            assert!(
                recorded_voter_ids.is_none_or(
                    |recorded_voter_ids| *recorded_voter_ids == simulation.members.voters
                ),
                "seed {seed}"
            );
        }
    }

    fn make_members(voter_ids: &[u64], learner_ids: &[u64]) -> ConfirmedMembers {
        let to_set = |ids: &[u64]| ids.iter().copied().collect();
        ConfirmedMembers {
            membership_index: 9,
            voters: to_set(voter_ids),
            learners: to_set(learner_ids),
        }
    }

    #[test]
    fn move_resumes_from_any_membership() {
        let active_move = GroupMove {
            group: MetaGroupId(2),
            source_replica: 1,
            destination_replica: 4,
            is_cancelled: false,
        };
        let cancelled_move = GroupMove {
            is_cancelled: true,
            ..active_move.clone()
        };
        for (members, step_if_active, step_if_cancelled) in [
            (
                make_members(&[1, 2, 3], &[]),
                MoveStep::AddReplica,
                MoveStep::Finish,
            ),
            (
                make_members(&[1, 2, 3], &[4]),
                MoveStep::AddReplica,
                MoveStep::RollBack,
            ),
            (
                make_members(&[2, 3, 4], &[]),
                MoveStep::Finish,
                MoveStep::Finish,
            ),
            // An operator has meanwhile replaced the source replica with another one.
            (
                make_members(&[2, 3, 5], &[4]),
                MoveStep::RollBack,
                MoveStep::RollBack,
            ),
            (
                make_members(&[2, 3, 5], &[]),
                MoveStep::Finish,
                MoveStep::Finish,
            ),
            (
                make_members(&[1, 2, 3, 4], &[]),
                MoveStep::Finish,
                MoveStep::Finish,
            ),
        ] {
            assert_eq!(
                (
                    next_step(&members, &active_move),
                    next_step(&members, &cancelled_move)
                ),
                (step_if_active, step_if_cancelled),
                "{members:?}"
            );
        }
    }

    #[test]
    fn groups_rebalance_until_loads_differ_by_at_most_one() {
        for (replica_count, total_group_count) in [(4, 2), (4, 8), (7, 5), (100, 64), (3, 9)] {
            let replica_ids: BTreeSet<u64> = (1..=replica_count).collect();
            let initial_location = || GroupLocation {
                voter_ids: [1, 2, 3].into(),
                membership_index: 1,
            };
            let mut group_locations: BTreeMap<_, _> = (1..=total_group_count)
                .map(|group_id| (MetaGroupId(group_id), initial_location()))
                .collect();
            let mut move_count = 0;
            while let Some((group_id, from, to)) = next_move(&group_locations, &replica_ids) {
                let voter_ids = &mut group_locations.get_mut(&group_id).unwrap().voter_ids;
                assert!(voter_ids.remove(&from) && voter_ids.insert(to));
                move_count += 1;
                assert!(
                    move_count <= 3 * usize::from(total_group_count),
                    "rebalancing does not converge"
                );
            }
            let hosted_group_count = |replica_id: &u64| {
                group_locations
                    .values()
                    .filter(|location| location.voter_ids.contains(replica_id))
                    .count()
            };
            let min_load = replica_ids.iter().map(hosted_group_count).min().unwrap();
            let max_load = replica_ids.iter().map(hosted_group_count).max().unwrap();
            assert!(
                max_load <= min_load + 1,
                "{total_group_count} groups on {} replicas: {min_load} to {max_load}",
                replica_ids.len()
            );
            assert!(
                group_locations
                    .values()
                    .all(|group| group.voter_ids.len() == 3)
            );
        }
    }
}

//! Pure planning functions for group moves.

use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::cluster::{GroupMove, Location};
use tenfour_metadata_client::net::Members;
use tenfour_types::MetaGroupId;

/// The next step of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MoveStep {
    /// Add the new replica as a learner, then make it a voter in place of the old one.
    Join,
    /// Remove the new replica, which is still a learner.
    RollBack,
    /// End the move and record the group's current location.
    Finish,
}

/// Derives the next step from the current membership alone.
pub(super) fn step(members: &Members, current: &GroupMove) -> MoveStep {
    let GroupMove {
        from,
        to,
        is_cancelled,
        ..
    } = current;
    let can_continue = members.voters.contains(from) && !members.voters.contains(to);
    match (can_continue, members.learners.contains(to)) {
        (true, _) if !is_cancelled => MoveStep::Join,
        // The old replica may have left for another reason.
        (_, true) => MoveStep::RollBack,
        _ => MoveStep::Finish,
    }
}

/// Returns the next group to move, with its source and destination replicas. The destination hosts
/// at least two groups fewer than the source. Prefers the newest group.
pub(super) fn next_move(
    groups: &BTreeMap<MetaGroupId, Location>,
    hosts: &BTreeSet<u64>,
) -> Option<(MetaGroupId, u64, u64)> {
    let group_count = |host: u64| {
        groups
            .values()
            .filter(|location| location.replicas.contains(&host))
            .count()
    };
    let mut by_load: Vec<(usize, u64)> = hosts
        .iter()
        .map(|host| (group_count(*host), *host))
        .collect();
    by_load.sort_unstable();
    for (target_load, to) in &by_load {
        for (source_load, from) in by_load
            .iter()
            .rev()
            .take_while(|(source_load, _)| *source_load > target_load + 1)
        {
            let may_move = |location: &Location| {
                location.replicas.contains(from) && !location.replicas.contains(to)
            };
            if let Some((group, _)) = groups.iter().rev().find(|(_, location)| may_move(location)) {
                tracing::debug!(
                    %group,
                    many = source_load,
                    few = target_load,
                    "planned the move of a metadata group"
                );
                return Some((*group, *from, *to));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{apply_cluster, locations};
    use crate::table::MemoryTable;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_types::ClusterId;

    /// A request from a leader of group 0, which may take effect long after that leader was
    /// replaced.
    enum DelayedRequest {
        AddLearner(GroupMove),
        ChangeVoters {
            membership_index: u64,
            added: Option<u64>,
            removed: u64,
        },
        Finish(Members),
    }

    struct Simulation {
        group_0: MemoryTable,
        members: Members,
    }

    impl Simulation {
        fn new() -> Self {
            let mut simulation = Self {
                group_0: MemoryTable::default(),
                members: members(&[1, 2, 3], &[]),
            };
            simulation.run(&ClusterCommand::Bootstrap {
                cluster: ClusterId([1; 16]),
                index_groups: 1,
                root: None,
            });
            simulation
        }

        fn run(&mut self, command: &ClusterCommand) {
            let _reply = apply_cluster(&mut self.group_0, None, command)
                .unwrap()
                .reply;
        }

        fn current(&self) -> Option<GroupMove> {
            locations(&self.group_0).unwrap()?.current
        }

        /// Returns the request that a leader with an up-to-date view would send.
        fn next_request(&self) -> Option<DelayedRequest> {
            let (current, members) = (self.current()?, self.members.clone());
            let GroupMove { from, to, .. } = current;
            Some(match step(&members, &current) {
                MoveStep::Join if !members.learners.contains(&to) => {
                    DelayedRequest::AddLearner(current)
                }
                MoveStep::Join => DelayedRequest::ChangeVoters {
                    membership_index: members.since,
                    added: Some(to),
                    removed: from,
                },
                MoveStep::RollBack => DelayedRequest::ChangeVoters {
                    membership_index: members.since,
                    added: None,
                    removed: to,
                },
                MoveStep::Finish => DelayedRequest::Finish(members),
            })
        }

        fn apply(&mut self, request: DelayedRequest) {
            match request {
                DelayedRequest::AddLearner(GroupMove { to, .. }) if !self.members.contains(to) => {
                    self.members.learners.insert(to);
                    self.members.since += 1;
                }
                DelayedRequest::ChangeVoters {
                    membership_index,
                    added,
                    removed,
                } if membership_index == self.members.since => {
                    self.members.voters.remove(&removed);
                    self.members.voters.extend(added);
                    self.members
                        .learners
                        .retain(|learner| *learner != removed && Some(*learner) != added);
                    self.members.since += 1;
                }
                DelayedRequest::Finish(Members {
                    since: membership_index,
                    voters: replicas,
                    ..
                }) => {
                    self.run(&ClusterCommand::GroupLocated {
                        group: MetaGroupId(1),
                        replicas,
                        since: membership_index,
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
            let (mut simulation, mut delayed) = (Simulation::new(), Vec::new());
            for _ in 0..200 {
                match rng.random_range(0..10) {
                    0 => {
                        let [from, to] = [(); 2].map(|()| rng.random_range(1..=5));
                        simulation.run(&ClusterCommand::MoveGroup {
                            group: MetaGroupId(1),
                            from,
                            to,
                        });
                    }
                    1 if rng.random_ratio(1, 4) => simulation.run(&ClusterCommand::CancelMove),
                    1..=5 => delayed.extend(simulation.next_request()),
                    _ if delayed.is_empty() => {}
                    _ => {
                        let request = delayed.swap_remove(rng.random_range(0..delayed.len()));
                        simulation.apply(request);
                    }
                }
            }
            // Without further faults, the last leader completes the move.
            for _ in 0..10 {
                simulation
                    .next_request()
                    .into_iter()
                    .for_each(|request| simulation.apply(request));
            }
            assert_eq!(simulation.current(), None, "seed {seed}");
            let recorded = locations(&simulation.group_0).unwrap().unwrap_or_default();
            let recorded_replicas = recorded
                .groups
                .get(&MetaGroupId(1))
                .map(|location| &location.replicas);
            assert!(
                recorded_replicas.is_none_or(|recorded_replicas| *recorded_replicas == simulation.members.voters),
                "seed {seed}"
            );
        }
    }

    fn members(voters: &[u64], learners: &[u64]) -> Members {
        let set = |ids: &[u64]| ids.iter().copied().collect();
        Members {
            since: 9,
            voters: set(voters),
            learners: set(learners),
        }
    }

    #[test]
    fn move_resumes_from_any_membership() {
        let active = GroupMove {
            group: MetaGroupId(2),
            from: 1,
            to: 4,
            is_cancelled: false,
        };
        let aborted = GroupMove {
            is_cancelled: true,
            ..active.clone()
        };
        for (membership, forward_step, rollback_step) in [
            (members(&[1, 2, 3], &[]), MoveStep::Join, MoveStep::Finish),
            (
                members(&[1, 2, 3], &[4]),
                MoveStep::Join,
                MoveStep::RollBack,
            ),
            (members(&[2, 3, 4], &[]), MoveStep::Finish, MoveStep::Finish),
            // An operator has meanwhile replaced the old replica with another one.
            (
                members(&[2, 3, 5], &[4]),
                MoveStep::RollBack,
                MoveStep::RollBack,
            ),
            (members(&[2, 3, 5], &[]), MoveStep::Finish, MoveStep::Finish),
            (
                members(&[1, 2, 3, 4], &[]),
                MoveStep::Finish,
                MoveStep::Finish,
            ),
        ] {
            assert_eq!(
                (step(&membership, &active), step(&membership, &aborted)),
                (forward_step, rollback_step),
                "{membership:?}"
            );
        }
    }

    #[test]
    fn groups_rebalance_until_loads_differ_by_at_most_one() {
        for (hosts, count) in [(4, 2), (4, 8), (7, 5), (100, 64), (3, 9)] {
            let hosts: BTreeSet<u64> = (1..=hosts).collect();
            let location = || Location {
                replicas: [1, 2, 3].into(),
                since: 1,
            };
            let mut groups: BTreeMap<_, _> = (1..=count)
                .map(|group| (MetaGroupId(group), location()))
                .collect();
            let mut moves = 0;
            while let Some((group, from, to)) = next_move(&groups, &hosts) {
                let replicas = &mut groups.get_mut(&group).unwrap().replicas;
                assert!(replicas.remove(&from) && replicas.insert(to));
                moves += 1;
                assert!(
                    moves <= 3 * usize::from(count),
                    "rebalancing does not converge"
                );
            }
            let group_count = |host: &u64| {
                groups
                    .values()
                    .filter(|group| group.replicas.contains(host))
                    .count()
            };
            let (min, max) = (
                hosts.iter().map(group_count).min().unwrap(),
                hosts.iter().map(group_count).max().unwrap(),
            );
            assert!(
                max <= min + 1,
                "{count} groups on {} hosts: {min} to {max}",
                hosts.len()
            );
            assert!(groups.values().all(|group| group.replicas.len() == 3));
        }
    }
}

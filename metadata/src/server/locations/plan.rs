//! What is to be done next about where groups are.

use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::cluster::{GroupMove, Location};
use tenfour_metadata_client::net::Members;
use tenfour_types::MetaGroupId;

/// The next step of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// The new replica learns the group, and then votes in the place of the old one.
    Join,
    /// The new replica, which only learns, leaves again.
    TakeBack,
    /// It is over: the group is where it is now.
    Note,
}

/// By who the members of the group are now, whatever was done before.
pub(super) fn step(members: &Members, current: &GroupMove) -> Step {
    let GroupMove { from, to, is_given_up, .. } = current;
    let may_go_on = members.voters.contains(from) && !members.voters.contains(to);
    match (may_go_on, members.learners.contains(to)) {
        (true, _) if !is_given_up => Step::Join,
        // The old one may have left for another reason.
        (_, true) => Step::TakeBack,
        _ => Step::Note,
    }
}

/// The next group to move, from where, and to where: from a replica with many groups to one that has fewer, as long as that makes a difference.
/// The newest group goes first.
pub(super) fn next(
    groups: &BTreeMap<MetaGroupId, Location>,
    hosts: &BTreeSet<u64>,
) -> Option<(MetaGroupId, u64, u64)> {
    let has = |host: u64| groups.values().filter(|location| location.replicas.contains(&host)).count();
    let mut by_load: Vec<(usize, u64)> = hosts.iter().map(|host| (has(*host), *host)).collect();
    by_load.sort_unstable();
    for (few, to) in &by_load {
        for (many, from) in by_load.iter().rev().take_while(|(many, _)| *many > few + 1) {
            let may_move =
                |location: &Location| location.replicas.contains(from) && !location.replicas.contains(to);
            if let Some((group, _)) = groups.iter().rev().find(|(_, location)| may_move(location)) {
                tracing::debug!(%group, many, few, "a metadata group is to be elsewhere");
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

    /// What a leader of group 0 has asked for, which may happen long after it was replaced.
    enum Asked {
        Teach(GroupMove),
        Change { since: u64, joins: Option<u64>, leaves: u64 },
        Note(Members),
    }

    struct Simulated {
        zero: MemoryTable,
        members: Members,
    }

    impl Simulated {
        fn new() -> Self {
            let mut this = Self { zero: MemoryTable::default(), members: members(&[1, 2, 3], &[]) };
            this.run(&ClusterCommand::Bootstrap { cluster: ClusterId([1; 16]), index_groups: 1, root: None });
            this
        }

        fn run(&mut self, command: &ClusterCommand) {
            let _refused_or_not = apply_cluster(&mut self.zero, None, command).unwrap().reply;
        }

        fn current(&self) -> Option<GroupMove> {
            locations(&self.zero).unwrap()?.current
        }

        /// What a leader does that sees things as they are.
        fn ask(&self) -> Option<Asked> {
            let (current, members) = (self.current()?, self.members.clone());
            let GroupMove { from, to, .. } = current;
            Some(match step(&members, &current) {
                Step::Join if !members.learners.contains(&to) => Asked::Teach(current),
                Step::Join => Asked::Change { since: members.since, joins: Some(to), leaves: from },
                Step::TakeBack => Asked::Change { since: members.since, joins: None, leaves: to },
                Step::Note => Asked::Note(members),
            })
        }

        fn happen(&mut self, asked: Asked) {
            match asked {
                Asked::Teach(GroupMove { to, .. }) if !self.members.has(to) => {
                    self.members.learners.insert(to);
                    self.members.since += 1;
                }
                Asked::Change { since, joins, leaves } if since == self.members.since => {
                    self.members.voters.remove(&leaves);
                    self.members.voters.extend(joins);
                    self.members.learners.retain(|learner| *learner != leaves && Some(*learner) != joins);
                    self.members.since += 1;
                }
                Asked::Note(Members { since, voters: replicas, .. }) => {
                    self.run(&ClusterCommand::GroupLocated { group: MetaGroupId(1), replicas, since });
                }
                _ => {}
            }
            assert_eq!(self.members.voters.len(), 3, "{:?}", self.members);
        }
    }

    #[test]
    fn a_group_keeps_its_number_of_voters_whoever_is_replaced_while_it_moves() {
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut simulated, mut late) = (Simulated::new(), Vec::new());
            for _ in 0..200 {
                match random.random_range(0..10) {
                    0 => {
                        let [from, to] = [(); 2].map(|()| random.random_range(1..=5));
                        simulated.run(&ClusterCommand::MoveGroup { group: MetaGroupId(1), from, to });
                    }
                    1 if random.random_ratio(1, 4) => simulated.run(&ClusterCommand::CancelMove),
                    1..=5 => late.extend(simulated.ask()),
                    _ if late.is_empty() => {}
                    _ => {
                        let asked = late.swap_remove(random.random_range(0..late.len()));
                        simulated.happen(asked);
                    }
                }
            }
            // Left alone, the last leader brings it to an end.
            for _ in 0..10 {
                simulated.ask().into_iter().for_each(|asked| simulated.happen(asked));
            }
            assert_eq!(simulated.current(), None, "seed {seed}");
            let noted = locations(&simulated.zero).unwrap().unwrap_or_default();
            let known = noted.groups.get(&MetaGroupId(1)).map(|location| &location.replicas);
            assert!(known.is_none_or(|known| *known == simulated.members.voters), "seed {seed}");
        }
    }

    fn members(voters: &[u64], learners: &[u64]) -> Members {
        let set = |ids: &[u64]| ids.iter().copied().collect();
        Members { since: 9, voters: set(voters), learners: set(learners) }
    }

    #[test]
    fn a_move_goes_on_from_whatever_was_done_before() {
        let going = GroupMove { group: MetaGroupId(2), from: 1, to: 4, is_given_up: false };
        let given_up = GroupMove { is_given_up: true, ..going.clone() };
        for (now, goes_on, goes_back) in [
            (members(&[1, 2, 3], &[]), Step::Join, Step::Note),
            (members(&[1, 2, 3], &[4]), Step::Join, Step::TakeBack),
            (members(&[2, 3, 4], &[]), Step::Note, Step::Note),
            // An operator has put another one in the old one's place meanwhile.
            (members(&[2, 3, 5], &[4]), Step::TakeBack, Step::TakeBack),
            (members(&[2, 3, 5], &[]), Step::Note, Step::Note),
            (members(&[1, 2, 3, 4], &[]), Step::Note, Step::Note),
        ] {
            assert_eq!((step(&now, &going), step(&now, &given_up)), (goes_on, goes_back), "{now:?}");
        }
    }

    #[test]
    fn groups_spread_until_nobody_has_two_more_than_another() {
        for (hosts, count) in [(4, 2), (4, 8), (7, 5), (100, 64), (3, 9)] {
            let hosts: BTreeSet<u64> = (1..=hosts).collect();
            let location = || Location { replicas: [1, 2, 3].into(), since: 1 };
            let mut groups: BTreeMap<_, _> =
                (1..=count).map(|group| (MetaGroupId(group), location())).collect();
            let mut moves = 0;
            while let Some((group, from, to)) = next(&groups, &hosts) {
                let replicas = &mut groups.get_mut(&group).unwrap().replicas;
                assert!(replicas.remove(&from) && replicas.insert(to));
                moves += 1;
                assert!(moves <= 3 * usize::from(count), "it never ends");
            }
            let has = |host: &u64| groups.values().filter(|group| group.replicas.contains(host)).count();
            let (least, most) = (hosts.iter().map(has).min().unwrap(), hosts.iter().map(has).max().unwrap());
            assert!(most <= least + 1, "{count} groups on {} hosts: {least} to {most}", hosts.len());
            assert!(groups.values().all(|group| group.replicas.len() == 3));
        }
    }
}

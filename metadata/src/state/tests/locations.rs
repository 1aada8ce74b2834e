//! Where groups are, as group 0 notes it: one move at a time, none of a group that is split, and what is said too late changes nothing.

use super::cluster::Zero;
use super::*;
use crate::state::{locations, restored, splits};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterRefusal, GroupMove, Locations};
use tenfour_metadata_client::backup::InUse;

fn known(zero: &Zero) -> Locations {
    locations(&zero.table).unwrap().unwrap()
}

fn moves(group: u16, from: u64, to: u64) -> ClusterCommand {
    ClusterCommand::MoveGroup { group: MetaGroupId(group), from, to }
}

fn located(group: u16, replicas: &[u64], since: u64) -> ClusterCommand {
    ClusterCommand::GroupLocated {
        group: MetaGroupId(group),
        replicas: replicas.iter().copied().collect(),
        since,
    }
}

#[test]
fn nothing_is_known_of_a_cluster_in_which_nothing_moved() {
    let mut zero = Zero::new();
    zero.run(located(1, &[1, 2, 3], 7)).unwrap();
    assert_eq!(locations(&zero.table).unwrap(), None);
    assert_eq!(zero.run(ClusterCommand::CancelMove), Err(ClusterRefusal::NothingMoves));
    assert_eq!(zero.run(moves(3, 1, 4)), Err(ClusterRefusal::CannotMove(MetaGroupId(3))));
    assert_eq!(locations(&zero.table).unwrap(), None);
}

#[test]
fn a_move_ends_when_the_group_has_said_so_and_one_comes_at_a_time() {
    let mut zero = Zero::new();
    zero.run(moves(1, 1, 4)).unwrap();
    assert_eq!(zero.run(moves(2, 1, 4)), Err(ClusterRefusal::MoveUnderWay(GROUP)));
    // Read before the move had done anything.
    zero.run(located(1, &[1, 2, 3], 7)).unwrap();
    let current = GroupMove { group: GROUP, from: 1, to: 4, is_given_up: false };
    assert_eq!(known(&zero).current, Some(current));
    zero.run(located(1, &[2, 3, 4], 9)).unwrap();
    assert_eq!(known(&zero).current, None);
    // What an earlier leader had read comes late.
    zero.run(located(1, &[1, 2, 3], 7)).unwrap();
    assert_eq!(known(&zero).groups[&GROUP].replicas, BTreeSet::from([2, 3, 4]));

    for (from, to) in [(1, 5), (2, 3), (2, 2)] {
        assert_eq!(zero.run(moves(1, from, to)), Err(ClusterRefusal::CannotMove(GROUP)), "{from} to {to}");
    }
    zero.run(moves(1, 4, 1)).unwrap();
    zero.run(ClusterCommand::CancelMove).unwrap();
    assert!(known(&zero).current.unwrap().is_given_up);
    zero.run(located(1, &[2, 3, 4], 9)).unwrap();
    assert_eq!(known(&zero).current, None);
}

#[test]
fn a_group_is_either_split_or_moved_and_the_new_one_is_where_it_came_from() {
    let mut zero = Zero::new();
    let split = |group| ClusterCommand::SplitGroup { group: MetaGroupId(group) };
    zero.run(ClusterCommand::SpreadGroups { is_on: true }).unwrap();
    zero.run(moves(1, 1, 4)).unwrap();
    assert_eq!(zero.run(split(1)), Err(ClusterRefusal::MoveUnderWay(GROUP)));
    zero.run(located(1, &[2, 3, 4], 9)).unwrap();
    zero.run(split(1)).unwrap();
    assert_eq!(zero.run(moves(1, 2, 5)), Err(ClusterRefusal::SplitUnderWay(GROUP)));
    let child = MetaGroupId(3);
    for replica in 2..=4 {
        zero.run(ClusterCommand::GroupCopied { group: child, replica, has_copy: true }).unwrap();
    }
    zero.run(ClusterCommand::DivideGroup { group: child, voters: [2, 3, 4].into() }).unwrap();
    assert_eq!(known(&zero).groups[&child], known(&zero).groups[&GROUP]);
    assert_eq!(zero.run(moves(3, 2, 5)), Err(ClusterRefusal::SplitUnderWay(GROUP)));
    zero.run(ClusterCommand::SplitDone { group: child }).unwrap();
    assert_eq!(splits(&zero.table).unwrap().current, None);
    zero.run(moves(3, 2, 5)).unwrap();

    // Replicas that are restored have everything.
    restored(&mut zero.table, &InUse::default(), None, 1).unwrap();
    assert_eq!(locations(&zero.table).unwrap(), None);
}

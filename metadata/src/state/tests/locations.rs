//! Tests of metadata group locations: only one move runs at a time, none runs during a split, and
//! late reports are ignored.

use super::cluster::GroupZero;
use super::*;
use crate::state::{locations, prepare_restored_state, splits};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::{
    ClusterCommand, ClusterRejection, GroupMove, Locations,
};
use tenfour_metadata_client::backup::UsedIds;

fn current_locations(group_0: &GroupZero) -> Locations {
    locations(&group_0.table).unwrap().unwrap()
}

fn move_command(group: u16, from: u64, to: u64) -> ClusterCommand {
    ClusterCommand::MoveGroup {
        group: MetaGroupId(group),
        from,
        to,
    }
}

fn location_command(group: u16, replicas: &[u64], since: u64) -> ClusterCommand {
    ClusterCommand::GroupLocated {
        group: MetaGroupId(group),
        replicas: replicas.iter().copied().collect(),
        membership_index: since,
    }
}

#[test]
fn locations_are_unset_until_first_move() {
    let mut group_0 = GroupZero::new();
    group_0.run(location_command(1, &[1, 2, 3], 7)).unwrap();
    assert_eq!(locations(&group_0.table).unwrap(), None);
    assert_eq!(
        group_0.run(ClusterCommand::CancelMove),
        Err(ClusterRejection::NoMoveToCancel)
    );
    assert_eq!(
        group_0.run(move_command(3, 1, 4)),
        Err(ClusterRejection::CannotMove(MetaGroupId(3)))
    );
    assert_eq!(locations(&group_0.table).unwrap(), None);
}

#[test]
fn moves_run_one_at_a_time_and_end_when_the_location_is_reported() {
    let mut group_0 = GroupZero::new();
    group_0.run(move_command(1, 1, 4)).unwrap();
    assert_eq!(
        group_0.run(move_command(2, 1, 4)),
        Err(ClusterRejection::MoveInProgress(GROUP))
    );
    // A report from before the move took effect.
    group_0.run(location_command(1, &[1, 2, 3], 7)).unwrap();
    let current_move = GroupMove {
        group: GROUP,
        from: 1,
        to: 4,
        is_cancelled: false,
    };
    assert_eq!(current_locations(&group_0).current_move, Some(current_move));
    group_0.run(location_command(1, &[2, 3, 4], 9)).unwrap();
    assert_eq!(current_locations(&group_0).current_move, None);
    // A late report from an earlier leader.
    group_0.run(location_command(1, &[1, 2, 3], 7)).unwrap();
    assert_eq!(
        current_locations(&group_0).groups[&GROUP].replicas,
        BTreeSet::from([2, 3, 4])
    );

    for (from, to) in [(1, 5), (2, 3), (2, 2)] {
        assert_eq!(
            group_0.run(move_command(1, from, to)),
            Err(ClusterRejection::CannotMove(GROUP)),
            "{from} to {to}"
        );
    }
    group_0.run(move_command(1, 4, 1)).unwrap();
    group_0.run(ClusterCommand::CancelMove).unwrap();
    assert!(
        current_locations(&group_0)
            .current_move
            .unwrap()
            .is_cancelled
    );
    group_0.run(location_command(1, &[2, 3, 4], 9)).unwrap();
    assert_eq!(current_locations(&group_0).current_move, None);
}

#[test]
fn split_and_move_are_mutually_exclusive_and_child_inherits_location() {
    let mut group_0 = GroupZero::new();
    let split = |group| ClusterCommand::SplitGroup {
        group: MetaGroupId(group),
    };
    group_0
        .run(ClusterCommand::SpreadGroups { is_enabled: true })
        .unwrap();
    group_0.run(move_command(1, 1, 4)).unwrap();
    assert_eq!(
        group_0.run(split(1)),
        Err(ClusterRejection::MoveInProgress(GROUP))
    );
    group_0.run(location_command(1, &[2, 3, 4], 9)).unwrap();
    group_0.run(split(1)).unwrap();
    assert_eq!(
        group_0.run(move_command(1, 2, 5)),
        Err(ClusterRejection::SplitInProgress(GROUP))
    );
    let child = MetaGroupId(3);
    for replica in 2..=4 {
        group_0
            .run(ClusterCommand::GroupCopied {
                group: child,
                replica,
                has_copy: true,
            })
            .unwrap();
    }
    group_0
        .run(ClusterCommand::DivideGroup {
            group: child,
            voters: [2, 3, 4].into(),
        })
        .unwrap();
    assert_eq!(
        current_locations(&group_0).groups[&child],
        current_locations(&group_0).groups[&GROUP]
    );
    assert_eq!(
        group_0.run(move_command(3, 2, 5)),
        Err(ClusterRejection::SplitInProgress(GROUP))
    );
    group_0
        .run(ClusterCommand::SplitDone { group: child })
        .unwrap();
    assert_eq!(splits(&group_0.table).unwrap().current, None);
    group_0.run(move_command(3, 2, 5)).unwrap();

    // After a restore, every replica has all groups.
    prepare_restored_state(&mut group_0.table, &UsedIds::default(), None, 1).unwrap();
    assert_eq!(locations(&group_0.table).unwrap(), None);
}

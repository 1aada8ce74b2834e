//! Tests of metadata group locations. A group's location is the set of metadata servers (replicas)
//! that host it. A *move* replaces one of those replicas. Group 0, which holds the cluster
//! configuration, learns each location from reports.
//!
//! The tests check that only one group moves at a time, that no group moves during a split, and
//! that outdated reports are ignored.

use super::cluster::GroupZero;
use super::*;
use crate::state::{load_locations, load_split_status, prepare_restored_state};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::{
    ClusterCommand, ClusterRejection, GroupLocations, GroupMove,
};
use tenfour_metadata_client::backup::UsedIds;

fn current_locations(group_0: &GroupZero) -> GroupLocations {
    load_locations(&group_0.table).unwrap().unwrap()
}

fn move_command(
    group_id: u16,
    source_replica_id: u64,
    destination_replica_id: u64,
) -> ClusterCommand {
    ClusterCommand::MoveGroup {
        group: MetaGroupId(group_id),
        source_replica: source_replica_id,
        destination_replica: destination_replica_id,
    }
}

fn location_report_command(
    group_id: u16,
    replica_ids: &[u64],
    membership_log_index: u64,
) -> ClusterCommand {
    ClusterCommand::GroupLocated {
        group: MetaGroupId(group_id),
        voters: replica_ids.iter().copied().collect(),
        membership_index: membership_log_index,
    }
}

#[test]
fn locations_are_unset_until_first_move() {
    let mut group_0 = GroupZero::new();
    group_0
        .run(location_report_command(1, &[1, 2, 3], 7))
        .unwrap();
    assert_eq!(load_locations(&group_0.table).unwrap(), None);
    assert_eq!(
        group_0.run(ClusterCommand::CancelGroupMove),
        Err(ClusterRejection::NoMoveToCancel)
    );
    assert_eq!(
        group_0.run(move_command(3, 1, 4)),
        Err(ClusterRejection::CannotMove(MetaGroupId(3)))
    );
    assert_eq!(load_locations(&group_0.table).unwrap(), None);
}

#[test]
fn moves_run_one_at_a_time_and_end_when_the_location_is_reported() {
    let mut group_0 = GroupZero::new();
    group_0.run(move_command(1, 1, 4)).unwrap();
    assert_eq!(
        group_0.run(move_command(2, 1, 4)),
        Err(ClusterRejection::MoveInProgress(GROUP))
    );
    // A location report that still lists the old replicas does not end the move.
    group_0
        .run(location_report_command(1, &[1, 2, 3], 7))
        .unwrap();
    let current_move = GroupMove {
        group: GROUP,
        source_replica: 1,
        destination_replica: 4,
        is_cancelled: false,
    };
    assert_eq!(current_locations(&group_0).current_move, Some(current_move));
    group_0
        .run(location_report_command(1, &[2, 3, 4], 9))
        .unwrap();
    assert_eq!(current_locations(&group_0).current_move, None);
    // A report with an older membership log index, such as a delayed one from a previous leader, is
    // ignored.
    group_0
        .run(location_report_command(1, &[1, 2, 3], 7))
        .unwrap();
    assert_eq!(
        current_locations(&group_0).groups[&GROUP].voter_ids,
        BTreeSet::from([2, 3, 4])
    );

    for (source_replica_id, destination_replica_id) in [(1, 5), (2, 3), (2, 2)] {
        assert_eq!(
            group_0.run(move_command(1, source_replica_id, destination_replica_id)),
            Err(ClusterRejection::CannotMove(GROUP)),
            "move from replica {source_replica_id} to replica {destination_replica_id}"
        );
    }
    group_0.run(move_command(1, 4, 1)).unwrap();
    group_0.run(ClusterCommand::CancelGroupMove).unwrap();
    assert!(
        current_locations(&group_0)
            .current_move
            .unwrap()
            .is_cancelled
    );
    group_0
        .run(location_report_command(1, &[2, 3, 4], 9))
        .unwrap();
    assert_eq!(current_locations(&group_0).current_move, None);
}

#[test]
fn split_and_move_are_mutually_exclusive_and_child_inherits_location() {
    let mut group_0 = GroupZero::new();
    let split_command = |group_id| ClusterCommand::SplitGroup {
        group: MetaGroupId(group_id),
    };
    group_0
        .run(ClusterCommand::SetAutoSpread { is_enabled: true })
        .unwrap();
    group_0.run(move_command(1, 1, 4)).unwrap();
    assert_eq!(
        group_0.run(split_command(1)),
        Err(ClusterRejection::MoveInProgress(GROUP))
    );
    group_0
        .run(location_report_command(1, &[2, 3, 4], 9))
        .unwrap();
    group_0.run(split_command(1)).unwrap();
    assert_eq!(
        group_0.run(move_command(1, 2, 5)),
        Err(ClusterRejection::SplitInProgress(GROUP))
    );
    let child_group = MetaGroupId(3);
    for replica_id in 2..=4 {
        group_0
            .run(ClusterCommand::ReportSplitCopy {
                child_group,
                replica_id,
                has_copy: true,
            })
            .unwrap();
    }
    group_0
        .run(ClusterCommand::TransferKeysToChild {
            child_group,
            voters: [2, 3, 4].into(),
        })
        .unwrap();
    assert_eq!(
        current_locations(&group_0).groups[&child_group],
        current_locations(&group_0).groups[&GROUP]
    );
    assert_eq!(
        group_0.run(move_command(3, 2, 5)),
        Err(ClusterRejection::SplitInProgress(GROUP))
    );
    group_0
        .run(ClusterCommand::SplitDone { child_group })
        .unwrap();
    assert_eq!(
        load_split_status(&group_0.table).unwrap().current_split,
        None
    );
    group_0.run(move_command(3, 2, 5)).unwrap();

    // A restore clears the locations, which means that every replica hosts all groups.
    prepare_restored_state(&mut group_0.table, &UsedIds::default(), None, 1).unwrap();
    assert_eq!(load_locations(&group_0.table).unwrap(), None);
}

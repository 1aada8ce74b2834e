//! Tests of metadata backups. Backup numbers must never be reused, even after a restore. A full
//! backup plus its incremental backups must reproduce the state.
//!
//! A *series* is a chain of backups that build on each other.

use super::cluster::GroupZero;
use super::model::{ops_strategy, run_ops_against_model};
use crate::state::{
    cluster_config, cluster_map, cluster_overview, init_object_group_tables,
    last_backup_before_restore, load_backup_catalog, load_backup_series, load_last_fence_number,
    pending_fences, prepare_restored_state, reset_series_after_restore, resume_fence_forwarding,
};
use crate::table::{
    FjallStore, MemoryStore, Overlay, Store, digest, read_increment, write_increment,
    write_snapshot,
};
use proptest::prelude::*;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::backup::{
    BACKUPS_RETAINED, BackupInfo, FULL_BACKUPS_RETAINED_MAX, FinishedBackup,
};
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterRejection, ClusterSuccess};
use tenfour_metadata_client::backup::UsedIds;
use tenfour_types::{DiskId, LeaseId, MetaGroupId, NodeId};

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn full_and_incremental_backups_reproduce_the_state(
        ops in ops_strategy(120),
        backup_points in prop::collection::vec(any::<prop::sample::Index>(), 1..6),
    ) {
        let changes_per_command = run_ops_against_model(&ops).changes_per_command;
        let mut backup_log_indexes: BTreeSet<u64> = backup_points.iter().map(|point| point.index(changes_per_command.len()) as u64 + 1).collect();
        backup_log_indexes.insert(changes_per_command.len() as u64);
        let directory = tempfile::tempdir().unwrap();
        let store = FjallStore::open(directory.path()).unwrap();
        let restored_store = MemoryStore::new();
        let initial_changes = store.read(|table| {
            let mut overlay = Overlay::new(table);
            init_object_group_tables(&mut overlay, super::GROUP)?;
            Ok(overlay.into_changes())
        });
        store.commit(initial_changes.unwrap()).unwrap();
        let mut last_backup_index = None;
        for (log_index, changes) in (1..).zip(changes_per_command) {
            store.commit_entries(&(log_index..=log_index), changes).unwrap();
            if !backup_log_indexes.contains(&log_index) {
                continue;
            }
            let table = store.freeze().unwrap();
            let mut backup_bytes = Vec::new();
            if let Some(previous_index) = last_backup_index.replace(log_index) {
                let changed_keys = store.changed_keys(previous_index, log_index).unwrap().expect("the change log should cover all entries");
                write_increment(&*table, &changed_keys, &mut backup_bytes).unwrap();
                read_increment(&mut &*backup_bytes, &mut |changes| restored_store.commit(changes)).unwrap();
            } else {
                write_snapshot(&*table, &mut backup_bytes).unwrap();
                restored_store.install(&mut &*backup_bytes).unwrap();
            }
            let digests = (restored_store.read(|table| digest(table)).unwrap(), digest(&*table).unwrap());
            prop_assert!(digests.0 == digests.1, "the restored state differs at log index {log_index}");
        }
    }
}

fn backup_info(number: u64) -> BackupInfo {
    BackupInfo {
        number,
        taken_ms: 1,
        bytes: 1,
        applied_indexes: Vec::new(),
    }
}

#[test]
fn only_one_concurrent_backup_starts_and_newest_complete_backups_are_kept() {
    let mut group_0 = GroupZero::new();
    assert_eq!(
        group_0.run(ClusterCommand::StartBackup {
            last_known_number: 0
        }),
        Ok(ClusterSuccess::BackupNumber(1))
    );
    assert_eq!(
        group_0.run(ClusterCommand::StartBackup {
            last_known_number: 0
        }),
        Err(ClusterRejection::BackupAlreadyStarted)
    );
    for number in 2..=9 {
        group_0
            .run(ClusterCommand::StartBackup {
                last_known_number: number - 1,
            })
            .unwrap();
        if number != 8 {
            group_0
                .run(ClusterCommand::FinishBackup {
                    backup: backup_info(number),
                })
                .unwrap();
        }
    }
    let superseded_reply = group_0.run(ClusterCommand::FinishBackup {
        backup: backup_info(8),
    });
    assert_eq!(superseded_reply, Err(ClusterRejection::BackupSuperseded));
    let backup_list = load_backup_catalog(&group_0.table).unwrap();
    assert_eq!(
        backup_list
            .retained
            .iter()
            .map(|backup| backup.number)
            .collect::<Vec<_>>(),
        [6, 7, 9]
    );
    assert_eq!(
        (backup_list.retained.len(), backup_list.last_started_number),
        (BACKUPS_RETAINED, 9)
    );
    let obsolete_numbers: Vec<u64> = (1..=12)
        .filter(|number| backup_list.is_obsolete(*number))
        .collect();
    assert_eq!(
        obsolete_numbers,
        [1, 2, 3, 4, 5, 8],
        "retained backups, and backups newer than the newest complete one, should not be obsolete"
    );
}

/// Returns the command that finishes a backup taken at `log_index`. The log index is also used as
/// the backup's timestamp.
fn finish_backup_command(
    number: u64,
    log_index: u64,
    is_full: bool,
    retention_start_ms: u64,
) -> ClusterCommand {
    let applied_indexes = vec![(MetaGroupId(1), log_index)];
    let backup = BackupInfo {
        number,
        taken_ms: log_index,
        bytes: 1,
        applied_indexes,
    };
    let lost_disks = is_full.then(Vec::new);
    ClusterCommand::FinishSeriesBackup(FinishedBackup {
        backup,
        series_id: 7,
        lost_disks,
        retention_start_ms,
    })
}

impl GroupZero {
    fn start_backup(&mut self, is_full: bool) -> u64 {
        let last_started_number = load_backup_catalog(&self.table)
            .unwrap()
            .last_started_number;
        let command = match is_full {
            true => ClusterCommand::StartFullBackup {
                last_known_number: last_started_number,
            },
            false => ClusterCommand::StartBackup {
                last_known_number: last_started_number,
            },
        };
        assert_eq!(
            self.run(command),
            Ok(ClusterSuccess::BackupNumber(last_started_number + 1))
        );
        last_started_number + 1
    }
    fn retained_backup_numbers(&self) -> Vec<u64> {
        load_backup_catalog(&self.table)
            .unwrap()
            .retained
            .iter()
            .map(|backup| backup.number)
            .collect()
    }
}

#[test]
fn incremental_backups_are_kept_with_their_base_and_can_finish_during_a_full_backup() {
    let mut group_0 = GroupZero::new();
    let incremental_without_base = group_0.start_backup(false);
    let reply = group_0.run(finish_backup_command(incremental_without_base, 1, false, 0));
    assert_eq!(
        reply,
        Err(ClusterRejection::BackupSuperseded),
        "an incremental backup should be rejected while no full backup exists"
    );
    let first_full_backup = group_0.start_backup(true);
    group_0
        .run(finish_backup_command(first_full_backup, 10, true, 0))
        .unwrap();
    for log_index in [20, 30] {
        let backup_number = group_0.start_backup(false);
        group_0
            .run(finish_backup_command(backup_number, log_index, false, 0))
            .unwrap();
    }
    // This full backup takes its snapshot at log index 35, but finishes after the next incremental
    // backup.
    let second_full_backup = group_0.start_backup(true);
    let next_incremental_backup = group_0.start_backup(false);
    group_0
        .run(finish_backup_command(next_incremental_backup, 40, false, 0))
        .unwrap();
    let series = load_backup_series(&group_0.table).unwrap();
    assert!(
        series.is_full_in_progress()
            && !series.is_obsolete(second_full_backup)
            && series.is_obsolete(incremental_without_base)
    );
    group_0
        .run(finish_backup_command(second_full_backup, 35, true, 0))
        .unwrap();
    let series = load_backup_series(&group_0.table).unwrap();
    assert!(!series.is_full_in_progress());
    let newest_backup = series.backups.newest().unwrap();
    assert_eq!(
        (newest_backup.number, newest_backup.applied_indexes.len()),
        (next_incremental_backup, 1),
        "the incremental backup is the newest, because its snapshot is later than the full backup's"
    );
    assert_eq!(group_0.retained_backup_numbers(), [2, 3, 4, 5, 6]);
    // Starting a full backup supersedes any unfinished one, which is presumed abandoned.
    let abandoned_backup = group_0.start_backup(true);
    let third_full_backup = group_0.start_backup(true);
    assert_eq!(
        group_0.run(finish_backup_command(abandoned_backup, 50, true, 0)),
        Err(ClusterRejection::BackupSuperseded)
    );
    group_0
        .run(finish_backup_command(third_full_backup, 50, true, 45))
        .unwrap();
    assert_eq!(
        group_0.retained_backup_numbers(),
        [5, 6, 8],
        "the second full backup and all later backups should be kept, so that the state at 45 ms can be restored"
    );
    // Whatever the retention period, at least two and at most `FULL_BACKUPS_RETAINED_MAX` full
    // backups are kept.
    for iteration in 0..10 {
        let backup_number = group_0.start_backup(true);
        group_0
            .run(finish_backup_command(
                backup_number,
                60 + iteration,
                true,
                if iteration < 8 { 0 } else { u64::MAX },
            ))
            .unwrap();
        let full_backup_count = load_backup_series(&group_0.table)
            .unwrap()
            .full_backups
            .retained
            .len();
        assert_eq!(
            full_backup_count,
            if iteration < 8 {
                (3 + iteration as usize).min(FULL_BACKUPS_RETAINED_MAX)
            } else {
                2
            }
        );
    }
    let legacy_finish_command = ClusterCommand::FinishBackup {
        backup: backup_info(group_0.start_backup(false)),
    };
    assert_eq!(
        group_0.run(legacy_finish_command),
        Err(ClusterRejection::BackupSuperseded),
        "a backup started below feature level 3 cannot finish once full backups are recorded"
    );
}

#[test]
fn restore_keeps_needed_backups_and_starts_new_series() {
    let mut group_0 = GroupZero::new();
    let first_full_backup = group_0.start_backup(true);
    group_0
        .run(finish_backup_command(first_full_backup, 10, true, 0))
        .unwrap();
    let earlier_table = group_0.table.clone();
    // Go back to the earlier tables, as a restore of `incremental_backup` would. Those tables do
    // not list the second full backup, although `incremental_backup` depends on it.
    let second_full_backup = group_0.start_backup(true);
    let incremental_backup = group_0.start_backup(false);
    group_0.table = earlier_table;
    let newest_backup = BackupInfo {
        applied_indexes: vec![(MetaGroupId(1), 30)],
        ..backup_info(incremental_backup)
    };
    prepare_restored_state(
        &mut group_0.table,
        &UsedIds::default(),
        Some(newest_backup),
        0,
    )
    .unwrap();
    reset_series_after_restore(&mut group_0.table, &[backup_info(second_full_backup)]).unwrap();
    let series = load_backup_series(&group_0.table).unwrap();
    assert_eq!(
        (
            series.backups.newest().unwrap().number,
            series.full_backups.series_id
        ),
        (incremental_backup, 0)
    );
    assert!(
        [first_full_backup, second_full_backup, incremental_backup]
            .iter()
            .all(|number| !series.is_obsolete(*number))
    );
    let next_incremental_backup = group_0.start_backup(false);
    assert_eq!(
        group_0.run(finish_backup_command(next_incremental_backup, 40, false, 0)),
        Err(ClusterRejection::BackupSuperseded)
    );
}

#[test]
fn restore_never_reissues_ids() {
    let mut group_0 = GroupZero::new();
    group_0.register_node(1, &[11]).unwrap();
    group_0.register_node(2, &[21]).unwrap();
    let Ok(ClusterSuccess::Lease(old_lease_id)) =
        group_0.run(ClusterCommand::GrantLease { holder: "a".into() })
    else {
        panic!("GrantLease did not return a lease")
    };
    let epoch_before_restore = cluster_map(&group_0.table).unwrap().epoch;
    let disks = vec![(NodeId(1), DiskId(11)), (NodeId(2), DiskId(1_000_003))];
    let used_ids = UsedIds {
        highest_lease_id: LeaseId(old_lease_id.0 + 50),
        highest_backup_number: 30,
        disks,
    };
    assert_eq!(last_backup_before_restore(&group_0.table).unwrap(), None);
    let backed_up_table = group_0.table.clone();
    prepare_restored_state(&mut group_0.table, &used_ids, Some(backup_info(12)), 0).unwrap();
    assert_eq!(
        last_backup_before_restore(&group_0.table).unwrap(),
        Some(30)
    );

    let overview = cluster_overview(&group_0.table).unwrap();
    assert!(overview.leases.is_empty() && !overview.groups_with_pending_fences.is_empty());
    assert!(cluster_map(&group_0.table).unwrap().epoch > epoch_before_restore);
    let Ok(ClusterSuccess::Lease(new_lease_id)) =
        group_0.run(ClusterCommand::GrantLease { holder: "a".into() })
    else {
        panic!("GrantLease did not return a lease")
    };
    assert!(new_lease_id > used_ids.highest_lease_id);
    assert_eq!(
        group_0.run(ClusterCommand::StartBackup {
            last_known_number: 30
        }),
        Ok(ClusterSuccess::BackupNumber(31))
    );
    // Restoring the same backup again must give a higher epoch and config version, so that
    // processes that saw the first restore accept the second.
    let versions_after_restore_at = |now_s| {
        let mut table = backed_up_table.clone();
        prepare_restored_state(&mut table, &used_ids, Some(backup_info(12)), now_s).unwrap();
        (
            cluster_map(&table).unwrap().epoch.0,
            cluster_config(&table).unwrap().version.0,
        )
    };
    let first_restore = versions_after_restore_at(1_800_000_000);
    let second_restore = versions_after_restore_at(1_800_000_001);
    assert!(
        first_restore.0 + 60_000 < second_restore.0 && first_restore.1 + 60_000 < second_restore.1,
        "the second restore should have a much higher epoch and config version: {first_restore:?}, then {second_restore:?}"
    );
    // Disk 21 was lost after the backup was taken. When its replacement registers, the restored
    // cluster must mark disk 21 as lost.
    group_0.register_node(2, &[1_000_003]).unwrap();
    let map = cluster_map(&group_0.table).unwrap();
    assert!(map.is_lost(DiskId(21)) && !map.is_lost(DiskId(11)) && !map.is_lost(DiskId(1_000_003)));
}

#[test]
fn restore_detects_replaced_disk_after_earlier_replacements() {
    let mut group_0 = GroupZero::new();
    group_0.register_node(1, &[11, 12]).unwrap();
    let replace_command = ClusterCommand::ReplaceDisk {
        node: NodeId(1),
        disk: DiskId(11),
    };
    let Ok(ClusterSuccess::Disk(second_disk_id)) = group_0.run(replace_command) else {
        panic!("ReplaceDisk did not return a new disk id")
    };
    group_0.register_node(1, &[second_disk_id.0, 12]).unwrap();
    assert!(cluster_map(&group_0.table).unwrap().is_lost(DiskId(11)));
    // After the backup, the replacement disk was lost and replaced too.
    let third_disk_id = DiskId(second_disk_id.0 + 1);
    let disks = vec![(NodeId(1), DiskId(12)), (NodeId(1), third_disk_id)];
    prepare_restored_state(
        &mut group_0.table,
        &UsedIds {
            disks,
            ..UsedIds::default()
        },
        Some(backup_info(1)),
        0,
    )
    .unwrap();
    group_0.register_node(1, &[12, third_disk_id.0]).unwrap();
    let map = cluster_map(&group_0.table).unwrap();
    assert!(map.is_lost(second_disk_id) && !map.is_lost(third_disk_id) && !map.is_lost(DiskId(12)));
}

#[test]
fn fences_resume_after_restore_unless_a_group_is_ahead_or_too_far_behind() {
    let mut group_0 = GroupZero::new();
    let group_ids = [MetaGroupId(1), MetaGroupId(2)];
    let mut group_replicas = group_ids.map(super::cluster::empty_replica);
    for (group, replica) in group_ids.into_iter().zip(&mut group_replicas) {
        group_0.deliver_pending_fences(group, replica);
    }
    // Only the first group receives the fences that this registration creates.
    group_0.register_node(1, &[11]).unwrap();
    group_0.deliver_pending_fences(group_ids[0], &mut group_replicas[0]);
    let last_fence_number =
        |replica: &super::Replica| load_last_fence_number(&replica.table).unwrap();
    let newer_fence_number = last_fence_number(&group_replicas[0]);
    let older_fence_number = last_fence_number(&group_replicas[1]);
    assert!(newer_fence_number > older_fence_number);
    let mut restored_table = group_0.table.clone();
    let last_fences = [
        (group_ids[0], newer_fence_number),
        (group_ids[1], older_fence_number),
    ];
    assert_eq!(
        resume_fence_forwarding(&mut restored_table, &last_fences).unwrap(),
        None
    );
    prepare_restored_state(&mut restored_table, &UsedIds::default(), None, 0).unwrap();
    assert_eq!(
        pending_fences(&restored_table, group_ids[1], 1).unwrap()[0].0,
        older_fence_number + 1,
        "the lagging group should first receive the fences that it missed"
    );
    assert!(
        load_backup_catalog(&restored_table)
            .unwrap()
            .last_started_number
            > 0,
        "backup numbers should skip ahead, because the restored tables may not list all started backups"
    );

    // Resuming fails in two cases: when a group is ahead of group 0, and when a group needs fences
    // that group 0 has already pruned.
    let inconsistent_fences = [
        (group_ids[0], newer_fence_number + 1),
        (group_ids[1], older_fence_number),
    ];
    assert_eq!(
        resume_fence_forwarding(&mut group_0.table.clone(), &inconsistent_fences).unwrap(),
        Some(group_ids[0])
    );
    group_0.deliver_pending_fences(group_ids[1], &mut group_replicas[1]);
    assert_eq!(
        resume_fence_forwarding(&mut group_0.table, &last_fences).unwrap(),
        Some(group_ids[1])
    );
}

#[test]
fn second_restore_of_a_backup_skips_the_bucket_ids_of_the_first() {
    let first_bucket_id_after_restore = |now_s| {
        let mut group_0 = GroupZero::new();
        prepare_restored_state(&mut group_0.table, &UsedIds::default(), None, now_s).unwrap();
        let Ok(ClusterSuccess::Bucket(bucket)) = group_0.run(ClusterCommand::CreateBucket {
            name: tenfour_types::BucketName::new("photos").unwrap(),
            owner_access_key: "root".into(),
            created_ms: 1,
        }) else {
            panic!("CreateBucket did not return a bucket")
        };
        bucket.id.0
    };
    assert_eq!(
        first_bucket_id_after_restore(1_800_000_001) - first_bucket_id_after_restore(1_800_000_000),
        1 << 16
    );
}

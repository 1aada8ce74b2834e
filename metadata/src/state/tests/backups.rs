//! Tests that backup numbers are never reused, even after a restore, and that incremental backups
//! are complete.

use super::cluster::GroupZero;
use super::model::{ops, replay};
use crate::state::{
    backup_series, backups, cluster_config, cluster_map, init_index, last_backup_before_restore,
    last_fence, pending_fences, prepare_restored_state, query_cluster, restore_series,
    resume_fences,
};
use crate::table::{
    FjallStore, MemoryStore, Overlay, Store, digest, read_increment, write_increment,
    write_snapshot,
};
use proptest::prelude::*;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::backup::{
    BACKUPS_KEPT, BackupInfo, FULL_KEPT_MAX, FinishedBackup,
};
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterDone, ClusterRejection};
use tenfour_metadata_client::backup::UsedIds;
use tenfour_types::{LeaseId, MetaGroupId, NodeId, TargetId};

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn a_full_backup_and_increments_give_the_state_that_the_commands_have_left(
        ops in ops(120),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 1..6),
    ) {
        let commands = replay(&ops).changes;
        let mut cuts: BTreeSet<u64> = cuts.iter().map(|cut| cut.index(commands.len()) as u64 + 1).collect();
        cuts.insert(commands.len() as u64);
        let folder = tempfile::tempdir().unwrap();
        let (store, restored) = (FjallStore::open(folder.path()).unwrap(), MemoryStore::new());
        let begun = store.read(|table| {
            let mut overlay = Overlay::new(table);
            init_index(&mut overlay, super::GROUP)?;
            Ok(overlay.into_changes())
        });
        store.commit(begun.unwrap()).unwrap();
        let mut since = None;
        for (entry, changes) in (1..).zip(commands) {
            store.commit_entries(&(entry..=entry), changes).unwrap();
            if !cuts.contains(&entry) {
                continue;
            }
            let (table, mut stored) = (store.freeze().unwrap(), Vec::new());
            if let Some(since) = since.replace(entry) {
                let changed = store.changed(since, entry).unwrap().expect("the change log covers all entries");
                write_increment(&*table, &changed, &mut stored).unwrap();
                read_increment(&mut &*stored, &mut |changes| restored.commit(changes)).unwrap();
            } else {
                write_snapshot(&*table, &mut stored).unwrap();
                restored.install(&mut &*stored).unwrap();
            }
            let both = (restored.read(|table| digest(table)).unwrap(), digest(&*table).unwrap());
            prop_assert!(both.0 == both.1, "at entry {entry}");
        }
    }
}

fn info(number: u64) -> BackupInfo {
    BackupInfo {
        number,
        taken_ms: 1,
        bytes: 1,
        applied: Vec::new(),
    }
}

#[test]
fn one_concurrent_begin_wins_and_newest_complete_backups_are_kept() {
    let mut group_zero = GroupZero::new();
    assert_eq!(
        group_zero.run(ClusterCommand::BeginBackup { after: 0 }),
        Ok(ClusterDone::Backup(1))
    );
    assert_eq!(
        group_zero.run(ClusterCommand::BeginBackup { after: 0 }),
        Err(ClusterRejection::BackupAlreadyStarted)
    );
    for number in 2..=9 {
        group_zero
            .run(ClusterCommand::BeginBackup { after: number - 1 })
            .unwrap();
        if number != 8 {
            group_zero
                .run(ClusterCommand::FinishBackup {
                    backup: info(number),
                })
                .unwrap();
        }
    }
    let superseded = group_zero.run(ClusterCommand::FinishBackup { backup: info(8) });
    assert_eq!(superseded, Err(ClusterRejection::BackupSuperseded));
    let backup_list = backups(&group_zero.table).unwrap();
    assert_eq!(
        backup_list
            .kept
            .iter()
            .map(|kept| kept.number)
            .collect::<Vec<_>>(),
        [6, 7, 9]
    );
    assert_eq!(
        (backup_list.kept.len(), backup_list.last_started),
        (BACKUPS_KEPT, 9)
    );
    let obsolete: Vec<u64> = (1..=12)
        .filter(|number| backup_list.is_obsolete(*number))
        .collect();
    assert_eq!(
        obsolete,
        [1, 2, 3, 4, 5, 8],
        "kept and newer backups are not obsolete"
    );
}

/// Returns the command that finishes a backup taken at log index `applied`.
fn finish_command(number: u64, applied: u64, is_full: bool, keep_from_ms: u64) -> ClusterCommand {
    let applied_at = vec![(MetaGroupId(1), applied)];
    let backup = BackupInfo {
        number,
        taken_ms: applied,
        bytes: 1,
        applied: applied_at,
    };
    let lost = is_full.then(Vec::new);
    ClusterCommand::FinishSeriesBackup(FinishedBackup {
        backup,
        series: 7,
        lost,
        keep_from_ms,
    })
}

impl GroupZero {
    fn begin(&mut self, is_full: bool) -> u64 {
        let after = backups(&self.table).unwrap().last_started;
        let begin = match is_full {
            true => ClusterCommand::BeginFullBackup { after },
            false => ClusterCommand::BeginBackup { after },
        };
        assert_eq!(self.run(begin), Ok(ClusterDone::Backup(after + 1)));
        after + 1
    }
    fn kept(&self) -> Vec<u64> {
        backups(&self.table)
            .unwrap()
            .kept
            .iter()
            .map(|kept| kept.number)
            .collect()
    }
}

#[test]
fn incrementals_are_kept_with_their_base_and_finish_during_a_full_backup() {
    let mut group_zero = GroupZero::new();
    let increment = group_zero.begin(false);
    let rejected = group_zero.run(finish_command(increment, 1, false, 0));
    assert_eq!(
        rejected,
        Err(ClusterRejection::BackupSuperseded),
        "an incremental backup needs a full one"
    );
    let first = group_zero.begin(true);
    group_zero.run(finish_command(first, 10, true, 0)).unwrap();
    for applied in [20, 30] {
        let number = group_zero.begin(false);
        group_zero
            .run(finish_command(number, applied, false, 0))
            .unwrap();
    }
    // Taken at log index 35, but finished after the next incremental backup.
    let second = group_zero.begin(true);
    let next = group_zero.begin(false);
    group_zero.run(finish_command(next, 40, false, 0)).unwrap();
    let series = backup_series(&group_zero.table).unwrap();
    assert!(
        series.is_full_in_progress()
            && !series.is_obsolete(second)
            && series.is_obsolete(increment)
    );
    group_zero.run(finish_command(second, 35, true, 0)).unwrap();
    let series = backup_series(&group_zero.table).unwrap();
    assert!(!series.is_full_in_progress());
    let newest = series.backups.newest().unwrap();
    assert_eq!(
        (newest.number, newest.applied.len()),
        (next, 1),
        "the incremental backup was taken later"
    );
    assert_eq!(group_zero.kept(), [2, 3, 4, 5, 6]);
    // The first of these two full backups is presumed dead, so the second supersedes it.
    let (dead, third) = (group_zero.begin(true), group_zero.begin(true));
    assert_eq!(
        group_zero.run(finish_command(dead, 50, true, 0)),
        Err(ClusterRejection::BackupSuperseded)
    );
    group_zero.run(finish_command(third, 50, true, 45)).unwrap();
    assert_eq!(
        group_zero.kept(),
        [5, 6, 8],
        "restoring to 45 needs the second full backup and its successors"
    );
    // At least two full backups are kept whatever the retention, and at most `FULL_KEPT_MAX`.
    for iteration in 0..10 {
        let number = group_zero.begin(true);
        group_zero
            .run(finish_command(
                number,
                60 + iteration,
                true,
                if iteration < 8 { 0 } else { u64::MAX },
            ))
            .unwrap();
        let full = backup_series(&group_zero.table).unwrap().full.kept.len();
        assert_eq!(
            full,
            if iteration < 8 {
                (3 + iteration as usize).min(FULL_KEPT_MAX)
            } else {
                2
            }
        );
    }
    let late = ClusterCommand::FinishBackup {
        backup: info(group_zero.begin(false)),
    };
    assert_eq!(
        group_zero.run(late),
        Err(ClusterRejection::BackupSuperseded),
        "the backup was started below level 3"
    );
}

#[test]
fn restore_keeps_needed_backups_and_starts_new_series() {
    let mut group_zero = GroupZero::new();
    let full = group_zero.begin(true);
    group_zero.run(finish_command(full, 10, true, 0)).unwrap();
    let snapshot = group_zero.table.clone();
    // The restored state predates the second full backup, on which it depends.
    let (second, increment) = (group_zero.begin(true), group_zero.begin(false));
    group_zero.table = snapshot;
    let newest = BackupInfo {
        applied: vec![(MetaGroupId(1), 30)],
        ..info(increment)
    };
    prepare_restored_state(&mut group_zero.table, &UsedIds::default(), Some(newest), 0).unwrap();
    restore_series(&mut group_zero.table, &[info(second)]).unwrap();
    let series = backup_series(&group_zero.table).unwrap();
    assert_eq!(
        (series.backups.newest().unwrap().number, series.full.series),
        (increment, 0)
    );
    assert!(
        [full, second, increment]
            .iter()
            .all(|needed| !series.is_obsolete(*needed))
    );
    let next = group_zero.begin(false);
    assert_eq!(
        group_zero.run(finish_command(next, 40, false, 0)),
        Err(ClusterRejection::BackupSuperseded)
    );
}

#[test]
fn restore_never_reissues_ids() {
    let mut group_zero = GroupZero::new();
    group_zero.register(1, &[11]).unwrap();
    group_zero.register(2, &[21]).unwrap();
    let Ok(ClusterDone::Lease(old)) =
        group_zero.run(ClusterCommand::GrantLease { holder: "a".into() })
    else {
        panic!("no lease")
    };
    let epoch = cluster_map(&group_zero.table).unwrap().epoch;
    let targets = vec![(NodeId(1), TargetId(11)), (NodeId(2), TargetId(1_000_003))];
    let in_use = UsedIds {
        lease: LeaseId(old.0 + 50),
        backup: 30,
        targets,
    };
    assert_eq!(last_backup_before_restore(&group_zero.table).unwrap(), None);
    let backup = group_zero.table.clone();
    prepare_restored_state(&mut group_zero.table, &in_use, Some(info(12)), 0).unwrap();
    assert_eq!(
        last_backup_before_restore(&group_zero.table).unwrap(),
        Some(30)
    );

    let overview = query_cluster(&group_zero.table).unwrap();
    assert!(overview.leases.is_empty() && !overview.fences_pending.is_empty());
    assert!(cluster_map(&group_zero.table).unwrap().epoch > epoch);
    let Ok(ClusterDone::Lease(new)) =
        group_zero.run(ClusterCommand::GrantLease { holder: "a".into() })
    else {
        panic!("no lease")
    };
    assert!(new > in_use.lease);
    assert_eq!(
        group_zero.run(ClusterCommand::BeginBackup { after: 30 }),
        Ok(ClusterDone::Backup(31))
    );
    // A second restore of the same backup must appear newer to processes that saw the first
    // restore.
    let numbers = |now_s| {
        let mut table = backup.clone();
        prepare_restored_state(&mut table, &in_use, Some(info(12)), now_s).unwrap();
        (
            cluster_map(&table).unwrap().epoch.0,
            cluster_config(&table).unwrap().version.0,
        )
    };
    let (first, second) = (numbers(1_800_000_000), numbers(1_800_000_001));
    assert!(
        first.0 + 60_000 < second.0 && first.1 + 60_000 < second.1,
        "{first:?} {second:?}"
    );
    // A disk that replaced a lost one after the backup is recognised when it registers.
    group_zero.register(2, &[1_000_003]).unwrap();
    let map = cluster_map(&group_zero.table).unwrap();
    assert!(
        map.is_lost(TargetId(21))
            && !map.is_lost(TargetId(11))
            && !map.is_lost(TargetId(1_000_003))
    );
}

#[test]
fn restore_detects_replaced_disk_after_earlier_replacements() {
    let mut group_zero = GroupZero::new();
    group_zero.register(1, &[11, 12]).unwrap();
    let replace = ClusterCommand::ReplaceTarget {
        node: NodeId(1),
        target: TargetId(11),
    };
    let Ok(ClusterDone::Target(second)) = group_zero.run(replace) else {
        panic!("no new id")
    };
    group_zero.register(1, &[second.0, 12]).unwrap();
    assert!(
        cluster_map(&group_zero.table)
            .unwrap()
            .is_lost(TargetId(11))
    );
    // The replacement was also lost, after the backup.
    let third = TargetId(second.0 + 1);
    let targets = vec![(NodeId(1), TargetId(12)), (NodeId(1), third)];
    prepare_restored_state(
        &mut group_zero.table,
        &UsedIds {
            targets,
            ..UsedIds::default()
        },
        Some(info(1)),
        0,
    )
    .unwrap();
    group_zero.register(1, &[12, third.0]).unwrap();
    let map = cluster_map(&group_zero.table).unwrap();
    assert!(map.is_lost(second) && !map.is_lost(third) && !map.is_lost(TargetId(12)));
}

#[test]
fn fences_resume_unless_a_group_is_too_far_behind() {
    let (mut group_zero, groups) = (GroupZero::new(), [MetaGroupId(1), MetaGroupId(2)]);
    let mut replicas = groups.map(super::cluster::empty_replica);
    for (group, replica) in groups.into_iter().zip(&mut replicas) {
        group_zero.apply_fences(group, replica);
    }
    // The second group receives no further fences.
    group_zero.register(1, &[11]).unwrap();
    group_zero.apply_fences(groups[0], &mut replicas[0]);
    let number = |replica: &super::Replica| last_fence(&replica.table).unwrap();
    let (ahead, behind) = (number(&replicas[0]), number(&replicas[1]));
    assert!(ahead > behind);
    let mut restored = group_zero.table.clone();
    let fenced = [(groups[0], ahead), (groups[1], behind)];
    assert_eq!(resume_fences(&mut restored, &fenced).unwrap(), None);
    prepare_restored_state(&mut restored, &UsedIds::default(), None, 0).unwrap();
    assert_eq!(
        pending_fences(&restored, groups[1], 1).unwrap()[0].0,
        behind + 1,
        "the missing fences come first"
    );
    assert!(
        backups(&restored).unwrap().last_started > 0,
        "backups unknown to this replica may have been started"
    );

    // A group is ahead of group 0; then a group needs fences that group 0 has already pruned.
    let inconsistent = [(groups[0], ahead + 1), (groups[1], behind)];
    assert_eq!(
        resume_fences(&mut group_zero.table.clone(), &inconsistent).unwrap(),
        Some(groups[0])
    );
    group_zero.apply_fences(groups[1], &mut replicas[1]);
    assert_eq!(
        resume_fences(&mut group_zero.table, &fenced).unwrap(),
        Some(groups[1])
    );
}

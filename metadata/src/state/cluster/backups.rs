//! The numbers of metadata backups, and which are kept. Two never have the same number, so no stripe of one is taken for another's.
//!
//! An increment is kept for as long as the full backup that it follows on, and that for as long as an increment needs it: from level 3 on, the oldest
//! ones go together, up to the next full backup. Invariant: there is always one that can be restored, once there was.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::backup::{
    BACKUPS_KEPT, BackupInfo, BackupSeries, Backups, FULL_KEPT_MAX, FULL_KEPT_MIN, FinishedBackup,
    FullBackup, FullBackups,
};
use tenfour_metadata_client::api::cluster::{ClusterDone, ClusterRejection, ClusterReply};

/// The backups as group 0 knows them.
pub fn backups(table: &dyn Table) -> Result<Backups, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::BACKUPS))?.unwrap_or_default())
}

/// The same, and how they build on each other.
pub fn backup_series(table: &dyn Table) -> Result<BackupSeries, TableError> {
    let full = rows::get(table, Space::State, &keys::state(tag::FULL_BACKUPS))?.unwrap_or_default();
    Ok(BackupSeries { backups: backups(table)?, full })
}

/// The highest number that a backup had when this state was restored from one: those above it are its own. `None` when it never was.
pub fn last_backup_before_restore(table: &dyn Table) -> Result<Option<u64>, TableError> {
    rows::get(table, Space::State, &keys::state(tag::BACKUPS_BEFORE))
}

/// Restored tables need these backups, which are older than the one that they come from and whole: they may not have heard of all of them. What
/// was under way then is given up, and no increment follows on them.
pub fn restore_series(table: &mut dyn TableMut, needed: &[BackupInfo]) -> Result<(), TableError> {
    let BackupSeries { backups: mut known, mut full } = backup_series(table)?;
    if full != FullBackups::default() {
        (full.last_started, full.series) = (0, 0);
        save_full(table, &full)?;
    }
    let missing = needed.iter().filter(|needed| known.kept.iter().all(|kept| kept.number != needed.number));
    let missing: Vec<BackupInfo> = missing.cloned().collect();
    known.kept.splice(..0, missing);
    save(table, &known)
}

pub(super) fn save(table: &mut dyn TableMut, backups: &Backups) -> Result<(), TableError> {
    rows::put(table, Space::State, keys::state(tag::BACKUPS), backups)
}

fn save_full(table: &mut dyn TableMut, full: &FullBackups) -> Result<(), TableError> {
    rows::put(table, Space::State, keys::state(tag::FULL_BACKUPS), full)
}

/// The next number, for whoever knows the last one: of several who want to begin at the same time, one does.
pub(super) fn begin(cluster: &mut ClusterTxn<'_>, after: u64) -> Result<ClusterReply, TableError> {
    let mut known = backups(cluster.table)?;
    if known.last_started != after {
        return Ok(Err(ClusterRejection::BackupAlreadyStarted));
    }
    known.last_started += 1;
    save(cluster.table, &known)?;
    Ok(Ok(ClusterDone::Backup(known.last_started)))
}

/// The same for a full backup: while it is under way others become whole, and it stays all the same. One that was begun before is given up.
pub(super) fn begin_full(cluster: &mut ClusterTxn<'_>, after: u64) -> Result<ClusterReply, TableError> {
    let reply = begin(cluster, after)?;
    if let Ok(ClusterDone::Backup(number)) = reply {
        let BackupSeries { backups, mut full } = backup_series(cluster.table)?;
        (full.last_started, full.started_after) = (number, backups.highest());
        save_full(cluster.table, &full)?;
    }
    Ok(reply)
}

/// A backup is whole. One that a later one has overtaken is not kept: its pieces may be on their way out already.
pub(super) fn finish(cluster: &mut ClusterTxn<'_>, backup: &BackupInfo) -> Result<ClusterReply, TableError> {
    let BackupSeries { backups: mut known, full } = backup_series(cluster.table)?;
    // Since it was begun the cluster was raised to level 3, and increments may follow on others.
    let is_late = !full.kept.is_empty();
    if is_late || known.highest() >= backup.number || backup.number > known.last_started {
        return Ok(Err(ClusterRejection::BackupSuperseded));
    }
    known.kept.push(backup.clone());
    let surplus = known.kept.len().saturating_sub(BACKUPS_KEPT);
    known.kept.drain(..surplus);
    save(cluster.table, &known)?;
    Ok(Ok(ClusterDone::Done))
}

/// The same from level 3 on, when it may be an increment.
pub(super) fn finish_in_series(
    cluster: &mut ClusterTxn<'_>,
    finished: &FinishedBackup,
) -> Result<ClusterReply, TableError> {
    let BackupSeries { backups: mut known, mut full } = backup_series(cluster.table)?;
    let FinishedBackup { backup, series, lost, keep_from_ms } = finished;
    let is_safe = match lost {
        Some(_) => {
            backup.number == full.last_started && known.kept.iter().all(|kept| kept.number != backup.number)
        }
        None => backup.number > known.highest() && *series == full.series && *series != 0,
    };
    if !is_safe || backup.number > known.last_started {
        return Ok(Err(ClusterRejection::BackupSuperseded));
    }
    if let Some(lost) = lost {
        let BackupInfo { number, taken_ms, bytes, .. } = *backup;
        full.kept.push(FullBackup { number, after: full.started_after, taken_ms, bytes, lost: lost.clone() });
    }
    // A full backup is older than increments that were taken while it was stored.
    let applied_total =
        |backup: &BackupInfo| backup.applied.iter().map(|(_, applied)| u128::from(*applied)).sum::<u128>();
    let is_newest = full.series != *series
        || known.newest().is_none_or(|newest| applied_total(newest) <= applied_total(backup));
    full.series = *series;
    known.kept.push(backup.clone());
    if !is_newest {
        let last = known.kept.len() - 1;
        known.kept.swap(last - 1, last);
    }
    if let Some((_, older)) = known.kept.split_last_mut() {
        older.iter_mut().for_each(|older| older.applied = Vec::new());
    }
    let unneeded = count_expired(&full.kept, *keep_from_ms);
    full.kept.drain(..unneeded);
    if let Some(oldest) = full.kept.first().filter(|_| unneeded > 0) {
        known.kept.retain(|kept| kept.number > oldest.after);
    }
    save(cluster.table, &known)?;
    save_full(cluster.table, &full)?;
    Ok(Ok(ClusterDone::Done))
}

/// How many of the full backups nobody needs who wants to go back to that time at most.
fn count_expired(full: &[FullBackup], keep_from_ms: u64) -> usize {
    let by_time = full.iter().rposition(|full| full.taken_ms <= keep_from_ms).unwrap_or(0);
    by_time.max(full.len().saturating_sub(FULL_KEPT_MAX)).min(full.len().saturating_sub(FULL_KEPT_MIN))
}

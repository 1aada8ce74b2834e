//! Numbering and retention of metadata backups. Numbers are never reused, so stripes of different
//! backups cannot be confused.
//!
//! An incremental backup is kept as long as its full backup, and a full backup is kept while any
//! incremental backup needs it. From feature level 3 on, the oldest backups therefore expire
//! together, up to the next full backup. Invariant: the last restorable backup is never removed.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::backup::{
    BACKUPS_KEPT, BackupInfo, BackupSeries, Backups, FULL_KEPT_MAX, FULL_KEPT_MIN, FinishedBackup,
    FullBackup, FullBackups,
};
use tenfour_metadata_client::api::cluster::{ClusterDone, ClusterRejection, ClusterReply};

/// Returns the backups recorded in group 0.
pub fn backups(table: &dyn Table) -> Result<Backups, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::BACKUPS))?.unwrap_or_default())
}

/// Returns the backups with their dependencies on full backups.
pub fn backup_series(table: &dyn Table) -> Result<BackupSeries, TableError> {
    let full = rows::get(table, Space::State, &keys::state(tag::FULL_BACKUPS))?.unwrap_or_default();
    Ok(BackupSeries {
        backups: backups(table)?,
        full,
    })
}

/// Returns the highest backup number at the time this state was restored; backups with higher
/// numbers were taken after the restore. Returns `None` if the state was never restored.
pub fn last_backup_before_restore(table: &dyn Table) -> Result<Option<u64>, TableError> {
    rows::get(table, Space::State, &keys::state(tag::BACKUPS_BEFORE))
}

/// Records in restored tables the older, complete backups that the restored state depends on, if
/// they are not listed yet. Abandons any backup that was in progress, and ends the backup series,
/// so that no later incremental backup builds on it.
pub fn restore_series(table: &mut dyn TableMut, needed: &[BackupInfo]) -> Result<(), TableError> {
    let BackupSeries {
        backups: mut stored,
        mut full,
    } = backup_series(table)?;
    if full != FullBackups::default() {
        (full.last_started, full.series) = (0, 0);
        save_full(table, &full)?;
    }
    let missing = needed
        .iter()
        .filter(|needed| stored.kept.iter().all(|kept| kept.number != needed.number));
    let missing: Vec<BackupInfo> = missing.cloned().collect();
    stored.kept.splice(..0, missing);
    save(table, &stored)
}

pub(super) fn save(table: &mut dyn TableMut, backups: &Backups) -> Result<(), TableError> {
    rows::put(table, Space::State, keys::state(tag::BACKUPS), backups)
}

fn save_full(table: &mut dyn TableMut, full: &FullBackups) -> Result<(), TableError> {
    rows::put(table, Space::State, keys::state(tag::FULL_BACKUPS), full)
}

/// Allocates the next backup number if `last_number` is the last one allocated, so that only one of
/// several concurrent callers succeeds.
pub(super) fn begin(cluster: &mut ClusterTxn<'_>, after: u64) -> Result<ClusterReply, TableError> {
    let mut stored = backups(cluster.table)?;
    if stored.last_started != after {
        return Ok(Err(ClusterRejection::BackupAlreadyStarted));
    }
    stored.last_started += 1;
    save(cluster.table, &stored)?;
    Ok(Ok(ClusterDone::Backup(stored.last_started)))
}

/// Like `start`, for a full backup, which stays valid even if later backups finish first. Abandons
/// any earlier unfinished full backup.
pub(super) fn begin_full(
    cluster: &mut ClusterTxn<'_>,
    after: u64,
) -> Result<ClusterReply, TableError> {
    let reply = begin(cluster, after)?;
    if let Ok(ClusterDone::Backup(number)) = reply {
        let BackupSeries { backups, mut full } = backup_series(cluster.table)?;
        (full.last_started, full.started_after) = (number, backups.highest_number());
        save_full(cluster.table, &full)?;
    }
    Ok(reply)
}

/// Records a completed backup. Rejects a backup that a later one has superseded, since deletion of
/// its chunks may have started.
pub(super) fn finish(
    cluster: &mut ClusterTxn<'_>,
    backup: &BackupInfo,
) -> Result<ClusterReply, TableError> {
    let BackupSeries {
        backups: mut stored,
        full,
    } = backup_series(cluster.table)?;
    // If any full backups are recorded, the cluster has reached feature level 3 since this backup
    // started, and incremental backups may depend on the backups that this function would expire.
    let has_full_backups = !full.kept.is_empty();
    if has_full_backups
        || stored.highest_number() >= backup.number
        || backup.number > stored.last_started
    {
        return Ok(Err(ClusterRejection::BackupSuperseded));
    }
    stored.kept.push(backup.clone());
    let surplus = stored.kept.len().saturating_sub(BACKUPS_KEPT);
    stored.kept.drain(..surplus);
    save(cluster.table, &stored)?;
    Ok(Ok(ClusterDone::Done))
}

/// Like `finish`, for level 3 and later, where the backup may be incremental.
pub(super) fn finish_in_series(
    cluster: &mut ClusterTxn<'_>,
    finished: &FinishedBackup,
) -> Result<ClusterReply, TableError> {
    let BackupSeries {
        backups: mut stored,
        mut full,
    } = backup_series(cluster.table)?;
    let FinishedBackup {
        backup,
        series,
        lost,
        keep_from_ms,
    } = finished;
    let is_valid = match lost {
        Some(_) => {
            backup.number == full.last_started
                && stored.kept.iter().all(|kept| kept.number != backup.number)
        }
        None => backup.number > stored.highest_number() && *series == full.series && *series != 0,
    };
    if !is_valid || backup.number > stored.last_started {
        return Ok(Err(ClusterRejection::BackupSuperseded));
    }
    if let Some(lost) = lost {
        let BackupInfo {
            number,
            taken_ms,
            bytes,
            ..
        } = *backup;
        full.kept.push(FullBackup {
            number,
            after: full.started_after,
            taken_ms,
            bytes,
            lost: lost.clone(),
        });
    }
    // A full backup is older than the incremental backups taken while it was being stored.
    let applied_total = |backup: &BackupInfo| {
        backup
            .applied
            .iter()
            .map(|(_, applied)| u128::from(*applied))
            .sum::<u128>()
    };
    let is_newest = full.series != *series
        || stored
            .newest()
            .is_none_or(|newest| applied_total(newest) <= applied_total(backup));
    full.series = *series;
    stored.kept.push(backup.clone());
    if !is_newest {
        let last = stored.kept.len() - 1;
        stored.kept.swap(last - 1, last);
    }
    if let Some((_, older)) = stored.kept.split_last_mut() {
        older
            .iter_mut()
            .for_each(|older| older.applied = Vec::new());
    }
    let expired_count = count_expired(&full.kept, *keep_from_ms);
    full.kept.drain(..expired_count);
    if let Some(oldest) = full.kept.first().filter(|_| expired_count > 0) {
        stored.kept.retain(|kept| kept.number > oldest.after);
    }
    save(cluster.table, &stored)?;
    save_full(cluster.table, &full)?;
    Ok(Ok(ClusterDone::Done))
}

/// Returns how many of the oldest full backups are not needed to restore to `keep_from_ms` or
/// later. At least `FULL_KEPT_MIN` and at most `FULL_KEPT_MAX` full backups remain.
fn count_expired(full: &[FullBackup], keep_from_ms: u64) -> usize {
    let expired_by_time = full
        .iter()
        .rposition(|full| full.taken_ms <= keep_from_ms)
        .unwrap_or(0);
    expired_by_time
        .max(full.len().saturating_sub(FULL_KEPT_MAX))
        .min(full.len().saturating_sub(FULL_KEPT_MIN))
}

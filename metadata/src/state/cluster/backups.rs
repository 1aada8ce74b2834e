//! Numbering and retention of metadata backups, as recorded in the cluster configuration group
//! (group 0). Backups are stored in erasure-coded stripes that are identified by the backup's
//! number, so numbers are never reused.
//!
//! An incremental backup can be restored only with the full backup that it depends on. From cluster
//! feature level 3 on, a full backup and its incremental backups therefore expire together.
//!
//! A *series* is a sequence of backups that may build on each other. Its backups share a series id.
//! The id 0 means that there is no series.
//!
//! Invariant: the last restorable backup is never removed.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::backup::{
    BACKUPS_RETAINED, BackupAudit, BackupCatalog, BackupInfo, BackupSeries,
    FULL_BACKUPS_RETAINED_MAX, FULL_BACKUPS_RETAINED_MIN, FinishedBackup, FullBackup, FullBackups,
};
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, ClusterSuccess};

pub fn load_backup_catalog(table: &dyn Table) -> Result<BackupCatalog, TableError> {
    Ok(rows::get_singleton(table, tag::BACKUPS)?.unwrap_or_default())
}

/// Returns all backups, together with the record of which ones are full backups.
pub fn load_backup_series(table: &dyn Table) -> Result<BackupSeries, TableError> {
    let full_backups = rows::get_singleton(table, tag::FULL_BACKUPS)?.unwrap_or_default();
    Ok(BackupSeries {
        backups: load_backup_catalog(table)?,
        full_backups,
        audit: rows::get_singleton(table, tag::BACKUP_AUDIT)?.unwrap_or_default(),
    })
}

/// Stores `audit`, unless it was delayed past the audit of a later backup.
pub(super) fn record_audit(
    txn: &mut ClusterTxn<'_>,
    audit: &BackupAudit,
) -> Result<ClusterReply, TableError> {
    if audit.last_started_number < load_backup_series(txn.table)?.audit.last_started_number {
        return Ok(Err(ClusterRejection::BackupSuperseded));
    }
    rows::put_singleton(txn.table, tag::BACKUP_AUDIT, audit)?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Returns the highest backup number at the time the metadata was restored, or `None` if it was
/// never restored. Backups with higher numbers were taken after the restore.
pub fn last_backup_before_restore(table: &dyn Table) -> Result<Option<u64>, TableError> {
    rows::get_singleton(table, tag::LAST_BACKUP_BEFORE_RESTORE)
}

/// Forces the next backup after a restore to be a full one. To do so, clears the series id and
/// abandons any full backup that was in progress.
///
/// `required_backups` are the older backups that the restored backup depends on. They are added to
/// the retained backups if they are missing.
pub fn reset_series_after_restore(
    table: &mut dyn TableMut,
    required_backups: &[BackupInfo],
) -> Result<(), TableError> {
    let BackupSeries {
        backups: mut catalog,
        mut full_backups,
        ..
    } = load_backup_series(table)?;
    table.remove(Space::State, &keys::state(tag::BACKUP_AUDIT));
    if full_backups != FullBackups::default() {
        (full_backups.last_started_number, full_backups.series_id) = (0, 0);
        save_full_backups(table, &full_backups)?;
    }
    let missing_backups = required_backups.iter().filter(|required_backup| {
        catalog
            .retained
            .iter()
            .all(|retained_backup| retained_backup.number != required_backup.number)
    });
    let missing_backups: Vec<BackupInfo> = missing_backups.cloned().collect();
    catalog.retained.splice(..0, missing_backups);
    save_backup_catalog(table, &catalog)
}

pub(super) fn save_backup_catalog(
    table: &mut dyn TableMut,
    catalog: &BackupCatalog,
) -> Result<(), TableError> {
    rows::put_singleton(table, tag::BACKUPS, catalog)
}

fn save_full_backups(
    table: &mut dyn TableMut,
    full_backups: &FullBackups,
) -> Result<(), TableError> {
    rows::put_singleton(table, tag::FULL_BACKUPS, full_backups)
}

/// Allocates the next backup number. Rejected unless `last_known_number` is the last number
/// allocated, so that only one of several concurrent callers succeeds.
pub(super) fn start_backup(
    txn: &mut ClusterTxn<'_>,
    last_known_number: u64,
) -> Result<ClusterReply, TableError> {
    let mut catalog = load_backup_catalog(txn.table)?;
    if catalog.last_started_number != last_known_number {
        return Ok(Err(ClusterRejection::BackupAlreadyStarted));
    }
    catalog.last_started_number += 1;
    save_backup_catalog(txn.table, &catalog)?;
    Ok(Ok(ClusterSuccess::BackupNumber(
        catalog.last_started_number,
    )))
}

/// Like `start_backup`, for a full backup. A full backup stays valid even if later backups finish
/// first. Abandons any earlier unfinished full backup.
pub(super) fn start_full_backup(
    txn: &mut ClusterTxn<'_>,
    last_known_number: u64,
) -> Result<ClusterReply, TableError> {
    let reply = start_backup(txn, last_known_number)?;
    if let Ok(ClusterSuccess::BackupNumber(backup_number)) = reply {
        let BackupSeries {
            backups: catalog,
            mut full_backups,
            ..
        } = load_backup_series(txn.table)?;
        (
            full_backups.last_started_number,
            full_backups.started_after_number,
        ) = (backup_number, catalog.highest_number());
        save_full_backups(txn.table, &full_backups)?;
    }
    Ok(reply)
}

/// Records a completed backup. Used below feature level 3, where backups are never incremental.
/// Rejects the backup if a later one has already completed, because the data of such a superseded
/// backup may be partly deleted.
pub(super) fn finish_standalone_backup(
    txn: &mut ClusterTxn<'_>,
    backup: &BackupInfo,
) -> Result<ClusterReply, TableError> {
    let BackupSeries {
        backups: mut catalog,
        full_backups,
        ..
    } = load_backup_series(txn.table)?;
    // Full backups are tracked separately only from feature level 3 on. If one is recorded, the
    // cluster reached that level while this backup ran. Reject this backup in that case. The code
    // below expires backups by count, and could remove a full backup that incremental backups
    // depend on.
    let has_full_backups = !full_backups.retained.is_empty();
    if has_full_backups
        || catalog.highest_number() >= backup.number
        || backup.number > catalog.last_started_number
    {
        return Ok(Err(ClusterRejection::BackupSuperseded));
    }
    catalog.retained.push(backup.clone());
    let surplus_count = catalog.retained.len().saturating_sub(BACKUPS_RETAINED);
    catalog.retained.drain(..surplus_count);
    save_backup_catalog(txn.table, &catalog)?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Like `finish_standalone_backup`, for feature level 3 and later, where the backup may be
/// incremental. `finished_backup.lost_disks` is `Some` only for a full backup.
pub(super) fn finish_backup_in_series(
    txn: &mut ClusterTxn<'_>,
    finished_backup: &FinishedBackup,
) -> Result<ClusterReply, TableError> {
    let BackupSeries {
        backups: mut catalog,
        mut full_backups,
        ..
    } = load_backup_series(txn.table)?;
    let FinishedBackup {
        backup,
        series_id,
        lost_disks,
        retention_start_ms,
    } = finished_backup;
    let is_still_current = match lost_disks {
        Some(_) => {
            backup.number == full_backups.last_started_number
                && catalog
                    .retained
                    .iter()
                    .all(|retained_backup| retained_backup.number != backup.number)
        }
        None => {
            backup.number > catalog.highest_number()
                && *series_id == full_backups.series_id
                && *series_id != 0
        }
    };
    if !is_still_current || backup.number > catalog.last_started_number {
        return Ok(Err(ClusterRejection::BackupSuperseded));
    }
    if let Some(lost_disk_ids) = lost_disks {
        let BackupInfo {
            number,
            taken_ms,
            bytes,
            ..
        } = *backup;
        full_backups.retained.push(FullBackup {
            number,
            started_after_number: full_backups.started_after_number,
            taken_ms,
            bytes,
            lost_disks: lost_disk_ids.clone(),
        });
    }
    // The backup with the newest data must be last in `retained`, but it is not always the last to
    // finish. A full backup has older data than the incremental backups that were taken while it
    // was being stored. The backups are therefore compared by their applied Raft log indexes.
    let sum_of_log_indexes = |backup: &BackupInfo| {
        backup
            .applied_indexes
            .iter()
            .map(|(_, applied_index)| u128::from(*applied_index))
            .sum::<u128>()
    };
    let is_newest = full_backups.series_id != *series_id
        || catalog.newest().is_none_or(|newest_backup| {
            sum_of_log_indexes(newest_backup) <= sum_of_log_indexes(backup)
        });
    full_backups.series_id = *series_id;
    catalog.retained.push(backup.clone());
    if !is_newest {
        let last_position = catalog.retained.len() - 1;
        catalog.retained.swap(last_position - 1, last_position);
    }
    if let Some((_, older_backups)) = catalog.retained.split_last_mut() {
        older_backups
            .iter_mut()
            .for_each(|older_backup| older_backup.applied_indexes = Vec::new());
    }
    let expired_count = count_expired_full_backups(&full_backups.retained, *retention_start_ms);
    full_backups.retained.drain(..expired_count);
    if let Some(oldest_full_backup) = full_backups.retained.first().filter(|_| expired_count > 0) {
        catalog.retained.retain(|retained_backup| {
            retained_backup.number > oldest_full_backup.started_after_number
        });
    }
    save_backup_catalog(txn.table, &catalog)?;
    save_full_backups(txn.table, &full_backups)?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Returns how many of the oldest full backups have expired. A full backup expires when it is not
/// needed for a restore to `retention_start_ms` or any later time. The result is clamped so that at
/// least `FULL_BACKUPS_RETAINED_MIN` and at most `FULL_BACKUPS_RETAINED_MAX` full backups remain.
fn count_expired_full_backups(full_backups: &[FullBackup], retention_start_ms: u64) -> usize {
    let expired_by_age_count = full_backups
        .iter()
        .rposition(|full_backup| full_backup.taken_ms <= retention_start_ms)
        .unwrap_or(0);
    expired_by_age_count
        .max(full_backups.len().saturating_sub(FULL_BACKUPS_RETAINED_MAX))
        .min(full_backups.len().saturating_sub(FULL_BACKUPS_RETAINED_MIN))
}

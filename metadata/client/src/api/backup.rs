//! The catalog of metadata backups. It is stored in metadata group 0, the Raft group that holds the
//! cluster configuration. It records each backup's number and time, which backups are retained, and
//! which ones the next incremental backup can build on.
//!
//! A restore does not need the catalog: it locates backups by scanning the disks.

use serde::{Deserialize, Serialize};
use tenfour_types::{DiskId, MetaGroupId};

/// Holder name of the backup lease. A lease protects object data from garbage collection. Gateways
/// hold all other leases, but this one protects the data that the newest metadata backup
/// references.
pub const BACKUP_LEASE_HOLDER: &str = "the newest metadata backup";
/// Number of complete backups that are retained while the cluster feature level is below 3. Older
/// backups are deleted from the disks.
pub const BACKUPS_RETAINED: usize = 3;
/// Minimum number of full backups that are retained, regardless of age. All incremental backups
/// that follow them are retained too.
pub const FULL_BACKUPS_RETAINED_MIN: usize = 2;
/// Maximum number of full backups retained, regardless of age.
pub const FULL_BACKUPS_RETAINED_MAX: usize = 6;

/// The most recently assigned backup number, and the retained backups.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupCatalog {
    /// The last backup number assigned, even if that backup failed.
    pub last_started_number: u64,
    /// The complete backups that are retained, with the newest last.
    pub retained: Vec<BackupInfo>,
}

impl BackupCatalog {
    /// Returns the newest complete backup.
    pub fn newest(&self) -> Option<&BackupInfo> {
        self.retained.last()
    }

    /// Returns the highest number of any complete backup. That is not always the number of
    /// [`BackupCatalog::newest`], because a slow full backup can finish after incremental ones that
    /// started later.
    pub fn highest_number(&self) -> u64 {
        self.retained
            .iter()
            .map(|backup_info| backup_info.number)
            .max()
            .unwrap_or(0)
    }

    /// Returns whether the backup's data may be deleted from the disks. That is the case if the
    /// backup is not retained, and a backup with a higher number is complete. A backup in progress
    /// is therefore not deleted unless a later one completes first.
    pub fn is_obsolete(&self, backup_number: u64) -> bool {
        backup_number < self.highest_number()
            && self
                .retained
                .iter()
                .all(|backup_info| backup_info.number != backup_number)
    }
}

/// A complete backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupInfo {
    pub number: u64,
    /// Time of the snapshot, in milliseconds since the Unix epoch. It comes from the clock of the
    /// process that took the backup.
    pub taken_ms: u64,
    /// Total size of the snapshots of all metadata groups.
    pub bytes: u64,
    /// For each metadata group, the last Raft log index that its snapshot includes. From feature
    /// level 3 on, this list is kept only for the newest backup.
    pub applied_indexes: Vec<(MetaGroupId, u64)>,
}

/// The retained backups, and the full backups that the incremental ones build on. Used from cluster
/// feature level 3 on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupSeries {
    pub backups: BackupCatalog,
    pub full_backups: FullBackups,
    /// Empty below feature level 6.
    pub audit: BackupAudit,
}

/// What the last listing of the backups' shards on all disks has shown.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupAudit {
    /// [`BackupCatalog::last_started_number`] before the disks were listed.
    pub last_started_number: u64,
    /// Retained backups that cannot be restored from the disks that were listed.
    pub unrestorable: Vec<u64>,
    /// Number of restorable backups that lack shards.
    pub degraded_count: u32,
    /// Number of node losses that all restorable backups survive.
    pub node_tolerance: Option<u8>,
    /// Disks that are expected to return, but could not be listed.
    pub unreachable_disks: Vec<DiskId>,
    /// Disks that have no placement group slots, and on which no backup depends.
    pub removable_disks: Vec<DiskId>,
}

impl BackupSeries {
    /// Returns the retained backups, without those that are known to be unrestorable.
    pub fn restorable(&self) -> BackupCatalog {
        let mut catalog = self.backups.clone();
        catalog
            .retained
            .retain(|backup| !self.audit.unrestorable.contains(&backup.number));
        catalog
    }

    /// Whether the newest backup cannot be restored, although no disk is merely unreachable.
    pub fn is_newest_lost(&self) -> bool {
        self.audit.unreachable_disks.is_empty()
            && self
                .backups
                .newest()
                .is_some_and(|newest| self.audit.unrestorable.contains(&newest.number))
    }

    /// Like [`BackupCatalog::is_obsolete`], but never true for the most recently started full
    /// backup. A full backup can run for hours, and incremental backups with higher numbers
    /// complete in the meantime.
    pub fn is_obsolete(&self, backup_number: u64) -> bool {
        backup_number != self.full_backups.last_started_number
            && self.backups.is_obsolete(backup_number)
    }

    /// Returns whether the most recently started full backup is incomplete. Such a backup is either
    /// still running, or has failed and has not been retried yet.
    pub fn is_full_in_progress(&self) -> bool {
        self.full_backups.last_started_number
            > self
                .full_backups
                .retained
                .last()
                .map_or(0, |newest_full| newest_full.number)
    }
}

/// The retained full backups.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FullBackups {
    /// Number of the most recently started full backup.
    pub last_started_number: u64,
    /// The highest number of any backup that was complete when the latest full backup started.
    /// Incremental backups based on that full backup have higher numbers.
    pub started_after_number: u64,
    /// Random id of the series to which the newest backup belongs. A series is a chain of backups.
    /// An incremental backup can build only on backups of the same series. A restore resets the id
    /// to 0, which forces the next backup to be a full one.
    pub series_id: u128,
    /// Sorted by number.
    pub retained: Vec<FullBackup>,
}

/// A retained full backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FullBackup {
    pub number: u64,
    /// Incremental backups based on this full backup have numbers above this value.
    pub started_after_number: u64,
    /// Time of the snapshot, in milliseconds since the Unix epoch.
    pub taken_ms: u64,
    pub bytes: u64,
    /// Disks that were permanently out of service when the backup started.
    pub lost_disks: Vec<DiskId>,
}

/// Describes a completed backup, so that it can be added to the catalog. Used from cluster feature
/// level 3 on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishedBackup {
    pub backup: BackupInfo,
    /// Id of the series that this backup belongs to.
    pub series_id: u128,
    /// For a full backup, the disks that were permanently out of service when it started. `None`
    /// for an incremental backup.
    pub lost_disks: Option<Vec<DiskId>>,
    /// Start of the retention window, in milliseconds since the Unix epoch. Restores to this time
    /// or later must remain possible.
    pub retention_start_ms: u64,
}

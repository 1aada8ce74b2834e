//! Decides whether the next metadata backup can be incremental, and when another full backup is
//! due.
//!
//! A *series* is a chain of backups in which each incremental backup (increment) builds on the
//! previous backup. Full backups are throttled, so that clients do not notice them. Increments
//! continue while a full backup runs. Once the full backup completes, a restore starts from it, and
//! then applies the increments that were taken after its snapshot.

use super::backup_log_indexes;
use crate::gateway::Gateway;
use std::time::Duration;
use tenfour_metadata_client::api::backup::{BackupInfo, BackupSeries, FullBackup};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{GroupLogIndexes, MetadataError};
use tenfour_placement::NodeState;
use tenfour_types::DiskId;
use tenfour_types::level::{DURABLE_BACKUPS_LEVEL, INCREMENTAL_BACKUPS_LEVEL};

/// Maximum number of increments after a full backup. A restore reads all of them, and a damaged one
/// invalidates its successors.
const INCREMENTS_MAX: usize = 144;
/// A full backup is due once the increments total more than 1/N of the last full backup's size,
/// where N is this value. Beyond that size, restoring from a new full backup is cheaper than
/// applying the increments.
const INCREMENTS_SIZE_DIVISOR: u64 = 2;
/// Minimum total size of the increments before their size triggers a full backup.
const FULL_BACKUP_TRIGGER_BYTES_MIN: u64 = 64 << 20;
/// A throttled full backup is paced to take this long, but never runs slower than
/// `FULL_BACKUP_RATE_MIN`.
const FULL_BACKUP_TARGET_DURATION: Duration = Duration::from_hours(3);
/// Minimum rate of a full backup, in bytes per second.
const FULL_BACKUP_RATE_MIN: u64 = 8 << 20;
/// Rate of an urgent full backup, in bytes per second. A full backup is urgent if no increment can
/// be taken until it completes.
const URGENT_FULL_BACKUP_RATE: u64 = 64 << 20;

/// The metadata service's list of backups, and the settings needed to plan the next one.
pub(super) struct SeriesStatus {
    pub(super) backup_series: BackupSeries,
    /// Whether incremental backups are supported (cluster feature level 3 and later).
    pub(super) supports_increments: bool,
    /// How long a backup stays restorable, unless the limit on the number of backups removes it
    /// sooner.
    pub(super) retention: Duration,
}

impl SeriesStatus {
    pub(super) async fn read(
        gateway: &Gateway,
        retention: Duration,
    ) -> Result<Self, MetadataError> {
        if gateway.metadata().level() < INCREMENTAL_BACKUPS_LEVEL {
            let backup_series = BackupSeries {
                backups: gateway.list_backups().await?,
                ..BackupSeries::default()
            };
            return Ok(Self {
                backup_series,
                supports_increments: false,
                retention,
            });
        }
        let backup_series = gateway
            .metadata()
            .cluster_query(queries::BackupSeries)
            .await?;
        Ok(Self {
            backup_series,
            supports_increments: true,
            retention,
        })
    }

    /// Returns the base for the next increment, if any: the newest backup, with the Raft log index
    /// that it reached in each object metadata group. A lost backup is no base.
    pub(super) fn increment_base(&self) -> Option<(&BackupInfo, GroupLogIndexes)> {
        let newest_backup = self
            .backup_series
            .backups
            .newest()
            .filter(|_| self.backup_series.full_backups.series_id != 0)
            .filter(|_| !self.backup_series.is_newest_lost())?;
        Some((newest_backup, backup_log_indexes(newest_backup)))
            .filter(|(_, log_indexes)| !log_indexes.is_empty())
    }

    /// Returns true if the increments are too many or too large, or if a disk was lost since the
    /// last full backup (see [`load_lost_disks`]).
    pub(super) fn needs_full_backup(&self, lost_disks: &[DiskId]) -> bool {
        let Some(full_backup) = self.newest_full_backup() else {
            return true;
        };
        let increments = self
            .backup_series
            .backups
            .retained
            .iter()
            .filter(|backup| backup.number > full_backup.number);
        let (count, bytes) = increments.fold((0, 0), |(count, bytes), backup| {
            (count + 1, bytes + backup.bytes)
        });
        count >= INCREMENTS_MAX
            || bytes
                > (full_backup.bytes / INCREMENTS_SIZE_DIVISOR).max(FULL_BACKUP_TRIGGER_BYTES_MIN)
            || lost_disks
                .iter()
                .any(|disk| !full_backup.lost_disks.contains(disk))
    }

    fn newest_full_backup(&self) -> Option<&FullBackup> {
        self.backup_series.full_backups.retained.last()
    }

    /// Returns the rate limit of a full backup, in bytes per second. The backup is throttled if
    /// increments can be taken while it runs, and urgent otherwise.
    pub(super) fn full_backup_rate_limit(&self, can_take_incremental: bool) -> u64 {
        match self.newest_full_backup() {
            Some(full_backup) if can_take_incremental => (full_backup.bytes
                / FULL_BACKUP_TARGET_DURATION.as_secs())
            .max(FULL_BACKUP_RATE_MIN),
            _ => URGENT_FULL_BACKUP_RATE,
        }
    }

    /// Returns the time allowed for another gateway's full backup, based on the size of the last
    /// full backup. If the series has no full backup yet, uses the size of the largest existing
    /// backup.
    pub(super) fn full_backup_timeout(&self, can_take_incremental: bool) -> Duration {
        let largest_backup_bytes = || {
            self.backup_series
                .backups
                .retained
                .iter()
                .map(|backup| backup.bytes)
                .max()
                .unwrap_or(0)
        };
        let estimated_bytes = self
            .newest_full_backup()
            .map_or_else(largest_backup_bytes, |full_backup| full_backup.bytes);
        Duration::from_secs(2 * estimated_bytes / self.full_backup_rate_limit(can_take_incremental))
    }
}

/// Returns the disks that are permanently out of service, including those removed from the cluster
/// map. The backup shards on those disks are lost. Returns no disks if the cluster repairs backups.
pub(super) async fn load_lost_disks(gateway: &Gateway) -> Result<Vec<DiskId>, MetadataError> {
    if gateway.metadata().level() >= DURABLE_BACKUPS_LEVEL {
        return Ok(Vec::new());
    }
    let (_, mut lost_disks) = gateway
        .metadata()
        .cluster_query(queries::RemovedIds)
        .await?;
    let map = gateway.metadata().map();
    let is_out_of_service = |disk_id: &DiskId| {
        let node = map.node_of(*disk_id).and_then(|node| map.nodes.get(&node));
        map.is_lost(*disk_id) || node.is_none_or(|node| node.state == NodeState::Out)
    };
    lost_disks.extend(map.disks.keys().copied().filter(is_out_of_service));
    Ok(lost_disks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::BackupCatalog;
    use tenfour_metadata_client::api::backup::FullBackups;
    use tenfour_types::MetaGroupId;

    /// Builds a series with one full backup and increments of the given sizes.
    fn test_series_status(full_bytes: u64, increment_sizes: &[u64]) -> SeriesStatus {
        let log_indexes = vec![(MetaGroupId(0), 3), (MetaGroupId(1), 30)];
        let to_backup_info = |(number, bytes)| BackupInfo {
            number,
            taken_ms: 1,
            bytes,
            applied_indexes: log_indexes.clone(),
        };
        let backup_infos = (1..)
            .zip(
                [full_bytes]
                    .into_iter()
                    .chain(increment_sizes.iter().copied()),
            )
            .map(to_backup_info)
            .collect();
        let full_backup = FullBackup {
            number: 1,
            started_after_number: 0,
            taken_ms: 1,
            bytes: full_bytes,
            lost_disks: vec![DiskId(4)],
        };
        let full_backups = FullBackups {
            last_started_number: 1,
            started_after_number: 0,
            series_id: 7,
            retained: vec![full_backup],
        };
        let backup_series = BackupSeries {
            backups: BackupCatalog {
                last_started_number: 9,
                retained: backup_infos,
            },
            full_backups,
            ..BackupSeries::default()
        };
        SeriesStatus {
            backup_series,
            supports_increments: true,
            retention: Duration::ZERO,
        }
    }

    #[test]
    fn full_backup_is_due_after_many_increments_or_disk_loss() {
        let lost_disks = [DiskId(4)];
        assert!(!test_series_status(1 << 40, &[1 << 30; 100]).needs_full_backup(&lost_disks));
        assert!(
            !test_series_status(1 << 20, &[1 << 20; 20]).needs_full_backup(&lost_disks),
            "small increments do not trigger a full backup"
        );
        assert!(test_series_status(1 << 40, &[1; 144]).needs_full_backup(&lost_disks));
        assert!(test_series_status(1 << 30, &[1 << 28; 3]).needs_full_backup(&lost_disks));
        assert!(test_series_status(1 << 40, &[]).needs_full_backup(&[DiskId(4), DiskId(5)]));
    }

    #[test]
    fn lost_backup_is_no_base_unless_disks_are_only_unreachable() {
        let mut series_status = test_series_status(1 << 20, &[9]);
        series_status.backup_series.audit.unrestorable = vec![1, 2];
        assert!(series_status.increment_base().is_none());
        series_status.backup_series.audit.unreachable_disks = vec![DiskId(3)];
        assert!(series_status.increment_base().is_some());
    }

    #[test]
    fn increment_builds_on_newest_backup_of_same_series() {
        let mut series_status = test_series_status(60 << 30, &[9]);
        let (newest_backup, log_indexes) = series_status.increment_base().unwrap();
        assert_eq!(
            (newest_backup.number, log_indexes),
            (2, GroupLogIndexes::from([(MetaGroupId(1), 30)]))
        );
        assert_eq!(
            (
                series_status.full_backup_rate_limit(true),
                series_status.full_backup_timeout(true).as_secs() / 3600
            ),
            (FULL_BACKUP_RATE_MIN, 4)
        );
        series_status.backup_series.full_backups.series_id = 0;
        assert!(
            series_status.increment_base().is_none()
                && series_status.full_backup_timeout(false).as_secs() < 3600
        );
        let timeout = series_status.full_backup_timeout(false);
        series_status.backup_series.full_backups.retained.clear();
        assert_eq!(
            series_status.full_backup_timeout(false),
            timeout,
            "without a listed full backup (as before feature level 3), the timeout must be the same"
        );
    }
}

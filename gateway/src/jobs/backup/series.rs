//! How the next backup builds on those that there are: whether it may be an increment, and whether it is time for another full one.
//!
//! A full backup is paced, so that clients do not notice it. Increments go on meanwhile, and those that were cut after it follow on it once it is whole.

use super::backup_positions;
use crate::gateway::Gateway;
use std::time::Duration;
use tenfour_metadata_client::api::backup::{BackupInfo, BackupSeries, FullBackup};
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{LogPositions, MetadataError};
use tenfour_placement::NodeState;
use tenfour_types::TargetId;
use tenfour_types::level::INCREMENTAL_BACKUPS;

/// Increments that follow on a full backup, at most: each is read by a restoration, and one that is damaged spoils those behind it.
const INCREMENTS_MAX: usize = 144;
/// When the increments together have grown to this part of the full backup, the next one is cheaper to restore.
const INCREMENTS_SIZE_DIVISOR: u64 = 2;
/// But not before they have grown to this, bytes.
const INCREMENTS_BYTES_MIN: u64 = 64 << 20;
/// A full backup is stored in about this time, if that is not slower than `RATE_MIN`.
const FULL_TARGET_DURATION: Duration = Duration::from_hours(3);
/// Bytes a second.
const RATE_MIN: u64 = 8 << 20;
/// The same where no increment can be taken before it is whole.
const RATE_URGENT: u64 = 64 << 20;

/// What the cluster knows of its backups.
pub(super) struct Series {
    pub(super) known: BackupSeries,
    /// Whether there may be increments: from level 3 on.
    pub(super) is_incremental: bool,
    /// For how long it stays possible to go back to a backup, as far as its number allows.
    pub(super) retention: Duration,
}

impl Series {
    pub(super) async fn read(gateway: &Gateway, retention: Duration) -> Result<Self, MetadataError> {
        if gateway.metadata().level() < INCREMENTAL_BACKUPS {
            let known = BackupSeries { backups: gateway.backups().await?, ..BackupSeries::default() };
            return Ok(Self { known, is_incremental: false, retention });
        }
        match gateway.metadata().cluster_query(ClusterQuery::BackupSeries).await? {
            ClusterResponse::BackupSeries(known) => Ok(Self { known, is_incremental: true, retention }),
            _ => {
                Err(MetadataError::Rejected("unexpected response type from the metadata service".to_owned()))
            }
        }
    }

    /// The newest backup and how far it goes in each index group, when an increment can follow on it.
    pub(super) fn increment_base(&self) -> Option<(&BackupInfo, LogPositions)> {
        let newest = self.known.backups.newest().filter(|_| self.known.full.series != 0)?;
        Some((newest, backup_positions(newest))).filter(|(_, reached)| !reached.is_empty())
    }

    /// Whether the increments have become too many, or shards of the full backup were lost: nothing repairs those.
    pub(super) fn needs_full(&self, lost: &[TargetId]) -> bool {
        let Some(full) = self.newest_full() else { return true };
        let later = self.known.backups.kept.iter().filter(|kept| kept.number > full.number);
        let (count, bytes) = later.fold((0, 0), |(count, bytes), kept| (count + 1, bytes + kept.bytes));
        count >= INCREMENTS_MAX
            || bytes > (full.bytes / INCREMENTS_SIZE_DIVISOR).max(INCREMENTS_BYTES_MIN)
            || lost.iter().any(|target| !full.lost.contains(target))
    }

    fn newest_full(&self) -> Option<&FullBackup> {
        self.known.full.kept.last()
    }

    /// How fast a full backup is stored, bytes a second, depending on whether increments are taken meanwhile.
    pub(super) fn rate_limit(&self, can_increment: bool) -> u64 {
        match self.newest_full() {
            Some(full) if can_increment => (full.bytes / FULL_TARGET_DURATION.as_secs()).max(RATE_MIN),
            _ => RATE_URGENT,
        }
    }

    /// How long another gateway is given for one. Before the first of a series, the largest backup that there is tells how long they take.
    pub(super) fn timeout(&self, can_increment: bool) -> Duration {
        let largest = || self.known.backups.kept.iter().map(|kept| kept.bytes).max().unwrap_or(0);
        let bytes = self.newest_full().map_or_else(largest, |full| full.bytes);
        Duration::from_secs(2 * bytes / self.rate_limit(can_increment))
    }
}

/// The targets that are out of service for good, those among them that are no longer in the map: what they held of backups is lost.
pub(super) async fn lost_targets(gateway: &Gateway) -> Result<Vec<TargetId>, MetadataError> {
    let ClusterResponse::Removed { targets: mut lost, .. } =
        gateway.metadata().cluster_query(ClusterQuery::Removed).await?
    else {
        return Err(MetadataError::Rejected("unexpected response type from the metadata service".to_owned()));
    };
    let map = gateway.metadata().map();
    let is_out = |id: &TargetId| {
        let node = map.node_of(*id).and_then(|node| map.nodes.get(&node));
        map.is_lost(*id) || node.is_none_or(|node| node.state == NodeState::Out)
    };
    lost.extend(map.targets.keys().copied().filter(is_out));
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::Backups;
    use tenfour_metadata_client::api::backup::FullBackups;
    use tenfour_types::MetaGroupId;

    /// A full backup of so many bytes, and increments on it.
    fn series(full_bytes: u64, increments: &[u64]) -> Series {
        let applied = vec![(MetaGroupId(0), 3), (MetaGroupId(1), 30)];
        let info = |(number, bytes)| BackupInfo { number, taken_ms: 1, bytes, applied: applied.clone() };
        let kept = (1..).zip([full_bytes].into_iter().chain(increments.iter().copied())).map(info).collect();
        let full =
            FullBackup { number: 1, after: 0, taken_ms: 1, bytes: full_bytes, lost: vec![TargetId(4)] };
        let full = FullBackups { last_started: 1, started_after: 0, series: 7, kept: vec![full] };
        let known = BackupSeries { backups: Backups { last_started: 9, kept }, full };
        Series { known, is_incremental: true, retention: Duration::ZERO }
    }

    #[test]
    fn full_backup_is_due_after_many_increments_or_disk_loss() {
        let lost = [TargetId(4)];
        assert!(!series(1 << 40, &[1 << 30; 100]).needs_full(&lost));
        assert!(
            !series(1 << 20, &[1 << 20; 20]).needs_full(&lost),
            "small increments do not trigger a full backup"
        );
        assert!(series(1 << 40, &[1; 144]).needs_full(&lost));
        assert!(series(1 << 30, &[1 << 28; 3]).needs_full(&lost));
        assert!(series(1 << 40, &[]).needs_full(&[TargetId(4), TargetId(5)]));
    }

    #[test]
    fn increment_builds_on_newest_backup_of_same_series() {
        let mut series = series(60 << 30, &[9]);
        let (newest, reached) = series.increment_base().unwrap();
        assert_eq!((newest.number, reached), (2, LogPositions::from([(MetaGroupId(1), 30)])));
        assert_eq!((series.rate_limit(true), series.timeout(true).as_secs() / 3600), (RATE_MIN, 4));
        series.known.full.series = 0;
        assert!(series.increment_base().is_none() && series.timeout(false).as_secs() < 3600);
        let timeout = series.timeout(false);
        series.known.full.kept.clear();
        assert_eq!(series.timeout(false), timeout, "backups from before level 3 give the same estimate");
    }
}

//! Schedules periodic metadata backups across all gateways. Also manages the backup hold. The hold
//! keeps deleted object data from being garbage collected while the newest backup references it.
//!
//! Every gateway polls, and starts a backup if the newest one is too old. If several gateways do so
//! at once, the metadata service accepts only one of the backups. Clock errors can therefore only
//! make a backup early or late.
//!
//! From cluster feature level 3 on, periodic backups are incremental, and an occasional full backup
//! runs alongside them.

use super::BackupError;
use super::full::FullBackupTask;
use super::hold::BackupHold;
use super::series::{SeriesStatus, load_lost_disks};
use crate::gateway::Gateway;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_metadata_client::api::{BackupCatalog, BackupSeries};
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_ops::now_ms;
use tenfour_types::Scaled;
use tokio::time::{Instant, sleep};

/// Number of polls per backup interval.
const POLLS_PER_INTERVAL: u32 = 10;
/// Bounds of the poll interval.
const POLL_INTERVAL_RANGE: (Duration, Duration) =
    (Duration::from_millis(200), Duration::from_secs(60));
/// Interval between checks for full disks.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The backup hold is released after this many backup intervals without a new backup.
const HOLD_INTERVALS_MAX: u32 = 6;
/// A full backup's timeout is multiplied by the number of consecutive attempts that did not
/// complete, up to this factor. With a fixed timeout, a backup that is slower than expected would
/// never complete.
const TIMEOUT_FACTOR_MAX: u32 = 8;
/// Lowest expected backup rate, in bytes per second. Used to compute how long to wait for another
/// gateway's backup to finish.
const EXPECTED_BACKUP_RATE_MIN: u64 = 20 << 20;

/// If automatic backups are disabled, how long the backup hold lasts after a manual backup.
const MANUAL_BACKUP_HOLD_DURATION: Duration = Duration::from_secs(3600);

impl Gateway {
    /// Starts a task that takes a metadata backup about every `backup_interval`. If the interval is
    /// zero, the task takes no backups, and only manages the backup hold for manual ones.
    ///
    /// Each backup stays restorable for at least `retention`, unless that would require keeping too
    /// many full backups.
    pub fn schedule_backups(
        &self,
        backup_interval: Duration,
        retention: Duration,
    ) -> BackgroundTask {
        let are_automatic_backups_enabled = !backup_interval.is_zero();
        let new_scheduler = move |gateway| SchedulerTask {
            gateway,
            are_automatic_backups_enabled,
            retention,
            observed_backups: ObservedBackups::new(
                if are_automatic_backups_enabled {
                    backup_interval
                } else {
                    MANUAL_BACKUP_HOLD_DURATION / HOLD_INTERVALS_MAX
                }
                .scaled(),
                Instant::now(),
            ),
            backup_hold: BackupHold::default(),
            handled_disk_full_rejections: 0,
            full_backup: FullBackupTask::default(),
            unusable_base_number: None,
            backed_up_rewrite_count: 0,
        };
        self.spawn_job(JobKind::Backup, move |gateway| new_scheduler(gateway).run())
    }
}

struct SchedulerTask {
    gateway: Gateway,
    are_automatic_backups_enabled: bool,
    retention: Duration,
    observed_backups: ObservedBackups,
    backup_hold: BackupHold,
    /// The number of disk-full rejections that the gateway had counted when the scheduler last
    /// released the backup hold.
    handled_disk_full_rejections: u64,
    full_backup: FullBackupTask,
    /// Number of a backup that cannot serve as the base of an incremental backup, because no
    /// replica still has the changes made since that backup.
    unusable_base_number: Option<u64>,
    /// The number of rewrites that this gateway had counted before its last incremental backup.
    backed_up_rewrite_count: u64,
}

/// The progress of backups as this gateway has observed it, timed by its own clock.
struct ObservedBackups {
    backup_interval: Duration,
    /// The most recently allocated backup number, and when it was first observed.
    last_started_backup: (u64, Instant),
    /// The number of the newest complete backup, and when it was first observed.
    newest_complete_backup: (u64, Instant),
    /// The number of the most recently started full backup, and when it was first observed.
    last_started_full_backup: (u64, Instant),
    /// Full backups started since the last one completed.
    full_backup_attempt_count: u32,
    /// Backup number of this gateway's most recent failed or cancelled attempt.
    last_failed_number: u64,
    /// The current backoff after a failure, and when it ends. Retries are rate-limited because each
    /// failed attempt may leave backup chunks on the disks. Those are removed only when a backup
    /// completes.
    backoff_and_end: (Duration, Instant),
}

impl SchedulerTask {
    async fn run(mut self) {
        let poll_interval = self.observed_backups.poll_interval();
        let space_check_interval = if self.are_automatic_backups_enabled {
            SPACE_CHECK_INTERVAL
        } else {
            poll_interval
        };
        loop {
            let next_poll_at = Instant::now() + poll_interval;
            while Instant::now() < next_poll_at {
                sleep(space_check_interval.min(next_poll_at - Instant::now())).await;
                self.release_hold_if_disk_full().await;
            }
            let series_status = match SeriesStatus::read(&self.gateway, self.retention).await {
                Ok(series_status) => series_status,
                Err(error) => {
                    tracing::warn!(%error, "failed to determine the age of the metadata backup");
                    continue;
                }
            };
            self.observed_backups
                .observe_backups(&series_status.backup_series.backups, Instant::now());
            self.observed_backups
                .observe_full_backups(&series_status.backup_series, Instant::now());
            self.update_backup_hold(&series_status).await;
            if !self.are_automatic_backups_enabled {
                continue;
            }
            if series_status.supports_increments {
                self.take_due_backups(&series_status).await;
            } else if self
                .observed_backups
                .is_backup_due(&series_status.backup_series.backups, Instant::now())
            {
                let result = self
                    .gateway
                    .back_up_full(&series_status, None, &AtomicU64::default())
                    .await;
                self.handle_backup_error(
                    series_status.backup_series.backups.last_started_number + 1,
                    result.err(),
                );
            }
        }
    }

    /// Takes an incremental backup if one is due, and starts a full backup in the background if one
    /// is needed.
    async fn take_due_backups(&mut self, series_status: &SeriesStatus) {
        while let Some((backup_number, backup_error)) = self.full_backup.try_join() {
            self.handle_backup_error(backup_number, backup_error);
        }
        let backups = &series_status.backup_series.backups;
        let newest_number = backups.newest().map(|backup| backup.number);
        let can_take_incremental = self.can_take_incremental(series_status);
        // Without the hold, a rewrite frees the old stripes at once. Until the next backup, a restore
        // would not find the new ones.
        let counters = &self.gateway.state.counters;
        let rewrite_count = counters.repacked_objects.load(Ordering::Relaxed)
            + counters.merged_chunks.load(Ordering::Relaxed);
        let is_urgent = rewrite_count != self.backed_up_rewrite_count
            && !self.backup_hold.is_held()
            && self
                .observed_backups
                .may_start_backup(backups, Instant::now());
        if can_take_incremental
            && (is_urgent || self.observed_backups.is_backup_due(backups, Instant::now()))
        {
            match self.gateway.back_up_incremental(series_status).await {
                Ok(Some(_)) => self.backed_up_rewrite_count = rewrite_count,
                // The newest backup is not a usable base. A later poll starts a full backup, unless
                // another gateway has taken a newer backup by then.
                Ok(None) => self.unusable_base_number = newest_number,
                Err(error) => {
                    self.handle_backup_error(backups.last_started_number + 1, Some(error));
                }
            }
            return;
        }
        if let Some(number) = self
            .full_backup
            .cancel_if_blocking_other_backups(can_take_incremental)
        {
            tracing::info!(
                number,
                "restarting the full metadata backup: the one in progress cannot serve as a base \
                 for incremental backups"
            );
            self.observed_backups.last_failed_number = number;
        }
        if self.full_backup.is_running()
            || self.observed_backups.is_full_backup_in_progress(
                series_status,
                can_take_incremental,
                Instant::now(),
            )
        {
            return;
        }
        let needs_full_backup = match load_lost_disks(&self.gateway).await {
            Ok(lost_disks) => !can_take_incremental || series_status.needs_full_backup(&lost_disks),
            Err(_) => false,
        };
        if needs_full_backup && self.observed_backups.is_backoff_over(Instant::now()) {
            let gateway = self.gateway.clone();
            let retention = self.retention;
            self.full_backup =
                FullBackupTask::start(can_take_incremental, |backup_number_out| async move {
                    let series_status = SeriesStatus::read(&gateway, retention).await?;
                    gateway
                        .back_up_full(
                            &series_status,
                            Some(series_status.full_backup_rate_limit(can_take_incremental)),
                            &backup_number_out,
                        )
                        .await
                });
        }
    }

    /// Whether the next backup can be incremental, as far as this gateway knows.
    fn can_take_incremental(&self, series_status: &SeriesStatus) -> bool {
        let base_number = series_status
            .increment_base()
            .map(|(newest_backup, _)| newest_backup.number);
        base_number.is_some() && self.unusable_base_number != base_number
    }

    fn handle_backup_error(&mut self, backup_number: u64, backup_error: Option<BackupError>) {
        let Some(error) = backup_error else { return };
        // A rejection means that another gateway won the race, so no backoff is needed.
        if matches!(error, BackupError::Rejected(_)) {
            tracing::info!(%error, "discarded a metadata backup");
            return;
        }
        self.observed_backups
            .record_failure(backup_number, Instant::now());
        tracing::warn!(%error, "metadata backup failed; will retry");
    }

    /// Advances the backup hold to the newest backup. Releases the hold instead if that backup is
    /// older than `HOLD_INTERVALS_MAX` intervals.
    ///
    /// A failed backup attempt also creates a hold. If no backup has ever completed, that hold is
    /// released after the same period.
    async fn update_backup_hold(&mut self, series_status: &SeriesStatus) {
        let now = Instant::now();
        let backups = &series_status.backup_series.backups;
        let is_newest_recent = self.observed_backups.is_newest_backup_recent(now);
        let is_in_progress = self.observed_backups.is_backup_in_progress(backups, now)
            || self.observed_backups.is_full_backup_in_progress(
                series_status,
                self.can_take_incremental(series_status),
                now,
            );
        let result = match backups.newest() {
            Some(newest_backup) if is_newest_recent => {
                self.backup_hold
                    .advance_to_backup(&self.gateway, newest_backup)
                    .await
            }
            _ if is_newest_recent || is_in_progress => Ok(()),
            _ => self.backup_hold.release(&self.gateway).await.map(drop),
        };
        if let Err(error) = result {
            tracing::warn!(
                %error,
                "failed to release deleted objects' data for garbage collection after a metadata \
                 backup; the space is not reclaimed yet"
            );
        }
    }

    /// Releases the backup hold if a disk has rejected a write as full since the last release.
    async fn release_hold_if_disk_full(&mut self) {
        let rejection_count = self
            .gateway
            .state
            .disk_full_rejections
            .load(Ordering::Relaxed);
        if self.handled_disk_full_rejections == rejection_count {
            return;
        }
        match self.backup_hold.release(&self.gateway).await {
            Ok(was_released) => {
                self.handled_disk_full_rejections = rejection_count;
                if was_released {
                    tracing::warn!(
                        "a disk is full; reclaiming the space of deleted objects, whose data was \
                         kept so that the last metadata backup could restore them"
                    );
                }
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "a disk is full, but the gateway failed to release the deleted objects' data \
                     that is kept for the last metadata backup; the space is not reclaimed yet"
                );
            }
        }
    }
}

impl ObservedBackups {
    fn new(backup_interval: Duration, now: Instant) -> Self {
        let last_started_backup = (0, now);
        let newest_complete_backup = (0, now);
        let last_started_full_backup = (0, now);
        Self {
            backup_interval,
            last_started_backup,
            newest_complete_backup,
            last_started_full_backup,
            full_backup_attempt_count: 0,
            last_failed_number: 0,
            backoff_and_end: (Duration::ZERO, now),
        }
    }

    fn poll_interval(&self) -> Duration {
        (self.backup_interval / POLLS_PER_INTERVAL)
            .clamp(POLL_INTERVAL_RANGE.0, POLL_INTERVAL_RANGE.1)
    }

    /// Records a failure of this gateway's own attempt, and increases the backoff.
    fn record_failure(&mut self, backup_number: u64, now: Instant) {
        self.last_failed_number = backup_number;
        let backoff = (self.backoff_and_end.0 * 2)
            .max(self.poll_interval())
            .min(self.backup_interval);
        self.backoff_and_end = (backoff, now + backoff);
    }

    fn observe_backups(&mut self, backups: &BackupCatalog, now: Instant) {
        if self.last_started_backup.0 != backups.last_started_number {
            self.last_started_backup = (backups.last_started_number, now);
        }
        let newest_number = backups
            .newest()
            .map_or(0, |newest_backup| newest_backup.number);
        if self.newest_complete_backup.0 != newest_number {
            self.newest_complete_backup = (newest_number, now);
            self.backoff_and_end = (Duration::ZERO, now);
        }
    }

    fn observe_full_backups(&mut self, backup_series: &BackupSeries, now: Instant) {
        if self.last_started_full_backup.0 != backup_series.full_backups.last_started_number {
            self.last_started_full_backup = (backup_series.full_backups.last_started_number, now);
            self.full_backup_attempt_count += 1;
        }
        if !backup_series.is_full_in_progress() {
            self.full_backup_attempt_count = 0;
        }
    }

    /// Whether the backoff after a failed attempt has elapsed.
    fn is_backoff_over(&self, now: Instant) -> bool {
        now >= self.backoff_and_end.1
    }

    /// Whether some gateway appears to be storing a full backup.
    fn is_full_backup_in_progress(
        &self,
        series_status: &SeriesStatus,
        can_take_incremental: bool,
        now: Instant,
    ) -> bool {
        let timeout = self.backup_interval
            + series_status
                .full_backup_timeout(can_take_incremental)
                .scaled();
        let is_within_timeout = now - self.last_started_full_backup.1
            < timeout * self.full_backup_attempt_count.clamp(1, TIMEOUT_FACTOR_MAX);
        series_status.backup_series.is_full_in_progress()
            && self.last_started_full_backup.0 != self.last_failed_number
            && is_within_timeout
    }

    /// Whether the newest complete backup is recent enough to keep the backup hold for it.
    fn is_newest_backup_recent(&self, now: Instant) -> bool {
        now - self.newest_complete_backup.1 < self.backup_interval * HOLD_INTERVALS_MAX
    }

    /// Whether some gateway appears to be taking a backup. An unfinished backup is presumed
    /// abandoned after a timeout, which grows with the size of the newest backup.
    fn is_backup_in_progress(&self, backups: &BackupCatalog, now: Instant) -> bool {
        let newest_backup_bytes = backups.newest().map_or(0, |backup| backup.bytes);
        let timeout = self.backup_interval
            + Duration::from_secs(newest_backup_bytes / EXPECTED_BACKUP_RATE_MIN).scaled();
        // Ignore an unfinished full backup: it is slow, and does not block incremental ones.
        let is_unfinished = backups.last_started_number > backups.highest_number()
            && backups.last_started_number != self.last_started_full_backup.0;
        is_unfinished
            && backups.last_started_number != self.last_failed_number
            && now - self.last_started_backup.1 < timeout
    }

    fn may_start_backup(&self, backups: &BackupCatalog, now: Instant) -> bool {
        !self.is_backup_in_progress(backups, now) && self.is_backoff_over(now)
    }

    /// Whether the next backup is due.
    fn is_backup_due(&self, backups: &BackupCatalog, now: Instant) -> bool {
        if !self.may_start_backup(backups, now) {
            return false;
        }
        let age_ms = backups
            .newest()
            .map(|backup| now_ms().abs_diff(backup.taken_ms));
        age_ms.is_none_or(|age_ms| u128::from(age_ms) >= self.backup_interval.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::BackupInfo;

    const BACKUP_INTERVAL: Duration = Duration::from_secs(600);

    fn test_catalog(last_started_number: u64, newest_backup_bytes: u64) -> BackupCatalog {
        let newest_backup = BackupInfo {
            number: 4,
            taken_ms: 1,
            bytes: newest_backup_bytes,
            applied_indexes: Vec::new(),
        };
        BackupCatalog {
            last_started_number,
            retained: vec![newest_backup],
        }
    }

    #[test]
    fn timeout_for_another_gateways_backup_scales_with_its_size() {
        let start_time = Instant::now();
        for (backup_bytes, hours) in [(1 << 20, 0), (100 << 30, 1)] {
            let backups = test_catalog(5, backup_bytes);
            let mut observed_backups = ObservedBackups::new(BACKUP_INTERVAL, start_time);
            observed_backups.observe_backups(&backups, start_time);
            assert!(!observed_backups.is_backup_due(&backups, start_time));
            assert!(
                !observed_backups
                    .is_backup_due(&backups, start_time + Duration::from_secs(hours * 3600))
            );
            assert!(observed_backups.is_backup_due(
                &backups,
                start_time + Duration::from_secs(hours * 7200 + 600)
            ));
        }
    }

    #[test]
    fn full_backup_timeout_grows_with_each_attempt() {
        let start_time = Instant::now();
        let mut observed_backups = ObservedBackups::new(BACKUP_INTERVAL, start_time);
        let mut backup_series = BackupSeries::default();
        for attempt in 1..=3 {
            (
                backup_series.backups.last_started_number,
                backup_series.full_backups.last_started_number,
            ) = (attempt, attempt);
            observed_backups.observe_full_backups(&backup_series, start_time);
            let series_status = SeriesStatus {
                backup_series: backup_series.clone(),
                supports_increments: true,
                retention: Duration::ZERO,
            };
            let timeout = BACKUP_INTERVAL * attempt as u32;
            assert!(observed_backups.is_full_backup_in_progress(
                &series_status,
                false,
                start_time + timeout - Duration::from_secs(1)
            ));
            assert!(!observed_backups.is_full_backup_in_progress(
                &series_status,
                false,
                start_time + timeout
            ));
        }
    }

    #[test]
    fn own_failed_attempt_is_retried_with_backoff() {
        let mut now = Instant::now();
        let mut observed_backups = ObservedBackups::new(BACKUP_INTERVAL, now);
        for (backup_number, backoff_minutes) in (5..).zip([1, 2, 4, 8, 10, 10]) {
            let backups = test_catalog(backup_number, 1 << 20);
            observed_backups.observe_backups(&backups, now);
            assert!(
                !observed_backups.is_backup_due(&backups, now),
                "no backup is due while another gateway may be taking one"
            );
            observed_backups.record_failure(backup_number, now);
            let backoff = Duration::from_secs(backoff_minutes * 60);
            assert!(
                !observed_backups.is_backup_due(&backups, now + backoff - Duration::from_secs(1))
            );
            now += backoff;
            assert!(observed_backups.is_backup_due(&backups, now));
        }
        observed_backups.observe_backups(&test_catalog(11, 1 << 20), now);
        assert!(
            !observed_backups.is_backup_due(&test_catalog(11, 1 << 20), now),
            "another gateway is taking a backup"
        );
    }
}

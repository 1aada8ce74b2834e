//! Lifecycle expiration. Each metadata group is assigned to one gateway, which scans it in the
//! background at a throttled rate.
//!
//! Each group is scanned once a day. The scan starts at midnight, since objects expire only at
//! midnight. The group stores the scan's progress, so another gateway can resume the scan. If two
//! gateways scan the same group, they waste reads but do no harm. A version is removed only if it
//! has not changed since it was scanned.
//!
//! Expiry never depends on a gateway's clock. It uses cluster time, which the metadata service
//! keeps. While cluster time is unknown, nothing expires.

mod removal;
mod round;

use crate::gateway::Gateway;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use removal::BucketWithRules;
use round::DailyScan;
use std::time::Duration;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::index::{IMPORT_DOCUMENT, LifecycleScanProgress};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_ops::lifecycle::{LifecycleRulesCache, round_down_to_midnight};
use tenfour_types::{BucketId, MetaGroupId, Scaled};
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// How many times a day to check whether a scan is due. The resulting interval is clamped to
/// `POLL_INTERVAL_RANGE`. A day lasts 24 hours, unless a test shortens it.
const POLLS_PER_DAY: u32 = 50;
const POLL_INTERVAL_RANGE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(60));
/// Any gateway may take over a scan that has made no progress for the takeover timeout. This is
/// needed because the assigned gateway may not run lifecycle scans at all. The timeout is the day
/// length divided by this number, clamped to `TAKEOVER_TIMEOUT_RANGE`.
const TAKEOVER_DAY_DIVISOR: u32 = 24;
const TAKEOVER_TIMEOUT_RANGE: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(900));
/// Maximum number of groups that one gateway scans at once.
const CONCURRENT_SCANS_MAX: usize = 4;

impl Gateway {
    /// Starts expiring objects in this gateway's share of the metadata groups.
    pub fn start_lifecycle(&self) -> BackgroundTask {
        self.spawn_job(JobKind::Lifecycle, |gateway| async move {
            let scanner = LifecycleScanner {
                day_length: gateway.state.lifecycle_day_length,
                gateway,
                rules_cache: LifecycleRulesCache::default(),
                scan_permits: Semaphore::new(CONCURRENT_SCANS_MAX),
            };
            scanner.run().await;
        })
    }
}

/// Why a scan stopped early. The remaining rows are scanned later.
#[derive(Debug, Error)]
enum ScanError {
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error("a metadata commit of the lifecycle scan failed: {0}")]
    Commit(String),
    #[error("the bucket's lifecycle rules have changed")]
    RulesChanged,
    #[error("another gateway has taken over the lifecycle scan")]
    TakenOver,
}

struct LifecycleScanner {
    gateway: Gateway,
    day_length: Duration,
    rules_cache: LifecycleRulesCache,
    scan_permits: Semaphore,
}

impl LifecycleScanner {
    async fn run(&self) {
        let mut started_group_ids = Vec::new();
        let mut group_tasks = FuturesUnordered::new();
        loop {
            for group_id in self.gateway.metadata().index_groups() {
                if !started_group_ids.contains(&group_id) {
                    started_group_ids.push(group_id);
                    group_tasks.push(self.run_daily_scans(group_id));
                }
            }
            // Check periodically for new metadata groups, which are created when a group is split.
            tokio::select! {
                Some(()) = group_tasks.next() => {}
                () = sleep(POLL_INTERVAL_RANGE.1.scaled()) => {}
            }
        }
    }

    async fn run_daily_scans(&self, group_id: MetaGroupId) {
        let job = self.gateway.metadata().job(JobKind::Lifecycle);
        let mut stall_detector = StallDetector::default();
        loop {
            sleep(
                (self.day_length / POLLS_PER_DAY)
                    .clamp(POLL_INTERVAL_RANGE.0, POLL_INTERVAL_RANGE.1),
            )
            .await;
            let result = match self.scan_if_due(group_id, &mut stall_detector).await {
                Err(ScanError::TakenOver) => {
                    tracing::debug!(group = %group_id, "another gateway has taken over the lifecycle scan");
                    Ok(())
                }
                result => result,
            };
            job.record_pass(group_id, result);
        }
    }

    /// Runs or resumes the group's daily scan if the scan is due. Does nothing if the group is
    /// assigned to another gateway, unless that gateway's scan has stalled.
    async fn scan_if_due(
        &self,
        group_id: MetaGroupId,
        stall_detector: &mut StallDetector,
    ) -> Result<(), ScanError> {
        if self.next_bucket_with_rules(BucketId(0)).is_none() {
            return Ok(());
        }
        // The semaphore is closed only at shutdown.
        let Ok(_permit) = self.scan_permits.acquire().await else {
            return Ok(());
        };
        let cluster_now_ms = self.read_cluster_time_ms(group_id).await?;
        // If the local clock has passed midnight but cluster time has not, request an update of
        // cluster time for the next poll. The local clock only triggers this update. It never
        // decides what expires.
        if cluster_now_ms < round_down_to_midnight(tenfour_ops::now_ms(), self.day_length) {
            self.gateway.metadata().request_time_update().await;
        }
        if cluster_now_ms == 0 {
            return Ok(());
        }
        let saved_progress = self.read_progress(group_id).await?;
        let midnight_ms = round_down_to_midnight(cluster_now_ms, self.day_length);
        if saved_progress.is_done && saved_progress.midnight_ms >= midnight_ms {
            return Ok(());
        }
        let is_assigned = self.gateway.is_group_assigned(group_id).await?;
        if !is_assigned
            && !stall_detector.record_and_check_stalled(
                &saved_progress,
                Instant::now(),
                self.takeover_timeout(),
            )
        {
            return Ok(());
        }
        let is_new_scan = saved_progress.is_done || saved_progress.midnight_ms == 0;
        let progress = if is_new_scan {
            LifecycleScanProgress {
                midnight_ms,
                ..Default::default()
            }
        } else {
            saved_progress
        };
        DailyScan::new(self, group_id, is_assigned, cluster_now_ms, progress)
            .run()
            .await
    }

    fn takeover_timeout(&self) -> Duration {
        (self.day_length / TAKEOVER_DAY_DIVISOR)
            .clamp(TAKEOVER_TIMEOUT_RANGE.0, TAKEOVER_TIMEOUT_RANGE.1)
            .scaled()
    }

    /// Returns the first bucket, starting at `min_bucket_id`, that has an enabled lifecycle rule.
    fn next_bucket_with_rules(&self, min_bucket_id: BucketId) -> Option<BucketWithRules> {
        let config = self.gateway.metadata().config();
        let buckets = config.buckets_with_document(tenfour_ops::lifecycle::DOCUMENT_NAME);
        buckets.range(min_bucket_id..).find_map(|(bucket_id, ())| {
            // Skip a bucket that is being imported from another store. Its version history is
            // incomplete, so rules could expire the wrong versions.
            let settings = config
                .settings
                .get(bucket_id)
                .filter(|settings| !settings.documents.contains_key(IMPORT_DOCUMENT))?;
            let lifecycle_config = self.rules_cache.get_or_parse(*bucket_id, settings)?;
            let has_enabled_rule = lifecycle_config.rules.iter().any(|rule| rule.is_enabled);
            let bucket = has_enabled_rule.then(|| config.bucket_by_id(*bucket_id))??;
            Some(BucketWithRules {
                bucket: bucket.clone(),
                settings: settings.clone(),
                lifecycle_config,
            })
        })
    }

    async fn read_cluster_time_ms(&self, group_id: MetaGroupId) -> Result<u64, MetadataError> {
        Ok(self
            .gateway
            .metadata()
            .query(group_id, queries::Time)
            .await?
            .response)
    }

    async fn read_progress(
        &self,
        group_id: MetaGroupId,
    ) -> Result<LifecycleScanProgress, MetadataError> {
        Ok(self
            .gateway
            .metadata()
            .query(group_id, queries::Lifecycle)
            .await?
            .response)
    }
}

/// Detects that a scan assigned to another gateway is making no progress.
#[derive(Default)]
struct StallDetector(Option<(LifecycleScanProgress, Instant)>);

impl StallDetector {
    /// Records the scan's current `progress`, and returns whether it has been unchanged for
    /// `timeout`.
    fn record_and_check_stalled(
        &mut self,
        progress: &LifecycleScanProgress,
        now: Instant,
        timeout: Duration,
    ) -> bool {
        match &self.0 {
            Some((previous_progress, unchanged_since)) if previous_progress == progress => {
                now - *unchanged_since >= timeout
            }
            _ => {
                self.0 = Some((progress.clone(), now));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_without_progress_is_detected_as_stalled() {
        let mut stall_detector = StallDetector::default();
        let timeout = Duration::from_secs(900);
        let start_time = Instant::now();
        let initial_progress = LifecycleScanProgress {
            midnight_ms: 1,
            ..LifecycleScanProgress::default()
        };
        let advanced_progress = LifecycleScanProgress {
            scanned_count: 7,
            ..initial_progress.clone()
        };
        for (progress, seconds, is_stalled) in [
            (&initial_progress, 0, false),
            (&initial_progress, 899, false),
            (&advanced_progress, 900, false),
            (&advanced_progress, 1799, false),
            (&advanced_progress, 1800, true),
        ] {
            assert_eq!(
                stall_detector.record_and_check_stalled(
                    progress,
                    start_time + Duration::from_secs(seconds),
                    timeout
                ),
                is_stalled,
                "{seconds}"
            );
        }
    }
}

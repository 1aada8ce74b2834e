//! The daily lifecycle scan of one metadata group, bucket by bucket and page by page.
//!
//! After each page, the scan pauses for a multiple of the time that the page took. The scan
//! therefore slows down when the group is busy.

use super::removal::{BucketWithRules, ExpiredItem};
use super::{LifecycleScanner, ScanError};
use futures::{StreamExt as _, TryStreamExt as _};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_metadata_client::api::index::{
    LifecycleScanProgress, ListVersionsRequest, VersionListEntry, VersionPage,
};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::queries::IndexRead;
use tenfour_metadata_client::api::{Envelope, IndexCommand, UploadView};
use tenfour_metadata_client::jobs::JobKind;
use tenfour_ops::lifecycle::{ExpiryScan, Rule};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{
    BucketId, CommandId, LeaseId, MetaGroupId, ObjectKey, Scaled, UploadId, VersionRef,
};
use tokio::time::{Instant, sleep};

/// The pause after each page is its query time multiplied by this factor, plus its removal time
/// multiplied by `REMOVAL_PAUSE_FACTOR`.
const QUERY_PAUSE_FACTOR: u32 = 9;
const REMOVAL_PAUSE_FACTOR: u32 = 1;
/// Maximum pause between pages.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of concurrent removals. The metadata service batches commands that arrive
/// together.
const CONCURRENT_REMOVALS_MAX: usize = 16;
/// Interval between checkpoints, at which the scan saves its progress. If a test shortens the
/// lifecycle day, the interval shrinks so that a day has at least `CHECKPOINTS_PER_DAY`
/// checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
const CHECKPOINTS_PER_DAY: u32 = 20;

pub(super) struct DailyScan<'a> {
    scanner: &'a LifecycleScanner,
    group_id: MetaGroupId,
    /// Whether the group is assigned to this gateway. False if this gateway took over a stalled
    /// scan.
    is_assigned: bool,
    cluster_now_ms: u64,
    progress: LifecycleScanProgress,
    last_checkpoint_at: Instant,
}

impl<'a> DailyScan<'a> {
    /// Creates a scan that resumes from `progress`.
    pub(super) fn new(
        scanner: &'a LifecycleScanner,
        group_id: MetaGroupId,
        is_assigned: bool,
        cluster_now_ms: u64,
        progress: LifecycleScanProgress,
    ) -> Self {
        Self {
            scanner,
            group_id,
            is_assigned,
            cluster_now_ms,
            progress,
            last_checkpoint_at: Instant::now(),
        }
    }

    /// Runs the scan to completion, or until an error occurs.
    pub(super) async fn run(mut self) -> Result<(), ScanError> {
        while let Some(bucket_with_rules) =
            self.scanner.next_bucket_with_rules(self.progress.bucket)
        {
            match self.scan_bucket(&bucket_with_rules).await {
                Ok(()) => {
                    self.move_to_bucket(BucketId(bucket_with_rules.bucket.id.0.saturating_add(1)));
                }
                // Continue from the current position with the new rules.
                Err(ScanError::RulesChanged) => {}
                Err(error) => {
                    self.save_progress().await?;
                    return Err(error);
                }
            }
        }
        self.progress.is_done = true;
        self.save_progress().await
    }

    fn move_to_bucket(&mut self, bucket_id: BucketId) {
        (self.progress.bucket, self.progress.after_key) = (bucket_id, None);
    }

    async fn scan_bucket(&mut self, bucket_with_rules: &BucketWithRules) -> Result<(), ScanError> {
        if self.progress.bucket != bucket_with_rules.bucket.id {
            self.move_to_bucket(bucket_with_rules.bucket.id);
        }
        if self.progress.after_key.is_none() {
            for prefix in bucket_with_rules
                .lifecycle_config
                .scan_prefixes(Rule::aborts_uploads)
            {
                self.scan_uploads(bucket_with_rules, &prefix).await?;
            }
        }
        for prefix in bucket_with_rules
            .lifecycle_config
            .scan_prefixes(Rule::expires_objects_or_versions)
        {
            match self.progress.after_key.as_ref().map(ObjectKey::as_str) {
                Some(resume_key) if resume_key.starts_with(&prefix) => {
                    let list_marker = (resume_key.to_owned(), None);
                    self.scan_versions(bucket_with_rules, &prefix, Some(list_marker))
                        .await?;
                }
                Some(resume_key) if resume_key > prefix.as_str() => {}
                _ => self.scan_versions(bucket_with_rules, &prefix, None).await?,
            }
        }
        Ok(())
    }

    async fn scan_versions(
        &mut self,
        bucket_with_rules: &BucketWithRules,
        prefix: &str,
        mut list_marker: Option<(String, Option<VersionRef>)>,
    ) -> Result<(), ScanError> {
        let mut expiry_scan = ExpiryScan::default();
        loop {
            let request = ListVersionsRequest {
                bucket: bucket_with_rules.bucket.id,
                prefix: prefix.to_owned(),
                delimiter: None,
                after: list_marker.take(),
                limit: LIST_KEYS_MAX as u32,
                with_tags: true,
            };
            let (response, query_time) =
                self.query_with_latency(queries::Versions(request)).await?;
            let VersionPage { entries, has_more } = response;
            let entries = entries.into_iter().filter_map(|entry| match entry {
                VersionListEntry::Version(entry) => Some(entry),
                VersionListEntry::CommonPrefix(_) => None,
            });
            let mut row_count = 0;
            let mut expired_versions = Vec::new();
            let mut last_complete_key = None;
            for entry in entries {
                if let Some((key, _)) = list_marker.take().filter(|(key, _)| *key != entry.key) {
                    last_complete_key = Some(key);
                }
                list_marker = Some((entry.key.clone(), Some(VersionRef::Id(entry.attributes.id))));
                expired_versions.extend(expiry_scan.process_entry(
                    entry,
                    &bucket_with_rules.lifecycle_config,
                    self.cluster_now_ms,
                    self.scanner.day_length,
                ));
                row_count += 1;
            }
            if !has_more {
                expired_versions.push(expiry_scan.finish_key());
            }
            let expired_items = expired_versions
                .into_iter()
                .flatten()
                .map(ExpiredItem::Version)
                .collect();
            self.remove_and_pause(bucket_with_rules, expired_items, row_count, query_time)
                .await?;
            // Record progress only up to the last key whose versions were all scanned. The page's
            // last key may have more versions on the next page.
            if let Some(key) = last_complete_key.and_then(|key| ObjectKey::new(&key).ok()) {
                self.progress.after_key = Some(key);
            }
            if !has_more || list_marker.is_none() {
                return Ok(());
            }
            self.checkpoint_if_due().await?;
        }
    }

    async fn scan_uploads(
        &mut self,
        bucket_with_rules: &BucketWithRules,
        prefix: &str,
    ) -> Result<(), ScanError> {
        let mut list_marker: Option<(String, Option<UploadId>)> = None;
        loop {
            let limit = LIST_KEYS_MAX as u32;
            let bucket = bucket_with_rules.bucket.id;
            let prefix = prefix.to_owned();
            let (response, query_time) = self
                .query_with_latency(queries::Uploads {
                    bucket,
                    prefix,
                    after: list_marker,
                    limit,
                })
                .await?;
            let uploads = response;
            let is_page_full = uploads.len() == LIST_KEYS_MAX;
            list_marker = uploads
                .last()
                .map(|last_upload| (last_upload.key.clone(), Some(last_upload.upload)));
            let row_count = uploads.len() as u64;
            let day_length = self.scanner.day_length;
            let now_ms = self.cluster_now_ms;
            let is_expired = |upload: &UploadView| {
                let expiry = bucket_with_rules.lifecycle_config.upload_expiry(
                    &upload.key,
                    upload.created_ms,
                    day_length,
                );
                expiry.is_some_and(|expiry| expiry.expires_at_ms <= now_ms)
            };
            let expired_items = uploads
                .into_iter()
                .filter(is_expired)
                .map(ExpiredItem::Upload)
                .collect();
            self.remove_and_pause(bucket_with_rules, expired_items, row_count, query_time)
                .await?;
            if !is_page_full {
                return Ok(());
            }
            self.checkpoint_if_due().await?;
        }
    }

    /// Runs a query, and returns the response with its latency.
    async fn query_with_latency<Q: IndexRead>(
        &self,
        query: Q,
    ) -> Result<(Q::Response, Duration), ScanError> {
        let started_at = Instant::now();
        let response = self
            .scanner
            .gateway
            .metadata()
            .query(self.group_id, query)
            .await?;
        Ok((response.response, started_at.elapsed()))
    }

    /// Removes the expired versions or uploads that were found in one page, and then pauses.
    /// `row_count` is the number of rows that the page had.
    async fn remove_and_pause(
        &mut self,
        bucket_with_rules: &BucketWithRules,
        expired_items: Vec<ExpiredItem>,
        row_count: u64,
        query_time: Duration,
    ) -> Result<(), ScanError> {
        let job = self.scanner.gateway.metadata().job(JobKind::Lifecycle);
        job.throttle(row_count as usize).await;
        let started_at = Instant::now();
        let scanner = self.scanner;
        let now_ms = self.cluster_now_ms;
        let has_removals = !expired_items.is_empty();
        let removals_future = futures::stream::iter(expired_items)
            .map(|expired_item| scanner.remove_expired(bucket_with_rules, expired_item, now_ms))
            .buffer_unordered(CONCURRENT_REMOVALS_MAX)
            .try_fold(0, async |removed_count, was_removed| {
                Ok(removed_count + u64::from(was_removed))
            });
        self.progress.removed_count += removals_future.await?;
        self.progress.scanned_count += row_count;
        scanner
            .gateway
            .counters()
            .lifecycle_rows_scanned
            .fetch_add(row_count, Ordering::Relaxed);
        let removal_time = if has_removals {
            started_at.elapsed()
        } else {
            Duration::ZERO
        };
        sleep(
            (query_time * QUERY_PAUSE_FACTOR + removal_time * REMOVAL_PAUSE_FACTOR).min(PAUSE_MAX),
        )
        .await;
        Ok(())
    }

    /// If the checkpoint interval has elapsed, saves the progress, refreshes cluster time, and
    /// checks that the group is still assigned to this gateway.
    async fn checkpoint_if_due(&mut self) -> Result<(), ScanError> {
        if self.last_checkpoint_at.elapsed()
            < CHECKPOINT_INTERVAL
                .scaled()
                .min(self.scanner.day_length / CHECKPOINTS_PER_DAY)
        {
            return Ok(());
        }
        self.save_progress().await?;
        self.cluster_now_ms = self.scanner.read_cluster_time_ms(self.group_id).await?;
        if self.is_assigned
            && !self
                .scanner
                .gateway
                .is_group_assigned(self.group_id)
                .await?
        {
            Err(ScanError::TakenOver)
        } else {
            Ok(())
        }
    }

    async fn save_progress(&mut self) -> Result<(), ScanError> {
        let command_id = CommandId {
            lease: LeaseId(0),
            sequence: 0,
        };
        let command = IndexCommand::RecordLifecycleProgress(self.progress.clone());
        let envelope = Envelope::internal(command_id, command);
        let reply = self
            .scanner
            .gateway
            .metadata()
            .commit(self.group_id, envelope)
            .await?;
        self.last_checkpoint_at = Instant::now();
        reply
            .map(drop)
            .map_err(|error| ScanError::Commit(error.to_string()))
    }
}

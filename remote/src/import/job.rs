//! The background job that imports a bucket from another S3 store (the source).
//!
//! The job makes one pass over the source bucket, with two scans that run at the same time. The
//! copy scan copies each key, in key order. The count scan only counts the source's versions and
//! bytes. The progress of both is checkpointed.
//!
//! Keys are copied concurrently, but their results are added to the progress in key order. A
//! checkpoint therefore covers only keys that are done.
//!
//! Copying is idempotent. A gateway may safely repeat the work done since the last checkpoint, and
//! two gateways may briefly run the job at the same time.

use super::control::{UploadSelection, record_progress};
use super::history::{KeyHistory, SourceScan};
use super::pace::TransferLimiter;
use super::{Import, ImportError, Role};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::index::{ImportProgress, ImportScan, KeyImportState};
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_ops::OpError;
use tenfour_ops::transfer::{ReadError, WriteError};
use tenfour_types::Scaled as _;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// The reported copy rates are exponential moving averages. This is the weight of the newest
/// sample.
const RATE_SMOOTHING_FACTOR: f64 = 0.2;
/// Maximum number of keys whose copy may start while an earlier key is still unfinished.
const KEYS_AHEAD_MAX: usize = 4096;
/// Delay before each retry of a key that failed to copy.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(3),
];
/// Maximum number of failed keys listed in the import's progress. All failures are logged.
const LISTED_FAILURES_MAX: usize = 20;

/// The result of copying one key.
#[derive(Default)]
struct KeyCopyReport {
    key: String,
    version_count: u64,
    bytes: u64,
    failure: Option<ImportError>,
}

/// The task that copies one key. Dropping this aborts the task. If the task returns an error, the
/// whole pass is interrupted.
type KeyCopyTask = BackgroundTask<Result<KeyCopyReport, ImportError>>;

impl Import {
    /// Continues the current pass until it is done. If the source or this cluster has an outage,
    /// records the error in the import's progress and returns the error. The caller then tries
    /// again later.
    pub async fn run_job(&self) -> Result<(), ImportError> {
        let progress = self.current_pass_progress().await?;
        if progress.copy_scan.is_done {
            return Ok(());
        }
        self.abort_uploads(UploadSelection::Abandoned).await?;
        let progress = Mutex::new(progress);
        let limiter = Arc::new(
            TransferLimiter::new(self.settings.bytes_per_second)
                .for_job(self.metadata.job(JobKind::Import)),
        );
        let result = tokio::select! {
            result = self.copy_remaining_keys(&progress, &limiter) => result,
            Err(error) = self.count_source_versions(&progress) => Err(error),
            error = self.write_checkpoints(&progress, &limiter) => Err(error),
        };
        let mut progress = progress.into_inner();
        progress.versions_per_second = 0;
        progress.bytes_per_second = 0;
        progress.error = result
            .as_ref()
            .err()
            .map(ToString::to_string)
            .unwrap_or_default();
        if result.is_ok() {
            progress.copy_scan.is_done = true;
            // Replace the count scan's totals with the copy scan's. But if the count scan found
            // more versions, keep its version count. The import status then shows that versions
            // disappeared from the source during the pass.
            let counted_version_count = progress
                .count_scan
                .version_count
                .max(progress.copy_scan.version_count);
            progress.count_scan = ImportScan {
                version_count: counted_version_count,
                ..progress.copy_scan.clone()
            };
            tracing::info!(bucket = %self.bucket.name, failed_keys = progress.failed_key_count, "finished copying the import's source bucket");
        }
        record_progress(&self.metadata, self.bucket.id, progress).await?;
        result
    }

    async fn count_source_versions(
        &self,
        progress: &Mutex<ImportProgress>,
    ) -> Result<(), ImportError> {
        let ImportScan {
            last_key,
            mut is_done,
            ..
        } = progress.lock().count_scan.clone();
        let mut source_scan = SourceScan::of_all_versions(self, last_key);
        while !is_done {
            let page = source_scan.next_page().await?;
            is_done = page.resume_after.is_none();
            let count_scan = &mut progress.lock().count_scan;
            for history in &page.histories {
                count_scan.version_count += history.versions.len() as u64;
                count_scan.bytes = count_scan.bytes.saturating_add(history.total_bytes());
            }
            count_scan.last_key = page.resume_after;
            count_scan.is_done = is_done;
        }
        Ok(())
    }

    /// Stores the progress every `CHECKPOINT_INTERVAL`. Returns only if that fails.
    async fn write_checkpoints(
        &self,
        progress: &Mutex<ImportProgress>,
        limiter: &TransferLimiter,
    ) -> ImportError {
        let previously_copied_bytes = progress.lock().copy_scan.bytes;
        let version_and_byte_totals = || {
            [
                progress.lock().copy_scan.version_count,
                limiter.received_bytes(),
            ]
        };
        let mut last_totals = version_and_byte_totals();
        let mut last_sampled_at = Instant::now();
        let mut smoothed_rates = None::<[f64; 2]>;
        loop {
            sleep(CHECKPOINT_INTERVAL).await;
            let new_totals = version_and_byte_totals();
            let elapsed_seconds = last_sampled_at.elapsed().as_secs_f64();
            let new_rates = [0, 1].map(|index| {
                let interval_rate =
                    (new_totals[index] - last_totals[index]) as f64 / elapsed_seconds;
                smoothed_rates.map_or(interval_rate, |rates| {
                    rates[index] + RATE_SMOOTHING_FACTOR * (interval_rate - rates[index])
                })
            });
            let mut checkpoint = progress.lock().clone();
            checkpoint.done_bytes =
                previously_copied_bytes.saturating_add(limiter.received_bytes());
            [checkpoint.versions_per_second, checkpoint.bytes_per_second] =
                new_rates.map(|rate| rate.round() as u64);
            // Keep reporting the last error until something has been copied again.
            if new_totals != last_totals {
                progress.lock().error.clear();
                checkpoint.error.clear();
            }
            (last_totals, last_sampled_at, smoothed_rates) =
                (new_totals, Instant::now(), Some(new_rates));
            if let Err(error) = record_progress(&self.metadata, self.bucket.id, checkpoint).await {
                return error.into();
            }
        }
    }

    async fn copy_remaining_keys(
        &self,
        progress: &Mutex<ImportProgress>,
        limiter: &Arc<TransferLimiter>,
    ) -> Result<(), ImportError> {
        let (task_sender, mut task_receiver) = mpsc::channel::<KeyCopyTask>(KEYS_AHEAD_MAX);
        let last_key = progress.lock().copy_scan.last_key.clone();
        let collect_reports = async {
            while let Some(mut task) = task_receiver.recv().await {
                let report =
                    task.join()
                        .await
                        .map_err(|error| match error.try_into_panic() {
                            Ok(payload) => std::panic::resume_unwind(payload),
                            Err(error) => ImportError::Rejected(error.to_string()),
                        })??;
                self.add_report_to_progress(&mut progress.lock(), report);
            }
            Ok(())
        };
        tokio::try_join!(
            self.spawn_key_tasks(last_key, task_sender, limiter),
            collect_reports
        )
        .map(drop)
    }

    async fn spawn_key_tasks(
        &self,
        start_after: Option<String>,
        task_sender: mpsc::Sender<KeyCopyTask>,
        limiter: &Arc<TransferLimiter>,
    ) -> Result<(), ImportError> {
        let concurrency_permits = Arc::new(Semaphore::new(usize::from(
            self.settings.concurrency.max(1),
        )));
        let mut scan = SourceScan::of_all_versions(self, start_after);
        let mut page = scan.next_page().await?;
        loop {
            let has_more = page.resume_after.is_some();
            let spawn_page_tasks = async {
                let key_states = self.query_import_state(&page.keys(), &[]).await?.keys;
                let valid_key_entries =
                    page.histories
                        .into_iter()
                        .zip(key_states)
                        .map(|(history, key_state)| {
                            (history.key.to_string(), Ok((history, key_state)))
                        });
                let mut entries: Vec<_> = valid_key_entries.collect();
                entries.extend(
                    page.rejected_keys
                        .into_iter()
                        .map(|(key, error)| (key, Err(error))),
                );
                entries.sort_by(|a, b| a.0.cmp(&b.0));
                for (key, entry) in entries {
                    let import = Self {
                        role: Role::BackgroundJob,
                        ..self.clone()
                    };
                    let limiter = limiter.clone();
                    let permit = concurrency_permits.clone().acquire_owned().await;
                    let task = BackgroundTask::spawn(async move {
                        let _permit = permit;
                        match entry {
                            Ok((history, key_state)) => {
                                import.copy_key(history, key_state, &limiter).await
                            }
                            Err(error) => Ok(KeyCopyReport {
                                key,
                                failure: Some(error),
                                ..KeyCopyReport::default()
                            }),
                        }
                    });
                    // Ignore the result: the receiver lives as long as this future, so the send
                    // cannot fail.
                    drop(task_sender.send(task).await);
                }
                Ok(())
            };
            if !has_more {
                return spawn_page_tasks.await;
            }
            ((), page) = tokio::try_join!(spawn_page_tasks, scan.next_page())?;
        }
    }

    /// Copies a key, with retries. If only this key keeps failing, returns a report that holds the
    /// failure, and the pass continues. If the error would affect every key, as in an outage,
    /// returns `Err`, which interrupts the pass.
    async fn copy_key(
        &self,
        mut history: KeyHistory,
        mut key_state: KeyImportState,
        limiter: &TransferLimiter,
    ) -> Result<KeyCopyReport, ImportError> {
        let mut report = KeyCopyReport {
            key: history.key.to_string(),
            version_count: history.versions.len() as u64,
            bytes: history.total_bytes(),
            ..KeyCopyReport::default()
        };
        self.remove_late_deletions(&mut history).await?;
        let mut retry_delays = RETRY_DELAYS.into_iter();
        loop {
            let Err(error) = self.pull_key(&history, key_state, limiter).await else {
                return Ok(report);
            };
            let retry_delay = retry_delays.next();
            sleep(retry_delay.unwrap_or_default().scaled()).await;
            // The key may have changed at the source.
            history = match self.fetch_source_history(&history.key).await {
                Err(error @ ImportError::Rejected(_)) => {
                    report.failure = Some(error);
                    return Ok(report);
                }
                result => result?,
            };
            key_state = self.query_key_import_state(&history.key).await?;
            match error {
                _ if retry_delay.is_some() => {}
                ImportError::Local(error) if affects_all_keys(&error) => {
                    return Err(error.into());
                }
                error => {
                    report.failure = Some(error);
                    return Ok(report);
                }
            }
        }
    }

    fn add_report_to_progress(&self, progress: &mut ImportProgress, report: KeyCopyReport) {
        progress.copy_scan.version_count += report.version_count;
        progress.copy_scan.bytes = progress.copy_scan.bytes.saturating_add(report.bytes);
        if let Some(error) = report.failure {
            tracing::warn!(bucket = %self.bucket.name, key = ?report.key, %error, "failed to import a key");
            progress.failed_key_count += 1;
            if progress.failures.len() < LISTED_FAILURES_MAX {
                progress
                    .failures
                    .push((report.key.clone(), error.to_string()));
            }
        }
        progress.copy_scan.last_key = Some(report.key);
    }
}

/// Whether an error comes from the state of the cluster or the bucket, such as an outage, a quota
/// or a missing encryption key. Skipping the object would not help, since the next one would fail
/// too.
///
/// `OpError::Metadata` does not count, because it includes rejections that affect only one object.
/// An outage of the metadata service still interrupts the pass, because the next checkpoint or
/// `query_key_import_state` call fails.
fn affects_all_keys(error: &OpError) -> bool {
    let is_metadata_error = matches!(
        error,
        OpError::Metadata(_) | OpError::Write(WriteError::MetadataUnavailable(_))
    );
    (error.is_retryable() && !is_metadata_error)
        || matches!(
            error,
            OpError::Access(_)
                | OpError::Cluster(_)
                | OpError::EncryptionKey(_)
                | OpError::InsufficientFeatureLevel(_)
                | OpError::Read(ReadError::Access(_))
                | OpError::Write(
                    WriteError::Access(_)
                        | WriteError::EncryptionChanged
                        | WriteError::DisksFull(_)
                        | WriteError::InsufficientFeatureLevel(_)
                )
        )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::IndexRejection;
    use tenfour_ops::transfer::AccessError;

    #[test]
    fn only_cluster_wide_errors_interrupt_import() {
        for error in [
            OpError::OutcomeUnknown,
            OpError::Write(WriteError::DisksFull(String::new())),
            OpError::Access(AccessError::QuotaExceeded(String::new())),
        ] {
            assert!(affects_all_keys(&error), "{error}");
        }
        for error in [
            OpError::from(IndexRejection::Malformed(String::new())),
            OpError::Write(WriteError::MetadataUnavailable(String::new())),
            OpError::ObjectTooLarge,
            OpError::InvalidPart(1),
            OpError::PartTooSmall(1),
            OpError::Write(WriteError::Locked),
        ] {
            assert!(!affects_all_keys(&error), "{error}");
        }
    }
}

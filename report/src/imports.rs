//! Reports the progress of imports. An import copies a bucket from a remote S3 service (the
//! source), in one or more passes. Each pass scans the source twice: one scan counts its object
//! versions, and the other copies them.

use crate::units::{ByteSize, format_remaining, now_ms};
use futures::future::join_all;
use serde_json::{Value, json};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::{IMPORT_DOCUMENT, IMPORT_PROGRESS_GROUP, ImportProgress};
use tenfour_metadata_client::api::queries;
use tenfour_types::BucketName;

/// An unfinished import is reported as interrupted if it has not saved its progress for this long.
/// If the gateway that runs the import dies, another gateway takes over in less time than this.
const INTERRUPTED_AFTER_MS: u64 = 90_000;

#[derive(Clone, Debug)]
pub struct ImportStatus {
    pub bucket: BucketName,
    /// The source bucket, formatted as `REMOTE/BUCKET`.
    pub source_bucket: String,
    pub progress: ImportProgress,
}

/// Returns the status of each import, sorted by bucket. The imports are taken from the client's
/// cached configuration. If an import's progress cannot be read, its `progress.error` says why.
pub async fn fetch_statuses(metadata: &Metadata) -> Vec<ImportStatus> {
    let config = &metadata.config();
    let importing_bucket_ids = config.buckets_with_document(IMPORT_DOCUMENT);
    let buckets: Vec<_> = importing_bucket_ids
        .keys()
        .filter_map(|id| config.bucket_by_id(*id))
        .cloned()
        .collect();
    let queries = buckets.into_iter().map(|bucket| async move {
        let query_result = metadata
            .query(
                IMPORT_PROGRESS_GROUP,
                queries::ImportProgress { bucket: bucket.id },
            )
            .await;
        let settings = config.bucket_settings(bucket.id);
        let settings_json = settings.documents.get(IMPORT_DOCUMENT);
        let import_settings: Value = settings_json
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let source_bucket = ["remote", "bucket"]
            .map(|field| import_settings[field].as_str().unwrap_or_default())
            .join("/");
        let pass_started_ms = import_settings["pass"].as_u64().unwrap_or_default();
        let progress = match query_result.map(|response| response.response) {
            Ok(Some(progress)) if progress.pass_number == pass_started_ms => *progress,
            Ok(_) => ImportProgress {
                updated_ms: pass_started_ms,
                ..ImportProgress::default()
            },
            Err(error) => ImportProgress {
                error: format!("failed to read the import's progress: {error}"),
                ..ImportProgress::default()
            },
        };
        ImportStatus {
            bucket: bucket.name,
            source_bucket,
            progress,
        }
    });
    let mut statuses = join_all(queries).await;
    statuses.sort_by(|a, b| a.bucket.cmp(&b.bucket));
    statuses
}

impl ImportStatus {
    /// Returns `copying`, `interrupted`, `copied` or `incomplete`. An import is `incomplete` if it
    /// has finished, but some keys failed or some versions vanished from the source.
    pub fn state_label(&self) -> &'static str {
        match self.progress.copy_scan.is_done {
            true if self.progress.failed_key_count > 0 || self.vanished_version_count() > 0 => {
                "incomplete"
            }
            true => "copied",
            false if self.interruption_reason().is_some() => "interrupted",
            false => "copying",
        }
    }

    /// Returns how many source versions were counted, but were gone by the time of the copy.
    /// Returns 0 until the copy has finished.
    pub fn vanished_version_count(&self) -> u64 {
        let ImportProgress {
            count_scan,
            copy_scan,
            ..
        } = &self.progress;
        if copy_scan.is_done {
            count_scan
                .version_count
                .saturating_sub(copy_scan.version_count)
        } else {
            0
        }
    }

    fn interruption_reason(&self) -> Option<&str> {
        let ImportProgress {
            error,
            updated_ms,
            copy_scan,
            ..
        } = &self.progress;
        match error.as_str() {
            "" if !copy_scan.is_done
                && now_ms().saturating_sub(*updated_ms) > INTERRUPTED_AFTER_MS =>
            {
                Some("no gateway is running the import")
            }
            "" => None,
            error => Some(error),
        }
    }

    /// Describes the problem that needs an operator's attention, if there is one.
    pub fn describe_problem(&self) -> Option<String> {
        let bucket = &self.bucket;
        let failed_key_count = self.progress.failed_key_count;
        let vanished_count = self.vanished_version_count();
        match self.interruption_reason() {
            Some(reason) => Some(format!("the import into {bucket} is interrupted: {reason}")),
            None if failed_key_count > 0 => Some(format!(
                "the import into {bucket} failed for {failed_key_count} of the keys; `tenfour import status` lists them"
            )),
            None => (vanished_count > 0).then(|| {
                format!(
                    "the source of the import into {bucket} has {vanished_count} fewer versions \
                 than were counted when the import started; check the source, then run `tenfour \
                 import start` again"
                )
            }),
        }
    }

    fn copied_bytes(&self) -> u64 {
        self.progress.done_bytes.max(self.progress.copy_scan.bytes)
    }

    /// Estimates the remaining time from the bytes copied per second. If that rate is zero, uses
    /// the versions copied per second. Returns `None` unless the counting scan has finished and the
    /// import is copying.
    pub fn seconds_left(&self) -> Option<u64> {
        let ImportProgress {
            count_scan,
            copy_scan,
            versions_per_second,
            bytes_per_second,
            ..
        } = &self.progress;
        let estimate_from_bytes = count_scan
            .bytes
            .saturating_sub(self.copied_bytes())
            .checked_div(*bytes_per_second);
        let estimate_from_versions = count_scan
            .version_count
            .saturating_sub(copy_scan.version_count)
            .checked_div(*versions_per_second);
        estimate_from_bytes
            .or(estimate_from_versions)
            .filter(|_| count_scan.is_done && self.state_label() == "copying")
    }

    /// Returns the percentage of bytes copied, or `None` until the counting scan has finished.
    pub fn percent_done(&self) -> Option<u64> {
        let ImportProgress {
            count_scan,
            copy_scan,
            ..
        } = &self.progress;
        let percent = (u128::from(self.copied_bytes()) * 100 / u128::from(count_scan.bytes.max(1)))
            .min(99) as u64;
        count_scan
            .is_done
            .then_some(if copy_scan.is_done { 100 } else { percent })
    }

    pub fn to_text(&self) -> String {
        let ImportProgress {
            count_scan,
            copy_scan,
            bytes_per_second,
            ..
        } = &self.progress;
        let lower_bound_prefix = if count_scan.is_done { "" } else { "at least " };
        let mut text = format!(
            "import {} into {}: {}, {} of {lower_bound_prefix}{} versions, {} of {lower_bound_prefix}{}",
            self.source_bucket,
            self.bucket,
            self.state_label(),
            copy_scan.version_count,
            count_scan.version_count.max(copy_scan.version_count),
            ByteSize(self.copied_bytes()),
            ByteSize(count_scan.bytes.max(self.copied_bytes())),
        );
        if self.state_label() == "copying" {
            text.extend(self.percent_done().map(|percent| format!(" ({percent} %)")));
            text.push_str(&format!(", {}/s", ByteSize(*bytes_per_second)));
            text.extend(
                self.seconds_left()
                    .map(|seconds| format!(", about {} left", format_remaining(seconds))),
            );
        }
        text
    }

    pub fn as_json(&self) -> Value {
        let progress = &self.progress;
        json!({
            "bucket": self.bucket.as_str(), "source": self.source_bucket, "state": self.state_label(), "error": self.interruption_reason(),
            "versions_done": progress.copy_scan.version_count, "bytes_done": self.copied_bytes(),
            "versions_total": progress.count_scan.version_count, "bytes_total": progress.count_scan.bytes, "is_counted": progress.count_scan.is_done,
            "percent": self.percent_done(), "bytes_per_second": progress.bytes_per_second, "seconds_left": self.seconds_left(),
            "failed_keys": progress.failed_key_count,
            "failures": progress.failures.iter().map(|(key, reason)| json!({ "key": key, "reason": reason })).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::index::ImportScan;

    #[test]
    fn time_estimate_requires_counted_source_and_running_import() {
        let make_scan = |bytes, is_done| ImportScan {
            bytes,
            is_done,
            ..ImportScan::default()
        };
        let progress = ImportProgress {
            updated_ms: now_ms(),
            count_scan: make_scan(1000, true),
            copy_scan: make_scan(400, false),
            bytes_per_second: 20,
            ..ImportProgress::default()
        };
        let import_status = |progress| ImportStatus {
            bucket: BucketName::new("photos").unwrap(),
            source_bucket: "old/photos".to_owned(),
            progress,
        };
        let running_import = import_status(progress.clone());
        assert_eq!(
            (
                running_import.seconds_left(),
                running_import.percent_done(),
                running_import.describe_problem()
            ),
            (Some(30), Some(40), None)
        );
        assert_eq!(
            import_status(ImportProgress {
                count_scan: make_scan(1000, false),
                ..progress.clone()
            })
            .seconds_left(),
            None
        );
        let import_with_vanished_versions = import_status(ImportProgress {
            count_scan: ImportScan {
                version_count: 7,
                ..make_scan(0, true)
            },
            copy_scan: make_scan(0, true),
            ..progress.clone()
        });
        assert_eq!(
            (
                import_with_vanished_versions.state_label(),
                import_with_vanished_versions.vanished_version_count()
            ),
            ("incomplete", 7)
        );
        assert!(import_with_vanished_versions.describe_problem().is_some());
        let interrupted_import = import_status(ImportProgress {
            updated_ms: 1,
            ..progress
        });
        assert_eq!(
            (
                interrupted_import.state_label(),
                interrupted_import.seconds_left()
            ),
            ("interrupted", None)
        );
        assert!(interrupted_import.describe_problem().is_some());
    }
}

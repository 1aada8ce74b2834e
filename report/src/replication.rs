//! Reports the lag of S3 bucket replication to remote destinations, for each replicated bucket.
//!
//! Each metadata group keeps a *backlog* for the bucket, with the object versions that are not
//! replicated yet. The backlogs of all groups make up the bucket's replication queue.

use crate::ReportError;
use crate::units::{ByteSize, format_elapsed, now_ms};
use futures::future::try_join_all;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::replication::{BucketBacklog, DOCUMENT_NAME, TaskTotals};
use tenfour_types::BucketId;

/// `tenfour status` warns when an object version has waited longer than this to be replicated. The
/// Prometheus alert `TenfourReplicationBehind` uses the same threshold.
const LAG_WARNING_SECONDS: u64 = 900;

/// A bucket's replication queue, summed over the metadata groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketReplicationStatus {
    pub pending: TaskTotals,
    pub failed: TaskTotals,
    /// Age of the oldest pending object version; 0 if there is none.
    pub oldest_pending_seconds: u64,
    /// Whether a scan is still adding the bucket's existing object versions to the queue. If so,
    /// `pending` is incomplete.
    pub is_scanning: bool,
    /// Why the replication destination is rejecting object versions; empty if there is no error.
    pub error: String,
}

/// The replicated buckets, by name.
pub type ReplicationByBucket = BTreeMap<String, BucketReplicationStatus>;

/// Returns the replication queue of each replicated bucket. Queries the metadata groups only if
/// there is such a bucket.
pub async fn fetch_by_bucket(metadata: &Metadata) -> Result<ReplicationByBucket, ReportError> {
    let config = metadata.refresh_config().await?;
    let replicated_bucket_ids = config.buckets_with_document(DOCUMENT_NAME);
    if replicated_bucket_ids.is_empty() {
        return Ok(ReplicationByBucket::new());
    }
    let groups = metadata.index_groups();
    let queries = groups
        .iter()
        .map(|group| metadata.replication_backlogs(*group));
    let mut backlogs_by_bucket = BTreeMap::<BucketId, Vec<BucketBacklog>>::new();
    for group_backlog in try_join_all(queries).await?.into_iter().flatten() {
        backlogs_by_bucket
            .entry(group_backlog.bucket)
            .or_default()
            .push(group_backlog);
    }
    let buckets = config.buckets.values();
    let now_ms = now_ms();
    Ok(buckets
        .filter(|bucket| replicated_bucket_ids.contains_key(&bucket.id))
        .map(|bucket| {
            let group_backlogs = backlogs_by_bucket.remove(&bucket.id).unwrap_or_default();
            let scan_id = requested_scan_id(&config.bucket_settings(bucket.id));
            let bucket_status = BucketReplicationStatus::from_group_backlogs(
                &group_backlogs,
                groups.len(),
                scan_id,
                now_ms,
            );
            (bucket.name.to_string(), bucket_status)
        })
        .collect())
}

/// Returns the id of the scan that the bucket's replication configuration requests, or 0 if it
/// requests none. Such a scan adds the existing object versions to the queue.
fn requested_scan_id(settings: &BucketSettings) -> u64 {
    let text = settings.documents.get(DOCUMENT_NAME);
    let document = text.and_then(|text| serde_json::from_str::<Value>(text).ok());
    document
        .and_then(|document| document["scan_id"].as_u64())
        .unwrap_or(0)
}

impl BucketReplicationStatus {
    fn from_group_backlogs(
        group_backlogs: &[BucketBacklog],
        group_count: usize,
        requested_scan_id: u64,
        now_ms: u64,
    ) -> Self {
        let oldest_pending_ms = group_backlogs
            .iter()
            .filter_map(|group_backlog| group_backlog.oldest_pending_ms)
            .min();
        let mut total = Self {
            oldest_pending_seconds: now_ms.saturating_sub(oldest_pending_ms.unwrap_or(now_ms))
                / 1000,
            // When a metadata group starts scanning the bucket, it first creates the bucket's
            // backlog. A group without a backlog has therefore not started its scan.
            is_scanning: group_backlogs.len() < group_count,
            ..Self::default()
        };
        for BucketBacklog { backlog, .. } in group_backlogs {
            for (combined_totals, group_totals) in [
                (&mut total.pending, backlog.pending),
                (&mut total.failed, backlog.failed),
            ] {
                combined_totals.version_count += group_totals.version_count;
                combined_totals.bytes = combined_totals.bytes.saturating_add(group_totals.bytes);
            }
            total.is_scanning |= !backlog.has_finished_scan(requested_scan_id);
            if total.error.is_empty() {
                total.error.clone_from(&backlog.error);
            }
        }
        total
    }

    pub fn needs_attention(&self) -> bool {
        !self.error.is_empty()
            || self.failed.version_count > 0
            || self.oldest_pending_seconds > LAG_WARNING_SECONDS
    }

    pub fn is_up_to_date(&self) -> bool {
        self.pending.version_count == 0 && self.failed.version_count == 0 && !self.is_scanning
    }

    pub fn describe(&self) -> String {
        if self.is_up_to_date() {
            return "up to date".to_owned();
        }
        let Self {
            pending, failed, ..
        } = self;
        let mut clauses = Vec::new();
        if pending.version_count > 0 {
            let size = ByteSize(pending.bytes);
            let age = format_elapsed(self.oldest_pending_seconds);
            clauses.push(format!(
                "{} pending ({size}), the oldest for {age}",
                pending.version_count
            ));
        }
        if failed.version_count > 0 {
            clauses.push(format!(
                "{} failed ({})",
                failed.version_count,
                ByteSize(failed.bytes)
            ));
        }
        if self.is_scanning {
            clauses.push("scanning existing objects".to_owned());
        }
        if !self.error.is_empty() {
            clauses.push(format!("retrying after an error: {}", self.error));
        }
        clauses.join("; ")
    }

    pub fn as_json(&self) -> Value {
        json!({
            "pending_versions": self.pending.version_count, "pending_bytes": self.pending.bytes,
            "failed_versions": self.failed.version_count, "failed_bytes": self.failed.bytes,
            "oldest_pending_seconds": self.oldest_pending_seconds,
            "scanning": self.is_scanning, "error": self.error,
        })
    }
}

/// Formats a line for each bucket whose destination is behind.
pub fn to_text(replication: &ReplicationByBucket) -> impl Iterator<Item = String> {
    replication
        .iter()
        .filter(|(_, bucket_status)| !bucket_status.is_up_to_date())
        .map(|(bucket_name, bucket_status)| {
            format!("replication of {bucket_name}: {}", bucket_status.describe())
        })
}

pub fn as_json(replication: &ReplicationByBucket) -> Value {
    let entries = replication.iter();
    Value::Object(
        entries
            .map(|(bucket_name, bucket_status)| (bucket_name.clone(), bucket_status.as_json()))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::index::replication::ReplicationBacklog;

    fn group_backlog_pending_since(oldest_pending_ms: u64) -> BucketBacklog {
        let backlog = ReplicationBacklog {
            pending: TaskTotals {
                version_count: 2,
                bytes: 10,
            },
            scan_id: 1,
            ..ReplicationBacklog::default()
        };
        BucketBacklog {
            bucket: BucketId(1),
            backlog,
            oldest_pending_ms: Some(oldest_pending_ms),
        }
    }

    #[test]
    fn oldest_pending_version_of_any_group_determines_lag() {
        let group_backlogs = [
            group_backlog_pending_since(500_000),
            group_backlog_pending_since(100_000),
        ];
        let total = BucketReplicationStatus::from_group_backlogs(&group_backlogs, 2, 1, 1_000_000);
        assert_eq!(
            (total.pending.version_count, total.oldest_pending_seconds),
            (4, 900)
        );
        assert!(!total.needs_attention() && !total.is_scanning);
        assert!(
            BucketReplicationStatus::from_group_backlogs(&group_backlogs, 2, 1, 1_001_000)
                .needs_attention()
        );
    }

    #[test]
    fn bucket_is_not_up_to_date_before_every_group_has_scanned_it() {
        assert!(!BucketReplicationStatus::from_group_backlogs(&[], 2, 1, 0).is_up_to_date());
        assert!(
            BucketReplicationStatus::from_group_backlogs(
                &[group_backlog_pending_since(0)],
                1,
                2,
                0
            )
            .is_scanning
        );
    }
}

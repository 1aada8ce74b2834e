//! Admin endpoints for the cluster overview (a summary of the cluster's status) and for bucket
//! usage.

use super::super::call::Parameters;
use super::super::response::ApiError;
use super::{invalid_request, parse_limit};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tenfour_kms::keyring::Keyring;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::Config;
use tenfour_report::ReportError;
use tenfour_report::overview::{Overview, ScanDepth};
use tenfour_report::usage::{self, BucketUsageReport};
use tenfour_types::BucketName;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// Minimum time for which an overview is cached.
const OVERVIEW_TTL_MIN: Duration = Duration::from_secs(1);
/// Collecting an overview is expensive in large clusters. The result is therefore cached for at
/// least this multiple of the time that the collection took.
///
/// Errors are not cached. Only the requests that were waiting for a failed collection receive its
/// error.
const OVERVIEW_TTL_FACTOR: u32 = 3;
/// Default number of buckets per page.
const DEFAULT_PAGE_SIZE: usize = 1000;
/// Maximum number of buckets per page.
const PAGE_SIZE_MAX: usize = 10_000;

type OverviewResult = Result<Arc<Value>, ApiError>;

/// Caches the cluster overview. Concurrent requests wait for a single collection.
#[derive(Default)]
pub struct OverviewCache(Mutex<Option<CachedOverview>>);

struct CachedOverview {
    result: OverviewResult,
    collected_at: Instant,
    expires_at: Instant,
}

impl OverviewCache {
    /// Returns the overview as JSON. Its `encryption_keys` field is not cached but read from
    /// `config`, so that changes to those keys appear immediately.
    pub async fn overview_json(
        &self,
        metadata: &Metadata,
        config: &Config,
    ) -> Result<Value, ApiError> {
        let mut overview = Value::clone(&*self.get_or_collect(metadata).await?);
        overview["encryption_keys"] = Keyring::from_config(config).metadata_json();
        Ok(overview)
    }

    /// Returns the cached overview, or collects a new one if it has expired.
    async fn get_or_collect(&self, metadata: &Metadata) -> OverviewResult {
        let called_at = Instant::now();
        let mut cached_overview = self.0.lock().await;
        // If this request waited while another request collected the overview, reuse that result.
        // Do so even for an error, because collecting again may be slow.
        if let Some(entry) = cached_overview
            .as_ref()
            .filter(|entry| entry.expires_at > called_at || entry.collected_at > called_at)
        {
            return entry.result.clone();
        }
        let metadata_client = metadata.clone();
        let started_at = Instant::now();
        // Collecting the overview includes computing how much data is waiting to move between
        // disks. That is slow in large clusters, so run it on a blocking thread.
        let task = spawn_blocking(move || {
            let overview = Handle::current()
                .block_on(Overview::collect(&metadata_client, ScanDepth::Quick))?;
            Ok::<_, ReportError>(Arc::new(overview.as_json()))
        });
        let overview_result = match task.await {
            Ok(overview_json) => overview_json.map_err(ApiError::from),
            Err(error) => Err(ApiError::new("InternalError", 500, error.to_string())),
        };
        let collected_at = Instant::now();
        let expires_at = if overview_result.is_ok() {
            collected_at + OVERVIEW_TTL_MIN.max((collected_at - started_at) * OVERVIEW_TTL_FACTOR)
        } else {
            collected_at
        };
        *cached_overview = Some(CachedOverview {
            result: overview_result.clone(),
            collected_at,
            expires_at,
        });
        overview_result
    }

    /// Discards the cached overview after a change to the cluster.
    pub async fn invalidate(&self) {
        *self.0.lock().await = None;
    }
}

impl From<ReportError> for ApiError {
    fn from(error: ReportError) -> Self {
        Self::new("ServiceUnavailable", 503, error.to_string())
    }
}

/// Returns a page of per-bucket usage and quotas, ordered by bucket name.
pub async fn bucket_usage_page(
    metadata: &Metadata,
    config: &Config,
    parameters: &Parameters,
) -> Result<Value, ApiError> {
    let max_buckets = parse_limit(parameters, DEFAULT_PAGE_SIZE, PAGE_SIZE_MAX)?;
    let start_after = parameters.get("after").map(BucketName::new).transpose();
    let start_after = start_after
        .map_err(|error| invalid_request(format!("Invalid value for 'after': {error}")))?;
    let usage_page = usage::fetch_page(metadata, config, start_after.as_ref(), max_buckets).await?.ok_or_else(|| {
        let message = "Bucket usage is still being counted, which happens once after an upgrade. Try again \
             in a few minutes.";
        ApiError::new("ServiceUnavailable", 503, message)
    })?;
    let next_start_after = usage_page
        .last()
        .filter(|_| usage_page.len() == max_buckets)
        .map(|last_report| last_report.bucket.name.to_string());
    let to_bucket_json = |BucketUsageReport {
                              bucket,
                              usage: bucket_usage,
                              quota,
                          }: &BucketUsageReport| {
        json!({
            "name": bucket.name.to_string(), "owner": bucket.owner, "objects": bucket_usage.objects, "bytes": bucket_usage.bytes,
            "quota_objects": quota.max_objects, "quota_bytes": quota.max_bytes,
        })
    };
    Ok(
        json!({ "buckets": usage_page.iter().map(to_bucket_json).collect::<Vec<_>>(), "next": next_start_after }),
    )
}

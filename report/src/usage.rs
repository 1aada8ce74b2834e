//! Reports bucket usage and quotas.

use crate::ReportError;
use std::ops::Bound;
use std::sync::Arc;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::Quota;
use tenfour_metadata_client::api::index::Usage;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::{BucketId, BucketName};

/// A bucket with its usage and quota.
#[derive(Clone, Debug)]
pub struct BucketUsageReport {
    pub bucket: Bucket,
    pub usage: Usage,
    pub quota: Quota,
}

/// Returns the usage of all buckets, sorted by name. If `name_filter` is given, returns only the
/// bucket with that name. Returns `None` until the metadata service has finished its initial count
/// of existing objects.
pub async fn fetch_reports(
    metadata: &Metadata,
    config: &Arc<Config>,
    name_filter: Option<&BucketName>,
) -> Result<Option<Vec<BucketUsageReport>>, ReportError> {
    let buckets = config
        .buckets
        .values()
        .filter(|bucket| name_filter.is_none_or(|name| bucket.name == *name));
    fetch_for_buckets(metadata, config, buckets.collect()).await
}

/// Like `fetch_reports`, but returns only the first `limit` buckets whose names sort after
/// `start_after`.
pub async fn fetch_page(
    metadata: &Metadata,
    config: &Config,
    start_after: Option<&BucketName>,
    limit: usize,
) -> Result<Option<Vec<BucketUsageReport>>, ReportError> {
    let start_bound = start_after.map_or(Bound::Unbounded, Bound::Excluded);
    let buckets = config
        .buckets
        .range::<BucketName, _>((start_bound, Bound::Unbounded))
        .map(|(_, bucket)| bucket);
    fetch_for_buckets(metadata, config, buckets.take(limit).collect()).await
}

async fn fetch_for_buckets(
    metadata: &Metadata,
    config: &Config,
    buckets: Vec<&Bucket>,
) -> Result<Option<Vec<BucketUsageReport>>, ReportError> {
    let bucket_ids: Vec<BucketId> = buckets.iter().map(|bucket| bucket.id).collect();
    let to_report = |(bucket, usage): (&Bucket, Usage)| {
        let quota = Quota::from_settings(&config.bucket_settings(bucket.id));
        BucketUsageReport {
            bucket: bucket.clone(),
            usage,
            quota,
        }
    };
    let usages = metadata.bucket_usages(&bucket_ids).await?;
    Ok(usages.map(|usages| buckets.into_iter().zip(usages).map(to_report).collect()))
}

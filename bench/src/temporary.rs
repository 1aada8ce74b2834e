//! The directory and S3 client of the temporary clusters that some benchmarks start.

use anyhow::{Context, Result};
use std::path::Path;
use tempfile::TempDir;
use tenfour_client::S3;
use tenfour_daemon::local::cluster::LocalCluster;

/// Creates a temporary directory in `parent_dir`. The default parent is the system's temporary
/// directory.
pub(super) fn create_temp_dir(parent_dir: Option<&Path>) -> Result<TempDir> {
    let parent_dir = parent_dir.map_or_else(std::env::temp_dir, Path::to_owned);
    let create_result = tempfile::Builder::new()
        .prefix("tenfour-bench-")
        .tempdir_in(&parent_dir);
    create_result.with_context(|| {
        format!(
            "failed to create a temporary directory in {}",
            parent_dir.display()
        )
    })
}

pub(super) async fn create_bucket_and_client(cluster: &LocalCluster) -> Result<S3> {
    let credentials = cluster.credentials();
    let endpoints = cluster.s3_endpoints();
    let endpoint = endpoints
        .first()
        .context("the benchmark's cluster has no gateway")?;
    let region = &cluster.layout.plan.region;
    let client = S3::new(
        endpoint,
        region,
        "bench",
        &credentials.access_key,
        &credentials.secret_key,
    )?;
    client.create_bucket().await?;
    Ok(client)
}

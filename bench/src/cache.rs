//! `tenfour bench cache`: writes ten times a cache bucket's quota, and as much to a plain bucket.
//!
//! Each bucket gets a temporary cluster of its own, with metadata backups on, so that the cache's
//! garbage collection cannot slow down the baseline.

use super::temporary;
use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tenfour_client::Pattern;
use tenfour_client::native::{Client, Precondition, PutOptions};
use tenfour_daemon::local::cluster::LocalCluster;
use tenfour_daemon::local::fabric::FabricArguments;
use tenfour_daemon::local::layout::LocalClusterOptions;
use tenfour_daemon::table;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{BucketChange, ClusterSuccess, Quota};
use tenfour_report::stripes::fetch_all_stripes;
use tenfour_report::units::ByteSize;
use tenfour_types::BucketName;

const BUCKET: &str = "bench";
const QUOTAS_WRITTEN: u64 = 10;
const RATIO_MIN: f64 = 0.8;
const EXPIRE_AFTER_S: u32 = 3600;

/// Options of `tenfour bench cache`.
#[derive(clap::Args, Clone, Debug)]
pub struct CacheArguments {
    /// The cache's quota. The plain bucket needs about 15 times as much free disk space.
    #[arg(long, value_name = "SIZE", default_value = "512MiB")]
    quota: ByteSize,
    /// Object size, up to 32MiB.
    #[arg(long, value_name = "SIZE", default_value = "8MiB")]
    size: ByteSize,
    /// Number of concurrent PUTs.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    concurrency: u64,
    /// Number of nodes.
    #[arg(long, value_name = "N", default_value_t = 14, value_parser = clap::value_parser!(u16).range(1..=14))]
    nodes: u16,
    /// Transport between the processes.
    #[command(flatten)]
    fabric: FabricArguments,
    /// Parent directory for the temporary clusters. Choose one on the disk that you want to measure.
    #[arg(long = "folder", value_name = "DIR")]
    dir: Option<PathBuf>,
}

struct Measurement {
    mib_per_second: f64,
    rejected_count: u64,
    kept_bytes: u64,
    /// Evicted data whose stripes were not yet released at the last PUT.
    held_bytes: u64,
}

pub async fn run(arguments: CacheArguments) -> Result<()> {
    arguments.fabric.validate_and_apply()?;
    ensure!(
        (1..=arguments.quota.0.min(32 << 20)).contains(&arguments.size.0),
        "--size must be between 1B and 32MiB, and at most --quota"
    );
    let plain = measure_in_new_cluster(&arguments, false).await?;
    let cache = measure_in_new_cluster(&arguments, true).await?;
    println!(
        "{QUOTAS_WRITTEN} × {} in objects of {}, {} at a time",
        arguments.quota, arguments.size, arguments.concurrency
    );
    let rows = [("plain", &plain), ("cache", &cache)].map(|(name, result)| {
        vec![
            name.to_owned(),
            format!("{:.1}", result.mib_per_second),
            result.rejected_count.to_string(),
            ByteSize(result.kept_bytes).to_string(),
            ByteSize(result.held_bytes).to_string(),
        ]
    });
    table::print(
        &[
            "bucket",
            "MiB/s",
            "rejected PUTs",
            "kept",
            "not yet released",
        ],
        &rows,
    );
    let ratio = cache.mib_per_second / plain.mib_per_second;
    let is_met = ratio >= RATIO_MIN && cache.rejected_count == 0;
    println!(
        "ratio {ratio:.2}; goal ≥ {RATIO_MIN} with no rejected PUT: {}",
        if is_met { "met" } else { "missed" }
    );
    Ok(())
}

async fn measure_in_new_cluster(arguments: &CacheArguments, is_cache: bool) -> Result<Measurement> {
    let dir = temporary::create_temp_dir(arguments.dir.as_deref())?;
    let mut options = LocalClusterOptions::temporary(&arguments.fabric, true)?;
    options.node_count = Some(arguments.nodes.into());
    eprintln!("starting a cluster in {} …", dir.path().display());
    let cluster = LocalCluster::start(&dir.path().join("cluster"), options, false).await?;
    let result = measure(arguments, &cluster, is_cache).await;
    cluster.stop().await;
    result
}

async fn measure(
    arguments: &CacheArguments,
    cluster: &LocalCluster,
    is_cache: bool,
) -> Result<Measurement> {
    let client = super::append::connect(cluster).await?;
    let metadata = cluster.metadata();
    let name = BucketName::new(BUCKET)?;
    client.create_bucket(BUCKET).await?;
    if is_cache {
        make_cache(metadata, &name, arguments.quota).await?;
    }
    let config = metadata.refresh_config().await?;
    let bucket_id = config
        .buckets
        .get(&name)
        .context("the bucket does not exist")?
        .id;
    // Also brings the gateway's configuration up to date.
    client
        .delete_object(BUCKET, "0", &Precondition::None)
        .await?;

    let object_count = arguments
        .quota
        .0
        .saturating_mul(QUOTAS_WRITTEN)
        .div_ceil(arguments.size.0);
    let next_number = AtomicU64::new(0);
    let started_at = Instant::now();
    let writers = (0..arguments.concurrency)
        .map(|_| write_objects(&client, arguments.size, &next_number, object_count));
    let rejected_count: u64 = try_join_all(writers).await?.iter().sum();
    let finished_at = Instant::now();
    let stored_mib =
        ((object_count - rejected_count) * arguments.size.0) as f64 / f64::from(1 << 20);

    let usages = metadata.bucket_usages(&[bucket_id]).await?;
    let kept_bytes = usages.iter().flatten().map(|usage| usage.bytes).sum();
    let stripes = fetch_all_stripes(metadata).await?;
    let live_bytes: u64 = stripes.iter().map(|row| u64::from(row.live_bytes)).sum();
    Ok(Measurement {
        mib_per_second: stored_mib / (finished_at - started_at).as_secs_f64(),
        rejected_count,
        kept_bytes,
        held_bytes: live_bytes.saturating_sub(kept_bytes),
    })
}

async fn make_cache(metadata: &Metadata, name: &BucketName, quota: ByteSize) -> Result<()> {
    let ClusterSuccess::Bucket(bucket) = metadata
        .set_cache(name, NonZeroU32::new(EXPIRE_AFTER_S))
        .await??
    else {
        bail!("unexpected response type from the metadata service");
    };
    let quota = Quota {
        max_bytes: Some(quota.0),
        ..Quota::default()
    };
    let change = BucketChange::Document {
        name: Quota::BUCKET_DOCUMENT_NAME.to_owned(),
        text: Some(quota.to_string()),
    };
    metadata
        .cluster_command(ClusterCommand::ChangeBucket {
            bucket: bucket.id,
            change,
        })
        .await??;
    Ok(())
}

/// Returns the number of PUTs that failed.
async fn write_objects(
    client: &Client,
    size: ByteSize,
    next_number: &AtomicU64,
    object_count: u64,
) -> Result<u64> {
    let mut buffer = client.buffer(size.0 as usize).await?;
    buffer.copy_from_slice(&Pattern::new(1, size.0).to_bytes());
    let body = buffer.freeze();
    let mut rejected_count = 0;
    loop {
        let number = next_number.fetch_add(1, Ordering::Relaxed);
        if number >= object_count {
            return Ok(rejected_count);
        }
        if let Err(error) = client
            .put_object(BUCKET, &number.to_string(), &body, &PutOptions::default())
            .await
        {
            if rejected_count == 0 {
                eprintln!("failed to store object {number}: {error}");
            }
            rejected_count += 1;
        }
    }
}

//! `tenfour bench versions`: measures how the number of versions affects GET and PUT of one key,
//! and listings of many keys.

use super::{S3EndpointArguments, list};
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};
use tenfour_client::{Body, S3};
use tenfour_daemon::table;

/// Number of timed requests of each kind. The median latency is reported.
const TIMED_REQUEST_COUNT: usize = 101;
const KEYS_PER_PAGE: usize = 1000;

/// Options of `tenfour bench versions`.
#[derive(clap::Args, Clone, Debug)]
pub struct VersionsArguments {
    #[command(flatten)]
    endpoint: S3EndpointArguments,
    /// Number of versions of the key whose GET and PUT are timed.
    #[arg(long, value_name = "COUNT", default_value_t = 1000)]
    versions: u64,
    /// Number of keys for the listing measurement.
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    keys: u64,
    /// Versions per key for the listing measurement.
    #[arg(long = "versions-each", value_name = "COUNT", default_value_t = 3)]
    versions_per_key: u64,
    /// Concurrent requests while storing the keys.
    #[arg(long, value_name = "COUNT", default_value_t = 64)]
    concurrency: u64,
}

pub async fn run(arguments: VersionsArguments) -> Result<()> {
    let client = arguments.endpoint.create_bucket_and_client().await?;
    client.enable_versioning().await?;
    let single_version_key = format!("versions/one/{}", rand::random::<u32>());
    let multi_version_key = "versions/many";
    let mut rows = vec![measure_key_latency(&client, &single_version_key, 1).await?];
    rows.push(measure_key_latency(&client, multi_version_key, arguments.versions).await?);
    table::print(&["versions of the key", "GET: ms", "PUT: ms"], &rows);

    for _ in 0..arguments.versions_per_key {
        list::store_empty_objects(&client, 0, arguments.keys, 1, arguments.concurrency.max(1))
            .await?;
    }
    let mut key_page_latencies = Vec::new();
    let mut version_page_latencies = Vec::new();
    for _ in 0..TIMED_REQUEST_COUNT {
        let started_at = Instant::now();
        let key_count = client
            .list(list::LIST_KEY_PREFIX, None, None)
            .await?
            .objects
            .len();
        key_page_latencies.push(started_at.elapsed());
        ensure!(
            key_count == KEYS_PER_PAGE.min(arguments.keys as usize),
            "the listing page has an unexpected size: {key_count} keys"
        );
        let started_at = Instant::now();
        let version_count = client.list_versions(list::LIST_KEY_PREFIX).await?;
        version_page_latencies.push(started_at.elapsed());
        ensure!(
            version_count >= KEYS_PER_PAGE.min(arguments.keys as usize),
            "the version listing page has an unexpected size: {version_count} versions"
        );
    }
    let label = format!("{} × {}", arguments.keys, arguments.versions_per_key);
    let row = vec![
        label,
        list::format_median_ms(&mut key_page_latencies),
        list::format_median_ms(&mut version_page_latencies),
    ];
    table::print(
        &[
            "keys × versions",
            "one page of 1,000 keys: ms",
            "one page of 1,000 versions: ms",
        ],
        &[row],
    );
    Ok(())
}

/// Stores `version_count` versions of `key`, then times GETs and PUTs of it. Returns the table row.
async fn measure_key_latency(client: &S3, key: &str, version_count: u64) -> Result<Vec<String>> {
    for _ in 0..version_count {
        client.put(key, Body::empty()).await?;
    }
    let mut get_latencies = Vec::<Duration>::new();
    let mut put_latencies = Vec::new();
    for _ in 0..TIMED_REQUEST_COUNT {
        let started_at = Instant::now();
        client.get_bytes(key, None).await?;
        get_latencies.push(started_at.elapsed());
    }
    for _ in 0..TIMED_REQUEST_COUNT {
        let started_at = Instant::now();
        client.put(key, Body::empty()).await?;
        put_latencies.push(started_at.elapsed());
    }
    Ok(vec![
        version_count.to_string(),
        list::format_median_ms(&mut get_latencies),
        list::format_median_ms(&mut put_latencies),
    ])
}

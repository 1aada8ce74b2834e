//! `tenfour bench list`: times LIST with a delimiter as the number of keys under a few common
//! prefixes grows.

use super::S3EndpointArguments;
use crate::output::median;
use anyhow::{Result, bail};
use indicatif::ProgressBar;
use std::time::{Duration, Instant};
use tenfour_client::S3;
use tenfour_daemon::table;

/// Number of times that each listing is repeated. The median time is reported.
const LISTINGS_PER_KEY_COUNT: usize = 21;

/// Options of `tenfour bench list`.
#[derive(clap::Args, Clone, Debug)]
pub struct ListArguments {
    #[command(flatten)]
    endpoint: S3EndpointArguments,
    /// Number of keys (empty objects). The listing is timed at 1%, 10% and 100% of them.
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    keys: u64,
    /// Number of common prefixes that the keys are spread over.
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    prefixes: u64,
    /// Concurrent requests while storing the keys.
    #[arg(long, value_name = "COUNT", default_value_t = 64)]
    concurrency: u64,
}

pub async fn run(arguments: ListArguments) -> Result<()> {
    let client = arguments.endpoint.create_bucket_and_client().await?;
    let prefix_count = arguments.prefixes.max(1);
    let mut stored_key_count = 0;
    let mut rows = Vec::new();
    for key_count in [arguments.keys / 100, arguments.keys / 10, arguments.keys] {
        store_empty_objects(
            &client,
            stored_key_count,
            key_count,
            prefix_count,
            arguments.concurrency.max(1),
        )
        .await?;
        stored_key_count = key_count.max(stored_key_count);
        rows.push(
            measure_listings(
                &client,
                stored_key_count,
                prefix_count.min(stored_key_count),
            )
            .await?,
        );
    }
    table::print(
        &[
            "keys",
            "listing with delimiter '/': ms",
            "one page of 1,000 keys: ms",
        ],
        &rows,
    );
    Ok(())
}

pub(super) const LIST_KEY_PREFIX: &str = "list/";

fn object_key(key_number: u64, prefix_count: u64) -> String {
    format!(
        "{LIST_KEY_PREFIX}{:03}/{key_number:09}",
        key_number % prefix_count
    )
}

/// Stores an empty object for each key number in `first_key_number..end_key_number`.
pub(super) async fn store_empty_objects(
    client: &S3,
    first_key_number: u64,
    end_key_number: u64,
    prefix_count: u64,
    concurrency: u64,
) -> Result<()> {
    let progress_bar = ProgressBar::new(end_key_number.saturating_sub(first_key_number));
    let mut workers = tokio::task::JoinSet::new();
    for worker_index in 0..concurrency {
        let client = client.clone();
        let progress_bar = progress_bar.clone();
        workers.spawn(async move {
            for key_number in
                (first_key_number + worker_index..end_key_number).step_by(concurrency as usize)
            {
                client
                    .put(
                        &object_key(key_number, prefix_count),
                        tenfour_client::Body::empty(),
                    )
                    .await?;
                progress_bar.inc(1);
            }
            anyhow::Ok(())
        });
    }
    while let Some(result) = workers.join_next().await {
        result??;
    }
    progress_bar.finish_and_clear();
    Ok(())
}

async fn measure_listings(
    client: &S3,
    stored_key_count: u64,
    expected_prefix_count: u64,
) -> Result<Vec<String>> {
    let mut delimiter_listing_times = Vec::new();
    let mut page_times = Vec::new();
    for _ in 0..LISTINGS_PER_KEY_COUNT {
        let start_time = Instant::now();
        let listing = client.list(LIST_KEY_PREFIX, Some("/"), None).await?;
        delimiter_listing_times.push(start_time.elapsed());
        if listing.prefixes.len() as u64 != expected_prefix_count || !listing.objects.is_empty() {
            bail!(
                "the listing returned {} common prefixes and {} keys; expected {expected_prefix_count} \
                 prefixes and no keys",
                listing.prefixes.len(),
                listing.objects.len()
            );
        }
        let start_time = Instant::now();
        let listing = client.list(LIST_KEY_PREFIX, None, None).await?;
        page_times.push(start_time.elapsed());
        if listing.objects.len() as u64 != stored_key_count.min(1000) {
            bail!(
                "the listing page has {} keys; expected {}",
                listing.objects.len(),
                stored_key_count.min(1000)
            );
        }
    }
    Ok(vec![
        stored_key_count.to_string(),
        format_median_ms(&mut delimiter_listing_times),
        format_median_ms(&mut page_times),
    ])
}

/// Formats the median of `durations` in milliseconds.
pub(super) fn format_median_ms(durations: &mut [Duration]) -> String {
    format!("{:.2}", median(durations).as_secs_f64() * 1e3)
}

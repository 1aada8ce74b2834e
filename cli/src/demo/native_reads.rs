//! The demo step that uses tenfour's native RDMA protocol instead of HTTP. It reads a batch of
//! small objects in one call. It then reads ranges of a large object directly from the gateway's
//! memory (one-sided reads).

use super::compare::{ContentSource, StoredObject, VerificationInput};
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::time::Instant;
use tenfour_client::Pattern;
use tenfour_client::native::{Client, ClientConfig, GetItem, OpenOptions};

const RANGE_BYTES: usize = 4096;
const RANGE_COUNT: u64 = 1000;

/// Reads and verifies generated objects over the gateway's shared-memory socket. Returns a one-line
/// summary of the timings. The first of `objects` must be the large object, which is read in
/// ranges. The others are read as one batch.
pub(super) async fn read_and_verify_objects(
    socket_path: &Path,
    verification_input: &VerificationInput,
    objects: &[StoredObject],
) -> Result<String> {
    let mut config = ClientConfig::new(
        &verification_input.access_key,
        &verification_input.secret_key,
    );
    config.endpoints = vec![format!("shm:{}", socket_path.display()).parse()?];
    config.region.clone_from(&verification_input.region);
    let client = Client::connect(config).await?;
    let (large_object, small_objects) = objects.split_first().context("no objects to read")?;
    let batch_summary =
        read_and_verify_batch(&client, &verification_input.bucket, small_objects).await?;
    let range_summary =
        read_and_verify_ranges(&client, &verification_input.bucket, large_object).await?;
    client.disconnect().await;
    Ok(format!("{batch_summary}; {range_summary}"))
}

fn pattern_of(object: &StoredObject) -> Result<Pattern> {
    match object.content {
        ContentSource::Pattern { seed, len } => Ok(Pattern::new(seed, len)),
        ContentSource::File(_) => anyhow::bail!(
            "{:?} is not one of the objects that the demo generated",
            object.key
        ),
    }
}

async fn read_and_verify_batch(
    client: &Client,
    bucket: &str,
    objects: &[StoredObject],
) -> Result<String> {
    let patterns: Vec<Pattern> = objects.iter().map(pattern_of).collect::<Result<_>>()?;
    let get_requests: Vec<GetItem> = objects
        .iter()
        .map(|object| GetItem::new(object.key.as_str()))
        .collect();
    let total_bytes: u64 = patterns.iter().map(Pattern::len).sum();
    let buffer = client.buffer(total_bytes as usize).await?;
    let started_at = Instant::now();
    let (buffer, batch_result) = client.get_many(bucket, &get_requests, buffer).await;
    let elapsed_ms = started_at.elapsed().as_secs_f64() * 1e3;
    let batch = batch_result?;
    let buffer = buffer.context("the batch read (get_many) did not return its buffer")?;
    for ((get_request, result), pattern) in get_requests.iter().zip(batch.items).zip(patterns) {
        let item_result =
            result.with_context(|| format!("failed to read object {:?}", get_request.key))?;
        ensure!(
            item_result.bytes as u64 == pattern.len()
                && pattern.matches(0, &buffer[item_result.span()]),
            "object {:?} differs from what was stored",
            get_request.key
        );
    }
    Ok(format!(
        "{} objects in one call, {elapsed_ms:.1} ms",
        get_requests.len()
    ))
}

async fn read_and_verify_ranges(
    client: &Client,
    bucket: &str,
    object: &StoredObject,
) -> Result<String> {
    let pattern = pattern_of(object)?;
    let options = OpenOptions::default();
    let handle = client.open(bucket, &object.key, &options).await?;
    handle.load().await?;
    let mut range_buffer = vec![0; RANGE_BYTES];
    let mut read_latencies = Vec::new();
    for range_index in 0..RANGE_COUNT {
        let offset =
            range_index * (handle.size() / RANGE_BYTES as u64) / RANGE_COUNT * RANGE_BYTES as u64;
        let started_at = Instant::now();
        let bytes_read = handle.read_at(offset, &mut range_buffer).await?;
        read_latencies.push(started_at.elapsed());
        ensure!(
            bytes_read == RANGE_BYTES && pattern.matches(offset, &range_buffer),
            "object {:?} differs from what was stored at offset {offset}",
            object.key
        );
    }
    handle.close().await;
    read_latencies.sort_unstable();
    let median_us = read_latencies[read_latencies.len() / 2].as_secs_f64() * 1e6;
    Ok(format!(
        "4 KiB reads from shared memory take {median_us:.1} µs (median)"
    ))
}

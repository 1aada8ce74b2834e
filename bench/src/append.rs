//! `tenfour bench append`: measures appends of 4 KiB, each against a baseline from the same run.
//!
//! The benchmark starts a temporary cluster of 14 nodes without a gateway cache, and uses the native
//! protocol. An operation and its baseline take turns, so that background load affects both equally.
//! The merge job runs throughout, once a second instead of every ten seconds.

use super::temporary;
use crate::output::median;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tenfour_client::native::{
    AppenderOptions, Client, ClientConfig, Endpoint, Frozen, GetOptions, PutOptions, Range,
};
use tenfour_daemon::local::cluster::LocalCluster;
use tenfour_daemon::local::fabric::FabricArguments;
use tenfour_daemon::local::layout::LocalClusterOptions;
use tenfour_daemon::table;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_report::units::Period;
use tenfour_types::{BucketName, ObjectKey, Scaled};
use tokio::time::sleep;

const BUCKET: &str = "bench";
/// The object that receives `--appends` separate appends.
const LONG_KEY: &str = "long";
/// The same bytes, stored by one PUT.
const WHOLE_KEY: &str = "whole";
const RECORD_BYTES: u64 = 4096;
const RECORDS_IN_FLIGHT: u64 = 256;
const ROUNDS: u64 = 5;
const READ_BYTES: u64 = 32 << 20;
/// With this day, the merge job runs every second, and takes an object that is idle for a second.
const LIFECYCLE_DAY: Duration = Duration::from_secs(144);
/// Merging counts as finished once the object's layout has not changed for this long.
const MERGE_QUIET_TIME: Duration = Duration::from_secs(15);
const MERGE_TIMEOUT: Duration = Duration::from_secs(1800);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Time for a follower's request to reach the metadata leader before the record is appended.
const FOLLOWER_HEAD_START: Duration = Duration::from_millis(3);

/// Options of `tenfour bench append`.
#[derive(clap::Args, Clone, Debug)]
pub struct AppendArguments {
    /// Number of appends to one object, each a separate request and commit. The stream writes as
    /// many records.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(10..=1_000_000))]
    appends: u64,
    /// Number of requests behind each median latency; at most --appends are used.
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    samples: u64,
    /// Transport between the processes.
    #[command(flatten)]
    fabric: FabricArguments,
    /// Parent directory for the temporary cluster. Choose one on the disk that you want to measure.
    #[arg(long = "folder", value_name = "DIR")]
    dir: Option<PathBuf>,
}

#[derive(Clone, Copy)]
enum Goal {
    AtMost(f64),
    AtLeast(f64),
}

type Row = Vec<String>;

fn compare(name: &str, unit: &str, measured: f64, baseline: f64, goal: Goal) -> Row {
    let ratio = measured / baseline;
    let (goal, is_met) = match goal {
        Goal::AtMost(limit) => (format!("≤ {limit}"), ratio <= limit),
        Goal::AtLeast(limit) => (format!("≥ {limit}"), ratio >= limit),
    };
    vec![
        name.to_owned(),
        unit.to_owned(),
        format!("{measured:.0}"),
        format!("{baseline:.0}"),
        format!("{ratio:.2}"),
        format!("{goal}: {}", if is_met { "met" } else { "missed" }),
    ]
}

fn median_us(mut times: Vec<Duration>) -> f64 {
    median(&mut times).as_secs_f64() * 1e6
}

/// Returns the record at this index of any object.
fn record(index: u64) -> Vec<u8> {
    (!index).to_le_bytes().repeat(RECORD_BYTES as usize / 8)
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct ObjectLayout {
    segment_count: usize,
    /// The whole of every stripe that the object refers to, with parity and padding.
    disk_bytes: usize,
}

struct AppendBench<'a> {
    cluster: &'a LocalCluster,
    client: Client,
    append_count: u64,
    sample_count: u64,
}

pub async fn run(arguments: AppendArguments) -> Result<()> {
    arguments.fabric.validate_and_apply()?;
    let dir = temporary::create_temp_dir(arguments.dir.as_deref())?;
    let mut options = LocalClusterOptions::temporary(&arguments.fabric, true)?;
    options.lifecycle_day = Period(LIFECYCLE_DAY);
    eprintln!("starting a cluster in {} …", dir.path().display());
    let cluster = LocalCluster::start(&dir.path().join("cluster"), options, false).await?;
    let result = measure_and_print(&arguments, &cluster).await;
    cluster.stop().await;
    result
}

pub(super) async fn connect(cluster: &LocalCluster) -> Result<Client> {
    let credentials = cluster.credentials();
    let mut config = ClientConfig::new(&credentials.access_key, &credentials.secret_key);
    config.region = cluster.layout.plan.region.clone();
    for endpoint in cluster.layout.gateway_rdma_endpoints()? {
        config.endpoints.push(Endpoint::Shm(endpoint.socket_path));
    }
    Ok(Client::connect(config).await?)
}

async fn measure_and_print(arguments: &AppendArguments, cluster: &LocalCluster) -> Result<()> {
    let bench = AppendBench {
        cluster,
        client: connect(cluster).await?,
        append_count: arguments.appends,
        sample_count: arguments.samples.min(arguments.appends),
    };
    bench.client.create_bucket(BUCKET).await?;
    let mut rows = Vec::from(bench.measure_lone_appends().await?);
    rows.extend(bench.measure_merged_object().await?);
    rows.push(bench.measure_follower().await?);
    rows.push(bench.measure_stream().await?);
    println!(
        "{} appends of 4 KiB over {}; latencies are medians of {}",
        bench.append_count,
        bench.client.transport().await?,
        bench.sample_count
    );
    table::print(
        &[
            "comparison",
            "unit",
            "measured",
            "baseline",
            "ratio",
            "goal",
        ],
        &rows,
    );
    Ok(())
}

impl AppendBench<'_> {
    async fn record_body(&self, index: u64) -> Result<Frozen> {
        let mut buffer = self.client.buffer(RECORD_BYTES as usize).await?;
        buffer.copy_from_slice(&record(index));
        Ok(buffer.freeze())
    }

    async fn time_append(&self, key: &str, index: u64) -> Result<Duration> {
        let body = self.record_body(index).await?;
        let options = PutOptions::default();
        let started_at = Instant::now();
        self.client
            .append_object(BUCKET, key, index * RECORD_BYTES, &body, &options)
            .await
            .with_context(|| format!("failed to append record {index} to {key}"))?;
        Ok(started_at.elapsed())
    }

    async fn time_put(&self, key: &str) -> Result<Duration> {
        let body = self.record_body(0).await?;
        let started_at = Instant::now();
        self.client
            .put_object(BUCKET, key, &body, &PutOptions::default())
            .await?;
        Ok(started_at.elapsed())
    }

    /// Reads and verifies a whole object. The time excludes the verification.
    async fn time_read(&self, key: &str, record_count: u64) -> Result<Duration> {
        let size = record_count * RECORD_BYTES;
        let mut elapsed = Duration::ZERO;
        for start in (0..size).step_by(READ_BYTES as usize) {
            let end = size.min(start + READ_BYTES);
            let buffer = self.client.buffer((end - start) as usize).await?;
            let options = GetOptions {
                range: Range::From(start, Some(end)),
                ..GetOptions::default()
            };
            let started_at = Instant::now();
            let (buffer, result) = self.client.get_object(BUCKET, key, buffer, &options).await;
            elapsed += started_at.elapsed();
            ensure!(result?.object.size == size, "{key} has the wrong size");
            let buffer = buffer.context("the client did not return the read buffer")?;
            for (index, bytes) in (start / RECORD_BYTES..).zip(buffer.chunks(RECORD_BYTES as usize))
            {
                ensure!(bytes == record(index), "record {index} of {key} is wrong");
            }
        }
        Ok(elapsed)
    }

    /// Grows the long object. Its last appends take turns with a new object's first, and with PUTs.
    async fn measure_lone_appends(&self) -> Result<[Row; 2]> {
        let untimed_count = self.append_count - self.sample_count;
        eprintln!("appending {} records, one at a time …", self.append_count);
        let mut reported_at = Instant::now();
        for index in 0..untimed_count {
            self.time_append(LONG_KEY, index).await?;
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("  {index} of {}", self.append_count);
                reported_at = Instant::now();
            }
        }
        let mut times: [Vec<Duration>; 3] = Default::default();
        for index in 0..self.sample_count {
            for turn in index..index + 3 {
                let kind = turn as usize % 3;
                times[kind].push(match kind {
                    0 => self.time_put(&format!("put/{index}")).await?,
                    1 => self.time_append("short", index).await?,
                    _ => self.time_append(LONG_KEY, untimed_count + index).await?,
                });
            }
        }
        let [put, first, last] = times.map(median_us);
        Ok([
            compare(
                "lone append / lone PUT",
                "µs",
                first,
                put,
                Goal::AtMost(1.0),
            ),
            compare("last / first appends", "µs", last, first, Goal::AtMost(1.2)),
        ])
    }

    async fn measure_stream(&self) -> Result<Row> {
        eprintln!("streaming with {RECORDS_IN_FLIGHT} records in flight …");
        let options = AppenderOptions::default();
        let appender = self.client.appender(BUCKET, "stream", &options).await?;
        let mut lone_time = Duration::ZERO;
        let mut stream_time = Duration::ZERO;
        for round in 0..ROUNDS {
            let share_of = |count: u64| count * round / ROUNDS..count * (round + 1) / ROUNDS;
            for index in share_of(self.sample_count) {
                lone_time += self.time_append("lone", index).await?;
            }
            let started_at = Instant::now();
            for index in share_of(self.append_count) {
                let durable_count = (index + 1).saturating_sub(RECORDS_IN_FLIGHT);
                appender.wait_durable(durable_count * RECORD_BYTES).await?;
                appender.append(&record(index)).await?;
            }
            appender.flush().await?;
            stream_time += started_at.elapsed();
        }
        self.time_read("stream", self.append_count).await?;
        Ok(compare(
            "stream / lone appends",
            "records/s",
            self.append_count as f64 / stream_time.as_secs_f64(),
            self.sample_count as f64 / lone_time.as_secs_f64(),
            Goal::AtLeast(30.0),
        ))
    }

    /// Measures the time from a record's acknowledgement to its arrival at another client.
    async fn measure_follower(&self) -> Result<Row> {
        eprintln!("following an object …");
        let follower = connect(self.cluster).await?;
        let timeout = Duration::from_secs(60).scaled();
        let mut delays = Vec::new();
        let mut get_times = Vec::new();
        for index in 0..self.sample_count {
            let follow = async {
                let offset = index * RECORD_BYTES;
                let bytes = follower
                    .read_beyond(BUCKET, "followed", offset, RECORD_BYTES as usize, timeout)
                    .await?;
                let received_at = Instant::now();
                ensure!(bytes == record(index), "the follower missed record {index}");
                Ok(received_at)
            };
            let append = async {
                sleep(FOLLOWER_HEAD_START.scaled()).await;
                self.time_append("followed", index).await?;
                anyhow::Ok(Instant::now())
            };
            let (received_at, acknowledged_at) = tokio::try_join!(follow, append)?;
            delays.push(received_at.saturating_duration_since(acknowledged_at));
            // The baseline also reads data that has just been written.
            let key = format!("get/{index}");
            self.time_put(&key).await?;
            get_times.push(self.time_read(&key, 1).await?);
        }
        Ok(compare(
            "follower delay / GET",
            "µs",
            median_us(delays),
            median_us(get_times),
            Goal::AtMost(1.0),
        ))
    }

    async fn measure_merged_object(&self) -> Result<[Row; 2]> {
        eprintln!("storing the same bytes with one PUT …");
        let size = (self.append_count * RECORD_BYTES) as usize;
        let mut bytes = Vec::with_capacity(size);
        (0..self.append_count).for_each(|index| bytes.extend(record(index)));
        let body = self.client.adopt_bytes(bytes.into()).freeze();
        self.client
            .put_object(BUCKET, WHOLE_KEY, &body, &PutOptions::default())
            .await?;
        let layout = self.wait_for_merge().await?;
        eprintln!("reading both objects …");
        let mut merged_times = Vec::new();
        let mut whole_times = Vec::new();
        for _ in 0..ROUNDS {
            merged_times.push(self.time_read(LONG_KEY, self.append_count).await?);
            whole_times.push(self.time_read(WHOLE_KEY, self.append_count).await?);
        }
        Ok([
            compare(
                "merged: disk / size",
                "bytes",
                layout.disk_bytes as f64,
                size as f64,
                Goal::AtMost(1.5),
            ),
            compare(
                "merged / whole read",
                "MB/s",
                size as f64 / median_us(merged_times),
                size as f64 / median_us(whole_times),
                Goal::AtLeast(0.8),
            ),
        ])
    }

    async fn wait_for_merge(&self) -> Result<ObjectLayout> {
        let whole_count = self.fetch_layout(WHOLE_KEY).await?.segment_count;
        eprintln!("waiting for the merge job; one PUT makes {whole_count} segments …");
        let started_at = Instant::now();
        let mut changed_at = started_at;
        let mut previous_layout = ObjectLayout::default();
        while started_at.elapsed() < MERGE_TIMEOUT.scaled() {
            let layout = self.fetch_layout(LONG_KEY).await?;
            if layout != previous_layout {
                eprintln!("  {} segments", layout.segment_count);
                previous_layout = layout;
                changed_at = Instant::now();
            }
            if layout.segment_count <= whole_count
                || changed_at.elapsed() >= MERGE_QUIET_TIME.scaled()
            {
                return Ok(layout);
            }
            sleep(Duration::from_secs(1)).await;
        }
        bail!("timed out waiting for the merge job")
    }

    async fn fetch_layout(&self, key: &str) -> Result<ObjectLayout> {
        let metadata = self.cluster.metadata();
        let config = metadata.refresh_config().await?;
        let bucket = config
            .buckets
            .get(&BucketName::new(BUCKET)?)
            .context("the benchmark's bucket is missing")?
            .id;
        let key = ObjectKey::new(key)?;
        let size = self.append_count * RECORD_BYTES;
        let mut disk_bytes_by_stripe = BTreeMap::new();
        let mut segment_count = 0;
        let mut offset = 0;
        while offset < size {
            let query = IndexQuery::Object {
                bucket,
                key: key.clone(),
                range: Some((offset, size)),
            };
            let response = metadata
                .query(metadata.group_of(bucket, &key), query)
                .await?;
            let IndexResponse::Object(Some(object)) = response.response else {
                bail!("the metadata service did not return the object {key}");
            };
            ensure!(
                !object.segments.is_empty(),
                "{key} has no segment at offset {offset}"
            );
            segment_count += object.segments.len();
            for segment in &object.segments {
                disk_bytes_by_stripe.insert(segment.extent.stripe, segment.stripe_row.disk_bytes());
                offset = segment.object_offset + u64::from(segment.extent.bytes);
            }
        }
        Ok(ObjectLayout {
            segment_count,
            disk_bytes: disk_bytes_by_stripe.values().sum(),
        })
    }
}

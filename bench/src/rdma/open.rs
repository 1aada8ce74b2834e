//! `tenfour bench rdma --open`: reads random ranges of one object through an SDK `ObjectHandle`.
//! Compares that with a `memcpy` of the same ranges, and with HTTP GETs served from the gateway's
//! cache.
//!
//! The ranges start at unaligned offsets. Before timing starts, some reads are compared with the
//! content that was stored. The timed reads are checked only by the SDK's own validation.

use crate::gateway::BenchGateway;
use crate::output::write_json;
use crate::processes::{GATEWAY_ROLE, SERVER_ROLE};
use crate::transport::{Transport, Worker};
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;
use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_client::native::{Client, ObjectHandle, OpenOptions, ReadMode};
use tenfour_daemon::table;
use tenfour_report::units::ByteSize;

const OBJECT_KEY: &str = "bench/rdma/open";
const VERIFIED_READS_PER_METHOD: usize = 64;
/// For reads from local memory, only one in this many is timed. Reading the clock every time would
/// add about 10% to the cost of a small read.
const LOCAL_READS_PER_SAMPLE: u64 = 16;

pub(super) struct RangeReadConfig<'a> {
    pub(super) object_size: ByteSize,
    pub(super) range_sizes: &'a [ByteSize],
    /// Number of concurrent reads when each read is a request to the gateway. `memcpy` and
    /// one-sided reads run one at a time.
    pub(super) concurrency: usize,
    pub(super) seconds: u64,
    pub(super) round_count: u32,
    pub(super) json_path: Option<&'a Path>,
}

enum RangeReader {
    Memcpy(Bytes, Vec<u8>),
    Http(Box<Worker>),
    HandleCopy(ObjectHandle, Vec<u8>),
    HandleView(ObjectHandle, Bytes),
}

impl RangeReader {
    async fn read(&mut self, offset: u64, range_bytes: usize) -> Result<&[u8]> {
        match self {
            Self::Memcpy(source, buffer) => {
                buffer.resize(range_bytes, 0);
                buffer.copy_from_slice(&source[offset as usize..][..range_bytes]);
                Ok(buffer)
            }
            Self::Http(worker) => {
                Box::pin(worker.read(OBJECT_KEY, Some(offset), range_bytes as u64)).await
            }
            Self::HandleCopy(handle, buffer) => {
                buffer.resize(range_bytes, 0);
                handle.read_at(offset, buffer).await?;
                Ok(buffer)
            }
            Self::HandleView(handle, view) => {
                *view = handle.view(offset..offset + range_bytes as u64).await?;
                Ok(view)
            }
        }
    }
}

/// A way to read the object, with one reader for each read in flight.
struct ReadMethod {
    name: String,
    readers: Vec<RangeReader>,
    reads_local_memory: bool,
}

#[derive(Serialize)]
struct ReadMethodResult {
    method: String,
    range_bytes: u64,
    in_flight: usize,
    reads_per_second: f64,
    p50_us: f64,
    p99_us: f64,
    gateway_cpu_percent: Option<f64>,
}

/// The totals of one `ReadMethod` over all rounds.
struct MethodTotals {
    read_count: u64,
    elapsed_seconds: f64,
    gateway_cpu_seconds: Option<f64>,
    latency_ns: Histogram<u64>,
}

pub(super) async fn run(config: &RangeReadConfig<'_>, gateway: &BenchGateway) -> Result<()> {
    let object_size = config.object_size;
    let is_valid_size = |size: &ByteSize| (1..=object_size.0).contains(&size.0);
    ensure!(
        object_size <= ByteSize::from_mib(4096) && config.range_sizes.iter().all(is_valid_size),
        "invalid --open {object_size} or --sizes: --open must be at most 4GiB, and each of \
         --sizes between 1B and the --open size"
    );
    let bucket_client = gateway.create_bucket_and_client().await?;
    let content = Pattern::new(1, object_size.0);
    bucket_client.put(OBJECT_KEY, content).await?;
    // Read the object twice, because the gateway's cache may admit data only on its second read.
    for _ in 0..2 {
        bucket_client.get_compare(OBJECT_KEY, &content).await?;
    }
    let concurrency = config.concurrency;
    let http_workers = Transport::http(bucket_client.clone()).create_workers(concurrency);
    let to_reader = |worker| RangeReader::Http(Box::new(worker));
    let mut methods = vec![
        ReadMethod {
            name: "memcpy".to_owned(),
            readers: vec![RangeReader::Memcpy(content.to_bytes(), Vec::new())],
            reads_local_memory: true,
        },
        ReadMethod {
            name: "http, GET".to_owned(),
            readers: http_workers.into_iter().map(to_reader).collect(),
            reads_local_memory: false,
        },
    ];
    methods.extend(create_handle_read_methods(gateway, concurrency).await?);

    let round_duration = Duration::from_secs(config.seconds) / config.round_count;
    let initial_cpu_seconds = gateway_cpu_seconds(gateway)?;
    let idle_duration = Duration::from_secs(config.seconds);
    tokio::time::sleep(idle_duration).await;
    let idle_cpu_percent = (initial_cpu_seconds.zip(gateway_cpu_seconds(gateway)?))
        .map(|(start, end)| (end - start) * 100.0 / idle_duration.as_secs_f64());
    let mut rows = Vec::new();
    for size in config.range_sizes {
        rows.extend(
            measure_read_methods(
                gateway,
                &mut methods,
                content,
                size.as_usize(),
                config.round_count,
                round_duration,
            )
            .await?,
        );
        eprintln!("ranges of {size}: done");
    }
    drop(methods);
    bucket_client.delete(OBJECT_KEY).await?;
    print(&rows, object_size, idle_cpu_percent);
    if let Some(path) = config.json_path {
        let json_report =
            serde_json::json!({ "idle_gateway_cpu_percent": idle_cpu_percent, "rows": rows });
        write_json(path, &json_report)?;
    }
    Ok(())
}

async fn create_handle_read_methods(
    gateway: &BenchGateway,
    concurrency: usize,
) -> Result<Vec<ReadMethod>> {
    let mut methods = Vec::new();
    for endpoint in &gateway.rdma_endpoints {
        let client = match Client::connect(gateway.native_client_config(endpoint)).await {
            Ok(client) => client,
            Err(error) => {
                eprintln!("skipping {endpoint}: {error}");
                continue;
            }
        };
        let transport = endpoint.provider();
        let options = OpenOptions::default();
        let open_handle = || client.open(gateway.bucket_name(), OBJECT_KEY, &options);
        let request_handle = open_handle().await?;
        let one_sided_handle = open_handle().await?;
        let new_copy_reader =
            |handle: &ObjectHandle| RangeReader::HandleCopy(handle.clone(), Vec::new());
        let mut add_method = |name: &str, readers, reads_local_memory| {
            methods.push(ReadMethod {
                name: format!("{transport}, {name}"),
                readers,
                reads_local_memory,
            });
        };
        let readers = (0..concurrency)
            .map(|_| new_copy_reader(&request_handle))
            .collect();
        add_method(request_handle.mode().name(), readers, false);
        match one_sided_handle.load().await {
            Ok(()) if one_sided_handle.mode() == ReadMode::Mapped => {
                add_method(
                    "one-sided copy",
                    vec![new_copy_reader(&one_sided_handle)],
                    true,
                );
                let view_reader = RangeReader::HandleView(one_sided_handle, Bytes::new());
                add_method("one-sided view", vec![view_reader], true);
            }
            Ok(()) => add_method(
                "one-sided READ",
                vec![new_copy_reader(&one_sided_handle)],
                false,
            ),
            Err(error) => eprintln!("skipping one-sided reads over {endpoint}: {error}"),
        }
    }
    ensure!(
        !methods.is_empty(),
        "the gateway cannot be reached over RDMA"
    );
    Ok(methods)
}

fn gateway_cpu_seconds(gateway: &BenchGateway) -> Result<Option<f64>> {
    let cpu_seconds_by_role = gateway.server_processes.cpu_seconds_by_role()?;
    Ok(cpu_seconds_by_role
        .get(GATEWAY_ROLE)
        .or(cpu_seconds_by_role.get(SERVER_ROLE))
        .copied())
}

async fn measure_read_methods(
    gateway: &BenchGateway,
    methods: &mut [ReadMethod],
    content: Pattern,
    range_bytes: usize,
    round_count: u32,
    round_duration: Duration,
) -> Result<Vec<ReadMethodResult>> {
    let max_offset = content.len() - range_bytes as u64;
    let mut method_totals = Vec::new();
    for ReadMethod { name, readers, .. } in &mut *methods {
        for _ in 0..VERIFIED_READS_PER_METHOD {
            let offset = rand::random_range(0..=max_offset);
            let data = readers[0].read(offset, range_bytes).await?;
            ensure!(
                data.len() == range_bytes && content.matches(offset, data),
                "{name}: the data at offset {offset} does not match the data stored"
            );
        }
        method_totals.push(MethodTotals {
            read_count: 0,
            elapsed_seconds: 0.0,
            gateway_cpu_seconds: None,
            latency_ns: Histogram::new(3)?,
        });
    }
    for round_index in 0..u64::from(round_count) {
        for (method, totals) in methods.iter_mut().zip(&mut method_totals) {
            let reads_per_sample = if method.reads_local_memory {
                LOCAL_READS_PER_SAMPLE
            } else {
                1
            };
            let initial_cpu_seconds = gateway_cpu_seconds(gateway)?;
            let started_at = Instant::now();
            let read_loops =
                (round_index << 32..)
                    .zip(&mut method.readers)
                    .map(|(seed, reader)| {
                        read_until(
                            reader,
                            StdRng::seed_from_u64(seed),
                            max_offset,
                            range_bytes,
                            reads_per_sample,
                            started_at + round_duration,
                        )
                    });
            let histograms = try_join_all(read_loops).await?;
            totals.elapsed_seconds += started_at.elapsed().as_secs_f64();
            if let Some((start, end)) = initial_cpu_seconds.zip(gateway_cpu_seconds(gateway)?) {
                *totals.gateway_cpu_seconds.get_or_insert(0.0) += end - start;
            }
            for histogram in histograms {
                totals.read_count += histogram.len() * reads_per_sample;
                totals.latency_ns.add(histogram)?;
            }
        }
    }
    let to_row = |(method, totals): (&ReadMethod, MethodTotals)| ReadMethodResult {
        method: method.name.clone(),
        range_bytes: range_bytes as u64,
        in_flight: method.readers.len(),
        reads_per_second: totals.read_count as f64 / totals.elapsed_seconds,
        p50_us: totals.latency_ns.value_at_quantile(0.5) as f64 / 1e3,
        p99_us: totals.latency_ns.value_at_quantile(0.99) as f64 / 1e3,
        gateway_cpu_percent: totals
            .gateway_cpu_seconds
            .map(|cpu_seconds| cpu_seconds * 100.0 / totals.elapsed_seconds),
    };
    Ok(methods.iter().zip(method_totals).map(to_row).collect())
}

/// Reads random ranges until `deadline`, timing one read in every `reads_per_sample`. Returns the
/// latencies of the timed reads.
async fn read_until(
    reader: &mut RangeReader,
    mut rng: StdRng,
    max_offset: u64,
    range_bytes: usize,
    reads_per_sample: u64,
    deadline: Instant,
) -> Result<Histogram<u64>> {
    let mut latency_ns = Histogram::new(3)?;
    loop {
        for _ in 1..reads_per_sample {
            black_box(
                reader
                    .read(rng.random_range(0..=max_offset), range_bytes)
                    .await?,
            );
        }
        let offset = rng.random_range(0..=max_offset);
        let started_at = Instant::now();
        black_box(reader.read(offset, range_bytes).await?);
        let latency = started_at.elapsed();
        latency_ns.record(latency.as_nanos() as u64)?;
        if started_at + latency >= deadline {
            return Ok(latency_ns);
        }
    }
}

fn print(rows: &[ReadMethodResult], object_size: ByteSize, idle_cpu_percent: Option<f64>) {
    let format_percent =
        |percent: Option<f64>| percent.map_or("–".to_owned(), |percent| format!("{percent:.1}"));
    let mut table_rows = Vec::new();
    for same_size_rows in rows.chunk_by(|left, right| left.range_bytes == right.range_bytes) {
        let [memcpy_row, http_row, ..] = same_size_rows else {
            continue;
        };
        table_rows.extend(same_size_rows.iter().map(|row| {
            vec![
                row.method.clone(),
                ByteSize(row.range_bytes).to_string(),
                row.in_flight.to_string(),
                format!("{:.0}", row.reads_per_second),
                format!("{:.2}", row.p50_us),
                format!("{:.2}", row.p99_us),
                format!("{:.2}", memcpy_row.reads_per_second / row.reads_per_second),
                format!("{:.1}", row.reads_per_second / http_row.reads_per_second),
                format_percent(row.gateway_cpu_percent),
            ]
        }));
    }
    let header = [
        "method",
        "range",
        "in flight",
        "reads/s",
        "p50 µs",
        "p99 µs",
        "time / memcpy",
        "rate / http",
        "gateway CPU %",
    ];
    table::print(&header, &table_rows);
    println!(
        "\nRandom ranges of an object of {object_size}. Gateway CPU when idle: {} %.\nTarget for \
         4KiB on an RDMA NIC: 5 µs. The shm rows measure shared memory, not a NIC.\nTargets for \
         one-sided reads over shm: for 4KiB, time / memcpy ≤ 4 and rate / http ≥ 50;\nfor large \
         ranges, time / memcpy ≤ 2.2; gateway CPU no higher than when idle.",
        format_percent(idle_cpu_percent)
    );
}

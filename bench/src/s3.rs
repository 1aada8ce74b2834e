//! `tenfour bench s3`: measures PUTs and then GETs against any S3 endpoint.
//!
//! The load generator is in [`super::load`].

use super::S3EndpointArguments;
use super::load::{LoadMeasurement, ObjectSet, Operation, RunLength, run as run_load};
use super::processes::{MeasuredProcesses, context_switch_count};
use crate::output::write_json;
use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_daemon::connect::read_local_cluster_section;
use tenfour_daemon::local::layout::metrics_sockets;
use tenfour_daemon::report::counters::{self, Counters, StageUsage};
use tenfour_daemon::table;
use tenfour_report::units::ByteSize;

/// Options of `tenfour bench s3`.
#[derive(clap::Args, Clone, Debug)]
pub struct S3Arguments {
    #[command(flatten)]
    endpoint: S3EndpointArguments,
    /// Object sizes.
    #[arg(
        long,
        value_name = "SIZES",
        value_delimiter = ',',
        default_value = "4KiB,1MiB,64MiB"
    )]
    sizes: Vec<ByteSize>,
    /// Concurrent requests.
    #[arg(
        long,
        value_name = "COUNTS",
        value_delimiter = ',',
        default_value = "1,16"
    )]
    concurrency: Vec<usize>,
    /// Duration of each PUT and each GET measurement, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    seconds: u64,
    /// Use a data set of this total size. Each object is stored once and read once; that first read
    /// is reported as "cold". A second, unmeasured read warms the caches. The objects are then read
    /// repeatedly for --seconds.
    #[arg(long, value_name = "SIZE")]
    set: Option<ByteSize>,
    /// With --set: read the data set this many times and report each pass, instead of reading it for
    /// --seconds.
    #[arg(long, value_name = "COUNT", requires = "set", value_parser = clap::value_parser!(u8).range(1..))]
    passes: Option<u8>,
    /// With --passes: store nothing, and read the data set that an earlier run with the same sizes stored.
    #[arg(long, requires = "passes")]
    read_only: bool,
    /// With --set: drop the files under this directory from the page cache before the first (cold)
    /// read.
    #[arg(long, value_name = "DIR", requires = "set")]
    evict: Option<PathBuf>,
    /// Process ids of the servers whose CPU time and memory are measured.
    #[arg(
        long,
        value_name = "PIDS",
        value_delimiter = ',',
        conflicts_with = "data"
    )]
    pids: Vec<u32>,
    /// Directory of a local cluster run by `tenfour up`. Its processes are measured instead of
    /// --pids, and reported by role.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// With --data: also show the CPU seconds per GiB for each stage of the gateways' data path.
    /// Also show how many requests the gateways send to storage nodes and metadata replicas.
    #[arg(long, requires = "data")]
    stages: bool,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

struct MeasurementResult {
    operation: Operation,
    object_size: ByteSize,
    concurrency: usize,
    measurement: LoadMeasurement,
    stage_usage: Vec<StageUsage>,
    /// Whether this measurement is the first read of each object. Only `--set` makes such a pass.
    is_cold: bool,
    /// The number of the pass over the data set, counted from 1.
    pass: Option<u8>,
    /// Increase of the gateways' counters.
    counter_increases: Counters,
    /// Number of context switches during the measurement, by role. This process has the role
    /// `client`.
    context_switches: BTreeMap<String, u64>,
}

pub async fn run(arguments: S3Arguments) -> Result<()> {
    if let Some(dir) = &arguments.data {
        read_local_cluster_section(dir)?
            .timeout_scale
            .set_for_process();
    }
    let processes = match &arguments.data {
        Some(dir) => MeasuredProcesses::from_cluster(dir)?,
        None => MeasuredProcesses::from_pids(&arguments.pids)?,
    };
    let client = arguments.endpoint.create_bucket_and_client().await?;
    let duration = Duration::from_secs(arguments.seconds.max(1));
    let mut results = Vec::new();
    for size in &arguments.sizes {
        for concurrency in &arguments.concurrency {
            let concurrency = (*concurrency).max(1);
            let objects = ObjectSet::new(format!("bench/{size}x{concurrency}"), *size);
            let (objects, planned_measurements) = match arguments.set {
                None => (
                    objects,
                    vec![
                        (Operation::Put, RunLength::Time(duration)),
                        (Operation::Get, RunLength::Time(duration)),
                    ],
                ),
                Some(data_set_size) if let Some(pass_count) = arguments.passes => {
                    let put =
                        (!arguments.read_only).then_some((Operation::Put, RunLength::OnePass));
                    let gets = (0..pass_count).map(|_| (Operation::Get, RunLength::OnePass));
                    (
                        objects.limited_to(data_set_size),
                        put.into_iter().chain(gets).collect(),
                    )
                }
                Some(data_set_size) => (
                    objects.limited_to(data_set_size),
                    vec![
                        (Operation::Put, RunLength::OnePass),
                        (Operation::Get, RunLength::OnePass),
                        (Operation::Get, RunLength::Time(duration)),
                    ],
                ),
            };
            let mut pass = 0;
            for (operation, run_length) in planned_measurements {
                let is_pass =
                    operation == Operation::Get && matches!(run_length, RunLength::OnePass);
                pass += u8::from(is_pass);
                let is_cold = is_pass && pass == 1;
                if let Some(dir) = arguments.evict.as_deref().filter(|_| is_cold) {
                    evict_from_page_cache(dir).with_context(|| {
                        format!(
                            "failed to evict {} from the page cache (--evict)",
                            dir.display()
                        )
                    })?;
                }
                let counters_before = read_counters(&arguments).await?;
                let mut context_switches_by_role = read_context_switches(&processes);
                let clients = vec![client.clone(); concurrency];
                let (mut measurement, clients) =
                    run_load(operation, &objects, clients, run_length, &processes).await?;
                for (role, switches_after) in read_context_switches(&processes) {
                    let switches = context_switches_by_role.entry(role).or_default();
                    *switches = switches_after.saturating_sub(*switches);
                }
                let counters_after = read_counters(&arguments).await?;
                let stage_usage = counters::stage_usage(&counters_before, &counters_after);
                let mut counter_increases = Counters::new();
                counters::add_counter_increases(
                    &mut counter_increases,
                    &counters_before,
                    &counters_after,
                );
                if is_cold && arguments.passes.is_none() {
                    let (warm_up_measurement, _) =
                        run_load(operation, &objects, clients, run_length, &processes).await?;
                    measurement.failure_count += warm_up_measurement.failure_count;
                    measurement.first_failure = measurement
                        .first_failure
                        .or(warm_up_measurement.first_failure);
                }
                eprintln!(
                    "{} {size} ×{concurrency}: {} requests in {:.1} s",
                    operation.name(),
                    measurement.successful_operation_count(),
                    measurement.elapsed_seconds
                );
                results.push(MeasurementResult {
                    operation,
                    object_size: *size,
                    concurrency,
                    measurement,
                    stage_usage,
                    is_cold,
                    pass: is_pass.then_some(pass),
                    counter_increases,
                    context_switches: context_switches_by_role,
                });
            }
        }
    }
    print_results(&results, &processes);
    if let Some(path) = &arguments.json {
        let rows: Vec<Value> = results.iter().map(to_json).collect();
        let json_report = json!({ "endpoint": arguments.endpoint.endpoint, "rows": rows, "peak_mib": processes.peak_rss_mib_by_role() });
        write_json(path, &json_report)?;
    }
    let failure_count: u64 = results
        .iter()
        .map(|result| result.measurement.failure_count)
        .sum();
    match results
        .iter()
        .find_map(|result| result.measurement.first_failure.as_deref())
    {
        Some(failure) => bail!("{failure_count} requests failed; first error: {failure}"),
        None => Ok(()),
    }
}

fn read_context_switches(processes: &MeasuredProcesses) -> BTreeMap<String, u64> {
    let mut switches = processes.context_switches_by_role();
    switches.insert(
        "client".to_owned(),
        context_switch_count(std::process::id()),
    );
    switches
}

/// Evicts all files under `dir` from the page cache. Unlike writing to /proc/sys/vm/drop_caches,
/// this needs no privileges.
fn evict_from_page_cache(dir: &Path) -> std::io::Result<()> {
    rustix::fs::syncfs(std::fs::File::open(dir)?)?;
    let mut pending_dirs = vec![dir.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        // Ignore errors, because the server may remove files during the scan.
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            match entry.file_type() {
                Ok(file_type) if file_type.is_dir() => pending_dirs.push(entry.path()),
                Ok(file_type) if file_type.is_file() => {
                    if let Ok(file) = std::fs::File::open(entry.path()) {
                        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
                    }
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Reads the gateways' counters if `--stages` is set.
async fn read_counters(arguments: &S3Arguments) -> Result<Counters> {
    match arguments.data.as_deref().filter(|_| arguments.stages) {
        Some(dir) => counters::read_totals(&metrics_sockets(dir)?)
            .await
            .with_context(|| {
                format!(
                    "failed to read the counters of any gateway in {}",
                    dir.display()
                )
            }),
        None => Ok(Counters::new()),
    }
}

impl MeasurementResult {
    fn label(&self) -> String {
        let name = self.operation.name();
        match self.pass {
            None => name.to_owned(),
            Some(1) => format!("{name} cold"),
            Some(pass) => format!("{name} pass {pass}"),
        }
    }
    /// Sums the increases of the gateway counters whose names end in one of `suffixes`.
    fn sum_counter_increases(&self, suffixes: &[&str]) -> u64 {
        let matching_counters = self
            .counter_increases
            .iter()
            .filter(|(name, _)| suffixes.iter().any(|suffix| name.ends_with(suffix)));
        matching_counters.map(|(_, count)| count).sum()
    }
    fn per_operation(&self, total: u64) -> f64 {
        total as f64 / self.measurement.successful_operation_count().max(1) as f64
    }
    fn node_requests_per_operation(&self) -> f64 {
        self.per_operation(self.sum_counter_increases(&["_fetched_shards", "_stored_shards"]))
    }
    fn metadata_requests_per_operation(&self) -> f64 {
        let request_count = self.sum_counter_increases(&["lookup_times", "commit_times"]);
        self.per_operation(
            request_count.saturating_sub(self.sum_counter_increases(&["shared_lookups"])),
        )
    }
    fn cache_hit_percent(&self) -> f64 {
        self.sum_counter_increases(&["cache_hit_bytes"]) as f64 * 100.0
            / self.transferred_bytes().max(1.0)
    }
    fn transferred_bytes(&self) -> f64 {
        self.measurement.successful_operation_count() as f64 * self.object_size.0 as f64
    }
    fn quantile_ms(&self, quantile: f64) -> f64 {
        self.measurement.quantile_us(quantile) / 1e3
    }
}

fn print_results(results: &[MeasurementResult], processes: &MeasuredProcesses) {
    let has_processes = !processes.is_empty();
    let mut header = vec![
        "operation",
        "size",
        "in flight",
        "ops/s",
        "MB/s",
        "p50 ms",
        "p99 ms",
        "p99.9 ms",
        "failed",
    ];
    if has_processes {
        header.extend([
            "CPU s/GiB",
            "CPU ms/op",
            "by role (ms/op)",
            "context switches/op",
        ]);
    }
    let format_row = |result: &MeasurementResult| {
        let LoadMeasurement {
            elapsed_seconds,
            failure_count,
            server_cpu_by_role: cpu_seconds_by_role,
            ..
        } = &result.measurement;
        let operation_count = result.measurement.successful_operation_count().max(1) as f64;
        let mut row = vec![
            result.label(),
            result.object_size.to_string(),
            result.concurrency.to_string(),
            format!("{:.0}", result.measurement.operations_per_second()),
            format!("{:.1}", result.transferred_bytes() / 1e6 / elapsed_seconds),
            format!("{:.2}", result.quantile_ms(0.5)),
            format!("{:.2}", result.quantile_ms(0.99)),
            format!("{:.2}", result.quantile_ms(0.999)),
            failure_count.to_string(),
        ];
        if has_processes {
            let role_cells = cpu_seconds_by_role
                .iter()
                .map(|(role, seconds)| format!("{role} {:.2}", seconds * 1e3 / operation_count));
            row.push(format!(
                "{:.2}",
                result.measurement.total_server_cpu_seconds()
                    / (result.transferred_bytes().max(1.0) / f64::from(1 << 30))
            ));
            row.push(format!(
                "{:.3}",
                result.measurement.total_server_cpu_seconds() * 1e3 / operation_count
            ));
            row.push(role_cells.collect::<Vec<_>>().join(", "));
            let switch_cells = result
                .context_switches
                .iter()
                .map(|(role, switches)| format!("{role} {:.1}", result.per_operation(*switches)));
            row.push(switch_cells.collect::<Vec<_>>().join(", "));
        }
        row
    };
    table::print(&header, &results.iter().map(format_row).collect::<Vec<_>>());
    print_stages(results);
    if has_processes {
        let peak_mib_by_role = processes.peak_rss_mib_by_role();
        println!(
            "\n  peak memory per process, MiB: {}",
            peak_mib_by_role
                .iter()
                .map(|(role, peak)| format!("{role} {peak}"))
                .collect::<Vec<_>>()
                .join(", ")
        );
    }
}

/// Prints the CPU and wall-clock time of each stage of the gateways' data path, with one row for
/// each PUT or GET measurement.
fn print_stages(results: &[MeasurementResult]) {
    let mut distinct_stage_names: Vec<&str> = Vec::new();
    for stage in results.iter().flat_map(|result| &result.stage_usage) {
        if !distinct_stage_names.contains(&stage.name) {
            distinct_stage_names.push(stage.name);
        }
    }
    if distinct_stage_names.is_empty() {
        return;
    }
    println!("\n  gateway cost by stage: CPU s/GiB (mean latency in ms):");
    let format_row = |result: &MeasurementResult| {
        let transferred_gib = result.transferred_bytes().max(1.0) / f64::from(1 << 30);
        let format_cell = |name: &&str| {
            let stage = result.stage_usage.iter().find(|stage| stage.name == *name);
            stage.map_or("-".to_owned(), |stage| {
                let mean_wall_ms = stage.wall_seconds * 1e3 / stage.run_count as f64;
                format!(
                    "{:.3} ({mean_wall_ms:.2})",
                    stage.busy_seconds / transferred_gib
                )
            })
        };
        let mut row = vec![
            result.label(),
            result.object_size.to_string(),
            result.concurrency.to_string(),
        ];
        row.extend(distinct_stage_names.iter().map(format_cell));
        row.extend([
            format!("{:.1}", result.node_requests_per_operation()),
            format!("{:.2}", result.metadata_requests_per_operation()),
            format!("{:.0}", result.cache_hit_percent()),
        ]);
        row
    };
    let header: Vec<&str> = ["operation", "size", "in flight"]
        .into_iter()
        .chain(distinct_stage_names.iter().copied())
        .chain(["to nodes", "to metadata", "cached %"])
        .collect();
    table::print(&header, &results.iter().map(format_row).collect::<Vec<_>>());
    println!(
        "\n  'to nodes', 'to metadata': gateway requests per operation. cached: bytes served from the gateway's cache, without reading from a node; use \
         `tenfour up --cache 0` to measure the nodes."
    );
}

fn to_json(result: &MeasurementResult) -> Value {
    let LoadMeasurement {
        elapsed_seconds,
        failure_count,
        server_cpu_by_role: cpu_seconds_by_role,
        ..
    } = &result.measurement;
    let operation_count = result.measurement.successful_operation_count();
    json!({
        "operation": result.operation.name(),
        "object_bytes": result.object_size.0,
        "concurrency": result.concurrency,
        "seconds": elapsed_seconds,
        "operations": operation_count,
        "failures": failure_count,
        "operations_per_second": result.measurement.operations_per_second(),
        "mb_per_s": result.transferred_bytes() / 1e6 / elapsed_seconds,
        "p50_ms": result.quantile_ms(0.5),
        "p99_ms": result.quantile_ms(0.99),
        "p999_ms": result.quantile_ms(0.999),
        "cpu_seconds_per_gib": result.measurement.total_server_cpu_seconds() / (result.transferred_bytes().max(1.0) / f64::from(1 << 30)),
        "cpu_ms_per_operation": result.measurement.total_server_cpu_seconds() * 1e3 / operation_count.max(1) as f64,
        "cpu_seconds_by_role": cpu_seconds_by_role,
        "client_cpu_seconds": result.measurement.client_cpu_seconds,
        "context_switches_by_role": result.context_switches,
        "cold": result.is_cold,
    "pass": result.pass,
        "node_requests_per_operation": result.node_requests_per_operation(),
        "metadata_requests_per_operation": result.metadata_requests_per_operation(),
        "cached_percent": result.cache_hit_percent(),
        "cache_hits": result.sum_counter_increases(&["cache_hits"]),
        "stages": result.stage_usage.iter().map(|stage| json!({
            "name": stage.name, "times": stage.run_count, "cpu_seconds": stage.busy_seconds, "seconds": stage.wall_seconds,
        })).collect::<Vec<_>>(),
    })
}

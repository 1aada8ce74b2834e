//! `tenfour bench rdma`: compares GETs and PUTs over HTTP with those over tenfour's native protocol
//! (S3 over RDMA). The native protocol is measured on every transport that the gateway serves.
//!
//! All transports store and read the same objects, so each transport also reads objects that the
//! others stored. The transports take turns in short time slices, so that background load affects
//! them equally. A round gives each transport one slice. Compare transports only within one run,
//! because the background load differs between runs.
//!
//! Every transport does the same work. An object's data is in memory before a PUT is timed, and a
//! GET ends when the data is in memory and fully verified. Servers and clients are event-driven;
//! nothing busy-polls.

mod batches;
mod open;
mod report;

use super::gateway::{BenchGateway, GatewayArguments};
use super::load::{self, LoadMeasurement, ObjectSet, Operation, RunLength};
use super::processes::{GATEWAY_ROLE, MeasuredProcesses};
use super::transport::{HTTP_TRANSPORT_NAME, Transport};
use crate::floors::RequestFloors;
use crate::output::write_json;
use anyhow::{Context, Result, bail};
use std::path::PathBuf;
use std::time::Duration;
use tenfour_daemon::report::counters::{self, Counters};
use tenfour_rdma::Provider;
use tenfour_report::units::ByteSize;
use tenfour_types::WireEncryption;

/// How long each transport runs untimed before a measurement.
const WARM_UP_DURATION: Duration = Duration::from_millis(200);
/// Minimum duration of a time slice. Shorter slices would be inaccurate, because CPU time is
/// counted in ticks of 10 ms.
const SLICE_DURATION_MIN: Duration = Duration::from_millis(500);

/// Options of `tenfour bench rdma`.
#[derive(clap::Args, Clone, Debug)]
pub struct RdmaArguments {
    #[command(flatten)]
    gateway: GatewayArguments,
    /// Object sizes, at most 64MiB.
    #[arg(
        long,
        value_name = "SIZES",
        value_delimiter = ',',
        default_value = "4KiB,1MiB"
    )]
    sizes: Vec<ByteSize>,
    /// Concurrent requests. HTTP uses one connection for each concurrent request. RDMA sends all
    /// requests over one connection.
    #[arg(
        long,
        value_name = "COUNTS",
        value_delimiter = ',',
        default_value = "1,16"
    )]
    concurrency: Vec<usize>,
    /// Duration of each PUT or GET measurement on each transport, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 6)]
    seconds: u64,
    /// Number of time slices that --seconds is split into. The transports take turns, one slice at
    /// a time. A slice must last at least half a second.
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Measure only GETs, on a data set of this total size. The data set is first stored, and then
    /// read twice to fill the gateway's cache.
    #[arg(long, value_name = "SIZE")]
    set: Option<ByteSize>,
    /// Measure random range reads of one object of this size, such as 256MiB. --sizes then sets the
    /// range lengths. The object is opened with the SDK and read in two ways: with requests to the
    /// gateway, and with one-sided RDMA reads of the gateway's memory. Both are compared with HTTP
    /// and memcpy.
    #[arg(long, value_name = "SIZE", conflicts_with = "set")]
    open: Option<ByteSize>,
    /// Number of objects per batch request; 0 disables the batch measurements. Only objects of up
    /// to 256KiB are batched. The results are compared with single-object requests at the highest
    /// --concurrency.
    #[arg(long, value_name = "COUNT", default_value_t = 256, value_parser = clap::value_parser!(u16).range(..=1024))]
    batch: u16,
    /// The ETag that native PUTs ask for. `md5` leaves the choice to the gateway, as HTTP does.
    #[arg(long, value_name = "KIND", default_value = "md5", value_parser = ["md5", "fast"], ignore_case = true)]
    etag: String,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

impl RdmaArguments {
    fn max_concurrency(&self) -> usize {
        self.concurrency.iter().copied().fold(1, usize::max)
    }
}

/// The result of one workload on one transport. A workload is a combination of operation, object
/// size and concurrency.
struct ResultRow {
    transport_name: String,
    operation: Operation,
    object_size: ByteSize,
    concurrency: usize,
    measurement: LoadMeasurement,
    /// Increase of the gateways' counters during the measurement.
    counter_increases: Counters,
}

pub async fn run(arguments: RdmaArguments) -> Result<()> {
    let max_size = ByteSize::from_mib(64);
    if let Some(size) = arguments.sizes.iter().find(|size| **size > max_size) {
        bail!("invalid --sizes {size}: must be at most {max_size}");
    }
    let slice_duration = Duration::from_secs(arguments.seconds) / arguments.rounds;
    if slice_duration < SLICE_DURATION_MIN {
        bail!(
            "--seconds {} with --rounds {} leaves only {} ms per round, too short to measure CPU \
             time in 10 ms ticks; raise --seconds or lower --rounds, so that each round lasts at \
             least {} ms",
            arguments.seconds,
            arguments.rounds,
            slice_duration.as_millis(),
            SLICE_DURATION_MIN.as_millis()
        );
    }
    let gateway = BenchGateway::select(&arguments.gateway)?;
    gateway.require_rdma()?;
    if let Some(object_size) = arguments.open {
        let range_read_config = open::RangeReadConfig {
            object_size,
            range_sizes: &arguments.sizes,
            concurrency: arguments.max_concurrency(),
            seconds: arguments.seconds,
            round_count: arguments.rounds,
            json_path: arguments.json.as_deref(),
        };
        return open::run(&range_read_config, &gateway).await;
    }
    let transports = connect_transports(&arguments, &gateway).await?;
    let bench = BenchContext {
        arguments: &arguments,
        gateway: &gateway,
        transports: &transports,
    };
    let mut rows = Vec::new();
    let mut batch_rows = Vec::new();
    for size in &arguments.sizes {
        for concurrency in &arguments.concurrency {
            let concurrency = (*concurrency).max(1);
            let objects = ObjectSet::new(format!("bench/rdma/{size}x{concurrency}"), *size);
            let (objects, operations) = match arguments.set {
                None => (objects, &[Operation::Put, Operation::Get][..]),
                Some(data_set_size) => {
                    let objects = objects.limited_to(data_set_size);
                    bench.prepare_data_set(&objects, concurrency).await?;
                    (objects, &[Operation::Get][..])
                }
            };
            for &operation in operations {
                rows.extend(
                    bench
                        .measure_each_transport(operation, *size, concurrency, &objects)
                        .await?,
                );
                eprintln!("{} {size} ×{concurrency}: done", operation.name());
            }
            if arguments
                .concurrency
                .iter()
                .all(|other| *other <= concurrency)
            {
                batch_rows
                    .extend(batches::measure_batches(&bench, operations, *size, &objects).await?);
            }
        }
    }
    report::print_tables(&rows, &gateway.server_processes);
    // The floors are those of this machine, so they apply only to a local cluster.
    let floors = arguments.gateway.data.as_deref().and_then(|dir| {
        RequestFloors::measure(dir)
            .inspect_err(|error| {
                eprintln!("failed to measure the floors in {}: {error}", dir.display());
            })
            .ok()
    });
    floors.inspect(|floors| report::print_ratios_to_floors(&rows, *floors));
    let comparisons = batches::compare_with_single_requests(&batch_rows, &rows, arguments.batch);
    batches::print_comparisons(&comparisons);
    if let Some(path) = &arguments.json {
        let mut json_report = report::to_json(&rows, floors);
        json_report["floors"] = serde_json::to_value(floors)?;
        json_report["batches"] = serde_json::to_value(&comparisons)?;
        write_json(path, &json_report)?;
    }
    rows.extend(batch_rows);
    let failure_count: u64 = rows.iter().map(|row| row.measurement.failure_count).sum();
    match rows.iter().find_map(|row| {
        Some((
            &row.transport_name,
            row.measurement.first_failure.as_deref()?,
        ))
    }) {
        Some((transport_name, failure)) => {
            bail!("{failure_count} requests failed; first error (over {transport_name}): {failure}")
        }
        None => Ok(()),
    }
}

/// Connects over HTTP and to each RDMA endpoint. Fails if a transport named by `--fabric` is
/// unreachable. Without that option, skips unreachable endpoints, and fails only if no RDMA
/// endpoint is left.
async fn connect_transports(
    arguments: &RdmaArguments,
    gateway: &BenchGateway,
) -> Result<Vec<Transport>> {
    let mut transports = vec![Transport::http(gateway.create_bucket_and_client().await?)];
    let max_concurrency = arguments.max_concurrency();
    let max_size = arguments.sizes.iter().max().copied().unwrap_or_default();
    let buffer_bytes_per_worker = max_size
        .as_usize()
        .max(batches::batch_buffer_bytes(arguments).div_ceil(max_concurrency));
    for endpoint in &gateway.rdma_endpoints {
        let transport_count_before_endpoint = transports.len();
        // Over TCP, try both plaintext and encrypted connections. It is enough if one succeeds,
        // because older gateways cannot encrypt, and some gateways reject plaintext.
        let encryption_modes = match endpoint.provider() {
            Provider::Tcp => &[WireEncryption::Never, WireEncryption::Always][..],
            Provider::Shm | Provider::Verbs => &[WireEncryption::Auto],
        };
        for (remaining_mode_count, encryption) in
            (0..encryption_modes.len()).rev().zip(encryption_modes)
        {
            match Transport::connect_native(
                gateway,
                endpoint,
                (max_concurrency, buffer_bytes_per_worker),
                *encryption,
            )
            .await
            {
                Ok(transport) if arguments.etag.eq_ignore_ascii_case("fast") => {
                    transports.push(transport.with_fast_etags());
                }
                Ok(transport) => transports.push(transport),
                Err(error)
                    if arguments.gateway.fabric.is_empty()
                        || remaining_mode_count > 0
                        || transports.len() > transport_count_before_endpoint =>
                {
                    eprintln!("skipping {endpoint} with encryption {encryption}: {error:#}");
                }
                Err(error) => return Err(error.context(format!("failed to connect to {endpoint}"))),
            }
        }
    }
    match transports.len() {
        1 => bail!("the gateway cannot be reached over RDMA"),
        _ => Ok(transports),
    }
}

struct BenchContext<'a> {
    arguments: &'a RdmaArguments,
    gateway: &'a BenchGateway,
    transports: &'a [Transport],
}

impl BenchContext<'_> {
    /// Stores the objects over HTTP, and loads them into the gateway's cache. Each object is read
    /// twice, because the cache may admit data only on its second read.
    async fn prepare_data_set(&self, objects: &ObjectSet, concurrency: usize) -> Result<()> {
        let transport = self
            .transports
            .first()
            .context("no transport is connected")?;
        for operation in [Operation::Put, Operation::Get, Operation::Get] {
            let workers = transport.create_workers(concurrency);
            let processes = MeasuredProcesses::default();
            let (measurement, _) =
                load::run(operation, objects, workers, RunLength::OnePass, &processes).await?;
            if let Some(failure) = measurement.first_failure {
                bail!("failed to prepare the data set: {failure}");
            }
        }
        Ok(())
    }

    async fn measure_each_transport(
        &self,
        operation: Operation,
        object_size: ByteSize,
        concurrency: usize,
        objects: &ObjectSet,
    ) -> Result<Vec<ResultRow>> {
        let round_count = self.arguments.rounds;
        let slice_duration = Duration::from_secs(self.arguments.seconds) / round_count;
        let mut rows = Vec::new();
        let mut workers_by_transport = Vec::new();
        for transport in self.transports {
            let (_, warmed_up_workers) = load::run(
                operation,
                objects,
                transport.create_workers(concurrency),
                RunLength::Time(WARM_UP_DURATION),
                &MeasuredProcesses::default(),
            )
            .await?;
            workers_by_transport.push(warmed_up_workers);
            let transport_name = transport.name.clone();
            let measurement = LoadMeasurement::empty()?;
            let counter_increases = Counters::new();
            rows.push(ResultRow {
                transport_name,
                operation,
                object_size,
                concurrency,
                measurement,
                counter_increases,
            });
        }
        for round_index in 0..round_count as usize {
            for transport_index in round_order(round_index, self.transports.len()) {
                let (Some(row), Some(transport_workers)) = (
                    rows.get_mut(transport_index),
                    workers_by_transport.get_mut(transport_index),
                ) else {
                    continue;
                };
                let initial_counters = self.gateway.read_counter_totals().await?;
                let slice_workers = std::mem::take(transport_workers);
                let (measurement, idle_workers) = load::run(
                    operation,
                    objects,
                    slice_workers,
                    RunLength::Time(slice_duration),
                    &self.gateway.server_processes,
                )
                .await?;
                *transport_workers = idle_workers;
                row.measurement.merge(measurement)?;
                counters::add_counter_increases(
                    &mut row.counter_increases,
                    &initial_counters,
                    &self.gateway.read_counter_totals().await?,
                );
            }
        }
        Ok(rows)
    }
}

/// Returns the transports' indexes in the order in which they run in a round. The order rotates
/// every two rounds, and is reversed in odd rounds. Thus no transport always runs first, or always
/// follows the same one.
fn round_order(round_index: usize, transport_count: usize) -> Vec<usize> {
    let order = (0..transport_count).map(|position| (round_index / 2 + position) % transport_count);
    if round_index.is_multiple_of(2) {
        order.collect()
    } else {
        order.rev().collect()
    }
}

impl ResultRow {
    fn is_http(&self) -> bool {
        self.transport_name == HTTP_TRANSPORT_NAME
    }

    /// Whether `other` measures the same workload, possibly over another transport.
    fn is_same_workload(&self, other: &Self) -> bool {
        (self.operation, self.object_size, self.concurrency)
            == (other.operation, other.object_size, other.concurrency)
    }

    /// Converts a total in seconds to microseconds per operation.
    fn us_per_op(&self, total_seconds: f64) -> f64 {
        total_seconds * 1e6 / self.measurement.successful_operation_count().max(1) as f64
    }

    /// CPU microseconds per operation, summed over the servers with this role.
    fn role_cpu_us(&self, role: &str) -> f64 {
        self.us_per_op(
            self.measurement
                .server_cpu_by_role
                .get(role)
                .copied()
                .unwrap_or(0.0),
        )
    }

    /// Returns the servers' CPU time as a multiple of the floor.
    fn ratio_to_floor(&self, floors: RequestFloors) -> f64 {
        let floor_us_per_mib = if self.operation == Operation::Put {
            floors.put_us_per_mib
        } else {
            floors.get_us_per_mib
        };
        self.us_per_op(self.measurement.total_server_cpu_seconds())
            / (floor_us_per_mib * self.object_size.0 as f64 / f64::from(1 << 20))
    }

    fn client_cpu_us(&self) -> f64 {
        self.us_per_op(self.measurement.client_cpu_seconds)
    }

    /// Percentage of the bytes that were served from the gateways' cache. `None` for PUTs, or if
    /// the gateways' counters are unavailable.
    fn cache_hit_percent(&self) -> Option<f64> {
        let hit_bytes = *self
            .counter_increases
            .get("cache_hit_bytes")
            .filter(|_| self.operation == Operation::Get)?;
        Some(
            hit_bytes as f64 * 100.0
                / (self.measurement.successful_operation_count() * self.object_size.0).max(1)
                    as f64,
        )
    }

    /// Gateway CPU microseconds per operation. `None` unless the gateways are measured separately
    /// from the other servers.
    fn gateway_cpu_us(&self) -> Option<f64> {
        self.measurement
            .server_cpu_by_role
            .contains_key(GATEWAY_ROLE)
            .then(|| self.role_cpu_us(GATEWAY_ROLE))
    }

    fn client_and_gateway_cpu_us(&self) -> Option<f64> {
        Some(self.client_cpu_us() + self.gateway_cpu_us()?)
    }

    fn total_cpu_us(&self) -> f64 {
        self.client_cpu_us() + self.us_per_op(self.measurement.total_server_cpu_seconds())
    }
}

#[cfg(test)]
mod tests {
    use super::round_order;

    #[test]
    fn round_order_favours_no_transport() {
        for transport_count in 1..5 {
            let orders: Vec<_> = (0..2 * transport_count)
                .map(|round_index| round_order(round_index, transport_count))
                .collect();
            for transport_index in 0..transport_count {
                assert_eq!(
                    orders
                        .iter()
                        .filter(|round| round[0] == transport_index)
                        .count(),
                    2,
                    "{orders:?}"
                );
                for other_transport_index in
                    (0..transport_count).filter(|other| *other != transport_index)
                {
                    let count_adjacent = |first: usize, second: usize| {
                        orders
                            .iter()
                            .flat_map(|order| order.windows(2))
                            .filter(|pair| **pair == [first, second])
                            .count()
                    };
                    assert_eq!(
                        count_adjacent(transport_index, other_transport_index),
                        count_adjacent(other_transport_index, transport_index),
                        "{transport_index} and {other_transport_index}: {orders:?}"
                    );
                }
            }
        }
    }
}

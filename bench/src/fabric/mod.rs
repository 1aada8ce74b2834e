//! `tenfour bench fabric`: measures the RDMA transport layer (the fabric) in isolation, between two
//! processes on this machine. The second process ([`peer`]) runs this same binary.
//!
//! Each kind of operation is measured at each size, over each transport. A transport is called a
//! `Provider`, as in libfabric. Latency is measured with one operation in flight, and throughput
//! with many. The `tcp` transport is measured three times: in plaintext, with TLS, and with the
//! custom encryption of older releases (`Encryption::Legacy`).
//!
//! Every transport is measured in event-driven mode, as the servers use it. Transports that support
//! busy-polling are also measured in that mode, with each process pinned to its own core.
//!
//! All latencies are timed by this process. If the peer echoes an operation (a ping-pong), the
//! reported latency is half the round trip.

mod cores;
mod measure;
mod peer;
mod step;

pub use peer::{PeerArguments, run as run_peer};

use crate::output::write_json;
use anyhow::{Context, Result, bail};
use measure::Measurement;
use serde_json::json;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tenfour_daemon::hosts::parse_or_resolve_ip;
use tenfour_daemon::table;
use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Endpoint, Provider};
use tenfour_report::units::ByteSize;
use tenfour_types::WireEncryption;

/// Size of each process's registered memory pool, which holds all buffers of the benchmark.
const POOL_BYTES: usize = 64 << 20;
/// Maximum size of one operation. It is also the size of each buffer that the other process may
/// access.
const OPERATION_BYTES_MAX: u64 = 1 << 20;

/// Options of `tenfour bench fabric`.
#[derive(clap::Args, Clone, Debug)]
pub struct FabricBenchArguments {
    /// Transports to measure [default: all that this machine supports].
    #[arg(long, value_name = "FABRICS", value_delimiter = ',')]
    fabric: Vec<Provider>,
    /// Operation sizes, at most 1MiB.
    #[arg(
        long,
        value_name = "SIZES",
        value_delimiter = ',',
        default_value = "64B,4KiB,64KiB,1MiB"
    )]
    sizes: Vec<ByteSize>,
    /// Duration of each measurement, in milliseconds.
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 400)]
    milliseconds: u64,
    /// Local address for tcp and verbs. For verbs it must belong to an RDMA device.
    #[arg(long, value_name = "ADDRESS", default_value_t = IpAddr::from(Ipv4Addr::LOCALHOST), value_parser = parse_or_resolve_ip)]
    address: IpAddr,
    /// Busy-poll for this many microseconds before sleeping; 0 skips the busy-polling runs.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 100)]
    spin: u64,
    /// Number of operations in flight when measuring throughput.
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=64))]
    depth: u16,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// How a process waits for completions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PollMode {
    /// Sleeps until woken.
    Event,
    /// Busy-polls for this long before sleeping.
    Busy(Duration),
}

impl PollMode {
    fn name(self) -> &'static str {
        match self {
            Self::Event => "event",
            Self::Busy(_) => "busy",
        }
    }

    fn spin_duration(self) -> Duration {
        match self {
            Self::Event => Duration::ZERO,
            Self::Busy(spin_duration) => spin_duration,
        }
    }
}

/// How a connection is encrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Encryption {
    None,
    Tls,
    /// The custom encrypted record format that older releases, such as commit be64bb09, use instead
    /// of TLS.
    Legacy,
}

/// Parameters for measuring one transport with one encryption setting and one polling mode.
#[derive(Clone, Debug)]
struct RunConfig {
    provider: Provider,
    encryption: Encryption,
    poll_mode: PollMode,
    sizes: Vec<ByteSize>,
    measurement_duration: Duration,
    listen_ip: IpAddr,
    queue_depth: usize,
}

pub async fn run(arguments: FabricBenchArguments) -> Result<()> {
    let providers = select_providers(&arguments)?;
    if let Some(size) = arguments
        .sizes
        .iter()
        .find(|size| !(1..=OPERATION_BYTES_MAX).contains(&size.0))
    {
        bail!(
            "invalid --sizes {size}: must be between 1 byte and {}",
            ByteSize(OPERATION_BYTES_MAX)
        );
    }
    let mut all_measurements = Vec::new();
    for provider in providers {
        for (encryption, poll_mode) in variants_to_measure(provider, arguments.spin) {
            let config = RunConfig {
                provider,
                encryption,
                poll_mode,
                sizes: arguments.sizes.clone(),
                measurement_duration: Duration::from_millis(arguments.milliseconds.max(1)),
                listen_ip: arguments.address,
                queue_depth: usize::from(arguments.depth),
            };
            // Run in a spawned task, because the runtime wakes a task faster than it wakes the
            // future passed to `block_on`.
            let measure_result = tokio::spawn(measure::measure_all(config)).await?;
            let transport_name = transport_label(provider, encryption);
            all_measurements.extend(measure_result.with_context(|| {
                format!(
                    "the benchmark failed for {transport_name} in {} mode",
                    poll_mode.name()
                )
            })?);
            eprintln!("{transport_name}, {}: done", poll_mode.name());
        }
    }
    print_results(&all_measurements);
    if let Some(path) = &arguments.json {
        let json_rows: Vec<_> = all_measurements.iter().map(measurement_to_json).collect();
        write_json(path, &json!({ "rows": json_rows }))?;
    }
    Ok(())
}

/// Returns the providers that `--fabric` lists, and fails if one is unavailable. Without that
/// option, returns all available providers.
fn select_providers(arguments: &FabricBenchArguments) -> Result<Vec<Provider>> {
    if !arguments.fabric.is_empty() {
        for provider in &arguments.fabric {
            provider
                .check_available()
                .with_context(|| format!("cannot use --fabric {provider}"))?;
        }
        return Ok(arguments.fabric.clone());
    }
    let mut available_providers = vec![Provider::Shm, Provider::Tcp];
    match Provider::Verbs.check_available() {
        // An RDMA device can listen only on its own addresses, so the default loopback address does
        // not work.
        Ok(()) if arguments.address.is_loopback() => {
            eprintln!(
                "skipping verbs: to measure RDMA, pass the IP address of an RDMA device with \
                 --address"
            );
        }
        Ok(()) => available_providers.insert(0, Provider::Verbs),
        Err(reason) => eprintln!("skipping verbs: {reason}"),
    }
    Ok(available_providers)
}

/// Returns the transport's label in the results table.
fn transport_label(provider: Provider, encryption: Encryption) -> String {
    match encryption {
        Encryption::None => provider.to_string(),
        Encryption::Tls => format!("{provider}, encrypted"),
        Encryption::Legacy => format!("{provider}, legacy records"),
    }
}

/// Returns the combinations of encryption and polling mode to measure for `provider`.
fn variants_to_measure(provider: Provider, spin_us: u64) -> Vec<(Encryption, PollMode)> {
    let encryptions: &[Encryption] = match provider {
        Provider::Tcp => &[Encryption::None, Encryption::Tls, Encryption::Legacy],
        Provider::Shm | Provider::Verbs => &[Encryption::None],
    };
    let modes = poll_modes_to_measure(provider, spin_us);
    encryptions
        .iter()
        .flat_map(|encryption| modes.iter().map(|mode| (*encryption, *mode)))
        .collect()
}

/// Returns the polling modes to measure. Busy-polling is skipped for TCP, which always blocks in
/// the kernel. It is also skipped on a single-core machine, because each busy-polling process needs
/// its own core.
fn poll_modes_to_measure(provider: Provider, spin_us: u64) -> Vec<PollMode> {
    let core_count = std::thread::available_parallelism().map_or(1, usize::from);
    let busy_mode = PollMode::Busy(Duration::from_micros(spin_us));
    match provider {
        Provider::Tcp => vec![PollMode::Event],
        Provider::Shm | Provider::Verbs if spin_us == 0 || core_count < 2 => vec![PollMode::Event],
        Provider::Shm | Provider::Verbs => vec![PollMode::Event, busy_mode],
    }
}

fn open_domain(
    provider: Provider,
    spin_duration: Duration,
    key: ClusterKey,
    encryption: WireEncryption,
) -> Result<Domain> {
    let mut config = DomainConfig::new(provider, "bench", key, POOL_BYTES);
    (config.tunables.spin, config.encryption) = (spin_duration, encryption);
    Ok(Domain::open(config)?)
}

fn listen_endpoint(config: &RunConfig, socket_dir: &std::path::Path) -> Endpoint {
    let address = SocketAddr::new(config.listen_ip, 0);
    match config.provider {
        Provider::Shm => Endpoint::Shm(socket_dir.join("bench.sock")),
        Provider::Tcp => Endpoint::Tcp(address),
        Provider::Verbs => Endpoint::Verbs(address),
    }
}

fn print_results(measurements: &[Measurement]) {
    let format_row = |measurement: &Measurement| {
        vec![
            transport_label(measurement.provider, measurement.encryption),
            measurement.poll_mode.name().to_owned(),
            measurement.operation_kind.name().to_owned(),
            measurement.size.to_string(),
            format!("{:.2}", measurement.quantile_us(0.5)),
            format!("{:.2}", measurement.quantile_us(0.99)),
            format!("{:.2}", measurement.quantile_us(0.999)),
            format!("{:.2}", measurement.cpu_us_per_operation()),
            measurement
                .operations_per_second
                .map_or("-".to_owned(), |rate| {
                    format!("{:.0}", rate * measurement.size.0 as f64 / 1e6)
                }),
            measurement
                .operations_per_second
                .map_or("-".to_owned(), |rate| format!("{rate:.0}")),
        ]
    };
    let header = [
        "fabric",
        "mode",
        "operation",
        "size",
        "p50 µs",
        "p99 µs",
        "p99.9 µs",
        "CPU µs",
        "MB/s",
        "ops/s",
    ];
    table::print(
        &header,
        &measurements.iter().map(format_row).collect::<Vec<_>>(),
    );
    println!(
        "\n  Latency of WRITE and READ: from posting the operation to its completion.\n  Latency \
         of WRITE+imm and SEND: half of the round trip.\n  Latency of grant: one full cycle, in \
         which the peer grants access to a buffer, this process\n    fills it with WRITE+imm, and \
         the peer revokes the access and acknowledges.\n  CPU: time that both ends together use \
         per operation, at queue depth 1.\n  MB/s and ops/s: measured at the queue depth set by \
         --depth."
    );
}

fn measurement_to_json(measurement: &Measurement) -> serde_json::Value {
    json!({
        "fabric": measurement.provider.to_string(),
        "encrypted": measurement.encryption != Encryption::None,
        "legacy_records": measurement.encryption == Encryption::Legacy,
        "mode": measurement.poll_mode.name(),
        "operation": measurement.operation_kind.name(),
        "bytes": measurement.size.0,
        "samples": measurement.latency_ns.len(),
        "p50_us": measurement.quantile_us(0.5),
        "p99_us": measurement.quantile_us(0.99),
        "p999_us": measurement.quantile_us(0.999),
        "cpu_us_per_operation": measurement.cpu_us_per_operation(),
        "operations_per_second": measurement.operations_per_second,
        "mb_per_s": measurement.operations_per_second.map(|rate| rate * measurement.size.0 as f64 / 1e6),
    })
}

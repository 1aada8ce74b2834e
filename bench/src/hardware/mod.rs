//! `tenfour bench hardware`: exercises the paths that need an RDMA card or a GPU. Each check
//! compares bytes, and then measures its path beside a floor. No cluster is involved: both ends of
//! every transfer are in this process, on one port.

mod card;
mod gpu;
mod report;

use anyhow::{Context, Result, anyhow, bail};
use clap::ValueEnum;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tenfour_rdma::{Provider, RdmaPort, list_ports};
use tenfour_types::{Scaled, TimeScale};

/// A check fails if it takes this much longer than its measurements.
const CHECK_TIMEOUT: Duration = Duration::from_mins(1);
const MEASUREMENTS_PER_CHECK_MAX: u32 = 8;
/// Size of each transfer and of each shard.
const BLOCK_BYTES: usize = 1 << 20;

/// Options of `tenfour bench hardware`.
#[derive(clap::Args, Clone, Debug)]
pub struct HardwareArguments {
    /// An IP address of the RDMA port to test [default: that of the first active port]. On
    /// InfiniBand, give the address of its IPoIB interface.
    #[arg(long, value_name = "ADDRESS")]
    address: Option<IpAddr>,
    /// Run only these checks. They then fail if their hardware is missing.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',', ignore_case = true)]
    only: Vec<Check>,
    /// Duration of each measurement, in milliseconds.
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    milliseconds: u64,
    /// Multiply all timeouts by this factor, for an emulated machine.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    timeout_scale: f64,
    /// Where to write the report, as Markdown. It has no addresses, host names or keys.
    #[arg(long, value_name = "FILE", default_value = "tenfour-hardware.md")]
    report: PathBuf,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Check {
    /// WRITE, READ and SEND, from the pool and from a program's own memory.
    Verbs,
    /// Granting and revoking access to memory.
    Windows,
    /// The dynamically connected transport, which cuObject's clients use.
    Dc,
    /// Transfers between the card and GPU memory.
    Gpudirect,
    /// Erasure coding on the GPU.
    CudaEncoder,
}

impl Check {
    fn name(self) -> String {
        self.to_possible_value()
            .map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// The machine lacks what a check needs.
#[derive(Debug)]
struct MissingHardware(String);

impl std::fmt::Display for MissingHardware {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for MissingHardware {}

/// The mean time of an operation, and that of the operation that bounds it.
struct Measurement {
    operation: &'static str,
    /// The bytes that each operation moves, or `None` if latency is what matters.
    bytes: Option<usize>,
    time: Duration,
    floor_name: &'static str,
    floor_time: Option<Duration>,
}

/// What the checks share.
struct Setup {
    duration: Duration,
    address: Option<IpAddr>,
    port: Option<RdmaPort>,
}

impl Setup {
    fn new(arguments: &HardwareArguments) -> Self {
        let active_ports: Vec<_> = list_ports(Path::new("/"))
            .into_iter()
            .filter(|port| port.is_active)
            .collect();
        let address = arguments
            .address
            .or_else(|| active_ports.iter().find_map(|port| port.addresses().next()));
        let has_address = |port: &&RdmaPort| port.addresses().any(|other| Some(other) == address);
        // The addresses of an InfiniBand port are not listed.
        let only_port = active_ports.first().filter(|_| active_ports.len() == 1);
        let port = active_ports.iter().find(has_address).or(only_port).cloned();
        Self {
            duration: Duration::from_millis(arguments.milliseconds),
            address,
            port,
        }
    }

    fn rdma_address(&self) -> Result<IpAddr> {
        Provider::Verbs
            .check_available()
            .map_err(|reason| MissingHardware(reason.to_string()))?;
        self.address
            .context("no active RDMA port has an IP address: pass --address")
    }

    /// Describes the transfer of a block, with the port's line rate as its floor.
    fn transfer(&self, operation: &'static str, time: Duration) -> Measurement {
        let line_time = self.port.as_ref().and_then(|port| {
            let rate_text =
                std::fs::read_to_string(Path::new("/").join(port.sysfs_path("rate"))).ok()?;
            let gigabits: f64 = rate_text.split_whitespace().next()?.parse().ok()?;
            Duration::try_from_secs_f64(BLOCK_BYTES as f64 * 8.0 / (gigabits * 1e9)).ok()
        });
        Measurement {
            operation,
            bytes: Some(BLOCK_BYTES),
            time,
            floor_name: "line rate",
            floor_time: line_time,
        }
    }

    /// Repeats `operation`, with `depth` of them in flight. Returns the elapsed time per operation.
    async fn time(
        &self,
        depth: usize,
        operation: impl AsyncFn() -> Result<()>,
    ) -> Result<Duration> {
        let started_at = Instant::now();
        let repeat = async |_| {
            let mut count = 0_u32;
            while count == 0 || started_at.elapsed() < self.duration {
                operation().await?;
                count += 1;
            }
            anyhow::Ok(count)
        };
        let counts = futures::future::try_join_all((0..depth).map(repeat)).await?;
        Ok(started_at.elapsed() / counts.iter().sum::<u32>())
    }

    async fn run(&self, check: Check) -> Result<Vec<Measurement>> {
        let run_check = async {
            match check {
                Check::Verbs => card::check_verbs(self).await,
                Check::Windows => card::check_windows(self).await,
                Check::Dc => card::check_dc(self).await,
                Check::Gpudirect => gpu::check_gpudirect(self).await,
                Check::CudaEncoder => gpu::check_encoder(self).await,
            }
        };
        let timeout = CHECK_TIMEOUT.scaled() + MEASUREMENTS_PER_CHECK_MAX * self.duration;
        let result = tokio::time::timeout(timeout, run_check).await;
        result.unwrap_or_else(|_| Err(anyhow!("timed out after {} s", timeout.as_secs())))
    }
}

fn random_block() -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    rand::fill(&mut block[..]);
    block
}

fn compare(operation: &str, actual: &[u8], expected: &[u8]) -> Result<()> {
    if actual != expected {
        let offset = actual
            .iter()
            .zip(expected)
            .take_while(|(left, right)| left == right)
            .count();
        bail!(
            "{operation} produced wrong data, from byte {offset} of {}",
            expected.len()
        );
    }
    Ok(())
}

pub async fn run(arguments: HardwareArguments, version: &str) -> Result<()> {
    TimeScale::try_from(arguments.timeout_scale)
        .map_err(|error| anyhow!("invalid --timeout-scale: {error}"))?
        .set_for_process();
    let setup = Setup::new(&arguments);
    let mut report = report::Report::new(version, setup.port.as_ref());
    let write_report = |report: &report::Report| {
        std::fs::write(&arguments.report, report.to_markdown())
            .with_context(|| format!("failed to write {}", arguments.report.display()))
    };
    let checks = if arguments.only.is_empty() {
        Check::value_variants()
    } else {
        &arguments.only
    };
    let mut failed_checks = Vec::new();
    let mut has_any_run = false;
    for check in checks {
        let name = check.name();
        // A driver may crash this process. The report then says where.
        report.start(&name);
        write_report(&report)?;
        eprintln!("checking {name}");
        match setup.run(*check).await {
            Ok(measurements) => {
                has_any_run = true;
                report.pass(&name, &measurements);
            }
            Err(error) if error.is::<MissingHardware>() && arguments.only.is_empty() => {
                report.finish(format!("skipped: {error}"));
            }
            Err(error) => {
                report.finish(format!("FAILED: {error:#}"));
                failed_checks.push(name);
            }
        }
    }
    write_report(&report)?;
    println!("{}", report.to_markdown());
    eprintln!("wrote {}", arguments.report.display());
    if !failed_checks.is_empty() {
        bail!("these checks failed: {}", failed_checks.join(", "));
    }
    if !has_any_run {
        bail!("nothing was tested: this machine has neither a usable RDMA device nor a usable GPU");
    }
    Ok(())
}

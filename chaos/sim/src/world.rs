//! Runs each seed of the simulation in its own child process. The parent spawns the child and reads
//! its result through `SeedProcess`. The child's entry point is `run_in_process`.

use crate::Arguments;
use crate::cluster::ClusterSize;
use crate::kernel;
use crate::plan::SimFaultKind;
use crate::run::{RunOptions, RunResult, run_seed};
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tenfour_chaos::load::history::{OperationRecord, Outcome as OperationOutcome};
use tenfour_types::bugs::ENV_VAR;

/// Prefix of the child's output line that holds the digest of all simulated system calls. The
/// parent compares these digests to check determinism.
const DIGEST_PREFIX: &str = "digest ";
/// A run's CPU time limit is `base + factor * load duration`. This constant holds `(base, factor)`.
/// A run that exceeds the limit is considered stuck.
const CPU_TIME_BASE_AND_LOAD_FACTOR: (Duration, u32) = (Duration::from_secs(60), 60);
const CPU_TIME_PER_FILLED_SEGMENT: Duration = Duration::from_secs(5);
/// Maximum number of operations that are printed from the history of one key.
const PRINTED_OPERATIONS_MAX: usize = 40;

/// The parent's handle to the process that runs a seed.
pub struct SeedProcess {
    seed: u64,
    child: Child,
}

/// The result of running one seed.
pub struct SeedOutcome {
    /// Human-readable report: a summary, plus details of any violations.
    pub report: String,
    /// The number of simulated system calls and their digest, as one line of text printed by the
    /// child. Two runs of one seed must print the same text.
    pub syscall_digest: String,
    /// Whether all invariants held.
    pub passed: bool,
}

impl SeedProcess {
    /// Spawns the process for a seed. If `trace_path` is given, the run's trace is written to that
    /// file.
    pub fn start(arguments: &Arguments, seed: u64, trace_path: Option<&Path>) -> Result<Self> {
        let mut command = Command::new("/proc/self/exe");
        // The sizes of the path, the arguments and the environment affect stack and heap addresses,
        // which must be the same in every run.
        command
            .arg0("tenfour-sim")
            .env_clear()
            .args(["--world", "--seed", &format!("{seed:020}")]);
        command.args(arguments.run_options());
        command.env("TENFOUR_LOG", tenfour_chaos::cluster::LOG_FILTER);
        if let Some(bug) = arguments.bug {
            command.env(ENV_VAR, bug.name());
        }
        let trace_file = match trace_path {
            Some(path) => File::create(path)
                .with_context(|| format!("failed to create the trace file {}", path.display()))?,
            None => File::options().write(true).open("/dev/null")?,
        };
        let piped_command = command
            .stdin(trace_file)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = piped_command
            .spawn()
            .context("failed to spawn the process for a seed")?;
        Ok(Self { seed, child })
    }

    pub fn wait(self) -> Result<SeedOutcome> {
        let output = self.child.wait_with_output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let syscall_digest = stdout
            .lines()
            .find_map(|line| line.strip_prefix(DIGEST_PREFIX));
        let (Some(syscall_digest), Some(exit_code @ 0..=1)) =
            (syscall_digest, output.status.code())
        else {
            let stderr = String::from_utf8_lossy(&output.stderr);
            bail!(
                "seed {} failed to run ({}): {}{}",
                self.seed,
                output.status,
                stdout,
                stderr.trim()
            );
        };
        let report = stdout
            .lines()
            .filter(|line| !line.starts_with(DIGEST_PREFIX))
            .collect::<Vec<_>>()
            .join("\n");
        Ok(SeedOutcome {
            report,
            syscall_digest: syscall_digest.to_owned(),
            passed: exit_code == 0,
        })
    }
}

/// Runs the seed in this process. Returns whether all invariants held.
pub fn run_in_process(arguments: &Arguments) -> Result<bool> {
    let seed = arguments.seed.context("--world requires --seed")?;
    let options = RunOptions {
        load_duration: Duration::from_secs_f64(arguments.load_s),
        cluster_size: ClusterSize {
            meta_replica_count: arguments.metas.into(),
            has_spare_replica: arguments.fault_spec().includes(SimFaultKind::Move),
            node_count: arguments.nodes.into(),
            host_count: arguments.hosts.unwrap_or(arguments.nodes).into(),
            disks_per_node: arguments.disks.into(),
            gateway_count: arguments.gateways.into(),
        },
        clients_per_gateway: arguments.clients.into(),
        max_object_bytes: arguments.bytes_max.0,
        use_versioned_bucket: !arguments.plain,
        use_direct_reads: arguments.direct_reads,
        use_backups: arguments.backups,
        use_remotes: arguments.remotes,
        use_appends: arguments.appends,
        use_cache_bucket: arguments.cache,
        use_shares: arguments.shares,
        fill_percent: arguments.fill,
        segments_per_disk: arguments.segments,
        has_permanent_faults: arguments.permanent,
        fault_spec: arguments.fault_spec(),
        time_scale: arguments.timeout_scale,
    };
    let filled_segment_count = arguments.fill.map_or(0, |_| {
        arguments.nodes * arguments.disks * u16::from(arguments.segments)
    });
    kernel::host::limit_cpu_time_and_malloc_arenas(
        CPU_TIME_BASE_AND_LOAD_FACTOR.0
            + options.load_duration * CPU_TIME_BASE_AND_LOAD_FACTOR.1
            + CPU_TIME_PER_FILLED_SEGMENT * filled_segment_count.into(),
    );
    tenfour_daemon::log::init("info")?;
    // Initialise AWS-LC's random number generator before the simulation starts. Otherwise, it would
    // initialise itself on first use under a process-wide lock, and a machine killed at that moment
    // would never release the lock.
    //
    // The generator's output differs between runs. Runs stay deterministic, because that output is
    // used only for fixed-length TLS key shares.
    aws_lc_rs::rand::fill(&mut [0]).context("failed to seed AWS-LC")?;
    kernel::init(seed).map_err(anyhow::Error::msg)?;
    let result = run_seed(seed, &options);
    let (simulated_duration, syscall_count, syscall_digest) = kernel::finish();
    let result = result?;
    println!("{DIGEST_PREFIX}{syscall_count} system calls, {syscall_digest:016x}");
    print!(
        "{}",
        format_summary(seed, &result, simulated_duration, arguments)
    );
    Ok(result.violations.is_empty())
}

/// Formats a summary of the run. If an invariant was violated, appends the operations on
/// the affected object keys, and the command that reproduces the run.
fn format_summary(
    seed: u64,
    result: &RunResult,
    simulated_duration: Duration,
    arguments: &Arguments,
) -> String {
    let unknown_outcome_count = result
        .history
        .iter()
        .filter(|record| matches!(record.outcome, OperationOutcome::Unknown(_)))
        .count();
    let mut summary = format!(
        "seed {seed}: {} operations, {unknown_outcome_count} with unknown outcome, {} faults, {:.1} s, {}\n",
        result.history.len(),
        result.faults.len(),
        simulated_duration.as_secs_f64(),
        if result.violations.is_empty() {
            "all invariants held"
        } else {
            "INVARIANTS VIOLATED"
        }
    );
    if let Some(counts) = &result.cache_counts {
        let _ = writeln!(summary, "  {counts}");
    }
    if let Some(count) = result.throttled_object_count {
        let _ = writeln!(summary, "  shares: {count} objects stored under a ceiling");
    }
    if let Some(counts) = result.append_counts {
        let _ = writeln!(summary, "  {counts}");
    }
    if result.violations.is_empty() {
        return summary;
    }
    for violation in &result.violations {
        let _ = writeln!(
            summary,
            "  {} at {} µs: {}",
            violation.invariant, violation.at, violation.text
        );
    }
    for fault in &result.faults {
        let _ = writeln!(summary, "  fault: {fault}");
    }
    let mut records_by_key: BTreeMap<&str, Vec<&OperationRecord>> = BTreeMap::new();
    for record in &result.history {
        records_by_key.entry(&record.key).or_default().push(record);
    }
    for (key, records) in records_by_key {
        let is_about_key = |violation_text: &str| {
            violation_text
                .strip_prefix(key)
                .is_some_and(|rest| rest.starts_with(':'))
        };
        let Some(violation) = result
            .violations
            .iter()
            .find(|violation| is_about_key(&violation.text))
        else {
            continue;
        };
        let _ = writeln!(summary, "  history of {key} up to the violation:");
        let mut earlier_records: Vec<_> = records
            .into_iter()
            .filter(|record| record.start_us <= violation.at)
            .collect();
        earlier_records.sort_by_key(|record| record.start_us);
        for record in
            &earlier_records[earlier_records.len().saturating_sub(PRINTED_OPERATIONS_MAX)..]
        {
            let start_us = record.start_us;
            let end_us = record.end_us;
            let client_id = record.client;
            let endpoint = &record.endpoint;
            let _ = writeln!(
                summary,
                "    {start_us:>9} - {end_us:>9} client {client_id} {endpoint}: {:?} -> {:?}",
                record.action, record.outcome
            );
        }
    }
    let _ = writeln!(summary, "  {}", arguments.describe_reproduction(seed));
    summary
}

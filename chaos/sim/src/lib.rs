//! `tenfour-sim`: simulates a whole cluster in one process, deterministically from one random seed.
//!
//! The parent process starts a fresh child process for each seed, and reports the results. An
//! earlier run therefore cannot affect the next one, not even through its memory layout.
//!
//! A planted bug is a deliberate bug that can be enabled to check that the simulation detects it.
//!
//! Main modules:
//!
//! - `run`: runs one seed; start reading here;
//! - `cluster`: starts the servers;
//! - `plan`: generates the fault schedule;
//! - `inject`: injects the scheduled faults;
//! - `world`: spawns the child process for a seed, and holds the child's entry point.
//!
//! On architectures other than x86-64 the crate is empty, because the simulated kernel does not
//! support them.
#![cfg(target_arch = "x86_64")]

mod bugs;
mod cluster;
mod inject;
mod liveness;
mod plan;
mod replicas;
mod run;
mod soak;
mod storage;
mod world;

use anyhow::{Result, bail};
use clap::Parser;
use kernel::host::CpuList;
use plan::{FaultSpec, SimFaultKind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Instant;
use tenfour_chaos::checks::capacity::SEGMENT_COUNT_MIN;
use tenfour_report::units::ByteSize;
use tenfour_sim_kernel as kernel;
use tenfour_types::TimeScale;
use tenfour_types::bugs::{ARE_COMPILED_IN, Bug};
use world::{SeedOutcome, SeedProcess};

/// Deterministic simulation of a whole cluster in one process: the real servers on simulated
/// machines, disks, clocks and networks.
#[derive(Parser, Clone, Debug)]
#[command(name = "tenfour-sim", version)]
struct Arguments {
    /// First seed [default: random].
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// Number of consecutive seeds to run.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    seeds: u64,
    /// Duration of the client load, in seconds of simulated time.
    #[arg(long, value_name = "T", default_value_t = 3.0)]
    load_s: f64,
    /// Number of metadata replicas.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
    metas: u16,
    /// Number of storage nodes.
    #[arg(long, value_name = "N", default_value_t = 14, value_parser = clap::value_parser!(u16).range(3..=40))]
    nodes: u16,
    /// Number of hosts that the storage nodes share [default: one for each node].
    #[arg(long, value_name = "N", conflicts_with = "permanent", value_parser = clap::value_parser!(u16).range(3..=40))]
    hosts: Option<u16>,
    /// Number of disks per storage node.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=4))]
    disks: u16,
    /// Use small disks, and fill this percentage of them before the load. After the faults, repair
    /// has to finish, and deleting small objects has to make space.
    #[arg(
        long,
        value_name = "PERCENT",
        value_parser = clap::value_parser!(u8).range(10..=97),
        requires = "plain",
        conflicts_with_all = ["permanent", "direct_reads", "backups", "remotes", "appends", "cache", "shares"]
    )]
    fill: Option<u8>,
    /// Number of segments of each disk of a cluster that is filled.
    #[arg(
        long,
        value_name = "N",
        default_value_t = SEGMENT_COUNT_MIN,
        value_parser = clap::value_parser!(u8).range(i64::from(SEGMENT_COUNT_MIN)..=64),
        requires = "fill"
    )]
    segments: u8,
    /// Number of gateways.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
    gateways: u16,
    /// Number of clients per gateway.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    clients: u16,
    /// Maximum object size. Use at least 11MiB to get objects that span two stripes.
    #[arg(long, value_name = "SIZE", default_value = "1MiB")]
    bytes_max: ByteSize,
    /// Use only the unversioned bucket. This skips the workloads for versioning, lifecycle expiry
    /// and permissions.
    #[arg(long)]
    plain: bool,
    /// Enable direct reads, in which a client reads object data from the storage nodes instead of
    /// through a gateway. Also adds a client that makes such reads.
    #[arg(long)]
    direct_reads: bool,
    /// Back up the metadata every two seconds.
    #[arg(long)]
    backups: bool,
    /// Also import a bucket from, and replicate another to, a remote store that misbehaves.
    #[arg(long, conflicts_with = "permanent")]
    remotes: bool,
    /// Also append to logs, with competing writers and waiting readers.
    #[arg(long, conflicts_with = "permanent")]
    appends: bool,
    /// Also use a cache bucket, whose objects expire and are evicted.
    #[arg(long, conflicts_with = "permanent")]
    cache: bool,
    /// Also run a user with a weight and ceilings, which turns scheduling on for all users.
    #[arg(long, conflicts_with = "permanent")]
    shares: bool,
    /// Inject one fault of a metadata replica and one of a node that never end. The other machines
    /// must serve every request, and restore every stripe.
    #[arg(long, conflicts_with = "faults")]
    permanent: bool,
    /// Comma-separated fault kinds to inject at random, or `none` [default: all except `split`,
    /// `move`, `rollback`, `throttle`, `raft-panic`, `host-loss`, `torn-record`, `node-rollback`,
    /// `clone-node` and `replace-disk`]. An entry of the form
    /// KIND@MACHINE:START+DURATION, such as `kill@18:500+200`, injects that exact fault with every
    /// seed. START and DURATION are in milliseconds.
    #[arg(long, value_name = "LIST", value_parser = parse_faults)]
    faults: Option<(String, FaultSpec)>,
    /// Factor applied to the servers' timeouts and delays. Short timeouts are safe in a simulation,
    /// because computation takes no simulated time.
    #[arg(long, value_name = "FACTOR", default_value_t = TimeScale::default())]
    timeout_scale: TimeScale,
    /// Enable a deliberately planted bug (requires a build with `--features planted-bugs`).
    #[arg(long, value_name = "NAME", value_parser = Bug::from_name)]
    bug: Option<Bug>,
    /// Write a trace of the first seed's run to this file: system calls, server logs and faults.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Number of seeds to run in parallel [default: the number of CPUs].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
    /// Internal: run the seed in this process instead of in a child process.
    #[arg(long, hide = true)]
    world: bool,
    #[command(subcommand)]
    subcommand: Option<SimCommand>,
}

#[derive(clap::Subcommand, Clone, Debug)]
enum SimCommand {
    /// Check that the simulation detects each planted bug (requires the feature planted-bugs).
    Bugs(bugs::BugsArguments),
    /// Run fresh seeds with random features and faults for a given time, and print their options.
    Soak(soak::SoakArguments),
}

impl Arguments {
    /// Parses options that are separated by spaces.
    fn from_options(options: &str) -> Result<Self> {
        let words = std::iter::once("tenfour-sim").chain(options.split_whitespace());
        Ok(Self::try_parse_from(words)?)
    }

    /// Returns the options that, with the seed and the planted bug, determine a run.
    fn run_options(&self) -> Vec<String> {
        let mut options = vec![
            format!("--load-s={}", self.load_s),
            format!("--metas={}", self.metas),
            format!("--nodes={}", self.nodes),
            format!("--disks={}", self.disks),
            format!("--gateways={}", self.gateways),
            format!("--clients={}", self.clients),
            format!("--bytes-max={}", self.bytes_max.0),
            format!("--timeout-scale={}", self.timeout_scale),
        ];
        options.extend(self.hosts.map(|count| format!("--hosts={count}")));
        if let Some(percent) = self.fill {
            options.push(format!("--fill={percent}"));
            options.push(format!("--segments={}", self.segments));
        }
        let flags = [
            ("--direct-reads", self.direct_reads),
            ("--plain", self.plain),
            ("--backups", self.backups),
            ("--remotes", self.remotes),
            ("--appends", self.appends),
            ("--cache", self.cache),
            ("--shares", self.shares),
            ("--permanent", self.permanent),
        ];
        let set_flags = flags.into_iter().filter(|(_, is_set)| *is_set);
        options.extend(set_flags.map(|(flag, _)| flag.to_owned()));
        options.extend(
            self.faults
                .iter()
                .map(|(list, _)| format!("--faults={list}")),
        );
        options
    }

    fn describe_reproduction(&self, seed: u64) -> String {
        let mut options = self.run_options();
        options.extend(self.bug.map(|bug| format!("--bug={}", bug.name())));
        let options = options.join(" ");
        format!("to reproduce with a trace: tenfour-sim --seed {seed} {options} --trace trace.txt")
    }

    fn fault_spec(&self) -> FaultSpec {
        let default_spec = || FaultSpec {
            random_kinds: SimFaultKind::default_kinds(),
            explicit_faults: Vec::new(),
        };
        self.faults
            .clone()
            .map_or_else(default_spec, |text_and_spec| text_and_spec.1)
    }
}

/// Parses `--faults`, and keeps the original text to pass to child processes.
fn parse_faults(fault_list: &str) -> Result<(String, FaultSpec), String> {
    Ok((fault_list.to_owned(), fault_list.parse()?))
}

/// Entry point of `tenfour-sim`.
pub fn main() -> ExitCode {
    kernel::host::move_heap_to_fixed_address();
    let arguments = Arguments::parse();
    let result = match &arguments.subcommand {
        _ if arguments.world => world::run_in_process(&arguments),
        Some(SimCommand::Bugs(bugs_arguments)) => bugs::search_for_bugs(bugs_arguments),
        Some(SimCommand::Soak(soak_arguments)) => soak::soak(soak_arguments),
        None => run_seeds(&arguments),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("tenfour-sim: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs all seeds. Returns whether all of them finished without violating an invariant.
fn run_seeds(arguments: &Arguments) -> Result<bool> {
    if !(0.1..=3600.0).contains(&arguments.load_s) {
        bail!(
            "invalid --load-s {}: must be between 0.1 and 3600",
            arguments.load_s
        );
    }
    if arguments.hosts > Some(arguments.nodes) {
        bail!(
            "invalid --hosts: must not exceed --nodes {}",
            arguments.nodes
        );
    }
    if arguments.fault_spec().includes(SimFaultKind::RaftPanic) && !ARE_COMPILED_IN {
        bail!("the fault kind raft-panic requires a build with --features planted-bugs");
    }
    let first_seed = arguments
        .seed
        .unwrap_or_else(|| rand::random_range(0..1_000_000));
    println!("seed {first_seed}");
    if !kernel::host::disable_aslr() {
        eprintln!(
            "tenfour-sim: failed to disable address space randomization; runs of the same seed \
             may differ"
        );
    }
    let started_at = Instant::now();
    let cpus = CpuList::from_affinity_mask();
    let spawn_seed = |seed, cpu_index, trace_path| {
        cpus.pin_current_thread(cpu_index);
        SeedProcess::start(arguments, seed, trace_path)
    };
    // Check determinism first, by running the first seed twice.
    let first_seed_processes = [
        spawn_seed(first_seed, 0, arguments.trace.as_deref())?,
        spawn_seed(first_seed, 1, None)?,
    ];
    let [first_result, second_result] = first_seed_processes.map(SeedProcess::wait);
    let first_outcome = first_result?;
    let second_outcome = second_result?;
    if first_outcome.syscall_digest != second_outcome.syscall_digest {
        bail!(
            "two runs of seed {first_seed} gave different digests ({} and {}): the simulation is not \
             deterministic, so its results cannot be reproduced",
            first_outcome.syscall_digest,
            second_outcome.syscall_digest
        );
    }
    println!(
        "two runs of the first seed match: {}",
        first_outcome.syscall_digest
    );
    let mut failed_count = 0;
    let mut incomplete_count = 0;
    let mut report_outcome = |outcome: Result<SeedOutcome>| match outcome {
        Ok(outcome) => {
            println!("{}", outcome.report);
            failed_count += usize::from(!outcome.passed);
        }
        Err(error) => {
            println!("{error:#}");
            incomplete_count += 1;
        }
    };
    report_outcome(Ok(first_outcome));
    let next_seed = AtomicU64::new(first_seed + 1);
    let end_seed = first_seed + arguments.seeds;
    std::thread::scope(|scope| {
        let (outcome_sender, outcome_receiver) = mpsc::channel();
        for cpu_index in 0..arguments.jobs.map_or(cpus.count(), usize::from) {
            let outcome_sender = outcome_sender.clone();
            let next_seed = &next_seed;
            let spawn_seed = &spawn_seed;
            scope.spawn(move || {
                let seeds = std::iter::repeat_with(|| next_seed.fetch_add(1, Ordering::Relaxed));
                for seed in seeds.take_while(|seed| *seed < end_seed) {
                    // The receiver outlives all senders, so this cannot fail.
                    let _ = outcome_sender
                        .send(spawn_seed(seed, cpu_index, None).and_then(SeedProcess::wait));
                }
            });
        }
        drop(outcome_sender);
        outcome_receiver.into_iter().for_each(&mut report_outcome);
    });
    let seed_count = arguments.seeds;
    let elapsed_seconds = started_at.elapsed().as_secs();
    println!(
        "{seed_count} seeds in {elapsed_seconds} s: {failed_count} violated an invariant, {incomplete_count} did not finish"
    );
    Ok(failed_count + incomplete_count == 0)
}

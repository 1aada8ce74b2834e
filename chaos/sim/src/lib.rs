//! `tenfour-sim`: the whole cluster in one process, from one seed.
//!
//! This process only starts others, a fresh one for each seed, and tells what came of them: a world begins with a process, so that
//! nothing of an earlier one, not even where memory lies, can change what happens.
//!
//! On processors other than x86-64 there is nothing here: the simulated operating system knows no other's registers.
#![cfg(target_arch = "x86_64")]

mod bugs;
mod cluster;
mod inject;
mod plan;
mod replicas;
mod run;
mod world;

use anyhow::{Result, bail};
use clap::Parser;
use kernel::host::Processors;
use plan::{FaultSpec, Kind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Instant;
use tenfour_report::units::ByteSize;
use tenfour_sim_kernel as kernel;
use tenfour_types::TimeScale;
use tenfour_types::bugs::{Bug, COMPILED_IN};
use world::{Outcome, SeedProcess};

/// The whole cluster in one process, from one seed: the real servers on simulated machines, disks, clocks and links.
#[derive(Parser, Clone, Debug)]
#[command(name = "tenfour-sim", version)]
struct Arguments {
    /// The first seed; drawn when absent.
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// How many seeds, from the first one on.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    seeds: u64,
    /// How long clients work on the cluster, seconds of simulated time.
    #[arg(long, value_name = "T", default_value_t = 3.0)]
    load_s: f64,
    /// Metadata replicas.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
    metas: u16,
    /// Storage nodes.
    #[arg(long, value_name = "N", default_value_t = 14, value_parser = clap::value_parser!(u16).range(14..=40))]
    nodes: u16,
    /// Gateways.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
    gateways: u16,
    /// Clients of each gateway.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    clients: u16,
    /// The longest body that clients store: 11MiB have two stripes.
    #[arg(long, value_name = "SIZE", default_value = "1MiB")]
    bytes_max: ByteSize,
    /// Leaves out the bucket that keeps versions.
    #[arg(long)]
    plain: bool,
    /// What may go wrong: kinds of faults, or `none`; when absent, all but `split`, `move`, `rollback`, `throttle` and `raft-panic`. `kill@18:500+200` is one fault for every seed: its machine, when it
    /// begins and how long it lasts, in milliseconds.
    #[arg(long, value_name = "LIST", value_parser = faults)]
    faults: Option<(String, FaultSpec)>,
    /// What the servers multiply their timeouts and pauses by: machines that compute in no time need less patience.
    #[arg(long, value_name = "FACTOR", default_value_t = TimeScale::default())]
    timeout_scale: TimeScale,
    /// Plants a bug, in a build that has them.
    #[arg(long, value_name = "NAME", value_parser = Bug::from_name)]
    bug: Option<Bug>,
    /// Writes down every step of the first seed: system calls, what servers log, faults.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Seeds that are played side by side [default: the processors of this machine].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
    /// This process is the world of the seed.
    #[arg(long, hide = true)]
    world: bool,
    /// What else there is to do.
    #[command(subcommand)]
    other: Option<SimCommand>,
}

#[derive(clap::Subcommand, Clone, Debug)]
enum SimCommand {
    /// Looks whether the simulation finds what it is for: the bugs that a build with the feature planted-bugs has.
    Bugs(bugs::BugsArguments),
}

impl Arguments {
    fn fault_spec(&self) -> FaultSpec {
        let all = || FaultSpec { kinds: Kind::defaults(), faults: Vec::new() };
        self.faults.clone().map_or_else(all, |faults| faults.1)
    }
}

/// As it was written, for the world, and what it means.
fn faults(list: &str) -> Result<(String, FaultSpec), String> {
    Ok((list.to_owned(), list.parse()?))
}

/// Runs what the command line asks for.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = match &arguments.other {
        _ if arguments.world => world::run_in_process(&arguments),
        Some(SimCommand::Bugs(options)) => bugs::hunt(options),
        None => run_seeds(&arguments),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("tenfour-sim: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Plays all seeds; says whether every promise was kept.
fn run_seeds(arguments: &Arguments) -> Result<bool> {
    if !(0.1..=3600.0).contains(&arguments.load_s) {
        bail!("--load-s {}: between 0.1 and 3600", arguments.load_s);
    }
    if arguments.fault_spec().has(Kind::RaftPanic) && !COMPILED_IN {
        bail!("the fault raft-panic needs a build with --features planted-bugs");
    }
    let first = arguments.seed.unwrap_or_else(|| rand::random_range(0..1_000_000));
    println!("seed {first}");
    if !kernel::host::disable_aslr() {
        eprintln!("tenfour-sim: this system does not let addresses be fixed: runs of a seed may differ");
    }
    let (started, processors) = (Instant::now(), Processors::for_process());
    let start = |seed, slot, trace| {
        processors.pin(slot);
        SeedProcess::start(arguments, seed, trace)
    };
    // Before anything is believed: a seed is a run.
    let twice = [start(first, 0, arguments.trace.as_deref())?, start(first, 1, None)?];
    let [one, other] = twice.map(SeedProcess::wait);
    let (one, other) = (one?, other?);
    if one.digest != other.digest {
        bail!(
            "seed {first} was played twice and differs ({} and {}): the simulation is not deterministic, and nothing that it says can be repeated",
            one.digest,
            other.digest
        );
    }
    println!("twice the same: {}", one.digest);
    let (mut broken, mut incomplete) = (0, 0);
    let mut report = |outcome: Result<Outcome>| match outcome {
        Ok(outcome) => {
            println!("{}", outcome.text);
            broken += usize::from(!outcome.passed);
        }
        Err(error) => {
            println!("{error:#}");
            incomplete += 1;
        }
    };
    report(Ok(one));
    let (next, end) = (AtomicU64::new(first + 1), first + arguments.seeds);
    std::thread::scope(|scope| {
        let (sender, outcomes) = mpsc::channel();
        for slot in 0..arguments.jobs.map_or(processors.count(), usize::from) {
            let (sender, next, start) = (sender.clone(), &next, &start);
            scope.spawn(move || {
                let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                for seed in seeds.take_while(|seed| *seed < end) {
                    // Whoever reads them reads to the end.
                    let _ = sender.send(start(seed, slot, None).and_then(SeedProcess::wait));
                }
            });
        }
        drop(sender);
        outcomes.into_iter().for_each(&mut report);
    });
    let (seeds, seconds) = (arguments.seeds, started.elapsed().as_secs());
    println!(
        "{seeds} seeds in {seconds} s: {broken} with a broken promise, {incomplete} not played to the end"
    );
    Ok(broken + incomplete == 0)
}

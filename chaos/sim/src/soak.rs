//! `tenfour-sim soak`: runs fresh seeds for a given time. CI runs only fixed seeds, so that it does
//! not fail because of an old bug; this command looks for such bugs.

use crate::Arguments;
use crate::kernel::host::{CpuList, disable_aslr};
use crate::world::SeedProcess;
use anyhow::Result;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The options that successive seeds use in turn.
const PROFILES: [&str; 17] = [
    "--load-s 3 --clients 2 --bytes-max 256KiB",
    "--load-s 3 --clients 2 --bytes-max 512KiB --nodes 3",
    "--load-s 1 --clients 2 --bytes-max 256KiB --plain --permanent",
    "--load-s 1 --clients 2 --bytes-max 1MiB --plain --permanent --nodes 3",
    "--load-s 3 --clients 2 --bytes-max 256KiB --backups",
    "--load-s 2 --clients 1 --bytes-max 24MiB --plain --nodes 3",
    "--load-s 3 --clients 2 --bytes-max 256KiB --nodes 5 --backups",
    "--load-s 2 --clients 1 --bytes-max 10KiB --plain --direct-reads",
    "--load-s 2 --clients 2 --bytes-max 256KiB --faults split,kill,power-cut,firewall,cut-pair",
    "--load-s 4 --clients 1 --bytes-max 10KiB --plain --faults move,rollback,throttle,kill",
    "--load-s 3 --clients 1 --bytes-max 10KiB --plain --nodes 5 --remotes",
    "--load-s 4 --clients 1 --bytes-max 10KiB --plain --appends",
    "--load-s 4 --clients 1 --bytes-max 10KiB --plain --appends --nodes 3 --backups",
    "--load-s 3 --clients 1 --bytes-max 10KiB --plain --appends --nodes 3 --faults split,kill,late",
    "--load-s 3 --clients 1 --bytes-max 10KiB --plain --cache --nodes 3 --backups",
    "--load-s 3 --clients 1 --bytes-max 10KiB --plain --cache --nodes 3 --faults split,kill,power-cut",
    "--load-s 3 --clients 2 --bytes-max 256KiB --plain --shares --nodes 3",
];

/// Options of `tenfour-sim soak`.
#[derive(clap::Args, Clone, Debug)]
pub struct SoakArguments {
    /// How long to start new seeds, in minutes of real time.
    #[arg(long, value_name = "M", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    minutes: u64,
    /// Number of seeds to run in parallel [default: the number of CPUs].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
}

/// Returns whether every seed finished without a violation.
pub fn soak(arguments: &SoakArguments) -> Result<bool> {
    let profiles = PROFILES.into_iter().map(Arguments::from_options);
    let profiles: Vec<Arguments> = profiles.collect::<Result<_>>()?;
    disable_aslr();
    let cpus = CpuList::from_affinity_mask();
    let deadline = Instant::now() + Duration::from_mins(arguments.minutes);
    let first_seed: u64 = rand::random_range(1_000_000..1_000_000_000_000);
    let next_seed = AtomicU64::new(first_seed);
    let failure_count = AtomicU64::new(0);
    let run_worker = |cpu_index| {
        cpus.pin_current_thread(cpu_index);
        while Instant::now() < deadline {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            let profile = &profiles[(seed % profiles.len() as u64) as usize];
            let outcome = SeedProcess::start(profile, seed, None).and_then(SeedProcess::wait);
            if !outcome.as_ref().is_ok_and(|outcome| outcome.passed) {
                failure_count.fetch_add(1, Ordering::Relaxed);
            }
            match outcome {
                Ok(outcome) => println!("{}", outcome.report),
                Err(error) => println!("{error:#}\n  {}", profile.describe_reproduction(seed)),
            }
        }
    };
    std::thread::scope(|scope| {
        for cpu_index in 0..arguments.jobs.map_or(cpus.count(), usize::from) {
            scope.spawn(move || run_worker(cpu_index));
        }
    });
    let seed_count = next_seed.into_inner() - first_seed;
    let failure_count = failure_count.into_inner();
    println!(
        "{seed_count} seeds in {} min: {failure_count} failed",
        arguments.minutes
    );
    Ok(failure_count == 0)
}

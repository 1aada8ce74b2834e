//! `tenfour-sim soak`: runs fresh seeds for a given time, each with its own combination of cluster
//! layout, features and faults. CI runs only fixed seeds, so that it does not fail because of an
//! old bug; this command looks for such bugs.
//!
//! The faults are only named here, and `plan` keeps them within what the cluster must survive.

use crate::Arguments;
use crate::kernel::Random;
use crate::kernel::host::{CpuList, disable_aslr};
use crate::plan::SimFaultKind;
use crate::world::SeedProcess;
use anyhow::Result;
use clap::ValueEnum;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_types::bugs::ARE_COMPILED_IN;

/// Options of `tenfour-sim soak`.
#[derive(clap::Args, Clone, Debug)]
pub struct SoakArguments {
    /// How long to start new seeds, in minutes of real time.
    #[arg(long, value_name = "M", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    minutes: u64,
    /// First seed [default: random]. A seed determines its run's options.
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(..=u64::MAX / 2))]
    seed: Option<u64>,
    /// Print the commands of this many runs, and run nothing.
    #[arg(long, value_name = "N", conflicts_with_all = ["minutes", "jobs"])]
    list: Option<u16>,
    /// Number of seeds to run in parallel [default: the number of CPUs].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
}

/// Returns whether every seed finished without a violation.
pub fn soak(arguments: &SoakArguments) -> Result<bool> {
    let first_seed = arguments
        .seed
        .unwrap_or_else(|| rand::random_range(1_000_000..1_000_000_000_000));
    if let Some(count) = arguments.list {
        for seed in (first_seed..).take(count.into()) {
            let options = choose_options(seed);
            Arguments::from_options(&options)?;
            println!("tenfour-sim --seed {seed} {options}");
        }
        return Ok(true);
    }
    disable_aslr();
    let cpus = CpuList::from_affinity_mask();
    let deadline = Instant::now() + Duration::from_mins(arguments.minutes);
    let next_seed = AtomicU64::new(first_seed);
    let failure_count = AtomicU64::new(0);
    let run_worker = |cpu_index| {
        cpus.pin_current_thread(cpu_index);
        while Instant::now() < deadline {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            let options = choose_options(seed);
            let outcome = Arguments::from_options(&options)
                .and_then(|arguments| SeedProcess::start(&arguments, seed, None))
                .and_then(SeedProcess::wait);
            if !outcome.as_ref().is_ok_and(|outcome| outcome.passed) {
                failure_count.fetch_add(1, Ordering::Relaxed);
            }
            let report =
                outcome.map_or_else(|error| format!("{error:#}"), |outcome| outcome.report);
            println!("tenfour-sim --seed {seed} {options}\n{report}");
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

fn choose_options(seed: u64) -> String {
    let rng = &mut Random::new(seed ^ 0x736f_616b);
    let disks = pick(rng, &[1, 1, 2]);
    let options = match rng.below(16) {
        // The other workloads need faults to end.
        0 | 1 => format!(
            "--plain --permanent --nodes {} --load-s 1 --clients 2 --bytes-max {}",
            pick(rng, &[3, 5, 14, 16]),
            pick(rng, &["256KiB", "1MiB"])
        ),
        // The other workloads need their writes to succeed. The data would not fit without a
        // drained node, or without a failed disk that nobody replaces.
        2 => format!(
            "--plain --fill {} --segments {} --nodes {} --load-s 6 --clients 1 --bytes-max 10KiB \
             --faults {}",
            pick(rng, &[50, 67, 80, 90, 97]),
            pick(rng, &[16, 16, 21, 32]),
            pick(rng, &[3, 3, 4]),
            choose_faults(rng, |kind| !matches!(
                kind,
                SimFaultKind::Drain | SimFaultKind::FailingDisk
            )) + ",replace-disk"
        ),
        // Objects of several stripes are too slow to combine with more load.
        4 => format!(
            "--plain --nodes 3 --load-s 2 --clients 1 --bytes-max 24MiB --faults {}",
            choose_faults(rng, |_| true)
        ),
        _ => choose_mixed_options(rng),
    };
    format!("--disks {disks} {options}")
}

fn choose_mixed_options(rng: &mut Random) -> String {
    let node_count = pick(rng, &[3, 3, 4, 5, 6, 8, 14, 14, 16]);
    let mut options = vec![format!("--nodes {node_count}")];
    if node_count > 3 && rng.once_in(3) {
        options.push(format!("--hosts {}", rng.between(3, node_count)));
    }
    let flags = [
        ("--plain", 2),
        ("--backups", 3),
        ("--direct-reads", 5),
        ("--remotes", 5),
        ("--appends", 4),
        ("--cache", 5),
        ("--shares", 5),
    ];
    let chosen_flags = flags.into_iter().filter(|(_, odds)| rng.once_in(*odds));
    options.extend(chosen_flags.map(|(flag, _)| flag.to_owned()));
    options.push(format!(
        "--load-s {} --clients {} --bytes-max {} --faults {}",
        pick(rng, &[2, 3, 3, 4, 7]),
        pick(rng, &[1, 2]),
        pick(rng, &["10KiB", "10KiB", "256KiB", "1MiB"]),
        choose_faults(rng, |_| true)
    ));
    options.join(" ")
}

/// Returns a value for `--faults`. A run has only a few faults, so a short list makes rare pairs of
/// kinds meet.
fn choose_faults(rng: &mut Random, is_allowed: impl Fn(SimFaultKind) -> bool) -> String {
    let mut names: Vec<String> = SimFaultKind::value_variants()
        .iter()
        .filter(|kind| is_allowed(**kind) && (**kind != SimFaultKind::RaftPanic || ARE_COMPILED_IN))
        .filter_map(|kind| Some(kind.to_possible_value()?.get_name().to_owned()))
        .collect();
    let count = rng.between(2, 8);
    let take_name = |_| names.swap_remove(rng.below(names.len() as u64) as usize);
    (0..count).map(take_name).collect::<Vec<_>>().join(",")
}

fn pick<T: Copy>(rng: &mut Random, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

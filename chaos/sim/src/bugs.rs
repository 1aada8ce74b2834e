//! `tenfour-sim bugs`: whether the simulation finds what it is for. Each planted bug (`types/src/bugs.rs`) is played from seed to seed until the
//! promise is broken that it should break; a seed that breaks one has to be clean without the bug.

use crate::Arguments;
use crate::kernel::host::{Processors, disable_aslr};
use crate::world::{Outcome, SeedProcess};
use anyhow::{Result, bail};
use clap::Parser;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use tempfile::NamedTempFile;
use tenfour_types::bugs::{Bug, COMPILED_IN};

/// How a bug is looked for: the options that bring it out, and the promises that it breaks, or [`CORRUPTION_LOG`].
type BugScenario = (Bug, &'static str, &'static [&'static str]);

/// What a gateway logs when something has changed what it read. Digests keep that from clients, and neither memory nor links do it here.
const CORRUPTION_LOG: &str = "check memory and the network";

const SCENARIOS: [BugScenario; 16] = [
    (Bug::AckBeforeFsync, "--plain --load-s 1 --faults blackout", &["I2", "I7"]),
    // Nodes go on to further segments before the power fails.
    (
        Bug::DirectoryNotFsynced,
        "--plain --load-s 2.5 --bytes-max 11MiB --faults blackout@1:2400+100",
        &["I2", "I5", "I7"],
    ),
    (
        Bug::DigestIgnored,
        "--plain --load-s 1 --faults flip-bits@4:300+10,flip-bits@5:400+10,flip-bits@6:500+10",
        &["I3", "I7"],
    ),
    // A replica is cut off from the others, and gateways that start over ask it first.
    (Bug::FollowerRead, "--plain --load-s 1.5 --bytes-max 10KiB --faults no-metadata@1:300+1100", &["I2"]),
    // Answers come seconds late, and others write the same keys before the command comes again.
    (
        Bug::NoReplyCache,
        "--plain --load-s 2 --bytes-max 10KiB --clients 8 --timeout-scale 0.2 --faults \
         late@1:300+1700,late@2:300+1700,late@3:300+1700",
        &["I2"],
    ),
    // Shards that were asked for come when nobody waits for them any more.
    (
        Bug::BufferReuse,
        "--plain --load-s 1.5 --bytes-max 2MiB --clients 8 --faults slow@8:300+1200,slow@9:300+1200,slow@10:300+1200",
        &["I3", CORRUPTION_LOG],
    ),
    // A gateway stores, and can commit seconds later only.
    (
        Bug::CollectByClock,
        "--plain --load-s 3 --bytes-max 100KiB --clients 8 --timeout-scale 0.2 --faults no-metadata@18:500+2300",
        &["I5", "I7"],
    ),
    // The same, while most of a group's shards move.
    (
        Bug::NoEpochCheck,
        "--plain --load-s 3 --bytes-max 100KiB --clients 6 --timeout-scale 0.2 --nodes 24 --faults \
         no-metadata@28:500+2300,drain@4:520+3000,drain@5:520+3000,drain@6:520+3000,drain@7:520+3000,drain@8:520+3000,\
         drain@9:520+3000,drain@10:520+3000,drain@11:520+3000,drain@12:520+3000,drain@13:520+3000",
        &["I5", "I7"],
    ),
    // Shards that were written elsewhere come home slowly, past a look for garbage.
    (
        Bug::NoPin,
        "--plain --load-s 3 --bytes-max 100KiB --clients 6 --timeout-scale 0.2 --faults \
         kill@4:400+900,kill@5:400+900,kill@6:400+900,kill@7:400+900,\
         slow@4:1300+3500,slow@5:1300+3500,slow@6:1300+3500,slow@7:1300+3500,pause@8:1350+1500,pause@9:1350+1500",
        &["I5"],
    ),
    // Small objects share stripes, and some are replaced.
    (Bug::CreditTwice, "--plain --load-s 1 --bytes-max 10KiB --clients 8 --faults none", &["I7"]),
    // Locked versions are removed, and markers asked for by their ids.
    (Bug::NoObjectLock, "--load-s 1 --bytes-max 10KiB --clients 4 --faults none", &["I11"]),
    (Bug::MarkerLost, "--load-s 1 --bytes-max 10KiB --clients 4 --faults none", &["I2"]),
    // Between the look at an object that has expired and its removal, another one is stored.
    (Bug::ExpireByName, "--load-s 5 --bytes-max 10KiB --clients 4 --faults slow@18:1000+4000", &["I2"]),
    // Who was let in is sent away.
    (Bug::StalePermissions, "--load-s 1.5 --bytes-max 10KiB --clients 1 --faults none", &["I12"]),
    // What a bucket's policy allowed is allowed no longer.
    (Bug::StalePolicy, "--load-s 1.5 --bytes-max 10KiB --clients 1 --faults none", &["I12"]),
    // The cores of a replica panic, and its heartbeats keep the others from electing a leader.
    (
        Bug::DeadCoreIgnored,
        "--plain --load-s 1 --bytes-max 10KiB --clients 1 --faults raft-panic@2:300+0",
        &["I7"],
    ),
];

/// Options of `tenfour-sim bugs`.
#[derive(clap::Args, Clone, Debug)]
pub struct BugsArguments {
    /// Number of seeds to try for each bug; a bug that is not found counts as a failure.
    #[arg(long, value_name = "N", default_value_t = 100)]
    seeds: u64,
    /// Search for this bug only.
    #[arg(long, value_name = "NAME", value_parser = Bug::from_name)]
    only: Option<Bug>,
}

/// Hunts, on every processor for another bug; says whether all were found.
pub fn hunt(arguments: &BugsArguments) -> Result<bool> {
    if !COMPILED_IN {
        bail!("this build has no planted bugs: rebuild with --features planted-bugs");
    }
    disable_aslr();
    let processors = Processors::for_process();
    let is_selected = |hunt: &&BugScenario| arguments.only.is_none_or(|only| only == hunt.0);
    let scenarios = Mutex::new(SCENARIOS.iter().filter(is_selected));
    let next = || scenarios.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = |slot| {
        processors.pin(slot);
        let mut all_found = true;
        while let Some(hunt) = next() {
            let started = Instant::now();
            let found = find(hunt, arguments.seeds)?;
            all_found &= found.is_some();
            let text =
                found.unwrap_or_else(|| format!("NOT FOUND with {} seeds: {}", arguments.seeds, hunt.1));
            println!("{:<18} {:>3} s  {text}", hunt.0.name(), started.elapsed().as_secs());
        }
        Ok(all_found)
    };
    std::thread::scope(|scope| {
        let work = &work;
        let workers: Vec<_> = (0..processors.count()).map(|slot| scope.spawn(move || work(slot))).collect();
        let results = workers
            .into_iter()
            .map(|worker| worker.join().unwrap_or_else(|_| bail!("a worker thread panicked")));
        let all: Vec<bool> = results.collect::<Result<_>>()?;
        Ok(all.into_iter().all(|found| found))
    })
}

/// The seed that showed it, and how.
fn find((bug, options, invariants): &BugScenario, seeds: u64) -> Result<Option<String>> {
    let arguments = Arguments::try_parse_from(std::iter::once("tenfour-sim").chain(options.split(' ')))?;
    for seed in 1..=seeds {
        let run = |bug| {
            run_seed(&Arguments { bug, ..arguments.clone() }, seed, invariants.contains(&CORRUPTION_LOG))
        };
        let planted = run(Some(*bug))?;
        if planted.passed {
            continue;
        }
        let baseline = run(None)?;
        if !baseline.passed {
            bail!("{options}: seed {seed} violates an invariant without any planted bug:\n{}", baseline.text);
        }
        let is_expected = |line: &&str| invariants.iter().any(|invariant| line.starts_with(invariant));
        if let Some(broken) = planted.text.lines().map(str::trim_start).find(is_expected) {
            return Ok(Some(format!("seed {seed}: {broken}")));
        }
    }
    Ok(None)
}

/// Plays a seed; what a gateway logs of changed bytes counts as a broken promise where that `is_telling`.
fn run_seed(arguments: &Arguments, seed: u64, count_corruption_logs: bool) -> Result<Outcome> {
    if !count_corruption_logs {
        return SeedProcess::start(arguments, seed, None)?.wait();
    }
    let trace = NamedTempFile::new()?;
    let mut outcome = SeedProcess::start(arguments, seed, Some(trace.path()))?.wait()?;
    if String::from_utf8_lossy(&fs::read(trace.path())?).contains(CORRUPTION_LOG) {
        outcome.passed = false;
        outcome.text += &format!("\n{CORRUPTION_LOG} (logged by a gateway)");
    }
    Ok(outcome)
}

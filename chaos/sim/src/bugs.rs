//! `tenfour-sim bugs`: checks that the simulation detects the deliberately planted bugs
//! (`types/src/bugs.rs`). The command enables one bug at a time, and tries successive seeds until a
//! run violates the expected invariant. The same seed must then pass with the bug disabled.
//!
//! In the `--faults` options below, a fault is written as `kind@machine:start_ms+duration_ms`.

use crate::Arguments;
use crate::kernel::host::{CpuList, disable_aslr};
use crate::world::{SeedOutcome, SeedProcess};
use anyhow::{Result, bail};
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use tempfile::NamedTempFile;
use tenfour_types::bugs::{ARE_COMPILED_IN, Bug};

/// A bug, the simulator options that trigger it, and the violations that count as detecting it. A
/// violation is usually the id of an invariant in `docs/TESTING.md`, such as I2. It can also be
/// [`CORRUPTION_LOG_MESSAGE`].
type BugScenario = (Bug, &'static str, &'static [&'static str]);

/// Part of the message that a gateway logs when data was corrupted after it was read from disk. The
/// simulation never corrupts memory or network traffic, so this message indicates a bug. Only the
/// log reveals that bug, because the gateway's digest checks keep the corrupt data from reaching
/// clients.
const CORRUPTION_LOG_MESSAGE: &str = "shards arrived damaged but are intact";

const SCENARIOS: [BugScenario; 27] = [
    (
        Bug::AckBeforeFsync,
        "--plain --load-s 1 --clients 1 --bytes-max 10KiB --faults blackout",
        &["I2", "I7"],
    ),
    // The load is large enough for nodes to roll over to new segment files before the power fails.
    (
        Bug::DirectoryNotFsynced,
        "--plain --load-s 2.5 --bytes-max 11MiB --faults blackout@1:2400+100",
        &["I2", "I5", "I7", "I22"],
    ),
    (
        Bug::DigestIgnored,
        "--plain --load-s 1 --faults flip-bits@4:300+10,flip-bits@5:400+10,flip-bits@6:500+10",
        &["I3", "I7"],
    ),
    // A metadata replica is partitioned from the other replicas, and restarted gateways query that
    // replica first.
    (
        Bug::FollowerRead,
        "--plain --load-s 1.5 --bytes-max 10KiB --faults no-metadata@1:300+1100",
        &["I2"],
    ),
    // Responses arrive seconds late, so a gateway retries a metadata command that was already
    // applied. Other clients write the same keys before the retry.
    (
        Bug::NoCommandDeduplication,
        "--plain --load-s 2 --bytes-max 10KiB --clients 8 --timeout-scale 0.2 --faults \
         late@1:300+1700,late@2:300+1700,late@3:300+1700",
        &["I2"],
    ),
    // Slow nodes send their shards after the gateway has stopped waiting for them.
    (
        Bug::BufferReuse,
        "--plain --load-s 1.5 --bytes-max 2MiB --clients 8 --faults \
         slow@8:300+1200,slow@9:300+1200,slow@10:300+1200",
        &["I3", CORRUPTION_LOG_MESSAGE],
    ),
    // A gateway writes an object's shards to the nodes, but cannot commit the object's metadata
    // until seconds later.
    (
        Bug::GcByTimeout,
        "--plain --load-s 3 --bytes-max 100KiB --clients 8 --timeout-scale 0.2 --faults \
         no-metadata@18:500+2300",
        &["I5", "I7", "I22"],
    ),
    // A commit is delayed as in the previous scenario. Meanwhile, most of a placement group's
    // shards move to other nodes.
    (
        Bug::NoEpochCheck,
        "--plain --load-s 3 --bytes-max 100KiB --clients 6 --timeout-scale 0.2 --nodes 24 \
         --faults \
         no-metadata@28:500+2300,drain@4:520+3000,drain@5:520+3000,drain@6:520+3000,drain@7:520+3000,drain@8:520+3000,drain@9:520+3000,drain@10:520+3000,drain@11:520+3000,drain@12:520+3000,drain@13:520+3000",
        &["I5", "I7", "I22"],
    ),
    // While some nodes are down, their shards are written to substitute disks. Afterwards, the
    // shards move back to their assigned disks. The move is slowed down so that it overlaps a
    // garbage collection scan.
    (
        Bug::VerifiedCopyNotPinned,
        "--plain --load-s 3 --bytes-max 100KiB --clients 6 --timeout-scale 0.2 --faults \
         kill@4:400+900,kill@5:400+900,kill@6:400+900,kill@7:400+900,slow@4:1300+3500,slow@5:1300+3500,slow@6:1300+3500,slow@7:1300+3500,pause@8:1350+1500,pause@9:1350+1500",
        &["I5", "I22"],
    ),
    // Small objects share stripes, and some of the objects are overwritten.
    (
        Bug::LiveBytesSubtractedTwice,
        "--plain --load-s 1 --bytes-max 10KiB --clients 8 --faults none",
        &["I7"],
    ),
    // Clients try to delete locked versions, and request delete markers by version id.
    (
        Bug::NoObjectLock,
        "--load-s 1 --bytes-max 10KiB --clients 4 --faults none",
        &["I11"],
    ),
    (
        Bug::DeleteMarkerLost,
        "--load-s 1 --bytes-max 10KiB --clients 4 --faults none",
        &["I2"],
    ),
    // An expired object is overwritten after the lifecycle scan has found it, but before the scan
    // deletes it.
    (
        Bug::ExpireByKey,
        "--load-s 5 --bytes-max 10KiB --clients 4 --faults slow@18:1000+4000",
        &["I2"],
    ),
    // The workload revokes a user's access.
    (
        Bug::StalePermissions,
        "--load-s 1.5 --bytes-max 10KiB --clients 1 --faults none",
        &["I12"],
    ),
    // A bucket policy stops allowing a request that it allowed before.
    (
        Bug::StalePolicy,
        "--load-s 1.5 --bytes-max 10KiB --clients 1 --faults none",
        &["I12"],
    ),
    // The tasks that run a metadata replica's Raft logic panic, but the replica keeps sending
    // heartbeats. The other replicas therefore do not elect a new leader.
    (
        Bug::DeadRaftCoreIgnored,
        "--plain --load-s 1 --bytes-max 10KiB --clients 1 --faults raft-panic@2:300+0",
        &["I7"],
    ),
    // One of three nodes is down while its shards are read.
    (
        Bug::LostShardIsZero,
        "--plain --load-s 1 --bytes-max 100KiB --nodes 3 --faults kill@4:400+500",
        &["I3"],
    ),
    // Batch reads request keys that do not exist yet, followed by keys that do.
    (
        Bug::BatchOmitsMissingKeys,
        "--load-s 1 --bytes-max 10KiB --clients 4 --faults none",
        &["I2", "I3"],
    ),
    // A client asks a gateway to hold several object versions of the same size in memory. The
    // client then fetches all of them with one-sided RDMA reads.
    (
        Bug::LoadedCopyReused,
        "--load-s 2 --bytes-max 10KiB --clients 1 --faults none",
        &["I3"],
    ),
    // A bucket policy stops allowing reads of objects for which clients hold open handles.
    (
        Bug::HandleOutlivesPermission,
        "--load-s 2 --bytes-max 10KiB --clients 1 --faults none",
        &["I12"],
    ),
    // In a direct read, the client fetches data from the storage nodes, bypassing the gateway. Most
    // of the stored data is read this way, so the bit flips are likely to affect a direct read.
    (
        Bug::DirectReadUnverified,
        "--plain --direct-reads --load-s 1.5 --bytes-max 10KiB --clients 1 --faults \
         flip-bits@4:50+10,flip-bits@5:60+10,flip-bits@6:70+10,flip-bits@7:80+10",
        &["I3"],
    ),
    // Nodes are paused while requests for direct reads are queued in their sockets. Once resumed,
    // the nodes write to the client's memory, although the client's read call has already returned.
    (
        Bug::DirectGrantNotRevoked,
        "--plain --direct-reads --load-s 1.5 --bytes-max 10KiB --clients 1 --faults \
         pause@4:200+900,pause@5:200+900",
        &["I14"],
    ),
    // One of three nodes is dead, so its shards go to the other two.
    (
        Bug::UnboundedSubstitution,
        "--plain --nodes 3 --load-s 1 --clients 1 --faults kill@4:300+600",
        &["I15"],
    ),
    // The copy and `verify` both skip a page of the source's version listing.
    (
        Bug::ListingPageSkipped,
        "--plain --remotes --nodes 3 --load-s 1 --clients 1 --bytes-max 10KiB --faults none",
        &["I17 at 0 µs: verify reports"],
    ),
    // Writers repeat appends as if the response had been lost.
    (
        Bug::AppendDuplicated,
        "--plain --appends --nodes 3 --load-s 0.5 --clients 1 --bytes-max 10KiB --faults none",
        &["I18 at 0 µs: duplicated record"],
    ),
    // Writers compete for one offset.
    (
        Bug::AppendLost,
        "--plain --appends --nodes 3 --load-s 0.5 --clients 1 --bytes-max 10KiB --faults none",
        &["I18 at 0 µs: lost record"],
    ),
    // A node returns from a snapshot, without the shards of the objects that were stored since.
    (
        Bug::TrustRolledBackDisk,
        "--plain --nodes 3 --load-s 1.3 --clients 1 --bytes-max 10KiB --faults \
         node-rollback@4:100+1100",
        &["I22"],
    ),
];

/// Options of `tenfour-sim bugs`.
#[derive(clap::Args, Clone, Debug)]
pub struct BugsArguments {
    /// Maximum number of seeds to try for each bug. The command fails if none of them exposes the
    /// bug.
    #[arg(long, value_name = "N", default_value_t = 100)]
    seeds: u64,
    /// Search only for this bug.
    #[arg(long, value_name = "NAME", value_parser = Bug::from_name)]
    only: Option<Bug>,
    /// Do not search for these bugs.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = Bug::from_name)]
    except: Vec<Bug>,
}

/// Searches for the planted bugs in parallel, with one worker per CPU. Returns whether all were
/// detected.
pub fn search_for_bugs(arguments: &BugsArguments) -> Result<bool> {
    if !ARE_COMPILED_IN {
        bail!("this build has no planted bugs: rebuild with --features planted-bugs");
    }
    disable_aslr();
    let cpus = CpuList::from_affinity_mask();
    let is_selected = |(bug, ..): &&BugScenario| {
        arguments.only.is_none_or(|only| only == *bug) && !arguments.except.contains(bug)
    };
    let remaining_scenarios = Mutex::new(SCENARIOS.iter().filter(is_selected));
    let next_scenario = || {
        remaining_scenarios
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .next()
    };
    let run_worker = |cpu_index| {
        cpus.pin_current_thread(cpu_index);
        let mut are_all_detected = true;
        while let Some(scenario) = next_scenario() {
            let started_at = Instant::now();
            let detection_report = find_failing_seed(scenario, arguments.seeds)?;
            are_all_detected &= detection_report.is_some();
            let result_line = detection_report.unwrap_or_else(|| {
                format!(
                    "NOT FOUND: the planted bug was not detected with {} seeds; options: {}",
                    arguments.seeds, scenario.1
                )
            });
            println!(
                "{:<18} {:>3} s  {result_line}",
                scenario.0.name(),
                started_at.elapsed().as_secs()
            );
        }
        Ok(are_all_detected)
    };
    std::thread::scope(|scope| {
        let run_worker = &run_worker;
        let worker_threads: Vec<_> = (0..cpus.count())
            .map(|cpu_index| scope.spawn(move || run_worker(cpu_index)))
            .collect();
        let join_results = worker_threads.into_iter().map(|worker| {
            worker
                .join()
                .unwrap_or_else(|_| bail!("a worker thread panicked"))
        });
        let worker_results: Vec<bool> = join_results.collect::<Result<_>>()?;
        Ok(worker_results
            .into_iter()
            .all(|are_all_detected| are_all_detected))
    })
}

/// Returns a report line with the first seed that exposes the bug and the violation that it causes,
/// or `None` if no seed does.
fn find_failing_seed(
    (bug, options, expected_violations): &BugScenario,
    seed_count: u64,
) -> Result<Option<String>> {
    let arguments = Arguments::from_options(options)?;
    for seed in 1..=seed_count {
        let run_with_bug = |bug| {
            run_seed(
                &Arguments {
                    bug,
                    ..arguments.clone()
                },
                seed,
                expected_violations.contains(&CORRUPTION_LOG_MESSAGE),
            )
        };
        let outcome_with_bug = run_with_bug(Some(*bug))?;
        if outcome_with_bug.passed {
            continue;
        }
        let outcome_without_bug = run_with_bug(None)?;
        if !outcome_without_bug.passed {
            bail!(
                "with options {options}, seed {seed} violates an invariant even though no planted bug is enabled:\n{}",
                outcome_without_bug.report
            );
        }
        let is_expected_violation = |line: &&str| {
            expected_violations
                .iter()
                .filter_map(|expected_violation| line.strip_prefix(expected_violation))
                .any(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
        };
        if let Some(violation) = outcome_with_bug
            .report
            .lines()
            .map(str::trim_start)
            .find(is_expected_violation)
        {
            return Ok(Some(format!("seed {seed}: {violation}")));
        }
    }
    Ok(None)
}

/// Runs one seed. If `fail_on_corruption_log` is set, the run also fails if a gateway logs
/// `CORRUPTION_LOG_MESSAGE`.
fn run_seed(arguments: &Arguments, seed: u64, fail_on_corruption_log: bool) -> Result<SeedOutcome> {
    if !fail_on_corruption_log {
        return SeedProcess::start(arguments, seed, None)?.wait();
    }
    let trace_file = NamedTempFile::new()?;
    let mut outcome = SeedProcess::start(arguments, seed, Some(trace_file.path()))?.wait()?;
    if String::from_utf8_lossy(&fs::read(trace_file.path())?).contains(CORRUPTION_LOG_MESSAGE) {
        outcome.passed = false;
        outcome.report += &format!("\n{CORRUPTION_LOG_MESSAGE} (logged by a gateway)");
    }
    Ok(outcome)
}

//! Checks the health report that `tenfour status` displays (invariant I13 in `docs/TESTING.md`).
//! The report must never overstate how many failures the cluster can survive, and must never be
//! `ok` while all writes fail.
//!
//! While faults are injected, [`sample_health_reports`] queries the report repeatedly. For each
//! sample, it also computes its own upper bound on the fault tolerance. That bound is based on the
//! stripe metadata, and on which processes are dead or stopped. [`check_health_samples`] then
//! compares each report with its bound.
//!
//! A heavily loaded test machine causes no false alarms, because delays can only lower the reported
//! tolerance or raise the bound.
//!
//! After the run, [`verify_claimed_tolerance`] stops as many processes as the reported fault
//! tolerance allows, and checks that all data is still readable.

use crate::checks::Violation;
use crate::checks::availability::{FIRST_EXEMPT_CLIENT_ID, RECOVERY_TIMEOUT, is_gateway_faulted};
use crate::checks::convergence::{self, StripeTable};
use crate::cluster::{Cluster, META_REPLICA_COUNT};
use crate::faults::InjectedFault;
use crate::load::history::{Action, OperationRecord, Outcome};
use crate::load::workload::HistoryRecorder;
use anyhow::{Context, Result, bail};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_placement::ClusterMap;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::verdict::{Severity, Verdict};
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::{DiskId, NodeId, Shape, StripeRow};
use tokio::time::{Instant, sleep};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive samples that must overstate the fault tolerance to count as a violation. A
/// single sample can be wrong if a heartbeat was in flight when its node died.
const OVERSTATED_SAMPLES_MIN: usize = 3;
/// Minimum time for which all writes must fail to count as an outage. Shorter periods are ignored,
/// because gateways need a moment to reconnect after a fault.
const OUTAGE_DURATION_MIN_US: u64 = 10_000_000;

/// Number of additional failures of each kind that the cluster can tolerate. A field is `None` if
/// that number is unknown, or if too many failures have already occurred.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FailureTolerance {
    pub node_failures: Option<usize>,
    pub disk_failures: Option<usize>,
    pub replica_failures: Option<usize>,
}

impl FailureTolerance {
    /// Makes no claim: every tolerance is unknown.
    pub const NONE: Self = Self {
        node_failures: None,
        disk_failures: None,
        replica_failures: None,
    };

    fn from_health(health: &ClusterHealth) -> Self {
        // Misplaced shards (those not on their assigned disk) can lower the tolerance. If the
        // health report has not scanned all stripes with such shards, it warns that its tolerance
        // may be too high. Ignore the tolerance in that case.
        let tolerance = health
            .tolerance
            .filter(|_| health.stripe_redundancy.has_scanned_all_misplaced);
        let (node_failures, disk_failures) = tolerance
            .map(|tolerance| (tolerance.node_losses, tolerance.disk_losses))
            .unzip();
        Self {
            node_failures,
            disk_failures,
            replica_failures: health.tolerated_replica_failures(),
        }
    }

    /// Computes an upper bound on the fault tolerance of the stripes in `rows` while
    /// `down_process_names` are down. Deliberately shares no code with the health report that it
    /// checks.
    pub fn upper_bound<'a>(
        map: &ClusterMap,
        rows: impl Iterator<Item = &'a StripeRow>,
        down_process_names: &BTreeSet<String>,
    ) -> Self {
        let down_replica_count = down_process_names
            .iter()
            .filter(|name| name.starts_with("meta-"))
            .count();
        let tolerated_replica_failures =
            (META_REPLICA_COUNT as usize / 2).checked_sub(down_replica_count);
        let parse_node_id = |name: &String| Some(NodeId(name.strip_prefix("node-")?.parse().ok()?));
        let down_node_ids: BTreeSet<NodeId> = down_process_names
            .iter()
            .filter_map(parse_node_id)
            .collect();
        let is_disk_available = |disk_id: &DiskId| {
            !map.is_lost(*disk_id)
                && map
                    .node_of(*disk_id)
                    .is_some_and(|node_id| !down_node_ids.contains(&node_id))
        };
        let mut upper_bound = Self {
            node_failures: Some(PARITY_SHARDS),
            disk_failures: Some(PARITY_SHARDS),
            replica_failures: tolerated_replica_failures,
        };
        for row in rows {
            let disks_per_shard_including_lost = row.shards().map(|shard_index| {
                map.shard_locations(row, shard_index)
                    .filter(is_disk_available)
                    .collect()
            });
            let disks_per_shard: Vec<Vec<DiskId>> = disks_per_shard_including_lost
                .filter(|disk_ids: &Vec<DiskId>| !disk_ids.is_empty())
                .collect();
            upper_bound.node_failures = upper_bound.node_failures.min(tolerated_losses(
                &disks_per_shard,
                row.shape(),
                |disk_id| map.node_of(disk_id),
            ));
            upper_bound.disk_failures = upper_bound.disk_failures.min(tolerated_losses(
                &disks_per_shard,
                row.shape(),
                |disk_id| disk_id,
            ));
        }
        upper_bound
    }

    fn exceeds_in_any_kind(self, upper_bound: Self) -> bool {
        self.node_failures > upper_bound.node_failures
            || self.disk_failures > upper_bound.disk_failures
            || self.replica_failures > upper_bound.replica_failures
    }
}

/// Returns how many failure domains (nodes or disks) can be lost while the stripe stays readable,
/// or `None` if it is already unreadable. Assumes that the domains with the most shards are lost
/// first.
///
/// `disks_per_shard` lists the disks that may hold each shard. A shard with several such disks is
/// assumed to survive.
fn tolerated_losses<D: Ord>(
    disks_per_shard: &[Vec<DiskId>],
    shape: Shape,
    domain_of: impl Fn(DiskId) -> D,
) -> Option<usize> {
    let mut shards_per_domain: BTreeMap<D, usize> = BTreeMap::new();
    for disk_ids in disks_per_shard {
        if let [only_disk_id] = disk_ids[..] {
            *shards_per_domain
                .entry(domain_of(only_disk_id))
                .or_default() += 1;
        }
    }
    let mut sorted_shard_counts: Vec<usize> = shards_per_domain.into_values().collect();
    sorted_shard_counts.sort_unstable();
    let shards_remaining_after = |lost_domain_count| {
        disks_per_shard.len()
            - sorted_shard_counts
                .iter()
                .rev()
                .take(lost_domain_count)
                .sum::<usize>()
    };
    (0..=PARITY_SHARDS)
        .take_while(|lost_domain_count| {
            shards_remaining_after(*lost_domain_count) >= shape.data_shard_count()
        })
        .last()
}

/// The result of one query of the health report.
#[derive(Clone, Debug)]
pub struct HealthSample {
    /// When the query started, in µs.
    pub started_us: u64,
    /// When the query ended, in µs.
    pub ended_us: u64,
    /// Whether the reported health state was `ok`.
    pub is_ok: bool,
    /// The fault tolerance that the health report claimed.
    pub claimed_tolerance: FailureTolerance,
    /// An upper bound on the actual fault tolerance, valid throughout the query.
    pub upper_bound: FailureTolerance,
}

/// Samples the health report until `deadline`.
pub async fn sample_health_reports(
    cluster: &Cluster,
    metadata: &Metadata,
    history_recorder: &HistoryRecorder,
    deadline: Instant,
) -> Vec<HealthSample> {
    let mut samples = Vec::new();
    let mut earlier_table = StripeTable::read(metadata).await.ok();
    while Instant::now() < deadline {
        let query_start_us = history_recorder.now_us();
        let down_before_query = list_down_processes(cluster);
        let health = ClusterHealth::collect(metadata, HealthTimeLimits::for_monitoring_check())
            .await
            .ok();
        let query_end_us = history_recorder.now_us();
        let down_after_query = list_down_processes(cluster);
        let later_table = StripeTable::read(metadata).await.ok();
        let processes_down_throughout = down_before_query
            .intersection(&down_after_query)
            .map(|(name, _)| name.clone())
            .collect();
        let upper_bound = match (&earlier_table, &later_table) {
            (Some(earlier_table), Some(later_table)) => FailureTolerance::upper_bound(
                &earlier_table.map,
                earlier_table.stripes_unchanged_in(later_table),
                &processes_down_throughout,
            ),
            _ => FailureTolerance::upper_bound(
                &ClusterMap::default(),
                std::iter::empty(),
                &processes_down_throughout,
            ),
        };
        let is_ok = health
            .as_ref()
            .is_some_and(|health| Verdict::new(health).worst_severity == Severity::Ok);
        let claimed_tolerance = health
            .as_ref()
            .map_or(FailureTolerance::NONE, FailureTolerance::from_health);
        samples.push(HealthSample {
            started_us: query_start_us,
            ended_us: query_end_us,
            is_ok,
            claimed_tolerance,
            upper_bound,
        });
        earlier_table = later_table;
        sleep(SAMPLE_INTERVAL).await;
    }
    samples
}

/// Returns the names of the processes that are dead, or stopped by a signal. Each stopped process
/// is paired with its context switch counts from `/proc`. If the counts are the same in two calls,
/// the process did not run in between.
fn list_down_processes(cluster: &Cluster) -> BTreeSet<(String, String)> {
    let pids = cluster.running_pids();
    let entry_if_down = |name: &String| {
        let Some(pid) = pids.get(name) else {
            return Some((name.clone(), String::new()));
        };
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let context_switches = status
            .lines()
            .filter(|line| line.contains("ctxt_switches"))
            .collect();
        status
            .contains("State:\tT")
            .then(|| (name.clone(), context_switches))
    };
    cluster
        .process_names
        .iter()
        .filter_map(entry_if_down)
        .collect()
}

/// Returns up to two violations: the first time that the health report overstated the fault
/// tolerance, and the first write outage during which the report said `ok`.
pub fn check_health_samples(
    samples: &[HealthSample],
    history: &[OperationRecord],
    faults: &[InjectedFault],
) -> Vec<Violation> {
    let is_overstated_throughout = |window: &&[HealthSample]| {
        window.iter().all(|sample| {
            sample
                .claimed_tolerance
                .exceeds_in_any_kind(sample.upper_bound)
        })
    };
    let overstatement_violation = samples
        .windows(OVERSTATED_SAMPLES_MIN)
        .find(is_overstated_throughout)
        .map(|window| {
            let HealthSample {
                started_us: first_start_us,
                claimed_tolerance,
                upper_bound,
                ..
            } = &window[0];
            let text = format!(
                "the cluster reports a fault tolerance of {claimed_tolerance:?}, but its actual \
                 tolerance is at most {upper_bound:?}"
            );
            Violation {
                invariant: "I13",
                text,
                at: *first_start_us,
            }
        });
    let mut ok_periods = samples.split(|sample| !sample.is_ok);
    let outage_violation = ok_periods.find_map(|ok_samples| {
        find_outage(
            ok_samples.first()?.ended_us,
            ok_samples.last()?.started_us,
            history,
            faults,
        )
    });
    overstatement_violation
        .into_iter()
        .chain(outage_violation)
        .collect()
}

/// Looks for a write outage between `start_us` and `end_us`, and returns it as a violation. In an
/// outage, writes through healthy gateways keep failing, and no write succeeds.
fn find_outage(
    start_us: u64,
    end_us: u64,
    history: &[OperationRecord],
    faults: &[InjectedFault],
) -> Option<Violation> {
    let is_workload_put = |record: &&OperationRecord| {
        matches!(record.action, Action::Put { .. }) && record.client < FIRST_EXEMPT_CLIENT_ID
    };
    let mut puts: Vec<&OperationRecord> = history
        .iter()
        .filter(is_workload_put)
        .filter(|put| put.end_us <= end_us)
        .collect();
    puts.sort_by_key(|put| put.end_us);
    let is_unexplained_failure = |put: &OperationRecord| {
        matches!(put.outcome, Outcome::Failed(_) | Outcome::Unknown(_))
            && put.start_us >= start_us
            && !is_gateway_faulted(put, faults)
    };
    puts.split(|put| put.outcome == Outcome::Done)
        .find_map(|failure_streak| {
            let failed_puts: Vec<&&OperationRecord> = failure_streak
                .iter()
                .filter(|put| is_unexplained_failure(put))
                .collect();
            let first_failure = failed_puts.first()?;
let last_failure = failed_puts.last()?;
            let duration_us = last_failure.start_us.saturating_sub(first_failure.end_us);
            let text = format!(
                "the cluster's health was reported as ok while all {} PUTs in {} s failed; the first failure was {:?}",
                failed_puts.len(),
                duration_us / 1_000_000,
                first_failure.outcome
            );
            (duration_us >= OUTAGE_DURATION_MIN_US).then_some(Violation {
                invariant: "I13",
                text,
                at: first_failure.end_us,
            })
        })
}

/// Stops as many nodes and metadata replicas as the cluster can lose according to its health
/// report. Then verifies that every stripe still has enough intact shards, and resumes the
/// processes. Returns the names of those processes.
///
/// All shards must be intact beforehand, since the report does not account for undetected damage.
pub async fn verify_claimed_tolerance(
    cluster: &Cluster,
    metadata: &Metadata,
    seed: u64,
) -> Result<Vec<String>> {
    let (node_count, replica_count) = wait_for_claimed_tolerance(metadata).await?;
    let pids_by_name = cluster.running_pids();
    let mut rng = StdRng::seed_from_u64(seed ^ 0xd211);
    let mut victims = Vec::new();
    for (name_prefix, count) in [("node-", node_count), ("meta-", replica_count)] {
        victims.extend(
            pids_by_name
                .iter()
                .filter(|(name, _)| name.starts_with(name_prefix))
                .sample(&mut rng, count),
        );
    }
    let signal_all = |signal| {
        let pids = victims.iter().filter_map(|(_, pid)| Pid::from_raw(**pid));
        pids.filter(|pid| kill_process(*pid, signal).is_ok())
            .count()
    };
    let stopped_count = signal_all(Signal::STOP);
    let read_result = convergence::wait_until_readable(cluster, RECOVERY_TIMEOUT).await;
    signal_all(Signal::CONT);
    let victim_names: Vec<String> = victims.iter().map(|(name, _)| (*name).clone()).collect();
    if stopped_count < node_count + replica_count {
        bail!("only {stopped_count} of the processes {victim_names:?} could be stopped");
    }
    read_result.with_context(|| {
        format!("data was unreadable with {victim_names:?} stopped, although that is within the reported fault tolerance")
    })?;
    Ok(victim_names)
}

/// Waits until the health report gives a tolerance for both nodes and metadata replicas, and
/// returns the two counts.
async fn wait_for_claimed_tolerance(metadata: &Metadata) -> Result<(usize, usize)> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let claimed_tolerance =
            ClusterHealth::collect(metadata, HealthTimeLimits::for_monitoring_check())
                .await
                .map(|health| FailureTolerance::from_health(&health));
        match claimed_tolerance {
            Ok(FailureTolerance {
                node_failures: Some(node_failures),
                replica_failures: Some(replica_failures),
                ..
            }) => return Ok((node_failures, replica_failures)),
            last_result if Instant::now() > deadline => {
                bail!(
                    "all stripes are intact, but the health report still shows no fault tolerance: {last_result:?}"
                )
            }
            _ => sleep(SAMPLE_INTERVAL).await,
        }
    }
}

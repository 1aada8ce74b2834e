//! `tenfour-chaos survival`: injects faults after which the disks may hold less than the cluster
//! believes, each into a new cluster of three hosts. The health report must be true (invariant I22
//! in `docs/TESTING.md`), and the cluster must repair itself. Then another host is killed, and every
//! acknowledged object is read.

use super::machines::{Layout, SimulatedHosts};
use super::{
    HostsArguments, Workload, kill_host_and_verify, run_on_hosts, start_cluster, wait_until_healthy,
};
use crate::checks::capacity::Filler;
use crate::checks::survival::ToleranceAudit;
use crate::faults::corruption::PendingTear;
use crate::faults::volumes::{copy_durably, move_durably};
use crate::faults::wipe_dir;
use anyhow::{Context, Result, anyhow, bail};
use clap::ValueEnum;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tokio::time::{Instant, sleep};

/// The host that the faults hit.
const VICTIM: u32 = 3;
/// The host that is killed at the end.
const WITNESS: u32 = 1;
/// The host on which the victim's clone runs.
const CLONE_HOST: u32 = 4;
/// Long enough for the cluster to give up on a node or a disk.
const OUTAGE_TIME: Duration = Duration::from_secs(10);
const TEAR_ATTEMPTS_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum SurvivalFault {
    /// A node's disks go back to a snapshot.
    NodeRollback,
    /// A copy of a node runs at another address, while the original runs and reboots.
    CloneNode,
    /// A crash leaves torn and missing records on a disk.
    TornRecord,
    /// Each host runs two nodes, and one host is down for a while.
    HostLoss,
    /// A disk of a full cluster fails and is replaced, and small objects are deleted.
    ReplaceDisk,
}

/// Options of `tenfour-chaos survival`.
#[derive(clap::Args, Clone, Debug)]
pub struct SurvivalArguments {
    #[command(flatten)]
    hosts: HostsArguments,
    /// Comma-separated faults [default: all].
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    faults: Vec<SurvivalFault>,
    /// How full the cluster of `replace-disk` is.
    #[arg(long, value_name = "PERCENT", default_value_t = 97, value_parser = clap::value_parser!(u8).range(10..=97))]
    fill: u8,
}

/// Runs the test, and returns the number of faults that caused a violation.
pub async fn run_survival_test(
    arguments: SurvivalArguments,
    namespace_error: Option<anyhow::Error>,
) -> Result<usize> {
    let faults = match &arguments.faults[..] {
        [] => SurvivalFault::value_variants(),
        faults => faults,
    };
    let mut failure_count = 0;
    for fault in faults {
        let name = fault.to_possible_value().context("unnamed fault")?;
        println!("{}:", name.get_name());
        let namespace_error = namespace_error.as_ref().map(|error| anyhow!("{error:#}"));
        let test = async |hosts| run_fault(hosts, *fault, arguments.fill).await;
        failure_count += run_on_hosts(&arguments.hosts, namespace_error, test).await?;
    }
    Ok(failure_count)
}

async fn run_fault(
    mut hosts: SimulatedHosts,
    fault: SurvivalFault,
    fill_percent: u8,
) -> Result<()> {
    hosts.layout = match fault {
        SurvivalFault::HostLoss => Layout::NodePerDisk,
        SurvivalFault::ReplaceDisk => Layout::SmallDisks,
        _ => Layout::NodePerHost,
    };
    hosts.replaces_lost_disks = false;
    let metadata = start_cluster(&mut hosts).await?;
    wait_until_healthy(&metadata).await?;
    if fault == SurvivalFault::ReplaceDisk {
        replace_disk_of_full_cluster(&mut hosts, &metadata, fill_percent).await?;
    }
    let workload = Workload::new(&hosts)?;
    workload.last_killed_host_number.set(Some(VICTIM));
    let inject_and_verify = async {
        workload.wait_for_puts().await;
        match fault {
            SurvivalFault::NodeRollback => roll_back_disks(&mut hosts, &workload).await?,
            SurvivalFault::CloneNode => clone_node(&mut hosts, &workload).await?,
            SurvivalFault::TornRecord => tear_records(&mut hosts, &workload).await?,
            SurvivalFault::HostLoss => {
                hosts.kill_host(VICTIM).await?;
                workload.verify_puts_and_reads("two nodes are dead").await?;
                hosts.start_host(VICTIM)?;
            }
            SurvivalFault::ReplaceDisk => {}
        }
        audited(&hosts, &metadata, wait_until_healthy(&metadata)).await??;
        kill_host_and_verify(&mut hosts, &metadata, &workload, WITNESS).await
    };
    tokio::select! {
        result = inject_and_verify => result?,
        result = workload.store_until_failure() => result?,
    }
    hosts.check_spread()
}

/// Runs `work`, and compares the health report with the disks meanwhile.
async fn audited<T>(
    hosts: &SimulatedHosts,
    metadata: &Metadata,
    work: impl Future<Output = T>,
) -> Result<T> {
    let audit = ToleranceAudit::new(metadata.clone(), hosts.host_dirs(), Instant::now());
    let result = audit.during(work).await;
    result.map_err(|violation| anyhow!("{}: {}", violation.invariant, violation.text))
}

async fn roll_back_disks(hosts: &mut SimulatedHosts, workload: &Workload) -> Result<()> {
    let disk_dirs = hosts.disk_dirs(VICTIM);
    let snapshot_dirs = (0..).map(|index| hosts.dir().join(format!("snapshot-{index}")));
    let snapshots: Vec<_> = disk_dirs.into_iter().zip(snapshot_dirs).collect();
    hosts.kill_host(VICTIM).await?;
    for (disk_dir, snapshot_dir) in &snapshots {
        copy_durably(disk_dir, snapshot_dir)?;
    }
    hosts.start_host(VICTIM)?;
    sleep(OUTAGE_TIME).await;
    workload.wait_for_puts().await;
    hosts.kill_host(VICTIM).await?;
    for (disk_dir, snapshot_dir) in &snapshots {
        move_durably(snapshot_dir, disk_dir)?;
    }
    hosts.start_host(VICTIM)
}

async fn clone_node(hosts: &mut SimulatedHosts, workload: &Workload) -> Result<()> {
    hosts.kill_host(VICTIM).await?;
    copy_durably(&hosts.host_dir(VICTIM), &hosts.host_dir(CLONE_HOST))?;
    hosts.start_host(VICTIM)?;
    workload.wait_for_puts().await;
    hosts.start_clone(VICTIM, CLONE_HOST)?;
    workload.wait_for_puts().await;
    hosts.kill_host(VICTIM).await?;
    // A rejected copy serves only after a restart.
    hosts.kill_host(CLONE_HOST).await?;
    hosts.start_clone(VICTIM, CLONE_HOST)?;
    sleep(OUTAGE_TIME).await;
    workload.wait_for_puts().await;
    hosts.start_host(VICTIM)?;
    workload.wait_for_puts().await;
    hosts.kill_host(CLONE_HOST).await?;
    hosts.kill_host(VICTIM).await?;
    hosts.start_host(VICTIM)
}

async fn tear_records(hosts: &mut SimulatedHosts, workload: &Workload) -> Result<()> {
    for _ in 0..TEAR_ATTEMPTS_MAX {
        let pending_tear = PendingTear::new(&hosts.disk_dirs(VICTIM)[0])?;
        workload.wait_for_puts().await;
        hosts.kill_host(VICTIM).await?;
        if pending_tear.is_read_at_start()? {
            println!("{}", pending_tear.tear(&mut StdRng::seed_from_u64(1))?);
            return hosts.start_host(VICTIM);
        }
        hosts.start_host(VICTIM)?;
        sleep(OUTAGE_TIME).await;
    }
    bail!("failed to tear a record: the node started a new segment or checkpoint in every attempt")
}

async fn replace_disk_of_full_cluster(
    hosts: &mut SimulatedHosts,
    metadata: &Metadata,
    fill_percent: u8,
) -> Result<()> {
    let filler = Filler::fill(metadata.clone(), &hosts.s3_url(WITNESS), fill_percent).await?;
    println!("the cluster is {fill_percent} % full, and loses a disk");
    wipe_dir(&hosts.disk_dirs(VICTIM)[0])?;
    sleep(OUTAGE_TIME).await;
    if let Some(finding) = filler.verify_shortage_is_reported().await.context("I23")? {
        println!("{finding}");
    }
    println!("replacing the disk");
    hosts.kill_host(VICTIM).await?;
    hosts.replaces_lost_disks = true;
    hosts.start_host(VICTIM)?;
    match audited(hosts, metadata, filler.finish()).await? {
        Some(violation) => bail!("{}: {}", violation.invariant, violation.text),
        None => {
            println!("repair has finished, and deleting small objects has made space");
            Ok(())
        }
    }
}

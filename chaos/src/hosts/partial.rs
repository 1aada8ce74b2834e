//! `tenfour-chaos partial`: breaks one of three hosts only in part, one fault after another. Ten
//! seconds after each fault begins, while it lasts:
//!
//! - every request must succeed through the gateways that the fault leaves intact;
//! - the health report must name the fault;
//! - the p99 latencies are compared with those of the healthy cluster.

mod faults;

use super::machines::{INITIAL_HOST_COUNT, SimulatedHosts};
use super::{HostsArguments, retry_until_timeout, run_on_hosts, start_cluster, wait_until_healthy};
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use faults::{PartialFault, SmallDisk};
use futures::future::try_join_all;
use std::time::Duration;
use tenfour_client::{Pattern, S3};
use tenfour_metadata_client::Metadata;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::verdict::Verdict;
use tenfour_types::MetaGroupId;
use tokio::time::{Instant, sleep};

const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Further time allowed for the health report to name a fault.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const OBJECT_BYTES: u64 = 512 << 10;
const KEYS_PER_CLIENT: u64 = 16;
/// Keeps the load below what two cores can serve, so that latencies are not queueing times.
const PAUSE_BETWEEN_REQUESTS: Duration = Duration::from_millis(40);

/// Options of `tenfour-chaos partial`.
#[derive(clap::Args, Clone, Debug)]
pub struct PartialArguments {
    #[command(flatten)]
    hosts: HostsArguments,
    /// Comma-separated faults [default: all].
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    faults: Vec<PartialFault>,
    /// Duration of each measurement.
    #[arg(long, value_name = "S", default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// Runs the test, and returns the number of violations.
pub async fn run_partial_failure_test(
    arguments: PartialArguments,
    namespace_error: Option<anyhow::Error>,
) -> Result<usize> {
    let faults = match &arguments.faults[..] {
        [] => PartialFault::value_variants(),
        faults => faults,
    };
    let duration = Duration::from_secs(arguments.seconds);
    let test = async |hosts| run_faults(hosts, faults, duration).await;
    run_on_hosts(&arguments.hosts, namespace_error, test).await
}

async fn run_faults(
    mut hosts: SimulatedHosts,
    faults: &[PartialFault],
    duration: Duration,
) -> Result<()> {
    let small_disk = faults.iter().any(|fault| fault.needs_small_disk());
    let small_disk = small_disk.then(|| SmallDisk::mount(&hosts)).transpose()?;
    let metadata = start_cluster(&mut hosts).await?;
    wait_until_healthy(&metadata).await?;
    // Two clients in every measurement, so that the load is the same.
    let create_clients = |hosts: &SimulatedHosts, host_numbers: [u32; 2]| {
        let [first, second] = host_numbers.map(|number| hosts.create_s3_client(number));
        anyhow::Ok([first?, second?])
    };
    let healthy = measure(&create_clients(&hosts, [1, 2])?, duration, true).await?;
    println!(
        "{:<14} PUT p99 {:>7.1?}        GET p99 {:>7.1?}",
        "healthy", healthy.put, healthy.get
    );
    for fault in faults {
        let name = fault.to_possible_value().context("unnamed fault")?;
        let name = name.get_name();
        // Hit the host that leads group 0, where a fault does most harm.
        let leader = metadata.status().await?.leader_id(MetaGroupId(0));
        let victim = leader.context("metadata group 0 has no leader")? as u32;
        let other_hosts = [1, 2].map(|offset| (victim + offset - 1) % INITIAL_HOST_COUNT + 1);
        let clients = create_clients(&hosts, fault.intact_gateways(victim, other_hosts))?;
        fault
            .inject(&mut hosts, victim, other_hosts, small_disk.as_ref())
            .await?;
        // The load runs from the start, since gateways learn from their requests.
        // Only some probes are large, so a small MTU takes longer to detect.
        let settle_time = SETTLE_TIME
            * if *fault == PartialFault::SmallMtu {
                2
            } else {
                1
            };
        let _ = tokio::time::timeout(settle_time, measure(&clients, settle_time, false)).await;
        let faulty = measure(&clients, duration, true)
            .await
            .context(name.to_owned())?;
        let summary = expect_report(&metadata, fault.expected_report()).await;
        println!(
            "{name:<14} PUT p99 {:>7.1?} ({:.2}) GET p99 {:>7.1?} ({:.2})  {}",
            faulty.put,
            faulty.put.div_duration_f64(healthy.put),
            faulty.get,
            faulty.get.div_duration_f64(healthy.get),
            summary.context(name.to_owned())?
        );
        fault.heal(&mut hosts, victim, small_disk.as_ref()).await?;
        wait_until_healthy(&metadata)
            .await
            .context(name.to_owned())?;
    }
    hosts.check_spread()
}

/// Waits until the health report contains `text`, and returns its summary.
async fn expect_report(metadata: &Metadata, text: &str) -> Result<String> {
    retry_until_timeout(REPORT_TIMEOUT, async || {
        let limits = HealthTimeLimits::for_monitoring_check();
        let verdict = Verdict::new(&ClusterHealth::collect(metadata, limits).await?);
        let report = verdict.as_json().to_string();
        ensure!(
            report.contains(text),
            "the health report lacks {text:?}: {report}"
        );
        Ok(verdict.summary)
    })
    .await
}

struct P99Latencies {
    put: Duration,
    get: Duration,
}

/// Stores objects and reads them back. If `must_succeed` is set, fails at the first error.
async fn measure(clients: &[S3], duration: Duration, must_succeed: bool) -> Result<P99Latencies> {
    let deadline = Instant::now() + duration;
    let key_prefix: u32 = rand::random();
    let run_client = async |(client_number, client): (usize, &S3)| {
        let mut samples = Vec::new();
        for round in (0..).take_while(|_| Instant::now() < deadline) {
            let key = format!("{key_prefix}-{client_number}-{}", round % KEYS_PER_CLIENT);
            let body = Pattern::new(round, OBJECT_BYTES);
            let put_and_get = async {
                let started_at = Instant::now();
                client.put(&key, body).await.context("a PUT failed")?;
                let put_latency = started_at.elapsed();
                client
                    .get_compare(&key, &body)
                    .await
                    .context("a GET failed")?;
                anyhow::Ok((put_latency, started_at.elapsed() - put_latency))
            };
            match put_and_get.await {
                Ok(sample) => samples.push(sample),
                Err(error) if must_succeed => return Err(error),
                Err(_) => {}
            }
            sleep(PAUSE_BETWEEN_REQUESTS).await;
        }
        Ok(samples)
    };
    let samples = try_join_all(clients.iter().enumerate().map(run_client)).await?;
    let (put_latencies, get_latencies) = samples.into_iter().flatten().unzip();
    Ok(P99Latencies {
        put: p99(put_latencies),
        get: p99(get_latencies),
    })
}

fn p99(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies
        .get(latencies.len() * 99 / 100)
        .copied()
        .unwrap_or_default()
}

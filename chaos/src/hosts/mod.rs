//! `tenfour-chaos hosts`: checks that a three-host cluster survives the loss of any one host, and
//! can be expanded to five hosts.
//!
//! A client stores new objects throughout the test. Each host is killed and restarted in turn. One
//! host is also wiped, which deletes all its data. While a host is down, every acknowledged object
//! must be readable and new PUTs must succeed. The next host is killed only after the cluster
//! reports that it is healthy and can tolerate a node failure again.

mod machines;
pub mod partial;
pub mod survival;

use crate::checks::availability::RECOVERY_TIMEOUT;
use crate::checks::convergence::REPAIR_TIMEOUT;
use crate::run::{find_or_build_binary, keep_temp_dir};
use anyhow::{Context, Result, bail, ensure};
use machines::{FINAL_HOST_COUNT, INITIAL_HOST_COUNT, SimulatedHosts};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_client::{Pattern, S3};
use tenfour_daemon::connect::connect_with_retry;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::node_actions::{self, pending_slot_move_count};
use tenfour_report::stripes::fetch_all_stripes;
use tenfour_report::verdict::{Severity, Verdict};
use tenfour_types::{NodeId, Shape};
use tokio::time::{Instant, sleep};

/// Object sizes in bytes, used in rotation. One object in every `LARGE_OBJECT_INTERVAL` has
/// `LARGE_OBJECT_BYTES` instead, so that it spans two stripes.
const OBJECT_SIZES: [u64; 6] = [1, 4096, 20_000, 100_000, 300_000, 1 << 20];
const LARGE_OBJECT_INTERVAL: u64 = 100;
const LARGE_OBJECT_BYTES: u64 = 9 << 20;
/// Number of PUTs that must succeed after each change to the cluster, such as the loss of a host.
const PUTS_PER_PHASE: usize = 12;
const PUT_PAUSE: Duration = Duration::from_millis(150);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The host that loses its disks and its metadata replica.
const WIPED_HOST_NUMBER: u32 = 2;

/// Options of `tenfour-chaos hosts`.
#[derive(clap::Args, Clone, Debug)]
pub struct HostsArguments {
    /// Binary under test [default: `tenfour` in the same directory as this program].
    #[arg(long, value_name = "FILE")]
    tenfour: Option<PathBuf>,
}

/// Runs the test, and returns the number of violations. If network namespaces are unavailable, the
/// test fails when the `CI` environment variable is set, and is skipped otherwise.
pub async fn run_host_loss_test(
    arguments: HostsArguments,
    namespace_error: Option<anyhow::Error>,
) -> Result<usize> {
    run_on_hosts(&arguments, namespace_error, run_scenario).await
}

/// Creates the hosts and runs a test on them. Returns 1 if the test fails, and keeps their files.
async fn run_on_hosts(
    arguments: &HostsArguments,
    namespace_error: Option<anyhow::Error>,
    test: impl AsyncFnOnce(SimulatedHosts) -> Result<()>,
) -> Result<usize> {
    if let Some(error) = namespace_error {
        ensure!(std::env::var_os("CI").is_none(), "{error:#}");
        println!("SKIPPED: {error:#}");
        return Ok(0);
    }
    let dir = tempfile::tempdir()?;
    let hosts = SimulatedHosts::create(
        find_or_build_binary(arguments.tenfour.as_deref())?,
        dir.path(),
    )?;
    let Err(error) = test(hosts).await else {
        return Ok(0);
    };
    println!("FAILED: {error:#}");
    keep_temp_dir(Some(dir));
    Ok(1)
}

/// Starts the first three hosts, and creates the placement groups and the bucket.
async fn start_cluster(hosts: &mut SimulatedHosts) -> Result<Metadata> {
    (1..=INITIAL_HOST_COUNT).try_for_each(|host_number| hosts.start_host(host_number))?;
    let metadata = connect_with_retry(&hosts.read_cluster_section()?, RECOVERY_TIMEOUT).await?;
    wait_for_nodes(&metadata, INITIAL_HOST_COUNT * hosts.nodes_per_host()).await?;
    metadata
        .cluster_command(ClusterCommand::BuildPlacementGroups { count: None })
        .await??;
    let client = hosts.create_s3_client(1)?;
    retry_until_timeout(RECOVERY_TIMEOUT, async || {
        Ok(client.create_bucket().await?)
    })
    .await?;
    Ok(metadata)
}

async fn run_scenario(mut hosts: SimulatedHosts) -> Result<()> {
    let metadata = start_cluster(&mut hosts).await?;
    let workload = Workload::new(&hosts)?;
    tokio::select! {
        result = kill_hosts_and_expand(&mut hosts, &metadata, &workload) => result?,
        result = workload.store_until_failure() => result?,
    }
    hosts.check_spread()
}

async fn kill_hosts_and_expand(
    hosts: &mut SimulatedHosts,
    metadata: &Metadata,
    workload: &Workload,
) -> Result<()> {
    workload.verify_puts_and_reads("three hosts").await?;
    // The wiped host is not the last one to be killed. With the next host down, reads succeed only
    // if the wiped host's shards were rebuilt.
    for host_number in 1..=INITIAL_HOST_COUNT {
        kill_host_and_verify(hosts, metadata, workload, host_number).await?;
        if host_number == WIPED_HOST_NUMBER {
            hosts.wipe_host(host_number)?;
            println!("wiped host {host_number}");
        }
        hosts.start_host(host_number)?;
    }
    wait_until_healthy(metadata).await?;
    let stripe_counts_by_shape = count_stripes_by_shape(metadata).await?;
    ensure!(
        stripe_counts_by_shape.keys().max().copied() == Shape::new(8),
        "expected 8+4 as the widest stripe shape on three hosts, but found {stripe_counts_by_shape:?}"
    );

    let new_host_numbers = INITIAL_HOST_COUNT + 1..=FINAL_HOST_COUNT;
    new_host_numbers
        .clone()
        .try_for_each(|host_number| hosts.start_host(host_number))?;
    wait_for_nodes(metadata, FINAL_HOST_COUNT).await?;
    node_actions::admit_nodes(metadata, new_host_numbers.map(NodeId).collect()).await?;
    workload
        .verify_puts_and_reads("growing to five hosts")
        .await?;
    kill_host_and_verify(hosts, metadata, workload, 1).await?;
    let stripe_counts_by_shape = count_stripes_by_shape(metadata).await?;
    println!("stripes by shape: {stripe_counts_by_shape:?}");
    ensure!(
        stripe_counts_by_shape.contains_key(&Shape::FULL),
        "expected 10+4 stripes on five hosts, but none was stored"
    );
    Ok(())
}

async fn kill_host_and_verify(
    hosts: &mut SimulatedHosts,
    metadata: &Metadata,
    workload: &Workload,
    host_number: u32,
) -> Result<()> {
    println!("{}", wait_until_healthy(metadata).await?);
    workload.last_killed_host_number.set(Some(host_number));
    hosts.kill_host(host_number).await?;
    workload
        .verify_puts_and_reads(&format!("host {host_number} is dead"))
        .await
}

/// Waits until repair and rebalancing have finished, and the cluster tolerates a node failure.
/// Returns the summary of the health report.
async fn wait_until_healthy(metadata: &Metadata) -> Result<String> {
    let check_health = async || {
        let health =
            ClusterHealth::collect(metadata, HealthTimeLimits::for_monitoring_check()).await?;
        let verdict = Verdict::new(&health);
        let map = &health.status.map;
        let is_rebalanced = map.moving_slot_count() + pending_slot_move_count(map) == 0;
        let tolerates_node_failure = health
            .tolerance
            .is_some_and(|tolerance| tolerance.node_losses > 0);
        ensure!(
            verdict.worst_severity == Severity::Ok && is_rebalanced && tolerates_node_failure,
            "{verdict:?}"
        );
        Ok(verdict.summary)
    };
    retry_until_timeout(REPAIR_TIMEOUT, check_health)
        .await
        .context("timed out waiting for the cluster to finish repairing and rebalancing")
}

async fn wait_for_nodes(metadata: &Metadata, expected_node_count: u32) -> Result<()> {
    retry_until_timeout(RECOVERY_TIMEOUT, async || {
        let registered_count = metadata.refresh_map().await?.nodes.len();
        ensure!(
            registered_count == expected_node_count as usize,
            "{registered_count} of {expected_node_count} nodes have registered"
        );
        Ok(())
    })
    .await
}

async fn count_stripes_by_shape(metadata: &Metadata) -> Result<BTreeMap<Shape, usize>> {
    let mut stripe_counts_by_shape = BTreeMap::new();
    for row in fetch_all_stripes(metadata).await? {
        *stripe_counts_by_shape.entry(row.shape()).or_default() += 1;
    }
    Ok(stripe_counts_by_shape)
}

async fn retry_until_timeout<T>(
    timeout: Duration,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// The S3 clients, and the objects whose PUTs were acknowledged.
struct Workload {
    /// One client for each host's gateway, by host number.
    clients_by_host: BTreeMap<u32, S3>,
    /// The most recently killed host. Clients do not use its gateway.
    last_killed_host_number: Cell<Option<u32>>,
    acknowledged_objects: RefCell<Vec<(String, Pattern)>>,
}

impl Workload {
    fn new(hosts: &SimulatedHosts) -> Result<Self> {
        Ok(Self {
            clients_by_host: (1..=INITIAL_HOST_COUNT)
                .map(|host_number| Ok((host_number, hosts.create_s3_client(host_number)?)))
                .collect::<Result<_>>()?,
            last_killed_host_number: Cell::new(None),
            acknowledged_objects: RefCell::default(),
        })
    }

    /// Returns the client of a live gateway, chosen round-robin by `request_number`.
    fn live_gateway_client(&self, request_number: u64) -> &S3 {
        let live_clients = self
            .clients_by_host
            .iter()
            .filter(|(host_number, _)| Some(**host_number) != self.last_killed_host_number.get());
        let live_clients: Vec<&S3> = live_clients.map(|(_, client)| client).collect();
        live_clients[request_number as usize % live_clients.len()]
    }

    /// Stores objects forever, and returns only if a PUT keeps failing. Failed PUTs are retried,
    /// since their gateway may just have been killed.
    async fn store_until_failure(&self) -> Result<()> {
        for (object_number, size) in (0..).zip(OBJECT_SIZES.into_iter().cycle()) {
            let size = if object_number % LARGE_OBJECT_INTERVAL == 0 {
                LARGE_OBJECT_BYTES
            } else {
                size
            };
            let key = format!("object-{object_number}");
            let body = Pattern::new(object_number, size);
            let try_put = async || {
                Ok(self
                    .live_gateway_client(object_number)
                    .put(&key, body)
                    .await?)
            };
            retry_until_timeout(RECOVERY_TIMEOUT, try_put)
                .await
                .with_context(|| format!("failed to store {key}"))?;
            self.acknowledged_objects.borrow_mut().push((key, body));
            sleep(PUT_PAUSE).await;
        }
        bail!("the writer has used up its range of object numbers, and cannot name another object")
    }

    /// Waits until `PUTS_PER_PHASE` more PUTs have succeeded.
    async fn wait_for_puts(&self) {
        let required_object_count = self.acknowledged_objects.borrow().len() + PUTS_PER_PHASE;
        while self.acknowledged_objects.borrow().len() < required_object_count {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for more PUTs, and then reads every acknowledged object, without retries.
    async fn verify_puts_and_reads(&self, phase_name: &str) -> Result<()> {
        self.wait_for_puts().await;
        let objects = self.acknowledged_objects.borrow().clone();
        for (object_number, (key, body)) in (0..).zip(&objects) {
            let result = self
                .live_gateway_client(object_number)
                .get_compare(key, body)
                .await;
            result.with_context(|| format!("{phase_name}: failed to read {key}"))?;
        }
        println!(
            "{phase_name}: PUTs succeed, and all {} objects are readable",
            objects.len()
        );
        Ok(())
    }
}

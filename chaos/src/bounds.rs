//! `tenfour-chaos bounds`: measures how well a cluster copes with faults, and checks the results
//! against limits. It measures:
//!
//! - the time to recover after a metadata leader is killed;
//! - the time to recover after all processes are killed;
//! - the time to repair a node whose disk was wiped;
//! - how much a dead node slows reads down.
//!
//! Faults are injected one at a time into a cluster that holds data. Recovery and latency are
//! measured as clients see them.

use crate::checks::convergence;
use crate::cluster::{
    BACKUP_INTERVAL, Cluster, ClusterOptions, META_REPLICA_COUNT, ROOT_CREDENTIALS,
};
use crate::faults;
use crate::load::endpoint::BUCKET;
use crate::run::find_or_build_binary;
use anyhow::{Context, Result, bail};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;
use std::time::Duration;
use tenfour_client::{Pattern, S3};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_types::MetaGroupId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const NODE_COUNT: u32 = 14;
const GATEWAY_COUNT: u16 = 2;
/// Maximum object size. Object sizes are spread evenly between 1 byte and this value.
const OBJECT_BYTES_MAX: u64 = 8 << 20;
/// Number of concurrent writers.
const WRITER_COUNT: u64 = 4;
/// Timeout of a probe: a PUT and a GET that test whether the cluster serves requests.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of keys that are probed. Keys are spread over the metadata groups (Raft groups). This
/// many keys are enough to reach every group.
const PROBE_KEY_COUNT: u32 = 12;
/// Duration of each read latency measurement.
const LATENCY_MEASUREMENT_DURATION: Duration = Duration::from_secs(12);
/// Time for the failure detector to mark a silent node as down.
const FAILURE_DETECTION_TIME: Duration = Duration::from_secs(6);
/// Timeout of each wait for the cluster to recover. It is longer than every limit that is checked,
/// so that a recovery that exceeds its limit is still measured.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Options of `tenfour-chaos bounds`.
#[derive(clap::Args, Clone, Debug)]
pub struct BoundsArguments {
    /// Number of objects to store, 1 B to 8 MiB each.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub objects: u64,
    /// Binary under test [default: `tenfour` in the same directory as this program].
    #[arg(long, value_name = "FILE")]
    pub tenfour: Option<PathBuf>,
}

/// A measured value and its limit.
struct Measurement {
    label: &'static str,
    value: f64,
    limit: f64,
    unit: &'static str,
}

/// Runs all measurements, and returns how many exceeded their limit.
pub async fn check_recovery_limits(arguments: BoundsArguments) -> Result<usize> {
    let dir = tempfile::tempdir()?;
    let options = ClusterOptions {
        tenfour_binary: find_or_build_binary(arguments.tenfour.as_deref())?,
        node_count: NODE_COUNT,
        gateway_count: GATEWAY_COUNT,
        is_isolated: false,
        // Cached reads would hide the effect of a dead node.
        is_cache_enabled: false,
        lifecycle_day_length: None,
        should_encrypt_objects: false,
        backup_interval: BACKUP_INTERVAL,
        is_wire_encryption_disabled: false,
    };
    let mut cluster = Cluster::start(dir.path(), &options).await?;
    let result = run_measurements(&cluster, arguments.objects).await;
    cluster.stop().await?;
    let measurements = result?;
    println!("\n{:<58}{:>12}{:>12}", "", "measured", "limit");
    for Measurement {
        label,
        value: measured_value,
        limit,
        unit,
    } in &measurements
    {
        let exceeded_marker = if measured_value <= limit {
            ""
        } else {
            "   EXCEEDED"
        };
        println!("{label:<58}{measured_value:>10.1} {unit}{limit:>10.1} {unit}{exceeded_marker}");
    }
    Ok(measurements
        .iter()
        .filter(|measurement| measurement.value > measurement.limit)
        .count())
}

async fn run_measurements(cluster: &Cluster, object_count: u64) -> Result<Vec<Measurement>> {
    let clients: Vec<S3> = cluster
        .http_endpoints
        .iter()
        .map(|address| {
            S3::new(
                address,
                "us-east-1",
                BUCKET,
                ROOT_CREDENTIALS.0,
                ROOT_CREDENTIALS.1,
            )
        })
        .collect::<Result<_, _>>()?;
    clients
        .first()
        .context("no gateway serves HTTP")?
        .create_bucket()
        .await?;
    let started_at = Instant::now();
    let total_bytes = store_objects(&clients, object_count).await?;
    println!(
        "stored {object_count} objects ({} MiB) in {:.0} s",
        total_bytes >> 20,
        started_at.elapsed().as_secs_f64()
    );
    let baseline_p99_ms = measure_get_p99_ms(&clients, object_count).await?;
    let dead_node_p99_ms = measure_get_p99_with_dead_node(cluster, &clients, object_count).await?;
    println!(
        "GET p99: {baseline_p99_ms:.1} ms with all nodes up, {dead_node_p99_ms:.1} ms with a dead node"
    );
    let failover_seconds = measure_leader_failover(cluster, &clients).await?;
    let restart_seconds = measure_full_restart(cluster, &clients).await?;
    let repair_seconds = measure_wiped_node_repair(cluster).await?;
    Ok(vec![
        Measurement {
            label: "recovery after the metadata leader is killed",
            value: failover_seconds,
            limit: 3.0,
            unit: "s",
        },
        Measurement {
            label: "recovery after every process is killed",
            value: restart_seconds,
            limit: 30.0,
            unit: "s",
        },
        Measurement {
            label: "repair of one wiped node of 14",
            value: repair_seconds,
            limit: 90.0,
            unit: "s",
        },
        Measurement {
            label: "GET p99 with a dead node, relative to baseline",
            value: dead_node_p99_ms / baseline_p99_ms,
            limit: 2.0,
            unit: "x",
        },
    ])
}

fn object_key(object_number: u64) -> String {
    format!("bound/{object_number}")
}

/// Stores objects with evenly spread sizes, and returns their total size in bytes.
async fn store_objects(clients: &[S3], object_count: u64) -> Result<u64> {
    let mut writer_tasks = JoinSet::new();
    for first_object_number in 0..WRITER_COUNT {
        let clients = clients.to_vec();
        writer_tasks.spawn(async move {
            let mut stored_bytes = 0;
            for (object_number, client) in (first_object_number..object_count)
                .step_by(WRITER_COUNT as usize)
                .zip(clients.iter().cycle())
            {
                let pattern = Pattern::new(
                    object_number,
                    1 + OBJECT_BYTES_MAX * object_number / object_count.max(1),
                );
                client
                    .put(&object_key(object_number), pattern)
                    .await
                    .with_context(|| format!("failed to store object {object_number}"))?;
                stored_bytes += pattern.len();
            }
            anyhow::Ok(stored_bytes)
        });
    }
    writer_tasks.join_all().await.into_iter().sum()
}

/// Measures the p99 GET latency over the smallest eighth of the objects.
async fn measure_get_p99_ms(clients: &[S3], object_count: u64) -> Result<f64> {
    let deadline = Instant::now() + LATENCY_MEASUREMENT_DURATION;
    let mut reader_tasks = JoinSet::new();
    for (seed, client) in (0..).zip(clients.iter().cycle().take(4).cloned()) {
        reader_tasks.spawn(async move {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut latencies = Vec::new();
            while Instant::now() < deadline {
                let object_number = rng.random_range(0..object_count.div_ceil(8));
                let started_at = Instant::now();
                client
                    .get_bytes(&object_key(object_number), None)
                    .await
                    .with_context(|| format!("failed to read object {object_number}"))?;
                latencies.push(started_at.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }
    let latencies_by_reader: Result<Vec<Vec<Duration>>> =
        reader_tasks.join_all().await.into_iter().collect();
    let mut latencies = latencies_by_reader?.concat();
    latencies.sort_unstable();
    let p99_latency = latencies
        .get(latencies.len() * 99 / 100)
        .context("no GET completed during the latency measurement")?;
    Ok(p99_latency.as_secs_f64() * 1000.0)
}

async fn measure_get_p99_with_dead_node(
    cluster: &Cluster,
    clients: &[S3],
    object_count: u64,
) -> Result<f64> {
    cluster.block_restart("node-03")?;
    kill_matching_processes(cluster, |process_name| process_name == "node-03")?;
    sleep(FAILURE_DETECTION_TIME).await;
    let p99_result = measure_get_p99_ms(clients, object_count).await;
    cluster.allow_restart("node-03")?;
    faults::wait_for_processes(cluster, cluster.process_names.len(), WAIT_TIMEOUT).await?;
    p99_result
}

/// Kills the leader of the first metadata group that stores objects, and returns the seconds until
/// the cluster serves requests again.
async fn measure_leader_failover(cluster: &Cluster, clients: &[S3]) -> Result<f64> {
    let metadata = connect(&read_local_cluster_section(&cluster.dir)?).await?;
    let status = metadata.status().await?;
    let group_id = metadata
        .index_groups()
        .first()
        .copied()
        .unwrap_or(MetaGroupId(0));
    let leader_id = status
        .group_status(group_id)
        .and_then(|group_status| group_status.leader_id)
        .context("cannot measure leader failover: the metadata group has no leader")?;
    kill_matching_processes(cluster, |process_name| {
        process_name == format!("meta-{leader_id}")
    })?;
    let recovery_seconds = measure_seconds_until_serving(clients).await;
    faults::wait_for_processes(cluster, cluster.process_names.len(), WAIT_TIMEOUT).await?;
    recovery_seconds
}

async fn measure_full_restart(cluster: &Cluster, clients: &[S3]) -> Result<f64> {
    kill_matching_processes(cluster, |_| true)?;
    let recovery_seconds = measure_seconds_until_serving(clients).await;
    faults::wait_for_processes(cluster, cluster.process_names.len(), WAIT_TIMEOUT).await?;
    recovery_seconds
}

async fn measure_wiped_node_repair(cluster: &Cluster) -> Result<f64> {
    let _ = convergence::wait_for_convergence(cluster, WAIT_TIMEOUT, false)
        .await?
        .repair_result?;
    let started_at = Instant::now();
    faults::wipe_dir(&cluster.dir.join("node-07").join("target"))?;
    // Wait until the loss is detected; before that, the cluster looks healthy.
    let metadata = connect(&read_local_cluster_section(&cluster.dir)?).await?;
    while metadata.refresh_map().await?.healthy_group_count() == metadata.map().groups.len() {
        if started_at.elapsed() > WAIT_TIMEOUT {
            bail!("timed out waiting for the cluster to detect the wiped node");
        }
        sleep(Duration::from_millis(100)).await;
    }
    convergence::wait_for_convergence(cluster, WAIT_TIMEOUT, false)
        .await?
        .repair_result?;
    Ok(started_at.elapsed().as_secs_f64())
}

fn kill_matching_processes(cluster: &Cluster, is_victim: impl Fn(&str) -> bool) -> Result<()> {
    for (_, pid) in cluster
        .running_pids()
        .into_iter()
        .filter(|(process_name, _)| is_victim(process_name))
    {
        kill_process(
            Pid::from_raw(pid).context("invalid process id")?,
            Signal::KILL,
        )?;
    }
    Ok(())
}

/// Returns the time in seconds until a PUT and a GET have succeeded through every gateway, for keys
/// in every metadata group.
async fn measure_seconds_until_serving(clients: &[S3]) -> Result<f64> {
    let started_at = Instant::now();
    let probes = clients
        .iter()
        .flat_map(|client| (0..PROBE_KEY_COUNT).map(move |probe_number| (client, probe_number)));
    for (client, probe_number) in probes {
        let key = format!("probe/{probe_number}");
        loop {
            let probe = async {
                client.put(&key, Pattern::new(7, 100_000)).await?;
                client.get_bytes(&key, None).await
            };
            if matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(_))) {
                break;
            }
            if started_at.elapsed() > WAIT_TIMEOUT {
                bail!(
                    "the cluster did not resume serving requests within {} s ({META_REPLICA_COUNT} metadata replicas)",
                    WAIT_TIMEOUT.as_secs()
                );
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(started_at.elapsed().as_secs_f64())
}

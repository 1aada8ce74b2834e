//! `tenfour bench repair`: starts a temporary cluster, fails one node's disk, and measures the
//! repair.
//!
//! The failure is simulated by deleting a running node's data directory, without notifying the
//! cluster. The benchmark measures the time from the loss until every stripe has all its shards
//! again (full redundancy). It also measures the repair time, which starts only when the loss has
//! been detected. The reported CPU time covers all processes of the cluster, which is otherwise
//! idle.
//!
//! The other nodes (the helpers) reconstruct shards for the node that lost its disk. After the
//! repair, every shard is read back, and [`model`] extrapolates the results to clusters of
//! realistic sizes.

pub(super) mod model;

use super::processes::cpu_seconds;
use super::temporary;
use crate::output::write_json;
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_client::Pattern;
use tenfour_daemon::config::{self, NodeFile};
use tenfour_daemon::internal_gateway::start_internal_gateway;
use tenfour_daemon::local::layout::LocalClusterOptions;

use tenfour_daemon::local::cluster::LocalCluster;

use tenfour_daemon::local::fabric::FabricArguments;

use tenfour_daemon::table;
use tenfour_daemon::verify::verify_stripes;
use tenfour_metadata_client::api::cluster::RepairProgress;
use tenfour_report::fetch_cluster_status;
use tenfour_report::stripes::{count_misplaced_shards, fetch_all_stripes};
use tenfour_report::units::ByteSize;
use tenfour_types::{NodeId, Scaled};
use tokio::time::{Instant, sleep};

/// Id and process name of the node that loses its disk.
const FAILED_NODE_ID_AND_NAME: (NodeId, &str) = (NodeId(5), "node-05");
/// Requests in flight while objects are stored.
const PUT_CONCURRENCY: u64 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for a node's final repair progress report to arrive.
const FINAL_REPORT_DELAY: Duration = Duration::from_millis(1500);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(1800);

/// Options of `tenfour bench repair`.
#[derive(clap::Args, Clone, Debug)]
pub struct RepairArguments {
    /// Amount of object data to store before the failure. The lost disk holds a tenth of this
    /// amount, because 10+4 erasure coding spreads 1.4 times the data over 14 disks.
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    data: ByteSize,
    /// Size of each object.
    #[arg(long, value_name = "SIZE", default_value = "8MiB")]
    object: ByteSize,
    /// Maximum rate at which the failed disk's node reads for the repair, in bytes per second; 0
    /// means unlimited.
    #[arg(long, value_name = "SIZE", default_value = "0")]
    repair_bandwidth: ByteSize,
    /// Transport between the processes.
    #[command(flatten)]
    fabric: FabricArguments,
    /// Parent directory for the temporary cluster. Choose one on the disk that you want to measure.
    #[arg(long = "folder", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(flatten)]
    size: model::ModelArguments,
}

struct RepairMeasurement {
    /// Time from the disk loss until every stripe has all its shards again.
    time_to_full_redundancy: Duration,
    /// Like `time_to_full_redundancy`, but counted from when the cluster map first shows the loss.
    repair_time: Duration,
    repair_totals: RepairProgress,
    cpu_seconds: f64,
}

pub async fn run(arguments: RepairArguments) -> Result<()> {
    if arguments.size.model {
        arguments.size.print_estimates();
        return Ok(());
    }
    arguments.fabric.validate_and_apply()?;
    if arguments.object.0 == 0 || arguments.data < arguments.object {
        bail!(
            "invalid --data {} and --object {}: the object size must be greater than zero, and no \
             larger than --data",
            arguments.data,
            arguments.object
        );
    }
    let dir = temporary::create_temp_dir(arguments.dir.as_deref())?;
    eprintln!("starting a cluster in {} …", dir.path().display());
    let mut options = LocalClusterOptions::temporary(&arguments.fabric, false)?;
    options.etag_algorithm = "fast".to_owned();
    let cluster = LocalCluster::start(dir.path(), options, true).await?;
    let measurement = measure_repair(&arguments, &cluster).await;
    cluster.stop().await;
    print_and_save_results(&arguments, &measurement?)
}

async fn measure_repair(
    arguments: &RepairArguments,
    cluster: &LocalCluster,
) -> Result<RepairMeasurement> {
    store_objects(arguments, cluster).await?;
    // Start the measurement from a fully redundant cluster.
    wait_for_repair(cluster, 0).await?;
    let config_path = cluster.layout.config_file(FAILED_NODE_ID_AND_NAME.1);
    let mut node_config: NodeFile = config::read_toml_file(&config_path)?;
    node_config.repair_bandwidth = arguments.repair_bandwidth;
    config::write_private_toml(&config_path, &node_config)?;
    let disk_dir = node_config
        .disks
        .first()
        .context("cannot inject a disk failure: the chosen node has no disk in its configuration")?
        .dir
        .clone();

    let initial_cpu_seconds = cpu_seconds_by_pid(cluster)?;
    let initial_helper_bytes_read = bytes_read_by_helpers(cluster).await?;
    let initial_epoch = cluster.metadata().refresh_map().await?.epoch.0;
    eprintln!("simulating the loss of a disk: {}", disk_dir.display());
    let disk_loss_time = Instant::now();
    std::fs::remove_dir_all(&disk_dir)
        .with_context(|| format!("failed to remove {}", disk_dir.display()))?;
    let repair_time = wait_for_repair(cluster, initial_epoch).await?;
    let time_to_full_redundancy = disk_loss_time.elapsed();
    let final_cpu_seconds = cpu_seconds_by_pid(cluster)?;
    // The node that lost its disk has restarted, so its new pid has no initial reading. All CPU
    // time of the new process counts towards the repair.
    let cpu_deltas = final_cpu_seconds
        .iter()
        .map(|(pid, seconds)| seconds - initial_cpu_seconds.get(pid).unwrap_or(&0.0));
    let cpu_seconds = cpu_deltas.sum();
    sleep(FINAL_REPORT_DELAY.scaled()).await;
    let status = fetch_cluster_status(cluster.metadata()).await?;
    let mut repair_totals = status
        .repair
        .get(&FAILED_NODE_ID_AND_NAME.0)
        .copied()
        .context("the node that lost its disk has not reported any repair progress")?;
    // Include the helpers' reads in the total.
    repair_totals.bytes_read += bytes_read_by_helpers(cluster)
        .await?
        .saturating_sub(initial_helper_bytes_read);
    verify_shards(arguments, cluster).await?;
    Ok(RepairMeasurement {
        time_to_full_redundancy,
        repair_time,
        repair_totals,
        cpu_seconds,
    })
}

async fn store_objects(arguments: &RepairArguments, cluster: &LocalCluster) -> Result<()> {
    let client = temporary::create_bucket_and_client(cluster).await?;
    let object_count = arguments.data.0 / arguments.object.0;
    let object_bytes = arguments.object.0;
    eprintln!("storing {object_count} objects of {} …", arguments.object);
    let mut workers = tokio::task::JoinSet::new();
    for worker_index in 0..PUT_CONCURRENCY {
        let client = client.clone();
        workers.spawn(async move {
            for object_number in (worker_index..object_count).step_by(PUT_CONCURRENCY as usize) {
                client
                    .put(
                        &format!("{object_number:08}"),
                        Pattern::new(object_number, object_bytes),
                    )
                    .await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(result) = workers.join_next().await {
        result??;
    }
    Ok(())
}

/// Waits until the cluster map is newer than `old_epoch` and every shard is on its assigned disk.
/// Returns how long the repair took, counted from the first poll that saw a newer map. The result
/// is zero if the repair was already complete by then.
async fn wait_for_repair(cluster: &LocalCluster, old_epoch: u64) -> Result<Duration> {
    let deadline = Instant::now() + REPAIR_TIMEOUT.scaled();
    let mut newer_map_seen_at = None;
    loop {
        // Polling must be cheap, because its CPU time is included in the measurement. `refresh_map`
        // transfers the map only when it has changed.
        let map = cluster.metadata().refresh_map().await?;
        let is_degraded = map.healthy_group_count() < map.groups.len();
        let disk_ids: Vec<_> = map.disks.keys().copied().collect();
        if map.epoch.0 > old_epoch
            && !is_degraded
            && count_misplaced_shards(cluster.metadata(), &disk_ids).await? == 0
        {
            return Ok(newer_map_seen_at.map_or(Duration::ZERO, |start: Instant| start.elapsed()));
        }
        if map.epoch.0 > old_epoch {
            newer_map_seen_at.get_or_insert_with(Instant::now);
        }
        if Instant::now() > deadline {
            bail!(
                "timed out after {} s waiting for the repair to restore full redundancy",
                REPAIR_TIMEOUT.scaled().as_secs()
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the bytes read for repair by all nodes except the one that lost its disk.
async fn bytes_read_by_helpers(cluster: &LocalCluster) -> Result<u64> {
    let status = fetch_cluster_status(cluster.metadata()).await?;
    let failed_node_bytes = status
        .repair
        .get(&FAILED_NODE_ID_AND_NAME.0)
        .map_or(0, |repair| repair.bytes_read);
    Ok(tenfour_report::repair::total_progress(&status)
        .bytes_read
        .saturating_sub(failed_node_bytes))
}

fn cpu_seconds_by_pid(cluster: &LocalCluster) -> Result<BTreeMap<u32, f64>> {
    cluster
        .pids()
        .into_iter()
        .map(|pid| Ok((pid, cpu_seconds(pid)?)))
        .collect()
}

/// Reads every shard back, to verify that the measured repair was complete.
async fn verify_shards(arguments: &RepairArguments, cluster: &LocalCluster) -> Result<()> {
    let gateway =
        start_internal_gateway(&cluster.layout.cluster_section(), arguments.fabric.fabric).await?;
    let stripes = fetch_all_stripes(cluster.metadata()).await?;
    let shard_summary = verify_stripes(&gateway, &stripes).await?;
    gateway.shutdown().await;
    if shard_summary.full_width_stripe_count < shard_summary.stripe_count
        || shard_summary.stripe_count == 0
    {
        bail!(
            "only {} of {} stripes have all shards intact after the repair",
            shard_summary.full_width_stripe_count,
            shard_summary.stripe_count
        );
    }
    Ok(())
}

fn print_and_save_results(
    arguments: &RepairArguments,
    measurement: &RepairMeasurement,
) -> Result<()> {
    let RepairMeasurement {
        time_to_full_redundancy,
        repair_time,
        repair_totals,
        cpu_seconds,
    } = measurement;
    let bytes_rebuilt = repair_totals.bytes_rebuilt.max(1) as f64;
    let rebuilt_mb_per_s = bytes_rebuilt / 1e6 / repair_time.as_secs_f64().max(0.001);
    let read_amplification = repair_totals.bytes_read as f64 / bytes_rebuilt;
    let cpu_seconds_per_gib = cpu_seconds / (bytes_rebuilt / f64::from(1 << 30));
    table::print(
        &[
            "stored",
            "rebuilt",
            "shards",
            "MB/s rebuilt",
            "read amplification",
            "CPU s/GiB",
            "back to full width",
        ],
        &[vec![
            arguments.data.to_string(),
            ByteSize(repair_totals.bytes_rebuilt).to_string(),
            repair_totals.shards_rebuilt.to_string(),
            format!("{rebuilt_mb_per_s:.1}"),
            format!("{read_amplification:.2}"),
            format!("{cpu_seconds_per_gib:.2}"),
            format!("{:.1} s", time_to_full_redundancy.as_secs_f64()),
        ]],
    );
    println!();
    let mut model_arguments = arguments.size.clone();
    model_arguments.cpu = cpu_seconds_per_gib;
    model_arguments.print_estimates();
    if let Some(path) = &arguments.json {
        let json_report = json!({
            "stored_bytes": arguments.data.0, "object_bytes": arguments.object.0, "repair_bandwidth": arguments.repair_bandwidth.0,
            "shards_rebuilt": repair_totals.shards_rebuilt, "bytes_rebuilt": repair_totals.bytes_rebuilt, "bytes_read": repair_totals.bytes_read,
            "mb_per_s": rebuilt_mb_per_s, "bytes_read_per_byte": read_amplification, "cpu_seconds_per_gib": cpu_seconds_per_gib, "cpu_seconds": cpu_seconds,
            "repair_seconds": repair_time.as_secs_f64(), "full_width_seconds": time_to_full_redundancy.as_secs_f64(),
        });
        write_json(path, &json_report)?;
    }
    Ok(())
}

//! `tenfour-chaos split`: splits a large metadata group in two under client load. A metadata group
//! is a Raft group that stores the metadata of a subset of the objects.
//!
//! The test:
//!
//! 1. fills the group with synthetic objects, by writing them directly to the tables of the stopped
//!    replicas (`objects.rs`, `tables.rs`);
//! 2. restarts the cluster, and starts clients that retry failed requests;
//! 3. runs `tenfour admin split-group`, and monitors the split (`progress.rs`);
//! 4. checks that every object is in one of the two groups (`verify.rs`).
//!
//! `docs/TESTING.md` defines the invariant ids, such as I7 (availability) and I9 (process
//! stability).

mod objects;
mod progress;
mod tables;
mod verify;

use crate::checks::{self, Violation, availability, replicas};
use crate::cluster::{Cluster, ClusterOptions, META_REPLICA_COUNT, create_bucket};
use crate::load::endpoint::BUCKET;
use crate::load::history::save;
use crate::load::retrying::{self, RetryingClientStats};
use crate::load::sent::VersionRegistry;
use crate::load::versioned::VersionedBucketClient;
use crate::load::workload::{HistoryRecorder, WorkloadClient};
use crate::resources;
use crate::run::{find_or_build_binary, keep_temp_dir, open_endpoints, remove_cluster_data};
use anyhow::{Context, Result, bail};
use objects::SyntheticObjects;
use progress::SplitProgress;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata::server::bench::OBJECT_GROUP_ID;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_types::MetaGroupId;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

const NODE_AND_GATEWAY_COUNTS: (u32, u16) = (14, 2);
/// How long the load runs before the split, and again after it.
const LOAD_TIME_AROUND_SPLIT: Duration = Duration::from_secs(3);
const SPLIT_TIMEOUT_BASE_AND_PER_OBJECT: (Duration, Duration) =
    (Duration::from_secs(300), Duration::from_micros(200));
/// Interval between metadata backups. It is long enough that no backup runs during the test. A
/// backup would read all objects while the split is copying them.
const BACKUP_INTERVAL: &str = "12h";

/// Options of `tenfour-chaos split`.
#[derive(clap::Args, Clone, Debug)]
pub struct SplitArguments {
    /// Number of objects to store in the metadata group before it is split.
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1000..=1_000_000_000))]
    pub objects: u64,
    /// Kill the metadata group's leader twice: while the group's rows are being copied to the new
    /// group, and while the moved rows are being removed from the old one.
    #[arg(long)]
    pub kill_leader: bool,
    /// Number of clients per gateway and protocol (HTTP and RDMA).
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub clients: u16,
    /// Seed of the client workload.
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub seed: u64,
    /// Parent of the temporary directory that holds the cluster's data.
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Binary under test [default: `tenfour` in the same directory as this program].
    #[arg(long, value_name = "FILE")]
    pub tenfour: Option<PathBuf>,
}

/// Measurements and violations of a split run.
struct SplitReport {
    progress: SplitProgress,
    client_stats: RetryingClientStats,
    object_counts_by_group: BTreeMap<MetaGroupId, u64>,
    /// Disk usage of the largest metadata replica's directory at the end of the run.
    final_disk_bytes: u64,
    violations: Vec<Violation>,
}

/// Fills a metadata group, splits it and checks the result. Returns the number of invariant
/// violations.
pub async fn run_split_test(arguments: SplitArguments) -> Result<usize> {
    let options = ClusterOptions {
        tenfour_binary: find_or_build_binary(arguments.tenfour.as_deref())?,
        node_count: NODE_AND_GATEWAY_COUNTS.0,
        gateway_count: NODE_AND_GATEWAY_COUNTS.1,
        is_isolated: false,
        is_cache_enabled: true,
        lifecycle_day_length: None,
        should_encrypt_objects: false,
        backup_interval: BACKUP_INTERVAL,
        is_wire_encryption_disabled: false,
    };
    let parent_dir = arguments.data.clone().unwrap_or_else(std::env::temp_dir);
    tables::check_free_space(&parent_dir, arguments.objects)?;
    let temp_dir = tempfile::Builder::new()
        .prefix("tenfour-split-")
        .tempdir_in(&parent_dir)?;
    let run_dir = temp_dir.path().to_path_buf();

    let started_at = Instant::now();
    let group_id = OBJECT_GROUP_ID.0;
    println!(
        "storing {} objects in metadata group {group_id}, under {}",
        arguments.objects,
        run_dir.display()
    );
    let synthetic_objects = create_synthetic_objects(&run_dir, &options, arguments.objects).await?;
    let fill_time = started_at.elapsed();
    println!(
        "stored the objects in {:.0} s; splitting the metadata group under load",
        fill_time.as_secs_f64()
    );

    let recorder = HistoryRecorder::default();
    let start_unix_time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let mut cluster = Cluster::start(&run_dir, &options).await?;
    let split_result = LocalSet::new()
        .run_until(split_and_verify(
            &cluster,
            &options.tenfour_binary,
            &arguments,
            &synthetic_objects,
            &recorder,
        ))
        .await;
    save(&run_dir.join("history.jsonl"), &recorder.records())?;
    let stop_result = cluster.stop().await;
    let report_result = split_result.map(|mut report| {
        if let Err(error) = stop_result {
            report
                .violations
                .push(Violation::new("I9", format!("{error:#}")));
        }
        let run_start_unix_us = u64::try_from(start_unix_time.as_micros()).unwrap_or(0);
        report.violations.extend(resources::check_exits(
            &cluster,
            &report.progress.leader_kills,
            run_start_unix_us,
        ));
        report
    });
    if !report_result
        .as_ref()
        .is_ok_and(|report| report.violations.is_empty())
    {
        // Keep the logs and history for diagnosis, but not the bulky data.
        remove_cluster_data(&cluster.dir)?;
        keep_temp_dir(Some(temp_dir));
    }
    let report = report_result?;
    print_report(&arguments, fill_time, &report);
    Ok(report.violations.len())
}

/// Bootstraps a cluster in `dir` and stops it. Then writes the objects directly to the tables of
/// its metadata replicas.
async fn create_synthetic_objects(
    dir: &Path,
    options: &ClusterOptions,
    object_count: u64,
) -> Result<SyntheticObjects> {
    let mut cluster = Cluster::start(dir, options).await?;
    let objects = SyntheticObjects::create(&cluster, object_count).await;
    cluster.stop().await?;
    let objects = objects?;
    let cluster_dir = cluster.dir.clone();
    let fill_task = tokio::task::spawn_blocking(move || {
        tables::fill_replica_tables(&cluster_dir, &objects).map(|()| objects)
    });
    fill_task.await?
}

/// Splits the metadata group under load, and then checks the invariants.
async fn split_and_verify(
    cluster: &Cluster,
    tenfour_binary: &Path,
    arguments: &SplitArguments,
    objects: &SyntheticObjects,
    recorder: &HistoryRecorder,
) -> Result<SplitReport> {
    let metadata_client = connect(&read_local_cluster_section(&cluster.dir)?).await?;
    if let Err(error) = metadata_client
        .cluster_command(ClusterCommand::EndLease {
            lease: objects.lease_id,
        })
        .await?
    {
        bail!("failed to end the gateway lease used to store the synthetic objects: {error}");
    }
    let http_address = cluster
        .http_endpoints
        .first()
        .context("no gateway serves HTTP")?;
    create_bucket(http_address, BUCKET).await?;
    VersionedBucketClient::create(http_address).await?;
    let endpoints = open_endpoints(cluster, &VersionRegistry::default()).await?;
    let initial_usage = resources::usage_by_process(cluster);

    let (stop_sender, stop_receiver) = watch::channel(false);
    let mut client_tasks = JoinSet::new();
    let client_endpoints = endpoints
        .iter()
        .flat_map(|endpoint| std::iter::repeat_n(endpoint, arguments.clients.into()));
    for (client_id, endpoint) in (0..).zip(client_endpoints) {
        let workload_client = WorkloadClient::new(
            client_id,
            endpoint.clone(),
            recorder.clone(),
            arguments.seed,
        );
        client_tasks.spawn_local(retrying::run_retrying_client(
            workload_client,
            stop_receiver.clone(),
        ));
    }
    sleep(LOAD_TIME_AROUND_SPLIT).await;
    request_split(cluster, tenfour_binary).await?;
    let timeout = SPLIT_TIMEOUT_BASE_AND_PER_OBJECT.0
        + SPLIT_TIMEOUT_BASE_AND_PER_OBJECT.1
            * u32::try_from(arguments.objects).unwrap_or(u32::MAX);
    let progress = SplitProgress::monitor_until_complete(
        cluster,
        &metadata_client,
        recorder,
        arguments.kill_leader,
        timeout,
    )
    .await;
    sleep(LOAD_TIME_AROUND_SPLIT).await;
    stop_sender.send_replace(true);
    let client_stats = client_tasks
        .join_all()
        .await
        .into_iter()
        .fold(RetryingClientStats::default(), RetryingClientStats::merge);
    let progress = progress?;
    println!("  the split is complete; verifying the objects");

    let request_violations = client_stats
        .failure_messages
        .iter()
        .map(|text| Violation::new("I7", format!("request never succeeded: {text}")));
    let mut violations: Vec<Violation> = request_violations.collect();
    violations.extend(
        availability::verify_all_data_readable(&endpoints, recorder, arguments.seed)
            .await
            .1,
    );
    let (object_counts_by_group, object_violations) =
        verify::verify_objects_after_split(cluster, &metadata_client, objects).await?;
    violations.extend(object_violations);
    violations.extend(
        replicas::compare_replica_states(&metadata_client, META_REPLICA_COUNT as usize).await,
    );
    violations.extend(resources::check_usage(
        &initial_usage,
        &resources::usage_by_process(cluster),
    ));
    let history = recorder.records();
    violations.extend(tokio::task::spawn_blocking(move || checks::check(&history)).await?);
    Ok(SplitReport {
        progress,
        client_stats,
        object_counts_by_group,
        final_disk_bytes: progress::largest_replica_bytes(cluster),
        violations,
    })
}

/// Requests the split with `tenfour admin split-group`, as an operator would.
async fn request_split(cluster: &Cluster, tenfour_binary: &Path) -> Result<()> {
    let group_id = OBJECT_GROUP_ID.0.to_string();
    let mut command = Command::new(tenfour_binary);
    command
        .args(["admin", "split-group", &group_id, "--yes", "--data"])
        .arg(&cluster.dir);
    let output = command.output().await?;
    if !output.status.success() {
        bail!(
            "tenfour admin split-group failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}

fn print_report(arguments: &SplitArguments, fill_time: Duration, report: &SplitReport) {
    let SplitReport {
        progress,
        client_stats,
        object_counts_by_group: object_counts,
        final_disk_bytes,
        violations,
    } = report;
    let print_line = |label: &str, value: String| println!("{label:<44}{value:>16}");
    let format_seconds = |duration: Duration| format!("{:.1} s", duration.as_secs_f64());
    println!();
    print_line("objects", arguments.objects.to_string());
    object_counts.iter().for_each(|(group, count)| {
        print_line(
            &format!("  in metadata group {}", group.0),
            count.to_string(),
        );
    });
    print_line("time to store the objects", format_seconds(fill_time));
    progress
        .phase_durations
        .iter()
        .for_each(|(phase, duration)| {
            print_line(progress::phase_label(*phase), format_seconds(*duration));
        });
    print_line("leaders killed", progress.leader_kills.len().to_string());
    print_line("client requests", client_stats.request_count.to_string());
    print_line("  retries", client_stats.retry_count.to_string());
    print_line("  failed", client_stats.failure_messages.len().to_string());
    print_line(
        "maximum latency, with retries",
        format_seconds(client_stats.max_latency),
    );
    print_line(
        "peak memory of a metadata replica",
        format!("{} MiB", progress.peak_memory_kib >> 10),
    );
    print_line(
        "peak disk usage of a replica",
        format!("{} MiB", progress.peak_disk_bytes >> 20),
    );
    print_line(
        "final disk usage of a replica",
        format!("{} MiB", final_disk_bytes >> 20),
    );
    println!("\n{} violations", violations.len());
    for Violation {
        invariant, text, ..
    } in violations
    {
        println!("{invariant}: {text}");
    }
}

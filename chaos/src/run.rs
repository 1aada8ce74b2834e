//! Executes one chaos test run: starts a cluster, applies load and faults, reads everything back,
//! and checks the invariants.
//!
//! `docs/TESTING.md` defines the invariants. This file refers to I7 (availability), I9 (process
//! stability) and I13 (accurate health reports).
//!
//! A gateway serves the S3 API. It erasure-codes object data into stripes, whose shards are stored
//! on the storage nodes.

use crate::checks;
use crate::checks::Violation;
use crate::checks::appends::AppendWorkload;
use crate::checks::availability;
use crate::checks::availability::{
    RECOVERY_TIMEOUT, verify_all_data_readable, verify_endpoints_accept_writes,
};
use crate::checks::cache::CacheWorkload;
use crate::checks::convergence::{
    self, REPAIR_TIMEOUT, StripeTable, unreachable_cluster_violation,
};
use crate::checks::disks::{self, DiskReport};
use crate::checks::handles;
use crate::checks::health;
use crate::checks::intruders::{Intruder, IntruderReport};
use crate::checks::replicas::ElectionMonitor;
use crate::checks::shares::ShareWorkload;
use crate::checks::survival::{HostDir, ToleranceAudit};
use crate::cluster::{
    BACKUP_INTERVAL, Cluster, ClusterOptions, META_REPLICA_COUNT, create_bucket,
    harness_gateway_config,
};
use crate::faults::proxy::FaultInjectingProxy;
use crate::faults::{InjectedFault, inject_faults, is_mount_point, wait_for_processes};
use crate::load::direct::DirectReader;
use crate::load::endpoint::{BUCKET, Endpoint};
use crate::load::history::{OperationRecord, save};
use crate::load::permissions;
use crate::load::remotes::RemoteWorkload;
use crate::load::sent::VersionRegistry;
use crate::load::sharing;
use crate::load::versioned::VersionedBucketClient;
use crate::load::workload::{HistoryRecorder, WorkloadClient};
use crate::report::RunReport;
use crate::schedule::{FaultKind, ProcessCounts, is_small_cluster, plan_faults};
use crate::{html, resources};
use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use tenfour_daemon::connect::read_local_cluster_section;
use tenfour_types::level::{APPEND_LEVEL, CACHE_BUCKETS_LEVEL, SHARES_LEVEL};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

/// How long the load runs before the first fault, and again after the last.
const FAULT_FREE_TIME: Duration = Duration::from_secs(4);
/// Minimum time to wait for all stripes to be repaired, even if `REPAIR_TIMEOUT` has already passed
/// since the last fault.
const MIN_REPAIR_WAIT: Duration = Duration::from_secs(20);
/// Each gateway has one client that connects through a fault-injecting proxy. That client's id is
/// this value plus the gateway's number.
const PROXY_CLIENT_ID_BASE: u16 = 900;
const CACHE_TICK: Duration = Duration::from_millis(300);
/// Long enough for a log to count as idle between two appends, so that it is merged as it grows.
const APPEND_TICK: Duration = Duration::from_millis(400);

/// Options of `tenfour-chaos run`.
#[derive(clap::Args, Clone, Debug)]
pub struct RunArguments {
    /// Seed of the run [default: random].
    #[arg(long, value_name = "S")]
    pub seed: Option<u64>,
    /// Duration of the load, in minutes.
    #[arg(long, value_name = "M", default_value_t = 1.0)]
    pub minutes: f64,
    /// Number of storage nodes.
    #[arg(long, value_name = "N", default_value_t = 14)]
    pub nodes: u32,
    /// Number of gateways.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(2..=8))]
    pub gateways: u16,
    /// Number of clients per gateway and protocol (HTTP and RDMA).
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub clients: u16,
    /// Comma-separated fault kinds to inject, or `none` [default: all].
    #[arg(long, value_name = "LIST")]
    pub faults: Option<String>,
    /// Treat orphaned shards (shards on disk that belong to no stripe in the metadata) as a
    /// violation.
    #[arg(long)]
    pub no_orphans: bool,
    /// Directory in which to keep the history, logs and report. If an invariant was violated, the
    /// cluster's data is kept there too.
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// Binary under test [default: `tenfour` in the same directory as this program].
    #[arg(long, value_name = "FILE")]
    pub tenfour: Option<PathBuf>,
}

impl Default for RunArguments {
    fn default() -> Self {
        Self {
            seed: None,
            minutes: 1.0,
            nodes: 14,
            gateways: 2,
            clients: 3,
            faults: None,
            no_orphans: false,
            keep: None,
            tenfour: None,
        }
    }
}

impl RunArguments {
    /// Returns the fault kinds selected by `--faults`.
    pub fn fault_kinds(&self) -> Result<Vec<FaultKind>> {
        let Some(fault_list) = &self.faults else {
            // Omit `FillDisk` for a small cluster. Such a cluster rejects writes by design while a
            // node's only disk is full.
            let is_tolerated = |kind: &FaultKind| {
                *kind != FaultKind::FillDisk || !is_small_cluster(self.nodes as usize)
            };
            return Ok(FaultKind::value_variants()
                .iter()
                .copied()
                .filter(is_tolerated)
                .collect());
        };
        let parse_kind = |name: &str| {
            FaultKind::from_str(name, false).map_err(|_| {
                let known_kinds: Vec<&str> = FaultKind::value_variants()
                    .iter()
                    .map(|kind| kind.name())
                    .collect();
                anyhow::anyhow!(
                    "--faults: unknown fault kind {name:?}: expected {}, or none",
                    known_kinds.join(", ")
                )
            })
        };
        match fault_list.as_str() {
            "none" => Ok(Vec::new()),
            fault_list => fault_list.split(',').map(parse_kind).collect(),
        }
    }
}

/// Returns the path of the binary under test: `explicit_path` if given, otherwise the `tenfour`
/// next to this program. Under `cargo run`, that default binary is rebuilt first, because it could
/// be stale.
pub fn find_or_build_binary(explicit_path: Option<&Path>) -> Result<PathBuf> {
    let binary_path = match explicit_path {
        Some(explicit_path) => explicit_path.to_path_buf(),
        None => std::env::current_exe()?.with_file_name("tenfour"),
    };
    if explicit_path.is_none()
        && let Some(cargo_path) = std::env::var_os("CARGO")
    {
        build_binary(&cargo_path, &binary_path)?;
    }
    if !binary_path.is_file() {
        let path = binary_path.display();
        bail!(
            "{path} does not exist: build it (cargo build --release), or specify a binary with \
             --tenfour"
        );
    }
    Ok(binary_path)
}

/// Builds `binary_path` with the cargo profile that this program was built with.
fn build_binary(cargo_path: &OsStr, binary_path: &Path) -> Result<()> {
    let profile = match binary_path
        .parent()
        .and_then(Path::file_name)
        .and_then(OsStr::to_str)
    {
        Some("debug") | None => "dev",
        Some(profile_dir_name) => profile_dir_name,
    };
    let manifest_path = concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/Cargo.toml");
    let status = Command::new(cargo_path)
        .args([
            "build",
            "--manifest-path",
            manifest_path,
            "--profile",
            profile,
        ])
        .status()?;
    ensure!(
        status.success(),
        "failed to build {}: {status}",
        binary_path.display()
    );
    Ok(())
}

/// Executes a test run, and returns the number of invariant violations.
///
/// `namespace_error` is set if private network and mount namespaces could not be created. Without
/// them, the run cannot partition the network or fill disks.
pub async fn run_chaos_test(
    arguments: RunArguments,
    namespace_error: Option<anyhow::Error>,
) -> Result<usize> {
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::random_range(0..1_000_000));
    println!("seed {seed}");
    let mut fault_kinds = arguments.fault_kinds()?;
    if let Some(error) =
        namespace_error.filter(|_| fault_kinds.iter().any(|kind| kind.needs_namespaces()))
    {
        if arguments.faults.is_some() {
            bail!(
                "the faults selected with --faults require private network and mount namespaces: {error:#}"
            );
        }
        println!(
            "skipping the fault kinds cut-node, cut-meta, cut-gateway and fill-disk, which require private namespaces: {error:#}"
        );
        fault_kinds.retain(|kind| !kind.needs_namespaces());
    }
    let minutes = arguments.minutes;
    if !(0.2..=24.0 * 60.0).contains(&minutes) {
        bail!("invalid --minutes {minutes}: must be between 0.2 and 1440");
    }
    let temp_dir = arguments
        .keep
        .is_none()
        .then(tempfile::tempdir)
        .transpose()?;
    let keep_dir = arguments.keep.as_deref();
    let run_dir = keep_dir
        .or(temp_dir.as_ref().map(TempDir::path))
        .context("the run has no working directory")?
        .to_path_buf();
    let report = match run_on_new_cluster(&arguments, seed, &fault_kinds, &run_dir).await {
        Ok(report) => report,
        Err(error) => {
            keep_temp_dir(temp_dir);
            return Err(error);
        }
    };
    save_faults(&run_dir.join("faults.jsonl"), &report)?;
    std::fs::write(run_dir.join("report.html"), html::render_page(&report))?;
    println!("{}", report.render_text());
    if report.violations.is_empty() {
        remove_cluster_data(&run_dir.join("cluster"))?;
    }
    if !report.violations.is_empty() {
        keep_temp_dir(temp_dir);
    }
    Ok(report.violations.len())
}

/// Keeps the temporary directory of a failed run for diagnosis.
pub fn keep_temp_dir(temp_dir: Option<TempDir>) {
    if let Some(temp_dir) = temp_dir {
        println!(
            "kept the run's files for diagnosis in {}",
            temp_dir.keep().display()
        );
    }
}

/// Starts a cluster in `run_dir`, runs the load and faults, and stops the cluster. Then checks the
/// process exits and the disks.
async fn run_on_new_cluster(
    arguments: &RunArguments,
    seed: u64,
    fault_kinds: &[FaultKind],
    run_dir: &Path,
) -> Result<RunReport> {
    let options = ClusterOptions {
        tenfour_binary: find_or_build_binary(arguments.tenfour.as_deref())?,
        node_count: arguments.nodes,
        gateway_count: arguments.gateways,
        is_isolated: fault_kinds.iter().any(|kind| kind.needs_namespaces()),
        is_cache_enabled: true,
        // Gateways repack small objects into new stripes once a day. Shorten that interval
        // (`lifecycle_day_length`), so that repacking happens during the run.
        lifecycle_day_length: Some(Duration::from_secs(20)),
        should_encrypt_objects: encrypts_objects(seed),
        backup_interval: BACKUP_INTERVAL,
        is_wire_encryption_disabled: false,
    };
    let mut cluster = Cluster::start(run_dir, &options).await?;
    let recorder = HistoryRecorder::default();
    let start_unix_time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let load_result = LocalSet::new()
        .run_until(run_load_and_faults(
            &cluster,
            arguments,
            seed,
            fault_kinds,
            &recorder,
        ))
        .await;
    // Save the history even if the run failed, so that it can still be checked.
    save(&run_dir.join("history.jsonl"), &recorder.records())?;
    let stop_result = cluster.stop().await;
    let (mut report, stripe_table) = load_result?;
    if let Err(error) = stop_result {
        report
            .violations
            .push(Violation::new("I9", format!("{error:#}")));
    }
    let run_start_unix_us = u64::try_from(start_unix_time.as_micros()).unwrap_or(0);
    report.violations.extend(resources::check_exits(
        &cluster,
        &report.faults,
        run_start_unix_us,
    ));
    let logs = cluster.logs();
    let may_fill_disks = report
        .faults
        .iter()
        .any(|fault| fault.kind == FaultKind::FillDisk);
    let log_lines = logs.values().flat_map(|log| log.lines());
    report.violations.extend(checks::spread::check_spread(
        log_lines,
        may_fill_disks,
        |node| node,
    ));
    if let Some(stripe_table) = stripe_table {
        let cluster_dir = run_dir.join("cluster");
        let forbid_orphans = arguments.no_orphans;
        let disk_check_task = tokio::task::spawn_blocking(move || {
            disks::check(&cluster_dir, &stripe_table, forbid_orphans)
        });
        let (disk_report, disk_violations) = disk_check_task.await?;
        report.violations.extend(disk_violations);
        report.disk_report = disk_report;
    }
    Ok(report)
}

/// Whether the run with this seed encrypts its objects. Such a run cannot use direct reads, in
/// which the nodes write object data straight into the client's memory.
fn encrypts_objects(seed: u64) -> bool {
    seed % 2 == 1
}

fn save_faults(path: &Path, report: &RunReport) -> Result<()> {
    let lines: Result<Vec<String>, _> = report.faults.iter().map(serde_json::to_string).collect();
    Ok(std::fs::write(path, lines?.join("\n") + "\n")?)
}

/// Removes the data of the cluster's processes, but keeps their logs.
pub fn remove_cluster_data(cluster_dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(cluster_dir)?
        .flatten()
        .filter(|entry| entry.file_name() != "logs")
    {
        let disk_dir = entry.path().join("target");
        if is_mount_point(&disk_dir) {
            std::process::Command::new("umount")
                .arg(&disk_dir)
                .status()?;
        }
        match entry.path() {
            dir if dir.is_dir() => std::fs::remove_dir_all(dir)?,
            file => std::fs::remove_file(file)?,
        }
    }
    Ok(())
}

/// Runs the load and faults. Once the load has started, failures are reported as violations rather
/// than errors.
///
/// Returns the report and the final stripe table, which holds the metadata of all stripes. The
/// table is `None` if it could not be read after the cluster became idle.
async fn run_load_and_faults(
    cluster: &Cluster,
    arguments: &RunArguments,
    seed: u64,
    fault_kinds: &[FaultKind],
    recorder: &HistoryRecorder,
) -> Result<(RunReport, Option<StripeTable>)> {
    let load_duration = Duration::from_secs_f64(arguments.minutes * 60.0);
    let http_address = cluster
        .http_endpoints
        .first()
        .context("no gateway serves HTTP")?;
    create_bucket(http_address, BUCKET).await?;
    VersionedBucketClient::create(http_address).await?;
    let version_registry = VersionRegistry::default();
    let endpoints = open_endpoints(cluster, &version_registry).await?;
    let mut direct_readers = Vec::new();
    for endpoint in cluster
        .rdma_endpoints
        .iter()
        .filter(|_| !encrypts_objects(seed))
    {
        direct_readers.push(DirectReader::connect_and_store_objects(endpoint, seed).await?);
    }
    let cluster_section = read_local_cluster_section(&cluster.dir)?;
    let gateway_config_path = cluster.dir.join("gateway-1/config.toml");
    let remote_workload = RemoteWorkload::start(
        &cluster_section,
        &gateway_config_path,
        &cluster.http_endpoints,
        0,
        seed,
    )
    .await?;
    let metadata_client = tenfour_daemon::connect::connect(&cluster_section).await?;
    let level = metadata_client.refresh_level().await?.level;
    // Other seeds cover the default, in which gateways and disks schedule nothing.
    let mut share_workload = None;
    if level >= SHARES_LEVEL && seed.is_multiple_of(3) {
        share_workload =
            Some(ShareWorkload::start(&metadata_client, &cluster.http_endpoints).await?);
    }
    let process_count = cluster.running_pids().len();
    let initial_usage = resources::usage_by_process(cluster);
    let deadline = Instant::now() + load_duration;
    let remote_task = tokio::task::spawn_local(remote_workload.run(deadline));
    let mut client_tasks = JoinSet::new();
    let client_endpoints = endpoints
        .iter()
        .flat_map(|endpoint| std::iter::repeat_n(endpoint, arguments.clients.into()));
    for (client_id, endpoint) in (0..).zip(client_endpoints) {
        client_tasks.spawn_local(
            WorkloadClient::new(client_id, endpoint.clone(), recorder.clone(), seed).run(deadline),
        );
    }
    let mut direct_read_tasks = JoinSet::new();
    for reader in direct_readers {
        direct_read_tasks.spawn_local(reader.run(deadline));
    }
    let mut proxies = Vec::new();
    for (gateway_number, address) in (1..).zip(&cluster.http_endpoints) {
        let proxy = FaultInjectingProxy::start(address, seed).await?;
        let endpoint = Endpoint::open(
            format!("gateway-{gateway_number} proxy"),
            &proxy.url,
            version_registry.clone(),
        )
        .await?;
        let endpoint = endpoint.with_versioned_bucket(&proxy.url);
        client_tasks.spawn_local(
            WorkloadClient::new(
                PROXY_CLIENT_ID_BASE + gateway_number,
                endpoint,
                recorder.clone(),
                seed,
            )
            .run(deadline),
        );
        proxies.push(proxy);
    }
    let mut intruder_tasks = JoinSet::new();
    for (intruder_index, address) in (0..).zip(&cluster.http_endpoints) {
        let unauthorized_client = Intruder::new(
            intruder_index,
            address,
            recorder.clone(),
            version_registry.clone(),
            seed,
        )?;
        intruder_tasks.spawn_local(unauthorized_client.run(deadline));
    }
    let mut append_task = None;
    if level >= APPEND_LEVEL {
        let workload = AppendWorkload::start(
            metadata_client.clone(),
            &cluster.http_endpoints,
            &cluster.rdma_endpoints,
            recorder.clone(),
            APPEND_TICK,
        )
        .await?;
        append_task = Some(tokio::task::spawn_local(workload.run(seed, deadline)));
    } else {
        println!("appends: skipped, because the cluster's level is below {APPEND_LEVEL}");
    }
    let mut cache_task = None;
    if level >= CACHE_BUCKETS_LEVEL {
        let workload =
            CacheWorkload::start(metadata_client.clone(), &cluster.http_endpoints).await?;
        cache_task = Some(tokio::task::spawn_local(
            workload.run(seed, CACHE_TICK, deadline),
        ));
    }
    let share_task =
        share_workload.map(|workload| tokio::task::spawn_local(workload.run(deadline)));
    let election_monitor_task = tokio::spawn(ElectionMonitor::poll_replicas(
        metadata_client.clone(),
        META_REPLICA_COUNT as usize,
        recorder.clone(),
        deadline,
    ));
    let mut permission_tasks = JoinSet::new();
    permission_tasks.spawn(permissions::run_permission_workload(
        metadata_client.clone(),
        cluster.http_endpoints.clone(),
        recorder.clone(),
        seed,
        deadline,
    ));
    permission_tasks.spawn(sharing::run_bucket_policy_workload(
        metadata_client.clone(),
        cluster.http_endpoints.clone(),
        recorder.clone(),
        seed,
        deadline,
    ));
    let http_and_rdma_addresses = cluster
        .http_endpoints
        .iter()
        .cloned()
        .zip(cluster.rdma_endpoints.clone());
    let object_handle_workload = handles::run_handle_workload(
        metadata_client.clone(),
        http_and_rdma_addresses.collect(),
        recorder.clone(),
        seed,
        deadline,
    );
    let object_handle_task = tokio::task::spawn_local(object_handle_workload);
    let process_counts = ProcessCounts {
        node_count: arguments.nodes,
        meta_replica_count: META_REPLICA_COUNT,
        gateway_count: arguments.gateways.into(),
    };
    let planned_faults = plan_faults(
        seed,
        load_duration.saturating_sub(2 * FAULT_FREE_TIME),
        fault_kinds,
        process_counts,
    );
    let inject_faults_and_await_restarts = async {
        sleep(FAULT_FREE_TIME.min(load_duration / 4)).await;
        let faults = inject_faults(cluster, &metadata_client, planned_faults, recorder, seed).await;
        (
            faults,
            Instant::now(),
            wait_for_processes(cluster, process_count, RECOVERY_TIMEOUT).await,
        )
    };
    let ((faults, faults_ended_at, restart_result), health_samples) = tokio::join!(
        inject_faults_and_await_restarts,
        health::sample_health_reports(cluster, &metadata_client, recorder, deadline)
    );
    client_tasks.join_all().await;
    let mut intruder_report = IntruderReport::default();
    intruder_tasks
        .join_all()
        .await
        .into_iter()
        .for_each(|report| intruder_report.merge(report));
    let election_monitor = election_monitor_task.await?;
    let mut violations = election_monitor.violations.clone();
    violations.append(&mut intruder_report.violations);
    let object_handle_report = object_handle_task.await?;
    println!(
        "object handles: {} reads and {} revocations verified; {} operations failed",
        object_handle_report.verified_read_count,
        object_handle_report.verified_revocation_count,
        object_handle_report.operation_errors.len()
    );
    violations.extend(object_handle_report.into_violations(!faults.is_empty()));
    for report in direct_read_tasks.join_all().await {
        println!(
            "direct reads: {} verified, {} cancelled",
            report.direct_read_count, report.cancelled_read_count
        );
        violations.extend(report.violations);
    }
    if let Err(error) = &restart_result {
        violations.push(Violation::new("I9", format!("{error:#}")));
    }
    // Write through every endpoint before the final reads. The objects that these writes replace
    // are then garbage-collected while the reads run.
    violations.extend(verify_endpoints_accept_writes(&endpoints, recorder, seed).await);
    let (final_read_count, read_violations) =
        verify_all_data_readable(&endpoints, recorder, seed).await;
    violations.extend(read_violations);
    // Recovery time is measured from the end of the faults. Recovery is complete once all processes
    // are running again and the last failed operation has ended. The final reads cannot be used for
    // this measurement, because they start only when the load ends.
    let recovery_time = restart_result
        .ok()
        .filter(|_| {
            violations
                .iter()
                .all(|violation| violation.invariant != "I7")
        })
        .map(|restart_time| restart_time.max(time_to_last_failure(recorder, faults_ended_at)));
    let time_since_faults = faults_ended_at.elapsed();
    let repair_timeout = REPAIR_TIMEOUT
        .saturating_sub(time_since_faults)
        .max(MIN_REPAIR_WAIT);
    let audit = ToleranceAudit::new(
        metadata_client.clone(),
        node_dirs(cluster, &faults),
        faults_ended_at,
    );
    let (repair_result, audit_violation) = tokio::join!(
        convergence::wait_until_intact(cluster, repair_timeout),
        audit.check()
    );
    violations.extend(match audit_violation {
        None => audit.check().await,
        violation => violation,
    });
    let repair_time = repair_result
        .as_ref()
        .ok()
        .map(|elapsed| time_since_faults + *elapsed);
    violations.extend(remote_task.await?.finish().await);
    let mut append_workload = None;
    if let Some(append_task) = append_task {
        let (workload, append_violations) = append_task.await?;
        println!("{}", workload.counts());
        violations.extend(append_violations);
        let config = harness_gateway_config(&cluster_section, &gateway_config_path)?;
        violations.extend(workload.finish_merging(config).await);
        append_workload = Some(workload);
    }
    if let Some(cache_task) = cache_task {
        let (counts, violation) = cache_task.await?.finish(true).await;
        println!("{counts}");
        violations.extend(violation);
    }
    if let Some(share_task) = share_task {
        match share_task.await? {
            Ok(count) => println!("shares: {count} objects stored under a ceiling"),
            Err(violation) => violations.push(violation),
        }
    }
    let mut processes_stopped_in_tolerance_check = Vec::new();
    if repair_result.is_ok() {
        match health::verify_claimed_tolerance(cluster, &metadata_client, seed).await {
            Ok(stopped_processes) => processes_stopped_in_tolerance_check = stopped_processes,
            Err(error) => violations.push(Violation::new("I13", format!("{error:#}"))),
        }
    }
    // If repair succeeded, `verify_claimed_tolerance` has just stopped processes, so allow a full
    // repair timeout again. If repair has already timed out, do not wait a second time.
    let repair_timeout = if repair_result.is_ok() {
        REPAIR_TIMEOUT
    } else {
        Duration::ZERO
    };
    // Wait until the stripes of overwritten objects have left the stripe table. Such a stripe stays
    // in the table while a reader or the latest backup may still need it.
    //
    // Without this wait, `final_stripe_table` could list such a stripe. Stopping the gateways
    // releases the stripe, and the nodes then delete its shards. The later disk check would report
    // them as missing.
    let mut final_stripe_table = None;
    match convergence::wait_for_convergence(cluster, repair_timeout, true).await {
        Ok(mut convergence) => {
            convergence.repair_result = repair_result.and(convergence.repair_result);
            violations.extend(convergence.violations());
            final_stripe_table = convergence.stripe_table.ok();
        }
        Err(error) => violations.push(unreachable_cluster_violation(&error)),
    }
    // `wait_for_convergence` checks only the stripes in the table, so it cannot detect a stripe
    // that was garbage-collected by mistake. Read everything again to detect that. One endpoint is
    // enough.
    if violations
        .iter()
        .all(|violation| violation.invariant != "I7")
    {
        violations.extend(
            verify_all_data_readable(endpoints.get(..1).unwrap_or_default(), recorder, seed)
                .await
                .1,
        );
        if let Some(workload) = &append_workload {
            violations.extend(workload.verify().await);
        }
    }
    let final_usage = resources::usage_by_process(cluster);
    violations.extend(resources::check_usage(&initial_usage, &final_usage));
    let history = recorder.records();
    let history_check_task =
        tokio::task::spawn_blocking(move || (checks::check(&history), history));
    let (history_violations, history) = history_check_task.await?;
    violations.extend(history_violations);
    violations.extend(availability::check_availability(&history, &faults));
    violations.extend(health::check_health_samples(
        &health_samples,
        &history,
        &faults,
    ));
    let report = RunReport {
        seed,
        load_duration,
        history,
        faults,
        recovery_time,
        repair_time,
        final_read_count,
        health_samples,
        processes_stopped_in_tolerance_check,
        final_usage_by_process: final_usage,
        rejected_unauthorized_request_count: intruder_report.rejected_request_count,
        aborted_upload_count: intruder_report.aborted_upload_count,
        elected_term_count: election_monitor.term_count(),
        disk_report: DiskReport::default(),
        violations,
    };
    Ok((report, final_stripe_table))
}

/// Returns the nodes' directories. All nodes run on one machine, so the health report counts each
/// as a host.
fn node_dirs(cluster: &Cluster, faults: &[InjectedFault]) -> Vec<HostDir> {
    let names = cluster.process_names.iter();
    let node_names = names.filter(|name| name.starts_with("node-"));
    let to_host_dir = |(host, name): (usize, &String)| HostDir {
        host,
        path: cluster.dir.join(name),
        has_silent_damage: faults
            .iter()
            .any(|fault| fault.kind == FaultKind::FlipBits && fault.victim == *name),
    };
    (1..).zip(node_names).map(to_host_dir).collect()
}

/// Opens an HTTP and an RDMA client endpoint for every gateway.
pub async fn open_endpoints(
    cluster: &Cluster,
    version_registry: &VersionRegistry,
) -> Result<Vec<Endpoint>> {
    let mut endpoints = Vec::new();
    for (gateway_number, (http_address, rdma_address)) in
        (1..).zip(cluster.http_endpoints.iter().zip(&cluster.rdma_endpoints))
    {
        let rdma_transport_name = rdma_address.split(':').next().unwrap_or_default();
        for (protocol_name, address) in
            [("http", http_address), (rdma_transport_name, rdma_address)]
        {
            let open_future = Endpoint::open(
                format!("gateway-{gateway_number} {protocol_name}"),
                address,
                version_registry.clone(),
            );
            endpoints.push(open_future.await?.with_versioned_bucket(address));
        }
    }
    Ok(endpoints)
}

/// Returns the time from the end of the faults to the last failed operation.
fn time_to_last_failure(recorder: &HistoryRecorder, faults_ended_at: Instant) -> Duration {
    let faults_ended_us = recorder
        .now_us()
        .saturating_sub(u64::try_from(faults_ended_at.elapsed().as_micros()).unwrap_or(0));
    let is_failure =
        |record: &OperationRecord| matches!(record.outcome.kind_name(), "failed" | "unknown");
    let last_failure_us = recorder
        .records()
        .iter()
        .filter(|record| is_failure(record))
        .map(|record| record.end_us)
        .max();
    Duration::from_micros(last_failure_us.unwrap_or(0).saturating_sub(faults_ended_us))
}

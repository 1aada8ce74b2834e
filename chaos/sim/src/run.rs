//! Runs one seed in this process: starts a cluster, runs clients while faults are injected, waits
//! for the faults to end, and verifies all data.
//!
//! The history is the record of all client operations and their outcomes. A violation is a failed
//! check of an invariant. `docs/TESTING.md` lists the invariants under ids such as I7.

use crate::cluster::{Cluster, ClusterSize, Role, SERVER_PORT, ServerOptions};
use crate::inject::inject_faults;
use crate::kernel;
use crate::liveness;
use crate::plan::{Fault, FaultSpec, SimFaultKind, plan_faults, plan_permanent_faults};
use anyhow::{Context, Result};
use std::cell::RefCell;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tenfour_chaos::checks::accounting::check_live_bytes;
use tenfour_chaos::checks::appends::{AppendCounts, AppendWorkload};
use tenfour_chaos::checks::availability::{
    RECOVERY_TIMEOUT, verify_all_data_readable, verify_endpoints_accept_writes,
};
use tenfour_chaos::checks::cache::{CacheCounts, CacheWorkload};
use tenfour_chaos::checks::capacity::Filler;
use tenfour_chaos::checks::convergence::{
    REPAIR_TIMEOUT, unreachable_cluster_violation, wait_for_convergence_via,
};
use tenfour_chaos::checks::disks;
use tenfour_chaos::checks::handles;
use tenfour_chaos::checks::replicas::ElectionMonitor;
use tenfour_chaos::checks::shares::ShareWorkload;
use tenfour_chaos::checks::survival::ToleranceAudit;
use tenfour_chaos::checks::{self, Violation, spread};
use tenfour_chaos::cluster::harness_gateway_config;
use tenfour_chaos::load::direct::DirectReader;
use tenfour_chaos::load::endpoint::{BUCKET, Endpoint, PART_BYTES};
use tenfour_chaos::load::expiry;
use tenfour_chaos::load::history::OperationRecord;
use tenfour_chaos::load::permissions;
use tenfour_chaos::load::remotes::RemoteWorkload;
use tenfour_chaos::load::sent::VersionRegistry;
use tenfour_chaos::load::sharing;
use tenfour_chaos::load::versioned::VersionedBucketClient;
use tenfour_chaos::load::workload::{HistoryRecorder, WorkloadClient};
use tenfour_client::S3;
use tenfour_daemon::internal_gateway::start_internal_gateway;
use tenfour_types::TimeScale;
use tenfour_types::bugs::RAFT_PANIC_FILE;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, timeout_at};

const APPEND_TICK: Duration = Duration::from_millis(60);
const CACHE_TICK: Duration = Duration::from_millis(40);

/// Location and message of each panic in a simulated thread.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Duration of the client load, in simulated time.
    pub load_duration: Duration,
    pub cluster_size: ClusterSize,
    pub clients_per_gateway: usize,
    pub max_object_bytes: u64,
    /// Whether clients also use a versioned bucket.
    pub use_versioned_bucket: bool,
    pub use_direct_reads: bool,
    pub use_backups: bool,
    pub use_cache_bucket: bool,
    pub use_shares: bool,
    pub use_remotes: bool,
    pub use_appends: bool,
    /// How full the cluster is when the load starts.
    pub fill_percent: Option<u8>,
    /// The size of the disks of a cluster that is filled.
    pub segments_per_disk: u8,
    /// Whether faults never end, in place of those of `fault_spec`.
    pub has_permanent_faults: bool,
    pub fault_spec: FaultSpec,
    /// Factor applied to the servers' timeouts and delays.
    pub time_scale: TimeScale,
}

impl RunOptions {
    /// Whether the run leaves no noncurrent versions, multipart uploads or backups.
    fn stores_only_current_objects(&self) -> bool {
        !self.use_versioned_bucket
            && !self.use_remotes
            && !self.use_backups
            && self.max_object_bytes <= PART_BYTES as u64
    }
}

pub struct RunResult {
    /// The operations as observed by the clients.
    pub history: Vec<OperationRecord>,
    /// The faults that were injected.
    pub faults: Vec<Fault>,
    pub append_counts: Option<AppendCounts>,
    pub cache_counts: Option<CacheCounts>,
    /// Objects that the user with a ceiling stored and read back.
    pub throttled_object_count: Option<u32>,
    pub violations: Vec<Violation>,
}

/// Runs one seed. Must be called from a simulated thread.
pub fn run_seed(seed: u64, options: &RunOptions) -> Result<RunResult> {
    std::panic::set_hook(Box::new(|panic_info| {
        let panic_message = panic_info.to_string();
        kernel::trace_message(&panic_message);
        PANICS
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(panic_message);
    }));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let local_set = LocalSet::new();
    let result = runtime.block_on(local_set.run_until(run_workload(seed, options)));
    // Skip orderly shutdown: the process is about to exit.
    std::mem::forget((runtime, local_set));
    result
}

async fn run_workload(seed: u64, options: &RunOptions) -> Result<RunResult> {
    kernel::watch_output(spread::LOG_MESSAGE);
    let server_options = ServerOptions {
        use_direct_reads: options.use_direct_reads,
        use_backups: options.use_backups,
        // An append is rejected if its gateway's default encryption differs from the object's.
        has_encrypting_gateways: !options.use_appends,
        marks_nodes_out: options.has_permanent_faults,
        small_disk_segment_count: options.fill_percent.map(|_| options.segments_per_disk),
        replaces_lost_disks: !options.fault_spec.includes(SimFaultKind::ReplaceDisk),
    };
    let (cluster, metadata) =
        Cluster::start(options.cluster_size, options.time_scale, server_options).await?;
    let cluster = Rc::new(cluster);
    let server_exits = Rc::new(RefCell::new(Vec::new()));
    let supervised_cluster = Rc::clone(&cluster);
    let supervisor_exit_log = Rc::clone(&server_exits);
    tokio::task::spawn_local(async move {
        supervised_cluster
            .restart_exited_servers(&supervisor_exit_log)
            .await;
    });
    let endpoints = open_endpoints(&cluster, options.use_versioned_bucket).await?;
    let mut batch_endpoints = endpoints.clone();
    if options.use_versioned_bucket {
        for (endpoint, rdma_address) in batch_endpoints.iter_mut().zip(cluster.rdma_endpoints()) {
            let name = endpoint.name.clone();
            let version_registry = endpoint.version_registry.clone();
            *endpoint = Endpoint::open(name, &rdma_address, version_registry).await?;
        }
    }
    let mut direct_reader = None;
    if options.use_direct_reads {
        // Use the second gateway. The first one encrypts objects, and clients cannot read encrypted
        // objects directly from the nodes.
        let rdma_address = cluster.rdma_endpoints().into_iter().nth(1);
        let rdma_address = rdma_address.context("--direct-reads needs at least two gateways")?;
        direct_reader = Some(DirectReader::connect_and_store_objects(&rdma_address, seed).await?);
    }
    let mut remote_workload = None;
    if options.use_remotes {
        let gateway = cluster.machines_with_role(Role::Gateway).next();
        let config_path = cluster.config_path(gateway.context("the cluster has no gateway")?);
        let section = Cluster::read_cluster_section()?;
        let urls = cluster.s3_endpoints();
        remote_workload =
            Some(RemoteWorkload::start(&section, &config_path, &urls, SERVER_PORT, seed).await?);
    }
    let mut cache_workload = None;
    if options.use_cache_bucket {
        cache_workload =
            Some(CacheWorkload::start(metadata.clone(), &cluster.s3_endpoints()).await?);
    }
    let mut share_workload = None;
    if options.use_shares {
        share_workload = Some(ShareWorkload::start(&metadata, &cluster.s3_endpoints()).await?);
    }
    let mut filler = None;
    if let Some(percent) = options.fill_percent {
        let s3_url = cluster.s3_endpoints().pop();
        let s3_url = s3_url.context("the cluster has no gateway")?;
        filler = Some(Filler::fill(metadata.clone(), &s3_url, percent).await?);
    }
    kernel::trace_message("the cluster is up; starting the load");
    let history_recorder = HistoryRecorder::default();
    let mut append_workload = None;
    if options.use_appends {
        append_workload = Some(
            AppendWorkload::start(
                metadata.clone(),
                &cluster.s3_endpoints(),
                &cluster.rdma_endpoints(),
                history_recorder.clone(),
                APPEND_TICK,
            )
            .await?,
        );
    }
    let load_start = Instant::now();
    let mut client_tasks = JoinSet::new();
    let client_endpoints = endpoints
        .iter()
        .zip(&batch_endpoints)
        .flat_map(|endpoint_pair| std::iter::repeat_n(endpoint_pair, options.clients_per_gateway));
    for (client_id, (endpoint, batch_endpoint)) in (0..).zip(client_endpoints) {
        let client =
            WorkloadClient::new(client_id, endpoint.clone(), history_recorder.clone(), seed)
                .with_batch_endpoint(batch_endpoint.clone())
                .with_max_object_bytes(options.max_object_bytes);
        client_tasks.spawn_local(client.run(load_start + options.load_duration));
    }
    let load_end = load_start + options.load_duration;
    let direct_read_task =
        direct_reader.map(|reader| tokio::task::spawn_local(reader.run(load_end)));
    let cache_task = cache_workload
        .map(|workload| tokio::task::spawn_local(workload.run(seed, CACHE_TICK, load_end)));
    let share_task =
        share_workload.map(|workload| tokio::task::spawn_local(workload.run(load_end)));
    let remote_task =
        remote_workload.map(|workload| tokio::task::spawn_local(workload.run(load_end)));
    let append_task = append_workload
        .take()
        .map(|workload| tokio::task::spawn_local(workload.run(seed, load_end)));
    // Test lifecycle expiry only if the load lasts long enough for objects to expire.
    let is_expiry_enabled =
        options.use_versioned_bucket && options.load_duration >= 2 * expiry::LIFECYCLE_DAY;
    let mut lifecycle_day_task = JoinSet::new();
    if is_expiry_enabled {
        let s3_address = cluster
            .s3_endpoints()
            .into_iter()
            .next()
            .context("the simulated cluster has no gateway")?;
        expiry::put_lifecycle_rule(&s3_address).await?;
        lifecycle_day_task.spawn_local(expiry::advance_days(metadata.clone()));
    }
    let mut permission_tasks = JoinSet::new();
    let mut object_handle_tasks = JoinSet::new();
    if options.use_versioned_bucket {
        let s3_addresses = || cluster.s3_endpoints();
        let s3_and_rdma_addresses = s3_addresses().into_iter().zip(cluster.rdma_endpoints());
        object_handle_tasks.spawn_local(handles::run_handle_workload(
            metadata.clone(),
            s3_and_rdma_addresses.collect(),
            history_recorder.clone(),
            seed,
            load_end,
        ));
        permission_tasks.spawn_local(permissions::run_permission_workload(
            metadata.clone(),
            s3_addresses(),
            history_recorder.clone(),
            seed,
            load_end,
        ));
        permission_tasks.spawn_local(sharing::run_bucket_policy_workload(
            metadata.clone(),
            s3_addresses(),
            history_recorder.clone(),
            seed,
            load_end,
        ));
    }
    let election_monitor_future = ElectionMonitor::poll_replicas(
        metadata.clone(),
        options.cluster_size.meta_replica_count,
        history_recorder.clone(),
        load_end,
    );
    let election_task = tokio::task::spawn_local(election_monitor_future);
    let faults = if options.has_permanent_faults {
        plan_permanent_faults(seed, options.load_duration, &cluster)
    } else {
        plan_faults(seed, options.load_duration, &options.fault_spec, &cluster)
    };
    let mut injection = pin!(inject_faults(&cluster, &metadata, &faults, load_start));
    let injection_errors = if options.has_permanent_faults {
        let settled_at = load_end + liveness::SETTLE_TIME;
        timeout_at(settled_at, &mut injection)
            .await
            .unwrap_or_default()
    } else {
        injection.await
    };
    let audit = ToleranceAudit::new(metadata.clone(), cluster.host_dirs(), Instant::now());
    client_tasks.join_all().await;
    // Wait for the permission changes in flight. Otherwise, the checks below could see the effect
    // of a change that is not in the history yet.
    permission_tasks.join_all().await;
    let object_handle_reports = object_handle_tasks.join_all().await;
    kernel::trace_message("all faults have ended; reading everything back");
    // An object's age depends on the clock of the gateway that stored it, so expiry times can be
    // predicted only if no clock was skewed.
    let are_clocks_correct = faults.iter().all(|fault| fault.kind != SimFaultKind::Clock);
    let check_history = || {
        let mut history = history_recorder.records();
        history.extend(expiry::possible_expirations(&history, are_clocks_correct));
        checks::check(&history)
    };
    // Do the final writes before the final reads, so that the overwritten data is garbage-collected
    // while the reads are running.
    let mut violations = Vec::new();
    if let Some(filler) = filler {
        violations.extend(audit.during(filler.finish()).await.unwrap_or_else(Some));
    }
    if options.has_permanent_faults {
        violations.extend(liveness::verify_service(&endpoints, &history_recorder, seed).await);
    }
    violations.extend(verify_endpoints_accept_writes(&endpoints, &history_recorder, seed).await);
    violations.extend(
        verify_all_data_readable(&endpoints, &history_recorder, seed)
            .await
            .1,
    );
    violations.extend(check_history());
    violations.extend(election_task.await?.violations);
    for report in object_handle_reports {
        violations.extend(report.into_violations(!faults.is_empty()));
    }
    if let Some(direct_read_task) = direct_read_task {
        violations.extend(direct_read_task.await?.violations);
    }
    let mut cache_counts = None;
    if let Some(cache_task) = cache_task {
        let (counts, violation) = cache_task.await?.finish(are_clocks_correct).await;
        cache_counts = Some(counts);
        violations.extend(violation);
    }
    let mut throttled_object_count = None;
    if let Some(share_task) = share_task {
        match share_task.await? {
            Ok(count) => throttled_object_count = Some(count),
            Err(violation) => violations.push(violation),
        }
    }
    if let Some(remote_task) = remote_task {
        violations.extend(remote_task.await?.finish().await);
    }
    if let Some(append_task) = append_task {
        let (workload, append_violations) = append_task.await?;
        violations.extend(append_violations);
        let gateway = cluster.machines_with_role(Role::Gateway).next();
        let config_path = cluster.config_path(gateway.context("the cluster has no gateway")?);
        let config = harness_gateway_config(&Cluster::read_cluster_section()?, &config_path)?;
        violations.extend(workload.finish_merging(config).await);
        append_workload = Some(workload);
    }
    violations.extend(
        injection_errors
            .iter()
            .map(|error| Violation::new("I7", format!("{error:#}"))),
    );
    let has_fault = |kind| faults.iter().any(|fault| fault.kind == kind);
    // Draining one of three hosts leaves a cluster of two, which has no spread rule.
    if cluster.host_count() > 3 || !has_fault(SimFaultKind::Drain) {
        let log_lines = kernel::take_watched_output();
        let log_lines = log_lines.iter().map(String::as_str);
        violations.extend(spread::check_spread(
            log_lines,
            has_fault(SimFaultKind::FullDisk),
            |node_id| cluster.host_of_node(node_id),
        ));
    }
    // Wait for repair and garbage collection (convergence) only if there is no violation so far.
    // Lost data cannot be repaired, so the wait would only time out.
    if violations.is_empty() && options.has_permanent_faults {
        let convergence = liveness::verify_convergence(&metadata);
        violations.extend(audit.during(convergence).await.unwrap_or_else(Some));
    } else if violations.is_empty() {
        kernel::trace_message("everything was read back; waiting for all stripes to be intact");
        lifecycle_day_task.abort_all();
        let may_have_lost_data = faults.iter().any(|fault| fault.kind.loses_data());
        // Read all objects once more after convergence. If an object's stripes were
        // garbage-collected by mistake, their metadata is gone too. Comparing the disks with the
        // metadata then finds nothing wrong, so only a read detects the loss.
        let read_back = async || {
            let (_, mut violations) = verify_all_data_readable(
                endpoints.get(..1).unwrap_or_default(),
                &history_recorder,
                seed,
            )
            .await;
            if let Some(workload) = &append_workload {
                violations.extend(workload.verify().await);
            }
            if (options.use_appends || options.use_cache_bucket)
                && options.stores_only_current_objects()
            {
                violations.extend(check_live_bytes(&metadata).await);
            }
            violations
        };
        let final_check_result =
            verify_after_convergence(&cluster, audit, may_have_lost_data, read_back).await;
        violations.extend(
            final_check_result.unwrap_or_else(|error| vec![unreachable_cluster_violation(&error)]),
        );
        violations.extend(check_history());
    }
    let history = history_recorder.records();
    let mut panics = std::mem::take(&mut *PANICS.lock().unwrap_or_else(PoisonError::into_inner));
    let mut server_exits = std::mem::take(&mut *server_exits.borrow_mut());
    // An injected Raft panic is expected, and so is the one replica exit that it causes. Do not
    // report either of them.
    panics.retain(|panic_message| !panic_message.ends_with(RAFT_PANIC_FILE));
    for fault in faults
        .iter()
        .filter(|fault| fault.kind == SimFaultKind::RaftPanic)
    {
        if let Some(index) = server_exits
            .iter()
            .position(|exit| *exit == (fault.machine, 1))
        {
            server_exits.remove(index);
        }
    }
    let exit_messages = server_exits.into_iter().map(|(machine, exit_status)| {
        format!(
            "{:?} {machine} ended with status {exit_status}",
            cluster.role(machine)
        )
    });
    violations.extend(
        panics
            .into_iter()
            .chain(exit_messages)
            .map(|description| Violation::new("I9", description)),
    );
    Ok(RunResult {
        history,
        faults: faults.clone(),
        append_counts: append_workload.as_ref().map(AppendWorkload::counts),
        cache_counts,
        throttled_object_count,
        violations,
    })
}

/// Waits for repair and garbage collection to finish (convergence) while `audit` checks the health
/// report, and calls `read_back`. Then stops the cluster, and compares its disks with the metadata.
///
/// A corrupted disk may have lost the tombstones that mark shards as deleted. Such shards are still
/// on disk but are not in the node's shard index, so they are never garbage-collected.
///
/// If `may_have_lost_data` is set and such garbage is the only violation, the checks are retried
/// once. Before the retry, the nodes' indexes are deleted and the cluster is restarted. The rebuilt
/// indexes include those shards, so garbage collection removes them.
async fn verify_after_convergence(
    cluster: &Cluster,
    audit: ToleranceAudit,
    may_have_lost_data: bool,
    read_back: impl AsyncFn() -> Vec<Violation>,
) -> Result<Vec<Violation>> {
    let gateway = start_internal_gateway(&Cluster::read_cluster_section()?, "tcp".parse()?).await?;
    let mut may_retry_with_rebuilt_indexes = may_have_lost_data;
    let wait_for_convergence =
        || wait_for_convergence_via(&gateway, cluster.voter_count(), REPAIR_TIMEOUT, true);
    let mut convergence = match audit.during(wait_for_convergence()).await {
        Ok(convergence) => convergence,
        Err(violation) => return Ok(vec![violation]),
    };
    loop {
        let mut violations = convergence.violations();
        violations.extend(read_back().await);
        kernel::trace_message("the cluster is quiescent; checking its disks");
        cluster.shutdown();
        let Ok(stripe_table) = convergence.stripe_table else {
            return Ok(violations);
        };
        let (disk_report, disk_violations) = disks::check(Path::new("/"), &stripe_table, true);
        violations.extend(disk_violations);
        if !may_retry_with_rebuilt_indexes || !are_all_uncollected_garbage(&violations) {
            return Ok(violations);
        }
        kernel::trace_message(&format!(
            "{disk_report}: rebuilding the nodes' shard indexes"
        ));
        may_retry_with_rebuilt_indexes = false;
        cluster.delete_node_indexes()?;
        cluster
            .machines()
            .for_each(|machine| cluster.start_server(machine));
        convergence = wait_for_convergence().await;
    }
}

/// Returns whether there are violations and all of them are uncollected garbage (invariant I6).
/// `verify_after_convergence` retries only in that case, because a retry could hide any other
/// violation.
fn are_all_uncollected_garbage(violations: &[Violation]) -> bool {
    !violations.is_empty()
        && violations
            .iter()
            .all(|violation| violation.invariant == "I6")
}

/// Waits until every gateway serves requests, creates the buckets, and returns a client endpoint
/// for each gateway.
async fn open_endpoints(cluster: &Cluster, use_versioned_bucket: bool) -> Result<Vec<Endpoint>> {
    let (access_key, secret_key) = tenfour_chaos::cluster::ROOT_CREDENTIALS;
    let version_registry = VersionRegistry::default();
    let mut endpoints = Vec::new();
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    for (gateway_number, s3_address) in (1..).zip(cluster.s3_endpoints()) {
        loop {
            let client = S3::new(&s3_address, "us-east-1", BUCKET, access_key, secret_key)?;
            match client.create_bucket().await {
                Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(50)).await,
                result => {
                    break result.with_context(|| {
                        format!("failed to create the bucket through gateway {gateway_number}")
                    })?;
                }
            }
        }
        let endpoint = Endpoint::open(
            format!("gateway-{gateway_number}"),
            &s3_address,
            version_registry.clone(),
        )
        .await?;
        if !use_versioned_bucket {
            endpoints.push(endpoint);
            continue;
        }
        if gateway_number == 1 {
            VersionedBucketClient::create(&s3_address).await?;
        }
        endpoints.push(endpoint.with_versioned_bucket(&s3_address));
    }
    Ok(endpoints)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_repeated_only_if_all_violations_are_garbage() {
        let are_checks_repeated = |invariant_ids: &[&'static str]| {
            let to_violation =
                |invariant_id: &&'static str| Violation::new(invariant_id, String::new());
            are_all_uncollected_garbage(&invariant_ids.iter().map(to_violation).collect::<Vec<_>>())
        };
        assert!(are_checks_repeated(&["I6"]) && are_checks_repeated(&["I6", "I6"]));
        assert!(
            !are_checks_repeated(&[])
                && !are_checks_repeated(&["I5"])
                && !are_checks_repeated(&["I5", "I6"])
                && !are_checks_repeated(&["I6", "I7"])
        );
    }
}

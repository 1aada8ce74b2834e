//! `tenfour node`: a storage server. Opens its disks, registers in the cluster map, sends
//! heartbeats, and runs repair, garbage collection and scrub in the background.
//!
//! A node that is marked out has been taken out of the cluster, and its shards are rebuilt on other
//! nodes.

use super::claim::{ClaimHolder, report_rejection_forever};
use super::disks::{ConfiguredDisk, resolve_configured_disks};
use super::duplicate_id::reject_duplicate_id;
use super::readiness::{NotReadyReason, Readiness};
use super::registration::NodeRegistration;
use super::removed::{NodeRemovedError, was_removed};
use super::unconfigured_disks::{UnconfiguredDisks, possibly_configured_disk_ids};
use super::waiting::{connect_when_ready, retry_until_response};
use super::{
    ProcessArguments, announce_ready, logging, raise_descriptor_limit, replicas,
    wait_for_shutdown_signal,
};
use crate::config::NodeFile;
use crate::config::limits::Machine;
use crate::connect::{READY_TIMEOUT, connect_with_scope_and_retry};
use anyhow::{Context, Result, bail};
use futures::future::LocalBoxFuture;
use std::future::Future;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::{Heartbeat, OfflineDisk};
use tenfour_metadata_client::api::links::Reporter;
use tenfour_metadata_client::{ConfigScope, Metadata};
use tenfour_node::{
    DiskChecks, DiskConfig, GarbageCollector, GcConfig, Node, NodeConfig, NodeScrubbers,
    RepairConfig, RepairTask, ScrubConfig, StartError, wait_for_any_disk,
};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_rdma::{Fabric, FabricConfigError, ListenEndpoint, Provider};
use tenfour_report::units::now_ms;
use tenfour_types::limits::NODE_HEARTBEAT_MS;
use tenfour_types::{DiskId, LogLimiter, NodeId, Scaled};
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, sleep};

/// File descriptors needed per disk: 64 for segments, 64 for index files, and a few for journals
/// and other files.
const DESCRIPTORS_PER_DISK: usize = 150;

/// How often a node that is not serving checks whether it was marked out or returned to service.
const OUT_STATE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// If a node is still opening its disks after this long, it starts sending heartbeats. A
/// crash-looping node never runs this long, so it is still marked down.
const OPENING_HEARTBEAT_DELAY: Duration = Duration::from_secs(60);
/// How long a node waits for the checks of its disks before it registers.
const DISK_CHECK_WAIT: Duration = Duration::from_millis(1500);

/// Returns the number of file descriptors that a node needs for its disks, and for the clients that
/// read from it directly.
pub fn required_descriptor_count(node_file: &NodeFile) -> usize {
    let clients_per_listener = node_file
        .client_connections_max
        .unwrap_or(NodeFile::CLIENT_CONNECTIONS_MIN);
    // An address can have both a `tcp` and a `verbs` listener.
    node_file.disks.len() * DESCRIPTORS_PER_DISK
        + 2 * node_file.client_listen.len() * clients_per_listener
}

/// Runs the node until shutdown or a fatal error.
///
/// A node that is marked out stops serving, but its process keeps running, because the supervisor
/// would restart it if it exited. The node resumes when an operator returns it to service.
#[inline(never)]
pub fn run(arguments: ProcessArguments) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let (config_path, node_file) = arguments.read_config_file::<NodeFile>()?;
        let readiness = Readiness::new();
        let ready_address = node_file.ready_listen.clone();
        tokio::select! {
            biased;
            Err(error) = readiness.serve(ready_address.as_ref()) => Err(error),
            result = run_node(arguments, config_path, node_file, &readiness) => result,
        }
    })
}

async fn run_node(
    arguments: ProcessArguments,
    config_path: PathBuf,
    mut node_file: NodeFile,
    readiness: &Readiness,
) -> Result<()> {
    readiness.set(Err(NotReadyReason::WaitingForMetadata));
    logging::apply_and_reload_on_sighup(&arguments, &node_file)?;
    node_file.cluster.add_known_replicas(&config_path);
    node_file.cluster.apply_to_process();
    raise_descriptor_limit(required_descriptor_count(&node_file));
    let node_id = NodeId(node_file.id);
    let mut shutdown = pin!(wait_for_shutdown_signal(arguments.end_with_stdin));
    let connect = async || {
        connect_with_scope_and_retry(
            &node_file.cluster,
            ConfigScope::RoutingOnly,
            READY_TIMEOUT.scaled(),
        )
        .await
    };
    let connect_or_shutdown = async {
        tokio::select! {
            shutdown_result = shutdown.as_mut() => Err(shutdown_result),
            metadata = connect_when_ready(connect) => Ok(metadata),
        }
    };
    let metadata = match super::without_metadata::serve_backups_until(
        &node_file,
        &listen_endpoints(&node_file)?,
        connect_or_shutdown,
    )
    .await
    {
        Ok(metadata) => metadata?,
        Err(shutdown_result) => return shutdown_result,
    };
    tokio::spawn(replicas::save_addresses_from_client(
        config_path,
        node_file.cluster.id.clone(),
        metadata.watch_replicas(),
    ));
    let mut was_replaced = false;
    loop {
        let map = tokio::select! {
            shutdown_result = shutdown.as_mut() => return shutdown_result,
            map = retry_until_response(|| metadata.refresh_map()) => map?,
        };
        // If the `was_removed` query fails, carry on: the cluster rejects a removed node's
        // registration anyway.
        if !map.nodes.contains_key(&node_id)
            && was_removed(&metadata, node_id).await.unwrap_or(false)
        {
            return Err(NodeRemovedError(node_id).into());
        }
        if !is_out(&map, node_id) {
            // A copied configuration file has a more specific message than a clone.
            reject_duplicate_id(&node_file, &map, &listen_endpoints(&node_file)?).await?;
            let claim = tokio::select! {
                shutdown_result = shutdown.as_mut() => return shutdown_result,
                claim = ClaimHolder::wait_until_free(&metadata, &node_file, was_replaced) => claim?,
            };
            let Some(claim) = claim else {
                // Exiting would make the supervisor retry, and take over when the holder reboots.
                tracing::error!("{}", NotReadyReason::RejectedCopy(node_id.0));
                readiness.set(Err(NotReadyReason::RejectedCopy(node_id.0)));
                tokio::select! {
                    shutdown_result = shutdown.as_mut() => return shutdown_result,
                    never = report_rejection_forever(&metadata, node_id) => match never {},
                }
            };
            let map = metadata.map();
            let stop_reason = serve_until_stopped(
                &node_file,
                &metadata,
                &map,
                &claim,
                readiness,
                shutdown.as_mut(),
            )
            .await?;
            was_replaced = stop_reason == StopReason::Replaced;
            if was_replaced {
                tracing::error!(
                    "stopped serving: the cluster has a newer claim on this node. Either another \
                     copy of it has started, or this machine was reverted to a snapshot"
                );
            }
            if stop_reason == StopReason::Shutdown {
                return Ok(());
            }
            continue;
        }
        tracing::error!("{}", NotReadyReason::MarkedOut(node_id.0));
        readiness.set(Err(NotReadyReason::MarkedOut(node_id.0)));
        announce_ready();
        tokio::select! {
            shutdown_result = shutdown.as_mut() => return shutdown_result,
            () = wait_for_out_state(&metadata, node_id, false) => tracing::info!(node = %node_id, "the node was returned to service"),
        }
    }
}

/// The reason that a node stopped serving, other than an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopReason {
    Shutdown,
    MarkedOut,
    /// This process has lost its claim on the node.
    Replaced,
    /// None of the node's disks is available. The caller must start the node again. If the disks
    /// are still missing then, `open_disks_and_register` waits for one to appear.
    NoDiskAvailable,
}

/// Serves until shutdown is requested, the node is marked out, or a fatal error occurs.
async fn serve_until_stopped(
    node_file: &NodeFile,
    metadata: &Metadata,
    map: &Arc<ClusterMap>,
    claim: &ClaimHolder<'_>,
    readiness: &Readiness,
    mut shutdown: Pin<&mut impl Future<Output = Result<()>>>,
) -> Result<StopReason> {
    readiness.set(Err(NotReadyReason::OpeningDisks));
    let started_node = tokio::select! {
        shutdown_result = shutdown.as_mut() => return shutdown_result.map(|()| StopReason::Shutdown),
        result = open_disks_and_register(node_file, metadata, map, claim) => result?,
    };
    let (mut running_node, disk_checks) = match started_node {
        Ok(started_node) => started_node,
        Err(stop_reason) => return Ok(stop_reason),
    };
    let node = &running_node.node;
    let job_report_task = metadata.start_job_reports(Reporter::Node(NodeId(node_file.id)));
    let tasks = BackgroundTasks {
        repair: node.start_repair(metadata.clone()),
        garbage_collector: node.start_gc(metadata.clone()),
        scrub: node.start_scrub(metadata),
        disk_checks: &disk_checks,
    };
    let housekeeping_tasks = node.start_housekeeping(metadata);
    announce_ready();
    let stop_result = tokio::select! {
        shutdown_result = shutdown => shutdown_result.map(|()| StopReason::Shutdown),
        result = heartbeat_loop(metadata, node_file, &mut running_node, &tasks, claim, readiness) => result,
        () = claim.renew_until_replaced(&disk_checks) => Ok(StopReason::Replaced),
    };
    readiness.set(Err(NotReadyReason::Stopping));
    drop((tasks, housekeeping_tasks, job_report_task));
    running_node.node.shutdown().await;
    claim.release(&disk_checks).await;
    stop_result
}

/// A registered node that is serving its disks.
struct RunningNode<'a> {
    node: Node,
    disks: Vec<ConfiguredDisk<'a>>,
    registration: NodeRegistration,
    missing_disk_timeout: Duration,
}

/// Opens the disks, and claims and registers the node. If no disk is present, waits until one
/// appears or the node is marked out, and then returns `StopReason::NoDiskAvailable`.
async fn open_disks_and_register<'a>(
    node_file: &'a NodeFile,
    metadata: &Metadata,
    map: &Arc<ClusterMap>,
    claim: &ClaimHolder<'_>,
) -> Result<Result<(RunningNode<'a>, DiskChecks), StopReason>> {
    let fabric_endpoints = listen_endpoints(node_file)?;
    let configured_disks = resolve_configured_disks(node_file, map, metadata).await?;
    let config = NodeConfig {
        fabric: fabric_endpoints,
        ..build_node_config(node_file, &configured_disks, map)?
    };
    for disk in config
        .disks
        .iter()
        .filter(|disk_config| disk_config.may_create)
    {
        tenfour_metadata_client::dir::create_durably(&disk.dir)
            .context("failed to create the directory of a new disk")?;
    }
    let node_id = NodeId(node_file.id);
    let epoch = map.epoch;
    let disk_configs = config.disks.clone();
    let missing_disk_timeout = config.missing_disk_timeout;
    let to_opening_disk = |disk: &DiskConfig| OfflineDisk {
        disk: disk.id,
        dir: disk.dir.display().to_string(),
        is_opening: true,
        reason: "opening".to_owned(),
    };
    let offline_disks = disk_configs.iter().map(to_opening_disk).collect();
    let heartbeat_template = Heartbeat {
        node: node_id,
        epoch,
        is_opening: true,
        offline_disks,
        ..Heartbeat::default()
    };
    let send_heartbeat = || {
        metadata.send_heartbeat(Heartbeat {
            clock_ms: now_ms(),
            ..heartbeat_template.clone()
        })
    };
    let open_and_register = async {
        let node = match Node::start(config).await {
            Err(error) if should_wait_for_disks(&error, node_file) => {
                return Ok(Err(StopReason::NoDiskAvailable));
            }
            node => node.context("failed to start the node")?,
        };
        reject_reinitialized_metadata(
            retry_until_response(|| node.find_disk_unknown_to_metadata(metadata)).await?,
        )?;
        let disk_checks = node.start_disk_checks(metadata, claim.stored_claim());
        if !claim.acquire(&disk_checks).await? {
            node.shutdown().await;
            return Ok(Err(StopReason::Replaced));
        }
        disk_checks
            .wait_until_settled(DISK_CHECK_WAIT.scaled())
            .await;
        let mut registration = NodeRegistration::default();
        registration
            .register_if_needed(metadata, node_file, &configured_disks, &node)
            .await?;
        anyhow::Ok(Ok((node, registration, disk_checks)))
    };
    match heartbeat_while_running(
        OPENING_HEARTBEAT_DELAY.scaled(),
        send_heartbeat,
        open_and_register,
    )
    .await?
    {
        Ok((node, registration, disk_checks)) => {
            let running_node = RunningNode {
                node,
                disks: configured_disks,
                registration,
                missing_disk_timeout,
            };
            return Ok(Ok((running_node, disk_checks)));
        }
        Err(StopReason::NoDiskAvailable) => {}
        Err(stop_reason) => return Ok(Err(stop_reason)),
    }
    tracing::error!(
        "none of the node's disks was found; waiting for them to be mounted. If the configuration \
         was copied from another node, give this node and its disks their own `id`s"
    );
    tokio::select! {
        () = wait_for_any_disk(&disk_configs) => tracing::info!("one of the node's configured disks is now available; starting the node"),
        () = wait_for_out_state(metadata, node_id, true) => {}
    }
    Ok(Err(StopReason::NoDiskAvailable))
}

/// Whether the node should wait for its disks to be mounted. That is the case if `error` says that
/// all disks are missing, and no disk has the `replace_lost` option.
fn should_wait_for_disks(error: &StartError, node_file: &NodeFile) -> bool {
    error.is_missing() && !node_file.disks.iter().any(|section| section.replace_lost)
}

/// Sends heartbeats, starting after `initial_delay`, until `operation` completes. Opening large
/// disks can take so long that the node would otherwise be marked out.
async fn heartbeat_while_running<T, B: Future>(
    initial_delay: Duration,
    send_heartbeat: impl Fn() -> B,
    operation: impl Future<Output = T>,
) -> T {
    let heartbeat_interval = Duration::from_millis(NODE_HEARTBEAT_MS).scaled();
    let mut operation = pin!(operation);
    let mut heartbeat_timer = interval_at(Instant::now() + initial_delay, heartbeat_interval);
    loop {
        let send_next_heartbeat = async {
            heartbeat_timer.tick().await;
            send_heartbeat().await
        };
        tokio::select! {
            result = &mut operation => return result,
            _ = send_next_heartbeat => {}
        }
    }
}

/// The node's background tasks, which run until this value is dropped.
struct BackgroundTasks<'a> {
    repair: RepairTask,
    garbage_collector: GarbageCollector,
    scrub: NodeScrubbers,
    disk_checks: &'a DiskChecks,
}

/// Checks that the node has opened its disks, and that repair has caught up. While the node was
/// down, shards that belong on it were written to other nodes. Repair has caught up once it has
/// fetched those shards back.
fn check_caught_up(
    node: &Node,
    tasks: &BackgroundTasks<'_>,
    map: &ClusterMap,
    node_id: NodeId,
) -> Result<(), NotReadyReason> {
    let repair = &tasks.repair;
    let mut unverified_disks = tasks.disk_checks.unverified_disks().into_iter();
    if let Some(disk) = unverified_disks.find(|disk| disk.is_incomplete) {
        return Err(NotReadyReason::DiskIncomplete(disk.dir));
    }
    if let Some(disk) = node
        .offline_disks()
        .into_iter()
        .find(|disk| disk.is_opening)
    {
        return Err(NotReadyReason::DiskOpening {
            path: disk.dir,
            reason: disk.reason,
        });
    }
    if map
        .nodes
        .get(&node_id)
        .is_none_or(|map_node| map_node.state != NodeState::Up)
    {
        return Err(NotReadyReason::NotUp);
    }
    match node
        .disk_statuses()
        .iter()
        .filter(|disk| disk.healthy)
        .count()
    {
        0 => Err(NotReadyReason::NoDisks),
        healthy_disk_count if repair.checked_disk_count() < healthy_disk_count => {
            Err(NotReadyReason::Repairing {
                shards_left: repair.progress().shards_left,
            })
        }
        _ => Ok(()),
    }
}

fn is_out(map: &ClusterMap, node_id: NodeId) -> bool {
    map.nodes
        .get(&node_id)
        .is_some_and(|node| node.state == NodeState::Out)
}

/// Waits until the node is marked out or, if `should_be_out` is false, until it is no longer marked
/// out.
async fn wait_for_out_state(metadata: &Metadata, node_id: NodeId, should_be_out: bool) {
    while is_out(&metadata.map(), node_id) != should_be_out {
        sleep(OUT_STATE_POLL_INTERVAL.scaled()).await;
    }
}

fn build_node_config(
    node_file: &NodeFile,
    disks: &[ConfiguredDisk<'_>],
    map: &Arc<ClusterMap>,
) -> Result<NodeConfig> {
    Ok(NodeConfig {
        disks: disks.iter().map(|disk| disk.to_disk_config(map)).collect(),
        map: Arc::clone(map),
        staging_bytes: node_file.staging_size().as_usize(),
        client_listen: client_listen_endpoints(node_file)?,
        client_bytes: node_file.client_memory_bytes(),
        client_connections_max: node_file.client_connection_limit(Machine::of_this_process())?,
        client_dc_bytes: client_dc_memory_bytes(node_file)?,
        segment_bytes: u32::try_from(node_file.segment.0)
            .context("the `segment` option must be less than 4GiB")?,
        repair: RepairConfig {
            memory_bytes: node_file.repair_memory.as_usize(),
            bytes_per_second: node_file.repair_bandwidth.0,
            rebalance_bytes_per_second: node_file.rebalance_bandwidth.0,
        },
        gc: GcConfig {
            copies_per_second: node_file.collect_rate,
            compaction_bytes_per_second: node_file.compact_bandwidth.0,
            ..GcConfig::default()
        },
        scrub: ScrubConfig {
            cycle: Some(Duration::from_secs(
                node_file.scrub_cycle_hours.saturating_mul(3600),
            ))
            .filter(|cycle| !cycle.is_zero()),
            bytes_per_second: node_file.scrub_bandwidth.0,
        },
        ..NodeConfig::new(
            node_file.cluster.cluster_id()?,
            node_file.cluster.read_cluster_key()?,
            NodeId(node_file.id),
        )
    })
}

/// Returns the endpoints at which the node serves shards to gateways and other nodes.
pub(super) fn listen_endpoints(node_file: &NodeFile) -> Result<Vec<ListenEndpoint>> {
    let fabric: Fabric = node_file.fabric.parse()?;
    check_listen_option(
        fabric.cluster_listen_endpoints(&node_file.listen),
        "listen",
        "gateways",
    )
}

/// Returns the endpoints at which the node accepts clients that read from it directly, bypassing
/// the gateway.
pub(super) fn client_listen_endpoints(node_file: &NodeFile) -> Result<Vec<ListenEndpoint>> {
    if node_file.client_listen.is_empty() {
        return Ok(Vec::new());
    }
    check_listen_option(
        Fabric::Auto.listen_endpoints(&node_file.client_listen),
        "client_listen",
        "clients",
    )
}

/// Returns the `client_token_memory` option: the memory for sending data to clients over RDMA's
/// Dynamically Connected (DC) transport. Fails if the option is set and this host has no RDMA
/// device.
pub(super) fn client_dc_memory_bytes(node_file: &NodeFile) -> Result<usize> {
    let bytes = node_file.client_token_memory.as_usize();
    if bytes > 0
        && let Err(reason) = Provider::Verbs.check_available()
    {
        bail!("the `client_token_memory` option requires an RDMA device: {reason}");
    }
    Ok(bytes)
}

/// Checks the listen endpoints to which the configuration option `option_name` was expanded.
/// Wildcard addresses are rejected, because the endpoints are advertised to peers.
/// `peer_description` names those peers in the error message, for example "gateways".
fn check_listen_option(
    endpoints: Result<Vec<ListenEndpoint>, FabricConfigError>,
    option_name: &str,
    peer_description: &str,
) -> Result<Vec<ListenEndpoint>> {
    let endpoints = endpoints.with_context(|| format!("invalid `{option_name}` option"))?;
    for ListenEndpoint { endpoint, .. } in &endpoints {
        if endpoint
            .ip()
            .is_some_and(|address| address.is_unspecified())
        {
            bail!(
                "invalid `{option_name}` option: {endpoint} is a wildcard address; specify the address that {peer_description} \
                 should connect to"
            );
        }
    }
    Ok(endpoints)
}

/// Fails if `unknown_disk_id` is set. It identifies a disk that has served this cluster but is
/// unknown to the metadata service. Such a disk shows that the metadata was lost, and that an empty
/// metadata service was bootstrapped in its place.
fn reject_reinitialized_metadata(unknown_disk_id: Option<DiskId>) -> Result<()> {
    let Some(disk_id) = unknown_disk_id else {
        return Ok(());
    };
    bail!(
        "disk {disk_id} has served this cluster, but the metadata service does not know it: the \
         metadata was reinitialised and is empty. Stop the metadata replicas and put their original \
         directories back (check that their disks are mounted), or restore a backup with `tenfour \
         admin restore-metadata`. To discard all stored data, run `tenfour admin collect resume`"
    )
}

/// Sends heartbeats until the node is marked out or must stop, and returns the reason. The node
/// keeps serving shards while the metadata service is unreachable.
///
/// The node rejects requests from a gateway whose cluster map is older than its own. The node
/// adopts a new map only at its next heartbeat, while gateways get it immediately. A gateway is
/// therefore rejected only if it is more than one heartbeat interval behind.
async fn heartbeat_loop(
    metadata: &Metadata,
    node_file: &NodeFile,
    RunningNode {
        node,
        disks,
        registration,
        missing_disk_timeout,
    }: &mut RunningNode<'_>,
    tasks: &BackgroundTasks<'_>,
    claim: &ClaimHolder<'_>,
    readiness: &Readiness,
) -> Result<StopReason> {
    let node_id = NodeId(node_file.id);
    let mut heartbeat_timer = interval(Duration::from_millis(NODE_HEARTBEAT_MS).scaled());
    heartbeat_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut poisoned_disks_watch = node.watch_poisoned_disks();
    let mut open_disks_watch = node.watch_open_disks();
    let mut unconfigured_disks = UnconfiguredDisks::new(node_id, *missing_disk_timeout);
    let mut log_limiter = LogLimiter::default();
    loop {
        // Wake up before the next tick if a disk is marked lost (poisoned) or finishes opening.
        tokio::select! {
            _ = heartbeat_timer.tick() => {}
            Ok(()) = poisoned_disks_watch.changed() => {}
            Ok(()) = open_disks_watch.changed() => {
                // If the query for unknown disks fails, carry on. Even if the metadata was
                // reinitialized, no data is at risk. Garbage collection of a disk never trusts a
                // metadata service that was bootstrapped after the disk came into use.
                reject_reinitialized_metadata(node.find_disk_unknown_to_metadata(metadata).await.unwrap_or(None))?;
            }
            error = node.wait_until_all_disks_failed() => match should_wait_for_disks(&error, node_file) {
                true => return Ok(StopReason::NoDiskAvailable),
                false => return Err(error).context("the node cannot continue, because all of its disks failed to open"),
            },
        }
        registration
            .register_if_needed(metadata, node_file, disks, node)
            .await?;
        let mut lost_disk_ids: Vec<DiskId> = poisoned_disks_watch.borrow_and_update().clone();
        // If a lost disk can be replaced, exit instead of reporting the loss. The restarted process
        // reports the loss and the replacement disk together. The lost disk's shards are then
        // reassigned once instead of twice.
        let disk_to_replace = disks
            .iter()
            .find(|disk| lost_disk_ids.contains(&disk.id) && disk.needs_replacement());
        if let Some(disk) = disk_to_replace {
            let dir = disk.section.dir.display();
            bail!(
                "the directory {dir} of disk {} is missing; exiting so that a restart initialises \
                 the directory as a new disk",
                disk.id
            );
        }
        let map = metadata.map();
        if is_out(&map, node_id) {
            return Ok(StopReason::MarkedOut);
        }
        if registration.is_included_in(&map) {
            if !map.nodes.contains_key(&node_id) {
                if was_removed(metadata, node_id).await? {
                    return Err(NodeRemovedError(node_id).into());
                }
                // The metadata was restored from a point before this node registered.
                bail!(
                    "the cluster no longer knows node {}; exiting so that a restart registers it again",
                    node_id.0
                );
            }
            lost_disk_ids.extend(
                unconfigured_disks
                    .update_and_list_lost(&map, &possibly_configured_disk_ids(disks, node, &map)),
            );
        }
        node.set_cluster_map(&map);
        node.set_feature_level(metadata.level());
        // Once ready, a node stays ready even if repair runs again later. Otherwise those repairs
        // would hold up a rolling restart.
        if !readiness.is_ready() && registration.is_included_in(&map) {
            readiness.set(check_caught_up(node, tasks, &map, node_id));
        }
        let repair_progress = tasks.repair.progress();
        let gc_progress = tasks.garbage_collector.progress();
        let scrub_progress = tasks.scrub.progress();
        let heartbeat = Heartbeat {
            node: node_id,
            epoch: map.epoch,
            poisoned_disks: lost_disk_ids,
            repair: repair_progress,
            gc: gc_progress,
            scrub: scrub_progress,
            is_opening: node.is_waiting_for_first_disk(),
            disks: node
                .disk_statuses()
                .into_iter()
                .chain(unconfigured_disks.statuses())
                .collect(),
            offline_disks: node
                .offline_disks()
                .into_iter()
                .chain(unconfigured_disks.offline_disks())
                .collect(),
            clock_ms: now_ms(),
            disk_metrics: node.metrics(),
            claim_serial: claim.serial(),
            is_rejected_copy: false,
            unverified_disks: tasks.disk_checks.unverified_disks(),
        };
        match metadata.send_heartbeat(heartbeat).await {
            Err(error) => {
                if let Some(suppressed_count) =
                    log_limiter.record_occurrence(&error.to_string(), Instant::now().into_std())
                {
                    tracing::warn!(%error, suppressed = suppressed_count, "failed to send a heartbeat to the metadata service");
                }
            }
            Ok(response) => {
                claim.on_heartbeat_response(response.is_claim_stale);
                if response.had_rival {
                    tasks.disk_checks.request_check();
                }
                tasks.scrub.request_cycle(response.latest_scrub_request);
                if response.epoch > metadata.map().epoch {
                    // This node has not received the new map yet. If the refresh fails, the next
                    // heartbeat tries again.
                    drop(metadata.refresh_map().await);
                } else if response.epoch < map.epoch {
                    // The metadata service's map is older than this node's. Either the responding
                    // replica lags behind, or the metadata was lost and bootstrapped again. To
                    // detect the second case, look for a disk that the service does not know. If
                    // the query fails, the next heartbeat repeats it.
                    reject_reinitialized_metadata(
                        node.find_disk_unknown_to_metadata(metadata)
                            .await
                            .unwrap_or(None),
                    )?;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use tokio::sync::Notify;

    #[tokio::test]
    async fn opening_heartbeats_start_after_delay_and_repeat() {
        let start_time = Instant::now();
        let initial_delay = Duration::from_millis(300);
        let heartbeat_times = Mutex::new(Vec::new());
        let second_heartbeat_sent = Notify::new();
        let send_heartbeat = async || {
            let mut heartbeat_times = heartbeat_times.lock().unwrap();
            heartbeat_times.push(start_time.elapsed());
            if heartbeat_times.len() == 2 {
                second_heartbeat_sent.notify_one();
            }
        };
        heartbeat_while_running(
            initial_delay,
            send_heartbeat,
            second_heartbeat_sent.notified(),
        )
        .await;
        assert!(
            heartbeat_times
                .into_inner()
                .unwrap()
                .iter()
                .all(|elapsed| *elapsed >= initial_delay)
        );
    }
}

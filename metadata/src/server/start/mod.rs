//! Startup of a metadata replica. Opens the data directory, starts the Raft groups, the listener
//! and the background tasks, and bootstraps the cluster if configured to.

mod bootstrap;
mod bootstrap_marker;
mod damaged_tables;
mod dir;
mod error;
mod lost_store;
mod rejoin;

pub use error::StartError;

use crate::raft::{ClusterQueryHandler, PeerLinks, run_combined_heartbeats};
use crate::server::cluster::ClusterGroupState;
use crate::server::groups::HostedGroups;
use crate::server::leader::detector::HeartbeatTimeouts;
use crate::server::leader::joint_consensus::JointConsensusMonitor;
use crate::server::leader::{backfill, balancer, caches, detector, fences, hosts, time};
use crate::server::service::export::ActiveExports;
use crate::server::service::peers::IncomingSnapshots;
use crate::server::splits::{self, GroupFactory};
use crate::server::{
    MONITOR_INTERVAL, MetadataServer, MetadataServerConfig, ReplicaCore, levels, locations,
    service, shrink,
};
use crate::state::cluster_level;
use crate::store::{LogDatabase, ReplicaIdentity, Writer};
use crate::table::Table;
use dir::{GroupStorage, ReplicaDirectory};
use lost_store::EmptyStorePolicy;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;
use tenfour_metadata_client::api::ClusterQuery;
use tenfour_metadata_client::api::cluster::METADATA_GROUPS_MAX;
use tenfour_metadata_client::net::{Hello, LocalIdentity as LinkIdentity, Role};
use tenfour_types::bugs::{self, RAFT_PANIC_FILE};
use tenfour_types::limits::ACCESS_KEY_BYTES_MAX;
use tenfour_types::{Level, MetaGroupId, Scaled};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

pub(super) async fn start(mut config: MetadataServerConfig) -> Result<MetadataServer, StartError> {
    validate_config(&config)?;
    let configured_id = config.id;
    let has_rejoined_under_new_id = rejoin::adopt_stored_id(&mut config);
    if !config.replace_lost {
        return start_with_table_repair(
            config,
            if has_rejoined_under_new_id {
                EmptyStorePolicy::AlreadyReplaced
            } else {
                EmptyStorePolicy::LostIfMember
            },
        )
        .await;
    }
    match start_with_table_repair(config.clone(), EmptyStorePolicy::AlwaysLost).await {
        Err(error) if error.is_store_lost() => {
            tracing::warn!(%error, "this metadata replica's store was lost");
            rejoin::reset_with_new_id(&mut config, configured_id).await?;
            start_with_table_repair(config, EmptyStorePolicy::AlreadyReplaced).await
        }
        result => result,
    }
}

/// Starts the replica, replacing damaged tables with copies from other replicas. If no copy is
/// available, the replica starts anyway and serves the data that is still readable.
async fn start_with_table_repair(
    config: MetadataServerConfig,
    empty_store_policy: EmptyStorePolicy,
) -> Result<MetadataServer, StartError> {
    let mut tolerated_damaged_group_ids = BTreeSet::new();
    loop {
        match try_start_replica(
            config.clone(),
            empty_store_policy,
            tolerated_damaged_group_ids.clone(),
        )
        .await
        {
            Err(StartError::DamagedTables { group, reason, .. })
                if !tolerated_damaged_group_ids.contains(&group) =>
            {
                if let Err(error) = damaged_tables::replace_tables_from_peers(&config, group).await
                {
                    tracing::error!(
                        group = %group,
                        reason,
                        %error,
                        "failed to replace the replica's damaged metadata tables"
                    );
                    tolerated_damaged_group_ids.insert(group);
                }
            }
            result => return result,
        }
    }
}

/// Makes one start attempt. The groups in `tolerated_damaged_group_ids` are served despite damaged
/// tables.
async fn try_start_replica(
    config: MetadataServerConfig,
    empty_store_policy: EmptyStorePolicy,
    tolerated_damaged_group_ids: BTreeSet<MetaGroupId>,
) -> Result<MetadataServer, StartError> {
    let listener =
        tenfour_rdma::listen_on_tcp(config.listen_address).map_err(|error| StartError::Listen {
            address: config.listen_address,
            error,
        })?;
    let local_addr = listener.local_addr()?;
    let replica_dir = {
        let expected_identity = ReplicaIdentity {
            cluster_id: config.cluster,
            replica_id: config.id,
            incarnation: rand::random(),
            object_group_count: config.index_group_count,
        };
        let dir = config.dir.clone();
        tokio::task::spawn_blocking(move || {
            super::disk_reserve::release_if_exhausted(&dir);
            ReplicaDirectory::open(&dir, expected_identity, &tolerated_damaged_group_ids)
        })
        .await
        .map_err(io::Error::other)??
    };
    let ReplicaDirectory {
        identity,
        database,
        log_writer,
        groups: mut group_storages,
        departed_group_ids,
    } = replica_dir;
    let cluster_group_storage = group_storages
        .first()
        .ok_or_else(|| io::Error::other("the replica's directory contains no metadata groups"))?;
    let cluster_state_machine = cluster_group_storage.state_machine.clone();
    let is_bootstrapped = cluster_group_storage.log_store.is_initialised();
    let cluster_feature_level = cluster_state_machine.read(|table, _| cluster_level(table))?;
    let max_supported_level = Level::process_max();
    if cluster_feature_level > max_supported_level {
        return Err(StartError::UnsupportedFeatureLevel {
            cluster_level: cluster_feature_level,
            max_level: max_supported_level,
        });
    }
    for group_storage in &mut group_storages {
        group_storage
            .log_store
            .reconcile_with_copied_tables(group_storage.last_applied)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?;
    }
    let hello = Hello::new(
        config.cluster,
        Role::Replica {
            id: config.id,
            incarnation: identity.incarnation,
        },
    );
    let link_identity = LinkIdentity::new(config.cluster_key.clone(), hello.clone());
    let mut other_addresses_by_id = config.peers.clone();
    other_addresses_by_id.remove(&config.id);
    let peer_links = Arc::new(PeerLinks::new(link_identity.clone(), other_addresses_by_id));
    let cluster_state = Arc::new(ClusterGroupState::new(
        cluster_state_machine,
        config.id,
        Arc::clone(&peer_links.reachability),
        config.node_suspect_after.scaled(),
        config.node_out_after.map(Scaled::scaled),
    ));
    let cluster_query_handler: ClusterQueryHandler = {
        let cluster_state = Arc::clone(&cluster_state);
        Arc::new(
            move |table: &dyn Table, applied_index, query: ClusterQuery| {
                cluster_state.evaluate_query(table, applied_index, query)
            },
        )
    };
    // The factory holds `cluster_query_handler`, which keeps the tables of group 0 (the cluster
    // configuration group) open. If startup fails, the factory must be dropped, so that the next
    // attempt can open those tables.
    let group_factory = Arc::new(GroupFactory {
        replica_id: config.id,
        timing: config.timing,
        log_retained_entries: config.log_retained_entries,
        log_archive_bytes: config.log_archive_bytes,
        peer_links: Arc::clone(&peer_links),
        cluster_query_handler,
        database: Arc::clone(&database),
        log_writer: log_writer.clone(),
        dir: config.dir.clone(),
    });
    let mut started_groups = Vec::new();
    for GroupStorage {
        group_id,
        log_store,
        state_machine,
        ..
    } in group_storages
    {
        started_groups.push(
            group_factory
                .start_group(group_id, log_store, state_machine)
                .await
                .map_err(|error| StartError::Raft(error.to_string()))?,
        );
    }
    let known_group_ids =
        (1..=identity.object_group_count).chain(departed_group_ids.iter().copied());
    let known_group_ids: BTreeSet<u16> = known_group_ids
        .chain(started_groups.iter().map(|group| group.id.0))
        .collect();
    let startup_object_group_ids = known_group_ids
        .into_iter()
        .filter(|group_id| *group_id > 0)
        .map(MetaGroupId)
        .collect();
    let groups = HostedGroups::new(started_groups.remove(0), started_groups, departed_group_ids);
    let core = Arc::new(ReplicaCore {
        id: config.id,
        incarnation: identity.incarnation,
        configured_replica_addresses: config.peers.clone(),
        other_peer_addresses: config.other_peer_addresses(),
        heartbeat_timeouts: HeartbeatTimeouts {
            down_timeout: config.node_down_after.scaled(),
            out_timeout: config.node_out_after.map(Scaled::scaled),
            lease_timeout: config.gateway_out_after.map(Scaled::scaled),
        },
        link_identity,
        hello,
        peer_links,
        membership_locks: (0..HostedGroups::max_group_count())
            .map(|_| Mutex::default())
            .collect(),
        incoming_snapshots: IncomingSnapshots::new(HostedGroups::max_group_count()),
        exports: ActiveExports::default(),
        split_log_pin: splits::SplitLogPin::default(),
        join_handler: config.join_handler.clone(),
        groups,
        startup_object_group_ids,
        cluster_state,
        fatal_error_tx: watch::Sender::new(None),
    });
    let mut tasks = JoinSet::new();
    let with_panic_guard = |task_name, task: Pin<Box<dyn Future<Output = ()> + Send>>| {
        Arc::clone(&core).run_with_panic_guard(task_name, task)
    };
    tasks.spawn(with_panic_guard(
        "listener",
        Box::pin(service::accept_connections(Arc::clone(&core), listener)),
    ));
    tasks.spawn(with_panic_guard(
        "group monitor",
        Box::pin(monitor_groups(
            Arc::clone(&core),
            Arc::clone(&database),
            log_writer.clone(),
            config.dir.clone(),
        )),
    ));
    core.peer_links.reachability.set_rack(config.rack.clone());
    core.peer_links
        .reachability
        .set_host(core.id, config.host.clone());
    let probe_task = super::peer_probes::probe_peers(Arc::clone(&core));
    tasks.spawn(with_panic_guard("peer probes", Box::pin(probe_task)));
    let disk_task = super::disk_reserve::monitor_disk_space(Arc::clone(&core), config.dir.clone());
    tasks.spawn(with_panic_guard("disk space monitor", Box::pin(disk_task)));
    let heartbeat_task = run_combined_heartbeats(Arc::clone(&core.peer_links), config.timing);
    tasks.spawn(with_panic_guard("heartbeats", Box::pin(heartbeat_task)));
    tasks.spawn(with_panic_guard(
        "table damage monitor",
        Box::pin(damaged_tables::stop_when_tables_damaged(Arc::clone(&core))),
    ));
    tasks.spawn(with_panic_guard(
        "group 0 view updater",
        Box::pin(Arc::clone(&core.cluster_state).publish_applied_versions()),
    ));
    tasks.spawn(with_panic_guard(
        "failure detector",
        Box::pin(detector::run(Arc::clone(&core))),
    ));
    tasks.spawn(with_panic_guard(
        "level monitor",
        Box::pin(levels::monitor_feature_levels(Arc::clone(&core))),
    ));
    let compaction_task = shrink::compact_periodically(Arc::clone(&core), Arc::clone(&database));
    tasks.spawn(with_panic_guard(
        "table compactor",
        Box::pin(compaction_task),
    ));
    tasks.spawn(with_panic_guard(
        "balancer",
        Box::pin(balancer::run_balancer(Arc::clone(&core))),
    ));
    tasks.spawn(with_panic_guard(
        "spreading over hosts",
        Box::pin(hosts::spread_over_hosts_when_data_fits(Arc::clone(&core))),
    ));
    tasks.spawn(with_panic_guard(
        "cluster clock",
        Box::pin(time::maintain_cluster_time(Arc::clone(&core))),
    ));
    tasks.spawn(with_panic_guard(
        "split coordinator",
        Box::pin(splits::lead(Arc::clone(&core))),
    ));
    tasks.spawn(with_panic_guard(
        "split follower",
        Box::pin(splits::follow(
            Arc::clone(&core),
            Arc::clone(&group_factory),
        )),
    ));
    tasks.spawn(with_panic_guard(
        "group host",
        Box::pin(locations::host(Arc::clone(&core), group_factory)),
    ));
    tasks.spawn(with_panic_guard(
        "group mover",
        Box::pin(locations::lead(Arc::clone(&core))),
    ));
    let marker_task =
        bootstrap_marker::write_markers_when_bootstrapped(Arc::clone(&core), config.clone());
    tasks.spawn(with_panic_guard(
        "bootstrap marker writer",
        Box::pin(marker_task),
    ));
    tasks.spawn(with_panic_guard(
        "cache expiry",
        Box::pin(caches::trim_caches(Arc::clone(&core))),
    ));
    fences::spawn_fence_drivers(&core, &mut tasks);
    backfill::spawn_backfills(&core, &mut tasks);
    let bootstrap_result = bootstrap::bootstrap_if_configured(
        &core,
        &config,
        is_bootstrapped,
        empty_store_policy,
        &mut tasks,
    )
    .await;
    if bootstrap_result.is_ok() && empty_store_policy != EmptyStorePolicy::LostIfMember {
        let rejoin_task = rejoin::rejoin_groups(Arc::clone(&core));
        tasks.spawn(with_panic_guard("rejoin task", Box::pin(rejoin_task)));
    }
    let server = MetadataServer {
        core,
        database,
        log_writer,
        local_addr,
        tasks,
    };
    match bootstrap_result {
        Ok(()) => Ok(server),
        Err(error) => {
            server.shutdown().await;
            Err(error)
        }
    }
}

fn validate_config(config: &MetadataServerConfig) -> Result<(), StartError> {
    let config_error = |message: &str| Err(StartError::Config(message.to_owned()));
    if config.id == 0 {
        return config_error("the replica id must be at least 1");
    }
    if !config.peers.contains_key(&config.id) {
        return config_error("the list of peers must include this replica's own id");
    }
    if !(1..=METADATA_GROUPS_MAX).contains(&config.index_group_count) {
        return config_error("the number of metadata groups for objects must be between 1 and 64");
    }
    let root_access_key_len = config.root_user.as_ref().map(|user| user.access_key.len());
    if root_access_key_len.is_some_and(|len| !(1..=ACCESS_KEY_BYTES_MAX).contains(&len)) {
        return config_error("the root user's access key must be 1 to 128 bytes long");
    }
    Ok(())
}

/// Runs periodic checks and maintenance:
///
/// - Stops the replica if a group, the log writer or the data directory has failed.
/// - Triggers checkpoints and log purges.
/// - Completes interrupted membership changes.
/// - Deletes abandoned incoming snapshots.
async fn monitor_groups(
    core: Arc<ReplicaCore>,
    database: Arc<LogDatabase>,
    log_writer: Writer,
    dir: PathBuf,
) {
    let writer_failure = log_writer.failure();
    drop(log_writer);
    let mut joint_consensus_monitor = JointConsensusMonitor::default();
    let mut monitor_interval = tokio::time::interval(MONITOR_INTERVAL.scaled());
    loop {
        let failure_reason = tokio::select! {
            reason = writer_failure.wait() => Some(reason.to_string()),
            _ = monitor_interval.tick() => core.groups.iter().find_map(|group| group.fatal_error()),
        };
        // Check that the data directory still exists, even if nothing has failed. A missing
        // directory takes precedence as the reported reason, since it explains any other failure.
        let dir_error = database
            .check_not_unlinked()
            .err()
            .map(|error| error.to_string());
        if let Some(reason) = dir_error.or(failure_reason) {
            return core
                .report_fatal_error(damaged_tables::add_table_damage_to_reason(&core, reason));
        }
        if bugs::ARE_COMPILED_IN && std::fs::remove_file(dir.join(RAFT_PANIC_FILE)).is_ok() {
            core.groups.iter().for_each(|group| group.inject_panic());
        }
        let free_bytes = database.free_disk_bytes().unwrap_or(u64::MAX);
        for group in core.groups.iter() {
            let pinned_log_index = splits::pinned_log_index(&core, &group, free_bytes);
            group.maybe_checkpoint_and_purge(pinned_log_index).await;
        }
        joint_consensus_monitor.poll(&core, Instant::now());
        core.incoming_snapshots.delete_expired(Instant::now());
    }
}

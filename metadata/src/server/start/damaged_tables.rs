//! Replaces a metadata group's corrupt tables with a copy from the other replicas.
//!
//! A replica that detects corruption keeps running while it is needed for a quorum, since most of
//! its data is still readable. Once the other replicas have a quorum without it, the replica stops.
//! When it next starts, it fetches the group's tables from the leader.
//!
//! The replica keeps its id, since its Raft votes and log are intact. The fetched tables are
//! consistent with that log. They contain only committed state, and they include every entry that
//! this replica has purged from its log.

use crate::raft::tables_dir;
use crate::raft_types::SnapshotStream;
use crate::server::start::error::DAMAGED_TABLES_HELP;
use crate::server::start::rejoin::describe_missing_quorum;
use crate::server::{MONITOR_INTERVAL, MetadataServerConfig, ReplicaCore};
use crate::table::{FjallStore, TableError};
use bytes::Bytes;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::{GroupExport, Metadata, MetadataClientOptions};
use tenfour_rdma::ClusterKey;
use tenfour_types::{ClusterId, HostPort, LogLimiter, MetaGroupId, Scaled};
use tokio::sync::mpsc;

/// How long a starting replica waits for the other replicas to elect a leader. If they do not, it
/// starts with its damaged tables.
const PEER_LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum random pause between quorum checks, so that replicas with damaged tables stop one at a
/// time.
const QUORUM_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Maximum random delay before a replica stops again, if it failed to fetch new tables and so
/// started with damaged ones. The next start retries the fetch. A fetch can fail because the other
/// replicas were restarting with damaged tables too, or because the disk is full.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(300);
/// Maximum number of snapshot chunks queued for installation.
const QUEUED_CHUNKS_MAX: usize = 2;

/// Watches for damaged tables. Once it finds any, stops this replica as soon as the others have a
/// quorum without it.
pub(in crate::server) async fn stop_when_tables_damaged(core: Arc<ReplicaCore>) {
    let sleep_random_duration =
        |max_pause| tokio::time::sleep(rand::random_range(Duration::ZERO..max_pause).scaled());
    let mut log_limiter = LogLimiter::default();
    if first_damaged_group(&core).is_some() {
        sleep_random_duration(RESTART_DELAY_MAX).await;
    }
    loop {
        tokio::time::sleep(MONITOR_INTERVAL.scaled()).await;
        let Some((group_id, damage_description)) = first_damaged_group(&core) else {
            continue;
        };
        let reason_to_keep_running = match new_client_for_peers(
            core.hello.cluster,
            &core.link_identity.cluster_key,
            core.other_peer_addresses.clone(),
        ) {
            Some(metadata_client) => metadata_client.status().await.map_or_else(
                |error| Some(error.to_string()),
                |mut status| {
                    status
                        .replicas
                        .retain(|(_, replica)| replica.replica_id != core.id);
                    describe_missing_quorum(&status)
                },
            ),
            None => Some("this is the only replica".to_owned()),
        };
        let Some(reason_to_keep_running) = reason_to_keep_running else {
            return core.report_fatal_error(format!(
                "the tables of metadata group {group_id} are damaged ({damage_description}); the replica will \
                 fetch them from the other replicas when it restarts"
            ));
        };
        if let Some(suppressed_count) =
            log_limiter.record_occurrence(&reason_to_keep_running, Instant::now())
        {
            tracing::error!(
                group = %group_id,
                reason = damage_description,
                missing = reason_to_keep_running,
                suppressed = suppressed_count,
                "this replica's metadata tables are damaged: some objects cannot be read. \
                 {DAMAGED_TABLES_HELP}"
            );
        }
        sleep_random_duration(QUORUM_CHECK_INTERVAL_MAX).await;
    }
}

/// Returns the first group with damaged tables, and a description of the damage.
fn first_damaged_group(core: &ReplicaCore) -> Option<(MetaGroupId, String)> {
    core.groups
        .iter()
        .find_map(|group| Some((group.id, group.state_machine.tables().repairable_damage()?)))
}

/// If any tables are damaged, prepends that damage to the `reason` of a fatal error, as a possible
/// cause.
pub(in crate::server) fn add_table_damage_to_reason(core: &ReplicaCore, reason: String) -> String {
    let Some((group_id, damage_description)) = first_damaged_group(core) else {
        return reason;
    };
    let recovery_advice = match core.configured_replica_addresses.len() {
        1 => DAMAGED_TABLES_HELP,
        _ => {
            "The replica will fetch the tables from the other replicas when it restarts, once a majority is \
             reachable"
        }
    };
    format!(
        "the tables of metadata group {group_id} are damaged ({damage_description}). \
         {recovery_advice}. Original error: {reason}"
    )
}

/// Replaces a group's local tables with a copy from its leader.
pub(in crate::server) async fn replace_tables_from_peers(
    config: &MetadataServerConfig,
    group_id: MetaGroupId,
) -> Result<(), TableError> {
    let unavailable_error = |reason: &dyn Display| TableError::Store(reason.to_string());
    let metadata_client = new_client_for_peers(
        config.cluster,
        &config.cluster_key,
        config.other_peer_addresses(),
    )
    .ok_or_else(|| unavailable_error(&"the cluster has no other replica"))?;
    let deadline = Instant::now() + PEER_LEADER_TIMEOUT.scaled();
    loop {
        // Request the status first, since its response updates the client's list of replica
        // addresses.
        let export_result = match metadata_client.status().await {
            Ok(_) => metadata_client.export_group(group_id).await,
            Err(error) => Err(error),
        };
        match export_result {
            Ok(export) => return install_export(config, export).await,
            Err(error) if Instant::now() > deadline => return Err(unavailable_error(&error)),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL.scaled()).await,
        }
    }
}

/// Returns a client for `peer_addresses`, or `None` if there are none.
fn new_client_for_peers(
    cluster_id: ClusterId,
    cluster_key: &ClusterKey,
    peer_addresses: Vec<HostPort>,
) -> Option<Metadata> {
    let client_options =
        MetadataClientOptions::new(cluster_id, cluster_key.clone(), peer_addresses);
    (!client_options.replica_addresses.is_empty()).then(|| Metadata::unconnected(&client_options))
}

async fn install_export(
    config: &MetadataServerConfig,
    mut export: GroupExport,
) -> Result<(), TableError> {
    let group = export.group;
    tracing::warn!(
        group = %group,
        "replacing this replica's damaged metadata tables with a copy from another replica"
    );
    let (chunk_sender, chunk_receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let group_tables_dir = tables_dir(&config.dir, group.0);
    let install_task = tokio::task::spawn_blocking(move || {
        FjallStore::replace_from_snapshot(
            &group_tables_dir,
            &mut *SnapshotStream::from_chunks(chunk_receiver).into_reader()?,
        )
    });
    while let Some(chunk) = export.next_chunk().await.transpose() {
        let has_fetch_failed = chunk.is_err();
        let chunk = chunk
            .map(Bytes::from)
            .map_err(|error| io::Error::other(error.to_string()));
        // A closed channel means that `install_task` has failed. Its error is returned below.
        if chunk_sender.send(chunk).await.is_err() || has_fetch_failed {
            break;
        }
    }
    drop(chunk_sender);
    let snapshot_summary = install_task.await.map_err(io::Error::other)??;
    tracing::warn!(group = %group, rows = snapshot_summary.row_count, "replaced the damaged tables of a metadata group");
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
    use crate::table::{FjallStore, write_snapshot};
    use std::collections::BTreeMap;
    use tokio::time::{sleep, timeout};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn sole_replica_reports_damage_and_keeps_its_data() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses = BTreeMap::from([(1, free_address())]);
        let server = start_test_replica(1, &replica_addresses, dir.path()).await;
        while !server
            .core
            .cluster_state
            .local_view()
            .is_ok_and(|view| view.overview.cluster_id.is_some())
        {
            sleep(POLL_INTERVAL).await;
        }
        let mut snapshot_bytes = Vec::new();
        write_snapshot(
            &*server
                .core
                .hosted_group(1)
                .unwrap()
                .state_machine
                .freeze()
                .unwrap()
                .0,
            &mut snapshot_bytes,
        )
        .unwrap();
        server.shutdown().await;
        let tables_path = dir.path().join("1/group-1");
        FjallStore::replace_from_snapshot(&tables_path, &mut &snapshot_bytes[..]).unwrap();
        // Corrupt the keyspace that holds the group's own state, which every command reads.
        let state_tables_dir = tables_path.join("gen-2/keyspaces/2/tables");
        let table_file_path = std::fs::read_dir(&state_tables_dir)
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path();
        let mut corrupted_bytes = std::fs::read(&table_file_path).unwrap();
        corrupted_bytes[60..68]
            .iter_mut()
            .for_each(|byte| *byte ^= 0xff);
        std::fs::write(&table_file_path, &corrupted_bytes).unwrap();

        for _ in 0..2 {
            let server = start_test_replica(1, &replica_addresses, dir.path()).await;
            let result = server
                .core
                .hosted_group(1)
                .unwrap()
                .state_machine
                .applied_index_and_digest();
            assert!(result.is_err(), "{result:?}");
            assert!(super::first_damaged_group(&server.core).is_some());
            // The replica keeps serving readable data, and fails only when it must write to the
            // damaged table.
            let fatal_error =
                timeout(3 * super::MONITOR_INTERVAL, server.wait_for_fatal_error()).await;
            let reason = fatal_error.unwrap_or_else(|_| {
                super::add_table_damage_to_reason(&server.core, "the replica stopped".to_owned())
            });
            assert!(
                reason.contains("metadata group mg1") && reason.contains("restore-metadata"),
                "{reason}"
            );
            timeout(TIMEOUT, server.shutdown()).await.unwrap();
            assert_eq!(std::fs::read(&table_file_path).unwrap(), corrupted_bytes);
        }
    }
}

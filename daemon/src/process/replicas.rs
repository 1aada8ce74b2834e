//! Tracks changes in the set of metadata replicas. Every process saves the replicas' current
//! addresses to a local cache file. A replica configured with `replaces = N` also takes over as
//! Raft voter from the lost replica N.

use crate::config::{ClusterSection, save_known_replicas};
use crate::connect::connect;
use anyhow::{Result, bail};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_metadata::MetadataServer;
use tenfour_metadata_client::{GroupStatus, ReplicaSet};
use tenfour_types::{HostPort, LogLimiter, Scaled};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const REPLACEMENT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Saves the replicas' addresses now, and after each change that the metadata client reports.
pub(super) async fn save_addresses_from_client(
    config_path: PathBuf,
    cluster_id: String,
    mut replicas_watch: watch::Receiver<ReplicaSet>,
) {
    loop {
        let replica_addresses = replicas_watch
            .borrow_and_update()
            .addresses
            .values()
            .cloned()
            .collect();
        save_addresses(&config_path, &cluster_id, replica_addresses).await;
        if replicas_watch.changed().await.is_err() {
            return;
        }
    }
}

/// Saves the replicas' addresses whenever the Raft membership of the local `server` changes.
pub(super) async fn save_addresses_from_server(
    server: &MetadataServer,
    config_path: &Path,
    cluster_id: &str,
) -> Infallible {
    let mut replica_addresses = Vec::new();
    loop {
        replica_addresses = server.wait_for_address_change(&replica_addresses).await;
        save_addresses(config_path, cluster_id, replica_addresses.clone()).await;
    }
}

async fn save_addresses(config_path: &Path, cluster_id: &str, replica_addresses: Vec<HostPort>) {
    if replica_addresses.is_empty() {
        return;
    }
    let config_path = config_path.to_owned();
    let cluster_id = cluster_id.to_owned();
    let save_task = tokio::task::spawn_blocking(move || {
        save_known_replicas(&config_path, &cluster_id, &replica_addresses)
    });
    if let Ok(Err(error)) = save_task.await {
        tracing::info!(
            "failed to save the metadata replicas' addresses; the configured ones will be used: \
             {error:#}"
        );
    }
}

/// Makes this process's replica, at `own_address`, a voter in place of `old_replica_id`. Retries
/// until that succeeds. Does nothing if the old replica has already left all metadata Raft groups.
pub(super) async fn replace_voter_with_retries(
    cluster_section: ClusterSection,
    own_address: HostPort,
    old_replica_id: u64,
) {
    let mut log_limiter = LogLimiter::default();
    while let Err(error) = replace_voter(&cluster_section, &own_address, old_replica_id).await {
        let reason = format!("{error:#}");
        if let Some(suppressed_count) =
            log_limiter.record_occurrence(&reason, Instant::now().into_std())
        {
            tracing::warn!(
                suppressed = suppressed_count,
                "failed to replace replica {old_replica_id} as a voter; will retry: {reason}"
            );
        }
        sleep(REPLACEMENT_RETRY_INTERVAL.scaled()).await;
    }
}

async fn replace_voter(
    cluster_section: &ClusterSection,
    own_address: &HostPort,
    old_replica_id: u64,
) -> Result<()> {
    let metadata = connect(cluster_section).await?;
    let status = metadata.status().await?;
    // Only a group's leader knows its current voters.
    if let Some(group_status) = status
        .group_statuses()
        .find(|group_status| status.leader_id(group_status.group).is_none())
    {
        bail!("metadata group {} has no leader", group_status.group);
    }
    // If the cluster supports moving groups between replicas, the old replica might be a learner
    // rather than a voter. It must be replaced in that case too.
    let can_move_groups = metadata.group_locations().await?.is_some();
    let has_old_replica = |group_status: &GroupStatus| {
        group_status.voters.contains(&old_replica_id)
            || (can_move_groups && group_status.learners.contains(&old_replica_id))
    };
    if !status.group_statuses().any(has_old_replica) {
        return Ok(());
    }
    let new_replica_id = metadata.replica_id_at(own_address.clone()).await?;
    metadata
        .replace_replica(old_replica_id, new_replica_id, own_address.clone())
        .await?;
    tracing::info!("replica {new_replica_id} has replaced replica {old_replica_id} as a voter");
    Ok(())
}

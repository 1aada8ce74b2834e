//! Metadata replicas that move: each process notes where they are, and one that its file puts in the place of another sees to that itself.

use crate::config::{ClusterSection, save_replicas};
use crate::connect::connect;
use anyhow::{Result, bail};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_metadata::MetadataServer;
use tenfour_metadata_client::{GroupStatus, Replicas};
use tenfour_types::{HostPort, LogLimiter, Scaled};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A change of the replicas that failed is tried again after this.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Notes where the replicas are, now and after each change that a handle hears of.
pub(super) async fn record_addresses(
    config: PathBuf,
    cluster: String,
    mut replicas: watch::Receiver<Replicas>,
) {
    loop {
        let known = replicas.borrow_and_update().addresses.values().cloned().collect();
        write(&config, &cluster, known).await;
        if replicas.changed().await.is_err() {
            return;
        }
    }
}

/// The same for a replica, which knows by itself.
pub(super) async fn record_addresses_from_server(
    server: &MetadataServer,
    config: &Path,
    cluster: &str,
) -> Infallible {
    let mut known = Vec::new();
    loop {
        known = server.wait_for_replica_change(&known).await;
        write(config, cluster, known.clone()).await;
    }
}

async fn write(config: &Path, cluster: &str, replicas: Vec<HostPort>) {
    if replicas.is_empty() {
        return;
    }
    let (config, cluster) = (config.to_owned(), cluster.to_owned());
    let saved = tokio::task::spawn_blocking(move || save_replicas(&config, &cluster, &replicas));
    if let Ok(Err(error)) = saved.await {
        tracing::info!(
            "failed to save the metadata replicas' addresses; the configured ones will be used: {error:#}"
        );
    }
}

/// Has the replica at `address`, which is this process, vote in the place of `old`. Where `old` does not vote any more, nothing is done.
pub(super) async fn replace_with_retries(cluster: ClusterSection, address: HostPort, old: u64) {
    let mut log_limiter = LogLimiter::default();
    while let Err(error) = replace(&cluster, &address, old).await {
        let reason = format!("{error:#}");
        if let Some(left_out) = log_limiter.admit(&reason, Instant::now().into_std()) {
            tracing::warn!(left_out, "failed to replace replica {old} as a voter; will retry: {reason}");
        }
        sleep(RETRY_INTERVAL.scaled()).await;
    }
}

async fn replace(cluster: &ClusterSection, address: &HostPort, old: u64) -> Result<()> {
    let metadata = connect(cluster).await?;
    let status = metadata.status().await?;
    // Only who leads a group knows who votes in it now.
    if let Some(group) = status.groups().find(|group| status.leader(group.group).is_none()) {
        bail!("metadata group {} has no leader", group.group);
    }
    // Where groups move, a replica may be there for these alone.
    let has_locations = metadata.locations().await?.is_some();
    let has_old =
        |group: &GroupStatus| group.voters.contains(&old) || (has_locations && group.learners.contains(&old));
    if !status.groups().any(has_old) {
        return Ok(());
    }
    let new = metadata.replica_at(address.clone()).await?;
    metadata.replace_replica(old, new, address.clone()).await?;
    tracing::info!("replica {new} has replaced replica {old} as a voter");
    Ok(())
}

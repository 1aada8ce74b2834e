//! Backup-only mode: while a starting node waits for the metadata service, it serves only the
//! metadata backups on its disks, so that they can be restored.
//!
//! If all metadata is lost, those backups are the only remaining copy. A node that was already
//! running before the loss keeps serving normally, and does not need this mode.

use crate::config::{DiskSection, NodeFile};
use anyhow::{Context, Result};
use std::future::Future;
use std::pin::pin;
use std::time::Duration;
use tenfour_node::store::read_superblock_from_dir;
use tenfour_node::{DiskConfig, Node, NodeConfig, STAGING_BYTES_MIN};
use tenfour_rdma::ListenEndpoint;
use tenfour_types::{LogLimiter, NodeId, Scaled};
use tokio::time::{Instant, sleep};

/// Delay before entering backup-only mode, and between failed attempts to enter it. It gives
/// metadata replicas that start together with the node time to come up.
const BACKUP_ONLY_DELAY: Duration = Duration::from_secs(10);

/// Waits for `connect_future`. If that takes longer than `BACKUP_ONLY_DELAY`, serves the metadata
/// backups until the future completes.
pub(super) async fn serve_backups_until<T>(
    node_file: &NodeFile,
    listen_endpoints: &[ListenEndpoint],
    connect_future: impl Future<Output = T>,
) -> T {
    let mut connect_future = pin!(connect_future);
    let mut log_limiter = LogLimiter::default();
    loop {
        let delayed_start = async {
            sleep(BACKUP_ONLY_DELAY.scaled()).await;
            start_backup_only_node(node_file, listen_endpoints).await
        };
        let start_result = tokio::select! {
            connect_result = connect_future.as_mut() => return connect_result,
            start_outcome = delayed_start => start_outcome,
        };
        match start_result {
            Ok(None) => {}
            Ok(Some(node)) => {
                tracing::warn!(
                    "the metadata service is unavailable; until it is back, this node serves no \
                     object data, only the metadata backups needed by `tenfour admin \
                     restore-metadata`"
                );
                let connect_result = connect_future.await;
                node.shutdown().await;
                return connect_result;
            }
            Err(error) => {
                let reason = format!("{error:#}");
                if let Some(suppressed_count) =
                    log_limiter.record_occurrence(&reason, Instant::now().into_std())
                {
                    tracing::warn!(
                        suppressed = suppressed_count,
                        "failed to serve the backups of the metadata: {reason}"
                    );
                }
            }
        }
    }
}

/// Starts a backup-only node on the disks that are present. Returns `None` if there are no disks,
/// as on a new host.
///
/// The disk id in each superblock is trusted without consulting the metadata service. That is safe
/// because this mode writes no shards.
async fn start_backup_only_node(
    node_file: &NodeFile,
    listen_endpoints: &[ListenEndpoint],
) -> Result<Option<Node>> {
    let cluster_id = node_file.cluster.cluster_id()?;
    let node_id = NodeId(node_file.id);
    let to_disk_config = |section: &DiskSection| {
        let superblock = read_superblock_from_dir(&section.dir).ok().flatten();
        let superblock = superblock.filter(|superblock| {
            (superblock.cluster_id, superblock.node_id) == (cluster_id, node_id)
        })?;
        let dir = section.dir.clone();
        let capacity_bytes = section.capacity_bytes();
        Some(DiskConfig {
            id: superblock.disk_id,
            dir,
            capacity_bytes,
            may_create: false,
        })
    };
    let disks: Vec<DiskConfig> = node_file.disks.iter().filter_map(to_disk_config).collect();
    if disks.is_empty() {
        return Ok(None);
    }
    let config = NodeConfig {
        fabric: listen_endpoints.to_vec(),
        disks,
        staging_bytes: STAGING_BYTES_MIN,
        segment_bytes: u32::try_from(node_file.segment.0)
            .context("the `segment` option must be less than 4GiB")?,
        backups_only: true,
        ..NodeConfig::new(cluster_id, node_file.cluster.read_cluster_key()?, node_id)
    };
    Ok(Some(Node::start(config).await?))
}

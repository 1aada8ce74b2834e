//! Stores the cluster's *topology* on each of this node's disks. The topology is the list of
//! addresses of all nodes and metadata replicas. It can then be recovered if the metadata service
//! is lost.

use crate::service::SharedNodeState;
use crate::store::DiskStore;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_rdma::Buffer;
use tenfour_types::Scaled;
use tenfour_types::level::STORED_TOPOLOGY_LEVEL;
use tenfour_types::shard_service::Topology;
use tokio::time::sleep;

/// Interval between checks for a changed topology. A check reads only the metadata client's caches.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed write of the topology file is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Keeps the topology file on each disk up to date.
pub(crate) async fn update_files_forever(node_state: Arc<SharedNodeState>, metadata: Metadata) {
    // One task per disk, so that a hung disk does not delay the others.
    let mut write_tasks: HashMap<_, BackgroundTask> = HashMap::new();
    loop {
        let topology = current_topology(&metadata, node_state.topology());
        node_state.set_topology(Arc::clone(&topology));
        write_tasks.retain(|_, write_task| !write_task.is_finished());
        for (disk_id, store) in node_state.open_disks() {
            let is_stale = store.topology().as_ref() != Some(&topology);
            if is_stale && !store.is_poisoned() && metadata.level() >= STORED_TOPOLOGY_LEVEL {
                let start_write = || {
                    BackgroundTask::spawn(save_topology_with_backoff(store, Arc::clone(&topology)))
                };
                write_tasks.entry(disk_id).or_insert_with(start_write);
            }
        }

        sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Builds the topology from the metadata client's caches. Returns `previous_topology` if nothing
/// has changed.
fn current_topology(
    metadata: &Metadata,
    previous_topology: Option<Arc<Topology>>,
) -> Arc<Topology> {
    let previous_topology = previous_topology.unwrap_or_default();
    let nodes: BTreeMap<_, _> = metadata
        .map()
        .nodes
        .iter()
        .map(|(node_id, node)| (*node_id, node.endpoints.clone()))
        .collect();
    // Keep the previous replica list if the metadata client's list is empty. The client's list
    // stays empty from the time it connects until the Raft membership first changes.
    let cached_replicas = metadata.watch_replicas().borrow().addresses.clone();
    let replicas = if cached_replicas.is_empty() {
        previous_topology.replicas.clone()
    } else {
        cached_replicas
    };
    if previous_topology.nodes == nodes && previous_topology.replicas == replicas {
        return previous_topology;
    }
    let now_ms = UNIX_EPOCH
        .elapsed()
        .map_or(0, |since_epoch| since_epoch.as_millis() as u64);
    Arc::new(Topology {
        first_seen_ms: now_ms.max(previous_topology.first_seen_ms.saturating_add(1)),
        nodes,
        replicas,
    })
}

async fn save_topology_with_backoff(store: Arc<DiskStore<Buffer>>, topology: Arc<Topology>) {
    if let Ok(Err(error)) = store
        .run_blocking(move |store| store.save_topology(topology))
        .await
    {
        tracing::warn!(
            target_id = %store.id(),
            %error,
            "failed to save a copy of the cluster topology on a disk; will retry"
        );
        sleep(RETRY_DELAY.scaled()).await;
    }
}

//! Makes hosts the failure domains of a cluster whose data was spread over nodes, once that data
//! would still fit. The balancer then moves the slots.

use crate::server::ReplicaCore;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_placement::{ClusterMap, DiskState, Node, NodeState};
use tenfour_types::Scaled;
use tenfour_types::shard_service::DiskStatus;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::server) async fn spread_over_hosts_when_data_fits(core: Arc<ReplicaCore>) {
    loop {
        sleep(POLL_INTERVAL.scaled()).await;
        if !core.is_leader(0) {
            continue;
        }
        let Ok(view) = core.cluster_state.local_view() else {
            continue;
        };
        let map = &view.map;
        // The map has shared hosts only from the feature level on that has the command.
        if map.has_shared_hosts()
            && !map.hosts.are_failure_domains
            && map.has_enough_hosts()
            && disk_statuses(&core, map)
                .is_some_and(|disks| map.fits_when_spread_over_hosts(&disks))
        {
            tracing::info!("some nodes share a host; spreading stripes over hosts from now on");
            core.try_commit(ClusterCommand::SpreadOverHosts).await;
        }
    }
}

/// Returns the usage of the disks that hold shards, or `None` if one of them is down or has not
/// reported it yet.
fn disk_statuses(core: &ReplicaCore, map: &ClusterMap) -> Option<Vec<DiskStatus>> {
    let heartbeats = core.cluster_state.node_heartbeats.lock();
    let is_member = |node: &Node| node.state != NodeState::Out;
    let disks = map.disks.iter().filter(|(_, disk)| {
        matches!(disk.state, DiskState::Up | DiskState::Draining)
            && map.nodes.get(&disk.node).is_some_and(is_member)
    });
    disks
        .map(|(id, disk)| {
            let heartbeat = heartbeats.get(&disk.node).filter(|_| map.is_usable(*id))?;
            heartbeat
                .disk_statuses
                .iter()
                .find(|status| status.disk == *id)
                .cloned()
        })
        .collect()
}

//! Tracks how full the disks are, as their nodes report to the metadata service. Placement uses
//! this as a hint, so that no disk fills up long before the others.
//!
//! Placement groups give each disk slots by weight, but disks still fill unevenly: weights are
//! whole GiB, placement is random, and a disk may hold other data. Only disks that are clearly
//! fuller than average are avoided; otherwise a few placement groups would get all the load.

use super::Nodes;
use std::collections::HashMap;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_types::backoff::jitter;
use tenfour_types::level::CLUSTER_QUERIES;
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{Scaled, TargetId};
use tokio::time::{sleep, timeout};

/// Maximum interval between refreshes. The response lists every disk in the cluster.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum interval between refreshes. A disk that rejects a write as full triggers an early
/// refresh.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Fill is measured in this many units per disk.
const FILL_UNITS: u64 = 64;
/// A disk may be this many units above the cluster average before it is avoided.
const TOLERATED_EXCESS_UNITS: u64 = 2;

/// The fill level of each disk.
#[derive(Default)]
pub(crate) struct DiskFill {
    free: HashMap<TargetId, u64>,
    /// Disks that are clearly fuller than average, with their excess in units.
    excess_units: HashMap<TargetId, u64>,
}

impl DiskFill {
    pub(crate) fn from_statuses<'a>(
        targets: impl Iterator<Item = &'a TargetStatus> + Clone,
    ) -> Self {
        let healthy_targets = targets.filter(|target| target.healthy && target.capacity_bytes > 0);
        let sum = |bytes: fn(&TargetStatus) -> u64| {
            healthy_targets
                .clone()
                .map(bytes)
                .fold(0, u64::saturating_add)
        };
        let units = |used: u64, capacity: u64| {
            (u128::from(used) * u128::from(FILL_UNITS) / u128::from(capacity.max(1)))
                .min(FILL_UNITS.into()) as u64
        };
        let average = units(
            sum(|target| target.used_bytes),
            sum(|target| target.capacity_bytes),
        );
        let used = healthy_targets.map(|target| {
            (
                target.target,
                units(target.used_bytes, target.capacity_bytes),
            )
        });
        let excess_units = used
            .clone()
            .map(|(id, used)| (id, used.saturating_sub(average + TOLERATED_EXCESS_UNITS)));
        Self {
            free: used
                .map(|(id, used)| (id, (FILL_UNITS - used).max(1)))
                .collect(),
            excess_units: excess_units.filter(|(_, excess)| *excess > 0).collect(),
        }
    }

    /// Returns a disk's free space in units. At least 1, because the data may be stale.
    pub(crate) fn free(&self, target: TargetId) -> u64 {
        self.free.get(&target).copied().unwrap_or(FILL_UNITS)
    }

    /// Returns how many units a disk is above the tolerated fill, or 0.
    pub(crate) fn excess(&self, target: TargetId) -> u64 {
        self.excess_units.get(&target).copied().unwrap_or(0)
    }
}

/// Refreshes the fill levels periodically.
pub(super) async fn watch(nodes: Nodes, metadata: Metadata) {
    loop {
        if let Some(fill) = fetch(&metadata).await {
            nodes.shared.fill.store(fill.into());
        }
        sleep(MIN_REFRESH_INTERVAL.scaled()).await;
        // Add jitter, so that gateways that started together do not query together.
        let max_wait: Duration = REFRESH_INTERVAL - MIN_REFRESH_INTERVAL;
        let delay: Duration = max_wait / 2 + jitter(max_wait / 2, rand::random());
        let _ = timeout(delay.scaled(), nodes.shared.disk_full.notified()).await;
    }
}

/// Fetches the fill levels. During an upgrade, falls back to the full cluster status, which is much
/// larger.
async fn fetch(metadata: &Metadata) -> Option<DiskFill> {
    let is_supported: bool = CLUSTER_QUERIES.level_of(&ClusterQuery::Targets) <= metadata.level();
    let query = if is_supported {
        ClusterQuery::Targets
    } else {
        ClusterQuery::Status
    };
    match metadata.cluster_query(query).await.ok()? {
        ClusterResponse::Targets(targets) => Some(DiskFill::from_statuses(targets.iter())),
        ClusterResponse::Status(status) => {
            Some(DiskFill::from_statuses(status.targets.values().flatten()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clearly_fuller_disks_are_avoided() {
        let target = |(id, used_bytes)| TargetStatus {
            target: TargetId(id),
            healthy: true,
            shards: 0,
            used_bytes,
            capacity_bytes: 6400,
            flushes: 0,
        };
        let statuses = [(1, 3000), (2, 3200), (3, 3300), (4, 6400)].map(target);
        let fill = DiskFill::from_statuses(statuses.iter());
        assert_eq!(
            [1, 2, 3, 4, 9].map(|id| fill.excess(TargetId(id))),
            [0, 0, 0, 23, 0]
        );
        assert_eq!([1, 4, 9].map(|id| fill.free(TargetId(id))), [34, 1, 64]);
    }
}

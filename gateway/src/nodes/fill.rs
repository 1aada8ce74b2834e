//! How full the targets are, as their nodes have told the metadata service: a hint by which new stripes go where there is room, so that no disk is
//! full long before the others.
//!
//! Placement groups give each target slots by its weight. Disks still fill unevenly: weights are whole GiB, draws are draws, and a disk may hold
//! other things. Only who is clearly fuller than the others is spared, or a few placement groups would have all the load.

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

/// How often it is asked for at the least: the answer names every disk of the cluster.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// A target that turns out to be full has it asked for at once, but not more often than this.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// A target is this many parts.
const FILL_UNITS: u64 = 64;
/// So many parts more than all together may be used before a target is spared.
const TOLERATED_EXCESS_UNITS: u64 = 2;

/// How full the targets are.
#[derive(Default)]
pub(crate) struct DiskFill {
    free: HashMap<TargetId, u64>,
    /// Those that are clearly fuller than all together, and by how much.
    fuller: HashMap<TargetId, u64>,
}

impl DiskFill {
    pub(crate) fn from_statuses<'a>(targets: impl Iterator<Item = &'a TargetStatus> + Clone) -> Self {
        let known = targets.filter(|target| target.healthy && target.capacity_bytes > 0);
        let sum = |bytes: fn(&TargetStatus) -> u64| known.clone().map(bytes).fold(0, u64::saturating_add);
        let units = |used: u64, capacity: u64| {
            (u128::from(used) * u128::from(FILL_UNITS) / u128::from(capacity.max(1))).min(FILL_UNITS.into())
                as u64
        };
        let average = units(sum(|target| target.used_bytes), sum(|target| target.capacity_bytes));
        let used = known.map(|target| (target.target, units(target.used_bytes, target.capacity_bytes)));
        let fuller =
            used.clone().map(|(id, used)| (id, used.saturating_sub(average + TOLERATED_EXCESS_UNITS)));
        Self {
            free: used.map(|(id, used)| (id, (FILL_UNITS - used).max(1))).collect(),
            fuller: fuller.filter(|(_, more)| *more > 0).collect(),
        }
    }

    /// How much of a target is free, in parts: at least one, since it is only what was heard last.
    pub(crate) fn free(&self, target: TargetId) -> u64 {
        self.free.get(&target).copied().unwrap_or(FILL_UNITS)
    }

    /// How much fuller than all together it is, in parts; 0 when that is not worth minding.
    pub(crate) fn excess(&self, target: TargetId) -> u64 {
        self.fuller.get(&target).copied().unwrap_or(0)
    }
}

/// Keeps it up to date.
pub(super) async fn watch(nodes: Nodes, metadata: Metadata) {
    loop {
        if let Some(fill) = fetch(&metadata).await {
            nodes.shared.fill.store(fill.into());
        }
        sleep(MIN_REFRESH_INTERVAL.scaled()).await;
        // Gateways that were started together do not ask together.
        let max_wait: Duration = REFRESH_INTERVAL - MIN_REFRESH_INTERVAL;
        let delay: Duration = max_wait / 2 + jitter(max_wait / 2, rand::random());
        let _ = timeout(delay.scaled(), nodes.shared.disk_full.notified()).await;
    }
}

/// While the cluster is upgraded its whole status has to do, which is many times as long.
async fn fetch(metadata: &Metadata) -> Option<DiskFill> {
    let is_supported: bool = CLUSTER_QUERIES.level_of(&ClusterQuery::Targets) <= metadata.level();
    let query = if is_supported { ClusterQuery::Targets } else { ClusterQuery::Status };
    match metadata.cluster_query(query).await.ok()? {
        ClusterResponse::Targets(targets) => Some(DiskFill::from_statuses(targets.iter())),
        ClusterResponse::Status(status) => Some(DiskFill::from_statuses(status.targets.values().flatten())),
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
        assert_eq!([1, 2, 3, 4, 9].map(|id| fill.excess(TargetId(id))), [0, 0, 0, 23, 0]);
        assert_eq!([1, 4, 9].map(|id| fill.free(TargetId(id))), [34, 1, 64]);
    }
}

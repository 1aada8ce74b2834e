//! Tracks how full the disks are, based on what their nodes report to the metadata service.
//! Placement uses the fill levels as a hint, so that no disk fills up long before the others.
//!
//! Disks are assigned to placement groups in proportion to their weight. They still fill unevenly,
//! because weights are rounded to whole GiB, placement is random, and a disk may hold other data.
//!
//! Placement avoids only disks that are clearly fuller than average. If it avoided more disks, a
//! few placement groups would get all the load.

use super::NodeRegistry;
use std::collections::HashMap;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_types::backoff::jitter;
use tenfour_types::level::CLUSTER_QUERY_COUNTS;
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, Scaled};
use tokio::time::{sleep, timeout};

/// Maximum interval between refreshes of the fill levels. It is long because each response from the
/// metadata service lists every disk in the cluster.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum interval between refreshes. A disk that rejects a write as full triggers an early
/// refresh.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Fill levels are measured in *fill units*. One unit is a disk's capacity divided by this number.
const FILL_UNITS_PER_DISK: u64 = 64;
/// Number of fill units by which a disk may exceed the cluster average before it is avoided.
const TOLERATED_EXCESS_UNITS: u64 = 2;

/// The fill level of each disk.
#[derive(Default)]
pub(crate) struct DiskFillLevels {
    free_units_by_disk: HashMap<DiskId, u64>,
    /// For each disk that is clearly fuller than average, the fill units above the tolerated level.
    excess_units_by_disk: HashMap<DiskId, u64>,
}

impl DiskFillLevels {
    pub(crate) fn from_statuses<'a>(
        statuses: impl Iterator<Item = &'a DiskStatus> + Clone,
    ) -> Self {
        let healthy_disks = statuses.filter(|status| status.healthy && status.capacity_bytes > 0);
        let sum_bytes = |get_bytes: fn(&DiskStatus) -> u64| {
            healthy_disks
                .clone()
                .map(get_bytes)
                .fold(0, u64::saturating_add)
        };
        let to_units = |used_bytes: u64, capacity_bytes: u64| {
            (u128::from(used_bytes) * u128::from(FILL_UNITS_PER_DISK)
                / u128::from(capacity_bytes.max(1)))
            .min(FILL_UNITS_PER_DISK.into()) as u64
        };
        let average_units = to_units(
            sum_bytes(|status| status.used_bytes),
            sum_bytes(|status| status.capacity_bytes),
        );
        let used_units = healthy_disks.map(|status| {
            (
                status.disk,
                to_units(status.used_bytes, status.capacity_bytes),
            )
        });
        let excess_units = used_units.clone().map(|(disk, units)| {
            (
                disk,
                units.saturating_sub(average_units + TOLERATED_EXCESS_UNITS),
            )
        });
        Self {
            free_units_by_disk: used_units
                .map(|(disk, units)| (disk, (FILL_UNITS_PER_DISK - units).max(1)))
                .collect(),
            excess_units_by_disk: excess_units.filter(|(_, excess)| *excess > 0).collect(),
        }
    }

    /// Returns a disk's free space in fill units. The result is at least 1, because a disk that was
    /// reported as full may have space by now. A result of 0 would exclude the disk from placement.
    pub(crate) fn free_units(&self, disk: DiskId) -> u64 {
        self.free_units_by_disk
            .get(&disk)
            .copied()
            .unwrap_or(FILL_UNITS_PER_DISK)
    }

    /// Whether some disk has at most `1 / divisor` of its capacity free.
    pub(crate) fn has_disk_with_little_space(&self, divisor: u64) -> bool {
        let mut free_units = self.free_units_by_disk.values();
        free_units.any(|units| *units <= FILL_UNITS_PER_DISK.div_ceil(divisor))
    }

    /// Returns the number of units by which a disk exceeds the tolerated fill level, or 0.
    pub(crate) fn excess_units(&self, disk: DiskId) -> u64 {
        self.excess_units_by_disk.get(&disk).copied().unwrap_or(0)
    }
}

pub(super) async fn refresh_fill_levels_periodically(nodes: NodeRegistry, metadata: Metadata) {
    loop {
        if let Some(fill_levels) = fetch_fill_levels(&metadata).await {
            nodes.state.disk_fill_levels.store(fill_levels.into());
        }
        sleep(MIN_REFRESH_INTERVAL.scaled()).await;
        // Add jitter, so that gateways that started together do not query together.
        let max_extra_wait: Duration = MAX_REFRESH_INTERVAL - MIN_REFRESH_INTERVAL;
        let extra_wait: Duration = max_extra_wait / 2 + jitter(max_extra_wait / 2, rand::random());
        let _ = timeout(extra_wait.scaled(), nodes.state.disk_full_notify.notified()).await;
    }
}

/// Fetches the fill levels. If the cluster's feature level does not support the `DiskStatuses`
/// query yet, falls back to the `Status` query, whose response is much larger.
async fn fetch_fill_levels(metadata: &Metadata) -> Option<DiskFillLevels> {
    let is_supported: bool =
        CLUSTER_QUERY_COUNTS.level_of(&ClusterQuery::DiskStatuses) <= metadata.level();
    let query = if is_supported {
        ClusterQuery::DiskStatuses
    } else {
        ClusterQuery::Status
    };
    match metadata.cluster_query(query).await.ok()? {
        ClusterResponse::DiskStatuses(statuses) => {
            Some(DiskFillLevels::from_statuses(statuses.iter()))
        }
        ClusterResponse::Status(status) => Some(DiskFillLevels::from_statuses(
            status.disks.values().flatten(),
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clearly_fuller_disks_are_avoided() {
        let disk_status = |(id, used_bytes)| DiskStatus {
            disk: DiskId(id),
            healthy: true,
            shards: 0,
            used_bytes,
            capacity_bytes: 6400,
            flushes: 0,
        };
        let statuses = [(1, 3000), (2, 3200), (3, 3300), (4, 6400)].map(disk_status);
        let fill_levels = DiskFillLevels::from_statuses(statuses.iter());
        assert_eq!(
            [1, 2, 3, 4, 9].map(|id| fill_levels.excess_units(DiskId(id))),
            [0, 0, 0, 23, 0]
        );
        assert_eq!(
            [1, 4, 9].map(|id| fill_levels.free_units(DiskId(id))),
            [34, 1, 64]
        );
    }
}

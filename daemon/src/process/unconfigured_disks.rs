//! Tracks disks that the cluster assigns to a node, but that the node's configuration no longer
//! lists. These are typically lost disks whose replacements have new ids.
//!
//! Such disks are reported as lost only after the missing-disk timeout. The delay gives an operator
//! time to correct a wrong configuration, because a disk that is marked lost is never used again.

use super::disks::ConfiguredDisk;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::OfflineDisk;
use tenfour_node::Node;
use tenfour_placement::{ClusterMap, Disk, DiskState};
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, NodeId, Scaled};

/// Returns the ids of the disks that count as configured. These are the ids in the node's
/// configuration, and the ids of any other disks found in the configured directories.
///
/// A directory with the `replace_lost` option may hold a replacement disk, whose id is recorded
/// only in that directory. If such a directory is unreadable, it could hold any disk, so all disks
/// in the map count as configured.
pub fn possibly_configured_disk_ids(
    disks: &[ConfiguredDisk<'_>],
    node: &Node,
    map: &ClusterMap,
) -> BTreeSet<DiskId> {
    let lost_disk_ids = node.watch_poisoned_disks().borrow().clone();
    let may_hold_any_disk = |disk: &ConfiguredDisk<'_>| {
        disk.section.replace_lost
            && node.disk(disk.id).is_none()
            && !lost_disk_ids.contains(&disk.id)
    };
    let possible_replacement_ids = map
        .disks
        .keys()
        .filter(|_| disks.iter().any(may_hold_any_disk))
        .copied();
    disks
        .iter()
        .map(|disk| disk.id)
        .chain(node.misplaced_disks())
        .chain(possible_replacement_ids)
        .collect()
}

/// Records when each unconfigured disk was first noticed.
pub struct UnconfiguredDisks {
    node_id: NodeId,
    first_noticed_times: BTreeMap<DiskId, Instant>,
    missing_disk_timeout: Duration,
}

impl UnconfiguredDisks {
    /// Creates a tracker that reports disks as lost after `missing_disk_timeout`.
    pub fn new(node_id: NodeId, missing_disk_timeout: Duration) -> Self {
        Self {
            node_id,
            first_noticed_times: BTreeMap::new(),
            missing_disk_timeout,
        }
    }

    /// Updates the set of unconfigured disks, and returns those whose timeout has expired. `map`
    /// must be recent enough to include the node's latest registration.
    pub fn update_and_list_lost(
        &mut self,
        map: &ClusterMap,
        configured_ids: &BTreeSet<DiskId>,
    ) -> Vec<DiskId> {
        let Self {
            node_id,
            first_noticed_times,
            missing_disk_timeout,
        } = self;
        first_noticed_times.retain(|id, _| !configured_ids.contains(id));
        let is_unconfigured = |(id, disk): &(&DiskId, &Disk)| {
            disk.node == *node_id
                && disk.state != DiskState::Poisoned
                && !configured_ids.contains(id)
        };
        let mut is_lost = |id: &DiskId| {
            let first_noticed_time = first_noticed_times.entry(*id).or_insert_with(|| {
                tracing::error!(
                    target_id = %id,
                    timeout = ?missing_disk_timeout.scaled(),
                    "a disk that belongs to this node is missing from the node's configuration. \
                     After the timeout, the disk will be marked lost and its shards rebuilt \
                     elsewhere. To keep the disk, add it back to the configuration and restart \
                     the node before then"
                );
                Instant::now()
            });
            first_noticed_time.elapsed() >= missing_disk_timeout.scaled()
        };
        map.disks
            .iter()
            .filter(is_unconfigured)
            .map(|(id, _)| *id)
            .filter(|id| is_lost(id))
            .collect()
    }

    /// Returns the unconfigured disks as offline disks, for the heartbeat.
    pub fn offline_disks(&self) -> impl Iterator<Item = OfflineDisk> {
        let reason = "not listed in the node's configuration";
        self.first_noticed_times.keys().map(move |id| OfflineDisk {
            disk: *id,
            reason: reason.to_owned(),
            ..OfflineDisk::default()
        })
    }

    /// Returns an unhealthy status for each unconfigured disk, whether or not it is lost yet.
    pub fn statuses(&self) -> impl Iterator<Item = DiskStatus> {
        let unhealthy_status = |disk_id: &DiskId| DiskStatus {
            disk: *disk_id,
            healthy: false,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 0,
            flushes: 0,
        };
        self.first_noticed_times.keys().map(unhealthy_status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::DiskSection;
    use tenfour_node::store::SUPERBLOCK_FILE_NAME;
    use tenfour_node::{DiskConfig, NodeConfig};
    use tenfour_rdma::{ClusterKey, Endpoint};
    use tenfour_report::units::ByteSize;
    use tenfour_types::ClusterId;

    #[test]
    fn unconfigured_disk_is_unhealthy_immediately_and_lost_after_timeout() {
        let make_disk = |node_id, state| Disk {
            node: NodeId(node_id),
            weight: 1,
            state,
        };
        let map = ClusterMap {
            disks: BTreeMap::from([
                (DiskId(1), make_disk(1, DiskState::Up)),
                (DiskId(2), make_disk(2, DiskState::Up)),
                (DiskId(3), make_disk(1, DiskState::Poisoned)),
                (DiskId(15), make_disk(1, DiskState::Held)),
            ]),
            ..ClusterMap::default()
        };
        let configured_ids = BTreeSet::from([DiskId(15)]);
        let mut unconfigured_disks = UnconfiguredDisks::new(NodeId(1), Duration::from_secs(3600));
        assert_eq!(
            unconfigured_disks.update_and_list_lost(&map, &configured_ids),
            []
        );
        let statuses: Vec<_> = unconfigured_disks
            .statuses()
            .map(|status| (status.disk, status.healthy))
            .collect();
        assert_eq!(
            statuses,
            [(DiskId(1), false)],
            "the unconfigured disk should be reported as unhealthy immediately"
        );
        assert_eq!(
            UnconfiguredDisks::new(NodeId(1), Duration::ZERO)
                .update_and_list_lost(&map, &configured_ids),
            [DiskId(1)]
        );
        let all_ids = map.disks.keys().copied().collect();
        assert_eq!(
            (
                unconfigured_disks.update_and_list_lost(&map, &all_ids),
                unconfigured_disks.statuses().count()
            ),
            (vec![], 0),
            "a disk that is listed in the configuration again should no longer be reported"
        );
    }

    #[tokio::test]
    async fn unreadable_directory_may_hold_any_replacement_disk() {
        let temp_dir = tempfile::tempdir().unwrap();
        let make_disk_config = |id, name: &str, may_create| {
            let dir = temp_dir.path().join(name);
            DiskConfig {
                id: DiskId(id),
                dir,
                capacity_bytes: 128 << 20,
                may_create,
            }
        };
        let mut config = NodeConfig::new(ClusterId([4; 16]), ClusterKey::generate(), NodeId(1));
        config.fabric = vec![Endpoint::Shm(temp_dir.path().join("fabric.sock")).into()];
        config.disks = vec![
            make_disk_config(1, "unread", false),
            make_disk_config(2, "good", true),
        ];
        std::fs::create_dir_all(config.disks[0].dir.join(SUPERBLOCK_FILE_NAME)).unwrap();
        std::fs::create_dir(&config.disks[1].dir).unwrap();
        let node = Node::start(config).await.unwrap();
        let assigned_disk = Disk {
            node: NodeId(1),
            weight: 1,
            state: DiskState::Up,
        };
        let map = ClusterMap {
            disks: BTreeMap::from([(DiskId(1_000_000), assigned_disk)]),
            ..ClusterMap::default()
        };
        for (replace_lost, expected_lost_disks) in
            [(true, vec![]), (false, vec![DiskId(1_000_000)])]
        {
            let dir = temp_dir.path().join("unread");
            let capacity = ByteSize(128 << 20);
            let section = DiskSection {
                id: 1,
                automatic_id: false,
                dir,
                capacity: Some(capacity),
                replace_lost,
            };
            let disks = [ConfiguredDisk {
                section: &section,
                id: DiskId(1),
                capacity_bytes: capacity.0,
                is_blocked_by_leftovers: false,
            }];
            let configured_ids = possibly_configured_disk_ids(&disks, &node, &map);
            assert_eq!(
                UnconfiguredDisks::new(NodeId(1), Duration::ZERO)
                    .update_and_list_lost(&map, &configured_ids),
                expected_lost_disks
            );
        }
        node.shutdown().await;
    }
}

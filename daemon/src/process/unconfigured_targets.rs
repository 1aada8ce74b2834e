//! Tracks disks that the cluster assigns to a node but the node's configuration no longer lists,
//! typically lost disks whose replacements have new ids.
//!
//! Such disks are reported lost only after the same timeout as missing disks: the configuration may
//! be wrong, and a lost disk is never trusted again.

use super::targets::ConfiguredTarget;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::OfflineDisk;
use tenfour_node::Node;
use tenfour_placement::{ClusterMap, Target, TargetState};
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{NodeId, Scaled, TargetId};

/// Returns the disks that the configuration covers, by id or by directory. A replacement disk's id
/// is recorded only in its directory, so while a `replace_lost` directory is unreadable, all disks
/// are included.
pub fn configured_ids(
    targets: &[ConfiguredTarget<'_>],
    node: &Node,
    map: &ClusterMap,
) -> BTreeSet<TargetId> {
    let lost = node.poisoned().borrow().clone();
    let is_unreadable = |target: &ConfiguredTarget<'_>| {
        target.section.replace_lost
            && node.target(target.id).is_none()
            && !lost.contains(&target.id)
    };
    let possible_replacements = map
        .targets
        .keys()
        .filter(|_| targets.iter().any(is_unreadable))
        .copied();
    targets
        .iter()
        .map(|target| target.id)
        .chain(node.misplaced())
        .chain(possible_replacements)
        .collect()
}

/// Records when each unconfigured disk was first noticed.
pub struct UnconfiguredTargets {
    node: NodeId,
    missing_since: BTreeMap<TargetId, Instant>,
    timeout: Duration,
}

impl UnconfiguredTargets {
    /// Creates a tracker that reports disks as lost after `timeout`.
    pub fn new(node: NodeId, timeout: Duration) -> Self {
        Self {
            node,
            missing_since: BTreeMap::new(),
            timeout,
        }
    }

    /// Returns the unconfigured disks whose timeout has expired. `map` must include the node's
    /// current registration.
    pub fn lost(&mut self, map: &ClusterMap, configured: &BTreeSet<TargetId>) -> Vec<TargetId> {
        let Self {
            node,
            missing_since,
            timeout,
        } = self;
        missing_since.retain(|id, _| !configured.contains(id));
        let is_unconfigured = |(id, target): &(&TargetId, &Target)| {
            target.node == *node
                && target.state != TargetState::Poisoned
                && !configured.contains(id)
        };
        let mut is_lost = |id: &TargetId| {
            let first_noticed = missing_since.entry(*id).or_insert_with(|| {
                tracing::error!(
                    target_id = %id,
                    after = ?timeout.scaled(),
                    "the cluster assigns this disk to the node, but the node's configuration does \
                     not list it: after the timeout it is marked lost, and its shards are rebuilt \
                     elsewhere. If the disk still exists, add it back to the configuration and \
                     restart the node before then"
                );
                Instant::now()
            });
            first_noticed.elapsed() >= timeout.scaled()
        };
        map.targets
            .iter()
            .filter(is_unconfigured)
            .map(|(id, _)| *id)
            .filter(|id| is_lost(id))
            .collect()
    }

    /// Returns the unconfigured disks as offline disks, for the heartbeat.
    pub fn offline_disks(&self) -> impl Iterator<Item = OfflineDisk> {
        let reason = "not listed in the node's configuration";
        self.missing_since.keys().map(move |id| OfflineDisk {
            target: *id,
            why: reason.to_owned(),
            ..OfflineDisk::default()
        })
    }

    /// Returns an unhealthy status for each unconfigured disk, whether or not it is lost yet.
    pub fn statuses(&self) -> impl Iterator<Item = TargetStatus> {
        let missing_status = |target: &TargetId| TargetStatus {
            target: *target,
            healthy: false,
            shards: 0,
            used_bytes: 0,
            capacity_bytes: 0,
            flushes: 0,
        };
        self.missing_since.keys().map(missing_status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TargetSection;
    use tenfour_node::store::SUPERBLOCK;
    use tenfour_node::{NodeConfig, TargetConfig};
    use tenfour_rdma::{ClusterKey, Endpoint};
    use tenfour_report::units::ByteSize;
    use tenfour_types::ClusterId;

    #[test]
    fn old_id_of_renumbered_disk_is_lost_after_timeout() {
        let target = |node, state| Target {
            node: NodeId(node),
            weight: 1,
            state,
        };
        let map = ClusterMap {
            targets: BTreeMap::from([
                (TargetId(1), target(1, TargetState::Up)),
                (TargetId(2), target(2, TargetState::Up)),
                (TargetId(3), target(1, TargetState::Poisoned)),
                (TargetId(15), target(1, TargetState::Held)),
            ]),
            ..ClusterMap::default()
        };
        let configured_ids = BTreeSet::from([TargetId(15)]);
        let mut unconfigured = UnconfiguredTargets::new(NodeId(1), Duration::from_secs(3600));
        assert_eq!(unconfigured.lost(&map, &configured_ids), []);
        let reported: Vec<_> = unconfigured
            .statuses()
            .map(|status| (status.target, status.healthy))
            .collect();
        assert_eq!(
            reported,
            [(TargetId(1), false)],
            "the unconfigured disk is reported unhealthy immediately"
        );
        assert_eq!(
            UnconfiguredTargets::new(NodeId(1), Duration::ZERO).lost(&map, &configured_ids),
            [TargetId(1)]
        );
        let all_ids = map.targets.keys().copied().collect();
        assert_eq!(
            (
                unconfigured.lost(&map, &all_ids),
                unconfigured.statuses().count()
            ),
            (vec![], 0),
            "the disk is listed in the configuration again"
        );
    }

    #[tokio::test]
    async fn unreadable_directory_may_hold_any_replacement_target() {
        let temp_dir = tempfile::tempdir().unwrap();
        let target = |id, name: &str, create| {
            let dir = temp_dir.path().join(name);
            TargetConfig {
                id: TargetId(id),
                dir,
                capacity_bytes: 128 << 20,
                create,
            }
        };
        let mut config = NodeConfig::new(ClusterId([4; 16]), ClusterKey::generate(), NodeId(1));
        config.fabric = vec![Endpoint::Shm(temp_dir.path().join("fabric.sock")).into()];
        config.targets = vec![target(1, "unread", false), target(2, "good", true)];
        std::fs::create_dir_all(config.targets[0].dir.join(SUPERBLOCK)).unwrap();
        std::fs::create_dir(&config.targets[1].dir).unwrap();
        let node = Node::start(config).await.unwrap();
        let assigned = Target {
            node: NodeId(1),
            weight: 1,
            state: TargetState::Up,
        };
        let map = ClusterMap {
            targets: BTreeMap::from([(TargetId(1_000_000), assigned)]),
            ..ClusterMap::default()
        };
        for (replace_lost, lost) in [(true, vec![]), (false, vec![TargetId(1_000_000)])] {
            let (dir, capacity) = (temp_dir.path().join("unread"), ByteSize(128 << 20));
            let section = TargetSection {
                id: 1,
                folder: dir,
                capacity,
                replace_lost,
            };
            let targets = [ConfiguredTarget {
                section: &section,
                id: TargetId(1),
                is_blocked: false,
            }];
            let configured_target_ids = configured_ids(&targets, &node, &map);
            assert_eq!(
                UnconfiguredTargets::new(NodeId(1), Duration::ZERO)
                    .lost(&map, &configured_target_ids),
                lost
            );
        }
        node.shutdown().await;
    }
}

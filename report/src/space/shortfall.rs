//! Tells a repair whose shards do not fit from one that is stalled for another reason.

use super::usable_free_bytes;
use crate::links::list_processes;
use crate::units::ByteSize;
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_placement::{ClusterMap, PlacementGroup};
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::{DiskId, NodeId, Scaled, ShardIndex};

/// Within this time, the balancer redirects the slots of a full disk if there is space elsewhere.
const IDLE_MIN: Duration = Duration::from_secs(15);

/// The space that repair lacks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RepairShortfall {
    /// An estimate, from the number of shards left and the mean size of a shard.
    pub missing_bytes: u64,
    /// The nodes with full disks to which slots are moving.
    pub full_nodes: BTreeSet<NodeId>,
    /// Whether other disks have space, which the spread rule keeps these slots from using.
    pub has_space_elsewhere: bool,
}

impl RepairShortfall {
    /// Returns `None` unless repair has stopped at full disks, and has more left than the disks can
    /// take that may get those shards.
    pub fn of(status: &ClusterStatus) -> Option<Self> {
        let map = &status.map;
        let disks = || status.disks.values().flatten().filter(|disk| disk.healthy);
        let is_idle = |node_id| {
            let idle_ms = status.activity.repair_idle_ms.get(&node_id);
            idle_ms.is_some_and(|ms| Duration::from_millis(*ms) > IDLE_MIN.scaled())
        };
        let blocked_disk_ids: BTreeSet<DiskId> = disks()
            .filter(|disk| disk.used_bytes >= disk.capacity_bytes && map.is_usable(disk.disk))
            .map(|disk| disk.disk)
            .filter(|disk_id| map.node_of(*disk_id).is_some_and(is_idle))
            .collect();
        let shape = map.shape();
        let has_spread_rule = map.has_spread_rule();
        let mut full_nodes = BTreeSet::new();
        // The spread domains that may take none of the waiting slots.
        let mut closed_domains: Option<BTreeSet<NodeId>> = None;
        for group in &map.groups {
            for index in shape.shards() {
                let slot = group.slot(index);
                if slot.sources.is_empty() || !blocked_disk_ids.contains(&slot.disk) {
                    continue;
                }
                full_nodes.extend(map.node_of(slot.disk));
                let other_indexes = shape.shards().filter(|other| *other != index);
                let mut domains = saturated_domains(map, group, other_indexes);
                domains.retain(|domain| {
                    let earlier_domains = closed_domains.as_ref();
                    has_spread_rule && earlier_domains.is_none_or(|set| set.contains(domain))
                });
                closed_domains = Some(domains);
            }
        }
        let closed_domains = closed_domains?;
        let mut free_bytes = 0;
        let mut has_space_elsewhere = false;
        for disk in disks().filter(|disk| map.accepts_substitute_shards(disk.disk)) {
            let domain = map.spread_domain_of(disk.disk);
            if domain.is_some_and(|domain| closed_domains.contains(&domain)) {
                has_space_elsewhere |= usable_free_bytes(disk) > 0;
            } else {
                free_bytes += usable_free_bytes(disk);
            }
        }
        let mean_shard_bytes = disks().map(|disk| disk.used_bytes).sum::<u64>()
            / disks().map(|disk| disk.shards).sum::<u64>().max(1);
        let shards_left: u64 = full_nodes
            .iter()
            .filter_map(|node_id| Some(status.repair.get(node_id)?.shards_left))
            .sum();
        let missing_bytes = shards_left
            .saturating_mul(mean_shard_bytes)
            .saturating_sub(free_bytes);
        (missing_bytes > 0).then_some(Self {
            missing_bytes,
            full_nodes,
            has_space_elsewhere,
        })
    }

    pub(crate) fn describe(&self, map: &ClusterMap) -> String {
        let nodes = list_processes(self.full_nodes.iter().map(NodeId::to_string).collect());
        let mut text = format!(
            "repair cannot finish: about {} of shards do not fit on the disks of {nodes}",
            ByteSize(self.missing_bytes)
        );
        if self.has_space_elsewhere {
            let noun = map.spread_domain_noun();
            text += &format!(
                ", and each {noun} with free space already holds {PARITY_SHARDS} shards of their \
                 stripes"
            );
        }
        format!("{text}. Replace or add disks there, add nodes, or delete objects")
    }
}

/// Returns the spread domains that have as many of these slots as the spread rule allows.
fn saturated_domains(
    map: &ClusterMap,
    group: &PlacementGroup,
    indexes: impl Iterator<Item = ShardIndex>,
) -> BTreeSet<NodeId> {
    let mut domains: Vec<NodeId> = indexes
        .filter_map(|index| map.spread_domain_of(group.slot(index).disk))
        .collect();
    domains.sort_unstable();
    let runs = domains.chunk_by(|domain, next| domain == next);
    runs.filter(|run| run.len() >= PARITY_SHARDS)
        .map(|run| run[0])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::RepairProgress;
    use tenfour_placement::fixtures::insert_node;
    use tenfour_placement::{DiskState, plan, reassign_lost_slots};
    use tenfour_types::shard_service::DiskStatus;

    const CAPACITY_BYTES: u64 = 64_000;

    /// Nodes with two disks each, which are half full of shards of 100 bytes. Node 1 has lost disk
    /// 2, its disk 3 is full, and 50 shards are left.
    fn status_after_lost_disk(node_count: u32) -> ClusterStatus {
        let mut map = ClusterMap {
            target_node_tolerance: 1,
            ..ClusterMap::default()
        };
        let mut status = ClusterStatus::default();
        for node in 0..node_count {
            insert_node(&mut map, node, "r", [2 * node, 2 * node + 1], 1);
            let disk_statuses = [2 * node, 2 * node + 1].map(|id| {
                let used_bytes = CAPACITY_BYTES / if id == 3 { 1 } else { 2 };
                DiskStatus {
                    disk: DiskId(id),
                    healthy: id != 2,
                    shards: used_bytes / 100,
                    used_bytes,
                    capacity_bytes: CAPACITY_BYTES,
                    flushes: 0,
                }
            });
            status.disks.insert(NodeId(node), disk_statuses.into());
        }
        map.groups = plan(&map, 16);
        map.disks.get_mut(&DiskId(2)).unwrap().state = DiskState::Poisoned;
        map.groups = reassign_lost_slots(&map.groups, &map);
        status.map = Arc::new(map);
        let progress = RepairProgress {
            shards_left: 50,
            ..RepairProgress::default()
        };
        status.repair.insert(NodeId(1), progress);
        status.activity.repair_idle_ms.insert(NodeId(1), 20_000);
        status
    }

    #[test]
    fn space_that_the_spread_rule_forbids_does_not_count() {
        let expected = RepairShortfall {
            missing_bytes: 5000,
            full_nodes: [NodeId(1)].into(),
            has_space_elsewhere: true,
        };
        let shortfall = RepairShortfall::of(&status_after_lost_disk(3));
        assert_eq!(shortfall, Some(expected));
    }

    #[test]
    fn shards_that_fit_on_other_nodes_are_no_shortfall() {
        assert_eq!(RepairShortfall::of(&status_after_lost_disk(6)), None);
    }

    #[test]
    fn repair_that_makes_progress_has_no_shortfall() {
        let mut status = status_after_lost_disk(3);
        status.activity.repair_idle_ms.insert(NodeId(1), 1000);
        assert_eq!(RepairShortfall::of(&status), None);
    }
}

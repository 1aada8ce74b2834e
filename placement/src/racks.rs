//! Determines which racks a stripe cannot lose.

use crate::map::{ClusterMap, PlacementGroup};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::{DiskId, Shape, StripeRow};

impl ClusterMap {
    /// Returns the racks whose loss would make a stripe of this shape unreadable in some placement
    /// group, if its shards are on their home disks.
    pub fn essential_racks(&self, shape: Shape) -> BTreeSet<&str> {
        let racks_of_group = |group: &PlacementGroup| {
            let slots = || shape.shards().map(|index| group.slot(index));
            // While slots move, older stripes are on the previous disks, and newer ones on the
            // current disks.
            let previous_disks = slots().filter_map(|slot| self.disk_counted_for_redundancy(slot));
            let current_disks = slots()
                .filter(|slot| self.disk_counted_for_redundancy(slot).is_some())
                .map(|slot| slot.disk);
            let mut racks = self.essential_racks_of_disks(previous_disks, shape);
            racks.extend(self.essential_racks_of_disks(current_disks, shape));
            racks
        };
        self.groups.iter().flat_map(racks_of_group).collect()
    }

    /// Whether a stripe stays readable if any one rack is lost.
    pub fn survives_rack_loss(&self, row: &StripeRow) -> bool {
        let disks = row
            .shards()
            .filter_map(|index| self.usable_disk_of_shard(row, index));
        self.essential_racks_of_disks(disks, row.shape()).is_empty()
    }

    fn essential_racks_of_disks(
        &self,
        shard_disks: impl Iterator<Item = DiskId>,
        shape: Shape,
    ) -> Vec<&str> {
        let mut shard_counts: BTreeMap<&str, usize> = BTreeMap::new();
        for node in shard_disks.filter_map(|disk| self.nodes.get(&self.node_of(disk)?)) {
            *shard_counts.entry(&node.rack).or_default() += 1;
        }
        let available_count: usize = shard_counts.values().sum();
        shard_counts.retain(|_, count| available_count - *count < shape.data_shard_count());
        shard_counts.into_keys().collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::fixtures::insert_node;
    use crate::{ClusterMap, NodeState, plan};
    use tenfour_types::{NodeId, Shape};

    fn fourteen_nodes_in_racks(rack_count: u32) -> ClusterMap {
        let mut map = ClusterMap::default();
        for id in 0..14 {
            insert_node(&mut map, id, &format!("r{}", id % rack_count), [id], 1);
        }
        map.groups = plan(&map, 8);
        map
    }

    #[test]
    fn rack_is_essential_if_it_holds_more_shards_than_are_spare() {
        let racks = |map: &ClusterMap| Vec::from_iter(map.essential_racks(Shape::FULL)).join(" ");
        assert_eq!(racks(&fourteen_nodes_in_racks(3)), "r0 r1");
        let mut map = fourteen_nodes_in_racks(4);
        assert_eq!(racks(&map), "");
        map.nodes.get_mut(&NodeId(0)).unwrap().state = NodeState::Down;
        assert_eq!(racks(&map), "r1");
    }
}

//! Cluster maps and stripe rows for the tests of this crate and its dependents.

use crate::map::{ClusterMap, Disk, DiskState, Node, NodeState, PlacementGroup, Slot};
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{
    Digest, DiskId, Epoch, LeaseId, MetaGroupId, NodeId, PlacementGroupId, StripeId, StripeRow,
};

/// Adds a node and its disks. All of them are up.
pub fn insert_node<'a>(
    map: &'a mut ClusterMap,
    id: u32,
    rack: &str,
    disk_ids: impl IntoIterator<Item = u32>,
    disk_weight: u32,
) -> &'a mut Node {
    for disk_id in disk_ids {
        let disk = Disk {
            node: NodeId(id),
            weight: disk_weight,
            state: DiskState::Up,
        };
        map.disks.insert(DiskId(disk_id), disk);
    }
    let node = Node {
        endpoints: Vec::new(),
        rack: rack.to_owned(),
        state: NodeState::Up,
    };
    map.nodes.insert(NodeId(id), node);
    map.nodes.get_mut(&NodeId(id)).expect("just inserted")
}

/// Adds nodes in one rack. Each has one disk, with the node's id.
pub fn add_nodes(map: &mut ClusterMap, ids: impl IntoIterator<Item = u32>) {
    for id in ids {
        insert_node(map, id, "r", [id], 1);
    }
}

/// A placement group that puts shard *i* on disk *i*.
pub fn identity_group() -> PlacementGroup {
    PlacementGroup {
        slots: std::array::from_fn(|id| Slot {
            disk: DiskId(id as u32),
            sources: Vec::new(),
        }),
    }
}

/// A 10+4 stripe in placement group 0, with all shards on their home disks.
pub fn sample_stripe(counter: u64) -> StripeRow {
    StripeRow {
        id: StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter,
        },
        group: PlacementGroupId(0),
        epoch: Epoch(1),
        data_bytes: 1,
        live_bytes: 1,
        digests: [Digest([0; 16]); TOTAL_SHARDS],
        overrides: Vec::new(),
    }
}

//! Property tests: applying the delta between two random cluster maps to the old map reproduces the
//! new map byte for byte.

use proptest::prelude::*;
use std::collections::BTreeMap;
use tenfour_placement::{
    ClusterMap, Disk, DiskState, MapDelta, Node, NodeState, PlacementGroup, Slot,
};
use tenfour_types::{DiskId, Epoch, NodeId, Wire};

fn any_node() -> impl Strategy<Value = Node> {
    let states = [NodeState::Up, NodeState::Down, NodeState::Out];
    (
        prop::collection::vec("tcp:[0-9]{1,3}", 0..3),
        "r[0-3]",
        prop::sample::select(states.to_vec()),
    )
        .prop_map(|(endpoints, rack, state)| Node {
            endpoints,
            rack,
            state,
        })
}

fn any_disk() -> impl Strategy<Value = Disk> {
    let states = [
        DiskState::Up,
        DiskState::Poisoned,
        DiskState::Draining,
        DiskState::Held,
    ];
    (0..9_u32, 0..4_u32, prop::sample::select(states.to_vec())).prop_map(
        |(node_id, weight, state)| Disk {
            node: NodeId(node_id),
            weight,
            state,
        },
    )
}

fn any_slot() -> impl Strategy<Value = Slot> {
    (0..300_u32, prop::collection::vec(0..300_u32, 0..2)).prop_map(
        |(disk_id, previous_disk_ids)| Slot {
            disk: DiskId(disk_id),
            sources: previous_disk_ids.into_iter().map(DiskId).collect(),
        },
    )
}

fn any_placement_group() -> impl Strategy<Value = PlacementGroup> {
    prop::array::uniform14(any_slot()).prop_map(|slots| PlacementGroup { slots })
}

fn any_map() -> impl Strategy<Value = ClusterMap> {
    let nodes = prop::collection::btree_map((0..9_u32).prop_map(NodeId), any_node(), 0..9);
    let disks = prop::collection::btree_map((0..300_u32).prop_map(DiskId), any_disk(), 0..20);
    (
        0..400_u64,
        nodes,
        disks,
        prop::collection::vec(any_placement_group(), 0..6),
    )
        .prop_map(|(epoch, nodes, disks, groups)| ClusterMap {
            epoch: Epoch(epoch),
            nodes,
            disks,
            groups,
            ..ClusterMap::default()
        })
}

/// Generates a map that differs slightly from `old_map`.
fn any_modified_map(old_map: ClusterMap) -> impl Strategy<Value = ClusterMap> {
    let node_changes = prop::collection::btree_map(
        (0..12_u32).prop_map(NodeId),
        prop::option::of(any_node()),
        0..3,
    );
    let slot_changes = prop::collection::vec(
        (any::<prop::sample::Index>(), 0..14_usize, any_slot()),
        0..4,
    );
    (
        node_changes,
        slot_changes,
        prop::collection::vec(any_placement_group(), 0..2),
        0..3_usize,
    )
        .prop_map(
            move |(node_changes, slot_changes, added_groups, removed_group_count): (
                BTreeMap<NodeId, Option<Node>>,
                _,
                _,
                _,
            )| {
                let mut new_map = ClusterMap {
                    epoch: Epoch(old_map.epoch.0 + 1),
                    ..old_map.clone()
                };
                for (node_id, node) in node_changes {
                    match node {
                        Some(node) => new_map.nodes.insert(node_id, node),
                        None => new_map.nodes.remove(&node_id),
                    };
                }
                if !new_map.groups.is_empty() {
                    for (group_selector, shard_index, slot) in slot_changes {
                        let group_index = group_selector.index(new_map.groups.len());
                        new_map.groups[group_index].slots[shard_index] = slot;
                    }
                }
                new_map
                    .groups
                    .truncate(new_map.groups.len().saturating_sub(removed_group_count));
                new_map.groups.extend(added_groups);
                new_map
            },
        )
}

proptest! {
    #[test]
    fn delta_reproduces_any_later_map(old in any_map(), new in any_map()) {
        let delta = MapDelta::between(&old, &new);
        prop_assert_eq!(delta.apply(&old).unwrap().to_bytes(), new.to_bytes());
    }

    #[test]
    fn chained_deltas_reproduce_the_final_map((first, second, third) in any_map().prop_flat_map(|old| {
        (Just(old.clone()), any_modified_map(old)).prop_flat_map(|(old, next)| (Just(old), Just(next.clone()), any_modified_map(next)))
    })) {
        let deltas = [MapDelta::between(&first, &second), MapDelta::between(&second, &third)];
        let chained_result = MapDelta::apply_all(&deltas, &first).unwrap();
        prop_assert_eq!(chained_result.to_bytes(), third.to_bytes());
        let direct_result = MapDelta::between(&first, &third).apply(&first).unwrap();
        prop_assert_eq!(direct_result.to_bytes(), third.to_bytes());
    }
}

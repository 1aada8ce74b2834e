//! Fuzz target for cluster maps. `cargo test` also runs it on the inputs in `fuzz/corpus`.
//!
//! A decoded map can be nonsensical: it may reference missing disks, have absurd weights, or list a
//! node without a rack. No query on such a map may panic, and placements planned for it must still
//! meet the guarantees of `plan`.

use crate::{ClusterMap, PlacementGroup, rebalance};
use tenfour_types::{
    Digest, LeaseId, MetaGroupId, PlacementGroupId, PlacementOverride, ShardIndex, StripeId,
    StripeRow, Wire,
};

/// Maps with more groups or disks than these limits skip the rebalancing check, which would be too
/// slow for millions of fuzz runs.
const REBALANCE_GROUPS_MAX: usize = 8;
const REBALANCE_DISKS_MAX: usize = 32;

/// Decodes `bytes` as a cluster map and checks the map's invariants. Returns whether `bytes` could
/// be decoded.
pub fn map(bytes: &[u8]) -> bool {
    let Ok(map) = ClusterMap::from_bytes(bytes) else {
        return false;
    };
    let encoded = map.to_bytes();
    assert!(
        encoded.len() <= bytes.len(),
        "the map grew when re-encoded: {map:?}"
    );
    assert_eq!(ClusterMap::from_bytes(&encoded).as_ref(), Ok(&map));
    exercise_queries(&map, bytes.len() as u64);
    if map.groups.len() <= REBALANCE_GROUPS_MAX && map.disks.len() <= REBALANCE_DISKS_MAX {
        check_rebalancing(&map);
    }
    true
}

fn exercise_queries(map: &ClusterMap, seed: u64) {
    assert!(map.healthy_group_count() <= map.groups.len());
    let Some(group_id) = map.choose_placement_group(seed) else {
        return assert!(map.groups.is_empty());
    };
    assert!(map.placement_group(group_id).is_some());
    let all_shards: Vec<ShardIndex> = ShardIndex::all().collect();
    let group_disks: Vec<_> = map
        .placement_group(group_id)
        .into_iter()
        .flat_map(|placement_group| &placement_group.slots)
        .map(|slot| slot.disk)
        .collect();
    for shards_to_place in [&all_shards[..1], &all_shards[3..7], &all_shards[..]] {
        for (index, disk) in map
            .choose_substitutes(&group_disks, shards_to_place, |_| 1, seed)
            .into_iter()
            .flatten()
        {
            assert!(shards_to_place.contains(&index) && map.is_usable(disk));
        }
    }
    for group_id in [group_id, PlacementGroupId(u32::MAX)] {
        let row = stripe_with_override(map, group_id);
        let overridden_shard_disks = map
            .shard_locations(&row, all_shards[13])
            .collect::<Vec<_>>();
        assert_eq!(overridden_shard_disks, [row.overrides[0].disk]);
        let slot = map
            .placement_group(group_id)
            .map(|placement_group| placement_group.slot(all_shards[0]));
        let slot_disks = slot
            .into_iter()
            .flat_map(|slot| std::iter::once(&slot.disk).chain(&slot.sources));
        assert_eq!(
            map.shard_locations(&row, all_shards[0]).count(),
            slot_disks.count()
        );
        let redundancy = map.redundancy(&row);
        assert!(
            redundancy.missing_count <= all_shards.len()
                && redundancy.misplaced_count == row.overrides.len()
        );
    }
}

fn stripe_with_override(map: &ClusterMap, group: PlacementGroupId) -> StripeRow {
    let id = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(1),
        counter: 1,
    };
    let index = ShardIndex::all().last();
    let disk = map.disks.keys().next().copied().unwrap_or_default();
    let overrides = index
        .map(|index| PlacementOverride { index, disk })
        .into_iter()
        .collect();
    let digests = [Digest([0; 16]); 14];
    StripeRow {
        id,
        group,
        epoch: map.epoch,
        data_bytes: 1,
        live_bytes: 1,
        digests,
        overrides,
    }
}

/// Checks that:
///
/// - `rebalance` assigns every shard of a placement group to an eligible disk (one in state `Up`),
///   if one exists;
/// - `reassign_lost_slots` moves shards only to eligible disks;
/// - `next_moves` agrees with `rebalance`.
fn check_rebalancing(map: &ClusterMap) {
    let rebalanced_groups = rebalance(&map.groups, map);
    assert_eq!(rebalanced_groups.len(), map.groups.len());
    let moves = crate::moves_between(&map.groups, &rebalanced_groups);
    assert_eq!(count_changed_slots(map, &rebalanced_groups), moves.len());
    let no_eligible_disk = map.disks.values().all(|disk| {
        let node = map.nodes.get(&disk.node);
        disk.state != crate::DiskState::Up
            || node.is_none_or(|node| node.state == crate::NodeState::Out)
    });
    let is_eligible = |disk_id| {
        map.disks
            .get(disk_id)
            .is_some_and(|disk| disk.state == crate::DiskState::Up)
    };
    let reassignment_moves =
        crate::moves_between(&map.groups, &crate::reassign_lost_slots(&map.groups, map));
    assert!(
        reassignment_moves
            .iter()
            .all(|slot_move| is_eligible(&slot_move.to_disk)),
        "{reassignment_moves:?}"
    );
    let pending_moves = crate::next_moves(map, 5);
    assert!(
        pending_moves.unstarted_count == moves.len()
            && pending_moves
                .next
                .iter()
                .all(|slot_move| moves.contains(slot_move))
    );
    assert!(
        no_eligible_disk
            || rebalanced_groups
                .iter()
                .flat_map(|group| &group.slots)
                .all(|slot| is_eligible(&slot.disk))
    );
}

fn count_changed_slots(map: &ClusterMap, new_groups: &[PlacementGroup]) -> usize {
    let slot_disks = |groups: &[PlacementGroup]| {
        groups
            .iter()
            .flat_map(|placement_group| &placement_group.slots)
            .map(|slot| slot.disk)
            .collect::<Vec<_>>()
    };
    slot_disks(&map.groups)
        .into_iter()
        .zip(slot_disks(new_groups))
        .filter(|(old_disk, new_disk)| old_disk != new_disk)
        .count()
}

#[cfg(test)]
#[path = "../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;
    use crate::fixtures::insert_node;
    use crate::{DiskState, NodeState, plan};
    use tenfour_types::{DiskId, Epoch, NodeId};

    fn make_map(node_count: u32, group_count: usize) -> ClusterMap {
        let mut map = ClusterMap {
            epoch: Epoch(300),
            ..ClusterMap::default()
        };
        for id in 0..node_count {
            let node = insert_node(&mut map, id, &format!("r{}", id % 3), [id], 100 + id);
            node.endpoints = vec![format!("tcp:127.0.0.1:{}", 7000 + id), "shm:/run/t".into()];
        }
        map.groups = plan(&map, group_count);
        map
    }

    #[test]
    fn maps_round_trip_and_can_be_planned() {
        let mut moving_map = make_map(16, 4);
        moving_map.disks.get_mut(&DiskId(3)).unwrap().state = DiskState::Poisoned;
        moving_map.nodes.get_mut(&NodeId(5)).unwrap().state = NodeState::Out;
        moving_map.groups = rebalance(&moving_map.groups, &moving_map);
        moving_map.nodes.get_mut(&NodeId(7)).unwrap().state = NodeState::Down;
        let mut inconsistent_map = make_map(2, 1);
        inconsistent_map.disks.get_mut(&DiskId(0)).unwrap().weight = u32::MAX;
        inconsistent_map.disks.get_mut(&DiskId(1)).unwrap().weight = 0;
        inconsistent_map.groups[0].slots[4].disk = DiskId(u32::MAX);
        inconsistent_map.groups[0].slots[5].sources = vec![DiskId(9); 5];
        let seeds = [
            ("empty", ClusterMap::default().to_bytes()),
            ("one-node", make_map(1, 1).to_bytes()),
            ("three-nodes", make_map(3, 2).to_bytes()),
            ("moving", moving_map.to_bytes()),
            ("absurd", inconsistent_map.to_bytes()),
        ];
        replay("placement_map", map, &seeds);
    }
}

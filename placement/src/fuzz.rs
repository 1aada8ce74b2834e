//! Fuzz target for cluster maps. An ordinary test replays it over `fuzz/corpus`.
//!
//! A map that decodes may be arbitrary: it may reference missing disks, have absurd weights, or
//! list a node without a rack. No query on it may panic, and plans for it must still meet the
//! guarantees of `plan`.

use crate::{ClusterMap, PlacementGroup, rebalance};
use tenfour_types::{
    Digest, GroupId, LeaseId, MetaGroupId, Override, ShardIndex, StripeId, StripeRow, Wire,
};

/// Above these limits, planning is too slow for millions of runs.
const ROWS_MAX: usize = 8;
const TARGETS_MAX: usize = 32;

/// Checks a cluster map in its wire encoding.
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
    if map.groups.len() <= ROWS_MAX && map.targets.len() <= TARGETS_MAX {
        check_replan(&map);
    }
    true
}

fn exercise_queries(map: &ClusterMap, seed: u64) {
    assert!(map.groups_at_full_width() <= map.groups.len());
    let Some(group) = map.choose_group(seed) else {
        return assert!(map.groups.is_empty());
    };
    assert!(map.row(group).is_some());
    let all: Vec<ShardIndex> = ShardIndex::all().collect();
    let others: Vec<_> = map
        .row(group)
        .into_iter()
        .flat_map(|row| &row.slots)
        .map(|slot| slot.target)
        .collect();
    for absent in [&all[..1], &all[3..7], &all[..]] {
        for (index, target) in map
            .substitutes(&others, absent, |_| 1, seed)
            .into_iter()
            .flatten()
        {
            assert!(absent.contains(&index) && map.is_usable(target));
        }
    }
    for group in [group, GroupId(u32::MAX)] {
        let row = stripe(map, group);
        let overridden = map.holders(&row, all[13]).collect::<Vec<_>>();
        assert_eq!(overridden, [row.overrides[0].target]);
        let slot = map.row(group).map(|row| row.slot(all[0]));
        let chain = slot
            .into_iter()
            .flat_map(|slot| std::iter::once(&slot.target).chain(&slot.sources));
        assert_eq!(map.holders(&row, all[0]).count(), chain.count());
        let redundancy = map.redundancy(&row);
        assert!(redundancy.missing <= all.len() && redundancy.misplaced == row.overrides.len());
    }
}

fn stripe(map: &ClusterMap, group: GroupId) -> StripeRow {
    let id = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(1),
        counter: 1,
    };
    let index = ShardIndex::all().last();
    let target = map.targets.keys().next().copied().unwrap_or_default();
    let overrides = index
        .map(|index| Override { index, target })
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

/// Checks that rebalancing assigns every slot to an eligible disk, if there is one, and that
/// refills and stepwise moves are consistent with it.
fn check_replan(map: &ClusterMap) {
    let rows = rebalance(&map.groups, map);
    assert_eq!(rows.len(), map.groups.len());
    let moved = crate::diff(&map.groups, &rows);
    assert_eq!(count_changed_slots(map, &rows), moved.len());
    let no_eligible_target = map.targets.values().all(|target| {
        let node = map.nodes.get(&target.node);
        target.state != crate::TargetState::Up
            || node.is_none_or(|node| node.state == crate::NodeState::Out)
    });
    let is_eligible = |id| {
        map.targets
            .get(id)
            .is_some_and(|target| target.state == crate::TargetState::Up)
    };
    let refilled = crate::diff(&map.groups, &crate::refill(&map.groups, map));
    assert!(
        refilled.iter().all(|step| is_eligible(&step.to)),
        "{refilled:?}"
    );
    let pending = crate::next_moves(map, 5);
    assert!(
        pending.remaining == moved.len() && pending.next.iter().all(|step| moved.contains(step))
    );
    assert!(
        no_eligible_target
            || rows
                .iter()
                .flat_map(|row| &row.slots)
                .all(|slot| is_eligible(&slot.target))
    );
}

fn count_changed_slots(map: &ClusterMap, rows: &[PlacementGroup]) -> usize {
    let slots = |rows: &[PlacementGroup]| {
        rows.iter()
            .flat_map(|row| &row.slots)
            .map(|slot| slot.target)
            .collect::<Vec<_>>()
    };
    slots(&map.groups)
        .into_iter()
        .zip(slots(rows))
        .filter(|(old, new)| old != new)
        .count()
}

#[cfg(test)]
#[path = "../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;
    use crate::{Node, NodeState, Target, TargetState, plan};
    use tenfour_types::{Epoch, NodeId, TargetId};

    fn cluster(nodes: u32, groups: usize) -> ClusterMap {
        let node = |id: u32| {
            let endpoints = vec![format!("tcp:127.0.0.1:{}", 7000 + id), "shm:/run/t".into()];
            (
                NodeId(id),
                Node {
                    endpoints,
                    rack: format!("r{}", id % 3),
                    state: NodeState::Up,
                },
            )
        };
        let target = |id: u32| {
            (
                TargetId(id),
                Target {
                    node: NodeId(id),
                    weight: 100 + id,
                    state: TargetState::Up,
                },
            )
        };
        let mut map = ClusterMap {
            epoch: Epoch(300),
            nodes: (0..nodes).map(node).collect(),
            targets: (0..nodes).map(target).collect(),
            groups: Vec::new(),
        };
        map.groups = plan(&map, groups);
        map
    }

    #[test]
    fn maps_round_trip_and_can_be_planned() {
        let mut moving = cluster(16, 4);
        moving.targets.get_mut(&TargetId(3)).unwrap().state = TargetState::Poisoned;
        moving.nodes.get_mut(&NodeId(5)).unwrap().state = NodeState::Out;
        moving.groups = rebalance(&moving.groups, &moving);
        moving.nodes.get_mut(&NodeId(7)).unwrap().state = NodeState::Down;
        let mut absurd = cluster(2, 1);
        absurd.targets.get_mut(&TargetId(0)).unwrap().weight = u32::MAX;
        absurd.targets.get_mut(&TargetId(1)).unwrap().weight = 0;
        absurd.groups[0].slots[4].target = TargetId(u32::MAX);
        absurd.groups[0].slots[5].sources = vec![TargetId(9); 5];
        let seeds = [
            ("empty", ClusterMap::default().to_bytes()),
            ("one-node", cluster(1, 1).to_bytes()),
            ("three-nodes", cluster(3, 2).to_bytes()),
            ("moving", moving.to_bytes()),
            ("absurd", absurd.to_bytes()),
        ];
        replay("placement_map", map, &seeds);
    }
}

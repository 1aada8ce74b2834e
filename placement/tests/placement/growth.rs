//! Tests that gradual rebalancing handles added nodes, removed nodes and weight changes. The
//! expected slot counts are computed independently of the placement code.

mod capacity;

use std::collections::{BTreeMap, BTreeSet};
use tenfour_placement::{
    ClusterMap, Disk, DiskState, MovePlanner, Node, NodeState, default_group_count, moves_between,
    next_moves, node_tolerance, plan, reassign_lost_slots,
};
use tenfour_types::{DiskId, Epoch, NodeId, Shape};

const SHARDS_PER_STRIPE: usize = 14;

fn add_node(map: &mut ClusterMap, node_id: u32, rack_number: u32, state: DiskState) {
    let node = Node {
        endpoints: Vec::new(),
        rack: format!("rack{rack_number}"),
        state: NodeState::Up,
    };
    map.nodes.insert(NodeId(node_id), node);
    map.disks.insert(
        DiskId(node_id),
        Disk {
            node: NodeId(node_id),
            weight: 1000,
            state,
        },
    );
}

fn make_map(node_count: u32, rack_count: u32) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(1),
        ..ClusterMap::default()
    };
    (0..node_count)
        .for_each(|node_id| add_node(&mut map, node_id, node_id % rack_count, DiskState::Up));
    map.groups = plan(&map, default_group_count(node_count as usize));
    map
}

/// Returns the number of node losses that every placement group survives, based on each slot's
/// current disk.
fn min_group_tolerance(map: &ClusterMap) -> Option<usize> {
    let group_tolerance = |group: &tenfour_placement::PlacementGroup| {
        node_tolerance(
            group.slots.iter().filter_map(|slot| map.node_of(slot.disk)),
            Shape::FULL,
        )
    };
    map.groups.iter().map(group_tolerance).min().flatten()
}

fn slots_per_disk(map: &ClusterMap) -> BTreeMap<DiskId, usize> {
    let mut slot_counts: BTreeMap<DiskId, usize> = map.disks.keys().map(|id| (*id, 0)).collect();
    for slot in map.groups.iter().flat_map(|group| &group.slots) {
        *slot_counts
            .get_mut(&slot.disk)
            .expect("the disk should be in the map") += 1;
    }
    slot_counts
}

/// Applies batches of moves until none remain, and marks each batch as complete before starting the
/// next. Returns the number of moved slots and the number of batches.
fn rebalance_in_batches(
    map: &mut ClusterMap,
    max_concurrent_moves: usize,
    may_reduce_tolerance: bool,
) -> (usize, usize) {
    let mut move_count = 0;
    let mut batch_count = 0;
    loop {
        let pending_moves = next_moves(map, max_concurrent_moves);
        if pending_moves.next.is_empty() {
            assert_eq!(
                pending_moves.unstarted_count, 0,
                "the remaining moves never start"
            );
            return (move_count, batch_count);
        }
        assert!(
            pending_moves.next.len() < max_concurrent_moves + SHARDS_PER_STRIPE,
            "a batch of {} moves exceeds the concurrency limit",
            pending_moves.next.len()
        );
        let tolerance_before = min_group_tolerance(map);
        for slot_move in &pending_moves.next {
            let slot = &map.groups[slot_move.group_id.0 as usize].slots[slot_move.index.get()];
            assert!(
                slot.disk == slot_move.from
                    && slot.sources.is_empty()
                    && map.accepts_substitute_shards(slot_move.to_disk)
            );
            let moved_slot = slot.moved_to(slot_move.to_disk, map);
            assert_eq!(moved_slot.sources, [slot_move.from]);
            map.groups[slot_move.group_id.0 as usize].slots[slot_move.index.get()] = moved_slot;
        }
        assert!(
            may_reduce_tolerance || min_group_tolerance(map) >= tolerance_before,
            "a batch reduced the tolerance"
        );
        map.groups
            .iter_mut()
            .flat_map(|group| &mut group.slots)
            .for_each(|slot| slot.sources.clear());
        (move_count, batch_count) = (move_count + pending_moves.next.len(), batch_count + 1);
        assert!(batch_count < 1000, "rebalancing does not terminate");
    }
}

fn assert_near_minimum(move_count: usize, min_move_count: usize, label: &str) {
    assert!(
        move_count >= min_move_count,
        "{label}: {move_count} moves, at least {min_move_count} were needed"
    );
    assert!(
        move_count * 10 <= min_move_count * 13,
        "{label}: {move_count} moves, but the minimum is {min_move_count}"
    );
}

#[test]
fn incremental_growth_is_minimal_and_keeps_tolerance() {
    for (initial_node_count, final_node_count, rack_count, max_concurrent) in [
        (1, 14, 1, 20),
        (3, 15, 1, 40),
        (3, 15, 1, 10_000),
        (5, 14, 1, 1),
        (13, 14, 1, 16),
        (14, 15, 1, 16),
        (14, 28, 1, 100),
        (30, 33, 3, 50),
        (60, 61, 1, 30),
    ] {
        let label = format!(
            "{initial_node_count} to {final_node_count} nodes in {rack_count} racks, {max_concurrent} slots at once"
        );
        let mut map = make_map(initial_node_count, rack_count);
        (initial_node_count..final_node_count)
            .for_each(|node_id| add_node(&mut map, node_id, node_id % rack_count, DiskState::Up));
        let (move_count, _) = rebalance_in_batches(&mut map, max_concurrent, false);
        let min_move_count = slots_per_disk(&map)
            .range(DiskId(initial_node_count)..)
            .map(|(_, slot_count)| slot_count)
            .sum();
        assert_near_minimum(move_count, min_move_count, &label);
        assert_eq!(
            min_group_tolerance(&map),
            min_group_tolerance(&make_map(final_node_count, rack_count)),
            "{label}"
        );
        assert_eq!(
            rebalance_in_batches(&mut map, max_concurrent, false),
            (0, 0),
            "{label}"
        );
    }
}

#[test]
fn drain_moves_few_slots_other_than_those_of_the_drained_node() {
    for (node_count, rack_count, max_concurrent) in [
        (15, 1, 16),
        (15, 1, 1000),
        (40, 1, 30),
        (14, 1, 30),
        (9, 1, 30),
        (30, 3, 20),
    ] {
        let label = format!(
            "one of {node_count} nodes in {rack_count} racks, {max_concurrent} slots at once"
        );
        let mut map = make_map(node_count, rack_count);
        let drained_slot_count = slots_per_disk(&map)[&DiskId(3)];
        map.disks
            .get_mut(&DiskId(3))
            .expect("the disk should be in the map")
            .state = DiskState::Draining;
        let (move_count, _) = rebalance_in_batches(&mut map, max_concurrent, node_count < 15);
        assert_near_minimum(move_count, drained_slot_count, &label);
        assert_eq!(slots_per_disk(&map)[&DiskId(3)], 0, "{label}");
    }
}

#[test]
fn held_disks_and_down_nodes_get_no_slots() {
    let mut map = make_map(14, 1);
    add_node(&mut map, 14, 0, DiskState::Held);
    assert_eq!(next_moves(&map, 100).unstarted_count, 0);
    map.disks
        .get_mut(&DiskId(14))
        .expect("the disk should be in the map")
        .state = DiskState::Up;
    map.nodes
        .get_mut(&NodeId(14))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    let pending_moves = next_moves(&map, 100);
    assert!(
        pending_moves.unstarted_count > 0 && pending_moves.next.is_empty(),
        "{pending_moves:?}"
    );
}

#[test]
fn moving_slots_count_against_the_limit_and_are_not_moved_again() {
    let mut map = make_map(14, 1);
    add_node(&mut map, 14, 0, DiskState::Up);
    let first_batch = next_moves(&map, 30).next;
    for slot_move in &first_batch {
        let moved_slot = map.groups[slot_move.group_id.0 as usize].slots[slot_move.index.get()]
            .moved_to(slot_move.to_disk, &map);
        map.groups[slot_move.group_id.0 as usize].slots[slot_move.index.get()] = moved_slot;
    }
    assert_eq!(next_moves(&map, first_batch.len()).next, []);
    let moving_slots: BTreeSet<_> = first_batch
        .iter()
        .map(|slot_move| (slot_move.group_id, slot_move.index))
        .collect();
    let second_batch = next_moves(&map, first_batch.len() + 30).next;
    assert!((30..44).contains(&second_batch.len()));
    assert!(
        second_batch
            .iter()
            .all(|slot_move| !moving_slots.contains(&(slot_move.group_id, slot_move.index)))
    );
}

#[test]
fn stuck_slots_do_not_block_other_moves() {
    let mut map = make_map(14, 1);
    let max_concurrent = 64;
    for group in map.groups.iter_mut().take(max_concurrent) {
        group.slots[0].sources = vec![group.slots[1].disk];
    }
    let stuck_slot_count = map.moving_slot_count();
    (14..16).for_each(|node_id| add_node(&mut map, node_id, 0, DiskState::Up));
    assert_eq!(next_moves(&map, max_concurrent).next, []);
    for _ in 0..100 {
        for slot_move in MovePlanner::default().plan(&map, &BTreeMap::new(), max_concurrent) {
            assert!(
                slot_move.to_disk >= DiskId(14),
                "move to a disk that already has many incoming slots: {slot_move:?}"
            );
            let moved_slot = map.groups[slot_move.group_id.0 as usize].slots[slot_move.index.get()]
                .moved_to(slot_move.to_disk, &map);
            map.groups[slot_move.group_id.0 as usize].slots[slot_move.index.get()] = moved_slot;
        }
    }
    let extra_move_count = map.moving_slot_count() - stuck_slot_count;
    assert!(
        (2..max_concurrent / 2).contains(&extra_move_count),
        "{extra_move_count} moving slots in addition to the stuck ones"
    );
}

#[test]
fn weight_or_rack_change_moves_few_slots() {
    let mut map = make_map(20, 1);
    let slot_count_before = slots_per_disk(&map)[&DiskId(7)];
    map.disks
        .get_mut(&DiskId(7))
        .expect("the disk should be in the map")
        .weight = 500;
    let (move_count, _) = rebalance_in_batches(&mut map, 16, false);
    let slot_count_after = slots_per_disk(&map)[&DiskId(7)];
    assert!(
        slot_count_after * 10 < slot_count_before * 7,
        "{slot_count_before} slots became {slot_count_after}"
    );
    assert_near_minimum(
        move_count,
        slot_count_before - slot_count_after,
        "after halving one disk's weight",
    );
    let mut map = make_map(30, 3);
    map.nodes
        .get_mut(&NodeId(4))
        .expect("the node should be in the map")
        .rack = "rack0".to_owned();
    let (move_count, _) = rebalance_in_batches(&mut map, 16, false);
    assert!(
        move_count <= 3 * slot_count_before,
        "{move_count} moves after one node changed racks"
    );
}

#[test]
fn node_loss_moves_only_lost_slots() {
    for (node_count, draining_disk_id) in [(15, None), (40, None), (16, Some(9)), (14, None)] {
        let mut map = make_map(node_count, 1);
        if let Some(disk_id) = draining_disk_id {
            map.disks
                .get_mut(&DiskId(disk_id))
                .expect("the disk should be in the map")
                .state = DiskState::Draining;
        }
        let lost_slot_count = slots_per_disk(&map)[&DiskId(3)];
        map.nodes
            .get_mut(&NodeId(3))
            .expect("the node should be in the map")
            .state = NodeState::Out;
        let reassigned_groups = reassign_lost_slots(&map.groups, &map);
        let moves = moves_between(&map.groups, &reassigned_groups);
        assert_eq!(moves.len(), lost_slot_count, "{node_count} nodes");
        assert!(moves.iter().all(|slot_move| slot_move.from == DiskId(3)
            && map.accepts_substitute_shards(slot_move.to_disk)));
        map.groups = reassigned_groups;
        map.groups
            .iter_mut()
            .flat_map(|group| &mut group.slots)
            .for_each(|slot| slot.sources.clear());
        if draining_disk_id.is_none() {
            let (move_count, _) = rebalance_in_batches(&mut map, 100, false);
            assert!(
                move_count * 10 <= lost_slot_count * 3,
                "{node_count} nodes: {move_count} further moves after {lost_slot_count} slots were lost"
            );
        }
    }
}

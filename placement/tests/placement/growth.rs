//! Tests stepwise growth, shrinking and reweighting, as the balancer performs them, against
//! independently computed counts.

use std::collections::{BTreeMap, BTreeSet};
use tenfour_placement::{
    ClusterMap, Node, NodeState, Target, TargetState, default_group_count, diff, extra_moves,
    next_moves, node_tolerance, plan, refill,
};
use tenfour_types::{Epoch, NodeId, TargetId};

const TOTAL: usize = 14;

fn add(map: &mut ClusterMap, id: u32, rack: u32, state: TargetState) {
    let node = Node {
        endpoints: Vec::new(),
        rack: format!("rack{rack}"),
        state: NodeState::Up,
    };
    map.nodes.insert(NodeId(id), node);
    map.targets.insert(
        TargetId(id),
        Target {
            node: NodeId(id),
            weight: 1000,
            state,
        },
    );
}

fn cluster(nodes: u32, racks: u32) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(1),
        ..ClusterMap::default()
    };
    (0..nodes).for_each(|node| add(&mut map, node, node % racks, TargetState::Up));
    map.groups = plan(&map, default_group_count(nodes as usize));
    map
}

/// Returns the lowest node tolerance of any placement group, based on the slots' disks.
fn min_tolerance(map: &ClusterMap) -> Option<usize> {
    let survives = |row: &tenfour_placement::PlacementGroup| {
        node_tolerance(row.slots.iter().filter_map(|slot| map.node_of(slot.target)))
    };
    map.groups.iter().map(survives).min().flatten()
}

fn loads(map: &ClusterMap) -> BTreeMap<TargetId, usize> {
    let mut loads: BTreeMap<TargetId, usize> = map.targets.keys().map(|id| (*id, 0)).collect();
    for slot in map.groups.iter().flat_map(|row| &row.slots) {
        *loads.get_mut(&slot.target).expect("the disk should be in the map") += 1;
    }
    loads
}

/// Applies batches of moves until none remain, repairing each before the next. Returns the number
/// of moved slots and of batches.
fn settle(map: &mut ClusterMap, max_concurrent: usize, may_narrow: bool) -> (usize, usize) {
    let (mut moved, mut steps) = (0, 0);
    loop {
        let moves = next_moves(map, max_concurrent);
        if moves.next.is_empty() {
            assert_eq!(moves.remaining, 0, "the remaining moves never start");
            return (moved, steps);
        }
        assert!(
            moves.next.len() < max_concurrent + TOTAL,
            "{} at once",
            moves.next.len()
        );
        let before = min_tolerance(map);
        for step in &moves.next {
            let slot = &map.groups[step.group.0 as usize].slots[step.index.get()];
            assert!(
                slot.target == step.from && slot.sources.is_empty() && map.accepts_shards(step.to)
            );
            let slot = slot.moved_to(step.to, map);
            assert_eq!(slot.sources, [step.from]);
            map.groups[step.group.0 as usize].slots[step.index.get()] = slot;
        }
        assert!(
            may_narrow || min_tolerance(map) >= before,
            "a batch reduced the tolerance"
        );
        map.groups
            .iter_mut()
            .flat_map(|row| &mut row.slots)
            .for_each(|slot| slot.sources.clear());
        (moved, steps) = (moved + moves.next.len(), steps + 1);
        assert!(steps < 1000, "rebalancing does not terminate");
    }
}

fn assert_near(moved: usize, minimum: usize, label: &str) {
    assert!(
        moved >= minimum,
        "{label}: {moved} moves, at least {minimum} were needed"
    );
    assert!(
        moved * 10 <= minimum * 13,
        "{label}: {moved} moves, but the minimum is {minimum}"
    );
}

#[test]
fn incremental_growth_is_minimal_and_keeps_tolerance() {
    for (from, to, racks, max_concurrent) in [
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
        let label =
            format!("{from} to {to} nodes in {racks} racks, {max_concurrent} slots at once");
        let mut map = cluster(from, racks);
        (from..to).for_each(|node| add(&mut map, node, node % racks, TargetState::Up));
        let (moved, _) = settle(&mut map, max_concurrent, false);
        let minimum = loads(&map)
            .range(TargetId(from)..)
            .map(|(_, load)| load)
            .sum();
        assert_near(moved, minimum, &label);
        assert_eq!(
            min_tolerance(&map),
            min_tolerance(&cluster(to, racks)),
            "{label}"
        );
        assert_eq!(settle(&mut map, max_concurrent, false), (0, 0), "{label}");
    }
}

#[test]
fn drain_moves_little_beyond_the_nodes_slots() {
    for (nodes, racks, max_concurrent) in [
        (15, 1, 16),
        (15, 1, 1000),
        (40, 1, 30),
        (14, 1, 30),
        (9, 1, 30),
        (30, 3, 20),
    ] {
        let label =
            format!("one of {nodes} nodes in {racks} racks, {max_concurrent} slots at once");
        let mut map = cluster(nodes, racks);
        let slot_count = loads(&map)[&TargetId(3)];
        map.targets
            .get_mut(&TargetId(3))
            .expect("the disk should be in the map")
            .state = TargetState::Draining;
        let (moved, _) = settle(&mut map, max_concurrent, nodes < 15);
        assert_near(moved, slot_count, &label);
        assert_eq!(loads(&map)[&TargetId(3)], 0, "{label}");
    }
}

#[test]
fn held_and_down_nodes_get_no_slots() {
    let mut map = cluster(14, 1);
    add(&mut map, 14, 0, TargetState::Held);
    assert_eq!(next_moves(&map, 100).remaining, 0);
    map.targets
        .get_mut(&TargetId(14))
        .expect("the disk should be in the map")
        .state = TargetState::Up;
    map.nodes
        .get_mut(&NodeId(14))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    let moves = next_moves(&map, 100);
    assert!(moves.remaining > 0 && moves.next.is_empty(), "{moves:?}");
}

#[test]
fn moving_slots_count_and_are_not_moved_again() {
    let mut map = cluster(14, 1);
    add(&mut map, 14, 0, TargetState::Up);
    let first = next_moves(&map, 30).next;
    for step in &first {
        let slot =
            map.groups[step.group.0 as usize].slots[step.index.get()].moved_to(step.to, &map);
        map.groups[step.group.0 as usize].slots[step.index.get()] = slot;
    }
    assert_eq!(next_moves(&map, first.len()).next, []);
    let rows: BTreeSet<_> = first.iter().map(|step| (step.group, step.index)).collect();
    let second = next_moves(&map, first.len() + 30).next;
    assert!((30..44).contains(&second.len()));
    assert!(
        second
            .iter()
            .all(|step| !rows.contains(&(step.group, step.index)))
    );
}

#[test]
fn stuck_slots_do_not_block_other_moves() {
    let (mut map, max_concurrent) = (cluster(14, 1), 64);
    for row in map.groups.iter_mut().take(max_concurrent) {
        row.slots[0].sources = vec![row.slots[1].target];
    }
    let stuck = map.slots_moving();
    (14..16).for_each(|node| add(&mut map, node, 0, TargetState::Up));
    assert_eq!(next_moves(&map, max_concurrent).next, []);
    for _ in 0..100 {
        for step in extra_moves(&map, max_concurrent).next {
            assert!(
                step.to >= TargetId(14),
                "move to a target that already has many incoming slots: {step:?}"
            );
            let slot =
                map.groups[step.group.0 as usize].slots[step.index.get()].moved_to(step.to, &map);
            map.groups[step.group.0 as usize].slots[step.index.get()] = slot;
        }
    }
    let extra = map.slots_moving() - stuck;
    assert!(
        (2..max_concurrent / 2).contains(&extra),
        "{extra} moving slots in addition to the stuck ones"
    );
}

#[test]
fn weight_or_rack_change_moves_only_the_difference() {
    let mut map = cluster(20, 1);
    let before = loads(&map)[&TargetId(7)];
    map.targets
        .get_mut(&TargetId(7))
        .expect("the disk should be in the map")
        .weight = 500;
    let (moved, _) = settle(&mut map, 16, false);
    let after = loads(&map)[&TargetId(7)];
    assert!(after * 10 < before * 7, "{before} slots became {after}");
    assert_near(moved, before - after, "half the weight");
    let mut map = cluster(30, 3);
    map.nodes
        .get_mut(&NodeId(4))
        .expect("the node should be in the map")
        .rack = "rack0".to_owned();
    let (moved, _) = settle(&mut map, 16, false);
    assert!(
        moved <= 3 * before,
        "{moved} moves after one node changed racks"
    );
}

#[test]
fn loss_immediately_moves_only_lost_slots() {
    for (nodes, draining) in [(15, None), (40, None), (16, Some(9)), (14, None)] {
        let mut map = cluster(nodes, 1);
        if let Some(node) = draining {
            map.targets
                .get_mut(&TargetId(node))
                .expect("the disk should be in the map")
                .state = TargetState::Draining;
        }
        let slot_count = loads(&map)[&TargetId(3)];
        map.nodes
            .get_mut(&NodeId(3))
            .expect("the node should be in the map")
            .state = NodeState::Out;
        let rows = refill(&map.groups, &map);
        let moves = diff(&map.groups, &rows);
        assert_eq!(moves.len(), slot_count, "{nodes} nodes");
        assert!(
            moves
                .iter()
                .all(|step| step.from == TargetId(3) && map.accepts_shards(step.to))
        );
        map.groups = rows;
        map.groups
            .iter_mut()
            .flat_map(|row| &mut row.slots)
            .for_each(|slot| slot.sources.clear());
        if draining.is_none() {
            let (moved, _) = settle(&mut map, 100, false);
            assert!(
                moved * 10 <= slot_count * 3,
                "{nodes} nodes: {moved} further moves after {slot_count} slots were lost"
            );
        }
    }
}

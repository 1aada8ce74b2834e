//! Tests placement's guarantees on clusters of every small size and on random ones, against
//! independently computed counts.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_placement::{
    ClusterMap, Node, NodeState, PlacementGroup, Target, TargetState, default_group_count, diff,
    node_tolerance, plan, rebalance, recommended_group_count, refill, tolerance_with_even_spread,
};
use tenfour_types::{Epoch, GroupId, Level, NodeId, ShardIndex, TargetId};

const TOTAL: usize = 14;

/// Returns a cluster with the given number of disks per node. Node *i* is in rack *i* mod `racks`,
/// and all weights are 1000.
fn cluster(targets_of_nodes: &[u32], racks: u32) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(1),
        ..ClusterMap::default()
    };
    for (node, &targets) in targets_of_nodes.iter().enumerate() {
        add_node(
            &mut map,
            node as u32,
            &format!("rack{}", node as u32 % racks),
            targets,
        );
    }
    map
}

fn add_node(map: &mut ClusterMap, id: u32, rack: &str, targets: u32) {
    let node = Node {
        endpoints: Vec::new(),
        rack: rack.to_owned(),
        state: NodeState::Up,
    };
    map.nodes.insert(NodeId(id), node);
    for _ in 0..targets {
        let target = TargetId(map.targets.len() as u32);
        map.targets.insert(
            target,
            Target {
                node: NodeId(id),
                weight: 1000,
                state: TargetState::Up,
            },
        );
    }
}

/// Returns a row's shard count per failure domain, in descending order.
fn shards_per_domain<D: Ord>(
    targets: impl IntoIterator<Item = TargetId>,
    domain: impl Fn(TargetId) -> D,
) -> Vec<usize> {
    let mut counts = BTreeMap::new();
    for target in targets {
        *counts.entry(domain(target)).or_insert(0) += 1;
    }
    let mut shape: Vec<usize> = counts.into_values().collect();
    shape.sort_unstable_by(|a, b| b.cmp(a));
    shape
}

fn targets(row: &PlacementGroup) -> Vec<TargetId> {
    row.slots.iter().map(|slot| slot.target).collect()
}

/// Distributes `shards` over `domains` as evenly as possible.
fn even_distribution(shards: usize, domains: usize) -> Vec<usize> {
    let mut shards_per_domain: Vec<usize> = (0..domains)
        .map(|domain| shards / domains + usize::from(domain < shards % domains))
        .collect();
    shards_per_domain.retain(|&count| count > 0);
    shards_per_domain
}

fn loads(map: &ClusterMap, rows: &[PlacementGroup]) -> BTreeMap<TargetId, usize> {
    let mut loads: BTreeMap<TargetId, usize> =
        map.targets.keys().map(|&target| (target, 0)).collect();
    for target in rows.iter().flat_map(targets) {
        *loads.get_mut(&target).expect("a target of the map") += 1;
    }
    loads
}

/// Returns the largest relative deviation of a disk's load from its weighted share.
fn imbalance(map: &ClusterMap, rows: &[PlacementGroup]) -> f64 {
    let usable = |target: &Target| {
        target.state == TargetState::Up && map.nodes[&target.node].state != NodeState::Out
    };
    let weight: f64 = map
        .targets
        .values()
        .filter(|target| usable(target))
        .map(|target| f64::from(target.weight))
        .sum();
    let slots = (rows.len() * TOTAL) as f64;
    loads(map, rows)
        .iter()
        .map(|(id, &load)| (&map.targets[id], load as f64))
        .filter(|(target, _)| usable(target))
        .map(|(target, load)| {
            let share = slots * f64::from(target.weight) / weight;
            (load - share).abs() / share
        })
        .fold(0.0, f64::max)
}

#[test]
fn groups_are_maximally_spread_for_any_node_count() {
    for nodes in 1..=30 {
        for targets_per_node in [1, 2, 5] {
            let map = cluster(&vec![targets_per_node; nodes], 3);
            for row in plan(&map, 64) {
                let shape = shards_per_domain(targets(&row), |target| map.node_of(target));
                assert_eq!(
                    shape,
                    even_distribution(TOTAL, nodes),
                    "{nodes} nodes of {targets_per_node} disks"
                );
            }
        }
    }
}

#[test]
fn targets_of_one_node_share_a_row_evenly() {
    for count in 1..=20 {
        let map = cluster(&[count], 1);
        for row in plan(&map, 64) {
            assert_eq!(
                shards_per_domain(targets(&row), |target| target),
                even_distribution(TOTAL, count as usize)
            );
        }
    }
}

#[test]
fn racks_share_a_row_evenly_when_their_nodes_allow_it() {
    for racks in 1..=20 {
        let map = cluster(&[1; 60], racks);
        for row in plan(&map, 64) {
            let rack = |target| map.nodes[&map.node_of(target).expect("the disk should be in the map")].rack.clone();
            assert_eq!(
                shards_per_domain(targets(&row), |target| map.node_of(target)),
                [1; TOTAL],
                "{racks} racks"
            );
            assert_eq!(
                shards_per_domain(targets(&row), rack),
                even_distribution(TOTAL, racks as usize),
                "{racks} racks"
            );
        }
    }
}

#[test]
fn small_rack_is_limited_by_its_nodes() {
    let mut map = cluster(&[1; 16], 1);
    add_node(&mut map, 100, "small", 4);
    add_node(&mut map, 101, "small", 4);
    for row in plan(&map, 64) {
        assert_eq!(
            shards_per_domain(targets(&row), |target| map.node_of(target)),
            [1; TOTAL]
        );
        assert_eq!(
            shards_per_domain(targets(&row), |target| map.nodes
                [&map.node_of(target).expect("the disk should be in the map")]
                .rack
                .clone()),
            [12, 2]
        );
    }
}

#[test]
fn a_hundred_targets_are_balanced_within_a_tenth() {
    for (targets_of_nodes, racks) in [
        (vec![1; 100], 1),
        (vec![1; 100], 10),
        (vec![4; 25], 5),
        (vec![5; 20], 20),
    ] {
        let map = cluster(&targets_of_nodes, racks);
        let rows = plan(&map, default_group_count(map.targets.len()));
        let deviation = imbalance(&map, &rows);
        assert!(
            deviation < 0.1,
            "{targets_of_nodes:?} in {racks} racks: {deviation}"
        );
    }
}

#[test]
fn plans_and_rebalances_a_thousand_targets() {
    let mut map = cluster(&[10; 100], 20);
    let rows = plan(&map, default_group_count(map.targets.len()));
    let deviation = imbalance(&map, &rows);
    assert!(deviation < 0.1, "{deviation}");
    let minimum: usize = loads(&map, &rows).values().skip(500).take(10).sum();
    map.nodes
        .get_mut(&NodeId(50))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    assert_near(
        rebalance_and_check(&rows, &map, "a node of a hundred leaves").1,
        minimum,
        "a node of a hundred leaves",
    );
}

#[test]
fn slots_follow_the_weights() {
    let mut map = cluster(&[4; 25], 5);
    for (id, target) in &mut map.targets {
        target.weight = [1000, 2000, 4000, 3700][(id.0 % 4) as usize];
    }
    let rows = plan(&map, default_group_count(map.targets.len()));
    let deviation = imbalance(&map, &rows);
    assert!(deviation < 0.1, "{deviation}");
}

#[test]
fn every_target_shares_rows_with_nearly_every_other() {
    let mut map = cluster(&[1; 100], 1);
    let least = |map: &ClusterMap| {
        let mut partners: BTreeMap<TargetId, BTreeSet<TargetId>> = BTreeMap::new();
        for row in plan(map, 1024) {
            for target in targets(&row) {
                partners.entry(target).or_default().extend(targets(&row));
            }
        }
        partners.values().map(BTreeSet::len).min().expect("the plan should not be empty")
    };
    assert!(least(&map) > 90, "equal weights: {}", least(&map));
    for (id, target) in &mut map.targets {
        target.weight = 1000 + 17 * id.0;
    }
    assert!(least(&map) > 90, "mixed weights: {}", least(&map));
}

/// Rebalances a table for `map`, and checks that the result is as good as a new plan. Returns it
/// and the number of moved slots.
fn rebalance_and_check(
    old: &[PlacementGroup],
    map: &ClusterMap,
    label: &str,
) -> (Vec<PlacementGroup>, usize) {
    let new = rebalance(old, map);
    for (row, fresh) in new.iter().zip(plan(map, old.len())) {
        let (nodes, fresh_nodes) = (
            shards_per_domain(targets(row), |t| map.node_of(t)),
            shards_per_domain(targets(&fresh), |t| map.node_of(t)),
        );
        assert_eq!(nodes, fresh_nodes, "{label}: nodes");
        let rack = |target| map.nodes[&map.node_of(target).expect("the disk should be in the map")].rack.clone();
        assert_eq!(
            shards_per_domain(targets(row), rack),
            shards_per_domain(targets(&fresh), rack),
            "{label}: racks"
        );
    }
    let deviation = imbalance(map, &new);
    assert!(deviation < 0.1, "{label}: imbalance of {deviation}");
    let moves = diff(old, &new);
    for step in &moves {
        let slot = new[step.group.0 as usize].slot(step.index);
        let is_known = map.targets.contains_key(&step.from);
        assert_eq!(
            slot.sources.contains(&step.from),
            is_known,
            "{label}: the old disk must be a source"
        );
        assert!(
            !slot.sources.contains(&slot.target),
            "{label}: no disk is its own source"
        );
    }
    let count = moves.len();
    (new, count)
}

fn assert_near(moves: usize, minimum: usize, label: &str) {
    assert!(
        moves >= minimum,
        "{label}: {moves} moves, at least {minimum} were needed"
    );
    assert!(
        moves * 10 <= minimum * 13,
        "{label}: {moves} moves, but the minimum is {minimum}"
    );
}

#[test]
fn removing_a_target_moves_few_other_slots() {
    for (targets_of_nodes, racks) in [
        (vec![4; 25], 5),
        (vec![1; 100], 1),
        (vec![1; 30], 3),
        (vec![10; 4], 2),
        (vec![14], 1),
    ] {
        let mut map = cluster(&targets_of_nodes, racks);
        let rows = plan(&map, default_group_count(map.targets.len()));
        let removed = TargetId(map.targets.len() as u32 / 2);
        let minimum = loads(&map, &rows)[&removed];
        map.targets
            .get_mut(&removed)
            .expect("the disk should be in the map")
            .state = TargetState::Poisoned;
        let label = format!("{targets_of_nodes:?} in {racks} racks less one target");
        let (new, moves) = rebalance_and_check(&rows, &map, &label);
        assert_near(moves, minimum, &label);
        assert_eq!(loads(&map, &new)[&removed], 0, "{label}");
    }
}

#[test]
fn removing_a_node_moves_few_other_slots() {
    for (targets_of_nodes, racks) in [
        (vec![4; 25], 5),
        (vec![1; 40], 1),
        (vec![2; 15], 1),
        (vec![1; 14], 1),
        (vec![1; 10], 1),
    ] {
        let mut map = cluster(&targets_of_nodes, racks);
        let rows = plan(&map, default_group_count(map.targets.len()));
        let removed = NodeId(targets_of_nodes.len() as u32 / 2);
        let minimum: usize = loads(&map, &rows)
            .iter()
            .filter(|(target, _)| map.node_of(**target) == Some(removed))
            .map(|(_, load)| load)
            .sum();
        map.nodes
            .get_mut(&removed)
            .expect("the node should be in the map")
            .state = NodeState::Out;
        let label = format!("{targets_of_nodes:?} in {racks} racks less one node");
        let (_, moves) = rebalance_and_check(&rows, &map, &label);
        assert_near(moves, minimum, &label);
    }
}

#[test]
fn adding_a_node_moves_little_beyond_its_share() {
    for (targets_of_nodes, racks) in [
        (vec![4; 25], 1),
        (vec![4; 24], 5),
        (vec![1; 99], 1),
        (vec![1; 13], 1),
        (vec![1; 14], 1),
        (vec![1; 5], 1),
        (vec![14], 1),
    ] {
        let mut map = cluster(&targets_of_nodes, racks);
        let group_count = default_group_count(map.targets.len());
        let rows = plan(&map, group_count);
        let (node, per_node) = (targets_of_nodes.len() as u32, targets_of_nodes[0]);
        add_node(&mut map, node, &format!("rack{}", node % racks), per_node);
        let label = format!("{targets_of_nodes:?} in {racks} racks and one node more");
        let (new, moves) = rebalance_and_check(&rows, &map, &label);
        let share: usize = loads(&map, &new)
            .iter()
            .filter(|(target, _)| map.node_of(**target) == Some(NodeId(node)))
            .map(|(_, load)| load)
            .sum();
        assert_near(moves, share, &label);
    }
}

#[test]
fn down_node_keeps_its_slots() {
    let mut map = cluster(&[4; 25], 5);
    let rows = plan(&map, 1024);
    assert_eq!(rebalance(&rows, &map), rows);
    map.nodes
        .get_mut(&NodeId(3))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    assert_eq!(rebalance(&rows, &map), rows);
}

#[test]
fn growth_to_twenty_nodes_stays_spread_and_balanced() {
    let mut map = cluster(&[14], 1);
    let mut rows = plan(&map, 1024);
    for node in 1..20 {
        add_node(&mut map, node, &format!("rack{node}"), 14);
        rows = rebalance_and_check(&rows, &map, &format!("{} nodes", node + 1)).0;
        // Simulate the completion of repair.
        rows.iter_mut()
            .flat_map(|row| &mut row.slots)
            .for_each(|slot| slot.sources.clear());
    }
    for row in &rows {
        assert_eq!(
            shards_per_domain(targets(row), |target| map.node_of(target)),
            [1; TOTAL]
        );
    }
}

#[test]
fn repeated_moves_list_each_source_once() {
    let mut map = cluster(&[1; 20], 1);
    let rows = plan(&map, 64);
    let first = rows[0].slots[0].target;
    map.nodes
        .get_mut(&NodeId(first.0))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    let rows = rebalance(&rows, &map);
    let second = rows[0].slots[0].target;
    map.nodes
        .get_mut(&NodeId(second.0))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    let rows = rebalance(&rows, &map);
    assert_eq!(rows[0].slots[0].sources, [second, first]);
    map.targets.retain(|&target, _| target.0 == first.0);
    map.nodes
        .get_mut(&NodeId(first.0))
        .expect("the node should be in the map")
        .state = NodeState::Up;
    let rows = rebalance(&rows, &map);
    assert_eq!(rows[0].slots[0].target, first);
    assert_eq!(
        rows[0].slots[0].sources,
        [],
        "neither removed disks nor the slot's own disk are sources"
    );
}

#[test]
fn slot_with_long_source_chain_is_not_moved() {
    let mut map = cluster(&[1; 20], 1);
    let mut rows = plan(&map, 64);
    add_node(&mut map, 20, "rack0", 1);
    let with_chains = |rows: &mut Vec<PlacementGroup>, length: u32| {
        let sources: Vec<TargetId> = (100..100 + length).map(TargetId).collect();
        rows.iter_mut()
            .flat_map(|row| &mut row.slots)
            .for_each(|slot| slot.sources.clone_from(&sources));
    };
    with_chains(&mut rows, 4);
    assert_eq!(diff(&rows, &rebalance(&rows, &map)), []);
    with_chains(&mut rows, 3);
    assert!(!diff(&rows, &rebalance(&rows, &map)).is_empty());
    with_chains(&mut rows, 4);
    map.nodes
        .get_mut(&NodeId(3))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    assert_eq!(
        diff(&rows, &rebalance(&rows, &map)).len(),
        loads(&map, &rows)[&TargetId(3)],
        "lost slots must still move"
    );
}

#[test]
fn no_targets_yield_no_plan() {
    let mut map = cluster(&[1; 14], 1);
    let rows = plan(&map, 64);
    map.nodes
        .values_mut()
        .for_each(|node| node.state = NodeState::Out);
    assert_eq!(plan(&map, 64), []);
    assert_eq!(rebalance(&rows, &map), rows);
}

#[test]
fn default_group_count_is_a_bounded_power_of_two() {
    for (targets, groups) in [
        (0, 64),
        (1, 64),
        (14, 128),
        (100, 1024),
        (1000, 8192),
        (usize::MAX, 8192),
    ] {
        assert_eq!(default_group_count(targets), groups, "{targets} disks");
    }
    let recommended = |level| {
        [14, 1000, 1200, 2400, usize::MAX].map(|targets| recommended_group_count(targets, level))
    };
    assert_eq!(recommended(Level(2)), [128, 8192, 16_384, 16_384, 16_384]);
    assert_eq!(recommended(Level(3)), [128, 8192, 16_384, 17_408, 131_072]);
}

/// Hashes all disks and sources of a table.
fn digest(rows: &[PlacementGroup]) -> u64 {
    let slots = rows.iter().flat_map(|row| &row.slots);
    let ids = slots.flat_map(|slot| std::iter::once(&slot.target).chain(&slot.sources));
    ids.fold(0xcbf2_9ce4_8422_2325, |mixed: u64, id| {
        (mixed ^ u64::from(id.0)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Replicas of different versions plan, refill and rebalance the same cluster, and must get
/// identical results.
#[test]
fn plan_matches_first_release() {
    let clusters = [
        (
            cluster(&[1; 3], 1),
            64,
            [
                0xfce7_a1ed_3bd3_5bac,
                0x3548_f8c9_2615_41f2,
                0xb08b_1b9e_52eb_c52d,
            ],
        ),
        (
            cluster(&[12; 14], 1),
            256,
            [
                0x9112_a91c_35c1_1a92,
                0x5df8_5e54_d290_d4c4,
                0x505e_9454_4d73_23b0,
            ],
        ),
        (
            cluster(&[4; 60], 7),
            512,
            [
                0x7e39_157d_15f0_5350,
                0xfad2_c1aa_4dda_0499,
                0x60a3_fcec_166d_c00a,
            ],
        ),
        (
            cluster(&[1; 100], 20),
            512,
            [
                0xcf42_2695_ec1f_5508,
                0x6a6f_fcd7_addf_528c,
                0xcb33_fc25_683e_d3f1,
            ],
        ),
    ];
    for (mut map, count, expected) in clusters {
        if map.nodes.len() == 100 {
            map.targets
                .iter_mut()
                .for_each(|(id, target)| target.weight += 17 * id.0);
        }
        map.groups = plan(&map, count);
        let planned = digest(&map.groups);
        map.targets
            .get_mut(&TargetId(1))
            .expect("the disk should be in the map")
            .state = TargetState::Poisoned;
        map.groups = refill(&map.groups, &map);
        let filled = digest(&map.groups);
        map.targets
            .get_mut(&TargetId(1))
            .expect("the disk should be in the map")
            .state = TargetState::Up;
        let digests = [planned, filled, digest(&rebalance(&map.groups, &map))];
        assert_eq!(digests, expected, "{} nodes", map.nodes.len());
    }
}

#[test]
fn rebuild_parallelism_holds_in_large_clusters() {
    for targets in (14..18_000).step_by(7) {
        let slots = recommended_group_count(targets, Level::NEWEST) * TOTAL / targets;
        assert!(slots >= 100, "{slots} slots on each of {targets} disks");
    }
}

#[test]
fn healthy_groups_are_chosen_uniformly() {
    let mut map = cluster(&[1; 40], 1);
    map.groups = plan(&map, 64);
    map.nodes
        .get_mut(&NodeId(7))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    let mut chosen = BTreeMap::new();
    for seed in 0..6400 {
        let group = map.choose_group(seed).expect("the map should have placement groups");
        assert!(
            map.groups[group.0 as usize]
                .slots
                .iter()
                .all(|slot| slot.target != TargetId(7))
        );
        *chosen.entry(group).or_insert(0) += 1;
    }
    assert_eq!(
        chosen.len(),
        map.groups_at_full_width(),
        "every healthy group must be chosen"
    );
    let expected = 6400 / chosen.len();
    assert!(
        chosen
            .values()
            .all(|&times| times > expected / 2 && times < expected * 2),
        "{chosen:?}"
    );
}

#[test]
fn degraded_group_is_chosen_if_none_is_healthy() {
    let mut map = cluster(&[1; 14], 1);
    assert_eq!(map.choose_group(1), None);
    map.groups = plan(&map, 64);
    map.nodes
        .get_mut(&NodeId(0))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    assert!(map.choose_group(1).is_some());
}

fn indexes(positions: &[usize]) -> Vec<ShardIndex> {
    positions
        .iter()
        .map(|&position| ShardIndex::new(position).expect("the shard index should be below 14"))
        .collect()
}

/// Chooses substitutes for some shards of a placement group, using their own disks only as a last
/// resort. Disks in `avoided_disks` are never chosen, and their nodes count as holding one more
/// shard.
fn substitutes(
    map: &ClusterMap,
    group: GroupId,
    absent: &[ShardIndex],
    avoid: &[TargetId],
    seed: u64,
) -> Option<Vec<(ShardIndex, TargetId)>> {
    let row = map.row(group)?;
    let staying = ShardIndex::all()
        .filter(|index| !absent.contains(index))
        .map(|index| row.slot(index).target);
    let others: Vec<TargetId> = staying.chain(avoid.iter().copied()).collect();
    let own_targets: Vec<TargetId> = absent.iter().map(|index| row.slot(*index).target).collect();
    let excluding = |rejected: &[&[TargetId]]| {
        let space = |target| u64::from(!rejected.iter().any(|rejected| rejected.contains(&target)));
        map.substitutes(&others, absent, space, seed)
    };
    excluding(&[avoid, &own_targets]).or_else(|| excluding(&[avoid]))
}

#[test]
fn single_target_is_its_own_substitute_unless_avoided() {
    let mut map = cluster(&[1], 1);
    map.groups = plan(&map, 1);
    let two = indexes(&[2]);
    assert_eq!(
        substitutes(&map, GroupId(0), &two, &[], 5),
        Some(vec![(two[0], TargetId(0))])
    );
    assert_eq!(substitutes(&map, GroupId(0), &two, &[TargetId(0)], 5), None);
    assert_eq!(
        substitutes(&map, GroupId(1), &two, &[], 5),
        None,
        "no such group"
    );
    map.nodes
        .get_mut(&NodeId(0))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    assert_eq!(substitutes(&map, GroupId(0), &two, &[], 5), None);
}

#[test]
fn substitutes_spread_evenly_with_four_of_fourteen_nodes_down() {
    let mut map = cluster(&[1; 14], 1);
    map.groups = plan(&map, 128);
    for dead in [1, 5, 8, 13] {
        map.nodes
            .get_mut(&NodeId(dead))
            .expect("the node should be in the map")
            .state = NodeState::Down;
    }
    for group in 0..128 {
        let row = map.groups[group as usize].clone();
        let absent: Vec<ShardIndex> = ShardIndex::all()
            .filter(|&index| !map.is_usable(row.slot(index).target))
            .collect();
        let substitutes = substitutes(&map, GroupId(group), &absent, &[], u64::from(group))
            .expect("ten nodes should still be usable");
        let remaining = ShardIndex::all()
            .filter(|index| !absent.contains(index))
            .map(|index| row.slot(index).target);
        let all: Vec<TargetId> = remaining
            .chain(substitutes.iter().map(|&(_, target)| target))
            .collect();
        assert_eq!(
            shards_per_domain(all, |target| map.node_of(target)),
            even_distribution(TOTAL, 10)
        );
    }
}

#[test]
fn substitute_avoids_node_of_failed_target() {
    let mut map = cluster(&[1; 14], 1);
    map.groups = plan(&map, 1);
    add_node(&mut map, 14, "rack0", 2);
    add_node(&mut map, 15, "rack0", 1);
    for seed in 0..100 {
        let chosen = substitutes(&map, GroupId(0), &indexes(&[4]), &[TargetId(14)], seed)
            .expect("two spare disks should be available");
        assert_eq!(
            chosen[0].1,
            TargetId(16),
            "the substitute must not be on the failed disk's node"
        );
    }
}

#[test]
fn new_stripes_use_new_nodes_before_slots_move() {
    for (initial_nodes, final_nodes) in [(1, 14), (3, 20), (3, 7), (5, 12), (13, 14)] {
        let mut map = cluster(&vec![2; initial_nodes], 1);
        map.groups = plan(&map, 16);
        let homes = |map: &ClusterMap, group: usize| {
            map.groups[group].slots.each_ref().map(|slot| slot.target)
        };
        assert!(
            (0..16).all(|group| map
                .overcrowded_shards(&homes(&map, group), |_| true)
                .is_empty()),
            "the planned groups are already evenly spread"
        );
        (initial_nodes..final_nodes).for_each(|node| add_node(&mut map, node as u32, "new", 1));
        for group in 0..16 {
            let mut all = homes(&map, group);
            let crowded = map.overcrowded_shards(&all, |_| true);
            let staying = ShardIndex::all().filter(|index| !crowded.contains(index));
            let staying: Vec<TargetId> = staying.map(|index| all[index.get()]).collect();
            let substitutes = map
                .substitutes(&staying, &crowded, |_| 1, 7)
                .expect("substitutes exist");
            substitutes
                .into_iter()
                .for_each(|(index, target)| all[index.get()] = target);
            assert_eq!(
                shards_per_domain(all, |target| map.node_of(target)),
                even_distribution(TOTAL, final_nodes)
            );
        }
    }
}

#[test]
fn substitutes_follow_the_weights() {
    let mut map = cluster(&[1; 16], 1);
    map.groups = plan(&map, 1);
    let spare: Vec<TargetId> = map
        .targets
        .keys()
        .copied()
        .filter(|target| !targets(&map.groups[0]).contains(target))
        .collect();
    map.targets
        .get_mut(&spare[0])
        .expect("the disk should be in the map")
        .weight = 3000;
    let first = |seed| {
        substitutes(&map, GroupId(0), &indexes(&[4]), &[], seed)
            .expect("two spare disks should be available")[0]
            .1
    };
    let heavy = (0..1000).filter(|&seed| first(seed) == spare[0]).count();
    assert!(
        (700..800).contains(&heavy),
        "{heavy} of 1000; expected about 750"
    );
}

prop_compose! {
    fn any_cluster()(
        targets_of_nodes in prop::collection::vec(1u32..6, 1..31),
        racks in 1u32..8,
        weights in prop::collection::vec(1u32..9, 180),
        down in prop::collection::btree_set(0u32..30, 0..6),
    ) -> ClusterMap {
        let mut map = cluster(&targets_of_nodes, racks);
        for (target, weight) in map.targets.values_mut().zip(weights) {
            target.weight = weight;
        }
        map.groups = plan(&map, 16);
        for id in down {
            if let Some(node) = map.nodes.get_mut(&NodeId(id)) {
                node.state = NodeState::Down;
            }
        }
        map
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(14), failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn every_row_is_planned_even_over_nodes_whatever_the_weights(map in any_cluster()) {
        for row in &map.groups {
            prop_assert_eq!(shards_per_domain(targets(row), |target| map.node_of(target)), even_distribution(TOTAL, map.nodes.len()));
        }
    }

    #[test]
    fn a_node_that_leaves_any_cluster_moves_little_more_than_its_own_slots(map in any_cluster(), which: prop::sample::Index) {
        // Use equal weights: with mixed ones, the other shares shift too and more slots have to
        // move.
        let mut map = map;
        map.targets.values_mut().for_each(|target| target.weight = 1);
        let old = plan(&map, 128);
        let which = which.index(map.nodes.len());
        let (_, node) = map.nodes.iter_mut().nth(which).expect("the node index should be in range");
        node.state = NodeState::Out;
        let gone = |target: TargetId| map.nodes[&map.targets[&target].node].state == NodeState::Out;
        let minimum = old.iter().flat_map(targets).filter(|&target| gone(target)).count();
        let moves = diff(&old, &rebalance(&old, &map)).len();
        prop_assert!(map.nodes.len() == 1 || moves >= minimum);
        prop_assert!(moves * 10 <= minimum * 13 + 50, "{} moves, but the minimum is {}", moves, minimum);
    }

    #[test]
    fn a_node_that_joins_any_cluster_takes_its_share_and_little_else_moves(map in any_cluster(), count in 1u32..6, rack in 0u32..8) {
        let old = plan(&map, 128);
        let mut map = map;
        add_node(&mut map, 99, &format!("rack{rack}"), count);
        for target in map.targets.values_mut().filter(|target| target.node == NodeId(99)) {
            target.weight = 4;
        }
        let new = rebalance(&old, &map);
        let share = new.iter().flat_map(targets).filter(|&target| map.node_of(target) == Some(NodeId(99))).count();
        let moves = diff(&old, &new).len();
        prop_assert!(moves * 10 <= share * 13 + 50, "{} moves for a share of {}", moves, share);
    }

    #[test]
    fn a_plan_depends_on_nothing_but_the_map(map in any_cluster()) {
        prop_assert_eq!(&plan(&map, 16), &map.groups);
    }

    #[test]
    fn no_other_choice_of_substitutes_would_be_wider(map in any_cluster(), group in 0u32..16, seed: u64) {
        let row = &map.groups[group as usize];
        let absent: Vec<ShardIndex> = ShardIndex::all().filter(|&index| !map.is_usable(row.slot(index).target)).collect();
        let usable: Vec<TargetId> = map.targets.keys().copied().filter(|&target| map.is_usable(target)).collect();
        match substitutes(&map, GroupId(group), &absent, &[], seed) {
            None => prop_assert!(usable.is_empty() && !absent.is_empty()),
            Some(substitutes) => {
                prop_assert_eq!(substitutes.iter().map(|&(index, _)| index).collect::<Vec<_>>(), absent.clone());
                let mut all = targets(row);
                for &(index, target) in &substitutes {
                    prop_assert!(map.is_usable(target));
                    all[index.get()] = target;
                }
                // No substitute could move to a node with two fewer shards, or to a disk with two
                // fewer shards on the same node.
                let on_node = |node| all.iter().filter(|&&target| map.node_of(target) == node).count();
                let on_target = |id| all.iter().filter(|&&target| target == id).count();
                for &(_, chosen) in &substitutes {
                    for &other in &usable {
                        let (here, there) = (on_node(map.node_of(chosen)), on_node(map.node_of(other)));
                        prop_assert!(here <= there + 1, "{} on the node of {}, {} on that of {}", here, chosen, there, other);
                        if map.node_of(chosen) == map.node_of(other) {
                            prop_assert!(on_target(chosen) <= on_target(other) + 1);
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_stripe_survives_what_the_nodes_with_room_allow(map in any_cluster(), group in 0u32..16, full in prop::collection::vec(any::<bool>(), 180), seed: u64) {
        let has_room = |target: TargetId| map.accepts_shards(target) && !full[target.0 as usize];
        let mut all = map.groups[group as usize].slots.each_ref().map(|slot| slot.target);
        let absent: Vec<ShardIndex> = ShardIndex::all().filter(|index| !has_room(all[index.get()])).collect();
        let others: Vec<TargetId> = all.iter().copied().filter(|target| has_room(*target)).collect();
        let nodes: BTreeSet<_> = map.targets.keys().filter(|target| has_room(**target)).map(|target| map.node_of(*target)).collect();
        match map.substitutes(&others, &absent, |target| u64::from(has_room(target)), seed) {
            None => prop_assert!(nodes.is_empty()),
            Some(substitutes) => {
                substitutes.into_iter().for_each(|(index, target)| all[index.get()] = target);
                prop_assert!(all.iter().all(|target| has_room(*target)));
                let survives = node_tolerance(all.into_iter().filter_map(|target| map.node_of(target)));
                prop_assert_eq!(survives, Some(tolerance_with_even_spread(nodes.len())));
            }
        }
    }

    #[test]
    fn what_is_to_be_avoided_is_never_chosen(map in any_cluster(), group in 0u32..16, seed: u64, avoid in prop::collection::vec(0u32..90, 0..9)) {
        let avoid: Vec<TargetId> = avoid.into_iter().map(TargetId).collect();
        if let Some(substitutes) = substitutes(&map, GroupId(group), &indexes(&[0, 3, 13]), &avoid, seed) {
            prop_assert!(substitutes.iter().all(|(_, target)| map.is_usable(*target) && !avoid.contains(target)));
        } else {
            prop_assert!(map.targets.keys().all(|target| !map.is_usable(*target) || avoid.contains(target)));
        }
    }
}

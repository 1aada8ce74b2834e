//! Tests placement's guarantees on clusters of every small size and on random ones, against
//! independently computed counts.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_placement::{
    ClusterMap, Disk, DiskState, Node, NodeState, PlacementGroup, default_group_count, diff,
    node_tolerance, plan, rebalance, recommended_group_count, refill, tolerance_with_even_spread,
};
use tenfour_types::{DiskId, Epoch, Level, NodeId, PlacementGroupId, Shape, ShardIndex};

const SHARDS_PER_STRIPE: usize = 14;

/// Returns a cluster with the given number of disks per node. Node *i* is in rack *i* mod `racks`,
/// and all weights are 1000.
fn cluster(disk_counts: &[u32], racks: u32) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(1),
        ..ClusterMap::default()
    };
    for (node, &disks) in disk_counts.iter().enumerate() {
        add_node(
            &mut map,
            node as u32,
            &format!("rack{}", node as u32 % racks),
            disks,
        );
    }
    map
}

fn add_node(map: &mut ClusterMap, id: u32, rack: &str, disks: u32) {
    let node = Node {
        endpoints: Vec::new(),
        rack: rack.to_owned(),
        state: NodeState::Up,
    };
    map.nodes.insert(NodeId(id), node);
    for _ in 0..disks {
        let disk = DiskId(map.disks.len() as u32);
        map.disks.insert(
            disk,
            Disk {
                node: NodeId(id),
                weight: 1000,
                state: DiskState::Up,
            },
        );
    }
}

/// Returns a row's shard count per failure domain, in descending order.
fn shards_per_domain<D: Ord>(
    disks: impl IntoIterator<Item = DiskId>,
    domain: impl Fn(DiskId) -> D,
) -> Vec<usize> {
    let mut counts = BTreeMap::new();
    for disk in disks {
        *counts.entry(domain(disk)).or_insert(0) += 1;
    }
    let mut shard_counts: Vec<usize> = counts.into_values().collect();
    shard_counts.sort_unstable_by(|a, b| b.cmp(a));
    shard_counts
}

fn group_disks(row: &PlacementGroup) -> Vec<DiskId> {
    row.slots.iter().map(|slot| slot.disk).collect()
}

/// Distributes `shards` over `domains` as evenly as possible.
fn even_distribution(shards: usize, domains: usize) -> Vec<usize> {
    let mut shards_per_domain: Vec<usize> = (0..domains)
        .map(|domain| shards / domains + usize::from(domain < shards % domains))
        .collect();
    shards_per_domain.retain(|&count| count > 0);
    shards_per_domain
}

fn loads(map: &ClusterMap, rows: &[PlacementGroup]) -> BTreeMap<DiskId, usize> {
    let mut loads: BTreeMap<DiskId, usize> = map.disks.keys().map(|&disk| (disk, 0)).collect();
    for disk in rows.iter().flat_map(group_disks) {
        *loads.get_mut(&disk).expect("a target of the map") += 1;
    }
    loads
}

/// Returns the largest relative deviation of a disk's load from its weighted share.
fn imbalance(map: &ClusterMap, rows: &[PlacementGroup]) -> f64 {
    let is_usable =
        |disk: &Disk| disk.state == DiskState::Up && map.nodes[&disk.node].state != NodeState::Out;
    let total_weight: f64 = map
        .disks
        .values()
        .filter(|disk| is_usable(disk))
        .map(|disk| f64::from(disk.weight))
        .sum();
    let slots = (rows.len() * SHARDS_PER_STRIPE) as f64;
    loads(map, rows)
        .iter()
        .map(|(id, &load)| (&map.disks[id], load as f64))
        .filter(|(disk, _)| is_usable(disk))
        .map(|(disk, load)| {
            let share = slots * f64::from(disk.weight) / total_weight;
            (load - share).abs() / share
        })
        .fold(0.0, f64::max)
}

#[test]
fn groups_are_maximally_spread_for_any_node_count() {
    for nodes in 1..=30 {
        for disks_per_node in [1, 2, 5] {
            let map = cluster(&vec![disks_per_node; nodes], 3);
            for row in plan(&map, 64) {
                let shards_per_node =
                    shards_per_domain(group_disks(&row), |disk| map.node_of(disk));
                assert_eq!(
                    shards_per_node,
                    even_distribution(SHARDS_PER_STRIPE, nodes),
                    "{nodes} nodes of {disks_per_node} disks"
                );
            }
        }
    }
}

#[test]
fn disks_of_one_node_share_a_group_evenly() {
    for count in 1..=20 {
        let map = cluster(&[count], 1);
        for row in plan(&map, 64) {
            assert_eq!(
                shards_per_domain(group_disks(&row), |target| target),
                even_distribution(SHARDS_PER_STRIPE, count as usize)
            );
        }
    }
}

#[test]
fn racks_share_a_group_evenly_when_their_nodes_allow_it() {
    for racks in 1..=20 {
        let map = cluster(&[1; 60], racks);
        for row in plan(&map, 64) {
            let rack = |disk| {
                map.nodes[&map.node_of(disk).expect("the disk should be in the map")]
                    .rack
                    .clone()
            };
            assert_eq!(
                shards_per_domain(group_disks(&row), |target| map.node_of(target)),
                [1; SHARDS_PER_STRIPE],
                "{racks} racks"
            );
            assert_eq!(
                shards_per_domain(group_disks(&row), rack),
                even_distribution(SHARDS_PER_STRIPE, racks as usize),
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
            shards_per_domain(group_disks(&row), |target| map.node_of(target)),
            [1; SHARDS_PER_STRIPE]
        );
        assert_eq!(
            shards_per_domain(group_disks(&row), |target| map.nodes
                [&map.node_of(target).expect("the disk should be in the map")]
                .rack
                .clone()),
            [12, 2]
        );
    }
}

#[test]
fn hundred_disks_are_balanced_within_ten_percent() {
    for (disk_counts, racks) in [
        (vec![1; 100], 1),
        (vec![1; 100], 10),
        (vec![4; 25], 5),
        (vec![5; 20], 20),
    ] {
        let map = cluster(&disk_counts, racks);
        let rows = plan(&map, default_group_count(map.disks.len()));
        let deviation = imbalance(&map, &rows);
        assert!(
            deviation < 0.1,
            "{disk_counts:?} in {racks} racks: {deviation}"
        );
    }
}

#[test]
fn plans_and_rebalances_a_thousand_disks() {
    let mut map = cluster(&[10; 100], 20);
    let rows = plan(&map, default_group_count(map.disks.len()));
    let deviation = imbalance(&map, &rows);
    assert!(deviation < 0.1, "{deviation}");
    let minimum: usize = loads(&map, &rows).values().skip(500).take(10).sum();
    map.nodes
        .get_mut(&NodeId(50))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    assert_near_minimum(
        rebalance_and_check(&rows, &map, "a node of a hundred leaves").1,
        minimum,
        "a node of a hundred leaves",
    );
}

#[test]
fn slots_follow_the_weights() {
    let mut map = cluster(&[4; 25], 5);
    for (id, disk) in &mut map.disks {
        disk.weight = [1000, 2000, 4000, 3700][(id.0 % 4) as usize];
    }
    let rows = plan(&map, default_group_count(map.disks.len()));
    let deviation = imbalance(&map, &rows);
    assert!(deviation < 0.1, "{deviation}");
}

#[test]
fn every_disk_shares_groups_with_nearly_every_other() {
    let mut map = cluster(&[1; 100], 1);
    let min_partner_count = |map: &ClusterMap| {
        let mut partners: BTreeMap<DiskId, BTreeSet<DiskId>> = BTreeMap::new();
        for row in plan(map, 1024) {
            for disk in group_disks(&row) {
                partners.entry(disk).or_default().extend(group_disks(&row));
            }
        }
        partners
            .values()
            .map(BTreeSet::len)
            .min()
            .expect("the plan should not be empty")
    };
    assert!(
        min_partner_count(&map) > 90,
        "equal weights: {}",
        min_partner_count(&map)
    );
    for (id, disk) in &mut map.disks {
        disk.weight = 1000 + 17 * id.0;
    }
    assert!(
        min_partner_count(&map) > 90,
        "mixed weights: {}",
        min_partner_count(&map)
    );
}

/// Rebalances a table for `map`, and checks that the result is as good as a new plan. Returns it
/// and the number of moved slots.
fn rebalance_and_check(
    old: &[PlacementGroup],
    map: &ClusterMap,
    label: &str,
) -> (Vec<PlacementGroup>, usize) {
    let new = rebalance(old, map);
    for (row, fresh_row) in new.iter().zip(plan(map, old.len())) {
        let (nodes, fresh_nodes) = (
            shards_per_domain(group_disks(row), |t| map.node_of(t)),
            shards_per_domain(group_disks(&fresh_row), |t| map.node_of(t)),
        );
        assert_eq!(nodes, fresh_nodes, "{label}: nodes");
        let rack = |disk| {
            map.nodes[&map.node_of(disk).expect("the disk should be in the map")]
                .rack
                .clone()
        };
        assert_eq!(
            shards_per_domain(group_disks(row), rack),
            shards_per_domain(group_disks(&fresh_row), rack),
            "{label}: racks"
        );
    }
    let deviation = imbalance(map, &new);
    assert!(deviation < 0.1, "{label}: imbalance of {deviation}");
    let moves = diff(old, &new);
    for slot_move in &moves {
        let slot = new[slot_move.group.0 as usize].slot(slot_move.index);
        let is_known = map.disks.contains_key(&slot_move.from);
        assert_eq!(
            slot.sources.contains(&slot_move.from),
            is_known,
            "{label}: the old disk must be a source"
        );
        assert!(
            !slot.sources.contains(&slot.disk),
            "{label}: no disk is its own source"
        );
    }
    let count = moves.len();
    (new, count)
}

fn assert_near_minimum(moves: usize, minimum: usize, label: &str) {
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
fn removing_a_disk_moves_few_other_slots() {
    for (disk_counts, racks) in [
        (vec![4; 25], 5),
        (vec![1; 100], 1),
        (vec![1; 30], 3),
        (vec![10; 4], 2),
        (vec![14], 1),
    ] {
        let mut map = cluster(&disk_counts, racks);
        let rows = plan(&map, default_group_count(map.disks.len()));
        let removed_disk = DiskId(map.disks.len() as u32 / 2);
        let minimum = loads(&map, &rows)[&removed_disk];
        map.disks
            .get_mut(&removed_disk)
            .expect("the disk should be in the map")
            .state = DiskState::Poisoned;
        let label = format!("{disk_counts:?} in {racks} racks less one target");
        let (new, moves) = rebalance_and_check(&rows, &map, &label);
        assert_near_minimum(moves, minimum, &label);
        assert_eq!(loads(&map, &new)[&removed_disk], 0, "{label}");
    }
}

#[test]
fn removing_a_node_moves_few_other_slots() {
    for (disk_counts, racks) in [
        (vec![4; 25], 5),
        (vec![1; 40], 1),
        (vec![2; 15], 1),
        (vec![1; 14], 1),
        (vec![1; 10], 1),
    ] {
        let mut map = cluster(&disk_counts, racks);
        let rows = plan(&map, default_group_count(map.disks.len()));
        let removed_node = NodeId(disk_counts.len() as u32 / 2);
        let minimum: usize = loads(&map, &rows)
            .iter()
            .filter(|(disk, _)| map.node_of(**disk) == Some(removed_node))
            .map(|(_, load)| load)
            .sum();
        map.nodes
            .get_mut(&removed_node)
            .expect("the node should be in the map")
            .state = NodeState::Out;
        let label = format!("{disk_counts:?} in {racks} racks less one node");
        let (_, moves) = rebalance_and_check(&rows, &map, &label);
        assert_near_minimum(moves, minimum, &label);
    }
}

#[test]
fn adding_a_node_moves_little_beyond_its_share() {
    for (disk_counts, racks) in [
        (vec![4; 25], 1),
        (vec![4; 24], 5),
        (vec![1; 99], 1),
        (vec![1; 13], 1),
        (vec![1; 14], 1),
        (vec![1; 5], 1),
        (vec![14], 1),
    ] {
        let mut map = cluster(&disk_counts, racks);
        let group_count = default_group_count(map.disks.len());
        let rows = plan(&map, group_count);
        let (node, disks_per_node) = (disk_counts.len() as u32, disk_counts[0]);
        add_node(
            &mut map,
            node,
            &format!("rack{}", node % racks),
            disks_per_node,
        );
        let label = format!("{disk_counts:?} in {racks} racks and one node more");
        let (new, moves) = rebalance_and_check(&rows, &map, &label);
        let share: usize = loads(&map, &new)
            .iter()
            .filter(|(disk, _)| map.node_of(**disk) == Some(NodeId(node)))
            .map(|(_, load)| load)
            .sum();
        assert_near_minimum(moves, share, &label);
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
            shards_per_domain(group_disks(row), |target| map.node_of(target)),
            [1; SHARDS_PER_STRIPE]
        );
    }
}

#[test]
fn repeated_moves_list_each_source_once() {
    let mut map = cluster(&[1; 20], 1);
    let rows = plan(&map, 64);
    let first_disk = rows[0].slots[0].disk;
    map.nodes
        .get_mut(&NodeId(first_disk.0))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    let rows = rebalance(&rows, &map);
    let second_disk = rows[0].slots[0].disk;
    map.nodes
        .get_mut(&NodeId(second_disk.0))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    let rows = rebalance(&rows, &map);
    assert_eq!(rows[0].slots[0].sources, [second_disk, first_disk]);
    map.disks.retain(|&disk, _| disk.0 == first_disk.0);
    map.nodes
        .get_mut(&NodeId(first_disk.0))
        .expect("the node should be in the map")
        .state = NodeState::Up;
    let rows = rebalance(&rows, &map);
    assert_eq!(rows[0].slots[0].disk, first_disk);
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
    let set_source_chains = |rows: &mut Vec<PlacementGroup>, length: u32| {
        let sources: Vec<DiskId> = (100..100 + length).map(DiskId).collect();
        rows.iter_mut()
            .flat_map(|row| &mut row.slots)
            .for_each(|slot| slot.sources.clone_from(&sources));
    };
    set_source_chains(&mut rows, 4);
    assert_eq!(diff(&rows, &rebalance(&rows, &map)), []);
    set_source_chains(&mut rows, 3);
    assert!(!diff(&rows, &rebalance(&rows, &map)).is_empty());
    set_source_chains(&mut rows, 4);
    map.nodes
        .get_mut(&NodeId(3))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    assert_eq!(
        diff(&rows, &rebalance(&rows, &map)).len(),
        loads(&map, &rows)[&DiskId(3)],
        "lost slots must still move"
    );
}

#[test]
fn no_disks_yield_no_plan() {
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
    for (disks, groups) in [
        (0, 64),
        (1, 64),
        (14, 128),
        (100, 1024),
        (1000, 8192),
        (usize::MAX, 8192),
    ] {
        assert_eq!(default_group_count(disks), groups, "{disks} disks");
    }
    let recommended_counts = |level| {
        [14, 1000, 1200, 2400, usize::MAX].map(|disks| recommended_group_count(disks, level))
    };
    assert_eq!(
        recommended_counts(Level(2)),
        [128, 8192, 16_384, 16_384, 16_384]
    );
    assert_eq!(
        recommended_counts(Level(3)),
        [128, 8192, 16_384, 17_408, 131_072]
    );
}

/// Hashes all disks and sources of a table.
fn digest(rows: &[PlacementGroup]) -> u64 {
    let slots = rows.iter().flat_map(|row| &row.slots);
    let ids = slots.flat_map(|slot| std::iter::once(&slot.disk).chain(&slot.sources));
    ids.fold(0xcbf2_9ce4_8422_2325, |hash: u64, id| {
        (hash ^ u64::from(id.0)).wrapping_mul(0x0100_0000_01b3)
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
    for (mut map, group_count, expected) in clusters {
        if map.nodes.len() == 100 {
            map.disks
                .iter_mut()
                .for_each(|(id, disk)| disk.weight += 17 * id.0);
        }
        map.groups = plan(&map, group_count);
        let plan_digest = digest(&map.groups);
        map.disks
            .get_mut(&DiskId(1))
            .expect("the disk should be in the map")
            .state = DiskState::Poisoned;
        map.groups = refill(&map.groups, &map);
        let refill_digest = digest(&map.groups);
        map.disks
            .get_mut(&DiskId(1))
            .expect("the disk should be in the map")
            .state = DiskState::Up;
        let digests = [
            plan_digest,
            refill_digest,
            digest(&rebalance(&map.groups, &map)),
        ];
        assert_eq!(digests, expected, "{} nodes", map.nodes.len());
    }
}

#[test]
fn rebuild_parallelism_holds_in_large_clusters() {
    for disks in (14..18_000).step_by(7) {
        let slots = recommended_group_count(disks, Level::NEWEST) * SHARDS_PER_STRIPE / disks;
        assert!(slots >= 100, "{slots} slots on each of {disks} disks");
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
    let mut counts_by_group = BTreeMap::new();
    for seed in 0..6400 {
        let group = map
            .choose_group(seed)
            .expect("the map should have placement groups");
        assert!(
            map.groups[group.0 as usize]
                .slots
                .iter()
                .all(|slot| slot.disk != DiskId(7))
        );
        *counts_by_group.entry(group).or_insert(0) += 1;
    }
    assert_eq!(
        counts_by_group.len(),
        map.groups_at_full_width(),
        "every healthy group must be chosen"
    );
    let expected = 6400 / counts_by_group.len();
    assert!(
        counts_by_group
            .values()
            .all(|&count| count > expected / 2 && count < expected * 2),
        "{counts_by_group:?}"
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
    group: PlacementGroupId,
    absent_shards: &[ShardIndex],
    avoided_disks: &[DiskId],
    seed: u64,
) -> Option<Vec<(ShardIndex, DiskId)>> {
    let row = map.placement_group(group)?;
    let staying_disks = ShardIndex::all()
        .filter(|index| !absent_shards.contains(index))
        .map(|index| row.slot(index).disk);
    let other_disks: Vec<DiskId> = staying_disks.chain(avoided_disks.iter().copied()).collect();
    let own_disks: Vec<DiskId> = absent_shards
        .iter()
        .map(|index| row.slot(*index).disk)
        .collect();
    let choose_excluding = |excluded_lists: &[&[DiskId]]| {
        let space = |disk| {
            u64::from(
                !excluded_lists
                    .iter()
                    .any(|excluded_disks| excluded_disks.contains(&disk)),
            )
        };
        map.substitutes(&other_disks, absent_shards, space, seed)
    };
    choose_excluding(&[avoided_disks, &own_disks]).or_else(|| choose_excluding(&[avoided_disks]))
}

#[test]
fn single_disk_is_its_own_substitute_unless_avoided() {
    let mut map = cluster(&[1], 1);
    map.groups = plan(&map, 1);
    let shard_2 = indexes(&[2]);
    assert_eq!(
        substitutes(&map, PlacementGroupId(0), &shard_2, &[], 5),
        Some(vec![(shard_2[0], DiskId(0))])
    );
    assert_eq!(
        substitutes(&map, PlacementGroupId(0), &shard_2, &[DiskId(0)], 5),
        None
    );
    assert_eq!(
        substitutes(&map, PlacementGroupId(1), &shard_2, &[], 5),
        None,
        "no such group"
    );
    map.nodes
        .get_mut(&NodeId(0))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    assert_eq!(
        substitutes(&map, PlacementGroupId(0), &shard_2, &[], 5),
        None
    );
}

#[test]
fn substitutes_spread_evenly_with_four_of_fourteen_nodes_down() {
    let mut map = cluster(&[1; 14], 1);
    map.groups = plan(&map, 128);
    for down_node in [1, 5, 8, 13] {
        map.nodes
            .get_mut(&NodeId(down_node))
            .expect("the node should be in the map")
            .state = NodeState::Down;
    }
    for group in 0..128 {
        let row = map.groups[group as usize].clone();
        let absent_shards: Vec<ShardIndex> = ShardIndex::all()
            .filter(|&index| !map.is_usable(row.slot(index).disk))
            .collect();
        let substitutes = substitutes(
            &map,
            PlacementGroupId(group),
            &absent_shards,
            &[],
            u64::from(group),
        )
        .expect("ten nodes should still be usable");
        let remaining_disks = ShardIndex::all()
            .filter(|index| !absent_shards.contains(index))
            .map(|index| row.slot(index).disk);
        let stripe_disks: Vec<DiskId> = remaining_disks
            .chain(substitutes.iter().map(|&(_, disk)| disk))
            .collect();
        assert_eq!(
            shards_per_domain(stripe_disks, |target| map.node_of(target)),
            even_distribution(SHARDS_PER_STRIPE, 10)
        );
    }
}

#[test]
fn substitute_avoids_node_of_failed_disk() {
    let mut map = cluster(&[1; 14], 1);
    map.groups = plan(&map, 1);
    add_node(&mut map, 14, "rack0", 2);
    add_node(&mut map, 15, "rack0", 1);
    for seed in 0..100 {
        let choices = substitutes(
            &map,
            PlacementGroupId(0),
            &indexes(&[4]),
            &[DiskId(14)],
            seed,
        )
        .expect("two spare disks should be available");
        assert_eq!(
            choices[0].1,
            DiskId(16),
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
            map.groups[group].slots.each_ref().map(|slot| slot.disk)
        };
        assert!(
            (0..16).all(|group| map
                .overcrowded_shards(&homes(&map, group), Shape::FULL, |_| true)
                .is_empty()),
            "the planned groups are already evenly spread"
        );
        (initial_nodes..final_nodes).for_each(|node| add_node(&mut map, node as u32, "new", 1));
        for group in 0..16 {
            let mut stripe_disks = homes(&map, group);
            let crowded_shards = map.overcrowded_shards(&stripe_disks, Shape::FULL, |_| true);
            let staying_disks = ShardIndex::all().filter(|index| !crowded_shards.contains(index));
            let staying_disks: Vec<DiskId> = staying_disks
                .map(|index| stripe_disks[index.get()])
                .collect();
            let substitutes = map
                .substitutes(&staying_disks, &crowded_shards, |_| 1, 7)
                .expect("substitutes exist");
            substitutes
                .into_iter()
                .for_each(|(index, disk)| stripe_disks[index.get()] = disk);
            assert_eq!(
                shards_per_domain(stripe_disks, |target| map.node_of(target)),
                even_distribution(SHARDS_PER_STRIPE, final_nodes)
            );
        }
    }
}

#[test]
fn substitutes_follow_the_weights() {
    let mut map = cluster(&[1; 16], 1);
    map.groups = plan(&map, 1);
    let spare_disks: Vec<DiskId> = map
        .disks
        .keys()
        .copied()
        .filter(|disk| !group_disks(&map.groups[0]).contains(disk))
        .collect();
    map.disks
        .get_mut(&spare_disks[0])
        .expect("the disk should be in the map")
        .weight = 3000;
    let first_substitute = |seed| {
        substitutes(&map, PlacementGroupId(0), &indexes(&[4]), &[], seed)
            .expect("two spare disks should be available")[0]
            .1
    };
    let heavy_disk_count = (0..1000)
        .filter(|&seed| first_substitute(seed) == spare_disks[0])
        .count();
    assert!(
        (700..800).contains(&heavy_disk_count),
        "{heavy_disk_count} of 1000; expected about 750"
    );
}

prop_compose! {
    fn any_cluster()(
        targets_of_nodes in prop::collection::vec(1u32..6, 1..31),
        racks in 1u32..8,
        weights in prop::collection::vec(1u32..9, 180),
        down_nodes in prop::collection::btree_set(0u32..30, 0..6),
    ) -> ClusterMap {
        let mut map = cluster(&targets_of_nodes, racks);
        for (target, weight) in map.disks.values_mut().zip(weights) {
            target.weight = weight;
        }
        map.groups = plan(&map, 16);
        for id in down_nodes {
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
    fn groups_are_spread_evenly_over_nodes_for_any_weights(map in any_cluster()) {
        for row in &map.groups {
            prop_assert_eq!(shards_per_domain(group_disks(row), |target| map.node_of(target)), even_distribution(SHARDS_PER_STRIPE, map.nodes.len()));
        }
    }

    #[test]
    fn removing_any_node_causes_near_minimal_movement(map in any_cluster(), which: prop::sample::Index) {
        // Use equal weights: with mixed ones, the other shares shift too and more slots have to
        // move.
        let mut map = map;
        map.disks.values_mut().for_each(|target| target.weight = 1);
        let old = plan(&map, 128);
        let which = which.index(map.nodes.len());
        let (_, node) = map.nodes.iter_mut().nth(which).expect("the node index should be in range");
        node.state = NodeState::Out;
        let is_removed = |target: DiskId| map.nodes[&map.disks[&target].node].state == NodeState::Out;
        let minimum = old.iter().flat_map(group_disks).filter(|&target| is_removed(target)).count();
        let moves = diff(&old, &rebalance(&old, &map)).len();
        prop_assert!(map.nodes.len() == 1 || moves >= minimum);
        prop_assert!(moves * 10 <= minimum * 13 + 50, "{} moves, but the minimum is {}", moves, minimum);
    }

    #[test]
    fn adding_any_node_causes_near_minimal_movement(map in any_cluster(), disk_count in 1u32..6, rack in 0u32..8) {
        let old = plan(&map, 128);
        let mut map = map;
        add_node(&mut map, 99, &format!("rack{rack}"), disk_count);
        for target in map.disks.values_mut().filter(|target| target.node == NodeId(99)) {
            target.weight = 4;
        }
        let new = rebalance(&old, &map);
        let share = new.iter().flat_map(group_disks).filter(|&target| map.node_of(target) == Some(NodeId(99))).count();
        let moves = diff(&old, &new).len();
        prop_assert!(moves * 10 <= share * 13 + 50, "{} moves for a share of {}", moves, share);
    }

    #[test]
    fn plan_is_deterministic(map in any_cluster()) {
        prop_assert_eq!(&plan(&map, 16), &map.groups);
    }

    #[test]
    fn substitutes_are_maximally_spread(map in any_cluster(), group in 0u32..16, seed: u64) {
        let row = &map.groups[group as usize];
        let absent: Vec<ShardIndex> = ShardIndex::all().filter(|&index| !map.is_usable(row.slot(index).disk)).collect();
        let usable_disks: Vec<DiskId> = map.disks.keys().copied().filter(|&target| map.is_usable(target)).collect();
        match substitutes(&map, PlacementGroupId(group), &absent, &[], seed) {
            None => prop_assert!(usable_disks.is_empty() && !absent.is_empty()),
            Some(substitutes) => {
                prop_assert_eq!(substitutes.iter().map(|&(index, _)| index).collect::<Vec<_>>(), absent.clone());
                let mut all = group_disks(row);
                for &(index, target) in &substitutes {
                    prop_assert!(map.is_usable(target));
                    all[index.get()] = target;
                }
                // No substitute could move to a node with two fewer shards, or to a disk with two
                // fewer shards on the same node.
                let shards_on_node = |node| all.iter().filter(|&&target| map.node_of(target) == node).count();
                let on_disk = |id| all.iter().filter(|&&target| target == id).count();
                for &(_, chosen_disk) in &substitutes {
                    for &other_disk in &usable_disks {
                        let (on_chosen_node, on_other_node) = (shards_on_node(map.node_of(chosen_disk)), shards_on_node(map.node_of(other_disk)));
                        prop_assert!(on_chosen_node <= on_other_node + 1, "{} on the node of {}, {} on that of {}", on_chosen_node, chosen_disk, on_other_node, other_disk);
                        if map.node_of(chosen_disk) == map.node_of(other_disk) {
                            prop_assert!(on_disk(chosen_disk) <= on_disk(other_disk) + 1);
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn stripe_has_best_tolerance_that_nodes_with_space_allow(map in any_cluster(), group in 0u32..16, full_flags in prop::collection::vec(any::<bool>(), 180), seed: u64) {
        let has_space = |target: DiskId| map.accepts_shards(target) && !full_flags[target.0 as usize];
        let mut all = map.groups[group as usize].slots.each_ref().map(|slot| slot.disk);
        let absent: Vec<ShardIndex> = ShardIndex::all().filter(|index| !has_space(all[index.get()])).collect();
        let others: Vec<DiskId> = all.iter().copied().filter(|target| has_space(*target)).collect();
        let nodes: BTreeSet<_> = map.disks.keys().filter(|target| has_space(**target)).map(|target| map.node_of(*target)).collect();
        match map.substitutes(&others, &absent, |target| u64::from(has_space(target)), seed) {
            None => prop_assert!(nodes.is_empty()),
            Some(substitutes) => {
                substitutes.into_iter().for_each(|(index, target)| all[index.get()] = target);
                prop_assert!(all.iter().all(|target| has_space(*target)));
                let tolerance = node_tolerance(all.into_iter().filter_map(|disk| map.node_of(disk)), Shape::FULL);
                prop_assert_eq!(tolerance, Some(tolerance_with_even_spread(nodes.len(), Shape::FULL)));
            }
        }
    }

    #[test]
    fn avoided_disks_are_never_chosen(map in any_cluster(), group in 0u32..16, seed: u64, avoid in prop::collection::vec(0u32..90, 0..9)) {
        let avoid: Vec<DiskId> = avoid.into_iter().map(DiskId).collect();
        if let Some(substitutes) = substitutes(&map, PlacementGroupId(group), &indexes(&[0, 3, 13]), &avoid, seed) {
            prop_assert!(substitutes.iter().all(|(_, target)| map.is_usable(*target) && !avoid.contains(target)));
        } else {
            prop_assert!(map.disks.keys().all(|target| !map.is_usable(*target) || avoid.contains(target)));
        }
    }
}

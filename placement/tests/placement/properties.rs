//! Tests placement's guarantees on clusters of every small size and on random clusters. The
//! expected counts are computed independently of the placement code.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::{BTreeMap, BTreeSet};
use tenfour_placement::{
    ClusterMap, Disk, DiskState, Node, NodeState, PlacementGroup, default_group_count,
    moves_between, node_tolerance, plan, reassign_lost_slots, rebalance, recommended_group_count,
    tolerance_with_even_spread,
};
use tenfour_types::{DiskId, Epoch, Level, NodeId, PlacementGroupId, Shape, ShardIndex};

const SHARDS_PER_STRIPE: usize = 14;

/// Returns a cluster in which node *i* has `disk_counts[i]` disks, and is in rack *i* mod
/// `rack_count`. All weights are 1000.
fn build_cluster(disk_counts: &[u32], rack_count: u32) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(1),
        ..ClusterMap::default()
    };
    for (node_index, &disk_count) in disk_counts.iter().enumerate() {
        add_node(
            &mut map,
            node_index as u32,
            &format!("rack{}", node_index as u32 % rack_count),
            disk_count,
        );
    }
    map
}

fn add_node(map: &mut ClusterMap, node_id: u32, rack: &str, disk_count: u32) {
    let node = Node {
        endpoints: Vec::new(),
        rack: rack.to_owned(),
        state: NodeState::Up,
    };
    map.nodes.insert(NodeId(node_id), node);
    for _ in 0..disk_count {
        let disk_id = DiskId(map.disks.len() as u32);
        map.disks.insert(
            disk_id,
            Disk {
                node: NodeId(node_id),
                weight: 1000,
                state: DiskState::Up,
            },
        );
    }
}

/// Given the disk of each shard, returns the number of shards in each failure domain, in descending
/// order.
fn shards_per_domain<D: Ord>(
    disks: impl IntoIterator<Item = DiskId>,
    domain_of_disk: impl Fn(DiskId) -> D,
) -> Vec<usize> {
    let mut count_by_domain = BTreeMap::new();
    for disk in disks {
        *count_by_domain.entry(domain_of_disk(disk)).or_insert(0) += 1;
    }
    let mut shard_counts: Vec<usize> = count_by_domain.into_values().collect();
    shard_counts.sort_unstable_by(|a, b| b.cmp(a));
    shard_counts
}

fn group_disks(group: &PlacementGroup) -> Vec<DiskId> {
    group.slots.iter().map(|slot| slot.disk).collect()
}

/// Distributes `shard_count` shards over `domain_count` failure domains as evenly as possible.
fn even_distribution(shard_count: usize, domain_count: usize) -> Vec<usize> {
    let mut shard_counts: Vec<usize> = (0..domain_count)
        .map(|domain_index| {
            shard_count / domain_count + usize::from(domain_index < shard_count % domain_count)
        })
        .collect();
    shard_counts.retain(|&count| count > 0);
    shard_counts
}

fn slots_per_disk(map: &ClusterMap, groups: &[PlacementGroup]) -> BTreeMap<DiskId, usize> {
    let mut slot_counts: BTreeMap<DiskId, usize> =
        map.disks.keys().map(|&disk| (disk, 0)).collect();
    for disk in groups.iter().flat_map(group_disks) {
        *slot_counts
            .get_mut(&disk)
            .expect("the disk should be in the map") += 1;
    }
    slot_counts
}

/// Returns the largest relative difference between a disk's slot count and its fair share by
/// weight.
fn max_imbalance(map: &ClusterMap, groups: &[PlacementGroup]) -> f64 {
    let is_eligible =
        |disk: &Disk| disk.state == DiskState::Up && map.nodes[&disk.node].state != NodeState::Out;
    let total_weight: f64 = map
        .disks
        .values()
        .filter(|disk| is_eligible(disk))
        .map(|disk| f64::from(disk.weight))
        .sum();
    let total_slot_count = (groups.len() * SHARDS_PER_STRIPE) as f64;
    slots_per_disk(map, groups)
        .iter()
        .map(|(disk_id, &slot_count)| (&map.disks[disk_id], slot_count as f64))
        .filter(|(disk, _)| is_eligible(disk))
        .map(|(disk, slot_count)| {
            let expected_slot_count = total_slot_count * f64::from(disk.weight) / total_weight;
            (slot_count - expected_slot_count).abs() / expected_slot_count
        })
        .fold(0.0, f64::max)
}

#[test]
fn groups_are_maximally_spread_for_any_node_count() {
    for node_count in 1..=30 {
        for disks_per_node in [1, 2, 5] {
            let map = build_cluster(&vec![disks_per_node; node_count], 3);
            for group in plan(&map, 64) {
                let shards_per_node =
                    shards_per_domain(group_disks(&group), |disk| map.node_of(disk));
                assert_eq!(
                    shards_per_node,
                    even_distribution(SHARDS_PER_STRIPE, node_count),
                    "{node_count} nodes of {disks_per_node} disks"
                );
            }
        }
    }
}

#[test]
fn group_is_spread_evenly_over_disks_of_single_node() {
    for disk_count in 1..=20 {
        let map = build_cluster(&[disk_count], 1);
        for group in plan(&map, 64) {
            assert_eq!(
                shards_per_domain(group_disks(&group), |disk| disk),
                even_distribution(SHARDS_PER_STRIPE, disk_count as usize)
            );
        }
    }
}

#[test]
fn group_is_spread_evenly_over_racks_with_enough_nodes() {
    for rack_count in 1..=20 {
        let map = build_cluster(&[1; 60], rack_count);
        for group in plan(&map, 64) {
            let rack_of_disk = |disk| {
                map.nodes[&map.node_of(disk).expect("the disk should be in the map")]
                    .rack
                    .clone()
            };
            assert_eq!(
                shards_per_domain(group_disks(&group), |disk| map.node_of(disk)),
                [1; SHARDS_PER_STRIPE],
                "{rack_count} racks"
            );
            assert_eq!(
                shards_per_domain(group_disks(&group), rack_of_disk),
                even_distribution(SHARDS_PER_STRIPE, rack_count as usize),
                "{rack_count} racks"
            );
        }
    }
}

#[test]
fn small_rack_gets_at_most_one_shard_per_node() {
    let mut map = build_cluster(&[1; 16], 1);
    add_node(&mut map, 100, "small", 4);
    add_node(&mut map, 101, "small", 4);
    for group in plan(&map, 64) {
        assert_eq!(
            shards_per_domain(group_disks(&group), |disk| map.node_of(disk)),
            [1; SHARDS_PER_STRIPE]
        );
        assert_eq!(
            shards_per_domain(group_disks(&group), |disk| map.nodes
                [&map.node_of(disk).expect("the disk should be in the map")]
                .rack
                .clone()),
            [12, 2]
        );
    }
}

#[test]
fn hundred_disks_are_balanced_within_ten_percent() {
    for (disk_counts, rack_count) in [
        (vec![1; 100], 1),
        (vec![1; 100], 10),
        (vec![4; 25], 5),
        (vec![5; 20], 20),
    ] {
        let map = build_cluster(&disk_counts, rack_count);
        let groups = plan(&map, default_group_count(map.disks.len()));
        let imbalance = max_imbalance(&map, &groups);
        assert!(
            imbalance < 0.1,
            "{disk_counts:?} in {rack_count} racks: {imbalance}"
        );
    }
}

#[test]
fn plans_and_rebalances_a_thousand_disks() {
    let mut map = build_cluster(&[10; 100], 20);
    let groups = plan(&map, default_group_count(map.disks.len()));
    let imbalance = max_imbalance(&map, &groups);
    assert!(imbalance < 0.1, "{imbalance}");
    let min_move_count: usize = slots_per_disk(&map, &groups)
        .values()
        .skip(500)
        .take(10)
        .sum();
    map.nodes
        .get_mut(&NodeId(50))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    assert_near_minimum(
        rebalance_and_check(&groups, &map, "after removing one of 100 nodes").1,
        min_move_count,
        "after removing one of 100 nodes",
    );
}

#[test]
fn slot_counts_are_proportional_to_disk_weights() {
    let mut map = build_cluster(&[4; 25], 5);
    for (disk_id, disk) in &mut map.disks {
        disk.weight = [1000, 2000, 4000, 3700][(disk_id.0 % 4) as usize];
    }
    let groups = plan(&map, default_group_count(map.disks.len()));
    let imbalance = max_imbalance(&map, &groups);
    assert!(imbalance < 0.1, "{imbalance}");
}

#[test]
fn each_disk_shares_groups_with_most_other_disks() {
    let mut map = build_cluster(&[1; 100], 1);
    let min_disks_sharing_a_group = |map: &ClusterMap| {
        let mut disks_sharing_a_group: BTreeMap<DiskId, BTreeSet<DiskId>> = BTreeMap::new();
        for group in plan(map, 1024) {
            for disk in group_disks(&group) {
                disks_sharing_a_group
                    .entry(disk)
                    .or_default()
                    .extend(group_disks(&group));
            }
        }
        disks_sharing_a_group
            .values()
            .map(BTreeSet::len)
            .min()
            .expect("the plan should not be empty")
    };
    assert!(
        min_disks_sharing_a_group(&map) > 90,
        "equal weights: {}",
        min_disks_sharing_a_group(&map)
    );
    for (disk_id, disk) in &mut map.disks {
        disk.weight = 1000 + 17 * disk_id.0;
    }
    assert!(
        min_disks_sharing_a_group(&map) > 90,
        "mixed weights: {}",
        min_disks_sharing_a_group(&map)
    );
}

/// Rebalances the placement groups for `map`, and checks that the result is as good as a new plan.
/// Returns the new groups and the number of moved slots.
fn rebalance_and_check(
    old_groups: &[PlacementGroup],
    map: &ClusterMap,
    label: &str,
) -> (Vec<PlacementGroup>, usize) {
    let new_groups = rebalance(old_groups, map);
    for (group, fresh_plan_group) in new_groups.iter().zip(plan(map, old_groups.len())) {
        let shards_per_node = shards_per_domain(group_disks(group), |disk| map.node_of(disk));
        let fresh_shards_per_node =
            shards_per_domain(group_disks(&fresh_plan_group), |disk| map.node_of(disk));
        assert_eq!(
            shards_per_node, fresh_shards_per_node,
            "{label}: the spread over nodes differs from a new plan"
        );
        let rack_of_disk = |disk| {
            map.nodes[&map.node_of(disk).expect("the disk should be in the map")]
                .rack
                .clone()
        };
        assert_eq!(
            shards_per_domain(group_disks(group), rack_of_disk),
            shards_per_domain(group_disks(&fresh_plan_group), rack_of_disk),
            "{label}: the spread over racks differs from a new plan"
        );
    }
    let imbalance = max_imbalance(map, &new_groups);
    assert!(imbalance < 0.1, "{label}: imbalance of {imbalance}");
    let moves = moves_between(old_groups, &new_groups);
    for slot_move in &moves {
        let slot = new_groups[slot_move.group_id.0 as usize].slot(slot_move.index);
        let is_old_disk_in_map = map.disks.contains_key(&slot_move.from);
        assert_eq!(
            slot.sources.contains(&slot_move.from),
            is_old_disk_in_map,
            "{label}: a moved slot must list its old disk as a previous disk, if that disk is still in \
             the map"
        );
        assert!(
            !slot.sources.contains(&slot.disk),
            "{label}: a slot's current disk must not be among its previous disks"
        );
    }
    let move_count = moves.len();
    (new_groups, move_count)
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
fn removing_a_disk_moves_few_other_slots() {
    for (disk_counts, rack_count) in [
        (vec![4; 25], 5),
        (vec![1; 100], 1),
        (vec![1; 30], 3),
        (vec![10; 4], 2),
        (vec![14], 1),
    ] {
        let mut map = build_cluster(&disk_counts, rack_count);
        let groups = plan(&map, default_group_count(map.disks.len()));
        let removed_disk = DiskId(map.disks.len() as u32 / 2);
        let min_move_count = slots_per_disk(&map, &groups)[&removed_disk];
        map.disks
            .get_mut(&removed_disk)
            .expect("the disk should be in the map")
            .state = DiskState::Poisoned;
        let label = format!("{disk_counts:?} in {rack_count} racks, after removing one disk");
        let (new_groups, move_count) = rebalance_and_check(&groups, &map, &label);
        assert_near_minimum(move_count, min_move_count, &label);
        assert_eq!(
            slots_per_disk(&map, &new_groups)[&removed_disk],
            0,
            "{label}"
        );
    }
}

#[test]
fn removing_a_node_moves_few_other_slots() {
    for (disk_counts, rack_count) in [
        (vec![4; 25], 5),
        (vec![1; 40], 1),
        (vec![2; 15], 1),
        (vec![1; 14], 1),
        (vec![1; 10], 1),
    ] {
        let mut map = build_cluster(&disk_counts, rack_count);
        let groups = plan(&map, default_group_count(map.disks.len()));
        let removed_node = NodeId(disk_counts.len() as u32 / 2);
        let min_move_count: usize = slots_per_disk(&map, &groups)
            .iter()
            .filter(|(disk, _)| map.node_of(**disk) == Some(removed_node))
            .map(|(_, slot_count)| slot_count)
            .sum();
        map.nodes
            .get_mut(&removed_node)
            .expect("the node should be in the map")
            .state = NodeState::Out;
        let label = format!("{disk_counts:?} in {rack_count} racks, after removing one node");
        let (_, move_count) = rebalance_and_check(&groups, &map, &label);
        assert_near_minimum(move_count, min_move_count, &label);
    }
}

#[test]
fn adding_a_node_moves_few_slots_beyond_its_share() {
    for (disk_counts, rack_count) in [
        (vec![4; 25], 1),
        (vec![4; 24], 5),
        (vec![1; 99], 1),
        (vec![1; 13], 1),
        (vec![1; 14], 1),
        (vec![1; 5], 1),
        (vec![14], 1),
    ] {
        let mut map = build_cluster(&disk_counts, rack_count);
        let group_count = default_group_count(map.disks.len());
        let groups = plan(&map, group_count);
        let node_id = disk_counts.len() as u32;
        let disks_per_node = disk_counts[0];
        add_node(
            &mut map,
            node_id,
            &format!("rack{}", node_id % rack_count),
            disks_per_node,
        );
        let label = format!("{disk_counts:?} in {rack_count} racks, after adding one node");
        let (new_groups, move_count) = rebalance_and_check(&groups, &map, &label);
        let new_node_slot_count: usize = slots_per_disk(&map, &new_groups)
            .iter()
            .filter(|(disk, _)| map.node_of(**disk) == Some(NodeId(node_id)))
            .map(|(_, slot_count)| slot_count)
            .sum();
        assert_near_minimum(move_count, new_node_slot_count, &label);
    }
}

#[test]
fn down_node_keeps_its_slots() {
    let mut map = build_cluster(&[4; 25], 5);
    let groups = plan(&map, 1024);
    assert_eq!(rebalance(&groups, &map), groups);
    map.nodes
        .get_mut(&NodeId(3))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    assert_eq!(rebalance(&groups, &map), groups);
}

#[test]
fn growth_to_twenty_nodes_stays_spread_and_balanced() {
    let mut map = build_cluster(&[14], 1);
    let mut groups = plan(&map, 1024);
    for node_id in 1..20 {
        add_node(&mut map, node_id, &format!("rack{node_id}"), 14);
        groups = rebalance_and_check(&groups, &map, &format!("{} nodes", node_id + 1)).0;
        // Simulate the end of all moves, which clears each slot's list of previous disks.
        groups
            .iter_mut()
            .flat_map(|group| &mut group.slots)
            .for_each(|slot| slot.sources.clear());
    }
    for group in &groups {
        assert_eq!(
            shards_per_domain(group_disks(group), |disk| map.node_of(disk)),
            [1; SHARDS_PER_STRIPE]
        );
    }
}

#[test]
fn repeated_moves_list_each_previous_disk_once() {
    let mut map = build_cluster(&[1; 20], 1);
    let groups = plan(&map, 64);
    let first_disk = groups[0].slots[0].disk;
    map.nodes
        .get_mut(&NodeId(first_disk.0))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    let groups = rebalance(&groups, &map);
    let second_disk = groups[0].slots[0].disk;
    map.nodes
        .get_mut(&NodeId(second_disk.0))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    let groups = rebalance(&groups, &map);
    assert_eq!(groups[0].slots[0].sources, [second_disk, first_disk]);
    map.disks.retain(|&disk, _| disk.0 == first_disk.0);
    map.nodes
        .get_mut(&NodeId(first_disk.0))
        .expect("the node should be in the map")
        .state = NodeState::Up;
    let groups = rebalance(&groups, &map);
    assert_eq!(groups[0].slots[0].disk, first_disk);
    assert_eq!(
        groups[0].slots[0].sources,
        [],
        "the previous disks must include neither removed disks nor the slot's current disk"
    );
}

#[test]
fn slot_with_many_previous_disks_is_not_moved_for_balance() {
    let mut map = build_cluster(&[1; 20], 1);
    let mut groups = plan(&map, 64);
    add_node(&mut map, 20, "rack0", 1);
    let set_previous_disk_count = |groups: &mut Vec<PlacementGroup>, previous_disk_count: u32| {
        let previous_disks: Vec<DiskId> = (100..100 + previous_disk_count).map(DiskId).collect();
        groups
            .iter_mut()
            .flat_map(|group| &mut group.slots)
            .for_each(|slot| slot.sources.clone_from(&previous_disks));
    };
    set_previous_disk_count(&mut groups, 4);
    assert_eq!(moves_between(&groups, &rebalance(&groups, &map)), []);
    set_previous_disk_count(&mut groups, 3);
    assert!(!moves_between(&groups, &rebalance(&groups, &map)).is_empty());
    set_previous_disk_count(&mut groups, 4);
    map.nodes
        .get_mut(&NodeId(3))
        .expect("the node should be in the map")
        .state = NodeState::Out;
    assert_eq!(
        moves_between(&groups, &rebalance(&groups, &map)).len(),
        slots_per_disk(&map, &groups)[&DiskId(3)],
        "slots on a removed node must move regardless of their number of previous disks"
    );
}

#[test]
fn no_disks_yield_no_plan() {
    let mut map = build_cluster(&[1; 14], 1);
    let groups = plan(&map, 64);
    map.nodes
        .values_mut()
        .for_each(|node| node.state = NodeState::Out);
    assert_eq!(plan(&map, 64), []);
    assert_eq!(rebalance(&groups, &map), groups);
}

#[test]
fn default_group_count_is_a_bounded_power_of_two() {
    for (disk_count, expected_group_count) in [
        (0, 64),
        (1, 64),
        (14, 128),
        (100, 1024),
        (1000, 8192),
        (usize::MAX, 8192),
    ] {
        assert_eq!(
            default_group_count(disk_count),
            expected_group_count,
            "{disk_count} disks"
        );
    }
    let recommended_counts = |feature_level| {
        [14, 1000, 1200, 2400, usize::MAX]
            .map(|disk_count| recommended_group_count(disk_count, feature_level))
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

/// Hashes the current and previous disks of all slots.
fn placement_digest(groups: &[PlacementGroup]) -> u64 {
    let slots = groups.iter().flat_map(|group| &group.slots);
    let disk_ids = slots.flat_map(|slot| std::iter::once(&slot.disk).chain(&slot.sources));
    disk_ids.fold(0xcbf2_9ce4_8422_2325, |hash: u64, id| {
        (hash ^ u64::from(id.0)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Metadata replicas that run different releases must get identical results from `plan`,
/// `reassign_lost_slots` and `rebalance`. The expected digests were computed with the first
/// release.
#[test]
fn plan_matches_first_release() {
    let clusters = [
        (
            build_cluster(&[1; 3], 1),
            64,
            [
                0xfce7_a1ed_3bd3_5bac,
                0x3548_f8c9_2615_41f2,
                0xb08b_1b9e_52eb_c52d,
            ],
        ),
        (
            build_cluster(&[12; 14], 1),
            256,
            [
                0x9112_a91c_35c1_1a92,
                0x5df8_5e54_d290_d4c4,
                0x505e_9454_4d73_23b0,
            ],
        ),
        (
            build_cluster(&[4; 60], 7),
            512,
            [
                0x7e39_157d_15f0_5350,
                0xfad2_c1aa_4dda_0499,
                0x60a3_fcec_166d_c00a,
            ],
        ),
        (
            build_cluster(&[1; 100], 20),
            512,
            [
                0xcf42_2695_ec1f_5508,
                0x6a6f_fcd7_addf_528c,
                0xcb33_fc25_683e_d3f1,
            ],
        ),
    ];
    for (mut map, group_count, expected_digests) in clusters {
        if map.nodes.len() == 100 {
            map.disks
                .iter_mut()
                .for_each(|(disk_id, disk)| disk.weight += 17 * disk_id.0);
        }
        map.groups = plan(&map, group_count);
        let plan_digest = placement_digest(&map.groups);
        map.disks
            .get_mut(&DiskId(1))
            .expect("the disk should be in the map")
            .state = DiskState::Poisoned;
        map.groups = reassign_lost_slots(&map.groups, &map);
        let reassignment_digest = placement_digest(&map.groups);
        map.disks
            .get_mut(&DiskId(1))
            .expect("the disk should be in the map")
            .state = DiskState::Up;
        let digests = [
            plan_digest,
            reassignment_digest,
            placement_digest(&rebalance(&map.groups, &map)),
        ];
        assert_eq!(digests, expected_digests, "{} nodes", map.nodes.len());
    }
}

#[test]
fn recommended_group_count_gives_each_disk_at_least_100_slots() {
    for disk_count in (14..18_000).step_by(7) {
        let slot_count_per_disk =
            recommended_group_count(disk_count, Level::NEWEST) * SHARDS_PER_STRIPE / disk_count;
        assert!(
            slot_count_per_disk >= 100,
            "{slot_count_per_disk} slots on each of {disk_count} disks"
        );
    }
}

#[test]
fn healthy_groups_are_chosen_uniformly() {
    let mut map = build_cluster(&[1; 40], 1);
    map.groups = plan(&map, 64);
    map.nodes
        .get_mut(&NodeId(7))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    let mut pick_counts_by_group = BTreeMap::new();
    for seed in 0..6400 {
        let group_id = map
            .choose_placement_group(seed)
            .expect("the map should have placement groups");
        assert!(
            map.groups[group_id.0 as usize]
                .slots
                .iter()
                .all(|slot| slot.disk != DiskId(7))
        );
        *pick_counts_by_group.entry(group_id).or_insert(0) += 1;
    }
    assert_eq!(
        pick_counts_by_group.len(),
        map.healthy_group_count(),
        "every healthy group must be chosen"
    );
    let expected_count_per_group = 6400 / pick_counts_by_group.len();
    assert!(
        pick_counts_by_group
            .values()
            .all(|&count| count > expected_count_per_group / 2
                && count < expected_count_per_group * 2),
        "{pick_counts_by_group:?}"
    );
}

#[test]
fn degraded_group_is_chosen_if_none_is_healthy() {
    let mut map = build_cluster(&[1; 14], 1);
    assert_eq!(map.choose_placement_group(1), None);
    map.groups = plan(&map, 64);
    map.nodes
        .get_mut(&NodeId(0))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    assert!(map.choose_placement_group(1).is_some());
}

fn shard_indexes(numbers: &[usize]) -> Vec<ShardIndex> {
    numbers
        .iter()
        .map(|&number| ShardIndex::new(number).expect("the shard index should be below 14"))
        .collect()
}

/// Chooses substitute disks for the `absent_shards` of a placement group. The disks that the group
/// assigns to those shards are chosen only as a last resort. A disk in `avoided_disks` is never
/// chosen, and counts as one more shard on its node.
fn substitutes_for_group(
    map: &ClusterMap,
    group_id: PlacementGroupId,
    absent_shards: &[ShardIndex],
    avoided_disks: &[DiskId],
    seed: u64,
) -> Option<Vec<(ShardIndex, DiskId)>> {
    let placement_group = map.placement_group(group_id)?;
    let staying_disks = ShardIndex::all()
        .filter(|index| !absent_shards.contains(index))
        .map(|index| placement_group.slot(index).disk);
    let other_disks: Vec<DiskId> = staying_disks.chain(avoided_disks.iter().copied()).collect();
    let assigned_disks: Vec<DiskId> = absent_shards
        .iter()
        .map(|index| placement_group.slot(*index).disk)
        .collect();
    let choose_excluding = |excluded_lists: &[&[DiskId]]| {
        let free_fraction = |disk| {
            u64::from(
                !excluded_lists
                    .iter()
                    .any(|excluded_disks| excluded_disks.contains(&disk)),
            )
        };
        map.choose_substitutes(&other_disks, absent_shards, free_fraction, seed)
    };
    choose_excluding(&[avoided_disks, &assigned_disks])
        .or_else(|| choose_excluding(&[avoided_disks]))
}

#[test]
fn single_disk_is_its_own_substitute_unless_avoided() {
    let mut map = build_cluster(&[1], 1);
    map.groups = plan(&map, 1);
    let shard_2 = shard_indexes(&[2]);
    assert_eq!(
        substitutes_for_group(&map, PlacementGroupId(0), &shard_2, &[], 5),
        Some(vec![(shard_2[0], DiskId(0))])
    );
    assert_eq!(
        substitutes_for_group(&map, PlacementGroupId(0), &shard_2, &[DiskId(0)], 5),
        None
    );
    assert_eq!(
        substitutes_for_group(&map, PlacementGroupId(1), &shard_2, &[], 5),
        None,
        "an unknown placement group must have no substitutes"
    );
    map.nodes
        .get_mut(&NodeId(0))
        .expect("the node should be in the map")
        .state = NodeState::Down;
    assert_eq!(
        substitutes_for_group(&map, PlacementGroupId(0), &shard_2, &[], 5),
        None
    );
}

#[test]
fn substitutes_spread_evenly_with_four_of_fourteen_nodes_down() {
    let mut map = build_cluster(&[1; 14], 1);
    map.groups = plan(&map, 128);
    for down_node_id in [1, 5, 8, 13] {
        map.nodes
            .get_mut(&NodeId(down_node_id))
            .expect("the node should be in the map")
            .state = NodeState::Down;
    }
    for group_index in 0..128 {
        let placement_group = map.groups[group_index as usize].clone();
        let absent_shards: Vec<ShardIndex> = ShardIndex::all()
            .filter(|&index| !map.is_usable(placement_group.slot(index).disk))
            .collect();
        let substitutes = substitutes_for_group(
            &map,
            PlacementGroupId(group_index),
            &absent_shards,
            &[],
            u64::from(group_index),
        )
        .expect("ten nodes should still be usable");
        let staying_disks = ShardIndex::all()
            .filter(|index| !absent_shards.contains(index))
            .map(|index| placement_group.slot(index).disk);
        let stripe_disks: Vec<DiskId> = staying_disks
            .chain(substitutes.iter().map(|&(_, disk)| disk))
            .collect();
        assert_eq!(
            shards_per_domain(stripe_disks, |disk| map.node_of(disk)),
            even_distribution(SHARDS_PER_STRIPE, 10)
        );
    }
}

#[test]
fn substitute_avoids_node_of_failed_disk() {
    let mut map = build_cluster(&[1; 14], 1);
    map.groups = plan(&map, 1);
    add_node(&mut map, 14, "rack0", 2);
    add_node(&mut map, 15, "rack0", 1);
    for seed in 0..100 {
        let substitutes = substitutes_for_group(
            &map,
            PlacementGroupId(0),
            &shard_indexes(&[4]),
            &[DiskId(14)],
            seed,
        )
        .expect("two spare disks should be available");
        assert_eq!(
            substitutes[0].1,
            DiskId(16),
            "the substitute must not be on the failed disk's node"
        );
    }
}

#[test]
fn new_stripes_use_new_nodes_before_slots_move() {
    for (initial_node_count, final_node_count) in [(1, 14), (3, 20), (3, 7), (5, 12), (13, 14)] {
        let mut map = build_cluster(&vec![2; initial_node_count], 1);
        map.groups = plan(&map, 16);
        let home_disks = |map: &ClusterMap, group_index: usize| {
            map.groups[group_index]
                .slots
                .each_ref()
                .map(|slot| slot.disk)
        };
        assert!(
            (0..16).all(|group_index| map
                .overcrowded_shards(&home_disks(&map, group_index), Shape::FULL, |_| true)
                .is_empty()),
            "the planned groups are already evenly spread"
        );
        (initial_node_count..final_node_count)
            .for_each(|node_id| add_node(&mut map, node_id as u32, "new", 1));
        for group_index in 0..16 {
            let mut stripe_disks = home_disks(&map, group_index);
            let overcrowded_shards = map.overcrowded_shards(&stripe_disks, Shape::FULL, |_| true);
            let staying_shards =
                ShardIndex::all().filter(|index| !overcrowded_shards.contains(index));
            let staying_disks: Vec<DiskId> = staying_shards
                .map(|index| stripe_disks[index.get()])
                .collect();
            let substitutes = map
                .choose_substitutes(&staying_disks, &overcrowded_shards, |_| 1, 7)
                .expect("the new nodes should provide substitute disks");
            substitutes
                .into_iter()
                .for_each(|(index, disk)| stripe_disks[index.get()] = disk);
            assert_eq!(
                shards_per_domain(stripe_disks, |disk| map.node_of(disk)),
                even_distribution(SHARDS_PER_STRIPE, final_node_count)
            );
        }
    }
}

#[test]
fn substitutes_are_chosen_in_proportion_to_disk_weights() {
    let mut map = build_cluster(&[1; 16], 1);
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
        substitutes_for_group(&map, PlacementGroupId(0), &shard_indexes(&[4]), &[], seed)
            .expect("two spare disks should be available")[0]
            .1
    };
    let heavy_disk_pick_count = (0..1000)
        .filter(|&seed| first_substitute(seed) == spare_disks[0])
        .count();
    assert!(
        (700..800).contains(&heavy_disk_pick_count),
        "the heavier disk was chosen {heavy_disk_pick_count} times out of 1000; expected about 750"
    );
}

prop_compose! {
    fn any_cluster()(
        disk_counts in prop::collection::vec(1u32..6, 1..31),
        rack_count in 1u32..8,
        weights in prop::collection::vec(1u32..9, 180),
        down_nodes in prop::collection::btree_set(0u32..30, 0..6),
    ) -> ClusterMap {
        let mut map = build_cluster(&disk_counts, rack_count);
        for (disk, weight) in map.disks.values_mut().zip(weights) {
            disk.weight = weight;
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
        for group in &map.groups {
            prop_assert_eq!(shards_per_domain(group_disks(group), |disk| map.node_of(disk)), even_distribution(SHARDS_PER_STRIPE, map.nodes.len()));
        }
    }

    #[test]
    fn removing_any_node_causes_near_minimal_movement(map in any_cluster(), node_index: prop::sample::Index) {
        // Use equal weights. With mixed weights, the other disks' shares change too, and more slots
        // have to move.
        let mut map = map;
        map.disks.values_mut().for_each(|disk| disk.weight = 1);
        let old_groups = plan(&map, 128);
        let node_index = node_index.index(map.nodes.len());
        let (_, node) = map.nodes.iter_mut().nth(node_index).expect("the node index should be in range");
        node.state = NodeState::Out;
        let is_removed = |disk: DiskId| map.nodes[&map.disks[&disk].node].state == NodeState::Out;
        let min_moves = old_groups.iter().flat_map(group_disks).filter(|&disk| is_removed(disk)).count();
        let move_count = moves_between(&old_groups, &rebalance(&old_groups, &map)).len();
        prop_assert!(map.nodes.len() == 1 || move_count >= min_moves);
        prop_assert!(move_count * 10 <= min_moves * 13 + 50, "{} moves, but the minimum is {}", move_count, min_moves);
    }

    #[test]
    fn adding_any_node_causes_near_minimal_movement(map in any_cluster(), disk_count in 1u32..6, rack in 0u32..8) {
        let old_groups = plan(&map, 128);
        let mut map = map;
        add_node(&mut map, 99, &format!("rack{rack}"), disk_count);
        for disk in map.disks.values_mut().filter(|disk| disk.node == NodeId(99)) {
            disk.weight = 4;
        }
        let new_groups = rebalance(&old_groups, &map);
        let new_node_slot_count = new_groups.iter().flat_map(group_disks).filter(|&disk| map.node_of(disk) == Some(NodeId(99))).count();
        let move_count = moves_between(&old_groups, &new_groups).len();
        prop_assert!(move_count * 10 <= new_node_slot_count * 13 + 50, "{} moves, but the new node received only {} slots", move_count, new_node_slot_count);
    }

    #[test]
    fn plan_is_deterministic(map in any_cluster()) {
        prop_assert_eq!(&plan(&map, 16), &map.groups);
    }

    #[test]
    fn substitutes_are_maximally_spread(map in any_cluster(), group in 0u32..16, seed: u64) {
        let placement_group = &map.groups[group as usize];
        let absent_shards: Vec<ShardIndex> = ShardIndex::all().filter(|&index| !map.is_usable(placement_group.slot(index).disk)).collect();
        let usable_disks: Vec<DiskId> = map.disks.keys().copied().filter(|&disk| map.is_usable(disk)).collect();
        match substitutes_for_group(&map, PlacementGroupId(group), &absent_shards, &[], seed) {
            None => prop_assert!(usable_disks.is_empty() && !absent_shards.is_empty()),
            Some(substitutes) => {
                prop_assert_eq!(substitutes.iter().map(|&(index, _)| index).collect::<Vec<_>>(), absent_shards.clone());
                let mut stripe_disks = group_disks(placement_group);
                for &(index, disk) in &substitutes {
                    prop_assert!(map.is_usable(disk));
                    stripe_disks[index.get()] = disk;
                }
                // Check that no substitute had a better choice. A better choice is a node with at
                // least two fewer shards, or a disk with at least two fewer shards on the same
                // node.
                let shards_on_node = |node| stripe_disks.iter().filter(|&&disk| map.node_of(disk) == node).count();
                let shards_on_disk = |id| stripe_disks.iter().filter(|&&disk| disk == id).count();
                for &(_, chosen_disk) in &substitutes {
                    for &other_disk in &usable_disks {
                        let chosen_node_shards = shards_on_node(map.node_of(chosen_disk));
                        let other_node_shards = shards_on_node(map.node_of(other_disk));
                        prop_assert!(chosen_node_shards <= other_node_shards + 1, "{} shards on the node of substitute {}, but {} on the node of disk {}", chosen_node_shards, chosen_disk, other_node_shards, other_disk);
                        if map.node_of(chosen_disk) == map.node_of(other_disk) {
                            prop_assert!(shards_on_disk(chosen_disk) <= shards_on_disk(other_disk) + 1);
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn stripe_has_best_tolerance_that_nodes_with_space_allow(map in any_cluster(), group in 0u32..16, is_disk_full in prop::collection::vec(any::<bool>(), 180), seed: u64) {
        let has_space = |disk: DiskId| map.accepts_substitute_shards(disk) && !is_disk_full[disk.0 as usize];
        let mut stripe_disks = map.groups[group as usize].slots.each_ref().map(|slot| slot.disk);
        let absent_shards: Vec<ShardIndex> = ShardIndex::all().filter(|index| !has_space(stripe_disks[index.get()])).collect();
        let staying_disks: Vec<DiskId> = stripe_disks.iter().copied().filter(|disk| has_space(*disk)).collect();
        let nodes_with_space: BTreeSet<_> = map.disks.keys().filter(|disk| has_space(**disk)).map(|disk| map.node_of(*disk)).collect();
        match map.choose_substitutes(&staying_disks, &absent_shards, |disk| u64::from(has_space(disk)), seed) {
            None => prop_assert!(nodes_with_space.is_empty()),
            Some(substitutes) => {
                substitutes.into_iter().for_each(|(index, disk)| stripe_disks[index.get()] = disk);
                prop_assert!(stripe_disks.iter().all(|disk| has_space(*disk)));
                let tolerance = node_tolerance(stripe_disks.into_iter().filter_map(|disk| map.node_of(disk)), Shape::FULL);
                prop_assert_eq!(tolerance, Some(tolerance_with_even_spread(nodes_with_space.len(), Shape::FULL)));
            }
        }
    }

    #[test]
    fn avoided_disks_are_never_chosen(map in any_cluster(), group in 0u32..16, seed: u64, avoided_disks in prop::collection::vec(0u32..90, 0..9)) {
        let avoided_disks: Vec<DiskId> = avoided_disks.into_iter().map(DiskId).collect();
        if let Some(substitutes) = substitutes_for_group(&map, PlacementGroupId(group), &shard_indexes(&[0, 3, 13]), &avoided_disks, seed) {
            prop_assert!(substitutes.iter().all(|(_, disk)| map.is_usable(*disk) && !avoided_disks.contains(disk)));
        } else {
            prop_assert!(map.disks.keys().all(|disk| !map.is_usable(*disk) || avoided_disks.contains(disk)));
        }
    }
}

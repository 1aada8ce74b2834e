//! Placement on hosts that run several nodes.

use std::collections::BTreeMap;
use tenfour_placement::fixtures::{insert_node, sample_stripe};
use tenfour_placement::{
    ClusterMap, MapDelta, NodeState, moves_between, next_moves, plan, reassign_lost_slots,
    rebalance,
};
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{DiskId, NodeId, PlacementOverride, Shape, ShardIndex, Wire};

/// Returns a planned cluster. Each node has one disk, with the node's id.
fn cluster(nodes_per_host: &[u32], are_failure_domains: bool) -> ClusterMap {
    let mut map = ClusterMap {
        target_node_tolerance: 1,
        ..ClusterMap::default()
    };
    for (host_index, node_count) in (0..).zip(nodes_per_host) {
        let first_id = 100 * host_index;
        for id in first_id..first_id + node_count {
            insert_node(&mut map, id, &format!("r{}", host_index % 2), [id], 1);
            if id != first_id {
                map.hosts.first_nodes.insert(NodeId(id), NodeId(first_id));
            }
        }
    }
    map.hosts.are_failure_domains = are_failure_domains;
    map.groups = plan(&map, 32);
    map
}

fn max_shards_per_host(map: &ClusterMap, disks: impl Iterator<Item = DiskId>) -> usize {
    let mut counts = BTreeMap::new();
    disks.for_each(|disk| *counts.entry(map.host_of_disk(disk)).or_default() += 1);
    counts.into_values().max().expect("a shard")
}

#[test]
fn hosts_determine_shape_and_tolerance() {
    for (nodes_per_host, data_shard_count, host_losses, node_losses) in [
        (&[2, 2, 2][..], 8, 1, 2),
        (&[3, 1, 1], 8, 1, 1),
        (&[5, 5, 4], 8, 1, 4),
        (&[8, 4, 4, 4], 10, 1, 4),
        (&[4; 7], 10, 2, 4),
        (&[2; 14], 10, 4, 4),
    ] {
        let map = cluster(nodes_per_host, true);
        let shape = map.shape();
        assert_eq!(
            (
                shape.data_shard_count(),
                map.current_host_tolerance(shape),
                map.current_tolerance(shape).unwrap().node_losses
            ),
            (data_shard_count, Some(host_losses), node_losses),
            "{nodes_per_host:?}"
        );
        assert!(map.has_intended_tolerance() && map.has_spread_rule());
        assert_eq!(
            moves_between(&map.groups, &rebalance(&map.groups, &map)),
            []
        );
    }
}

#[test]
fn hosts_that_are_not_failure_domains_change_only_the_reported_tolerance() {
    for nodes_per_host in [&[14][..], &[7, 7], &[2, 2, 2]] {
        let map = cluster(nodes_per_host, false);
        let map_without_hosts = ClusterMap {
            hosts: ClusterMap::default().hosts,
            ..map.clone()
        };
        assert_eq!(plan(&map_without_hosts, 32), map.groups);
        assert_eq!(map.shape(), Shape::FULL);
        assert_eq!(map.current_host_tolerance(Shape::FULL), Some(0));
        assert_eq!(map.has_enough_hosts(), nodes_per_host.len() == 3);
    }
}

#[test]
fn existing_cluster_is_spread_over_hosts_step_by_step() {
    let mut map = cluster(&[6, 4, 4, 4], false);
    assert_eq!(map.current_host_tolerance(Shape::FULL), Some(0));
    map.hosts.are_failure_domains = true;
    assert_eq!(reassign_lost_slots(&map.groups, &map), map.groups);
    let mut step_count = 0;
    while let moves @ [_, ..] = &next_moves(&map, 8).next[..] {
        for slot_move in moves {
            let group = &mut map.groups[slot_move.group_id.0 as usize];
            group.slots[slot_move.index.get()].disk = slot_move.to_disk;
        }
        step_count += 1;
        assert!(step_count < 100);
    }
    assert!(step_count > 1);
    assert_eq!(map.current_host_tolerance(Shape::FULL), Some(1));
}

#[test]
fn slots_and_substitutes_of_a_lost_node_stay_on_its_host() {
    let mut map = cluster(&[2, 2, 2], true);
    let shape = map.shape();
    map.nodes.get_mut(&NodeId(0)).unwrap().state = NodeState::Out;
    let disks = shape.shards().map(|index| map.groups[0].slot(index).disk);
    let other_disks: Vec<DiskId> = disks.filter(|disk| *disk != DiskId(0)).collect();
    let lost_shards: Vec<ShardIndex> = ShardIndex::all().take(12 - other_disks.len()).collect();
    for seed in 0..8 {
        let substitutes = map.choose_substitutes(&other_disks, &lost_shards, |_| 1, seed);
        let substitute_disks: Vec<_> = substitutes
            .unwrap()
            .iter()
            .map(|(_, disk)| disk.0)
            .collect();
        assert_eq!(substitute_disks, [1, 1]);
    }
    map.groups = reassign_lost_slots(&map.groups, &map);
    for group in &map.groups {
        let disks = shape.shards().map(|index| group.slot(index).disk);
        assert_eq!(max_shards_per_host(&map, disks), 4);
    }
}

#[test]
fn misplaced_shard_on_a_crowded_host_lowers_only_the_host_tolerance() {
    let map = cluster(&[5; 4], true);
    let mut row = sample_stripe(1);
    let home_disks = map.groups[0].slots.each_ref().map(|slot| slot.disk);
    let shard_count_on_host_of = |disk: &DiskId| {
        let is_on_host = |other: &&DiskId| map.host_of_disk(**other) == map.host_of_disk(*disk);
        home_disks.iter().filter(is_on_host).count()
    };
    let unused_disk = map
        .disks
        .keys()
        .find(|disk| !home_disks.contains(disk) && shard_count_on_host_of(disk) == 4);
    let index =
        ShardIndex::all().find(|index| shard_count_on_host_of(&home_disks[index.get()]) == 3);
    assert_eq!(map.stripe_host_tolerance(&row), Some(1));
    row.overrides = vec![PlacementOverride {
        index: index.unwrap(),
        disk: *unused_disk.unwrap(),
    }];
    assert_eq!(map.stripe_host_tolerance(&row), Some(0));
    assert_eq!(map.stripe_tolerance(&row).unwrap().node_losses, 4);
    let is_not_home = |disk| disk != home_disks[index.unwrap().get()];
    let moves = map.plan_misplaced_shard_moves(&row, is_not_home);
    row.overrides[0].disk = moves[0].1;
    assert_eq!(map.stripe_host_tolerance(&row), Some(1));
}

#[test]
fn data_must_fit_if_spreading_over_hosts_costs_capacity() {
    let fits = |nodes_per_host: &[u32], used_percent: u64| {
        let map = cluster(nodes_per_host, false);
        let status = |disk: &DiskId| DiskStatus {
            disk: *disk,
            healthy: true,
            shards: 0,
            used_bytes: used_percent << 30,
            capacity_bytes: 100 << 30,
            flushes: 0,
        };
        map.fits_when_spread_over_hosts(&map.disks.keys().map(status).collect::<Vec<_>>())
    };
    assert!(fits(&[4; 4], 97));
    assert!(fits(&[2; 3], 70) && !fits(&[2; 3], 90));
    assert!(fits(&[12, 1, 1], 10) && !fits(&[12, 1, 1], 30));
}

#[test]
fn shared_hosts_are_encoded_but_not_part_of_a_delta() {
    let map = cluster(&[2, 2, 2], true);
    assert_eq!(ClusterMap::from_bytes(&map.to_bytes()).as_ref(), Ok(&map));
    let mut changed_map = map.clone();
    changed_map.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Down;
    assert!(MapDelta::can_express(&map, &changed_map));
    let delta = MapDelta::between(&map, &changed_map);
    assert_eq!(delta.apply(&map).as_ref(), Ok(&changed_map));
    changed_map.hosts.first_nodes.remove(&NodeId(1));
    assert!(!MapDelta::can_express(&map, &changed_map));
    assert!(MapDelta::between(&map, &changed_map).apply(&map).is_err());
}

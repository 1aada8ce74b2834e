//! Runs the planner against a model of disks that fill up: repair must finish whenever the data
//! fits, and the planner must come to rest whether it fits or not.

use proptest::prelude::*;
use std::collections::BTreeMap;
use tenfour_placement::fixtures::insert_node;
use tenfour_placement::{
    ClusterMap, Disk, DiskState, DiskUsage, MovePlanner, NodeState, default_group_count,
    node_tolerance, plan, reassign_lost_slots,
};
use tenfour_types::{DiskId, NodeId, ShardIndex};

const MEAN_SLOT_BYTES: u64 = 10_000;
const STEPS_MAX: usize = 300;

struct Model {
    map: ClusterMap,
    /// The size of each slot that holds data, by placement group.
    slot_bytes: Vec<u64>,
    /// How much of each slot is on each disk.
    copies: BTreeMap<(usize, ShardIndex), BTreeMap<DiskId, u64>>,
    /// Until it is full, a disk reports 1 % more than this.
    capacities: BTreeMap<DiskId, u64>,
    planner: MovePlanner,
    max_concurrent_moves: usize,
}

impl Model {
    /// Each disk is `fill_permille` full. The placement groups' sizes vary by up to 25 %.
    fn new(nodes: u32, disks_per_node: u32, fill_permille: u64, seed: u64) -> Self {
        let mut map = ClusterMap {
            target_node_tolerance: 1,
            ..ClusterMap::default()
        };
        for id in 0..nodes {
            let disk_ids = id * disks_per_node..(id + 1) * disks_per_node;
            insert_node(&mut map, id, "r", disk_ids, 100);
        }
        map.groups = plan(&map, default_group_count(map.disks.len()));
        let size_of_group = |group: u64| {
            let random = (seed ^ group).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            MEAN_SLOT_BYTES * 3 / 4 + random % (MEAN_SLOT_BYTES / 2)
        };
        let slot_bytes: Vec<u64> = (0..map.groups.len() as u64).map(size_of_group).collect();
        let mut copies = BTreeMap::new();
        for (group_index, group) in map.groups.iter().enumerate() {
            for index in map.shape().shards() {
                let copy = (group.slot(index).disk, slot_bytes[group_index]);
                copies.insert((group_index, index), BTreeMap::from([copy]));
            }
        }
        let mut model = Self {
            max_concurrent_moves: map.default_max_concurrent_moves(),
            map,
            slot_bytes,
            copies,
            capacities: BTreeMap::new(),
            planner: MovePlanner::default(),
        };
        let used_bytes = model.used_bytes().into_iter();
        model.capacities = used_bytes
            .map(|(id, bytes)| (id, bytes * 1000 / fill_permille))
            .collect();
        model
    }

    fn used_bytes(&self) -> BTreeMap<DiskId, u64> {
        let mut used_bytes: BTreeMap<_, _> = self.map.disks.keys().map(|id| (*id, 0)).collect();
        for (id, bytes) in self.copies.values().flatten() {
            *used_bytes.entry(*id).or_default() += bytes;
        }
        used_bytes
    }

    fn lose_disk(&mut self, id: DiskId) {
        self.map.disks.get_mut(&id).expect("a known disk").state = DiskState::Poisoned;
        for copies in self.copies.values_mut() {
            copies.remove(&id);
        }
        self.map.groups = reassign_lost_slots(&self.map.groups, &self.map);
    }

    fn add_disk(&mut self, node_id: u32, capacity_bytes: u64) {
        let id = DiskId(1000 + self.map.disks.len() as u32);
        if !self.map.nodes.contains_key(&NodeId(node_id)) {
            insert_node(&mut self.map, node_id, "r", [], 100);
        }
        let disk = Disk {
            node: NodeId(node_id),
            weight: 100,
            state: DiskState::Up,
        };
        self.map.disks.insert(id, disk);
        self.capacities.insert(id, capacity_bytes);
    }

    /// Copies what fits. Like repair, a disk fills all its incoming slots evenly, so none becomes
    /// whole unless all do. Returns the disks' reports, and whether a slot became whole.
    fn repair(&mut self) -> (BTreeMap<DiskId, DiskUsage>, bool) {
        let used_bytes = self.used_bytes();
        let mut missing_bytes: BTreeMap<DiskId, u64> = BTreeMap::new();
        for ((group, index), copies) in &self.copies {
            let id = self.map.groups[*group].slot(*index).disk;
            *missing_bytes.entry(id).or_default() +=
                self.slot_bytes[*group] - copies.get(&id).unwrap_or(&0);
        }
        let free_bytes = |id| self.capacities[&id].saturating_sub(used_bytes[&id]);
        let is_blocked = |id| {
            missing_bytes
                .get(&id)
                .is_some_and(|bytes| *bytes > free_bytes(id))
        };
        let mut has_progress = false;
        for (group_index, group) in self.map.groups.iter_mut().enumerate() {
            for (index, slot) in ShardIndex::all().zip(&mut group.slots) {
                if let Some(copies) = self.copies.get_mut(&(group_index, index)) {
                    let copied_bytes = copies.entry(slot.disk).or_default();
                    let missing = self.slot_bytes[group_index] - *copied_bytes;
                    if missing > 0 && is_blocked(slot.disk) {
                        *copied_bytes +=
                            missing * free_bytes(slot.disk) / missing_bytes[&slot.disk];
                        continue;
                    }
                    *copies = [(slot.disk, self.slot_bytes[group_index])].into();
                }
                has_progress |= !slot.sources.is_empty();
                slot.sources.clear();
            }
        }
        let report = |(id, now_used_bytes): (DiskId, u64)| {
            let is_blocked = is_blocked(id) && now_used_bytes >= used_bytes[&id];
            let capacity_bytes = if is_blocked {
                now_used_bytes
            } else {
                self.capacities[&id] * 101 / 100
            };
            let usage = DiskUsage {
                used_bytes: now_used_bytes,
                capacity_bytes,
                is_blocked,
            };
            (id, usage)
        };
        let disks = self.used_bytes().into_iter();
        let usable_disks = disks.filter(|(id, _)| self.map.is_usable(*id));
        (usable_disks.map(report).collect(), has_progress)
    }

    /// Alternates repair and planning until neither does anything.
    fn settle(&mut self) {
        for _ in 0..STEPS_MAX {
            let (usage, has_progress) = self.repair();
            let moves = self
                .planner
                .plan(&self.map, &usage, self.max_concurrent_moves);
            if moves.is_empty() && !has_progress {
                return;
            }
            for planned in moves {
                let group_index = planned.group_id.0 as usize;
                let slot = self.map.groups[group_index].slot(planned.index);
                assert_eq!(slot.disk, planned.from);
                assert!(self.map.accepts_substitute_shards(planned.to_disk));
                assert!(slot.sources.is_empty() || usage[&slot.disk].is_blocked);
                let moved_slot = slot.moved_to(planned.to_disk, &self.map);
                self.map.groups[group_index].slots[planned.index.get()] = moved_slot;
            }
            assert!(
                self.node_tolerance() >= Some(1),
                "the spread rule is broken"
            );
        }
        panic!("slots are still being moved after {STEPS_MAX} steps");
    }

    fn node_tolerance(&self) -> Option<usize> {
        let shape = self.map.shape();
        let tolerances = self.map.groups.iter().map(|group| {
            let disks = shape.shards().map(|index| group.slot(index).disk);
            node_tolerance(disks.filter_map(|id| self.map.node_of(id)), shape)
        });
        tolerances.min().flatten()
    }
}

/// Nodes, and disks per node.
fn topology(choices: &[(u32, u32)]) -> impl Strategy<Value = (u32, u32)> + use<> {
    prop::sample::select(choices.to_vec())
}

/// Mostly near the upper limit.
fn fill_permille() -> impl Strategy<Value = u64> {
    prop_oneof![600..=970_u64, 940..=970_u64, Just(970)]
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        max_shrink_iters: 0,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(16)
    })]

    #[test]
    fn replacement_disk_restores_the_tolerance(
        (nodes, disks) in topology(&[(3, 2), (3, 4), (4, 2), (5, 1), (7, 2), (14, 1), (14, 2), (16, 1)]),
        fill in fill_permille(),
        max_concurrent_moves in prop::sample::select(vec![32, 256]),
        seed: u64,
    ) {
        let mut model = Model::new(nodes, disks, fill, seed);
        model.max_concurrent_moves = max_concurrent_moves;
        let tolerance = model.node_tolerance();
        model.lose_disk(DiskId(0));
        model.settle();
        model.add_disk(0, model.capacities[&DiskId(0)]);
        model.settle();
        prop_assert_eq!((model.map.moving_slot_count(), model.node_tolerance()), (0, tolerance));
    }

    #[test]
    fn lost_disk_is_rebuilt_on_the_others_if_it_fits(
        (nodes, disks) in topology(&[(5, 2), (8, 2), (14, 2), (18, 1), (24, 1)]),
        fill in fill_permille(),
        seed: u64,
    ) {
        let disk_count = u64::from(nodes * disks);
        let mut model = Model::new(nodes, disks, fill * (disk_count - 1) / disk_count, seed);
        model.lose_disk(DiskId(0));
        model.settle();
        prop_assert_eq!(model.map.moving_slot_count(), 0);
    }

    #[test]
    fn drain_finishes_on_unevenly_filled_disks(
        nodes in 18..24_u32,
        fill in fill_permille(),
        seed: u64,
    ) {
        let node_count = u64::from(nodes);
        let mut model = Model::new(nodes, 1, fill * (node_count - 1) / node_count, seed);
        // Two disks are already full, and two others have their space.
        let used_bytes = model.used_bytes();
        for (full_id, other_id) in [(DiskId(1), DiskId(2)), (DiskId(3), DiskId(4))] {
            let free_bytes = model.capacities[&full_id] - used_bytes[&full_id];
            model.capacities.insert(full_id, used_bytes[&full_id]);
            *model.capacities.get_mut(&other_id).unwrap() += free_bytes;
        }
        model.map.disks.get_mut(&DiskId(0)).unwrap().state = DiskState::Draining;
        model.settle();
        prop_assert_eq!(model.map.count_slots_referencing(&[DiskId(0)]), 0);
        prop_assert_eq!((model.map.moving_slot_count(), model.node_tolerance()), (0, Some(4)));
    }

    #[test]
    fn new_disk_that_is_smaller_than_its_weight_takes_what_fits(
        (nodes, disks) in topology(&[(3, 2), (6, 1), (14, 1), (16, 1)]),
        is_new_node: bool,
        fill in fill_permille(),
        size_percent in 5..100_u64,
        seed: u64,
    ) {
        // A fourth node would change the shape, and so which slots hold data.
        let node_id = if is_new_node && nodes > 3 { nodes } else { 0 };
        let mut model = Model::new(nodes, disks, fill, seed);
        let tolerance = model.node_tolerance();
        model.add_disk(node_id, model.capacities[&DiskId(0)] * size_percent / 200);
        model.settle();
        prop_assert_eq!(model.map.moving_slot_count(), 0);
        prop_assert!(model.node_tolerance() >= tolerance);
        prop_assert!(model.used_bytes().last_key_value().is_some_and(|(_, bytes)| *bytes > 0));
    }
}

#[test]
fn nothing_is_redirected_to_a_node_that_is_down() {
    let mut model = Model::new(3, 2, 670, 1);
    model.lose_disk(DiskId(0));
    model.settle();
    let stuck_slot_count = model.map.moving_slot_count();
    assert!(stuck_slot_count > 0, "the data does not fit yet");
    model.add_disk(0, model.capacities[&DiskId(0)]);
    let (usage, _) = model.repair();
    model.map.nodes.get_mut(&NodeId(0)).unwrap().state = NodeState::Down;
    assert_eq!(model.planner.plan(&model.map, &usage, 256), []);
}

#[test]
fn stuck_slots_are_redirected_while_rebalancing_is_paused() {
    let mut model = Model::new(3, 2, 670, 1);
    model.max_concurrent_moves = 0;
    model.lose_disk(DiskId(0));
    model.settle();
    model.add_disk(0, model.capacities[&DiskId(0)]);
    model.settle();
    assert_eq!(model.map.moving_slot_count(), 0);
}

#[test]
fn full_disk_gives_away_whole_slots_so_that_overrides_can_go_home() {
    for (nodes, disks) in [(16, 1), (3, 2)] {
        let mut model = Model::new(nodes, disks, 800, 1);
        let (mut usage, _) = model.repair();
        let disk = usage.get_mut(&DiskId(0)).unwrap();
        disk.capacity_bytes = disk.used_bytes;
        assert_eq!(model.planner.plan(&model.map, &usage, 256), []);
        usage.get_mut(&DiskId(0)).unwrap().is_blocked = true;
        let moves = model.planner.plan(&model.map, &usage, 256);
        assert!((4..20).contains(&moves.len()), "{moves:?}");
        assert!(moves.iter().all(|planned| planned.from == DiskId(0)));
    }
}

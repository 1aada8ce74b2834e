//! Tests of the commands used in repair: replacing disks, marking slots as repaired, and clearing
//! overrides.

use super::cluster::{GroupZero, empty_replica};
use super::*;
use crate::state::{cluster_map, pending_fences};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterRejection, ClusterSuccess};
use tenfour_metadata_client::api::index::{DisplacedShard, IndexRejection, IndexSuccess, SlotMove};
use tenfour_placement::{ClusterMap, DiskState, NodeState};
use tenfour_types::{DiskId, NodeId, PlacementOverride, ShardIndex};

/// Creates a cluster of fourteen nodes with one disk each, and its placement groups.
fn cluster_with_fourteen_nodes() -> GroupZero {
    let mut group_0 = GroupZero::new();
    for node_id in 1..=14 {
        group_0.register_node(node_id, &[node_id]).unwrap();
    }
    group_0
        .run(ClusterCommand::BuildPlacementGroups { count: Some(16) })
        .unwrap();
    group_0
}

fn load_map(group_0: &GroupZero) -> Arc<ClusterMap> {
    cluster_map(&group_0.table).unwrap()
}

fn replace_disk(group_0: &mut GroupZero, node_id: u32, disk_id: u32) -> DiskId {
    let command = ClusterCommand::ReplaceDisk {
        node: NodeId(node_id),
        disk: DiskId(disk_id),
    };
    match group_0.run(command) {
        Ok(ClusterSuccess::Disk(new_disk_id)) => new_disk_id,
        other => panic!("{other:?}"),
    }
}

/// Returns the placement group slots that were moved to `disk` and whose shards have not yet been
/// rebuilt there.
fn moving_slots(map: &ClusterMap, disk: DiskId) -> Vec<(PlacementGroupId, ShardIndex)> {
    let slots = (0..).map(PlacementGroupId).zip(&map.groups).flat_map(
        |(placement_group_id, placement_group)| {
            ShardIndex::all()
                .zip(&placement_group.slots)
                .map(move |(shard_index, slot)| ((placement_group_id, shard_index), slot))
        },
    );
    let is_moving = |slot: &tenfour_placement::Slot| slot.disk == disk && !slot.sources.is_empty();
    slots
        .filter(|(_, slot)| is_moving(slot))
        .map(|(position, _)| position)
        .collect()
}

#[test]
fn lost_disk_is_replaced_in_one_epoch_with_unique_id() {
    let mut group_0 = cluster_with_fourteen_nodes();
    let map_before = load_map(&group_0);
    let invalid_command = ClusterCommand::ReplaceDisk {
        node: NodeId(4),
        disk: DiskId(5),
    };
    assert_eq!(
        group_0.run(invalid_command),
        Err(ClusterRejection::UnknownOrForeignDisk(DiskId(5))),
        "replacing another node's disk should be rejected"
    );
    let first_replacement_id = replace_disk(&mut group_0, 5, 5);
    assert!(!map_before.disks.contains_key(&first_replacement_id));
    assert_eq!(
        replace_disk(&mut group_0, 5, 5),
        first_replacement_id,
        "the same new disk id should be returned until the node registers that disk"
    );
    let other_replacement_id = replace_disk(&mut group_0, 6, 6);
    assert_ne!(other_replacement_id, first_replacement_id);
    assert_eq!(
        load_map(&group_0),
        map_before,
        "the map should not change before registration"
    );

    group_0.register_node(5, &[first_replacement_id.0]).unwrap();
    let map_after = load_map(&group_0);
    assert_eq!(map_after.epoch, Epoch(map_before.epoch.0 + 1));
    assert_eq!(map_after.disks[&DiskId(5)].state, DiskState::Poisoned);
    let slots = moving_slots(&map_after, first_replacement_id);
    assert_eq!(slots.len(), 16, "one slot per placement group should move");
    assert_eq!(
        tenfour_placement::moves_between(&map_before.groups, &map_after.groups).len(),
        16,
        "no other slot should move"
    );
    assert_eq!(map_after.healthy_group_count(), 0);
    for (placement_group_id, shard_index) in slots {
        assert_eq!(
            map_after.groups[placement_group_id.0 as usize]
                .slot(shard_index)
                .sources,
            [DiskId(5)]
        );
    }

    // The replacement disk is lost too. The request to replace it still names disk 5, the id that
    // the node was originally configured with.
    let second_replacement_id = replace_disk(&mut group_0, 5, 5);
    assert!(
        second_replacement_id != first_replacement_id
            && second_replacement_id != other_replacement_id
    );
    assert_eq!(
        replace_disk(&mut group_0, 5, first_replacement_id.0),
        second_replacement_id
    );
    group_0
        .register_node(5, &[second_replacement_id.0])
        .unwrap();
    let map = load_map(&group_0);
    assert_eq!(map.disks[&first_replacement_id].state, DiskState::Poisoned);
    assert_eq!(
        map.groups[0]
            .slots
            .iter()
            .filter(|slot| slot.disk == second_replacement_id)
            .count(),
        1
    );
    let slot = map.groups[0]
        .slots
        .iter()
        .find(|slot| slot.disk == second_replacement_id)
        .unwrap();
    assert_eq!(slot.sources, [first_replacement_id, DiskId(5)]);
}

#[test]
fn repair_report_is_ignored_if_its_epoch_predates_the_slots_last_move() {
    let mut group_0 = cluster_with_fourteen_nodes();
    let replacement_disk_id = replace_disk(&mut group_0, 5, 5);
    group_0.register_node(5, &[replacement_disk_id.0]).unwrap();
    let map_after_move = load_map(&group_0);
    let slots = moving_slots(&map_after_move, replacement_disk_id);
    let repair_report =
        |epoch, disk, slots: &[(PlacementGroupId, ShardIndex)]| ClusterCommand::SlotsRepaired {
            disk,
            epoch,
            slots: slots.to_vec(),
        };
    let earlier_epoch = Epoch(map_after_move.epoch.0 - 1);
    for ignored_report in [
        repair_report(earlier_epoch, replacement_disk_id, &slots),
        repair_report(map_after_move.epoch, DiskId(6), &slots),
        repair_report(
            map_after_move.epoch,
            replacement_disk_id,
            &[(PlacementGroupId(99), ShardIndex::new(0).unwrap())],
        ),
    ] {
        assert_eq!(
            group_0.run(ignored_report),
            Ok(ClusterSuccess::Epoch(map_after_move.epoch))
        );
    }
    let set_state_command = |node_id, state| ClusterCommand::SetNodeState {
        node: NodeId(node_id),
        state,
    };
    group_0.run(set_state_command(9, NodeState::Down)).unwrap();
    group_0
        .run(repair_report(
            map_after_move.epoch,
            replacement_disk_id,
            &slots[..10],
        ))
        .unwrap();
    assert_eq!(
        moving_slots(&load_map(&group_0), replacement_disk_id),
        slots[10..]
    );

    // The slots move off node 5 and back. A repair report from the epoch of their first move is now
    // ignored.
    group_0.run(set_state_command(5, NodeState::Out)).unwrap();
    group_0.run(set_state_command(5, NodeState::Up)).unwrap();
    let map_after_return = load_map(&group_0);
    let unrepaired_slots = moving_slots(&map_after_return, replacement_disk_id);
    assert!(!unrepaired_slots.is_empty());
    group_0
        .run(repair_report(
            map_after_move.epoch,
            replacement_disk_id,
            &slots,
        ))
        .unwrap();
    assert_eq!(
        moving_slots(&load_map(&group_0), replacement_disk_id),
        unrepaired_slots
    );
    group_0
        .run(repair_report(
            map_after_return.epoch,
            replacement_disk_id,
            &unrepaired_slots,
        ))
        .unwrap();
    assert_eq!(moving_slots(&load_map(&group_0), replacement_disk_id), []);
}

#[test]
fn marking_slots_repaired_creates_epoch_without_moves() {
    let mut group_0 = cluster_with_fourteen_nodes();
    let mut replica = empty_replica(GROUP);
    let replacement_disk_id = replace_disk(&mut group_0, 5, 5);
    group_0.register_node(5, &[replacement_disk_id.0]).unwrap();
    let map_after_move = load_map(&group_0);
    group_0.deliver_pending_fences(GROUP, &mut replica);
    let slots = moving_slots(&map_after_move, replacement_disk_id);
    group_0
        .run(ClusterCommand::SlotsRepaired {
            disk: replacement_disk_id,
            epoch: map_after_move.epoch,
            slots,
        })
        .unwrap();
    assert_eq!(load_map(&group_0).healthy_group_count(), 16);
    let fences: Vec<Fence> = pending_fences(&group_0.table, GROUP, 99)
        .unwrap()
        .into_iter()
        .map(|(_, fence)| fence)
        .collect();
    assert_eq!(fences, [Fence::Epoch(Epoch(map_after_move.epoch.0 + 1))]);
}

/// Creates a replica whose cluster map is at epoch 5. In that epoch, slot 4 of placement group 0
/// moved to another disk. Two of the replica's three stripes have overrides for shards 3 and 4.
fn replica_with_overrides() -> Replica {
    let mut replica = Replica::new();
    let shard_index = |index| ShardIndex::new(index).unwrap();
    let moves = vec![SlotMove {
        placement_group: PlacementGroupId(0),
        shard_index: shard_index(4),
        source_disk: DiskId(40),
        destination_disk: DiskId(41),
    }];
    replica.apply_fence(Fence::Moves {
        epoch: Epoch(5),
        moves,
    });
    replica.apply_fence(Fence::Epoch(Epoch(5)));
    for sequence in 1..=3 {
        let mut command = put_command(
            id(1, sequence),
            &format!("k{sequence}"),
            5,
            etag(1),
            Precondition::None,
        );
        if let IndexCommand::PutObject { stripes, .. } = &mut command {
            stripes[0].epoch = Epoch(5);
            if sequence < 3 {
                stripes[0].overrides = [(3, 77), (4, 78)]
                    .map(|(index, disk)| PlacementOverride {
                        index: shard_index(index),
                        disk: DiskId(disk),
                    })
                    .to_vec();
            }
        }
        replica.run_command(id(1, sequence), command).unwrap();
    }
    replica
}

fn stripe_id(put_sequence: u64) -> StripeId {
    StripeId {
        meta_group: GROUP,
        lease: LeaseId(1),
        counter: put_sequence * 1000,
    }
}

/// Lists the stripes with overrides, each with its overridden shard indexes.
fn stripes_with_overrides(
    replica: &Replica,
    start_after: Option<StripeId>,
    limit: u32,
) -> Vec<(StripeId, Vec<usize>)> {
    let query = IndexQuery::StripesWithOverrides {
        after: start_after,
        limit,
    };
    let IndexResponse::Stripes(rows) = query_object_group(&replica.table, 1, &query)
        .unwrap()
        .response
    else {
        panic!()
    };
    rows.iter()
        .map(|row| {
            (
                row.id,
                row.overrides
                    .iter()
                    .map(|shard_override| shard_override.index.get())
                    .collect(),
            )
        })
        .collect()
}

fn clear_overrides_command(epoch: u64, override_entries: &[(u64, usize, u32)]) -> IndexCommand {
    let displaced_shard =
        |&(put_sequence, shard_index, disk_id): &(u64, usize, u32)| DisplacedShard {
            stripe: stripe_id(put_sequence),
            shard_index: ShardIndex::new(shard_index).unwrap(),
            disk: DiskId(disk_id),
        };
    IndexCommand::ClearOverrides {
        epoch: Epoch(epoch),
        shards: override_entries.iter().map(displaced_shard).collect(),
    }
}

#[test]
fn override_is_cleared_only_if_override_and_slot_are_unchanged() {
    let mut replica = replica_with_overrides();
    let initial_overrides = [(stripe_id(1), vec![3, 4]), (stripe_id(2), vec![3, 4])];
    assert_eq!(stripes_with_overrides(&replica, None, 9), initial_overrides);
    assert_eq!(
        stripes_with_overrides(&replica, None, 1),
        initial_overrides[..1]
    );
    assert_eq!(
        stripes_with_overrides(&replica, Some(stripe_id(1)), 9),
        initial_overrides[1..]
    );
    let mut run_command = |command| replica.run_command(id(0, 0), command);
    // Each entry is (PUT sequence number, shard index, disk id). None of the next four entries
    // clears an override:
    // 1. The disk is not the one in the override.
    // 2. The stripe is unknown.
    // 3. The stripe has no overrides.
    // 4. The slot has moved since the command's epoch.
    assert_eq!(
        run_command(clear_overrides_command(
            5,
            &[(1, 3, 78), (9, 3, 77), (3, 3, 77)]
        )),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(
        run_command(clear_overrides_command(4, &[(1, 4, 78)])),
        Ok(IndexSuccess::Done)
    );
    assert!(
        matches!(
            run_command(clear_overrides_command(6, &[(1, 3, 77)])),
            Err(IndexRejection::Malformed(_))
        ),
        "a map epoch newer than the metadata group's should be rejected"
    );
    assert_eq!(stripes_with_overrides(&replica, None, 9), initial_overrides);

    let mut run_command = |command| replica.run_command(id(0, 0), command);
    assert_eq!(
        run_command(clear_overrides_command(5, &[(1, 3, 77), (2, 4, 78)])),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(
        run_command(clear_overrides_command(5, &[(1, 3, 77)])),
        Ok(IndexSuccess::Done),
        "the command should be idempotent"
    );
    assert_eq!(
        stripes_with_overrides(&replica, None, 9),
        [(stripe_id(1), vec![4]), (stripe_id(2), vec![3])]
    );
    replica
        .run_command(id(0, 0), clear_overrides_command(4, &[(2, 3, 77)]))
        .unwrap();
    assert_eq!(
        stripes_with_overrides(&replica, None, 9),
        [(stripe_id(1), vec![4])],
        "the override of shard 3 should be cleared, because its slot has not moved since epoch 4"
    );
}

#[test]
fn override_is_pointed_at_new_disk_unless_it_changed_meanwhile() {
    let mut replica = replica_with_overrides();
    replica.apply_fence(Fence::DisksClosed(vec![DiskId(60)]));
    let spread_shards_command = |shards: &[(u64, usize, u32, u32)]| {
        let to_relocation =
            |&(put_sequence, shard_index, old_disk_id, new_disk_id): &(u64, usize, u32, u32)| {
                let shard_index = ShardIndex::new(shard_index).unwrap();
                (
                    DisplacedShard {
                        stripe: stripe_id(put_sequence),
                        shard_index,
                        disk: DiskId(old_disk_id),
                    },
                    DiskId(new_disk_id),
                )
            };
        IndexCommand::SpreadShards {
            shards: shards.iter().map(to_relocation).collect(),
        }
    };
    // Each entry is (PUT sequence number, shard index, old disk, new disk). None of these four
    // entries changes an override:
    // 1. The old disk is not the one in the override.
    // 2. The stripe is unknown.
    // 3. The stripe has no overrides.
    // 4. The new disk no longer accepts shards.
    let ineffective_command = spread_shards_command(&[
        (1, 3, 78, 50),
        (9, 3, 77, 50),
        (3, 3, 77, 50),
        (1, 3, 77, 60),
    ]);
    assert_eq!(
        replica.run_command(id(0, 0), ineffective_command),
        Ok(IndexSuccess::Done)
    );
    for _ in 0..2 {
        assert_eq!(
            replica.run_command(id(0, 0), spread_shards_command(&[(1, 3, 77, 50)])),
            Ok(IndexSuccess::Done),
            "the command should be idempotent"
        );
    }
    let query = IndexQuery::StripesWithOverrides {
        after: None,
        limit: 9,
    };
    let IndexResponse::Stripes(rows) = query_object_group(&replica.table, 1, &query)
        .unwrap()
        .response
    else {
        panic!()
    };
    let override_disks_per_stripe: Vec<Vec<u32>> = rows
        .iter()
        .map(|row| {
            row.overrides
                .iter()
                .map(|shard_override| shard_override.disk.0)
                .collect()
        })
        .collect();
    assert_eq!(override_disks_per_stripe, [[50, 78], [77, 78]]);
}

#[test]
fn released_stripe_is_no_longer_listed_as_having_overrides() {
    let mut replica = replica_with_overrides();
    replica
        .run_command(id(1, 10), delete_command("k1"))
        .unwrap();
    replica.drain_release_queue();
    assert_eq!(
        stripes_with_overrides(&replica, None, 9),
        [(stripe_id(2), vec![3, 4])]
    );
}

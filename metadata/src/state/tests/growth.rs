//! Tests of admitting, draining, replacing and removing nodes, and of how these operations affect
//! in-flight commits and placement group slots. A slot assigns one shard position of a placement
//! group to a disk.

use super::cluster::{GroupZero, empty_replica};
use super::*;
use crate::state::rows::GroupHead;
use crate::state::{cluster_map, removed_ids};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterRejection, ClusterSuccess};
use tenfour_metadata_client::api::index::{IndexRejection, SlotMove};
use tenfour_placement::{ClusterMap, DiskState, NodeState, moves_between, next_moves};
use tenfour_types::level::SPACE_RECOVERY_LEVEL;
use tenfour_types::{DiskId, Level, NodeId, ShardIndex};

fn cluster_with_fourteen_nodes() -> GroupZero {
    let mut group_0 = GroupZero::new();
    for node_id in 1..=14 {
        group_0.register_node(node_id, &[node_id]).unwrap();
    }
    group_0
        .run(ClusterCommand::BuildPlacementGroups { count: Some(64) })
        .unwrap();
    group_0
}

fn load_map(group_0: &GroupZero) -> Arc<ClusterMap> {
    cluster_map(&group_0.table).unwrap()
}

fn count_slots_on_disk(map: &ClusterMap, disk_id: u32) -> usize {
    map.groups
        .iter()
        .flat_map(|placement_group| &placement_group.slots)
        .filter(|slot| slot.disk == DiskId(disk_id))
        .count()
}

/// Completes every slot move in progress, by reporting the slot as repaired on its new disk.
fn complete_all_slot_moves(group_0: &mut GroupZero) {
    let current_map = load_map(group_0);
    for &disk in current_map.disks.keys() {
        let slots = (0..)
            .map(PlacementGroupId)
            .zip(&current_map.groups)
            .flat_map(|(group_id, placement_group)| {
                ShardIndex::all()
                    .zip(&placement_group.slots)
                    .map(move |(shard_index, slot)| (group_id, shard_index, slot))
            });
        let moving_slots =
            slots.filter(|(_, _, slot)| slot.disk == disk && !slot.sources.is_empty());
        let repaired_slots = moving_slots
            .map(|(group_id, shard_index, _)| (group_id, shard_index))
            .collect();
        group_0
            .run(ClusterCommand::SlotsRepaired {
                disk,
                epoch: current_map.epoch,
                slots: repaired_slots,
            })
            .unwrap();
    }
    assert_eq!(load_map(group_0).moving_slot_count(), 0);
}

/// Runs balancer steps until no moves remain, and completes each step's moves before the next.
/// Returns the number of slots moved.
fn rebalance_and_count_moves(group_0: &mut GroupZero) -> usize {
    let mut moved_slot_count = 0;
    loop {
        let current_map = load_map(group_0);
        let moves: Vec<SlotMove> = next_moves(&current_map, 40)
            .next
            .iter()
            .map(|slot_move| SlotMove {
                placement_group: slot_move.group_id,
                shard_index: slot_move.index,
                source_disk: slot_move.from,
                destination_disk: slot_move.to_disk,
            })
            .collect();
        if moves.is_empty() {
            return moved_slot_count;
        }
        moved_slot_count += moves.len();
        group_0
            .run(ClusterCommand::MoveSlots {
                epoch: current_map.epoch,
                moves,
            })
            .unwrap();
        complete_all_slot_moves(group_0);
    }
}

#[test]
fn new_nodes_get_slots_only_after_admission() {
    let mut group_0 = cluster_with_fourteen_nodes();
    let map_before = load_map(&group_0);
    group_0.register_node(15, &[15]).unwrap();
    group_0.register_node(16, &[16]).unwrap();
    assert_eq!(load_map(&group_0).groups, map_before.groups);
    assert_eq!(
        rebalance_and_count_moves(&mut group_0),
        0,
        "no slot should move before the new nodes are admitted"
    );
    let admit_command = |node_ids: &[u32]| ClusterCommand::AdmitNodes {
        nodes: node_ids.iter().copied().map(NodeId).collect(),
    };
    assert_eq!(
        group_0.run(admit_command(&[15, 99])),
        Err(ClusterRejection::NoSuchNode)
    );
    assert_eq!(
        load_map(&group_0).disks[&DiskId(15)].state,
        DiskState::Held,
        "the command should be rejected as a whole"
    );
    group_0.run(admit_command(&[15, 16])).unwrap();
    let moved_slot_count = rebalance_and_count_moves(&mut group_0);
    let map_after = load_map(&group_0);
    let new_nodes_slot_count =
        count_slots_on_disk(&map_after, 15) + count_slots_on_disk(&map_after, 16);
    assert!(
        (90..=130).contains(&new_nodes_slot_count)
            && moved_slot_count * 10 <= new_nodes_slot_count * 13,
        "{moved_slot_count} slots moved, and the new nodes got {new_nodes_slot_count}"
    );
    assert_eq!(map_after.healthy_group_count(), 64);
}

#[test]
fn stale_or_invalid_slot_move_has_no_effect() {
    let mut group_0 = cluster_with_fourteen_nodes();
    group_0.register_node(15, &[15]).unwrap();
    group_0.register_node(16, &[16]).unwrap();
    group_0
        .run(ClusterCommand::AdmitNodes {
            nodes: vec![NodeId(15)],
        })
        .unwrap();
    let map_before = load_map(&group_0);
    let placement_group_id = PlacementGroupId(0);
    let shard_index = ShardIndex::new(0).unwrap();
    let source_disk = map_before.groups[0].slots[0].disk;
    let move_command = |epoch, old_disk, new_disk_id| ClusterCommand::MoveSlots {
        epoch,
        moves: vec![SlotMove {
            placement_group: placement_group_id,
            shard_index,
            source_disk: old_disk,
            destination_disk: DiskId(new_disk_id),
        }],
    };
    assert_eq!(
        group_0.run(move_command(Epoch(map_before.epoch.0 - 1), source_disk, 15)),
        Err(ClusterRejection::StaleMap)
    );
    for invalid_move in [
        move_command(map_before.epoch, DiskId(99), 15),
        move_command(map_before.epoch, source_disk, 99),
        move_command(map_before.epoch, source_disk, 16),
    ] {
        assert_eq!(
            group_0.run(invalid_move),
            Ok(ClusterSuccess::Epoch(map_before.epoch))
        );
    }
    group_0
        .run(move_command(map_before.epoch, source_disk, 15))
        .unwrap();
    let map_after = load_map(&group_0);
    assert_eq!(
        (
            map_after.groups[0].slots[0].disk,
            &map_after.groups[0].slots[0].sources[..]
        ),
        (DiskId(15), &[source_disk][..])
    );
}

#[test]
fn moving_slot_is_redirected_only_from_the_space_recovery_level() {
    for level in [Level(SPACE_RECOVERY_LEVEL.0 - 1), SPACE_RECOVERY_LEVEL] {
        let mut group_0 = GroupZero::at_feature_level(level);
        for node_id in 1..=16 {
            group_0.register_node(node_id, &[node_id]).unwrap();
        }
        group_0
            .run(ClusterCommand::BuildPlacementGroups { count: Some(64) })
            .unwrap();
        let group = load_map(&group_0).groups[0].clone();
        let first_disk = group.slots[0].disk;
        let mut unused_disks = (1..=16)
            .map(DiskId)
            .filter(|id| group.slots.iter().all(|slot| slot.disk != *id));
        let second_disk = unused_disks.next().unwrap();
        let third_disk = unused_disks.next().unwrap();
        for (source_disk, destination_disk) in
            [(first_disk, second_disk), (second_disk, third_disk)]
        {
            let command = ClusterCommand::MoveSlots {
                epoch: load_map(&group_0).epoch,
                moves: vec![SlotMove {
                    placement_group: PlacementGroupId(0),
                    shard_index: ShardIndex::new(0).unwrap(),
                    source_disk,
                    destination_disk,
                }],
            };
            group_0.run(command).unwrap();
        }
        let slot = load_map(&group_0).groups[0].slots[0].clone();
        let expected = if level < SPACE_RECOVERY_LEVEL {
            (second_disk, vec![first_disk])
        } else {
            (third_disk, vec![second_disk, first_disk])
        };
        assert_eq!((slot.disk, slot.sources), expected);
    }
}

#[test]
fn draining_node_stays_usable_and_cannot_be_removed_until_empty() {
    let mut group_0 = cluster_with_fourteen_nodes();
    group_0.register_node(15, &[15]).unwrap();
    group_0
        .run(ClusterCommand::AdmitNodes {
            nodes: vec![NodeId(15)],
        })
        .unwrap();
    rebalance_and_count_moves(&mut group_0);
    let remove_command = ClusterCommand::RemoveNode { node: NodeId(5) };
    assert_eq!(
        group_0.run(remove_command.clone()),
        Err(ClusterRejection::NotDrained(NodeId(5)))
    );
    let slot_count = count_slots_on_disk(&load_map(&group_0), 5);
    group_0
        .run(ClusterCommand::DrainNode { node: NodeId(5) })
        .unwrap();
    assert!(
        load_map(&group_0).is_usable(DiskId(5))
            && !load_map(&group_0).accepts_substitute_shards(DiskId(5))
    );
    assert_eq!(
        load_map(&group_0).healthy_group_count(),
        64,
        "draining should not degrade any placement group"
    );
    assert_eq!(
        group_0.run(remove_command.clone()),
        Err(ClusterRejection::NodeStillNeeded {
            node: NodeId(5),
            slots: slot_count as u32
        })
    );
    let moved_slot_count = rebalance_and_count_moves(&mut group_0);
    assert!(
        moved_slot_count >= slot_count && moved_slot_count * 10 <= slot_count * 13,
        "{moved_slot_count} slots moved to drain a node that had {slot_count}"
    );
    group_0.run(remove_command.clone()).unwrap();
    assert!(
        !load_map(&group_0).nodes.contains_key(&NodeId(5))
            && !load_map(&group_0).disks.contains_key(&DiskId(5))
    );
    assert_eq!(
        group_0.run(remove_command),
        Err(ClusterRejection::NoSuchNode)
    );
    assert_eq!(
        group_0.register_node(5, &[77]),
        Err(ClusterRejection::IdWasRemoved)
    );
    assert_eq!(
        group_0.register_node(77, &[5]),
        Err(ClusterRejection::IdWasRemoved)
    );
    assert!(group_0.register_node(77, &[77]).is_ok());
    assert_eq!(
        removed_ids(&group_0.table).unwrap(),
        (vec![NodeId(5)], vec![DiskId(5)])
    );
}

#[test]
fn drain_can_be_cancelled_and_last_node_cannot_drain() {
    let mut group_0 = GroupZero::new();
    group_0.register_node(1, &[1, 2]).unwrap();
    group_0.register_node(2, &[3]).unwrap();
    group_0
        .run(ClusterCommand::BuildPlacementGroups { count: Some(8) })
        .unwrap();
    let map_before = load_map(&group_0);
    group_0
        .run(ClusterCommand::DrainNode { node: NodeId(1) })
        .unwrap();
    assert_eq!(
        group_0.run(ClusterCommand::DrainNode { node: NodeId(2) }),
        Err(ClusterRejection::LastNode)
    );
    group_0
        .run(ClusterCommand::AdmitNodes {
            nodes: vec![NodeId(1)],
        })
        .unwrap();
    assert_eq!(rebalance_and_count_moves(&mut group_0), 0);
    assert_eq!(load_map(&group_0).groups, map_before.groups);
}

#[test]
fn replacement_node_takes_over_only_the_old_nodes_slots() {
    let mut group_0 = cluster_with_fourteen_nodes();
    group_0.register_node(15, &[15, 16]).unwrap();
    let replace_command = |old_node_id, new_node_id| ClusterCommand::ReplaceNode {
        old_node: NodeId(old_node_id),
        new_node: NodeId(new_node_id),
    };
    assert_eq!(
        group_0.run(replace_command(5, 6)),
        Err(ClusterRejection::NotAwaitingAdmission(NodeId(6)))
    );
    let map_before = load_map(&group_0);
    group_0.run(replace_command(5, 15)).unwrap();
    let map_after = load_map(&group_0);
    let slot_moves = moves_between(&map_before.groups, &map_after.groups);
    assert_eq!(
        (slot_moves.len(), count_slots_on_disk(&map_after, 5)),
        (64, 0)
    );
    assert!(
        slot_moves
            .iter()
            .all(|slot_move| slot_move.from == DiskId(5)
                && map_after.node_of(slot_move.to_disk) == Some(NodeId(15)))
    );
    assert_eq!(
        (
            count_slots_on_disk(&map_after, 15),
            count_slots_on_disk(&map_after, 16)
        ),
        (32, 32)
    );
    let remove_command = ClusterCommand::RemoveNode { node: NodeId(5) };
    assert!(
        matches!(
            group_0.run(remove_command.clone()),
            Err(ClusterRejection::NodeStillNeeded { slots: 64, .. })
        ),
        "the node should still be needed as a repair source"
    );
    complete_all_slot_moves(&mut group_0);
    group_0.run(remove_command).unwrap();
}

#[test]
fn unrepaired_slots_return_to_readmitted_node() {
    let mut group_0 = cluster_with_fourteen_nodes();
    let map_before = load_map(&group_0);
    let set_state_command = |state| ClusterCommand::SetNodeState {
        node: NodeId(5),
        state,
    };
    group_0.run(set_state_command(NodeState::Out)).unwrap();
    assert_eq!(count_slots_on_disk(&load_map(&group_0), 5), 0);
    group_0.run(set_state_command(NodeState::Up)).unwrap();
    assert_eq!(
        moves_between(&map_before.groups, &load_map(&group_0).groups),
        []
    );
    complete_all_slot_moves(&mut group_0);
    assert_eq!(rebalance_and_count_moves(&mut group_0), 0);
}

/// A commit may be based on an old cluster map, in which a node that is now empty still had slots.
/// After `CloseNodeToWrites`, a commit that places a shard on that node must be rejected, because
/// the node may be removed at any time.
#[test]
fn commit_with_shards_on_closed_node_is_rejected() {
    let mut group_0 = cluster_with_fourteen_nodes();
    let mut replica = empty_replica(GROUP);
    let Ok(ClusterSuccess::Lease(lease_id)) =
        group_0.run(ClusterCommand::GrantLease { holder: "g".into() })
    else {
        panic!()
    };
    group_0.register_node(15, &[15]).unwrap();
    let old_epoch = load_map(&group_0).epoch;
    group_0
        .run(ClusterCommand::ReplaceNode {
            old_node: NodeId(5),
            new_node: NodeId(15),
        })
        .unwrap();
    let close_command = ClusterCommand::CloseNodeToWrites { node: NodeId(5) };
    assert!(matches!(
        group_0.run(close_command.clone()),
        Err(ClusterRejection::NodeStillNeeded { .. })
    ));
    complete_all_slot_moves(&mut group_0);
    let current_epoch = load_map(&group_0).epoch;
    group_0.deliver_pending_fences(GROUP, &mut replica);
    let config_version = GroupHead::load(&replica.table).unwrap().config_version;
    let put_at_epoch = |replica: &mut Replica, sequence, epoch| {
        let mut put = put_envelope(
            CommandId {
                lease: lease_id,
                sequence,
            },
            "k",
            5,
            etag(1),
        );
        put.config_version = config_version;
        if let IndexCommand::PutObject { stripes, .. } = &mut put.command {
            stripes[0].epoch = epoch;
        }
        replica.apply_envelope(&put)
    };
    assert!(
        put_at_epoch(&mut replica, 1, old_epoch).is_ok(),
        "the commit should succeed, and record that one of its shards is on node 5"
    );
    group_0.run(close_command).unwrap();
    group_0.deliver_pending_fences(GROUP, &mut replica);
    assert!(matches!(
        put_at_epoch(&mut replica, 2, old_epoch),
        Err(IndexRejection::StaleEpoch { .. })
    ));
    assert!(
        put_at_epoch(&mut replica, 3, current_epoch).is_ok(),
        "the commit should succeed, because the current map places no shard on node 5"
    );
    group_0
        .run(ClusterCommand::AdmitNodes {
            nodes: vec![NodeId(5)],
        })
        .unwrap();
    group_0.deliver_pending_fences(GROUP, &mut replica);
    assert!(
        put_at_epoch(&mut replica, 4, old_epoch).is_ok(),
        "a readmitted node should accept shards again"
    );
    let set_state_command = |state| ClusterCommand::SetNodeState {
        node: NodeId(5),
        state,
    };
    group_0.run(set_state_command(NodeState::Out)).unwrap();
    complete_all_slot_moves(&mut group_0);
    group_0
        .run(ClusterCommand::CloseNodeToWrites { node: NodeId(5) })
        .unwrap();
    group_0.deliver_pending_fences(GROUP, &mut replica);
    assert!(matches!(
        put_at_epoch(&mut replica, 5, old_epoch),
        Err(IndexRejection::StaleEpoch { .. })
    ));
    group_0.run(set_state_command(NodeState::Up)).unwrap();
    group_0.deliver_pending_fences(GROUP, &mut replica);
    assert!(
        put_at_epoch(&mut replica, 6, old_epoch).is_ok(),
        "a node that is back in service should accept shards again"
    );
}

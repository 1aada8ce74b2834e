//! Nodes are let in, drained, replaced and removed, and what that does to slots and to commits on their way.

use super::cluster::{Zero, bare};
use super::*;
use crate::state::rows::Head;
use crate::state::{cluster_map, removed_numbers};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterDone, ClusterRefusal};
use tenfour_metadata_client::api::index::{IndexRefusal, SlotMove};
use tenfour_placement::{ClusterMap, NodeState, TargetState, diff, next_moves};
use tenfour_types::{NodeId, ShardIndex, TargetId};

fn fourteen() -> Zero {
    let mut zero = Zero::new();
    for node in 1..=14 {
        zero.register(node, &[node]).unwrap();
    }
    zero.run(ClusterCommand::BuildGroups { count: Some(64) }).unwrap();
    zero
}

fn map(zero: &Zero) -> Arc<ClusterMap> {
    cluster_map(&zero.table).unwrap()
}

fn slots_of(map: &ClusterMap, node: u32) -> usize {
    map.groups.iter().flat_map(|row| &row.slots).filter(|slot| slot.target == TargetId(node)).count()
}

/// Repair says that every slot is whole.
fn heal(zero: &mut Zero) {
    let now = map(zero);
    for &target in now.targets.keys() {
        let slots = (0..).map(GroupId).zip(&now.groups).flat_map(|(group, row)| {
            ShardIndex::all().zip(&row.slots).map(move |(index, slot)| (group, index, slot))
        });
        let its = slots.filter(|(_, _, slot)| slot.target == target && !slot.sources.is_empty());
        let slots = its.map(|(group, index, _)| (group, index)).collect();
        zero.run(ClusterCommand::SlotsWhole { target, epoch: now.epoch, slots }).unwrap();
    }
    assert_eq!(map(zero).slots_moving(), 0);
}

/// The balancer's steps until nothing is left, each healed; how many slots moved.
fn settle(zero: &mut Zero) -> usize {
    let mut moved = 0;
    loop {
        let now = map(zero);
        let moves: Vec<SlotMove> = next_moves(&now, 40)
            .next
            .iter()
            .map(|step| SlotMove { group: step.group, index: step.index, from: step.from, to: step.to })
            .collect();
        if moves.is_empty() {
            return moved;
        }
        moved += moves.len();
        zero.run(ClusterCommand::MoveSlots { epoch: now.epoch, moves }).unwrap();
        heal(zero);
    }
}

#[test]
fn new_nodes_wait_until_they_are_let_in_together_and_then_take_their_share() {
    let mut zero = fourteen();
    let before = map(&zero);
    zero.register(15, &[15]).unwrap();
    zero.register(16, &[16]).unwrap();
    assert_eq!(map(&zero).groups, before.groups);
    assert_eq!(settle(&mut zero), 0, "nobody was let in");
    let admit =
        |nodes: &[u32]| ClusterCommand::AdmitNodes { nodes: nodes.iter().copied().map(NodeId).collect() };
    assert_eq!(zero.run(admit(&[15, 99])), Err(ClusterRefusal::NoSuchNode));
    assert_eq!(map(&zero).targets[&TargetId(15)].state, TargetState::Held, "refused as a whole");
    zero.run(admit(&[15, 16])).unwrap();
    let moved = settle(&mut zero);
    let after = map(&zero);
    let share = slots_of(&after, 15) + slots_of(&after, 16);
    assert!((90..=130).contains(&share) && moved * 10 <= share * 13, "{moved} moved for {share}");
    assert_eq!(after.groups_at_full_width(), 64);
}

#[test]
fn a_step_that_was_decided_by_an_older_map_or_is_no_step_moves_nothing() {
    let mut zero = fourteen();
    zero.register(15, &[15]).unwrap();
    zero.register(16, &[16]).unwrap();
    zero.run(ClusterCommand::AdmitNodes { nodes: vec![NodeId(15)] }).unwrap();
    let now = map(&zero);
    let (group, index) = (GroupId(0), ShardIndex::new(0).unwrap());
    let from = now.groups[0].slots[0].target;
    let step = |epoch, from, to| ClusterCommand::MoveSlots {
        epoch,
        moves: vec![SlotMove { group, index, from, to: TargetId(to) }],
    };
    assert_eq!(zero.run(step(Epoch(now.epoch.0 - 1), from, 15)), Err(ClusterRefusal::OldMap));
    for nothing in [step(now.epoch, TargetId(99), 15), step(now.epoch, from, 99), step(now.epoch, from, 16)] {
        assert_eq!(zero.run(nothing), Ok(ClusterDone::Epoch(now.epoch)));
    }
    zero.run(step(now.epoch, from, 15)).unwrap();
    let then = map(&zero);
    assert_eq!(
        (then.groups[0].slots[0].target, &then.groups[0].slots[0].sources[..]),
        (TargetId(15), &[from][..])
    );
    zero.run(step(then.epoch, TargetId(15), from.0)).unwrap();
    assert_eq!(map(&zero).groups, then.groups, "it is not whole yet");
}

#[test]
fn a_drained_node_serves_until_it_is_empty_and_can_be_removed_only_then() {
    let mut zero = fourteen();
    zero.register(15, &[15]).unwrap();
    zero.run(ClusterCommand::AdmitNodes { nodes: vec![NodeId(15)] }).unwrap();
    settle(&mut zero);
    let remove = ClusterCommand::RemoveNode { node: NodeId(5) };
    assert_eq!(zero.run(remove.clone()), Err(ClusterRefusal::NotDrained(NodeId(5))));
    let held = slots_of(&map(&zero), 5);
    zero.run(ClusterCommand::DrainNode { node: NodeId(5) }).unwrap();
    assert!(map(&zero).is_usable(TargetId(5)) && !map(&zero).is_open(TargetId(5)));
    assert_eq!(map(&zero).groups_at_full_width(), 64, "nothing is lost");
    assert_eq!(
        zero.run(remove.clone()),
        Err(ClusterRefusal::NodeHolds { node: NodeId(5), slots: held as u32 })
    );
    let moved = settle(&mut zero);
    assert!(moved >= held && moved * 10 <= held * 13, "{moved} moved for {held}");
    zero.run(remove.clone()).unwrap();
    assert!(!map(&zero).nodes.contains_key(&NodeId(5)) && !map(&zero).targets.contains_key(&TargetId(5)));
    assert_eq!(zero.run(remove), Err(ClusterRefusal::NoSuchNode));
    assert_eq!(zero.register(5, &[77]), Err(ClusterRefusal::WasRemoved));
    assert_eq!(zero.register(77, &[5]), Err(ClusterRefusal::WasRemoved));
    assert!(zero.register(77, &[77]).is_ok());
    assert_eq!(removed_numbers(&zero.table).unwrap(), (vec![NodeId(5)], vec![TargetId(5)]));
}

#[test]
fn a_drain_can_be_ended_and_the_last_node_is_not_drained() {
    let mut zero = Zero::new();
    zero.register(1, &[1, 2]).unwrap();
    zero.register(2, &[3]).unwrap();
    zero.run(ClusterCommand::BuildGroups { count: Some(8) }).unwrap();
    let before = map(&zero);
    zero.run(ClusterCommand::DrainNode { node: NodeId(1) }).unwrap();
    assert_eq!(zero.run(ClusterCommand::DrainNode { node: NodeId(2) }), Err(ClusterRefusal::LastNode));
    zero.run(ClusterCommand::AdmitNodes { nodes: vec![NodeId(1)] }).unwrap();
    assert_eq!(settle(&mut zero), 0);
    assert_eq!(map(&zero).groups, before.groups);
}

#[test]
fn a_successor_takes_the_slots_of_one_node_and_no_others_move() {
    let mut zero = fourteen();
    zero.register(15, &[15, 16]).unwrap();
    let replace = |from, to| ClusterCommand::ReplaceNode { from: NodeId(from), to: NodeId(to) };
    assert_eq!(zero.run(replace(5, 6)), Err(ClusterRefusal::NotWaiting(NodeId(6))));
    let before = map(&zero);
    zero.run(replace(5, 15)).unwrap();
    let after = map(&zero);
    let moves = diff(&before.groups, &after.groups);
    assert_eq!((moves.len(), slots_of(&after, 5)), (64, 0));
    assert!(moves.iter().all(|step| step.from == TargetId(5) && after.node_of(step.to) == Some(NodeId(15))));
    assert_eq!((slots_of(&after, 15), slots_of(&after, 16)), (32, 32));
    let remove = ClusterCommand::RemoveNode { node: NodeId(5) };
    assert!(
        matches!(zero.run(remove.clone()), Err(ClusterRefusal::NodeHolds { slots: 64, .. })),
        "as a source"
    );
    heal(&mut zero);
    zero.run(remove).unwrap();
}

#[test]
fn what_left_a_node_that_was_out_returns_to_it_while_it_is_not_whole_elsewhere() {
    let mut zero = fourteen();
    let before = map(&zero);
    let state = |state| ClusterCommand::SetNodeState { node: NodeId(5), state };
    zero.run(state(NodeState::Out)).unwrap();
    assert_eq!(slots_of(&map(&zero), 5), 0);
    zero.run(state(NodeState::Up)).unwrap();
    assert_eq!(diff(&before.groups, &map(&zero).groups), []);
    heal(&mut zero);
    assert_eq!(settle(&mut zero), 0);
}

/// A commit by the map in which a drained node had its slots would name it, though it may be gone by then.
#[test]
fn once_a_node_is_closed_no_commit_that_has_shards_on_it_is_taken() {
    let mut zero = fourteen();
    let mut replica = bare(GROUP);
    let Ok(ClusterDone::Lease(lease)) = zero.run(ClusterCommand::GrantLease { holder: "g".into() }) else {
        panic!()
    };
    zero.register(15, &[15]).unwrap();
    let before = map(&zero).epoch;
    zero.run(ClusterCommand::ReplaceNode { from: NodeId(5), to: NodeId(15) }).unwrap();
    let close = ClusterCommand::CloseNode { node: NodeId(5) };
    assert!(matches!(zero.run(close.clone()), Err(ClusterRefusal::NodeHolds { .. })));
    heal(&mut zero);
    let now = map(&zero).epoch;
    zero.drive(GROUP, &mut replica);
    let config = Head::load(&replica.table).unwrap().config;
    let put = |replica: &mut Replica, sequence, epoch| {
        let mut put = put_envelope(CommandId { lease, sequence }, "k", 5, etag(1));
        put.config = config;
        if let IndexCommand::PutObject { stripes, .. } = &mut put.command {
            stripes[0].epoch = epoch;
        }
        replica.apply(&put)
    };
    assert!(put(&mut replica, 1, before).is_ok(), "its shard on node 5 is an override");
    zero.run(close).unwrap();
    zero.drive(GROUP, &mut replica);
    assert!(matches!(put(&mut replica, 2, before), Err(IndexRefusal::StaleEpoch { .. })));
    assert!(put(&mut replica, 3, now).is_ok(), "it has nothing there");
    zero.run(ClusterCommand::AdmitNodes { nodes: vec![NodeId(5)] }).unwrap();
    zero.drive(GROUP, &mut replica);
    assert!(put(&mut replica, 4, before).is_ok(), "it stays after all");
    let state = |state| ClusterCommand::SetNodeState { node: NodeId(5), state };
    zero.run(state(NodeState::Out)).unwrap();
    heal(&mut zero);
    zero.run(ClusterCommand::CloseNode { node: NodeId(5) }).unwrap();
    zero.drive(GROUP, &mut replica);
    assert!(matches!(put(&mut replica, 5, before), Err(IndexRefusal::StaleEpoch { .. })));
    zero.run(state(NodeState::Up)).unwrap();
    zero.drive(GROUP, &mut replica);
    assert!(put(&mut replica, 6, before).is_ok(), "it was brought back before it was removed");
}

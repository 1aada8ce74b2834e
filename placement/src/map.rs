//! The cluster map: nodes, targets, and the table of placement groups, versioned by an epoch.
//!
//! It is a value. Who may change it, and how a new epoch reaches everybody, is the metadata service's business. A map that
//! was decoded may name targets or nodes that it does not contain; they count as unusable, nothing panics.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{Epoch, GroupId, NodeId, ShardIndex, StripeRow, TargetId, Wire};

/// One version of what the cluster consists of and where shards belong.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The version; counts up with every change.
    pub epoch: Epoch,
    /// The storage servers.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Their disks.
    pub targets: BTreeMap<TargetId, Target>,
    /// The placement groups: a group's id is its position.
    pub groups: Vec<PlacementGroup>,
}

impl Wire for ClusterMap {
    const NAME: &'static str = "cluster map";
}

/// One storage server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Where its shard service listens, in order of preference: `shm:/path`, `tcp:ip:port`.
    pub endpoints: Vec<String>,
    /// The failure domain above it; nodes of one rack may fail together.
    pub rack: String,
    /// Whether it is there.
    pub state: NodeState,
}

/// Whether a node is there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NodeState {
    /// Speaks.
    Up,
    /// Silent: it is not asked, but its shards stay where they are, since it is expected back.
    Down,
    /// Being replaced: its slots move elsewhere.
    Out,
}

/// One disk of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Target {
    /// The server it is in.
    pub node: NodeId,
    /// Its share of the data relative to the others', by convention its capacity in GiB; at least 1.
    pub weight: u32,
    /// Whether it may be used.
    pub state: TargetState,
}

/// Whether a target may be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TargetState {
    /// In service.
    Up,
    /// A flush failed, or its folder was taken away: never written again; its slots move elsewhere.
    Poisoned,
    /// Being taken out on purpose: its slots move elsewhere.
    Out,
    /// Being emptied: it serves what it holds, its slots move elsewhere a few at a time, and it is given no others.
    Draining,
    /// New, and not let in yet: it has no slots.
    Held,
}

impl TargetState {
    /// Whether it serves what it holds, if only to be emptied.
    pub fn is_in_service(self) -> bool {
        matches!(self, Self::Up | Self::Draining | Self::Held)
    }
}

/// A placement group: shard *i* of each of its stripes lives on the target of slot *i*.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementGroup {
    /// In the order of shard indexes.
    pub slots: [Slot; TOTAL_SHARDS],
}

impl PlacementGroup {
    /// The slot of a shard.
    pub fn slot(&self, index: ShardIndex) -> &Slot {
        &self.slots[index.get()]
    }
}

/// The placement of one shard index in a group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Slot {
    /// Where shards of this index are written, and read first.
    pub target: TargetId,
    /// While the slot is not whole: where its shards were before, the latest first, lost targets among them; empty once repair
    /// has said that all of its shards are on `target`.
    pub sources: Vec<TargetId>,
}

impl ClusterMap {
    /// Whether a target can be asked: in service, if only to be emptied, on a node that is up.
    pub fn is_usable(&self, target: TargetId) -> bool {
        self.targets.get(&target).is_some_and(|target| {
            target.state.is_in_service()
                && self.nodes.get(&target.node).is_some_and(|node| node.state == NodeState::Up)
        })
    }

    /// Whether a target can be given shards that belong elsewhere.
    pub fn accepts_shards(&self, target: TargetId) -> bool {
        self.is_usable(target)
            && self.targets.get(&target).is_some_and(|target| target.state == TargetState::Up)
    }

    /// How many slots name one of these targets, as their target or as one of their sources.
    pub fn slots_referencing(&self, targets: &[TargetId]) -> usize {
        let references =
            |slot: &&Slot| std::iter::once(&slot.target).chain(&slot.sources).any(|id| targets.contains(id));
        self.groups.iter().flat_map(|row| &row.slots).filter(references).count()
    }

    /// The node that a target is in.
    pub fn node_of(&self, target: TargetId) -> Option<NodeId> {
        self.targets.get(&target).map(|target| target.node)
    }

    /// A placement group.
    pub fn row(&self, group: GroupId) -> Option<&PlacementGroup> {
        self.groups.get(group.0 as usize)
    }

    /// The targets on which a shard may be found, best first: the stripe's override alone, if it has one, else its
    /// slot's target and then the earlier ones while the slot moves. They need not be usable; poisoned ones come last.
    pub fn holders(&self, row: &StripeRow, index: ShardIndex) -> impl Iterator<Item = TargetId> {
        let overridden = row.override_for(index);
        let slot = if overridden.is_none() { self.row(row.group).map(|row| row.slot(index)) } else { None };
        let at_home = slot
            .into_iter()
            .flat_map(|slot| std::iter::once(slot.target).chain(slot.sources.iter().copied()));
        let all = overridden.into_iter().chain(at_home);
        let lost = all.clone().filter(|target| self.is_lost(*target));
        all.filter(|target| !self.is_lost(*target)).chain(lost)
    }

    /// Where a shard belongs: the target of its slot, whatever an override says.
    pub fn home(&self, row: &StripeRow, index: ShardIndex) -> Option<TargetId> {
        self.row(row.group).map(|row| row.slot(index).target)
    }

    /// Whether what a target held counts as lost. Its disk may still give some of it, which is asked for when nothing better is left.
    pub fn is_lost(&self, target: TargetId) -> bool {
        self.targets.get(&target).is_some_and(|target| target.state == TargetState::Poisoned)
    }

    /// A target in service that holds a slot's shards, as far as the map can know. While the slot is not whole, those written since it
    /// moved are on its target alone, and the others on any of its sources: all of them have to be in service.
    pub fn guaranteed_holder(&self, slot: &Slot) -> Option<TargetId> {
        let mut all = std::iter::once(&slot.target).chain(&slot.sources);
        let first = slot.sources.first().unwrap_or(&slot.target);
        all.all(|target| self.is_usable(*target)).then_some(*first)
    }

    /// The number of groups with all 14 targets usable and no slot moving.
    pub fn groups_at_full_width(&self) -> usize {
        let is_full_width = |row: &&PlacementGroup| {
            row.slots.iter().all(|slot| slot.sources.is_empty() && self.is_usable(slot.target))
        };
        self.groups.iter().filter(is_full_width).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{Digest, LeaseId, MetaGroupId, Override, StripeId};

    fn map() -> ClusterMap {
        let node = |id: u32| {
            let endpoints = vec![format!("tcp:127.0.0.1:{}", 7000 + id)];
            (NodeId(id), Node { endpoints, rack: format!("r{}", id % 2), state: NodeState::Up })
        };
        let target = |id: u32| (TargetId(id), Target { node: NodeId(id), weight: 1, state: TargetState::Up });
        let slot = |id: usize| Slot { target: TargetId(id as u32), sources: Vec::new() };
        ClusterMap {
            epoch: Epoch(3),
            nodes: (0..15).map(node).collect(),
            targets: (0..15).map(target).collect(),
            groups: vec![PlacementGroup { slots: std::array::from_fn(slot) }],
        }
    }

    fn stripe(overrides: Vec<Override>) -> StripeRow {
        let id = StripeId { meta_group: MetaGroupId(1), lease: LeaseId(1), counter: 1 };
        let digests = [Digest([0; 16]); TOTAL_SHARDS];
        StripeRow { id, group: GroupId(0), epoch: Epoch(3), data_bytes: 1, live_bytes: 1, digests, overrides }
    }

    #[test]
    fn holders_are_override_or_home_then_sources() {
        let mut map = map();
        map.groups[0].slots[2].sources = vec![TargetId(14), TargetId(9)];
        let two = ShardIndex::new(2).unwrap();
        let holders = |map: &ClusterMap, stripe: &StripeRow| {
            map.holders(stripe, two).map(|target| target.0).collect::<Vec<_>>()
        };
        assert_eq!(holders(&map, &stripe(Vec::new())), [2, 14, 9]);
        assert_eq!(holders(&map, &stripe(vec![Override { index: two, target: TargetId(7) }])), [7]);
        assert_eq!(holders(&map, &StripeRow { group: GroupId(99), ..stripe(Vec::new()) }), [0u32; 0]);
        map.targets.get_mut(&TargetId(14)).unwrap().state = TargetState::Poisoned;
        assert_eq!(holders(&map, &stripe(Vec::new())), [2, 9, 14], "a lost target is tried last");
        map.targets.get_mut(&TargetId(2)).unwrap().state = TargetState::Poisoned;
        map.groups[0].slots[2].sources.clear();
        assert_eq!(
            holders(&map, &stripe(Vec::new())),
            [2],
            "a lost target that still has the slot is returned"
        );
    }

    #[test]
    fn moving_slot_needs_target_and_all_sources() {
        let mut map = map();
        let slot = |sources: &[u32]| Slot {
            target: TargetId(2),
            sources: sources.iter().copied().map(TargetId).collect(),
        };
        let holder = |map: &ClusterMap, sources| map.guaranteed_holder(&slot(sources)).map(|target| target.0);
        assert_eq!((holder(&map, &[]), holder(&map, &[14, 9])), (Some(2), Some(14)));
        map.nodes.get_mut(&NodeId(9)).unwrap().state = NodeState::Down;
        assert_eq!((holder(&map, &[14]), holder(&map, &[14, 9])), (Some(14), None));
        map.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Down;
        assert_eq!(holder(&map, &[14]), None, "shards written since the move are only on the target");
    }

    #[test]
    fn full_width_needs_usable_targets_and_no_moves() {
        let mut map = map();
        assert_eq!(map.groups_at_full_width(), 1);
        map.groups[0].slots[0].sources = vec![TargetId(14)];
        assert_eq!(map.groups_at_full_width(), 0);
        map.groups[0].slots[0].sources.clear();
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Down;
        assert_eq!(map.groups_at_full_width(), 0);
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Up;
        map.targets.get_mut(&TargetId(4)).unwrap().state = TargetState::Poisoned;
        assert_eq!(map.groups_at_full_width(), 0);
        assert!(!map.is_usable(TargetId(99)), "an unknown target is unusable");
    }

    #[test]
    fn map_round_trips_and_truncation_does_not_panic() {
        let map = map();
        let bytes = map.to_bytes();
        assert_eq!(ClusterMap::from_bytes(&bytes), Ok(map));
        for cut in 0..bytes.len() {
            assert!(ClusterMap::from_bytes(&bytes[..cut]).is_err());
        }
    }
}

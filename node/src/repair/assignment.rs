//! What a map asks of this node: which shards of a stripe have to come to be on its targets.

use super::postponed::Failed;
use crate::stripe_table::{Fallback, Rows};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_placement::{ClusterMap, NodeState, Slot};
use tenfour_types::{GroupId, ShardIndex, StripeRow, TargetId};

/// A shard that belongs on one of this node's targets and may not be there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Wanted {
    pub(super) index: ShardIndex,
    /// Its home.
    pub(super) target: TargetId,
    /// Where an override says that it is.
    pub(super) away: Option<TargetId>,
}

/// By one map.
pub(super) struct Assignment<'a> {
    map: &'a ClusterMap,
    mine: BTreeSet<TargetId>,
    /// Slots that are not whole and whose target is here.
    moving: BTreeMap<(GroupId, ShardIndex), TargetId>,
    left_out: Option<&'a Failed>,
}

impl<'a> Assignment<'a> {
    pub(super) fn new(map: &'a ClusterMap, mine: impl Iterator<Item = TargetId>) -> Self {
        let mine: BTreeSet<TargetId> = mine.collect();
        let mut moving = BTreeMap::new();
        for (group, row) in (0..).map(GroupId).zip(&map.groups) {
            for (index, slot) in ShardIndex::all().zip(&row.slots) {
                if !slot.sources.is_empty() && mine.contains(&slot.target) {
                    moving.insert((group, index), slot.target);
                }
            }
        }
        Self { map, mine, moving, left_out: None }
    }

    /// Without what is not tried now.
    pub(super) fn without(mut self, left_out: &'a Failed) -> Self {
        self.moving.retain(|slot, _| !left_out.slots.contains(slot));
        self.left_out = Some(left_out);
        self
    }

    /// The slots that repair has to say that they are whole.
    pub(super) fn moving(&self) -> &BTreeMap<(GroupId, ShardIndex), TargetId> {
        &self.moving
    }

    /// Whether a newer map gives this node slots whose shards were lost, and which are not among these.
    pub(super) fn lacks_losses_of(&self, newer: &ClusterMap) -> bool {
        let is_gone = |source: &TargetId| {
            let node = newer.node_of(*source).and_then(|node| newer.nodes.get(&node));
            newer.is_lost(*source) || node.is_none_or(|node| node.state == NodeState::Out)
        };
        let is_lost = |(group, index): &(GroupId, ShardIndex)| {
            newer.row(*group).is_some_and(|row| row.slot(*index).sources.iter().any(is_gone))
        };
        let is_known = |slot: &(GroupId, ShardIndex)| {
            self.moving.contains_key(slot)
                || self.left_out.is_some_and(|left_out| left_out.slots.contains(slot))
        };
        let newer = Assignment::new(newer, self.mine.iter().copied());
        newer.moving.keys().any(|slot| !is_known(slot) && is_lost(slot))
    }

    /// What selects the rows that have [`Assignment::wanted`] shards.
    fn selectors(&self) -> Vec<StripeSelector> {
        let slots = (0..).map(GroupId).zip(&self.map.groups).flat_map(|(group, row)| {
            ShardIndex::all().zip(&row.slots).map(move |(index, slot)| (group, index, slot))
        });
        let is_moving = |slot: (GroupId, ShardIndex)| self.moving.contains_key(&slot);
        let selector = |(group, index, _): (GroupId, ShardIndex, &Slot)| match is_moving((group, index)) {
            true => StripeSelector::Group(group),
            false => StripeSelector::AwayFrom(group, index),
        };
        slots.filter(|(_, _, slot)| self.mine.contains(&slot.target)).map(selector).collect()
    }

    /// The rows that have [`Assignment::wanted`] shards; others may come too.
    pub(super) fn rows(&self, metadata: &Metadata) -> Rows {
        let fallback = if self.moving.is_empty() { Fallback::Away } else { Fallback::All };
        Rows::at(metadata, self.selectors(), fallback)
    }

    /// The shards of a stripe that are this node's business.
    pub(super) fn wanted(&self, row: &StripeRow) -> Vec<Wanted> {
        let wanted = |index| {
            let target = self.map.home(row, index).filter(|home| self.mine.contains(home))?;
            let away = row.override_of(index);
            let is_tried = self.left_out.is_none_or(|left_out| !left_out.has(row.id, index));
            let is_moving = self.moving.contains_key(&(row.group, index));
            let is_wanted =
                ((away.is_some() && is_tried) || is_moving) && !self.map.is_better_away(row, index);
            is_wanted.then_some(Wanted { index, target, away })
        };
        ShardIndex::all().filter_map(wanted).collect()
    }

    /// How urgent a stripe is: the lower, the fewer further losses it survives.
    pub(super) fn rank(&self, row: &StripeRow) -> usize {
        self.map.redundancy(row).survives.map_or(0, |more| more + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Node, PlacementGroup, Target, TargetState};
    use tenfour_types::{Digest, Epoch, LeaseId, MetaGroupId, NodeId, Override, StripeId};

    fn map() -> ClusterMap {
        let mut map = ClusterMap::default();
        for id in 0..15 {
            let node = Node { endpoints: Vec::new(), rack: "r".to_owned(), state: NodeState::Up };
            map.nodes.insert(NodeId(id), node);
            map.targets.insert(TargetId(id), Target { node: NodeId(id), weight: 1, state: TargetState::Up });
        }
        let slot = |id: usize| Slot { target: TargetId(id as u32), sources: Vec::new() };
        map.groups = vec![PlacementGroup { slots: std::array::from_fn(slot) }; 2];
        map
    }

    fn stripe(group: u32, overrides: &[(usize, u32)]) -> StripeRow {
        let id = StripeId { meta_group: MetaGroupId(1), lease: LeaseId(1), counter: 1 };
        let overrides = overrides
            .iter()
            .map(|(index, target)| Override {
                index: ShardIndex::new(*index).unwrap(),
                target: TargetId(*target),
            })
            .collect();
        let digests = [Digest([0; 16]); 14];
        StripeRow {
            id,
            group: GroupId(group),
            epoch: Epoch(1),
            data_bytes: 1,
            live_bytes: 1,
            digests,
            overrides,
        }
    }

    #[test]
    fn a_nodes_business_is_what_belongs_on_its_targets_and_may_not_be_there() {
        let mut map = map();
        map.groups[0].slots[3].sources = vec![TargetId(14)];
        map.groups[0].slots[4].sources = vec![TargetId(14)];
        let assignment = Assignment::new(&map, [TargetId(3), TargetId(5)].into_iter());
        let three = ShardIndex::new(3).unwrap();
        assert_eq!(
            assignment.moving().iter().map(|(slot, target)| (*slot, *target)).collect::<Vec<_>>(),
            [((GroupId(0), three), TargetId(3))]
        );
        let wanted = |row: &StripeRow| {
            assignment
                .wanted(row)
                .into_iter()
                .map(|wanted| (wanted.index.get(), wanted.target.0, wanted.away.map(|target| target.0)))
                .collect::<Vec<_>>()
        };
        assert_eq!(wanted(&stripe(0, &[])), [(3, 3, None)]);
        assert_eq!(wanted(&stripe(1, &[])), []);
        assert_eq!(
            wanted(&stripe(1, &[(5, 9), (6, 3)])),
            [(5, 5, Some(9))],
            "what lies here and belongs elsewhere is not"
        );
        assert_eq!(wanted(&stripe(0, &[(3, 9)])), [(3, 3, Some(9))]);
        assert_eq!(wanted(&stripe(9, &[(3, 9)])), [], "a row that the map does not know");
        let mut narrow = map.clone();
        narrow.groups[1].slots[..5].iter_mut().for_each(|slot| slot.target = TargetId(5));
        let spread: Vec<_> = (0..5).map(|index| (index, index as u32)).collect();
        let of_narrow = Assignment::new(&narrow, std::iter::once(TargetId(5)));
        assert_eq!(of_narrow.wanted(&stripe(1, &spread)), [], "it would be on fewer nodes");
        let five = ShardIndex::new(5).unwrap();
        let away = |group, index| StripeSelector::AwayFrom(GroupId(group), index);
        assert_eq!(
            assignment.selectors(),
            [StripeSelector::Group(GroupId(0)), away(0, five), away(1, three), away(1, five)]
        );
    }

    #[test]
    fn what_failed_is_left_out_and_what_went_elsewhere_since_is_not() {
        let mut map = map();
        map.groups[0].slots[3].sources = vec![TargetId(14)];
        let (three, mut failed) = (ShardIndex::new(3).unwrap(), Failed::default());
        let (lost, mut later) = (stripe(0, &[(3, 9)]), stripe(0, &[(3, 9)]));
        later.id.counter += 1;
        failed.add(&lost, three);
        let assignment = Assignment::new(&map, std::iter::once(TargetId(3))).without(&failed);
        assert_eq!([&lost, &later].map(|row| assignment.wanted(row).len()), [0, 1]);
        assert!(assignment.moving().is_empty(), "it is not called whole");
        let away = |group| StripeSelector::AwayFrom(GroupId(group), three);
        assert_eq!(assignment.selectors(), [away(0), away(1)], "its other copies are not looked at");
        let mut newer = map.clone();
        newer.targets.get_mut(&TargetId(14)).unwrap().state = TargetState::Poisoned;
        assert!(!assignment.lacks_losses_of(&newer), "it is known");
    }

    #[test]
    fn only_a_loss_that_a_round_does_not_know_of_cuts_it_short() {
        let mut map = map();
        map.groups[0].slots[3].sources = vec![TargetId(14)];
        let old = map.clone();
        let assignment = Assignment::new(&old, std::iter::once(TargetId(3)));
        map.targets.get_mut(&TargetId(14)).unwrap().state = TargetState::Poisoned;
        map.groups[1].slots[4].sources = vec![TargetId(14)];
        assert!(!assignment.lacks_losses_of(&map), "it is at it already, and the other one is not its own");
        map.groups[1].slots[3].sources = vec![TargetId(13)];
        assert!(!assignment.lacks_losses_of(&map), "it merely moves");
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Out;
        assert!(assignment.lacks_losses_of(&map));
        map.nodes.get_mut(&NodeId(13)).unwrap().state = NodeState::Up;
        map.groups[1].slots[3].sources = vec![TargetId(14)];
        assert!(assignment.lacks_losses_of(&map));
    }

    #[test]
    fn the_stripe_that_survives_the_least_comes_first() {
        let mut map = map();
        map.nodes.get_mut(&NodeId(9)).unwrap().state = NodeState::Down;
        let assignment = Assignment::new(&map, std::iter::once(TargetId(3)));
        let (plain, narrow) = (stripe(1, &[]), stripe(1, &[(3, 4), (5, 4)]));
        assert!(assignment.rank(&narrow) < assignment.rank(&plain));
        (0..5).for_each(|node| map.nodes.get_mut(&NodeId(node)).unwrap().state = NodeState::Down);
        assert_eq!(Assignment::new(&map, std::iter::empty()).rank(&plain), 0);
    }
}

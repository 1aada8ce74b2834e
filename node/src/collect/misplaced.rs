//! Copies that are where they belong, which are nearly all: metadata tells which stripes a target's placement groups have, a list for thousands of copies, and
//! is asked about the others one by one.
//!
//! Invariant: a copy is only left out here that [`Worker::sort`] would not call garbage either.

use super::{CollectError, Worker};
use crate::store::Held;
use crate::stripe_table::before;
use std::collections::{BTreeSet, HashMap};
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};
use tenfour_placement::ClusterMap;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{GroupId, Level, ShardIndex, StripeId, TargetId};

/// The slots of one target.
pub(super) struct TargetSlots(BTreeSet<(GroupId, ShardIndex)>);

impl TargetSlots {
    pub(super) fn of(map: &ClusterMap, target: TargetId) -> Self {
        let slots = (0..).map(GroupId).zip(&map.groups).flat_map(|(group, row)| {
            ShardIndex::all().zip(&row.slots).map(move |(index, slot)| ((group, index), slot.target))
        });
        Self(slots.filter(|(_, home)| *home == target).map(|(slot, _)| slot).collect())
    }

    fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<GroupId> = self.0.iter().map(|(group, _)| *group).collect();
        groups.dedup();
        groups
    }
}

impl Worker {
    /// Those of some copies, which are in the order of their stripes, that are not at home or have no row.
    pub(super) async fn misplaced(
        &self,
        slots: &TargetSlots,
        copies: Vec<Held>,
    ) -> Result<Vec<Held>, CollectError> {
        // Older replicas do not know the question, and the bug is in the answer to the other one.
        if self.metadata.level() == Level::FIRST || is_planted(Bug::NoPin) {
            return Ok(copies);
        }
        let (groups, mut named) = (slots.groups(), HashMap::<StripeId, GroupId>::new());
        for some in copies.chunk_by(|one, next| one.key.stripe.meta_group == next.key.stripe.meta_group) {
            let (Some(first), Some(last)) = (some.first(), some.last()) else { continue };
            let (group, upto) = (first.key.stripe.meta_group, Some(last.key.stripe));
            if !self.metadata.index_groups().contains(&group) {
                continue;
            }
            let (after, most) = (before(first.key.stripe), 2 * some.len() as u32);
            for group in self.metadata.groups_of_stripes(group) {
                let query = IndexQuery::StripeIds { groups: groups.clone(), after, upto, most };
                match self.metadata.query(group, query).await?.answer {
                    IndexAnswer::StripeIds(told) => {
                        named.extend(told.into_iter().flat_map(|told| told.found));
                    }
                    _ => return Err(CollectError::Answer),
                }
            }
        }
        let is_home = |held: &Held| {
            named.get(&held.key.stripe).is_some_and(|group| slots.0.contains(&(*group, held.key.index)))
        };
        Ok(copies.into_iter().filter(|held| !is_home(held)).collect())
    }
}

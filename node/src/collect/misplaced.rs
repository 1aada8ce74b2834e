//! Filters out copies that are on their home disk (the disk that the map assigns to their slot),
//! which is nearly all of them. One metadata query lists the stripes of a disk's placement groups
//! for thousands of copies, so that only the rest need individual lookups.
//!
//! Invariant: a copy is filtered out only if [`Worker::classify`] would not treat it as garbage
//! either.

use super::{CollectError, Worker};
use crate::store::StoredCopy;
use crate::stripe_table::predecessor;
use std::collections::{BTreeSet, HashMap};
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_placement::ClusterMap;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{DiskId, Level, PlacementGroupId, ShardIndex, StripeId};

/// The slots of one disk.
pub(super) struct DiskSlots(BTreeSet<(PlacementGroupId, ShardIndex)>);

impl DiskSlots {
    pub(super) fn new(map: &ClusterMap, disk_id: DiskId) -> Self {
        let slots = (0..)
            .map(PlacementGroupId)
            .zip(&map.groups)
            .flat_map(|(group, row)| {
                ShardIndex::all()
                    .zip(&row.slots)
                    .map(move |(index, slot)| ((group, index), slot.disk))
            });
        Self(
            slots
                .filter(|(_, home)| *home == disk_id)
                .map(|(slot_key, _)| slot_key)
                .collect(),
        )
    }

    fn groups(&self) -> Vec<PlacementGroupId> {
        let mut groups: Vec<PlacementGroupId> = self.0.iter().map(|(group, _)| *group).collect();
        groups.dedup();
        groups
    }
}

impl Worker {
    /// Returns the copies that are not on their home disk or have no stripe row. `copies` must be
    /// sorted by stripe.
    pub(super) async fn find_misplaced(
        &self,
        slots: &DiskSlots,
        copies: Vec<StoredCopy>,
    ) -> Result<Vec<StoredCopy>, CollectError> {
        // Older replicas do not support this query, and the planted bug affects only the per-stripe
        // lookup.
        if self.metadata.level() == Level::FIRST || is_planted(Bug::NoPin) {
            return Ok(copies);
        }
        let (groups, mut placement_group_of) =
            (slots.groups(), HashMap::<StripeId, PlacementGroupId>::new());
        for batch in copies
            .chunk_by(|previous, next| previous.key.stripe.meta_group == next.key.stripe.meta_group)
        {
            let (Some(first), Some(last)) = (batch.first(), batch.last()) else {
                continue;
            };
            let (group, up_to) = (first.key.stripe.meta_group, Some(last.key.stripe));
            if !self.metadata.index_groups().contains(&group) {
                continue;
            }
            let (cursor, limit) = (predecessor(first.key.stripe), 2 * batch.len() as u32);
            for group in self.metadata.groups_with_stripes_of(group) {
                let query = IndexQuery::StripeIds {
                    groups: groups.clone(),
                    after: cursor,
                    up_to,
                    limit,
                };
                match self.metadata.query(group, query).await?.response {
                    IndexResponse::StripeIds(page) => {
                        placement_group_of.extend(page.into_iter().flat_map(|page| page.items));
                    }
                    _ => return Err(CollectError::UnexpectedResponse),
                }
            }
        }
        let is_home = |copy: &StoredCopy| {
            placement_group_of
                .get(&copy.key.stripe)
                .is_some_and(|group| slots.0.contains(&(*group, copy.key.index)))
        };
        Ok(copies.into_iter().filter(|copy| !is_home(copy)).collect())
    }
}

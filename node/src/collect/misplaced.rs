//! Speeds up garbage collection by skipping the shards that are on their home disk. Terms:
//!
//! Nearly all copies are on their home disk. To recognise them, one metadata query lists the
//! stripes in the disk's placement groups. That query covers thousands of copies. Only the
//! remaining copies need a separate lookup of their stripe.
//!
//! Invariant: a copy is filtered out only if [`GcWorker::classify_copies`] would also keep it.

use super::{GcError, GcWorker};
use crate::store::StoredCopy;
use crate::stripe_table::previous_stripe_id;
use std::collections::{BTreeSet, HashMap};
use tenfour_metadata_client::api::queries;
use tenfour_placement::ClusterMap;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{DiskId, Level, PlacementGroupId, ShardIndex, StripeId};

/// The placement group slots that are assigned to one disk.
pub(super) struct DiskSlots(BTreeSet<(PlacementGroupId, ShardIndex)>);

impl DiskSlots {
    pub(super) fn new(map: &ClusterMap, disk_id: DiskId) -> Self {
        let slots = (0..).map(PlacementGroupId).zip(&map.groups).flat_map(
            |(placement_group_id, placement_group)| {
                ShardIndex::all()
                    .zip(&placement_group.slots)
                    .map(move |(index, slot)| ((placement_group_id, index), slot.disk))
            },
        );
        Self(
            slots
                .filter(|(_, slot_disk_id)| *slot_disk_id == disk_id)
                .map(|(slot_key, _)| slot_key)
                .collect(),
        )
    }

    fn distinct_placement_groups(&self) -> Vec<PlacementGroupId> {
        let mut placement_group_ids: Vec<PlacementGroupId> = self
            .0
            .iter()
            .map(|(placement_group_id, _)| *placement_group_id)
            .collect();
        placement_group_ids.dedup();
        placement_group_ids
    }
}

impl GcWorker {
    /// Returns the copies that are not on their home disk, or whose stripe has no metadata row.
    /// `copies` must be sorted by stripe.
    pub(super) async fn find_copies_needing_lookup(
        &self,
        home_slots: &DiskSlots,
        copies: Vec<StoredCopy>,
    ) -> Result<Vec<StoredCopy>, GcError> {
        // Skip the filter at the first cluster feature level, which lacks the `StripeIds` query.
        // Also skip it if a test has enabled the deliberate bug `VerifiedCopyNotPinned`, because
        // the filter would hide that bug.
        if self.metadata.level() == Level::FIRST || is_planted(Bug::VerifiedCopyNotPinned) {
            return Ok(copies);
        }
        let placement_group_ids = home_slots.distinct_placement_groups();
        let mut placement_group_by_stripe = HashMap::<StripeId, PlacementGroupId>::new();
        for meta_group_copies in copies
            .chunk_by(|previous, next| previous.key.stripe.meta_group == next.key.stripe.meta_group)
        {
            let (Some(first_copy), Some(last_copy)) =
                (meta_group_copies.first(), meta_group_copies.last())
            else {
                continue;
            };
            let meta_group_id = first_copy.key.stripe.meta_group;
            let last_stripe_id = Some(last_copy.key.stripe);
            if !self.metadata.index_groups().contains(&meta_group_id) {
                continue;
            }
            let after_stripe_id = previous_stripe_id(first_copy.key.stripe);
            let limit = 2 * meta_group_copies.len() as u32;
            for queried_meta_group_id in self.metadata.group_with_descendants(meta_group_id) {
                let query = queries::StripeIds {
                    placement_groups: placement_group_ids.clone(),
                    after: after_stripe_id,
                    up_to: last_stripe_id,
                    limit,
                };
                let page = self
                    .metadata
                    .query(queried_meta_group_id, query)
                    .await?
                    .response;

                placement_group_by_stripe.extend(page.into_iter().flat_map(|page| page.items));
            }
        }
        let is_on_home_disk = |copy: &StoredCopy| {
            placement_group_by_stripe
                .get(&copy.key.stripe)
                .is_some_and(|placement_group_id| {
                    home_slots
                        .0
                        .contains(&(*placement_group_id, copy.key.index))
                })
        };
        Ok(copies
            .into_iter()
            .filter(|copy| !is_on_home_disk(copy))
            .collect())
    }
}

//! Classifies the shards stored on a disk as garbage or needed, using their stripes' metadata rows
//! and the cluster map. Terms:
//!
//! Invariant: the decision to tombstone a copy always uses a cluster map that was fetched after the
//! stripe rows. The map may therefore be newer than a row. This is safe for two reasons:
//!
//! - When a slot moves to another disk, the map shows the move as complete only after every
//!   metadata group has committed it.
//! - A row that was written under an older map records each shard's actual disk as a placement
//!   override.
//!
//! `docs/ARCHITECTURE.md` defines the terms.

use super::{GcError, GcWorker};
use crate::store::StoredCopy;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{STRIPE_STATES_MAX, StripeState};
use tenfour_metadata_client::api::queries;
use tenfour_placement::ClusterMap;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{DiskId, MetaGroupId, ShardIndex, StripeId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MapSource {
    /// The node's cached map. It may be stale, so use it only to find candidates for tombstoning.
    Cached,
    /// The newest map, fetched after the stripe rows. Required before tombstoning.
    Latest,
}

#[derive(Default, Debug)]
pub(super) struct CopyClassification {
    pub(super) garbage_copies: Vec<StoredCopy>,
    /// Number of copies whose stripe is not committed yet, but may still be committed.
    pub(super) undecided_count: u64,
    /// Number of copies whose stripe the metadata service cannot classify (`StripeState::Unknown`).
    /// They are kept.
    pub(super) unknown_count: u64,
    /// For each metadata group that was queried, the lowest applied Raft log index among its
    /// responses.
    pub(super) applied_indexes: BTreeMap<MetaGroupId, u64>,
}

impl GcWorker {
    /// Classifies a disk's copies, which must be sorted by stripe.
    pub(super) async fn classify_copies(
        &self,
        disk_id: DiskId,
        sorted_copies: &[StoredCopy],
        map_source: MapSource,
    ) -> Result<CopyClassification, GcError> {
        let mut classification = CopyClassification::default();
        let mut stripe_ids: Vec<StripeId> =
            sorted_copies.iter().map(|copy| copy.key.stripe).collect();
        stripe_ids.dedup();
        let mut stripe_states = BTreeMap::new();
        for group_stripe_ids in
            stripe_ids.chunk_by(|previous, next| previous.meta_group == next.meta_group)
        {
            for stripe_id_batch in group_stripe_ids.chunks(STRIPE_STATES_MAX) {
                let Some(meta_group_id) = stripe_id_batch.first().map(|stripe| stripe.meta_group)
                else {
                    continue;
                };
                if !self.metadata.index_groups().contains(&meta_group_id) {
                    continue;
                }
                let response = self
                    .metadata
                    .query(
                        meta_group_id,
                        queries::StripeStates {
                            stripes: stripe_id_batch.to_vec(),
                        },
                    )
                    .await?;
                let states = response.response;
                if states.len() != stripe_id_batch.len() {
                    return Err(GcError::UnexpectedResponse);
                }
                stripe_states.extend(stripe_id_batch.iter().copied().zip(states));
                let min_applied_index = classification
                    .applied_indexes
                    .entry(meta_group_id)
                    .or_insert(response.applied_index);
                *min_applied_index = response.applied_index.min(*min_applied_index);
            }
        }
        let map = match map_source {
            MapSource::Cached => self.metadata.map(),
            MapSource::Latest => self.metadata.refresh_map().await?,
        };
        // Skip the shards of metadata backups. They have no stripe rows, and `BackupRetention`
        // deletes them.
        for copy in sorted_copies
            .iter()
            .filter(|copy| !copy.key.stripe.is_backup())
        {
            let stripe_state = stripe_states
                .get(&copy.key.stripe)
                .unwrap_or(&StripeState::Unknown);
            match stripe_state {
                #[cfg(feature = "planted-bugs")]
                StripeState::Undecided if by_clock::is_expired(copy.key.stripe) => {
                    classification.garbage_copies.push(*copy);
                }
                StripeState::Undecided => classification.undecided_count += 1,
                StripeState::Unknown => classification.unknown_count += 1,
                _ if is_copy_needed(&map, stripe_state, copy.key.index, disk_id) => {}
                _ => classification.garbage_copies.push(*copy),
            }
        }
        Ok(classification)
    }
}

/// Returns whether readers may need the copy of shard `shard_index` on `disk_id`, now or after a
/// pending repair commits. If an object still references the stripe, the copy is needed in any of
/// these cases:
///
/// - A placement override points to this disk.
/// - The shard's slot is assigned to this disk.
/// - The shard's slot is still being moved away from this disk.
fn is_copy_needed(
    map: &ClusterMap,
    stripe_state: &StripeState,
    shard_index: ShardIndex,
    disk_id: DiskId,
) -> bool {
    match stripe_state {
        StripeState::Garbage => false,
        StripeState::Undecided | StripeState::Unknown => true,
        StripeState::Referenced {
            placement_group: placement_group_id,
            overrides,
        } => {
            let is_override_disk = overrides
                .iter()
                .any(|entry| (entry.index, entry.disk) == (shard_index, disk_id));
            is_override_disk
                || map
                    .placement_group(*placement_group_id)
                    .is_none_or(|placement_group| {
                        let slot = placement_group.slot(shard_index);
                        let has_override =
                            || overrides.iter().any(|entry| entry.index == shard_index);
                        (slot.disk == disk_id
                            && !(is_planted(Bug::VerifiedCopyNotPinned) && has_override()))
                            || slot.sources.contains(&disk_id)
                    })
        }
    }
}

/// A deliberate bug that the simulation tests must detect: an uncommitted stripe is treated as
/// garbage after a timeout.
#[cfg(feature = "planted-bugs")]
mod by_clock {
    use super::{Bug, StripeId, is_planted};
    use parking_lot::Mutex;
    use std::collections::BTreeMap;
    use std::time::{Duration, SystemTime};

    const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);
    static FIRST_SEEN_AT: Mutex<BTreeMap<StripeId, SystemTime>> = Mutex::new(BTreeMap::new());

    /// Wrongly assumes that a stripe first seen long ago will never be committed.
    pub(super) fn is_expired(stripe_id: StripeId) -> bool {
        let elapsed_since =
            |first_seen_at: &SystemTime| first_seen_at.elapsed().unwrap_or_default();
        is_planted(Bug::GcByTimeout)
            && elapsed_since(
                FIRST_SEEN_AT
                    .lock()
                    .entry(stripe_id)
                    .or_insert_with(SystemTime::now),
            ) > COMMIT_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{PlacementGroup, Slot};
    use tenfour_types::{PlacementGroupId, PlacementOverride};

    #[test]
    fn copy_is_needed_on_every_disk_a_reader_may_try() {
        let make_slot = |disk_number: usize| Slot {
            disk: DiskId(disk_number as u32),
            sources: Vec::new(),
        };
        let mut map = ClusterMap {
            groups: vec![PlacementGroup {
                slots: std::array::from_fn(make_slot),
            }],
            ..ClusterMap::default()
        };
        map.groups[0].slots[3].sources = vec![DiskId(40), DiskId(41)];
        let shard_index = |index| ShardIndex::new(index).unwrap();
        let overrides = vec![PlacementOverride {
            index: shard_index(5),
            disk: DiskId(50),
        }];
        let referenced_state = |placement_group_number| StripeState::Referenced {
            placement_group: PlacementGroupId(placement_group_number),
            overrides: overrides.clone(),
        };
        let is_needed = |stripe_state: &StripeState, index, disk_id| {
            is_copy_needed(&map, stripe_state, shard_index(index), DiskId(disk_id))
        };
        let stripe_state = referenced_state(0);
        for (index, disk_id, expected) in [
            (3, 3, true),
            (3, 41, true),
            (4, 40, false),
            (4, 3, false),
            (5, 50, true),
            (5, 5, true), // Repair may have found the shard on its slot's disk and be about to clear the override.
            (6, 50, false),
        ] {
            assert_eq!(
                is_needed(&stripe_state, index, disk_id),
                expected,
                "shard {index} on disk {disk_id}"
            );
        }
        assert!(
            is_needed(&referenced_state(9), 3, 77),
            "a copy should be kept if its placement group is missing from the map"
        );
        assert!(
            is_needed(&StripeState::Undecided, 3, 77) && is_needed(&StripeState::Unknown, 3, 77)
        );
        assert!(!is_needed(&StripeState::Garbage, 3, 3));
    }
}

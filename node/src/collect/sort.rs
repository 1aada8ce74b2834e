//! Which of some copies are garbage, by what metadata says of their stripes and by a map.
//!
//! Invariant: what is to be buried is judged by a map that was asked for after the rows. A slot that is whole in it became so when every
//! index group had committed its move, and so for every row: one that was written by an older map has an override.

use super::{CollectError, Worker};
use crate::store::Held;
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{FATES_MAX, StripeFate};
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};
use tenfour_placement::ClusterMap;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{MetaGroupId, ShardIndex, StripeId, TargetId};

/// How the map is come by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum By {
    /// The one that this node knows: good enough for a first look.
    KnownMap,
    /// The newest, asked for after the rows.
    NewestMap,
}

/// Copies, sorted.
#[derive(Default, Debug)]
pub(super) struct Sorted {
    pub(super) garbage: Vec<Held>,
    /// Of stripes that a commit may still name.
    pub(super) open: u64,
    /// Of stripes that metadata has never heard of.
    pub(super) unknown: u64,
    /// The log index that each group had applied when it was asked.
    pub(super) applied: BTreeMap<MetaGroupId, u64>,
}

impl Worker {
    /// Sorts copies of a target, which are in the order of their stripes.
    pub(super) async fn sort(
        &self,
        target: TargetId,
        copies: &[Held],
        by: By,
    ) -> Result<Sorted, CollectError> {
        let mut sorted = Sorted::default();
        let mut stripes: Vec<StripeId> = copies.iter().map(|held| held.key.stripe).collect();
        stripes.dedup();
        let mut fates = BTreeMap::new();
        for group in stripes.chunk_by(|one, next| one.meta_group == next.meta_group) {
            for asked in group.chunks(FATES_MAX) {
                let Some(group) = asked.first().map(|stripe| stripe.meta_group) else { continue };
                if !self.metadata.index_groups().contains(&group) {
                    continue;
                }
                let answer =
                    self.metadata.query(group, IndexQuery::Fates { stripes: asked.to_vec() }).await?;
                let IndexAnswer::Fates(told) = answer.answer else { return Err(CollectError::Answer) };
                if told.len() != asked.len() {
                    return Err(CollectError::Answer);
                }
                fates.extend(asked.iter().copied().zip(told));
                let applied = sorted.applied.entry(group).or_insert(answer.applied);
                *applied = answer.applied.min(*applied);
            }
        }
        let map = match by {
            By::KnownMap => self.metadata.map(),
            By::NewestMap => self.metadata.refresh_map().await?,
        };
        // Backups of the metadata have no rows; who keeps them removes them.
        for held in copies.iter().filter(|held| !held.key.stripe.is_backup()) {
            let fate = fates.get(&held.key.stripe).unwrap_or(&StripeFate::Unknown);
            match fate {
                #[cfg(feature = "planted-bugs")]
                StripeFate::Open if by_clock::is_given_up(held.key.stripe) => sorted.garbage.push(*held),
                StripeFate::Open => sorted.open += 1,
                StripeFate::Unknown => sorted.unknown += 1,
                _ if is_needed(&map, fate, held.key.index, target) => {}
                _ => sorted.garbage.push(*held),
            }
        }
        Ok(sorted)
    }
}

/// Whether somebody may look for the copy on this target, now or by a word of repair that is still on its way: an override names it,
/// or the shard's slot is here, or was here and is not whole elsewhere.
fn is_needed(map: &ClusterMap, fate: &StripeFate, index: ShardIndex, target: TargetId) -> bool {
    match fate {
        StripeFate::Gone => false,
        StripeFate::Open | StripeFate::Unknown => true,
        StripeFate::Named { group, overrides } => {
            let is_override = overrides.iter().any(|away| (away.index, away.target) == (index, target));
            is_override
                || map.row(*group).is_none_or(|row| {
                    let slot = row.slot(index);
                    let is_away = || overrides.iter().any(|away| away.index == index);
                    (slot.target == target && !(is_planted(Bug::NoPin) && is_away()))
                        || slot.sources.contains(&target)
                })
        }
    }
}

/// A planted bug.
#[cfg(feature = "planted-bugs")]
mod by_clock {
    use super::{Bug, StripeId, is_planted};
    use parking_lot::Mutex;
    use std::collections::BTreeMap;
    use std::time::{Duration, SystemTime};

    const PATIENCE: Duration = Duration::from_millis(500);
    static SEEN: Mutex<BTreeMap<StripeId, SystemTime>> = Mutex::new(BTreeMap::new());

    /// Whether a stripe was first seen so long ago that nobody waits for its commit any more, as one may think.
    pub(super) fn is_given_up(stripe: StripeId) -> bool {
        let since = |seen: &SystemTime| seen.elapsed().unwrap_or_default();
        is_planted(Bug::CollectByClock)
            && since(SEEN.lock().entry(stripe).or_insert_with(SystemTime::now)) > PATIENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{PlacementGroup, Slot};
    use tenfour_types::{GroupId, Override};

    #[test]
    fn a_copy_is_needed_where_anybody_may_look_for_it() {
        let slot = |id: usize| Slot { target: TargetId(id as u32), sources: Vec::new() };
        let mut map = ClusterMap {
            groups: vec![PlacementGroup { slots: std::array::from_fn(slot) }],
            ..ClusterMap::default()
        };
        map.groups[0].slots[3].sources = vec![TargetId(40), TargetId(41)];
        let at = |index| ShardIndex::new(index).unwrap();
        let away = vec![Override { index: at(5), target: TargetId(50) }];
        let named = |group| StripeFate::Named { group: GroupId(group), overrides: away.clone() };
        let is_needed = |fate: &StripeFate, index, target| is_needed(&map, fate, at(index), TargetId(target));
        let row = named(0);
        for (index, target, needed) in [
            (3, 3, true),
            (3, 41, true),
            (4, 40, false),
            (4, 3, false),
            (5, 50, true),
            (5, 5, true), // Repair may have found it there, and be about to say so.
            (6, 50, false),
        ] {
            assert_eq!(is_needed(&row, index, target), needed, "{index} on {target}");
        }
        assert!(is_needed(&named(9), 3, 77), "a row of a placement group that the map does not know");
        assert!(is_needed(&StripeFate::Open, 3, 77) && is_needed(&StripeFate::Unknown, 3, 77));
        assert!(!is_needed(&StripeFate::Gone, 3, 3));
    }
}

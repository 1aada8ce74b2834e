//! Groups the candidates of a scan by stripe. The scan is in key order, so a stripe's objects may
//! turn up anywhere in it.

use std::collections::BTreeMap;
use tenfour_encryption::stored_bytes;
use tenfour_metadata_client::api::index::{ReclaimCandidate, RepackCandidate, is_worth_reclaiming};
use tenfour_types::{Shape, StripeId};

/// Stripes are ranked by the share of their space that is live, in this many steps. Within a step
/// they are in write order, so that freed shards are adjacent, and cheap to compact.
const RANK_COUNT: u64 = 8;

/// A stripe that wastes space, and its objects.
#[derive(Debug)]
pub(super) struct SparseStripe {
    pub(super) id: StripeId,
    pub(super) objects: Vec<RepackCandidate>,
    live_bytes: u64,
    disk_bytes: u64,
}

impl SparseStripe {
    /// Whether moving `objects` frees the stripe.
    fn is_complete(&self) -> bool {
        let lengths = self.objects.iter().map(|object| object.extent.bytes);
        lengths.map(u64::from).sum::<u64>() >= self.live_bytes
    }

    fn rank(&self) -> (u64, StripeId) {
        (
            self.live_bytes * RANK_COUNT / self.disk_bytes.max(1),
            self.id,
        )
    }

    /// Assumes that the objects are encrypted, so that a gain is never overestimated.
    fn stored_bytes(&self) -> usize {
        let lengths = self.objects.iter().map(|object| object.extent.bytes);
        lengths.map(|bytes| stored_bytes(bytes as usize)).sum()
    }
}

#[derive(Default)]
pub(super) struct SparseStripes {
    stripes: BTreeMap<StripeId, SparseStripe>,
    object_count: usize,
}

impl SparseStripes {
    pub(super) fn add(&mut self, candidate: ReclaimCandidate) {
        let id = candidate.object.extent.stripe;
        let stripe = self.stripes.entry(id).or_insert_with(|| SparseStripe {
            id,
            objects: Vec::new(),
            live_bytes: 0,
            disk_bytes: candidate.stripe_disk_bytes.into(),
        });
        stripe.live_bytes = stripe.live_bytes.max(candidate.stripe_live_bytes.into());
        stripe.objects.push(candidate.object);
        self.object_count += 1;
    }

    pub(super) fn object_count(&self) -> usize {
        self.object_count
    }

    /// Removes and returns the stripes whose objects have all been found, emptiest first. Of the
    /// others, keeps the emptiest, with at most `kept_objects_max` objects.
    pub(super) fn take_complete(&mut self, kept_objects_max: usize) -> Vec<SparseStripe> {
        let mut stripes: Vec<_> = std::mem::take(self).stripes.into_values().collect();
        stripes.sort_by_key(SparseStripe::rank);
        let (complete, incomplete): (Vec<_>, Vec<_>) =
            stripes.into_iter().partition(SparseStripe::is_complete);
        for stripe in incomplete {
            if self.object_count + stripe.objects.len() > kept_objects_max {
                break;
            }
            self.object_count += stripe.objects.len();
            self.stripes.insert(stripe.id, stripe);
        }
        complete
    }
}

/// Returns how many of the first `stripes` fit into one new stripe; at least one.
pub(super) fn batch_len(stripes: &[SparseStripe], shape: Shape, objects_max: usize) -> usize {
    let mut data_bytes = 0;
    let mut object_count = 0;
    let fitting_stripes = stripes.iter().take_while(|stripe| {
        data_bytes += stripe.stored_bytes();
        object_count += stripe.objects.len();
        data_bytes <= shape.data_bytes_max() && object_count <= objects_max
    });
    fitting_stripes.count().max(1)
}

/// Whether writing the objects of `stripes` in `shape` takes clearly less space than it frees.
pub(super) fn frees_space(stripes: &[&SparseStripe], shape: Shape) -> bool {
    let data_bytes: usize = stripes.iter().map(|stripe| stripe.stored_bytes()).sum();
    let stripe_count = data_bytes.div_ceil(shape.data_bytes_max()).max(1);
    let written_bytes = stripe_count * shape.disk_bytes(data_bytes.div_ceil(stripe_count));
    let freed_bytes = stripes.iter().map(|stripe| stripe.disk_bytes).sum();
    is_worth_reclaiming(written_bytes as u64, freed_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{BucketId, Extent, LeaseId, MetaGroupId, ObjectKey, VersionId};

    const OBJECT_BYTES: u32 = 200_000;

    /// An object of a stripe that was written with ten.
    fn candidate(counter: u64, live_object_count: u32) -> ReclaimCandidate {
        let stripe = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter,
        };
        ReclaimCandidate {
            object: RepackCandidate {
                bucket: BucketId(1),
                key: ObjectKey::new("key").unwrap(),
                version_id: VersionId::new(1, 2),
                extent: Extent {
                    stripe,
                    offset: 0,
                    bytes: OBJECT_BYTES,
                },
            },
            stripe_live_bytes: live_object_count * OBJECT_BYTES,
            stripe_disk_bytes: Shape::FULL.disk_bytes(10 * OBJECT_BYTES as usize) as u32,
        }
    }

    fn counters(stripes: &[SparseStripe]) -> Vec<u64> {
        stripes.iter().map(|stripe| stripe.id.counter).collect()
    }

    #[test]
    fn stripe_is_rewritten_only_once_all_its_objects_are_found() {
        let mut stripes = SparseStripes::default();
        for (counter, live_count, found_count) in [(1, 5, 5), (2, 1, 1), (3, 8, 4), (4, 3, 2)] {
            (0..found_count).for_each(|_| stripes.add(candidate(counter, live_count)));
        }
        assert_eq!(counters(&stripes.take_complete(3)), [2, 1]);
        assert_eq!(stripes.object_count(), 2, "only the emptiest stripe fits");
        stripes.add(candidate(4, 3));
        (0..4).for_each(|_| stripes.add(candidate(3, 8)));
        assert_eq!(counters(&stripes.take_complete(0)), [4]);
    }

    #[test]
    fn batch_fits_a_stripe_and_is_written_only_for_a_gain() {
        let mut stripes = SparseStripes::default();
        (0..90).for_each(|number| stripes.add(candidate(number / 9, 9)));
        let stripes = stripes.take_complete(0);
        assert_eq!(batch_len(&stripes, Shape::FULL, 128), 5);
        assert_eq!(batch_len(&stripes, Shape::FULL, 20), 2);
        assert_eq!(batch_len(&stripes, Shape::NARROWEST, 128), 1);
        let batch: Vec<_> = stripes[..2].iter().collect();
        assert!(frees_space(&batch, Shape::FULL));
        assert!(!frees_space(&batch, Shape::new(4).unwrap()));
    }
}

//! Maps an object's bytes to positions in a stripe's data shards. A stripe is a part of an object
//! that is erasure-coded as one unit. This module only does arithmetic, and owns no buffers.
//!
//! Data shard `i` holds `shard_bytes` contiguous bytes of the stripe, starting at offset `i *
//! shard_bytes`. A byte range therefore touches as few shards as possible. The end of the stripe is
//! padded with zeros.
//!
//! The alternative is to interleave the data across the shards in 64 KiB units. That would improve
//! the encoder's cache hit rate, but it would spread a 1 MiB range over ten nodes. In measurements,
//! reading an interleaved range took 1.5 times the CPU time of reading a contiguous one.
//!
//! Invariant: every returned range lies within its stripe or shard.

use std::ops::Range;

use tenfour_types::Shape;
use tenfour_types::limits::CRC_BLOCK_BYTES;

/// The dimensions of a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct StripeGeometry {
    /// Number of object bytes in the stripe, from 1 to `STRIPE_DATA_BYTES_MAX`.
    pub data_bytes: usize,
    /// Payload size of each shard: `data_bytes` divided by the number of data shards, rounded up by
    /// [`Shape::shard_bytes`].
    pub shard_bytes: usize,
    /// The stripe's erasure-code layout, which sets its number of data shards.
    pub shape: Shape,
}

impl StripeGeometry {
    /// Returns the geometry of a 10+4 stripe with `data_bytes` object bytes, or `None` if
    /// `data_bytes` is zero or exceeds `STRIPE_DATA_BYTES_MAX`.
    #[must_use]
    pub fn new(data_bytes: usize) -> Option<Self> {
        Self::with_shape(data_bytes, Shape::FULL)
    }

    /// Like [`new`](Self::new), but for a stripe with any number of data shards. Returns `None` if
    /// `data_bytes` is zero or exceeds what `shape` can hold.
    #[must_use]
    pub fn with_shape(data_bytes: usize, shape: Shape) -> Option<Self> {
        (1..=shape.data_bytes_max())
            .contains(&data_bytes)
            .then(|| Self {
                data_bytes,
                shard_bytes: shape.shard_bytes(data_bytes),
                shape,
            })
    }

    /// Returns the range of the stripe's data that one data shard stores. The range is empty if
    /// that shard is all padding.
    #[must_use]
    pub const fn shard_data_range(&self, shard_index: usize) -> Range<usize> {
        let start = shard_index.saturating_mul(self.shard_bytes);
        let end = start.saturating_add(self.shard_bytes);
        let data_end = self.data_bytes;
        (if start < data_end { start } else { data_end })..(if end < data_end {
            end
        } else {
            data_end
        })
    }

    /// Returns the part of each data shard that `range` overlaps, in shard order. `range` is a byte
    /// range of the stripe's data, and is clamped to the end of that data. No returned part is
    /// empty.
    pub fn shard_ranges(&self, range: Range<usize>) -> impl Iterator<Item = ShardRange> + use<> {
        let geometry = *self;
        let end = range.end.min(self.data_bytes);
        let start = range.start.min(end);
        let first_shard_index = start / self.shard_bytes;
        let shard_indices = if start == end {
            0..0
        } else {
            first_shard_index..end.div_ceil(self.shard_bytes)
        };
        shard_indices.map(move |shard_index| {
            let shard_data_range = geometry.shard_data_range(shard_index);
            let range_in_shard = start.max(shard_data_range.start) - shard_data_range.start
                ..end.min(shard_data_range.end) - shard_data_range.start;
            ShardRange {
                shard: shard_index,
                within: range_in_shard,
            }
        })
    }
}

/// A part of one data shard's payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardRange {
    /// Index of the data shard, 0 to 9.
    pub shard: usize,
    /// Byte range within the shard's payload.
    pub within: Range<usize>,
}

/// Expands `range`, a byte range within a shard's payload, to CRC block boundaries. The result
/// never extends past `shard_bytes`, because the payload's last block may be partial.
#[must_use]
pub fn align_to_crc_blocks(range: Range<usize>, shard_bytes: usize) -> Range<usize> {
    let end = range.end.min(shard_bytes);
    let start = range.start.min(end);
    let aligned_start = start - start % CRC_BLOCK_BYTES;
    let aligned_end = if start == end {
        aligned_start
    } else {
        end.div_ceil(CRC_BLOCK_BYTES)
            .saturating_mul(CRC_BLOCK_BYTES)
    };
    aligned_start..aligned_end.min(shard_bytes)
}

/// Former name of [`align_to_crc_blocks`].
#[deprecated(note = "renamed to `align_to_crc_blocks`")]
#[must_use]
pub fn whole_blocks(range: Range<usize>, shard_bytes: usize) -> Range<usize> {
    align_to_crc_blocks(range, shard_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tenfour_types::limits::{
        DATA_SHARDS, SHARD_ALIGN_BYTES, SHARD_BYTES_MAX, STRIPE_DATA_BYTES_MAX,
    };

    use super::*;

    #[test]
    fn geometry_handles_boundary_sizes() {
        assert_eq!(StripeGeometry::new(0), None);
        assert_eq!(StripeGeometry::new(STRIPE_DATA_BYTES_MAX + 1), None);
        let full_stripe = StripeGeometry::new(STRIPE_DATA_BYTES_MAX).unwrap();
        assert_eq!(full_stripe.shard_bytes, SHARD_BYTES_MAX);
        assert_eq!(full_stripe.shard_ranges(0..usize::MAX).count(), DATA_SHARDS);
        assert_eq!(full_stripe.shard_ranges(5..5).count(), 0);
        let one_byte_stripe = StripeGeometry::new(1).unwrap();
        let ranges: Vec<_> = one_byte_stripe.shard_ranges(0..usize::MAX).collect();
        assert_eq!(
            ranges,
            [ShardRange {
                shard: 0,
                within: 0..1
            }]
        );
        assert_eq!(one_byte_stripe.shard_data_range(usize::MAX), 1..1);
        assert!(align_to_crc_blocks(usize::MAX..usize::MAX, 640).is_empty());
    }

    proptest! {
        #[test]
        fn touched_ranges_cover_the_requested_range_exactly(
            data_bytes in prop_oneof![1..2000_usize, 1..200_000_usize],
            ends in any::<[prop::sample::Index; 2]>(),
        ) {
            let geometry = StripeGeometry::new(data_bytes).unwrap();
            prop_assert!(geometry.shard_bytes * DATA_SHARDS >= data_bytes);
            prop_assert!(geometry.shard_bytes.is_multiple_of(SHARD_ALIGN_BYTES));
            let [first_end, second_end] = ends.map(|end| end.index(data_bytes + 1));
            let range = first_end.min(second_end)..first_end.max(second_end);
            let mut next_offset = range.start;
            for shard_range in geometry.shard_ranges(range.clone()) {
                prop_assert!(!shard_range.within.is_empty() && shard_range.within.end <= geometry.shard_bytes);
                prop_assert_eq!(shard_range.shard * geometry.shard_bytes + shard_range.within.start, next_offset);
                next_offset += shard_range.within.len();
            }
            prop_assert_eq!(next_offset, range.end);
            let total_bytes: usize = (0..DATA_SHARDS).map(|shard| geometry.shard_data_range(shard).len()).sum();
            prop_assert_eq!(total_bytes, data_bytes);
        }

        #[test]
        fn whole_blocks_cover_the_range(cache_lines in 1..1000_usize, ends in any::<[prop::sample::Index; 2]>()) {
            let shard_bytes = cache_lines * 64;
            let [first_end, second_end] = ends.map(|end| end.index(shard_bytes + 1));
            let range = first_end.min(second_end)..first_end.max(second_end);
            let blocks = align_to_crc_blocks(range.clone(), shard_bytes);
            prop_assert!(blocks.start <= range.start && range.end <= blocks.end || range.is_empty());
            prop_assert!(blocks.start.is_multiple_of(CRC_BLOCK_BYTES) || blocks.is_empty());
            prop_assert!(blocks.end.is_multiple_of(CRC_BLOCK_BYTES) || blocks.end == shard_bytes || blocks.is_empty());
            prop_assert!(blocks.len() < range.len() + 2 * CRC_BLOCK_BYTES);
        }
    }
}

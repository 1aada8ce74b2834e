//! The shape of a stripe: how many of the ten data shards it stores.
//!
//! A *shortened* stripe stores only the first *k* data shards, plus all four parity shards. The
//! other data shards are *omitted*. They count as all zeros, and are never stored, sent or read.
//!
//! The stored shards keep their indexes. Every shape therefore uses the same erasure code, and
//! survives the loss of any four shards.

use crate::ShardIndex;
use crate::limits::{
    DATA_SHARDS, PARITY_SHARDS, SHARD_ALIGN_BYTES, SHARD_BYTES_MAX, SHARD_BYTES_MIN,
};
use crate::record::record_bytes;
use std::fmt;
use std::ops::RangeInclusive;

/// The fixed cost of writing one shard, expressed as bytes of disk space. Each write costs a
/// message, a flush and an entry in the disk's shard index. [`Shape::cheapest`] accepts up to this
/// much extra disk space to write one shard fewer.
///
/// The value must be below 16 KiB, so that a 4 KiB object is stored as 2+4 (data + parity shards)
/// and not as 1+4. With 2+4, the object takes 24 KiB. With 1+4, it takes 40 KiB, because each shard
/// and its header then need two disk blocks.
const WRITE_COST_BYTES: usize = 12 << 10;

/// The number of data shards that a stripe stores, from 1 to 10. A shape with more data shards is
/// *wider*, and compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Shape(u8);

impl Shape {
    /// 10+4, the only shape below feature level 4.
    pub const FULL: Self = Self(DATA_SHARDS as u8);
    /// 1+4.
    pub const NARROWEST: Self = Self(1);

    /// Returns `None` unless `data_shard_count` is from 1 to 10.
    pub const fn new(data_shard_count: usize) -> Option<Self> {
        if data_shard_count >= 1 && data_shard_count <= DATA_SHARDS {
            Some(Self(data_shard_count as u8))
        } else {
            None
        }
    }

    /// Returns all shapes, narrowest first.
    pub fn all() -> impl DoubleEndedIterator<Item = Self> + Clone {
        (1..=DATA_SHARDS as u8).map(Self)
    }

    /// Returns the number of stored data shards, which is also the number of shards that a
    /// reconstruction reads.
    pub const fn data_shard_count(self) -> usize {
        self.0 as usize
    }

    /// Returns the number of stored shards, including parity.
    pub const fn total_shard_count(self) -> usize {
        self.data_shard_count() + PARITY_SHARDS
    }

    /// Whether the shard is stored, as opposed to omitted.
    pub const fn stores_shard(self, index: ShardIndex) -> bool {
        index.get() < self.data_shard_count() || !index.is_data()
    }

    /// Returns the indexes of the stored shards, in order.
    pub fn shards(self) -> impl Iterator<Item = ShardIndex> {
        ShardIndex::all().filter(move |index| self.stores_shard(*index))
    }

    /// Returns the largest number of object bytes in a stripe.
    pub const fn data_bytes_max(self) -> usize {
        self.data_shard_count() * SHARD_BYTES_MAX
    }

    /// Returns the payload size of each shard of a stripe that holds `data_bytes`. The data is
    /// divided evenly among the data shards. The result is rounded up to a multiple of
    /// `SHARD_ALIGN_BYTES`, and is at least `SHARD_BYTES_MIN`.
    pub fn shard_bytes(self, data_bytes: usize) -> usize {
        data_bytes
            .div_ceil(self.data_shard_count())
            .next_multiple_of(SHARD_ALIGN_BYTES)
            .max(SHARD_BYTES_MIN)
    }

    /// Returns the total disk space, including parity, of a stripe that holds `data_bytes`.
    pub fn disk_bytes(self, data_bytes: usize) -> usize {
        self.total_shard_count() * record_bytes(self.shard_bytes(data_bytes))
    }

    /// Returns the part of `disk_bytes` that is data rather than parity.
    pub const fn bytes_excluding_parity(self, disk_bytes: u64) -> u64 {
        disk_bytes / self.total_shard_count() as u64 * self.data_shard_count() as u64
    }

    /// Returns the allowed shape that stores `data_bytes` at the lowest cost in writes and disk
    /// space. The result never takes more space than the widest allowed shape.
    pub fn cheapest(allowed_shapes: &RangeInclusive<Self>, data_bytes: usize) -> Self {
        let widest_shape = *allowed_shapes.end();
        let is_candidate = |shape: &Self| {
            allowed_shapes.contains(shape)
                && data_bytes <= shape.data_bytes_max()
                && shape.disk_bytes(data_bytes) <= widest_shape.disk_bytes(data_bytes)
        };
        let cost = |shape: &Self| {
            let disk_bytes = shape.disk_bytes(data_bytes);
            (
                disk_bytes + shape.total_shard_count() * WRITE_COST_BYTES,
                disk_bytes,
            )
        };
        Self::all()
            .filter(is_candidate)
            .min_by_key(cost)
            .unwrap_or(widest_shape)
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{PARITY_SHARDS}", self.0)
    }
}
impl fmt::Debug for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_stripe_stores_leading_data_shards_and_all_parity() {
        let indexes: Vec<usize> = Shape(2).shards().map(ShardIndex::get).collect();
        assert_eq!(indexes, [0, 1, 10, 11, 12, 13]);
        assert!(Shape::FULL.shards().eq(ShardIndex::all()));
        assert_eq!((Shape::new(0), Shape::new(11)), (None, None));
    }

    #[test]
    fn cheapest_shape_uses_fewer_shards_for_small_stripes() {
        let all_shapes = Shape::NARROWEST..=Shape::FULL;
        for (data_bytes, expected_data_shard_count, expected_disk_kib) in [
            (1, 1, 20),
            (3904, 1, 20),
            (3905, 2, 24),
            (4096, 2, 24),
            (7808, 2, 24),
            (8192, 3, 28),
            (100 << 10, 9, 156),
            (1 << 20, 10, 1456),
        ] {
            let shape = Shape::cheapest(&all_shapes, data_bytes);
            assert_eq!(
                (shape.data_shard_count(), shape.disk_bytes(data_bytes) >> 10),
                (expected_data_shard_count, expected_disk_kib),
                "{data_bytes} bytes"
            );
        }
        assert_eq!(
            Shape::cheapest(&(Shape::FULL..=Shape::FULL), 1),
            Shape::FULL
        );
        assert_eq!(
            Shape::cheapest(&(Shape::NARROWEST..=Shape(4)), 1 << 20),
            Shape(4)
        );
    }
}

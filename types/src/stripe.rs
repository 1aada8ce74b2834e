//! Stripe metadata. The metadata service stores one row per stripe in its stripe table. The row
//! gives the locations and digests of the stripe's shards.

use crate::limits::TOTAL_SHARDS;
use crate::shard::{ShardKey, ShardRef};
use crate::{Digest, DiskId, Epoch, PlacementGroupId, Shape, ShardIndex, StripeId, Wire};
use serde::{Deserialize, Serialize};

/// An override records the location of a shard that is not on its home disk. The home disk is the
/// disk that the stripe's placement group assigns to the shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementOverride {
    pub index: ShardIndex,
    /// The disk that holds the shard.
    pub disk: DiskId,
}

/// One row of the stripe table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StripeRow {
    pub id: StripeId,
    /// The stripe's placement group, which is an ordered list of disks. Shard *i* is on the *i*-th
    /// disk, unless `overrides` has an entry for that shard.
    pub group: PlacementGroupId,
    /// The epoch of the cluster map when the stripe was written.
    pub epoch: Epoch,
    /// Bytes of object data, from 1 to [`Shape::data_bytes_max`]. Any remaining space in the data
    /// shards is padded with zeros.
    pub data_bytes: u32,
    /// Bytes of the stripe's data that object versions still refer to.
    pub live_bytes: u32,
    /// The digest of each shard, or [`StripeRow::OMITTED_DIGEST`].
    pub digests: [Digest; TOTAL_SHARDS],
    /// The shards that are not on their home disks.
    pub overrides: Vec<PlacementOverride>,
}

impl StripeRow {
    /// Marks a data shard as omitted. A stripe with fewer than 10 data shards has this value in
    /// `digests` for each data shard that it does not store.
    ///
    /// The value is part of the on-disk format from feature level 4 on. No real digest equals it,
    /// so older rows are correctly read as 10+4 stripes.
    pub const OMITTED_DIGEST: Digest = Digest(*b"shard not stored");

    /// Returns the stripe's shape, which is the number of data shards that it stores. That is the
    /// number of digests before the first `OMITTED_DIGEST`, or 10 if there is none.
    pub fn shape(&self) -> Shape {
        let is_next_shard_omitted = |shape: &Shape| {
            self.digests.get(shape.data_shard_count()) == Some(&Self::OMITTED_DIGEST)
        };
        Shape::all()
            .find(is_next_shard_omitted)
            .unwrap_or(Shape::FULL)
    }
    /// Whether `digests`, `data_bytes` and `overrides` are all consistent with the stripe's shape.
    pub fn is_well_formed(&self) -> bool {
        let shape = self.shape();
        (1..=shape.data_bytes_max()).contains(&(self.data_bytes as usize))
            && ShardIndex::all().zip(&self.digests).all(|(index, digest)| {
                shape.stores_shard(index) == (*digest != Self::OMITTED_DIGEST)
            })
            && self
                .overrides
                .iter()
                .all(|entry| shape.stores_shard(entry.index))
    }
    /// Returns the indexes of the stored shards, in order.
    pub fn shards(&self) -> impl Iterator<Item = ShardIndex> + use<> {
        self.shape().shards()
    }
    pub fn shard_key(&self, index: ShardIndex) -> ShardKey {
        ShardKey {
            stripe: self.id,
            index,
            digest: self.digests[index.get()],
        }
    }
    pub fn shard_ref(&self, index: ShardIndex, disk: DiskId) -> ShardRef {
        ShardRef {
            stripe: self.id,
            index,
            disk,
            digest: self.digests[index.get()],
        }
    }
    /// Returns the payload size of each shard.
    pub fn shard_bytes(&self) -> usize {
        self.shape().shard_bytes(self.data_bytes as usize)
    }
    /// Returns the stripe's total disk space, including parity.
    pub fn disk_bytes(&self) -> usize {
        self.shape().disk_bytes(self.data_bytes as usize)
    }
    /// Returns the disk that holds shard `index`, or `None` if the shard is on its home disk.
    pub fn override_for(&self, index: ShardIndex) -> Option<DiskId> {
        self.overrides
            .iter()
            .find(|entry| entry.index == index)
            .map(|entry| entry.disk)
    }
}

impl Wire for StripeRow {
    const NAME: &'static str = "stripe row";
}

/// Returns the shard payload size for a 10+4 stripe that holds `data_bytes`.
pub fn shard_bytes(data_bytes: usize) -> usize {
    Shape::FULL.shard_bytes(data_bytes)
}

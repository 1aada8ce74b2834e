//! Rows of the stripe table: the locations and digests of a stripe's 14 shards.

use crate::limits::{SHARD_ALIGN_BYTES, SHARD_BYTES_MIN, TOTAL_SHARDS};
use crate::{Digest, DiskId, Epoch, PlacementGroupId, ShardIndex, StripeId, Wire};
use serde::{Deserialize, Serialize};

/// The location of a shard that is not on its home disk (the disk that its placement group
/// assigns).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Override {
    pub index: ShardIndex,
    /// The disk that holds the shard.
    pub disk: DiskId,
}

/// One row of the stripe table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StripeRow {
    pub id: StripeId,
    /// The placement group. Shard *i* is on the group's disk *i*, unless it has an override.
    pub group: PlacementGroupId,
    /// The map epoch at which the stripe was written.
    pub epoch: Epoch,
    /// Bytes of object data, from 1 to 10 × `SHARD_BYTES_MAX`. The rest of the data shards is zero
    /// padding.
    pub data_bytes: u32,
    /// Bytes that manifests refer to.
    pub live_bytes: u32,
    /// The digest of each shard.
    pub digests: [Digest; TOTAL_SHARDS],
    /// The shards that are not on their home disks.
    pub overrides: Vec<Override>,
}

impl StripeRow {
    /// Returns the payload size of each of the 14 shards.
    pub fn shard_bytes(&self) -> usize {
        shard_bytes(self.data_bytes as usize)
    }
    /// Returns the disk of the shard's override, if it has one.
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

/// Returns the shard payload size for a stripe of `data_bytes`: a tenth, rounded up to whole cache
/// lines, and at least `SHARD_BYTES_MIN`.
pub fn shard_bytes(data_bytes: usize) -> usize {
    data_bytes
        .div_ceil(crate::limits::DATA_SHARDS)
        .next_multiple_of(SHARD_ALIGN_BYTES)
        .max(SHARD_BYTES_MIN)
}

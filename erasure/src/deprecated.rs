//! Deprecated names from release 0.1.0, kept so that existing programs still compile.

use std::ops::Range;
use std::sync::Arc;

use crate::geometry::{ShardRange, StripeGeometry};
use crate::{
    BlockSums, Codec, RebuiltShard, ReconstructionPlan, SourceShard, all_codecs, best_codec,
    codec_by_name,
};

/// Former name of [`SourceShard`].
#[deprecated(note = "renamed to `SourceShard`")]
pub type Source<'a> = SourceShard<'a>;

/// Former name of [`RebuiltShard`].
#[deprecated(note = "renamed to `RebuiltShard`")]
pub type Rebuilt<'a> = RebuiltShard<'a>;

/// Former name of [`ReconstructionPlan`].
#[deprecated(note = "renamed to `ReconstructionPlan`")]
pub type Plan = ReconstructionPlan;

/// Former name of [`best_codec`].
#[deprecated(note = "renamed to `best_codec`")]
#[must_use]
pub fn best() -> Arc<dyn Codec> {
    best_codec()
}

/// Former name of [`all_codecs`].
#[deprecated(note = "renamed to `all_codecs`")]
#[must_use]
pub fn all() -> Vec<Arc<dyn Codec>> {
    all_codecs()
}

/// Former name of [`codec_by_name`].
#[deprecated(note = "renamed to `codec_by_name`")]
#[must_use]
pub fn by_name(name: &str) -> Option<Arc<dyn Codec>> {
    codec_by_name(name)
}

impl BlockSums {
    /// Former name of [`Self::can_hold`].
    #[deprecated(note = "renamed to `can_hold`")]
    #[must_use]
    pub const fn fits(payload_bytes: usize) -> bool {
        Self::can_hold(payload_bytes)
    }
}

impl StripeGeometry {
    /// Former name of [`Self::shard_data_range`].
    #[deprecated(note = "renamed to `shard_data_range`")]
    #[must_use]
    pub const fn shard_data(&self, shard_index: usize) -> Range<usize> {
        self.shard_data_range(shard_index)
    }

    /// Former name of [`Self::shard_ranges`].
    #[deprecated(note = "renamed to `shard_ranges`")]
    pub fn touched(&self, range: Range<usize>) -> impl Iterator<Item = ShardRange> + use<> {
        self.shard_ranges(range)
    }
}

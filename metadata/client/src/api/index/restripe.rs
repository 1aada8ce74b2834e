//! Types for restriping, which rewrites an object version's data into stripes of another shape. A
//! stripe's shape is its number of data shards.

use serde::{Deserialize, Serialize};
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::{CommandId, Extent, Shape, StripeRow};

/// The number of stripe rows of each shape, including stripes that hold only overwritten or deleted
/// data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShapeCounts([u64; DATA_SHARDS]);

impl ShapeCounts {
    pub fn get(&self, shape: Shape) -> u64 {
        self.0[shape.data_shard_count() - 1]
    }

    pub fn get_mut(&mut self, shape: Shape) -> &mut u64 {
        &mut self.0[shape.data_shard_count() - 1]
    }

    /// Returns the number of stripes that have more data shards than `shape`.
    pub fn count_wider_than(&self, shape: Shape) -> u64 {
        Shape::all()
            .filter(|other_shape| *other_shape > shape)
            .map(|other_shape| self.get(other_shape))
            .sum()
    }

    /// Returns the widest shape in use, or `None` if there are no stripes.
    pub fn widest(&self) -> Option<Shape> {
        Shape::all().rfind(|shape| self.get(*shape) > 0)
    }
}

/// A copy of a version's data, or of one of its parts. The copy is stored in new stripes that are
/// durable but not yet committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestripedCopy {
    /// The `Manifest::version` of the data that was copied. The restripe command fails with
    /// `PreconditionFailed` if the manifest has changed since then.
    pub source_manifest_version: CommandId,
    /// The part number, for a multipart object.
    pub part_number: Option<u32>,
    /// The extents that hold the copied data, in object order.
    pub extents: Vec<Extent>,
    /// The rows of the stripes that `extents` refers to.
    pub stripes: Vec<StripeRow>,
}

//! Counts of stripes by shape, and the new data of a version that is restriped.

use serde::{Deserialize, Serialize};
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::{CommandId, Extent, Shape, StripeRow};

/// The number of stripe rows of each shape, including those that only replaced data references.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShapeCounts([u64; DATA_SHARDS]);

impl ShapeCounts {
    pub fn get(&self, shape: Shape) -> u64 {
        self.0[shape.data_shards() - 1]
    }

    pub fn get_mut(&mut self, shape: Shape) -> &mut u64 {
        &mut self.0[shape.data_shards() - 1]
    }

    /// Returns the number of stripes that are wider than `shape`.
    pub fn wider_than(&self, shape: Shape) -> u64 {
        Shape::all()
            .filter(|other| *other > shape)
            .map(|other| self.get(other))
            .sum()
    }

    /// Returns the widest shape in use, or `None` if there are no stripes.
    pub fn widest(&self) -> Option<Shape> {
        Shape::all().rfind(|shape| self.get(*shape) > 0)
    }
}

/// A copy of a version's data, or of one part, in new stripes that are durable but not yet
/// committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestripedCopy {
    /// The `Manifest::version` that was read. The command fails with `PreconditionFailed` if it has
    /// changed since.
    pub source: CommandId,
    /// The part number, for a multipart object.
    pub part: Option<u32>,
    /// All bytes in order.
    pub extents: Vec<Extent>,
    /// The stripes that the extents name.
    pub stripes: Vec<StripeRow>,
}

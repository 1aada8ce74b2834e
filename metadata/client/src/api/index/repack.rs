//! Candidates for repacking into shared stripes.

use serde::{Deserialize, Serialize};
use tenfour_types::{BucketId, Extent, ObjectKey, VersionId};

/// A small object version that is worth repacking: it is spread over too many nodes, or it keeps
/// the space of deleted objects from being reclaimed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Repackable {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub id: VersionId,
    /// The extent that holds all its data.
    pub extent: Extent,
}

/// A page of candidates, in row order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RepackPage {
    pub candidates: Vec<Repackable>,
    /// The last row scanned, if more follow.
    pub after: Option<Vec<u8>>,
}

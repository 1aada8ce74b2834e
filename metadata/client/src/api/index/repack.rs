//! Small objects that would lie better in a stripe with others.

use serde::{Deserialize, Serialize};
use tenfour_types::{BucketId, Extent, ObjectKey, VersionId};

/// A version whose reading asks too many nodes, or that keeps the space of others which are gone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Repackable {
    /// Its bucket.
    pub bucket: BucketId,
    /// Its key.
    pub key: ObjectKey,
    /// Which version.
    pub id: VersionId,
    /// Where all of its bytes are.
    pub extent: Extent,
}

/// Some of them, in the order of the group's rows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RepackPage {
    /// Those among the rows that were looked at.
    pub candidates: Vec<Repackable>,
    /// The last of these rows, if there are more after it.
    pub after: Option<Vec<u8>>,
}

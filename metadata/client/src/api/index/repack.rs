//! Candidates for repacking, which rewrites small objects into new stripes that they share with
//! other objects.

use serde::{Deserialize, Serialize};
use tenfour_types::{BucketId, Extent, ObjectKey, VersionId};

/// A version of a small object that is worth repacking, for one of two reasons. Either its data is
/// spread over too many nodes, or it keeps alive a stripe that also holds deleted objects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RepackCandidate {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub version_id: VersionId,
    /// The single extent that holds all of the version's data.
    pub extent: Extent,
}

/// A page of candidates, in row order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RepackPage {
    pub candidates: Vec<RepackCandidate>,
    /// The key of the last row scanned, after which the next page starts; `None` on the last page.
    pub next_cursor: Option<Vec<u8>>,
}

/// A small object in a stripe that wastes space.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReclaimCandidate {
    pub object: RepackCandidate,
    /// The total length of all extents that keep the stripe from being freed.
    pub stripe_live_bytes: u32,
    pub stripe_disk_bytes: u32,
}

/// Like [`RepackPage`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReclaimPage {
    pub candidates: Vec<ReclaimCandidate>,
    pub next_cursor: Option<Vec<u8>>,
}

/// Whether it pays to write `written_bytes` in order to free `freed_bytes`. The gain must be a
/// sixteenth, as for the compaction of a nearly full disk.
pub fn is_worth_reclaiming(written_bytes: u64, freed_bytes: u64) -> bool {
    written_bytes * 16 <= freed_bytes * 15
}

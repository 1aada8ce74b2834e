//! How far the rows of a group have been looked at for what their buckets' lifecycle rules let expire.

use serde::{Deserialize, Serialize};
use tenfour_types::{BucketId, ObjectKey};

/// A round over all rows of a group, at most one a day. Of two, the greater is the later one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct LifecycleRound {
    /// The midnight that began it, milliseconds since 1970; 0 when there was none yet.
    pub midnight_ms: u64,
    /// All rows were looked at.
    pub is_done: bool,
    /// Else it goes on in this bucket.
    pub bucket: BucketId,
    /// Behind this key; at the bucket's beginning when there is none.
    pub after: Option<ObjectKey>,
    /// Versions and uploads that were looked at.
    pub rows: u64,
    /// Of those, what expired and was removed.
    pub removed: u64,
}

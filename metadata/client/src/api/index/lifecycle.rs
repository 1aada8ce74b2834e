//! Progress of the daily scan that applies S3 lifecycle rules to the objects of one metadata Raft
//! group.

use serde::{Deserialize, Serialize};
use tenfour_types::{BucketId, ObjectKey};

/// The progress of a scan over all rows of a metadata group. There is at most one scan per day.
///
/// The fields are ordered so that the derived `Ord` ranks later progress higher.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct LifecycleScanProgress {
    /// Midnight of the day on which the scan started, in milliseconds since the Unix epoch; 0
    /// before the first scan.
    pub midnight_ms: u64,
    pub is_done: bool,
    /// The bucket in which an unfinished scan resumes.
    pub bucket: BucketId,
    /// The key after which the scan resumes; `None` at the start of the bucket.
    pub after_key: Option<ObjectKey>,
    /// Number of object versions and multipart uploads scanned.
    pub scanned_count: u64,
    /// Number of object versions and multipart uploads that expired and were removed.
    pub removed_count: u64,
}

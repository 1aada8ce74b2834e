//! Bucket usage and quota shares within one metadata Raft group. A bucket's objects are spread over
//! the groups, so its quota is divided into one share per group.

use serde::{Deserialize, Serialize};

/// Maximum number of buckets per usage query.
pub const USAGE_BUCKETS_MAX: usize = 4096;

/// Stored objects and bytes. Every version counts as an object, and a delete marker counts as an
/// empty one. Parts of unfinished uploads add to the bytes, but not to the objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    pub objects: u64,
    /// Logical bytes, as sent by clients.
    pub bytes: u64,
}

impl Usage {
    pub const fn of_object(bytes: u64) -> Self {
        Self { objects: 1, bytes }
    }

    /// The usage of uploaded parts, which count as bytes only.
    pub const fn of_parts(bytes: u64) -> Self {
        Self { objects: 0, bytes }
    }

    pub const fn saturating_add(self, other: Self) -> Self {
        Self {
            objects: self.objects.saturating_add(other.objects),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    pub const fn saturating_sub(self, other: Self) -> Self {
        Self {
            objects: self.objects.saturating_sub(other.objects),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// A metadata group's share of a bucket's quota. A field is `None` if it has no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaShare {
    pub max_objects: Option<u64>,
    pub max_bytes: Option<u64>,
}

/// A bucket's usage and quota share in one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BucketUsage {
    pub used: Usage,
    pub share: QuotaShare,
    /// Revision number of `share`. It increases when the quota is redistributed among the metadata
    /// groups.
    pub share_revision: u64,
}

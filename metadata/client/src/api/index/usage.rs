//! What buckets hold in a group, and how much of it may be stored there.

use serde::{Deserialize, Serialize};

/// Buckets that one query asks about at most.
pub const USAGE_BUCKETS_MAX: usize = 4096;

/// What is stored: all versions count, delete markers as objects without bytes, and the parts of unfinished uploads by their bytes alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// How many objects.
    pub objects: u64,
    /// Their bytes, as clients sent them.
    pub bytes: u64,
}

impl Usage {
    /// One object of so many bytes.
    pub const fn object(bytes: u64) -> Self {
        Self { objects: 1, bytes }
    }

    /// Bytes that are no object yet.
    pub const fn parts(bytes: u64) -> Self {
        Self { objects: 0, bytes }
    }

    /// Both together.
    pub const fn plus(self, other: Self) -> Self {
        Self {
            objects: self.objects.saturating_add(other.objects),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    /// What is more of it than of the other.
    pub const fn minus(self, other: Self) -> Self {
        Self {
            objects: self.objects.saturating_sub(other.objects),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// A group's share of a bucket's quota: `None` where there is no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaShare {
    /// How many objects there may be.
    pub objects: Option<u64>,
    /// How many bytes.
    pub bytes: Option<u64>,
}

/// A bucket in one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BucketUsage {
    /// What it holds there.
    pub used: Usage,
    /// How much it may.
    pub share: QuotaShare,
    /// Which dealing of shares that is from.
    pub revision: u64,
}

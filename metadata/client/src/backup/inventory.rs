//! The contents of the disks, as storage nodes report them to a restore.

use tenfour_types::{Digest, LeaseId, NodeId, ShardIndex, StripeId, TargetId};

/// A shard that a disk holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredShard {
    /// Of which stripe.
    pub stripe: StripeId,
    /// Which of the 14.
    pub index: ShardIndex,
    /// Its digest.
    pub digest: Digest,
    /// Where it is.
    pub target: TargetId,
    /// What it takes on the disk, bytes.
    pub bytes: u32,
}

/// What the disks say was in use.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UsedIds {
    /// The highest lease that any stripe was written under.
    pub lease: LeaseId,
    /// The highest number of a backup, whole or not.
    pub backup: u64,
    /// The targets that were found, and their nodes.
    pub targets: Vec<(NodeId, TargetId)>,
}

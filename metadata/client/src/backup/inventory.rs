//! The contents of the disks, as storage nodes report them to a restore.

use tenfour_types::{Digest, DiskId, LeaseId, NodeId, ShardIndex, StripeId};

/// A shard found on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredShard {
    pub stripe: StripeId,
    pub index: ShardIndex,
    pub digest: Digest,
    pub disk: DiskId,
    /// Size on disk in bytes.
    pub bytes: u32,
}

/// Ids that appear on the disks, which a restored cluster must not allocate again.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UsedIds {
    /// The highest lease id in any stripe id on the disks.
    pub highest_lease_id: LeaseId,
    /// The highest backup number, including incomplete backups.
    pub highest_backup_number: u64,
    /// The disks that were found, and their nodes.
    pub disks: Vec<(NodeId, DiskId)>,
}

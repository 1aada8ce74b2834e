//! What the storage nodes report about their disks' contents during a metadata restore.

use tenfour_types::{Digest, DiskId, LeaseId, NodeId, ShardIndex, StripeId};

/// A shard found on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredShard {
    pub stripe: StripeId,
    pub shard_index: ShardIndex,
    pub digest: Digest,
    pub disk: DiskId,
    /// Size on disk in bytes.
    pub bytes: u32,
}

/// Ids that appear on the disks, which a restored cluster must not allocate again.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UsedIds {
    /// The highest gateway lease id found on the disks. Each stripe id contains the id of the lease
    /// that wrote it.
    pub highest_lease_id: LeaseId,
    /// The highest backup number, including incomplete backups.
    pub highest_backup_number: u64,
    /// The disks that were found, and their nodes.
    pub disks: Vec<(NodeId, DiskId)>,
}

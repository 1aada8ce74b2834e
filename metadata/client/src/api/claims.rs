//! Node claims: which process serves a node, and how far its disks have been written. See
//! `docs/adr/0033-claims-and-disk-checks.md`.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_types::{DiskId, NodeId};

/// A process's exclusive right to serve a node. Each renewal replaces the whole claim.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeClaim {
    /// Increases with every renewal and every new holder. A process whose serial number is out of
    /// date has been replaced, or has itself gone back in time.
    pub serial: u64,
    /// Random. Distinguishes a retransmission from a rival's claim with the same serial number.
    pub nonce: u64,
    /// A hash of the holder's boot id, addresses and directories. Processes with the same location
    /// exclude each other by locking the disks.
    pub location: [u8; 8],
    /// Set when the holder has stopped serving.
    pub is_released: bool,
    pub disks: BTreeMap<DiskId, DiskProgress>,
    /// The disks that were complete when the holder closed them. Only their progress is final.
    pub closed_disks: BTreeSet<DiskId>,
}

/// How far a disk has been written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskProgress {
    /// All durable records have lower sequence numbers.
    pub sequence: u64,
    pub shard_count: u64,
    pub shard_bytes: u64,
}

/// A node's claim, and whether its holder is running.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClaimStatus {
    pub claim: Option<NodeClaim>,
    /// Time since the holder's last heartbeat. `None` if this leader has received none.
    pub holder_silence_ms: Option<u64>,
}

/// A disk in service whose shards are being compared with the stripe table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UnverifiedDisk {
    pub disk: DiskId,
    pub dir: String,
    /// Whether the disk is known to have lost shards that it had acknowledged.
    pub is_incomplete: bool,
    /// The shards that were found missing so far, and await repair.
    pub missing_shard_count: u64,
}

/// What the leader has heard about claims and unverified disks.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClaimsReport {
    /// Only the nodes that have any.
    pub unverified_disks: BTreeMap<NodeId, Vec<UnverifiedDisk>>,
    /// The IP addresses of running copies of a node that were rejected.
    pub rejected_copies: BTreeSet<(NodeId, String)>,
}

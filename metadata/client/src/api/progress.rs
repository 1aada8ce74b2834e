//! Progress of background work, which nodes report in every heartbeat. The progress is only
//! displayed by `tenfour status`, and no decisions depend on it.

use serde::{Deserialize, Serialize};
use tenfour_types::DiskId;

/// Progress of a node's repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RepairProgress {
    /// Number of shards that still have to be located or rebuilt. Includes only those that repair
    /// has counted so far.
    pub shards_left: u64,
    /// Shards rebuilt since the node started.
    pub shards_rebuilt: u64,
    pub bytes_rebuilt: u64,
    /// Bytes read from other nodes for rebuilding.
    pub bytes_read: u64,
    /// Current rebuild rate; 0 when idle.
    pub bytes_per_second: u64,
}

/// Progress of a node's garbage collection, counted since the process started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GcProgress {
    /// Number of completed rounds. A round is one pass over all the node's disks. Rounds that were
    /// skipped because nothing had changed are counted too.
    pub rounds: u64,
    /// Number of stored shards that were marked as deleted (tombstoned) because they were garbage.
    pub copies_tombstoned: u64,
    pub bytes_tombstoned: u64,
    /// Number of shards in the last round whose stripe is not committed yet, but may still be
    /// committed.
    pub copies_undecided: u64,
    /// Number of shards in the last round whose stripe is unknown to the metadata service. These
    /// shards are kept.
    pub copies_unknown: u64,
    /// Number of disks on which garbage collection is suspended, because the metadata may have been
    /// restored or reinitialised. The node suspects that if the metadata service's `StateMark`
    /// differs from the one stored on the disk.
    pub disks_suspended: u32,
    /// Bytes of tombstoned shards whose space has not been reclaimed yet.
    pub bytes_dead: u64,
    /// Bytes moved by compaction.
    pub bytes_moved: u64,
}

/// Progress of a node's scrub, over all its disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// Number of the latest completed scrub request
    /// ([`super::cluster::ClusterSuccess::ScrubRequestNumber`]). A request is complete once every
    /// disk in service has been read in full after the request was made.
    pub completed_request: u64,
    /// Number of disks being scrubbed.
    pub disks_in_progress: u32,
    /// Bytes read so far on the disks being scrubbed.
    pub bytes_read: u64,
    /// Total bytes to read on the disks being scrubbed.
    pub bytes_to_read: u64,
    /// Time since the least recently scrubbed disk finished its last scrub cycle. `None` if some
    /// disk has not completed a cycle.
    pub oldest_cycle_age_seconds: Option<u64>,
    /// Shards found intact since the node started.
    pub intact_shards: u64,
    /// Shards found damaged since the node started.
    pub damaged_shards: u64,
    /// Shards that the disk could not read.
    pub unreadable_shards: u64,
    /// Shards that should be on this node according to the metadata, but were not found.
    pub missing_shards: u64,
    /// Shards waiting to be rebuilt, including those whose damage was not found by the scrub.
    pub pending_rebuilds: u64,
}

/// A disk that its node is not serving.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OfflineDisk {
    pub disk: DiskId,
    /// The disk's directory; empty if none is configured.
    pub dir: String,
    /// Whether the disk is still being opened. If so, it will be served afterwards, and its shards
    /// are not lost.
    pub is_opening: bool,
    pub reason: String,
}

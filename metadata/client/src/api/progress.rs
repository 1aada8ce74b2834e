//! What nodes tell of their work in the background with every heartbeat, for `status`: data only, and nothing that anybody decides by.

use serde::{Deserialize, Serialize};
use tenfour_types::TargetId;

/// How far a node's repair is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RepairProgress {
    /// Shards that it has yet to find or rebuild, as far as it has counted them.
    pub shards_left: u64,
    /// Shards that it has rebuilt since it started.
    pub shards_rebuilt: u64,
    /// Their bytes.
    pub bytes_rebuilt: u64,
    /// Bytes that it has read from others for that.
    pub bytes_read: u64,
    /// Bytes a second that it rebuilds now; 0 when it rests.
    pub bytes_per_second: u64,
}

/// What a node's garbage collection has done, and what it knows of. Counts begin with the node's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GcProgress {
    /// How often it has looked at all copies of all its targets, or found that nothing has changed since it did.
    pub rounds: u64,
    /// Copies that it has buried since nobody needed them.
    pub copies_buried: u64,
    /// Their bytes.
    pub bytes_buried: u64,
    /// In the last round: copies of stripes that no object has and that a commit may still name.
    pub copies_open: u64,
    /// In the last round: copies that metadata has never heard of. They are kept.
    pub copies_unknown: u64,
    /// Targets on which nothing is collected, since metadata is not in the state that they know, or in a later one of it.
    pub targets_barred: u32,
    /// Bytes of buried copies whose space has not been used again yet.
    pub bytes_dead: u64,
    /// Bytes that were moved together to make space.
    pub bytes_moved: u64,
}

/// How far a node's scrubbing is, all its targets together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// The last wish ([`super::cluster::ClusterDone::Scrub`]) since which all targets in service were read from their first to their last shard.
    pub fulfilled: u64,
    /// Targets that are being read.
    pub running: u32,
    /// Bytes of shards read, and of all that there are, on those.
    pub bytes_read: u64,
    /// See `bytes_read`.
    pub bytes_to_read: u64,
    /// Seconds since the end of the last cycle, of the target for which that is longest ago; `None` when one has ended none yet.
    pub ended_seconds_ago: Option<u64>,
    /// Shards found whole since the node started.
    pub whole: u64,
    /// Copies found damaged since then.
    pub damaged: u64,
    /// Copies that the disk could not read.
    pub unreadable: u64,
    /// Shards that the stripe table says are here, and that are not.
    pub missing: u64,
    /// Shards, found by whomever, that wait to be rebuilt.
    pub left: u64,
}

/// A disk that its node does not serve now.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OfflineDisk {
    /// Which.
    pub target: TargetId,
    /// The folder in which its node looks for it; empty when its file names none.
    pub folder: String,
    /// It is still being read, and is served when that is done: nothing is wrong with the shards on it.
    pub is_late: bool,
    /// What keeps it, in words.
    pub why: String,
}

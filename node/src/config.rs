//! What a node is started with. Nothing is read from the environment here.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{ClusterKey, ListenEndpoint, Tunables};
use tenfour_types::limits::{NODE_OUT_AFTER_MS, SLOTS_PER_PEER};
use tenfour_types::{ClusterId, NodeId, TargetId};

/// Registered memory of a node, unless said otherwise.
pub const STAGING_BYTES_DEFAULT: usize = 256 << 20;
/// Length of a segment, unless said otherwise.
pub const SEGMENT_BYTES_DEFAULT: u32 = 64 << 20;

/// The least registered memory for repair: one stripe of the largest shards.
pub const REPAIR_BYTES_MIN: usize = 32 << 20;
/// Registered memory for repair, unless said otherwise: by the number of disks.
pub const REPAIR_BYTES_DEFAULT: usize = 0;
/// The most of it that is taken unasked.
const REPAIR_BYTES_AUTO_MAX: usize = 512 << 20;
/// Bytes a second that repair reads, unless said otherwise: as many as disks and links have left.
pub const REPAIR_BYTES_PER_SECOND_DEFAULT: u64 = 0;
/// Bytes a second that are read to move shards which are not lost, unless said otherwise.
pub const MOVING_BYTES_PER_SECOND_DEFAULT: u64 = 128 << 20;

/// What repair may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RepairConfig {
    /// Registered memory, while something is repaired; at least [`REPAIR_BYTES_MIN`], or 0 for that much for each disk.
    pub memory_bytes: usize,
    /// Bytes a second that it reads from other nodes; 0 for as many as disks and links have left.
    pub bytes_per_second: u64,
    /// The same for shards that are not lost and move, unless an operator sets another pace for the whole cluster.
    pub moving_bytes_per_second: u64,
}

impl Default for RepairConfig {
    fn default() -> Self {
        Self {
            memory_bytes: REPAIR_BYTES_DEFAULT,
            bytes_per_second: REPAIR_BYTES_PER_SECOND_DEFAULT,
            moving_bytes_per_second: MOVING_BYTES_PER_SECOND_DEFAULT,
        }
    }
}

impl RepairConfig {
    /// Registered memory of a node with so many disks.
    pub fn memory_for(&self, disks: usize) -> usize {
        match self.memory_bytes {
            0 => disks.saturating_mul(REPAIR_BYTES_MIN).clamp(REPAIR_BYTES_MIN, REPAIR_BYTES_AUTO_MAX),
            set => set,
        }
    }
}

/// Copies a second that garbage collection looks at, unless said otherwise.
pub const COLLECT_COPIES_PER_SECOND_DEFAULT: u64 = 20_000;

/// Bytes a second that a target moves to make space, unless said otherwise.
pub const MOVED_BYTES_PER_SECOND_DEFAULT: u64 = 64 << 20;
/// Rest between two rounds of garbage collection, unless said otherwise.
pub const COLLECT_PAUSE_DEFAULT: Duration = Duration::from_secs(5);

/// What garbage collection may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GcConfig {
    /// Copies a second, of all targets together, that metadata is asked about; 0 for as many as it can.
    pub copies_per_second: u64,
    /// Bytes a second that each target moves to make space out of what is dead, while it is not nearly full; 0 for as many as it can.
    pub moved_bytes_per_second: u64,
    /// Rest between two rounds, and between two looks whether there is a reason for one.
    pub pause: Duration,
}

impl Default for GcConfig {
    fn default() -> Self {
        Self {
            copies_per_second: COLLECT_COPIES_PER_SECOND_DEFAULT,
            moved_bytes_per_second: MOVED_BYTES_PER_SECOND_DEFAULT,
            pause: COLLECT_PAUSE_DEFAULT,
        }
    }
}

/// Every shard is read and verified within this, unless said otherwise.
pub const SCRUB_CYCLE_DEFAULT: Duration = Duration::from_secs(14 * 24 * 3600);
/// Bytes a second that scrub reads from a target at most, unless said otherwise.
pub const SCRUB_BYTES_PER_SECOND_DEFAULT: u64 = 64 << 20;

/// How every shard is read and verified, again and again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubConfig {
    /// Within which time; `None`: only when an operator wishes it.
    pub cycle: Option<Duration>,
    /// Bytes a second that it reads from each target at most; 0 for as many as it can.
    pub bytes_per_second: u64,
}

impl Default for ScrubConfig {
    fn default() -> Self {
        Self { cycle: Some(SCRUB_CYCLE_DEFAULT), bytes_per_second: SCRUB_BYTES_PER_SECOND_DEFAULT }
    }
}

/// A disk that has not answered for so long while it is opened hangs, unless said otherwise.
pub const HUNG_AFTER_DEFAULT: Duration = Duration::from_secs(3600);

/// A node: who it is, where it listens, where its disks are.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster: peers and folders of another one are refused.
    pub cluster: ClusterId,
    /// What peers must prove to have.
    pub cluster_key: ClusterKey,
    /// Its id.
    pub node: NodeId,
    /// Where the shard service listens, in order of preference; connections of every provider share the registered memory.
    pub fabric: Vec<ListenEndpoint>,
    /// Its disks.
    pub targets: Vec<TargetConfig>,
    /// The newest map that is known: followed from before the first peer is served ([`crate::Node::set_map`] tells of later ones).
    pub map: Arc<ClusterMap>,
    /// Registered memory: three quarters for staging slots, the rest for reads.
    pub staging_bytes: usize,
    /// Staging slots for each peer, while there is memory; those that come late get fewer, down to one.
    pub slots_per_peer: u16,
    /// Length of the segments of new targets.
    pub segment_bytes: u32,
    /// For how long the disk of a target that was there before may be missing after the start until the target is lost: unless said
    /// otherwise, as long as a node may be silent until it is taken out.
    pub missing_for: Duration,
    /// For how long a disk may not answer while it is opened until its target is lost. One that answers may take as long as it likes.
    pub hung_after: Duration,
    /// Metadata does not answer: nobody is served but who restores it, with the backups of it ([`crate::offline_recovery`]).
    pub backups_only: bool,
    /// Times of the fabric.
    pub tunables: Tunables,
    /// What repair may use.
    pub repair: RepairConfig,
    /// What garbage collection may use.
    pub collect: GcConfig,
    /// How its shards are read and verified.
    pub scrub: ScrubConfig,
}

/// One disk.
#[derive(Clone, Debug)]
pub struct TargetConfig {
    /// Its id.
    pub id: TargetId,
    /// Its folder, which must exist.
    pub dir: PathBuf,
    /// What its segments may take together.
    pub capacity_bytes: u64,
    /// The id was never in use: an empty folder may become this target. Without it an empty folder is refused, since it could be a
    /// wiped or unmounted disk. A folder that already is this target is opened in any case.
    pub create: bool,
}

impl NodeConfig {
    /// A node with defaults for everything that has one.
    pub fn new(cluster: ClusterId, cluster_key: ClusterKey, node: NodeId) -> Self {
        Self {
            cluster,
            cluster_key,
            node,
            fabric: Vec::new(),
            targets: Vec::new(),
            map: Arc::default(),
            staging_bytes: STAGING_BYTES_DEFAULT,
            slots_per_peer: SLOTS_PER_PEER,
            segment_bytes: SEGMENT_BYTES_DEFAULT,
            missing_for: Duration::from_millis(NODE_OUT_AFTER_MS),
            hung_after: HUNG_AFTER_DEFAULT,
            backups_only: false,
            tunables: Tunables::default(),
            repair: RepairConfig::default(),
            collect: GcConfig::default(),
            scrub: ScrubConfig::default(),
        }
    }
}

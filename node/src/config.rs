//! Node configuration. The caller supplies every value; this module reads no files or environment
//! variables.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{ClusterKey, ListenEndpoint, Tunables};
use tenfour_types::limits::{NODE_OUT_AFTER_MS, STAGING_SLOTS_PER_PEER};
use tenfour_types::{ClusterId, DiskId, NodeId};

/// Default size of a node's staging memory, which holds the shards that it is receiving or sending.
pub const STAGING_BYTES_DEFAULT: usize = 256 << 20;
/// Default size of the memory for direct reads. In a direct read, a node sends data straight to a
/// client instead of through a gateway.
pub const DIRECT_READ_BYTES_DEFAULT: usize = 256 << 20;
/// Minimum size of the memory for direct reads. Applies to `NodeConfig::client_bytes`, and to
/// `NodeConfig::client_dc_bytes` unless that is 0.
pub const DIRECT_READ_BYTES_MIN: usize = 16 << 20;
/// Default for `NodeConfig::client_connections_max`.
const DIRECT_READ_CONNECTIONS_DEFAULT: usize = 2048;
/// Default size of a segment file. Each disk stores its shards in segment files.
pub const SEGMENT_BYTES_DEFAULT: u32 = 64 << 20;

/// Minimum RDMA-registered memory for repair. It fits one stripe with shards of the maximum size.
pub const REPAIR_BYTES_MIN: usize = 32 << 20;
/// Default size of the repair memory. 0 means that the size is derived from the number of disks.
pub const REPAIR_BYTES_DEFAULT: usize = 0;
/// Upper limit of the automatically sized repair memory.
const AUTO_REPAIR_BYTES_MAX: usize = 512 << 20;
/// Default read rate limit of repair. 0 means no fixed limit: repair uses whatever disk and network
/// bandwidth is spare.
pub const REPAIR_BYTES_PER_SECOND_DEFAULT: u64 = 0;
/// Default read rate limit of rebalancing, which moves intact shards between disks.
pub const REBALANCE_BYTES_PER_SECOND_DEFAULT: u64 = 128 << 20;

/// Resource limits of repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RepairConfig {
    /// Size of the RDMA-registered memory for repair. Must be at least [`REPAIR_BYTES_MIN`], or 0
    /// for automatic sizing. The automatic size is [`REPAIR_BYTES_MIN`] per disk, up to a fixed
    /// limit.
    pub memory_bytes: usize,
    /// Maximum rate at which repair reads from other nodes. 0 means no fixed limit: repair uses
    /// whatever disk and network bandwidth is spare.
    pub bytes_per_second: u64,
    /// Maximum read rate of rebalancing, which moves intact shards between disks. A cluster-wide
    /// rate set by an operator overrides it.
    pub rebalance_bytes_per_second: u64,
}

impl Default for RepairConfig {
    fn default() -> Self {
        Self {
            memory_bytes: REPAIR_BYTES_DEFAULT,
            bytes_per_second: REPAIR_BYTES_PER_SECOND_DEFAULT,
            rebalance_bytes_per_second: REBALANCE_BYTES_PER_SECOND_DEFAULT,
        }
    }
}

impl RepairConfig {
    /// Returns the size of the repair memory for a node with `disk_count` disks.
    pub fn memory_bytes_for_disks(&self, disk_count: usize) -> usize {
        match self.memory_bytes {
            0 => disk_count
                .saturating_mul(REPAIR_BYTES_MIN)
                .clamp(REPAIR_BYTES_MIN, AUTO_REPAIR_BYTES_MAX),
            bytes => bytes,
        }
    }
}

/// Default number of stored shards that garbage collection checks per second.
pub const GC_COPIES_PER_SECOND_DEFAULT: u64 = 20_000;

/// Default compaction rate per disk.
pub const COMPACTION_BYTES_PER_SECOND_DEFAULT: u64 = 64 << 20;
/// Default for [`GcConfig::pause_between_rounds`].
pub const GC_PAUSE_DEFAULT: Duration = Duration::from_secs(5);

/// Resource limits of garbage collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GcConfig {
    /// Maximum number of stored shards checked against the metadata per second, summed over all
    /// disks; 0 for unlimited.
    pub copies_per_second: u64,
    /// Maximum compaction rate per disk; 0 for unlimited. Does not apply while the disk is nearly
    /// full.
    pub compaction_bytes_per_second: u64,
    /// Pause between two garbage collection rounds. A round scans all of the node's stored shards,
    /// and is skipped if nothing has changed since the previous round.
    pub pause_between_rounds: Duration,
}

impl Default for GcConfig {
    fn default() -> Self {
        Self {
            copies_per_second: GC_COPIES_PER_SECOND_DEFAULT,
            compaction_bytes_per_second: COMPACTION_BYTES_PER_SECOND_DEFAULT,
            pause_between_rounds: GC_PAUSE_DEFAULT,
        }
    }
}

/// Default duration of a scrub cycle, which verifies every shard once.
pub const SCRUB_CYCLE_DEFAULT: Duration = Duration::from_secs(14 * 24 * 3600);
/// Default maximum read rate of scrub per disk.
pub const SCRUB_BYTES_PER_SECOND_DEFAULT: u64 = 64 << 20;

/// Configuration of periodic scrubbing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubConfig {
    /// Period within which every shard is verified. With `None`, a disk is scrubbed only when an
    /// operator requests it.
    pub cycle: Option<Duration>,
    /// Maximum read rate per disk; 0 for unlimited.
    pub bytes_per_second: u64,
}

impl Default for ScrubConfig {
    fn default() -> Self {
        Self {
            cycle: Some(SCRUB_CYCLE_DEFAULT),
            bytes_per_second: SCRUB_BYTES_PER_SECOND_DEFAULT,
        }
    }
}

/// Default for [`NodeConfig::hung_disk_timeout`].
pub const HUNG_DISK_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3600);

/// A node's identity, endpoints, disks and limits.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's cluster. Peers and disk directories of other clusters are rejected.
    pub cluster: ClusterId,
    /// The key with which peers authenticate.
    pub cluster_key: ClusterKey,
    pub node: NodeId,
    /// The endpoints on which the shard service listens, in order of preference. All connections
    /// share the same registered memory, whichever transport (shm, TCP or verbs) they use.
    pub fabric: Vec<ListenEndpoint>,
    pub disks: Vec<DiskConfig>,
    /// The newest known cluster map. The node applies it before serving any peer.
    /// [`crate::Node::set_cluster_map`] supplies later maps.
    pub map: Arc<ClusterMap>,
    /// Size of the RDMA-registered memory for shard transfers. Three quarters of it are divided
    /// into staging slots, which are the buffers into which peers write shards. The rest serves
    /// reads.
    pub staging_bytes: usize,
    /// Number of staging slots per peer. When staging memory runs short, a newly connected peer
    /// gets fewer slots, but at least one.
    pub slots_per_peer: u16,
    /// The endpoints on which the node accepts clients for direct reads. Empty by default.
    pub client_listen: Vec<ListenEndpoint>,
    /// Size of the registered memory for direct reads. If `client_listen` has a shared-memory
    /// (`shm`) endpoint, half of this memory is set aside to give each `shm` client its own pool.
    pub client_bytes: usize,
    /// Maximum number of connections to each listener for direct reads.
    pub client_connections_max: usize,
    /// Size of the registered memory for direct reads over the RDMA dynamically connected (DC)
    /// transport; 0 disables that transport.
    pub client_dc_bytes: usize,
    /// Size of the segment files on newly initialised disks.
    pub segment_bytes: u32,
    /// How long a known disk may be missing after startup before it is marked lost. Defaults to
    /// `NODE_OUT_AFTER_MS`, the time after which the cluster gives up on an unresponsive node.
    pub missing_disk_timeout: Duration,
    /// A disk is marked lost if opening it makes no progress for this long. The total time to open
    /// a disk is not limited.
    pub hung_disk_timeout: Duration,
    /// If set, the node serves only the shards of metadata backups. This allows a restore while the
    /// metadata service is down ([`crate::offline_recovery`]).
    pub backups_only: bool,
    /// Timeouts and other settings of the RDMA, TCP and shared-memory transports.
    pub tunables: Tunables,
    pub repair: RepairConfig,
    pub gc: GcConfig,
    pub scrub: ScrubConfig,
}

#[derive(Clone, Debug)]
pub struct DiskConfig {
    pub id: DiskId,
    /// The disk's directory, which must exist.
    pub dir: PathBuf,
    /// Maximum total size of the disk's segments.
    pub capacity_bytes: u64,
    /// Whether an empty directory may be initialised as this disk. Set this only if the disk id has
    /// never been used.
    ///
    /// If false, an empty directory is rejected, since it could be a wiped or unmounted disk. A
    /// directory that already holds this disk id is opened either way.
    pub may_create: bool,
}

impl NodeConfig {
    /// Creates a configuration with defaults for all optional settings.
    pub fn new(cluster: ClusterId, cluster_key: ClusterKey, node: NodeId) -> Self {
        Self {
            cluster,
            cluster_key,
            node,
            fabric: Vec::new(),
            disks: Vec::new(),
            map: Arc::default(),
            staging_bytes: STAGING_BYTES_DEFAULT,
            slots_per_peer: STAGING_SLOTS_PER_PEER,
            client_listen: Vec::new(),
            client_bytes: DIRECT_READ_BYTES_DEFAULT,
            client_connections_max: DIRECT_READ_CONNECTIONS_DEFAULT,
            client_dc_bytes: 0,
            segment_bytes: SEGMENT_BYTES_DEFAULT,
            missing_disk_timeout: Duration::from_millis(NODE_OUT_AFTER_MS),
            hung_disk_timeout: HUNG_DISK_TIMEOUT_DEFAULT,
            backups_only: false,
            tunables: Tunables::default(),
            repair: RepairConfig::default(),
            gc: GcConfig::default(),
            scrub: ScrubConfig::default(),
        }
    }
}

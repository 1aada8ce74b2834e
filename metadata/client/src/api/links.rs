//! Reports of partial failures that heartbeats do not show: broken network links, wrong clocks, and
//! metadata disks that fill up. The leader of group 0 keeps them in memory.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;
use tenfour_types::NodeId;
use tenfour_types::Notice;

/// Interval between a process's link reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// A clock that differs from the cluster's by more than this is reported.
pub const CLOCK_OFFSET_WARNING: Duration = Duration::from_mins(1);
/// A gateway whose clock is off by more than this rejects the signatures of correct clients.
pub const CLOCK_OFFSET_MAX: Duration = Duration::from_mins(15);

/// A process that reports its links.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Reporter {
    Gateway(String),
    Node(NodeId),
}

impl fmt::Display for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gateway(name) => write!(f, "gateway {name:?}"),
            Self::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// The peers with which a gateway or node cannot exchange large messages.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LinkReport {
    pub unreachable_nodes: BTreeSet<NodeId>,
    pub unreachable_replicas: BTreeSet<u64>,
    /// The reporter's clock, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    pub notices: Vec<Notice>,
}

impl LinkReport {
    pub fn has_broken_links(&self) -> bool {
        !self.unreachable_nodes.is_empty() || !self.unreachable_replicas.is_empty()
    }
}

/// A metadata replica's response to a probe.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub unreachable_replicas: BTreeSet<u64>,
    pub disk: DiskSpace,
    pub rack: Option<String>,
}

/// The size and free space of a metadata replica's file system. Both are 0 if unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskSpace {
    pub free_bytes: u64,
    pub capacity_bytes: u64,
}

impl DiskSpace {
    /// Whether an operator should add space soon.
    pub fn is_low(self) -> bool {
        self.free_bytes < (self.capacity_bytes / 5).min(16 << 30)
    }

    /// Returns the free space that is kept for deletions and for the cluster's own bookkeeping.
    pub fn headroom_bytes(self) -> u64 {
        (self.capacity_bytes / 32).min(512 << 20)
    }

    /// Whether only the headroom is left. A group rejects new objects unless a majority of its
    /// voters has more.
    pub fn is_full(self) -> bool {
        self.free_bytes < self.headroom_bytes()
    }
}

/// What the leader of group 0 concludes from the reports.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LinkStatus {
    /// The reports that name peers which are running. Peers that are down are left out.
    pub broken_links: BTreeMap<Reporter, LinkReport>,
    /// Nodes that send heartbeats, but are marked down because most gateways cannot reach them.
    pub isolated_nodes: BTreeSet<NodeId>,
    /// How far each wrong clock is ahead of the nodes' median, in milliseconds.
    pub clock_offsets_ms: BTreeMap<Reporter, i64>,
    /// The leader's own report, and those of the replicas that it reaches.
    pub replicas: BTreeMap<u64, ReplicaReport>,
    /// The processes that report each notice.
    pub notices: BTreeMap<Notice, BTreeSet<Reporter>>,
}

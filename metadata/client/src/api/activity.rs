//! What the leader of group 0 has observed recently. Processes report counters since their start;
//! the leader compares successive reports, in memory.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::{DiskId, NodeId};

/// Empty if the leader runs an older release, and at first after an election.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecentActivity {
    /// Lists only disks that were in use.
    pub disk_latencies: BTreeMap<DiskId, DiskLatencies>,
    /// For each node that has shards left to repair, the time since it last made progress.
    pub repair_idle_ms: BTreeMap<NodeId, u64>,
    /// Time since each gateway's last link report, by name. These reports are more frequent than
    /// the heartbeats of a lease.
    pub gateway_silence_ms: BTreeMap<String, u64>,
}

/// A disk's median latencies over the last 30 to 60 seconds. `None` if too few operations of that
/// kind have completed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskLatencies {
    pub write_micros: Option<u32>,
    pub flush_micros: Option<u32>,
    pub read_micros: Option<u32>,
}

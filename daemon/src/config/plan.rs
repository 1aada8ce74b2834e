//! `cluster.toml`: the plan of a cluster on one machine.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tenfour_report::units::ByteSize;

/// What stays the same for the life of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// 1.
    pub format: u32,
    /// The cluster's id, 32 hexadecimal digits.
    pub cluster: String,
    /// The region that clients sign for.
    pub region: String,
    /// The highest number of a node.
    pub nodes: u32,
    /// Nodes that were removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<u32>,
    /// Where the metadata replicas listen.
    pub metadata: Vec<SocketAddr>,
    /// What each node may fill.
    pub node_capacity: ByteSize,
}

impl Plan {
    /// The numbers of its nodes, in order.
    pub fn node_numbers(&self) -> Vec<u32> {
        (1..=self.nodes).filter(|number| !self.removed.contains(number)).collect()
    }
}

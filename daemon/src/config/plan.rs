//! The plan (`cluster.toml`) of a single-machine cluster: which processes it has, and their
//! settings.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tenfour_report::units::ByteSize;

/// Settings that persist across restarts of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Version of the file format, currently 1.
    pub format: u32,
    /// The cluster's id, 32 hexadecimal digits.
    pub cluster: String,
    /// The region that clients sign for.
    pub region: String,
    /// The highest node id.
    pub nodes: u32,
    /// Ids of removed nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<u32>,
    /// Listen addresses of the metadata replicas.
    pub metadata: Vec<SocketAddr>,
    /// Storage capacity of each node.
    pub node_capacity: ByteSize,
}

impl Plan {
    /// Returns the ids of the current nodes, in ascending order.
    pub fn node_ids(&self) -> Vec<u32> {
        (1..=self.nodes)
            .filter(|node_id| !self.removed.contains(node_id))
            .collect()
    }
}

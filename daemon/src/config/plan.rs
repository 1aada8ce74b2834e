//! The plan of a single-machine cluster, stored in `cluster.toml`. It lists the cluster's processes
//! and their settings.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tenfour_report::units::ByteSize;

/// The settings of a single-machine cluster that persist across restarts.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalClusterPlan {
    /// Version of the file format, currently 1.
    pub format: u32,
    /// The cluster's id, 32 hexadecimal digits.
    pub cluster: String,
    /// The S3 region that clients must use in SigV4 signatures.
    pub region: String,
    /// The highest node id. The cluster's nodes have the ids 1 to `nodes`, except those in
    /// `removed`.
    pub nodes: u32,
    /// Ids of removed nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<u32>,
    /// Listen addresses of the metadata replicas.
    pub metadata: Vec<SocketAddr>,
    /// Storage capacity of each node.
    pub node_capacity: ByteSize,
}

impl LocalClusterPlan {
    /// Returns the ids of the current nodes, in ascending order.
    pub fn node_ids(&self) -> Vec<u32> {
        (1..=self.nodes)
            .filter(|node_id| !self.removed.contains(node_id))
            .collect()
    }
}

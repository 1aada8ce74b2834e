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
    /// The S3 region of the cluster.
    pub region: String,
    /// Whether clients may sign for any region. Set if the cluster was created without one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_region: bool,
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

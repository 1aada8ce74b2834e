//! Nodes that were removed from the cluster: their processes end, and need not be started again.

use anyhow::Result;
use std::fmt;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::NodeId;

/// The node was removed: there is nothing wrong, and nothing to start again.
#[derive(Clone, Copy, Debug)]
pub struct NodeRemoved(pub NodeId);

impl std::error::Error for NodeRemoved {}

impl fmt::Display for NodeRemoved {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "node {} was removed from the cluster: it and its directories are no longer needed, and it must not be restarted",
            self.0.0
        )
    }
}

/// Whether the cluster has removed a node.
pub async fn was_removed(metadata: &Metadata, node: NodeId) -> Result<bool> {
    match metadata.cluster_query(ClusterQuery::WasRemoved { node }).await {
        Ok(response) => Ok(response == ClusterResponse::WasRemoved(true)),
        // While the cluster is being upgraded nobody can say, and a node that is started again learns it by itself.
        Err(MetadataError::Level { .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

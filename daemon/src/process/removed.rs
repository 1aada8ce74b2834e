//! Detects that a node was removed from the cluster, so that its process exits permanently.

use anyhow::Result;
use std::fmt;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::NodeId;

/// The node was removed from the cluster. This is not a failure, and the process should not be
/// restarted.
#[derive(Clone, Copy, Debug)]
pub struct NodeRemoved(pub NodeId);

impl std::error::Error for NodeRemoved {}

impl fmt::Display for NodeRemoved {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "node {} was removed from the cluster: it and its directories are no longer needed, \
             and it must not be restarted",
            self.0.0
        )
    }
}

/// Whether the cluster has removed a node.
pub async fn was_removed(metadata: &Metadata, node: NodeId) -> Result<bool> {
    match metadata
        .cluster_query(ClusterQuery::WasRemoved { node })
        .await
    {
        Ok(response) => Ok(response == ClusterResponse::WasRemoved(true)),
        // The query is unsupported until an upgrade completes. A removed node still detects its
        // removal when it restarts.
        Err(MetadataError::FeatureLevelTooLow { .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

//! Detects that a node was removed from the cluster, so that its process exits permanently.

use anyhow::Result;
use std::fmt;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::NodeId;

/// The node was removed from the cluster. This is not a failure, and the process should not be
/// restarted.
#[derive(Clone, Copy, Debug)]
pub struct NodeRemovedError(pub NodeId);

impl std::error::Error for NodeRemovedError {}

impl fmt::Display for NodeRemovedError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "node {} was removed from the cluster: its directories are no longer needed, \
             and it must not be restarted",
            self.0.0
        )
    }
}

/// Whether the node was removed from the cluster.
pub async fn was_removed(metadata: &Metadata, node: NodeId) -> Result<bool> {
    match metadata.cluster_query(queries::WasRemoved { node }).await {
        Ok(was_removed) => Ok(was_removed),
        // The cluster does not support this query until its upgrade completes. Assume that the node
        // was not removed. If it was, it finds out when it next restarts.
        Err(MetadataError::FeatureLevelTooLow { .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

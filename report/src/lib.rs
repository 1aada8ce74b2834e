//! What is known of a cluster, as values with their words: `tenfour status`, its check, the exporter and the gateway's console show the same.
//! And what operators order of its nodes, with what speaks against it.

pub mod backups;
pub mod disks;
pub mod events;
pub mod garbage;
pub mod gateways;
pub mod health;
pub mod level;
pub mod lifecycle;
pub mod locations;
pub mod metadata_groups;
pub mod model;
pub mod node_actions;
pub mod overview;
pub mod rebalancing;
pub mod repair;
pub mod scrub;
pub mod sizing;
pub mod space;
pub mod splitting;
pub mod stripes;
pub mod units;
pub mod usage;
pub mod verdict;

use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use thiserror::Error;

/// Why something is not known.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ReportError {
    /// The metadata service does not answer, or refuses to.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// It answers something else.
    #[error("unexpected response type from {0}")]
    Unexpected(String),
}

/// What the metadata service knows of all nodes, targets and gateways, with the disks [reconciled](disks::reconcile).
pub async fn cluster_status(metadata: &Metadata) -> Result<ClusterStatus, ReportError> {
    match metadata.cluster_query(ClusterQuery::Status).await? {
        ClusterResponse::Status(status) => Ok(disks::reconcile(status)),
        _ => Err(ReportError::Unexpected("the metadata service".to_owned())),
    }
}

//! Reports the cluster's status as data and as text, for `tenfour status`, the Prometheus exporter
//! and the gateway's web console. The crate also implements operator actions on nodes, with their
//! safety checks.
//!
//! Start reading at [`model`], which collects the health data that all three tools display.
//! [`verdict`] assigns a severity to that data. [`overview`] adds the rest of the cluster's status,
//! and [`node_actions`] implements the operator actions.

pub mod availability;
pub mod backups;
pub mod disks;
pub mod events;
pub mod garbage;
pub mod gateways;
pub mod handles;
pub mod health;
pub mod imports;
pub mod jobs;
pub mod level;
pub mod lifecycle;
pub mod links;
pub mod locations;
pub mod metadata_groups;
pub mod model;
pub mod node_actions;
pub mod overview;
pub mod quorum;
pub mod racks;
pub mod rebalancing;
pub mod repair;
pub mod replication;
pub mod scrub;
pub mod shapes;
pub mod sizing;
pub mod slow_disks;
pub mod space;
pub mod splitting;
pub mod stripes;
pub mod units;
pub mod usage;
pub mod verdict;
pub mod writes;

use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};
use thiserror::Error;

/// An error while collecting a report.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ReportError {
    /// The metadata service is unreachable, or rejected the request.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The response has an unexpected type. The string names the service that sent it.
    #[error("unexpected response type from {0}")]
    UnexpectedResponse(String),
}

/// Returns the metadata service's view of all nodes, disks and gateways. The disks' health flags
/// are corrected by [`disks::reconcile_disk_health`].
pub async fn fetch_cluster_status(metadata: &Metadata) -> Result<ClusterStatus, ReportError> {
    let status = metadata.cluster_query(queries::Status).await?;
    Ok(disks::reconcile_disk_health(status))
}

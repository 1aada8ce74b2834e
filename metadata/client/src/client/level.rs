//! The client's view of the cluster feature level. The level determines which messages and formats
//! may be used. It only increases, so a feature that was allowed stays allowed.
//!
//! Invariant: a client sends a message that was introduced at feature level N only once the cluster
//! has reached level N. Before that, some metadata replica may be too old to apply the message.

use crate::api::{ClusterCommand, ClusterQuery, ClusterResponse, LevelStatus};
use crate::client::{Metadata, MetadataError};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_types::{CommandId, LeaseId, Level, Scaled};

/// How long `require_level` waits for the feature level to be raised before it fails.
const LEVEL_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Metadata {
    /// Returns the cluster's cached feature level.
    pub fn level(&self) -> Level {
        Level(self.inner.feature_level.load(Ordering::Relaxed))
    }

    /// Fetches the cluster's feature level, and updates the cached level. The result also lists the
    /// processes that prevent raising the level. If a replica predates feature levels, the result
    /// is level 1.
    pub async fn refresh_level(&self) -> Result<LevelStatus, MetadataError> {
        match self
            .cluster_query_without_level_check(ClusterQuery::Level)
            .await
        {
            Ok(ClusterResponse::Level(mut status)) => {
                self.inner
                    .feature_level
                    .fetch_max(status.level.0, Ordering::Relaxed);
                let local_max_level = Level::process_max();
                if status.max_supported < local_max_level {
                    status.lagging_processes.push(format!(
                        "the metadata leader supports only feature level {}",
                        status.max_supported
                    ));
                    status.max_supported = local_max_level;
                }
                Ok(status)
            }
            Ok(_) => Err(super::invalid_response_error()),
            Err(MetadataError::Rejected(_)) => {
                let lagging_processes = vec![
                    "a metadata replica runs a version that predates feature levels".to_owned(),
                ];
                Ok(LevelStatus {
                    level: Level::FIRST,
                    max_supported: Level::process_max(),
                    lagging_processes,
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Raises the cluster to the highest feature level that the metadata leader supports. Fails if
    /// any process does not support that level. The error names those processes.
    pub async fn raise_level(&self) -> Result<Level, MetadataError> {
        let status = self.refresh_level().await?;
        if !status.lagging_processes.is_empty() {
            return Err(MetadataError::Rejected(format!(
                "cannot raise the cluster's feature level above {}: {}",
                status.level,
                status.lagging_processes.join("; ")
            )));
        }
        let command_id = CommandId {
            lease: LeaseId(0),
            sequence: rand::random(),
        };
        let command = ClusterCommand::RaiseLevel {
            level: status.max_supported,
        };
        self.cluster_command_with_id(Some(command_id), command)
            .await?
            .map_err(|error| MetadataError::Rejected(error.to_string()))?;
        Ok(self.refresh_level().await?.level)
    }

    /// Waits up to `LEVEL_WAIT_TIMEOUT` for the cluster to reach at least `required_level`, and
    /// fails if it does not.
    pub async fn require_level(&self, required_level: Level) -> Result<(), MetadataError> {
        let deadline = tokio::time::Instant::now() + LEVEL_WAIT_TIMEOUT.scaled();
        while required_level > self.level() {
            let current_level = self.refresh_level().await?.level;
            if required_level > current_level && tokio::time::Instant::now() >= deadline {
                return Err(MetadataError::FeatureLevelTooLow {
                    required: required_level,
                    current: current_level,
                });
            }
            if required_level > current_level {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::cluster::Heartbeat;
    use crate::client::MetadataClientOptions;
    use tenfour_rdma::ClusterKey;
    use tenfour_types::{ClusterId, HostPort};

    #[tokio::test]
    async fn heartbeat_of_starting_node_is_not_sent_at_feature_level_1() {
        let options = MetadataClientOptions::new(
            ClusterId([9; 16]),
            ClusterKey::from_bytes([7; 32]),
            Vec::<HostPort>::new(),
        );
        let metadata = Metadata::unconnected(&options);
        let starting_node_heartbeat = Heartbeat {
            is_opening: true,
            ..Heartbeat::default()
        };
        let result = metadata.send_heartbeat(starting_node_heartbeat).await;
        assert!(
            matches!(result, Err(MetadataError::FeatureLevelTooLow { .. })),
            "{result:?}"
        );
    }
}

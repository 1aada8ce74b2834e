//! The cluster's level, as far as a handle knows it: it only rises, so that what was allowed once stays so.
//!
//! Invariant: nothing that a newer level brought leaves a handle before the cluster is there: an older replica could not apply it.

use crate::api::{ClusterAnswer, ClusterCommand, ClusterQuery, LevelStatus};
use crate::client::{Metadata, MetadataError};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_types::{CommandId, LeaseId, Level, Scaled};

/// A cluster that is about to be raised is waited for so long.
const RAISED_WITHIN: Duration = Duration::from_millis(500);
const LOOK_PAUSE: Duration = Duration::from_millis(50);

impl Metadata {
    /// What may be sent and stored in the cluster.
    pub fn level(&self) -> Level {
        Level(self.shared.level.load(Ordering::Relaxed))
    }

    /// The cluster's level as it is now, and what keeps it there. Replicas that know nothing of levels speak the first.
    pub async fn refresh_level(&self) -> Result<LevelStatus, MetadataError> {
        match self.ask_cluster(ClusterQuery::Level).await {
            Ok(ClusterAnswer::Level(mut status)) => {
                self.shared.level.fetch_max(status.level.0, Ordering::Relaxed);
                let ours = Level::of_process();
                if status.newest < ours {
                    status
                        .behind
                        .push(format!("the metadata replica that leads speaks level {}", status.newest));
                    status.newest = ours;
                }
                Ok(status)
            }
            Ok(_) => Err(super::unreadable()),
            Err(MetadataError::Refused(_)) => {
                let behind = vec!["a metadata replica: it knows nothing of levels".to_owned()];
                Ok(LevelStatus { level: Level::FIRST, newest: Level::of_process(), behind })
            }
            Err(error) => Err(error),
        }
    }

    /// Raises the cluster to the newest level that all of it speaks, now; a refusal says who does not speak it.
    pub async fn raise_level(&self) -> Result<Level, MetadataError> {
        let status = self.refresh_level().await?;
        if !status.behind.is_empty() {
            return Err(MetadataError::Refused(format!(
                "the cluster stays at level {}: {}",
                status.level,
                status.behind.join("; ")
            )));
        }
        let id = CommandId { lease: LeaseId(0), sequence: rand::random() };
        let command = ClusterCommand::RaiseLevel { level: status.newest };
        self.cluster_as(Some(id), command)
            .await?
            .map_err(|error| MetadataError::Refused(error.to_string()))?;
        Ok(self.refresh_level().await?.level)
    }

    /// Fails unless the cluster is at this level, or is raised to it shortly.
    pub async fn allow(&self, needed: Level) -> Result<(), MetadataError> {
        let until = tokio::time::Instant::now() + RAISED_WITHIN.scaled();
        while needed > self.level() {
            let level = self.refresh_level().await?.level;
            if needed > level && tokio::time::Instant::now() >= until {
                return Err(MetadataError::Level { needed, level });
            }
            if needed > level {
                tokio::time::sleep(LOOK_PAUSE).await;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::cluster::Heartbeat;
    use crate::client::MetadataConfig;
    use tenfour_rdma::ClusterKey;
    use tenfour_types::{ClusterId, HostPort};

    #[tokio::test]
    async fn a_node_that_opens_its_disks_does_not_pass_for_one_that_serves_at_the_first_level() {
        let config =
            MetadataConfig::new(ClusterId([9; 16]), ClusterKey::from_bytes([7; 32]), Vec::<HostPort>::new());
        let metadata = Metadata::unconnected(&config);
        let opening = Heartbeat { is_opening: true, ..Heartbeat::default() };
        let refused = metadata.heartbeat(opening).await;
        assert!(matches!(refused, Err(MetadataError::Level { .. })), "{refused:?}");
    }
}

//! The client's view of the cluster feature level. The level determines which messages and formats
//! may be used. It only increases, so a feature that was allowed stays allowed.
//!
//! Invariant: a client sends a message that was introduced at feature level N only once the cluster
//! has reached level N. Before that, some metadata replica may be too old to apply the message.

use crate::api::queries::{self, Query as _};
use crate::api::{ClusterCommand, ClusterQuery, LevelStatus};
use crate::client::{Metadata, MetadataError, invalid_response_error};
use futures::future::BoxFuture;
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
    /// processes that prevent raising the level.
    #[inline(never)]
    pub fn refresh_level(&self) -> BoxFuture<'_, Result<LevelStatus, MetadataError>> {
        Box::pin(async move {
            let response = self
                .cluster_query_without_level_check(ClusterQuery::Level)
                .await?;
            let mut status =
                queries::Level::extract(response).ok_or_else(invalid_response_error)?;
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
        })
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
    use crate::api::ClusterResponse;
    use crate::api::cluster::{Heartbeat, HeartbeatResponse};
    use crate::net::{Frame, FrameKind};
    use serde::Serialize;
    use serde::de::DeserializeOwned;

    fn assert_decodes_with_defaults<T: Serialize + DeserializeOwned>(body: &'static [u8]) {
        let frame = Frame {
            request_id: 1,
            kind: FrameKind::Success,
            group_id: 0,
            body: body.into(),
        };
        let encoded = postcard::to_stdvec(&frame.decode_extensible::<T>().unwrap()).unwrap();
        let appended_fields = encoded.strip_prefix(body).unwrap();
        assert!(appended_fields.iter().all(|byte| *byte == 0));
    }

    /// Older releases omit the later fields of these messages at level 1.
    #[test]
    fn short_messages_of_level_1_decode() {
        assert_decodes_with_defaults::<Heartbeat>(&[7, 0xac, 2, 1, 3, 1, 2, 3, 4, 5]);
        assert_decodes_with_defaults::<HeartbeatResponse>(&[0xac, 2]);
        assert_decodes_with_defaults::<ClusterResponse>(&[
            2, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 0xac, 2, 0, 0, 0, 1, 1, 2, b'g',
            b'w', 1, 1, 1, 7, 30, 1, 7, 1, 7, 1, 2, 3, 4, 5,
        ]);
    }
}

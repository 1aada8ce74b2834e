//! Updates the cluster time on demand. The cluster time is a timestamp that is committed through
//! Raft. Without on-demand updates, it lags real time by up to 30 s.

use crate::api::ClusterQuery;
use crate::api::queries;
use crate::client::Metadata;
use std::time::Duration;
use tenfour_types::level::CLUSTER_QUERY_COUNTS;
use tenfour_types::{MetaGroupId, Scaled as _};
use tokio::time::{sleep, timeout};

const WAIT_FOR_TIME_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Metadata {
    /// Asks the metadata service to commit the current time soon. Returns false if the request
    /// failed or the cluster feature level does not support it.
    pub async fn request_time_update(&self) -> bool {
        let query = ClusterQuery::RefreshTime;
        CLUSTER_QUERY_COUNTS.level_of(&query) <= self.level()
            && self.cluster_query(query).await.is_ok()
    }

    /// Waits up to a second for the cluster time committed in metadata group `group` to reach
    /// `time_ms`. Returns whether it did.
    pub async fn wait_for_time(&self, group: MetaGroupId, time_ms: u64) -> bool {
        let poll_until_reached = async {
            loop {
                match self
                    .query(group, queries::Time)
                    .await
                    .map(|response| response.response)
                {
                    Ok(now_ms) if now_ms >= time_ms => return true,
                    Ok(_) if self.request_time_update().await => sleep(POLL_INTERVAL).await,
                    _ => return false,
                }
            }
        };
        timeout(WAIT_FOR_TIME_TIMEOUT.scaled(), poll_until_reached)
            .await
            .unwrap_or(false)
    }
}

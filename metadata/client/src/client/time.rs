//! Brings the cluster time up to date on demand. Without a request it lags real time by up to half
//! a minute.

use crate::api::{ClusterQuery, IndexQuery, IndexResponse};
use crate::client::Metadata;
use std::time::Duration;
use tenfour_types::level::CLUSTER_QUERIES;
use tenfour_types::{MetaGroupId, Scaled as _};
use tokio::time::{sleep, timeout};

const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Metadata {
    /// Requests that the cluster time be committed soon. Returns false if the request failed or the
    /// cluster feature level does not support it.
    pub async fn refresh_time(&self) -> bool {
        let query = ClusterQuery::RefreshTime;
        CLUSTER_QUERIES.level_of(&query) <= self.level() && self.cluster_query(query).await.is_ok()
    }

    /// Waits up to a second for the time in `group` to reach `time_ms`. Returns whether it did.
    pub async fn wait_for_time(&self, group: MetaGroupId, time_ms: u64) -> bool {
        let wait = async {
            loop {
                match self
                    .query(group, IndexQuery::Time)
                    .await
                    .map(|reply| reply.response)
                {
                    Ok(IndexResponse::Time(now_ms)) if now_ms >= time_ms => return true,
                    Ok(_) if self.refresh_time().await => sleep(POLL_INTERVAL).await,
                    _ => return false,
                }
            }
        };
        timeout(WAIT_MAX.scaled(), wait).await.unwrap_or(false)
    }
}

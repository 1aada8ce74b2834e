//! Clients that retry failed requests, as real S3 clients do. They measure whether each request
//! eventually succeeded, and how long it took.

use crate::load::history::Outcome;
use crate::load::workload::WorkloadClient;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Total time for which a request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Availability and latency as observed by retrying clients.
#[derive(Clone, Debug, Default)]
pub struct RetryingClientStats {
    /// Number of requests, excluding retries.
    pub request_count: u64,
    pub retry_count: u64,
    /// Longest latency of a request, including its retries.
    pub max_latency: Duration,
    /// One message for each request that still failed after `RETRY_TIMEOUT`.
    pub failure_messages: Vec<String>,
}

impl RetryingClientStats {
    pub fn merge(mut self, other: Self) -> Self {
        self.request_count += other.request_count;
        self.retry_count += other.retry_count;
        self.max_latency = self.max_latency.max(other.max_latency);
        self.failure_messages.extend(other.failure_messages);
        self
    }
}

/// Sends random requests until `stop_signal` is set. Retries each request until it succeeds or
/// `RETRY_TIMEOUT` expires.
pub async fn run_retrying_client(
    mut client: WorkloadClient,
    stop_signal: watch::Receiver<bool>,
) -> RetryingClientStats {
    let mut stats = RetryingClientStats::default();
    while !*stop_signal.borrow() {
        let (key, mut action) = client.choose_request();
        let started_at = Instant::now();
        while let Outcome::Failed(reason) | Outcome::Unknown(reason) =
            client.perform_and_record(&key, action.clone()).await
        {
            if started_at.elapsed() >= RETRY_TIMEOUT {
                let action_name = action.kind_name();
                let endpoint_name = &client.endpoint.name;
                stats.failure_messages.push(format!(
                    "{action_name} {key} via endpoint {endpoint_name}: {reason}"
                ));
                break;
            }
            stats.retry_count += 1;
            action = client.action_for_retry(action);
            sleep(RETRY_DELAY).await;
        }
        stats.request_count += 1;
        stats.max_latency = stats.max_latency.max(started_at.elapsed());
        client.pause_between_operations().await;
    }
    stats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_max_latency_and_all_failures() {
        let first_stats = RetryingClientStats {
            request_count: 3,
            retry_count: 1,
            max_latency: Duration::from_secs(2),
            failure_messages: vec!["a".to_owned()],
        };
        let second_stats = RetryingClientStats {
            request_count: 4,
            max_latency: Duration::from_secs(1),
            ..RetryingClientStats::default()
        };
        let merged_stats = first_stats.merge(second_stats);
        assert_eq!(
            (
                merged_stats.request_count,
                merged_stats.retry_count,
                merged_stats.max_latency.as_secs(),
                merged_stats.failure_messages.len()
            ),
            (7, 1, 2, 1)
        );
    }
}

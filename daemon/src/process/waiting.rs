//! Retries connections and requests to the metadata service. A process may legitimately start
//! before the service is up, or before the replicas' host names resolve.

use crate::connect::NotBootstrappedError;
use anyhow::Result;
use std::future::Future;
use std::time::Duration;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::backoff::Backoff;
use tenfour_types::{LogLimiter, Scaled};
use tokio::time::{Instant, sleep};

/// Initial and maximum backoff between connection attempts. The backoff limits the load when all
/// processes of a cluster are waiting at once.
const CONNECT_BACKOFF_MIN_MAX: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(2));
/// Initial and maximum backoff between retries of a metadata request.
const REQUEST_BACKOFF_MIN_MAX: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_secs(4));

/// Calls `connect` until it succeeds or fails with a non-transient error.
pub async fn connect_when_ready(connect: impl AsyncFn() -> Result<Metadata>) -> Result<Metadata> {
    let mut log_limiter = LogLimiter::default();
    let mut backoff = Backoff::new(CONNECT_BACKOFF_MIN_MAX.0, CONNECT_BACKOFF_MIN_MAX.1);
    loop {
        match connect().await {
            Err(error) if is_transient(&error) => {
                let reason = format!("{error:#}");
                if let Some(suppressed_count) =
                    log_limiter.record_occurrence(&reason, Instant::now().into_std())
                {
                    tracing::warn!(
                        suppressed = suppressed_count,
                        "waiting for the metadata service: {reason}"
                    );
                }
            }
            outcome => return outcome,
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Retries a request until the metadata service responds, so that a temporary outage does not make
/// a node exit and stop serving its disks.
pub(super) async fn retry_until_response<T, A: Future<Output = Result<T, MetadataError>>>(
    send_request: impl Fn() -> A,
) -> Result<T, MetadataError> {
    let mut log_limiter = LogLimiter::default();
    let mut backoff = Backoff::new(REQUEST_BACKOFF_MIN_MAX.0, REQUEST_BACKOFF_MIN_MAX.1);
    loop {
        match send_request().await {
            Err(error) if error.is_retryable() => {
                if let Some(suppressed_count) =
                    log_limiter.record_occurrence(&error.to_string(), Instant::now().into_std())
                {
                    tracing::warn!(
                        %error,
                        suppressed = suppressed_count,
                        "metadata request failed; retrying"
                    );
                }
            }
            response => return response,
        }
        sleep(backoff.next_delay(rand::random()).scaled()).await;
    }
}

fn is_transient(error: &anyhow::Error) -> bool {
    let metadata_error = error.downcast_ref::<MetadataError>();
    error.is::<NotBootstrappedError>()
        || matches!(
            metadata_error,
            Some(MetadataError::Unavailable(_) | MetadataError::OutcomeUnknown)
        )
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::{Context, anyhow};
    use std::sync::Mutex;

    #[tokio::test]
    async fn only_transient_errors_are_retried() {
        let unavailable_error =
            || Err(MetadataError::Unavailable("no such host".to_owned())).context("at meta-1:9101");
        let connect_results = Mutex::new(vec![
            Err(anyhow!("no key")),
            unavailable_error(),
            Err(NotBootstrappedError.into()),
            unavailable_error(),
        ]);
        let result =
            connect_when_ready(async || connect_results.lock().unwrap().pop().unwrap()).await;
        assert_eq!(result.err().unwrap().to_string(), "no key");
        assert!(connect_results.lock().unwrap().is_empty());
    }

    #[tokio::test]
    async fn unavailable_errors_are_retried_and_rejections_are_returned() {
        let unavailable_error = || MetadataError::Unavailable("no leader".to_owned());
        let rejection = MetadataError::Rejected("never".to_owned());
        let responses = Mutex::new(vec![
            Ok(7),
            Err(unavailable_error()),
            Err(rejection.clone()),
            Err(unavailable_error()),
        ]);
        let send_request = async || responses.lock().unwrap().pop().unwrap();
        assert_eq!(retry_until_response(send_request).await, Err(rejection));
        assert_eq!(retry_until_response(send_request).await, Ok(7));
    }
}

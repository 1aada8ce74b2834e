//! Refreshes the gateway's cached cluster configuration when a request has an unknown access key.
//! The key may belong to a user who was created after the configuration was cached.
//!
//! Anyone can send unknown access keys, so the refresh queries to the metadata service are
//! coalesced and rate-limited.

use crate::{Backend, OpError};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Minimum interval between refreshes caused by unknown access keys.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);

/// Refreshes the configuration at a limited rate, sharing one query among all waiters.
pub struct ConfigRefresher {
    backend: Arc<dyn Backend>,
    last_attempt: Mutex<Option<RefreshAttempt>>,
}

struct RefreshAttempt {
    started_at: Instant,
    /// Time and error of the failure, if the attempt failed.
    failure: Option<(Instant, OpError)>,
}

impl ConfigRefresher {
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self {
            backend,
            last_attempt: Mutex::new(None),
        }
    }

    /// Returns a configuration that was current at some point after this call started. If a refresh
    /// query fails, every caller that waited for it gets its error. The query is not repeated for
    /// each caller, because each attempt could be slow.
    pub async fn refresh(&self) -> Result<Arc<Config>, OpError> {
        let called_at = Instant::now();
        let mut last_attempt = self.last_attempt.lock().await;
        match &*last_attempt {
            Some(RefreshAttempt {
                failure: Some((failed_at, error)),
                ..
            }) if *failed_at >= called_at => {
                return Err(error.clone());
            }
            Some(RefreshAttempt {
                started_at,
                failure: None,
            }) if *started_at >= called_at => {
                return Ok(self.backend.config());
            }
            Some(RefreshAttempt { started_at, .. }) => {
                tokio::time::sleep_until(*started_at + MIN_REFRESH_INTERVAL).await;
            }
            None => {}
        }
        let started_at = Instant::now();
        let refresh_result = self.backend.refresh_config().await;
        let failure = refresh_result
            .as_ref()
            .err()
            .map(|error| (Instant::now(), error.clone()));
        *last_attempt = Some(RefreshAttempt {
            started_at,
            failure,
        });
        refresh_result
    }
}

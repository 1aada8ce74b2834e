//! Users as they are now, for those whom the cached version does not know.
//!
//! Anybody can ask for unknown users, so that such questions to the metadata service are gathered.

use crate::{Backend, OpError};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Shortest time between two questions for unknown access keys.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);

/// Asks for the newest users, at most so often, and once for all who wait.
pub struct ConfigRefresher {
    backend: Arc<dyn Backend>,
    last: Mutex<Option<RefreshAttempt>>,
}

/// A question that was asked.
struct RefreshAttempt {
    started: Instant,
    /// When it failed, and why.
    failed: Option<(Instant, OpError)>,
}

impl ConfigRefresher {
    /// Over a backend's users.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self { backend, last: Mutex::new(None) }
    }

    /// Users as they were at some moment after this was called. Whoever waited while a question failed has its error, and asks no other one:
    /// each may take long.
    pub async fn refreshed(&self) -> Result<Arc<Config>, OpError> {
        let called = Instant::now();
        let mut last = self.last.lock().await;
        match &*last {
            Some(RefreshAttempt { failed: Some((at, error)), .. }) if *at >= called => {
                return Err(error.clone());
            }
            Some(RefreshAttempt { started, failed: None }) if *started >= called => {
                return Ok(self.backend.config());
            }
            Some(RefreshAttempt { started, .. }) => {
                tokio::time::sleep_until(*started + MIN_REFRESH_INTERVAL).await
            }
            None => {}
        }
        let started = Instant::now();
        let response = self.backend.refresh_config().await;
        let failed = response.as_ref().err().map(|error| (Instant::now(), error.clone()));
        *last = Some(RefreshAttempt { started, failed });
        response
    }
}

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
const REFRESH_EVERY: Duration = Duration::from_millis(50);

/// Asks for the newest users, at most so often, and once for all who wait.
pub struct Refresher {
    backend: Arc<dyn Backend>,
    last: Mutex<Option<Asked>>,
}

/// A question that was asked.
struct Asked {
    begun: Instant,
    /// When it failed, and why.
    failed: Option<(Instant, OpError)>,
}

impl Refresher {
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
            Some(Asked { failed: Some((at, error)), .. }) if *at >= called => return Err(error.clone()),
            Some(Asked { begun, failed: None }) if *begun >= called => return Ok(self.backend.config()),
            Some(Asked { begun, .. }) => tokio::time::sleep_until(*begun + REFRESH_EVERY).await,
            None => {}
        }
        let begun = Instant::now();
        let answer = self.backend.refresh_config().await;
        let failed = answer.as_ref().err().map(|error| (Instant::now(), error.clone()));
        *last = Some(Asked { begun, failed });
        answer
    }
}

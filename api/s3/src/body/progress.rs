//! Tracks whether a request body was read to the end. Also lets the server disconnect (*evict*) a
//! client that stalls mid-body, when other clients are waiting for a connection.

use super::idle::StalledUploaders;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The progress of a request body, shared between the code that reads the body and the code that
/// sends the response.
#[derive(Clone, Default)]
pub struct BodyProgress {
    is_drained: Arc<AtomicBool>,
    stalled_uploaders: Option<Arc<StalledUploaders>>,
}

impl BodyProgress {
    /// Creates a tracker whose client can be evicted through `stalled_uploaders` when it stalls.
    pub fn new(stalled_uploaders: Arc<StalledUploaders>) -> Self {
        Self {
            stalled_uploaders: Some(stalled_uploaders),
            ..Self::default()
        }
    }

    /// Records that the body was read to the end.
    pub fn mark_drained(&self) {
        self.is_drained.store(true, Ordering::Relaxed);
    }

    /// Whether the body was read to the end. If not, the connection cannot be reused.
    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Awaits `future`, or returns `None` if the client is evicted for stalling.
    pub async fn unless_evicted<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let Some(stalled_uploaders) = &self.stalled_uploaders else {
            return Some(future.await);
        };
        tokio::select! {
            biased;
            output = future => Some(output),
            () = stalled_uploaders.wait_for_eviction() => None,
        }
    }
}

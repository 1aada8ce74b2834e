//! Background tasks that are aborted when their handle is dropped.

use futures::FutureExt;
use std::future::Future;
use tokio::task::{JoinError, JoinHandle};

/// A task that is aborted when this handle is dropped. The task may then stop at any await point.
pub struct BackgroundTask<T = ()>(JoinHandle<T>);

impl<T: Send + 'static> BackgroundTask<T> {
    pub fn spawn(future: impl Future<Output = T> + Send + 'static) -> Self {
        // Tokio's task machinery is compiled again for each type of future.
        Self(tokio::spawn(future.boxed()))
    }

    /// Waits for the task's result. Must not be called again once it has returned.
    pub async fn join(&mut self) -> Result<T, JoinError> {
        (&mut self.0).await
    }

    pub fn abort(&self) {
        self.0.abort();
    }

    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T> Drop for BackgroundTask<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

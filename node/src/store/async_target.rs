//! A target asked from a task: the jobs of its storage threads, waited for, and looks into its index and folder, which may wait for the disk.
//!
//! Invariant: a job that nobody answers, since its thread is gone, was not done.

use super::appender::commit::{Durable, StoreOutcome};
use super::reader::{FetchRange, Fetched};
use super::record::{RecordMemory, ShardKey, Verified};
use super::{ReadOptions, Target};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::shard_service::ShardError;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Who waits for a disk looks so often, in the time that it may take for one thing, whether it hangs.
const POLLS_PER_TIMEOUT: u32 = 8;

impl<M: RecordMemory> Target<M> {
    /// The answer to what is asked, unless the disk has been at one thing for so long: then [`ShardError::Overloaded`], and what it was told before that
    /// may yet be done.
    pub async fn with_stall_timeout<T>(
        &self,
        stall_timeout: Duration,
        operation: impl Future<Output = Result<T, ShardError>>,
    ) -> Result<T, ShardError> {
        let mut operation = pin!(operation);
        while u128::from(self.view.health().timing.busy_ms()) < stall_timeout.as_millis() {
            if let Ok(response) = timeout(stall_timeout / POLLS_PER_TIMEOUT, operation.as_mut()).await {
                return response;
            }
        }
        Err(ShardError::Overloaded)
    }

    /// [`Target::store`], until the record is durable.
    pub async fn store_async(&self, record: Verified<M>) -> Result<Durable, ShardError> {
        let (sender, receiver) = oneshot::channel();
        // An error in sending: whoever asked has gone.
        self.store(record, Box::new(|StoreOutcome { result, .. }| drop(sender.send(result))));
        receiver.await.unwrap_or(Err(ShardError::TargetOut))
    }

    /// [`Target::fetch_with`], until the blocks are there.
    pub async fn fetch_async(
        &self,
        options: ReadOptions,
        range: FetchRange,
        memory: M,
    ) -> Result<Fetched<M>, ShardError> {
        let (sender, receiver) = oneshot::channel();
        let forward =
            |result: Result<_, (M, ShardError)>| drop(sender.send(result.map_err(|(_, error)| error)));
        self.fetch_with(options, range, memory, Box::new(forward));
        receiver.await.unwrap_or(Err(ShardError::TargetOut))
    }

    /// [`Target::verify`], until the copy was read.
    pub async fn verify_async(&self, key: ShardKey) -> Result<(), ShardError> {
        let (sender, receiver) = oneshot::channel();
        self.verify(
            key,
            Box::new(|result| {
                let _ = sender.send(result);
            }),
        );
        receiver.await.unwrap_or(Err(ShardError::TargetOut))
    }

    /// [`Target::delete`], until the copies are buried.
    pub async fn delete_async(&self, keys: Vec<ShardKey>) -> Result<Durable, ShardError> {
        let (sender, receiver) = oneshot::channel();
        self.delete(keys, Box::new(|result| drop(sender.send(result))));
        receiver.await.unwrap_or(Err(ShardError::TargetOut))
    }

    /// Asks what may wait for the disk, on a thread that is there for that.
    pub async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        operation: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, ShardError> {
        let target = Arc::clone(self);
        tokio::task::spawn_blocking(move || operation(&target)).await.map_err(|error| {
            tracing::error!(target_id = %self.id(), %error, "a blocking disk operation panicked");
            ShardError::TargetOut
        })
    }
}

//! Async wrappers for `DiskStore`. Most of them submit a job to a storage thread and await the
//! result. `run_blocking` is for calls that access the shard index or directory directly.
//!
//! Invariant: if a storage thread exits without responding to a job, that job was not executed.

use super::appender::commit::{Durable, StoreOutcome};
use super::reader::{FetchRange, FetchedBlocks};
use super::record::{RecordMemory, ShardKey, VerifiedRecord};
use super::{DiskStore, ReadOptions};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::shard_service::ShardError;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How many times `with_stall_timeout` checks for a stalled disk within one timeout period.
const STALL_CHECKS_PER_TIMEOUT: u32 = 8;

impl<M: RecordMemory> DiskStore<M> {
    /// Awaits `operation`, but returns [`ShardError::Overloaded`] once any single I/O on the disk
    /// has been running for `stall_timeout`. Jobs that were already submitted may still complete.
    pub async fn with_stall_timeout<T>(
        &self,
        stall_timeout: Duration,
        operation: impl Future<Output = Result<T, ShardError>>,
    ) -> Result<T, ShardError> {
        let mut operation = pin!(operation);
        while u128::from(self.shared_state.health().timers.oldest_operation_age_ms())
            < stall_timeout.as_millis()
        {
            if let Ok(result) =
                timeout(stall_timeout / STALL_CHECKS_PER_TIMEOUT, operation.as_mut()).await
            {
                return result;
            }
        }
        Err(ShardError::Overloaded)
    }

    /// Calls [`Self::store_record`] and waits until the record is durable.
    pub async fn store_async(&self, record: VerifiedRecord<M>) -> Result<Durable, ShardError> {
        let (sender, receiver) = oneshot::channel();
        // A send error means that the caller has gone away.
        self.store_record(
            record,
            Box::new(|StoreOutcome { result, .. }| drop(sender.send(result))),
        );
        receiver.await.unwrap_or(Err(ShardError::DiskOutOfService))
    }

    /// Calls [`Self::fetch_with_options`] and waits for the blocks.
    pub async fn fetch_async(
        &self,
        options: ReadOptions,
        range: FetchRange,
        buffer: M,
    ) -> Result<FetchedBlocks<M>, ShardError> {
        let (sender, receiver) = oneshot::channel();
        let send_result = |result: Result<_, (M, ShardError)>| {
            drop(sender.send(result.map_err(|(_, error)| error)));
        };
        self.fetch_with_options(options, range, buffer, Box::new(send_result));
        receiver.await.unwrap_or(Err(ShardError::DiskOutOfService))
    }

    /// Calls [`Self::verify`] and waits for the result.
    pub async fn verify_async(&self, key: ShardKey) -> Result<(), ShardError> {
        let (sender, receiver) = oneshot::channel();
        self.verify(
            key,
            Box::new(|result| {
                let _ = sender.send(result);
            }),
        );
        receiver.await.unwrap_or(Err(ShardError::DiskOutOfService))
    }

    /// Calls [`Self::delete`] and waits until the tombstones are durable.
    pub async fn delete_async(&self, keys: Vec<ShardKey>) -> Result<Durable, ShardError> {
        let (sender, receiver) = oneshot::channel();
        self.delete(keys, Box::new(|result| drop(sender.send(result))));
        receiver.await.unwrap_or(Err(ShardError::DiskOutOfService))
    }

    /// Runs `operation`, which may block on disk I/O, in tokio's blocking thread pool.
    pub async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        operation: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, ShardError> {
        let store = Arc::clone(self);
        tokio::task::spawn_blocking(move || operation(&store)).await.map_err(|error| {
            tracing::error!(target_id = %self.id(), %error, "a blocking disk operation panicked");
            ShardError::DiskOutOfService
        })
    }
}

//! A global memory budget for the XML and JSON request bodies that are buffered for the S3 library
//! (`s3s`). Memory is reserved only after a body has started to arrive, so idle clients hold none.

use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::pace::ShortageSignal;
use tenfour_types::Scaled;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Bytes per semaphore permit.
const BYTES_PER_PERMIT: u64 = 1 << 10;
/// How long a body waits for memory before it is rejected.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a body has waited this long for memory, slow clients that hold memory are disconnected.
const SHORTAGE_THRESHOLD: Duration = Duration::from_millis(500);

/// Memory shared by all buffered bodies.
#[derive(Clone)]
pub struct MemoryBudget {
    semaphore: Arc<Semaphore>,
    acquire_timeout: Duration,
    shortage_signal: ShortageSignal,
}

impl MemoryBudget {
    pub fn new(capacity_bytes: u64) -> Self {
        Self {
            semaphore: Arc::new(Semaphore::new(
                usize::try_from(capacity_bytes / BYTES_PER_PERMIT).unwrap_or(0),
            )),
            acquire_timeout: ACQUIRE_TIMEOUT.scaled(),
            shortage_signal: ShortageSignal::default(),
        }
    }

    #[cfg(test)]
    pub fn with_timeout(self, acquire_timeout: Duration) -> Self {
        Self {
            acquire_timeout,
            ..self
        }
    }

    /// Returns the shortage signal, which is set while any request has been waiting for memory for
    /// longer than `SHORTAGE_THRESHOLD`.
    pub fn shortage_signal(&self) -> &ShortageSignal {
        &self.shortage_signal
    }

    #[cfg(test)]
    pub fn free_bytes(&self) -> u64 {
        self.semaphore.available_permits() as u64 * BYTES_PER_PERMIT
    }

    /// Reserves memory for a body, or returns `None` on timeout.
    pub async fn acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permit_count = u32::try_from(bytes.div_ceil(BYTES_PER_PERMIT)).ok()?;
        let acquire_future = self.shortage_signal.track_wait(
            SHORTAGE_THRESHOLD.scaled(),
            self.semaphore.clone().acquire_many_owned(permit_count),
        );
        timeout(self.acquire_timeout, acquire_future)
            .await
            .ok()?
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn budget_is_shared_and_acquire_times_out() {
        let budget = MemoryBudget::new(10 << 10).with_timeout(Duration::from_millis(30));
        let large_permit = budget.acquire((9 << 10) + 1).await.unwrap();
        assert!(budget.acquire(1).await.is_none());
        drop(large_permit);
        assert!(budget.acquire(1).await.is_some());
        assert!(budget.acquire(u64::MAX).await.is_none());
    }
}

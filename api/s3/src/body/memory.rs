//! Memory for the bodies that the library holds whole: XML and JSON. Bounded over all requests, taken when the beginning of a body has
//! come: who sends nothing holds nothing.

use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::pace::Shortage;
use tenfour_types::Scaled;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// What memory is counted in, bytes.
const UNIT_BYTES: u64 = 1 << 10;
/// A body waits so long for memory before it is refused.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// And after so long, bodies that come slowly have to make way for it.
const SHORTAGE_AFTER: Duration = Duration::from_millis(500);

/// Memory that bodies share.
#[derive(Clone)]
pub struct MemoryBudget {
    free: Arc<Semaphore>,
    acquire_timeout: Duration,
    shortage: Shortage,
}

impl MemoryBudget {
    /// A budget of so many bytes.
    pub fn new(bytes: u64) -> Self {
        Self {
            free: Arc::new(Semaphore::new(usize::try_from(bytes / UNIT_BYTES).unwrap_or(0))),
            acquire_timeout: ACQUIRE_TIMEOUT.scaled(),
            shortage: Shortage::default(),
        }
    }

    /// For tests: a body waits for so long.
    #[cfg(test)]
    pub fn with_timeout(self, acquire_timeout: Duration) -> Self {
        Self { acquire_timeout, ..self }
    }

    /// Felt while somebody has waited for memory for long.
    pub fn shortage(&self) -> &Shortage {
        &self.shortage
    }

    /// Bytes that are free.
    #[cfg(test)]
    pub fn free_bytes(&self) -> u64 {
        self.free.available_permits() as u64 * UNIT_BYTES
    }

    /// Memory for a body; `None` when none became free in time.
    pub async fn acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let units = u32::try_from(bytes.div_ceil(UNIT_BYTES)).ok()?;
        let free =
            self.shortage.track_wait(SHORTAGE_AFTER.scaled(), self.free.clone().acquire_many_owned(units));
        timeout(self.acquire_timeout, free).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn budget_is_shared_and_acquire_times_out() {
        let budget = MemoryBudget::new(10 << 10).with_timeout(Duration::from_millis(30));
        let large = budget.acquire((9 << 10) + 1).await.unwrap();
        assert!(budget.acquire(1).await.is_none());
        drop(large);
        assert!(budget.acquire(1).await.is_some());
        assert!(budget.acquire(u64::MAX).await.is_none());
    }
}

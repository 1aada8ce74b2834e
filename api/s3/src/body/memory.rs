//! A global memory budget for the XML and JSON request bodies that are buffered for the S3 library
//! (`s3s`). Memory is reserved only once a body has become large, so idle clients hold none.

use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::pace::ShortageSignal;
use tenfour_ops::user_shares::{UserShare, UserShares};
use tenfour_types::Scaled;
use tokio::time::timeout;

/// How long a body waits for memory before it is rejected.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a body has waited this long for memory, slow clients that hold memory are disconnected.
const SHORTAGE_THRESHOLD: Duration = Duration::from_millis(500);

/// Memory shared by all buffered bodies, of which no user can take all.
#[derive(Clone)]
pub struct MemoryBudget {
    shares: Arc<UserShares>,
    /// The user who is charged for the memory. Empty if the sender is unknown.
    user: String,
    acquire_timeout: Duration,
    shortage_signal: ShortageSignal,
}

impl MemoryBudget {
    pub fn new(capacity_bytes: u64) -> Self {
        Self {
            shares: UserShares::with_reserve(capacity_bytes as usize),
            user: String::new(),
            acquire_timeout: ACQUIRE_TIMEOUT.scaled(),
            shortage_signal: ShortageSignal::default(),
        }
    }

    /// Returns a handle to the same budget that charges `user`.
    pub fn for_user(&self, user: String) -> Self {
        Self {
            user,
            ..self.clone()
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
        self.shares.free_units() as u64
    }

    /// Reserves memory for a body, or returns `None` on timeout.
    pub async fn acquire(&self, bytes: u64) -> Option<UserShare> {
        let acquire_future = self.shortage_signal.track_wait(
            SHORTAGE_THRESHOLD.scaled(),
            self.shares.acquire_many(self.user.clone(), bytes as usize),
        );
        timeout(self.acquire_timeout, acquire_future).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn budget_is_shared_and_acquire_times_out() {
        let budget = MemoryBudget::new(10 << 10).with_timeout(Duration::from_millis(30));
        let large_permit = budget.acquire(10 << 10).await.unwrap();
        assert!(budget.acquire(1).await.is_none());
        drop(large_permit);
        assert!(budget.acquire(1).await.is_some());
        assert!(budget.acquire(u64::MAX).await.is_none());
    }

    #[tokio::test]
    async fn backlog_of_one_user_does_not_delay_another() {
        use futures::FutureExt as _;
        let budget = MemoryBudget::new(32 << 20);
        let greedy = budget.for_user("greedy".to_owned());
        let _held = greedy.acquire(28 << 20).await.unwrap();
        let mut waiting = Box::pin(greedy.acquire(4 << 20));
        assert!((&mut waiting).now_or_never().is_none());
        let other = budget.for_user("other".to_owned());
        assert!(other.acquire(4 << 20).now_or_never().flatten().is_some());
    }
}

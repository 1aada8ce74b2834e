//! A lock that serves users by weighted round-robin (stochastic fair queueing).
//!
//! Each user is hashed to one of a fixed number of queues, called *flows*. Two users may share a
//! flow. A request first takes permits of its flow, and only then queues for the shared lock. The
//! permits let as many requests wait for the shared lock as the user's weight, no matter how many
//! the user sends.
//!
//! A flow has separate permits for small and large requests, so a user's small requests do not queue
//! behind the large ones.

use tenfour_ops::share::AccountId;
use tenfour_types::flow::{Flow, WEIGHT_MAX};
use tokio::sync::{Mutex, Semaphore};

const FLOW_COUNT: usize = 256;
/// Large enough that exactly `weight` requests fit if each takes `FLOW_PERMITS / weight`.
const FLOW_PERMITS: u32 = (WEIGHT_MAX as u32).pow(2);
/// A request that needs at most this much memory counts as small.
const SMALL_BYTES_MAX: usize = 2 << 20;

/// The user for whom work is done. The gateway's own work uses the default.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct UserFlow {
    pub(crate) account: AccountId,
    /// `None` for the gateway's own work, and while the cluster does not use shares.
    pub(crate) weight: Option<u8>,
}

impl UserFlow {
    pub(crate) fn node_flow(self) -> Flow {
        self.weight
            .map(|weight| Flow::new(self.account.0, weight))
            .unwrap_or_default()
    }
}

pub(super) struct FairLock {
    /// Two semaphores per flow: one for small requests and one for large requests.
    flow_permits: Box<[[Semaphore; 2]]>,
    shared_lock: Mutex<()>,
}

impl FairLock {
    pub(super) fn new() -> Self {
        Self {
            flow_permits: (0..FLOW_COUNT)
                .map(|_| [FLOW_PERMITS as usize; 2].map(Semaphore::new))
                .collect(),
            shared_lock: Mutex::new(()),
        }
    }

    /// Acquires the lock for a request that needs `bytes` of memory. The lock is held until the
    /// result is dropped.
    pub(super) async fn lock(&self, user_flow: UserFlow, bytes: usize) -> impl Send {
        let flow_guard = self.flow_permits[user_flow.account.0 as usize % FLOW_COUNT]
            [usize::from(bytes > SMALL_BYTES_MAX)]
        .acquire_many(FLOW_PERMITS / u32::from(user_flow.weight.unwrap_or(1)))
        .await;
        (self.shared_lock.lock().await, flow_guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;

    #[tokio::test]
    async fn backlog_of_one_user_delays_others_by_its_weight() {
        let fair_lock = FairLock::new();
        let service_order = parking_lot::Mutex::new(Vec::new());
        let large_bytes = 10 << 20;
        let requests = [
            ("a1", "a", large_bytes),
            ("a2", "a", large_bytes),
            ("a3", "a", large_bytes),
            ("a small", "a", 4096),
            ("b1", "b", large_bytes),
            ("b2", "b", large_bytes),
            ("c1", "c", large_bytes),
            ("c2", "c", large_bytes),
            ("c3", "c", large_bytes),
        ];
        let initial_guards = fair_lock.lock(UserFlow::default(), 0).await;
        let waiters = join_all(requests.map(async |(name, user, bytes)| {
            let flow = UserFlow {
                account: AccountId::new(user),
                weight: (user == "c").then_some(2),
            };
            let _turn = fair_lock.lock(flow, bytes).await;
            service_order.lock().push(name);
            tokio::task::yield_now().await;
        }));
        tokio::join!(biased; waiters, async { drop(initial_guards) });
        assert_eq!(
            *service_order.lock(),
            ["a1", "a small", "b1", "c1", "c2", "a2", "b2", "c3", "a3"]
        );
    }
}

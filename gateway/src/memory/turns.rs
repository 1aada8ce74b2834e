//! A lock that serves users round-robin (stochastic fair queueing).
//!
//! Each user is hashed to one of a fixed number of queues, called *flows*. Two users may share a
//! flow. A request first takes the lock of its flow, and only then queues for the shared lock. Only
//! one request per flow lock can therefore wait for the shared lock, no matter how many requests a
//! user sends.
//!
//! A flow has separate locks for small and large requests, so a user's small requests do not queue
//! behind the large ones.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use tokio::sync::{Mutex, MutexGuard};

const FLOW_COUNT: usize = 256;
/// A request that needs at most this much memory counts as small.
const SMALL_BYTES_MAX: usize = 2 << 20;

/// The flow that a user belongs to, chosen by hashing the account name. The gateway's own work uses
/// the default flow.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct UserFlow(usize);

impl UserFlow {
    pub(crate) fn for_account(account_name: &str) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(account_name);
        Self(hash as usize % FLOW_COUNT)
    }
}

pub(super) struct FairLock {
    /// Two locks per flow: one for small requests and one for large requests.
    flow_locks: Box<[[Mutex<()>; 2]]>,
    shared_lock: Mutex<()>,
}

impl FairLock {
    pub(super) fn new() -> Self {
        Self {
            flow_locks: (0..FLOW_COUNT).map(|_| Default::default()).collect(),
            shared_lock: Mutex::new(()),
        }
    }

    /// Acquires the lock for a request that needs `bytes` of memory. The lock is held until both
    /// guards are dropped.
    pub(super) async fn lock(&self, user_flow: UserFlow, bytes: usize) -> [MutexGuard<'_, ()>; 2] {
        let flow_guard = self.flow_locks[user_flow.0][usize::from(bytes > SMALL_BYTES_MAX)]
            .lock()
            .await;
        [self.shared_lock.lock().await, flow_guard]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;

    #[tokio::test]
    async fn backlog_of_one_user_delays_others_by_one_turn() {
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
        ];
        let initial_guards = fair_lock.lock(UserFlow::default(), 0).await;
        let waiters = join_all(requests.map(async |(name, user, bytes)| {
            let _turn = fair_lock.lock(UserFlow::for_account(user), bytes).await;
            service_order.lock().push(name);
            tokio::task::yield_now().await;
        }));
        tokio::join!(biased; waiters, async { drop(initial_guards) });
        assert_eq!(
            *service_order.lock(),
            ["a1", "a small", "b1", "a2", "b2", "a3"]
        );
    }
}

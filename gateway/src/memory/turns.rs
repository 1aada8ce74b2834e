//! A lock that serves users in turns (stochastic fair queueing).
//!
//! A request first takes the lock of its flow, and only then queues for the shared lock. That queue
//! thus holds one request per flow, however many a user sends. Users are hashed into flows, so two
//! may share one. Small requests have flows of their own, and do not queue behind their user's
//! large ones.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use tokio::sync::{Mutex, MutexGuard};

const FLOWS: usize = 256;
/// Largest request that counts as small.
const SMALL_BYTES_MAX: usize = 2 << 20;

/// The user on whose behalf a request waits. The default is the gateway's own work.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Flow(usize);

impl Flow {
    pub(crate) fn of(account: &str) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(account);
        Self(hash as usize % FLOWS)
    }
}

pub(super) struct Turns {
    /// For each flow, the lock of its small and of its large requests.
    flows: Box<[[Mutex<()>; 2]]>,
    shared: Mutex<()>,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            flows: (0..FLOWS).map(|_| Default::default()).collect(),
            shared: Mutex::new(()),
        }
    }

    /// Waits for the turn of a request of `bytes`. It lasts until the guards are dropped.
    pub(super) async fn take(&self, flow: Flow, bytes: usize) -> [MutexGuard<'_, ()>; 2] {
        let flow_guard = self.flows[flow.0][usize::from(bytes > SMALL_BYTES_MAX)]
            .lock()
            .await;
        [self.shared.lock().await, flow_guard]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;

    #[tokio::test]
    async fn backlog_of_one_user_delays_others_by_one_turn() {
        let (turns, order) = (Turns::new(), parking_lot::Mutex::new(Vec::new()));
        let large = 10 << 20;
        let requests = [
            ("a1", "a", large),
            ("a2", "a", large),
            ("a3", "a", large),
            ("a small", "a", 4096),
            ("b1", "b", large),
            ("b2", "b", large),
        ];
        let first_turn = turns.take(Flow::default(), 0).await;
        let waiters = join_all(requests.map(async |(name, user, bytes)| {
            let _turn = turns.take(Flow::of(user), bytes).await;
            order.lock().push(name);
            tokio::task::yield_now().await;
        }));
        tokio::join!(biased; waiters, async { drop(first_turn) });
        assert_eq!(*order.lock(), ["a1", "a small", "b1", "a2", "b2", "a3"]);
    }
}

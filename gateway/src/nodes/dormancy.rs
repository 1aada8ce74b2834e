//! Tracks dormant nodes. A storage node is *dormant* if the gateway connects to it only on demand.
//! In a large cluster, a gateway connects only to the nodes that it uses. In a small cluster, all
//! nodes stay connected.
//!
//! Each connection costs memory on the gateway. It also reserves staging slots (buffers for
//! incoming shards) on the node, which other gateways then cannot use.
//!
//! Invariant: a dormant node counts as responsive, so placement and reads do not avoid it.
//! Acquiring staging slots or reading a shard *wakes* the node, which starts a connection attempt.
//! The node counts as unavailable only if that attempt fails.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// In clusters of up to this many nodes, the gateway stays connected to all of them.
pub(super) const ALWAYS_CONNECTED_NODES_MAX: usize = 64;
/// A connection that is unused for this long is closed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

/// The dormancy state of one node.
pub(super) struct Dormancy {
    state: Mutex<DormancyState>,
    wake_notify: Notify,
    /// Number of dormant or waking nodes. All nodes share this counter.
    dormant_node_count: Arc<AtomicUsize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DormancyState {
    Awake,
    Dormant,
    /// Connecting since the given time.
    Waking(Instant),
}

impl Dormancy {
    pub(super) fn new(dormant_node_count: &Arc<AtomicUsize>) -> Self {
        Self {
            state: Mutex::new(DormancyState::Awake),
            wake_notify: Notify::new(),
            dormant_node_count: Arc::clone(dormant_node_count),
        }
    }

    pub(super) fn mark_dormant(&self) {
        if std::mem::replace(&mut *self.state.lock(), DormancyState::Dormant)
            == DormancyState::Awake
        {
            self.dormant_node_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Marks the node as awake after a connection attempt, whether or not the attempt succeeded.
    /// Returns whether the node was dormant or waking.
    pub(super) fn mark_awake(&self) -> bool {
        let was_dormant: bool = std::mem::replace(&mut *self.state.lock(), DormancyState::Awake)
            != DormancyState::Awake;
        if was_dormant {
            self.dormant_node_count.fetch_sub(1, Ordering::Relaxed);
        }
        was_dormant
    }

    /// Starts connecting if the node is dormant.
    pub(super) fn wake(&self) {
        let mut state = self.state.lock();
        if *state == DormancyState::Dormant {
            *state = DormancyState::Waking(Instant::now());
            self.wake_notify.notify_one();
        }
    }

    /// If the node is dormant, waits until `wake` is called.
    pub(super) async fn wait_until_woken(&self) {
        while *self.state.lock() == DormancyState::Dormant {
            self.wake_notify.notified().await;
        }
    }

    pub(super) fn is_dormant_or_waking(&self) -> bool {
        *self.state.lock() != DormancyState::Awake
    }

    /// Whether the node was woken more than `threshold` ago and is still not connected.
    pub(super) fn is_slow_to_connect(&self, threshold: Duration) -> bool {
        matches!(*self.state.lock(), DormancyState::Waking(woken_at) if woken_at.elapsed() > threshold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;
    use std::pin::pin;
    use tokio::time::sleep;

    #[tokio::test]
    async fn node_stays_dormant_until_woken_and_connected() {
        let dormant_node_count = Arc::new(AtomicUsize::new(0));
        let dormancy = Dormancy::new(&dormant_node_count);
        dormancy.wake();
        assert!(
            !dormancy.is_dormant_or_waking() && poll!(pin!(dormancy.wait_until_woken())).is_ready(),
            "a new node must not be dormant"
        );
        dormancy.mark_dormant();
        dormancy.mark_dormant();
        assert_eq!(dormant_node_count.load(Ordering::Relaxed), 1);
        let mut wake_future = pin!(dormancy.wait_until_woken());
        assert!(
            poll!(&mut wake_future).is_pending() && !dormancy.is_slow_to_connect(Duration::ZERO)
        );
        dormancy.wake();
        dormancy.wake();
        assert!(poll!(&mut wake_future).is_ready() && dormancy.is_dormant_or_waking());
        sleep(Duration::from_millis(2)).await;
        assert!(
            dormancy.is_slow_to_connect(Duration::from_millis(1))
                && !dormancy.is_slow_to_connect(Duration::from_secs(60))
        );
        assert!(
            dormancy.mark_awake() && !dormancy.mark_awake() && !dormancy.is_dormant_or_waking()
        );
        assert_eq!(dormant_node_count.load(Ordering::Relaxed), 0);
    }
}

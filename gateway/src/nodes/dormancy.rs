//! Nodes without a connection until somebody wants one: a gateway of a large cluster is connected to the nodes that it uses.
//!
//! Each connection takes memory here, and staging slots at the node that other gateways then lack. In a small cluster all nodes stay connected.
//!
//! Invariant: a node that rests counts as one that answers, so nothing avoids it. Who wants staging slots of it, or reads from it, wakes it; only
//! when it cannot be connected it is absent.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Up to so many nodes all stay connected.
pub(super) const ALWAYS_CONNECTED_MAX: usize = 64;
/// A connection that nobody has used for so long is closed.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

/// Whether one node rests.
pub(super) struct Dormancy {
    state: Mutex<State>,
    woken: Notify,
    /// Of all nodes.
    dormant_count: Arc<AtomicUsize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Awake,
    Dormant,
    /// It is being connected since.
    Waking(Instant),
}

impl Dormancy {
    pub(super) fn new(dormant_count: &Arc<AtomicUsize>) -> Self {
        Self {
            state: Mutex::new(State::Awake),
            woken: Notify::new(),
            dormant_count: Arc::clone(dormant_count),
        }
    }

    pub(super) fn enter(&self) {
        if std::mem::replace(&mut *self.state.lock(), State::Dormant) == State::Awake {
            self.dormant_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// It is connected, or cannot be. Whether it had rested.
    pub(super) fn leave(&self) -> bool {
        let was_dormant: bool = std::mem::replace(&mut *self.state.lock(), State::Awake) != State::Awake;
        if was_dormant {
            self.dormant_count.fetch_sub(1, Ordering::Relaxed);
        }
        was_dormant
    }

    /// Has it connected, if it rests.
    pub(super) fn wake(&self) {
        let mut state = self.state.lock();
        if *state == State::Dormant {
            *state = State::Waking(Instant::now());
            self.woken.notify_one();
        }
    }

    /// Until somebody wants it.
    pub(super) async fn woken(&self) {
        while *self.state.lock() == State::Dormant {
            self.woken.notified().await;
        }
    }

    pub(super) fn is_dormant(&self) -> bool {
        *self.state.lock() != State::Awake
    }

    /// Whether it has not been connected for so long since somebody wanted it.
    pub(super) fn is_late(&self, after: Duration) -> bool {
        matches!(*self.state.lock(), State::Waking(since) if since.elapsed() > after)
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
        let dormant_count = Arc::new(AtomicUsize::new(0));
        let dormancy = Dormancy::new(&dormant_count);
        dormancy.wake();
        assert!(
            !dormancy.is_dormant() && poll!(pin!(dormancy.woken())).is_ready(),
            "a new node must not be dormant"
        );
        dormancy.enter();
        dormancy.enter();
        assert_eq!(dormant_count.load(Ordering::Relaxed), 1);
        let mut woken = pin!(dormancy.woken());
        assert!(poll!(&mut woken).is_pending() && !dormancy.is_late(Duration::ZERO));
        dormancy.wake();
        dormancy.wake();
        assert!(poll!(&mut woken).is_ready() && dormancy.is_dormant());
        sleep(Duration::from_millis(2)).await;
        assert!(dormancy.is_late(Duration::from_millis(1)) && !dormancy.is_late(Duration::from_secs(60)));
        assert!(dormancy.leave() && !dormancy.leave() && !dormancy.is_dormant());
        assert_eq!(dormant_count.load(Ordering::Relaxed), 0);
    }
}

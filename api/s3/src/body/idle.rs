//! Tracks idle HTTP connections. When the connection limit is reached and new clients are waiting,
//! the connection that has been idle longest is closed (*evicted*).

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Sort key of an idle connection: the time from which it counts as idle, and a unique sequence
/// number. If that time is in the future, the connection cannot be evicted yet.
pub type IdleKey = (Instant, u64);

/// Connections ordered by how long they have been idle.
#[derive(Default)]
pub struct IdleConnections {
    next_sequence: u64,
    eviction_signals: BTreeMap<IdleKey, Arc<Notify>>,
}

impl IdleConnections {
    /// Adds an idle connection. `eviction_signal` is notified when the connection is evicted.
    pub fn insert(&mut self, idle_since: Instant, eviction_signal: Arc<Notify>) -> IdleKey {
        self.next_sequence += 1;
        let idle_key = (idle_since, self.next_sequence);
        self.eviction_signals.insert(idle_key, eviction_signal);
        idle_key
    }

    /// Removes a connection that is no longer idle.
    pub fn remove(&mut self, idle_key: IdleKey) {
        self.eviction_signals.remove(&idle_key);
    }

    /// Removes the connection that has been idle longest, and returns its eviction signal. Returns
    /// `None` if no connection counts as idle yet.
    pub fn pop_longest_idle(&mut self) -> Option<Arc<Notify>> {
        let longest_idle = self.eviction_signals.first_entry()?;
        (longest_idle.key().0 <= Instant::now()).then(|| longest_idle.remove())
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.eviction_signals.is_empty()
    }
}

/// Clients that have stalled in the middle of a request body.
pub struct StalledUploaders {
    grace_period: Duration,
    idle_connections: Mutex<IdleConnections>,
}

impl StalledUploaders {
    /// A client is never evicted before it has been stalled for `grace_period`.
    pub fn new(grace_period: Duration) -> Self {
        Self {
            grace_period,
            idle_connections: Mutex::default(),
        }
    }

    /// Resolves when the calling client is evicted to admit another connection. Eviction is
    /// possible only after the grace period, which starts with this call.
    pub async fn wait_for_eviction(&self) {
        sleep(self.grace_period).await;
        let eviction_signal = Arc::<Notify>::default();
        let idle_key = self
            .idle_connections
            .lock()
            .insert(Instant::now(), eviction_signal.clone());
        let _guard = StalledUploaderGuard {
            stalled_uploaders: self,
            idle_key,
        };
        eviction_signal.notified().await;
    }

    /// Removes the client that has been stalled longest, and returns its eviction signal.
    pub fn pop_longest_stalled(&self) -> Option<Arc<Notify>> {
        self.idle_connections.lock().pop_longest_idle()
    }
}

/// Removes a client from `StalledUploaders` when dropped.
struct StalledUploaderGuard<'a> {
    stalled_uploaders: &'a StalledUploaders,
    idle_key: IdleKey,
}

impl Drop for StalledUploaderGuard<'_> {
    fn drop(&mut self) {
        self.stalled_uploaders
            .idle_connections
            .lock()
            .remove(self.idle_key);
    }
}

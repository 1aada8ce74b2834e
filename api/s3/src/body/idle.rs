//! Tracks idle clients, so that the longest-idle client can be evicted when new clients are waiting
//! for a connection slot.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The time from which a client counts as idle, which may be in the future, and a unique sequence
/// number.
pub type IdleKey = (Instant, u64);

/// Connections ordered by how long they have been idle.
#[derive(Default)]
pub struct IdleConnections {
    next_sequence: u64,
    connections: BTreeMap<IdleKey, Arc<Notify>>,
}

impl IdleConnections {
    /// Adds a connection, which is notified when it is evicted.
    pub fn insert(&mut self, idle_since: Instant, connection: Arc<Notify>) -> IdleKey {
        self.next_sequence += 1;
        let idle_key = (idle_since, self.next_sequence);
        self.connections.insert(idle_key, connection);
        idle_key
    }

    /// Removes a connection that is no longer idle.
    pub fn remove(&mut self, key: IdleKey) {
        self.connections.remove(&key);
    }

    /// Removes and returns the longest idle connection, if any counts as idle yet.
    pub fn pop_longest_idle(&mut self) -> Option<Arc<Notify>> {
        let longest_idle = self.connections.first_entry()?;
        (longest_idle.key().0 <= Instant::now()).then(|| longest_idle.remove())
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }
}

/// Clients that have stalled in the middle of a request body.
pub struct IdleSenders {
    grace: Duration,
    connections: Mutex<IdleConnections>,
}

impl IdleSenders {
    /// A client is never evicted before it has been idle for `grace`.
    pub fn new(grace: Duration) -> Self {
        Self {
            grace,
            connections: Mutex::default(),
        }
    }

    /// Resolves when the grace period, counted from now, has passed and another client needs the
    /// connection.
    pub async fn wait_for_eviction(&self) {
        sleep(self.grace).await;
        let eviction = Arc::<Notify>::default();
        let key = self
            .connections
            .lock()
            .insert(Instant::now(), eviction.clone());
        let _guard = IdleGuard { senders: self, key };
        eviction.notified().await;
    }

    /// Removes and returns the longest idle sender.
    pub fn pop_longest_idle(&self) -> Option<Arc<Notify>> {
        self.connections.lock().pop_longest_idle()
    }
}

/// Counts a sender as idle until dropped.
struct IdleGuard<'a> {
    senders: &'a IdleSenders,
    key: IdleKey,
}

impl Drop for IdleGuard<'_> {
    fn drop(&mut self) {
        self.senders.connections.lock().remove(self.key);
    }
}

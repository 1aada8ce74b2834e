//! Clients that are silent, and which of them have to make way when others wait for a connection: those that have been silent for longest.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Since when a client counts as silent, perhaps a time to come, and a number of its own.
pub type IdleKey = (Instant, u64);

/// Connections by how long their clients have been silent.
#[derive(Default)]
pub struct IdleConnections {
    next: u64,
    connections: BTreeMap<IdleKey, Arc<Notify>>,
}

impl IdleConnections {
    /// One more; it is told when it has to end.
    pub fn insert(&mut self, since: Instant, connection: Arc<Notify>) -> IdleKey {
        self.next += 1;
        let since = (since, self.next);
        self.connections.insert(since, connection);
        since
    }

    /// Its client is silent no more.
    pub fn remove(&mut self, since: IdleKey) {
        self.connections.remove(&since);
    }

    /// The one that has been silent for longest.
    pub fn pop_longest_idle(&mut self) -> Option<Arc<Notify>> {
        let longest = self.connections.first_entry()?;
        (longest.key().0 <= Instant::now()).then(|| longest.remove())
    }

    /// Whether there is none.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }
}

/// Clients that are silent in the middle of a request's body.
pub struct IdleSenders {
    grace: Duration,
    senders: Mutex<IdleConnections>,
}

impl IdleSenders {
    /// Each may be silent for so long, whoever waits.
    pub fn new(grace: Duration) -> Self {
        Self { grace, senders: Mutex::default() }
    }

    /// Resolves when another client needs the connection and this one has been silent for long, counted from now.
    pub async fn wait_for_eviction(&self) {
        sleep(self.grace).await;
        let eviction = Arc::<Notify>::default();
        let since = self.senders.lock().insert(Instant::now(), eviction.clone());
        let _guard = IdleGuard { senders: self, since };
        eviction.notified().await;
    }

    /// The one that has been silent for longest.
    pub fn pop_longest_idle(&self) -> Option<Arc<Notify>> {
        self.senders.lock().pop_longest_idle()
    }
}

/// Counts as silent until it is dropped.
struct IdleGuard<'a> {
    senders: &'a IdleSenders,
    since: IdleKey,
}

impl Drop for IdleGuard<'_> {
    fn drop(&mut self) {
        self.senders.senders.lock().remove(self.since);
    }
}

//! Clients that are silent, and which of them have to make way when others wait for a connection: those that have been silent for longest.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Since when a client counts as silent, perhaps a time to come, and a number of its own.
pub type SilentSince = (Instant, u64);

/// Connections by how long their clients have been silent.
#[derive(Default)]
pub struct BySilence {
    next: u64,
    connections: BTreeMap<SilentSince, Arc<Notify>>,
}

impl BySilence {
    /// One more; it is told when it has to end.
    pub fn enter(&mut self, since: Instant, connection: Arc<Notify>) -> SilentSince {
        self.next += 1;
        let since = (since, self.next);
        self.connections.insert(since, connection);
        since
    }

    /// Its client is silent no more.
    pub fn leave(&mut self, since: SilentSince) {
        self.connections.remove(&since);
    }

    /// The one that has been silent for longest.
    pub fn take_longest(&mut self) -> Option<Arc<Notify>> {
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
pub struct SilentSenders {
    granted: Duration,
    senders: Mutex<BySilence>,
}

impl SilentSenders {
    /// Each may be silent for so long, whoever waits.
    pub fn new(granted: Duration) -> Self {
        Self { granted, senders: Mutex::default() }
    }

    /// Resolves when another client needs the connection and this one has been silent for long, counted from now.
    pub async fn until_in_the_way(&self) {
        sleep(self.granted).await;
        let asked = Arc::<Notify>::default();
        let since = self.senders.lock().enter(Instant::now(), asked.clone());
        let _silent = Silent { among: self, since };
        asked.notified().await;
    }

    /// The one that has been silent for longest.
    pub fn take_longest(&self) -> Option<Arc<Notify>> {
        self.senders.lock().take_longest()
    }
}

/// Counts as silent until it is dropped.
struct Silent<'a> {
    among: &'a SilentSenders,
    since: SilentSince,
}

impl Drop for Silent<'_> {
    fn drop(&mut self) {
        self.among.senders.lock().leave(self.since);
    }
}

//! Limits the number of connections that have not authenticated yet. At the limit, the least
//! recently active connection is evicted. Silent peers therefore cannot lock others out.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// A registry of a server's peers that have not authenticated yet.
pub struct UnauthenticatedPeers {
    max_peers: usize,
    state: Mutex<RegistryState>,
}

#[derive(Default)]
struct RegistryState {
    next_activity_sequence: u64,
    /// Used to tell each peer's task that the peer has been evicted. The key is the sequence number
    /// of the peer's last activity, so the first entry is the least recently active peer.
    eviction_signals: BTreeMap<u64, Arc<Notify>>,
}

/// A guard that counts one peer against the limit, until the guard is dropped or the peer is
/// evicted.
pub struct UnauthenticatedPeer {
    registry: Arc<UnauthenticatedPeers>,
    activity_sequence: AtomicU64,
    eviction_notify: Arc<Notify>,
}

impl UnauthenticatedPeers {
    /// Creates a registry for up to `max_peers` peers (at least one).
    pub fn new(max_peers: usize) -> Arc<Self> {
        Arc::new(Self {
            max_peers: max_peers.max(1),
            state: Mutex::default(),
        })
    }

    /// Admits a peer. At the limit, evicts the least recently active one.
    pub fn admit(self: &Arc<Self>) -> UnauthenticatedPeer {
        let mut state = self.state.lock();
        if state.eviction_signals.len() >= self.max_peers
            && let Some((_, evicted_peer_notify)) = state.eviction_signals.pop_first()
        {
            evicted_peer_notify.notify_one();
        }
        let eviction_notify = Arc::<Notify>::default();
        let activity_sequence = state.add_as_most_recent(eviction_notify.clone()).into();
        UnauthenticatedPeer {
            registry: self.clone(),
            activity_sequence,
            eviction_notify,
        }
    }
}

impl RegistryState {
    /// Registers a peer as the most recently active, and returns its sequence number.
    fn add_as_most_recent(&mut self, eviction_notify: Arc<Notify>) -> u64 {
        let activity_sequence = self.next_activity_sequence;
        self.next_activity_sequence += 1;
        self.eviction_signals
            .insert(activity_sequence, eviction_notify);
        activity_sequence
    }
}

impl UnauthenticatedPeer {
    /// Records that the peer sent something, so that other peers are evicted first.
    pub fn mark_active(&self) {
        let mut state = self.registry.state.lock();
        if let Some(eviction_notify) = state
            .eviction_signals
            .remove(&self.activity_sequence.load(Ordering::Relaxed))
        {
            self.activity_sequence
                .store(state.add_as_most_recent(eviction_notify), Ordering::Relaxed);
        }
    }

    /// Runs `future`, or returns `None` if the peer is evicted first.
    pub async fn unless_evicted<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.eviction_notify.notified() => None,
        }
    }
}

impl Drop for UnauthenticatedPeer {
    fn drop(&mut self) {
        self.registry
            .state
            .lock()
            .eviction_signals
            .remove(self.activity_sequence.get_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    async fn is_still_admitted(peer: &UnauthenticatedPeer) -> bool {
        tokio::select! {
            biased;
            _ = peer.unless_evicted(pending::<()>()) => false,
            () = ready(()) => true,
        }
    }

    #[tokio::test]
    async fn oldest_peer_is_evicted() {
        let peers = UnauthenticatedPeers::new(2);
        let first_peer = peers.admit();
        let second_peer = peers.admit();
        let third_peer = peers.admit();
        assert_eq!(first_peer.unless_evicted(pending::<()>()).await, None);
        assert_eq!(second_peer.unless_evicted(ready(2)).await, Some(2));
        // A server drops the guard once the peer has authenticated. That frees capacity for another
        // peer.
        drop(third_peer);
        let fourth_peer = peers.admit();
        assert!(is_still_admitted(&second_peer).await && is_still_admitted(&fourth_peer).await);
        let _fifth = peers.admit();
        assert!(is_still_admitted(&fourth_peer).await);
        assert_eq!(second_peer.unless_evicted(pending::<()>()).await, None);
        drop((first_peer, second_peer));
        assert_eq!(peers.state.lock().eviction_signals.len(), 2);
    }

    #[tokio::test]
    async fn silent_peers_are_evicted_before_active_ones() {
        let peers = UnauthenticatedPeers::new(2);
        let active_peer = peers.admit();
        let silent_peer = peers.admit();
        active_peer.mark_active();
        let new_peer = peers.admit();
        assert!(is_still_admitted(&active_peer).await && is_still_admitted(&new_peer).await);
        assert_eq!(silent_peer.unless_evicted(pending::<()>()).await, None);
        silent_peer.mark_active();
        drop((active_peer, silent_peer, new_peer));
        assert!(peers.state.lock().eviction_signals.is_empty());
    }
}

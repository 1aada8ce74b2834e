//! A request's body on its way in, as its connection knows of it: whether it was read to its end, and whether its client is silent while others
//! wait for a connection.

use super::idle::IdleSenders;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Shared by the code that reads the body and the code that answers.
#[derive(Clone, Default)]
pub struct BodyProgress {
    is_drained: Arc<AtomicBool>,
    idle_senders: Option<Arc<IdleSenders>>,
}

impl BodyProgress {
    /// Of a request whose client makes way for others when it is silent, among these.
    pub fn new(idle_senders: Arc<IdleSenders>) -> Self {
        Self { idle_senders: Some(idle_senders), ..Self::default() }
    }

    /// The body was read to its end.
    pub fn mark_drained(&self) {
        self.is_drained.store(true, Ordering::Relaxed);
    }

    /// When not, the connection cannot be used again.
    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// What the client sends next; `None` when it is silent and has to make way.
    pub async fn next<T>(&self, next: impl Future<Output = T>) -> Option<T> {
        let Some(idle_senders) = &self.idle_senders else { return Some(next.await) };
        tokio::select! {
            biased;
            next = next => Some(next),
            () = idle_senders.wait_for_eviction() => None,
        }
    }
}

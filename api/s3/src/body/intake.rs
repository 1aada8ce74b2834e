//! A request's body on its way in, as its connection knows of it: whether it was read to its end, and whether its client is silent while others
//! wait for a connection.

use super::silence::SilentSenders;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Shared by the code that reads the body and the code that answers.
#[derive(Clone, Default)]
pub struct Intake {
    is_drained: Arc<AtomicBool>,
    silent: Option<Arc<SilentSenders>>,
}

impl Intake {
    /// Of a request whose client makes way for others when it is silent, among these.
    pub fn new(silent: Arc<SilentSenders>) -> Self {
        Self { silent: Some(silent), ..Self::default() }
    }

    /// The body was read to its end.
    pub fn ended(&self) {
        self.is_drained.store(true, Ordering::Relaxed);
    }

    /// When not, the connection cannot be used again.
    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// What the client sends next; `None` when it is silent and has to make way.
    pub async fn next<T>(&self, next: impl Future<Output = T>) -> Option<T> {
        let Some(silent) = &self.silent else { return Some(next.await) };
        tokio::select! {
            biased;
            next = next => Some(next),
            () = silent.until_in_the_way() => None,
        }
    }
}

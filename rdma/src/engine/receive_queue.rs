//! The bounded, ordered queue of messages and immediate values that wait for the application to
//! call `receive`. If the queue stays full, the sender's operation fails with a receiver-not-ready
//! error.
//!
//! Invariant: after a connection failure, `receive` first returns all entries that arrived earlier.
//! Only then does it return the connection's error.

use crate::config::{RECEIVE_QUEUE_ENTRIES_MAX, Tunables};
use crate::{ConnectionError, OperationError};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::Notify;
use tokio::time::timeout;

/// A message or immediate value received from the peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Received {
    /// A SEND.
    Message(Bytes),
    /// A WRITE with immediate data. The written bytes are already in local memory.
    Immediate {
        /// The immediate data.
        value: u32,
        /// Number of bytes written.
        bytes: u32,
    },
}

#[derive(Default)]
pub(crate) struct ReceiveQueue {
    state: Mutex<ReceiveQueueState>,
    entry_available: Notify,
    space_available: Notify,
}

#[derive(Default)]
struct ReceiveQueueState {
    entries: VecDeque<Received>,
    close_reason: Option<ConnectionError>,
    is_producer_waiting: bool,
}

impl ReceiveQueue {
    /// Waits for the oldest entry and removes it.
    pub(crate) async fn receive(&self) -> Result<Received, ConnectionError> {
        loop {
            let notified = self.entry_available.notified();
            {
                let mut state = self.state.lock();
                if let Some(received) = state.entries.pop_front() {
                    if std::mem::take(&mut state.is_producer_waiting) {
                        self.space_available.notify_one();
                    }
                    return Ok(received);
                }
                if let Some(error) = state.close_reason {
                    return Err(error);
                }
            }
            notified.await;
        }
    }

    /// Waits until there is space for one entry, or fails once the receiver-not-ready retries are
    /// used up. The space stays free until the caller's `push`, because only one task adds entries.
    pub(crate) async fn wait_for_space(&self, tunables: &Tunables) -> Result<(), OperationError> {
        for _ in 0..=tunables.receiver_not_ready_retries {
            {
                let mut state = self.state.lock();
                if state.close_reason.is_some() {
                    return Err(OperationError::Flushed);
                }
                if state.entries.len() < RECEIVE_QUEUE_ENTRIES_MAX {
                    return Ok(());
                }
                state.is_producer_waiting = true;
            }
            // Each timeout uses up one retry.
            let _ = timeout(
                tunables.receiver_not_ready_timer,
                self.space_available.notified(),
            )
            .await;
        }
        Err(OperationError::ReceiverNotReady)
    }

    /// Waits until the queue has space or is closed.
    pub(crate) async fn wait_for_space_or_close(&self) {
        loop {
            let notified = self.space_available.notified();
            {
                let mut state = self.state.lock();
                if state.close_reason.is_some() || state.entries.len() < RECEIVE_QUEUE_ENTRIES_MAX {
                    return;
                }
                state.is_producer_waiting = true;
            }
            notified.await;
        }
    }

    pub(crate) fn has_space(&self) -> bool {
        self.state.lock().entries.len() < RECEIVE_QUEUE_ENTRIES_MAX
    }

    /// Adds an entry. The caller must first make sure that there is space, for example with
    /// `wait_for_space`.
    pub(crate) fn push(&self, received: Received) {
        self.state.lock().entries.push_back(received);
        self.entry_available.notify_one();
    }

    pub(crate) fn close(&self, reason: ConnectionError) {
        self.state.lock().close_reason.get_or_insert(reason);
        self.entry_available.notify_waiters();
        self.entry_available.notify_one();
        self.space_available.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn full_queue_reports_receiver_not_ready() {
        let tunables = Tunables {
            receiver_not_ready_timer: Duration::from_millis(1),
            receiver_not_ready_retries: 3,
            ..Tunables::default()
        };
        let queue = ReceiveQueue::default();
        for value in 0..RECEIVE_QUEUE_ENTRIES_MAX as u32 {
            queue.wait_for_space(&tunables).await.unwrap();
            queue.push(Received::Immediate { value, bytes: 0 });
        }
        assert_eq!(
            queue.wait_for_space(&tunables).await,
            Err(OperationError::ReceiverNotReady)
        );
        assert_eq!(
            queue.receive().await,
            Ok(Received::Immediate { value: 0, bytes: 0 })
        );
        queue.wait_for_space(&tunables).await.unwrap();
        queue.close(ConnectionError::PeerGone);
        for _ in 1..RECEIVE_QUEUE_ENTRIES_MAX {
            queue.receive().await.unwrap();
        }
        assert_eq!(queue.receive().await, Err(ConnectionError::PeerGone));
        assert_eq!(
            queue.wait_for_space(&tunables).await,
            Err(OperationError::Flushed)
        );
    }
}

//! The bounded, ordered queue of posted operations that the peer has not completed. Each entry owns
//! its memory.
//!
//! Invariant: an entry is removed only by its completion or by `fail`, never because a caller
//! stopped waiting.

use crate::config::SEND_QUEUE_OPERATIONS;
use crate::memory::{Buffer, Frozen};
use crate::{OperationError, Remote};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, oneshot};

/// An operation, and the memory that it holds until it completes.
#[derive(Debug)]
pub(crate) enum Operation {
    Write {
        source: Frozen,
        destination: Remote,
        immediate: Option<u32>,
    },
    Read {
        buffer: Buffer,
        source: Remote,
    },
    Send {
        message: Bytes,
    },
}

/// Where an operation's result is delivered.
#[derive(Debug)]
pub(crate) enum Completer {
    /// Has no completion of its own: the next operation in the chain reports the result.
    Unsignaled,
    Unit(oneshot::Sender<Result<(), OperationError>>),
    Buffer(oneshot::Sender<Result<Buffer, OperationError>>),
}

#[derive(Debug)]
pub(crate) struct PendingOperation {
    pub(crate) sequence: u64,
    pub(crate) operation: Operation,
    pub(crate) completer: Completer,
    /// Position just past this operation's descriptor in the provider's ring, once the descriptor
    /// has been written.
    pub(crate) ring_end: Option<u64>,
}

impl PendingOperation {
    /// Reports success, returning a READ's buffer. The operation's memory is released before the
    /// waiter is notified.
    pub(crate) fn succeed(self) {
        // If the waiter is gone, the buffer returns to its pool here.
        match (self.completer, self.operation) {
            (Completer::Unit(sender), operation) => {
                drop(operation);
                let _ = sender.send(Ok(()));
            }
            (Completer::Buffer(sender), Operation::Read { buffer: into, .. }) => {
                drop(sender.send(Ok(into)));
            }
            (Completer::Unsignaled | Completer::Buffer(_), _) => {}
        }
    }

    fn fail(self, error: OperationError) -> Operation {
        match self.completer {
            Completer::Unit(sender) => drop(sender.send(Err(error))),
            Completer::Buffer(sender) => drop(sender.send(Err(error))),
            Completer::Unsignaled => {}
        }
        self.operation
    }
}

pub(crate) struct SendQueue {
    permits: Semaphore,
    state: Mutex<SendState>,
}

pub(crate) struct SendState {
    /// Oldest first.
    pub(crate) pending: VecDeque<PendingOperation>,
    /// Sequence number of the newest posted operation; the first is 1.
    pub(crate) last_sequence: u64,
    pub(crate) is_failed: bool,
    /// Sequence number of the operation that was at the head of the queue at the last check, and
    /// when it was first seen there.
    head_since: Option<(u64, Instant)>,
}

impl Default for SendQueue {
    fn default() -> Self {
        let state = SendState {
            pending: VecDeque::new(),
            last_sequence: 0,
            is_failed: false,
            head_since: None,
        };
        Self {
            permits: Semaphore::new(SEND_QUEUE_OPERATIONS),
            state: Mutex::new(state),
        }
    }
}

impl SendQueue {
    /// Whether the queue has space for this many operations.
    pub(crate) fn has_capacity(&self, operation_count: u32) -> bool {
        self.permits.available_permits() >= operation_count as usize
    }

    /// Reserves queue entries if they are free now and no other task is waiting.
    pub(crate) fn try_reserve(&self, operation_count: u32) -> Result<bool, OperationError> {
        match self.permits.try_acquire_many(operation_count) {
            Ok(permits) => {
                permits.forget();
                Ok(true)
            }
            Err(tokio::sync::TryAcquireError::NoPermits) => Ok(false),
            Err(tokio::sync::TryAcquireError::Closed) => Err(OperationError::Flushed),
        }
    }

    /// Waits for queue entries, in FIFO order.
    pub(crate) async fn reserve(
        &self,
        operation_count: u32,
    ) -> Result<Reservation<'_>, OperationError> {
        self.permits
            .acquire_many(operation_count)
            .await
            .map_err(|_| OperationError::Flushed)?
            .forget();
        Ok(Reservation {
            queue: self,
            operation_count: operation_count as usize,
        })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, SendState> {
        self.state.lock()
    }

    /// Frees queue entries, one for each operation removed from `pending`.
    pub(crate) fn release(&self, operation_count: usize) {
        if operation_count > 0 {
            self.permits.add_permits(operation_count);
        }
    }

    /// Completes everything up to `sequence`, for providers whose completions carry no data.
    pub(crate) fn complete_through(&self, sequence: u64) -> Result<(), OperationError> {
        let mut completed_count = 0;
        let mut state = self.state.lock();
        if sequence > state.last_sequence {
            return Err(OperationError::RemoteOperation);
        }
        while let Some(front) = state.pending.front()
            && front.sequence <= sequence
        {
            if matches!(front.operation, Operation::Read { .. }) {
                return Err(OperationError::RemoteOperation);
            }
            if let Some(front) = state.pending.pop_front() {
                front.succeed();
                completed_count += 1;
            }
        }
        drop(state);
        self.release(completed_count);
        Ok(())
    }

    /// Completes everything up to `sequence`, including READs, whose bytes the device has already
    /// placed.
    #[cfg(feature = "verbs")]
    pub(crate) fn complete_placed_through(&self, sequence: u64) {
        let completed_operations = {
            let mut state = self.state.lock();
            let count = state
                .pending
                .iter()
                .take_while(|entry| entry.sequence <= sequence)
                .count();
            state.pending.drain(..count).collect::<Vec<_>>()
        };
        let count = completed_operations.len();
        completed_operations
            .into_iter()
            .for_each(PendingOperation::succeed);
        self.release(count);
    }

    /// Fails the oldest operation with `oldest_operation_error`, flushes the rest, and returns all
    /// operations with their memory.
    pub(crate) fn fail(&self, oldest_operation_error: OperationError) -> Vec<Operation> {
        let pending = {
            let mut state = self.state.lock();
            state.is_failed = true;
            std::mem::take(&mut state.pending)
        };
        self.permits.close();
        let mut error = oldest_operation_error;
        let mut operation_count = Vec::with_capacity(pending.len());
        for entry in pending {
            let is_reported = !matches!(entry.completer, Completer::Unsignaled);
            operation_count.push(entry.fail(error));
            if is_reported {
                error = OperationError::Flushed;
            }
        }
        operation_count
    }

    /// Returns how long the oldest operation has been seen at the head of the queue. Time spent
    /// behind earlier operations does not count, so a slow link that keeps making progress does not
    /// time out.
    pub(crate) fn oldest_age(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let (head_sequence, now) = (state.pending.front()?.sequence, Instant::now());
        let at_head_since = state
            .head_since
            .filter(|(sequence, _)| *sequence == head_sequence)
            .map_or(now, |(_, at_head_since)| at_head_since);
        state.head_since = Some((head_sequence, at_head_since));
        Some(now - at_head_since)
    }
}

/// Reserved queue entries, released if the caller is dropped before it posts.
pub(crate) struct Reservation<'a> {
    queue: &'a SendQueue,
    operation_count: usize,
}

impl Reservation<'_> {
    /// Transfers the reservation to the posted operations.
    pub(crate) fn commit(mut self) {
        self.operation_count = 0;
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.queue.release(self.operation_count);
    }
}

impl SendState {
    /// Adds an operation for which an entry was reserved. The provider must send operations to the
    /// peer in this order.
    pub(crate) fn push(
        &mut self,
        operation: Operation,
        completer: Completer,
    ) -> Result<u64, OperationError> {
        if self.is_failed {
            return Err(OperationError::Flushed);
        }
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.pending.push_back(PendingOperation {
            sequence,
            operation,
            completer,
            ring_end: None,
        });
        Ok(sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::sleep;

    #[test]
    fn operation_age_starts_at_queue_head() {
        const DELAY: Duration = Duration::from_millis(5);
        let queue = SendQueue::default();
        for _ in 0..3 {
            let send = Operation::Send {
                message: Bytes::new(),
            };
            queue
                .lock()
                .push(send, Completer::Unit(oneshot::channel().0))
                .unwrap();
        }
        for sequence in 0..3 {
            queue.complete_through(sequence).unwrap();
            assert_eq!(queue.oldest_age(), Some(Duration::ZERO));
            sleep(DELAY);
            assert!(queue.oldest_age() >= Some(DELAY));
        }
        queue.complete_through(3).unwrap();
        assert_eq!(queue.oldest_age(), None);
    }
}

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
        to: Remote,
        immediate: Option<u32>,
    },
    Read {
        into: Buffer,
        from: Remote,
    },
    Send {
        message: Bytes,
    },
}

/// Where an operation's result is delivered.
#[derive(Debug)]
pub(crate) enum Completer {
    /// Has no completion of its own: the next operation in the chain reports the result.
    ByNext,
    Unit(oneshot::Sender<Result<(), OperationError>>),
    Buffer(oneshot::Sender<Result<Buffer, OperationError>>),
}

#[derive(Debug)]
pub(crate) struct PendingOperation {
    pub(crate) sequence: u64,
    pub(crate) operation: Operation,
    pub(crate) done: Completer,
    /// Position just past this operation's descriptor in the provider's ring, once the descriptor
    /// has been written.
    pub(crate) ring_end: Option<u64>,
}

impl PendingOperation {
    /// Reports success, returning a READ's buffer. The operation's memory is released before the
    /// waiter is notified.
    pub(crate) fn succeed(self) {
        // If the waiter is gone, the buffer returns to its pool here.
        match (self.done, self.operation) {
            (Completer::Unit(done), operation) => {
                drop(operation);
                let _ = done.send(Ok(()));
            }
            (Completer::Buffer(done), Operation::Read { into, .. }) => drop(done.send(Ok(into))),
            (Completer::ByNext | Completer::Buffer(_), _) => {}
        }
    }

    fn fail(self, error: OperationError) -> Operation {
        match self.done {
            Completer::Unit(done) => drop(done.send(Err(error))),
            Completer::Buffer(done) => drop(done.send(Err(error))),
            Completer::ByNext => {}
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
    pub(crate) posted: u64,
    pub(crate) failed: bool,
    /// Sequence number of the operation that was at the head of the queue at the last check, and
    /// when it was first seen there.
    oldest: Option<(u64, Instant)>,
}

impl Default for SendQueue {
    fn default() -> Self {
        let state = SendState {
            pending: VecDeque::new(),
            posted: 0,
            failed: false,
            oldest: None,
        };
        Self {
            permits: Semaphore::new(SEND_QUEUE_OPERATIONS),
            state: Mutex::new(state),
        }
    }
}

impl SendQueue {
    /// Whether the queue has space for this many operations.
    pub(crate) fn has_capacity(&self, operations: u32) -> bool {
        self.permits.available_permits() >= operations as usize
    }

    /// Reserves queue entries if they are free now and no other task is waiting.
    pub(crate) fn try_reserve(&self, operations: u32) -> Result<bool, OperationError> {
        match self.permits.try_acquire_many(operations) {
            Ok(permits) => {
                permits.forget();
                Ok(true)
            }
            Err(tokio::sync::TryAcquireError::NoPermits) => Ok(false),
            Err(tokio::sync::TryAcquireError::Closed) => Err(OperationError::Flushed),
        }
    }

    /// Waits for queue entries, in FIFO order.
    pub(crate) async fn reserve(&self, operations: u32) -> Result<Reservation<'_>, OperationError> {
        self.permits
            .acquire_many(operations)
            .await
            .map_err(|_| OperationError::Flushed)?
            .forget();
        Ok(Reservation {
            queue: self,
            operations: operations as usize,
        })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, SendState> {
        self.state.lock()
    }

    /// Frees queue entries, one for each operation removed from `pending`.
    pub(crate) fn release(&self, operations: usize) {
        if operations > 0 {
            self.permits.add_permits(operations);
        }
    }

    /// Completes everything up to `sequence`, for providers whose completions carry no data.
    pub(crate) fn complete_through(&self, sequence: u64) -> Result<(), OperationError> {
        let mut completed = 0;
        let mut state = self.state.lock();
        if sequence > state.posted {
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
                completed += 1;
            }
        }
        drop(state);
        self.release(completed);
        Ok(())
    }

    /// Completes everything up to `sequence`, including READs, whose bytes the device has already
    /// placed.
    #[cfg(feature = "verbs")]
    pub(crate) fn complete_placed_through(&self, sequence: u64) {
        let completed = {
            let mut state = self.state.lock();
            let count = state
                .pending
                .iter()
                .take_while(|entry| entry.sequence <= sequence)
                .count();
            state.pending.drain(..count).collect::<Vec<_>>()
        };
        let count = completed.len();
        completed.into_iter().for_each(PendingOperation::succeed);
        self.release(count);
    }

    /// Fails the oldest operation with `oldest_operation_error`, flushes the rest, and returns all
    /// operations with their memory.
    pub(crate) fn fail(&self, oldest_operation_error: OperationError) -> Vec<Operation> {
        let pending = {
            let mut state = self.state.lock();
            state.failed = true;
            std::mem::take(&mut state.pending)
        };
        self.permits.close();
        let mut error = oldest_operation_error;
        let mut operations = Vec::with_capacity(pending.len());
        for entry in pending {
            let reported = !matches!(entry.done, Completer::ByNext);
            operations.push(entry.fail(error));
            if reported {
                error = OperationError::Flushed;
            }
        }
        operations
    }

    /// Returns how long the oldest operation has been seen at the head of the queue. Time spent
    /// behind earlier operations does not count, so a slow link that keeps making progress does not
    /// time out.
    pub(crate) fn oldest_age(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let (oldest, now) = (state.pending.front()?.sequence, Instant::now());
        let at_head_since = state
            .oldest
            .filter(|(known, _)| *known == oldest)
            .map_or(now, |(_, at_head_since)| at_head_since);
        state.oldest = Some((oldest, at_head_since));
        Some(now - at_head_since)
    }
}

/// Reserved queue entries, released if the caller is dropped before it posts.
pub(crate) struct Reservation<'a> {
    queue: &'a SendQueue,
    operations: usize,
}

impl Reservation<'_> {
    /// Transfers the reservation to the posted operations.
    pub(crate) fn commit(mut self) {
        self.operations = 0;
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.queue.release(self.operations);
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
        if self.failed {
            return Err(OperationError::Flushed);
        }
        self.posted += 1;
        let sequence = self.posted;
        self.pending.push_back(PendingOperation {
            sequence,
            operation,
            done: completer,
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
        for executed in 0..3 {
            queue.complete_through(executed).unwrap();
            assert_eq!(queue.oldest_age(), Some(Duration::ZERO));
            sleep(DELAY);
            assert!(queue.oldest_age() >= Some(DELAY));
        }
        queue.complete_through(3).unwrap();
        assert_eq!(queue.oldest_age(), None);
    }
}

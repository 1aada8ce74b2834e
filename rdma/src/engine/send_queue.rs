//! The bounded, ordered queue of posted operations that the peer has not completed. Each entry owns
//! the memory that its operation uses.
//!
//! Invariant: an entry is removed only when its operation completes or `fail_all_operations` is
//! called. A caller that stops waiting does not remove its entry.

use crate::config::SEND_QUEUE_OPERATIONS_MAX;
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

/// The channel on which an operation's result is delivered.
#[derive(Debug)]
pub(crate) enum CompletionSender {
    /// The operation has no completion of its own. It was posted together with a later operation,
    /// which reports the result for both.
    Unsignaled,
    WithoutBuffer(oneshot::Sender<Result<(), OperationError>>),
    Buffer(oneshot::Sender<Result<Buffer, OperationError>>),
}

#[derive(Debug)]
pub(crate) struct PendingOperation {
    pub(crate) sequence_number: u64,
    pub(crate) operation: Operation,
    pub(crate) completion_sender: CompletionSender,
    /// The position just past this operation in the shared-memory ring of the `shm` transport.
    /// `None` until the operation is written to that ring, and on other transports.
    pub(crate) ring_end_position: Option<u64>,
}

impl PendingOperation {
    /// Reports success to the waiter. For a READ, the waiter gets the buffer back. For a WRITE or
    /// SEND, the memory is released before the waiter is notified.
    pub(crate) fn report_success(self) {
        // If the waiter is gone, `send` fails, and a READ's buffer is dropped and returns to its
        // pool.
        match (self.completion_sender, self.operation) {
            (CompletionSender::WithoutBuffer(sender), operation) => {
                drop(operation);
                let _ = sender.send(Ok(()));
            }
            (CompletionSender::Buffer(sender), Operation::Read { buffer, .. }) => {
                drop(sender.send(Ok(buffer)));
            }
            (CompletionSender::Unsignaled | CompletionSender::Buffer(_), _) => {}
        }
    }

    fn report_failure(self, error: OperationError) -> Operation {
        match self.completion_sender {
            CompletionSender::WithoutBuffer(sender) => drop(sender.send(Err(error))),
            CompletionSender::Buffer(sender) => drop(sender.send(Err(error))),
            CompletionSender::Unsignaled => {}
        }
        self.operation
    }
}

pub(crate) struct SendQueue {
    free_entry_permits: Semaphore,
    state: Mutex<SendQueueState>,
}

pub(crate) struct SendQueueState {
    /// Oldest first.
    pub(crate) pending_operations: VecDeque<PendingOperation>,
    /// Sequence number of the newest posted operation; the first is 1.
    pub(crate) last_sequence_number: u64,
    pub(crate) is_failed: bool,
    /// The sequence number that `oldest_operation_age` last saw at the head of the queue, and the
    /// time when it first saw it there.
    head_first_seen: Option<(u64, Instant)>,
}

impl Default for SendQueue {
    fn default() -> Self {
        let state = SendQueueState {
            pending_operations: VecDeque::new(),
            last_sequence_number: 0,
            is_failed: false,
            head_first_seen: None,
        };
        Self {
            free_entry_permits: Semaphore::new(SEND_QUEUE_OPERATIONS_MAX),
            state: Mutex::new(state),
        }
    }
}

impl SendQueue {
    pub(crate) fn has_space_for(&self, operation_count: u32) -> bool {
        self.free_entry_permits.available_permits() >= operation_count as usize
    }

    /// Reserves queue entries without waiting. Returns false if too few are free, or if another
    /// task is already waiting for entries.
    pub(crate) fn try_reserve(&self, operation_count: u32) -> Result<bool, OperationError> {
        match self.free_entry_permits.try_acquire_many(operation_count) {
            Ok(permits) => {
                permits.forget();
                Ok(true)
            }
            Err(tokio::sync::TryAcquireError::NoPermits) => Ok(false),
            Err(tokio::sync::TryAcquireError::Closed) => Err(OperationError::Flushed),
        }
    }

    /// Waits for free queue entries and reserves them. Waiters are served in FIFO order.
    pub(crate) async fn reserve(
        &self,
        operation_count: u32,
    ) -> Result<SendQueueReservation<'_>, OperationError> {
        self.free_entry_permits
            .acquire_many(operation_count)
            .await
            .map_err(|_| OperationError::Flushed)?
            .forget();
        Ok(SendQueueReservation {
            queue: self,
            operation_count: operation_count as usize,
        })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, SendQueueState> {
        self.state.lock()
    }

    /// Makes queue entries available for new operations. The caller must release one entry for each
    /// operation that it removes from `pending_operations`.
    pub(crate) fn release(&self, operation_count: usize) {
        if operation_count > 0 {
            self.free_entry_permits.add_permits(operation_count);
        }
    }

    /// Handles an acknowledgement from the peer by completing all operations up to and including
    /// `sequence_number`. Fails if `sequence_number` was never posted. Also fails if one of the
    /// operations is a READ, because an acknowledgement carries no data.
    pub(crate) fn complete_through(&self, sequence_number: u64) -> Result<(), OperationError> {
        let mut completed_count = 0;
        let mut state = self.state.lock();
        if sequence_number > state.last_sequence_number {
            return Err(OperationError::RemoteOperation);
        }
        while let Some(oldest_entry) = state.pending_operations.front()
            && oldest_entry.sequence_number <= sequence_number
        {
            if matches!(oldest_entry.operation, Operation::Read { .. }) {
                return Err(OperationError::RemoteOperation);
            }
            if let Some(oldest_entry) = state.pending_operations.pop_front() {
                oldest_entry.report_success();
                completed_count += 1;
            }
        }
        drop(state);
        self.release(completed_count);
        Ok(())
    }

    /// Completes all operations up to and including `sequence_number`. These may include READs,
    /// because the RDMA device has already written their data to the buffers.
    pub(crate) fn complete_through_including_reads(&self, sequence_number: u64) {
        let completed_operations = {
            let mut state = self.state.lock();
            let completed_count = state
                .pending_operations
                .iter()
                .take_while(|entry| entry.sequence_number <= sequence_number)
                .count();
            state
                .pending_operations
                .drain(..completed_count)
                .collect::<Vec<_>>()
        };
        let completed_count = completed_operations.len();
        completed_operations
            .into_iter()
            .for_each(PendingOperation::report_success);
        self.release(completed_count);
    }

    /// Fails the oldest operation with `oldest_operation_error`, and all later ones with `Flushed`.
    /// An unsignaled operation cannot report an error, so the first signaled operation gets
    /// `oldest_operation_error`. Returns all operations with their memory.
    pub(crate) fn fail_all_operations(
        &self,
        oldest_operation_error: OperationError,
    ) -> Vec<Operation> {
        let pending_operations = {
            let mut state = self.state.lock();
            state.is_failed = true;
            std::mem::take(&mut state.pending_operations)
        };
        self.free_entry_permits.close();
        let mut error = oldest_operation_error;
        let mut operations = Vec::with_capacity(pending_operations.len());
        for entry in pending_operations {
            let is_signaled = !matches!(entry.completion_sender, CompletionSender::Unsignaled);
            operations.push(entry.report_failure(error));
            if is_signaled {
                error = OperationError::Flushed;
            }
        }
        operations
    }

    /// Returns how long the oldest operation has been at the head of the queue, counted from the
    /// first call that saw it there. Time spent behind earlier operations does not count, so a slow
    /// connection that keeps making progress does not time out.
    pub(crate) fn oldest_operation_age(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let head_sequence_number = state.pending_operations.front()?.sequence_number;
        let now = Instant::now();
        let first_seen_at = state
            .head_first_seen
            .filter(|(sequence_number, _)| *sequence_number == head_sequence_number)
            .map_or(now, |(_, first_seen_at)| first_seen_at);
        state.head_first_seen = Some((head_sequence_number, first_seen_at));
        Some(now - first_seen_at)
    }
}

/// Reserved queue entries. They are released on drop, unless the caller has posted its operations
/// and called `commit`.
pub(crate) struct SendQueueReservation<'a> {
    queue: &'a SendQueue,
    operation_count: usize,
}

impl SendQueueReservation<'_> {
    /// Keeps the entries reserved after drop. Each is released when its posted operation completes.
    pub(crate) fn commit(mut self) {
        self.operation_count = 0;
    }
}

impl Drop for SendQueueReservation<'_> {
    fn drop(&mut self) {
        self.queue.release(self.operation_count);
    }
}

impl SendQueueState {
    /// Appends an operation and returns its sequence number. The caller must have reserved a queue
    /// entry. The transport must send operations to the peer in the order in which they were
    /// appended.
    pub(crate) fn push(
        &mut self,
        operation: Operation,
        completion_sender: CompletionSender,
    ) -> Result<u64, OperationError> {
        if self.is_failed {
            return Err(OperationError::Flushed);
        }
        self.last_sequence_number += 1;
        let sequence_number = self.last_sequence_number;
        self.pending_operations.push_back(PendingOperation {
            sequence_number,
            operation,
            completion_sender,
            ring_end_position: None,
        });
        Ok(sequence_number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::sleep;

    #[test]
    fn operation_age_counts_from_reaching_the_queue_head() {
        const TIME_AT_HEAD: Duration = Duration::from_millis(5);
        let queue = SendQueue::default();
        for _ in 0..3 {
            let send_operation = Operation::Send {
                message: Bytes::new(),
            };
            queue
                .lock()
                .push(
                    send_operation,
                    CompletionSender::WithoutBuffer(oneshot::channel().0),
                )
                .unwrap();
        }
        for sequence_number in 0..3 {
            queue.complete_through(sequence_number).unwrap();
            assert_eq!(queue.oldest_operation_age(), Some(Duration::ZERO));
            sleep(TIME_AT_HEAD);
            assert!(queue.oldest_operation_age() >= Some(TIME_AT_HEAD));
        }
        queue.complete_through(3).unwrap();
        assert_eq!(queue.oldest_operation_age(), None);
    }
}

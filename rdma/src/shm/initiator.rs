//! The posting side of shared-memory (`shm`) operations. Each end publishes its state in a shared
//! control block, which includes a ring buffer. This module writes a descriptor for each operation
//! to this end's ring, and reads completions from the peer's control block.
//!
//! This code runs on whichever thread posts an operation or waits for one.

use super::ShmLink;
use super::control::{ControlWord, RING_BYTES};
use super::descriptor::{DESCRIPTOR_BYTES, Descriptor};
use crate::engine::grants::ADDRESS_BASE;
use crate::engine::send_queue::{CompletionSender, Operation, PendingOperation, SendQueueState};
use crate::{ConnectionError, OperationError};
use std::sync::atomic::{Ordering, fence};

/// Producer state of this end's ring. Take its lock only while holding the send queue's lock.
#[derive(Default)]
pub(super) struct RingProducer {
    /// Total bytes ever written to the ring.
    produced_bytes: u64,
    /// Total ring bytes of completed operations. These bytes can be reused.
    freed_bytes: u64,
    /// Sequence number of the newest operation in the ring.
    last_sequence_number: u64,
    /// Number of operations at the tail of the send queue that did not fit in the ring (the
    /// *backlog*).
    backlog_len: usize,
    finished_read_count: u64,
}

impl ShmLink {
    /// Posts a list of operations to the ring, and returns the last one's sequence number.
    /// Operations that do not fit stay in the backlog.
    ///
    /// If the ring or the memory pool is out of space, also asks the peer to wake this end when
    /// these operations complete, so that their space is freed promptly.
    pub(crate) fn post(
        &self,
        operations: impl Iterator<Item = (Operation, CompletionSender)>,
    ) -> Result<u64, OperationError> {
        let mut last_sequence_number = 0;
        let is_out_of_space = {
            let mut send_state = self.queue_pair.send_queue.lock();
            let mut ring_producer = self.ring_producer.lock();
            for (operation, completion_sender) in operations {
                last_sequence_number = send_state.push(operation, completion_sender)?;
                ring_producer.backlog_len += 1;
            }
            self.flush_backlog(&mut send_state, &mut ring_producer);
            ring_producer.backlog_len > 0 || self.queue_pair.pool.has_waiters()
        };
        self.doorbell.ring_if_asleep(&self.peer_control);
        if is_out_of_space {
            self.request_completion(last_sequence_number);
        }
        Ok(last_sequence_number)
    }

    /// Asks the peer to wake this end when operation `sequence_number` completes. `u64::MAX` means
    /// all posted operations.
    pub(crate) fn request_completion(&self, sequence_number: u64) {
        let sequence_number = if sequence_number == u64::MAX {
            self.queue_pair.send_queue.lock().last_sequence_number
        } else {
            sequence_number
        };
        self.own_control
            .store_max(ControlWord::AwaitedSequenceNumber, sequence_number);
        // The memory fence ensures that no completion is missed. Either the peer sees the store
        // above when it completes the operation, or the load below sees the completion.
        fence(Ordering::SeqCst);
        if self.peer_control.load(ControlWord::Completed)
            > self.reaped_count.load(Ordering::Acquire)
        {
            self.reap_completions();
        }
    }

    /// Processes the operations that the peer has completed or rejected.
    pub(super) fn reap_completions(&self) {
        // Load the error code first. Once the peer has set it, the peer's completed count no longer
        // changes.
        let error_code = self.peer_control.load(ControlWord::Status);
        let completed_count = self.peer_control.load(ControlWord::Completed);
        let (reap_result, should_wake_peer) = {
            let mut send_state = self.queue_pair.send_queue.lock();
            let mut ring_producer = self.ring_producer.lock();
            if send_state.is_failed {
                return;
            }
            let previous_counters = (
                ring_producer.produced_bytes,
                ring_producer.finished_read_count,
            );
            let reap_result =
                self.complete_through(&mut send_state, &mut ring_producer, completed_count);
            self.flush_backlog(&mut send_state, &mut ring_producer);
            (
                reap_result,
                previous_counters
                    != (
                        ring_producer.produced_bytes,
                        ring_producer.finished_read_count,
                    ),
            )
        };
        match reap_result {
            Ok(newly_reaped_count) => self.queue_pair.send_queue.release(newly_reaped_count),
            Err(error) => self.fail(ConnectionError::Operation(error), error),
        }
        // Wake the peer only if there are new descriptors or finished READs for it to process.
        if should_wake_peer {
            self.doorbell.ring_if_asleep(&self.peer_control);
        }
        if error_code != 0 {
            let error =
                OperationError::from_wire_code(u32::try_from(error_code).unwrap_or_default());
            self.fail(ConnectionError::Operation(error), error);
        }
    }

    /// Completes the operations with sequence numbers up to and including `completed_count`. For a
    /// READ, first copies the data from the peer's memory pool. Returns the number of operations
    /// that this call completed (reaped).
    fn complete_through(
        &self,
        send_state: &mut SendQueueState,
        ring_producer: &mut RingProducer,
        completed_count: u64,
    ) -> Result<usize, OperationError> {
        if completed_count > ring_producer.last_sequence_number {
            return Err(OperationError::RemoteOperation);
        }
        let mut newly_reaped_count = 0;
        while let Some(mut oldest_operation) = send_state
            .pending_operations
            .pop_front_if(|oldest_operation| oldest_operation.sequence_number <= completed_count)
        {
            if let Operation::Read { buffer, source } = &mut oldest_operation.operation {
                let destination = buffer.get_mut(..source.bytes as usize).unwrap_or_default();
                if !self.copy_from_peer(source.address, destination) {
                    return Err(OperationError::RemoteOperation);
                }
                ring_producer.finished_read_count += 1;
                self.own_control.store(
                    ControlWord::FinishedReadCount,
                    ring_producer.finished_read_count,
                );
            }
            ring_producer.freed_bytes = oldest_operation
                .ring_end_position
                .unwrap_or(ring_producer.freed_bytes);
            oldest_operation.report_success();
            newly_reaped_count += 1;
        }
        self.reaped_count
            .fetch_max(completed_count, Ordering::AcqRel);
        Ok(newly_reaped_count)
    }

    /// Returns `false` if the range is not in the peer's pool.
    pub(crate) fn copy_from_peer(&self, address: u64, destination: &mut [u8]) -> bool {
        let peer_pool_offset = address.wrapping_sub(ADDRESS_BASE);
        self.peer_pool.copy_out(peer_pool_offset, destination)
    }

    /// Moves backlogged operations into the ring, in order, while they fit.
    fn flush_backlog(&self, send_state: &mut SendQueueState, ring_producer: &mut RingProducer) {
        let backlog_start = send_state
            .pending_operations
            .len()
            .saturating_sub(ring_producer.backlog_len);
        for entry in send_state.pending_operations.range_mut(backlog_start..) {
            let (descriptor, message) = descriptor_and_message(entry);
            let ring_end_position = ring_producer.produced_bytes + descriptor.ring_bytes();
            if ring_end_position - ring_producer.freed_bytes > RING_BYTES {
                break;
            }
            self.own_control
                .write_ring(ring_producer.produced_bytes, &descriptor.encode());
            self.own_control.write_ring(
                ring_producer.produced_bytes + DESCRIPTOR_BYTES as u64,
                message,
            );
            ring_producer.produced_bytes = ring_end_position;
            ring_producer.last_sequence_number = entry.sequence_number;
            ring_producer.backlog_len -= 1;
            entry.ring_end_position = Some(ring_end_position);
        }
        self.own_control
            .store(ControlWord::ProducedBytes, ring_producer.produced_bytes);
    }
}

fn descriptor_and_message(entry: &PendingOperation) -> (Descriptor, &[u8]) {
    match &entry.operation {
        Operation::Write {
            source,
            destination,
            immediate,
        } => {
            let bytes = source.len() as u32;
            let source_offset = source.pool_offset() as u64;
            let key = destination.key;
            let address = destination.address;
            let immediate = *immediate;
            (
                Descriptor::Write {
                    key,
                    address,
                    bytes,
                    offset: source_offset,
                    immediate,
                },
                &[],
            )
        }
        Operation::Read { source, .. } => (
            Descriptor::Read {
                key: source.key,
                address: source.address,
                bytes: source.bytes,
            },
            &[],
        ),
        Operation::Send { message } => (
            Descriptor::Send {
                bytes: message.len() as u32,
            },
            message,
        ),
    }
}

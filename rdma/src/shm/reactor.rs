//! The reactor, the task that serves one end of a shared-memory connection. It executes the peer's
//! operations, processes this end's completions, and sleeps when idle.
//!
//! Each end has a control block, which the other end can read. The block holds a ring of posted
//! operations, and 64-bit words that describe the end's state (`ControlWord`).
//!
//! Invariant: this end sets its `CloseState` word to `PEER_ACCESS_STOPPED` only once it no longer
//! copies from the peer's memory.

use super::ShmLink;
use super::control::{CLOSING, ControlWord, PEER_ACCESS_STOPPED, RING_BYTES};
use super::descriptor::{DESCRIPTOR_BYTES, Descriptor};
use crate::config::SEND_QUEUE_OPERATIONS_MAX;
use crate::engine::receive_queue::Received;
use crate::memory::Frozen;
use crate::{ConnectionError, OperationError};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Instant;
use tokio::io::Interest;

/// Number of bytes to copy before the task notifies the peer of completed operations and yields to
/// the runtime.
const BYTES_PER_YIELD: usize = 512 << 10;
/// Each operation counts as this many extra bytes toward `BYTES_PER_YIELD`, so that the task also
/// yields during a series of empty operations.
const OPERATION_COST_BYTES: usize = 4 << 10;
/// Number of checks for work between yields to the runtime while spinning.
const POLLS_PER_YIELD: u32 = 8;

pub(super) async fn run_reactor(link: Arc<ShmLink>) {
    let mut reactor = Reactor::new(&link);
    while !reactor.process_pending_work().await {
        reactor.wait_for_work().await;
    }
    reactor.stop().await;
    link.shutdown.set();
}

struct Reactor<'a> {
    link: &'a ShmLink,
    /// Total bytes consumed from the peer's ring.
    consumed_bytes: u64,
    /// Number of the peer's operations that have been executed.
    completed_count: u64,
    /// The value of `completed_count` when `notify_peer_of_completions` last ran.
    last_notified_count: u64,
    /// Local memory that the peer's READs may still be copying from, oldest first. These references
    /// keep it from being reused.
    pinned_read_sources: VecDeque<Frozen>,
    /// Total number of entries removed from `pinned_read_sources`, for comparison with the peer's
    /// `FinishedReadCount` counter.
    unpinned_count: u64,
    sleep_counter: u64,
    bytes_since_yield: usize,
    is_peer_gone: bool,
}

impl<'a> Reactor<'a> {
    fn new(link: &'a ShmLink) -> Self {
        let pinned_read_sources = VecDeque::new();
        let consumed_bytes = 0;
        let completed_count = 0;
        let last_notified_count = 0;
        let unpinned_count = 0;
        let sleep_counter = 0;
        let bytes_since_yield = 0;
        Self {
            link,
            consumed_bytes,
            completed_count,
            last_notified_count,
            pinned_read_sources,
            unpinned_count,
            sleep_counter,
            bytes_since_yield,
            is_peer_gone: false,
        }
    }

    /// Does all pending work. Returns `true` once the connection has ended.
    async fn process_pending_work(&mut self) -> bool {
        let link = self.link;
        // Load the peer's close state before reading the ring. This ensures that we execute every
        // operation that the peer posted before it closed or died.
        let peer_close_state = link.peer_control.load(ControlWord::CloseState);
        let is_peer_gone = self.is_peer_gone;
        let execution_result = self.execute_peer_operations().await;
        self.notify_peer_of_completions();
        if let Err(error) = execution_result
            && error != OperationError::Flushed
        {
            link.own_control
                .store(ControlWord::Status, u64::from(error.code()));
            link.fail(ConnectionError::Rejected(error), OperationError::Flushed);
        }
        link.reap_completions();
        self.unpin_finished_reads();
        if peer_close_state != 0 {
            link.fail(ConnectionError::PeerClosed, OperationError::Flushed);
        } else if is_peer_gone {
            link.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
        }
        // Test the `CloseState` word, not the queue pair's error state. Another thread may still be
        // inside `fail`, and until that call finishes, a READ may be copying from the peer's
        // memory. `fail` sets the word only after such copies have ended.
        link.own_control.load(ControlWord::CloseState) >= CLOSING
    }

    /// Executes all operations in the peer's ring.
    async fn execute_peer_operations(&mut self) -> Result<(), OperationError> {
        loop {
            let produced_bytes = self.link.peer_control.load(ControlWord::ProducedBytes);
            if produced_bytes == self.consumed_bytes {
                return Ok(());
            }
            if produced_bytes.wrapping_sub(self.consumed_bytes) > RING_BYTES {
                return Err(OperationError::RemoteOperation);
            }
            while self.consumed_bytes != produced_bytes {
                if self.link.queue_pair.error().is_some() {
                    return Ok(());
                }
                self.execute_next_operation(produced_bytes - self.consumed_bytes)
                    .await?;
                self.completed_count += 1;
                self.link
                    .own_control
                    .store(ControlWord::Completed, self.completed_count);
                self.bytes_since_yield += OPERATION_COST_BYTES;
                if self.bytes_since_yield >= BYTES_PER_YIELD {
                    self.bytes_since_yield = 0;
                    self.notify_peer_of_completions();
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Executes the next operation in the peer's ring, which has `available_bytes` unconsumed
    /// bytes.
    async fn execute_next_operation(&mut self, available_bytes: u64) -> Result<(), OperationError> {
        let protocol_violation = OperationError::RemoteOperation;
        let mut encoded_descriptor = [0; DESCRIPTOR_BYTES];
        if available_bytes < DESCRIPTOR_BYTES as u64 {
            return Err(protocol_violation);
        }
        self.link
            .peer_control
            .read_ring(self.consumed_bytes, &mut encoded_descriptor);
        let descriptor = Descriptor::decode(&encoded_descriptor).ok_or(protocol_violation)?;
        if descriptor.ring_bytes() > available_bytes {
            return Err(protocol_violation);
        }
        match descriptor {
            Descriptor::Write {
                key,
                address,
                bytes,
                offset,
                immediate,
            } => {
                if immediate.is_some() {
                    self.wait_for_receive_queue_space().await?;
                }
                self.execute_write(key, address, bytes, offset)?;
                if let Some(value) = immediate {
                    self.link
                        .queue_pair
                        .receive_queue
                        .push(Received::Immediate { value, bytes });
                }
            }
            Descriptor::Read {
                key,
                address,
                bytes,
            } => {
                if self.pinned_read_sources.len() >= SEND_QUEUE_OPERATIONS_MAX {
                    self.unpin_finished_reads();
                }
                if self.pinned_read_sources.len() >= SEND_QUEUE_OPERATIONS_MAX {
                    return Err(protocol_violation);
                }
                self.pinned_read_sources.push_back(
                    self.link
                        .queue_pair
                        .grants
                        .begin_read(key, address, bytes)?,
                );
            }
            Descriptor::Send { bytes } => self.receive_message(bytes as usize).await?,
        }
        self.consumed_bytes += descriptor.ring_bytes();
        Ok(())
    }

    /// Copies a WRITE's data from the peer's pool into local memory, after checking that the peer
    /// was granted access to that memory.
    fn execute_write(
        &mut self,
        key: u64,
        address: u64,
        bytes: u32,
        source_offset: u64,
    ) -> Result<(), OperationError> {
        if bytes == 0 {
            return Ok(());
        }
        let mut incoming_write = self
            .link
            .queue_pair
            .grants
            .begin_write(key, address, bytes)?;
        if !self
            .link
            .peer_pool
            .copy_out(source_offset, incoming_write.bytes_mut())
        {
            return Err(OperationError::RemoteOperation);
        }
        self.bytes_since_yield += bytes as usize;
        Ok(())
    }

    async fn receive_message(&mut self, message_bytes: usize) -> Result<(), OperationError> {
        if message_bytes > self.link.queue_pair.message_bytes_max() {
            return Err(OperationError::MessageTooLong);
        }
        self.wait_for_receive_queue_space().await?;
        let mut message = vec![0; message_bytes];
        self.link
            .peer_control
            .read_ring(self.consumed_bytes + DESCRIPTOR_BYTES as u64, &mut message);
        self.link
            .queue_pair
            .receive_queue
            .push(Received::Message(message.into()));
        Ok(())
    }

    /// Waits for space in the receive queue. Keeps processing this end's completions meanwhile,
    /// because the application may wait for a completion before it drains the receive queue.
    async fn wait_for_receive_queue_space(&mut self) -> Result<(), OperationError> {
        let link = self.link;
        if link.queue_pair.receive_queue.has_space() {
            return Ok(());
        }
        self.notify_peer_of_completions();
        let space_available = link
            .queue_pair
            .receive_queue
            .wait_for_space(&link.queue_pair.tunables);
        tokio::pin!(space_available);
        loop {
            self.sleep_counter += 2;
            link.own_control
                .store(ControlWord::SleepCounter, self.sleep_counter - 1);
            fence(Ordering::SeqCst);
            link.reap_completions();
            self.unpin_finished_reads();
            tokio::select! {
                result = &mut space_available => {
                    link.own_control.store(ControlWord::SleepCounter, self.sleep_counter);
                    return result;
                }
                () = link.wake_event.wait() => {}
            }
        }
    }

    /// Wakes the peer if it is asleep and is waiting for one of the operations that have completed
    /// since the previous call.
    fn notify_peer_of_completions(&mut self) {
        if self.completed_count == self.last_notified_count {
            return;
        }
        fence(Ordering::SeqCst);
        if self
            .link
            .peer_control
            .load(ControlWord::AwaitedSequenceNumber)
            > self.last_notified_count
        {
            self.link.doorbell.ring_if_asleep(&self.link.peer_control);
        }
        self.last_notified_count = self.completed_count;
    }

    /// Releases the memory of the READs that the peer has finished copying.
    fn unpin_finished_reads(&mut self) {
        let finished_read_count = self.link.peer_control.load(ControlWord::FinishedReadCount);
        while self.unpinned_count < finished_read_count
            && self.pinned_read_sources.pop_front().is_some()
        {
            self.unpinned_count += 1;
        }
    }

    /// Returns whether `process_pending_work` has anything to do. Ignores a decrease in the peer's
    /// completed or finished-READ count, because a faulty peer could otherwise cause a busy loop.
    fn has_work(&self) -> bool {
        let peer_control = &self.link.peer_control;
        peer_control.load(ControlWord::ProducedBytes) != self.consumed_bytes
            || peer_control.load(ControlWord::Completed)
                > self.link.reaped_count.load(Ordering::Acquire)
            || (!self.pinned_read_sources.is_empty()
                && peer_control.load(ControlWord::FinishedReadCount) > self.unpinned_count)
            || peer_control.load(ControlWord::CloseState) != 0
            || peer_control.load(ControlWord::Status) != 0
    }

    async fn wait_for_work(&mut self) {
        let link = self.link;
        if self.spin_for_work().await {
            return;
        }
        self.sleep_counter += 2;
        link.own_control
            .store(ControlWord::SleepCounter, self.sleep_counter - 1);
        fence(Ordering::SeqCst);
        if !self.has_work() {
            tokio::select! {
                () = link.wake_event.wait() => {}
                () = link.failure_notify.notified() => {}
                () = wait_for_hangup(link) => self.is_peer_gone = true,
            }
        }
        link.own_control
            .store(ControlWord::SleepCounter, self.sleep_counter);
    }

    /// Busy-polls for the configured time, and returns whether work arrived.
    async fn spin_for_work(&self) -> bool {
        let spin_duration = self.link.queue_pair.tunables.spin;
        if spin_duration.is_zero() {
            return false;
        }
        let started_at = Instant::now();
        while started_at.elapsed() < spin_duration {
            for _ in 0..POLLS_PER_YIELD {
                if self.has_work() {
                    return true;
                }
                std::hint::spin_loop();
            }
            tokio::task::yield_now().await;
        }
        false
    }

    /// Shuts down this end after the connection has ended. First tells the peer that this end has
    /// stopped accessing the peer's memory. Then waits until the peer has also stopped or has died.
    /// Finally frees the buffers that the peer might have been copying from.
    async fn stop(&mut self) {
        let link = self.link;
        link.own_control
            .store(ControlWord::CloseState, PEER_ACCESS_STOPPED);
        // Each end signals the other's eventfd without checking its `SleepCounter` word. Shutdown
        // takes only a few wake-ups, so the extra system calls do not matter.
        link.doorbell.ring_unconditionally();
        while !self.is_peer_gone
            && link.peer_control.load(ControlWord::CloseState) != PEER_ACCESS_STOPPED
        {
            tokio::select! {
                () = link.wake_event.wait() => {}
                () = wait_for_hangup(link) => self.is_peer_gone = true,
            }
        }
        link.quarantined_operations.lock().clear();
        self.pinned_read_sources.clear();
    }
}

/// Resolves when the peer has died or dropped the connection. By then, the peer can no longer be
/// copying from this end's memory, because the kernel unmaps a dead process's memory before it
/// closes the socket.
///
/// While waiting, also receives any exports (immutable shared buffers) that the peer sends over the
/// socket.
async fn wait_for_hangup(link: &ShmLink) {
    loop {
        if link.socket.readable().await.is_err() {
            return;
        }
        match link
            .socket
            .try_io(Interest::READABLE, || link.receive_export())
        {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

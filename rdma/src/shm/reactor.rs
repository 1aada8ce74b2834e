//! The responder side, with one task per connection: executes the peer's ring, processes our
//! completions, and sleeps when idle.
//!
//! Invariant: `closed` becomes STOPPED only once this end no longer copies from the peer's memory.

use super::ShmLink;
use super::control::{CLOSING, ControlWord, RING_BYTES, STOPPED};
use super::descriptor::{DESCRIPTOR_BYTES, Descriptor};
use crate::config::SEND_QUEUE_OPERATIONS;
use crate::engine::receive_queue::Received;
use crate::memory::Frozen;
use crate::{ConnectionError, OperationError};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Instant;

/// Bytes copied before completions are announced and the task yields.
const YIELD_BYTES: usize = 512 << 10;
/// Nominal cost of each operation, counted toward `YIELD_BYTES`, so that a stream of empty
/// operations also yields.
const OPERATION_BYTES: usize = 4 << 10;
/// Number of spin polls between yields.
const POLLS_PER_YIELD: u32 = 8;

pub(super) async fn run(link: Arc<ShmLink>) {
    let mut reactor = Reactor::new(&link);
    while !reactor.run_once().await {
        reactor.sleep().await;
    }
    reactor.stop().await;
    link.shutdown.set();
}

struct Reactor<'a> {
    link: &'a ShmLink,
    /// Bytes consumed from the peer's ring; `completed_count` counts their operations.
    consumed: u64,
    completed: u64,
    /// The value of `completed_count` at the last check for whether to wake the peer.
    notified: u64,
    /// READ sources that the peer may still be copying, oldest first. `unpinned_count` counts those
    /// already released.
    pinned: VecDeque<Frozen>,
    unpinned: u64,
    sleeps: u64,
    copied: usize,
    peer_gone: bool,
}

impl<'a> Reactor<'a> {
    fn new(link: &'a ShmLink) -> Self {
        let pinned = VecDeque::new();
        let (consumed, completed, notified, unpinned, sleeps, copied) = (0, 0, 0, 0, 0, 0);
        Self {
            link,
            consumed,
            completed,
            notified,
            pinned,
            unpinned,
            sleeps,
            copied,
            peer_gone: false,
        }
    }

    /// Does all pending work. Returns `true` once the connection has ended.
    async fn run_once(&mut self) -> bool {
        let link = self.link;
        // Load this before the ring, so that everything the peer posted before it closed or died is
        // executed.
        let closed = link.peer.load(ControlWord::Closed);
        let is_peer_gone = self.peer_gone;
        let incoming = self.process_ring().await;
        self.notify_peer();
        if let Err(error) = incoming
            && error != OperationError::Flushed
        {
            link.own_control
                .store(ControlWord::Status, u64::from(error.code()));
            link.fail(ConnectionError::Rejected(error), OperationError::Flushed);
        }
        link.drain();
        self.unpin();
        if closed != 0 {
            link.fail(ConnectionError::PeerClosed, OperationError::Flushed);
        } else if is_peer_gone {
            link.fail(ConnectionError::PeerGone, OperationError::RetryExceeded);
        }
        // Stop only once `fail` has finished, on any thread: until then a READ may still be
        // copying.
        link.own_control.load(ControlWord::Closed) >= CLOSING
    }

    /// Executes all operations in the peer's ring.
    async fn process_ring(&mut self) -> Result<(), OperationError> {
        loop {
            let produced = self.link.peer.load(ControlWord::Produced);
            if produced == self.consumed {
                return Ok(());
            }
            if produced.wrapping_sub(self.consumed) > RING_BYTES {
                return Err(OperationError::RemoteOperation);
            }
            while self.consumed != produced {
                if self.link.queue_pair.error().is_some() {
                    return Ok(());
                }
                self.execute_next(produced - self.consumed).await?;
                self.completed += 1;
                self.link
                    .own_control
                    .store(ControlWord::Completed, self.completed);
                self.copied += OPERATION_BYTES;
                if self.copied >= YIELD_BYTES {
                    self.copied = 0;
                    self.notify_peer();
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Executes the next operation. `available_bytes` is the number of unconsumed bytes in the
    /// ring.
    async fn execute_next(&mut self, available: u64) -> Result<(), OperationError> {
        let malformed = OperationError::RemoteOperation;
        let mut encoded = [0; DESCRIPTOR_BYTES];
        if available < DESCRIPTOR_BYTES as u64 {
            return Err(malformed);
        }
        self.link.peer.read_ring(self.consumed, &mut encoded);
        let descriptor = Descriptor::decode(&encoded).ok_or(malformed)?;
        if descriptor.ring_bytes() > available {
            return Err(malformed);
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
                    self.wait_for_space().await?;
                }
                self.write((key, address, bytes), offset)?;
                if let Some(value) = immediate {
                    self.link
                        .queue_pair
                        .receives
                        .push(Received::Immediate { value, bytes });
                }
            }
            Descriptor::Read {
                key,
                address,
                bytes,
            } => {
                if self.pinned.len() >= SEND_QUEUE_OPERATIONS {
                    self.unpin();
                }
                if self.pinned.len() >= SEND_QUEUE_OPERATIONS {
                    return Err(malformed);
                }
                self.pinned.push_back(
                    self.link
                        .queue_pair
                        .grants
                        .begin_read(key, address, bytes)?,
                );
            }
            Descriptor::Send { bytes } => self.receive_message(bytes as usize).await?,
        }
        self.consumed += descriptor.ring_bytes();
        Ok(())
    }

    /// Copies from the peer's pool into the granted range.
    fn write(
        &mut self,
        (key, address, bytes): (u64, u64, u32),
        offset: u64,
    ) -> Result<(), OperationError> {
        if bytes == 0 {
            return Ok(());
        }
        let mut incoming = self
            .link
            .queue_pair
            .grants
            .begin_write(key, address, bytes)?;
        if !self.link.peer_pool.copy_out(offset, incoming.bytes()) {
            return Err(OperationError::RemoteOperation);
        }
        self.copied += bytes as usize;
        Ok(())
    }

    async fn receive_message(&mut self, bytes: usize) -> Result<(), OperationError> {
        if bytes > self.link.queue_pair.message_bytes_max() {
            return Err(OperationError::MessageTooLong);
        }
        self.wait_for_space().await?;
        let mut message = vec![0; bytes];
        self.link
            .peer
            .read_ring(self.consumed + DESCRIPTOR_BYTES as u64, &mut message);
        self.link
            .queue_pair
            .receives
            .push(Received::Message(message.into()));
        Ok(())
    }

    /// Waits for space in the receive queue. Keeps processing our completions meanwhile, since the
    /// queue's consumer may be waiting for one.
    async fn wait_for_space(&mut self) -> Result<(), OperationError> {
        let link = self.link;
        if link.queue_pair.receives.has_space() {
            return Ok(());
        }
        self.notify_peer();
        let space = link
            .queue_pair
            .receives
            .wait_for_space(&link.queue_pair.tunables);
        tokio::pin!(space);
        loop {
            self.sleeps += 2;
            link.own_control
                .store(ControlWord::Sleeping, self.sleeps - 1);
            fence(Ordering::SeqCst);
            link.drain();
            self.unpin();
            tokio::select! {
                space = &mut space => {
                    link.own_control.store(ControlWord::Sleeping, self.sleeps);
                    return space;
                }
                () = link.wake_event.wait() => {}
            }
        }
    }

    /// Wakes the peer if it is asleep and awaits an operation completed since the last call.
    fn notify_peer(&mut self) {
        if self.completed == self.notified {
            return;
        }
        fence(Ordering::SeqCst);
        if self.link.peer.load(ControlWord::Awaited) > self.notified {
            self.link.doorbell.ring(&self.link.peer);
        }
        self.notified = self.completed;
    }

    /// Releases the READ sources that the peer has copied.
    fn unpin(&mut self) {
        let reads_done = self.link.peer.load(ControlWord::ReadsDone);
        while self.unpinned < reads_done && self.pinned.pop_front().is_some() {
            self.unpinned += 1;
        }
    }

    /// Whether `run_once` has work to do. Counters that have decreased are ignored; otherwise a
    /// faulty peer could cause a busy loop.
    fn has_work(&self) -> bool {
        let peer = &self.link.peer;
        peer.load(ControlWord::Produced) != self.consumed
            || peer.load(ControlWord::Completed) > self.link.reaped.load(Ordering::Acquire)
            || (!self.pinned.is_empty() && peer.load(ControlWord::ReadsDone) > self.unpinned)
            || peer.load(ControlWord::Closed) != 0
            || peer.load(ControlWord::Status) != 0
    }

    async fn sleep(&mut self) {
        let link = self.link;
        if self.spin_for_work().await {
            return;
        }
        self.sleeps += 2;
        link.own_control
            .store(ControlWord::Sleeping, self.sleeps - 1);
        fence(Ordering::SeqCst);
        if !self.has_work() {
            tokio::select! {
                () = link.wake_event.wait() => {}
                () = link.failed.notified() => {}
                () = wait_for_hangup(link) => self.peer_gone = true,
            }
        }
        link.own_control.store(ControlWord::Sleeping, self.sleeps);
    }

    /// Spins for the configured time, and returns whether work arrived.
    async fn spin_for_work(&self) -> bool {
        let spin = self.link.queue_pair.tunables.spin;
        if spin.is_zero() {
            return false;
        }
        let started = Instant::now();
        while started.elapsed() < spin {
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

    /// After a failure, announces that we have stopped, and holds the quarantine until the peer has
    /// stopped or died.
    async fn stop(&mut self) {
        let link = self.link;
        link.own_control.store(ControlWord::Closed, STOPPED);
        // Only a few more wake-ups are needed, so ring the doorbell unconditionally and stop
        // announcing sleeps.
        link.doorbell.ring_always();
        while !self.peer_gone && link.peer.load(ControlWord::Closed) != STOPPED {
            tokio::select! {
                () = link.wake_event.wait() => {}
                () = wait_for_hangup(link) => self.peer_gone = true,
            }
        }
        link.quarantine.lock().clear();
        self.pinned.clear();
    }
}

/// Resolves when the peer has died or dropped the connection. The kernel closes a dead process's
/// socket only after its memory is gone. No data is expected after setup, and any that arrives is
/// ignored.
async fn wait_for_hangup(link: &ShmLink) {
    let mut buffer = [0; 64];
    loop {
        if link.socket.readable().await.is_err() {
            return;
        }
        match link.socket.try_read(&mut buffer) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

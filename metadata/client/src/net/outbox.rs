//! The sending side of a connection: many producers, few system calls.
//!
//! Frames are encoded straight into one buffer under a short lock. A producer either leaves the writing to the connection's
//! own task, which first lets everyone who is about to produce do so, or, having a batch complete, writes without waiting.
//! On an encrypted connection the writer seals what it takes, outside the lock.
//! Invariant: bytes leave in the order in which they were put in, and by one writer at a time.

use parking_lot::Mutex;
use std::io;
use tenfour_rdma::Sealer;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::Notify;

/// A connection whose peer leaves so much unread is not read from until it has caught up, bytes.
const QUEUED_BYTES_HIGH: usize = 8 << 20;

pub struct Outbox {
    write_half: OwnedWriteHalf,
    /// Of an encrypted connection; used by whoever writes.
    sealer: Option<Mutex<Sealer>>,
    state: Mutex<State>,
    /// There is something to write, or the connection ended.
    work: Notify,
    /// Something was written.
    drained: Notify,
}

#[derive(Default)]
struct State {
    queued: Vec<u8>,
    /// What was sealed and is not sent. It leaves before what is queued.
    sealed: Vec<u8>,
    /// Somebody is writing, outside the lock.
    writing: bool,
    closed: bool,
}

impl Outbox {
    pub fn new(write_half: OwnedWriteHalf, sealer: Option<Sealer>) -> Self {
        let (sealer, state) = (sealer.map(Mutex::new), Mutex::default());
        Self { write_half, sealer, state, work: Notify::new(), drained: Notify::new() }
    }

    /// Appends what `encode` writes; false when the connection is over or it could not be encoded. Nothing is sent yet.
    pub fn enqueue(&self, encode: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> bool {
        let mut state = self.state.lock();
        !state.closed && encode(&mut state.queued).is_ok()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Has the connection's task send what was put, together with what others put meanwhile.
    pub fn schedule_flush(&self) {
        self.work.notify_one();
    }

    /// Sends what was put at once, as far as the socket takes it; the connection's task sends the rest. Never blocks.
    pub fn try_flush(&self) {
        let Some(bytes) = self.begin_write() else { return };
        let mut sent = 0;
        while sent < bytes.len() {
            match self.write_half.try_write(&bytes[sent..]) {
                Ok(0) => break,
                Ok(count) => sent += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        let all = sent == bytes.len();
        self.finish_write(bytes, sent);
        if !all {
            self.work.notify_one();
        }
    }

    /// Waits until little enough is unsent, or the connection is over.
    pub async fn ready(&self) {
        loop {
            let drained = self.drained.notified();
            {
                let state = self.state.lock();
                if state.closed || state.queued.len() + state.sealed.len() <= QUEUED_BYTES_HIGH {
                    return;
                }
            }
            drained.await;
        }
    }

    /// Ends the connection for producers and writer; what is queued is dropped.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        (state.queued, state.sealed) = (Vec::new(), Vec::new());
        drop(state);
        self.work.notify_one();
        self.drained.notify_waiters();
    }

    /// The connection's writing task: runs until it is closed or the socket fails.
    pub async fn run(&self) {
        loop {
            self.work.notified().await;
            // Others that are about to put something do so first.
            tokio::task::yield_now().await;
            while let Some(bytes) = self.begin_write() {
                match self.write_some(&bytes).await {
                    Ok(sent) => self.finish_write(bytes, sent),
                    Err(_) => return self.close(),
                }
            }
            if self.state.lock().closed {
                return;
            }
        }
    }

    async fn write_some(&self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.write_half.try_write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => return Ok(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.write_half.writable().await?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn begin_write(&self) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        if state.writing || state.closed || (state.queued.is_empty() && state.sealed.is_empty()) {
            return None;
        }
        state.writing = true;
        if !state.sealed.is_empty() {
            return Some(std::mem::take(&mut state.sealed));
        }
        let queued = std::mem::take(&mut state.queued);
        drop(state);
        let Some(sealer) = &self.sealer else { return Some(queued) };
        let mut sealed = Vec::with_capacity(queued.len() + queued.len() / 512 + 64);
        sealer.lock().seal([&queued[..]], usize::MAX, &mut sealed);
        Some(sealed)
    }

    /// Gives back what was not sent, before what was put meanwhile.
    fn finish_write(&self, mut bytes: Vec<u8>, sent: usize) {
        let mut state = self.state.lock();
        state.writing = false;
        if !state.closed {
            if sent < bytes.len() {
                bytes.drain(..sent);
                if self.sealer.is_some() {
                    state.sealed = bytes;
                } else {
                    bytes.append(&mut state.queued);
                    state.queued = bytes;
                }
            } else if !state.queued.is_empty() {
                self.work.notify_one();
            } else if bytes.capacity() <= QUEUED_BYTES_HIGH / 8 {
                bytes.clear();
                state.queued = bytes;
            }
        }
        drop(state);
        self.drained.notify_waiters();
    }
}

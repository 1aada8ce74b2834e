//! The sending side of a connection, which batches frames from many producers into few system
//! calls.
//!
//! Producers encode their frames directly into one buffer, under a briefly held lock. Encryption
//! happens outside the lock. A producer then flushes in one of two ways:
//!
//! - `schedule_flush` wakes the writer task, which lets other producers add frames before it
//!   writes.
//! - `try_flush` writes immediately, without blocking.
//!
//! Invariant: bytes are sent in the order in which they were queued, by one writer at a time.

use parking_lot::Mutex;
use std::io;
use tenfour_rdma::Sealer;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::Notify;

/// While more bytes than this are unsent, the server reads no further requests from the connection.
const BACKPRESSURE_BYTES: usize = 8 << 20;

pub struct Outbox {
    write_half: OwnedWriteHalf,
    /// Encrypts outgoing data; `None` on a plaintext connection. Only the current writer uses it.
    encryptor: Option<Mutex<Sealer>>,
    state: Mutex<OutboxState>,
    /// Notified when there is data to write, or the connection is closed.
    writer_wakeup: Notify,
    /// Notified after each write.
    write_finished: Notify,
}

#[derive(Default)]
struct OutboxState {
    queued_plaintext: Vec<u8>,
    /// Encrypted bytes that are not sent yet. They go out before `queued_plaintext`.
    unsent_ciphertext: Vec<u8>,
    /// Whether a write is in progress outside the lock.
    is_writing: bool,
    is_closed: bool,
}

impl Outbox {
    pub fn new(write_half: OwnedWriteHalf, encryptor: Option<Sealer>) -> Self {
        let encryptor = encryptor.map(Mutex::new);
        let state = Mutex::default();
        Self {
            write_half,
            encryptor,
            state,
            writer_wakeup: Notify::new(),
            write_finished: Notify::new(),
        }
    }

    /// Queues the bytes that `encode` writes, without sending them. Returns `false` if the
    /// connection is closed or encoding fails.
    pub fn enqueue(&self, encode: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> bool {
        let mut state = self.state.lock();
        !state.is_closed && encode(&mut state.queued_plaintext).is_ok()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Wakes the writer task, which then sends all queued data.
    pub fn schedule_flush(&self) {
        self.writer_wakeup.notify_one();
    }

    /// Sends as much as the socket accepts without blocking. The writer task sends the rest.
    pub fn try_flush(&self) {
        let Some(bytes) = self.begin_write() else {
            return;
        };
        let mut total_sent_len = 0;
        while total_sent_len < bytes.len() {
            match self.write_half.try_write(&bytes[total_sent_len..]) {
                Ok(0) => break,
                Ok(written_len) => total_sent_len += written_len,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        let is_fully_sent = total_sent_len == bytes.len();
        self.finish_write(bytes, total_sent_len);
        if !is_fully_sent {
            self.writer_wakeup.notify_one();
        }
    }

    /// Waits until at most `BACKPRESSURE_BYTES` are unsent, or the connection is closed.
    pub async fn wait_for_capacity(&self) {
        loop {
            let write_finished = self.write_finished.notified();
            {
                let state = self.state.lock();
                if state.is_closed
                    || state.queued_plaintext.len() + state.unsent_ciphertext.len()
                        <= BACKPRESSURE_BYTES
                {
                    return;
                }
            }
            write_finished.await;
        }
    }

    /// Closes the outbox and discards queued data.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        (state.queued_plaintext, state.unsent_ciphertext) = (Vec::new(), Vec::new());
        drop(state);
        self.writer_wakeup.notify_one();
        self.write_finished.notify_waiters();
    }

    /// The connection's writer task. Runs until the outbox is closed or the socket fails.
    pub async fn run_writer(&self) {
        loop {
            self.writer_wakeup.notified().await;
            // Yield so that other producers can add to this batch.
            tokio::task::yield_now().await;
            while let Some(bytes) = self.begin_write() {
                match self.write_some(&bytes).await {
                    Ok(sent_len) => self.finish_write(bytes, sent_len),
                    Err(_) => return self.close(),
                }
            }
            if self.state.lock().is_closed {
                return;
            }
        }
    }

    async fn write_some(&self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.write_half.try_write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written_len) => return Ok(written_len),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.write_half.writable().await?;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn begin_write(&self) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        if state.is_writing
            || state.is_closed
            || (state.queued_plaintext.is_empty() && state.unsent_ciphertext.is_empty())
        {
            return None;
        }
        state.is_writing = true;
        if !state.unsent_ciphertext.is_empty() {
            return Some(std::mem::take(&mut state.unsent_ciphertext));
        }
        let queued_bytes = std::mem::take(&mut state.queued_plaintext);
        drop(state);
        let Some(encryptor) = &self.encryptor else {
            return Some(queued_bytes);
        };
        let mut ciphertext = Vec::with_capacity(queued_bytes.len() + queued_bytes.len() / 512 + 64);
        encryptor
            .lock()
            .seal([&queued_bytes[..]], usize::MAX, &mut ciphertext);
        Some(ciphertext)
    }

    /// Ends a write. Requeues any unsent bytes ahead of those queued during the write.
    fn finish_write(&self, mut bytes: Vec<u8>, sent_len: usize) {
        let mut state = self.state.lock();
        state.is_writing = false;
        if !state.is_closed {
            if sent_len < bytes.len() {
                bytes.drain(..sent_len);
                if self.encryptor.is_some() {
                    state.unsent_ciphertext = bytes;
                } else {
                    bytes.append(&mut state.queued_plaintext);
                    state.queued_plaintext = bytes;
                }
            } else if !state.queued_plaintext.is_empty() {
                self.writer_wakeup.notify_one();
            } else if bytes.capacity() <= BACKPRESSURE_BYTES / 8 {
                bytes.clear();
                state.queued_plaintext = bytes;
            }
        }
        drop(state);
        self.write_finished.notify_waiters();
    }
}

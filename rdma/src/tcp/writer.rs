//! Sends outgoing frames. The task that queues a frame also writes as much of it as the socket
//! accepts. Only the remainder is left to the writer task, so the common case needs no task switch.
//!
//! Invariant: frames are sent whole and in `push` order, or the stream ends.

use super::TcpLink;
use super::frame::{Frame, HEADER_BYTES};
use crate::memory::Frozen;
use crate::wire::stream::Sealer;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Maximum number of queued frames. Local requests are already bounded by the connection's send
/// queue depth, so only responses to the peer can fill the outbox.
const QUEUED_FRAMES_MAX: usize = 1024;
/// Maximum number of slices per `writev(2)`.
const IO_SLICES_MAX: usize = 64;
/// Maximum number of bytes to encrypt for one socket write.
const ENCRYPT_BYTES_PER_WRITE: usize = 128 << 10;
/// How long a closing connection may take to send its remaining frames.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Outbox {
    state: Mutex<OutboxState>,
    writer_wakeup: Notify,
}

#[derive(Default)]
struct OutboxState {
    frames: VecDeque<OutgoingFrame>,
    /// Number of bytes of the first frame in `frames` that have been sent. On an encrypted stream,
    /// bytes count as soon as they have been encrypted.
    first_frame_sent_bytes: usize,
    /// `None` for a plaintext stream.
    encrypted_output: Option<EncryptedOutput>,
    /// Set while the socket's send buffer is full. The writer task resumes writing when the socket
    /// becomes writable.
    is_blocked: bool,
    /// Set once the connection's final frame is queued, or the stream is broken. No more frames are
    /// accepted after that.
    is_finished: bool,
    has_overflowed: bool,
}

/// Encrypted data that is waiting to be sent. It is divided into records, as in TLS.
struct EncryptedOutput {
    encryptor: Sealer,
    encrypted_records: Vec<u8>,
    sent_bytes: usize,
}

struct OutgoingFrame {
    header: [u8; HEADER_BYTES],
    frame: Frame,
    payload: Payload,
}

/// A frame's payload. It refers to the sender's memory, without a copy.
pub(super) enum Payload {
    None,
    Frozen(Frozen),
    Bytes(Bytes),
}

impl Payload {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::None => &[],
            Self::Frozen(frozen) => frozen,
            Self::Bytes(bytes) => bytes,
        }
    }
}

impl Outbox {
    /// Creates an empty queue of outgoing frames. `encryptor` is `None` for a plaintext connection.
    pub(super) fn new(encryptor: Option<Sealer>) -> Self {
        let encrypted_output = encryptor.map(|encryptor| EncryptedOutput {
            encryptor,
            encrypted_records: Vec::new(),
            sent_bytes: 0,
        });
        Self {
            state: Mutex::new(OutboxState {
                encrypted_output,
                ..OutboxState::default()
            }),
            writer_wakeup: Notify::new(),
        }
    }

    pub(super) fn push(&self, frame: Frame, payload: Payload) {
        let mut state = self.state.lock();
        if state.is_finished {
            return;
        }
        if state.frames.len() >= QUEUED_FRAMES_MAX {
            state.has_overflowed = true;
            return;
        }
        // Acknowledgements are cumulative, so a new `Ack` replaces an unsent `Ack` at the end of
        // the queue.
        let is_last_frame_unsent = state.frames.len() > 1 || state.first_frame_sent_bytes == 0;
        if let Frame::Ack { .. } = frame
            && is_last_frame_unsent
            && let Some(last_frame) = state.frames.back_mut()
            && let Frame::Ack { .. } = last_frame.frame
        {
            (last_frame.header, last_frame.frame) = (frame.encode(), frame);
            return;
        }
        state.frames.push_back(OutgoingFrame {
            header: frame.encode(),
            frame,
            payload,
        });
    }

    /// Queues `final_frame` in place of all unsent frames. A partly sent frame is still completed
    /// first. Frames pushed after this call are ignored.
    pub(super) fn finish(&self, final_frame: Frame) {
        let mut state = self.state.lock();
        if state.is_finished {
            return;
        }
        let partly_sent_count = usize::from(state.first_frame_sent_bytes > 0);
        state.frames.truncate(partly_sent_count);
        state.frames.push_back(OutgoingFrame {
            header: final_frame.encode(),
            frame: final_frame,
            payload: Payload::None,
        });
        state.is_finished = true;
    }

    /// Waits until any socket write on another thread has finished and released its payloads. Call
    /// this before completing an operation. The peer's response can arrive before the other
    /// thread's `writev(2)` returns, while that thread still holds the operation's payload.
    pub(super) fn wait_for_concurrent_write(&self) {
        drop(self.state.lock());
    }

    /// Whether this end's responses to the peer's requests have overflowed the frame queue.
    pub(super) fn has_overflowed(&self) -> bool {
        self.state.lock().has_overflowed
    }

    fn is_finished(&self) -> bool {
        self.state.lock().is_finished
    }

    pub(super) fn wake_writer_task(&self) {
        self.writer_wakeup.notify_one();
    }

    /// Writes as much as the socket accepts without blocking. Write errors are not returned,
    /// because the reader task also detects a broken stream.
    pub(super) fn flush(&self, stream: &TcpStream) {
        let mut state = self.state.lock();
        if !state.is_blocked && state.write_queued_frames(stream) == WriteProgress::Blocked {
            state.is_blocked = true;
            self.writer_wakeup.notify_one();
        }
    }
}

impl Outbox {
    /// Called by the writer task to continue writing after the socket was full. Returns true once
    /// the queue is empty. Other tasks may then write directly again.
    fn resume_writing(&self, stream: &TcpStream) -> bool {
        let mut state = self.state.lock();
        state.is_blocked = state.write_queued_frames(stream) == WriteProgress::Blocked;
        !state.is_blocked
    }
}

#[derive(PartialEq, Eq)]
enum WriteProgress {
    Done,
    Blocked,
}

impl OutboxState {
    fn write_queued_frames(&mut self, stream: &TcpStream) -> WriteProgress {
        if self.encrypted_output.is_some() {
            return self.write_encrypted(stream);
        }
        while !self.frames.is_empty() {
            let mut slices = [IoSlice::new(&[]); IO_SLICES_MAX];
            let parts = self
                .frames
                .iter()
                .flat_map(|frame| [&frame.header[..], frame.payload.as_slice()]);
            let mut bytes_to_skip = self.first_frame_sent_bytes;
            let mut slice_count = 0;
            for part in parts {
                let Some(next_slice) = slices.get_mut(slice_count) else {
                    break;
                };
                let skipped_bytes = bytes_to_skip.min(part.len());
                bytes_to_skip -= skipped_bytes;
                if let Some(rest) = part.get(skipped_bytes..).filter(|rest| !rest.is_empty()) {
                    *next_slice = IoSlice::new(rest);
                    slice_count += 1;
                }
            }
            match stream.try_write_vectored(slices.get(..slice_count).unwrap_or_default()) {
                Ok(written_bytes) => self.consume_written_bytes(written_bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return WriteProgress::Blocked;
                }
                Err(_) => self.discard_output(),
            }
        }
        WriteProgress::Done
    }

    /// Like `write_queued_frames`, for an encrypted stream.
    fn write_encrypted(&mut self, stream: &TcpStream) -> WriteProgress {
        while let Some(EncryptedOutput {
            encryptor,
            encrypted_records,
            sent_bytes,
        }) = &mut self.encrypted_output
        {
            if *sent_bytes < encrypted_records.len() {
                match stream.try_write(&encrypted_records[*sent_bytes..]) {
                    Ok(written_bytes) => *sent_bytes += written_bytes,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return WriteProgress::Blocked;
                    }
                    Err(_) => self.discard_output(),
                }
                continue;
            }
            if self.frames.is_empty() {
                break;
            }
            encrypted_records.clear();
            *sent_bytes = 0;
            let parts = self
                .frames
                .iter()
                .flat_map(|frame| [&frame.header[..], frame.payload.as_slice()]);
            let unsent_parts = parts.scan(self.first_frame_sent_bytes, |bytes_to_skip, part| {
                let skipped_bytes = part.len().min(*bytes_to_skip);
                *bytes_to_skip -= skipped_bytes;
                part.get(skipped_bytes..)
            });
            let consumed_bytes =
                encryptor.seal(unsent_parts, ENCRYPT_BYTES_PER_WRITE, encrypted_records);
            self.consume_written_bytes(consumed_bytes);
        }
        WriteProgress::Done
    }

    /// Discards all output once the stream can no longer be written.
    fn discard_output(&mut self) {
        self.frames.clear();
        if let Some(encrypted_output) = &mut self.encrypted_output {
            encrypted_output.encrypted_records.clear();
        }
        self.is_finished = true;
    }

    fn consume_written_bytes(&mut self, written_bytes: usize) {
        self.first_frame_sent_bytes += written_bytes;
        while let Some(first_frame) = self.frames.front() {
            let frame_bytes = HEADER_BYTES + first_frame.payload.as_slice().len();
            if self.first_frame_sent_bytes < frame_bytes {
                break;
            }
            self.first_frame_sent_bytes -= frame_bytes;
            self.frames.pop_front();
        }
    }
}

/// The writer task: resumes writes after the socket was full, and shuts the stream down after the
/// last frame.
pub(super) async fn run_writer(link: &TcpLink) {
    let outbox = &link.outbox;
    // Loop until the final frame is queued. Testing the connection's error state would be wrong.
    // That state is set just before the final frame is queued, so this task could exit without
    // sending the frame.
    while !outbox.is_finished() {
        outbox.writer_wakeup.notified().await;
        while !outbox.is_finished() && !outbox.resume_writing(&link.stream) {
            tokio::select! {
                writable = link.stream.writable() => if writable.is_err() { break },
                () = outbox.writer_wakeup.notified() => {}
            }
        }
    }
    // If this times out, the peer is not reading, and the remaining output is discarded.
    let _ = timeout(LINGER_TIMEOUT.scaled(), send_remaining_frames(link)).await;
    outbox.state.lock().discard_output();
    // Fails only if the stream is already broken.
    let _ = rustix::net::shutdown(&link.stream, rustix::net::Shutdown::Write);
}

async fn send_remaining_frames(link: &TcpLink) {
    while link.outbox.state.lock().write_queued_frames(&link.stream) == WriteProgress::Blocked {
        if link.stream.writable().await.is_err() {
            return;
        }
    }
}

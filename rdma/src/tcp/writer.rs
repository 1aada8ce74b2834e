//! Outgoing frames. The task that queues a frame also writes it if the socket accepts it. Only the
//! remainder is left to the writer task, so the common case needs no task switch.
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

/// Maximum number of queued frames. The send queue bounds our own requests; this bounds our
/// responses to the peer.
const FRAMES_MAX: usize = 1024;
/// Maximum number of slices per `writev(2)`.
const SLICES_MAX: usize = 64;
/// Bytes encrypted per write.
const SEALED_BYTES: usize = 128 << 10;
/// Timeout for sending the last frame.
const LINGER: Duration = Duration::from_secs(2);

pub(super) struct Outbox {
    state: Mutex<State>,
    writer_wakeup: Notify,
}

#[derive(Default)]
struct State {
    frames: VecDeque<Outgoing>,
    /// Bytes of the first frame that are sent, or encrypted and waiting to be sent.
    written: usize,
    /// Set for an encrypted stream.
    sealed: Option<EncryptedOutput>,
    /// The socket is full; the writer task resumes when it is writable.
    blocked: bool,
    /// The last frame is queued, or the stream is broken.
    finished: bool,
    overflowed: bool,
}

/// Encrypted records waiting to be sent.
struct EncryptedOutput {
    sealer: Sealer,
    records: Vec<u8>,
    sent: usize,
}

struct Outgoing {
    header: [u8; HEADER_BYTES],
    frame: Frame,
    payload: Payload,
}

/// A frame's payload, which shares the sender's memory.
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
    /// `sealer` is set for an encrypted stream.
    pub(super) fn new(sealer: Option<Sealer>) -> Self {
        let sealed = sealer.map(|sealer| EncryptedOutput {
            sealer,
            records: Vec::new(),
            sent: 0,
        });
        Self {
            state: Mutex::new(State {
                sealed,
                ..State::default()
            }),
            writer_wakeup: Notify::new(),
        }
    }

    pub(super) fn push(&self, frame: Frame, payload: Payload) {
        let mut state = self.state.lock();
        if state.finished {
            return;
        }
        if state.frames.len() >= FRAMES_MAX {
            state.overflowed = true;
            return;
        }
        // Acknowledgements are cumulative, so replace an unsent one.
        let unsent = state.frames.len() > 1 || state.written == 0;
        if let Frame::Ack { .. } = frame
            && unsent
            && let Some(last) = state.frames.back_mut()
            && let Frame::Ack { .. } = last.frame
        {
            (last.header, last.frame) = (frame.encode(), frame);
            return;
        }
        state.frames.push_back(Outgoing {
            header: frame.encode(),
            frame,
            payload,
        });
    }

    /// Drops all frames that have not started sending, and queues `final_frame`.
    pub(super) fn finish(&self, last: Frame) {
        let mut state = self.state.lock();
        if state.finished {
            return;
        }
        let started = usize::from(state.written > 0);
        state.frames.truncate(started);
        state.frames.push_back(Outgoing {
            header: last.encode(),
            frame: last,
            payload: Payload::None,
        });
        state.finished = true;
    }

    /// Waits until a socket write on another thread has released the buffers that it sent. This is
    /// needed because the peer's response can arrive before that thread's `writev(2)` returns.
    pub(super) fn wait_for_write(&self) {
        drop(self.state.lock());
    }

    /// Returns whether our responses to the peer's requests have overflowed the queue
    /// (`FRAMES_MAX`).
    pub(super) fn overflowed(&self) -> bool {
        self.state.lock().overflowed
    }

    fn is_finished(&self) -> bool {
        self.state.lock().finished
    }

    pub(super) fn wake(&self) {
        self.writer_wakeup.notify_one();
    }

    /// Writes as much as the socket accepts now. Write errors are not returned, because the reader
    /// detects a broken stream.
    pub(super) fn flush(&self, stream: &TcpStream) {
        let mut state = self.state.lock();
        if !state.blocked && state.write(stream) == Progress::Blocked {
            state.blocked = true;
            self.writer_wakeup.notify_one();
        }
    }
}

impl Outbox {
    /// Continues writing from the writer task. Returns true once the queue is empty and callers may
    /// write directly again.
    fn resume(&self, stream: &TcpStream) -> bool {
        let mut state = self.state.lock();
        state.blocked = state.write(stream) == Progress::Blocked;
        !state.blocked
    }
}

#[derive(PartialEq, Eq)]
enum Progress {
    Done,
    Blocked,
}

impl State {
    fn write(&mut self, stream: &TcpStream) -> Progress {
        if self.sealed.is_some() {
            return self.write_sealed(stream);
        }
        while !self.frames.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let parts = self
                .frames
                .iter()
                .flat_map(|frame| [&frame.header[..], frame.payload.as_slice()]);
            let mut skip = self.written;
            let mut used = 0;
            for part in parts {
                let Some(slot) = slices.get_mut(used) else {
                    break;
                };
                let skipped = skip.min(part.len());
                skip -= skipped;
                if let Some(rest) = part.get(skipped..).filter(|rest| !rest.is_empty()) {
                    *slot = IoSlice::new(rest);
                    used += 1;
                }
            }
            match stream.try_write_vectored(slices.get(..used).unwrap_or_default()) {
                Ok(written) => self.advance(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Progress::Blocked;
                }
                Err(_) => self.abort(),
            }
        }
        Progress::Done
    }

    /// Like `write`, for an encrypted stream.
    fn write_sealed(&mut self, stream: &TcpStream) -> Progress {
        while let Some(EncryptedOutput {
            sealer,
            records,
            sent,
        }) = &mut self.sealed
        {
            if *sent < records.len() {
                match stream.try_write(&records[*sent..]) {
                    Ok(written) => *sent += written,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return Progress::Blocked;
                    }
                    Err(_) => self.abort(),
                }
                continue;
            }
            if self.frames.is_empty() {
                break;
            }
            records.clear();
            *sent = 0;
            let parts = self
                .frames
                .iter()
                .flat_map(|frame| [&frame.header[..], frame.payload.as_slice()]);
            let rest = parts.scan(self.written, |skip, part| {
                let skipped = part.len().min(*skip);
                *skip -= skipped;
                part.get(skipped..)
            });
            let consumed = sealer.seal(rest, SEALED_BYTES, records);
            self.advance(consumed);
        }
        Progress::Done
    }

    /// Discards all output once the stream can no longer be written.
    fn abort(&mut self) {
        self.frames.clear();
        if let Some(sealed) = &mut self.sealed {
            sealed.records.clear();
        }
        self.finished = true;
    }

    fn advance(&mut self, written: usize) {
        self.written += written;
        while let Some(front) = self.frames.front() {
            let bytes = HEADER_BYTES + front.payload.as_slice().len();
            if self.written < bytes {
                break;
            }
            self.written -= bytes;
            self.frames.pop_front();
        }
    }
}

/// The writer task: resumes writes after the socket was full, and shuts the stream down after the
/// last frame.
pub(super) async fn run(link: &TcpLink) {
    let outbox = &link.outbox;
    // Wait for the last frame to be queued, not for the error state, which is entered slightly
    // earlier.
    while !outbox.is_finished() {
        outbox.writer_wakeup.notified().await;
        while !outbox.is_finished() && !outbox.resume(&link.stream) {
            tokio::select! {
                writable = link.stream.writable() => if writable.is_err() { break },
                () = outbox.writer_wakeup.notified() => {}
            }
        }
    }
    // If this times out, the peer is not reading; the remaining output is then discarded.
    let _ = timeout(LINGER.scaled(), drain(link)).await;
    outbox.state.lock().abort();
    // Fails only if the stream is already broken.
    let _ = rustix::net::shutdown(&link.stream, rustix::net::Shutdown::Write);
}

async fn drain(link: &TcpLink) {
    while link.outbox.state.lock().write(&link.stream) == Progress::Blocked {
        if link.stream.writable().await.is_err() {
            return;
        }
    }
}

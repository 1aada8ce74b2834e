//! Incoming frames: executes the peer's requests, and handles the responses to ours.
//!
//! Invariant: payload is written only to memory whose grant was checked beforehand and is still
//! valid.

use super::TcpLink;
use super::frame::{Frame, HEADER_BYTES};
use super::writer::Payload;
use crate::config::MESSAGE_BYTES_MAX;
use crate::engine::grants::IncomingWrite;
use crate::engine::receive_queue::Received;
use crate::engine::send_queue::Operation;
use crate::wire::stream::Opener;
use crate::{ConnectionError, OperationError};
use bytes::Bytes;
use std::io;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::timeout;

/// Size of the read-ahead buffer: enough for a page with its header, and for most messages.
const INPUT_BYTES: usize = 16 << 10;
/// Bytes read between yields.
const YIELD_BYTES: usize = 2 << 20;
/// Nominal cost of each frame toward `YIELD_BYTES`.
const FRAME_BYTES: usize = 8 << 10;
/// Maximum number of executed requests per acknowledgement.
const ACK_EVERY: u64 = 16;
/// Maximum bytes read and discarded after a failure, so that our last frame reaches a peer that is
/// still sending.
const DRAIN_BYTES_MAX: usize = 64 << 20;
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// Why the reader stopped.
enum StopReason {
    /// The stream ended or broke without a `Bye`.
    Disconnected,
    /// The peer sent `Bye`.
    Bye,
    /// This end has entered the error state.
    LocalFailure,
    /// The peer rejected our operation.
    RejectedByPeer(OperationError),
    /// We reject the peer's request with this sequence number.
    RejectRequest(u64, OperationError),
}

/// `opener` is set for an encrypted stream.
pub(super) async fn run(link: &TcpLink, opener: Option<Opener>) {
    let mut reader = Reader::new(link, opener);
    let reason = loop {
        if let Err(reason) = reader.step().await {
            break reason;
        }
    };
    match reason {
        StopReason::Disconnected => link.fail(
            ConnectionError::PeerGone,
            OperationError::RetryExceeded,
            None,
        ),
        StopReason::Bye => link.fail(ConnectionError::PeerClosed, OperationError::Flushed, None),
        StopReason::LocalFailure => {}
        StopReason::RejectedByPeer(error) => {
            link.fail(ConnectionError::Operation(error), error, None);
        }
        StopReason::RejectRequest(sequence, error) => {
            let last = Frame::Reject {
                sequence,
                code: error.code(),
            };
            link.fail(
                ConnectionError::Rejected(error),
                OperationError::Flushed,
                Some(last),
            );
        }
    }
    // If this times out, the peer has kept its side open; the stream is then closed abruptly.
    let _ = timeout(DRAIN_TIME.scaled(), reader.drain()).await;
}

struct Reader<'a> {
    link: &'a TcpLink,
    opener: Option<Opener>,
    input: Box<[u8]>,
    start: usize,
    end: usize,
    /// Sequence number of the peer's last executed request; `last_acknowledged` is the last one
    /// reported to the peer.
    executed: u64,
    acknowledged: u64,
    since_yield: usize,
}

impl<'a> Reader<'a> {
    fn new(link: &'a TcpLink, opener: Option<Opener>) -> Self {
        let input = vec![0; INPUT_BYTES].into_boxed_slice();
        Self {
            link,
            opener,
            input,
            start: 0,
            end: 0,
            executed: 0,
            acknowledged: 0,
            since_yield: 0,
        }
    }

    /// Reads and handles one frame.
    async fn step(&mut self) -> Result<(), StopReason> {
        let header = self.read_header().await?;
        self.maybe_yield(FRAME_BYTES).await;
        let violation =
            StopReason::RejectRequest(self.executed + 1, OperationError::RemoteOperation);
        match Frame::decode(&header).ok_or(violation)? {
            Frame::Write {
                sequence,
                key,
                address,
                bytes,
                immediate,
            } => {
                self.check_sequence(sequence)?;
                self.write(sequence, (key, address, bytes), immediate)
                    .await?;
                self.executed(sequence);
            }
            Frame::Send { sequence, bytes } => {
                self.check_sequence(sequence)?;
                self.receive_message(sequence, bytes as usize).await?;
                self.executed(sequence);
            }
            Frame::Read {
                sequence,
                key,
                address,
                bytes,
            } => {
                self.check_sequence(sequence)?;
                let source = self.link.queue_pair.grants.begin_read(key, address, bytes);
                let source = source.map_err(|error| StopReason::RejectRequest(sequence, error))?;
                // The response also acknowledges this request and all earlier ones.
                (self.executed, self.acknowledged) = (sequence, sequence);
                self.link
                    .outbox
                    .push(Frame::ReadData { sequence, bytes }, Payload::Frozen(source));
                self.link.flush();
            }
            Frame::Ack { sequence } => {
                self.link.outbox.wait_for_write();
                self.link
                    .queue_pair
                    .sends
                    .complete_through(sequence)
                    .map_err(StopReason::RejectedByPeer)?;
            }
            Frame::ReadData { sequence, bytes } => self.read_data(sequence, bytes).await?,
            Frame::Reject { sequence, code } => {
                let previous_sequence = sequence
                    .checked_sub(1)
                    .ok_or(StopReason::RejectedByPeer(OperationError::RemoteOperation))?;
                self.link.outbox.wait_for_write();
                self.link
                    .queue_pair
                    .sends
                    .complete_through(previous_sequence)
                    .map_err(StopReason::RejectedByPeer)?;
                return Err(StopReason::RejectedByPeer(OperationError::from_code(code)));
            }
            Frame::Bye => return Err(StopReason::Bye),
        }
        if self.link.outbox.overflowed() {
            return Err(StopReason::RejectRequest(
                self.executed + 1,
                OperationError::RemoteOperation,
            ));
        }
        Ok(())
    }

    fn check_sequence(&self, sequence: u64) -> Result<(), StopReason> {
        if sequence != self.executed + 1 {
            return Err(StopReason::RejectRequest(
                self.executed + 1,
                OperationError::RemoteOperation,
            ));
        }
        Ok(())
    }

    fn executed(&mut self, sequence: u64) {
        self.executed = sequence;
        if self.executed - self.acknowledged >= ACK_EVERY {
            self.acknowledge();
        }
    }

    fn acknowledge(&mut self) {
        if self.executed > self.acknowledged {
            self.acknowledged = self.executed;
            self.link.outbox.push(
                Frame::Ack {
                    sequence: self.executed,
                },
                Payload::None,
            );
            self.link.flush();
        }
    }

    async fn write(
        &mut self,
        sequence: u64,
        (key, address, bytes): (u64, u64, u32),
        immediate: Option<u32>,
    ) -> Result<(), StopReason> {
        let reject = |error| StopReason::RejectRequest(sequence, error);
        if immediate.is_some() {
            self.wait_for_space().await.map_err(reject)?;
        }
        if bytes > 0 {
            let mut incoming = self
                .link
                .queue_pair
                .grants
                .begin_write(key, address, bytes)
                .map_err(reject)?;
            self.receive_into_grant(sequence, &mut incoming).await?;
        }
        if let Some(value) = immediate {
            self.link
                .queue_pair
                .receives
                .push(Received::Immediate { value, bytes });
        }
        Ok(())
    }

    /// Receives a payload into granted memory, and fails if the grant ends meanwhile.
    async fn receive_into_grant(
        &mut self,
        sequence: u64,
        incoming: &mut IncomingWrite,
    ) -> Result<(), StopReason> {
        let mut filled = self.take_buffered(incoming.bytes());
        while filled < incoming.bytes().len() {
            if !incoming.is_open() {
                return Err(StopReason::RejectRequest(
                    sequence,
                    OperationError::RemoteAccess,
                ));
            }
            let rest = incoming.bytes().get_mut(filled..).unwrap_or_default();
            match try_read(self.link, &mut self.opener, rest) {
                Ok(0) => return Err(StopReason::Disconnected),
                Ok(bytes) => {
                    filled += bytes;
                    self.maybe_yield(bytes).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wait(Some((sequence, incoming))).await?;
                }
                Err(_) => return Err(StopReason::Disconnected),
            }
        }
        Ok(())
    }

    async fn receive_message(&mut self, sequence: u64, bytes: usize) -> Result<(), StopReason> {
        if bytes > MESSAGE_BYTES_MAX {
            return Err(StopReason::RejectRequest(
                sequence,
                OperationError::MessageTooLong,
            ));
        }
        self.wait_for_space()
            .await
            .map_err(|error| StopReason::RejectRequest(sequence, error))?;
        let message = match self
            .input
            .get(self.start..self.end)
            .and_then(|buffered| buffered.get(..bytes))
        {
            Some(whole) => {
                let message = Bytes::copy_from_slice(whole);
                self.start += bytes;
                message
            }
            None => {
                let mut message = vec![0; bytes];
                self.read_exact(&mut message).await?;
                message.into()
            }
        };
        self.link
            .queue_pair
            .receives
            .push(Received::Message(message));
        Ok(())
    }

    /// Waits for space in the receive queue, acknowledging executed requests before it blocks.
    async fn wait_for_space(&mut self) -> Result<(), OperationError> {
        if !self.link.queue_pair.receives.has_space() {
            self.acknowledge();
        }
        self.link
            .queue_pair
            .receives
            .wait_for_space(&self.link.queue_pair.tunables)
            .await
    }

    /// Receives the data for our oldest outstanding operation, which must be a READ of that length.
    async fn read_data(&mut self, sequence: u64, bytes: u32) -> Result<(), StopReason> {
        let violation = || StopReason::RejectedByPeer(OperationError::RemoteOperation);
        let previous_sequence = sequence.checked_sub(1).ok_or_else(violation)?;
        self.link.outbox.wait_for_write();
        let sends = &self.link.queue_pair.sends;
        sends
            .complete_through(previous_sequence)
            .map_err(StopReason::RejectedByPeer)?;
        let front = {
            let mut state = sends.lock();
            let matched = state.pending.pop_front_if(|front| {
                let Operation::Read { from, .. } = &front.operation else {
                    return false;
                };
                front.sequence == sequence && from.bytes == bytes
            });
            if matched.is_none() && state.failed {
                return Err(StopReason::LocalFailure);
            }
            matched
        };
        let mut front = front.ok_or_else(violation)?;
        if let Operation::Read { into, .. } = &mut front.operation {
            let into = into.get_mut(..bytes as usize).ok_or_else(violation)?;
            // If the stream ends here, the operation is dropped and completes as flushed.
            self.read_exact(into).await?;
        }
        front.succeed();
        sends.release(1);
        Ok(())
    }

    async fn read_header(&mut self) -> Result<[u8; HEADER_BYTES], StopReason> {
        loop {
            let buffered = self.input.get(self.start..self.end).unwrap_or_default();
            if let Some(header) = buffered.first_chunk::<HEADER_BYTES>() {
                self.start += HEADER_BYTES;
                return Ok(*header);
            }
            self.input.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
            let free = self.input.get_mut(self.end..).unwrap_or_default();
            match try_read(self.link, &mut self.opener, free) {
                Ok(0) => return Err(StopReason::Disconnected),
                Ok(bytes) => {
                    self.end += bytes;
                    self.maybe_yield(bytes).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.wait(None).await?,
                Err(_) => return Err(StopReason::Disconnected),
            }
        }
    }

    async fn read_exact(&mut self, into: &mut [u8]) -> Result<(), StopReason> {
        let mut filled = self.take_buffered(into);
        while let Some(rest) = into.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match try_read(self.link, &mut self.opener, rest) {
                Ok(0) => return Err(StopReason::Disconnected),
                Ok(bytes) => {
                    filled += bytes;
                    self.maybe_yield(bytes).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.wait(None).await?,
                Err(_) => return Err(StopReason::Disconnected),
            }
        }
        Ok(())
    }

    fn take_buffered(&mut self, into: &mut [u8]) -> usize {
        let buffered = self.input.get(self.start..self.end).unwrap_or_default();
        let bytes = buffered.len().min(into.len());
        if let (Some(into), Some(buffered)) = (into.get_mut(..bytes), buffered.get(..bytes)) {
            into.copy_from_slice(buffered);
        }
        self.start += bytes;
        bytes
    }

    /// Waits until the stream is readable, this end fails, or the grant being written is revoked.
    async fn wait(&mut self, incoming: Option<(u64, &IncomingWrite)>) -> Result<(), StopReason> {
        self.acknowledge();
        let interrupted = self.link.queue_pair.grants.revoked_in_use.notified();
        tokio::pin!(interrupted);
        interrupted.as_mut().enable();
        if self.link.queue_pair.error().is_some() {
            return Err(StopReason::LocalFailure);
        }
        if let Some((sequence, incoming)) = incoming
            && !incoming.is_open()
        {
            return Err(StopReason::RejectRequest(
                sequence,
                OperationError::RemoteAccess,
            ));
        }
        tokio::select! {
            readable = self.link.stream.readable() => readable.map_err(|_| StopReason::Disconnected),
            () = interrupted => Ok(()),
        }
    }

    async fn maybe_yield(&mut self, bytes: usize) {
        self.since_yield += bytes;
        if self.since_yield >= YIELD_BYTES {
            self.since_yield = 0;
            tokio::task::yield_now().await;
        }
    }

    async fn drain(&mut self) {
        let mut drained = 0;
        while drained < DRAIN_BYTES_MAX {
            match self.link.stream.try_read(&mut self.input) {
                Ok(0) => return,
                Ok(bytes) => drained += bytes,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if self.link.stream.readable().await.is_err() {
                        return;
                    }
                }
                Err(_) => return,
            }
        }
    }
}

/// Reads without blocking, and decrypts if the stream is encrypted.
fn try_read(link: &TcpLink, opener: &mut Option<Opener>, into: &mut [u8]) -> io::Result<usize> {
    let Some(opener) = opener else {
        return link.stream.try_read(into);
    };
    let read = opener.read(into, |records| link.stream.try_read(records));
    if let Err(error) = &read
        && error.kind() == io::ErrorKind::InvalidData
    {
        tracing::warn!(
            connection = link.queue_pair.id,
            %error,
            "closing a fabric connection: a record failed authentication (modified in transit)"
        );
    }
    read
}

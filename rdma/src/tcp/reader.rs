//! Handles incoming frames: executes the peer's requests, and processes the responses to this end's
//! requests.
//!
//! Invariant: a WRITE's payload is written only to memory whose grant was checked beforehand and is
//! still valid.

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

/// Size of the read-ahead buffer. A 4 KiB payload fits in it together with its frame header, and so
/// do most messages.
const READ_BUFFER_BYTES: usize = 16 << 10;
/// Number of bytes to read before the task yields to the runtime.
const BYTES_PER_YIELD: usize = 2 << 20;
/// Each frame counts as this many extra bytes toward `BYTES_PER_YIELD`, so that the task also
/// yields during a series of small frames.
const FRAME_COST_BYTES: usize = 8 << 10;
/// Maximum number of executed requests per acknowledgement.
const REQUESTS_PER_ACK_MAX: u64 = 16;
/// Maximum number of bytes to read and discard after a failure. The socket is drained because
/// closing it with unread data would reset the connection. The peer could then lose this end's last
/// frame.
const DRAIN_BYTES_MAX: usize = 64 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the reader stopped.
enum StopReason {
    /// The stream ended or broke without a `Frame::Bye` from the peer.
    Disconnected,
    /// The peer closed the connection cleanly, by sending `Frame::Bye`.
    PeerClosed,
    /// This end has entered the error state.
    AlreadyFailed,
    /// The peer rejected one of this end's operations, or sent an invalid response.
    LocalOperationFailed(OperationError),
    /// This end rejected a request from the peer. Holds the request's sequence number and the error
    /// to report.
    PeerRequestRejected(u64, OperationError),
}

/// Reads and handles frames until the connection ends. `decryptor` is `None` for a plaintext
/// connection.
pub(super) async fn run(link: &TcpLink, decryptor: Option<Opener>) {
    let mut reader = Reader::new(link, decryptor);
    let stop_reason = loop {
        if let Err(stop_reason) = reader.process_frame().await {
            break stop_reason;
        }
    };
    match stop_reason {
        StopReason::Disconnected => link.fail(
            ConnectionError::PeerGone,
            OperationError::RetryExceeded,
            None,
        ),
        StopReason::PeerClosed => {
            link.fail(ConnectionError::PeerClosed, OperationError::Flushed, None);
        }
        StopReason::AlreadyFailed => {}
        StopReason::LocalOperationFailed(error) => {
            link.fail(ConnectionError::Operation(error), error, None);
        }
        StopReason::PeerRequestRejected(sequence, error) => {
            let final_frame = Frame::Reject {
                sequence,
                code: error.code(),
            };
            link.fail(
                ConnectionError::Rejected(error),
                OperationError::Flushed,
                Some(final_frame),
            );
        }
    }
    // If this times out, the peer has kept its side open. Closing the socket may then reset the
    // connection.
    let _ = timeout(DRAIN_TIMEOUT.scaled(), reader.discard_incoming_data()).await;
}

struct Reader<'a> {
    link: &'a TcpLink,
    decryptor: Option<Opener>,
    read_buffer: Box<[u8]>,
    buffered_start: usize,
    buffered_end: usize,
    /// Sequence number of the peer's last request that was executed.
    last_executed_sequence: u64,
    /// Sequence number of the peer's last request that was acknowledged.
    last_acknowledged_sequence: u64,
    bytes_since_yield: usize,
}

impl<'a> Reader<'a> {
    fn new(link: &'a TcpLink, decryptor: Option<Opener>) -> Self {
        let read_buffer = vec![0; READ_BUFFER_BYTES].into_boxed_slice();
        Self {
            link,
            decryptor,
            read_buffer,
            buffered_start: 0,
            buffered_end: 0,
            last_executed_sequence: 0,
            last_acknowledged_sequence: 0,
            bytes_since_yield: 0,
        }
    }

    /// Reads and handles one frame.
    async fn process_frame(&mut self) -> Result<(), StopReason> {
        let header = self.read_header().await?;
        self.maybe_yield(FRAME_COST_BYTES).await;
        let malformed_header_rejection = StopReason::PeerRequestRejected(
            self.last_executed_sequence + 1,
            OperationError::RemoteOperation,
        );
        match Frame::decode(&header).ok_or(malformed_header_rejection)? {
            Frame::Write {
                sequence,
                key,
                address,
                bytes,
                immediate,
            } => {
                self.check_sequence_number(sequence)?;
                self.execute_write(sequence, key, address, bytes, immediate)
                    .await?;
                self.mark_executed(sequence);
            }
            Frame::Send { sequence, bytes } => {
                self.check_sequence_number(sequence)?;
                self.receive_message(sequence, bytes as usize).await?;
                self.mark_executed(sequence);
            }
            Frame::Read {
                sequence,
                key,
                address,
                bytes,
            } => {
                self.check_sequence_number(sequence)?;
                let grant_check_result =
                    self.link.queue_pair.grants.begin_read(key, address, bytes);
                let read_source = grant_check_result
                    .map_err(|error| StopReason::PeerRequestRejected(sequence, error))?;
                // The `ReadData` frame also acknowledges this request and all earlier ones, so no
                // `Ack` is needed.
                (self.last_executed_sequence, self.last_acknowledged_sequence) =
                    (sequence, sequence);
                self.link.outbox.push(
                    Frame::ReadData { sequence, bytes },
                    Payload::Frozen(read_source),
                );
                self.link.flush_outbox();
            }
            Frame::Ack { sequence } => {
                self.link.outbox.wait_for_concurrent_write();
                self.link
                    .queue_pair
                    .send_queue
                    .complete_through(sequence)
                    .map_err(StopReason::LocalOperationFailed)?;
            }
            Frame::ReadData { sequence, bytes } => self.receive_read_data(sequence, bytes).await?,
            Frame::Reject {
                sequence,
                code: error_code,
            } => {
                let previous_sequence =
                    sequence
                        .checked_sub(1)
                        .ok_or(StopReason::LocalOperationFailed(
                            OperationError::RemoteOperation,
                        ))?;
                self.link.outbox.wait_for_concurrent_write();
                self.link
                    .queue_pair
                    .send_queue
                    .complete_through(previous_sequence)
                    .map_err(StopReason::LocalOperationFailed)?;
                return Err(StopReason::LocalOperationFailed(
                    OperationError::from_wire_code(error_code),
                ));
            }
            Frame::Bye => return Err(StopReason::PeerClosed),
        }
        if self.link.outbox.has_overflowed() {
            return Err(StopReason::PeerRequestRejected(
                self.last_executed_sequence + 1,
                OperationError::RemoteOperation,
            ));
        }
        Ok(())
    }

    fn check_sequence_number(&self, sequence: u64) -> Result<(), StopReason> {
        if sequence != self.last_executed_sequence + 1 {
            return Err(StopReason::PeerRequestRejected(
                self.last_executed_sequence + 1,
                OperationError::RemoteOperation,
            ));
        }
        Ok(())
    }

    fn mark_executed(&mut self, sequence: u64) {
        self.last_executed_sequence = sequence;
        if self.last_executed_sequence - self.last_acknowledged_sequence >= REQUESTS_PER_ACK_MAX {
            self.acknowledge_executed_requests();
        }
    }

    fn acknowledge_executed_requests(&mut self) {
        if self.last_executed_sequence > self.last_acknowledged_sequence {
            self.last_acknowledged_sequence = self.last_executed_sequence;
            self.link.outbox.push(
                Frame::Ack {
                    sequence: self.last_executed_sequence,
                },
                Payload::None,
            );
            self.link.flush_outbox();
        }
    }

    async fn execute_write(
        &mut self,
        sequence: u64,
        key: u64,
        address: u64,
        bytes: u32,
        immediate: Option<u32>,
    ) -> Result<(), StopReason> {
        let to_rejection = |error| StopReason::PeerRequestRejected(sequence, error);
        if immediate.is_some() {
            self.wait_for_receive_queue_space()
                .await
                .map_err(to_rejection)?;
        }
        if bytes > 0 {
            let mut incoming_write = self
                .link
                .queue_pair
                .grants
                .begin_write(key, address, bytes)
                .map_err(to_rejection)?;
            self.receive_into_grant(sequence, &mut incoming_write)
                .await?;
        }
        if let Some(value) = immediate {
            self.link
                .queue_pair
                .receive_queue
                .push(Received::Immediate { value, bytes });
        }
        Ok(())
    }

    /// Receives a WRITE's payload into granted memory. Fails if the grant expires or is revoked
    /// meanwhile.
    async fn receive_into_grant(
        &mut self,
        sequence: u64,
        incoming_write: &mut IncomingWrite,
    ) -> Result<(), StopReason> {
        let mut filled_bytes = self.copy_from_read_buffer(incoming_write.bytes_mut());
        while filled_bytes < incoming_write.bytes_mut().len() {
            if !incoming_write.is_permitted() {
                return Err(StopReason::PeerRequestRejected(
                    sequence,
                    OperationError::RemoteAccess,
                ));
            }
            let unfilled_part = incoming_write
                .bytes_mut()
                .get_mut(filled_bytes..)
                .unwrap_or_default();
            match try_read(self.link, &mut self.decryptor, unfilled_part) {
                Ok(0) => return Err(StopReason::Disconnected),
                Ok(read_bytes) => {
                    filled_bytes += read_bytes;
                    self.maybe_yield(read_bytes).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.acknowledge_and_wait_readable(Some((sequence, incoming_write)))
                        .await?;
                }
                Err(_) => return Err(StopReason::Disconnected),
            }
        }
        Ok(())
    }

    async fn receive_message(
        &mut self,
        sequence: u64,
        message_len: usize,
    ) -> Result<(), StopReason> {
        if message_len > MESSAGE_BYTES_MAX {
            return Err(StopReason::PeerRequestRejected(
                sequence,
                OperationError::MessageTooLong,
            ));
        }
        self.wait_for_receive_queue_space()
            .await
            .map_err(|error| StopReason::PeerRequestRejected(sequence, error))?;
        let message = match self
            .read_buffer
            .get(self.buffered_start..self.buffered_end)
            .and_then(|buffered| buffered.get(..message_len))
        {
            Some(message_bytes) => {
                let message = Bytes::copy_from_slice(message_bytes);
                self.buffered_start += message_len;
                message
            }
            None => {
                let mut message = vec![0; message_len];
                self.read_exact(&mut message).await?;
                message.into()
            }
        };
        self.link
            .queue_pair
            .receive_queue
            .push(Received::Message(message));
        Ok(())
    }

    /// Waits for space in the receive queue, acknowledging executed requests before it blocks.
    async fn wait_for_receive_queue_space(&mut self) -> Result<(), OperationError> {
        if !self.link.queue_pair.receive_queue.has_space() {
            self.acknowledge_executed_requests();
        }
        self.link
            .queue_pair
            .receive_queue
            .wait_for_space(&self.link.queue_pair.tunables)
            .await
    }

    /// Receives the response to a READ, and completes the READ and all earlier operations. Fails
    /// unless operation `sequence` is an outstanding READ of `bytes` bytes.
    async fn receive_read_data(&mut self, sequence: u64, bytes: u32) -> Result<(), StopReason> {
        let protocol_violation =
            || StopReason::LocalOperationFailed(OperationError::RemoteOperation);
        let previous_sequence = sequence.checked_sub(1).ok_or_else(protocol_violation)?;
        self.link.outbox.wait_for_concurrent_write();
        let send_queue = &self.link.queue_pair.send_queue;
        send_queue
            .complete_through(previous_sequence)
            .map_err(StopReason::LocalOperationFailed)?;
        let pending_read = {
            let mut send_state = send_queue.lock();
            let matching_read = send_state
                .pending_operations
                .pop_front_if(|oldest_operation| {
                    let Operation::Read { source, .. } = &oldest_operation.operation else {
                        return false;
                    };
                    oldest_operation.sequence_number == sequence && source.bytes == bytes
                });
            if matching_read.is_none() && send_state.is_failed {
                return Err(StopReason::AlreadyFailed);
            }
            matching_read
        };
        let mut pending_read = pending_read.ok_or_else(protocol_violation)?;
        if let Operation::Read { buffer, .. } = &mut pending_read.operation {
            let destination = buffer
                .get_mut(..bytes as usize)
                .ok_or_else(protocol_violation)?;
            // If the stream ends here, `pending_read` is dropped, and its waiter gets
            // `OperationError::Flushed`.
            self.read_exact(destination).await?;
        }
        pending_read.report_success();
        send_queue.release(1);
        Ok(())
    }

    async fn read_header(&mut self) -> Result<[u8; HEADER_BYTES], StopReason> {
        loop {
            let buffered_data = self
                .read_buffer
                .get(self.buffered_start..self.buffered_end)
                .unwrap_or_default();
            if let Some(header) = buffered_data.first_chunk::<HEADER_BYTES>() {
                self.buffered_start += HEADER_BYTES;
                return Ok(*header);
            }
            self.read_buffer
                .copy_within(self.buffered_start..self.buffered_end, 0);
            (self.buffered_start, self.buffered_end) = (0, self.buffered_end - self.buffered_start);
            let free_space = self
                .read_buffer
                .get_mut(self.buffered_end..)
                .unwrap_or_default();
            match try_read(self.link, &mut self.decryptor, free_space) {
                Ok(0) => return Err(StopReason::Disconnected),
                Ok(read_bytes) => {
                    self.buffered_end += read_bytes;
                    self.maybe_yield(read_bytes).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.acknowledge_and_wait_readable(None).await?;
                }
                Err(_) => return Err(StopReason::Disconnected),
            }
        }
    }

    async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), StopReason> {
        let mut filled_bytes = self.copy_from_read_buffer(buffer);
        while let Some(unfilled_part) = buffer
            .get_mut(filled_bytes..)
            .filter(|rest| !rest.is_empty())
        {
            match try_read(self.link, &mut self.decryptor, unfilled_part) {
                Ok(0) => return Err(StopReason::Disconnected),
                Ok(read_bytes) => {
                    filled_bytes += read_bytes;
                    self.maybe_yield(read_bytes).await;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.acknowledge_and_wait_readable(None).await?;
                }
                Err(_) => return Err(StopReason::Disconnected),
            }
        }
        Ok(())
    }

    fn copy_from_read_buffer(&mut self, buffer: &mut [u8]) -> usize {
        let buffered = self
            .read_buffer
            .get(self.buffered_start..self.buffered_end)
            .unwrap_or_default();
        let copied_bytes = buffered.len().min(buffer.len());
        if let (Some(destination), Some(buffered)) =
            (buffer.get_mut(..copied_bytes), buffered.get(..copied_bytes))
        {
            destination.copy_from_slice(buffered);
        }
        self.buffered_start += copied_bytes;
        copied_bytes
    }

    /// Acknowledges the executed requests. Then waits until the stream is readable or the
    /// connection fails locally.
    ///
    /// If a WRITE is being received, `incoming_write` holds its sequence number and state. The wait
    /// then also ends if the WRITE's grant is revoked.
    async fn acknowledge_and_wait_readable(
        &mut self,
        incoming_write: Option<(u64, &IncomingWrite)>,
    ) -> Result<(), StopReason> {
        self.acknowledge_executed_requests();
        let revocation_notified = self.link.queue_pair.grants.write_abort_notify.notified();
        tokio::pin!(revocation_notified);
        revocation_notified.as_mut().enable();
        if self.link.queue_pair.error().is_some() {
            return Err(StopReason::AlreadyFailed);
        }
        if let Some((sequence, incoming_write)) = incoming_write
            && !incoming_write.is_permitted()
        {
            return Err(StopReason::PeerRequestRejected(
                sequence,
                OperationError::RemoteAccess,
            ));
        }
        tokio::select! {
            readable = self.link.stream.readable() => readable.map_err(|_| StopReason::Disconnected),
            () = revocation_notified => Ok(()),
        }
    }

    async fn maybe_yield(&mut self, bytes: usize) {
        self.bytes_since_yield += bytes;
        if self.bytes_since_yield >= BYTES_PER_YIELD {
            self.bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }

    async fn discard_incoming_data(&mut self) {
        let mut drained_bytes = 0;
        while drained_bytes < DRAIN_BYTES_MAX {
            match self.link.stream.try_read(&mut self.read_buffer) {
                Ok(0) => return,
                Ok(read_bytes) => drained_bytes += read_bytes,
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
fn try_read(
    link: &TcpLink,
    decryptor: &mut Option<Opener>,
    buffer: &mut [u8],
) -> io::Result<usize> {
    let Some(decryptor) = decryptor else {
        return link.stream.try_read(buffer);
    };
    let result = decryptor.read(buffer, |records| link.stream.try_read(records));
    if let Err(error) = &result
        && error.kind() == io::ErrorKind::InvalidData
    {
        tracing::warn!(
            connection = link.queue_pair.id,
            %error,
            "closing a fabric connection: the encrypted data failed authentication, and may have been modified in transit"
        );
    }
    result
}

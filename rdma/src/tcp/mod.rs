//! The `tcp` transport, which runs RDMA-style operations over a TCP stream. It is for hosts that
//! cannot reach each other over RDMA.
//!
//! A stream carries frames ([`frame`]) in both directions. Each end interleaves its own requests
//! with its responses to the peer's requests.
//!
//! The end that receives a request checks it against the connection's grants before accepting any
//! payload. It then reads the payload directly into the granted memory. Executed requests are
//! acknowledged in order and in batches.
//!
//! Limitations: revoking a grant may have to wait for a `read(2)` into the granted memory to
//! return, because that call cannot be interrupted. An unresponsive peer is detected only by the
//! operation timeout or by TCP keep-alive.
//!
//! If both ends agreed to encrypt, the frames are wrapped in encrypted records, as in TLS
//! ([`crate::wire::stream`]). Encryption costs a copy at each end. A record's contents are used
//! only after the record is authenticated.
//!
//! Invariant: after a rejected frame, no further bytes are parsed as frames. The parser therefore
//! never mistakes payload for a frame header.

pub(crate) mod frame;
mod reader;
mod setup;
mod tests;
mod writer;

pub(crate) use setup::{PendingConnection, authenticate_and_read_request, connect};

use crate::engine::send_queue::{CompletionSender, Operation};
use crate::engine::{QueuePair, ShutdownSignal};
use crate::wire::stream::StreamCiphers;
use crate::{ConnectionError, OperationError};
use frame::Frame;
use rustix::net::sockopt;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::net::TcpStream;
use writer::{Outbox, Payload};

/// Idle time before the first keep-alive probe, and the interval between probes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of unanswered probes that end the connection.
const KEEP_ALIVE_PROBE_COUNT: u32 = 3;
/// The connection ends if sent data stays unacknowledged by the peer's kernel for this long.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// One end of a connection over TCP.
pub(crate) struct TcpLink {
    pub(crate) queue_pair: QueuePair,
    pub(crate) shutdown: ShutdownSignal,
    stream: TcpStream,
    outbox: Outbox,
}

impl TcpLink {
    /// Starts the task that reads and writes the connection's frames. `ciphers` is `None` for a
    /// plaintext connection.
    fn start(
        queue_pair: QueuePair,
        stream: TcpStream,
        ciphers: Option<StreamCiphers>,
    ) -> Arc<Self> {
        let (encryptor, decryptor) = ciphers
            .map(|ciphers| (ciphers.sealer, ciphers.opener))
            .unzip();
        let shutdown = ShutdownSignal::default();
        let outbox = Outbox::new(encryptor);
        let link = Arc::new(Self {
            queue_pair,
            shutdown,
            stream,
            outbox,
        });
        let task_link = link.clone();
        tokio::spawn(async move {
            tokio::join!(
                reader::run(&task_link, decryptor),
                writer::run_writer(&task_link)
            );
            task_link.shutdown.set();
        });
        link
    }

    /// Queues one frame for each operation, in order, and writes as much as the socket accepts
    /// without blocking. Returns the last operation's sequence number.
    pub(crate) fn post(
        &self,
        operations: impl Iterator<Item = (Operation, CompletionSender)>,
    ) -> Result<u64, OperationError> {
        let mut last_sequence_number = 0;
        {
            let mut send_state = self.queue_pair.send_queue.lock();
            for (operation, completion_sender) in operations {
                let sequence = send_state.last_sequence_number + 1;
                let (frame, payload) = build_request_frame(sequence, &operation);
                last_sequence_number = send_state.push(operation, completion_sender)?;
                self.outbox.push(frame, payload);
            }
        }
        self.flush_outbox();
        Ok(last_sequence_number)
    }

    pub(crate) fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Puts the connection in the error state, and sends the peer `final_frame` (by default `Bye`).
    /// The reader and writer then exit.
    pub(crate) fn fail(
        &self,
        reason: ConnectionError,
        oldest_operation_error: OperationError,
        final_frame: Option<Frame>,
    ) {
        // A TCP peer never accesses this process's memory directly, so the operations' buffers can
        // be freed immediately. If a frame is only partly written, `outbox` keeps its payload
        // alive.
        if let Some(pending_operations) = self
            .queue_pair
            .enter_error_state(reason, oldest_operation_error)
        {
            drop(pending_operations);
            self.outbox.finish(final_frame.unwrap_or(Frame::Bye));
            self.flush_outbox();
            self.outbox.wake_writer_task();
        }
    }

    fn flush_outbox(&self) {
        self.outbox.flush(&self.stream);
    }
}

fn build_request_frame(sequence: u64, operation: &Operation) -> (Frame, Payload) {
    match operation {
        Operation::Write {
            source,
            destination,
            immediate,
        } => {
            let key = destination.key;
            let address = destination.address;
            let bytes = source.len() as u32;
            (
                Frame::Write {
                    sequence,
                    key,
                    address,
                    bytes,
                    immediate: *immediate,
                },
                Payload::Frozen(source.clone()),
            )
        }
        Operation::Read { source, .. } => (
            Frame::Read {
                sequence,
                key: source.key,
                address: source.address,
                bytes: source.bytes,
            },
            Payload::None,
        ),
        Operation::Send { message } => (
            Frame::Send {
                sequence,
                bytes: message.len() as u32,
            },
            Payload::Bytes(message.clone()),
        ),
    }
}

/// Listens with the longest queue that the kernel allows (`net.core.somaxconn`). The default of 128
/// overflows when a job's workers all connect at once.
///
/// On a host without IPv6, `[::]` means `0.0.0.0`, so that one configuration suits every host.
pub fn listen_on_tcp(mut address: std::net::SocketAddr) -> io::Result<tokio::net::TcpListener> {
    use tokio::net::TcpSocket;
    let socket = match address.is_ipv6().then(TcpSocket::new_v6) {
        None => TcpSocket::new_v4()?,
        Some(Err(_)) if address.ip().is_unspecified() => {
            address.set_ip(std::net::Ipv4Addr::UNSPECIFIED.into());
            TcpSocket::new_v4()?
        }
        Some(socket) => socket?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(i32::MAX.unsigned_abs())
}

/// Sets the socket options that every TCP stream within the cluster uses: `TCP_NODELAY`, and the
/// timeouts that detect a dead or unreachable peer.
pub fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEP_ALIVE_INTERVAL.scaled())?;
    sockopt::set_tcp_keepintvl(stream, KEEP_ALIVE_INTERVAL.scaled())?;
    sockopt::set_tcp_keepcnt(stream, KEEP_ALIVE_PROBE_COUNT)?;
    let user_timeout_ms = u32::try_from(TCP_USER_TIMEOUT.scaled().as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(stream, user_timeout_ms)?;
    Ok(())
}

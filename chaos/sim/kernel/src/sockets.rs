//! TCP between simulated machines. A connection can be delayed, interrupted or reset, but its data
//! is never corrupted.
//!
//! A stream is one end of a connection. Its id is its file id in the `DescriptorTable`.
//!
//! Each direction of a connection is a queue of TCP segments with arrival times. Order is preserved
//! within a connection, but not across connections. While the network link between two machines is
//! cut, segments stay queued, as if they were being retransmitted. A connection times out if its
//! peer stays silent.

use super::descriptors::FileKind;
use super::world::{Event, MachineId, World};
use std::collections::VecDeque;

/// Size of the send window: the maximum number of bytes sent but not yet read by the peer. The
/// sender blocks at this limit.
const SEND_WINDOW_BYTES: usize = 1 << 20;
/// Retransmission interval for undelivered segments.
const RETRANSMIT_INTERVAL_NS: u64 = 100_000_000;
/// Number of connect retries, one second apart.
const CONNECT_RETRIES_MAX: u32 = 20;

/// An IPv4 address and port.
pub type SocketAddress = (u32, u16);

/// A listening socket.
pub struct Listener {
    pub address: SocketAddress,
    /// Stream ids of the connections that have not been accepted yet.
    pub backlog: VecDeque<usize>,
}

enum Segment {
    Data(Vec<u8>),
    /// The peer has finished sending.
    Fin,
    /// The peer has reset the connection, or has no record of it.
    Reset,
    /// The server has accepted the connection. Completes the client's `connect`.
    SynAck,
}

/// One end of a connection, or a socket that is not connected yet.
pub struct Stream {
    pub machine: MachineId,
    pub local_address: SocketAddress,
    pub remote_address: SocketAddress,
    /// Id of the peer's stream, once connected.
    pub peer_id: Option<usize>,
    /// Pending errno, which the next call on this socket returns.
    pub pending_errno: Option<i32>,
    /// Whether `SO_KEEPALIVE` is set, so that even an idle connection detects a vanished peer.
    pub keepalive_enabled: bool,
    pub(super) peer_machine: MachineId,
    /// Data of the segments that have arrived and are not fully read. Each entry also holds the
    /// offset of its first unread byte.
    receive_queue: VecDeque<(Vec<u8>, usize)>,
    receive_queue_bytes: usize,
    /// Segments in flight to this end.
    incoming_segments: VecDeque<Segment>,
    pub(super) incoming_bytes: usize,
    latest_scheduled_arrival_ns: u64,
    pub(super) is_connecting: bool,
    pub(super) is_broken: bool,
    received_fin: bool,
    is_write_shutdown: bool,
    is_waiting_for_send_window: bool,
    /// Simulated time at which the peer was first found to be silent.
    pub(super) silent_since_ns: Option<u64>,
}

impl Stream {
    /// Creates an unconnected stream.
    pub fn new(machine: MachineId) -> Self {
        Self {
            machine,
            local_address: (0, 0),
            remote_address: (0, 0),
            peer_id: None,
            pending_errno: None,
            keepalive_enabled: false,
            peer_machine: machine,
            receive_queue: VecDeque::new(),
            receive_queue_bytes: 0,
            incoming_segments: VecDeque::new(),
            incoming_bytes: 0,
            latest_scheduled_arrival_ns: 0,
            is_connecting: false,
            is_broken: false,
            received_fin: false,
            is_write_shutdown: false,
            is_waiting_for_send_window: false,
            silent_since_ns: None,
        }
    }

    /// Marks the stream as lost in a power cut, so that it sends nothing more, not even a FIN.
    pub fn mark_dead(&mut self) {
        self.is_broken = true;
    }

    /// Returns the number of bytes sent to this end and not yet read, including those in flight.
    pub fn unread_bytes(&self) -> usize {
        self.receive_queue_bytes + self.incoming_bytes
    }

    /// Returns the stream's readiness as an `epoll` event mask. `bytes_unread_by_peer` is the
    /// number of bytes that this end has sent and the peer has not read yet.
    pub fn ready_event_mask(&self, bytes_unread_by_peer: usize) -> i32 {
        if self.is_connecting {
            return 0;
        }
        let mut event_mask = 0;
        if self.is_broken || self.pending_errno.is_some() {
            event_mask |=
                libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLERR | libc::EPOLLHUP | libc::EPOLLRDHUP;
        }
        if self.receive_queue_bytes > 0 || self.received_fin {
            event_mask |= libc::EPOLLIN;
        }
        if self.received_fin {
            event_mask |= libc::EPOLLRDHUP;
            event_mask |= if self.is_write_shutdown {
                libc::EPOLLHUP
            } else {
                0
            };
        }
        if self.peer_id.is_none() && !self.received_fin {
            event_mask |= libc::EPOLLOUT | libc::EPOLLHUP;
        } else if bytes_unread_by_peer < SEND_WINDOW_BYTES {
            event_mask |= libc::EPOLLOUT;
        }
        event_mask
    }

    fn read(&mut self, buffer: &mut [u8]) -> usize {
        let mut bytes_read = 0;
        while bytes_read < buffer.len() {
            let Some((bytes, offset)) = self.receive_queue.front_mut() else {
                break;
            };
            let chunk_len = (bytes.len() - *offset).min(buffer.len() - bytes_read);
            buffer[bytes_read..bytes_read + chunk_len]
                .copy_from_slice(&bytes[*offset..*offset + chunk_len]);
            bytes_read += chunk_len;
            *offset += chunk_len;
            if *offset == bytes.len() {
                self.receive_queue.pop_front();
            }
        }
        self.receive_queue_bytes -= bytes_read;
        bytes_read
    }

    fn peek(&self, buffer: &mut [u8]) -> usize {
        let queued_bytes = self
            .receive_queue
            .iter()
            .flat_map(|(bytes, offset)| &bytes[*offset..]);
        buffer
            .iter_mut()
            .zip(queued_bytes)
            .map(|(buffer_byte, byte)| *buffer_byte = *byte)
            .count()
    }
}

impl World {
    /// Creates a pair of connected streams on the current machine, and returns their ids.
    pub fn create_socket_pair(&mut self) -> (usize, usize) {
        let machine = self.current_machine();
        let first_id = self
            .descriptors
            .create_open_file(FileKind::Stream(Stream::new(machine)));
        let second_id = self
            .descriptors
            .create_open_file(FileKind::Stream(Stream::new(machine)));
        for (stream_id, peer_id) in [(first_id, second_id), (second_id, first_id)] {
            if let Some(stream) = self.descriptors.stream_mut(stream_id) {
                stream.peer_id = Some(peer_id);
            }
        }
        (first_id, second_id)
    }

    /// Sends as many bytes as fit in the send window. Returns the byte count or `-errno`.
    pub fn send(&mut self, stream_id: usize, buffers: &mut dyn Iterator<Item = &[u8]>) -> isize {
        let bytes_unread_by_peer = self.bytes_unread_by_peer(stream_id);
        let Some(sender) = self.descriptors.stream_mut(stream_id) else {
            return -libc::ENOTSOCK as isize;
        };
        if let Some(errno) = sender.pending_errno.take() {
            return -errno as isize;
        }
        if sender.is_broken || sender.is_write_shutdown {
            return -libc::EPIPE as isize;
        }
        if sender.is_connecting {
            return -libc::EAGAIN as isize;
        }
        let Some(peer_id) = sender.peer_id else {
            return -libc::ENOTCONN as isize;
        };
        let free_window_bytes = SEND_WINDOW_BYTES.saturating_sub(bytes_unread_by_peer);
        if free_window_bytes == 0 {
            sender.is_waiting_for_send_window = true;
            return -libc::EAGAIN as isize;
        }
        let mut data = Vec::new();
        for buffer in buffers {
            let chunk_len = buffer.len().min(free_window_bytes - data.len());
            data.extend_from_slice(&buffer[..chunk_len]);
        }
        sender.is_waiting_for_send_window = data.len() == free_window_bytes;
        let sent_bytes = data.len();
        self.send_segment(stream_id, peer_id, Segment::Data(data));
        sent_bytes as isize
    }

    fn bytes_unread_by_peer(&mut self, stream_id: usize) -> usize {
        let peer_id = self
            .descriptors
            .stream_mut(stream_id)
            .and_then(|stream| stream.peer_id);
        peer_id
            .and_then(|peer_id| self.descriptors.stream_mut(peer_id))
            .map_or(0, |peer_stream| peer_stream.unread_bytes())
    }

    /// Reads the available bytes, without consuming them if `is_peek` is set. Returns the byte
    /// count or `-errno`.
    pub fn receive(&mut self, stream_id: usize, buffer: &mut [u8], is_peek: bool) -> isize {
        let Some(receiver) = self.descriptors.stream_mut(stream_id) else {
            return -libc::ENOTSOCK as isize;
        };
        if let Some(errno) = receiver.pending_errno.take() {
            return -errno as isize;
        }
        if buffer.is_empty() {
            return 0;
        }
        let received_bytes = if is_peek {
            receiver.peek(buffer)
        } else {
            receiver.read(buffer)
        };
        if received_bytes == 0 {
            let is_closed = receiver.received_fin || receiver.is_broken;
            let is_unconnected = receiver.peer_id.is_none() && !receiver.is_connecting;
            return if is_closed {
                0
            } else {
                -if is_unconnected {
                    libc::ENOTCONN
                } else {
                    libc::EAGAIN
                } as isize
            };
        }
        let unread_bytes = receiver.unread_bytes();
        let peer_id = receiver.peer_id;
        if unread_bytes < SEND_WINDOW_BYTES / 3 * 2
            && let Some(peer_id) = peer_id
            && let Some(sender) = self.descriptors.stream_mut(peer_id)
            && std::mem::take(&mut sender.is_waiting_for_send_window)
        {
            self.notify_watchers(peer_id);
        }
        received_bytes as isize
    }

    pub fn is_receive_queue_empty(&mut self, stream_id: usize) -> bool {
        self.descriptors
            .stream_mut(stream_id)
            .is_none_or(|stream| stream.receive_queue_bytes == 0)
    }

    /// Shuts down the sending side, like `shutdown(SHUT_WR)`.
    pub fn shutdown_write(&mut self, stream_id: usize) -> i32 {
        let Some(sender) = self.descriptors.stream_mut(stream_id) else {
            return -libc::ENOTSOCK;
        };
        let Some(peer_id) = sender.peer_id.filter(|_| !sender.is_broken) else {
            return -libc::ENOTCONN;
        };
        if !std::mem::replace(&mut sender.is_write_shutdown, true) {
            self.send_segment(stream_id, peer_id, Segment::Fin);
        }
        0
    }

    fn send_segment(&mut self, sender_id: usize, receiver_id: usize, segment: Segment) {
        let Some(machines) = self
            .descriptors
            .stream_mut(sender_id)
            .map(|sender| (sender.machine, sender.peer_machine))
        else {
            return;
        };
        let mut delay_ns = self.network.sample_latency_ns(&mut self.rng, machines);
        if let Segment::Data(data) = &segment {
            delay_ns += self
                .network
                .reserve_transmission_time(self.now_ns, machines, data.len());
        }
        self.schedule_segment_arrival(receiver_id, segment, delay_ns);
        // If the receiver's socket is already closed, the sender gets a reset after one round trip.
        if self.descriptors.stream_mut(receiver_id).is_none() {
            self.schedule_segment_arrival(sender_id, Segment::Reset, delay_ns * 2);
        }
    }

    fn schedule_segment_arrival(&mut self, receiver_id: usize, segment: Segment, delay_ns: u64) {
        let now_ns = self.now_ns;
        let Some(receiver) = self.descriptors.stream_mut(receiver_id) else {
            return;
        };
        let arrival_ns = (now_ns + delay_ns).max(receiver.latest_scheduled_arrival_ns);
        receiver.latest_scheduled_arrival_ns = arrival_ns;
        if let Segment::Data(data) = &segment {
            receiver.incoming_bytes += data.len();
        }
        receiver.incoming_segments.push_back(segment);
        self.schedule(
            arrival_ns,
            Event::SegmentArrival {
                stream_id: receiver_id,
            },
        );
    }

    pub(super) fn deliver_next_segment(&mut self, stream_id: usize) {
        let now_ns = self.now_ns;
        let Some(receiver) = self.descriptors.stream_mut(stream_id) else {
            return;
        };
        let machine = receiver.machine;
        let peer_machine = receiver.peer_machine;
        let peer_id = receiver.peer_id;
        let next_segment_bytes = match receiver.incoming_segments.front() {
            Some(Segment::Data(data)) => data.len(),
            _ => 0,
        };
        let local_endpoint = (machine, receiver.local_address.1);
        let remote_endpoint = (peer_machine, receiver.remote_address.1);
        if self.network.is_cut(peer_machine, machine)
            || self.network.is_blocked(local_endpoint, remote_endpoint)
            || self
                .network
                .is_too_large(peer_machine, machine, next_segment_bytes)
        {
            self.schedule(
                now_ns + RETRANSMIT_INTERVAL_NS,
                Event::SegmentArrival { stream_id },
            );
            // The sender gets no acknowledgement, and eventually times out.
            if let Some(peer_id) = peer_id {
                self.start_probing(peer_id);
            }
            return;
        }
        let Some(receiver) = self.descriptors.stream_mut(stream_id) else {
            return;
        };
        match receiver.incoming_segments.pop_front() {
            Some(Segment::Data(data)) => {
                receiver.incoming_bytes -= data.len();
                if !receiver.is_broken {
                    receiver.receive_queue_bytes += data.len();
                    receiver.receive_queue.push_back((data, 0));
                }
            }
            Some(Segment::Fin) => receiver.received_fin = true,
            Some(Segment::Reset) => {
                receiver.pending_errno = Some(if receiver.is_connecting {
                    libc::ECONNREFUSED
                } else {
                    libc::ECONNRESET
                });
                receiver.is_broken = true;
                receiver.is_connecting = false;
            }
            Some(Segment::SynAck) => receiver.is_connecting = false,
            None => return,
        }
        self.notify_watchers(stream_id);
    }

    /// Resets a connection. The end `stream_id` fails immediately. The other end, `peer_id`, fails
    /// after it has received the segments in flight.
    pub fn reset_connection(&mut self, stream_id: usize, peer_id: usize) {
        self.fail_stream(stream_id, libc::ECONNRESET);
        self.send_segment(stream_id, peer_id, Segment::Reset);
    }

    /// Sends a FIN to the peer, or a reset if the stream has unread data. Called on the last close
    /// of a stream.
    pub(super) fn on_stream_closed(&mut self, stream: &Stream) {
        let Some(peer_id) = stream.peer_id.filter(|_| !stream.is_broken) else {
            return;
        };
        let has_unread_data = stream.receive_queue_bytes > 0 || stream.incoming_bytes > 0;
        if stream.is_write_shutdown && !has_unread_data {
            return;
        }
        let delay_ns = self
            .network
            .sample_latency_ns(&mut self.rng, (stream.machine, stream.peer_machine));
        self.schedule_segment_arrival(
            peer_id,
            if has_unread_data {
                Segment::Reset
            } else {
                Segment::Fin
            },
            delay_ns,
        );
    }

    pub fn listen(&mut self, file_id: usize) -> i32 {
        let Some(stream) = self.descriptors.stream_mut(file_id) else {
            return -libc::EINVAL;
        };
        let local_address = stream.local_address;
        if self
            .network
            .listener_ids_by_address
            .contains_key(&local_address)
        {
            return -libc::EADDRINUSE;
        }
        if let Some(file) = self.descriptors.open_file_mut(file_id) {
            file.kind = FileKind::Listener(Listener {
                address: local_address,
                backlog: VecDeque::new(),
            });
        }
        self.network
            .listener_ids_by_address
            .insert(local_address, file_id);
        0
    }

    pub(super) fn on_listener_closed(&mut self, listener: &Listener) {
        self.network
            .listener_ids_by_address
            .remove(&listener.address);
        for pending_stream_id in &listener.backlog {
            self.release_open_file(*pending_stream_id);
        }
    }

    /// Starts a non-blocking connect.
    pub fn connect(&mut self, stream_id: usize, remote_address: SocketAddress) -> i32 {
        let machine = self.current_machine();
        let port = self.network.allocate_ephemeral_port();
        let peer_machine = self.network.machine_of(remote_address, machine);
        let Some(stream) = self.descriptors.stream_mut(stream_id) else {
            return -libc::EINVAL;
        };
        stream.remote_address = remote_address;
        stream.local_address = (
            if remote_address.0 >> 24 == 127 {
                remote_address.0
            } else {
                super::network::ip_of(machine)
            },
            port,
        );
        stream.peer_machine = peer_machine;
        stream.is_connecting = true;
        let delay_ns = self
            .network
            .sample_latency_ns(&mut self.rng, (machine, peer_machine));
        let now_ns = self.now_ns;
        self.schedule(
            now_ns + delay_ns,
            Event::SynArrival {
                stream_id,
                retry_count: 0,
            },
        );
        -libc::EINPROGRESS
    }

    pub(super) fn on_syn_arrival(&mut self, client_stream_id: usize, retry_count: u32) {
        let now_ns = self.now_ns;
        let Some(client_stream) = self
            .descriptors
            .stream_mut(client_stream_id)
            .filter(|client_stream| client_stream.is_connecting)
        else {
            return;
        };
        let client_machine = client_stream.machine;
        let server_machine = client_stream.peer_machine;
        let client_address = client_stream.local_address;
        let server_address = client_stream.remote_address;
        if self.network.is_cut(client_machine, server_machine)
            || self.network.is_cut(server_machine, client_machine)
            || self.network.is_blocked(
                (client_machine, client_address.1),
                (server_machine, server_address.1),
            )
        {
            if retry_count < CONNECT_RETRIES_MAX {
                self.schedule(
                    now_ns + 1_000_000_000,
                    Event::SynArrival {
                        stream_id: client_stream_id,
                        retry_count: retry_count + 1,
                    },
                );
            } else {
                self.fail_stream(client_stream_id, libc::ETIMEDOUT);
            }
            return;
        }
        let delay_ns = self
            .network
            .sample_latency_ns(&mut self.rng, (server_machine, client_machine));
        let Some(listener_id) = self
            .network
            .listener_ids_by_address
            .get(&server_address)
            .copied()
        else {
            self.schedule_segment_arrival(client_stream_id, Segment::Reset, delay_ns);
            return;
        };
        let mut server_stream = Stream::new(server_machine);
        (server_stream.local_address, server_stream.remote_address) =
            (server_address, client_address);
        (server_stream.peer_id, server_stream.peer_machine) =
            (Some(client_stream_id), client_machine);
        let server_stream_id = self
            .descriptors
            .create_open_file(FileKind::Stream(server_stream));
        if let Some(file) = self.descriptors.open_file_mut(server_stream_id) {
            file.ref_count = 1;
        }
        if let Some(FileKind::Listener(listener)) = self
            .descriptors
            .open_file_mut(listener_id)
            .map(|file| &mut file.kind)
        {
            listener.backlog.push_back(server_stream_id);
        }
        self.notify_watchers(listener_id);
        if let Some(client_stream) = self.descriptors.stream_mut(client_stream_id) {
            client_stream.peer_id = Some(server_stream_id);
        }
        self.schedule_segment_arrival(client_stream_id, Segment::SynAck, delay_ns);
    }

    /// Takes the next connection from a listener's backlog, and returns its stream id.
    pub fn accept(&mut self, listener_id: usize) -> Result<usize, i32> {
        match self
            .descriptors
            .open_file_mut(listener_id)
            .map(|file| &mut file.kind)
        {
            Some(FileKind::Listener(listener)) => listener.backlog.pop_front().ok_or(libc::EAGAIN),
            _ => Err(libc::EINVAL),
        }
    }
}

//! Detects TCP peers that vanish silently, after a network link is cut or the peer's machine loses
//! power.
//!
//! As with real TCP, a connection detects a vanished peer only if it has keep-alive enabled or has
//! unacknowledged data.

use super::world::{Event, Machine, World};

/// Interval between probes of a silent peer.
const PROBE_INTERVAL_NS: u64 = 2_000_000_000;
/// Time after which a connection to a silent peer fails. Matches the servers' `TCP_USER_TIMEOUT`.
const SILENT_PEER_TIMEOUT_NS: u64 = 10_000_000_000;

impl World {
    /// Starts probing the stream's silent peer, unless probing is already under way.
    pub(super) fn start_probing(&mut self, stream_id: usize) {
        let now = self.now;
        if let Some(socket) = self.descriptors.stream(stream_id)
            && socket.silent_since.is_none()
        {
            socket.silent_since = Some(now);
            self.schedule(now + PROBE_INTERVAL_NS, Event::Probe { stream: stream_id });
        }
    }

    pub(super) fn probe(&mut self, stream_id: usize) {
        let now = self.now;
        let Some(socket) = self.descriptors.stream(stream_id) else {
            return;
        };
        let (Some(silent_since), Some(peer)) = (socket.silent_since, socket.peer) else {
            return;
        };
        let (local_machine, peer_machine) = (socket.machine, socket.peer_machine);
        if self.network.is_cut(local_machine, peer_machine)
            || self.network.is_cut(peer_machine, local_machine)
        {
            if now - silent_since < SILENT_PEER_TIMEOUT_NS {
                self.schedule(now + PROBE_INTERVAL_NS, Event::Probe { stream: stream_id });
            } else {
                self.fail_stream(stream_id, libc::ETIMEDOUT);
            }
            return;
        }
        // The peer's machine is reachable, but it may have lost its end of this connection, for
        // example in a power cut.
        if self.descriptors.stream(peer).is_none() {
            self.fail_stream(stream_id, libc::ECONNRESET);
        } else if let Some(socket) = self.descriptors.stream(stream_id) {
            socket.silent_since = None;
        }
    }

    /// Starts probing the connections between two machines whose link was cut, so that the
    /// connections eventually time out. Skips connections that have neither keep-alive enabled nor
    /// data in flight.
    pub fn start_probing_streams_between(
        &mut self,
        first_machine: Machine,
        second_machine: Machine,
    ) {
        for stream_id in self.descriptors.stream_ids() {
            let Some(socket) = self.descriptors.stream(stream_id) else {
                continue;
            };
            let machines = (socket.machine, socket.peer_machine);
            let Some(peer) = socket.peer.filter(|_| {
                machines == (first_machine, second_machine)
                    || machines == (second_machine, first_machine)
            }) else {
                continue;
            };
            let should_probe = socket.keepalive_enabled
                || self
                    .descriptors
                    .stream(peer)
                    .is_some_and(|peer| peer.incoming_bytes > 0);
            if should_probe {
                self.start_probing(stream_id);
            }
        }
    }

    pub(super) fn fail_stream(&mut self, stream_id: usize, errno: i32) {
        if let Some(socket) = self.descriptors.stream(stream_id) {
            socket.error = Some(errno);
            socket.is_broken = true;
            socket.is_connecting = false;
            self.notify_watchers(stream_id);
        }
    }
}

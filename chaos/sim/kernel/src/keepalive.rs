//! Simulates how TCP detects a peer that has gone silent, after a network link was cut or the
//! peer's machine lost power. A stream is one end of a TCP connection.
//!
//! As with real TCP, a stream detects a silent peer only if it has keep-alive enabled or has
//! unacknowledged data.

use super::world::{Event, MachineId, World};

/// Interval between probes of a silent peer.
const PROBE_INTERVAL_NS: u64 = 2_000_000_000;
/// Time after which a connection to a silent peer fails. Matches the `TCP_USER_TIMEOUT` that
/// tenfour's servers set.
const SILENT_PEER_TIMEOUT_NS: u64 = 10_000_000_000;

impl World {
    /// Starts probing the stream's silent peer, unless probing is already under way.
    pub(super) fn start_probing(&mut self, stream_id: usize) {
        let now_ns = self.now_ns;
        if let Some(stream) = self.descriptors.stream_mut(stream_id)
            && stream.silent_since_ns.is_none()
        {
            stream.silent_since_ns = Some(now_ns);
            self.schedule(
                now_ns + PROBE_INTERVAL_NS,
                Event::KeepaliveProbe { stream_id },
            );
        }
    }

    pub(super) fn probe_silent_peer(&mut self, stream_id: usize) {
        let now_ns = self.now_ns;
        let Some(stream) = self.descriptors.stream_mut(stream_id) else {
            return;
        };
        let (Some(silent_since_ns), Some(peer_id)) = (stream.silent_since_ns, stream.peer_id)
        else {
            return;
        };
        let local_machine = stream.machine;
        let peer_machine = stream.peer_machine;
        let local_endpoint = (local_machine, stream.local_address.1);
        let remote_endpoint = (peer_machine, stream.remote_address.1);
        if self.network.is_blocked(local_endpoint, remote_endpoint)
            || self.network.is_cut(local_machine, peer_machine)
            || self.network.is_cut(peer_machine, local_machine)
        {
            if now_ns - silent_since_ns < SILENT_PEER_TIMEOUT_NS {
                self.schedule(
                    now_ns + PROBE_INTERVAL_NS,
                    Event::KeepaliveProbe { stream_id },
                );
            } else {
                self.fail_stream(stream_id, libc::ETIMEDOUT);
            }
            return;
        }
        // The peer's machine is reachable, but it may have lost its end of this connection, for
        // example in a power cut.
        if self.descriptors.stream_mut(peer_id).is_none() {
            self.fail_stream(stream_id, libc::ECONNRESET);
        } else if let Some(stream) = self.descriptors.stream_mut(stream_id) {
            stream.silent_since_ns = None;
        }
    }

    /// Called when the link between two machines is cut. Starts probing the connections between
    /// them, so that those connections eventually time out. Skips connections that have neither
    /// keep-alive enabled nor data in flight.
    pub fn start_probing_streams_between(
        &mut self,
        first_machine: MachineId,
        second_machine: MachineId,
    ) {
        for stream_id in self.descriptors.stream_ids() {
            let Some(stream) = self.descriptors.stream_mut(stream_id) else {
                continue;
            };
            let machines = (stream.machine, stream.peer_machine);
            let Some(peer_id) = stream.peer_id.filter(|_| {
                machines == (first_machine, second_machine)
                    || machines == (second_machine, first_machine)
            }) else {
                continue;
            };
            let should_probe = stream.keepalive_enabled
                || self
                    .descriptors
                    .stream_mut(peer_id)
                    .is_some_and(|peer_stream| peer_stream.incoming_bytes > 0);
            if should_probe {
                self.start_probing(stream_id);
            }
        }
    }

    pub(super) fn fail_stream(&mut self, stream_id: usize, errno: i32) {
        if let Some(stream) = self.descriptors.stream_mut(stream_id) {
            stream.pending_errno = Some(errno);
            stream.is_broken = true;
            stream.is_connecting = false;
            self.notify_watchers(stream_id);
        }
    }
}

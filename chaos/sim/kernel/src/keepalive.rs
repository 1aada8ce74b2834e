//! How a connection notices that its peer is gone without a word: a link that is cut, a machine without power.
//!
//! Whoever asks (keep-alive), or waits for an answer to what was sent, notices; others never do, as in earnest.

use super::world::{Event, Machine, World};

/// A peer of which nothing is heard is asked this often.
const PROBE_NS: u64 = 2_000_000_000;
/// It is given up after this: what the servers' user timeouts come to.
const TIMEOUT_NS: u64 = 10_000_000_000;

impl World {
    /// Nothing is heard of the peer, and it is asked from now on.
    pub(super) fn start_probing(&mut self, stream: usize) {
        let now = self.now;
        if let Some(found) = self.descriptors.stream(stream)
            && found.silent_since.is_none()
        {
            found.silent_since = Some(now);
            self.schedule(now + PROBE_NS, Event::Probe { stream });
        }
    }

    pub(super) fn probe(&mut self, stream: usize) {
        let now = self.now;
        let Some(found) = self.descriptors.stream(stream) else { return };
        let (Some(since), Some(peer)) = (found.silent_since, found.peer) else { return };
        let (one, other) = (found.machine, found.peer_machine);
        if self.network.is_cut(one, other) || self.network.is_cut(other, one) {
            if now - since < TIMEOUT_NS {
                self.schedule(now + PROBE_NS, Event::Probe { stream });
            } else {
                self.fail_stream(stream, libc::ETIMEDOUT);
            }
            return;
        }
        // The machine is reached, and may know nothing of this connection any more.
        if self.descriptors.stream(peer).is_none() {
            self.fail_stream(stream, libc::ECONNRESET);
        } else if let Some(found) = self.descriptors.stream(stream) {
            found.silent_since = None;
        }
    }

    /// Connections between these machines, or with one that is off, notice in time that nothing comes any more, as far as they ask.
    pub fn cut_streams(&mut self, from: Machine, to: Machine) {
        for stream in self.descriptors.streams() {
            let Some(found) = self.descriptors.stream(stream) else { continue };
            let ends = (found.machine, found.peer_machine);
            let Some(peer) = found.peer.filter(|_| ends == (from, to) || ends == (to, from)) else {
                continue;
            };
            let should_probe = found.keeps_alive
                || self.descriptors.stream(peer).is_some_and(|peer| peer.in_flight_bytes > 0);
            if should_probe {
                self.start_probing(stream);
            }
        }
    }

    pub(super) fn fail_stream(&mut self, stream: usize, error: i32) {
        if let Some(found) = self.descriptors.stream(stream) {
            found.error = Some(error);
            found.is_broken = true;
            found.is_connecting = false;
            self.notify_watchers(stream);
        }
    }
}

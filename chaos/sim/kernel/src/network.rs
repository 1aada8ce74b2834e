//! The network model: reachability, latency and bandwidth between machines.
//!
//! A link is the network path between two machines. "Segment" always means a TCP segment.

use super::random::Random;
use super::sockets::SocketAddress;
use super::world::MachineId;
use std::collections::{BTreeMap, BTreeSet};

/// Range of loopback latencies.
const LOCAL_LATENCY_RANGE_NS: (u64, u64) = (3_000, 15_000);
/// Range of latencies between two machines.
const REMOTE_LATENCY_RANGE_NS: (u64, u64) = (30_000, 200_000);
/// On average, one TCP segment in this many gets a latency from `LATENCY_SPIKE_RANGE_NS`.
const SEGMENTS_PER_LATENCY_SPIKE: u64 = 200;
const LATENCY_SPIKE_RANGE_NS: (u64, u64) = (1_000_000, 20_000_000);
/// For the machines in `Network::machines_with_long_delays`, one segment in this many gets a
/// latency from `LONG_DELAY_RANGE_NS`. Such a delay is long enough for the sender to time out and
/// retry.
const SEGMENTS_PER_LONG_DELAY: u64 = 30;
const LONG_DELAY_RANGE_NS: (u64, u64) = (200_000_000, 8_000_000_000);

/// Largest write that passes a link which drops large packets. A handshake fits, but a shard does
/// not.
const SMALL_SEGMENT_BYTES_MAX: usize = 4096;

#[derive(Default)]
pub struct Network {
    /// File id of the listening socket at each address.
    pub listener_ids_by_address: BTreeMap<SocketAddress, usize>,
    /// Cut links, as (sender, receiver).
    cut_links: BTreeSet<(MachineId, MachineId)>,
    /// Firewall rules, as (client, server, port). Connections in the other direction still work.
    blocked_ports: BTreeSet<(MachineId, MachineId, u16)>,
    /// Machines whose links to other servers drop large segments.
    machines_with_small_mtu: BTreeSet<MachineId>,
    /// Extra latency of segments to and from each machine, in nanoseconds.
    extra_latency_ns: BTreeMap<MachineId, u64>,
    /// Machines for which some segments arrive seconds late. Such a segment also holds up the later
    /// segments of its connection.
    machines_with_long_delays: BTreeSet<MachineId>,
    /// Bandwidth limit of each machine's links, in bytes per second. Each direction is limited
    /// separately.
    bandwidth_limits: BTreeMap<MachineId, u64>,
    /// Simulated time until which each bandwidth-limited link is busy with earlier segments. Keyed
    /// by (sender, receiver).
    busy_until_ns: BTreeMap<(MachineId, MachineId), u64>,
    port_counter: u16,
}

/// Returns the IPv4 address of machine N, which is 10.0.0.N.
pub fn ip_of(machine: MachineId) -> u32 {
    (10 << 24) | machine as u32
}

impl Network {
    /// Picks a random latency for one segment, in nanoseconds.
    pub fn sample_latency_ns(
        &self,
        rng: &mut Random,
        (sender, receiver): (MachineId, MachineId),
    ) -> u64 {
        if sender == receiver {
            return rng.between(LOCAL_LATENCY_RANGE_NS.0, LOCAL_LATENCY_RANGE_NS.1);
        }
        if (self.machines_with_long_delays.contains(&sender)
            || self.machines_with_long_delays.contains(&receiver))
            && rng.once_in(SEGMENTS_PER_LONG_DELAY)
        {
            return rng.between(LONG_DELAY_RANGE_NS.0, LONG_DELAY_RANGE_NS.1);
        }
        let extra_latency_ns = self
            .extra_latency_ns
            .get(&sender)
            .max(self.extra_latency_ns.get(&receiver))
            .copied()
            .unwrap_or(0);
        let (min_ns, max_ns) = if rng.once_in(SEGMENTS_PER_LATENCY_SPIKE) {
            LATENCY_SPIKE_RANGE_NS
        } else {
            REMOTE_LATENCY_RANGE_NS
        };
        extra_latency_ns + rng.between(min_ns, max_ns)
    }

    /// Reserves time for a segment on a bandwidth-limited link. Returns the segment's queueing and
    /// transmission time in nanoseconds, or 0 if the link has no limit. All connections between two
    /// machines share one queue per direction.
    pub fn reserve_transmission_time(
        &mut self,
        now_ns: u64,
        (sender, receiver): (MachineId, MachineId),
        segment_bytes: usize,
    ) -> u64 {
        let bytes_per_second = self
            .bandwidth_limits
            .get(&sender)
            .or(self.bandwidth_limits.get(&receiver));
        let Some(bytes_per_second) = bytes_per_second.copied().filter(|_| sender != receiver)
        else {
            return 0;
        };
        let busy_until_ns = self.busy_until_ns.entry((sender, receiver)).or_default();
        *busy_until_ns =
            now_ns.max(*busy_until_ns) + segment_bytes as u64 * 1_000_000_000 / bytes_per_second;
        *busy_until_ns - now_ns
    }

    /// Limits a machine's links to `bytes_per_second`; 0 removes the limit.
    pub fn set_bandwidth_limit(&mut self, machine: MachineId, bytes_per_second: u64) {
        if bytes_per_second > 0 {
            self.bandwidth_limits.insert(machine, bytes_per_second)
        } else {
            self.bandwidth_limits.remove(&machine)
        };
    }

    pub fn is_cut(&self, sender: MachineId, receiver: MachineId) -> bool {
        self.cut_links.contains(&(sender, receiver))
    }

    /// Whether a firewall drops the packets of the connection between these two endpoints, each a
    /// machine and a port.
    pub fn is_blocked(&self, first: (MachineId, u16), second: (MachineId, u16)) -> bool {
        self.blocked_ports.contains(&(first.0, second.0, second.1))
            || self.blocked_ports.contains(&(second.0, first.0, first.1))
    }

    pub fn set_blocked(
        &mut self,
        client: MachineId,
        server: MachineId,
        port: u16,
        is_blocked: bool,
    ) {
        if is_blocked {
            self.blocked_ports.insert((client, server, port))
        } else {
            self.blocked_ports.remove(&(client, server, port))
        };
    }

    /// Whether a segment is too large for the link. Machine 0, which runs the clients, is exempt.
    pub fn is_too_large(
        &self,
        sender: MachineId,
        receiver: MachineId,
        segment_bytes: usize,
    ) -> bool {
        let machines = [sender, receiver];
        segment_bytes > SMALL_SEGMENT_BYTES_MAX
            && sender != receiver
            && !machines.contains(&0)
            && machines
                .iter()
                .any(|machine| self.machines_with_small_mtu.contains(machine))
    }

    pub fn set_small_mtu(&mut self, machine: MachineId, is_enabled: bool) {
        if is_enabled {
            self.machines_with_small_mtu.insert(machine)
        } else {
            self.machines_with_small_mtu.remove(&machine)
        };
    }

    /// Cuts or restores one direction of a link.
    pub fn set_cut(&mut self, sender: MachineId, receiver: MachineId, is_cut: bool) {
        if is_cut {
            self.cut_links.insert((sender, receiver))
        } else {
            self.cut_links.remove(&(sender, receiver))
        };
    }

    /// Adds latency, in nanoseconds, to all traffic to and from a machine; 0 removes the extra
    /// latency.
    pub fn set_extra_latency(&mut self, machine: MachineId, latency_ns: u64) {
        if latency_ns > 0 {
            self.extra_latency_ns.insert(machine, latency_ns)
        } else {
            self.extra_latency_ns.remove(&machine)
        };
    }

    /// Enables or disables multi-second delays for some of a machine's segments.
    pub fn set_long_delays(&mut self, machine: MachineId, is_enabled: bool) {
        if is_enabled {
            self.machines_with_long_delays.insert(machine)
        } else {
            self.machines_with_long_delays.remove(&machine)
        };
    }

    /// Returns the machine that owns an address. A loopback address maps to `calling_machine`.
    pub fn machine_of(&self, (ip, _): SocketAddress, calling_machine: MachineId) -> MachineId {
        if ip >> 24 == 10 {
            (ip & 0xffff) as MachineId
        } else {
            calling_machine
        }
    }

    pub fn allocate_ephemeral_port(&mut self) -> u16 {
        self.port_counter = (self.port_counter + 1) % 20_000;
        40_000 + self.port_counter
    }
}

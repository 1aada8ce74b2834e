//! The network model: reachability, latency and bandwidth between machines.

use super::random::Random;
use super::sockets::Address;
use super::world::Machine;
use std::collections::{BTreeMap, BTreeSet};

/// Range of loopback latencies.
const LOCAL_LATENCY_NS: (u64, u64) = (3_000, 15_000);
/// Range of latencies between two machines.
const REMOTE_LATENCY_NS: (u64, u64) = (30_000, 200_000);
/// One segment in this many has a much higher latency.
const LATENCY_SPIKE_ONE_IN: u64 = 200;
const LATENCY_SPIKE_NS: (u64, u64) = (1_000_000, 20_000_000);
/// On a machine with delayed segments, one segment in this many arrives so late that its sender may
/// have timed out and retried.
const DELAYED_ONE_IN: u64 = 30;
const DELAYED_LATENCY_NS: (u64, u64) = (200_000_000, 8_000_000_000);

#[derive(Default)]
pub struct Network {
    /// Listening sockets by address.
    pub listeners: BTreeMap<Address, usize>,
    /// Cut links, as (sender, receiver).
    cut_links: BTreeSet<(Machine, Machine)>,
    /// Extra latency of segments to and from each machine, in nanoseconds.
    extra_latency: BTreeMap<Machine, u64>,
    /// Machines for which some segments arrive seconds late and stall their connection.
    delayed_machines: BTreeSet<Machine>,
    /// Bandwidth limit of each throttled machine's links, in bytes per second and direction.
    bandwidth_limits: BTreeMap<Machine, u64>,
    /// Time until which each throttled link is busy with earlier segments, by sender and receiver.
    busy_until: BTreeMap<(Machine, Machine), u64>,
    port_counter: u16,
}

/// The address of a machine: 10.0.0.N.
pub fn address_of(machine: Machine) -> u32 {
    (10 << 24) | machine as u32
}

impl Network {
    /// Picks a random latency for one segment, in nanoseconds.
    pub fn sample_latency(&self, random: &mut Random, (from, to): (Machine, Machine)) -> u64 {
        if from == to {
            return random.between(LOCAL_LATENCY_NS.0, LOCAL_LATENCY_NS.1);
        }
        if (self.delayed_machines.contains(&from) || self.delayed_machines.contains(&to))
            && random.once_in(DELAYED_ONE_IN)
        {
            return random.between(DELAYED_LATENCY_NS.0, DELAYED_LATENCY_NS.1);
        }
        let extra_latency = self
            .extra_latency
            .get(&from)
            .max(self.extra_latency.get(&to))
            .copied()
            .unwrap_or(0);
        let (min_ns, max_ns) = if random.once_in(LATENCY_SPIKE_ONE_IN) {
            LATENCY_SPIKE_NS
        } else {
            REMOTE_LATENCY_NS
        };
        extra_latency + random.between(min_ns, max_ns)
    }

    /// Returns a segment's queueing and transmission time on a throttled link, in nanoseconds. All
    /// connections between two machines share one queue.
    pub fn reserve_transmission_time(
        &mut self,
        now: u64,
        (from, to): (Machine, Machine),
        bytes: usize,
    ) -> u64 {
        let rate = self
            .bandwidth_limits
            .get(&from)
            .or(self.bandwidth_limits.get(&to));
        let Some(rate) = rate.copied().filter(|_| from != to) else {
            return 0;
        };
        let busy_until = self.busy_until.entry((from, to)).or_default();
        *busy_until = now.max(*busy_until) + bytes as u64 * 1_000_000_000 / rate;
        *busy_until - now
    }

    /// Limits a machine's links to `rate` bytes per second; 0 removes the limit.
    pub fn set_bandwidth_limit(&mut self, machine: Machine, rate: u64) {
        if rate > 0 {
            self.bandwidth_limits.insert(machine, rate)
        } else {
            self.bandwidth_limits.remove(&machine)
        };
    }

    pub fn is_cut(&self, from: Machine, to: Machine) -> bool {
        self.cut_links.contains(&(from, to))
    }

    /// Cuts or restores one direction of a link.
    pub fn set_cut(&mut self, from: Machine, to: Machine, is_cut: bool) {
        if is_cut {
            self.cut_links.insert((from, to))
        } else {
            self.cut_links.remove(&(from, to))
        };
    }

    /// Adds latency, in nanoseconds, to all traffic to and from a machine; 0 removes the extra
    /// latency.
    pub fn set_extra_latency(&mut self, machine: Machine, latency_ns: u64) {
        if latency_ns > 0 {
            self.extra_latency.insert(machine, latency_ns)
        } else {
            self.extra_latency.remove(&machine)
        };
    }

    /// Enables or disables multi-second delays for some of a machine's segments.
    pub fn set_delayed(&mut self, machine: Machine, is_delayed: bool) {
        if is_delayed {
            self.delayed_machines.insert(machine)
        } else {
            self.delayed_machines.remove(&machine)
        };
    }

    /// Returns the machine that owns an address. A loopback address maps to `caller`.
    pub fn machine_of(&self, (ip, _): Address, caller: Machine) -> Machine {
        if ip >> 24 == 10 {
            (ip & 0xffff) as Machine
        } else {
            caller
        }
    }

    /// Allocates an ephemeral port.
    pub fn next_port(&mut self) -> u16 {
        self.port_counter = (self.port_counter + 1) % 20_000;
        40_000 + self.port_counter
    }
}

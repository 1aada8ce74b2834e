//! The network model: reachability, latency and bandwidth between machines.

use super::random::Random;
use super::sockets::Address;
use super::world::Machine;
use std::collections::{BTreeMap, BTreeSet};

/// Range of loopback latencies.
const LOCAL_NS: (u64, u64) = (3_000, 15_000);
/// Range of latencies between two machines.
const REMOTE_NS: (u64, u64) = (30_000, 200_000);
/// One segment in this many has a much higher latency.
const LATE_ONCE_IN: u64 = 200;
const LATE_NS: (u64, u64) = (1_000_000, 20_000_000);
/// On a machine with delayed segments, one in this many arrives so late that its sender may have
/// timed out and retried.
const DELAYED_ONCE_IN: u64 = 30;
const DELAYED_NS: (u64, u64) = (200_000_000, 8_000_000_000);

#[derive(Default)]
pub struct Network {
    /// Listening sockets by address.
    pub listeners: BTreeMap<Address, usize>,
    /// Cut links, as (sender, receiver).
    cut: BTreeSet<(Machine, Machine)>,
    /// Extra latency of segments to and from each machine, in nanoseconds.
    slow: BTreeMap<Machine, u64>,
    /// Machines for which some segments arrive seconds late and stall their connection.
    delayed: BTreeSet<Machine>,
    /// Bandwidth limit of each throttled machine's links, in bytes per second and direction.
    throttled: BTreeMap<Machine, u64>,
    /// Time until which each throttled link is busy with earlier segments, by sender and receiver.
    busy_until: BTreeMap<(Machine, Machine), u64>,
    ports: u16,
}

/// The address of a machine: 10.0.0.N.
pub fn address_of(machine: Machine) -> u32 {
    (10 << 24) | machine as u32
}

impl Network {
    /// Picks a random latency for one segment, in nanoseconds.
    pub fn delay(&self, random: &mut Random, (from, to): (Machine, Machine)) -> u64 {
        if from == to {
            return random.between(LOCAL_NS.0, LOCAL_NS.1);
        }
        if (self.delayed.contains(&from) || self.delayed.contains(&to))
            && random.once_in(DELAYED_ONCE_IN)
        {
            return random.between(DELAYED_NS.0, DELAYED_NS.1);
        }
        let slow = self
            .slow
            .get(&from)
            .max(self.slow.get(&to))
            .copied()
            .unwrap_or(0);
        let (first, end) = if random.once_in(LATE_ONCE_IN) {
            LATE_NS
        } else {
            REMOTE_NS
        };
        slow + random.between(first, end)
    }

    /// Returns a segment's queueing and transmission time on a throttled link, in nanoseconds. All
    /// connections between two machines share one queue.
    pub fn transmit(&mut self, now: u64, (from, to): (Machine, Machine), bytes: usize) -> u64 {
        let rate = self.throttled.get(&from).or(self.throttled.get(&to));
        let Some(rate) = rate.copied().filter(|_| from != to) else {
            return 0;
        };
        let busy_until = self.busy_until.entry((from, to)).or_default();
        *busy_until = now.max(*busy_until) + bytes as u64 * 1_000_000_000 / rate;
        *busy_until - now
    }

    /// Limits a machine's links to `rate` bytes per second; 0 removes the limit.
    pub fn set_throttled(&mut self, machine: Machine, rate: u64) {
        if rate > 0 {
            self.throttled.insert(machine, rate)
        } else {
            self.throttled.remove(&machine)
        };
    }

    pub fn is_cut(&self, from: Machine, to: Machine) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Cuts or restores one direction of a link.
    pub fn set_cut(&mut self, from: Machine, to: Machine, is_cut: bool) {
        if is_cut {
            self.cut.insert((from, to))
        } else {
            self.cut.remove(&(from, to))
        };
    }

    /// Adds `by` nanoseconds of latency to all traffic to and from a machine; 0 removes it.
    pub fn set_slow(&mut self, machine: Machine, by: u64) {
        if by > 0 {
            self.slow.insert(machine, by)
        } else {
            self.slow.remove(&machine)
        };
    }

    /// Enables or disables multi-second delays for some of a machine's segments.
    pub fn set_delayed(&mut self, machine: Machine, is_delayed: bool) {
        if is_delayed {
            self.delayed.insert(machine)
        } else {
            self.delayed.remove(&machine)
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
        self.ports = (self.ports + 1) % 20_000;
        40_000 + self.ports
    }
}

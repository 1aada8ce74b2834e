//! Who reaches whom, and how fast.

use super::random::Random;
use super::sockets::Address;
use super::world::Machine;
use std::collections::{BTreeMap, BTreeSet};

/// One machine to itself, nanoseconds.
const LOCAL_NS: (u64, u64) = (3_000, 15_000);
/// One machine to another.
const REMOTE_NS: (u64, u64) = (30_000, 200_000);
/// One segment in so many is much later.
const LATE_ONCE_IN: u64 = 200;
const LATE_NS: (u64, u64) = (1_000_000, 20_000_000);
/// Where segments are outdated, one in so many comes when its sender may have given up and sent it again.
const DELAYED_ONCE_IN: u64 = 30;
const DELAYED_NS: (u64, u64) = (200_000_000, 8_000_000_000);

/// The links.
#[derive(Default)]
pub struct Network {
    /// Who listens where.
    pub listeners: BTreeMap<Address, usize>,
    /// From the first machine nothing reaches the second.
    cut: BTreeSet<(Machine, Machine)>,
    /// Segments to and from a machine take so much longer, nanoseconds.
    slow: BTreeMap<Machine, u64>,
    /// Some segments to and from these come seconds later, and hold up their connection.
    delayed: BTreeSet<Machine>,
    /// Machines whose links carry only so many bytes per second, in each direction.
    throttled: BTreeMap<Machine, u64>,
    /// Until when a throttled link is busy with earlier segments, by sender and receiver.
    busy_until: BTreeMap<(Machine, Machine), u64>,
    ports: u16,
}

/// The address of a machine: 10.0.0.N.
pub fn address_of(machine: Machine) -> u32 {
    (10 << 24) | machine as u32
}

impl Network {
    /// How long a segment takes.
    pub fn delay(&self, random: &mut Random, (from, to): (Machine, Machine)) -> u64 {
        if from == to {
            return random.between(LOCAL_NS.0, LOCAL_NS.1);
        }
        if (self.delayed.contains(&from) || self.delayed.contains(&to)) && random.once_in(DELAYED_ONCE_IN) {
            return random.between(DELAYED_NS.0, DELAYED_NS.1);
        }
        let slow = self.slow.get(&from).max(self.slow.get(&to)).copied().unwrap_or(0);
        let (first, end) = if random.once_in(LATE_ONCE_IN) { LATE_NS } else { REMOTE_NS };
        slow + random.between(first, end)
    }

    /// How long a segment of this size waits for a throttled link and occupies it, nanoseconds. All connections between two machines share one queue.
    pub fn transmit(&mut self, now: u64, (from, to): (Machine, Machine), bytes: usize) -> u64 {
        let rate = self.throttled.get(&from).or(self.throttled.get(&to));
        let Some(rate) = rate.copied().filter(|_| from != to) else { return 0 };
        let busy_until = self.busy_until.entry((from, to)).or_default();
        *busy_until = now.max(*busy_until) + bytes as u64 * 1_000_000_000 / rate;
        *busy_until - now
    }

    /// Limits the links of a machine, bytes per second; 0 lifts the limit.
    pub fn set_throttled(&mut self, machine: Machine, rate: u64) {
        if rate > 0 {
            self.throttled.insert(machine, rate)
        } else {
            self.throttled.remove(&machine)
        };
    }

    /// Whether nothing gets from one to the other.
    pub fn is_cut(&self, from: Machine, to: Machine) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Cuts one direction, or mends it.
    pub fn set_cut(&mut self, from: Machine, to: Machine, is_cut: bool) {
        if is_cut {
            self.cut.insert((from, to))
        } else {
            self.cut.remove(&(from, to))
        };
    }

    /// Makes everything to and from a machine later, nanoseconds; 0 heals it.
    pub fn set_slow(&mut self, machine: Machine, by: u64) {
        if by > 0 {
            self.slow.insert(machine, by)
        } else {
            self.slow.remove(&machine)
        };
    }

    /// From now on some of what a machine sends and gets is outdated when it arrives, or none of it.
    pub fn set_delayed(&mut self, machine: Machine, is_delayed: bool) {
        if is_delayed {
            self.delayed.insert(machine)
        } else {
            self.delayed.remove(&machine)
        };
    }

    /// Whose address that is; a loopback address is the caller's own.
    pub fn machine_of(&self, (ip, _): Address, caller: Machine) -> Machine {
        if ip >> 24 == 10 { (ip & 0xffff) as Machine } else { caller }
    }

    /// A port for a connection.
    pub fn next_port(&mut self) -> u16 {
        self.ports = (self.ports + 1) % 20_000;
        40_000 + self.ports
    }
}

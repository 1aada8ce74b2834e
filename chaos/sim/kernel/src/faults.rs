//! Fault injection for machines, network links, clocks and disks. The caller decides which faults
//! occur and when.

pub use super::disk::DiskFault;
use super::with_world;
use super::world::{Machine, World};

/// Kills a machine's processes, as SIGKILL does: all file writes are kept, even unflushed ones, and
/// connections are closed.
pub fn kill(machine: Machine) {
    with_world(|world| world.kill_processes(machine));
}

/// Cuts a machine's power. `dir` is the directory that holds the machine's files; unflushed changes
/// under it may be lost. The other ends of the machine's TCP connections are not notified.
pub fn cut_power(machine: Machine, dir: &str) {
    with_world(|world| {
        world.drop_connections_silently(machine);
        world.kill_processes(machine);
        let inode = world
            .disks
            .resolve(super::disk::ROOT_INODE, dir)
            .ok()
            .and_then(|entry| entry.inode);
        if let Some(dir_inode) = inode {
            world.disks.simulate_power_cut(dir_inode, &mut world.random);
        }
    });
}

/// Cuts or restores the network link from `source` to `destination`, in that direction only.
pub fn set_link_cut(source: Machine, destination: Machine, is_cut: bool) {
    with_world(|world| {
        world.network.set_cut(source, destination, is_cut);
        if is_cut {
            world.start_probing_streams_between(source, destination);
        }
    });
}

/// Adds latency, in nanoseconds, to all traffic to and from a machine.
pub fn set_extra_latency(machine: Machine, latency_ns: u64) {
    with_world(|world| world.network.set_extra_latency(machine, latency_ns));
}

/// Limits each of a machine's network links to `bytes_per_second`; 0 removes the limit.
pub fn limit_bandwidth(machine: Machine, bytes_per_second: u64) {
    with_world(|world| world.network.set_bandwidth_limit(machine, bytes_per_second));
}

/// While enabled, delays some TCP segments to and from a machine by several seconds, so that they
/// may arrive after the sender has retried the request.
pub fn set_tcp_segments_delayed(machine: Machine, is_delayed: bool) {
    with_world(|world| world.network.set_long_delays(machine, is_delayed));
}

/// Resets each of a machine's connections to other machines with probability 1/2. A server may then
/// execute a request whose response never reaches the client.
pub fn reset_connections(machine: Machine) {
    with_world(|world| {
        for stream_id in world.descriptors.stream_ids() {
            let Some(socket) = world.descriptors.stream(stream_id) else {
                continue;
            };
            let is_connected_to_other_machine =
                socket.machine == machine && socket.peer_machine != machine;
            if let Some(peer) = socket.peer.filter(|_| is_connected_to_other_machine)
                && world.random.once_in(2)
            {
                world.reset_connection(stream_id, peer);
            }
        }
    });
}

/// Sets or clears a machine's disk fault.
pub fn set_disk_fault(machine: Machine, fault: Option<DiskFault>) {
    with_world(|world| match fault {
        Some(fault) => world.disks.faults.insert(machine, fault),
        None => world.disks.faults.remove(&machine),
    });
}

/// Suspends all threads of a machine, as SIGSTOP does, or resumes them.
pub fn freeze(machine: Machine, is_frozen: bool) {
    with_world(|world| world.threads.freeze(machine, is_frozen));
}

/// Sets a machine's wall-clock offset, and the speed of its clocks. At a speed of 1024, the clocks
/// advance as fast as the simulation's global time.
pub fn set_clock(machine: Machine, wall_offset_ns: i64, rate: u64) {
    with_world(|world| {
        let now = world.now;
        let clock = world.clocks.entry(machine).or_default();
        clock.last_rate_change = (now, clock.reading_at(now));
        (clock.wall_offset_ns, clock.speed_per_1024) = (wall_offset_ns, rate);
    });
}

impl World {
    /// Drops a machine's connections without notifying the peers.
    fn drop_connections_silently(&mut self, machine: Machine) {
        for stream_id in self.descriptors.stream_ids() {
            let Some(socket) = self.descriptors.stream(stream_id) else {
                continue;
            };
            if socket.machine == machine {
                socket.mark_dead();
            }
        }
    }

    /// Kills a machine's threads and closes its descriptors.
    pub(super) fn kill_processes(&mut self, machine: Machine) {
        self.threads.kill_machine(machine);
        for fd in self.descriptors.machine_fds(machine) {
            self.close(fd);
            self.descriptors.retire_fd(fd);
        }
    }
}

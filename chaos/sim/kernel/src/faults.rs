//! Fault injection for machines, network links, clocks and disks. The caller decides which faults
//! occur and when.

pub use super::disk::DiskFault;
use super::with_world;
use super::world::{MachineId, World};

/// Kills a machine's processes, as SIGKILL does. Their connections are closed. All their file
/// writes are kept, even unflushed ones.
pub fn kill(machine: MachineId) {
    with_world(|world| world.kill_processes(machine));
}

/// Cuts a machine's power. `dir` is the directory that holds the machine's files. Unflushed changes
/// under it may be lost. The machine's TCP peers are not notified.
pub fn cut_power(machine: MachineId, dir: &str) {
    with_world(|world| {
        world.drop_connections_silently(machine);
        world.kill_processes(machine);
        let inode_number = world
            .disks
            .resolve_path(super::disk::ROOT_INODE, dir)
            .ok()
            .and_then(|resolved_path| resolved_path.inode_number);
        if let Some(dir_inode) = inode_number {
            world.disks.simulate_power_cut(dir_inode, &mut world.rng);
        }
    });
}

/// Cuts or restores the network link from `sender` to `receiver`. The opposite direction is not
/// affected.
pub fn set_link_cut(sender: MachineId, receiver: MachineId, is_cut: bool) {
    with_world(|world| {
        world.network.set_cut(sender, receiver, is_cut);
        if is_cut {
            world.start_probing_streams_between(sender, receiver);
        }
    });
}

/// Blocks or unblocks the connections from `client` to one port of `server`, as a firewall does.
pub fn set_port_blocked(client: MachineId, server: MachineId, port: u16, is_blocked: bool) {
    with_world(|world| {
        world.network.set_blocked(client, server, port, is_blocked);
        if is_blocked {
            world.start_probing_streams_between(client, server);
        }
    });
}

/// Makes a machine's links drop large segments but pass small ones, as a wrong MTU does.
pub fn set_small_mtu(machine: MachineId, is_enabled: bool) {
    with_world(|world| world.network.set_small_mtu(machine, is_enabled));
}

/// Adds latency, in nanoseconds, to all traffic to and from a machine.
pub fn set_extra_latency(machine: MachineId, latency_ns: u64) {
    with_world(|world| world.network.set_extra_latency(machine, latency_ns));
}

/// Limits each of a machine's network links to `bytes_per_second`; 0 removes the limit.
pub fn set_bandwidth_limit(machine: MachineId, bytes_per_second: u64) {
    with_world(|world| world.network.set_bandwidth_limit(machine, bytes_per_second));
}

/// Enables or disables delays of several seconds for some TCP segments to and from a machine. A
/// delayed request may then arrive after its sender has already retried it.
pub fn set_long_tcp_delays(machine: MachineId, is_enabled: bool) {
    with_world(|world| world.network.set_long_delays(machine, is_enabled));
}

/// Resets each of a machine's connections to other machines with probability 1/2. A server may then
/// execute a request whose response never reaches the client.
pub fn reset_connections(machine: MachineId) {
    with_world(|world| {
        for stream_id in world.descriptors.stream_ids() {
            let Some(stream) = world.descriptors.stream_mut(stream_id) else {
                continue;
            };
            let is_connected_to_other_machine =
                stream.machine == machine && stream.peer_machine != machine;
            if let Some(peer_id) = stream.peer_id.filter(|_| is_connected_to_other_machine)
                && world.rng.once_in(2)
            {
                world.reset_connection(stream_id, peer_id);
            }
        }
    });
}

/// Sets or clears a machine's disk fault.
pub fn set_disk_fault(machine: MachineId, fault: Option<DiskFault>) {
    with_world(|world| match fault {
        Some(fault) => world.disks.faults.insert(machine, fault),
        None => world.disks.faults.remove(&machine),
    });
}

/// Suspends all threads of a machine, as SIGSTOP does, or resumes them.
pub fn set_frozen(machine: MachineId, is_frozen: bool) {
    with_world(|world| world.scheduler.set_frozen(machine, is_frozen));
}

/// Sets the offset of a machine's wall clock, and the speed of its wall and monotonic clocks. At a
/// speed of 1024, the clocks advance exactly as fast as the simulation's global time.
pub fn set_clock(machine: MachineId, wall_offset_ns: i64, speed_per_1024: u64) {
    with_world(|world| {
        let now_ns = world.now_ns;
        let clock = world.clocks.entry(machine).or_default();
        clock.last_speed_change = (now_ns, clock.reading_at(now_ns));
        (clock.wall_offset_ns, clock.speed_per_1024) = (wall_offset_ns, speed_per_1024);
    });
}

impl World {
    /// Drops a machine's connections without notifying the peers.
    fn drop_connections_silently(&mut self, machine: MachineId) {
        for stream_id in self.descriptors.stream_ids() {
            let Some(stream) = self.descriptors.stream_mut(stream_id) else {
                continue;
            };
            if stream.machine == machine {
                stream.mark_dead();
            }
        }
    }

    /// Kills a machine's threads and closes its descriptors.
    pub(super) fn kill_processes(&mut self, machine: MachineId) {
        self.scheduler.kill_machine(machine);
        for fd in self.descriptors.machine_fds(machine) {
            self.close(fd);
            self.descriptors.retire_fd(fd);
        }
    }
}

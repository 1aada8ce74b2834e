//! What can go wrong with machines, links, clocks and disks; whoever plans it stands outside.

pub use super::disk::DiskFault;
use super::with_world;
use super::world::{Machine, World};

/// Kills a machine's processes, as SIGKILL does: files stay as they were written, connections are closed.
pub fn kill(machine: Machine) {
    with_world(|world| world.end_processes(machine));
}

/// Cuts a machine's power: nobody hears of it, and what was not flushed is there or not. Files are below `folder`.
pub fn cut_power(machine: Machine, dir: &str) {
    with_world(|world| {
        world.drop_connections_silently(machine);
        world.end_processes(machine);
        let found = world.disks.resolve(super::disk::ROOT, dir).ok().and_then(|entry| entry.inode);
        if let Some(dir) = found {
            world.disks.power_cut(dir, &mut world.random);
        }
    });
}

/// From now on nothing gets from one machine to the other, or everything does again.
pub fn cut_link(from: Machine, to: Machine, is_cut: bool) {
    with_world(|world| {
        world.network.set_cut(from, to, is_cut);
        if is_cut {
            world.cut_streams(from, to);
        }
    });
}

/// Everything to and from a machine is so much later, nanoseconds.
pub fn slow_down(machine: Machine, by: u64) {
    with_world(|world| world.network.set_slow(machine, by));
}

/// Limits each link of a machine, bytes per second; 0 lifts the limit.
pub fn throttle(machine: Machine, rate: u64) {
    with_world(|world| world.network.set_throttled(machine, rate));
}

/// Some of what a machine sends and gets comes seconds later than the rest, when it may have been sent again; or nothing does any more.
pub fn delay_segments(machine: Machine, is_delayed: bool) {
    with_world(|world| world.network.set_delayed(machine, is_delayed));
}

/// Breaks half of a machine's connections to others: what was asked is done, and nobody gets the answer.
pub fn reset_connections(machine: Machine) {
    with_world(|world| {
        for stream in world.descriptors.streams() {
            let Some(found) = world.descriptors.stream(stream) else { continue };
            let is_outward = found.machine == machine && found.peer_machine != machine;
            if let Some(peer) = found.peer.filter(|_| is_outward)
                && world.random.once_in(2)
            {
                world.reset(stream, peer);
            }
        }
    });
}

/// Something is wrong with a machine's disk from now on, or nothing any more.
pub fn set_disk_fault(machine: Machine, fault: Option<DiskFault>) {
    with_world(|world| match fault {
        Some(fault) => world.disks.faults.insert(machine, fault),
        None => world.disks.faults.remove(&machine),
    });
}

/// Stops every thread of a machine where it is, as SIGSTOP does, or lets them run on.
pub fn freeze(machine: Machine, is_frozen: bool) {
    with_world(|world| world.threads.freeze(machine, is_frozen));
}

/// Sets a machine's wall clock forward or back, nanoseconds, and how fast its clocks run (1024: as the world's).
pub fn set_clock(machine: Machine, ahead: i64, rate: u64) {
    with_world(|world| {
        let now = world.now;
        let clock = world.clocks.entry(machine).or_default();
        clock.since = (now, clock.reading_at(now));
        (clock.wall_offset, clock.rate) = (ahead, rate);
    });
}

impl World {
    /// The connections of a machine end without a word to the others.
    fn drop_connections_silently(&mut self, machine: Machine) {
        for stream in self.descriptors.streams() {
            let Some(found) = self.descriptors.stream(stream) else { continue };
            if found.machine == machine {
                found.mark_dead();
            }
        }
    }

    /// Ends a machine's processes.
    pub(super) fn end_processes(&mut self, machine: Machine) {
        self.threads.kill_machine(machine);
        for number in self.descriptors.fds_of(machine) {
            self.close(number);
            self.descriptors.retire(number);
        }
    }
}

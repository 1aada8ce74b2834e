//! What can go wrong with machines, links, clocks and disks; whoever plans it stands outside.

pub use super::disk::Trouble;
use super::enter;
use super::world::{Machine, World};

/// Kills a machine's processes, as SIGKILL does: files stay as they were written, connections are closed.
pub fn kill(machine: Machine) {
    enter(|world| world.end_processes(machine));
}

/// Cuts a machine's power: nobody hears of it, and what was not flushed is there or not. Files are below `folder`.
pub fn cut_power(machine: Machine, folder: &str) {
    enter(|world| {
        world.silence(machine);
        world.end_processes(machine);
        let found = world.disks.find(super::disk::ROOT, folder).ok().and_then(|entry| entry.inode);
        if let Some(folder) = found {
            world.disks.power_cut(folder, &mut world.random);
        }
    });
}

/// From now on nothing gets from one machine to the other, or everything does again.
pub fn cut(from: Machine, to: Machine, is_cut: bool) {
    enter(|world| {
        world.network.set_cut(from, to, is_cut);
        if is_cut {
            world.cut_streams(from, to);
        }
    });
}

/// Everything to and from a machine is so much later, nanoseconds.
pub fn slow_down(machine: Machine, by: u64) {
    enter(|world| world.network.set_slow(machine, by));
}

/// Limits each link of a machine, bytes per second; 0 lifts the limit.
pub fn throttle(machine: Machine, rate: u64) {
    enter(|world| world.network.set_throttled(machine, rate));
}

/// Some of what a machine sends and gets comes seconds later than the rest, when it may have been sent again; or nothing does any more.
pub fn outdate(machine: Machine, is_outdated: bool) {
    enter(|world| world.network.set_outdated(machine, is_outdated));
}

/// Breaks half of a machine's connections to others: what was asked is done, and nobody gets the answer.
pub fn reset(machine: Machine) {
    enter(|world| {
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
pub fn trouble_disk(machine: Machine, trouble: Option<Trouble>) {
    enter(|world| match trouble {
        Some(trouble) => world.disks.troubles.insert(machine, trouble),
        None => world.disks.troubles.remove(&machine),
    });
}

/// Stops every thread of a machine where it is, as SIGSTOP does, or lets them run on.
pub fn freeze(machine: Machine, is_frozen: bool) {
    enter(|world| world.threads.freeze(machine, is_frozen));
}

/// Sets a machine's wall clock forward or back, nanoseconds, and how fast its clocks run (1024: as the world's).
pub fn set_clock(machine: Machine, ahead: i64, rate: u64) {
    enter(|world| {
        let now = world.now;
        let clock = world.clocks.entry(machine).or_default();
        clock.since = (now, clock.at(now));
        (clock.ahead, clock.rate) = (ahead, rate);
    });
}

impl World {
    /// The connections of a machine end without a word to the others.
    fn silence(&mut self, machine: Machine) {
        for stream in self.descriptors.streams() {
            let Some(found) = self.descriptors.stream(stream) else { continue };
            if found.machine == machine {
                found.fall_dead();
            }
        }
    }

    /// Ends a machine's processes.
    pub(super) fn end_processes(&mut self, machine: Machine) {
        self.threads.end_machine(machine);
        for number in self.descriptors.of(machine) {
            self.close(number);
            self.descriptors.retire(number);
        }
    }
}

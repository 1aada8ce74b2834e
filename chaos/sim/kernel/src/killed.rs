//! Lets the threads of a killed machine release process-wide locks before they stop.
//!
//! sled has a process-wide lock. A replica killed inside sled would hold it forever and block all
//! other replicas, which cannot happen in a real cluster. Killed threads therefore keep running,
//! detached from any machine and with all their descriptors closed, until they make a system call
//! that sled does not make. They cannot affect the simulated world.

use super::threads;
use super::world::{Machine, borrow_world};

/// The pseudo-machine to which killed threads are moved.
pub const DEAD_MACHINE: Machine = Machine::MAX;

/// Returns whether the current thread belongs to a killed machine.
pub fn is_killed() -> bool {
    borrow_world(|world| world.machine() == DEAD_MACHINE)
}

/// Stops the current thread for good if its machine was killed and this system call shows that it
/// is not inside sled.
pub fn park_if_safe(number: libc::c_long, arguments: [usize; 6]) {
    if is_killed() && !may_come_from_sled(number, arguments) {
        threads::park_forever();
    }
}

/// Returns whether sled may make this call while holding a lock, or from a pool thread that has not
/// yet been named. sled makes no timed waits in either case.
fn may_come_from_sled(number: libc::c_long, [_, op, _, timeout, ..]: [usize; 6]) -> bool {
    match number {
        libc::SYS_futex => {
            op as i32 & !libc::FUTEX_PRIVATE_FLAG == libc::FUTEX_WAKE || timeout == 0
        }
        libc::SYS_prctl
        | libc::SYS_sched_yield
        | libc::SYS_pread64
        | libc::SYS_pwrite64
        | libc::SYS_fsync
        | libc::SYS_fdatasync
        | libc::SYS_sync_file_range
        | libc::SYS_fstat
        | libc::SYS_statx => true,
        _ => false,
    }
}

//! Lets the threads of a killed machine release process-wide locks before they stop.
//!
//! sled, the metadata replicas' embedded database, has a process-wide lock, and all simulated
//! machines share one process. If a replica were killed inside sled, it would hold the lock forever
//! and block all other replicas. A real cluster does not have this problem, because each replica is
//! a separate process.
//!
//! Killed threads therefore keep running until they make a system call that sled never makes.
//! Meanwhile they cannot affect the simulation, because they belong to no machine and their
//! descriptors are closed.

use super::threads;
use super::world::{MachineId, borrow_world};

/// The pseudo-machine to which killed threads are moved.
pub const DEAD_MACHINE: MachineId = MachineId::MAX;

/// Returns whether the current thread belongs to a killed machine.
pub fn is_current_thread_killed() -> bool {
    borrow_world(|world| world.current_machine() == DEAD_MACHINE)
}

/// Parks the current thread permanently if its machine was killed and this system call cannot come
/// from sled.
pub fn park_if_killed_outside_sled(syscall_number: libc::c_long, arguments: [usize; 6]) {
    if is_current_thread_killed() && !may_come_from_sled(syscall_number, arguments) {
        threads::park_forever();
    }
}

/// Returns whether this system call could come from sled, in one of two situations: sled holds a
/// lock, or one of its pool threads is starting and has not yet named itself with `prctl`. In both
/// situations, sled waits on futexes without a timeout, so a timed wait is not from sled.
fn may_come_from_sled(
    syscall_number: libc::c_long,
    [_, futex_op, _, timeout_address, ..]: [usize; 6],
) -> bool {
    match syscall_number {
        libc::SYS_futex => {
            futex_op as i32 & !libc::FUTEX_PRIVATE_FLAG == libc::FUTEX_WAKE || timeout_address == 0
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

//! Lets the threads of a killed machine release process-wide locks before they stop.
//!
//! The metadata replicas use the embedded database sled, which has a process-wide lock. All
//! simulated machines share one process. If a replica were killed inside sled, it would hold that
//! lock forever and block all other replicas. A real cluster does not have this problem, because
//! each replica is a separate process.
//!
//! A killed thread therefore keeps running until it makes a system call that sled never makes,
//! which shows that it has left sled. Meanwhile it cannot affect the simulation, because it belongs
//! to no machine and its descriptors are closed.
//!
//! For the same reason, a thread of a frozen machine is suspended only at such a system call.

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

/// Returns whether this system call could come from sled at a point where the thread must not be
/// parked. There are two such points:
///
/// - sled holds a lock;
/// - a thread of sled's thread pool is starting, and has not yet set its name with `prctl`.
///
/// At these points, sled never waits on a futex with a timeout, so this function returns false for
/// a timed wait.
pub fn may_come_from_sled(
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

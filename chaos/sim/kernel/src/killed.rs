//! What threads of a killed machine still do: they let go of what all machines share in this process.
//!
//! sled has one lock for a process. A replica that was killed inside sled would keep it, and every other replica would wait for it for ever,
//! which no real cluster does. So such threads run on, on no machine: every number that they know is closed, and the first call that
//! sled does not make is their last. Nothing of it reaches the world.

use super::threads;
use super::world::{Machine, with};

/// Where they are.
pub const DEAD_MACHINE: Machine = Machine::MAX;

/// Whether the running thread is one of them.
pub fn is_killed() -> bool {
    with(|world| world.machine() == DEAD_MACHINE)
}

/// Ends the running thread if it is one of them, and cannot be inside sled when it makes this call.
pub fn exit_if_safe(number: libc::c_long, arguments: [usize; 6]) {
    if is_killed() && !is_made_by_sled(number, arguments) {
        threads::park_forever();
    }
}

/// Whether sled makes such a call while it holds a lock, or a thread of its pool before it is known as one. Neither waits for a time there.
fn is_made_by_sled(number: libc::c_long, [_, action, _, limit, ..]: [usize; 6]) -> bool {
    match number {
        libc::SYS_futex => action as i32 & !libc::FUTEX_PRIVATE_FLAG == libc::FUTEX_WAKE || limit == 0,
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

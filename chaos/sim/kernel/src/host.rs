//! What the real system has to do so that a world is the same each time: fixed addresses, one processor, an end.

use std::time::Duration;

const ADDR_NO_RANDOMIZE: libc::c_ulong = 0x0004_0000;

/// Processes that are started from now on have their memory at the same addresses each time; false when the system refuses.
pub fn disable_aslr() -> bool {
    // SAFETY: a plain system call that changes a flag of this process.
    unsafe {
        let before = libc::personality(0xffff_ffff);
        before >= 0 && libc::personality(before as libc::c_ulong | ADDR_NO_RANDOMIZE) >= 0
    }
}

/// Processors that a process may use.
pub struct Processors(Vec<usize>);

impl Processors {
    /// Those of this process.
    pub fn for_process() -> Self {
        // SAFETY: the set is numbers, and as long as it is said to be.
        let set = unsafe {
            let mut set: libc::cpu_set_t = std::mem::zeroed();
            libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set);
            set
        };
        // SAFETY: the numbers are within the set.
        Self(
            (0..libc::CPU_SETSIZE as usize)
                .filter(|number| unsafe { libc::CPU_ISSET(*number, &set) })
                .collect(),
        )
    }

    /// How many.
    pub fn count(&self) -> usize {
        self.0.len().max(1)
    }

    /// What is started from now on runs on one of them alone: its threads take turns, and to wake one elsewhere takes longer.
    pub fn pin(&self, slot: usize) {
        let Some(number) = self.0.get(slot % self.count()) else { return };
        // SAFETY: as above; where it fails, worlds are slower.
        unsafe {
            let mut set: libc::cpu_set_t = std::mem::zeroed();
            libc::CPU_SET(*number, &mut set);
            libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const set);
        }
    }
}

/// This process is ended when it has computed for so long, and allocates the same way whatever its threads do.
pub fn set_limits(processor_time: Duration) {
    let limit = libc::rlimit { rlim_cur: processor_time.as_secs(), rlim_max: processor_time.as_secs() };
    // SAFETY: plain calls with numbers.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CPU, &raw const limit);
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Whether somebody reads the trace: it goes to standard input, which is a file then.
pub fn is_traced() -> bool {
    // SAFETY: as long as it is said to be.
    unsafe {
        let mut found: libc::stat = std::mem::zeroed();
        libc::fstat(super::trace::TRACE_FILE as i32, &raw mut found) == 0
            && found.st_mode & libc::S_IFMT == libc::S_IFREG
    }
}

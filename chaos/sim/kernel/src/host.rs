//! Sets up the real process for reproducible runs. Disables address space randomisation, pins the
//! process to a CPU, and limits its CPU time.

use std::time::Duration;

const ADDR_NO_RANDOMIZE: libc::c_ulong = 0x0004_0000;

/// Disables address space randomisation for processes started afterwards. Returns false if the
/// system does not allow it.
pub fn disable_aslr() -> bool {
    // SAFETY: a plain system call that changes a flag of this process.
    unsafe {
        let personality = libc::personality(0xffff_ffff);
        personality >= 0 && libc::personality(personality as libc::c_ulong | ADDR_NO_RANDOMIZE) >= 0
    }
}

/// Continues the heap at a fixed address. Call this first in `main`.
///
/// Schedules depend on heap addresses: `parking_lot`, for one, hashes a lock's address. The initial
/// heap follows the executable, and its free blocks depend on the executable's path.
pub fn move_heap_to_fixed_address() {
    const ALIGNMENT: usize = 1 << 30;
    /// glibc caches free blocks of each size up to this one.
    const CACHED_BLOCK_BYTES_MAX: usize = 1032;
    // SAFETY: glibc's allocator tolerates a foreign `sbrk`. The blocks are leaked unused.
    unsafe {
        let old_end = libc::sbrk(0).addr();
        let new_start = old_end.next_multiple_of(ALIGNMENT);
        if libc::sbrk((new_start - old_end).cast_signed()).addr() != old_end {
            return;
        }
        // Use up the initial heap.
        for size in (24..=CACHED_BLOCK_BYTES_MAX).rev().step_by(16) {
            while (1..new_start).contains(&std::hint::black_box(libc::malloc(size)).addr()) {}
        }
        libc::malloc_trim(0);
    }
}

/// The CPUs that a process may run on.
pub struct CpuList(Vec<usize>);

impl CpuList {
    /// Returns the CPUs in this process's affinity mask.
    pub fn from_affinity_mask() -> Self {
        // SAFETY: `cpu_set_t` is plain data, and the size passed is its size.
        let cpu_set = unsafe {
            let mut cpu_set: libc::cpu_set_t = std::mem::zeroed();
            libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut cpu_set);
            cpu_set
        };
        // SAFETY: the indices are below `CPU_SETSIZE`.
        Self(
            (0..libc::CPU_SETSIZE as usize)
                .filter(|cpu| unsafe { libc::CPU_ISSET(*cpu, &cpu_set) })
                .collect(),
        )
    }

    pub fn count(&self) -> usize {
        self.0.len().max(1)
    }

    /// Pins the calling thread to one CPU. Threads and processes that it spawns afterwards inherit
    /// the pinning. Simulated threads run one at a time, so more CPUs would only slow down the
    /// switches between them. The batch policy keeps a woken thread from preempting its waker,
    /// which is about to block anyway.
    ///
    /// `cpu_index` is an index into this list, taken modulo its length.
    pub fn pin_current_thread(&self, cpu_index: usize) {
        let Some(cpu) = self.0.get(cpu_index % self.count()) else {
            return;
        };
        // SAFETY: `cpu_set_t` and `sched_param` are plain data, and the size passed is that of the
        // set. A failure only makes the simulation slower.
        unsafe {
            let mut cpu_set: libc::cpu_set_t = std::mem::zeroed();
            libc::CPU_SET(*cpu, &mut cpu_set);
            libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const cpu_set);
            libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed());
        }
    }
}

/// Limits this process's CPU time. Also restricts malloc to one arena, so that allocation addresses
/// do not depend on the calling thread.
pub fn limit_cpu_time_and_malloc_arenas(max_cpu_time: Duration) {
    let limit = libc::rlimit {
        rlim_cur: max_cpu_time.as_secs(),
        rlim_max: max_cpu_time.as_secs(),
    };
    // SAFETY: plain libc calls with valid arguments.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CPU, &raw const limit);
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Returns whether the simulation should trace its system calls. Tracing is enabled if descriptor 0
/// (standard input) is a regular file. The trace is written to that file.
pub fn is_tracing_enabled() -> bool {
    // SAFETY: `stat` is plain data, and has the size that `fstat` expects.
    unsafe {
        let mut stat: libc::stat = std::mem::zeroed();
        libc::fstat(super::trace::TRACE_FD as i32, &raw mut stat) == 0
            && stat.st_mode & libc::S_IFMT == libc::S_IFREG
    }
}

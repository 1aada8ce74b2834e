//! Simulated clocks. Each machine's monotonic and wall clocks are derived from the simulation's
//! global time (`World::now_ns`).

use super::gate::real_syscall;
use super::threads::is_simulation_active;
use super::world::{Clock, borrow_world};

/// Wall-clock time at which the simulation starts: 1 January 2026.
const START_UNIX_TIME_NS: u64 = 1_767_225_600_000_000_000;
/// Simulated time consumed by reading the clock.
const CLOCK_READ_COST_NS: u64 = 25;

/// Returns the offset, in nanoseconds, from the monotonic time of `clock` to Unix time.
pub fn wall_clock_offset_ns(clock: Clock) -> u64 {
    START_UNIX_TIME_NS.saturating_add_signed(clock.wall_offset_ns)
}

/// Overrides glibc's `clock_gettime`. glibc's version reads the time through the vDSO, without a
/// system call, so the simulator could not intercept it.
///
/// # Safety
/// Same requirements as `clock_gettime`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock_id: libc::clockid_t,
    out_time: *mut libc::timespec,
) -> i32 {
    if !is_simulation_active() {
        return real_syscall(
            libc::SYS_clock_gettime,
            [clock_id as usize, out_time.addr(), 0, 0, 0, 0],
        ) as i32;
    }
    let reading_ns = borrow_world(|world| {
        world.scheduler.current_spin_detector().reset();
        world.now_ns += CLOCK_READ_COST_NS;
        let clock = world.current_clock();
        let monotonic_ns = clock.reading_at(world.now_ns);
        let is_wall_clock = matches!(clock_id, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE);
        if is_wall_clock {
            monotonic_ns + wall_clock_offset_ns(clock)
        } else {
            monotonic_ns
        }
    });
    let time = libc::timespec {
        tv_sec: (reading_ns / 1_000_000_000) as i64,
        tv_nsec: (reading_ns % 1_000_000_000) as i64,
    };
    // SAFETY: the caller guarantees that `out_time` is valid for writes.
    unsafe { out_time.write(time) };
    0
}

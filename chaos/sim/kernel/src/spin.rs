//! Threads that wait without a system call: they read a word again and again, which only another thread changes.
//!
//! A timer looks at the running thread. When all of its registers and the top of its stack are what they were at earlier looks, and it called nobody in between,
//! it does nothing but wait, whenever the look came; so it gives way, and runs stay the same. A thread that computes has other registers
//! each time, and is left alone.

use super::gate::{self, real_syscall};
use super::threads;
use super::world::try_with;

/// How often the timer looks, microseconds of computing.
const SAMPLE_INTERVAL_US: i64 = 1_000;
/// The registers, with the instruction's address and the flags, and a digest of the top of the stack, where loops have counters too.
const REGISTERS: usize = 19;
/// Bytes of the stack that are looked at, from below the red zone on.
const RED_ZONE_BYTES: usize = 128;
const STACK_BYTES: usize = 1024;
/// So many looks at the same state are no chance.
const REPEATS_MIN: u32 = 3;
/// How long a thread that only waits is left out at first, nanoseconds of the world; twice as long each time, since each look at it costs
/// real time.
const SUSPEND_NS: u64 = 400_000;
const DOUBLINGS_MAX: u32 = 3;
/// Loops of so many instructions are recognised for certain.
const SAMPLES_KEPT: usize = 12;

/// What a thread's registers were at the last looks.
#[derive(Default)]
pub struct SpinDetector {
    seen: [[i64; REGISTERS]; SAMPLES_KEPT],
    count: usize,
    repeated: u32,
    suspensions: u32,
}

impl SpinDetector {
    /// The thread called somebody: it does not only wait.
    pub fn reset(&mut self) {
        (self.count, self.repeated, self.suspensions) = (0, 0, 0);
    }

    /// When these were seen before: how long the thread is to be left out.
    fn observe(&mut self, registers: [i64; REGISTERS]) -> Option<u64> {
        if self.seen[..self.count.min(SAMPLES_KEPT)].contains(&registers) {
            self.repeated += 1;
            if self.repeated < REPEATS_MIN {
                return None;
            }
            self.suspensions += 1;
            return Some(SUSPEND_NS << (self.suspensions - 1).min(DOUBLINGS_MAX));
        }
        self.seen[self.count % SAMPLES_KEPT] = registers;
        self.count += 1;
        None
    }
}

/// Begins to look.
pub fn start_sampling() -> bool {
    let every = libc::timeval { tv_sec: 0, tv_usec: SAMPLE_INTERVAL_US };
    let timer = libc::itimerval { it_interval: every, it_value: every };
    let arguments = [libc::ITIMER_VIRTUAL as usize, (&raw const timer).addr(), 0, 0, 0, 0];
    gate::install(libc::SIGVTALRM, on_sample) && real_syscall(libc::SYS_setitimer, arguments) == 0
}

/// Ends it.
pub fn stop_sampling() {
    let timer: libc::itimerval = super::user::zeroed();
    real_syscall(libc::SYS_setitimer, [libc::ITIMER_VIRTUAL as usize, (&raw const timer).addr(), 0, 0, 0, 0]);
}

extern "C" fn on_sample(signal: i32, _info: *mut libc::siginfo_t, context: *mut libc::ucontext_t) {
    // The simulation itself runs, or a thread begins or ends.
    if !gate::is_closed() {
        return;
    }
    // The signal is the process's: any thread may get it, also one that sleeps until it is its turn.
    let running = threads::running();
    if running != threads::thread_id() {
        let process = real_syscall(libc::SYS_getpid, [0; 6]) as usize;
        real_syscall(libc::SYS_tgkill, [process, running as usize, signal as usize, 0, 0, 0]);
        return;
    }
    let mut registers = [0; REGISTERS];
    // SAFETY: the kernel passes the interrupted context.
    registers[..REGISTERS - 1].copy_from_slice(unsafe { &(&(*context).uc_mcontext.gregs)[..REGISTERS - 1] });
    let stack = registers[libc::REG_RSP as usize] as usize - RED_ZONE_BYTES;
    let words = super::user::bytes(stack, STACK_BYTES).chunks_exact(8);
    registers[REGISTERS - 1] = words.fold(0, |digest, word| {
        let word = i64::from_le_bytes(word.try_into().unwrap_or_default());
        (digest ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23)
    });
    // The interrupted thread may be inside the allocator: nothing is allocated before it is known to wait.
    let waiting = try_with(|world| world.threads.spin_detector().observe(registers));
    if let Some(suspend_ns) = waiting.flatten() {
        gate::open();
        threads::pause(suspend_ns);
        gate::close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeating_state_counts_as_spinning() {
        let mut detector = SpinDetector::default();
        let registers = |counter| {
            let mut registers = [7; REGISTERS];
            registers[3] = counter;
            registers
        };
        assert!((0..100).all(|counter| detector.observe(registers(counter)).is_none()));
        assert_eq!([detector.observe(registers(95)), detector.observe(registers(95))], [None, None]);
        assert_eq!(detector.observe(registers(95)), Some(SUSPEND_NS));
        assert_eq!(detector.observe(registers(96)), Some(2 * SUSPEND_NS));
        detector.reset();
        assert_eq!(detector.observe(registers(95)), None);
    }
}

//! Detects and suspends threads that spin, that is, busy-wait on memory without making system
//! calls. The scheduler switches threads only at system calls, so such a thread would otherwise run
//! forever.
//!
//! A timer samples the registers and the top of the stack of the running thread. The thread counts
//! as spinning if its samples keep repeating, and it makes no simulated system call in between. A
//! thread that makes progress produces different samples, so it is not suspended.
//!
//! The timer fires at nondeterministic points. The run is still reproducible, because a spinning
//! thread's state does not depend on when the thread is suspended.

use super::gate::{self, real_syscall};
use super::threads;
use super::world::try_borrow_world;

/// Sampling interval, in CPU time.
const SAMPLE_INTERVAL_US: i64 = 1_000;
/// Number of words per sample. All but the last word hold the registers, including the instruction
/// pointer and flags. The last word is a digest of the top of the stack, which may hold loop
/// counters.
const SAMPLE_WORDS: usize = 19;
/// A sample covers `SAMPLED_STACK_BYTES` of the stack, starting `RED_ZONE_BYTES` below the stack
/// pointer.
const RED_ZONE_BYTES: usize = 128;
const SAMPLED_STACK_BYTES: usize = 1024;
/// A thread counts as spinning once this many of its samples have matched an earlier sample.
const SPIN_REPEAT_THRESHOLD: u32 = 3;
/// Simulated time for which a spinning thread is first suspended. Each further suspension lasts
/// twice as long, up to `SUSPEND_DOUBLINGS_MAX` doublings. The backoff saves real time, because the
/// thread spins on a real CPU until the next sample suspends it again.
const INITIAL_SUSPEND_NS: u64 = 400_000;
const SUSPEND_DOUBLINGS_MAX: u32 = 3;
/// Number of samples kept. Spin loops of up to this many instructions are always detected.
const SAMPLE_HISTORY_LEN: usize = 12;

/// The most recent samples of one thread.
#[derive(Default)]
pub struct SpinDetector {
    samples: [[i64; SAMPLE_WORDS]; SAMPLE_HISTORY_LEN],
    sample_count: usize,
    repeat_count: u32,
    suspension_count: u32,
}

impl SpinDetector {
    /// Discards the samples. Called when the thread makes a simulated system call, which shows that
    /// it is not spinning.
    pub fn reset(&mut self) {
        (self.sample_count, self.repeat_count, self.suspension_count) = (0, 0, 0);
    }

    /// Records a sample. If the thread is spinning, returns how long to suspend it, in nanoseconds.
    fn record_sample(&mut self, sample: [i64; SAMPLE_WORDS]) -> Option<u64> {
        if self.samples[..self.sample_count.min(SAMPLE_HISTORY_LEN)].contains(&sample) {
            self.repeat_count += 1;
            if self.repeat_count < SPIN_REPEAT_THRESHOLD {
                return None;
            }
            self.suspension_count += 1;
            return Some(
                INITIAL_SUSPEND_NS << (self.suspension_count - 1).min(SUSPEND_DOUBLINGS_MAX),
            );
        }
        self.samples[self.sample_count % SAMPLE_HISTORY_LEN] = sample;
        self.sample_count += 1;
        None
    }
}

/// Starts the sampling timer. Returns true on success.
pub fn start_sampling() -> bool {
    let interval = libc::timeval {
        tv_sec: 0,
        tv_usec: SAMPLE_INTERVAL_US,
    };
    let timer = libc::itimerval {
        it_interval: interval,
        it_value: interval,
    };
    let arguments = [
        libc::ITIMER_VIRTUAL as usize,
        (&raw const timer).addr(),
        0,
        0,
        0,
        0,
    ];
    gate::install_signal_handler(libc::SIGVTALRM, on_sample)
        && real_syscall(libc::SYS_setitimer, arguments) == 0
}

pub fn stop_sampling() {
    let disarmed_timer: libc::itimerval = super::user::zeroed();
    real_syscall(
        libc::SYS_setitimer,
        [
            libc::ITIMER_VIRTUAL as usize,
            (&raw const disarmed_timer).addr(),
            0,
            0,
            0,
            0,
        ],
    );
}

extern "C" fn on_sample(signal: i32, _info: *mut libc::siginfo_t, context: *mut libc::ucontext_t) {
    // Skip the sample if the simulator's own code is running, or if a thread is starting or
    // exiting.
    if !gate::is_intercepting() {
        return;
    }
    // The signal is sent to the process, so a parked thread may receive it. Forward it to the
    // running thread.
    let running_tid = threads::running_host_tid();
    if running_tid != threads::calling_host_tid() {
        let pid = real_syscall(libc::SYS_getpid, [0; 6]) as usize;
        real_syscall(
            libc::SYS_tgkill,
            [pid, running_tid as usize, signal as usize, 0, 0, 0],
        );
        return;
    }
    let mut sample = [0; SAMPLE_WORDS];
    // SAFETY: the kernel passes the interrupted context.
    sample[..SAMPLE_WORDS - 1]
        .copy_from_slice(unsafe { &(&(*context).uc_mcontext.gregs)[..SAMPLE_WORDS - 1] });
    let stack_start = sample[libc::REG_RSP as usize] as usize - RED_ZONE_BYTES;
    let stack_words = super::user::bytes(stack_start, SAMPLED_STACK_BYTES).chunks_exact(8);
    sample[SAMPLE_WORDS - 1] = stack_words.fold(0, |digest, word| {
        let word = i64::from_le_bytes(word.try_into().unwrap_or_default());
        (digest ^ word)
            .wrapping_mul(0x0000_0100_0000_01b3)
            .rotate_left(23)
    });
    // The thread may have been interrupted inside the allocator, so do not allocate until the
    // thread is known to be spinning.
    let suspend_ns_if_spinning = try_borrow_world(|world| {
        world
            .scheduler
            .current_spin_detector()
            .record_sample(sample)
    });
    if let Some(suspend_ns) = suspend_ns_if_spinning.flatten() {
        gate::stop_intercepting();
        threads::pause(suspend_ns);
        gate::start_intercepting();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeating_state_counts_as_spinning() {
        let mut detector = SpinDetector::default();
        let sample_with_counter = |counter| {
            let mut registers = [7; SAMPLE_WORDS];
            registers[3] = counter;
            registers
        };
        assert!((0..100).all(|counter| {
            detector
                .record_sample(sample_with_counter(counter))
                .is_none()
        }));
        assert_eq!(
            [
                detector.record_sample(sample_with_counter(95)),
                detector.record_sample(sample_with_counter(95))
            ],
            [None, None]
        );
        assert_eq!(
            detector.record_sample(sample_with_counter(95)),
            Some(INITIAL_SUSPEND_NS)
        );
        assert_eq!(
            detector.record_sample(sample_with_counter(96)),
            Some(2 * INITIAL_SUSPEND_NS)
        );
        detector.reset();
        assert_eq!(detector.record_sample(sample_with_counter(95)), None);
    }
}

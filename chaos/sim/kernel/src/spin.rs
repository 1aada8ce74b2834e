//! Detects and suspends threads that spin, that is, busy-wait on memory without making system
//! calls. The scheduler switches threads only at system calls, so such a thread would otherwise run
//! forever.
//!
//! A timer samples the registers and the top of the stack of the running thread. A repeated sample
//! is only a hint: a stalled host can deliver several signals before the thread executes one
//! instruction. The thread is therefore single-stepped, and suspended only if it passes twice through
//! the same cycle of states.
//!
//! The timer fires at nondeterministic points. The run is still reproducible, because a spinning
//! thread's state does not depend on when the thread is suspended.

use super::gate::{self, real_syscall};
use super::threads;
use super::trace::mix;
use super::world::try_borrow_world;

/// Sampling interval, in CPU time.
const SAMPLE_INTERVAL_US: i64 = 1_000;
/// The general registers, the instruction pointer and the flags.
const SAMPLED_REGISTERS: usize = 18;
/// A sample covers `SAMPLED_STACK_BYTES` of the stack, starting `RED_ZONE_BYTES` below the stack
/// pointer.
const RED_ZONE_BYTES: usize = 128;
const SAMPLED_STACK_BYTES: usize = 1024;
/// While this bit of the flags register is set, every instruction raises `SIGTRAP`.
const TRAP_FLAG: i64 = 0x100;
/// Longer loops are not detected.
const CYCLE_STEPS_MAX: u32 = 4096;
/// Simulated time for which a spinning thread is first suspended. Each further suspension lasts
/// twice as long, up to `SUSPEND_DOUBLINGS_MAX` doublings. The backoff saves real time, because the
/// thread spins on a real CPU until the next sample suspends it again.
const INITIAL_SUSPEND_NS: u64 = 400_000;
const SUSPEND_DOUBLINGS_MAX: u32 = 3;
/// Number of samples kept. Spin loops of up to this many instructions are always detected.
const SAMPLE_HISTORY_LEN: usize = 12;

/// A digest of a thread's registers, and of the top of its stack, which may hold loop counters.
type Sample = u64;

/// What is known about one thread since its last simulated system call.
#[derive(Default)]
pub struct SpinDetector {
    samples: [Sample; SAMPLE_HISTORY_LEN],
    sample_count: usize,
    /// Set while the thread is single-stepped.
    cycle: Option<Cycle>,
    suspension_count: u32,
}

#[derive(Default)]
struct Cycle {
    start: Option<Sample>,
    step_count: u32,
    digest: u64,
    previous_digest: Option<u64>,
}

#[derive(PartialEq, Eq, Debug)]
enum Verdict {
    Undecided,
    Progressing,
    Spinning { suspend_ns: u64 },
}

impl SpinDetector {
    /// Discards the samples. Called when the thread makes a simulated system call, which shows that
    /// it is not spinning.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Records a sample of the timer. Returns whether to single-step the thread.
    fn record_sample(&mut self, sample: Sample) -> bool {
        if self.samples[..self.sample_count.min(SAMPLE_HISTORY_LEN)].contains(&sample) {
            self.cycle = Some(Cycle::default());
            return true;
        }
        self.samples[self.sample_count % SAMPLE_HISTORY_LEN] = sample;
        self.sample_count += 1;
        false
    }

    /// Records the thread's state after one instruction.
    fn record_step(&mut self, sample: Sample) -> Verdict {
        let Some(cycle) = &mut self.cycle else {
            return Verdict::Progressing;
        };
        let Some(start) = cycle.start else {
            cycle.start = Some(sample);
            return Verdict::Undecided;
        };
        cycle.step_count += 1;
        cycle.digest = mix(cycle.digest, sample);
        if cycle.step_count > CYCLE_STEPS_MAX {
            return Verdict::Progressing;
        }
        if sample != start {
            return Verdict::Undecided;
        }
        cycle.step_count = 0;
        let digest = std::mem::take(&mut cycle.digest);
        match cycle.previous_digest.replace(digest) {
            None => Verdict::Undecided,
            // A counter on the heap has passed through a register.
            Some(previous_digest) if previous_digest != digest => Verdict::Progressing,
            Some(_) => {
                let doublings = self.suspension_count.min(SUSPEND_DOUBLINGS_MAX);
                self.suspension_count += 1;
                Verdict::Spinning {
                    suspend_ns: INITIAL_SUSPEND_NS << doublings,
                }
            }
        }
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
    // A sample must not single-step `on_step`, in which `SIGTRAP` is blocked.
    gate::install_signal_handler(libc::SIGTRAP, on_step, Some(libc::SIGVTALRM))
        && gate::install_signal_handler(libc::SIGVTALRM, on_sample, None)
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
    // SAFETY: the kernel passes the interrupted context, which the handler may modify.
    let registers = unsafe { &mut (*context).uc_mcontext.gregs };
    if registers[libc::REG_EFL as usize] & TRAP_FLAG == 0
        && update_detector(registers, SpinDetector::record_sample) == Some(true)
    {
        registers[libc::REG_EFL as usize] |= TRAP_FLAG;
    }
}

extern "C" fn on_step(_signal: i32, _info: *mut libc::siginfo_t, context: *mut libc::ucontext_t) {
    // SAFETY: the kernel passes the interrupted context, which the handler may modify.
    let registers = unsafe { &mut (*context).uc_mcontext.gregs };
    let verdict = update_detector(registers, SpinDetector::record_step);
    if verdict != Some(Verdict::Undecided) {
        registers[libc::REG_EFL as usize] &= !TRAP_FLAG;
    }
    if let Some(Verdict::Spinning { suspend_ns }) = verdict {
        gate::stop_intercepting();
        threads::pause(suspend_ns);
        gate::start_intercepting();
    }
}

/// Passes a sample of the running thread to its detector, unless the thread is in the simulator's
/// own code. Does not allocate, since the thread may have been interrupted inside the allocator.
fn update_detector<T>(registers: &[i64], update: fn(&mut SpinDetector, Sample) -> T) -> Option<T> {
    if !gate::is_intercepting() {
        return None;
    }
    let stack_start = registers[libc::REG_RSP as usize] as usize - RED_ZONE_BYTES;
    let (stack_words, _) = super::user::bytes(stack_start, SAMPLED_STACK_BYTES).as_chunks();
    let sample = registers[..SAMPLED_REGISTERS]
        .iter()
        .map(|register| register.cast_unsigned())
        .chain(stack_words.iter().copied().map(u64::from_le_bytes))
        .fold(0, mix);
    try_borrow_world(|world| update(world.scheduler.current_spin_detector(), sample))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step_through(detector: &mut SpinDetector, steps: impl Iterator<Item = Sample>) -> Verdict {
        detector.record_sample(1);
        assert!(detector.record_sample(1));
        steps
            .map(|sample| detector.record_step(sample))
            .find(|verdict| *verdict != Verdict::Undecided)
            .unwrap()
    }

    #[test]
    fn only_a_repeated_cycle_counts_as_spinning() {
        let mut detector = SpinDetector::default();
        assert!((0..100).all(|sample| !detector.record_sample(sample)));
        assert_eq!(step_through(&mut detector, 1..), Verdict::Progressing);
        let with_counter = (3..).flat_map(|counter| [1, counter, 2]);
        assert_eq!(
            step_through(&mut detector, with_counter),
            Verdict::Progressing
        );
        for suspend_ns in [INITIAL_SUSPEND_NS, 2 * INITIAL_SUSPEND_NS] {
            assert_eq!(
                step_through(&mut detector, (1..4).cycle()),
                Verdict::Spinning { suspend_ns }
            );
        }
        detector.reset();
        assert_eq!(detector.record_step(1), Verdict::Progressing);
    }
}

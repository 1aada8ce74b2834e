//! The scheduler. Simulated threads are real threads, but only the thread that has the turn runs;
//! the seed determines which thread runs next.
//!
//! A thread yields its turn when it would block, and occasionally at other system calls. Code
//! between two system calls is not preempted. Invariant: exactly one thread has the turn, even
//! while a thread is starting or exiting.

use super::gate::{self, real_syscall};
use super::killed::DEAD_MACHINE;
use super::spin::SpinDetector;
use super::world::{Event, Machine, World, with};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};

/// Simulated time consumed by a system call.
const CALL_NS: u64 = 200;
/// Simulated time consumed by a yield, so that time advances while a thread spins.
const YIELD_NS: u64 = 1_000;
/// A thread is preempted at one system call in this many.
const PREEMPT_ONCE_IN: u64 = 24;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Running or runnable.
    Ready,
    /// Blocked until it is woken or times out.
    Waiting,
    /// Exited, or stopped because its machine was killed.
    Dead,
}

struct Thread {
    machine: Machine,
    state: State,
    /// Incremented for each wait, so that a stale timeout cannot end a later wait.
    wait_id: u64,
    is_woken: bool,
    /// Futex word, set to 1 to give this thread the turn.
    turn: &'static AtomicU32,
    /// Id of the real thread. Set when it first runs.
    id: i32,
    spin_detector: SpinDetector,
}

/// The scheduler's state.
pub struct Threads {
    table: Vec<Thread>,
    ready: Vec<usize>,
    current: usize,
    /// A real thread that is exiting. The next thread waits until it is gone, so that its memory is
    /// reused deterministically.
    exiting: Option<i32>,
    /// Futex wait queues, by address.
    futex_waiters: BTreeMap<usize, VecDeque<usize>>,
    /// Futex words on which `pthread_join` waits. The real kernel clears them when a thread exits.
    join_futexes: Vec<usize>,
    /// Frozen machines, each with its runnable threads that are being held back.
    frozen: BTreeMap<Machine, Vec<usize>>,
}

/// Id of the real thread that has the turn, for code that must not access the world. 0 while a
/// thread is starting.
static RUNNING: AtomicI32 = AtomicI32::new(0);

/// Whether threads and clocks are being simulated.
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

impl Threads {
    /// Creates the scheduler, with the calling thread as the first thread, on machine 0.
    pub fn new() -> Self {
        let mut threads = Self {
            table: Vec::with_capacity(4096),
            ready: Vec::with_capacity(4096),
            current: 0,
            exiting: None,
            futex_waiters: BTreeMap::new(),
            join_futexes: Vec::new(),
            frozen: BTreeMap::new(),
        };
        threads.add(0, thread_id());
        threads.set_current(0);
        threads.ready.clear();
        threads
    }

    fn add(&mut self, machine: Machine, id: i32) -> &'static AtomicU32 {
        let turn: &'static AtomicU32 = Box::leak(Box::default());
        self.ready.push(self.table.len());
        self.table.push(Thread {
            machine,
            state: State::Ready,
            wait_id: 0,
            is_woken: false,
            turn,
            id,
            spin_detector: SpinDetector::default(),
        });
        turn
    }

    /// Returns the current thread's machine.
    pub fn machine(&self) -> Machine {
        self.table[self.current].machine
    }

    /// Returns the current thread's spin detector.
    pub fn spin_detector(&mut self) -> &mut SpinDetector {
        &mut self.table[self.current].spin_detector
    }

    fn set_current(&mut self, next: usize) -> &'static AtomicU32 {
        self.current = next;
        RUNNING.store(self.table[next].id, Ordering::Relaxed);
        self.table[next].turn
    }

    pub fn current(&self) -> usize {
        self.current
    }

    /// Moves the current thread to `machine`. Threads that it spawns inherit the machine.
    pub fn move_to(&mut self, machine: Machine) {
        self.table[self.current].machine = machine;
    }

    /// Wakes a thread. Does nothing if the thread is not waiting.
    pub fn wake(&mut self, thread: usize) {
        if self.table[thread].state == State::Waiting {
            self.table[thread].state = State::Ready;
            self.table[thread].is_woken = true;
            self.ready.push(thread);
        }
    }

    /// Wakes up to `limit` threads waiting on a futex word, and returns how many it woke.
    pub fn wake_sleepers(&mut self, word: usize, limit: usize) -> usize {
        let mut woken = 0;
        while woken < limit {
            let Some(thread) = self
                .futex_waiters
                .get_mut(&word)
                .and_then(VecDeque::pop_front)
            else {
                break;
            };
            self.wake(thread);
            woken += 1;
        }
        if self
            .futex_waiters
            .get(&word)
            .is_some_and(VecDeque::is_empty)
        {
            self.futex_waiters.remove(&word);
        }
        woken
    }

    /// Queues the current thread on the futex word at `address`. `is_join` means that the real
    /// kernel changes the word, rather than another thread.
    pub fn sleep_on(&mut self, word: usize, is_join: bool) {
        self.futex_waiters
            .entry(word)
            .or_default()
            .push_back(self.current);
        if is_join {
            self.join_futexes.push(word);
        }
    }

    /// Removes the current thread from a futex word's queue.
    pub fn stop_sleeping_on(&mut self, word: usize) {
        let current = self.current;
        if let Some(sleepers) = self.futex_waiters.get_mut(&word) {
            sleepers.retain(|sleeper| *sleeper != current);
        }
    }

    /// Wakes the threads that wait in `pthread_join` for an exited thread.
    fn wake_joiners(&mut self) {
        for word in std::mem::take(&mut self.join_futexes) {
            if !self.futex_waiters.contains_key(&word) {
                continue;
            }
            if super::user::get::<u32>(word) == Some(0) {
                self.wake_sleepers(word, usize::MAX);
            } else {
                self.join_futexes.push(word);
            }
        }
    }

    /// Kills a machine's threads. They keep running only to release process-wide locks; see
    /// [`super::killed`].
    pub fn kill_machine(&mut self, machine: Machine) {
        self.freeze(machine, false);
        for thread in self
            .table
            .iter_mut()
            .filter(|thread| thread.machine == machine)
        {
            thread.machine = DEAD_MACHINE;
        }
    }

    /// Freezes or resumes a machine.
    pub fn freeze(&mut self, machine: Machine, is_frozen: bool) {
        if is_frozen {
            self.frozen.entry(machine).or_default();
        } else {
            let suspended_threads = self.frozen.remove(&machine).unwrap_or_default();
            self.ready.extend(
                suspended_threads
                    .into_iter()
                    .filter(|thread| self.table[*thread].state == State::Ready),
            );
        }
    }
}

impl World {
    pub(super) fn time_out(&mut self, thread: usize, wait: u64) {
        let waiter = &mut self.threads.table[thread];
        if waiter.state == State::Waiting && waiter.wait_id == wait {
            waiter.state = State::Ready;
            self.threads.ready.push(thread);
        }
    }

    /// Picks the next thread to run. If none is runnable, advances time to the next event.
    fn pick_next(&mut self) -> usize {
        loop {
            self.run_due_events();
            if !self.threads.ready.is_empty() {
                let chosen = self.random.below(self.threads.ready.len() as u64) as usize;
                let chosen = self.threads.ready.swap_remove(chosen);
                match self
                    .threads
                    .frozen
                    .get_mut(&self.threads.table[chosen].machine)
                {
                    Some(suspended_threads) => suspended_threads.push(chosen),
                    None => return chosen,
                }
                continue;
            }
            let Some(((time, _), _)) = self.events.first_key_value() else {
                super::abort("deadlock: all threads are waiting and no event is pending");
            };
            self.now = *time;
        }
    }
}

/// Passes the turn to the next thread. The current thread must already be in the ready list, or be
/// waiting.
fn switch() {
    let (own_turn, next) = with(|world| {
        let current = world.threads.current;
        let next = world.pick_next();
        (
            world.threads.table[current].turn,
            (next != current).then(|| world.threads.set_current(next)),
        )
    });
    if let Some(next) = next {
        hand_over(next);
        await_turn(own_turn);
    }
}

fn hand_over(turn: &AtomicU32) {
    turn.store(1, Ordering::Release);
    let wake = (libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG) as usize;
    real_syscall(libc::SYS_futex, [turn.as_ptr().addr(), wake, 1, 0, 0, 0]);
}

/// Blocks the real thread until it has the turn. The world must not be accessed before then.
fn await_turn(turn: &AtomicU32) {
    while turn.swap(0, Ordering::Acquire) == 0 {
        let wait = (libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG) as usize;
        real_syscall(libc::SYS_futex, [turn.as_ptr().addr(), wait, 0, 0, 0, 0]);
    }
    reap();
}

/// Waits until the exiting real thread is gone, and wakes its joiners.
fn reap() {
    let Some(id) = with(|world| world.threads.exiting.take()) else {
        return;
    };
    let process = real_syscall(libc::SYS_getpid, [0; 6]) as usize;
    while real_syscall(libc::SYS_tgkill, [process, id as usize, 0, 0, 0, 0]) == 0 {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    // The real kernel has cleared the futex word on which `pthread_join` waits.
    with(|world| world.threads.wake_joiners());
}

/// Blocks the current thread until it is woken, or until the given world time. Returns whether it
/// was woken.
pub fn wait(deadline: Option<u64>) -> bool {
    with(|world| {
        let current = world.threads.current;
        let thread = &mut world.threads.table[current];
        thread.state = State::Waiting;
        thread.is_woken = false;
        thread.wait_id += 1;
        let wait = thread.wait_id;
        if let Some(deadline) = deadline {
            world.schedule(
                deadline,
                Event::Timeout {
                    thread: current,
                    wait,
                },
            );
        }
    });
    switch();
    with(|world| world.threads.table[world.threads.current].is_woken)
}

/// Blocks the current thread for the given simulated time.
pub fn pause(nanoseconds: u64) {
    let deadline = with(|world| world.now + nanoseconds);
    wait(Some(deadline));
}

/// Advances time by the cost of a system call, and may preempt the current thread.
pub fn tick() {
    let is_preempted = with(|world| {
        world.threads.spin_detector().reset();
        world.now += CALL_NS;
        world.random.once_in(PREEMPT_ONCE_IN)
    });
    if is_preempted {
        reschedule();
    }
}

/// Implements `sched_yield`. If no other thread is runnable, advances time to the next event.
pub fn yield_now() {
    with(|world| {
        world.now += YIELD_NS;
        if world.threads.ready.is_empty()
            && let Some(((time, _), _)) = world.events.first_key_value()
        {
            world.now = world.now.max(*time);
        }
    });
    reschedule();
}

fn reschedule() {
    with(|world| {
        let current = world.threads.current;
        world.threads.ready.push(current);
    });
    switch();
}

/// Stops the current thread for good, without freeing its stack or anything that it holds.
pub fn park_forever() -> ! {
    with(|world| {
        let current = world.threads.current;
        world.threads.table[current].state = State::Dead;
    });
    loop {
        switch();
    }
}

/// Passes the turn on, and exits the real thread.
pub fn exit() -> ! {
    let next = with(|world| {
        let threads = &mut world.threads;
        threads.table[threads.current].state = State::Dead;
        threads.exiting = Some(threads.table[threads.current].id);
        let next = world.pick_next();
        world.threads.set_current(next)
    });
    hand_over(next);
    loop {
        real_syscall(libc::SYS_exit, [0; 6]);
    }
}

/// Starts simulating threads and clocks.
pub fn activate() {
    IS_ACTIVE.store(true, Ordering::Relaxed);
}

/// Stops simulating threads and clocks.
pub fn deactivate() {
    IS_ACTIVE.store(false, Ordering::Relaxed);
}

/// Returns whether threads and clocks are being simulated.
pub fn is_active() -> bool {
    IS_ACTIVE.load(Ordering::Relaxed)
}

/// Returns the id of the real thread that has the turn.
pub fn running_thread_id() -> i32 {
    RUNNING.load(Ordering::Relaxed)
}

/// Returns the id of the calling real thread.
pub fn thread_id() -> i32 {
    real_syscall(libc::SYS_gettid, [0; 6]) as i32
}

type ThreadStartFn = extern "C" fn(*mut c_void) -> *mut c_void;
type PthreadCreateFn =
    unsafe extern "C" fn(*mut u64, *const c_void, ThreadStartFn, *mut c_void) -> i32;

struct SpawnInfo {
    body: ThreadStartFn,
    argument: *mut c_void,
    turn: &'static AtomicU32,
    has_started: AtomicBool,
}

/// Overrides glibc's `pthread_create`. glibc still creates the thread, but its body does not run
/// until it gets the turn.
///
/// # Safety
/// Same requirements as `pthread_create`.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut u64,
    attributes: *const c_void,
    body: ThreadStartFn,
    argument: *mut c_void,
) -> i32 {
    gate::open();
    // SAFETY: the next definition of this symbol is glibc's, which has this type.
    let create = unsafe {
        std::mem::transmute::<*mut c_void, PthreadCreateFn>(libc::dlsym(
            libc::RTLD_NEXT,
            c"pthread_create".as_ptr(),
        ))
    };
    if !is_active() {
        // SAFETY: the caller's arguments, unchanged.
        return unsafe { create(thread, attributes, body, argument) };
    }
    let turn = with(|world| world.threads.add(world.machine(), 0));
    let spawn: &'static SpawnInfo = Box::leak(Box::new(SpawnInfo {
        body,
        argument,
        turn,
        has_started: AtomicBool::new(false),
    }));
    // SAFETY: as above, and `thread_main` expects a `SpawnInfo`.
    let code = unsafe {
        create(
            thread,
            attributes,
            thread_main,
            (&raw const *spawn).cast_mut().cast(),
        )
    };
    if code != 0 {
        super::abort("failed to create a thread on the host");
    }
    // Until the new thread blocks, it runs concurrently with the spawning thread, inside glibc.
    while !spawn.has_started.load(Ordering::Acquire) {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    gate::close();
    0
}

extern "C" fn thread_main(spawn: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` above passes a leaked `SpawnInfo`.
    let spawn = unsafe { &*spawn.cast::<SpawnInfo>() };
    if !gate::register_thread() {
        super::abort("failed to enable syscall dispatch for a thread");
    }
    spawn.has_started.store(true, Ordering::Release);
    await_turn(spawn.turn);
    with(|world| {
        let (current, id) = (world.threads.current, thread_id());
        world.threads.table[current].id = id;
        RUNNING.store(id, Ordering::Relaxed);
    });
    gate::close();
    (spawn.body)(spawn.argument)
}

//! Threads: real ones, of which one runs at a time; the seed says which is next.
//!
//! A thread gives its turn away where it would block, and now and then at a system call. It keeps it everywhere else, so code between
//! two system calls runs undisturbed. Invariant: the turn is always with exactly one thread, also while one is born or ends.

use super::gate::{self, real_syscall};
use super::killed::DEAD_MACHINE;
use super::spin::SpinDetector;
use super::world::{Event, Machine, World, with};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};

/// What a system call costs, nanoseconds.
const CALL_NS: u64 = 200;
/// What giving way costs, nanoseconds: whoever spins has the time pass.
const YIELD_NS: u64 = 1_000;
/// A thread is interrupted at one in so many system calls.
const PREEMPT_ONCE_IN: u64 = 24;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// It runs, or could.
    Ready,
    /// It waits to be woken.
    Waiting,
    /// It ended, or its machine did.
    Dead,
}

struct Thread {
    machine: Machine,
    state: State,
    /// Counts its waits, so that an old timeout ends none that came later.
    wait_id: u64,
    is_woken: bool,
    /// 1 when it is its turn.
    turn: &'static AtomicU32,
    /// Of the real thread; known once it has run.
    id: i32,
    spin_detector: SpinDetector,
}

/// All threads.
pub struct Threads {
    all: Vec<Thread>,
    ready: Vec<usize>,
    current: usize,
    /// A real thread that is about to be gone: memory that it holds is reused only afterwards, or runs would differ.
    exiting: Option<i32>,
    /// Who waits for a word of memory to change, in order.
    sleepers: BTreeMap<usize, VecDeque<usize>>,
    /// Words that the kernel changes when a thread ends: `pthread_join` waits for them.
    joined: Vec<usize>,
    /// Machines that stand still, and their threads that could run.
    frozen: BTreeMap<Machine, Vec<usize>>,
}

/// The real thread whose turn it is, for who may not touch the world; 0 while one is born.
static RUNNING: AtomicI32 = AtomicI32::new(0);

/// Whether threads and clocks are simulated yet.
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

impl Threads {
    /// The first thread, of the simulation itself.
    pub fn new() -> Self {
        let mut threads = Self {
            all: Vec::with_capacity(4096),
            ready: Vec::with_capacity(4096),
            current: 0,
            exiting: None,
            sleepers: BTreeMap::new(),
            joined: Vec::new(),
            frozen: BTreeMap::new(),
        };
        threads.add(0, thread_id());
        threads.run(0);
        threads.ready.clear();
        threads
    }

    fn add(&mut self, machine: Machine, id: i32) -> &'static AtomicU32 {
        let turn: &'static AtomicU32 = Box::leak(Box::default());
        self.ready.push(self.all.len());
        self.all.push(Thread {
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

    /// Of the thread that runs.
    pub fn machine(&self) -> Machine {
        self.all[self.current].machine
    }

    /// What was seen of the thread that runs.
    pub fn spin_detector(&mut self) -> &mut SpinDetector {
        &mut self.all[self.current].spin_detector
    }

    fn run(&mut self, next: usize) -> &'static AtomicU32 {
        self.current = next;
        RUNNING.store(self.all[next].id, Ordering::Relaxed);
        self.all[next].turn
    }

    /// The thread that runs.
    pub fn current(&self) -> usize {
        self.current
    }

    /// Makes the running thread one of that machine; threads that it makes are too.
    pub fn move_to(&mut self, machine: Machine) {
        self.all[self.current].machine = machine;
    }

    /// Ends a wait. Nothing when the thread waits no more.
    pub fn wake(&mut self, thread: usize) {
        if self.all[thread].state == State::Waiting {
            self.all[thread].state = State::Ready;
            self.all[thread].is_woken = true;
            self.ready.push(thread);
        }
    }

    /// Wakes up to `most` of those that wait for a word; returns how many.
    pub fn wake_sleepers(&mut self, word: usize, limit: usize) -> usize {
        let mut woken = 0;
        while woken < limit {
            let Some(thread) = self.sleepers.get_mut(&word).and_then(VecDeque::pop_front) else { break };
            self.wake(thread);
            woken += 1;
        }
        if self.sleepers.get(&word).is_some_and(VecDeque::is_empty) {
            self.sleepers.remove(&word);
        }
        woken
    }

    /// The running thread is about to wait for a word, which is the kernel's to change or a thread's.
    pub fn sleep_on(&mut self, word: usize, is_join: bool) {
        self.sleepers.entry(word).or_default().push_back(self.current);
        if is_join {
            self.joined.push(word);
        }
    }

    /// It waits no more.
    pub fn stop_sleeping_on(&mut self, word: usize) {
        let current = self.current;
        if let Some(sleepers) = self.sleepers.get_mut(&word) {
            sleepers.retain(|sleeper| *sleeper != current);
        }
    }

    /// Wakes those who wait for the end of a thread that has ended.
    fn wake_joiners(&mut self) {
        for word in std::mem::take(&mut self.joined) {
            if !self.sleepers.contains_key(&word) {
                continue;
            }
            if super::user::get::<u32>(word) == Some(0) {
                self.wake_sleepers(word, usize::MAX);
            } else {
                self.joined.push(word);
            }
        }
    }

    /// The threads of that machine do nothing any more but let go of what all machines share: see [`super::killed`].
    pub fn kill_machine(&mut self, machine: Machine) {
        self.freeze(machine, false);
        for thread in self.all.iter_mut().filter(|thread| thread.machine == machine) {
            thread.machine = DEAD_MACHINE;
        }
    }

    /// A machine stands still, or goes on.
    pub fn freeze(&mut self, machine: Machine, is_frozen: bool) {
        if is_frozen {
            self.frozen.entry(machine).or_default();
        } else {
            let held = self.frozen.remove(&machine).unwrap_or_default();
            self.ready.extend(held.into_iter().filter(|thread| self.all[*thread].state == State::Ready));
        }
    }
}

impl World {
    pub(super) fn time_out(&mut self, thread: usize, wait: u64) {
        let waiting = &mut self.threads.all[thread];
        if waiting.state == State::Waiting && waiting.wait_id == wait {
            waiting.state = State::Ready;
            self.threads.ready.push(thread);
        }
    }

    /// Who is next, when the running thread is not. Time passes when nobody can run.
    fn pick_next(&mut self) -> usize {
        loop {
            self.run_due_events();
            if !self.threads.ready.is_empty() {
                let chosen = self.random.below(self.threads.ready.len() as u64) as usize;
                let chosen = self.threads.ready.swap_remove(chosen);
                match self.threads.frozen.get_mut(&self.threads.all[chosen].machine) {
                    Some(held) => held.push(chosen),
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

/// Gives the turn to who is next. The running thread was put where it belongs: among those that are ready, or wait.
fn switch() {
    let (mine, next) = with(|world| {
        let me = world.threads.current;
        let next = world.pick_next();
        (world.threads.all[me].turn, (next != me).then(|| world.threads.run(next)))
    });
    if let Some(next) = next {
        hand_over(next);
        await_turn(mine);
    }
}

fn hand_over(turn: &AtomicU32) {
    turn.store(1, Ordering::Release);
    let wake = (libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG) as usize;
    real_syscall(libc::SYS_futex, [turn.as_ptr().addr(), wake, 1, 0, 0, 0]);
}

/// Sleeps in earnest. Until it returns, nothing of the world may be touched.
fn await_turn(turn: &AtomicU32) {
    while turn.swap(0, Ordering::Acquire) == 0 {
        let wait = (libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG) as usize;
        real_syscall(libc::SYS_futex, [turn.as_ptr().addr(), wait, 0, 0, 0, 0]);
    }
    reap();
}

/// Waits until a thread that ended is gone, and tells who joins it.
fn reap() {
    let Some(id) = with(|world| world.threads.exiting.take()) else { return };
    let process = real_syscall(libc::SYS_getpid, [0; 6]) as usize;
    while real_syscall(libc::SYS_tgkill, [process, id as usize, 0, 0, 0, 0]) == 0 {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    // The real kernel has written a zero to the word that `pthread_join` waits for.
    with(|world| world.threads.wake_joiners());
}

/// The running thread waits until it is woken, or until that time of the world; says whether it was woken.
pub fn wait(until: Option<u64>) -> bool {
    with(|world| {
        let current = world.threads.current;
        let thread = &mut world.threads.all[current];
        thread.state = State::Waiting;
        thread.is_woken = false;
        thread.wait_id += 1;
        let wait = thread.wait_id;
        if let Some(until) = until {
            world.schedule(until, Event::Timeout { thread: current, wait });
        }
    });
    switch();
    with(|world| world.threads.all[world.threads.current].is_woken)
}

/// The running thread waits so long.
pub fn pause(nanoseconds: u64) {
    let until = with(|world| world.now + nanoseconds);
    wait(Some(until));
}

/// A system call takes its time, and another thread may be next.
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

/// `sched_yield`: others first. When there are none, the next event comes sooner.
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

/// The running thread never runs again, but its stack and what it holds stay where they are.
pub fn park_forever() -> ! {
    with(|world| {
        let current = world.threads.current;
        world.threads.all[current].state = State::Dead;
    });
    loop {
        switch();
    }
}

/// The real end of a thread.
pub fn exit() -> ! {
    let next = with(|world| {
        let threads = &mut world.threads;
        threads.all[threads.current].state = State::Dead;
        threads.exiting = Some(threads.all[threads.current].id);
        let next = world.pick_next();
        world.threads.run(next)
    });
    hand_over(next);
    loop {
        real_syscall(libc::SYS_exit, [0; 6]);
    }
}

/// Threads and clocks are simulated from now on.
pub fn activate() {
    IS_ACTIVE.store(true, Ordering::Relaxed);
}

/// They are not any more.
pub fn deactivate() {
    IS_ACTIVE.store(false, Ordering::Relaxed);
}

/// Whether they are.
pub fn is_active() -> bool {
    IS_ACTIVE.load(Ordering::Relaxed)
}

/// The real thread whose turn it is.
pub fn running() -> i32 {
    RUNNING.load(Ordering::Relaxed)
}

/// The real thread that asks.
pub fn thread_id() -> i32 {
    real_syscall(libc::SYS_gettid, [0; 6]) as i32
}

type Body = extern "C" fn(*mut c_void) -> *mut c_void;
type Create = unsafe extern "C" fn(*mut u64, *const c_void, Body, *mut c_void) -> i32;

struct SpawnInfo {
    body: Body,
    argument: *mut c_void,
    turn: &'static AtomicU32,
    has_started: AtomicBool,
}

/// In place of glibc's: the thread is made by that, and begins when it is its turn.
///
/// # Safety
/// As of `pthread_create`.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut u64,
    attributes: *const c_void,
    body: Body,
    argument: *mut c_void,
) -> i32 {
    gate::open();
    // SAFETY: the next definition of this name is glibc's, of this type.
    let create = unsafe {
        std::mem::transmute::<*mut c_void, Create>(libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr()))
    };
    if !is_active() {
        // SAFETY: the caller's arguments, unchanged.
        return unsafe { create(thread, attributes, body, argument) };
    }
    let turn = with(|world| world.threads.add(world.machine(), 0));
    let spawn: &'static SpawnInfo =
        Box::leak(Box::new(SpawnInfo { body, argument, turn, has_started: AtomicBool::new(false) }));
    // SAFETY: as above; `thread_main` takes what is passed to it.
    let code = unsafe { create(thread, attributes, thread_main, (&raw const *spawn).cast_mut().cast()) };
    if code != 0 {
        super::abort("failed to create a thread on the host");
    }
    // Until it sleeps it runs beside us, inside glibc.
    while !spawn.has_started.load(Ordering::Acquire) {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    gate::close();
    0
}

extern "C" fn thread_main(spawn: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` above passes one that is never freed.
    let spawn = unsafe { &*spawn.cast::<SpawnInfo>() };
    if !gate::register_thread() {
        super::abort("failed to enable syscall dispatch for a thread");
    }
    spawn.has_started.store(true, Ordering::Release);
    await_turn(spawn.turn);
    with(|world| {
        let (current, id) = (world.threads.current, thread_id());
        world.threads.all[current].id = id;
        RUNNING.store(id, Ordering::Relaxed);
    });
    gate::close();
    (spawn.body)(spawn.argument)
}
